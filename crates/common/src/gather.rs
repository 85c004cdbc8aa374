//! Fills sorted maps and sets from iterators.

pub trait Gather: Iterator + Sized {
    /// Like `collect`. For a `BTreeMap` or `BTreeSet`, that makes the program some kB larger at each call,
    /// because each gets a sort of its own.
    fn gather<C: Default + Extend<Self::Item>>(self) -> C {
        let mut all = C::default();
        all.extend(self);
        all
    }
}

impl<I: Iterator> Gather for I {}

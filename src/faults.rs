//! Breaks rules on purpose, to test that the simulators notice it. Only works in builds with debug
//! assertions, so never in a release.

/// Defines `inject_fault` and `has_fault` for an enum of faults.
macro_rules! faults {
    ($fault:ty) => {
        thread_local! {
            static FAULT: std::cell::Cell<Option<$fault>> = const { std::cell::Cell::new(None) };
        }

        /// Breaks this rule on the current thread from now on. Only one rule can be broken at a
        /// time.
        pub fn inject_fault(fault: Option<$fault>) {
            FAULT.set(fault);
        }

        pub fn has_fault(fault: $fault) -> bool {
            cfg!(debug_assertions) && FAULT.get() == Some(fault)
        }
    };
}

pub(crate) use faults;

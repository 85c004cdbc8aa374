//! The keys of the configuration file, and how each one is read.

mod command; // a program and its arguments in one text
pub(crate) mod hosts; // parses addresses and host names
pub(crate) mod keys; // the structs that a file is read into
pub mod limits; // the allowed numbers and durations
pub(crate) mod read; // reads the structs, and explains what doesn't fit
pub(crate) mod short_forms; // expands `pi1:192.168.0.11` and the like
pub(crate) mod validators; // checks names, texts and paths

#[cfg(test)]
mod tests;

//! The tests of this crate that need several nodes. Some need namespaces, so they use the lab's runner.
#![allow(clippy::unwrap_used)]

#[macro_use]
extern crate lab_macros;

mod consensus; // the log that all members share
mod peers; // connections between nodes

fn main() -> std::process::ExitCode {
    lab::run_tests(&["storage_suite", "snapshots", "damaged_frames", "peers::tcp"])
}

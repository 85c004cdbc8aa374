//! Runs the static program on three emulated ARM boards, each with its own kernel, on one bridge.
//! They gain, lose and move the VIP. `scripts/qemu-test` starts it.
//!
//! It checks that exactly one board answers, that another one takes over after each fault, and that
//! data through the VIP arrives unchanged. Times are only printed, because an emulator on a busy
//! machine is slow.
//!
//! ```text
//!   user, mount, PID and network namespaces
//!     └─ br0 ─┬─ tap1 … tap3 ── qemu: Linux for ARM, tests/qemu/init, kube-vip        `Board`
//!             ├─ client, observer: pings, ARP requests, TCP through the VIP             `View`, `Servers`
//!             └─ web1, web2: the servers behind the VIP
//! ```

mod board;
mod machine;
mod options;
mod story;
mod transfer;
mod view;

use options::Options;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

/// Time limit for any single step. Emulation on a busy machine is slow, and this test doesn't check
/// speed.
const STEP_TIMEOUT: Duration = Duration::from_secs(240);

fn main() {
    let options = Options::parse(std::env::args().skip(1)).unwrap_or_else(|why| {
        eprintln!("{why}");
        std::process::exit(64);
    });
    lab::isolated_program(lab::Users::usual(), STEP_TIMEOUT * 6, || {
        // As process 1 of its namespace: all other processes in there end with it.
        let result = catch_unwind(AssertUnwindSafe(|| story::run(&options)));
        std::process::exit(result.unwrap_or(1));
    });
}

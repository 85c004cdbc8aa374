//! A virtual network for tests: hosts on a bridge, each in its own network namespace, with real
//! daemons running on them and observers watching.
//!
//! ```text
//!   test (own user, mount, PID and network namespaces)          `Need::Namespaces`
//!     └─ br0 ─┬─ p1 ── eth0 of host n1   10.99.0.1, fd00:99::1      `Lab`, `Host`
//!             ├─ p2 ── eth0 of host n2   10.99.0.2, fd00:99::2      `Node`: keeper + daemon on a host
//!             ├─ …                                                  `Backend`: a server thread on a host
//!             └─ pN ── eth0 of host client                          `ArpWatch`, `Prober`, `Capture`: see what a LAN sees
//! ```
//!
//! Every process that a test starts runs in the test's PID namespace and ends with it. Every file
//! that it writes is on the test's own `/run` and disappears too.
//!
//! A network test looks like this; [`runner`] explains the attributes:
//!
//! ```text
//! #[test]
//! #[needs(Namespaces)]
//! fn one_node_holds_the_vip() {
//!     let cluster = Cluster::start(&Lab::new(), 3);
//!     let holder = cluster.wait_settled();
//!     …
//! }
//! ```

pub mod backend;
pub mod browser;
pub mod dns;
pub mod fence;
pub mod figures;
pub mod kernel;
pub mod kubernetes;
pub mod namespaces;
pub mod net;
pub mod node;
pub mod observe;
pub mod packet;
pub mod process;
pub mod runner;
pub mod sessions;
pub mod wear;

pub use backend::{Backend, Kind};
pub use browser::Browser;
pub use dns::Dns;
pub use namespaces::{Users, isolated_program};
pub use net::{Host, Lab};
pub use node::{A_WHILE, Cluster, CommandOutput, LEASE, Node, NodeConfig, SHORT_LEASE};
pub use observe::{ArpWatch, Capture, Prober};
pub use process::Process;
pub use runner::{Need, run_tests};

use std::process::Command;
use std::time::{Duration, Instant};

/// Directory for logs, configurations and state. It is on the private `/run`, so it disappears with
/// the test.
pub const LAB_DIR: &str = "/run/lab";

/// Runs a shell line in this namespace and returns its standard output. Panics with all output if
/// it fails.
pub fn sh(line: &str) -> String {
    let out = Command::new("sh").args(["-ec", line]).output().expect("sh can be started");
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    assert!(
        out.status.success(),
        "`{line}` failed: {}\n{text}{}",
        out.status,
        String::from_utf8_lossy(&out.stderr)
    );
    text
}

/// Scales a timeout to this machine: returns `limit` times `$KUBE_VIP_TEST_SLOW`, which is e.g. 4
/// under an emulator. Only for waiting until something happens, never for checking that something
/// doesn't.
pub fn patient(limit: Duration) -> Duration {
    limit * slowness()
}

fn slowness() -> u32 {
    let text = std::env::var("KUBE_VIP_TEST_SLOW").unwrap_or_default();
    if text.is_empty() { 1 } else { text.parse().expect("KUBE_VIP_TEST_SLOW is a whole number") }
}

/// Returns true if `$KUBE_VIP_TIMED_TESTS` promises a quiet machine that is fast enough. Only then may
/// a verdict depend on how long something takes.
pub fn is_timed_run() -> bool {
    std::env::var_os("KUBE_VIP_TIMED_TESTS").is_some_and(|value| !value.is_empty())
}

/// Returns how long to wait for something that a quiet machine does within `limit`.
pub fn with_margin(limit: Duration) -> Duration {
    /// It costs no time unless a test fails.
    const MARGIN: Duration = secs(60);

    if is_timed_run() { patient(limit) } else { patient(limit) + MARGIN }
}

/// Polls `condition` until it returns a value, and returns that. Panics with `what` after `limit`,
/// which [`with_margin`] extends.
#[track_caller]
pub fn wait_for<T>(what: &str, limit: Duration, mut condition: impl FnMut() -> Option<T>) -> T {
    let limit = with_margin(limit);
    let began = Instant::now();
    loop {
        let asked = Instant::now();
        if let Some(value) = condition() {
            return value;
        }
        if began.elapsed() > limit {
            panic!("waited {limit:?} in vain until {what}");
        }

        // A tenth more makes no difference to a test that has waited for long.
        pause_after_poll(asked, (began.elapsed() / 10).clamp(ms(10), ms(250)));
    }
}

/// Polling without a rest would use a whole core, and starve the nodes of this test and of others. So
/// the pause is longer after a poll that was slow.
fn pause_after_poll(asked: Instant, shortest: Duration) {
    let rest = (asked.elapsed() * 20).min(patient(ms(150)));
    std::thread::sleep(rest.max(shortest));
}

/// Polls `condition` until it returns true, like [`wait_for`].
#[track_caller]
pub fn wait_until(what: &str, limit: Duration, mut condition: impl FnMut() -> bool) {
    wait_for(what, limit, || condition().then_some(()));
}

/// Waits until a new file gets a later date than all earlier ones. Nodes compare whole seconds.
pub fn wait_for_next_second() {
    let date_of_new_file = || sh(&format!("touch {LAB_DIR}/now; stat -c %Z {LAB_DIR}/now"));
    let before = date_of_new_file();
    wait_until("the next second begins", secs(10), || date_of_new_file() != before);
}

/// Panics with `what` if `condition` returns a value within `span`. For things that
/// must not happen.
#[track_caller]
pub fn never_within<T: std::fmt::Debug>(
    what: &str,
    span: Duration,
    mut condition: impl FnMut() -> Option<T>,
) {
    let end = Instant::now() + span;
    while Instant::now() < end {
        let asked = Instant::now();
        if let Some(seen) = condition() {
            panic!("{what}: {seen:?}");
        }
        pause_after_poll(asked, ms(25));
    }
}

/// Shorthand for a duration in seconds.
pub const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Shorthand for a duration in milliseconds.
pub const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

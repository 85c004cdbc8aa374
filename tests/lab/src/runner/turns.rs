//! Decides when a test may begin.
//!
//! Most tests wait most of the time, so many more than there are cores can run at once. But nodes that
//! get no processor time lose their leases. So the next test only begins when a core is idle.

use super::{Need, Test};
use crate::{ms, slowness};
use smol::lock::{RwLock, RwLockReadGuard, Semaphore};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, Mutex};

/// So many tests run at once on a machine that is busy with something else.
pub fn fewest_at_once() -> usize {
    (4 * cores() / slowness() as usize).clamp(2, 16)
}

/// Never more tests run at once: the kernel has one lock for all changes to networks.
pub fn most_at_once() -> usize {
    64 / slowness() as usize
}

/// Each ordinary test has this for reading, until it has ended or won't run.
static ORDINARY_TESTS: RwLock<()> = RwLock::new(());

/// A test's place in the queue. Create all of them before the first test runs.
pub struct Turn {
    test: &'static Test,
    _delays_timed_tests: Option<RwLockReadGuard<'static, ()>>,
}

impl Turn {
    pub fn new(test: &'static Test) -> Turn {
        let is_ordinary = !test.is_timed();
        Turn { test, _delays_timed_tests: is_ordinary.then(|| ORDINARY_TESTS.read_blocking()) }
    }

    /// Waits until the test may begin, and then calls `run`. Tests about time wait for all others, so
    /// they must come last in the runner's list.
    pub fn run<T>(self, run: impl FnOnce() -> T) -> T {
        run_in_turn(self.test, run)
    }
}

fn run_in_turn<T>(test: &Test, run: impl FnOnce() -> T) -> T {
    /// Most tests about time are idle, and don't disturb each other.
    static TIMED_TESTS: Semaphore = Semaphore::new(3);
    /// Those with thousands of addresses or rules keep a core and the kernel's locks busy.
    static LARGE_TIMED_TESTS: Semaphore = Semaphore::new(1);
    /// API servers need much memory and processor time, and not only when they start.
    static CONTROL_PLANES: Semaphore = Semaphore::new(4);
    static RUNNING: AtomicUsize = AtomicUsize::new(0);

    if test.is_timed() {
        drop(ORDINARY_TESTS.write_blocking());
        let is_large = test.name().contains("thousand");
        let permits = if is_large { &LARGE_TIMED_TESTS } else { &TIMED_TESTS };
        let _permit = permits.acquire_blocking();
        return run();
    }

    let has_control_plane = test.needs.contains(&Need::Kubernetes);
    let _permit = has_control_plane.then(|| CONTROL_PLANES.acquire_blocking());

    wait_for_room(&RUNNING);
    let result = run();
    RUNNING.fetch_sub(1, Ordering::SeqCst);
    result
}

/// Waits until there is room for another test, and counts it as running.
fn wait_for_room(running: &AtomicUsize) {
    static QUEUE: Mutex<()> = Mutex::new(());

    let _first_in_queue = QUEUE.lock();
    while running.load(Ordering::SeqCst) >= fewest_at_once() && !has_idle_core() {}
    running.fetch_add(1, Ordering::SeqCst);
}

/// Watches the machine for a moment. Returns true if a core was idle for a good part of it.
fn has_idle_core() -> bool {
    const SAMPLES: usize = 10;

    let mut idle_samples = 0;
    for _ in 0..SAMPLES {
        std::thread::sleep(ms(5));
        // This thread is one of them.
        if runnable_threads().is_some_and(|threads| threads <= cores()) {
            idle_samples += 1;
        }
    }
    idle_samples >= SAMPLES / 3
}

/// Returns the number before the slash in `/proc/loadavg`; see proc_loadavg(5).
fn runnable_threads() -> Option<usize> {
    let text = std::fs::read_to_string("/proc/loadavg").ok()?;
    let (before, _) = text.split_once('/')?;
    before.rsplit(' ').next()?.parse().ok()
}

fn cores() -> usize {
    static CORES: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    *CORES
}

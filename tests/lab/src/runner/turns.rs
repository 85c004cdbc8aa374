//! Decides when a test may begin.
//!
//! Most tests wait most of the time, so more of them than there are cores can run at once. But nodes that
//! get no processor time lose their leases. So each core has a fixed number of places, and a test takes
//! one, or several if it needs much processor time.

use super::{Need, Test};
use crate::slowness;
use smol::lock::{RwLock, RwLockReadGuard, Semaphore, SemaphoreGuard};
use std::sync::{LazyLock, Mutex};

/// A test with three debug nodes uses 5 to 8 % of a core.
const PLACES_PER_CORE: usize = 8;
/// For a test with [`Need::Processor`] or with API servers.
const PLACES_OF_BUSY_TEST: usize = 4;
/// More cores don't help, because the kernel has one lock for all changes to networks.
const MAX_CORES: usize = 4;

/// Returns how many tests may run at once. The number of cores respects `taskset`, and the limit of a
/// container.
pub fn count_places() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let places = cores.min(MAX_CORES) * PLACES_PER_CORE / slowness() as usize;
    places.max(PLACES_OF_BUSY_TEST)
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
    /// Those that keep a core and the kernel's locks busy.
    static BUSY_TIMED_TESTS: Semaphore = Semaphore::new(1);

    let is_busy = test.needs.contains(&Need::Processor) || test.needs.contains(&Need::Kubernetes);
    if test.is_timed() {
        drop(ORDINARY_TESTS.write_blocking());
        let permits = if is_busy { &BUSY_TIMED_TESTS } else { &TIMED_TESTS };
        let _permit = permits.acquire_blocking();
        return run();
    }

    let _places = take_places(if is_busy { PLACES_OF_BUSY_TEST } else { 1 });
    run()
}

/// Waits until so many places are free. They are taken until the result is dropped.
fn take_places(count: usize) -> Vec<SemaphoreGuard<'static>> {
    static PLACES: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(count_places()));
    /// Otherwise two tests could each take a part of their places, and wait for the other's.
    static QUEUE: Mutex<()> = Mutex::new(());

    let _first_in_queue = QUEUE.lock();
    (0..count).map(|_| PLACES.acquire_blocking()).collect()
}

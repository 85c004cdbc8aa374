//! Runs one world, or many on all cores.

use super::clock::Time;
use super::hub::{Hub, stamp};
use super::setup::Setup;
use super::world::{Failure, Outcome, World};
use nix::sys::signal::{SigHandler, Signal, signal};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, Once};

/// An in-memory directory for the disks of one world. Dropping it deletes it.
struct DiskDirectory(PathBuf);

impl DiskDirectory {
    fn new() -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let mut place = disks_of(std::process::id());
        place.set_extension(COUNT.fetch_add(1, Ordering::Relaxed).to_string());
        std::fs::create_dir_all(&place).expect("a directory for the simulated disks");
        Self(place)
    }
}

impl Drop for DiskDirectory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Returns the disk directory of the first world of a process.
pub fn disks_of(process: u32) -> PathBuf {
    let base = [PathBuf::from("/dev/shm"), std::env::temp_dir()]
        .into_iter()
        .find(|p| p.is_dir())
        .unwrap_or_default();
    base.join(format!("kube-vip-sim-{process}.0"))
}

thread_local! {
    /// The world whose log this thread prints.
    static PRINTED: RefCell<Option<Rc<Hub>>> = const { RefCell::new(None) };
}

/// Prints the product's log with simulated time, from the time at which events are printed.
struct Log;

impl log::Log for Log {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        PRINTED.with_borrow(|hub| {
            if let Some(hub) = hub.as_ref().filter(|hub| hub.record.borrow().prints(hub.now())) {
                let node =
                    hub.node.get().map_or("      ".to_string(), |n| format!("node{} ", n + 1));
                println!("{} {node}{}: {}", stamp(hub.now()), record.level(), record.args());
            }
        });
    }

    fn flush(&self) {}
}

thread_local! {
    static PANICS: Cell<u32> = const { Cell::new(0) };
}

/// Counts panics on this thread. openraft catches those in its core, but a release build would
/// abort.
fn count_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let told = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            PANICS.set(PANICS.get() + 1);
            told(panic);
        }));
    });
}

/// Returns true if anything on this thread has panicked since the last call.
pub fn has_panicked() -> bool {
    PANICS.take() > 0
}

/// Makes this program exit silently when its output is closed (`| head`), as others do. By default
/// Rust would panic.
#[allow(unsafe_code)]
pub fn exit_when_output_closes() {
    // SAFETY: the default action runs no code in this process.
    // only fails for invalid signals
    let _ = unsafe { signal(Signal::SIGPIPE, SigHandler::SigDfl) };
}

/// Runs one world. From the simulated time `print_from` on, prints every event and the product's
/// log.
pub fn run_world(setup: Setup, print_from: Option<Time>) -> Outcome {
    count_panics();
    let place = DiskDirectory::new();
    let world = World::new(setup, &place.0);
    world.hub.record.borrow_mut().print_from = print_from;
    if print_from.is_some() {
        let _ = log::set_logger(&Log);
        log::set_max_level(log::LevelFilter::Debug);
        PRINTED.set(Some(world.hub.clone()));
    }
    let outcome = world.run();
    PRINTED.set(None);
    outcome
}

/// Combined results of many worlds.
#[derive(Default)]
pub struct Totals {
    pub worlds: u64,
    pub simulated: Time,
    pub events: u64,
    pub counts: BTreeMap<&'static str, u64>,
    pub outages: BTreeMap<&'static str, Vec<Time>>,
    pub allowed_overlap: Time,
    pub slowest: Time,
    pub slowest_peace: Time,
    pub failures: Vec<(Setup, Failure)>,
}

impl Totals {
    pub fn add(&mut self, setup: Setup, outcome: Outcome) {
        self.worlds += 1;
        self.simulated += outcome.simulated;
        self.events += outcome.events;
        self.allowed_overlap = self.allowed_overlap.max(outcome.allowed_overlap);
        self.slowest = self.slowest.max(outcome.slowest);
        self.slowest_peace = self.slowest_peace.max(outcome.slowest_peace);
        for (name, times) in outcome.outages {
            self.outages.entry(name).or_default().extend(times);
        }
        for (name, n) in outcome.counts {
            *self.counts.entry(name).or_default() += n;
        }
        self.failures.extend(outcome.failure.map(|failure| (setup, failure)));
    }
}

/// Runs the worlds `make(0)`, `make(1)`, … on several threads until `enough` returns true.
pub fn run_worlds(
    threads: usize,
    make: impl Fn(u64) -> Setup + Sync,
    enough: impl Fn(&Totals) -> bool + Sync,
) -> Totals {
    let (sum, next) = (Mutex::new(Totals::default()), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    if sum.lock().is_ok_and(|sum| enough(&sum)) {
                        return;
                    }
                    let setup = make(next.fetch_add(1, Ordering::Relaxed));
                    let outcome = run_world(setup.clone(), None);
                    if let Ok(mut sum) = sum.lock() {
                        sum.add(setup, outcome);
                    }
                }
            });
        }
    });
    sum.into_inner().unwrap_or_default()
}

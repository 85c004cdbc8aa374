//! What all parts of a simulated world share: true time, the queue of future events, and the record
//! of past ones.

use super::clock::Time;
use super::env::{JobDone, Timer};
use super::faults::FollowUp;
use super::net::Packet;
use super::rng::Rng;
use kube_vip_keeper::ToKeeper;
use kube_vip_sys::clock::Instant;
use kube_vip_sys::runtime::BlockingJob;
use std::cell::{Cell, RefCell};
use std::cmp::Ordering;
use std::collections::{BinaryHeap, VecDeque};
use std::rc::Rc;

/// A future event.
pub enum SimEvent {
    /// A task's sleep ends.
    Timer(Rc<Timer>),
    /// A daemon's disk job finishes.
    Disk { node: usize, run: u64, job: u64 },
    /// A packet arrives.
    Arrive(Packet),
    /// Lost packets of a connection are sent again.
    Again { line: u64, from: usize },
    /// A kernel operation takes effect.
    Kernel { node: usize, boot: u64, op: u64 },
    /// The lifetime of an address ends in the kernel.
    Lifetime { node: usize, boot: u64, vip: usize, turn: u64 },
    /// The timer of the fence may end.
    FenceTimer { node: usize },
    /// The keeper has something to do.
    Keeper { node: usize, run: u64 },
    /// The daemon has something to do: a message from the keeper, or it continues after a pause.
    Daemon { node: usize, run: u64 },
    /// systemd starts the unit.
    Unit { node: usize, turn: u64 },
    /// The next fault begins.
    Fault,
    /// A fault ends.
    Heal(u64),
    /// The second step of a sequence of faults.
    FollowUp(FollowUp),
    /// Check whether the next phase begins.
    Phase,
}

struct Entry {
    at: Time,
    turn: u64,
    what: SimEvent,
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}
impl Eq for Entry {}
impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Entry {
    /// Earliest first, and in the order of planning if times are equal.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.turn).cmp(&(self.at, self.turn))
    }
}

/// What a daemon's tasks did to the world. Processed when its executor is idle.
pub enum Effect {
    Order(ToKeeper),
    /// A new deadline in the memory that the keeper reads.
    Deadline(Instant),
    Send(Packet),
    Disk {
        job: BlockingJob,
        done: Rc<JobDone>,
    },
    /// A hook has switched the role of this VIP on or off.
    Role {
        vip: usize,
        is_on: bool,
    },
    Exit(Result<(), String>),
}

/// What all parts of a world share.
pub struct Hub {
    now: Cell<Time>,
    turn: Cell<u64>,
    lines: Cell<u64>,
    queue: RefCell<BinaryHeap<Entry>>,
    pub effects: RefCell<VecDeque<(usize, u64, Effect)>>,
    pub rng: RefCell<Rng>,
    pub record: RefCell<EventRecord>,
    /// The node whose tasks are running.
    pub node: Cell<Option<usize>>,
}

/// Formats a time in ms.
pub fn stamp(at: Time) -> String {
    format!("{:>9}.{:03}", at / 1_000_000, at / 1_000 % 1_000)
}

impl Hub {
    pub fn new(rng: Rng) -> Rc<Self> {
        Rc::new(Self {
            now: Cell::new(0),
            turn: Cell::new(0),
            lines: Cell::new(0),
            queue: RefCell::default(),
            effects: RefCell::default(),
            rng: RefCell::new(rng),
            record: RefCell::default(),
            node: Cell::new(None),
        })
    }

    pub fn now(&self) -> Time {
        self.now.get()
    }

    /// Returns a number for a new connection.
    pub fn new_line(&self) -> u64 {
        self.lines.set(self.lines.get() + 1);
        self.lines.get()
    }

    pub fn at(&self, at: Time, what: SimEvent) {
        let turn = self.turn.get();
        self.turn.set(turn + 1);
        self.queue.borrow_mut().push(Entry { at: at.max(self.now()), turn, what });
    }

    pub fn after(&self, delay: Time, what: SimEvent) {
        self.at(self.now().saturating_add(delay), what);
    }

    /// Returns the next event if it is due before `end`, and advances the time to it.
    pub fn next(&self, end: Time) -> Option<SimEvent> {
        let mut queue = self.queue.borrow_mut();
        if queue.peek()?.at > end {
            return None;
        }
        let entry = queue.pop()?;
        self.now.set(entry.at);
        Some(entry.what)
    }

    pub fn rng(&self) -> std::cell::RefMut<'_, Rng> {
        self.rng.borrow_mut()
    }

    /// Records an event: all events go into the hash, and the last ones are shown after a failure.
    pub fn note(&self, node: usize, what: &'static str, a: u64, b: u64) {
        self.record.borrow_mut().note(self.now(), node, what, a, b);
    }
}

/// A recorded event.
#[derive(Clone, Copy)]
pub struct RecordedEvent {
    pub at: Time,
    pub node: usize,
    pub what: &'static str,
    pub a: u64,
    pub b: u64,
}

/// The record of one run.
#[derive(Default)]
pub struct EventRecord {
    pub hash: u64,
    pub count: u64,
    last: VecDeque<RecordedEvent>,
    /// From this time on, each event is printed immediately.
    pub print_from: Option<Time>,
}

const RECORDED_EVENTS: usize = 120;

impl EventRecord {
    fn note(&mut self, at: Time, node: usize, what: &'static str, a: u64, b: u64) {
        let mut hash = self.hash ^ at;
        for part in [node as u64, what.len() as u64, u64::from(what.as_bytes()[0]), a, b] {
            hash = (hash ^ part).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
        }
        (self.hash, self.count) = (hash, self.count + 1);
        let noted = RecordedEvent { at, node, what, a, b };
        if self.prints(at) {
            println!("{noted}");
        }
        if a != QUIET {
            if self.last.len() >= RECORDED_EVENTS {
                self.last.pop_front();
            }
            self.last.push_back(noted);
        }
    }

    /// Returns true if events at this time are printed.
    pub fn prints(&self, at: Time) -> bool {
        self.print_from.is_some_and(|from| at >= from)
    }

    pub fn last(&self) -> impl Iterator<Item = &RecordedEvent> {
        self.last.iter()
    }
}

/// Value of `a` for events that are too frequent to be kept.
pub const QUIET: u64 = u64::MAX;

impl std::fmt::Display for RecordedEvent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ", stamp(self.at))?;
        match self.node {
            usize::MAX => write!(f, "      ")?,
            node => write!(f, "node{} ", node + 1)?,
        }
        match self.a {
            QUIET => write!(f, "{} {}", self.what, self.b),
            a => write!(f, "{} {a} {}", self.what, self.b),
        }
    }
}

//! A world: nodes, network, faults and checks. Its setup determines everything that happens.

use super::calls;
use super::check::{Check, Violation};
use super::clock::{MS, SEC, Time};
use super::faults::Faults;
use super::host::Host;
use super::hub::{Hub, SimEvent};
use super::kernel::Event;
use super::net::Net;
use super::phases::Phase;
use super::rng::Rng;
use super::run;
use super::setup::Setup;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;

/// When each world begins, since 1970.
const FIRST_DATE: Time = 1_800_000_000 * SEC;

/// A simulated world.
pub struct World {
    pub hub: Rc<Hub>,
    pub setup: Setup,
    pub hosts: Vec<Host>,
    pub net: Net,
    pub faults: Faults,
    pub phase: Phase,
    pub check: Check,
    /// Counters, by name.
    pub counts: BTreeMap<&'static str, u64>,
    /// The longest time until everything was in order again.
    pub slowest_peace: Time,
}

/// The result of a world.
pub struct Outcome {
    pub hash: u64,
    pub events: u64,
    pub simulated: Time,
    pub counts: BTreeMap<&'static str, u64>,
    /// How long addresses were unreachable because of each single event.
    pub outages: BTreeMap<&'static str, Vec<Time>>,
    /// The longest allowed overlap of split brain, the longest time until all addresses had a
    /// holder again, and the longest until everything was in order.
    pub allowed_overlap: Time,
    pub slowest: Time,
    pub slowest_peace: Time,
    pub failure: Option<Failure>,
}

/// A broken rule and its circumstances.
pub struct Failure {
    pub at: Time,
    pub violation: Violation,
    pub nodes: Vec<String>,
    pub events: Vec<String>,
}

impl World {
    pub fn new(setup: Setup, root: &Path) -> Self {
        calls::watch(true);
        let mut rng = Rng::new(setup.seed);
        let hub = Hub::new(rng.fork());
        let hosts: Vec<Host> = (0..setup.nodes).map(|n| Host::new(&hub, n, &setup, root)).collect();
        let mut world = Self {
            net: Net::new(hub.clone()),
            faults: Faults::new(&setup, rng.fork()),
            phase: Phase::Settles { since: 0, well: None },
            check: Check::new(&setup),
            counts: BTreeMap::new(),
            slowest_peace: 0,
            hosts,
            hub,
            setup,
        };
        for node in 0..world.setup.nodes {
            let late = world.hub.rng().within(0, 2 * SEC);
            world.plan_unit(node, late);
        }
        world.hub.at(2 * SEC, SimEvent::Phase);
        world
    }

    /// Runs the world to its end or until a rule is broken.
    pub fn run(mut self) -> Outcome {
        while let Some(what) = self.hub.next(self.setup.length) {
            calls::DATE.set(Some(FIRST_DATE + self.hub.now()));
            self.handle_event(what);
            if run::has_panicked() {
                self.check.fail("a daemon would have ended by a panic".to_string());
            }
            self.check.answers(self.hub.now(), &mut self.hosts);
            self.check.roles(self.hub.now(), &self.hosts);
            if self.check.violation.is_some() {
                break;
            }
        }
        let failure = self.check.violation.take().map(|violation| self.failure(violation));
        self.counts.insert("packets", self.net.sent);
        self.counts.insert("packets lost", self.net.lost);
        let record = self.hub.record.borrow();
        let (hash, events) = (record.hash, record.count);
        drop(record);
        let outcome = Outcome {
            hash,
            events,
            simulated: self.hub.now(),
            counts: std::mem::take(&mut self.counts),
            outages: std::mem::take(&mut self.check.outages),
            allowed_overlap: self.check.allowed_overlap,
            slowest: self.check.slowest,
            slowest_peace: self.slowest_peace,
            failure,
        };
        (0..self.hosts.len()).for_each(|node| self.remove_processes(node));
        calls::watch(false);
        outcome
    }

    fn failure(&self, violation: Violation) -> Failure {
        Failure {
            at: self.hub.now(),
            violation,
            nodes: self.hosts.iter().map(|host| host.describe(self.setup.vips.len())).collect(),
            events: self.hub.record.borrow().last().map(|noted| noted.to_string()).collect(),
        }
    }

    fn handle_event(&mut self, what: SimEvent) {
        match what {
            SimEvent::Timer(timer) => {
                let (node, run) = (timer.node, timer.run);
                if timer.fire() && self.is_run(node, run) {
                    self.run_daemon(node);
                }
            }
            SimEvent::Disk { node, run, job } => self.disk_done(node, run, job),
            SimEvent::Arrive(packet) => self.arrive(packet),
            SimEvent::Again { line, from } => self.net.send_waiting(line, from),
            SimEvent::Kernel { node, boot, op } => self.kernel_done(node, boot, op),
            SimEvent::Lifetime { node, boot, vip, turn } => {
                let host = &mut self.hosts[node];
                if host.boot == boot && host.kernel.lifetime_ends(vip, turn) {
                    self.hub.note(node, "lifetime ended", vip as u64, turn);
                    self.kernel_event(node, Event::Gone(vip));
                }
            }
            SimEvent::FenceTimer { node } => self.hosts[node].kernel.check_timer(),
            SimEvent::Keeper { node, run } => self.wake_keeper(node, run),
            SimEvent::Daemon { node, run } => {
                if self.is_run(node, run) {
                    self.run_daemon(node);
                }
            }
            SimEvent::Unit { node, turn } => self.start_unit(node, turn),
            SimEvent::Fault => self.fault(),
            SimEvent::Heal(fault) => self.heal(fault),
            SimEvent::FollowUp(follow_up) => self.follow_up(follow_up),
            SimEvent::Phase => self.next_phase(),
        }
    }

    /// Returns true if this is the daemon's current run.
    pub fn is_run(&self, node: usize, run: u64) -> bool {
        self.hosts[node].daemon.as_ref().is_some_and(|d| d.run == run)
    }

    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }
}

/// Returns how long it takes to wake a process.
pub fn latency(hub: &Hub) -> Time {
    let mut rng = hub.rng();
    if rng.chance(0.01) { rng.within(0, 2 * MS) } else { rng.within(5_000, 60_000) }
}

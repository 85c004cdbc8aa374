//! The rules. After every step they are checked from the outside, by looking at which machines
//! answer for which address.

use super::clock::{MS, SEC, Time};
use super::host::Host;
use super::keeper::Keeper;
use super::setup::Setup;
use std::collections::{BTreeMap, BTreeSet};

/// Lifetimes that the keeper gives an address with and without a fence.
const LIFETIMES: [Time; 2] = [7 * SEC, 2 * SEC];
/// How much later the kernel may remove it.
const MAX_REMOVAL_DELAY: Time = 1500 * MS;
/// Time that a keeper has to remove the VIP after it continues from a pause or a stall.
const REMOVAL_TIME: Time = 20 * MS;
/// Time that a running daemon has to let its hooks catch up with a VIP.
const HOOK_TIME: Time = 2 * SEC;

/// Under this name, the outages contain how long the addresses of a group were on different nodes.
const SPLIT: &str = "a group was on two nodes";

/// Describes a broken rule.
pub type Violation = String;

/// What the checks remember about one address.
#[derive(Clone, Debug, Default)]
pub struct TrackedAddress {
    /// The nodes that answer for it now.
    pub answering: Vec<usize>,
    /// The last node that answered and when it stopped. `None` before the first one.
    lost: Option<(usize, Time)>,
    /// When a node last began to answer.
    pub arrived: Time,
    /// Nothing concerns this address at the moment, so it must neither move nor disappear.
    pub rests: bool,
    /// The event that affects it.
    pub event: Option<&'static str>,
    /// The address moved because of this event: the event, the new node, and how long nobody
    /// answered.
    pub moved: Option<(&'static str, usize, Time)>,
}

/// All checks and their state.
pub struct Check {
    in_use: bool,
    grouped: bool,
    /// Since when the addresses of the group have been on different nodes.
    split_since: Option<Time>,
    /// Duration of a hold, measured by the slowest clock.
    hold: Time,
    pub violation: Option<Violation>,
    /// Time that a keeper has to remove all its addresses.
    removal_time: Time,
    /// The addresses for which two nodes answer in a situation where the rules allow that, and since when.
    overlaps: BTreeMap<usize, Time>,
    pub tracks: Vec<TrackedAddress>,
    /// The longest allowed overlap of two answering nodes.
    pub allowed_overlap: Time,
    /// The longest time that a healthy quorum needed until every address had a holder again.
    pub slowest: Time,
    waiting: bool,
    /// Since when the role of a VIP has been wrong, by node and VIP.
    wrong_roles: BTreeMap<(usize, usize), Time>,
    /// How long addresses were unreachable, by event.
    pub outages: BTreeMap<&'static str, Vec<Time>>,
}

impl Check {
    pub fn new(setup: &Setup) -> Self {
        Self {
            in_use: setup.in_use,
            grouped: setup.grouped,
            split_since: None,
            hold: setup.hold().as_nanos() as Time * 10 / 9,
            violation: None,
            removal_time: REMOVAL_TIME + setup.services_time(),
            overlaps: BTreeMap::new(),
            tracks: vec![TrackedAddress::default(); setup.addresses()],
            allowed_overlap: 0,
            slowest: 0,
            waiting: true,
            wrong_roles: BTreeMap::new(),
            outages: BTreeMap::new(),
        }
    }

    pub fn fail(&mut self, why: Violation) {
        self.violation.get_or_insert(why);
    }

    /// Checks that at most one node answers for each VIP, that in quiet phases this is always
    /// the same one, and that none answers for the address of another machine.
    pub fn answers(&mut self, now: Time, hosts: &mut [Host]) {
        if self.overlaps.is_empty() && hosts.iter().all(|host| host.kernel.changed.is_empty()) {
            return;
        }
        let changed = hosts.iter_mut().flat_map(|host| host.kernel.changed.drain(..));
        let changed: BTreeSet<usize> = changed.chain(self.overlaps.keys().copied()).collect();
        for vip in changed {
            let answering: Vec<usize> =
                (0..hosts.len()).filter(|node| hosts[*node].kernel.answers(vip)).collect();
            if let Some(node) = answering.first().filter(|_| self.in_use) {
                self.fail(format!(
                    "node{} answers for address {vip}, which another machine has",
                    node + 1
                ));
            }
            if answering.len() > 1 {
                self.overlap(now, vip, &answering, hosts);
            } else if let Some(since) = self.overlaps.remove(&vip) {
                self.allowed_overlap = self.allowed_overlap.max(now - since);
            }
            if self.tracks[vip].answering != answering {
                self.moved(now, vip, answering);
            }
        }
        if !self.is_group_split() {
            let lasted = self.split_since.take().map(|since| now - since);
            let is_event = self.tracks[0].event.is_some();
            if let Some(lasted) = lasted.filter(|_| is_event) {
                self.outages.entry(SPLIT).or_default().push(lasted);
            }
        } else {
            self.split_since.get_or_insert(now);
        }
    }

    /// Checks that hooks switch the role of a VIP on where it answers, and off on the other nodes.
    pub fn roles(&mut self, now: Time, hosts: &[Host]) {
        for host in hosts {
            let can_act = host.daemon.as_ref().is_some_and(|daemon| !daemon.paused)
                && host.keeper.as_ref().is_some_and(|keeper| !keeper.paused)
                && now > host.kernel.stalled_until();

            for (vip, &is_on) in host.roles.iter().enumerate() {
                let answering = &self.tracks[vip].answering;
                let is_wrong = !answering.is_empty() && is_on != answering.contains(&host.index);
                if !is_wrong || !can_act {
                    self.wrong_roles.remove(&(host.index, vip));
                    continue;
                }

                let since = *self.wrong_roles.entry((host.index, vip)).or_insert(now);
                if now > since + HOOK_TIME {
                    let node = host.index + 1;
                    self.fail(format!("node{node} has the wrong role for address {vip}"));
                }
            }
        }
    }

    fn overlap(&mut self, now: Time, vip: usize, answering: &[usize], hosts: &[Host]) {
        self.overlaps.entry(vip).or_insert(now);
        if answering.iter().filter(|node| !self.is_excused(now, vip, &hosts[**node])).count() > 1 {
            let who = answering.iter().map(|node| {
                format!("node{} (its hold {})", node + 1, when(hosts[*node].ordered_until, now))
            });
            self.fail(format!(
                "{} nodes answer for address {vip}: {}",
                answering.len(),
                who.collect::<Vec<_>>().join(", ")
            ));
        }
    }

    /// Returns true if the rules allow this node to answer without a running hold. That is so if
    /// the address has no fence and its lifetime hasn't ended yet, because
    /// - somebody has just deleted the fence while the keeper can't act, or
    /// - a driver has kept the kernel from ending the hold.
    ///
    /// With a fence, it is only so if another program has delayed the start of the fence's timer, and
    /// the keeper can't act: the kernel only takes relative times.
    fn is_excused(&self, now: Time, vip: usize, host: &Host) -> bool {
        let until = host.ordered_until;
        let stall = host.kernel.stalled_until();
        let waits = |k: &Keeper| k.paused || now <= k.awake_since.max(stall) + self.removal_time;
        let unable = host.keeper.as_ref().is_none_or(waits);
        let stalled = stall > until && unable;
        // A suspended keeper never received the daemon's last orders. Once the daemon knows that
        // the fence is gone, each new hold is based on longer sessions.
        let known = host.until();
        let surprised =
            now > known && host.kernel.told.is_none_or(|told| known <= told + self.hold);
        let deleted = host.kernel.fence_deleted && unable && surprised;
        let held_up = deleted || now > until && stalled;
        let lifetime = LIFETIMES[usize::from(!deleted)];
        let bound = until.max(stall) + host.clock.span(lifetime).max(lifetime) + MAX_REMOVAL_DELAY;
        if host.kernel.is_guarded(vip) {
            unable && now <= host.kernel.late_timer_end
        } else {
            held_up && now <= bound
        }
    }

    fn moved(&mut self, now: Time, vip: usize, answering: Vec<usize>) {
        let track = &mut self.tracks[vip];
        let before = std::mem::replace(&mut track.answering, answering);
        match (before.first(), track.answering.first()) {
            (Some(last), None) => track.lost = Some((*last, now)),
            (None, Some(next)) => {
                let lost = track.lost.take();
                track.arrived = now;
                if let (Some((_, since)), Some(event)) = (lost, track.event) {
                    self.outages.entry(event).or_default().push(now - since);
                }
                if let Some((_, since)) = lost.filter(|(last, _)| last != next) {
                    track.moved = track.event.map(|event| (event, *next, now - since));
                }
            }
            _ => {}
        }
        if track.rests {
            let names = |answering: &[usize]| {
                answering.iter().map(|n| format!("node{}", n + 1)).collect::<Vec<_>>().join(" and ")
            };
            let why = format!(
                "address {vip} went from [{}] to [{}], and nobody asked for it",
                names(&before),
                names(&track.answering)
            );
            self.fail(why);
        }
    }

    /// Returns for how long nobody has answered for the VIP.
    pub fn away(&self, vip: usize, now: Time) -> Time {
        self.tracks[vip].lost.map_or(0, |(_, since)| now - since)
    }

    /// Returns true if the addresses of the group are on different nodes.
    pub fn is_group_split(&self) -> bool {
        let group = self.tracks.iter().take(2).filter(|_| self.grouped);
        let holders: Vec<usize> =
            group.filter_map(|track| track.answering.first().copied()).collect();
        holders.first() != holders.last()
    }

    /// Called when the faults have ended.
    pub fn calm(&mut self) {
        self.waiting = true;
    }

    /// Checks that a connected quorum finds a holder for each VIP within the time limit.
    pub fn recovers(&mut self, now: Time, since: Time, within: Time) {
        let missing = self.tracks.iter().position(|track| track.answering.is_empty());
        match missing {
            None if std::mem::take(&mut self.waiting) => {
                self.slowest = self.slowest.max(now - since)
            }
            Some(vip) if self.waiting && now > since + within => {
                let late = (now - since) as f64 / SEC as f64;
                self.fail(format!("nobody holds address {vip} {late:.1} s after all was well"));
            }
            _ => {}
        }
    }

    pub fn has_all(&self) -> bool {
        self.tracks.iter().all(|track| track.answering.len() == 1)
    }
}

fn when(until: Time, now: Time) -> String {
    let (ms, way) =
        if until > now { (until - now, "ends in") } else { (now - until, "ended before") };
    format!("{way} {:.3} ms", ms as f64 / MS as f64)
}

//! The phases of a world. First there are many faults at once. Then everything is repaired, and
//! each address must get a holder again. Then comes a quiet time in which no address may move, with
//! single events that may only affect the addresses that they concern.

use super::clock::{MS, SEC, Time};
use super::daemon::Daemon;
use super::faults::{CABLE_CUT, ONE_CABLE_CUT, SERVICE_FAILS};
use super::host::Host;
use super::hub::SimEvent;
use super::net::NetworkFault;
use super::setup::Plan;
use super::world::World;
use kube_vip_holds::NodeId;
use kube_vip_status::{NodeStatus, RaftRole};
use std::collections::BTreeSet;

/// How often the current phase is checked.
const CHECK_INTERVAL: Time = 100 * MS;
/// How often the nodes are asked for their status, which takes long with many addresses.
const STATUS_INTERVAL: Time = SEC;
/// After a quiet start, everything must be in order for this long before the quiet time begins.
/// Longer than a preferred node must be ready before it gets its VIP back.
const STABLE_TIME: Time = 12 * SEC;
/// Time limit until raft has a leader, all nodes take part, and each address is where the bids say.
const SETTLE_TIMEOUT: Time = 150 * SEC;
/// Additional time if nodes have lost their disks. The others may then be unable to agree. They
/// report that after a minute, and an administrator has to run `recover`.
const RECOVERY_EXTRA: Time = 150 * SEC;
/// How often the administrator checks.
const RECOVER_INTERVAL: Time = 20 * SEC;

/// Additional time if one node has lost its disk. It grants nothing until a leader is elected,
/// which takes several disk writes of up to several seconds each.
const ELECTION_EXTRA: Time = 20 * SEC;

/// How long a command may wait for a new leader.
const ELECTION_TIME: Time = 10 * SEC;

/// The current phase of a world.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// There have been no faults since `since`, and everything has been in order since `well`.
    Settles { since: Time, well: Option<Time> },
    /// Nothing happens until then.
    Peace { until: Time },
    /// One event has affected this node and will be undone after a while. No address of the
    /// configuration may be unreachable for longer than `bound`.
    Event { name: &'static str, node: usize, since: Time, bound: Time },
    /// Many faults at once.
    Faults,
}

/// Single events that can happen in the quiet time.
pub const EVENTS: [&str; 13] = [
    LEADER,
    COLD_START,
    SERVICE_FAILS,
    CABLE_CUT,
    "handover",
    "daemon killed",
    "keeper killed",
    "both killed",
    "machine dead",
    "cut off",
    "both frozen",
    "stopped",
    "cordoned",
];
/// "machine dead", for raft's leader.
pub const LEADER: &str = "raft's leader dead";
/// All machines lose their power, and start again.
pub const COLD_START: &str = "cold start";
/// The events that raft has to decide.
const DECISIONS: [&str; 2] = ["handover", "cordoned"];

impl World {
    /// Checks whether the next phase begins.
    pub fn next_phase(&mut self) {
        let now = self.hub.now();
        match self.phase {
            Phase::Settles { since, well } => self.settle(now, since, well),
            Phase::Peace { until } if now >= until => self.end_peace(),
            Phase::Event { name, node, since, bound } => {
                self.end_event(now, name, node, since, bound)
            }
            Phase::Faults => return self.calm(),
            Phase::Peace { .. } => {}
        }
        if self.phase != Phase::Faults {
            self.hub.after(CHECK_INTERVAL, SimEvent::Phase);
        }
    }

    fn settle(&mut self, now: Time, since: Time, well: Option<Time>) {
        let heals = match self.faults.states_lost {
            0 => 0,
            1 => ELECTION_EXTRA,
            _ => RECOVERY_EXTRA,
        };
        self.check.recovers(now, since, self.setup.recovery() + heals);
        if (now - since) % STATUS_INTERVAL >= CHECK_INTERVAL {
            return;
        }
        self.uncordon_all();
        if (now - since) % RECOVER_INTERVAL < CHECK_INTERVAL {
            self.recover_stuck();
        }
        let why = self.unsettled();
        if let Some(why) = why.as_ref().filter(|_| now > since + SETTLE_TIMEOUT + heals) {
            self.check.fail(format!("{why}, {} s after all was well", (now - since) / SEC));
        }
        let well = if why.is_some() { None } else { Some(well.unwrap_or(now)) };
        self.phase = Phase::Settles { since, well };
        // If a disk failure cost a log its newest entries, nodes that have them may reject it at
        // first.
        let settled =
            STABLE_TIME + if self.faults.states_lost > 0 { RECOVERY_EXTRA / 2 } else { 0 };
        // A node with a slow disk lags behind the others.
        let rests = self.hosts.iter().all(|host| host.disk.rests(now));
        if rests && well.is_some_and(|well| now >= well + self.setup.session(false) + settled) {
            self.slowest_peace = self.slowest_peace.max(now - since);
            self.check_disks();
            self.check_history();
            self.peace();
        }
    }

    /// Checks that no power cut, full disk or killed process has cost a node its state. If another
    /// node has lost its own state, nodes may have had to follow another log.
    fn check_disks(&mut self) {
        let may_follow =
            self.faults.state_lost > 0 && self.hub.now() < self.faults.state_lost + RECOVERY_EXTRA;
        for host in self.hosts.iter_mut().filter(|host| self.faults.healthy[host.index]) {
            if may_follow {
                host.disk.allow_loss();
            } else if !host.disk.has_kept_state() {
                self.check.fail(format!(
                    "node{} has lost its state, though its disk kept what was synced",
                    host.index + 1
                ));
            }
        }
    }

    /// Checks that all nodes report the same history, and that it matches what was seen from the
    /// outside.
    fn check_history(&mut self) {
        let healthy = self.hosts.iter().filter(|host| self.faults.healthy[host.index]);
        let told: Vec<NodeStatus> =
            healthy.filter_map(|host| host.daemon.as_ref()?.status()).collect();
        if told.iter().any(|one| one.history != told[0].history) {
            let other =
                |n: &usize| told.iter().any(|one| one.history.get(*n) != told[0].history.get(*n));
            let first = (0..).find(other).unwrap_or_default();
            let all = told.iter().map(|one| {
                format!("{}: {:?} of {}", one.id, one.history.get(first), one.history.len())
            });
            self.check.fail(format!(
                "the nodes tell of different pasts: {}",
                all.collect::<Vec<_>>().join(", ")
            ));
        }
        // Clocks differ by up to 10 %. A holder is last heard up to a heartbeat before it fails.
        // Leftovers of a dead holder may answer until its sessions end.
        let beats = self.setup.lease_ms / 5 + 10;
        // Addresses that reach a node together share one entry, which has their longest outage.
        let mut longest = vec![0; self.hosts.len()];
        for (_, to, away) in self.check.tracks.iter().filter_map(|track| track.moved) {
            longest[to] = longest[to].max(away / MS);
        }
        for vip in 0..self.check.tracks.len() {
            let Some((event, to, away)) = self.check.tracks[vip].moved.take() else { continue };
            let (away, newest) = (away / MS, told[0].last_move(told[0].vips[vip].address));
            // An address also answers while its service has failed already.
            let lingers = matches!(
                event,
                "cut off" | "both frozen" | "both killed" | "keeper killed" | SERVICE_FAILS
            );
            let early = if lingers { self.setup.session(false) / MS } else { 0 };
            // Without its keeper, a daemon sends heartbeats until the address is certainly gone,
            // but can't report when exactly that happened.
            let late = if event == "keeper killed" { early } else { 0 };
            let fits = |ms: u64| {
                ms + late + beats >= away * 9 / 10 && ms <= (longest[to] + early + beats) * 10 / 9
            };
            let outage = newest
                .filter(|newest| newest.change.node == id(to).as_str())
                .and_then(|newest| newest.change.event.outage_ms());
            // If the outage couldn't be stored, the history doesn't contain it.
            self.count(if outage.is_some() { "outages told" } else { "outages not told" });
            if !outage.is_none_or(|ms| fits(ms.into())) {
                self.check.fail(format!(
                    "{event}: nobody had address {vip} for {away} ms until node{} had it; told is {newest:?}",
                    to + 1
                ));
            }
        }
    }

    fn peace(&mut self) {
        let all_are_well = self.faults.healthy.iter().all(|healthy| *healthy);
        // A node that was frozen doesn't know yet what the others lost.
        if all_are_well {
            self.faults.states_lost = 0;
        }
        self.hosts[..self.setup.full_disks].iter_mut().for_each(|host| host.disk.stays_full = true);
        if let Plan::Loss(percent) = self.setup.plan {
            if all_are_well {
                let holder = self.check.tracks[0].answering[0];
                self.faults.healthy[holder] = false;
                self.off(holder, Time::MAX);
                self.phase = Phase::Settles { since: self.hub.now(), well: None };
                return;
            }
            self.network_fault(NetworkFault::Loss { part: f64::from(percent) / 100.0 }, Time::MAX);
        }
        for (vip, track) in self.check.tracks.iter_mut().enumerate() {
            let prefer = self.setup.vips.get(vip).copied().flatten();
            // It returns to a preferred node at some time, later after each failure there.
            let may_return = prefer.is_some_and(|first| track.answering != [first]);
            (track.rests, track.event) = (!may_return, None);
        }
        let lasts = if matches!(self.setup.plan, Plan::Peace | Plan::Loss(_)) {
            Time::MAX / 2
        } else {
            self.faults.rng.within(SEC, 6 * SEC)
        };
        self.hub.note(usize::MAX, "peace begins", 0, 0);
        self.phase = Phase::Peace { until: self.hub.now() + lasts };
    }

    fn end_peace(&mut self) {
        let all_are_well = self.faults.healthy.iter().all(|healthy| *healthy);
        match self.setup.plan {
            Plan::Events(names) => {
                let done: u64 = BTreeSet::from_iter(names)
                    .iter()
                    .filter_map(|name| self.counts.get(**name))
                    .sum();
                self.event(names[done as usize % names.len()]);
            }
            Plan::Usual if all_are_well && self.faults.rng.chance(0.6) => self.any_event(),
            _ => self.begin_faults(),
        }
    }

    fn any_event(&mut self) {
        // With only one of two nodes, no address can be held.
        let is_possible = |name: &&str| {
            if DECISIONS.contains(name) {
                self.can_decide()
            } else {
                self.hosts.len() > 2 || *name == SERVICE_FAILS
            }
        };
        let names: Vec<&str> = EVENTS.into_iter().filter(is_possible).collect();
        let name = *self.faults.rng.pick(&names);
        self.event(name);
    }

    /// Returns true if a quorum runs and can write to its disks.
    fn can_decide(&self) -> bool {
        let can_write = |host: &&Host| self.faults.healthy[host.index] && !host.disk.stays_full;
        self.hosts.iter().filter(can_write).count() * 2 > self.hosts.len()
    }

    fn uncordon_all(&mut self) {
        for node in 0..self.hosts.len() {
            let status = self.hosts[node].daemon.as_ref().and_then(Daemon::status);
            if status.is_some_and(|status| status.cordoned) {
                self.uncordon(node);
            }
        }
    }

    /// Runs `kube-vip node recover` where `status` recommends it. One node after the other, because only
    /// one has the newest log.
    fn recover_stuck(&mut self) {
        let is_stuck = |node: &usize| {
            self.hosts[*node]
                .daemon
                .as_ref()
                .and_then(Daemon::status)
                .is_some_and(|status| status.is_stuck())
        };
        let stuck: Vec<usize> = (0..self.hosts.len()).filter(is_stuck).collect();

        // Nodes that have all lost their logs wait for the others, which may have one. `recover` would
        // ask for a promise that those are off, so the administrator repairs them instead.
        let has_log = |host: &Host| self.faults.healthy[host.index] && host.disk.has_log();
        let is_any_broken = self.faults.healthy.contains(&false);
        if !stuck.is_empty() && is_any_broken && !self.hosts.iter().any(has_log) {
            self.count("repair for the last log");
            self.repair_all();
            return;
        }

        if !stuck.is_empty() && self.can_decide() {
            let node = stuck[(self.hub.now() / RECOVER_INTERVAL) as usize % stuck.len()];
            self.count("recover");
            self.recover(node);
        }
    }

    /// Returns what isn't in order yet: members, leader or the locations of addresses.
    fn unsettled(&self) -> Option<String> {
        if !self.check.has_all() {
            return Some("an address has no holder".to_string());
        }
        if self.check.is_group_split() {
            return Some("the addresses of the group are on different nodes".to_owned());
        }
        let mut leader = None;
        for node in (0..self.hosts.len()).filter(|node| self.faults.healthy[*node]) {
            let status = self.hosts[node].daemon.as_ref().and_then(Daemon::status);
            let name = format!("node{}", node + 1);
            let Some(status) = status else { return Some(format!("{name} has not started")) };
            if status.cordoned {
                return Some(format!("{name} is still cordoned"));
            }
            if let Some(why) = self.misplaced(&status) {
                return Some(format!("{name} says that {why}"));
            }
            if !self.can_decide() || self.hosts[node].disk.stays_full {
                continue;
            }
            if status.is_stuck() {
                return Some(format!("{name} is stuck"));
            }
            if !matches!(status.raft_role, RaftRole::Leader | RaftRole::Follower)
                || !status.is_disk_ok()
                || status.leader.is_none()
            {
                return Some(format!("{name} is {:?} under {:?}", status.raft_role, status.leader));
            }
            if *leader.get_or_insert(status.leader.clone()) != status.leader {
                return Some(format!("{name} has another leader"));
            }
        }
        None
    }

    fn misplaced(&self, status: &NodeStatus) -> Option<String> {
        for (vip, address) in status.vips.iter().enumerate() {
            let answering =
                self.check.tracks[vip].answering.first().map(|node| format!("server{}", node + 1));
            if address.wanted_on.as_deref() != answering.as_deref()
                || address.holder != address.wanted_on
            {
                let (wanted, holder) = (&address.wanted_on, &address.holder);
                return Some(format!(
                    "address {vip} is on {holder:?} and shall be on {wanted:?}; it is on {answering:?}"
                ));
            }
        }
        None
    }

    fn event(&mut self, name: &'static str) {
        let holder = *self.faults.rng.pick(&self.check.tracks).answering.first().unwrap_or(&0);
        let other = self
            .faults
            .rng
            .chance(0.3)
            .then(|| self.faults.rng.below(self.hosts.len() as u64) as usize);
        let mut node = other.unwrap_or(holder);
        if name == LEADER {
            let status = self.hosts[0].daemon.as_ref().and_then(Daemon::status);
            let leader = status
                .and_then(|status| status.leader?.strip_prefix("server")?.parse::<usize>().ok());
            node = leader.map_or(node, |leader| leader - 1);
        }
        self.hub.note(node, name, 0, 0);
        *self.counts.entry(name).or_default() += 1;
        let chosen = self.faults.rng.below(self.setup.vips.len() as u64) as usize;
        let typed = node;
        if let "handover" | SERVICE_FAILS = name {
            node = *self.check.tracks[chosen].answering.first().unwrap_or(&node);
        }
        let setup = &self.setup;
        for (vip, track) in self.check.tracks.iter_mut().enumerate() {
            let moves_with =
                |other: usize| other == vip || setup.is_grouped(other) && setup.is_grouped(vip);
            let concerned = match name {
                COLD_START => true,
                "handover" | SERVICE_FAILS => moves_with(chosen),
                CABLE_CUT => track.answering == [node] && moves_with(0),
                _ => track.answering == [node],
            };
            (track.rests, track.event) = (track.rests && !concerned, concerned.then_some(name));
        }
        self.phase =
            Phase::Event { name, node, since: self.hub.now(), bound: self.bound(name, node) };
        match name {
            "handover" => self.move_by_order(typed, chosen),
            SERVICE_FAILS => self.fail_service(node, chosen, Time::MAX),
            COLD_START => (0..self.hosts.len()).for_each(|node| _ = self.off(node, SEC)),
            "daemon killed" => self.kill_daemon(node),
            "keeper killed" => self.kill_keeper(node),
            "both killed" => self.kill_both(node),
            CABLE_CUT => self.lose_links(node, ONE_CABLE_CUT, Time::MAX),
            "cut off" => self.network_fault(NetworkFault::Alone { node }, Time::MAX),
            "both frozen" => self.stop(node, super::faults::Whom::Both, Time::MAX),
            "stopped" => self.terminate(node),
            "cordoned" => self.cordon(node, false),
            _ => drop(self.off(node, Time::MAX)),
        }
    }

    /// Moves the address to another node, with a command on any node.
    fn move_by_order(&mut self, typed: usize, vip: usize) {
        let others: Vec<usize> = (0..self.hosts.len())
            .filter(|node| self.check.tracks[vip].answering.first() != Some(node))
            .collect();
        let to = self.faults.rng.chance(0.5).then(|| *self.faults.rng.pick(&others));
        self.hand_over(typed, vip, to);
    }

    fn end_event(&mut self, now: Time, name: &'static str, node: usize, since: Time, bound: Time) {
        let limit =
            |vip| bound + if vip < self.setup.vips.len() { 0 } else { self.setup.services_time() };
        let is_late = |vip: &usize| self.check.away(*vip, now) > limit(*vip);
        if let Some(vip) = (0..self.check.tracks.len()).find(is_late) {
            let away = self.check.away(vip, now) / MS;
            self.check.fail(format!(
                "nobody has had address {vip} for {away} ms after: {name} (node{})",
                node + 1
            ));
        }
        // A leader only notices its full disk when it has something to write.
        let needs_election = self.setup.full_disks > 0 && DECISIONS.contains(&name);
        let time = self.setup.services_time() + if needs_election { ELECTION_TIME } else { SEC };
        if now > since + bound + time && self.check.has_all() {
            self.check_places(name, node);
            self.repair_all();
            self.check.tracks.iter_mut().for_each(|track| track.event = None);
            self.phase = Phase::Settles { since: now, well: None };
        }
    }

    /// Checks that the addresses have left the node if they had to.
    fn check_places(&mut self, name: &str, node: usize) {
        let must_leave = DECISIONS.contains(&name) || name == SERVICE_FAILS;
        let stayed = self.check.tracks.iter().position(|track| {
            // `prefer` may have brought it back.
            let is_back = name == "handover" && track.moved.is_some();
            must_leave && !is_back && track.event.is_some() && track.answering == [node]
        });
        if let Some(vip) = stayed {
            self.check.fail(format!("node{} still has address {vip} after: {name}", node + 1));
        }
    }

    /// Returns how long this event may make an address unreachable.
    fn bound(&self, name: &str, node: usize) -> Time {
        if name == COLD_START {
            return self.setup.recovery();
        }
        if name == CABLE_CUT {
            // The holder waits a lease for its link, on a clock that may be 10 % slow.
            return self.setup.lease() * 10 / 9 + 100 * MS;
        }
        if let "handover" | "daemon killed" | "stopped" | "cordoned" | SERVICE_FAILS = name {
            return self.setup.lease() + 100 * MS; // the keeper proves that the address is gone
        }
        let status = self.hosts[node].daemon.as_ref().and_then(Daemon::status);
        let fenced =
            status.is_some_and(|status| status.vips.iter().all(|address| address.fence_armed));
        self.setup.session(fenced) + self.setup.lease() + 200 * MS
    }

    fn begin_faults(&mut self) {
        self.check.tracks.iter_mut().for_each(|track| track.rests = false);
        self.hosts.iter_mut().for_each(|host| host.kernel.is_reliable = false);
        self.phase = Phase::Faults;
        let lease = self.setup.lease();
        let paces = if self.setup.plan == Plan::Usual {
            (150 * MS, 3 * SEC)
        } else {
            (lease * 2, lease * 4)
        };
        self.faults.pause = self.faults.rng.spread(paces.0, paces.1);
        let length = self.faults.rng.within(5 * SEC, 40 * SEC);
        self.hub.note(usize::MAX, "faults begin", length / MS, 0);
        self.hub.after(length, SimEvent::Phase);
        self.hub.after(0, SimEvent::Fault);
    }

    /// Repairs everything, except that sometimes a minority stays broken.
    fn calm(&mut self) {
        self.repair_all();
        self.hosts.iter_mut().for_each(|host| host.kernel.is_reliable = true);
        self.check.calm();
        self.hub.note(usize::MAX, "calm begins", 0, 0);
        // Without the writers, a cordon couldn't be lifted.
        if (self.setup.full_disks == 0 || !self.can_decide()) && self.faults.rng.chance(0.3) {
            self.break_some();
        }
        self.phase = Phase::Settles { since: self.hub.now(), well: None };
        self.hub.after(CHECK_INTERVAL, SimEvent::Phase);
    }
}

/// Returns the id of a node in the configuration.
pub fn id(node: usize) -> NodeId {
    NodeId::new(&format!("server{}", node + 1)).expect("a good name")
}

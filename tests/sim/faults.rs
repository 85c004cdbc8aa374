//! The faults in the simulated world. They are chosen at random by weight, and most last for a
//! while.

use super::calls::DiskState;
use super::clock::{MS, SEC, Time};
use super::hub::SimEvent;
use super::kernel::Event;
use super::net::NetworkFault;
use super::phases::{Phase, id};
use super::rng::Rng;
use super::setup::{Plan, Setup, address_of};
use super::world::World;
use kube_vip_balancer::{CheckResult, FailingCheck, HealthSummary};
use kube_vip_common::exit_notice::ExitSecret;
use kube_vip_keeper::decisions::KeeperInput;
use kube_vip_node::{Node, commands};
use kube_vip_status::Obstacle;
use std::collections::BTreeMap;
use std::rc::Rc;

/// A fault that lasts for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ActiveFault {
    Net,
    Off { node: usize },
    Stopped { node: usize, whom: Whom },
    LinkDown { node: usize },
    NoInterface { node: usize },
    OtherTiming { node: usize },
    NoFence { node: usize },
    Disk { node: usize },
    Service { node: usize },
}

/// All faults and how often each is chosen.
const WEIGHTS: [(&str, u64); 34] = [
    ("loss", 4),
    ("delay", 5),
    ("one-way cut", 6),
    ("partition", 5),
    ("node cut off", 4),
    ("power cut", 6),
    ("power cut everywhere", 1),
    ("daemon stopped", 6),
    ("keeper stopped", 5),
    ("both stopped", 6),
    ("daemon killed", 6),
    ("keeper killed", 5),
    ("both killed", 5),
    ("disk stall", 5),
    ("disk full", 3),
    ("disk refuses", 3),
    ("address changes stall", 4),
    ("fence deleted", 3),
    ("fence lost", 3),
    ("SIGTERM", 5),
    ("handover", 7),
    ("cordon", 3),
    ("carrier lost", 5),
    (CABLE_CUT, 3),
    ("interface missing", 2),
    ("address removed by somebody", 2),
    ("datagrams late", 3),
    ("forged exit notice", 2),
    ("old exit notice repeated", 2),
    ("another lease", 1),
    (SERVICE_FAILS, 3),
    (RESTARTS, 2),
    (REBOOTS, 2),
    (LATE, 2),
];

/// The service that an address follows fails on one node.
pub const SERVICE_FAILS: &str = "service fails";

/// Only the interface of the first address loses its link.
pub const CABLE_CUT: &str = "one cable cut";
pub const ONE_CABLE_CUT: [bool; 2] = [false, true];

/// Sequences of faults that would lead to split brain if one specific rule didn't prevent it.
/// Random faults rarely occur in this order.
///
/// In each, one node stops receiving the holder's heartbeats and asks for its VIP without
/// success. The holder then depends on the grant of the third node.
///
/// In this one, the third node restarts. It has forgotten its grant and has to wait.
pub const RESTARTS: &str = "survivor restarts beside a deaf one";
/// The third node's machine reboots, and may lose what it hasn't synced.
pub const REBOOTS: &str = "survivor reboots beside a deaf one";
/// The third node's replies are delayed, and then the holder is cut off.
pub const LATE: &str = "late answers before a cut";

/// The second step of such a sequence. It is skipped if the fault phase has ended in the meantime.
#[derive(Clone, Copy, Debug)]
pub enum FollowUp {
    Restart { node: usize },
    Reboot { node: usize },
    CutOff { node: usize },
}

/// Rare, but possible at any time and several times in a row. Raft alone wouldn't survive that.
const STATE_LOST: [&str; 2] = ["disk lost", "bit rot"];

/// The currently active faults.
pub struct Faults {
    pub rng: Rng,
    active: BTreeMap<u64, ActiveFault>,
    next: u64,
    /// Nodes without a permanent fault.
    pub healthy: Vec<bool>,
    /// The exit notices that were sent, and their senders.
    pub notices: Vec<(usize, ExitSecret)>,
    /// Average time between two faults.
    pub pause: Time,
    /// How many nodes have lost their state since the last quiet phase.
    pub states_lost: u32,
    /// When a node last lost its state.
    pub state_lost: Time,
}

impl Faults {
    pub fn new(setup: &Setup, rng: Rng) -> Self {
        Self {
            rng,
            active: BTreeMap::new(),
            next: 0,
            healthy: vec![true; setup.nodes],
            notices: Vec::new(),
            pause: SEC,
            states_lost: 0,
            state_lost: 0,
        }
    }

    fn choose(&mut self, setup: &Setup) -> &'static str {
        if let Plan::Faults(names) = setup.plan {
            return self.rng.pick::<&str>(names);
        }
        // A lost disk is only replaced if the others can write that down.
        if setup.full_disks == 0 && self.rng.chance(0.02) {
            return self.rng.pick::<&str>(&STATE_LOST);
        }
        let all: u64 = WEIGHTS.iter().map(|(_, weight)| weight).sum();
        let mut at = self.rng.below(all);
        for (name, weight) in WEIGHTS {
            match at.checked_sub(weight) {
                Some(rest) => at = rest,
                None => return name,
            }
        }
        WEIGHTS[0].0
    }
}

impl World {
    /// Repairs everything immediately.
    pub fn repair_all(&mut self) {
        let all: Vec<u64> = self.faults.active.keys().copied().collect();
        for fault in all {
            self.heal(fault);
        }
        self.hosts.iter_mut().for_each(|host| host.disk.stalled_until = 0);
        self.faults.healthy.fill(true);
    }

    /// Breaks a minority of the nodes, until the next time that everything is repaired.
    pub fn break_some(&mut self) {
        let minority = (self.setup.nodes as u64 - 1) / 2;
        for _ in 0..self.faults.rng.within(1, minority.max(1)).min(minority) {
            let node = self.node();
            if !std::mem::replace(&mut self.faults.healthy[node], false) {
                continue;
            }
            match self.faults.rng.below(5) {
                0 => self.network_fault(NetworkFault::Alone { node }, Time::MAX),
                1 => self.lose_links(node, [false; 2], Time::MAX),
                2 => self.stop(node, Whom::Both, Time::MAX),
                3 => self.stop(node, Whom::Daemon, Time::MAX),
                _ => drop(self.off(node, Time::MAX)),
            }
        }
    }

    /// Picks a node, preferably a holder, because its faults are the most interesting.
    fn node(&mut self) -> usize {
        let holder = self.faults.rng.pick(&self.check.tracks).answering.first().copied();
        let any = self.faults.rng.below(self.hosts.len() as u64) as usize;
        holder.filter(|_| self.faults.rng.chance(0.35)).unwrap_or(any)
    }

    /// Injects another fault.
    pub fn fault(&mut self) {
        if self.phase != Phase::Faults {
            return;
        }
        let name = self.faults.choose(&self.setup);
        let node = self.node();
        if self.inflict(name, node) {
            self.count(name);
            self.hub.note(node, name, 0, 0);
        }
        let pause = self.faults.rng.spread(self.faults.pause / 10, self.faults.pause * 2);
        self.hub.after(pause, SimEvent::Fault);
    }

    fn lasts(&mut self, low: Time, high: Time) -> Time {
        self.faults.rng.spread(low, high)
    }

    fn inflict(&mut self, name: &str, node: usize) -> bool {
        let (short, mut long) = (self.lasts(10 * MS, 8 * SEC), self.lasts(200 * MS, 15 * SEC));
        if matches!(self.setup.plan, Plan::Faults(_)) && !name.contains("cut") {
            // a cluster that is down can't break any rule
            long = long.min(self.faults.rng.within(100 * MS, SEC));
        }
        let vip = self.faults.rng.below(self.setup.vips.len() as u64) as usize;
        match name {
            "power cut" => return self.off(node, short).is_some(),
            "power cut everywhere" => {
                for node in 0..self.hosts.len() {
                    let short = self.lasts(10 * MS, 5 * SEC);
                    self.off(node, short);
                }
            }
            "disk lost" | "bit rot" => return self.lose_state(name, node, short),
            "daemon stopped" => self.stop(node, Whom::Daemon, short),
            "keeper stopped" => self.stop(node, Whom::Keeper, short),
            "both stopped" => self.stop(node, Whom::Both, short),
            "daemon killed" => self.kill_daemon(node),
            "keeper killed" => self.kill_keeper(node),
            "both killed" => self.kill_both(node),
            "disk stall" => self.hosts[node].disk.stalled_until = self.hub.now() + long,
            "disk full" => {
                let room = self.faults.rng.below(400);
                self.disk(node, DiskState::Full { room }, long);
            }
            "disk refuses" => self.disk(node, DiskState::Fails, long),
            "address changes stall" => self.hosts[node].kernel.stall(short.min(1500 * MS)),
            "fence deleted" => return self.delete_fence(node),
            // Without it, a node needs a longer lease, which voters with full disks can't allow.
            "fence lost" if self.setup.full_disks > 0 => return false,
            "fence lost" => return self.lose_fence(node, long),
            "SIGTERM" => self.terminate(node),
            "handover" => {
                let to = self
                    .faults
                    .rng
                    .chance(0.5)
                    .then(|| self.faults.rng.below(self.hosts.len() as u64) as usize);
                self.hand_over(node, vip, to);
            }
            "cordon" => {
                let force = self.faults.rng.chance(0.5);
                self.cordon(node, force);
            }
            CABLE_CUT => {
                self.lose_links(node, ONE_CABLE_CUT, long);
            }
            "carrier lost" => {
                self.lose_links(node, [false; 2], long);
                if self.faults.rng.chance(0.6) {
                    self.network_fault(NetworkFault::Alone { node }, long);
                }
            }
            "address removed by somebody" => {
                let removed = self.hosts[node].kernel.remove_address(vip);
                if removed {
                    self.kernel_event(node, Event::Gone(vip));
                }
                return removed;
            }
            "interface missing" => {
                self.hosts[node].kernel.remove_interface();
                self.kernel_event(node, Event::Link);
                self.begin(ActiveFault::NoInterface { node }, long);
            }
            "forged exit notice" => self.forge_notice(node),
            SERVICE_FAILS => self.fail_service(node, vip, long),
            "old exit notice repeated" => return self.repeat_notice(),
            "another lease" => return self.another_lease(node, long),
            RESTARTS | REBOOTS | LATE => return self.episode(name, vip).is_some(),
            _ => self.network(name, node, long),
        }
        true
    }

    fn episode(&mut self, name: &str, vip: usize) -> Option<()> {
        let (lease, holder) = (
            self.setup.lease(),
            *self.check.tracks[vip].answering.first().filter(|_| self.hosts.len() > 2)?,
        );
        let mut others: Vec<usize> = (0..self.hosts.len()).filter(|node| *node != holder).collect();
        let deaf = others.remove(self.faults.rng.below(others.len() as u64) as usize);
        let node = *self.faults.rng.pick(&others);
        self.network_fault(NetworkFault::Cut { from: holder, to: deaf }, lease * 4);
        let later = lease * 5 / 4 + self.faults.rng.below(lease);
        let follow_up = match name {
            RESTARTS => {
                // Then the holder can't tell the restarted voter what it has granted.
                if self.faults.rng.chance(0.5) {
                    self.hub.after(later, SimEvent::FollowUp(FollowUp::CutOff { node: holder }));
                }
                FollowUp::Restart { node }
            }
            REBOOTS => FollowUp::Reboot { node },
            _ => {
                self.network_fault(NetworkFault::Delay { from: Some(node), upto: lease }, later);
                FollowUp::CutOff { node: holder }
            }
        };
        self.hub.after(later, SimEvent::FollowUp(follow_up));
        Some(())
    }

    pub fn follow_up(&mut self, follow_up: FollowUp) {
        if self.phase != Phase::Faults {
            return;
        }
        let lease = self.setup.lease();
        match follow_up {
            FollowUp::Restart { node } => self.kill_both(node),
            FollowUp::Reboot { node } => drop(self.off(node, lease / 20)),
            FollowUp::CutOff { node } => {
                self.network_fault(NetworkFault::Alone { node }, lease * 3)
            }
        }
    }

    fn network(&mut self, name: &str, node: usize, lasts: Time) {
        let (all, rng) = (self.hosts.len(), &mut self.faults.rng);
        let network_fault = match name {
            "loss" => NetworkFault::Loss { part: rng.unit() * 0.6 },
            "delay" => NetworkFault::Delay {
                upto: rng.spread(MS, 500 * MS),
                from: rng.chance(0.5).then_some(node),
            },
            "one-way cut" => NetworkFault::Cut { from: node, to: rng.below(all as u64) as usize },
            "partition" => {
                NetworkFault::Partition { sides: (0..all).map(|_| rng.chance(0.5)).collect() }
            }
            "datagrams late" => NetworkFault::LateDatagrams {
                part: rng.unit(),
                upto: rng.spread(100 * MS, 10 * SEC),
            },
            _ => NetworkFault::Alone { node },
        };
        self.network_fault(network_fault, lasts);
    }

    fn begin(&mut self, what: ActiveFault, lasts: Time) -> u64 {
        let fault = self.faults.next;
        self.faults.next += 1;
        self.faults.active.insert(fault, what);
        if lasts < Time::MAX {
            self.hub.after(lasts, SimEvent::Heal(fault));
        }
        fault
    }

    pub fn network_fault(&mut self, network_fault: NetworkFault, lasts: Time) {
        let fault = self.begin(ActiveFault::Net, lasts);
        self.net.begin(fault, network_fault);
    }

    pub fn off(&mut self, node: usize, lasts: Time) -> Option<()> {
        if !self.hosts[node].powered {
            return None;
        }
        self.power_off(node);
        self.begin(ActiveFault::Off { node }, lasts);
        Some(())
    }

    /// The node comes back as a different member.
    fn lose_state(&mut self, name: &str, node: usize, lasts: Time) -> bool {
        if self.off(node, lasts).is_none() {
            return false;
        }
        self.faults.states_lost += 1;
        self.faults.state_lost = self.hub.now();
        self.hosts.iter_mut().for_each(|host| host.disk.allow_loss());
        let disk = &mut self.hosts[node].disk;
        if name == "bit rot" {
            return disk.flip_bit(&mut self.faults.rng);
        }
        disk.wipe();
        true
    }

    fn disk(&mut self, node: usize, disk_state: DiskState, lasts: Time) {
        self.hosts[node].disk.disk_state = disk_state;
        self.begin(ActiveFault::Disk { node }, lasts);
    }

    fn delete_fence(&mut self, node: usize) -> bool {
        let had_tables = self.hosts[node].kernel.delete_tables();
        if had_tables {
            self.hosts[node].kernel.fence_deleted = true;
            self.kernel_event(node, Event::TablesDeleted);
        }
        had_tables
    }

    /// The kernel module is unloaded, and its table disappears.
    fn lose_fence(&mut self, node: usize, lasts: Time) -> bool {
        if !std::mem::replace(&mut self.hosts[node].kernel.has_fence, false) {
            return false;
        }
        self.delete_fence(node);
        self.begin(ActiveFault::NoFence { node }, lasts);
        true
    }

    /// Suspends the processes with SIGSTOP, a daemon often in the middle of its work.
    pub fn stop(&mut self, node: usize, whom: Whom, lasts: Time) {
        let after = self.faults.rng.chance(0.5).then(|| self.faults.rng.below(12) as u32);
        let host = &mut self.hosts[node];
        if whom.includes(Whom::Daemon)
            && let Some(d) = &mut host.daemon
        {
            match after {
                Some(_) if lasts < Time::MAX => d.pause_after = after,
                _ => d.paused = true,
            }
        }
        if whom.includes(Whom::Keeper)
            && let Some(k) = &mut host.keeper
        {
            k.paused = true;
        }
        self.begin(ActiveFault::Stopped { node, whom }, lasts);
    }

    pub fn terminate(&mut self, node: usize) {
        let to_the_daemon = self.faults.rng.chance(0.3);
        let host = &mut self.hosts[node];
        if let Some(keeper) = host.keeper.as_mut().filter(|_| !to_the_daemon) {
            keeper.signals.push_back(KeeperInput::Stop);
            self.hub.after(0, SimEvent::Keeper { node, run: keeper.run });
        } else if let Some(daemon) = &host.daemon {
            daemon.terminate();
            self.hub.after(0, SimEvent::Daemon { node, run: daemon.run });
        }
    }

    fn command<F: Future + 'static>(&self, node: usize, command: impl FnOnce(Rc<Node>) -> F) {
        if let Some(daemon) = &self.hosts[node].daemon {
            daemon.command(command);
            self.hub.after(0, SimEvent::Daemon { node, run: daemon.run });
        }
    }

    /// `kube-vip handover`, run on a node.
    pub fn hand_over(&self, typed: usize, vip: usize, to: Option<usize>) {
        let (address, to) = (address_of(vip), to.map(id));
        self.command(typed, async move |node| {
            commands::hand_over(&node, address, to.as_ref()).await
        });
    }

    pub fn cordon(&self, node: usize, force: bool) {
        let me = id(node);
        self.command(node, async move |node| commands::set_cordon(&node, &me, force).await);
    }

    pub fn uncordon(&self, node: usize) {
        let me = id(node);
        self.command(node, async move |node| commands::lift_cordon(&node, &me).await);
    }

    pub fn recover(&self, node: usize) {
        self.hub.note(node, "recover", 0, 0);
        self.command(node, async |node| commands::recover(&node, false).await);
    }

    pub fn fail_service(&mut self, node: usize, vip: usize, lasts: Time) {
        self.command(node, async move |node| {
            let result = CheckResult::Fails {
                reason: "refused".to_owned(),
                since: kube_vip_sys::runtime::now(),
            };
            let service = FailingCheck {
                vip: address_of(vip),
                obstacle: Obstacle::HealthCheck,
                name: "TCP".to_owned(),
                result,
            };
            node.set_health(HealthSummary { failing: vec![service], ..HealthSummary::default() });
        });
        self.begin(ActiveFault::Service { node }, lasts);
    }

    /// Sends an exit notice from this node's address, with all that the other nodes know about it.
    fn forge_notice(&mut self, node: usize) {
        let run = self.hosts[node].secret.run().0.map(u64::to_be_bytes).concat();
        self.send_notice(node, &ExitSecret(std::array::from_fn(|n| run[n % run.len()])));
    }

    /// Sends an earlier notice again.
    fn repeat_notice(&mut self) -> bool {
        if self.faults.notices.is_empty() {
            return false;
        }
        let (node, secret) = self.faults.rng.pick(&self.faults.notices).clone();
        self.send_notice(node, &secret);
        true
    }

    pub fn lose_links(&mut self, node: usize, links_up: [bool; 2], lasts: Time) {
        self.set_links(node, links_up);
        self.begin(ActiveFault::LinkDown { node }, lasts);
    }

    fn set_links(&mut self, node: usize, links_up: [bool; 2]) {
        self.hosts[node].kernel.set_links(links_up);
        self.kernel_event(node, Event::Link);
    }

    /// Restarts a node with a different lease in its configuration file.
    fn another_lease(&mut self, node: usize, lasts: Time) -> bool {
        let host = &self.hosts[node];
        if self.hosts.iter().any(|h| h.other_timing) || !host.powered {
            return false; // two such nodes would agree with each other
        }
        self.hosts[node].other_timing = true;
        self.kill_both(node);
        self.begin(ActiveFault::OtherTiming { node }, lasts.max(5 * SEC));
        true
    }

    pub fn heal(&mut self, fault: u64) {
        let Some(what) = self.faults.active.remove(&fault) else { return };
        self.net.end(fault);
        match what {
            ActiveFault::Net => {}
            ActiveFault::Off { node } => self.power_on(node),
            ActiveFault::Stopped { node, whom } => self.go_on(node, whom),
            ActiveFault::LinkDown { node } => self.set_links(node, [true; 2]),
            ActiveFault::NoInterface { node } => {
                self.hosts[node].kernel.has_interface = true;
                self.kernel_event(node, Event::Link);
            }
            ActiveFault::OtherTiming { node } => {
                self.hosts[node].other_timing = false;
                self.kill_both(node);
            }
            ActiveFault::NoFence { node } => {
                self.hosts[node].kernel.has_fence = self.setup.fenced[node]
            }
            ActiveFault::Disk { node } => self.hosts[node].disk.disk_state = DiskState::Good,
            ActiveFault::Service { node } => {
                self.command(node, async |node| node.set_health(HealthSummary::default()))
            }
        }
    }

    /// Continues the processes with SIGCONT.
    fn go_on(&mut self, node: usize, whom: Whom) {
        let daemon_goes_on = whom.includes(Whom::Daemon) && !self.is_stopped(node, Whom::Daemon);
        let keeper_goes_on = whom.includes(Whom::Keeper) && !self.is_stopped(node, Whom::Keeper);

        let now = self.hub.now();
        let host = &mut self.hosts[node];
        let run = host.runs;
        if daemon_goes_on && let Some(d) = &mut host.daemon {
            (d.paused, d.pause_after) = (false, None);
        }
        if let Some(k) = host.keeper.as_mut().filter(|k| keeper_goes_on && k.paused) {
            (k.paused, k.awake_since) = (false, now);
        }
        // Either process may run first after SIGCONT.
        let (first, second) = (self.faults.rng.below(MS), self.faults.rng.below(MS));
        self.hub.after(first, SimEvent::Keeper { node, run });
        self.hub.after(second, SimEvent::Daemon { node, run });
    }

    fn is_stopped(&self, host: usize, process: Whom) -> bool {
        self.faults.active.values().any(|fault| matches!(fault, ActiveFault::Stopped { node, whom } if *node == host && whom.includes(process)))
    }
}

/// The processes of a node that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Whom {
    Daemon,
    Keeper,
    Both,
}

impl Whom {
    fn includes(self, process: Whom) -> bool {
        self == process || self == Whom::Both
    }
}

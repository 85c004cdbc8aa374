//! The properties of a world. All follow from its seed.

use crate::clock::{MS, SEC, Time};
use crate::raft::NodeSet;
use kube_vip::hold::faults::HoldFault;
use kube_vip::hold::{Fitness, HoldLimits};
use std::time::Duration;

/// How long an address without a fence may answer after the end of its hold.
pub const UNFENCED_DELAY: Time = 3500 * MS;

/// Limits that a world with four addresses reaches.
pub const SMALL_LIMITS: HoldLimits = HoldLimits {
    heartbeats_per_part: 1,
    quick_heartbeats: 2,
    detailed_acks: 1,
    quick_addresses: 2,
    requests_per_review: 1,
    node_addresses: 4,
    promised_addresses: 4,
};

/// A rule outside of `src/hold` that is broken on purpose, in the simulated environment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorldFault {
    /// Rule 5: the proof is sent together with the order to remove the address.
    EarlyProof,
    /// Rule 6: the keeper accepts an order for a hold that has ended.
    SpentHold,
    /// Rule 7: if promises can't be saved, the file keeps older ones.
    KeepsOldPromises,
    /// Rule 10: a starting node doesn't remove addresses that its last run left.
    NotSwept,
    /// Rule 11: a node that lost its disk uses the first list of members that it gets, although the
    /// log has newer ones.
    JoinsEarly,
    /// Rule 12: no pause between two changes of the members.
    NoPause,
    /// Rule 12: several voters change at once.
    TwoChanges,
    /// Rule 13: a list of members is sent to others before it is on the disk.
    LostMembers,
}

/// What happens in a world.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// Several faults at once, then a time without faults, repeatedly.
    Faults,
    /// Nothing happens.
    Calm,
    /// One single event every 12 seconds, to measure its effect.
    Each(Event),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The address is assigned to another node.
    Move,
    /// The address is assigned to a node that has just died.
    MoveToDead,
    /// The holder's daemon is killed. Its keeper continues until everything is removed.
    Daemon,
    /// The holder's daemon and keeper are killed at once and restart.
    Both,
    /// The holder's machine loses power.
    Machine,
    /// The machine of the raft leader, which holds other addresses, loses power.
    Leader,
    /// The holder is stopped normally.
    Stop,
    /// The holder is cut off.
    Cut,
    /// All nodes lose power at once.
    AllMachines,
    /// All nodes lose power at once, and one of them starts under bad conditions: see
    /// `unlucky_start`.
    UnluckyStart,
    /// The kernel fence of the holder disappears and returns.
    Fence,
    /// Nodes without an address restart one after the other.
    Others,
    /// Another member doesn't receive the holder's heartbeats.
    Deaf,
    /// The only other node that could take the address doesn't receive the newest assignments. Then
    /// the holder dies.
    Behind,
    /// All nodes get a vote, one after the other. At first, only one of them has one.
    Voters,
    /// The address moves a few times. Then two members are replaced and lose their disks.
    EmptyTwo,
}

impl Event {
    /// Returns true if the holder keeps its address during this event.
    pub fn costs_nothing(self) -> bool {
        matches!(self, Self::MoveToDead | Self::Fence | Self::Others | Self::Deaf | Self::Voters)
    }
}

/// Random faults. `faults.rs` describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    End,
    Freeze,
    Stop,
    CutSome,
    CutOff,
    Split,
    Loss,
    Slow,
    SlowTo,
    Unfit,
    HolderAlone,
    Forge,
    Move,
    PowerFails,
    LoseSight,
    KeeperDies,
    MostStartAnew,
    AllStartAnew,
    SlowThenCut,
    ColdStart,
    UnluckyStart,
    FullRun,
    Fence,
    /// All nodes switch to a shorter timing, and one of them returns to the longer one first.
    Timing,
    Members,
    ReplaceTwo,
    LeaveBehind,
    EmptyTwo,
    VotersStartAnew,
    LoseParts,
}

impl Fault {
    /// Faults that occur in every world.
    const USUAL: [Self; 22] = [
        Self::End,
        Self::Freeze,
        Self::Stop,
        Self::CutSome,
        Self::CutOff,
        Self::Split,
        Self::Loss,
        Self::Slow,
        Self::SlowTo,
        Self::Unfit,
        Self::HolderAlone,
        Self::Forge,
        Self::Move,
        Self::PowerFails,
        Self::LoseSight,
        Self::KeeperDies,
        Self::MostStartAnew,
        Self::AllStartAnew,
        Self::SlowThenCut,
        Self::ColdStart,
        Self::UnluckyStart,
        Self::FullRun,
    ];
}

#[derive(Clone, Debug)]
pub struct Setup {
    pub seed: u64,
    pub scenario: Scenario,
    pub nodes: u8,
    pub addresses: usize,
    pub limits: HoldLimits,
    pub heartbeat: Time,
    pub lease: Time,
    pub length: Time,
    /// The initial voters.
    pub members: NodeSet,
    /// All other nodes hold addresses without a vote.
    pub nonvoting: bool,
    /// The faults that can occur.
    pub faults: Vec<Fault>,
    /// Kernel fences can be missing, disappear and return.
    pub fences: bool,
    /// Holders need some time before they release an address.
    pub lingers: bool,
    /// The last node only votes, and the leader doesn't reassign the address of a dead holder: the
    /// survivors have to ask for it themselves.
    pub witness: bool,
    /// Assignments, leaders and commit indexes are random and differ between the nodes. Only the
    /// list of members is correct.
    pub raft_is_random: bool,
    pub hold_fault: Option<HoldFault>,
    pub world_fault: Option<WorldFault>,
}

impl Setup {
    /// Random faults. Twelve consecutive seeds cover all kinds of worlds.
    pub fn faults(seed: u64) -> Self {
        let (heartbeat, lease) = [(50, 250), (15, 60), (500, 3000)][(seed / 3 % 3) as usize];
        let changes = seed % 3 == 1;
        let nodes = if seed.is_multiple_of(3) { 3 } else { 5 };
        let nonvoting = nodes == 5 && seed.is_multiple_of(2);
        let (fences, mut faults) = (seed % 4 == 3, Fault::USUAL.to_vec());
        if changes {
            faults.extend([
                Fault::Members,
                Fault::Members,
                Fault::ReplaceTwo,
                Fault::LeaveBehind,
                Fault::EmptyTwo,
            ]);
        }
        if nonvoting {
            faults.push(Fault::VotersStartAnew);
        }
        if fences {
            faults.push(Fault::Fence);
        }
        if seed % 4 == 2 {
            faults.extend([Fault::Timing; 2]);
        }
        let has_small_limits = seed % 12 > 6;
        if has_small_limits {
            faults.push(Fault::LoseParts);
        }
        Self {
            seed,
            scenario: Scenario::Faults,
            nodes,
            addresses: 1 + (seed % 4) as usize,
            limits: if has_small_limits { SMALL_LIMITS } else { HoldLimits::default() },
            heartbeat: heartbeat * MS,
            lease: lease * MS,
            length: 600 * SEC,
            members: if changes || nonvoting { 0b111 } else { all(nodes) },
            nonvoting,
            faults,
            fences,
            lingers: seed % 4 == 2,
            witness: false,
            raft_is_random: seed % 5 == 4,
            hold_fault: None,
            world_fault: None,
        }
    }

    /// Returns heartbeat and lease, divided by `shorter`.
    pub fn timing(&self, shorter: u64) -> (Duration, Duration) {
        (Duration::from_nanos(self.heartbeat / shorter), Duration::from_nanos(self.lease / shorter))
    }

    /// Returns the fitness of a healthy node.
    pub fn fitness(&self, node: u8) -> Fitness {
        if self.witness && node + 1 == self.nodes { Fitness::Barred } else { Fitness::Fit }
    }

    /// Healthy nodes with kernel fences, and no faults.
    pub fn calm(seed: u64, nodes: u8, addresses: usize) -> Self {
        let (members, plain) = (all(nodes), Self::faults(0));
        Self {
            seed,
            scenario: Scenario::Calm,
            nodes,
            addresses,
            members,
            length: 60 * SEC,
            ..plain
        }
    }

    /// Three healthy nodes with three addresses, and the same event twenty times.
    pub fn scenario(seed: u64, event: Event) -> Self {
        let plain = Self::calm(seed, 3, 3);
        let begins_with_one = event == Event::Voters;
        Self {
            scenario: Scenario::Each(event),
            members: if begins_with_one { 1 } else { plain.members },
            nonvoting: begins_with_one,
            fences: matches!(event, Event::Fence | Event::UnluckyStart),
            witness: event == Event::Behind,
            length: 250 * SEC,
            ..plain
        }
    }
}

pub fn all(nodes: u8) -> NodeSet {
    ((1u16 << nodes) - 1) as NodeSet
}

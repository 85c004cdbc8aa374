//! The lists of members that Raft can produce: old, joint, new. A joint list may be dropped again.

use crate::{Random, Time, World, members, micros, number};
use kube_vip_holds::{Members, time_to_outlast};
use std::time::Duration;

const MAX_VOTERS: usize = 5;

pub(super) struct Raft {
    nodes: usize,
    voters: Vec<usize>,
    /// The leader's newest list.
    list: Members,
    version: u64,
    phase: Phase,
}

enum Phase {
    /// A quorum has had the list since then.
    Stored(Time),
    Joint {
        old: Members,
        new_voters: Vec<usize>,
    },
    Storing,
}

impl Raft {
    pub fn new(nodes: usize, voters: usize) -> Self {
        let voters = Vec::from_iter(0..voters);
        let list = members(0, nodes, &[&voters]);
        Self { nodes, voters, list, version: 0, phase: Phase::Stored(0) }
    }

    /// Begins to give a vote to a node, or to take it away, if the last change is old enough.
    pub fn change(&mut self, node: usize, world: &World) {
        let Phase::Stored(since) = self.phase else { return };
        let pause = micros(time_to_outlast(Duration::from_micros(world.longest_lease)));
        let has_paused = world.now >= since + pause;

        let mut new_voters = self.voters.clone();
        if new_voters.contains(&node) {
            new_voters.retain(|voter| *voter != node);
        } else {
            new_voters.push(node);
        }
        if !has_paused || !(1..=MAX_VOTERS).contains(&new_voters.len()) {
            return;
        }

        self.version += 1;
        let joint = members(self.version, self.nodes, &[&self.voters, &new_voters]);
        let old = std::mem::replace(&mut self.list, joint);
        self.phase = Phase::Joint { old, new_voters };
    }

    pub fn replicate_to(&self, node: usize, world: &mut World) {
        if world.machines[node].members != self.list {
            world.set_members(node, self.list.clone());
        }
    }

    pub fn advance(&mut self, world: &World, random: &mut Random) {
        let is_stored =
            self.list.has_quorum(|voter| world.machines[number(voter)].members == self.list);
        match &self.phase {
            Phase::Joint { new_voters, .. } if is_stored => {
                self.voters = new_voters.clone();
                self.version += 1;
                self.list = members(self.version, self.nodes, &[&self.voters]);
                self.phase = Phase::Storing;
            }
            // A new leader doesn't have the entry.
            Phase::Joint { old, .. } if random.percent(20) => {
                self.list = old.clone();
                self.phase = Phase::Stored(0);
            }
            Phase::Storing if is_stored => self.phase = Phase::Stored(world.now),
            _ => {}
        }
    }
}

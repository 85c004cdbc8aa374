//! Damaged frames. None may crash openraft or prevent the members from agreeing afterwards.
//! openraft's debug assertions are enabled here.

use crate::consensus::world::{ADDRESS, Forge, World, hand_over, id, ids};
use kube_vip_cluster::consensus::types::{
    AppendEntriesRequest, AppendError, LeaderId, LogId, Membership, NodeId, RaftRequest,
    SnapshotMeta, StoredMembership, Vote, VoteResponse,
};
use kube_vip_cluster::consensus::{
    ClusterCommand, ClusterState, ConsensusRequest, ConsensusResponse,
};
use kube_vip_common::encoding;
use openraft::EntryPayload;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

thread_local! {
    static PANICS: Cell<u32> = const { Cell::new(0) };
}

/// Counts panics, because openraft catches those in its core, but a release build would abort.
fn count_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANICS.set(PANICS.get() + 1);
        print(panic);
    }));
}

/// Starts three members that have agreed on something.
fn world() -> World {
    let mut world = World::new();
    world.start("abc", "abc");
    (0..3).for_each(|_| agree_on_more(&mut world));
    world.run(Duration::from_secs(2));
    world
}

fn agree_on_more(world: &mut World) {
    let leader = world.until_leader().0;
    world.write(&leader, hand_over(ADDRESS, "a")).unwrap();
}

/// The same seed gives the same choices.
struct Random {
    numbers: fastrand::Rng,
    /// The nodes that frames can mention.
    names: Vec<NodeId>,
}

impl Random {
    fn new(seed: u64, names: Vec<NodeId>) -> Self {
        Self { numbers: fastrand::Rng::with_seed(seed), names }
    }

    fn below(&mut self, n: usize) -> usize {
        self.numbers.usize(..n.max(1))
    }

    fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())].clone()
    }

    fn name(&mut self) -> NodeId {
        let names = self.names.clone();
        self.pick(&names)
    }

    fn number(&mut self, near: u64) -> u64 {
        let (one, more, less) = (near.wrapping_add(1), near.wrapping_add(2), near.wrapping_sub(1));
        self.pick(&[near, one, less, more, 0, 1, 1 << 33, u64::MAX - 1, u64::MAX])
    }

    /// Returns a random list of voters.
    fn list(&mut self) -> Membership {
        let some: BTreeMap<NodeId, ()> = self
            .names
            .clone()
            .into_iter()
            .filter(|_| self.below(3) > 0)
            .map(|name| (name, ()))
            .collect();
        Membership::from(some)
    }

    fn twist_id(&mut self, id: &mut LogId) {
        match self.below(3) {
            0 => id.index = self.number(id.index),
            1 => id.leader_id.term = self.number(id.leader_id.term),
            _ => id.leader_id.node_id = self.name(),
        }
    }

    fn twist_append(&mut self, rpc: &mut AppendEntriesRequest) {
        let one = self.below(rpc.entries.len());
        match self.below(10) {
            0 => rpc.vote.committed ^= true,
            1 => rpc.vote.leader_id.term = self.number(rpc.vote.leader_id.term),
            2 => rpc.prev_log_id = None,
            3 => rpc.prev_log_id.iter_mut().for_each(|id| self.twist_id(id)),
            4 => rpc.leader_commit.iter_mut().for_each(|id| self.twist_id(id)),
            5 => rpc.leader_commit = rpc.entries.last().map(|entry| entry.log_id.clone()),
            6 => drop(rpc.entries.drain(..one)),
            7 => rpc.entries.reverse(),
            8 => rpc
                .entries
                .iter_mut()
                .skip(one)
                .take(1)
                .for_each(|entry| self.twist_id(&mut entry.log_id)),
            _ => {
                let list = self.list();
                rpc.entries
                    .iter_mut()
                    .skip(one)
                    .for_each(|entry| entry.payload = EntryPayload::Membership(list.clone()));
            }
        }
    }

    /// Changes one detail.
    fn twist(&mut self, said: &mut RaftRequest) {
        match said {
            RaftRequest::Append(rpc) => self.twist_append(rpc),
            RaftRequest::Vote(rpc) | RaftRequest::PreVote(rpc) => match self.below(4) {
                0 => rpc.vote.leader_id.term = self.number(rpc.vote.leader_id.term),
                1 => rpc.last_log_id.iter_mut().for_each(|id| self.twist_id(id)),
                2 => rpc.vote.committed ^= true,
                _ => rpc.leadership_transfer_from = Some(rpc.vote.clone()),
            },
            RaftRequest::Snapshot(vote, meta, _) => match self.below(3) {
                0 => vote.leader_id.term = self.number(vote.leader_id.term),
                1 => meta.last_log_id.iter_mut().for_each(|id| self.twist_id(id)),
                _ => {
                    meta.last_membership =
                        StoredMembership::new(meta.last_log_id.clone(), self.list())
                }
            },
        }
    }
}

/// Returns the frame, or sometimes a snapshot instead, with a few details changed.
fn damaged(random: &mut Random, world: &World, to: &str, mut said: RaftRequest) -> RaftRequest {
    if let RaftRequest::Append(rpc) = &said
        && random.below(8) == 0
    {
        let last_log_id =
            rpc.entries.last().map(|entry| entry.log_id.clone()).or(rpc.prev_log_id.clone());
        let last_membership = StoredMembership::new(last_log_id.clone(), random.list());
        let state = ClusterState::clone(&world.agree(to).state());
        said = RaftRequest::Snapshot(
            rpc.vote.clone(),
            SnapshotMeta { last_log_id, last_membership },
            state,
        );
    }
    (0..=random.below(3)).for_each(|_| random.twist(&mut said));
    said
}

/// Sends damaged copies of new and old frames to all members at any time.
#[test]
fn damaged_frames_crash_no_member() {
    let number =
        |name: &str, or: u64| std::env::var(name).map_or(or, |value| value.parse().unwrap());
    let first = number("SEED", 1);
    count_panics();
    for seed in first..first + number("SEEDS", 6) {
        println!("seed {seed}");
        let (mut random, mut world) = (Random::new(seed, ids("abcx")), world());
        for round in 0..200 {
            world.run(Duration::from_millis(random.below(500) as u64));
            if round % 10 == 0 && world.leader().is_some() {
                drop(world.write(
                    "a",
                    ClusterCommand::SetCordon { node: id("b"), is_cordoned: round % 20 == 0 },
                ));
            }
            let (from, _, frame) = world.frame(random.below(32));
            let Ok(ConsensusRequest::Raft(voters, said)) = encoding::decode(&frame) else {
                continue;
            };
            let to = random.pick(&["a", "b", "c"]);
            let said = damaged(&mut random, &world, to, said);
            let agree = world.agree(to);
            drop(world.on(&id(to), async move {
                agree.handle_request(&from, ConsensusRequest::Raft(voters, said)).await
            }));
        }
        assert_eq!(PANICS.get(), 0, "seed {seed}");
    }
}

#[test]
fn damaged_replies_crash_no_member() {
    fn vote(term: u64) -> Vote {
        Vote { leader_id: LeaderId { term, node_id: id("a") }, committed: true }
    }
    count_panics();
    let forge: [(&str, Forge); 4] = [
        ("conflict", |response| match response {
            ConsensusResponse::Append(_) => {
                let id = LogId { leader_id: LeaderId { term: 1, node_id: id("a") }, index: 0 };
                ConsensusResponse::Append(Err(AppendError::Conflict(id)))
            }
            other => other,
        }),
        ("more than was sent", |response| match response {
            ConsensusResponse::Append(_) => {
                let last =
                    LogId { leader_id: LeaderId { term: 1, node_id: id("a") }, index: 1 << 20 };
                ConsensusResponse::Append(Ok(Some(last)))
            }
            other => other,
        }),
        ("the last of all terms", |response| match response {
            ConsensusResponse::Append(_) => {
                ConsensusResponse::Append(Err(AppendError::HigherVote(vote(u64::MAX))))
            }
            ConsensusResponse::Vote(_) => {
                ConsensusResponse::Vote(VoteResponse::new(vote(u64::MAX), None, true))
            }
            other => other,
        }),
        ("another kind of answer", |response| match response {
            ConsensusResponse::Append(_) | ConsensusResponse::Vote(_) => {
                ConsensusResponse::Written(Err(kube_vip_cluster::consensus::WriteError::NoLeader))
            }
            other => other,
        }),
    ];
    for (what, forged) in forge {
        let mut world = world();
        world.forge("c", Some(forged));
        world.run(Duration::from_secs(20));
        world.forge("c", None);
        world.until(&format!("somebody leads after {what}"), |w| w.leader().is_some());
        world.run(Duration::from_secs(10));
        agree_on_more(&mut world);
        assert_eq!(PANICS.get(), 0, "{what}");
    }
}

//! Messages that nodes exchange about holds. One message covers all addresses.

use super::release_proof::{ReleaseHash, ReleaseProof};
use super::{Assignment, EntryId, Rank};
use crate::sys::clock::Instant;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::time::Duration;

/// How well a node could serve an address.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum Fitness {
    /// The node can't have the address: its link is down, it is stopping, or a health check that
    /// the address depends on fails. It releases the address immediately.
    #[default]
    Broken,
    /// The node must not take the address because it is cordoned or a witness. It keeps an address
    /// that it has until another node is assigned.
    Barred,
    /// The service behind the address doesn't answer on this node. The node waits one lease longer
    /// than others before it asks for the address.
    Poor,
    Fit,
}

/// The sender's state, part of every message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SenderInfo {
    /// Random number of the daemon process.
    pub run: u64,
    /// Fitness for all addresses that aren't in `less_fit`.
    pub best_fitness: Fitness,
    /// Sorted by address.
    pub less_fit: Vec<(IpAddr, Fitness)>,
    /// The node can take part: its quiet start is over, or it has no vote.
    pub awake: bool,
    /// The node has neither a vote nor a log.
    pub has_no_log: bool,
    /// The process was asked to stop. It gives up its addresses in order.
    pub is_stopping: bool,
    /// Increases whenever the fitness for an address changes. 0 while the node starts.
    pub fitness_version: u64,
    /// The frame doesn't repeat the fitness. [`SenderInfo::complete`] adds it again.
    pub omits_fitness: bool,
}

impl SenderInfo {
    /// Returns how well the sender could serve `address`.
    pub fn fitness_for(&self, address: IpAddr) -> Fitness {
        self.less_fit
            .binary_search_by_key(&address, |(less_fit, _)| *less_fit)
            .map_or(self.best_fitness, |index| self.less_fit[index].1)
    }

    /// Returns the same without the fitness, which is long if there are many addresses.
    pub fn without_fitness(&self) -> Self {
        Self { less_fit: Vec::new(), omits_fitness: true, ..*self }
    }

    /// Adds the fitness if the frame doesn't repeat it, or if this node already has a newer one.
    /// `known` is what the sender last reported.
    pub fn complete(&mut self, known: Option<&Self>) {
        let is_outdated = |known: &&Self| {
            known.run == self.run
                && (self.omits_fitness || known.fitness_version > self.fitness_version)
        };
        if let Some(known) = known.filter(is_outdated) {
            (self.best_fitness, self.fitness_version) = (known.best_fitness, known.fitness_version);
            self.less_fit.clone_from(&known.less_fit);
        } else if self.omits_fitness {
            self.best_fitness = Fitness::Broken; // until the next frame
        }
        self.omits_fitness = false;
    }
}

/// A message about holds. Lost messages aren't repeated, because the next heartbeat contains the
/// same information.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldMessage {
    Heartbeats(HeartbeatBatch),
    Acks(AckBatch),
    /// Proofs that holds have ended.
    ReleaseProofs(Vec<ReleaseProof>),
    /// Contains only the [`SenderInfo`] that every message has.
    KeepAlive,
    /// Asks whether the receiver is blank, as defined in `quiet_start.rs`. Contains the time on the
    /// sender's clock.
    QuietQuestion(Instant),
    QuietReply(QuietReply),
    /// A kind of message that only newer versions know. Ignored.
    #[serde(other)]
    Unknown,
}

/// Heartbeats for all addresses that the sender holds or requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatBatch {
    /// Time on the sender's clock. It identifies the batch.
    pub sent_at: Instant,
    /// Version of the member list that the sender uses to count a majority.
    pub member_list: EntryId,
    /// If there is a `base`, only the new or changed ones.
    pub heartbeats: Vec<Heartbeat>,
    /// All other heartbeats are the same as in the batch that was sent at this time.
    pub base: Option<Instant>,
    /// The next batch contains the rest, and only that one gets a reply.
    pub is_partial: bool,
}

/// Asks a member to promise one address to the sender, or to renew its promise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    pub address: IpAddr,
    /// [`HoldId::number`](super::HoldId::number). Node and run are the sender's.
    pub hold_number: u64,
    pub assignment: EntryId,
    pub takeover_count: u32,
    /// Hash of the secret that ends the promise early.
    pub release_hash: ReleaseHash,
    /// How long the promise lasts, starting when the heartbeat arrives.
    pub duration: Duration,
    /// True if the sender holds the address, false if it only requests it.
    pub is_holder: bool,
}

/// Replies to the heartbeats of one [`HeartbeatBatch`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AckBatch {
    /// Random number of the daemon process that sent the heartbeats.
    pub run: u64,
    /// [`HeartbeatBatch::sent_at`].
    pub sent_at: Instant,
    /// Sorted by address.
    pub acks: Vec<HeartbeatAck>,
    /// The reply to all heartbeats that aren't in `acks`.
    pub others: OtherAcks,
}

/// Reply to heartbeats that an [`AckBatch`] doesn't list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OtherAcks {
    /// There is none: these are replies to requests that had to wait.
    #[default]
    None,
    /// The addresses are promised. Later batches can have this one as their base.
    Promised,
    /// The member doesn't know the base of the batch, so it ignored the batch.
    UnknownBase,
}

/// Reply to one [`Heartbeat`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatAck {
    pub address: IpAddr,
    pub hold_number: u64,
    pub is_promised: bool,
    /// Rank of the best request for the address that this member refused recently.
    pub best_refused: Option<Rank>,
    /// The current holder and the assignment it is based on. Only in a refusal, and only if the
    /// member received a heartbeat of the holder recently.
    pub holder: Option<Assignment>,
}

impl HeartbeatAck {
    /// Returns true if the address is promised and nobody else wants it.
    pub fn is_undisputed(&self) -> bool {
        self.is_promised && self.best_refused.is_none()
    }
}

/// Reply to a member in its quiet start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuietReply {
    /// The time in the question.
    pub asked_at: Instant,
    /// In this run, the sender has neither requested nor promised an address, and it has no saved
    /// promises of an earlier run.
    pub is_blank: bool,
    /// Fingerprint of the members if their list has never changed, otherwise 0.
    pub founders_fingerprint: u64,
    /// Fingerprint of the processes that were all blank at the same time, or 0 if the sender knows
    /// of no such time.
    pub blank_runs_fingerprint: u64,
}

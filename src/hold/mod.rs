//! The rules that allow only one holder of an address at a time, whatever fails.
//!
//! A node that wants an address sends heartbeats to all members. Each member promises the address
//! to one node at a time, for a limited time. A node with promises of a majority *holds* the
//! address, for slightly less time than they last. It keeps sending heartbeats to renew them. When
//! it has removed the address, a *proof of release* ends the promises immediately.
//!
//! Everything here is pure: facts and the current time come in, actions come out. There are no
//! clocks, files or sockets, so a simulator can test it.
//!
//! The raft log says who the members are and where an address *should* be. But to hold an address,
//! or to replace a lost holder, neither an election nor a raft leader is needed.
//!
//! The path of a heartbeat:
//!
//! ```text
//! holder or candidate               member
//! tick.rs         ── Heartbeat ───▶ quorum_holds.rs, promise.rs
//! quorum_holds.rs ◀─ HeartbeatAck ─
//!   │ majority
//!   └── Hold ─▶ keeper/link.rs ─▶ keeper/decisions.rs ─▶ kernel
//! ```

mod actions; // what the caller has to do
mod consensus_view; // members and assignments in the raft log
mod context; // settings, members and peers
pub mod faults; // breaks rules on purpose, to test the simulators
mod hold_group; // holds without promises: single nodes and Kubernetes Leases
mod ids; // NodeId, HoldId, Hold, EntryId, Rank
mod limits; // how much a node handles at once
mod message; // messages between the nodes
mod next_step; // decides whether to request, release or yield an address
mod promise; // what a member has promised
mod quiet_start; // waits for lost promises to expire
mod quorum_address; // state of one address
mod quorum_holds; // handles messages and changes
mod received_heartbeats; // completes heartbeats that don't repeat what hasn't changed
pub mod release_proof; // proves that an address is gone
mod tick; // sends heartbeats and requests

pub use actions::{HoldAction, HoldEvent, ReleaseReason};
pub use consensus_view::{Assignment, ConsensusView, MemberList};
pub use context::{AddressPreference, HoldSettings, hold_duration};
pub use hold_group::HoldGroup;
pub use ids::{EntryId, Hold, HoldId, NodeId, Rank, fingerprint};
pub use limits::{HoldLimits, MAX_NODE_ADDRESSES};
pub use message::{
    AckBatch, Fitness, Heartbeat, HeartbeatAck, HeartbeatBatch, HoldMessage, OtherAcks, QuietReply,
    SenderInfo,
};
pub use promise::{SavedPromise, SavedPromises};
pub use quorum_address::Holder;
pub use quorum_holds::QuorumHolds;
pub use release_proof::ReleaseProof;

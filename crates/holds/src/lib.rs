//! At most one holder for each VIP.
//!
//! This is quorum mutual exclusion (Maekawa, 1985) with leases (Gray and Cheriton, 1989). Raft only
//! stores the list of voters; its leader needn't be a holder.
//!
//! A [`Candidate`] keeps one *session*
//! with each [`Voter`], and *bids* for VIPs. A voter *grants* each VIP to one session at a
//! time. The candidate *holds* a VIP while a quorum of the voters grant it.
//!
//! ```text
//! candidate                    voter
//!     ├── Hello, Bid ──────────▶ │   over a connection, only when something changes
//!     │ ◀── Welcome, Grant ──────┤
//!     │ ◀── Recall ──────────────┤
//!     ├── Return ──────────────▶ │
//!     │                          │
//!     ├╌╌ Heartbeat ╌╌╌╌╌╌╌╌╌╌╌▶ │   datagrams, whose size doesn't depend on the VIPs
//!     │ ◀╌╌ Ack ╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌┤
//! ```
//!
//! # Why two nodes never hold one VIP
//!
//! 1. Any two quorums have a voter in common, and that voter grants the VIP to one session.
//! 2. It grants the VIP again only after the candidate has returned it, which happens when the
//!    VIP is gone, or after the session has ended: it has expired, or its process has exited.
//! 3. The candidate's deadline comes before the session expires: it counts from when a heartbeat
//!    was *sent*, and allows for wrong clocks and for the time to remove a VIP.
//! 4. A voter that restarts has forgotten its grants. So it grants nothing for as long as the
//!    longest lease that it has acknowledged, which is on its disk. Only if every member says that
//!    it has had no session with this node, there is nothing to wait for.
//! 5. A voter renews no session of a candidate that counts its quorum by an older list of
//!    members. And a candidate acquires nothing while a voter reports a list whose quorums needn't
//!    overlap with its own.
//!
//! Two nodes have a tiebreaker, which `tiebreaker.rs` and `candidate/lock/mod.rs` explain.
//!
//! Which node *should* hold a VIP is a separate question, and `choice.rs` answers it. A wrong
//! answer there can cause an outage, but never split brain.
//!
//! # What the caller has to do
//!
//! Both sides are state machines without I/O or a clock. The caller passes each event to `handle`,
//! calls `poll_output` until it returns `None`, and passes `Timeout` at `next_deadline`. Every node
//! runs both, and connects its own two like any other pair. Safety also needs this:
//!
//! - Messages are authentic, and all nodes begin with the same [`Members`].
//! - The clock is at most 10 % fast or slow, and goes on while the machine is suspended.
//! - What was saved is never replaced by an older copy.
//! - The VIPs of an earlier process are gone before a [`Candidate`] starts.
//! - All VIPs stop answering within [`Timing::removal_time`] after the [`Deadline`], even if
//!   this process doesn't run any more.
//! - Nothing from a connection is delivered after a newer one to the same node has begun.
//! - [`VoterInput::Exited`] is only reported when all VIPs of that process are gone.
//! - The [`Members`] change as described there.
//! - A router gets a node's frames in order. A stray write of the lock doesn't come together with
//!   lost frames of the holder: see `candidate/lock/mod.rs`.
//!
//! # Example
//!
//! The only node of a cluster connects its candidate to its own voter, and acquires a VIP.
//!
//! ```
//! use kube_vip_holds::*;
//! use std::time::Duration;
//!
//! let node = NodeId::new("server1")?;
//! let vip = "192.0.2.10".parse()?;
//! let run = RunId([1, 2]); // random in a real process
//! let members = Members { voter_sets: vec![[node.clone()].into()], ..Members::default() };
//! let timing = Timing {
//!     heartbeat: Duration::from_millis(200),
//!     lease: Duration::from_secs(1),
//!     removal_time: Duration::from_millis(10),
//!     is_fenced: true,
//! };
//! let mut now = Instant::from_nanos(0);
//!
//! let mut voter = Voter::new(run, timing.lease, now);
//! voter.handle(VoterInput::Members(members.clone()), now);
//!
//! let mut candidate = Candidate::new(node.clone(), run, timing);
//! let offer = Offer { fitness: Fitness::Fit, ..Offer::default() };
//! candidate.handle(CandidateInput::Members(members), now);
//! candidate.handle(CandidateInput::Hold(HoldInput::Offer(vip, Some(offer))), now);
//! candidate.handle(CandidateInput::Connected(node.clone()), now);
//!
//! // A real caller sleeps until something arrives, or until `next_deadline`.
//! let mut events = Vec::new();
//! for _ in 0..10 {
//!     now += Duration::from_millis(1);
//!     candidate.handle(CandidateInput::Timeout, now);
//!     voter.handle(VoterInput::Timeout, now);
//!
//!     while let Some(output) = candidate.poll_output() {
//!         match output {
//!             CandidateOutput::Message(_, message) => {
//!                 voter.handle(VoterInput::Message(node.clone(), message), now);
//!             }
//!             CandidateOutput::Heartbeat { heartbeat, .. } => {
//!                 voter.handle(VoterInput::Heartbeat(node.clone(), heartbeat), now);
//!             }
//!             CandidateOutput::Hold(event) => events.push(event),
//!             CandidateOutput::ToRouter(..) => unreachable!("only a pair asks a router"),
//!         }
//!     }
//!
//!     while let Some(output) = voter.poll_output() {
//!         match output {
//!             VoterOutput::Message(_, message) => {
//!                 candidate.handle(CandidateInput::Message(node.clone(), message), now);
//!             }
//!             VoterOutput::Ack(_, ack) => {
//!                 candidate.handle(CandidateInput::Ack(node.clone(), ack), now);
//!             }
//!             // A real caller writes the lease to disk first.
//!             VoterOutput::Save(_) => voter.handle(VoterInput::Saved, now),
//!             VoterOutput::Holder(..) => {}
//!         }
//!     }
//! }
//!
//! // The deadline is set before the VIP is added, and comes before the session expires.
//! let HoldEvent::Deadline(deadline) = events[0] else { panic!("no deadline") };
//! assert!(deadline.until < now + usable_part(timing.lease));
//! assert_eq!(events[1], HoldEvent::Acquire(vip, None));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
#![warn(missing_docs, unreachable_pub)]
#![forbid(unsafe_code)]

mod candidate;
mod choice;
mod hold;
mod ids;
mod members;
mod message;
mod tiebreaker;
mod time;
mod voter;

pub use candidate::{Candidate, CandidateInput, CandidateOutput, Echo, OwnVote, Rank, RouterFrame};
pub use choice::{Bid, Bidder, Fitness, Reason, Stance};
pub use hold::{Deadline, Departure, HoldEvent, HoldInput, Offer, Release};
pub use ids::{NodeId, NodeIdError, RunId, SessionId, fingerprint, mix_bits};
pub use members::{EntryId, Members};
pub use message::{Ack, CandidateMessage, Grant, Heartbeat, Recall, VoterMessage};
pub use tiebreaker::{
    Agreement, Epoch, Negotiator, Router, RouterEntry, RouterProblem, Statement, Tiebreaker, Trial,
};
pub use time::{Instant, MAX_LEASE, REMOVAL_TIME, Timing, time_to_outlast, usable_part};
pub use voter::{Voter, VoterInput, VoterOutput};

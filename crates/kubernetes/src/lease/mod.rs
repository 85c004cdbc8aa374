//! Chooses the holder of VIPs with a Lease of a Kubernetes cluster: at most one node at a time.
//!
//! A Lease is an object that names its holder, and a duration D for which the others must wait. Each
//! write names the version that it replaces, so of two writers one is refused. It also names the uid,
//! so a late write is refused after a deletion. The rules:
//!
//! 1. The holder writes once a second, never more often: the Go program compares whole seconds. An
//!    accepted write allows a hold of 0.8 D − 10 ms from its *sending*. Nothing else extends a hold.
//! 2. A standby reads, and pauses. Each answer with an unchanged version counts as one pause, and it
//!    writes when it has counted D. So a stall that all nodes see doesn't count against the holder.
//! 3. A released record, or one of this very process, is taken at once. A release is written after
//!    the VIPs are gone.
//! 4. D is 5 s. While writes are slow it grows, up to 15 s. A write never names less than an earlier
//!    hold still needs. Without a kernel fence a VIP may outlive its hold, so D is longer.
//! 5. The Go program has no fence, so its record counts for 1.5 D + 1 s, but at least for D + 5 s.
//!    Its release counts for 1 s.
//! 6. After a deletion, the others wait for the longest D while the holder writes the Lease again.
//!    Only a node that has never seen one waits just 1 s, and then probes before it adds a VIP.
//! 7. A standby may write the holder's record again, with more VIPs of other installations. That gives
//!    nobody a hold, and all standbys count anew.
//!
//! **Why two nodes never hold at once.** B replaces version v, so nothing was written after v. Every
//! hold therefore rests on a write that was sent before B first saw v. B has paused for D since then,
//! which outlasts 0.8 D even if both clocks are 10 % wrong. The database must not lose confirmed writes
//! (docs/safety.md, "In a Kubernetes cluster").
//!
//! For the control plane's VIP, a node takes and renews the Lease only through its own API server.
//! So a renewal is the health check, which a worker can't pass.
//!
//! Only [`thread`] and `awaited` read a clock or a socket.

mod awaited; // waits for other Leases of the Go program
mod claim; // the rules
pub(crate) mod go_program; // when the Go program has abandoned a Lease
mod lease_holds; // holds for the VIPs, as the claim allows
pub mod left_vip; // when a VIP goes that the Go program has left
mod record; // what a Lease says
pub mod thread; // reads and writes the Lease on a thread of its own

pub use claim::{LeaseRequest, LeaseResponse, LeaseSettings, MAX_DURATION};
pub use go_program::CLOSED_BY;
pub use lease_holds::LeaseHolds;
pub use record::{FoundLease, LeaseRecord, LeaseVersion, VipNote};

//! Who holds the addresses, by a Lease of a Kubernetes cluster: at most one node at a time,
//! whatever fails.
//!
//! A Lease is an object that says who has it and for how long others must wait. Each write names
//! the version that it replaces, so of two writers one is refused. The rules:
//!
//! 1. An accepted write allows to hold from the instant at which it was *sent*, for less than
//!    others must wait. Nothing that is read extends a hold.
//! 2. Others write once the record was the same for as long as it says, by their own clock, since
//!    they *saw* it change, without a break in seeing. After a break everything is new. Times in
//!    the record are for people.
//! 3. The first look waits that long too, also for a free record. Free at once is only a release
//!    that was seen to happen. Only if there is no Lease at all, one second is enough: no last
//!    holder is known then, so the node asks the network before it adds an address.
//! 4. A release is written after the addresses were seen gone.
//! 5. A record with this run's name counts only while its hold is unbroken, or where it is, word
//!    for word, the write whose answer was lost: then by that write's sending.
//! 6. Without a kernel fence an address may outlive its hold, so others are told to wait longer.
//!
//! Nothing here reads a clock or a socket.

mod claim; // the rules
mod lease_holds; // holds for the addresses, as the claim allows
mod record; // what a Lease says
pub mod thread; // reads and writes the Lease on a thread of its own

pub use claim::{LeaseRequest, LeaseResponse, LeaseSettings};
pub use lease_holds::{LeaseHolds, WatchEvent};
pub use record::{AddressNote, FoundLease, LeaseRecord, ResourceVersion};

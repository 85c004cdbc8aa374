//! What a Lease says, as far as it matters.

use std::time::Duration;

/// Numbers of versions of one object grow with each write.
pub type ResourceVersion = u64;

/// What the Lease says; none: there is no such Lease.
pub type FoundLease = Option<(ResourceVersion, LeaseRecord)>;

/// `spec` of a Lease.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct LeaseRecord {
    /// `holderIdentity`: a run of a node. None: it was released.
    pub holder: Option<String>,
    /// `leaseDurationSeconds`: how long everybody else waits after the last change.
    pub duration: Duration,
    /// `renewTime`, as written: tells one write from another, and people the time.
    pub renewed_at: String,
    /// `acquireTime`: since when this holder has it.
    pub acquired_at: String,
    /// `leaseTransitions`: how often the holder has changed.
    pub transitions: u32,
}

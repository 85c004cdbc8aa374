//! What a Lease says, as far as it matters.

use kube_vip_holds::Reason;
use std::time::Duration;

/// Names one write to one Lease. The default stands for a Lease that doesn't exist.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct LeaseVersion {
    /// Tells a Lease from an earlier or later one of the same name. If a write has no uid and the
    /// Lease was deleted, the API server ignores `number` and creates the Lease.
    pub uid: String,
    /// `resourceVersion`: grows with each write.
    pub number: u64,
}

impl LeaseVersion {
    pub(crate) fn exists(&self) -> bool {
        self.number > 0
    }
}

/// What the Lease says; none: there is no such Lease.
pub type FoundLease = Option<(LeaseVersion, LeaseRecord)>;

/// `spec` of a Lease, and one annotation.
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
    pub addresses: AddressNote,
}

/// What the writer of a Lease says about its VIPs. Safety doesn't depend on it.
///
/// The next holder needn't look for another machine that uses a VIP, but only if the last one
/// really had it. Having the Lease isn't enough: that node may have found such a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum AddressNote {
    /// It has all of them. Other programs write no note, which means this.
    #[default]
    Present,
    /// It lacks at least one.
    Incomplete,
    /// It had all of them until a moment ago.
    Left(Reason),
}

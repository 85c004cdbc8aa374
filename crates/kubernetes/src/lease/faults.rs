//! The rules that can be broken on purpose.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseFault {
    /// Rule 1: a write counts from its answer's arrival.
    CountFromReply,
    /// Rule 1: the hold lasts as long as others wait.
    NoSafetyMargin,
    /// Rule 2: the wait goes on over a break in seeing.
    IgnoreWatchGap,
    /// Rule 3: whoever sees a free record first takes it.
    TrustFirstRead,
    /// Rule 4: the release is written while the address is still here.
    EarlyRelease,
    /// Rule 5: a record with this node's name is its own, whichever run wrote it.
    MatchNodeNameOnly,
    /// Rule 6: the wait is the same without a fence.
    IgnoreMissingFence,
    NoVersionCheck,
}

crate::faults::faults!(LeaseFault);

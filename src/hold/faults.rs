//! Safety rules that simulators can break on purpose, to verify that they detect it.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldFault {
    /// Rule 1: a member promises an address to every node that asks.
    PromiseToAnyone,
    /// Rule 1: a node without a vote counts its own promise, so it needs one less from the voters.
    CountWithoutVote,
    /// Rule 2: a hold is measured from the arrival of the reply, not from the sending of the
    /// heartbeat.
    CountFromReply,
    /// Rule 2: a reply also counts for holds that began after the heartbeats were sent.
    AckForNewHold,
    /// Rule 2: a member promises addresses although it doesn't know which ones the sender means.
    UnknownBase,
    /// Rule 2: a member that got only the first parts of a batch takes them for all of it.
    PartAsBase,
    /// Rule 3: a promise to a holder without a fence lasts no longer than others.
    ShortUnfencedPromise,
    /// Rule 3: the kernel keeps an address without a fence for as long as one with a fence.
    LongUnfencedLifetime,
    /// Rule 3: the common deadline of all fenced addresses is renewed although the hold of one ends
    /// earlier.
    FenceOutlastsHold,
    /// Rule 3: promises made before the fence was lost still count.
    IgnoreFenceLoss,
    /// Rule 3: promises made for a shorter lease count for a longer one.
    IgnoreLeaseChange,
    /// Rule 4: a release needs no proof.
    UnprovenRelease,
    /// Rule 6: all holds of a process have the same secret.
    ReusedSecret,
    /// Rule 7: a member that lost its saved promises makes new ones immediately.
    NoQuietStart,
    /// Rule 7: the quiet start ends when each member was blank once, even if not at the same time.
    OneQuietRound,
    /// Rule 7: the quiet start ends when all voters are blank, although nodes without a vote may hold
    /// addresses.
    BlankVotersOnly,
    /// Rule 8: only the assigned node requests an address.
    NoTakeOver,
    /// Rule 8: a node that replaces a lost holder keeps using the assignment it first knew.
    OutdatedRank,
    /// Rule 9: a holder yields to any node that requests the address.
    YieldToAnyone,
    /// Rule 11: a member makes promises to nodes that use an older member list.
    OutdatedMemberList,
    /// Rule 14: a member without a log uses the configured member list.
    UseConfiguredMembers,
    /// Rule 15: a node takes a new address without checking whether another machine uses it.
    NoConflictCheck,
    /// A holder keeps an address although no other node hears it in the network of the address.
    StayUnheard,
    /// The addresses of a group are on any nodes.
    SplitGroups,
    /// The systemd unit of an address may still run when the address leaves, and the next holder
    /// starts its own at once.
    UnitOutlastsAddress,
}

crate::faults::faults!(HoldFault);

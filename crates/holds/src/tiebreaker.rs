//! The tiebreaker of a pair, and how the two nodes agree on it.
//!
//! Together with a node's own vote, the tiebreaker is a quorum:
//!
//! | in force | a node keeps a VIP without its partner | it takes one |
//! |---|---|---|
//! | a router | while the router answers its reads | after it has had the lock for a lease |
//! | no router | always | never |
//! | nothing | never | never |
//!
//! Two different tiebreakers would be two quorums. So each choice has a numbered [`Epoch`], and a node
//! only uses one that its partner has on its disk. Each node saves the greatest that it hears of. It
//! confirms that a lease later, when none of its holds rests on an older one any more.
//! A Kubernetes Lease needs no epoch, because it is the same one for ever.

use crate::{EntryId, Instant, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// What a pair has agreed to use as its third vote.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Tiebreaker {
    /// A node keeps its VIPs without its partner, but takes none.
    NoRouter,
    /// The node that has the lock in this router has the third vote.
    Router(Router),
}

/// A host in a network of both nodes that answers pings, and runs nothing of this program.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Router {
    /// The address in the configuration, or in the default route.
    pub host: IpAddr,
    /// The entry that both nodes write and read.
    pub entry: RouterEntry,
    /// Where each node reaches the router. On another link, the router would have another entry.
    pub interfaces: BTreeMap<NodeId, String>,
    /// How long an answered read counts. A router can't say that, so both nodes use the same.
    pub lease: Duration,
}

/// The ARP or NDP entry that is the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RouterEntry {
    /// The address that the entry is for. No machine has it.
    pub lock: IpAddr,
    /// The router's address in the same family.
    pub router: IpAddr,
    /// The router's MAC address. Only replies from there count.
    pub mac: [u8; 6],
}

/// One choice of a tiebreaker. Later ones are greater.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Epoch {
    /// Counts the choices, from 1.
    pub number: u64,
    /// The [`Members::version`](crate::Members::version) of the pair. A router doesn't learn of
    /// another list, so it has no vote there.
    pub members: Option<EntryId>,
    /// What was chosen.
    pub tiebreaker: Tiebreaker,
}

/// What a node keeps on its disk.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Agreement {
    /// The greatest epoch that this node has heard of.
    pub epoch: Epoch,
    /// The partner has confirmed the epoch, so this node may use it.
    pub is_in_force: bool,
}

/// What a node tells its partner. It may arrive late, but only at the process that it was sent to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Statement {
    /// The version of the sender's list of members.
    pub members: Option<EntryId>,
    /// What the sender has on its disk.
    pub agreement: Option<Agreement>,
    /// None of the sender's holds rests on an older epoch.
    pub confirms: bool,
    /// A tiebreaker for the next epoch, which the receiver saves first. Only one node should make
    /// proposals, or the epochs never end.
    pub proposal: Option<Tiebreaker>,
}

/// One node's side of the agreement.
///
/// The caller asks [`Self::revise`] for changes, writes them to the disk, and then calls
/// [`Self::use_saved`]. It passes the epoch in force to its [`Candidate`](crate::Candidate) at once,
/// because the wait for the end of older holds begins then.
#[derive(Clone, Debug, Default, Hash)]
pub struct Negotiator {
    saved: Option<Agreement>,
    confirm_at: Instant,
}

/// Why a router doesn't vote. Each text continues a sentence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RouterProblem {
    /// The administrator wants no tiebreaker.
    #[error("the configuration has `tiebreaker: false`")]
    Off,
    /// The nodes would use different routers or locks.
    #[error("the files of the nodes differ in `tiebreaker` or `lockAddress`")]
    OtherSettings,
    /// Only one node can hold VIPs.
    #[error("one of the nodes is a witness")]
    Witness,
    /// A node couldn't silence its VIPs within the router's lease.
    #[error(
        "one of the nodes has no kernel fence, which needs nf_tables. Try `sudo modprobe nf_tables` there, or another kernel"
    )]
    NoFence,
    /// No router is known.
    #[error(
        "there is no default router. `tiebreaker: ADDRESS` names any other host that is always on"
    )]
    Missing,
    /// This router has answered no read of a trial.
    #[error("the router {0} doesn't answer pings")]
    Silent(IpAddr),
    /// The router, how many reads of a trial it has answered, and how many were sent.
    #[error(
        "the router {0} answers only {1} of {2} pings. Raise its limit, or name another host with `tiebreaker: ADDRESS`"
    )]
    Slow(IpAddr, u32, u32),
    /// This router may be two machines, each with an entry of its own.
    #[error("the router {0} has a virtual MAC address, so it may be two machines")]
    Virtual(IpAddr),
    /// This router has replied to a node that hasn't written the lock.
    #[error("the router {0} doesn't send its replies where its ARP or NDP entry should point")]
    Misdirects(IpAddr),
    /// The lock's address, and the router whose network doesn't contain it.
    #[error("`lockAddress` {0} is not in the network of the router {1}")]
    LockElsewhere(IpAddr, IpAddr),
    /// The host with this address would write the lock, too.
    #[error("a host answers for the lock's address {0}, which has to be unused")]
    LockInUse(IpAddr),
    /// The partner has sent a problem that this version doesn't know.
    #[error(
        "the other node has a newer version, and rejects the router. Run `sudo kube-vip status` there"
    )]
    Unknown,
}

impl RouterProblem {
    /// Returns true if the same router may pass with another address as the lock.
    pub fn depends_on_lock(self) -> bool {
        matches!(self, Self::Silent(_) | Self::Slow(..) | Self::Misdirects(_) | Self::LockInUse(_))
    }
}

/// Half of a router's test: one node writes the entry, and the other one sends
/// [`Router::test_reads`] reads. This is how many replies have arrived where.
#[derive(Clone, Copy, Debug, Default)]
pub struct Trial {
    /// The replies that have followed the entry, as they should.
    pub at_writer: u32,
    /// The replies that have ignored the entry. One is enough to fail the test.
    pub at_reader: u32,
}

impl Router {
    /// Linux drops an entry after 8 s of use if nobody answers for it, and a whole lease has to fit in.
    /// With the default lease of the nodes, the wait for the lock ends before the holder's session does.
    pub const MAX_LEASE: Duration = Duration::from_secs(2);
    /// A router keeps its vote while it fails its tests for no longer than this.
    const REBOOT_TIME: Duration = Duration::from_mins(2);
    /// No router gets more than 500 reads a second.
    const MIN_LEASE: Duration = Duration::from_millis(10);
    /// Routers that limit pings allow a burst first. Two trials outlast that.
    const TRIAL_TIME: Duration = Duration::from_secs(3);
    /// A router has to answer this share of the reads in each trial.
    const MIN_ANSWERED_PERCENT: u32 = 80;

    /// Returns false if the lease is out of range. Another node may have sent it.
    pub fn is_valid(&self) -> bool {
        (Self::MIN_LEASE..=Self::MAX_LEASE).contains(&self.lease)
    }

    /// Returns the time between two reads of one node. At [`Self::MAX_LEASE`], two nodes send 4.5 pings a
    /// second. Many cable gateways allow 5.
    pub fn read_interval(&self) -> Duration {
        self.lease * 2 / 9
    }

    /// Returns the time between two reads in a [`Trial`]. A trial reads twice as often as one node
    /// does, because both nodes read when they can't reach each other.
    pub fn test_interval(&self) -> Duration {
        self.read_interval() / 2
    }

    /// Returns the number of reads in a [`Trial`].
    pub fn test_reads(&self) -> u32 {
        Self::TRIAL_TIME.div_duration_f32(self.test_interval()).ceil() as u32
    }

    /// Judges a test, in which each node was the writer once.
    ///
    /// # Errors
    /// A reply has reached the reader, or more than a fifth are missing.
    pub fn judge(&self, trials: [Trial; 2]) -> Result<(), RouterProblem> {
        if trials.iter().any(|trial| trial.at_reader > 0) {
            return Err(RouterProblem::Misdirects(self.host));
        }

        let [first, second] = trials;
        let answered = first.at_writer.min(second.at_writer);
        if answered == 0 {
            return Err(RouterProblem::Silent(self.host));
        }

        let sent = self.test_reads();
        if answered < sent * Self::MIN_ANSWERED_PERCENT / 100 {
            return Err(RouterProblem::Slow(self.host, answered, sent));
        }
        Ok(())
    }
}

impl Tiebreaker {
    /// Returns the router, if one votes.
    pub fn router(&self) -> Option<&Router> {
        if let Self::Router(router) = self { Some(router) } else { None }
    }

    fn is_valid(&self) -> bool {
        self.router().is_none_or(Router::is_valid)
    }

    /// Returns the tiebreaker to propose to the partner. `test` is the result of testing a router,
    /// or `None` if no test has been made.
    ///
    /// If the test found no router, or got too few answers, the `current` router is kept. It may
    /// only be rebooting, and restoring its vote would take both nodes, one of which may have
    /// failed by then. But once all tests have been `failing_for` two minutes, the router loses its
    /// vote. Otherwise the loss of either node would take the VIPs down.
    pub fn after_test(
        current: Option<&Router>,
        test: Option<&Result<Router, RouterProblem>>,
        failing_for: Duration,
    ) -> Self {
        use RouterProblem::{Missing, Silent, Slow};
        let router = match test {
            Some(Ok(router)) => Some(router),
            None => current,
            Some(Err(Missing | Silent(_) | Slow(..))) if failing_for < Router::REBOOT_TIME => {
                current
            }
            Some(Err(_)) => None,
        };
        router.cloned().map_or(Self::NoRouter, Self::Router)
    }
}

impl Statement {
    /// Returns the epoch on the sender's disk, unless its lease is out of range.
    fn valid_epoch(&self) -> Option<&Epoch> {
        let epoch = &self.agreement.as_ref()?.epoch;
        epoch.tiebreaker.is_valid().then_some(epoch)
    }

    /// Turns the sender's proposal into the epoch that follows `newest`. Returns `None` if the
    /// proposal is missing or invalid, or if `newest` already says the same.
    fn proposed_epoch(&self, newest: Option<&Epoch>) -> Option<Epoch> {
        let proposal = self.proposal.as_ref()?;
        let is_unchanged = newest
            .is_some_and(|epoch| epoch.members == self.members && epoch.tiebreaker == *proposal);
        if is_unchanged || !proposal.is_valid() {
            return None;
        }

        let number = match newest {
            Some(epoch) => epoch.number.checked_add(1)?,
            None => 1,
        };
        Some(Epoch { number, members: self.members.clone(), tiebreaker: proposal.clone() })
    }
}

impl Negotiator {
    /// Returns what was last passed to [`Self::use_saved`].
    pub fn saved(&self) -> Option<&Agreement> {
        self.saved.as_ref()
    }

    /// Returns the saved epoch, if the partner has confirmed it.
    pub fn in_force(&self) -> Option<&Epoch> {
        let saved = self.saved()?;
        saved.is_in_force.then_some(&saved.epoch)
    }

    fn saved_epoch(&self) -> Option<&Epoch> {
        self.saved().map(|saved| &saved.epoch)
    }

    /// Returns the agreement that this node should save after its partner has sent the statement
    /// `theirs`. `None` means that no agreement should be on the disk. `members` is the version of
    /// this node's list of members.
    pub fn revise(&self, theirs: &Statement, members: &Option<EntryId>) -> Option<Agreement> {
        // Drop the agreement if the partner has a newer list of members. The partner may have
        // become a single node, which doesn't respect any tiebreaker.
        if theirs.members > *members {
            return None;
        }
        // Ignore the statement of a partner with an older list of members.
        if theirs.members < *members {
            return self.saved.clone();
        }

        // Adopt the partner's proposal, or else the newer of the epochs that the two nodes have
        // saved. If there is no epoch at all, there is no agreement either.
        let their_epoch = theirs.valid_epoch();
        let newest = self.saved_epoch().max(their_epoch);
        let epoch = match theirs.proposed_epoch(newest) {
            Some(proposed) => proposed,
            None => newest?.clone(),
        };

        let is_confirmed = theirs.confirms && their_epoch == Some(&epoch);
        let is_in_force = self.in_force() == Some(&epoch) || is_confirmed;
        Some(Agreement { epoch, is_in_force })
    }

    /// Records the agreement that is now on the disk. `lease` is the longest lease that this node's
    /// voter allows, which also limits how long this node's current holds last.
    pub fn use_saved(&mut self, saved: Option<Agreement>, lease: Duration, now: Instant) {
        let new_epoch = saved.as_ref().map(|saved| &saved.epoch);
        if new_epoch != self.saved_epoch() {
            // Confirm the new epoch only after a lease. By then, all holds that rely on the old
            // epoch have ended.
            self.confirm_at = self.confirm_at.max(now + lease);
        }
        self.saved = saved;
    }

    /// Returns what to tell the partner. `members` is the version of this node's list.
    pub fn statement(
        &self,
        members: Option<EntryId>,
        proposal: Option<Tiebreaker>,
        now: Instant,
    ) -> Statement {
        Statement {
            members,
            agreement: self.saved.clone(),
            confirms: self.confirm_at <= now,
            proposal,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_router_keeps_its_vote_for_two_minutes() {
        let host = IpAddr::from([10, 0, 0, 1]);
        let entry = RouterEntry { lock: [10, 0, 0, 9].into(), router: host, mac: [2; 6] };
        let router = Router { host, entry, interfaces: BTreeMap::new(), lease: Router::MAX_LEASE };

        for problem in [RouterProblem::Missing, RouterProblem::Silent(host)] {
            let after = |seconds| {
                Tiebreaker::after_test(
                    Some(&router),
                    Some(&Err(problem)),
                    Duration::from_secs(seconds),
                )
            };
            assert_eq!(after(119).router(), Some(&router));
            assert_eq!(after(120), Tiebreaker::NoRouter);
        }
    }
}

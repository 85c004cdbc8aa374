//! The third vote of a pair.
//!
//! A *tie-breaker* is a lock on an address that one node has at a time. Together with that node's
//! own vote it is a majority, so the node can go on when the other one is gone.
//!
//! Two different tie-breakers would be two majorities. So a node only uses one whose [`Terms`] the
//! other node has on its disk. Terms have numbers, and each node saves the greatest that it hears
//! of. It confirms them a lease later, when none of its holds rests on older ones any more.
//! A lease from outside needs no terms, because it is the same one for ever.

use crate::{EntryId, Instant, MAX_LEASE, NodeId};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::time::Duration;

/// How long a router gets pings at the full rate. Routers that limit pings allow a burst first.
const TRIAL_TIME: Duration = Duration::from_secs(5);
/// No router gets more than 500 reads a second for an address.
const MIN_LEASE: Duration = Duration::from_millis(10);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TieBreaker {
    /// The node that a router's neighbour entry for the address names.
    Router(Router),
    /// Always this node. The pair is then as good as this one machine.
    Node(NodeId),
}

/// A host in the network of an address that answers pings, and runs nothing of this program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Router {
    pub address: IpAddr,
    pub mac: [u8; 6],
    /// How long an answered read counts. A router can't say that, so both nodes use the same.
    pub lease: Duration,
}

/// The tie-breaker of one address. Later terms are greater.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Terms {
    pub number: u64,
    /// The [`Members::version`](crate::Members::version) of the pair. A router doesn't learn of
    /// another list, so it has no vote there.
    pub members: Option<EntryId>,
    pub tie_breaker: TieBreaker,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Agreement {
    pub terms: Terms,
    /// The other node has confirmed these terms, so this one may use them.
    pub is_in_force: bool,
}

/// What a node has on its disk about one address. It may arrive late, but only at the process that
/// it was sent to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Statement {
    pub address: IpAddr,
    pub agreement: Agreement,
    /// None of the sender's holds rests on older terms.
    pub confirms: bool,
}

/// One node's side of the agreements on all addresses.
///
/// The caller asks [`Self::revise`] for changes, writes them to the disk, and then calls
/// [`Self::use_saved`]. It passes the terms in force to its [`Candidate`](crate::Candidate) at once,
/// because the wait for the end of older holds begins then.
#[derive(Clone, Debug, Default, Hash)]
pub struct Agreements(Vec<Saved>);

#[derive(Clone, Debug, Hash)]
struct Saved {
    address: IpAddr,
    agreement: Agreement,
    confirm_at: Instant,
}

impl Router {
    /// Returns the time between two reads.
    pub fn read_interval(&self) -> Duration {
        self.lease / 5
    }

    /// Returns how many reads show whether it is fast enough for this many addresses.
    pub fn trial_reads(&self, addresses: u32) -> u32 {
        (TRIAL_TIME.div_duration_f32(self.read_interval()).ceil() as u32).saturating_mul(addresses)
    }

    /// A holder can miss two reads in a row, but not three.
    pub fn passes_trial(answered: u32, sent: u32) -> bool {
        answered >= sent - sent / 5
    }
}

impl Terms {
    fn is_valid(&self) -> bool {
        match self.tie_breaker {
            TieBreaker::Router(router) => (MIN_LEASE..=MAX_LEASE).contains(&router.lease),
            TieBreaker::Node(_) => true,
        }
    }
}

impl Agreements {
    pub fn saved(&self, address: IpAddr) -> Option<&Agreement> {
        self.0.iter().find(|it| it.address == address).map(|it| &it.agreement)
    }

    pub fn in_force(&self, address: IpAddr) -> Option<&Terms> {
        self.saved(address).filter(|it| it.is_in_force).map(|it| &it.terms)
    }

    /// Returns what should be on the disk for an address, after the other node's newest statement.
    ///
    /// The `proposal` is for this list of `members`. Only one node at a time should make one, or the
    /// terms never stop changing.
    pub fn revise(
        &self,
        address: IpAddr,
        theirs: Option<&Statement>,
        members: &Option<EntryId>,
        proposal: Option<TieBreaker>,
    ) -> Option<Agreement> {
        let theirs = theirs.filter(|it| it.agreement.terms.is_valid());
        let own = self.saved(address).map(|it| &it.terms);
        let newest = own.max(theirs.map(|it| &it.agreement.terms));
        let is_new = |proposal: &TieBreaker| {
            newest.is_none_or(|it| (&it.members, &it.tie_breaker) != (members, proposal))
        };
        let proposed = proposal.filter(is_new).and_then(|tie_breaker| {
            let number = newest.map_or(0, |it| it.number).checked_add(1)?;
            Some(Terms { number, members: members.clone(), tie_breaker })
        });
        let terms = proposed.filter(Terms::is_valid).or(newest.cloned())?;
        let is_in_force = self.in_force(address) == Some(&terms)
            || theirs.is_some_and(|it| it.confirms && it.agreement.terms == terms);
        Some(Agreement { terms, is_in_force })
    }

    /// Uses what is on the disk now. `lease` is the longest one that this node's voter allows.
    pub fn use_saved(&mut self, saved: Vec<(IpAddr, Agreement)>, lease: Duration, now: Instant) {
        let with_time = |(address, agreement): (IpAddr, Agreement)| {
            let confirm_at = match self.0.iter().find(|it| it.address == address) {
                None => now + lease,
                Some(old) if old.agreement.terms == agreement.terms => old.confirm_at,
                Some(old) => match old.agreement.terms.tie_breaker {
                    TieBreaker::Router(router) => now + router.lease.max(lease),
                    TieBreaker::Node(_) => now + lease,
                }
                .max(old.confirm_at),
            };
            Saved { address, agreement, confirm_at }
        };
        self.0 = saved.into_iter().map(with_time).collect();
    }

    pub fn statements(&self, now: Instant) -> Vec<Statement> {
        let state = |it: &Saved| Statement {
            address: it.address,
            agreement: it.agreement.clone(),
            confirms: it.confirm_at <= now,
        };
        self.0.iter().map(state).collect()
    }
}

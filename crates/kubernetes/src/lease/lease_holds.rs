//! Gives holds of all addresses while this node has the Lease.

use super::claim::{LeaseClaim, LeasePreference};
use super::{FoundLease, LeaseRequest, LeaseResponse, LeaseSettings};
use kube_vip_holds::{Fitness, HoldAction, HoldGroup, HoldId, ReleaseReason};
use kube_vip_sys::clock::Instant;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// One Lease for all addresses: they are together on one node.
#[derive(Debug)]
pub struct LeaseHolds {
    claim: LeaseClaim,
    holds: HoldGroup,
    lease: Duration,
    addresses: BTreeSet<IpAddr>,
    /// The kernel silences the addresses at the end of a hold.
    fenced: bool,
    /// Its service failed already when this node took the addresses: there was no better one.
    accepts_poor_fitness: bool,
    /// Others go first until then, or until one of them has it.
    step_aside_until: Option<Instant>,
    /// This node takes the Lease even while it has no addresses.
    pub is_always_wanted: bool,
    requests: Vec<LeaseRequest>,
}

impl LeaseHolds {
    /// For these addresses, none of which is here. `run`: the random number of this run of the
    /// daemon.
    pub fn new(set: LeaseSettings, run: u64, addresses: &[IpAddr], now: Instant) -> Self {
        Self {
            lease: set.lease,
            claim: LeaseClaim::new(set, now),
            holds: HoldGroup::new(run, addresses.iter().copied()),
            addresses: addresses.iter().copied().collect(),
            fenced: false,
            accepts_poor_fitness: false,
            step_aside_until: None,
            is_always_wanted: false,
            requests: Vec::new(),
        }
    }

    /// The addresses of the configuration, after it was read again.
    pub fn set_addresses(&mut self, addresses: &[IpAddr]) {
        self.holds.set_addresses(addresses);
        self.addresses = addresses.iter().copied().collect();
    }

    /// How well this node could serve the address.
    pub fn set_fitness(&mut self, address: IpAddr, fitness: Fitness) {
        self.holds.set_fitness(address, fitness);
    }

    /// Whether the kernel silences the addresses at the end of a hold.
    pub fn set_fenced(&mut self, now: Instant, fenced: bool) {
        if std::mem::replace(&mut self.fenced, fenced) != fenced {
            self.claim.renew_soon(now);
        }
    }

    pub fn on_address_removed(&mut self, address: IpAddr, hold: HoldId) {
        self.holds.on_address_removed(address, hold);
    }

    /// What the API server says of the Lease.
    pub fn handle_event(&mut self, now: Instant, news: WatchEvent) {
        match news {
            WatchEvent::Started(found) => self.claim.on_watch_started(now, found),
            WatchEvent::Changed(found) => self.claim.on_lease_changed(now, found),
            WatchEvent::Lost => self.claim.on_watch_lost(),
            WatchEvent::Response(answer) => self.claim.on_response(now, answer),
        }
    }

    /// Gives the Lease to whoever takes it by then.
    pub fn step_aside(&mut self, until: Instant) {
        self.step_aside_until = Some(until);
    }

    /// Does what is due, and returns when to call again at the latest.
    pub fn tick(&mut self, now: Instant) -> Instant {
        let taken = self.is_taken();
        self.step_aside_until = self.step_aside_until.filter(|until| now < *until && !taken);
        let fitness = if self.step_aside_until.is_some() {
            Fitness::Broken
        } else if self.is_always_wanted && self.addresses.is_empty() {
            Fitness::Fit
        } else {
            self.holds.common_fitness()
        };
        self.accepts_poor_fitness =
            fitness == Fitness::Poor && (self.accepts_poor_fitness || !self.claim.is_mine());
        let keep = fitness == Fitness::Fit || self.accepts_poor_fitness;
        let hold = self.claim.current_hold(now);
        match hold {
            Some((until, fenced)) if keep => self.holds.extend_holds(now, until, fenced),
            _ => self.holds.release_all(&ReleaseReason::NodeUnfit),
        }
        let take = match fitness {
            Fitness::Fit => Some(Duration::ZERO),
            Fitness::Poor => Some(self.lease),
            _ => None,
        };
        let wants = LeasePreference {
            keep,
            take_after: take,
            has_no_holds: self.holds.has_no_holds(),
            is_fenced: self.fenced,
        };
        let next = match self.claim.next_request(now, wants) {
            Ok(ask) => {
                self.requests.push(ask);
                now + self.lease
            }
            Err(at) => at,
        };
        [hold.map(|(until, _)| until), self.step_aside_until]
            .into_iter()
            .flatten()
            .fold(next, Instant::min)
    }

    /// The Lease names this run.
    pub fn is_mine(&self) -> bool {
        self.claim.is_mine()
    }

    /// Returns a number that is greater for each later holder: the API server's number of this
    /// node's last write. Those numbers grow even if somebody deletes the Lease.
    pub fn fencing_token(&self) -> Option<u64> {
        self.claim.own_version()
    }

    /// The Lease names another node.
    pub fn is_taken(&self) -> bool {
        !self.claim.is_mine() && self.claim.holder().is_some()
    }

    /// What is to be done.
    pub fn take_actions(&mut self) -> Vec<HoldAction> {
        self.holds.take_actions()
    }

    /// Returns true if this node has the address. The Lease isn't enough: another machine may use it.
    pub fn has_hold(&self, address: IpAddr) -> bool {
        self.holds.has_hold(address)
    }

    /// Returns until when another node is known to have had the Lease, or to have it.
    pub fn held_until(&self) -> Option<Instant> {
        self.claim.held_until()
    }

    /// Returns true if another node may have the Lease, even if it wasn't seen to renew it.
    pub fn may_have_unknown_holder(&self, now: Instant) -> bool {
        !self.has_api_server() || self.is_taken() && !self.claim.has_expired(now)
    }

    /// Returns true if this node is in contact with an API server.
    pub fn has_api_server(&self) -> bool {
        self.claim.is_watching() || self.claim.is_mine()
    }

    pub fn take_requests(&mut self) -> Vec<LeaseRequest> {
        std::mem::take(&mut self.requests)
    }

    /// Whom the Lease names; this node only while it may hold.
    pub fn holder(&self) -> Option<&str> {
        self.claim.holder()
    }
}

/// What the API server says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// From now on each change is told; this is what there is.
    Started(FoundLease),
    /// The Lease was changed, or deleted.
    Changed(FoundLease),
    /// Changes are no longer seen.
    Lost,
    /// The answer to [`LeaseRequest::Get`] or [`LeaseRequest::Put`].
    Response(LeaseResponse),
}

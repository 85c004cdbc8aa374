//! A source of holds: gives all VIPs to this node while it has the Lease.

use super::claim::{LastHolder, LeaseClaim, LeasePreference, node_of};
use super::{LeaseRequest, LeaseResponse, LeaseSettings, VipNote};
use kube_vip_holds::{
    Deadline, Departure, Fitness, HoldEvent, HoldInput, Instant, NodeId, Reason, Release,
};
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

/// A VIP that left no longer ago than this can't have been given to another machine since.
const JUST_NOW: Duration = Duration::from_secs(1);

/// One Lease for all VIPs: they are together on one node.
///
/// After any input, call [`Self::tick`], and then take the events and requests.
#[derive(Debug)]
pub struct LeaseHolds {
    claim: LeaseClaim,
    lease: Duration,
    me: NodeId,
    addresses: BTreeMap<IpAddr, Address>,
    /// The last one that was given out.
    deadline: Deadline,
    /// The kernel silences the VIPs at the end of a hold.
    fenced: bool,
    /// Its service failed already when this node took the addresses: there was no better one.
    accepts_poor_fitness: bool,
    /// Others go first until then, or until one of them has it.
    step_aside_until: Option<Instant>,
    /// This node takes the Lease even while it has no VIPs.
    pub is_always_wanted: bool,
    events: VecDeque<HoldEvent>,
    requests: Vec<LeaseRequest>,
}

#[derive(Debug)]
struct Address {
    /// `None` once it isn't offered any more.
    fitness: Option<Fitness>,
    offered_at: Instant,
    hold: Hold,
    /// It has reached its interface during this hold.
    is_added: bool,
    /// When and why it last left this node's interface.
    left: Option<(Instant, Reason)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hold {
    Absent,
    Acquired,
    Leaving(Reason),
}

impl LeaseHolds {
    /// Begins without VIPs. Those of an earlier process must be gone.
    pub fn new(settings: LeaseSettings, now: Instant) -> Self {
        Self {
            lease: settings.lease,
            me: node_of(&settings.holder_identity).unwrap_or_default(),
            claim: LeaseClaim::new(settings, now),
            addresses: BTreeMap::new(),
            deadline: Deadline::default(),
            fenced: false,
            accepts_poor_fitness: false,
            step_aside_until: None,
            is_always_wanted: false,
            events: VecDeque::new(),
            requests: Vec::new(),
        }
    }

    /// Takes news about a VIP. Of an offer, only the fitness counts.
    pub fn handle(&mut self, input: HoldInput, now: Instant) {
        let (HoldInput::Offer(ip, _) | HoldInput::Added(ip) | HoldInput::Removed(ip)) = input;
        let address = self.addresses.entry(ip).or_insert_with(|| Address::new(now));
        match input {
            HoldInput::Offer(_, offer) => {
                address.fitness = offer.map(|offer| offer.fitness);
                if let Some(reason) = address.obstacle() {
                    self.events.extend(address.release(ip, reason));
                }
            }
            HoldInput::Added(_) => address.is_added = address.hold != Hold::Absent,
            HoldInput::Removed(_) => address.on_removed(now, self.deadline),
        }
        if address.fitness.is_none() && address.hold == Hold::Absent {
            self.addresses.remove(&ip);
        }
    }

    /// Sets whether the kernel silences the VIPs at the end of a hold.
    pub fn set_fenced(&mut self, fenced: bool) {
        self.fenced = fenced;
    }

    /// Sets the VIPs of this node's file, which its records name.
    pub fn set_listed_vips(&mut self, vips: Vec<IpAddr>) {
        self.claim.listed_vips = vips;
    }

    /// Returns the VIPs of this node's file that nobody holds, because the file of the holder lacks them.
    pub fn vips_unknown_to_holder(&self) -> Vec<IpAddr> {
        self.claim.vips_unknown_to_holder()
    }

    /// Sets this node's `loadBalancerClass`, which its records name.
    pub fn set_classes(&mut self, classes: String) {
        self.claim.classes = Some(classes);
    }

    /// Returns true if the holder is known to serve other Services than this node would.
    pub fn has_holder_of_other_classes(&self) -> bool {
        self.claim.has_holder_of_other_classes()
    }

    /// Takes the answer to the last request.
    pub fn handle_response(&mut self, now: Instant, response: LeaseResponse) {
        self.claim.on_response(now, response);
    }

    /// Gives the Lease to whoever takes it by then.
    pub fn step_aside(&mut self, until: Instant) {
        self.step_aside_until = Some(until);
    }

    /// Does what is due, and returns when to call again at the latest.
    pub fn tick(&mut self, now: Instant) -> Instant {
        let taken = self.is_taken();
        self.step_aside_until = self.step_aside_until.filter(|until| now < *until && !taken);
        let fitness = self.common_fitness();
        self.accepts_poor_fitness =
            fitness == Fitness::Poor && (self.accepts_poor_fitness || !self.claim.is_mine());
        let keep = fitness == Fitness::Fit || self.accepts_poor_fitness;
        let allowed = self.claim.current_hold(now);
        if allowed.is_none() || now >= self.deadline.until {
            self.release_all(Reason::NoQuorum);
        }
        match allowed {
            Some(deadline) if keep => self.hold_all(now, deadline),
            _ if self.step_aside_until.is_some() => self.release_all(Reason::Handover),
            _ => self.release_all(Reason::Fitter),
        }
        let next = self.ask_server(now, fitness, keep);
        let ends = [allowed.map(|it| it.until), Some(self.deadline.until)];
        let ends = ends.into_iter().chain([self.step_aside_until]).flatten();
        ends.filter(|end| now < *end).fold(next, Instant::min)
    }

    /// Returns how well this node could serve all VIPs that it can have.
    ///
    /// The VIPs move together, so the worst one counts.
    fn common_fitness(&self) -> Fitness {
        let offered = || self.addresses.values().filter_map(|address| address.fitness);
        if self.step_aside_until.is_some() {
            Fitness::Unable
        } else if self.is_always_wanted && offered().next().is_none() {
            Fitness::Fit
        } else {
            offered().filter(|fitness| *fitness >= Fitness::Poor).min().unwrap_or(Fitness::Unable)
        }
    }

    fn release_all(&mut self, reason: Reason) {
        let all = self.addresses.iter_mut();
        self.events.extend(all.filter_map(|(ip, address)| address.release(*ip, reason)));
    }

    /// Extends the hold, and acquires all VIPs that this node is fit for.
    fn hold_all(&mut self, now: Instant, deadline: Deadline) {
        // A new deadline would bring the VIPs of an expired hold back to life.
        if self.addresses.values().any(|address| address.hold == Hold::Leaving(Reason::NoQuorum)) {
            return;
        }
        if std::mem::replace(&mut self.deadline, deadline) != deadline {
            self.events.push_back(HoldEvent::Deadline(deadline));
        }
        if !self.claim.is_mine() {
            return;
        }
        for (ip, address) in &mut self.addresses {
            if address.hold == Hold::Absent && address.obstacle().is_none() {
                address.hold = Hold::Acquired;
                let departure = address.departure(now, &self.me, &self.claim);
                self.events.push_back(HoldEvent::Acquire(*ip, departure));
            }
        }
    }

    /// Makes the request that is due, and returns when the next one may be.
    fn ask_server(&mut self, now: Instant, fitness: Fitness, keep: bool) -> Instant {
        let wants = LeasePreference {
            keep,
            take_after: match fitness {
                Fitness::Fit => Some(Duration::ZERO),
                Fitness::Poor => Some(self.lease),
                _ => None,
            },
            has_no_holds: self.addresses.values().all(|address| address.hold == Hold::Absent),
            is_fenced: self.fenced,
            addresses: self.address_note(now),
        };
        match self.claim.next_request(now, wants) {
            Ok(request) => {
                self.requests.push(request);
                now + self.lease
            }
            Err(at) => at,
        }
    }

    fn address_note(&self, now: Instant) -> VipNote {
        let mut note = VipNote::Present;
        for address in self.addresses.values().filter(|address| !address.is_added) {
            match address.left {
                Some((at, reason)) if now - at <= JUST_NOW => note = VipNote::Left(reason),
                _ => return VipNote::Incomplete,
            }
        }
        note
    }

    /// Returns the next decision.
    pub fn poll_event(&mut self) -> Option<HoldEvent> {
        self.events.pop_front()
    }

    /// Returns what is to be sent to the API server.
    pub fn take_requests(&mut self) -> Vec<LeaseRequest> {
        std::mem::take(&mut self.requests)
    }

    /// Returns until when no other node can have the Lease.
    pub fn hold_end(&self, now: Instant) -> Instant {
        self.claim.current_hold(now).map(|it| it.until).unwrap_or_default()
    }

    /// The Lease names this run.
    pub fn is_mine(&self) -> bool {
        self.claim.is_mine()
    }

    /// The Lease names another process.
    pub fn is_taken(&self) -> bool {
        !self.claim.is_mine() && self.claim.holder().is_some()
    }

    /// Returns true if this node is in contact with an API server.
    pub fn has_api_server(&self, now: Instant) -> bool {
        self.claim.has_contact(now) || self.claim.is_mine() && now < self.deadline.until
    }

    /// Returns the `holderIdentity` of the Lease, even if it has expired.
    pub fn holder(&self) -> Option<&str> {
        self.claim.holder()
    }

    /// Returns the node that has the Lease, which may be this one. `None` if it is free or expired.
    pub fn holder_node(&self, now: Instant) -> Option<NodeId> {
        if self.is_mine() {
            return (now < self.deadline.until).then(|| self.me.clone());
        }
        self.holder().filter(|_| !self.claim.has_expired(now)).and_then(node_of)
    }
}

impl Address {
    fn new(now: Instant) -> Self {
        Self { fitness: None, offered_at: now, hold: Hold::Absent, is_added: false, left: None }
    }

    /// Returns why this node can't have the VIP.
    fn obstacle(&self) -> Option<Reason> {
        match self.fitness {
            None => Some(Reason::Removed),
            Some(Fitness::Stopping) => Some(Reason::Stopped),
            Some(Fitness::Unable) => Some(Reason::Unable),
            Some(Fitness::Cordoned) => Some(Reason::Cordoned),
            Some(Fitness::Poor | Fitness::Fit) => None,
        }
    }

    fn release(&mut self, ip: IpAddr, reason: Reason) -> Option<HoldEvent> {
        let is_news = match self.hold {
            Hold::Absent => false,
            Hold::Acquired => true,
            Hold::Leaving(earlier) => reason == Reason::NoQuorum && earlier != reason,
        };
        is_news.then(|| {
            self.hold = Hold::Leaving(reason);
            HoldEvent::Release(ip, Release { reason, to: None })
        })
    }

    fn on_removed(&mut self, now: Instant, deadline: Deadline) {
        let reason = match std::mem::replace(&mut self.hold, Hold::Absent) {
            Hold::Leaving(reason) => reason,
            _ if now >= deadline.until => Reason::NoQuorum,
            _ => Reason::Unable,
        };
        if std::mem::take(&mut self.is_added) {
            self.left = Some((now.min(deadline.until), reason));
        }
    }

    /// Returns the later of this node's own last hold and that of the other one. `None` leads to a probe.
    fn departure(&self, now: Instant, me: &NodeId, claim: &LeaseClaim) -> Option<Departure> {
        let own = self.left.filter(|(until, _)| *until > claim.other_wrote_at);
        let own = own.map(|(until, reason)| LastHolder { node: me.clone(), reason, until });
        let other = claim.last_holder().filter(|other| self.offered_at <= other.until).cloned();
        let last = own.into_iter().chain(other).max_by_key(|last| last.until)?;
        Some(Departure { node: last.node, reason: last.reason, ago: now - last.until })
    }
}

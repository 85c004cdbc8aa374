//! A source of holds: gives all VIPs to this node while it has the Lease.

use super::claim::{LastHolder, LeaseClaim, LeasePreference, NextStep, node_of};
use super::{LeaseRequest, LeaseResponse, LeaseSettings, VipNote};
use kube_vip_holds::{
    Deadline, Departure, Fitness, HoldEvent, HoldInput, Instant, NodeId, Reason, Release,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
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
    vips: BTreeMap<IpAddr, Vip>,
    /// The deadline of the last [`HoldEvent::Deadline`].
    deadline: Deadline,
    /// The kernel silences the VIPs at the end of a hold.
    is_fenced: bool,
    /// This node's fitness was already poor when it took the Lease, so there was no fitter node.
    accepts_poor_fitness: bool,
    /// Other nodes go first until then, or until one of them has the Lease.
    step_aside_until: Option<Instant>,
    /// This node takes the Lease even while it has no VIPs.
    pub is_always_wanted: bool,
    /// This node takes the Lease although it can't hold a VIP yet. It then removes the address that
    /// the Go program has left, which is all that is in the way.
    pub is_wanted_for_left_vip: bool,
    events: VecDeque<HoldEvent>,
    requests: Vec<LeaseRequest>,
}

#[derive(Debug)]
struct Vip {
    /// `None` once the VIP isn't offered any more.
    fitness: Option<Fitness>,
    offered_at: Instant,
    hold: Hold,
    /// The VIP has reached its interface during this hold.
    is_added: bool,
    /// When and why the VIP last left this node's interface.
    last_removal: Option<Removal>,
}

#[derive(Clone, Copy, Debug)]
struct Removal {
    at: Instant,
    reason: Reason,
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
            vips: BTreeMap::new(),
            deadline: Deadline::default(),
            is_fenced: false,
            accepts_poor_fitness: false,
            step_aside_until: None,
            is_always_wanted: false,
            is_wanted_for_left_vip: false,
            events: VecDeque::new(),
            requests: Vec::new(),
        }
    }

    /// Records that this node's offer to hold a VIP has changed, or that the VIP was added to or
    /// removed from its interface. Of an offer's fields, only the fitness is used.
    pub fn handle(&mut self, input: HoldInput, now: Instant) {
        let (HoldInput::Offer(ip, _) | HoldInput::Added(ip) | HoldInput::Removed(ip)) = input;
        let vip = self.vips.entry(ip).or_insert_with(|| Vip::new(now));

        match input {
            HoldInput::Offer(_, offer) => {
                vip.fitness = offer.map(|offer| offer.fitness);
                if let Some(reason) = vip.obstacle() {
                    vip.release(ip, reason, &mut self.events);
                }
            }
            // Mark the VIP as added only if it has a hold. Without one, this input is a late report
            // about a hold that has already ended.
            HoldInput::Added(_) => vip.is_added = vip.hold != Hold::Absent,
            HoldInput::Removed(_) => vip.on_removed(now, self.deadline),
        }

        let is_offered = vip.fitness.is_some();
        if !is_offered && vip.hold == Hold::Absent {
            self.vips.remove(&ip);
        }
    }

    /// Sets whether the kernel silences the VIPs at the end of a hold.
    pub fn set_fenced(&mut self, is_fenced: bool) {
        self.is_fenced = is_fenced;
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

    /// Sets the VIPs of other installations on this machine, which all nodes should learn of.
    pub fn set_other_vips(&mut self, vips: BTreeSet<IpAddr>) {
        self.claim.other_vips = vips;
    }

    /// Returns the VIPs of other installations that any node has written to the Lease.
    pub fn other_vips(&self) -> BTreeSet<IpAddr> {
        self.claim.recorded_other_vips().collect()
    }

    /// Processes the API server's answer to the last request.
    pub fn handle_response(&mut self, now: Instant, response: LeaseResponse) {
        self.claim.on_response(now, response);
    }

    /// Releases the Lease, and leaves it to the other nodes up to the time `until`.
    pub fn step_aside(&mut self, until: Instant) {
        self.step_aside_until = Some(until);
    }

    /// Acquires or releases VIPs as the Lease allows, and queues the next request to the API server
    /// if one is due. Returns when to call again at the latest.
    pub fn tick(&mut self, now: Instant) -> Instant {
        // Stop leaving the Lease to other nodes once the time is up, or another node has taken it.
        if let Some(until) = self.step_aside_until
            && (now >= until || self.is_taken())
        {
            self.step_aside_until = None;
        }

        // Decide whether to keep the Lease despite poor fitness. `accepts_poor_fitness` is only set
        // while this node is poor and doesn't have the Lease. If the node then gets the Lease, no
        // fitter node wanted it, so the node keeps it. If a node only becomes poor as the holder,
        // the flag stays false, and the node gives way to a fitter one.
        let fitness = self.common_fitness();
        if !matches!(fitness, Fitness::Poor | Fitness::Unsteady) {
            self.accepts_poor_fitness = false;
        } else if !self.claim.is_mine() {
            self.accepts_poor_fitness = true;
        }
        let wants_to_keep = fitness == Fitness::Fit || self.accepts_poor_fitness;

        let allowed_hold = self.claim.current_hold(now);
        self.update_holds(now, allowed_hold, wants_to_keep);
        let next_request_at = self.ask_server(now, fitness, wants_to_keep);

        let timers =
            [allowed_hold.map(|hold| hold.until), Some(self.deadline.until), self.step_aside_until];
        let running_timers = timers.into_iter().flatten().filter(|end| now < *end);
        running_timers.fold(next_request_at, Instant::min)
    }

    /// Acquires, extends or releases the holds. `allowed` is the deadline that the Lease permits.
    fn update_holds(&mut self, now: Instant, allowed: Option<Deadline>, wants_to_keep: bool) {
        // Release all VIPs if the Lease permits no hold, or if their current deadline has passed. A
        // renewal that arrives after the deadline doesn't save them (docs/safety.md: "An expired
        // fence can't be renewed"). `NoQuorum` is the reason for every expired hold.
        if allowed.is_none() || now >= self.deadline.until {
            self.release_all(Reason::NoQuorum);
        }

        // Hold the VIPs, or else give them up voluntarily. VIPs that were released above are not
        // affected: they keep their reason, and aren't acquired again until they are removed.
        if wants_to_keep && let Some(deadline) = allowed {
            self.hold_all(now, deadline);
        } else if self.step_aside_until.is_some() {
            self.release_all(Reason::Handover);
        } else {
            self.release_all(Reason::Fitter);
        }
    }

    /// Returns this node's fitness for the Lease as a whole.
    ///
    /// The VIPs move together, so the worst fitness counts. VIPs that this node can't hold at all
    /// (below [`Fitness::Poor`]) are left out.
    fn common_fitness(&self) -> Fitness {
        if self.step_aside_until.is_some() {
            return Fitness::Unable;
        }
        let has_offers = self.vips.values().any(|vip| vip.fitness.is_some());
        if self.is_always_wanted && !has_offers {
            return Fitness::Fit;
        }

        let offered = self.vips.values().filter_map(|vip| vip.fitness);
        let at_least_poor = offered.filter(|fitness| *fitness >= Fitness::Poor);
        let without_vips = if self.is_wanted_for_left_vip { Fitness::Fit } else { Fitness::Unable };
        at_least_poor.min().unwrap_or(without_vips)
    }

    fn release_all(&mut self, reason: Reason) {
        for (ip, vip) in &mut self.vips {
            vip.release(*ip, reason, &mut self.events);
        }
    }

    /// Extends the hold, and acquires all VIPs that this node is fit for.
    fn hold_all(&mut self, now: Instant, deadline: Deadline) {
        debug_assert!(now < deadline.until, "only an unexpired hold allows VIPs");

        // Do nothing while a VIP whose hold has expired (`NoQuorum`) is still being removed. All
        // VIPs share one deadline, so a new deadline would make the expired VIP answer again.
        if self.vips.values().any(|vip| vip.hold == Hold::Leaving(Reason::NoQuorum)) {
            return;
        }

        // Queue the new deadline before any `Acquire` event, because the keeper must know the
        // deadline before it adds a VIP.
        if self.deadline != deadline {
            self.deadline = deadline;
            self.events.push_back(HoldEvent::Deadline(deadline));
        }

        // If somebody has deleted the Lease, the hold is still valid although no record names this
        // node. The node then keeps its VIPs, but acquires no further ones.
        if !self.claim.is_mine() {
            return;
        }
        for (ip, vip) in &mut self.vips {
            if vip.hold == Hold::Absent && vip.obstacle().is_none() {
                vip.hold = Hold::Acquired;
                let departure = vip.last_departure(now, &self.me, &self.claim);
                self.events.push_back(HoldEvent::Acquire(*ip, departure));
            }
        }
    }

    /// Queues the request that is due, if any. Returns when to call again at the latest.
    fn ask_server(&mut self, now: Instant, fitness: Fitness, wants_to_keep: bool) -> Instant {
        let take_after = match fitness {
            Fitness::Fit => Some(Duration::ZERO),
            Fitness::Poor | Fitness::Unsteady => Some(self.lease), // a fit node goes first
            _ => None,
        };
        let wants = LeasePreference {
            keep: wants_to_keep,
            take_after,
            has_no_holds: self.vips.values().all(|vip| vip.hold == Hold::Absent),
            is_fenced: self.is_fenced,
            vip_note: self.vip_note(now),
        };

        match self.claim.next_step(now, wants) {
            NextStep::Send(request) => {
                self.requests.push(request);
                // This time is only a fallback. Normally the response leads to an earlier call.
                now + self.lease
            }
            NextStep::WaitUntil(at) => at,
        }
    }

    /// Returns what the next record of the Lease says about this node's VIPs: `Present` if all are
    /// on their interfaces, `Left` if each missing VIP was removed only a moment ago, and otherwise
    /// `Incomplete`. `Left` carries the reason of the last missing VIP.
    fn vip_note(&self, now: Instant) -> VipNote {
        let mut note = VipNote::Present;
        for missing in self.vips.values().filter(|vip| !vip.is_added) {
            match missing.last_removal {
                Some(Removal { at, reason }) if now - at <= JUST_NOW => {
                    note = VipNote::Left(reason)
                }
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

    /// Returns until when no other node can have the Lease. Without a hold, that time is in the
    /// past.
    pub fn hold_end(&self, now: Instant) -> Instant {
        self.claim.current_hold(now).map(|hold| hold.until).unwrap_or_default()
    }

    /// Returns true if the Lease names this run.
    pub fn is_mine(&self) -> bool {
        self.claim.is_mine()
    }

    /// Returns true if the Lease names another process.
    pub fn is_taken(&self) -> bool {
        !self.claim.is_mine() && self.claim.holder().is_some()
    }

    /// Returns true if this node is in contact with an API server.
    pub fn has_api_server(&self, now: Instant) -> bool {
        let is_holding = self.claim.is_mine() && now < self.deadline.until;
        self.claim.has_contact(now) || is_holding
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
        if self.claim.has_expired(now) {
            return None;
        }
        node_of(self.holder()?)
    }
}

impl Vip {
    fn new(now: Instant) -> Self {
        Self {
            fitness: None,
            offered_at: now,
            hold: Hold::Absent,
            is_added: false,
            last_removal: None,
        }
    }

    /// Returns why this node can't have the VIP.
    fn obstacle(&self) -> Option<Reason> {
        match self.fitness {
            None => Some(Reason::Removed),
            Some(Fitness::Stopping) => Some(Reason::Stopped),
            Some(Fitness::Unable) => Some(Reason::Unable),
            Some(Fitness::Cordoned) => Some(Reason::Cordoned),
            Some(Fitness::Poor | Fitness::Unsteady | Fitness::Fit) => None,
        }
    }

    /// Asks for the removal of the VIP, if this node has it.
    fn release(&mut self, ip: IpAddr, reason: Reason, events: &mut VecDeque<HoldEvent>) {
        // A VIP normally gets one `Release` event. It gets a second one if its hold expires
        // (`NoQuorum`) while it is leaving for another reason.
        let needs_release_event = match self.hold {
            Hold::Absent | Hold::Leaving(Reason::NoQuorum) => false,
            Hold::Acquired => true,
            // The expiry overrides the orderly release that is under way.
            Hold::Leaving(_) => reason == Reason::NoQuorum,
        };

        if needs_release_event {
            self.hold = Hold::Leaving(reason);
            events.push_back(HoldEvent::Release(ip, Release { reason, to: None }));
        }
    }

    /// Ends the hold of a VIP that is no longer on its interface, and notes when and why it left.
    fn on_removed(&mut self, now: Instant, deadline: Deadline) {
        let reason = match self.hold {
            Hold::Leaving(reason) => reason,
            // The VIP was removed without a request. Either its hold has expired (`NoQuorum`), or
            // this node has failed to keep it on the interface (`Unable`).
            _ if now >= deadline.until => Reason::NoQuorum,
            _ => Reason::Unable,
        };
        if self.is_added {
            // Cap the time at the deadline, because the hold ended then at the latest, even if the
            // report of the removal arrives later.
            self.last_removal = Some(Removal { at: now.min(deadline.until), reason });
        }

        self.hold = Hold::Absent;
        self.is_added = false;
    }

    /// Returns which node had the VIP last, and why and how long ago the VIP left that node. If no
    /// such node is known, the result is `None`, and this node checks that no other machine uses
    /// the VIP before adding it (docs/safety.md: "A node checks that no host answers for a VIP").
    fn last_departure(&self, now: Instant, me: &NodeId, claim: &LeaseClaim) -> Option<Departure> {
        // This node is a candidate if it removed the VIP after the last write of another process.
        let this_node = match self.last_removal {
            Some(Removal { at, reason }) if at > claim.other_wrote_at => {
                Some(LastHolder { node: me.clone(), reason, until: at, proven_at: at })
            }
            _ => None,
        };
        // The previous holder of the Lease is a candidate if this node already knew the VIP
        // (`offered_at`) when that hold ended. A VIP that is newer may never have been held there.
        let other_node =
            claim.last_holder().filter(|other| self.offered_at <= other.until).cloned();

        let last =
            [this_node, other_node].into_iter().flatten().max_by_key(|holder| holder.until)?;
        let unproven = last.until.min(now) - last.proven_at;
        Some(Departure { node: last.node, reason: last.reason, ago: now - last.until, unproven })
    }
}

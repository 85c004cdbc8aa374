//! Everything that a node decides about its addresses. Pure: events and the time go in, actions
//! come out.
//!
//! ```text
//! peers, timers ──▶ HoldSource ─── hold, release ──▶ LocalAddress ──▶ keeper, balancer, hooks
//!                       ▲                              │    ▲
//!                       └── fitness, address removed ──┘    └── keeper's reports
//! ```

#[cfg(test)]
mod tests;

use super::address::{
    AddressAction, AddressEvent, AddressHook, AddressLogEvent, AddressSettings, GroupFitness,
    LocalAddress,
};
#[cfg(feature = "kubernetes")]
use super::kubernetes_leases::KubernetesLeases;
use super::single_node::SingleNodeHolds;
use kube_vip_holds::{
    AddressPreference, Fitness, HoldAction, HoldEvent, HoldId, HoldMessage, Holder, NodeId,
    QuorumHolds, SavedPromises, SenderInfo,
};
use kube_vip_keeper::frames::MacAddress;
use kube_vip_keeper::{KeeperOrder, KeeperReport};
use kube_vip_keeper::{HELLO_INTERVAL, LanContacts, LanHello, LanNode};
use kube_vip_common::log_once::LogOnce;
use kube_vip_sys::clock::Instant;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// How long a claim of this node's own address counts. The keeper checks for claims every 10 s.
const CLAIM_LIFETIME: Duration = Duration::from_secs(30);
/// How long another machine with this node's address may take to answer the keeper's first check.
const DUPLICATE_CHECK_TIME: Duration = Duration::from_millis(300);
/// How often the log repeats that a machine claims this node's own address.
const OWN_ADDRESS_CLAIM_LOG_INTERVAL: Duration = Duration::from_secs(3600);

const NEVER: Instant = Instant::from_nanos(u64::MAX);

/// What the node has to do, in order.
#[derive(Debug)]
pub enum NodeAction {
    OrderKeeper(IpAddr, KeeperOrder),
    /// True: let the balancer serve clients of the address. False: reset these clients, and report
    /// [`AddressEvent::ClientsReset`] when that is done.
    Serve(IpAddr, bool),
    /// Run the configured program and report [`AddressEvent::HookEnded`] when it has ended.
    RunHook(IpAddr, AddressHook, HoldId),
    /// Write the promises to their file in `/run` before any later message is sent.
    SavePromises(SavedPromises),
    Send(NodeId, HoldMessage),
    /// Broadcast a hello on the interface with this index.
    SayHello(u32, LanHello),
    LogHoldEvent(HoldEvent),
    LogAddressEvent(IpAddr, AddressLogEvent),
    LogOwnAddressClaimed(MacAddress),
    #[cfg(feature = "kubernetes")]
    RequestLease(usize, kube_vip_kubernetes::lease::LeaseRequest),
}

/// Decides which addresses this node may hold, and until when.
pub enum HoldSource {
    /// A majority of the members promises the address.
    Members(Box<QuorumHolds>),
    /// `singleNode`: no other node could hold the addresses.
    SingleNode(SingleNodeHolds),
    /// Leases of a Kubernetes cluster.
    #[cfg(feature = "kubernetes")]
    Lease(Box<KubernetesLeases>),
}

impl HoldSource {
    /// Replaces the addresses after the configuration has changed.
    fn set_addresses(&mut self, now: Instant, preferences: &[(IpAddr, AddressPreference)]) {
        let addresses = || preferences.iter().map(|(address, _)| *address).collect::<Vec<_>>();
        match self {
            Self::Members(holds) => holds.set_addresses(now, preferences),
            Self::SingleNode(holds) => holds.set_addresses(now, &addresses()),
            #[cfg(feature = "kubernetes")]
            Self::Lease(leases) => leases.set_addresses(&addresses()),
        }
    }

    /// Sets how well this node could serve the address.
    fn set_fitness(&mut self, now: Instant, address: IpAddr, fitness: Fitness) {
        match self {
            Self::Members(holds) => holds.set_fitness(address, fitness),
            Self::SingleNode(holds) => holds.set_fitness(now, address, fitness),
            #[cfg(feature = "kubernetes")]
            Self::Lease(leases) => leases.lease_for(address).set_fitness(address, fitness),
        }
    }

    /// Sets whether the kernel stops answering for an address at the end of a hold.
    fn set_fenced(&mut self, now: Instant, fenced: bool) {
        match self {
            Self::Members(holds) => holds.set_fenced(fenced),
            Self::SingleNode(holds) => holds.set_fenced(now, fenced),
            #[cfg(feature = "kubernetes")]
            Self::Lease(leases) => leases.set_fenced(now, fenced),
        }
    }

    fn on_address_removed(&mut self, now: Instant, address: IpAddr, hold: HoldId) {
        match self {
            Self::Members(holds) => holds.on_address_removed(now, address, hold),
            Self::SingleNode(holds) => holds.on_address_removed(now, address, hold),
            #[cfg(feature = "kubernetes")]
            Self::Lease(leases) => leases.lease_for(address).on_address_removed(address, hold),
        }
    }

    /// Does what is due and returns the deadline for the next call.
    fn tick(&mut self, now: Instant) -> Instant {
        match self {
            Self::Members(holds) => holds.tick(now),
            Self::SingleNode(holds) => holds.tick(now),
            #[cfg(feature = "kubernetes")]
            Self::Lease(leases) => leases.tick(now),
        }
    }

    /// Returns what has to be done, in order.
    fn take_actions(&mut self) -> Vec<HoldAction> {
        match self {
            Self::Members(holds) => holds.take_actions(),
            Self::SingleNode(holds) => holds.take_actions(),
            #[cfg(feature = "kubernetes")]
            Self::Lease(leases) => leases.take_actions(),
        }
    }

    /// Returns until when another node is known to have had the address, or to have it.
    fn held_until(&self, now: Instant, address: IpAddr) -> Option<Instant> {
        match self {
            Self::Members(holds) => holds.held_until(now, address),
            Self::SingleNode(_) => None,
            #[cfg(feature = "kubernetes")]
            Self::Lease(leases) => leases.lease_of(address).held_until(),
        }
    }

    /// Returns true if a node may answer for the address, although this one knows of no holder.
    fn may_have_unknown_holder(&self, now: Instant, address: IpAddr) -> bool {
        match self {
            Self::Members(holds) => holds.may_have_unknown_holder(now, address),
            Self::SingleNode(_) => false,
            #[cfg(feature = "kubernetes")]
            Self::Lease(leases) => leases.lease_of(address).may_have_unknown_holder(now),
        }
    }

    /// Returns true if this node reaches those who would have to agree to its holds.
    fn can_get_holds(&self, now: Instant) -> bool {
        match self {
            Self::Members(holds) => holds.hears_majority(now),
            Self::SingleNode(_) => true,
            #[cfg(feature = "kubernetes")]
            Self::Lease(leases) => leases.has_api_server(),
        }
    }

    /// Returns true if another node is known to have got the address after `since`.
    fn is_held_elsewhere(&self, address: IpAddr, since: Instant) -> bool {
        match self {
            Self::Members(holds) => holds.is_held_elsewhere(address, since),
            Self::SingleNode(_) => false,
            #[cfg(feature = "kubernetes")]
            Self::Lease(leases) => leases.is_held_elsewhere(address),
        }
    }

    fn holder(&self, now: Instant, address: IpAddr) -> Option<Holder> {
        match self {
            Self::Members(holds) => holds.holder(now, address),
            Self::SingleNode(_) => None,
            #[cfg(feature = "kubernetes")]
            Self::Lease(leases) => leases.holder(now, address),
        }
    }
}

/// The state of all addresses on this node.
pub struct NodeCore {
    hold_source: HoldSource,
    addresses: BTreeMap<IpAddr, Box<LocalAddress>>,
    /// Addresses that are no longer configured. They are dropped once they are released, so that an
    /// address that is configured again starts from scratch.
    removed: BTreeSet<IpAddr>,
    /// When to look at all addresses. Most of the time, only their holds are renewed.
    next_review: Instant,
    /// Addresses that wait for news about another holder. Each tick looks at them.
    waiting: BTreeSet<IpAddr>,
    /// Some addresses always move together.
    has_groups: bool,
    /// The hold source needs another tick.
    has_hold_news: bool,
    /// [`HoldSource::can_get_holds`] at the last tick.
    can_get_holds: bool,
    /// The newest event of each kind that concerns all addresses. An address that is added later
    /// gets them too: a cordoned node doesn't take a new address either.
    events_for_all: Vec<AddressEvent>,
    /// 0 if the kernel fence is in place, or an OS error number. `None` before the keeper has reported
    /// it.
    pub fence_errno: Option<i32>,
    /// The MAC address of a machine that claims this node's own address, and how long that counts.
    duplicate: Option<(MacAddress, Instant)>,
    own_address_claim_log: LogOnce<MacAddress>,
    lan_contacts: LanContacts,
    next_hello: Instant,
    actions: Vec<NodeAction>,
}

impl NodeCore {
    pub fn new(hold_source: HoldSource, now: Instant, addresses: &[AddressSettings]) -> Self {
        let has_groups = addresses.iter().any(|settings| settings.group.is_some());
        let addresses = addresses
            .iter()
            .map(|settings| (settings.address, Box::new(LocalAddress::new(*settings, now))))
            .collect();
        let mut core = Self {
            hold_source,
            addresses,
            removed: BTreeSet::new(),
            next_review: now,
            waiting: BTreeSet::new(),
            has_groups,
            has_hold_news: false,
            can_get_holds: false,
            events_for_all: Vec::new(),
            fence_errno: None,
            duplicate: None,
            own_address_claim_log: LogOnce::new(OWN_ADDRESS_CLAIM_LOG_INTERVAL, 16),
            lan_contacts: LanContacts::default(),
            next_hello: now,
            actions: Vec::new(),
        };
        if let Some(holds) = core.holds() {
            holds.doubt_own_promise(now + DUPLICATE_CHECK_TIME);
        }
        core
    }

    /// Handles the report that another machine claims this node's own address. It may be a copy of
    /// this machine: an SD card or disk image that was used twice.
    pub fn on_own_address_claimed(&mut self, now: Instant, mac: MacAddress) {
        if self.own_address_claim_log.should_log(now, mac) {
            self.actions.push(NodeAction::LogOwnAddressClaimed(mac));
        }
        let until = now + CLAIM_LIFETIME;
        if let Some(holds) = self.holds() {
            holds.doubt_own_promise(until);
        }
        if self.duplicate.replace((mac, until)).is_none() {
            self.handle_event_for_all(now, AddressEvent::OwnAddressClaimed(true));
        }
    }

    /// Handles the report that the kernel fence works (0), or why it doesn't.
    pub fn on_fence_changed(&mut self, now: Instant, errno: i32) {
        self.fence_errno = Some(errno);
        self.hold_source.set_fenced(now, errno == 0);
    }

    /// Returns the MAC address of the machine that claims this node's own address.
    pub fn duplicate_mac(&self) -> Option<MacAddress> {
        self.duplicate.map(|(mac, _)| mac)
    }

    /// Returns the holds that are based on promises of the members. `None` without a cluster.
    pub fn holds(&mut self) -> Option<&mut QuorumHolds> {
        match &mut self.hold_source {
            HoldSource::Members(holds) => Some(holds),
            _ => None,
        }
    }

    /// Returns true if no other node could hold the addresses.
    pub const fn is_single_node(&self) -> bool {
        matches!(self.hold_source, HoldSource::SingleNode(_))
    }

    /// Returns the Kubernetes Leases if the holds are based on them.
    #[cfg(feature = "kubernetes")]
    pub fn leases(&mut self) -> Option<&mut KubernetesLeases> {
        match &mut self.hold_source {
            HoldSource::Lease(leases) => Some(leases),
            _ => None,
        }
    }

    /// Handles an event that concerns one address.
    pub fn handle_event(&mut self, now: Instant, address: IpAddr, event: AddressEvent) {
        self.update_address(now, address, Some(event));
    }

    /// Handles an event that concerns all addresses, including those that are added later.
    pub fn handle_event_for_all(&mut self, now: Instant, event: AddressEvent) {
        self.events_for_all
            .retain(|known| std::mem::discriminant(known) != std::mem::discriminant(&event));
        self.events_for_all.push(event);
        self.update_addresses(now, |_| event);
    }

    /// Passes an event to each address.
    fn update_addresses(&mut self, now: Instant, event: impl Fn(IpAddr) -> AddressEvent) {
        for (address, local) in &mut self.addresses {
            local.handle_event(now, event(*address));
        }
        self.next_review = now;
    }

    /// Updates how well the services behind the addresses work on this node. `fitness` returns the
    /// two values of [`AddressEvent::ServiceFitness`].
    pub fn set_service_fitness(
        &mut self,
        now: Instant,
        fitness: impl Fn(IpAddr) -> (Fitness, Fitness),
    ) {
        self.update_addresses(now, |address| {
            let (as_holder, as_candidate) = fitness(address);
            AddressEvent::ServiceFitness { as_holder, as_candidate }
        });
    }

    pub fn on_keeper_report(&mut self, now: Instant, address: IpAddr, report: KeeperReport) {
        if let KeeperReport::Claimed { mac } = report {
            let may_be_member = self.hold_source.may_have_unknown_holder(now, address);
            self.handle_event(now, address, AddressEvent::Answered { mac, may_be_member });
            if self.duplicate_mac() == Some(mac)
                && self.held_since(address).is_some()
                && let Some(holds) = self.holds()
            {
                holds.doubt_own_holds(now + CLAIM_LIFETIME);
            }
        }
        if let KeeperReport::Link { .. } | KeeperReport::Lan { .. } = report {
            self.next_hello = now;
        }
        if let KeeperReport::Link { up: false } = report
            && let Some(lan) = self.addresses.get(&address).and_then(|local| local.lan)
        {
            self.lan_contacts.on_link_down(lan);
        }
        self.handle_event(now, address, AddressEvent::KeeperReport(report));
    }

    /// Handles a hello from the network of a shared address. Any machine can have sent it.
    pub fn on_hello(&mut self, now: Instant, lan: u32, hello: LanHello) {
        if let HoldSource::Members(holds) = &self.hold_source {
            let peers = holds.active_peers(now).map(|(id, info)| (id, info.run));
            if self.lan_contacts.on_hello(now, lan, hello, holds.identity().0, peers) {
                // Otherwise this node could get an address and count as cut off until the next check.
                self.next_hello = now;
            }
        }
    }

    /// Says hello in the networks of the addresses, and updates whether this node hears the others
    /// there. Returns when it is due again.
    fn check_lans(&mut self, now: Instant) -> Option<Instant> {
        let HoldSource::Members(holds) = &self.hold_source else { return None };
        if now < self.next_hello {
            return Some(self.next_hello);
        }
        let lans: BTreeSet<u32> = self.addresses.values().filter_map(|local| local.lan).collect();
        self.next_hello = if lans.is_empty() { NEVER } else { now + HELLO_INTERVAL };
        self.lan_contacts.keep_only(&lans);
        let (me, run) = holds.identity();
        let hellos = lans.iter().map(|lan| {
            NodeAction::SayHello(*lan, self.lan_contacts.make_hello(now, *lan, me, run))
        });
        self.actions.extend(hellos);
        for (address, local) in &mut self.addresses {
            let Some(lan) = local.lan else { continue };
            let others = list_lan_nodes(holds, &self.lan_contacts, now, lan, *address);
            let holder = holds.holder(now, *address).map(|holder| holder.node);
            let holder = holder.filter(|holder| holder != me);
            let contact = AddressEvent::LanContact {
                as_holder: self.lan_contacts.can_keep(now, lan, &others),
                as_candidate: self.lan_contacts.can_take(now, lan, &others, holder.as_ref()),
            };
            local.handle_event(now, contact);
        }
        self.next_review = now;
        Some(self.next_hello)
    }

    /// Returns the nodes that seem to be cut off in the network of the address: those that this one
    /// doesn't hear, or only this one if it hears none.
    pub fn unheard_nodes(&self, now: Instant, address: IpAddr) -> Vec<NodeId> {
        let Some(local) = self.addresses.get(&address).filter(|local| local.has_link) else {
            return Vec::new();
        };
        let (HoldSource::Members(holds), Some(lan)) = (&self.hold_source, local.lan) else {
            return Vec::new();
        };
        let others = list_lan_nodes(holds, &self.lan_contacts, now, lan, address);
        let (heard, unheard): (Vec<&LanNode>, Vec<&LanNode>) =
            others.iter().partition(|other| self.lan_contacts.hears(now, lan, other.id));
        if heard.is_empty() && !unheard.is_empty() {
            return vec![holds.identity().0.clone()];
        }
        unheard.into_iter().map(|other| other.id.clone()).collect()
    }

    /// Tells each address of a group how well this node could serve the others.
    fn update_groups(&mut self, now: Instant) {
        let configured =
            self.addresses.iter().filter(|(address, _)| !self.removed.contains(address));
        let members: Vec<(IpAddr, IpAddr, Fitness)> = configured
            .filter_map(|(address, local)| {
                local.fitness_in_group().map(|(group, fitness)| (group, *address, fitness))
            })
            .collect();
        for (group, address, _) in &members {
            let others = || members.iter().filter(|(of, other, _)| of == group && other != address);
            let worst = others()
                .map(|(_, other, fitness)| (*other, *fitness))
                .min_by_key(|(_, fitness)| *fitness)
                .filter(|(_, fitness)| *fitness < Fitness::Fit);
            let has_all = |info: &SenderInfo| {
                let is_able = |address| info.fitness_for(address) > Fitness::Barred;
                info.awake && is_able(*address) && others().all(|(_, other, _)| is_able(*other))
            };
            let can_move = worst.is_some()
                && matches!(&self.hold_source, HoldSource::Members(holds)
                    if holds.active_peers(now).any(|(_, info)| has_all(info)));
            let fitness = GroupFitness { worst, can_move };
            if let Some(local) = self.addresses.get_mut(address)
                && local.group_fitness != fitness
            {
                local.handle_event(now, AddressEvent::GroupChanged(fitness));
            }
        }
    }

    /// Replaces the addresses after the configuration has changed. An address that is no longer
    /// configured stays until its hold has ended.
    pub fn set_addresses(
        &mut self,
        now: Instant,
        configured: &[(AddressSettings, AddressPreference)],
    ) {
        for (settings, _) in configured {
            let new_address = || {
                let mut local = LocalAddress::new(*settings, now);
                for event in &self.events_for_all {
                    local.handle_event(now, *event);
                }
                Box::new(local)
            };
            let local = self.addresses.entry(settings.address).or_insert_with(new_address);
            local.configure(*settings);
        }
        let preferences: Vec<(IpAddr, AddressPreference)> = configured
            .iter()
            .map(|(settings, preference)| (settings.address, preference.clone()))
            .collect();
        self.has_groups = configured.iter().any(|(settings, _)| settings.group.is_some());
        self.next_review = now;
        self.removed = self.addresses.keys().copied().collect();
        for (address, _) in &preferences {
            self.removed.remove(address);
        }
        self.hold_source.set_addresses(now, &preferences);
    }

    /// Does what is due and returns the deadline for the next call.
    ///
    /// Actions of the hold source are events for the addresses, and some of theirs are news for the
    /// hold source. This repeats until there is no such news.
    pub fn tick(&mut self, now: Instant) -> Instant {
        if self.duplicate.take_if(|(_, until)| now >= *until).is_some() {
            self.handle_event_for_all(now, AddressEvent::OwnAddressClaimed(false));
        }
        self.can_get_holds = self.hold_source.can_get_holds(now);
        let next_lan_check = self.check_lans(now);
        loop {
            self.has_hold_news = false;
            let next_hold_tick = self.hold_source.tick(now);
            #[cfg(feature = "kubernetes")]
            if let Some(leases) = self.leases() {
                let requests = leases.take_requests().into_iter();
                let requests =
                    requests.map(|(lease, request)| NodeAction::RequestLease(lease, request));
                self.actions.extend(requests);
            }
            let hold_actions = self.hold_source.take_actions();
            hold_actions.into_iter().for_each(|action| self.run_hold_action(now, action));
            if self.has_groups {
                self.update_groups(now);
                self.next_review = now;
            }
            let mut due = std::mem::take(&mut self.waiting);
            if now >= self.next_review {
                self.next_review = NEVER;
                due = self.addresses.keys().copied().collect();
            }
            due.into_iter().for_each(|address| self.update_address(now, address, None));
            if !self.has_hold_news {
                let duplicate_until = self.duplicate.map(|(_, until)| until);
                return [next_lan_check, duplicate_until, Some(self.next_review)]
                    .into_iter()
                    .flatten()
                    .fold(next_hold_tick, Instant::min);
            }
        }
    }

    /// Passes an event to an address, or looks at it without one, and carries out what follows.
    fn update_address(&mut self, now: Instant, address: IpAddr, event: Option<AddressEvent>) {
        let Some(local) = self.addresses.get_mut(&address) else { return };
        if local.is_idle() {
            let held_until = self.hold_source.held_until(now, address);
            local.set_cluster_facts(now, held_until, self.can_get_holds);
        }
        let mut next = match event {
            Some(event) => local.handle_event(now, event),
            None => local.tick(now),
        };
        let is_removed = self.removed.contains(&address);
        if let Some(lost_at) = local.lost_at
            && (is_removed || self.hold_source.is_held_elsewhere(address, lost_at))
        {
            next = local.handle_event(now, AddressEvent::GoneForGood);
        }
        self.next_review = next.into_iter().fold(self.next_review, Instant::min);
        for action in local.take_actions() {
            self.actions.push(match action {
                AddressAction::OrderKeeper(order) => NodeAction::OrderKeeper(address, order),
                AddressAction::Serve(serve) => NodeAction::Serve(address, serve),
                AddressAction::RunHook(hook, hold) => NodeAction::RunHook(address, hook, hold),
                AddressAction::Log(event) => NodeAction::LogAddressEvent(address, event),
                AddressAction::SetFitness(fitness) => {
                    self.hold_source.set_fitness(now, address, fitness);
                    self.has_hold_news = true;
                    continue;
                }
                AddressAction::Removed(hold) => {
                    self.hold_source.on_address_removed(now, address, hold);
                    self.has_hold_news = true;
                    continue;
                }
            });
        }
        if is_removed && local.is_idle() {
            self.addresses.remove(&address);
            self.removed.remove(&address);
        } else if local.is_unconfirmed() || local.lost_at.is_some() {
            self.waiting.insert(address);
        }
    }

    fn run_hold_action(&mut self, now: Instant, action: HoldAction) {
        match action {
            HoldAction::Hold { address, hold } => {
                self.handle_event(now, address, AddressEvent::Hold(hold))
            }
            HoldAction::Release { address, hold, reason } => {
                self.actions
                    .push(NodeAction::LogHoldEvent(HoldEvent::Releasing { address, reason }));
                self.handle_event(now, address, AddressEvent::Release(hold));
            }
            HoldAction::SavePromises(promises) => {
                self.actions.push(NodeAction::SavePromises(promises))
            }
            HoldAction::Send { to, message } => self.actions.push(NodeAction::Send(to, message)),
            HoldAction::Log(event) => self.actions.push(NodeAction::LogHoldEvent(event)),
        }
    }

    /// Returns what the node has to do, in order.
    pub fn take_actions(&mut self) -> Vec<NodeAction> {
        std::mem::take(&mut self.actions)
    }

    pub fn addresses(&self) -> impl Iterator<Item = (&IpAddr, &LocalAddress)> {
        self.addresses.iter().map(|(address, local)| (address, &**local))
    }

    pub fn address(&self, address: IpAddr) -> Option<&LocalAddress> {
        self.addresses.get(&address).map(Box::as_ref)
    }

    /// Returns the time at which this node got the address, if it holds it.
    pub fn held_since(&self, address: IpAddr) -> Option<Instant> {
        self.addresses.get(&address)?.held_since
    }

    /// Returns the last known holder of the address, which may be this node.
    pub fn holder(&self, now: Instant, address: IpAddr) -> Option<Holder> {
        self.hold_source.holder(now, address)
    }

    /// Returns true if this node has promised the address to a node. That node may hold it although
    /// it hasn't sent a heartbeat as its holder yet.
    pub fn is_promised(&self, now: Instant, address: IpAddr) -> bool {
        matches!(&self.hold_source, HoldSource::Members(holds) if holds.promised_until(now, address).is_some())
    }

    /// On a new holder: returns the node that held the address before, and until when, as far as
    /// this node received its heartbeats.
    pub fn previous_holder(&self, address: IpAddr) -> Option<(NodeId, Instant)> {
        match &self.hold_source {
            HoldSource::Members(holds) => holds.previous_holder(address),
            _ => None,
        }
    }

    /// Returns true if this node has so many addresses that it takes no more of Services.
    pub fn is_full(&self) -> bool {
        matches!(&self.hold_source, HoldSource::Members(holds) if holds.is_full())
    }

    /// Returns true if no address is held or being released.
    pub fn is_idle(&self) -> bool {
        self.addresses.values().all(|local| local.is_idle())
    }
}

/// Returns the other nodes that could have the address in this network: those whose link is up, and
/// any that this node hears there.
fn list_lan_nodes<'a>(
    holds: &'a QuorumHolds,
    contacts: &LanContacts,
    now: Instant,
    lan: u32,
    address: IpAddr,
) -> Vec<LanNode<'a>> {
    let peers = holds.active_peers(now).filter_map(|(id, info)| {
        let fitness = info.fitness_for(address);
        let is_there = fitness > Fitness::Broken || contacts.hears(now, lan, id);
        is_there.then_some(LanNode { id, is_fit: fitness == Fitness::Fit })
    });
    peers.collect()
}

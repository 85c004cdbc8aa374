//! Decides which Service gets which address, and what to write to the API server. Pure.
//!
//! A Service keeps its address. The address is stored in the Service's status, so it is neither
//! lost nor given to two Services if all nodes restart.
//!
//! Other controllers may replace the status by addresses of machines, or clear it. So it only
//! counts if kube-vip may give these addresses. Otherwise the Service keeps the address from the
//! previous plan.

#[cfg(test)]
mod tests;

use super::{AddressPools, KubernetesService, LocalPods, Refusal};
use kube_vip_config::{AddressRange, Pool, ServiceClasses};
use kube_vip_spread::{MAX_SPREAD_VIPS, SpreadPort};
use kube_vip_status::Obstacle;
use kube_vip_sys::clock::Instant;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;
use std::net::IpAddr;

/// Maximum number of addresses for Services, however many nodes there are: two for each of the 10,000
/// Services that Kubernetes supports (sig-scalability, `thresholds.md`).
pub const MAX_SERVICE_ADDRESSES: usize = 20_000;

/// Maximum number of those that all nodes with a Pod serve. The control plane may need two more.
const MAX_SPREAD_SERVICES: usize = MAX_SPREAD_VIPS - 2;

/// Everything that the plan depends on.
#[derive(Clone, Debug, Default)]
pub struct ServiceInventory {
    /// The Services, with keys like `namespace/name`.
    pub services: BTreeMap<String, KubernetesService>,
    /// Addresses of machines, and those that kube-vip uses for something else.
    pub taken: BTreeSet<IpAddr>,
    /// Further addresses that Nodes report. A Service that has one keeps it, but no other gets it.
    pub reported: BTreeSet<IpAddr>,
    /// Why other machines are a better choice for Services than this one.
    pub own_obstacle: Option<Obstacle>,
    /// Addresses that are given only if no others are left.
    pub last_choices: BTreeMap<IpAddr, LastChoice>,
    /// The configured ranges, with the names of their pools. No address outside of them is ever held.
    pub allowed: Vec<Pool>,
    pub classes: ServiceClasses,
    /// One Lease elects one holder for all Services, wherever their Pods are.
    pub has_one_holder: bool,
    /// The addresses of Services of other classes, which another load balancer serves.
    pub of_other_classes: BTreeSet<IpAddr>,
    pub pools: AddressPools,
    /// Services get no new addresses beyond this number, because the nodes couldn't hold them.
    pub capacity: usize,
    /// `None`: unknown.
    pub local_pods: Option<LocalPods>,
    /// If any node has a ready Pod for these addresses. Contains all for which none had one.
    pub has_pod: BTreeMap<IpAddr, bool>,
}

/// Why to give other addresses first. The smallest one is given first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LastChoice {
    /// A Service had it until then. Its clients may still use it.
    FreeSince(Instant),
    /// Another machine in the network uses it. This is known until a restart, because nothing
    /// checks an address that no Service has.
    InUse,
}

/// The addresses of each Service.
pub(crate) type AssignedAddresses = BTreeMap<String, Vec<IpAddr>>;

#[derive(Debug, Default)]
pub struct AllocationPlan {
    pub addresses: ServiceVips,
    /// At most one for each Service.
    pub updates: Vec<ServiceUpdate>,
    /// The addresses that each Service should have. Its status may not have them yet.
    pub assigned: AssignedAddresses,
}

/// A change that the allocating node should write to the API server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceUpdate {
    /// Set the addresses in a Service's status.
    SetStatus(String, Vec<IpAddr>),
    /// Report why a Service doesn't have the addresses that it should have.
    ReportRefusal(String, Refusal),
    /// Report that no node has a ready Pod of a Service with `externalTrafficPolicy: Local`, or
    /// that one has it again (true).
    ReportPod(String, bool),
    /// Report that the Service can't be deleted because a cloud provider doesn't respond.
    ReportDeletion(String),
    /// Report what works differently than the owner of the Service may expect.
    ReportLimits(String, Vec<ServiceLimit>),
}

/// Something that the Go program or MetalLB would do for a Service, and this program doesn't.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceLimit {
    IgnoredAnnotations(Vec<String>),
    /// It has `externalTrafficPolicy: Local`, but its VIP doesn't follow its Pods.
    HolderIgnoresPods,
}

impl ServiceUpdate {
    /// Returns the key of the Service.
    pub fn service(&self) -> &str {
        match self {
            Self::SetStatus(key, _)
            | Self::ReportRefusal(key, _)
            | Self::ReportPod(key, _)
            | Self::ReportLimits(key, _)
            | Self::ReportDeletion(key) => key,
        }
    }
}

/// The addresses that the nodes should hold.
pub type ServiceVips = BTreeMap<IpAddr, ServiceVip>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceVip {
    /// Why other nodes should have it.
    pub obstacle: Option<Obstacle>,
    /// The ports that all nodes with a Pod serve.
    pub spread: Vec<SpreadPort>,
}

/// Decides which addresses to hold and what to write.
pub(crate) fn plan_allocation(
    inventory: &ServiceInventory,
    previous: &AllocationPlan,
) -> AllocationPlan {
    let mut plan = AllocationPlan::default();
    let mut allocations =
        Allocations { inventory, services: BTreeMap::new(), free: BTreeMap::new() };
    let mut ours: Vec<_> = inventory
        .services
        .iter()
        .filter(|(_, service)| service.is_ours(&inventory.classes))
        .collect();
    // If two Services have the same address, the one that had it before the other keeps it. An
    // address that was chosen but isn't in a status yet counts less, and is kept in a second round.
    // New Services get what they request before others get any address. Otherwise the older one wins.
    ours.sort_by_cached_key(|&(key, service)| {
        let assigned = previous.assigned.get(key).into_iter().flatten();
        let rank = match assigned.copied().any(|ip| previous.addresses.contains_key(&ip)) {
            true => 0,
            false if !service.status_addresses().is_empty() => 1,
            false if service.requested_addresses().is_ok_and(|all| !all.is_empty()) => 2,
            false => 3,
        };
        (rank, &service.metadata.creation_timestamp)
    });
    let mut ours: Vec<_> = ours.into_iter().map(|(key, service)| (key, service, vec![])).collect();
    for is_first_round in [true, false] {
        for (key, service, kept) in &mut ours {
            let assigned = previous.assigned.get(*key).into_iter().flatten().copied();
            let assigned =
                assigned.filter(|ip| !is_first_round || previous.addresses.contains_key(ip));
            for address in service.status_addresses().into_iter().chain(assigned) {
                let is_allowed =
                    is_first_round || allocations.find_refusal(service, address).is_none();
                if !kept.contains(&address)
                    && is_allowed
                    && inventory.may_keep(address, previous)
                    && allocations.keep(service, address)
                {
                    kept.push(address);
                }
            }
        }
    }
    let mut spread = BTreeSet::new();
    for (key, service, kept) in ours {
        let in_status = service.status_addresses();
        // An address that was chosen a moment ago is held once its Service has it.
        let is_held = |address: &IpAddr| {
            in_status.contains(address) || previous.addresses.contains_key(address)
        };
        let held = || kept.iter().copied().filter(is_held).collect::<Vec<_>>();
        let (assigned, problem) = match allocations.choose_addresses(service, &kept) {
            Ok(addresses) => (addresses, None),
            Err(why) => (held(), Some(ServiceUpdate::ReportRefusal(key.clone(), why))),
        };
        let is_written = assigned == in_status;
        let needs_pod = service.needs_local_pod();
        let obstacle = match &inventory.local_pods {
            // Being where the Pods are counts more than a label.
            Some(pods) if needs_pod => pods.find_obstacle(key),
            _ => inventory.own_obstacle,
        };
        for address in if is_written { assigned.clone() } else { held() } {
            let entry = plan.addresses.entry(address).or_default();
            entry.obstacle = entry.obstacle.into_iter().chain(obstacle).min();
            // A node that doesn't know its Pods would drop its share of the clients.
            if needs_pod && inventory.local_pods.is_some() {
                spread.insert((&service.metadata.creation_timestamp, key, address));
            }
        }
        // An empty status clears one with our addresses first, because the clients would reach the
        // next Service that gets them. The next plan reports the reason.
        if !is_written && (!assigned.is_empty() || inventory.is_ours_to_clear(service)) {
            plan.updates.push(ServiceUpdate::SetStatus(key.clone(), assigned.clone()));
        } else if let Some(problem) = problem {
            plan.updates.push(problem);
        } else if needs_pod
            && let Some(has_pod) = assigned.iter().find_map(|ip| inventory.has_pod.get(ip))
        {
            plan.updates.push(ServiceUpdate::ReportPod(key.clone(), *has_pod));
        } else {
            let limits = inventory.list_limits(service);
            if !limits.is_empty() {
                plan.updates.push(ServiceUpdate::ReportLimits(key.clone(), limits));
            }
        }
        plan.assigned.insert(key.clone(), assigned);
    }
    // The oldest Services come first, so that a new one breaks no connections.
    let mut spread_count = 0;
    for (_, key, address) in spread {
        let ports = &mut plan.addresses.entry(address).or_default().spread;
        let is_new = ports.is_empty();
        if !is_new || spread_count < MAX_SPREAD_SERVICES {
            ports.extend(inventory.services[key].spread_ports());
            ports.sort_unstable();
            spread_count += usize::from(is_new && !ports.is_empty());
        }
    }
    let others = inventory.services.iter().filter(|(_, service)| !service.is_load_balancer());
    let to_clear = others.filter(|(_, service)| inventory.is_ours_to_clear(service));
    plan.updates.extend(to_clear.map(|(key, _)| ServiceUpdate::SetStatus(key.clone(), Vec::new())));
    let deleted = inventory.services.iter().filter(|(_, service)| {
        service.has_class(&inventory.classes) && service.waits_for_cleanup()
    });
    plan.updates.extend(deleted.map(|(key, _)| ServiceUpdate::ReportDeletion(key.clone())));
    plan
}

impl ServiceInventory {
    /// Derives [`Self::of_other_classes`] from the Services.
    pub(crate) fn update_other_classes(&mut self) {
        let balanced = self.services.values().filter(|service| service.is_load_balancer());
        let others = balanced.filter(|service| !service.has_class(&self.classes));
        self.of_other_classes = others.flat_map(KubernetesService::status_addresses).collect();
    }

    fn list_limits(&self, service: &KubernetesService) -> Vec<ServiceLimit> {
        let mut limits = Vec::new();
        if self.has_one_holder && service.needs_local_pod() {
            limits.push(ServiceLimit::HolderIgnoresPods);
        }

        let ignored = service.ignored_annotations();
        if !ignored.is_empty() {
            limits.push(ServiceLimit::IgnoredAnnotations(ignored));
        }
        limits
    }

    /// Returns true if kube-vip has written the status, judging by its addresses.
    fn is_ours_to_clear(&self, service: &KubernetesService) -> bool {
        let in_status = service.status_addresses();
        !in_status.is_empty()
            && in_status
                .iter()
                .all(|address| self.is_in_ranges(*address) && !self.taken.contains(address))
    }

    fn is_in_ranges(&self, address: IpAddr) -> bool {
        self.allowed.iter().any(|pool| pool.range.contains(address))
    }

    /// A kubelet may even take an address that its node holds for the node's own.
    fn may_keep(&self, address: IpAddr, previous: &AllocationPlan) -> bool {
        self.is_in_ranges(address)
            && (!self.taken.contains(&address) || previous.addresses.contains_key(&address))
    }

    fn is_used_otherwise(&self, address: IpAddr) -> bool {
        self.taken.contains(&address)
            || self.reported.contains(&address)
            || self.of_other_classes.contains(&address)
    }

    /// Checks that a Service can get an address that it doesn't have yet.
    fn check_allowed(&self, address: IpAddr) -> Result<(), Refusal> {
        if self.of_other_classes.contains(&address) {
            return Err(Refusal::OtherClass(address));
        }
        if self.is_used_otherwise(address) {
            return Err(Refusal::Reserved(address));
        }
        if !self.is_in_ranges(address) {
            return Err(Refusal::OutsideRanges(address));
        }
        Ok(())
    }

    /// Returns the ranges of the pool that a Service names. `None` if it names none.
    fn find_pool(&self, service: &KubernetesService) -> Result<Option<Vec<AddressRange>>, Refusal> {
        let Some(pool) = service.pool() else { return Ok(None) };
        let ranges = self.allowed.iter().filter(|allowed| allowed.name == pool);
        let ranges =
            ranges.map(|Pool { range, .. }| AddressRange { requested_only: false, ..*range });
        match ranges.collect::<Vec<_>>() {
            ranges if ranges.is_empty() => Err(Refusal::UnknownPool(pool.into())),
            ranges => Ok(Some(ranges)),
        }
    }

    /// Returns the ranges for Services of a namespace.
    fn ranges(&self, namespace: &str, is_ipv6: bool) -> Vec<AddressRange> {
        let all = || self.allowed.iter().map(|pool| &pool.range);
        let allowed = || all().filter(|range| range.first.is_ipv6() == is_ipv6);
        let pool = self.pools.ranges(namespace);
        let both: Vec<_> = pool
            .iter()
            .flat_map(|range| allowed().filter_map(|other| range.intersect(other)))
            .collect();
        if both.is_empty() { allowed().copied().collect() } else { both }
    }

    /// Returns true if the owners of both Services, or an administrator, allow that they share an
    /// address.
    fn can_share(&self, service: &KubernetesService, other: &KubernetesService) -> bool {
        let has_permission =
            |service: &KubernetesService| self.pools.allows_sharing(&service.metadata.namespace);
        (service.sharing_key().is_some() && service.sharing_key() == other.sharing_key())
            || (has_permission(service) && has_permission(other))
    }
}

/// The addresses given so far.
struct Allocations<'a> {
    inventory: &'a ServiceInventory,
    services: BTreeMap<IpAddr, Vec<&'a KubernetesService>>,
    /// For each list of ranges: the addresses in it, in the order in which they are given. Those
    /// at the beginning that are no longer free were removed.
    free: BTreeMap<Vec<AddressRange>, Peekable<AddressIterator<'a>>>,
}

type AddressIterator<'a> = Box<dyn Iterator<Item = IpAddr> + 'a>;

impl<'a> Allocations<'a> {
    /// Keeps an address that a Service already has. Returns false if it can't.
    ///
    /// It needs no permission to share the address any more. So nothing breaks if this can't be
    /// read for a while, or in a cluster that used another program before.
    fn keep(&mut self, service: &'a KubernetesService, address: IpAddr) -> bool {
        let can_keep = self.find_conflict(service, address).is_none();
        if can_keep {
            self.services.entry(address).or_default().push(service);
        }
        can_keep
    }

    /// Checks that the nodes can hold these addresses, too.
    fn check_room(&self, addresses: &[IpAddr]) -> Result<(), Refusal> {
        let new = addresses.iter().filter(|address| !self.services.contains_key(address)).count();
        let limit = self.inventory.capacity.min(MAX_SERVICE_ADDRESSES);
        if new == 0 || self.services.len() + new <= limit {
            return Ok(());
        }
        Err(Refusal::TooMany(limit))
    }

    /// Returns the addresses that a Service should have: those that it requests, and one for each
    /// other IP family. `kept`: what it has now.
    fn choose_addresses(
        &mut self,
        service: &'a KubernetesService,
        kept: &[IpAddr],
    ) -> Result<Vec<IpAddr>, Refusal> {
        let families = service.ip_families();
        let (mut chosen, pool) =
            (service.requested_addresses()?, self.inventory.find_pool(service)?);
        let is_in_pool =
            |ip: IpAddr| pool.as_ref().is_none_or(|all| all.iter().any(|it| it.contains(ip)));
        if let Some(address) = chosen.iter().find(|address| !is_in_pool(**address)) {
            return Err(Refusal::OutsidePool(*address));
        }
        let has_range = |ip: &IpAddr| {
            self.inventory.allowed.iter().any(|pool| pool.range.first.is_ipv6() == ip.is_ipv6())
        };
        if !service.requires_dual_stack() && chosen.iter().any(has_range) {
            chosen.retain(has_range);
        }
        for address in chosen.iter().filter(|address| !kept.contains(address)) {
            if !families.contains(&address.is_ipv6()) {
                return Err(Refusal::OtherFamily(*address));
            }
            // Services that share an address have it on a node already.
            if !self.services.contains_key(address) {
                self.inventory.check_allowed(*address)?;
            }
            if let Some(why) = self.find_refusal(service, *address) {
                return Err(why);
            }
        }
        let mut missing = None;
        for is_ipv6 in families {
            let is_in_family = |address: &&IpAddr| address.is_ipv6() == is_ipv6;
            if chosen.iter().any(|address| is_in_family(&address)) {
                continue;
            }
            match kept.iter().filter(is_in_family).find(|address| is_in_pool(**address)) {
                Some(address) => chosen.push(*address),
                None => match self.find_free(service, is_ipv6, pool.as_deref()) {
                    Ok(address) => chosen.push(address),
                    Err(why) => missing = Some(why),
                },
            }
        }
        if let Some(why) = missing
            && (chosen.is_empty() || service.requires_dual_stack())
        {
            return Err(why);
        }
        self.check_room(&chosen)?;
        for address in chosen.iter().filter(|address| !kept.contains(address)) {
            self.services.entry(*address).or_default().push(service);
        }
        Ok(chosen)
    }

    /// Returns an address for a new Service. If it can share the address of another one, it does.
    fn find_free(
        &mut self,
        service: &KubernetesService,
        is_ipv6: bool,
        pool: Option<&[AddressRange]>,
    ) -> Result<IpAddr, Refusal> {
        let (inventory, services) = (self.inventory, &self.services);
        let mut ranges =
            pool.map_or_else(|| inventory.ranges(&service.metadata.namespace, is_ipv6), Vec::from);
        ranges.retain(|range| range.first.is_ipv6() == is_ipv6);
        let wants_to_share = service.sharing_key().is_some()
            || inventory.pools.allows_sharing(&service.metadata.namespace);
        let has_automatic = ranges.iter().any(|range| !range.requested_only);
        let can_join = |(address, others): &(&IpAddr, &Vec<&KubernetesService>)| {
            ranges
                .iter()
                .any(|range| range.contains(**address) && (!range.requested_only || !has_automatic))
                && others.iter().all(|other| inventory.can_share(service, other))
                && self.find_conflict(service, **address).is_none()
        };
        if let Some((address, _)) = services.iter().filter(|_| wants_to_share).find(can_join) {
            return Ok(*address);
        }
        if ranges.is_empty() {
            return Err(Refusal::NoRange { is_ipv6 });
        }
        if !has_automatic {
            return Err(Refusal::NotRequested);
        }
        let free = self.free.entry(ranges).or_insert_with_key(|ranges| {
            let mut last: Vec<_> =
                inventory.last_choices.iter().map(|(address, why)| (*why, *address)).collect();
            last.sort_unstable();
            let last = last.into_iter().map(|(_, address)| address);
            let (all, in_ranges) = (ranges.clone(), ranges.clone());
            let first = all
                .into_iter()
                .flat_map(AddressRange::addresses)
                .filter(|address| !inventory.last_choices.contains_key(address));
            let last = last.filter(move |ip| {
                in_ranges.iter().any(|range| range.contains(*ip) && !range.requested_only)
            });
            let all = first.chain(last).filter(|address| !inventory.is_used_otherwise(*address));
            let all: AddressIterator<'a> = Box::new(all);
            all.peekable()
        });
        while free.next_if(|address| self.services.contains_key(address)).is_some() {}
        free.peek().copied().ok_or(Refusal::NoneFree { is_ipv6 })
    }

    /// Returns why this Service can't get an address that others have, or `None` if it can.
    fn find_refusal(&self, service: &KubernetesService, address: IpAddr) -> Option<Refusal> {
        // Its ports and Pods must not affect an address that other people use.
        let stranger = self.services.get(&address).into_iter().flatten().find(|other| {
            service.metadata.namespace != other.metadata.namespace
                && !self.inventory.can_share(service, other)
        });
        stranger
            .map(|other| Refusal::OtherNamespace(address, other.key()))
            .or_else(|| self.find_conflict(service, address))
    }

    /// Returns why this Service can't use the same address as those that have it, or `None` if it
    /// can.
    fn find_conflict(&self, service: &KubernetesService, address: IpAddr) -> Option<Refusal> {
        self.services.get(&address)?.iter().find_map(|other| {
            if let Some(port) = service.ports().iter().find(|port| other.ports().contains(port)) {
                let port = format!("{}/{}", port.port, port.protocol);
                return Some(Refusal::SamePort(address, other.key(), port));
            }
            // The address can only be where the Pods of one of them are.
            let conflicts = service.needs_local_pod()
                && other.needs_local_pod()
                && !service.has_same_pods(other);
            conflicts.then(|| Refusal::OtherPods(address, other.key()))
        })
    }
}

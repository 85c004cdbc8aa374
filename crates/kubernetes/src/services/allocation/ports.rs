//! Decides at which ports each VIP answers. Pure.
//!
//! All ports are in one list for the keeper, and in one table of the kernel. The limits keep these small
//! enough to work, whatever a Service asks for. The oldest Services get their ports first, so that a new
//! one takes nothing from them.

use super::{AllocationPlan, ServiceInventory, ServiceLimit};
use crate::services::KubernetesService;
use kube_vip_common::open_port::OpenPort;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Maximum number of ports of the Services that have one VIP. Kubernetes has fewer NodePorts.
pub(crate) const MAX_VIP_PORTS: usize = 4096;
/// Each VIP gets this many ports, however many the others have.
pub(crate) const ASSURED_PORTS: usize = 10;
/// Maximum number of ports beyond the assured ones, at all VIPs together.
pub(crate) const MAX_FURTHER_PORTS: usize = 50_000;
/// Maximum number of ports that one Service opens by its `externalIPs`, at all of them together.
pub(crate) const MAX_EXTERNAL_PORTS: usize = 1000;
/// Like [`MAX_EXTERNAL_PORTS`], for all Services together.
pub(crate) const MAX_ALL_EXTERNAL_PORTS: usize = 10_000;
/// Maximum number of rules for the source ranges of all Services. A stranger's packet passes all of
/// them, and each change writes all anew.
const MAX_RANGE_RULES: usize = 1000;

/// Opens the ports of all Services that have a held VIP. Some name it in their `externalIPs`, or have
/// got it from another controller. Returns the keys of those that have reached a limit.
pub(super) fn open_ports<'a>(
    inventory: &'a ServiceInventory,
    plan: &mut AllocationPlan,
) -> BTreeMap<&'a str, ServiceLimit> {
    let mut by_age = Vec::from_iter(&inventory.services);
    by_age.sort_by_key(|(_, service)| &service.metadata.creation_timestamp);

    let mut budget = PortBudget::new();
    let mut limits = BTreeMap::new();
    for (key, service) in by_age {
        let own: BTreeSet<IpAddr> =
            plan.assigned_to(key).chain(service.status_addresses()).collect();
        let external = BTreeSet::from_iter(service.external_addresses());

        for &vip in &own {
            let Some(held) = plan.vips.get_mut(&vip) else { continue };
            let Grant { mut ports, is_complete } = budget.grant_own(service, vip);
            // kube-proxy admits everybody at `externalIPs`.
            if !external.contains(&vip) {
                ports = budget.limit_clients(service, vip, ports);
            }

            held.ports.extend(ports);
            if !is_complete {
                limits.insert(key.as_str(), ServiceLimit::TooManyPorts);
            }
        }

        // An address counts before it is held. Otherwise the Service that gets it would use up the room.
        let mut room = MAX_EXTERNAL_PORTS.min(budget.external_left);
        for &vip in external.difference(&own).filter(|vip| inventory.is_in_ranges(**vip)) {
            let Grant { ports, is_complete } = budget.grant(service, vip, room);
            room -= ports.len();
            budget.external_left -= ports.len();

            let Some(held) = plan.vips.get_mut(&vip) else { continue };
            held.ports.extend(ports);
            if !is_complete {
                limits.entry(key.as_str()).or_insert(ServiceLimit::TooManyExternalPorts);
            }
        }
    }
    limits
}

/// What older Services have left.
struct PortBudget {
    /// The ports that some Service has. A later one can't open them to further clients.
    taken: BTreeSet<(IpAddr, OpenPort)>,
    /// How many ports the Services of each VIP have, without those from `externalIPs`.
    own_counts: BTreeMap<IpAddr, usize>,
    further_left: usize,
    external_left: usize,
    rules_left: usize,
}

/// The ports that a Service gets at one VIP.
struct Grant {
    ports: Vec<OpenPort>,
    /// False if a limit leaves some closed.
    is_complete: bool,
}

impl PortBudget {
    const fn new() -> Self {
        Self {
            taken: BTreeSet::new(),
            own_counts: BTreeMap::new(),
            further_left: MAX_FURTHER_PORTS,
            external_left: MAX_ALL_EXTERNAL_PORTS,
            rules_left: MAX_RANGE_RULES,
        }
    }

    /// Gives a Service the first of its ports at `vip`, as many as there is `room` for.
    fn grant(&mut self, service: &KubernetesService, vip: IpAddr, room: usize) -> Grant {
        let mut wanted = service.served_ports().filter(|port| !self.taken.contains(&(vip, *port)));
        let ports: Vec<OpenPort> = wanted.by_ref().take(room).collect();
        let is_complete = wanted.next().is_none();
        drop(wanted);

        self.taken.extend(ports.iter().map(|port| (vip, *port)));
        Grant { ports, is_complete }
    }

    fn grant_own(&mut self, service: &KubernetesService, vip: IpAddr) -> Grant {
        let count = self.own_counts.get(&vip).copied().unwrap_or(0);
        let assured = ASSURED_PORTS.saturating_sub(count);
        let room = (assured + self.further_left).min(MAX_VIP_PORTS - count);

        let grant = self.grant(service, vip, room);
        self.own_counts.insert(vip, count + grant.ports.len());
        self.further_left -= grant.ports.len().saturating_sub(assured);
        grant
    }

    /// Returns each of the `ports` once for each source range of its Service, which takes a rule. If too
    /// few are left, only kube-proxy checks the clients.
    fn limit_clients(
        &mut self,
        service: &KubernetesService,
        vip: IpAddr,
        ports: Vec<OpenPort>,
    ) -> Vec<OpenPort> {
        let ranges = service.source_ranges(vip);
        let rule_count = ranges.len() * ports.len();
        if rule_count == 0 || rule_count > self.rules_left {
            return ports;
        }

        self.rules_left -= rule_count;
        let for_each_range = |port: OpenPort| {
            ranges.iter().map(move |&range| OpenPort { clients: Some(range), ..port })
        };
        ports.into_iter().flat_map(for_each_range).collect()
    }
}

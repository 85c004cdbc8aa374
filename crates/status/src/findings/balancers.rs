//! The findings about load balancers and their backends.

use super::{List, Severity, is_cut_off};
use crate::cordons::CordonOrder;
use crate::explanation::{Explanation, format_elapsed, join_few};
use crate::machine::Absence;
use crate::{BackendStatus, BalancerStatus, MachineStatus, NodeStatus, Obstacle};
use kube_vip_holds::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// A shorter wait for a place is what `maxConnections` is for.
const LONG_WAIT_SECS: u64 = 2;

impl List<'_> {
    /// Adds the load balancers whose backends get clients although they all fail their checks.
    pub(super) fn add_last_resorts(&mut self) {
        let status = self.status;
        let mut all: BTreeMap<&String, Vec<&NodeId>> = BTreeMap::new();
        for machine in status.machines().filter(|machine| !is_cut_off(status, machine)) {
            for balancer in machine.balancers.iter().filter(|balancer| balancer.is_last_resort) {
                all.entry(&balancer.name).or_default().push(&machine.id);
            }
        }

        for (balancer, nodes) in all {
            let fact = format!(
                "all backends of {balancer} fail their DNS check on {}, and get the clients anyway",
                join_few(&nodes)
            );
            let advice = "Perhaps only local names resolve. Check the Internet connection, and that the backends run";
            self.add(Severity::Warning, &nodes, Explanation::new(fact).with_advice(advice));
        }
    }

    /// Adds each dead backend once, with the error of the first node that reports it.
    pub(super) fn add_dead_backends(&mut self) {
        let status = self.status;
        let mut all = BTreeMap::new();
        for machine in status.machines().filter(|machine| !is_cut_off(status, machine)) {
            for balancer in &machine.balancers {
                // A load balancer without any working backend usually has a finding of its own.
                let mut causes = status.vips.iter().filter_map(|vip| machine.cause(vip.address));
                let is_covered = causes.any(|cause| {
                    cause.obstacle == Obstacle::NoBackend
                        && cause.balancer() == Some(&balancer.name)
                });
                if is_covered {
                    continue;
                }

                for backend in &balancer.backends {
                    if backend.is_failing() && !is_on_lost_peer(status, backend) {
                        let key = (&balancer.name, backend.to_string());
                        let (_, nodes) = all.entry(key).or_insert((&backend.why, Vec::new()));
                        nodes.push(&machine.id);
                    }
                }
            }
        }

        let checking = status.machines().filter(|machine| !machine.balancers.is_empty()).count();
        for ((balancer, backend), (why, nodes)) in all {
            let mut fact = format!("the backend {backend} of {balancer} is down");
            if nodes.len() < checking {
                fact += &format!(", as seen from {}", join_few(&nodes));
            }
            let text = Explanation { fact, detail: why.clone(), advice: None }
                .with_advice("Start or repair it, or remove it from `backends`");
            self.add(Severity::Warning, &nodes, text);
        }
    }

    pub(super) fn add_full_balancers(&mut self) {
        for machine in self.status.machines() {
            for balancer in machine.balancers.iter().filter(|balancer| balancer.is_dropping) {
                let name = &balancer.name;
                let fact = format!("all backends of {name} are full, so new clients get no answer");
                let advice = "Raise `maxConnections`, or lower `idleTimeout`";
                self.add(Severity::Warning, &[], Explanation::new(fact).with_advice(advice));
            }
        }
    }

    pub(super) fn add_waiting_clients(&mut self) {
        for machine in self.status.machines() {
            for BalancerStatus { name, waiting, waited_secs, .. } in &machine.balancers {
                if *waited_secs < LONG_WAIT_SECS {
                    continue;
                }

                let fact = format!("clients of {name} wait for a place on {}", machine.id);
                let time = format_elapsed(waited_secs.saturating_mul(1000));
                let text = Explanation::new(fact)
                    .with_detail(format!("{waiting} now, for {time} or more"))
                    .with_advice("Raise `maxConnections`, or add a backend");
                self.add(Severity::Warning, &[&machine.id], text);
            }
        }
    }

    /// Adds a note for each cordoned backend, and warns of nodes that still give it clients.
    pub(super) fn add_backend_cordons(&mut self) {
        let status = self.status;
        let balancers = status.machines().flat_map(|machine| &machine.balancers);
        let backends = balancers.flat_map(|balancer| &balancer.backends);
        let applied: BTreeSet<_> = backends.flat_map(|backend| &backend.cordons).collect();

        let is_outdated = |machine: &&MachineStatus| {
            let lacks_feature =
                machine.facts.as_ref().is_some_and(|facts| !facts.knows_backend_cordons);
            lacks_feature && !machine.balancers.is_empty()
        };
        let outdated: Vec<&NodeId> =
            status.machines().filter(is_outdated).map(|machine| &machine.id).collect();
        if !applied.is_empty() && !outdated.is_empty() {
            let fact = format!(
                "the kube-vip on {} is too old to spare cordoned backends",
                join_few(&outdated)
            );
            let advice = "Upgrade it, or give these backends `weight: 0`";
            self.add(Severity::Warning, &outdated, Explanation::new(fact).with_advice(advice));
        }

        for CordonOrder { backend, node, at, .. } in &status.backend_cordons {
            let age = format_elapsed(status.at.saturating_sub(*at).saturating_mul(1000));
            let mut fact = format!("the backend {backend} was cordoned on {node}, {age} ago");
            if !applied.contains(backend) {
                fact += ", and no load balancer has it any more";
            }
            let advice = format!("`sudo kube-vip uncordon --backend {backend}` lifts that");
            self.add(Severity::Note, &[], Explanation::new(fact).with_advice(advice));
        }
    }
}

/// Returns true if a backend has the address of a peer whose whole machine doesn't answer.
fn is_on_lost_peer(status: &NodeStatus, backend: &BackendStatus) -> bool {
    let Some(address) = backend.address else { return false };
    status.peers.iter().any(|peer| {
        peer.address.ip() == address.ip()
            && !peer.is_running
            && peer.absence() == Absence::Unreachable
    })
}

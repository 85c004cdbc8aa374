//! Lowers the bid for a VIP whose load balancer has no working backend here, but on another node. Pure.
//!
//! If a backend fails or recovers, the nodes notice that one after another. So a VIP only leaves when the
//! difference has outlasted the time in which the others would follow.

use super::Scope;
use kube_vip_config::HealthCheck;
use kube_vip_holds::{Instant, NodeId};
use kube_vip_status::NodeFacts;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// How long a busy node may need to pass on the result of a check.
const NEWS_DELAY: Duration = Duration::from_secs(1);

/// A load balancer of a VIP whose backends all fail their checks on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DeadPool {
    pub vip: IpAddr,
    pub balancer: String,
    /// See [`patience_for`].
    pub patience: Duration,
}

/// Returns how much later than this node another one may notice the same change of a backend.
pub(crate) fn patience_for(check: &HealthCheck) -> Duration {
    let checks_until_change = check.rise.max(check.fall);
    // Each pause between two checks is up to 10 % longer or shorter, so two nodes differ by a fifth.
    let jitter = check.interval * checks_until_change / 5;
    check.interval * 2 + check.timeout + jitter + NEWS_DELAY
}

#[derive(Default)]
pub(super) struct BackendComparison {
    pub dead_pools: Vec<DeadPool>,
    /// The VIPs for which a peer is better off.
    disadvantages: BTreeMap<IpAddr, Disadvantage>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Disadvantage {
    /// Until then the disadvantage only keeps this node from taking the VIP.
    RecentUntil(Instant),
    Lasting,
}

impl BackendComparison {
    /// Returns true if no pool is dead, and no VIP is still marked as better served by a peer.
    pub(super) fn is_idle(&self) -> bool {
        self.dead_pools.is_empty() && self.disadvantages.is_empty()
    }

    /// Recalculates which VIPs a peer would serve better than this node: all backends of one of the
    /// VIP's load balancers fail here, but not on the peer.
    ///
    /// Returns the VIPs whose [`Disadvantage`] has begun, changed or ended.
    pub(super) fn update(
        &mut self,
        peers: &BTreeMap<NodeId, Arc<NodeFacts>>,
        now: Instant,
    ) -> Vec<IpAddr> {
        let old = std::mem::take(&mut self.disadvantages);
        for DeadPool { vip, balancer, patience } in &self.dead_pools {
            let works_elsewhere = peers
                .values()
                .any(|peer| peer.can_hold(*vip) && peer.working_balancers.contains(balancer));
            if !works_elsewhere {
                continue;
            }

            // A disadvantage only becomes lasting after `patience`, because the peer may simply not
            // have noticed the failure of the backends yet.
            let disadvantage = match old.get(vip) {
                None => Disadvantage::RecentUntil(now + *patience),
                Some(Disadvantage::RecentUntil(end)) if now < *end => {
                    Disadvantage::RecentUntil(*end)
                }
                Some(_) => Disadvantage::Lasting,
            };
            self.disadvantages.insert(*vip, disadvantage);
        }

        let vips = old.keys().chain(self.disadvantages.keys()).copied();
        vips.filter(|vip| old.get(vip) != self.disadvantages.get(vip)).collect()
    }

    /// Returns true if the VIP's lack of a working backend is an obstacle in `scope`. A recent
    /// disadvantage only keeps this node from taking the VIP. A lasting one also counts on a
    /// holder.
    pub(super) fn counts(&self, vip: IpAddr, scope: Scope) -> bool {
        match self.disadvantages.get(&vip) {
            None => false,
            Some(Disadvantage::RecentUntil(_)) => scope == Scope::Taking,
            Some(Disadvantage::Lasting) => true,
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let ends = self.disadvantages.values().filter_map(|disadvantage| match disadvantage {
            Disadvantage::RecentUntil(end) => Some(*end),
            Disadvantage::Lasting => None,
        });
        ends.min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_vip_status::Obstacle;

    #[test]
    fn a_vip_only_leaves_for_a_lasting_difference_to_a_node_that_could_take_it() {
        let vip = IpAddr::from([10, 0, 0, 9]);
        let dead = NodeFacts { holders: [(vip, None)].into(), ..NodeFacts::default() };
        let working = NodeFacts { working_balancers: ["web".into()].into(), ..dead.clone() };
        let cordoned =
            NodeFacts { obstacles: [(vip, Obstacle::Cordoned.into())].into(), ..working.clone() };

        let pool = DeadPool { vip, balancer: "web".into(), patience: Duration::from_secs(5) };
        let mut comparison = BackendComparison { dead_pools: vec![pool], ..Default::default() };
        for (second, peer, expected) in [
            (0, &working, Some(Scope::Taking)),
            (4, &dead, None),
            (9, &cordoned, None),
            (20, &working, Some(Scope::Taking)),
            (24, &working, Some(Scope::Taking)),
            (25, &working, Some(Scope::Always)),
            (26, &dead, None),
        ] {
            let peers = BTreeMap::from([(2.into(), Arc::new(peer.clone()))]);
            comparison.update(&peers, Instant::from_nanos(second * 1_000_000_000));

            let scope = [Scope::Always, Scope::Taking]
                .into_iter()
                .find(|scope| comparison.counts(vip, *scope));
            assert_eq!(scope, expected, "at {second} s");
            assert_eq!(comparison.next_deadline().is_some(), scope == Some(Scope::Taking));
        }
    }
}

//! Turns the times in which this node holds a VIP, but can't serve it, into entries of the history. Pure.

use crate::health::{Failure, Health};
use kube_vip_holds::Instant;
use kube_vip_status::history::{Event, OutageCause, collect, to_outage_ms};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The outages of each VIP that still last, each with its first cause.
#[derive(Default)]
pub(crate) struct Outages(BTreeMap<IpAddr, Vec<Failure>>);

impl Outages {
    /// Replaces the stored failures with `failing`, the current failures of the VIPs that this node
    /// holds. Returns a history event for the stored failures that have ended.
    pub(crate) fn update(
        &mut self,
        mut failing: BTreeMap<IpAddr, Vec<Failure>>,
        health: &Health,
        now: Instant,
    ) -> Vec<Event> {
        let mut ended = Vec::new();
        for (vip, failures) in std::mem::take(&mut self.0) {
            for earlier in failures {
                // Two failures of a VIP are the same outage if they concern the same load balancer,
                // or if both concern the whole VIP (`balancer` is `None`).
                let mut current = failing.get_mut(&vip).into_iter().flatten();
                if let Some(same) = current.find(|failure| failure.balancer == earlier.balancer) {
                    // The outage goes on. Overwrite the current failure with the earlier one, to
                    // keep the original cause and start time.
                    *same = earlier;
                    continue;
                }

                collect(&mut ended, to_event(vip, earlier, health, now));
            }
        }

        self.0 = failing;
        ended
    }

    pub(crate) fn current(&self, vip: IpAddr) -> Option<Vec<Failure>> {
        self.0.get(&vip).cloned()
    }

    /// Removes the VIP's current outages without recording them. They last until the VIP has a
    /// holder again, which records them.
    pub(crate) fn take(&mut self, vip: IpAddr) -> Vec<Failure> {
        self.0.remove(&vip).unwrap_or_default()
    }
}

/// Returns the event for a failure that ends `now` on this node.
pub(crate) fn to_event(vip: IpAddr, failure: Failure, health: &Health, now: Instant) -> Event {
    let last_refusal = health.last_refusal(&failure);
    let end = last_refusal.map_or(now, |end| end.min(now));
    Event::Outage {
        vips: vec![vip],
        outage_ms: to_outage_ms(end - failure.since),
        is_lower_bound: last_refusal.is_some(),
        cause: OutageCause::Failure(failure.cause),
        balancer: failure.balancer,
    }
}

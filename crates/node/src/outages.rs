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

                let outage_ms = to_outage_ms(health.end_of(&earlier, now) - earlier.since);
                let cause = OutageCause::Failure(earlier.cause);
                collect(&mut ended, Event::Outage { vips: vec![vip], cause, outage_ms });
            }
        }

        self.0 = failing;
        ended
    }

    /// Drops the VIP's current outages without recording them. The next holder includes them in its
    /// history entry for the move.
    pub(crate) fn forget(&mut self, vip: IpAddr) {
        self.0.remove(&vip);
    }
}

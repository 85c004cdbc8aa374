//! `singleNode`: no other node could hold the addresses, so this node holds them whenever it can.
//!
//! The holds still have deadlines, so that the keeper and the kernel remove the addresses if this
//! process hangs.

use kube_vip_holds::{Fitness, HoldAction, HoldGroup, HoldId};
use kube_vip_sys::clock::Instant;
use std::net::IpAddr;
use std::time::Duration;

/// No peer waits for the end of a hold, so it can be long. That saves wake-ups.
pub const SINGLE_NODE_HOLD_TIME: Duration = Duration::from_millis(2400);
pub const SINGLE_NODE_RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// The holds of a node without a cluster.
#[derive(Debug)]
pub struct SingleNodeHolds {
    holds: HoldGroup,
    renew_at: Instant,
    /// The kernel stops answering at the end of a hold.
    is_fenced: bool,
}

impl SingleNodeHolds {
    pub fn new(run: u64, addresses: impl IntoIterator<Item = IpAddr>, now: Instant) -> Self {
        Self { holds: HoldGroup::new(run, addresses), renew_at: now, is_fenced: false }
    }

    /// Replaces the addresses after the configuration has changed.
    pub fn set_addresses(&mut self, now: Instant, addresses: &[IpAddr]) {
        self.holds.set_addresses(addresses);
        self.renew_at = now;
    }

    /// Sets how well this node could serve the address. [`Fitness::Poor`] is enough to hold it,
    /// because no other node could serve it better.
    pub fn set_fitness(&mut self, now: Instant, address: IpAddr, fitness: Fitness) {
        self.holds.set_fitness(address, fitness);
        if fitness >= Fitness::Poor {
            self.renew_at = now;
        }
    }

    /// Sets whether the kernel stops answering at the end of a hold.
    pub fn set_fenced(&mut self, now: Instant, is_fenced: bool) {
        (self.is_fenced, self.renew_at) = (is_fenced, now);
    }

    /// Ends a hold. If this node can still hold the address, a new hold follows.
    pub fn on_address_removed(&mut self, now: Instant, address: IpAddr, hold: HoldId) {
        if self.holds.on_address_removed(address, hold) {
            self.renew_at = now;
        }
    }

    /// Renews the holds if that is due. Returns the deadline for the next call.
    pub fn tick(&mut self, now: Instant) -> Instant {
        if now >= self.renew_at {
            self.renew_at = now + SINGLE_NODE_RENEW_INTERVAL;
            self.holds.extend_holds(now, now + SINGLE_NODE_HOLD_TIME, self.is_fenced);
        }
        self.renew_at
    }

    /// Returns what has to be done, in order.
    pub fn take_actions(&mut self) -> Vec<HoldAction> {
        self.holds.take_actions()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_vip_holds::{Hold, ReleaseReason};

    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn at(ms: u64) -> Instant {
        Instant::from_nanos(ms * 1_000_000)
    }

    fn hold(number: u64) -> HoldId {
        HoldId { node: 0, run: 7, number }
    }

    fn hold_until(number: u64, until: u64) -> HoldAction {
        HoldAction::Hold {
            address: VIP,
            hold: Hold { id: hold(number), until: at(until), fenced: false },
        }
    }

    #[test]
    fn a_fit_node_holds_the_address_and_an_ended_hold_is_followed_by_a_new_one() {
        let mut holds = SingleNodeHolds::new(7, [VIP], at(0));
        let tick = |holds: &mut SingleNodeHolds, ms| {
            let next = holds.tick(at(ms));
            (holds.take_actions(), next)
        };
        assert_eq!(tick(&mut holds, 0), (vec![], at(1000)), "the fitness isn't known yet");
        holds.set_fitness(at(10), VIP, Fitness::Fit);
        assert_eq!(tick(&mut holds, 10), (vec![hold_until(1, 2410)], at(1010)));
        assert_eq!(tick(&mut holds, 500), (vec![], at(1010)));
        holds.set_fitness(at(1010), VIP, Fitness::Poor);
        assert_eq!(
            tick(&mut holds, 1010),
            (vec![hold_until(1, 3410)], at(2010)),
            "no other node could serve it better"
        );
        holds.on_address_removed(at(1500), VIP, hold(1));
        assert_eq!(tick(&mut holds, 1500), (vec![hold_until(2, 3900)], at(2500)));
        holds.on_address_removed(at(1600), VIP, hold(1));
        assert_eq!(tick(&mut holds, 1600), (vec![], at(2500)), "that hold had already ended");
        assert_eq!(
            tick(&mut holds, 4000),
            (vec![hold_until(3, 6400)], at(5000)),
            "the node slept for longer than its hold"
        );
    }

    #[test]
    fn an_address_is_released_once_and_held_again_only_after_its_removal() {
        let mut holds = SingleNodeHolds::new(7, [VIP], at(0));
        holds.set_fitness(at(0), VIP, Fitness::Fit);
        holds.tick(at(0));
        holds.take_actions();
        holds.set_fitness(at(10), VIP, Fitness::Barred);
        holds.set_fitness(at(11), VIP, Fitness::Broken);
        assert_eq!(
            holds.take_actions(),
            [HoldAction::Release { address: VIP, hold: hold(1), reason: ReleaseReason::NodeUnfit }]
        );
        holds.set_fitness(at(12), VIP, Fitness::Fit);
        holds.tick(at(12));
        assert_eq!(holds.take_actions(), [], "the address is still being released");
        holds.on_address_removed(at(13), VIP, hold(1));
        holds.tick(at(13));
        assert_eq!(holds.take_actions(), [hold_until(2, 2413)]);
        holds.set_addresses(at(20), &[]);
        holds.tick(at(20));
        assert_eq!(
            holds.take_actions(),
            [HoldAction::Release {
                address: VIP,
                hold: hold(2),
                reason: ReleaseReason::NotConfigured
            }]
        );
    }
}

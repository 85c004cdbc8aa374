//! The tests of the protocol. `scripts/simulate --holds` has the long runs.

mod calm;
mod departures;
mod hostile;
mod names;
mod pair;
mod races;
mod speed;
mod transient_faults;

use kube_vip_holds::Offer;
use kube_vip_holds_simulator::chaos::{Chaos, Plan};
use kube_vip_holds_simulator::explore::explore;
use kube_vip_holds_simulator::trials::{Size, cluster};
use kube_vip_holds_simulator::{FIRST, FIT, World};

const PREFERRED: Offer = Offer { preference: 1, ..FIT };

/// Returns a cluster in which node 0 is preferred, and holds the only VIP.
fn scene(size: Size) -> World {
    let mut world = cluster(1, size, 1, |node, _| Some(if node == 0 { PREFERRED } else { FIT }));
    assert_eq!(world.holder(FIRST), Some(0));
    world.tally = Default::default();
    world
}

#[test]
fn random_faults_break_no_rule() {
    for seed in 0..searches::size(10, 60) {
        assert_eq!(Chaos::run(seed, &Plan::default()).world.failure, None, "seed {seed}");
    }
}

/// In this world, a VIP of a group visits the target of an old handover while the group moves.
#[test]
fn a_detour_after_a_half_spent_handover_is_no_needless_move() {
    assert_eq!(Chaos::run(20270103001147, &Plan::default()).world.failure, None);
}

#[test]
fn no_order_of_messages_leads_to_split_brain() {
    for (ticks, faults) in [(0, 4), (1, 1), (2, 0)] {
        let explored = explore(ticks, faults).unwrap();
        assert!(explored.after_a_move > 0, "{ticks} ticks, {faults} faults: {explored:?}");
    }
}

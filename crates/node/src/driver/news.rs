//! Tells the peers and the history what has changed on this node, whether or not anybody looks.

use crate::Node;
use crate::context::sleep_roughly;
use crate::report::facts;
use kube_vip_cluster::peers::{PeerMessage, Route};
use kube_vip_holds::Reason;
use kube_vip_keeper::HoldSource;
use kube_vip_status::Obstacle;
use kube_vip_sys::runtime::{self, now};
use smol::future::FutureExt;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Changes within this time are passed on together.
const PAUSE: Duration = Duration::from_millis(100);
/// The facts about thousands of VIPs take a while to write and to read.
const PAUSE_PER_VIP: Duration = Duration::from_millis(2);
/// Some facts only change with the time, such as which peers were heard recently.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn keep_publishing(node: Rc<Node>) {
    loop {
        let changed = node.next_change();
        record_outages(&node);
        learn_holders(&node);
        publish_facts(&node);

        let earliest = now() + PAUSE + PAUSE_PER_VIP * node.inventory().vips.len() as u32;
        changed.or(sleep_roughly(IDLE_INTERVAL)).await;
        runtime::sleep_until(earliest).await;
    }
}

/// Sends this node's facts to all peers, if they have changed.
fn publish_facts(node: &Node) {
    if node.cluster().is_none() {
        return;
    }
    let facts = Arc::new(facts::collect(node));
    if node.published.borrow().as_ref() == Some(&facts) {
        return;
    }

    for peer in node.peers() {
        node.send(&peer.id, PeerMessage::Facts(facts.clone()), Route::Connection);
    }
    node.published.replace(Some(facts));
}

/// Tells the core which holders the voters name, if this node has no vote.
///
/// A node without a vote gets no bids, so it only knows the holders from the facts of the voters.
fn learn_holders(node: &Node) {
    let Some(cluster) = node.cluster() else { return };
    let members = cluster.consensus.members();
    if !members.others.contains(&node.me) {
        return;
    }

    let mut voters = node.core().peer_facts.clone();
    let peers = node.peers();
    voters.retain(|id, _| {
        members.has_vote(id) && peers.iter().any(|peer| peer.id == *id && peer.is_present)
    });

    for vip in node.inventory().vips.iter().filter(|vip| vip.source == HoldSource::Sessions) {
        let holder = voters
            .values()
            .filter_map(|facts| facts.holders.get(&vip.address())?.clone())
            .find(|id| *id != node.me);
        node.set_other_holder(vip.address(), holder);
    }
}

/// Tracks the outages in which this node holds a VIP but can't serve it, and adds those that have
/// just ended to the history.
pub(super) fn record_outages(node: &Node) {
    let mut outages = node.outages.borrow_mut();
    let mut failing = BTreeMap::new();
    for vip in &node.inventory().vips {
        let core = node.core();
        let Some(local) = core.vip(vip.address()) else { continue };
        let failures = facts::list_failures_of_hold(node, vip);
        let Some(failure) = failures.first() else { continue };

        let has_moved_to_fitter_node = local
            .hold
            .release
            .as_ref()
            .is_some_and(|release| release.reason == Reason::Fitter && release.to.is_some());
        // If the VIP has moved to a fitter node, leave the outage to that node, which records it
        // with the move. For that, this node must be able to report when the failure began, which
        // it doesn't know for a missing Pod or address.
        let knows_start = !matches!(failure.cause.obstacle, Obstacle::NoPod | Obstacle::NoAddress);
        if has_moved_to_fitter_node && knows_start {
            outages.forget(vip.address());
            continue;
        }

        let others_serve =
            node.spread().is_some_and(|spread| spread.has_open_server(vip.address()));
        if local.is_held() && !others_serve {
            failing.insert(vip.address(), failures);
        }
    }

    let ended = outages.update(failing, &node.health.borrow(), now());
    for event in ended {
        node.history.record(node, event);
    }
}

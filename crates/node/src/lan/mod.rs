//! Finds out if the nodes reach each other in the network of a shared address.
//!
//! Nodes may talk to each other over one interface and have shared addresses on another. If a switch
//! fails there, a holder loses its clients without noticing it. So the nodes also broadcast a
//! [`LanHello`] on that interface, once a second.

mod contacts; // which nodes this one hears, and what follows from that (pure)

use crate::address::{Address, AddressInput};
use crate::fitness::{Obstacle, Scope};
use crate::{Node, settings};
use contacts::{HELLO_INTERVAL, LanContacts, LanNode};
use kube_vip_cluster::peers::PeerView;
use kube_vip_common::gather::Gather;
use kube_vip_holds::NodeId;
use kube_vip_keeper::{LanHello, ToKeeper};
use kube_vip_sys::runtime::{self, Notify, now};
use log::warn;
use smol::future::FutureExt;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

#[derive(Default)]
pub struct Lan {
    contacts: RefCell<LanContacts>,
    /// Notified when a link or a contact has changed.
    pub changed: Notify,
}

/// Handles a hello, which any machine can have sent.
pub fn on_hello(node: &Node, lan: u32, hello: LanHello) {
    let peers = node.peers();
    let runs = peers.iter().filter_map(|peer| Some((&peer.id, peer.run?)));
    if node.lan.contacts.borrow_mut().on_hello(now(), lan, hello, &node.me, runs) {
        node.lan.changed.notify();
    }
}

/// Handles a flood of hellos, which any machine can cause.
pub fn on_hellos_lost(node: &Node) {
    node.lan.contacts.borrow_mut().on_hellos_lost(now());
}

/// Says hello in the networks of the addresses, and tells the core where this node is unheard.
pub async fn watch(node: Rc<Node>) {
    loop {
        let with_link = |address: &Address| address.lan.filter(|_| address.has_link());
        let lans: BTreeSet<u32> = node.core().addresses().filter_map(with_link).gather();
        node.lan.contacts.borrow_mut().keep_only(&lans);
        for &lan in &lans {
            let hello = node.lan.contacts.borrow().make_hello(now(), lan, &node.me, node.run);
            node.send_to_keeper(ToKeeper::SayHello { lan, hello });
        }
        let voters = list_voters(&node);
        let changes: Vec<_> = (node.core().addresses())
            .filter(|address| !address.is_leased())
            .map(|address| (address, judge(&node, &voters, address)))
            .filter(|(address, scope)| address.obstacles.get(&Obstacle::Unheard) != scope.as_ref())
            .map(|(address, scope)| {
                (address.settings.address, address.held_since().is_some(), scope)
            })
            .collect();
        if let Some((address, ..)) =
            changes.iter().find(|(_, is_held, it)| *is_held && *it == Some(Scope::Always))
        {
            warn!(
                "this node doesn't hear most others in the network of {address}: check its switch. \
                 The address moves if they hear each other"
            );
        }
        for (address, _, scope) in changes {
            node.handle_address(address, AddressInput::Obstacle(Obstacle::Unheard, scope));
        }
        match lans.is_empty() {
            true => node.lan.changed.wait().await,
            false => runtime::sleep(HELLO_INTERVAL).or(node.lan.changed.wait()).await,
        }
    }
}

/// Returns the nodes that seem to be cut off in the network of the address: those that this one
/// doesn't hear, or only this one if it hears none.
pub fn unheard_nodes(node: &Node, address: &Address) -> Vec<NodeId> {
    let Some(lan) = address.lan.filter(|_| address.has_link()) else { return Vec::new() };
    let (others, contacts) =
        (list_others(node, &list_voters(node), address), node.lan.contacts.borrow());
    let (heard, unheard): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|it| contacts.hears(now(), lan, &it.id));
    if heard.is_empty() && !unheard.is_empty() {
        return vec![node.me.clone()];
    }
    unheard.into_iter().map(|other| other.id).collect()
}

fn judge(node: &Node, voters: &[LanNode], address: &Address) -> Option<Scope> {
    let (lan, now, contacts) = (address.lan?, now(), node.lan.contacts.borrow());
    let others = list_others(node, voters, address);
    if !contacts.can_keep(now, lan, &others) {
        return Some(Scope::Always);
    }
    (!contacts.can_take(now, lan, &others, address.holder.0.as_ref())).then_some(Scope::Taking)
}

/// Returns the other voters that run and aren't witnesses.
fn list_voters(node: &Node) -> Vec<LanNode> {
    let (config, members) =
        (node.config(), node.cluster().map(|it| it.consensus.members()).unwrap_or_default());
    let is_witness =
        |id: &NodeId| settings::all_nodes(&config).any(|it| it.witness && it.id == id.as_str());
    let voters =
        node.peers().into_iter().filter(|peer| members.has_vote(&peer.id) && !is_witness(&peer.id));
    let to_node =
        |PeerView { id, present_since, .. }| Some(LanNode { id, present_since: present_since? });
    voters.filter_map(to_node).collect()
}

/// Returns those that could have the address. A node without a vote gets no bids, and counts all.
fn list_others(node: &Node, voters: &[LanNode], address: &Address) -> Vec<LanNode> {
    let core = node.core();
    let bidders = core.bidders(address.settings.address);
    let could_have =
        |it: &&LanNode| bidders.is_empty() || bidders.iter().any(|bidder| *bidder.node == it.id);
    voters.iter().filter(could_have).cloned().collect()
}

//! Which machines belong to the group, and which of them had an address first.

use super::addresses::Instance;
use crate::output::{Config, Node};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;

const STAYS: &str =
    "The address doesn't return to a machine that comes back. If it should, write `prefer: NODE`.";

/// Own addresses of a machine and of its neighbours, from one `vrrp_instance`.
pub struct Neighbours {
    pub machine: usize,
    pub own: Option<IpAddr>,
    pub peers: Vec<IpAddr>,
}

/// Lists the nodes, each with one address, and returns the node address of each machine.
///
/// A machine can have several addresses: one for each instance. Those of the first instance count.
pub fn list_nodes(
    all: &[Neighbours],
    names: &[Option<&str>],
    config: &mut Config,
) -> Vec<Option<IpAddr>> {
    let mut own: Vec<Option<IpAddr>> = vec![None; names.len()];
    let mut peers: Vec<Vec<IpAddr>> = vec![Vec::new(); names.len()];
    for neighbours in all {
        let (own, peers) = (&mut own[neighbours.machine], &mut peers[neighbours.machine]);
        let is_ipv4 = own.iter().chain(&*peers).next().map(IpAddr::is_ipv4);
        let fits = |address: &IpAddr| is_ipv4.is_none_or(|is_ipv4| address.is_ipv4() == is_ipv4);
        let is_same_network = own.is_none() || neighbours.own.is_none() || *own == neighbours.own;
        *own = own.or(neighbours.own.filter(fits));
        for peer in neighbours.peers.iter().filter(|peer| is_same_network && fits(peer)) {
            if Some(*peer) != *own && !peers.contains(peer) {
                peers.push(*peer);
            }
        }
    }
    // If a machine's file doesn't contain its node address, the files of the others may do.
    for n in 0..names.len() {
        let named_by_others =
            (0..names.len()).filter(|other| *other != n).flat_map(|other| &peers[other]);
        let missing: BTreeSet<_> = named_by_others
            .filter(|peer| !peers[n].contains(peer) && !own.contains(&Some(**peer)))
            .collect();
        if let (None, Some(address), 1) = (own[n], missing.first(), missing.len()) {
            own[n] = Some(**address);
        }
    }
    for (address, name) in own.iter().zip(names) {
        address.inspect(|address| config.add_node(*address, name.map(str::to_owned)));
    }
    peers.iter().flatten().for_each(|address| config.add_node(*address, None));
    let known = config.nodes.len();
    config.node_address_unknown =
        known > 0 && own.contains(&None) && known <= peers.iter().map(Vec::len).max().unwrap_or(0);
    own
}

/// Returns the priority of an instance, and true if it starts as the master.
fn read_rank(Instance { statement, .. }: &Instance<'_>) -> (u8, bool) {
    (
        statement.take_value("priority").unwrap_or(100),
        statement.take_word("state") == Some("MASTER"),
    )
}

/// Returns the nodes to which the addresses of a group returned, the best one first. `members` are its
/// instances among `all`.
pub fn read_preferred(
    members: &[&Instance<'_>],
    all: &[Instance<'_>],
    nodes: &[Node],
) -> Vec<IpAddr> {
    // The first instance of each machine speaks for its others.
    let mut sorted = members.to_vec();
    sorted.dedup_by_key(|instance| instance.machine);
    sorted.sort_by_key(|instance| Reverse(read_rank(instance)));
    let Some(best) = sorted.first() else { return Vec::new() };
    let (priority, is_master) = read_rank(best);
    // On the others, `nopreempt` has no effect: they don't take the address from a better one anyway.
    let stays = members
        .iter()
        .any(|one| one.machine == best.machine && one.statement.take("nopreempt").is_some());
    // Then this address belongs elsewhere.
    let has_better =
        all.iter().any(|other| other.machine == best.machine && read_rank(other).0 > priority);
    let known: Vec<_> = sorted.iter().filter_map(|instance| instance.own).collect();
    match (&sorted[..], &known[..], nodes) {
        // keepalived ignores it with `state MASTER`.
        _ if stays && is_master => best.statement.changed(STAYS),
        _ if stays => {}
        ([_, second, ..], ..) if read_rank(best) == read_rank(second) => {
            best.statement.changed(STAYS)
        }
        ([_, _, ..], [better @ .., _], _) if known.len() == sorted.len() => return better.to_vec(),
        ([_], [_], _) if is_master => return known,
        // Of two machines, the one that isn't the master by name or priority is the backup.
        ([_], [own], [a, b]) if priority <= 100 || has_better => {
            best.statement.changed("This machine seems to be the backup, so `prefer` names the other one. Convert both files together to be sure.");
            return vec![if *own == a.address { b.address } else { a.address }];
        }
        _ => best.statement.changed(STAYS),
    }
    Vec::new()
}

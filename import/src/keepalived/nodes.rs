//! Which machines belong to the group, and which of them had an address first.

use crate::output::Config;
use crate::source::Statement;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// What one machine's `vrrp_instance` says about an address.
#[derive(Debug)]
pub struct Candidate<'a> {
    /// The machine's own address, if it is known.
    pub own: Option<IpAddr>,
    pub priority: u8,
    pub is_master: bool,
    /// The same machine has a higher priority for other addresses, so this one belongs elsewhere.
    pub has_better: bool,
    pub nopreempt: Option<&'a Statement>,
    /// Where to explain what becomes of the priority.
    pub statement: &'a Statement,
}

/// Own addresses of a machine and of its neighbours, from one `vrrp_instance`.
#[derive(Debug)]
pub struct Neighbours<'a> {
    pub machine: usize,
    pub own: Option<IpAddr>,
    pub peers: Vec<(IpAddr, &'a Statement)>,
}

/// Lists the nodes, each with one address, and returns the own address of each machine.
///
/// A machine can have several addresses: one for each instance. Those of the first instance count.
pub fn list_nodes(
    all: &[Neighbours<'_>],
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
        for (peer, statement) in &neighbours.peers {
            if !is_same_network || !fits(peer) {
                statement.not_needed(
                    "Each machine is listed once, with its address from the first instance.",
                );
            } else if Some(*peer) != *own && !peers.contains(peer) {
                peers.push(*peer);
            }
        }
    }
    // If a machine's file doesn't contain its own address, the files of the others may do.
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
    config.own_address_unknown =
        known > 0 && own.contains(&None) && known <= peers.iter().map(Vec::len).max().unwrap_or(0);
    own
}

/// Returns the nodes to which an address returned, the best one first, and explains it at the
/// priorities.
pub fn preferred_nodes(candidates: &[Candidate<'_>], nodes: &[IpAddr]) -> Vec<IpAddr> {
    let explain = |what: &str| candidates.iter().for_each(|one| one.statement.changed(what));
    let mut sorted: Vec<_> = candidates.iter().collect();
    sorted.sort_by_key(|candidate| std::cmp::Reverse((candidate.priority, candidate.is_master)));
    // On the others, it has no effect: they don't take the address from a better one anyway.
    if let Some(nopreempt) = sorted.first().and_then(|best| best.nopreempt) {
        if candidates.iter().any(|candidate| candidate.is_master && candidate.nopreempt.is_some()) {
            nopreempt.changed("The address stays where it is now. keepalived ignored this line, because of `state MASTER`. If the address should return to a machine, write `prefer: NODE`.");
        }
        return Vec::new();
    }
    let known: Vec<_> = sorted.iter().filter_map(|candidate| candidate.own).collect();
    let rank = |candidate: &Candidate<'_>| (candidate.priority, candidate.is_master);
    match (&sorted[..], &known[..], nodes) {
        ([first, second, ..], ..) if rank(first) == rank(second) => {
            explain(
                "The address stays where it is, because several machines have this priority. To let it return to one of them, write `prefer: NODE`.",
            );
        }
        ([_, _, ..], [better @ .., _], _) if known.len() == sorted.len() => return better.to_vec(),
        ([only], [_], _) if only.is_master => return known,
        // Of two machines, the one that isn't the master by name or priority is the backup.
        ([only], [own], [a, b]) if only.priority <= 100 || only.has_better => {
            let other = if own == a { b } else { a };
            explain(&format!(
                "The address returns to the other machine, {other} (`prefer`), because this one is a backup. Convert both files together to be sure."
            ));
            return vec![*other];
        }
        _ => explain(
            "The address stays where it is. To let it return to the machine with the highest priority, write `prefer: NODE` with its name from `nodes`.",
        ),
    }
    Vec::new()
}

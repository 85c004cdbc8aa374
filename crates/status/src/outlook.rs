//! Predicts what happens to the addresses if one machine fails now. Finds weaknesses that nobody
//! notices while all machines run: a firewall between two of them, or a spare without its
//! interface. Pure.

use super::{AddressStatus, NodeStatus, PeerConfigStatus, PeerStatus, pair};
use kube_vip_common::gather::Gather;
use kube_vip_common::text::{join_first, join_with};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What happens to the addresses if one machine fails now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Outlook {
    /// True if each address still has a holder, whichever machine fails.
    pub is_safe: bool,
    /// The same in one sentence, with the reason and what to do.
    pub text: String,
}

impl Outlook {
    /// Returns the text as a sentence about this cluster.
    pub fn to_sentence(&self) -> String {
        if self.is_safe {
            format!("This cluster {}", self.text)
        } else {
            format!("WARNING: {}", self.text)
        }
    }
}

/// Returns the outlook. `None` for a node without a cluster, and for one that is cut off from it.
pub fn predict(s: &NodeStatus) -> Option<Outlook> {
    if pair::partner(s).is_some() {
        return pair::predict(s);
    }
    if s.voters.is_empty() || !s.majority {
        return None;
    }
    // The loss of a holder is the most interesting one.
    let is_holder = |id: &&str| s.addresses.iter().any(|a| a.holder.as_deref() == Some(id));
    let (holders, others): (Vec<&str>, Vec<&str>) =
        s.voters.iter().map(String::as_str).filter(|id| is_alive(s, id)).partition(is_holder);
    let held: Vec<&AddressStatus> = s.addresses.iter().filter(|a| a.holder.is_some()).collect();
    let mut weaknesses: Vec<Weakness> = Vec::new();
    for failing in holders.into_iter().chain(others) {
        let successors = find_successors(s, failing);
        for a in &held {
            let reason = match &successors {
                _ if a.lease.is_some() => explain_loss_of_lease(s, a, failing),
                Ok(successors) => explain_loss(s, a, successors),
                Err(reason) => Some(reason.clone()),
            };
            let Some(reason) = reason else { continue };
            match weaknesses.iter_mut().find(|weakness| weakness.reason == reason) {
                Some(weakness) => {
                    weakness.machines.insert(failing);
                    weakness.addresses.insert(&a.address);
                }
                None => weaknesses.push(Weakness {
                    machines: [failing].into(),
                    addresses: [&a.address[..]].into(),
                    reason,
                }),
            }
        }
    }
    let text = match weaknesses.first() {
        Some(Weakness { machines, addresses, reason }) => format!(
            "if {} fails, nobody has {}: {reason}",
            join_with(machines, "or"),
            join_first(&addresses.iter().collect::<Vec<_>>(), ", ")
        ),
        None if held.is_empty() => return None,
        None => "survives the loss of any one machine".to_owned(),
    };
    Some(Outlook { is_safe: weaknesses.is_empty(), text })
}

/// Addresses that nobody has after the loss of one of these machines.
struct Weakness<'a> {
    machines: BTreeSet<&'a str>,
    addresses: BTreeSet<&'a str>,
    reason: String,
}

/// Returns a sentence for each pair of running nodes that can't reach each other. Nodes without a
/// vote need no connection between them.
pub fn broken_links(s: &NodeStatus) -> Vec<String> {
    let all: BTreeSet<&str> = s.peers.iter().map(|p| &p.id[..]).chain([&s.id[..]]).gather();
    let alive: Vec<&str> = all.into_iter().filter(|id| is_alive(s, id)).collect();
    let pairs =
        alive.iter().enumerate().flat_map(|(n, a)| alive[..n].iter().map(move |b| (*b, *a)));
    let needs_link = |a, b| s.voters.is_empty() || has_vote(s, a) || has_vote(s, b);
    pairs
        .filter(|(a, b)| needs_link(a, b) && !is_linked(s, a, b))
        .map(|(a, b)| describe_broken_link(s, a, b))
        .collect()
}

fn describe_broken_link(s: &NodeStatus, a: &str, b: &str) -> String {
    let port_of = |id| Some(find_peer(s, id)?.address.rsplit_once(':')?.1.to_owned());
    let port = port_of(b).or_else(|| port_of(a)).unwrap_or_default();
    format!("{a} and {b} can't reach each other on port {port}. Check their firewalls")
}

fn find_peer<'a>(s: &'a NodeStatus, id: &str) -> Option<&'a PeerStatus> {
    s.peers.iter().find(|peer| peer.id == id)
}

/// Returns the nodes that this node is connected to. `None` if that isn't known.
fn is_connected(s: &NodeStatus, from: &str, to: &str) -> Option<bool> {
    if from == s.id {
        return Some(find_peer(s, to).is_some_and(PeerStatus::is_reachable));
    }
    let reported = &find_peer(s, from).filter(|peer| peer.is_reachable())?.connected;
    Some(reported.as_ref()?.contains(to))
}

/// Returns true if any node is connected to this one.
fn is_alive(s: &NodeStatus, id: &str) -> bool {
    let all = s.peers.iter().map(|peer| &peer.id[..]).chain([&s.id[..]]);
    id == s.id || all.into_iter().any(|from| is_connected(s, from, id) == Some(true))
}

/// Returns true if the nodes can exchange messages. One connection is enough for both directions.
fn is_linked(s: &NodeStatus, a: &str, b: &str) -> bool {
    let known = [is_connected(s, a, b), is_connected(s, b, a)];
    a == b || known.contains(&Some(true)) || known == [None, None]
}

/// Returns why the node can't have the address.
pub(crate) fn find_obstacle<'a>(
    s: &'a NodeStatus,
    a: &'a AddressStatus,
    id: &str,
) -> Option<&'a str> {
    if id == s.id {
        return a.obstacle.as_deref();
    }
    let peer = find_peer(s, id)?;
    let lacks = |file: &PeerConfigStatus| {
        a.address.parse().is_ok_and(|address| file.lacks.binary_search(&address).is_ok())
    };
    match peer.obstacles.get(&a.address) {
        None if peer.file.as_ref().is_some_and(lacks) => Some("its configuration lacks it"),
        reported => reported.map(String::as_str),
    }
}

/// A voter that is left, and a voter that it can't reach if it finds no majority because of that.
type Successor<'a> = (&'a str, Option<&'a str>);

/// Returns the voters that are left after the loss of this machine, or why they are too few.
fn find_successors<'a>(s: &'a NodeStatus, failing: &str) -> Result<Vec<Successor<'a>>, String> {
    let needed = s.voters.len() / 2 + usize::from(!s.lease_votes);
    let (left, missing): (Vec<&str>, Vec<&str>) = s
        .voters
        .iter()
        .map(String::as_str)
        .filter(|id| *id != failing)
        .partition(|id| is_alive(s, id));
    if left.len() < needed {
        let waiting = s.peers.iter().map(|peer| &peer.id[..]).filter(|id| !has_vote(s, id));
        let waiting: Vec<&str> = waiting.collect();
        return Err(match (&missing[..], &waiting[..]) {
            ([], [other]) if s.voters.len() == 1 && !is_alive(s, other) => {
                format!("{other} is already missing")
            }
            ([], [other]) if s.voters.len() == 1 => format!(
                "{other} has no vote. A node in `peers` gets one within seconds; otherwise, add a third node"
            ),
            ([], waiting) if s.voters.len() + waiting.len() < 3 => {
                "only a cluster of three or more nodes survives that. Add another one".to_owned()
            }
            ([], waiting) => format!("{} has no vote yet", join_with(waiting, "and")),
            (missing, _) => format!("{} is already missing", join_with(missing, "and")),
        });
    }
    let (quiet, left): (Vec<&str>, Vec<&str>) = left.into_iter().partition(|id| is_quiet(s, id));
    if left.len() < needed {
        return Err(format!("{} has just started. Wait a few seconds", join_with(&quiet, "and")));
    }
    let successor = |id: &&'a str| {
        let broken = || left.iter().copied().filter(|voter| !is_linked(s, id, voter));
        (*id, broken().next().filter(|_| left.len() - broken().count() < needed))
    };
    Ok(left.iter().map(successor).collect())
}

/// Returns why no other node takes the Lease of the address. `None`: one does. It needs no votes.
fn explain_loss_of_lease(s: &NodeStatus, a: &AddressStatus, failing: &str) -> Option<String> {
    let mut all = s.peers.iter().map(|peer| &peer.id[..]).chain([&s.id[..]]);
    let is_able = |id| id != failing && is_alive(s, id) && find_obstacle(s, a, id).is_none();
    (!all.any(is_able)).then(|| "no other node can have it".to_owned())
}

/// Returns why none of these voters takes the address. `None`: one of them does.
fn explain_loss(s: &NodeStatus, a: &AddressStatus, successors: &[Successor]) -> Option<String> {
    let able = || successors.iter().filter(|(id, _)| find_obstacle(s, a, id).is_none());
    if able().any(|(_, unreachable)| unreachable.is_none()) {
        return None;
    }
    if let Some((id, Some(unreachable))) = able().next() {
        return Some(describe_broken_link(s, id, unreachable));
    }
    let explain =
        |(id, _): &Successor| Some(format!("{id} can't have it ({})", find_obstacle(s, a, id)?));
    Some(join_first(&successors.iter().filter_map(explain).collect::<Vec<_>>(), ", "))
}

pub(crate) fn is_quiet(s: &NodeStatus, id: &str) -> bool {
    if id == s.id { s.role == "quiet" } else { find_peer(s, id).is_some_and(|peer| peer.quiet) }
}

fn has_vote(s: &NodeStatus, id: &str) -> bool {
    s.voters.iter().any(|voter| voter == id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status of `a` in a healthy cluster. `a` has the address.
    fn healthy(nodes: &[&str]) -> NodeStatus {
        let all: BTreeSet<String> = nodes.iter().map(|id| (*id).to_owned()).collect();
        let peer = |id: &String| PeerStatus {
            id: id.clone(),
            address: "10.0.0.1:10000".into(),
            last_contact_ms: Some(10),
            connected: Some(all.iter().filter(|other| *other != id).cloned().collect()),
            ..PeerStatus::default()
        };
        let address = AddressStatus {
            address: "10.0.0.100".into(),
            holder: Some("a".into()),
            ..AddressStatus::default()
        };
        NodeStatus {
            id: "a".into(),
            majority: true,
            peers: all.iter().filter(|id| *id != "a").map(peer).collect(),
            voters: all.into_iter().collect(),
            addresses: vec![address],
            ..NodeStatus::default()
        }
    }

    fn disconnect(s: &mut NodeStatus, a: &str, b: &str) {
        for peer in &mut s.peers {
            for (from, to) in [(a, b), (b, a)] {
                if peer.id == from {
                    peer.connected.iter_mut().for_each(|connected| {
                        connected.remove(to);
                    });
                    if to == "a" {
                        peer.last_contact_ms = None;
                    }
                }
            }
        }
    }

    fn stop(s: &mut NodeStatus, id: &str) {
        for other in s.voters.clone() {
            disconnect(s, id, &other);
        }
    }

    fn text(s: &NodeStatus) -> String {
        predict(s).map(|outlook| outlook.text).unwrap_or_default()
    }

    const SAFE: &str = "survives the loss of any one machine";

    #[test]
    fn three_healthy_nodes_survive_a_loss_and_two_do_not() {
        assert_eq!(text(&healthy(&["a", "b", "c"])), SAFE);
        assert_eq!(
            text(&healthy(&["a", "b"])),
            "if a or b fails, nobody has 10.0.0.100: only a cluster of three or more nodes survives that. Add another one"
        );
        // In a Kubernetes cluster, the second node never gets a vote.
        let pair = NodeStatus { voters: vec!["a".into()], ..healthy(&["a", "b"]) };
        assert!(text(&pair).ends_with("add a third node"), "{}", text(&pair));
    }

    #[test]
    fn finds_a_firewall_between_two_nodes() {
        let reason = "b and c can't reach each other on port 10000. Check their firewalls";
        let mut s = healthy(&["a", "b", "c"]);
        disconnect(&mut s, "b", "c");
        assert_eq!(text(&s), format!("if a fails, nobody has 10.0.0.100: {reason}"));
        assert_eq!(broken_links(&s), [reason]);
        let mut s = healthy(&["a", "b", "c", "d", "e"]);
        disconnect(&mut s, "b", "c");
        assert_eq!((text(&s), broken_links(&s).len()), (SAFE.to_owned(), 1), "others are left");
        let mut s = healthy(&["a", "b", "c"]);
        disconnect(&mut s, "a", "c");
        s.addresses[0].holder = Some("b".into());
        assert!(text(&s).starts_with("if b fails"), "this node is one of the two: {}", text(&s));
    }

    #[test]
    fn finds_a_spare_that_cannot_take_the_address() {
        let mut s = healthy(&["a", "b", "c"]);
        for (n, reason) in ["there is no interface eth0", "it only votes"].into_iter().enumerate() {
            assert_eq!(text(&s), SAFE, "another one is left");
            s.peers[n].obstacles.insert("10.0.0.100".into(), reason.into());
        }
        assert_eq!(
            text(&s),
            "if a fails, nobody has 10.0.0.100: b can't have it (there is no interface eth0), c can't have it (it only votes)"
        );
        let mut s = healthy(&["a", "b", "c"]);
        s.peers[0].obstacles.insert("10.0.0.100".into(), "it only votes".into());
        let lacks = vec!["10.0.0.100".parse().expect("an address")];
        s.peers[1].file = Some(PeerConfigStatus { lacks, ..PeerConfigStatus::default() });
        assert!(text(&s).ends_with("c can't have it (its configuration lacks it)"), "{}", text(&s));
    }

    #[test]
    fn finds_a_node_that_stopped_or_has_no_vote() {
        let mut s = healthy(&["a", "b", "c"]);
        stop(&mut s, "c");
        assert_eq!(text(&s), "if a or b fails, nobody has 10.0.0.100: c is already missing");
        let mut s = healthy(&["a", "b", "c"]);
        s.voters.pop();
        assert_eq!(text(&s), "if a or b fails, nobody has 10.0.0.100: c has no vote yet");
    }

    /// Somebody who reboots one machine after the other relies on this.
    #[test]
    fn a_node_that_has_just_started_is_no_help_yet() {
        let mut s = healthy(&["a", "b", "c"]);
        s.peers[1].quiet = true;
        assert!(text(&s).ends_with("c has just started. Wait a few seconds"), "{}", text(&s));
    }

    #[test]
    fn predicts_nothing_without_facts() {
        let mut s = healthy(&["a", "b", "c"]);
        s.peers.iter_mut().for_each(|peer| peer.connected = None);
        assert_eq!(text(&s), SAFE, "nodes that report nothing are assumed to be connected");
        s.addresses[0].holder = None;
        assert_eq!(predict(&s), None, "the line about the address explains why nobody has it");
        assert_eq!(predict(&NodeStatus::default()), None);
    }
}

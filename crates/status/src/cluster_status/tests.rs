use super::*;
use crate::BackendState;
use kube_vip_holds::{Bid, Bidder, Fitness, NodeId, RunId, Stance};

const ADDRESS: &str = "10.0.0.100";
const SAFE: &str = "survives the loss of any one machine";

/// Returns the status of `a` in a healthy cluster, whose nodes are named by letters. `a` has the
/// VIP. It isn't judged yet.
pub(crate) fn healthy(nodes: &str) -> NodeStatus {
    let names = || nodes.chars().map(String::from);
    let machine = |(id, n): (String, u8)| MachineStatus {
        address: format!("10.0.0.{n}:10000"),
        own_backends: vec![format!("10.0.0.{n}:80"), "127.0.0.1:80".into()],
        last_contact_ms: Some(10),
        is_reachable: true,
        connected: Some(names().filter(|other| *other != id).collect()),
        id,
        ..MachineStatus::default()
    };
    let mut peers: Vec<MachineStatus> = names().zip(1..).map(machine).collect();
    let address = VipStatus {
        address: ADDRESS.into(),
        holder: Some("a".into()),
        held_since: Some(1000),
        ..VipStatus::default()
    };
    NodeStatus {
        id: "a".into(),
        at: 1020,
        quorum: true,
        machine: peers.remove(0),
        peers,
        voters: names().collect(),
        vips: vec![address],
        ..NodeStatus::default()
    }
}

pub(crate) fn judged(s: &NodeStatus) -> NodeStatus {
    let mut s = s.clone();
    judge(&mut s, &|_| Vec::new());
    s
}

pub(crate) fn row<'a>(s: &'a mut NodeStatus, id: &str) -> &'a mut MachineStatus {
    s.peers.iter_mut().chain([&mut s.machine]).find(|it| it.id == id).expect("a machine")
}

pub(crate) fn obstruct(s: &mut NodeStatus, id: &str, impact: Impact, reason: &str) {
    row(s, id).obstacles.insert(ADDRESS.into(), ObstacleStatus::new(impact, "test", reason));
}

fn disconnect(s: &mut NodeStatus, a: &str, b: &str) {
    for (from, to) in [(a, b), (b, a)] {
        let machine = row(s, from);
        machine.connected.iter_mut().for_each(|connected| _ = connected.remove(to));
        if to == "a" {
            (machine.last_contact_ms, machine.is_reachable, machine.connected) =
                (None, false, None);
        }
    }
}

pub(crate) fn stop(s: &mut NodeStatus, id: &str) {
    s.voters.clone().iter().for_each(|other| disconnect(s, id, other));
}

fn text(s: &NodeStatus) -> String {
    judged(s).redundancy.map(|redundancy| redundancy.text).unwrap_or_default()
}

/// Gives each machine a load balancer for the VIP. `backends` are addresses with their states.
fn balance(s: &mut NodeStatus, backends: &[(&str, BackendState)]) {
    let backend = |(address, state): &(&str, BackendState)| BackendStatus {
        address: (*address).into(),
        state: *state,
        weight: 1,
        ..BackendStatus::default()
    };
    let backends = backends.iter().map(backend).collect();
    let balancer = BalancerStatus { name: "web".into(), backends, ..BalancerStatus::default() };
    s.vips[0].balancers = vec!["web".into()];
    s.voters.clone().iter().for_each(|id| row(s, id).balancers = vec![balancer.clone()]);
}

#[test]
fn three_healthy_nodes_survive_a_loss_and_two_do_not() {
    assert_eq!(
        (text(&healthy("abc")), judged(&healthy("abc")).health),
        (SAFE.into(), Health::Healthy)
    );
    assert_eq!(
        text(&healthy("ab")),
        "if a or b fails, nobody has 10.0.0.100: only a cluster of three or more nodes survives that. Add another one"
    );
    // In a Kubernetes cluster, the second node never gets a vote.
    let pair = NodeStatus { voters: vec!["a".into()], ..healthy("ab") };
    assert!(text(&pair).ends_with("add a third node"), "{}", text(&pair));
}

#[test]
fn nothing_is_promised_while_a_voter_still_needs_a_quorum_of_the_old_voters() {
    let set = |names: &str| names.chars().map(String::from).collect::<BTreeSet<_>>();
    let mut s = healthy("abc");

    for (voter_sets, is_safe) in
        [(vec![set("ab")], false), (vec![set("ab"), set("abc")], false), (vec![set("abc")], true)]
    {
        row(&mut s, "b").votes =
            Some(UsableVotes { voters: set("abc"), has_router: false, voter_sets });
        assert_eq!(text(&s) == SAFE, is_safe, "{}", text(&s));
    }
}

#[test]
fn a_connection_alone_is_no_vote() {
    let mut s = healthy("abc");
    for id in ["b", "c"] {
        let voters = [id.to_owned(), "a".to_owned()].into();
        row(&mut s, id).votes = Some(UsableVotes { voters, ..UsableVotes::default() });
    }
    let expected = "if a fails, nobody has 10.0.0.100: b doesn't get the vote of c";
    assert!(text(&s).starts_with(expected), "{}", text(&s));

    row(&mut s, "b").exclusion = Some(Exclusion::LeftBehindBy("a".into()));
    assert!(text(&s).contains("a has gone on with other voters"), "{}", text(&s));
}

#[test]
fn a_pair_only_survives_if_both_can_use_the_router() {
    let router = Some("10.0.0.254".to_owned());
    let tiebreaker = crate::TiebreakerStatus { is_agreed: true, router, problem: None };
    let mut s = NodeStatus { tiebreaker: Some(tiebreaker), ..healthy("ab") };
    assert_eq!(text(&s), SAFE);

    let voters = ["a".to_owned(), "b".to_owned()].into();
    row(&mut s, "b").votes = Some(UsableVotes { voters, ..UsableVotes::default() });
    assert!(text(&s).contains("b can't use the vote of the router"), "{}", text(&s));
}

#[test]
fn the_only_listed_node_is_healthy_and_promises_nothing() {
    let s = judged(&NodeStatus { are_nodes_listed: true, ..healthy("a") });
    assert_eq!((s.redundancy, s.health), (None, Health::Healthy));
}

#[test]
fn finds_a_firewall_between_two_nodes() {
    let reason = "b and c can't reach each other on port 10000. Check their firewalls";
    let mut s = healthy("abc");
    disconnect(&mut s, "b", "c");
    assert_eq!(text(&s), format!("if a fails, nobody has 10.0.0.100: {reason}"));
    assert_eq!(redundancy::broken_links(&judged(&s)), [reason]);
    let mut s = healthy("abcde");
    disconnect(&mut s, "b", "c");
    assert_eq!((text(&s), judged(&s).health), (SAFE.into(), Health::Degraded), "others are left");
    let mut s = healthy("abc");
    disconnect(&mut s, "a", "c");
    s.vips[0].holder = Some("b".into());
    assert!(text(&s).starts_with("if b fails"), "this node is one of the two: {}", text(&s));
}

#[test]
fn finds_a_standby_that_cannot_take_the_address() {
    let mut s = healthy("abc");
    obstruct(&mut s, "b", Impact::Unable, "there is no interface eth0");
    assert_eq!(
        (text(&s), judged(&s).health),
        (SAFE.into(), Health::Degraded),
        "another one is left"
    );
    obstruct(&mut s, "c", Impact::Excluded, "it only votes");
    assert_eq!(
        text(&s),
        "if a fails, nobody has 10.0.0.100: b can't have it (there is no interface eth0), c can't have it (it only votes)"
    );
}

#[test]
fn finds_a_standby_that_would_take_the_address_but_not_answer() {
    let mut s = healthy("abc");
    obstruct(&mut s, "c", Impact::Excluded, "it only votes");
    obstruct(&mut s, "b", Impact::LastChoice, "its Node isn't ready");
    assert_eq!((text(&s), judged(&s).health), (SAFE.into(), Health::Healthy));
    obstruct(&mut s, "b", Impact::Failing, "dns: SERVFAIL");
    assert_eq!(
        text(&s),
        "if a fails, clients of 10.0.0.100 get no answer: it fails on b (dns: SERVFAIL)"
    );
}

/// A report can be newer than a bid, so it matters whom the voters would really choose.
#[test]
fn asks_the_bids_which_standby_is_next() {
    let mut s = healthy("abc");
    obstruct(&mut s, "b", Impact::Failing, "its health check fails");
    let nodes = ["b", "c"].map(|id| NodeId::new(id).expect("a name"));
    for (preferred, is_safe) in [("b", false), ("c", true)] {
        let bid = |anchor, node: &NodeId| Bid {
            fitness: Fitness::Fit,
            anchor,
            has_anchor: false,
            handover: 0,
            preference: (node.as_str() == preferred).into(),
            stance: Stance::Standby,
        };
        let run = RunId([0; 2]);
        judge(&mut s, &|ip| {
            nodes.iter().map(|node| Bidder { node, run, bid: bid(ip, node) }).collect()
        });
        assert_eq!(s.redundancy.as_ref().map(|it| it.is_safe), Some(is_safe), "{preferred}");
    }
}

#[test]
fn nothing_is_safe_while_clients_get_no_answer() {
    let mut s = healthy("abc");
    obstruct(&mut s, "a", Impact::Failing, "dns: SERVFAIL");
    assert_eq!(text(&s), "clients of 10.0.0.100 get no answer");
    assert_eq!(judged(&s).health, Health::Down);
    let mut s = healthy("abc");
    s.vips.push(VipStatus { address: "10.0.0.101".into(), ..VipStatus::default() });
    assert_eq!(text(&s), "clients of 10.0.0.101 get no answer", "the other one is no excuse");
}

#[test]
fn a_machine_takes_its_backends_with_it() {
    let mut s = healthy("abc");
    balance(&mut s, &[("10.0.0.2:80", BackendState::Up), ("10.0.0.3:80", BackendState::Up)]);
    assert_eq!(text(&s), SAFE);
    balance(&mut s, &[("127.0.0.1:80", BackendState::Up)]);
    assert_eq!(text(&s), SAFE);
    s.machine.balancers[0].backends[0].weight = 0;
    assert_eq!(judged(&s).health, Health::Down);
    balance(&mut s, &[("10.0.0.2:80", BackendState::Up), ("10.0.0.3:80", BackendState::Down)]);
    assert_eq!(
        text(&s),
        "if b fails, clients of 10.0.0.100 get no answer: no backend of the load balancer web works: \
         10.0.0.2:80 (on that machine), 10.0.0.3:80 (down)"
    );
    balance(&mut s, &[("10.0.0.3:80", BackendState::Down)]);
    assert_eq!(judged(&s).health, Health::Down);
}

#[test]
fn finds_a_node_that_stopped_or_has_no_vote() {
    let mut s = healthy("abc");
    stop(&mut s, "c");
    assert_eq!(text(&s), "if a or b fails, nobody has 10.0.0.100: c is already missing");
    let mut s = healthy("abc");
    s.voters.pop();
    assert_eq!(text(&s), "if a or b fails, nobody has 10.0.0.100: c has no vote yet");
}

#[test]
fn a_node_that_has_just_fallen_silent_is_no_help() {
    let mut s = healthy("abc");
    row(&mut s, "c").connected = None;
    assert!(text(&s).ends_with("c is already missing"), "{}", text(&s));
}

/// Somebody who reboots one machine after the other relies on this.
#[test]
fn a_node_that_has_just_started_is_no_help_yet() {
    let mut s = healthy("abc");
    row(&mut s, "c").quiet = true;
    assert!(text(&s).ends_with("c has just started. Wait a few seconds"), "{}", text(&s));
}

#[test]
fn predicts_nothing_without_a_holder_or_a_cluster() {
    let mut s = healthy("abc");
    s.vips[0].holder = None;
    assert_eq!(text(&s), "", "the line about the address explains why nobody has it");
    assert_eq!(text(&NodeStatus::default()), "");
}

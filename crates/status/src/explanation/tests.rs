use super::*;
use crate::RaftRole;
use crate::cluster_status::Impact;
use crate::cluster_status::tests::{healthy, judged, obstruct, stop};

const UNKNOWN: &str = "10.0.0.100: this node has no quorum, so it doesn't know the holder. ";
const NOBODY: &str = "10.0.0.100: NOBODY HOLDS IT for 20 s. ";

/// Returns the status of `a` while nobody has the VIP, and the nodes in `stopped` are off.
fn without_holder(nodes: &str, stopped: &str) -> NodeStatus {
    let mut s = healthy(nodes);
    stopped.chars().for_each(|id| stop(&mut s, &id.to_string()));
    s.quorum = stopped.len() * 2 < nodes.len();
    (s.vips[0].holder, s.vips[0].nobody_since) = (None, Some(1000));
    s
}

fn first_line(s: &NodeStatus) -> String {
    let s = judged(s);
    describe_address(&s, &s.vips[0])
}

#[test]
fn describes_where_an_address_is_or_what_to_do() {
    for (nodes, stopped, expected) in [
        (
            "abc",
            "bc",
            "1 of 3 nodes is available, but 2 are needed. b and c don't answer: start one of them",
        ),
        ("ab", "b", "1 of 2 nodes is available, but 2 are needed. b doesn't answer: start it"),
        (
            "abcde",
            "cde",
            "2 of 5 nodes are available, but 3 are needed. c, d and e don't answer: start one of them",
        ),
        (
            "abcde",
            "bcde",
            "1 of 5 nodes is available, but 3 are needed. b, c, d and e don't answer: start 2 of them",
        ),
    ] {
        let expected = format!("{UNKNOWN}{expected}, or check that no firewall blocks port 10000");
        assert_eq!(first_line(&without_holder(nodes, stopped)), expected);
    }
    let expected = format!("{NOBODY}A node is about to take it");
    assert_eq!(first_line(&without_holder("abc", "c")), expected);
    let mut s = without_holder("abc", "bc");
    (s.vips[0].link_down, s.vips[0].interface) = (true, "eth0".into());
    for (quorum, start) in [(false, UNKNOWN), (true, NOBODY)] {
        s.quorum = quorum;
        assert!(first_line(&s).starts_with(&format!("{start}eth0 has no link here. Check its")));
    }
    assert_eq!(first_line(&healthy("abc")), "10.0.0.100 has been on a for 20 s");
    assert_eq!(summarize_addresses(&healthy("abc")), "10.0.0.100 is on a");
}

#[test]
fn the_first_line_says_if_clients_get_no_answer() {
    let mut s = healthy("abc");
    obstruct(&mut s, "b", Impact::Failing, "port 80 is closed");
    assert_eq!(first_line(&s), "10.0.0.100 has been on a for 20 s", "b has no clients");
    let server = |node: &str| ServerStatus { node: node.into(), percent: 50, ..Default::default() };
    s.vips[0].servers = vec![server("a"), server("b")];
    assert_eq!(
        first_line(&s),
        "10.0.0.100 has been on a for 20 s. CLIENTS GET NO ANSWER: it fails on b (port 80 is closed), \
         which gets 50 % of them"
    );
    obstruct(&mut s, "a", Impact::Failing, "port 81 is closed");
    let line = first_line(&s);
    assert!(line.contains("on a (port 81") && line.contains("on b (port 80"), "{line}");
}

#[test]
fn nodes_without_a_vote_or_connection_raise_no_alarm() {
    let mut s = without_holder("abc", "bc");
    (s.peers[1].refuses, s.peers[1].problem) = (true, Some("it has another secret".into()));
    let expected = "10.0.0.100: c refuses this node: it has another secret";
    assert_eq!([first_line(&s), summarize_addresses(&s)], [expected; 2]);
    s.quorum = true;
    assert!(first_line(&s).starts_with(NOBODY), "the other nodes are a quorum");

    let mut s = without_holder("abc", "");
    s.raft_role = RaftRole::Joining;
    s.vips[0].last_conflict = Some("02:99:00:00:00:07".into());
    for text in [first_line(&s), summarize_addresses(&s)] {
        assert!(text.starts_with("10.0.0.100: this node has no vote yet"), "{text}");
    }
}

#[test]
fn explains_what_to_do_after_changes_of_the_machine() {
    let mut s = without_holder("abc", "bc");
    s.vips[0].interface = "eth0".into();
    (s.vips[0].link_down, s.vips[0].interface_missing) = (true, true);
    let text = first_line(&s);
    assert!(text.contains("There is no eth0 here. If it was renamed, correct"), "{text}");
    s.lost_address = Some("10.0.0.2".into());
    let text = first_line(&s);
    assert!(
        text.starts_with("10.0.0.100: this machine has lost its node address, 10.0.0.2")
            && text.contains("write the new one into `nodes`"),
        "{text}"
    );
    s.vips[0].interface_missing = false;
    let text = first_line(&s);
    assert!(text.contains("no link") && !text.contains("replace"), "{text}");
}

#[test]
fn explains_if_no_connected_node_can_have_the_address() {
    let mut s = without_holder("ab", "");
    obstruct(&mut s, "a", Impact::Excluded, "it is cordoned");
    obstruct(&mut s, "b", Impact::Unable, "eth0 has no link");
    assert!(
        first_line(&s)
            .ends_with("a can't have it (it is cordoned), b can't have it (eth0 has no link)")
    );
    s.at = 1004;
    assert!(first_line(&s).ends_with("A node takes it in a few seconds"));
}

#[test]
fn a_drill_needs_all_nodes_and_names_those_that_cannot_serve() {
    let plan = |s: &NodeStatus| plan_drill(&judged(s), &s.vips[0]);
    let mut s = healthy("abc");
    assert_eq!(plan(&s).map(|it| it.others), Ok(vec!["b".into(), "c".into()]));
    obstruct(&mut s, "b", Impact::Failing, "port 80 is closed");
    let found = plan(&s).expect("a plan");
    assert_eq!(found.others, ["c"]);
    assert_eq!(found.faults, ["b can't serve 10.0.0.100: port 80 is closed"]);
    stop(&mut s, "c");
    assert!(plan(&s).is_err_and(|reason| reason.starts_with("c doesn't answer")));
    assert!(plan(&without_holder("abc", "")).is_err_and(|reason| reason.starts_with(NOBODY)));
    assert_eq!(plan(&healthy("a")), Err("no other node can have 10.0.0.100 at the moment".into()));
}

//! A new router gives all machines addresses of another network. The advice of `status` helps.

use kube_vip_status::NodeStatus;
use lab::{ArpWatch, Cluster, Host, Lab, Node, secs, wait_until};
use nix::sys::signal::Signal;
use std::net::Ipv4Addr;
use std::time::Duration;

const NEW_VIP: Ipv4Addr = Ipv4Addr::new(10, 98, 0, 100);
const PATIENCE: Duration = secs(60);

fn renumber(text: &str) -> String {
    text.replace("10.99.0.", "10.98.0.")
}

fn move_host(host: &Host) {
    let old = format!("{}/24 dev eth0", host.ip4());
    host.sh(&format!("ip addr del {old}; ip addr add {}", renumber(&old)));
}

fn status_text(node: &Node) -> String {
    node.run_command(&["status"]).stdout.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn restart(node: &Node) {
    if !node.ended() {
        node.stop(Signal::SIGTERM);
    }
    node.restart();
}

/// Moves all machines, and does what `status` says. Returns the new holder.
fn follow_advice(cluster: &Cluster) -> usize {
    let nodes = &cluster.nodes;
    nodes.iter().map(|node| &node.host).chain([&cluster.client]).for_each(move_host);
    let wait_for_advice = |node: &Node| {
        wait_until(&format!("status on {} names the procedure", node.id()), PATIENCE, || {
            status_text(node).contains("restart kube-vip wherever the address has changed")
        });
    };
    nodes.iter().for_each(wait_for_advice);
    restart(&nodes[0]); // most machines get their new address with a reboot
    nodes[0].wait_for_log("correct its entry", PATIENCE);

    let watch = ArpWatch::start(&cluster.client, NEW_VIP);
    for node in nodes {
        let text = std::fs::read_to_string(node.file()).expect("its file");
        std::fs::write(node.file(), renumber(&text)).expect("writable");
        restart(node);
    }
    let is_led = |status: NodeStatus| status.leader.is_some();
    wait_until("they have found each other", PATIENCE, || {
        nodes.iter().all(|node| node.status().is_some_and(is_led))
    });
    let holder = || nodes.iter().position(|node| node.host.has(NEW_VIP));
    let holder = lab::wait_for("one has the new address", PATIENCE, holder);
    watch.wait_answer_by(&nodes[holder].host, PATIENCE);
    assert!(cluster.holders().is_empty(), "the old address is gone");
    holder
}

fn assert_survives(cluster: &Cluster, holder: usize) {
    for node in &cluster.nodes {
        wait_until("all is well", PATIENCE, || {
            let text = status_text(node);
            text.contains("survives the loss of any one") && !text.contains("reload")
        });
    }
    cluster.nodes[holder].host.power_off();
    wait_until("another one takes over", PATIENCE, || {
        cluster.nodes.iter().enumerate().any(|(n, node)| n != holder && node.host.has(NEW_VIP))
    });
}

#[test]
#[needs(Namespaces)]
fn three_machines_move_to_another_network() {
    let cluster = Cluster::start(&Lab::new(), 3);
    cluster.wait_settled();
    assert_survives(&cluster, follow_advice(&cluster));
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_pair_moves_to_another_router() {
    let lab = Lab::new();
    let (old, new) = (lab.host("old"), lab.host("new"));
    let setting = format!("tiebreaker: {}", old.ip4());
    let cluster = Cluster::start_with(&lab, 2, false, |config| config.extra.push(setting.clone()));
    let wait_for_vote = |router: String| {
        let votes = |status: NodeStatus| {
            status
                .tiebreaker
                .is_some_and(|vote| vote.router == Some(router.parse().expect("an address")))
        };
        wait_until(&format!("{router} votes"), PATIENCE, || {
            cluster.nodes.iter().all(|node| node.status().is_some_and(votes))
        });
    };
    wait_for_vote(old.ip4().to_string());
    old.power_off();
    let address = renumber(&old.ip4().to_string());
    new.sh(&format!("ip -4 addr flush dev eth0; ip addr add {address}/24 dev eth0"));
    let holder = follow_advice(&cluster);
    wait_for_vote(address);
    assert_survives(&cluster, holder);
}

#[test]
#[needs(Namespaces)]
fn a_pair_without_a_routers_vote_moves_to_another_network() {
    let cluster = Cluster::start(&Lab::new(), 2);
    cluster.wait_settled();
    follow_advice(&cluster);
}

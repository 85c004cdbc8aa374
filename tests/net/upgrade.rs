//! A cluster in which some nodes run the previous version, as during an upgrade. `scripts/test`
//! builds that version from the commit in `tests/previous-version`.

use lab::net::VIP4;
use lab::node::binary;
use lab::{
    ArpWatch, Backend, Cluster, Kind, Lab, Prober, STEADY, isolated_for, secs, skip, wait_until,
};
use nix::sys::signal::Signal;
use std::ffi::OsStr;
use std::net::SocketAddr;

/// Replaces the program of one node, while clients use the address. Then decides something in the
/// cluster, and kills the holder.
fn replace_program(cluster: &Cluster, load: &Prober, index: usize, binary: &OsStr) {
    let node = &cluster.nodes[index];
    assert!(node.stop(Signal::SIGTERM).success());
    node.install(binary);
    node.restart();
    cluster.wait_settled();

    let other = &cluster.nodes[(index + 1) % 3];
    for command in ["cordon", "uncordon"] {
        let (done, _, why) = other.run_command(&[command, node.id()]);
        assert!(done, "{command}: {why}");
        wait_until("the node follows the log", secs(10), || {
            node.wait_status().cordoned == (command == "cordon")
        });
    }

    let holder = cluster.wait_settled();
    cluster.nodes[holder].kill_both();
    cluster.wait_holder_other_than(holder);
    load.wait_answer(secs(10));
    cluster.nodes[holder].restart();
    cluster.wait_settled();
}

#[test]
fn nodes_are_downgraded_and_upgraded_one_after_the_other() {
    let Some(previous) = std::env::var_os("KUBE_VIP_PREVIOUS") else {
        return skip("there is no build of the previous version: run `scripts/test upgrade`");
    };
    let name = "nodes_are_downgraded_and_upgraded_one_after_the_other";
    isolated_for(secs(300), name, || {
        let lab = Lab::new();
        let backend = Backend::start(&lab.host("web"), 8080, Kind::Name);
        let cluster = Cluster::start_with(&lab, 3, false, |c| {
            c.timing = STEADY.into();
            c.balancer("web", 80, true, &[backend.yaml()]);
        });
        cluster.wait_settled();
        let watch = ArpWatch::start(&cluster.client, VIP4);
        let load = Prober::tcp(&cluster.client, SocketAddr::from((VIP4, 80)));
        for binary in [previous, binary()] {
            for index in 0..cluster.nodes.len() {
                replace_program(&cluster, &load, index, &binary);
            }
        }
        watch.assert_one_holder();
        for node in &cluster.nodes {
            let log = node.log();
            let refused =
                log.lines().find(|line| line.contains("refused") && line.contains("version"));
            assert_eq!(refused, None, "the nodes understand each other");
        }
    });
}

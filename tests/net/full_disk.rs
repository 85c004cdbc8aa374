//! Promises that can't be saved, because the disk is full or a clean-up job has removed the
//! directory. Nodes must still take over an address from a lost holder, and answer commands.

use lab::node::kube_vip;
use lab::{Cluster, Lab, Node, NodeConfig, isolated, secs, sh, wait_until};
use nix::sys::signal::Signal;

/// `trouble` is a shell line that affects all nodes.
fn an_address_is_taken_over_after(trouble: &str) {
    let cluster = Cluster::start(&Lab::new(), 3);
    let first = cluster.wait_settled();
    sh(trouble);
    cluster.nodes[first].host.unplug();
    cluster.wait_holder_other_than(first);
}

#[test]
fn an_address_is_taken_over_while_the_disks_are_full() {
    isolated("an_address_is_taken_over_while_the_disks_are_full", || {
        // its own disk, because the lab's logs are in /run too
        sh("mount -t tmpfs tmpfs /run/kube-vip");
        an_address_is_taken_over_after(
            "for disk in /run/kube-vip /var/lib/kube-vip; do
                mount -o remount,size=1m $disk
                ! head -c 2m /dev/zero > $disk/full
             done",
        );
    });
}

/// The second node restarts, and its vote is needed because the first one is lost.
#[test]
fn a_node_starts_and_votes_while_the_disks_are_full() {
    isolated("a_node_starts_and_votes_while_the_disks_are_full", || {
        sh("mount -t tmpfs tmpfs /run/kube-vip");
        let cluster = Cluster::start(&Lab::new(), 3);
        let first = cluster.wait_settled();
        let restarted = &cluster.nodes[(first + 1) % 3];
        restarted.stop(Signal::SIGTERM);
        sh("for disk in /run/kube-vip /var/lib/kube-vip; do
                mount -o remount,size=1m $disk
                ! head -c 2m /dev/zero > $disk/full
            done");
        restarted.restart();
        wait_until("it answers commands", secs(20), || restarted.status().is_some());
        cluster.nodes[first].host.unplug();
        cluster.wait_holder_other_than(first);
    });
}

#[test]
fn commands_work_again_after_the_runtime_directory_was_removed() {
    isolated("commands_work_again_after_the_runtime_directory_was_removed", || {
        let lab = Lab::new();
        let host = lab.host("n1");
        let node = Node::start(&host, &NodeConfig::single(&host));
        wait_until("the address is held", secs(20), || node.has_vip() && node.held());
        let status = || host.run(kube_vip().arg("status")).status.success();
        sh("rm -r /run/kube-vip");
        assert!(!status());
        wait_until("the control socket was created again", secs(20), status);

        // Nothing can be created there any more.
        sh("rm -r /run/kube-vip; touch /run/kube-vip");
        wait_until("the control socket is in the state directory", secs(20), status);
        node.stop(Signal::SIGTERM);
        node.restart();
        wait_until("a node can start without the directory", secs(20), || {
            node.has_vip() && node.held()
        });
        node.stop(Signal::SIGTERM);
        assert_eq!(sh("find /var/lib/kube-vip -name '*.sock'"), "");
    });
}

#[test]
fn an_address_is_taken_over_after_the_runtime_directory_was_removed() {
    isolated("an_address_is_taken_over_after_the_runtime_directory_was_removed", || {
        an_address_is_taken_over_after("rm -r /run/kube-vip");
    });
}

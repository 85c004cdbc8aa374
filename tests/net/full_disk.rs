//! Nodes whose disk is full, or whose directory a clean-up job has removed. Addresses must still
//! move for every reason, and commands must be answered.

use lab::node::kube_vip;
use lab::{Backend, Cluster, CommandOutput, Kind, Lab, Node, NodeConfig, secs, sh, wait_until};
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
#[needs(Namespaces)]
fn an_address_is_taken_over_while_the_disks_are_full() {
    // its own disk, because the lab's logs are in /run too
    sh("mount -t tmpfs tmpfs /run/kube-vip");
    an_address_is_taken_over_after(
        "for disk in /run/kube-vip /var/lib/kube-vip; do
            mount --options-mode ignore -o remount,size=1m $disk
            ! head -c 2m /dev/zero > $disk/full
         done",
    );
}

/// The second node restarts, and its vote is needed because the first one is lost.
#[test]
#[needs(Namespaces)]
fn a_node_starts_and_votes_while_the_disks_are_full() {
    sh("mount -t tmpfs tmpfs /run/kube-vip");
    let cluster = Cluster::start(&Lab::new(), 3);
    let first = cluster.wait_settled();
    let restarted = &cluster.nodes[(first + 1) % 3];
    restarted.stop(Signal::SIGTERM);
    sh("for disk in /run/kube-vip /var/lib/kube-vip; do
            mount --options-mode ignore -o remount,size=1m $disk
            ! head -c 2m /dev/zero > $disk/full
        done");
    restarted.restart();
    wait_until("it answers commands", secs(20), || restarted.status().is_some());
    cluster.nodes[first].host.unplug();
    cluster.wait_holder_other_than(first);
}

#[test]
#[needs(Namespaces)]
fn commands_work_again_after_the_runtime_directory_was_removed() {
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
}

#[test]
#[needs(Namespaces)]
fn an_address_is_taken_over_after_the_runtime_directory_was_removed() {
    an_address_is_taken_over_after("rm -r /run/kube-vip");
}

/// Starts two nodes and a witness, of which each has a small disk of its own.
fn start_pair(lab: &Lab, edit: impl Fn(&mut NodeConfig)) -> Cluster {
    sh("for id in n1 n2 n3; do
            mkdir -p /var/lib/kube-vip/$id
            mount -t tmpfs -o size=1m,mode=700 tmpfs /var/lib/kube-vip/$id
        done");
    Cluster::start_with(lab, 3, false, |config| {
        config.witness = config.id == "n3";
        edit(config);
    })
}

fn fill_disk(node: &Node) {
    sh(&format!("! head -c 2m /dev/zero > {}/full", node.state_dir().display()));
}

#[test]
#[needs(Namespaces)]
fn a_standby_with_a_full_disk_obeys_decisions_and_takes_over() {
    let cluster = start_pair(&Lab::new(), |_| {});
    let first = cluster.wait_settled();
    let (holder, standby) = (&cluster.nodes[first], &cluster.nodes[1 - first]);
    fill_disk(standby);
    for to in [standby, holder] {
        let CommandOutput { success: done, stderr: why, .. } = holder.hand_over(&["--to", to.id()]);
        assert!(done && to.has_vip(), "{why}");
    }
    holder.host.unplug();
    assert_eq!(cluster.wait_holder_other_than(first), 1 - first);
}

#[test]
#[needs(Namespaces)]
fn a_group_follows_its_service_while_all_disks_are_full() {
    let group = [100, 101, 102, 103].map(|last| std::net::Ipv4Addr::new(10, 99, 0, last));
    let cluster = start_pair(&Lab::new(), |config| {
        config.vips = group.map(|address| format!("{{address: {address}, group: all}}")).into();
        config.extra.push("healthCheck: {tcp: 8080}".into());
    });
    let everywhere = std::net::Ipv4Addr::UNSPECIFIED.into();
    let start_server =
        |n: usize| Backend::start_on(&cluster.nodes[n].host, everywhere, 8080, Kind::Name);
    let mut servers = [0, 1].map(|n| Some(start_server(n)));
    let has_all = |n: usize| group.iter().all(|address| cluster.nodes[n].host.has(*address));
    let works = |n: usize| cluster.nodes[n].service_problem().is_none();
    wait_until("both services work", secs(30), || works(0) && works(1));
    let first = cluster.wait_settled();
    wait_until("one node has the group", secs(30), || has_all(first));
    cluster.nodes.iter().for_each(fill_disk);
    servers[first].take().expect("it runs").kill(&cluster.nodes[first].host);
    wait_until("the other node has the group", secs(30), || has_all(1 - first));
}

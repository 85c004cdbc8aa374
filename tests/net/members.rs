//! Adding, removing and replacing nodes by editing `nodes`.

use lab::net::VIP4;
use lab::node::{NodeConfig, with_node, without_node, write_config};
use lab::{
    A_WHILE, ArpWatch, Cluster, CommandOutput, Host, Lab, Node, Prober, ms, never_within, secs,
    wait_until,
};
use nix::sys::signal::Signal;
use socket2::{Domain, Protocol, Socket, Type};
use std::collections::BTreeSet;
use std::io::Read;
use std::time::Duration;

/// Time limit. A change of members waits for longer than any lease.
const CHANGE: Duration = secs(60);

/// Gives each of these nodes its own file that names `members`, and reloads it.
fn reload(nodes: &[Node], members: &[Host], says: &str) {
    for node in nodes {
        write_config(
            node.id(),
            &NodeConfig { own_file: true, ..NodeConfig::member(&node.host, members, false) }.yaml(),
        );
        let CommandOutput { success: ok, stdout: out, stderr: error, .. } =
            node.run_command(&["reload"]);
        assert!(ok && out.contains(says), "{}: {out}{error}", node.id());
    }
}

/// Waits until all of these nodes know that they, and no others, are the voters.
#[track_caller]
fn wait_for_voters(nodes: &[Node]) {
    let wanted = [nodes.iter().map(|node| node.wait_status().id).collect::<BTreeSet<_>>()];
    let knows_voters = |node: &Node| {
        let status = node.wait_status();
        let votes = status
            .find_machine(node.id())
            .and_then(|machine| machine.facts.as_ref()?.votes.as_ref());
        votes.is_some_and(|votes| votes.voter_sets == wanted)
    };
    wait_until(&format!("the voters are {wanted:?}"), CHANGE, || nodes.iter().all(knows_voters));
}

/// Configuration files in the format of 2020 differ between nodes, so each one is edited by hand.
#[test]
#[needs(Namespaces)]
fn nodes_with_separate_files_can_change_members() {
    let lab = Lab::new();
    let hosts: Vec<Host> = (1..=4).map(|n| lab.host(&format!("n{n}"))).collect();
    let start = |host: &Host, members: &[Host]| {
        Node::start(
            host,
            &NodeConfig { own_file: true, ..NodeConfig::member(host, members, false) },
        )
    };
    let nodes = hosts[..3].iter().map(|host| start(host, &hosts[..3])).collect();
    let client = lab.host("client");
    let mut cluster = Cluster { nodes, client, vip: VIP4.into() };
    let watch = ArpWatch::start(&cluster.client, VIP4);
    let holder = cluster.wait_settled();
    reload(&cluster.nodes, &hosts, "nodes");
    cluster.nodes.push(start(&hosts[3], &hosts));
    wait_for_voters(&cluster.nodes);
    let log = cluster.nodes[3].log();
    assert!(
        !log.contains("no node holds") && !log.contains("another host"),
        "who joins takes the holder for no stranger: {log}"
    );
    assert_eq!(cluster.wait_settled(), holder);
    assert_eq!(
        cluster.nodes[holder].wait_status().vips[0].gains,
        1,
        "the address stayed where it was"
    );

    assert!(cluster.nodes[0].stop(Signal::SIGTERM).success());
    reload(&cluster.nodes[1..], &hosts[1..], "nodes");
    wait_for_voters(&cluster.nodes[1..]);
    // Two of the remaining three are a quorum. They wouldn't be of four.
    assert!(cluster.nodes[1].stop(Signal::SIGTERM).success());
    assert!(cluster.wait_settled() > 1);
    watch.assert_one_holder();
}

/// A raw socket on this host that gets a copy of every UDP datagram.
fn raw_udp_socket(host: &Host) -> Socket {
    let socket = host
        .enter(|| Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::UDP)))
        .expect("root opens raw sockets");
    socket.set_read_timeout(Some(secs(10))).expect("a timeout");
    socket
}

/// Edits the files of these nodes in the same way, and reloads them.
#[track_caller]
fn edit_all<'a>(nodes: impl IntoIterator<Item = &'a Node>, edit: impl Fn(String) -> String) {
    for node in nodes {
        node.reload_with(&edit).expect("applied");
    }
}

/// Starts a node on a new machine, with the file of a running one.
fn join(host: &Host, id: &str, from: &Node) -> Node {
    let file = write_config(host.name(), &std::fs::read_to_string(from.file()).expect("its file"));
    Node::start_file(host, &NodeConfig { id: id.to_owned(), ..NodeConfig::single(host) }, &file)
}

#[test]
#[needs(Namespaces)]
fn nodes_are_added_replaced_and_removed_by_editing_the_files() {
    let lab = Lab::new();
    let mut cluster = Cluster::start(&lab, 3);
    let (fourth, new) = (lab.host("n4"), lab.host("new"));
    let holder = cluster.wait_settled();
    let (here, other) = ((holder + 1) % 3, (holder + 2) % 3);
    let pings = Prober::start_every(&cluster.client, VIP4, ms(20));
    let watch = ArpWatch::start(&cluster.client, VIP4);
    let refused = |node: &Node, edit: &dyn Fn(String) -> String, says: &str| {
        let before = std::fs::read_to_string(node.file()).expect("its file");
        let why = node.reload_with(edit).expect_err(says);
        assert!(why.contains(says), "{why}");
        node.reload_with(|_| before).expect("nothing has changed");
    };

    edit_all(&cluster.nodes, |text| with_node(text, "n4", &fourth));
    cluster.nodes[here].wait_status_says("kube-vip isn't running on n4");
    cluster.nodes.push(join(&fourth, "n4", &cluster.nodes[here]));
    wait_for_voters(&cluster.nodes);

    // Replace a dead node with another machine of the same name.
    let dead = cluster.nodes[other].id().to_owned();
    let replace = |text| with_node(text, &dead, &new);
    let remove_holder = |text| without_node(text, cluster.nodes[holder].id());
    refused(&cluster.nodes[here], &remove_holder, "run `sudo kube-vip cordon");
    refused(&cluster.nodes[here], &replace, "stop it before its address changes");
    cluster.nodes[other].kill_both();
    std::fs::remove_dir_all(cluster.nodes[other].state_dir()).expect("its disk is gone");
    cluster.nodes[here].wait_status_says("not running for");
    edit_all(cluster.nodes.iter().filter(|node| !node.ended()), replace);
    cluster.nodes[other] = join(&new, &dead, &cluster.nodes[here]);
    assert_eq!(cluster.wait_settled(), holder, "the new one follows");

    // Remove a node. With its old disk and its old file it isn't a member any more.
    edit_all(&cluster.nodes[..3], |text| without_node(text, "n4"));
    wait_for_voters(&cluster.nodes[..3]);
    assert!(cluster.nodes[3].stop(Signal::SIGTERM).success());
    cluster.nodes[3].restart();
    cluster.nodes[3].wait_status_says("refuses this node: \"n4\" at");
    assert!(cluster.nodes[here].wait_status().find_machine("n4").is_none());
    assert_eq!(
        cluster.nodes[holder].wait_status().vips[0].gains,
        1,
        "the address stayed where it was"
    );
    assert!(pings.outages().is_empty(), "{:?}", pings.outages());
    drop(pings);

    // The keeper knows the new addresses of its peers.
    let mut ear = raw_udp_socket(&new);
    assert!(cluster.nodes[holder].stop(Signal::SIGTERM).success());
    let (from, mut datagram) = (cluster.nodes[holder].host.ip4().octets(), [0; 256]);
    while ear.read(&mut datagram).expect("it hears of the release") < 28 || datagram[12..16] != from
    {
    }
    wait_until("another one holds", secs(30), || {
        cluster.nodes[here].has_vip() || cluster.nodes[other].has_vip()
    });
    cluster.nodes[other].kill_both();
    wait_until("one of three holds nothing", secs(30), || cluster.holders().is_empty());
    never_within("the one that was removed made a quorum", A_WHILE, || {
        cluster.holders().first().copied()
    });
    watch.assert_one_holder();
    refused(&cluster.nodes[here], &|text| with_node(text, "n4", &fourth), "needs a quorum");
}

#[test]
#[needs(Namespaces)]
fn a_node_that_only_one_file_has_dropped_still_counts_in_a_failover() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let holder = cluster.wait_settled();
    let [here, dropped] = [1, 2].map(|n| &cluster.nodes[(holder + n) % 3]);
    edit_all([here], |text| without_node(text, dropped.id()));
    here.wait_status_says("files differ in `nodes`");
    cluster.nodes[holder].host.power_off();
    wait_until("another node has the VIP", secs(30), || here.has_vip() || dropped.has_vip());
}

#[test]
#[needs(Namespaces)]
fn a_half_done_removal_does_not_block_other_changes() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| config.own_file = true);
    let holder = cluster.wait_settled();
    let [here, dropped] = [1, 2].map(|n| &cluster.nodes[(holder + n) % 3]);
    edit_all([here], |text| without_node(text, dropped.id()));

    cluster.nodes[holder].host.power_off();
    dropped.host.power_off();
    wait_until("the quorum is gone", secs(30), || !here.wait_status().quorum);
    here.reload_with(|text| text + "drainTimeout: 7s\n").expect("`nodes` is the same");
}

/// The node with the old file would still accept the old machine, which has the same vote.
#[test]
#[needs(Namespaces)]
fn a_replacement_has_no_vote_while_a_running_node_has_the_old_file() {
    let lab = Lab::new();
    let (cluster, host) = (Cluster::start(&lab, 3), lab.host("new"));
    cluster.wait_settled();
    let [first, stale, dead] = &cluster.nodes[..] else { panic!("three nodes") };
    dead.kill_both();
    std::fs::remove_dir_all(dead.state_dir()).expect("its disk is gone");
    first.wait_status_says("not running for");
    edit_all([first], |text| with_node(text, "n3", &host));
    let new = join(&host, "n3", first);
    new.wait_status_says("should have the address");
    let has_vote = || (!new.wait_status().voters.is_empty()).then_some(());
    never_within("it has got the log", secs(8), has_vote);
    stale.host.detach();
    never_within("the stale node's silence has ended its refusal", A_WHILE * 2, has_vote);
    stale.host.attach();
    wait_until("it is back", CHANGE, || stale.wait_status().quorum);
    edit_all([stale], |text| with_node(text, "n3", &host));
    wait_until("it has the log", CHANGE, || has_vote().is_some());
}

#[test]
#[needs(Namespaces)]
fn new_nodes_bootstrap_no_second_cluster_beside_nodes_that_do_not_list_them() {
    let lab = Lab::new();
    let hosts: Vec<Host> = (1..=5).map(|n| lab.host(&format!("n{n}"))).collect();
    let start = |host, members| Node::start(host, &NodeConfig::member(host, members, false));
    let old: Vec<Node> = hosts[..2].iter().map(|host| start(host, &hosts[..2])).collect();
    wait_until("the pair has a holder", CHANGE, || old.iter().any(Node::has_vip));
    let new: Vec<Node> = hosts[2..].iter().map(|host| start(host, &hosts)).collect();
    for node in new.iter() {
        node.wait_status_says("is not in the configuration of");
    }
    never_within("they have a log of their own", secs(5), || {
        new.iter().find(|node| node.log().contains("bootstrapping a new cluster")).map(Node::id)
    });
    edit_all(&old, |_| new[0].config.yaml());
    wait_until("all five vote", secs(90), || new[0].wait_status().voters.len() == 5);
}

#[test]
#[needs(Namespaces)]
fn a_new_node_does_not_inherit_the_cordon_of_a_removed_one() {
    let cluster = Cluster::start(&Lab::new(), 3);
    cluster.wait_settled();
    let (first, third) = (&cluster.nodes[0], &cluster.nodes[2]);
    let cordon = first.run_command(&["cordon", "n3"]);
    assert!(cordon.success, "{}", cordon.stderr);
    edit_all(&cluster.nodes[..2], |text| without_node(text, "n3"));
    wait_for_voters(&cluster.nodes[..2]);
    third.stop(Signal::SIGTERM);
    std::fs::remove_dir_all(third.state_dir()).expect("its disk");
    edit_all(&cluster.nodes[..2], |text| with_node(text, "n3", &third.host));
    std::fs::copy(first.file(), third.file()).expect("it gets the file");
    third.restart();
    wait_for_voters(&cluster.nodes);
    if cluster.wait_settled() != 2 {
        let handover = first.hand_over(&["--to", "n3"]);
        assert!(handover.success, "{}", handover.stderr);
    }
}

/// n1's list of members needs n3, which is gone permanently, or information that n2 had.
#[test]
#[needs(Namespaces)]
fn recover_helps_nodes_that_can_not_agree() {
    let lab = Lab::new();
    let mut cluster = Cluster::start(&lab, 3);
    cluster.wait_settled();
    cluster.nodes.iter().for_each(|node| assert!(node.stop(Signal::SIGTERM).success()));
    cluster.nodes.pop();
    std::fs::remove_dir_all(cluster.nodes[1].state_dir()).expect("its disk");
    let left: Vec<Host> = cluster.nodes.iter().map(|node| node.host.clone()).collect();
    for node in &cluster.nodes {
        write_config(node.id(), &NodeConfig::member(&node.host, &left, false).yaml());
        node.restart();
    }
    let recover = |node: &Node| node.run_command(&["node", "recover"]);
    wait_until("the one without a log refuses", secs(30), || {
        recover(&cluster.nodes[1])
            .stderr
            .contains("n1 has a newer log than this node: run `sudo kube-vip node recover` there")
    });
    wait_until("nobody leads, or holds", secs(10), || {
        cluster.holders().is_empty() && cluster.nodes[0].wait_status().leader.is_none()
    });
    let CommandOutput { success: done, stdout: out, stderr: why, .. } = recover(&cluster.nodes[0]);
    assert!(done && out.contains("continuing this node's log"), "{out}{why}");
    cluster.wait_settled();
    wait_until("there is nothing to recover", secs(30), || {
        recover(&cluster.nodes[0]).stderr.contains("nothing to recover")
    });
}

#[test]
#[needs(Namespaces)]
fn the_leader_leaves_when_the_others_have_dropped_it() {
    let cluster = Cluster::start(&Lab::new(), 3);
    cluster.wait_settled();
    let leader = cluster.nodes[0].wait_status().leader.expect("it has settled");
    let others: Vec<&Node> = cluster.nodes.iter().filter(|node| leader != node.id()).collect();
    assert!(others[0].run_command(&["cordon", &leader]).success);
    wait_until("another node has the VIP", CHANGE, || {
        leader != cluster.nodes[cluster.wait_settled()].id()
    });
    edit_all(others.iter().copied(), |text| without_node(text, &leader));
    wait_until("it has no vote", CHANGE, || {
        others.iter().all(|node| !node.wait_status().voters.contains(&leader))
    });
}

#[test]
#[needs(Namespaces)]
fn a_reload_corrects_the_list_of_a_node_that_has_no_log() {
    let lab = Lab::new();
    let hosts = ["n1", "n2", "n3", "n4"].map(|name| lab.host(name));
    let start = |host, members| Node::start(host, &NodeConfig::member(host, members, false));
    let wrong = start(&hosts[2], &hosts[..]);
    wrong.wait_status();
    let others = [0, 1].map(|n| start(&hosts[n], &hosts[..3]));
    others[0].wait_status_says("n3 refuses this node");
    edit_all([&wrong], |text| without_node(text, "n4"));
    wait_until("it has a vote", CHANGE, || wrong.wait_status().voters.len() == 3);
}

/// The list of members has the same names as before, so no Raft log shows the replacements.
#[test]
#[needs(Namespaces)]
fn two_replaced_machines_are_no_quorum_when_they_return() {
    let lab = Lab::new();
    let mut cluster = Cluster::start(&lab, 3);
    cluster.wait_settled();
    let old = cluster.nodes.split_off(1);
    let kept = &cluster.nodes[0];
    let old_text = std::fs::read_to_string(kept.file()).expect("a file");
    for node in &old {
        assert!(node.stop(Signal::SIGTERM).success());
        lab::sh(&format!("mv {0} {0}.old", node.state_dir().display()));
    }

    let hosts = [lab.host("m2"), lab.host("m3")];
    edit_all([kept], |text| with_node(with_node(text, "n2", &hosts[0]), "n3", &hosts[1]));
    let new = [join(&hosts[0], "n2", kept), join(&hosts[1], "n3", kept)];
    kept.wait_status_says("survives the loss of any one machine");

    // All hosts of the lab share /run and /var/lib.
    let start_old = |node: &Node| {
        let text = format!("{old_text}stateDir: {}.old\n", node.state_dir().display());
        let mut command = lab::node::kube_vip();
        command.args(["start", "-c"]).arg(write_config(&format!("old-{}", node.id()), &text));
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", "mount -n -t tmpfs -o mode=755 tmpfs /run/kube-vip; exec \"$@\"", "sh"]);
        shell.arg(command.get_program()).args(command.get_args());
        node.host.spawn(&format!("old-{}", node.id()), &shell)
    };
    let returned: Vec<_> = old.iter().map(start_old).collect();
    for program in &returned {
        program.wait_for_log("n1 reports that this node was removed", CHANGE);
    }

    // Not even a probe would stop them now.
    for node in new.iter().chain([kept]) {
        node.host.detach();
    }
    never_within("they take the VIP", secs(20), || old.iter().any(Node::has_vip).then_some(()));
}

#[test]
#[needs(Namespaces)]
fn nodes_connect_with_the_longest_list_that_check_accepts() {
    let lab = Lab::new();
    let hosts = ["a", "b"].map(|letter| lab.host(letter));
    // With quotes and commas, 59 names of 64 letters and one of 44 need 4,000 bytes.
    let list = |last_length: usize| {
        let running = hosts.iter().map(|host| host.ip4().to_string());
        let addresses = running.chain((1..=58).map(|number| format!("127.0.1.{number}")));
        let mut text = format!("vip: {VIP4}\nsecretFile: {}\nnodes:\n", lab::node::SECRET_FILE);
        for (index, address) in addresses.enumerate() {
            let length = if index == 59 { last_length } else { 64 };
            text += &format!("- {{id: {index:x>length$}, address: {address}}}\n");
        }
        text
    };

    let too_long = kube_vip_config::check_text("f".as_ref(), &list(45), &Default::default());
    assert!(too_long.is_err_and(|error| error.to_string().contains("nodes: is too long")));

    let nodes = hosts.each_ref().map(|host| {
        let directory = format!("stateDir: /run/lab/{}\n", host.ip4());
        let file = write_config(&host.ip4().to_string(), &(list(44) + &directory));
        Node::start_file(host, &NodeConfig::single(host), &file)
    });
    wait_until("the nodes are connected", CHANGE, || {
        let status = nodes[0].run_command(&["status", "--json"]).stdout;
        let status = serde_json::from_str::<kube_vip_status::NodeStatus>(&status);
        status.is_ok_and(|status| status.peers.iter().any(|peer| peer.is_reachable))
    });
}

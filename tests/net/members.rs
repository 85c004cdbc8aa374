//! Adding and removing nodes, with one command on any node or by changing one file.

use crate::keys::keygen;
use lab::net::VIP4;
use lab::node::{NodeConfig, write_config};
use lab::{
    ArpWatch, Cluster, Host, Lab, Node, Prober, isolated, isolated_for, ms, never_within, secs,
    wait_until,
};
use nix::sys::signal::Signal;
use socket2::{Domain, Protocol, Socket, Type};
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
        let (ok, out, error) = node.run_command(&["reload"]);
        assert!(ok && out.contains(says), "{}: {out}{error}", node.id());
    }
}

#[track_caller]
fn wait_for_log(nodes: &[Node], line: &str) {
    wait_until(&format!("somebody says {line:?}"), CHANGE, || {
        nodes.iter().any(|node| node.log().contains(line))
    });
}

/// Configuration files in the format of 2020 differ between nodes, so each one is edited by hand.
#[test]
fn nodes_with_separate_files_can_change_members() {
    isolated("nodes_with_separate_files_can_change_members", || {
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
        wait_for_log(&cluster.nodes, "members: n4 has a vote now");
        let log = cluster.nodes[3].log();
        assert!(
            !log.contains("NOBODY HOLDS") && !log.contains("another host"),
            "who joins takes the holder for no stranger: {log}"
        );
        assert_eq!(cluster.wait_settled(), holder);
        assert_eq!(
            cluster.nodes[holder].wait_status().addresses[0].gains,
            1,
            "the address stayed where it was"
        );

        assert!(cluster.nodes[0].stop(Signal::SIGTERM).success());
        reload(&cluster.nodes[1..], &hosts[1..], "nodes");
        wait_for_log(&cluster.nodes, "members: n1 has no vote any more");
        // Two of the remaining three are a majority. They wouldn't be of four.
        assert!(cluster.nodes[1].stop(Signal::SIGTERM).success());
        assert!(cluster.wait_settled() > 1);
        watch.assert_one_holder();
    });
}

/// A raw socket on this host that gets a copy of every UDP datagram.
fn raw_udp_socket(host: &Host) -> Socket {
    let socket = host
        .enter(|| Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::UDP)))
        .expect("root opens raw sockets");
    socket.set_read_timeout(Some(secs(10))).expect("a timeout");
    socket
}

#[test]
fn one_command_changes_the_members_on_all_nodes() {
    isolated_for(secs(300), "one_command_changes_the_members_on_all_nodes", || {
        let lab = Lab::new();
        let hosts = ["n1", "n2", "n3", "n4", "spare"].map(|name| lab.host(name));
        let secret = keygen(&hosts[0], "secret");
        let config = |host: &Host, members: &[Host]| {
            let mut config = NodeConfig::member(host, members, false);
            config.extra.push(format!("secretFile: {}", secret.display()));
            config
        };
        let nodes =
            hosts[..3].iter().map(|host| Node::start(host, &config(host, &hosts[..3]))).collect();
        let mut cluster = Cluster { nodes, client: lab.host("client"), vip: VIP4.into() };
        let holder = cluster.wait_settled();
        let (here, other) = ((holder + 1) % 3, (holder + 2) % 3);
        let pings = Prober::start_every(&cluster.client, VIP4, ms(20));
        let watch = ArpWatch::start(&cluster.client, VIP4);
        let node = |cluster: &Cluster, words: &[&str]| {
            cluster.nodes[here].run_command(&[&["node"], words].concat())
        };
        let refused = |cluster: &Cluster, words: &[&str], says: &str| {
            let (done, out, why) = node(cluster, words);
            assert!(!done && why.contains(says), "{words:?}: {out}{why}");
        };
        let done = |cluster: &Cluster, words: &[&str]| {
            let (done, out, why) = node(cluster, words);
            assert!(done, "{words:?}: {out}{why}");
            println!("{words:?}: {out}");
            out
        };

        // Add a node. If any node can't store the file, nothing changes.
        let (add, file) = (["add", "n4:10.99.0.4"], cluster.nodes[other].file().to_owned());
        let before = std::fs::read_to_string(&file).expect("its file");
        std::fs::write(&file, format!("{before}# a note\n")).expect("written");
        refused(
            &cluster,
            &add,
            &format!(
                "{0}: {1} on {0} was edited and differs",
                cluster.nodes[other].id(),
                file.display()
            ),
        );
        assert_eq!(
            std::fs::read_to_string(cluster.nodes[here].file()).expect("its file"),
            before,
            "here, too"
        );
        std::fs::write(&file, before).expect("written");
        let said = done(&cluster, &add);
        assert!(
            said.contains("on n1, n2, n3: nodes") && said.contains("sudo kube-vip join 10.99.0."),
            "{said}"
        );
        cluster.nodes.push(Node::start(&hosts[3], &config(&hosts[3], &hosts[..4])));
        wait_for_log(&cluster.nodes, "members: n4 has a vote now");

        // Replace a dead node with another machine of the same name.
        let dead = cluster.nodes[other].id().to_owned();
        refused(&cluster, &["remove", cluster.nodes[holder].id()], "run `kube-vip cordon");
        cluster.nodes[other].kill_both();
        std::fs::remove_dir_all(cluster.nodes[other].state_dir()).expect("its disk is gone");
        wait_until("its loss is noticed", secs(10), || {
            node(&cluster, &["list"]).1.contains("not here")
        });
        wait_until("and a majority needs all others", secs(10), || {
            node(&cluster, &["remove", "n4"]).2.contains("no majority")
        });
        done(&cluster, &["replace", &format!("{dead}:{}", hosts[4].ip4())]);
        let members: Vec<Host> = hosts.iter().filter(|host| host.name() != dead).cloned().collect();
        cluster.nodes[other] =
            Node::start(&hosts[4], &NodeConfig { id: dead.clone(), ..config(&hosts[4], &members) });
        assert_eq!(cluster.wait_settled(), holder, "the new one follows");

        // Remove a node. With its old disk and its old file it isn't a member any more.
        done(&cluster, &["remove", "n4"]);
        wait_for_log(&cluster.nodes, "members: n4 has no vote any more");
        assert!(cluster.nodes[3].stop(Signal::SIGTERM).success());
        cluster.nodes[3].restart();
        cluster.nodes[here]
            .wait_for_log("\"n4\" at 10.99.0.4 is not in the configuration", secs(20));
        wait_until("it says who refuses it, and why", secs(20), || {
            let text = cluster.nodes[3]
                .run_command(&["status"])
                .1
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ");
            text.contains("refuses this node: \"n4\" at 10.99.0.4 is not in the configuration")
                && !text.contains("NOBODY")
        });
        assert!(!done(&cluster, &["list"]).contains("n4"));
        assert_eq!(
            cluster.nodes[holder].wait_status().addresses[0].gains,
            1,
            "the address stayed where it was"
        );
        assert!(pings.outages().is_empty(), "{:?}", pings.outages());
        drop(pings);

        // The keeper knows the new addresses of its peers.
        let mut ear = raw_udp_socket(&hosts[4]);
        assert!(cluster.nodes[holder].stop(Signal::SIGTERM).success());
        let (from, mut datagram) = (hosts[holder].ip4().octets(), [0; 256]);
        while ear.read(&mut datagram).expect("it hears of the release") < 28
            || datagram[12..16] != from
        {}
        wait_until("another one holds", secs(30), || {
            cluster.nodes[here].has_vip() || cluster.nodes[other].has_vip()
        });
        cluster.nodes[other].kill_both();
        wait_until("one of three holds nothing", secs(30), || cluster.holders().is_empty());
        never_within("the one that was removed made a majority", secs(5), || {
            cluster.holders().first().copied()
        });
        watch.assert_one_holder();
    });
}

#[test]
fn a_new_node_does_not_inherit_the_cordon_of_a_removed_one() {
    isolated_for(secs(300), "a_new_node_does_not_inherit_the_cordon_of_a_removed_one", || {
        let cluster = Cluster::start(&Lab::new(), 3);
        cluster.wait_settled();
        let (first, third) = (&cluster.nodes[0], &cluster.nodes[2]);
        let run = |words: &[&str]| {
            let (done, out, why) = first.run_command(words);
            assert!(done, "{words:?}: {out}{why}");
        };
        run(&["cordon", "n3"]);
        run(&["node", "remove", "n3"]);
        wait_for_log(&cluster.nodes, "members: n3 has no vote any more");
        third.stop(Signal::SIGTERM);
        std::fs::remove_dir_all(third.state_dir()).expect("its disk");
        run(&["node", "add", "n3:10.99.0.3"]);
        std::fs::copy(first.file(), third.file()).expect("it gets the file");
        third.restart();
        wait_for_log(&cluster.nodes, "members: n3 has a vote now");
        if cluster.wait_settled() != 2 {
            run(&["handover", "--to", "n3"]);
        }
    });
}

/// n1's list of members needs n3, which is gone permanently, or information that n2 had.
#[test]
fn recover_helps_nodes_that_can_not_agree() {
    isolated("recover_helps_nodes_that_can_not_agree", || {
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
                .2
                .contains("run `kube-vip node recover` on a node that has one")
        });
        wait_until("nobody leads, or holds", secs(10), || {
            cluster.holders().is_empty() && cluster.nodes[0].wait_status().leader.is_none()
        });
        let (done, out, why) = recover(&cluster.nodes[0]);
        assert!(done && out.contains("continuing this node's log"), "{out}{why}");
        cluster.wait_settled();
        wait_until("there is nothing to recover", secs(30), || {
            recover(&cluster.nodes[0]).2.contains("nothing to recover")
        });
    });
}

//! One configuration file for all nodes: a change on one node is applied on all of them.

use lab::backend::Kind;
use lab::node::{RAFT_PORT, write_config};
use lab::{
    Backend, Host, Lab, Node, NodeConfig, Prober, Process, STEADY, isolated, secs, wait_for,
    wait_until,
};
use std::net::{IpAddr, Ipv4Addr};

const VIP: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 100);
const SECOND: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 101);

/// Returns the configuration file of these nodes, with `more` lines.
fn text(hosts: &[Host], more: &str) -> String {
    let nodes = hosts.iter().map(|host| {
        format!("- {{id: {}, address: {}, port: {RAFT_PORT}}}\n", host.name(), host.ip4())
    });
    format!(
        "# ours\nnodes:\n{}interface: eth0\ntiming: {STEADY}\n{more}",
        nodes.collect::<String>()
    )
}

struct Net {
    hosts: Vec<Host>,
    nodes: Vec<Node>,
    client: Host,
}

impl Net {
    fn start(lab: &Lab, more: &str) -> Self {
        let hosts: Vec<Host> = ["n1", "n2", "n3"].map(|name| lab.host(name)).into();
        let client = lab.host("client");
        let start = |host: &Host| {
            let file = write_config(host.name(), &text(&hosts, more));
            Node::start_file(host, &NodeConfig::single(host), &file)
        };
        let nodes = hosts.iter().map(start).collect();
        let net = Self { hosts, nodes, client };
        net.wait_all(&[0, 1, 2]);
        net
    }

    /// Waits until these nodes agree on the holder and can write to the shared log.
    #[track_caller]
    fn wait_all(&self, nodes: &[usize]) {
        wait_until("all nodes name one holder and one leader", secs(60), || {
            let views = nodes
                .iter()
                .map(|n| self.nodes[*n].status())
                .collect::<Option<Vec<_>>>()
                .unwrap_or_default();
            let same =
                |s: &kube_vip_status::NodeStatus| (s.leader.clone(), s.addresses[0].holder.clone());
            !views.is_empty()
                && views.iter().all(|s| {
                    same(s) == same(&views[0])
                        && s.leader.is_some()
                        && s.addresses[0].holder.is_some()
                })
        });
    }

    fn write(&self, node: usize, more: &str) -> String {
        let text = text(&self.hosts, more);
        std::fs::write(self.nodes[node].file(), &text).expect("the lab's directory is writable");
        text
    }

    fn file(&self, node: usize) -> String {
        std::fs::read_to_string(self.nodes[node].file()).expect("it is there")
    }

    fn holders(&self, address: impl Into<IpAddr>) -> Vec<usize> {
        let address = address.into();
        (0..3).filter(|n| self.hosts[*n].has(address)).collect()
    }

    /// Starts a command without waiting for it. `name` is that of its log.
    fn spawn(&self, node: usize, name: &str, words: &[&str]) -> Process {
        let mut command = lab::node::kube_vip();
        command.args(words).arg("-c").arg(self.nodes[node].file());
        self.hosts[node].spawn(name, &command)
    }

    #[track_caller]
    fn run_ok(&self, node: usize, words: &[&str]) -> String {
        let (ok, out, error) = self.nodes[node].run_command(words);
        assert!(ok, "{words:?}: {out}{error}\n{}", self.nodes[node].log());
        out
    }

    #[track_caller]
    fn run_err(&self, node: usize, words: &[&str]) -> String {
        let (ok, out, error) = self.nodes[node].run_command(words);
        assert!(!ok, "{words:?}: {out}");
        error
    }
}

#[test]
fn one_reload_changes_all_nodes_and_loses_no_connection() {
    isolated("one_reload_changes_all_nodes_and_loses_no_connection", || {
        let lab = Lab::new();
        let server = lab.host("server");
        let backend = Backend::start(&server, 8080, Kind::Name);
        let web = format!(
            "loadBalancers:\n- {{name: web, listen: vip:80, backends: [{}]}}\n",
            backend.yaml()
        );
        let net = Net::start(&lab, &format!("vip: {VIP}\n{web}"));
        let before = net.holders(VIP);
        let pings = Prober::start(&net.client, VIP);
        pings.wait_answer(secs(20));
        let new = net.write(1, &format!("vip: [{VIP}, {SECOND}]\n{web}"));
        assert!(net.run_ok(1, &["status"]).contains("changes that aren't applied yet"));
        let said = net.run_ok(1, &["reload"]);
        assert!(said.contains("was applied on n1, n2, n3: vip"), "{said}");
        assert!((0..3).all(|node| net.file(node) == new));
        wait_until("a node has the second address", secs(20), || net.holders(SECOND).len() == 1);
        assert_eq!(net.holders(VIP), before);
        assert!(pings.outages().is_empty(), "{:?}", pings.outages());
        let again = net.run_ok(2, &["reload"]);
        assert!(again.contains("nothing has changed"), "{again}");
    });
}

#[test]
fn the_first_file_is_an_agreed_one() {
    isolated("the_first_file_is_an_agreed_one", || {
        let net = Net::start(&Lab::new(), &format!("vip: {VIP}\n"));
        let first = net.file(1);
        net.write(1, &format!("vip: {SECOND}\n"));
        wait_until("the edit is discarded", secs(30), || {
            net.nodes[1].run_command(&["reload", "--discard"]).0
        });
        assert_eq!(net.file(1), first);
    });
}

/// It was started with the edited file, so only the log could show that the others lack it.
#[test]
fn a_node_without_the_log_does_not_call_its_file_unchanged() {
    isolated("a_node_without_the_log_does_not_call_its_file_unchanged", || {
        let net = Net::start(&Lab::new(), &format!("vip: {VIP}\n"));
        net.nodes.iter().for_each(Node::kill_both);
        std::fs::remove_dir_all(net.nodes[0].state_dir()).expect("its disk");
        net.write(0, &format!("vip: [{VIP}, {SECOND}]\n"));
        net.nodes[0].restart();
        net.nodes[0].wait_status();
        let why = net.run_err(0, &["reload"]);
        assert!(why.contains("2 are needed"), "{why}");
    });
}

/// Its file is the newest one in its own log.
#[test]
fn a_node_that_is_behind_neither_confirms_its_file_nor_undoes_a_newer_one() {
    isolated("a_node_that_is_behind_neither_confirms_its_file_nor_undoes_a_newer_one", || {
        let lab = Lab::new();
        let net = Net::start(&lab, &format!("vip: {SECOND}\n"));
        net.write(2, &format!("vip: {VIP}\n"));
        net.run_ok(2, &["reload"]);
        net.hosts[2].unplug();
        wait_until("another node leads", secs(60), || {
            net.nodes[0].wait_status().leader.is_some_and(|leader| leader != "n3")
        });
        let new = net.write(0, &format!("vip: [{VIP}, {SECOND}]\n"));
        net.run_ok(0, &["reload"]);
        net.run_err(2, &["reload"]);

        net.hosts[2].plug();
        wait_until("it has caught up", secs(60), || net.nodes[2].run_command(&["reload"]).0);
        assert!((0..3).all(|node| net.file(node) == new));
    });
}

/// Changes from one preset to another and back while clients use the address.
#[test]
fn timed_another_timing_needs_no_restart() {
    isolated("timed_another_timing_needs_no_restart", || {
        let lab = Lab::new();
        let net = Net::start(&lab, &format!("vip: {VIP}\n"));
        let before = net.holders(VIP);
        let pings = Prober::start(&net.client, VIP);
        pings.wait_answer(secs(20));
        for (node, timing) in [
            (0, "wifi"),
            (1, "{heartbeat: 100ms, lease: 800ms}"),
            (2, "{heartbeat: 1s, lease: 5s}"),
            (0, "lan"),
        ] {
            let text = net.write(node, &format!("vip: {VIP}\n")).replace(STEADY, timing);
            std::fs::write(net.nodes[node].file(), &text).expect("the lab's directory is writable");
            let said = net.run_ok(node, &["reload"]);
            assert!(said.contains("was applied on n1, n2, n3: timing"), "{said}");
            std::thread::sleep(secs(2)); // longer than a hold by the shorter of both
            assert_eq!(
                (net.holders(VIP), pings.outages().len()),
                (before.clone(), 0),
                "{timing}: {:?}",
                pings.outages()
            );
        }
        // Once the voters' last long lease is over, a takeover is as fast as the newest timing allows.
        std::thread::sleep(secs(4));
        net.nodes[before[0]].kill_both();
        let has_moved = || net.holders(VIP).iter().any(|node| !before.contains(node));
        wait_until("another node has the address", secs(2), has_moved);
    });
}

#[test]
fn a_node_that_was_away_gets_the_new_file() {
    isolated("a_node_that_was_away_gets_the_new_file", || {
        let lab = Lab::new();
        let net = Net::start(&lab, &format!("vip: {VIP}\n"));
        net.nodes[2].kill_both();
        net.wait_all(&[0, 1]);
        let new = net.write(0, &format!("vip: [{VIP}, {SECOND}]\n"));
        let said = net.run_ok(0, &["reload"]);
        assert!(said.contains("was applied on n1, n2; n3 gets it when it is connected"), "{said}");
        assert_ne!(net.file(2), new);
        net.nodes[2].restart();
        wait_until("it has the new file", secs(30), || net.file(2) == new);
        wait_until("and uses it", secs(30), || {
            net.nodes[2].status().is_some_and(|s| s.addresses.len() == 2)
        });
        // The file changes on another node while this one is away, and somebody also edits the
        // local file.
        net.nodes[2].kill_both();
        net.wait_all(&[0, 1]);
        let newer = net.write(1, &format!("vip: {VIP}\n"));
        net.run_ok(1, &["reload"]);
        let own = net.write(2, &format!("vip: [{VIP}, {SECOND}]\n# my note\n"));
        net.nodes[2].restart();
        net.nodes[2].wait_for_log("was edited and differs", secs(30));
        assert_eq!(net.file(2), own, "nothing that somebody wrote is lost");
        let words = |node: usize| {
            net.nodes[node]
                .run_command(&["status"])
                .1
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert!(
            words(2).contains("n3.yaml on n3 was edited and differs")
                && words(2).contains("reload --discard")
        );
        wait_until("the others say so, too", secs(20), || {
            words(0).contains("n3.yaml on n3 was edited and differs")
        });
        net.run_ok(2, &["reload", "--discard"]);
        wait_until("it has the newest file", secs(10), || net.file(2) == newer);
        wait_until("and uses it", secs(30), || {
            net.nodes[2].status().is_some_and(|s| s.addresses.len() == 1)
        });
    });
}

/// The log on its disk is newer than its file then. That is no edit, but an edit can look the same.
#[test]
fn a_node_that_restarts_before_it_could_use_the_new_file_still_gets_it() {
    isolated("a_node_that_restarts_before_it_could_use_the_new_file_still_gets_it", || {
        let net = Net::start(&Lab::new(), &format!("vip: {VIP}\n"));
        let (old, late) = (net.file(2), &net.nodes[2]);
        late.kill_both();
        net.wait_all(&[0, 1]);
        let web = "loadBalancers: [{port: 9000, backends: [10.99.0.77:80]}]";
        let new = net.write(0, &format!("vip: {VIP}\n{web}\n"));
        net.run_ok(0, &["reload"]);
        let port_in_use = Backend::start(&net.hosts[2], 9000, Kind::Name);
        late.restart();
        late.wait_for_log("doesn't use the configuration that the nodes agreed on", secs(30));
        wait_until("it has a majority, and refuses to undo the change", secs(30), || {
            net.run_err(2, &["reload"]).contains("the other nodes have a newer configuration")
        });
        late.kill_both();
        port_in_use.kill(&net.hosts[2]);
        let had = || std::fs::read(late.state_dir().join("had-config")).ok();
        let had_before = had();
        late.restart();
        wait_until("it has the new file", secs(30), || net.file(2) == new);

        wait_until("it has noted that", secs(30), || had() != had_before);
        late.kill_both();
        std::fs::write(late.file(), &old).expect("the lab's directory is writable");
        late.restart();
        late.wait_for_log("was edited and differs", secs(30));
        assert_eq!(net.file(2), old);
    });
}

#[test]
fn if_one_node_objects_nothing_changes() {
    isolated("if_one_node_objects_nothing_changes", || {
        let lab = Lab::new();
        let server = lab.host("server");
        let backend = Backend::start(&server, 8080, Kind::Name);
        let old = format!("vip: {VIP}\n");
        let net = Net::start(&lab, &old);
        let old = text(&net.hosts, &old);
        // A hook that only the administrator of n1 has allowed.
        let new = net.write(0, &format!("vip: {VIP}\nhooks: {{gained: /bin/true}}\n"));
        let why = net.run_err(0, &["reload"]);
        assert!(why.contains("n2: ") && why.contains("n3: ") && why.contains("/bin/true"), "{why}");
        assert_eq!(
            (net.file(0), net.file(1), net.file(2)),
            (new.clone(), old.clone(), old.clone())
        );
        for node in 1..3 {
            std::fs::write(net.nodes[node].file(), &new).expect("the lab's directory is writable");
        }
        net.run_ok(0, &["reload"]);
        // The same applies to a program that checks backends.
        let check = "healthCheck: {command: /bin/false}";
        let balancer = format!("{{listen: 9000, {check}, backends: [{}]}}", backend.yaml());
        net.write(
            1,
            &format!("vip: {VIP}\nhooks: {{gained: /bin/true}}\nloadBalancers: [{balancer}]\n"),
        );
        let why = net.run_err(1, &["reload"]);
        assert!(why.contains("n3: ") && why.contains("/bin/false"), "{why}");
        // A port that another program uses on n3, which is only noticed when the node tries to open
        // it.
        let _taken = Backend::start(&net.hosts[2], 9000, Kind::Name);
        let web = format!(
            "loadBalancers:\n- {{name: web, listen: 9000, backends: [{}]}}\n",
            backend.yaml()
        );
        let newer = net.write(1, &format!("vip: {VIP}\nhooks: {{gained: /bin/true}}\n{web}"));
        let why = net.run_err(1, &["reload"]);
        assert!(why.contains("the change was refused: n3: ") && why.contains("9000"), "{why}");
        wait_until("all have the file before", secs(20), || {
            (0..3).all(|node| net.file(node) == new)
        });
        let kept =
            why.split("Your changes are in ").nth(1).expect("nothing that somebody wrote is lost");
        assert_eq!(std::fs::read_to_string(kept.trim()).ok(), Some(newer));
    });
}

/// Format of 2020: the file says which of the nodes this machine is.
#[test]
fn a_file_for_one_node_stays_as_it_is() {
    isolated("a_file_for_one_node_stays_as_it_is", || {
        let lab = Lab::new();
        let net = Net::start(&lab, &format!("vip: {VIP}\n"));
        let config =
            NodeConfig { own_file: true, ..NodeConfig::member(&net.hosts[2], &net.hosts, false) };
        let own = config.yaml();
        std::fs::write(net.nodes[2].file(), &own).expect("the lab's directory is writable");
        net.nodes[2].kill_both();
        net.nodes[2].restart();
        net.wait_all(&[0, 1, 2]);
        let new = net.write(0, &format!("vip: [{VIP}, {SECOND}]\n"));
        let said = net.run_ok(0, &["reload"]);
        assert!(said.contains("was applied on n1, n2; n3 has a file of its own"), "{said}");
        assert_eq!((net.file(1), net.file(2)), (new, own.clone()));
        // `reload` refuses what a first start would refuse.
        std::fs::write(net.nodes[2].file(), format!("{own}secretFile: /run/lab/mistyped\n"))
            .expect("the lab's directory is writable");
        let why = net.run_err(2, &["reload"]);
        assert!(
            why.contains("the change was refused") && why.contains("mistyped does not"),
            "{why}"
        );

        // With the shared file, it follows the others without a restart.
        net.write(2, &format!("vip: [{VIP}, {SECOND}]\n"));
        net.run_ok(2, &["reload"]);
        let last = net.write(0, &format!("vip: {SECOND}\n"));
        net.run_ok(0, &["reload"]);
        wait_until("it has the next file", secs(20), || net.file(2) == last);
    });
}

/// As if each administrator had created a separate secret.
#[test]
fn secrets_that_would_cut_nodes_off_are_refused_and_common_ones_are_used_by_all() {
    isolated(
        "secrets_that_would_cut_nodes_off_are_refused_and_common_ones_are_used_by_all",
        || {
            let lab = Lab::new();
            let net = Net::start(&lab, &format!("vip: {VIP}\n"));
            let old = net.file(1);
            let write = |secret: &dyn Fn(usize) -> usize| {
                for (n, host) in net.hosts.iter().enumerate() {
                    host.sh(&format!(
                        "printf '%064d\\n' {} >/run/lab/{}/secret",
                        secret(n),
                        host.name()
                    ));
                }
            };
            write(&|n| n);
            let new = net.write(0, &format!("vip: {VIP}\nsecretFile: /proc/self/cwd/secret\n"));
            let why = net.run_err(0, &["reload"]);
            assert!(why.contains("n2: it has a different secret"), "{why}");
            assert_eq!((net.file(0), net.file(1), net.file(2)), (new.clone(), old.clone(), old));
            write(&|_| 7);
            net.run_ok(0, &["reload"]);
            assert_eq!((net.file(1), net.file(2)), (new.clone(), new));
            net.wait_all(&[0, 1, 2]);
        },
    );
}

#[test]
fn nodes_without_a_majority_return_to_the_previous_file() {
    isolated("nodes_without_a_majority_return_to_the_previous_file", || {
        let lab = Lab::new();
        let net = Net::start(&lab, &format!("vip: {VIP}\n"));
        net.nodes[2].kill_both(); // so that the trial takes a few seconds
        net.wait_all(&[0, 1]);
        let old = net.file(1);
        let new = net.write(0, &format!("vip: [{VIP}, {SECOND}]\n"));
        let reload = net.spawn(0, "reload", &["reload"]);
        wait_until("both use the new file", secs(5), || net.file(1) == new);
        net.hosts[0].unplug();
        wait_until("it was applied", secs(20), || net.nodes[1].wait_status().addresses.len() == 2);
        let edited = net.write(1, &format!("vip: {SECOND}\n"));
        reload.wait_for_log("couldn't reach a majority", secs(50));
        assert_eq!(net.file(0), old);
        wait_until("the other node's own trial has ended", secs(20), || net.file(1) == old);
        let copy = std::fs::read_to_string(net.nodes[1].file().with_extension("edited"));
        assert_eq!(copy.ok(), Some(edited), "an edit during the trial isn't lost");
        net.hosts[0].plug();
        net.nodes[2].restart();
        net.wait_all(&[0, 1, 2]);
        assert_eq!((net.file(0), net.file(1), net.file(2)), (old.clone(), old.clone(), old));
    });
}

/// The second node's file has the change already, but only on trial.
#[test]
fn a_repeated_command_does_not_confirm_a_change_that_is_undone() {
    isolated("a_repeated_command_does_not_confirm_a_change_that_is_undone", || {
        let lab = Lab::new();
        let net = Net::start(&lab, &format!("vip: {VIP}\n"));
        net.nodes[2].kill_both(); // so that the trial takes a few seconds
        net.wait_all(&[0, 1]);
        let (old, words) = (net.file(1), ["node", "add", "n4:10.99.0.44"]);
        let _add = net.spawn(0, "add", &words);
        wait_until("both have the new file", secs(20), || net.file(1) != old);
        net.hosts[0].unplug();
        let why = net.run_err(1, &words);
        assert!(why.contains("returned to the previous configuration"), "{why}");
        assert_eq!(net.file(1), old);
    });
}

#[test]
fn a_power_cut_in_the_middle_leaves_one_file() {
    isolated("a_power_cut_in_the_middle_leaves_one_file", || {
        let lab = Lab::new();
        let net = Net::start(&lab, &format!("vip: {VIP}\n"));
        for round in 0..4 {
            let vips = if round % 2 == 0 {
                format!("vip: [{VIP}, {SECOND}]\n")
            } else {
                format!("vip: {VIP}\n")
            };
            net.write(0, &vips);
            let reload = net.spawn(0, &format!("reload{round}"), &["reload"]);
            // the moment of the power cut
            std::thread::sleep(std::time::Duration::from_millis(20 * round));
            net.nodes.iter().for_each(Node::kill_both);
            drop(reload);
            net.nodes.iter().for_each(Node::restart);
            net.wait_all(&[0, 1, 2]);
            let files = wait_for("all have one file", secs(60), || {
                let files = [net.file(0), net.file(1), net.file(2)];
                (files[1] == files[2]).then_some(files)
            });
            assert!(files.iter().all(|file| file.starts_with("# ours") && file.ends_with("]\n")
                || file.ends_with("100\n")));
        }
    });
}

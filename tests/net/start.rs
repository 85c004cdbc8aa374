//! A node starts with whatever works on its machine.
use crate::net::second_network::connect;

use lab::{Cluster, CommandOutput, Host, Lab, Node, NodeConfig, secs, wait_until};
use nix::sys::signal::Signal;
use std::net::TcpListener;

/// Creates three hosts and their configurations, but starts nothing.
fn prepare_nodes(lab: &Lab, v6: bool) -> Vec<(Host, NodeConfig)> {
    let hosts: Vec<Host> = (1..=3).map(|n| lab.host(&format!("n{n}"))).collect();
    hosts.iter().map(|host| (host.clone(), NodeConfig::member(host, &hosts, v6))).collect()
}

fn start(lab: &Lab, nodes: &[(Host, NodeConfig)]) -> Cluster {
    let nodes: Vec<Node> = nodes.iter().map(|(host, config)| Node::start(host, config)).collect();
    let vip = nodes[0].config.vip;
    Cluster { nodes, client: lab.host("client"), vip }
}

#[test]
#[needs(Namespaces)]
fn an_interface_can_have_an_alternative_name() {
    let lab = Lab::new();
    let mut nodes = prepare_nodes(&lab, false);
    for ((host, config), name) in
        nodes.iter_mut().zip(["enp3s0", "enx0123456789abcdef", "a-name-longer-than-fifteen"])
    {
        host.sh(&format!("ip link property add dev eth0 altname {name}"));
        (config.own_file, config.interface) = (true, name.into());
    }
    let cluster = start(&lab, &nodes);
    let mut holder = cluster.wait_settled();
    for _ in 0..2 {
        let node = &cluster.nodes[holder];
        let is_fenced = node.wait_status().vips[0].fence_armed;
        assert_eq!(is_fenced, lab::fence::has_nf_tables(), "{}", node.log());
        let next = cluster.nodes[(holder + 1) % 3].id();
        let CommandOutput { success: is_moved, stderr: error, .. } =
            node.hand_over(&["--to", next]);
        assert!(is_moved, "{error}");
        holder = cluster.wait_holder_other_than(holder);
    }
}

/// As at boot, the kernel still checks whether another machine has the node's address.
#[test]
#[needs(Namespaces)]
fn a_node_starts_while_its_own_ipv6_address_is_being_checked() {
    let lab = Lab::new();
    let nodes = prepare_nodes(&lab, true);
    for (host, config) in &nodes {
        let address = config.address;
        host.sh(&format!(
            "ip address del {address}/64 dev eth0
             echo 1 > /proc/sys/net/ipv6/conf/eth0/accept_dad
             echo 5 > /proc/sys/net/ipv6/conf/eth0/dad_transmits
             ip address add {address}/64 dev eth0
             ip address show dev eth0 tentative | grep -q {address}"
        ));
    }
    start(&lab, &nodes).wait_settled();
}

/// Asserts that `check --here` and `start` both fail, and name the `reason`.
fn assert_both_refuse(host: &Host, config: &NodeConfig, reason: &str) {
    let node = Node::start(host, config);
    assert!(!node.wait_exit(secs(20)).success());
    node.wait_for_log(reason, secs(5));

    let checked = node.run_command(&["check", "--here"]);
    assert!(!checked.success && checked.stderr.contains(reason), "{reason}: {}", checked.stderr);
}

#[test]
#[needs(Namespaces)]
fn check_here_knows_that_a_first_start_needs_a_writable_disk() {
    let lab = Lab::new();
    let nodes = prepare_nodes(&lab, false);

    lab::sh("mount -t tmpfs -o ro tmpfs /var/lib/kube-vip");
    assert_both_refuse(&nodes[0].0, &nodes[0].1, "Read-only file system");

    lab::sh(
        "mount -t tmpfs -o size=1m,mode=755 tmpfs /var/lib/kube-vip
             ! head -c 2m /dev/zero > /var/lib/kube-vip/full",
    );
    assert_both_refuse(&nodes[1].0, &nodes[1].1, "No space left");
}

#[test]
#[needs(Namespaces)]
fn check_here_knows_that_the_port_is_taken() {
    let lab = Lab::new();
    let (host, mut config) = prepare_nodes(&lab, false).remove(0);
    config.own_file = true;
    let running = Node::start(&host, &config);
    running.wait_status();
    assert!(running.run_command(&["check", "--here"]).success);

    config.id = "other".into();
    assert_both_refuse(&host, &config, "for other nodes");
}

#[test]
#[needs(Namespaces)]
fn check_here_accepts_only_the_own_state_on_a_read_only_disk() {
    let lab = Lab::new();
    let cluster = start(&lab, &prepare_nodes(&lab, false));
    cluster.wait_settled();
    let [first, second, _] = &cluster.nodes[..] else { panic!("three nodes run") };
    first.wait_healthy();
    first.stop(Signal::SIGTERM);
    second.stop(Signal::SIGTERM);
    lab::sh("cd /var/lib/kube-vip; cp n1/* n2; mount --bind -o ro n1 n1");

    assert_both_refuse(&second.host, &second.config, "belongs to node n1");
    assert!(first.run_command(&["check", "--here"]).success);
    first.restart();
    first.wait_status();
}

const SECOND_VIP: &str = "10.98.0.100";

/// Adds a second interface, in another network.
fn add_eth1(host: &Host) {
    connect(host.name(), "eth1");
    let [.., number] = host.ip4().octets();
    host.sh(&format!("ip address add 10.98.0.{number}/24 dev eth1"));
}

/// Two of three nodes run, so both have to vote. The second one lacks the interface of the second
/// address.
fn a_node_without_an_interface_votes(
    entry: &str,
    reason: &str,
    remove: &str,
    restore: impl Fn(&Host),
) {
    let lab = Lab::new();
    let mut nodes = prepare_nodes(&lab, false);
    nodes.pop();
    for (host, config) in &mut nodes {
        config.interface.clear();
        config.vips = vec![config.vip.to_string(), entry.to_owned()];
        add_eth1(host);
    }
    nodes[1].0.sh(remove);
    let cluster = start(&lab, &nodes);
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes run") };
    let has_second_vip =
        |node: &Node| node.host.sh("ip address show dev eth1 || true").contains(SECOND_VIP);
    cluster.wait_settled();
    wait_until("the other node has the second address", secs(20), || has_second_vip(first));
    let expected = format!("ERROR     for {SECOND_VIP}, {reason} on {}", second.id());
    wait_until("status shows the reason", secs(10), || {
        second.run_command(&["status"]).stdout.contains(&expected)
    });

    // The broken interface doesn't prevent other changes, but a new address needs one that exists.
    let old = std::fs::read_to_string(first.file()).expect("the file exists");
    let reload = |text: String| {
        std::fs::write(first.file(), text).expect("the lab's directory is writable");
        first.run_command(&["reload"])
    };
    let lab::CommandOutput { success: is_applied, stderr: error, .. } =
        reload(format!("{old}# changed\n"));
    assert!(is_applied, "{error}");
    let typo = format!("vip: [{{address: 10.98.0.101, interface: eth7}}, {}, ", cluster.vip);
    let lab::CommandOutput { success: is_applied, stderr: error, .. } =
        reload(old.replace(&format!("vip: [{}, ", cluster.vip), &typo));
    assert!(!is_applied && error.contains("eth7 doesn't exist on this machine"), "{error}");

    restore(&second.host);
    wait_until("the node can have the VIP now", secs(20), || {
        second.run_command(&["handover", SECOND_VIP, "--to", second.id()]).success
    });
    wait_until("the node has the VIP", secs(10), || has_second_vip(second));
    let is_fenced = second.wait_status().vips[1].fence_armed;
    assert_eq!(is_fenced, lab::fence::has_nf_tables(), "{}", second.log());
}

#[test]
#[needs(Namespaces)]
fn a_node_whose_interface_is_turned_off_votes_and_uses_it_later() {
    a_node_without_an_interface_votes(
        &format!("{{address: {SECOND_VIP}, interface: eth1}}"),
        "eth1 has no link",
        "ip link set eth1 down",
        |host| _ = host.sh("ip link set eth1 up"),
    );
}

/// The file doesn't name the interface, so it has to be found when it appears.
#[test]
#[needs(Namespaces)]
fn a_node_whose_interface_is_missing_votes_and_uses_it_later() {
    a_node_without_an_interface_votes(
        SECOND_VIP,
        "there is no interface for the VIP",
        "ip link del eth1",
        add_eth1,
    );
}

/// Another program on two of three nodes uses the load balancer's port.
#[test]
#[needs(Namespaces)]
fn an_address_goes_to_a_node_whose_balancer_can_listen() {
    let lab = Lab::new();
    let mut nodes = prepare_nodes(&lab, false);
    for (_, config) in &mut nodes {
        config.balancer("web", 80, true, &["10.99.0.250:80".to_owned()]);
    }
    let listen = |host: &Host| host.enter(|| TcpListener::bind(("0.0.0.0", 80))).expect("free");
    let others: Vec<TcpListener> = nodes[..2].iter().map(|(host, _)| listen(host)).collect();
    let cluster = start(&lab, &nodes);
    let fails = |n: usize| cluster.nodes[n].service_problem();
    wait_until("the third node has the VIP", secs(30), || cluster.nodes[2].has_vip());
    let reason = fails(0).expect("web can't open its port");
    assert!(reason.contains("web can't open its port"), "{reason}");
    assert_eq!(fails(2), None);
    cluster.nodes[2].kill_both();
    wait_until("without a better node, another one has it", secs(30), || {
        cluster.nodes[..2].iter().any(Node::has_vip)
    });
    drop(others);
    wait_until("the load balancers listen", secs(20), || fails(0).is_none() && fails(1).is_none());
}

#[test]
#[needs(Namespaces)]
fn a_start_says_what_to_do_if_the_port_for_other_nodes_is_in_use() {
    let (host, config) = prepare_nodes(&Lab::new(), false).remove(0);
    let _other = host.enter(|| TcpListener::bind(("0.0.0.0", config.port))).expect("free");
    let file = lab::node::write_config("n1", &config.yaml());
    let out = host.run(lab::node::kube_vip().args(["start", "-c"]).arg(file));
    let advice = format!("`sudo ss -ltnp 'sport = :{}'` and stop it", config.port);
    let error = String::from_utf8_lossy(&out.stderr);
    assert!(!out.status.success() && error.contains(&advice), "{error}");
}

/// Starts the node again, and checks that it ends with these words.
#[track_caller]
fn assert_start_is_refused(node: &Node, words: &str) {
    node.restart();
    assert_eq!(node.wait_exit(secs(30)).code(), Some(78), "{}", node.log());
    assert!(node.log().contains(words), "{}", node.log());
}

#[test]
#[needs(Namespaces)]
fn a_node_with_an_invalid_file_goes_on_but_does_not_start_again() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let node = &cluster.nodes[cluster.wait_settled()];
    std::fs::write(node.file(), "vip: 10.99.0.300\n").expect("writable");

    node.wait_status_says("has changes that aren't applied yet");
    let warning = node.run_command(&["status"]).stderr;
    assert!(warning.contains("10.99.0.300") && warning.contains("can't start"), "{warning}");
    let CommandOutput { success: is_cleaned, stderr: why, .. } =
        node.run_command(&["node", "cleanup"]);
    assert!(!is_cleaned && why.contains("still running") && node.has_vip(), "{why}");

    node.kill_both();
    let CommandOutput { success: is_cleaned, stdout: said, stderr: why, .. } =
        node.run_command(&["node", "cleanup"]);
    assert!(is_cleaned && !node.has_vip(), "{said}{why}");
    assert!(node.host.has(node.host.ip4()));
    assert_start_is_refused(node, "10.99.0.300");
}

/// A known node waits. Under systemd it fails, and the unit tries again.
#[test]
#[needs(Namespaces)]
fn a_node_does_not_start_before_it_has_its_address() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        config.own_file = config.id == "n1";
    });
    cluster.wait_settled();

    for node in &cluster.nodes[..2] {
        let address = format!("{}/24 dev eth0", node.host.ip4());
        node.stop(Signal::SIGTERM);
        node.host.sh(&format!("ip address del {address}"));
        node.restart();
        node.wait_for_log("waiting for this machine's node address", secs(10));
        assert!(node.status().is_none());

        node.host.sh(&format!("ip address add {address}"));
        cluster.wait_settled();
    }

    // On a new machine, a wrong address is more likely a mistake.
    for node in &cluster.nodes {
        node.stop(Signal::SIGTERM);
        std::fs::remove_dir_all(node.state_dir()).expect("its state");
    }
    let new = &cluster.nodes[2];
    new.host.sh("ip -4 address flush dev eth0");
    assert_start_is_refused(new, "Unless it is still waiting for DHCP");

    let unit = include_str!("../../configs/kube-vip.service");
    assert!(unit.contains("\nRestart=always\n") && unit.contains("\nStartLimitIntervalSec=0\n"));
    assert!(!unit.contains("RestartPreventExitStatus"));
}

#[test]
#[needs(Namespaces)]
fn a_node_that_had_a_secret_does_not_start_without_one() {
    let lab = Lab::new();
    let (host, mut config) = prepare_nodes(&lab, false).remove(0);
    let node = Node::start(&host, &config);
    let marker = node.state_dir().join("had-secret");
    wait_until("it has noted that it has a secret", secs(30), || marker.exists());
    assert_eq!(std::fs::read(&marker).expect("readable"), b"");

    node.stop(Signal::SIGTERM);
    config.secret_file = None;
    std::fs::write(node.file(), config.yaml()).expect("writable");
    assert_start_is_refused(&node, &format!("remove {}", marker.display()));

    std::fs::remove_file(&marker).expect("writable");
    node.restart();
    node.wait_status();
}

#[test]
#[needs(Namespaces)]
fn a_second_start_is_refused_and_changes_nothing() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let node = Node::start(&host, &NodeConfig::single(&host));
    wait_until("the address is held", secs(20), || node.has_vip() && node.held());
    let list = || host.sh("ls -ln /run/kube-vip /var/lib/kube-vip/n1");
    wait_until("it has saved its first move", secs(20), || list().contains(" history\n"));
    let before = list();
    let CommandOutput { success: is_started, stderr: error, .. } = node.run_command(&["start"]);
    assert!(!is_started && error.contains("kube-vip is already running"), "{error}");
    assert!(node.has_vip() && list() == before, "{before}\n{}", list());
}

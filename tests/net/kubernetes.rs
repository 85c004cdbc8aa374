//! A real Kubernetes cluster: one address for its API servers and addresses for its Services, with
//! all kinds of failures.

use lab::kubernetes::{Kubernetes, MANIFESTS, service};
use lab::net::VIP4;
use lab::node::{kube_vip, write_config};
use lab::sessions::{NameService, Session, add_crowd, crowd_address};
use lab::{
    ArpWatch, Backend, Host, Kind, LEASE, Lab, Node, NodeConfig, Prober, Process, SHORT_LEASE,
    is_timed_run, never_within, secs, wait_for, wait_until,
};
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::io::Read;
use std::net::{Ipv4Addr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

const MOVE: Duration = secs(30);
/// The first address for Services.
const WEB: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 200);
const LAST: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 201);
const SERVICES: &str = "10.99.0.200-10.99.0.202";
/// Used by a printer.
const PRINTER: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 202);

/// One control plane for all these tests, because starting it takes longer than the tests.
#[test]
#[needs(Namespaces, Kubernetes)]
fn nodes_find_each_other_and_keep_their_addresses_whatever_fails() {
    let lab = Lab::new();
    let mut cluster = Kubernetes::start(&lab, 3);
    cluster.kubectl_ok(&format!("apply --dry-run=server -k {MANIFESTS}"));
    let (client, web) = (lab.host("client"), lab.host("web"));
    let _backend = Backend::start(&web, 8080, Kind::Name);
    let _pods: Vec<Backend> =
        cluster.hosts[1..].iter().map(|host| Backend::start(host, 8080, Kind::Name)).collect();
    let watches = [VIP4, WEB, LAST].map(|address| ArpWatch::start(&client, address));

    let begun = Instant::now();
    let lease = if is_timed_run() { SHORT_LEASE } else { LEASE };
    let nodes = cluster.pods(SERVICES, &format!("lease: {lease}\n"));
    wait_holder(&nodes);
    println!("first start: held after {} ms", begun.elapsed().as_millis());
    wait_voters(&nodes, &["n1", "n2", "n3"]);
    an_address_stays_with_the_machine_that_has_it(&cluster, &lab.host("printer"), &web);
    services_get_addresses(&cluster, &client, &web);
    an_address_is_where_its_pod_is(&cluster, &client);
    only_the_ports_of_a_service_answer(&cluster, &client);
    a_node_that_is_not_ready_gives_services_away(&cluster, &nodes);
    others_take_over(&nodes, &client);
    services_need_no_api_server(&cluster, &nodes, &client);
    the_address_leaves_a_dead_api_server(&mut cluster, &nodes);
    watches.iter().for_each(ArpWatch::assert_one_holder);
}

fn wait_holder(nodes: &[Node]) -> usize {
    wait_for("one node has the VIP", MOVE, || {
        let with: Vec<usize> = (0..nodes.len()).filter(|&i| nodes[i].has_vip()).collect();
        <[usize; 1]>::try_from(with).ok().map(|[one]| one)
    })
}

/// Waits until any node can fail without an interruption, because all others take part.
fn wait_safe(nodes: &[Node]) {
    // Some addresses get no answer on purpose: a printer has one, or no API server runs.
    let is_safe = |node: &Node| {
        let s = node.status()?;
        let votes = s.voters.len() >= 3
            && s.machines().all(|machine| machine.is_running && !machine.is_quiet());
        let redundancy = s.redundancy?;
        Some(redundancy.is_safe || votes && s.health == kube_vip_status::Health::Down)
    };
    wait_until("all nodes take part", secs(60), || {
        nodes.iter().all(|node| is_safe(node) == Some(true))
    });
}

/// Waits until all running nodes agree that these have a vote.
fn wait_voters(nodes: &[Node], voters: &[&str]) {
    wait_until(&format!("{voters:?} vote"), secs(60), || {
        let running = nodes.iter().filter(|node| !node.ended());
        running.map(Node::status).all(|status| status.is_some_and(|s| s.voters == voters))
    });
}

/// Returns what a client reads from this address and port.
fn answer(client: &Host, address: Ipv4Addr, port: u16) -> Option<String> {
    client.enter(|| {
        let mut stream =
            TcpStream::connect_timeout(&(address, port).into(), Duration::from_millis(200)).ok()?;
        stream.set_read_timeout(Some(secs(1))).ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).ok()?;
        Some(text)
    })
}

fn services_get_addresses(cluster: &Kubernetes, client: &Host, web: &Host) {
    let service = |name: &str| service(name, "", web, None);
    let begun = Instant::now();
    cluster.create(&service("a"));
    wait_until("the Service answers", MOVE, || answer(client, WEB, 80).as_deref() == Some("web\n"));
    println!("a new Service answers after {} ms", begun.elapsed().as_millis());

    cluster.create(&(service("b") + &service("c")));
    wait_until("so does the second", MOVE, || answer(client, LAST, 80).is_some());
    let events = || cluster.kubectl_ok("get events");
    wait_until("the third is told that there is none", MOVE, || {
        events().contains("no IPv4 address is free")
    });
    cluster.kubectl_ok("delete service b");
    let address =
        || cluster.kubectl_ok("get service c -o jsonpath={.status.loadBalancer.ingress[*].ip}");
    wait_until("it gets the address of the second", MOVE, || address() == LAST.to_string());
    let rival = self::service("d", &format!("loadBalancerIP: {WEB},"), web, None);
    let refusals = || events().matches("is taken: default/a uses port 80/TCP there").count();
    cluster.create(&rival);
    wait_until("who wants another's address is told", MOVE, || refusals() > 0);
    cluster.kubectl_ok("delete service d");
    cluster.kubectl_ok("annotate service c kube-vip.io/ignore=true");
    wait_until("that of an ignored one goes", MOVE, || {
        !cluster.hosts.iter().any(|host| host.has(LAST))
    });

    let earlier_refusals = refusals();
    cluster.create(&rival);
    wait_until("a new Service with that name is told too", MOVE, || refusals() > earlier_refusals);
    cluster.kubectl_ok("delete service c d");
}

fn an_address_stays_with_the_machine_that_has_it(cluster: &Kubernetes, printer: &Host, web: &Host) {
    printer.sh(&format!("ip address add {PRINTER}/24 dev eth0"));
    cluster.create(&service("taken", &format!("loadBalancerIP: {PRINTER},"), web, None));
    wait_until("people are told", MOVE, || {
        assert!(!cluster.hosts.iter().any(|host| host.has(PRINTER)), "two machines have it");
        cluster
            .kubectl_ok("get events")
            .contains(&format!("uses {PRINTER}: remove the address there"))
    });
}

fn an_address_is_where_its_pod_is(cluster: &Kubernetes, client: &Host) {
    for host in &cluster.hosts[1..] {
        cluster.create(&service("here", "externalTrafficPolicy: Local,", host, Some(host)));
        let own = Some(format!("{}\n", host.name()));
        wait_until("it is where its Pod is", MOVE, || answer(client, LAST, 80) == own);
    }
    cluster.kubectl_ok("delete service here");
}

fn only_the_ports_of_a_service_answer(cluster: &Kubernetes, client: &Host) {
    let connects = |address: Ipv4Addr| {
        client.enter(|| TcpStream::connect_timeout(&(address, 6443).into(), secs(2)).is_ok())
    };
    assert!(connects(VIP4) && cluster.hosts.iter().all(|host| connects(host.ip4())));
    assert!(!connects(WEB));
    let holder = cluster.hosts.iter().find(|host| host.has(WEB)).expect("it has answered");
    wait_until("its holder is a client too", MOVE, || answer(holder, WEB, 80).is_some());
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn a_stranger_reaches_no_node_port_at_the_vip_of_a_service() {
    let lab = Lab::new();
    let cluster = Kubernetes::start(&lab, 1);
    let [client, stranger, web] = ["client", "stranger", "web"].map(|name| lab.host(name));
    let _backend = Backend::start(&web, 8080, Kind::Name);
    let node = &cluster.pods(SERVICES, "nodes: [single]\n")[0];

    let ranges = format!("loadBalancerSourceRanges: [{}/32],", client.ip4());
    let yaml = service("admin", &ranges, &web, None);
    let with_ports =
        |port: u16| yaml.replace("port: 80,", &format!("port: {port}, nodePort: 30080,"));
    let reaches = |host: &Host, address, port| answer(host, address, port).is_some();

    // With the same number, kube-proxy passes the stranger on to the NodePort.
    for port in [80, 30080] {
        cluster.create(&with_ports(port));
        wait_until("the client is served", MOVE, || reaches(&client, WEB, port));
        wait_until("the NodePort works", MOVE, || reaches(&stranger, node.host.ip4(), 30080));

        assert!(!reaches(&stranger, WEB, port) && !reaches(&stranger, WEB, 30080), "{port}");
    }
}

fn a_node_that_is_not_ready_gives_services_away(cluster: &Kubernetes, nodes: &[Node]) {
    let old = nodes.iter().position(|node| node.host.has(WEB)).expect("it has answered");
    let set_ready = |value: &str| {
        let status =
            format!(r#"{{"status":{{"conditions":[{{"type":"Ready","status":"{value}"}}]}}}}"#);
        cluster.kubectl_ok(&format!(
            "patch node {} --subresource=status -p {status}",
            nodes[old].id()
        ));
    };
    set_ready("False");
    wait_taken_over(nodes, old, WEB);
    set_ready("True");

    let old = nodes.iter().position(|node| node.host.has(WEB)).expect("it was taken over");
    let event = format!("{WEB} is on node {}", nodes[old].id());
    wait_until("an event names the node", MOVE, || {
        cluster.kubectl_ok("get events").contains(&event)
    });
    cluster.kubectl_ok(&format!("cordon {}", nodes[old].id()));
    wait_taken_over(nodes, old, WEB);
    cluster.kubectl_ok(&format!("uncordon {}", nodes[old].id()));
}

fn others_take_over(nodes: &[Node], client: &Host) {
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        wait_safe(nodes);
        let prober = Prober::tcp(client, (WEB, 80).into());
        prober.wait_answer(MOVE);
        let old = nodes.iter().position(|node| node.host.has(WEB)).expect("it answered");
        if signal == Signal::SIGKILL {
            nodes[old].kill_both();
        } else {
            assert!(nodes[old].stop(signal).success());
        }
        wait_taken_over(nodes, old, WEB);
        prober.wait_answer(MOVE);
        let outage = prober.longest_outage();
        println!("{signal}: the Service answered nobody for {} ms", outage.as_millis());
        // A busy machine misses the prober's deadline now and then.
        if is_timed_run() {
            assert!(outage < secs(3));
        }
        nodes[old].restart();
    }
}

fn wait_taken_over(nodes: &[Node], old: usize, address: Ipv4Addr) {
    wait_until("another node has it", MOVE, || {
        nodes.iter().enumerate().any(|(i, node)| i != old && node.host.has(address))
    });
}

/// No Service moves while no API server answers. If a node fails even then, another one takes over, and
/// the node can start again.
fn services_need_no_api_server(cluster: &Kubernetes, nodes: &[Node], client: &Host) {
    wait_safe(nodes);
    let prober = Prober::start(client, WEB);
    prober.wait_answer(MOVE);
    cluster.etcd.signal(Signal::SIGSTOP);
    wait_until("the control plane's Lease expires", MOVE, || !nodes.iter().any(Node::has_vip));
    assert!(prober.longest_outage() < secs(1), "{:?}", prober.outages());

    let old = nodes.iter().position(|node| node.host.has(WEB)).expect("it answered");
    nodes[old].kill_both();
    wait_taken_over(nodes, old, WEB);
    nodes[old].restart();
    wait_safe(nodes);
    let old = nodes.iter().position(|node| node.host.has(WEB)).expect("it was taken over");
    nodes[old].kill_both(); // the others have a quorum only with the node that was restarted
    wait_taken_over(nodes, old, WEB);
    nodes[old].restart();
    cluster.etcd.signal(Signal::SIGCONT);
}

fn the_address_leaves_a_dead_api_server(cluster: &mut Kubernetes, nodes: &[Node]) {
    let old = wait_holder(nodes);
    cluster.servers[old].signal(Signal::SIGKILL);
    wait_taken_over(nodes, old, VIP4);
}

/// The nodes can't use their port, so they never find a quorum.
#[test]
#[needs(Namespaces, Kubernetes)]
fn the_control_plane_needs_nothing_but_its_api() {
    let lab = Lab::new();
    let mut cluster = Kubernetes::start(&lab, 2);
    cluster.join(lab.host("n3"));
    let watch = ArpWatch::start(&lab.host("client"), VIP4);
    let _webmin = Backend::start(&cluster.hosts[0], 10001, Kind::Name);
    cluster.hosts[1].sh("nft 'table inet wall { chain c { type filter hook input priority 0; th dport 10001 drop; }; chain o { type filter hook output priority 0; th dport 10001 drop; }; }'");
    let nodes = cluster.pods(SERVICES, "clusterPort: 10001\n");
    let old = wait_holder(&nodes);
    for text in ["can't use port 10001", "open TCP and UDP port 10001"] {
        wait_until(text, MOVE, || cluster.kubectl_ok("get events").contains(text));
    }
    assert!(!nodes[0].run_command(&["status", "--ready"]).success);

    wait_until("it moves", MOVE, || {
        nodes[1 - old].has_vip() || nodes[old].run_command(&["handover"]).success
    });
    nodes[1 - old].kill_both();
    wait_until("the other server has it", MOVE, || nodes[old].has_vip());
    assert!(nodes[old].stop(Signal::SIGTERM).success());
    wait_until("the worker says why it doesn't take it", MOVE, || {
        let status = nodes[2].run_command(&["status"]).stdout;
        status
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
            .contains("no API server runs on n3, so no node holds")
    });
    never_within("a worker has it", secs(14), || nodes[2].has_vip().then_some(()));
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn two_installations_have_two_vips_and_a_server_may_change_its_address() {
    let lab = Lab::new();
    let mut cluster = Kubernetes::start(&lab, 1);
    cluster.join(lab.host("n2"));
    let start = |host: &Host, yaml: &str| {
        Node::start_file(host, &NodeConfig::single(host), &write_config(host.name(), yaml))
    };
    let first = start(&cluster.hosts[0], &format!("vip: {VIP4}\nhealthCheck: kube-apiserver"));
    wait_until("the first has its VIP", MOVE, || first.has_vip());

    let second = start(&cluster.hosts[1], &format!("vip: {WEB}"));
    second.wait_status_says("give each its own `leaseName`");
    assert_eq!(second.wait_status().vips[0].holder, None);
    second.stop(Signal::SIGTERM);

    // It gets the permissions that its manifest asks for, and leaves those of the first alone.
    let flags = format!("sample manifest --daemonset --vip {WEB} --set leaseName=default/second");
    let manifest = second.host.run(kube_vip().args(flags.split(' '))).stdout;
    cluster.create(&String::from_utf8_lossy(&manifest));
    let account = "--as system:serviceaccount:kube-system:kube-vip";
    cluster.kubectl_ok(&format!("auth can-i update lease/second {account}-second"));
    cluster.kubectl_ok(&format!("auth can-i -n kube-system update lease/plndr-cp-lock {account}"));

    let yaml =
        format!("vip: {WEB}\nleaseName: default/second\nkubeconfig: /run/lab/super-admin.conf");
    let second = start(&cluster.hosts[1], &yaml);
    wait_until("both have their VIPs", MOVE, || first.has_vip() && second.host.has(WEB));

    let old = first.host.ip4();
    first.host.sh(&format!("ip addr del {old}/24 dev eth0; ip addr add 10.99.0.77/24 dev eth0"));
    // The API server has to connect to etcd anew.
    cluster.servers[0].signal(Signal::SIGKILL);
    cluster.servers[0].wait_exit(MOVE);
    wait_until("the VIP is gone", MOVE, || !first.has_vip());
    let _server = lab::kubernetes::serve(&first.host);
    wait_until("it is back", secs(90), || first.has_vip());
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn a_second_installation_for_services_is_told_what_it_shares() {
    let lab = Lab::new();
    let mut cluster = Kubernetes::start(&lab, 1);
    cluster.join(lab.host("n2"));
    let start = |host: &Host, keys: &str| {
        let yaml = format!("services: {WEB}\n{keys}");
        Node::start_file(host, &NodeConfig::single(host), &write_config(host.name(), &yaml))
    };

    let first = start(&cluster.hosts[0], "election: lease");
    wait_until("the first has the Lease", MOVE, || first.wait_status().leader.is_some());
    let second = start(&cluster.hosts[1], "election: lease\nloadBalancerClass: x.io/two");
    second.wait_status_says("give each its own `servicesLeaseName`");
    second.stop(Signal::SIGTERM);
    first.stop(Signal::SIGTERM);

    let first = [start(&cluster.hosts[0], "")];
    wait_voters(&first, &["n1"]);
    let second = start(&cluster.hosts[1], "leaseName: second");
    second.wait_status_says("the list of nodes belongs to the installation");
    assert_eq!(first[0].wait_status().peers, []);
}

/// At most five nodes vote. The others hold addresses, too.
#[test]
#[needs(Namespaces, Kubernetes)]
fn nodes_join_and_hold_addresses_without_a_vote() {
    let lab = Lab::new();
    let mut cluster = Kubernetes::start(&lab, 1);
    (2..=3).for_each(|n| cluster.join(lab.host(&format!("n{n}"))));
    let balancer = "{name: web, listen: 8099, backends: ['127.0.0.1:81', '127.0.0.1:82']}";
    let settings = format!("lease: {LEASE}\nloadBalancers: [{balancer}]\n");
    let mut nodes = cluster.pods(SERVICES, &settings);
    wait_voters(&nodes, &["n1", "n2", "n3"]);
    let watch = ArpWatch::start(&lab.host("client"), WEB);

    for n in 4..=6 {
        cluster.join(lab.host(&format!("n{n}")));
        nodes.push(cluster.pod(&cluster.hosts[n - 1], SERVICES, &settings));
    }
    wait_voters(&nodes, &["n1", "n2", "n3", "n4", "n5"]);
    // Only the node without a vote has a Pod.
    let last = &cluster.hosts[5];
    cluster.create(&service("here", "externalTrafficPolicy: Local,", last, Some(last)));
    watch.wait_answer_by(last, MOVE);
    watch.assert_one_holder();

    // Only n1 has an API server.
    wait_until("its cordon is refused", MOVE, || {
        let knows_holder = nodes[5].wait_status().vips[0].holder.is_some();
        knows_holder
            && nodes[5]
                .run_command(&["cordon", "--force", "n1"])
                .stderr
                .contains("give up its Lease")
    });

    let printer = lab.host("printer");
    printer.sh(&format!("ip address add {PRINTER}/24 dev eth0"));
    cluster.create(&service("taken", &format!("loadBalancerIP: {PRINTER},"), last, None));
    nodes[5].wait_status_says("another machine");
    let (_, said) = nodes[5].status_text();
    assert!(!said.contains("no vote yet"), "{said}");
    assert_eq!(nodes[5].run_command(&["status", "--ready"]).code, Some(0));

    let cordon = |backend| nodes[5].run_command(&["cordon", "--backend", backend]);
    assert_eq!(cordon("127.0.0.1:81").code, Some(0));
    nodes[1].wait_status_says("127.0.0.1:81 was cordoned on n6");
    assert!(cordon("127.0.0.1:82").stderr.contains("last working backend"));
}

/// A node that is the only voter could hold the VIP alone, also with a log from long ago.
#[test]
#[needs(Namespaces, Kubernetes)]
fn a_pair_passes_on_its_vote_and_forgets_earlier_clusters() {
    let lab = Lab::new();
    let mut cluster = Kubernetes::start(&lab, 1);
    cluster.join(lab.host("n2"));
    cluster.create(&service("a", "", &cluster.hosts[0], None));
    // The Go program may keep the control plane's address.
    cluster.create(
        "{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: plndr-cp-lock, namespace: kube-system},
          spec: {holderIdentity: n1, leaseDurationSeconds: 600}}",
    );
    // The voters only change a few leases after their last change.
    let lease = if is_timed_run() { SHORT_LEASE } else { LEASE };
    let yaml = format!("services: 10.99.0.0, {SERVICES}\ninterface: eth0\nlease: {lease}\n");
    let start = |host: &Host| {
        Node::start_file(host, &NodeConfig::single(host), &write_config(host.name(), &yaml))
    };
    let nodes: Vec<Node> = cluster.hosts.iter().map(start).collect();
    let watch = ArpWatch::start(&lab.host("client"), WEB);
    wait_voters(&nodes, &["n1", "n2"]);
    watch.wait_answer(MOVE);
    nodes[0].signal(Signal::SIGTERM);
    assert!(nodes[0].wait_exit(MOVE).success());
    assert!(!nodes[0].log().contains("stopping before another node"), "it has waited in vain");
    assert_eq!(nodes[1].wait_status().voters, ["n2"]);
    watch.wait_answer_by(&nodes[1].host, MOVE);

    // The administrator starts anew, but forgets the disk of n2.
    nodes[1].kill_both();
    cluster.kubectl_ok("-n kube-vip-nodes delete secret kube-vip");
    std::fs::remove_dir_all(nodes[0].state_dir()).expect("it has a state");
    nodes[0].restart();
    watch.wait_answer_by(&nodes[0].host, MOVE);
    nodes[1].restart();
    wait_voters(&nodes, &["n1", "n2"]);
    watch.assert_one_holder();

    // After `kubeadm reset`, the next cluster has another authority, and no Secret.
    nodes.iter().for_each(Node::kill_both);
    std::fs::write(nodes[0].state_dir().join("cluster"), "old\n").expect("it is writable");
    cluster.kubectl_ok("-n kube-vip-nodes delete secret kube-vip");
    nodes[0].restart();
    wait_voters(&nodes, &["n1"]);
    watch.wait_answer_by(&nodes[0].host, MOVE);
}

/// Starts Pods that only serve one Service, on these many nodes. The API server is on another machine.
fn start_with_service(lab: &Lab, count: usize) -> (Kubernetes, Vec<Node>, ArpWatch) {
    let mut cluster = Kubernetes::start(lab, 1);
    (0..count).for_each(|n| cluster.join(lab.host(&format!("n{}", n + 2))));
    cluster.create(&service("a", "", &cluster.hosts[0], None));
    let yaml = format!("services: {SERVICES}\ninterface: eth0\nlease: {LEASE}\n");
    let start = |host: &Host| {
        Node::start_file(host, &NodeConfig::single(host), &write_config(host.name(), &yaml))
    };
    let nodes = cluster.hosts[1..].iter().map(start).collect();
    (cluster, nodes, ArpWatch::start(&lab.host("client"), WEB))
}

fn wait_service_holder(nodes: &[Node]) -> usize {
    wait_for("a node has the Service", secs(60), || {
        nodes.iter().position(|node| !node.ended() && node.host.has(WEB))
    })
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn a_node_that_gets_another_address_ends_and_rejoins() {
    let (_cluster, nodes, _watch) = start_with_service(&Lab::new(), 3);
    wait_voters(&nodes, &["n2", "n3", "n4"]);
    let node = &nodes[0];

    node.host.sh(&format!("ip address del {}/24 dev eth0", node.host.ip4()));
    node.host.sh("ip link add backup up type veth peer name modem; ip link set modem up");
    node.host
        .sh("ip address add 192.168.77.5/24 dev backup; ip route add default via 192.168.77.1");
    lab::never_within("it moves to the backup", secs(15), || node.ended().then_some(()));

    node.host.sh("ip link del backup");
    node.host.sh("ip address add 10.99.0.77/24 dev eth0; ip route add 10.96.0.0/16 dev eth0");
    node.wait_for_log("has changed from", MOVE);
    wait_until("it ends", MOVE, || node.ended());

    node.restart();
    wait_until("the others reach it there", MOVE, || {
        let mut peers = nodes[1].wait_status().peers.into_iter();
        peers.any(|peer| peer.is_reachable && peer.address.ip().to_string() == "10.99.0.77")
    });
    wait_voters(&nodes, &["n2", "n3", "n4"]);
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn a_lease_is_the_third_vote_of_two_nodes() {
    let (cluster, nodes, watch) = start_with_service(&Lab::new(), 2);
    wait_voters(&nodes, &["n2", "n3"]);
    wait_safe(&nodes);

    // Both run and reach the API server, but not each other.
    let wall = "table inet wall { chain i { type filter hook input priority 0; th dport 10000 drop; th sport 10000 drop; }; }";
    nodes[0].host.sh(&format!("nft '{wall}'"));
    wait_until("an event says so", MOVE, || {
        cluster.kubectl_ok("get events").contains("Services depend on the API server")
    });
    watch.wait_answer(MOVE);
    nodes[0].host.sh("nft delete table inet wall");
    wait_safe(&nodes);

    let old = wait_service_holder(&nodes);
    nodes[old].kill_both();
    watch.wait_answer_by(&nodes[1 - old].host, MOVE);

    // The survivor keeps the address while it becomes the only voter.
    cluster.kubectl_ok(&format!("delete node {}", nodes[old].id()));
    wait_voters(&nodes, &[nodes[1 - old].id()]);
    let log = nodes[1 - old].log();
    let (_, after) = log.rsplit_once("now holding").expect("it holds");
    assert!(after.contains("bootstrapped again") && !after.contains("releasing"), "{after}");
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn the_survivor_of_two_nodes_keeps_its_vips_when_the_other_returns() {
    let (_cluster, nodes, watch) = start_with_service(&Lab::new(), 2);
    wait_voters(&nodes, &["n2", "n3"]);
    wait_safe(&nodes);
    let old = wait_service_holder(&nodes);
    let survivor = &nodes[1 - old];
    nodes[old].kill_both();
    watch.wait_answer_by(&survivor.host, MOVE);
    let earlier_log = survivor.log();

    // Without this file, the voter waits longest before it grants anything.
    std::fs::remove_file(nodes[old].state_dir().join("longest-lease")).expect("it has voted");
    nodes[old].restart();
    wait_safe(&nodes);

    let log = &survivor.log()[earlier_log.len()..];
    assert!(!log.contains("releasing"), "{log}");
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn services_come_back_when_kubernetes_says_that_the_voters_are_gone() {
    let (cluster, nodes, watch) = start_with_service(&Lab::new(), 3);
    wait_voters(&nodes, &["n2", "n3", "n4"]);

    // A machine that runs obeys by itself, and returns when the taint is gone.
    let old = wait_service_holder(&nodes);
    let taint =
        format!("taint node {} node.kubernetes.io/out-of-service:NoExecute", nodes[old].id());
    cluster.kubectl_ok(&taint);
    wait_taken_over(&nodes, old, WEB);
    wait_until("the others drop it", MOVE, || {
        nodes[(old + 1) % 3].status().is_some_and(|status| status.voters.len() == 2)
    });
    nodes[old].wait_for_log("out of service", MOVE);
    cluster.kubectl_ok(&format!("{taint}-"));
    wait_voters(&nodes, &["n2", "n3", "n4"]);

    // Silence proves nothing.
    nodes[..2].iter().for_each(Node::kill_both);
    wait_until("an event names the cure", MOVE, || {
        cluster.kubectl_ok("get events").contains("kubectl delete node n2 n3")
    });
    assert!(!nodes[2].host.has(WEB));
    // Another machine has got the address of one of them.
    let address = format!("{{type: InternalIP, address: {}}}", nodes[0].host.ip4());
    cluster.create(&format!("{{apiVersion: v1, kind: Node, metadata: {{name: heir}}, status: {{addresses: [{address}]}}}}"));
    cluster.kubectl_ok("delete node n2 n3");
    watch.wait_answer_by(&nodes[2].host, MOVE);

    // The only machine gets a new disk.
    nodes[2].kill_both();
    std::fs::remove_dir_all(nodes[2].state_dir()).expect("it has a state");
    nodes[2].restart();
    nodes[2].wait_for_log("bootstrapping a new cluster", MOVE);
    watch.wait_answer_by(&nodes[2].host, MOVE);
    watch.assert_one_holder();
}

/// A narrower `nodeSelector`.
#[test]
#[needs(Namespaces, Kubernetes)]
fn a_pod_that_ends_in_order_is_not_waited_for() {
    let (_cluster, nodes, watch) = start_with_service(&Lab::new(), 3);
    wait_voters(&nodes, &["n2", "n3", "n4"]);
    for node in nodes.iter() {
        assert!(node.stop(Signal::SIGTERM).success());
    }
    nodes[2].restart();
    wait_voters(&nodes, &["n4"]);
    watch.wait_answer_by(&nodes[2].host, MOVE);
    nodes[..2].iter().for_each(Node::restart);
    wait_voters(&nodes, &["n2", "n3", "n4"]);
    watch.assert_one_holder();
}

/// Registers a node that doesn't run.
fn register_node(cluster: &Kubernetes, name: &str, address: &str) {
    cluster.create(&format!(
        "{{apiVersion: v1, kind: Secret, metadata: {{name: kube-vip, namespace: kube-vip-nodes}},
           stringData: {{node.{name}: \"{address}:10000\"}}}}"
    ));
}

/// The file from which the keeper of n2 reads the VIPs of Services.
const SERVICE_LIST: &str = "/run/kube-vip/n2.services";

/// Creates a Service that asks for [`LAST`], and waits until it has got that address.
fn create_at_last(cluster: &Kubernetes, node: &Node, name: &str) {
    let address = format!("loadBalancerIP: {LAST},");
    cluster.create(&service(name, &address, &cluster.hosts[0], None));
    node.wait_for_log(&format!("default/{name}: assigned {LAST}"), MOVE);
}

/// A frozen keeper makes changes wait, so that they meet.
#[test]
#[needs(Namespaces, Kubernetes)]
fn the_keeper_learns_every_service_and_node() {
    let (cluster, nodes, watch) = start_with_service(&Lab::new(), 1);
    let node = &nodes[0];
    watch.wait_answer(secs(60));

    // A Service arrives while one change waits for the keeper, and another one for its turn.
    node.signal(Signal::SIGSTOP);
    register_node(&cluster, "n3", "10.99.0.9");
    node.signal_daemon(Signal::SIGHUP);
    create_at_last(&cluster, node, "b");
    wait_until("the first address expires", MOVE, || !node.host.has(WEB));
    node.signal(Signal::SIGCONT);
    wait_until("it has the new address", MOVE, || node.host.has(LAST));
    node.wait_for_log("sending the Raft log to n3", MOVE);
}

/// No node joins here. That changes the Secret once more, and the deletion would wait behind it.
#[test]
#[needs(Namespaces, Kubernetes)]
fn the_keeper_reads_of_a_deleted_service_when_its_address_is_in_use_again() {
    let (cluster, nodes, watch) = start_with_service(&Lab::new(), 1);
    let node = &nodes[0];
    watch.wait_answer(secs(60));
    create_at_last(&cluster, node, "b");
    wait_until("it has the address", MOVE, || node.host.has(LAST));

    node.signal(Signal::SIGSTOP);
    cluster.kubectl_ok("delete service b --wait=false");
    wait_until("the keeper's list lacks the address", MOVE, || {
        !std::fs::read_to_string(SERVICE_LIST).expect("it has a list").contains(&LAST.to_string())
    });
    create_at_last(&cluster, node, "c");
    wait_until("the address expires", MOVE, || !node.host.has(LAST));
    node.signal(Signal::SIGCONT);
    wait_until("it has the VIP again", MOVE, || node.host.has(LAST));
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn a_change_that_has_not_reached_the_keeper_is_tried_again() {
    let (cluster, nodes, watch) = start_with_service(&Lab::new(), 1);
    let node = &nodes[0];
    watch.wait_answer(secs(60));

    // The daemon can't write the list.
    node.host.sh(&format!("rm {SERVICE_LIST} && mkdir {SERVICE_LIST}"));
    cluster.create(&service("b", &format!("loadBalancerIP: {LAST},"), &cluster.hosts[0], None));
    node.wait_for_log("can't apply the addresses of Kubernetes Services", MOVE);
    node.wait_status_says("the update of the Services' VIPs and ports is off");

    // The keeper can't read it either, which doesn't make it empty.
    register_node(&cluster, "n4", "10.99.0.8");
    node.wait_for_log("sending the Raft log to n4", MOVE);
    assert!(node.host.has(WEB) && !node.log().contains("released"), "{}", node.log());
    node.host.sh(&format!("rmdir {SERVICE_LIST}"));
    wait_until("it has the new address", MOVE, || node.host.has(LAST));

    // The keeper hangs while it reads the list.
    node.host.sh(&format!("mv {SERVICE_LIST} {SERVICE_LIST}.good && mkfifo {SERVICE_LIST}"));
    register_node(&cluster, "n3", "10.99.0.9");
    node.wait_for_log("can't apply the new list of nodes", MOVE);
    assert!(node.host.has(WEB) && node.host.has(LAST));
    node.host.sh(&format!("mv {SERVICE_LIST}.good {SERVICE_LIST}"));
    node.wait_for_log("sending the Raft log to n3", MOVE);
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn services_and_nodes_change_while_the_file_is_edited() {
    let (cluster, nodes, watch) = start_with_service(&Lab::new(), 1);
    let node = &nodes[0];
    watch.wait_answer(secs(60));
    let yaml = std::fs::read_to_string(node.file()).expect("it has a file");
    let write = |text: &str| std::fs::write(node.file(), text).expect("it is writable");

    write(&yaml.replace(SERVICES, "10.99.0.210"));
    cluster.create(&service("b", "", &cluster.hosts[0], None));
    wait_until("it has both addresses", MOVE, || node.host.has(WEB) && node.host.has(LAST));

    write("[");
    register_node(&cluster, "n3", "10.99.0.9");
    node.wait_for_log("sending the Raft log to n3", MOVE);
}

/// Like someone who comes from MetalLB, with kube-proxy in IPVS mode.
#[test]
#[needs(Namespaces, Kubernetes)]
fn services_need_no_address_for_the_control_plane() {
    let lab = Lab::new();
    let mut cluster = Kubernetes::start(&lab, 1);
    (2..=3).for_each(|n| cluster.join(lab.host(&format!("n{n}"))));
    let yaml = format!("services: {SERVICES}\ninterface: eth0\nlease: {LEASE}\n");
    let start = |host: &Host| {
        Node::start_file(host, &NodeConfig::single(host), &write_config(host.name(), &yaml))
    };
    let nodes: Vec<Node> = cluster.hosts.iter().map(start).collect();
    let watch = ArpWatch::start(&lab.host("client"), WEB);
    cluster.create(&service("a", "", &cluster.hosts[0], None));
    watch.wait_answer(MOVE);
    wait_voters(&nodes, &["n1", "n2", "n3"]);
    for host in &cluster.hosts {
        host.sh(&format!("ip link add kube-ipvs0 type bridge; ip addr add {WEB} dev kube-ipvs0"));
    }
    for node in &nodes {
        wait_safe(&nodes);
        let words = ["handover", "--to", node.id()];
        wait_until("it moves", MOVE, || node.host.has(WEB) || node.run_command(&words).success);
        assert!(node.stop(Signal::SIGTERM).success());
        node.restart();
        wait_until("its Pod is ready", MOVE, || node.run_command(&["status", "--ready"]).success);
    }
    wait_until("it moves to a node that has restarted", MOVE, || {
        nodes[2].run_command(&["handover", "--to", "n3"]).success
    });
    watch.wait_answer_by(&nodes[2].host, MOVE);
    watch.assert_one_holder();
    cluster.kubectl_ok("delete service a");
    wait_until("nobody has it", MOVE, || !cluster.hosts.iter().any(|host| host.has(WEB)));
    assert!(nodes[0].run_command(&["status"]).success);
}

/// Two API servers and a worker. Two of the three have a Pod of a Service.
#[test]
#[needs(Namespaces, Root, Kubernetes)]
fn all_api_servers_and_all_nodes_with_a_pod_serve() {
    let lab = Lab::new();
    let mut cluster = Kubernetes::start(&lab, 2);
    cluster.join(lab.host("n3"));
    let client = lab.host("client");
    // A long Lease must not slow down the search for servers.
    let more = format!("lease: {LEASE}\nspread: [6443]\n");
    let nodes = cluster.pods(SERVICES, &more);
    connections_to_pods_survive_a_move(&cluster, &nodes, &client);
    only_the_watches_of_a_dead_api_server_end(&cluster, &nodes, &client);
}

/// Waits until all nodes say that exactly these get new clients of an address.
fn wait_servers(nodes: &[Node], address: Ipv4Addr, expected: &[&str]) {
    let servers = |node: &Node| {
        let mut addresses = node.status()?.vips.into_iter();
        let servers = addresses.find(|a| a.address == address)?.servers.into_iter();
        Some(servers.filter(|s| s.percent > 0).map(|s| s.node).collect::<Vec<_>>())
    };
    wait_until(&format!("{expected:?} serve {address}"), secs(60), || {
        nodes.iter().all(|node| servers(node).is_some_and(|servers| servers == expected))
    });
}

/// Returns how many connections a client has to this port of a host.
fn count_connections(host: &Host, port: u16, client: &Host) -> usize {
    let command = format!(
        "ss -Htn state established sport = {port} dst {}/26",
        crowd_address(client.ip4().into(), 0)
    );
    host.sh(&command).lines().count()
}

fn connections_to_pods_survive_a_move(cluster: &Kubernetes, nodes: &[Node], client: &Host) {
    add_crowd(client, &cluster.hosts);
    let with_pod = &cluster.hosts[1..];
    let _pods: Vec<_> = with_pod.iter().map(|host| NameService::start(host, 8080)).collect();
    for host in with_pod {
        let yaml = service("web", "externalTrafficPolicy: Local,", host, Some(host));
        cluster.create(&yaml.replace("web, labels", &format!("{}, labels", host.name())));
    }
    wait_servers(nodes, WEB, &["n2", "n3"]);
    let open = || Session::open(client, (WEB, 80));
    wait_for("kube-proxy knows the Service", MOVE, || (0..20).try_for_each(|_| open().map(drop)));
    let mut sessions: Vec<Session> = (0..30).map(|_| open().expect("a connection")).collect();
    for host in with_pod {
        assert!(count_connections(host, 8080, client) > 0, "{} sees no client", host.name());
    }
    for to in [&nodes[1], &nodes[2], &nodes[1]] {
        let words = ["handover", &WEB.to_string(), "--to", to.id()];
        wait_until("it moves", MOVE, || to.host.has(WEB) || to.run_command(&words).success);
        for session in &mut sessions {
            assert_eq!(session.ask().map_err(|e| e.kind()), Ok(session.node));
        }
    }

    // A Pod that terminates gets no new clients, but keeps those that it has.
    let yaml = service("web", "externalTrafficPolicy: Local,", &with_pod[0], Some(&with_pod[0]));
    let ending = "nodeName: n2, conditions: {ready: false, serving: true, terminating: true}";
    cluster.create(&yaml.replace("web, labels", "n2, labels").replace("nodeName: n2", ending));
    wait_servers(nodes, WEB, &["n3"]);
    wait_until("the VIP follows", MOVE, || nodes[2].host.has(WEB));
    for session in &mut sessions {
        assert_eq!(session.ask().map_err(|e| e.kind()), Ok(session.node));
    }
}

fn only_the_watches_of_a_dead_api_server_end(cluster: &Kubernetes, nodes: &[Node], client: &Host) {
    wait_servers(nodes, VIP4, &["n1", "n2"]);
    let token = cluster.kubectl_ok("-n kube-system create token kube-vip");
    let start_watch = |n| {
        let mut curl = Command::new("curl");
        curl.args(["-sN", "--cacert", "/run/lab/pki/ca.crt", "--oauth2-bearer", token.trim()]);
        curl.arg("--interface").arg(crowd_address(VIP4.into(), n).to_string());
        curl.arg(format!("https://{VIP4}:6443/api/v1/services?watch=1&resourceVersion=0"));
        client.spawn(&format!("watch{n}"), &curl)
    };
    let watches: Vec<Process> = (0..20).map(start_watch).collect();
    for watch in watches.iter() {
        watch.wait_for_log("ADDED", MOVE);
    }
    let old = wait_holder(nodes);
    let elsewhere = count_connections(&cluster.hosts[1 - old], 6443, client);
    assert!(elsewhere > 0);
    cluster.servers[old].signal(Signal::SIGKILL);
    wait_taken_over(nodes, old, VIP4);
    cluster.kubectl_ok("create service clusterip later --tcp=80");
    wait_until("the watches of the other API server go on", MOVE, || {
        watches.iter().filter(|watch| watch.output().contains("later")).count() == elsewhere
    });
}

/// The VIP moves from the Go program to this one and back, one node after the other.
#[test]
#[needs(Namespaces, Kubernetes)]
fn two_programs_never_share_the_address_during_a_migration() {
    let lab = Lab::new();
    let mut cluster = Kubernetes::start(&lab, 1);
    (2..=3).for_each(|n| cluster.join(lab.host(&format!("n{n}"))));
    let hosts = &cluster.hosts;
    let watch = ArpWatch::start(&lab.host("client"), VIP4);
    let others: Vec<Process> = hosts.iter().map(start_go_program).collect();
    watch.wait_answer(MOVE);
    let mut nodes = Vec::new();
    for (host, other) in hosts.iter().zip(&others) {
        other.signal(Signal::SIGTERM);
        other.wait_exit(secs(10));
        nodes.push(cluster.pod(host, SERVICES, &format!("lease: {LEASE}\n")));
    }
    wait_holder(&nodes);
    wait_voters(&nodes, &["n1", "n2", "n3"]);
    let mut others = Vec::new();
    for node in &nodes {
        assert!(node.stop(Signal::SIGTERM).success());
        others.push(start_go_program(&node.host));
    }
    watch.wait_answer(MOVE);
    watch.assert_one_holder();
}

/// Starts what stands for the Go program kube-vip.
fn start_go_program(host: &Host) -> Process {
    let mut command = Command::new("sh");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/go-program.sh"));
    command.args([host.name(), &VIP4.to_string()]);
    host.spawn(&format!("go-{}", host.name()), &command)
}

/// A rolling update only goes on when a new Pod is ready, and that waits for the old ones.
#[test]
#[needs(Namespaces, Kubernetes)]
fn a_pod_that_waits_for_the_lease_of_old_ones_is_ready() {
    let cluster = Kubernetes::start(&Lab::new(), 1);
    cluster.create(
        "{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: plndr-svcs-lock, namespace: kube-system},
          spec: {holderIdentity: n2, leaseDurationSeconds: 600}}",
    );
    let node = &cluster.pods(SERVICES, "")[0];
    wait_until("it has the control plane's address", MOVE, || node.has_vip());
    wait_until("it is ready", MOVE, || node.run_command(&["status", "--ready"]).success);
    assert!(node.wait_status().voters.is_empty());
}

/// The API server is away at the first start, and then refuses nearly everything.
#[test]
#[needs(Namespaces, Kubernetes)]
fn problems_of_an_api_server_are_logged_once_with_the_command_that_solves_them() {
    let lab = Lab::new();
    let mut cluster = Kubernetes::start(&lab, 1);
    let (client, web) = (lab.host("client"), lab.host("web"));
    let _backend = Backend::start(&web, 8080, Kind::Name);
    cluster.create(&service("a", &format!("loadBalancerIP: {WEB},"), &web, None));
    cluster.kubectl_ok("delete clusterrolebinding kube-vip");
    cluster.kubectl_ok("-n kube-system delete rolebinding kube-vip");
    // An API server that is starting may refuse this permission even if it exists.
    cluster.kubectl_ok("-n kube-vip-nodes delete role,rolebinding --all");
    cluster.servers[0].signal(Signal::SIGKILL);
    cluster.servers[0].wait_exit(secs(5));
    let node = &cluster.pods(SERVICES, "")[0];
    // A refused connection, or one to the API's Service that got no answer.
    wait_until("it says so", MOVE, || !logged_problems(node).is_empty());
    std::thread::sleep(secs(8)); // the length of the outage
    assert_eq!(logged_problems(node).len(), 1, "{:?}", logged_problems(node));
    cluster.restart_server(0);
    run_suggested_commands(&cluster, node, &client);
}

fn logged_problems(node: &Node) -> Vec<String> {
    node.log()
        .lines()
        .filter(|line| line.contains("WARN  can't") && !line.contains("memory"))
        .map(ToOwned::to_owned)
        .collect()
}

/// Runs a line of kubectl commands. One that ends with `;` may fail, those joined by `&&` may not.
fn run_like_a_shell(cluster: &Kubernetes, line: &str) {
    let mut required = line;
    if let Some((optional, rest)) = line.split_once("; ") {
        let _ = cluster.kubectl(optional.trim_start_matches("kubectl "));
        required = rest;
    }

    for command in required.split(" && ") {
        cluster.kubectl_ok(command.trim_start_matches("kubectl "));
    }
}

/// Runs the commands that the log suggests until no permission is missing.
fn run_suggested_commands(cluster: &Kubernetes, node: &Node, client: &Host) {
    let mut pasted = BTreeSet::new();
    wait_until("the Service answers", secs(90), || {
        for line in logged_problems(node)
            .iter()
            .filter_map(|line| line.split(". To allow it, run: ").nth(1))
        {
            if pasted.insert(line.to_owned()) {
                run_like_a_shell(cluster, line);
            }
        }
        node.has_vip() && answer(client, WEB, 80).is_some()
    });
    assert!(pasted.len() > 3, "{pasted:#?}");
}

//! Two machines, with their router as the tiebreaker or without one.

use crate::net::forward::{connect, read_text};
use crate::net::secrets::keygen;
use kube_vip_keeper::frames::{FrameKind, build_frame};
use kube_vip_status::{NodeStatus, TiebreakerStatus};
use lab::backend::{Backend, Kind};
use lab::net::VIP4;
use lab::node::{SECRET_FILE, write_config};
use lab::packet::PacketSocket;
use lab::sessions::{NameService, Session, add_crowd};
use lab::{
    A_WHILE, ArpWatch, Cluster, CommandOutput, Host, LAB_DIR, Lab, Node, NodeConfig, Prober,
    is_timed_run, ms, never_within, secs, wait_for, wait_until,
};
use nix::sys::signal::Signal;
use socket2::{Domain, Protocol, Socket, Type};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

/// Longer than the pause between two tests of the router, and two tests.
const PATIENCE: Duration = secs(100);
const LOCK: &str = "10.99.0.99";
const IPV4_LOCK: &str = "lockAddress: 10.99.0.99";

struct Pair {
    cluster: Cluster,
    router: Host,
    watch: ArpWatch,
}

impl Pair {
    /// `prepare` gets the router.
    fn start(lab: &Lab, is_ipv6: bool, prepare: impl Fn(&Host), extra: &str) -> Self {
        let router = lab.host("router");
        prepare(&router);
        let cluster =
            Cluster::start_with(lab, 2, is_ipv6, |config| config.extra.push(extra.into()));
        Self::observe(cluster, router)
    }

    fn observe(cluster: Cluster, router: Host) -> Self {
        // These tests wait for long, and the observer takes much of their processor time.
        let interval = ms(searches::size(40, 10));
        let watch = ArpWatch::start_every(&cluster.client, cluster.vip, interval);
        let pair = Self { cluster, router, watch };
        pair.cluster.nodes.iter().for_each(|node| pair.add_routes(&node.host));
        pair
    }

    /// Returns a pair whose router votes, its holder and its standby.
    fn with_router(lab: &Lab, is_ipv6: bool, extra: &str) -> (Self, usize, usize) {
        let pair = Self::start(lab, is_ipv6, |_| {}, extra);
        let holder = pair.wait_vote(|vote| vote.router.is_some());
        (pair, holder, 1 - holder)
    }

    /// As in most networks, the IPv6 router is known by its link-local address.
    fn add_routes(&self, host: &Host) {
        if self.cluster.vip.is_ipv6() {
            self.router.sh("ip addr replace fe80::1/64 dev eth0");
            host.sh("ip route add default via fe80::1 dev eth0");
        } else {
            host.sh(&format!("ip route add default via {}", self.router.ip4()));
        }
    }

    /// Waits until both nodes have no router, for a reason with these words. Returns the holder.
    #[track_caller]
    fn wait_refusal(&self, words: &str) -> usize {
        self.wait_vote(|vote| vote.router.is_none() && has_problem(vote, words))
    }

    fn node(&self, index: usize) -> &Node {
        &self.cluster.nodes[index]
    }

    /// Waits until both nodes say this about their tiebreaker. Returns the first address's holder.
    #[track_caller]
    fn wait_vote(&self, is_wanted: impl Fn(&TiebreakerStatus) -> bool) -> usize {
        wait_vote(&self.cluster, is_wanted)
    }

    fn power_off(&self, index: usize) {
        power_off(self.node(index));
    }

    fn power_on(&self, index: usize) {
        self.node(index).host.power_on();
        self.add_routes(&self.node(index).host);
        self.node(index).restart();
    }

    /// Makes the nodes test their router now, as they do after each new connection.
    fn reconnect(&self, standby: usize) {
        assert!(self.node(standby).stop(Signal::SIGTERM).success());
        self.node(standby).restart();
    }

    fn split(&self, is_on: bool) {
        for node in &self.cluster.nodes {
            let state = if is_on { "on" } else { "off" };
            lab::sh(&format!("bridge link set dev {} isolated {state}", node.host.port()));
        }
    }

    #[track_caller]
    fn wait_holder(&self, index: usize) {
        self.watch.wait_answer_by(&self.node(index).host, PATIENCE);
    }

    /// Returns the output of `status` as one line.
    fn status(&self, index: usize) -> String {
        let (_, text) = self.node(index).status_text();
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[track_caller]
    fn wait_status(&self, index: usize, words: &str) {
        wait_until(&format!("status says `{words}`"), PATIENCE, || {
            self.status(index).contains(words)
        });
    }

    /// The VIP stays on this node while `fault` lasts.
    #[track_caller]
    fn assert_stays(&self, holder: usize, fault: impl FnOnce()) {
        let gains = || self.node(holder).wait_status().vips[0].gains;
        let before = gains();
        fault();
        never_within("the holder gives up", A_WHILE, || {
            (!self.node(holder).has_vip()).then_some(())
        });
        assert_eq!(gains(), before);
        self.watch.assert_one_holder();
    }

    /// Like [`Self::assert_stays`], for a holder that needs the router's vote. No setting makes that vote
    /// last longer than 2 s, so on a busy machine it is enough if the holder has the VIP afterwards.
    #[track_caller]
    fn assert_stays_by_router(&self, holder: usize, fault: impl FnOnce()) {
        if is_timed_run() {
            return self.assert_stays(holder, fault);
        }

        fault();
        std::thread::sleep(A_WHILE); // until the partner's vote has expired
        self.wait_holder(holder);
        self.watch.assert_one_holder();
    }
}

#[track_caller]
fn wait_vote(cluster: &Cluster, is_wanted: impl Fn(&TiebreakerStatus) -> bool) -> usize {
    let says_so =
        |s: NodeStatus| s.tiebreaker.is_some_and(|vote| vote.is_agreed && is_wanted(&vote));
    wait_for("both nodes agree on the tiebreaker", PATIENCE, || {
        cluster
            .nodes
            .iter()
            .all(|node| node.status().is_some_and(says_so))
            .then(|| cluster.settled())?
    })
}

fn has_problem(tiebreaker: &TiebreakerStatus, words: &str) -> bool {
    tiebreaker.problem.as_ref().is_some_and(|why| why.contains(words))
}

fn power_off(node: &Node) {
    node.host.power_off();
    node.wait_exit(PATIENCE);
}

const RECOVER: [&str; 3] = ["node", "recover", "--yes"];

#[track_caller]
fn run(node: &Node, words: &[&str]) -> String {
    let CommandOutput { success: has_worked, stdout: output, stderr: error, .. } =
        node.run_command(words);
    assert!(has_worked, "{words:?}: {error}");
    output
}

fn survives_each_power_cut(is_ipv6: bool, extra: &str) {
    let (pair, holder, standby) = Pair::with_router(&Lab::new(), is_ipv6, extra);
    (0..2).for_each(|node| pair.wait_status(node, "survives the loss of any one machine"));

    pair.power_off(holder);
    pair.wait_holder(standby);
    Prober::start(&pair.router, pair.cluster.vip).wait_answer(PATIENCE);
    pair.wait_status(standby, "is serving, with no standby");
    wait_until("the partner counts as absent", PATIENCE, || {
        !pair.node(standby).wait_status().quorum
    });
    let CommandOutput { success: has_worked, stderr: why, .. } =
        pair.node(standby).run_command(&["handover"]);
    assert!(!has_worked && why.contains("2 of 2 nodes are needed"), "{why}");

    pair.power_on(holder);
    pair.wait_status(standby, "survives the loss of any one machine");
    pair.assert_stays_by_router(standby, || pair.power_off(holder));

    // All lose power, and only the former standby returns.
    pair.power_off(standby);
    pair.router.sh("ip neigh flush all");
    pair.power_on(holder);
    pair.wait_holder(holder);
    pair.watch.assert_one_holder();
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_pair_survives_each_power_cut() {
    survives_each_power_cut(false, "");
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_pair_survives_each_power_cut_with_ipv6() {
    survives_each_power_cut(true, "");
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_pair_survives_each_power_cut_with_a_lock_address() {
    survives_each_power_cut(false, IPV4_LOCK);
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_node_whose_state_was_deleted_while_it_ran_can_go_on_alone_after_a_boot() {
    let (pair, holder, standby) = Pair::with_router(&Lab::new(), false, "");
    let state = pair.node(standby).state_dir();
    std::fs::rename(&state, state.with_extension("deleted")).expect("moved");
    pair.node(standby).wait_for_log("restored missing files", PATIENCE);
    assert!(state.join("pair").exists());

    pair.power_off(standby);
    pair.power_off(holder);
    pair.power_on(standby);
    pair.wait_holder(standby);
}

#[test]
#[needs(Namespaces, NfTables)]
fn one_of_a_pair_gets_a_new_address_and_the_other_one_reloads() {
    let (pair, holder, standby) = Pair::with_router(&Lab::new(), false, "");
    let moved = pair.node(standby);
    let (old, new) = (moved.host.ip4().to_string(), "10.99.0.77");
    moved.stop(Signal::SIGTERM);
    moved.host.sh(&format!("ip addr del {old}/24 dev eth0; ip addr add {new}/24 dev eth0"));
    pair.add_routes(&moved.host);

    let text = std::fs::read_to_string(moved.file()).expect("a file").replace(&old, new);
    write_config(moved.id(), &text);
    moved.restart();
    pair.wait_status(standby, "reload");
    pair.wait_status(holder, "stopped for"); // it knows by now that it has no quorum
    pair.node(holder).reload_with(|text| text.replace(&old, new)).expect("as advised");

    for node in [holder, standby] {
        pair.wait_status(node, "survives the loss of any one machine");
    }
    pair.power_off(holder);
    pair.wait_holder(standby);
    pair.watch.assert_one_holder();
}

/// The router forwards these packets with its own MAC address. They look like its replies to a
/// partner of the highest rank.
#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_host_behind_the_router_can_not_silence_the_survivor() {
    let (pair, holder, standby) = Pair::with_router(&Lab::new(), false, IPV4_LOCK);
    let outsider = Lab::separate_host("outsider");
    pair.router.sh("echo 1 >/proc/sys/net/ipv4/ip_forward
         ip link add eth1 type veth peer name eth0 netns outsider
         ip addr add 10.98.0.1/24 dev eth1; ip link set eth1 up");
    outsider.sh("ip addr add 10.98.0.2/24 dev eth0; ip link set eth0 up
         ip route add default via 10.98.0.1");

    let content = b"kvr\x01{\"asker\":1,\"sent_at\":1,\"rank\":{\"fitness\":999,\"tenure\":1}}";
    let echo_reply = [&[0; 8][..], content].concat();
    let (udp, icmp) = outsider.enter(|| {
        let udp = UdpSocket::bind("0.0.0.0:53").expect("free");
        let icmp = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4)).expect("root");
        (udp, icmp)
    });
    let send_forgeries = || {
        for target in [LOCK.parse().expect("an address"), pair.node(standby).host.ip4()] {
            let target = SocketAddr::from((target, 9));
            let _ = udp.send_to(content, target);
            let _ = icmp.send_to(&echo_reply, &target.into());
        }
    };

    pair.power_off(holder);
    wait_until("the survivor has the VIP", secs(60), || {
        send_forgeries();
        pair.node(standby).has_vip()
    });
    never_within("it loses the VIP", A_WHILE * 2, || {
        send_forgeries();
        (!pair.node(standby).has_vip()).then_some(())
    });
}

/// Linux drops the entry sooner.
#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_pair_with_a_long_lease_fails_over_and_keeps_the_address() {
    let (pair, holder, standby) = Pair::with_router(&Lab::new(), false, "");
    for (lease, of_lock) in [("1900ms", r#""secs":1"#), ("10s", r#""secs":2"#)] {
        for node in &pair.cluster.nodes {
            let edit =
                |text: String| text.replace("lease:", "#lease:") + &format!("\nlease: {lease}\n");
            node.reload_with(edit).expect("a valid lease");
        }
        wait_until("the lock's lease has followed", PATIENCE, || {
            let file = |node: &Node| std::fs::read_to_string(node.state_dir().join("pair"));
            pair.cluster
                .nodes
                .iter()
                .all(|node| file(node).is_ok_and(|text| text.contains(of_lock)))
        });
    }
    pair.wait_vote(|vote| vote.router.is_some());
    pair.power_off(holder);
    pair.wait_holder(standby);
    let pings = Prober::start(&pair.cluster.client, VIP4);
    pings.wait_answer(PATIENCE);
    (0..2).for_each(|_| pair.assert_stays(standby, || {}));
    assert!(pings.outages().is_empty(), "{:?}", pings.outages());
}

#[test]
#[needs(Namespaces, NfTables)]
fn addresses_in_a_network_without_a_router_fail_over_too() {
    let (pair, ..) = Pair::with_router(&Lab::new(), false, "");
    let others: Vec<IpAddr> = (1..=12).map(|n| [192, 0, 2, n].into()).collect();
    // Without `prefer`, the node that reloads first may take them all.
    let list: String = others
        .iter()
        .zip(pair.cluster.nodes.iter().cycle())
        .map(|(vip, node)| format!(", {{address: {vip}, interface: lo, prefer: {}}}", node.id()))
        .collect();
    for node in &pair.cluster.nodes {
        let edit = |text: String| text.replace("vip:", &format!("vip: [{VIP4}{list}]\n#"));
        node.reload_with(edit).expect("valid addresses");
    }
    let has = |node: usize, vip: &IpAddr| {
        !pair.node(node).host.sh(&format!("ip -o addr show to {vip}")).is_empty()
    };
    wait_until("both have some", PATIENCE, || (0..2).all(|n| others.iter().any(|vip| has(n, vip))));
    pair.power_off(0);
    wait_until("the survivor has all", PATIENCE, || others.iter().all(|vip| has(1, vip)));
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_in_a_split_the_holder_stays_even_if_the_switch_floods() {
    let (pair, holder, standby) = Pair::with_router(&Lab::new(), false, "");
    let pings = Prober::start(&pair.router, VIP4);
    pings.wait_answer(PATIENCE);
    pair.assert_stays(holder, || pair.split(true));
    pair.wait_status(standby, "is unknown here");
    let (status, log) = (pair.status(standby), || pair.node(standby).log());
    wait_until("the log says so", PATIENCE, || log().contains("is unknown here"));
    assert!(status.contains("port 10000") && !(status + &log()).contains("no node holds"));
    assert!(pings.outages().is_empty(), "{:?}", pings.outages());
    // Now the standby sees every reply that is meant for the holder.
    pair.assert_stays(holder, || drop(lab::sh("ip link set br0 type bridge ageing_time 0")));
}

#[test]
#[needs(Namespaces, Root, NfTables)]
fn with_one_machine_hooks_run_and_spread_serves() {
    let log = format!("{LAB_DIR}/gained");
    lab::sh(&format!("touch {log}; chmod 666 {log}"));
    let hook = format!("echo $KUBE_VIP_NODE >> {log}");
    let extra = format!("spread: [80]\nhooks: {{gained: [/bin/sh, -c, '{hook}']}}");
    let (pair, ..) = Pair::with_router(&Lab::new(), false, &extra);
    let nodes = &pair.cluster.nodes;
    add_crowd(&pair.cluster.client, nodes.iter().map(|node| &node.host));
    let mut services: Vec<_> =
        nodes.iter().map(|node| NameService::start(&node.host, 80)).collect();
    pair.wait_status(0, "n1 (50 %), n2 (50 %)");
    let holder = pair.cluster.wait_settled();
    let standby = 1 - holder;
    services.remove(holder);
    pair.power_off(holder);
    let last_line = || lab::sh(&format!("tail -1 {log}"));
    wait_until("the hook has run", PATIENCE, || last_line().trim() == pair.node(standby).id());
    let open = || Session::open(&pair.cluster.client, (IpAddr::from(VIP4), 80)).is_some();
    wait_until("all clients are served", PATIENCE, || (0..16).all(|_| open()));
}

#[test]
#[needs(Namespaces, NfTables)]
fn with_one_machine_a_balancer_serves_even_after_a_restart() {
    let lab = Lab::new();
    let backend = Backend::start(&lab.host("web"), 8080, Kind::Name);
    let extra = format!("loadBalancers: [{{listen: vip:80, backends: [{}]}}]", backend.yaml());
    let (pair, holder, standby) = Pair::with_router(&lab, false, &extra);
    let is_served = || {
        connect(&pair.cluster.client, VIP4, 80)
            .and_then(read_text)
            .is_ok_and(|text| text == "web\n")
    };
    pair.power_off(holder);
    wait_until("the other machine serves", PATIENCE, is_served);
    assert!(pair.node(standby).stop(Signal::SIGTERM).success());
    assert!(!is_served());
    pair.node(standby).restart();
    wait_until("it serves again", PATIENCE, is_served);
    pair.watch.assert_one_holder();
}

/// Returns after the pair has refused its router with these words, and has lost its standby.
fn assert_refused(prepare: impl Fn(&Host), extra: &str, words: &str) {
    let pair = Pair::start(&Lab::new(), false, prepare, extra);
    let holder = pair.wait_refusal(words);
    assert!(pair.status(holder).contains("such as a witness"));
    pair.assert_stays(holder, || pair.power_off(1 - holder));
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_router_with_a_virtual_mac_address_does_not_vote() {
    let prepare = |router: &Host| drop(router.sh("ip link set eth0 address 00:00:5e:00:01:07"));
    assert_refused(prepare, "", "virtual");
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_router_that_ignores_pings_does_not_vote() {
    let prepare =
        |router: &Host| drop(router.sh("echo 1 > /proc/sys/net/ipv4/icmp_echo_ignore_all"));
    assert_refused(prepare, IPV4_LOCK, "doesn't answer pings");
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_router_without_ipv6_needs_a_lock_address_that_no_host_has() {
    let lab = Lab::new();
    let prepare =
        |router: &Host| drop(router.sh("echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6"));
    let pair = Pair::start(&lab, false, prepare, "");
    pair.wait_refusal("Set `lockAddress`");
    let phone = lab.host("phone");
    phone.sh(&format!("ip addr add {LOCK}/24 dev eth0"));
    for node in &pair.cluster.nodes {
        node.reload_with(|text| format!("{text}\n{IPV4_LOCK}\n")).expect("a valid address");
    }
    pair.wait_refusal("a host answers for the lock's address");
    assert_eq!(pair.router.sh(&format!("ip neigh show to {LOCK}")), "", "it was used");
    phone.power_off();
    pair.wait_vote(|vote| vote.router.is_some());
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_silent_router_keeps_its_vote_and_a_new_one_is_adopted() {
    let (pair, holder, standby) = Pair::with_router(&Lab::new(), false, "");
    let read_disk = || std::fs::read(pair.node(standby).state_dir().join("pair")).expect("a file");
    let before = read_disk();
    pair.router.detach();
    pair.reconnect(standby);
    pair.wait_vote(|vote| vote.router.is_some() && has_problem(vote, "doesn't answer pings"));
    assert!(pair.status(holder).contains("Degraded") && read_disk() == before);
    pair.router.sh("ip link set eth0 down; ip link set eth0 address 02:00:00:00:77:77 up");
    pair.router.attach();
    // Only the regular test can find it.
    pair.wait_vote(|vote| vote.router.is_some() && vote.problem.is_none() && read_disk() != before);
    pair.power_off(holder);
    pair.wait_holder(standby);
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_router_that_stays_silent_loses_its_vote_until_it_answers_again() {
    let (pair, holder, standby) = Pair::with_router(&Lab::new(), false, "");
    pair.router.sh("echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6");
    pair.reconnect(standby);
    wait_until("the router has no vote", secs(170), || !counts_on_router(pair.node(holder)));
    pair.wait_refusal("Set `lockAddress`");
    pair.assert_stays(holder, || pair.power_off(standby));

    pair.router.sh("echo 0 > /proc/sys/net/ipv6/conf/all/disable_ipv6");
    pair.power_on(standby);
    pair.wait_vote(|vote| vote.router.is_some());
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_holder_in_a_crash_loop_does_not_block_the_takeover() {
    let lab = Lab::new();
    let router = lab.host("router");
    let cluster = Cluster::start_with(&lab, 2, false, |config| config.lease = "3s".into());
    let pair = Pair::observe(cluster, router);
    let holder = pair.wait_vote(|vote| vote.router.is_some());
    let standby = 1 - holder;

    // Each process lives long enough to begin a test of the router, but not to vote.
    let life_of_process = ms(2500);
    for _ in 0..4 {
        pair.node(holder).signal_daemon(Signal::SIGKILL);
        pair.node(holder).wait_exit(PATIENCE);
        pair.node(holder).restart();
        pair.node(holder).wait_status();
        std::thread::sleep(life_of_process);
    }

    assert!(pair.node(standby).has_vip());
    pair.watch.assert_one_holder();
}

/// The nodes give such a router up as soon as they meet, just when `status` would promise a failover.
#[test]
#[needs(Namespaces, NfTables)]
fn status_does_not_count_on_a_router_that_the_file_no_longer_allows() {
    let (pair, holder, standby) = Pair::with_router(&Lab::new(), false, "");
    let node = pair.node(holder);
    wait_until("it counts on the router", PATIENCE, || counts_on_router(node));

    pair.power_off(standby);
    node.reload_with(|text| text + "lockAddress: 10.99.0.99\n").expect("applied");
    assert!(!counts_on_router(node));
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_third_node_that_has_not_joined_yet_does_not_cost_the_router() {
    let (pair, holder, standby) = Pair::with_router(&Lab::new(), false, "");

    for node in &pair.cluster.nodes {
        wait_until("it counts on the router", PATIENCE, || counts_on_router(node));
        node.reload_with(|text| text.replacen("\n- ", "\n- {id: n3, address: 10.99.0.33}\n- ", 1))
            .expect("applied");
        assert_eq!(node.wait_status().peers.len(), 2);
        assert!(counts_on_router(node));
    }

    pair.power_off(holder);
    pair.wait_holder(standby);
}

fn counts_on_router(node: &Node) -> bool {
    let facts = node.wait_status().machine.facts;
    facts.and_then(|facts| facts.votes.clone()).is_some_and(|votes| votes.has_router)
}

#[test]
#[needs(Namespaces, NfTables)]
fn the_tiebreaker_does_not_change_until_a_restarted_standby_votes() {
    let (pair, holder, standby) = Pair::with_router(&Lab::new(), false, "");
    let standby = pair.node(standby);
    pair.assert_stays(holder, || {
        standby.stop(Signal::SIGTERM);
        let edit = |text: String| text + "\ntiebreaker: false\n";
        pair.node(holder).reload_with(edit).expect("a valid key");
        standby.restart();
        pair.wait_refusal("tiebreaker");
    });
}

/// Nodes on an overloaded machine ping so slowly that they stay within the limit.
#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_router_that_limits_pings_does_not_vote() {
    let rule = "type filter hook input priority 0; icmp type echo-request limit rate over 2/second burst 5 packets drop;";
    let prepare =
        |router: &Host| drop(router.sh(&format!("nft 'table inet t {{ chain c {{ {rule} }}; }}'")));
    assert_refused(prepare, IPV4_LOCK, "Raise its limit");
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_router_is_not_called_slow_because_of_one_disturbance() {
    let rule = "type filter hook input priority 0; icmp type echo-request numgen inc mod 1000000 2-12 drop;";
    let prepare = |router: &Host| {
        router.sh(&format!("nft 'table inet t {{ chain c {{ {rule} }}; }}'"));
    };
    let pair = Pair::start(&Lab::new(), false, prepare, IPV4_LOCK);
    pair.wait_vote(|vote| vote.router.is_some());
    let log = pair.node(0).log();
    assert!(!log.contains("answers only"), "{log}");
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_router_is_not_blamed_for_a_lost_arp_request_or_a_frozen_keeper() {
    let prepare = |router: &Host| {
        let rule = "type filter hook ingress device eth0 priority 0; ether type arp numgen inc mod 1000000 0 drop;";
        router.sh(&format!("nft 'table netdev t {{ chain c {{ {rule} }}; }}'"));
    };
    let pair = Pair::start(&Lab::new(), false, prepare, "");
    pair.wait_vote(|vote| vote.router.is_none());
    pair.node(1).signal(Signal::SIGSTOP);
    never_within("the router is blamed", secs(25), || {
        pair.node(0).wait_status().tiebreaker?.problem.filter(|problem| problem.contains("answer"))
    });
    pair.node(1).signal(Signal::SIGCONT);
    pair.wait_vote(|vote| vote.router.is_some());
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_router_that_is_turned_off_in_the_file_does_not_vote() {
    assert_refused(|_| {}, "tiebreaker: false", "`tiebreaker: false`");
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_router_that_answers_the_wrong_machine_loses_its_vote() {
    let (pair, _, standby) = Pair::with_router(&Lab::new(), false, IPV4_LOCK);
    let mac = lab::net::mac_text(pair.node(standby).host.mac());
    pair.router.sh(&format!("ip neigh replace {LOCK} lladdr {mac} dev eth0 nud permanent"));
    pair.reconnect(standby);
    pair.wait_refusal("doesn't send its replies");
    pair.router.sh(&format!("ip neigh del {LOCK} dev eth0"));
    pair.wait_vote(|vote| vote.router.is_some());
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_node_with_a_worn_card_proposes_no_new_agreement() {
    super::worn_card::insert_cards();
    let (pair, ..) = Pair::with_router(&Lab::new(), false, "");
    let tester = pair.node(0);
    lab::wear::set_read_only(&tester.state_dir(), true);
    wait_until("it has noticed", PATIENCE, || !tester.wait_status().is_disk_ok());

    tester.reload_with(|text| text + "tiebreaker: false\n").expect("it is valid");

    never_within("the partner has given up the agreement", A_WHILE, || {
        pair.node(1).wait_status().tiebreaker.filter(|tiebreaker| !tiebreaker.is_agreed)
    });
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_router_that_is_new_promises_no_failover_until_both_cards_have_the_agreement() {
    super::worn_card::insert_cards();
    let (pair, _, standby) = Pair::with_router(&Lab::new(), false, "");
    // The node that doesn't test the router is the first to save an agreement.
    let card = pair.node(1).state_dir();
    lab::wear::set_read_only(&card, true);

    pair.router.replace_hardware();
    let tester = pair.node(0);
    let passed_tests = || tester.log().matches("has passed its test").count();
    let before = passed_tests();
    pair.reconnect(standby);
    wait_until("the new router has passed its test", PATIENCE, || passed_tests() > before);

    let is_safe =
        |node: &Node| node.wait_status().redundancy.is_some_and(|redundancy| redundancy.is_safe);
    wait_until("no node promises a failover", PATIENCE, || !pair.cluster.nodes.iter().any(is_safe));
    never_within("a node promises a failover", A_WHILE, || {
        pair.cluster.nodes.iter().any(is_safe).then_some(())
    });

    lab::wear::set_read_only(&card, false);
    pair.wait_status(standby, "survives the loss of any one machine");
    let holder = pair.wait_vote(|vote| vote.router.is_some());
    pair.power_off(holder);
    pair.wait_holder(1 - holder);
}

#[test]
#[needs(Namespaces, NfTables)]
fn the_file_can_name_another_host() {
    let lab = Lab::new();
    let printer = lab.host("printer").ip4();
    let (pair, ..) = Pair::with_router(&lab, false, &format!("tiebreaker: {printer}"));
    pair.wait_vote(|vote| vote.router == Some(printer.into()));
}

#[test]
#[needs(Namespaces)]
fn without_a_router_a_holder_that_stops_hands_over() {
    let cluster = Cluster::start(&Lab::new(), 2);
    let watch = ArpWatch::start(&cluster.client, VIP4);
    for _ in 0..2 {
        let holder = wait_vote(&cluster, |vote| vote.router.is_none());
        let (old, new) = (&cluster.nodes[holder], &cluster.nodes[1 - holder]);
        assert!(old.stop(Signal::SIGTERM).success());
        never_within("the other one has no VIP", A_WHILE, || (!new.has_vip()).then_some(()));
        old.restart();
    }
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces)]
fn recover_goes_on_alone_until_the_other_machine_returns() {
    let cluster = Cluster::start(&Lab::new(), 2);
    let watch = ArpWatch::start(&cluster.client, VIP4);
    let holder = wait_vote(&cluster, |vote| vote.router.is_none());
    let (old, new) = (&cluster.nodes[holder], &cluster.nodes[1 - holder]);
    assert!(!new.run_command(&RECOVER).success, "both run");
    power_off(old);
    never_within("the standby takes over unasked", A_WHILE, || new.has_vip().then_some(()));
    let CommandOutput { stdout: status, .. } = new.run_command(&["status"]);
    assert!(status.contains("kube-vip node recover"), "{status}");
    let CommandOutput { success: has_worked, stderr: why, .. } =
        new.run_command(&["node", "recover"]);
    assert!(!has_worked && why.contains(&format!("no connection to {}", old.id())), "{why}");
    cluster.client.sh(&format!("ip addr add {VIP4}/32 dev eth0"));
    assert!(new.run_command(&RECOVER).stderr.contains("answers on another machine"));
    cluster.client.sh(&format!("ip addr del {VIP4}/32 dev eth0"));
    let state = new.state_dir().display().to_string();
    new.host.sh(&format!("mv {state} {state}.away; touch {state}"));
    let CommandOutput { success: has_worked, stderr: why, .. } = new.run_command(&RECOVER);
    assert!(!has_worked && why.contains("couldn't write"), "{why}");
    new.host.sh(&format!("rm {state}; mv {state}.away {state}"));
    // On a slow machine, the decision may reach the disk after the command has ended.
    wait_until("the disk works again", PATIENCE, || {
        new.has_vip() || new.run_command(&RECOVER).success
    });
    watch.wait_answer_by(&new.host, PATIENCE);
    old.host.power_on();
    old.restart();
    assert_eq!(wait_vote(&cluster, |vote| vote.router.is_none()), 1 - holder);
    let handover = old.hand_over(&[]);
    assert!(handover.success, "{}", handover.stderr);
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces, NfTables)]
fn two_machines_that_have_both_gone_on_alone_become_a_pair_again() {
    let pair = Pair::start(&Lab::new(), false, |_| {}, "tiebreaker: false");
    pair.wait_vote(|vote| vote.router.is_none());
    pair.split(true);
    for node in &pair.cluster.nodes {
        wait_until("it goes on alone", PATIENCE, || node.run_command(&RECOVER).success);
    }
    wait_until("the promise was broken", PATIENCE, || pair.cluster.holders().len() == 2);
    pair.split(false);
    (0..2).for_each(|node| pair.wait_status(node, "such as a witness"));
    assert_eq!(pair.cluster.holders().len(), 1);
}

#[test]
#[needs(Namespaces, Program("nft"))]
fn the_last_of_three_goes_on_and_the_others_return_together() {
    let cluster = Cluster::start(&Lab::new(), 3);
    cluster.wait_settled();
    let (watch, [last, gone @ ..]) = (ArpWatch::start(&cluster.client, VIP4), &cluster.nodes[..])
    else {
        unreachable!("there are three")
    };
    gone.iter().for_each(power_off);
    assert!(run(last, &RECOVER).contains("going on without n2, n3"));
    watch.wait_answer_by(&last.host, PATIENCE);
    // Not even a probe would tell them.
    let rule = "type filter hook forward priority 0; arp saddr ip 0.0.0.0 drop;";
    lab::sh(&format!("nft 'table bridge t {{ chain c {{ {rule} }}; }}'"));
    for node in gone.iter() {
        node.host.power_on();
    }
    gone.iter().for_each(Node::restart);
    wait_until("all vote again", PATIENCE, || last.wait_status().voters.len() == 3);
    cluster.wait_settled();
    watch.assert_one_holder();
}

#[test]
#[needs(Namespaces)]
fn recover_is_refused_if_a_connected_node_can_not_write() {
    let cluster = Cluster::start(&Lab::new(), 2);
    let holder = wait_vote(&cluster, |_| true);
    let (holder, standby) = (&cluster.nodes[holder], &cluster.nodes[1 - holder]);
    let state = standby.state_dir().display().to_string();
    standby.host.sh(&format!("mv {state} {state}.away; touch {state}"));
    holder.run_command(&["cordon", standby.id()]);
    wait_until("its disk has failed", PATIENCE, || !standby.wait_status().is_disk_ok());
    let CommandOutput { success: has_worked, stderr: why, .. } = holder.run_command(&RECOVER);
    assert!(!has_worked && why.contains("can't write to its disk"), "{why}");
}

/// Switches a machine off, and lets the other one go on as the only node.
fn remove(pair: &Pair, former: usize) {
    let kept = pair.node(1 - former);
    pair.power_off(former);
    run(kept, &RECOVER);
    let edit = |text| lab::node::without_node(text, pair.node(former).id());
    kept.reload_with(edit).expect("one node with an address is a cluster");
}

/// Gives a node a secret that its former partner doesn't know.
fn replace_secret(node: &Node) {
    let file = keygen(&node.host, "second").display().to_string();
    node.reload_with(|text| text.replace(SECRET_FILE, &file)).expect("it has no peer to lose");
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_removed_partner_stays_out_once_it_has_had_contact() {
    let (pair, kept, former) = Pair::with_router(&Lab::new(), false, "");
    remove(&pair, former);
    pair.power_on(former);
    pair.wait_status(former, "was removed or replaced");
    assert_eq!(pair.node(kept).status_text().0, 0, "{}", pair.status(kept));

    // Not even a probe would stop it now.
    pair.power_off(kept);
    pair.power_off(former);
    pair.power_on(former);
    never_within("it takes the VIP", A_WHILE * 2, || pair.node(former).has_vip().then_some(()));
}

/// The removed machine can't learn of its removal, and takes the VIP while the other one is cut off.
fn a_split_brain_ends_by_itself(is_ipv6: bool) {
    let (pair, kept, former) = Pair::with_router(&Lab::new(), is_ipv6, "");
    remove(&pair, former);
    replace_secret(pair.node(kept));
    pair.node(kept).host.detach();
    pair.power_on(former);
    wait_until("both have the VIP", PATIENCE, || pair.cluster.holders().len() == 2);

    pair.node(kept).host.attach();
    pair.node(former).wait_for_log("so it gives way", secs(30));
    assert_only_holder(&pair, kept);
}

/// Waits until only this node has the VIP. That must outlast two probes of a node that has given way.
#[track_caller]
fn assert_only_holder(pair: &Pair, holder: usize) {
    wait_until("one node has the VIP", PATIENCE, || pair.cluster.holders() == [holder]);
    never_within("that changes", secs(20), || (pair.cluster.holders() != [holder]).then_some(()));
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_split_brain_with_a_removed_partner_ends_by_itself() {
    a_split_brain_ends_by_itself(false);
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_split_brain_with_a_removed_partner_ends_by_itself_with_ipv6() {
    a_split_brain_ends_by_itself(true);
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_of_two_holders_that_have_only_the_router_one_stays() {
    let lab = Lab::new();
    let (pair, kept, former) = Pair::with_router(&lab, false, "");
    remove(&pair, former);
    replace_secret(pair.node(kept));

    // The new pair has another lock. Then its second machine fails.
    let host = lab.host("n3");
    pair.add_routes(&host);
    pair.node(kept).reload_with(|text| lab::node::with_node(text, "n3", &host)).expect("valid");
    let text = std::fs::read_to_string(pair.node(kept).file()).expect("a file");
    let new = Node::start_file(&host, &NodeConfig::single(&host), &write_config("n3", &text));
    pair.wait_status(kept, "survives the loss of any one machine");
    power_off(&new);

    pair.node(former).host.power_on();
    pair.add_routes(&pair.node(former).host);
    pair.split(true);
    pair.node(former).restart();
    wait_until("both have the VIP", PATIENCE, || pair.cluster.holders().len() == 2);
    // In its first second, a holder ignores claims.
    wait_until("it has had the VIP for a while", PATIENCE, || {
        let status = pair.node(former).wait_status();
        status.vips[0].held_since.is_some_and(|since| status.at >= since + 2)
    });
    pair.split(false);
    for node in &pair.cluster.nodes {
        node.wait_for_log("so it gives way", secs(30));
        node.wait_for_log("released ", secs(30));
    }
    assert_only_holder(&pair, pair.cluster.wait_holder());
}

/// Its kernel answers for the VIP, as a device with proxy ARP does, and it announces the VIP too.
#[test]
#[needs(Namespaces, NfTables)]
fn timed_the_survivor_does_not_give_way_to_a_device_that_answers_for_the_vip() {
    let lab = Lab::new();
    let (pair, holder, standby) = Pair::with_router(&lab, false, "");
    pair.power_off(standby);
    let device = lab.host("device");
    device.sh(&format!("ip addr add {VIP4}/32 dev eth0"));
    let forged = build_frame(FrameKind::Announce, device.mac(), VIP4.into()).expect("a frame");
    device.enter(|| PacketSocket::open().send(forged.as_bytes()));

    wait_until("it has heard the device again and again", PATIENCE, || {
        pair.node(holder).wait_status().vips[0].conflicts >= 3
    });
    let status = pair.node(holder).wait_status();
    assert!(status.vips[0].held && status.vips[0].gains == 1, "{}", pair.node(holder).log());
}

#[test]
#[needs(Namespaces)]
fn one_node_becomes_a_pair_without_a_gap() {
    let lab = Lab::new();
    let hosts = [lab.host("n1"), lab.host("n2")];
    let config = |host| NodeConfig::member(host, &hosts, false);
    let both = config(&hosts[0]).yaml();
    let file = write_config("n1", &lab::node::without_node(both.clone(), "n2"));
    let first = Node::start_file(&hosts[0], &config(&hosts[0]), &file);
    wait_until("it is content alone", PATIENCE, || first.status_text().0 == 0);

    first.reload_with(|_| both).expect("it needs no restart");
    let second = Node::start(&hosts[1], &config(&hosts[1]));
    let cluster =
        Cluster { nodes: vec![first, second], client: lab.host("client"), vip: VIP4.into() };
    assert_eq!(wait_vote(&cluster, |_| true), 0);
    assert_eq!(cluster.nodes[0].wait_status().vips[0].gains, 1, "{}", cluster.nodes[0].log());
}

/// With `lockAddress`, the new pair has the same lock as the old one.
#[test]
#[needs(Namespaces, NfTables)]
fn a_running_partner_can_be_swapped_as_status_advises() {
    let lab = Lab::new();
    let (mut pair, ..) = Pair::with_router(&lab, false, IPV4_LOCK);
    run(pair.node(1), &["cordon"]);
    let host = lab.host("n3");
    pair.add_routes(&host);
    let swap = |text| lab::node::with_node(lab::node::without_node(text, "n2"), "n3", &host);
    pair.node(0).reload_with(swap).expect("n2 holds nothing");
    let text = std::fs::read_to_string(pair.node(0).file()).expect("a file");
    let new = Node::start_file(&host, &NodeConfig::single(&host), &write_config("n3", &text));
    pair.wait_status(0, "of n2. Stop kube-vip there, and run `sudo kube-vip node recover`");

    assert!(pair.node(1).stop(Signal::SIGTERM).success());
    wait_until("it goes on alone", PATIENCE, || pair.node(0).run_command(&RECOVER).success);
    pair.cluster.nodes[1] = new;
    pair.wait_status(0, "survives the loss of any one machine");
    pair.power_off(0);
    pair.wait_holder(1);
    pair.watch.assert_one_holder();
}

#[test]
#[needs(Namespaces)]
fn new_nodes_that_have_met_an_old_one_wait_for_it_or_for_recover() {
    let lab = Lab::new();
    let hosts = [lab.host("n1"), lab.host("n2"), lab.host("n3")];
    let config = |host| NodeConfig::member(host, &hosts, false);
    let alone = ["n2", "n3"].into_iter().fold(config(&hosts[0]).yaml(), lab::node::without_node);
    let old = Node::start_file(&hosts[0], &config(&hosts[0]), &write_config("n1", &alone));
    wait_until("n1 has the VIP", PATIENCE, || old.has_vip());

    // The file of n1 doesn't list them yet, so it refuses them.
    let new = [&hosts[1], &hosts[2]].map(|host| Node::start(host, &config(host)));
    for node in &new {
        node.wait_for_log("n1 already has a cluster", PATIENCE);
    }
    power_off(&old);
    assert!(new[0].stop(Signal::SIGTERM).success());
    assert!(new[1].stop(Signal::SIGTERM).success());
    new.iter().for_each(Node::restart);
    let any_has_vip = || new.iter().any(Node::has_vip);
    never_within("a second cluster", A_WHILE * 2, || any_has_vip().then_some(()));
    let status = new[0].wait_status();
    let exclusion = status.machine.exclusion().expect("it takes no part");
    assert!(exclusion.text.fact.ends_with("is waiting for the Raft log of n1"));

    assert!(run(&new[0], &RECOVER).contains("going on without n1"));
    wait_until("both vote", PATIENCE, || new[1].wait_status().voters.len() == 2);
    wait_until("one has the VIP", PATIENCE, any_has_vip);
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_dead_machine_of_a_pair_can_be_replaced() {
    let lab = Lab::new();
    let (mut pair, holder, standby) = Pair::with_router(&lab, false, "");
    pair.power_off(holder);
    pair.wait_holder(standby);
    pair.wait_status(standby, "with no standby");
    pair.wait_status(standby, "unreachable for"); // its connection has timed out, too
    let (host, id) = (lab.host("new"), pair.node(holder).id().to_owned());
    pair.add_routes(&host);
    let replace = |text| lab::node::with_node(text, &id, &host);
    pair.assert_stays_by_router(standby, || drop(run(pair.node(standby), &RECOVER)));
    pair.node(standby).reload_with(replace).expect("applied");
    std::fs::remove_dir_all(pair.node(holder).state_dir()).expect("the old disk");
    let file =
        write_config(&id, &std::fs::read_to_string(pair.node(standby).file()).expect("a file"));
    pair.cluster.nodes[holder] =
        Node::start_file(&host, &NodeConfig { id, ..NodeConfig::single(&host) }, &file);
    pair.wait_vote(|vote| vote.router.is_some());
    pair.power_off(standby);
    pair.wait_holder(holder);
    pair.watch.assert_one_holder();
}

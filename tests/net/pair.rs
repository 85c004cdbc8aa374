//! Two machines, with their router as the third vote or without one.

use crate::forward::{connect, read_text};
use crate::keys::keygen;
use kube_vip_status::{NodeStatus, ThirdVoteStatus};
use lab::backend::{Backend, Kind};
use lab::net::VIP4;
use lab::node::write_config;
use lab::process::find_program;
use lab::sessions::{NameService, Session, add_crowd};
use lab::{
    ArpWatch, Cluster, Host, LAB_DIR, Lab, Node, NodeConfig, Prober, isolated, isolated_for,
    isolated_with_users, never_within, secs, wait_for, wait_until,
};
use nix::sys::signal::Signal;
use std::net::IpAddr;
use std::time::Duration;

/// Longer than a holder could go on without a vote, and than a takeover.
const A_WHILE: Duration = secs(6);
const PATIENCE: Duration = secs(60);

struct Pair {
    cluster: Cluster,
    router: Host,
    watch: ArpWatch,
}

impl Pair {
    /// `prepare` gets the router. Returns `None` if there is no kernel fence.
    fn start(lab: &Lab, is_ipv6: bool, prepare: impl Fn(&Host), extra: &str) -> Option<Self> {
        if lab::emulator_has_no_nftables() {
            return None;
        }
        let router = lab.host("router");
        prepare(&router);
        let cluster =
            Cluster::start_with(lab, 2, is_ipv6, |config| config.extra.push(extra.into()));
        let watch = ArpWatch::start(&cluster.client, cluster.vip);
        let pair = Self { cluster, router, watch };
        pair.cluster.nodes.iter().for_each(|node| pair.add_routes(&node.host));
        Some(pair)
    }

    /// Returns a pair whose router votes, its holder and its spare.
    fn with_router(lab: &Lab, is_ipv6: bool, extra: &str) -> Option<(Self, usize, usize)> {
        let pair = Self::start(lab, is_ipv6, |_| {}, extra)?;
        let holder = pair.wait_vote(|vote| vote.router.is_some());
        Some((pair, holder, 1 - holder))
    }

    /// As in most networks, the IPv6 router is known by its link-local address.
    fn add_routes(&self, host: &Host) {
        self.router.sh("ip addr replace fe80::1/64 dev eth0");
        let router = self.router.ip4();
        host.sh(&format!(
            "ip route add default via {router}; ip route add default via fe80::1 dev eth0"
        ));
    }

    fn node(&self, index: usize) -> &Node {
        &self.cluster.nodes[index]
    }

    /// Waits until both nodes say this about the third votes. Returns the first address's holder.
    #[track_caller]
    fn wait_vote(&self, is_wanted: impl Fn(&ThirdVoteStatus) -> bool) -> usize {
        wait_vote(&self.cluster, is_wanted)
    }

    fn power_off(&self, index: usize) {
        self.node(index).host.power_off();
        self.node(index).wait_exit(PATIENCE);
    }

    fn power_on(&self, index: usize) {
        self.node(index).host.power_on();
        self.add_routes(&self.node(index).host);
        self.node(index).restart();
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
        let (_, text, _) = self.node(index).run_command(&["status"]);
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[track_caller]
    fn wait_status(&self, index: usize, words: &str) {
        wait_until(&format!("status says `{words}`"), PATIENCE, || {
            self.status(index).contains(words)
        });
    }

    /// The address stays on this node while `fault` lasts.
    #[track_caller]
    fn assert_stays(&self, holder: usize, fault: impl FnOnce()) {
        let gains = || self.node(holder).wait_status().addresses[0].gains;
        let before = gains();
        fault();
        never_within("the holder gives up", A_WHILE, || {
            (!self.node(holder).has_vip()).then_some(())
        });
        assert_eq!(gains(), before);
        self.watch.assert_one_holder();
    }
}

#[track_caller]
fn wait_vote(cluster: &Cluster, is_wanted: impl Fn(&ThirdVoteStatus) -> bool) -> usize {
    let says_so =
        |s: NodeStatus| s.addresses.iter().all(|a| a.third_vote.as_ref().is_some_and(&is_wanted));
    wait_for("both nodes agree on the third vote", PATIENCE, || {
        cluster
            .nodes
            .iter()
            .all(|node| node.status().is_some_and(says_so))
            .then(|| cluster.settled())?
    })
}

#[track_caller]
fn run(node: &Node, words: &[&str]) -> String {
    let (has_worked, output, error) = node.run_command(words);
    assert!(has_worked, "{words:?}: {error}");
    output
}

fn survives_each_power_cut(is_ipv6: bool) {
    let Some((pair, holder, spare)) = Pair::with_router(&Lab::new(), is_ipv6, "") else { return };
    assert!(pair.status(spare).contains("no move has shown yet"), "{}", pair.status(spare));
    run(pair.node(holder), &["handover"]);
    let (holder, spare) = (spare, holder);
    (0..2).for_each(|node| pair.wait_status(node, "survives the loss of any one machine"));

    pair.power_off(holder);
    pair.wait_holder(spare);
    Prober::start(&pair.router, pair.cluster.vip).wait_answer(PATIENCE);
    pair.wait_status(spare, "or the router fails, nobody has");
    let (has_worked, _, why) = pair.node(spare).run_command(&["handover"]);
    assert!(!has_worked && why.contains("needs both machines"), "{why}");

    pair.power_on(holder);
    pair.wait_status(spare, "survives the loss of any one machine");
    pair.assert_stays(spare, || pair.power_off(holder));

    // All lose power, and only the former spare returns.
    pair.power_off(spare);
    pair.router.sh("ip neigh flush all");
    pair.power_on(holder);
    pair.wait_holder(holder);
    pair.watch.assert_one_holder();
}

#[test]
fn a_pair_survives_each_power_cut() {
    isolated_for(secs(300), "a_pair_survives_each_power_cut", || survives_each_power_cut(false));
}

#[test]
fn a_pair_survives_each_power_cut_with_ipv6() {
    isolated_for(secs(300), "a_pair_survives_each_power_cut_with_ipv6", || {
        survives_each_power_cut(true)
    });
}

#[test]
fn in_a_split_the_holder_stays_even_if_the_switch_floods() {
    isolated("in_a_split_the_holder_stays_even_if_the_switch_floods", || {
        let Some((pair, holder, spare)) = Pair::with_router(&Lab::new(), false, "") else { return };
        let pings = Prober::start(&pair.router, VIP4);
        pings.wait_answer(PATIENCE);
        pair.assert_stays(holder, || pair.split(true));
        pair.wait_status(spare, "the two can't reach each other");
        assert!(pings.outages().is_empty(), "{:?}", pings.outages());
        // Now the spare gets no objection, and sees every reply that is meant for the holder.
        let Some(nft) = find_program("nft", "nftables") else { return };
        let (mac, own) =
            (lab::net::mac_text(pair.node(holder).host.mac()), pair.node(spare).host.ip4());
        let rule =
            format!("type filter hook input priority 0; ether saddr {mac} ip saddr {own} drop;");
        pair.assert_stays(holder, || {
            pair.router
                .sh(&format!("{} 'table inet t {{ chain c {{ {rule} }}; }}'", nft.display()));
            lab::sh("ip link set br0 type bridge ageing_time 0");
        });
    });
}

#[test]
fn with_one_machine_hooks_run_and_spread_serves() {
    isolated_with_users("with_one_machine_hooks_run_and_spread_serves", || {
        let log = format!("{LAB_DIR}/gained");
        lab::sh(&format!("touch {log}; chmod 666 {log}"));
        let hook = format!("echo $KUBE_VIP_NODE >> {log}");
        let extra = format!("spread: [80]\nhooks: {{gained: [/bin/sh, -c, '{hook}']}}");
        let Some((pair, ..)) = Pair::with_router(&Lab::new(), false, &extra) else { return };
        let nodes = &pair.cluster.nodes;
        add_crowd(&pair.cluster.client, nodes.iter().map(|node| &node.host));
        let mut services: Vec<_> =
            nodes.iter().map(|node| NameService::start(&node.host, 80)).collect();
        pair.wait_status(0, "n1 (50 %), n2 (50 %)");
        let holder = pair.cluster.wait_settled();
        let spare = 1 - holder;
        services.remove(holder);
        pair.power_off(holder);
        let last_line = || lab::sh(&format!("tail -1 {log}"));
        wait_until("the hook has run", PATIENCE, || last_line().trim() == pair.node(spare).id());
        let open = || Session::open(&pair.cluster.client, (IpAddr::from(VIP4), 80)).is_some();
        wait_until("all clients are served", PATIENCE, || (0..16).all(|_| open()));
    });
}

#[test]
fn with_one_machine_a_balancer_serves_even_after_a_restart() {
    isolated("with_one_machine_a_balancer_serves_even_after_a_restart", || {
        let lab = Lab::new();
        let backend = Backend::start(&lab.host("web"), 8080, Kind::Name);
        let extra = format!("loadBalancers: [{{listen: vip:80, backends: [{}]}}]", backend.yaml());
        let Some((pair, holder, spare)) = Pair::with_router(&lab, false, &extra) else { return };
        let is_served = || {
            connect(&pair.cluster.client, VIP4, 80)
                .and_then(read_text)
                .is_ok_and(|it| it == "web\n")
        };
        pair.power_off(holder);
        wait_until("the other machine serves", PATIENCE, is_served);
        assert!(pair.node(spare).stop(Signal::SIGTERM).success());
        assert!(!is_served());
        pair.node(spare).restart();
        wait_until("it serves again", PATIENCE, is_served);
        pair.watch.assert_one_holder();
    });
}

/// Returns after the pair has refused its router with these words, and has lost its spare.
fn assert_refused(name: &str, prepare: impl Fn(&Host), extra: &str, words: &str) {
    isolated(name, || {
        let Some(pair) = Pair::start(&Lab::new(), false, prepare, extra) else { return };
        let holder = pair.wait_vote(|vote| {
            vote.node.is_some() && vote.problem.as_ref().is_some_and(|why| why.contains(words))
        });
        assert!(pair.status(holder).contains("would wait for `sudo kube-vip node recover`"));
        pair.assert_stays(holder, || pair.power_off(1 - holder));
    });
}

#[test]
fn a_router_with_a_virtual_mac_address_does_not_vote() {
    let prepare = |router: &Host| drop(router.sh("ip link set eth0 address 00:00:5e:00:01:07"));
    assert_refused("a_router_with_a_virtual_mac_address_does_not_vote", prepare, "", "virtual");
}

#[test]
fn a_router_that_ignores_pings_does_not_vote() {
    let prepare =
        |router: &Host| drop(router.sh("echo 1 > /proc/sys/net/ipv4/icmp_echo_ignore_all"));
    assert_refused(
        "a_router_that_ignores_pings_does_not_vote",
        prepare,
        "",
        "doesn't answer pings",
    );
}

#[test]
fn the_third_vote_does_not_change_until_a_restarted_spare_votes() {
    isolated("the_third_vote_does_not_change_until_a_restarted_spare_votes", || {
        let ignore_pings = |router: &Host, value: u8| {
            router.sh(&format!("echo {value} > /proc/sys/net/ipv4/icmp_echo_ignore_all"));
        };
        let Some(pair) = Pair::start(&Lab::new(), false, |it| ignore_pings(it, 1), "") else {
            return;
        };
        let holder = pair.wait_vote(|vote| vote.node.is_some());
        let spare = pair.node(1 - holder);

        // The spare can't save the new terms, so they are still proposed when it restarts.
        let obstacle = spare.state_dir().join("pair.new");
        std::fs::create_dir(&obstacle).expect("the lab's directory is writable");
        ignore_pings(&pair.router, 0);
        pair.node(holder).wait_for_log("has passed its test", PATIENCE);
        pair.assert_stays(holder, || {
            spare.stop(Signal::SIGTERM);
            std::fs::remove_dir(&obstacle).expect("it is empty");
            spare.restart();
            pair.wait_vote(|vote| vote.router.is_some());
        });
    });
}

#[test]
fn a_router_that_limits_pings_does_not_vote() {
    let Some(nft) = find_program("nft", "nftables") else { return };
    let rule = "type filter hook input priority 0; icmp type echo-request limit rate over 1/second burst 2 packets drop;";
    let prepare = |router: &Host| {
        drop(router.sh(&format!("{} 'table inet t {{ chain c {{ {rule} }}; }}'", nft.display())))
    };
    assert_refused("a_router_that_limits_pings_does_not_vote", prepare, "", "A longer `lease`");
}

#[test]
fn a_router_is_not_called_slow_because_of_one_disturbance() {
    isolated("a_router_is_not_called_slow_because_of_one_disturbance", || {
        let Some(nft) = find_program("nft", "nftables") else { return };
        let rule = "type filter hook input priority 0; icmp type echo-request numgen inc mod 1000000 8-15 drop;";
        let prepare = |router: &Host| {
            router.sh(&format!("{} 'table inet t {{ chain c {{ {rule} }}; }}'", nft.display()));
        };
        let Some(pair) = Pair::start(&Lab::new(), false, prepare, "") else { return };
        let log = pair.node(pair.wait_vote(|vote| vote.router.is_some())).log();
        assert!(!log.contains("answers only"), "{log}");
    });
}

#[test]
fn a_router_is_not_called_silent_because_of_one_lost_arp_request() {
    isolated("a_router_is_not_called_silent_because_of_one_lost_arp_request", || {
        let Some(nft) = find_program("nft", "nftables") else { return };
        let Some((pair, holder, _)) = Pair::with_router(&Lab::new(), false, "") else { return };
        let (node, router) = (pair.node(holder), pair.router.ip4());
        let rule = format!(
            "type filter hook ingress device eth0 priority 0; \
             arp saddr ip {} arp daddr ip {router} numgen inc mod 1000000 0 drop;",
            node.host.ip4()
        );
        pair.router.sh(&format!("{} 'table netdev t {{ chain c {{ {rule} }}; }}'", nft.display()));
        node.host.sh(&format!("ip neigh flush to {router}"));
        run(node, &["reload"]); // it looks for the router again
        wait_until("the kernel has asked again", PATIENCE, || {
            node.host.sh(&format!("ip neigh show to {router}")).contains("lladdr")
        });
        let log = node.log();
        assert!(!log.contains("doesn't answer pings"), "{log}");
    });
}

#[test]
fn a_router_is_not_blamed_for_a_frozen_keeper() {
    isolated("a_router_is_not_blamed_for_a_frozen_keeper", || {
        let Some((pair, holder, spare)) = Pair::with_router(&Lab::new(), false, "") else { return };
        pair.node(spare).signal(Signal::SIGSTOP);
        wait_until("a test is long overdue", PATIENCE, || {
            let vote = pair.node(holder).wait_status().addresses.remove(0).third_vote.unwrap();
            assert_eq!(vote.problem, None);
            vote.tested_secs_ago > Some(16)
        });
        pair.power_off(holder);
        pair.node(spare).signal(Signal::SIGCONT);
        pair.wait_holder(spare);
    });
}

#[test]
fn a_router_that_is_turned_off_in_the_file_does_not_vote() {
    let name = "a_router_that_is_turned_off_in_the_file_does_not_vote";
    assert_refused(name, |_| {}, "router: false", "`router: false`");
}

#[test]
fn a_router_that_answers_the_wrong_machine_loses_its_vote() {
    isolated("a_router_that_answers_the_wrong_machine_loses_its_vote", || {
        let Some((pair, _, spare)) = Pair::with_router(&Lab::new(), false, "") else { return };
        let mac = lab::net::mac_text(pair.node(spare).host.mac());
        pair.router.sh(&format!("ip neigh replace {VIP4} lladdr {mac} dev eth0 nud permanent"));
        pair.wait_vote(|vote| vote.node.is_some());
        pair.wait_status(spare, "doesn't send its replies to the machine that has the address");
        pair.router.sh(&format!("ip neigh del {VIP4} dev eth0"));
        pair.wait_vote(|vote| vote.router.is_some());
    });
}

#[test]
fn the_file_can_name_another_host() {
    isolated("the_file_can_name_another_host", || {
        let lab = Lab::new();
        let printer = lab.host("printer").ip4().to_string();
        let Some((pair, ..)) = Pair::with_router(&lab, false, &format!("router: {printer}")) else {
            return;
        };
        pair.wait_vote(|vote| vote.router.as_ref() == Some(&printer));
    });
}

#[test]
fn without_a_router_a_node_that_stops_passes_its_vote_on() {
    isolated("without_a_router_a_node_that_stops_passes_its_vote_on", || {
        let cluster = Cluster::start(&Lab::new(), 2);
        let watch = ArpWatch::start(&cluster.client, VIP4);
        for _ in 0..2 {
            let holder = wait_vote(&cluster, |vote| vote.node.is_some());
            let (old, new) = (&cluster.nodes[holder], &cluster.nodes[1 - holder]);
            assert!(old.stop(Signal::SIGTERM).success());
            never_within("the other one has no address", A_WHILE, || {
                (!new.has_vip()).then_some(())
            });
            old.restart();
        }
        watch.assert_one_holder();
    });
}

#[test]
fn recover_goes_on_alone_until_the_other_machine_returns() {
    isolated_for(secs(300), "recover_goes_on_alone_until_the_other_machine_returns", || {
        let cluster = Cluster::start(&Lab::new(), 2);
        let watch = ArpWatch::start(&cluster.client, VIP4);
        let holder = wait_vote(&cluster, |vote| vote.node.is_some());
        let (old, new) = (&cluster.nodes[holder], &cluster.nodes[1 - holder]);
        assert!(!new.run_command(&["node", "recover"]).0, "both run");
        old.host.power_off();
        old.wait_exit(PATIENCE);
        never_within("the spare takes over unasked", A_WHILE, || new.has_vip().then_some(()));
        let (_, status, _) = new.run_command(&["status"]);
        assert!(status.contains("kube-vip node recover"), "{status}");
        let state = new.state_dir().display().to_string();
        new.host.sh(&format!("mv {state} {state}.away; touch {state}"));
        let (has_worked, _, why) = new.run_command(&["node", "recover"]);
        assert!(!has_worked && why.contains("couldn't write"), "{why}");
        new.host.sh(&format!("rm {state}; mv {state}.away {state}"));
        // On a slow machine, the decision may reach the disk after the command has ended.
        wait_until("the disk works again", PATIENCE, || {
            new.has_vip() || new.run_command(&["node", "recover"]).1.contains("You have promised")
        });
        watch.wait_answer_by(&new.host, PATIENCE);
        old.host.power_on();
        old.restart();
        assert_eq!(wait_vote(&cluster, |vote| vote.node.as_deref() == Some(new.id())), 1 - holder);
        run(old, &["handover"]);
        watch.assert_one_holder();
    });
}

#[test]
fn two_machines_that_have_both_gone_on_alone_become_a_pair_again() {
    isolated_for(
        secs(300),
        "two_machines_that_have_both_gone_on_alone_become_a_pair_again",
        || {
            let Some(pair) = Pair::start(&Lab::new(), false, |_| {}, "router: false") else {
                return;
            };
            pair.wait_vote(|vote| vote.node.is_some());
            pair.split(true);
            for node in &pair.cluster.nodes {
                wait_until("it goes on alone", PATIENCE, || {
                    node.run_command(&["node", "recover"]).0
                });
            }
            wait_until("the promise was broken", PATIENCE, || pair.cluster.holders().len() == 2);
            pair.split(false);
            (0..2).for_each(|node| {
                pair.wait_status(node, "the third vote for 10.99.0.100 belongs to n")
            });
            assert_eq!(pair.cluster.holders().len(), 1);
        },
    );
}

/// As at the end of a UPS's battery.
#[test]
fn after_both_have_stopped_the_last_holder_starts_alone() {
    isolated("after_both_have_stopped_the_last_holder_starts_alone", || {
        let cluster = Cluster::start(&Lab::new(), 2);
        let holder = wait_vote(&cluster, |vote| vote.node.is_some());
        let (first, last) = (&cluster.nodes[holder], &cluster.nodes[1 - holder]);
        first.signal(Signal::SIGTERM);
        let has_begun = |s: NodeStatus| {
            s.addresses[0]
                .third_vote
                .as_ref()
                .is_some_and(|it| it.node.as_deref() != Some(first.id()))
        };
        wait_until("the vote begins to move", PATIENCE, || last.status().is_some_and(has_begun));
        last.stop(Signal::SIGTERM);
        first.wait_exit(PATIENCE);
        last.restart();
        wait_until("it has the address", PATIENCE, || last.has_vip());
    });
}

#[test]
fn a_move_away_and_back_does_not_prove_a_static_entry() {
    isolated("a_move_away_and_back_does_not_prove_a_static_entry", || {
        let Some((pair, holder, _)) = Pair::with_router(&Lab::new(), false, "") else { return };
        let mac = lab::net::mac_text(pair.node(holder).host.mac());
        pair.router.sh(&format!("ip neigh replace {VIP4} lladdr {mac} dev eth0 nud permanent"));
        (0..2).for_each(|_| drop(run(pair.node(holder), &["handover"])));
        pair.wait_vote(|vote| vote.router.is_some());
        pair.wait_status(holder, "no move has shown yet");
    });
}

#[test]
fn a_dead_machine_of_a_pair_can_be_replaced() {
    isolated_for(secs(300), "a_dead_machine_of_a_pair_can_be_replaced", || {
        let lab = Lab::new();
        let extra = format!("secretFile: {}", keygen(&lab.host("desk"), "secret").display());
        let Some((mut pair, holder, spare)) = Pair::with_router(&lab, false, &extra) else {
            return;
        };
        pair.power_off(holder);
        pair.wait_holder(spare);
        pair.wait_status(spare, "is already missing");
        let (host, id) = (lab.host("new"), pair.node(holder).id().to_owned());
        pair.add_routes(&host);
        let replace = |text| lab::node::with_node(text, &id, &host);
        let why = pair.node(spare).reload_with(replace).expect_err("it has no quorum");
        assert!(why.contains("kube-vip node recover"), "{why}");
        pair.assert_stays(spare, || drop(run(pair.node(spare), &["node", "recover"])));
        run(pair.node(spare), &["reload"]);
        std::fs::remove_dir_all(pair.node(holder).state_dir()).expect("the old disk");
        let file =
            write_config(&id, &std::fs::read_to_string(pair.node(spare).file()).expect("a file"));
        pair.cluster.nodes[holder] =
            Node::start_file(&host, &NodeConfig { id, ..NodeConfig::single(&host) }, &file);
        pair.wait_vote(|vote| vote.router.is_some());
        pair.power_off(spare);
        pair.wait_holder(holder);
        pair.watch.assert_one_holder();
    });
}

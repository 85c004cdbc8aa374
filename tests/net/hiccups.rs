//! No machine fails, but something pauses. That must move nothing, and no silence may stay a secret.

use kube_vip_common::encoding::decode_file;
use kube_vip_status::history::{Event, History, OutageCause, Silence};
use kube_vip_status::metrics::render_metrics;
use lab::net::VIP4;
use lab::{
    ArpWatch, Cluster, Lab, Node, NodeConfig, Prober, SHORT_LEASE, ms, secs, wait_for, wait_until,
};
use nix::sys::signal::Signal;
use std::thread::sleep;
use std::time::{Duration, Instant};

fn start_cluster() -> Cluster {
    Cluster::start_with(&Lab::new(), 3, false, |config| config.lease = SHORT_LEASE.into())
}

/// Stops the keeper and the daemon for a time. The kernel goes on.
fn stall(node: &Node, time: Duration) {
    let signal = |signal| (node.signal(signal), node.signal_daemon(signal));
    signal(Signal::SIGSTOP);
    sleep(time);
    signal(Signal::SIGCONT);
}

#[test]
#[needs(Namespaces)]
fn timed_a_stall_of_a_second_costs_no_packet() {
    let cluster = start_cluster();
    let holder = &cluster.nodes[cluster.wait_settled()];

    // After so many stalls, the holder would give way to a steady node.
    for standby in cluster.nodes.iter().filter(|node| node.id() != holder.id()) {
        assert!(standby.run_command(&["cordon"]).success);
    }

    let pings = Prober::start(&cluster.client, VIP4);
    pings.wait_answer(secs(10));
    // Each stall is followed by a heartbeat, so these begin at different times after one.
    for pause in [450, 550, 650, 750, 790] {
        stall(holder, secs(1));
        sleep(Duration::from_millis(pause));
    }
    pings.wait_answer(secs(10));
    assert!(pings.outages().is_empty(), "{:?}", pings.outages());
    let address = &holder.wait_status().vips[0];
    assert_eq!((address.gains, address.silent_ms.len()), (1, 0));
}

/// On a busy machine, the two processes don't get their turns at the same time.
#[test]
#[needs(Namespaces, NfTables)]
fn timed_a_holder_resumes_although_its_keeper_wakes_up_late() {
    let cluster = start_cluster();
    let holder = &cluster.nodes[cluster.wait_settled()];
    let watch = ArpWatch::start(&cluster.client, VIP4);
    watch.wait_answer_by(&holder.host, secs(10));

    holder.signal_daemon(Signal::SIGSTOP);
    holder.signal(Signal::SIGSTOP);
    // The fence closes up to 50 ms before the deadline. A request is sent every 10 ms.
    watch.wait_silence(6, secs(10));
    holder.signal_daemon(Signal::SIGCONT);
    sleep(ms(120));
    holder.signal(Signal::SIGCONT);

    let gains = |node: &Node| node.wait_status().vips[0].gains;
    wait_until("the VIP is held again", secs(10), || {
        cluster.nodes.iter().map(gains).sum::<u64>() > 1
    });
    assert_eq!(gains(holder), 2, "needless move");
}

/// Waits until the log, the history and a metric report a silence. Returns its length in ms.
fn wait_silence(node: &Node, silence: Silence) -> u64 {
    let reported = || node.wait_status().vips[0].silent_ms.get(&silence).copied();
    let ms = wait_for("the silence is counted", secs(20), reported);
    let entry = wait_for("it is in the history", secs(5), || {
        node.wait_status().history.into_iter().rfind(|entry| {
            matches!(entry.change.event, Event::Outage { cause: OutageCause::Silence(why), .. } if why == silence)
        })
    });
    node.wait_for_log(&entry.text, secs(5));
    node.wait_status_says(&entry.change.summarize_cause());

    let cause = silence.label();
    let series = format!("silent_seconds_total{{vip=\"{VIP4}\",cause=\"{cause}\"}}");
    assert!(render_metrics(&node.wait_status()).contains(&series));
    ms
}

#[test]
#[needs(Namespaces, NfTables)]
fn timed_each_silence_without_a_move_is_reported() {
    let lab = Lab::new();
    let cluster = Cluster::start_with(&lab, 3, false, |config: &mut NodeConfig| {
        config.lease = SHORT_LEASE.into();
        config.extra.push("prefer: n1".into());
    });
    let node = &cluster.nodes[0];
    wait_until("n1 has the VIP", secs(30), || cluster.settled() == Some(0));
    for other in ["n2", "n3"] {
        assert!(node.run_command(&["cordon", other]).success);
    }
    let pings = Prober::start(&cluster.client, VIP4);
    pings.wait_answer(secs(10));
    stall(node, secs(3));
    let reported = wait_silence(node, Silence::Stall);
    pings.wait_answer(secs(10));
    let seen = pings.longest_outage().as_millis() as u64;
    assert!(reported.abs_diff(seen) < 200, "reported {reported} ms, clients saw {seen} ms");

    node.host.sh(&format!("ip address del {VIP4}/32 dev eth0"));
    wait_silence(node, Silence::Removed);

    node.host.detach();
    let detached_at = Instant::now();
    wait_until("it gives up the address", secs(10), || !node.has_vip());
    let cut_off_ms = detached_at.elapsed().as_millis() as u32;
    node.host.attach();
    wait_silence(node, Silence::NoQuorum);
    let outage = node.wait_status().history.pop().expect("the outage");
    assert!(outage.change.event.outage_ms() >= Some(cut_off_ms), "{cut_off_ms} ms: {outage:?}");
}

#[test]
#[needs(Namespaces)]
fn timed_a_move_after_an_outage_is_saved_at_once() {
    let cluster = start_cluster();
    let holder = &cluster.nodes[cluster.wait_settled()];
    let saved_moves = || {
        let file = std::fs::read(holder.state_dir().join("history")).unwrap_or_default();
        let history: History = decode_file(&file).unwrap_or_default();
        history
            .changes()
            .iter()
            .filter(|change| matches!(change.event, Event::Moved { .. }))
            .count()
    };

    holder.host.sh(&format!("ip address del {VIP4}/32 dev eth0"));
    wait_silence(holder, Silence::Removed);
    assert!(holder.hand_over(&[]).success);
    wait_until("the move is saved", secs(3), || saved_moves() >= 2);
}

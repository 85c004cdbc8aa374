//! The kernel fence in whole nodes: one that is frozen or killed stops answering on time.

use kube_vip_status::Obstacle;
use lab::fence::lifetime;
use lab::net::VIP4;
use lab::{ArpWatch, Cluster, Lab, Node, NodeConfig, secs, wait_until};
use nix::sys::signal::Signal;

/// Each renewal of an address wakes programs that watch addresses (`ip monitor`).
#[test]
#[needs(Namespaces, NfTables)]
fn the_kernel_fence_allows_a_lifetime_that_is_rarely_renewed() {
    let host = Lab::new().host("n1");
    let node = Node::start(&host, &NodeConfig::single(&host));
    wait_until("the node holds the VIP", secs(20), || node.held());
    wait_until("the kernel keeps it for long", secs(20), || {
        lifetime(&host, VIP4.into()) >= secs(5)
    });
}

/// Kills a whole leader at once, or freezes it and continues it later. No request ever gets two
/// answers.
#[test]
#[needs(Namespaces)]
fn a_killed_or_frozen_leader_never_answers_beside_the_next() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let watch = ArpWatch::start(&cluster.client, VIP4);
    for frozen in [false, true, false] {
        let old = cluster.wait_settled();
        let node = &cluster.nodes[old];
        watch.wait_answer_by(&node.host, secs(10));
        let daemon = node.daemon_pid();
        let signal = |signal| {
            node.signal(signal);
            nix::sys::signal::kill(nix::unistd::Pid::from_raw(daemon), signal)
                .expect("the daemon runs");
        };
        if frozen {
            signal(Signal::SIGSTOP);
        } else {
            node.kill_both();
        }
        let next = lab::wait_for("another node answers", secs(20), || {
            let mac = watch.last().map(|a| a.mac)?;
            cluster.nodes.iter().position(|n| n.host.mac() == mac).filter(|next| *next != old)
        });
        if frozen {
            signal(Signal::SIGCONT);
            watch.wait_answer_by(&cluster.nodes[next].host, secs(10));
        } else {
            node.restart();
        }
        wait_until("the old one has dropped it", secs(10), || cluster.holders().len() == 1);
    }
    println!("{}", watch.story());
    watch.assert_one_holder();
}

/// The hold has been given up when the keeper reads its order.
#[test]
#[needs(Namespaces)]
fn a_node_whose_keeper_was_frozen_takes_the_address_when_it_runs_again() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let first = cluster.wait_settled();
    let others = [1, 2].map(|n| &cluster.nodes[(first + n) % 3]);
    for node in others.iter() {
        node.signal(Signal::SIGSTOP);
    }
    cluster.nodes[first].stop(Signal::SIGTERM);
    for node in others {
        wait_until("the node gives its keeper up", secs(30), || {
            let obstacle = node.obstacle();
            obstacle.is_some_and(|cause| cause.obstacle == Obstacle::FrozenKeeper)
        });
    }
    for node in others.iter() {
        node.signal(Signal::SIGCONT);
    }
    cluster.wait_holder_other_than(first);
    for node in others {
        wait_until("each of them is fit", secs(10), || node.obstacle().is_none());
    }
}

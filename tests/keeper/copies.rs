//! A machine that has the VIP on another interface too, like `kube-ipvs0`.

use crate::keeper::fence::{is_solicited, start_keeper};
use kube_vip_keeper::{HoldId, frames};
use lab::net::{VIP4, VIP6};
use lab::packet::PacketSocket;
use lab::{ArpWatch, Host, Lab, secs, wait_until};
use nix::sys::signal::Signal;
use std::time::Instant;

/// Asks one host for the VIP, like a neighbour that has known it before. Returns true if it answers.
fn is_asked_directly(from: &Host, to: &Host) -> bool {
    from.enter(|| {
        let socket = PacketSocket::open();
        let probe = frames::build_frame(frames::FrameKind::Probe, socket.mac, VIP4.into());
        let mut question = probe.expect("an ARP request").as_bytes().to_vec();
        question[..6].copy_from_slice(&to.mac());
        socket.send(&question);
        let (end, mut buffer) = (Instant::now() + lab::ms(300), [0; 2048]);
        while let Some(n) = socket.receive(&mut buffer, end) {
            if frames::parse_claim(&buffer[..n]) == Some((VIP4.into(), to.mac())) {
                return true;
            }
        }
        false
    })
}

/// kube-proxy adds the address of a new Service to all nodes at once, whether or not a keeper runs.
#[test]
#[needs(Namespaces, NfTables, Program("ping"))]
fn only_local_clients_find_a_copy_without_a_hold() {
    let lab = Lab::new();
    let (host, client) = (lab.host("n1"), lab.host("client"));
    lab::sh(
        "ip netns add pod; ip link add pod0 netns n1 type veth peer name eth0 netns pod
         ip -n n1 link set pod0 address 02:99:99:00:00:01 up; ip -n n1 addr add 10.98.0.1/24 dev pod0
         ip -n pod addr add 10.98.0.2/24 dev eth0; ip -n pod link set eth0 up
         ip -n pod route add default via 10.98.0.1",
    );
    let ask_as_pod = || lab::sh(&format!("ip netns exec pod ping -c 1 -W 5 {VIP4}"));
    let mut k = start_keeper(&host, VIP4.into());
    let watch = ArpWatch::start(&client, VIP4);
    host.sh(&format!(
        "ip link add kube-ipvs0 type bridge; ip addr add {VIP4}/32 dev kube-ipvs0
         ip addr add {VIP6}/128 dev kube-ipvs0"
    ));
    let assert_hidden = |when: &str| {
        assert!(!is_asked_directly(&client, &host), "{when}: a neighbour was answered");
        assert!(!is_solicited(&client, lab::ms(100)), "{when}: answered with IPv6");
        let round = watch.rounds();
        wait_until("20 more questions are asked", secs(10), || watch.rounds() > round + 20);
        assert_eq!(watch.answers().len(), 0, "{when}: the copy answered\n{}", watch.story());
        ask_as_pod();
    };
    assert_hidden("beside a keeper");
    k.signal(Signal::SIGKILL);
    k.wait_exit();
    assert_hidden("after the keeper was killed");
    k = start_keeper(&host, VIP4.into());
    drop(k.link.take()); // like a daemon that was killed
    k.wait_exit();
    assert_hidden("after the daemon was killed");
    k = start_keeper(&host, VIP4.into());
    assert_hidden("after a restart");
    k.expect_held(HoldId(1));
    watch.wait_answer_by(&host, secs(10));
    k.signal(Signal::SIGSTOP);
    watch.wait_silence(20, secs(10));
    ask_as_pod();
    k.signal(Signal::SIGKILL);
}

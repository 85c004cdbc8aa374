//! Tests of the lab itself: its namespaces are private, and its observers report what really
//! happens. No daemon is involved.

use lab::backend::{Checksum, Pattern};
use lab::net::{VIP4, VIP6, mac_text};
use lab::packet::{Arp, BROADCAST, PacketSocket, unsolicited_na};
use lab::{ArpWatch, Backend, Capture, Kind, Lab, Prober, secs, sh, wait_until};
use std::io::Read;
use std::net::{Shutdown, TcpStream};

#[test]
#[needs(Namespaces)]
fn namespaces_are_private() {
    sh("ip link set lo up; ip link add br0 type bridge; ip link add v0 type veth peer name v1");
    assert_eq!(sh("ip -o link | wc -l").trim(), "4", "only lo, br0, v0 and v1 exist here");
    for dir in ["/run/lab", "/run/kube-vip", "/var/lib/kube-vip"] {
        assert_eq!(
            sh(&format!("ls -A {dir}; stat -f -c %T {dir}")).trim(),
            "tmpfs",
            "{dir} is this test's own and empty"
        );
    }
}

#[test]
#[needs(Namespaces)]
fn arp_watch_distinguishes_one_holder_from_two() {
    let lab = Lab::new();
    let (a, b, client) = (lab.host("a"), lab.host("b"), lab.host("client"));
    let watch = ArpWatch::start(&client, VIP4);
    watch.wait_silence(5, secs(5));
    a.sh(&format!("ip addr add {VIP4}/32 dev eth0"));
    watch.wait_answer_by(&a, secs(5));
    assert!(a.has(VIP4) && !b.has(VIP4));
    watch.assert_one_holder();
    b.sh(&format!("ip addr add {VIP4}/32 dev eth0"));
    wait_until("both are seen", secs(5), || !watch.doubles().is_empty());
    assert_eq!(watch.doubles()[0].1.len(), 2);
    a.sh(&format!("ip addr del {VIP4}/32 dev eth0"));
    watch.wait_answer_by(&b, secs(5));
    b.detach();
    watch.wait_silence(5, secs(5));
    b.attach();
    watch.wait_answer_by(&b, secs(5));
    b.unplug();
    watch.wait_silence(5, secs(5));
    b.plug();
    watch.wait_answer_by(&b, secs(5));
    assert!(watch.story().lines().count() >= 4, "{}", watch.story());
}

#[test]
#[needs(Namespaces)]
fn a_port_can_lose_the_frames_of_one_sender() {
    let lab = Lab::new();
    let [a, b, c] = ["a", "b", "c"].map(|name| lab.host(name));
    let pings = |from: &lab::Host, to: &lab::Host| {
        // The route works and the MAC is known.
        Prober::start(from, to.ip4()).wait_answer(secs(5));
    };
    pings(&a, &b);
    let watch = ArpWatch::start(&c, b.ip4());
    let deaf = Prober::start(&a, b.ip4());
    deaf.wait_answer(secs(5));
    b.block_frames_from(&a);
    b.block_frames_from(&c);
    watch.wait_silence(5, secs(5));
    b.unblock_frames();
    b.block_frames_from(&a);
    let since = std::time::Instant::now();
    watch.wait_answer_by(&b, secs(5));
    pings(&c, &b);
    assert_eq!(deaf.first_answer_after(since), None, "a's frames reached b");
    b.unblock_frames();
    pings(&a, &b);
}

#[test]
#[needs(Namespaces)]
fn an_observer_that_heard_nobody_proves_nothing() {
    let watch = ArpWatch::start(&Lab::new().host("client"), VIP4);
    watch.wait_silence(3, secs(10));
    let check = std::panic::AssertUnwindSafe(|| watch.assert_one_holder());
    assert!(std::panic::catch_unwind(check).is_err());
}

#[test]
#[needs(Namespaces)]
fn prober_measures_outages() {
    let lab = Lab::new();
    let (a, client) = (lab.host("a"), lab.host("client"));
    for vip in [VIP4.into(), VIP6.into()] {
        measure_outage(&a, &client, vip);
    }
}

fn measure_outage(a: &lab::Host, client: &lab::Host, vip: std::net::IpAddr) {
    let prefix = if vip.is_ipv4() { "32" } else { "128 nodad" };
    a.sh(&format!("ip addr add {vip}/{prefix} dev eth0"));
    let prober = Prober::start(client, vip);
    prober.wait_answer(secs(5));
    let began = std::time::Instant::now();
    a.detach();
    let sent = prober.probes().len();
    wait_until("75 probes are lost", secs(5), || prober.probes().len() > sent + 75);
    a.attach();
    prober.wait_answer(secs(5));

    // The outage begins with the last probe that was answered.
    let outage = *prober.outages().last().expect("an outage");
    assert!(outage.length > Prober::EVERY * 70, "{vip}: {outage:?}");
    assert!(outage.from + outage.length > began, "{vip}: {outage:?}");
    assert!(outage.length < outage.from.elapsed(), "{vip}: {outage:?}");
}

#[test]
#[needs(Namespaces)]
fn announcements_are_captured_and_update_neighbours() {
    let lab = Lab::new();
    let (a, b, client) = (lab.host("a"), lab.host("b"), lab.host("client"));
    a.sh(&format!("ip addr add {VIP4}/32 dev eth0; ip addr add {VIP6}/128 dev eth0 nodad"));
    for (vip, prober) in
        [(VIP4.into(), Prober::start(&client, VIP4)), (VIP6.into(), Prober::start(&client, VIP6))]
    {
        prober.wait_answer(secs(5));
        let vip: std::net::IpAddr = vip;
        assert_eq!(client.neighbour(vip), mac_text(a.mac()));
    }
    let capture = Capture::start(&client);
    let request =
        Arp { op: 1, sha: b.mac(), spa: VIP4, tha: [0; 6], tpa: VIP4 }.frame(BROADCAST, b.mac());
    let na = unsolicited_na(b.mac(), VIP6, VIP6);
    assert_eq!((request.len(), na.len()), (42, 86));
    b.enter(|| {
        let socket = PacketSocket::open();
        socket.send(&request);
        socket.send(&na);
    });
    capture.wait_frame("gratuitous ARP request", &request, secs(5));
    capture.wait_frame("neighbour advertisement", &na, secs(5));
    wait_until("the client believes both", secs(5), || {
        client.neighbour(VIP4) == mac_text(b.mac()) && client.neighbour(VIP6) == mac_text(b.mac())
    });
}

#[test]
#[needs(Namespaces)]
fn backends_behave_as_documented() {
    let lab = Lab::new();
    let (a, client) = (lab.host("a"), lab.host("client"));
    let connect =
        |b: &Backend| client.enter(|| TcpStream::connect(b.address())).expect("a backend listens");
    let text = |mut s: TcpStream| {
        let mut text = String::new();
        s.read_to_string(&mut text).map(|_| text)
    };
    let named = Backend::start(&a, 0, Kind::Name);
    assert_eq!(text(connect(&named)).expect("a clean end"), "a\n");
    let mut stream = connect(&Backend::start(&a, 0, Kind::Checksum));
    std::io::copy(&mut Pattern::new(300_001), &mut stream).expect("all is taken");
    stream.shutdown(Shutdown::Write).expect("half-close");
    let own = Checksum::of(&mut Pattern::new(300_001)).expect("memory");
    assert_eq!(text(stream).expect("a clean end"), own.text());
    named.kill(&a);
}

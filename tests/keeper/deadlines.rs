//! One deadline for all addresses of a source: it may become earlier, it never revives an address,
//! and it is kept while thousands of addresses change.

use crate::keeper::fence::{outlives_a_hold, slack, sleep_until, start_keeper_with};
use crate::keeper::keeper_process::{self, HOLD, KeeperProcess, interface_address, ms};
use crate::keeper::vip::{effort, id};
use kube_vip_keeper::{
    FromKeeper, HoldSource, KeeperConfig, KeeperOrder, KeeperReport, RemovalReason,
};
use kube_vip_sys::clock;
use lab::net::VIP4;
use lab::{Host, LAB_DIR, Lab, Prober, patient, secs};
use nix::sys::signal::Signal;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

const VIP: IpAddr = IpAddr::V4(VIP4);
const OTHER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 99, 0, 101));
const THIRD: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 99, 0, 102));

fn start_keeper(host: &Host, max_hold: Duration) -> KeeperProcess {
    let places = [VIP, OTHER, THIRD].map(|address| interface_address("eth0", address));
    let config = KeeperConfig { max_hold, ..keeper_process::config_for(places.into()) };
    let mut k = start_keeper_with(host, &config, || {});
    if !k.fenced {
        k.expect_message("the fence", |m| *m == FromKeeper::Fence { errno: 0 });
    }
    k
}

fn is_held(report: &KeeperReport) -> bool {
    matches!(report, KeeperReport::Held { .. })
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_new_address_falls_silent_at_its_earlier_deadline() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let pings = Prober::start(&lab.host("client"), OTHER);
    let mut k = start_keeper(&host, secs(10));
    k.hold_at(VIP, id(1), secs(10));
    k.expect_at(VIP, "the first hold", is_held);
    let until = k.hold_at(OTHER, id(2), HOLD);
    k.holding.clear();
    k.expect_at(OTHER, "the second hold", is_held);
    k.signal(Signal::SIGSTOP);
    pings.wait_answer(secs(10));
    sleep_until(until + slack());
    let now = Instant::now();
    std::thread::sleep(ms(300));
    assert!(host.has(OTHER), "the address ended by itself: this shows nothing");
    assert_eq!(pings.first_answer_after(now), None, "answered after its deadline");
    k.signal(Signal::SIGKILL);
}

#[test]
#[needs(Namespaces, NfTables)]
fn addresses_that_were_declared_removed_do_not_come_back_with_the_next_hold() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let pings =
        [VIP, OTHER].map(|ip| Prober::start(&lab.host(&format!("c{}", u8::from(ip == VIP))), ip));
    let mut k = start_keeper(&host, HOLD);
    k.expect_held(id(1));
    pings[0].wait_answer(secs(10));
    k.renew_until("a long lifetime", || outlives_a_hold(&host, VIP));
    k.signal(Signal::SIGSTOP);
    k.hold_at(OTHER, id(2), HOLD); // this order waits in the socket
    for address in [VIP, OTHER] {
        k.expect_removed_at(address, RemovalReason::KeeperUnresponsive);
    }
    let declared = Instant::now();
    k.hold_at(THIRD, id(3), HOLD);
    k.signal(Signal::SIGCONT);
    let next = k.report(lab::with_margin(secs(10)));
    assert!(matches!(next, Some(FromKeeper::Vip(THIRD, r)) if is_held(&r)), "{next:?}");
    assert_eq!(k.report(ms(300)), None, "each end is reported once");
    assert_eq!([VIP, OTHER, THIRD].map(|address| host.has(address)), [false, false, true]);
    assert_eq!(pings.map(|pings| pings.first_answer_after(declared)), [None; 2]);
}

/// nft(8) refuses an element that expires after its timeout.
#[test]
#[needs(Namespaces, NfTables)]
fn the_tables_can_be_saved_and_loaded_after_a_short_deadline_has_grown() {
    let host = Lab::new().host("n1");
    let mut k = start_keeper(&host, secs(10));
    for ((address, source), n) in [VIP, OTHER, THIRD].into_iter().zip(HoldSource::ALL).zip(1..) {
        k.hold_from(source, address, id(n), HOLD);
        k.expect_at(address, "the hold", is_held);
    }
    assert_eq!(k.report(HOLD), None, "an undisturbed hold has no news");
    let file = format!("{LAB_DIR}/saved.nft");
    host.sh(&format!("(echo flush ruleset; nft list ruleset) > {file}; nft -f {file}"));
}

/// Renews the deadlines until `count` addresses have made this report. Returns the position of
/// [`OTHER`] among them.
fn expect_each(k: &mut KeeperProcess, count: usize, wanted: fn(&KeeperReport) -> bool) -> usize {
    let mut position = 0;
    for n in 0..count {
        match k.report(patient(secs(10))) {
            Some(FromKeeper::Vip(address, report)) if wanted(&report) => {
                position = if address == OTHER { n } else { position };
            }
            other => panic!("after {n} addresses: {other:?}"),
        }
    }
    position
}

/// More messages than the sockets take at once, and work for several holds. The kernel's effort grows
/// with the square of this number, so many more would test how fast this machine is.
const MANY_ADDRESSES: usize = 2000;

/// With a lease of 250 ms. An emulated keeper has no fence, so it renews all addresses each second,
/// which takes it most of a core.
#[test]
#[needs(Namespaces, NoEmulator, Processor)]
fn timed_thousands_of_services_neither_interrupt_nor_delay_configured_addresses() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let client = lab.host("client");
    let service = |n: usize| match n % 8 {
        0 => IpAddr::from([0xfd0a, 0, 0, 0, 0, 0, 0, n as u16]),
        _ => IpAddr::from((0x0a0a_0000 + n as u32).to_be_bytes()),
    };
    let services: Vec<IpAddr> = (2..MANY_ADDRESSES).map(service).collect();
    let all = [VIP, OTHER].into_iter().chain(services.iter().copied());
    let mut places: Vec<_> = all.map(|address| interface_address("eth0", address)).collect();
    for place in &mut places[2..] {
        place.is_service = true;
    }
    let config = KeeperConfig { max_hold: patient(ms(190)), ..keeper_process::config_for(places) };
    let mut k = start_keeper_with(&host, &config, || {});
    while k.report(ms(300)).is_some() {}
    k.expect_held(id(1));
    let pings = Prober::start(&client, VIP);
    k.renew_until("an answer", || pings.first_answer_after(Instant::now() - secs(1)).is_some());

    let start = clock::now();
    for (address, n) in services.iter().chain([&OTHER]).zip(2..) {
        k.hold_at(*address, id(n), k.length);
    }
    let position = expect_each(&mut k, services.len() + 1, is_held);
    println!("held after {:?}, the configured one as number {position}", clock::now() - start);
    assert!(position < services.len() / 4, "it came after {position} Services");

    // All are announced, and their lifetimes are renewed.
    let before = effort(&k);
    assert_eq!(k.report(secs(8)), None, "an undisturbed hold has no news");
    println!("8 s took {:?} of processor time", effort(&k).1 - before.1);

    let start = clock::now();
    for address in &services {
        k.renew(HoldSource::Sessions, k.length);
        k.order(*address, KeeperOrder::Release { hold: id(0) });
    }
    expect_each(&mut k, services.len(), |r| {
        matches!(r, KeeperReport::Removed { why: RemovalReason::Released, .. })
    });
    println!("gone after {:?}", clock::now() - start);
    assert!(pings.longest_outage() < patient(ms(100)), "{:?}", pings.outages());
    assert_eq!(host.sh("ip -o address show dev eth0 deprecated").lines().count(), 2);
}

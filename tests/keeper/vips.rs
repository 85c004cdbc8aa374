//! A keeper of several addresses with the real kernel: holds end separately, addresses can be
//! added and removed while others are held, and eight cost little more than one.

use crate::keeper::keeper_process::{self, HOLD, KeeperProcess, ms, wait_for};
use crate::keeper::vip::{A, effort, id, network, present, start_keeper};
use kube_vip_keeper::{
    self as keeper, ConfigSource, FromKeeper, HoldSource, InterfaceVip, KeeperConfig, KeeperOrder,
    KeeperReloadError, KeeperReport, RefusalReason, RemovalReason, ToKeeper,
};
use kube_vip_sys::clock;
use lab::process::children;
use lab::{patient, sh, with_margin};
use nix::sys::signal::Signal;
use std::time::Duration;

/// Returns eight addresses on two interfaces, IPv4 and IPv6. `x0` isn't connected to anything.
fn eight_addresses() -> Vec<InterfaceVip> {
    sh("ip link add x0 type veth peer name x1; ip link set x0 up; ip link set x1 up");
    let all = (0..4).flat_map(|n| [format!("10.9.0.{}", 100 + n), format!("fd09::{}", 100 + n)]);
    let place = |(n, text): (usize, String)| {
        keeper_process::interface_address(
            if n < 6 { "v0" } else { "x0" },
            text.parse().expect("an address"),
        )
    };
    all.enumerate().map(place).collect()
}

fn count_present(places: &[InterfaceVip]) -> usize {
    let all = sh("ip -o address"); // one list, because holds end while a test reads many
    places.iter().filter(|place| all.contains(&format!(" {}/", place.address))).count()
}

/// Waits until each of the addresses has made this report, in any order.
fn expect_all(
    k: &mut KeeperProcess,
    places: &[InterfaceVip],
    what: &str,
    wanted: fn(&KeeperReport) -> bool,
) {
    let mut missing: Vec<_> = places.iter().map(|place| place.address).collect();
    while !missing.is_empty() {
        let message = k.expect_message(
            &format!("{what} for {missing:?}"),
            |message| matches!(message, FromKeeper::Vip(_, report) if wanted(report)),
        );
        if let FromKeeper::Vip(reporter, _) = message {
            missing.retain(|address| *address != reporter);
        }
    }
}

/// Holds all addresses, each with its own hold id.
fn hold_all(k: &mut KeeperProcess, places: &[InterfaceVip]) {
    for (n, place) in places.iter().enumerate() {
        k.expect_held_at(place.address, id(n as u64 + 1));
    }
}

#[test]
#[needs(Namespaces)]
fn each_hold_ends_separately_and_all_of_them_with_the_daemon() {
    network();
    let places = eight_addresses();
    let mut k = KeeperProcess::up(&keeper_process::config_for(places.clone()), || {});
    let [one, two, three] = [0, 1, 6].map(|n| places[n].address);
    k.hold_from(HoldSource::Lease, one, id(1), HOLD);
    k.expect_at(one, "the hold", |r| matches!(r, KeeperReport::Held { .. }));
    for (place, number) in places[1..].iter().zip(2..) {
        k.expect_held_at(place.address, id(number));
    }
    assert_eq!(count_present(&places), 8);
    k.expect_removed_at(one, RemovalReason::Deadline);
    k.release_at(two);
    sh(&format!("ip addr del {three}/32 dev x0"));
    k.expect_at(three, "restoration", |r| matches!(r, KeeperReport::Restored { .. }));
    sh(&format!("ip addr replace {three}/32 dev x0"));
    k.expect_removed_at(three, RemovalReason::Foreign);
    assert_eq!(
        (count_present(&places[..2]), count_present(&places[2..])),
        (0, 6),
        "the others are untouched, as is what somebody took"
    );
    for _ in 0..20 {
        assert_eq!(k.report(ms(50)), None, "an undisturbed hold has no news");
    }
    k.expect_held_at(one, id(9));
    drop(k.link.take());
    let took = wait_for("the removal", || count_present(&places) == 1);
    println!("six addresses removed {took:?} after the daemon's end");
    k.wait_exit();
}

#[test]
#[needs(Namespaces)]
fn a_lost_interface_affects_only_its_node_addresses() {
    network();
    let places = eight_addresses();
    let mut k = KeeperProcess::up(&keeper_process::config_for(places.clone()), || {});
    hold_all(&mut k, &places);
    let affected = &places[6..];

    sh("ip link set x1 down");
    expect_all(&mut k, affected, "no carrier", |r| *r == KeeperReport::Link { up: false });

    sh("ip link del x0");
    for place in affected {
        k.stop_renewing(place.address);
    }
    expect_all(&mut k, affected, "the end", |r| {
        matches!(r, KeeperReport::Removed { why: RemovalReason::InterfaceRemoved, .. })
    });
    for _ in 0..20 {
        assert_eq!(k.report(ms(50)), None, "an undisturbed hold has no news");
    }
    assert_eq!(count_present(&places), 6);

    sh("ip link add x0 type veth peer name x1; ip link set x0 up; ip link set x1 up");
    expect_all(&mut k, affected, "the new interface", |r| *r == KeeperReport::Link { up: true });
    k.expect_held_at(places[7].address, id(10));
    assert_eq!(count_present(&places), 7);
}

/// The address lifetimes are the only thing that removes them here. Another address whose lifetime
/// is still being renewed delays that.
#[test]
#[needs(Namespaces)]
fn the_kernel_removes_eight_addresses_of_a_killed_keeper_within_the_bound() {
    network();
    let places = eight_addresses();
    let mut other = start_keeper("10.9.0.50");
    let mut k = KeeperProcess::up(&keeper_process::config_for(places.clone()), || {});
    hold_all(&mut k, &places);
    other.expect_held(A); // only now, because nothing would have renewed it meanwhile
    for _ in 0..10 {
        k.report(ms(60)); // keeps renewing for a while
        other.report(ms(60));
    }
    k.signal(Signal::SIGKILL);
    k.wait_exit();
    let start = clock::now();
    let mut left = 8;
    while left > 0 {
        other.report(ms(50));
        let now = count_present(&places);
        if now != left {
            println!("{now} left {:?} after SIGKILL", clock::now() - start);
        }
        left = now;
        assert!(
            clock::now() - start < with_margin(keeper::MAX_VIP_LIFETIME),
            "{left} are there after {:?}",
            keeper::MAX_VIP_LIFETIME
        );
    }
    assert!(present("10.9.0.50"), "another keeper's is untouched");
}

/// The daemon's end of the connection reports it as soon as the fence has silenced the addresses,
/// long before their lifetimes end.
#[test]
#[needs(Namespaces)]
fn timed_a_frozen_or_killed_keeper_is_reported_when_its_holds_end() {
    network();
    let places = eight_addresses();
    for signal in [Signal::SIGSTOP, Signal::SIGKILL] {
        let mut k = KeeperProcess::up(&keeper_process::config_for(places.clone()), || {});
        hold_all(&mut k, &places);
        assert_eq!(k.report(ms(700)), None, "an undisturbed hold has no news");
        k.signal(signal);
        let start = clock::now();
        let mut told = Vec::new();
        while told.len() < 8 {
            let frozen = |m: &FromKeeper| {
                matches!(
                    m,
                    FromKeeper::Vip(
                        _,
                        KeeperReport::Removed { why: RemovalReason::KeeperUnresponsive, .. }
                    )
                )
            };
            let FromKeeper::Vip(address, _) = k.expect_message("the end", frozen) else {
                unreachable!()
            };
            k.stop_renewing(address);
            told.push(clock::now() - start);
        }
        println!(
            "{signal}: told between {:?} and {:?} after it, with holds of {HOLD:?}",
            told[0], told[7]
        );
        // The client allows 20 ms for the fence, and the keeper has 50 ms for the last order.
        assert!(told[7] < patient(HOLD + ms(200)), "{told:?}");
        if signal == Signal::SIGSTOP {
            k.signal(Signal::SIGCONT);
            k.order(k.vip, KeeperOrder::Probe);
            k.expect("a sign of life", |r| *r == KeeperReport::Probing);
            drop(k.link.take());
        }
        k.wait_exit();
        wait_for("the kernel", || count_present(&places) == 0);
    }
}

/// Starts a keeper of the addresses `first`. Each reload reads a new list from `file`.
fn reloading_keeper(first: &[InterfaceVip], file: &'static str) -> KeeperProcess {
    let read = move |_: &ConfigSource| {
        let text = std::fs::read_to_string(file).ok()?;
        let place = |line: &str| {
            let (address, interface) = line.split_once(' ').expect("two words");
            keeper_process::interface_address(interface, address.parse().expect("an address"))
        };
        Some(keeper_process::config_for(text.lines().map(place).collect()))
    };
    let spec = keeper_process::config_for(first.to_vec());
    let mut k = KeeperProcess::start_with(&spec, false, || {}, Box::new(read));
    k.expect_at(first[first.len() - 1].address, "the last link", |r| {
        *r == KeeperReport::Link { up: true }
    });
    k
}

#[test]
#[needs(Namespaces)]
fn a_reload_adds_and_removes_addresses_while_others_are_held() {
    network();
    let places = eight_addresses();
    // a keeper without root permissions reads files that belong to its own user
    sh("install -m 600 /dev/null /run/addresses");
    let mut k = reloading_keeper(&places[..3], "/run/addresses");
    let [stays, goes, moves, comes] = [0, 1, 2, 6].map(|n| places[n].address);
    let read = |k: &mut KeeperProcess, lines: &str| {
        std::fs::write("/run/addresses", lines).expect("a file");
        k.send(ToKeeper::Reload { fingerprint: 0 });
        match k.expect_message("the answer", |m| matches!(m, FromKeeper::Reloaded(_))) {
            FromKeeper::Reloaded(result) => result,
            _ => unreachable!(),
        }
    };
    for (address, n) in [stays, goes, moves].into_iter().zip(1..) {
        k.expect_held_at(address, id(n));
    }
    k.hold_at(comes, id(4), HOLD);
    k.expect_at(comes, "refusal", |r| {
        matches!(r, KeeperReport::Refused { why: RefusalReason::NotConfigured, .. })
    });
    k.expect_removed_at(comes, RemovalReason::Refused);

    let file = format!("{stays} v0\n{moves} x0\n{comes} x0\n");
    std::fs::write("/run/addresses", &file).expect("a file");
    k.send(ToKeeper::Reload { fingerprint: 0 });
    let (mut ends, mut answered) = (
        vec![(goes, RemovalReason::NotConfigured), (moves, RemovalReason::InterfaceRemoved)],
        false,
    );
    while !answered || !ends.is_empty() {
        match k.report(with_margin(Duration::from_secs(10))).expect("more to hear") {
            FromKeeper::Vip(address, KeeperReport::Removed { why, .. }) => {
                k.stop_renewing(address);
                ends.retain(|end| *end != (address, why));
            }
            FromKeeper::Reloaded(result) => answered = result.is_ok(),
            _ => {}
        }
    }
    k.expect_held_at(comes, id(5));
    k.expect_held_at(moves, id(6));
    assert!(sh("ip addr show dev x0").contains(&moves.to_string()));
    assert_eq!(
        [stays, goes, moves, comes]
            .map(|a| kube_vip_preflight::is_address_present(a).expect("a dump")),
        [true, false, true, true]
    );

    let other = start_keeper(&goes.to_string()); // the keeper gave up the lock of this address
    for (lines, problem) in [
        ("", KeeperReloadError::InvalidFile),
        (
            &*format!("{file}{} v0\n{goes} v0\n", places[4].address),
            KeeperReloadError::OtherKeeper(goes),
        ),
    ] {
        assert_eq!(read(&mut k, lines), Err(problem));
    }
    assert_eq!(
        [stays, moves, comes].map(|a| kube_vip_preflight::is_address_present(a).expect("a dump")),
        [true; 3],
        "all as it was"
    );
    other.signal(Signal::SIGKILL);
    // The keeper has no lock for an address of a refused list.
    start_keeper(&places[4].address.to_string());
    drop(k.link.take());
    k.wait_exit();
    assert_eq!(count_present(&places), 0);
}

#[test]
#[needs(Namespaces)]
fn a_file_that_hangs_costs_one_process_and_is_refused() {
    network();
    sh("mkfifo -m 600 /run/addresses"); // nobody writes it, so a read never ends
    let mut k = reloading_keeper(&eight_addresses()[..1], "/run/addresses");

    for _ in 0..3 {
        k.send(ToKeeper::Reload { fingerprint: 0 });
    }
    k.send(ToKeeper::Ping);
    k.expect_message("the reply to the ping", |message| *message == FromKeeper::Pong);
    assert_eq!(children(k.pid.as_raw()).len(), 1);

    let mut reports = std::iter::from_fn(|| k.report(with_margin(Duration::from_secs(20))));
    let reply = reports.find(|report| matches!(report, FromKeeper::Reloaded(_)));
    assert_eq!(reply, Some(FromKeeper::Reloaded(Err(KeeperReloadError::InvalidFile))));
}

/// Returns how often the keeper wakes per second and its CPU time in µs, while it holds the
/// addresses with a lease of 250 ms.
fn idle_cost(places: &[InterfaceVip]) -> (u64, u128) {
    let config = KeeperConfig { max_hold: ms(190), ..keeper_process::config_for(places.to_vec()) };
    let mut k = KeeperProcess::up(&config, || {});
    hold_all(&mut k, places);
    // By then the first announcements are over, except for two.
    assert_eq!(k.report(ms(2500)), None, "an undisturbed hold has no news");
    let before = effort(&k);
    assert_eq!(k.report(ms(5000)), None, "an undisturbed hold has no news");
    let after = effort(&k);
    drop(k.link.take());
    k.wait_exit();
    ((after.0 - before.0) / 5, (after.1 - before.1).as_micros() / 5)
}

#[test]
#[needs(Namespaces)]
fn timed_eight_addresses_wake_the_keeper_hardly_more_often_than_one() {
    network();
    let places = eight_addresses();
    let (one, eight) = (idle_cost(&places[..1]), idle_cost(&places));
    println!(
        "wake-ups a second and µs of processor time in it: {one:?} with one address, {eight:?} with eight"
    );
    assert!(eight.0 <= 2 * one.0, "{} instead of {} wake-ups a second", eight.0, one.0);
}

#[test]
#[needs(Namespaces)]
fn each_of_many_holds_for_unknown_addresses_ends() {
    network();
    let mut k = start_keeper("10.9.0.100");
    for n in 1..=1000 {
        k.hold_at((0x0a0a_0000 + n as u32).to_be_bytes().into(), id(n), HOLD);
    }
    for n in 1..=1000 {
        let end = k.expect("the end", |r| matches!(r, KeeperReport::Removed { .. }));
        let (hold, why, took) = (id(n), RemovalReason::Refused, Duration::ZERO);
        assert_eq!(end, KeeperReport::Removed { hold, why, took });
    }
}

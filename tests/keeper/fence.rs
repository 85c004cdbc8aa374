//! The kernel fence with the real kernel: a frozen or killed node stops answering on time, and
//! nothing else is affected.
#![allow(unsafe_code)] // seccomp simulates a kernel without nf_tables

use kube_vip_keeper::kernel::nft::{Nft, TableId};
use kube_vip_keeper::rules::table_name;
use kube_vip_keeper::{
    self as keeper, FromKeeper, HoldId, KeeperConfig, KeeperOrder, KeeperReport, KernelTask,
    RemovalReason, frames,
};
use kube_vip_sys::clock;

use crate::keeper::keeper_process::{self, HOLD, KeeperProcess, SHORT_HOLD, ms};
use lab::fence::{has_nf_tables, lifetime};
use lab::net::{VIP4, VIP6};
use lab::packet::{PacketSocket, icmp6_type};
use lab::{ArpWatch, Host, LAB_DIR, Lab, Prober, secs, sh, wait_until};
use nix::sys::signal::Signal;
use std::net::IpAddr;
use std::process::Command;
use std::time::{Duration, Instant};

const fn id(number: u64) -> HoldId {
    HoldId(number)
}

const A: HoldId = id(1);

/// Long enough to be sure that nothing is answered any more, and well within the lifetime of the
/// address.
const SILENCE_CHECK: Duration = ms(400);

/// Returns how late the last answer may be: by a tick of the kernel, and by as long as the keeper was
/// interrupted while it renewed the fence.
pub fn slack() -> Duration {
    if lab::is_timed_run() { ms(15) } else { ms(500) }
}

/// Starts a keeper on a host of the lab.
pub fn start_keeper(host: &Host, vip: IpAddr) -> KeeperProcess {
    start_keeper_with(host, &keeper_process::config("eth0", vip), || {})
}

pub fn start_keeper_with(
    host: &Host,
    spec: &KeeperConfig,
    prepare: impl FnOnce(),
) -> KeeperProcess {
    KeeperProcess::up(spec, || {
        host.join_namespace();
        prepare();
    })
}

/// Returns true if the address would stay well beyond a hold, so that only the fence can silence it.
pub fn outlives_a_hold(host: &Host, address: IpAddr) -> bool {
    lifetime(host, address) > HOLD + secs(3)
}

/// Renews the hold as a daemon does, for `span` and until the address [`outlives_a_hold`]. Returns the
/// last deadline.
fn hold_for(k: &mut KeeperProcess, host: &Host, span: Duration) -> clock::Instant {
    let start = clock::now();
    let mut until = start;
    while clock::now() - start < span || !outlives_a_hold(host, k.vip) {
        until = k.hold(A, k.length);
        k.stop_renewing(k.vip); // or `report` would renew it too
        assert_eq!(k.report(ms(50)), None, "an undisturbed hold has no news");
    }
    until
}

/// Sleeps until `at`, because these tests check what the kernel does without any process.
pub fn sleep_until(at: clock::Instant) {
    while clock::now() < at {
        std::thread::sleep(at - clock::now());
    }
}

/// Returns the nf_tables tables on a host that are named after a VIP.
fn tables(host: &Host, vip: IpAddr) -> Vec<TableId> {
    let mut all = host.enter(|| Nft::open().tables()).expect("nf_tables");
    all.retain(|table| table.name == table_name(vip));
    all
}

pub fn has_table(host: &Host, vip: IpAddr) -> bool {
    !tables(host, vip).is_empty()
}

/// Sends neighbour solicitations for the IPv6 VIP every 10 ms during `span`. Returns true if any
/// was answered.
pub fn is_solicited(from: &Host, span: Duration) -> bool {
    from.enter(|| {
        let socket = PacketSocket::open();
        let question = frames::build_frame(frames::FrameKind::Probe, socket.mac, VIP6.into())
            .expect("a solicitation");
        let end = Instant::now() + span;
        let mut buffer = [0; 2048];
        while Instant::now() < end {
            socket.send(question.as_bytes());
            let next = Instant::now() + ms(10);
            while let Some(n) = socket.receive(&mut buffer, next) {
                if icmp6_type(&buffer[..n]) == Some(136)
                    && frames::parse_claim(&buffer[..n])
                        .is_some_and(|(address, mac)| address == VIP6 && mac != socket.mac)
                {
                    return true;
                }
            }
        }
        false
    })
}

/// Checks that no request after `until` is answered, although the address is still there.
fn assert_silent(
    host: &Host,
    client: &Host,
    vip: IpAddr,
    watch: Option<&ArpWatch>,
    pings: &Prober,
    until: clock::Instant,
) {
    sleep_until(until + slack());
    let (now, round) = (Instant::now(), watch.map(ArpWatch::rounds));
    match watch {
        Some(_) => std::thread::sleep(SILENCE_CHECK),
        None => {
            assert!(
                !is_solicited(client, SILENCE_CHECK),
                "a solicitation was answered after the deadline"
            )
        }
    }
    assert!(host.has(vip), "the address ended by itself: this shows nothing");
    assert_eq!(pings.first_answer_after(now), None, "a ping was answered after the deadline");
    let late = watch.and_then(|w| w.last()).filter(|a| Some(a.round) > round);
    assert!(late.is_none(), "a question after the deadline was answered: {late:?}");
}

#[test]
#[needs(Namespaces, NfTables)]
fn the_kernel_stops_answering_at_the_deadline_without_any_process() {
    let lab = Lab::new();
    let (host, client, other) = (lab.host("n1"), lab.host("client"), lab.host("other"));
    for vip in [IpAddr::V4(VIP4), IpAddr::V6(VIP6)] {
        for signal in [Signal::SIGSTOP, Signal::SIGKILL] {
            let watch = vip.is_ipv4().then(|| ArpWatch::start(&client, VIP4));
            let (pings, own) = (Prober::start(&client, vip), Prober::start(&other, host.ip4()));
            let mut k = start_keeper(&host, vip);
            k.expect_held(A);
            pings.wait_answer(secs(10));
            own.wait_answer(secs(10));
            // The earlier pings have waited for the VIP's MAC address. Their replies come all at once,
            // and may not fit into the prober's socket.
            let answering_since = Instant::now();
            let until = hold_for(&mut k, &host, secs(1));
            let outage = pings.outages().into_iter().find(|outage| outage.from >= answering_since);
            assert!(outage.is_none(), "{vip}: silent in the middle of a hold: {outage:?}");
            k.signal(signal);
            assert_silent(&host, &client, vip, watch.as_ref(), &pings, until);
            own.wait_answer(secs(10));
            assert!(
                own.outages().is_empty(),
                "the host's node address was disturbed: {:?}",
                own.outages()
            );
            if signal == Signal::SIGSTOP {
                k.expect_removed(RemovalReason::KeeperUnresponsive);
                k.signal(Signal::SIGCONT);
                wait_until("the keeper removes it", secs(2), || !host.has(vip));
                k.hold(id(2), HOLD);
                k.expect("the next hold", |r| matches!(r, KeeperReport::Held { .. }));
                pings.wait_answer(secs(10));
                drop(k.link.take());
            }
            k.wait_exit();
        }
    }
}

/// The kernel changes one program's rules at a time, and kube-proxy loads thousands at once.
#[test]
#[needs(Namespaces, NfTables, Processor)]
fn timed_loading_thousands_of_firewall_rules_does_not_interrupt_the_address() {
    let lab = Lab::new();
    let (host, client) = (lab.host("n1"), lab.host("client"));
    let rules: String =
        (0..20_000).map(|n| format!("ip saddr 11.0.{}.{} counter\n", n / 256, n % 256)).collect();
    let file = format!("{LAB_DIR}/rules.nft");
    std::fs::write(&file, format!("table ip other {{\nchain all {{\n{rules}}}\n}}\n"))
        .expect("a file");
    let config =
        KeeperConfig { max_hold: SHORT_HOLD, ..keeper_process::config("eth0", VIP4.into()) };
    let mut k = start_keeper_with(&host, &config, || {});
    let (watch, pings) = (ArpWatch::start(&client, VIP4), Prober::start(&client, VIP4));
    k.expect_held(A);
    pings.wait_answer(secs(10));
    for n in 0..3 {
        let load = host.spawn(&format!("nft{n}"), Command::new("nft").args(["-f", &file]));
        k.renew_until("the rules are loaded", || load.exited().is_some());
    }
    // Then the keeper can't renew the deadline without a transaction.
    host.sh("ip link set lo down");
    let until = hold_for(&mut k, &host, secs(1));
    assert!(pings.longest_outage() < ms(100), "{:?}", pings.outages());
    k.signal(Signal::SIGSTOP);
    assert_silent(&host, &client, VIP4.into(), Some(&watch), &pings, until);
    k.signal(Signal::SIGKILL);
}

/// The old holder's host must be able to reach the next holder.
#[test]
#[needs(Namespaces, NfTables)]
fn a_fenced_host_learns_the_next_holder() {
    let lab = Lab::new();
    let (host, next) = (lab.host("n1"), lab.host("n2"));
    let vip = IpAddr::V4(VIP4);
    host.sh(&format!("ip neigh replace {vip} lladdr 02:00:00:00:00:ee nud stale dev eth0"));
    let mut k = start_keeper(&host, vip);
    k.expect_held(A);
    // Linux protects a new neighbour entry from changes for 1 s
    let until = hold_for(&mut k, &host, ms(1100));
    k.signal(Signal::SIGSTOP);
    sleep_until(until + slack());
    next.enter(|| {
        let socket = PacketSocket::open();
        for kind in [frames::FrameKind::Announce, frames::FrameKind::AnnounceReply] {
            let frame = frames::build_frame(kind, socket.mac, vip).expect("an announcement");
            socket.send(frame.as_bytes());
        }
    });
    wait_until("the old holder believes the next one", secs(5), || {
        host.neighbour(vip) == lab::net::mac_text(next.mac())
    });
    k.signal(Signal::SIGKILL);
}

#[test]
#[needs(Namespaces, NfTables)]
fn stop_and_cleanup_remove_only_our_table() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let other = IpAddr::from([10, 99, 0, 101]);
    let mut neighbour = start_keeper(&host, other);
    neighbour.expect_held(A);
    let state = keeper_process::config("eth0", VIP4.into()).state_file;
    for vip in [IpAddr::V4(VIP4), IpAddr::V6(VIP6)] {
        let clean = || {
            host.enter(|| {
                keeper::remove_leftovers(
                    &[keeper_process::interface_address("eth0", vip)],
                    &state,
                    false,
                )
            })
            .expect("cleanup")
            .tables
        };
        assert_eq!(clean(), Ok([].into()));
        let mut k = start_keeper(&host, vip);
        assert!(has_table(&host, vip), "made at start");
        k.expect_held(A);
        k.release();
        drop(k.link.take());
        k.wait_exit();
        assert!(!has_table(&host, vip), "left after a stop");

        let mut k = start_keeper(&host, vip);
        k.expect_held(A);
        k.signal(Signal::SIGKILL);
        k.wait_exit();
        assert!(host.has(vip) && has_table(&host, vip), "it guards what a killed keeper left");
        assert_eq!(clean(), Ok([table_name(vip)].into()));
        assert!(!host.has(vip) && !has_table(&host, vip));

        let mut k = start_keeper(&host, vip);
        k.expect_held(A);
        k.signal(Signal::SIGKILL);
        k.wait_exit();
        let mut k = start_keeper(&host, vip);
        assert!(!host.has(vip) && has_table(&host, vip), "swept, and made anew");
        drop(k.link.take());
        k.wait_exit();
        assert!(has_table(&host, other), "another's table is gone");
    }
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_deleted_table_is_restored_while_the_vip_is_held() {
    let lab = Lab::new();
    let (host, client) = (lab.host("n1"), lab.host("client"));
    let mut k = start_keeper(&host, VIP4.into());
    let (watch, pings) = (ArpWatch::start(&client, VIP4), Prober::start(&client, VIP4));
    k.expect_held(A);
    pings.wait_answer(secs(10));
    assert_eq!(delete_tables(&host), Ok(true));
    let told = k.expect("one line of it", |r| matches!(r, KeeperReport::KernelError { .. }));
    assert_eq!(told, KeeperReport::KernelError { task: KernelTask::Fence, errno: libc::ENOENT });
    assert!(has_table(&host, VIP4.into()));
    let until = hold_for(&mut k, &host, ms(500));
    k.signal(Signal::SIGSTOP);
    assert_silent(&host, &client, VIP4.into(), Some(&watch), &pings, until);
    k.signal(Signal::SIGKILL);
}

/// Deletes the tables, as the reload of a firewall does.
fn delete_tables(host: &Host) -> Result<bool, i32> {
    let tables = tables(host, VIP4.into());
    host.enter(|| Nft::open().delete(&tables)).map(|()| !tables.is_empty()).map_err(|e| e as i32)
}

/// Two faults at the same time: the keeper can't act, and its fence is deleted.
#[test]
#[needs(Namespaces, NfTables)]
fn without_keeper_and_fence_the_lifetime_ends_the_address() {
    let host = Lab::new().host("n1");
    let mut k = start_keeper(&host, VIP4.into());
    k.expect_held(A);
    k.signal(Signal::SIGSTOP);
    assert_eq!(delete_tables(&host), Ok(true));
    let bound = keeper::MAX_VIP_LIFETIME;
    wait_until("the kernel removes the VIP", bound, || !host.has(VIP4));
    k.signal(Signal::SIGKILL);
}

#[test]
#[needs(Namespaces, NfTables)]
fn a_new_interface_is_fenced_again() {
    let lab = Lab::new();
    let (host, client) = (lab.host("n1"), lab.host("client"));
    let mut k = start_keeper(&host, VIP4.into());
    sh("ip link del p1");
    k.expect("no link", |r| matches!(r, KeeperReport::Link { up: false, .. }));
    sh(
        "ip link add p1 type veth peer name eth0 netns n1 address 02:99:00:00:00:01; ip link set p1 master br0 up",
    );
    host.sh("ip addr add 10.99.0.1/24 dev eth0; ip link set eth0 up");
    k.expect("the new one", |r| matches!(r, KeeperReport::Link { up: true, .. }));
    let (watch, pings) = (ArpWatch::start(&client, VIP4), Prober::start(&client, VIP4));
    k.expect_held(A);
    pings.wait_answer(secs(10));
    let until = hold_for(&mut k, &host, ms(300));
    k.signal(Signal::SIGSTOP);
    assert_silent(&host, &client, VIP4.into(), Some(&watch), &pings, until);
    k.signal(Signal::SIGKILL);
}

/// Makes this process unable to open NETLINK_NETFILTER sockets (EPROTONOSUPPORT), as on a kernel
/// without nf_tables.
fn without_netfilter() {
    let jump = |value, otherwise| libc::sock_filter { code: 0x15, jt: 0, jf: otherwise, k: value };
    let load = |at| libc::sock_filter { code: 0x20, jt: 0, jf: 0, k: at };
    let answer = |value| libc::sock_filter { code: 0x06, jt: 0, jf: 0, k: value };
    // struct seccomp_data
    let low = |argument: u32| 16 + 8 * argument + if cfg!(target_endian = "big") { 4 } else { 0 };
    let mut filter = [
        load(0),
        jump(libc::SYS_socket as u32, 5),
        load(low(0)),
        jump(libc::AF_NETLINK as u32, 3),
        load(low(2)),
        jump(libc::NETLINK_NETFILTER as u32, 1),
        answer(libc::SECCOMP_RET_ERRNO | libc::EPROTONOSUPPORT as u32),
        answer(libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: `program` and what it points to live until the call returns; prctl copies them.
    let result =
        unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
}

#[test]
#[needs(Namespaces)]
fn without_nf_tables_the_lifetime_still_ends_the_address() {
    let lab = Lab::new();
    let host = lab.host("n1");
    let spec = keeper_process::config("eth0", VIP4.into());
    let start = || {
        KeeperProcess::start(&spec, false, || {
            host.join_namespace();
            if has_nf_tables() {
                without_netfilter();
            }
        })
    };
    let mut k = start();
    let errno = libc::EPROTONOSUPPORT;
    k.expect_message("the reason", |m| *m == FromKeeper::Fence { errno });
    k.expect_held(A);
    assert!(!has_nf_tables() || !has_table(&host, VIP4.into()));
    k.order(k.vip, KeeperOrder::Release { hold: A });
    k.expect_removed(RemovalReason::Released);
    k.expect_held(id(2));
    k.signal(Signal::SIGKILL);
    k.wait_exit();
    let (killed, bound) = (clock::now(), keeper::MAX_UNFENCED_VIP_LIFETIME);
    wait_until("the kernel drops the address", bound + secs(1), || !host.has(VIP4));
    println!("gone {:?} after the kill; the bound is {bound:?}", clock::now() - killed);
}

/// The address belongs to the interface and not to its name, so it is still there after a rename.
#[test]
#[needs(Namespaces)]
fn a_renamed_interface_takes_the_vip_out_of_service() {
    let lab = Lab::new();
    let (host, client) = (lab.host("n1"), lab.host("client"));
    let mut k = start_keeper(&host, VIP4.into());
    let watch = ArpWatch::start(&client, VIP4);
    k.expect_held(A);
    watch.wait_answer_by(&host, secs(10));
    host.sh("ip link set eth0 name lan0 || { ip link set eth0 down; ip link set eth0 name lan0; ip link set lan0 up; }");
    k.expect("the end", |r| {
        matches!(r, KeeperReport::Removed { why: RemovalReason::InterfaceRemoved, .. })
    });
    assert_eq!(host.sh(&format!("ip -o addr show to {VIP4}")), "", "told gone while it was there");
    let round = watch.rounds();
    wait_until("50 more questions are asked", secs(10), || watch.rounds() > round + 50);
    assert!(
        watch.last().is_none_or(|a| a.round <= round),
        "still answered after it was told gone\n{}",
        watch.story()
    );
    k.signal(Signal::SIGKILL);
}

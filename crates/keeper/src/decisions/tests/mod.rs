//! Tests of the decisions with a simulated kernel.

use super::*;
use crate::{HoldSource, frames};

mod announcing;
mod exit;
mod fence;
mod world;

use world::*;

#[test]
fn an_address_is_removed_exactly_at_the_deadline() {
    let mut w = World::new(false);
    w.order(A, 150);
    assert_eq!((w.take_changes(), w.take_reports()), (vec![AddressChange::Add], vec![held(A)]));
    w.run_until(149);
    assert_eq!(w.take_changes(), []);
    w.run_until(1000);
    assert_eq!(w.changes.first(), Some(&(AddressChange::Remove, at(150))));
    assert_eq!(w.take_reports(), [removed(A, RemovalReason::Deadline)]);
    assert!(!w.ours);
}

#[test]
fn the_lifetime_is_rarely_renewed() {
    for (errno, count) in [(0, 17..=18), (libc::EOPNOTSUPP, 59..=60)] {
        let mut w = World::with_fence_errno(CONFIG, errno);
        for n in 0..600 {
            w.order(A, n * 100 + 150);
            w.run_until((n + 1) * 100);
        }
        let renewals = w.take_changes();
        assert!(renewals[1..].iter().all(|c| *c == AddressChange::Renew), "{renewals:?}");
        let renewed = renewals.len() - 1;
        assert!(count.contains(&renewed), "{renewed} renewals in a minute, errno {errno}");
        assert_eq!(w.take_reports(), [held(A)]);
    }
}

#[test]
fn reading_shared_deadlines_keeps_the_hold_with_few_wake_ups() {
    let mut w = World::new(false);
    w.order(A, 190);
    let mut wake_ups = 0;
    while w.now < at(5000) {
        w.now = w.wake.expect("a hold has an end");
        wake_ups += 1;
        assert!(w.fence.is_open(w.now + Duration::from_millis(45)), "little time to standby");
        let sent = (w.now - at(0)).as_millis() as u64 / 50 * 50; // acknowledged immediately
        w.order(A, sent + 190);
        w.run_actions();
    }
    assert!(wake_ups <= 60, "{wake_ups} wake-ups in 5 s, including renewals of the lifetime");
    assert_eq!(w.take_reports(), [held(A)]);
    w.run_until(6000);
    assert_eq!(w.take_reports(), [removed(A, RemovalReason::Deadline)]);
}

#[test]
fn a_hold_that_has_ended_never_begins_again() {
    for how in 0..3 {
        let mut w = World::new(false);
        w.order(A, 100);
        match how {
            0 => w.input(KeeperInput::Order(RELEASE)),
            1 => w.run_until(101),
            _ => w.order(B, 100), // a new hold ends the old one
        }
        w.take_reports();
        w.order(A, 180);
        w.send_hold(A);
        let reports = w.take_reports();
        assert_eq!(reports[0], refused(A, RefusalReason::AlreadyEnded), "{how}");
        assert!(!reports.contains(&held(A)), "{how}");
        w.input(KeeperInput::Order(RELEASE));
        w.take_reports();
        let newer = id(3);
        w.order(newer, 180);
        assert_eq!(w.take_reports(), [held(newer)], "{how}");
        w.send_hold(B);
        assert_eq!(
            w.take_reports(),
            [refused(B, RefusalReason::AlreadyEnded)],
            "an older hold, {how}"
        );
    }
}

#[test]
fn an_address_waits_for_the_end_of_its_connections_but_not_beyond_the_deadline() {
    for (deadline, removal) in [(190, 100), (60, 60)] {
        let mut w = World::new(false);
        w.is_worker_stuck = true;
        w.order(A, deadline);
        w.take_changes();
        w.input(KeeperInput::Order(RELEASE));
        w.run_until(1000);
        assert_eq!(w.changes.first(), Some(&(AddressChange::Remove, at(removal))));
    }
}

/// Clients only notice the end of their connections while the address is there. If this node gets
/// the address back, their connections continue.
#[test]
fn connections_are_closed_when_the_address_leaves_for_good() {
    let close = KeeperInput::Order(KeeperOrder::CloseConnections);
    let mut w = World::new(false);
    w.order(A, 100);
    w.input(close);
    assert!(w.closings.is_empty(), "a node closes none while it holds the VIP");
    w.input(KeeperInput::Order(RELEASE));
    assert_eq!(w.closings, [true], "before a handover");

    for is_unplugged in [false, true] {
        let mut w = World::new(false);
        w.order(A, 100);
        if is_unplugged {
            w.input(KeeperInput::Link { present: true, up: false });
            w.input(KeeperInput::Order(RELEASE));
        }
        w.run_until(101);
        assert!(!w.ours);
        assert!(w.closings.is_empty(), "after an unplanned loss, this node may get the VIP back");
        w.input(close);
        assert_eq!(w.closings, [false], "another node has got it");
    }
}

#[test]
fn a_new_hold_begins_only_after_the_address_was_removed() {
    let mut w = World::new(false);
    w.order(A, 100);
    w.order(B, 150);
    assert_eq!(w.take_changes(), [AddressChange::Add, AddressChange::Remove, AddressChange::Add]);
    assert_eq!(w.take_reports(), [held(A), removed(A, RemovalReason::Released), held(B)]);
}

#[test]
fn a_hold_whose_deadline_has_passed_ends_without_beginning() {
    let mut w = World::new(false);
    w.run_until(50);
    w.order(A, 50);
    let reports = vec![removed(A, RemovalReason::Deadline)];
    assert_eq!((w.take_changes(), w.take_reports()), (vec![], reports));
}

#[test]
fn a_distant_deadline_is_followed_in_steps() {
    let mut w = World::new(false);
    w.order(A, 1000);
    for ms in 0..1000 {
        w.run_until(ms);
        assert!(w.ours && w.followed <= w.now + HOLD && w.fence.timer <= w.now + HOLD, "{ms} ms");
    }
    w.run_until(1000);
    assert_eq!(w.changes.last(), Some(&(AddressChange::Remove, at(1000))));
}

#[test]
fn a_withdrawn_hold_ends_although_the_deadline_is_renewed() {
    let mut w = World::new(false);
    w.order(A, 150);
    (w.now, w.withdrawn) = (at(300), B); // the keeper was frozen
    w.order(B, 450);
    let expired = |hold| removed(hold, RemovalReason::Deadline);
    assert_eq!(w.take_reports(), [held(A), expired(B)]);
    assert_eq!(w.take_changes(), [AddressChange::Add, AddressChange::Remove]);
}

#[test]
fn an_address_that_is_added_after_the_deadline_is_removed_again() {
    let mut w = World::new(true);
    w.slow = Duration::from_millis(500); // another process holds the kernel's lock for addresses
    w.order(A, 100);
    assert_eq!(w.take_changes(), [AddressChange::Add, AddressChange::Remove]);
    assert!(matches!(
        w.take_reports()[..],
        [KeeperReport::Removed { hold: A, why: RemovalReason::Deadline, .. }]
    ));
    assert_eq!((w.ours, w.frames.len()), (false, 0));
}

#[test]
fn a_late_keeper_acts_on_the_newest_order() {
    let mut w = World::new(false);
    w.order(A, 100);
    w.now = at(300); // the keeper did not run in between
    w.order(A, 400);
    w.run_actions();
    w.run_until(390);
    assert_eq!(w.take_changes(), [AddressChange::Add], "not removed in between");
    w.run_until(500);
    assert_eq!(w.take_changes(), [AddressChange::Remove]);
}

#[test]
fn a_late_keeper_without_a_new_order_removes_the_address_first() {
    let mut w = World::new(true);
    w.order(A, 100);
    w.take_changes();
    w.frames.clear();
    w.now = at(5000);
    w.run_actions();
    assert_eq!((w.take_changes(), w.frames.len()), (vec![AddressChange::Remove], 0));
}

#[test]
fn an_address_of_another_program_is_refused_and_never_changed() {
    let mut w = World::new(true);
    w.foreign = true;
    w.input(KeeperInput::AddressEvent);
    w.order(A, 150);
    w.run_until(12_000);
    let present = |present| KeeperReport::Foreign { present };
    assert_eq!(
        w.take_reports(),
        [present(true), refused(A, RefusalReason::Foreign), removed(A, RemovalReason::Refused)]
    );
    w.foreign = false;
    w.input(KeeperInput::AddressEvent);
    assert_eq!(w.take_reports(), [present(false)], "each change is reported immediately");
    assert_eq!((w.take_changes(), w.frames.len()), (vec![], 0));
}

#[test]
fn an_address_that_another_program_takes_over_is_left_alone() {
    let mut w = World::new(false);
    w.order(A, 150);
    w.take_changes();
    (w.ours, w.foreign) = (false, true);
    w.input(KeeperInput::AddressEvent);
    assert_eq!(
        (w.take_changes(), w.take_reports()),
        (
            vec![],
            vec![
                held(A),
                KeeperReport::Foreign { present: true },
                removed(A, RemovalReason::Foreign)
            ]
        )
    );
}

#[test]
fn a_copy_of_the_address_by_another_program_is_blocked_after_the_hold() {
    let mut w = World::with(VipKeeperConfig { has_peers: true, ..CONFIG });
    w.order(A, 150);
    w.foreign = true;
    w.input(KeeperInput::AddressEvent);
    w.run_until(100);
    w.input(KeeperInput::Order(RELEASE));
    w.run_until(1000);
    assert_eq!(
        w.take_changes(),
        [AddressChange::Add, AddressChange::Remove],
        "only our address is removed"
    );
    let blocked = FenceEntry { source: None, only_arp: false };
    assert_eq!(w.fence.entry, Some(blocked), "it must not answer in addition to the next holder");
    w.foreign = false;
    w.input(KeeperInput::AddressEvent);
    assert!(!w.fence.is_guarded());
}

#[test]
fn an_address_left_by_an_earlier_run_is_reused_or_removed() {
    let mut w = World::new(false);
    w.ours = true;
    w.order(A, 150); // the dump at the start was older
    assert_eq!(
        (w.take_changes(), w.take_reports()),
        (vec![AddressChange::Add, AddressChange::Renew], vec![held(A)])
    );
    let mut w = World::new(false);
    w.ours = true;
    w.input(KeeperInput::AddressEvent);
    assert_eq!((w.take_changes(), w.ours), (vec![AddressChange::Remove], false));
}

#[test]
fn an_address_removed_by_another_program_is_restored_at_a_limited_rate() {
    let mut w = World::new(true);
    w.order(A, 180);
    w.frames.clear();
    for n in 0..100 {
        w.run_until(n);
        w.ours = false;
        w.input(KeeperInput::AddressEvent);
    }
    let adds = w.take_changes().len() - 1;
    assert!((2..=3).contains(&adds), "{adds} restorations in 100 ms");
    assert!(matches!(
        w.take_reports()[..],
        [_, KeeperReport::Restored { took: Duration::ZERO, .. }, ..]
    ));
    assert!(w.frames.starts_with(&[frames::FrameKind::Announce, frames::FrameKind::AnnounceReply]));
}

#[test]
fn an_address_that_cannot_be_put_back_is_left_to_another_node() {
    for (interval, errno, is_kept) in
        [(1, 0, false), (100, 0, false), (250, 0, true), (1, 1, false)]
    {
        let mut w = World::with(VipKeeperConfig { has_peers: true, ..CONFIG });
        w.order(A, 180);
        w.errno = errno;
        for n in 1..600 {
            w.run_until(n);
            w.order(A, n + 180);
            if n % interval == 0 {
                w.ours = false;
                w.input(KeeperInput::AddressEvent);
            }
        }
        let refusal = refused(A, RefusalReason::KeepsDisappearing);
        let reports = w.take_reports();
        let case = format!("removed every {interval} ms, errno {errno}: {reports:?}");
        assert_eq!(reports.contains(&refusal), !is_kept, "{case}");
        assert_eq!(w.keeper.is_holding(), is_kept, "{case}");
    }
}

#[test]
fn a_vip_is_only_restored_when_its_interface_has_an_address_again() {
    let mut w = World::with(VipKeeperConfig { has_peers: true, ..CONFIG });
    w.order(A, 180);
    w.take_changes();

    w.ours = false;
    w.input(KeeperInput::OwnAddress { missing: true });
    w.input(KeeperInput::AddressEvent);
    for now in 1..600 {
        w.run_until(now);
        w.order(A, now + 180);
    }
    assert_eq!(w.take_changes(), []);

    w.input(KeeperInput::OwnAddress { missing: false });
    assert_eq!(w.take_changes(), [AddressChange::Add]);
    assert!(w.keeper.is_holding());
}

#[test]
fn a_hold_ends_if_the_kernel_refuses_the_address() {
    let mut w = World::new(true);
    w.errno = libc::EPERM;
    w.order(A, 150);
    assert_eq!(
        w.take_reports(),
        [refused(A, RefusalReason::Kernel(libc::EPERM)), removed(A, RemovalReason::Refused)]
    );
    assert_eq!((w.take_changes(), w.frames.len()), (vec![AddressChange::Add], 0));
}

#[test]
fn a_failed_removal_is_repeated_until_the_address_is_gone() {
    let mut w = World::new(false);
    w.order(A, 150);
    w.take_reports();
    w.errno = libc::EBUSY;
    w.input(KeeperInput::Order(RELEASE));
    w.run_until(100);
    assert_eq!(
        w.take_reports(),
        [KeeperReport::KernelError { task: KernelTask::Remove, errno: libc::EBUSY }],
        "not reported as removed while it exists"
    );
    let tries = w.take_changes().len();
    assert!((5..20).contains(&tries), "{tries} tries in 100 ms");
    w.errno = 0;
    w.run_until(150);
    assert!(
        matches!(w.take_reports()[..], [KeeperReport::Removed { hold: A, why: RemovalReason::Released, took, .. }] if took >= Duration::from_millis(100))
    );
}

#[test]
fn the_lifetime_is_renewed_while_dumps_fail() {
    let mut w = World::new(false);
    w.order(A, 150);
    let now = w.now + ADDRESS_LIFETIME / 2;
    let keeper = &mut w.keeper;
    keeper.handle_input(KeeperInput::AddressEvent, now);
    assert_eq!(keeper.next_action(now), KeeperAction::DumpAddresses);
    keeper.handle_input(KeeperInput::KernelAnswer(libc::EAGAIN), now);
    assert_eq!(keeper.next_action(now), KeeperAction::ChangeAddress(AddressChange::Renew));
    keeper.handle_input(KeeperInput::KernelAnswer(0), now);
    assert_eq!(keeper.next_action(now + KERNEL_RETRY_INTERVAL), KeeperAction::DumpAddresses);
}

#[test]
fn nothing_is_changed_before_the_first_complete_dump() {
    let mut keeper = VipKeeper::new(CONFIG);
    keeper.handle_input(KeeperInput::Order(KeeperOrder::Hold { hold: A, source: SOURCE }), at(0));
    assert_eq!(keeper.next_action(at(0)), KeeperAction::DumpAddresses);
    keeper.handle_input(KeeperInput::KernelAnswer(libc::ENOBUFS), at(0));
    assert_eq!(
        keeper.next_action(at(0)),
        KeeperAction::SendReport(FromKeeper::Vip(
            VIP,
            KeeperReport::KernelError { task: KernelTask::Dump, errno: libc::ENOBUFS }
        ))
    );
    keeper.handle_input(KeeperInput::ReportSent, at(0));
    assert_eq!(
        keeper.next_action(at(0)),
        KeeperAction::Wait(Some(at(10))),
        "nothing is added before a complete dump"
    );
    assert_eq!(keeper.next_action(at(10)), KeeperAction::DumpAddresses);
}

/// The daemon waits for the end of its newest hold, even if the order to hold the VIP was late
/// or never arrived.
#[test]
fn a_release_ends_a_hold_that_never_began() {
    let mut w = World::new(false);
    w.order(A, 150);
    w.input(KeeperInput::Order(KeeperOrder::Release { hold: B }));
    assert_eq!(w.take_reports(), [held(A), removed(B, RemovalReason::Released)]);
    w.order(B, 150);
    let ended = removed(B, RemovalReason::Released);
    assert_eq!(w.take_reports(), [refused(B, RefusalReason::AlreadyEnded), ended]);
}

#[test]
fn every_release_is_reported() {
    let mut w = World::new(false);
    w.input(KeeperInput::Order(RELEASE));
    assert_eq!(w.take_reports(), [removed(id(0), RemovalReason::Released)]);
    w.order(A, 150);
    w.input(KeeperInput::Order(RELEASE));
    w.input(KeeperInput::Order(RELEASE));
    assert_eq!(
        w.take_reports(),
        [held(A), removed(A, RemovalReason::Released), removed(A, RemovalReason::Released)]
    );
}

#[test]
fn the_daemon_can_hand_over_after_a_stop() {
    let mut w = World::new(false);
    w.order(A, 150);
    w.input(KeeperInput::Stop);
    w.run_until(100);
    w.order(A, 250);
    assert!(w.ours, "the hold can still be renewed");
    w.input(KeeperInput::Order(RELEASE));
    w.order(B, 280);
    w.input(KeeperInput::DaemonClosed);
    assert_eq!(w.exit, None, "the daemon's process has not ended yet");
    w.input(KeeperInput::DaemonEnded);
    let want = [
        held(A),
        removed(A, RemovalReason::Released),
        refused(B, RefusalReason::Stopping),
        removed(B, RemovalReason::Refused),
    ];
    assert_eq!(
        (w.take_reports(), w.stop_reports, w.exit, w.killed),
        (want.to_vec(), 1, Some(true), false)
    );
}

#[test]
fn the_hold_ends_immediately_if_the_daemon_dies() {
    let mut w = World::new(false);
    w.order(A, 150);
    w.input(KeeperInput::DaemonEnded);
    assert_eq!((w.ours, w.exit), (false, Some(true)));
}

#[test]
fn the_keeper_exits_even_if_it_cannot_remove_the_address() {
    let mut w = World::new(false);
    w.order(A, 150);
    w.errno = libc::EBUSY;
    w.input(KeeperInput::DaemonEnded);
    assert_eq!(w.exit, None);
    w.run_until(MAX_VIP_LIFETIME.as_millis() as u64 - 1);
    assert_eq!(w.exit, None);
    w.run_until(MAX_VIP_LIFETIME.as_millis() as u64);
    assert_eq!(w.exit, Some(false));
}

#[test]
fn the_hold_ends_if_the_interface_is_removed() {
    let mut w = World::new(false);
    w.order(A, 150);
    w.take_reports();
    (w.ours, w.errno) = (false, libc::ENODEV);
    w.input(KeeperInput::Link { present: false, up: false });
    assert_eq!(
        w.take_reports(),
        [KeeperReport::Link { up: false }, removed(A, RemovalReason::InterfaceRemoved)]
    );
    w.order(B, 180);
    assert_eq!(
        w.take_reports(),
        [refused(B, RefusalReason::NoInterface), removed(B, RemovalReason::Refused)]
    );
    w.errno = 0;
    w.input(KeeperInput::Link { present: true, up: true });
    let c = id(3);
    w.order(c, 180);
    assert_eq!(w.take_reports(), [KeeperReport::Link { up: true }, held(c)]);
}

#[test]
fn announcements_follow_the_hold_and_the_carrier() {
    let mut w = World::new(true);
    for n in 0..60 {
        w.order(A, n * 100 + 150);
        w.run_until((n + 1) * 100);
    }
    assert_eq!(w.frames.len(), 15, "seven announcements in both forms, and a probe");
    w.input(KeeperInput::Link { present: true, up: false });
    w.input(KeeperInput::Link { present: true, up: true });
    assert_eq!(w.frames.len(), 17, "announced again when the carrier is back");
    w.input(KeeperInput::Order(RELEASE));
    w.run_until(60_000);
    assert_eq!(w.frames.len(), 17, "none without a hold");
}

#[test]
fn claims_are_reported_once_while_probing() {
    let mut w = World::new(false);
    w.input(KeeperInput::Claim(MAC));
    assert_eq!(w.take_reports(), [], "the claim comes from the current holder");
    w.input(KeeperInput::Order(KeeperOrder::Probe));
    for n in 0..40 {
        w.run_until(n * 50);
        w.input(KeeperInput::Claim(MAC));
    }
    assert_eq!(w.take_reports(), [KeeperReport::Probing, KeeperReport::Conflict { mac: MAC }]);
    w.run_until(5000);
    assert_eq!(w.frames, [frames::FrameKind::Probe; 4]);
    w.input(KeeperInput::Order(KeeperOrder::Probe));
    w.input(KeeperInput::Claim(MAC));
    assert_eq!(w.take_reports(), [KeeperReport::Probing, KeeperReport::Conflict { mac: MAC }]);
    w.run_until(16_000);
    w.input(KeeperInput::Claim(MAC));
    assert_eq!(w.take_reports(), []);
}

#[test]
fn a_report_of_a_removal_is_never_dropped() {
    let mut w = World::new(false);
    w.input(KeeperInput::SocketFull(true));
    for term in 1..=12 {
        w.order(id(term), 150);
        w.input(KeeperInput::Order(RELEASE));
    }
    assert_eq!(w.take_reports(), []);
    w.input(KeeperInput::SocketFull(false));
    let said = w.take_reports();
    assert_eq!(said.len(), lifecycle::MAX_QUEUED_REPORTS);
    assert_eq!(said.iter().filter(|r| matches!(r, KeeperReport::Removed { .. })).count(), 12);
}

#[test]
fn the_reply_to_a_reload_is_never_dropped() {
    let reply = FromKeeper::Reloaded(Ok(()));
    let removed =
        KeeperReport::Removed { hold: A, why: RemovalReason::Refused, took: Duration::ZERO };
    for later in [FromKeeper::Pong, FromKeeper::Vip(CONFIG.address, removed)] {
        let mut queue = lifecycle::ReportQueue::default();
        queue.push(reply);
        for _ in 0..lifecycle::MAX_QUEUED_REPORTS {
            queue.push(later);
        }
        assert_eq!(queue.next_to_send(), Some(reply), "dropped for {later:?}");
    }
}

/// Random orders, results and events. `World` checks the rules after each step.
#[test]
fn random_faults_break_no_rule() {
    for seed in 1..=200u64 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut pick = move |n: u64| random.u64(..n);
        let mut w = World::with(VipKeeperConfig { announce: true, has_peers: true, ..CONFIG });
        let (mut term, mut ordered) = (1, 0);
        for _ in 0..300 {
            let ms = (w.now - at(0)).as_millis() as u64;
            w.errno = if pick(10) == 0 { libc::EBUSY } else { 0 };
            w.fence.errno = if pick(10) == 0 { libc::ENOMEM } else { 0 };
            w.fence.loses_frames = pick(10) == 0;
            w.slow = Duration::from_millis(if pick(10) == 0 { pick(300) } else { 0 });
            match pick(12) {
                0 => w.input(KeeperInput::Order(RELEASE)),
                1 => term += 1,
                2 => w.ours = false,
                3 => w.input(KeeperInput::AddressEvent),
                4 => w.foreign = pick(4) == 0,
                5 => w.input(KeeperInput::Link { present: true, up: pick(2) == 0 }),
                6 => w.run_until(ms + pick(3000)),
                _ => {
                    // Only a new hold may make the deadline earlier.
                    let last = (w.deadline.until - at(0)).as_millis() as u64;
                    let earliest =
                        if std::mem::replace(&mut ordered, term) == term { last } else { 0 };
                    w.order(id(term), earliest.max(ms + pick(250)));
                }
            }
            w.run_until(ms + pick(60));
        }
        let gone = w.take_reports();
        let holds: Vec<_> =
            gone.iter()
                .filter_map(|r| {
                    if let KeeperReport::Held { hold, .. } = r { Some(hold.0) } else { None }
                })
                .collect();
        assert!(
            holds.windows(2).all(|v| v[0] < v[1]),
            "seed {seed}: a hold began twice: {holds:?}"
        );
        (w.errno, w.fence.errno, w.slow, w.foreign) = (0, 0, Duration::ZERO, false);
        w.input(KeeperInput::AddressEvent);
        w.run_until((w.now - at(0)).as_millis() as u64 + 400);
        w.run_actions();
        assert!(!w.ours, "seed {seed}: the address exists without a hold");
        let is_last_end =
            |r: &_| matches!(r, KeeperReport::Removed { hold, .. } if hold.0 == ordered);
        assert!(gone.iter().chain(&w.reports).any(is_last_end), "seed {seed}: no end was reported");
        // A failed change of the fence is repeated after 1 s.
        w.run_until((w.now - at(0)).as_millis() as u64 + 1500);
        w.run_actions();
        assert!(!w.fence.is_guarded(), "seed {seed}: the fence exists without a VIP");
    }
}

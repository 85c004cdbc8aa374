//! When the kernel fence lets the address pass.

use super::*;

/// Renews the hold like heartbeats do, and checks that the address always passes.
fn renew(w: &mut World, from: u64, to: u64) {
    for ms in from..to {
        w.run_until(ms);
        if ms % 50 == 0 {
            w.order(A, ms + 190);
        }
        assert!(w.ours && w.fence.is_open(w.now), "blocked at {ms} ms");
    }
}

#[test]
fn the_address_is_in_the_fence_from_before_it_is_added_until_it_is_gone() {
    let mut w = World::new(false);
    w.order(A, 150); // `World` checks the fence
    assert_eq!((w.take_changes(), w.fence.timer), (vec![AddressChange::Add], at(150)));
    w.run_until(150);
    assert!(!w.ours && !w.fence.is_guarded());
}

/// The interval of the heartbeats doesn't matter, and neither does the way to the kernel.
#[test]
fn the_fence_is_open_during_the_hold_and_no_longer() {
    for (interval, loses_frames) in
        [7, 20, 33, 50, 80, 120, 160].into_iter().flat_map(|n| [(n, false), (n, true)])
    {
        let mut w = World::new(false);
        w.fence.loses_frames = loses_frames;
        for ms in 0..3000 {
            w.run_until(ms);
            if ms % interval == 0 {
                w.order(A, ms + 185);
            }
            assert!(w.fence.is_open(w.now), "interval of {interval} ms: blocked at {ms} ms");
            assert!(w.fence.timer <= w.deadline.until, "the fence outlasts the hold");
        }
        let Kernel { renewals, transactions, .. } = w.fence;
        assert!(
            renewals as u64 <= 2 * 3000 / interval,
            "interval of {interval} ms: {renewals} renewals in 3 s"
        );
        assert!(loses_frames || transactions == 2, "{transactions} transactions");
    }
}

#[test]
fn an_earlier_deadline_is_in_the_fence_before_the_address_of_the_next_hold() {
    for (until, loses_frames) in [(60, false), (60, true), (8, false)] {
        let mut w = World::new(false);
        w.order(A, 180);
        w.fence.loses_frames = loses_frames;
        w.order(B, until); // `World` checks the fence
        assert_eq!(w.take_reports().contains(&held(B)), until == 60, "until {until} ms");
        w.run_until(until);
        assert!(!w.ours, "the earlier deadline was ignored");
    }
}

#[test]
fn a_timer_that_a_late_transaction_has_started_is_corrected() {
    let mut w = World::new(false);
    w.fence.delay = Duration::from_millis(60);
    w.order(A, 150);
    assert!(w.ours && w.fence.timer <= at(150), "the fence outlasts the hold");
}

#[test]
fn an_expired_address_stays_blocked_when_the_timer_starts_for_another() {
    let mut w = World::new(false);
    w.order(A, 150);
    w.errno = libc::EBUSY; // it can't be removed
    w.run_until(200);
    w.deadline.until = at(350);
    w.deadlines.begin_hold(SOURCE, B, false);
    w.run_actions();
    assert!(w.ours && w.now < w.fence.timer, "this shows nothing");
    assert!(!w.fence.is_open(w.now), "it has come back");
}

#[test]
fn a_copy_is_silent_before_the_address_is_removed() {
    let mut w = World::new(false);
    w.has_copy = true;
    w.input(KeeperInput::AddressEvent);
    w.order(A, 150);
    assert!(w.ours && w.fence.is_open(w.now));
    w.input(KeeperInput::Order(RELEASE)); // `World` checks the fence
    assert_eq!(w.take_reports(), [held(A), removed(A, RemovalReason::Released)]);
}

#[test]
fn a_fence_that_never_worked_delays_no_hold_and_is_retried_once_a_minute() {
    let mut w = World::with_fence_errno(CONFIG, libc::EPROTONOSUPPORT);
    w.order(A, 190);
    renew(&mut w, 0, 200_000);
    assert_eq!((w.fence.transactions, w.fence.renewals), (4, 0), "in 200 s");
    w.fence.errno = 0;
    renew(&mut w, 200_000, 250_000);
    assert!(w.fenced && w.fence.is_guarded(), "used as soon as it works");
    assert_eq!((w.take_reports(), w.lifetime), (vec![held(A)], ADDRESS_LIFETIME));
}

/// Returns a keeper that holds the VIP until 190 ms, and whose fence fails before that.
fn failing_fence() -> World {
    let mut w = World::new(false);
    w.order(A, 190);
    assert_eq!(w.lifetime, ADDRESS_LIFETIME);
    (w.fence.errno, w.fence.loses_frames) = (libc::ENOMEM, true);
    w.order(A, 280);
    w
}

#[test]
fn a_fence_that_fails_during_a_hold_is_cleared_and_retried() {
    let mut w = failing_fence();
    w.run_until(130);
    assert_eq!(w.lifetime, UNFENCED_ADDRESS_LIFETIME);
    w.order(A, 320); // the peers wait for longer now
    w.fence.errno = 0;
    renew(&mut w, 130, 1000);
    assert_eq!((w.fence.entry, &w.fence_reports[..]), (None, &[libc::ENOMEM][..]));
    renew(&mut w, 1000, 3000);
    assert_eq!((w.lifetime, &w.fence_reports[..]), (ADDRESS_LIFETIME, &[libc::ENOMEM, 0][..]));
    assert!(w.fence.is_guarded());
}

/// Until the peers know that the fence is broken, they don't wait long enough.
#[test]
fn a_hold_with_a_broken_fence_begins_only_when_the_peers_know() {
    let mut w = World::new(false);
    w.fence.errno = libc::ENOMEM;
    w.order(A, 150);
    assert_eq!(w.take_changes(), [], "the peers depend on the fence");
    assert_eq!(w.fence_reports, [libc::ENOMEM]);
    w.order(A, 200);
    w.run_until(149);
    assert_eq!((w.ours, w.lifetime), (true, UNFENCED_ADDRESS_LIFETIME));
}

#[test]
fn a_hold_that_loses_its_fence_keeps_its_deadline_until_the_peers_know() {
    for know in [false, true] {
        let mut w = failing_fence();
        w.run_until(130);
        w.fenced = !know;
        w.order(A, 320);
        w.run_until(290);
        assert_eq!(w.ours, know, "the deadline depends on the fence");
    }
}

/// Without a fence, the kernel must remove the VIP before the peers stop waiting.
#[test]
fn a_hold_that_loses_its_fence_is_only_extended_with_a_short_lifetime() {
    for errno in [0, libc::ENOMEM] {
        let mut w = failing_fence();
        w.errno = errno;
        w.run_until(130);
        w.order(A, 320);
        w.run_until(290);
        assert_eq!(w.keeper.is_holding(), errno == 0, "the address outlasts the peers' wait");
    }
}

#[test]
fn a_refused_hold_leaves_no_fence() {
    let mut w = World::with(VipKeeperConfig { has_peers: true, ..CONFIG });
    w.foreign = true;
    w.input(KeeperInput::AddressEvent);
    w.order(A, 150);
    assert_eq!(w.fence.entry, None, "the address belongs to another program");
    let mut w = World::new(false);
    w.errno = libc::EPERM;
    w.order(A, 150);
    assert!(!w.fence.is_guarded(), "there is no address to block");
}

#[test]
fn the_current_state_is_repeated_if_reports_were_dropped() {
    let link = |up| KeeperReport::Link { up };
    for (changes, last_reports) in [
        (2, vec![link(false), link(true)]),
        (40, vec![KeeperReport::OwnAddress { missing: false }, link(true)]),
    ] {
        let mut w = World::new(false);
        w.input(KeeperInput::SocketFull(true));
        (0..changes).for_each(|n| w.input(KeeperInput::Link { present: true, up: n % 2 == 1 }));
        w.input(KeeperInput::SocketFull(false));
        let reports = w.take_reports();
        assert_eq!(reports[reports.len() - 2..], last_reports, "after {changes} changes");
    }
}

#[test]
fn a_deleted_table_is_reported_once() {
    let mut w = World::new(false);
    w.order(A, 150);
    w.take_reports();
    for _ in 0..3 {
        w.keeper.handle_input(KeeperInput::FenceLost, w.now);
    }
    w.run_actions();
    assert_eq!(
        w.take_reports(),
        [KeeperReport::KernelError { task: KernelTask::Fence, errno: libc::ENOENT }]
    );
}

/// The fence stays, and the kernel blocks the address.
#[test]
fn an_address_that_cannot_be_removed_is_blocked() {
    let mut w = World::new(false);
    w.order(A, 150);
    w.errno = libc::EBUSY;
    w.input(KeeperInput::DaemonEnded);
    w.run_until(MAX_VIP_LIFETIME.as_millis() as u64);
    assert_eq!(w.exit, Some(false));
    assert!(w.ours && w.fence.is_guarded() && !w.fence.is_open(w.now));
}

/// With the default lease. The acknowledgements are late by different times.
#[test]
fn a_frozen_keeper_leaves_the_fence_open_until_shortly_before_the_deadline() {
    let max_hold = Duration::from_millis(1590);
    let mut w = World::with(VipKeeperConfig { max_hold, ..CONFIG });
    for round in 0..100 {
        w.run_until(round * 400 + round * 3);
        w.order(A, round * 400 + 1590);
        let early = w.deadline.until - w.fence.timer;
        assert!(early <= Duration::from_millis(50), "the fence closes {early:?} early");
    }
    assert_eq!((w.fence.transactions, w.deadlines.take_silence(SOURCE)), (2, Duration::ZERO));
}

#[test]
fn a_fence_that_has_closed_during_a_hold_is_reported() {
    let mut w = World::new(false);
    w.order(A, 100);
    (w.fence.loses_frames, w.fence.delay) = (true, Duration::from_millis(130));
    w.order(A, 190);
    assert_eq!(w.deadlines.take_silence(SOURCE), Duration::from_millis(30));
}

/// The hold for an IPv6 address arrives when the kernel has started the timer for an IPv4 address,
/// but the result of that transaction is still on its way.
#[test]
fn a_timer_that_a_renewal_has_shortened_during_its_start_is_renewed_in_time() {
    let (source, mut deadlines) =
        (HoldSource::Sessions, Deadlines::new([Duration::from_secs(60); 3]));
    let look = |deadlines: &mut Deadlines, now, timer: &mut Option<Instant>| {
        let deadline = kube_vip_holds::Deadline { until: at(1900), is_fenced: true };
        deadlines.follow(source, deadline, HoldId(0), now);
        deadlines.renew(source, now, |renewal| {
            *timer = timer.map(|_| now + renewal.timeout);
            timer.map(|end| TimerEnd { earliest: end, latest: end })
        });
    };
    deadlines.start_transaction(false, |_| true, at(0));
    deadlines.finish_transaction(Some(0), at(0));

    deadlines.begin_hold(source, HoldId(1), false);
    look(&mut deadlines, at(1), &mut None);
    let transaction = deadlines.start_transaction(true, |_| true, at(1)).expect("no timer runs");
    let mut timer = transaction.timers[source as usize];
    deadlines.begin_hold(source, HoldId(2), true);
    look(&mut deadlines, at(2), &mut timer);
    deadlines.finish_transaction(Some(0), at(3));
    look(&mut deadlines, at(3), &mut timer);

    let next_look = deadlines.next_look().expect("it has holds");
    assert!(Some(next_look) < timer, "it looks at {next_look:?}, but the timer ends at {timer:?}");
}

//! When the kernel fence is armed and cleared.

use super::*;

fn armings(w: &World) -> Vec<(Instant, Instant)> {
    w.fences.iter().filter_map(|(until, now)| Some((*now, (*until)?))).collect()
}

#[test]
fn the_fence_is_armed_before_the_address_is_added_and_cleared_after_its_removal() {
    let mut w = World::new(false);
    w.order(A, 150);
    assert_eq!(w.fences, [(Some(at(150)), at(0))]);
    assert_eq!(w.take_changes(), [AddressChange::Add]);
    w.run_until(1000);
    let (last, others) = w.fences.split_last().expect("some changes");
    assert!(others.iter().all(|(until, _)| *until == Some(at(150))), "{others:?}");
    assert_eq!(*last, (None, at(150)));
    assert_eq!(
        (w.fence.guarded, w.take_reports()),
        (false, vec![held(A), removed(A, RemovalReason::Deadline)])
    );
    w.order(B, 1150);
    assert_eq!(w.fences.last(), Some(&(Some(at(1150)), at(1000))));
}

/// Heartbeats every 50 ms and holds of 190 ms, like with the preset `lan`.
#[test]
fn the_fence_is_armed_less_often_than_heartbeats_arrive() {
    let mut w = World::new(false);
    for n in 0..40 {
        w.order(A, n * 50 + 189);
        w.run_until((n + 1) * 50);
        assert!(w.fence.is_open(w.now), "blocked during a hold");
    }
    assert!(armings(&w).len() <= 27, "{:?}", armings(&w));
}

/// The interval of the orders doesn't matter.
#[test]
fn the_address_is_blocked_exactly_when_the_hold_ends() {
    for interval in [7, 15, 20, 33, 50, 80, 120, 180] {
        let mut w = World::new(false);
        let (mut ordered, mut end) = (0, 0);
        for ms in 0..3000 {
            w.run_until(ms);
            if ms >= ordered + interval || ms == 0 {
                (ordered, end) = (ms, ms + 185);
                w.order(A, end);
            }
            assert!(w.fence.is_open(w.now), "interval of {interval} ms: blocked at {ms} ms");
            assert!(w.fence.until.is_some_and(|until| until <= at(end)), "armed beyond the hold");
        }
        assert!(
            armings(&w).len() <= 3000 / 40,
            "interval of {interval} ms: armed {} times in 3 s",
            armings(&w).len()
        );
        w.input(KeeperInput::SocketFull(true));
        w.now = at(end);
        assert!(!w.fence.is_open(w.now), "this works without any process");
    }
}

#[test]
fn a_shortened_hold_shortens_the_fence() {
    let mut w = World::new(false);
    w.order(A, 180);
    w.order(A, 60);
    assert_eq!(armings(&w), [(at(0), at(180)), (at(0), at(60))]);
}

#[test]
fn a_fence_that_fails_delays_no_hold_and_is_rarely_retried() {
    let mut w = World::with(CONFIG);
    w.set_fence_errno(libc::EOPNOTSUPP);
    for n in 0..2000 {
        w.order(A, n * 100 + 150);
        w.run_until((n + 1) * 100);
    }
    assert_eq!((w.take_reports(), &w.fence_reports[..]), (vec![held(A)], &[libc::EOPNOTSUPP][..]));
    assert!((3..=201).contains(&w.fences.len()), "{} tries in 200 s", w.fences.len());
}

#[test]
fn a_fence_that_never_worked_is_retried_once_a_minute() {
    let mut w = World { keeper: AddressKeeper::new(CONFIG), ..World::new(false) };
    w.set_fence_errno(libc::EPROTONOSUPPORT);
    for n in 0..2000 {
        w.order(A, n * 100 + 150);
        w.run_until((n + 1) * 100);
    }
    assert_eq!(w.fences.len(), 4, "in 200 s");
    w.fence.errno = 0;
    for n in 2000..2700 {
        w.order(A, n * 100 + 150);
        w.run_until((n + 1) * 100);
    }
    assert!(w.fenced && w.fence.guarded && w.fence.is_open(w.now), "used as soon as it works");
}

#[test]
fn a_fence_that_fails_during_a_hold_is_cleared_and_retried() {
    let mut w = World::new(false);
    w.order(A, 150);
    w.fence.errno = libc::ENOMEM;
    w.run_until(60);
    w.order(A, 210);
    w.run_until(100);
    w.fence.errno = 0;
    for n in 2..40 {
        w.order(A, n * 50 + 150);
        w.run_until((n + 1) * 50);
    }
    assert_eq!(w.fence_reports, [libc::ENOMEM, 0]);
    assert!(w.fence.guarded && w.fence.is_open(w.now));
    let mut armed: Vec<_> = w.fences.iter().map(|(until, _)| until.is_some()).collect();
    armed.dedup();
    assert_eq!(armed, [true, false, true]);
}

/// Until the peers know that the fence is broken, their promises are too short.
#[test]
fn a_hold_with_a_broken_fence_begins_only_when_the_peers_know() {
    let mut w = World::new(false);
    w.fence.errno = libc::ENOMEM;
    w.order(A, 150);
    assert_eq!(w.take_changes(), [], "the peers depend on the fence");
    assert_eq!(w.fence_reports, [libc::ENOMEM]);
    w.order(A, 160); // with longer promises
    assert_eq!((w.take_changes(), w.take_reports()), (vec![AddressChange::Add], vec![held(A)]));
}

/// The hold can only be extended beyond the kernel's deadline when the peers have made longer
/// promises.
#[test]
fn a_hold_that_loses_its_fence_keeps_its_deadline_until_the_peers_know() {
    for know in [false, true] {
        let mut w = World::new(false);
        w.order(A, 150);
        w.run_until(100);
        w.fence.errno = libc::ENOMEM;
        w.order(A, 250); // arming the fence fails
        w.fenced = !know;
        w.run_until(120);
        w.order(A, 270);
        w.run_until(149);
        assert!(w.ours);
        w.run_until(200);
        assert_eq!(w.ours, know, "the deadline depends on the fence");
    }
}

/// Without a fence, the kernel must remove the address before the promises end. The hold can't be
/// extended until the kernel knows that.
#[test]
fn a_hold_that_loses_its_fence_gets_a_short_lifetime_first() {
    let mut w = World::new(false);
    w.order(A, 180);
    assert_eq!(w.lifetime, ADDRESS_LIFETIME);
    w.run_until(95);
    (w.fence.errno, w.errno) = (libc::ENOMEM, libc::ENOMEM);
    w.order(A, 275); // neither the fence nor the lifetime can be changed
    w.run_until(100);
    w.order(A, 280); // with longer promises
    assert_eq!(w.keeper.current_hold().map(|hold| hold.until), Some(at(152)));
    w.errno = 0;
    w.run_until(150);
    assert_eq!(w.lifetime, UNFENCED_ADDRESS_LIFETIME);
    w.order(A, 310);
    w.run_until(250);
    assert!(w.ours, "the hold goes on");
    w.fence.errno = 0;
    for n in 5..80 {
        w.order(A, n * 50 + 150);
        w.run_until((n + 1) * 50);
    }
    assert_eq!(w.lifetime, ADDRESS_LIFETIME, "the fence works again");
}

#[test]
fn a_fence_that_could_not_be_cleared_does_not_block_the_next_hold() {
    let mut w = World::new(false);
    w.order(A, 150);
    w.run_until(140);
    w.fence.errno = libc::ENOMEM;
    w.run_until(160);
    assert!(w.fence.guarded && !w.fence.is_open(w.now));
    w.fence.errno = 0;
    w.order(B, 310);
    assert!(w.fence.is_open(w.now) && w.ours);
}

#[test]
fn the_current_state_is_repeated_if_reports_were_dropped() {
    let link = |up| KeeperReport::Link { up };
    for (changes, last_reports) in [
        (2, vec![link(false), link(true)]),
        (40, vec![KeeperReport::Lan { interface: None }, link(true)]),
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

#[test]
fn a_new_interface_gets_a_new_fence() {
    let mut w = World::new(false);
    w.order(A, 150);
    (w.ours, w.errno) = (false, libc::ENODEV);
    w.input(KeeperInput::Link { present: false, up: false });
    w.errno = 0;
    w.fence = Kernel::default();
    w.input(KeeperInput::FenceAnswer(Ok(at(0))));
    w.input(KeeperInput::Link { present: true, up: true });
    w.fences.clear();
    w.order(B, 150);
    assert_eq!(armings(&w), [(at(0), at(150))]);
    assert!(w.fence.guarded && w.take_reports().contains(&held(B)));
}

#[test]
fn a_refused_hold_leaves_no_fence() {
    let mut w = World::new(false);
    w.foreign = true;
    w.input(KeeperInput::AddressEvent);
    w.order(A, 150);
    assert_eq!(w.fences, [], "the address belongs to another program");
    let mut w = World::new(false);
    w.errno = libc::EPERM;
    w.order(A, 150);
    assert!(!w.fence.guarded, "there is no address to block");
}

/// The fence stays, and the kernel blocks the address.
#[test]
fn an_address_that_cannot_be_removed_is_blocked() {
    let mut w = World::new(false);
    w.order(A, 150);
    w.errno = libc::EBUSY;
    w.input(KeeperInput::DaemonEnded);
    w.run_until(MAX_ADDRESS_LIFETIME.as_millis() as u64);
    assert_eq!(w.exit, Some(false));
    assert!(w.ours && w.fence.guarded && !w.fence.is_open(w.now));
}

/// After a change to a shorter lease, the hold is only extended shortly before its end. The keeper
/// gets no message about that.
#[test]
fn a_late_renewal_is_found_before_the_fence_closes() {
    for renewed_at in [100, 130, 150, 170] {
        let mut w = World::new(false);
        w.order(A, 190);
        w.run_until(renewed_at);
        let look = w.wake.expect("a hold has an end");
        assert!(w.fence.is_open(look + Duration::from_millis(10)), "renewed at {renewed_at} ms");
    }
}

//! When the proof of release is sent, and how long a stop takes.

use super::*;

const WITH_PEERS: AddressKeeperConfig = AddressKeeperConfig { has_peers: true, ..CONFIG };

fn assert_proofs(w: &World, hold: HoldId, from: u64) {
    assert_eq!(w.proofs, [0, 5, 25].map(|ms| (hold, at(from + ms))), "{hold:?} from {from} ms");
}

#[test]
fn the_proof_is_sent_at_the_deadline() {
    let mut w = World::with(WITH_PEERS);
    w.order(A, 100);
    w.run_until(99);
    assert_eq!(w.proofs, []);
    w.run_until(1000);
    assert_proofs(&w, A, 100);
}

#[test]
fn the_proof_is_sent_after_a_release_and_again_when_the_daemon_ends() {
    let mut w = World::with(WITH_PEERS);
    w.order(A, 100);
    w.input(KeeperInput::Order(KeeperOrder::Release { hold: A }));
    w.run_until(1000);
    assert_proofs(&w, A, 0);
    w.proofs.clear();
    w.input(KeeperInput::Stop);
    w.input(KeeperInput::DaemonClosed);
    w.run_until(1010);
    w.input(KeeperInput::DaemonEnded);
    assert_eq!(w.exit, None, "the repetitions come first");
    w.run_until(1100);
    assert_proofs(&w, A, 1000);
    assert_eq!((w.exit, w.now), (Some(true), at(1100)));
}

#[test]
fn after_a_crash_the_proof_is_sent_when_the_address_is_gone() {
    let mut w = World::with(WITH_PEERS);
    w.order(A, 150);
    w.slow = Duration::from_millis(40);
    w.input(KeeperInput::DaemonEnded);
    w.run_until(1000);
    assert_proofs(&w, A, 40);
    assert_eq!(w.exit, Some(true));
}

#[test]
fn no_proof_is_sent_while_the_address_exists() {
    let mut w = World::with(WITH_PEERS);
    w.order(A, 150);
    w.errno = libc::EBUSY;
    w.input(KeeperInput::DaemonEnded);
    w.run_until(10_000);
    assert_eq!((w.proofs.len(), w.exit), (0, Some(false)));
}

#[test]
fn the_proof_is_sent_for_every_kind_of_end() {
    for why in [
        RemovalReason::Stopping,
        RemovalReason::InterfaceRemoved,
        RemovalReason::Foreign,
        RemovalReason::Refused,
    ] {
        let mut w = World::with(WITH_PEERS);
        w.order(A, 180);
        match why {
            RemovalReason::Stopping => {
                w.input(KeeperInput::Stop);
                (1..40).for_each(|n| {
                    w.run_until(n * 100);
                    w.order(A, n * 100 + 150);
                });
            }
            RemovalReason::InterfaceRemoved => {
                (w.ours, w.errno) = (false, libc::ENODEV);
                w.input(KeeperInput::Link { present: false, up: false });
            }
            RemovalReason::Foreign => {
                (w.ours, w.foreign) = (false, true);
                w.input(KeeperInput::AddressEvent);
            }
            _ => {
                w.input(KeeperInput::Order(KeeperOrder::Release { hold: A }));
                w.errno = libc::EPERM;
                w.order(B, 180);
            }
        }
        assert!(
            w.take_reports()
                .iter()
                .any(|r| matches!(r, KeeperReport::Removed { why: w, .. } if *w == why)),
            "{why:?}"
        );
        w.run_until(8000);
        let last = if why == RemovalReason::Refused { B } else { A };
        assert_eq!(w.proofs.iter().filter(|(hold, _)| *hold == last).count(), 3, "{why:?}");
    }
}

/// A released hold can't begin any more, so the proof is correct.
#[test]
fn after_a_crash_the_proof_is_sent_for_a_hold_that_never_began() {
    let mut w = World::with(WITH_PEERS);
    w.input(KeeperInput::Order(KeeperOrder::Release { hold: B }));
    w.input(KeeperInput::DaemonEnded);
    w.run_until(1000);
    assert_proofs(&w, B, 0);
    assert_eq!(w.exit, Some(true));
}

#[test]
fn without_a_hold_or_peers_no_proof_is_sent() {
    let mut w = World::with(WITH_PEERS);
    w.input(KeeperInput::DaemonEnded);
    assert_eq!((w.proofs.len(), w.exit), (0, Some(true)), "there was no hold");
    let mut w = World::new(false);
    w.order(A, 150);
    w.input(KeeperInput::DaemonEnded);
    assert_eq!((w.proofs.len(), w.exit), (0, Some(true)), "a single node");
}

#[test]
fn a_new_hold_does_not_stop_the_proof_of_the_last_one() {
    let mut w = World::with(WITH_PEERS);
    w.order(A, 100);
    w.run_until(101);
    w.order(B, 200);
    w.run_until(150);
    assert_proofs(&w, A, 100); // `World` checks that there is none for B
    assert_eq!(w.take_reports(), [held(A), removed(A, RemovalReason::Deadline), held(B)]);
}

#[test]
fn a_daemon_that_does_not_exit_is_killed_after_the_address_is_gone() {
    let mut w = World::new(false);
    w.order(A, 150);
    w.input(KeeperInput::Stop);
    for n in 1..60 {
        w.run_until(n * 100);
        w.order(A, n * 100 + 150);
        assert_eq!(w.killed, n >= 50, "after {} ms", n * 100);
    }
    let removed_at = w.changes.iter().find(|(c, _)| *c == AddressChange::Remove).map(|(_, t)| *t);
    assert_eq!(removed_at, Some(at(3000)), "the address is removed before");
    assert_eq!(w.exit, None);
    w.run_until(5999);
    assert_eq!(w.exit, None);
    w.run_until(6000);
    assert_eq!(w.exit, Some(true), "a killed daemon counts as ended after 1 s");
}

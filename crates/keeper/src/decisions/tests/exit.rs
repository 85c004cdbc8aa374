//! When the exit notice is sent, and how long a stop takes.

use super::*;

const WITH_PEERS: VipKeeperConfig = VipKeeperConfig { has_peers: true, ..CONFIG };

#[test]
fn the_notice_is_sent_only_when_the_daemon_has_closed_its_socket() {
    let mut w = World::with(WITH_PEERS);
    w.order(A, 100);
    w.input(KeeperInput::Order(RELEASE));
    w.input(KeeperInput::Stop);
    w.run_until(1000);
    assert_eq!(w.notices, [], "a notice while the daemon runs");
    w.input(KeeperInput::DaemonClosed);
    w.run_until(1010);
    w.input(KeeperInput::DaemonEnded);
    assert_eq!(w.exit, None, "the repetitions come first");
    w.run_until(1100);
    assert_eq!((w.exit, w.notices), (Some(true), [1000, 1005, 1025].map(at).into()));
}

#[test]
fn after_a_crash_the_notice_is_sent_when_the_address_is_gone() {
    let mut w = World::with(WITH_PEERS);
    w.order(A, 150);
    w.slow = Duration::from_millis(40);
    w.input(KeeperInput::DaemonEnded);
    w.run_until(1000);
    assert_eq!((w.exit, w.notices), (Some(true), [40, 45, 65].map(at).into()));
}

#[test]
fn no_notice_is_sent_while_the_address_exists() {
    let mut w = World::with(WITH_PEERS);
    w.order(A, 150);
    w.errno = libc::EBUSY;
    w.input(KeeperInput::DaemonEnded);
    w.run_until(10_000);
    assert_eq!((w.notices.len(), w.exit), (0, Some(false)));
}

#[test]
fn a_node_without_holds_sends_the_notice_too_unless_it_is_alone() {
    for (config, count) in [(WITH_PEERS, 3), (CONFIG, 0)] {
        let mut w = World::with(config);
        w.input(KeeperInput::DaemonEnded);
        w.run_until(25);
        assert_eq!((w.notices.len(), w.exit), (count, Some(true)));
    }
}

#[test]
fn a_daemon_that_does_not_exit_keeps_its_address_until_it_is_killed() {
    let mut w = World::new(false);
    w.order(A, 150);
    w.input(KeeperInput::Stop);
    for n in 1..60 {
        w.run_until(n * 100);
        w.order(A, n * 100 + 150);
        assert_eq!(w.killed, n >= 50, "after {} ms", n * 100);
    }
    assert_eq!((w.ours, w.exit), (true, None));
    w.run_until(5999);
    assert_eq!(w.exit, None);
    w.run_until(6050);
    assert_eq!(w.exit, Some(true), "a killed daemon counts as ended after 1 s");
}

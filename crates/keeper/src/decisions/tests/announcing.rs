//! Claims of other hosts while this node holds the VIP.

use super::*;

const OTHER: frames::MacAddress = [2, 0, 0, 0, 0, 10];

/// Renews the hold every 100 ms, and calls `each` after that.
fn hold(w: &mut World, from: u64, to: u64, mut each: impl FnMut(&mut World, u64)) {
    for ms in (from..to).step_by(100) {
        w.run_until(ms);
        w.order(A, ms + 150);
        each(w, ms);
    }
}

fn claims(w: &mut World) -> Vec<frames::MacAddress> {
    w.take_reports()
        .iter()
        .filter_map(|r| if let KeeperReport::Conflict { mac, .. } = r { Some(*mac) } else { None })
        .collect()
}

#[test]
fn frames_of_the_last_holder_are_ignored_after_a_move() {
    let mut w = World::new(true);
    hold(&mut w, 0, 1000, |w, _| w.input(KeeperInput::Claim(MAC)));
    assert!(claims(&mut w).is_empty());
    hold(&mut w, 1000, 1100, |w, _| w.input(KeeperInput::Claim(MAC)));
    assert_eq!(claims(&mut w), [MAC], "another host still claims the address after 1 s");
}

#[test]
fn each_host_is_reported_once_in_ten_seconds() {
    let mut w = World::new(false);
    hold(&mut w, 0, 25_000, |w, ms| {
        w.input(KeeperInput::Claim(MAC));
        if ms == 5000 {
            w.input(KeeperInput::Claim(OTHER));
        }
    });
    assert_eq!(claims(&mut w), [MAC, OTHER, MAC, MAC]);
}

#[test]
fn reactions_to_many_hosts_are_limited() {
    let mut w = World::new(true);
    hold(&mut w, 0, 1100, |_, _| {});
    w.frames.clear();
    for n in 0..=255 {
        w.input(KeeperInput::Claim([2, 0, 0, 0, 1, n]));
    }
    assert_eq!(claims(&mut w).len(), 4);
    assert_eq!(w.frames.len(), 3, "one defence, and one announcement in both forms");
}

#[test]
fn the_address_is_announced_against_claims_twice_in_ten_seconds() {
    let mut w = World::new(true);
    hold(&mut w, 0, 96_000, |_, _| {});
    w.frames.clear();
    let mut sent = vec![];
    hold(&mut w, 96_000, 130_000, |w, ms| {
        w.input(KeeperInput::Claim(MAC));
        sent.extend((!w.frames.is_empty()).then_some((ms, std::mem::take(&mut w.frames))));
    });
    use frames::FrameKind::{Announce, AnnounceReply, Defend};
    let answer = vec![Defend, Announce, AnnounceReply];
    let with_last_word = |ms| [(ms, answer.clone()), (ms + 1100, vec![Announce, AnnounceReply])];
    assert_eq!(sent, [96_000, 106_000, 116_000, 126_000].map(with_last_word).concat());
}

#[test]
fn a_rival_is_reported_at_once_and_then_once_a_second() {
    let rival = crate::Rival { mac: MAC, goes_first: true };
    let mut w = World::new(false);
    w.input(KeeperInput::Rival(rival));
    assert_eq!(w.take_reports(), [], "this node doesn't hold the VIP");

    hold(&mut w, 0, 2500, |w, _| w.input(KeeperInput::Rival(rival)));
    let reports = w.take_reports();
    assert_eq!(reports.iter().filter(|report| **report == KeeperReport::Rival(rival)).count(), 3);
}

#[test]
fn without_announcements_claims_are_only_reported() {
    let mut w = World::new(false);
    hold(&mut w, 0, 60_000, |w, _| w.input(KeeperInput::Claim(MAC)));
    assert_eq!((claims(&mut w).len(), w.frames.len()), (6, 0));
}

#[test]
fn a_holder_probes_for_other_hosts_with_each_announcement() {
    let mut w = World::new(true);
    let mut probed = vec![];
    hold(&mut w, 0, 100_000, |w, ms| {
        probed.extend(w.frames.contains(&frames::FrameKind::Probe).then_some(ms));
        w.frames.clear();
    });
    assert_eq!(probed, [2000, 47_000, 92_000]);
    w.input(KeeperInput::Order(RELEASE));
    w.run_until(200_000);
    assert_eq!(w.frames, [], "none without a hold");
}

/// Returns when the VIP is announced in a hold of 100 s, if peers return at these times (ms).
fn announcement_times(returns: &[u64]) -> Vec<u64> {
    let mut times = Vec::new();
    hold(&mut World::new(true), 0, 100_000, |world, ms| {
        if returns.contains(&ms) {
            world.input(KeeperInput::Announce);
        }
        if world.frames.contains(&frames::FrameKind::Announce) {
            times.push(ms);
        }
        world.frames.clear();
    });
    times
}

#[test]
fn a_new_holder_reminds_the_network_for_a_minute() {
    let times = announcement_times(&[]);
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] <= 5000), "{times:?}");
    assert_eq!(times.last(), Some(&64_600));
}

#[test]
fn peers_that_return_together_cause_three_announcements() {
    let times = announcement_times(&[80_000, 80_100, 80_200]);
    assert!(times.ends_with(&[64_600, 80_000, 81_000, 82_000]), "{times:?}");
}

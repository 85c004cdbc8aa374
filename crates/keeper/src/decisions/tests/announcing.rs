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
    assert_eq!(w.frames.len(), 2, "one announcement in both forms");
}

#[test]
fn the_address_is_announced_against_claims_every_ten_seconds() {
    let mut w = World::new(true);
    hold(&mut w, 0, 6000, |_, _| {});
    w.frames.clear();
    let mut sent = vec![];
    hold(&mut w, 6000, 40_000, |w, ms| {
        w.input(KeeperInput::Claim(MAC));
        sent.extend((!w.frames.is_empty()).then_some((ms, std::mem::take(&mut w.frames))));
    });
    let both = vec![frames::FrameKind::Announce, frames::FrameKind::AnnounceReply];
    assert_eq!(sent, [6000, 16_000, 26_000, 36_000].map(|ms| (ms, both.clone())));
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

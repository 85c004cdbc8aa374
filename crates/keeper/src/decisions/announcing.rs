//! Announcements and probes: when they are sent, and how claims of other hosts are handled (RFC
//! 5227 §2.4).
//!
//! If another host claims a VIP, the keeper reports it, announces the VIP again, and
//! keeps it. Two nodes of one cluster never hold the same VIP, so the other host doesn't belong
//! to the cluster, and an administrator has to find it. The same is done for this node's own
//! address.
//!
//! The defence of a VIP has a [mark](crate::frames::DefenceMark). So two holders that don't know each
//! other find out within one exchange, and the daemon can decide to give way.

use super::{KeeperAction, VipKeeper};
use crate::frames::{FrameKind, MacAddress};
use crate::messages::{KeeperReport, Rival};
use kube_vip_common::log_once::LogOnce;
use kube_vip_sys::clock::Instant;
use std::time::Duration;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Announcements for IPv4. The first three make up for lost frames. The others are spread over more
/// than 1 s, because old kernels ignore a second update within that time.
const ARP_OFFSETS: &[Duration] = &[ms(0), ms(50), ms(200), ms(1300), ms(2400), ms(3500), ms(4600)];
/// Announcements for IPv6: at most three, 1 s apart (RFC 4861 §7.2.6).
const ADVERTISEMENT_OFFSETS: &[Duration] = &[ms(0), ms(1000), ms(2000)];
/// Announcements after a part of the network has returned.
const REPEAT_OFFSETS: &[Duration] = ADVERTISEMENT_OFFSETS;
/// A configured VIP is announced this often in the first [`REMINDER_TIME`] of a hold. No node notices
/// when a router or a client returns that has missed the move.
const REMINDER_INTERVAL: Duration = Duration::from_secs(5);
/// After this time, most hosts check their neighbour entry before they use it again.
const REMINDER_TIME: Duration = Duration::from_secs(60);
/// Two probes before a node may take the VIP, and two later ones.
const PROBE_OFFSETS: &[Duration] = &[ms(0), ms(300), ms(1000), ms(2000)];
/// A holder sends its first probe when the frames of the last holder have stopped. Without probes,
/// it would never notice a host that answers for the VIP but doesn't announce it.
const HOLDER_PROBE_OFFSETS: &[Duration] = &[ms(2000)];
/// How often a node checks whether another machine has the node's address.
const NODE_ADDRESS_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Switches forget an address after 300 s without frames.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(45);
/// Minimum time between two frames. It prevents a burst after a delay.
const MIN_FRAME_INTERVAL: Duration = ms(50);
/// How long after the last probe an answer is accepted.
const PROBE_ANSWER_TIMEOUT: Duration = ms(1000);

/// Minimum time between two reports about the same host, and between two announcements against
/// claims (DEFEND_INTERVAL in RFC 5227).
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);
/// If a claim follows the defence, the VIP is announced once more after this time. A paused VM goes on
/// announcing for a moment when it resumes, and clients believe whoever has spoken last. Nodes that only
/// share a Kubernetes Lease have no other sign of its return.
const LAST_WORD_DELAY: Duration = Duration::from_secs(1);
/// Minimum time between two reports of a rival.
const RIVAL_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Frames of the last holder may arrive until this long after the VIP has moved here.
const HANDOVER_SETTLE_TIME: Duration = Duration::from_secs(1);
/// Maximum number of hosts that are reported within [`DEFEND_INTERVAL`].
const MAX_REPORTED_HOSTS: usize = 4;

/// Minimum time between two announcements of this node's address.
///
/// After each claim, the peers may send their replies to the other machine. A holder that gets none
/// for most of a lease has to release its VIPs, so the answer must be fast.
const NODE_ADDRESS_DEFEND_INTERVAL: Duration = Duration::from_millis(100);
/// A machine that claims this node's address this soon after the start had it first.
const FIRST_CLAIM_WINDOW: Duration = Duration::from_secs(3);
/// A machine that had this node's address first counts as gone after this time without a claim.
const CLAIM_EXPIRY: Duration = Duration::from_secs(30);

/// Times of frames: at fixed offsets after the start, then at a fixed interval or never again.
#[derive(Clone, Copy, Debug)]
pub(super) struct FrameSchedule {
    offsets: &'static [Duration],
    interval: Option<Duration>,
    start: Instant,
    sent: usize,
    next: Option<Instant>,
}

impl FrameSchedule {
    fn new(offsets: &'static [Duration], interval: Option<Duration>, now: Instant) -> Self {
        Self { offsets, interval, start: now, sent: 0, next: Some(now + offsets[0]) }
    }

    /// Announcements during a hold.
    fn announce(ipv6: bool, now: Instant) -> Self {
        let offsets = if ipv6 { ADVERTISEMENT_OFFSETS } else { ARP_OFFSETS };
        Self::new(offsets, Some(ANNOUNCE_INTERVAL), now)
    }

    /// Probes before a hold.
    fn probe(now: Instant) -> Self {
        Self::new(PROBE_OFFSETS, None, now)
    }

    /// Probes during a hold.
    fn probe_as_holder(now: Instant) -> Self {
        Self::new(HOLDER_PROBE_OFFSETS, Some(ANNOUNCE_INTERVAL), now)
    }

    /// Probes for this node's address.
    fn probe_node_address(now: Instant) -> Self {
        Self::new(PROBE_OFFSETS, Some(NODE_ADDRESS_PROBE_INTERVAL), now)
    }

    /// Moves the next frame forward to this time.
    fn send_by(&mut self, time: Instant) {
        self.next = Some(self.next.map_or(time, |next| next.min(time)));
    }

    pub(super) const fn next_frame_time(&self) -> Option<Instant> {
        self.next
    }

    fn is_due(&self, now: Instant) -> bool {
        self.next.is_some_and(|next| now >= next)
    }

    /// Schedules the next frame after one was sent or couldn't be sent.
    fn on_frame_sent(&mut self, now: Instant) {
        self.sent = self.sent.saturating_add(1);
        self.next = match self.offsets.get(self.sent) {
            Some(&offset) => Some((self.start + offset).max(now + MIN_FRAME_INTERVAL)),
            None => self.interval.map(|interval| now + interval),
        };
    }

    /// Returns true if a frame that arrives now may be the answer to a probe.
    fn is_awaiting_answers(&self, now: Instant) -> bool {
        let last_probe_at = self.start + PROBE_OFFSETS[PROBE_OFFSETS.len() - 1];
        self.next.is_some() || now < last_probe_at + PROBE_ANSWER_TIMEOUT
    }
}

/// Limits the reactions to claims of other hosts.
#[derive(Debug)]
pub(super) struct AddressClaims {
    reported: LogOnce<MacAddress>,
    last_defended: Option<Instant>,
    /// The next announcement has to begin with [`FrameKind::Defend`].
    is_defence_due: bool,
    /// See [`LAST_WORD_DELAY`].
    may_repeat_defence: bool,
    /// No rival is reported before this time.
    next_rival_report: Instant,
}

impl Default for AddressClaims {
    fn default() -> Self {
        Self {
            reported: LogOnce::repeating(DEFEND_INTERVAL, MAX_REPORTED_HOSTS),
            last_defended: None,
            is_defence_due: false,
            may_repeat_defence: false,
            next_rival_report: Instant::default(),
        }
    }
}

impl AddressClaims {
    /// Records a defence of the address and returns true, unless the last defence was less than
    /// [`DEFEND_INTERVAL`] ago.
    fn start_defence(&mut self, now: Instant) -> bool {
        let may_defend = self.last_defended.is_none_or(|at| now >= at + DEFEND_INTERVAL);
        if may_defend {
            self.last_defended = Some(now);
        }
        may_defend
    }
}

impl VipKeeper {
    /// Handles another host's claim to the VIP. The claim is a conflict if this node has held the
    /// VIP for a while, or awaits answers to its probes. Any other claim is ignored, because it may
    /// come from the current or the previous holder.
    pub(super) fn on_claim(&mut self, mac: MacAddress, now: Instant) {
        let is_conflict = match self.hold.filter(|current| current.is_held) {
            Some(current) => now >= current.held_since + HANDOVER_SETTLE_TIME,
            None => self.probing.is_some_and(|probes| probes.is_awaiting_answers(now)),
        };
        if !is_conflict {
            return;
        }

        if self.claims.reported.should_log(now, mac) {
            self.queue_report(KeeperReport::Conflict { mac });
        }

        // Defend the VIP by announcing it. Without a hold, there is no schedule and no defence.
        let Some(announcing) = &mut self.announcing else { return };
        if self.claims.start_defence(now) {
            announcing.send_by(now);
            self.claims.is_defence_due = true;
            self.claims.may_repeat_defence = true;
        } else if self.claims.may_repeat_defence && !self.claims.is_defence_due {
            // The other host has claimed the VIP again after our defence. Announce the VIP once
            // more, because clients believe whoever has spoken last.
            announcing.send_by(now + LAST_WORD_DELAY);
            self.claims.may_repeat_defence = false;
        }
    }

    /// Reports another machine that defends the VIP while this node holds it. Unlike a plain claim,
    /// a defence counts even right after a handover, because the previous holder sends no defences.
    pub(super) fn on_rival(&mut self, rival: Rival, now: Instant) {
        if self.is_holding() && now >= self.claims.next_rival_report {
            self.claims.next_rival_report = now + RIVAL_REPORT_INTERVAL;
            self.queue_report(KeeperReport::Rival(rival));
        }
    }

    /// Begins the probes that the daemon has ordered. Forgets which hosts were reported for
    /// claiming the VIP, because the daemon takes a host that isn't reported again for gone.
    pub(super) fn start_probing(&mut self, now: Instant) {
        self.probing = Some(FrameSchedule::probe(now));
        self.claims.reported.clear();
        self.queue_report(KeeperReport::Probing);
    }

    /// Restarts the announcements of a held VIP, and the probes for other hosts that use the VIP.
    pub(super) fn start_announcing(&mut self, now: Instant) {
        self.needs_reply_form = false;
        self.claims.is_defence_due = false;
        if self.config.announce {
            self.announcing = Some(FrameSchedule::announce(self.config.address.is_ipv6(), now));
            self.watching = Some(FrameSchedule::probe_as_holder(now));
        }
    }

    /// Repeats the announcement of a held VIP, unless several are about to be sent anyway.
    pub(super) fn announce_again(&mut self, now: Instant) {
        let Some(schedule) = &mut self.announcing else { return };
        let frames_left = schedule.offsets.len().saturating_sub(schedule.sent);
        if frames_left < 2 {
            *schedule = FrameSchedule::new(REPEAT_OFFSETS, Some(ANNOUNCE_INTERVAL), now);
        }
    }

    /// Sends no frames before this time, because many other VIPs are being announced.
    pub(crate) fn delay_frames(&mut self, until: Instant) {
        self.frames_from = until;
    }

    pub(super) fn next_frame_time(&self) -> Option<Instant> {
        let schedules = [self.announcing, self.probing, self.watching];
        let next = schedules.iter().flatten().filter_map(FrameSchedule::next_frame_time).min()?;
        Some(next.max(self.frames_from))
    }

    /// Returns the announcement or probe that is due, if any.
    pub(super) fn next_frame(&mut self, now: Instant) -> Option<KeeperAction> {
        if now < self.frames_from {
            return None;
        }
        if let Some(kind) = self.next_announcement(now) {
            self.schedule_reminder(now);
            return Some(KeeperAction::SendFrame(kind));
        }

        // `watching` schedules the probes during a hold, `probing` those ordered by the daemon.
        for probes in [&mut self.watching, &mut self.probing].into_iter().flatten() {
            if probes.is_due(now) {
                probes.on_frame_sent(now);
                return Some(KeeperAction::SendFrame(FrameKind::Probe));
            }
        }
        None
    }

    /// Brings the next announcement of a new hold forward. Services are too many for that.
    fn schedule_reminder(&mut self, now: Instant) {
        let is_new = self.hold.is_some_and(|current| now < current.held_since + REMINDER_TIME);
        if is_new
            && !self.config.is_service
            && let Some(schedule) = &mut self.announcing
        {
            schedule.send_by(now + REMINDER_INTERVAL);
        }
    }

    /// Returns the next frame of the announcement that is due, one frame for each call.
    ///
    /// The order is `Defend` (only after a conflict), `Announce`, and `AnnounceReply` (only for
    /// IPv4). The schedule only advances with the last frame, so the announcement stays due until
    /// all of its frames have been returned.
    fn next_announcement(&mut self, now: Instant) -> Option<FrameKind> {
        let schedule = self.announcing.as_mut()?;
        if !schedule.is_due(now) {
            return None;
        }

        if self.claims.is_defence_due {
            self.claims.is_defence_due = false;
            return Some(FrameKind::Defend);
        }
        if self.needs_reply_form {
            self.needs_reply_form = false;
            schedule.on_frame_sent(now);
            return Some(FrameKind::AnnounceReply);
        }

        if self.config.address.is_ipv4() {
            self.needs_reply_form = true;
        } else {
            schedule.on_frame_sent(now);
        }
        Some(FrameKind::Announce)
    }
}

/// Detects other machines that claim this node's address, and announces it against them.
#[derive(Debug)]
pub(super) struct NodeAddressDefence {
    probes: FrameSchedule,
    claims: AddressClaims,
    /// Until then, the address is left to a machine that had it first. Otherwise two copies of a
    /// machine would announce it against each other forever.
    yields_until: Instant,
    /// No announcement before this time.
    announce_at: Instant,
    needs_announcement: bool,
}

impl NodeAddressDefence {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            probes: FrameSchedule::probe_node_address(now),
            claims: AddressClaims::default(),
            yields_until: now + FIRST_CLAIM_WINDOW,
            announce_at: now,
            needs_announcement: false,
        }
    }

    /// Handles another machine's claim. Returns true if it has to be reported to the daemon.
    pub(super) fn on_claim(&mut self, mac: MacAddress, now: Instant) -> bool {
        // At first, `yields_until` is shortly after this node's start. A machine that claims the
        // address by then had it first, so this node yields, and each further claim prolongs the
        // yielding. Any other claim is answered with an announcement.
        if now < self.yields_until {
            self.yields_until = now + CLAIM_EXPIRY;
        } else {
            self.needs_announcement = true;
        }
        self.claims.reported.should_log(now, mac)
    }

    /// Returns the next frame if it is due.
    pub(super) fn next_frame(&mut self, now: Instant) -> Option<FrameKind> {
        if self.needs_announcement && now >= self.announce_at {
            self.needs_announcement = false;
            self.announce_at = now + NODE_ADDRESS_DEFEND_INTERVAL;
            return Some(FrameKind::Announce);
        }

        if !self.probes.is_due(now) {
            return None;
        }
        self.probes.on_frame_sent(now);
        Some(FrameKind::Probe)
    }

    pub(super) fn next_frame_time(&self) -> Option<Instant> {
        let announcement = self.needs_announcement.then_some(self.announce_at);
        [self.probes.next_frame_time(), announcement].into_iter().flatten().min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(mut s: FrameSchedule, count: usize) -> Vec<u64> {
        let mut times = Vec::new();
        while let (Some(at), true) = (s.next_frame_time(), times.len() < count) {
            times.push(at.as_nanos() / 1_000_000);
            s.on_frame_sent(at);
        }
        times
    }

    #[test]
    fn arp_announcements_start_fast_and_never_end() {
        let s = FrameSchedule::announce(false, Instant::default());
        assert_eq!(run(s, 9), [0, 50, 200, 1300, 2400, 3500, 4600, 49_600, 94_600]);
    }

    #[test]
    fn three_advertisements_are_followed_by_regular_ones() {
        assert_eq!(
            run(FrameSchedule::announce(true, Instant::default()), 5),
            [0, 1000, 2000, 47_000, 92_000]
        );
    }

    #[test]
    fn answers_are_accepted_for_a_while_after_the_last_probe() {
        let mut s = FrameSchedule::probe(Instant::default());
        assert_eq!(run(s, 9), [0, 300, 1000, 2000]);
        let at = |n: u64| Instant::from_nanos(n * 1_000_000);
        for ms in [0, 300, 1000, 2000] {
            s.on_frame_sent(at(ms));
        }
        assert_eq!(
            (s.next_frame_time(), s.is_awaiting_answers(at(2999)), s.is_awaiting_answers(at(3000))),
            (None, true, false)
        );
    }

    #[test]
    fn a_holder_waits_before_its_first_probe() {
        assert_eq!(
            run(FrameSchedule::probe_as_holder(Instant::default()), 3),
            [2000, 47_000, 92_000]
        );
    }

    #[test]
    fn an_early_frame_replaces_the_next_one() {
        let at = |n: u64| Instant::from_nanos(n * 1_000_000);
        let mut s = FrameSchedule::announce(false, at(0));
        (0..7).for_each(|_| s.next_frame_time().into_iter().for_each(|t| s.on_frame_sent(t)));
        s.send_by(at(20_000));
        assert_eq!(s.next_frame_time(), Some(at(20_000)));
        s.on_frame_sent(at(20_000));
        assert_eq!(s.next_frame_time(), Some(at(65_000)));
    }

    #[test]
    fn there_is_no_burst_after_a_delay() {
        let mut s = FrameSchedule::announce(false, Instant::default());
        let late = Instant::from_nanos(10_000_000_000);
        s.on_frame_sent(late);
        assert_eq!(s.next_frame_time(), Some(late + MIN_FRAME_INTERVAL));
    }

    /// Returns the frames that are sent in the second after `from` (ms), while another machine
    /// claims the address 500 times.
    fn flood(own: &mut NodeAddressDefence, from: u64) -> Vec<FrameKind> {
        let each = (from..from + 1000).step_by(2).map(|ms| Instant::from_nanos(ms * 1_000_000));
        each.flat_map(|now| {
            own.on_claim([2; 6], now);
            own.next_frame(now)
        })
        .collect()
    }

    #[test]
    fn many_claims_cause_at_most_ten_announcements_a_second() {
        let mut own = NodeAddressDefence::new(Instant::default());
        (0..4).for_each(|n| {
            assert_eq!(
                own.next_frame(Instant::from_nanos(n * 1_000_000_000)),
                Some(FrameKind::Probe)
            )
        });
        assert_eq!(flood(&mut own, 4000), [FrameKind::Announce; 10]);
    }

    #[test]
    fn a_machine_that_had_the_address_first_keeps_it() {
        let mut own = NodeAddressDefence::new(Instant::default());
        let announces =
            |own: &mut NodeAddressDefence, from| flood(own, from).contains(&FrameKind::Announce);
        assert_eq!([1000, 25_000, 54_000].map(|ms| announces(&mut own, ms)), [false; 3]);
        assert!(announces(&mut own, 86_000), "the other machine was silent for more than 30 s");
    }
}

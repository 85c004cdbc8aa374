//! The rules: what this node may hold, and what to ask of the API server next.
//!
//! The numbers of the rules refer to the proof in [`crate::lease`].

use super::{FoundLease, LeaseRecord, LeaseVersion, VipNote};
use kube_vip_holds::{Deadline, NodeId, REMOVAL_TIME, Reason, time_to_outlast, usable_part};
use kube_vip_sys::clock::Instant;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// The least time between two writes that name this node (rule 1).
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The time between an answer and the next read (rule 2).
const READ_PAUSE: Duration = Duration::from_millis(500);
/// The duration of a Lease grows up to this while writes are slow.
pub const MAX_DURATION: Duration = Duration::from_secs(15);
/// How long a slow write makes the duration longer (rule 4).
const SLOW_WRITE_MEMORY: Duration = Duration::from_secs(20);
/// How many of the slowest writes fit into the duration. A renewal is only sent after the answer to
/// the one before, so a hold has to last for two writes. The rest is a reserve.
const WRITES_PER_DURATION: u32 = 4;
/// How long the Go program may still have its VIPs after its release (rule 5).
const GO_RELEASE_WAIT: Duration = Duration::from_secs(1);
/// How long a node that has never seen the Lease waits before it creates one (rule 6).
const CREATION_WAIT: Duration = Duration::from_secs(1);
/// How long a node counts as connected after an answer.
const CONTACT_TIME: Duration = Duration::from_secs(5);
/// The least time between two writes of rule 7. Each costs the holder a renewal, and a holder may drop
/// what it doesn't understand.
const NOTE_INTERVAL: Duration = Duration::from_mins(1);

/// How this node competes for a Lease.
#[derive(Clone, Debug)]
pub struct LeaseSettings {
    /// `holderIdentity`: names the node and this very run.
    pub holder_identity: String,
    /// The least duration, in whole seconds.
    pub lease: Duration,
    /// How long after the end of a hold the kernel may keep a VIP that nobody removes.
    pub kernel_removal_delay: Duration,
    /// Time since 1970, for people who read the record.
    pub wall_clock: fn() -> Duration,
}

impl LeaseSettings {
    /// Returns how long other nodes must wait until the VIPs of a hold of `duration` are gone.
    /// Without a fence, the wait includes the time that the kernel needs to remove an expired VIP.
    fn duration_for_others(&self, duration: Duration, is_fenced: bool) -> Duration {
        if is_fenced { duration } else { duration + time_to_outlast(self.kernel_removal_delay) }
    }
}

/// What is asked of the API server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseRequest {
    /// Read the Lease.
    Get,
    /// Replace or create the Lease.
    Write {
        /// The version to replace. `None`: the Lease must not exist yet.
        expected: Option<LeaseVersion>,
        /// The new content.
        record: LeaseRecord,
    },
}

/// The outcome of a [`LeaseRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseResponse {
    /// The Lease was read.
    Found(FoundLease),
    /// The write was accepted, and has this version.
    Written(LeaseVersion),
    /// Somebody else wrote first.
    Conflict,
    /// A timeout or an error. A write may have taken effect, or may still do so. The value is the
    /// server's `Retry-After`.
    Unknown(Duration),
}

/// What this node wants from the Lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeasePreference {
    /// Renew the Lease if this node has it.
    pub keep: bool,
    /// Take the Lease after this extra delay, which lets a fitter node go first. `None`: never.
    pub take_after: Option<Duration>,
    /// All VIPs are gone from this machine, so the Lease may be released.
    pub has_no_holds: bool,
    /// The kernel silences the VIPs at the end of a hold.
    pub is_fenced: bool,
    pub vip_note: VipNote,
}

/// What the caller of [`LeaseClaim::next_step`] has to do.
#[derive(Debug)]
pub(crate) enum NextStep {
    Send(LeaseRequest),
    /// Call again at this time, or earlier after a response or a change of the preference.
    WaitUntil(Instant),
}

/// How long a recent write has taken.
#[derive(Debug)]
struct WriteTime {
    ended_at: Instant,
    took: Duration,
}

/// The write that is under way.
#[derive(Debug)]
struct PendingWrite {
    sent_at: Instant,
    record: LeaseRecord,
    /// The hold that the write allows if it is accepted. `None` for a release.
    hold: Option<Deadline>,
}

/// The newest record. A missing Lease has the default version.
#[derive(Clone, Debug)]
struct SeenLease {
    version: LeaseVersion,
    record: LeaseRecord,
    seen_at: Instant,
    /// How long the record must stay unchanged before this node may replace it.
    wait: Duration,
    /// The sum of the pauses between reads that found the record unchanged.
    waited: Duration,
    /// The read before has found an older version, so the writer was alive in between.
    is_renewal: bool,
}

impl SeenLease {
    fn new(version: LeaseVersion, record: LeaseRecord, seen_at: Instant, wait: Duration) -> Self {
        Self { version, record, seen_at, wait, waited: Duration::ZERO, is_renewal: false }
    }
}

/// A node that had a VIP.
#[derive(Clone, Debug)]
pub(crate) struct LastHolder {
    pub node: NodeId,
    pub reason: Reason,
    /// When the node's hold ends at the latest.
    pub until: Instant,
    /// When the node is last known to have had the VIPs.
    pub proven_at: Instant,
}

/// One Lease, as this node sees it.
#[derive(Debug)]
pub(crate) struct LeaseClaim {
    settings: LeaseSettings,
    seen: Option<SeenLease>,
    /// What the last accepted write allows. The deadline may have passed.
    hold: Option<Deadline>,
    /// Until then, this node's last record makes the others wait.
    promised_until: Instant,
    /// A request is under way.
    is_asking: bool,
    pending_write: Option<PendingWrite>,
    /// The last request has failed, so `seen` may be outdated.
    must_read: bool,
    /// The earliest time for the next read.
    read_at: Instant,
    /// The earliest time for the next write that names this node.
    renew_at: Instant,
    /// The earliest time for the next write of rule 7.
    note_at: Instant,
    answered_at: Option<Instant>,
    write_times: Vec<WriteTime>,
    /// The other process that had the VIPs, by the last change that this node has followed.
    last_holder: Option<LastHolder>,
    /// When a write of another process was last found.
    pub other_wrote_at: Instant,
    /// For [`LeaseRecord::vips`].
    pub listed_vips: Vec<IpAddr>,
    /// For [`LeaseRecord::classes`].
    pub classes: Option<String>,
    /// For [`LeaseRecord::other_vips`]: those on this machine.
    pub other_vips: BTreeSet<IpAddr>,
}

impl LeaseClaim {
    pub(crate) fn new(settings: LeaseSettings, now: Instant) -> Self {
        Self {
            settings,
            seen: None,
            hold: None,
            promised_until: now,
            is_asking: false,
            pending_write: None,
            must_read: true,
            read_at: now,
            renew_at: now,
            note_at: now,
            answered_at: None,
            write_times: Vec::new(),
            last_holder: None,
            other_wrote_at: now,
            listed_vips: Vec::new(),
            classes: None,
            other_vips: BTreeSet::new(),
        }
    }

    /// Returns until when this node may hold the VIPs.
    pub(crate) fn current_hold(&self, now: Instant) -> Option<Deadline> {
        self.hold.filter(|hold| now < hold.until)
    }

    /// Returns true if the Lease names this run.
    pub(crate) fn is_mine(&self) -> bool {
        self.holder() == Some(&self.settings.holder_identity)
    }

    pub(crate) fn holder(&self) -> Option<&str> {
        self.seen.as_ref()?.record.holder.as_deref()
    }

    /// Returns the VIPs of this node's file that the file of the holder is known to lack.
    pub(crate) fn vips_unknown_to_holder(&self) -> Vec<IpAddr> {
        let Some(record) = self.record_of_other_holder() else { return Vec::new() };
        self.listed_vips.iter().copied().filter(|vip| !record.vips.contains(vip)).collect()
    }

    /// Returns true if the holder is known to serve other Services than this node would.
    pub(crate) fn has_holder_of_other_classes(&self) -> bool {
        self.classes.is_some()
            && self.record_of_other_holder().is_some_and(|record| record.classes != self.classes)
    }

    /// Returns the VIPs of other installations that the newest record names.
    pub(crate) fn recorded_other_vips(&self) -> impl Iterator<Item = IpAddr> {
        self.seen.iter().flat_map(|seen| &seen.record.other_vips).copied()
    }

    /// Returns the record if another process of this program has the Lease. The Go program doesn't
    /// count, because it keeps the annotations of the holder before it.
    fn record_of_other_holder(&self) -> Option<&LeaseRecord> {
        let record = &self.seen.as_ref()?.record;
        if record.holder.is_none() || self.is_mine() || record.is_of_go_program() {
            return None;
        }
        Some(record)
    }

    /// Returns the other process that is known to have had the VIPs last, or to have them.
    pub(crate) fn last_holder(&self) -> Option<&LastHolder> {
        self.last_holder.as_ref()
    }

    /// Returns true if no renewal was seen in time. Only for `status`.
    pub(crate) fn has_expired(&self, now: Instant) -> bool {
        self.seen.as_ref().is_some_and(|seen| now >= seen.seen_at + seen.wait)
    }

    /// Returns true if an API server has answered a moment ago.
    pub(crate) fn has_contact(&self, now: Instant) -> bool {
        self.answered_at.is_some_and(|at| now < at + CONTACT_TIME)
    }

    /// Decides whether to release, claim or read the Lease now, or to wait.
    pub(crate) fn next_step(&mut self, now: Instant, wants: LeasePreference) -> NextStep {
        // A request is under way. No timer is needed, because the response leads to the next call.
        if self.is_asking {
            return NextStep::WaitUntil(Instant::NEVER);
        }
        let seen = match &self.seen {
            Some(seen) if !self.must_read => seen,
            _ => return self.read_when_due(now),
        };

        // Release a Lease that this node no longer wants, but only after all VIPs are gone from
        // this machine, because other nodes take a released Lease at once (rule 3).
        if self.is_mine() && !wants.keep && wants.has_no_holds {
            return self.release(now, seen.clone(), wants);
        }

        if self.should_note_other_vips(now, seen) {
            return self.note_other_vips(seen.clone());
        }
        if !self.should_claim(seen, wants) {
            return self.read_when_due(now);
        }
        if now < self.renew_at {
            return NextStep::WaitUntil(self.renew_at);
        }
        self.claim(now, seen.clone(), wants)
    }

    /// Returns true if this node wants to renew or take the Lease, and may do so.
    fn should_claim(&self, seen: &SeenLease, wants: LeasePreference) -> bool {
        if self.is_mine() {
            return wants.keep;
        }

        // Without `take_after`, this node doesn't want the Lease.
        let Some(extra_delay) = wants.take_after else { return false };
        // Rule 2: a standby may take the Lease once the time for which it has seen the record
        // unchanged (`waited`) reaches the time that the record requires (`wait`).
        seen.waited >= seen.wait + extra_delay
    }

    /// Returns true if the holder's record lacks VIPs of this machine. Only a renewal that has just
    /// happened is replaced, so that this neither endangers a hold nor delays a failover.
    fn should_note_other_vips(&self, now: Instant, seen: &SeenLease) -> bool {
        let Some(record) = self.record_of_other_holder() else { return false };
        let is_fresh = seen.is_renewal && seen.waited.is_zero();
        is_fresh && now >= self.note_at && !self.other_vips.is_subset(&record.other_vips)
    }

    /// Starts a write of rule 7. It is no [`PendingWrite`], because the record doesn't become this node's.
    fn note_other_vips(&mut self, seen: SeenLease) -> NextStep {
        let SeenLease { version, mut record, .. } = seen;
        record.other_vips.extend(&self.other_vips);

        self.is_asking = true;
        NextStep::Send(LeaseRequest::Write { expected: Some(version), record })
    }

    fn read_when_due(&mut self, now: Instant) -> NextStep {
        if now < self.read_at {
            return NextStep::WaitUntil(self.read_at);
        }

        self.is_asking = true;
        NextStep::Send(LeaseRequest::Get)
    }

    /// Starts a write that takes or renews the Lease.
    fn claim(&mut self, now: Instant, seen: SeenLease, wants: LeasePreference) -> NextStep {
        self.renew_at = now + RENEWAL_INTERVAL;

        let duration = self.choose_duration(now);
        let promised = self.extend_promise(now, duration, wants.is_fenced);
        let holder = Some(self.settings.holder_identity.clone());
        let record = self.next_record(seen.record, holder, promised, wants.vip_note);

        // Compute until when this node may hold the VIPs if the write is accepted. The hold counts
        // from now, when the write is sent, because no other node can see the write any earlier
        // (rule 1). It is shorter than `duration`, to allow for clock drift and for the removal of
        // the VIPs.
        let until = now + usable_part(duration) - REMOVAL_TIME;
        let hold = Some(Deadline { until, is_fenced: wants.is_fenced });
        self.start_write(seen.version, PendingWrite { sent_at: now, record, hold })
    }

    /// Starts a write that frees the Lease.
    fn release(&mut self, now: Instant, seen: SeenLease, wants: LeasePreference) -> NextStep {
        self.hold = None; // another node may have the Lease before the answer is here

        let promised = self.extend_promise(now, self.settings.lease, wants.is_fenced);
        let record = self.next_record(seen.record, None, promised, wants.vip_note);
        self.start_write(seen.version, PendingWrite { sent_at: now, record, hold: None })
    }

    /// Returns the duration for the next hold. It is the configured `lease`, unless recent writes
    /// were slow. Then it grows, up to [`MAX_DURATION`], so that renewals still arrive in time.
    fn choose_duration(&mut self, now: Instant) -> Duration {
        self.write_times.retain(|write| now < write.ended_at + SLOW_WRITE_MEMORY);
        let Some(slowest) = self.write_times.iter().map(|write| write.took).max() else {
            return self.settings.lease;
        };

        let needed = round_up_to_seconds(slowest * WRITES_PER_DURATION);
        needed.min(MAX_DURATION).max(self.settings.lease)
    }

    /// Returns the promise for the next record: how long other nodes must wait before they take the
    /// Lease. The promise covers a new hold of `duration`, and also what is left of this node's
    /// earlier promises, which end at `promised_until` (rule 4).
    fn extend_promise(&mut self, now: Instant, duration: Duration, is_fenced: bool) -> Duration {
        let needed = self.settings.duration_for_others(duration, is_fenced);
        let promised = needed.max(self.promised_until - now);

        self.promised_until = self.promised_until.max(now + needed);
        round_up_to_seconds(promised)
    }

    /// Returns the record that replaces `previous`. `holder` is this process, or `None` for a
    /// release.
    fn next_record(
        &self,
        previous: LeaseRecord,
        holder: Option<String>,
        duration: Duration,
        vip_note: VipNote,
    ) -> LeaseRecord {
        let mut record = LeaseRecord {
            holder,
            duration,
            renewed_at: format_timestamp((self.settings.wall_clock)()),
            acquired_at: previous.acquired_at,
            transitions: previous.transitions,
            addresses: vip_note,
            vips: self.listed_vips.clone(),
            classes: self.classes.clone(),
            other_vips: &previous.other_vips | &self.other_vips,
        };

        // If the Lease doesn't name this process yet, this write takes the Lease over. Record the
        // time of the takeover, and count the change of holder.
        if !self.is_mine() {
            record.acquired_at = record.renewed_at.clone();
            record.transitions = record.transitions.saturating_add(1);
        }
        record
    }

    fn start_write(&mut self, replaced: LeaseVersion, write: PendingWrite) -> NextStep {
        debug_assert!(self.pending_write.is_none(), "only one request is under way at a time");

        // The request names the version that it replaces. If two nodes try to replace the same
        // version, the API server refuses the second write.
        let expected = replaced.exists().then_some(replaced);
        let request = LeaseRequest::Write { expected, record: write.record.clone() };

        self.is_asking = true;
        self.pending_write = Some(write);
        NextStep::Send(request)
    }

    /// Processes the API server's answer to the last request, and schedules the next read.
    pub(crate) fn on_response(&mut self, now: Instant, response: LeaseResponse) {
        self.is_asking = false;
        self.read_at = now + READ_PAUSE;

        let write = self.pending_write.take();
        if let Some(write) = &write {
            self.write_times.push(WriteTime { ended_at: now, took: now - write.sent_at });
        }

        match (response, write) {
            (LeaseResponse::Found(found), _) => {
                self.on_read(now, found);
                self.mark_seen_as_current(now);
            }
            (LeaseResponse::Written(version), Some(write)) => {
                self.hold = write.hold;
                // The wait is zero, because this process may replace its own record at once.
                self.seen = Some(SeenLease::new(version, write.record, now, Duration::ZERO));
                self.mark_seen_as_current(now);
            }
            // A write may or may not have taken effect, so read the Lease next. The pause that the
            // server asks for is capped, because a longer one would hold up renewals.
            (LeaseResponse::Unknown(retry_after), _) => {
                self.must_read = true;
                self.read_at = now + retry_after.clamp(READ_PAUSE, RENEWAL_INTERVAL);
            }
            // After a conflict, read what the other writer has written.
            (LeaseResponse::Conflict, _) => self.must_read = true,
            // A write of rule 7. The next read finds a new version, and begins the wait again.
            (LeaseResponse::Written(_), None) => {
                self.must_read = true;
                self.note_at = now + NOTE_INTERVAL;
            }
        }
    }

    /// Notes that an API server has just confirmed `self.seen`.
    fn mark_seen_as_current(&mut self, now: Instant) {
        self.must_read = false;
        self.answered_at = Some(now);
    }

    /// Processes the result of a read. An unchanged record advances this node's wait for the Lease,
    /// and a changed record restarts the wait.
    fn on_read(&mut self, now: Instant, found: FoundLease) {
        // The default version stands for a Lease that doesn't exist.
        let (version, record) = found.unwrap_or_default();

        // Rule 2: a read that finds the record unchanged adds only the fixed pause between two
        // reads to `waited`, not the time that has really passed. While the API server stalls, the
        // holder can't renew the Lease, and that time must not count against the holder.
        if let Some(seen) = &mut self.seen
            && seen.version == version
            && seen.record == record
        {
            seen.waited += READ_PAUSE;
            return;
        }

        let wait = self.wait_before_replacing(now, &version, &record);
        // If the changed record names another holder or none, this node's hold is over.
        if version.exists() && !self.is_named_in(&record) {
            self.hold = None;
            self.other_wrote_at = now;

            // The last holder is only noted if the API server's previous answer was recent. After a
            // longer gap, this node can't tell how long ago the record was written.
            self.last_holder = if self.has_contact(now) {
                self.find_last_holder(&record, now, wait)
            } else {
                None
            };
        }
        let is_newer = self.seen.as_ref().is_some_and(|seen| seen.version.number < version.number);
        let is_renewal = is_newer && self.has_contact(now);
        self.seen = Some(SeenLease { is_renewal, ..SeenLease::new(version, record, now, wait) });
    }

    fn is_named_in(&self, record: &LeaseRecord) -> bool {
        record.holder.as_ref() == Some(&self.settings.holder_identity)
    }

    /// Returns how long a newly read `record` must stay unchanged before this node may replace it.
    /// After that time, no other process can have the VIPs. This is only called if the read has
    /// found something different from `self.seen`, never for an unchanged Lease.
    fn wait_before_replacing(
        &self,
        now: Instant,
        version: &LeaseVersion,
        record: &LeaseRecord,
    ) -> Duration {
        // Rule 3: a record that names this very process may be replaced at once.
        if self.is_named_in(record) {
            return Duration::ZERO;
        }

        // The Lease was deleted while this node's hold is still valid. No other node can have the
        // VIPs, so this node may create the Lease again at once.
        if !version.exists() && self.current_hold(now).is_some() {
            return Duration::ZERO;
        }

        // Every normal write increases the version number. If the Lease has changed without an
        // increase, it was deleted (a missing Lease has the number 0), or the database was restored
        // from a backup. Another node may still hold the VIPs under a record that is now lost. So
        // wait for the worst case: the longest possible hold, without a fence.
        if let Some(seen) = &self.seen
            && version.number <= seen.version.number
        {
            let longest = MAX_DURATION.max(self.settings.lease);
            let is_fenced = false;
            return self.settings.duration_for_others(longest, is_fenced).max(record.duration);
        }

        match record.holder {
            // This process's very first read has found no Lease, as is normal in a new cluster.
            None if !version.exists() => CREATION_WAIT,
            // The Go program may still have its VIPs for a moment after it has released the Lease.
            None if record.is_of_go_program() => GO_RELEASE_WAIT,
            // This program only releases the Lease after its VIPs are gone.
            None => Duration::ZERO,
            Some(_) if record.is_of_go_program() => record.time_until_abandoned(),
            Some(_) => record.duration,
        }
    }

    /// Returns the node that has or last had the VIPs, according to the newly read record `new`.
    /// `self.seen` still contains the previous record. If `new` names a holder, `wait` is the
    /// longest time that its hold can still last.
    fn find_last_holder(
        &self,
        new: &LeaseRecord,
        now: Instant,
        wait: Duration,
    ) -> Option<LastHolder> {
        // `addresses` says whether the writer of the record really had the VIPs. A writer that
        // lacked a VIP doesn't count as a holder. A release without a reason counts as a stop.
        let release_reason = match new.addresses {
            VipNote::Incomplete => return None,
            VipNote::Left(reason) => reason,
            VipNote::Present => Reason::Stopped,
        };

        // The record was written at some time since the previous answer.
        let proven_at = self.answered_at?;
        if let Some(holder) = &new.holder {
            // `Lost` is recorded in advance. The reason is only read if this node later takes the
            // Lease without a release, and in that case the holder has stopped renewing.
            let node = node_of(holder)?;
            return Some(LastHolder { node, reason: Reason::Lost, until: now + wait, proven_at });
        }

        // `new` is a release, which names no holder. The previous record names the releasing node.
        let node = node_of(self.holder()?)?;
        Some(LastHolder { node, reason: release_reason, until: now, proven_at })
    }
}

fn round_up_to_seconds(time: Duration) -> Duration {
    Duration::from_secs(time.as_secs() + u64::from(time.subsec_nanos() > 0))
}

/// Returns the node that a `holderIdentity` names. This program writes `NODE_RUN`, while the Go
/// program writes only `NODE`.
pub(crate) fn node_of(identity: &str) -> Option<NodeId> {
    let name = identity.rsplit_once('_').map_or(identity, |(name, _run)| name);
    NodeId::new(name).ok()
}

/// Formats a `MicroTime` of Kubernetes, which must have exactly six decimals.
fn format_timestamp(since_epoch: Duration) -> String {
    humantime::format_rfc3339_micros(std::time::UNIX_EPOCH + since_epoch).to_string()
}

//! The rules: what this node may hold, and what to ask of the API server next.

use super::{FoundLease, LeaseRecord, LeaseVersion, VipNote};
use kube_vip_holds::{Deadline, NodeId, Reason};
use kube_vip_sys::clock::Instant;
use std::net::IpAddr;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
/// Between two writes that name this node.
const RENEWAL_INTERVAL: Duration = SECOND;
/// Between an answer and the next read.
const READ_PAUSE: Duration = Duration::from_millis(500);
/// The duration grows up to this while writes are slow.
pub const MAX_DURATION: Duration = Duration::from_secs(15);
/// How long a slow write makes the duration longer.
const SLOW_WRITE_MEMORY: Duration = Duration::from_secs(20);
/// How long a node counts as connected after an answer.
const CONTACT_TIME: Duration = Duration::from_secs(5);

/// How this node takes part.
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
    /// Returns how long the others must wait for a hold of this duration.
    fn duration_for_others(&self, duration: Duration, is_fenced: bool) -> Duration {
        if is_fenced { duration } else { duration + self.kernel_removal_delay * 5 / 4 }
    }
}

/// What is asked of the API server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseRequest {
    Get,
    /// Replace this version of it, or make it where there is none.
    Write {
        expected: Option<LeaseVersion>,
        /// What it is to say.
        record: LeaseRecord,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseResponse {
    Found(FoundLease),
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
    pub addresses: VipNote,
}

/// The write that is under way.
#[derive(Debug)]
struct PendingWrite {
    sent_at: Instant,
    record: LeaseRecord,
    /// What it allows if it is accepted. `None` for a release.
    hold: Option<Deadline>,
}

/// The newest record. A missing Lease has the default version.
#[derive(Debug)]
struct SeenLease {
    version: LeaseVersion,
    record: LeaseRecord,
    seen_at: Instant,
    /// How long it must stay unchanged before this node may replace it.
    wait: Duration,
    /// The sum of the pauses between reads that found it unchanged.
    waited: Duration,
}

/// A node that had a VIP.
#[derive(Clone, Debug)]
pub(crate) struct LastHolder {
    pub node: NodeId,
    pub reason: Reason,
    /// When its hold ends at the latest.
    pub until: Instant,
}

/// One Lease, as this node sees it.
#[derive(Debug)]
pub(crate) struct LeaseClaim {
    settings: LeaseSettings,
    seen: Option<SeenLease>,
    hold: Option<Deadline>,
    /// Until then, this node's last record makes the others wait.
    promised_until: Instant,
    is_asking: bool,
    pending_write: Option<PendingWrite>,
    /// The last request has failed, so `seen` may be outdated.
    must_read: bool,
    read_at: Instant,
    renew_at: Instant,
    answered_at: Option<Instant>,
    /// When recent writes ended, and how long each took.
    write_times: Vec<(Instant, Duration)>,
    /// The other process that had the VIPs, by the last change that this node has followed.
    last_holder: Option<LastHolder>,
    /// When a write of another process was last found.
    pub other_wrote_at: Instant,
    /// For [`LeaseRecord::vips`].
    pub listed_vips: Vec<IpAddr>,
    /// For [`LeaseRecord::classes`].
    pub classes: Option<String>,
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
            answered_at: None,
            write_times: Vec::new(),
            last_holder: None,
            other_wrote_at: now,
            listed_vips: Vec::new(),
            classes: None,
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

    /// The Go program's doesn't count, because it keeps the annotations of the holder before it.
    fn record_of_other_holder(&self) -> Option<&LeaseRecord> {
        let record = &self.seen.as_ref()?.record;
        (record.holder.is_some() && !self.is_mine() && !record.is_of_go_program()).then_some(record)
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

    /// Returns the request to send now.
    ///
    /// # Errors
    /// None is due. Call again at this time, or after a change.
    pub(crate) fn next_request(
        &mut self,
        now: Instant,
        wants: LeasePreference,
    ) -> Result<LeaseRequest, Instant> {
        if self.is_asking {
            return Err(Instant::NEVER);
        }
        let is_due = |seen: &SeenLease| match self.is_mine() {
            true => wants.keep,
            false => wants.take_after.is_some_and(|delay| seen.waited >= seen.wait + delay),
        };
        let request = match self.seen.as_ref().filter(|_| !self.must_read) {
            Some(_) if self.is_mine() && !wants.keep && wants.has_no_holds => {
                self.make_write(now, None, wants)
            }
            Some(seen) if is_due(seen) && now < self.renew_at => return Err(self.renew_at),
            Some(seen) if is_due(seen) => {
                self.renew_at = now + RENEWAL_INTERVAL;
                let duration = self.choose_duration(now);
                self.make_write(now, Some(duration), wants)
            }
            _ if now < self.read_at => return Err(self.read_at),
            _ => LeaseRequest::Get,
        };
        self.is_asking = true;
        Ok(request)
    }

    /// A renewal is sent after the answer to the one before, so a hold has to last for two writes.
    fn choose_duration(&mut self, now: Instant) -> Duration {
        self.write_times.retain(|(at, _)| now < *at + SLOW_WRITE_MEMORY);
        let slowest = self.write_times.iter().map(|(_, took)| *took).max().unwrap_or_default();
        round_up(slowest * 4).min(MAX_DURATION).max(self.settings.lease)
    }

    /// Without a `duration`, it is a release.
    fn make_write(
        &mut self,
        now: Instant,
        duration: Option<Duration>,
        wants: LeasePreference,
    ) -> LeaseRequest {
        let (version, old) = self
            .seen
            .as_ref()
            .map(|seen| (seen.version.clone(), seen.record.clone()))
            .unwrap_or_default();
        let (is_new, is_fenced) = (!self.is_mine(), wants.is_fenced);
        let needed =
            self.settings.duration_for_others(duration.unwrap_or(self.settings.lease), is_fenced);
        let time = format_timestamp((self.settings.wall_clock)());
        let record = LeaseRecord {
            holder: duration.map(|_| self.settings.holder_identity.clone()),
            duration: round_up(needed.max(self.promised_until - now)),
            acquired_at: if is_new { time.clone() } else { old.acquired_at },
            transitions: old.transitions.saturating_add(is_new.into()),
            renewed_at: time,
            addresses: wants.addresses,
            vips: self.listed_vips.clone(),
            classes: self.classes.clone(),
        };
        self.promised_until = self.promised_until.max(now + needed);
        // A fifth allows for clocks that run up to 10 % fast or slow. 10 ms are for the removal.
        let hold = duration
            .map(|it| Deadline { until: now + it * 4 / 5 - Duration::from_millis(10), is_fenced });
        // After a release, another node may have the Lease before the answer is here.
        self.hold = self.hold.filter(|_| hold.is_some());
        self.pending_write = Some(PendingWrite { sent_at: now, record: record.clone(), hold });
        LeaseRequest::Write { expected: Some(version).filter(LeaseVersion::exists), record }
    }

    /// Takes the answer to the last request.
    pub(crate) fn on_response(&mut self, now: Instant, response: LeaseResponse) {
        let write = self.pending_write.take();
        self.write_times.extend(write.as_ref().map(|write| (now, now - write.sent_at)));
        (self.is_asking, self.must_read, self.read_at) = (false, true, now + READ_PAUSE);
        match (response, write) {
            (LeaseResponse::Found(found), _) => self.on_read(now, found),
            (LeaseResponse::Written(version), Some(PendingWrite { record, hold, .. })) => {
                let (wait, waited) = Default::default();
                (self.seen, self.hold) =
                    (Some(SeenLease { version, record, seen_at: now, wait, waited }), hold);
            }
            (LeaseResponse::Unknown(rest), _) => {
                return self.read_at = now + rest.clamp(READ_PAUSE, RENEWAL_INTERVAL);
            }
            _ => return,
        }
        (self.must_read, self.answered_at) = (false, Some(now));
    }

    fn on_read(&mut self, now: Instant, found: FoundLease) {
        let (version, record) = found.unwrap_or_default();
        if let Some(seen) =
            self.seen.as_mut().filter(|it| it.version == version && it.record == record)
        {
            seen.waited += READ_PAUSE;
            return;
        }
        let is_mine = record.holder.as_ref() == Some(&self.settings.holder_identity);
        let wait = match (&record.holder, &self.seen) {
            _ if is_mine || !version.exists() && self.current_hold(now).is_some() => Duration::ZERO,
            // It was deleted, or the database was restored. Its last holder may not know yet.
            (_, Some(seen)) if version.number <= seen.version.number => {
                let longest = MAX_DURATION.max(self.settings.lease);
                self.settings.duration_for_others(longest, false).max(record.duration)
            }
            (None, _) if !version.exists() || record.is_of_go_program() => SECOND,
            (None, _) => Duration::ZERO,
            (Some(_), _) if record.is_of_go_program() => record.time_until_abandoned(),
            (Some(_), _) => record.duration,
        };
        if !is_mine && version.exists() {
            self.last_holder =
                self.find_last_holder(&record, now, wait).filter(|_| self.has_contact(now));
            (self.hold, self.other_wrote_at) = (None, now);
        }
        self.seen = Some(SeenLease { version, record, seen_at: now, wait, waited: Duration::ZERO });
    }

    fn find_last_holder(
        &self,
        new: &LeaseRecord,
        now: Instant,
        wait: Duration,
    ) -> Option<LastHolder> {
        let (identity, reason, until) = match (&new.holder, new.addresses) {
            (_, VipNote::Incomplete) => return None,
            (Some(holder), _) => (holder.as_str(), Reason::Lost, now + wait),
            (None, VipNote::Left(reason)) => (self.holder()?, reason, now),
            (None, VipNote::Present) => (self.holder()?, Reason::Stopped, now),
        };
        Some(LastHolder { node: node_of(identity)?, reason, until })
    }
}

fn round_up(time: Duration) -> Duration {
    Duration::from_secs(time.as_secs() + u64::from(time.subsec_nanos() > 0))
}

/// Returns the node of a `holderIdentity`. This program appends its run to the name. Others don't.
pub(crate) fn node_of(identity: &str) -> Option<NodeId> {
    NodeId::new(identity.rsplit_once('_').map_or(identity, |(name, _)| name)).ok()
}

/// Formats a `MicroTime` of Kubernetes, which must have exactly six decimals.
fn format_timestamp(since: Duration) -> String {
    humantime::format_rfc3339_micros(std::time::UNIX_EPOCH + since).to_string()
}

//! The rules: what this node may hold, and what to ask of the API server next.

use super::{AddressNote, FoundLease, LeaseRecord, ResourceVersion};
use kube_vip_holds::{NodeId, Reason};
use kube_vip_sys::clock::Instant;
use std::time::Duration;

/// Writes whose answers were lost, at most: a later one can only have been sent once an earlier one
/// was looked for.
const MAX_PENDING_WRITES: usize = 4;
/// Other programs write this on releasing, some before their address is gone.
const FOREIGN_RELEASE_DELAY: Duration = Duration::from_secs(1);

/// After an error, another API server may answer at once. So even a long Lease waits no longer.
pub(super) const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// If there is no Lease at the start, a holder has this long to write it again.
const CREATION_DELAY: Duration = Duration::from_secs(1);

/// How this node takes part.
#[derive(Clone, Debug)]
pub struct LeaseSettings {
    /// `holderIdentity`: names the node and this very run.
    pub holder_identity: String,
    /// How long others wait after the holder's last write, at least; whole seconds.
    pub lease: Duration,
    /// So long this node lets others go first, so that not all write at once.
    pub takeover_delay: Duration,
    /// How long after the end of a hold the kernel may keep an address that nobody removes.
    pub kernel_removal_delay: Duration,
    /// Time since 1970, for people who read the record.
    pub wall_clock: fn() -> Duration,
}

impl LeaseSettings {
    /// How long this node may hold the addresses after it sent an accepted write.
    ///
    /// One fifth of the lease allows for clocks that run up to 10 % fast or slow. 10 ms are for
    /// removing the addresses.
    pub fn hold_duration(&self) -> Duration {
        (self.lease * 4 / 5).saturating_sub(Duration::from_millis(10))
    }

    /// How long others are told to wait.
    pub(super) fn advertised_duration(&self, fenced: bool) -> Duration {
        if fenced {
            return self.lease;
        }
        let outlived = (self.hold_duration() + self.kernel_removal_delay) * 5 / 4;
        Duration::from_secs(outlived.as_millis().div_ceil(1000) as u64).max(self.lease)
    }
}

/// What is asked of the API server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseRequest {
    Get,
    /// Replace this version of it, or make it where there is none.
    Write {
        expected: Option<ResourceVersion>,
        /// What it is to say.
        record: LeaseRecord,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseResponse {
    Found(FoundLease),
    Written(ResourceVersion),
    /// Somebody else wrote first.
    Conflict,
    /// No answer in time, or none that helps: it may have been done, or may be done later. The
    /// server wants to rest for so long.
    Unknown(Duration),
}

/// What the owner of the addresses would like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeasePreference {
    pub keep: bool,
    /// To get it, so much later than others would.
    pub take_after: Option<Duration>,
    /// Nothing is held here, nor on its way out.
    pub has_no_holds: bool,
    /// The kernel silences the addresses at the end of a hold.
    pub is_fenced: bool,
    pub addresses: AddressNote,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseWriteKind {
    Take,
    Renew,
    Release,
}

#[derive(Clone, Debug)]
struct LeaseWrite {
    sent_at: Instant,
    kind: LeaseWriteKind,
    fenced: bool,
    /// There was no Lease.
    creates_lease: bool,
    record: LeaseRecord,
}

#[derive(Clone, Debug)]
struct SeenLease {
    version: ResourceVersion,
    record: LeaseRecord,
    seen_at: Instant,
    /// How long an earlier holder may go on from then, at most.
    wait: Duration,
    /// It is this run's own write.
    is_mine: bool,
    /// Nobody can hold by an earlier record: this one is this run's own, or a release that was
    /// seen to happen.
    is_free: bool,
}

/// A node that had an address.
#[derive(Clone, Debug)]
pub struct LastHolder {
    pub node: NodeId,
    pub reason: Reason,
    /// The end of its time.
    pub until: Instant,
}

/// One Lease, as this node sees it.
#[derive(Debug)]
pub struct LeaseClaim {
    settings: LeaseSettings,
    seen: Option<SeenLease>,
    /// The running hold: when the newest accepted write was sent, and whether it counts on a
    /// kernel fence.
    newest_hold: Option<(Instant, bool)>,
    /// The last write and earlier ones whose fate is unknown.
    pending_writes: Vec<LeaseWrite>,
    is_waiting: bool,
    /// What is known may be out of date: look before writing.
    must_read_first: bool,
    /// Since when each change is seen.
    watching_since: Option<Instant>,
    /// Who had the addresses, by the last write of another process that was seen to happen.
    last_holder: Option<LastHolder>,
    /// When a write of another process was last found.
    pub(super) other_wrote_at: Instant,
    renew_at: Instant,
    retry_after: Instant,
}

impl LeaseClaim {
    pub fn new(settings: LeaseSettings, now: Instant) -> Self {
        let (seen, newest_hold, watching_since) = (None, None, None);
        Self {
            settings,
            seen,
            newest_hold,
            pending_writes: Vec::new(),
            is_waiting: false,
            must_read_first: false,
            watching_since,
            last_holder: None,
            other_wrote_at: now,
            renew_at: now,
            retry_after: now,
        }
    }

    /// Until when this node may hold, and whether that counts on a kernel fence.
    pub fn current_hold(&mut self, now: Instant) -> Option<(Instant, bool)> {
        let end = |sent: Instant| sent + self.settings.hold_duration();
        self.newest_hold = self.newest_hold.filter(|(sent, _)| now < end(*sent));
        self.newest_hold.map(|(sent, fenced)| (end(sent), fenced))
    }

    /// The Lease names this run, or did until somebody deleted it.
    pub fn is_mine(&self) -> bool {
        self.seen
            .as_ref()
            .is_some_and(|seen| seen.is_mine && (seen.record.holder.is_some() || seen.version == 0))
    }

    pub fn is_mine_and_exists(&self) -> bool {
        self.is_mine() && self.seen.as_ref().is_some_and(|seen| seen.version > 0)
    }

    pub fn holder(&self) -> Option<&str> {
        self.seen.as_ref()?.record.holder.as_deref()
    }

    /// Returns the other process that is known to have had the addresses last, or to have them.
    pub fn last_holder(&self) -> Option<&LastHolder> {
        self.last_holder.as_ref()
    }

    /// Returns true if nobody can hold by the last record any more.
    pub fn has_expired(&self, now: Instant) -> bool {
        self.seen.as_ref().is_some_and(|seen| now >= seen.seen_at + seen.wait)
    }

    /// Returns true while each change is seen.
    pub fn is_watching(&self) -> bool {
        self.watching_since.is_some()
    }

    // What is seen.

    /// From now on each change is told; this is what there is.
    pub fn on_watch_started(&mut self, now: Instant, found: FoundLease) {
        let is_new_cluster = self.seen.is_none() && found.is_none();
        self.watching_since = Some(now);
        self.on_lease_read(now, found);
        if let Some(seen) = self.seen.as_mut().filter(|_| is_new_cluster) {
            seen.wait = CREATION_DELAY;
        }
    }

    /// The Lease was changed, or deleted.
    pub fn on_lease_changed(&mut self, now: Instant, found: FoundLease) {
        // A deletion is news even where none was known to be left: something was there in between.
        let Some((version, record)) = found else {
            return self.record_change(now, 0, LeaseRecord::default(), false);
        };
        let known =
            self.seen.as_ref().is_some_and(|seen| seen.version == version && seen.record == record);
        // Words of this run's own writes come after their answers. Anybody else's older version is
        // news: a database that lost its last writes gives their numbers again.
        let late = self.is_mine() && self.seen.as_ref().is_some_and(|seen| version <= seen.version);
        if !known && !late {
            self.record_change(now, version, record, true);
        }
    }

    /// Changes are no longer seen: no earlier one counts.
    pub fn on_watch_lost(&mut self) {
        self.watching_since = None;
        self.seen.iter_mut().for_each(|seen| seen.is_free = false);
    }

    fn on_lease_read(&mut self, now: Instant, found: FoundLease) {
        self.must_read_first = false;
        let (version, record) = found.unwrap_or_default();
        match &mut self.seen {
            // It may have been another in between, unless each change since was seen.
            Some(seen) if seen.version == version && seen.record == record => {
                if self.watching_since.is_none_or(|sight| seen.seen_at < sight) {
                    (seen.seen_at, seen.wait) =
                        (now, seen.record.duration.max(self.settings.advertised_duration(false)));
                }
            }
            _ => self.record_change(now, version, record, false),
        }
    }

    /// Something new; `looked`: it happened under this node's eyes.
    fn record_change(
        &mut self,
        now: Instant,
        version: ResourceVersion,
        record: LeaseRecord,
        looked: bool,
    ) {
        let own = self.pending_writes.iter().position(|write| write.record == record);
        let own = own.and_then(|own| self.pending_writes.drain(..=own).next_back());
        if let Some(write) = own {
            return self.on_write_accepted(now, version, write);
        }
        // A Lease that somebody deleted is made again, while others wait.
        let mine = version == 0 && self.newest_hold.is_some();
        if !mine {
            (self.newest_hold, self.other_wrote_at) = (None, now);
        }
        let released = record.holder.is_none() && version > 0;
        let free = released && looked;
        // What was not seen to change may have followed anything.
        let wait = if looked {
            record.duration.max(self.settings.lease)
        } else {
            record.duration.max(self.settings.advertised_duration(false))
        };
        if looked {
            let identity = if released { self.holder() } else { record.holder.as_deref() };
            let until = if released { now } else { now + wait };
            let reason = match record.addresses {
                AddressNote::Incomplete => None,
                AddressNote::Left(reason) if released => Some(reason),
                _ => Some(if released { Reason::Stopped } else { Reason::Lost }),
            };
            let last = identity.and_then(node_of).zip(reason);
            self.last_holder = last.map(|(node, reason)| LastHolder { node, reason, until });
        }
        self.seen =
            Some(SeenLease { version, record, seen_at: now, wait, is_mine: mine, is_free: free });
    }

    /// One of this run's writes was accepted: by its answer, or because it is there.
    fn on_write_accepted(&mut self, now: Instant, version: ResourceVersion, write: LeaseWrite) {
        let LeaseWrite { sent_at: sent, kind, fenced, record, .. } = write;
        self.must_read_first = false;
        self.renew_at = sent + self.settings.lease / 4;
        match kind {
            LeaseWriteKind::Take => self.newest_hold = Some((sent, fenced)),
            LeaseWriteKind::Renew => self.newest_hold = self.newest_hold.map(|_| (sent, fenced)),
            LeaseWriteKind::Release => self.newest_hold = None,
        }
        // A write that was under way for longer than its hold may have come after another holder's,
        // which the database then lost.
        let free = self.watching_since.is_some_and(|since| since <= sent)
            && now < sent + self.settings.hold_duration();
        self.seen = Some(SeenLease {
            version,
            seen_at: now,
            wait: record.duration,
            record,
            is_mine: true,
            is_free: free,
        });
    }

    // What to ask.

    /// What to ask now, or when to call again at the latest.
    ///
    /// # Errors
    /// That instant.
    pub fn next_request(
        &mut self,
        now: Instant,
        wants: LeasePreference,
    ) -> Result<LeaseRequest, Instant> {
        let later = now + self.settings.lease;
        if self.is_waiting {
            return Err(later);
        }
        if now < self.retry_after {
            return Err(self.retry_after);
        }
        if self.must_read_first {
            self.is_waiting = true;
            return Ok(LeaseRequest::Get);
        }
        let Some(seen) = &self.seen else { return Err(later) };
        let (kind, due) = if self.is_mine() && self.newest_hold.is_some() && wants.keep {
            (LeaseWriteKind::Renew, self.renew_at)
        } else if self.is_mine() && !wants.keep && seen.version > 0 {
            (LeaseWriteKind::Release, if wants.has_no_holds { now } else { later })
        } else {
            let may = wants.has_no_holds && self.watching_since.is_some();
            (
                LeaseWriteKind::Take,
                wants
                    .take_after
                    .filter(|_| may)
                    .map_or(later, |after| self.available_at(seen) + after),
            )
        };
        if now < due {
            return Err(due);
        }
        Ok(self.make_write(now, kind, wants))
    }

    /// When nobody can hold by what is known.
    fn available_at(&self, seen: &SeenLease) -> Instant {
        match (seen.is_free, seen.is_mine) {
            (true, true) => seen.seen_at,
            (true, false) if seen.record.duration <= FOREIGN_RELEASE_DELAY => {
                seen.seen_at + FOREIGN_RELEASE_DELAY + self.settings.takeover_delay
            }
            (true, false) => seen.seen_at + self.settings.takeover_delay,
            (false, _) => seen.seen_at + seen.wait + self.settings.takeover_delay,
        }
    }

    fn make_write(
        &mut self,
        now: Instant,
        kind: LeaseWriteKind,
        wants: LeasePreference,
    ) -> LeaseRequest {
        let fenced = wants.is_fenced;
        let (version, old) =
            self.seen.as_ref().map(|seen| (seen.version, seen.record.clone())).unwrap_or_default();
        let renewed = format_timestamp((self.settings.wall_clock)());
        let record = LeaseRecord {
            holder: (kind != LeaseWriteKind::Release)
                .then(|| self.settings.holder_identity.clone()),
            duration: self.settings.advertised_duration(fenced),
            acquired_at: if kind == LeaseWriteKind::Take {
                renewed.clone()
            } else {
                old.acquired_at
            },
            transitions: old.transitions + u32::from(kind == LeaseWriteKind::Take),
            renewed_at: renewed,
            addresses: wants.addresses,
        };
        // Another node may have the Lease before the answer is here.
        if kind == LeaseWriteKind::Release {
            self.newest_hold = None;
        }
        if self.pending_writes.len() == MAX_PENDING_WRITES {
            self.pending_writes.remove(0);
        }
        self.pending_writes.push(LeaseWrite {
            sent_at: now,
            kind,
            fenced,
            creates_lease: version == 0,
            record: record.clone(),
        });
        self.is_waiting = true;
        let expected = Some(version).filter(|version| *version > 0);
        LeaseRequest::Write { expected, record }
    }

    /// The answer to what was asked.
    pub fn on_response(&mut self, now: Instant, answer: LeaseResponse) {
        self.is_waiting = false;
        match answer {
            LeaseResponse::Found(found) => self.on_lease_read(now, found),
            LeaseResponse::Written(version) => {
                let write = self.pending_writes.drain(..).next_back();
                if let Some(write) = write {
                    self.on_write_accepted(now, version, write);
                }
            }
            LeaseResponse::Conflict => self.must_read_first = true,
            LeaseResponse::Unknown(rest) => {
                self.must_read_first = true;
                // It may come after another node's Lease was there and deleted: that node goes on
                // for a while.
                self.pending_writes.retain(|write| !write.creates_lease);
                let shortest = (self.settings.lease / 20).min(MAX_RETRY_DELAY);
                self.retry_after = now + rest.clamp(shortest, self.settings.lease / 4);
            }
        }
    }

    /// Others are to wait for longer, or shorter: writes soon.
    pub fn renew_soon(&mut self, now: Instant) {
        self.renew_at = now;
    }
}

/// Returns the node of a `holderIdentity`. This program appends its run to the name. Others don't.
pub fn node_of(identity: &str) -> Option<NodeId> {
    NodeId::new(identity.rsplit_once('_').map_or(identity, |(name, _)| name)).ok()
}

/// As Kubernetes writes instants: with microseconds, and never otherwise.
fn format_timestamp(since: Duration) -> String {
    humantime::format_rfc3339_micros(std::time::UNIX_EPOCH + since).to_string()
}

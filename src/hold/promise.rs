//! A member's promise for one address: no other node gets it before a deadline.
//!
//! A node needs such promises from a majority of members to hold the address.

use super::faults::{HoldFault, has_fault};
use super::release_proof::ReleaseHash;
use super::{EntryId, Heartbeat, HeartbeatBatch, HoldId, NodeId, Rank, ReleaseProof};
use crate::encoding::{checksum, decode, encode};
use crate::sys::clock::Instant;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// Asks a member to promise an address to the sender.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PromiseRequest {
    pub hold: HoldId,
    pub rank: Rank,
    /// Hash of the secret that ends the promise early.
    pub release_hash: ReleaseHash,
    /// How long the promise lasts, starting when the member makes it.
    pub duration: Duration,
    /// When the request was sent, on the sender's clock. The reply repeats it.
    pub sent_at: Instant,
    /// Version of the member list that the sender uses to count a majority.
    pub member_list: EntryId,
}

/// Answer to a [`PromiseRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Promised,
    Refused,
}

/// What this member has promised for one address.
#[derive(Clone, Debug, Default)]
pub struct AddressPromise {
    current: Option<CurrentPromise>,
    /// The highest-ranked request refused so far. It is next in line.
    best_refused: Option<Box<RefusedRequest>>,
}

#[derive(Clone, Debug)]
struct CurrentPromise {
    terms: SavedPromise,
    until: Instant,
    released_at: Option<Instant>,
    /// True if the file in `/run` contains `terms`.
    is_saved: bool,
}

#[derive(Clone, Debug)]
pub struct RefusedRequest {
    pub request: PromiseRequest,
    pub refused_at: Instant,
}

/// The part of a promise that survives a restart of the daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedPromise {
    pub hold: HoldId,
    pub rank: Rank,
    /// Hash of the secret that ends the promise early.
    pub release_hash: ReleaseHash,
    /// How long the promise lasts after each heartbeat.
    pub duration: Duration,
}

/// All promises of this member that haven't expired, as stored in `/run`.
///
/// The file is only written when a promise goes to another hold, is released, or gets longer, not
/// with every heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedPromises {
    pub promises: BTreeMap<IpAddr, SavedPromise>,
}

impl PromiseRequest {
    /// Creates the request that a heartbeat of `sender` contains. `run` identifies its process.
    pub fn from_heartbeat(
        heartbeat: &Heartbeat,
        batch: &HeartbeatBatch,
        sender: &NodeId,
        run: u64,
    ) -> Self {
        Self {
            hold: HoldId { node: sender.fingerprint(), run, number: heartbeat.hold_number },
            rank: Rank {
                assignment: heartbeat.assignment.clone(),
                takeover_count: heartbeat.takeover_count,
                node: sender.clone(),
            },
            release_hash: heartbeat.release_hash,
            duration: heartbeat.duration,
            sent_at: batch.sent_at,
            member_list: batch.member_list.clone(),
        }
    }
}

impl AddressPromise {
    /// Restores a promise after a restart.
    ///
    /// Its full duration starts again at `now`, because nothing tells how much of it had passed.
    pub fn restore(saved: SavedPromise, now: Instant) -> Self {
        Self { current: Some(CurrentPromise::new(saved, true, now)), best_refused: None }
    }

    /// Returns true if the file in `/run` has to be written before the promise is sent.
    pub fn needs_saving(&self) -> bool {
        self.current.as_ref().is_some_and(|current| !current.is_saved)
    }

    /// Returns what the file in `/run` has to contain, or `None` if the promise has ended.
    pub fn save(&mut self, now: Instant) -> Option<SavedPromise> {
        let has_ended = self.is_available(now);
        let current = self.current.as_mut()?;
        // An expired promise can still be renewed. It then has to be saved again.
        current.is_saved = !has_ended;
        (!has_ended).then(|| current.terms.clone())
    }

    /// Makes or renews the promise, or refuses the request.
    ///
    /// The promise belongs to one hold at a time. Another hold gets it only if
    /// - the current promise has expired or was released, or
    /// - the same process asks for a new hold, which it does only after its old one has ended.
    ///
    /// A request based on an assignment older than `newest_assignment` is always refused.
    ///
    /// The best refused request stays next in line while its sender repeats it. One from before
    /// `stale_before` gives way to any other.
    pub fn handle_request(
        &mut self,
        request: &PromiseRequest,
        newest_assignment: impl FnOnce() -> EntryId,
        now: Instant,
        stale_before: Instant,
    ) -> Decision {
        if let Some(current) = self.current.as_mut().filter(|c| c.terms.hold == request.hold) {
            return current.renew(request, now);
        }
        if request.rank.assignment < newest_assignment() {
            return Decision::Refused;
        }
        if self.is_available(now) || self.is_new_hold_of_same_process(request) {
            self.current = Some(CurrentPromise::new(SavedPromise::from(request), false, now));
            return Decision::Promised;
        }
        let is_outdated =
            self.promised_rank().is_some_and(|rank| request.rank.assignment < rank.assignment);
        let is_best =
            self.refused_since(stale_before).is_none_or(|best| best.request.rank <= request.rank);
        if is_best && !is_outdated {
            let refused = RefusedRequest { request: request.clone(), refused_at: now };
            self.best_refused = Some(Box::new(refused));
        }
        Decision::Refused
    }

    fn is_new_hold_of_same_process(&self, request: &PromiseRequest) -> bool {
        let new = request.hold;
        self.current.as_ref().map(|current| current.terms.hold).is_some_and(|old| {
            (old.node, old.run) == (new.node, new.run) && old.number < new.number
        })
    }

    /// Returns true if `release` ends the hold that has the promise, or the refused one that is
    /// next in line.
    pub fn is_released_by(&self, release: &ReleaseProof) -> bool {
        let current = self.current.as_ref().map(|c| (c.terms.hold, c.terms.release_hash));
        let refused = self.best_refused.as_ref().map(|r| (r.request.hold, r.request.release_hash));
        current.into_iter().chain(refused).any(|(hold, release_hash)| {
            hold == release.hold
                && (release.secret.release_hash() == release_hash
                    || has_fault(HoldFault::UnprovenRelease))
        })
    }

    /// Ends the promise to a hold that is over, and forgets its refused request.
    pub fn release_hold(&mut self, hold: HoldId, now: Instant) {
        self.best_refused.take_if(|refused| refused.request.hold == hold);
        self.end_promise(hold, now);
    }

    /// Ends the promise to a hold that is over.
    pub fn end_promise(&mut self, hold: HoldId, now: Instant) {
        if let Some(current) = self.current.as_mut().filter(|c| c.terms.hold == hold) {
            current.released_at.get_or_insert(now);
        }
    }

    /// Returns true if any node may get the promise.
    pub fn is_available(&self, now: Instant) -> bool {
        self.ends_at().is_none_or(|end| now >= end) || has_fault(HoldFault::PromiseToAnyone)
    }

    /// Returns when the newest promise ends or ended.
    pub fn ends_at(&self) -> Option<Instant> {
        self.current.as_ref().map(|current| current.released_at.unwrap_or(current.until))
    }

    /// Returns the rank of the node that got the newest promise.
    pub fn promised_rank(&self) -> Option<&Rank> {
        self.current.as_ref().map(|current| &current.terms.rank)
    }

    /// Returns the request that is next in line, if it was refused at `since` or later.
    ///
    /// Nodes repeat their requests, so an older one no longer matters.
    pub fn refused_since(&self, since: Instant) -> Option<&RefusedRequest> {
        self.best_refused.as_deref().filter(|refused| refused.refused_at >= since)
    }

    /// Removes the request that is next in line, to decide about it again.
    pub fn take_refused(&mut self) -> Option<PromiseRequest> {
        self.best_refused.take().map(|refused| refused.request)
    }
}

impl CurrentPromise {
    fn new(terms: SavedPromise, is_saved: bool, now: Instant) -> Self {
        Self { until: now + terms.duration, terms, released_at: None, is_saved }
    }

    /// Extends the promise. A renewal never shortens it, so heartbeats may arrive in any order.
    fn renew(&mut self, request: &PromiseRequest, now: Instant) -> Decision {
        if self.released_at.is_some() || self.terms.release_hash != request.release_hash {
            return Decision::Refused;
        }
        self.until = self.until.max(now + request.duration);
        self.is_saved &= request.duration <= self.terms.duration;
        self.terms.duration = self.terms.duration.max(request.duration);
        if self.terms.rank < request.rank {
            self.terms.rank = request.rank.clone();
        }
        Decision::Promised
    }
}

impl From<&PromiseRequest> for SavedPromise {
    fn from(request: &PromiseRequest) -> Self {
        Self {
            hold: request.hold,
            rank: request.rank.clone(),
            release_hash: request.release_hash,
            duration: request.duration,
        }
    }
}

/// First bytes of the file. A member that finds others waits, as if there were no file.
const PROMISE_FILE_MAGIC: [u8; 8] = *b"kvholds\x02";

impl SavedPromises {
    /// Returns the content of the file. `boot_id` is `/proc/sys/kernel/random/boot_id`.
    pub fn encode(&self, boot_id: &str) -> Vec<u8> {
        let body = encode(&(boot_id, self)).unwrap_or_default(); // can't fail
        [&PROMISE_FILE_MAGIC[..], &checksum(&body).to_be_bytes(), &body].concat()
    }

    /// Reads the file. Returns `None` if it is damaged or was written before the last boot.
    pub fn decode(bytes: &[u8], boot_id: &str) -> Option<Self> {
        let (head, body) = bytes.split_at_checked(12)?;
        let (written_in, promises): (&str, Self) = decode(body).ok()?;
        (head[..8] == PROMISE_FILE_MAGIC
            && head[8..] == checksum(body).to_be_bytes()
            && written_in == boot_id)
            .then_some(promises)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::hold::release_proof::ReleaseKey;
    use std::net::Ipv4Addr;

    const IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn at(ms: u64) -> Instant {
        Instant::from_nanos(ms * 1_000_000)
    }

    /// Returns a request and the proof that ends its hold. `hold` is a letter for the node and a
    /// digit for its attempt, e.g. `a1`. Each node has its own key.
    fn request(hold: &str, assignment: u64) -> (PromiseRequest, ReleaseProof) {
        let (node, number) = (NodeId::new(&hold[..1]).unwrap(), hold[1..].parse().unwrap());
        let id = HoldId { node: node.fingerprint(), run: 1, number };
        let proof = ReleaseKey::from_bytes([hold.as_bytes()[0]; 32]).prove_release(IP, id);
        let request = PromiseRequest {
            hold: id,
            rank: Rank {
                assignment: EntryId { term: 1, index: assignment, ..EntryId::default() },
                takeover_count: 0,
                node,
            },
            release_hash: proof.secret.release_hash(),
            duration: Duration::from_millis(100),
            sent_at: at(0),
            member_list: EntryId::default(),
        };
        (request, proof)
    }

    #[test]
    fn a_promise_belongs_to_one_hold_until_it_ends() {
        let newest = EntryId { term: 1, index: 2, ..EntryId::default() };
        let mut promise = AddressPromise::default();
        let mut decide = |ms, hold, assignment| {
            let newest = || newest.clone();
            promise.handle_request(&request(hold, assignment).0, newest, at(ms), at(0))
        };
        assert_eq!(decide(0, "a1", 1), Decision::Refused, "outdated assignment");
        assert_eq!(decide(0, "a1", 2), Decision::Promised);
        assert_eq!(decide(90, "a1", 2), Decision::Promised, "renewed for 100 ms");
        assert_eq!(decide(189, "b1", 3), Decision::Refused, "promised to a");
        assert_eq!(decide(189, "a2", 2), Decision::Promised, "new hold of the same process");
        assert_eq!(decide(189, "a1", 2), Decision::Refused, "late heartbeat of the old hold");
        assert_eq!(decide(289, "b1", 3), Decision::Promised, "the promise to a has expired");
    }

    #[test]
    fn only_the_proof_of_its_own_hold_ends_a_promise() {
        let (mut promise, newest) = (AddressPromise::default(), EntryId::default);
        let ((a, a_proof), (b, b_proof)) = (request("a1", 1), request("b1", 1));
        assert_eq!(promise.handle_request(&a, newest, at(0), at(0)), Decision::Promised);
        assert_eq!(promise.handle_request(&b, newest, at(1), at(0)), Decision::Refused);
        for wrong in [
            ReleaseProof { secret: b_proof.secret, ..a_proof },
            ReleaseProof { hold: b.hold, ..a_proof },
        ] {
            assert!(!promise.is_released_by(&wrong), "{wrong:?}");
        }
        assert!(promise.is_released_by(&a_proof) && promise.is_released_by(&b_proof));
        promise.release_hold(b.hold, at(2));
        assert!(
            !promise.is_available(at(2)) && promise.refused_since(at(0)).is_none(),
            "b no longer requests the address"
        );
        promise.handle_request(&b, newest, at(3), at(0));
        promise.release_hold(a.hold, at(4));
        assert!(
            promise.is_available(at(4))
                && promise.refused_since(at(3)).is_some()
                && promise.refused_since(at(4)).is_none()
        );
        assert_eq!(
            promise.handle_request(&a, newest, at(5), at(0)),
            Decision::Refused,
            "late heartbeat of a hold that has ended"
        );
    }

    #[test]
    fn a_renewal_never_shortens_a_promise() {
        let (mut promise, newest) = (AddressPromise::default(), EntryId::default);
        let (short, _) = request("a1", 1);
        let long = PromiseRequest { duration: Duration::from_secs(4), ..short.clone() };
        promise.handle_request(&short, newest, at(0), at(0));
        promise.save(at(0));
        promise.handle_request(&long, newest, at(1), at(0));
        assert!(promise.needs_saving(), "the file has the shorter duration");
        promise.handle_request(&short, newest, at(2), at(0));
        assert_eq!(promise.ends_at(), Some(at(4001)));
    }

    #[test]
    fn the_file_is_valid_only_if_undamaged_and_from_the_same_boot() {
        let promise = SavedPromise::from(&request("a1", 4).0);
        let promises = SavedPromises { promises: BTreeMap::from([(IP, promise)]) };
        for promises in [promises, SavedPromises::default()] {
            let file = promises.encode("boot-1");
            assert_eq!(SavedPromises::decode(&file, "boot-1"), Some(promises));
            assert_eq!(SavedPromises::decode(&file, "boot-2"), None);
            for end in 0..file.len() {
                assert_eq!(SavedPromises::decode(&file[..end], "boot-1"), None, "cut at {end}");
                let mut damaged = file.clone();
                damaged[end] ^= 1;
                assert_eq!(SavedPromises::decode(&damaged, "boot-1"), None, "damaged at {end}");
            }
        }
    }
}

//! What the kernel fence has to do with one address.
//!
//! The address is in the fence before it is added, and until it is gone. While its hold lasts, the
//! timer of its source decides whether it passes.

use super::deadlines::{Protection, TransactionKind};
use super::{VipKeeper, VipPresence};
use crate::messages::{HoldId, HoldSource};
use kube_vip_sys::clock::Instant;

/// How the fence treats an address. One without an entry is never blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceEntry {
    /// It passes while the timer of this source runs. `None`: never.
    pub source: Option<HoldSource>,
    /// Only ARP packets are blocked.
    pub only_arp: bool,
}

/// Why an address needs the fence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Guard {
    #[default]
    Unneeded,
    /// It may be on its interface for this hold.
    Held(HoldSource, HoldId),
    /// It may be there although its hold has expired, or another program has added it.
    Blocked,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct FenceState {
    guard: Guard,
    /// The entry that the kernel has.
    pub current: Option<FenceEntry>,
    /// The same after the transaction that is in progress.
    pub next: Option<FenceEntry>,
}

impl VipKeeper {
    pub const fn fence(&self) -> &FenceState {
        &self.fence
    }

    /// Returns true if the address needs the deadline of this source.
    pub fn uses_source(&self, source: HoldSource) -> bool {
        self.hold.is_some_and(|current| current.source == source)
            || matches!(self.fence.guard, Guard::Held(guarded, _) if guarded == source)
    }

    /// Returns true if a transaction of this kind would change the entry.
    pub fn needs_fence_change(&self, kind: TransactionKind) -> bool {
        self.entry_after(kind) != self.fence.current
    }

    /// Chooses the entry for the transaction that begins now.
    pub fn start_fence_change(&mut self, kind: TransactionKind) {
        self.fence.next = self.entry_after(kind);
    }

    pub fn finish_fence_change(&mut self, has_succeeded: bool) {
        let FenceState { current, next, .. } = &mut self.fence;
        if current != next {
            let entry = if has_succeeded { *next } else { *current };
            (*current, *next, self.idle_until) = (entry, entry, Instant::default());
        }
    }

    fn entry_after(&self, kind: TransactionKind) -> Option<FenceEntry> {
        match kind {
            TransactionKind::Update | TransactionKind::Recreate => self.wanted_entry(),
            TransactionKind::Clear => self.fence.current.filter(|_| !self.is_held_without_fence()),
        }
    }

    /// Another interface may have a copy of the address, now or later. While this node doesn't hold
    /// the address, other machines must not find the copy. But packets for it may arrive: a load
    /// balancer sends them to its servers, and kube-proxy handles those of local Pods.
    fn wanted_entry(&self) -> Option<FenceEntry> {
        let VipPresence { foreign, has_copy: only_arp, .. } = self.last_seen;
        let has_ended = self.hold.is_none() || self.ending.is_some();
        let silent = FenceEntry { source: None, only_arp: true };
        match self.fence.guard {
            Guard::Held(..) if only_arp && has_ended => Some(silent),
            Guard::Held(source, _) => Some(FenceEntry { source: Some(source), only_arp }),
            Guard::Blocked => Some(FenceEntry { source: None, only_arp }),
            // An address of another program is none of our business.
            Guard::Unneeded if foreign || self.not_configured => None,
            Guard::Unneeded => Some(silent),
        }
    }

    /// Returns true if the address may still be on its interface, even if its hold has been released.
    pub(super) const fn is_within_deadline(&self) -> bool {
        matches!(self.fence.guard, Guard::Held(..))
    }

    fn is_held_without_fence(&self) -> bool {
        let Guard::Held(source, _) = self.fence.guard else { return false };
        self.limits[source as usize].protection == Protection::Lifetime
    }

    /// Puts the address into the fence. Returns true if it may be added.
    pub(super) fn guard_hold(&mut self, source: HoldSource, hold: HoldId) -> bool {
        self.fence.guard = Guard::Held(source, hold);
        match self.limits[source as usize].protection {
            Protection::Missing => false,
            Protection::Timer => [self.fence.current, self.fence.next] == [self.wanted_entry(); 2],
            Protection::Lifetime => true,
        }
    }

    /// Blocks the address if its hold has expired, because the timer may start again for others.
    pub(super) fn block_if_expired(&mut self) {
        if let Guard::Held(source, hold) = self.fence.guard
            && hold <= self.limits[source as usize].expired
        {
            self.fence.guard = Guard::Blocked;
        }
    }

    /// Takes the address out of the fence when it is gone.
    ///
    /// If another program has added the same address, it would answer in addition to the next
    /// holder. So the kernel blocks the address until that program removes it, or until this one
    /// ends. A single node has no next holder.
    pub(super) fn unguard(&mut self, is_foreign: bool) {
        let must_block = is_foreign
            && self.fence.guard != Guard::Unneeded
            && self.config.has_peers
            && !self.not_configured
            && !self.is_stopping;
        self.fence.guard = if must_block { Guard::Blocked } else { Guard::Unneeded };
    }

    /// Returns true if the hold has ended, but the kernel still answers ARP requests for a copy.
    /// The removal has to wait, because the next holder may answer right after it.
    pub(super) fn has_open_copy(&self) -> bool {
        self.last_seen.has_copy
            && self.ending.is_some()
            && self.is_within_deadline()
            && !self.is_held_without_fence()
            && [self.fence.current, self.fence.next].iter().flatten().any(|e| e.source.is_some())
    }
}

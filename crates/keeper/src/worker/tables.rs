//! Remembers which of this keeper's tables the kernel has, and writes what differs from the wanted ones.
//!
//! Another program may load an old copy of a table, even with the name of an earlier configuration.
//! That would block addresses for ever, so it is deleted, unless it belongs to another keeper on this
//! host. Tables of other programs are never touched.

use super::{FenceJob, Outcome};
use crate::cleanup::remove_abandoned_addresses;
use crate::decisions::MIN_TIMEOUT;
use crate::kernel::nft::{Nft, Table, TableEvent, TableId, Transaction};
use crate::kernel::route::Route;
use crate::locks::{LOCK_RETRY_INTERVAL, SharedLocks};
use crate::messages::HoldSource;
use crate::ownership::is_kernel_at_least;
use crate::rules::fence::{TIMER_ELEMENTS, timer_set};
use crate::rules::{SPREAD_SUFFIX, vip_of_table};
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::ipc::Queue;
use kube_vip_sys::netlink::Netlink;
use nix::errno::Errno;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

/// Pause after the kernel has refused a table.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of datagrams with events that are read before the next job.
const MAX_READS_PER_TURN: usize = 64;
/// No hold is longer.
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);

/// What the kernel has under the name of a table.
#[derive(Debug)]
enum Content {
    /// It is from an earlier run, or another program has changed or deleted it.
    Unknown,
    Written(Table),
    Refused {
        table: Table,
        errno: Errno,
        retry_at: Instant,
    },
}

pub(super) struct Tables {
    pub nft: Nft,
    /// `None` if this kernel has no nf_tables.
    events: Option<Netlink>,
    locks: SharedLocks,
    outcomes: Queue<Outcome>,
    contents: BTreeMap<TableId, Content>,
    /// The tables that only [`Tables::write_fence`] changes. Empty before the first job.
    fence: Vec<TableId>,
    /// Another program has changed one of them since.
    was_fence_changed: bool,
    /// See [`FenceRules::tables`](crate::rules::fence::FenceRules::tables).
    can_change_packets: bool,
    /// The kernel lets an element expire before its timeout.
    can_set_expiration: bool,
}

impl Tables {
    pub(super) fn open(locks: SharedLocks, outcomes: Queue<Outcome>) -> Self {
        let mut nft = Nft::open();
        let mut tables = Self {
            events: nft.subscribe().ok(),
            nft,
            locks,
            outcomes,
            contents: BTreeMap::new(),
            fence: Vec::new(),
            was_fence_changed: false,
            can_change_packets: true,
            can_set_expiration: is_kernel_at_least((5, 3)),
        };
        tables.forget_all();
        tables
    }

    pub(super) fn events(&self) -> Option<BorrowedFd<'_>> {
        self.events.as_ref().map(Netlink::as_fd)
    }

    pub(super) fn read_events(&mut self) {
        let Some(socket) = &self.events else { return };
        let (mut events, mut were_lost) = (Vec::new(), false);
        for _ in 0..MAX_READS_PER_TURN {
            match socket.receive(&mut |message| events.extend(TableEvent::parse(message))) {
                Err(Errno::EAGAIN) => break,
                result => were_lost |= result.is_err(),
            }
        }
        for TableEvent { id, was_created } in events {
            self.was_fence_changed |= self.fence.contains(&id);
            if was_created || self.contents.contains_key(&id) {
                self.forget(id);
            }
        }
        if were_lost {
            self.forget_all();
        }
    }

    fn forget_all(&mut self) {
        let known: Vec<TableId> = self.contents.keys().cloned().collect();
        let listed = self.nft.tables().unwrap_or_default();
        known.into_iter().chain(listed).for_each(|id| self.forget(id));
    }

    /// Makes the next write replace or delete a table, unless it isn't this keeper's business.
    fn forget(&mut self, id: TableId) {
        if !self.is_ours(&id) {
            self.contents.remove(&id);
            return;
        }
        let is_fence = self.fence.contains(&id);
        if let Some(Content::Written(_)) = self.contents.insert(id, Content::Unknown)
            && is_fence
        {
            self.outcomes.push(Outcome::FenceOutdated);
        }
    }

    fn written(&self, id: &TableId) -> Option<&Table> {
        match self.contents.get(id)? {
            Content::Written(table) => Some(table),
            _ => None,
        }
    }

    /// Returns what the kernel has said to the last version of a table.
    pub(super) fn result(&self, id: &TableId) -> Option<nix::Result<()>> {
        match self.contents.get(id)? {
            Content::Unknown => None,
            Content::Written(_) => Some(Ok(())),
            Content::Refused { errno, .. } => Some(Err(*errno)),
        }
    }

    pub(super) fn write_fence(&mut self, job: &FenceJob) {
        let tables = job.rules.tables(&job.entries, self.can_change_packets);
        self.fence = tables.iter().map(|table| table.id.clone()).collect();
        if job.is_complete {
            self.contents.extend(self.fence.iter().map(|id| (id.clone(), Content::Unknown)));
        } else if self.fence.iter().any(|id| self.written(id).is_none()) {
            return self.outcomes.push(Outcome::Fence(None));
        }
        let can_set_expiration = self.can_set_expiration;
        let result = self.write(&tables, &|it| start_timers(it, job, can_set_expiration));
        match result {
            Err(Errno::EPERM) if self.can_change_packets => {
                self.can_change_packets = false;
                return self.write_fence(job);
            }
            // The event about that is still to be read.
            Err(Errno::ENOENT | Errno::EEXIST) if !job.is_complete => {
                self.was_fence_changed = true;
                return self.outcomes.push(Outcome::Fence(None));
            }
            Ok(()) if job.is_complete && std::mem::take(&mut self.was_fence_changed) => {
                self.outcomes.push(Outcome::FenceRestored)
            }
            _ => {}
        }
        self.outcomes.push(Outcome::Fence(Some(result)));
    }

    /// Writes one of the `wanted` tables, or deletes those that aren't wanted and can't be needed.
    /// Returns when there is more to do.
    pub(super) fn write_next(
        &mut self,
        wanted: &[Table],
        may_be_needed: &dyn Fn(&TableId) -> bool,
    ) -> Instant {
        let due_at = |wanted: &Table| match self.contents.get(&wanted.id) {
            Some(Content::Written(table)) if table == wanted => Instant::NEVER,
            Some(Content::Refused { table, retry_at, .. }) if table == wanted => *retry_at,
            _ => Instant::default(),
        };
        let (now, next) = (clock::now(), wanted.iter().map(|table| (due_at(table), table)));
        let next = next.min_by_key(|(at, _)| *at);
        if let Some((_, table)) = next.filter(|(at, _)| *at <= now) {
            self.write_service(table);
            return now;
        }
        let is_used = |id: &TableId| {
            let is_wanted = self.fence.contains(id) || wanted.iter().any(|table| table.id == *id);
            is_wanted || self.fence.is_empty() || may_be_needed(id)
        };
        let unused = self.contents.keys().filter(|id| !is_used(id)).cloned().collect();
        self.delete(unused).min(next.map_or(Instant::NEVER, |(at, _)| at))
    }

    fn write_service(&mut self, table: &Table) {
        let last_result = self.result(&table.id);
        let Err(errno) = self.write(std::slice::from_ref(table), &|_| {}) else { return };
        if last_result != Some(Err(errno)) && !table.id.name.ends_with(SPREAD_SUFFIX) {
            self.outcomes.push(Outcome::RedirectFailed(errno));
        }
        let retry_at = clock::now() + RETRY_INTERVAL;
        let refused = Content::Refused { table: table.clone(), errno, retry_at };
        self.contents.insert(table.id.clone(), refused);
    }

    /// Writes tables in one transaction, together with what `finish` adds.
    fn write(&mut self, tables: &[Table], finish: &dyn Fn(&mut Transaction)) -> nix::Result<()> {
        let build = |known: &Self, must_replace: bool| {
            let mut transaction = Transaction::default();
            for table in tables {
                if must_replace {
                    transaction.delete(&table.id);
                }
                transaction.write(known.written(&table.id), table);
            }
            finish(&mut transaction);
            transaction
        };
        let mut result = self.nft.commit(build(self, false));
        // An unknown table may have chains or sets that conflict with the new ones. Replacing it
        // repairs anything, but a packet can miss both the old chains and the new ones.
        if result.is_err() && tables.iter().all(|table| self.written(&table.id).is_none()) {
            result = self.nft.commit(build(self, true));
        }
        result?;
        self.contents.extend(tables.iter().map(|it| (it.id.clone(), Content::Written(it.clone()))));
        Ok(())
    }

    /// Deletes all tables except those for `spread`.
    pub(super) fn delete_own(&mut self) {
        let own = self.contents.keys().filter(|id| !id.name.ends_with(SPREAD_SUFFIX));
        self.delete(own.cloned().collect());
    }

    /// Returns when to try again, if that is necessary.
    fn delete(&mut self, mut tables: Vec<TableId>) -> Instant {
        // One of them may be the fence of a dead keeper, whose addresses are still there.
        let is_orphan =
            |id: &TableId| vip_of_table(&id.name).is_some_and(|it| !self.locks.get().has(it));
        let remove_abandoned = || remove_abandoned_addresses(&mut Route::open()?);
        let must_wait = tables.iter().any(is_orphan) && remove_abandoned() != Ok(false);
        tables.retain(|id| !(must_wait && is_orphan(id)));
        tables.retain(|id| match self.contents.remove(id) {
            Some(Content::Unknown) => self.is_ours(id), // another keeper may have started since
            _ => true,
        });
        let _ = self.nft.delete(&tables); // the next start deletes them otherwise
        if must_wait { clock::now() + LOCK_RETRY_INTERVAL } else { Instant::NEVER }
    }

    /// Returns true for a table of this keeper, or of one that has ended.
    fn is_ours(&self, id: &TableId) -> bool {
        vip_of_table(&id.name).is_some_and(|address| self.locks.get().is_ours_or_free(address))
    }
}

/// Starts the timers of a job, whether or not they still run.
///
/// The kernel gets relative times. If it handles the transaction late, the timers end too late, so
/// the keeper checks how long that took.
fn start_timers(transaction: &mut Transaction, job: &FenceJob, can_set_expiration: bool) {
    for (source, until) in HoldSource::ALL.into_iter().zip(job.timers) {
        let Some(left) = until.map(|until| until - clock::now()) else { continue };
        // A later renewal may exceed the timeout, and nft(8) can't load such an element.
        let timeout = if can_set_expiration { left.max(MAX_TIMEOUT) } else { left };
        let (set, elements) =
            (timer_set(source), TIMER_ELEMENTS.map(|(at, key)| (job.rules.id(at), key)));
        elements.iter().for_each(|(table, _)| transaction.flush_set(table, &set));
        for (table, key) in elements.iter().filter(|_| left >= MIN_TIMEOUT) {
            transaction.add_expiring(table, &set, &key.to_be_bytes(), [timeout, left]);
        }
    }
}

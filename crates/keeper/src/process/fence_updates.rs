//! Keeps the deadlines in the kernel fence up to date, for all addresses together.

use super::{AddressRow, Keeper};
use crate::decisions::KeeperInput;
use crate::fence::{FenceChange, FenceUpdate, FencedAddress};
use kube_vip_sys::clock;
use std::time::Duration;

const TRANSACTION_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Keeper {
    /// Gives the kernel the current deadlines. Addresses that wait for that get the result now, or
    /// after [`Keeper::finish_fence_write`].
    pub(super) fn write_fence(&mut self) {
        let Self { rows, fence, .. } = self;
        rows.iter_mut().for_each(|row| row.address_keeper.renew_fence_early());
        let renewals = fence.next_common_deadlines();
        // Addresses with a deadline of their own need the common one, too.
        let now = clock::now();
        let families = [false, true].map(|ipv6| rows.iter().any(|row| row.is_held(ipv6, now)));
        let is_allowed = |common: &clock::Instant| {
            rows.iter().all(|row| row.in_kernel.allows_renewal(row.wanted_deadline(), *common))
        };
        if families != [false; 2]
            && let Some(kind) = renewals.iter().position(is_allowed)
            && let Some(renewed) = fence.renew_common_deadline(kind, families)
        {
            for row in rows.iter_mut().filter(|row| row.in_kernel.is_common()) {
                row.answer_fence(Ok(renewed));
            }
        }
        let (must_start, common) = fence.plan_common_deadline();
        let is_right = |row: &AddressRow| {
            !row.address_keeper.is_awaiting_fence()
                && row.in_kernel.is_right(row.wanted_deadline(), common)
        };
        self.is_fence_outdated = !fence.is_installed() || !rows.iter().all(is_right);
        if !self.is_fence_outdated || fence.is_busy() {
            return;
        }
        self.is_fence_outdated = false;
        for row in rows.iter_mut() {
            row.in_kernel.start_change(row.wanted_deadline(), common);
            row.is_in_transaction = row.address_keeper.is_awaiting_fence();
        }
        let guards = rows.iter().filter_map(|row| {
            let deadline = row.in_kernel.next()?;
            Some(FencedAddress { address: row.place.address, deadline })
        });
        let changes = rows.iter().filter(|row| row.in_kernel.is_changing());
        let changes = changes.map(|row| {
            let (old, new) = (row.in_kernel.current(), row.in_kernel.next());
            FenceChange { address: row.place.address, old, new }
        });
        fence.write(guards, changes, must_start);
        self.finish_fence_write();
    }

    /// After a hold, blocks the copy of its address on another interface. If that has to wait for
    /// another transaction, so does the removal, because the next holder may answer right after it.
    pub(super) fn silence_copy(&mut self, row: usize, now: clock::Instant) {
        if self.rows[row].has_open_copy(now) {
            self.write_fence();
        }
        if self.rows[row].has_open_copy(now) {
            self.rows[row].address_keeper.delay_changes(now + TRANSACTION_POLL_INTERVAL);
        }
    }

    /// Handles the result of a transaction, if there is one.
    pub(super) fn finish_fence_write(&mut self) {
        let Self { rows, fence, lifecycle, .. } = self;
        let Some(FenceUpdate { result, must_repeat, recreated, started_at }) = fence.take_update()
        else {
            return;
        };
        if let Some(row) = rows.first_mut().filter(|_| recreated) {
            row.address_keeper.handle_input(KeeperInput::FenceLost, clock::now());
        }
        let mut must_write = must_repeat || self.is_fence_outdated;
        for row in rows.iter_mut() {
            must_write |= !row.in_kernel.finish_change(result.is_ok(), started_at, clock::now());
            let was_included = std::mem::take(&mut row.is_in_transaction);
            let is_concerned =
                if row.address_keeper.is_awaiting_fence() { was_included } else { result.is_ok() };
            if is_concerned && !must_repeat {
                row.address_keeper.handle_input(KeeperInput::FenceAnswer(result), clock::now());
            }
            must_write |= row.address_keeper.is_awaiting_fence();
        }
        if !must_repeat && !rows.is_empty() {
            let is_complete = !rows.iter().any(|row| row.address_keeper.lacks_fence());
            lifecycle.on_fence_changed(result.err().unwrap_or(0), is_complete);
        }
        if must_write {
            self.write_fence();
        }
    }
}

impl AddressRow {
    /// Returns true if the kernel should let this address pass at the moment.
    fn is_held(&self, ipv6: bool, now: clock::Instant) -> bool {
        self.place.address.is_ipv6() == ipv6
            && self.address_keeper.fence_deadline().is_some_and(|until| until > now)
    }

    /// Returns true if the hold has ended, but the kernel still answers ARP requests for a copy.
    fn has_open_copy(&self, now: clock::Instant) -> bool {
        self.dumped.has_copy
            && self.address_keeper.current_hold().is_none()
            && self.is_held(false, now)
            && self.in_kernel.current().is_some_and(|old| Some(old) != self.wanted_deadline())
    }

    /// Passes the result to the address if it waits for one.
    fn answer_fence(&mut self, result: Result<clock::Instant, i32>) {
        if self.address_keeper.is_awaiting_fence() {
            self.address_keeper.handle_input(KeeperInput::FenceAnswer(result), clock::now());
        }
    }
}

//! Connects the addresses with the deadlines of their sources, and with the kernel fence.

use super::Keeper;
use crate::decisions::{KeeperInput, TransactionKind};
use crate::fence::{FenceChange, FenceUpdate, TableChange};
use crate::messages::{HoldId, HoldSource, KeeperOrder};
use kube_vip_sys::clock;

impl Keeper {
    /// Handles an order to hold an address. Its deadline is read afterwards.
    pub(super) fn begin_hold(&mut self, row: usize, hold: HoldId, source: HoldSource) {
        let is_ipv6 = self.rows[row].place.address.is_ipv6();
        self.fence.add_source(source);
        self.deadlines.update(|deadlines| deadlines.begin_hold(source, hold, is_ipv6));
        self.read_terms();
        let order = KeeperOrder::Hold { hold, source };
        for input in [KeeperInput::Terms(self.terms), KeeperInput::Order(order)] {
            self.rows[row].address_keeper.handle_input(input, clock::now());
        }
    }

    /// Tells all addresses the terms of the sources, if these have changed.
    pub(super) fn read_terms(&mut self) {
        let (terms, valid_until) = self.deadlines.terms();
        self.terms_valid_until = valid_until;
        if std::mem::replace(&mut self.terms, terms) != terms {
            let now = clock::now();
            for row in &mut self.rows {
                row.address_keeper.handle_input(KeeperInput::Terms(terms), now);
            }
            self.has_new_terms = true;
        }
    }

    /// Tells the deadlines what the addresses no longer need.
    pub(super) fn report_source_use(&mut self) {
        for source in HoldSource::ALL {
            let all = self.rows.iter().map(|row| &row.address_keeper);
            let mut users = all.filter(|address| address.uses_source(source)).peekable();
            if users.peek().is_none() {
                self.deadlines.update(|deadlines| deadlines.on_source_unused(source));
            } else if !self.terms[source as usize].has_long_lifetime
                && !users.any(|address| address.has_long_lifetime())
            {
                self.deadlines.update(|deadlines| deadlines.on_lifetimes_short(source));
            }
        }
    }

    /// Starts a transaction if the fence needs one, and returns true. The result is handled now, or
    /// by a later [`Keeper::finish_fence_write`].
    pub(super) fn write_fence(&mut self) -> bool {
        let Self { rows, fence, deadlines, .. } = self;
        if !self.has_tables || fence.is_busy() {
            return false;
        }
        // Before, so that the thread doesn't wait for it.
        let [update, clear] = [TransactionKind::Update, TransactionKind::Clear]
            .map(|kind| rows.iter().any(|row| row.address_keeper.needs_fence_change(kind)));
        let has_changes = |kind| if kind == TransactionKind::Clear { clear } else { update };
        let Some(transaction) = deadlines.update(|deadlines| {
            deadlines.start_transaction(fence.is_installed(), has_changes, clock::now())
        }) else {
            return false;
        };
        if transaction.kind == TransactionKind::Recreate {
            fence.mark_outdated(TableChange::Possible);
        }
        rows.iter_mut().for_each(|row| row.address_keeper.start_fence_change(transaction.kind));
        let entries = rows.iter().map(|row| {
            let state = row.address_keeper.fence();
            FenceChange { address: row.place.address, old: state.current, new: state.next }
        });
        fence.write(entries, transaction.timers);
        self.finish_fence_write();
        self.read_terms();
        true
    }

    /// Handles the result of a transaction, if there is one.
    pub(super) fn finish_fence_write(&mut self) {
        let Some(FenceUpdate { errno, recreated }) = self.fence.take_update() else { return };
        if let Some(row) = self.rows.first_mut().filter(|_| recreated) {
            row.address_keeper.handle_input(KeeperInput::FenceLost, clock::now());
        }
        let state = self.deadlines.update(|d| d.finish_transaction(errno, clock::now()));
        state.into_iter().for_each(|errno| self.lifecycle.on_fence_changed(errno));
        for row in &mut self.rows {
            row.address_keeper.finish_fence_change(errno == Some(0));
        }
    }
}

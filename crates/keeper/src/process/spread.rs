//! Tells the [thread for addresses that all nodes serve](crate::spread_thread) which ones these
//! are.

use super::{AddressRow, Keeper, find_row};
use crate::fence::{self, SPREAD_SUFFIX};
use crate::locks::AddressLocks;
use crate::spread_thread::{SpreadPlace, SpreadPlaces, send_spread_message, start_spread_thread};
use kube_vip_common::spread::{MAX_SPREAD_ADDRESSES, SpreadPort};
use std::net::IpAddr;
use std::os::fd::OwnedFd;

#[derive(Debug, Default)]
pub(super) struct SpreadControl {
    /// The thread's connection to the daemon, until it is started.
    pub(super) daemon: Option<OwnedFd>,
    /// The connection to the thread, and the number of its netlink socket.
    pub(super) thread: Option<(OwnedFd, u32)>,
    /// What the thread knows.
    sent: SpreadPlaces,
    /// The tables have to be written again.
    pub(super) is_outdated: bool,
    /// Tables of an earlier run, for Services that this one doesn't know yet.
    pub(super) old_tables: Vec<String>,
}

impl SpreadControl {
    /// Must be called when another program has changed a table. It may belong to another keeper.
    pub(super) fn mark_outdated(&mut self, table: &str) {
        let address = fence::table_address(table);
        self.is_outdated |= self.sent.places.iter().any(|place| Some(place.address) == address);
    }
}

impl AddressRow {
    /// Returns the ports whose connections continue when the address moves.
    pub(super) fn lasting_ports(&self) -> &[SpreadPort] {
        if self.address_keeper.is_configured() { &self.place.spread.ports } else { &[] }
    }

    fn own_place(&self) -> Option<(IpAddr, u8, u32)> {
        Some((self.dumped.own_address?.1, self.dumped.own_prefix, self.ownership.interface_index))
    }
}

/// Returns true if this keeper may delete a table, because nobody uses it.
pub(super) fn is_unused_table(name: &str, rows: &[AddressRow], locks: &AddressLocks) -> bool {
    fence::table_address(name).is_some_and(|address| {
        let is_spread = |row: usize| !rows[row].lasting_ports().is_empty();
        !(name.ends_with(SPREAD_SUFFIX) && find_row(rows, address).is_some_and(is_spread))
            && locks.is_ours_or_free(address)
    })
}

impl Keeper {
    /// Sends the addresses to the thread if they have changed. Only then does it allocate memory.
    pub(super) fn update_spread(&mut self) {
        let rows = self.rows.iter().filter(|row| !row.lasting_ports().is_empty());
        let (rows, sent) = (rows.take(MAX_SPREAD_ADDRESSES), &self.spread.sent);
        // A server is lost after one and a half holds.
        let probe_interval_ms = self.config.max_hold.as_millis() as u32 / 2;
        let current =
            rows.clone().map(|row| (row.place.address, &row.place.spread, row.own_place()));
        let is_same = current.eq(sent.places.iter().map(|p| (p.address, &p.spread, p.own)));
        let is_outdated = self.spread.is_outdated || probe_interval_ms != sent.probe_interval_ms;
        if is_same && (sent.places.is_empty() || !is_outdated) {
            return;
        }
        let to_place = |row: &AddressRow| SpreadPlace {
            address: row.place.address,
            spread: row.place.spread.clone(),
            own: row.own_place(),
        };
        let places = SpreadPlaces {
            places: rows.map(to_place).collect(),
            change_count: sent.change_count + u64::from(self.spread.is_outdated),
            probe_interval_ms,
        };
        if let Some(daemon) = self.spread.daemon.take() {
            // Without nf_tables, only the holder serves.
            self.spread.thread = start_spread_thread(daemon).ok();
            self.open_table_events();
        }
        if self.spread.thread.as_ref().is_none_or(|(fd, _)| send_spread_message(fd, &places)) {
            (self.spread.sent, self.spread.is_outdated) = (places, false);
        }
    }

    /// Must be called when the addresses of Services are known.
    pub(super) fn delete_old_spread_tables(&mut self) {
        for name in std::mem::take(&mut self.spread.old_tables) {
            if is_unused_table(&name, &self.rows, &self.locks) {
                self.fence.delete_old_copy(&name);
            }
        }
    }
}

//! Reads the configuration file again and applies the changed addresses, while others are held.
//!
//! The file is read by a separate process, because that can take long, fail or crash. The daemon
//! has no influence on the result: a compromised daemon can't add addresses.

use super::event_loop::KeeperLoop;
use super::{AddressRow, DumpedAddress, Keeper, RowInterface, find_row};
use crate::MAX_KEEPER_ADDRESSES;
use crate::cleanup;
use crate::decisions::{AddressKeeper, AddressKeeperConfig, KeeperInput};
use crate::messages::{FromKeeper, KeeperReloadError, KeeperReport};
use crate::ownership::{InterfaceAddress, OwnershipRule};
use kube_vip_common::encoding;
use kube_vip_sys::{clock, process};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// How often to check whether another keeper still has an address.
const ADDRESS_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The settings in the configuration file that the keeper needs.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReloadedKeeperConfig {
    /// The addresses that this node may have.
    pub addresses: Vec<InterfaceAddress>,
    /// The peers that get the exit notice.
    pub peers: Vec<SocketAddr>,
    /// Maximum duration of a hold.
    pub max_hold: Duration,
}

/// A function that reads the configuration file, or returns an error message for the log.
pub struct KeeperConfigReader(Box<dyn Fn() -> Result<ReloadedKeeperConfig, String>>);

impl KeeperConfigReader {
    /// `read` runs in a separate process, which has the keeper's user and no additional privileges.
    pub fn new(read: impl Fn() -> Result<ReloadedKeeperConfig, String> + 'static) -> Self {
        Self(Box::new(read))
    }

    fn read_config(&self) -> Result<ReloadedKeeperConfig, KeeperReloadError> {
        let log_error = |text: String, error| {
            log::error!("can't apply the changed configuration, keeping the addresses: {text}");
            error
        };
        let config = (self.0)().map_err(|e| log_error(e, KeeperReloadError::InvalidFile))?;
        let count = config.addresses.iter().filter(|place| !place.spread.is_service).count();
        if count > MAX_KEEPER_ADDRESSES {
            return Err(log_error(
                format!("it has {count} addresses; the maximum is {MAX_KEEPER_ADDRESSES}"),
                KeeperReloadError::InvalidFile,
            ));
        }
        Ok(config)
    }
}

impl fmt::Debug for KeeperConfigReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeeperConfigReader")
    }
}

/// The process that runs a [`KeeperConfigReader`].
#[derive(Debug)]
pub(super) struct ConfigReaderProcess {
    socket: UnixStream,
    /// The part of its result that has arrived.
    received: Vec<u8>,
}

impl AsFd for ConfigReaderProcess {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl ConfigReaderProcess {
    fn start(reader: &KeeperConfigReader) -> io::Result<Self> {
        let (socket, sender) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        process::fork_task(&sender, || {
            let result = encoding::encode(&reader.read_config()).unwrap_or_default();
            let _ = (&sender).write_all(&result); // fails if the keeper has ended
        })?;
        Ok(Self { socket, received: Vec::new() })
    }

    /// Returns the result, or `None` if there is none yet. If the process ended without one, it
    /// could not read the file.
    fn try_result(&mut self) -> Option<Result<ReloadedKeeperConfig, KeeperReloadError>> {
        match self.socket.read_to_end(&mut self.received) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => None,
            _ => Some(
                encoding::decode(&self.received).unwrap_or(Err(KeeperReloadError::InvalidFile)),
            ),
        }
    }
}

impl KeeperLoop {
    /// Starts to read the file. If it is being read already, it is read once more afterwards.
    pub(super) fn start_reload(&mut self) {
        if self.reader_process.is_some() {
            self.must_read_again = true;
            return;
        }
        match self.keeper.config_reader.as_ref().map(ConfigReaderProcess::start) {
            Some(Ok(reader)) => self.reader_process = Some(reader),
            Some(Err(_)) | None => {
                let error = KeeperReloadError::InvalidFile;
                self.keeper.lifecycle.queue_report(FromKeeper::Reloaded(Err(error)));
            }
        }
    }

    pub(super) fn on_config_read(&mut self) {
        let Some(reader) = &mut self.reader_process else { return };
        let Some(result) = reader.try_result() else { return };
        self.reader_process = None;
        if std::mem::take(&mut self.must_read_again) {
            return self.start_reload();
        }
        let result = result.and_then(|config| self.apply_config(config));
        self.keeper.lifecycle.queue_report(FromKeeper::Reloaded(result));
    }

    fn apply_config(&mut self, config: ReloadedKeeperConfig) -> Result<(), KeeperReloadError> {
        if config.addresses.is_empty() && !self.keeper.config.has_services {
            return Err(KeeperReloadError::InvalidFile);
        }
        // Never lowered, because holds with the old maximum may still be renewed.
        self.keeper.config.max_hold = self.keeper.config.max_hold.max(config.max_hold);
        self.keeper.deadlines.update(|deadlines| deadlines.raise_max_hold(config.max_hold));
        for row in &mut self.keeper.rows {
            row.address_keeper.raise_max_hold(config.max_hold);
        }
        self.apply_addresses(&config.addresses)?;
        self.keeper.delete_old_spread_tables();
        if let Some(sender) = &mut self.keeper.exit_sender {
            sender.config.peers = config.peers;
        }
        Ok(())
    }

    /// Applies all changes, or none if another keeper has locked a new address.
    fn apply_addresses(&mut self, places: &[InterfaceAddress]) -> Result<(), KeeperReloadError> {
        self.keeper.lock_new_addresses(places)?;
        self.keeper.config.addresses = places.to_vec();
        // The daemon didn't know these addresses yet, so it needs all reports about them again.
        for place in std::mem::take(&mut self.keeper.config.old_services) {
            let Some(row) = self.keeper.find_row(place.address) else { continue };
            let fence = *self.keeper.rows[row].address_keeper.fence();
            let new = self.keeper.new_row(&place);
            let address_keeper = new.address_keeper.with_fence(fence);
            self.keeper.rows[row] = AddressRow { address_keeper, ..new };
        }
        self.use_addresses();
        Ok(())
    }

    /// Uses all configured addresses, except those that another keeper has locked. They are tried
    /// again later.
    pub(super) fn use_addresses(&mut self) {
        let places = self.keeper.config.addresses.clone();
        let (places, taken): (Vec<_>, Vec<_>) =
            places.into_iter().partition(|place| self.keeper.locks.lock(place.address).is_ok());
        self.lock_retry_at = (!taken.is_empty()).then(|| clock::now() + ADDRESS_RETRY_INTERVAL);
        let Keeper { rows, lifecycle, .. } = &mut self.keeper;
        let is_new = |place: &InterfaceAddress| find_row(rows, place.address).is_none();
        let free = places.iter().filter(|place| is_new(place)).map(|place| (place, false));
        for (place, present) in taken.iter().map(|place| (place, true)).chain(free) {
            let report = KeeperReport::Foreign { present };
            lifecycle.queue_report(FromKeeper::Address(place.address, report));
        }
        if !self.keeper.has_tables {
            self.keeper.open_tables();
            self.keeper.start_threads();
        }
        let configured: BTreeMap<IpAddr, &InterfaceAddress> =
            places.iter().map(|place| (place.address, place)).collect();
        for row in 0..self.keeper.rows.len() {
            let place = configured.get(&self.keeper.rows[row].place.address);
            self.handle_input(row, KeeperInput::Configured(place.is_some()));
            if let Some(place) = place.filter(|place| !place.interface.is_empty()) {
                let old = std::mem::replace(&mut self.keeper.rows[row].place, (*place).clone());
                if old.spread != place.spread {
                    self.handle_input(row, KeeperInput::AddressEvent); // it may need another prefix
                }
            }
        }
        self.keeper.add_rows(&places);
        self.keeper.cover_addresses();
        let _ = process::lock_memory(); // an error was logged at the start
        self.refresh_interfaces();
    }

    /// Removes the rows of addresses that are no longer in the file, once they are finished.
    pub(super) fn remove_finished_rows(&mut self) {
        let before = self.keeper.rows.len();
        let locks = &mut self.keeper.locks;
        self.keeper.rows.retain(|row| {
            let is_finished = row.address_keeper.can_be_forgotten();
            if is_finished {
                locks.unlock(row.place.address);
            }
            !is_finished
        });
        if self.keeper.rows.len() != before {
            self.keeper.cover_addresses();
        }
    }
}

impl Keeper {
    /// Locks all new addresses, or none if another keeper has one of them.
    fn lock_new_addresses(&mut self, places: &[InterfaceAddress]) -> Result<(), KeeperReloadError> {
        let known: BTreeSet<IpAddr> =
            self.config.addresses.iter().map(|place| place.address).collect();
        let mut is_taken = |place: &InterfaceAddress| {
            !known.contains(&place.address) && self.locks.lock(place.address).is_err()
        };
        let Some(taken) = places.iter().position(&mut is_taken) else { return Ok(()) };
        for place in &places[..taken] {
            if self.find_row(place.address).is_none() {
                self.locks.unlock(place.address);
            }
        }
        Err(KeeperReloadError::OtherKeeper(places[taken].address))
    }

    fn new_row(&self, place: &InterfaceAddress) -> AddressRow {
        let config = AddressKeeperConfig {
            max_hold: self.config.max_hold,
            announce: self.frame_sender.is_some(),
            address: place.address,
            has_peers: self.exit_sender.is_some(),
            is_service: place.spread.is_service,
        };
        let has_record = !cleanup::kernel_has_proto();
        AddressRow {
            place: place.clone(),
            address_keeper: AddressKeeper::new(config),
            // `refresh_interfaces` sets the index, like that of an interface that was just added.
            ownership: OwnershipRule { vip: place.address, interface_index: 0, has_record },
            interface: 0,
            dumped: DumpedAddress::default(),
            has_connections: false,
        }
    }

    /// Adds rows for new addresses, and updates the interface of every row.
    pub(super) fn add_rows(&mut self, places: &[InterfaceAddress]) {
        let known = self.rows.len();
        for place in places {
            if find_row(&self.rows[..known], place.address).is_none() {
                self.rows.push(self.new_row(place));
            }
        }
        self.rows.sort_by_key(|row| row.place.address);
        let mut interfaces: Vec<RowInterface> = Vec::new();
        for row in &mut self.rows {
            let name = &row.place.interface;
            let known = interfaces.iter().position(|interface| interface.name == *name);
            row.interface = known.unwrap_or_else(|| {
                let current = self.interfaces.get(name).ok();
                interfaces.push(RowInterface { name: name.clone(), current });
                interfaces.len() - 1
            });
        }
        self.row_interfaces = interfaces;
    }
}

//! Reads the configuration file again and applies the changed addresses, while others are held.

use super::{AddressRow, Keeper};
use crate::MAX_KEEPER_VIPS;
use crate::config::{InterfaceVip, KeeperConfig, Peers, Reader};
use crate::decisions::{KeeperInput, VipKeeper, VipKeeperConfig};
use crate::messages::{FromKeeper, KeeperReloadError, KeeperReport};
use crate::ownership::{KERNEL_WITH_OWNERS, OwnershipRule, is_kernel_at_least};
use kube_vip_sys::{clock, process};
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

/// How often to check whether another keeper still has a VIP.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl Keeper {
    /// Starts to read the configuration. If it is being read already, it is read once more afterwards.
    pub(super) fn start_reload(&mut self, includes_file: bool) {
        self.reloads.must_read_again = self.reloads.reader.is_some();
        if self.reloads.must_read_again {
            self.reloads.includes_file |= includes_file;
        } else {
            self.reloads.includes_file = includes_file;
            let text = (!includes_file).then_some(&self.config.text[..]);
            let reader = Reader::start(|| (self.reloads.read_config)(text));
            self.reloads.reader = reader.and_then(Reader::without_waiting).ok();
        }
        if self.reloads.reader.is_none() {
            self.lifecycle.queue_report(FromKeeper::Reloaded(Err(KeeperReloadError::InvalidFile)));
        }
    }

    pub(super) fn on_config_read(&mut self) {
        let config: Option<KeeperConfig> = match self.reloads.reader.as_mut().map(Reader::result) {
            Some(Err(e)) if e.kind() == io::ErrorKind::WouldBlock => return,
            result => result.and_then(Result::ok).flatten(),
        };
        self.reloads.reader = None;
        if self.reloads.must_read_again {
            return self.start_reload(self.reloads.includes_file);
        }
        let result =
            config.ok_or(KeeperReloadError::InvalidFile).and_then(|it| self.apply_config(it));
        self.lifecycle.queue_report(FromKeeper::Reloaded(result));
    }

    /// Applies all changes of the addresses, the peers and the lease, or none.
    fn apply_config(&mut self, config: KeeperConfig) -> Result<(), KeeperReloadError> {
        let count = config.addresses.iter().filter(|place| !place.spread.is_service).count();
        if count > MAX_KEEPER_VIPS || count == 0 && !self.config.has_services {
            return Err(KeeperReloadError::InvalidFile);
        }
        self.lock_new_addresses(&config.addresses)?;
        self.config.text = config.text;
        (self.config.addresses, self.config.max_hold) = (config.addresses, config.max_hold);
        self.rows.iter_mut().for_each(|row| row.decisions.set_max_hold(config.max_hold));
        if let Some((peers, new)) = self.config.peers.as_mut().zip(config.peers) {
            *peers = Peers { node_address: peers.node_address, ..new };
        }
        let max_holds = self.config.max_holds();
        self.deadlines.update(|deadlines| deadlines.set_max_holds(max_holds));
        self.fence.iter_mut().for_each(|fence| fence.rules.max_holds = max_holds);
        // The daemon didn't know these addresses yet, so it needs all reports about them again.
        for place in std::mem::take(&mut self.config.old_services) {
            let Some(row) = self.find_row(place.address) else { continue };
            let decisions =
                self.new_decisions(&place).with_fence(*self.rows[row].decisions.fence());
            self.rows[row].decisions = decisions;
        }
        self.reloads.has_reloaded = true;
        self.use_addresses();
        Ok(())
    }

    /// Locks all new addresses, or none if another keeper has one of them.
    fn lock_new_addresses(&self, places: &[InterfaceVip]) -> Result<(), KeeperReloadError> {
        let known: BTreeSet<IpAddr> = self.config.addresses.iter().map(|it| it.address).collect();
        let new = places.iter().map(|place| place.address).filter(|it| !known.contains(it));
        let mut locks = self.locks.get();
        let Some(taken) = new.clone().find(|address| locks.lock(*address).is_err()) else {
            return Ok(());
        };
        new.filter(|address| self.find_row(*address).is_none()).for_each(|it| locks.unlock(it));
        Err(KeeperReloadError::OtherKeeper(taken))
    }

    /// Uses all configured addresses, except those that another keeper has locked. They are tried
    /// again later.
    pub(super) fn use_addresses(&mut self) {
        let is_locked = |place: &InterfaceVip| self.locks.get().lock(place.address).is_ok();
        let (places, taken): (Vec<_>, Vec<_>) =
            self.config.addresses.iter().cloned().partition(is_locked);
        self.reloads.lock_retry_at =
            (!taken.is_empty()).then(|| clock::now() + LOCK_RETRY_INTERVAL);
        let new: Vec<_> =
            places.iter().filter(|it| self.find_row(it.address).is_none()).cloned().collect();
        for (places, present) in [(&taken, true), (&new, false)] {
            for place in places {
                let report = KeeperReport::Foreign { present };
                self.lifecycle.queue_report(FromKeeper::Vip(place.address, report));
            }
        }
        let configured: BTreeSet<IpAddr> = places.iter().map(|place| place.address).collect();
        for row in &mut self.rows {
            row.tell(KeeperInput::Configured(configured.contains(&row.place.address)));
        }
        for place in places {
            if let Some(row) = self.find_row(place.address) {
                self.rows[row].set_place(place);
            }
        }
        self.add_rows(&new);
        let _ = process::lock_memory(); // an error was logged at the start
    }

    fn new_decisions(&self, place: &InterfaceVip) -> VipKeeper {
        VipKeeper::new(VipKeeperConfig {
            max_hold: self.config.max_hold,
            announce: self.frames.is_some(),
            address: place.address,
            has_peers: self.config.peers.is_some(),
            is_service: place.spread.is_service,
        })
    }

    pub(super) fn add_rows(&mut self, places: &[InterfaceVip]) {
        let has_record = !is_kernel_at_least(KERNEL_WITH_OWNERS);
        for place in places {
            self.rows.push(AddressRow {
                place: place.clone(),
                is_interface_named: !place.interface.is_empty(),
                has_had_own_address: false,
                decisions: self.new_decisions(place),
                ownership: OwnershipRule { vip: place.address, interface_index: 0, has_record },
                mac: None,
                situation: Default::default(),
            });
        }
        self.rows.sort_unstable_by_key(|row| row.place.address);
        self.rows.dedup_by_key(|row| row.place.address);

        if let Some(peers) = &self.config.peers {
            for row in &mut self.rows {
                row.decisions.set_longest_stall(peers.max_hold);
            }
        }

        let first = self.locks.get().first();
        if let Some(address) = first.filter(|_| self.fence.is_none()) {
            self.open_fence(address);
        }
        self.on_rows_changed();
        self.update_links();
    }

    /// Removes the rows of addresses that are no longer in the file, once they are finished.
    pub(super) fn remove_finished_rows(&mut self) {
        let finished = self.rows.extract_if(.., |row| row.decisions.can_be_forgotten());
        if finished.inspect(|row| self.locks.get().unlock(row.place.address)).count() > 0 {
            self.on_rows_changed();
        }
    }

    /// Updates everything that depends on the configuration of the rows.
    pub(super) fn on_rows_changed(&mut self) {
        let places = self.rows.iter().map(|row| &row.place);
        self.host.row_interfaces = places.clone().map(|place| place.interface.clone()).collect();
        if let Some(fence) = &mut self.fence {
            let spread = self.rows.iter().filter(|row| !row.lasting_ports().is_empty());
            fence.rules.open_ports =
                spread.map(|row| (row.place.address, row.lasting_ports().into())).collect();
            let others = places.clone().filter(|place| !place.spread.is_service);
            fence.rules.services_except =
                self.config.has_services.then(|| others.map(|place| place.address).collect());
        }
        if let Some(frames) = &self.frames {
            frames.listen_for(places.clone().map(|place| place.address).chain(self.node_address()));
        }
        let _ = self.record.as_ref().map(|record| record.write(places));
    }
}

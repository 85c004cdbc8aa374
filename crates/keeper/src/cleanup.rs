//! Removes addresses and nf_tables tables that earlier runs left on this host.

use crate::config::InterfaceVip;
use crate::decisions::VIP_CERTAINLY_GONE;
use crate::error::{KeeperOpenError, KeeperOpenErrorKind};
use crate::kernel::nft::{Nft, TableId};
use crate::kernel::route::{HostAddress, OUR_ADDRESS_PROTO, Route};
use crate::locks::{self, AddressLocks};
use crate::ownership::{self, KERNEL_WITH_OWNERS, OwnershipRecord, OwnershipRule};
use crate::rules::{SPREAD_SUFFIX, vip_of_table};
use kube_vip_sys::{clock, host};
use nix::errno::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::Path;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CleanupReport {
    /// Addresses of earlier runs that were removed, like `10.0.0.9/32 on eth0`.
    pub removed: Vec<String>,
    /// The same addresses, but added by another program. They were left alone.
    pub foreign: Vec<String>,
    /// The names of the tables that were deleted, or why this process may not list them.
    pub tables: Result<BTreeSet<String>, Errno>,
}

/// Removes the given addresses if earlier runs left them on this host, and then their tables.
///
/// With `keeps_spread`, the tables for ports that all nodes serve stay, because connections need them.
///
/// Needs CAP_NET_ADMIN. Fails while a keeper for one of them is running. `state_file` is the same
/// as in [`super::KeeperConfig`].
pub fn remove_leftovers(
    places: &[InterfaceVip],
    state_file: &Path,
    keeps_spread: bool,
) -> Result<CleanupReport, KeeperOpenError> {
    let mut locks = AddressLocks::default();
    places.iter().try_for_each(|place| locks.wait_for_lock(place.address))?;
    if !locks.can_detect_others() && Route::open().is_ok_and(|mut route| route.can_change()) {
        let text = "can't check whether kube-vip is running: Permission denied (needs CAP_NET_BIND_SERVICE)";
        return Err(KeeperOpenError::new(KeeperOpenErrorKind::Privileges, text));
    }
    clean_up(places, state_file, &|name| keeps_spread && name.ends_with(SPREAD_SUFFIX))
}

/// Like [`remove_leftovers`], for a caller that doesn't know the VIPs. Removes each address that the
/// kernel lists as kube-vip's and that no running keeper has locked.
///
/// Before Linux 5.18 the kernel stores no owners, and only their lifetime ends the addresses.
pub fn remove_all_leftovers(keeps_spread: bool) -> Result<CleanupReport, KeeperOpenError> {
    let addresses = Route::open().and_then(|mut route| route.all_addresses());
    let addresses = addresses
        .map_err(|errno| KeeperOpenError::from_io_error("list addresses", None, &errno.into()))?;

    let is_abandoned = |address: &&HostAddress| {
        address.proto == Some(OUR_ADDRESS_PROTO)
            && ownership::looks_like_ours(address)
            && locks::lock_address(address.network.addr()).is_ok()
    };
    let to_place = |address: &HostAddress| InterfaceVip {
        address: address.network.addr(),
        prefix_len: Some(address.network.prefix_len()),
        interface: host::interface_name(address.interface_index).unwrap_or_default(),
        spread: Default::default(),
        redirect: Default::default(),
    };
    let places: Vec<_> = addresses.iter().filter(is_abandoned).map(to_place).collect();

    let no_record = Path::new("");
    remove_leftovers(&places, no_record, keeps_spread)
}

/// Like [`remove_leftovers`], for a caller that has locked the addresses. Tables stay if `is_kept`
/// says so.
pub(crate) fn clean_up(
    places: &[InterfaceVip],
    state_file: &Path,
    is_kept: &dyn Fn(&str) -> bool,
) -> Result<CleanupReport, KeeperOpenError> {
    let clean = || {
        let mut route = Route::open()?;
        let ours = ownership_rules(&mut route, places, state_file)?;
        let [removed, foreign] = remove_old_addresses(&mut route, &ours)?;
        Ok(CleanupReport {
            removed,
            foreign,
            tables: remove_dead_tables(&mut route, &ours, is_kept),
        })
    };
    let task = "remove addresses of an earlier run";
    clean().map_err(|e| KeeperOpenError::from_io_error(task, Some("CAP_NET_ADMIN"), &e))
}

type Rules = BTreeMap<IpAddr, OwnershipRule>;

fn ownership_rules(route: &mut Route, places: &[InterfaceVip], file: &Path) -> io::Result<Rules> {
    let needs_record = !ownership::is_kernel_at_least(KERNEL_WITH_OWNERS);
    let record =
        needs_record.then(|| std::fs::read_to_string(file).ok()).flatten().unwrap_or_default();
    let (links, boot_id) = (route.links()?, host::boot_id().unwrap_or_default());
    let rule = |place: &InterfaceVip| {
        let recorded = OwnershipRecord::find_interface(&record, place.address, &boot_id);
        let link = links.iter().find(|link| link.is_named(recorded.unwrap_or(&place.interface)));
        let has_record = recorded.is_some();
        let (vip, interface_index) = (place.address, link.map_or(0, |link| link.index));
        (vip, OwnershipRule { vip, interface_index, has_record })
    };
    Ok(places.iter().map(rule).collect())
}

/// Removes addresses of earlier runs, and verifies that they are gone. Returns them, and those of
/// other programs.
fn remove_old_addresses(route: &mut Route, ours: &Rules) -> io::Result<[Vec<String>; 2]> {
    let is_ours = |a: &HostAddress| ours.get(&a.network.addr()).map(|rule| rule.is_ours(a));
    let (mut removed, mut foreign) = (Vec::new(), Vec::new());
    for a in route.all_addresses()? {
        match is_ours(&a) {
            None => {}
            Some(false) => foreign.push(describe(&a)),
            Some(true) => match route.remove_alone(&a) {
                Ok(()) | Err(Errno::EADDRNOTAVAIL | Errno::ENODEV) => removed.push(describe(&a)),
                Err(errno) => return Err(with_address(&a, &errno.into())),
            },
        }
    }
    let still_there = io::Error::other("the kernel reported its removal, but it still exists");
    let left = route.all_addresses()?.into_iter().find(|a| is_ours(a) == Some(true));
    left.map_or(Ok([removed, foreign]), |a| Err(with_address(&a, &still_there)))
}

/// Deletes the tables of dead keepers, after their VIPs are gone. A keeper is dead if the address
/// that its table is named after isn't locked, or is one of `ours`.
fn remove_dead_tables(
    route: &mut Route,
    ours: &Rules,
    is_kept: &dyn Fn(&str) -> bool,
) -> Result<BTreeSet<String>, Errno> {
    let is_dead = |address| ours.contains_key(&address) || locks::lock_address(address).is_ok();
    let mut nft = Nft::open();
    let mut tables: Vec<TableId> = match nft.tables() {
        Err(errno @ (Errno::EPERM | Errno::EACCES)) => return Err(errno),
        listed => listed.unwrap_or_default(), // the kernel may have no nf_tables
    };
    tables.retain(|id| vip_of_table(&id.name).is_some_and(is_dead));
    let end = clock::now() + VIP_CERTAINLY_GONE;
    while !tables.is_empty() && remove_abandoned_addresses(route)? && clock::now() < end {
        std::thread::sleep(locks::LOCK_RETRY_INTERVAL);
    }
    tables.retain(|id| !is_kept(&id.name));
    nft.delete(&tables)?;
    Ok(tables.into_iter().map(|id| id.name).collect())
}

/// Removes the addresses that dead keepers left. Returns true if there were any: they need their fence
/// until they are gone. If the kernel doesn't store owners, only their lifetime ends them.
pub(crate) fn remove_abandoned_addresses(route: &mut Route) -> nix::Result<bool> {
    let mut abandoned = route.all_addresses()?;
    abandoned
        .retain(|a| ownership::looks_like_ours(a) && locks::lock_address(a.network.addr()).is_ok());
    for a in abandoned.iter().filter(|a| a.proto == Some(OUR_ADDRESS_PROTO)) {
        let _ = route.remove_alone(a); // the next list shows the result
    }
    Ok(!abandoned.is_empty())
}

fn describe(HostAddress { network, interface_index, .. }: &HostAddress) -> String {
    let name = host::interface_name(*interface_index);
    format!("{network} on {}", name.unwrap_or_else(|| format!("#{interface_index}")))
}

fn with_address(a: &HostAddress, e: &io::Error) -> io::Error {
    io::Error::new(e.kind(), format!("{}: {e}", describe(a)))
}

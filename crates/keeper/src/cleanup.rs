//! Removes addresses and nf_tables tables that earlier runs left on this host.

use super::decisions::MAX_ADDRESS_LIFETIME;
use super::error::{KeeperOpenError, KeeperOpenErrorKind};
use super::fence::{self, KernelFence};
use super::host_addresses::HostAddressTable;
use super::locks::{self, AddressLocks};
use super::ownership::{self, InterfaceAddress, OwnershipRule};
use super::route_messages::{HostAddress, OUR_ADDRESS_PROTO};
use kube_vip_sys::clock;
use kube_vip_sys::host::{self, InterfaceQuery};
use std::fmt;
use std::fs::{File, OpenOptions};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// An address of this host, for messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundAddress {
    /// Name of the interface, or `#index` if it no longer exists.
    pub interface: String,
    pub address: IpAddr,
    pub prefix: u8,
}

impl From<&HostAddress> for FoundAddress {
    fn from(a: &HostAddress) -> Self {
        let name = host::interface_name(a.interface_index);
        Self {
            interface: name.unwrap_or_else(|| format!("#{}", a.interface_index)),
            address: a.address,
            prefix: a.prefix,
        }
    }
}

impl fmt::Display for FoundAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{} on {}", self.address, self.prefix, self.interface)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CleanupReport {
    /// Addresses of earlier runs that were removed.
    pub removed: Vec<FoundAddress>,
    /// The same addresses, but added by another program. They were left alone.
    pub foreign: Vec<FoundAddress>,
    pub fence: FenceCleanup,
}

/// What happened to the nf_tables tables of earlier runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum FenceCleanup {
    /// There were none, or the kernel has no nf_tables.
    #[default]
    Absent,
    /// Tables with these names were deleted.
    Removed(Vec<String>),
    /// The kernel refused to list the tables. Contains the OS error number.
    Unknown(i32),
}

/// Removes the given addresses if earlier runs left them on this host, and then their kernel
/// fences.
///
/// With `keeps_spread`, the tables for ports that all nodes serve stay, because connections need them.
///
/// Needs CAP_NET_ADMIN. Fails while a keeper for one of them is running. `state_file` is the same
/// as in [`super::KeeperConfig`]; it is only needed on kernels before 5.18, which don't store the
/// owner of an address.
pub fn remove_leftovers(
    places: &[InterfaceAddress],
    state_file: &Path,
    keeps_spread: bool,
) -> Result<CleanupReport, KeeperOpenError> {
    let mut locks = AddressLocks::default();
    places.iter().try_for_each(|place| locks.wait_for_lock(place.address))?;
    let interfaces = InterfaceQuery::open().ok();
    // An interface may be missing. Its addresses can then be on another one.
    let index =
        |name: &str| interfaces.as_ref().and_then(|i| i.get(name).ok()).map_or(0, |i| i.index);
    let ours = ownership_rules(places, index, state_file);
    let failed = |e: io::Error| {
        KeeperOpenError::from_io_error(
            "remove addresses of an earlier run",
            Some("CAP_NET_ADMIN"),
            &e,
        )
    };
    let mut host = HostAddressTable::open().map_err(failed)?;
    if !locks.can_detect_others() && host.can_change() {
        let text = "can't check whether kube-vip is running: Permission denied (needs CAP_NET_BIND_SERVICE)";
        return Err(KeeperOpenError::new(KeeperOpenErrorKind::Privileges, text));
    }
    let report = remove_old_addresses(&mut host, &ours).map_err(failed)?;
    let is_kept = &mut |name: &str| keeps_spread && name.ends_with(fence::SPREAD_SUFFIX);
    Ok(CleanupReport { fence: remove_dead_fences(&mut host, &ours, is_kept), ..report })
}

/// Removes addresses of earlier runs, and verifies that they are gone.
pub(super) fn remove_old_addresses(
    host: &mut HostAddressTable,
    ours: &[OwnershipRule],
) -> io::Result<CleanupReport> {
    let mut report = CleanupReport::default();
    for a in host.find_addresses(|a| ours.iter().any(|me| me.vip == a.address))? {
        if !ours.iter().any(|me| me.is_left_over(&a)) {
            report.foreign.push(FoundAddress::from(&a));
            continue;
        }
        match host.remove_address(&a) {
            0 | libc::EADDRNOTAVAIL | libc::ENODEV => report.removed.push(FoundAddress::from(&a)),
            errno => return Err(with_address(&a, &io::Error::from_raw_os_error(errno))),
        }
    }
    match host.find_addresses(|a| ours.iter().any(|me| me.is_left_over(a)))?.first() {
        Some(a) => Err(with_address(
            a,
            &io::Error::other("the kernel reported its removal, but it still exists"),
        )),
        None => Ok(report),
    }
}

/// Removes all other addresses that dead keepers left, because they need their fence. If the kernel
/// doesn't store who has added an address, waits until the lifetime has ended.
fn remove_abandoned_addresses(
    host: &mut HostAddressTable,
    ours: &[OwnershipRule],
) -> io::Result<()> {
    let end = clock::now() + MAX_ADDRESS_LIFETIME;
    let is_abandoned = |a: &HostAddress| {
        ownership::looks_like_ours(a)
            && !ours.iter().any(|me| me.vip == a.address)
            && locks::lock_address(a.address).is_ok()
    };
    while clock::now() < end {
        let abandoned = host.find_addresses(is_abandoned)?;
        if abandoned.is_empty() {
            break;
        }
        for a in abandoned.iter().filter(|a| a.proto == Some(OUR_ADDRESS_PROTO)) {
            host.remove_address(a);
        }
        std::thread::sleep(locks::LOCK_RETRY_INTERVAL);
    }
    Ok(())
}

fn with_address(a: &HostAddress, e: &io::Error) -> io::Error {
    io::Error::new(e.kind(), format!("{}: {e}", FoundAddress::from(a)))
}

/// Deletes the fences of dead keepers, after their addresses are gone.
///
/// A keeper is dead if the address that its table is named after isn't locked, or is one of `ours`,
/// which the caller has locked. Tables stay if `is_kept` returns true.
pub(super) fn remove_dead_fences(
    host: &mut HostAddressTable,
    ours: &[OwnershipRule],
    is_kept: &mut dyn FnMut(&str) -> bool,
) -> FenceCleanup {
    let is_dead = |name: &String| {
        fence::table_address(name).is_some_and(|address| {
            ours.iter().any(|me| me.vip == address) || locks::lock_address(address).is_ok()
        })
    };
    let names: Vec<String> = match fence::list_table_names() {
        Ok(names) => names.into_iter().filter(is_dead).collect(),
        Err(e) => match e.raw_os_error() {
            Some(errno @ (libc::EPERM | libc::EACCES)) => return FenceCleanup::Unknown(errno),
            _ => return FenceCleanup::Absent,
        },
    };
    if names.is_empty() || remove_abandoned_addresses(host, ours).is_err() {
        return FenceCleanup::Absent;
    }
    let removed: Vec<String> = names
        .into_iter()
        .filter(|name| !is_kept(name))
        .filter(|name| KernelFence::open(name.clone()).delete_tables() == Ok(true))
        .collect();
    if removed.is_empty() { FenceCleanup::Absent } else { FenceCleanup::Removed(removed) }
}

/// Returns what identifies our copy of each address.
pub(super) fn ownership_rules(
    places: &[InterfaceAddress],
    index: impl Fn(&str) -> u32,
    state_file: &Path,
) -> Vec<OwnershipRule> {
    let record = if kernel_has_proto() {
        String::new()
    } else {
        std::fs::read_to_string(state_file).unwrap_or_default()
    };
    let boot = host::boot_id().unwrap_or_default();
    let rule = |place: &InterfaceAddress| {
        let line = ownership::format_record(&place.interface, place.address, &boot);
        OwnershipRule {
            vip: place.address,
            interface_index: index(&place.interface),
            has_record: record.contains(&line),
        }
    };
    places.iter().map(rule).collect()
}

/// Returns true if the running kernel stores the owner of an address (IFA_PROTO).
pub(super) fn kernel_has_proto() -> bool {
    ownership::release_has_proto(&host::read_proc("sys/kernel/osrelease").unwrap_or_default())
}

/// A file with the addresses that are ours, for kernels that don't store the owner of an address.
#[derive(Debug)]
pub(super) struct OwnershipRecord {
    file: File,
    boot_id: String,
}

impl OwnershipRecord {
    /// Creates the file. The directory may belong to the unprivileged daemon, which could put a
    /// symbolic link there. Therefore the file is always a new one.
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        match std::fs::remove_file(path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        Ok(Self {
            file: OpenOptions::new().write(true).create_new(true).open(path)?,
            boot_id: host::boot_id().unwrap_or_default(),
        })
    }

    /// Replaces the content of the file.
    pub(super) fn write<'a>(
        &mut self,
        places: impl Iterator<Item = &'a InterfaceAddress>,
    ) -> io::Result<()> {
        let text: String = places
            .map(|place| ownership::format_record(&place.interface, place.address, &self.boot_id))
            .collect();
        self.file.set_len(0)?;
        self.file.write_all_at(text.as_bytes(), 0)
    }
}

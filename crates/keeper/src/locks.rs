//! Locks that allow only one keeper for a VIP on this host.
//!
//! A lock is a TCP socket that is bound to the address, on a port that only privileged programs can
//! use. So no other user can block it, and the kernel releases it when the process ends. It is
//! valid in the whole network namespace, like the address itself, even if the keepers run in
//! different containers. The socket doesn't listen: for clients the port is closed.

use crate::error::{KeeperOpenError, KeeperOpenErrorKind};
use crate::kernel::nft::syntax::LO;
use kube_vip_sys::tcp;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Not assigned to any service (IANA), and below the ports that NFS picks at random.
const LOCK_PORT: u16 = 4;
/// Attempts to get a lock that another process has.
const MAX_LOCK_ATTEMPTS: u32 = 10;
pub(super) const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(30);

/// The addresses that this process has locked. The socket is missing if the process isn't allowed
/// to bind the port (CAP_NET_BIND_SERVICE).
#[derive(Debug, Default)]
pub(super) struct AddressLocks {
    sockets: BTreeMap<IpAddr, Option<OwnedFd>>,
    /// The address that was locked first.
    first: Option<IpAddr>,
}

/// For the loop and the worker.
#[derive(Clone, Debug)]
pub(super) struct SharedLocks(Arc<Mutex<AddressLocks>>);

impl SharedLocks {
    pub(super) fn new(locks: AddressLocks) -> Self {
        Self(Arc::new(Mutex::new(locks)))
    }

    pub(super) fn get(&self) -> MutexGuard<'_, AddressLocks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AddressLocks {
    pub(super) fn has(&self, address: IpAddr) -> bool {
        self.sockets.contains_key(&address)
    }

    /// Locks another address. If another keeper has it, waits for a moment: the kernel may still be
    /// cleaning up one that was just killed.
    pub(super) fn wait_for_lock(&mut self, address: IpAddr) -> Result<(), KeeperOpenError> {
        for _ in 0..MAX_LOCK_ATTEMPTS {
            if self.lock(address).is_ok() {
                break;
            }
            std::thread::sleep(LOCK_RETRY_INTERVAL);
        }
        self.lock(address)
    }

    /// Locks another address. Doesn't wait.
    pub(super) fn lock(&mut self, address: IpAddr) -> Result<(), KeeperOpenError> {
        if self.has(address) {
            return Ok(());
        }
        match lock_address(address) {
            Err(e) if e.kind() == ErrorKind::AddrInUse => {
                let text = format!(
                    "another kube-vip process on this host has {address}; stop it first (`pgrep -a kube-vip` shows it)"
                );
                Err(KeeperOpenError::new(KeeperOpenErrorKind::OtherKeeper, text))
            }
            lock => {
                self.sockets.insert(address, lock.ok());
                self.first.get_or_insert(address);
                Ok(())
            }
        }
    }

    /// Returns the address that was locked first, which the kernel's tables are named after.
    pub(super) fn first(&self) -> Option<IpAddr> {
        self.first
    }

    /// Returns true if no other keeper has the VIP.
    pub(super) fn is_ours_or_free(&self, address: IpAddr) -> bool {
        self.has(address) || lock_address(address).is_ok()
    }

    /// Returns true if a second keeper for one of the addresses would be detected.
    pub(super) fn can_detect_others(&self) -> bool {
        self.sockets.values().all(Option::is_some)
    }

    /// Unlocks an address, except the first one.
    pub(super) fn unlock(&mut self, address: IpAddr) {
        if self.first != Some(address) {
            self.sockets.remove(&address);
        }
    }
}

/// Locks an address of this host.
///
/// # Errors
/// `AddrInUse` if another keeper has it, `PermissionDenied` if this process isn't allowed to try.
pub fn lock_address(address: IpAddr) -> io::Result<OwnedFd> {
    let mut port = SocketAddr::new(address, LOCK_PORT);
    if let SocketAddr::V6(port) = &mut port {
        port.set_scope_id(LO); // a link-local address needs some interface
    }
    tcp::reserve_port(port)
}

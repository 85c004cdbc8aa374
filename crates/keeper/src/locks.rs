//! Locks that allow only one keeper for a VIP on this host.
//!
//! A lock is a TCP socket that is bound to the VIP, on a port that only privileged programs can
//! use. So no other user can block it, and the kernel releases it when the process ends. It is
//! valid in the whole network namespace, like the VIP itself, even if the keepers run in
//! different containers. The socket doesn't listen: for clients the port is closed.
//!
//! The Pods of the Go program's manifests may not bind that port. So each keeper also binds a netlink
//! socket, with a number that stands for the VIP as both its ID and its multicast groups. The kernel
//! gives an ID to only one socket, but to any user. Groups need CAP_NET_ADMIN (`netlink_bind` in
//! net/netlink/af_netlink.c), so they prove that the owner is a keeper.

use crate::error::{KeeperOpenError, KeeperOpenErrorKind};
use crate::kernel::nft::syntax::LO;
use kube_vip_sys::{host, tcp};
use nix::errno::Errno;
use nix::sys::socket::{self, AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Not assigned to any service (IANA), and below the ports that NFS picks at random.
const LOCK_PORT: u16 = 4;
/// Each kernel with IPv4 has this protocol, and sends nothing to its groups.
const LOCK_PROTOCOL: SockProtocol = SockProtocol::NetlinkFIBLookup;
/// Makes the kernel choose the ID of a netlink socket.
pub(crate) const ANY_ID: u32 = 0;
/// Beyond this many VIPs, the port is enough, because the kernel looks at all other netlink locks
/// whenever one is taken or released.
const MAX_DOUBLE_LOCKS: usize = 1024;
/// Attempts to get a lock that another process has.
const MAX_LOCK_ATTEMPTS: u32 = 10;
pub(super) const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(30);

/// Keeps other keepers away from a VIP until it is dropped. It has at least one of its sockets.
#[derive(Debug)]
pub struct VipLock {
    port: Option<OwnedFd>,
    netlink: Option<OwnedFd>,
}

/// The VIPs that this process has locked. The lock is missing if the process can have neither socket.
#[derive(Debug, Default)]
pub(super) struct VipLocks {
    sockets: BTreeMap<IpAddr, Option<VipLock>>,
    /// The VIP that was locked first.
    first: Option<IpAddr>,
}

/// The locks, for both the loop and the worker.
#[derive(Clone, Debug)]
pub(super) struct SharedLocks(Arc<Mutex<VipLocks>>);

impl SharedLocks {
    pub(super) fn new(locks: VipLocks) -> Self {
        Self(Arc::new(Mutex::new(locks)))
    }

    pub(super) fn get(&self) -> MutexGuard<'_, VipLocks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl VipLocks {
    pub(super) fn has(&self, vip: IpAddr) -> bool {
        self.sockets.contains_key(&vip)
    }

    /// Locks another VIP. If another keeper has it, waits for a moment: the kernel may still be
    /// cleaning up one that was just killed.
    pub(super) fn wait_for_lock(&mut self, vip: IpAddr) -> Result<(), KeeperOpenError> {
        for _ in 0..MAX_LOCK_ATTEMPTS {
            if self.lock(vip).is_ok() {
                break;
            }
            std::thread::sleep(LOCK_RETRY_INTERVAL);
        }
        self.lock(vip)
    }

    /// Locks another VIP. Doesn't wait.
    pub(super) fn lock(&mut self, vip: IpAddr) -> Result<(), KeeperOpenError> {
        if self.has(vip) {
            return Ok(());
        }
        match lock_vip(vip) {
            Err(e) if e.kind() == ErrorKind::AddrInUse => {
                let text = format!(
                    "another kube-vip process on this host has {vip}; stop it first (`pgrep -a kube-vip` shows it)"
                );
                Err(KeeperOpenError::new(KeeperOpenErrorKind::OtherKeeper, text))
            }
            // After any other error the VIP is used without a lock: see `can_detect_others`.
            mut lock => {
                if let Ok(VipLock { port: Some(_), netlink }) = &mut lock
                    && self.sockets.len() >= MAX_DOUBLE_LOCKS
                {
                    *netlink = None;
                }

                self.sockets.insert(vip, lock.ok());
                self.first.get_or_insert(vip);
                Ok(())
            }
        }
    }

    /// Returns the VIP that was locked first, which the kernel's tables are named after.
    pub(super) fn first(&self) -> Option<IpAddr> {
        self.first
    }

    /// Returns true if no other keeper has the VIP.
    pub(super) fn is_ours_or_free(&self, vip: IpAddr) -> bool {
        self.has(vip) || lock_vip(vip).is_ok()
    }

    /// Returns true if a second keeper for one of the VIPs would be detected.
    pub(super) fn can_detect_others(&self) -> bool {
        self.sockets.values().all(Option::is_some)
    }

    /// Unlocks a VIP, except the first one, which the kernel's tables are named after.
    pub(super) fn unlock(&mut self, vip: IpAddr) {
        if self.first != Some(vip) {
            self.sockets.remove(&vip);
        }
    }
}

/// Locks a VIP of this host.
///
/// # Errors
/// `AddrInUse` if another keeper has it, `PermissionDenied` if this process isn't allowed to try.
pub fn lock_vip(vip: IpAddr) -> io::Result<VipLock> {
    let port = match lock_port(vip) {
        Err(e) if e.kind() == ErrorKind::AddrInUse => return Err(e),
        port => port,
    };

    match lock_by_netlink(netlink_id(vip)) {
        Ok(netlink) => Ok(VipLock { port: port.ok(), netlink: Some(netlink) }),
        Err(Errno::EADDRINUSE) => Err(ErrorKind::AddrInUse.into()),
        Err(_) => Ok(VipLock { port: Some(port?), netlink: None }),
    }
}

fn lock_port(vip: IpAddr) -> io::Result<OwnedFd> {
    let mut port = SocketAddr::new(vip, LOCK_PORT);
    if let SocketAddr::V6(port) = &mut port {
        port.set_scope_id(LO); // a link-local address needs some interface
    }
    tcp::reserve_port(port)
}

/// Returns an IPv4 address as a number. IPv6 addresses get a hash, which differs within each /96.
pub(crate) fn netlink_id(vip: IpAddr) -> u32 {
    const ODD_FACTOR: u32 = 0x9e37_79b1;

    let bits = match vip {
        IpAddr::V4(vip) => return vip.to_bits(),
        IpAddr::V6(vip) => vip.to_bits(),
    };
    let words = [96, 64, 32, 0].map(|shift| (bits >> shift) as u32);
    words.into_iter().fold(0, |hash, word| hash.wrapping_mul(ODD_FACTOR) ^ word)
}

/// Fails with EADDRINUSE if another keeper has the lock.
fn lock_by_netlink(id: u32) -> nix::Result<OwnedFd> {
    match bind_netlink(id, id) {
        Err(Errno::EADDRINUSE) if !list_netlink_groups().contains(&id) => {}
        result => return result,
    }

    // The owner was a keeper that only looked whether the VIP is free, or it is no keeper at all.
    bind_netlink(id, id).or_else(|_| bind_netlink(ANY_ID, id))
}

pub(crate) fn bind_netlink(id: u32, groups: u32) -> nix::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC;
    let fd = socket::socket(AddressFamily::Netlink, SockType::Raw, flags, LOCK_PROTOCOL)?;
    socket::bind(fd.as_raw_fd(), &NetlinkAddr::new(id, groups))?;
    Ok(fd)
}

/// Returns the groups of each netlink socket with the protocol of the locks.
pub(crate) fn list_netlink_groups() -> BTreeSet<u32> {
    let protocol = (LOCK_PROTOCOL as i32).to_string();

    // The columns begin with the socket's address in the kernel, its protocol, ID and groups.
    let table = host::read_proc("thread-self/net/netlink").unwrap_or_default();
    let read_groups = |line: &str| {
        let column = |index| line.split_whitespace().nth(index);
        let groups = u32::from_str_radix(column(3)?, 16).ok()?;
        (column(1)? == protocol).then_some(groups)
    };
    table.lines().filter_map(read_groups).collect()
}

//! Marks the VIPs of the file, so that another kube-vip on this host gives them to no Service.
//!
//! A [lock](crate::locks) doesn't say what its VIP is for, and a Service's VIP may move from one
//! installation to another. A mark is two more sockets, which the keeper has with or without the lock.
//! The abstract name of a Unix socket says which VIP it is. Any user could bind that, so a netlink socket
//! proves it, with groups that need CAP_NET_ADMIN.

use crate::locks::{ANY_ID, bind_netlink, list_netlink_groups, netlink_id};
use nix::sys::socket::{NetlinkAddr, getsockname};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Shutdown};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Comes before the VIP in the name of the socket.
const NAME_PREFIX: &str = "kube-vip/listed/";

/// The marks of this process.
#[derive(Debug, Default)]
pub(crate) struct VipMarks(BTreeMap<IpAddr, Mark>);

#[derive(Debug)]
struct Mark {
    _name: UnixDatagram,
    _proof: OwnedFd,
}

impl VipMarks {
    /// Marks these VIPs, and no others. A VIP works without its mark, so errors are ignored.
    pub(crate) fn set(&mut self, vips: impl Iterator<Item = IpAddr>) {
        let mut old = std::mem::take(&mut self.0);
        let keep_or_open = |vip| Some((vip, old.remove(&vip).or_else(|| Mark::open(vip).ok())?));
        self.0 = vips.filter_map(keep_or_open).collect();
    }
}

impl Mark {
    fn open(vip: IpAddr) -> io::Result<Self> {
        let proof = bind_netlink(ANY_ID, proof_groups(vip))?;

        // An old and a new Pod may overlap, so each needs a name of its own.
        let id = getsockname::<NetlinkAddr>(proof.as_raw_fd())?.pid();
        let name = SocketAddr::from_abstract_name(format!("{NAME_PREFIX}{vip}/{id}"))?;
        let name = UnixDatagram::bind_addr(&name)?;
        name.shutdown(Shutdown::Read)?;
        Ok(Self { _name: name, _proof: proof })
    }
}

/// Differs from the groups of the VIP's lock.
fn proof_groups(vip: IpAddr) -> u32 {
    !netlink_id(vip)
}

/// Returns the VIPs in the files of all running keepers on this host. Needs no privileges.
///
/// The marks of `known` VIPs need no proof. That saves listing the locks, which takes 10 ms for a thousand.
pub fn list_marked_vips(known: &BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
    // The names of other sockets may be any bytes.
    let table = std::fs::read("/proc/thread-self/net/unix").unwrap_or_default();
    let parse = |line: &str| line.split_once(NAME_PREFIX)?.1.split_once('/')?.0.parse().ok();
    let mut vips: BTreeSet<IpAddr> =
        String::from_utf8_lossy(&table).lines().filter_map(parse).collect();

    if !vips.is_subset(known) {
        let groups = list_netlink_groups();
        vips.retain(|vip| known.contains(vip) || groups.contains(&proof_groups(*vip)));
    }
    vips
}

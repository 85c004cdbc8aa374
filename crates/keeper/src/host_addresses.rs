//! Lists and changes the addresses of this host over netlink.

use super::netlink::{NetlinkClient, errno_of};
use super::route_messages::{self, AddressChange, HostAddress, NetlinkEvent, NetlinkMessages};
use kube_vip_sys::host;
use kube_vip_sys::netlink::NetlinkSocket;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

/// Size of the buffer for dumps. The kernel sends datagrams of at most 32 KiB that fit into it.
const DUMP_BUFFER_BYTES: usize = 32 * 1024;
/// How often a dump is repeated if addresses change while it runs.
const MAX_DUMP_ATTEMPTS: usize = 8;

#[derive(Debug)]
pub(super) struct HostAddressTable(NetlinkClient);

impl HostAddressTable {
    pub(super) fn open() -> io::Result<Self> {
        Ok(Self(NetlinkClient::new(
            NetlinkSocket::open(0)?,
            route_messages::MAX_ROUTE_REQUEST_BYTES,
            DUMP_BUFFER_BYTES,
        )))
    }

    /// Adds, renews or removes an address. Returns 0 or an errno. `lifetime` is in whole seconds.
    pub(super) fn change_address(
        &mut self,
        change: AddressChange,
        address: (IpAddr, u8),
        index: u32,
        lifetime: Duration,
    ) -> i32 {
        let lifetime = lifetime.as_secs() as u32;
        self.0.send_request(|b| {
            route_messages::write_change(b.clear(), change, address, index, lifetime)
        })
    }

    pub(super) fn remove_address(&mut self, a: &HostAddress) -> i32 {
        self.remove_alone((a.address, a.prefix), a.interface_index)
    }

    /// Removes an address that may be the first one of its network. The kernel would remove the others
    /// with it, unless `promote_secondaries` is on. So it is on for that moment.
    pub(super) fn remove_alone(&mut self, address: (IpAddr, u8), index: u32) -> i32 {
        let must_promote =
            address.0.is_ipv4() && address.1 < 32 && !host::promotes_secondaries(index);
        if must_promote {
            self.0.send_request(|b| route_messages::write_promote_request(b.clear(), index, true));
        }
        let errno = self.change_address(AddressChange::Remove, address, index, Duration::ZERO);
        if must_promote {
            self.0.send_request(|b| route_messages::write_promote_request(b.clear(), index, false));
        }
        errno
    }

    /// Passes all addresses of the same family as `like` to `each`, or returns an errno.
    ///
    /// If an address changes during the dump, it starts again. `each` gets a `None` at each start
    /// and must then forget the earlier addresses.
    pub(super) fn dump_addresses(
        &mut self,
        like: IpAddr,
        mut each: impl FnMut(Option<&HostAddress>),
    ) -> Result<(), i32> {
        for _ in 0..MAX_DUMP_ATTEMPTS {
            each(None);
            match self.dump_once(like, &mut each) {
                Ok(true) => return Ok(()),
                Ok(false) => {} // interrupted by a change
                Err(e) => return Err(errno_of(&e)),
            }
        }
        Err(libc::EAGAIN)
    }

    /// Returns false if the dump was interrupted by a change.
    fn dump_once(
        &mut self,
        like: IpAddr,
        each: &mut impl FnMut(Option<&HostAddress>),
    ) -> io::Result<bool> {
        let NetlinkClient { socket, batch, buffer } = &mut self.0;
        route_messages::write_dump_request(batch.clear(), like);
        socket.send(batch.as_bytes()?)?;
        let mut is_complete = true;
        loop {
            let len = socket.receive(buffer)?;
            for message in NetlinkMessages(&buffer[..len]).filter(|m| batch.contains_seq(m.seq)) {
                is_complete &= !message.interrupted;
                match message.event {
                    NetlinkEvent::Address(address) => each(Some(&address)),
                    NetlinkEvent::Done(0) | NetlinkEvent::Answer(0) => return Ok(is_complete),
                    NetlinkEvent::Done(errno) | NetlinkEvent::Answer(errno) => {
                        return Err(io::Error::from_raw_os_error(errno));
                    }
                    _ => {}
                }
            }
        }
    }

    /// Returns the IPv4 and IPv6 addresses that match `predicate`.
    pub(super) fn find_addresses(
        &mut self,
        predicate: impl Fn(&HostAddress) -> bool,
    ) -> io::Result<Vec<HostAddress>> {
        let mut found = Vec::new();
        for like in [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)] {
            let count = found.len();
            let each = |address: Option<&HostAddress>| match address {
                None => found.truncate(count),
                Some(address) => found.extend(Some(*address).filter(&predicate)),
            };
            self.dump_addresses(like, each).map_err(io::Error::from_raw_os_error)?;
        }
        Ok(found)
    }

    /// Returns true if any interface of this host has the address.
    pub(super) fn has_address(&mut self, address: IpAddr) -> io::Result<bool> {
        let mut found = false;
        let each =
            |a: Option<&HostAddress>| found = a.is_some_and(|a| found || a.address == address);
        self.dump_addresses(address, each).map_err(io::Error::from_raw_os_error)?;
        Ok(found)
    }

    /// Returns true if this process may change addresses.
    ///
    /// It tries a change that can't succeed. The kernel checks permissions first.
    pub(super) fn can_change(&mut self) -> bool {
        let address = (Ipv4Addr::LOCALHOST.into(), 32);
        let errno = self.change_address(AddressChange::Remove, address, 0, Duration::ZERO);
        !matches!(errno, libc::EPERM | libc::EACCES)
    }
}

/// Returns true if any interface of this host has the address. Needs no privileges.
pub fn is_address_present(address: IpAddr) -> io::Result<bool> {
    HostAddressTable::open()?.has_address(address)
}

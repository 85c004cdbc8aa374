//! Netlink sockets. The keeper encodes and decodes their messages.

use nix::sys::socket::{
    self, AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, setsockopt,
    sockopt,
};
use socket2::{SockFilter, SockRef};
use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// Event groups for changes of links, IPv4 addresses and IPv6 addresses.
pub const ADDRESS_EVENT_GROUPS: u32 =
    (libc::RTMGRP_LINK | libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR) as u32;

/// A netlink socket that never waits when receiving.
#[derive(Debug)]
pub struct NetlinkSocket(OwnedFd);

impl NetlinkSocket {
    /// Opens a socket for links and addresses (NETLINK_ROUTE). `groups` is [`ADDRESS_EVENT_GROUPS`]
    /// to receive events, or 0.
    pub fn open(groups: u32) -> io::Result<Self> {
        Self::open_protocol(SockProtocol::NetlinkRoute, groups)
    }

    /// Opens a socket for nf_tables (NETLINK_NETFILTER), without events. Fails with EPROTONOSUPPORT
    /// if the kernel doesn't support it.
    pub fn open_netfilter() -> io::Result<Self> {
        Self::open_protocol(SockProtocol::NetlinkNetFilter, 0)
    }

    /// Opens a socket that receives an event for each change of nf_tables, except for changes that
    /// were made with the sockets with these [`NetlinkSocket::port`]s.
    pub fn open_netfilter_events(own_ports: impl Iterator<Item = u32>) -> io::Result<Self> {
        let groups = 1 << (libc::NFNLGRP_NFTABLES - 1);
        let socket = Self::open_protocol(SockProtocol::NetlinkNetFilter, groups)?;
        // Classic BPF: load nlmsg_pid, the socket that made the change. BPF reads numbers in
        // network byte order.
        let mut filter = vec![SockFilter::new(0x20, 0, 0, 12)];
        for port in own_ports {
            let port = u32::from_be_bytes(port.to_ne_bytes());
            // Skip the next instruction unless it is equal, and drop the event.
            filter.extend([SockFilter::new(0x15, 0, 1, port), SockFilter::new(0x06, 0, 0, 0)]);
        }
        filter.push(SockFilter::new(0x06, 0, 0, u32::MAX));
        SockRef::from(&socket.0).attach_filter(&filter)?;
        Ok(socket)
    }

    /// Allows requests of this length. By default, about 200 KiB are allowed.
    pub fn allow_long_requests(&self, max_bytes: usize) {
        // In a container with its own users, net.core.wmem_max is the limit.
        if setsockopt(&self.0, sockopt::SndBufForce, &max_bytes).is_err() {
            let _ = SockRef::from(&self.0).set_send_buffer_size(max_bytes);
        }
    }

    /// Returns the number that identifies this socket in events.
    pub fn port(&self) -> io::Result<u32> {
        Ok(socket::getsockname::<NetlinkAddr>(self.0.as_raw_fd())?.pid())
    }

    /// Opens a socket that lists and closes the connections of this host (NETLINK_SOCK_DIAG).
    pub fn open_sock_diag() -> io::Result<Self> {
        Self::open_protocol(SockProtocol::NetlinkSockDiag, 0)
    }

    fn open_protocol(protocol: SockProtocol, groups: u32) -> io::Result<Self> {
        let fd = socket::socket(
            AddressFamily::Netlink,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            protocol,
        )?;
        socket::bind(fd.as_raw_fd(), &NetlinkAddr::new(0, groups))?;
        Ok(Self(fd))
    }

    /// Sends a request to the kernel, which handles it before this returns.
    pub fn send(&self, message: &[u8]) -> io::Result<()> {
        let kernel = NetlinkAddr::new(0, 0);
        socket::sendto(self.0.as_raw_fd(), message, &kernel, MsgFlags::MSG_NOSIGNAL)?;
        Ok(())
    }

    /// Receives the next datagram from the kernel and returns its length.
    ///
    /// Fails with `WouldBlock` if there is none, with ENOBUFS if events were lost, and with
    /// EMSGSIZE if it is longer than `buffer`.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut buffers = [IoSliceMut::new(buffer)];
        let message = socket::recvmsg::<NetlinkAddr>(
            self.0.as_raw_fd(),
            &mut buffers,
            None,
            MsgFlags::MSG_DONTWAIT,
        )?;
        if message.address.is_none_or(|from| from.pid() != 0) {
            Ok(0) // from another process, so ignore its content
        } else if message.flags.contains(MsgFlags::MSG_TRUNC) {
            Err(io::Error::from_raw_os_error(libc::EMSGSIZE))
        } else {
            Ok(message.bytes)
        }
    }
}

impl AsFd for NetlinkSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

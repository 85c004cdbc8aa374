//! Netlink sockets. The keeper encodes and decodes their messages.

use nix::sys::socket::{setsockopt, sockopt};
use socket2::{SockFilter, SockRef};
use std::io;
use std::mem;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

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
        Self::open_protocol(libc::NETLINK_ROUTE, groups)
    }

    /// Opens a socket for nf_tables (NETLINK_NETFILTER), without events. Fails with EPROTONOSUPPORT
    /// if the kernel doesn't support it.
    pub fn open_netfilter() -> io::Result<Self> {
        Self::open_protocol(libc::NETLINK_NETFILTER, 0)
    }

    /// Opens a socket that receives an event for each change of nf_tables, except for changes that
    /// were made with the sockets with these [`NetlinkSocket::port`]s.
    pub fn open_netfilter_events(own_ports: impl Iterator<Item = u32>) -> io::Result<Self> {
        let groups = 1 << (libc::NFNLGRP_NFTABLES - 1);
        let socket = Self::open_protocol(libc::NETLINK_NETFILTER, groups)?;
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
        let mut address = kernel_address(0);
        let mut size = NETLINK_ADDRESS_LEN;
        // SAFETY: `address` is writable for `size` bytes.
        let result =
            unsafe { libc::getsockname(self.0.as_raw_fd(), (&raw mut address).cast(), &mut size) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(address.nl_pid) }
    }

    /// Opens a socket that lists and closes the connections of this host (NETLINK_SOCK_DIAG).
    pub fn open_sock_diag() -> io::Result<Self> {
        Self::open_protocol(libc::NETLINK_SOCK_DIAG, 0)
    }

    fn open_protocol(protocol: libc::c_int, groups: u32) -> io::Result<Self> {
        let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC;
        // SAFETY: socket takes no pointers.
        let fd = unsafe { libc::socket(libc::AF_NETLINK, kind, protocol) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the kernel has just returned this descriptor, and nothing else uses it.
        let fd = unsafe { OwnedFd::from_raw_fd(fd) };
        let address = kernel_address(groups);
        // SAFETY: `address` is a sockaddr_nl of the given size and outlives the call.
        let result =
            unsafe { libc::bind(fd.as_raw_fd(), (&raw const address).cast(), NETLINK_ADDRESS_LEN) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(Self(fd)) }
    }

    /// Sends a request to the kernel, which handles it before this returns.
    pub fn send(&self, message: &[u8]) -> io::Result<()> {
        let address = kernel_address(0);
        // SAFETY: `message` and `address` are readable for the given lengths.
        let sent = unsafe {
            let to = (&raw const address).cast();
            libc::sendto(
                self.0.as_raw_fd(),
                message.as_ptr().cast(),
                message.len(),
                libc::MSG_NOSIGNAL,
                to,
                NETLINK_ADDRESS_LEN,
            )
        };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Receives the next datagram from the kernel and returns its length.
    ///
    /// Fails with `WouldBlock` if there is none, with ENOBUFS if events were lost, and with
    /// EMSGSIZE if it is longer than `buffer`.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut from = kernel_address(0);
        let mut size = NETLINK_ADDRESS_LEN;
        // SAFETY: `buffer` is writable for its length, and `size` is the size of `from`.
        let got = unsafe {
            let (data, flags) = (buffer.as_mut_ptr().cast(), libc::MSG_DONTWAIT | libc::MSG_TRUNC);
            libc::recvfrom(
                self.0.as_raw_fd(),
                data,
                buffer.len(),
                flags,
                (&raw mut from).cast(),
                &mut size,
            )
        };
        match usize::try_from(got) {
            Err(_) => Err(io::Error::last_os_error()),
            Ok(_) if from.nl_pid != 0 => Ok(0), // from another process, so ignore its content
            Ok(n) if n > buffer.len() => Err(io::Error::from_raw_os_error(libc::EMSGSIZE)),
            Ok(n) => Ok(n),
        }
    }
}

const NETLINK_ADDRESS_LEN: libc::socklen_t = mem::size_of::<libc::sockaddr_nl>() as libc::socklen_t;

fn kernel_address(groups: u32) -> libc::sockaddr_nl {
    // SAFETY: sockaddr_nl consists of integers, for which zero is valid.
    let mut address: libc::sockaddr_nl = unsafe { mem::zeroed() };
    address.nl_family = libc::AF_NETLINK as libc::sa_family_t;
    address.nl_groups = groups;
    address
}

impl AsFd for NetlinkSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

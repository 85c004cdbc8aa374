//! Closes the TCP connections to a shared address before it moves to another node (sock_diag(7),
//! linux/inet_diag.h).
//!
//! Both the client and the local service notice it. A client that only receives would otherwise
//! wait forever: it sends nothing that the next holder could reject.

use super::connection_resets::ConnectionResets;
use super::conntrack::ConntrackClient;
use super::frames::TCP_PROTOCOL;
use super::netlink::{
    NLM_F_DUMP, NLMSG_DONE, NetlinkBatch, NetlinkClient, read_result, read_u16, read_u32,
    take_message,
};
use super::route_messages::{address_bytes, address_family, full_prefix_len};
use kube_vip_common::spread::SpreadPort;
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::netlink::NetlinkSocket;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::thread;
use std::time::Duration;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;

/// A bit for each state of a TCP connection, without TIME_WAIT (6), CLOSE (7) and LISTEN (10).
const OPEN_STATES: u32 = 0b1011_0011_1110;
const INET_DIAG_REQ_BYTECODE: u16 = 1;
const INET_DIAG_BC_JMP: u8 = 1;
const INET_DIAG_BC_S_COND: u8 = 7;

/// Where struct inet_diag_sockid is in a reply, which identifies a connection, and its length.
const SOCKET_ID_OFFSET: usize = 20;
const SOCKET_ID_LEN: usize = 48;

/// Size of the buffers. A reply about a connection is longer than the request that closes it.
const BUFFER_BYTES: usize = 32 * 1024;
/// Maximum time for closing connections. The keeper's other addresses must not wait for longer.
const MAX_CLOSING_TIME: Duration = Duration::from_millis(20);
/// Pause before connections are listed again if none of them has ended.
const DELIVERY_TIME: Duration = Duration::from_millis(1);

/// A TCP connection of this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Connection {
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
}

/// The arguments of [`ConnectionCloser::close_all`].
type ClosedConnections<'a> = (IpAddr, Option<IpAddr>, &'a [SpreadPort]);

/// How connections are closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClosingMethod {
    /// The kernel closes them (SOCK_DESTROY).
    Destroy,
    /// Both ends get a reset. Kernels without CONFIG_INET_DIAG_DESTROY need this.
    Reset,
}

impl ClosingMethod {
    /// Chooses the method. `errno` is the kernel's reply to a request to close a connection that
    /// doesn't exist.
    fn for_kernel(errno: i32) -> Self {
        if matches!(errno, 0 | libc::ENOENT) { Self::Destroy } else { Self::Reset }
    }
}

#[derive(Debug)]
pub struct ConnectionCloser {
    netlink: NetlinkClient,
    /// The requests that close connections, while `netlink` still lists others.
    closing: NetlinkBatch,
    /// For [`ClosingMethod::Reset`].
    resets: Option<ConnectionResets>,
    /// `None` if this kernel doesn't track connections.
    conntrack: Option<ConntrackClient>,
}

impl ConnectionCloser {
    /// Opens the sockets. `table_name` is the name of this keeper's tables.
    ///
    /// # Errors
    /// If this kernel can neither close connections nor change their packets.
    pub fn open(table_name: &str) -> io::Result<Self> {
        let socket = NetlinkSocket::open_sock_diag()?;
        let mut netlink = NetlinkClient::new(socket, 256, BUFFER_BYTES);
        // There is no such connection. This also loads the kernel's module.
        let errno = netlink.send_request(|b| {
            write_request(b.clear(), SOCK_DESTROY, 0, AF_INET, &[0; SOCKET_ID_LEN], |_| {})
        });
        Self::with_method(ClosingMethod::for_kernel(errno), table_name)
    }

    /// Like [`ConnectionCloser::open`], but with this method, whatever the kernel supports.
    pub fn with_method(method: ClosingMethod, table_name: &str) -> io::Result<Self> {
        let resets = match method {
            ClosingMethod::Destroy => None,
            ClosingMethod::Reset => Some(ConnectionResets::open(table_name)?),
        };
        Ok(Self {
            netlink: NetlinkClient::new(NetlinkSocket::open_sock_diag()?, 256, BUFFER_BYTES),
            closing: NetlinkBatch::new(BUFFER_BYTES),
            resets,
            conntrack: ConntrackClient::open().ok(),
        })
    }

    /// Returns true if connections can only be closed while this host has their address.
    pub fn needs_address(&self) -> bool {
        self.resets.is_some()
    }

    /// Closes all connections to the address. Listening sockets stay open.
    ///
    /// `own_address` is the address of this host that connections may have been redirected to. Its
    /// other connections stay open, and those to one of `lasting_ports`.
    ///
    /// Errors are ignored: the address moves in any case.
    pub fn close_all(
        &mut self,
        address: IpAddr,
        own_address: Option<IpAddr>,
        lasting_ports: &[SpreadPort],
    ) {
        let end = clock::now() + MAX_CLOSING_TIME;
        if let Some(resets) = &mut self.resets {
            resets.install_rules(address, own_address, lasting_ports);
        }
        // A service that listens on `::` has IPv6 sockets for its IPv4 clients, too.
        let families = if address.is_ipv4() { &[AF_INET, AF_INET6][..] } else { &[AF_INET6] };
        for family in families {
            self.close_family(*family, (address, own_address, lasting_ports), end);
        }
        if let Some(resets) = &mut self.resets {
            resets.remove_rules(address);
        }
    }

    /// Calls `each` with the local address of every connection, and with the address that its client
    /// used. Returns false if some may be missing.
    pub fn list_addresses(&mut self, mut each: impl FnMut(IpAddr)) -> bool {
        let end = clock::now() + MAX_CLOSING_TIME;
        let mut visit = |connection: &Connection, conntrack: Option<&mut ConntrackClient>| {
            each(connection.local.ip());
            let conntrack = conntrack.filter(|_| clock::now() < end);
            conntrack.and_then(|table| table.requested_address(connection)).map(&mut each);
            false
        };
        let families = [AF_INET, AF_INET6];
        families.into_iter().all(|family| self.close_chosen(family, None, &mut visit).is_ok())
            && clock::now() < end
    }

    /// Lists the connections and closes them, until there are none or it doesn't help.
    ///
    /// One time isn't always enough: the kernel can skip connections in a list that gets shorter.
    fn close_family(&mut self, family: u8, which: ClosedConnections<'_>, end: Instant) {
        let mut last_count = usize::MAX;
        while clock::now() < end {
            match self.close_listed(family, which, end) {
                Ok(0) | Err(_) => return,
                Ok(count) if count < last_count => last_count = count,
                // On a busy machine, another thread may still have to deliver the packets.
                Ok(_) if self.resets.is_some() => thread::sleep(DELIVERY_TIME),
                Ok(_) => return,
            }
        }
    }

    /// Lists the connections once and closes them. Returns how many there were.
    fn close_listed(
        &mut self,
        family: u8,
        (address, own_address, lasting_ports): ClosedConnections<'_>,
        end: Instant,
    ) -> io::Result<usize> {
        self.close_chosen(family, Some((address, own_address)), &mut |connection, conntrack| {
            let is_lasting = |port| lasting_ports.contains(&SpreadPort { port, is_udp: false });
            let Connection { local, remote } = connection;
            if is_lasting(local.port()) && local.ip() != address
                || is_lasting(remote.port()) && remote.ip() == address
            {
                return false;
            }
            // This host may have thousands of other connections.
            let is_redirected = |conntrack: &mut ConntrackClient| {
                clock::now() < end && conntrack.requested_address(connection) == Some(address)
            };
            local.ip() == address || conntrack.is_some_and(is_redirected)
        })
    }

    /// Lists all connections, or those with one of two local addresses. Closes those for which `choose`
    /// returns true, and returns their number.
    fn close_chosen(
        &mut self,
        family: u8,
        addresses: Option<(IpAddr, Option<IpAddr>)>,
        choose: &mut dyn FnMut(&Connection, Option<&mut ConntrackClient>) -> bool,
    ) -> io::Result<usize> {
        let NetlinkClient { socket, batch, buffer } = &mut self.netlink;
        write_request(
            batch.clear(),
            SOCK_DIAG_BY_FAMILY,
            NLM_F_DUMP,
            family,
            &[0; SOCKET_ID_LEN],
            |b| {
                addresses.into_iter().for_each(|(first, other)| add_address_filter(b, first, other))
            },
        );
        socket.send(batch.as_bytes()?)?;
        let mut count = 0;
        loop {
            let len = socket.receive(buffer)?;
            let (mut datagram, mut is_last) = (&buffer[..len], false);
            self.closing.clear();
            while let Some(message) = take_message(&mut datagram) {
                if !read_u32(message, 8).is_some_and(|seq| batch.contains_seq(seq)) {
                    continue; // about a connection that has just ended by itself
                }
                is_last |=
                    read_u16(message, 4) == Some(NLMSG_DONE) || read_result(message).is_some();
                let id = message.get(SOCKET_ID_OFFSET..SOCKET_ID_OFFSET + SOCKET_ID_LEN);
                let Some(id) = id.filter(|_| !is_last) else { continue };
                let connection = parse_connection(family, id);
                if !choose(&connection, self.conntrack.as_mut()) {
                    continue;
                }
                match &self.resets {
                    None => write_request(&mut self.closing, SOCK_DESTROY, 0, family, id, |_| {}),
                    Some(resets) => resets.provoke_answers(&connection),
                }
                count += 1;
            }
            let requests = self.closing.as_bytes()?;
            if !requests.is_empty() {
                socket.send(requests)?;
            }
            if is_last {
                return Ok(count);
            }
        }
    }
}

/// Reads the ports and addresses of a struct inet_diag_sockid.
fn parse_connection(family: u8, id: &[u8]) -> Connection {
    let end = |port: usize, address: usize| {
        let octets: [u8; 16] = std::array::from_fn(|n| id[address + n]);
        let address = match octets {
            [a, b, c, d, ..] if family == AF_INET => IpAddr::from([a, b, c, d]),
            _ => IpAddr::from(octets).to_canonical(),
        };
        SocketAddr::new(address, u16::from_be_bytes([id[port], id[port + 1]]))
    };
    Connection { local: end(0, 4), remote: end(2, 20) }
}

/// Writes a struct inet_diag_req_v2 and attributes.
fn write_request(
    b: &mut NetlinkBatch,
    kind: u16,
    flags: u16,
    family: u8,
    socket_id: &[u8],
    attributes: impl FnOnce(&mut NetlinkBatch),
) {
    b.add_message(kind, flags, |b| {
        b.put(&[family, TCP_PROTOCOL, 0, 0]);
        b.put(&OPEN_STATES.to_ne_bytes());
        b.put(socket_id);
        attributes(b);
    });
}

/// Makes the kernel list only the connections with one of these local addresses.
fn add_address_filter(b: &mut NetlinkBatch, address: IpAddr, other: Option<IpAddr>) {
    let len = 12 + address_bytes(address).1 as u8;
    b.add_attribute(INET_DIAG_REQ_BYTECODE, |b| {
        if let Some(other) = other {
            // If this address matches, the next instruction skips the other condition.
            add_condition(b, other);
            b.put(&[INET_DIAG_BC_JMP, 4]);
            b.put(&u16::from(4 + len).to_ne_bytes());
        }
        add_condition(b, address);
    });
}

/// Adds an instruction, followed by a struct inet_diag_hostcond.
fn add_condition(b: &mut NetlinkBatch, address: IpAddr) {
    let (octets, len) = address_bytes(address);
    let total = 12 + len as u8;
    // Continues behind the condition if the address matches, and otherwise four bytes later. The
    // kernel leaves a connection out if that is behind the end.
    b.put(&[INET_DIAG_BC_S_COND, total]);
    b.put(&u16::from(total + 4).to_ne_bytes());
    b.put(&[address_family(address), full_prefix_len(address), 0, 0]);
    b.put(&(-1i32).to_ne_bytes()); // any port
    b.put(&octets[..len]);
}

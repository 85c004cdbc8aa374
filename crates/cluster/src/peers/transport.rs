//! How the bytes get to other nodes: TCP and UDP sockets. A simulator replaces them.

use kube_vip_sys::reactor::AsyncFd;
use kube_vip_sys::{packet, tcp};
use smol::io::{AsyncReadExt, AsyncWriteExt};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};

/// Connects one node to the others.
pub trait PeerTransport: 'static {
    /// One end of a connection.
    type Stream: PeerStream;
    /// Opens a connection from this node's address. The caller limits the time.
    fn connect(&self, to: SocketAddr) -> impl Future<Output = io::Result<Self::Stream>>;
    /// Waits for the next connection. Returns it with its sender's address.
    fn accept(&self) -> impl Future<Output = io::Result<(Self::Stream, IpAddr)>>;
    /// Ignores attempts to connect from other addresses than these, as far as that is possible.
    fn admit_only(&self, _senders: &[IpAddr]) {}
    /// Ends the effect of [`Self::admit_only`].
    fn admit_all(&self) {}
    /// Sends a datagram from this node's port. If that fails, it is lost.
    fn send_datagram(&self, to: SocketAddr, datagram: &[u8]);

    /// Waits for the next datagram. Returns its length and its sender's address.
    fn receive_datagram(
        &self,
        buffer: &mut [u8],
    ) -> impl Future<Output = io::Result<(usize, IpAddr)>>;
}

/// One end of a connection. Dropping it closes the connection.
pub trait PeerStream: 'static {
    /// Waits for bytes and appends them to `buffer`. Cancel-safe.
    fn read(&self, buffer: &mut Vec<u8>) -> impl Future<Output = io::Result<()>>;
    /// Sends `frames`, which are always complete, so that a simulator may lose or delay each write
    /// separately.
    fn write(&self, frames: &[u8]) -> impl Future<Output = io::Result<()>>;
}

/// How much a [`PeerStream`] reads at once.
pub(super) const READ_CHUNK_BYTES: usize = 1024;
/// Length of the kernel's queue of connections that haven't been accepted yet.
const LISTEN_BACKLOG: i32 = 256;

/// The sockets for other nodes, bound to this node's configured address.
pub struct PeerSockets {
    address: IpAddr,
    tcp: AsyncFd<TcpListener>,
    udp: AsyncFd<UdpSocket>,
}

/// This node's address or port can't be used.
#[derive(Debug, thiserror::Error)]
#[error("can't listen on {address} for other nodes: {}", tcp::explain_bind_error(error, address.port(), *is_udp))]
pub struct ListenError {
    address: SocketAddr,
    is_udp: bool,
    error: io::Error,
}

impl PeerSockets {
    /// Listens on this node's configured address.
    ///
    /// # Errors
    /// The address can't be used.
    pub fn open(address: SocketAddr) -> Result<Self, ListenError> {
        let tcp =
            listen_tcp(address).map_err(|error| ListenError { address, is_udp: false, error })?;
        let udp =
            listen_udp(address).map_err(|error| ListenError { address, is_udp: true, error })?;
        Ok(Self { address: address.ip(), tcp, udp })
    }

    /// Checks that [`Self::open`] would work now. Accepts no connection, and needs no event loop.
    ///
    /// # Errors
    /// The address can't be used.
    pub fn check(address: SocketAddr) -> Result<(), ListenError> {
        for kind in [Type::STREAM, Type::DGRAM] {
            tcp::bind_socket(kind, address, FREEBIND).map_err(|error| ListenError {
                address,
                is_udp: kind == Type::DGRAM,
                error,
            })?;
        }
        Ok(())
    }
}

/// At boot, the kernel may still check whether another machine has this node's IPv6 address. With
/// `IP_FREEBIND`, the sockets can be opened before that ends.
const FREEBIND: bool = true;

fn listen_tcp(address: SocketAddr) -> io::Result<AsyncFd<TcpListener>> {
    let socket = tcp::bind_socket(Type::STREAM, address, FREEBIND)?;
    socket.set_tcp_nodelay(true)?; // accepted connections inherit it
    tcp::limit_packet_size(&socket);
    socket.listen(LISTEN_BACKLOG)?;
    AsyncFd::new(TcpListener::from(socket))
}

fn listen_udp(address: SocketAddr) -> io::Result<AsyncFd<UdpSocket>> {
    let socket = tcp::bind_socket(Type::DGRAM, address, FREEBIND)?;
    AsyncFd::for_reading(UdpSocket::from(socket))
}

impl PeerTransport for PeerSockets {
    type Stream = AsyncFd<TcpStream>;

    /// Connects from this node's configured address, because peers check it.
    async fn connect(&self, to: SocketAddr) -> io::Result<Self::Stream> {
        let socket = Socket::new(Domain::for_address(to), Type::STREAM, Some(Protocol::TCP))?;
        socket.set_tcp_nodelay(true)?;
        socket.bind(&SockAddr::from(SocketAddr::new(self.address, 0)))?;
        AsyncFd::connect(socket, to).await
    }

    async fn accept(&self) -> io::Result<(Self::Stream, IpAddr)> {
        loop {
            match self.tcp.accept().await {
                Ok((stream, from)) => return Ok((stream, from.ip())),
                // Another program has closed the listener.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    tcp::listen_again(&self.tcp, LISTEN_BACKLOG)?
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn admit_only(&self, senders: &[IpAddr]) {
        let _ = packet::admit_only(self.tcp.get_ref(), senders);
    }

    fn admit_all(&self) {
        let _ = packet::admit_all(self.tcp.get_ref());
    }

    fn send_datagram(&self, to: SocketAddr, datagram: &[u8]) {
        let _ = self.udp.get_ref().send_to(datagram, to);
    }

    async fn receive_datagram(&self, buffer: &mut [u8]) -> io::Result<(usize, IpAddr)> {
        let (length, from) = self.udp.read_with(|socket| socket.recv_from(buffer)).await?;
        Ok((length, from.ip()))
    }
}

impl PeerStream for AsyncFd<TcpStream> {
    async fn read(&self, buffer: &mut Vec<u8>) -> io::Result<()> {
        let mut stream = self;
        let mut chunk = [0; READ_CHUNK_BYTES];
        let length = AsyncReadExt::read(&mut stream, &mut chunk).await?;
        buffer.extend_from_slice(&chunk[..length]);
        if length == 0 { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }

    async fn write(&self, frames: &[u8]) -> io::Result<()> {
        let mut stream = self;
        stream.write_all(frames).await
    }
}

//! Connections for commands on a machine that isn't a node yet: `kube-vip check` compares secrets,
//! and `join` copies the configuration from a node. These connections block.

use super::channel::Channel;
use super::error::{ConnectionError, ProtocolError};
use super::frame::{FrameBody, MAX_FRAME_BYTES, MAX_HELLO_BYTES};
use super::transport::{PeerStream, READ_CHUNK_BYTES};
use kube_vip_common::secret::ClusterSecret;
use kube_vip_holds::NodeId;
use smol::future::block_on;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::thread;
use std::time::Duration;

/// How long a secret check waits. A node that doesn't answer in time, for example because it is
/// down, isn't reported. A busy node must not be mistaken for one.
const SECRET_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a node that the user has named.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A running node answers faster than this. `kube-vip init` answers only when all machines have
/// connected.
const RUNNING_NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// Finds the nodes that have no secret in common with `secrets`. Returns their indexes in `nodes`,
/// and what is wrong.
pub fn find_secret_mismatches(
    nodes: &[SocketAddr],
    secrets: &[ClusterSecret],
) -> Vec<(usize, ProtocolError)> {
    thread::scope(|scope| {
        // All nodes are asked at once, so that their timeouts don't add up.
        let mut threads = Vec::new();
        for &node in nodes {
            let handshake = move || try_handshake(node, secrets);
            threads.push(thread::Builder::new().spawn_scoped(scope, handshake));
        }

        let mut mismatches = Vec::new();
        for (index, thread) in threads.into_iter().enumerate() {
            if let Ok(thread) = thread
                && let Ok(Err(ConnectionError::Protocol(error))) = thread.join()
            {
                mismatches.push((index, error));
            }
        }
        mismatches
    })
}

fn try_handshake(node: SocketAddr, secrets: &[ClusterSecret]) -> Result<(), ConnectionError> {
    let stream = connect(node, SECRET_CHECK_TIMEOUT)?;
    block_on(Channel::call(stream, secrets))?;
    Ok(())
}

/// Requests the configuration file from a running node, or from `kube-vip init`.
///
/// `kube-vip init` answers only when all machines have connected. `on_waiting` is called if the
/// answer takes that long.
///
/// # Errors
/// The node can't be reached, has another secret, or closes the connection. Or `on_waiting` fails.
pub fn request_config_file(
    node: SocketAddr,
    secret: ClusterSecret,
    me: NodeId,
    witness: bool,
    on_waiting: impl FnOnce() -> io::Result<()>,
) -> Result<String, ConnectionError> {
    let request = FrameBody::JoinRequest { id: me, witness };
    let stream = connect(node, JOIN_TIMEOUT)?;
    let channel = block_on(Channel::call(stream, &[secret]))?;
    block_on(channel.send(&[request]))?;

    // Wait briefly for the answer without consuming it. A timeout shows as `WouldBlock`.
    channel.stream.set_read_timeout(Some(RUNNING_NODE_TIMEOUT))?;
    let first_byte = channel.stream.peek(&mut [0]);
    if first_byte.is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
        on_waiting()?;
    }

    channel.stream.set_read_timeout(None)?;
    match block_on(channel.receive_answer(MAX_FRAME_BYTES))? {
        FrameBody::ConfigFile(text) => Ok(text),
        _ => Err(ProtocolError::UnexpectedFrame.into()),
    }
}

/// Accepts connections from new machines in `kube-vip init`, before there are any nodes.
pub struct JoinListener {
    /// Listens on the port for other nodes.
    pub listener: TcpListener,
    /// What a machine has to know to join.
    pub secret: ClusterSecret,
}

/// A machine that knows the secret and waits for the configuration.
pub struct JoiningNode {
    /// The name that the machine wants to have.
    pub id: NodeId,
    /// Where the machine has connected from.
    pub address: IpAddr,
    /// The machine only wants to vote.
    pub witness: bool,
    channel: Channel<TcpStream>,
}

impl JoinListener {
    /// Waits for the next machine, and checks that it knows the secret. Returns its address, and
    /// the outcome of the check.
    ///
    /// # Errors
    /// The listener itself has failed.
    pub fn accept_node(&self) -> io::Result<(IpAddr, Result<JoiningNode, ConnectionError>)> {
        let (stream, from) = self.listener.accept()?;
        Ok((from.ip(), self.greet_caller(stream, from.ip())))
    }

    fn greet_caller(
        &self,
        stream: TcpStream,
        address: IpAddr,
    ) -> Result<JoiningNode, ConnectionError> {
        stream.set_read_timeout(Some(JOIN_TIMEOUT))?;
        let channel = block_on(Channel::answer(stream, std::slice::from_ref(&self.secret)))?;

        match block_on(channel.receive(MAX_HELLO_BYTES))? {
            FrameBody::JoinRequest { id, witness } => {
                Ok(JoiningNode { id, address, witness, channel })
            }
            _ => Err(ProtocolError::UnexpectedFrame.into()),
        }
    }
}

impl AsFd for JoiningNode {
    /// Returns the connection. A machine that waits sends nothing, so it only becomes readable when
    /// that machine leaves.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.channel.stream.as_fd()
    }
}

impl JoiningNode {
    /// Sends the text of the configuration, and closes the connection.
    ///
    /// # Errors
    /// The machine has left.
    pub fn send_config_file(self, configuration: &str) -> Result<(), ConnectionError> {
        block_on(self.channel.send(&[FrameBody::ConfigFile(configuration.to_owned())]))
    }
}

fn connect(node: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&node, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    Ok(stream)
}

/// These methods block the thread although they are `async`. Commands run them with `block_on`.
impl PeerStream for TcpStream {
    async fn read(&self, buffer: &mut Vec<u8>) -> io::Result<()> {
        let mut stream = self;
        let mut chunk = [0; READ_CHUNK_BYTES];
        let length = Read::read(&mut stream, &mut chunk)?;
        buffer.extend_from_slice(&chunk[..length]);
        if length == 0 { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }

    async fn write(&self, frames: &[u8]) -> io::Result<()> {
        let mut stream = self;
        stream.write_all(frames)
    }
}

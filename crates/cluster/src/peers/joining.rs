//! Connections for commands on a machine that isn't a node yet: `kube-vip check` compares secrets,
//! and `join` copies the configuration from a node. These connections block.

use super::authentication::{
    ConnectionKey, FrameAuthenticator, choose_secret, offer_secrets, verify_hello,
};
use super::error::{ConnectionError, ProtocolError};
use super::frame::{self, FrameBody, MAX_FRAME_BYTES, PREAMBLE};
use kube_vip_holds::{NodeId, SenderInfo};
use kube_vip_common::secret::{self, ClusterSecret};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::thread;
use std::time::Duration;

/// How long a secret check waits. A node that doesn't answer in time, for example because it is
/// down, isn't reported.
const SECRET_CHECK_TIMEOUT: Duration = Duration::from_millis(300);
/// How long to wait for a node that the user has named.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A running node answers faster than this. `kube-vip up` answers only when all machines have
/// connected.
const RUNNING_NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// Finds the nodes that have no secret in common with `secrets`. Returns their indexes in `nodes`,
/// and what is wrong.
pub fn find_secret_mismatches(
    nodes: &[SocketAddr],
    secrets: &[ClusterSecret],
) -> Vec<(usize, ProtocolError)> {
    let check = |node| match BlockingConnection::connect(node, secrets, SECRET_CHECK_TIMEOUT) {
        Err(ConnectionError::Protocol(error)) => Some(error),
        _ => None,
    };
    thread::scope(|scope| {
        let checks: Vec<_> = nodes.iter().map(|node| scope.spawn(move || check(*node))).collect();
        let answers = checks.into_iter().map(|answer| answer.join().ok().flatten()).enumerate();
        answers.filter_map(|(index, error)| Some((index, error?))).collect()
    })
}

/// Requests the configuration file from a running node, or from `kube-vip up`.
///
/// `kube-vip up` answers only when all machines have connected. `on_waiting` is called if the
/// answer takes that long.
pub fn request_config_file(
    node: SocketAddr,
    secret: ClusterSecret,
    me: NodeId,
    witness: bool,
    on_waiting: impl FnOnce(),
) -> Result<String, ConnectionError> {
    let (mut connection, key) = BlockingConnection::connect(node, &[secret], JOIN_TIMEOUT)?;
    let key = key.ok_or(ProtocolError::OnlyThisNodeHasSecret)?;
    let payload =
        frame::encode_payload(&SenderInfo::default(), &FrameBody::JoinRequest { id: me, witness })
            .ok_or(ProtocolError::UnexpectedFrame)?;
    let mut frame = Vec::new();
    frame::append_payload(&mut frame, Some(key.sign_hello(&payload)), &payload);
    connection.stream.write_all(&frame)?;
    connection.stream.set_read_timeout(Some(RUNNING_NODE_TIMEOUT))?;
    let answer = match connection.read_frame() {
        Err(ConnectionError::Io(e))
            if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) =>
        {
            on_waiting();
            connection.stream.set_read_timeout(None)?;
            connection.read_frame()?
        }
        answer => answer?,
    };
    match frame::parse_payload(key.authenticators(&payload).1.verify_frame(&answer)?)? {
        (_, FrameBody::ConfigFile(text)) => Ok(text),
        _ => Err(ProtocolError::UnexpectedFrame.into()),
    }
}

/// Accepts connections from new machines in `kube-vip up`, before there are any nodes.
pub struct JoinListener {
    pub listener: TcpListener,
    pub secret: ClusterSecret,
}

/// A machine that knows the secret and waits for the configuration.
pub struct JoiningNode {
    pub id: NodeId,
    pub address: IpAddr,
    pub witness: bool,
    stream: TcpStream,
    authenticator: FrameAuthenticator,
}

impl JoinListener {
    /// Waits for the next machine, and checks that it knows the secret.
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
        let mut connection = BlockingConnection { stream, bytes: Vec::new() };
        let caller_nonce = loop {
            match frame::take_preamble(&mut connection.bytes)? {
                Some(caller_nonce) => break caller_nonce,
                None => connection.read()?,
            }
        };
        let (own_nonce, secrets, mut answer) =
            (secret::random_bytes()?, [self.secret.clone()], Vec::new());
        frame::append_payload(
            &mut answer,
            None,
            &offer_secrets(&secrets, &caller_nonce, &own_nonce),
        );
        connection.stream.write_all(&answer)?;
        let frame = connection.read_frame().map_err(|e| match e {
            // Machines with another secret end the connection at this point.
            ConnectionError::Io(e) if e.kind() == ErrorKind::UnexpectedEof => {
                ProtocolError::DifferentSecret.into()
            }
            e => e,
        })?;
        match verify_hello(&secrets, &caller_nonce, &own_nonce, &frame)? {
            (Some(key), payload) => match frame::parse_payload(payload)? {
                (_, FrameBody::JoinRequest { id, witness }) => Ok(JoiningNode {
                    id,
                    address,
                    witness,
                    stream: connection.stream,
                    authenticator: key.authenticators(payload).1,
                }),
                _ => Err(ProtocolError::UnexpectedFrame.into()),
            },
            _ => Err(ProtocolError::SecretNotProven.into()),
        }
    }
}

impl AsFd for JoiningNode {
    /// Returns the connection. A machine that waits sends nothing, so it only becomes readable when
    /// that machine leaves.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl JoiningNode {
    pub fn send_config_file(mut self, configuration: &str) -> io::Result<()> {
        let mut answer = Vec::new();
        frame::append_frame(
            &mut answer,
            Some(&mut self.authenticator),
            &SenderInfo::default(),
            &FrameBody::ConfigFile(configuration.to_owned()),
        );
        self.stream.write_all(&answer)
    }
}

struct BlockingConnection {
    stream: TcpStream,
    bytes: Vec<u8>,
}

impl BlockingConnection {
    fn connect(
        node: SocketAddr,
        secrets: &[ClusterSecret],
        timeout: Duration,
    ) -> Result<(Self, Option<ConnectionKey>), ConnectionError> {
        let stream = TcpStream::connect_timeout(&node, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        let (mut connection, caller_nonce) =
            (Self { stream, bytes: Vec::new() }, secret::random_bytes()?);
        connection.stream.write_all(&[&PREAMBLE[..], &caller_nonce].concat())?;
        let offer = connection.read_frame()?;
        Ok((connection, choose_secret(secrets, &caller_nonce, &offer)?))
    }

    fn read_frame(&mut self) -> Result<Vec<u8>, ConnectionError> {
        loop {
            if let Some(frame) = frame::take_frame(&mut self.bytes, MAX_FRAME_BYTES)? {
                return Ok(frame);
            }
            self.read()?;
        }
    }

    fn read(&mut self) -> io::Result<()> {
        let mut chunk = [0; 1024];
        match self.stream.read(&mut chunk)? {
            0 => Err(ErrorKind::UnexpectedEof.into()),
            length => {
                self.bytes.extend_from_slice(&chunk[..length]);
                Ok(())
            }
        }
    }
}

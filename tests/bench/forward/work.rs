//! The clients and the backend. One thread plays both in lock step, and compares every byte that
//! arrives at a client.

use crate::proxy::{DNS_PORT, Program, Proxy, TCP_PORT};
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::TimeVal;
use std::fmt;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;

const REQUEST_BYTES: usize = 100;
const DNS_QUERY_BYTES: usize = 40;
/// The benchmark fails if expected data takes longer.
const RECEIVE_TIMEOUT: TimeVal = TimeVal::new(10, 0);

/// A kind of work, and the size of one batch. A batch ends before the next one begins.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Each client connects and sends a request. The backend answers and closes.
    Connections { at_once: usize },
    /// Each client sends a request over an open connection, and the backend answers.
    Requests { at_once: usize },
    /// The backend sends one piece. A proxy that keeps up with its network gets small pieces.
    Download { piece_kib: usize },
    /// A client sends one query from a new port, as resolver libraries do.
    DnsQuery,
}

impl Work {
    pub const ALL: [Self; 8] = [
        Self::Connections { at_once: 1 },
        Self::Connections { at_once: 32 },
        Self::Requests { at_once: 1 },
        Self::Requests { at_once: 32 },
        Self::Download { piece_kib: 12 },
        Self::Download { piece_kib: 48 },
        Self::Download { piece_kib: 1024 },
        Self::DnsQuery,
    ];

    /// Chosen so that a turn takes a few milliseconds.
    pub fn batches_per_turn(self) -> usize {
        match self {
            Self::Connections { at_once } => 32 / at_once,
            Self::Requests { at_once } => 128 / at_once,
            Self::Download { piece_kib } => 2048 / piece_kib,
            Self::DnsQuery => 32,
        }
    }

    /// A unit is a connection, a request, a megabyte or a query.
    pub fn units_per_batch(self) -> f64 {
        match self {
            Self::Connections { at_once } | Self::Requests { at_once } => at_once as f64,
            Self::Download { piece_kib } => piece_kib as f64 * 1024.0 / 1e6,
            Self::DnsQuery => 1.0,
        }
    }

    /// HAProxy doesn't forward UDP.
    pub fn is_supported_by(self, program: Program) -> bool {
        self != Self::DnsQuery || program.is_ours() || program == Program::Nginx
    }

    /// Returns the program with which the others are compared.
    pub fn baseline(self) -> Program {
        if self == Self::DnsQuery { Program::Nginx } else { Program::HaProxy }
    }
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        match self {
            Self::Connections { at_once } => write!(f, "a connection, {at_once} at a time"),
            Self::Requests { at_once } => write!(f, "a request, {at_once} at a time"),
            Self::Download { piece_kib } => write!(f, "1 MB, in pieces of {piece_kib} KiB"),
            Self::DnsQuery => write!(f, "a DNS query over UDP"),
        }
    }
}

/// One kind of work for one proxy, with the sockets that stay open between turns.
pub struct Load<'a> {
    pub work: Work,
    pub proxy: &'a Proxy,
    listener: TcpListener,
    dns_server: UdpSocket,
    clients: Vec<TcpStream>,
    /// The backend's ends of the connections, in any order.
    accepted: Vec<TcpStream>,
    /// What the backend sends in a download.
    piece: Vec<u8>,
}

impl<'a> Load<'a> {
    pub fn new(work: Work, proxy: &'a Proxy) -> Self {
        let listener = TcpListener::bind((proxy.backend, TCP_PORT)).and_then(with_timeout);
        let dns_server = UdpSocket::bind((proxy.backend, DNS_PORT)).and_then(with_timeout);
        Self {
            work,
            proxy,
            listener: listener.expect("the TCP port is free"),
            dns_server: dns_server.expect("the UDP port is free"),
            clients: Vec::new(),
            accepted: Vec::new(),
            piece: Vec::new(),
        }
    }

    /// Panics if any data is missing or wrong.
    pub fn run(&mut self, batches: usize) {
        for _ in 0..batches {
            let result = match self.work {
                Work::Connections { at_once } => self.exchange_and_close(at_once),
                Work::Requests { at_once } => self.exchange(at_once),
                Work::Download { piece_kib } => self.download(piece_kib * 1024),
                Work::DnsQuery => self.query_dns(),
            };

            if let Err(mut error) = result {
                if error.kind() == ErrorKind::WouldBlock {
                    error = ErrorKind::TimedOut.into();
                }
                panic!("{} didn't forward {}: {error}", self.proxy.program.title(), self.work);
            }
        }
    }

    fn exchange_and_close(&mut self, clients: usize) -> io::Result<()> {
        let requests = self.send_requests(clients)?;
        self.answer_requests()?;
        self.accepted.clear();
        self.check_answers(&requests)?;

        for mut client in self.clients.drain(..) {
            if client.read(&mut [0])? != 0 {
                return Err(io::Error::other("an answer is too long"));
            }
        }
        Ok(())
    }

    fn exchange(&mut self, clients: usize) -> io::Result<()> {
        let requests = self.send_requests(clients)?;
        self.answer_requests()?;
        self.check_answers(&requests)
    }

    /// Sends a different request from each client, which connects first if necessary.
    fn send_requests(&mut self, clients: usize) -> io::Result<Vec<Vec<u8>>> {
        let requests: Vec<_> = (0..clients).map(|_| random_bytes(REQUEST_BYTES)).collect();
        for (index, request) in requests.iter().enumerate() {
            if index == self.clients.len() {
                let client = TcpStream::connect((self.proxy.vip, TCP_PORT))?;
                client.set_nodelay(true)?;
                self.clients.push(with_timeout(client)?);
            }
            self.clients[index].write_all(request)?;
        }
        Ok(requests)
    }

    fn answer_requests(&mut self) -> io::Result<()> {
        while self.accepted.len() < self.clients.len() {
            let (connection, _) = self.listener.accept()?; // inherits the timeout
            connection.set_nodelay(true)?;
            self.accepted.push(connection);
        }

        for connection in &mut self.accepted {
            let mut request = [0; REQUEST_BYTES];
            connection.read_exact(&mut request)?;
            connection.write_all(&answer_to(&request))?;
        }
        Ok(())
    }

    fn check_answers(&mut self, requests: &[Vec<u8>]) -> io::Result<()> {
        for (client, request) in self.clients.iter_mut().zip(requests) {
            let expected = answer_to(request);
            let mut answer = vec![0; expected.len()];
            client.read_exact(&mut answer)?;
            check_bytes(&answer, &expected)?;
        }
        Ok(())
    }

    fn download(&mut self, bytes: usize) -> io::Result<()> {
        if self.clients.is_empty() {
            self.exchange(1)?;
            self.piece = random_bytes(bytes);
            // If a piece doesn't fit into the buffers, this thread has to read in between.
            self.accepted[0].set_nonblocking(true)?;
        }
        fastrand::fill(&mut self.piece[..8]); // reveals a piece that arrives twice

        let mut buffer = [0; 64 << 10];
        let mut unsent = self.piece.as_slice();
        let mut expected = self.piece.as_slice();
        while !expected.is_empty() {
            if !unsent.is_empty() {
                match self.accepted[0].write(unsent) {
                    Ok(sent) => unsent = &unsent[sent..],
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
            }

            let received = self.clients[0].read(&mut buffer)?;
            if received == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            expected = expected.strip_prefix(&buffer[..received]).ok_or_else(wrong_bytes)?;
        }
        Ok(())
    }

    fn query_dns(&self) -> io::Result<()> {
        let client = with_timeout(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?)?;
        client.connect((self.proxy.vip, DNS_PORT))?;

        // A random ID, and the flags of a query or a response (RFC 1035, 4.1.1).
        let mut query = random_bytes(DNS_QUERY_BYTES);
        query[2] = 0x01;
        let mut answer = answer_to(&query);
        answer[2] = 0x81;

        let mut buffer = [0; 512];
        client.send(&query)?;
        let (received, sender) = self.dns_server.recv_from(&mut buffer)?;
        check_bytes(&buffer[..received], &query)?;

        self.dns_server.send_to(&answer, sender)?;
        let received = client.recv(&mut buffer)?;
        check_bytes(&buffer[..received], &answer)
    }
}

/// An answer repeats its request, so a client notices damage in either direction.
fn answer_to(request: &[u8]) -> Vec<u8> {
    request.repeat(3)
}

fn random_bytes(count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    fastrand::fill(&mut bytes);
    bytes
}

fn check_bytes(received: &[u8], expected: &[u8]) -> io::Result<()> {
    if received == expected { Ok(()) } else { Err(wrong_bytes()) }
}

fn wrong_bytes() -> io::Error {
    io::Error::other("wrong bytes arrived")
}

fn with_timeout<S: AsFd>(socket: S) -> io::Result<S> {
    setsockopt(&socket, sockopt::ReceiveTimeout, &RECEIVE_TIMEOUT)?;
    Ok(socket)
}

//! Small test servers, one thread per connection. Each kind exercises one thing that a load
//! balancer can get wrong.

use super::Host;
use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

/// What a backend does with each connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Writes its name and closes, which shows which backend was chosen.
    Name,
    /// Sends back everything it reads, until the client closes its direction.
    Echo,
    /// Reads everything, then writes "LENGTH CRC32\n".
    Checksum,
    /// Sends this many bytes of [`Pattern`], then closes.
    Source(u64),
    /// Replies to one HTTP request with its name. `GET /healthz` gets the status from
    /// [`Backend::set_health`], initially 200.
    Web,
}

/// A running test server. It runs until [`Self::kill`], or the end of the test.
pub struct Backend {
    address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    name: String,
    accepted: AtomicUsize,
    /// Status that [`Kind::Web`] returns for `/healthz`.
    health: AtomicU16,
    served: AtomicUsize,
    /// Requests to `/healthz` with this `Host` header get 503.
    failing: Mutex<Option<String>>,
    closing: AtomicBool,
    open: Mutex<Vec<Weak<TcpStream>>>,
}

impl Backend {
    /// Listens on the IPv4 address of `host` and on `port`, or on any free port if that is 0.
    pub fn start(host: &Host, port: u16, kind: Kind) -> Backend {
        Self::start_on(host, host.ip4().into(), port, kind)
    }

    /// Listens on the given address of `host`.
    pub fn start_on(host: &Host, ip: IpAddr, port: u16, kind: Kind) -> Backend {
        let listener = host
            .enter(|| TcpListener::bind((ip, port)).unwrap_or_else(|e| panic!("{ip}:{port}: {e}")));
        let address = listener.local_addr().expect("a bound socket has an address");
        let shared = Arc::new(Shared {
            name: host.name().to_owned(),
            health: 200.into(),
            ..Shared::default()
        });

        let for_thread = shared.clone();
        std::thread::spawn(move || accept_clients(&listener, kind, &for_thread));
        Backend { address, shared }
    }

    /// Returns the address and port that it listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a flow-style YAML entry for `backends`.
    pub fn yaml(&self) -> String {
        format!("{{address: \"{}\"}}", self.address)
    }

    /// Returns the number of connections accepted so far.
    pub fn accepted(&self) -> usize {
        self.shared.accepted.load(Ordering::SeqCst)
    }

    /// Sets the status that [`Kind::Web`] returns for `GET /healthz`.
    pub fn set_health(&self, status: u16) {
        self.shared.health.store(status, Ordering::SeqCst);
    }

    /// Makes `/healthz` return 503 for requests with this `Host` header.
    pub fn fail_host(&self, host: Option<&str>) {
        *self.shared.failing.lock().expect("not poisoned") = host.map(str::to_owned);
    }

    /// Returns the number of requests to [`Kind::Web`], not counting those to `/healthz`.
    pub fn served(&self) -> usize {
        self.shared.served.load(Ordering::SeqCst)
    }

    /// Closes the listener and all open connections, as if the server had crashed: new connections
    /// are refused.
    pub fn kill(self, host: &Host) {
        self.shared.closing.store(true, Ordering::SeqCst);
        // The accept loop checks the flag after each connection, so make one.
        let _ = host.enter(|| TcpStream::connect(self.address));

        let open = std::mem::take(&mut *self.shared.open.lock().expect("not poisoned"));
        for stream in open.iter().filter_map(Weak::upgrade) {
            let _ = stream.shutdown(Shutdown::Both);
        }

        let refused = || host.enter(|| TcpStream::connect(self.address)).is_err();
        super::wait_until("a killed backend refuses connections", super::secs(5), refused);
    }
}

fn accept_clients(listener: &TcpListener, kind: Kind, shared: &Arc<Shared>) {
    for stream in listener.incoming() {
        if shared.closing.load(Ordering::SeqCst) {
            return;
        }
        let Ok(stream) = stream else { continue };

        shared.accepted.fetch_add(1, Ordering::SeqCst);
        let stream = Arc::new(stream);
        shared.open.lock().expect("not poisoned").push(Arc::downgrade(&stream));

        let shared = shared.clone();
        std::thread::spawn(move || drop(serve(&stream, kind, &shared)));
    }
}

fn serve(mut stream: &TcpStream, kind: Kind, shared: &Shared) -> std::io::Result<()> {
    match kind {
        Kind::Name => stream.write_all(format!("{}\n", shared.name).as_bytes()),
        Kind::Echo => std::io::copy(&mut &*stream, &mut stream).map(drop),
        Kind::Checksum => {
            let sum = Checksum::of(&mut stream)?;
            stream.write_all(sum.text().as_bytes())
        }
        Kind::Source(bytes) => std::io::copy(&mut Pattern::new(bytes), &mut stream).map(drop),
        Kind::Web => answer_http(stream, shared),
    }
}

fn answer_http(mut stream: &TcpStream, shared: &Shared) -> std::io::Result<()> {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        request.extend(byte);
    }

    let status = if request.starts_with(b"GET /healthz ") {
        health_status(&String::from_utf8_lossy(&request), shared)
    } else {
        shared.served.fetch_add(1, Ordering::SeqCst);
        200
    };

    let name = &shared.name;
    write!(
        stream,
        "HTTP/1.1 {status} x\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{name}",
        name.len()
    )
}

fn health_status(request: &str, shared: &Shared) -> u16 {
    match &*shared.failing.lock().expect("not poisoned") {
        Some(host) if request.contains(&format!("\r\nHost: {host}\r\n")) => 503,
        _ => shared.health.load(Ordering::SeqCst),
    }
}

/// Length and CRC-32 of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checksum {
    pub bytes: u64,
    pub crc: u32,
}

impl Checksum {
    /// Reads the stream to its end.
    pub fn of(reader: &mut impl Read) -> std::io::Result<Checksum> {
        let mut bytes = 0;
        let mut hasher = crc32fast::Hasher::new();
        let mut buffer = vec![0; 256 << 10];
        loop {
            let length = reader.read(&mut buffer)?;
            if length == 0 {
                return Ok(Checksum { bytes, crc: hasher.finalize() });
            }
            bytes += length as u64;
            hasher.update(&buffer[..length]);
        }
    }

    /// Returns the text that [`Kind::Checksum`] writes.
    pub fn text(&self) -> String {
        format!("{} {:08x}\n", self.bytes, self.crc)
    }
}

/// A test stream in which every 64 KiB block is different: noise, stamped with the block's number.
/// A lost, duplicated or swapped block changes the checksum.
pub struct Pattern {
    left: u64,
    block: Vec<u8>,
    number: u64,
    at: usize,
}

impl Pattern {
    /// Creates a stream of this many bytes.
    pub fn new(bytes: u64) -> Pattern {
        let mut block = vec![0; 64 << 10];
        fastrand::Rng::with_seed(1).fill(&mut block);
        let mut pattern = Pattern { left: bytes, block, number: 0, at: 0 };
        pattern.stamp();
        pattern
    }

    fn stamp(&mut self) {
        self.block[..8].copy_from_slice(&self.number.to_be_bytes());
    }
}

impl Read for Pattern {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        if self.at == self.block.len() {
            self.number += 1;
            self.at = 0;
            self.stamp();
        }

        let left_in_stream = usize::try_from(self.left).unwrap_or(usize::MAX);
        let left_in_block = self.block.len() - self.at;
        let length = buffer.len().min(left_in_block).min(left_in_stream);

        buffer[..length].copy_from_slice(&self.block[self.at..self.at + length]);
        self.at += length;
        self.left -= length as u64;
        Ok(length)
    }
}

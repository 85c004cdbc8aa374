//! UDP traffic: an echo server, clients that keep a fixed number of datagrams in flight, clients
//! that send DNS queries, and many clients that have sent only one datagram.

use super::pin;
use kube_vip_sys::epoll::Epoll;
use lab::Host;
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

/// Number of clients that exchange datagrams continuously.
const FLOWS: usize = 4;
/// Number of datagrams that each of them has in flight.
const IN_FLIGHT: usize = 16;
/// Number of ports used in turn for DNS queries. None is reused before its session could have
/// ended.
const ASKERS: usize = 2048;
/// Number of DNS queries in flight.
const ASKED: usize = 64;
/// The benchmark fails after this time without any datagram.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts an echo server on `host` that runs until the end. If a datagram looks like a DNS query,
/// it is turned into a reply. Returns the id of the server's thread.
pub fn serve(host: &Host, address: SocketAddr, cpu: Option<usize>) -> i32 {
    let (host, (ready, listens)) = (host.clone(), std::sync::mpsc::channel());
    std::thread::spawn(move || {
        host.join_namespace();
        pin(cpu);
        let socket = UdpSocket::bind(address).expect("the server can listen");
        ready.send(nix::unistd::gettid().as_raw()).expect("the bench waits");
        let mut datagram = [0; 2048];
        loop {
            let Ok((len, peer)) = socket.recv_from(&mut datagram) else { continue };
            if datagram[2] == 1 {
                datagram[2] |= 0x80;
            }
            let _ = socket.send_to(&datagram[..len], peer);
        }
    });
    listens.recv().expect("the server starts")
}

/// Some clients of a forwarder.
pub struct Clients {
    sockets: Vec<UdpSocket>,
    epoll: Epoll,
}

impl Clients {
    /// Must be called on a thread in the client's namespace.
    fn new(target: SocketAddr, count: usize) -> Result<Clients, String> {
        let epoll = Epoll::new().map_err(|e| format!("epoll: {e}"))?;
        let open = |i: usize| {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.connect(target)?;
            socket.set_nonblocking(true)?;
            epoll.add_source(&socket, i as u64)?;
            Ok(socket)
        };
        let sockets: std::io::Result<Vec<_>> = (0..count).map(open).collect();
        Ok(Clients { sockets: sockets.map_err(|e| format!("clients: {e}"))?, epoll })
    }

    pub fn of_flows(target: SocketAddr) -> Result<Clients, String> {
        Self::new(target, FLOWS)
    }

    pub fn of_questions(target: SocketAddr) -> Result<Clients, String> {
        Self::new(target, ASKERS)
    }

    /// Each client sends one datagram and waits for the reply.
    pub fn of_sessions(target: SocketAddr, count: usize) -> Result<Clients, String> {
        let mut clients = Self::new(target, count)?;
        for first in (0..count).step_by(ASKED) {
            let some = ASKED.min(count - first);
            for client in &clients.sockets[first..first + some] {
                client.send(&[b'x'; 64]).map_err(|e| format!("send: {e}"))?;
            }
            clients.heard(some, |client| client.recv(&mut [0; 64]).map_or(0, |_| 1))?;
        }
        Ok(clients)
    }

    /// Exchanges datagrams of `size` bytes until `count` have passed through the forwarder.
    pub fn echo(&mut self, size: usize, count: u64) -> Result<Duration, String> {
        let mut words = vec![b'x'; size];
        let begun = Instant::now();
        for client in &self.sockets {
            for _ in 0..IN_FLIGHT {
                client.send(&words).map_err(|e| format!("send: {e}"))?;
            }
        }
        let mut left = (count / 2) as usize;
        self.heard(left, |client| {
            if client.recv(&mut words).is_err() {
                return 0;
            }
            left = left.saturating_sub(1);
            if left > 0 {
                let _ = client.send(&words);
            }
            1
        })?;
        Ok(begun.elapsed())
    }

    /// Sends DNS queries, each from a different port.
    pub fn ask(&mut self, count: u64) -> Result<Duration, String> {
        let all: Vec<UdpSocket> =
            self.sockets.iter().map(|s| s.try_clone().expect("descriptors are enough")).collect();
        let mut number = 0;
        let mut next = || {
            let [a, b] = (number as u16).to_be_bytes();
            let question =
                [&[a, b, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0][..], b"\x06server\x03lan\0\0\x01\0\x01"]
                    .concat();
            let sent = number == count || all[number as usize % ASKERS].send(&question).is_ok();
            number += u64::from(number < count);
            sent
        };
        let begun = Instant::now();
        if !(0..ASKED).all(|_| next()) {
            return Err("a question can't be sent".to_owned());
        }
        self.heard(count as usize, |client| {
            let mut answer = [0; 512];
            let answered = client.recv(&mut answer).is_ok_and(|_| answer[2] == 0x81);
            usize::from(answered && next())
        })?;
        Ok(begun.elapsed())
    }

    /// Lets the clients receive until `count` datagrams have arrived.
    fn heard(
        &mut self,
        count: usize,
        mut hear: impl FnMut(&UdpSocket) -> usize,
    ) -> Result<(), String> {
        let (mut all, mut last) = (0, Instant::now());
        while all < count {
            let n =
                self.epoll.wait(Some(Duration::from_secs(1))).map_err(|e| format!("epoll: {e}"))?;
            for client in (0..n).map(|i| self.epoll.event(i).token as usize) {
                // Read everything, because an edge-triggered event is reported only once.
                while let heard @ 1.. = hear(&self.sockets[client]) {
                    (all, last) = (all + heard, Instant::now());
                }
            }
            if last.elapsed() > STALL_TIMEOUT {
                return Err(format!("stalled after {all} of {count} datagrams"));
            }
        }
        Ok(())
    }
}

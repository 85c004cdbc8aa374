//! A DNS server that gives the same answer for every name. Tests can change the answer. It also
//! writes the files that make hosts use this server.

use super::{Host, LAB_DIR, sh};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// A DNS server on a host.
#[derive(Clone)]
pub struct Dns {
    answer: Arc<Mutex<Option<Vec<Ipv4Addr>>>>,
    asked: Arc<AtomicUsize>,
    ignores_ipv6: Arc<AtomicBool>,
}

impl Dns {
    /// Listens on `host`. All hosts of this test use it as their DNS server, for programs that
    /// start after this call.
    pub fn start(host: &Host, answer: &[Ipv4Addr]) -> Dns {
        let socket = host
            .enter(|| UdpSocket::bind((host.ip4(), 53)).expect("a fresh host has no DNS server"));
        let dns = Dns {
            answer: Arc::new(Mutex::new(Some(answer.to_vec()))),
            asked: Arc::default(),
            ignores_ipv6: Arc::default(),
        };
        let server = dns.clone();
        std::thread::spawn(move || server.serve(&socket));

        let file = format!("{LAB_DIR}/resolv.conf");
        let ip = host.ip4();
        std::fs::write(&file, format!("nameserver {ip}\noptions timeout:1 attempts:2\n"))
            .expect("the lab's directory is writable");
        sh(&format!("mount --bind {file} /etc/resolv.conf"));
        dns
    }

    fn serve(&self, socket: &UdpSocket) {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            let datagram = &buffer[..length];
            let Some(question) = find_question(datagram) else {
                panic!("{from} has sent {length} bytes that are no DNS query: {datagram:02x?}");
            };

            self.asked.fetch_add(1, Ordering::SeqCst);
            if self.ignores_ipv6.load(Ordering::SeqCst) && !wants_ipv4(question) {
                continue;
            }

            let answer = self.answer.lock().expect("not poisoned").clone();
            if let Some(addresses) = answer {
                reply(socket, from, question, &addresses);
            }
        }
    }

    /// Changes the answer. With `None` the server stops responding.
    pub fn set(&self, answer: Option<&[Ipv4Addr]>) {
        *self.answer.lock().expect("not poisoned") = answer.map(<[_]>::to_vec);
    }

    /// Never responds to questions for IPv6 addresses, like some routers.
    pub fn ignore_ipv6(&self) {
        self.ignores_ipv6.store(true, Ordering::SeqCst);
    }

    /// Delays all replies until the returned guard is dropped, like a server that has to ask others
    /// first.
    pub fn delay_replies(&self) -> MutexGuard<'_, impl Sized> {
        self.answer.lock().expect("not poisoned")
    }

    /// Returns the number of queries received so far.
    pub fn asked(&self) -> usize {
        self.asked.load(Ordering::SeqCst)
    }
}

/// Returns the start of a query: the header, the name, and the question's type and class.
fn find_question(datagram: &[u8]) -> Option<&[u8]> {
    const HEADER_LEN: usize = 12;
    const TYPE_AND_CLASS_LEN: usize = 4;

    let name_len = datagram.get(HEADER_LEN..)?.iter().position(|&byte| byte == 0)? + 1;
    datagram.get(..HEADER_LEN + name_len + TYPE_AND_CLASS_LEN)
}

/// Returns true if the question has the type A and the class IN.
fn wants_ipv4(question: &[u8]) -> bool {
    question.ends_with(&[0, 1, 0, 1])
}

/// Replies as in RFC 1035 section 4.1: the question, followed by an A record for each address.
/// Queries for other types get no records.
fn reply(socket: &UdpSocket, to: SocketAddr, question: &[u8], addresses: &[Ipv4Addr]) {
    let records = if wants_ipv4(question) { addresses } else { &[] };
    let mut reply = question.to_vec();
    reply[2..4].copy_from_slice(&[0x81, 0x80]); // a reply, recursion available, no error
    reply[6..12].copy_from_slice(&[0, records.len() as u8, 0, 0, 0, 0]);
    for address in records {
        // the name above, type A, class IN, TTL 0, 4 bytes
        reply.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4]);
        reply.extend(address.octets());
    }
    let _ = socket.send_to(&reply, to); // the client may be gone
}

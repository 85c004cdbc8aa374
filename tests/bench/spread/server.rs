//! The backend: one thread that replies to each request with a piece of the pattern. It uses
//! edge-triggered events, like the forwarder.

use super::pattern::{PIECE, Pattern, REQUEST, parse, start_of};
use kube_vip_sys::epoll::{Epoll, ReadyEvent};
use kube_vip_sys::tcp;
use lab::Host;
use std::collections::VecDeque;
use std::io::ErrorKind::WouldBlock;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

/// Token of its only listener. Those of connections are their slots.
const LISTENER: u64 = 1 << 32;
/// Maximum number of sends to one connection before the others get their turn.
const SENDS: usize = 32;

struct Peer {
    fd: OwnedFd,
    request: [u8; REQUEST],
    have: usize,
    /// Position in the pattern where the response continues, and how much is left.
    at: u64,
    left: u64,
    ended: bool,
}

/// Starts the server on `host`. It runs until the end of the process.
pub fn start(host: &Host, address: SocketAddr) {
    let listener = host.enter(|| tcp::listen(address, false, 4096)).expect("the server can listen");
    std::thread::spawn(move || serve(&listener));
}

fn serve(listener: &OwnedFd) {
    let pattern = Pattern::new();
    let mut epoll = Epoll::new().expect("epoll");
    epoll.add_source(listener, LISTENER).expect("epoll takes a listener");
    let (mut peers, mut free, mut again) =
        (Vec::<Option<Peer>>::new(), Vec::new(), VecDeque::new());
    loop {
        let n = epoll
            .wait((!again.is_empty()).then_some(std::time::Duration::ZERO))
            .expect("epoll works");
        for event in (0..n).map(|i| epoll.event(i)).collect::<Vec<ReadyEvent>>() {
            if event.token == LISTENER {
                accept_all(&epoll, listener, &mut peers, &mut free);
                continue;
            }
            if let Some(Some(peer)) = peers.get_mut(event.token as usize) {
                peer.ended |= event.is_read_closed() || event.is_hung_up() || event.has_error();
                again.push_back(event.token as usize);
            }
        }
        for _ in 0..again.len() {
            let Some(slot) = again.pop_front() else { break };
            let Some(Some(peer)) = peers.get_mut(slot) else { continue };
            match turn(peer, &pattern) {
                Turn::Wait => {}
                Turn::Again => again.push_back(slot),
                Turn::Close => {
                    peers[slot] = None;
                    free.push(slot);
                }
            }
        }
    }
}

fn accept_all(
    epoll: &Epoll,
    listener: &OwnedFd,
    peers: &mut Vec<Option<Peer>>,
    free: &mut Vec<usize>,
) {
    while let Ok((fd, _)) = tcp::accept(listener) {
        let slot = free.pop().unwrap_or(peers.len());
        if epoll.add_connection(&fd, slot as u64).is_err() {
            return;
        }
        let peer = Peer { fd, request: [0; REQUEST], have: 0, at: 0, left: 0, ended: false };
        if slot == peers.len() { peers.push(Some(peer)) } else { peers[slot] = Some(peer) }
    }
}

enum Turn {
    Wait,
    Again,
    Close,
}

fn turn(peer: &mut Peer, pattern: &Pattern) -> Turn {
    for _ in 0..SENDS {
        if peer.left > 0 {
            match tcp::send(
                peer.fd.as_fd(),
                pattern.at(peer.at, peer.left.min(PIECE as u64)),
                false,
            ) {
                Ok(n) => (peer.at, peer.left) = (peer.at + n as u64, peer.left - n as u64),
                Err(e) if e.kind() == WouldBlock => return Turn::Wait,
                Err(_) => return Turn::Close,
            }
            continue;
        }
        let room = REQUEST - peer.have;
        let n = match tcp::recv(peer.fd.as_fd(), &mut peer.request[peer.have..]) {
            Ok(0) => return Turn::Close,
            Ok(n) => n,
            Err(e) if e.kind() == WouldBlock => return Turn::Wait,
            Err(_) => return Turn::Close,
        };
        peer.have += n;
        if peer.have < REQUEST {
            // a short read means that there is no more data, unless the stream has ended
            if n < room && !peer.ended {
                return Turn::Wait;
            }
            continue;
        }
        peer.have = 0;
        let Some((number, len)) = parse(&peer.request) else {
            return Turn::Close;
        };
        (peer.at, peer.left) = (start_of(number), len);
    }
    Turn::Again
}

//! Passes frames between the daemon and the router of a pair.

use super::Keeper;
use crate::frames::{self, MAX_FRAME_LEN};
use crate::messages::{FromKeeper, send_message};
use kube_vip_holds::{RouterEntry, RouterFrame};
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::packet::FrameListener;
use std::time::Duration;

/// Any machine can send replies, so at most this many are read in each interval. With the
/// shortest lease, the router sends 40.
const MAX_REPLIES: usize = 256;
const REPLY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct RouterReplies {
    /// For IPv4 and IPv6. Each looks at all packets of the host, so it is only opened when needed.
    pub listeners: [Option<FrameListener>; 2],
    count: usize,
    interval_end: Instant,
}

impl RouterReplies {
    pub(crate) fn paused_until(&self) -> Option<Instant> {
        (self.count >= MAX_REPLIES && clock::now() < self.interval_end).then_some(self.interval_end)
    }
}

impl Keeper {
    /// A frame that can't be sent is like one that gets lost. A write for any other address than the
    /// lock's would let the daemon steal that host's traffic.
    pub(super) fn send_to_router(&mut self, index: u32, entry: RouterEntry, frame: RouterFrame) {
        let configured = self.config.peers.as_ref().and_then(|peers| peers.lock_address);
        if !frames::is_link_local_lock(entry.lock) && configured != Some(entry.lock) {
            return;
        }
        let listener = &mut self.router_replies.listeners[usize::from(entry.lock.is_ipv6())];
        if listener.is_none() {
            *listener = frames::listen_for_router(entry.lock).ok();
        }
        let mac = self.host.known.links.get(&index).and_then(|link| link.mac);
        let frame = mac.and_then(|mac| frames::build_for_router(frame, mac, entry));
        if let Some((sockets, frame)) = self.frames.as_ref().zip(frame) {
            let _ = sockets.sender.send(index, frame.as_bytes());
        }
    }

    /// A switch that floods also delivers the replies for the other node, which prove nothing.
    pub(super) fn read_router_replies(&mut self) {
        let (now, mut buffer) = (clock::now(), [0; MAX_FRAME_LEN]);
        if now >= self.router_replies.interval_end {
            (self.router_replies.count, self.router_replies.interval_end) =
                (0, now + REPLY_INTERVAL);
        }
        let mut count = self.router_replies.count;
        for listener in self.router_replies.listeners.iter().flatten() {
            while count < MAX_REPLIES
                && let Ok((len, index)) = listener.receive(&mut buffer)
            {
                count += 1;
                let mac = self.host.known.links.get(&index).and_then(|link| link.mac);
                let reply =
                    frames::parse_router_reply(&buffer[..len]).filter(|it| mac == Some(it.to));
                if let Some((reply, daemon)) = reply.zip(self.daemon.socket.as_ref()) {
                    let _ = send_message(daemon, &FromKeeper::Router(reply));
                }
            }
        }
        self.router_replies.count = count;
    }
}

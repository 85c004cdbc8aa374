//! Passes frames between the daemon and the router of a pair.

use super::Keeper;
use crate::frames::{self, MAX_FRAME_LEN};
use crate::messages::{FromKeeper, send_message};
use kube_vip_holds::{RouterEntry, RouterFrame};
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::packet::{FrameListener, FramePattern};
use std::time::Duration;

/// Any machine in the network can forge replies, so at most this many are read in each interval.
/// With the shortest lease, the router sends 40.
const MAX_REPLIES: usize = 256;
const REPLY_INTERVAL: Duration = Duration::from_millis(100);
/// The daemon may test other routers and locks while one is in use.
const MAX_ENTRIES: usize = 8;

#[derive(Default)]
pub(super) struct RouterReplies {
    /// For IPv4 and IPv6. Each looks at all packets of the host, so it is only opened when needed.
    pub listeners: [Option<FrameListener>; 2],
    /// The replies for the entries that were used last, the newest at the end.
    patterns: Vec<FramePattern>,
    count: usize,
    interval_end: Instant,
}

impl RouterReplies {
    /// Lets the router's replies for this entry pass.
    fn listen_for(&mut self, entry: &RouterEntry) {
        let pattern = frames::reply_pattern(entry);
        let is_known = self.patterns.contains(&pattern);
        self.patterns.retain(|known| *known != pattern);
        self.patterns.push(pattern);
        if self.patterns.len() > MAX_ENTRIES {
            self.patterns.remove(0);
        }

        let listener = &mut self.listeners[usize::from(entry.lock.is_ipv6())];
        if is_known && listener.is_some() {
            return;
        }

        if listener.is_none() {
            *listener = frames::listen_for_router(entry).ok();
        }
        let is_set =
            listener.as_ref().is_some_and(|open| open.set_patterns(&self.patterns).is_ok());
        if !is_set {
            self.patterns.pop(); // the next frame for this entry tries again
        }
    }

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

        self.router_replies.listen_for(&entry);
        let Some(sockets) = &self.frames else { return };
        let Some(mac) = self.host.known.links.get(&index).and_then(|link| link.mac) else { return };

        if let Some(built) = frames::build_for_router(frame, mac, entry) {
            let _ = sockets.sender.send(index, built.as_bytes());
        }
        if frame == RouterFrame::Write
            && let Some(confirmation) = frames::build_confirmation(mac, entry)
        {
            let _ = sockets.sender.send(index, confirmation.as_bytes());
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
                    frames::parse_router_reply(&buffer[..len], &self.router_replies.patterns)
                        .filter(|reply| mac == Some(reply.to));
                if let Some((reply, daemon)) = reply.zip(self.daemon.socket.as_ref()) {
                    let _ = send_message(daemon, &FromKeeper::Router(reply));
                }
            }
        }
        self.router_replies.count = count;
    }
}

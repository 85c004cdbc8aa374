//! Passes frames between the daemon and a router that has the third vote of a pair.
//!
//! The loop sends them itself, because they must leave in order with its announcements.

use super::Keeper;
use crate::frames::{self, MAX_FRAME_LEN, RouterReply};
use crate::messages::{FromKeeper, send_message};
use kube_vip_holds::{Router, RouterFrame};
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::packet::FrameListener;
use std::net::IpAddr;
use std::time::Duration;

/// Any machine can send replies, so at most this many are read in each interval. Eight addresses
/// with the fastest preset get 70.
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
    pub fn paused_until(&self) -> Option<Instant> {
        (self.count >= MAX_REPLIES && clock::now() < self.interval_end).then_some(self.interval_end)
    }
}

impl Keeper {
    /// A frame that can't be sent is like one that gets lost.
    pub(super) fn send_to_router(&mut self, address: IpAddr, router: Router, frame: RouterFrame) {
        let Some(row) = self.find_row(address).map(|row| &self.rows[row]) else { return };
        let listener = &mut self.router_replies.listeners[usize::from(address.is_ipv6())];
        if listener.is_none() {
            *listener = frames::listen_for_router(address).ok();
        }
        if let (Some(sockets), Some(mac), Some(own)) = (&self.frames, row.mac, row.situation.own)
            && let Some(frame) = frames::build_for_router(frame, mac, [address, own.addr()], router)
        {
            let _ = sockets.sender.send(row.ownership.interface_index, frame.as_bytes());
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
                let is_for_row = |reply: &RouterReply| {
                    let row = self.find_row(reply.address).map(|row| &self.rows[row]);
                    row.is_some_and(|row| {
                        row.ownership.interface_index == index && row.mac == Some(reply.to)
                    })
                };
                let reply = frames::parse_router_reply(&buffer[..len]).filter(is_for_row);
                if let Some((reply, daemon)) = reply.zip(self.daemon.socket.as_ref()) {
                    let _ = send_message(daemon, &FromKeeper::Router(reply));
                }
            }
        }
        self.router_replies.count = count;
    }
}

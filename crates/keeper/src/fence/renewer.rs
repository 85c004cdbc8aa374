//! Renews the timers of the fence without a transaction.

use super::nft_messages::{self, LOOPBACK_INDEX};
use super::table::{ALIVE_PROTOCOLS, FenceTable};
use crate::decisions::{Renewal, TimerEnd};
use crate::frames::build_renewals;
use crate::netlink::NetlinkClient;
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::netlink::NetlinkSocket;
use kube_vip_sys::packet::FrameSender;
use std::io;

#[derive(Debug)]
pub struct FenceRenewer {
    table: FenceTable,
    frame_sender: FrameSender,
    /// For questions. The kernel also answers them during a transaction of another program.
    queries: NetlinkClient,
}

impl FenceRenewer {
    pub(super) fn open(table: FenceTable) -> io::Result<Self> {
        let queries = NetlinkClient::new(NetlinkSocket::open_netfilter()?, 256, 1024);
        Ok(Self { table, frame_sender: FrameSender::open()?, queries })
    }

    /// Sends the frames, and returns when the timer ends according to the kernel. `None` if it
    /// doesn't run.
    pub fn renew(&mut self, Renewal { source, step, families }: Renewal) -> Option<TimerEnd> {
        let [ipv4, ipv6] = families;
        let is_used = [ipv4, ipv4, ipv6]; // ARP belongs to IPv4
        let frames = build_renewals(self.table.renewal_token(source, step));
        for (frame, _) in frames.iter().zip(is_used).filter(|(_, is_used)| *is_used) {
            let _ = self.frame_sender.send(LOOPBACK_INDEX, frame.as_bytes()); // `lo` may be down
        }
        let mut end = TimerEnd { earliest: Instant::NEVER, latest: Instant::default() };
        for (protocol, _) in ALIVE_PROTOCOLS.iter().zip(is_used).filter(|(_, is_used)| *is_used) {
            let asked_at = clock::now();
            let remaining = self.queries.request_message(
                |b| self.table.add_timer_request(b.clear(), source, *protocol),
                nft_messages::parse_remaining_time,
            )?;
            end.earliest = end.earliest.min(asked_at + remaining);
            end.latest = end.latest.max(clock::now() + remaining);
        }
        Some(end)
    }
}

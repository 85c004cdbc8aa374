//! Sends [tickles](build_tickle) to the clients of an earlier holder, so that they connect again.
//!
//! The daemon and the peers aren't trusted here. Whatever they ask for, tickles only leave from a
//! VIP that this node holds, and at a limited rate. They pass the fence like any other packet.

use crate::family::PerFamily;
use crate::frames::build_tickle;
use crate::kernel::nft::syntax::{ACK, SYN};
use kube_vip_common::connections::{ClientConnection, MAX_CONNECTIONS};
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::packet::PacketSender;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// At most 5,000 packets a second.
const BURST_SIZE: usize = 50;
const BURST_INTERVAL: Duration = Duration::from_millis(10);
/// Enough for the clients of two nodes.
const MAX_PENDING: usize = 2 * MAX_CONNECTIONS;
/// Packets for clients that are off wait in the socket for 3 s, and must leave room for the others.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

struct Round {
    /// The time since the last round, or since the order.
    delay: Duration,
    flags: u8,
}

/// A SYN-ACK passes NAT and stateful firewalls, which mostly drop a stray ACK. But only an ACK opens
/// this node's own firewall for the answer, if that drops new packets without SYN. Linux answers at
/// most two such packets a second. The late rounds are for clients whose switch has lost power too.
const ROUNDS: [Round; 8] = [
    Round { delay: Duration::from_millis(10), flags: SYN | ACK },
    Round { delay: Duration::from_millis(600), flags: SYN | ACK },
    Round { delay: Duration::from_secs(1), flags: SYN | ACK },
    Round { delay: Duration::from_secs(1), flags: ACK },
    Round { delay: Duration::from_secs(5), flags: SYN | ACK },
    Round { delay: Duration::from_secs(10), flags: SYN | ACK },
    Round { delay: Duration::from_secs(30), flags: SYN | ACK },
    Round { delay: Duration::from_secs(90), flags: SYN | ACK },
];

/// The next packet for a connection. The one that is due first is the smallest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Tickle {
    due_at: Instant,
    /// An index into [`ROUNDS`].
    round: usize,
    connection: ClientConnection,
}

#[derive(Default)]
pub(super) struct Tickler {
    pending: BTreeSet<Tickle>,
    next_burst: Instant,
    /// Only open while tickles are pending.
    senders: PerFamily<Option<PacketSender>>,
}

impl Tickler {
    pub(super) fn add(&mut self, connections: Vec<ClientConnection>, now: Instant) {
        for connection in connections.into_iter().filter(ClientConnection::is_plausible) {
            self.pending.insert(Tickle { due_at: now + ROUNDS[0].delay, round: 0, connection });
            if self.pending.len() > MAX_PENDING {
                self.pending.pop_last();
            }
        }
    }

    /// Sends the tickles that are due for the sorted VIPs in `held`. Returns when more are due.
    pub(super) fn send_due(&mut self, held: &[IpAddr]) -> Instant {
        for tickle in self.take_due(held, clock::now()) {
            self.send(tickle);
        }

        let Some(next) = self.pending.first() else {
            self.senders = PerFamily::default();
            return Instant::NEVER;
        };
        next.due_at.max(self.next_burst)
    }

    /// Returns the tickles that may be sent now, and schedules their next round.
    fn take_due(&mut self, held: &[IpAddr], now: Instant) -> Vec<Tickle> {
        let mut burst = Vec::new();
        if now < self.next_burst {
            return burst;
        }

        while burst.len() < BURST_SIZE
            && let Some(&tickle) = self.pending.first()
            && tickle.due_at <= now
        {
            self.pending.pop_first();
            let round = tickle.round + 1;
            if let Some(next) = ROUNDS.get(round) {
                self.pending.insert(Tickle { due_at: now + next.delay, round, ..tickle });
            }

            if held.binary_search(&tickle.connection.vip.ip()).is_ok() {
                burst.push(tickle);
                self.next_burst = now + BURST_INTERVAL;
            }
        }
        burst
    }

    /// Errors are ignored: a packet that can't be sent is like one that gets lost.
    fn send(&mut self, tickle: Tickle) {
        let ClientConnection { vip, client } = tickle.connection;
        let sender = self.senders.of_mut(vip.ip());
        if sender.is_none()
            && let Ok(opened) = PacketSender::open(vip.ip())
        {
            let _ = opened.set_buffer_size(SOCKET_BUFFER_BYTES);
            *sender = Some(opened);
        }

        if let Some(sender) = sender {
            let _ =
                sender.send(client.ip(), &build_tickle(vip, client, ROUNDS[tickle.round].flags));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 9));

    fn connection(vip: &str, client: &str) -> ClientConnection {
        ClientConnection { vip: vip.parse().unwrap(), client: client.parse().unwrap() }
    }

    fn at(millis: u64) -> Instant {
        Instant::default() + Duration::from_millis(millis)
    }

    #[test]
    fn only_real_clients_of_a_held_vip_are_tickled() {
        let real = connection("10.0.0.9:80", "10.0.0.5:1");
        let mut orders = vec![real, connection("10.0.0.8:80", "10.0.0.5:1")];
        for client in ["127.0.0.1:1", "224.0.0.1:1", "255.255.255.255:1", "[fd00::1]:1"] {
            orders.push(connection("10.0.0.9:80", client));
        }

        let mut tickler = Tickler::default();
        tickler.add(orders, at(0));
        let sent = (0..140_000).flat_map(|millis| tickler.take_due(&[VIP], at(millis)));
        assert_eq!(Vec::from_iter(sent.map(|tickle| tickle.connection)), [real; ROUNDS.len()]);
        assert!(tickler.pending.is_empty());
    }

    #[test]
    fn a_flood_of_orders_is_limited() {
        let orders = (0..100).map(|port| connection("10.0.0.9:80", &format!("10.0.0.5:{port}")));
        let orders: Vec<_> = orders.collect();

        let mut tickler = Tickler::default();
        let mut sent = 0;
        for millis in 0..1010 {
            tickler.add(orders.clone(), at(millis));
            sent += tickler.take_due(&[VIP], at(millis)).len();
        }
        assert_eq!((sent, tickler.pending.len()), (5000, MAX_PENDING));
    }
}

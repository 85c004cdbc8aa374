//! Closes the TCP connections to a VIP before it moves to another node.
//!
//! Both the client and the local service notice it. A client that only receives would otherwise
//! wait forever: it sends nothing that the next holder could reject.

use crate::frames::build_stray_segments;
use crate::kernel::conntrack::Conntrack;
use crate::kernel::nft::{Nft, TableId, Transaction};
use crate::kernel::sockets::{Connection, Sockets};
use crate::rules::resets::{self, EndingConnections};
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::packet::PacketSender;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

/// Connections to close in one step, which then takes a few milliseconds.
const CONNECTIONS_PER_STEP: usize = 100;
/// Pause before connections are listed again if none of them has ended. On a busy machine, another
/// thread may still have to deliver the packets.
const DELIVERY_TIME: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClosingMethod {
    /// The kernel closes them.
    Destroy,
    /// Both ends get a reset, with [these rules](resets).
    Reset,
}

#[derive(Debug)]
pub struct ConnectionCloser {
    sockets: Sockets,
    /// `None` if this kernel doesn't track connections.
    conntrack: Option<Conntrack>,
    /// For [`ClosingMethod::Reset`], with IPv4 and IPv6.
    senders: Option<[Option<PacketSender>; 2]>,
    /// For [`ClosingMethod::Destroy`]: those that are still to be closed.
    queued: Vec<Connection>,
}

impl ConnectionCloser {
    /// Opens the sockets for a method, by default the best one that the kernel supports.
    ///
    /// # Errors
    /// If this kernel can neither close connections nor change their packets.
    pub fn open(method: Option<ClosingMethod>, nft: &mut Nft) -> io::Result<Self> {
        let (mut sockets, mut senders) = (Sockets::open()?, None);
        if method.map_or_else(|| !sockets.can_close(), |method| method == ClosingMethod::Reset) {
            let (address, ipv6) = (Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into());
            let (redirected_to, lasting_ports) = (None, Vec::new());
            let sample =
                EndingConnections { address, is_present: true, redirected_to, lasting_ports };
            nft.check(&resets::table(&sample))?;
            senders = Some([Some(PacketSender::open(address)?), PacketSender::open(ipv6).ok()]);
        }
        Ok(Self { sockets, conntrack: Conntrack::open().ok(), senders, queued: Vec::new() })
    }

    /// Closes the connections, until there are none or the time `limit` has passed. Listening
    /// sockets stay open. Errors are ignored: the addresses move in any case.
    pub fn close_all(&mut self, ending: &[EndingConnections], nft: &mut Nft, limit: Duration) {
        let end = clock::now() + limit;
        let possible = ending.iter().filter(|it| it.is_present || self.senders.is_none());
        let ending: BTreeMap<IpAddr, &EndingConnections> =
            possible.map(|it| (it.address, it)).collect();
        let (mut reset_tables, mut last_count) = (Vec::new(), usize::MAX);
        while clock::now() < end {
            let open = self.list(&ending, end);
            if open.is_empty() {
                break;
            }
            match &self.senders {
                Some(senders) => {
                    for (connection, ending) in open.iter().take_while(|_| clock::now() < end) {
                        if !reset_tables.iter().any(|(address, _)| *address == ending.address) {
                            reset_tables.push((ending.address, add_reset_table(ending, nft)));
                        }
                        provoke_answers(senders, connection);
                    }
                }
                None => {
                    self.queued.extend(open.iter().map(|(connection, _)| connection));
                    while clock::now() < end && self.close_queued() {}
                }
            }
            if open.len() >= std::mem::replace(&mut last_count, open.len()) {
                std::thread::sleep(DELIVERY_TIME);
            }
        }
        let _ = nft.delete(&reset_tables.into_iter().map(|(_, id)| id).collect::<Vec<_>>());
    }

    /// Closes some of the connections for which there was no time. Their clients no longer get a reset,
    /// but the service notices it. Returns true if more are left.
    pub(crate) fn close_queued(&mut self) -> bool {
        if !self.queued.is_empty() {
            let some =
                self.queued.split_off(self.queued.len().saturating_sub(CONNECTIONS_PER_STEP));
            self.sockets.close(&some);
            self.queued.shrink_to(self.queued.len().next_power_of_two());
        }
        !self.queued.is_empty()
    }

    /// Returns the connections that have to end, each with the reason.
    fn list<'a>(
        &mut self,
        ending: &BTreeMap<IpAddr, &'a EndingConnections>,
        end: Instant,
    ) -> Vec<(Connection, &'a EndingConnections)> {
        if ending.is_empty() {
            return Vec::new();
        }
        let own: BTreeSet<IpAddr> = ending.values().filter_map(|it| it.redirected_to).collect();
        let listed = self.sockets.list(&ending.keys().chain(&own).copied().collect::<Vec<_>>());
        let mut find_reason = |connection: &Connection| {
            let Connection { local, remote, .. } = connection;
            // A program on this host is the client.
            if ending.get(&remote.ip()).is_some_and(|it| it.lasting_ports.contains(&remote.port()))
            {
                return None;
            }
            if let Some(&it) = ending.get(&local.ip()) {
                return Some(it);
            }
            // This host may have thousands of other connections.
            let conntrack = self.conntrack.as_mut().filter(|_| clock::now() < end)?;
            let requested =
                own.contains(&local.ip()).then(|| conntrack.requested_address(connection));
            let it = *ending.get(&requested.flatten()?)?;
            (!it.lasting_ports.contains(&local.port())).then_some(it)
        };
        listed.into_iter().filter_map(|it| Some((it, find_reason(&it)?))).collect()
    }
}

/// Makes the local socket of a connection answer twice.
fn provoke_answers(
    senders: &[Option<PacketSender>; 2],
    &Connection { local, remote, .. }: &Connection,
) {
    let Some(sender) = &senders[usize::from(local.is_ipv6())] else { return };
    for segment in build_stray_segments(remote, local) {
        let _ = sender.send(local.ip(), &segment); // the connection is listed again
    }
}

fn add_reset_table(ending: &EndingConnections, nft: &mut Nft) -> TableId {
    let (table, mut transaction) = (resets::table(ending), Transaction::default());
    transaction.write(None, &table);
    let _ = nft.commit(transaction); // then the connections stay open
    table.id
}

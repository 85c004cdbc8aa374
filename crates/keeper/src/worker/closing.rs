//! Closes the TCP connections to a VIP before it moves to another node.
//!
//! Both the client and the local program notice it. A client that only receives would otherwise
//! wait forever: it sends nothing that the next holder could reject.

use crate::family::PerFamily;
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

type EndingByVip<'a> = BTreeMap<IpAddr, &'a EndingConnections>;

/// How connections are ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClosingMethod {
    /// The kernel closes the sockets. Needs CONFIG_INET_DIAG_DESTROY.
    Destroy,
    /// Both ends get a reset, with [these rules](resets).
    Reset,
}

/// Finds and closes the connections to VIPs that leave this node.
#[derive(Debug)]
pub struct ConnectionCloser {
    sockets: Sockets,
    /// `None` if this kernel doesn't track connections.
    conntrack: Option<Conntrack>,
    /// The sockets for [`ClosingMethod::Reset`]. `None` with the other method.
    senders: Option<PerFamily<Option<PacketSender>>>,
    /// For [`ClosingMethod::Destroy`]: the connections that are still to be closed.
    queued: Vec<Connection>,
}

impl ConnectionCloser {
    /// Opens the sockets for a method, by default the best one that the kernel supports.
    ///
    /// # Errors
    /// If this kernel can neither close connections nor change their packets.
    pub fn open(method: Option<ClosingMethod>, nft: &mut Nft) -> io::Result<Self> {
        let mut sockets = Sockets::open()?;
        let needs_resets = match method {
            Some(method) => method == ClosingMethod::Reset,
            None => !sockets.can_close(),
        };

        let senders = if needs_resets { Some(open_reset_senders(nft)?) } else { None };
        Ok(Self { sockets, conntrack: Conntrack::open().ok(), senders, queued: Vec::new() })
    }

    /// Closes the connections, until there are none or the time `limit` has passed. Listening
    /// sockets stay open. Errors are ignored: the VIPs move in any case.
    pub fn close_all(&mut self, ending: &[EndingConnections], nft: &mut Nft, limit: Duration) {
        let end = clock::now() + limit;

        // Resets only work while this host has the VIP.
        let can_destroy = self.senders.is_none();
        let by_vip: EndingByVip<'_> = ending
            .iter()
            .filter(|vip| vip.is_present || can_destroy)
            .map(|vip| (vip.vip, vip))
            .collect();

        let mut reset_tables = ResetTables::default();
        let mut last_count = usize::MAX;
        while clock::now() < end {
            let open = self.list(&by_vip, end);
            if open.is_empty() {
                break;
            }

            if let Some(senders) = &self.senders {
                for (connection, vip) in &open {
                    if clock::now() >= end {
                        break;
                    }
                    reset_tables.add_once(vip, nft);
                    provoke_answers(senders, connection);
                }
            } else {
                self.queued.extend(open.iter().map(|(connection, _)| connection));
                while !self.queued.is_empty() && clock::now() < end {
                    self.close_queued();
                }
            }

            // If no connection has ended, the kernel may still have to deliver the packets.
            if open.len() >= last_count {
                std::thread::sleep(DELIVERY_TIME);
            }
            last_count = open.len();
        }

        let _ = nft.delete(&reset_tables.ids);
    }

    /// Closes one batch of the queued connections. Returns true if more are left. If the VIP is
    /// gone already, the clients get no reset, but the local program still notices the end.
    pub(crate) fn close_queued(&mut self) -> bool {
        if self.queued.is_empty() {
            return false;
        }

        let remaining = self.queued.len().saturating_sub(CONNECTIONS_PER_STEP);
        let batch = self.queued.split_off(remaining);
        self.sockets.close(&batch);

        self.queued.shrink_to(remaining.next_power_of_two()); // the keeper's memory is locked
        remaining > 0
    }

    /// Returns the connections that have to end, each with the VIP that it belongs to.
    fn list<'a>(
        &mut self,
        ending: &EndingByVip<'a>,
        end: Instant,
    ) -> Vec<(Connection, &'a EndingConnections)> {
        if ending.is_empty() {
            return Vec::new();
        }

        let redirect_targets: BTreeSet<IpAddr> =
            ending.values().filter_map(|vip| vip.redirected_to).collect();
        let local_addresses: Vec<IpAddr> =
            ending.keys().chain(&redirect_targets).copied().collect();

        let mut found = Vec::new();
        for connection in self.sockets.list(&local_addresses) {
            if let Some(vip) = self.find_ending_vip(&connection, ending, &redirect_targets, end) {
                found.push((connection, vip));
            }
        }
        found
    }

    /// Returns the VIP with which a connection has to end, or `None` if it stays open.
    fn find_ending_vip<'a>(
        &mut self,
        connection: &Connection,
        ending: &EndingByVip<'a>,
        redirect_targets: &BTreeSet<IpAddr>,
        end: Instant,
    ) -> Option<&'a EndingConnections> {
        let Connection { local, remote, .. } = connection;

        // Keep the connection if a local program is the client of a port that all nodes serve.
        if ending.get(&remote.ip()).is_some_and(|vip| vip.lasting_ports.contains(&remote.port())) {
            return None;
        }
        if let Some(vip) = ending.get(&local.ip()) {
            return Some(vip);
        }

        // The connection may have been redirected from a VIP. Finding that out takes a request to
        // the kernel, and this host may have thousands of other connections.
        let conntrack = self.conntrack.as_mut()?;
        if clock::now() >= end || !redirect_targets.contains(&local.ip()) {
            return None;
        }
        let requested = conntrack.requested_address(connection)?;
        let vip = ending.get(&requested)?;
        if vip.lasting_ports.contains(&local.port()) { None } else { Some(vip) }
    }
}

/// Makes the local socket of a connection answer twice.
fn provoke_answers(
    senders: &PerFamily<Option<PacketSender>>,
    &Connection { local, remote, .. }: &Connection,
) {
    let Some(sender) = senders.of(local.ip()) else { return };
    for segment in build_stray_segments(remote, local) {
        let _ = sender.send(local.ip(), &segment); // the connection is listed again
    }
}

/// Checks that the kernel accepts the rules for resets, and opens the sockets. IPv6 may be missing.
fn open_reset_senders(nft: &mut Nft) -> io::Result<PerFamily<Option<PacketSender>>> {
    let sample = EndingConnections {
        vip: Ipv4Addr::UNSPECIFIED.into(),
        is_present: true,
        redirected_to: None,
        lasting_ports: Vec::new(),
    };
    nft.check(&resets::table(&sample))?;

    Ok(PerFamily {
        ipv4: Some(PacketSender::open(Ipv4Addr::UNSPECIFIED.into())?),
        ipv6: PacketSender::open(Ipv6Addr::UNSPECIFIED.into()).ok(),
    })
}

/// The tables for resets that have been added, and have to be deleted afterwards.
#[derive(Default)]
struct ResetTables {
    vips: Vec<IpAddr>,
    ids: Vec<TableId>,
}

impl ResetTables {
    /// Adds the table for a VIP, unless that has been done.
    fn add_once(&mut self, ending: &EndingConnections, nft: &mut Nft) {
        if self.vips.contains(&ending.vip) {
            return;
        }

        let table = resets::table(ending);
        let mut transaction = Transaction::default();
        transaction.write(None, &table);
        let _ = nft.commit(transaction); // if this fails, the connections stay open

        self.vips.push(ending.vip);
        self.ids.push(table.id);
    }
}

//! Reads the kernel's [set of connections](crate::rules::clients), and tells the daemon what has
//! changed.

use super::Serving;
use super::tables::Tables;
use crate::kernel::nft::{TableId, Transaction};
use crate::messages::{ClientsReport, send_message};
use crate::rules::clients::{ESTABLISHED, add_connections, keys_in, parse_key};
use kube_vip_common::connections::{
    CONNECTIONS_PER_MESSAGE, ClientConnection, ConnectionNews, MAX_CONNECTIONS,
};
use kube_vip_spread::SpreadPort;
use kube_vip_sys::clock::{self, Instant};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

/// A power cut leaves the clients waiting that have connected since the last list.
const LIST_INTERVAL: Duration = Duration::from_secs(2);
/// A set that overflows between two lists may take long to read.
const FULL_LIST_INTERVAL: Duration = Duration::from_secs(10);
/// Pause after the daemon's socket was full, or the kernel's answer was interrupted.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The connections of a VIP stay listed for this long after it has left. The next holder may be
/// slow or cut off, and if the VIP returns instead, they go on.
const LINGER_TIME: Duration = Duration::from_mins(5);
/// A deletion fails as a whole if one of its connections has ended meanwhile.
const DELETIONS_PER_TRANSACTION: usize = 500;

#[derive(Default)]
pub(super) struct ClientList {
    /// Sorted.
    held: Vec<IpAddr>,
    /// The VIPs that have left, each with the end of its [`LINGER_TIME`].
    lingering: BTreeMap<IpAddr, Instant>,
    /// The VIPs that have come back since the last list. A holder in between has forgotten their
    /// connections, so they are reported again.
    returned: BTreeSet<IpAddr>,
    reported: BTreeSet<ClientConnection>,
    next_list: Instant,
    /// The kernel had far more connections than fit on the last list.
    has_overflowed: bool,
    /// The daemon waits for [`ClientsReport::Listed`].
    is_requested: bool,
}

impl ClientList {
    /// Returns the VIPs that this node holds, in order.
    pub(super) fn held(&self) -> &[IpAddr] {
        &self.held
    }

    pub(super) fn set_held(&mut self, held: Vec<IpAddr>) {
        let linger_end = clock::now() + LINGER_TIME;
        for vip in self.held.iter().filter(|vip| held.binary_search(vip).is_err()) {
            self.lingering.insert(*vip, linger_end);
        }
        self.returned.extend(held.iter().filter(|vip| self.lingering.remove(vip).is_some()));
        self.held = held;
    }

    pub(super) fn request(&mut self) {
        self.is_requested = true;
        self.next_list = clock::now();
    }

    /// Puts the connections back into each table that was written anew, as after a firewall's
    /// `flush ruleset`. An idle one would never be seen again.
    pub(super) fn restore(&self, intact: &[TableId], tables: &mut Tables) {
        for id in tables.client_tables().iter().filter(|id| !intact.contains(id)) {
            let _ = tables.nft.commit(add_connections(id, &self.reported)); // they are only a hint
        }
    }

    /// Reports the changes, if that is due. Returns when it is due next.
    pub(super) fn report(
        &mut self,
        daemon: &OwnedFd,
        serving: &Serving,
        tables: &mut Tables,
    ) -> Instant {
        let serves_any = !self.held.is_empty()
            || !self.lingering.is_empty()
            || serving.spread_vips().next().is_some();
        let may_have_news =
            (serves_any && !serving.watched.is_empty()) || !self.reported.is_empty();
        if !may_have_news && !self.is_requested {
            return Instant::NEVER;
        }

        if clock::now() >= self.next_list {
            let result =
                self.read(serving, tables).and_then(|list| self.send_changes(daemon, &list));
            let pause = match result {
                Ok(()) if self.has_overflowed => FULL_LIST_INTERVAL,
                Ok(()) => LIST_INTERVAL,
                Err(_) => RETRY_INTERVAL,
            };
            self.next_list = clock::now() + pause;
        }
        self.next_list
    }

    /// Returns the connections that this node serves: those with the newest data, if there are too
    /// many. Deletes the rest, and those whose VIP has left long ago.
    fn read(
        &mut self,
        serving: &Serving,
        tables: &mut Tables,
    ) -> io::Result<BTreeSet<ClientConnection>> {
        let now = clock::now();
        let mut found = Vec::new();
        let mut unwanted = Vec::new();

        for id in tables.client_tables() {
            tables.nft.list_elements(&id, ESTABLISHED, &mut |key, time_left| {
                let Some(connection) = parse_key(key) else { return };
                let vip = connection.vip.ip();
                let linger_end = self.lingering.get(&vip);
                let is_served =
                    self.held.binary_search(&vip).is_ok() || is_spread(serving, &connection);

                if is_served || linger_end.is_some_and(|end| now < *end) {
                    found.push((Reverse(time_left), connection));
                } else if linger_end.is_some() {
                    unwanted.push(connection);
                }
            })?;
        }
        self.lingering.retain(|_, end| now < *end);

        // Without room in the set, the kernel would list no new client until a flood has expired.
        self.has_overflowed = found.len() > MAX_CONNECTIONS + DELETIONS_PER_TRANSACTION;
        if found.len() > MAX_CONNECTIONS {
            // The kernel may list an element twice while it resizes the set.
            found.sort_unstable_by_key(|(_, connection)| *connection);
            found.dedup_by_key(|(_, connection)| *connection);
            found.sort_unstable();
            let surplus = found.drain(found.len().min(MAX_CONNECTIONS)..);
            unwanted.extend(surplus.rev().map(|(_, connection)| connection));
        }
        let _ = delete(&unwanted, tables); // what remains expires, or the next list finds it

        // The connections of a VIP that has left were reset, but a reset can get lost. They stay on
        // the list, so that the next holder tickles them.
        let were_reset = self.reported.iter().copied().filter(|connection| {
            self.lingering.contains_key(&connection.vip.ip()) && !is_spread(serving, connection)
        });
        let connections = found.into_iter().map(|(_, connection)| connection);
        let connections = connections.chain(were_reset).take(MAX_CONNECTIONS);
        Ok(connections.filter(ClientConnection::is_plausible).collect())
    }

    fn send_changes(
        &mut self,
        daemon: &OwnedFd,
        list: &BTreeSet<ClientConnection>,
    ) -> io::Result<()> {
        let closed: Vec<_> = self.reported.difference(list).copied().collect();
        let is_news = |connection: &&ClientConnection| {
            !self.reported.contains(connection) || self.returned.contains(&connection.vip.ip())
        };
        let opened: Vec<_> = list.iter().filter(is_news).copied().collect();
        let closed =
            closed.chunks(CONNECTIONS_PER_MESSAGE).map(|part| ConnectionNews::Closed(part.into()));
        let opened =
            opened.chunks(CONNECTIONS_PER_MESSAGE).map(|part| ConnectionNews::Opened(part.into()));

        for news in closed.chain(opened) {
            send_message(daemon, &ClientsReport::News(news.clone()))?;
            news.apply_to(&mut self.reported);
        }
        self.returned.clear();

        if self.is_requested {
            send_message(daemon, &ClientsReport::Listed)?;
            self.is_requested = false;
        }
        Ok(())
    }
}

/// Deletes connections from the kernel's sets. Stops at the first failure, because each one is slow.
fn delete(connections: &[ClientConnection], tables: &mut Tables) -> nix::Result<()> {
    for part in connections.chunks(DELETIONS_PER_TRANSACTION) {
        let mut transaction = Transaction::default();
        for id in tables.client_tables() {
            transaction.delete_elements(&id, ESTABLISHED, &keys_in(&id, part));
        }
        tables.nft.commit(transaction)?;
    }
    Ok(())
}

/// Returns true if this node may serve the connection without holding its VIP.
fn is_spread(serving: &Serving, connection: &ClientConnection) -> bool {
    let port = SpreadPort { port: connection.vip.port(), is_udp: false };
    serving
        .spread_vips()
        .any(|served| served.address == connection.vip.ip() && served.spread.contains(&port))
}

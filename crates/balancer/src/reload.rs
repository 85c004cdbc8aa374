//! Changes while the forwarder runs: a new configuration, new addresses of host names, and results
//! of health checks.

use super::connection::{CONN_EXPIRED, CONN_MUST_RESET};
use super::engine::ForwardingEngine;
use super::health::{self, CheckedBackendId};
use super::listener::{
    self, BalancerListener, ClosedSocket, ListenError, ListenSocket, ListenerState,
};
use super::pool::{PoolBackend, PoolChanges};
use super::{CheckedBackend, ForwarderConfig, udp_sessions};
use kube_vip_config::{BalancerConfig, BindAddress};
use kube_vip_sys::{host, tcp};
use std::io;
use std::net::IpAddr;

/// File descriptors reserved for the rest of the process: raft, control socket, files, standard
/// streams.
const RESERVED_FDS: usize = 64;

/// The sockets of a load balancer: the index of each, and the socket itself if it was just opened.
type ListenerSockets = Vec<(usize, Option<ListenSocket>)>;

impl ForwardingEngine {
    /// Applies a new configuration.
    ///
    /// At the start, everything else works without the sockets that can't be opened. Apply the same
    /// configuration again to try them again. Later, nothing changes if a new socket can't be
    /// opened, because that is more likely a mistake in the file.
    pub fn apply_config(&mut self, config: ForwarderConfig) -> Result<(), ListenError> {
        let ForwarderConfig { balancers, vips, node_addresses, .. } = config;
        let old = self.listeners.iter().enumerate().filter(|(_, l)| l.state == ListenerState::Open);
        let old: Vec<_> = old.map(|(i, l)| (i, l.config.listen_key())).collect();
        let kept = listener::match_listeners(&old, &balancers);
        let (sockets, closed) = self.prepare_sockets(&balancers, &kept, &vips);
        if let Some(known) = &self.closed_sockets {
            let is_new = |socket: &&ClosedSocket| !known.iter().any(|old| old.is_same(socket));
            let problems: Vec<String> =
                closed.iter().filter(is_new).map(|socket| socket.reason.clone()).collect();
            if !problems.is_empty() {
                return Err(ListenError { problems });
            }
        }
        for (s, socket) in sockets.iter().flatten() {
            if let Some(socket) = socket {
                // If this fails, dropping the new sockets also removes them from epoll.
                self.reactor.add_source(&socket.fd, *s as u64)?;
            }
        }
        // Nothing can fail from here on.
        self.log_closed_sockets(&closed);
        (self.closed_sockets, self.node_addresses) = (Some(closed), node_addresses);
        let socket_count = sockets.iter().map(Vec::len).sum();
        self.max_connections = self.connection_limit(&balancers, socket_count);
        self.accept_paused = false; // the next accept checks the new limit
        self.vips = vips;
        self.host_addresses.retain(|host, _| balancers.iter().any(|b| has_backend_host(b, host)));
        for s in 0..self.sockets.len() {
            if !sockets.iter().flatten().any(|(used, _)| *used == s) {
                self.close_socket(s);
            }
        }
        for i in (0..self.listeners.len()).filter(|&i| !kept.contains(&Some(i))) {
            self.drain_listener(i);
        }
        self.listener_order.clear();
        for ((balancer, kept), sockets) in balancers.into_iter().zip(kept).zip(sockets) {
            let i = match kept {
                Some(i) => self.update_listener(i, balancer),
                None if self.stopped => continue,
                None => self.add_listener(balancer),
            };
            self.exclude_loops(i);
            self.listener_order.push(i);
            self.attach_sockets(i, sockets);
        }
        // Another listener may have taken over the last socket of a draining one.
        (0..self.listeners.len()).for_each(|i| self.free_drained_listener(i));
        Ok(())
    }

    /// Logs which sockets can't be opened any more, and which ones are open now.
    fn log_closed_sockets(&self, closed: &[ClosedSocket]) {
        let old = self.closed_sockets.as_deref().unwrap_or_default();
        for socket in closed.iter().filter(|socket| !old.contains(socket)) {
            log::warn!("{}. Until then, everything else works", socket.reason);
        }
        for socket in old.iter().filter(|old| !closed.iter().any(|socket| socket.is_same(old))) {
            log::info!("port {} is free now, or no longer configured", socket.port);
        }
    }

    /// Finds or opens the sockets of each load balancer. Also returns those that can't be opened.
    fn prepare_sockets(
        &self,
        balancers: &[BalancerConfig],
        kept: &[Option<usize>],
        vips: &[IpAddr],
    ) -> (Vec<ListenerSockets>, Vec<ClosedSocket>) {
        let entries = || self.sockets.iter().enumerate();
        let mut old: Vec<(usize, &ListenSocket)> =
            entries().filter_map(|(s, socket)| Some((s, socket.as_ref()?))).collect();
        let vacant = entries().filter(|(_, socket)| socket.is_none()).map(|(s, _)| s);
        let mut free_indexes = vacant.chain(self.sockets.len()..);
        let (mut all, mut closed) = (Vec::new(), Vec::new());
        for (balancer, kept) in balancers.iter().zip(kept) {
            let mut sockets = ListenerSockets::new();
            for vip in listener::listen_addresses(balancer, vips) {
                let fits = |socket: &ListenSocket| {
                    (socket.vip, socket.port, socket.udp) == (vip, balancer.port, balancer.udp)
                };
                let is_own = |socket: &ListenSocket| Some(socket.listener) == *kept;
                let own = old.iter().position(|(_, socket)| fits(socket) && is_own(socket));
                let reusable = own.or_else(|| old.iter().position(|(_, socket)| fits(socket)));
                if let Some(found) = reusable {
                    sockets.push((old.remove(found).0, None));
                    continue;
                }
                if self.stopped {
                    continue;
                }
                match ListenSocket::open(balancer, vip, &self.limits) {
                    Ok(socket) => sockets.extend(free_indexes.next().map(|s| (s, Some(socket)))),
                    Err(socket) => closed.push(ClosedSocket {
                        reason: self.explain_rebind(balancer, vip).unwrap_or(socket.reason),
                        ..socket
                    }),
                }
            }
            all.push(sockets);
        }
        (all, closed)
    }

    /// Explains why a socket can't be opened if this process already listens on the port, but on
    /// other addresses.
    fn explain_rebind(&self, balancer: &BalancerConfig, vip: Option<IpAddr>) -> Option<String> {
        let BalancerConfig { name, port, udp, .. } = balancer;
        let conflicts = |socket: &ListenSocket| {
            (socket.port, socket.udp) == (*port, *udp)
                && *port != 0
                && socket.vip.is_none() != vip.is_none()
        };
        self.sockets.iter().flatten().any(conflicts).then(|| {
            format!(
                "balancer {name}: the addresses of port {port} can't change while running; \
                 restart kube-vip or choose another port"
            )
        })
    }

    /// Returns the maximum number of open connections. Each needs two file descriptors, and the
    /// rest of the process needs some as well.
    fn connection_limit(&self, balancers: &[BalancerConfig], listen_sockets: usize) -> usize {
        let has_checks = balancers.iter().any(|balancer| !balancer.health_checks.is_empty());
        let has_udp = balancers.iter().any(|balancer| balancer.udp);
        let check_fds = if has_checks { health::MAX_PARALLEL_CHECKS } else { 0 };
        let udp_fds = if has_udp { 2 * udp_sessions::max_sessions(self.max_fds) } else { 0 };
        let pipe_fds = 2 * self.limits.max_pipes;
        let other_fds = RESERVED_FDS + check_fds + udp_fds + pipe_fds + listen_sockets;
        (self.max_fds.saturating_sub(other_fds) / 2).max(16).min(self.limits.max_connections)
    }

    /// Adds a listener without sockets, and returns its index.
    fn add_listener(&mut self, balancer: BalancerConfig) -> usize {
        let mut listener = BalancerListener::new(balancer);
        listener.pool.configure(&listener.config, &self.host_addresses);
        listener.pool.choose_tier(self.now);
        match self.listeners.iter().position(|l| l.state == ListenerState::Vacant) {
            Some(i) => {
                self.listeners[i] = listener;
                i
            }
            None => {
                self.listeners.push(listener);
                self.listeners.len() - 1
            }
        }
    }

    fn update_listener(&mut self, i: usize, balancer: BalancerConfig) -> usize {
        let listener = &mut self.listeners[i];
        (listener.config, listener.state) = (balancer, ListenerState::Open);
        self.update_backends(i);
        i
    }

    /// Assigns sockets to listener `i`.
    fn attach_sockets(&mut self, i: usize, sockets: ListenerSockets) {
        let mut addresses = Vec::new();
        for (s, opened) in sockets {
            if self.sockets.len() <= s {
                self.sockets.resize_with(s + 1, || None);
            }
            if opened.is_some() {
                self.sockets[s] = opened;
            }
            if let Some(socket) = &mut self.sockets[s] {
                socket.listener = i;
                addresses.extend(tcp::local_address(&socket.fd).map(|address| address.to_string()));
            }
        }
        let listener = &mut self.listeners[i];
        let protocol = if listener.config.udp { "UDP " } else { "" };
        listener.counters.listen = format!("{protocol}{}", addresses.join(", "));
    }

    fn drain_listener(&mut self, i: usize) {
        let listener = &mut self.listeners[i];
        if listener.state == ListenerState::Open {
            log::info!(
                "balancer {}: removed from the configuration; {}",
                listener.config.name,
                describe_drain(listener.counters.open, &listener.config)
            );
            listener.state = ListenerState::Draining;
            self.close_lost_clients(i);
        }
    }

    /// Updates the backends of listener `i` after its configuration or an address has changed.
    fn update_backends(&mut self, i: usize) {
        let listener = &mut self.listeners[i];
        let PoolChanges { joined, left } =
            listener.pool.configure(&listener.config, &self.host_addresses);
        let name = &listener.config.name;
        for address in joined {
            log::info!("balancer {name}: added backend {address}");
        }
        for (address, open) in left {
            let drain = describe_drain(open, &listener.config);
            log::info!("balancer {name}: removed backend {address}; {drain}");
        }
        self.close_lost_clients(i);
    }

    /// Ends the connections and sessions of listener `i` to backends that stand by. With
    /// `closeWhenDown`, also those to backends that fail their checks or are no longer configured.
    pub(super) fn close_lost_clients(&mut self, i: usize) {
        self.listeners[i].pool.choose_tier(self.now);
        let BalancerListener { config, state, pool, .. } = &self.listeners[i];
        let is_gone = |backend: &PoolBackend| *state != ListenerState::Open || !backend.is_usable();
        let lost_slots = pool.find_slots(|backend| {
            backend.open_connections > 0
                && (pool.is_standing_by(backend) || config.close_when_down && is_gone(backend))
        });
        for slot in lost_slots {
            let BalancerListener { config, pool, log_once, .. } = &self.listeners[i];
            let Some(backend) = pool.get(slot) else { continue };
            if !config.udp || log_once.should_log(self.now, "closing") {
                let (name, open, address) =
                    (&config.name, backend.open_connections, backend.address);
                log::info!("balancer {name}: closing {open} open connections to {address}");
            }
            // An unfinished connect tries the next backend, unless that would blame a good one.
            let flag = if backend.is_usable() { CONN_MUST_RESET } else { CONN_EXPIRED };
            let is_down = backend.is_down();
            let lost = self
                .flag_connections(flag, &|conn| (conn.listener, conn.backend_slot) == (i, slot));
            lost.into_iter().for_each(|key| self.enqueue_connection(key));
            self.take_sessions_from(i, slot, is_down);
        }
    }

    /// Replaces the addresses of a host name. Each address is a backend of its own.
    pub fn on_name_resolved(&mut self, host: &str, addresses: io::Result<Vec<IpAddr>>) {
        // After an error, the last known addresses stay.
        if let Some(Ok(old)) = self.host_addresses.get(host)
            && !addresses.as_ref().is_ok_and(|new| new != old)
        {
            return;
        }
        self.host_addresses.insert(host.to_string(), addresses);
        for i in self.listener_order.clone() {
            if has_backend_host(&self.listeners[i].config, host) {
                self.update_backends(i);
                self.exclude_loops(i);
            }
        }
    }

    /// Returns true if a host name leads back to this load balancer, here or on another node. The
    /// configuration can only refuse that for addresses.
    fn is_loop(&self, balancer: &BalancerConfig, backend: &PoolBackend) -> bool {
        let ip = backend.address.ip();
        let is_own = || {
            ip.is_loopback()
                || ip.is_unspecified()
                || self.node_addresses.contains(&ip)
                || host::list_addresses().contains(&ip)
        };
        backend.target.host().is_some()
            && backend.address.port() == balancer.port
            && (balancer.bind.includes(ip) && self.vips.contains(&ip)
                || balancer.bind == BindAddress::All && is_own())
    }

    /// Marks such backends of listener `i` as down. They aren't checked, so they stay down.
    fn exclude_loops(&mut self, i: usize) {
        let BalancerListener { config, pool, .. } = &self.listeners[i];
        let loops = pool.backends().filter(|backend| self.is_loop(config, backend));
        let loops: Vec<_> = loops.map(|it| (it.address, it.target.clone())).collect();
        for (address, target) in loops {
            let (listener, reason) =
                (&mut self.listeners[i], "its name leads to the load balancer itself");
            let changes =
                listener.pool.on_health_result((address, &target), false, reason, self.now);
            listener.log_backend_changes(changes);
        }
    }

    /// Returns all configured backends, with their health checks.
    pub fn backends_to_check(&self) -> Vec<CheckedBackend> {
        let mut all = Vec::new();
        for &i in &self.listener_order {
            let BalancerListener { config, pool, .. } = &self.listeners[i];
            let checked = |backend: &PoolBackend| CheckedBackend {
                balancer: config.name.clone(),
                address: backend.address,
                target: backend.target.clone(),
                checks: config.health_checks.clone(),
                send_proxy: config.send_proxy,
                is_in_use: backend.is_usable() && backend.open_connections > 0,
            };
            all.extend(
                pool.backends().filter(|it| !it.draining && !self.is_loop(config, it)).map(checked),
            );
        }
        all
    }

    /// Records the result of a health check, which may be the same as before. `reason` explains why
    /// the backend is down.
    pub fn on_health_result(&mut self, backend: &CheckedBackendId, up: bool, reason: &str) {
        let CheckedBackendId { balancer, address, target } = backend;
        // A late result for a load balancer whose checks were just removed is ignored. If it marked the
        // backend as down, no later check would mark it as up again.
        let is_checked = |i: &usize| {
            let config = &self.listeners[*i].config;
            config.name == *balancer && !config.health_checks.is_empty()
        };
        let Some(i) = self.listener_order.iter().copied().find(is_checked) else { return };
        let listener = &mut self.listeners[i];
        let changes = listener.pool.on_health_result((*address, target), up, reason, self.now);
        listener.log_backend_changes(changes);
        self.close_lost_clients(i);
    }
}

/// Describes what happens to the clients of a removed balancer or backend.
fn describe_drain(open: u64, config: &BalancerConfig) -> String {
    match (config.udp, config.close_when_down) {
        (true, _) => format!("closing its {open} sessions"),
        (_, true) => format!("closing its {open} open connections"),
        _ => format!("its {open} open connections continue"),
    }
}

/// Returns true if the load balancer has a backend with this host name.
fn has_backend_host(balancer: &BalancerConfig, host: &str) -> bool {
    balancer.backends.iter().any(|backend| backend.target.host() == Some(host))
}

//! Tries the interfaces, ports and backends that a file adds to a running node.

use kube_vip_balancer::find_listen_problem;
use kube_vip_balancer::health::describe_io_error;
use kube_vip_common::text::to_printable;
use kube_vip_config::{BalancerConfig, BindAddress, Config, VipConfig};
use kube_vip_control::{page, socket};
use kube_vip_preflight as preflight;
use kube_vip_status::{BackendStatus, BalancerStatus, NodeStatus, VipStatus};
use kube_vip_sys::clock::{Instant, now};
use kube_vip_sys::{host, tcp};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How many new backends without a health check are tried. Each needs a descriptor.
const MAX_CONNECTS: usize = 256;
/// The column `st` of a listening socket in /proc/net/tcp.
const LISTENING: &str = "0A";

/// Returns why an interface or a port that `config` adds to the node with this `status` can't be used.
/// What fails there already doesn't count, because a restart makes that no worse.
pub(super) fn find_added_problem(config: &Config, status: &NodeStatus) -> Option<String> {
    let running = &status.machine.balancers;
    let fails_already = |wanted: &BalancerConfig| {
        let exists = status.vips.iter().any(|vip| vip.balancers.contains(&wanted.name));
        exists && !running.iter().any(|own| own.name == wanted.name && !own.listen.is_empty())
    };

    let vips = config.vips.iter().filter(|vip| config.can_hold() && !has_interface_of(vip, status));
    let balancers = config.balancers.iter().filter(|wanted| !fails_already(wanted));
    let of_vips = vips.filter_map(preflight::find_interface_problem);
    let of_balancers = balancers.filter_map(|wanted| find_port_problem(wanted, config, running));
    of_vips.chain(of_balancers).next().or_else(|| find_page_problem(config, status))
}

fn has_interface_of(vip: &VipConfig, status: &NodeStatus) -> bool {
    if vip.interface.is_empty() {
        return status.vips.iter().any(|old| old.address == vip.address);
    }
    let names = [vip.interface.clone(), preflight::expected_interface(vip)];
    status.vips.iter().any(|VipStatus { interface, .. }| names.contains(interface))
}

/// Returns why a load balancer can't open its port, apart from the sockets of the `running` ones.
pub(super) fn find_port_problem(
    wanted: &BalancerConfig,
    config: &Config,
    running: &[BalancerStatus],
) -> Option<String> {
    if config.witness {
        return None;
    }

    let in_use = list_own_addresses(wanted, running);
    if in_use.is_empty() {
        let vips: Vec<IpAddr> = config.vips.iter().map(|vip| vip.address).collect();
        return find_listen_problem(wanted, &vips);
    }
    if !wanted.bind.is_wildcard() {
        return None;
    }

    // The port may move to more addresses, and each of those has to be free.
    let is_own = |ip: &IpAddr| {
        let covers = |own: &IpAddr| own.is_unspecified() && (own.is_ipv6() || ip.is_ipv4());
        in_use.contains(ip) || in_use.iter().any(covers)
    };
    let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let mut others = host::list_addresses();
    others.retain(|ip| wanted.bind.includes(*ip) && !is_own(ip) && !is_link_local(ip));
    find_listen_problem(&BalancerConfig { bind: BindAddress::Vips, ..wanted.clone() }, &others)
}

/// Returns the addresses at which the `running` load balancers have the port of `wanted`.
fn list_own_addresses(wanted: &BalancerConfig, running: &[BalancerStatus]) -> Vec<IpAddr> {
    let alike = running.iter().filter(|own| own.listen.starts_with("UDP ") == wanted.udp);
    let words = alike.flat_map(|own| own.listen.split([' ', ',']));
    let sockets = words.filter_map(|word| word.parse::<SocketAddr>().ok());
    sockets.filter(|socket| socket.port() == wanted.port).map(|socket| socket.ip()).collect()
}

fn find_page_problem(config: &Config, status: &NodeStatus) -> Option<String> {
    let address = config.status_page?;
    let error = page::listen(address).err()?.to_string();

    let problems = &status.machine.facts.as_ref()?.problems;
    let is_known = problems.iter().any(|problem| problem.text.detail.as_ref() == Some(&error));
    let daemon_user = config.control_socket.metadata().ok()?.uid();
    (!is_known && !has_listener(address.port(), daemon_user)).then_some(error)
}

/// Returns true if a process of the user `uid` listens on this TCP port.
fn has_listener(port: u16, uid: u32) -> bool {
    let hex_port = format!(":{port:04X}");
    let wanted_owner = uid.to_string();
    let tables = ["net/tcp", "net/tcp6"].map(|name| host::read_proc(name).unwrap_or_default());

    tables.iter().flat_map(|table| table.lines()).any(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [_, local, _, state, _, _, _, owner, ..] = columns[..] else { return false };
        state == LISTENING && local.ends_with(&hex_port) && owner == wanted_owner
    })
}

/// Warns of the backends that the node didn't have `before`, and that are down.
pub(super) fn warn_of_new_dead_backends(before: &NodeStatus, config: &Config) {
    let Ok(after) = socket::query_node_status(&config.control_socket) else { return };
    let warn = |backend: &BackendStatus, balancer: &str, why: &str| {
        let text = format!("the new backend {backend} of {balancer} is down: {why}");
        eprintln!("{}: warning: {}", config.file.display(), to_printable(&text));
    };

    let mut connects = Vec::new();
    for (running, balancer) in after.machine.balancers.iter().zip(&config.balancers) {
        let old = list_like(before, running).flat_map(|old| &old.backends);
        let known: HashSet<_> = old.map(|backend| (backend.address, &backend.host)).collect();
        // At a limited backend, a connect could take the place of a client.
        let is_limited = balancer.backends.iter().any(|backend| backend.max_connections.is_some());
        let needs_connect = balancer.health_checks.is_empty() && !balancer.udp && !is_limited;

        for backend in &running.backends {
            if backend.weight == 0 || known.contains(&(backend.address, &backend.host)) {
                continue;
            }
            if backend.is_failing() {
                warn(backend, &running.name, backend.why.as_deref().unwrap_or_default());
            } else if let Some(address) = backend.address
                && needs_connect
                && connects.len() < MAX_CONNECTS
            {
                connects.push((backend, &running.name, tcp::connect(address)));
            }
        }
    }

    let deadline = now() + CONNECT_TIMEOUT;
    for (backend, balancer, started) in connects {
        if let Err(error) = started.and_then(|socket| finish_connect(&socket, deadline)) {
            warn(backend, balancer, &describe_io_error(&error));
        }
    }
}

fn finish_connect(socket: &OwnedFd, deadline: Instant) -> io::Result<()> {
    let timeout = PollTimeout::try_from(deadline - now()).unwrap_or(PollTimeout::ZERO);
    if poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLOUT)], timeout)? == 0 {
        return Err(io::ErrorKind::TimedOut.into());
    }
    tcp::take_error(socket.as_fd()).map_or(Ok(()), Err)
}

/// Returns the load balancers in `status` that have this name or port.
pub(super) fn list_like<'a>(
    status: &'a NodeStatus,
    like: &BalancerStatus,
) -> impl Iterator<Item = &'a BalancerStatus> {
    let balancers = status.machine.balancers.iter();
    balancers.filter(|balancer| balancer.name == like.name || balancer.listen == like.listen)
}

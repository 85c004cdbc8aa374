//! Turns a `frontend` or `listen` into load balancers.

use super::checks;
use super::limits::{find_limit, is_identity, list_criteria};
use super::listeners::{Listener, list_listeners};
use super::proxy::{Proxy, Server};
use super::rows::{KEEP_HAPROXY, NEEDS_HTTP, NO_STATS};
use crate::output::{Backend, Balancer};
use crate::source::Statement;
use std::time::Duration;

/// HAProxy's default is no timeout, and this is our longest.
const NO_TIMEOUT: Duration = kube_vip_config::values::limits::IDLE_TIMEOUT.max;

const SAME_SERVER: &str = "Each client address gets the same server now, as long as that works.";

/// Returns a load balancer for each port on which `front` listened.
pub fn read(front: &Proxy<'_>, all: &[Proxy<'_>]) -> Vec<Balancer> {
    let section = front.section;
    if front.is_off() {
        return Vec::new();
    }

    let back = find_servers(front, all);
    let servers = back.map_or(Vec::new(), Proxy::servers);
    let Some(back) = back.filter(|back| !back.is_off() && !servers.is_empty()) else {
        report_missing_servers(section);
        return Vec::new();
    };
    section.used();
    back.section.used();

    // `|` instead of `||`, so that `mode` of both sections is marked as used.
    let is_http = front.is_http() | back.is_http();
    let mut model = read_settings(front, back, &servers, is_http, all);
    let limit = find_limit(front, is_http).or_else(|| find_limit(back, is_http));
    if let Some(rule) = limit {
        model
            .obstacles
            .push(format!("It would accept the clients that `{}` refused.", rule.quote()));
    }
    if model.idle_timeout == Some(NO_TIMEOUT) {
        section.changed("Idle connections had no limit. Now they end after 30 days.");
    }

    let mut balancers = Vec::new();
    let listeners = list_listeners(front);
    for listener in &listeners {
        let Listener { address, port, .. } = *listener;
        let name = name_balancer(front, listener, &listeners);
        let mut balancer = Balancer {
            name,
            port,
            address,
            backends: list_backends(&servers, port),
            ..model.clone()
        };
        read_balance(back, &servers, &mut balancer);
        read_stickiness(back, &mut balancer, is_http);
        read_limit(front, &mut balancer);
        read_encryption(front, listener, &servers, &mut balancer, is_http);
        if listener.parameter("interface, namespace").is_some() {
            balancer.obstacles.push("HAProxy only listened on one interface.".to_owned());
        }
        balancers.push(balancer);
    }

    if is_http {
        for proxy in [front, back] {
            for line in proxy.find_all(NEEDS_HTTP) {
                line.lost(KEEP_HAPROXY);
            }
        }
    }
    balancers
}

fn report_missing_servers(section: &Statement) {
    let is_stats_page =
        section.block.iter().any(|line| line.is("stats") || line.has_word("prometheus-exporter"));
    if is_stats_page {
        section.lost(NO_STATS);
    } else {
        section.lost("No servers were found that all its clients can get. If you need it, keep HAProxy behind the address.");
    }
}

/// Returns the name of the section, with as much of the listener as tells it apart from `all` others.
fn name_balancer(front: &Proxy<'_>, listener: &Listener<'_>, all: &[Listener<'_>]) -> String {
    let mut name = front.name().to_owned();
    if all.len() > 1 {
        name += &format!("-{}", listener.port);
    }

    let shares_port = all.iter().filter(|other| other.port == listener.port).count() > 1;
    if shares_port && let Some(address) = listener.address {
        name += &format!("-{address}");
    }
    name
}

/// Returns the section with the servers for all clients.
fn find_servers<'a, 's>(front: &'a Proxy<'s>, all: &'a [Proxy<'s>]) -> Option<&'a Proxy<'s>> {
    let rules = front.find_all("use_backend");
    let unconditional = rules
        .iter()
        .copied()
        .find(|rule| !rule.has_word("if") && !rule.has_word("unless") && !is_computed(rule));
    if let Some(rule) = unconditional.or(front.take("default_backend")) {
        rule.used();
        return find_backend(rule, all);
    }
    if front.section.is("listen") && !front.servers().is_empty() {
        return Some(front);
    }

    // If all rules lead to one backend, and none asks who the client is, all clients can go there.
    let first = rules.first()?;
    for rule in &rules {
        let asks_who = list_criteria(front, rule).into_iter().any(is_identity);
        if rule.word(1) != first.word(1) || asks_who {
            return None;
        }
    }

    for rule in &rules {
        rule.changed("All clients get these servers now, not only some of them.");
    }
    find_backend(first, all)
}

/// Returns the section that `use_backend` or `default_backend` names.
fn find_backend<'a, 's>(rule: &Statement, all: &'a [Proxy<'s>]) -> Option<&'a Proxy<'s>> {
    all.iter().find(|proxy| proxy.name() == rule.word(1) && !proxy.section.is("frontend"))
}

/// Returns true if rules sent some clients of `front` to other servers.
pub fn loses_rules(front: &Proxy<'_>, all: &[Proxy<'_>]) -> bool {
    for rule in front.find_all("use_backend") {
        // A converted rule leads to the servers that all clients get now.
        if rule.is_converted() {
            continue;
        }

        let target = all.iter().find(|proxy| proxy.name() == rule.word(1));
        if is_computed(rule) || target.is_some_and(|proxy| !proxy.servers().is_empty()) {
            return true;
        }
    }
    false
}

/// Returns true if the rule computes the backend's name: `use_backend %[req.ssl_sni]`.
fn is_computed(rule: &Statement) -> bool {
    rule.word(1).contains("%[")
}

/// Reads what is the same for all ports.
fn read_settings(
    front: &Proxy<'_>,
    back: &Proxy<'_>,
    servers: &[Server<'_>],
    is_http: bool,
    all: &[Proxy<'_>],
) -> Balancer {
    let client = front.take_time("timeout client, clitimeout");
    let server = back.take_time("timeout server, srvtimeout");
    let tunnel = back.take_time("timeout tunnel");
    let both = [client, server].into_iter().flatten();
    // Choose one idle timeout. For HTTP, take the longest, because HAProxy only applied the timeout
    // of the side that it waited for. For TCP, the shorter timeout of the two sides ended an idle
    // connection, unless `timeout tunnel` replaced both.
    let idle = if is_http { both.chain(tunnel).max() } else { tunnel.or(both.min()) };

    let check = checks::read(back, servers, all);
    let closes = servers.iter().any(|server| server.take("on-marked-down").is_some());
    Balancer {
        connect_timeout: back.take_time("timeout connect, contimeout"),
        idle_timeout: Some(idle.unwrap_or(NO_TIMEOUT)),
        close_when_down: closes && check.is_some(),
        check,
        send_proxy: read_send_proxy(servers),
        ..Balancer::default()
    }
}

fn list_backends(servers: &[Server<'_>], port: u16) -> Vec<Backend> {
    let mut backends: Vec<_> = servers.iter().map(|server| read_backend(server, port)).collect();

    // Only the ratio of the weights matters, so equal weights are left out.
    let first = backends.first().and_then(|backend| backend.weight).unwrap_or(1);
    if first > 0 && backends.iter().all(|backend| backend.weight.unwrap_or(1) == first) {
        for backend in &mut backends {
            backend.weight = None;
        }
    }
    backends
}

/// Reads a server of the load balancer that listens on `listen_port`.
fn read_backend(server: &Server<'_>, listen_port: u16) -> Backend {
    let mut port = server.target.port;
    if server.port_offset != 0
        && let Ok(shifted) = u16::try_from(i32::from(listen_port) + server.port_offset)
    {
        port = Some(shifted);
    }

    let is_off = server.take("disabled, enabled").is_some_and(|switch| switch.is("disabled"));
    let weight = server.take_number("weight");
    Backend {
        host: server.target.host.clone(),
        port,
        weight: if is_off { Some(0) } else { weight },
        backup: server.has("backup"),
        max_connections: server.take_number("maxconn").filter(|max| *max > 0),
    }
}

/// Reads how a server is chosen.
fn read_balance(back: &Proxy<'_>, servers: &[Server<'_>], balancer: &mut Balancer) {
    if back.take("option allbackups").is_none()
        && let Some(second) = servers.iter().filter(|server| server.has("backup")).nth(1)
    {
        second.statement.changed("HAProxy only used the first backup that worked. Now all backups are used at the same time.");
    }

    if let Some(balance) = back.take("balance") {
        let method = balance.word(1).split('(').next().unwrap_or_default();
        balancer.balance = match method {
            "" | "roundrobin" | "static-rr" => None,
            "leastconn" | "random" => Some("leastConnections"),
            "source" => Some("sourceHash"),
            "rdp-cookie" => {
                balance.changed(SAME_SERVER);
                Some("sourceHash")
            }
            "first" => {
                for backend in balancer.backends.iter_mut().skip(1) {
                    backend.backup = true;
                }
                if servers.len() > 2 {
                    balance.changed("The first server gets all connections. If it can't take any, the others share them.");
                }
                None
            }
            _ => {
                balance.lost(KEEP_HAPROXY);
                None
            }
        };
    }
}

/// Reads the rules that kept a client with its server. Only the client's address can do that now.
fn read_stickiness(back: &Proxy<'_>, balancer: &mut Balancer, is_http: bool) {
    // Take the statement in any mode, to mark it as used. Cookies only have an effect with HTTP.
    let cookie = back.take("cookie, appsession");
    let cookie = if is_http { cookie } else { None };
    let table = back.take("stick on, stick match, stick store-request");

    for rule in [cookie, back.take("persist rdp-cookie"), table].into_iter().flatten() {
        let is_by_address = rule.word(2).split([',', '(']).next() == Some("src");
        if rule.is("stick") && !is_by_address {
            rule.lost(KEEP_HAPROXY);
        } else {
            balancer.balance = Some("sourceHash");
            rule.changed(SAME_SERVER);
        }
    }
}

/// Converts the frontend's `maxconn`. kube-vip only has limits for backends, so a sole backend gets
/// the limit. With several backends, the limit is reported as lost.
fn read_limit(front: &Proxy<'_>, balancer: &mut Balancer) {
    let Some(limit) = front.section.take("maxconn") else { return };
    match &mut balancer.backends[..] {
        [only] => only.max_connections = only.max_connections.or(limit.parse_value()),
        _ => limit.lost("The only limit is `maxConnections` of each server."),
    }
}

/// Returns the version of the PROXY header that the servers get.
fn read_send_proxy(servers: &[Server<'_>]) -> Option<&'static str> {
    let usual = proxy_version(servers.first()?);
    for server in servers.iter().filter(|server| proxy_version(server) != usual) {
        server.statement.lost("All servers of a load balancer get the same PROXY header. Give this one its own load balancer.");
    }
    usual
}

fn proxy_version(server: &Server<'_>) -> Option<&'static str> {
    let parameter = server.take(
        "send-proxy, send-proxy-v2, send-proxy-v2-ssl, send-proxy-v2-ssl-cn, no-send-proxy*",
    )?;
    match parameter.name() {
        "send-proxy" => Some("v1"),
        name if name.starts_with("no-") => None,
        _ => Some("v2"),
    }
}

/// Reads what HAProxy did to the data of a connection.
fn read_encryption(
    front: &Proxy<'_>,
    listener: &Listener<'_>,
    servers: &[Server<'_>],
    balancer: &mut Balancer,
    is_http: bool,
) {
    let client_tls = listener.parameter("ssl");
    let redirects = front.find_all("redirect scheme https*, http-request redirect scheme https*");
    if client_tls.is_none() && is_http && !redirects.is_empty() {
        balancer.obstacles.push("HAProxy sent its clients to HTTPS.".to_owned());
    }

    // TLS can only be passed through if the clients and all servers agree on using it. If even one
    // server disagrees with the clients, `starts_tls` says what that server does.
    let starts_tls = if client_tls.is_some() {
        servers.iter().all(|server| server.has("ssl"))
    } else {
        servers.iter().any(|server| server.has("ssl"))
    };
    balancer.pass_through("HAProxy", client_tls, starts_tls, listener.parameter("accept-proxy"));
}

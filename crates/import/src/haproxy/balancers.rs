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
        let is_page = |line: &Statement| line.is("stats") || line.has_word("prometheus-exporter");
        section.lost(match section.block.iter().any(is_page) {
            true => NO_STATS,
            false => "No servers were found that all its clients can get. If you need it, keep HAProxy behind the address.",
        });
        return Vec::new();
    };
    section.used();
    back.section.used();
    let is_http = front.is_http() | back.is_http();
    let mut model = read_settings(front, back, &servers, is_http, all);
    let limit = find_limit(front, is_http).or_else(|| find_limit(back, is_http));
    model.obstacles.extend(
        limit.map(|rule| format!("It would accept the clients that `{}` refused.", rule.quote())),
    );
    if model.idle_timeout == Some(NO_TIMEOUT) {
        section.changed("Idle connections had no limit. Now they end after 30 days.");
    }
    let mut balancers = Vec::new();
    let listeners = list_listeners(front);
    for listener in &listeners {
        let Listener { address, port, .. } = *listener;
        let mut name = front.name().to_owned();
        if listeners.len() > 1 {
            name += &format!("-{port}");
        }
        if listeners.iter().filter(|other| other.port == port).count() > 1 {
            name.extend(address.map(|address| format!("-{address}")));
        }
        let mut balancer = Balancer {
            name,
            port,
            address,
            backends: list_backends(&servers, port),
            ..model.clone()
        };
        read_balance(back, &servers, &mut balancer, is_http);
        read_limit(front, &mut balancer);
        read_encryption(front, listener, &servers, &mut balancer, is_http);
        if listener.parameter("interface, namespace").is_some() {
            balancer.obstacles.push("HAProxy only listened on one interface.".to_owned());
        }
        balancers.push(balancer);
    }
    if is_http {
        [front, back]
            .iter()
            .flat_map(|proxy| proxy.find_all(NEEDS_HTTP))
            .for_each(|line| line.lost(KEEP_HAPROXY));
    }
    balancers
}

/// Returns the section with the servers for all clients.
fn find_servers<'a, 's>(front: &'a Proxy<'s>, all: &'a [Proxy<'s>]) -> Option<&'a Proxy<'s>> {
    let find = |rule: &Statement| {
        all.iter().find(|proxy| proxy.name() == rule.word(1) && !proxy.section.is("frontend"))
    };
    let rules = front.find_all("use_backend");
    let unconditional = rules
        .iter()
        .copied()
        .find(|rule| !rule.has_word("if") && !rule.has_word("unless") && !is_computed(rule));
    if let Some(rule) = unconditional.or(front.take("default_backend")) {
        rule.used();
        return find(rule);
    }
    if front.section.is("listen") && !front.servers().is_empty() {
        return Some(front);
    }
    // All rules lead to the same servers, so only other requests are missing.
    let first = rules.first()?;
    for rule in &rules {
        if rule.word(1) != first.word(1) || list_criteria(front, rule).into_iter().any(is_identity)
        {
            return None;
        }
    }
    rules
        .iter()
        .for_each(|rule| rule.changed("All clients get these servers now, not only some of them."));
    find(first)
}

/// Returns true if rules sent some clients of `front` to other servers.
pub fn loses_rules(front: &Proxy<'_>, all: &[Proxy<'_>]) -> bool {
    // The others lead to the only servers.
    let mut lost = front.find_all("use_backend").into_iter().filter(|rule| !rule.is_converted());
    let has_servers = |rule: &Statement| {
        let target = all.iter().find(|proxy| proxy.name() == rule.word(1));
        target.is_some_and(|proxy| !proxy.servers().is_empty())
    };
    lost.any(|rule| is_computed(rule) || has_servers(rule))
}

/// Returns true if each connection finds its own section: `use_backend %[req.ssl_sni]`.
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
    // A slow answer over HTTP only counts for the server's timeout, a quiet client only for its own.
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
    let read = |server: &Server<'_>| {
        let is_off = server.take("disabled, enabled").is_some_and(|own| own.is("disabled"));
        let relative = (server.port_offset != 0).then(|| i32::from(port) + server.port_offset);
        let weight = server.take_number("weight");
        Backend {
            host: server.target.host.clone(),
            port: relative.and_then(|port| u16::try_from(port).ok()).or(server.target.port),
            weight: if is_off { Some(0) } else { weight },
            backup: server.has("backup"),
            max_connections: server.take_number("maxconn").filter(|max| *max > 0),
        }
    };
    let mut backends: Vec<_> = servers.iter().map(read).collect();
    // Only the ratio matters.
    let first = backends.first().and_then(|backend| backend.weight).unwrap_or(1);
    if first > 0 && backends.iter().all(|backend| backend.weight.unwrap_or(1) == first) {
        backends.iter_mut().for_each(|backend| backend.weight = None);
    }
    backends
}

/// Reads how a server is chosen.
fn read_balance(back: &Proxy<'_>, servers: &[Server<'_>], balancer: &mut Balancer, is_http: bool) {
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
                balancer.backends.iter_mut().skip(1).for_each(|backend| backend.backup = true);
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
    let cookie = back.take("cookie, appsession").filter(|_| is_http);
    let table = back.take("stick on, stick match, stick store-request");
    for rule in [cookie, back.take("persist rdp-cookie"), table].into_iter().flatten() {
        if rule.is("stick") && rule.word(2).split([',', '(']).next() != Some("src") {
            rule.lost(KEEP_HAPROXY);
        } else {
            balancer.balance = Some("sourceHash");
            rule.changed(SAME_SERVER);
        }
    }
}

/// Limits the connections of the only server, because a load balancer has no limit of its own.
fn read_limit(front: &Proxy<'_>, balancer: &mut Balancer) {
    match (front.section.take("maxconn"), &mut balancer.backends[..]) {
        (Some(limit), [only]) => {
            only.max_connections = only.max_connections.or(limit.parse_value())
        }
        (Some(limit), _) => limit.lost("The only limit is `maxConnections` of each server."),
        (None, _) => {}
    }
}

/// Returns the version of the PROXY header that the servers get.
fn read_send_proxy(servers: &[Server<'_>]) -> Option<&'static str> {
    let version = |server: &Server<'_>| match server
        .take("send-proxy, send-proxy-v2, send-proxy-v2-ssl, send-proxy-v2-ssl-cn, no-send-proxy*")?
        .name()
    {
        "send-proxy" => Some("v1"),
        name if name.starts_with("no-") => None,
        _ => Some("v2"),
    };
    let usual = version(servers.first()?);
    for server in servers.iter().filter(|server| version(server) != usual) {
        server.statement.lost("All servers of a load balancer get the same PROXY header. Give this one its own load balancer.");
    }
    usual
}

/// Reads what HAProxy did to the data of a connection.
fn read_encryption(
    front: &Proxy<'_>,
    listener: &Listener<'_>,
    servers: &[Server<'_>],
    balancer: &mut Balancer,
    is_http: bool,
) {
    let outside = listener.parameter("ssl");
    let uses_tls = |server: &Server<'_>| server.has("ssl");
    let redirects = front.find_all("redirect scheme https*, http-request redirect scheme https*");
    if outside.is_none() && is_http && !redirects.is_empty() {
        balancer.obstacles.push("HAProxy sent its clients to HTTPS.".to_owned());
    }
    let starts_tls =
        if outside.is_some() { servers.iter().all(uses_tls) } else { servers.iter().any(uses_tls) };
    balancer.pass_through("HAProxy", outside, starts_tls, listener.parameter("accept-proxy"));
}

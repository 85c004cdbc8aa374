//! Turns a `frontend` or `listen` into load balancers.

use super::checks;
use super::leave_out_rest;
use super::limits::{find_limit, is_identity, list_criteria};
use super::listeners::{Listener, is_haproxy, list_listeners};
use super::proxy::{Proxy, Server};
use super::rows::{HTTP, ROWS};
use crate::output::{Backend, Balancer};
use crate::source::Statement;
use crate::table::{self, Fate};
use std::time::Duration;

/// HAProxy's default is no timeout, and this is our longest.
const NO_TIMEOUT: Duration = kube_vip_config::values::limits::IDLE_TIMEOUT.max;
/// Statements that only have an effect in a `frontend`, or only in a `backend`.
const ONE_SIDED: &[&str] = &[
    "balance",
    "clitimeout",
    "contimeout",
    "default-server",
    "default_backend",
    "external-check",
    "http-check",
    "maxconn",
    "option httpchk",
    "option tcp-check",
    "srvtimeout",
    "tcp-check",
    "timeout check",
    "timeout client",
    "timeout connect",
    "timeout server",
    "timeout tunnel",
];
const STATS: &str =
    "`kube-vip status` shows the servers. `page` is a web page with metrics for Prometheus.";

/// Returns a load balancer for each port on which `front` listened.
pub(super) fn read(front: &Proxy<'_>, all: &[Proxy<'_>]) -> Vec<Balancer> {
    let section = front.section;
    if front.is_off() {
        section.not_needed("It was switched off.");
        return Vec::new();
    }
    let back = find_servers(front, all);
    let servers = back.map_or(Vec::new(), Proxy::servers);
    let Some(back) = back.filter(|back| !back.is_off() && !servers.is_empty()) else {
        // Its servers can have problems of their own.
        if let Some(back) = back {
            back.section.done();
            leave_out_rest(back.section);
        }
        let is_page = |line: &Statement| {
            line.name() == "stats" || line.words.iter().any(|word| word == "prometheus-exporter")
        };
        if section.block.iter().any(is_page) {
            section.not_needed(STATS);
        } else {
            section.changed(
                "It has no servers that can be used, so there is no load balancer for it.",
            );
            settle_http(front, front.is_http());
            leave_out_rest(section);
        }
        return Vec::new();
    };
    section.done();
    back.section.done();
    let is_http = front.is_http() | back.is_http();
    let model = read_settings(front, back, &servers, is_http, all);
    let limit = find_limit(front, is_http).or_else(|| find_limit(back, is_http));
    limit.inspect(|rule| rule.impossible(match rule.name() {
        "tcp-request" => "It refuses some clients, but kube-vip accepts all of them. Limit them with a firewall, and then remove each `#` of this load balancer.",
        _ => "It refuses some requests, which kube-vip can't read. Let the servers refuse them, and then remove each `#` of this load balancer.",
    }));
    for server in servers.iter().filter(|server| is_haproxy(&server.target, all)) {
        server
            .statement
            .changed("Another section of HAProxy answers there. Keep HAProxy running for it.");
    }
    let mut balancers = Vec::new();
    let listeners = list_listeners(front);
    for listener in &listeners {
        let Listener { address, port, .. } = *listener;
        let name = match listeners.iter().filter(|other| other.port == port).count() {
            _ if listeners.len() == 1 => front.name().to_owned(),
            1 => format!("{}-{port}", front.name()),
            _ => format!(
                "{}-{port}-{}",
                front.name(),
                address.map_or(String::new(), |ip| ip.to_string())
            ),
        };
        let mut balancer =
            Balancer { name, port, address, notes: Default::default(), ..model.clone() };
        section.write_notes_to(&balancer.notes);
        back.section.write_notes_to(&balancer.notes);
        balancer.backends = list_backends(&servers, port);
        read_balance(back, &servers, &mut balancer, is_http);
        read_limit(front, &mut balancer);
        if limit.is_some() {
            balancer.disable("HAProxy didn't accept all clients");
        }
        read_encryption(front, listener, &servers, &mut balancer, is_http);
        for name in ["interface", "namespace"] {
            if listener.parameter(name).is_some() {
                balancer.disable("HAProxy only listened on one interface");
            }
        }
        if model.idle_timeout == Some(NO_TIMEOUT) {
            balancer
                .notes
                .add("HAProxy had no limit for idle connections. 30d is the longest here.");
        }
        balancers.push(balancer);
    }
    front.leave_out(ONE_SIDED, "HAProxy doesn't use it in this section.");
    back.leave_out(ONE_SIDED, "HAProxy doesn't use it in this section.");
    settle_http(front, is_http);
    settle_http(back, is_http);
    balancers
}

/// Returns the section with the servers for all clients.
fn find_servers<'a, 's>(front: &'a Proxy<'s>, all: &'a [Proxy<'s>]) -> Option<&'a Proxy<'s>> {
    let find = |rule: &Statement| {
        let found = all
            .iter()
            .find(|proxy| proxy.name() == rule.word(1) && proxy.section.name() != "frontend");
        if found.is_none() {
            rule.impossible(
                "There is no section of this name. Write the servers under `backends`.",
            );
        }
        found
    };
    let rules = || front.lines().filter(|line| line.name() == "use_backend");
    let is_unconditional = |rule: &&Statement| {
        !rule.words.iter().any(|word| word == "if" || word == "unless") && !is_computed(rule)
    };
    if let Some(rule) = rules().find(is_unconditional) {
        rule.done();
        return find(rule);
    }
    if let Some(rule) = front.take(&["default_backend"]) {
        return find(rule);
    }
    if front.section.name() == "listen" && !front.servers().is_empty() {
        return Some(front);
    }
    // All rules lead to the same servers, so only other requests are missing.
    let first = rules().next()?;
    let is_open = |rule: &Statement| {
        rule.word(1) == first.word(1)
            && !list_criteria(front, rule).iter().any(|name| is_identity(name))
    };
    if !rules().all(is_open) {
        let why = "Nothing chooses servers by name, path or client here. Keep HAProxy for it, behind the address.";
        rules().for_each(|rule| rule.impossible(why));
        return None;
    }
    rules()
        .for_each(|rule| rule.changed("All clients get these servers now, not only some of them."));
    find(first)
}

/// Returns true if rules sent some clients of `front` to other servers.
pub(super) fn loses_rules(front: &Proxy<'_>, all: &[Proxy<'_>]) -> bool {
    // The others lead to the only servers.
    let is_lost = |line: &Statement| line.fate().is_none_or(|fate| fate == Fate::Impossible);
    let mut lost = front.lines().filter(|line| line.name() == "use_backend" && is_lost(line));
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
    let client = front.take_time(&["timeout client", "clitimeout"]);
    let server = back.take_time(&["timeout server", "srvtimeout"]);
    let tunnel = back.take_time(&["timeout tunnel"]);
    let both = [client, server].into_iter().flatten();
    // A slow answer over HTTP only counts for the server's timeout, a quiet client only for its own.
    let idle = if is_http { both.chain(tunnel).max() } else { tunnel.or(both.min()) };
    let check = checks::read(back, servers, all);
    // Looks at all servers, so that no parameter is reported as unused.
    let closing =
        servers.iter().filter(|server| server.take(&["on-marked-down"]).is_some()).count();
    Balancer {
        connect_timeout: back.take_time(&["timeout connect", "contimeout"]),
        idle_timeout: Some(idle.unwrap_or(NO_TIMEOUT)),
        close_when_down: closing > 0 && check.is_some(),
        check,
        send_proxy: read_send_proxy(servers),
        ..Balancer::default()
    }
}

fn list_backends(servers: &[Server<'_>], port: u16) -> Vec<Backend> {
    let read = |server: &Server<'_>| {
        let is_off =
            server.take(&["disabled", "enabled"]).is_some_and(|own| own.name() == "disabled");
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
    let has_spare =
        |balancer: &Balancer| balancer.backends.iter().filter(|backend| backend.backup).count() > 1;
    if back.take(&["option allbackups"]).is_none() && has_spare(balancer) {
        let second = servers.iter().filter(|server| server.has("backup")).nth(1);
        second.inspect(|server| server.statement.changed("HAProxy only used the first backup that worked. Now all backups are used at the same time."));
    }
    if let Some(balance) = back.take(&["balance"]) {
        let method = balance.word(1).split('(').next().unwrap_or_default();
        balancer.balance = match method {
            "" | "roundrobin" | "static-rr" => None,
            "leastconn" | "random" => Some("leastConnections"),
            "source" => Some("sourceHash"),
            "rdp-cookie" => {
                balance.changed("Each client address gets the same server now.");
                Some("sourceHash")
            }
            "first" => {
                balancer.backends.iter_mut().skip(1).for_each(|backend| backend.backup = true);
                if has_spare(balancer) {
                    balance.changed("The first server gets all connections. If it can't take any, the others share them.");
                }
                None
            }
            _ => {
                balance.impossible("Nothing in a request can choose its server. Each one gets connections in turn.");
                None
            }
        };
    }
    let mut stick = |statement: &Statement| {
        balancer.balance = Some("sourceHash");
        statement.changed("Each client address gets the same server now, as long as that works.");
    };
    if is_http {
        back.take(&["cookie", "appsession"]).inspect(|cookie| stick(cookie));
    }
    back.take(&["persist rdp-cookie"]).inspect(|cookie| stick(cookie));
    if let Some(rule) = back.take(&["stick on", "stick match", "stick store-request"]) {
        if rule.word(2).split([',', '(']).next() == Some("src") {
            stick(rule);
        } else {
            rule.impossible(
                "Only the client's address can choose a server: `balance: sourceHash`.",
            );
        }
    }
}

/// Limits the connections of the only server, because a load balancer has no limit of its own.
fn read_limit(front: &Proxy<'_>, balancer: &mut Balancer) {
    front.leave_out(&["maxconn"], "A load balancer can have up to 65,536 connections.");
    let Some(limit) = front.section.block.iter().rfind(|line| line.name() == "maxconn") else {
        return;
    };
    if let [backend] = &mut balancer.backends[..] {
        backend.max_connections = backend.max_connections.or(limit.word(1).parse().ok());
        limit.done();
    } else {
        limit.impossible(
            "There is no limit for all servers together. Write `maxConnections` for each of them.",
        );
    }
}

/// Returns the version of the PROXY header that the servers get.
fn read_send_proxy(servers: &[Server<'_>]) -> Option<&'static str> {
    let names = [
        "send-proxy",
        "send-proxy-v2",
        "send-proxy-v2-ssl",
        "send-proxy-v2-ssl-cn",
        "no-send-proxy",
        "no-send-proxy-v2",
        "no-send-proxy-v2-ssl",
        "no-send-proxy-v2-ssl-cn",
    ];
    let version = |server: &Server<'_>| match server.take(&names)?.name() {
        "send-proxy" => Some("v1"),
        name if name.starts_with("no-") => None,
        _ => Some("v2"),
    };
    let usual = version(servers.first()?);
    for server in servers.iter().filter(|server| version(server) != usual) {
        server.statement.impossible("All servers of a load balancer get the same PROXY header. Give this one its own load balancer.");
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
    let inside: Vec<_> = servers.iter().filter(|server| server.has("ssl")).collect();
    let redirects = |line: &Statement| {
        let words = line.words.join(" ");
        let words = words.strip_prefix("http-request ").unwrap_or(&words);
        words.starts_with("redirect scheme https")
    };
    if outside.is_none() && is_http && front.lines().any(redirects) {
        balancer.disable(
            "HAProxy sent these clients to HTTPS. A web server behind the address can do it",
        );
    }
    let starts_tls =
        if outside.is_some() { inside.len() == servers.len() } else { !inside.is_empty() };
    balancer.pass_through("HAProxy", outside, starts_tls, listener.parameter("accept-proxy"));
}

/// Sets the outcome of everything that only works with HTTP.
fn settle_http(proxy: &Proxy<'_>, is_http: bool) {
    for line in proxy.lines() {
        let Some(row) = table::find(ROWS, HTTP, &line.words).filter(|row| row.section == HTTP)
        else {
            continue;
        };
        match row.fate {
            _ if !is_http => line.not_needed("It has no effect without `mode http`."),
            Fate::Impossible => line.impossible(row.text),
            Fate::NotNeeded => line.not_needed(row.text),
            Fate::Translated | Fate::Changed => {}
        }
    }
}

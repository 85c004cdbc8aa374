//! Reads `virtual_server`: load balancers, their servers and checks.

use super::programs::{check_command, shell, to_program, to_shell};
use super::{default_user, global_setting, parse_address, parse_seconds};
use crate::output::{Backend, Balancer, Check, Pace, SECOND};
use crate::sockets::parse_port;
use crate::source::{Statement, find_all, find_named, take_all};
use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv6AddrRange};
use std::cmp::Reverse;
use std::net::IpAddr;

/// Maximum number of addresses in a range of a `virtual_server_group`.
const MAX_RANGE: usize = 64;

const NO_ADDRESS: &str =
    "A load balancer needs an IP address and a port. Add one for each port under `loadBalancers`.";

/// Kinds of checks. If a server has several, the first of this list is used.
const CHECKS: [&str; 7] =
    ["HTTP_GET", "SSL_GET", "MISC_CHECK", "SMTP_CHECK", "DNS_CHECK", "TCP_CHECK", "PING_CHECK"];

/// Reads all load balancers of a machine.
pub fn read(statements: &[Statement]) -> Vec<Balancer> {
    let user = default_user(statements);
    let timeout = |protocol| {
        let line = global_setting(statements, "lvs_timeouts")?;
        parse_seconds(line.values(protocol).next()?)
    };
    let mut balancers = Vec::new();
    for server in take_all(statements, "virtual_server") {
        for (address, port) in read_listeners(server, statements) {
            let balancer = read_balancer(server, user);
            balancers.push(Balancer {
                name: format!("{address}-{port}"),
                address: Some(address),
                port,
                idle_timeout: timeout(if balancer.udp { "udp" } else { "tcp" }),
                ..balancer
            });
        }
    }
    balancers
}

/// Returns the addresses and ports of a virtual server or of its group.
fn read_listeners(server: &Statement, statements: &[Statement]) -> Vec<(IpAddr, u16)> {
    let mut listeners = Vec::new();
    match find_named(statements, "virtual_server_group", server.word(2)) {
        Some(group) if server.word(1) == "group" => {
            group.used();
            for entry in take_all(&group.block, "*") {
                match read_range(entry.name()).zip(parse_port(entry.word(1))) {
                    Some((range, port)) => listeners.extend(range.into_iter().map(|ip| (ip, port))),
                    None => entry.lost(NO_ADDRESS),
                }
            }
        }
        _ => listeners.extend(parse_address(server.word(1)).zip(parse_port(server.word(2)))),
    }
    if listeners.is_empty() {
        server.lost(NO_ADDRESS);
    }
    listeners
}

/// Parses `10.0.0.1`, `10.0.0.1-5`, `10.0.0.1-10.0.0.5` or `10.0.0.0/30`.
fn read_range(text: &str) -> Option<Vec<IpAddr>> {
    let (start, end) = text.split_once('-').unwrap_or((text, text));
    let last = match end.parse::<IpNet>() {
        Ok(network) => network.broadcast(),
        // It can be only the last number.
        Err(_) => end.parse().or(regex!("[^.:]*$").replace(start, end).parse()).ok()?,
    };
    let range: IpAddrRange = match (parse_address(start)?, last) {
        (IpAddr::V4(first), IpAddr::V4(last)) => Ipv4AddrRange::new(first, last).into(),
        (IpAddr::V6(first), IpAddr::V6(last)) => Ipv6AddrRange::new(first, last).into(),
        _ => return None,
    };
    let addresses: Vec<_> = range.take(MAX_RANGE + 1).collect();
    (1..=MAX_RANGE).contains(&addresses.len()).then_some(addresses)
}

fn read_balancer(server: &Statement, user: Option<&str>) -> Balancer {
    let mut balancer = Balancer::default();
    let protocol = server.take_word("protocol").unwrap_or("TCP").to_ascii_uppercase();
    balancer.udp = protocol == "UDP";
    if !balancer.udp && protocol != "TCP" {
        balancer.obstacles.push(format!("Only TCP and UDP can be forwarded, not {protocol}."));
    }
    server.changed("The servers see the address of a node instead of the client's address. With TCP, `sendProxy: v2` tells them the client's, if they understand the PROXY protocol.");
    let scheduler = server.take("lb_algo").or(server.take("lvs_sched"));
    let method = scheduler.map_or("rr", |scheduler| scheduler.word(1));
    balancer.balance = match method {
        _ if server.take_word("persistence_timeout").is_some_and(|timeout| timeout != "0") => {
            Some("sourceHash")
        }
        "sh" | "mh" => Some("sourceHash"),
        "lc" | "wlc" | "sed" | "nq" | "lblc" | "lblcr" | "twos" => Some("leastConnections"),
        _ => None,
    };
    if !matches!(method, "rr" | "wrr" | "sh" | "mh" | "lc" | "wlc" | "sed" | "nq") {
        scheduler.inspect(|line| {
            line.changed(
                "There is no such method. See `balance` and `backends` for the nearest one.",
            )
        });
    }
    let mut checks = Vec::new();
    for real in take_all(&server.block, "real_server") {
        let Some(mut backend) = read_backend(real) else { continue };
        backend.weight =
            real.take("weight").or(server.take("weight")).and_then(Statement::parse_value);
        backend.weight.take_if(|weight| *weight == 1);
        backend.max_connections = real.take_value("uthreshold");
        checks.push((real, read_check(real, server, &backend, &balancer, user)));
        balancer.backends.push(backend);
    }
    // The server with the largest weight gets all connections.
    if matches!(method, "fo" | "ovf") {
        let weights =
            balancer.backends.iter_mut().map(|backend| backend.weight.take().unwrap_or(1));
        let best = weights.zip(0..).min_by_key(|(weight, _)| Reverse(*weight)).map(|(_, n)| n);
        for (n, backend) in balancer.backends.iter_mut().enumerate() {
            backend.backup = Some(n) != best;
        }
    }
    let sorry = server.take("sorry_server").and_then(read_backend);
    balancer.backends.extend(sorry.map(|backend| Backend { backup: true, ..backend }));
    // A load balancer has one check for all its servers. By default, it asks each one at its own port.
    let own_ports = checks.iter().zip(&balancer.backends).all(|((_, check), backend)| {
        check.as_ref().is_none_or(|check| check.port.is_none() || check.port == backend.port)
    });
    checks
        .iter_mut()
        .flat_map(|(_, check)| check)
        .filter(|_| own_ports)
        .for_each(|c| c.port = None);
    balancer.check = checks.iter().find_map(|(_, check)| check.clone());
    for (real, check) in &checks {
        if *check != balancer.check {
            real.changed(
                "It gets the check of the first server that has one, with its port and interval.",
            );
        }
    }
    balancer
}

/// Reads the address and port of `real_server` or `sorry_server`.
fn read_backend(server: &Statement) -> Option<Backend> {
    let port = parse_port(server.word(2));
    let host = server.word(1).to_owned();
    if host.parse::<IpAddr>().is_err() {
        server.lost("This isn't an IP address. Write the server's address under `backends`.");
        return None;
    }
    Some(Backend { host, port, ..Backend::default() })
}

/// Reads the check of a server.
fn read_check(
    real: &Statement,
    server: &Statement,
    backend: &Backend,
    balancer: &Balancer,
    user: Option<&str>,
) -> Option<Check> {
    let source = CHECKS.iter().find_map(|name| find_all(&real.block, name).first().copied())?;
    source.used();
    let levels = [source, real, server];
    let find = |name: &str| levels.iter().find_map(|level| level.take(name));
    let seconds = |name: &str| find(name)?.read_value(parse_seconds);
    let retries = find("retry").or(source.take("nb_get_retry")).and_then(Statement::parse_value);
    // These defaults are keepalived's.
    let usual_retries: u32 = match source.name() {
        "MISC_CHECK" => 0,
        "DNS_CHECK" => 3,
        _ => 1,
    };
    let mut check = Check {
        port: source.take("connect_port").and_then(|port| port.read_value(parse_port)),
        pace: Pace {
            interval: seconds("delay_loop").or(Some(SECOND * 60)),
            timeout: seconds("connect_timeout").or(Some(SECOND * 5)),
            rise: Some(1),
            fall: Some(u64::from(retries.unwrap_or(usual_retries)) + 1),
        },
        ..Check::new("tcp")
    };
    let host = find("virtualhost").map(|host| host.word(1).to_owned());
    match source.name() {
        "HTTP_GET" => read_http(source, host, &mut check),
        "SSL_GET" => {
            check.kind = "tls";
            source.changed("The servers must answer a TLS greeting. No path is requested.");
        }
        "SMTP_CHECK" => check.text = vec!["220".to_owned()],
        "DNS_CHECK" => {
            check.kind = "dns";
            check.host = source.take_word("name").filter(|name| *name != ".").map(str::to_owned);
        }
        "MISC_CHECK" => check = read_program(source, backend, check.pace, user)?,
        "PING_CHECK" if balancer.udp => {
            source.lost("A UDP server can't be checked by ping. Write a `healthCheck` with `dns`, `tcp` or `command`.");
            return None;
        }
        "PING_CHECK" => source.changed("The check connects to the port instead."),
        _ => {}
    }
    Some(check)
}

/// Reads `MISC_CHECK`. If its program only asks the server by HTTP, DNS or TCP, a check does that.
fn read_program(
    source: &Statement,
    backend: &Backend,
    pace: Pace,
    user: Option<&str>,
) -> Option<Check> {
    let Some(path) = source.take("misc_path").filter(|path| !path.word(1).trim().is_empty()) else {
        source.lost("It names no program.");
        return None;
    };
    // A program has time until it runs again.
    let timeout = source
        .take("misc_timeout")
        .and_then(|line| line.read_value(parse_seconds))
        .or(pace.interval);
    let user = source.take_word("user").or(user);
    let line = path.words_from(1).join(" ");
    let mut check = match &check_command(&line, &[&backend.host], user)[..] {
        [Some(check)] if check.kind != "command" && line.contains(&backend.host) => {
            Check { command: Vec::new(), user: None, ..check.clone() }
        }
        _ => {
            let command = for_each_backend(to_program(&line), backend);
            Check { command, user: user.map(str::to_owned), ..Check::new("command") }
        }
    };
    check.host.take_if(|host| *host == backend.host);
    Some(Check { pace: Pace { timeout, ..pace }, ..check })
}

/// Replaces the address of a server in a command, so that all servers get the same one.
fn for_each_backend(command: Vec<String>, backend: &Backend) -> Vec<String> {
    // Outside of quotes, so that the shell replaces it.
    let line = to_shell(&command).replace(&backend.host, "\"$KUBE_VIP_BACKEND\"");
    let is_own = |part: &str| part == backend.host;
    let mut parts = command
        .iter()
        .flat_map(|word| word.split(|c: char| !c.is_ascii_alphanumeric() && c != '.'));
    if parts.any(is_own) && !line.contains('\'') { shell(line) } else { command }
}

fn read_http(source: &Statement, host: Option<String>, check: &mut Check) {
    check.kind = "http";
    check.host = host;
    // keepalived's default. Redirects count as failures.
    check.status = Some("200-299".to_owned());
    let Some(url) = source.block.iter().find(|statement| statement.is("url")) else { return };
    url.used();
    check.path = url.take_word("path").map(str::to_owned);
    check.host = url.take_word("virtualhost").map(str::to_owned).or(check.host.take());
    if let Some(codes) = url.take("status_code") {
        let ranges =
            codes.words[1..].iter().map(|range| range.split_once('-').unwrap_or((range, range)));
        let (first, last) =
            (ranges.clone().map(|range| range.0).min(), ranges.map(|range| range.1).max());
        if codes.words.len() > 2 {
            codes.changed("All codes between the smallest and the largest are good now.");
        }
        check.status = first.zip(last).map(|(first, last)| {
            if first == last { first.to_owned() } else { format!("{first}-{last}") }
        });
    }
    if let Some(regex) = url.take("regex") {
        match Check::is_plain_text(regex.word(1))
            && find_all(&url.block, "regex_no_match").is_empty()
        {
            true => check.text = vec![regex.word(1).to_owned()],
            false => regex.lost("Write a plain `text` that a good response contains."),
        }
    }
}

//! Reads `virtual_server`: load balancers, their servers and checks.

use super::programs::{check_command, shell, to_program, to_shell};
use super::{default_user, global_setting, parse_address, parse_seconds, read_seconds};
use crate::output::{Backend, Balancer, Check, CheckKind, Pace, SECOND};
use crate::sockets::parse_port;
use crate::source::{Statement, find_all, find_named, take_all};
use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv6AddrRange};
use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::Duration;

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
    let mut balancers = Vec::new();
    for server in take_all(statements, "virtual_server") {
        for (address, port) in read_listeners(server, statements) {
            let balancer = read_balancer(server, user);
            balancers.push(Balancer {
                name: format!("{address}-{port}"),
                address: Some(address),
                port,
                idle_timeout: read_idle_timeout(
                    statements,
                    if balancer.udp { "udp" } else { "tcp" },
                ),
                ..balancer
            });
        }
    }
    balancers
}

fn read_idle_timeout(statements: &[Statement], protocol: &str) -> Option<Duration> {
    let line = global_setting(statements, "lvs_timeouts")?;
    parse_seconds(line.values(protocol).next()?)
}

/// Returns the addresses and ports of a virtual server or of its group.
fn read_listeners(server: &Statement, statements: &[Statement]) -> Vec<(IpAddr, u16)> {
    let mut listeners = Vec::new();
    if server.word(1) == "group"
        && let Some(group) = find_named(statements, "virtual_server_group", server.word(2))
    {
        group.used();
        for entry in take_all(&group.block, "*") {
            if let Some(range) = read_range(entry.name())
                && let Some(port) = parse_port(entry.word(1))
            {
                listeners.extend(range.into_iter().map(|address| (address, port)));
            } else {
                entry.lost(NO_ADDRESS);
            }
        }
    } else if let Some(address) = parse_address(server.word(1))
        && let Some(port) = parse_port(server.word(2))
    {
        listeners.push((address, port));
    }

    if listeners.is_empty() {
        server.lost(NO_ADDRESS);
    }
    listeners
}

/// Parses `10.0.0.1`, `10.0.0.1-5`, `10.0.0.1-10.0.0.5` or `10.0.0.0/30`.
fn read_range(text: &str) -> Option<Vec<IpAddr>> {
    let (start, end) = text.split_once('-').unwrap_or((text, text));
    let last = if let Ok(network) = end.parse::<IpNet>() {
        network.broadcast()
    } else if let Ok(address) = end.parse() {
        address
    } else {
        // The end only replaces the last number of the start.
        regex!("[^.:]*$").replace(start, end).parse().ok()?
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
    balancer.balance = read_balance(server, method);
    let is_known = matches!(method, "rr" | "wrr" | "sh" | "mh" | "lc" | "wlc" | "sed" | "nq");
    if !is_known && let Some(scheduler) = scheduler {
        scheduler
            .changed("There is no such method. See `balance` and `backends` for the nearest one.");
    }

    let mut checks = Vec::new();
    for real in take_all(&server.block, "real_server") {
        let Some(mut backend) = read_backend(real) else { continue };
        let weight = real.take("weight").or(server.take("weight"));
        backend.weight = weight.and_then(Statement::parse_value).filter(|weight| *weight != 1);
        backend.max_connections = real.take_value("uthreshold");
        let check = read_check(real, server, &backend, &balancer, user);
        checks.push(ServerCheck { real, own_port: backend.port, check });
        balancer.backends.push(backend);
    }
    balancer.check = choose_check(checks);

    if matches!(method, "fo" | "ovf") {
        prefer_heaviest(&mut balancer.backends);
    }
    if let Some(sorry) = server.take("sorry_server").and_then(read_backend) {
        balancer.backends.push(Backend { backup: true, ..sorry });
    }
    balancer
}

/// Returns the `balance` that is nearest to a scheduler of IPVS. `None`: each server in turn.
fn read_balance(server: &Statement, method: &str) -> Option<&'static str> {
    let is_persistent =
        server.take_word("persistence_timeout").is_some_and(|timeout| timeout != "0");
    if is_persistent {
        return Some("sourceHash");
    }

    match method {
        "sh" | "mh" => Some("sourceHash"),
        "lc" | "wlc" | "sed" | "nq" | "lblc" | "lblcr" | "twos" => Some("leastConnections"),
        _ => None,
    }
}

/// Gives all connections to the first server with the largest weight. The others become backups.
fn prefer_heaviest(backends: &mut [Backend]) {
    let best =
        (0..backends.len()).min_by_key(|index| Reverse(backends[*index].weight.unwrap_or(1)));
    for (index, backend) in backends.iter_mut().enumerate() {
        backend.weight = None;
        backend.backup = Some(index) != best;
    }
}

/// How keepalived checked one `real_server`.
struct ServerCheck<'a> {
    real: &'a Statement,
    own_port: Option<u16>,
    check: Option<Check>,
}

impl ServerCheck<'_> {
    fn asks_other_port(&self) -> bool {
        let checked_port = self.check.as_ref().and_then(|check| check.port);
        checked_port.is_some() && checked_port != self.own_port
    }
}

/// Returns the one check for all servers of a load balancer, and reports those that had another.
fn choose_check(mut servers: Vec<ServerCheck<'_>>) -> Option<Check> {
    // If all servers were checked at their own ports, remove the ports from the checks. A check
    // without a port uses each server's own port, so one check can fit all servers.
    if !servers.iter().any(ServerCheck::asks_other_port) {
        for check in servers.iter_mut().filter_map(|server| server.check.as_mut()) {
            check.port = None;
        }
    }

    let chosen = servers.iter().find_map(|server| server.check.clone());
    for server in servers.iter().filter(|server| server.check != chosen) {
        server.real.changed(
            "It gets the check of the first server that has one, with its port and interval.",
        );
    }
    chosen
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
    let port = source.take("connect_port").and_then(|port| port.read_value(parse_port));
    let host = take_inherited(&levels, "virtualhost").map(|host| host.word(1).to_owned());
    let mut check = Check { port, pace: read_pace(source, &levels), ..Check::new(CheckKind::Tcp) };

    match source.name() {
        "HTTP_GET" => read_http(source, host, &mut check),
        "SSL_GET" => {
            check.kind = CheckKind::Tls;
            source.changed("The servers must answer a TLS greeting. No path is requested.");
        }
        "SMTP_CHECK" => check.text = vec!["220".to_owned()],
        "DNS_CHECK" => {
            check.kind = CheckKind::Dns;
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

/// Takes a setting from the first of these nested blocks that has it. The innermost comes first.
fn take_inherited<'a>(levels: &[&'a Statement], name: &str) -> Option<&'a Statement> {
    levels.iter().find_map(|level| level.take(name))
}

/// Reads the timing of the check `source`, which inherits from `levels`. The defaults are keepalived's.
fn read_pace(source: &Statement, levels: &[&Statement]) -> Pace {
    let usual_retries: u32 = match source.name() {
        "MISC_CHECK" => 0,
        "DNS_CHECK" => 3,
        _ => 1,
    };
    let retry = take_inherited(levels, "retry").or(source.take("nb_get_retry"));
    let retries = retry.and_then(Statement::parse_value).unwrap_or(usual_retries);

    Pace {
        interval: take_inherited(levels, "delay_loop").and_then(read_seconds).or(Some(SECOND * 60)),
        timeout: take_inherited(levels, "connect_timeout")
            .and_then(read_seconds)
            .or(Some(SECOND * 5)),
        rise: Some(1),
        fall: Some(u64::from(retries) + 1),
    }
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

    // Without `misc_timeout`, the timeout is the interval between two runs.
    let timeout = source.take("misc_timeout").and_then(read_seconds).or(pace.interval);
    let user = source.take_word("user").or(user);
    let line = path.words_from(1).join(" ");

    let mut check = match &check_command(&line, &[&backend.host], user)[..] {
        [Some(check)] if check.kind != CheckKind::Command && line.contains(&backend.host) => {
            Check { command: Vec::new(), user: None, ..check.clone() }
        }
        _ => {
            let command = for_each_backend(to_program(&line), backend);
            Check { command, user: user.map(str::to_owned), ..Check::new(CheckKind::Command) }
        }
    };

    // All servers get this check, so it can't name one of them.
    if check.host.as_ref() == Some(&backend.host) {
        check.host = None;
    }
    Some(Check { pace: Pace { timeout, ..pace }, ..check })
}

/// Replaces the address of `backend` in a command by `$KUBE_VIP_BACKEND`, so that one command can
/// check all backends.
fn for_each_backend(command: Vec<String>, backend: &Backend) -> Vec<String> {
    let line = to_shell(&command).replace(&backend.host, "\"$KUBE_VIP_BACKEND\"");
    let mut parts = command
        .iter()
        .flat_map(|word| word.split(|c: char| !c.is_ascii_alphanumeric() && c != '.'));
    let names_backend = parts.any(|part| part == backend.host);

    // In single quotes, the shell wouldn't replace the variable.
    if names_backend && !line.contains('\'') { shell(line) } else { command }
}

fn read_http(source: &Statement, host: Option<String>, check: &mut Check) {
    check.kind = CheckKind::Http;
    check.host = host;
    // keepalived's default. Redirects count as failures.
    check.status = Some("200-299".to_owned());

    let Some(url) = source.block.iter().find(|statement| statement.is("url")) else { return };
    url.used();
    check.path = url.take_word("path").map(str::to_owned);
    if let Some(host) = url.take_word("virtualhost") {
        check.host = Some(host.to_owned());
    }
    if let Some(codes) = url.take("status_code") {
        check.status = read_status(codes);
    }

    let Some(regex) = url.take("regex") else { return };
    let is_negative = url.block.iter().any(|line| line.is("regex_no_match"));
    if Check::is_plain_text(regex.word(1)) && !is_negative {
        check.text = vec![regex.word(1).to_owned()];
    } else {
        regex.lost("Write a plain `text` that a good response contains.");
    }
}

/// Returns one range that includes all codes and ranges of `status_code`.
fn read_status(codes: &Statement) -> Option<String> {
    let words = codes.words_from(1);
    if words.len() > 1 {
        codes.changed("All codes between the smallest and the largest are good now.");
    }

    let ranges = words.iter().map(|range| range.split_once('-').unwrap_or((range, range)));
    let first = ranges.clone().map(|(first, _)| first).min()?;
    let last = ranges.map(|(_, last)| last).max()?;
    Some(if first == last { first.to_owned() } else { format!("{first}-{last}") })
}

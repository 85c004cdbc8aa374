//! Reads `virtual_server`: load balancers, their servers and checks.

use super::programs::{check_command, shell, to_program, to_shell};
use super::statements::{Quotes, split_words};
use super::{default_user, global_setting, named, parse_address, parse_seconds, read_value};
use crate::outcome::Notes;
use crate::output::{Backend, Balancer, Check, Pace, SECOND};
use crate::source::Statement;
use std::net::IpAddr;

/// Maximum number of addresses in a range of a `virtual_server_group`.
const MAX_RANGE: u128 = 64;

/// Kinds of checks. If a server has several, the first of this list is used.
const CHECKS: [&str; 7] =
    ["HTTP_GET", "SSL_GET", "MISC_CHECK", "SMTP_CHECK", "DNS_CHECK", "TCP_CHECK", "PING_CHECK"];

/// Reads all load balancers of a machine.
pub fn read(statements: &[Statement]) -> Vec<Balancer> {
    let user = default_user(statements);
    let timeout = |protocol| {
        let line = global_setting(statements, "lvs_timeouts")?;
        parse_seconds(line.word(line.words.iter().position(|word| word == protocol)? + 1))
    };
    let servers = statements.iter().filter(|statement| statement.name() == "virtual_server");
    servers
        .flat_map(|server| {
            let listeners = read_listeners(server, statements);
            let mut balancer = match listeners[..] {
                [] => Balancer::default(),
                _ => read_balancer(server, user.as_deref()),
            };
            balancer.idle_timeout = timeout(if balancer.udp { "udp" } else { "tcp" });
            let make = move |(n, (address, port)): (usize, (IpAddr, u16))| Balancer {
                // Comments about all of them are at the first one.
                notes: if n == 0 { balancer.notes.clone() } else { Notes::default() },
                name: format!("{address}-{port}"),
                address: Some(address),
                port,
                ..balancer.clone()
            };
            listeners.into_iter().enumerate().map(make)
        })
        .collect()
}

/// Returns the addresses and ports of a virtual server or of its group.
fn read_listeners(server: &Statement, statements: &[Statement]) -> Vec<(IpAddr, u16)> {
    let port = |text: &str| text.parse().ok().filter(|port| *port > 0);
    match server.word(1) {
        "fwmark" => server.impossible("A firewall mark doesn't say which port to listen on. Write `listen` and `backends` under `loadBalancers`."),
        "group" => match named(statements, "virtual_server_group", server.word(2)) {
            Some(group) => {
                group.done();
                let mut listeners = Vec::new();
                for entry in &group.block {
                    match (read_range(entry.name()), port(entry.word(1))) {
                        (Some(addresses), Some(port)) => {
                            entry.done();
                            listeners.extend(addresses.into_iter().map(|address| (address, port)));
                        }
                        _ => entry.impossible("A load balancer needs an address and a port. Add one for each port under `loadBalancers`."),
                    }
                }
                return listeners;
            }
            None => server.impossible(format!("There is no `virtual_server_group {}`.", server.word(2))),
        },
        address => match (parse_address(address), port(server.word(2))) {
            (Some(address), Some(port)) => return vec![(address, port)],
            (None, _) => server.impossible("This isn't an IP address. Write the load balancer by hand."),
            _ => server.impossible("It forwarded all ports. Add a load balancer for each port that is needed."),
        },
    }
    Vec::new()
}

/// Parses `10.0.0.1`, `10.0.0.1-5`, `10.0.0.1-10.0.0.5` or `10.0.0.0/30`.
fn read_range(text: &str) -> Option<Vec<IpAddr>> {
    let to_number = |ip: IpAddr| match ip {
        IpAddr::V4(v4) => u128::from(v4.to_bits()),
        IpAddr::V6(v6) => v6.to_bits(),
    };
    let first = parse_address(text.split('-').next()?)?;
    let start = to_number(first);
    let last = if let Some((_, end)) = text.split_once('-') {
        match end.parse::<IpAddr>() {
            Ok(end) => to_number(end),
            Err(_) if first.is_ipv4() => start & !0xff | end.parse::<u128>().ok()?,
            Err(_) => start & !0xffff | u128::from_str_radix(end, 16).ok()?,
        }
    } else if let Some((_, length)) = text.split_once('/') {
        let bits = if first.is_ipv4() { 32 } else { 128 };
        start
            | 1u128
                .checked_shl(bits - length.parse::<u32>().ok().filter(|length| *length <= bits)?)?
                .checked_sub(1)?
    } else {
        start
    };
    let count = last.checked_sub(start).filter(|count| *count < MAX_RANGE)?;
    let make = |number: u128| match first {
        IpAddr::V4(_) => IpAddr::from((number as u32).to_be_bytes()),
        IpAddr::V6(_) => IpAddr::from(number.to_be_bytes()),
    };
    Some((0..=count).map(|n| make(start + n)).collect())
}

fn read_balancer(server: &Statement, user: Option<&str>) -> Balancer {
    let mut balancer = Balancer::default();
    server.write_notes_to(&balancer.notes);
    if let Some(protocol) = server.take("protocol") {
        balancer.udp = protocol.word(1).eq_ignore_ascii_case("UDP");
        if !balancer.udp && !protocol.word(1).eq_ignore_ascii_case("TCP") {
            protocol.impossible("Only TCP and UDP can be forwarded.");
            balancer.disable(format!("it forwards {}", protocol.word(1)));
        }
    }
    server.changed("The servers see the address of a node instead of the client's address. With TCP, `sendProxy: v2` tells them the client's, if they understand the PROXY protocol.");
    let mut weight_decides = false;
    if let Some(scheduler) = server.take("lb_algo").or(server.take("lvs_sched")) {
        match scheduler.word(1) {
            "rr" | "wrr" => {}
            "lc" | "wlc" | "sed" | "nq" => balancer.balance = Some("leastConnections"),
            "sh" | "mh" => balancer.balance = Some("sourceHash"),
            "fo" | "ovf" => {
                weight_decides = true;
                scheduler.changed("The server with the largest weight gets all connections. The others are its backups.");
            }
            "lblc" | "lblcr" | "twos" => {
                balancer.balance = Some("leastConnections");
                scheduler.changed("The server with the fewest connections gets the next one.");
            }
            _ => scheduler
                .changed("Each server gets a connection in turn. `balance` has other ways."),
        }
    }
    if server.take("persistence_timeout").is_some_and(|timeout| timeout.word(1) != "0") {
        balancer.balance = Some("sourceHash");
    }
    if let Some(kind) = server.take("lb_kind").or(server.take("lvs_method"))
        && !kind.word(1).eq_ignore_ascii_case("NAT")
    {
        kind.changed(
            "The servers had the shared address on their own loopback interface. Remove it there. A server on one of these machines must listen on the machine's own address only, not on all addresses.",
        );
    }
    if let Some(quorum) = server.take("quorum")
        && !matches!(quorum.word(1), "0" | "1")
    {
        quorum.impossible("The backup gets connections only while no other server works.");
    }
    let mut checks: Vec<(&Statement, Option<Check>)> = Vec::new();
    for real in server.take_all("real_server") {
        let Some(mut backend) = read_backend(real) else { continue };
        backend.weight =
            read_value(real.take("weight").or(server.take("weight")), |text| text.parse().ok());
        backend.weight.take_if(|weight| *weight == 1);
        backend.max_connections = read_value(real.take("uthreshold"), |text| text.parse().ok());
        checks.push((real, read_check(real, server, &backend, &balancer, user)));
        balancer.backends.push(backend);
    }
    if weight_decides {
        let weight = |backend: &Backend| backend.weight.unwrap_or(1);
        let largest = balancer.backends.iter().map(weight).max();
        let first = balancer.backends.iter().position(|backend| Some(weight(backend)) == largest);
        balancer.backends.iter_mut().enumerate().for_each(|(n, backend)| {
            backend.backup = Some(n) != first;
            backend.weight = None;
        });
    }
    if let Some(sorry) = server.take("sorry_server")
        && let Some(backend) = read_backend(sorry)
    {
        balancer.backends.push(Backend { backup: true, ..backend });
    }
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
    let port = server.word(2).parse().ok().filter(|port| *port > 0);
    let host = server.word(1).to_owned();
    if host.parse::<IpAddr>().is_err() {
        server.impossible("This isn't an IP address. Write the server's address under `backends`.");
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
    let mut all: Vec<&Statement> =
        real.block.iter().filter(|statement| CHECKS.contains(&statement.name())).collect();
    all.sort_by_key(|check| CHECKS.iter().position(|name| *name == check.name()));
    let Some((source, others)) = all.split_first() else {
        for pace in ["delay_loop", "connect_timeout", "retry", "virtualhost"] {
            let settings = [real, server].into_iter().flat_map(|level| &level.block);
            let unused = settings.filter(|setting| setting.name() == pace);
            unused.for_each(|setting| setting.not_needed("The servers have no check."));
        }
        return None;
    };
    source.done();
    for other in others {
        if other.name() == "TCP_CHECK"
            && other.block.iter().all(|statement| statement.name() != "connect_port")
        {
            other.not_needed("The other check connects to the server, too.");
        } else {
            other.impossible(format!(
                "A load balancer has one check for all its servers. This one keeps {}.",
                source.name()
            ));
        }
    }
    let levels = [source, real, server];
    let find = |name: &str| levels.map(|level| level.take(name)).into_iter().flatten().next();
    let seconds = |name: &str| read_value(find(name), parse_seconds);
    let retries =
        read_value(find("retry").or(source.take("nb_get_retry")), |text| text.parse().ok());
    // These defaults are keepalived's.
    let usual_retries: u32 = match source.name() {
        "MISC_CHECK" => 0,
        "DNS_CHECK" => 3,
        _ => 1,
    };
    let mut check = Check {
        port: read_value(source.take("connect_port"), |text| text.parse().ok().filter(|p| *p > 0)),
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
            source.take_all("url").flat_map(|url| &url.block).for_each(Statement::done);
        }
        "SMTP_CHECK" => check.text = vec!["220".to_owned()],
        "DNS_CHECK" => {
            check.kind = "dns";
            check.host =
                source.take("name").map(|name| name.word(1).to_owned()).filter(|name| name != ".");
        }
        "MISC_CHECK" => check = read_program(source, backend, check.pace, user)?,
        "PING_CHECK" if balancer.udp => {
            source.impossible("A UDP server can't be checked by ping. Write a `healthCheck` with `dns`, `tcp` or `command`.");
            return None;
        }
        "PING_CHECK" => source.changed(
            "The check connects to the port, which also notices that the service has failed.",
        ),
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
        source.impossible("It names no program.");
        return None;
    };
    // A program has time until it runs again.
    let timeout = read_value(source.take("misc_timeout"), parse_seconds).or(pace.interval);
    let user = source.take("user").map(|user| user.word(1)).or(user);
    let line = split_words(&path.text, Quotes::Removed)[1..].join(" ");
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
    let mut urls = source.block.iter().filter(|statement| statement.name() == "url");
    let Some(url) = urls.next() else { return };
    url.done();
    urls.for_each(|other| other.impossible("Only one path can be requested."));
    check.path = url.take("path").map(|path| path.word(1).to_owned());
    check.host = url.take("virtualhost").map(|host| host.word(1).to_owned()).or(check.host.take());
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
        let is_plain = !regex
            .word(1)
            .contains(['\\', '^', '$', '.', '|', '?', '*', '+', '(', ')', '[', ']', '{', '}']);
        if is_plain && url.block.iter().all(|statement| statement.name() != "regex_no_match") {
            check.text = vec![regex.word(1).to_owned()];
        } else {
            regex.impossible("`text` is plain text, not a regular expression. Write a text that a good response contains.");
        }
    }
}

//! Reads the `stream` part of nginx's configuration.

mod lines; // splits the file, and reads includes
mod rows; // what becomes of each statement
#[cfg(test)]
mod tests;

pub(crate) use rows::ROWS;

use crate::output::{Backend, Balancer, Check, Config, Pace};
use crate::replaced::OldBalancer;
use crate::sockets;
use crate::source::{SourceFile, Statement, parse_time};
use std::time::Duration;

/// nginx closes quiet connections after this time, if the file sets no other.
const USUAL_TIMEOUT: Duration = Duration::from_secs(600);

/// A `server` of `stream`, with everything that it inherits.
struct StreamServer<'a> {
    own: &'a Statement,
    stream: &'a [Statement],
}

/// Reads all files together, and adds what they mean to `config`.
pub(crate) fn read(files: &[SourceFile], config: &mut Config) -> (Vec<Statement>, OldBalancer) {
    let statements: Vec<_> = files.iter().flat_map(lines::parse).collect();
    let mut balancers = Vec::new();
    for stream in statements.iter().filter(|statement| statement.name() == "stream") {
        stream.done();
        read_stream(&stream.block, &mut balancers);
    }
    // A file that `stream` includes.
    read_stream(&statements, &mut balancers);
    let ports = balancers.iter().map(|balancer| balancer.port).collect();
    let has_websites = statements.iter().any(|statement| statement.name() == "http");
    let still_needed = has_websites.then_some("nginx still has to run for its websites. Remove `stream` from its configuration: kube-vip listens on these ports now.");
    let balancers = config.add_balancers(balancers);
    (statements, OldBalancer { name: "nginx", ports, balancers, still_needed })
}

fn read_stream(stream: &[Statement], balancers: &mut Vec<Balancer>) {
    let servers = stream.iter().filter(|line| line.name() == "server" && !line.block.is_empty());
    for own in servers {
        if own.block.iter().any(|line| line.name() == "location") {
            own.impossible("This is a web server. Keep nginx for it, behind the address or with `follow: {unit: nginx}`.");
            continue;
        }
        own.done();
        for balancer in (StreamServer { own, stream }).read() {
            let is_used = balancers.iter().any(|other| other.name == balancer.name);
            let name = if is_used {
                format!("{}-{}", balancer.name, balancer.port)
            } else {
                balancer.name
            };
            balancers.push(Balancer { name, ..balancer });
        }
    }
    let unused = stream.iter().filter(|line| line.name() == "upstream" && line.fate().is_none());
    unused.for_each(|upstream| upstream.not_needed("No load balancer uses it."));
}

fn is_on(statement: Option<&Statement>) -> bool {
    statement.is_some_and(|statement| statement.word(1) == "on")
}

impl<'a> StreamServer<'a> {
    /// Returns the statements in force, and marks them as translated: those of the server, or else of
    /// `stream`.
    fn take_all(&self, names: &[&str]) -> Vec<&'a Statement> {
        let find = |lines: &'a [Statement]| -> Vec<_> {
            lines
                .iter()
                .filter(|line| names.contains(&line.name()))
                .inspect(|line| line.done())
                .collect()
        };
        let (own, usual) = (find(&self.own.block), find(self.stream));
        if own.is_empty() { usual } else { own }
    }

    fn take(&self, name: &str) -> Option<&'a Statement> {
        self.take_all(&[name]).pop()
    }

    fn take_time(&self, name: &str) -> Option<Duration> {
        self.take(name)?.read_time("s").filter(|time| !time.is_zero())
    }

    /// Returns a load balancer for each port.
    fn read(&self) -> Vec<Balancer> {
        let mut model = Balancer {
            connect_timeout: self.take_time("proxy_connect_timeout"),
            idle_timeout: Some(self.take_time("proxy_timeout").unwrap_or(USUAL_TIMEOUT)),
            send_proxy: is_on(self.take("proxy_protocol")).then_some("v1"),
            check: self.read_check(),
            ..Balancer::default()
        };
        let limit =
            self.take_all(&["allow", "deny"]).into_iter().find(|rule| rule.name() == "deny");
        limit.inspect(|rule| rule.impossible("It refuses some clients, but kube-vip accepts all of them. Limit them with a firewall, and then remove each `#` of this load balancer."));
        self.read_servers(&mut model);
        let starts_tls = is_on(self.take("proxy_ssl"));
        let mut balancers: Vec<Balancer> = Vec::new();
        for listen in self.own.take_all("listen") {
            let parameter =
                |name: &str| listen.block.iter().find(|parameter| parameter.name() == name);
            let udp = parameter("udp").inspect(|udp| udp.done()).is_some();
            let (address, ports) = match sockets::parse_listen(listen.word(1)) {
                Ok(parsed) => (parsed.address, parsed.ports),
                Err(why) => {
                    listen.impossible(why);
                    continue;
                }
            };
            for port in ports {
                // One load balancer hears IPv4 and IPv6.
                if balancers
                    .iter()
                    .any(|other| (other.address, other.port, other.udp) == (address, port, udp))
                {
                    continue;
                }
                let name =
                    if model.name.is_empty() { format!("port-{port}") } else { model.name.clone() };
                let mut balancer = Balancer {
                    name,
                    address,
                    port,
                    udp,
                    notes: Default::default(),
                    ..model.clone()
                };
                self.own.write_notes_to(&balancer.notes);
                if limit.is_some() {
                    balancer.disable("nginx didn't accept all clients");
                }
                balancer.pass_through(
                    "nginx",
                    parameter("ssl"),
                    starts_tls,
                    parameter("proxy_protocol"),
                );
                balancers.push(balancer);
            }
        }
        balancers
    }

    /// Reads the check of the commercial version.
    fn read_check(&self) -> Option<Check> {
        let statement = self.take("health_check")?;
        let value = |name: &str| {
            statement.words.iter().find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
        };
        if value("match").is_some() || statement.words.iter().any(|word| word == "udp") {
            statement.changed(
                "The check only connects by TCP now. It can also have `send` and `text`, or `dns`.",
            );
        }
        let number = |name: &str| value(name).and_then(|value| value.parse().ok());
        // nginx checks every 5 s, and one result is enough.
        let pace = Pace {
            interval: value("interval")
                .and_then(|time| parse_time(time, "s"))
                .or(Some(Duration::from_secs(5))),
            timeout: self.take_time("health_check_timeout"),
            rise: number("passes").or(Some(1)),
            fall: number("fails").or(Some(1)),
        };
        let port = value("port").and_then(|port| port.parse().ok());
        Some(Check { kind: "tcp", port, pace, ..Check::default() })
    }

    /// Finds the servers that `proxy_pass` names.
    fn read_servers(&self, model: &mut Balancer) {
        let Some(pass) = self.own.take("proxy_pass") else { return };
        let mut name = pass.word(1);
        let variable = name.split(':').next().unwrap_or(name);
        if variable.starts_with('$') {
            let map = self.stream.iter().find(|map| map.name() == "map" && map.word(2) == variable);
            let default =
                map.and_then(|map| map.block.iter().find(|line| line.name() == "default"));
            let Some(default) = default else {
                pass.impossible("Nothing in a connection can choose its servers. Write them under `backends`, or keep nginx behind the address.");
                return;
            };
            pass.changed(format!(
                "All clients get the servers of {} now, whatever they ask for.",
                default.word(1)
            ));
            name = default.word(1);
        }
        let upstream =
            self.stream.iter().find(|line| line.name() == "upstream" && line.word(1) == name);
        let Some(upstream) = upstream else {
            let name = name.strip_suffix(":$server_port").unwrap_or(name);
            let sockets::Target { host, port } = sockets::parse_target(name);
            model.backends = vec![Backend { host, port, ..Backend::default() }];
            return;
        };
        upstream.done();
        model.name = name.to_owned();
        model.backends = upstream.take_all("server").map(read_server).collect();
        for line in &upstream.block {
            model.balance = Some(match line.name() {
                "least_conn" | "least_time" | "random" => "leastConnections",
                "hash" | "ip_hash" => "sourceHash",
                _ => continue,
            });
            line.done();
            if line.name() == "hash" && !line.word(1).contains("remote_addr") {
                line.changed("Only the client's address chooses its server now.");
            }
        }
    }
}

fn read_server(server: &Statement) -> Backend {
    let value = |name: &str| server.take(name).map(|parameter| parameter.word(1));
    let number = |name: &str| value(name).and_then(|value| value.parse::<u64>().ok());
    let sockets::Target { host, port } = sockets::parse_target(server.word(1));
    Backend {
        host,
        port,
        weight: if value("down").is_some() { Some(0) } else { number("weight") },
        backup: value("backup").is_some(),
        max_connections: number("max_conns").filter(|max| *max > 0),
    }
}

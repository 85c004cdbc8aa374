//! Sections with everything they inherit, and their servers.

use crate::sockets::{self, Target};
use crate::source::Statement;
use std::time::Duration;

/// A `frontend`, `listen` or `backend`.
pub(super) struct Proxy<'a> {
    pub(super) section: &'a Statement,
    /// Statements of its `defaults`.
    inherited: Vec<&'a Statement>,
}

/// A server and its parameters.
pub(super) struct Server<'a> {
    pub(super) statement: &'a Statement,
    pub(super) target: Target,
    /// What HAProxy adds to the client's port, instead of a port of its own.
    pub(super) port_offset: i32,
    /// Those of `default-server` come first.
    parameters: Vec<&'a Statement>,
}

/// Returns all sections that balance connections.
pub(super) fn list(sections: &[Statement]) -> Vec<Proxy<'_>> {
    let mut proxies = Vec::new();
    let mut defaults: Vec<(&str, Vec<&Statement>)> = vec![("", Vec::new())];
    for section in sections {
        let from = section.words.iter().skip(1).position(|word| word == "from");
        let origin = from.map(|n| section.word(n + 2));
        let find = |name: &str| defaults.iter().rfind(|(known, _)| *known == name);
        match section.name() {
            "defaults" => {
                let mut lines =
                    origin.and_then(find).map_or(Vec::new(), |(_, lines)| lines.clone());
                lines.extend(&section.block);
                defaults.push((if from == Some(0) { "" } else { section.word(1) }, lines));
                section.done();
            }
            "frontend" | "listen" | "backend" => {
                let inherited = origin.and_then(find).or(defaults.last());
                let inherited = inherited.map_or(Vec::new(), |(_, lines)| lines.clone());
                proxies.push(Proxy { section, inherited });
            }
            _ => {}
        }
    }
    proxies
}

/// Returns the last statement that begins with one of `starts`, and marks all of these as
/// translated. The words of a start are separated by spaces.
fn take_last<'a>(
    statements: impl Iterator<Item = &'a Statement>,
    starts: &[&str],
) -> Option<&'a Statement> {
    statements
        .filter(|s| starts.iter().any(|start| starts_with(s, start)))
        .inspect(|s| s.done())
        .last()
}

fn starts_with(statement: &Statement, start: &str) -> bool {
    start.split(' ').enumerate().all(|(n, word)| statement.word(n) == word)
}

impl<'a> Proxy<'a> {
    pub(super) fn name(&self) -> &'a str {
        self.section.word(1)
    }

    /// All statements that apply, in their order.
    pub(super) fn lines(&self) -> impl DoubleEndedIterator<Item = &'a Statement> + Clone {
        self.inherited.iter().copied().chain(&self.section.block)
    }

    pub(super) fn is_own(&self, statement: &Statement) -> bool {
        self.section.block.iter().any(|own| std::ptr::eq(own, statement))
    }

    /// Returns the statement in force, and marks all others of its kind as translated.
    pub(super) fn take(&self, starts: &[&str]) -> Option<&'a Statement> {
        take_last(self.lines(), starts)
    }

    /// Says why statements aren't used here. Other sections that inherit them can still use them.
    pub(super) fn leave_out(&self, starts: &[&str], why: &str) {
        let lines = self.lines().filter(|line| starts.iter().any(|start| starts_with(line, start)));
        lines.for_each(|line| line.not_needed(why));
    }

    /// Returns the duration at the end of a statement. 0 means that there is no limit.
    pub(super) fn take_time(&self, starts: &[&str]) -> Option<Duration> {
        let statement = self.take(starts)?;
        statement.read_time("ms").filter(|time| !time.is_zero())
    }

    /// Returns true if requests are read, instead of only being forwarded.
    pub(super) fn is_http(&self) -> bool {
        self.take(&["mode"]).is_some_and(|mode| mode.word(1) == "http")
    }

    /// Returns true if the whole section is switched off.
    pub(super) fn is_off(&self) -> bool {
        self.take(&["disabled", "enabled"]).is_some_and(|switch| switch.name() == "disabled")
    }

    pub(super) fn servers(&self) -> Vec<Server<'a>> {
        let mut usual: Vec<&Statement> = Vec::new();
        let mut servers = Vec::new();
        for line in self.lines() {
            let address = match line.name() {
                "default-server" => {
                    line.done();
                    usual.extend(&line.block);
                    continue;
                }
                "server" => line.word(2),
                "server-template" => line.word(3),
                "dispatch" => line.word(1),
                _ => continue,
            };
            // Others can't have servers.
            if !self.is_own(line) {
                continue;
            }
            line.done();
            let (target, port_offset) = match read_server_address(address) {
                Ok(address) => address,
                Err(why) => {
                    line.impossible(why);
                    continue;
                }
            };
            let parameters = usual.iter().copied().chain(&line.block).collect();
            servers.push(Server { statement: line, target, port_offset, parameters });
        }
        servers
    }
}

/// Reads the address of a server, and what it adds to the client's port.
fn read_server_address(text: &str) -> Result<(Target, i32), &'static str> {
    let (family, address) = text.rsplit_once('@').unwrap_or(("", text));
    if !matches!(family, "" | "ip" | "ipv4" | "ipv6" | "tcp" | "tcp4" | "tcp6")
        || address.starts_with('/')
    {
        return Err(
            "Servers need an IP address or a host name. Let this one listen on a TCP port.",
        );
    }
    let relative = address.rsplit_once(':').filter(|(_, port)| port.starts_with(['+', '-']));
    let offset = relative.and_then(|(_, port)| port.parse::<i16>().ok()).unwrap_or(0);
    let target = sockets::parse_target(relative.map_or(address, |(host, _)| host));
    if matches!(&*target.host, "" | "*" | "0.0.0.0" | "::") {
        return Err(
            "Connections can't go on to the address that the client used. Write the address of the server.",
        );
    }
    Ok((target, offset.into()))
}

impl<'a> Server<'a> {
    /// Returns the parameter in force, and marks all others of its kind as translated.
    pub(super) fn take(&self, names: &[&str]) -> Option<&'a Statement> {
        take_last(self.parameters.iter().copied(), names)
    }

    /// Says that parameters have no effect, unless something uses them.
    pub(super) fn leave_out(&self, names: &[&str]) {
        let unused = self.parameters.iter().filter(|parameter| names.contains(&parameter.name()));
        unused.for_each(|parameter| parameter.not_needed("It has no effect for this server."));
    }

    /// Returns true if the parameter `name` is set, and no `no-name` follows.
    pub(super) fn has(&self, name: &str) -> bool {
        self.take(&[name, &format!("no-{name}")]).is_some_and(|parameter| parameter.name() == name)
    }

    /// Returns the value of a parameter.
    pub(super) fn take_number(&self, name: &str) -> Option<u64> {
        self.take(&[name])?.read_value(|text| text.parse().ok())
    }
}

//! Corrects what the daemon would refuse, and connects the parts that came from different files.

use super::limits::{self, Corrector, HOUR, SECOND};
use super::{Balancer, Config, Follow, Node, UNKNOWN_ADDRESS, Vip};
use std::net::IpAddr;

/// Maximum number of shared addresses.
const MAX_VIPS: usize = 256;
/// The port on which nodes talk to each other.
const NODE_PORT: u16 = 10000;
const DNS_PORT: u16 = 53;
/// Words in the names of units and programs that show a name server. Those of dnsmasq, Pi-hole and BIND
/// are missing, because they answer from the right address.
const DNS_WORDS: [&str; 7] = ["dns", "dig", "kdig", "drill", "nslookup", "unbound", "kresd"];

impl Config {
    /// Corrects what the daemon would refuse. Returns a line for each correction.
    pub fn finish(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.vips.is_empty() {
            self.guess_vips(&mut lines);
        }
        self.finish_vips(&mut lines);
        self.finish_nodes(&mut lines);
        self.finish_balancers(&mut lines);
        self.redirect_name_servers(&mut lines);
        lines
    }

    /// A name server on the machines may answer from their own addresses, which clients ignore.
    fn redirect_name_servers(&mut self, lines: &mut Vec<String>) {
        if self.balancers.iter().any(|balancer| balancer.udp && balancer.port == DNS_PORT) {
            return;
        }
        for vip in self.vips.iter_mut().filter(|vip| vip.follow.as_ref().is_some_and(is_dns)) {
            vip.redirect = vec![format!("{DNS_PORT}/udp")];
            let (name, notes) = (vip.address.to_string(), vip.notes.clone());
            Corrector { name, notes, lines: &mut *lines }.report("`redirect` makes the name server answer from the shared address. With firewalld, it opens that port for everybody. Remove it if the server listens on the shared address itself, or is Pi-hole, dnsmasq or BIND.");
        }
    }

    /// If no file names shared addresses, they are those on which load balancers listened.
    fn guess_vips(&mut self, lines: &mut Vec<String>) {
        let bound = self.balancers.iter().filter_map(|balancer| balancer.address);
        let mut addresses: Vec<_> = bound.filter(|ip| can_be_shared(*ip)).collect();
        addresses.sort_unstable();
        addresses.dedup();
        for address in addresses {
            let vip = Vip::new(address);
            let (name, notes) = (address.to_string(), vip.notes.clone());
            Corrector { name, notes, lines: &mut *lines }.report("A load balancer listened on it. If that is the own address of a machine, write the shared address instead.");
            self.vips.push(vip);
        }
    }

    fn finish_vips(&mut self, lines: &mut Vec<String>) {
        let mut seen = Vec::new();
        self.vips.retain_mut(|vip| {
            let address = vip.address;
            let mut corrector =
                Corrector { name: address.to_string(), notes: vip.notes.clone(), lines: &mut *lines };
            if address == UNKNOWN_ADDRESS {
                return true;
            } else if self.nodes.iter().any(|node| node.address == address) {
                corrector.report("It is the own address of a machine, so it can't be shared. Choose an unused one of your network.");
                vip.address = UNKNOWN_ADDRESS;
            } else if !can_be_shared(address) {
                corrector.report("It can't be shared. Choose an unused address of your network.");
                vip.address = UNKNOWN_ADDRESS;
            } else if seen.contains(&address) || seen.len() == MAX_VIPS {
                corrector.notes = self.notes.clone();
                corrector.report(format!("{address} was left out: each address is listed once, and there can be {MAX_VIPS}."));
                return false;
            }
            seen.push(address);
            true
        });
        let groups: Vec<_> = self.vips.iter().filter_map(|vip| vip.group.clone()).collect();
        let mut units = Vec::new();
        for vip in &mut self.vips {
            let name = match vip.address {
                UNKNOWN_ADDRESS => "vip".to_owned(),
                address => address.to_string(),
            };
            let mut corrector = Corrector { name, notes: vip.notes.clone(), lines: &mut *lines };
            // An address alone is no group.
            vip.group.take_if(|group| groups.iter().filter(|other| **other == *group).count() == 1);
            corrector.drop_unless(limits::is_interface, &mut vip.interface, "interface");
            corrector.drop_unless(limits::is_account, &mut vip.hooks.user, "user");
            // It could run on two nodes at once.
            if let Some(unit) = vip.unit.take_if(|unit| units.contains(unit)) {
                corrector.report(format!("The unit {unit} can only belong to one address, and does already. Write programs for this one under `hooks`."));
            }
            units.extend(vip.unit.clone());
            corrector.fit(&mut vip.hooks.timeout, [SECOND / 100, SECOND * 60], "timeout");
            let follow = vip.follow.iter().map(|follow| &follow.command);
            let programs = [&vip.hooks.gained, &vip.hooks.lost, &vip.hooks.unable];
            let words: Vec<_> = programs.into_iter().chain(follow).flatten().collect();
            for node in &self.nodes {
                if words.iter().any(|word| has_address(word, node.address)) {
                    corrector.report(format!("{} is the address of one machine, but a program has it in its arguments, and runs on all of them now. Write 127.0.0.1 if it means the machine itself.", node.address));
                }
            }
            if let Some(follow) = &mut vip.follow {
                corrector.drop_unless(limits::is_account, &mut follow.user, "user");
                corrector.fit_pace(&mut follow.pace, HOUR);
            }
        }
    }

    /// Checks the nodes, and names those without a name.
    fn finish_nodes(&mut self, lines: &mut Vec<String>) {
        let mut corrector =
            Corrector { name: String::new(), notes: self.node_notes.clone(), lines };
        self.nodes.retain(|node| {
            let is_good = limits::is_usable(node.address);
            if !is_good {
                corrector.report(format!(
                    "{} can't be the own address of a machine, and was left out.",
                    node.address
                ));
            }
            is_good
        });
        self.nodes.sort_unstable_by_key(|node| node.address);
        // The same machine gets the same name wherever its file is converted.
        let short = |address: &IpAddr| {
            let text = address.to_string();
            format!("node{}", text.rsplit(['.', ':']).next().unwrap_or(&text))
        };
        let long = |address: &IpAddr| format!("node-{address}").replace([':', '.'], "-");
        let names: Vec<_> = self.nodes.iter().map(|node| short(&node.address)).collect();
        let is_unique = (1..names.len()).all(|n| !names[n..].contains(&names[n - 1]));
        for node in &mut self.nodes {
            corrector.drop_unless(limits::is_node_id, &mut node.id, "id");
            corrector.drop_unless(limits::is_interface, &mut node.interface, "interface");
            let made = if is_unique { short(&node.address) } else { long(&node.address) };
            node.id.get_or_insert(made);
        }
        for n in 1..self.nodes.len() {
            if self.nodes[..n].iter().any(|other| other.id == self.nodes[n].id) {
                self.nodes[n].id = Some(long(&self.nodes[n].address));
            }
        }
    }

    fn finish_balancers(&mut self, lines: &mut Vec<String>) {
        for n in 0..self.balancers.len() {
            let (earlier, rest) = self.balancers.split_at_mut(n);
            let balancer = &mut rest[0];
            let name = balancer.name.replace(char::is_control, " ").chars().take(64).collect();
            balancer.name = name;
            let mut corrector = Corrector {
                name: balancer.name.clone(),
                notes: balancer.notes.clone(),
                lines: &mut *lines,
            };
            balancer.finish_keys(&mut corrector);
            balancer.avoid_circles(&self.nodes, &self.vips, &mut corrector);
            balancer.disabled = balancer
                .disabled
                .take()
                .or_else(|| balancer.problem(earlier, &self.vips, &self.nodes));
            if let Some(reason) = &balancer.disabled {
                corrector.report(format!(
                    "The load balancer {} is only a comment: {reason}.",
                    balancer.name
                ));
            }
        }
    }
}

/// Returns true if the followed service seems to be a name server.
fn is_dns(follow: &Follow) -> bool {
    let texts = follow.unit.iter().chain(&follow.command);
    let mut words = texts.flat_map(|text| text.split(|c: char| !c.is_ascii_alphanumeric()));
    follow.dns.is_some()
        || follow.tcp == Some(DNS_PORT)
        || words.any(|word| DNS_WORDS.contains(&word))
}

/// Returns true if a text contains an address, alone or with a port.
fn has_address(text: &str, address: IpAddr) -> bool {
    let address = address.to_string();
    text.split(|c: char| !c.is_ascii_alphanumeric() && !".:".contains(c)).any(|part| {
        part.strip_prefix(&*address).is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
    })
}

fn can_be_shared(address: IpAddr) -> bool {
    let is_link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    is_link_local || limits::is_usable(address) && !address.is_loopback()
}

impl Balancer {
    /// Returns why the balancer can't work, if so.
    fn problem(&self, earlier: &[Balancer], vips: &[Vip], nodes: &[Node]) -> Option<String> {
        let uses_same_port = |other: &&Balancer| {
            let are_apart =
                self.address.is_some() && other.address.is_some() && self.address != other.address;
            other.disabled.is_none()
                && other.port == self.port
                && other.udp == self.udp
                && !are_apart
        };
        match self.address {
            _ if self.port == 0 => Some("it has no port".to_owned()),
            Some(ip) if ip.is_loopback() => Some(format!(
                "only programs of the machine itself could connect to {ip}:{}. Here, clients in the network could, too",
                self.port
            )),
            Some(ip) if nodes.iter().any(|node| node.address == ip) => Some(format!(
                "{ip} is the own address of one machine. To listen on all addresses of all machines, remove `vip` here"
            )),
            Some(ip) if !vips.iter().any(|vip| vip.address == ip) => {
                Some(format!("{ip} isn't a shared address. To use this, add {ip} to `vip`"))
            }
            _ if self.backends.is_empty() => Some("it has no servers that can be used".to_owned()),
            _ => earlier
                .iter()
                .find(uses_same_port)
                .map(|other| format!("{} already uses port {}", other.name, self.port)),
        }
    }

    /// Corrects all values that the daemon would refuse.
    fn finish_keys(&mut self, corrector: &mut Corrector<'_>) {
        corrector.fit(&mut self.connect_timeout, [SECOND / 10, SECOND * 300], "connectTimeout");
        corrector.fit(&mut self.idle_timeout, [SECOND, HOUR * 720], "idleTimeout");
        if self.udp && self.send_proxy.take().is_some() {
            corrector.report("sendProxy was left out: it works with TCP only.");
        }
        self.backends.retain_mut(|backend| {
            corrector.fit(&mut backend.weight, [0, 256], "weight");
            corrector.fit(&mut backend.max_connections, [1, 1_000_000], "maxConnections");
            let is_good = match backend.host.parse() {
                Ok(address) => limits::is_usable(address),
                Err(_) => limits::is_host_name(&backend.host),
            };
            if !is_good {
                corrector.report(format!(
                    "The server {:?} was left out: that is neither an IP address nor a host name. Host names only have letters, digits, `-` and `_`.",
                    backend.host
                ));
            }
            is_good
        });
        let Some(check) = &mut self.check else {
            if std::mem::take(&mut self.close_when_down) {
                corrector.report("closeWhenDown was left out: it needs a healthCheck.");
            }
            return;
        };
        corrector.drop_unless(limits::is_http_path, &mut check.path, "path");
        let is_host = if check.kind == "dns" { limits::is_host_name } else { limits::is_http_host };
        corrector.drop_unless(is_host, &mut check.host, "host");
        corrector.drop_unless(limits::is_status, &mut check.status, "status");
        corrector.drop_unless(limits::is_account, &mut check.user, "user");
        let is_text = |text: &String| (1..=256).contains(&text.len());
        if !check.text.iter().all(is_text) {
            check.text.retain(is_text);
            corrector.report(
                "A text that the response must contain was left out: it can have 1 to 256 bytes.",
            );
        }
        if check.text.is_empty() && check.send.take().is_some() {
            corrector.report("The text to send was left out, because no answer is expected.");
        }
        // A check has to end before the next one.
        let pace = &mut check.pace;
        pace.interval = pace.interval.or(pace.timeout.filter(|timeout| *timeout > SECOND * 2));
        let interval = pace.interval.unwrap_or(SECOND * 2).clamp(SECOND / 10, HOUR);
        corrector.fit_pace(pace, interval);
    }

    /// If the servers run on the nodes, on the same port, the balancer must leave their addresses to
    /// them.
    fn avoid_circles(&mut self, nodes: &[Node], vips: &[Vip], corrector: &mut Corrector<'_>) {
        let (port, own) = (self.port, self.address);
        let is_same_port =
            |backend: &super::Backend| backend.port.is_none_or(|other| other == port);
        let has_address = |backend: &super::Backend, ip: IpAddr| backend.host.parse() == Ok(ip);
        self.backends.retain(|backend| {
            let listens_on = |vip: &&Vip| own.is_none_or(|own| own == vip.address);
            let is_self = is_same_port(backend)
                && vips.iter().filter(listens_on).any(|vip| has_address(backend, vip.address));
            if is_self {
                corrector.report(format!(
                    "The server {} was left out: it is the load balancer itself.",
                    backend.host
                ));
            }
            !is_self
        });
        let is_on_node = |backend: &super::Backend| {
            let name = backend.host.trim_end_matches('.').rsplit('.').next();
            name == Some("localhost")
                || backend.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
                || nodes.iter().any(|node| has_address(backend, node.address))
        };
        let has_own_server =
            self.backends.iter().any(|backend| is_same_port(backend) && is_on_node(backend));
        self.only_vips = own.is_none() && (port == NODE_PORT || has_own_server);
        if has_own_server {
            corrector.report(format!("Its servers on the machines themselves also use port {port}. There, they must listen on the machine's own address only, not on all addresses."));
        } else if self.only_vips {
            self.notes.add("Listens only on the shared addresses, because the machines' own ones use this port for something else.");
        }
    }
}

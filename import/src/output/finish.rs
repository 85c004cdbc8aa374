//! Corrects what the daemon would refuse, and connects the parts that came from different files.

use super::limits::{check_interface, fit, remove_invalid};
use super::{Backend, Balancer, Check, Config, Node, UNKNOWN_ADDRESS, Vip};
use kube_vip_config::values::{self, limits};
use kube_vip_config::{DEFAULT_NODE_PORT, MAX_VIPS, parse_node_id};
use std::collections::BTreeSet;
use std::net::IpAddr;

const DNS_PORT: u16 = 53;
/// Words in the names of units and programs that show a name server. Those of dnsmasq, Pi-hole and BIND
/// are missing, because they answer from the right address.
const DNS_WORDS: [&str; 7] = ["dns", "dig", "kdig", "drill", "nslookup", "unbound", "kresd"];

impl Config {
    /// Corrects the addresses, nodes and load balancers. None of them changes afterwards.
    pub fn finish_addresses(&mut self) {
        if self.vips.is_empty() {
            self.guess_vips();
        }
        self.finish_vips();
        self.finish_nodes();
        self.finish_balancers();
    }

    /// Corrects what the addresses run and follow.
    pub fn finish_services(&mut self) {
        let has_dns_balancer = self.balancers.iter().any(|one| one.udp && one.port == DNS_PORT);
        for vip in &mut self.vips {
            let users =
                vip.follow.iter_mut().map(|follow| &mut follow.user).chain([&mut vip.hooks.user]);
            vip.notes.extend(
                users.filter_map(|user| remove_invalid(user, "user", values::check_account)),
            );
            // A name server on the machines may answer from their own addresses, which clients ignore.
            if !has_dns_balancer && vip.follow.iter().flat_map(|follow| &follow.checks).any(is_dns)
            {
                vip.redirect = vec![format!("{DNS_PORT}/udp")];
                vip.notes.add("`redirect` makes the name server answer from the shared address. With firewalld, it opens that port for everybody. Remove it if the server listens on the shared address itself, or is Pi-hole, dnsmasq or BIND.");
            }
        }
        if self.needs_root() {
            self.notes.add("Some programs have their own `user`. Type `sudo kube-vip allow` on each machine to permit that. If they need no privileges, remove every `user` instead.");
        }
        if self.vips.iter().any(|vip| vip.unit.is_some()) {
            self.notes.add("Type `sudo kube-vip allow` on each machine, so that kube-vip may start and stop the unit in `runs`.");
        }
    }

    /// Returns true if a program has a user of its own. Then root starts the daemon, which needs one, too.
    pub(super) fn needs_root(&self) -> bool {
        let has_user = |vip: &Vip| {
            vip.hooks.user.is_some() || vip.follow.iter().any(|follow| follow.user.is_some())
        };
        let used = self.balancers.iter().filter(|balancer| balancer.disabled.is_none());
        let mut checks = used.flat_map(|balancer| &balancer.check);
        self.vips.iter().any(has_user) || checks.any(|check| check.user.is_some())
    }

    /// If no file names shared addresses, they are those on which load balancers listened.
    fn guess_vips(&mut self) {
        let bound = self.balancers.iter().filter_map(|balancer| balancer.address);
        let addresses: BTreeSet<_> = bound.filter(|ip| can_be_shared(*ip)).collect();
        self.vips.extend(addresses.into_iter().take(MAX_VIPS).map(Vip::new));
        for vip in &self.vips {
            vip.notes.add("A load balancer listened on it. If that is the own address of a machine, write the shared address instead.");
        }
    }

    fn finish_vips(&mut self) {
        for vip in &mut self.vips {
            vip.notes.extend(remove_invalid(&mut vip.interface, "interface", check_interface));
            let address = vip.address;
            let is_own = self.nodes.iter().any(|node| node.address == address);
            if is_own || address != UNKNOWN_ADDRESS && !can_be_shared(address) {
                let why =
                    if is_own { "is the own address of a machine" } else { "can't be shared" };
                self.notes
                    .add(format!("{address} {why}. Choose an unused address of your network."));
                vip.address = UNKNOWN_ADDRESS;
            }
        }
    }

    /// Checks the nodes, and names those without a name.
    fn finish_nodes(&mut self) {
        let notes = &self.node_notes;
        self.nodes.retain(|node| {
            let mut address = Some(node.address.to_string());
            notes.extend(remove_invalid(&mut address, "node", values::parse_host_address));
            address.is_some()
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
            notes.extend(remove_invalid(&mut node.id, "id", |id| Ok(parse_node_id(id)?)));
            notes.extend(remove_invalid(&mut node.interface, "interface", check_interface));
            let made = if is_unique { short(&node.address) } else { long(&node.address) };
            node.id.get_or_insert(made);
        }
        for n in 1..self.nodes.len() {
            if self.nodes[..n].iter().any(|other| other.id == self.nodes[n].id) {
                self.nodes[n].id = Some(long(&self.nodes[n].address));
            }
        }
    }

    fn finish_balancers(&mut self) {
        for n in 0..self.balancers.len() {
            let (earlier, rest) = self.balancers.split_at_mut(n);
            let balancer = &mut rest[0];
            balancer.name = balancer.name.replace(char::is_control, " ").chars().take(64).collect();
            balancer.finish_keys();
            balancer.avoid_circles(&self.nodes, &self.vips);
            let disabled = balancer.disabled.take();
            balancer.disabled =
                disabled.or_else(|| balancer.problem(earlier, &self.vips, &self.nodes));
            if let Some(reason) = &balancer.disabled {
                balancer.notes.add(format!("This load balancer is only a comment: {reason}."));
            }
        }
    }
}

/// Returns true if the followed service seems to be a name server, but not Pi-hole.
fn is_dns(check: &Check) -> bool {
    let texts = check.host.iter().filter(|_| check.kind == "unit").chain(&check.command);
    let mut words = texts.flat_map(|text| text.split(|c: char| !c.is_ascii_alphanumeric()));
    let is_named = words.any(|word| DNS_WORDS.contains(&word));
    match check.kind {
        "dns" => check.port == Some(DNS_PORT) && check.host.as_deref() != Some("pi.hole"),
        "unit" | "command" => is_named,
        _ => check.port == Some(DNS_PORT),
    }
}

fn can_be_shared(address: IpAddr) -> bool {
    values::parse_vip(&address.to_string()).is_ok()
}

/// Returns true for names in `.local` (RFC 6762), except those of Kubernetes.
fn may_need_mdns(host: &str) -> bool {
    let name = host.trim_end_matches('.').to_ascii_lowercase();
    name.ends_with(".local") && !name.ends_with(".cluster.local")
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
                "{ip} is the own address of one machine. To listen on all addresses of all machines, write only the port in `listen`"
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
    fn finish_keys(&mut self) {
        let notes = &self.notes;
        fit(&mut self.connect_timeout, &limits::CONNECT_TIMEOUT, "connectTimeout", notes);
        fit(&mut self.idle_timeout, &limits::IDLE_TIMEOUT, "idleTimeout", notes);
        if self.udp && self.send_proxy.take().is_some() {
            notes.add("Left out `sendProxy`: it works with TCP only.");
        }
        self.backends.retain_mut(|backend| {
            fit(&mut backend.weight, &limits::BACKEND_WEIGHT, "weight", notes);
            fit(&mut backend.max_connections, &limits::CONNECTIONS, "maxConnections", notes);
            let check_host = |host: &str| match host.parse::<IpAddr>() {
                Ok(_) => values::parse_host_address(host).map(drop),
                Err(_) => values::parse_host_name(host).map(drop),
            };
            let mut host = Some(backend.host.clone());
            notes.extend(remove_invalid(&mut host, "server", check_host));
            host.is_some()
        });
        let hosts = self.backends.iter().map(|backend| &*backend.host);
        let by_mdns: Vec<_> = hosts.filter(|host| may_need_mdns(host)).collect();
        if !by_mdns.is_empty() {
            notes.add(format!("{} won't resolve by mDNS (Avahi): kube-vip only asks DNS and /etc/hosts. Unless they know it, write the IP address.", by_mdns.join(", ")));
        }
        if let Some(check) = &mut self.check {
            notes.extend(check.remove_invalid());
            let old = check.pace.clone();
            check.pace.fit();
            let changes = old.list_changes(&check.pace);
            notes.extend(
                changes
                    .map(|changes| format!("In `healthCheck`, {changes}, which isn't possible.")),
            );
        }
    }

    /// If the servers run on the nodes, on the same port, the balancer must leave their addresses to
    /// them.
    fn avoid_circles(&mut self, nodes: &[Node], vips: &[Vip]) {
        let (port, own) = (self.port, self.address);
        let is_same_port = |backend: &Backend| backend.port.is_none_or(|other| other == port);
        let has_address = |backend: &Backend, ip: IpAddr| backend.host.parse() == Ok(ip);
        self.backends.retain(|backend| {
            let listens_on = |vip: &&Vip| own.is_none_or(|own| own == vip.address);
            let is_self = is_same_port(backend)
                && vips.iter().filter(listens_on).any(|vip| has_address(backend, vip.address));
            if is_self {
                self.notes.add(format!(
                    "Left out the server {}: it is the load balancer itself.",
                    backend.host
                ));
            }
            !is_self
        });
        let is_on_node = |backend: &Backend| {
            let name = backend.host.trim_end_matches('.').rsplit('.').next();
            name == Some("localhost")
                || backend.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
                || nodes.iter().any(|node| has_address(backend, node.address))
        };
        let has_own_server =
            self.backends.iter().any(|backend| is_same_port(backend) && is_on_node(backend));
        self.only_vips = own.is_none() && (port == DEFAULT_NODE_PORT || has_own_server);
        if has_own_server {
            self.notes.add(format!("Its servers on the machines themselves also use port {port}. There, they must listen on the machine's own address only, not on all addresses."));
        } else if self.only_vips {
            self.notes.add("Listens only on the shared addresses, because the machines' own ones use this port for something else.");
        }
    }
}

//! Corrects what the daemon would refuse, and connects the parts that came from different files.

use super::limits::{Notes, check_interface, fit, is_valid, remove_invalid};
use super::{Backend, Balancer, Check, Config, Node, UNKNOWN_ADDRESS, Vip};
use kube_vip_config::values::{self, limits};
use kube_vip_config::{DEFAULT_NODE_PORT, MAX_VIPS, parse_node_id};
use std::collections::BTreeSet;
use std::net::IpAddr;

const DNS_PORT: u16 = 53;

impl Config {
    /// Corrects the addresses, nodes and load balancers. None of them changes afterwards.
    pub fn finish_addresses(&mut self) {
        if self.vips.is_empty() {
            self.guess_vips();
        }
        self.finish_vips();
        self.finish_nodes();
        self.finish_balancers();
        if self.vips.is_empty() {
            self.vips.push(Vip::new(UNKNOWN_ADDRESS));
        }
    }

    /// Corrects what the addresses run and follow.
    pub fn finish_services(&mut self) {
        let has_dns_balancer = self.balancers.iter().any(|one| one.udp && one.port == DNS_PORT);
        for vip in &mut self.vips {
            remove_invalid(&mut vip.hooks.user, "user", values::check_account, &mut self.notes);
            let Some(health_check) = &mut vip.health_check else { continue };
            remove_invalid(&mut health_check.user, "user", values::check_account, &mut self.notes);
            // A DNS server on the machines may answer from their node addresses, which clients ignore.
            if !has_dns_balancer && health_check.checks.iter().any(is_dns) {
                vip.redirect = vec![format!("{DNS_PORT}/udp")];
                self.notes.push(format!("`redirect` makes the DNS server answer from {}, and opens its port in firewalld. Pi-hole, dnsmasq and BIND don't need it.", vip.address));
            }
        }
    }

    /// Returns true if a program has a user of its own. Then root starts the daemon, which needs one, too.
    pub(super) fn needs_root(&self) -> bool {
        let has_user = |vip: &Vip| {
            vip.hooks.user.is_some()
                || vip.health_check.iter().any(|health_check| health_check.user.is_some())
        };
        let used = self.balancers.iter().filter(|balancer| balancer.is_enabled());
        let mut checks = used.flat_map(|balancer| &balancer.check);
        self.vips.iter().any(has_user) || checks.any(|check| check.user.is_some())
    }

    /// If no file names VIPs, they are those on which load balancers listened.
    fn guess_vips(&mut self) {
        let bound = self.balancers.iter().filter_map(|balancer| balancer.address);
        let addresses: BTreeSet<_> = bound.filter(|ip| can_be_shared(*ip)).collect();
        for address in addresses.into_iter().take(MAX_VIPS) {
            self.vips.push(Vip::new(address));
            self.notes.push(format!("{address} is under `vip`, because a load balancer listened on it. Replace it if it is a machine's address."));
        }
    }

    fn finish_vips(&mut self) {
        for vip in &mut self.vips {
            remove_invalid(&mut vip.interface, "interface", check_interface, &mut self.notes);
            let address = vip.address;
            let is_own = self.nodes.iter().any(|node| node.address == address);
            if is_own || address != UNKNOWN_ADDRESS && !can_be_shared(address) {
                self.notes.push(format!("{address} can't be shared. Choose an unused address of your network, which is no machine's own."));
                vip.address = UNKNOWN_ADDRESS;
            }
        }
    }

    /// Checks the nodes, and names those without a name.
    fn finish_nodes(&mut self) {
        let notes = &mut self.notes;
        self.nodes.retain(|node| {
            is_valid(&node.address.to_string(), "node", values::parse_host_address, notes)
        });
        self.nodes.sort_unstable_by_key(|node| node.address);
        // The same machine gets the same name wherever its file is converted.
        let short =
            |node: &Node| regex!("^.*[.:]").replace(&node.address.to_string(), "node").into_owned();
        let long = |node: &Node| format!("node-{}", node.address).replace([':', '.'], "-");
        let is_unique = BTreeSet::from_iter(self.nodes.iter().map(short)).len() == self.nodes.len();
        let mut ids = BTreeSet::new();
        for node in &mut self.nodes {
            remove_invalid(&mut node.id, "id", |id| Ok(parse_node_id(id)?), notes);
            remove_invalid(&mut node.interface, "interface", check_interface, notes);
            let id = node.id.take().or(is_unique.then(|| short(node)));
            node.id = id.filter(|id| !ids.contains(id)).or(Some(long(node)));
            ids.extend(node.id.clone());
        }
    }

    fn finish_balancers(&mut self) {
        for n in 0..self.balancers.len() {
            let (earlier, rest) = self.balancers.split_at_mut(n);
            let balancer = &mut rest[0];
            balancer.name = balancer.name.replace(char::is_control, " ").chars().take(64).collect();
            let mut notes = Notes::new();
            balancer.finish_keys(&mut notes);
            balancer.avoid_circles(&self.nodes, &self.vips, &mut notes);
            self.notes.extend(notes.iter().map(|note| format!("{}: {note}", balancer.name)));
            balancer.obstacles.extend(balancer.find_obstacle(earlier, &self.vips));
        }
    }
}

/// Returns true if the followed service seems to be a DNS server, but not Pi-hole.
fn is_dns(check: &Check) -> bool {
    // dnsmasq, Pi-hole and BIND are missing, because they answer from the right address.
    let words = regex!("(^|[^[:alnum:]])(dns|k?dig|drill|nslookup|unbound|kresd)($|[^[:alnum:]])");
    match check.kind {
        "dns" => check.port == Some(DNS_PORT) && check.host.as_deref() != Some("pi.hole"),
        "unit" | "command" => words.is_match(&check.command.join(" ")),
        _ => check.port == Some(DNS_PORT),
    }
}

fn can_be_shared(address: IpAddr) -> bool {
    values::parse_vip(&address.to_string()).is_ok()
}

impl Balancer {
    /// Returns why the load balancer can't work, if so.
    fn find_obstacle(&self, earlier: &[Balancer], vips: &[Vip]) -> Option<String> {
        let uses_same_port = |other: &&Balancer| {
            let are_apart = self.address.zip(other.address).is_some_and(|(a, b)| a != b);
            other.is_enabled() && other.port == self.port && other.udp == self.udp && !are_apart
        };
        match self.address {
            Some(ip) if !vips.iter().any(|vip| vip.address == ip) => Some(format!(
                "{ip} isn't under `vip`. To accept clients on all addresses, write only the port in `listen`."
            )),
            _ if self.backends.is_empty() => Some("It has no servers that can be used.".to_owned()),
            _ => Some(format!(
                "{} already uses its port.",
                earlier.iter().find(uses_same_port)?.name
            )),
        }
    }

    /// Corrects all values that the daemon would refuse.
    fn finish_keys(&mut self, notes: &mut Notes) {
        fit(&mut self.connect_timeout, &limits::CONNECT_TIMEOUT, "connectTimeout", notes);
        fit(&mut self.idle_timeout, &limits::IDLE_TIMEOUT, "idleTimeout", notes);
        if self.udp && self.send_proxy.take().is_some() {
            notes.push("Left out `sendProxy`: it works with TCP only.".to_owned());
        }
        self.backends.retain_mut(|backend| {
            fit(&mut backend.weight, &limits::BACKEND_WEIGHT, "weight", notes);
            fit(&mut backend.max_connections, &limits::CONNECTIONS, "maxConnections", notes);
            let check_host = |host: &str| match host.parse::<IpAddr>() {
                Ok(_) => values::parse_host_address(host).map(drop),
                Err(_) => values::parse_host_name(host).map(drop),
            };
            // Names in `.local` are those of mDNS (RFC 6762), except those of Kubernetes.
            let host = &backend.host;
            if regex!(r"(?i)\.local\.?$").is_match(host) && !host.contains(".cluster.local") {
                notes.push(format!("{host} won't resolve by mDNS (Avahi). Unless DNS or /etc/hosts has it, write the IP address."));
            }
            is_valid(host, "server", check_host, notes)
        });
        if let Some(check) = &mut self.check {
            check.remove_invalid(notes);
            check.pace.fit(notes);
        }
    }

    /// If the servers run on the nodes, on the same port, the load balancer must leave their addresses to
    /// them.
    fn avoid_circles(&mut self, nodes: &[Node], vips: &[Vip], notes: &mut Notes) {
        let (port, own) = (self.port, self.address);
        let is_same_port = |backend: &Backend| backend.port.is_none_or(|other| other == port);
        let has_address = |backend: &Backend, ip: IpAddr| backend.host.parse() == Ok(ip);
        self.backends.retain(|backend| {
            let listens_on = |vip: &&Vip| own.is_none_or(|own| own == vip.address);
            let is_self = is_same_port(backend)
                && vips.iter().filter(listens_on).any(|vip| has_address(backend, vip.address));
            if is_self {
                notes.push(format!(
                    "Left out the server {}: it is the load balancer itself.",
                    backend.host
                ));
            }
            !is_self
        });
        let is_on_node = |backend: &Backend| {
            regex!(r"(^|\.)localhost\.*$").is_match(&backend.host)
                || backend.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
                || nodes.iter().any(|node| has_address(backend, node.address))
        };
        let has_own_server =
            self.backends.iter().any(|backend| is_same_port(backend) && is_on_node(backend));
        self.only_vips = own.is_none() && (port == DEFAULT_NODE_PORT || has_own_server);
        if has_own_server {
            notes.push(format!("Its servers on the machines themselves also use port {port}. There, they must listen on the machine's address only, not on all addresses."));
        } else if self.only_vips {
            notes.push(format!("It listens only on the addresses in `vip`, because the nodes use port {port} themselves."));
        }
    }
}

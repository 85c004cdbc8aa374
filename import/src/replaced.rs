//! Programs that kube-vip replaces, completely or in part.

use crate::output::{Balancer, Check, Config};
use crate::sockets::parse_target;
use crate::source::Statement;
use std::ops::Range;

/// A load balancer that ran on the machines with the address.
pub struct OldBalancer {
    /// Its systemd unit.
    pub name: &'static str,
    /// All ports on which it listened.
    pub ports: Vec<u16>,
    /// Positions of what replaces it in [`Config::balancers`].
    pub balancers: Range<usize>,
    /// Why it may have to run in any case, as a sentence for the user.
    pub still_needed: Option<&'static str>,
}

impl OldBalancer {
    /// Lists the ports that it still has to serve, and those that kube-vip serves now.
    fn split_ports(&self, config: &Config) -> [String; 2] {
        let all = &config.balancers[self.balancers.clone()];
        [true, false].map(|is_kept| {
            let fits = |balancer: &&Balancer| balancer.disabled.is_some() == is_kept;
            let mut ports: Vec<_> = all.iter().filter(fits).map(|b| b.port.to_string()).collect();
            ports.dedup();
            ports.join(", ")
        })
    }

    /// Returns true if the finished configuration does all of its work.
    pub fn is_replaced(&self, config: &Config) -> bool {
        let [kept, replaced] = self.split_ports(config);
        kept.is_empty() && !replaced.is_empty() && self.still_needed.is_none()
    }

    /// Adds a comment that says what it still has to do.
    pub fn explain(&self, config: &Config) {
        let name = self.name;
        let [kept, replaced] = self.split_ports(config);
        let follows = config.vips.iter().any(|vip| vip.follow.is_some());
        match (replaced.is_empty(), kept.is_empty()) {
            (true, false) if !follows => config.notes.add(format!("If {name} keeps running on these machines, write `follow: {{unit: {name}}}`: then the address moves if it fails.")),
            (true, _) => {}
            (false, false) => config.notes.add(format!("{name} still has to run for port {kept}. Remove port {replaced} from its configuration: kube-vip listens there now.")),
            (false, true) => self.still_needed.into_iter().for_each(|why| config.notes.add(why)),
        }
    }

    /// Returns true if the check asks for this program: for its unit, for one of its ports, or with
    /// a script like `check_haproxy.sh`.
    pub fn is_checked_by(&self, check: &Check) -> bool {
        if check.kind == "unit" {
            return check.host.as_deref() == Some(self.name);
        }
        let line = check.command.join(" ");
        let local_port = |word: &str| {
            let target = parse_target(word);
            target.port.filter(|_| matches!(&*target.host, "localhost" | "127.0.0.1"))
        };
        let port = check.port.or(line.split(['/', ' ']).find_map(local_port));
        port.map_or(line.contains(self.name) && !line.contains("&&"), |p| self.ports.contains(&p))
    }
}

impl Balancer {
    /// Writes it as a comment.
    pub fn disable(&mut self, reason: impl Into<String>) {
        self.disabled.get_or_insert(reason.into());
    }

    /// TLS and PROXY headers only pass through: both the clients and the servers of `program` must have
    /// used them, or neither. `ssl` and `accepts_proxy` are parameters of its listener.
    pub fn pass_through(
        &mut self,
        program: &str,
        ssl: Option<&Statement>,
        starts_tls: bool,
        accepts_proxy: Option<&Statement>,
    ) {
        match (ssl, starts_tls) {
            (Some(ssl), true) => ssl.changed("TLS passes through now: clients see the certificates of the servers."),
            (Some(_), false) => self.disable(format!("TLS ended in {program}. If the servers can do it themselves, use this with their TLS ports")),
            (None, true) => self.disable(format!("TLS to the servers began in {program}. Keep it behind the address, or use a port without TLS")),
            (None, false) => {}
        }
        let Some(accepts) = accepts_proxy else { return };
        match self.send_proxy.take() {
            Some(_) => accepts.changed("The servers get the PROXY header that the client sends, unchanged."),
            None => self.disable(format!("{program} removed the PROXY header of the clients. If the servers understand it, use this")),
        }
    }
}

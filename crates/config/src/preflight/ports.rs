//! Checks whether the daemon can use its ports, by opening each for a moment.

use crate::HolderChoice;
use crate::{BindAddress, Config, Diagnostics, ResolvedConfig, SectionLocation, socket_path};
use kube_vip_sys::{tcp, udp};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// A port to check.
struct PortCheck<'a> {
    address: SocketAddr,
    udp: bool,
    /// True for a shared address, which this machine may not have at the moment.
    is_shared: bool,
    /// The section of the file that has the port.
    location: &'a SectionLocation,
    key: &'static str,
    /// What to do if the other program can't be stopped.
    advice: &'static str,
    /// The node can't work without the port. Another process that has it may be the same node.
    is_essential: bool,
}

/// Reports each port that another program uses. Only the node's own port is essential.
///
/// If this node is already running, it uses the ports itself, and nothing is checked.
pub(super) fn check_ports(resolved: &ResolvedConfig, diagnostics: &mut Diagnostics) {
    if socket_path::connect(&resolved.config.control_socket).is_ok() {
        return;
    }
    for port in list_ports(resolved).into_iter().filter(PortCheck::is_taken) {
        match port.is_essential {
            true => diagnostics.add_problem(port.location, port.key, port.describe_conflict()),
            false => diagnostics.add_warning(port.location, port.key, port.describe_conflict()),
        }
    }
}

/// Refuses to move the page of a `running` node to a port that another program uses.
pub(super) fn check_new_page(
    resolved: &ResolvedConfig,
    running: &Config,
    diagnostics: &mut Diagnostics,
) {
    let is_own = |number| {
        running.page.is_some_and(|it| it.port() == number)
            || running.balancers.iter().any(|it| it.port == number)
    };
    if let Some(port) = list_ports(resolved).into_iter().find(|port| port.key == "page")
        && !is_own(port.address.port())
        && port.is_taken()
    {
        diagnostics.add_problem(port.location, port.key, port.describe_conflict());
    }
}

fn list_ports(resolved: &ResolvedConfig) -> Vec<PortCheck<'_>> {
    let config = &resolved.config;
    let new_check = |address, location, key| PortCheck {
        address,
        udp: false,
        is_shared: false,
        location,
        key,
        advice: "or choose another port",
        is_essential: false,
    };
    let mut all = Vec::new();
    all.extend(match config.holder_choice {
        HolderChoice::ListedNodes => Some(PortCheck {
            is_essential: true,
            ..new_check(config.local.address, &resolved.local_location, "address")
        }),
        HolderChoice::FoundNodes(_) => {
            Some(new_check(config.local.address, &resolved.location, "clusterPort"))
        }
        HolderChoice::Lease | HolderChoice::SingleNode => None,
    });
    all.extend(config.page.map(|address| PortCheck {
        is_shared: true,
        ..new_check(address, &resolved.location, "page")
    }));
    for (balancer, location) in config.balancers.iter().zip(&resolved.balancer_locations) {
        let (advice, addresses) = match balancer.bind {
            // IPv4 is enough to find out, and also works if IPv6 is turned off.
            BindAddress::All => (
                "choose another port, or listen on the shared addresses only (`listen: vip:PORT`)",
                vec![IpAddr::V4(Ipv4Addr::UNSPECIFIED)],
            ),
            BindAddress::Vips => {
                ("or choose another port", config.vips.iter().map(|vip| vip.address).collect())
            }
            BindAddress::Vip(address) => ("or choose another port", vec![address]),
        };
        let (udp, is_shared) = (balancer.udp, balancer.is_on_vip());
        all.extend(addresses.into_iter().map(|ip| PortCheck {
            udp,
            is_shared,
            advice,
            ..new_check((ip, balancer.port).into(), location, "listen")
        }));
    }
    all
}

impl PortCheck<'_> {
    fn describe_conflict(&self) -> String {
        let (number, kind) = (self.address.port(), if self.udp { 'u' } else { 't' });
        let hint = format!("`sudo ss -l{kind}np 'sport = :{number}'` shows which one");
        let advice = self.advice;
        format!(
            "{number} is already in use by another program; {hint}. Stop that program, {advice}"
        )
    }

    /// Returns true if another program uses the port. Other errors, such as a missing privilege,
    /// are reported elsewhere.
    fn is_taken(&self) -> bool {
        let bound = if self.udp {
            udp::bind(self.address, self.is_shared)
        } else {
            tcp::listen(self.address, self.is_shared, 1)
        };
        bound.is_err_and(|e| e.raw_os_error() == Some(libc::EADDRINUSE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ConfigOverrides, check_text as read};
    use std::net::TcpListener;
    use std::path::Path;

    #[test]
    fn reports_a_used_port_with_its_line() {
        let [node, web] = [IpAddr::from([127, 0, 0, 1]), IpAddr::from([0; 4])]
            .map(|ip| TcpListener::bind((ip, 0)).expect("a port"));
        let [node_port, web_port] =
            [&node, &web].map(|listener| listener.local_addr().expect("bound").port());
        let text = format!(
            "vip: 10.0.0.9\ninterface: eth0\nnodes: [a:127.0.0.1:{node_port},\n \
             b:10.0.0.2, c:10.0.0.3]\nloadBalancers:\n- {{listen: {web_port}, backends: [10.0.0.7:1]}}\n"
        );
        let resolved = read(Path::new("f"), &text, &ConfigOverrides::default())
            .and_then(|checked| checked.resolve(&[[127, 0, 0, 1].into()], None));
        let mut diagnostics = Diagnostics::default();
        check_ports(&resolved.expect("sound"), &mut diagnostics);
        let all: Vec<String> = diagnostics
            .problems
            .iter()
            .chain(&diagnostics.warnings)
            .map(|p| format!("{:?} {}: {}", p.line, p.key, p.text))
            .collect();
        assert_eq!((all.len(), diagnostics.warnings.len()), (2, 1), "{all:?}");
        assert!(
            all[0].starts_with(&format!("Some(3) nodes[0]: {node_port} is already in use")),
            "{all:?}"
        );
        assert!(all[0].ends_with("Stop that program, or choose another port"), "{all:?}");
        assert!(
            all[1].starts_with(&format!(
                "Some(6) loadBalancers[0].listen: {web_port} is already in use"
            )),
            "{all:?}"
        );
        assert!(
            all[1].ends_with("Stop that program, choose another port, or listen on the shared addresses only (`listen: vip:PORT`)"),
            "{all:?}"
        );
    }
}

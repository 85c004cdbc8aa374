//! Checks whether this machine fits the configuration. Everything it needs to know is in
//! [`MachineFacts`].

use super::{MachineFacts, SecretPlace, lan};
use kube_vip_common::secret::{self, ClusterSecrets};
use kube_vip_common::text::join_first;
use kube_vip_config::{Config, Diagnostics, HolderChoice, ResolvedConfig, VipConfig};
use kube_vip_sys::capabilities::CapabilitySet;
use kube_vip_sys::host::HostInterface;
use kube_vip_sys::writers::quote_path;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Capabilities that `start` needs if it doesn't run as root.
const REQUIRED_CAPABILITIES: [&str; 3] = ["NET_ADMIN", "NET_RAW", "NET_BIND_SERVICE"];

/// How to have root start kube-vip, while the daemon runs as another user.
const START_AS_ROOT_HINT: &str = "with the systemd unit, write `user: kube-vip` at the top level of the file, and run `sudo kube-vip install`";

struct NeededCapability {
    /// Without `CAP_`.
    name: &'static str,
    /// Continues the sentence "It is needed".
    purpose: String,
}

impl NeededCapability {
    fn new(name: &'static str, purpose: &str) -> Self {
        Self { name, purpose: purpose.to_owned() }
    }

    fn explain_missing(&self) -> String {
        let Self { name, purpose } = self;
        let mut names = REQUIRED_CAPABILITIES.to_vec();
        if !names.contains(name) {
            names.push(name);
        }

        let advice =
            format!("Start kube-vip as root, or with the capabilities {}", names.join(", "));
        format!("CAP_{name} is missing. It is needed {purpose}. {advice}")
    }
}

/// Reports everything that prevents the configuration from working on this machine, and warnings.
pub(super) fn check_requirements(
    resolved: &ResolvedConfig,
    facts: &MachineFacts,
    running: Option<&Config>,
    diagnostics: &mut Diagnostics,
) {
    check_interfaces(resolved, facts.interfaces.as_deref(), running, diagnostics);
    check_privileges(&resolved.config, facts, diagnostics);
    if resolved.config.holder_choice == HolderChoice::ListedNodes {
        check_node_address(resolved, facts, diagnostics);
        check_secrets(facts, diagnostics);
    }
    lan::check_networks(resolved, facts.interfaces.as_deref().unwrap_or_default(), diagnostics);
}

/// Reports each VIP that this machine can't have, because its interface is missing or turned
/// off.
///
/// Usually this is a warning: the node votes, and can have the VIP as soon as the interface works.
/// It is an error if a reload adds the VIP on an interface that the `running` configuration doesn't
/// use, because that is probably a mistake in the file.
fn check_interfaces(
    resolved: &ResolvedConfig,
    interfaces: Option<&[HostInterface]>,
    running: Option<&Config>,
    diagnostics: &mut Diagnostics,
) {
    let Some(interfaces) = interfaces else { return };
    if !resolved.config.can_hold() {
        return;
    }

    // Several VIPs on one interface may have the same problem.
    let mut problems = BTreeSet::new();
    for vip in &resolved.config.vips {
        let Some(text) = find_interface_problem(vip, interfaces) else { continue };
        let key = if vip.interface.is_empty() { "vip" } else { "interface" };
        let is_new = running.is_some_and(|running| !uses_vip_or_interface(running, vip));
        problems.insert((key, text, is_new));
    }

    for (key, text, is_new) in problems {
        if is_new {
            diagnostics.add_problem(key, text);
        } else {
            diagnostics.add_warning(key, text);
        }
    }
}

/// Returns true if `config` has this VIP, or another one on its interface.
fn uses_vip_or_interface(config: &Config, vip: &VipConfig) -> bool {
    config.vips.iter().any(|other| {
        let is_same_interface = !vip.interface.is_empty() && other.interface == vip.interface;
        other.address == vip.address || is_same_interface
    })
}

fn list_addresses(interfaces: &[HostInterface]) -> Vec<IpAddr> {
    let networks = interfaces.iter().flat_map(|interface| &interface.networks);
    networks.map(|network| network.addr()).collect()
}

pub(super) fn find_interface_problem(
    vip: &VipConfig,
    interfaces: &[HostInterface],
) -> Option<String> {
    let VipConfig { address, interface: name, .. } = vip;
    match interfaces.iter().find(|interface| interface.name == *name) {
        None if name.is_empty() => {
            let own = list_addresses(interfaces);
            Some(format!(
                "{address} is not in a network of this machine, whose addresses are {}. Choose an unused address of the same network, or set `interface`",
                join_first(&own, ", ")
            ))
        }
        None => {
            let existing: Vec<&String> =
                interfaces.iter().map(|interface| &interface.name).collect();
            Some(format!(
                "{name} doesn't exist on this machine. Choose one of {}",
                join_first(&existing, ", ")
            ))
        }
        Some(interface) if !interface.up => {
            Some(format!("{name} is turned off. Turn it on with `sudo ip link set {name} up`"))
        }
        Some(interface) if address.is_ipv6() && interface.ipv6_disabled => Some(format!(
            "{name} can't have {address}, because IPv6 is disabled. Enable it with `sudo sysctl -w net.ipv6.conf.{}.disable_ipv6=0`",
            lan::name_in_sysctl(name)
        )),
        Some(_) => None,
    }
}

fn check_node_address(
    resolved: &ResolvedConfig,
    facts: &MachineFacts,
    diagnostics: &mut Diagnostics,
) {
    let Some(interfaces) = facts.interfaces.as_ref() else {
        return;
    };

    let node_addresses = list_addresses(interfaces);
    let wanted = resolved.config.local.address.ip();
    if !node_addresses.contains(&wanted) && !wanted.is_loopback() {
        let addresses = join_first(&node_addresses, ", ");
        let text = format!(
            "{wanted} is not an address of this machine. Unless it still waits for DHCP, write the one that the other nodes can reach: {addresses}"
        );
        diagnostics.add_problem(&resolved.local_key("address"), text);
    }
}

/// Reports each privilege that the configuration needs, and that this process lacks.
fn check_privileges(config: &Config, facts: &MachineFacts, diagnostics: &mut Diagnostics) {
    let Some(available) = facts.capabilities else { return };

    if runs_programs_as_users(config) && !facts.is_root {
        diagnostics.add_missing_privilege(format!(
            "programs can only have a `user` if root starts kube-vip; {START_AS_ROOT_HINT}"
        ));
    }

    for needed in list_needed_capabilities(config, facts) {
        let is_available = CapabilitySet::from_name(needed.name)
            .is_some_and(|capability| available.contains(capability));
        if !is_available {
            diagnostics.add_missing_privilege(needed.explain_missing());
        }
    }
}

fn runs_programs_as_users(config: &Config) -> bool {
    config.can_hold() && !config.programs_with_user().is_empty()
}

fn list_needed_capabilities(config: &Config, facts: &MachineFacts) -> Vec<NeededCapability> {
    let mut needed = Vec::new();
    if config.can_hold() {
        needed.push(NeededCapability::new("NET_ADMIN", "to add and remove addresses"));
        needed.push(NeededCapability::new("NET_RAW", "to announce addresses"));
    }

    if facts.changes_user {
        for name in ["SETUID", "SETGID"] {
            needed.push(NeededCapability::new(name, "to run the daemon as another `user`"));
        }
    }

    if runs_programs_as_users(config) && facts.is_root {
        let purpose = format!("to run programs as their own `user` ({START_AS_ROOT_HINT})");
        for name in ["SETUID", "SETGID", "KILL"] {
            needed.push(NeededCapability::new(name, &purpose));
        }
    }

    let limit = facts.first_unprivileged_port;
    if let Some(port) = list_listening_ports(config).into_iter().find(|&port| port < limit) {
        let purpose = format!("to listen on port {port}, below {limit}");
        needed.push(NeededCapability::new("NET_BIND_SERVICE", &purpose));
    }
    needed
}

fn list_listening_ports(config: &Config) -> Vec<u16> {
    let mut ports: Vec<u16> = config.balancers.iter().map(|balancer| balancer.port).collect();
    if config.has_cluster() {
        ports.push(config.local.address.port());
    }
    if let Some(page) = config.status_page {
        ports.push(page.port());
    }
    ports
}

/// Warns if others could pretend to be one of the nodes.
fn check_secrets(facts: &MachineFacts, diagnostics: &mut Diagnostics) {
    let ClusterSecrets { all, world_readable_file: exposed } = &facts.secrets;
    if let Some(file) = exposed {
        let file = quote_path(file);
        let mut command = format!("sudo chmod 640 {file}");
        if let Some(group) = &facts.daemon_group {
            command = format!("sudo chgrp {group} {file} && {command}");
        }

        let text = format!(
            "every user of this machine can read the secret in {file}, and could pretend to be a node. To prevent that, run `{command}`"
        );
        diagnostics.add_warning("secretFile", text);
    } else if all.is_empty() && facts.secret_place == SecretPlace::Readable {
        let text = format!(
            "the nodes have no secret, so any machine could pretend to be one. Run `sudo kube-vip sample secret {}`, copy that file to all nodes, then run \
             `sudo kube-vip reload`",
            secret::DEFAULT_SECRET_PATH
        );
        diagnostics.add_warning("secretFile", text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_vip_common::ip_network::IpNet;
    use kube_vip_common::secret::ClusterSecret;
    use kube_vip_config::ConfigOverrides;
    use kube_vip_sys::host::HostInterface;
    use std::path::Path;

    const FILE: &str = "vip: 10.0.0.9
interface: eth0
stateDir: /var/lib/x
localPeer: {id: a, address: 10.0.0.1, port: 10000}
remotePeers: [{id: b, address: 10.0.0.2, port: 1}, {id: c, address: 10.0.0.3, port: 1}]
loadBalancers:
- {listen: vip:80, backends: [10.0.0.7:1]}
- {listen: 8080, backends: [10.0.0.7:1]}
";

    fn resolve(text: &str, overrides: ConfigOverrides) -> ResolvedConfig {
        let checked = kube_vip_config::check_text(Path::new("f"), text, &overrides)
            .expect("the configuration is valid");
        checked.resolve(&[], None).expect("it has a local node")
    }

    fn suitable_machine() -> MachineFacts {
        let interface = |name: &str, own: [u8; 4]| {
            let networks = vec![IpNet::new_assert(own.into(), 24)];
            HostInterface { name: name.into(), up: true, networks, ..HostInterface::default() }
        };
        let interfaces =
            Some(vec![interface("eth0", [10, 0, 0, 1]), interface("lo", [127, 0, 0, 1])]);
        let secrets =
            ClusterSecrets { all: vec![ClusterSecret::new([1; 32])], world_readable_file: None };
        MachineFacts {
            interfaces,
            capabilities: Some(CapabilitySet::all()),
            first_unprivileged_port: 1024,
            secrets,
            ..MachineFacts::default()
        }
    }

    fn check(resolved: &ResolvedConfig, facts: &MachineFacts) -> Diagnostics {
        let mut diagnostics = resolved.diagnostics();
        check_requirements(resolved, facts, None, &mut diagnostics);
        diagnostics
    }

    /// Returns the problems, or the warnings if there is no problem.
    fn messages(facts: &MachineFacts) -> Vec<String> {
        let diagnostics = check(&resolve(FILE, ConfigOverrides::default()), facts);
        let all = if diagnostics.problems.is_empty() {
            diagnostics.warnings
        } else {
            diagnostics.problems
        };
        all.iter().map(|p| format!("{:?} {}: {}", p.line, p.key, p.text)).collect()
    }

    fn assert_starts(all: &[String], wanted: &[&str]) {
        assert_eq!(all.len(), wanted.len(), "{all:#?}");
        for (got, want) in all.iter().zip(wanted) {
            assert!(got.starts_with(want), "{got}\nshould start with\n{want}");
        }
    }

    #[test]
    fn a_suitable_machine_has_no_problem() {
        assert_eq!(messages(&suitable_machine()), [""; 0]);
        let unknown = MachineFacts { interfaces: None, capabilities: None, ..suitable_machine() };
        assert_eq!(messages(&unknown), [""; 0], "unknown is never a reason to refuse");
    }

    #[test]
    fn problems_name_the_line_and_possible_values() {
        let mut facts = suitable_machine();
        let eth0 = &mut facts.interfaces.as_mut().expect("known")[0];
        (eth0.name, eth0.networks[0]) = ("ens3".into(), "10.0.0.4/24".parse().expect("valid"));
        assert_starts(
            &messages(&facts),
            &[
                "Some(4) localPeer.address: 10.0.0.1 is not an address of this machine. Unless it still waits for DHCP, write the one that the other nodes can reach: 10.0.0.4, 127.0.0.1",
            ],
        );
    }

    #[test]
    fn a_missing_interface_is_only_a_problem_if_a_reload_adds_it() {
        let off = HostInterface { name: "eth0".into(), ..HostInterface::default() };
        let (new, mut running) = (resolve(FILE, ConfigOverrides::default()), Config::default());
        let found = |interfaces: &[HostInterface], running: Option<&Config>| {
            let mut diagnostics = Diagnostics::default();
            check_interfaces(&new, Some(interfaces), running, &mut diagnostics);
            let [problems, warnings] = [diagnostics.problems, diagnostics.warnings]
                .map(|all| all.into_iter().map(|p| p.text).collect::<Vec<_>>().join("; "));
            (problems, warnings)
        };
        let missing = "eth0 doesn't exist on this machine. Choose one of none".to_owned();
        let turned_off =
            "eth0 is turned off. Turn it on with `sudo ip link set eth0 up`".to_owned();
        assert_eq!(found(&[], None), (String::new(), missing.clone()));
        assert_eq!(found(std::slice::from_ref(&off), None), (String::new(), turned_off.clone()));
        assert_eq!(found(&[], Some(&running)), (missing, String::new()));
        running.vips = new.config.vips.clone();
        assert_eq!(found(&[off], Some(&running)), (String::new(), turned_off));
    }

    #[test]
    fn warns_if_the_secret_is_missing_or_readable_by_everybody() {
        let mut facts = MachineFacts { secrets: ClusterSecrets::default(), ..suitable_machine() };
        assert!(messages(&facts)[0].contains("`sudo kube-vip sample secret /etc/kube-vip/secret`"));
        let mut alone = resolve(FILE, ConfigOverrides::default());
        alone.config.holder_choice = HolderChoice::SingleNode;
        assert_eq!(check(&alone, &facts).warnings, []);
        facts.secrets.world_readable_file = Some("/s".into());
        assert!(messages(&facts)[0].ends_with("`sudo chmod 640 /s`"));
        facts.daemon_group = Some("vip".into());
        assert!(messages(&facts)[0].ends_with("`sudo chgrp vip /s && sudo chmod 640 /s`"));
    }

    #[test]
    fn reports_each_missing_privilege() {
        let missing = |resolved: &ResolvedConfig, have: u64, changes_user| {
            let facts = MachineFacts {
                capabilities: Some(CapabilitySet::from_bits_retain(have)),
                changes_user,
                ..suitable_machine()
            };
            let diagnostics = check(resolved, &facts);
            assert!(diagnostics.problems.iter().all(|p| p.is_missing_privilege
                && p.text.contains("NET_ADMIN, NET_RAW, NET_BIND_SERVICE")));
            let names = diagnostics
                .problems
                .iter()
                .map(|p| p.text.split(' ').next().unwrap_or_default().to_owned());
            names.collect::<Vec<_>>().join(" ")
        };
        let node = resolve(FILE, ConfigOverrides::default());
        assert_eq!(missing(&node, 0, false), "CAP_NET_ADMIN CAP_NET_RAW CAP_NET_BIND_SERVICE");
        assert_eq!(missing(&node, 1 << 13 | 1 << 10, false), "CAP_NET_ADMIN");
        assert_eq!(missing(&node, 1 << 10 | 1 << 12 | 1 << 13, true), "CAP_SETUID CAP_SETGID");
        let disabled =
            resolve(FILE, ConfigOverrides { disable_vip: true, ..ConfigOverrides::default() });
        assert_eq!(missing(&disabled, 1 << 10, false), "", "-d needs no network privileges");
        let users = resolve(
            &format!("{FILE}hooks: {{gained: x, user: root}}\n"),
            ConfigOverrides::default(),
        );
        let plain = check(&users, &suitable_machine()).problems;
        assert!(
            plain[0].is_missing_privilege
                && plain[0].text.starts_with("programs can only have a `user` if root starts"),
            "{plain:?}"
        );
        assert_eq!(
            check(&users, &MachineFacts { is_root: true, ..suitable_machine() }).problems,
            []
        );
        let low_ports_free = MachineFacts {
            capabilities: Some(CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW),
            first_unprivileged_port: 80,
            ..suitable_machine()
        };
        assert_eq!(messages(&low_ports_free), [""; 0]);
    }
}

//! Compares the running configuration with a new one.

use super::digest::{encode_backend, encode_balancer_keys};
use super::types::{BalancerConfig, Config};
use serde_json::Value;
use std::collections::BTreeMap;

/// More changes than this are only counted.
const MAX_DESCRIBED_CHANGES: usize = 20;

/// A running node can't apply a change of these keys.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a change of {0} needs a restart. Restart kube-vip (as a service: `sudo kube-vip install`), or undo the change"
)]
pub struct NeedsRestart(pub String);

/// Returns the names of the changed keys; empty if there are none.
///
/// # Errors
/// A running node can't apply some of the changes.
pub fn list_changes(old: &Config, new: &Config) -> Result<String, NeedsRestart> {
    let need_restart = list_restart_changes(old, new);
    if !need_restart.is_empty() {
        return Err(NeedsRestart(need_restart.join(", ")));
    }

    // Compare the digests first. They lack the settings that may differ from node to node, which
    // are compared one by one afterwards.
    let mut keys = old.digest.differences(&new.digest);
    if !list_interface_changes(old, new).is_empty() {
        keys.push("interface");
    }
    if old.status_page != new.status_page && !keys.contains(&"statusPage") {
        keys.push("statusPage");
    }
    if old.secret_file != new.secret_file {
        keys.push("secretFile");
    }
    Ok(keys.join(", "))
}

/// Returns the names of the changed settings that a running node can't apply.
fn list_restart_changes(old: &Config, new: &Config) -> Vec<&'static str> {
    // An empty name stands for an unknown interface. A change from or to it doesn't move the VIP.
    let moves_vip = list_interface_changes(old, new)
        .iter()
        .any(|(from, to)| !from.is_empty() && !to.is_empty());

    let need_restart = [
        ("this node's own entry", old.local != new.local),
        ("interface", moves_vip),
        ("the addresses in `listen`", has_rebound_port(old, new)),
        ("kubeconfig", old.kubeconfig != new.kubeconfig),
        ("lease", old.has_lease() && old.kubernetes_lease != new.kubernetes_lease),
        ("services", old.services != new.services),
        ("loadBalancerClass", old.service_classes != new.service_classes),
        ("leaseName", old.vip_lease != new.vip_lease),
        ("servicesLeaseName", old.services_lease != new.services_lease),
        (
            "who chooses the holder (whether the only node has an address, election, or whether nodes are listed)",
            old.holder_choice != new.holder_choice,
        ),
        ("stateDir", old.state_dir != new.state_dir),
        ("user", old.user != new.user),
        // Such programs need a process that is started before kube-vip drops its privileges.
        (
            "the first program with its own `user`",
            old.programs_with_user().is_empty() && !new.programs_with_user().is_empty(),
        ),
    ];
    need_restart.into_iter().filter(|(_, has_changed)| *has_changed).map(|(key, _)| key).collect()
}

/// Returns true if a socket of `new` can't be opened beside one of `old`, because one of the two is for
/// all addresses.
fn has_rebound_port(old: &Config, new: &Config) -> bool {
    let covers = |wide: &BalancerConfig, other: &BalancerConfig, config: &Config| {
        let shares = |vip| wide.bind.includes(vip) && other.bind.includes(vip);
        let shares_vip = config.vips.iter().any(|vip| shares(vip.address));
        wide.bind.is_wildcard() && (other.bind.is_wildcard() || shares_vip)
    };
    let conflicts = |before: &BalancerConfig, after: &BalancerConfig| {
        let has_same_port = before.port == after.port && before.udp == after.udp;
        has_same_port
            && before.bind != after.bind
            && (covers(before, after, new) || covers(after, before, old))
    };
    old.balancers.iter().any(|before| new.balancers.iter().any(|after| conflicts(before, after)))
}

/// Returns a line for each VIP, node, load balancer and backend that was added, removed or changed.
pub fn describe_changes(old: &Config, new: &Config) -> Vec<String> {
    let before = list_parts(old);
    let after = list_parts(new);

    let mut lines = Vec::new();
    for (part, keys) in &after {
        match before.get(part) {
            None => lines.push(format!("added {part}")),
            Some(old_keys) if old_keys != keys => lines.push(format!("changed {part}")),
            Some(_) => {}
        }
    }
    let removed = before.keys().filter(|part| !after.contains_key(*part));
    lines.extend(removed.map(|part| format!("removed {part}")));

    if let Some(more @ 1..) = lines.len().checked_sub(MAX_DESCRIBED_CHANGES) {
        lines.truncate(MAX_DESCRIBED_CHANGES);
        lines.push(format!("and {more} more"));
    }
    lines
}

/// Returns the name of each part of a configuration, with the keys whose change is worth a line.
fn list_parts(config: &Config) -> BTreeMap<String, Value> {
    let mut parts = BTreeMap::new();
    for vip in &config.vips {
        parts.insert(format!("the VIP {}", vip.address), Value::Null);
    }
    for node in &config.remotes {
        parts.insert(format!("the node {}", node.id), node.address.to_string().into());
    }

    for balancer in &config.balancers {
        let name = &balancer.name;
        parts.insert(format!("the load balancer {name}"), encode_balancer_keys(balancer));
        for backend in &balancer.backends {
            let part = format!("the backend {} of {name}", backend.target);
            parts.insert(part, encode_backend(backend));
        }
    }
    parts
}

/// Returns the old and the new interface of each VIP that has another one now.
fn list_interface_changes<'a>(old: &'a Config, new: &'a Config) -> Vec<(&'a str, &'a str)> {
    let mut changes = Vec::new();
    for old_vip in &old.vips {
        for new_vip in &new.vips {
            if old_vip.address == new_vip.address && old_vip.interface != new_vip.interface {
                changes.push((old_vip.interface.as_str(), new_vip.interface.as_str()));
            }
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ConfigOverrides, HolderChoice, check_text};
    use std::path::Path;

    const FILE: &str = "vip: 10.0.0.9
interface: eth0
nodes:
- {id: a, address: 10.0.0.1}
- {id: b, address: 10.0.0.2}
loadBalancers:
- {name: web, listen: vip:80, backends: [10.0.0.7, 10.0.0.8]}
";

    fn config(text: &str) -> Config {
        let checked = check_text(Path::new("f"), text, &ConfigOverrides::default())
            .unwrap_or_else(|e| panic!("{e}"));
        checked.resolve(&["10.0.0.1".parse().expect("an address")], None).expect("placed").config
    }

    #[test]
    fn who_chooses_the_holder_never_changes_without_a_restart() {
        use HolderChoice::{FoundNodes, Lease, ListedNodes, SingleNode};
        let with = |holder_choice| Config { holder_choice, ..config(FILE) };
        let all = [ListedNodes, FoundNodes, Lease, SingleNode].map(with);
        for (old, new) in all.iter().flat_map(|old| all.iter().map(move |new| (old, new))) {
            let choices = (&old.holder_choice, &new.holder_choice);
            assert_eq!(list_changes(old, new).is_ok(), old == new, "{choices:?}");
        }
    }

    #[test]
    fn only_the_meaning_of_two_files_is_compared() {
        let differences =
            |a: &str, b: &str| config(a).digest.differences(&config(b).digest).join(" ");
        let reordered = "# a comment
            loadBalancers: [{backends: ['10.0.0.8:80', 10.0.0.7], listen: vip:80, name: web}]
            nodes: [b:10.0.0.2, a:10.0.0.1]
            lease: 3000ms
            stateDir: /elsewhere
            vip: [{address: 10.0.0.9, interface: eth1}]";
        assert_eq!(differences(FILE, &reordered.replace("            ", "")), "");
        let of_2020 = |local: &str, remote: &str| {
            format!(
                "vip: 10.0.0.9\nlocalPeer: {local}\nremotePeers: [{remote}]\naddPeersAsBackends: true\n\
                 loadBalancers: [{{name: web, type: tcp, port: 80, backendPort: 81}}]"
            )
        };
        let (a, b) = ("a:10.0.0.1", "b:10.0.0.2");
        assert_eq!(differences(&(of_2020(a, b) + "\nstartAsLeader: true"), &of_2020(b, a)), "");
        assert_eq!(differences(FILE, &of_2020(b, a)), "loadBalancers");
        assert_eq!(
            differences(FILE, &format!("{FILE}statusPage: 81\nprefer: a")),
            "prefer statusPage"
        );
    }

    #[test]
    fn only_a_socket_that_needs_the_address_of_an_old_one_needs_a_restart() {
        let with =
            |listen: &str| config(&FILE.replace("10.0.0.9", "'fd00::9'").replace("vip:80", listen));
        for (old, new, needs_restart) in [
            ("80", "vip:80", true),
            ("80", "0.0.0.0:80", true),
            ("0.0.0.0:80", "vip:80", false),
            ("80", "80", false),
        ] {
            assert_eq!(has_rebound_port(&with(old), &with(new)), needs_restart, "{old} to {new}");
            assert_eq!(has_rebound_port(&with(new), &with(old)), needs_restart, "{new} to {old}");
        }
    }

    #[test]
    fn each_added_removed_and_changed_part_gets_a_line() {
        let edited = FILE
            .replace("10.0.0.7, 10.0.0.8", "{address: 10.0.0.8, weight: 0}, web.lan")
            .replace("vip: 10.0.0.9", "vip: [10.0.0.9, 10.0.0.10]");
        let expected = [
            "added the VIP 10.0.0.10",
            "changed the backend 10.0.0.8:80 of web",
            "added the backend web.lan:80 of web",
            "removed the backend 10.0.0.7:80 of web",
        ];
        assert_eq!(describe_changes(&config(FILE), &config(&edited)), expected);

        let many: String = (100..130).map(|last| format!("10.0.0.{last}, ")).collect();
        let grown = config(&FILE.replace("backends: [", &format!("backends: [{many}")));
        assert_eq!(describe_changes(&config(FILE), &grown)[20..], ["and 10 more"]);
    }

    #[test]
    fn names_changes_and_refuses_those_that_need_a_restart() {
        let restart_error = |keys: &str| Err(NeedsRestart(keys.to_owned()));
        for (from, to, expected) in [
            ("", "", Ok("")),
            ("vip: 10.0.0.9\n", "vip: [10.0.0.9, 10.0.0.10]\n", Ok("vip")),
            ("vip: 10.0.0.9\n", "vip: 10.0.0.9\nprefer: [b, a]\n", Ok("prefer")),
            ("vip: 10.0.0.9\n", "vip: 10.0.0.9\nhealthCheck: {tcp: 53}\n", Ok("healthCheck")),
            ("10.0.0.2", "10.0.0.3", Ok("nodes")),
            ("interface: eth0", "interface: eth0\nlease: 4s", Ok("lease")),
            ("{id: b,", "{id: b, witness: true,", Ok("witness")),
            ("10.0.0.8", "{address: 10.0.0.8, weight: 3}", Ok("loadBalancers")),
            ("{id: b,", "{id: b, weight: 2,", Ok("weight")),
            ("interface: eth0", "interface: eth1", Err("interface")),
            ("vip:80", "10.0.0.9:80", Ok("loadBalancers")),
            ("vip:80", "80/udp", Ok("loadBalancers")),
            ("vip:80", "80", Err("the addresses in `listen`")),
            ("vip:80", "0.0.0.0:80", Err("the addresses in `listen`")),
            ("interface: eth0", "interface: eth0\nstateDir: /x\nuser: x", Err("stateDir, user")),
            ("10.0.0.1", "10.0.0.1:2", Err("this node's own entry")),
            (
                "interface: eth0",
                "interface: eth0\nhooks: {lost: x, user: root}",
                Err("the first program with its own `user`"),
            ),
        ] {
            assert!(FILE.contains(from), "{from}");
            let result = list_changes(&config(FILE), &config(&FILE.replacen(from, to, 1)));
            assert_eq!(result, expected.map(str::to_owned).or_else(restart_error), "{to}");
        }
    }
}

//! Compares two configurations: the running one with a new one, or those of two nodes.

use super::file::text_fingerprint;
use super::schema::keys::NodeKeys;
use super::types::{Config, VipConfig};
use kube_vip_common::digest::SettingsDigest;
use std::collections::BTreeSet;
use std::fmt::{self, Debug};

/// A running node can't apply a change of these keys.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a change of {0} needs a restart. Restart kube-vip (as a service: `sudo kube-vip install`), or undo the change"
)]
pub struct NeedsRestart(pub String);

/// Hashes each key whose value should be equal on all nodes.
pub(crate) fn make_digest(config: &Config, nodes: &[NodeKeys]) -> SettingsDigest {
    let vips = config.vips.iter().map(|vip| (vip.address, vip.prefix_len, vip.group));
    let balancers = config.balancers.iter().cloned().map(|mut balancer| {
        // With `addPeersAsBackends`, the order of backends depends on `localPeer`.
        balancer.backends.sort_by(|left, right| left.target.cmp(&right.target));
        // The default is left out, as for VIPs, so that a new key doesn't make equal files differ.
        let text = format!("{balancer:?}").replace(", log: Errors }", " }");
        fmt::from_fn(move |f| f.write_str(&text))
    });

    let mut keys = vec![
        ("nodes", hash_set(nodes.iter().map(|node| (&node.id, node.address)))),
        // Subtracting 1 turns the default weight into 0, which `hash_per_node` leaves out.
        ("weight", hash_per_node(nodes, |node| u64::from(node.weight).saturating_sub(1))),
        ("vip", hash_set(vips)),
        ("prefer", hash_per_vip(config, |vip| &vip.prefer)),
        ("healthCheck", hash_per_vip(config, |vip| &vip.health_check)),
        ("hooks", hash_per_vip(config, |vip| &vip.hooks)),
        ("redirect", hash_per_vip(config, |vip| &vip.redirect)),
        ("tiebreaker", hash_set([config.tiebreaker])),
        ("lockAddress", hash_set(config.lock_address)),
        ("spread", hash_per_vip(config, |vip| &vip.spread)),
        ("loadBalancers", hash_set(balancers)),
        ("lease", hash_set([config.lease])),
        ("statusPage", hash_set(config.status_page.map(|page| page.port()))),
        ("drainTimeout", hash_set([config.drain_timeout])),
        ("services", hash_set(&config.services)),
        ("loadBalancerClass", hash_set([&config.service_classes])),
        ("leaseName", hash_set([&config.vip_lease.own])),
    ];
    // Hash `witness` only for a shared file. A file with `localPeer` isn't shared, and doesn't say
    // which of the other nodes are witnesses.
    if config.is_shared {
        keys.push(("witness", hash_per_node(nodes, |node| node.witness.into())));
    }

    let keys = keys.into_iter().map(|(key, hash)| (key.to_owned(), hash)).collect();
    SettingsDigest::new(keys)
}

/// Returns the same hash for any order of the values, and on any architecture.
fn hash_set(values: impl IntoIterator<Item = impl Debug>) -> u64 {
    let texts: BTreeSet<String> = values.into_iter().map(|value| format!("{value:?}")).collect();
    text_fingerprint(&format!("{texts:?}"))
}

/// Hashes a value of each node. Leaves out 0, which stands for the default.
fn hash_per_node(nodes: &[NodeKeys], key: fn(&NodeKeys) -> u64) -> u64 {
    let values = nodes.iter().map(|node| (&node.id, key(node)));
    hash_set(values.filter(|(_, value)| *value != 0))
}

/// Hashes a value of each VIP.
/// Leaves out default values, so that a new VIP only changes the keys that it uses.
fn hash_per_vip<T: Debug + Default + PartialEq>(config: &Config, key: fn(&VipConfig) -> &T) -> u64 {
    let values = config.vips.iter().map(|vip| (vip.address, key(vip)));
    hash_set(values.filter(|(_, value)| **value != T::default()))
}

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

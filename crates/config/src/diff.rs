//! Compares the running configuration with a new one: what has changed, and does it need a restart?

use super::types::{Config, VipConfig};
use std::mem::discriminant;

/// A running node can't apply a change.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a change of {keys} needs a restart. Restart kube-vip, or undo the change")]
pub struct NeedsRestart {
    keys: String,
}

/// Returns the names of the changed keys; empty if there are none.
///
/// # Errors
/// Some of the changes need a restart.
pub fn list_changes(old: &Config, new: &Config) -> Result<String, NeedsRestart> {
    let find_new = |vip: &VipConfig| new.vips.iter().find(|it| it.address == vip.address);
    let kept: Vec<_> = old.vips.iter().filter_map(|vip| Some((vip, find_new(vip)?))).collect();
    let any_vip =
        |differs: fn(&VipConfig, &VipConfig) -> bool| kept.iter().any(|(a, b)| differs(a, b));
    let has_new_interface = any_vip(|a, b| {
        !a.interface.is_empty() && !b.interface.is_empty() && a.interface != b.interface
    });
    let need_restart = [
        ("this node's own entry", old.local != new.local),
        ("interface", has_new_interface),
        ("kubeconfig", old.kubeconfig != new.kubeconfig),
        ("kubernetesLease", old.kubernetes_lease != new.kubernetes_lease),
        ("services", old.services != new.services),
        (
            "who chooses the holder (one node or several, election, or whether nodes are listed)",
            discriminant(&old.holder_choice) != discriminant(&new.holder_choice),
        ),
        ("stateDir", old.state_dir != new.state_dir),
        ("user", old.user != new.user),
        // Such programs need a process that is started before kube-vip drops its privileges.
        (
            "the first program with its own `user`",
            old.programs_with_user().is_empty() && !new.programs_with_user().is_empty(),
        ),
        ("timing (on all nodes at once)", !new.is_shared && old.timing != new.timing),
    ];
    let entries = |config: &Config| -> Vec<_> {
        config.vips.iter().map(|vip| (vip.address, vip.prefix_len, vip.group)).collect()
    };
    let can_change = [
        ("nodes", old.remotes != new.remotes),
        ("vip", entries(old) != entries(new)),
        ("interface", any_vip(|a, b| a.interface != b.interface)),
        ("prefer", any_vip(|a, b| a.prefer != b.prefer)),
        ("follow", any_vip(|a, b| a.follow != b.follow)),
        ("hooks", any_vip(|a, b| a.hooks != b.hooks)),
        ("runs", any_vip(|a, b| a.unit != b.unit)),
        ("redirect", any_vip(|a, b| a.redirect != b.redirect)),
        ("router", any_vip(|a, b| a.router != b.router)),
        (
            "spread (connections to ports that were added or removed have ended)",
            any_vip(|a, b| a.spread != b.spread),
        ),
        ("timing", old.timing != new.timing),
        ("loadBalancers", old.balancers != new.balancers),
        ("weight", old.remotes == new.remotes && old.weights != new.weights),
        ("page", old.page != new.page),
        ("drainTimeout", old.drain_timeout != new.drain_timeout),
        ("secretFile", old.secret_file != new.secret_file),
    ];
    let join_changed = |keys: &[(&str, bool)]| {
        keys.iter()
            .filter(|(_, has_changed)| *has_changed)
            .map(|(key, _)| *key)
            .collect::<Vec<_>>()
            .join(", ")
    };
    match join_changed(&need_restart) {
        keys if keys.is_empty() => Ok(join_changed(&can_change)),
        keys => Err(NeedsRestart { keys }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ConfigOverrides, HolderChoice, VoterNames, check_text};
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
        let all = [ListedNodes, FoundNodes(VoterNames::default()), Lease, SingleNode].map(with);
        for (old, new) in all.iter().flat_map(|old| all.iter().map(move |new| (old, new))) {
            let choices = (&old.holder_choice, &new.holder_choice);
            assert_eq!(list_changes(old, new).is_ok(), old == new, "{choices:?}");
        }
        let founders = ["a".to_owned()].into();
        let found_more = with(FoundNodes(VoterNames { founders, ..VoterNames::default() }));
        assert_eq!(list_changes(&all[1], &found_more), Ok(String::new()));
    }

    #[test]
    fn names_changes_and_refuses_those_that_need_a_restart() {
        let restart_error = |keys: &str| Err(NeedsRestart { keys: keys.to_owned() });
        for (from, to, expected) in [
            ("", "", Ok("")),
            ("vip: 10.0.0.9\n", "vip: [10.0.0.9, 10.0.0.10]\n", Ok("vip")),
            ("vip: 10.0.0.9\n", "vip: 10.0.0.9\nprefer: [b, a]\n", Ok("prefer")),
            ("vip: 10.0.0.9\n", "vip: 10.0.0.9\nfollow: {tcp: 53}\n", Ok("follow")),
            ("10.0.0.2", "10.0.0.3", Ok("nodes")),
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

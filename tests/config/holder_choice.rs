//! The keys that say who chooses the holder, in all combinations.

use kube_vip_config::{ConfigOverrides, HolderChoice, KeyOverride, check_text};
use std::path::Path;

const NODES: &str = "nodes: [{id: a, address: 10.0.0.1}, {id: b, address: 10.0.0.2}]\n";
const LOCAL_AND_REMOTE: &str =
    "localPeer: {id: a, address: 10.0.0.1}\nremotePeers: [{id: b, address: 10.0.0.2}]\n";
const KUBECONFIG: &str = "kubeconfig: /etc/kubernetes/admin.conf\n";

/// Checks `text` with `settings`, and returns the choice. It must be the same whether these are
/// keys of the file or flags.
fn choice(text: &str, settings: &[(&str, &str)]) -> Result<HolderChoice, String> {
    let check = |keys: &str, values| {
        let overrides = ConfigOverrides { values, ..ConfigOverrides::default() };
        let checked =
            check_text(Path::new("f"), &format!("vip: 10.0.0.9\n{text}{keys}"), &overrides);
        let resolved = checked.and_then(|file| file.resolve(&[[10, 0, 0, 1].into()], None));
        resolved.map(|resolved| resolved.config.holder_choice).map_err(|e| e.to_string())
    };
    let keys: String = settings.iter().map(|(key, value)| format!("{key}: {value}\n")).collect();
    let flag = |(key, value): &(&str, &str)| KeyOverride::flag(key, value);
    let (from_keys, from_flags) =
        (check(&keys, Vec::new()), check("", settings.iter().map(flag).collect()));
    assert_eq!(from_keys.as_ref().ok(), from_flags.as_ref().ok(), "{text}{keys}");
    from_keys
}

#[test]
fn a_lease_is_refused_together_with_any_other_way_to_choose() {
    for kubeconfig in ["", KUBECONFIG] {
        for (nodes, single_node) in [
            (NODES, "false"),
            (LOCAL_AND_REMOTE, "false"),
            (LOCAL_AND_REMOTE, "true"),
            ("nodes: [{id: a, address: 10.0.0.1}]\n", "true"),
            ("", "true"),
        ] {
            let settings = [("election", "lease"), ("singleNode", single_node)];
            let why = choice(&format!("{nodes}{kubeconfig}"), &settings).expect_err(nodes);
            assert!(why.contains("election: lease can't be combined with"), "{why}");
        }
    }
}

#[test]
fn only_single_node_takes_the_address_without_asking() {
    let found = HolderChoice::FoundNodes;
    for (text, election, single_node, expected) in [
        (NODES, "nodes", "false", Some(HolderChoice::ListedNodes)),
        (NODES, "nodes", "true", None),
        (LOCAL_AND_REMOTE, "nodes", "false", Some(HolderChoice::ListedNodes)),
        (&format!("{NODES}{KUBECONFIG}"), "nodes", "false", Some(HolderChoice::ListedNodes)),
        ("", "nodes", "true", Some(HolderChoice::SingleNode)),
        ("nodes: [a]\n", "nodes", "false", Some(HolderChoice::SingleNode)),
        ("nodes: [a:10.0.0.1]\n", "nodes", "true", Some(HolderChoice::SingleNode)),
        ("nodes: [a:10.0.0.1]\n", "nodes", "false", Some(HolderChoice::ListedNodes)),
        (KUBECONFIG, "nodes", "true", Some(HolderChoice::SingleNode)),
        (KUBECONFIG, "nodes", "false", Some(HolderChoice::Lease)),
        (&format!("{KUBECONFIG}services: 10.0.0.200\n"), "nodes", "false", Some(found)),
        (KUBECONFIG, "lease", "false", Some(HolderChoice::Lease)),
    ] {
        let settings = [("election", election), ("singleNode", single_node)];
        assert_eq!(choice(text, &settings).ok(), expected, "{text}{settings:?}");
    }
}

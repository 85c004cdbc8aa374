//! Generates `docs/configuration.md` from the keys: `BLESS=1 cargo test reference` writes it.

use super::balancer::{BackendKeys, BalancerKeys};
use super::check::CheckKeys;
use super::file::{AddressKeys, AddressSettings, FileKeys, NodeKeys};
use super::key::Key;
use super::section::Keys;
use crate::{ConfigOverrides, Hooks, KeyOverride, check_text, diff};
use kube_vip_common::text::join_all;
use std::fmt::Write;
use std::path::Path;

const NEED_RESTART: [&str; 8] = [
    "clusterPort",
    "election",
    "interface",
    "kubeconfig",
    "kubernetesLease",
    "services",
    "stateDir",
    "user",
];

const OLD_SPELLINGS: &str = "
## Old spellings

The files and flags of the Go program from 2020 still work, except that nodes need IP addresses instead of host names. `kube-vip check` says what to write instead.

- `singleNode` is now `nodes` with one entry.
- `port`, `type` and `bindToVip` of a load balancer are `listen`.
- `port` of a node or backend, `url` and `backendPort` are a part of `address`.

These files differ from node to node: `localPeer` is the node itself, and `remotePeers` are the others.
`addPeersAsBackends: true` makes each node except witnesses a backend of every load balancer. Its variables, such as `vip_address` and `lb_port`, override the file, but not flags.
";

fn render_header() -> String {
    let restart = join_all(NEED_RESTART.map(|key| format!("`{key}`")));
    format!(
        "# The configuration

`kube-vip sample config` prints a file to edit. `kube-vip check -c FILE` finds every problem in it.

- The file should be the same on all nodes. After an edit, [copy it and reload on each](operations.md#change-the-configuration). These need a restart instead: {restart}, a node's own entry, a change between one node and several, and the first program with a `user`.
- Durations look like `250ms`, `3s` or `1m30s`. Case doesn't matter in keys. One entry needs no list.
- Each key of the top level is also a flag of `up`, `start` and `sample`, which overrides the file: `--follow '{{tcp: 443}}'`. Those of the first load balancer start with `lb`: `--lbListen vip:80`.
- A command is split at spaces, without a shell. For anything else, write a list: `[sh, -c, \"a || b\"]`.
"
    )
}

fn render_table(title: &str, text: &str, keys: Vec<Key<'_>>) -> String {
    let mut out = format!("\n## {title}\n\n{text}\n\n| key | default | meaning |\n|---|---|---|\n");
    for Key { name, field, meaning } in keys {
        let default =
            if field.default.is_empty() { String::new() } else { format!(" `{}` ", field.default) };
        let allowed = field.allowed.replace(" to ", "–");
        let allowed = if allowed.is_empty() { allowed } else { format!(" ({allowed})") };
        let _ = writeln!(out, "| `{name}` |{default}| {meaning}{allowed} |");
    }
    out
}

fn render_reference() -> String {
    let shared: Vec<&str> = AddressSettings::default().keys().iter().map(|key| key.name).collect();
    let mut file = FileKeys::default();
    let mut file_keys = file.keys();
    file_keys.retain(|key| !shared.contains(&key.name));
    let file_text = format!(
        "Required: `nodes` and `vip`, except in Kubernetes. Here, {} apply to [each address](#an-address) that doesn't set its own.",
        join_all(shared.iter().map(|key| format!("`{key}`")))
    );
    [
        render_header(),
        render_table("The file", &file_text, file_keys),
        render_table("A node", "In `nodes`. Short form: `pi1:192.168.0.1`.", NodeKeys::default().keys()),
        render_table("An address", "In `vip`. Short form: only the address. All keys after `group` can also be at the top level.", AddressKeys::default().keys()),
        render_table("A check", "In `follow` and `healthCheck`. If you set several checks, all must succeed. Short forms: `tcp`, `http` (for `/`), `dns` (for `localhost`), `kube-apiserver` and `kube-apiserver:PORT`.\n\nWith `healthCheck`, each node checks all backends. With `follow`, it checks its own services, at 127.0.0.1 or else at its own address. The address only moves to a node whose latest checks were successful.", CheckKeys::default().keys()),
        render_table("Programs that run when the address moves", "In `hooks`. They run one after another, and without privileges unless `user` is set. Their environment has `KUBE_VIP_ADDRESS`, `_INTERFACE`, `_NODE`, `_HOOK`, `_FROM`, `_TO` and `_REASON`. `gained` also gets `_TEXT`, a sentence about the move.", Hooks::default().keys()),
        render_table("A load balancer", "In `loadBalancers`. Required: `listen` and `backends`.", BalancerKeys::default().keys()),
        render_table("A backend", "In `backends`. Short form: only the address, e.g. `web1` or `192.168.0.70:8080`.", BackendKeys::default().keys()),
        OLD_SPELLINGS.to_owned(),
    ]
    .concat()
}

#[test]
fn the_reference_is_up_to_date() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/configuration.md");
    let wanted = render_reference();
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&file, &wanted).expect("the reference can be written");
    }
    let found = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(
        found == wanted,
        "docs/configuration.md is out of date: run BLESS=1 cargo test reference"
    );
}

/// Also shows that each key works as a flag.
#[test]
fn exactly_the_listed_keys_need_a_restart() {
    const LISTED: &str = "nodes: [a:10.0.0.1, b:10.0.0.2]\nvip: 10.0.0.9\ninterface: eth0";
    const FOUND: &str = "kubeconfig: /a\nservices: 10.0.0.200";
    let load = |text: &str, values: Vec<KeyOverride>| {
        let overrides = ConfigOverrides { values, ..ConfigOverrides::default() };
        let checked =
            check_text(Path::new("f"), text, &overrides).unwrap_or_else(|e| panic!("{e}"));
        checked.resolve(&[[10, 0, 0, 1].into()], None).expect("it is a").config
    };
    for key in FileKeys::default().keys() {
        let (text, value) = match key.name {
            "nodes" => (LISTED, "[{id: a, address: 10.0.0.1}, b:10.0.0.3]"),
            "vip" | "router" => (LISTED, "10.0.0.8"),
            "prefer" | "interface" | "runs" | "user" => (LISTED, "b"),
            "follow" => (LISTED, "{tcp: 443}"),
            "hooks" => (LISTED, "{gained: [/bin/echo, a b]}"),
            "redirect" | "spread" | "page" => (LISTED, "80"),
            "loadBalancers" => (LISTED, "{listen: vip:80, backends: web}"),
            "drainTimeout" | "lease" | "kubernetesLease" => (LISTED, "7s"),
            "secretFile" | "stateDir" | "kubeconfig" => (LISTED, "/b"),
            _ if !kube_vip_kubernetes::ENABLED => continue,
            "services" => (FOUND, "[10.0.0.200, 10.0.0.202]"),
            "election" => (FOUND, "lease"),
            "clusterPort" => (FOUND, "7"),
            name => panic!("add an example for {name}"),
        };
        let flag = KeyOverride { source: format!("--{}", key.name), value: value.to_owned() };
        let changes = diff::list_changes(&load(text, Vec::new()), &load(text, vec![flag]));
        assert_ne!(changes, Ok(String::new()), "{}", key.name);
        assert_eq!(changes.is_err(), NEED_RESTART.contains(&key.name), "{}", key.name);
    }
}

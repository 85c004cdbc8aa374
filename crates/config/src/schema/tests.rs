//! Generates `docs/configuration.md` from the comments in `keys.rs`:
//! `BLESS=1 scripts/test reference` writes it.

use crate::{Config, ConfigOverrides, KeyOverride, check_text, diff};
use kube_vip_common::text::join_all;
use std::fmt::Write;
use std::path::Path;

/// Each struct, its heading in the reference, and one place of it in a file.
const SECTIONS: [(&str, &str, &str); 7] = [
    ("FileKeys", "The file", ""),
    ("NodeKeys", "A node", "nodes."),
    ("VipKeys", "A VIP", "vip."),
    ("CheckKeys", "A health check", "healthCheck."),
    ("Hooks", "Hooks", "hooks."),
    ("BalancerKeys", "A load balancer", "loadBalancers."),
    ("BackendKeys", "A backend", "loadBalancers.backends."),
];

const NEED_RESTART: [&str; 10] = [
    "clusterPort",
    "election",
    "interface",
    "kubeconfig",
    "leaseName",
    "loadBalancerClass",
    "services",
    "servicesLeaseName",
    "stateDir",
    "user",
];

const OLD_SPELLINGS: &str = "
## Old spellings

The files and flags of the Go program from 2020 still work, except that nodes need IP addresses instead of host names.

- `singleNode` is now `nodes` with one entry that has no address.
- `port`, `type` and `bindToVip` of a load balancer are `listen`.
- `port` of a node or backend, `url` and `backendPort` are a part of `address`.

These files differ from node to node: `localPeer` is the node itself, and `remotePeers` are the others.
`addPeersAsBackends: true` makes each node except witnesses a backend of every load balancer. Its variables, such as `vip_address` and `lb_port`, override the file, but not flags.
";

fn render_header() -> String {
    let restart = join_all(NEED_RESTART.map(|key| format!("`{key}`")));
    format!(
        "# Configuration

`kube-vip sample config` prints a file to edit. `kube-vip check -c FILE` finds the problems in it.

- The file should be the same on all nodes. After an edit, [copy it and reload on each](operations.md#change-the-configuration). These need a restart instead: {restart}, a node's own entry, the first address of the only node, and the first program with a `user`.
- Durations look like `250ms`, `3s` or `1m30s`. One entry needs no list.
- `--set KEY=VALUE` overrides the file for `init`, `start` and `sample`: `--set lease=3s`, `--set healthCheck.tcp=443`. The common keys have flags, like `--vip`.
- A command is split at spaces, without a shell. For anything else, write a list: `[sh, -c, \"a || b\"]`.
"
    )
}

struct Key {
    name: String,
    meaning: String,
    default: String,
}

/// Returns the comment of a struct in `keys.rs`, and its fields.
fn parse_struct(name: &str) -> (String, Vec<Key>) {
    let (mut comment, mut about, mut keys) = (String::new(), None, Vec::new());
    for line in include_str!("keys.rs").lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("///") {
            comment += if text.is_empty() { "\n\n" } else { text };
        } else if line.ends_with(&format!("struct {name} {{")) {
            about = Some(std::mem::take(&mut comment).trim().replace("\n ", "\n"));
        } else if line == "}" && about.is_some() {
            break;
        } else if !line.starts_with("#[") {
            let comment = std::mem::take(&mut comment);
            let field = line.strip_prefix("pub ").and_then(|field| field.split_once(':'));
            let Some((field, _)) = field.filter(|_| about.is_some()) else { continue };
            let (meaning, default) = comment.split_once(" Default: ").unwrap_or((&comment, ""));
            let mut words = field.split('_');
            let first = words.next().unwrap_or_default().to_owned();
            keys.push(Key {
                name: words.fold(first, |name, word| name + &word[..1].to_uppercase() + &word[1..]),
                meaning: meaning.trim().trim_end_matches('.').to_owned(),
                default: default.trim_matches(['`', '.']).to_owned(),
            });
        }
    }
    (about.expect(name), keys)
}

fn render_reference() -> String {
    let mut text = render_header();
    for (name, title, _) in SECTIONS {
        let (about, keys) = parse_struct(name);
        text += &format!("\n## {title}\n\n{about}\n\n| key | default | meaning |\n|---|---|---|\n");
        for Key { name, meaning, default } in keys {
            let default = if default.is_empty() { default } else { format!(" `{default}` ") };
            let _ = writeln!(text, "| `{name}` |{default}| {meaning} |");
        }
    }
    text + OLD_SPELLINGS
}

#[test]
fn the_reference_is_up_to_date() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/configuration.md");
    let wanted = render_reference();
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&file, &wanted).expect("it can be written");
    }

    let found = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(found == wanted, "it is out of date: run BLESS=1 scripts/test reference");
}

/// Loads the file of the node at 10.0.0.1, with a value for one more key.
fn load(text: &str, flag: Option<(&str, &str)>) -> Config {
    let values = flag.iter().map(|(key, value)| KeyOverride::flag(key, value)).collect();
    let overrides = ConfigOverrides { values, ..ConfigOverrides::default() };
    let checked = check_text(Path::new("f"), text, &overrides).unwrap_or_else(|e| panic!("{e}"));
    let config = checked.resolve(&[[10, 0, 0, 1].into()], None).expect("it is a").config;
    Config { overrides: ConfigOverrides::default(), ..config }
}

#[test]
fn the_defaults_in_the_comments_are_the_real_ones() {
    let text = "nodes: [{id: a, address: 10.0.0.1}, b:10.0.0.2]\nvip: {address: 10.0.0.9}\n\
        healthCheck: {http: /}\nloadBalancers: {listen: 80, backends: {address: web}}";
    for (name, _, section) in SECTIONS {
        for key in parse_struct(name).1.iter().filter(|key| !key.default.is_empty()) {
            let path = format!("{section}{}", key.name);
            assert_eq!(load(text, Some((&path, &key.default))), load(text, None), "{path}");
        }
    }
}

/// Also shows that each key works as a flag.
#[test]
fn exactly_the_listed_keys_need_a_restart() {
    const LISTED: &str = "nodes: [a:10.0.0.1, b:10.0.0.2]\nvip: 10.0.0.9\ninterface: eth0";
    const FOUND: &str = "kubeconfig: /a\nservices: 10.0.0.200";
    for Key { name, .. } in parse_struct("FileKeys").1 {
        let (text, value) = match &*name {
            "nodes" => (LISTED, "[{id: a, address: 10.0.0.1}, b:10.0.0.3]"),
            "vip" | "tiebreaker" | "lockAddress" => (LISTED, "10.0.0.8"),
            "prefer" | "interface" | "user" => (LISTED, "b"),
            "healthCheck" => (LISTED, "{tcp: 443}"),
            "hooks" => (LISTED, "{gained: [/bin/echo, a b]}"),
            "redirect" | "spread" | "statusPage" => (LISTED, "80"),
            "loadBalancers" => (LISTED, "{listen: vip:80, backends: web}"),
            "drainTimeout" | "lease" => (LISTED, "7s"),
            "secretFile" | "stateDir" | "kubeconfig" => (LISTED, "/b"),
            _ if !crate::HAS_KUBERNETES => continue,
            "services" => (FOUND, "[10.0.0.200, 10.0.0.202]"),
            "election" => (FOUND, "lease"),
            "leaseName" | "servicesLeaseName" | "loadBalancerClass" => (FOUND, "a/b"),
            "clusterPort" => (FOUND, "7"),
            name => panic!("add an example for {name}"),
        };
        let changes = diff::list_changes(&load(text, None), &load(text, Some((&name, value))));
        assert_ne!(changes, Ok(String::new()), "{name}");
        assert_eq!(changes.is_err(), NEED_RESTART.contains(&&*name), "{name}");
    }
}

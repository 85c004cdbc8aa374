//! Generates `docs/configuration.md` from the descriptions of the keys: `BLESS=1 cargo test
//! reference` writes it.

use super::balancer::{BackendKeys, BalancerKeys};
use super::check::CheckKeys;
use super::file::{AddressKeys, FileKeys, NodeKeys};
use super::key::{ConfigSection, SchemaKey};
use crate::types::{Hooks, LeaseTiming};
use std::fmt::Write;

const REFERENCE_HEADER: &str = "# The configuration

`kube-vip sample config` prints a file to edit. `kube-vip check -c FILE` finds every problem in a file and explains how to fix it.

- The file is [the same on all nodes](operations.md#one-file-for-all-nodes). Edit it on one of them, then type `kube-vip reload` there: all nodes get the change. Only `interface`,
  `kubeconfig`, `services`, `singleNode`, `stateDir`, `user` and a node's own entry in `peers` [need a restart](operations.md#one-file-for-all-nodes).
- Durations are a whole number and a unit: `ms`, `s`, `m`, `h` or `d`.
- Upper and lower case don't matter in names of keys. A list with one entry can be written without the list.
- Each key is also a flag of `up`, `start` and `sample config`, e.g. `--vip 192.168.0.100`. Flags for the first load balancer start with `lb`, e.g. `--lbPort 80`.
- Some keys can also be set by an environment variable, named in parentheses below. Flags take precedence over variables, and both over the file.
";

const LEGACY_KEYS_TEXT: &str = "
## Files from 2020

Files of the Go program from 2020 still work. They differ from node to node: `localPeer` is the node itself and `remotePeers` are the others, instead of `peers`.
With `addPeersAsBackends: true`, every node is also a backend of every load balancer, on its `backendPort`. `gratuitousARP`, `startAsLeader` and some other keys no longer have an
effect; kube-vip warns about them.
";

/// Renders the keys of one section as a table.
fn render_keys<T: ConfigSection>(title: &str, text: &str) -> String {
    let mut out = format!(
        "\n## {title}\n\n{text}\n\n| key | default | allowed | meaning |\n|---|---|---|---|\n"
    );
    for SchemaKey { info, .. } in T::KEYS.iter().filter(|key| !key.info.is_legacy) {
        let code = |text: &str| if text.is_empty() { String::new() } else { format!("`{text}`") };
        let allowed = match info.bounds {
            Some(bounds) => {
                bounds.map(|bound| bound.split(' ').next().unwrap_or_default()).join(" to ")
            }
            None => info.choices().map(code).collect::<Vec<_>>().join(" "),
        };
        let variable = if info.legacy_name.contains('_') {
            format!(" (`${}`)", info.legacy_name)
        } else {
            String::new()
        };
        let (name, default, description) =
            (info.name(), code(info.default_value()), info.description());
        let _ = writeln!(out, "| `{name}` | {default} | {allowed} | {description}{variable} |");
    }
    out
}

fn render_reference() -> String {
    [
        REFERENCE_HEADER.to_owned(),
        render_keys::<FileKeys>("The file", "Required: `vip`, and `peers` or `singleNode: true`."),
        render_keys::<NodeKeys>("A node", "In `peers`, `localPeer` and `remotePeers`. Short form: `server1:192.168.0.1`, or with a port `server1:192.168.0.1:10000`."),
        render_keys::<AddressKeys>("An address", "In `vip`. Short form: only the address."),
        render_keys::<CheckKeys>("A check", "In `follow`, of the file or of an address, and in `healthCheck` of a load balancer. If you set several checks, all must succeed. Short forms: `tcp` for `{tcp: true}`, `http` for `{http: /}`, `dns` for `{dns: localhost}`, and in a Kubernetes cluster `kube-apiserver`, or e.g. `kube-apiserver:16443` with its port.\n\nWith `healthCheck`, each node checks all backends. With `follow`, it checks its own services, at 127.0.0.1 or else at its own address. After `fall` failed checks, the address moves to a node whose latest checks were successful. If there is none, nothing moves: for example, if all nodes' DNS servers are slow because they depend on the same slow one."),
        render_keys::<Hooks>("Programs that run when the address moves", "In `hooks`, of the file or of an address: programs with their arguments. They run one after another and without privileges, unless `user` is set. Their environment contains `KUBE_VIP_ADDRESS`, `_INTERFACE`, `_NODE`, `_HOOK`, `_FROM`, `_TO` and `_REASON`; `gained` also gets `_TEXT`, a sentence that describes the move ([recipes](recipes.md#a-program-when-the-address-moves)), and `_FENCING_TOKEN`, a [number that grows with every holder](recipes.md#storage-that-refuses-an-old-holder)."),
        render_keys::<LeaseTiming>("Timing", "In `timing`, instead of `lan`, `fast`, `pod` or `wifi`. Both keys are required."),
        render_keys::<BalancerKeys>("A load balancer", "In `loadBalancers`. Required: `port` and a backend."),
        render_keys::<BackendKeys>("A backend", "In `backends`. Short form: `192.168.0.70:8080`."),
        LEGACY_KEYS_TEXT.to_owned(),
    ]
    .concat()
}

#[test]
fn the_reference_is_up_to_date() {
    let file = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/configuration.md");
    let wanted = render_reference();
    if std::env::var_os("BLESS").is_some() {
        std::fs::create_dir_all(file.parent().expect("docs")).expect("the directory");
        std::fs::write(&file, &wanted).expect("the reference can be written");
    }
    let found = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(
        found == wanted,
        "docs/configuration.md is out of date: run BLESS=1 cargo test reference"
    );
}

/// Defaults and bounds are texts in the schema: the keys must accept them.
#[test]
fn defaults_and_bounds_are_valid() {
    fn check_section<T: ConfigSection>() {
        let mut entry = super::section::ConfigEntry::<T>::default();
        for key in T::KEYS.iter().filter(|key| !key.info.default_value().is_empty()) {
            let info = &key.info;
            for bound in
                info.bounds.into_iter().flatten().filter_map(|bound| bound.split(' ').next())
            {
                assert_eq!(
                    (key.field)(&mut entry).set_from_text(bound, info),
                    Ok(()),
                    "{}: {bound}",
                    info.name()
                );
            }
        }
    }
    check_section::<FileKeys>();
    check_section::<NodeKeys>();
    check_section::<AddressKeys>();
    check_section::<CheckKeys>();
    check_section::<Hooks>();
    check_section::<BalancerKeys>();
    check_section::<BackendKeys>();
}

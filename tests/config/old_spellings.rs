//! Old spellings mean the same as today's, and messages name them as they were written.

use super::{OLD, load, run};
use kube_vip_config::{ConfigOverrides, check_text, diff};
use std::path::Path;

const PAIR: &str = "vip: [10.0.0.9, fd00::9]\nnodes: [a:10.0.0.1, b:10.0.0.2]\n";

#[track_caller]
fn assert_same(old: &str, new: &str) {
    let [old_config, new_config] = [old, new].map(|text| load(text, &["10.0.0.1"]).expect(text));
    assert_eq!(old_config, new_config, "{old}");
    let check = |text| check_text(Path::new("f"), text, &ConfigOverrides::default()).expect(text);
    assert_eq!(check(old).warnings, [""; 0], "{old}");
}

#[test]
fn old_keys_of_the_file_and_of_nodes_mean_the_same() {
    for (old, new) in [
        (
            "singleNode: false\nnodes: [{id: a, address: 10.0.0.1, port: 10000}, {id: b, address: fd00::2, port: 7}]",
            "nodes: [a:10.0.0.1, {id: b, address: '[fd00::2]:7'}]",
        ),
        ("singleNode: true", "nodes: [single]"),
        ("singleNode: true\nnodes: [a]", "nodes: a"),
        ("singleNode: true\nlocalPeer: {id: a, port: 10000}", "nodes: {id: a}"),
    ] {
        assert_same(&format!("vip: 10.0.0.9\n{old}"), &format!("vip: 10.0.0.9\n{new}"));
    }
}

#[test]
fn old_keys_of_balancers_and_backends_mean_the_same() {
    for (old, new) in [
        ("port: 80, type: HTTP, bindToVip: false, backends: a", "listen: 80, backends: a"),
        ("port: 53, type: udp, bindToVip: true, backends: a", "listen: vip:53/udp, backends: a"),
        (
            "port: 80, backendPort: 81, backends: [a, b:82, {address: fd00::7, port: 83}, {address: c, port: 0}]",
            "listen: 80, backends: [a:81, b:82, '[fd00::7]:83', c:81]",
        ),
        (
            "port: 8, backends: [http://a/x, {url: 'https://b'}, {rawURL: 'http://c:1', port: 2}]",
            "listen: 8, backends: [a:80, b:443, c:2]",
        ),
    ] {
        let file = |keys| format!("{PAIR}loadBalancers: [{{{keys}}}]");
        assert_same(&file(old), &file(new));
    }
}

#[test]
fn files_of_single_nodes_can_become_a_shared_one_without_a_restart() {
    let own = "vip: [10.0.0.9, fd00::9]\nlocalPeer: a:10.0.0.1\nremotePeers: b:10.0.0.2";
    let [old, new] = [own, PAIR].map(|text| load(text, &["10.0.0.1"]).expect(text));
    assert_eq!((old.is_shared, new.is_shared), (false, true));
    assert_eq!(diff::list_changes(&old, &new), Ok(String::new()));
}

#[test]
fn witnesses_do_not_become_backends() {
    let start = "vip: 10.0.0.9\nnodes: [a:10.0.0.1, b:10.0.0.2, nas:10.0.0.3:witness]\nloadBalancers:\n- listen: 80\n";
    assert_same(
        &format!("{start}  backends: 10.0.0.2\n  backendPort: 81\naddPeersAsBackends: true"),
        &format!("{start}  backends: [10.0.0.2:81, 10.0.0.1:81]"),
    );
}

#[test]
fn old_keys_may_have_any_case_but_only_once() {
    let capitals =
        OLD.concat().replace("vip:", "VIP:").replace("id:", "ID:").replace("port:", "Port:");
    assert_eq!(load(&format!("{capitals}    ParsedURL: null\n"), &[]), load(&OLD.concat(), &[]));
    let twice = load(&format!("{capitals}SingleNode: true\n"), &[]).expect_err("it is there twice");
    assert!(twice.contains("is there twice"), "{twice}");
}

#[test]
fn values_keep_their_spelling() {
    let text = "\u{feff}# é\nnodes: 1.10\nvip: 10.0.0.9\nhooks: {gained: [a, 0755, 0x1F, 1e3, yes, &n 1.50, *n]}";
    let config = load(text, &[]).expect(text);
    assert_eq!(config.local.id, "1.10");
    assert_eq!(config.vips[0].hooks.gained, ["a", "0755", "0x1F", "1e3", "yes", "1.50", "1.50"]);
}

#[test]
fn errors_name_the_key_as_it_was_written() {
    for (text, expected) in [
        ("nodes:\n- a:10.0.0.1\n- {id: b, address: 10.0.0.2, port: 0}", "f:4: nodes[1].port: 0 is"),
        ("localPeer: a:10.0.0.1\nremotePeers:\n- b:pi2", "f:4: remotePeers[0]: pi2 is a host name"),
        (
            "nodes: a\nloadBalancers:\n- listen: 80\n  type: udp\n  backends: w",
            "f:4: loadBalancers[0].listen: can't be combined with port, type",
        ),
        (
            "nodes: a\nloadBalancers:\n- port: 80\n  backends:\n  - address: w:80\n    port: 81",
            "f:7: loadBalancers[0].backends[0].port: 81 contradicts port 80 in the address",
        ),
    ] {
        let error = load(&format!("vip: 10.0.0.9\n{text}"), &[]).expect_err(text);
        assert!(error.starts_with(expected) && error.lines().count() == 1, "{text}\n{error}");
    }
}

#[test]
fn old_flags_mean_the_same() {
    let sample = |flags: &str| {
        let (_, text, _) = run(&format!("sample config {flags}").split(' ').collect::<Vec<_>>());
        load(&text, &[]).expect(&text)
    };
    assert_eq!(
        sample("--singleNode --lbPort 80 --lbBindToVip --lbBackendPort 81 --lbBackends w"),
        sample(
            "--nodes single --set loadBalancers.listen=vip:80 --set loadBalancers.backends=w:81"
        )
    );
}

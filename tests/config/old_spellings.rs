//! Old spellings mean the same as today's, and messages name them as they were written.

use super::{kube_vip, load, output_of, root, run};
use kube_vip_config::{ConfigOverrides, KeyOverride, check_text, diff};
use std::path::Path;

const PAIR: &str = "vip: [10.0.0.9, fd00::9]\nnodes: [a:10.0.0.1, b:10.0.0.2]\n";

#[track_caller]
fn assert_same(old: &str, new: &str) {
    let [old_config, new_config] = [old, new].map(|text| load(text, &["10.0.0.1"]).expect(text));
    assert_eq!(old_config, new_config, "{old}");
    let check = |text| check_text(Path::new("f"), text, &ConfigOverrides::default()).expect(text);
    assert_eq!((check(old).warnings, check(new).hints), (vec![], vec![]), "{old}");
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
fn a_flag_replaces_a_key_in_the_other_spelling() {
    let old = "vip: 10.0.0.9\nnodes: [a:10.0.0.1, b:10.0.0.2]\nloadBalancers: {port: 80, type: udp, bindToVip: true, backends: w:1}";
    let new = "vip: 10.0.0.9\nnodes: [a:10.0.0.1, b:10.0.0.2]\nloadBalancers: {listen: vip:80/udp, backends: w:1}";
    for (flag, value, from, to) in [
        ("--nodes", "a:10.0.0.1,c:10.0.0.2", "b:10", "c:10"),
        ("--lbPort", "81", "vip:80", "vip:81"),
        ("--lbBindToVip", "false", "vip:80", "80"),
        ("--lbListen", "81", "vip:80/udp", "81"),
    ] {
        let expected = load(&new.replace(from, to), &["10.0.0.1"]).expect(to);
        for text in [old, new] {
            let values = vec![KeyOverride { source: flag.to_owned(), value: value.to_owned() }];
            let overrides = ConfigOverrides { values, ..ConfigOverrides::default() };
            let checked = check_text(Path::new("f"), text, &overrides).expect(flag);
            let config = checked.resolve(&[[10, 0, 0, 1].into()], None).expect("it is a").config;
            assert_eq!(diff::list_changes(&expected, &config), Ok(String::new()), "{flag} {text}");
        }
    }
}

#[test]
fn errors_name_the_key_as_it_was_written() {
    for (text, expected) in [
        ("nodes:\n- a:10.0.0.1\n- {id: b, address: 10.0.0.2, port: 0}", "f:4: nodes[1].port: 0 is"),
        ("nodes: [a:10.0.0.1]", "f:2: nodes: must list at least two nodes"),
        ("localPeer: a:10.0.0.1\nremotePeers:\n- b:pi2", "f:4: remotePeers[0]: pi2 is a host name"),
        (
            "nodes: a\nloadBalancers:\n- listen: 80\n  type: udp\n  backends: w",
            "f:5: loadBalancers[0].type: can't be combined with loadBalancers[0].listen (line 4)",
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
fn check_says_how_to_write_it_today() {
    let mut command = kube_vip(&["check", "-c", "old_spellings.yaml"]);
    let (code, out, err) =
        output_of(command.current_dir(root().join("tests/config")).output().expect("it starts"));
    assert!(code == 0 && out.lines().count() == 1, "{out}{err}");
    assert_eq!(
        err.replace("old_spellings.yaml:", ""),
        "2: note: nodes[0].port: now belongs in `address`, e.g. 192.168.0.1:10001. The default is 10000
6: note: loadBalancers[0].port: write `listen: vip:53/udp` instead of port, type and bindToVip
"
    );
}

#[test]
fn a_sample_from_old_flags_has_todays_keys() {
    let sample =
        |flags: &str| run(&format!("sample config {flags}").split(' ').collect::<Vec<_>>());
    let new = sample("--nodes single --runs db --lbListen vip:80 --lbBackends w:81");
    assert!(new.0 == 0 && new.1.contains("\n- listen: vip:80\n  backends: [w:81]\n"), "{new:?}");
    let old = "--singleNode --runs db --lbPort 80 --lbBindToVip --lbBackendPort 81 --lbBackends w";
    assert_eq!(sample(old), new);
}

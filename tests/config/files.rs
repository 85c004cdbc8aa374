//! Whole files: valid ones, invalid ones, and those of 2020.

use super::{OLD, kube_vip, load, output_of, root};
use kube_vip_config::{ConfigOverrides, ServiceRanges, check_text, parse_pools};
use std::path::Path;

/// Only the first invalid value is reported. Returns the messages that follow if each line with
/// an error is emptied in turn.
fn later_errors(path: &Path, name: &str) -> String {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let (mut lines, mut errors) = (text.lines().collect::<Vec<_>>(), Vec::new());
    while let Err(error) = check_text(Path::new(name), &lines.join("\n"), &Default::default()) {
        let error = format!("{error}\n");
        let number = error.split(':').nth(1).and_then(|line| line.parse::<usize>().ok());
        let line = number.and_then(|n| lines.get_mut(n - 1)).filter(|line| !line.is_empty());
        let Some(line) = line.filter(|_| !error.contains("is not valid YAML") || errors.is_empty())
        else {
            break;
        };
        *line = "";
        errors.push(error);
    }
    errors.iter().skip(1).map(|error| format!("then {error}")).collect()
}

#[test]
fn each_bad_file_gets_its_message() {
    let dir = root().join("tests/bad_configs");
    let mut seen = 0;
    let mut wrong = Vec::new();
    for entry in std::fs::read_dir(&dir).expect("the table of bad files") {
        let path = entry.expect("an entry").path();
        if path.extension().is_none_or(|e| e != "yaml") {
            continue;
        }
        seen += 1;
        let name = path.file_name().expect("a name").to_string_lossy().into_owned();
        let (code, out, err) = output_of(
            kube_vip(&["check", "-c", &name]).current_dir(&dir).output().expect("it starts"),
        );
        let err = err + &later_errors(&path, &name);
        let expected = path.with_extension("txt");
        if std::env::var_os("BLESS").is_some() {
            std::fs::write(&expected, &err).expect("the expected text can be written");
        }
        let want = std::fs::read_to_string(&expected).unwrap_or_default();
        if code != 78 || !out.is_empty() || err != want || want.is_empty() {
            wrong.push(format!("{name}: exit {code}\n--- wanted\n{want}--- got\n{out}{err}"));
        }
    }
    assert!(seen >= 50, "only {seen} bad files were found in {}", dir.display());
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_document_of_2020_loads_in_any_order() {
    let mut rng = fastrand::Rng::with_seed(2020);
    let mut blocks = OLD.to_vec();
    let first = load(&blocks.concat(), &[]).expect("the document of 2020 loads");
    assert_eq!(
        (first.local.id.as_str(), first.remotes.len(), first.balancers.len()),
        ("server1", 2, 1)
    );
    assert_eq!(first.balancers[0].backends[1].target.to_string(), "192.168.0.71:6444");
    assert!(first.has_cluster() && first.balancers[0].bind == kube_vip_config::BindAddress::Vips);
    for _ in 0..200 {
        rng.shuffle(&mut blocks);
        let text = blocks.concat();
        assert_eq!(load(&text, &[]).as_ref(), Ok(&first), "in this order:\n{text}");
    }
}

#[test]
fn windows_line_ends_and_a_byte_order_mark_change_nothing() {
    let first = load(&OLD.concat(), &[]);
    assert!(first.is_ok());
    assert_eq!(load(&format!("\u{feff}{}", OLD.concat().replace('\n', "\r\n")), &[]), first);
    assert_eq!(load(&format!("---\n{}...\n", OLD.concat()), &[]), first);
}

#[test]
fn one_file_for_all_nodes_finds_the_local_one_by_its_address() {
    let text = "vip: 10.0.0.9\ninterface: eth0\nnodes:\n- {id: a, address: 10.0.0.1}\n- {id: b, address: 10.0.0.2}\n- {id: c, address: 10.0.0.3}\n";
    let b = load(text, &["127.0.0.1", "10.0.0.2"]).expect("b");
    assert_eq!(b.local.id, "b");
    let others: Vec<&str> = b.remotes.iter().map(|p| p.id.as_str()).collect();
    assert_eq!(others, ["a", "c"]);
    assert_eq!(
        (b.state_dir.as_path(), b.control_socket.as_path()),
        (Path::new("/var/lib/kube-vip/b"), Path::new("/run/kube-vip/b.sock"))
    );
    assert_eq!(
        load(text, &["127.0.0.1", "10.0.0.4"]),
        Err(
            "f:3: nodes: none of this machine's addresses (127.0.0.1, 10.0.0.4) is listed. Unless it is still waiting for DHCP, correct its entry or add one"
                .into()
        )
    );
    let several = load(text, &["10.0.0.1", "10.0.0.3"]).expect_err("two of them");
    assert!(
        several.starts_with("f:3: nodes: this machine has the addresses of several nodes: a, c."),
        "{several}"
    );
}

#[test]
fn state_is_stored_where_systemd_says() {
    let draft =
        check_text(Path::new("f"), &OLD.concat(), &ConfigOverrides::default()).expect("sound");
    let dir = |given: Option<&str>| {
        draft.resolve(&[], given.map(Path::new)).expect("placed").config.state_dir
    };
    assert_eq!(dir(None), Path::new("/var/lib/kube-vip/server1"));
    assert_eq!(dir(Some("/var/lib/kube-vip")), Path::new("/var/lib/kube-vip/server1"));
    assert_eq!(dir(Some("/srv/kube-vip/server1")), Path::new("/srv/kube-vip/server1"));
}

#[test]
fn probable_mistakes_are_warnings() {
    let fourth = "- id: server4\n  port: 10000\n  address: 192.168.0.4\n";
    let four = OLD.concat().replace("- id: server3\n", &format!("{fourth}- id: server3\n"));
    let draft = check_text(Path::new("f"), &four, &ConfigOverrides::default()).expect("sound");
    let warnings: Vec<String> = draft.warnings.iter().map(ToString::to_string).collect();
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(
        warnings[0]
            .starts_with("f:1: warning: remotePeers: the cluster has 4 nodes. 1 of them may fail"),
        "{warnings:?}"
    );
}

#[test]
fn peers_as_backends_of_a_node_without_address_are_no_backends() {
    let text = "vip: 10.0.0.9\ninterface: eth0\nsingleNode: true\nlocalPeer: {id: a}\naddPeersAsBackends: true\nloadBalancers:\n- {port: 80, bindToVip: true, backendPort: 81}\n";
    assert!(
        load(text, &[])
            .expect_err("no backend")
            .starts_with("f:7: loadBalancers[0]: has no `backends`")
    );
    let config = load(&text.replace("{id: a}", "{id: a, address: 10.0.0.1}"), &[]).expect("sound");
    let address: std::net::SocketAddr = "10.0.0.1:81".parse().expect("an address");
    assert_eq!(config.balancers[0].backends, [address.into()]);
}

#[test]
fn a_file_of_ours_is_not_taken_for_a_manifest() {
    let hook = "hooks:\n  gained:\n  - sh\n  - -c\n  - |\n    kubectl apply -f - <<END\n    apiVersion: v1\n    END\n";
    load(&format!("nodes: a\nvip: 10.0.0.9\n{hook}"), &[]).expect("sound");

    let manifest = "\u{feff}apiVersion: v1\ndata:\n  config.yaml: |\n    vip: 10.0.0.9\n";
    assert!(load(manifest, &[]).is_err_and(|error| error.contains("is a Kubernetes manifest")));
}

#[test]
fn true_may_begin_with_a_capital() {
    let file = |value| {
        format!(
            "nodes: a\nvip: 10.0.0.9\nloadBalancers: {{listen: 80, backends: b, healthCheck: {{tcp: {value}}}}}"
        )
    };
    assert_eq!(load(&file("True"), &[]).expect("sound"), load(&file("true"), &[]).expect("sound"));
}

#[test]
fn services_can_be_a_list() {
    let services =
        |value| load(&format!("nodes: a\nservices: {value}"), &[]).map(|config| config.services);
    let pools = parse_pools("10.0.0.200,a=10.0.1.0/28 requested").expect("ranges");
    let expected = Ok(Some(ServiceRanges::Listed(pools)));
    assert_eq!(services("[10.0.0.200, a=10.0.1.0/28 requested]"), expected);
    assert_eq!(services("10.0.0.200, a=10.0.1.0/28 requested"), expected);
    for invalid in ["[]", "''", "[10.0.0.200, requested]", "[10.0.0.200, x]"] {
        assert!(
            services(invalid).is_err_and(|error| error.starts_with("f:2: services")),
            "{invalid}"
        );
    }
}

//! `sample`, and how flags and environment variables override a file.

use super::{OLD, kube_vip, load, output_of, root, run};
use kube_vip_config::{ConfigOverrides, HolderChoice, KeyOverride, check_text};
use std::path::Path;

#[test]
fn the_sample_passes_check_and_reads_back_as_given() {
    let (code, plain, err) = run(&["sample", "config"]);
    assert_eq!((code, err.as_str()), (0, ""));
    let config = load(&plain, &["192.168.0.11"]).expect("the sample as printed is sound");
    assert_eq!((config.remotes.len(), config.vips.len(), config.balancers.len()), (2, 1, 0));
    let effective = plain.lines().filter(|line| !line.starts_with('#') && !line.is_empty()).count();
    assert_eq!(effective, 5, "nodes and vip:\n{plain}");

    let flags = [
        ["--interface", "br0"],
        ["--vip", "2001:db8::9"],
        ["--localPeer", "a:[2001:db8::1]:7000"],
        ["--remotePeers", "b:[2001:db8::2]:7000,c:10.0.0.3:7001"],
        ["--lbName", "a \"quoted\": #name {VIP}"],
        ["--lbPort", "443"],
        ["--lbType", "TCP"],
        ["--lbBackends", "10.0.0.7:8443,[2001:db8::7]:8443,10.0.0.8"],
    ];
    let words: Vec<&str> = ["sample", "config", "--startAsLeader", "--arp=false", "--lbBindToVip"]
        .into_iter()
        .chain(flags.concat())
        .collect();
    let (code, text, err) = run(&words);
    assert_eq!((code, err.as_str()), (0, ""), "{text}");
    let config = load(&text, &[]).expect("the filled-in sample is sound");
    assert_eq!(
        (config.vips[0].interface.as_str(), config.vips[0].address.to_string().as_str()),
        ("br0", "2001:db8::9")
    );
    assert_eq!(config.local.address.to_string(), "[2001:db8::1]:7000");
    assert_eq!(config.remotes[1].address.to_string(), "10.0.0.3:7001");
    let lb = &config.balancers[0];
    assert_eq!(
        (lb.name.as_str(), lb.port, lb.bind == kube_vip_config::BindAddress::Vips),
        ("a \"quoted\": #name {VIP}", 443, true)
    );
    let backends: Vec<String> = lb.backends.iter().map(|b| b.target.to_string()).collect();
    assert_eq!(
        backends,
        ["10.0.0.7:8443", "[2001:db8::7]:8443", "10.0.0.8:443"],
        "without a port of its own: the load balancer's"
    );
    let (_, text, _) = run(&["sample", "config", "--vip", "10.0.0.9", "--set", "statusPage=8080"]);
    let config = load(&text, &["192.168.0.11"]).expect("sound");
    assert!(
        config.balancers.is_empty() && config.status_page.is_some(),
        "nobody asked for a load balancer"
    );
}

/// The environment variables of 2020.
const ENVIRONMENT: [(&str, &str); 13] = [
    ("vip_interface", "eth7"),
    ("vip_address", "10.1.0.9"),
    ("vip_singlenode", "true"),
    ("vip_startleader", "1"),
    ("vip_arp", "false"),
    ("vip_addpeerstolb", "true"),
    ("vip_localpeer", "n1:10.1.0.1:10010"),
    ("lb_name", "yes"),
    ("lb_type", "tcp"),
    ("lb_bindtovip", "true"),
    ("lb_port", "80"),
    ("lb_backendport", "010080"),
    ("lb_backends", "10.1.0.7"),
];

#[test]
fn the_sample_uses_the_environment_of_2020_and_flags_override_it() {
    let mut command = kube_vip(&["sample", "config", "--lbPort", "81"]);
    let (code, text, err) = output_of(command.envs(ENVIRONMENT).output().expect("it starts"));
    assert_eq!((code, err.as_str()), (0, ""), "{text}");
    let config = load(&text, &[]).expect("sound");
    assert_eq!((config.vips[0].interface.as_str(), config.local.id.as_str()), ("eth7", "n1"));
    assert!(config.holder_choice == HolderChoice::SingleNode && config.remotes.is_empty());
    let lb = &config.balancers[0];
    assert_eq!((lb.name.as_str(), lb.port), ("yes", 81));
    let backends: Vec<String> = lb.backends.iter().map(|b| b.target.to_string()).collect();
    assert_eq!(
        backends,
        ["10.1.0.7:10080", "10.1.0.1:10080"],
        "ports are decimal, and the node itself is a backend too"
    );
}

/// Returns these keys and values as flags.
fn overrides(all: &[(&str, &str)]) -> ConfigOverrides {
    let values = all.iter().map(|(key, value)| KeyOverride::flag(key, value)).collect();
    ConfigOverrides { values, ..ConfigOverrides::default() }
}

#[test]
fn flags_and_variables_replace_values_and_are_named_in_messages() {
    let check = |overrides| check_text(Path::new("f"), &OLD.concat(), &overrides);
    let flags = [("vip", "10.0.0.8"), ("vip", "10.0.0.9"), ("loadBalancers.port", "81")];
    let changed = check(overrides(&flags)).expect("sound").resolve(&[], None).expect("it is local");
    let (vip, balancer) = (changed.config.vips[0].address, &changed.config.balancers[0]);
    assert_eq!((&*vip.to_string(), balancer.port, &*balancer.name), ("10.0.0.9", 81, "API Server"));
    for (key, value, expected) in [
        ("vip", "300.0.0.1", "f: --vip: 300.0.0.1 is not an IP address"),
        ("loadBalancers.port", "0", "f: --loadBalancers.port: 0 is not allowed"),
        (
            "vip",
            "192.168.0.2",
            "f: --vip: 192.168.0.2 is the node address of remotePeers[0] (line 2)",
        ),
        ("remotePeers", "x:192.168.0.75", "is the node address of --remotePeers"),
        ("laese", "3s", "f: --laese: unknown key; did you mean `lease`?"),
    ] {
        let error = check(overrides(&[(key, value)])).expect_err(value).to_string();
        assert!(error.contains(expected), "{error}\nshould contain\n{expected}");
    }
    let mut variable = overrides(&[("vip", "10.0.0.8"), ("interface", "eth1")]);
    variable.values[0].source = "vip_address".to_owned();
    let mut warnings = check(variable).expect("sound").warnings;
    warnings.retain(|warning| warning.contains("overrides"));
    let expected =
        "f:12: warning: vip: the environment variable vip_address overrides it with 10.0.0.8";
    assert_eq!(warnings, [expected], "a flag was typed just now, a variable may be forgotten");
    let (code, _, err) = run(&["start", "--vip", "10.0.0.9"]);
    assert!(code == 78 && err.contains("kube-vip: nodes: missing"), "{err}");
}

#[test]
fn flags_override_the_file() {
    let single = ConfigOverrides { disable_vip: true, ..overrides(&[("singleNode", "true")]) };
    let text = "vip: 10.0.0.9\ninterface: eth0\n";
    assert!(
        check_text(Path::new("f"), text, &ConfigOverrides::default()).is_err(),
        "no nodes named"
    );
    let config = check_text(Path::new("f"), text, &single)
        .expect("sound when alone")
        .resolve(&[], None)
        .expect("placed")
        .config;
    assert!(config.holder_choice == HolderChoice::SingleNode && config.disable_vip);
    assert_eq!(
        (config.local.id.as_str(), config.local.address.ip().is_unspecified()),
        ("single", true)
    );
    let draft =
        check_text(Path::new("f"), &OLD.concat(), &single).expect("the others are left out");
    let warning = draft.warnings.first().map(ToString::to_string).unwrap_or_default();
    assert!(
        warning.starts_with("f:1: warning: remotePeers: has no effect, because singleNode is true"),
        "{warning}"
    );
}

#[test]
fn a_sample_with_impossible_values_says_so() {
    for (flag, says) in [
        ("--vip=192.168.0.11", "is the node address of nodes[0]"),
        ("--lbPort=70000", "port: 70000 is not allowed"),
        ("--addPeersAsBackends=maybe", "addPeersAsBackends: maybe is neither true nor false"),
        ("--lbBackends=10.0.0.1:web", "is not an IP address"),
    ] {
        let (code, text, err) = run(&["sample", "config", flag]);
        assert!(code == 78 && err.contains(says), "{flag}: {code} {err}");
        let (_, value) = flag.split_once('=').expect("a value");
        assert!(text.contains(value), "it is printed all the same");
    }
}

/// The README of the Go program says to edit `localPeer`, `remotePeers` and `interface`.
#[test]
fn the_sample_fits_on_a_screen_and_works_with_its_other_keys_in_place_of_nodes() {
    let (_, text, _) = run(&["sample", "config"]);
    assert!(text.lines().count() < 24 && text.lines().all(|line| line.len() <= 80), "{text}");

    let is_kept = |line: &&str| !["nodes:", "- ", "# "].iter().any(|start| line.starts_with(start));
    let lines: Vec<&str> =
        text.lines().filter(is_kept).map(|line| line.trim_start_matches('#')).collect();
    let config = load(&lines.join("\n"), &[]).expect("sound");

    assert_eq!(config.local.id, "server1");
    assert_eq!(config.remotes.len(), 2);
    assert_eq!(config.vips[0].interface, "eth0");
    assert_eq!(config.balancers[0].backends.len(), 2);
}

#[test]
fn the_files_in_configs_are_what_the_program_prints_or_accepts() {
    let read = |name: &str| std::fs::read_to_string(root().join("configs").join(name)).expect(name);
    let sample = run(&["sample", "config"]).1;
    assert_eq!(read("config.yaml"), sample, "kube-vip sample config > configs/config.yaml");
    let (code, pod, _) = run(&["sample", "manifest"]);
    assert_eq!(
        (code, &read("static-pod.yaml")),
        (0, &pod),
        "kube-vip sample manifest > configs/static-pod.yaml"
    );
    let pod: serde_json::Value = serde_saphyr::from_str(&pod).expect("the manifest is YAML");
    let args = serde_json::json!(["start", "-c", "/etc/kube-vip/config.yaml"]);
    assert_eq!(pod["spec"]["containers"][0]["args"], args);
    for name in [
        "config.yaml",
        "dns-pair.yaml",
        "kubernetes-api.yaml",
        "single-node.yaml",
        "balancing.yaml",
    ] {
        let (code, out, err) = output_of(
            kube_vip(&["check", "-c", name])
                .current_dir(root().join("configs"))
                .output()
                .expect("it starts"),
        );
        assert!(code == 0 && !err.contains("warning"), "{name}: {out}{err}");
        assert!(out.contains("no problems"), "{out}");
    }
}

#[test]
#[needs(Namespaces)]
fn a_static_pod_with_flags_is_checked() {
    lab::node::use_program_with_kubernetes();
    let flags = [
        "kubeadm",
        "init",
        "--interface",
        "eth0",
        "--vip",
        "10.0.0.9",
        "--arp",
        "--leaderElection",
    ];
    let (code, pod, err) = run(&flags);
    assert_eq!((code, err.as_str()), (0, ""));
    let args = r#"args: ["start", "--vip=10.0.0.9", "--interface=eth0", "--health-check=kube-apiserver", "--kubeconfig=/etc/kubernetes/admin.conf"]"#;
    assert!(pod.contains(args), "{pod}");
    assert!(
        pod.contains("{name: config, mountPath: \"/etc/kubernetes/admin.conf\", readOnly: true}"),
        "{pod}"
    );
    assert!(pod.contains("hostPath: {path: \"/etc/kubernetes/admin.conf\", type: File}"), "{pod}");
    let (code, pod, _) = run(&[
        "sample",
        "manifest",
        "--vip",
        "10.0.0.9",
        "--interface",
        "eth0",
        "--nodes",
        "a:10.0.0.1,b:10.0.0.2,c:10.0.0.3",
    ]);
    assert!(
        code == 0 && pod.contains("type: DirectoryOrCreate}") && !pod.contains("admin.conf"),
        "{pod}"
    );
    let (_, daemonset, _) = run(&["sample", "manifest", "--daemonset", "--vip", "10.0.0.9"]);
    let image = |text: &str| {
        text.lines().find_map(|line| line.trim().strip_prefix("image: ")).map(str::to_owned)
    };
    assert_eq!(image(&daemonset), image(&pod));
    assert!(image(&pod).is_some_and(|name| name.contains('/')), "no name of Docker Hub");
    let (code, _, err) = run(&["sample", "manifest", "--vip", "10.0.0"]);
    assert!(code == 78 && err.contains("--vip"), "{err}");
}

#[test]
fn the_file_of_up_has_only_what_was_given() {
    let flags = [("vip", "192.168.0.100"), ("nodes", "pi1:192.168.0.1,pi2:192.168.0.2")];
    let text = kube_vip_config::render_file(&overrides(&flags).values).expect("valid values");
    assert_eq!(
        text.split_once('\n').expect("a comment comes first").1,
        "nodes:\n- {id: pi1, address: 192.168.0.1}\n- {id: pi2, address: 192.168.0.2}\nvip: 192.168.0.100\n"
    );
}

#[test]
fn a_flag_can_have_keys_of_its_own() {
    let flags =
        ["sample", "config", "--health-check", "{tcp: 443}", "--set=hooks={gained: [/a, 'b, c']}"];
    let (code, text, err) = run(&flags);
    assert_eq!((code, err.as_str()), (0, ""), "{text}");
    let vip = load(&text, &["192.168.0.11"]).expect("sound").vips.remove(0);
    assert_eq!(vip.health_check.expect("healthCheck").checks[0].1.port, Some(443));
    assert_eq!(vip.hooks.gained, ["/a", "b, c"]);
}

#[test]
fn a_node_may_be_called_null() {
    let (code, text, err) = run(&["sample", "config", "--nodes", "null:10.0.0.1,NULL:10.0.0.2"]);
    assert_eq!((code, err.as_str()), (0, ""), "{text}");
    assert_eq!(load(&text, &["10.0.0.1"]).expect("sound").local.id, "null");
}

#[test]
fn each_quoted_text_is_read_back() {
    let words = ["null", "Null", "~", "no", "1.10", "0x1F", "-", "--", "-1", ".inf", "/a", "a: b"];
    let numbers = ["1e5", "007", "1234567e8901", "12345678901234567890123"];
    let signs = ["a,b", "a #b", "\"'\\", "\r\n\t\u{1b}", "ü\u{a0}\u{2028}"];
    for word in words.into_iter().chain(numbers).chain(signs) {
        let quoted = kube_vip_config::quote_yaml(word);
        let text = format!("nodes: a\nvip: 10.0.0.9\nhooks: {{gained: [a, {quoted}]}}");
        assert_eq!(load(&text, &[]).expect(word).vips[0].hooks.gained, ["a", word]);
    }
}

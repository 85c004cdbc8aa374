//! The VIPs, and configuration files printed by the program of 2020.

use kube_vip_config::{
    BindAddress, Config, ConfigOverrides, HealthCheckKind, HolderChoice, VipConfig, check_text,
};
use std::path::Path;

const NODES: &str = "nodes: [{id: pi1, address: 10.0.0.1}, {id: pi2, address: 10.0.0.2}, {id: small, address: 10.0.0.3, witness: true}]\n";

/// Returns the configuration of the first node, and the warnings.
fn load(text: &str) -> Result<(Config, Vec<String>), String> {
    let draft =
        check_text(Path::new("f"), text, &ConfigOverrides::default()).map_err(|p| p.to_string())?;
    let warnings = draft.warnings.iter().map(ToString::to_string).collect();
    let own = ["10.0.0.1".parse().expect("an address")];
    draft.resolve(&own, None).map(|placed| (placed.config, warnings)).map_err(|p| p.to_string())
}

fn vips(more: &str) -> Vec<String> {
    let (config, warnings) =
        load(&format!("{NODES}{more}")).unwrap_or_else(|why| panic!("{more}: {why}"));
    assert_eq!(warnings, [""; 0], "{more}");
    let word = |vip: &VipConfig| {
        format!(
            "{} {} {}",
            vip.address,
            vip.interface,
            if vip.prefer.0.is_empty() {
                "-".to_owned()
            } else {
                Vec::from_iter(vip.prefer.0.iter().map(|node| node.as_str())).join(" ")
            }
        )
    };
    config.vips.iter().map(word).collect()
}

/// `healthCheck` at the top level applies only to addresses without their own.
#[test]
fn follow_can_be_set_for_one_address_or_for_all() {
    let vips = "vip:\n- 10.0.0.9\n- {address: 10.0.0.10, healthCheck: {command: [/bin/check, a b], unit: nginx}}";
    let (config, _) =
        load(&format!("{NODES}interface: eth0\nhealthCheck: {{dns: a.lan, strict: true}}\n{vips}"))
            .expect("sound");
    let [first, second] = &config.vips[..] else { panic!("{:?}", config.vips) };
    let (first, second) = (
        first.health_check.as_ref().expect("the file's"),
        second.health_check.as_ref().expect("its own"),
    );
    let [("dns", check)] = &first.checks[..] else { panic!("{first:?}") };
    assert_eq!((&check.kind, check.port), (&HealthCheckKind::Dns("a.lan".into()), Some(53)));
    assert_eq!((check.interval.as_millis(), check.fall, first.strict), (2000, 3, true));
    let [("unit", unit), ("command", command)] = &second.checks[..] else { panic!("{second:?}") };
    let program =
        HealthCheckKind::Command { command: vec!["/bin/check".into(), "a b".into()], user: None };
    assert_eq!((&command.kind, command.interval), (&program, unit.interval));
    assert_eq!((unit.interval.as_millis(), second.strict), (2000, false));
}

#[test]
fn one_address_or_several() {
    for (more, wanted) in [
        ("interface: eth0\nvip: 10.0.0.9", &["10.0.0.9 eth0 -"][..]),
        ("interface: eth0\nvip: 10.0.0.9\nprefer: pi2", &["10.0.0.9 eth0 pi2"]),
        ("interface: eth0\nvip: 10.0.0.9\nprefer: [pi2, pi1]", &["10.0.0.9 eth0 pi2 pi1"]),
        ("interface: eth0\nvip: 10.0.0.9\nprefer: pi2, pi1", &["10.0.0.9 eth0 pi2 pi1"]),
        (
            "interface: eth0\nvip: [10.0.0.9, \"2001:db8::9\"]",
            &["10.0.0.9 eth0 -", "2001:db8::9 eth0 -"],
        ),
        (
            "interface: eth0\nvip:\n- {address: 10.0.0.9, prefer: pi1}\n- {address: 10.0.0.10, prefer: pi2, interface: eth1}",
            &["10.0.0.9 eth0 pi1", "10.0.0.10 eth1 pi2"],
        ),
        (
            "vip: [{address: 10.0.0.9, interface: a}, {address: 10.0.0.10, interface: b}]",
            &["10.0.0.9 a -", "10.0.0.10 b -"],
        ),
        // What one address of a group prefers counts for all.
        (
            "interface: eth0\nprefer: pi1\nvip:\n- {address: 10.0.0.9, group: x}\n- 10.0.0.10\n- {address: 10.0.0.11, group: x, prefer: pi2}",
            &["10.0.0.9 eth0 pi2", "10.0.0.10 eth0 pi1", "10.0.0.11 eth0 pi2"],
        ),
    ] {
        assert_eq!(vips(more), wanted, "{more}");
    }
}

#[test]
fn invalid_addresses_are_refused() {
    let many: Vec<String> = (0..257).map(|n| format!("10.1.{}.{}", n / 256, n % 256)).collect();
    let many = format!("vip: [{}]", many.join(", "));
    for (more, says) in [
        ("vip: []", "f:3: vip: is empty. Write at least one entry"),
        (
            "vip: [10.0.0.9, 10.0.0.9]",
            "f:3: vip[1]: 10.0.0.9 is already in vip[0] (line 3). Remove one of the two",
        ),
        (
            "vip: [{address: 10.0.0.2}]",
            "f:3: vip[0].address: 10.0.0.2 is the node address of nodes[1] (line 1)",
        ),
        ("vip: [{prefer: pi1}]", "f:3: vip[0]: has no `address`"),
        (
            "vip:\n- {address: 10.0.0.9, prefer: pi11}",
            "f:4: vip[0].prefer: there is no node pi11; did you mean pi1?",
        ),
        (
            "vip: 10.0.0.9\nprefer: banana",
            "f:4: prefer: there is no node banana. The nodes are pi1, pi2, small",
        ),
        (
            "vip: 10.0.0.9\nprefer: [pi1, small]",
            "f:4: prefer: small is a witness, which never gets a VIP",
        ),
        ("vip: [10.0.0.9, x y]", "f:3: vip[1]: \"x y\" is not an IP address"),
        ("vip: 10.0.0.9/33", "f:3: vip: 10.0.0.9/33 has an invalid prefix length"),
        (&many, "f:3: vip: has 257 addresses; the maximum is 256"),
    ] {
        let told = load(&format!("{NODES}interface: eth0\n{more}\n")).expect_err(more);
        assert!(
            told.contains(says) && told.lines().count() == 1,
            "{more}\n{told}\nshould contain\n{says}"
        );
    }
}

#[test]
fn a_balancer_listens_on_all_of_them_or_on_one() {
    let text = |one: &str, other: &str| {
        format!(
            "{NODES}interface: eth0\nvip: [10.0.0.9, 10.0.0.10]\nloadBalancers:\n- {{listen: {one}:53, backends: 10.0.0.7}}\n- {{listen: {other}:53, backends: 10.0.0.8}}\n"
        )
    };
    let (config, _) = load(&text("10.0.0.9", "10.0.0.10")).expect("each has its own");
    let binds: Vec<BindAddress> = config.balancers.iter().map(|b| b.bind).collect();
    assert_eq!(
        binds,
        ["10.0.0.9", "10.0.0.10"].map(|ip| BindAddress::Vip(ip.parse().expect("an address")))
    );
    assert_eq!(config.balancers[1].name, "port-53-53");
    let told = load(&text("10.0.0.9", "vip")).expect_err("both on the first");
    assert!(
        told.contains(
            "f:6: loadBalancers[1].listen: port 53 is already used by loadBalancers[0] (line 5)"
        ),
        "{told}"
    );
    let told = load(&text("10.0.0.9", "10.0.0.11")).expect_err("nobody's");
    assert!(told.contains("10.0.0.11 is not a VIP. Choose one of 10.0.0.9, 10.0.0.10"), "{told}");
}

#[test]
fn twelve_lines_are_enough() {
    let (config, warnings) =
        load(&format!("{NODES}interface: eth0\nvip: 10.0.0.9\n")).expect("sound");
    assert_eq!(warnings, [""; 0]);
    assert_eq!(config.local.address.port(), 10000);
}

/// The output of `sample config --singleNode` from v0.1.8, with the names of Go fields.
const PRINTED: &str = "AddPeersAsBackends: false
BGPConfig:
  AS: 0
  RouterID: \"\"
EnableBGP: false
EnableLeaderElection: false
EnableLoadBalancer: false
EnablePacket: false
GratuitousARP: true
Interface: eth0
LeaseDuration: 0
LoadBalancers:
- BackendPort: 0
  Backends:
  - Address: 192.168.0.70
    ParsedURL: null
    Port: 8080
    RawURL: \"\"
  BindToVip: true
  Name: Example
  Port: 80
  Type: tcp
LocalPeer:
  Address: 192.168.0.1
  ID: server1
  Port: 10000
PacketAPIKey: \"\"
PacketProject: \"\"
RemotePeers:
- Address: 192.168.0.2
  ID: server2
  Port: 10000
SingleNode: true
StartAsLeader: false
VIP: 192.168.0.9
VIPCIDR: \"\"
";

#[test]
fn output_of_the_program_of_2020_is_accepted() {
    let (config, warnings) = load(PRINTED).expect("sound");
    assert!(
        config.holder_choice == HolderChoice::SingleNode
            && config.remotes.is_empty()
            && config.local.id == "server1"
    );
    assert_eq!(
        (config.balancers[0].name.as_str(), config.balancers[0].bind),
        ("Example", BindAddress::Vips)
    );
    assert_eq!(config.balancers[0].backends[0].target.to_string(), "192.168.0.70:8080");
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(
        warnings[0].starts_with("f:2: warning: BGPConfig: isn't needed any more, and neither is EnableBGP, EnableLeaderElection, EnableLoadBalancer, EnablePacket, GratuitousARP, LeaseDuration, PacketAPIKey, PacketProject, StartAsLeader, VIPCIDR. Remove them"),
        "{warnings:?}"
    );
    assert!(
        warnings[1].contains("RemotePeers: has no effect, because singleNode is true")
            || warnings[1].contains("remotePeers: has no effect, because singleNode is true")
    );
}

#[test]
fn http_is_forwarded_as_tcp() {
    for (backends, target) in [
        ("[{url: \"http://10.0.0.7:8080/healthz\"}]", "10.0.0.7:8080"),
        ("[{address: \"http://web.lan\", port: 0}]", "web.lan:80"),
        ("[{url: \"https://web.lan/x\"}]", "web.lan:443"),
        ("[{address: 10.0.0.7, port: 81, url: \"\"}]", "10.0.0.7:81"),
    ] {
        let text = format!(
            "{NODES}interface: eth0\nvip: 10.0.0.9\nloadBalancers:\n- {{type: HTTP, port: 80, bindToVip: true, backends: {backends}}}\n"
        );
        let (config, _) = load(&text).unwrap_or_else(|why| panic!("{backends}: {why}"));
        assert_eq!(config.balancers[0].backends[0].target.to_string(), target);
    }
}

#[test]
fn spread_only_conflicts_with_a_balancer_of_the_same_protocol() {
    let text = |listen| {
        format!(
            "{NODES}vip: 10.0.0.9\nspread: [53/udp]\nloadBalancers: {{listen: {listen}, backends: a}}"
        )
    };
    assert_eq!(load(&text("vip:53")).err(), None);
    let error = load(&text("vip:53/udp")).expect_err("the same port");
    assert!(error.starts_with("f:3: spread: port 53/udp belongs to a load balancer"), "{error}");
}

#[test]
fn a_group_outside_an_address_is_refused() {
    let error =
        load(&format!("{NODES}vip: [10.0.0.9, 10.0.0.10]\ngroup: router")).expect_err("group");
    assert!(error.starts_with("f:3: group: unknown key; it is a key of an address"), "{error}");
}

#[test]
fn the_configuration_shows_which_ports_are_for_clients() {
    use kube_vip_balancer::health::ClientPort;
    let balancer = "loadBalancers: [{listen: 'vip:80', backends: ['10.0.0.7:81']}]";
    for (keys, expected) in [
        ("spread: [53/udp]\nhealthCheck: {dns: a}", "UDP port 53"),
        ("spread: [53, 53/udp]\nhealthCheck: {dns: a}", "TCP port 53, UDP port 53"),
        (&format!("{balancer}\nhealthCheck: {{dns: a}}"), "TCP port 80, UDP port 53"),
        (&format!("{balancer}\nhealthCheck: {{tcp: 81}}"), "TCP port 80"),
        ("healthCheck: {http: 'http://localhost:81/'}", "TCP port 81"),
        ("healthCheck: {http: 'http://localhost:81/'}\nredirect: [82]", "TCP port 82"),
        ("redirect: [5432]", "TCP port 5432"),
        ("", "TCP port 9"),
    ] {
        let text = format!("nodes: ['a:10.0.0.1', 'b:10.0.0.2']\nvip: 10.0.0.100\n{keys}\n");
        let config = crate::config::load(&text, &["10.0.0.1"]).expect("a valid file");
        let ports = ClientPort::list(&config, &config.vips[0], None);
        let found: Vec<_> = ports.iter().map(ClientPort::to_string).collect();
        assert_eq!(found.join(", "), expected, "{keys}");
    }
}

#[test]
fn a_service_that_two_independent_vips_start_gets_a_warning() {
    let is_warned = |vips: &str| {
        let hooks = "{gained: systemctl start a, lost: systemctl stop a}";
        let text = format!("nodes: [a:10.0.0.1, b:10.0.0.2]\nhooks: {hooks}\nvip: {vips}\n");
        let checked =
            check_text(Path::new("f"), &text, &ConfigOverrides::default()).expect("valid");
        checked.warnings.iter().any(|warning| warning.contains("the same service"))
    };
    assert!(is_warned("[10.0.0.8, 10.0.0.9]"));
    assert!(!is_warned("[{address: 10.0.0.8, group: a}, {address: 10.0.0.9, group: a}]"));
    assert!(!is_warned("[10.0.0.8, {address: 10.0.0.9, hooks: {gained: /bin/true}}]"));
}

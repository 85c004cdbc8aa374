use super::*;

mod fairness; // no Service harms an older one

/// A cluster in which each status is written at once.
struct TestCluster {
    inventory: ServiceInventory,
    plan: AllocationPlan,
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

/// `spec` and `notes`: JSON fields of the spec, and annotations.
fn service(key: &str, spec: &str, notes: &str, status: &[IpAddr]) -> KubernetesService {
    let (namespace, name) = key.split_once('/').expect("a key");
    let ingress: Vec<_> = status.iter().map(|ip| format!(r#"{{"ip": "{ip}"}}"#)).collect();
    let ports = r#""ports": [{"port": 80, "protocol": "TCP"}]"#;
    let ports = if spec.contains("ports") { "" } else { ports };
    let comma = if spec.is_empty() || ports.is_empty() { "" } else { "," };
    let kind = if spec.contains("type") { "" } else { r#""type": "LoadBalancer","# };
    let json = format!(
        r#"{{"metadata": {{"namespace": "{namespace}", "name": "{name}", "annotations": {{{notes}}}}},
            "spec": {{{kind} {spec}{comma} {ports}}},
            "status": {{"loadBalancer": {{"ingress": [{}]}}}}}}"#,
        ingress.join(",")
    );
    serde_json::from_str(&json).expect(&json)
}

/// A port other than 80, so that the Service can share an address.
fn port(port: u16) -> String {
    format!(r#""ports": [{{"port": {port}, "protocol": "TCP"}}]"#)
}

const BOTH: &str = r#""ipFamilies": ["IPv4", "IPv6"]"#;

impl TestCluster {
    /// `services`: key, spec and annotations of each.
    fn new(allowed: &str, services: &[(&str, &str, &str)]) -> Self {
        let mut cluster = Self {
            inventory: ServiceInventory {
                taken: ["10.0.0.1", "10.0.0.100"].map(ip).into(),
                allowed: kube_vip_config::parse_pools(allowed).expect("ranges"),
                capacity: usize::MAX,
                ..ServiceInventory::default()
            },
            plan: AllocationPlan::default(),
        };
        for (key, spec, notes) in services {
            cluster.set(key, spec, notes, &[]);
        }
        cluster
    }

    fn set(&mut self, key: &str, spec: &str, notes: &str, status: &[&str]) {
        let status: Vec<IpAddr> = status.iter().map(|text| ip(text)).collect();
        self.inventory.services.insert(key.to_owned(), service(key, spec, notes, &status));
    }

    /// Replaces the spec and annotations, but not the status.
    fn edit(&mut self, key: &str, spec: &str, notes: &str) {
        let status = self.inventory.services[key].status_addresses();
        self.inventory.services.insert(key.to_owned(), service(key, spec, notes, &status));
    }

    /// Plans once. Returns the updates.
    fn step(&mut self) -> Vec<ServiceUpdate> {
        self.inventory.update_other_classes();
        self.plan = plan_allocation(&self.inventory, &self.plan);
        for update in &self.plan.updates {
            if let ServiceUpdate::SetStatus(key, addresses) = update {
                let service = self.inventory.services.get_mut(key).expect("a known Service");
                service.set_status_addresses(addresses);
            }
        }
        self.plan.updates.clone()
    }

    /// Plans until nothing changes. Returns what `kubectl` would show.
    fn settle(&mut self) -> String {
        while self.step().iter().any(|update| matches!(update, ServiceUpdate::SetStatus(..))) {}
        let mut shown = Vec::new();
        for (key, service) in &self.inventory.services {
            let list: Vec<_> = service.status_addresses().iter().map(IpAddr::to_string).collect();
            let report = self.plan.updates.iter().find(|update| update.service() == key);
            let report = match report {
                Some(ServiceUpdate::ReportRefusal(_, why)) => format!(" ({why})"),
                Some(ServiceUpdate::ReportLimits(_, limits)) => match &limits[..] {
                    [ServiceLimit::IgnoredAnnotations(names)] => {
                        format!(" (ignored: {})", names.join(" "))
                    }
                    _ => format!(" ({limits:?})"),
                },
                Some(ServiceUpdate::ReportPod { has_pod, .. }) => format!(" (Pod: {has_pod})"),
                _ => String::new(),
            };
            shown.push(format!("{key}: {}{report}", list.join(" ")));
        }
        shown.join("\n")
    }
}

/// Checks what `kubectl` would show for these Services.
#[track_caller]
fn check(allowed: &str, services: &[(&str, &str, &str)], expected: &[&str]) {
    assert_eq!(TestCluster::new(allowed, services).settle(), expected.join("\n"));
}

#[test]
fn each_address_is_given_once_and_kept() {
    let mut cluster = TestCluster::new("10.0.0.200-10.0.0.202", &[("x/b", "", "")]);
    assert_eq!(cluster.settle(), "x/b: 10.0.0.200");
    cluster.set("x/a", "", "", &[]);
    assert_eq!(cluster.settle(), "x/a: 10.0.0.201\nx/b: 10.0.0.200");
    assert_eq!(cluster.plan.vips.len(), 2);
}

#[test]
fn a_choice_stays_the_same_until_it_is_written() {
    let mut cluster = TestCluster::new("10.0.0.200-10.0.0.202", &[("x/b", "", "")]);
    let first = plan_allocation(&cluster.inventory, &cluster.plan);
    cluster.set("x/a", "", "", &[]);
    let second = plan_allocation(&cluster.inventory, &first);
    assert_eq!(second.assigned["x/b"], first.assigned["x/b"]);
    assert!(second.vips.is_empty(), "no node holds an address before its Service has it");
}

/// Every node plans, but only the choice of one is written.
#[test]
fn what_another_node_has_written_replaces_the_own_choice() {
    let mut cluster =
        TestCluster::new("10.0.0.200-10.0.0.202", &[("x/a", "", ""), ("x/b", "", "")]);
    let own_choice = plan_allocation(&cluster.inventory, &cluster.plan);
    cluster.set("x/a", "", "", &["10.0.0.201"]);
    cluster.set("x/b", "", "", &["10.0.0.200"]);
    let plan = plan_allocation(&cluster.inventory, &own_choice);
    assert_eq!((plan.vips.len(), plan.updates), (2, Vec::new()));
}

#[test]
fn ip_family_policies() {
    let both = |policy| format!(r#"{BOTH}, "ipFamilyPolicy": "{policy}""#);
    let (prefer, require) = (both("PreferDualStack"), both("RequireDualStack"));
    let all = [
        ("x/prefer", &prefer[..], ""),
        ("x/require", &require, ""),
        ("x/single", r#""ipFamilies": ["IPv6"]"#, ""),
    ];
    let no_ipv6 = "(`services` in kube-vip's configuration has no IPv6 addresses: add some)";
    let mut cluster = TestCluster::new("10.0.0.200-10.0.0.209", &all);
    let shown = cluster.settle();
    assert_eq!(shown, format!("x/prefer: 10.0.0.200\nx/require:  {no_ipv6}\nx/single:  {no_ipv6}"));
    // The second family is added without a change of the first.
    cluster.inventory.allowed.extend(kube_vip_config::parse_pools("fd00::8/125").expect("a range"));
    cluster.step();
    assert!(cluster.plan.vips.contains_key(&ip("10.0.0.200")));
    assert_eq!(
        cluster.settle(),
        "x/prefer: 10.0.0.200 fd00::8\nx/require: 10.0.0.201 fd00::9\nx/single: fd00::a"
    );
    // One requested address, and one that is chosen.
    let requested = format!(r#"{prefer}, "loadBalancerIP": "fd00::f""#);
    cluster.edit("x/prefer", &requested, "");
    assert!(cluster.settle().starts_with("x/prefer: fd00::f 10.0.0.200\n"));
}

#[test]
fn a_requested_address_is_given_or_refused_with_the_reason() {
    for (spec, notes, expected) in [
        ("10.0.0.7", "", "10.0.0.7"),
        ("", r#""kube-vip.io/loadbalancerIPs": "10.0.0.8, 10.0.0.8""#, "10.0.0.8"),
        ("10.0.0.7", r#""metallb.universe.tf/loadBalancerIPs": "10.0.0.8""#, "10.0.0.8"),
        ("10.0.0.7", r#""kube-vip.io/loadbalancerIPs": """#, "10.0.0.7"),
        (
            "10.0.0.1",
            "",
            " (10.0.0.1 belongs to a machine, to the control plane or to the whole network)",
        ),
        ("10.9.0.1", "", " (10.9.0.1 is outside of `services` in kube-vip's configuration)"),
        ("vip", "", " (vip is not an IP address)"),
        ("fd00::8", "", " (the Service requests fd00::8, but IPv6 is not in its `ipFamilies`)"),
    ] {
        let spec = format!(r#""loadBalancerIP": "{spec}""#);
        check("10.0.0.0/24", &[("x/a", &spec, notes)], &[&format!("x/a: {expected}")]);
    }
    let dhcp =
        TestCluster::new("10.0.0.0/24", &[("x/a", r#""loadBalancerIP": "0.0.0.0""#, "")]).settle();
    assert!(dhcp.contains("requests an address by DHCP, which kube-vip doesn't support"), "{dhcp}");
}

#[test]
fn two_services_swap_their_addresses() {
    let mut cluster =
        TestCluster::new("10.0.0.200-10.0.0.209", &[("x/a", "", ""), ("x/b", "", "")]);
    cluster.settle();

    cluster.edit("x/a", r#""loadBalancerIP": "10.0.0.201""#, "");
    let why = "(10.0.0.201 is taken: x/b uses port 80/TCP there)";
    assert_eq!(cluster.settle(), format!("x/a:  {why}\nx/b: 10.0.0.201"));
    assert!(cluster.plan.vips.keys().eq([&ip("10.0.0.201")]));

    cluster.edit("x/b", r#""loadBalancerIP": "10.0.0.200""#, "");
    assert_eq!(cluster.settle(), "x/a: 10.0.0.201\nx/b: 10.0.0.200");
    assert_eq!(cluster.plan.vips.len(), 2);
}

#[test]
fn a_refused_service_shows_no_address_that_was_ours() {
    let why = "(10.0.0.7 is outside of `services` in kube-vip's configuration)";
    for (before, after) in
        [("10.0.0.7", ""), ("10.0.0.200", ""), ("10.0.0.8", "10.0.0.8"), ("10.0.0.1", "10.0.0.1")]
    {
        let mut cluster = TestCluster::new("10.0.0.200-10.0.0.209", &[]);
        cluster.inventory.earlier.insert(ip("10.0.0.7"));
        cluster.set("x/a", r#""loadBalancerIP": "10.0.0.7""#, "", &[before]);

        assert_eq!(cluster.settle(), format!("x/a: {after} {why}"));
        assert!(cluster.plan.vips.is_empty(), "{before}");
    }
}

#[test]
fn a_status_that_another_load_balancer_restores_is_left_alone() {
    let request = r#""loadBalancerIP": "10.9.0.7""#;
    let mut cluster = TestCluster::new("10.0.0.200-10.0.0.209", &[]);
    cluster.set("x/a", request, "", &["10.9.0.7"]);
    cluster.inventory.earlier.insert(ip("10.9.0.7"));
    assert!(cluster.settle().starts_with("x/a:  ("));

    cluster.set("x/a", request, "", &["10.9.0.7"]);
    cluster.step();
    assert!(cluster.settle().starts_with("x/a: 10.9.0.7 ("));
}

#[test]
fn the_address_of_an_ignored_service_is_not_given_away() {
    let mut cluster = TestCluster::new("10.0.0.200-10.0.0.209", &[("x/new", "", "")]);
    cluster.set("x/ignored", "", r#""kube-vip.io/ignore": "true""#, &["10.0.0.200"]);

    assert_eq!(cluster.settle(), "x/ignored: 10.0.0.200\nx/new: 10.0.0.201");
}

#[test]
fn a_leftover_ip_mode_is_overwritten() {
    let mut cluster = TestCluster::new("10.0.0.5-10.0.0.9", &[]);
    let json = r#"{"metadata": {"namespace": "x", "name": "a"}, "spec": {"type": "LoadBalancer"},
        "status": {"loadBalancer": {"ingress": [{"ip": "10.0.0.7", "ipMode": "Proxy"}]}}}"#;
    cluster.inventory.services.insert("x/a".into(), serde_json::from_str(json).expect(json));

    assert_eq!(cluster.step(), [ServiceUpdate::SetStatus("x/a".into(), vec![ip("10.0.0.7")])]);
    assert_eq!(cluster.step(), []);
}

#[test]
fn an_address_has_the_ports_of_all_services_that_use_it() {
    let request = r#""kube-vip.io/loadbalancerIPs": "10.0.0.5""#;
    let dns = r#""ports": [{"port": 53, "protocol": "UDP"}, {"port": 53, "protocol": "SCTP"}]"#;
    let external = format!(r#""type": "ClusterIP", "externalIPs": ["10.0.0.5"], {}"#, port(81));
    let other = format!(r#""loadBalancerSourceRanges": [" 10.0.0.0/8", "fd00::/8"], {}"#, port(82));
    let services =
        [("x/a", "", request), ("x/b", dns, request), ("x/c", &external, ""), ("x/d", &other, "")];
    let mut cluster = TestCluster::new("10.0.0.5-10.0.0.6", &services);
    cluster.step();
    cluster.step();

    let ports =
        |vip| Vec::from_iter(cluster.plan.vips[&ip(vip)].ports.iter().map(ToString::to_string));
    assert_eq!(ports("10.0.0.5"), ["6:80", "6:81", "17:53", "132:53"]);
    assert_eq!(ports("10.0.0.6"), ["6:82:10.0.0.0/8"]);
}

#[test]
fn source_ranges_beyond_the_limit_are_left_to_kube_proxy() {
    let ranges = (0..600).map(|n| format!(r#""10.{}.{}.0/24""#, 1 + n / 200, n % 200));
    let ranges = Vec::from_iter(ranges).join(", ");
    let spec = format!(r#""loadBalancerSourceRanges": [{ranges}], {}"#, port(80));
    let mut cluster =
        TestCluster::new("10.0.0.5-10.0.0.6", &[("x/a", &spec, ""), ("x/b", &spec, "")]);
    cluster.step();
    cluster.step();

    let counts = cluster.plan.vips.values().map(|vip| vip.ports.len());
    assert_eq!(Vec::from_iter(counts), [600, 1]);
}

#[test]
fn services_share_an_address_if_their_ports_differ_and_their_owners_agree() {
    let at = |number| format!(r#""loadBalancerIP": "10.0.0.7", {}"#, port(number));
    let (web, ssh) = (at(80), at(22));
    let shared = ["x/web: 10.0.0.7", "y/ssh: 10.0.0.7"];
    let key = r#""metallb.io/allow-shared-ip": "one""#;
    check("10.0.0.0/24", &[("x/web", &web, key), ("y/ssh", &ssh, key)], &shared);
    check(
        "10.0.0.0/24",
        &[("x/web", &web, ""), ("x/z", &ssh, "")],
        &["x/web: 10.0.0.7", "x/z: 10.0.0.7"],
    );
    let why = "x/web in another namespace has it. To share it, give both Services the annotation \
               `kube-vip.io/allow-shared-ip` with the same value";
    let refused = ["x/web: 10.0.0.7", &format!("y/ssh:  (10.0.0.7 is taken: {why})")];
    let other_key = r#""kube-vip.io/allow-shared-ip": "two""#;
    for key_of_ssh in ["", other_key] {
        check("10.0.0.0/24", &[("x/web", &web, key), ("y/ssh", &ssh, key_of_ssh)], &refused);
    }
    // Both namespaces need the administrator's permission.
    for (pools, expected) in [
        (r#"{"data": {"allow-share-global": "true"}}"#, shared),
        (r#"{"data": {"allow-share-x": "True", "allow-share-y": "1"}}"#, shared),
        (r#"{"data": {"allow-share-y": "true"}}"#, refused),
        (r#"{"data": {"allow-share-global": "true", "allow-share-x": "false"}}"#, refused),
    ] {
        let mut cluster =
            TestCluster::new("10.0.0.0/24", &[("x/web", &web, ""), ("y/ssh", &ssh, "")]);
        cluster.inventory.pools = serde_json::from_str(pools).expect("a ConfigMap");
        assert_eq!(cluster.settle(), expected.join("\n"), "{pools}");
        // Neither loses the address if the permission can't be read for a while.
        cluster.inventory.pools = AddressPools::default();
        assert_eq!(cluster.settle(), expected.join("\n"));
    }
    // Services that may share an address do so without requesting it.
    let (http, dns) = (port(80), port(53));
    check(
        "10.0.0.200-10.0.0.209",
        &[("x/a", &http, key), ("x/b", &http, key), ("y/c", &dns, key), ("y/d", &dns, "")],
        &["x/a: 10.0.0.200", "x/b: 10.0.0.201", "y/c: 10.0.0.200", "y/d: 10.0.0.202"],
    );
}

#[test]
fn a_namespace_can_have_a_range_of_its_own() {
    let mut cluster =
        TestCluster::new("10.0.0.0/24", &[("x/a", "", ""), ("y/a", "", ""), ("z/a", "", "")]);
    let pools = r#"{"data": {"range-global": "10.0.0.200-10.0.1.9", "cidr-y": "10.0.0.64/30", "range-z": "10.9.0.0/24"}}"#;
    cluster.inventory.pools = serde_json::from_str(pools).expect("a ConfigMap");
    assert_eq!(cluster.settle(), "x/a: 10.0.0.200\ny/a: 10.0.0.64\nz/a: 10.0.0.0");
    assert_eq!(
        cluster.inventory.pools.ranges_outside(&[cluster.inventory.allowed[0].range]),
        ["range-global: 10.0.0.200-10.0.1.9", "range-z: 10.9.0.0/24"]
    );
}

#[test]
fn services_get_only_as_many_addresses_as_the_nodes_can_hold() {
    let mut cluster = TestCluster::new("10.0.0.8/29", &[("x/a", "", ""), ("x/b", "", "")]);
    cluster.inventory.capacity = 1;
    let refusal = "(the nodes can't hold more than 1 ";
    let result = cluster.settle();
    assert!(result.starts_with("x/a: 10.0.0.8\n") && result.contains(refusal), "{result}");
    cluster.inventory.capacity = 2;
    assert_eq!(cluster.settle(), "x/a: 10.0.0.8\nx/b: 10.0.0.9", "a node was added");
    cluster.inventory.capacity = 0;
    assert_eq!(cluster.settle(), "x/a: 10.0.0.8\nx/b: 10.0.0.9", "they keep what they have");
}

#[test]
fn a_local_service_is_held_where_its_pods_are() {
    let local = |number: u16, app: &str| {
        format!(
            r#""loadBalancerIP": "10.0.0.7", "externalTrafficPolicy": "Local",
               "selector": {{"app": "{app}"}}, {}"#,
            port(number)
        )
    };
    let any = format!(r#""loadBalancerIP": "10.0.0.7", {}"#, port(80));
    let mut cluster = TestCluster::new(
        "10.0.0.0/24",
        &[("x/0", &any, ""), ("x/a", &local(1080, "web"), ""), ("x/b", &local(1443, "web"), "")],
    );
    cluster.set("x/c", &local(1444, "other"), "", &[]);
    let why = "(10.0.0.7 is taken: x/a has other Pods, and both have externalTrafficPolicy: Local)";
    let expected = format!("x/0: 10.0.0.7\nx/a: 10.0.0.7\nx/b: 10.0.0.7\nx/c:  {why}");
    assert_eq!(cluster.settle(), expected);
    assert_eq!(cluster.plan.vips[&ip("10.0.0.7")].obstacle, None);
    cluster.inventory.local_pods = Some(LocalPods::default());
    cluster.settle();
    assert_eq!(cluster.plan.vips[&ip("10.0.0.7")].obstacle, None, "x/0 needs a holder");

    let elsewhere = r#"{"metadata": {"namespace": "x", "labels": {"kubernetes.io/service-name": "a"}},
        "endpoints": [{"nodeName": "n2"}]}"#;
    let event = crate::api::ObjectEvent::Changed(serde_json::from_str(elsewhere).expect("a slice"));
    cluster.inventory.local_pods.get_or_insert_default().handle_event(event, "n1");
    cluster.settle();
    assert_eq!(cluster.plan.vips[&ip("10.0.0.7")].obstacle, Some(Obstacle::NoPodOfOneService));

    cluster.inventory.services.remove("x/c");
    cluster.inventory.has_pod = BTreeMap::from([(ip("10.0.0.7"), false)]);
    assert_eq!(
        cluster.settle(),
        "x/0: 10.0.0.7\nx/a: 10.0.0.7 (Pod: false)\nx/b: 10.0.0.7 (Pod: false)"
    );
}

#[test]
fn a_free_address_is_given_later_than_others() {
    let mut cluster = TestCluster::new("10.0.0.200-10.0.0.203", &[]);
    let since = |secs: u64| LastChoice::FreeSince(Instant::from_nanos(secs));
    cluster.inventory.last_choices = BTreeMap::from([
        (ip("10.0.0.200"), LastChoice::InUse),
        (ip("10.0.0.201"), since(2)),
        (ip("10.0.0.202"), since(1)),
    ]);
    for (n, expected) in [203, 202, 201, 200].into_iter().enumerate() {
        cluster.set(&format!("x/{n}"), "", "", &[]);
        assert!(cluster.settle().ends_with(&expected.to_string()));
    }
    cluster.set("x/4", "", "", &[]);
    let why = "(no IPv4 address is free: extend `services` in kube-vip's configuration, or delete a Service)";
    assert!(cluster.settle().ends_with(why));
    cluster.inventory.services.remove("x/1");
    assert!(cluster.settle().ends_with("x/4: 10.0.0.202"));
}

#[test]
fn a_service_keeps_its_address_if_others_change_the_status() {
    let mut cluster = TestCluster::new("10.0.0.0/24", &[]);
    cluster.set("x/a", "", "", &["10.0.0.201"]);
    cluster.settle();
    for others in [&[][..], &["10.0.0.1"]] {
        cluster.set("x/a", "", "", others);
        assert_eq!(
            cluster.step(),
            [ServiceUpdate::SetStatus("x/a".into(), vec![ip("10.0.0.201")])]
        );
        assert_eq!(Vec::from_iter(cluster.plan.vips.keys()), [&ip("10.0.0.201")]);

        let held = &cluster.plan.vips[&ip("10.0.0.201")];
        assert_eq!(held.obstacle, None);
        assert!(held.spread.is_empty());
    }
    // Another Service has the same address in its status, but didn't have it before.
    cluster.set("x/0", "", "", &["10.0.0.201"]);
    cluster.step();
    assert_eq!(cluster.plan.assigned["x/a"], [ip("10.0.0.201")]);
}

#[test]
fn addresses_from_other_controllers_are_ignored() {
    // ServiceLB of k3s writes the addresses of machines.
    for (spec, notes, status, expected) in [
        ("", "", "10.0.0.1", "10.0.0.200"),
        (r#""loadBalancerClass": "other""#, "", "10.0.0.200", "10.0.0.200"),
        ("", r#""kube-vip.io/ignore": "true""#, "10.0.0.200", "10.0.0.200"),
    ] {
        let mut cluster = TestCluster::new("10.0.0.200-10.0.0.209", &[]);
        cluster.set("x/a", spec, notes, &[status]);
        assert_eq!(cluster.settle(), format!("x/a: {expected}"));
        assert_eq!(cluster.plan.vips.len(), usize::from(notes.is_empty() && spec.is_empty()));
    }
    let deleted = r#"{"metadata": {"namespace": "x", "name": "a", "deletionTimestamp": "2026-12-24T10:00:00Z",
                                   "finalizers": ["service.kubernetes.io/load-balancer-cleanup"]},
                      "spec": {"type": "LoadBalancer"}, "status": {"loadBalancer": {"ingress": [{"ip": "10.0.0.200"}]}}}"#;
    let mut cluster = TestCluster::new("10.0.0.200-10.0.0.209", &[]);
    let deleted = serde_json::from_str(deleted).expect("a Service");
    cluster.inventory.services.insert("x/a".into(), deleted);
    assert_eq!(cluster.step(), [ServiceUpdate::ReportDeletion("x/a".into())]);
    assert!(cluster.plan.vips.is_empty());
    cluster.set("x/a", r#""type": "ClusterIP""#, "", &["10.0.0.200"]);
    assert_eq!(cluster.settle(), "x/a: ");
}

#[test]
fn a_guess_does_not_share_an_address_with_another_namespace() {
    let mut cluster = TestCluster::new("10.0.0.200-10.0.0.209", &[("y/b", &port(443), "")]);
    cluster.plan = plan_allocation(&cluster.inventory, &cluster.plan); // another node writes
    cluster.set("x/a", "", "", &["10.0.0.200"]);
    cluster.step();
    assert_eq!(cluster.plan.assigned["y/b"], [ip("10.0.0.201")]);
}

#[test]
fn only_the_oldest_services_are_served_by_all_nodes_that_know_their_pods() {
    let mut cluster = TestCluster::new("10.0.0.200-10.0.0.250", &[]);
    for n in 0..=MAX_SPREAD_SERVICES {
        let (key, address) = (format!("x/{n}"), format!("10.0.0.{}", 200 + n));
        cluster.set(&key, r#""externalTrafficPolicy": "Local""#, "", &[&address]);
        let service = cluster.inventory.services.get_mut(&key).expect("it was added");
        service.metadata.creation_timestamp = format!("2026-01-01T00:00:{}Z", 59 - n);
    }
    let without_spread = |cluster: &mut TestCluster| {
        cluster.step();
        let addresses = cluster.plan.vips.iter().filter(|(_, a)| a.spread.is_empty());
        addresses.map(|(address, _)| *address).collect::<Vec<_>>()
    };
    assert_eq!(without_spread(&mut cluster).len(), MAX_SPREAD_SERVICES + 1);
    cluster.inventory.local_pods = Some(LocalPods::default());
    assert_eq!(without_spread(&mut cluster), [ip("10.0.0.200")]);
}

#[test]
fn requests_come_first_and_then_the_older_service() {
    let request = r#""kube-vip.io/loadbalancerIPs": "10.0.0.200, fd00::1""#;
    let (old, new) = (format!("{BOTH}, {}", port(443)), format!("{BOTH}, {}", port(8443)));
    let all = [("x/any", "", ""), ("x/new", &new[..], request), ("x/old", &old, request)];
    let mut cluster = TestCluster::new("10.0.0.200-10.0.0.202", &all);
    assert_eq!(cluster.settle(), "x/any: 10.0.0.201\nx/new: 10.0.0.200\nx/old: 10.0.0.200");
    cluster.edit("x/new", &old, request);
    let edited = cluster.inventory.services.get_mut("x/new").expect("it exists");
    edited.metadata.creation_timestamp = "2026".into();
    assert!(cluster.settle().ends_with("uses port 443/TCP there)\nx/old: 10.0.0.200"));
}

#[test]
fn a_service_can_name_a_pool() {
    let pool = |name: &str| format!(r#""metallb.io/address-pool": "{name}""#);
    let (public, lan, typo) = (pool("public"), pool("lan"), pool("pubic"));
    let mut cluster = TestCluster::new(
        "public=10.0.1.8-10.0.1.9 requested, lan=10.0.0.200",
        &[("x/a", "", ""), ("x/b", "", &public), ("x/c", "", ""), ("x/d", "", &typo)],
    );
    let shown = cluster.settle();
    assert!(
        shown.starts_with("x/a: 10.0.0.200\nx/b: 10.0.1.8\nx/c:  (no IPv4 address is free"),
        "{shown}"
    );
    assert!(shown.contains("x/d:  (there is no pool pubic"), "{shown}");
    // Another pool means another address. An unknown one means none.
    cluster.edit("x/a", "", &public);
    cluster.edit("x/b", "", &typo);
    cluster.edit("x/d", r#""loadBalancerIP": "10.0.1.9""#, &lan);
    let shown = cluster.settle();
    assert!(shown.starts_with("x/a: 10.0.1.8\nx/b:  (there is no pool"), "{shown}");
    assert!(
        shown
            .ends_with("x/d:  (the Service requests 10.0.1.9, and a pool that doesn't contain it)"),
        "{shown}"
    );
}

#[test]
fn a_service_keeps_an_address_that_a_node_reports() {
    let mut cluster = TestCluster::new("10.0.0.200-10.0.0.202", &[("x/a", "", "")]);
    cluster.settle();
    cluster.step();
    cluster.inventory.taken.insert(ip("10.0.0.200"));
    assert_eq!(cluster.settle(), "x/a: 10.0.0.200");
    // After a restart, only the order in the Node tells them from the machine's own.
    cluster.plan = AllocationPlan::default();
    cluster.inventory.taken.clear();
    cluster.inventory.reported = ["10.0.0.200", "10.0.0.201"].map(ip).into();
    cluster.set("x/b", "", "", &[]);
    assert_eq!(cluster.settle(), "x/a: 10.0.0.200\nx/b: 10.0.0.202");
}

#[test]
fn annotations_without_an_effect_are_reported() {
    let notes =
        r#""kube-vip.io/egress": "true", "kube-vip.io/vipHost": "n1", "example.com/x": "y""#;
    check("10.0.0.200", &[("x/a", "", notes)], &["x/a: 10.0.0.200 (ignored: kube-vip.io/egress)"]);
}

#[test]
fn a_service_with_sticky_clients_is_served_by_one_node() {
    let local = r#""externalTrafficPolicy": "Local""#;
    let sticky = format!(r#"{local}, "sessionAffinity": "ClientIP""#);
    let count_ports = |spec| service("x/a", spec, "", &[]).spread_ports().count();
    assert_eq!([local, &sticky].map(count_ports), [1, 0]);
}

#[test]
fn beside_another_load_balancer_only_its_own_class_is_served() {
    let ours = r#""loadBalancerClass": "mine""#;
    let mut cluster =
        TestCluster::new("10.0.0.200-10.0.0.209", &[("x/new", "", ""), ("x/ours", ours, "")]);
    cluster.inventory.classes = ServiceClasses::parse("mine").expect("a class");
    cluster.set("x/theirs", "", "", &["10.0.0.200"]);

    assert_eq!(cluster.settle(), "x/new: \nx/ours: 10.0.0.201\nx/theirs: 10.0.0.200");
    assert!(cluster.plan.vips.keys().eq([&ip("10.0.0.201")]));
}

#[test]
fn an_owner_is_told_if_the_vip_does_not_follow_the_pods() {
    let local = r#""externalTrafficPolicy": "Local""#;
    let mut cluster = TestCluster::new("10.0.0.200", &[("x/a", local, "")]);
    assert_eq!(cluster.settle(), "x/a: 10.0.0.200");

    cluster.inventory.has_one_holder = true;
    assert_eq!(cluster.settle(), "x/a: 10.0.0.200 ([HolderIgnoresPods])");
}

#[test]
fn without_a_range_of_its_own_no_status_is_emptied() {
    let mut cluster = TestCluster::new("10.0.0.0/24 requested", &[]);
    cluster.set("x/a", "", r#""metallb.io/address-pool": "home""#, &["10.0.0.230"]);
    cluster.set("x/b", r#""loadBalancerIP": "10.9.0.7""#, "", &["10.9.0.7"]);
    cluster.inventory.earlier.insert(ip("10.9.0.7"));

    let shown = cluster.settle();

    assert!(shown.contains("x/a: 10.0.0.230 (") && shown.contains("x/b: 10.9.0.7 ("), "{shown}");
}

#[test]
fn a_status_that_is_left_alone_stays_whole() {
    let mut cluster = TestCluster::new("10.0.0.0/24 requested", &[]);
    cluster.set("x/dual", r#""ipFamilies": ["IPv4", "IPv6"]"#, "", &["10.0.0.230", "2001:db8::5"]);

    let shown = cluster.settle();

    assert_eq!(cluster.inventory.services["x/dual"].status_addresses().len(), 2, "{shown}");
}

/// k3s's servicelb writes the addresses of the nodes into each status.
#[test]
fn a_node_address_that_a_refused_service_shows_is_not_shared() {
    let shares = r#""metallb.universe.tf/allow-shared-ip": "dns""#;
    let mut cluster = TestCluster::new("10.0.0.0/24 requested", &[]);
    cluster.set("x/a", "", shares, &["10.0.0.1"]);
    cluster.set("x/b", &port(53), shares, &["10.0.0.1"]);
    cluster.set("x/c", &port(54), shares, &[]);

    let shown = cluster.settle();

    assert!(cluster.plan.vips.is_empty(), "{shown}");
    assert!(shown.contains("x/a: 10.0.0.1 (") && shown.contains("x/b: 10.0.0.1 ("), "{shown}");
    assert!(shown.contains("x/c:  ("), "{shown}");
}

#[test]
fn the_address_of_a_deleted_node_in_a_list_of_nodes_is_not_kept() {
    let mut cluster = TestCluster::new("10.0.0.0/24 requested", &[]);
    cluster.set("x/a", "", "", &["10.0.0.1", "10.0.0.3"]);

    let shown = cluster.settle();

    assert!(cluster.plan.vips.is_empty(), "{shown}");
    assert!(shown.starts_with("x/a: 10.0.0.1 10.0.0.3 ("), "{shown}");
}

#[test]
fn a_request_for_what_a_refused_service_shows_is_checked() {
    for address in ["10.0.0.1", "10.9.0.7"] {
        let request = format!(r#""loadBalancerIP": "{address}""#);
        let mut cluster = TestCluster::new("10.0.0.200-10.0.0.209", &[]);
        cluster.set("x/a", &request, "", &[address]);
        cluster.set("x/b", &format!("{request}, {}", port(53)), "", &[address]);

        let shown = cluster.settle();

        assert!(cluster.plan.vips.is_empty(), "{shown}");
        assert!(shown.contains(&format!("x/b: {address} (")), "{shown}");
    }
}

#[test]
fn a_service_whose_endpoints_name_no_node_is_served_by_its_holder() {
    let mut cluster =
        TestCluster::new("10.0.0.200", &[("x/a", r#""externalTrafficPolicy": "Local""#, "")]);
    let slice = r#"{"metadata": {"namespace": "x", "labels": {"kubernetes.io/service-name": "a"}},
        "endpoints": [{}]}"#;
    let event = crate::api::ObjectEvent::Changed(serde_json::from_str(slice).expect("a slice"));
    cluster.inventory.local_pods.get_or_insert_default().handle_event(event, "n1");

    cluster.settle();

    let vip = &cluster.plan.vips[&ip("10.0.0.200")];
    assert!(vip.obstacle.is_none() && vip.spread.is_empty(), "{vip:?}");
}

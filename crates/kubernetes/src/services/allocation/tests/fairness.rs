use super::super::ports::{ASSURED_PORTS, MAX_EXTERNAL_PORTS, MAX_FURTHER_PORTS, MAX_VIP_PORTS};
use super::*;
use fastrand::Rng;

fn ports(numbers: impl IntoIterator<Item = usize>) -> String {
    let list = numbers.into_iter().map(|port| format!(r#"{{"port": {port}, "protocol": "TCP"}}"#));
    format!(r#""ports": [{}]"#, Vec::from_iter(list).join(","))
}

fn request(addresses: &str) -> String {
    format!(r#""kube-vip.io/loadbalancerIPs": "{addresses}""#)
}

impl TestCluster {
    /// Adds a Service that is newer than all others, and plans until nothing changes.
    fn add(&mut self, key: &str, spec: &str, notes: &str) -> String {
        self.set(key, spec, notes, &[]);
        let created_at = format!("{:04}", self.inventory.services.len());
        let service = self.inventory.services.get_mut(key).expect("it was added");
        service.metadata.creation_timestamp = created_at;
        self.settle()
    }

    fn count_ports(&self) -> Vec<usize> {
        self.plan.vips.values().map(|vip| vip.ports.len()).collect()
    }
}

#[test]
fn a_service_that_kube_proxy_skips_opens_no_port() {
    let mut cluster = TestCluster::new("10.0.0.5", &[("x/a", "", "")]);
    for kind in [r#""type": "ClusterIP", "clusterIP": "None""#, r#""type": "ExternalName""#] {
        cluster.add("y/b", &format!(r#"{kind}, "externalIPs": ["10.0.0.5"], {}"#, port(81)), "");
        assert_eq!(cluster.count_ports(), [1], "{kind}");
    }
}

#[test]
fn ports_beyond_the_limits_stay_closed_and_their_owners_are_told() {
    let mut cluster = TestCluster::new("10.0.0.200-10.0.0.250", &[]);
    let full_count = MAX_FURTHER_PORTS / (MAX_VIP_PORTS - ASSURED_PORTS);
    for number in 0..full_count + 2 {
        let shown = cluster.add(&format!("x/{}", 99 - number), &ports(1..=MAX_VIP_PORTS + 1), "");
        assert_eq!(shown.matches("TooManyPorts").count(), number + 1);
    }
    let counts = cluster.count_ports();
    assert_eq!(counts[..full_count], vec![MAX_VIP_PORTS; full_count]);
    assert_eq!(counts.iter().sum::<usize>(), MAX_FURTHER_PORTS + ASSURED_PORTS * counts.len());
    assert_eq!(counts.last(), Some(&ASSURED_PORTS));

    let external = r#""type": "ClusterIP", "externalIPs": ["10.0.0.200", "10.0.0.201"]"#;
    let shown = cluster.add("a/b", &format!("{external}, {}", ports(9000..9600)), "");
    assert!(shown.starts_with("a/b:  ([TooManyExternalPorts])"), "{shown}");
    let added = cluster.count_ports().iter().sum::<usize>() - counts.iter().sum::<usize>();
    assert_eq!(added, MAX_EXTERNAL_PORTS);
}

#[test]
fn a_service_gets_one_address_of_each_version_from_a_range_and_keeps_more() {
    let ranges = "10.0.0.5-10.0.0.9, fd00::5-fd00::9, 10.0.1.0/24 requested";
    let mut cluster = TestCluster::new(ranges, &[]);
    let refusal = Refusal::SeveralOfFamily(IpFamily::V4);
    assert_eq!(cluster.add("x/a", "", &request("10.0.0.5,10.0.0.6")), format!("x/a:  ({refusal})"));

    let allowed = "10.0.0.5,fd00::5,10.0.1.1,10.0.1.2";
    assert_eq!(
        cluster.add("x/a", BOTH, &request(allowed)),
        format!("x/a: {}", allowed.replace(',', " "))
    );

    cluster.set("x/a", "", &request("10.0.0.5,10.0.0.6"), &["10.0.0.5", "10.0.0.6"]);
    assert_eq!(cluster.settle(), "x/a: 10.0.0.5 10.0.0.6");
    cluster.edit("x/a", "", &request("10.0.0.5,10.0.0.6,10.0.0.7"));
    assert_eq!(cluster.settle(), format!("x/a: 10.0.0.5 10.0.0.6 ({refusal})"));

    let many = Vec::from_iter((1..=MAX_REQUESTED_VIPS + 1).map(|host| format!("10.0.1.{host}")));
    let shown = cluster.add("x/b", "", &request(&many.join(",")));
    assert!(shown.ends_with(&format!("x/b:  ({})", Refusal::TooManyRequests)), "{shown}");
}

/// Returns the spec and the annotations of a Service that may ask for anything.
fn make_random_service(random: &mut Rng) -> (String, String) {
    let pick_addresses = |random: &mut Rng| {
        let count = [1, 1, 2, 20][random.usize(..4)];
        Vec::from_iter((0..count).map(|_| format!("10.0.0.{}", random.u8(200..220))))
    };

    let first_port = [80, 81, 1000][random.usize(..3)];
    let port_count = [1, 1, 1, 3, 400, 5000][random.usize(..6)];
    let mut spec = vec![ports(first_port..first_port + port_count)];
    match random.u8(..6) {
        0 => spec.push(r#""type": "ClusterIP""#.to_owned()),
        1 => spec.push(r#""type": "ClusterIP", "clusterIP": "None""#.to_owned()),
        _ => {}
    }
    if random.u8(..3) == 0 {
        spec.push(format!(r#""externalIPs": {:?}"#, pick_addresses(random)));
    }
    if random.bool() {
        let count = [1, 2, 300, 999][random.usize(..4)];
        let ranges = (0..count).map(|number| format!("10.{}.{}.0/24", number / 200, number % 200));
        spec.push(format!(r#""loadBalancerSourceRanges": {:?}"#, Vec::from_iter(ranges)));
    }

    let notes = match random.u8(..4) {
        0 => request(&pick_addresses(random).join(",")),
        1 => r#""kube-vip.io/allow-shared-ip": "key""#.to_owned(),
        _ => String::new(),
    };
    (spec.join(","), notes)
}

#[test]
fn no_new_service_takes_an_address_a_port_or_a_rule_from_an_older_one() {
    for seed in 0..30 {
        let mut random = Rng::with_seed(seed);
        let mut cluster = TestCluster::new("10.0.0.200-10.0.0.219", &[]);

        for number in 0..8 {
            let assigned_before = cluster.plan.assigned.clone();
            let vips_before = cluster.plan.vips.clone();
            let key = format!("{}/{}-{number}", random.char('x'..='y'), random.lowercase());
            let (spec, notes) = make_random_service(&mut random);
            cluster.add(&key, &spec, &notes);

            for (key, addresses) in
                assigned_before.iter().filter(|(_, addresses)| !addresses.is_empty())
            {
                assert_eq!(&cluster.plan.assigned[key], addresses, "seed {seed}");
            }
            for (vip, before) in vips_before {
                // A further entry for the same port would admit strangers.
                let numbers = BTreeSet::from_iter(before.ports.iter().map(|open| open.port));
                let mut after = cluster.plan.vips[&vip].ports.clone();
                after.retain(|open| numbers.contains(&open.port));
                assert!(after == before.ports, "seed {seed}: {key} has changed the ports of {vip}");
            }
            assert!(cluster.plan.assigned_to(&key).count() <= 1, "seed {seed}");
        }
    }
}

#[test]
fn a_service_loses_the_vip_of_another_installation() {
    let mut cluster = TestCluster::new("10.0.0.5-10.0.0.8", &[]);
    cluster.add("x/a", "", "");
    assert_eq!(cluster.add("x/b", "", &request("10.0.0.6")), "x/a: 10.0.0.5\nx/b: 10.0.0.6");

    cluster.inventory.other_vips = ["10.0.0.5", "10.0.0.6", "10.0.0.7"].map(ip).into();
    cluster.step();
    assert!(cluster.plan.vips.is_empty(), "no node waits for the new status");
    let refusal = Refusal::Reserved(ip("10.0.0.6"));
    assert_eq!(cluster.settle(), format!("x/a: 10.0.0.8\nx/b:  ({refusal})"));
}

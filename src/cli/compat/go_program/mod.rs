//! Runs with the arguments and environment variables of the Go program of the same name, so that
//! its Pods work if only the image is replaced.
//!
//! They are translated into flags of `start`. [`SETTINGS`] lists them all, for this module, the log
//! and `docs/from-go-kube-vip.md`.

use crate::cli::Failure;
use crate::cli::args::format_flag;
use crate::cli::flags::split_value;
use kube_vip_config::{
    DEFAULT_CLASS, DEFAULT_LEASE_NAME, DEFAULT_NAMESPACE, DEFAULT_SERVICES_LEASE_NAME,
    LEASE_PER_SERVICE, NO_CLASS,
};
use std::collections::BTreeMap;

#[cfg(feature = "kubernetes")]
pub(super) mod manager;

/// Each API server listens on this port, unless `port` says something else.
const API_PORT: &str = "6443";
/// How Go spells the two values of a switch (`strconv.ParseBool`).
const TRUE_WORDS: [&str; 6] = ["true", "True", "TRUE", "t", "T", "1"];
const FALSE_WORDS: [&str; 6] = ["false", "False", "FALSE", "f", "F", "0"];

/// What happens to a setting of the Go program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Treatment {
    /// [`translate`] uses it.
    Translated,
    /// Nothing is missing without it.
    NotNeeded,
    /// Something is missing without it. The log says what.
    Missing,
    /// Without it, the Pod would do harm or nothing useful. So it doesn't start.
    Refused,
}
use Treatment::{Missing, NotNeeded, Refused, Translated};

/// The settings of the Go program: each environment variable, after `=` the flag for the same
/// setting if there is one, and what this program does instead.
#[rustfmt::skip]
const SETTINGS: &[(&str, Treatment, &str)] = &[
    ("address=address vip_address=vip cp_enable=controlplane", Translated, "`vip`. It has to be an IP address, not a name"),
    ("vip_interface=interface vip_servicesinterface=serviceInterface", Translated, "`interface`. If they differ, each address gets the interface that is in its network"),
    ("port=port", Translated, "`healthCheck: kube-apiserver`. The VIP leaves a node whose API server fails"),
    ("svc_enable=services", Translated, "`services: requested`. You can replace `true` by a range of addresses, e.g. `192.168.0.200-192.168.0.250`"),
    ("vip_nodename=nodeName", Translated, "the environment variable `NODE_NAME`"),
    ("k8s_config_file=k8sConfigPath", Translated, "`kubeconfig`"),
    ("lb_enable=enableLoadBalancer lb_port=lbPort", Translated, "`loadBalancers`, if `lb_port` differs from `port`. All connections go to the API server of the node that has the VIP"),
    ("prometheus_server=prometheusHTTPServer", Translated, "`statusPage`, with the path `/metrics`. The metrics have other names"),
    ("vip_arp=arp vip_ndp vip_arpRate", NotNeeded, "always on"),
    ("vip_subnet=vipSubnet vip_cidr=cidr vip_skipdad vip_interfaceloglobal=loInterfaceGlobalScope lb_fwdmethod=lbForwardingMethod", NotNeeded, "not needed"),
    ("vip_leaseduration=leaseDuration", Translated, "`lease`: the least duration of the Lease, from 5 s to 60 s"),
    ("vip_leaderelection=leaderElection vip_renewdeadline=leaseRenewDuration vip_retryperiod=leaseRetry vip_leaseannotations", NotNeeded, "not needed: the holder renews its Lease every second"),
    ("vip_leasename=leaseName svc_leasename=servicesLeaseName cp_namespace=namespace", Translated, "`leaseName` and `servicesLeaseName`"),
    ("svc_election=servicesElection per_service_election_on_demand=perServiceElectionOnDemand", Missing, "one node holds the VIPs of all Services, so `externalTrafficPolicy: Local` only works for Pods on that node. With this program's manifest, each VIP follows its Pods"),
    ("lb_class_only=lbClassOnly lb_class_name=lbClassName lb_class_legacy_handling=lbClassNameLegacyHandling", Translated, "`loadBalancerClass`"),
    ("cp_detect=autodetectcp kubernetes_addr", NotNeeded, "not needed: a node asks its own API server first"),
    ("vip_allow_interface_not_up=allowInterfaceNotUp vip_loseleadership=loseLeadership vip_loseleadership_timeout_seconds=loseLeadershiptTimeoutSeconds", NotNeeded, "not needed: a node that the others can't reach loses its VIPs"),
    ("vip_loglevel=log", NotNeeded, "the flag `--log` of `start`"),
    ("enable_endpoints=enableEndpoints dns_mode=dnsMode dhcp_mode=dhcpMode dhcp_backoff_attempts=dhcpBackoffAttempts debounce_time=debounceTime instance_name=instanceName iptables_backend backend_health_check_interval vip_singlenode vip_startleader=startAsLeader", NotNeeded, "not needed"),
    ("enable_service_security=onlyAllowTrafficServicePorts", Missing, "other ports of these addresses are not blocked. Use a firewall"),
    ("vip_preserve_on_leadership_loss=preserveVipOnLeadershipLoss", Missing, "a node always removes a VIP that it has lost"),
    ("svc_namespace", Missing, "Services of all namespaces get addresses"),
    ("disable_service_updates=disableServiceUpdates", Missing, "addresses are always written to the status of Services"),
    ("enable_node_labeling=enableNodeLabeling", Missing, "nodes get no label. `kube-vip status` shows where each VIP is"),
    ("egress_podcidr egress_servicecidr egress_withnftables=egressWithNftables egress_enableinternalsnat egress_clean", Missing, "connections from Pods keep the address of their node, also with the annotation `kube-vip.io/egress`"),
    ("mirror_dest_interface=mirrorDestInterface", Missing, "traffic is not mirrored"),
    ("enable_upnp", Missing, "no ports are opened on the router"),
    ("health_check_port=healthCheckPort", Missing, "nothing listens on this port. Remove `livenessProbe` from the Pod, or Kubernetes restarts it again and again"),
    ("bgp_enable=bgp vip_routingtable=table vip_wireguard=wireguard", Refused, "there is no BGP, WireGuard or routing table mode, only ARP and NDP. If all nodes are in one network, remove this variable and set `vip_arp` to `true`; otherwise, announce the address with a routing daemon, as docs/recipes.md shows"),
    ("vip_ddns=ddns", Refused, "addresses from DHCP are not supported. Set `address` to an unused address of the nodes' network"),
    ("config_file=config-file", Refused, "this program can't read that file. Use environment variables, or `kube-vip sample config`"),
];

/// Flags for the Go program's manifests. Those of this program are always like that.
const MANIFEST_FLAGS: [&str; 4] = ["--inCluster", "--taint", "--role", "--rolebinding"];

/// Values of the Go program's environment variables.
type GoValues = BTreeMap<&'static str, String>;

/// Returns all settings, each with its flag, which may be empty.
fn settings() -> impl Iterator<Item = (&'static str, &'static str, Treatment, &'static str)> {
    SETTINGS.iter().flat_map(|(names, treatment, text)| {
        names.split(' ').map(|name| {
            let (variable, flag) = name.split_once('=').unwrap_or((name, ""));
            (variable, flag, *treatment, *text)
        })
    })
}

/// Splits arguments into the Go program's settings, and flags of this program. A flag without a
/// value is `true`.
fn parse_flags(args: &[String]) -> (GoValues, Vec<String>) {
    let (mut values, mut other_args, mut rest) = (GoValues::new(), Vec::new(), args.iter());
    while let Some(arg) = rest.next() {
        let (name, value) = split_value(arg);
        let name = name.strip_prefix("--").unwrap_or_default();
        let known =
            settings().find(|(_, flag, ..)| !flag.is_empty() && flag.eq_ignore_ascii_case(name));
        let Some((variable, ..)) = known else {
            other_args.push(arg.clone());
            continue;
        };
        let has_value = |next: &&String| !next.starts_with("--");
        let next = rest.as_slice().first().filter(|next| value.is_none() && has_value(next));
        if next.is_some() {
            rest.next();
        }
        let value = value.or(next.map(String::as_str)).unwrap_or("true");
        values.insert(variable, value.to_owned());
    }
    (values, other_args)
}

fn get<'a>(values: &'a GoValues, variable: &str) -> Option<&'a str> {
    values.get(variable).map(String::as_str).filter(|text| !text.is_empty())
}

fn is_true(values: &GoValues, variable: &str) -> bool {
    get(values, variable).is_some_and(|text| TRUE_WORDS.contains(&text))
}

/// Returns `loadBalancerClass`, unless it is the default.
fn translate_classes(values: &GoValues) -> Option<String> {
    let class = get(values, "lb_class_name").unwrap_or(DEFAULT_CLASS);
    let is_strict =
        get(values, "lb_class_legacy_handling").is_some_and(|text| FALSE_WORDS.contains(&text));
    if is_strict || is_true(values, "lb_class_only") {
        return Some(class.to_owned());
    }
    (class != DEFAULT_CLASS).then(|| format!("{class},{NO_CLASS}"))
}

/// Where the Go program runs, or would run.
#[derive(Clone, Copy, Default)]
struct Surroundings<'a> {
    /// That of its service account. A static Pod has none.
    pod_namespace: Option<&'a str>,
    /// Other Pods of the same manifest may still run the Go program.
    is_switching: bool,
}

/// Returns the flags for `leaseName` and `servicesLeaseName`, unless they are the defaults.
///
/// The Go program has its Leases in the namespace of its Pod, or else in `cp_namespace`. But until February
/// 2026, the control plane's was always in `cp_namespace`. If these differ, this program uses one and
/// waits for the other.
fn translate_leases(values: &GoValues, surroundings: Surroundings) -> Vec<String> {
    let cp_namespace = get(values, "cp_namespace");
    let earlier_namespace = cp_namespace.unwrap_or(DEFAULT_NAMESPACE);
    let namespace = surroundings.pod_namespace.unwrap_or(earlier_namespace);

    let name = get(values, "vip_leasename").unwrap_or(DEFAULT_LEASE_NAME);
    let mut for_vip = vec![qualify(name, namespace), qualify(name, earlier_namespace)];
    if cp_namespace.is_some() {
        for_vip.reverse();
    }
    if for_vip[0] == for_vip[1] || !has_vip(values) {
        for_vip.truncate(1);
    }

    let mut for_services = vec![qualify(&name_services_lease(values), namespace)];
    let elects_per_service =
        is_true(values, "svc_election") || is_true(values, "per_service_election_on_demand");
    if elects_per_service && surroundings.is_switching {
        for_services.push(LEASE_PER_SERVICE.to_owned());
    }

    let mut flags = Vec::new();
    if for_vip != [DEFAULT_LEASE_NAME] {
        flags.push(format_flag("leaseName", &for_vip.join(",")));
    }
    if for_services != [DEFAULT_SERVICES_LEASE_NAME] {
        flags.push(format_flag("servicesLeaseName", &for_services.join(",")));
    }
    flags
}

/// With `svc_election`, the Go program doesn't use this Lease. So two installations for different classes
/// may both have left the default name in their manifests.
fn name_services_lease(values: &GoValues) -> String {
    let name = get(values, "svc_leasename").unwrap_or(DEFAULT_SERVICES_LEASE_NAME);
    let class = get(values, "lb_class_name").unwrap_or(DEFAULT_CLASS);
    if !is_true(values, "svc_election")
        || name != DEFAULT_SERVICES_LEASE_NAME
        || class == DEFAULT_CLASS
    {
        return name.to_owned();
    }
    format!("{name}-{}", class.to_ascii_lowercase().replace(['/', '_', '.'], "-"))
}

/// Returns the name of a Lease as this program's keys need it.
fn qualify(name: &str, namespace: &str) -> String {
    if name.contains('/') || namespace == DEFAULT_NAMESPACE {
        return name.to_owned();
    }
    format!("{namespace}/{name}")
}

fn has_vip(values: &GoValues) -> bool {
    is_true(values, "cp_enable") || !is_true(values, "svc_enable")
}

/// Returns the flags of `start` that mean the same as these settings.
///
/// # Errors
/// Why this program can't replace the Go program here.
fn translate(values: &GoValues, surroundings: Surroundings) -> Result<Vec<String>, Failure> {
    let get = |variable| get(values, variable);
    let is_true = |variable| is_true(values, variable);
    for (variable, _, treatment, text) in settings() {
        if treatment == Refused
            && let Some(value) = get(variable).filter(|value| !FALSE_WORDS.contains(value))
        {
            return Err(format!("{variable}={value}: {text}").into());
        }
    }
    let mut flags = Vec::new();
    let mut add = |key: &str, value: &str| flags.push(format_flag(key, value));
    let api_port = get("port").unwrap_or(API_PORT);
    let has_vip = has_vip(values);
    if let Some(address) = get("address").or(get("vip_address")).filter(|_| has_vip) {
        add("vip", address);
        let port = if api_port == API_PORT { "" } else { &format!(":{api_port}") };
        add("healthCheck", &format!("kube-apiserver{port}"));
    }
    match (get("vip_interface"), get("vip_servicesinterface").filter(|name| *name != "auto")) {
        (Some(vip), Some(services)) if vip != services && has_vip => {}
        (vip, services) => {
            if let Some(interface) = services.or(vip) {
                add("interface", interface);
            }
        }
    }
    if let Some(services) = get("svc_enable").filter(|text| !FALSE_WORDS.contains(text)) {
        add("services", if is_true("svc_enable") { "requested" } else { services });
    }
    if let Some(port) = get("lb_port").filter(|port| is_true("lb_enable") && *port != api_port) {
        add("loadBalancers.listen", &format!("vip:{port}"));
        add("loadBalancers.backends", &format!("127.0.0.1:{api_port}"));
    }
    if let Some(seconds) = get("vip_leaseduration").filter(|text| *text != "0") {
        let seconds = seconds.parse().map_or(seconds.to_owned(), |n: u32| n.min(60).to_string());
        add("lease", &format!("{seconds}s"));
    }
    if let Some(address) = get("prometheus_server") {
        add("statusPage", address.trim_start_matches(':'));
    }
    if let Some(classes) = translate_classes(values) {
        add("loadBalancerClass", &classes);
    }
    flags.extend(translate_leases(values, surroundings));
    Ok(flags)
}

/// Translates the arguments of `kubeadm init`, `manifest pod` and similar commands, without these
/// words, into those of `sample manifest`.
///
/// # Errors
/// As in [`translate`].
pub(super) fn translate_manifest_args(args: &[String]) -> Result<Vec<String>, Failure> {
    let (values, mut other_args) = parse_flags(args);
    other_args.retain(|arg| !MANIFEST_FLAGS.contains(&arg.trim_end_matches("=true")));
    let kubeconfig = values.get("k8s_config_file").map(|path| format!("--kubeconfig={path}"));
    Ok(translate(&values, Surroundings::default())?
        .into_iter()
        .chain(kubeconfig)
        .chain(other_args)
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fmt::Write as _;
    use std::path::Path;

    fn translate_words(line: &str) -> Result<String, String> {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        translate_manifest_args(&args)
            .map(|flags| flags.join(" "))
            .map_err(|failure| failure.to_string())
    }

    #[test]
    fn settings_of_the_go_program_become_flags_of_start() {
        for (line, expected) in [
            (
                "--interface eth0 --address 10.0.0.9 --controlplane --services --arp --leaderElection",
                "--vip=10.0.0.9 --health-check=kube-apiserver --interface=eth0 --services=requested",
            ),
            (
                "--vip 10.0.0.9 --interface=eth0 --services 10.0.0.20-10.0.0.30 --image x",
                "--vip=10.0.0.9 --health-check=kube-apiserver --interface=eth0 --services=10.0.0.20-10.0.0.30 --image x",
            ),
            (
                "--address 10.0.0.9 --cidr 32 --bgp=False --services=0",
                "--vip=10.0.0.9 --health-check=kube-apiserver",
            ),
            ("--leaseName second", "--set=leaseName=second"),
            ("--lbClassOnly", "--set=loadBalancerClass=kube-vip.io/kube-vip-class"),
            ("--lbClassName mine", "--set=loadBalancerClass=mine,none"),
            (
                "--lbClassName mine --lbClassNameLegacyHandling=false",
                "--set=loadBalancerClass=mine",
            ),
            // Without the control plane, its address isn't used.
            ("--services --address 10.0.0.9 --inCluster --taint", "--services=requested"),
            (
                "--address ::9 --port 16443 --interface eth0 --serviceInterface eth1",
                "--vip=::9 --health-check=kube-apiserver:16443",
            ),
            (
                "--controlplane --enableLoadBalancer --lbPort 8443 --prometheusHTTPServer :2112",
                "--set=loadBalancers.listen=vip:8443 --set=loadBalancers.backends=127.0.0.1:6443 --set=statusPage=2112",
            ),
            (
                "--enableLoadBalancer --lbPort 6443 --namespace kube-system --leaseName=plndr-cp-lock",
                "",
            ),
        ] {
            assert_eq!(translate_words(line).as_deref(), Ok(expected), "{line}");
        }
    }

    #[test]
    fn a_pod_respects_each_lease_that_any_version_of_the_go_program_would_use() {
        for (namespace, variables, expected) in [
            ("kube-system", "", "leaseName=a servicesLeaseName=b"),
            ("kube-system", "svc_election=true", "leaseName=a servicesLeaseName=b,kubevip-*"),
            ("kube-system", "cp_namespace=x", "leaseName=x/a,a servicesLeaseName=b"),
            ("x", "cp_namespace=x", "leaseName=x/a servicesLeaseName=x/b"),
            ("x", "", "leaseName=x/a,a servicesLeaseName=x/b"),
            ("x", "svc_enable=true", "leaseName=x/a servicesLeaseName=x/b"),
            ("x", "vip_leasename=y/a", "leaseName=y/a servicesLeaseName=x/b"),
        ] {
            let mut values =
                GoValues::from([("vip_leasename", "a".into()), ("svc_leasename", "b".into())]);
            if let Some((name, value)) = variables.split_once('=') {
                values.insert(name, value.to_owned());
            }

            let surroundings = Surroundings { pod_namespace: Some(namespace), is_switching: true };
            let flags = translate_leases(&values, surroundings).join(" ");
            assert_eq!(flags.replace("--set=", ""), expected, "{namespace}: {variables}");
        }
    }

    #[test]
    fn each_class_has_its_own_lease_if_the_go_program_had_one_per_service() {
        let mut values = GoValues::from([("lb_class_name", "x.io/Two".into())]);
        assert_eq!(name_services_lease(&values), "plndr-svcs-lock");

        values.insert("svc_election", "true".into());
        assert_eq!(name_services_lease(&values), "plndr-svcs-lock-x-io-two");
    }

    #[test]
    fn modes_without_arp_are_refused() {
        for (line, expected) in [
            ("--address 10.0.0.9 --bgp --localAS 65000", "bgp_enable=true: there is no BGP"),
            ("--ddns", "vip_ddns=true: addresses from DHCP"),
        ] {
            let reason = translate_words(line).expect_err(line);
            assert!(reason.starts_with(expected), "{line}: {reason}");
        }
    }

    /// `BLESS=1` writes the table of the page.
    #[test]
    fn the_documentation_lists_all_variables() {
        const HEADER: &str = "| variable | in this program |\n|---|---|\n";
        let table = SETTINGS.iter().fold(String::new(), |mut table, (names, _, text)| {
            let variables = names.split(' ').map(|name| name.split('=').next().unwrap_or(name));
            let variables: Vec<String> = variables.map(|name| format!("`{name}`")).collect();
            let _ = writeln!(table, "| {} | {text} |", variables.join(", "));
            table
        });
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/from-go-kube-vip.md");
        let text = std::fs::read_to_string(&page).expect("the page");
        let (before, rest) = text.split_once(HEADER).expect("the page has the table");
        let end = rest.find("\n\n").map_or(0, |end| end + 1);
        let (found, after) = rest.split_at(end);
        if std::env::var_os("BLESS").is_some() {
            let wanted = format!("{before}{HEADER}{table}{after}");
            std::fs::write(&page, wanted).expect("the page can be written");
        } else {
            assert_eq!(found, table, "run BLESS=1 cargo test documentation");
        }
    }
}

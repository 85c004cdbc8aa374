//! Runs with the arguments and environment variables of the Go program of the same name, so that
//! its Pods work if only the image is replaced.
//!
//! They are translated into flags of `start`. [`SETTINGS`] lists them all, for this module, the log
//! and `docs/from-go-kube-vip.md`.

use crate::cli::Failure;
use crate::cli::args::format_flag;
use crate::cli::flags::split_value;
use std::collections::BTreeMap;

#[cfg(feature = "kubernetes")]
pub(super) mod manager;

/// Each API server listens on this port, unless `port` says something else.
const API_PORT: &str = "6443";
/// Values that the Go program writes into each manifest, and that change nothing.
const DEFAULT_VALUES: [&str; 10] = [
    "false",
    "False",
    "FALSE",
    "f",
    "F",
    "0",
    "kube-system",
    "plndr-cp-lock",
    "plndr-svcs-lock",
    "kube-vip.io/kube-vip-class",
];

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
    ("svc_election=servicesElection svc_leasename=servicesLeaseName per_service_election_on_demand=perServiceElectionOnDemand", NotNeeded, "not needed with this program's manifest: each address can be on a different node"),
    ("cp_detect=autodetectcp kubernetes_addr", NotNeeded, "not needed: a node asks its own API server first"),
    ("vip_allow_interface_not_up=allowInterfaceNotUp vip_loseleadership=loseLeadership vip_loseleadership_timeout_seconds=loseLeadershiptTimeoutSeconds", NotNeeded, "not needed: a node that the others can't reach loses its VIPs"),
    ("vip_loglevel=log", NotNeeded, "the flag `--log` of `start`"),
    ("enable_endpoints=enableEndpoints lb_class_legacy_handling=lbClassNameLegacyHandling dns_mode=dnsMode dhcp_mode=dhcpMode dhcp_backoff_attempts=dhcpBackoffAttempts debounce_time=debounceTime instance_name=instanceName iptables_backend backend_health_check_interval vip_singlenode vip_startleader=startAsLeader", NotNeeded, "not needed"),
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
    ("vip_leasename=leaseName cp_namespace=namespace", Refused, "a Pod with a new image waits for this Lease. A new manifest only knows `plndr-cp-lock` in `kube-system`: first remove all Pods of the Go program, then this setting"),
    ("lb_class_only=lbClassOnly lb_class_name=lbClassName", Refused, "Services without a class would get addresses too. If another program serves these, give them the annotation `kube-vip.io/ignore: \"true\"`. Then remove this variable"),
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

/// Returns the flags of `start` that mean the same as these settings.
///
/// # Errors
/// Why this program can't replace the Go program here.
fn translate(values: &GoValues) -> Result<Vec<String>, Failure> {
    let get = |variable| values.get(variable).map(String::as_str).filter(|text| !text.is_empty());
    let is_true =
        |variable| matches!(get(variable), Some("true" | "True" | "TRUE" | "t" | "T" | "1"));
    for (variable, _, treatment, text) in settings() {
        if treatment == Refused
            && let Some(value) = get(variable).filter(|value| !DEFAULT_VALUES.contains(value))
        {
            return Err(format!("{variable}={value}: {text}").into());
        }
    }
    let mut flags = Vec::new();
    let mut add = |key: &str, value: &str| flags.push(format_flag(key, value));
    let api_port = get("port").unwrap_or(API_PORT);
    let has_vip = is_true("cp_enable") || !is_true("svc_enable");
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
    if let Some(services) = get("svc_enable").filter(|text| !DEFAULT_VALUES.contains(text)) {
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
    Ok(translate(&values)?.into_iter().chain(kubeconfig).chain(other_args).collect())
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
    fn modes_without_arp_are_refused() {
        for (line, expected) in [
            ("--address 10.0.0.9 --bgp --localAS 65000", "bgp_enable=true: there is no BGP"),
            ("--leaseName other", "vip_leasename=other: a Pod with a new image"),
            ("--namespace vip", "cp_namespace=vip: a Pod with a new image"),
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

//! The Pods of the Go program, with only the program replaced. They keep their own permissions.

use kube_vip_keeper::kernel::route::{AddressChange, HostAddress, Route};
use kube_vip_kubernetes::api::find_node_address;
use kube_vip_sys::host::find_interface_index;
use lab::kubernetes::{Kubernetes, service};
use lab::net::{VIP4, VIP6};
use lab::node::{assert_quiet, kube_vip};
use lab::{Host, Lab, Process, never_within, secs, wait_until};
use nix::sys::signal::Signal;
use std::net::{IpAddr, Ipv4Addr};

const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/go-program.yaml");
const NAMESPACE_FILE: &str = "/run/secrets/kubernetes.io/serviceaccount/namespace";
const WEB: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 201);

#[test]
#[needs(Namespaces, Kubernetes)]
fn pods_of_the_go_program_work() {
    let lab = Lab::new();
    let cluster = Kubernetes::start(&lab, 3);
    cluster.kubectl_ok("delete clusterrolebinding kube-vip");
    cluster.kubectl_ok("-n kube-system delete rolebinding kube-vip");
    cluster.kubectl_ok(&format!("apply -f {MANIFEST}"));
    let variables = cluster.kubectl_ok("-n kube-system set env daemonset/kube-vip-ds --list");
    let start_pods = |variables: &str| -> Vec<Process> {
        cluster.hosts.iter().map(|host| start_pod(host, variables)).collect()
    };
    let holders = |address: Ipv4Addr| cluster.hosts.iter().filter(|h| h.has(address)).count();

    // A rolling update with `svc_election` stops at its first Pod.
    let refused = start_pod(&cluster.hosts[0], &format!("{variables}svc_election=true\n"));
    assert!(!refused.wait_exit(secs(20)).success());
    assert!(refused.output().contains("remove this variable"), "{}", refused.output());

    // The variable is removed, but a Pod of the Go program still has a Lease for each Service.
    cluster.create(&lease("kubevip-web"));
    let pods = start_pods(&variables);
    for pod in &pods {
        pod.wait_for_log("may still use the Lease default/kubevip-web", secs(20));
    }
    wait_until("the control plane needn't wait", secs(40), || holders(VIP4) == 1);
    let web = lab.host("web");
    cluster.create(&service("any", "", &web, None));
    cluster.create(&service("web", &format!("loadBalancerIP: {WEB},"), &web, None));
    assert!(cluster.kubectl("-n kube-system get lease plndr-svcs-lock").is_err());
    cluster.create(&lease("kubevip-web").replace("600", "2"));
    let addresses = |name: &str| {
        let path = "{.status.loadBalancer.ingress[*].ip}";
        cluster.kubectl_ok(&format!("get service {name} -o jsonpath={path}"))
    };
    wait_until("the Service has the VIP it requests", secs(40), || {
        addresses("web") == WEB.to_string() && holders(WEB) == 1
    });
    assert_eq!(addresses("any"), "", "only its owner or a cloud provider chooses an address");
    assert!(pods.iter().all(uses_lease));

    let stop = |pods: &[Process]| {
        for pod in pods.iter() {
            pod.signal(Signal::SIGTERM);
        }
        for pod in pods.iter() {
            assert!(pod.wait_exit(secs(20)).success());
        }
    };
    stop(&pods);
    cluster.create(&lease("kubevip-of-a-tenant"));
    let pods = start_pods(&variables);
    wait_until("the Service has its VIP again", secs(40), || holders(WEB) == 1);
    assert!(
        pods.iter().all(|pod| pod.output().matches("may still use").count() == 1),
        "a later start has waited"
    );

    // Like the Helm chart: only Services, and in another namespace. The Leases are there, too.
    stop(&pods);
    cluster.kubectl_ok("delete service/web lease/kubevip-of-a-tenant");
    std::fs::write(NAMESPACE_FILE, "default").expect("/run is the test's own");
    cluster.create(&lease("plndr-svcs-lock"));
    let pods = start_pods(&format!("{variables}cp_enable=false\n"));
    for pod in &pods {
        pod.wait_for_log("servicesLeaseName=default/plndr-svcs-lock", secs(20));
    }
    cluster.create(&lease("plndr-svcs-lock").replace("600", "2"));
    std::fs::write(NAMESPACE_FILE, "kube-system").expect("/run is the test's own");
    let spec = format!("loadBalancerIP: {WEB}, externalTrafficPolicy: Local,");
    cluster.create(&service("web", &spec, &web, Some(&web)));
    wait_until("it has its VIP again", secs(40), || holders(WEB) == 1);
    wait_until("the holder says that it has no Pod", secs(40), || {
        pods.iter().any(|pod| pod.output().contains("has a ready Pod of it"))
    });
    let holder = cluster.kubectl_ok("get lease plndr-svcs-lock -o jsonpath={.spec.holderIdentity}");
    assert!(holder.contains('_'), "{holder}");
    assert_quiet(|| pods.iter().map(Process::output).collect());

    // With all permissions, too. `vip_leaseduration` says how long a Lease lasts.
    stop(&pods);
    let more = "k8s_config_file=/run/lab/super-admin.conf\nvip_leaseduration=7\n";
    let pods = start_pods(&format!("{variables}{more}"));
    wait_until("they take over", secs(60), || holders(VIP4) == 1 && holders(WEB) == 1);
    assert!(pods.iter().all(uses_lease));
    let duration =
        "-n kube-system get lease plndr-cp-lock -o jsonpath={.spec.leaseDurationSeconds}";
    // It is longer until the holder knows that it has a fence.
    wait_until("it lasts 7 s", secs(40), || cluster.kubectl_ok(duration) == "7");
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn services_are_on_their_own_interface_although_the_node_has_no_address_there() {
    let cluster = Kubernetes::start(&Lab::new(), 1);
    let host = &cluster.hosts[0];
    host.sh("ip link add dmz up type veth peer name switch && ip link set switch up");
    cluster.create(&service("web", "loadBalancerIP: 10.98.0.200,", host, None));

    let variables = format!(
        "cp_enable=true\naddress={VIP4}\nvip_interface=eth0\n\
         svc_enable=10.98.0.0/24 requested\nvip_servicesinterface=dmz"
    );
    let _pod = start_pod(host, &variables);

    wait_until("each VIP is on its interface", secs(60), || {
        host.sh("ip address show eth0").contains(&VIP4.to_string())
            && host.sh("ip address show dmz").contains("10.98.0.200")
    });
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn an_old_pod_with_the_command_start_works() {
    let cluster = Kubernetes::start(&Lab::new(), 1);
    let host = &cluster.hosts[0];

    let mut command = kube_vip();
    command.arg("start").env("vip_leaderelection", "true").env("vip_address", VIP4.to_string());
    command.env("k8s_config_file", "/run/lab/super-admin.conf").env("vip_nodename", host.name());
    let _pod = host.spawn("kube-vip", &command);

    wait_until("it has the VIP", secs(60), || host.has(VIP4));
    assert!(cluster.kubectl_ok("-n kube-system get lease plndr-cp-lock").contains("n1_"));
}

/// Gives the control plane's Lease to a Pod of the Go program on the machine `holder`.
fn set_go_holder(cluster: &Kubernetes, holder: &str, seconds: u32) {
    cluster.create(&format!(
        "{{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {{name: plndr-cp-lock, namespace: kube-system}},
          spec: {{holderIdentity: {holder}, leaseDurationSeconds: {seconds}}}}}"
    ));
}

/// Adds the VIP as the Go program does.
fn leave_vip(host: &Host) {
    host.sh(&format!("ip address add {VIP4}/32 dev eth0"));
}

fn has_left_vip(host: &Host) -> bool {
    host.sh(&format!("ip address show to {VIP4}")).contains("valid_lft forever")
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn a_left_vip_stays_until_it_has_a_successor_or_no_api_server() {
    let cluster = Kubernetes::start(&Lab::new(), 1);
    let host = &cluster.hosts[0];
    let variables = format!("cp_enable=true\naddress={VIP4}\nvip_interface=eth0");

    leave_vip(host);
    set_go_holder(&cluster, "n1", 600);
    let pod = start_pod(host, &variables);
    pod.wait_for_log("another program", secs(60));
    never_within("the VIP is removed under a Go Pod", secs(3), || {
        (!has_left_vip(host)).then_some(())
    });

    set_go_holder(&cluster, "n2", 600);
    wait_until("it gives way to another machine", secs(60), || !host.has(VIP4));

    set_go_holder(&cluster, "n1", 600);
    pod.signal(Signal::SIGTERM);
    pod.wait_exit(secs(60));
    leave_vip(host);
    let pod = start_pod(host, &variables);
    set_go_holder(&cluster, "n1", 2);
    wait_until("the node replaces it", secs(60), || !has_left_vip(host) && host.has(VIP4));
    assert!(pod.output().contains("because this node has taken the Lease"), "{}", pod.output());

    cluster.servers[0].signal(Signal::SIGKILL);
    wait_until("the node gives up its VIP", secs(60), || !host.has(VIP4));
    leave_vip(host);
    wait_until("a useless address goes", secs(60), || !host.has(VIP4));
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn a_vip_with_the_mark_of_a_newer_go_program_is_removed() {
    let cluster = Kubernetes::start(&Lab::new(), 1);
    let host = &cluster.hosts[0];
    // Older versions of ip(8) can't set the protocol.
    let added = host.enter(|| {
        let index = find_interface_index("eth0").expect("the lab has made it");
        let plain = HostAddress::ours(index, IpAddr::from(VIP4).into(), secs(0));
        let left = HostAddress { proto: Some(77), valid_seconds: u32::MAX, ..plain };
        Route::open()?.change(AddressChange::Add, &left)
    });
    added.expect("the address is free");
    set_go_holder(&cluster, "n2", 600);

    let flags =
        format!("manager --controlplane --address {VIP4} --routingProtocol 77 --logFormat json");
    let _pod = host.spawn("kube-vip", kube_vip().args(flags.split(' ')).env("vip_nodename", "n1"));
    wait_until("it gives way to another machine", secs(60), || !host.has(VIP4));
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn a_left_vip_stays_while_a_route_needs_it() {
    let cluster = Kubernetes::start(&Lab::new(), 1);
    let host = &cluster.hosts[0];
    leave_vip(host);
    host.sh(&format!("ip route add 10.50.0.0/16 dev eth0 src {VIP4} table 7"));
    set_go_holder(&cluster, "n2", 600);

    let pod = start_pod(host, &format!("cp_enable=true\naddress={VIP4}"));
    pod.wait_for_log("because a route has it as its source", secs(60));
    assert!(has_left_vip(host));

    host.sh("ip route del 10.50.0.0/16 table 7");
    wait_until("it goes without the route", secs(60), || !host.has(VIP4));
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn a_left_vip_stays_while_the_api_server_answers_at_another_port() {
    let cluster = Kubernetes::start(&Lab::new(), 1);
    let host = &cluster.hosts[0];
    cluster.kubectl_ok(&format!("apply -f {MANIFEST}"));
    leave_vip(host);

    let pod = start_pod(host, &format!("cp_enable=true\naddress={VIP4}\nport=6444"));
    pod.wait_for_log("set `port` to 6443", secs(60));
    never_within("the only server loses its VIP", secs(3), || (!has_left_vip(host)).then_some(()));

    cluster.servers[0].signal(Signal::SIGKILL);
    wait_until("a useless address goes", secs(60), || !host.has(VIP4));
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn an_address_stays_while_it_is_the_internal_ip_of_the_node() {
    let cluster = Kubernetes::start(&Lab::new(), 1);
    let host = &cluster.hosts[0];
    let set_internal_ips = |addresses: [Ipv4Addr; 2]| {
        let entries = addresses.map(|ip| format!(r#"{{"type":"InternalIP","address":"{ip}"}}"#));
        let patch = format!(r#"{{"status":{{"addresses":[{}]}}}}"#, entries.join(","));
        cluster.kubectl_ok(&format!("patch node n1 --subresource=status --type=merge -p {patch}"));
    };
    leave_vip(host);
    set_go_holder(&cluster, "n2", 600);

    set_internal_ips([VIP4, host.ip4()]);
    let pod = start_pod(host, &format!("cp_enable=true\naddress={VIP4}"));
    pod.wait_for_log("because it may be the machine's own address", secs(60));
    assert!(has_left_vip(host));

    set_internal_ips([host.ip4(), VIP4]);
    wait_until("it goes as a further address of the Node", secs(60), || !host.has(VIP4));
}

/// As in some clouds, the gateway is in no network, so the kernel sends from the first address.
#[test]
#[needs(Namespaces)]
fn an_address_stays_while_the_default_route_uses_it() {
    lab::node::use_program_with_kubernetes();
    let host = Lab::new().host("n1");
    leave_vip(&host);
    let network_address = format!("{}/24 dev eth0", host.ip4());
    host.sh(&format!("ip address del {network_address}; ip address add {network_address}"));
    host.sh("ip route replace default via 172.31.1.1 dev eth0 onlink");

    let variables = format!("cp_enable=true\naddress={VIP4}\nk8s_config_file=/dev/null");
    let pod = start_pod(&host, &variables);
    pod.wait_for_log("because it may be the machine's own address", secs(60));
    assert!(has_left_vip(&host));
}

#[test]
#[needs(Namespaces, Kubernetes)]
fn a_left_vip_goes_whether_or_not_the_go_program_has_heeded_vip_cidr() {
    let cluster = Kubernetes::start(&Lab::new(), 1);
    let host = &cluster.hosts[0];
    set_go_holder(&cluster, "n2", 600);
    let _pod = start_pod(host, &format!("cp_enable=true\naddress={VIP4}\nvip_cidr=24"));

    for length in [32, 24] {
        host.sh(&format!("ip address add {VIP4}/{length} dev eth0"));
        wait_until(&format!("the /{length} goes"), secs(60), || !host.has(VIP4));
    }
}

/// The Lease would otherwise be renewed through the VIP that it decides about.
#[test]
#[needs(Namespaces)]
fn a_left_vip_with_a_prefix_length_is_not_the_node_address() {
    let host = Lab::new().host("n1");
    host.sh(&format!("ip addr add {VIP6}/64 dev eth0 nodad"));

    let found = host.enter(|| find_node_address(&[VIP6.into()]));
    assert_eq!(found, Some(host.ip6().into()));
}

/// Returns the YAML of a Lease in the namespace `default` that the Go program has for a long time.
fn lease(name: &str) -> String {
    format!(
        "{{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {{name: {name}, namespace: default}},
          spec: {{holderIdentity: n3, leaseDurationSeconds: 600}}}}"
    )
}

/// Returns true if a Lease decides who has the VIPs, according to the process's arguments.
fn uses_lease(pod: &Process) -> bool {
    let args = std::fs::read_to_string(format!("/proc/{}/cmdline", pod.pid())).expect("it runs");
    args.contains("--set=election=lease")
}

/// Starts the program like the container of the DaemonSet: `variables` has a line for each one.
fn start_pod(host: &Host, variables: &str) -> Process {
    let mut command = kube_vip();
    command.arg("manager").env("vip_nodename", host.name());
    command.envs(variables.lines().filter_map(|line| line.split_once('=')));
    host.spawn(&format!("kube-vip-{}", host.name()), &command)
}

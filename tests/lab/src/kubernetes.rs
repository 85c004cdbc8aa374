//! A real Kubernetes control plane on hosts of the lab. kubeadm creates certificates, accounts and
//! the flags of the API servers, and kube-proxy forwards traffic for the VIPs of Services.
//! There is no kubelet: the test itself starts the processes that would run in Pods.
//!
//! ```text
//!   host etcd: etcd ◀── control plane n1, n2, …: kube-apiserver ◀── all hosts: kube-proxy, and kube-vip as the Pod of configs/kubernetes
//! ```

use super::net::VIP4;
use super::node::{use_program_with_kubernetes, write_config};
use super::{Host, LAB_DIR, Lab, Node, NodeConfig, Process, secs, sh, wait_until};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

/// Where a Pod finds its service account. In the test's private `/run`.
const ACCOUNT_DIR: &str = "/run/secrets/kubernetes.io/serviceaccount";
pub const MANIFESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../configs/kubernetes");

pub struct Kubernetes {
    pub hosts: Vec<Host>,
    /// The API server on each host.
    pub servers: Vec<Process>,
    pub etcd: Process,
    proxies: Vec<Process>,
}

/// Returns the environment variables of a Pod in this cluster, or none if the test has no cluster.
pub fn environment() -> Vec<(&'static str, &'static str)> {
    if Path::new(ACCOUNT_DIR).exists() {
        vec![("KUBERNETES_SERVICE_HOST", "10.96.0.1"), ("KUBERNETES_SERVICE_PORT", "443")]
    } else {
        Vec::new()
    }
}

impl Kubernetes {
    /// Starts a control plane on `count` hosts: n1, n2, … The test needs [`crate::Need::Kubernetes`].
    pub fn start(lab: &Lab, count: usize) -> Kubernetes {
        use_program_with_kubernetes();
        let hosts: Vec<Host> = (1..=count).map(|n| lab.host(&format!("n{n}"))).collect();
        let database = lab.host("etcd");
        write_certificates(&hosts, &database);

        let etcd = start_etcd(&database);
        let servers = hosts.iter().map(serve).collect();
        let mut cluster = Kubernetes { hosts, servers, etcd, proxies: Vec::new() };
        for host in &cluster.hosts {
            wait_until(&format!("the API server of {} is ready", host.name()), secs(90), || {
                is_ready(host)
            });
        }

        // What a kubelet gives to a Pod.
        cluster.kubectl_ok(&format!("apply -f {MANIFESTS}/rbac.yaml"));
        let token = cluster.kubectl_ok("-n kube-system create token kube-vip");
        sh(&format!("mkdir -p {ACCOUNT_DIR} && echo kube-system > {ACCOUNT_DIR}/namespace"));
        cluster.publish_authority();
        std::fs::write(format!("{ACCOUNT_DIR}/token"), token).expect("/run is the test's own");

        for host in 0..count {
            cluster.register(host, "node-role.kubernetes.io/control-plane: \"\"");
        }
        cluster
    }

    /// Adds a worker.
    pub fn join(&mut self, host: Host) {
        self.hosts.push(host);
        self.register(self.hosts.len() - 1, "");
    }

    /// Registers a node, as its kubelet does, and starts kube-proxy there.
    fn register(&mut self, host: usize, labels: &str) {
        let is_worker = host >= self.servers.len();
        let server = self.hosts[if is_worker { 0 } else { host }].ip4();

        let host = &self.hosts[host];
        self.create(&format!(
            "{{apiVersion: v1, kind: Node, metadata: {{name: {}, labels: {{{labels}}}}},
              status: {{addresses: [{{type: InternalIP, address: {}}}]}}}}\n",
            host.name(),
            host.ip4()
        ));
        self.proxies.push(start_proxy(host, server));
    }

    /// Restarts the API server of a host after it has exited.
    pub fn restart_server(&mut self, host: usize) {
        self.servers[host] = serve(&self.hosts[host]);
        wait_until("the API server is ready again", secs(90), || is_ready(&self.hosts[host]));
    }

    /// Copies the CA certificate to where Pods find their service account.
    pub fn publish_authority(&self) {
        sh(&format!("cp /run/lab/pki/ca.crt {ACCOUNT_DIR}/"));
    }

    /// Starts `kube-vip` on each host like the Pod in the manifests, with `more` lines in its
    /// configuration.
    pub fn pods(&self, services: &str, more: &str) -> Vec<Node> {
        self.hosts.iter().map(|host| self.pod(host, services, more)).collect()
    }

    /// Starts `kube-vip` on one host, like [`Self::pods`].
    pub fn pod(&self, host: &Host, services: &str, more: &str) -> Node {
        let yaml = std::fs::read_to_string(format!("{MANIFESTS}/config.yaml"))
            .expect("the manifests have a configuration");
        let yaml =
            yaml.replace("192.168.0.200-192.168.0.250", services).replace("192.168.0.", "10.99.0.")
                + more;
        Node::start_file(host, &NodeConfig::single(host), &write_config(host.name(), &yaml))
    }

    /// Runs `kubectl` with full permissions against the first running API server.
    pub fn kubectl(&self, words: &str) -> Result<String, String> {
        let alive = self.servers.iter().position(|server| server.exited().is_none()).unwrap_or(0);
        let mut command = Command::new("kubectl");
        command.args(["--kubeconfig", "/run/lab/super-admin.conf", "--request-timeout", "30s"]);
        command
            .args(["--server", &format!("https://{}:6443", self.hosts[alive].ip4())])
            .args(words.split_whitespace());
        let out = self.hosts[alive].run(&command);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if out.status.success() { Ok(text(&out.stdout)) } else { Err(text(&out.stderr)) }
    }

    /// Like [`Self::kubectl`], but panics if the command fails.
    #[track_caller]
    pub fn kubectl_ok(&self, words: &str) -> String {
        self.kubectl(words).unwrap_or_else(|why| panic!("kubectl {words}: {why}"))
    }

    /// Creates or updates the objects in `yaml`.
    #[track_caller]
    pub fn create(&self, yaml: &str) {
        let file = Path::new(LAB_DIR).join("objects.yaml");
        std::fs::write(&file, format!("---\n{yaml}")).expect("the lab's directory is writable");
        self.kubectl_ok(&format!("apply --server-side --force-conflicts -f {}", file.display()));
    }

    /// Creates Services without endpoints, as fast as the API server can. `kubectl` needs longer.
    #[track_caller]
    pub fn create_services(&self, prefix: &str, count: usize) {
        let account =
            std::fs::read_to_string("/run/lab/super-admin.conf").expect("kubeadm wrote it");
        for (key, file) in
            [("client-certificate-data: ", "admin.crt"), ("client-key-data: ", "admin.key")]
        {
            let data = account.lines().find_map(|line| line.trim().strip_prefix(key));
            sh(&format!(
                "echo {} | base64 -d >/run/lab/{file}",
                data.expect("it has a certificate")
            ));
        }

        // In the format of `curl --config`.
        let requests: Vec<String> = (0..count)
            .map(|n| {
                let server = self.hosts[n % self.servers.len()].ip4();
                format!(
                    "url = https://{server}:6443/api/v1/namespaces/default/services
cacert = /run/lab/pki/ca.crt
cert = /run/lab/admin.crt
key = /run/lab/admin.key
fail
output = /dev/null
header = \"Content-Type: application/yaml\"
data = \"{{apiVersion: v1, kind: Service, metadata: {{name: {prefix}{n}}}, spec: {{type: LoadBalancer, allocateLoadBalancerNodePorts: false, ports: [{{port: 80}}]}}}}\"
"
                )
            })
            .collect();

        let file = Path::new(LAB_DIR).join("services.curl");
        std::fs::write(&file, requests.join("next\n")).expect("the lab's directory is writable");
        self.hosts[0].sh(&format!(
            "curl --no-progress-meter --parallel --parallel-max 8 -K {}",
            file.display()
        ));
    }
}

/// Returns the YAML of a LoadBalancer Service for port 80, served on port 8080 of the host
/// `server`. If `pod` is given, the endpoint is a Pod on that node.
pub fn service(name: &str, more: &str, server: &Host, pod: Option<&Host>) -> String {
    let node = pod.map(|host| format!(", nodeName: {}", host.name())).unwrap_or_default();
    format!(
        "---
{{apiVersion: v1, kind: Service, metadata: {{name: {name}}},
  spec: {{type: LoadBalancer, {more} ports: [{{port: 80, targetPort: 8080}}]}}}}
---
{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {{name: {name}, labels: {{kubernetes.io/service-name: {name}}}}},
  addressType: IPv4, ports: [{{name: \"\", port: 8080}}], endpoints: [{{addresses: [{}]{node}}}]}}\n",
        server.ip4()
    )
}

/// Creates certificates as `kubeadm init` does, but for a floating control plane address and for
/// all hosts.
fn write_certificates(hosts: &[Host], database: &Host) {
    let first = hosts[0].ip4();
    let database = database.ip4();
    let all = hosts.iter().map(|host| host.ip4().to_string()).collect::<Vec<_>>().join(", ");
    let yaml = format!(
        "apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
nodeRegistration: {{name: n1}}
localAPIEndpoint: {{advertiseAddress: {first}}}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: VERSION
certificatesDir: /run/lab/pki
controlPlaneEndpoint: {VIP4}:6443
apiServer: {{certSANs: [{all}]}}
encryptionAlgorithm: ECDSA-P256
etcd: {{external: {{endpoints: [\"http://{database}:2379\"]}}}}
networking: {{serviceSubnet: 10.96.0.0/16}}\n"
    );
    std::fs::write("/run/lab/kubeadm.yaml", yaml).expect("the lab's directory is writable");
    hosts[0].sh("cd /run/lab; sed -i \"s/VERSION/$(kubeadm version -o short)/\" kubeadm.yaml
        KUBEADM_INIT_DRYRUN_DIR=/run/lab kubeadm init phase control-plane apiserver --config kubeadm.yaml --dry-run");
    make_certificates(&hosts[0]);
}

/// Creates the certificates and kubeconfig files that are missing.
fn make_certificates(host: &Host) {
    host.sh("cd /run/lab; kubeadm init phase certs all --config kubeadm.yaml
        kubeadm init phase kubeconfig all --config kubeadm.yaml --kubeconfig-dir /run/lab");
}

fn start_etcd(host: &Host) -> Process {
    let url = format!("http://{}:2379", host.ip4());
    let mut command = Command::new("etcd");
    command.args(["--data-dir", "/run/lab/etcd", "--unsafe-no-fsync"]);
    command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
    host.spawn("etcd", &command)
}

/// Starts an API server with the flags of the static Pod that kubeadm writes.
pub fn serve(host: &Host) -> Process {
    let pod = std::fs::read_to_string("/run/lab/kube-apiserver.yaml").expect("kubeadm wrote it");
    let mut command = Command::new("kube-apiserver");
    command.args(
        pod.lines()
            .filter_map(|line| line.strip_prefix("    - ").filter(|flag| flag.starts_with("--"))),
    );
    command.arg(format!("--advertise-address={}", host.ip4()));
    host.spawn(&format!("api-{}", host.name()), &command)
}

fn is_ready(host: &Host) -> bool {
    let url = format!("https://{}:6443/readyz", host.ip4());
    host.run(Command::new("curl").args(["-sk", "-m", "2", &url])).stdout == b"ok"
}

fn start_proxy(host: &Host, server: Ipv4Addr) -> Process {
    // What kubelets expect, and a route to the addresses of Services, which any machine with a
    // default route has.
    host.sh("echo 1 >/proc/sys/net/ipv4/ip_forward; ip route add 10.96.0.0/16 dev eth0");
    let mut command = Command::new("kube-proxy");
    command.args(["--kubeconfig=/run/lab/super-admin.conf", "--proxy-mode=nftables"]);
    command.args([
        format!("--master=https://{server}:6443"),
        format!("--hostname-override={}", host.name()),
    ]);
    // As in its default mode, iptables, NodePorts answer at all addresses of the host.
    command.arg("--nodeport-addresses=0.0.0.0/0,::/0");
    // Leave the conntrack settings alone: they belong to the initial network namespace.
    command.args(["--conntrack-max-per-core=0", "--conntrack-min=0"]);
    command.args(["--conntrack-tcp-timeout-established=0", "--conntrack-tcp-timeout-close-wait=0"]);
    command.args(["--detect-local-mode=InterfaceNamePrefix", "--pod-interface-name-prefix=pod"]);
    // Version 1.34 can crash at its start, if one thread calls the handlers for Nodes while another
    // still registers them (pkg/proxy/config/config.go).
    command.env("GOMAXPROCS", "1");
    host.spawn(&format!("proxy-{}", host.name()), &command)
}

//! Configures and starts the programs to compare, and reads what their processes use.

use lab::process::{alive, family, sum};
use lab::{Host, LAB_DIR, Lab, Process, secs, sh, wait_until};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

pub const TCP_PORT: u16 = 80;
pub const DNS_PORT: u16 = 53;

/// Makes all turns alike: a connection keeps its speed between them, and closed ones don't pile up.
pub const TCP_SETTINGS: &str =
    "cd /proc/sys/net/ipv4; echo 0 >tcp_slow_start_after_idle; echo 0 >tcp_max_tw_buckets";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Program {
    /// A node of a cluster, whose kernel lists the connections for its peers.
    KubeVip,
    KubeVipAlone,
    HaProxy,
    /// Identical to `HaProxy`. The difference between the two is the error of the method.
    HaProxyControl,
    HaProxySplice,
    Nginx,
}

/// Whether a proxy writes a line for each connection to a file. Only for kube-vip and HAProxy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Logging {
    Default,
    EachConnection,
}

impl Program {
    pub const ALL: [Self; 6] = [
        Self::KubeVip,
        Self::KubeVipAlone,
        Self::HaProxy,
        Self::HaProxyControl,
        Self::HaProxySplice,
        Self::Nginx,
    ];

    pub fn title(self) -> &'static str {
        match self {
            Self::KubeVip => "kube-vip",
            Self::KubeVipAlone => "kube-vip without peers",
            Self::HaProxy => "HAProxy",
            Self::HaProxyControl => "HAProxy again",
            Self::HaProxySplice => "HAProxy with splice",
            Self::Nginx => "nginx",
        }
    }

    pub fn is_ours(self) -> bool {
        matches!(self, Self::KubeVip | Self::KubeVipAlone)
    }

    /// Each program forwards with one thread.
    fn config(self, name: &str, addresses: Addresses, logging: Logging) -> String {
        let Addresses { node, vip, witness, backend } = addresses;
        let (haproxy_log, our_log) = match logging {
            Logging::Default => ("", ""),
            Logging::EachConnection => {
                ("log stdout format raw daemon\noption tcplog", "log: all, ")
            }
        };
        let haproxy = format!(
            "global
               nbthread 1
               maxconn 200
               tune.pipesize 1048576
             listen bench
               mode tcp
               {haproxy_log}
               timeout connect 2s
               timeout client 1h
               timeout server 1h
               bind {vip}:{TCP_PORT}
               server backend {backend}:{TCP_PORT}\n"
        );

        let kube_vip = format!(
            "vip: {vip}\n\
             loadBalancers:\n\
             - {{listen: 'vip:{TCP_PORT}', {our_log}backends: [{backend}]}}\n\
             - {{listen: 'vip:{DNS_PORT}/udp', backends: [{backend}]}}\n"
        );

        match self {
            Self::KubeVip => format!(
                "nodes: [{name}:{node}, {{id: {name}-peer, address: {witness}, witness: true}}]\n{kube_vip}"
            ),
            Self::KubeVipAlone => format!("nodes: [{name}]\n{kube_vip}"),
            Self::HaProxy | Self::HaProxyControl => haproxy,
            Self::HaProxySplice => haproxy + "option splice-request\noption splice-response\n",
            // A master process would change the worker's user, which fails in a user namespace.
            Self::Nginx => format!(
                "load_module /usr/lib/nginx/modules/ngx_stream_module.so;
                 master_process off;
                 daemon off;
                 events {{}}
                 stream {{
                   server {{ listen {vip}:{TCP_PORT}; proxy_pass {backend}:{TCP_PORT}; }}
                   server {{
                     listen {vip}:{DNS_PORT} udp; proxy_pass {backend}:{DNS_PORT}; proxy_responses 1;
                   }}
                 }}"
            ),
        }
    }

    pub fn command(self, config_file: &str) -> Command {
        let (mut command, options) = match self {
            Self::KubeVip | Self::KubeVipAlone => (lab::node::kube_vip(), "start -c"),
            Self::Nginx => (Command::new("nginx"), "-e stderr -c"),
            _ => (Command::new("haproxy"), "-db -f"),
        };
        command.args(options.split(' ')).arg(config_file);
        command
    }
}

/// The addresses in a proxy's configuration.
#[derive(Clone, Copy)]
struct Addresses {
    node: Ipv4Addr,
    vip: Ipv4Addr,
    witness: Ipv4Addr,
    backend: Ipv4Addr,
}

/// A program that runs on a host of its own, until this is dropped.
pub struct Proxy {
    pub program: Program,
    pub vip: Ipv4Addr,
    /// Where it forwards to: the next proxy, or else this process.
    pub backend: Ipv4Addr,
    host: Host,
    process: Process,
    peer: Option<Process>,
    pids: Vec<Pid>,
}

impl Proxy {
    /// Starts a proxy that forwards to this process, or to the `next` proxy.
    pub fn start(program: Program, next: Option<&Proxy>, logging: Logging) -> Self {
        static NEXT_NETWORK: AtomicU8 = AtomicU8::new(1);
        let network = NEXT_NETWORK.fetch_add(1, Ordering::Relaxed);
        let [node, own, vip] = [11, 70, 100].map(|last| Ipv4Addr::new(10, 98, network, last));

        let name = format!("proxy{network}");
        let host = connect_host(&name, node, own);
        if !program.is_ours() {
            host.sh(&format!("ip addr add {vip}/32 dev eth0"));
        }
        if let Some(next) = next {
            connect_to_next(&host, next, network);
        }

        let backend = next.map_or(own, |next| next.vip);
        let file = format!("{LAB_DIR}/{name}.conf");
        fs::write(
            &file,
            program.config(&name, Addresses { node, vip, witness: own, backend }, logging),
        )
        .expect("the directory is writable");
        let process = host.spawn(&name, &program.command(&file));
        let peer = (program == Program::KubeVip)
            .then(|| Process::start(program.command(&file), &format!("{name}-peer")));
        wait_until(&format!("{} listens", program.title()), secs(30), || {
            assert!(process.exited().is_none(), "{} has exited", program.title());
            host.has(vip) && host.sh("ss -lnt").contains(&format!(":{TCP_PORT} "))
        });

        let pids = family(process.pid()).into_iter().map(Pid::from_raw).collect();
        Self { program, vip, backend, host, process, peer, pids }
    }

    /// Lets each end of its link to this process receive on its own core, as two machines would
    /// (RPS). Otherwise a veth pair runs the receiver's kernel on the sender's core.
    pub fn steer_packets(&self, proxy_core: usize, client_core: usize) {
        let steer = |link: &str, core: usize| {
            let mask = 1u64 << core;
            format!(
                "for queue in /sys/class/net/{link}/queues/rx-*; do echo {mask:x} >$queue/rps_cpus; done"
            )
        };

        self.host.sh(&steer("eth0", proxy_core));
        // /sys shows the interfaces of the namespace in which it was mounted.
        let for_client = steer(self.host.name(), client_core);
        sh(&format!("unshare --mount sh -ec 'mount -t sysfs sysfs /sys; {for_client}'"));
    }

    pub fn log(&self) -> String {
        self.process.output()
    }

    /// All processes of the program count.
    pub fn pids(&self) -> &[Pid] {
        &self.pids
    }

    /// Returns the CPU time of all threads so far, in user space and in the kernel.
    pub fn cpu_time(&self) -> Duration {
        self.pids.iter().map(|pid| lab::process::cpu_time(pid.as_raw())).sum()
    }

    pub fn pss_mib(&self) -> f64 {
        let kib = self.pids.iter().map(|pid| sum(&format!("/proc/{pid}/smaps_rollup"), "Pss:"));
        kib.sum::<u64>() as f64 / 1024.0
    }

    /// Waits until all threads sleep. After the last answer, a proxy still has sockets to close.
    pub fn wait_idle(&self) {
        while self.pids.iter().any(|pid| has_runnable_thread(*pid)) {
            std::thread::sleep(Duration::from_micros(100));
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return; // all processes end with the namespace
        }

        self.process.signal(Signal::SIGTERM);
        wait_until("the proxy has exited", secs(30), || {
            !self.pids.iter().any(|pid| alive(pid.as_raw()))
        });

        if let Some(peer) = &self.peer {
            peer.signal(Signal::SIGTERM);
            peer.wait_exit(secs(30));
        }
    }
}

/// Creates a host, and connects it directly to this process. A bridge would add to each packet's cost.
fn connect_host(name: &str, host_ip: Ipv4Addr, own_ip: Ipv4Addr) -> Host {
    let host = Lab::separate_host(name);
    host.sh(TCP_SETTINGS);
    sh(&format!("ip link add {name} type veth peer name eth0 netns {name}"));

    sh(&configure_link(name, own_ip));
    host.sh(&configure_link("eth0", host_ip));

    wait_until("the link is up", secs(10), || host.sh("ip link show eth0").contains("state UP"));
    host
}

/// Gives a host a link of its own to the next proxy.
fn connect_to_next(host: &Host, next: &Proxy, network: u8) {
    let [near, far] = [1, 2].map(|last| Ipv4Addr::new(10, 97, network, last));
    host.sh(&format!("ip link add eth1 type veth peer name eth1 netns {}", next.host.name()));
    host.sh(&configure_link("eth1", near));
    next.host.sh(&configure_link("eth1", far));
    host.sh(&format!("ip route add {} via {far} congctl cubic", next.vip));
}

/// Returns the commands that give a link its address.
fn configure_link(link: &str, ip: Ipv4Addr) -> String {
    // CUBIC is Debian's default. BBR would send from timers, at another process's expense.
    let network = ip & Ipv4Addr::new(255, 255, 255, 0);
    format!(
        "ip link set {link} up
         ip addr add {ip}/24 dev {link}
         ip route change {network}/24 dev {link} congctl cubic"
    )
}

fn has_runnable_thread(pid: Pid) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("the proxy runs");
    threads.flatten().any(|thread| {
        fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| stat.contains(") R "))
    })
}

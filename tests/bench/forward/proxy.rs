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

    /// Each program forwards with one thread, and logs no connections.
    fn config(self, name: &str, node: Ipv4Addr, vip: Ipv4Addr, backend: Ipv4Addr) -> String {
        let haproxy = format!(
            "global
               nbthread 1
               maxconn 200
               tune.pipesize 1048576
             listen bench
               mode tcp
               timeout connect 2s
               timeout client 1h
               timeout server 1h
               bind {vip}:{TCP_PORT}
               server backend {backend}:{TCP_PORT}\n"
        );

        let kube_vip = format!(
            "vip: {vip}\n\
             loadBalancers:\n\
             - {{listen: 'vip:{TCP_PORT}', backends: [{backend}]}}\n\
             - {{listen: 'vip:{DNS_PORT}/udp', backends: [{backend}]}}\n"
        );

        match self {
            Self::KubeVip => format!(
                "nodes: [{name}:{node}, {{id: {name}-peer, address: {backend}, witness: true}}]\n{kube_vip}"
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

/// A program that runs on a host of its own, until this is dropped.
pub struct Proxy {
    pub program: Program,
    pub vip: Ipv4Addr,
    /// The address of this process in the proxy's network.
    pub backend: Ipv4Addr,
    process: Process,
    peer: Option<Process>,
    pids: Vec<Pid>,
}

impl Proxy {
    pub fn start(program: Program) -> Self {
        static NEXT_NETWORK: AtomicU8 = AtomicU8::new(1);
        let network = NEXT_NETWORK.fetch_add(1, Ordering::Relaxed);
        let [node, backend, vip] = [11, 70, 100].map(|last| Ipv4Addr::new(10, 98, network, last));

        let name = format!("proxy{network}");
        let host = connect_host(&name, node, backend);
        if !program.is_ours() {
            host.sh(&format!("ip addr add {vip}/32 dev eth0"));
        }

        let file = format!("{LAB_DIR}/{name}.conf");
        fs::write(&file, program.config(&name, node, vip, backend))
            .expect("the directory is writable");
        let process = host.spawn(&name, &program.command(&file));
        let peer = (program == Program::KubeVip)
            .then(|| Process::start(program.command(&file), &format!("{name}-peer")));
        wait_until(&format!("{} listens", program.title()), secs(30), || {
            assert!(process.exited().is_none(), "{} has exited", program.title());
            host.has(vip) && host.sh("ss -lnt").contains(&format!(":{TCP_PORT} "))
        });

        let pids = family(process.pid()).into_iter().map(Pid::from_raw).collect();
        Self { program, vip, backend, process, peer, pids }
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

    // CUBIC is Debian's default. BBR would send from timers, at another process's expense.
    let configure = |link: &str, ip: Ipv4Addr| {
        let network = ip & Ipv4Addr::new(255, 255, 255, 0);
        format!(
            "ip link set {link} up
             ip addr add {ip}/24 dev {link}
             ip route change {network}/24 dev {link} congctl cubic"
        )
    };
    sh(&configure(name, own_ip));
    host.sh(&configure("eth0", host_ip));

    wait_until("the link is up", secs(10), || host.sh("ip link show eth0").contains("state UP"));
    host
}

fn has_runnable_thread(pid: Pid) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("the proxy runs");
    threads.flatten().any(|thread| {
        fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| stat.contains(") R "))
    })
}

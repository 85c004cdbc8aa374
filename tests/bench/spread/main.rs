//! Compares `spread` with HAProxy and with IPVS, both with keepalived: how many connections break, and
//! what forwarding costs. `scripts/bench spread` starts it.
//!
//! Three nodes have the same service, and each contestant has three new ones. CPU time is that of the
//! whole machine, because the kernel's share belongs to no process.
//! It includes clients and servers, so compare each column with the one without a load balancer.

mod load;
mod pattern;
mod server;

use lab::net::VIP4;
use lab::process::children;
use lab::sessions::{NameService, Session, SessionLoad, forget_connections, letter};
use lab::{Host, LAB_DIR, Lab, Node, NodeConfig, Process, ms, secs, sh, wait_for, wait_until};
use load::{Load, Work};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

const SESSION_PORT: u16 = 80;
const LOAD_PORT: u16 = 81;
/// HAProxy needs other ports than the services on the same machine.
const PROXY_PORT_OFFSET: u16 = 8000;
const LIMIT: Duration = secs(120);
const ROWS: [&str; 11] = [
    "broken in handovers: of other machines",
    "broken in handovers: of the nodes themselves",
    "broken in reboots, of connections that last 2 s",
    "attempts to connect that failed in these moves and reboots",
    "broken in power losses of the holder",
    "… of these, served by another machine",
    "CPU per new connection, µs",
    "CPU per small request, µs",
    "CPU per GB, s",
    "latency of a request, µs",
    "throughput, Gbit/s",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Contestant {
    /// The client uses the nodes' node addresses.
    Direct,
    Spread,
    HaProxy,
    Ipvs,
}
use Contestant::*;

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    if !words.iter().any(|word| word == "measure") {
        return eprintln!("`scripts/bench spread` starts this");
    }
    // With --quick, a tenth of everything.
    let scale = if words.iter().any(|word| word == "--quick") { 1 } else { 10 };
    lab::isolated_program(lab::Users::of_machine_if_root(), secs(7200), || {
        let (lab, mut columns) = (Lab::new(), Vec::new());
        let client = lab.host("client");

        for who in [Ipvs, HaProxy, Spread, Direct] {
            if who == Ipvs && !client.run(Command::new("ipvsadm").arg("-L")).status.success() {
                println!("skipped IPVS: it needs ipvsadm and the kernel module ip_vs");
                columns.push(vec!["skipped".to_owned(); ROWS.len()]);
                continue;
            }
            eprintln!("measuring {who:?}");
            let mut scene = Scene::start(who, &lab, &client);
            let costs = scene.measure_costs(scale);
            let broken =
                if who == Direct { vec![String::new(); 6] } else { scene.count_broken(scale) };
            eprintln!("{broken:?} {costs:?}");
            columns.push([broken, costs].concat());
            (0..3).for_each(|node| scene.power_off(node));
        }
        println!(
            "{} handovers, {} reboots, {} power losses\n",
            10 * scale,
            2 * scale,
            scale.min(3)
        );
        println!(
            "| | IPVS + keepalived | HAProxy + keepalived | kube-vip, spread | no load balancer |\n|---|---|---|---|---|"
        );
        for (n, row) in ROWS.iter().enumerate() {
            let cells: Vec<&str> = columns.iter().map(|column| column[n].as_str()).collect();
            println!("| {row} | {} |", cells.join(" | "));
        }
    });
}

/// Starts one part of keepalived: `vrrp` or `check`.
fn start_keepalived(host: &Host, part: &str, config: &str) -> Process {
    let name = format!("keepalived-{part}-{}", host.name());
    let file = format!("{LAB_DIR}/{name}");
    sh(&format!("rm -f {file}.*pid"));
    std::fs::write(format!("{file}.conf"), config).expect("the lab's directory is writable");
    let mut command = Command::new("keepalived");
    command.args(["-n", "-l", &format!("--{part}")]);
    for (flag, suffix) in [("-f", "conf"), ("-p", "pid"), ("-r", "vrrp.pid"), ("-c", "check.pid")] {
        command.args([flag, &format!("{file}.{suffix}")]);
    }
    host.spawn(&name, &command)
}

/// Returns the CPU time that this machine has used so far, in seconds.
fn machine_cpu() -> f64 {
    let text = std::fs::read_to_string("/proc/stat").expect("/proc is mounted");
    let ticks: Vec<f64> = text.split_whitespace().skip(1).map_while(|n| n.parse().ok()).collect();
    [0, 1, 2, 5, 6].map(|n| ticks[n]).iter().sum::<f64>() / 100.0 // user, nice, system, irq, softirq
}

struct Machine {
    host: Host,
    service: NameService,
    node: Option<Node>,
    /// keepalived for VRRP, then HAProxy or the keepalived that controls IPVS.
    programs: Vec<Process>,
}

struct Scene {
    who: Contestant,
    client: Host,
    hosts: Vec<Host>,
    machines: Vec<Machine>,
}

impl Scene {
    fn start(who: Contestant, lab: &Lab, client: &Host) -> Self {
        let hosts: Vec<Host> =
            (1..=3).map(|n| lab.host(&format!("{who:?}{n}").to_lowercase())).collect();
        let mut scene = Self { who, client: client.clone(), hosts, machines: Vec::new() };
        lab::sessions::add_crowd(client, &scene.hosts);
        client.sh("ip neigh flush all; echo 1 > /proc/sys/net/ipv4/tcp_tw_reuse");
        for host in &scene.hosts {
            server::start(host, ([0; 4], LOAD_PORT).into());
        }
        scene.machines = (0..3).map(|n| scene.boot(n)).collect();
        scene.wait_ready();
        scene
    }

    fn address(&self, port: u16) -> SocketAddr {
        match self.who {
            Direct => (self.hosts[0].ip4(), port).into(),
            HaProxy => (VIP4, port + PROXY_PORT_OFFSET).into(),
            Spread | Ipvs => (VIP4, port).into(),
        }
    }

    fn boot(&self, n: usize) -> Machine {
        let host = self.hosts[n].clone();
        host.attach();
        let service = NameService::start(&host, SESSION_PORT);
        let mut machine = Machine { host: host.clone(), service, node: None, programs: Vec::new() };
        match self.who {
            Direct => {}
            Spread => {
                let mut config = NodeConfig::member(&host, &self.hosts, false);
                config.extra = vec![format!("spread: [{SESSION_PORT}, {LOAD_PORT}]")];
                machine.node = Some(Node::start(&host, &config));
            }
            HaProxy => machine.programs = vec![self.start_vrrp(n), self.start_haproxy(&host)],
            Ipvs => machine.programs = vec![self.start_vrrp(n), self.start_ipvs(&host)],
        }
        machine
    }

    fn start_vrrp(&self, n: usize) -> Process {
        // Only the holder may balance. Otherwise the nodes pass packets back and forth.
        let mut hooks = String::new();
        for (event, value) in [("master", 0), ("backup", 1), ("stop", 1)] {
            if self.who == Ipvs {
                hooks += &format!(
                    "notify_{event} \"/sbin/sysctl -q net.ipv4.vs.backup_only={value}\"\n"
                );
            }
        }
        let text = format!(
            "global_defs {{\n script_user root\n }}\n vrrp_instance vip {{\n {hooks}
               state BACKUP\n nopreempt\n interface eth0\n virtual_router_id 51\n version 3
               advert_int 0.1\n priority {}\n virtual_ipaddress {{\n {VIP4}/32\n }}\n }}\n",
            250 - 50 * n
        );
        start_keepalived(&self.hosts[n], "vrrp", &text)
    }

    fn start_haproxy(&self, host: &Host) -> Process {
        let mut text = "global\n nbthread 1\n tune.pipesize 1048576
            defaults\n mode tcp\n option splice-auto\n option redispatch\n retries 3
              timeout connect 1s\n timeout client 1h\n timeout server 1h\n"
            .to_owned();
        for port in [SESSION_PORT, LOAD_PORT] {
            text += &format!("listen p{port}\n bind :{}\n", port + PROXY_PORT_OFFSET);
            for to in &self.hosts {
                text += &format!(" server {} {}:{port} check inter 500\n", to.name(), to.ip4());
            }
        }
        let name = format!("haproxy-{}", host.name());
        let file = format!("{LAB_DIR}/{name}.cfg");
        std::fs::write(&file, text).expect("the lab's directory is writable");
        host.spawn(&name, Command::new("haproxy").args(["-db", "-f", &file]))
    }

    /// Direct routing: each node has the VIP on `lo`, but only keepalived's answers ARP. Packets
    /// that another node has passed on get no mark, so they aren't balanced again.
    fn start_ipvs(&self, host: &Host) -> Process {
        let others = self.hosts.iter().filter(|other| other.name() != host.name());
        let macs: Vec<String> = others.map(|other| lab::net::mac_text(other.mac())).collect();
        host.sh(&format!(
            "cd /proc/sys/net/ipv4; echo 1 > conf/all/arp_ignore; echo 2 > conf/all/arp_announce
             echo 0 0 > vs/sync_threshold
             ip addr replace {VIP4}/32 dev lo
             ipvsadm --start-daemon master --mcast-interface eth0
             ipvsadm --start-daemon backup --mcast-interface eth0
             nft 'add table lvs; add chain lvs in {{ type filter hook prerouting priority 0; }}'"
        ));
        let mut text = String::new();
        for port in [SESSION_PORT, LOAD_PORT] {
            host.sh(&format!(
                "nft 'add rule lvs in ip daddr {VIP4} ether saddr != {{ {} }} tcp dport {port} mark set {port}'",
                macs.join(", ")
            ));
            text += &format!(
                "virtual_server fwmark {port} {{\n ip_family inet\n lb_algo rr\n lb_kind DR\n delay_loop 1\n"
            );
            for to in self.hosts.iter().map(Host::ip4) {
                text += &format!(
                    " real_server {to} {port} {{\n TCP_CHECK {{\n connect_timeout 2\n retry 1\n }}\n }}\n"
                );
            }
            text += "}\n";
        }
        start_keepalived(host, "check", &text)
    }

    fn holder(&self) -> usize {
        let holders = || (0..3).filter(|n| self.hosts[*n].has(VIP4)).collect::<Vec<_>>();
        wait_for("one node has the VIP", LIMIT, || {
            holders().try_into().ok().map(|[one]: [_; 1]| one)
        })
    }

    /// Waits until all nodes serve, and any of them may fail.
    fn wait_ready(&self) {
        if self.who == Direct {
            return;
        }
        self.holder();
        let open = |_| Some(Session::open(&self.client, self.address(SESSION_PORT))?.node);
        let served = || (0..20).map(open).collect::<Option<std::collections::BTreeSet<_>>>();
        wait_until("all serve", LIMIT, || served().is_some_and(|nodes| nodes.len() == 3));
        for node in self.machines.iter().filter_map(|machine| machine.node.as_ref()) {
            let is_safe = || node.status()?.redundancy.map(|redundancy| redundancy.is_safe);
            wait_until("any node may fail", LIMIT, || is_safe() == Some(true));
        }
        std::thread::sleep(secs(1)); // keepalived's checks and its sync daemon tell nothing
    }

    fn move_address(&mut self) {
        let old = self.holder();
        match &self.machines[old].node {
            Some(node) => assert!(node.run_command(&["handover"]).success),
            None => self.restart_vrrp(old),
        }
        wait_until("it has moved", LIMIT, || self.holder() != old);
    }

    /// The usual way to move its VIP. HAProxy and IPVS keep running.
    fn restart_vrrp(&mut self, n: usize) {
        let keepalived = &self.machines[n].programs[0];
        keepalived.signal(Signal::SIGTERM);
        keepalived.wait_exit(LIMIT);
        wait_until("another node has the VIP", LIMIT, || self.holder() != n);
        self.machines[n].programs[0] = self.start_vrrp(n);
    }

    /// Stops everything in the order of systemd, with the units of each package.
    fn shut_down(&mut self, n: usize) {
        let machine = &mut self.machines[n];
        if let Some(node) = &machine.node {
            node.run_command(&["node", "drain"]);
            machine.service.stop();
            node.stop(Signal::SIGTERM);
        } else {
            machine.service.stop();
        }
        for program in &machine.programs {
            program.signal(Signal::SIGTERM);
            program.wait_exit(LIMIT);
        }
        self.power_off(n);
    }

    fn power_off(&mut self, n: usize) {
        let Machine { host, service, node, programs } = &mut self.machines[n];
        host.detach();
        node.take().iter().filter(|node| !node.ended()).for_each(Node::kill_both);
        for program in programs.drain(..).filter(|program| program.exited().is_none()) {
            for pid in [program.pid()].into_iter().chain(children(program.pid())) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
        service.stop();
        host.sh(&format!(
            "ip addr flush dev eth0 to {VIP4}; rm -f /run/kube-vip/{}.*",
            host.name()
        ));
        if self.who == Ipvs {
            host.sh("ipvsadm -C; ipvsadm --stop-daemon master || true; ipvsadm --stop-daemon backup || true");
        }
        forget_connections(host);
    }

    fn power_on(&mut self, n: usize) {
        std::thread::sleep(secs(4)); // a fast machine
        self.machines[n] = self.boot(n);
        self.wait_ready();
    }

    fn count_broken(&mut self, scale: usize) -> Vec<String> {
        let to = self.address(SESSION_PORT);
        let share = |count: usize, of: u64| format!("{count} of {of}");
        let [mut far, mut own, mut short] = [(); 3].map(|()| SessionLoad::default());
        far.add(&self.client, to, 24, Duration::MAX);
        far.add(&self.client, to, 4, ms(100));
        self.hosts.iter().for_each(|host| own.add(host, to, 2, Duration::MAX));
        for _ in 0..10 * scale {
            std::thread::sleep(secs(1));
            self.move_address();
        }
        let (far, own) = (far.finish(), own.finish());
        self.wait_ready();
        short.add(&self.client, to, 24, secs(2));
        for n in (0..3).cycle().take(2 * scale) {
            self.shut_down(n);
            self.power_on(n);
        }
        let short = short.finish();
        let (mut broken, mut opened, mut needless) = (0, 0, 0);
        for _ in 0..scale.min(3) {
            let (mut load, holder) = (SessionLoad::default(), self.holder());
            load.add(&self.client, to, 60, Duration::MAX);
            wait_until("all are connected", LIMIT, || load.counts().opened == 60);
            std::thread::sleep(secs(2)); // for the sync daemon of IPVS
            self.power_off(holder);
            let counts = load.finish();
            let is_needless = |(node, _): &&(u8, _)| *node != letter(&self.hosts[holder]);
            needless += counts.broken.iter().filter(is_needless).count();
            (broken, opened) = (broken + counts.broken.len(), opened + counts.opened);
            self.power_on(holder);
        }
        if self.who == Spread {
            for counts in [&far, &own, &short] {
                counts
                    .broken
                    .iter()
                    .map(|(_, why)| why)
                    .chain(&counts.refused)
                    .for_each(|why| eprintln!("{why}"));
            }
        }
        vec![
            share(far.broken.len(), far.opened),
            share(own.broken.len(), own.opened),
            share(short.broken.len(), short.opened),
            (far.refused.len() + own.refused.len() + short.refused.len()).to_string(),
            share(broken, opened),
            needless.to_string(),
        ]
    }

    /// Returns the medians of five rounds.
    fn measure_costs(&self, scale: usize) -> Vec<String> {
        let (pattern, to) = (pattern::Pattern::new(), self.address(LOAD_PORT));
        // Returns CPU time and real time for each request in seconds, and the median latency in µs.
        let run = |width: usize, requests: usize, length: u64, fresh: bool| {
            let work = Work { requests: (requests * scale) as u64, length, fresh };
            let before = machine_cpu();
            let outcome = self.client.enter(|| Load::new(to, width, &pattern).run(work));
            let (mut outcome, count) =
                (outcome.expect("all requests are answered"), work.requests as f64);
            outcome.latencies.sort_unstable();
            let latency = f64::from(outcome.latencies[outcome.latencies.len() / 2]) / 1e3;
            ((machine_cpu() - before) / count, outcome.elapsed.as_secs_f64() / count, latency)
        };
        let round = |_| {
            let (cpu, time, _) = run(12, 40, 10_000_000, false);
            let latency = (0..12).map(|_| run(1, 100, 100, false).2).sum::<f64>() / 12.0;
            let [connection, request] = [run(8, 1000, 100, true), run(24, 10_000, 100, false)];
            [connection.0 * 1e6, request.0 * 1e6, cpu * 100.0, latency, 0.08 / time]
        };
        let rounds: Vec<[f64; 5]> = (0..5).map(round).collect();
        let median = |(n, digits): (usize, usize)| {
            let mut values: Vec<f64> = rounds.iter().map(|round| round[n]).collect();
            values.sort_by(f64::total_cmp);
            format!("{:.digits$}", values[2])
        };
        [0, 1, 2, 0, 1].into_iter().enumerate().map(median).collect()
    }
}

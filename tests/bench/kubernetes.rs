//! Measures how long clients can't reach the addresses of a Kubernetes cluster after a fault, and how
//! much load kube-vip causes. `scripts/bench kubernetes` starts it once for each program.
//!
//! The nodes have no list of each other. Each line of the output is a row of the table: what happened,
//! and the result.

use lab::figures::in_seconds;
use lab::kubernetes::{Kubernetes, service};
use lab::net::VIP4;
use lab::observe::count_answering;
use lab::process::{children, rss_kib};
use lab::{
    Backend, CommandOutput, Host, Kind, Lab, Node, Prober, isolated_program, ms, secs, wait_until,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::net::Ipv4Addr;
use std::process::Command;
use std::time::{Duration, Instant};

/// Address of the first Service.
const WEB: Ipv4Addr = Ipv4Addr::new(10, 99, 4, 1);
/// Room for all Services, in the network of the nodes.
const SERVICES: &str = "10.99.4.1-10.99.29.250";
/// More Services than one node can hold.
const MANY: usize = 5000;
/// A fault of the node with this index, and everything until the node works again.
type Fault = fn(&mut Scene, usize);
const FAULTS: [(&str, &str, Fault); 4] = [
    ("killed", "kill -9 of everything on the holder", Scene::kill),
    ("frozen", "SIGSTOP of everything on the holder", Scene::freeze),
    ("power", "the holder loses power", Scene::power_off),
    ("api-server", "the holder's API server is killed", Scene::kill_server),
];
const OTHERS: [&str; 5] = ["api-servers", "reboots", "services", "costs", "many"];
/// Number of times that each address loses its holder by each fault.
const TRIALS: usize = 3;
/// For all API servers, and of an overload.
const OUTAGE: Duration = secs(30);
/// Time over which writes and CPU time are counted.
const SPAN: Duration = secs(15);
/// Waiting ends long before this, unless kube-vip has a fault.
const LIMIT: Duration = secs(600);

struct Scene {
    cluster: Kubernetes,
    nodes: Vec<Node>,
    client: Host,
    web: Host,
    /// Writes per second without kube-vip.
    calm: f64,
}

fn main() {
    let mut words = std::env::args().skip_while(|word| word != "measure");
    if words.next().is_none() {
        return; // `cargo test --benches`: nothing to do
    }
    let only: Vec<String> = words.filter(|word| word != "--bench").collect(); // added by Cargo
    let names: Vec<&str> = FAULTS.iter().map(|(name, ..)| *name).chain(OTHERS).collect();
    if let Some(wrong) = only.iter().find(|word| !names.contains(&word.as_str())) {
        eprintln!("{wrong:?} is none of these: {}", names.join(" "));
        std::process::exit(64);
    }
    let is_chosen = |name: &str| only.is_empty() || only.iter().any(|word| word == name);
    isolated_program(lab::Users::of_machine_if_root(), secs(7200), || {
        let lab = Lab::new();
        let cluster = Kubernetes::start(&lab, 3);
        let (client, web) = (lab.host("client"), lab.host("web"));
        let _backend = Backend::start(&web, 8080, Kind::Name);
        let mut scene = Scene { cluster, nodes: Vec::new(), client, web, calm: 0.0 };
        let is_many = only.iter().any(|word| word == "many"); // takes long
        scene.start(is_chosen("costs") || is_many);
        for (_, what, fault) in FAULTS.iter().filter(|(name, ..)| is_chosen(name)) {
            scene.measure(what, *fault);
        }
        if is_chosen("api-servers") {
            for _ in 0..TRIALS {
                scene.stop_servers();
            }
        }
        if is_chosen("reboots") {
            for _ in 0..TRIALS {
                scene.reboot_all();
            }
        }
        if is_chosen("costs") {
            scene.costs("1 Service");
            scene.create_services("a", 100);
            scene.costs("100 Services");
        }
        if is_chosen("services") {
            scene.create_services("b", 1000);
        }
        if is_chosen("costs") && is_chosen("services") {
            scene.costs("1,100 Services");
        }
        if is_many {
            scene.create_services("c", MANY - scene.held());
            scene.costs("5,000 Services");
        }
        if is_chosen("services") || is_many {
            scene.overload();
            scene.lose_many();
            scene.delete_many();
        }
    });
}

fn signal_all(node: &Node, signal: Signal) {
    let keeper = node.keeper_pid();
    for pid in children(keeper).into_iter().chain([keeper]) {
        kill(Pid::from_raw(pid), signal).expect("it runs");
    }
}

/// Prints a row of the table.
fn row(what: &str, result: &str) {
    println!("| {what} | {result} |");
}

/// Prints the rows for both addresses: the median and the range of their outages.
fn outage_rows(what: &str, [vip, web]: [Vec<Duration>; 2]) {
    for (whose, outages) in [("control plane", vip), ("Service", web)] {
        let trials = outages.len();
        row(&format!("{what}: {whose}"), &format!("{} s, trials: {trials}", in_seconds(outages)));
    }
}

impl Scene {
    fn start(&mut self, costs: bool) {
        if costs {
            self.calm = self.writes();
        }
        for host in self.cluster.hosts.iter().chain([&self.client]) {
            host.sh("ip route add 10.99.0.0/16 dev eth0");
        }
        let begun = Instant::now();
        self.nodes = self.cluster.pods(SERVICES, "");
        wait_until("one has the VIP", LIMIT, || self.nodes.iter().any(Node::has_vip));
        row("first start until a node has the VIP", &format_secs(begun));
        let begun = Instant::now();
        self.cluster.create(&service("web", &format!("loadBalancerIP: {WEB},"), &self.web, None));
        Prober::connect(&self.client, (WEB, 80).into()).wait_answer(LIMIT);
        row("a new Service answers after", &format_secs(begun));
        self.wait_ready();
    }

    fn watch(&self) -> [Prober; 2] {
        [(VIP4, 6443), (WEB, 80)].map(|to| Prober::connect(&self.client, to.into()))
    }

    /// Waits until both addresses answer and all nodes take part.
    fn wait_ready(&self) {
        let is_ready = |node: &Node| {
            // Not `Node::status`: the program for comparison may have other fields.
            let CommandOutput { stdout: json, .. } = node.run_command(&["status", "--json"]);
            serde_json::from_str(&json).is_ok_and(|status: serde_json::Value| {
                status["raftRole"] != "quiet" && status["redundancy"]["isSafe"] != false
            })
        };
        wait_until("all nodes take part", LIMIT, || self.nodes.iter().all(is_ready));
        self.watch().iter().for_each(|prober| prober.wait_answer(LIMIT));
    }

    fn wait_taken_over(&self, address: Ipv4Addr, old: usize) {
        wait_until("another node has the VIP", LIMIT, || {
            self.nodes.iter().enumerate().any(|(i, node)| i != old && node.host.has(address))
        });
    }

    /// Repeats a fault until each address has lost its holder often enough.
    fn measure(&mut self, what: &str, fault: Fault) {
        let mut outages = [Vec::new(), Vec::new()];
        while let Some(next) = outages.iter().position(|outages| outages.len() < TRIALS) {
            let holders = [VIP4, WEB].map(|address| {
                lab::wait_for("it has a holder", LIMIT, || {
                    self.nodes.iter().position(|node| node.host.has(address))
                })
            });
            let probers = self.watch();
            fault(self, holders[next]);
            self.wait_ready();
            for (i, prober) in probers.iter().enumerate() {
                if holders[i] == holders[next] {
                    outages[i].push(prober.longest_outage());
                }
            }
        }
        outage_rows(what, outages);
    }

    fn wait_lost(&self, old: usize) {
        self.wait_taken_over(VIP4, old);
        self.wait_taken_over(WEB, old);
    }

    fn kill(&mut self, old: usize) {
        self.nodes[old].kill_both();
        self.wait_lost(old);
        self.nodes[old].restart();
    }

    fn freeze(&mut self, old: usize) {
        signal_all(&self.nodes[old], Signal::SIGSTOP);
        self.wait_lost(old);
        signal_all(&self.nodes[old], Signal::SIGCONT);
    }

    /// For a while, all nodes only run a tenth of the time.
    fn overload(&self) {
        let all: Vec<Ipv4Addr> = self.nodes.iter().flat_map(list_held).chain([VIP4]).collect();
        let answering = || count_answering(&self.client, &all);
        wait_until("all addresses answer", LIMIT, || answering() == all.len());
        let (probers, begun) = (self.watch(), Instant::now());
        while begun.elapsed() < OUTAGE {
            for (signal, millis) in [(Signal::SIGSTOP, 900), (Signal::SIGCONT, 100)] {
                self.nodes.iter().for_each(|node| signal_all(node, signal));
                std::thread::sleep(Duration::from_millis(millis));
            }
        }
        let (begun, left) = (Instant::now(), answering());
        let time = until(begun, all.len(), answering);
        row(
            "30 s of overload: all addresses answer after",
            &format!("{time} ({left} of {} at once)", all.len()),
        );
        self.wait_ready();
        outage_rows("30 s of overload", probers.map(|prober| vec![prober.longest_outage()]));
    }

    fn power_off(&mut self, old: usize) {
        self.nodes[old].host.detach();
        self.nodes[old].kill_both();
        self.cluster.servers[old].signal(Signal::SIGKILL);
        self.wait_lost(old);
        self.boot(old);
    }

    /// Starts a machine that is off, with an empty `/run`.
    fn boot(&mut self, old: usize) {
        let node = &self.nodes[old];
        wait_until("the kernel has removed what was left", LIMIT, || {
            !node.has_vip() && !node.host.has(WEB)
        });
        lab::sh(&format!("rm -rf /run/kube-vip/{}*", node.id()));
        node.host.attach();
        node.restart();
        self.cluster.restart_server(old);
    }

    fn kill_server(&mut self, old: usize) {
        self.cluster.servers[old].signal(Signal::SIGKILL);
        self.wait_taken_over(VIP4, old);
        self.cluster.restart_server(old);
    }

    /// Without an API server, the control plane's address can only answer pings.
    fn stop_servers(&mut self) {
        let [_, web] = self.watch();
        let vip = Prober::start(&self.client, VIP4);
        self.cluster.servers.iter().for_each(|server| server.signal(Signal::SIGKILL));
        std::thread::sleep(OUTAGE);
        self.cluster.restart_server(0);
        let first_ready = Instant::now();
        vip.wait_answer(LIMIT);
        row(
            "no API server for 30 s: the control plane answers after the first one is ready",
            &format_secs(first_ready),
        );
        (1..3).for_each(|host| self.cluster.restart_server(host));
        self.wait_ready();
        let outages = [vip, web].map(|prober| vec![prober.longest_outage()]);
        outage_rows("no API server for 30 s", outages);
    }

    fn reboot_all(&mut self) {
        let probers = self.watch();
        for node in 0..self.nodes.len() {
            assert!(self.nodes[node].stop(Signal::SIGTERM).success());
            self.nodes[node].host.detach();
            self.cluster.servers[node].signal(Signal::SIGKILL);
            self.boot(node);
            self.wait_ready();
        }
        outage_rows(
            "all nodes reboot in turn",
            probers.map(|prober| vec![prober.longest_outage()]),
        );
    }

    fn create_services(&self, prefix: &str, count: usize) {
        let probers = self.watch();
        let before = self.held();
        let begun = Instant::now();
        self.cluster.create_services(prefix, count);
        let what = format!("{count} new Services");
        row(&format!("{what}: created after"), &format_secs(begun));
        let addresses =
            "get services -n default -o jsonpath={.items[*].status.loadBalancer.ingress[*].ip}";
        let known = || self.cluster.kubectl_ok(addresses).split_whitespace().count();
        row(&format!("{what}: all have a VIP after"), &until(begun, before + count, known));
        row(
            &format!("{what}: nodes hold all of them after"),
            &until(begun, before + count, || self.held()),
        );
        outage_rows(&what, probers.map(|prober| vec![prober.longest_outage()]));
    }

    /// Kills the node with the most addresses.
    fn lose_many(&self) {
        let (all, lost) = (self.held(), self.nodes.iter().max_by_key(|node| count_held(node)));
        let Some(lost) = lost.filter(|_| all > 0) else { return };
        let others = self.nodes.iter().filter(|node| node.id() != lost.id());
        let (count, begun) = (count_held(lost), Instant::now());
        lost.kill_both();
        let time = until(begun, all, || others.clone().map(count_held).sum());
        row(
            "kill -9 of the node with most addresses: others have all after",
            &format!("{time} ({count} addresses)"),
        );
        // If it had the control plane's address too, that takes longer, and belongs to no later row.
        lost.restart();
        self.wait_ready();
    }

    /// Deletes all Services but the first. An API server may give up before it has deleted thousands.
    fn delete_many(&self) {
        let (probers, begun) = (self.watch(), Instant::now());
        self.client.sh(&format!(
            "cd /run/lab; curl -sSf --retry 10 --retry-all-errors -X DELETE -o /dev/null \
             --cacert pki/ca.crt --cert admin.crt --key admin.key \
             'https://{}:6443/api/v1/namespaces/default/services?fieldSelector=metadata.name!=web,metadata.name!=kubernetes'",
            self.cluster.hosts[0].ip4()
        ));
        let what = "all other Services are deleted";
        row(&format!("{what}: deleted after"), &format_secs(begun));
        wait_until("only the first Service is left", LIMIT, || self.held() == 1);
        row(&format!("{what}: their addresses are gone after"), &format_secs(begun));
        outage_rows(what, probers.map(|prober| vec![prober.longest_outage()]));
    }

    /// Returns the number of addresses of Services that a node has.
    fn held(&self) -> usize {
        self.nodes.iter().map(count_held).sum()
    }

    /// Measures an idle cluster.
    fn costs(&self, what: &str) {
        // Events are written last. A new Service gets two, or one if many arrive at once.
        let count_events = || {
            let events =
                "get events -n default --field-selector involvedObject.kind=Service -o name";
            self.cluster.kubectl_ok(events).lines().count()
        };
        wait_until("all Events are written", LIMIT, || {
            let before = count_events();
            std::thread::sleep(secs(3)); // longer than the pause after a failed write
            before >= self.held() && count_events() == before
        });

        let cpu = || self.nodes.iter().map(cpu).collect::<Vec<u64>>();
        let before = cpu();
        row(
            &format!("{what}: writes per second"),
            &format!("{:.1}", (self.writes() - self.calm).max(0.0)),
        );
        let busy = cpu()
            .into_iter()
            .zip(before)
            .map(|(now, before)| format!("{:.1}", (now - before) as f64 / SPAN.as_secs_f64()));
        row(
            &format!("{what}: CPU of each node, % of a core"),
            &busy.collect::<Vec<_>>().join(", "),
        );
        let memory = |of: fn(i32) -> u64| {
            let sum = |node: &Node| processes(node).into_iter().map(of).sum::<u64>();
            let mib = |node| format!("{:.1}", sum(node) as f64 / 1024.0);
            self.nodes.iter().map(mib).collect::<Vec<_>>().join(", ")
        };
        row(&format!("{what}: RSS of each node, MiB"), &memory(rss_kib));
        row(&format!("{what}: PSS of each node, MiB"), &memory(pss_kib));
    }

    /// Returns the number of writes to the cluster's database per second.
    fn writes(&self) -> f64 {
        let revision = || {
            let mut curl = Command::new("curl");
            curl.args(["-s", "http://10.99.0.4:2379/v3/kv/range", "-d", "{\"key\": \"AA==\"}"]);
            let out = self.client.run(&curl);
            let answer: serde_json::Value = serde_json::from_slice(&out.stdout).expect("JSON");
            let revision = answer["header"]["revision"].as_str();
            revision.and_then(|text| text.parse::<u32>().ok()).expect("a number")
        };
        let before = revision();
        std::thread::sleep(SPAN);
        f64::from(revision() - before) / SPAN.as_secs_f64()
    }
}

/// Returns the addresses of Services that are on the node's interface.
fn list_held(node: &Node) -> Vec<Ipv4Addr> {
    // `ip` fails if the addresses change meanwhile.
    let list = node.host.sh(
        "ip -o -4 addr show dev eth0 | grep -oE 'inet 10.99.([4-9]|[12][0-9])[.][0-9]+' || true",
    );
    list.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

fn count_held(node: &Node) -> usize {
    list_held(node).len()
}

fn format_secs(begun: Instant) -> String {
    format!("{:.1} s", begun.elapsed().as_secs_f64())
}

/// Waits until `count` returns `wanted`, or hasn't changed for a while.
fn until(begun: Instant, wanted: usize, count: impl Fn() -> usize) -> String {
    let (mut last, mut changed) = (count(), Instant::now());
    while last < wanted {
        if changed.elapsed() > secs(30) {
            return format!("only {last} of {wanted}");
        }
        // Counting takes much of a core, and the kernel's lock for addresses.
        std::thread::sleep(ms(200));
        let now = count();
        if now != last {
            (last, changed) = (now, Instant::now());
        }
    }
    format_secs(begun)
}

/// Returns the keeper and the daemon.
fn processes(node: &Node) -> Vec<i32> {
    children(node.keeper_pid()).into_iter().chain([node.keeper_pid()]).collect()
}

/// Returns a process's memory in KiB. Pages that several processes share are divided among them.
fn pss_kib(pid: i32) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("Pss:"));
    line.and_then(|line| line.trim().trim_end_matches(" kB").parse().ok()).unwrap_or(0)
}

/// Returns the CPU time of both processes in hundredths of a second.
fn cpu(node: &Node) -> u64 {
    let of = |pid: i32| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let times = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
        times.filter_map(|ticks| ticks.parse::<u64>().ok()).sum::<u64>()
    };
    processes(node).into_iter().map(of).sum()
}

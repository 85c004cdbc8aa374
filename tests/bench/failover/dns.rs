//! Measures how long DNS clients wait for a reply when the address is moved, a machine is lost, or
//! the DNS server fails. Two machines run a DNS server each, and a client sends a query to the
//! shared address every 20 ms. Compares kube-vip with keepalived and its usual check script.

use super::scene::{Scene, until};
use super::table::span;
use super::timeline::{longest_gap, spread};
use kube_vip_status::NodeRole;
use lab::net::VIP4;
use lab::node::kube_vip;
use lab::{Host, LAB_DIR, Node, NodeConfig, Process, ms, secs};
use nix::sys::signal::Signal;
use std::net::UdpSocket;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const QUERY_INTERVAL: Duration = ms(20);
/// A DNS query for the A record of `server.lan`.
const QUESTION: &[u8] = b"me\x01\0\0\x01\0\0\0\0\0\0\x06server\x03lan\0\0\x01\0\x01";
/// If the address hasn't moved by then, it never will.
const MOVE_TIMEOUT: Duration = secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Moved,
    Lost,
    Killed,
    Hung,
    ServFail,
}

const FAULTS: [(Fault, &str); 5] = [
    (Fault::Moved, "moved by order (keepalived: stopped)"),
    (Fault::Lost, "the machine loses its power"),
    (Fault::Killed, "the name server is killed"),
    (Fault::Hung, "the name server hangs (SIGSTOP)"),
    (Fault::ServFail, "the name server answers SERVFAIL"),
];

/// dnsmasq and its upstream server, which knows one name, or fails.
struct Server {
    process: Process,
    fails: Arc<AtomicBool>,
}

impl Server {
    fn start(host: &Host) -> Server {
        let (upstream, own) =
            (host.enter(|| UdpSocket::bind("127.0.0.1:0").expect("a free port")), host.ip4());
        let port = upstream.local_addr().expect("bound").port();
        let fails = Arc::new(AtomicBool::new(false));
        let failing = fails.clone();
        std::thread::spawn(move || {
            let mut text = [0; 512];
            while let Ok((len, from)) = upstream.recv_from(&mut text) {
                let mut answer = text[..len].to_vec();
                (answer[2], answer[3], answer[11]) =
                    (0x81, if failing.load(Relaxed) { 0x82 } else { 0x80 }, 0);
                if !failing.load(Relaxed) {
                    let end = 12
                        + answer[12..].iter().position(|byte| *byte == 0).expect("a name ends")
                        + 5;
                    answer.truncate(end);
                    answer[7] = 1;
                    // the name above, type A, class IN, TTL 0, 4 bytes
                    answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4]);
                    answer.extend(own.octets());
                }
                let _ = upstream.send_to(&answer, from);
            }
        });
        let mut command = Command::new("dnsmasq");
        command.args([
            "--no-daemon",
            "--conf-file=/dev/null",
            "--no-resolv",
            "--no-hosts",
            "--cache-size=0",
        ]);
        command.arg(format!("--server=127.0.0.1#{port}"));
        Server { process: host.spawn(&format!("dns-{}", host.name()), &command), fails }
    }
}

/// When each query was sent, and which node replied.
type QueryLog = Arc<Mutex<Vec<(Instant, Option<u8>)>>>;

/// Sends each query from a new port, until it is dropped.
struct Client {
    asked: QueryLog,
    ends: Arc<AtomicBool>,
}

impl Client {
    fn start(host: &Host) -> Client {
        let client = Client { asked: QueryLog::default(), ends: Arc::default() };
        let (asked, ends, host) = (client.asked.clone(), client.ends.clone(), host.clone());
        std::thread::spawn(move || {
            host.join_namespace();
            let (mut open, mut next) = (Vec::<(usize, UdpSocket)>::new(), Instant::now());
            while !ends.load(Relaxed) {
                let socket = UdpSocket::bind("0.0.0.0:0").expect("a free port");
                socket.set_nonblocking(true).expect("a socket");
                // if unreachable, the query counts as unanswered
                let _ = socket.connect((VIP4, 53)).and_then(|()| socket.send(QUESTION));
                let mut asked_now = asked.lock().expect("not poisoned");
                asked_now.push((Instant::now(), None));
                open.push((asked_now.len() - 1, socket));
                drop(asked_now);
                next += QUERY_INTERVAL;
                // paces the queries
                std::thread::sleep(next.saturating_duration_since(Instant::now()));
                let mut asked = asked.lock().expect("not poisoned");
                open.retain(|(number, socket)| {
                    let mut text = [0; 512];
                    let good = socket
                        .recv(&mut text)
                        .ok()
                        .filter(|len| text[3] & 15 == 0 && *len > QUESTION.len());
                    asked[*number].1 = good.map(|len| text[len - 1]);
                    good.is_none() && asked[*number].0.elapsed() < secs(1)
                });
            }
        });
        client
    }

    /// Returns the node that replied to all of the newest `last` queries, if it was a single one.
    fn served_by(&self, last: usize) -> Option<u8> {
        let asked = self.asked.lock().expect("not poisoned");
        let newest: Vec<Option<u8>> =
            asked.iter().rev().skip(2).take(last).map(|(_, by)| *by).collect();
        newest
            .first()
            .copied()
            .flatten()
            .filter(|by| newest.len() == last && newest.iter().all(|other| *other == Some(*by)))
    }

    /// Returns the longest time without a reply since then in ms, and the number of unanswered
    /// queries.
    fn waited(&self, since: Instant) -> (f64, usize) {
        let asked = self.asked.lock().expect("not poisoned");
        let asked: Vec<(f64, bool)> = asked
            .iter()
            .filter_map(|(at, by)| {
                Some((
                    at.checked_duration_since(since - secs(1))?.as_secs_f64() * 1000.0,
                    by.is_some(),
                ))
            })
            .collect();
        let lost = asked
            .iter()
            .rev()
            .skip_while(|(_, answered)| !answered)
            .filter(|(_, answered)| !answered)
            .count();
        (longest_gap(&asked, (0.0, f64::INFINITY)).map_or(0.0, |(from, to)| to - from), lost)
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.ends.store(true, Relaxed);
    }
}

/// Two nodes, plus a witness for kube-vip.
enum Pair {
    Ours(Vec<Node>),
    /// keepalived, and the loops that check each DNS server.
    Keepalived(Vec<Process>, Vec<Process>),
}

impl Pair {
    fn ours(scene: &Scene) -> Pair {
        let node = |host: &Host| {
            let mut config = NodeConfig {
                timing: "lan".into(),
                ..NodeConfig::member(host, &scene.nodes, false)
            };
            config.witness = host.name() == "n3";
            config.extra = vec!["follow: {dns: server.lan}".into()];
            Node::start(host, &config)
        };
        Pair::Ours(scene.nodes.iter().map(node).collect())
    }

    /// keepalived with its defaults, and a check with dig(1) every second. The check is a separate
    /// loop, because keepalived can't run scripts inside user namespaces.
    fn keepalived(scene: &Scene) -> Pair {
        let node = |(n, host): (usize, &Host)| {
            let (file, name) = (format!("{LAB_DIR}/dns-keepalived-{}", host.name()), host.name());
            let text = format!(
                "vrrp_track_file dns {{\n file {file}\n weight 0\n}}\nvrrp_instance vip {{\n state BACKUP\n nopreempt\n interface eth0\n \
                 virtual_router_id 51\n advert_int 1\n priority {}\n virtual_ipaddress {{ {VIP4}/32 dev eth0 }}\n track_file {{\n dns\n }}\n}}\n",
                200 - 50 * n
            );
            let write = |file: String, text: &str| {
                std::fs::write(file, text).expect("the lab's directory is writable")
            };
            write(format!("{file}.conf"), &text);
            write(file.clone(), "1\n");
            let asks = "dig +short +time=1 +tries=1 @127.0.0.1 server.lan | grep -q '^[0-9]'";
            let checks = format!("while :; do {asks}; echo $? > {file}; sleep 1; done");
            let checks =
                host.spawn(&format!("dig-{name}"), Command::new("sh").args(["-c", &checks]));
            let mut command = Command::new("keepalived");
            command.args(["-n", "-l", "-D", "-P", "-f", &format!("{file}.conf")]);
            command.args(["-p", &format!("{file}.pid"), "-r", &format!("{file}.vrrp.pid")]);
            (host.spawn(&format!("keepalived-{name}"), &command), checks)
        };
        let (nodes, checks) = scene.nodes[..2].iter().enumerate().map(node).unzip();
        Pair::Keepalived(nodes, checks)
    }

    /// Returns true if every node reports that it could hold the address.
    fn is_ready(&self) -> bool {
        match self {
            Pair::Ours(nodes) => nodes[..2].iter().all(|node| {
                node.status().is_some_and(|s| {
                    s.leader.is_some()
                        && s.role != NodeRole::Quiet
                        && s.addresses[0].service_problem.is_none()
                })
            }),
            Pair::Keepalived(..) => ["n1", "n2"].iter().all(|name| {
                std::fs::read_to_string(format!("{LAB_DIR}/dns-keepalived-{name}"))
                    .is_ok_and(|found| found == "0\n")
            }),
        }
    }

    fn hand_over(&self, from: usize) {
        match self {
            Pair::Ours(nodes) => {
                nodes[from].host.run(kube_vip().arg("handover").arg("-c").arg(nodes[from].file()));
            }
            Pair::Keepalived(nodes, _) => nodes[from].signal(Signal::SIGTERM),
        }
    }

    fn end(self, scene: &Scene) {
        match self {
            Pair::Ours(nodes) => {
                nodes.iter().filter(|node| !node.ended()).for_each(|node| {
                    node.stop(Signal::SIGTERM);
                });
                nodes.iter().for_each(|node| drop(std::fs::remove_dir_all(node.state_dir())));
            }
            Pair::Keepalived(nodes, checks) => {
                checks.iter().for_each(|checks| checks.signal(Signal::SIGKILL));
                nodes
                    .iter()
                    .filter(|node| node.exited().is_none())
                    .for_each(|node| node.signal(Signal::SIGTERM));
                nodes.iter().for_each(|node| {
                    node.wait_exit(secs(10));
                });
                nodes.iter().for_each(|node| drop(std::fs::remove_file(node.log())));
            }
        }
        scene.nodes.iter().for_each(|host| {
            drop(host.sh(&format!("ip addr del {VIP4}/32 dev eth0 2>/dev/null || true")))
        });
    }
}

/// Tests one fault. Returns the longest wait and the number of unanswered queries, or `None` if the
/// address never moved.
fn trial(scene: &Scene, fault: Fault, pair: Pair) -> Result<Option<(f64, usize)>, String> {
    let servers: Vec<Server> = scene.nodes[..2].iter().map(Server::start).collect();
    let client = Client::start(&scene.client);
    let served = until("one name server answers, and the other is ready", secs(40), || {
        client.served_by(75).filter(|_| pair.is_ready())
    });
    let result = served.map(|by| {
        let (holder, fault_at) = (usize::from(by) - 1, Instant::now());
        match fault {
            Fault::Moved => pair.hand_over(holder),
            Fault::Lost => scene.nodes[holder].detach(),
            Fault::Killed => servers[holder].process.signal(Signal::SIGKILL),
            Fault::Hung => servers[holder].process.signal(Signal::SIGSTOP),
            Fault::ServFail => servers[holder].fails.store(true, Relaxed),
        }
        let moved = until("the other answers", MOVE_TIMEOUT, || {
            client.served_by(25).filter(|new| *new != by)
        });
        moved.ok().map(|_| client.waited(fault_at))
    });
    scene.mend();
    pair.end(scene);
    for Server { process, .. } in servers {
        process.signal(Signal::SIGKILL);
        process.wait_exit(secs(5));
    }
    result
}

/// Tests all faults with one program after the other, and prints a table.
pub fn measure(scene: &Scene, trials: usize) {
    println!(
        "| what happens | | longest wait for an answer: median | longest | questions without an answer, median |\n|---|---|---:|---:|---:|"
    );
    type Start = fn(&Scene) -> Pair;
    let pairs: [(&str, Start); 2] =
        [("kube-vip", Pair::ours), ("keepalived, dig each second", Pair::keepalived)];
    for (fault, title) in FAULTS {
        for (name, start) in pairs {
            let all: Vec<_> = (0..trials).map(|_| trial(scene, fault, start(scene))).collect();
            all.iter()
                .filter_map(|trial| trial.as_ref().err())
                .for_each(|why| eprintln!("{name}, {title}: {why}"));
            let moved: Vec<(f64, usize)> = all.iter().flatten().copied().flatten().collect();
            let stuck = all.iter().filter(|trial| matches!(trial, Ok(None))).count();
            let [_, median, longest] =
                spread(moved.iter().map(|(wait, _)| *wait)).unwrap_or_default().map(span);
            let [_, lost, _] =
                spread(moved.iter().map(|(_, lost)| *lost as f64)).unwrap_or_default();
            let never =
                if stuck > 0 { format!(" (never in {stuck} of {trials})") } else { String::new() };
            println!("| {title} | {name} | {median} | {longest}{never} | {lost} |");
        }
    }
}

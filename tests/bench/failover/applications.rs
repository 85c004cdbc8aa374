//! What real clients see when the VIP moves. They reach their servers through a pair of kube-vip, or
//! of keepalived with HAProxy. Each server sends four times a second.

use super::Timers;
use super::keepalived::{self, Tuning};
use lab::figures::in_seconds;
use lab::{Backend, Host, Kind, LAB_DIR, Lab, Node, NodeConfig, Prober, Process};
use lab::{ms, secs, sh, wait_for, wait_until};
use nix::sys::signal::Signal;
use std::fs;
use std::io::{ErrorKind, Read};
use std::net::{Ipv4Addr, TcpStream};
use std::process::Command;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

const ECHO_PORT: u16 = 7;
const PORTS: [u16; 5] = [ECHO_PORT, 22, 80, 1883, 5432];
/// Time between two pings, and between two looks at the clients.
const TICK: Duration = ms(20);
/// How long the clients run before the event.
const WARM_UP: Duration = secs(3);
/// Longer than the keepalive of MQTT and curl.
const WATCH_TIME: Duration = secs(70);
const PATIENCE: Duration = secs(60);

struct Application {
    title: &'static str,
    /// Prints what it receives from `$VIP`.
    client: &'static str,
    server: &'static str,
}

const APPLICATIONS: [Application; 5] = [
    Application {
        title: "`mosquitto_sub`",
        client: "mosquitto_sub -h $VIP -t ticks",
        server: "printf 'listener 1883\nallow_anonymous true\nuser root\n' >mosquitto.conf
                 mosquitto -c mosquitto.conf &
                 until tail -f ticks | mosquitto_pub -t ticks -l; do sleep 1; done",
    },
    Application {
        title: "`mosquitto_sub` with a keepalive of 5 s",
        client: "mosquitto_sub -h $VIP -t ticks -k 5",
        server: "", // the same broker
    },
    Application {
        title: "a download by curl",
        client: "curl --silent --no-buffer --noproxy '*' http://$VIP/large",
        server: "truncate -s 1G large
                 echo \"daemon off; master_process off; events {}
                   http { access_log off; output_buffers 1 1k; limit_rate 4k; server { root $PWD; } }\" >nginx.conf
                 mkdir -p /var/lib/nginx; nginx -e stderr -c $PWD/nginx.conf",
    },
    Application {
        title: "`ssh … tail -f`",
        client: "ssh -qn -F none -i key -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null \
                 -o KexAlgorithms=curve25519-sha256 $VIP tail -n1 -f $PWD/ticks",
        server: "ssh-keygen -q -N '' -t ed25519 -f key; mkdir /run/sshd
                 printf 'root:*:0:0::/run:/bin/sh\nsshd:*:999:65534::/run:/bin/false\n' >passwd
                 mount --bind passwd /etc/passwd
                 /usr/sbin/sshd -De -f /dev/null -h $PWD/key -o AuthorizedKeysFile=$PWD/key.pub -o StrictModes=no",
    },
    Application {
        title: "`psql` in a query",
        client: "psql -h $VIP -U nobody postgres \
                 -c 'DO $$ BEGIN LOOP RAISE NOTICE $x$tick$x$; PERFORM pg_sleep(0.25); END LOOP; END $$' \
                 2>&1 | grep --line-buffered NOTICE",
        server: "bin=$(ls -d /usr/lib/postgresql/*/bin | tail -n1); as_nobody='setpriv --reuid nobody'
                 install -d -o nobody /run/database; cd /run/database
                 $as_nobody $bin/initdb --no-sync --no-locale .
                 echo 'host all all all trust' >pg_hba.conf
                 $as_nobody $bin/postgres -D . -h '*' -k '' -c tcp_user_timeout=100s",
    },
];

#[derive(Clone, Copy)]
enum Event {
    /// The program on the holder is stopped.
    Handover,
    PowerCut,
}

#[derive(Clone, Copy)]
enum Program {
    KubeVip,
    Keepalived(Tuning),
}

/// The programs of a node. They end when this is dropped.
enum Running {
    KubeVip(Box<Node>),
    Keepalived { keepalived: Process, haproxy: Process, tuning: Tuning },
}

impl Running {
    fn stop(&self) {
        match self {
            Self::KubeVip(node) => node.signal(Signal::SIGTERM),
            Self::Keepalived { keepalived, haproxy, tuning } => {
                // While the node still has the VIP, the clients learn that their connections have ended.
                if matches!(tuning, Tuning::Tuned) {
                    haproxy.signal(Signal::SIGTERM);
                    wait_for("HAProxy exits", PATIENCE, || haproxy.exited());
                }

                keepalived.signal(Signal::SIGTERM);
            }
        }
    }
}

/// A column of the table: two nodes and a client of their own.
struct Site {
    event: Event,
    program: Program,
    vip: Ipv4Addr,
    nodes: [Host; 2],
    client: Host,
    /// Also the router of the nodes.
    server: Ipv4Addr,
}

/// What the clients saw in one trial.
struct Outcome {
    ping_silence: Duration,
    /// From the first answered ping until the reset of a socket that only waits.
    reset_delay: Duration,
    /// The longest silence of each of the [`APPLICATIONS`].
    silences: Vec<Duration>,
}

/// Prints the table.
pub fn measure(trials: usize) {
    let lab = Lab::new();
    let server = lab.host("server");
    let _echo = Backend::start(&server, ECHO_PORT, Kind::Echo);
    let _servers = start_servers(&server);

    let mut sites = Vec::new();
    for event in [Event::Handover, Event::PowerCut] {
        for program in [
            Program::KubeVip,
            Program::Keepalived(Tuning::Default),
            Program::Keepalived(Tuning::Tuned),
        ] {
            let number = sites.len() as u8;
            sites.push(Site {
                event,
                program,
                vip: Ipv4Addr::new(10, 99, 0, 101 + number),
                nodes: ["a", "b"].map(|letter| lab.host(&format!("node{number}{letter}"))),
                client: lab.host(&format!("client{number}")),
                server: server.ip4(),
            });
        }
    }

    let columns: Vec<Vec<Outcome>> = thread::scope(|scope| {
        let runs = Vec::from_iter(sites.iter().map(|site| scope.spawn(|| site.repeat(trials))));
        runs.into_iter().map(|run| run.join().expect("all trials work")).collect()
    });

    println!("The longest silence in seconds: median of {trials} trials (least to greatest).\n");
    println!("| | handover | keepalived | tuned | power cut | keepalived | tuned |");
    println!("|---|---|---|---|---|---|---|");
    print_row("ping", &columns, |outcome| outcome.ping_silence);
    for (index, application) in APPLICATIONS.iter().enumerate() {
        print_row(application.title, &columns, |outcome| outcome.silences[index]);
    }
    print_row("from the first ping to the reset of an idle socket", &columns, |outcome| {
        outcome.reset_delay
    });
}

fn print_row(title: &str, columns: &[Vec<Outcome>], figure: impl Fn(&Outcome) -> Duration) {
    print!("| {title} |");
    for outcomes in columns {
        let is_endless = outcomes.iter().all(|outcome| figure(outcome) >= WATCH_TIME);
        if is_endless {
            print!(" over {} |", WATCH_TIME.as_secs());
        } else {
            print!(" {} |", in_seconds(outcomes.iter().map(&figure)));
        }
    }
    println!();
}

fn spawn_script(host: &Host, name: &str, script: &str) -> Process {
    let name = format!("{}-{name}", host.name());
    host.spawn(&name, Command::new("sh").args(["-c", script]).current_dir(LAB_DIR))
}

fn start_servers(host: &Host) -> Vec<Process> {
    sh(&format!("touch {LAB_DIR}/ticks"));
    let mut servers =
        vec![spawn_script(host, "ticks", "while sleep 0.25; do echo tick; done >>ticks")];
    for application in &APPLICATIONS {
        servers.push(spawn_script(host, "applications", application.server));
    }

    wait_until("all servers listen", PATIENCE, || {
        let sockets = host.sh("ss -lnt");
        PORTS.iter().all(|port| sockets.contains(&format!(":{port} ")))
    });
    servers
}

impl Site {
    fn repeat(&self, trials: usize) -> Vec<Outcome> {
        let mut outcomes = Vec::new();
        for _ in 0..trials {
            outcomes.push(self.run_trial());

            for host in self.nodes.iter().chain([&self.client]) {
                host.power_off();
                host.power_on();
            }
        }
        outcomes
    }

    fn run_trial(&self) -> Outcome {
        let programs = match self.program {
            Program::KubeVip => self.start_kube_vip(),
            Program::Keepalived(tuning) => [0, 1].map(|index| self.start_keepalived(index, tuning)),
        };
        let mut clients = self.start_clients();
        let socket =
            self.client.enter(|| TcpStream::connect((self.vip, ECHO_PORT))).expect("an answer");
        let pings = Prober::start_every(&self.client, self.vip, TICK);

        // The time of a failover varies with the moment of the cut.
        sleep(WARM_UP + ms(fastrand::u64(..1000)));
        let holder = wait_for("a node has the VIP", PATIENCE, || {
            self.nodes.iter().position(|host| host.has(self.vip))
        });

        let reset = thread::spawn(move || wait_for_end(socket));
        let watch = thread::spawn(move || watch(&mut clients));
        match self.event {
            Event::Handover => programs[holder].stop(),
            Event::PowerCut => self.nodes[holder].power_off(),
        }
        let event_end = Instant::now();

        let silences = watch.join().expect("the logs are readable");
        let reset_at = reset.join().expect("the socket works");
        if matches!(self.event, Event::PowerCut) {
            self.nodes[holder].power_on();
        }

        let first_ping = pings.first_answer_after(event_end).expect("the VIP answers again");
        Outcome {
            ping_silence: pings.outages().iter().map(|outage| outage.length).max().unwrap_or(TICK),
            reset_delay: reset_at.map_or(WATCH_TIME, |at| at.saturating_duration_since(first_ping)),
            silences,
        }
    }

    fn start_kube_vip(&self) -> [Running; 2] {
        let nodes = self.nodes.each_ref().map(|host| {
            host.sh(&format!("ip route add default via {}", self.server));
            let mut config = NodeConfig {
                vip: self.vip.into(),
                lease: String::new(),
                ..NodeConfig::member(host, &self.nodes, false)
            };
            for port in PORTS {
                config.balancer(
                    &format!("port{port}"),
                    port,
                    true,
                    &[format!("{}:{port}", self.server)],
                );
            }
            Node::start(host, &config)
        });

        nodes.map(|node| {
            node.wait_status_says("survives");
            Running::KubeVip(node.into())
        })
    }

    fn start_keepalived(&self, index: usize, tuning: Tuning) -> Running {
        let host = &self.nodes[index];
        let mut text = "global\n maxconn 200\ndefaults\n timeout connect 2s\n timeout client 1h\n timeout server 1h\n".to_owned();
        for port in PORTS {
            text +=
                &format!("listen port{port}\n bind :{port}\n server only {}:{port}\n", self.server);
        }
        let file = format!("{LAB_DIR}/{}-haproxy.conf", host.name());
        fs::write(&file, text).expect("the directory is writable");
        let haproxy = spawn_script(host, "haproxy", &format!("exec haproxy -db -f {file}"));

        let keepalived = keepalived::start(host, index, self.vip, tuning, Timers::Default);
        wait_until("the first node has the VIP", PATIENCE, || self.nodes[0].has(self.vip));
        Running::Keepalived { keepalived, haproxy, tuning }
    }

    /// A client that ends is started again after 0.2 s.
    fn start_clients(&self) -> Vec<Client> {
        let mut clients = Vec::new();
        for (index, application) in APPLICATIONS.iter().enumerate() {
            let script = format!(
                "VIP={}; while :; do {}; sleep 0.2; done 2>/dev/null",
                self.vip, application.client
            );
            let mut client = Client::new(spawn_script(&self.client, &index.to_string(), &script));
            wait_until(&format!("{} gets data", application.title), PATIENCE, || {
                client.has_printed()
            });
            clients.push(client);
        }
        clients
    }
}

struct Client {
    process: Process,
    printed_bytes: u64,
}

impl Client {
    fn new(process: Process) -> Self {
        let mut client = Self { process, printed_bytes: 0 };
        client.has_printed(); // earlier trials have used the same log
        client
    }

    /// Returns true if there is new output since the last call.
    fn has_printed(&mut self) -> bool {
        let before = self.printed_bytes;
        self.printed_bytes = fs::metadata(self.process.log()).expect("the log exists").len();
        self.printed_bytes > before
    }
}

/// Returns the longest silence of each client, but at most [`WATCH_TIME`].
fn watch(clients: &mut [Client]) -> Vec<Duration> {
    let start = Instant::now();
    let mut heard_at = vec![start; clients.len()];
    let mut longest = vec![Duration::ZERO; clients.len()];

    // keepalived takes a second to stop.
    while start.elapsed() < WATCH_TIME + secs(2) {
        sleep(TICK);
        for (index, client) in clients.iter_mut().enumerate() {
            longest[index] = heard_at[index].elapsed().clamp(longest[index], WATCH_TIME);
            if client.has_printed() {
                heard_at[index] = Instant::now();
            }
        }
    }
    longest
}

/// Returns when the connection has ended, or `None` if it is still open after the watch.
fn wait_for_end(mut socket: TcpStream) -> Option<Instant> {
    let longest_failover = secs(5);
    socket.set_read_timeout(Some(WATCH_TIME + longest_failover)).expect("a socket");
    let is_open = socket.read(&mut [0]).is_err_and(|e| e.kind() == ErrorKind::WouldBlock);
    (!is_open).then(Instant::now)
}

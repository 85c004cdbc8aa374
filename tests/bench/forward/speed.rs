//! Measures throughput and latency as a user would, with wrk and iperf3.
//!
//! ```text
//!   client ──▶ proxy ──▶ proxy ──▶ backend
//!             └── one core ───┘
//! ```
//!
//! The client and the backend share another core, which would limit the rates of a single proxy. With
//! two in a row, the proxy is the limit, as a small board is between faster machines. The programs
//! take many short turns, because the speed of a machine changes from second to second.

use crate::proxy::{Logging, Program, Proxy, TCP_PORT};
use crate::report::Samples;
use lab::{LAB_DIR, Process, secs, sh, wait_until};
use std::process::Command;

pub const ROUNDS: usize = 55;
/// wrk only knows whole seconds, but after an interrupt it ends at its next tenth: a turn has 0.2 s.
const INTERRUPT_WRK: &str = "timeout --foreground --preserve-status --signal INT 0.15";
/// A fast proxy needs about 0.2 s for this.
const DOWNLOAD_SIZE: &str = "240M";
const NEW_CONNECTIONS: &str = "-c16 -H 'Connection: close'";

/// Two proxies of one program in a row.
pub struct Chain {
    first: Proxy,
    second: Proxy,
}

impl Chain {
    /// Starts the proxies on the core of this thread, which must be `proxy_core`.
    pub fn start(
        program: Program,
        logging: Logging,
        proxy_core: usize,
        client_core: usize,
    ) -> Self {
        let second = Proxy::start(program, None, logging);
        let first = Proxy::start(program, Some(&second), logging);

        first.steer_packets(proxy_core, client_core);
        second.steer_packets(proxy_core, client_core);
        Self { first, second }
    }
}

/// One line of the table.
pub struct Row {
    pub title: String,
    pub samples: Samples,
}

/// One result of a turn.
struct Figure {
    unit: &'static str,
    value: f64,
}

/// Runs the clients and the backends on the core of this thread.
pub fn measure(chains: &[Chain]) -> Vec<Row> {
    let mut rows = take_turns("a download", chains, run_iperf);

    let _backend = start_web_server();
    for (title, options) in [
        ("requests, 1 client", "-c1"),
        ("requests, 64 clients", "-c64"),
        ("connections, 16 clients", NEW_CONNECTIONS),
    ] {
        rows.extend(take_turns(title, chains, |proxy| run_wrk(proxy, options)));
    }
    rows
}

/// Like [`measure`], for proxies that log each connection.
pub fn measure_logging(chains: &[Chain]) -> Vec<Row> {
    let _backend = start_web_server();
    let rows =
        take_turns("connections, each logged", chains, |proxy| run_wrk(proxy, NEW_CONNECTIONS));

    for Chain { first, .. } in chains {
        let log = first.log();
        let is_whole = log.lines().count() > ROUNDS && !log.contains("skipped");
        assert!(is_whole, "{} hasn't logged each connection", first.program.title());
    }
    rows
}

/// Returns a row for each figure of `run`.
fn take_turns(title: &str, chains: &[Chain], run: impl Fn(&Proxy) -> Vec<Figure>) -> Vec<Row> {
    eprintln!("measuring {title}");
    let mut order = Vec::from_iter(chains);
    let mut rows = Vec::new();

    for _ in 0..ROUNDS {
        fastrand::shuffle(&mut order);
        for Chain { first, second } in &order {
            for (index, Figure { unit, value }) in run(first).into_iter().enumerate() {
                if index == rows.len() {
                    rows.push(Row { title: format!("{title}: {unit}"), samples: Samples::new() });
                }
                rows[index].samples.entry(first.program).or_default().push(value);
            }
            first.wait_idle();
            second.wait_idle();
        }
    }
    rows
}

/// Each turn has its own server, because iperf3 refuses a client until it has finished with the last.
fn run_iperf(proxy: &Proxy) -> Vec<Figure> {
    let mut server = Command::new("iperf3");
    server.args(["--server", "--port", &TCP_PORT.to_string()]);
    let _backend = start_backend(server);

    let output =
        sh(&format!("iperf3 --json --reverse -n {DOWNLOAD_SIZE} -p {TCP_PORT} -c {}", proxy.vip));
    let result: serde_json::Value = serde_json::from_str(&output).expect("iperf3 prints JSON");
    let bits = result["end"]["sum_received"]["bits_per_second"].as_f64().expect(&output);
    vec![Figure { unit: "Gbit/s", value: bits / 1e9 }]
}

fn run_wrk(proxy: &Proxy, options: &str) -> Vec<Figure> {
    let url = format!("http://{}:{TCP_PORT}/", proxy.vip);
    let output = sh(&format!("{INTERRUPT_WRK} wrk -t1 -d60s --latency {options} {url}"));
    let has_failed = output.contains("errors") || output.contains("Non-2xx");
    assert!(!has_failed, "{}: {output}", proxy.program.title());

    let value_of = |label| {
        let rest = output.lines().find_map(|line| line.trim().strip_prefix(label));
        rest.expect(&output).trim()
    };
    let rate: f64 = value_of("Requests/sec:").parse().expect(&output);
    vec![
        Figure { unit: "1000/s", value: rate / 1e3 },
        Figure { unit: "p50, ms", value: parse_millis(value_of("50%")) },
        Figure { unit: "p99, ms", value: parse_millis(value_of("99%")) },
    ]
}

/// Reads a time of wrk, such as `85.00us`.
fn parse_millis(time: &str) -> f64 {
    let (number, unit) = time.split_at(time.find(char::is_alphabetic).expect("it has a unit"));
    let number: f64 = number.parse().expect("it begins with a number");
    match unit {
        "us" => number / 1e3,
        "ms" => number,
        "s" => number * 1e3,
        _ => panic!("unknown unit in {time}"),
    }
}

fn start_web_server() -> Process {
    // Only root may create nginx's usual directories.
    let directories = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|name| format!("{name}_temp_path {LAB_DIR}/web;"))
        .concat();
    let config = format!(
        "master_process off;
         daemon off;
         user root;
         events {{}}
         http {{
           {directories}
           access_log off;
           keepalive_requests 1000000;
           server {{ listen {TCP_PORT}; return 200 hello; }}
         }}"
    );

    let file = format!("{LAB_DIR}/web.conf");
    std::fs::write(&file, config).expect("the directory is writable");
    start_backend(Program::Nginx.command(&file))
}

fn start_backend(command: Command) -> Process {
    let backend = Process::start(command, "backend");
    wait_until("the backend listens", secs(30), || {
        sh("ss -lnt").contains(&format!(":{TCP_PORT} "))
    });
    backend
}

//! Measures throughput and latency as a user would, with wrk and iperf3.
//!
//! The proxies have one core, and take turns of a second. The client and the backend share another.

use crate::proxy::{Program, Proxy, TCP_PORT};
use crate::report::Samples;
use lab::{LAB_DIR, Process, secs, sh, wait_until};
use std::process::Command;

pub const ROUNDS: usize = 11;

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
pub fn measure(proxies: &[Proxy]) -> Vec<Row> {
    let mut rows = take_turns("a download", proxies, run_iperf);

    let _backend = start_web_server();
    for (title, options) in [
        ("requests, 1 client", "-c1"),
        ("requests, 64 clients", "-c64"),
        ("connections, 16 clients", "-c16 -H 'Connection: close'"),
    ] {
        rows.extend(take_turns(title, proxies, |proxy| run_wrk(proxy, options)));
    }
    rows
}

/// Returns a row for each figure of `run`.
fn take_turns(title: &str, proxies: &[Proxy], run: impl Fn(&Proxy) -> Vec<Figure>) -> Vec<Row> {
    eprintln!("measuring {title}");
    let mut order = Vec::from_iter(proxies);
    let mut rows = Vec::new();

    for _ in 0..ROUNDS {
        fastrand::shuffle(&mut order);
        for proxy in &order {
            for (index, Figure { unit, value }) in run(proxy).into_iter().enumerate() {
                if index == rows.len() {
                    rows.push(Row { title: format!("{title}: {unit}"), samples: Samples::new() });
                }
                rows[index].samples.entry(proxy.program).or_default().push(value);
            }
            proxy.wait_idle();
        }
    }
    rows
}

/// Each turn has its own server, because iperf3 refuses a client until it has finished with the last.
fn run_iperf(proxy: &Proxy) -> Vec<Figure> {
    let mut server = Command::new("iperf3");
    server.args(["--server", "--port", &TCP_PORT.to_string()]);
    let _backend = start_backend(server);

    let output = sh(&format!("iperf3 --json --reverse -t1 -p {TCP_PORT} -c {}", proxy.vip));
    let result: serde_json::Value = serde_json::from_str(&output).expect("iperf3 prints JSON");
    let bits = result["end"]["sum_received"]["bits_per_second"].as_f64().expect(&output);
    vec![Figure { unit: "Gbit/s", value: bits / 1e9 }]
}

fn run_wrk(proxy: &Proxy, options: &str) -> Vec<Figure> {
    let output = sh(&format!("wrk -t1 -d1s --latency {options} http://{}:{TCP_PORT}/", proxy.vip));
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

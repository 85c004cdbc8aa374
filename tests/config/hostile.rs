//! Files that no person would write: random changes, and endless files.

use super::{OLD, load, root, run};
use fastrand::Rng;
use kube_vip_config::{Config, HealthCheckKind};
use std::time::Duration;

/// An additional balancer for [`OLD`] with every key that has been added since.
const BALANCER: &str = "- name: new
  port: 7000
  balance: leastConnections
  healthCheck: {http: http://web.lan/healthz, status: 200-299, text: ok, port: 81, interval: 5s, timeout: 500ms, rise: 1, fall: 5}
  sendProxy: v2
  connectTimeout: 1s
  idleTimeout: 2h
  backends:
  - {address: 192.168.0.72, port: 80, weight: 3, maxConnections: 7}
  - {address: web1.lan, port: 80, backup: true}
";

const WORDS: [&str; 37] = [
    "\n",
    ": ",
    "- ",
    "[",
    "]",
    "{",
    "}",
    "&a ",
    "*a",
    "!!int ",
    "!!binary ",
    "|\n",
    ">-\n",
    "\"",
    "'",
    "#",
    "\t",
    "---\n",
    "...\n",
    "~",
    "null",
    "0",
    "-1",
    "65536",
    "1e999",
    ".nan",
    "0x1F",
    "é",
    "\u{1b}[2J",
    "\u{feff}",
    "\u{85}",
    "? ",
    "%YAML 1.2\n",
    "nodes",
    "listen",
    "vip:80/udp",
    "192.168.0.100",
];

fn mutate(bytes: &mut Vec<u8>, rng: &mut Rng) {
    let at = rng.usize(..bytes.len() + 1);
    let end = (at + rng.usize(..12)).min(bytes.len());
    match rng.usize(..6) {
        0 => drop(bytes.drain(at..end)),
        1 => drop(bytes.splice(at..at, WORDS[rng.usize(..WORDS.len())].bytes())),
        2 => drop(bytes.splice(at..end, WORDS[rng.usize(..WORDS.len())].bytes())),
        3 if at < bytes.len() => bytes[at] = rng.usize(..256) as u8,
        4 => {
            let copy = bytes[at..end].to_vec();
            let to = rng.usize(..bytes.len() + 1);
            bytes.splice(to..to, copy);
        }
        _ => bytes.truncate(at.max(bytes.len() / 2)),
    }
}

#[test]
fn no_mutation_of_a_configuration_makes_it_panic() {
    let everything =
        std::fs::read_to_string(root().join("tests/bad_configs/everything_at_once.yaml"))
            .expect("the file");
    let seeds = [OLD.concat(), run(&["sample", "config"]).1, everything, OLD.concat() + BALANCER];
    let mut rng = Rng::with_seed(0x5EED);
    let (mut sound, mut refused) = (0, 0);
    let rounds = searches::size(1000, 4000);
    for round in 0..rounds {
        let mut bytes = seeds[round % seeds.len()].clone().into_bytes();
        for _ in 0..=rng.usize(..6) {
            mutate(&mut bytes, &mut rng);
        }
        let text = String::from_utf8_lossy(&bytes);
        match load(&text, &["192.168.0.1", "192.168.0.11"]) {
            Ok(config) => {
                sound += 1;
                assert_sound(&config, &text);
            }
            Err(told) => {
                refused += 1;
                assert!(!told.is_empty(), "refused without a word:\n{text}");
                let clean = told.chars().all(|c| c == '\n' || !c.is_control());
                assert!(clean, "control characters in the message: {told:?}\n{text}");
            }
        }
    }
    assert!(
        sound > rounds / 40 && refused > rounds / 4,
        "the mutations should lead both ways: {sound} sound, {refused} refused"
    );
}

/// Checks the properties that other parts rely on without checking them again.
fn assert_sound(config: &Config, text: &str) {
    let nodes = || config.remotes.iter().chain([&config.local]);
    let own = |ip| nodes().any(|n| n.address.ip() == ip);
    assert!(!config.vips.is_empty() && config.vips.iter().all(|vip| !own(vip.address)), "{text}");
    assert!(config.remotes.is_empty() || config.has_cluster(), "{text}");
    assert!(nodes().all(|n| (1..=64).contains(&n.id.len())), "{text}");
    assert!(
        !config.has_cluster()
            || nodes().all(|n| n.address.port() > 0 && !n.address.ip().is_unspecified()),
        "{text}"
    );
    assert!(config.vips.iter().all(|vip| vip.interface.len() <= 15), "{text}");
    assert!(config.lease.as_millis() >= 50, "{text}");
    assert!(
        config.state_dir.is_absolute() && config.control_socket.as_os_str().len() <= 107,
        "{text}"
    );
    for lb in &config.balancers {
        assert!(
            lb.port > 0
                && !lb.backends.is_empty()
                && lb.backends.iter().all(|b| b.target.port() > 0),
            "{text}"
        );
        assert!(
            config.balancers.iter().filter(|o| o.name == lb.name || o.port == lb.port).count() == 1,
            "{text}"
        );
        assert!(
            lb.backends.iter().all(|b| b.weight <= 256 && b.max_connections != Some(0)),
            "{text}"
        );
        let second = Duration::from_secs(1);
        assert!(lb.timeouts.idle >= second && lb.timeouts.connect >= second / 10, "{text}");
        let Some(check) = lb.health_checks.first() else { continue };
        assert!(check.timeout >= second / 100 && check.rise > 0 && check.fall > 0, "{text}");
        if let HealthCheckKind::Http { path, host, status, .. } = &check.kind {
            let line: Vec<&str> = host.iter().map(String::as_str).chain([path.as_str()]).collect();
            assert!(
                path.starts_with('/')
                    && line.iter().all(|t| t.chars().all(|c| c.is_ascii_graphic())),
                "{text}"
            );
            assert!(status.0 <= status.1, "{text}");
        }
    }
}

#[test]
fn large_files_fail_with_an_error() {
    for line in ["- {}\n", "- {id: a, address: 10.0.0.1, port: 1}\n"] {
        let text = format!("remotePeers:\n{}", line.repeat((1 << 17) / line.len()));
        assert!(load(&text, &[]).expect_err("too many").contains("the maximum is 1000"));
    }
    let keys: String = (0..10_000).map(|n| format!("k{n}: 1\n")).collect();
    assert!(load(&keys, &[]).is_err());
    assert!(load(&"[".repeat(1 << 20), &[]).is_err());
    assert!(load(&"a: ".repeat(300_000), &[]).is_err());
}

//! The recipe for a fixed MAC address in docs/recipes.md, with the rules and commands that the page
//! prints.

use lab::net::VIP4;
use lab::{Cluster, Host, LAB_DIR, Lab, NodeConfig, secs, sh, wait_until};
use nix::sys::signal::Signal;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const PATIENCE: Duration = secs(30);

/// What the page tells its reader to do on each node.
struct Recipe {
    mac: String,
    /// What systemd runs before kube-vip.
    commands: Vec<String>,
    yaml: String,
}

impl Recipe {
    /// Reads the page, and saves its rules with the lab's VIP.
    fn read() -> Recipe {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/recipes.md");
        let page = std::fs::read_to_string(path).expect("the page exists");
        let (_, section) = page.split_once("## A fixed MAC address").expect("it has the recipe");

        let mut blocks = section.split("```").skip(1).step_by(2);
        let mut next_block = |language: &str| {
            let block = blocks.next().and_then(|block| block.strip_prefix(language));
            block.expect("the recipe has rules, a unit and YAML")
        };
        let rules = next_block("text").replace("192.168.0.100", &VIP4.to_string());
        let unit = next_block("ini").replace("/etc/kube-vip", LAB_DIR);
        let yaml = next_block("yaml").trim().to_owned();
        std::fs::write(format!("{LAB_DIR}/mac.nft"), &rules).expect("the directory is writable");

        let mac = rules.lines().find_map(|line| line.strip_prefix("define mac = "));
        let commands = unit.lines().filter_map(|line| line.strip_prefix("ExecStartPre=+"));
        Recipe {
            mac: mac.expect("the rules define it").to_owned(),
            commands: commands.map(str::to_owned).collect(),
            yaml,
        }
    }

    fn follow(&self, config: &mut NodeConfig) {
        for command in &self.commands {
            sh(&format!("ip netns exec {} {command}", config.id));
        }
        config.interface.clear();
        config.extra.push(self.yaml.clone());
    }
}

fn ping_vip(client: &Host) -> bool {
    let mut ping = Command::new("ping");
    ping.args(["-c", "1", "-W", "1", "-t", "8"]).arg(VIP4.to_string());
    client.run(&ping).status.success()
}

/// Returns `ForwDatagrams` of the host's kernel (RFC 1213).
fn count_forwarded(host: &Host) -> u64 {
    let counters = host.sh("grep -m 2 ^Ip: /proc/net/snmp");
    let (names, values) = counters.split_once('\n').expect("two lines");
    let column = names.split(' ').position(|name| name == "ForwDatagrams").expect("a column");
    values.split(' ').nth(column).and_then(|value| value.parse().ok()).expect("a number")
}

#[test]
#[needs(Namespaces, Root, NfTables, Program("ping"))]
fn a_client_that_never_learns_a_new_mac_address_follows_the_vip() {
    let lab = Lab::new();
    let recipe = Recipe::read();
    let cluster = Cluster::start_with(&lab, 3, false, |config| recipe.follow(config));
    let client = &cluster.client;
    let first = cluster.wait_settled();
    wait_until("the VIP answers", PATIENCE, || ping_vip(client));
    assert_eq!(client.neighbour(VIP4), recipe.mac);
    client.sh(&format!("ip neighbour replace {VIP4} lladdr {} dev eth0 nud permanent", recipe.mac));

    let second = (first + 1) % 3;
    let next = &cluster.nodes[second];
    wait_until("the VIP is handed over", PATIENCE, || {
        next.has_vip() || next.run_command(&["handover", "--to", next.id()]).success
    });
    wait_until("the VIP answers after a handover", PATIENCE, || ping_vip(client));

    // The switch isn't told, and still knows the MAC address at this port.
    next.host.sh("nft 'table netdev off { chain out { type filter hook egress device eth0 priority 9; policy drop; }; }'");
    next.kill_both();
    wait_until("the VIP answers after a power cut", PATIENCE, || ping_vip(client));
}

/// Docker turns forwarding on.
#[test]
#[needs(Namespaces, Root, NfTables, Program("ping"))]
fn standbys_that_forward_do_not_multiply_packets() {
    let lab = Lab::new();
    let recipe = Recipe::read();
    let cluster = Cluster::start_with(&lab, 3, false, |config| recipe.follow(config));
    cluster.wait_settled();
    for node in &cluster.nodes {
        node.host.sh("echo 1 > /proc/sys/net/ipv4/ip_forward");
    }

    // The switch floods all frames now, as it does those for a dead holder.
    sh("ip link set br0 type bridge ageing_time 0 fdb_flush");
    wait_until("the VIP answers", PATIENCE, || ping_vip(&cluster.client));

    for node in &cluster.nodes {
        assert_eq!(count_forwarded(&node.host), 0, "{}", node.id());
    }
}

#[test]
#[needs(Namespaces, Root, NfTables)]
fn check_knows_the_holder_but_not_a_stranger() {
    let lab = Lab::new();
    let recipe = Recipe::read();
    let cluster = Cluster::start_with(&lab, 3, false, |config| recipe.follow(config));
    let holder = cluster.wait_settled();
    let standby = &cluster.nodes[(holder + 1) % 3];
    let finds_conflict = || standby.run_command(&["check", "--here"]).stderr.contains("is in use");
    assert!(!finds_conflict());

    for node in &cluster.nodes {
        node.stop(Signal::SIGTERM);
    }
    cluster.client.sh(&format!("ip address add {VIP4}/32 dev eth0"));
    assert!(finds_conflict());
}

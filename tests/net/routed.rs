//! The recipe for BIRD in docs/recipes.md, with the files that the page prints.
//!
//! ```text
//!            ┌─ switch0, 192.168.0.0/24 ── pi1, client
//!   router ──┼─ switch1, 192.168.1.0/24 ── pi2
//!            └─ switch2, 192.168.2.0/24 ── pi3
//! ```

use lab::node::{kube_vip, write_config};
use lab::{Backend, Host, Kind, LAB_DIR, Lab, Process, secs, sh, wait_until};
use nix::sys::signal::Signal;
use std::io::read_to_string;
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Maximum time for each step. With BIRD's default timers, an outage lasts 45 s or more.
const STEP_TIMEOUT: Duration = secs(35);

/// The files on the page.
struct Recipe {
    vip: Ipv4Addr,
    kube_vip_file: PathBuf,
    bird_on_pi1: String,
    bird_on_router: String,
    sysctls_on_router: String,
}

impl Recipe {
    fn read() -> Recipe {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/recipes.md");
        let page = std::fs::read_to_string(path).expect("the page exists");
        let (_, section) = page.split_once("## A routed address").expect("the page has the recipe");

        let mut blocks = section.split("```").skip(1).step_by(2);
        let mut next_block = |language: &str| {
            let block = blocks.next().and_then(|block| block.strip_prefix(language));
            block.expect("the recipe has two blocks of YAML, and then three of text").to_owned()
        };
        let yaml = next_block("yaml") + &next_block("yaml");
        let bird_on_pi1 = next_block("text");
        let bird_on_router = next_block("text");
        let sysctls_on_router = next_block("text");

        let vip = yaml.lines().find_map(|line| line.strip_prefix("vip: ")?.parse().ok());
        Recipe {
            vip: vip.expect("the recipe has one VIP"),
            kube_vip_file: write_config("recipe", &yaml),
            bird_on_pi1,
            bird_on_router,
            sysctls_on_router,
        }
    }
}

/// A machine with BIRD, kube-vip, and a service that answers with the machine's name.
struct RoutedNode {
    host: Host,
    bird: Process,
    _kube_vip: Process,
    _service: Backend,
}

impl RoutedNode {
    fn start(recipe: &Recipe, name: &str, subnet: u8) -> RoutedNode {
        let host = add_host(name, subnet, 11 + subnet);
        let service = Backend::start_on(&host, Ipv4Addr::UNSPECIFIED.into(), 80, Kind::Name);

        // The page asks its reader for this one change.
        let neighbor = format!("neighbor 192.168.{subnet}.1");
        let bird =
            start_bird(&host, &recipe.bird_on_pi1.replace("neighbor 192.168.0.1", &neighbor));

        let mut start = kube_vip();
        start.args(["start", "-c"]).arg(&recipe.kube_vip_file);
        let process = host.spawn(name, &with_own_bird(&host, &start));
        RoutedNode { host, bird, _kube_vip: process, _service: service }
    }
}

/// Creates the three switches, and a router that has the first address of each subnet.
fn add_router(recipe: &Recipe) -> Host {
    let router = Lab::separate_host("router");
    router.sh("echo 1 > /proc/sys/net/ipv4/ip_forward");
    for subnet in 0..3 {
        sh(&format!(
            "ip link add switch{subnet} up type bridge
             ip link add uplink{subnet} up master switch{subnet} type veth peer eth{subnet} netns router
             ip -n router addr add 192.168.{subnet}.1/24 dev eth{subnet}
             ip -n router link set eth{subnet} up"
        ));
    }

    for (key, value) in recipe.sysctls_on_router.lines().filter_map(|line| line.split_once(" = ")) {
        router.sh(&format!("echo {value} > /proc/sys/{}", key.replace('.', "/")));
    }
    router
}

/// Creates a host with the address 192.168.`subnet`.`number`. Its switch port is `to-NAME`.
fn add_host(name: &str, subnet: u8, number: u8) -> Host {
    let host = Lab::separate_host(name);
    sh(&format!(
        "ip link add to-{name} up master switch{subnet} type veth peer eth0 netns {name}
         ip -n {name} addr add 192.168.{subnet}.{number}/24 dev eth0
         ip -n {name} link set eth0 up
         ip -n {name} route add default via 192.168.{subnet}.1"
    ));
    host
}

fn bird_directory(host: &Host) -> String {
    format!("{LAB_DIR}/bird-{}", host.name())
}

/// Wraps `command` so that `/run/bird` has the control socket of this host's BIRD. The hosts share
/// their files, but each program on a host gets its own mount namespace.
fn with_own_bird(host: &Host, command: &Command) -> Command {
    let script = format!("mount --bind {} /run/bird && exec \"$@\"", bird_directory(host));
    let mut wrapped = Command::new("sh");
    wrapped.args(["-c", &script, "sh"]).arg(command.get_program()).args(command.get_args());
    wrapped
}

fn start_bird(host: &Host, config: &str) -> Process {
    let directory = bird_directory(host);
    let file = format!("{directory}/bird.conf");
    sh(&format!("mkdir -p /run/bird {directory}"));
    std::fs::write(&file, config).expect("the lab's directory is writable");

    let command = with_own_bird(host, Command::new("bird").args(["-d", "-c", &file]));
    let bird = host.spawn(&format!("bird-{}", host.name()), &command);
    bird.wait_for_log("Started", STEP_TIMEOUT);
    // After a restart, that line may be from the first run.
    let socket = Path::new(&directory).join("bird.ctl");
    wait_until("BIRD has its socket", STEP_TIMEOUT, || socket.exists());

    // Replaces the group `bird`, which a user namespace doesn't have.
    sh(&format!("chmod a+rw {directory}/bird.ctl"));
    bird
}

fn count_bgp_sessions(host: &Host) -> usize {
    let protocols = sh(&format!("birdc -s {}/bird.ctl show protocols", bird_directory(host)));
    protocols.matches("Established").count()
}

/// Returns the name of the node that answers at `ip`.
fn ask_name(client: &Host, ip: Ipv4Addr) -> Option<String> {
    let stream = client.enter(|| TcpStream::connect_timeout(&(ip, 80).into(), secs(1))).ok()?;
    stream.set_read_timeout(Some(secs(1))).expect("the timeout isn't zero");
    Some(read_to_string(stream).ok()?.trim().to_owned())
}

#[test]
#[needs(Namespaces, Program("bird"), Program("ping"))]
fn the_recipe_for_bird_works_as_printed() {
    let recipe = Recipe::read();
    let router = add_router(&recipe);
    let _bird = start_bird(&router, &recipe.bird_on_router);
    let client = add_host("client", 0, 50);
    let pi1 = RoutedNode::start(&recipe, "pi1", 0);
    let pi2 = RoutedNode::start(&recipe, "pi2", 1);
    let pi3 = RoutedNode::start(&recipe, "pi3", 2);

    let expect_answer = |event: &str, names: &[&str]| {
        wait_until(&format!("one of {names:?} answers after {event}"), STEP_TIMEOUT, || {
            ask_name(&client, recipe.vip).is_some_and(|name| names.contains(&name.as_str()))
        });
    };
    let run_on_pi1 =
        |words: &[&str]| pi1.host.run(kube_vip().args(words).arg("-c").arg(&recipe.kube_vip_file));
    let hand_over_to = |name: &str| {
        // A node refuses the VIP for some seconds after its health check has recovered.
        wait_until(&format!("{name} accepts the VIP"), STEP_TIMEOUT, || {
            run_on_pi1(&["handover", "--to", name]);
            !sh(&format!("ip -n {name} addr show to {}", recipe.vip)).is_empty()
        });
        expect_answer("a handover", &[name]);
    };
    let wait_until_healthy = || {
        wait_until("all BGP sessions are up", STEP_TIMEOUT, || count_bgp_sessions(&router) == 3);
        wait_until("all health checks pass", STEP_TIMEOUT, || {
            let status = run_on_pi1(&["status"]);
            status.status.success() && !String::from_utf8_lossy(&status.stdout).contains("failing")
        });
    };

    // The client shares a subnet with pi1, and must follow the VIP to another subnet. The pings give
    // the router a reason for an ICMP redirect, which Linux only follows to a known neighbour.
    wait_until_healthy();
    hand_over_to("pi1");
    client.sh(&format!("ping -c 1 192.168.0.11; ping -c 3 {}", recipe.vip));
    hand_over_to("pi2");

    // The switches drop all frames. This needs `hold time`, and `error wait time` at both ends.
    sh("for n in 0 1 2; do ip link set uplink$n nomaster; done");
    for host in [&router, &pi1.host, &pi2.host, &pi3.host] {
        wait_until("the BGP sessions time out", STEP_TIMEOUT, || count_bgp_sessions(host) == 0);
    }
    sh("for n in 0 1 2; do ip link set uplink$n master switch$n; done");
    wait_until_healthy();
    expect_answer("a fault of the network", &["pi1", "pi2", "pi3"]);

    // Only the health check notices that BIRD has ended.
    hand_over_to("pi3");
    pi3.bird.signal(Signal::SIGTERM);
    expect_answer("the end of BIRD on the holder", &["pi1", "pi2"]);

    // For the others, this is a power cut. It hits pi1, because the router prefers the route with the
    // lowest router id, and so keeps using the dead one until the hold time ends.
    hand_over_to("pi1");
    sh("ip link set to-pi1 nomaster");
    expect_answer("a power cut", &["pi2"]);

    sh("ip link set to-pi1 master switch0");
    let _bird = start_bird(
        &pi3.host,
        &recipe.bird_on_pi1.replace("neighbor 192.168.0.1", "neighbor 192.168.2.1"),
    );
    wait_until_healthy();
}

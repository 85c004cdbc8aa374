//! Nodes that authenticate each other with a secret, and a witness that runs without privileges.

use kube_vip_cluster::peers::frame::{self, FrameBody, PREAMBLE};
use kube_vip_cluster::peers::{PeerHello, joining};
use kube_vip_common::secret::read_secrets;
use kube_vip_holds::{NodeId, RunId};
use lab::node::SECRET_FILE;
use lab::node::{RAFT_PORT, kube_vip, write_config};
use lab::packet::PacketSocket;
use lab::process::Process;
use lab::{
    A_WHILE, Cluster, CommandOutput, Host, LAB_DIR, Lab, Node, NodeConfig, never_within, secs,
    wait_for, wait_until,
};
use nix::sys::signal::Signal;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

pub fn keygen(host: &Host, name: &str) -> PathBuf {
    let file = Path::new(LAB_DIR).join(name);
    let made = || host.run(kube_vip().args(["sample", "secret"]).arg(&file));
    assert!(made().status.success());
    assert!(!made().status.success(), "it overwrites no secret");
    let mode = host.sh(&format!("stat -c %a {}", file.display()));
    assert_eq!(mode.trim(), "640");
    file
}

fn problem(node: &Node, peer: &str) -> Option<String> {
    Some(node.wait_status().find_machine(peer)?.problem.clone()?.error)
}

/// Sends a hello message with this follower's identity to another node, from the follower's own
/// machine. Any user's program there could do that.
fn impersonate(follower: &Node, to: &Node) {
    let id = |id: &str| NodeId::new(id).expect("a name");
    let hello = PeerHello {
        id: id(follower.id()),
        called_id: id(to.id()),
        members: ["n1", "n2", "n3"].map(id).into(),
        run: RunId([666, 0]),
        has_no_log: false,
    };
    let payload = FrameBody::Hello(hello).encode().expect("it has no path");
    let bytes = [&PREAMBLE[..], &[0; 32], &frame::make_frame(&payload)].concat();
    let address = SocketAddr::from((to.host.ip4(), RAFT_PORT));
    let mut stream = follower.host.enter(|| TcpStream::connect(address)).expect("it listens");
    let _ = stream.write_all(&bytes);
    stream.set_read_timeout(Some(secs(20))).expect("a timeout");
    let _ = stream.read_to_end(&mut Vec::new());
}

#[test]
#[needs(Namespaces)]
fn only_nodes_with_the_secret_are_accepted() {
    let lab = Lab::new();
    let maker = lab.host("maker");
    let [good, bad] = ["secret", "other"].map(|name| keygen(&maker, name));
    let cluster = Cluster::start_with(&lab, 3, false, |c| {
        let file = if c.id == "n3" { &bad } else { &good };
        c.secret_file = Some(file.clone());
    });
    let [one, two, odd] = &cluster.nodes[..] else { panic!("three nodes") };
    wait_until("n1 or n2 holds", secs(30), || one.has_vip() || two.has_vip());
    let (holder, other) = if one.has_vip() { (one, two) } else { (two, one) };
    // Named where people look: in the status, in the log once, and by `check --here`.
    let words = "the peer has a different secret";
    for (node, peer) in [(one, "n3"), (odd, "n1")] {
        wait_until("the status names it", secs(10), || {
            problem(node, peer).is_some_and(|why| why.starts_with(words))
        });
    }
    odd.wait_status_says("n1 and n2 refuse");
    let CommandOutput { stdout: text, .. } = odd.run_command(&["status"]);
    let refusal = " refuse this node: the peer has a different secret";
    assert!(text.contains(refusal) && text.matches("ERROR").count() == 1, "{text}");
    let address = odd.wait_status().vips.remove(0);
    assert_eq!(
        (address.last_conflict, address.state),
        (None, kube_vip_status::VipState::Unknown),
        "it can't know, and raises no alarm"
    );
    let told =
        || one.log().lines().filter(|line| line.contains("n3") && line.contains(words)).count();
    never_within("the log repeats it", secs(3), || (told() != 1).then(told));
    let CommandOutput { success: good_now, stderr: err, .. } =
        odd.run_command(&["check", "--here"]);
    assert!(good_now && err.contains(&format!("warning: n1: {words}")), "{err}");
    assert!(odd.stop(Signal::SIGTERM).success());

    let address = other.host.ip4().to_string();
    for _ in 0..3 {
        impersonate(other, holder);
    }
    holder.wait_for_log("the peer does not know this node's secret", secs(5));
    assert!(holder.log().lines().any(|line| line.contains(&address)), "it names the address");
    never_within("the holder was disturbed", A_WHILE, || (!holder.has_vip()).then_some(()));
    assert_eq!((holder.wait_status().vips[0].gains, problem(holder, other.id())), (1, None));

    // With the right secret it is accepted.
    std::fs::copy(one.file(), odd.file()).expect("the file is copied");
    odd.restart();
    wait_until("all are connected", secs(20), || {
        cluster.nodes.iter().all(|n| n.wait_status().peers.iter().all(|p| p.problem.is_none()))
    });
    assert!(holder.has_vip() && holder.wait_status().vips[0].gains == 1);
}

/// What has passed through the network while a new machine asked a node for its file.
struct Recording {
    file: String,
    sent: Vec<u8>,
    received: Vec<u8>,
}

fn record_join(client: &Host, holder: &Node) -> Recording {
    let address = SocketAddr::from((holder.host.ip4(), RAFT_PORT));
    let secret = read_secrets(Some(Path::new(SECRET_FILE))).expect("the lab has one").all.remove(0);
    let (file, frames) = client.enter(move || {
        let (socket, id) = (PacketSocket::open(), NodeId::new("new").expect("a name"));
        let text = joining::request_config_file(address, secret, id, false, || Ok(()));
        let mut buffer = vec![0; 1 << 16];
        let next = || {
            socket.receive(&mut buffer, Instant::now() + lab::ms(100)).map(|n| buffer[..n].to_vec())
        };
        (text.expect("it has the secret"), std::iter::from_fn(next).collect::<Vec<_>>())
    });
    // Ethernet, IPv4 without options, and TCP.
    let payloads = |port_at: usize| -> Vec<u8> {
        let is_wanted =
            |frame: &&Vec<u8>| frame.len() > 54 && frame[port_at..][..2] == RAFT_PORT.to_be_bytes();
        let payload = |frame: &Vec<u8>| frame[34 + usize::from(frame[46] >> 4) * 4..].to_vec();
        frames.iter().filter(is_wanted).flat_map(payload).collect()
    };
    Recording { file, sent: payloads(36), received: payloads(34) }
}

#[test]
#[needs(Namespaces)]
fn a_recording_of_join_shows_nothing_and_its_replay_is_refused() {
    let cluster = Cluster::start(&Lab::new(), 3);
    let holder = cluster.wait_settled();
    let (holder, other) = (&cluster.nodes[holder], &cluster.nodes[(holder + 1) % 3]);

    let Recording { file, sent, received } = record_join(&cluster.client, holder);
    assert!(
        received.len() > file.len() && file.contains("secretFile") && sent.starts_with(&PREAMBLE)
    );
    assert!(!String::from_utf8_lossy(&received).contains("secretFile"), "the file is readable");

    let address = SocketAddr::from((holder.host.ip4(), RAFT_PORT));
    let mut stream = other.host.enter(move || TcpStream::connect(address)).expect("it listens");
    stream.write_all(&sent).expect("it reads");
    holder.wait_for_log("the peer does not know this node's secret", secs(20));
}

#[test]
#[needs(Namespaces, Processor)]
fn timed_a_flood_of_replays_moves_nothing() {
    let cluster =
        Cluster::start_with(&Lab::new(), 3, false, |config| config.lease = lab::SHORT_LEASE.into());
    let holder = cluster.wait_settled();
    let (holder, other) = (&cluster.nodes[holder], &cluster.nodes[(holder + 1) % 3]);
    let Recording { sent, .. } = record_join(&cluster.client, holder);

    // From the address of a node, which may connect more often than a stranger. The flood doesn't wait
    // for a busy node.
    let host = &other.host;
    let address = SocketAddr::from((holder.host.ip4(), RAFT_PORT));
    let replay = || {
        let (sent, end) = (sent.clone(), Instant::now() + secs(5));
        host.enter(move || {
            while Instant::now() < end {
                let stream = TcpStream::connect_timeout(&address, lab::ms(100));
                let _ = stream.and_then(|mut stream| {
                    stream.write_all(&sent)?;
                    stream.set_read_timeout(Some(lab::ms(100)))?;
                    stream.read_to_end(&mut Vec::new())
                });
            }
        })
    };
    std::thread::scope(|scope| (0..16).for_each(|_| drop(scope.spawn(replay))));
    let address = &holder.wait_status().vips[0];
    assert_eq!((address.held, address.gains, address.silent_ms.len()), (true, 1, 0));
}

/// The program of a witness without any capability, on a machine where the default directories
/// aren't writable and port 80 is in use.
fn without_privileges(words: &[&str]) -> Command {
    let closed = ["/run/kube-vip", "/var/lib/kube-vip"]
        .map(|dir| format!("mount -t tmpfs -o mode=555 tmpfs {dir}"))
        .join(" && ");
    let none = "setpriv --securebits +noroot,+noroot_locked --bounding-set -all --inh-caps -all --ambient-caps -all --no-new-privs --";
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", &format!("{closed} && exec {none} \"$@\""), "sh"]);
    command.arg(kube_vip().get_program()).args(kube_vip().get_args()).args(words);
    command
        .env("HOME", Path::new(LAB_DIR).join("home"))
        .env_remove("STATE_DIRECTORY")
        .env_remove("XDG_STATE_HOME");
    command
}

#[test]
#[needs(Namespaces)]
fn any_user_may_run_a_witness() {
    let lab = Lab::new();
    let hosts = ["n1", "n2", "n3"].map(|name| lab.host(name));
    let config = |host: &Host| {
        let mut config = NodeConfig::member(host, &hosts, false);
        config.balancer("web", 80, false, &["10.99.0.77:80".to_owned()]);
        config
    };
    let mut third = config(&hosts[2]);
    third.witness = true;
    let file = write_config("n3", &third.yaml()).display().to_string();
    std::fs::create_dir(Path::new(LAB_DIR).join("home")).expect("a home");
    let web = lab::Backend::start(&hosts[2], 80, lab::Kind::Name);
    let checked = hosts[2].run(&without_privileges(&["check", "--here", "-c", &file]));
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
    let witness = hosts[2].spawn("n3", &without_privileges(&["start", "-c", &file]));

    let nodes = [0, 1].map(|n| Node::start(&hosts[n], &config(&hosts[n])));
    let holder =
        wait_for("one of the two holds", secs(30), || nodes.iter().position(Node::has_vip));
    let heard = |node: &Node| node.wait_status().peers.iter().all(|p| p.problem.is_none());
    wait_until("all are connected", secs(20), || nodes.iter().all(heard));
    let status = hosts[2].run(&without_privileges(&["status", "-c", &file]));
    let status = String::from_utf8_lossy(&status.stdout).into_owned();
    assert!(
        status.lines().any(|line| line.starts_with("n3") && line.contains(" witness ")),
        "{status}"
    );

    let pid = witness.pid();
    let caps = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    assert!(caps.contains("CapEff:\t0000000000000000"), "{caps}");
    assert_eq!(lab::process::children(pid).len(), 1, "it has more than a launcher");
    assert_eq!(hosts[2].sh("tail -n +2 /proc/net/packet"), "", "it has a packet socket");
    let listens = hosts[2].sh("ss -Hltnp").matches(&format!("pid={pid},")).count();
    println!("{listens} TCP port, {} KiB", lab::process::rss_kib(pid));
    assert_eq!(listens, 1);

    // The witness's vote completes the quorum.
    nodes[holder].kill_both();
    wait_until("the other holds", secs(20), || nodes[1 - holder].has_vip());
    assert!(!hosts[2].has(third.vip));
    witness.signal(Signal::SIGTERM);
    assert!(witness.wait_exit(secs(10)).success());
    drop(web);
}

fn etc_of(host: &Host) -> PathBuf {
    Path::new(LAB_DIR).join(format!("etc-{}", host.name()))
}

/// Sets what the user of this machine types next.
fn set_typed_input(host: &Host, text: &str) {
    std::fs::write(etc_of(host).with_extension("typed"), format!("{text}\n"))
        .expect("the lab's directory is writable");
}

/// Returns a command that runs the program with a private `/etc` and `/var/lib`.
fn with_own_etc(host: &Host, words: &[&str]) -> Command {
    let etc = etc_of(host);
    let state = etc.with_extension("state");
    for directory in [&etc, &state] {
        std::fs::create_dir_all(directory).expect("the lab's directory is writable");
    }
    let mut command = Command::new("unshare");
    let typed = etc.with_extension("typed").display().to_string();
    let script = format!(
        "mount --bind {} /etc && mount --bind {} /var/lib && touch {typed} && exec \"$@\" <{typed}",
        etc.display(),
        state.display()
    );
    command.args(["--mount", "sh", "-c", &script, "sh"]);
    command.arg(kube_vip().get_program()).args(kube_vip().get_args()).args(words);
    command
}

#[test]
#[needs(Namespaces)]
fn init_refuses_the_machines_own_address_before_it_writes_anything() {
    let host = Lab::new().host("pi1");

    let out = host.run(&with_own_etc(&host, &["init", "--vip", &host.ip4().to_string()]));

    assert!(String::from_utf8_lossy(&out.stderr).contains("this machine's own address"), "{out:?}");
    assert!(!etc_of(&host).join("kube-vip/secret").exists());
}

/// Other services may be private, and firewalld would accept what is redirected.
#[test]
#[needs(Namespaces)]
fn up_redirects_only_a_dns_server_that_needs_it() {
    let lab = Lab::new();
    let redirect_line = |name: &str, port: u16| {
        let host = lab.host(name);
        crate::net::redirect::echo(&host, ([0; 4], port).into());
        let (vip, peers) =
            (lab::net::VIP4.to_string(), format!("a:{},b:10.99.0.98,c:10.99.0.99", host.ip4()));
        let out = host.run(&with_own_etc(&host, &["init", "--vip", &vip, "--nodes", &peers]));
        assert!(out.status.success(), "{out:?}");
        let file = std::fs::read_to_string(etc_of(&host).join("kube-vip/config.yaml"));
        file.expect("a file").lines().find(|line| line.starts_with("redirect")).map(str::to_owned)
    };
    assert_eq!(redirect_line("dns", 53).as_deref(), Some("redirect: 53/udp"));
    assert_eq!(redirect_line("snmp", 161), None);
    lab::sh("mkdir /run/firewalld");
    assert_eq!(redirect_line("guarded", 53), None);
}

#[test]
#[needs(Namespaces)]
fn one_command_on_each_machine_is_enough() {
    let lab = Lab::new();
    let hosts = ["pi1", "pi2", "nas"].map(|name| lab.host(name));
    hosts[1].sh("ip link set eth0 down && ip link set eth0 name lan0 && ip link set lan0 up");
    let vip = lab::net::VIP4;
    let has = |host: &Host| !host.sh(&format!("ip -o addr show to {vip}")).is_empty();
    let [one, two, nas] = hosts.each_ref().map(Host::ip4);
    let peers = format!("pi1:{one},pi2:{two},nas:{nas}:witness");
    let run = |host: &Host, words: &[&str]| {
        let out = host.run(&with_own_etc(host, words));
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (out.status.success(), text(&out.stdout), text(&out.stderr))
    };
    let started = |host: &Host| {
        host.spawn(host.name(), &with_own_etc(host, &["start", "-c", "/etc/kube-vip/config.yaml"]))
    };

    let (done, out, err) = run(&hosts[0], &["init", "--vip", &vip.to_string(), "--nodes", &peers]);
    assert!(done && err.is_empty(), "{out}{err}");
    let mut running = vec![started(&hosts[0])];
    running[0].wait_for_log("INFO", secs(10));
    let line = out
        .lines()
        .find_map(|line| Some(line.trim().strip_prefix("sudo ")?.split_once("kube-vip ")?.1))
        .expect("the line for the others");
    let (words, secret): (Vec<&str>, _) =
        (line.split(' ').collect(), out.lines().last().expect("the secret").trim());
    set_typed_input(&hosts[1], &"ab".repeat(32));
    wait_until("the first node names the mistake", secs(10), || {
        // until it listens, nobody answers
        run(&hosts[1], &words).2.contains("the secret is wrong")
    });
    for host in &hosts[1..] {
        set_typed_input(host, secret);
        let joined = wait_for("the first node answers", secs(10), || {
            Some(run(host, &words)).filter(|(done, ..)| *done)
        });
        assert!(joined.2.is_empty(), "{joined:?}");
        running.push(started(host));
    }
    let holder = wait_for("one of the two holds", secs(30), || hosts[..2].iter().position(has));
    running[holder].signal(Signal::SIGTERM);
    wait_until("the other holds", secs(20), || has(&hosts[1 - holder]) && !has(&hosts[holder]));
    assert!(!has(&hosts[2]));
    assert!(running[holder].wait_exit(secs(10)).success());

    // It never runs without its secret.
    let secret_file = etc_of(&hosts[holder]).join("kube-vip/secret");
    let moved = secret_file.with_extension("moved");
    std::fs::rename(&secret_file, &moved).expect("writable");
    let refused = started(&hosts[holder]);
    assert!(!refused.wait_exit(secs(10)).success());
    refused.wait_for_log("this node had a secret, and finds none now", secs(10));

    std::fs::rename(&moved, &secret_file).expect("writable");
    running[holder] = started(&hosts[holder]);
    running[1 - holder].signal(Signal::SIGTERM);
    wait_until("it holds again", secs(20), || has(&hosts[holder]));
    let (done, _, err) = run(&hosts[0], &["init", "--vip", "10.99.0.101", "--nodes", &peers]);
    assert!(
        !done && err.contains("/etc/kube-vip/config.yaml already exists with different content"),
        "{err}"
    );
}

#[test]
#[needs(Namespaces)]
fn the_first_machine_waits_for_others_with_the_secret() {
    let lab = Lab::new();
    let hosts = ["pi1", "pi2", "nas", "late"].map(|name| lab.host(name));
    let vip = lab::net::VIP4;
    let has = |host: &Host| !host.sh(&format!("ip -o addr show to {vip}")).is_empty();
    let keyboard = etc_of(&hosts[0]).with_extension("typed");
    hosts[0].sh(&format!("mkfifo {}", keyboard.display()));
    let up = hosts[0].spawn(
        "init",
        with_own_etc(&hosts[0], &["init", "--vip", &vip.to_string()]).env("NODE_NAME", "pi"),
    );
    let mut keyboard = std::fs::File::options().write(true).open(keyboard).expect("somebody reads");
    up.wait_for_log("press Enter", secs(10));
    let said = up.output();
    let after = |what: &str| {
        said.lines().skip_while(|line| !line.contains(what)).nth(1).expect("one more line").trim()
    };
    let words = |what| {
        let (_, arguments) = after(what).split_once("kube-vip ").expect("a command");
        arguments.split(' ').collect::<Vec<_>>()
    };
    let (join, witness, secret) =
        (words("on each other machine"), words("only votes"), after("this secret"));

    set_typed_input(&hosts[1], &"ab".repeat(32));
    for _ in 0..2 {
        let stranger = hosts[1].run(&with_own_etc(&hosts[1], &join));
        let why = String::from_utf8_lossy(&stranger.stderr).into_owned();
        assert!(
            !stranger.status.success() && why.contains("Type the one that `kube-vip init` printed"),
            "{why}"
        );
    }
    let mistyped = format!("{} has another secret: type the one above again", hosts[1].ip4());
    up.wait_for_log(&mistyped, secs(10));
    set_typed_input(&hosts[1], secret);
    let joined = hosts[1].spawn("join", with_own_etc(&hosts[1], &join).env("NODE_NAME", "pi"));
    let nas = hosts[2].spawn(
        "nas",
        without_privileges(&witness).env("NODE_NAME", "nas").env("vip_secret", secret),
    );
    for host in &hosts[1..3] {
        up.wait_for_log(&format!("({}) is there", host.ip4()), secs(10));
    }
    joined.wait_for_log("press Enter on", secs(10));
    assert_eq!(up.output().matches(&mistyped).count(), 1, "{}", up.output());
    set_typed_input(&hosts[3], secret);
    let leaves = hosts[3].spawn("leaves", &with_own_etc(&hosts[3], &join));
    up.wait_for_log(&format!("({}) is there", hosts[3].ip4()), secs(10));
    leaves.signal(Signal::SIGKILL);
    up.wait_for_log(&format!("({}) has left. To include it, run", hosts[3].ip4()), secs(10));
    keyboard.write_all(b"\n").expect("it reads");
    assert!(
        up.wait_exit(secs(10)).success() && joined.wait_exit(secs(10)).success(),
        "{}",
        up.output()
    );
    let start = |host: &Host| {
        host.spawn(host.name(), &with_own_etc(host, &["start", "-c", "/etc/kube-vip/config.yaml"]))
    };
    let running = [0, 1].map(|n| start(&hosts[n]));
    let holder = wait_for("one of the two holds", secs(30), || hosts[..2].iter().position(has));
    running[holder].signal(Signal::SIGTERM);
    wait_until("the other holds", secs(20), || has(&hosts[1 - holder]) && !has(&hosts[holder]));
    assert!(
        nas.output().contains("never on this node: it is a witness") && !has(&hosts[2]),
        "{}",
        nas.output()
    );

    // Another machine can join when a running node lists it.
    set_typed_input(&hosts[3], secret);
    let mut join = with_own_etc(&hosts[3], &["join", &hosts[1 - holder].ip4().to_string()]);
    join.env("NODE_NAME", "late");
    let (late, entry) =
        (hosts[3].run(&join), format!("- {{id: late, address: {}}}", hosts[3].ip4()));
    assert!(String::from_utf8_lossy(&late.stderr).contains(&entry), "{late:?}");
    let (host, file) =
        (&hosts[1 - holder], etc_of(&hosts[1 - holder]).join("kube-vip/config.yaml"));
    host.sh(&format!("sed -i '/^nodes:/a {entry}' {}", file.display()));
    assert!(!hosts[3].run(&join).status.success(), "it sends the text that it runs with");
    let reloaded = host.run(&with_own_etc(host, &["reload"]));
    assert!(reloaded.status.success(), "{reloaded:?}");
    let late = hosts[3].run(&join);
    assert!(late.status.success(), "{late:?}");
    nas.signal(Signal::SIGTERM);
    assert!(nas.wait_exit(secs(10)).success());
    let again = hosts[2].spawn("nas2", &without_privileges(&["join", "--witness", "10.99.0.99"]));
    again.wait_for_log("Using the configuration of the last run", secs(20));
    again.wait_for_log("never on this node: it is a witness", secs(10));
}

#[test]
#[needs(Namespaces)]
fn up_asks_for_a_lock_address_only_if_the_router_has_no_ipv6() {
    let lab = Lab::new();
    let (router, printer) = (lab.host("router"), lab.host("printer"));
    let set_up = |names: [&str; 2], answers: &str| {
        let [first, second] = names.map(|name| lab.host(name));
        first.sh(&format!("ip route add default via {}", router.ip4()));
        let keyboard = etc_of(&first).with_extension("typed");
        first.sh(&format!("mkfifo {}", keyboard.display()));
        let vip = lab::net::VIP4.to_string();
        let up = first.spawn(names[0], &with_own_etc(&first, &["init", "--vip", &vip]));
        let mut keyboard =
            std::fs::File::options().write(true).open(keyboard).expect("somebody reads");
        up.wait_for_log("press Enter", secs(10));
        let secret = std::fs::read_to_string(etc_of(&first).join("kube-vip/secret"));
        set_typed_input(&second, secret.expect("it is written first").trim());
        let join = with_own_etc(&second, &["join", &first.ip4().to_string()]);
        let join = second.spawn(names[1], &join);
        up.wait_for_log("is there", secs(10));
        std::io::Write::write_all(&mut keyboard, answers.as_bytes()).expect("it reads");
        assert!(join.wait_exit(secs(30)).success() && up.wait_exit(secs(30)).success());
        let file = std::fs::read_to_string(etc_of(&second).join("kube-vip/config.yaml"));
        (file.expect("a file"), up.output())
    };
    assert!(!set_up(["a1", "a2"], "\n").0.contains("lockAddress"));
    router.sh("echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6");
    let answers = format!("\n{}\n192.0.2.9\n10.99.0.100\n10.99.0.99\n", printer.ip4());
    let (file, said) = set_up(["b1", "b2"], &answers);
    assert!(file.contains("\nlockAddress: 10.99.0.99\n"), "{file}");
    for words in ["a host answers for", "is not in the network", "is a virtual IP"] {
        assert!(said.contains(words), "{said}");
    }
}

/// Runs a command with the machine's own files. Returns its exit code, and all that it prints.
fn type_on(host: &Host, words: &[&str]) -> (i32, String) {
    let out = host.run(&with_own_etc(host, words));
    let text = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
    (out.status.code().unwrap_or(-1), text)
}

#[track_caller]
fn expect_output(host: &Host, words: &[&str], code: i32, text: &str) {
    let output = type_on(host, words);
    assert!(output.0 == code && output.1.contains(text), "{words:?}: {output:?}");
}

#[test]
#[needs(Namespaces)]
fn join_brings_a_change_and_keeps_the_old_file_if_that_is_refused() {
    let lab = Lab::new();
    let [first, second] = ["pi1", "pi2"].map(|name| lab.host(name));
    let file_of = |host: &Host| etc_of(host).join("kube-vip/config.yaml");
    let read = |host: &Host| std::fs::read_to_string(file_of(host)).expect("its file");
    let start = |host: &Host| host.spawn(host.name(), &with_own_etc(host, &["start"]));
    let address = first.ip4().to_string();
    let join = ["join", &address];

    // After `init` on both machines, each has its own secret.
    let nodes = format!("pi1:{address},pi2:{}", second.ip4());
    for host in [&first, &second] {
        expect_output(host, &["init", "--vip", "10.99.0.100", "--nodes", &nodes], 0, "secret");
    }
    let first_node = start(&first);
    first_node.wait_for_log("can't connect to pi2", secs(20));
    let secret = std::fs::read_to_string(etc_of(&first).join("kube-vip/secret"));
    set_typed_input(&second, secret.expect("its secret").trim());
    expect_output(&second, &join, 0, "has another secret");
    let second_node = start(&second);
    second_node.wait_for_log("first start", secs(60));

    expect_output(&second, &["join", "--witness", &address], 1, "pi2 is no witness");

    let plain = read(&first);
    let change = |line: &str| {
        lab::wait_for_next_second();
        std::fs::write(file_of(&first), format!("{plain}{line}\n")).expect("writable");
        expect_output(
            &first,
            &["reload"],
            0,
            &format!("run `sudo kube-vip join {address}` on pi2"),
        );
    };

    let _other_program = lab::Backend::start(&second, 8080, lab::Kind::Name);
    change("statusPage: 8080");
    expect_output(&second, &join, 1, "+ statusPage: 8080");
    assert_eq!(read(&second), plain);

    change("hooks: {gained: /bin/true}");
    set_typed_input(&second, "");
    expect_output(&second, &join, 1, "run as root: [\"/bin/true\"]");
    assert_eq!(read(&second), plain);
    set_typed_input(&second, "yes");
    expect_output(&second, &join, 0, "was applied: hooks");

    let _service_on_first = lab::Backend::start_on(&first, [0; 4].into(), 81, lab::Kind::Name);
    change("healthCheck: {tcp: 81, interval: 1s}");
    expect_output(&second, &join, 2, "could serve before, but now the TCP check fails");

    // A second wrong attempt fails too, and keeps the way back.
    let copy = file_of(&second).with_extension("yaml.old");
    change("healthCheck: {tcp: 81, interval: 900ms}");
    expect_output(&second, &join, 2, "could serve before");
    assert!(std::fs::read_to_string(&copy).expect("a copy").contains("hooks:"));
    let access = |file: &Path| lab::sh(&format!("stat -c %u:%g:%a {}", file.display()));
    assert_eq!(access(&copy), access(&file_of(&second)));

    for name in ["pi1", "pi2"] {
        std::fs::write(file_of(&first), plain.replace(name, "dns")).expect("writable");
        expect_output(&first, &["reload"], 1, &format!("renames {name} to dns"));
    }
}

/// Starts a pair whose files have these further lines. Returns the machines, and their keepers.
fn start_pair_by_init(lab: &Lab, lines: &str) -> ([Host; 2], [Process; 2]) {
    let hosts = ["pi1", "pi2"].map(|name| lab.host(name));
    let nodes = format!("pi1:{},pi2:{}", hosts[0].ip4(), hosts[1].ip4());
    expect_output(&hosts[0], &["init", "--vip", "10.99.0.100", "--nodes", &nodes], 0, "secret");

    let [first, second] = hosts.each_ref().map(|host| etc_of(host).display().to_string());
    lab::sh(&format!("echo '{lines}' >>{first}/kube-vip/config.yaml; cp -a {first} {second}"));
    let keepers =
        hosts.each_ref().map(|host| host.spawn(host.name(), &with_own_etc(host, &["start"])));
    keepers[1].wait_for_log("first start", secs(60));
    (hosts, keepers)
}

#[test]
#[needs(Namespaces)]
fn join_brings_a_change_of_listen_that_needs_a_restart() {
    let lab = Lab::new();
    let balancer = "loadBalancers: [{listen: vip:80, backends: [10.99.0.70]}]";
    let ([first, second], [keeper, _other]) = start_pair_by_init(&lab, balancer);
    let file_of = |host: &Host| etc_of(host).join("kube-vip/config.yaml").display().to_string();

    lab::sh(&format!("sed -i s/vip:80/80/ {}", file_of(&first)));
    expect_output(&first, &["reload"], 1, "the addresses in `listen` needs a restart");
    keeper.signal(Signal::SIGTERM);
    keeper.wait_exit(secs(30));
    let keeper = first.spawn("again", &with_own_etc(&first, &["start"]));
    keeper.wait_for_log("connected to pi2", secs(30));

    expect_output(&second, &["join", &first.ip4().to_string()], 0, "Restart kube-vip to apply");
    lab::sh(&format!("cmp {} {}", file_of(&first), file_of(&second)));
}

#[test]
#[needs(Namespaces)]
fn going_back_keeps_an_edit_that_was_saved_meanwhile() {
    let lab = Lab::new();
    let ([first, second], [_keeper, frozen]) = start_pair_by_init(&lab, "");
    let file_of = |host: &Host| etc_of(host).join("kube-vip/config.yaml");
    let change = "lease: 9s\nloadBalancers: [{listen: 80, backends: [10.99.0.70]}]";
    lab::sh(&format!("echo '{change}' >>{}", file_of(&first).display()));
    expect_output(&first, &["reload"], 0, "was applied");

    // The daemon opens the new port just before it asks the keeper.
    frozen.signal(Signal::SIGSTOP);
    let join = second.spawn("join", &with_own_etc(&second, &["join", &first.ip4().to_string()]));
    wait_until("the keeper is asked", secs(30), || second.sh("ss -tlnH").contains(":80 "));
    lab::sh(&format!("echo '# mine' >>{}", file_of(&second).display()));
    frozen.signal(Signal::SIGCONT);

    assert!(!join.wait_exit(secs(30)).success(), "{}", join.output());
    assert!(join.output().contains("it was edited meanwhile"), "{}", join.output());
    assert!(std::fs::read_to_string(file_of(&second)).expect("its file").ends_with("# mine\n"));
}

#[test]
#[needs(Namespaces)]
fn printed_commands_name_a_program_that_sudo_would_not_find() {
    let host = Lab::new().host("pi1");
    let program = lab::node::binary().to_string_lossy().into_owned();
    let nodes = format!("pi1:{},pi2:10.99.0.77", host.ip4());
    let said = |words: &[&str]| {
        let mut command = with_own_etc(&host, words);
        let out = host.run(command.env("SUDO_USER", "pi").env("PATH", "/usr/sbin:/usr/bin"));
        String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned()
    };

    for (words, next) in
        [(&["status"][..], "init"), (&["init", "--vip", "10.99.0.100", "--nodes", &nodes], "start")]
    {
        let text = said(words);
        assert!(text.contains(&format!("sudo {program} {next}")), "{text}");
        assert!(!text.contains("sudo kube-vip"), "{text}");
    }
}

#[test]
#[needs(Namespaces)]
fn join_keeps_the_status_page_on_this_machine() {
    let lab = Lab::new();
    let [first, second] = ["pi1", "pi2"].map(|name| lab.host(name));
    let file_of = |host: &Host| etc_of(host).join("kube-vip/config.yaml");
    let (theirs, ours) = (first.ip4().to_string(), second.ip4().to_string());
    let nodes = format!("pi1:{theirs},pi2:{ours}");
    expect_output(&first, &["init", "--vip", "10.99.0.100", "--nodes", &nodes], 0, "secret");
    let secret = std::fs::read_to_string(etc_of(&first).join("kube-vip/secret"));
    set_typed_input(&second, secret.expect("its secret").trim());

    // The same address stands in a comment, and for a backend.
    let plain = std::fs::read_to_string(file_of(&first)).expect("its file");
    let with_page = |address: &str| {
        format!(
            "{plain}# statusPage: {theirs}:8080\nloadBalancers: {{listen: 80, backends: ['{theirs}:8080']}}\nstatusPage: {address}:8080\n"
        )
    };
    std::fs::write(file_of(&first), with_page(&theirs)).expect("writable");
    let first_node = first.spawn("pi1", &with_own_etc(&first, &["start"]));
    first_node.wait_for_log("can't connect to pi2", secs(20));
    let join = || {
        expect_output(&second, &["join", &theirs], 0, "Start kube-vip");
        std::fs::read_to_string(file_of(&second)).expect("its file")
    };
    assert_eq!(join(), with_page(&ours), "a new machine");

    let ipv6 = format!("\"[{}]", second.ip6());
    let with_ipv6 = with_page(&ipv6).replace("]:8080\n", "]:8080\"\n");
    for (old, expected) in [
        (with_page("127.0.0.1"), with_page("127.0.0.1")),
        (with_ipv6.clone(), with_ipv6),
        (with_page("0.0.0.0"), with_page(&ours)),
        (with_page(&theirs), with_page(&ours)),
    ] {
        std::fs::write(file_of(&second), old + "drainTimeout: 20s\n").expect("writable");
        assert_eq!(join(), expected);
    }
}

#[test]
#[needs(Namespaces)]
fn init_notices_a_taken_port_and_an_address_from_dhcp() {
    let host = Lab::new().host("pi1");
    let address = host.ip4();
    host.sh(&format!("ip address change {address}/24 dev eth0 valid_lft 900 preferred_lft 900"));
    let _webmin = lab::Backend::start(&host, RAFT_PORT, lab::Kind::Name);

    expect_output(&host, &["init", "--vip", "10.99.0.100"], 1, &format!("{address}:10001,"));
    assert!(!etc_of(&host).join("kube-vip").exists());

    let nodes = format!("pi1:{address}:10001,pi2:10.99.0.77:10001");
    let (code, text) = type_on(&host, &["init", "--vip", "10.99.0.100", "--nodes", &nodes]);
    assert!(code == 0 && text.contains(&format!("join {address}:10001")), "{text}");
    assert!(text.contains("from DHCP. Make a reservation"), "{text}");
}

//! Hooks: programs that run when an address moves. They run in the right order, whatever they do.

use lab::net::VIP4;
use lab::process::alive;
use lab::{
    Backend, Cluster, CommandOutput, Kind, LAB_DIR, Lab, Node, NodeConfig, never_within, secs,
    wait_for, wait_until,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::Read;
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::Command;

const MOVES: usize = 50;

/// Logs when it begins and ends, and whether the address is on its host at that time. Some runs of
/// `gaining` and `losing` hang, some write a lot, some fail.
const PROGRAM: &str = r#"#!/bin/sh
log=/run/lab/hooks.log
here() { test -n "$(ip -o addr show to 10.99.0.100)" && echo there || echo away; }
say() { echo "$(date +%s%N) $KUBE_VIP_NODE $KUBE_VIP_HOOK $1 $(here) $KUBE_VIP_FROM-$KUBE_VIP_TO" >> $log; }
test $KUBE_VIP_REASON = standby && exit
say begins
test $KUBE_VIP_HOOK = lost && exit
test $KUBE_VIP_HOOK = gained && echo "$KUBE_VIP_TEXT" >> /run/lab/moves.log && exit
case $(($(wc -l < $log) % 17)) in
    3) sleep 1000 ;;
    7) head -c 1000000 /dev/zero | tr '\0' x ;;
    11) exit 3 ;;
esac
say ends
"#;

#[test]
#[needs(Namespaces)]
fn hooks_run_in_order_in_every_move() {
    let program = format!("{LAB_DIR}/hook");
    std::fs::write(&program, PROGRAM).expect("the lab's directory is writable");
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("it is ours");
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        let all = ["gaining", "gained", "losing", "lost"]
            .map(|hook| format!("{hook}: {program}"))
            .join(", ");
        config.extra.push(format!("hooks: {{{all}, timeout: 3s}}"));
    });
    let log = || std::fs::read_to_string(format!("{LAB_DIR}/hooks.log")).expect("its log");
    let begun = |hook: &str| log().matches(&format!(" {hook} begins")).count();

    let mut order = vec![cluster.wait_settled()];
    for n in 0..MOVES {
        wait_until("`gained` has run", secs(20), || {
            let moves = std::fs::read_to_string(format!("{LAB_DIR}/moves.log"));
            moves.is_ok_and(|text| text.lines().count() > n)
        });
        wait_until("`lost` has run", secs(20), || begun("lost") >= n);

        let (from, to) = (order[n], (order[n] + 1 + n % 2) % 3);
        let CommandOutput { success: good, stderr: why, .. } =
            cluster.nodes[from].hand_over(&["--to", cluster.nodes[to].id()]);
        assert!(good, "move {n}: {why}");
        assert_eq!(cluster.wait_holder_other_than(from), to, "move {n}");
        order.push(to);
    }

    wait_for("the last has begun", secs(20), || {
        (begun("lost") == MOVES && begun("gained") == MOVES + 1).then_some(())
    });
    check(&log(), &order);

    let moves = std::fs::read_to_string(format!("{LAB_DIR}/moves.log")).expect("its log");
    for pair in order.windows(2) {
        let text = format!("{VIP4}: handover from n{} to n{}, downtime ", pair[0] + 1, pair[1] + 1);
        assert!(moves.contains(&text), "{text}: {moves}");
    }

    let failures: u64 =
        cluster.nodes.iter().map(|node| node.wait_status().vips[0].hook_failures).sum();
    let told: usize =
        cluster.nodes.iter().map(|node| node.log().matches(" failed: ").count()).sum();
    assert!(failures > 5 && told as u64 == failures, "{failures} failures, {told} told");
}

/// Checks that in each move `losing` runs before the address is removed, and `gaining` before it is
/// added.
fn check(log: &str, order: &[usize]) {
    let mut lines: Vec<Vec<&str>> = log.lines().map(|line| line.split(' ').collect()).collect();
    lines.sort_by_key(|line| line[0].parse::<u64>().expect("a time"));
    for line in &lines {
        let there = if matches!(line[2], "gained" | "losing") { "there" } else { "away" };
        assert_eq!(line[4], there, "{line:?}\n{log}");
    }
    let begun = |hook: &str| {
        lines.iter().filter(|line| line[2] == hook && line[3] == "begins").collect::<Vec<_>>()
    };
    let [gaining, gained, losing, lost] = ["gaining", "gained", "losing", "lost"].map(begun);
    for n in 0..MOVES {
        let (from, to) = (format!("n{}", order[n] + 1), format!("n{}", order[n + 1] + 1));
        let moved = format!("{from}-{to}");
        let nodes = [losing[n][1], lost[n][1], gaining[n + 1][1], gained[n + 1][1]];
        assert_eq!(nodes, [&*from, &from, &to, &to], "move {n}");
        assert!(
            losing[n][0] < gaining[n + 1][0]
                && gaining[n + 1][0] < gained[n + 1][0]
                && losing[n][0] < lost[n][0],
            "move {n}\n{log}"
        );
        assert_eq!([losing[n][5], gaining[n + 1][5]], [&*moved; 2], "move {n}");
    }
}

/// `gaining` takes half a second, and `losing` as long as there is a file `block`.
#[test]
#[needs(Namespaces)]
fn clients_are_served_until_the_address_goes_and_a_hand_over_is_over_when_it_has_come() {
    let lab = Lab::new();
    let server = lab.host("server");
    let backend = Backend::start(&server, 8080, Kind::Name);
    let cluster = Cluster::start_with(&lab, 3, false, |config| {
        config.balancer("web", 80, false, &[backend.yaml()]);
        let marker = format!("{LAB_DIR}/losing-$KUBE_VIP_NODE");
        let losing = format!(
            "[sh, -c, 'touch {marker}; while test -e {LAB_DIR}/block; do sleep 0.05; done']"
        );
        config
            .extra
            .push(format!("hooks: {{gaining: [sleep, '0.5'], losing: {losing}, timeout: 2m}}"));
    });
    let from = cluster.wait_settled();
    let to = (from + 1) % 3;
    let CommandOutput { success: good, stdout: text, stderr: why, .. } =
        cluster.nodes[from].hand_over(&["--to", cluster.nodes[to].id()]);
    assert!(good && cluster.nodes[to].has_vip(), "{text}{why}");

    let serves = || {
        let stream =
            cluster.client.enter(|| TcpStream::connect_timeout(&(VIP4, 80).into(), secs(5)));
        let mut name = String::new();
        let read = |mut stream: TcpStream| {
            // nobody resets the connection once the address has gone
            stream.set_read_timeout(Some(secs(5)))?;
            stream.read_to_string(&mut name)
        };
        stream.and_then(read).map(|_| name)
    };
    wait_until("the new holder serves", secs(10), || serves().is_ok());
    lab::sh(&format!("touch {LAB_DIR}/block"));
    cluster.nodes[to].signal(Signal::SIGTERM);
    let marker = format!("{LAB_DIR}/losing-{}", cluster.nodes[to].id());
    wait_until("its program runs", secs(10), || std::fs::exists(&marker).expect("readable"));
    never_within("a client isn't served while the program runs", secs(1), || {
        let answer = serves().map_err(|error| error.kind());
        let is_served = answer == Ok("server\n".to_owned()) && cluster.nodes[to].has_vip();
        (!is_served).then_some(answer)
    });

    lab::sh(&format!("rm {LAB_DIR}/block"));
    cluster.wait_holder_other_than(to);
}

/// Returns the daemon and its child that runs programs as their users.
fn daemon_and_launcher(node: &Node) -> (Pid, Pid) {
    let daemon = node.daemon_pid();
    let is_of_root =
        |pid: &i32| std::fs::metadata(format!("/proc/{pid}")).is_ok_and(|meta| meta.uid() == 0);
    wait_until("the daemon is no root any more", secs(20), || !is_of_root(&daemon));
    let launcher = lab::process::children(daemon).into_iter().find(is_of_root).expect("a launcher");
    (Pid::from_raw(daemon), Pid::from_raw(launcher))
}

#[test]
#[needs(Namespaces, Root)]
fn a_hook_can_run_as_another_user_and_ends_with_the_daemon() {
    let host = Lab::new().host("n1");
    std::fs::create_dir(format!("{LAB_DIR}/said")).expect("it is new");
    std::fs::set_permissions(format!("{LAB_DIR}/said"), std::fs::Permissions::from_mode(0o777))
        .expect("it is ours");
    let mut config = NodeConfig::single(&host);
    let says =
        |file: &str, then: &str| format!("[sh, -c, \"id -u > {LAB_DIR}/said/{file}; {then}\"]");
    let hooks = |gained: &str| format!("hooks: {{user: root, gained: {gained}}}");
    config.extra.push(format!(
        "{}\nuser: \"65534\"\nhealthCheck: {{command: {}}}",
        hooks(&says("first", "")),
        says("plain", "")
    ));
    let node = Node::start(&host, &config);
    let said = |file: &str| {
        let text = || {
            std::fs::read_to_string(format!("{LAB_DIR}/said/{file}"))
                .ok()
                .filter(|text| text.ends_with('\n'))
        };
        wait_for(file, secs(20), text).trim().to_owned()
    };
    assert_eq!((said("plain"), said("first")), ("65534".to_owned(), "0".to_owned()));

    // Only the file determines which programs may run. If other users can write to it, a reload
    // fails just like a start.
    let pid = says("second", &format!("echo $$ > {LAB_DIR}/said/pid; sleep 1000"));
    config.extra[0] = format!("{}\nuser: \"65534\"\nvip: [{VIP4}, 10.99.0.101]", hooks(&pid));
    let text = config.yaml().replace(&format!("vip: \"{VIP4}\"\n"), "");
    std::fs::write(node.file(), text).expect("writable");
    let may = |mode| {
        std::fs::set_permissions(node.file(), std::fs::Permissions::from_mode(mode))
            .expect("it is ours")
    };
    may(0o666);
    let CommandOutput { success: good, stderr: why, .. } = node.run_command(&["reload"]);
    assert!(!good && why.contains("could run any program as root"), "{why}");
    may(0o644);
    let CommandOutput { success: good, stderr: why, .. } = node.run_command(&["reload"]);
    assert!(good, "{why}");
    assert_eq!(said("second"), "0");
    let program: i32 = said("pid").parse().expect("a process");
    let (daemon, _) = daemon_and_launcher(&node);
    kill(daemon, Signal::SIGKILL).expect("it runs");
    wait_until("the program has ended with the daemon", secs(5), || !alive(program));
    node.wait_exit(secs(10));
}

/// Otherwise checks that can't run any more would keep addresses away from this node forever.
#[test]
#[needs(Namespaces, Root)]
fn without_the_process_that_runs_hooks_a_node_stops_normally_and_logs_why() {
    let host = Lab::new().host("n1");
    let mut config = NodeConfig::single(&host);
    config.extra.push("user: \"65534\"\nhealthCheck: {command: \"true\", user: root}".into());
    let node = Node::start(&host, &config);
    wait_until("it has the VIP", secs(20), || node.has_vip());
    let (_, launcher) = daemon_and_launcher(&node);
    kill(launcher, Signal::SIGTERM).expect("it runs");
    kill(launcher, Signal::SIGKILL).expect("SIGTERM is not for it");
    node.wait_exit(secs(20));
    assert!(!node.has_vip());
    let log = node.log();
    assert!(log.contains("stopping: the process that runs hooks and checks has ended"), "{log}");
}

#[test]
#[needs(Namespaces)]
fn gained_runs_until_it_succeeds_and_after_a_repair() {
    let host = Lab::new().host("n1");
    let mut config = NodeConfig::single(&host);
    let [api, calls] = ["api", "calls"].map(|name| format!("{LAB_DIR}/{name}"));
    config.extra.push(format!("hooks: {{gained: [sh, -c, 'test -e {api} && echo >> {calls}']}}"));
    let node = Node::start(&host, &config);
    let count = || std::fs::read(&calls).map_or(0, |text| text.len());
    node.wait_status_says("will run again");
    assert_eq!((node.status_text().0, node.has_vip()), (3, true));
    std::fs::write(api, "").expect("the lab's directory is writable");
    wait_until("it has succeeded", secs(20), || count() == 1 && node.status_text().0 == 0);
    host.sh(&format!("ip addr del {VIP4}/32 dev eth0"));
    wait_until("it has run again", secs(20), || count() == 2);
}

#[test]
#[needs(Namespaces)]
fn gained_is_stopped_when_the_address_leaves() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        let program = format!("echo $$ > {LAB_DIR}/$KUBE_VIP_NODE.pid; exec sleep 1000");
        config.extra.push(format!(
            "hooks: {{gained: [sh, -c, '{program}'], losing: /bin/true, timeout: 10m}}"
        ));
    });
    let first = &cluster.nodes[cluster.wait_settled()];
    first.wait_status_says("is still running");
    let pid = std::fs::read_to_string(format!("{LAB_DIR}/{}.pid", first.id())).expect("a file");
    assert!(first.hand_over(&[]).success);
    wait_until("it has ended", secs(20), || !alive(pid.trim().parse().expect("a number")));
}

#[test]
#[needs(Namespaces)]
fn a_node_that_stops_waits_for_losing() {
    let host = Lab::new().host("n1");
    let mut config = NodeConfig::single(&host);
    let program = format!("sleep 7; ip -o addr show to {VIP4} > {LAB_DIR}/seen");
    config.extra.push(format!("hooks: {{losing: [sh, -c, '{program}'], timeout: 30s}}"));
    let node = Node::start(&host, &config);
    wait_until("it has the VIP", secs(20), || node.held());
    node.signal(Signal::SIGTERM);
    assert!(node.wait_exit(secs(30)).success());
    assert!(std::fs::read(format!("{LAB_DIR}/seen")).is_ok_and(|text| !text.is_empty()));
}

/// Keeps the name of the last hook in a file, like a role on the disk. It waits as long as there is a
/// file `block-HOOK`, and logs if another hook of its node still runs.
const ROLE_PROGRAM: &str = r#"#!/bin/sh
cd /run/lab
exec 9>$KUBE_VIP_NODE.lock
flock --nonblock 9 || echo $KUBE_VIP_NODE $KUBE_VIP_HOOK >>overlaps
echo $$ >$KUBE_VIP_NODE.$KUBE_VIP_HOOK.pid
while test -e block-$KUBE_VIP_HOOK; do sleep 0.05 9>&-; done
echo $KUBE_VIP_HOOK >$KUBE_VIP_NODE.role
"#;

/// Returns the key `hooks`, with [`ROLE_PROGRAM`] and these further keys.
fn role_hooks(more: &str) -> String {
    let program = format!("{LAB_DIR}/role");
    std::fs::write(&program, ROLE_PROGRAM).expect("the lab's directory is writable");
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("it is ours");
    format!("hooks: {{gained: {program}, losing: {program}, lost: {program}, {more}}}")
}

fn read_lab_file(name: &str) -> String {
    std::fs::read_to_string(format!("{LAB_DIR}/{name}")).unwrap_or_default().trim().to_owned()
}

fn wait_for_role(node: &Node, hook: &str) {
    let file = format!("{}.role", node.id());
    wait_until(&format!("{file} says {hook}"), secs(20), || read_lab_file(&file) == hook);
    assert_eq!(read_lab_file("overlaps"), "");
}

/// Returns the process of a hook that is blocked.
fn wait_for_hook(node: &Node, hook: &str) -> i32 {
    let file = format!("{}.{hook}.pid", node.id());
    wait_for(&file, secs(20), || read_lab_file(&file).parse().ok().filter(|pid| alive(*pid)))
}

#[test]
#[needs(Namespaces)]
fn lost_runs_at_the_start_and_no_move_waits_for_it() {
    let hooks = role_hooks("");
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        config.extra.push(hooks.clone());
    });
    let holder = cluster.wait_settled();
    let first = &cluster.nodes[holder];
    let second = &cluster.nodes[(holder + 1) % 3];
    wait_for_role(first, "gained");
    wait_for_role(second, "lost");

    lab::sh("touch /run/lab/block-lost");
    for to in [second, first, second, first] {
        let CommandOutput { success: is_done, stderr: why, .. } = to.hand_over(&["--to", to.id()]);
        assert!(is_done && to.has_vip(), "{why}");
    }

    lab::sh("rm /run/lab/block-lost");
    wait_for_role(first, "gained");
    wait_for_role(second, "lost");
    assert!(!first.log().contains("failed"), "{}", first.log());
}

/// systemd's SIGTERM goes to all processes of the service, so it may hit `lost` too.
#[test]
#[needs(Namespaces)]
fn a_node_that_stops_lets_a_slow_lost_succeed() {
    let host = Lab::new().host("n1");
    let mut config = NodeConfig::single(&host);
    config.extra.push(role_hooks(""));
    let node = Node::start(&host, &config);
    wait_for_role(&node, "gained");

    // That is longer than a stop may take without hooks.
    lab::sh("touch /run/lab/block-lost");
    let _timer =
        host.spawn("timer", Command::new("sh").args(["-c", "sleep 11; rm /run/lab/block-lost"]));
    node.signal(Signal::SIGTERM);
    kill(Pid::from_raw(wait_for_hook(&node, "lost")), Signal::SIGTERM).expect("it runs");

    assert!(node.wait_exit(secs(40)).success());
    assert_eq!(read_lab_file("n1.role"), "lost");
}

#[test]
#[needs(Namespaces, Root)]
fn gained_of_root_is_killed_when_the_vip_leaves() {
    let host = Lab::new().host("n1");
    let mut config = NodeConfig::single(&host);
    config.extra.push(role_hooks("user: root") + "\nuser: nobody");
    lab::sh("touch /run/lab/block-gained");
    let node = Node::start(&host, &config);
    let gained = wait_for_hook(&node, "gained");

    node.signal(Signal::SIGTERM);
    node.wait_exit(secs(20));
    assert!(!alive(gained));
    wait_for_role(&node, "lost");
}

#[test]
#[needs(Namespaces)]
fn a_reload_runs_a_new_hook_which_ends_with_the_daemon() {
    let host = Lab::new().host("n1");
    let mut config = NodeConfig::single(&host);
    let node = Node::start(&host, &config);
    wait_until("it has the VIP", secs(20), || node.held());

    lab::sh("touch /run/lab/block-gained");
    config.extra.push(role_hooks(""));
    std::fs::write(node.file(), config.yaml()).expect("writable");
    assert!(node.run_command(&["reload"]).success);
    let gained = wait_for_hook(&node, "gained");
    assert_eq!(read_lab_file("n1.role"), "", "`lost` isn't true");

    kill(Pid::from_raw(node.daemon_pid()), Signal::SIGKILL).expect("it runs");
    wait_until("`gained` has ended", secs(20), || !alive(gained));
}

#[test]
#[needs(Namespaces, Root)]
fn a_vip_that_leaves_the_file_still_runs_its_hook_of_root() {
    let host = Lab::new().host("n1");
    let mut config = NodeConfig::single(&host);
    config.vips =
        vec!["10.99.0.101".into(), format!("{{address: {VIP4}, {}}}", role_hooks("user: root"))];
    config.extra.push("user: nobody".into());
    let node = Node::start(&host, &config);
    wait_for_role(&node, "gained");

    config.vips.pop();
    node.reload_with(|_| config.yaml()).expect("a valid file");
    wait_for_role(&node, "lost");
}

#[test]
#[needs(Namespaces)]
fn a_hook_that_cannot_run_is_reported_until_it_can() {
    let program = format!("{LAB_DIR}/forgotten");
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |_| {});
    cluster.wait_settled();

    let node = &cluster.nodes[0];
    let mut config = node.config.clone();
    config.extra.push(format!("hooks: {{losing: {program}, unable: {program}}}"));
    std::fs::write(node.file(), config.yaml()).expect("the lab's directory is writable");
    let CommandOutput { success, stdout, stderr, .. } = node.run_command(&["reload"]);
    assert!(success && !stdout.contains(&program), "{stdout}{stderr}");
    assert_eq!(stderr.matches(&program).count(), 1, "{stderr}");

    let status_has = |text: &str| cluster.nodes[1].run_command(&["status"]).stdout.contains(text);
    wait_until("another node names the program", secs(10), || status_has(&program));
    std::fs::write(&program, "#!/bin/sh\n").expect("the lab's directory is writable");
    wait_until("it isn't executable", secs(10), || status_has("denied"));
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("it is ours");
    wait_until("the problem ends", secs(10), || !status_has(&program));
}

#[test]
#[needs(Namespaces)]
fn a_vip_that_leaves_runs_no_hook_of_another_service() {
    let host = Lab::new().host("n1");
    let with_service = |number: u8| {
        let note = |word| format!("[sh, -c, 'echo {word} >>{LAB_DIR}/{number}']");
        let hooks = format!("gained: {}, lost: {}, unable: echo tell", note("start"), note("stop"));
        format!("{{address: 10.99.0.{number}, hooks: {{{hooks}}}}}")
    };
    let mut config = NodeConfig::single(&host);
    config.vips = vec![with_service(100), with_service(101)];
    let node = Node::start(&host, &config);
    let runs = |service| read_lab_file(service).ends_with("start");
    wait_until("both services run", secs(20), || runs("100") && runs("101"));
    let before = read_lab_file("100");

    config.vips.pop();
    node.reload_with(|_| config.yaml()).expect("it is valid");
    wait_until("the second service stops", secs(20), || !runs("101"));

    never_within("the first one restarts", secs(3), || {
        (read_lab_file("100") != before).then_some(())
    });
}

//! What becomes of the scripts and programs of keepalived, and that the messages agree with the file.

use super::{assert_has, import, import_all, machine, section};
use kube_vip_config::{ConfigOverrides, check_text};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The file of machine `own`, with more lines in its instance. It tracks all `scripts`.
fn file(own: u8, scripts: &[&str], lines: &str) -> String {
    let define = |(n, script)| format!("vrrp_script s{n} {{\n{script}\n}}\n");
    let names: String = (0..scripts.len()).map(|n| format!("s{n}\n")).collect();
    let instance = machine(own, &[3 - own], &format!("track_script {{\n{names}}}\n{lines}"));
    scripts.iter().enumerate().map(define).collect::<String>() + &instance
}

fn follow(config: &str) -> String {
    section(config, "healthCheck")
}

/// Converts a command, and returns the keys that say what `healthCheck` checks.
fn checks(command: &str) -> String {
    let keys = follow(&import(&file(1, &[&format!("script \"{command}\"")], "")).0);
    keys.split(", interval").next().unwrap_or_default().to_owned()
}

#[test]
fn usual_questions_need_no_program() {
    for (wanted, commands) in [
        (
            "unit: nginx",
            &[
                "/bin/systemctl is-active --quiet nginx.service",
                "systemctl -q is-active nginx",
                "service nginx status",
            ][..],
        ),
        (
            "unit: nginx, command: [systemctl, is-active, named]",
            &["service nginx status && service named status"],
        ),
        (
            "tcp: 5432, localhost: true",
            &[
                "</dev/tcp/127.0.0.1/5432",
                "timeout 1 bash -c 'echo > /dev/tcp/localhost/5432'",
                "nc -zv -w 2 localhost 5432",
                "/usr/bin/ncat -z 10.0.0.1 5432",
            ],
        ),
        (
            "http: \"http://localhost:81/up\"",
            &[
                "/usr/bin/curl -sf http://localhost:81/up",
                "curl --fail --max-time 2 -o /dev/null localhost:81/up || exit 1",
                "curl -fsSm2 http://10.0.0.1:81/up",
                "wget -qO- http://localhost:81/up",
                "wget -q --spider --timeout=2 http://[::1]:81/up",
            ],
        ),
        ("http: \"http://127.0.0.1/\", status: 100-599", &["curl -s 127.0.0.1"]),
        (
            "http: \"http://a.example/\", localhost: true",
            &["curl -f -H 'Host: a.example' http://localhost/"],
        ),
        ("http: \"http://localhost/\", text: \"is up\"", &["curl -sf localhost | grep -q 'is up'"]),
        (
            "http: \"http://localhost/\", status: 200",
            &[
                "curl -sI localhost | grep '200 OK'",
                "test $(curl -s -o /dev/null -w '%{http_code}' localhost) -eq 200",
            ],
        ),
        ("tcp: 443, tls: true, localhost: true", &["curl -sk https://localhost/"]),
        (
            "dns: a.example, localhost: true",
            &[
                "/usr/bin/dig +short +time=1 +tries=1 @127.0.0.1 a.example SOA",
                "dig a.example @localhost",
                "drill @localhost a.example | grep -q NOERROR",
                "nslookup -timeout=1 a.example 127.0.0.1",
                "host -W 1 -t A a.example 10.0.0.1",
            ],
        ),
        ("dns: a.example, port: 5335, localhost: true", &["dig -p 5335 @127.0.0.1 a.example"]),
    ] {
        for command in commands {
            assert_eq!(checks(command), wanted, "{command}");
        }
    }
}

#[test]
fn other_questions_stay_programs() {
    for (command, needs_root) in [
        ("curl -sf http://10.0.9.9/", false),
        ("curl -sfk https://localhost:8200/v1/sys/health", false),
        ("curl -sf -u a:b http://localhost/", false),
        ("curl -sf -X POST http://localhost/", false),
        ("curl -s localhost | grep -v down", false),
        ("curl -s localhost | grep 'a.*b'", false),
        ("curl -sf --unix-socket /run/a.sock http://localhost/", true),
        ("curl -sf localhost || true", true),
        ("curl -sf localhost; exit 0", true),
        ("! nc -z localhost 80", true),
        ("nc -zu localhost 53", false),
        ("dig a.example", false),
        ("dig @10.0.0.100 a.example", false),
        ("nc -z 10.0.0.100 80", false),
        ("curl -si localhost | grep '200 OK'", false),
        ("dig +tcp @127.0.0.1 a.example", false),
        ("docker ps | grep -q web", true),
        ("dig @127.0.0.1 a.example +short | grep 10", false),
        ("[ -f /etc/down ] && exit 1 || exit 0", true),
        ("</dev/tcp/127.0.0.1/80; /bin/ask", true),
    ] {
        let keys = checks(command);
        assert!(keys.starts_with("command: "), "{command}: {keys}");
        assert_eq!(keys.ends_with("user: root"), needs_root, "{command}: {keys}");
    }
    assert_has(&checks("/bin/ask 'two words'"), &["[/bin/ask, \"two words\"]"]);
    assert_has(&checks("cd /opt && ./ask"), &["[/bin/sh, -c, \"cd /opt && ./ask\"]"]);
    let (_, summary) = import(&file(1, &["script \"/bin/ask 10.0.0.1:80 10.0.0.100\""], ""));
    assert_has(&summary, &["the address of one machine", "`strict: true`"]);
    let (_, summary) = import(&file(1, &["script \"/bin/ask 10.0.0.100\""], ""));
    assert!(!summary.contains("the address of one machine"), "{summary}");
}

/// Returns the report for one script.
fn report_of(command: &str) -> String {
    import(&file(1, &[&format!("script \"{command}\"")], "")).1
}

/// The program may run in a container, and a unit may still be starting while its process exists.
#[test]
fn a_question_for_a_process_stays_a_command_of_root() {
    for (command, wanted) in [
        ("/usr/bin/killall -0 nginx", "[/usr/bin/killall, -0, nginx]"),
        ("killall -0 nginx >/dev/null 2>&1 || exit 1", "[killall, -0, nginx]"),
        ("sudo pkill -0 -x nginx", "[pkill, -0, -x, nginx]"),
        ("/bin/sh -c 'pidof nginx'", "[pidof, nginx]"),
        ("pidof postgres", "[pidof, postgres]"),
        ("pidof java", "[pidof, java]"),
        ("pgrep -f 'caddy run'", "[pgrep, -f, \"caddy run\"]"),
        ("kill -0 $(cat /run/a.pid)", "[/bin/sh, -c, \"kill -0 $(cat /run/a.pid)\"]"),
        ("ps -C a | grep -q a", "[/bin/sh, -c, \"ps -C a | grep -q a\"]"),
        ("pidof a && pidof b", "[/bin/sh, -c, \"pidof a && pidof b\"]"),
    ] {
        let script = format!("script \"{command}\"\nuser nobody");
        let (config, summary) = import(&file(1, &[&script], ""));

        assert_has(&follow(&config), &[&format!("command: {wanted}, user: root")]);
        assert_has(&summary, &["It runs as root", "{unit: NAME}", "didn't run as root"]);
    }
}

#[test]
fn a_tracked_process_is_called_a_guess() {
    let tracks = "track_process {\np\n}";
    let process = "vrrp_track_process p {\nprocess /usr/bin/systemd-resolved -v\n}\n";

    for scripts in [&[][..], &["script /bin/ask"]] {
        let (config, summary) = import(&(process.to_owned() + &file(1, scripts, tracks)));

        assert_has(&config.replace(',', ""), &["pgrep -x systemd-resolve"]);
        assert!(!config.contains("systemd-resolved"), "the kernel cuts the name: {config}");
        assert_has(&summary, &["which is a guess"]);
    }
}

#[test]
fn a_check_that_may_judge_otherwise_says_how() {
    for (command, difference) in [
        ("dig @127.0.0.1 a.example", "SERVFAIL"),
        ("curl -sfL localhost", "no redirect"),
        ("wget -qO- localhost", "no redirect"),
        ("nc -z ::1 80", "never at ::1"),
        ("</dev/tcp/::1/80", "never at ::1"),
        ("pgrep -f caddy && /bin/ask", "finds that shell"),
    ] {
        assert_has(&report_of(command), &[difference]);
    }

    assert!(!report_of("curl -sf localhost").contains("redirect"));
    assert!(!report_of("pgrep -f caddy").contains("shell"));
    assert!(!report_of("pgrep -f [c]addy && /bin/ask").contains("finds that shell"));
}

#[test]
fn a_script_that_would_see_no_processes_keeps_its_user_and_is_reported() {
    let path = std::env::temp_dir().join(format!("kube-vip-process-{}", std::process::id()));
    std::fs::write(&path, "#!/bin/sh\npidof nginx || /bin/repair\n").expect("writable");
    let import_as =
        |user| import(&file(1, &[&format!("script {}\nuser {user}", path.display())], ""));

    let (config, summary) = import_as("nobody");
    assert_has(&follow(&config), &["user: nobody"]);
    assert_has(&summary, &["it finds none"]);
    assert!(!import_as("root").1.contains("it finds none"));

    std::fs::remove_file(path).expect("it was written");
}

#[test]
fn scripts_that_only_ask_are_replaced() {
    let path = std::env::temp_dir().join(format!("kube-vip-script-{}", std::process::id()));
    for (text, wanted) in [
        ("# Asks.\nset -e\ndig @127.0.0.1 a.example >/dev/null\nexit $?", "dns: a.example"),
        ("if pidof nginx\nthen\n  echo fine\n  exit 0\nelse\n  exit 1\nfi", "command: [pidof"),
        ("nc -z localhost 25\nif [ $? -ne 0 ]; then\n  exit 1\nfi\nexit 0", "tcp: 25"),
        ("nc -z localhost 25 || exit 1\nexit 0", "tcp: 25"),
        ("nc -z localhost 25\nexit 0", "command"),
        ("nc -z localhost 25 || systemctl restart postfix", "command"),
    ] {
        std::fs::write(&path, format!("#!/bin/sh\n{text}\n")).expect("writable");
        let keys = checks(&path.to_string_lossy());
        assert!(keys.starts_with(wanted), "{text}: {keys}");
    }
    std::fs::remove_file(path).expect("removed");
}

#[test]
fn checks_keep_their_pace_and_user() {
    for (lines, wanted) in [
        ("", "user: root, interval: 1s, timeout: 1s, rise: 1, fall: 1"),
        ("interval 20", "user: root, interval: 20s, timeout: 20s, rise: 1, fall: 1"),
        (
            "interval 10\ntimeout 2.5\nfall 4\nrise 3\nuser nobody nogroup",
            "user: nobody, interval: 10s, timeout: 2s500ms, rise: 3, fall: 4",
        ),
    ] {
        let (config, summary) = import(&file(1, &[&format!("script /bin/ask\n{lines}")], ""));
        assert_eq!(follow(&config), format!("command: [/bin/ask], {wanted}"));
        assert!(!summary.contains("checks it with") && !summary.contains("the user"), "{summary}");
    }
    let secure = "global_defs {\nenable_script_security\n}\n".to_owned();
    assert!(!import(&(secure + &file(1, &["script /bin/ask"], ""))).0.contains("user:"));
}

#[test]
fn each_script_is_told_how_it_differs_from_the_common_check() {
    let scripts = [
        "script \"/bin/a x\"\ninterval 5\nfall 3\nuser nobody",
        "script /bin/b\ninterval 30",
        "script \"curl -f localhost:81\"\ninterval 5\ntimeout 1",
        "script \"curl -f localhost:82\"\ninterval 0.01\ntimeout 1",
    ];
    let lines = "track_interface {\neth7\n}\ntrack_script {\nmissing\n}";
    let (config, summary) = import(&file(1, &scripts, lines));
    assert_eq!(
        follow(&config),
        "http: \"http://localhost:81/\", command: [/bin/sh, -c, \"/bin/a x && /bin/b && curl -f localhost:82 && grep -q 1 /sys/class/net/eth7/carrier\"], user: root, interval: 100ms, timeout: 36s, rise: 1, fall: 3"
    );
    assert_has(
        &summary,
        &[
            "vrrp_script s0 (and 4 more): `healthCheck` checks it with {interval: 100ms, timeout: 36s, rise: 1, fall: 3}.",
            "vrrp_script s0 (and 2 more): It runs as the user root",
            "missing: It isn't defined",
        ],
    );
}

#[test]
fn nothing_of_a_second_machine_is_lost_in_silence() {
    let server =
        |n| format!("\nvirtual_server 10.0.0.100 80 {{\nreal_server 10.0.1.{n} 80 {{\n}}\n}}");
    let first = file(1, &["script \"curl -f 10.0.0.1\""], "notify_master /bin/one") + &server(1);
    let scripts = ["script \"curl -f 10.0.0.2\"\ninterval 9", "script /bin/disk"];
    let second = file(2, &scripts, "notify_master /bin/two\nnotify_fault /bin/broken") + &server(2);
    let (config, summary) = import_all(&[("a", &first), ("b", &second)]);
    assert_has(
        &config,
        &[
            "{http: \"http://localhost/\", interval: 1s",
            "{gained: [/bin/one], unable: [/bin/broken]",
        ],
    );
    assert_has(
        &summary,
        &[
            "/bin/two: `gained` has another program",
            "vrrp_script s1: All machines get the checks of the first file",
            "vrrp_script s0: `healthCheck` checks it with {interval: 1s",
            "A later one has other servers",
        ],
    );
    assert!(!summary.contains("(and 2 more)") && !summary.contains("s0 (and"), "{summary}");
}

#[test]
fn a_unit_that_hooks_start_need_not_run_on_a_standby() {
    let hooks = "notify_master \"systemctl start web\"\nnotify_backup \"systemctl stop web\"";
    let import = |command| import(&file(1, &[&format!("script \"{command}\"")], hooks));

    for command in ["pidof web", "pgrep webd", "ps ax | grep [w]eb", "systemctl is-active web"] {
        let (config, summary) = import(command);
        assert_has(&follow(&config), &["command: [/bin/sh, -c, \"! systemctl is-failed web\"]"]);
        assert_has(&summary, &["web only runs on the holder"]);
    }

    let (config, summary) = import("pidof nginx");
    assert_has(&follow(&config), &["command: [pidof, nginx]"]);
    assert_has(&summary, &["If it looks for a process of web"]);
}

/// Without `unicast_src_ip`, the file doesn't say that this is the machine's own address.
#[test]
fn a_check_of_one_fixed_machine_is_reported() {
    let script = std::env::temp_dir().join(format!("kube-vip-fixed-{}", std::process::id()));
    std::fs::write(&script, "#!/bin/sh\ndig @10.0.0.7 a.example").expect("writable");

    for (command, host) in [
        ("dig @10.0.0.7 a.example", Some("10.0.0.7")),
        ("curl -f http://10.0.0.7:81/", Some("10.0.0.7")),
        ("curl -f http://[fd00::7]:81/", Some("fd00::7")),
        ("</dev/tcp/10.0.0.7/53", Some("10.0.0.7")),
        (&script.to_string_lossy(), Some("10.0.0.7")),
        ("/bin/ask 127.0.0.1 ::1 10.0.0.100", None),
    ] {
        let (_, summary) = import(&format!(
            "vrrp_script s {{\nscript \"{command}\"\n}}
            vrrp_instance ONE {{\nvirtual_ipaddress {{\n10.0.0.100\n}}\ntrack_script {{\ns\n}}\n}}"
        ));
        let warning = summary.split_once("All nodes now check ");
        assert_eq!(warning.and_then(|(_, rest)| rest.split(',').next()), host, "{command}");
    }
    std::fs::remove_file(script).expect("removed");
}

#[test]
fn haproxy_is_only_forgotten_if_all_its_work_is_taken_over() {
    let keepalived =
        file(1, &["script \"pidof haproxy\""], "notify_master \"systemctl restart haproxy\"");
    let import = |more: &str| {
        let haproxy = format!("listen a\nbind :80\nserver s 10.0.1.1\n{more}");
        import_all(&[("keepalived.conf", &keepalived), ("haproxy.cfg", &haproxy)])
    };
    let (config, summary) = import("");
    assert!(!config.contains("healthCheck") && !config.contains("hooks"), "{config}");
    assert!(!summary.contains("healthCheck") && !summary.contains("`hooks`"), "{summary}");
    for more in [
        "listen b\nbind 10.0.0.100:81\nserver s 10.0.0.100:81",
        "frontend b\nbind :81\nuse_backend a if { path /a }\nuse_backend c if { path /c }\nbackend c\nserver s 10.0.1.2",
    ] {
        assert_has(&import(more).0, &["[pidof, haproxy]", "[systemctl, restart, haproxy]"]);
    }
}

#[test]
fn programs_run_when_they_ran_before() {
    let instance = |hooks: &str| {
        import(&format!("vrrp_instance ONE {{\nvirtual_ipaddress {{\n10.0.0.100\n}}\n{hooks}\n}}"))
    };
    let (config, summary) = instance(
        "notify_master \"/bin/tell 'it is here' me\" nobody\nnotify_fault /bin/broken nobody\nnotify /bin/any nobody",
    );
    assert_has(
        &config,
        &[
            "gained: [/bin/sh, -c, \"/bin/tell 'it is here' me; /bin/any INSTANCE ONE MASTER 100\"]",
            "lost: [/bin/any, INSTANCE, ONE, BACKUP, 100]",
            "unable: [/bin/sh, -c, \"/bin/broken; /bin/any INSTANCE ONE FAULT 100\"]",
            "user: nobody\n  timeout: 1m",
        ],
    );
    assert_has(&summary, &["(and 2 more): It became a hook"]);

    let (config, _) = instance(
        "notify_master \"/bin/systemctl start dhcpd\"\nnotify_backup \"/bin/systemctl stop dhcpd\"\nnotify_fault \"/bin/systemctl stop dhcpd\"",
    );
    assert_has(
        &config,
        &[
            "gained: [/bin/systemctl, start, dhcpd]",
            "losing: [/bin/systemctl, stop, dhcpd]",
            "lost: [/bin/systemctl, stop, dhcpd]",
            "user: root",
        ],
    );

    let (config, summary) = instance("notify_stop /bin/two");
    assert!(!config.contains("hooks"), "{config}");
    assert_has(&summary, &["notify_stop /bin/two: No hook runs only when"]);
}

#[test]
fn new_moments_of_a_program_are_reported() {
    let report = |lines: &str| import(&file(1, &[], lines)).1;

    assert_has(&report("notify_backup /bin/demote"), &["whenever a node starts"]);
    assert_has(&report("notify /bin/any"), &["never gets STOP"]);
    assert_has(
        &report("nopreempt\nnotify_master /bin/promote"),
        &["Any node may get the VIP first"],
    );
    assert!(!report("state MASTER\nnotify_master /bin/promote").contains("Any node"));
}

#[test]
fn a_script_that_stops_keepalived_is_reported() {
    let path = std::env::temp_dir().join(format!("kube-vip-alive-{}", std::process::id()));
    let check = format!("script \"{} 80\"", path.display());
    let hook = format!("notify_fault {}", path.display());

    for (line, expected) in [
        ("systemctl stop keepalived.service", 2),
        ("/etc/init.d/keepalived stop", 2),
        ("kill -9 $(cat /run/keepalived.pid)", 2),
        ("pidof nginx || /usr/bin/killall keepalived", 2),
        ("unit=keepalived\nsystemctl stop $unit", 2),
        ("# systemctl stop keepalived", 0),
        ("/etc/keepalived/nginx.sh stop", 0),
    ] {
        std::fs::write(&path, format!("#!/bin/sh\n{line}\n")).expect("a temporary file");
        let (_, report) = import(&file(1, &[&check], &hook));
        assert_eq!(report.matches("stops keepalived").count(), expected, "{line}: {report}");
    }
    std::fs::remove_file(path).expect("it was written");
}

#[test]
fn weights_of_several_scripts_are_reported() {
    let is_reported = |scripts: &[&str]| import(&file(1, scripts, "")).1.contains("Weights");

    assert!(is_reported(&["script /bin/a\nweight 5", "script /bin/b\nweight 10"]));
    assert!(is_reported(&["script /bin/a", "script \"curl -f localhost\"\nweight -10"]));
    assert!(!is_reported(&["script /bin/a\nweight 5"]));
    assert!(!is_reported(&["script /bin/a", "script /bin/b\nweight 0"]));
}

/// A script in the directory for temporary files, which is removed afterwards.
struct Script(PathBuf);

impl Script {
    fn write(name: &str, line: &str) -> Self {
        let path = std::env::temp_dir().join(format!("kube-vip-{name}-{}", std::process::id()));
        std::fs::write(&path, format!("#!/bin/sh\n{line}\n")).expect("writable");
        Self(path)
    }

    /// Returns the line of a `vrrp_script` that runs it.
    fn statement(&self) -> String {
        format!("script {}", self.0.display())
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// A `virtual_server` that checks each of `hosts` by `command`, with its address for `HOST`.
fn virtual_server(hosts: [&str; 2], command: &str) -> String {
    let servers = hosts.map(|host| {
        let command = command.replace("HOST", host);
        format!("real_server {host} 80 {{\nMISC_CHECK {{\nmisc_path \"{command}\"\n}}\n}}\n")
    });
    format!("\nvirtual_server 10.0.0.100 80 {{\n{}}}\n", servers.concat())
}

/// Returns the one program of a configuration, as the daemon reads it.
fn only_program(config: &str) -> Vec<String> {
    let file = check_text(Path::new("made"), config, &ConfigOverrides::default()).expect("valid");
    let resolved = file.resolve(&[[10, 0, 0, 1].into()], None).expect("it has this node");
    let programs: Vec<_> = resolved.config.programs().collect();
    assert_eq!(programs.len(), 1, "{config}");
    programs[0].command.to_vec()
}

#[test]
fn a_script_in_a_home_directory_is_named() {
    let named = "/home/pi/a.sh is in a home directory";
    for text in [
        file(1, &["script /home/pi/a.sh"], ""),
        file(1, &["script /home/pi/a.sh\nuser pi"], ""),
        file(1, &["script \"/bin/bash /home/pi/a.sh\""], ""),
        file(1, &["script /bin/b", "script /home/pi/a.sh"], ""),
        file(1, &[], "notify_master /home/pi/a.sh\nnotify_backup \"/home/pi/a.sh off\""),
        file(1, &[], "") + &virtual_server(["10.0.1.1", "10.0.1.2"], "/home/pi/a.sh HOST"),
    ] {
        let (_, summary) = import(&text);
        assert_eq!(summary.matches(named).count(), 1, "{text}\n{summary}");
    }

    for text in [
        file(1, &["script /root/a.sh"], ""),
        file(1, &["script \"docker exec web /home/app/a.sh\""], ""),
        file(1, &["script \"/bin/a --config=/home/pi/a.conf\""], ""),
        file(1, &["script /srv/home/pi/a.sh"], ""),
        file(1, &["script \"/bin/a >> /home/pi/log\""], ""),
        file(1, &["script /home/pi/a.sh\nuser pi"], "notify_master /bin/as-root"),
    ] {
        let (_, summary) = import(&text);
        assert!(!summary.contains("home director"), "{text}\n{summary}");
    }
}

#[test]
fn a_script_that_others_can_change_is_named() {
    let script = Script::write("open", "/bin/ask");
    std::fs::set_permissions(&script.0, PermissionsExt::from_mode(0o777)).expect("it is ours");

    let path = script.0.display();
    let for_servers = |command: String| virtual_server(["10.0.1.1", "10.0.1.2"], &command);

    for text in [
        file(1, &[&script.statement()], ""),
        for_servers(format!("{path} http://HOST/up?a=1")),
        for_servers(format!("/bin/bash {path} HOST")),
    ] {
        let (_, summary) = import(&text);
        assert_has(&summary, &[&format!("as root, because other users can change {path}.")]);
    }
    assert!(!report_of("/bin/sh -c /bin/ask").contains("refuses"));
}

#[test]
fn the_sandbox_is_reported_once_if_a_script_runs_in_it() {
    let secure = "global_defs {\nenable_script_security\n}\n".to_owned();
    let ping = "script \"ping -c 1 10.0.0.254\"\nuser nobody";
    let servers = virtual_server(["10.0.1.1", "10.0.1.2"], "/bin/ask HOST");

    for (text, count) in [
        (file(1, &[ping], "notify_master /bin/up nobody"), 1),
        (secure.clone() + &file(1, &["script /bin/ask"], ""), 1),
        (secure.clone() + &file(1, &[], "notify /bin/any"), 1),
        (secure.clone() + &file(1, &[], "") + &servers, 1),
        (file(1, &[ping], "notify_master /bin/up"), 0),
        (file(1, &[ping], "notify_master /bin/up 0"), 0),
        (file(1, &[ping], "") + &servers, 0),
        (file(1, &[ping, "script \"pidof nginx\"\nuser nobody"], ""), 0),
        (secure + &file(1, &["script \"nc -z localhost 80\""], ""), 0),
        (file(1, &["script \"curl -f 10.0.9.9\""], "track_interface {\neth7\n}"), 0),
    ] {
        let (_, summary) = import(&text);
        assert_eq!(summary.matches("all run in systemd's sandbox").count(), count, "{text}");
    }
}

#[test]
fn sudo_stays_if_it_has_options() {
    for (command, wanted) in [
        ("sudo -u postgres pg_isready", "command: [sudo, -u, postgres, pg_isready]"),
        ("sudo  -n /bin/ask", "command: [sudo, -n, /bin/ask]"),
        ("sudo LANG=C /bin/ask", "command: [sudo, \"LANG=C\", /bin/ask]"),
        ("sudo -u db /bin/ask && nc -z localhost 80", "command: [sudo, -u, db, /bin/ask]"),
        ("sudo /bin/ask a=b", "command: [/bin/ask, \"a=b\"]"),
    ] {
        assert_has(&checks(command), &[wanted]);
    }
}

#[test]
fn a_script_that_loses_sudo_is_reported() {
    let is_reported = |script| {
        let (_, summary) = import(&file(1, &[script], "notify_master /bin/as-root"));
        summary.contains("without `sudo`")
    };

    assert!(is_reported("script \"sudo /bin/ask\"\nuser nobody"));
    assert!(!is_reported("script \"sudo /bin/ask\""));
    assert!(!is_reported("script \"sudo -n /bin/ask\"\nuser nobody"));
    assert!(!is_reported("script \"sudo systemctl is-active nginx\"\nuser nobody"));
}

#[test]
fn each_server_is_asked_by_the_shared_command() {
    for (command, arguments) in [
        ("/bin/echo http://HOST/up?a=1", "http://HOST/up?a=1"),
        ("/bin/echo http://HOST/up?a=1&b=2", "http://HOST/up?a=1&b=2"),
        ("/usr/bin/printf %s, 'a  b' '' 'at HOST'", "a  b,,at HOST,"),
        ("/bin/echo -hHOST 10.0.1.12 110.0.1.1 fd00::1:2", "-hHOST 10.0.1.12 110.0.1.1 fd00::1:2"),
        ("/bin/echo HOST | cat", "HOST"),
        ("/bin/echo 'at  HOST' | grep 'at'", "at  HOST"),
        ("/bin/bash -c 'echo {a,HOST}'", "a HOST"),
    ] {
        for hosts in [["10.0.1.1", "10.0.1.2"], ["fd00::1", "fd00::2"]] {
            let (config, summary) = import(&(file(1, &[], "") + &virtual_server(hosts, command)));
            assert!(!summary.contains("real_server"), "{summary}");

            let program = only_program(&config);
            let mut check = Command::new(&program[0]);
            check.args(&program[1..]).env("KUBE_VIP_BACKEND", hosts[1]);
            let printed = check.output().expect("it can be started").stdout;
            let wanted = arguments.replace("HOST", hosts[1]);
            assert_eq!(String::from_utf8_lossy(&printed).trim_end(), wanted, "{program:?}");
        }
    }
}

#[test]
fn a_command_that_asks_one_server_for_all_is_reported_with_the_address() {
    let servers = virtual_server(["10.0.1.1", "10.0.1.2"], "/bin/ask other-HOST");
    let (_, summary) = import(&servers.replace("other-10.0.1", "192.0.2"));
    assert_has(&summary, &["10.0.1.2 80: All servers share the command of 10.0.1.1 80"]);
    assert_has(&summary, &["It names 192.0.2.1."]);
}

#[test]
fn a_script_is_kept_if_its_pgrep_would_find_a_shared_shell() {
    for (line, others) in [
        ("pgrep -f web && pgrep -f dns", &[][..]),
        ("pgrep -f web && nc -z localhost 80 && nc -z localhost 81", &[]),
        ("pgrep -f web", &["script /bin/ask"]),
    ] {
        let script = Script::write("shared", line);
        let (config, summary) = import(&file(1, &[&[&*script.statement()], others].concat(), ""));

        assert_has(&config, &[&script.0.to_string_lossy()]);
        assert!(!config.contains("pgrep") && !summary.contains("never fails"), "{config}{summary}");
    }
}

#[test]
fn a_script_is_not_kept_to_run_as_root_or_to_find_another_program() {
    let script = Script::write("beside", "pgrep -f redis");
    let of_nobody = script.statement() + "\nuser nobody";

    for scripts in [[&*of_nobody, "script \"pidof x\""], [&script.statement(), "script redis-cli"]]
    {
        let (config, summary) = import(&file(1, &scripts, ""));
        assert_has(&config, &["pgrep -f redis && "]);
        assert_has(&summary, &["the check never fails"]);
    }
}

#[test]
fn a_pgrep_that_needs_no_shell_stays_split() {
    let line = "pgrep -f web && nc -z localhost 80";
    let script = Script::write("split", line);
    for command in [format!("sh -c '{line}'"), script.0.display().to_string()] {
        assert_has(&checks(&command), &["tcp: 80, command: [pgrep, -f, web]"]);
    }

    // As a whole, this script would fail once HAProxy is gone.
    let script = Script::write("replaced", "pgrep -f haproxy && pgrep -f web");
    let haproxy = ("haproxy.cfg", "listen a\nbind :80\nserver s 10.0.1.1");
    let import_with = |others: &[&str]| {
        let keepalived = file(1, &[&[&*script.statement()], others].concat(), "");
        import_all(&[("keepalived.conf", &keepalived), haproxy]).0
    };
    assert_has(&import_with(&[]), &["command: [pgrep, -f, web]"]);
    assert_has(&import_with(&["script /bin/ask"]), &["pgrep -f web && /bin/ask"]);
}

#[test]
fn the_format_of_docker_arrives_whole() {
    for (script, format) in [
        (r#""docker inspect -f '{{.State.Running}}' web""#, "{{.State.Running}}"),
        (r#""docker inspect -f \"{{.State.Running}}\" web""#, "{{.State.Running}}"),
        (r#"'docker inspect -f {{.State.Running}} web'"#, "{{.State.Running}}"),
        (r#"docker inspect --format '{{ json .State }}' web"#, "{{ json .State }}"),
        (r#""podman inspect -f '{{index .Labels \"a\"}}' web""#, r#"{{index .Labels "a"}}"#),
        (r#""docker inspect -f '{{index .Labels "a"}}' web""#, r#"{{index .Labels "a"}}"#),
        (r#""docker inspect -f '{{if .Id}}a{{else}}b{{end}}' web""#, "{{if .Id}}a{{else}}b{{end}}"),
        (r#""docker inspect -f \"{{$a := .Id | len}}\" web""#, "{{$a := .Id | len}}"),
    ] {
        let lines = format!("# It prints {{{{.State}}}}.\nscript {script}");
        let program = only_program(&import(&file(1, &[&lines], "")).0);
        assert_eq!(program[3..], [format, "web"], "{script}");
    }
}

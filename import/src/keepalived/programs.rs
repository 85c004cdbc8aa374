//! What the scripts of keepalived.conf ask for, and how to say it here.
//!
//! Most of them only ask whether a process is alive. The unit of kube-vip hides processes from its
//! programs, so such a script would always fail. systemd answers the same question.
//!
//! Each [`Check`] from here also has a `command` that does the same, because `follow` has room for
//! only one check of each kind.

use super::clients;
use super::statements::{Quotes, split_words};
use crate::output::Check;
use crate::source::{SourceFile, Statement};
use regex_lite::Regex;
use std::net::IpAddr;

/// Names of the machine itself.
pub const LOCAL_HOSTS: [&str; 4] = ["localhost", "127.0.0.1", "::1", "0.0.0.0"];

/// Processes whose unit differs between distributions, or that run in a container, and their ports.
const PORTS: [(&str, u16); 8] = [
    ("redis-server", 6379),
    ("kube-apiserver", 6443),
    ("mysqld", 3306),
    ("mariadbd", 3306),
    ("postgres", 5432),
    ("postmaster", 5432),
    ("sshd", 22),
    ("beam.smp", 5672),
];

/// Programs that run other programs. Their process doesn't tell which service it is.
const INTERPRETERS: [&str; 10] =
    ["java", "node", "python", "python2", "python3", "perl", "ruby", "sh", "bash", "env"];

/// Ways to write a command for a shell, and a shorter way that has the same result. They are applied
/// in this order.
const SHORTER_FORMS: [(&str, &str); 9] = [
    (r"\s*[12&]?>>?\s*(/dev/null|&[12])", ""),
    (r"^(sudo|exec|\S*timeout \d\S*) +", ""),
    (r"^(.*); if \[+ \$\? (-eq|==?) 0 \]+ *;", "if $1;"),
    (r"^(.*); if \[+ \$\? (-ne|!=) 0 \]+ *;", "if ! $1;"),
    (r"^if ([^!;]*); then exit 0; (else exit [1-9]; fi|fi; exit [1-9])$", "$1"),
    (r"^if ! ([^;]*); then exit [1-9]; (else exit 0; fi|fi; exit 0|fi)$", "$1"),
    (r"(\s*\|\|\s*((exit|return) [1-9]\d*|false)(; exit 0)?|; exit \$\?)$", ""),
    (r"\s*&&\s*exit 0(; exit [1-9])?$", ""),
    (r#"^(test|\[+) "?\$\((curl .*)\)"? (==?|-eq) "?(\d{3})"?( \]+)?$"#, "$2 | grep $4"),
];

/// Commands that ask systemd or its predecessors whether a service is alive, and its name.
const ASKS_FOR_UNIT: &str = r"^(?:\S*systemctl (?:-\S+ )*(?:is-active|status) (?:-\S+ )*([\w.@:-]+?)(?:\.service)?(?: -\S+)*|\S*service ([\w.@-]+) status|\S*/init\.d/([\w.@-]+) status)$";
/// Commands that ask whether a process is alive, and its name or that of its PID file.
const ASKS_FOR_PROCESS: &str = r#"^(?:\S*(?:pidof|pgrep|(?:killall|pkill) (?:-\S+ )*(?:-0|-s ?0|--signal[ =]0)|ps -C) (?:-\S+ )*['"]?([\w./@-]+)(?::[\w ]*)?['"]?(?: -\S+)*|\S*kill -0 [$(`]+cat (\S+)\.pid[)`])$"#;
/// A connection by bash, and its host and port.
const CONNECTS: &str = r"^(?:echo|exec|true|:)? ?\d?[<>]+ ?/dev/tcp/([^/]+)/(\d+)$";

/// Returns the parts of `text` that the groups of a pattern find.
fn find_groups<'a>(pattern: &str, text: &'a str) -> Vec<&'a str> {
    let found = Regex::new(pattern).ok().and_then(|regex| regex.captures(text));
    found.iter().flat_map(|groups| groups.iter().skip(1).flatten()).map(|m| m.as_str()).collect()
}

fn shorten(command: &str) -> String {
    let replace = |text: String, (long, short): (_, &str)| {
        Regex::new(long).map_or(text.clone(), |regex| regex.replace_all(&text, short).into())
    };
    SHORTER_FORMS.into_iter().fold(command.trim().to_owned(), replace)
}

pub fn base_name(program: &str) -> &str {
    program.rsplit('/').next().unwrap_or(program)
}

fn unit_check(unit: &str) -> Check {
    let command = ["systemctl", "is-active", unit].map(str::to_owned).into();
    Check { host: Some(unit.to_owned()), command, ..Check::new("unit") }
}

fn port_check(port: u16) -> Check {
    let command = shell(format!("</dev/tcp/127.0.0.1/{port}"));
    Check { port: Some(port), command, ..Check::new("tcp") }
}

/// Returns what must work if this process has to be alive, unless its name doesn't tell that.
pub fn check_process(process: &str) -> Option<Check> {
    // Arguments can follow.
    let name = base_name(process.split([' ', ':']).next()?);
    let is_unit =
        kube_vip_config::values::check_unit(name).is_ok() && !INTERPRETERS.contains(&name);
    match PORTS.iter().find(|(known, _)| *known == name) {
        Some((_, port)) => Some(port_check(*port)),
        None => is_unit.then(|| unit_check(if name == "dockerd" { "docker" } else { name })),
    }
}

/// Returns everything that must work if this command has to succeed. `None` stands for a part that
/// looks for processes in a way that can't be translated.
///
/// `hosts` are the names of the machine that is checked. Programs that may need `user` get it.
pub fn check_command(command: &str, hosts: &[&str], user: Option<&str>) -> Vec<Option<Check>> {
    let short = shorten(command);
    // A shell or a script is only replaced if no program remains.
    let words = split_words(&short, Quotes::Unescaped);
    let inner = match &words[..] {
        [script] => read_script(script),
        [shell, script] if is_shell(shell) => read_script(script),
        _ => shell_line(&words).cloned(),
    };
    let is_built_in = |check: &Option<Check>| check.as_ref().is_some_and(|c| c.kind != "command");
    let inner = inner.map(|line| check_line(&line, hosts, user));
    inner
        .filter(|all| all.iter().all(is_built_in))
        .unwrap_or_else(|| check_line(command, hosts, user))
}

fn check_line(line: &str, hosts: &[&str], user: Option<&str>) -> Vec<Option<Check>> {
    let short = shorten(line);
    let is_list =
        short.contains("&&") && !short.contains(['"', '\'', '(', ';']) && !short.contains("||");
    let parts: Vec<_> =
        short.split("&&").map(|part| check_part(part.trim(), hosts, user)).collect();
    let is_program = |check: &Option<Check>| check.as_ref().is_some_and(|c| c.kind == "command");
    if is_list && !parts.iter().all(is_program) {
        parts
    } else {
        vec![check_part(line, hosts, user)]
    }
}

fn check_part(line: &str, hosts: &[&str], user: Option<&str>) -> Option<Check> {
    let short = shorten(line);
    if let [unit] = find_groups(ASKS_FOR_UNIT, &short)[..] {
        return Some(unit_check(unit));
    } else if let [process] = find_groups(ASKS_FOR_PROCESS, &short)[..] {
        return check_process(process);
    } else if let [host, port] = find_groups(CONNECTS, &short)[..]
        && let (true, Ok(port @ 1..)) = (hosts.contains(&host), port.parse())
    {
        return Some(port_check(port));
    } else if looks_for_processes(line) {
        return None;
    }
    let split =
        |part| if needs_shell(part) { Vec::new() } else { split_words(part, Quotes::Unescaped) };
    let pipeline: Vec<_> = short.split('|').map(split).collect();
    let is_harmless = pipeline.iter().all(|words| clients::is_harmless(words));
    let check = clients::translate(&pipeline, hosts).unwrap_or(Check::new("command"));
    let user = user.filter(|_| !is_harmless).map(str::to_owned);
    // sudo doesn't work under the unit.
    Some(Check { command: to_program(line.trim_start_matches("sudo ")), user, ..check })
}

/// Returns the commands of a script on this machine as one line, without comments and plain output.
fn read_script(path: &str) -> Option<String> {
    let file = SourceFile::read(path).ok().filter(|file| file.text.starts_with("#!"))?;
    let is_command = |line: &&str| find_groups(r"^(#|$|set -\w+$|echo [^|>;&]*$)", line).is_empty();
    let lines: Vec<_> = file.text.lines().map(str::trim).filter(is_command).collect();
    Some(lines.join("; ").replace("then; ", "then ").replace("else; ", "else "))
}

/// Returns the line of `sh -c LINE`.
fn shell_line(program: &[String]) -> Option<&String> {
    let [shell, flag, line] = program else { return None };
    (is_shell(shell) && flag == "-c").then_some(line)
}

fn is_shell(program: &str) -> bool {
    matches!(base_name(program), "sh" | "bash")
}

/// Returns true if the text contains a command that looks for processes.
fn looks_for_processes(text: &str) -> bool {
    let pattern = r#"((?:^|[\s/`(;|&'"])(?:pidof|pgrep|pkill|killall|ps)\s|kill -0|/proc/[$`])"#;
    // These list containers.
    let text = ["docker ps", "podman ps", "compose ps"]
        .iter()
        .fold(text.to_owned(), |text, other| text.replace(other, ""));
    !find_groups(pattern, &text).is_empty()
}

/// Returns true for commands with the syntax of a shell. keepalived used to run everything in one, and
/// configurations still count on it.
fn needs_shell(command: &str) -> bool {
    // In double quotes, only `$` and backticks are special.
    let plain = r#"^((?:[^"'|&;<>()$`]|'[^']*'|"[^"$`]*")*)$"#;
    let first = command.split_whitespace().next();
    find_groups(plain, command).is_empty() || matches!(first, Some("exit" | "if" | "!"))
}

/// Returns a program with its arguments.
pub fn to_program(command: &str) -> Vec<String> {
    if needs_shell(command) {
        shell(command.to_owned())
    } else {
        split_words(command, Quotes::Unescaped)
    }
}

pub fn shell(line: String) -> Vec<String> {
    // Only bash knows these.
    let is_bash = ["/dev/tcp/", "[[", "&>"].iter().any(|part| line.contains(part));
    vec![if is_bash { "/bin/bash" } else { "/bin/sh" }.to_owned(), "-c".to_owned(), line]
}

/// Writes a program and its arguments for a shell.
pub fn to_shell(program: &[String]) -> String {
    if let Some(line) = shell_line(program) {
        return format!("( {line} )");
    }
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-+=:,@%".contains(c);
    let quote = |word: &String| match word.chars().all(is_plain) && !word.is_empty() {
        true => word.clone(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    };
    program.iter().map(quote).collect::<Vec<_>>().join(" ")
}

/// Joins programs to one that runs all of them: `&&` stops at the first that fails, `;` doesn't.
pub fn join(programs: Vec<&Vec<String>>, separator: &str) -> Vec<String> {
    match programs[..] {
        [] => Vec::new(),
        [only] => only.clone(),
        _ => shell(programs.iter().map(|one| to_shell(one)).collect::<Vec<_>>().join(separator)),
    }
}

/// Returns the one user for programs that had these: root, if one of them had that.
pub fn common_user<'a>(users: impl Iterator<Item = &'a Option<String>>) -> Option<String> {
    users.flatten().min_by_key(|user| *user != "root").cloned()
}

/// Says what is different for a program of the new file, which ran as the user `old` and now runs as
/// `new`. `own` is the address of the machine that ran it.
pub fn explain_program(
    statement: &Statement,
    program: &[String],
    [old, new]: [&Option<String>; 2],
    own: Option<IpAddr>,
) {
    if old != new {
        statement
            .changed(format!("It runs as the user {} now.", new.as_deref().unwrap_or("kube-vip")));
    }
    let line = program.join(" ");
    let addresses = line.split(|c: char| !c.is_ascii_digit() && c != '.').flat_map(str::parse);
    for address in addresses.filter(|ip: &IpAddr| own.map_or(!ip.is_loopback(), |own| own == *ip)) {
        statement.changed(format!("All machines run it with the address {address} now. Write 127.0.0.1 if that means the machine itself."));
    }
    if !find_groups(r#"(?:^|[ "'(])(/home/|/root/)"#, &line).is_empty() {
        statement.changed("The unit of kube-vip hides home directories. Copy this program to /usr/local/bin on all machines, and write that path.");
    }
}

/// Says what won't work in a script that is a check.
pub fn inspect_script(program: &[String]) -> Option<&'static str> {
    // Scripts, but no programs or files of the system.
    let is_script = |word: &&String| {
        word.starts_with('/') && find_groups("^/((usr/)?s?bin|sys|dev)/", word).is_empty()
    };
    let script = program.iter().find(is_script)?;
    match read_script(script) {
        Some(text) if text.contains("keepalived") => Some(
            "It mentions keepalived. It must not stop anything, but end with an error (`exit 1`) to move the address.",
        ),
        Some(text) if !looks_for_processes(&text) => None,
        _ => Some(
            "Copy it to all machines. If it looks for processes (ps, pidof, killall), it will fail, because the unit of kube-vip hides them: write `follow: {unit: NAME}` instead.",
        ),
    }
}

//! Health checks of servers.

use super::proxy::{Proxy, Server};
use crate::output::{Check, Pace};
use crate::source::Statement;
use regex_lite::Regex;
use std::time::Duration;

/// How servers are checked. The last of them in a section is in force.
const METHODS: &[&str] = &[
    "option httpchk",
    "option tcp-check",
    "option ssl-hello-chk",
    "option redis-check",
    "option smtpchk",
    "option mysql-check",
    "option pgsql-check",
    "option ldap-check",
    "option spop-check",
    "option external-check",
];
const STEPS: &[&str] = &["http-check", "tcp-check", "external-check"];
/// Time between two checks, if the file doesn't set it.
const USUAL_INTERVAL: Duration = Duration::from_secs(2);
const ONLY_GREETING: &str = "The check only expects a TLS greeting now. `kube-vip-kubernetes` can also ask for a path: `{http: https:///healthz}`.";
/// Headers whose absence rarely changes the answer.
const HARMLESS_HEADERS: [&str; 4] = ["user-agent", "connection", "accept", "content-length"];

/// Returns the health check for all `servers`, which belong to `proxy`. `None`: HAProxy didn't check
/// them.
pub(super) fn read(proxy: &Proxy<'_>, servers: &[Server<'_>], all: &[Proxy<'_>]) -> Option<Check> {
    for server in servers {
        server.leave_out(&["port", "inter", "rise", "fall", "check-ssl", "no-check-ssl", "track"]);
    }
    let checked: Vec<_> = servers.iter().filter(|server| server.has("check")).collect();
    let Some(first) = checked.first() else {
        proxy.leave_out(METHODS, "No server has the parameter `check`.");
        proxy.leave_out(STEPS, "No server has the parameter `check`.");
        return servers.iter().find_map(|server| read_tracked(server, all));
    };
    let method = proxy.take(METHODS);
    let port = first
        .take_number("port")
        .and_then(|port| u16::try_from(port).ok())
        .filter(|port| *port > 0);
    let other_hosts = servers.iter().filter_map(|server| {
        server.take(&["addr"]).filter(|addr| addr.word(1) != server.target.host)
    });
    let other_hosts: Vec<_> = other_hosts.collect();
    let name = if method.is_some_and(|method| method.word(1) == "httpchk") {
        "http-check"
    } else {
        "tcp-check"
    };
    let steps = steps(proxy, method, name);
    let connect = steps.iter().find(|step| step.word(1) == "connect").inspect(|step| step.done());
    let connect = connect.map_or(&[][..], |step| &step.words);
    // The kind of check is decided first, so that only the steps that it takes are read.
    let mut check = match method.map_or("", |method| method.word(1)) {
        _ if !other_hosts.is_empty() => {
            other_hosts.iter().for_each(|addr| {
                addr.impossible(
                    "Checks only go to the server itself. `command` can ask another machine.",
                )
            });
            method.inspect(|method| {
                method.changed("The check only connects now, because of `addr`.")
            });
            Check::new("tcp")
        }
        "external-check" => read_program(proxy),
        "ssl-hello-chk" => Check::new("tls"),
        _ if uses_tls(first) || connect.iter().any(|word| word == "ssl") => {
            method.inspect(|method| method.changed(ONLY_GREETING));
            Check::new("tls")
        }
        "httpchk" => read_http(method, &steps),
        "tcp-check" => read_tcp(&steps),
        "redis-check" => ask_and_expect(Some("PING\r\n"), "+PONG"),
        "smtpchk" => ask_and_expect(None, "220"),
        _ => {
            method.inspect(|method| method.changed("Only connects now, without a login. `command` can run a client of this service."));
            Check::new("tcp")
        }
    };
    proxy.leave_out(STEPS, "The new check doesn't have this step.");
    if other_hosts.is_empty() {
        let connect_port = values(connect, "port").find_map(|port| port.parse().ok());
        check.port = connect_port.filter(|port| *port > 0).or(port);
    }
    // Without `timeout check`, HAProxy waits as long as `inter`.
    let interval = first.take(&["inter"]).and_then(|inter| inter.read_time("ms"));
    let timeout = proxy.take_time(&["timeout check"]).or(interval).or(Some(USUAL_INTERVAL));
    let only_connects = check.kind == "tcp" && check.text.is_empty();
    let [rise, fall] = ["rise", "fall"].map(|name| first.take_number(name));
    check.pace = Pace { interval, timeout: timeout.filter(|_| !only_connects), rise, fall };
    compare_servers(servers, first);
    Some(check)
}

fn ask_and_expect(question: Option<&str>, answer: &str) -> Check {
    Check { send: question.map(str::to_owned), text: vec![answer.to_owned()], ..Check::new("tcp") }
}

/// Returns the check of the server that `track` names.
fn read_tracked(server: &Server<'_>, all: &[Proxy<'_>]) -> Option<Check> {
    let track = server.take(&["track"])?;
    let (section, name) = track.word(1).rsplit_once('/').unwrap_or(("", track.word(1)));
    let found = all.iter().filter(|proxy| section.is_empty() || proxy.name() == section);
    let found =
        found.flat_map(|proxy| proxy.servers().into_iter().map(move |server| (proxy, server)));
    let mut found =
        found.filter(|(_, other)| other.statement.word(1) == name && other.has("check"));
    let Some((proxy, tracked)) = found.next() else {
        track.impossible("There is no such server with a check. Write a `healthCheck`.");
        return None;
    };
    let port = tracked.target.port;
    let check = read(proxy, &[tracked], &[])?;
    Some(Check { port: check.port.or(port), ..check })
}

/// Returns true if the server was checked with TLS. The daemon has no TLS library, so it only checks
/// the greeting then.
fn uses_tls(server: &Server<'_>) -> bool {
    let inherited = server.take(&["ssl", "no-ssl"]).filter(|_| server.take(&["port"]).is_none());
    let switch = server.take(&["check-ssl", "no-check-ssl"]).or(inherited);
    switch.is_some_and(|switch| !switch.name().starts_with("no-"))
}

/// Reports servers that HAProxy checked in another way than the first one.
fn compare_servers(servers: &[Server<'_>], first: &Server<'_>) {
    let settings = |server: &Server<'_>| {
        let value = |name| server.take(&[name]).map(|own| own.words.clone());
        (["port", "inter", "rise", "fall"].map(value), uses_tls(server))
    };
    for server in servers {
        if !server.has("check") {
            server.statement.changed(
                "This server wasn't checked. Now it has to pass the same check as the others.",
            );
        } else if settings(server) != settings(first) {
            let name = first.statement.word(1);
            server.statement.changed(format!("All servers get the same check: with the port, interval, rise, fall and TLS of {name}."));
        }
    }
}

/// Returns the steps of a check that are in force, up to a second connection. Own ones replace those of
/// `defaults`.
fn steps<'a>(proxy: &Proxy<'a>, method: Option<&'a Statement>, name: &str) -> Vec<&'a Statement> {
    let steps = proxy.lines().filter(|line| line.name() == name);
    let is_own = |line: &&Statement| proxy.is_own(line);
    let has_own = steps.clone().chain(method).any(|line| is_own(&line));
    let mut steps: Vec<_> = steps.filter(|line| !has_own || is_own(line)).collect();
    if let Some(second) = (0..steps.len()).filter(|n| steps[*n].word(1) == "connect").nth(1) {
        steps
            .drain(second..)
            .for_each(|step| step.impossible("Only the first connection is checked."));
    }
    steps
}

/// Returns the values after `name` in the words of a step.
fn values<'a>(words: &'a [String], name: &str) -> impl Iterator<Item = &'a str> {
    words.windows(2).filter(move |pair| pair[0] == name).map(|pair| &*pair[1])
}

fn read_http(method: Option<&Statement>, steps: &[&Statement]) -> Check {
    let mut check = Check::new("http");
    let request = method.map_or(&[][..], |method| method.words.get(2..).unwrap_or_default());
    let mut verb = "OPTIONS";
    let mut headers: Vec<(String, String)> = Vec::new();
    match request {
        [] => {}
        [path] => check.path = Some(path.clone()),
        [own_verb, path, rest @ ..] => {
            verb = own_verb;
            check.path = Some(path.clone());
            // Old files write headers after the version.
            let lines = rest.first().map_or("", |version| version).split("\r\n").skip(1);
            headers.extend(lines.filter_map(|line| {
                let (name, value) = line.split_once(':')?;
                Some((name.to_owned(), value.trim_matches([' ', '\\']).to_owned()))
            }));
            headers.extend(rest.get(1).map(|host| ("Host".to_owned(), host.clone())));
        }
    }
    let mut last = method;
    for statement in steps {
        let words = &statement.words;
        match statement.word(1) {
            "send" => {
                statement.done();
                last = Some(statement);
                verb = values(words, "meth").last().unwrap_or(verb);
                check.path = values(words, "uri").last().map(str::to_owned).or(check.path);
                let pairs = words.windows(3).filter(|words| words[0] == "hdr");
                headers.extend(pairs.map(|words| (words[1].clone(), words[2].clone())));
                if words.iter().any(|word| matches!(&**word, "body" | "body-lf" | "uri-lf")) {
                    statement.changed("The check only sends a path and a host now.");
                }
            }
            "expect" => {
                statement.done();
                read_expectation(statement, &mut check);
            }
            _ => {}
        }
    }
    if verb != "GET" {
        last.inspect(|last| last.changed(format!("The check asks with GET instead of {verb}.")));
    }
    for (name, value) in headers {
        match &*name.to_ascii_lowercase() {
            "host" => check.host = Some(value).filter(|host| !host.is_empty()),
            name if HARMLESS_HEADERS.contains(&name) => {}
            _ => {
                last.inspect(|last| {
                    last.changed(format!("The check doesn't send the header {name}."))
                });
            }
        }
    }
    check.path = check.path.map(|path| if path == "*" { "/".to_owned() } else { path });
    check
}

/// Reads the pattern of `http-check expect` or `tcp-check expect`: its kind and text, and true if
/// it must not appear.
fn read_pattern(statement: &Statement) -> (&str, &str, bool) {
    let options = [
        "min-recv",
        "comment",
        "ok-status",
        "error-status",
        "tout-status",
        "on-success",
        "on-error",
        "status-code",
    ];
    let mut words = statement.words.get(2..).unwrap_or_default();
    while let [name, _, rest @ ..] = words
        && options.contains(&&**name)
    {
        words = rest;
    }
    let is_negative = words.first().is_some_and(|word| word.starts_with('!'));
    if is_negative && words[0] == "!" {
        words = &words[1..];
    }
    let word = |n: usize| words.get(n).map_or("", String::as_str);
    (word(0).trim_start_matches('!'), word(1), is_negative)
}

fn read_expectation(statement: &Statement, check: &mut Check) {
    let (kind, pattern, is_negative) = read_pattern(statement);
    // The pattern decides alone, and other parts of the answer don't matter.
    let status = match kind {
        "status" => find_codes(|code| is_listed(code, pattern) != is_negative, is_negative),
        "rstatus" => Regex::new(pattern).ok().and_then(|regex| {
            find_codes(|code| regex.is_match(&code.to_string()) != is_negative, is_negative)
        }),
        "string" | "rstring" if !is_negative => match as_plain_text(kind, pattern) {
            Some(text) => {
                check.text = vec![text];
                Some((check.status.take().unwrap_or_else(|| "100-599".to_owned()), true))
            }
            None => None,
        },
        _ => None,
    };
    match status {
        Some((range, is_exact)) => {
            if !is_exact {
                statement.changed(format!("The check accepts the status {range} now."));
            }
            check.status = Some(range);
        }
        None => statement.impossible(
            "A check only knows a range of codes and plain text. Write `status` or `text` by hand.",
        ),
    }
}

fn is_listed(code: u16, list: &str) -> bool {
    list.split(',').any(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        matches!((first.trim().parse(), last.trim().parse()), (Ok(first), Ok(last)) if (first..=last).contains(&code))
    })
}

/// Finds one range for all accepted status codes, and returns true if it has no others. If codes are
/// excluded, it is the range with 200.
fn find_codes(accepts: impl Fn(u16) -> bool, has_excluded: bool) -> Option<(String, bool)> {
    let accepted: Vec<u16> = (100..600).filter(|code| accepts(*code)).collect();
    let (mut first, mut last) = (*accepted.first()?, *accepted.last()?);
    let is_exact = accepted.len() == usize::from(last - first) + 1;
    if has_excluded && !is_exact {
        let is_refused = |code: &u16| !accepted.contains(code);
        first = (100..=200).rev().take_while(|code| !is_refused(code)).last()?;
        last = (200..600).take_while(|code| !is_refused(code)).last()?;
    }
    Some((if first == last { first.to_string() } else { format!("{first}-{last}") }, is_exact))
}

/// Returns the text that a pattern looks for, if it has no wildcards.
fn as_plain_text(kind: &str, pattern: &str) -> Option<String> {
    let is_plain = !kind.starts_with('r') || !pattern.contains(|c| r"\.+*?()|[]{}^$".contains(c));
    (is_plain && !pattern.is_empty()).then(|| pattern.to_owned())
}

fn read_tcp(steps: &[&Statement]) -> Check {
    let mut check = Check::new("tcp");
    let mut question = String::new();
    for statement in steps {
        match statement.word(1) {
            "send" => {
                statement.done();
                question += statement.word(2);
            }
            "send-binary" => match decode_hex(statement.word(2)) {
                Some(text) => {
                    statement.done();
                    question += &text;
                }
                None => statement.impossible(
                    "Checks can only send text. `command` can run a client of this service.",
                ),
            },
            "expect" => {
                let (kind, pattern, is_negative) = read_pattern(statement);
                let text = match kind {
                    _ if is_negative => None,
                    "string" | "rstring" => as_plain_text(kind, pattern),
                    "binary" => decode_hex(pattern),
                    _ => None,
                };
                match text {
                    Some(text) => {
                        statement.done();
                        check.text.push(text);
                    }
                    None => statement.impossible("The check doesn't look for this. Write a plain text that must come back under `text`."),
                }
            }
            _ => {}
        }
    }
    check.send = Some(question).filter(|question| !question.is_empty());
    check
}

/// Decodes hexadecimal digits. Returns `None` if they aren't text.
fn decode_hex(digits: &str) -> Option<String> {
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    let bytes: Option<Vec<u8>> = digits.as_bytes().chunks(2).map(byte).collect();
    let text = String::from_utf8(bytes?).ok()?;
    let is_text = |c: char| !c.is_control() || matches!(c, '\r' | '\n' | '\t');
    (!text.is_empty() && text.chars().all(is_text)).then_some(text)
}

/// Returns a check that runs the program with the same arguments as HAProxy.
fn read_program(proxy: &Proxy<'_>) -> Check {
    let Some(program) = proxy.take(&["external-check command"]) else {
        return Check::new("tcp");
    };
    program.changed("The program still gets the server's address and port as arguments, but no HAPROXY_ variables.");
    let start = r#"exec "$0" NOT_USED NOT_USED "$KUBE_VIP_BACKEND" "$KUBE_VIP_BACKEND_PORT""#;
    let command = ["/bin/sh", "-c", start, program.word(2)].map(str::to_owned).to_vec();
    Check { command, ..Check::new("command") }
}

//! Health checks of servers.

use super::proxy::{Proxy, Server};
use crate::output::{Check, Pace, format_time};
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
    let mut asks_others = false;
    let mut check = match method.map_or("", |method| method.word(1)) {
        "httpchk" => read_http(proxy, method),
        "tcp-check" => read_tcp(proxy, method),
        "ssl-hello-chk" => Check { kind: "tls", ..Check::default() },
        "redis-check" => ask_and_expect("PING\r\n", "+PONG"),
        "smtpchk" => ask_and_expect("", "220"),
        "external-check" => read_program(proxy),
        "" => Check { kind: "tcp", ..Check::default() },
        _ => {
            let what =
                "Only connects now, without a login. `command` can run a client of this service.";
            method.inspect(|method| method.changed(what));
            Check { kind: "tcp", ..Check::default() }
        }
    };
    proxy.leave_out(STEPS, "The section uses another check.");
    for server in servers {
        let elsewhere = server.take(&["addr"]).filter(|addr| addr.word(1) != server.target.host);
        let Some(elsewhere) = elsewhere else { continue };
        elsewhere.impossible("Checks only go to the server itself, which has to accept connections now. `command` can ask another machine.");
        check = Check { kind: "tcp", ..Check::default() };
        asks_others = true;
    }
    let own_port = first.take_number("port").and_then(|port| u16::try_from(port).ok());
    check.port = check.port.or(own_port.filter(|_| !asks_others));
    use_tls(&mut check, first);
    check.pace = read_pace(proxy, first, &check);
    compare_servers(servers, first, &check);
    Some(check)
}

fn ask_and_expect(question: &str, answer: &str) -> Check {
    let send = Some(question.to_owned()).filter(|question| !question.is_empty());
    Check { kind: "tcp", send, text: vec![answer.to_owned()], ..Check::default() }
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

/// The daemon has no TLS library: with TLS, it only checks the greeting.
fn use_tls(check: &mut Check, server: &Server<'_>) {
    let is_elsewhere = server.take(&["port"]).is_some();
    let switch = server.take(&["check-ssl", "no-check-ssl"]);
    let inherited = server.take(&["ssl", "no-ssl"]).filter(|_| !is_elsewhere);
    let Some(switch) = switch.or(inherited).filter(|switch| !switch.name().starts_with("no-"))
    else {
        return;
    };
    if check.kind != "tls" && (check.path.is_some() || !check.text.is_empty()) {
        switch.changed(ONLY_GREETING);
    }
    *check = Check { kind: "tls", port: check.port, ..Check::default() };
}

fn read_pace(proxy: &Proxy<'_>, server: &Server<'_>, check: &Check) -> Pace {
    let interval = server.take_time("inter");
    let only_connects = check.kind == "tcp" && check.text.is_empty();
    let is_quick = only_connects || check.kind == "tls";
    // Without `timeout check`, HAProxy waits as long as `inter`.
    let limit = interval.unwrap_or(USUAL_INTERVAL);
    let timeout = proxy.take_time(&["timeout check"]).unwrap_or(limit);
    if timeout > limit && !is_quick {
        let what = format!(
            "The check may only take {}, because the next one starts then.",
            format_time(limit)
        );
        proxy.take(&["timeout check"]).inspect(|statement| statement.changed(what));
    }
    Pace {
        interval,
        timeout: (!only_connects).then_some(timeout.min(limit)),
        rise: server.take_number("rise"),
        fall: server.take_number("fall"),
    }
}

/// Reports servers that HAProxy checked in another way than the first one.
fn compare_servers(servers: &[Server<'_>], first: &Server<'_>, check: &Check) {
    for server in servers {
        if !server.has("check") {
            if check.kind != "tcp" || check.port.is_some() || !check.text.is_empty() {
                server.statement.changed(
                    "This server wasn't checked. Now it has to pass the same check as the others.",
                );
            }
            continue;
        }
        let value =
            |server: &Server<'_>, name| server.take(&[name]).map(|own| own.word(1).to_owned());
        if value(server, "port") != value(first, "port") {
            let own = server.take(&["port"]).unwrap_or(server.statement);
            own.changed(format!(
                "All servers are checked on the same port: that of {}.",
                first.statement.word(1)
            ));
        }
        for name in ["inter", "rise", "fall"] {
            if let Some(own) =
                server.take(&[name]).filter(|_| value(server, name) != value(first, name))
            {
                own.changed(format!(
                    "All servers are checked alike: as {}.",
                    first.statement.word(1)
                ));
            }
        }
    }
}

/// Returns the steps of a check that are in force. Own ones replace those of `defaults`.
fn steps<'a>(proxy: &Proxy<'a>, method: Option<&Statement>, name: &str) -> Vec<&'a Statement> {
    let steps = proxy.lines().filter(|line| line.name() == name);
    let is_own = |line: &&Statement| proxy.is_own(line);
    if steps.clone().any(|line| is_own(&line)) || method.is_some_and(|method| is_own(&method)) {
        steps.filter(is_own).collect()
    } else {
        steps.collect()
    }
}

/// A statement with the parameters of its step of a check.
struct Step<'a> {
    statement: &'a Statement,
    words: &'a [String],
}

impl<'a> Step<'a> {
    /// Returns the values after `name`.
    fn values(&self, name: &str) -> impl Iterator<Item = &'a str> {
        self.words.windows(2).filter(move |pair| pair[0] == name).map(|pair| &*pair[1])
    }

    fn port(&self) -> Option<u16> {
        self.values("port").next().and_then(|port| port.parse().ok())
    }

    /// Returns true if the next connection begins. Only the first one can be checked.
    fn read_connect(&self, has_connected: &mut bool, check: &mut Check) -> bool {
        if std::mem::replace(has_connected, true) {
            self.statement.impossible("Only one connection is checked: the first one.");
            return true;
        }
        check.port = self.port();
        if self.words.iter().any(|word| word == "ssl") {
            check.kind = "tls";
            self.statement.changed(ONLY_GREETING);
        }
        false
    }
}

fn read_http(proxy: &Proxy<'_>, method: Option<&Statement>) -> Check {
    let mut check = Check { kind: "http", ..Check::default() };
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
    let (mut has_connected, mut last) = (false, method);
    for statement in steps(proxy, method, "http-check") {
        let step = Step { statement, words: statement.words.get(2..).unwrap_or_default() };
        match statement.word(1) {
            "connect" => {
                statement.done();
                if step.read_connect(&mut has_connected, &mut check) {
                    break;
                }
            }
            "send" => {
                statement.done();
                last = Some(statement);
                verb = step.values("meth").last().unwrap_or(verb);
                check.path = step.values("uri").last().map(str::to_owned).or(check.path);
                let pairs = step.words.windows(3).filter(|words| words[0] == "hdr");
                headers.extend(pairs.map(|words| (words[1].clone(), words[2].clone())));
                if step
                    .values("body")
                    .chain(step.values("body-lf"))
                    .chain(step.values("uri-lf"))
                    .next()
                    .is_some()
                {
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
    if check.kind == "tls" {
        Check { kind: "tls", port: check.port, ..Check::default() }
    } else {
        check
    }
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
            "The check accepts the status 200-399 now. Write `status` or `text` by hand.",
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

fn read_tcp(proxy: &Proxy<'_>, method: Option<&Statement>) -> Check {
    let mut check = Check { kind: "tcp", ..Check::default() };
    let mut question = String::new();
    let mut has_connected = false;
    for statement in steps(proxy, method, "tcp-check") {
        let step = Step { statement, words: statement.words.get(2..).unwrap_or_default() };
        match statement.word(1) {
            "connect" => {
                statement.done();
                if step.read_connect(&mut has_connected, &mut check) {
                    break;
                }
            }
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
    if check.kind == "tls" {
        return Check { kind: "tls", port: check.port, ..Check::default() };
    }
    // Without an answer to wait for, a connection is enough.
    check.send = Some(question).filter(|question| !question.is_empty() && !check.text.is_empty());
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
        return Check { kind: "tcp", ..Check::default() };
    };
    program.changed("The program still gets the server's address and port as arguments, but no HAPROXY_ variables.");
    let start = r#"exec "$0" NOT_USED NOT_USED "$KUBE_VIP_BACKEND" "$KUBE_VIP_BACKEND_PORT""#;
    let command = ["/bin/sh", "-c", start, program.word(2)].map(str::to_owned).to_vec();
    Check { kind: "command", command, ..Check::default() }
}

//! Health checks of servers.

use super::proxy::{Proxy, Server};
use crate::output::{Check, Pace};
use crate::sockets::parse_port;
use crate::source::Statement;
use regex_lite::Regex;
use std::time::Duration;

/// How servers are checked. The last of them in a section is in force.
const METHODS: &str = "option httpchk, option tcp-check, option ssl-hello-chk, option redis-check, option smtpchk, option mysql-check, option pgsql-check, option ldap-check, option spop-check, option external-check";
/// Time between two checks, if the file doesn't set it.
const USUAL_INTERVAL: Duration = Duration::from_secs(2);
const ONLY_TEXT: &str = "A check only knows plain text, and a range of HTTP status codes. Write them by hand, or use `command`.";
const ONLY_GREETING: &str = "The check only expects a TLS greeting now. `kube-vip-kubernetes` can also ask for a path: `{http: https:///healthz}`.";

/// Returns the health check for all `servers`, which belong to `proxy`. `None`: HAProxy didn't check
/// them.
pub fn read(proxy: &Proxy<'_>, servers: &[Server<'_>], all: &[Proxy<'_>]) -> Option<Check> {
    let Some(first) = servers.iter().find(|server| server.has("check")) else {
        return servers.iter().find_map(|server| read_tracked(server, all));
    };
    let method = proxy.take(METHODS);
    let kind = method.map_or("", |method| method.word(1));
    let report = |what| method.inspect(|method| method.changed(what));
    let mut asks_others = false;
    for server in servers {
        if let Some(addr) = server.take("addr").filter(|addr| addr.word(1) != server.target.host) {
            addr.lost(
                "The check only connects to the server itself. `command` can ask another machine.",
            );
            asks_others = true;
        }
    }
    let steps = steps(proxy, method, if kind == "httpchk" { "http-check" } else { "tcp-check" });
    let connect = steps.iter().find(|step| step.word(1) == "connect");
    // The kind of check is decided first, so that only the steps that it takes are read.
    let mut check = match kind {
        _ if asks_others => Check::new("tcp"),
        "external-check" => read_program(proxy),
        "ssl-hello-chk" => Check::new("tls"),
        _ if uses_tls(first) || connect.is_some_and(|step| step.has_word("ssl")) => {
            report(ONLY_GREETING);
            Check::new("tls")
        }
        "httpchk" => read_http(method?, &steps),
        "tcp-check" => read_tcp(&steps),
        "redis-check" => ask_and_expect(Some("PING\r\n"), "+PONG"),
        "smtpchk" => ask_and_expect(None, "220"),
        _ => {
            report(
                "The check only connects now, without a login. `command` can run a client of this service.",
            );
            Check::new("tcp")
        }
    };
    if !asks_others {
        let connect_port = connect.and_then(|step| step.values("port").find_map(parse_port));
        check.port =
            connect_port.or(first.take("port").and_then(|port| port.read_value(parse_port)));
    }
    // Without `timeout check`, HAProxy waits as long as `inter`.
    let interval = first.take("inter").and_then(|inter| inter.read_time("ms"));
    let timeout = proxy.take_time("timeout check").or(interval).or(Some(USUAL_INTERVAL));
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
    let track = server.take("track")?;
    let (section, name) = track.word(1).rsplit_once('/').unwrap_or(("", track.word(1)));
    for proxy in all.iter().filter(|proxy| section.is_empty() || proxy.name() == section) {
        let is_tracked = |other: &Server<'_>| other.statement.word(1) == name && other.has("check");
        if let Some(tracked) = proxy.servers().into_iter().find(is_tracked) {
            let port = tracked.target.port;
            let check = read(proxy, &[tracked], &[])?;
            return Some(Check { port: check.port.or(port), ..check });
        }
    }
    track.lost("There is no such server with a check. Write a `healthCheck`.");
    None
}

/// Returns true if the server was checked with TLS. The daemon has no TLS library, so it only checks
/// the greeting then.
fn uses_tls(server: &Server<'_>) -> bool {
    let inherited = server.take("ssl, no-ssl").filter(|_| server.take("port").is_none());
    let switch = server.take("check-ssl, no-check-ssl").or(inherited);
    switch.is_some_and(|switch| !switch.name().starts_with("no-"))
}

/// Reports servers that HAProxy checked in another way than the first one.
fn compare_servers(servers: &[Server<'_>], first: &Server<'_>) {
    let settings = |server: &Server<'_>| {
        let value = |name| server.take(name).map(|own| own.words.clone());
        (server.has("check"), ["port", "inter", "rise", "fall"].map(value), uses_tls(server))
    };
    for server in servers.iter().filter(|server| settings(server) != settings(first)) {
        server
            .statement
            .changed(&format!("It gets the same check as {} now.", first.statement.word(1)));
    }
}

/// Returns the steps of a check that are in force, up to a second connection. Own ones replace those of
/// `defaults`.
fn steps<'a>(proxy: &Proxy<'a>, method: Option<&'a Statement>, name: &str) -> Vec<&'a Statement> {
    let mut steps = proxy.find_all(name);
    if steps.iter().chain(&method).any(|line| proxy.is_own(line)) {
        steps.retain(|line| proxy.is_own(line));
    }
    if let Some(second) = (0..steps.len()).filter(|n| steps[*n].word(1) == "connect").nth(1) {
        steps.drain(second..).for_each(|step| step.lost("Only the first connection is checked."));
    }
    steps
}

fn read_http(method: &Statement, steps: &[&Statement]) -> Check {
    let mut check = Check::new("http");
    let mut verb = "OPTIONS";
    let mut headers = Vec::new();
    match method.words_from(2) {
        [] => {}
        [path] => check.path = Some(path.clone()),
        [own_verb, path, rest @ ..] => {
            verb = own_verb;
            check.path = Some(path.clone());
            // Old files write headers after the version.
            let lines = rest.first().map_or("", |version| version).split("\r\n").skip(1);
            headers.extend(lines.filter_map(|line| {
                let (name, value) = line.split_once(':')?;
                Some((name, value.trim_matches([' ', '\\'])))
            }));
            headers.extend(rest.get(1).map(|host| ("Host", &**host)));
        }
    }
    let mut last = method;
    for statement in steps {
        match statement.word(1) {
            "send" => {
                last = statement;
                verb = statement.values("meth").last().unwrap_or(verb);
                check.path = statement.values("uri").last().map(str::to_owned).or(check.path);
                let pairs = statement.words.windows(3).filter(|words| words[0] == "hdr");
                headers.extend(pairs.map(|words| (&*words[1], &*words[2])));
                if ["body", "body-lf", "uri-lf"].iter().any(|word| statement.has_word(word)) {
                    statement.changed("The check only sends a path and a host now.");
                }
            }
            "expect" => read_expectation(statement, &mut check),
            _ => {}
        }
    }
    if verb != "GET" {
        last.changed(&format!("The check asks with GET instead of {verb}."));
    }
    for (name, value) in headers {
        match &*name.to_ascii_lowercase() {
            "host" => check.host = (!value.is_empty()).then(|| value.to_owned()),
            // Their absence rarely changes the answer.
            "user-agent" | "connection" | "accept" | "content-length" => {}
            _ => last.changed(&format!("The check doesn't send the header {name}.")),
        }
    }
    check.path.take_if(|path| path == "*");
    check
}

/// Reads the pattern of `http-check expect` or `tcp-check expect`: its kind and text, and true if
/// it must not appear.
fn read_pattern(statement: &Statement) -> (&str, &str, bool) {
    let option =
        regex!("^(min-recv|comment|(ok|error|tout)-status|on-(success|error)|status-code)$");
    let mut at = 2;
    while option.is_match(statement.word(at)) {
        at += 2;
    }
    let is_negative = statement.word(at).starts_with('!');
    at += usize::from(statement.word(at) == "!");
    (statement.word(at).trim_start_matches('!'), statement.word(at + 1), is_negative)
}

/// Returns the text that such a statement expects, if it has no wildcards.
fn read_text(statement: &Statement) -> Option<String> {
    match read_pattern(statement) {
        (_, "", _) | (.., true) => None,
        ("string", text, _) => Some(text.to_owned()),
        ("rstring", text, _) if Check::is_plain_text(text) => Some(text.to_owned()),
        ("binary", digits, _) if statement.is("tcp-check") => decode_hex(digits),
        _ => None,
    }
}

fn read_expectation(statement: &Statement, check: &mut Check) {
    if let Some(text) = read_text(statement) {
        // The text decides alone.
        check.text = vec![text];
        check.status.get_or_insert("100-599".to_owned());
    } else if let Some(status) = read_status(statement) {
        check.status = Some(status);
    } else {
        statement.lost(ONLY_TEXT);
    }
}

fn is_listed(code: u16, list: &str) -> bool {
    list.split(',').any(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        matches!((first.trim().parse(), last.trim().parse()), (Ok(first), Ok(last)) if (first..=last).contains(&code))
    })
}

/// Returns one range for all status codes that a statement accepts. If it excludes codes, that is the
/// range with 200.
fn read_status(statement: &Statement) -> Option<String> {
    let (kind, pattern, is_negative) = read_pattern(statement);
    let regex = match kind {
        "status" => None,
        "rstatus" => Some(Regex::new(pattern).ok()?),
        _ => return None,
    };
    let accepts = |code: &u16| {
        regex.as_ref().map_or(is_listed(*code, pattern), |regex| regex.is_match(&code.to_string()))
            != is_negative
    };
    let (mut first, mut last) = ((100..600).find(accepts)?, (100..600).rfind(accepts)?);
    let is_exact = (first..last).all(|code| accepts(&code));
    if is_negative && !is_exact {
        first = (100..=200).rev().take_while(accepts).last()?;
        last = (200..600).take_while(accepts).last()?;
    }
    let range = if first == last { first.to_string() } else { format!("{first}-{last}") };
    if !is_exact {
        statement.changed(&format!("The check accepts the status {range} now."));
    }
    Some(range)
}

fn read_tcp(steps: &[&Statement]) -> Check {
    let mut check = Check::new("tcp");
    let mut question = String::new();
    for statement in steps {
        match statement.word(1) {
            "send" => question += statement.word(2),
            "send-binary" => match decode_hex(statement.word(2)) {
                Some(text) => question += &text,
                None => statement.lost(ONLY_TEXT),
            },
            "expect" => match read_text(statement) {
                Some(text) => check.text.push(text),
                None => statement.lost(ONLY_TEXT),
            },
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
    let is_text = |c: char| !c.is_control() || "\r\n\t".contains(c);
    (!text.is_empty() && text.chars().all(is_text)).then_some(text)
}

/// Returns a check that runs the program with the same arguments as HAProxy.
fn read_program(proxy: &Proxy<'_>) -> Check {
    let Some(program) = proxy.take("external-check command") else {
        return Check::new("tcp");
    };
    program.changed("The program still gets the server's address and port as arguments, but no HAPROXY_ variables.");
    let start = r#"exec "$0" NOT_USED NOT_USED "$KUBE_VIP_BACKEND" "$KUBE_VIP_BACKEND_PORT""#;
    let command = ["/bin/sh", "-c", start, program.word(2)].map(str::to_owned).to_vec();
    Check { command, ..Check::new("command") }
}

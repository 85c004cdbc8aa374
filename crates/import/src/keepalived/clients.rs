//! Recognizes calls of curl, wget, dig, nslookup, host and nc that a built-in check can replace.
//!
//! Only options that are listed here are understood. With any other, the call stays a program.

use super::parse_seconds;
use super::programs::base_name;
use crate::output::{ANY_STATUS, Check, CheckKind, DNS_VERDICT};
use crate::sockets::{DNS_PORT, HTTP_PORT, HTTPS_PORT, Target, parse_target};
use kube_vip_config::values;
use std::time::Duration;

/// Programs, and their options that we understand. Those with `=` have a value.
const CLIENTS: [(&str, &str); 6] = [
    (
        "curl",
        "-s --silent -S --show-error -v -q -g -4 -6 -f --fail --fail-with-body -k --insecure -L --location -I --head -i -o= --output= -w= --write-out= -m= --max-time= --connect-timeout= -H= --header= -X= --request= --noproxy= --retry=",
    ),
    (
        "wget",
        "-q --quiet -nv --no-verbose -4 -6 --spider -S --no-check-certificate --no-proxy -O= --output-document= -T= --timeout= -t= --tries= --header=",
    ),
    (
        "dig kdig drill",
        "-4 -6 -p= -t= +short +noall +nocmd +answer +norec +norecurse +time= +timeout= +tries= +retry=",
    ),
    ("nslookup host", "-4 -6 -port= -p= -type= -t= -timeout= -W= -retry= -R="),
    ("nc ncat netcat", "-z -v -n -4 -6 -w="),
    ("grep", "-q --quiet -s -F"),
];

const NO_REDIRECTS: &str = "It follows no redirect. If the server sends one, write the final path.";
const NO_IPV6_LOOPBACK: &str =
    "It asks at 127.0.0.1, or else at the node address, and never at ::1.";

/// A program with its arguments.
#[derive(Default)]
struct Call<'a> {
    program: &'a str,
    /// Names and values.
    options: Vec<(&'a str, &'a str)>,
    operands: Vec<&'a str>,
}

/// Returns the options of a client.
fn find_options(program: &str) -> Option<&'static str> {
    let program = base_name(program);
    let (_, options) =
        CLIENTS.into_iter().find(|(names, _)| names.split(' ').any(|name| name == program))?;
    Some(options)
}

/// Returns the longest option in `known` with which `text` begins. `text` lacks the option's `sign`
/// (`-` or `+`). `known` is separated by spaces, and a final `=` marks an option with a value.
fn match_option(known: &'static str, sign: &str, text: &str) -> Option<&'static str> {
    known
        .split(' ')
        .filter(|option| option.starts_with(sign))
        .filter(|option| text.starts_with(option[sign.len()..].trim_end_matches('=')))
        .max_by_key(|option| option.len())
}

/// Returns true if a command is assumed to need no privileges: it calls a known client, such as
/// curl, and no argument is an absolute path other than /dev/null.
pub fn is_harmless(words: &[String]) -> bool {
    let [program, arguments @ ..] = words else { return false };
    let names_file = arguments.iter().any(|word| word.starts_with('/') && word != "/dev/null");
    find_options(program).is_some() && !names_file
}

/// Converts `CLIENT …` or `CLIENT … | grep TEXT` to a built-in check. Returns `None` if the
/// pipeline isn't understood, or if the client contacts a host that isn't in `hosts`.
pub fn translate(pipeline: &[Vec<String>], hosts: &[&str]) -> Option<Check> {
    let calls: Vec<_> = pipeline.iter().map(|words| Call::parse(words)).collect::<Option<_>>()?;
    let (call, text) = match &calls[..] {
        [call] => (call, None),
        [call, Call { program: "grep", operands, .. }] if operands.len() == 1 => {
            (call, Some(operands[0]))
        }
        _ => return None,
    };

    let (host, mut check) = call.read_check(text)?;
    if !hosts.contains(&host.as_str()) || check.port == Some(0) {
        return None;
    }

    check.pace.timeout = call.read_timeout();
    check.differences.extend(compare_host(&host));
    Some(check)
}

/// Says how a built-in check differs from a client that asked this name of its own machine.
pub fn compare_host(host: &str) -> Vec<&'static str> {
    if host == "::1" { vec![NO_IPV6_LOOPBACK] } else { Vec::new() }
}

impl<'a> Call<'a> {
    /// Splits a command into its program, options and operands. Returns `None` for an unknown
    /// program or option, and for a missing value.
    fn parse(words: &'a [String]) -> Option<Self> {
        let mut words = words.iter().map(String::as_str);
        let mut call = Self { program: base_name(words.next()?), ..Self::default() };
        let known = find_options(call.program)?;

        while let Some(word) = words.next() {
            let Some(mut rest) = word.strip_prefix(['-', '+']) else {
                call.operands.push(word);
                continue;
            };
            let sign = &word[..1];

            // Several options can share a word, and a value can follow them: `-sfm2`.
            while !rest.is_empty() {
                let option = match_option(known, sign, rest)?;
                let name = option.trim_end_matches('=');
                rest = &rest[name.len() - sign.len()..];

                // A final `=` in `known` marks an option with a value. The value is the rest of
                // this word, or else the next word.
                let has_value = option.ends_with('=');
                if !has_value {
                    call.options.push((name, ""));
                    continue;
                }
                let value =
                    if rest.is_empty() { words.next()? } else { rest.trim_start_matches('=') };
                call.options.push((name, value));
                break;
            }
        }
        Some(call)
    }

    /// Returns the values of the options with these names.
    fn values(&self, names: &str) -> impl Iterator<Item = &'a str> {
        self.options
            .iter()
            .filter(|(name, _)| names.split(' ').any(|wanted| wanted == *name))
            .map(|(_, value)| *value)
    }

    fn find(&self, names: &str) -> Option<&'a str> {
        self.values(names).next()
    }

    /// Returns how long the client waits in all its tries, if it has a limit.
    fn read_timeout(&self) -> Option<Duration> {
        let limit = self.find("-m --max-time -T --timeout +time +timeout -timeout -W -w")?;
        let tries: u8 =
            self.find("+tries --tries").and_then(|tries| tries.parse().ok()).unwrap_or(1);
        Some(parse_seconds(limit)? * u32::from(tries.max(1)))
    }

    /// Returns the host that the client asks, and the check. `text` is what grep looks for.
    fn read_check(&self, text: Option<&str>) -> Option<(String, Check)> {
        // These grep patterns match any successful DNS answer.
        let accepts_any_answer = matches!(text, None | Some("." | "NOERROR" | "status: NOERROR"));
        // `nc -z HOST PORT` connects without sending data.
        let only_connects = text.is_none() && self.find("-z").is_some();

        match (self.program, &self.operands[..]) {
            ("curl" | "wget", [url]) => self.read_request(url, text),
            ("dig" | "kdig" | "drill" | "nslookup" | "host", _) if accepts_any_answer => {
                self.read_query()
            }
            (_, [host, port]) if only_connects => {
                let check = Check { port: Some(port.parse().ok()?), ..Check::new(CheckKind::Tcp) };
                Some((host.to_string(), check))
            }
            _ => None,
        }
    }

    /// Returns the host that curl or wget asks, and the check. `text` is what grep looks for.
    fn read_request(&self, url: &str, text: Option<&str>) -> Option<(String, Check)> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let Target { host, port } = parse_target(authority);

        let mut check = Check { host: Some(host.clone()), ..Check::new(CheckKind::Http) };
        check.port = port.or(Some(HTTP_PORT));
        if !path.is_empty() {
            check.path = Some(path.to_owned());
        }
        // A check can only send the `Host` header, so any other header ends the conversion.
        for header in self.values("-H --header") {
            check.host = Some(parse_target(header.strip_prefix("Host:")?.trim()).host);
        }

        // Without `--fail`, curl accepts every status.
        let checks_status =
            self.program == "wget" || self.find("-f --fail --fail-with-body").is_some();
        if !checks_status {
            check.status = Some(ANY_STATUS.to_owned());
        }
        match text {
            // With these options, curl prints the status, so grep's text is taken as the expected
            // status, like `200` or `200 OK`.
            Some(text) if self.find("-w --write-out -I --head").is_some() => {
                check.status = Some(text.trim_end_matches(" OK").to_owned());
            }
            // A check only searches the body.
            Some(_) if self.prints_headers() => return None,
            // A check can't look for a regular expression.
            Some(text) if text.contains(['\\', '.', '*', '[', '^', '$']) => return None,
            Some(text) => check.text.push(text.to_owned()),
            None => {}
        }

        if self.program == "wget" || self.find("-L --location").is_some() {
            check.differences.push(NO_REDIRECTS);
        }

        let only_reads =
            self.values("-X --request").all(|verb| matches!(verb, "GET" | "HEAD" | "OPTIONS"));
        // `remove_invalid` adds a note for each value that the daemon would refuse.
        let mut invalid_notes = Vec::new();
        check.remove_invalid(&mut invalid_notes);
        match scheme {
            "http" if only_reads && invalid_notes.is_empty() => {}
            // HTTPS is only converted if any response was good enough. The daemon has no TLS
            // library, and can only check the TLS greeting.
            "https" if !checks_status && text.is_none() => {
                check = Check { port: port.or(Some(HTTPS_PORT)), ..Check::new(CheckKind::Tls) };
            }
            _ => return None,
        }
        Some((host, check))
    }

    fn prints_headers(&self) -> bool {
        let options = if self.program == "wget" { "-S --spider" } else { "-i -v" };
        self.find(options).is_some()
    }

    /// Returns the DNS server that is asked, and the check.
    fn read_query(&self) -> Option<(String, Check)> {
        // Without record types, two operands must remain: `NAME SERVER` for nslookup and host, or
        // `NAME` and `@SERVER` in any order for dig.
        let record_type = regex!("(?i)^(A|AAAA|NS|SOA|MX|TXT|IN)$");
        let operands: Vec<_> =
            self.operands.iter().filter(|word| !record_type.is_match(word)).collect();
        let (name, server) = match operands[..] {
            [name, server] if matches!(self.program, "nslookup" | "host") => (name, *server),
            [server, name] | [name, server] if server.starts_with('@') => (name, &server[1..]),
            _ => return None,
        };

        let port = match self.find("-p -port") {
            Some(port) => port.parse().ok()?,
            None => DNS_PORT,
        };
        let name = values::parse_host_name(name).ok()?;
        let mut check = Check { host: Some(name), port: Some(port), ..Check::new(CheckKind::Dns) };
        check.differences.push(DNS_VERDICT);
        Some((server.to_owned(), check))
    }
}

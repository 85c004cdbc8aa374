//! Recognizes calls of curl, wget, dig, nslookup, host and nc that a built-in check can replace.
//!
//! Only options that are listed here are understood. With any other, the call stays a program.

use super::parse_seconds;
use super::programs::base_name;
use crate::output::{Check, Pace};
use crate::sockets::{Target, parse_target};
use kube_vip_config::values;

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
    let has_it = |(names, _): &(&str, _)| names.split(' ').any(|name| name == base_name(program));
    Some(CLIENTS.into_iter().find(has_it)?.1)
}

/// Returns true if the words only call a client, and name no file: that needs no privileges.
pub fn is_harmless(words: &[String]) -> bool {
    let is_file = |word: &String| word.starts_with('/') && word != "/dev/null";
    matches!(words, [program, rest @ ..] if find_options(program).is_some() && !rest.iter().any(is_file))
}

/// Translates a call, or a call whose output goes to grep. It must ask one of `hosts`.
pub fn translate(pipeline: &[Vec<String>], hosts: &[&str]) -> Option<Check> {
    let calls: Vec<_> = pipeline.iter().map(|words| Call::parse(words)).collect::<Option<_>>()?;
    let (call, text) = match &calls[..] {
        [call] => (call, None),
        [call, Call { program: "grep", operands, .. }] if operands.len() == 1 => {
            (call, Some(operands[0]))
        }
        _ => return None,
    };
    let (host, check) = match (call.program, &call.operands[..], text) {
        ("curl" | "wget", [url], _) => call.read_request(url, text)?,
        (
            "dig" | "kdig" | "drill" | "nslookup" | "host",
            _,
            None | Some("." | "NOERROR" | "status: NOERROR"),
        ) => call.read_query()?,
        (_, [host, port], None) if call.find("-z").is_some() => {
            ((*host).to_owned(), Check { port: Some(port.parse().ok()?), ..Check::new("tcp") })
        }
        _ => return None,
    };
    let limit = call.find("-m --max-time -T --timeout +time +timeout -timeout -W -w");
    let tries: u8 = call.find("+tries --tries").and_then(|tries| tries.parse().ok()).unwrap_or(1);
    let timeout = limit.and_then(parse_seconds).map(|limit| limit * tries.max(1).into());
    let is_valid = hosts.contains(&&*host) && check.port != Some(0);
    is_valid.then(|| Check { pace: Pace { timeout, ..Pace::default() }, ..check })
}

impl<'a> Call<'a> {
    /// Returns `None` for an unknown program or option.
    fn parse(words: &'a [String]) -> Option<Self> {
        let mut words = words.iter().map(String::as_str);
        let mut call = Self { program: base_name(words.next()?), ..Self::default() };
        let known = find_options(call.program)?.split(' ');
        while let Some(word) = words.next() {
            let Some(mut rest) = word.strip_prefix(['-', '+']) else {
                call.operands.push(word);
                continue;
            };
            // Several options can share a word, and a value can follow them: `-sfm2`.
            while !rest.is_empty() {
                let fits = |option: &&str| rest.starts_with(option[1..].trim_end_matches('='));
                let same_sign = known.clone().filter(|option| option[..1] == word[..1]);
                let option = same_sign.filter(fits).max_by_key(|option| option.len())?;
                let name = option.trim_end_matches('=');
                rest = &rest[name.len() - 1..];
                let value = match rest {
                    _ if name == option => "",
                    "" => words.next()?,
                    _ => std::mem::take(&mut rest).trim_start_matches('='),
                };
                call.options.push((name, value));
            }
        }
        Some(call)
    }

    /// Returns the values of the options with these names.
    fn values(&self, names: &str) -> impl Iterator<Item = &'a str> {
        let is_wanted = |(name, _): &&(&str, _)| names.split(' ').any(|wanted| wanted == *name);
        self.options.iter().filter(is_wanted).map(|(_, value)| *value)
    }

    fn find(&self, names: &str) -> Option<&'a str> {
        self.values(names).next()
    }

    /// Returns the host that curl or wget asks, and the check. `text` is what grep looks for.
    fn read_request(&self, url: &str, text: Option<&str>) -> Option<(String, Check)> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let Target { host, port } = parse_target(authority);
        let mut check = Check { host: Some(host.clone()), ..Check::new("http") };
        check.port = port.or(Some(80));
        check.path = Some(path.to_owned()).filter(|path| !path.is_empty());
        for header in self.values("-H --header") {
            check.host = Some(parse_target(header.strip_prefix("Host:")?.trim()).host);
        }
        // Without `--fail`, curl accepts every status.
        let fails = self.program == "wget" || self.find("-f --fail --fail-with-body").is_some();
        check.status = (!fails).then(|| "100-599".to_owned());
        match text {
            // It only prints the status, or the head of the response.
            Some(text) if self.find("-w --write-out -I --head").is_some() => {
                check.status = Some(text.trim_end_matches(" OK").to_owned());
            }
            Some(text) if text.contains(['\\', '.', '*', '[', '^', '$']) => return None,
            _ => check.text.extend(text.map(str::to_owned)),
        }
        let only_reads =
            self.values("-X --request").all(|verb| matches!(verb, "GET" | "HEAD" | "OPTIONS"));
        let mut refused = Vec::new();
        check.remove_invalid(&mut refused);
        match scheme {
            "http" if only_reads && refused.is_empty() => {}
            // The daemon has no TLS library, so it can't ask for a status or a text.
            "https" if !fails && text.is_none() => {
                check = Check { port: port.or(Some(443)), ..Check::new("tls") };
            }
            _ => return None,
        }
        Some((host, check))
    }

    /// Returns the DNS server that is asked, and the check.
    fn read_query(&self) -> Option<(String, Check)> {
        let record_type = regex!("(?i)^(A|AAAA|NS|SOA|MX|TXT|IN)$");
        let operands: Vec<_> =
            self.operands.iter().filter(|word| !record_type.is_match(word)).collect();
        let (name, server) = match operands[..] {
            [name, server] if matches!(self.program, "nslookup" | "host") => (name, *server),
            [server, name] | [name, server] if server.starts_with('@') => (name, &server[1..]),
            _ => return None,
        };
        let port = self.find("-p -port").unwrap_or("53").parse().ok()?;
        let name = values::parse_host_name(name).ok()?;
        Some((server.to_owned(), Check { host: Some(name), port: Some(port), ..Check::new("dns") }))
    }
}

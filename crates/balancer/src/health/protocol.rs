//! What checks send, and which responses are good. Pure: a server can send anything.

use kube_vip_common::url::HttpUrl;
use kube_vip_config::HealthCheckKind;
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// Maximum length of a response that is searched for a text.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
const MAX_RESPONSE_HEADERS: usize = 100;
/// How much of an unexpected response is quoted.
const MAX_QUOTED_BYTES: usize = 24;

// A TLS record begins with its type, two bytes of version and two of length (RFC 8446 §5.1).
const TLS_ALERT: u8 = 21;
const TLS_HANDSHAKE: u8 = 22;
const TLS_MAJOR: u8 = 3;
/// The size of a whole alert record: the header, a level and a description.
const TLS_ALERT_BYTES: usize = 7;
/// A handshake message has at least its type and three bytes of length.
const MIN_HANDSHAKE_BYTES: u16 = 4;

/// Size of the header of DNS queries and responses (RFC 1035 §4.1.1).
pub(crate) const DNS_HEADER_BYTES: usize = 12;
/// Set in the third byte of a DNS header if the message is a response.
pub(crate) const DNS_RESPONSE_FLAG: u8 = 0x80;
/// The bits of the response code in the fourth byte of a DNS header.
const DNS_CODE_MASK: u8 = 0x0f;
const DNS_SERVFAIL: u8 = 2;
const DNS_REFUSED: u8 = 5;
/// The ID of each query.
const DNS_QUERY_ID: &[u8; 2] = b"kv";

/// `Ok` if a server works, otherwise what is wrong.
pub(super) type CheckVerdict = Result<(), String>;
pub(super) const PASSED: CheckVerdict = Ok(());

/// Returns what to send to the server.
pub(super) fn build_request(kind: &HealthCheckKind) -> Vec<u8> {
    match kind {
        HealthCheckKind::Tcp | HealthCheckKind::Ports(_) | HealthCheckKind::Command { .. } => {
            Vec::new()
        }
        HealthCheckKind::Text { send, .. } => send.clone().into_bytes(),
        HealthCheckKind::Tls(host) => build_client_hello(host.as_deref().unwrap_or_default()),
        HealthCheckKind::Http { path, host, .. } => {
            build_http_request(path, host.as_deref().unwrap_or_default()).into_bytes()
        }
        HealthCheckKind::Dns(name) => build_dns_query(name),
    }
}

/// Judges the response to a check. Returns `None` if more bytes are needed for a verdict. If
/// `is_complete` says that no more will come, there is always a verdict.
///
/// # Errors
/// What is wrong with the server.
pub fn judge_response(
    kind: &HealthCheckKind,
    response: &[u8],
    is_complete: bool,
) -> Option<CheckVerdict> {
    let is_complete = is_complete || response.len() >= MAX_RESPONSE_BYTES;
    if response.is_empty() {
        return is_complete.then(|| Err("connection closed without an answer".to_owned()));
    }

    let verdict = match kind {
        HealthCheckKind::Text { expected, .. } => {
            find_texts("response", response, expected, is_complete)
        }
        HealthCheckKind::Tls(_) => judge_tls_response(response),
        HealthCheckKind::Http { status: (first, last), text, .. } => {
            judge_http_response(response, is_complete, *first..=*last, text)
        }
        HealthCheckKind::Dns(_) => Some(judge_dns_response(response)),
        // These kinds of check don't look at a response.
        HealthCheckKind::Tcp | HealthCheckKind::Ports(_) | HealthCheckKind::Command { .. } => {
            Some(PASSED)
        }
    };

    if verdict.is_none() && is_complete {
        return Some(Err("incomplete response".to_owned()));
    }
    verdict
}

/// Returns true if a response that has failed its check still shows a running server, which may
/// just have another role.
pub(super) fn is_negative_answer(kind: &HealthCheckKind, response: &[u8]) -> bool {
    match kind {
        HealthCheckKind::Text { .. } => !response.is_empty(),
        HealthCheckKind::Http { .. } => {
            // Replicas answer with 503 (Patroni, Galera), 429 (Vault) or a redirect. A wrong path or
            // a crashed application gives one of these.
            const BROKEN: [u16; 4] = [404, 500, 502, 504];

            let has_status =
                |range| judge_http_response(response, true, range, &[]) == Some(PASSED);
            has_status(0..=u16::MAX)
                && !BROKEN.into_iter().any(|status| has_status(status..=status))
        }
        // These can't tell a server with another role from a broken one.
        HealthCheckKind::Tcp
        | HealthCheckKind::Ports(_)
        | HealthCheckKind::Tls(_)
        | HealthCheckKind::Dns(_)
        | HealthCheckKind::Command { .. } => false,
    }
}

/// Checks that `data` contains all `texts`, in their order. Returns `None` if a text is missing,
/// but more data may still arrive. `what` names the data in the error message.
fn find_texts(
    what: &str,
    mut data: &[u8],
    texts: &[String],
    is_complete: bool,
) -> Option<CheckVerdict> {
    for text in texts {
        // This has to be fast, because the whole response is searched again after each read.
        let Some(start) = memchr::memmem::find(data, text.as_bytes()) else {
            return is_complete.then(|| Err(format!("{what} lacks {text:?}")));
        };
        data = &data[start + text.len()..];
    }
    Some(PASSED)
}

/// Returns the name or address in a `Host` header, without the port.
pub(super) fn server_name(host: &str) -> String {
    HttpUrl::parse(&format!("https://{host}")).map_or("", |url| url.host).to_owned()
}

/// Returns a TLS record with the first message of a handshake (RFC 8446 §4.1.2) with any version of
/// TLS.
///
/// The message contains no key share. A server with TLS 1.3 answers by asking for one, which shows
/// that the server works and costs it no cryptography.
fn build_client_hello(host: &str) -> Vec<u8> {
    let name = server_name(host);
    let is_host_name = !name.is_empty() && name.parse::<IpAddr>().is_err();
    let mut extensions = if is_host_name { server_name_extension(&name) } else { Vec::new() };
    extensions.extend_from_slice(TLS_EXTENSIONS);

    let hello = [
        &[3, 3][..], // TLS 1.2; later versions are in an extension
        &[b'k'; 32], // a random number, which nothing depends on here
        &[0],        // no session to resume
        &with_length(TLS_CIPHERS),
        &[1, 0], // no compression
        &with_length(&extensions),
    ]
    .concat();

    // Type 1 is ClientHello. Its length has three bytes, of which the first is 0 here.
    let message = [&[1, 0][..], &with_length(&hello)].concat();
    [&[TLS_HANDSHAKE, TLS_MAJOR, 1][..], &with_length(&message)].concat()
}

/// Returns the TLS extension that tells a server which host is meant (RFC 6066 §3).
fn server_name_extension(name: &str) -> Vec<u8> {
    const EXTENSION_TYPE: &[u8] = &[0, 0];
    const HOST_NAME_TYPE: &[u8] = &[0];

    let entry = [HOST_NAME_TYPE, &with_length(name.as_bytes())].concat();
    let list = with_length(&entry);
    [EXTENSION_TYPE, &with_length(&list)].concat()
}

/// Returns `bytes` with their length in front, as a big-endian number of two bytes.
fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u16).to_be_bytes(), bytes].concat()
}

/// The usual ciphers of TLS 1.3 and 1.2, with all types of keys (IANA, "TLS Cipher Suites").
const TLS_CIPHERS: &[u8] = b"\x13\x01\x13\x02\x13\x03\
    \xc0\x2b\xc0\x2c\xc0\x2f\xc0\x30\xcc\xa8\xcc\xa9\xc0\x09\xc0\x0a\xc0\x13\xc0\x14\
    \x00\x9e\x00\x9f\x00\x9c\x00\x9d\x00\x2f\x00\x35\x00\xff";

/// Extensions without which some servers refuse a handshake. Each has its type and length first.
const TLS_EXTENSIONS: &[u8] = b"\
    \x00\x0a\x00\x0a\x00\x08\x00\x1d\x00\x17\x00\x18\x00\x19\
    \x00\x0b\x00\x02\x01\x00\
    \x00\x0d\x00\x18\x00\x16\x04\x03\x05\x03\x06\x03\x08\x07\x08\x04\x08\x05\x08\x06\
    \x04\x01\x05\x01\x06\x01\x02\x01\
    \x00\x17\x00\x00\
    \x00\x2b\x00\x05\x04\x03\x04\x03\x03\
    \x00\x33\x00\x02\x00\x00";

/// Judges the first record that a TLS server sends (RFC 8446 §5.1): a message of the handshake is
/// good, an alert isn't.
fn judge_tls_response(response: &[u8]) -> Option<CheckVerdict> {
    match *response {
        [TLS_HANDSHAKE, TLS_MAJOR, _minor, len_high, len_low, _message_type, ..]
            if u16::from_be_bytes([len_high, len_low]) >= MIN_HANDSHAKE_BYTES =>
        {
            Some(PASSED)
        }
        // An alert always has the length 2.
        [TLS_ALERT, TLS_MAJOR, _minor, 0, 2, _level, alert, ..] => Some(Err(describe_alert(alert))),

        // Looks like TLS so far, but is too short to judge.
        [TLS_ALERT | TLS_HANDSHAKE] => None,
        [TLS_ALERT | TLS_HANDSHAKE, TLS_MAJOR, ..] if response.len() < TLS_ALERT_BYTES => None,

        _ => Some(Err(unexpected_protocol("TLS", response))),
    }
}

/// Describes a TLS alert, with the meaning of the common ones (RFC 8446 §6).
fn describe_alert(alert: u8) -> String {
    let meaning = match alert {
        40 => " (handshake failure)",
        70 => " (protocol version)",
        80 => " (internal error)",
        112 => " (unrecognized name)",
        _ => "",
    };
    format!("TLS alert {alert}{meaning}")
}

/// Says that a response isn't in the `expected` protocol, and quotes the start of its first line.
fn unexpected_protocol(expected: &str, response: &[u8]) -> String {
    let line = response.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let line = line.trim_ascii_end();
    format!("not {expected}: \"{}\"", line[..line.len().min(MAX_QUOTED_BYTES)].escape_ascii())
}

/// Returns an HTTP request. The configuration ensures that `path` and `host` have no spaces or
/// control characters.
fn build_http_request(path: &str, host: &str) -> String {
    let version = env!("CARGO_PKG_VERSION");
    format!(
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: kube-vip/{version}\r\nAccept: */*\r\nConnection: close\r\n\r\n"
    )
}

/// Judges an HTTP response.
///
/// It is good if its status is in `expected_status` and its body contains `expected_texts`.
fn judge_http_response(
    response: &[u8],
    is_complete: bool,
    expected_status: RangeInclusive<u16>,
    expected_texts: &[String],
) -> Option<CheckVerdict> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_RESPONSE_HEADERS];
    let mut head = httparse::Response::new(&mut headers);
    // Like a browser, skip the lines that aren't `name: value`. Most are the second line of a long
    // header (RFC 9112 §5.2).
    let mut parser = httparse::ParserConfig::default();
    parser.ignore_invalid_headers_in_responses(true);
    let body = match parser.parse_response(&mut head, response) {
        Ok(httparse::Status::Complete(head_len)) => &response[head_len..],
        Ok(httparse::Status::Partial) => &[],
        Err(_) => return Some(Err(unexpected_protocol("HTTP", response))),
    };

    let status = head.code?;
    if !expected_status.contains(&status) {
        return Some(Err(format!("status {status}")));
    }

    let is_chunked = head.headers.iter().any(|header| {
        header.name.eq_ignore_ascii_case("transfer-encoding")
            && header.value.eq_ignore_ascii_case(b"chunked")
    });
    let content = if is_chunked { &join_chunks(body) } else { body };
    find_texts("body", content, expected_texts, is_complete)
}

/// Returns the content of a chunked body (RFC 9112 §7.1), as far as it has arrived.
fn join_chunks(mut body: &[u8]) -> Vec<u8> {
    let mut content = Vec::new();
    while let Some(size) = take_chunk_size(&mut body)
        && size > 0
    {
        let (chunk, rest) = body.split_at(size.min(body.len()));
        content.extend_from_slice(chunk);
        body = rest.trim_ascii_start(); // the line end after the chunk
    }
    content
}

/// Removes the line with a chunk's size from the start of `body`. Returns `None` if that line is
/// incomplete or invalid.
///
/// Unlike `httparse`, and like curl and HAProxy, this accepts a line that ends without a CR.
fn take_chunk_size(body: &mut &[u8]) -> Option<usize> {
    let line_end = body.iter().position(|byte| *byte == b'\n')?;
    let line = body.split_off(..=line_end)?;

    let digits = line.split(|byte| !byte.is_ascii_hexdigit()).next()?;
    usize::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

/// Returns a DNS query for the IPv4 address of `name` (RFC 1035 §4.1). The configuration ensures
/// that the name is valid.
fn build_dns_query(name: &str) -> Vec<u8> {
    let mut query = DNS_QUERY_ID.to_vec();
    query.extend_from_slice(b"\x01\0\0\x01\0\0\0\0\0\0"); // recursion desired, one question
    for label in name.trim_end_matches('.').split('.') {
        query.push(label.len() as u8);
        query.extend_from_slice(label.as_bytes());
    }
    query.extend_from_slice(&[0, 0, 1, 0, 1]); // end of the name, type A, class IN
    query
}

/// Judges the response to a DNS query. "No such name" is a good response too.
fn judge_dns_response(response: &[u8]) -> CheckVerdict {
    let is_our_response = response.len() >= DNS_HEADER_BYTES
        && response.starts_with(DNS_QUERY_ID)
        && response[2] & DNS_RESPONSE_FLAG != 0;
    if !is_our_response {
        return Err("not a DNS response".into());
    }

    match response[3] & DNS_CODE_MASK {
        DNS_SERVFAIL => Err("SERVFAIL".into()),
        DNS_REFUSED => Err("REFUSED".into()),
        _ => PASSED,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bad(reason: &str) -> Option<CheckVerdict> {
        Some(Err(reason.to_owned()))
    }

    fn http(text: Option<&str>) -> HealthCheckKind {
        HealthCheckKind::Http {
            path: "/".into(),
            host: None,
            uses_tls: false,
            status: (200, 399),
            text: text.into_iter().map(Into::into).collect(),
        }
    }

    #[test]
    fn http_responses_are_judged_as_early_as_possible() {
        for (response, is_complete, text, verdict) in [
            (&b"HTTP/1.1 200 OK\r\n"[..], false, None, Some(Ok(()))),
            (b"HTTP/1.0 204 \n", false, None, Some(Ok(()))),
            (b"HTTP/1.1 2", false, None, None),
            (b"HTTP/1.1 2", true, None, bad("incomplete response")),
            (b"HTTP/1.1 503 Busy\r\n", false, Some("ok"), bad("status 503")),
            (b"", true, None, bad("connection closed without an answer")),
            (b"220 mail.lan ESMTP\r\n", false, None, bad("not HTTP: \"220 mail.lan ESMTP\"")),
            (b"\x15\x03\x01", true, None, bad("not HTTP: \"\\x15\\x03\\x01\"")),
            (b"HTTP/1.1 200 OK\r\nX: ok\r\n\r\n", false, Some("ok"), None),
            (b"HTTP/1.1 200 OK\r\nX: ok\r\n\r\n", true, Some("ok"), bad("body lacks \"ok\"")),
            (b"HTTP/1.1 200 OK\r\n\r\nall is ok", false, Some("ok"), Some(Ok(()))),
        ] {
            assert_eq!(
                judge_response(&http(text), response, is_complete),
                verdict,
                "{}",
                response.escape_ascii()
            );
        }
        let endless = [&b"HTTP/1.1 200 OK\r\n\r\n"[..], &[b'x'; MAX_RESPONSE_BYTES]].concat();
        assert_eq!(judge_response(&http(Some("ok")), &endless, false), bad("body lacks \"ok\""));
    }

    #[test]
    fn a_header_may_continue_in_the_next_line() {
        for gap in ["\r\n ", "\n    ", "\n\t", "\n"] {
            let response = format!("HTTP/1.1 200 OK\r\nPolicy: a 'b';{gap}c *\r\nX: y\r\n\r\nok");
            let judge = |text| judge_response(&http(Some(text)), response.as_bytes(), true);

            assert_eq!(judge("ok"), Some(PASSED), "{gap:?}");
            assert_eq!(judge("c *"), bad("body lacks \"c *\""), "{gap:?}");
        }
    }

    #[test]
    fn a_text_is_searched_in_the_joined_chunks() {
        let judge = |body: &str, text: &str, is_complete: bool| {
            let response = format!("HTTP/1.1 200 OK\r\ntransfer-encoding: Chunked\r\n\r\n{body}");
            judge_response(&http(Some(text)), response.as_bytes(), is_complete)
        };

        for body in [
            "A\r\nthe state \r\n2\r\nis\r\n3\r\n up",
            "a\nthe state \n2\r\nis\n3\n up",
            "0a;name=value\r\nthe state \r\n5 \r\nis up",
        ] {
            assert_eq!(judge(body, "state is up", false), Some(PASSED), "{body:?}");
            for len in 0..body.len() {
                assert_eq!(judge(&body[..len], "state is up", false), None, "{body:?}, {len}");
            }
        }

        // The sizes aren't content, and may be anything.
        for body in ["1\r\n1\r\n0\r\n\r\n", "ffffffff\r\n1", "fffffffffffffffff\r\n0", "\r\n0"] {
            assert_eq!(judge(body, "0", true), bad("body lacks \"0\""), "{body:?}");
        }
    }

    #[test]
    fn a_tls_server_must_begin_a_handshake() {
        let judge = |response: &[u8]| judge_response(&HealthCheckKind::Tls(None), response, false);
        let server_hello = b"\x16\x03\x03\0\x7a\x02\0\0\x76\x03\x03";
        for len in 0..server_hello.len() {
            let verdict = if len < 6 { None } else { Some(Ok(())) };
            assert_eq!(judge(&server_hello[..len]), verdict, "{len}");
        }
        let alert = b"\x15\x03\x03\0\x02\x02\x70";
        assert_eq!(judge(&alert[..6]), None);
        assert_eq!(judge(alert), bad("TLS alert 112 (unrecognized name)"));
        assert_eq!(
            judge(b"HTTP/1.1 400 Bad Request\r\n"),
            bad("not TLS: \"HTTP/1.1 400 Bad Request\"")
        );
        assert_eq!(
            judge(b"\x16\x03\x03\0\0\0\0"),
            bad("not TLS: \"\\x16\\x03\\x03\\x00\\x00\\x00\\x00\"")
        );
    }

    /// Only a host name is sent, and each length in the greeting fits.
    #[test]
    fn a_tls_greeting_names_the_server() {
        let greeting = |host: &str| build_request(&HealthCheckKind::Tls(Some(host.into())));
        let (without_name, with_name) = (greeting("10.0.0.7:443"), greeting("db.lan:5432"));
        assert_eq!(greeting("[2001:db8::7]:443"), without_name);
        assert_eq!(with_name.len(), without_name.len() + 9 + "db.lan".len());
        assert!(with_name.windows(9).any(|part| part == b"\0\x09\0\0\x06db.l"));
        for greeting in [without_name, with_name] {
            let length = |at: usize| usize::from(greeting[at]) << 8 | usize::from(greeting[at + 1]);
            assert_eq!((length(3), length(7)), (greeting.len() - 5, greeting.len() - 9));
            let extensions = 46 + length(44) + 2;
            assert_eq!(length(extensions), greeting.len() - extensions - 2);
        }
    }

    #[test]
    fn a_dns_query_has_the_standard_format() {
        assert_eq!(
            build_dns_query("a.lan."),
            b"kv\x01\0\0\x01\0\0\0\0\0\0\x01a\x03lan\0\0\x01\0\x01"
        );
    }

    #[test]
    fn a_dns_response_is_good_unless_the_server_failed_or_refused() {
        for (code, is_good) in [(0, true), (1, true), (2, false), (3, true), (5, false)] {
            let response = [b'k', b'v', 0x81, 0x80 | code, 0, 1, 0, 1, 0, 0, 0, 0];
            assert_eq!(judge_dns_response(&response).is_ok(), is_good, "{code}");
        }
        let query = build_dns_query("a.lan");
        for invalid in [&b""[..], b"kv", &query, b"xy\x81\x80\0\x01\0\0\0\0\0\0"] {
            assert!(judge_dns_response(invalid).is_err(), "{invalid:?}");
        }
    }
}

//! Checks and parses single values: names, texts, paths. Each error message continues a
//! sentence that starts with the value.

use super::{hosts, limits};
use crate::{InvalidValue, TiebreakerChoice};
use kube_vip_common::url::HttpUrl;
use std::path::{Path, PathBuf};

/// Some servers refuse longer paths.
const MAX_HTTP_PATH_BYTES: usize = 1024;
/// Maximum length of a text that a health check sends or expects.
const MAX_TEXT_BYTES: usize = 1024;
/// What word processors and web pages make of quotes.
pub(super) const CURLY_QUOTES: [char; 6] = ['“', '”', '„', '‘', '’', '‚'];
pub(crate) const HAS_CURLY_QUOTES: &str =
    "has curly quotes, which would be part of the text. Write straight ones";
/// What to do instead of a check by https. Continues a sentence.
const HTTPS_ADVICE: &str = "needs kube-vip-kubernetes. Use tcp with `tls: true`, which checks whether the server begins a TLS handshake";
/// Explains where to get a program with Kubernetes support.
pub const BUILT_WITHOUT_KUBERNETES: &str = "this program was built without Kubernetes support. Use the program `kube-vip-kubernetes` of a release, or the container image";

/// Checks the name of a network interface, which may be an alternative name, with the kernel's
/// rules (`dev_valid_name`, net/core/dev.c, and ALTIFNAMSIZ).
pub fn check_interface(text: &str) -> Result<(), InvalidValue> {
    if text.is_empty() {
        return Err("is empty. Write the interface that gets the VIP, e.g. eth0".into());
    }
    if text.len() > 127 {
        return Err(format!(
            "is too long for an interface name ({} bytes, the maximum is 127). `ip link` lists the interfaces",
            text.len()
        ).into());
    }

    let has_invalid_character =
        text.contains(['/', ':', '\0']) || text.contains(char::is_whitespace);
    if text == "." || text == ".." || has_invalid_character {
        return Err("is not an interface name. `ip link` lists the interfaces".into());
    }
    Ok(())
}

/// Parses `true` or `false`. Also accepts the other spellings of YAML 1.1 and of Go.
pub(crate) fn parse_switch(text: &str) -> Result<bool, InvalidValue> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "y" | "t" | "1" => Ok(true),
        "false" | "no" | "off" | "n" | "f" | "0" => Ok(false),
        _ => Err("is neither true nor false".into()),
    }
}

/// A port, or `true` for the one that the backend has anyway.
#[derive(Clone, Debug)]
pub(crate) struct PortOrOwn(pub(crate) Option<u16>);

impl PortOrOwn {
    pub(super) fn parse(text: &str) -> Result<Self, InvalidValue> {
        if text.eq_ignore_ascii_case("true") {
            return Ok(Self(None));
        }
        let port = limits::PORT.parse_number(text)?;
        Ok(Self(Some(port)))
    }
}

/// `true`, `false`, or the host name that a TLS handshake asks for.
#[derive(Clone, Debug, Default)]
pub(crate) struct TlsChoice {
    pub is_on: bool,
    pub host: Option<String>,
}

impl TlsChoice {
    pub(super) fn parse(text: &str) -> Result<Self, InvalidValue> {
        if let Ok(is_on) = parse_switch(text) {
            return Ok(Self { is_on, host: None });
        }

        hosts::parse_server(text)?;
        Ok(Self { is_on: true, host: Some(text.into()) })
    }
}

/// Checks the name that a `dns` check asks for.
pub fn check_dns_name(text: &str) -> Result<(), InvalidValue> {
    if parse_switch(text).is_ok() {
        return Err(
            "is not a name to ask for. Write e.g. {dns: localhost}, or remove the key".into()
        );
    }
    hosts::parse_host_name(text).map(drop)
}

/// Parses the value of `tiebreaker`.
pub(crate) fn parse_router(text: &str) -> Result<TiebreakerChoice, InvalidValue> {
    match (parse_switch(text), text.parse()) {
        (Ok(true), _) => Ok(TiebreakerChoice::On),
        (Ok(false), _) => Ok(TiebreakerChoice::Off),
        (_, Ok(host)) => Ok(TiebreakerChoice::Named(host)),
        _ => Err("is neither true, false nor the IP address of a host".into()),
    }
}

/// Accepts only absolute paths without `..`.
pub(crate) fn parse_path(text: &str) -> Result<PathBuf, InvalidValue> {
    let path = Path::new(text);
    if text.contains('\0') || !path.is_absolute() {
        return Err("must be an absolute path, starting with /".into());
    }
    if path.components().any(|part| part == std::path::Component::ParentDir) {
        return Err("contains `..`. Write the path without it".into());
    }
    Ok(path.to_owned())
}

/// Checks the name or number of a user or group.
pub fn check_account(text: &str) -> Result<(), InvalidValue> {
    const MAX_BYTES: usize = 32;
    // To setresuid(2), u32::MAX means "don't change": the daemon would stay root.
    const MAX_ID: u32 = u32::MAX - 1;

    let has_invalid_character =
        text.contains(|c: char| c == ':' || c == '/' || c.is_whitespace() || c.is_control());
    if text.is_empty() || text.len() > MAX_BYTES || has_invalid_character {
        return Err("is not a user or group. Write a name or a number, e.g. kube-vip or 998".into());
    }

    let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
    let is_valid_id = text.parse::<u32>().is_ok_and(|id| id <= MAX_ID);
    if is_number && !is_valid_id {
        let reason = format!("is not the number of a user or group. The largest one is {MAX_ID}");
        return Err(reason.into());
    }
    Ok(())
}

/// Checks the name of a systemd unit (systemd.unit(5)).
pub fn check_unit(text: &str) -> Result<(), InvalidValue> {
    const MAX_BYTES: usize = 255;

    let has_valid_characters =
        text.chars().all(|c| c.is_ascii_alphanumeric() || ":-_.\\@".contains(c));
    if text.is_empty() || text.starts_with('-') || text.len() > MAX_BYTES || !has_valid_characters {
        return Err("is not a systemd unit. Write a name like nginx or nginx.service".into());
    }
    Ok(())
}

/// Checks a URL, whose host may be empty, or only its path and query (RFC 9112 §3.2.1).
///
/// # Errors
/// The target is malformed, longer than 1 KiB, or needs https and this build has none.
pub fn check_http_target(text: &str) -> Result<(), InvalidValue> {
    if let Some(url) = HttpUrl::parse(text) {
        if url.is_https && !crate::HAS_KUBERNETES {
            return Err(HTTPS_ADVICE.into());
        }
        if !url.authority.is_empty() {
            hosts::parse_url(text)?;
        }

        let has_query_without_path = text.contains('?') && !url.path.contains('?');
        if has_query_without_path {
            return Err("has a query, but no path. Write a / before the ?".into());
        }
    } else if !text.starts_with('/') {
        let reason =
            "is neither a path nor a URL. Write e.g. /healthz or http://web.example/healthz";
        return Err(reason.into());
    }

    if let Some(invalid) = text.chars().find(|c| !c.is_ascii_graphic() || *c == '#') {
        return Err(format!(
            "contains {invalid:?}, which isn't allowed in a path. Write it as % and two hexadecimal digits"
        ).into());
    }
    if text.len() > MAX_HTTP_PATH_BYTES {
        return Err(format!(
            "is too long ({} bytes, the maximum is {MAX_HTTP_PATH_BYTES})",
            text.len()
        )
        .into());
    }
    Ok(())
}

/// Parses an HTTP status code, or a range of them. Returns the first and the last code.
pub fn parse_status_range(text: &str) -> Result<(u16, u16), InvalidValue> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (parse_status(first.trim()), parse_status(last.trim())) {
        (Some(first), Some(last)) if first <= last => Ok((first, last)),
        (Some(first), Some(last)) => {
            Err(format!("ends before it starts. Write {last}-{first}").into())
        }
        _ => {
            Err("is not an HTTP status code. Write one from 100 to 599, or a range like 200-399"
                .into())
        }
    }
}

fn parse_status(text: &str) -> Option<u16> {
    let has_three_digits = text.len() == 3 && text.bytes().all(|byte| byte.is_ascii_digit());
    if !has_three_digits {
        return None;
    }
    text.parse().ok().filter(|code| (100..=599).contains(code))
}

pub(crate) fn is_in_curly_quotes(text: &str) -> bool {
    text.starts_with(CURLY_QUOTES) && text.ends_with(CURLY_QUOTES)
}

/// Checks a text that a health check sends or expects.
///
/// # Errors
/// The text is empty, longer than 1 KiB, or wrongly quoted.
pub fn check_text(text: &str) -> Result<(), InvalidValue> {
    if text.ends_with("\\n") {
        return Err(
            "ends with a backslash and an n. For a line break, put the text in double quotes"
                .into(),
        );
    }
    if is_in_curly_quotes(text) {
        return Err(HAS_CURLY_QUOTES.into());
    }
    match text.len() {
        0 => Err("is empty. Write a text, or remove the key".into()),
        length if length > MAX_TEXT_BYTES => {
            Err(format!("is too long ({length} bytes, the maximum is {MAX_TEXT_BYTES})").into())
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        for good in ["server1", "1", "_a", "A.b-c", &"x".repeat(64)] {
            assert!(crate::parse_node_id(good).is_ok(), "{good}");
        }
        for bad in ["", "a b", "ä", "..", "-a", "a/b", &"x".repeat(65)] {
            assert!(crate::parse_node_id(bad).is_err(), "{bad}");
        }
        for good in ["eth0", "br-1234567890ab", "wlan0.5", "enp3s0", "enx0123456789abcdef"] {
            assert!(check_interface(good).is_ok(), "{good}");
        }
        for bad in ["", &"x".repeat(128), "a/b", "a b", "..", "a\tb", "eth0:1"] {
            assert!(check_interface(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn statuses() {
        for (good, range) in [
            ("200", (200, 200)),
            ("200-399", (200, 399)),
            ("200 - 204", (200, 204)),
            ("599", (599, 599)),
        ] {
            assert_eq!(parse_status_range(good), Ok(range));
        }
        for bad in [
            "",
            "20",
            "2000",
            "099",
            "600",
            "200-",
            "-200",
            "200-600",
            "2xx",
            "200,201",
            "+20",
            "200-300-400",
        ] {
            assert!(parse_status_range(bad).is_err(), "{bad}");
        }
        assert_eq!(
            parse_status_range("399-200"),
            Err("ends before it starts. Write 200-399".into())
        );
    }

    #[test]
    fn urls_of_this_node() {
        assert_eq!(check_http_target("http://localhost:8080/healthz"), Ok(()));
        let result = check_http_target("https://localhost:6443/livez");
        if crate::HAS_KUBERNETES {
            assert_eq!(result, Ok(()));
        } else {
            assert!(result.is_err_and(|reason| reason == HTTPS_ADVICE.into()));
        }
        assert!(
            check_http_target("localhost:80").is_err()
                && check_http_target("https://a b/").is_err()
        );
    }

    #[test]
    fn a_query_needs_a_path() {
        assert_eq!(check_http_target("http://web/?a=b"), Ok(()));
        assert!(check_http_target("http://web?a=b").is_err());
    }

    #[test]
    fn paths_and_hosts_cannot_add_header_lines() {
        for good in ["/", "/healthz?full=1&x=%20", "/a/b;c"] {
            assert!(check_http_target(good).is_ok(), "{good}");
        }
        for bad in [
            "",
            "healthz",
            "/a b",
            "/a\r\nX: 1",
            "/ä",
            "/a#b",
            "/\u{7f}",
            &format!("/{}", "x".repeat(1024)),
        ] {
            assert!(check_http_target(bad).is_err(), "{bad}");
        }
        for bad in ["http://a b/", "http://a\r\nX: 1/", "http://:81/"] {
            assert!(check_http_target(bad).is_err(), "{bad}");
        }
    }
}

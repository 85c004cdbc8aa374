//! Splits http and https URLs.

/// The parts of an `http://` or `https://` URL. Host, port and path aren't validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HttpUrl<'a> {
    /// True for `https://`, false for `http://`.
    pub is_https: bool,
    /// Host and port as written in the URL, which is also the value of the `Host` header.
    pub authority: &'a str,
    /// A name or an address, without the brackets of IPv6.
    pub host: &'a str,
    /// By default 80 or 443.
    pub port: u16,
    /// Path and query, at least `/`.
    pub path: &'a str,
}

impl<'a> HttpUrl<'a> {
    /// Returns `None` if `text` doesn't begin with `http://` or `https://`.
    pub fn parse(text: &'a str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://")?;
        let is_https = scheme.eq_ignore_ascii_case("https");
        if !is_https && !scheme.eq_ignore_ascii_case("http") {
            return None;
        }

        let authority_end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
        let (authority, path) = rest.split_at(authority_end);
        let path = if path.starts_with('/') { path } else { "/" };

        let default_port = if is_https { 443 } else { 80 };
        let (host, port) = split_port(authority).unwrap_or((authority, default_port));
        let host = host.trim_matches(['[', ']']);
        Some(Self { is_https, authority, host, port, path })
    }
}

/// Splits `host:port`. Returns `None` if there is no valid port.
fn split_port(authority: &str) -> Option<(&str, u16)> {
    let (host, port) = authority.rsplit_once(':')?;

    // Without brackets, the last colon of an IPv6 address is a part of the address.
    let is_bare_ipv6 = host.contains(':') && !host.ends_with(']');
    if is_bare_ipv6 {
        return None;
    }
    Some((host, port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_split() {
        for (text, expected) in [
            ("http://pi.hole/admin/?a=b", (false, "pi.hole", "pi.hole", 80, "/admin/?a=b")),
            ("http://localhost:8080", (false, "localhost:8080", "localhost", 8080, "/")),
            ("http://[::1]/x", (false, "[::1]", "::1", 80, "/x")),
            ("http://[::1]:81/", (false, "[::1]:81", "::1", 81, "/")),
            ("http://fd00::1", (false, "fd00::1", "fd00::1", 80, "/")),
            ("https://localhost/livez", (true, "localhost", "localhost", 443, "/livez")),
            ("HTTPS://127.0.0.1:64/livez", (true, "127.0.0.1:64", "127.0.0.1", 64, "/livez")),
        ] {
            let url = HttpUrl::parse(text).expect(text);
            assert_eq!((url.is_https, url.authority, url.host, url.port, url.path), expected);
        }
        assert_eq!(HttpUrl::parse("ftp://web"), None);
        assert_eq!(HttpUrl::parse("localhost:80"), None);
    }
}

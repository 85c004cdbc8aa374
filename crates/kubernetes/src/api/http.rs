//! The parts of HTTP/1.1 that an API server uses. Writes requests, and parses a response as it
//! arrives: its head, then its body. Pure.

use super::objects::ApiStatus;
use std::time::Duration;

/// Maximum length of a response's head. It is more than any server sends.
const MAX_HEAD_BYTES: usize = 16 * 1024;
const MAX_HEADERS: usize = 48;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiRequest {
    /// GET, POST, PUT, PATCH, DELETE, or APPLY: a PATCH that creates the object if it doesn't exist.
    pub method: &'static str,
    /// The path with its query. It starts with a slash.
    pub path: String,
    /// JSON, if the request has a body.
    pub body: Option<String>,
}

impl ApiRequest {
    pub fn get(path: impl Into<String>) -> Self {
        Self { method: "GET", path: path.into(), body: None }
    }

    pub fn with_body(method: &'static str, path: impl Into<String>, body: String) -> Self {
        Self { method, path: path.into(), body: Some(body) }
    }

    pub fn to_http(&self, host: &str, token: Option<&str>) -> String {
        let version = env!("CARGO_PKG_VERSION");
        let (method, media_type) = match self.method {
            "PATCH" => ("PATCH", "merge-patch+json"),
            "APPLY" => ("PATCH", "apply-patch+yaml"),
            method => (method, "json"),
        };
        let mut text = format!("{method} {} HTTP/1.1\r\nHost: {host}\r\n", self.path);
        text += &format!("User-Agent: kube-vip/{version}\r\nAccept: application/json\r\n");
        if let Some(token) = token {
            text += &format!("Authorization: Bearer {token}\r\n");
        }
        let body = self.body.as_deref().unwrap_or_default();
        if self.body.is_some() {
            text += &format!(
                "Content-Type: application/{media_type}\r\nContent-Length: {}\r\n",
                body.len()
            );
        }
        text + "\r\n" + body
    }
}

/// The server's response isn't valid HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidResponse {
    #[error("the API server's response is not HTTP/1.1 ({0})")]
    Head(httparse::Error),
    #[error("the API server's response has an endless line or head")]
    Endless,
    #[error("a chunk of the API server's response has no valid size")]
    ChunkSize,
    #[error("a chunk of the API server's response is longer than announced")]
    LongChunk,
}

#[derive(Debug)]
pub struct ResponseHead {
    /// The status code, for example 200.
    pub status: u16,
    /// How long to wait before the next request, if the server says so.
    pub retry_after: Option<Duration>,
    /// The server closes the connection after this response.
    pub closes_connection: bool,
    pub body: ResponseBody,
}

/// Removes the head of a response from the front of `raw`. Returns `None` if it hasn't arrived
/// completely.
///
/// # Errors
/// It isn't valid HTTP.
pub fn parse_head(raw: &mut Vec<u8>) -> Result<Option<ResponseHead>, InvalidResponse> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    let used = match response.parse(raw).map_err(InvalidResponse::Head)? {
        httparse::Status::Complete(used) => used,
        httparse::Status::Partial if raw.len() < MAX_HEAD_BYTES => return Ok(None),
        httparse::Status::Partial => return Err(InvalidResponse::Endless),
    };
    let header = |name: &str| {
        let found = response.headers.iter().find(|h| h.name.eq_ignore_ascii_case(name))?;
        std::str::from_utf8(found.value).ok().map(str::trim)
    };
    let status = response.code.unwrap_or_default();
    let length = header("content-length").and_then(|text| text.parse().ok());
    let body = if header("transfer-encoding")
        .is_some_and(|text| text.eq_ignore_ascii_case("chunked"))
    {
        ResponseBody::ChunkSize
    } else if status == 204 || status == 304 {
        ResponseBody::Bytes { left: 0, chunk: false }
    } else {
        length.map_or(ResponseBody::UntilClosed, |left| ResponseBody::Bytes { left, chunk: false })
    };
    let closes_connection = header("connection")
        .is_some_and(|text| text.eq_ignore_ascii_case("close"))
        || matches!(body, ResponseBody::UntilClosed);
    let retry_after =
        header("retry-after").and_then(|text| text.parse().ok()).map(Duration::from_secs);
    raw.drain(..used);
    Ok(Some(ResponseHead { status, retry_after, closes_connection, body }))
}

/// A complete response.
#[derive(Debug)]
pub struct ApiResponse {
    /// The status code, for example 200.
    pub status: u16,
    /// How long to wait before the next request, if the server says so.
    pub retry_after: Option<Duration>,
    pub body: Vec<u8>,
}

impl ApiResponse {
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Returns the server's error message.
    pub fn error_message(&self) -> String {
        match serde_json::from_slice::<ApiStatus>(&self.body) {
            Ok(status) if !status.message.is_empty() => {
                format!("{} ({})", status.message, self.status)
            }
            _ if self.status == 429 => "the API server is overloaded (429)".into(),
            _ => format!("the API server returned status {}", self.status),
        }
    }
}

/// The next part of a response's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseBody {
    /// This many bytes, of the whole body or of one chunk.
    Bytes { left: u64, chunk: bool },
    /// The end of the line after a chunk.
    ChunkEnd,
    /// The size of the next chunk.
    ChunkSize,
    /// The lines after the last chunk, until an empty one.
    Trailer,
    /// Everything until the connection ends.
    UntilClosed,
}

impl ResponseBody {
    /// Moves the available part of the body from `raw` to `out`. Returns true if the body is
    /// complete.
    ///
    /// # Errors
    /// The chunks are invalid.
    pub fn read_available(
        &mut self,
        raw: &mut Vec<u8>,
        out: &mut Vec<u8>,
    ) -> Result<bool, InvalidResponse> {
        loop {
            match *self {
                Self::Bytes { left: 0, chunk: false } => return Ok(true),
                Self::Bytes { left: 0, chunk: true } => *self = Self::ChunkEnd,
                _ if raw.is_empty() => return Ok(false),
                Self::Bytes { left, chunk } => {
                    let n = raw.len().min(usize::try_from(left).unwrap_or(usize::MAX));
                    out.extend(raw.drain(..n));
                    *self = Self::Bytes { left: left - n as u64, chunk };
                }
                Self::UntilClosed => out.append(raw),
                Self::ChunkEnd => match skip_line(raw)? {
                    None => return Ok(false),
                    Some(0) => *self = Self::ChunkSize,
                    Some(_) => return Err(InvalidResponse::LongChunk),
                },
                Self::Trailer => match skip_line(raw)? {
                    None => return Ok(false),
                    Some(0) => *self = Self::Bytes { left: 0, chunk: false },
                    Some(_) => {}
                },
                Self::ChunkSize => match httparse::parse_chunk_size(raw) {
                    Ok(httparse::Status::Partial) => return Ok(false),
                    Ok(httparse::Status::Complete((used, left))) => {
                        raw.drain(..used);
                        *self = if left == 0 {
                            Self::Trailer
                        } else {
                            Self::Bytes { left, chunk: true }
                        };
                    }
                    Err(_) => return Err(InvalidResponse::ChunkSize),
                },
            }
        }
    }
}

/// Removes a line from the front of `raw` and returns its length without the line end. Returns
/// `None` if it hasn't arrived completely.
fn skip_line(raw: &mut Vec<u8>) -> Result<Option<usize>, InvalidResponse> {
    match raw.windows(2).position(|end| end == b"\r\n") {
        Some(length) => {
            raw.drain(..length + 2);
            Ok(Some(length))
        }
        None if raw.len() < MAX_HEAD_BYTES => Ok(None),
        None => Err(InvalidResponse::Endless),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a response that arrives in pieces of `step` bytes. Returns its status, its body, and
    /// what is left over.
    fn read(response: &str, step: usize) -> Result<(u16, String, String), InvalidResponse> {
        let (mut raw, mut out, mut head) = (Vec::new(), Vec::new(), None::<ResponseHead>);
        for piece in response.as_bytes().chunks(step) {
            raw.extend(piece);
            if head.is_none() {
                head = parse_head(&mut raw)?;
            }
            if let Some(head) = &mut head
                && head.body.read_available(&mut raw, &mut out)?
                && step >= response.len()
            {
                break;
            }
        }
        let text = |bytes| String::from_utf8(bytes).expect("text");
        Ok((head.expect("a head").status, text(out), text(raw)))
    }

    #[test]
    fn bodies_have_the_announced_length_however_they_arrive() {
        let counted = "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello";
        let chunked = "HTTP/1.1 409 Conflict\r\nTransfer-Encoding: chunked\r\n\r\n3;x=y\r\nhel\r\n2\r\nlo\r\n0\r\nA: b\r\n\r\n";
        for step in [1, 2, 7, 1000] {
            assert_eq!(read(counted, step), Ok((200, "hello".into(), String::new())));
            assert_eq!(read(chunked, step), Ok((409, "hello".into(), String::new())));
        }
        assert_eq!(
            read(&format!("{counted}HTTP"), 1000),
            Ok((200, "hello".into(), "HTTP".into())),
            "the next response is left"
        );
        assert_eq!(
            read("HTTP/1.1 204 No Content\r\n\r\n", 1000),
            Ok((204, String::new(), String::new()))
        );
        assert_eq!(
            read("HTTP/1.1 200 OK\r\n\r\nall", 1000),
            Ok((200, "all".into(), String::new()))
        );
    }

    #[test]
    fn invalid_responses_are_rejected() {
        let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        for (response, why) in [
            ("SSH-2.0-OpenSSH\r\n".to_string(), "not HTTP/1.1"),
            (format!("{head}zz\r\n"), "no valid size"),
            (format!("{head}2\r\nabc\r\n"), "longer than announced"),
            (format!("{head}0\r\n{}", "a".repeat(MAX_HEAD_BYTES)), "endless"),
            (format!("HTTP/1.1 200 OK\r\na: {}", "a".repeat(MAX_HEAD_BYTES)), "endless"),
        ] {
            let error = read(&response, 100_000).expect_err(why).to_string();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn a_request_has_a_token_and_the_length_of_its_body() {
        let get = ApiRequest::get("/version").to_http("kubernetes", None);
        assert!(
            get.starts_with("GET /version HTTP/1.1\r\nHost: kubernetes\r\n")
                && get.ends_with("\r\n\r\n"),
            "{get}"
        );
        let patch =
            ApiRequest::with_body("PATCH", "/x", "{}".into()).to_http("kubernetes", Some("secret"));
        assert!(patch.contains(
            "Authorization: Bearer secret\r\nContent-Type: application/merge-patch+json\r\nContent-Length: 2\r\n\r\n{}"
        ));
    }
}

//! The status page: `kube-vip status` for browsers, metrics for Prometheus, and a health check.
//! Nothing can be changed there.
//!
//! It runs on its own thread and gets its data from the control socket. Responses are cached for a
//! moment, so that thousands of clients are no more work for the daemon than one. It supports
//! HTTP/1.1 with one request per connection.

use super::protocol::{OutputFormat, RenderedStatus};
use super::socket::{ControlError, query_status, with_timeout};
use kube_vip_sys::clock::{Instant, now};
use kube_vip_sys::reactor::{self, AsyncFd};
use kube_vip_sys::{process, tcp};
use smol::LocalExecutor;
use smol::io::{AsyncReadExt, AsyncWriteExt};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

const PAGE_HTML: &str = include_str!("page.html");
/// Allows the page to run only its own script, which has this SHA-256 hash, and to load data only
/// from this server.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'sha256-hxrJScCQyMNhEFveUXuw51KosfcvzKQUyGW5TpG5Yrw='; \
    style-src 'sha256-VOUZ6iDelmkv2gN/pKm+h8vHCOYz4X1HepoLC9pFuQE='; img-src data:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
/// Maximum number of open connections. A further one closes the oldest.
const MAX_PAGE_CONNECTIONS: usize = 64;
/// Maximum size of a request. Browsers include the cookies of all servers on this machine, whatever
/// their port.
const MAX_PAGE_REQUEST_BYTES: usize = 16 << 10;
/// How long a response of the daemon is cached.
const PAGE_CACHE_DURATION: Duration = Duration::from_millis(500);

/// The page can't be served.
#[derive(Debug, thiserror::Error)]
#[error("`statusPage` can't listen on {address}: {}", tcp::explain_bind_error(cause, address.port(), false))]
pub struct PageError {
    address: SocketAddr,
    cause: io::Error,
}

/// A page that is being served, until this is dropped.
pub struct Page(TcpListener);

/// Opens the page's port.
///
/// # Errors
/// The address can't be used.
pub fn listen(address: SocketAddr) -> Result<TcpListener, PageError> {
    Ok(tcp::listen(address, true, 128).map_err(|cause| PageError { address, cause })?.into())
}

/// Starts serving the page, on its own thread with a lower priority than the daemon.
///
/// # Errors
/// The address can't be used.
pub fn start(address: SocketAddr, socket: &Path) -> Result<Page, PageError> {
    let describe_error = |cause| PageError { address, cause };
    let listener = listen(address)?;
    let page = Page(listener.try_clone().map_err(describe_error)?);
    let server = PageServer { socket: socket.to_owned(), cached: RefCell::default() };
    let serve = move || {
        process::set_normal_priority();
        if let Err(e) = reactor::block_on(server.serve(listener)) {
            log::error!("the status page has stopped: {e}. Restart kube-vip to get it back");
        }
    };
    std::thread::Builder::new().name("page".into()).spawn(serve).map_err(describe_error)?;
    Ok(page)
}

/// Frees the port at once, and ends the thread.
impl Drop for Page {
    fn drop(&mut self) {
        let _ = socket2::SockRef::from(&self.0).shutdown(Shutdown::Both);
    }
}

type Response = Result<RenderedStatus, ControlError>;

struct PageServer {
    /// The daemon's control socket.
    socket: PathBuf,
    /// The last response of the daemon in each format, and its time.
    cached: RefCell<Vec<(OutputFormat, Instant, Response)>>,
}

impl PageServer {
    async fn serve(&self, listener: TcpListener) {
        let Ok(listener) = AsyncFd::new(listener) else {
            return log::error!("can't accept connections to the status page");
        };
        let (executor, mut open) = (LocalExecutor::new(), VecDeque::new());
        let accept = async {
            loop {
                match listener.accept().await {
                    Ok((stream, _)) => open.push_back(executor.spawn(self.serve_client(stream))),
                    Err(e) if e.kind() == io::ErrorKind::InvalidInput => return, // it was shut down
                    // There are too many open files. Try again in a moment.
                    Err(_) => reactor::sleep(PAGE_CACHE_DURATION).await,
                }
                if open.len() > MAX_PAGE_CONNECTIONS {
                    open.pop_front();
                }
                // Answer this client before accepting the next one.
                smol::future::yield_now().await;
            }
        };
        executor.run(accept).await
    }

    /// Serves one client. Gives up if it is too slow.
    async fn serve_client(&self, stream: AsyncFd<TcpStream>) {
        if let Ok(head) = with_timeout(read_request_head(&stream)).await {
            let _ = with_timeout((&stream).write_all(self.build_response(&head).as_bytes())).await;
        }
    }

    fn build_response(&self, head: &str) -> String {
        let (status, content_type, text) = match parse_request_path(head) {
            Err((status, reason)) => (status, "text/plain", reason.to_owned()),
            Ok("/") => ("200 OK", "text/html", PAGE_HTML.to_owned()),
            Ok("/status.json") => self.fetch_cached(OutputFormat::Json, "application/json"),
            Ok("/metrics") => self.fetch_cached(OutputFormat::Metrics, "text/plain; version=0.0.4"),
            Ok("/healthz") => match self.fetch_cached(OutputFormat::Json, "text/plain") {
                ("200 OK", content_type, _) => ("200 OK", content_type, "ok\n".to_owned()),
                failed => failed,
            },
            Ok(_) => (
                "404 Not Found",
                "text/plain",
                "not found; there are /, /metrics, /status.json and /healthz\n".to_owned(),
            ),
        };
        format!(
            "HTTP/1.1 {status}\r\nContent-Type: {content_type}; charset=utf-8\r\nContent-Length: {}\r\nConnection: close\r\nAllow: GET\r\n\
             Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\nContent-Security-Policy: {CONTENT_SECURITY_POLICY}\r\n\r\n{text}",
            text.len()
        )
    }

    /// Returns the status from the daemon or from the cache, with the HTTP status and the content
    /// type.
    fn fetch_cached(
        &self,
        format: OutputFormat,
        content_type: &'static str,
    ) -> (&'static str, &'static str, String) {
        let mut cache = self.cached.borrow_mut();
        cache.retain(|(_, at, _)| now() < *at + PAGE_CACHE_DURATION);
        let known = cache.iter().position(|(of, ..)| *of == format);
        let index = known.unwrap_or_else(|| {
            let response = query_status(&self.socket, format);
            cache.push((format, now(), response));
            cache.len() - 1
        });
        match &cache[index].2 {
            Ok(status) => ("200 OK", content_type, status.text.clone()),
            Err(reason) => ("503 Service Unavailable", "text/plain", format!("{reason}\n")),
        }
    }
}

/// Reads a request up to the empty line after its header.
async fn read_request_head(mut stream: &AsyncFd<TcpStream>) -> io::Result<String> {
    let (mut head, mut part) = (Vec::new(), [0; 1024]);
    while !head.windows(4).any(|end| end == b"\r\n\r\n") && head.len() < MAX_PAGE_REQUEST_BYTES {
        match stream.read(&mut part).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            n => head.extend_from_slice(&part[..n]),
        }
    }
    Ok(String::from_utf8_lossy(&head).into_owned())
}

/// Returns the path of a request, or the HTTP status and a message if the request isn't supported.
fn parse_request_path(head: &str) -> Result<&str, (&'static str, &'static str)> {
    // Headers don't matter here, so there is no room for them, and errors about them are ignored.
    let mut request = httparse::Request::new(&mut []);
    let _ = request.parse(head.as_bytes());
    match (request.method, request.path, request.version) {
        (Some("GET"), Some(path), Some(_)) => Ok(path.split('?').next().unwrap_or_default()),
        (Some(_), Some(_), Some(_)) => Err(("405 Method Not Allowed", "only GET is supported\n")),
        _ => Err(("400 Bad Request", "this is not an HTTP/1.1 request\n")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::prelude::{BASE64_STANDARD, Engine};
    use sha2::{Digest, Sha256};

    #[test]
    fn the_page_may_only_run_its_own_script() {
        for tag in ["script", "style"] {
            let (_, rest) = PAGE_HTML.split_once(&format!("<{tag}>")).expect("it has one");
            let (text, rest) = rest.split_once(&format!("</{tag}>")).expect("it ends");
            let source =
                format!("{tag}-src 'sha256-{}'", BASE64_STANDARD.encode(Sha256::digest(text)));
            assert!(
                CONTENT_SECURITY_POLICY.contains(&source) && !rest.contains(&format!("<{tag}")),
                "CONTENT_SECURITY_POLICY must contain {source}"
            );
        }
    }

    #[test]
    fn only_get_is_allowed() {
        assert_eq!(
            parse_request_path("GET /metrics?x=1 HTTP/1.1\r\nHost: pi1\r\n\r\n"),
            Ok("/metrics")
        );
        for (line, status) in
            [("POST / HTTP/1.1", "405"), ("GET", "400"), ("GET / x HTTP/1.1", "400"), ("", "400")]
        {
            assert!(
                parse_request_path(line).is_err_and(|(found, _)| found.starts_with(status)),
                "{line}"
            );
        }
    }
}

//! The status page: `kube-vip status` for browsers, metrics for Prometheus, and a health check.
//! Nothing can be changed there.
//!
//! It runs on its own thread and gets its data from the control socket. Responses are cached for a
//! moment, so that thousands of clients are no more work for the daemon than one. It supports
//! HTTP/1.1 with one request per connection.

use super::protocol::{OutputFormat, RenderedStatus};
use super::socket::{ControlError, query_status, with_timeout};
use kube_vip_status::Health;
use kube_vip_sys::clock::{Instant, now};
use kube_vip_sys::reactor::{self, AsyncFd};
use kube_vip_sys::{process, tcp};
use smol::LocalExecutor;
use smol::io::{AsyncReadExt, AsyncWriteExt};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt::Display;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const PAGE_HTML: &str = include_str!("page.html");
/// Allows the page to run only its own script, which has this SHA-256 hash, and to load data only
/// from this server.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'sha256-T8HAFbB85p/w1vW7qTju0e4rxxeOJNU6mzxQLH10aOE='; \
    style-src 'sha256-Zn9SE3guG9OcsRXn1pxGh03koWd+hx074tM5urgjXq8='; img-src data:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
/// A connection that is still open is closed once this many newer ones have been accepted.
const MAX_PAGE_CONNECTIONS: usize = 64;
/// Maximum size of a request. Browsers include the cookies of all servers on this machine, whatever
/// their port.
const MAX_PAGE_REQUEST_BYTES: usize = 16 << 10;
/// How long a response of the daemon is cached.
const PAGE_CACHE_DURATION: Duration = Duration::from_millis(500);
/// How long to wait after a connection couldn't be accepted.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(500);
const LISTEN_BACKLOG: i32 = 128;
/// The empty line after the header of a request.
const END_OF_HEAD: &[u8] = b"\r\n\r\n";
const UNAVAILABLE: &str = "503 Service Unavailable";

/// The page can't be served.
#[derive(Debug, thiserror::Error)]
#[error("`statusPage` can't listen on {address}: {}", tcp::explain_bind_error(cause, address.port(), false))]
pub struct PageError {
    address: SocketAddr,
    cause: io::Error,
}

/// A page that is being served, until this is dropped.
pub struct Page {
    listener: TcpListener,
    /// Tells the thread that the listener was shut down on purpose.
    is_dropped: Arc<AtomicBool>,
}

/// Opens the page's port.
///
/// # Errors
/// The address can't be used.
pub fn listen(address: SocketAddr) -> Result<TcpListener, PageError> {
    let freebind = true; // this machine may not have the address yet
    let socket = tcp::listen(address, freebind, LISTEN_BACKLOG)
        .map_err(|cause| PageError { address, cause })?;
    Ok(socket.into())
}

/// Starts serving the page, on its own thread with a lower priority than the daemon.
///
/// # Errors
/// The address can't be used.
pub fn start(address: SocketAddr, socket: &Path) -> Result<Page, PageError> {
    let listener = listen(address)?;
    let server = PageServer { socket: socket.to_owned(), cached: RefCell::default() };
    spawn_server(server, listener).map_err(|cause| PageError { address, cause })
}

fn spawn_server(server: PageServer, listener: TcpListener) -> io::Result<Page> {
    let is_dropped = Arc::<AtomicBool>::default();
    let page = Page { listener: listener.try_clone()?, is_dropped: is_dropped.clone() };

    std::thread::Builder::new().name("page".into()).spawn(move || {
        process::set_normal_priority();
        if let Err(error) = reactor::block_on(server.serve(listener, &is_dropped)) {
            log::error!("the status page has stopped: {error}. Restart kube-vip to get it back");
        }
    })?;
    Ok(page)
}

/// Frees the port at once, and ends the thread.
impl Drop for Page {
    fn drop(&mut self) {
        self.is_dropped.store(true, Ordering::SeqCst);
        let _ = socket2::SockRef::from(&self.listener).shutdown(Shutdown::Both);
    }
}

#[derive(Debug, PartialEq, Eq)]
struct HttpResponse {
    /// The code and its phrase, such as `200 OK`.
    status: &'static str,
    content_type: &'static str,
    body: String,
}

impl HttpResponse {
    fn ok(content_type: &'static str, body: impl Into<String>) -> Self {
        Self { status: "200 OK", content_type, body: body.into() }
    }

    fn error(status: &'static str, reason: impl Display) -> Self {
        Self { status, content_type: "text/plain", body: format!("{reason}\n") }
    }

    /// Returns all that comes before the body.
    fn encode_head(&self) -> String {
        let Self { status, content_type, body } = self;
        let length = body.len();
        format!(
            "HTTP/1.1 {status}\r\n\
             Content-Type: {content_type}; charset=utf-8\r\n\
             Content-Length: {length}\r\n\
             Connection: close\r\n\
             Allow: GET, HEAD\r\n\
             Cache-Control: no-store\r\n\
             X-Content-Type-Options: nosniff\r\n\
             Content-Security-Policy: {CONTENT_SECURITY_POLICY}\r\n\
             \r\n"
        )
    }
}

struct CachedStatus {
    format: OutputFormat,
    fetched_at: Instant,
    result: Result<RenderedStatus, ControlError>,
}

impl CachedStatus {
    /// Returns the status, or the response that explains why there is none.
    fn to_status(&self) -> Result<RenderedStatus, HttpResponse> {
        match &self.result {
            Ok(status) => Ok(status.clone()),
            Err(reason) => Err(HttpResponse::error(UNAVAILABLE, reason)),
        }
    }
}

struct PageServer {
    /// The daemon's control socket.
    socket: PathBuf,
    /// The last response of the daemon in each format.
    cached: RefCell<Vec<CachedStatus>>,
}

impl PageServer {
    /// Accepts and serves clients until the [`Page`] is dropped.
    async fn serve(&self, listener: TcpListener, is_dropped: &AtomicBool) {
        let Ok(listener) = AsyncFd::new(listener) else {
            log::error!("can't accept connections to the status page");
            return;
        };

        let executor = LocalExecutor::new();
        let mut tasks = VecDeque::new();
        let accept = async {
            while !is_dropped.load(Ordering::SeqCst) {
                match listener.accept().await {
                    Ok((stream, _)) => tasks.push_back(executor.spawn(self.serve_client(stream))),
                    // Dropping the page has shut the listener down.
                    Err(_) if is_dropped.load(Ordering::SeqCst) => return,
                    // Another program has closed it, as `ss -K` does.
                    Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                        if tcp::listen_again(&listener, LISTEN_BACKLOG).is_err() {
                            reactor::sleep(ACCEPT_RETRY_INTERVAL).await;
                        }
                    }
                    // There are too many open files. Try again in a moment.
                    Err(_) => reactor::sleep(ACCEPT_RETRY_INTERVAL).await,
                }
                // `tasks` has the most recently accepted clients, including finished ones. Dropping
                // the oldest task closes its connection if that is still open.
                if tasks.len() > MAX_PAGE_CONNECTIONS {
                    tasks.pop_front();
                }

                // Give the clients' tasks a turn. Otherwise a flood of connections could keep this
                // loop busy, and push tasks out of the queue before they have ever run.
                smol::future::yield_now().await;
            }
        };
        executor.run(accept).await
    }

    /// Serves one client. Gives up if it is too slow.
    async fn serve_client(&self, stream: AsyncFd<TcpStream>) {
        let Ok(head) = with_timeout(read_request_head(&stream)).await else { return };

        let (Ok(response) | Err(response)) = self.respond(&head);
        let mut text = response.encode_head();
        if !head.starts_with("HEAD ") {
            text += &response.body;
        }
        let _ = with_timeout((&stream).write_all(text.as_bytes())).await;
    }

    /// Returns the response to a request, as an `Err` if it reports a failure.
    fn respond(&self, head: &str) -> Result<HttpResponse, HttpResponse> {
        match parse_request_path(head)? {
            "/" => Ok(HttpResponse::ok("text/html", PAGE_HTML)),
            "/status.json" => {
                let json = self.fetch_cached(OutputFormat::Json)?.text;
                Ok(HttpResponse::ok("application/json", json))
            }
            "/metrics" => {
                let metrics = self.fetch_cached(OutputFormat::Metrics)?.text;
                Ok(HttpResponse::ok("text/plain; version=0.0.4", metrics))
            }
            "/healthz" => {
                // It is enough that the daemon answers.
                self.fetch_cached(OutputFormat::Json)?;
                Ok(HttpResponse::ok("text/plain", "ok\n"))
            }
            "/healthy" => self.report_health(),
            _ => Err(HttpResponse::error(
                "404 Not Found",
                "not found; there are /, /metrics, /status.json, /healthy and /healthz",
            )),
        }
    }

    /// Returns the verdict of `kube-vip status`, as a failure unless its exit code would be 0.
    fn report_health(&self) -> Result<HttpResponse, HttpResponse> {
        let summary = self.fetch_cached(OutputFormat::Summary)?;
        let verdict = summary.text.lines().last().unwrap_or_default();

        if summary.health != Health::Healthy {
            return Err(HttpResponse::error(UNAVAILABLE, verdict));
        }
        Ok(HttpResponse::ok("text/plain", format!("{verdict}\n")))
    }

    /// Returns the status from the cache, or else from the daemon. Failures are cached, too.
    fn fetch_cached(&self, format: OutputFormat) -> Result<RenderedStatus, HttpResponse> {
        let mut cache = self.cached.borrow_mut();
        cache.retain(|entry| now() < entry.fetched_at + PAGE_CACHE_DURATION);
        if let Some(entry) = cache.iter().find(|entry| entry.format == format) {
            return entry.to_status();
        }

        let result = query_status(&self.socket, format);
        let entry = CachedStatus { format, fetched_at: now(), result };
        let status = entry.to_status();
        cache.push(entry);
        status
    }
}

/// Reads a request up to the empty line after its header, or up to the size limit.
async fn read_request_head(mut stream: &AsyncFd<TcpStream>) -> io::Result<String> {
    let mut head = Vec::new();
    let mut buffer = [0; 1024];
    loop {
        let length = stream.read(&mut buffer).await?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        head.extend_from_slice(&buffer[..length]);

        let is_complete = head.windows(END_OF_HEAD.len()).any(|bytes| bytes == END_OF_HEAD);
        if is_complete || head.len() >= MAX_PAGE_REQUEST_BYTES {
            return Ok(String::from_utf8_lossy_owned(head));
        }
    }
}

/// Returns the path of a request, or the response if the request isn't supported.
fn parse_request_path(head: &str) -> Result<&str, HttpResponse> {
    // Only the request line is needed. The parser gets no room for headers and fails at the first
    // one, but has filled in the method, path and version by then. So its error is ignored.
    let mut request = httparse::Request::new(&mut []);
    let _ = request.parse(head.as_bytes());

    let httparse::Request { method: Some(method), path: Some(target), version: Some(_), .. } =
        request
    else {
        return Err(HttpResponse::error("400 Bad Request", "this is not an HTTP/1.1 request"));
    };
    if method != "GET" && method != "HEAD" {
        return Err(HttpResponse::error(
            "405 Method Not Allowed",
            "only GET and HEAD are supported",
        ));
    }
    Ok(target.split_once('?').map_or(target, |(path, _query)| path))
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
    fn the_page_listens_again_until_it_is_dropped() {
        use std::io::{Read, Write};

        // A port that the kernel has chosen would be lost when the listener is shut down.
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let reserved = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None)
            .expect("a socket");
        reserved
            .set_reuse_address(true)
            .and_then(|()| reserved.bind(&address.into()))
            .expect("a port");
        let address = reserved.local_addr().ok().and_then(|own| own.as_socket()).expect("bound");
        let page = start(address, Path::new("/nonexistent")).expect("it listens");
        let fetch = || {
            let mut stream = TcpStream::connect(address)?;
            stream.write_all(b"HEAD / HTTP/1.1\r\n\r\n")?;
            stream.read_exact(&mut [0; 12])
        };

        // Like `ss -K`, but without privileges.
        socket2::SockRef::from(&page.listener).shutdown(Shutdown::Both).expect("it listened");
        let deadline = now() + Duration::from_secs(60);
        while let Err(error) = fetch() {
            assert!(now() < deadline, "{error}");
            std::thread::sleep(Duration::from_millis(10));
        }

        let flag = Arc::downgrade(&page.is_dropped);
        drop(page);
        while flag.upgrade().is_some() {
            assert!(now() < deadline, "the thread hasn't ended");
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(fetch().is_err());
    }

    #[test]
    fn only_get_and_head_are_allowed() {
        assert_eq!(parse_request_path("HEAD / HTTP/1.0\r\n\r\n"), Ok("/"));
        assert_eq!(
            parse_request_path("GET /metrics?x=1 HTTP/1.1\r\nHost: pi1\r\n\r\n"),
            Ok("/metrics")
        );
        for (line, status) in
            [("POST / HTTP/1.1", "405"), ("GET", "400"), ("GET / x HTTP/1.1", "400"), ("", "400")]
        {
            assert!(
                parse_request_path(line).is_err_and(|response| response.status.starts_with(status)),
                "{line}"
            );
        }
    }
}

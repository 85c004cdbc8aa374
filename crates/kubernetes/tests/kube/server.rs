//! A small API server with TLS. Each test determines its replies.

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A request: `GET /path`, the token, the body, and when it has arrived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceivedRequest {
    pub what: String,
    pub token: String,
    pub body: String,
    pub arrived_at: Instant,
}

/// How to reply to a request.
pub enum Reply {
    /// A status code and JSON.
    Json(u16, String),
    /// The lines of a watch. Then the response ends.
    Watch(Vec<String>),
    /// An incomplete response: less data than announced.
    Incomplete,
    /// No reply for this long.
    Delayed(Duration),
}

type Answers = Box<dyn FnMut(&ReceivedRequest) -> Reply + Send>;

/// A running server, with the files that a client needs to connect.
pub struct Server {
    folder: PathBuf,
    pub requests: Arc<Mutex<Vec<ReceivedRequest>>>,
}

impl Server {
    pub fn start(
        name: &str,
        answers: impl FnMut(&ReceivedRequest) -> Reply + Send + 'static,
    ) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("bound").port();
        let folder = std::env::temp_dir().join(format!("kube-vip-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&folder).expect("a folder");
        let server = Server { folder, requests: Arc::default() };
        server.write("ca.crt", include_str!("pem/ca.crt"));
        server.write("token", "first");
        server.write(
            "config",
            &format!(
                "current-context: x\ncontexts: [{{name: x, context: {{cluster: x, user: x}}}}]\n\
                 clusters: [{{name: x, cluster: {{server: \"https://127.0.0.1:{port}\", certificate-authority: ca.crt}}}}]\n\
                 users: [{{name: x, user: {{tokenFile: token}}}}]\n"
            ),
        );
        let (requests, answers) =
            (server.requests.clone(), Arc::new(Mutex::new(Box::new(answers) as Answers)));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (requests, answers) = (requests.clone(), answers.clone());
                std::thread::spawn(move || serve(stream, &requests, &answers));
            }
        });
        server
    }

    pub fn write(&self, name: &str, text: &str) {
        std::fs::write(self.folder.join(name), text).expect("the folder is writable");
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.folder.join("config")
    }

    /// Returns `GET /path` etc. of all requests, in order.
    pub fn request_lines(&self) -> Vec<String> {
        self.requests.lock().expect("whole").iter().map(|request| request.what.clone()).collect()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}

fn tls() -> Arc<ServerConfig> {
    #[expect(deprecated, reason = "as in the program under test")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let chain =
        CertificateDer::from_pem_slice(include_bytes!("pem/server.crt")).expect("a certificate");
    let key = PrivateKeyDer::from_pem_slice(include_bytes!("pem/server.key")).expect("a key");
    let builder = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions");
    Arc::new(
        builder
            .with_no_client_auth()
            .with_single_cert(vec![chain], key)
            .expect("they belong together"),
    )
}

/// Replies to requests until the connection ends.
fn serve(
    stream: TcpStream,
    requests: &Mutex<Vec<ReceivedRequest>>,
    answers: &Mutex<Answers>,
) -> Option<()> {
    let mut stream = BufReader::new(StreamOwned::new(ServerConnection::new(tls()).ok()?, stream));
    loop {
        let request = read(&mut stream)?;
        requests.lock().ok()?.push(request.clone());
        let reply = answers.lock().ok()?(&request);
        let out = stream.get_mut();
        match reply {
            Reply::Json(status, body) => {
                write!(out, "HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}", body.len())
                    .ok()?;
            }
            Reply::Watch(lines) => {
                write!(out, "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").ok()?;
                for line in lines {
                    write!(out, "{:x}\r\n{line}\n\r\n", line.len() + 1).ok()?;
                }
                write!(out, "0\r\n\r\n").ok()?;
            }
            Reply::Incomplete => {
                write!(out, "HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n{{").ok()?;
                out.flush().ok()?;
                return None;
            }
            Reply::Delayed(time) => std::thread::sleep(time), // the length of the outage
        }
        out.flush().ok()?;
    }
}

fn read(stream: &mut impl BufRead) -> Option<ReceivedRequest> {
    let (mut lines, mut line) = (Vec::new(), String::new());
    while stream.read_line(&mut line).ok()? > 2 {
        lines.push(std::mem::take(&mut line).trim().to_owned());
    }
    let named = |name: &str| {
        let mut headers = lines.iter().filter_map(|line| line.split_once(": "));
        headers.find(|(key, _)| key.eq_ignore_ascii_case(name)).map_or("", |(_, value)| value)
    };
    let mut body = vec![0; named("Content-Length").parse().unwrap_or(0)];
    stream.read_exact(&mut body).ok()?;
    let what = lines.first()?.trim_end_matches(" HTTP/1.1").to_owned();
    Some(ReceivedRequest {
        what,
        token: named("Authorization").trim_start_matches("Bearer ").to_owned(),
        body: String::from_utf8(body).ok()?,
        arrived_at: Instant::now(),
    })
}

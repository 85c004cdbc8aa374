//! A real browser on a host: headless Chromium, controlled through ChromeDriver (W3C WebDriver over
//! plain HTTP).

use super::{Host, LAB_DIR, Process, secs, wait_until};
use serde_json::{Value, json};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};

const DRIVER_PORT: u16 = 9515;
const FLAGS: [&str; 9] = [
    "--headless",
    "--no-sandbox", // runs as root inside its own namespaces
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
];

pub struct Browser {
    host: Host,
    session: String,
    _driver: Process,
}

/// Sends one HTTP request from `host`. Returns the status line with headers, and the body. Both are
/// empty if the connection broke.
pub fn http(host: &Host, to: SocketAddr, request: &str) -> (String, String) {
    let talked = host.enter(|| {
        let mut stream = TcpStream::connect(to)?;
        stream.set_read_timeout(Some(secs(60)))?;
        stream.write_all(request.as_bytes())?;
        read_response(&mut BufReader::new(stream))
    });
    talked.unwrap_or_default()
}

/// Reads one HTTP response. It doesn't read until the end of the stream, because a browser started
/// by ChromeDriver keeps that open.
fn read_response(stream: &mut impl BufRead) -> io::Result<(String, String)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }

    let length = head
        .to_ascii_lowercase()
        .lines()
        .find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
    let mut body = vec![0; length.expect("it tells its length")];
    stream.read_exact(&mut body)?;
    Ok((head, String::from_utf8_lossy(&body).into_owned()))
}

impl Browser {
    /// The test needs the programs `chromium` and `chromedriver`.
    pub fn start(host: &Host) -> Browser {
        let mut driver = Command::new("chromedriver");
        // everything it leaves behind disappears with the test
        driver.arg(format!("--port={DRIVER_PORT}")).env("HOME", LAB_DIR).env("TMPDIR", LAB_DIR);
        let driver = host.spawn("chromedriver", &driver);

        let mut browser = Browser { host: host.clone(), session: String::new(), _driver: driver };
        wait_until("ChromeDriver listens", secs(60), || {
            host.enter(|| TcpStream::connect(("127.0.0.1", DRIVER_PORT)).is_ok())
        });

        let wanted = json!({"browserName": "chrome", "goog:chromeOptions": {"args": FLAGS}});
        let made = browser.send_command(
            "POST",
            "/session",
            &json!({"capabilities": {"alwaysMatch": wanted}}),
        );
        browser.session = format!("/session/{}", made["sessionId"].as_str().expect("a session"));
        browser
    }

    /// Sends a WebDriver command and returns the `value` of the response.
    #[track_caller]
    fn send_command(&self, method: &str, path: &str, body: &Value) -> Value {
        let path = format!("{}{path}", self.session);
        let body = if method == "GET" { String::new() } else { body.to_string() };
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
        );

        let (head, answer) = http(&self.host, ([127, 0, 0, 1], DRIVER_PORT).into(), &request);
        assert!(head.contains(" 200 "), "{method} {path} {body}: {head}\n{answer}");
        serde_json::from_str::<Value>(&answer).expect("JSON")["value"].take()
    }

    #[track_caller]
    pub fn open(&self, url: &str) {
        self.send_command("POST", "/url", &json!({"url": url}));
    }

    /// Evaluates a JavaScript expression on the page and returns the result as text.
    #[track_caller]
    pub fn evaluate(&self, script: &str) -> String {
        let value = self.send_command(
            "POST",
            "/execute/sync",
            &json!({"script": format!("return String({script})"), "args": []}),
        );
        value.as_str().expect("a text").to_owned()
    }

    fn call_devtools(&self, command: &str, parameters: &Value) -> Value {
        self.send_command(
            "POST",
            "/goog/cdp/execute",
            &json!({"cmd": command, "params": parameters}),
        )
    }

    fn set_screen(&self, width: u32, height: u32) {
        let screen =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call_devtools("Emulation.setDeviceMetricsOverride", &screen);
    }

    /// Saves a screenshot of the whole page at this screen width.
    #[track_caller]
    pub fn screenshot(&self, width: u32, file: &Path) {
        // On a low screen, the page shows how high it really is.
        self.set_screen(width, 100);
        let height =
            self.evaluate("document.documentElement.scrollHeight").parse().expect("a number");
        self.set_screen(width, height);
        let picture = self.call_devtools("Page.captureScreenshot", &json!({"format": "png"}));

        let mut decoder = Command::new("base64")
            .arg("-d")
            .stdin(Stdio::piped())
            .stdout(std::fs::File::create(file).expect("writable"))
            .spawn()
            .expect("base64(1)");
        decoder
            .stdin
            .take()
            .expect("piped")
            .write_all(picture["data"].as_str().expect("a picture").as_bytes())
            .expect("it reads");
        assert!(decoder.wait().expect("it ends").success());
    }
}

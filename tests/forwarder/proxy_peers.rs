//! PROXY protocol with the programs that people run behind a load balancer: HAProxy and nginx.
//!
//! ```text
//!   client ─▶ forwarder (sendProxy) ─▶ HAProxy or nginx, which reply with the client address from the header
//! ```
use super::rig::*;
use kube_vip_config::{BalancerConfig, ProxyVersion};
use lab::{LAB_DIR, Process, secs, wait_until};
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

const BOTH: [ProxyVersion; 2] = [ProxyVersion::V1, ProxyVersion::V2];
const V4: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const V6: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

/// In Debian's package of nginx.
const STREAM_MODULE: &str = "/usr/lib/nginx/modules/ngx_stream_module.so";

fn config(name: &str, text: &str) -> PathBuf {
    let file = Path::new(LAB_DIR).join(name);
    std::fs::write(&file, text).expect("the lab's directory is writable");
    file
}

/// Starts HAProxy with these sections and waits until it listens on `port`.
fn haproxy(port: u16, sections: &str) -> Process {
    let defaults =
        "defaults\n mode tcp\n timeout connect 20s\n timeout client 60s\n timeout server 60s\n";
    let file = config(
        "haproxy.cfg",
        &format!("global\n maxconn 100\n log stdout format raw local0\n{defaults}{sections}"),
    );
    let mut command = Command::new("haproxy");
    command.args(["-db", "-f"]).arg(file);
    started(Process::start(command, "haproxy"), port)
}

/// Starts nginx with this `stream` block and waits until it listens on `port`.
fn nginx(port: u16, stream: &str) -> Process {
    let text = format!(
        "load_module {STREAM_MODULE};\ndaemon off;\nmaster_process off;\npid {LAB_DIR}/nginx.pid;\nerror_log stderr;\n\
         events {{ worker_connections 100; }}\nstream {{\n{stream}\n}}\n"
    );
    let mut command = Command::new("nginx");
    command.args(["-e", "stderr", "-p", LAB_DIR, "-c"]).arg(config("nginx.conf", &text));
    started(Process::start(command, "nginx"), port)
}

fn started(process: Process, port: u16) -> Process {
    wait_until("it listens", secs(20), || {
        assert!(process.exited().is_none(), "it ended:\n{}", process.output());
        lab::sh("ss -Hltn").lines().any(|l| l.contains(&format!(":{port} ")))
    });
    process
}

fn forwarder(backend: SocketAddr, set: impl FnOnce(&mut BalancerConfig)) -> Rig {
    let mut b = balancer(0, false, &[backend]);
    set(&mut b);
    Rig::with(spec(vec![b]))
}

fn connect(ip: IpAddr, port: u16) -> TcpStream {
    with_timeouts(TcpStream::connect((ip, port)).expect("it listens"))
}

fn read_text(c: &mut TcpStream) -> String {
    let mut text = String::new();
    c.read_to_string(&mut text).expect("an answer, and its end");
    text
}

/// Returns source, destination and their ports in the order of a version 1 header.
fn expected_text(c: &TcpStream) -> String {
    let (from, to) = (c.local_addr().expect("address"), c.peer_addr().expect("address"));
    format!("{} {} {} {}", from.ip(), to.ip(), from.port(), to.port())
}

const TELLS: &str = "frontend tells\n mode http\n bind 127.0.0.1:8001 accept-proxy\n \
    http-request return status 200 content-type text/plain lf-string \"%[src] %[dst] %[src_port] %[dst_port]\"\n";

#[test]
#[needs(Namespaces, Program("haproxy"))]
fn haproxy_accepts_the_proxy_header() {
    lab::sh("ip link set lo up");
    let _haproxy = haproxy(8001, TELLS);
    for version in BOTH {
        let rig = forwarder(SocketAddr::new(V4, 8001), |b| b.send_proxy = Some(version));
        for ip in [V4, V6] {
            let mut c = connect(ip, rig.ports[0]);
            c.write_all(b"GET / HTTP/1.0\r\n\r\n").expect("write");
            let (wanted, answer) = (expected_text(&c), read_text(&mut c));
            assert!(
                answer.starts_with("HTTP/1.") && answer.ends_with(&wanted),
                "{version:?}: {wanted} in\n{answer}"
            );
        }
    }
}

#[test]
#[needs(Namespaces, Program("nginx"), Program(STREAM_MODULE))]
fn nginx_accepts_the_proxy_header() {
    lab::sh("ip link set lo up");
    // nginx sends first here: the header must not wait for the client's first byte.
    let tells = "server { listen 127.0.0.1:8001 proxy_protocol; return \"$proxy_protocol_addr $proxy_protocol_server_addr \
        $proxy_protocol_port $proxy_protocol_server_port\"; }";
    let _nginx = nginx(8001, tells);
    for version in BOTH {
        let rig = forwarder(SocketAddr::new(V4, 8001), |b| b.send_proxy = Some(version));
        for ip in [V4, V6] {
            let mut c = connect(ip, rig.ports[0]);
            let (wanted, answer) = (expected_text(&c), read_text(&mut c));
            assert_eq!(answer, wanted, "{version:?}");
        }
    }
}

//! A single check: connects to a service, sends a request and waits for the response.

use super::protocol::{self, CheckVerdict};
use crate::proxy_protocol;
use kube_vip_common::ip_network::is_ipv6_link_local;
use kube_vip_config::{BackendTarget, HealthCheck, HealthCheckKind, ProxyVersion};
use kube_vip_spread::SpreadPort;
use kube_vip_sys::reactor::{self, AsyncFd};
use kube_vip_sys::{error_text, host, programs, tcp, udp};
use smol::future::or;
use smol::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use socket2::{Domain, Socket, Type};
use std::cell::{Cell, RefCell};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

/// Within this time, this machine or one of its containers refuses a datagram to a closed port.
const UDP_REFUSAL_TIME: Duration = Duration::from_millis(20);

/// What to check, and where.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct HealthProbe {
    pub check: HealthCheck,
    /// Port 0 for a program that needs no address.
    pub to: SocketAddr,
    /// This node's address, for a health check of a VIP.
    pub node_address: Option<IpAddr>,
    /// Version of the PROXY protocol header that the service expects first.
    pub proxy_version: Option<ProxyVersion>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum ProbeOutcome {
    Good,
    /// The service doesn't work, for this reason.
    Bad(String),
    /// The service works on the holder, but not where its clients arrive.
    BadAtVip(String),
    /// The same, and the reason is that the machine answers, but nothing listens at the port.
    Refused(String),
    /// The check couldn't run, because this machine lacks descriptors, memory or ports. That says
    /// nothing about the service.
    Inconclusive(String),
}

/// How far a check has come, for the case that it fails.
struct ProbeProgress {
    stage: Cell<&'static str>,
    response: RefCell<Vec<u8>>,
}

/// Returns true if a UDP socket of this machine gets datagrams for this address. Sending one would show
/// that too, but many services would log it.
fn has_udp_socket(to: SocketAddr) -> bool {
    // A socket for all IPv6 addresses usually gets IPv4, too.
    let has_all = |at: &SocketAddr| at.ip().is_unspecified() && (at.is_ipv6() || to.is_ipv4());
    host::list_listeners(true).iter().any(|at| *at == to || at.port() == to.port() && has_all(at))
}

async fn check_ports(address: IpAddr, ports: &[SpreadPort]) -> CheckVerdict {
    for SpreadPort { port, is_udp } in ports.iter().copied() {
        let (to, name) = (SocketAddr::new(address, port), if is_udp { "UDP" } else { "TCP" });
        check_port(to, is_udp).await.map_err(|e| format!("{name} to {to}: {}", error_text(&e)))?;
    }
    Ok(())
}

/// Checks that a service has this port. Ports that Docker or kube-proxy publish may have no socket.
async fn check_port(to: SocketAddr, is_udp: bool) -> io::Result<()> {
    if !is_udp {
        AsyncFd::<TcpStream>::connect(tcp::open_probe_socket(to)?, to).await?;
    } else if !has_udp_socket(to) {
        let socket = UdpSocket::from(udp::connect(to)?);
        socket.send(&[])?;
        reactor::sleep(UDP_REFUSAL_TIME).await;
        socket.take_error()?.map_or(Ok(()), Err)?;
    }
    Ok(())
}

impl HealthProbe {
    /// Creates the probe for the server `target` at `address`, from which it takes the host name and
    /// the port if the check has none.
    pub(super) fn new(check: &HealthCheck, address: SocketAddr, target: &BackendTarget) -> Self {
        let mut check = check.clone();
        let to = SocketAddr::new(address.ip(), check.port.unwrap_or(address.port()));
        if let HealthCheckKind::Http { host: host @ None, .. } | HealthCheckKind::Tls(host @ None) =
            &mut check.kind
        {
            *host = Some(host_header(target, to.port()));
        }
        Self { check, to, node_address: None, proxy_version: None }
    }

    pub(super) fn is_dns(&self) -> bool {
        matches!(self.check.kind, HealthCheckKind::Dns(_))
    }

    pub(super) async fn run_probe(&self) -> ProbeOutcome {
        let outcome = self.run_once().await;
        let (ProbeOutcome::Bad(reason) | ProbeOutcome::Refused(reason)) = &outcome else {
            return outcome;
        };
        if self.asks_as_holder() {
            // If this passes, the fault would seem to be gone as soon as the address has left.
            let mut standby = self.clone();
            standby.check.is_redirected = true;
            standby.check.timeout = self.check.timeout.min(Duration::from_secs(1));
            if standby.run_once().await == ProbeOutcome::Good {
                return ProbeOutcome::BadAtVip(format!(
                    "it runs, but doesn't answer at the VIP ({reason})"
                ));
            }
        }
        outcome
    }

    async fn run_once(&self) -> ProbeOutcome {
        let progress =
            ProbeProgress { stage: Cell::new("no answer"), response: RefCell::default() };
        // `or` polls the probe first. So a response that arrived in time counts, even if this
        // machine was too busy to read it before the timeout.
        let finished = or(async { Some(self.try_addresses(&progress).await) }, async {
            reactor::sleep(self.check.timeout).await;
            None
        });
        match finished.await {
            Some(Ok(Ok(()))) => ProbeOutcome::Good,
            Some(Ok(Err(reason))) => ProbeOutcome::Bad(reason),
            Some(Err(e)) if tcp::is_local_failure(self.to, &e) => {
                ProbeOutcome::Inconclusive(error_text(&e))
            }
            Some(Err(e)) => {
                let reason = format!("{}: {}", progress.stage.get(), error_text(&e));
                match e.kind() {
                    io::ErrorKind::ConnectionRefused => ProbeOutcome::Refused(reason),
                    _ => ProbeOutcome::Bad(reason),
                }
            }
            None => {
                let response = progress.response.take();
                let verdict = protocol::judge_response(&self.check.kind, &response, true);
                ProbeOutcome::Bad(match verdict {
                    Some(Err(reason)) if !response.is_empty() => reason,
                    _ => format!("no answer within {:?}", self.check.timeout),
                })
            }
        }
    }

    /// Returns this node's addresses in the network of the shared one, or else the one that it has
    /// for other nodes. The kernel redirects clients to one of them.
    fn node_addresses(&self) -> Vec<IpAddr> {
        let mut own = host::node_addresses_near(self.to.ip());
        own.retain(|address| !is_ipv6_link_local(*address));
        if own.is_empty() {
            own.extend(self.node_address);
        }
        own
    }

    /// Asks where clients arrive: on the holder at the VIP.
    async fn try_addresses(&self, progress: &ProbeProgress) -> io::Result<CheckVerdict> {
        let Some(node_address) = self.node_address else {
            return self.try_address(self.to, progress).await;
        };
        if !self.check.is_private && !self.asks_as_holder() {
            return self.try_as_standby(progress).await;
        }
        match self.try_address(self.to, progress).await {
            Err(_) if self.check.is_private => {
                self.try_address((node_address, self.to.port()).into(), progress).await
            }
            result => result,
        }
    }

    /// A link-local VIP can't be asked without its interface, so the holder checks it like a standby.
    fn asks_as_holder(&self) -> bool {
        let HealthCheck { is_private, is_redirected, .. } = self.check;
        self.node_address.is_some()
            && !is_private
            && !is_redirected
            && !is_ipv6_link_local(self.to.ip())
            && host::list_addresses().contains(&self.to.ip())
    }

    /// Asks at this node's addresses. If the service only listens on the shared one, that has to
    /// be enough.
    async fn try_as_standby(&self, progress: &ProbeProgress) -> io::Result<CheckVerdict> {
        let mut result = Ok(Ok(()));
        for own in self.node_addresses() {
            result = self.try_address((own, self.to.port()).into(), progress).await;
            if matches!(result, Ok(Ok(()))) {
                break;
            }
        }
        match result {
            Err(_) if host::list_listeners(self.is_dns()).contains(&self.to) => Ok(Ok(())),
            result => result,
        }
    }

    async fn try_address(
        &self,
        to: SocketAddr,
        progress: &ProbeProgress,
    ) -> io::Result<CheckVerdict> {
        match &self.check.kind {
            HealthCheckKind::Command { command, user } => {
                let [address, port] = [to.ip().to_string(), to.port().to_string()];
                let mut variables = Vec::new();
                if to.port() > 0 {
                    variables.push(("backend".to_owned(), address));
                    variables.push(("backend_port".to_owned(), port));
                }
                Ok(programs::run_program(
                    user.as_deref(),
                    command,
                    &variables,
                    std::future::pending(),
                )
                .await
                .map_err(|e| e.to_string()))
            }
            HealthCheckKind::Tcp => {
                progress.stage.set("connect");
                AsyncFd::connect(tcp::open_probe_socket(to)?, to).await.map(|_| Ok(()))
            }
            HealthCheckKind::Ports(ports) => Ok(check_ports(to.ip(), ports).await),
            _ => self.send_request(to, progress).await,
        }
    }

    async fn send_request(
        &self,
        to: SocketAddr,
        progress: &ProbeProgress,
    ) -> io::Result<CheckVerdict> {
        let proxy_version = self.proxy_version.filter(|_| !self.is_dns());
        let header = proxy_version.map(|version| proxy_protocol::proxy_header(version, None));
        let (header, request) =
            (header.unwrap_or_default(), protocol::build_request(&self.check.kind));
        progress.stage.set("connect");
        progress.response.take();
        let socket_type = if self.is_dns() { Type::DGRAM } else { Type::STREAM };
        let socket = Socket::new(Domain::for_address(to), socket_type, None)?;
        if self.is_dns() && self.asks_as_holder() {
            // A server may reply from the address that is nearest to its client. Those of other
            // machines ignore such a reply, and this check must do so too.
            let own = self.node_addresses().into_iter().find(|own| own.is_ipv4() == to.is_ipv4());
            let _ = own.map(|own| socket.bind(&SocketAddr::new(own, 0).into()));
        } else if !request.is_empty() {
            let _ = socket.set_tcp_quickack(false); // the request carries the ACK
        }
        // also sends and receives datagrams
        let stream = AsyncFd::<TcpStream>::connect(socket, to).await?;
        progress.stage.set("no answer");
        #[cfg(feature = "https")]
        if let HealthCheckKind::Http { uses_tls: true, host, .. } = &self.check.kind {
            (&stream).write_all(&header).await?;
            let name = protocol::server_name(host.as_deref().unwrap_or_default());
            let stream = super::tls::connect(name, &stream).await?;
            return self.exchange(stream, &request, progress).await;
        }
        self.exchange(&stream, &[header, request].concat(), progress).await
    }

    /// Sends the request, and reads until the response can be judged.
    async fn exchange(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        request: &[u8],
        progress: &ProbeProgress,
    ) -> io::Result<CheckVerdict> {
        stream.write_all(request).await?;
        stream.flush().await?;
        let mut chunk = [0; 4096];
        loop {
            let n = match stream.read(&mut chunk).await {
                Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => 0, // TLS without its goodbye
                result => result?,
            };
            let mut response = progress.response.borrow_mut();
            response.extend_from_slice(&chunk[..n]);
            if let Some(verdict) = protocol::judge_response(&self.check.kind, &response, n == 0) {
                return Ok(verdict);
            }
        }
    }
}

/// Returns the `Host` header for a backend, without the default port of http.
fn host_header(target: &BackendTarget, port: u16) -> String {
    let host = match target {
        BackendTarget::Address(SocketAddr::V6(address)) => format!("[{}]", address.ip()),
        BackendTarget::Address(address) => address.ip().to_string(),
        BackendTarget::Name { host, .. } => host.clone(),
    };
    if port == 80 { host } else { format!("{host}:{port}") }
}

//! Asks at the ports of a VIP as a client would.

use super::probe::{HealthProbe, ProbeOutcome};
use crate::connection::CONNECT_RETRIES;
use crate::engine::SWEEP_INTERVAL;
use kube_vip_config::{BalancerConfig, Config, HealthCheck, HealthCheckKind, VipConfig};
use kube_vip_spread::SpreadPort;
use kube_vip_sys::reactor::{self, AsyncFd};
use smol::io::AsyncReadExt;
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

/// The port of the discard protocol. Usually nothing listens there, so the machine that has the
/// address refuses the connection, which proves that it is reachable.
const DISCARD_PORT: u16 = 9;
/// How long a load balancer may need to reset a client when it has no backend left to try.
const RESET_TIME: Duration = Duration::from_millis(700);
/// No visit to a load balancer takes longer, however many backends it has to try.
const LONGEST_VISIT: Duration = Duration::from_secs(20);

/// A port at which clients of an address may ask.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientPort {
    number: u16,
    /// `Dns` for UDP, and otherwise `Tcp`: a handshake that the server program doesn't notice.
    kind: HealthCheckKind,
}

impl ClientPort {
    /// Returns the ports for a drill: the `chosen` one, or those that are meant for clients, or those
    /// in `healthCheck`. Without any, it is one that only shows whether a machine has the address. UDP has
    /// no handshake, so only DNS servers are among them.
    pub fn list(config: &Config, vip: &VipConfig, chosen: Option<u16>) -> Vec<Self> {
        let tcp = |number| Self { number, kind: HealthCheckKind::Tcp };
        if let Some(number) = chosen {
            return vec![tcp(number)];
        }
        let spread = vip.spread.iter().filter(|port| !port.is_udp);
        let mut ports: Vec<Self> = spread.map(|port| tcp(port.port)).collect();
        for balancer in config.balancers.iter().filter(|it| it.bind.includes(vip.address)) {
            let mut kinds = balancer.health_checks.iter().map(|check| &check.kind);
            let kind = match balancer.udp {
                true => kinds.find(|it| matches!(it, HealthCheckKind::Dns(_))).cloned(),
                false => Some(HealthCheckKind::Tcp),
            };
            ports.extend(kind.map(|kind| Self { number: balancer.port, kind }));
        }
        let (has_others, mut only_checked) = (!ports.is_empty(), Vec::new());
        ports.extend(vip.redirect.iter().filter(|port| !port.is_udp).map(|port| tcp(port.port)));
        for (_, check) in vip.health_check.iter().flat_map(|health_check| &health_check.checks) {
            let Some(number) = check.port else { continue };
            let is_udp = matches!(check.kind, HealthCheckKind::Dns(_));
            let named = SpreadPort { port: number, is_udp };
            let is_for_clients = match check.kind {
                _ if vip.spread.contains(&named) || vip.redirect.contains(&named) => true,
                HealthCheckKind::Dns(_) => number == 53 || !has_others,
                HealthCheckKind::Http { .. } => matches!(number, 80 | 443) && !has_others,
                _ => !has_others,
            };
            let port = if is_udp { Self { number, kind: check.kind.clone() } } else { tcp(number) };
            if !ports.iter().any(|it| (it.number, it.is_udp()) == (number, is_udp)) {
                if is_for_clients { ports.push(port) } else { only_checked.push(port) }
            }
        }
        let first_with_ports = [ports, only_checked].into_iter().find(|it| !it.is_empty());
        first_with_ports.unwrap_or_else(|| vec![tcp(DISCARD_PORT)])
    }

    fn is_udp(&self) -> bool {
        self.kind != HealthCheckKind::Tcp
    }

    /// Returns true if it only shows whether a machine has the address.
    pub fn has_no_service(&self) -> bool {
        self.number == DISCARD_PORT
    }

    /// Asks once at this port of `host`.
    ///
    /// # Errors
    /// There is no good answer within `timeout`.
    pub async fn ask(&self, host: IpAddr, timeout: Duration) -> Result<(), String> {
        let check = HealthCheck { kind: self.kind.clone(), timeout, ..HealthCheck::default() };
        let to = (host, self.number).into();
        let probe = HealthProbe { check, to, node_address: None, proxy_version: None };
        match probe.run_probe().await {
            ProbeOutcome::Good => Ok(()),
            ProbeOutcome::Refused(_) if self.has_no_service() => Ok(()),
            ProbeOutcome::Refused(reason)
            | ProbeOutcome::Bad(reason)
            | ProbeOutcome::BadAtVip(reason)
            | ProbeOutcome::Inconclusive(reason) => Err(reason),
        }
    }
}

/// Opens a real connection to a load balancer, so that it tries its backends.
///
/// # Errors
/// It resets the connection, because none of them answers.
pub async fn visit_balancer(balancer: &BalancerConfig, host: IpAddr) -> io::Result<()> {
    let at = SocketAddr::new(host, balancer.port);
    // A backend that is switched off is as silent as one that waits for a request.
    let unchecked = if balancer.health_checks.is_empty() { balancer.backends.len() } else { 0 };
    let attempt = balancer.timeouts.connect + SWEEP_INTERVAL;
    let retries = SWEEP_INTERVAL * if unchecked > 0 { CONNECT_RETRIES.into() } else { 0 };
    let time = ((attempt * unchecked as u32).max(retries) + RESET_TIME).min(LONGEST_VISIT);
    let visit = async {
        let socket = Socket::new(Domain::for_address(at), Type::STREAM, None)?;
        let stream = AsyncFd::<TcpStream>::connect(socket, at).await?;
        (&stream).read(&mut [0]).await.map(drop)
    };
    let silence = async {
        reactor::sleep(time).await;
        Ok(())
    };
    smol::future::or(visit, silence).await
}

/// Writes e.g. `TCP port 443`.
impl std::fmt::Display for ClientPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} port {}", if self.is_udp() { "UDP" } else { "TCP" }, self.number)
    }
}

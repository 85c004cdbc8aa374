//! Asks at the ports of a shared address as a client would.

use super::probe::{HealthProbe, ProbeOutcome};
use crate::engine::SWEEP_INTERVAL;
use kube_vip_common::spread::SpreadPort;
use kube_vip_config::{BalancerConfig, Config, HealthCheck, HealthCheckKind, VipConfig};
use kube_vip_sys::reactor::{self, AsyncFd};
use smol::io::AsyncReadExt;
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

/// The port of the discard protocol. Usually nothing listens there, so the machine that has the
/// address refuses the connection, which proves that it is reachable.
const DISCARD_PORT: u16 = 9;
/// How long a balancer may need to reset a client when it has no backend left to try.
const RESET_TIME: Duration = Duration::from_millis(700);
/// No visit to a balancer takes longer, however many backends it has to try.
const LONGEST_VISIT: Duration = Duration::from_secs(20);

/// Where the configuration names a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortUse {
    Spread,
    Balancer,
    /// In `redirect`, or in `follow` and probably for clients.
    Followed,
    /// In `follow`, but it may only be there for checks.
    Checked,
}

/// A port at which clients of an address may ask.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientPort {
    pub number: u16,
    pub usage: PortUse,
    /// `Dns` for UDP, and otherwise `Tcp`: a handshake that the server program doesn't notice.
    kind: HealthCheckKind,
}

/// A client would get no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct NoAnswer {
    /// The request has passed the firewall, but no program listens.
    pub is_refused: bool,
    reason: String,
}

impl ClientPort {
    /// Returns the ports of an address. UDP has no handshake, so only name servers are among them.
    pub fn list(config: &Config, vip: &VipConfig) -> Vec<Self> {
        let tcp = |number, usage| Self { number, usage, kind: HealthCheckKind::Tcp };
        let spread = vip.spread.ports.iter().filter(|port| !port.is_udp);
        let mut ports: Vec<Self> = spread.map(|port| tcp(port.port, PortUse::Spread)).collect();
        for balancer in config.balancers.iter().filter(|it| it.bind.includes(vip.address)) {
            let mut kinds = balancer.health_checks.iter().map(|check| &check.kind);
            let kind = match balancer.udp {
                true => kinds.find(|it| matches!(it, HealthCheckKind::Dns(_))).cloned(),
                false => Some(HealthCheckKind::Tcp),
            };
            ports.extend(kind.map(|kind| Self { kind, ..tcp(balancer.port, PortUse::Balancer) }));
        }
        let has_others = !ports.is_empty();
        // A service that starts with the address doesn't answer on a spare.
        let runs_everywhere =
            vip.unit.is_none() && vip.hooks.gaining.is_empty() && vip.hooks.gained.is_empty();
        let redirected = vip.redirect.iter().filter(|port| runs_everywhere && !port.is_udp);
        let checks = vip.follow.iter().flat_map(|follow| &follow.checks);
        let followed = checks.filter_map(|(_, check)| Self::for_check(vip, check, has_others));
        for port in redirected.map(|port| tcp(port.port, PortUse::Followed)).chain(followed) {
            if !ports.iter().any(|it| (it.number, it.is_udp()) == (port.number, port.is_udp())) {
                ports.push(port);
            }
        }
        ports
    }

    /// Returns the port of a check in `follow`. `has_others`: clients are known to use other ports.
    fn for_check(vip: &VipConfig, check: &HealthCheck, has_others: bool) -> Option<Self> {
        let (number, is_udp) = (check.port?, matches!(check.kind, HealthCheckKind::Dns(_)));
        let port = SpreadPort { port: number, is_udp };
        let usage = match (&check.kind, number) {
            _ if vip.spread.ports.contains(&port) => PortUse::Spread,
            _ if vip.redirect.contains(&port) => PortUse::Followed,
            (HealthCheckKind::Dns(_), 53) => PortUse::Followed,
            _ if has_others => PortUse::Checked,
            (HealthCheckKind::Http { .. }, 80 | 443) => PortUse::Followed,
            (HealthCheckKind::Http { .. }, _) => PortUse::Checked,
            _ => PortUse::Followed,
        };
        let kind = if is_udp { check.kind.clone() } else { HealthCheckKind::Tcp };
        Some(Self { number, usage, kind })
    }

    /// Returns the ports for a drill: the `chosen` one, or those that are certainly for clients, or
    /// the followed ones. Without any, it is one that only shows whether a machine has the address.
    pub fn for_drill(config: &Config, vip: &VipConfig, chosen: Option<u16>) -> Vec<Self> {
        let mut ports = Self::list(config, vip);
        if ports.iter().any(|port| port.usage != PortUse::Checked) {
            ports.retain(|port| port.usage != PortUse::Checked);
        }
        match chosen.or(ports.is_empty().then_some(DISCARD_PORT)) {
            Some(number) => {
                vec![Self { number, usage: PortUse::Followed, kind: HealthCheckKind::Tcp }]
            }
            None => ports,
        }
    }

    pub fn is_udp(&self) -> bool {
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
    pub async fn ask(&self, host: IpAddr, timeout: Duration) -> Result<(), NoAnswer> {
        let check = HealthCheck { kind: self.kind.clone(), timeout, ..HealthCheck::default() };
        let to = (host, self.number).into();
        let probe = HealthProbe { check, to, fallback_to: None, proxy_version: None };
        match probe.run_probe().await {
            ProbeOutcome::Good => Ok(()),
            ProbeOutcome::Refused(_) if self.has_no_service() => Ok(()),
            ProbeOutcome::Refused(reason) => Err(NoAnswer { is_refused: true, reason }),
            ProbeOutcome::Bad(reason) | ProbeOutcome::Inconclusive(reason) => {
                Err(NoAnswer { is_refused: false, reason })
            }
        }
    }
}

/// Opens a real connection to a balancer, so that it tries its backends.
///
/// # Errors
/// It resets the connection, because none of them answers.
pub async fn visit_balancer(balancer: &BalancerConfig, host: IpAddr) -> io::Result<()> {
    let at = SocketAddr::new(host, balancer.port);
    // A backend that is switched off is as silent as one that waits for a request.
    let unchecked = if balancer.health_checks.is_empty() { balancer.backends.len() } else { 0 };
    let attempt = balancer.timeouts.connect + SWEEP_INTERVAL;
    let time = (attempt * unchecked as u32 + RESET_TIME).min(LONGEST_VISIT);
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

//! The health checks of VIPs, which test services on this node.

use super::checker::{CheckSubject, RequestedCheck};
use super::probe::{HealthProbe, ProbeOutcome};
use kube_vip_config::{BackendTarget, Config, HealthCheckKind, VipHealthCheck};
use kube_vip_sys::clock::now;
use kube_vip_sys::reactor;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

/// Returns the health checks of the VIP `address`.
///
/// `was_up` returns true if the service with this key has worked so far.
pub(crate) fn build_vip_checks(
    address: IpAddr,
    health_check: &VipHealthCheck,
    node_address: IpAddr,
    mut was_up: impl FnMut(&'static str) -> bool,
) -> Vec<RequestedCheck> {
    let request_check = |(key, probe)| RequestedCheck {
        subject: CheckSubject::Service(address, key),
        probes: vec![probe],
        was_up: was_up(key),
        // If a service recovers on all nodes at once, the holder must not be the last to notice.
        extra_rise: if health_check.strict { 0 } else { 2 },
    };
    build_vip_probes(address, health_check, node_address).map(request_check).collect()
}

/// Runs each health check of the VIPs once, and returns the problems.
///
/// Skips programs, because the caller may have more permissions than they should run with. Stops after a
/// few seconds, because the user waits.
pub fn probe_services_once(config: &Config) -> Vec<String> {
    let node_address = config.local.address.ip();
    let deadline = now() + Duration::from_secs(5);
    let mut problems = Vec::new();
    for (vip, health_check) in
        config.vips.iter().filter_map(|vip| Some((vip, vip.health_check.as_ref()?)))
    {
        for (key, mut probe) in build_vip_probes(vip.address, health_check, node_address) {
            if key == "command" || now() > deadline {
                continue;
            }
            probe.check.timeout = probe.check.timeout.min(Duration::from_secs(1));
            if let Ok(
                ProbeOutcome::Bad(reason)
                | ProbeOutcome::BadAtVip(reason)
                | ProbeOutcome::Refused(reason),
            ) = reactor::block_on(probe.run_probe())
            {
                let address = vip.address;
                problems.push(format!(
                    "{address}: healthCheck: {key} fails on this machine now: {reason}"
                ));
            }
        }
    }
    problems
}

/// Returns the probe for each check of `healthCheck`, and its key.
fn build_vip_probes(
    address: IpAddr,
    health_check: &VipHealthCheck,
    node_address: IpAddr,
) -> impl Iterator<Item = (&'static str, HealthProbe)> {
    health_check.checks.iter().map(move |(key, check)| {
        let port = check.port.unwrap_or_default();
        let is_program = matches!(check.kind, HealthCheckKind::Command { .. });
        let to = (if check.is_private { Ipv4Addr::LOCALHOST.into() } else { address }, port).into();
        let probe = HealthProbe::new(check, to, &BackendTarget::Address(to));
        (*key, HealthProbe { node_address: Some(node_address).filter(|_| !is_program), ..probe })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_vip_config::HealthCheck;

    #[test]
    fn a_server_that_listens_only_on_the_nodes_address_is_found() {
        let node_address = IpAddr::from([127, 0, 0, 2]);
        let listener = std::net::TcpListener::bind((node_address, 0)).expect("a loopback address");
        let port = Some(listener.local_addr().expect("bound").port());
        let check =
            HealthCheck { port, timeout: Duration::from_secs(60), ..HealthCheck::default() };
        let health_check = VipHealthCheck { checks: vec![("tcp", check)], strict: false };
        let run_probe = || {
            let (_, probe) = build_vip_probes(node_address, &health_check, node_address)
                .next()
                .expect("a check");
            reactor::block_on(probe.run_probe()).expect("epoll works")
        };
        assert_eq!(run_probe(), ProbeOutcome::Good);
        drop(listener);
        assert_eq!(run_probe(), ProbeOutcome::Refused("connect: Connection refused".into()));
    }
}

//! The node's part in `kube-vip drill`: tries the ports of a VIP as a client would.

use crate::context::Context;
use crate::error::CommandError;
use kube_vip_balancer::health::{ClientPort, visit_balancer};
use kube_vip_cluster::requests::{PeerRequest, PeerResponse};
use kube_vip_common::text::to_printable;
use kube_vip_config::BalancerConfig;
use kube_vip_control::socket::DRILL_TIMEOUT;
use kube_vip_holds::NodeId;
use kube_vip_status::BackendStatus;
use kube_vip_sys::runtime;
use std::net::IpAddr;
use std::time::Duration;

/// How long to wait for an answer.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(700);
/// A port is only closed if this many requests in a row get no answer. Packets get lost.
const ATTEMPTS: u32 = 3;

/// Has a node that doesn't hold the VIP ask at its ports. Returns that node.
pub(crate) async fn ask_from_outside(
    node: &Context,
    address: IpAddr,
    chosen: Option<u16>,
) -> Result<NodeId, CommandError> {
    let cluster = node.cluster().ok_or(CommandError::NoCluster)?;
    let holder = node.core().address(address).and_then(|it| it.known_holder(&node.me));
    let (asker, result) = if holder.is_some_and(|(id, _)| id == node.me) {
        // A witness may be in another network.
        let bidders: Vec<NodeId> =
            node.core().bidders(address).iter().map(|it| it.node.clone()).collect();
        let peer = bidders.into_iter().find(|id| *id != node.me).ok_or(CommandError::NoAsker)?;
        let request = PeerRequest::AskAsClient(address, chosen);
        match cluster.network.ask(&peer, request, DRILL_TIMEOUT).await {
            Ok(PeerResponse::Done) => (peer, Ok(())),
            Ok(PeerResponse::NoAnswerAt(why)) => (peer, Err(why)),
            _ => return Err(CommandError::NoAsker),
        }
    } else {
        (node.me.clone(), ask_as_client(node, address, chosen).await.map_or(Ok(()), Err))
    };
    match result {
        Ok(()) => Ok(asker),
        Err(why) => Err(CommandError::NoAnswer(asker, why)),
    }
}

/// Asks at the ports of a VIP from this machine. Returns the first that doesn't answer, and why.
pub(crate) async fn ask_as_client(
    node: &Context,
    address: IpAddr,
    chosen: Option<u16>,
) -> Option<String> {
    let config = node.config();
    let inventory = node.inventory();
    let Some(vip) = inventory.vip(address) else {
        return Some("a VIP that its configuration lacks".to_owned());
    };
    for port in ClientPort::list(&config, &vip.config, chosen) {
        if let Err(why) = ask_patiently(&port, address).await {
            return Some(format!("{port} ({why})"));
        }
    }
    let is_asked = |it: &&BalancerConfig| {
        !it.udp && it.bind.includes(address) && chosen.is_none_or(|port| port == it.port)
    };
    let start_visit = |it: BalancerConfig| {
        (
            it.port,
            it.name.clone(),
            runtime::spawn(async move { visit_balancer(&it, address).await }),
        )
    };
    let balancers = config.balancers.iter().filter(is_asked).cloned();
    for (port, name, visit) in balancers.map(start_visit).collect::<Vec<_>>() {
        if let Ok(Err(e)) = visit.await {
            return Some(format!("TCP port {port} (the load balancer finds no backend: {e})"));
        }
        // The balancer may still be trying again, which a client can't tell from a silent backend.
        if let Some(why) = find_backend_failure(node, address, &name).await {
            return Some(format!("TCP port {port} (the load balancer finds no backend: {why})"));
        }
    }
    None
}

/// Asks the holder about a load balancer. Returns the error of a backend if none of them is up.
async fn find_backend_failure(node: &Context, address: IpAddr, name: &str) -> Option<String> {
    let (holder, _) = node.core().address(address)?.known_holder(&node.me)?;
    let report = node.cluster()?.ask_for_report(&holder).await?;
    let balancer = report.balancers.iter().find(|balancer| balancer.name == name)?;

    if balancer.backends.iter().any(BackendStatus::takes_clients) {
        return None;
    }
    balancer.backends.iter().find_map(|backend| backend.why.as_deref().map(to_printable))
}

async fn ask_patiently(port: &ClientPort, address: IpAddr) -> Result<(), String> {
    for _ in 1..ATTEMPTS {
        if port.ask(address, ANSWER_TIMEOUT).await.is_ok() {
            return Ok(());
        }
    }
    port.ask(address, ANSWER_TIMEOUT).await
}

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

/// Tests the ports of a VIP, or only `chosen_port`, from a node that doesn't hold the VIP. That is
/// this node if it is a standby, and otherwise a peer. Returns the node that ran the test.
pub(crate) async fn ask_from_outside(
    node: &Context,
    vip: IpAddr,
    chosen_port: Option<u16>,
) -> Result<NodeId, CommandError> {
    let cluster = node.cluster().ok_or(CommandError::NoCluster)?;

    let is_holder = node.holder_of(vip).as_ref() == Some(&node.me);
    if !is_holder {
        return match ask_as_client(node, vip, chosen_port).await {
            Ok(()) => Ok(node.me.clone()),
            Err(why) => Err(CommandError::NoAnswer(node.me.clone(), why)),
        };
    }

    // Choose a peer that bids for the VIP, and is therefore in the VIP's network. A witness may be
    // in another network.
    let peer = find_other_bidder(node, vip).ok_or(CommandError::NoAsker)?;
    let request = PeerRequest::AskAsClient(vip, chosen_port);
    match cluster.network.ask(&peer, request, DRILL_TIMEOUT).await {
        Ok(PeerResponse::Done) => Ok(peer),
        Ok(PeerResponse::NoAnswerAt(why)) => Err(CommandError::NoAnswer(peer, why)),
        _ => Err(CommandError::NoAsker),
    }
}

fn find_other_bidder(node: &Context, vip: IpAddr) -> Option<NodeId> {
    node.core().bidders(vip).iter().map(|bidder| bidder.node).find(|id| **id != node.me).cloned()
}

/// Tests the ports of a VIP, or only `chosen_port`, by connecting from this machine as a client.
///
/// # Errors
/// The first port that doesn't answer, and why.
pub(crate) async fn ask_as_client(
    node: &Context,
    vip: IpAddr,
    chosen_port: Option<u16>,
) -> Result<(), String> {
    let config = node.config();
    let inventory = node.inventory();
    let Some(entry) = inventory.vip(vip) else {
        return Err("a VIP that its configuration lacks".to_owned());
    };

    for port in ClientPort::list(&config, &entry.config, chosen_port) {
        ask_patiently(&port, vip).await.map_err(|why| format!("{port} ({why})"))?;
    }
    visit_balancers(node, &config.balancers, vip, chosen_port).await
}

/// Connects to all TCP load balancers of a VIP at once, and checks that each finds a backend.
async fn visit_balancers(
    node: &Context,
    balancers: &[BalancerConfig],
    vip: IpAddr,
    chosen_port: Option<u16>,
) -> Result<(), String> {
    let mut visits = Vec::new();
    for balancer in balancers {
        let is_chosen = chosen_port.is_none_or(|port| port == balancer.port);
        if is_chosen && !balancer.udp && balancer.bind.includes(vip) {
            let config = balancer.clone();
            let visit = runtime::spawn(async move { visit_balancer(&config, vip).await });
            visits.push((balancer, visit));
        }
    }

    // `visit.await` has two results. The inner one is the outcome of the connection. An outer error
    // only means that the task gave no result, which says nothing about the port.
    for (BalancerConfig { port, name, .. }, visit) in visits {
        if let Ok(Err(why)) = visit.await {
            return Err(format!("TCP port {port} (the load balancer finds no backend: {why})"));
        }
        // The visit has shown no error, but ask the holder about its backends as well. To a client,
        // a load balancer that is still retrying looks like a backend that just sends nothing.
        if let Some(why) = find_backend_failure(node, vip, name).await {
            return Err(format!("TCP port {port} (the load balancer finds no backend: {why})"));
        }
    }
    Ok(())
}

/// Asks the VIP's holder about the load balancer `name`. If no backend takes clients, returns the
/// first error that a backend has. Returns `None` otherwise, or if the holder can't be asked.
async fn find_backend_failure(node: &Context, vip: IpAddr, name: &str) -> Option<String> {
    let holder = node.holder_of(vip)?;
    let report = node.cluster()?.ask_for_report(&holder).await?;
    let balancer = report.balancers.iter().find(|balancer| balancer.name == name)?;

    if balancer.backends.iter().any(BackendStatus::takes_clients) {
        return None;
    }
    balancer.backends.iter().find_map(|backend| backend.why.as_deref().map(to_printable))
}

/// Asks up to [`ATTEMPTS`] times. Only the error of the last attempt is returned.
async fn ask_patiently(port: &ClientPort, vip: IpAddr) -> Result<(), String> {
    for _ in 1..ATTEMPTS {
        if port.ask(vip, ANSWER_TIMEOUT).await.is_ok() {
            return Ok(());
        }
    }
    port.ask(vip, ANSWER_TIMEOUT).await
}

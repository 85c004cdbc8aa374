//! Finds machines whose firewall would keep clients out. No machine can see that by itself, so each
//! one asks at the ports of the others, and reports what it has found.
//!
//! No address moves because of this: a firewall may treat nodes and clients differently.

use crate::cluster::Cluster;
use crate::error::CommandError;
use crate::{Node, snapshot};
use kube_vip_balancer::health::{ClientPort, NoAnswer, PortUse, visit_balancer};
use kube_vip_cluster::consensus::{
    ConsensusRequest, ConsensusResponse, ConsensusTransport, PortAnswer, PortFinding,
};
use kube_vip_cluster::peers::PeerView;
use kube_vip_config::{BalancerConfig, Config, VipConfig};
use kube_vip_holds::NodeId;
use kube_vip_status::NodeStatus;
use kube_vip_status::control_socket::DRILL_TIMEOUT;
use kube_vip_sys::runtime::{self, now};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// Pause between two rounds of questions.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// How often a node checks whether its first round can begin.
const FIRST_ROUND_POLL: Duration = Duration::from_millis(300);
/// How long to wait for an answer.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(700);
/// A port is only closed if this many questions in a row get no answer. Packets get lost.
const ATTEMPTS: u32 = 3;
/// Maximum number of ports in a round.
const MAX_PORTS: usize = 32;

/// The ports of Kubernetes Services belong to kube-proxy.
fn own_vips(config: &Config) -> impl Iterator<Item = &VipConfig> {
    config.vips.iter().filter(|vip| !vip.spread.is_service)
}

/// Returns true if this node has ports to ask at, and hasn't done that since its start.
fn lacks_first_round(node: &Node, cluster: &Cluster) -> bool {
    let config = node.config();
    !cluster.has_asked_ports.get()
        && !config.remotes.is_empty()
        && own_vips(&config).any(|vip| !ClientPort::list(&config, vip).is_empty())
}

fn knows_a_running_peer(cluster: &Cluster) -> bool {
    cluster.reports.borrow().values().any(|(report, _)| report.machine.connected.is_some())
}

/// Returns true while this node doesn't know whether the ports of the others are open. It may be
/// the only one that can find that out, and `status` must promise nothing before.
pub fn are_unknown(node: &Node) -> bool {
    node.cluster().is_some_and(|it| lacks_first_round(node, it) && knows_a_running_peer(it))
}

/// Asks at the ports of the other machines, again and again.
pub async fn keep_asking(node: Rc<Node>) {
    let cluster = node.wait_for(|| node.cluster().cloned()).await;
    loop {
        if lacks_first_round(&node, &cluster) {
            runtime::sleep(FIRST_ROUND_POLL).await;
            if node.core().is_quiet() || !knows_a_running_peer(&cluster) {
                continue;
            }
        } else {
            runtime::sleep_between(now() + ROUND_INTERVAL, now() + ROUND_INTERVAL * 6 / 5).await;
        }
        let ask = |(machine, host, port): (NodeId, IpAddr, ClientPort)| {
            runtime::spawn(async move {
                let answer = match ask_patiently(&port, host).await {
                    Ok(()) => PortAnswer::Good,
                    Err(e) if e.is_refused => PortAnswer::Refused,
                    Err(_) => PortAnswer::Silent,
                };
                PortFinding { machine, host, port: (port.number, port.is_udp()), answer }
            })
        };
        let (started, mut findings) = (now(), Vec::new());
        for question in list_questions(&node, &cluster).into_iter().map(ask).collect::<Vec<_>>() {
            findings.extend(question.await.ok());
        }
        // Silence means nothing if the machine was away meanwhile, or the address has moved.
        let peers = node.peers();
        findings.retain(|finding| {
            let was_there = |peer: &PeerView| {
                peer.id == finding.machine
                    && peer.present_since.is_some_and(|since| since < started)
                    && (finding.answer != PortAnswer::Silent || peer.last_contact > Some(started))
            };
            peers.iter().any(was_there)
                && node.core().address(finding.host).is_none_or(|it| it.holder.1 < started)
        });
        cluster.port_findings.replace(findings);
        cluster.has_asked_ports.set(true);
    }
}

/// Returns where to ask: at each peer that could serve an address, and at the address itself
/// if a peer holds it. Each entry has the peer, its IP address and the port.
fn list_questions(node: &Node, cluster: &Cluster) -> Vec<(NodeId, IpAddr, ClientPort)> {
    let (config, peers, reports) = (node.config(), node.peers(), cluster.reports.borrow());
    let ports = own_vips(&config)
        .flat_map(|vip| ClientPort::list(&config, vip).into_iter().map(|port| (vip.address, port)));
    let (state, mut questions) = (cluster.consensus.state(), Vec::new());
    for (address, port) in ports.take(MAX_PORTS) {
        let could_serve = |id: &NodeId| {
            let key = address.to_string();
            reports.get(id).is_some_and(|(it, _)| !it.machine.obstacles.contains_key(&key))
        };
        let machines = peers.iter().filter(|it| it.present_since.is_some() && could_serve(&it.id));
        let find_host = |peer: &PeerView| match port.usage {
            // The nodes may talk to each other in another network.
            PortUse::Spread => Some(state.spread.table(address)?.server(&peer.id)?.address),
            _ => Some(peer.address.ip()),
        };
        let machines = machines.filter_map(|peer| Some((peer.id.clone(), find_host(peer)?)));
        // With `spread`, such a question wouldn't leave this machine.
        let is_asked = matches!(port.usage, PortUse::Balancer | PortUse::Followed);
        let holder = node.core().address(address).and_then(|it| it.holder.0.clone());
        let shared = holder.filter(|id| is_asked && could_serve(id)).map(|id| (id, address));
        for question in machines.chain(shared).map(|(id, host)| (id, host, port.clone())) {
            if !questions.contains(&question) {
                questions.push(question);
            }
        }
    }
    questions
}

async fn ask_patiently(port: &ClientPort, host: IpAddr) -> Result<(), NoAnswer> {
    for _ in 1..ATTEMPTS {
        match port.ask(host, ANSWER_TIMEOUT).await {
            Err(e) if !e.is_refused => {}
            result => return result,
        }
    }
    port.ask(host, ANSWER_TIMEOUT).await
}

/// Adds a fault to each machine that the findings of all nodes show to be closed.
pub fn add_closed_ports(status: &mut NodeStatus, config: &Config, findings: &[&PortFinding]) {
    for vip in own_vips(config).filter(|_| !findings.is_empty()) {
        let address = vip.address.to_string();

        for port in ClientPort::list(config, vip) {
            let is_other_vip =
                |host| host != vip.address && own_vips(config).any(|it| it.address == host);
            let is_about = |it: &&PortFinding| {
                it.port == (port.number, port.is_udp()) && !is_other_vip(it.host)
            };
            let findings: Vec<&PortFinding> = findings.iter().copied().filter(is_about).collect();
            for machine in status.peers.iter_mut().chain([&mut status.machine]) {
                let advice = match judge_port(port.usage, vip.address, &machine.id, &findings) {
                    PortAnswer::Good => continue,
                    PortAnswer::Refused => {
                        "Check that the service runs, where it listens, and the firewall"
                    }
                    PortAnswer::Silent => "Check its firewall",
                };
                let reason = format!("other machines can't reach its {port}. {advice}");
                machine.add_fault(&address, reason);
            }
        }
    }
}

/// Returns what a client would get at a port of `machine`, as far as the findings about it show.
///
/// For the holder, the shared address shows that. A spare can only be compared with the others.
fn judge_port(
    usage: PortUse,
    address: IpAddr,
    machine: &str,

    findings: &[&PortFinding],
) -> PortAnswer {
    let best = |is_about: &dyn Fn(&PortFinding) -> bool| {
        findings.iter().filter(|it| is_about(it)).map(|it| it.answer).max()
    };
    if let Some(shared) = best(&|it| it.machine.as_str() == machine && it.host == address) {
        return shared;
    }
    let own = best(&|it| it.machine.as_str() == machine);
    let anywhere = best(&|it| it.host != address);
    let is_closed = match usage {
        PortUse::Spread => true,
        PortUse::Followed | PortUse::Checked => anywhere == Some(PortAnswer::Good),
        // It may only listen at the shared address, so a refusal is normal.
        PortUse::Balancer => own < anywhere,
    };
    own.filter(|_| is_closed).unwrap_or(PortAnswer::Good)
}

/// For `drill`: has a node that doesn't hold the address ask at its ports. Returns that node.
pub async fn ask_from_outside(
    node: &Node,
    address: IpAddr,
    chosen: Option<u16>,
) -> Result<NodeId, CommandError> {
    let cluster = node.cluster().ok_or(CommandError::NoCluster)?;
    let holder = node.core().address(address).and_then(|it| snapshot::find_holder(&node.me, it));
    let (asker, result) = if holder.is_some_and(|(id, _)| id == node.me) {
        // A witness may be in another network.
        let bidders: Vec<NodeId> =
            node.core().bidders(address).iter().map(|it| it.node.clone()).collect();
        let peer = bidders.into_iter().find(|id| *id != node.me).ok_or(CommandError::NoAsker)?;
        let request = ConsensusRequest::AskAsClient(address, chosen);
        match cluster.network.send_request(&peer, request, DRILL_TIMEOUT).await {
            Ok(ConsensusResponse::Done) => (peer, Ok(())),
            Ok(ConsensusResponse::Refused(why)) => (peer, Err(why)),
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

/// Asks at the ports of an address from this machine. Returns the first that doesn't answer, and why.
pub async fn ask_as_client(node: &Node, address: IpAddr, chosen: Option<u16>) -> Option<String> {
    let config = node.config();
    let Some(vip) = config.vips.iter().find(|vip| vip.address == address) else {
        return Some("an address that its configuration lacks".to_owned());
    };
    for port in ClientPort::for_drill(&config, vip, chosen) {
        if let Err(why) = ask_patiently(&port, address).await {
            return Some(format!("{port} ({why})"));
        }
    }
    let is_asked = |it: &&BalancerConfig| {
        !it.udp && it.bind.includes(address) && chosen.is_none_or(|port| port == it.port)
    };
    let start_visit = |it: BalancerConfig| {
        (it.port, runtime::spawn(async move { visit_balancer(&it, address).await }))
    };
    let balancers = config.balancers.iter().filter(is_asked).cloned();
    for (port, visit) in balancers.map(start_visit).collect::<Vec<_>>() {
        if let Ok(Err(e)) = visit.await {
            return Some(format!("TCP port {port} (the balancer finds no backend: {e})"));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use PortAnswer::{Good, Refused, Silent};

    #[test]
    fn a_port_is_closed_if_clients_should_reach_it() {
        let address: IpAddr = [10, 0, 0, 100].into();
        // The answers of a spare, of the holder and of the shared address, and the two verdicts.
        let table = [
            (PortUse::Spread, [Silent, Good, Good], [Silent, Good]),
            (PortUse::Followed, [Silent, Good, Good], [Silent, Good]),
            (PortUse::Followed, [Refused, Good, Good], [Refused, Good]),
            (PortUse::Followed, [Good, Good, Refused], [Good, Refused]),
            (PortUse::Followed, [Silent, Silent, Silent], [Good, Silent]),
            (PortUse::Balancer, [Refused, Refused, Good], [Good, Good]),
            (PortUse::Balancer, [Refused, Silent, Silent], [Good, Silent]),
            (PortUse::Balancer, [Silent, Refused, Good], [Silent, Good]),
            (PortUse::Balancer, [Silent, Silent, Good], [Good, Good]),
        ];
        for (usage, answers, expected) in table {
            let places = [(1, [10, 0, 0, 1].into()), (2, [10, 0, 0, 2].into()), (2, address)];
            let to_finding = |((id, host), answer): ((u64, _), _)| PortFinding {
                machine: id.into(),
                host,
                port: (80, false),
                answer,
            };
            let findings: Vec<_> = places.into_iter().zip(answers).map(to_finding).collect();
            let judge =
                |id: NodeId| judge_port(usage, address, id.as_str(), &Vec::from_iter(&findings));
            assert_eq!([1, 2].map(NodeId::from).map(judge), expected, "{usage:?} {answers:?}");
        }
    }
}

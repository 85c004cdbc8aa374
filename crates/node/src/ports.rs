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
use kube_vip_holds::{Bidder, Fitness, NodeId};
use kube_vip_status::NodeStatus;
use kube_vip_status::control_socket::DRILL_TIMEOUT;
use kube_vip_sys::runtime::{self, now};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// Pause between two rounds of questions.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// Shortest and longest pause before a node looks for open questions.
const POLL_INTERVAL: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(1)];
/// How long to wait for an answer.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(700);
/// A port is only closed if this many questions in a row get no answer. Packets get lost.
const ATTEMPTS: u32 = 3;
/// Maximum number of ports in a round.
const MAX_PORTS: usize = 32;

/// A port at which a peer must answer if it is to serve a shared address.
struct Question {
    address: IpAddr,
    machine: NodeId,
    /// The peer's own address, or the shared one.
    host: IpAddr,
    port: ClientPort,
}

/// The ports of Kubernetes Services belong to kube-proxy.
fn own_vips(config: &Config) -> impl Iterator<Item = &VipConfig> {
    config.vips.iter().filter(|vip| !vip.spread.is_service)
}

/// Returns the peers and shared addresses with a port that this node hasn't tried. It may be the
/// only one that can find it closed, so `status` must promise nothing before.
pub fn list_untried(node: &Node) -> Vec<(String, String)> {
    let questions = node.cluster().map_or(Vec::new(), |it| list_open_questions(node, it));
    questions.iter().map(|it| (it.machine.to_string(), it.address.to_string())).collect()
}

/// Asks at the ports of the other machines, again and again. Open questions don't wait for a round.
pub async fn keep_asking(node: Rc<Node>) {
    let cluster = node.wait_for(|| node.cluster().cloned()).await;
    node.wait_for(|| (!node.core().is_quiet()).then_some(())).await;
    let mut next_round = now();
    loop {
        runtime::sleep_between(now() + POLL_INTERVAL[0], now() + POLL_INTERVAL[1]).await;
        if now() < next_round {
            let findings = ask_all(&node, &cluster, list_open_questions(&node, &cluster)).await;
            cluster.port_findings.borrow_mut().extend(findings);
        } else {
            let findings = ask_all(&node, &cluster, list_questions(&node, &cluster)).await;
            cluster.port_findings.replace(findings);
            next_round = now() + ROUND_INTERVAL;
        }
    }
}

/// Returns true if the peer says that it could serve the address. A report can be some seconds
/// older than a bid, but only the report shows that a holder's unit is still starting.
fn could_serve(node: &Node, cluster: &Cluster, question: &Question) -> bool {
    let Question { address, machine, host, .. } = question;
    let (reports, key) = (cluster.reports.borrow(), address.to_string());
    let is_fit = |it: &Bidder| it.node == machine && it.bid.fitness == Fitness::Fit;
    reports.get(machine).is_some_and(|(it, _)| !it.machine.obstacles.contains_key(&key))
        || host != address && node.core().bidders(*address).iter().any(is_fit)
}

/// Asks the peers that could serve, all at once. Returns the answers that mean something.
async fn ask_all(node: &Node, cluster: &Cluster, questions: Vec<Question>) -> Vec<PortFinding> {
    let mut distinct = Vec::new();
    for question in questions.into_iter().filter(|it| could_serve(node, cluster, it)) {
        let place = (question.machine, question.host, question.port);
        if !distinct.contains(&place) {
            distinct.push(place);
        }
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
    for question in distinct.into_iter().map(ask).collect::<Vec<_>>() {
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
    findings
}

/// Returns the questions that have no answer yet. A shared address waits for the next round,
/// because its service may still be starting after a move, unless its holder's own port is silent.
fn list_open_questions(node: &Node, cluster: &Cluster) -> Vec<Question> {
    let (mut questions, findings) = (list_questions(node, cluster), cluster.port_findings.borrow());
    questions.retain(|Question { address, machine, host, port }| {
        let port = (port.number, port.is_udp());
        let known = || findings.iter().filter(|it| it.machine == *machine && it.port == port);
        !known().any(|it| it.host == *host)
            && (host != address || known().any(|it| it.answer == PortAnswer::Silent))
    });
    questions
}

/// Returns where to ask: at each peer, and at a shared address itself if a peer holds it.
fn list_questions(node: &Node, cluster: &Cluster) -> Vec<Question> {
    let (config, peers) = (node.config(), node.peers());
    let ports = own_vips(&config)
        .flat_map(|vip| ClientPort::list(&config, vip).into_iter().map(|port| (vip.address, port)));
    let (state, mut questions) = (cluster.consensus.state(), Vec::new());
    for (address, port) in ports.take(MAX_PORTS) {
        let machines = peers.iter().filter(|it| it.present_since.is_some());
        let find_host = |peer: &PeerView| match port.usage {
            // The nodes may talk to each other in another network.
            PortUse::Spread => Some(state.spread.table(address)?.server(&peer.id)?.address),
            _ => Some(peer.address.ip()),
        };
        let machines = machines.filter_map(|peer| Some((peer.id.clone(), find_host(peer)?)));
        // With `spread`, such a question wouldn't leave this machine.
        let is_asked = matches!(port.usage, PortUse::Balancer | PortUse::Followed);
        let holder = node.core().address(address).and_then(|it| it.holder.0.clone());
        let shared = holder.filter(|id| is_asked && *id != node.me).map(|id| (id, address));
        for (machine, host) in machines.chain(shared) {
            questions.push(Question { address, machine, host, port: port.clone() });
        }
    }
    questions
}

/// An error such as "no route" comes at once. The pauses give the peer time to show that it is there.
async fn ask_patiently(port: &ClientPort, host: IpAddr) -> Result<(), NoAnswer> {
    for _ in 1..ATTEMPTS {
        let next_attempt = now() + ANSWER_TIMEOUT;
        match port.ask(host, ANSWER_TIMEOUT).await {
            Err(e) if !e.is_refused => runtime::sleep_until(next_attempt).await,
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

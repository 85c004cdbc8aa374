//! The steps of `cordon --backend` and `uncordon --backend`. Each asks all nodes about the backend first.

use crate::Node;
use crate::context::cluster::{Cluster, REPORT_TIMEOUT};
use crate::error::{BackendError, CommandError};
use crate::inventory::Voters;
use kube_vip_cluster::requests::{PeerRequest, PeerResponse};
use kube_vip_common::backend_name::BackendName;
use kube_vip_common::text::{join_all, to_printable};
use kube_vip_holds::NodeId;
use kube_vip_status::cordons::MAX_CORDONS;
use kube_vip_status::cordons::survey::{
    BackendStep, BackendSurvey, Consent, Objection, Progress, Surveys,
};
use kube_vip_sys::runtime::{self, now};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a command waits until its order is on this node's disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a cordon waits for those of other nodes.
const TURN_TIMEOUT: Duration = Duration::from_secs(4);
/// After a collision, a node pauses this long for each node that ranks before it.
const TURN_PAUSE: Duration = Duration::from_millis(20);
/// How long a voter may take for a step of a node without a vote.
const RELAY_TIMEOUT: Duration = Duration::from_secs(9);

/// Does a step of a command that was typed on this node.
pub(crate) async fn run(
    node: &Node,
    name: &BackendName,
    step: BackendStep,
) -> Result<Progress, CommandError> {
    // In Kubernetes, a node may have no connections at all, or only to the voters.
    let mut progress = match node.cluster() {
        Some(cluster) if cluster.consensus.is_permanent_learner() => {
            relay_to_voter(cluster, name, step).await?
        }
        None if node.inventory().voters != Voters::OnlyThisNode => {
            return Err(CommandError::NoCluster);
        }
        _ => do_step(node, &node.me, name, step).await?,
    };

    // Parts of the text come from other machines.
    progress.text = to_printable(&progress.text);
    Ok(progress)
}

async fn relay_to_voter(
    cluster: &Cluster,
    name: &BackendName,
    step: BackendStep,
) -> Result<Progress, BackendError> {
    let voters = cluster.consensus.members().voters();
    let no_answer = || BackendError::NoVoter(join_all(&voters));
    let mut peers = cluster.network.peers().into_iter();
    let voter = peers.find(|peer| peer.is_present && voters.contains(&peer.id));

    let request = PeerRequest::BackendStep { name: name.clone(), step };
    match cluster.network.ask(&voter.ok_or_else(no_answer)?.id, request, RELAY_TIMEOUT).await {
        Ok(PeerResponse::BackendProgress(progress)) => Ok(progress),
        Ok(PeerResponse::Refused(why)) => Err(BackendError::Relayed(to_printable(&why))),
        _ => Err(no_answer()),
    }
}

/// Does a step of a command that was typed on `origin`.
pub(crate) async fn do_step(
    node: &Node,
    origin: &NodeId,
    name: &BackendName,
    step: BackendStep,
) -> Result<Progress, CommandError> {
    let survey = || survey_all_nodes(node, name, step == BackendStep::Close, &[]);
    let drain_timeout = node.config().drain_timeout;

    let progress = match step {
        BackendStep::Cordon(consent) => cordon_in_turn(node, origin, name, consent).await?,
        BackendStep::Uncordon => uncordon(node, origin, &survey().await?)?,
        BackendStep::WatchDrain => {
            return Ok(check_cordon(node, survey().await?)?.describe_drain(drain_timeout));
        }
        BackendStep::Close => return Ok(check_cordon(node, survey().await?)?.describe_closing()),
        BackendStep::WatchReturn => {
            return Ok(check_no_cordon(survey().await?)?.describe_return(drain_timeout));
        }
    };

    // A single node has no other copy of the order. If its disk hangs, `status` says so.
    let _ = runtime::timeout(SAVE_TIMEOUT, node.state_writer.flush()).await;
    Ok(progress)
}

fn check_cordon(node: &Node, surveys: Surveys) -> Result<Surveys, BackendError> {
    if !node.cordons.get().backends().contains(&surveys.backend) {
        return Err(BackendError::Lifted(surveys.backend));
    }
    Ok(surveys)
}

fn check_no_cordon(surveys: Surveys) -> Result<Surveys, BackendError> {
    match surveys.find_cordon() {
        Some(cordon) => Err(BackendError::StillCordoned(surveys.backend, cordon)),
        None => Ok(surveys),
    }
}

/// Two cordons at once must not both count on the other's backend. So a node takes its own lock before
/// it asks the others, and only goes on if none of them holds theirs.
async fn cordon_in_turn(
    node: &Node,
    origin: &NodeId,
    name: &BackendName,
    consent: Consent,
) -> Result<Progress, CommandError> {
    let deadline = now() + TURN_TIMEOUT;
    let mut silent = Vec::new();
    loop {
        let lock = node.cordons.lock.lock().await;
        let surveys = survey_all_nodes(node, name, false, &silent).await?;
        if !surveys.by_node.values().any(|survey| survey.is_cordoning) {
            return Ok(cordon(node, origin, &surveys, consent)?);
        }

        drop(lock);
        if now() >= deadline {
            return Err(CommandError::Busy);
        }
        let rank = surveys.by_node.keys().filter(|id| **id <= node.me).count();
        runtime::sleep(TURN_PAUSE * rank as u32).await;
        // Waiting for them again would make the next collision certain.
        silent = surveys.silent;
    }
}

/// Answers another node's survey.
pub(crate) async fn answer_survey(node: &Node, name: BackendName, close: bool) -> BackendSurvey {
    // If the lock is free now, the forwarder gets this node's last cordon before the question.
    let is_cordoning = node.cordons.lock.try_lock().is_none();
    BackendSurvey { is_cordoning, ..node.parts.balancer.survey_backends(name, close).await }
}

/// Asks all nodes at once, except the `silent` ones. Each has got this node's orders before, over the same connection.
async fn survey_all_nodes(
    node: &Node,
    name: &BackendName,
    close: bool,
    silent: &[NodeId],
) -> Result<Surveys, CommandError> {
    let mut surveys =
        Surveys { backend: name.clone(), by_node: BTreeMap::new(), silent: Vec::new() };
    let mut queries = Vec::new();
    for peer in node.peers() {
        match node.cluster() {
            Some(cluster) if peer.is_present && !silent.contains(&peer.id) => {
                let request = PeerRequest::SurveyBackends { name: name.clone(), close };
                let response = cluster.network.ask(&peer.id, request, REPORT_TIMEOUT);
                queries.push((peer.id, runtime::spawn(response)));
            }
            _ => surveys.silent.push(peer.id),
        }
    }

    let own =
        runtime::timeout(REPORT_TIMEOUT, node.parts.balancer.survey_backends(name.clone(), close));
    let own = own.await.map_err(|_| CommandError::TimedOut(REPORT_TIMEOUT))?;
    surveys.by_node.insert(node.me.clone(), own);

    for (id, query) in queries {
        match query.await {
            Ok(Ok(PeerResponse::BackendSurvey(survey))) => {
                drop(surveys.by_node.insert(id, *survey))
            }
            _ => surveys.silent.push(id),
        }
    }
    Ok(surveys)
}

fn cordon(
    node: &Node,
    origin: &NodeId,
    surveys: &Surveys,
    consent: Consent,
) -> Result<Progress, BackendError> {
    let name = surveys.backend.clone();
    let peer_facts = node.core().peer_facts.clone();
    let outdated = peer_facts.iter().filter(|(_, facts)| !facts.knows_backend_cordons);
    let outdated: Vec<_> = outdated.map(|(id, _)| id).collect();
    if !outdated.is_empty() {
        return Err(BackendError::OldBuild(join_all(outdated)));
    }
    if !surveys.is_known() {
        return Err(explain_unknown(surveys));
    }

    match surveys.find_objection(consent) {
        Some(Objection::LastBackend(balancers)) => return Err(BackendError::Last(name, balancers)),
        Some(Objection::CutsConnections(balancers)) => {
            return Err(BackendError::WouldCut(name, balancers));
        }
        None => {}
    }

    let in_force = node.cordons.get().backends();
    if in_force.len() >= MAX_CORDONS && !in_force.contains(&name) {
        return Err(BackendError::TooMany);
    }

    node.cordons.order(node, origin, name, true);
    Ok(surveys.describe_cordon())
}

fn uncordon(node: &Node, origin: &NodeId, surveys: &Surveys) -> Result<Progress, BackendError> {
    let name = &surveys.backend;
    let mut lifted = surveys.list_cordons_to_lift(node.cordons.get().backends());
    let text = if !lifted.is_empty() {
        format!("{} is no longer cordoned", join_all(&lifted))
    } else if surveys.is_known() {
        // A silent node may know of a cordon.
        lifted.push(name.clone());
        format!("{name} has no cordon of its own")
    } else {
        return Err(explain_unknown(surveys));
    };

    for backend in lifted {
        node.cordons.order(node, origin, backend, false);
    }
    Ok(Progress::done(text))
}

fn explain_unknown(surveys: &Surveys) -> BackendError {
    let name = surveys.backend.clone();
    if surveys.silent.is_empty() {
        return BackendError::Unknown(name);
    }
    BackendError::UnknownHere(name, join_all(&surveys.silent))
}

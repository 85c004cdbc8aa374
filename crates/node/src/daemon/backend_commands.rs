//! The steps of `cordon --backend` and `uncordon --backend`. Each asks all nodes about the backend first.

use crate::Node;
use crate::context::cluster::REPORT_TIMEOUT;
use crate::daemon::Daemon;
use crate::error::{BackendError, CommandError};
use crate::inventory::Voters;
use kube_vip_cluster::requests::{PeerRequest, PeerResponse};
use kube_vip_common::backend_name::BackendName;
use kube_vip_common::text::{join_all, to_printable};
use kube_vip_control::protocol::BackendStep;
use kube_vip_status::cordons::MAX_CORDONS;
use kube_vip_status::cordons::survey::{Consent, Objection, Progress, Surveys};
use kube_vip_sys::runtime;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a command waits until its order is on this node's disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);

impl Daemon {
    pub(super) async fn do_backend_step(
        &self,
        name: &BackendName,
        step: BackendStep,
    ) -> Result<Progress, CommandError> {
        let node = &self.node;
        if self.stopping.get() {
            return Err(CommandError::Stopping(node.me.clone()));
        }
        check_that_all_nodes_can_be_asked(node)?;

        // Two cordons at once must not both count on the other's backend.
        let is_order = matches!(step, BackendStep::Cordon(_) | BackendStep::Uncordon);
        let _lock = if is_order { Some(self.cordon_lock.lock().await) } else { None };
        let surveys = survey_all_nodes(node, name, step == BackendStep::Close).await?;

        let drain_timeout = self.config().drain_timeout;
        let is_cordoned = node.cordons.get().backends().contains(name);
        let mut progress = match step {
            BackendStep::Cordon(consent) => cordon(node, &surveys, consent)?,
            BackendStep::WatchDrain | BackendStep::Close if !is_cordoned => {
                return Err(BackendError::Lifted(name.clone()).into());
            }
            BackendStep::WatchDrain => surveys.describe_drain(drain_timeout),
            BackendStep::Close => surveys.describe_closing(),
            BackendStep::Uncordon => uncordon(node, &surveys)?,
            BackendStep::WatchReturn => match surveys.find_cordon() {
                Some(cordon) => {
                    return Err(BackendError::StillCordoned(name.clone(), cordon).into());
                }
                None => surveys.describe_return(drain_timeout),
            },
        };

        if is_order {
            // A single node has no other copy. If its disk hangs, `status` says so.
            let _ = runtime::timeout(SAVE_TIMEOUT, node.state_writer.flush()).await;
        }

        // Parts of the text come from other machines.
        progress.text = to_printable(&progress.text);
        Ok(progress)
    }
}

/// In Kubernetes, a node may have no connections at all, or only to the voters.
fn check_that_all_nodes_can_be_asked(node: &Node) -> Result<(), CommandError> {
    match node.cluster() {
        Some(cluster) if cluster.consensus.is_permanent_learner() => {
            Err(BackendError::NoVote(join_all(cluster.consensus.members().voters())).into())
        }
        None if node.inventory().voters != Voters::OnlyThisNode => Err(CommandError::NoCluster),
        _ => Ok(()),
    }
}

/// Asks all nodes at once. Each has got this node's orders before, over the same connection.
async fn survey_all_nodes(
    node: &Node,
    name: &BackendName,
    close: bool,
) -> Result<Surveys, CommandError> {
    let mut surveys =
        Surveys { backend: name.clone(), by_node: BTreeMap::new(), silent: Vec::new() };
    let mut queries = Vec::new();
    for peer in node.peers() {
        match node.cluster() {
            Some(cluster) if peer.is_present => {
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

fn cordon(node: &Node, surveys: &Surveys, consent: Consent) -> Result<Progress, BackendError> {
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

    node.cordons.order(node, name, true);
    Ok(surveys.describe_cordon())
}

fn uncordon(node: &Node, surveys: &Surveys) -> Result<Progress, BackendError> {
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
        node.cordons.order(node, backend, false);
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

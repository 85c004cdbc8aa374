//! A thread that keeps this node registered, and reports which nodes there are.

use super::go_program::{LEASE_NAMES, LeaseObserver, LeaseState, closed_record};
use super::node_list::{FoundNode, FoundNodes, NODE_PREFIX, SecretChange, SecretWriter};
use super::saved::StateOwner;
use crate::api::access::{ApiAccessSource, decode_base64};
use crate::api::client::ApiClient;
use crate::api::error::ApiError;
use crate::api::http::ApiRequest;
use crate::api::objects::ObjectMeta;
use crate::api::thread_channel::{self, ThreadInbox, ThreadOutbox};
use crate::api::watch::{CollectionWatch, ObjectEvent};
use crate::lease::thread::{LeaseObject, lease_json};
use kube_vip_common::secret::{self, ClusterSecret};
use kube_vip_sys::clock::Instant;
use kube_vip_sys::runtime::{self, Notify, now};
use serde::Deserialize;
use smol::future::FutureExt;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

const SECRETS_PATH: &str = "/api/v1/namespaces/kube-system/secrets";
const SECRET_NAME: &str = "kube-vip";
/// The nodes of the control plane.
const CONTROL_PLANE_PATH: &str =
    "/api/v1/nodes?labelSelector=node-role.kubernetes.io/control-plane";
/// How long to wait for the response to a request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node that restarts waits for an API server before it may hold addresses.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to check if the Go program kube-vip has its Lease, before and after the nodes have closed it.
const LEASE_CHECK_INTERVALS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(60)];
const LEASES_PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
/// How often to look if a node was deleted in Kubernetes.
const DELETED_NODE_SEARCH_INTERVAL: Duration = Duration::from_secs(60);
/// Nodes that start together write at different moments, so that fewer writes are in vain.
const WRITE_JITTER: Duration = Duration::from_millis(100);

#[derive(Clone, Debug)]
pub struct NodesThreadSettings {
    pub source: ApiAccessSource,
    /// The addresses that kube-vip moves. No API server is asked there.
    pub floating: Vec<IpAddr>,
    pub me: String,
    /// Where this node listens for the others.
    pub address: SocketAddr,
    /// This node serves Services. Otherwise the Go program may keep them.
    pub has_services: bool,
    /// Contains what this node found before it was restarted.
    pub state_dir: PathBuf,
    /// True as soon as this node has the cluster's log.
    pub has_log: Arc<AtomicBool>,
}

/// A message from the thread.
#[derive(Debug)]
pub enum NodesEvent {
    /// All nodes, including this one.
    Found(FoundNodes),
    /// This node's log belongs to an earlier cluster, so it has to stop. The text is for the user.
    OtherCluster(String),
    /// True if the Go program kube-vip may hold the addresses.
    GoProgram(bool),
    /// Why this node can't register or find others now.
    Problem(Option<String>),
}

/// The Secret, as this node sees it.
#[derive(Default)]
struct SeenSecret {
    /// `None`: it hasn't been read yet. `Some(None)`: it doesn't exist.
    content: RefCell<Option<Option<(FoundNodes, String)>>>,
    changed: Notify,
    /// What the daemon knows.
    problem: RefCell<Option<String>>,
}

impl SeenSecret {
    fn report_problem(&self, out: &ThreadOutbox<NodesEvent>, problem: Option<String>) {
        if *self.problem.borrow() != problem {
            out.push(NodesEvent::Problem(problem.clone()));
            self.problem.replace(problem);
        }
    }
}

#[derive(Deserialize)]
struct SecretObject {
    #[serde(default)]
    metadata: ObjectMeta,
    /// Base64.
    data: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
struct NodeObjects {
    items: Option<Vec<NodeObject>>,
}

#[derive(Deserialize)]
struct NodeObject {
    metadata: ObjectMeta,
}

/// Starts the thread. It ends when the inbox is dropped.
///
/// # Errors
/// The thread can't be started.
pub fn start_nodes_thread(settings: NodesThreadSettings) -> io::Result<ThreadInbox<NodesEvent>> {
    let new_secret = ClusterSecret::new(secret::random_bytes()?);
    thread_channel::start_thread("nodes", async move |out| {
        let seen = Rc::new(SeenSecret::default());
        runtime::spawn(watch_secret(settings.clone(), seen.clone(), out.clone()));
        runtime::spawn(write_secret(settings, new_secret, seen, out));
    })
}

async fn watch_secret(
    settings: NodesThreadSettings,
    seen: Rc<SeenSecret>,
    out: Rc<ThreadOutbox<NodesEvent>>,
) {
    let path = format!("{SECRETS_PATH}?fieldSelector=metadata.name%3D{SECRET_NAME}");
    let client = ApiClient::new(settings.source, &settings.floating);
    let mut watch = CollectionWatch::new(client, &path);
    loop {
        let ended = watch.read_events(|event: ObjectEvent<SecretObject>| {
            let object = match event {
                ObjectEvent::Listed(all) => all.into_iter().next(),
                ObjectEvent::Changed(object) => Some(object),
                ObjectEvent::Deleted(_) => None,
            };
            seen.content.replace(Some(object.map(SecretObject::into_nodes)));
            seen.changed.notify();
            seen.report_problem(&out, None);
        });
        if let Err(error) = ended.await {
            error.log_error(&format!("read the list of nodes in the Secret {SECRET_NAME}"));
            seen.report_problem(&out, Some(error.to_string()));
            let pause = error.retry_after.max(RETRY_INTERVAL);
            runtime::sleep(pause + runtime::random_jitter(RETRY_INTERVAL)).await;
        }
    }
}

/// Registers this node, and founds the cluster if necessary. Reports each new list of nodes.
async fn write_secret(
    settings: NodesThreadSettings,
    new_secret: ClusterSecret,
    seen: Rc<SeenSecret>,
    out: Rc<ThreadOutbox<NodesEvent>>,
) {
    let last = FoundNodes::read(&settings.state_dir);
    let owner = StateOwner { state_dir: settings.state_dir, source: settings.source.clone() };
    // The node holds nothing before the first check of the Lease.
    if last.is_complete() {
        let _ = runtime::timeout(FIRST_CHECK_TIMEOUT, seen.changed.wait()).await;
        while seen.content.borrow().is_none() && owner.has_other_authority() {
            seen.changed.wait().await;
        }
    }
    let mut is_first = true;
    let mut check_cluster = |last: &FoundNodes| {
        let content = seen.content.borrow();
        let Some(content) = content.as_ref() else { return Ok(()) };
        let found = content.as_ref().map(|(found, _)| found).filter(|found| found.is_complete());
        let is_first = found.is_some() && std::mem::take(&mut is_first);
        if !found.is_some_and(|found| found.shares_secret(last))
            && last.is_complete()
            // While this node runs, an administrator may delete the Secret or replace the secret in it.
            && (is_first || owner.has_other_authority())
        {
            return Err(NodesEvent::OtherCluster(owner.reject()));
        }
        owner.confirm();
        Ok(())
    };
    if let Err(event) = check_cluster(&last) {
        return out.push(event);
    }
    let mut client = ApiClient::new(settings.source, &settings.floating);
    let observer = settings.has_services.then(LeaseObserver::default);
    let mut leases = LeaseChecks { observer, ..LeaseChecks::default() };
    // Without an API server, nobody can have a Lease for long.
    leases.check(&mut client, &out, FIRST_CHECK_TIMEOUT).await;
    let is_preferred = is_preferred_voter(&mut client, &settings.me).await;
    let own = FoundNode { address: settings.address, is_preferred, is_member: false };
    let mut writer = SecretWriter { me: settings.me, own, last, new_secret };
    let mut seen_since = None;
    let (mut last_search, mut suspect) = (now(), None);
    loop {
        leases.check(&mut client, &out, RESPONSE_TIMEOUT).await;
        let content = seen.content.borrow().clone();
        let Some(content) = content else {
            seen.changed.wait().or(runtime::sleep(RETRY_INTERVAL)).await;
            continue;
        };
        let (found, version) = content.unzip();
        if let Err(event) = check_cluster(&writer.last) {
            return out.push(event);
        }
        let entry = found.as_ref().and_then(|found| found.nodes.get(&writer.me));
        writer.own.is_member |=
            settings.has_log.load(Relaxed) || entry.is_some_and(|entry| entry.is_member);
        if let Some(found) = found.as_ref().filter(|found| found.is_complete())
            && writer.last != *found
            && entry.is_some()
        {
            writer.last = found.clone();
            out.push(NodesEvent::Found(found.clone()));
        }
        if now() >= last_search + DELETED_NODE_SEARCH_INTERVAL
            && let Some(found) = &found
        {
            last_search = now();
            suspect = remove_deleted_node(&mut client, found, &writer.me, suspect).await;
        }
        let waited = now() - *seen_since.get_or_insert_with(now);
        let waited = if leases.is_closed { waited } else { Duration::ZERO };
        let pause = match writer.next_change(found.as_ref(), waited) {
            Err(pause) => pause,
            Ok(change) => {
                runtime::sleep(runtime::random_jitter(WRITE_JITTER)).await;
                match send_change(&mut client, &change, version.as_deref()).await {
                    Ok(()) => RESPONSE_TIMEOUT, // the watch shows the result earlier
                    Err(error) => {
                        error.log_error(&format!("write to the Secret {SECRET_NAME}"));
                        seen.report_problem(&out, Some(error.to_string()));
                        error.retry_after.max(RETRY_INTERVAL)
                    }
                }
            }
        };
        let interval = if writer.own.is_member { leases.interval() } else { RETRY_INTERVAL };
        seen.changed.wait().or(runtime::sleep(pause.min(interval))).await;
    }
}

/// Looks for one of the nodes in Kubernetes, a random one each time. If it was missing twice, removes
/// its entry. Returns a node that was missing for the first time.
///
/// Does nothing if Kubernetes doesn't know this node either: then their names differ there.
async fn remove_deleted_node(
    client: &mut ApiClient,
    found: &FoundNodes,
    me: &str,
    suspect: Option<String>,
) -> Option<String> {
    let others: Vec<&String> = found.nodes.keys().filter(|id| *id != me).collect();
    let random = runtime::random_u64() as usize % others.len().max(1);
    let id = suspect.clone().or_else(|| others.get(random).map(|id| id.to_string()))?;
    if !is_missing(client, &id).await || is_missing(client, me).await {
        return None;
    }
    if suspect.is_none() {
        return Some(id);
    }
    let data = [(format!("{NODE_PREFIX}{id}"), None)].into();
    let change = SecretChange::Write { data, is_exclusive: false };
    if let Err(error) = send_change(client, &change, None).await {
        error.log_error(&format!("remove {id}, which was deleted in Kubernetes"));
    }
    None
}

/// Returns true if Kubernetes certainly has no node of this name.
async fn is_missing(client: &mut ApiClient, id: &str) -> bool {
    let path = format!("/api/v1/nodes?fieldSelector=metadata.name%3D{id}");
    let response = client.send_request(&ApiRequest::get(path), RESPONSE_TIMEOUT).await;
    let nodes = response
        .ok()
        .filter(|response| response.is_success())
        .and_then(|response| serde_json::from_slice::<NodeObjects>(&response.body).ok());
    nodes.is_some_and(|nodes| nodes.items.unwrap_or_default().is_empty())
}

/// Regular checks of the Lease with which the Go program kube-vip has the addresses of Services.
#[derive(Default)]
struct LeaseChecks {
    observer: Option<LeaseObserver>,
    last_check: Option<Instant>,
    /// The last result that was reported.
    reported: Option<bool>,
    /// That program can't take it any more.
    is_closed: bool,
}

impl LeaseChecks {
    fn interval(&self) -> Duration {
        LEASE_CHECK_INTERVALS[usize::from(self.is_closed)]
    }

    /// Reads the Lease if that is due, and closes an abandoned one. Reports if the result is new.
    async fn check(
        &mut self,
        client: &mut ApiClient,
        out: &ThreadOutbox<NodesEvent>,
        limit: Duration,
    ) {
        if self.last_check.is_some_and(|last| now() < last + self.interval()) {
            return;
        }
        self.last_check = Some(now());
        let [_, name] = LEASE_NAMES;
        let state = match &mut self.observer {
            Some(observer) => check_lease(client, name, observer, limit).await,
            None => Ok(LeaseState::Closed),
        };
        let state = state.inspect_err(|e| e.log_error(&format!("check the Lease {name}"))).ok();
        if state.is_none() && self.reported.is_some() {
            return; // no answer is no news
        }
        self.is_closed = state == Some(LeaseState::Closed);
        let is_taken = state == Some(LeaseState::Taken);
        if self.reported.replace(is_taken) != Some(is_taken) {
            out.push(NodesEvent::GoProgram(is_taken));
        }
    }
}

async fn check_lease(
    client: &mut ApiClient,
    name: &str,
    observer: &mut LeaseObserver,
    limit: Duration,
) -> Result<LeaseState, ApiError> {
    let path = format!("{LEASES_PATH}/{name}");
    let response = client.send_request(&ApiRequest::get(&*path), limit).await?;
    if !response.is_success() && response.status != 404 {
        return Err(ApiError::from_response(&response));
    }
    let lease = serde_json::from_slice::<LeaseObject>(&response.body).ok();
    let found = lease.filter(|_| response.is_success()).and_then(LeaseObject::into_record);
    let version = found.as_ref().map(|(version, _)| *version);
    let state = observer.observe(now(), found);
    if state != LeaseState::Abandoned {
        return Ok(state);
    }
    let json = lease_json("kube-system", name, version, &closed_record());
    let request = match version {
        Some(_) => ApiRequest::with_body("PUT", path, json),
        None => ApiRequest::with_body("POST", LEASES_PATH, json),
    };
    let response = client.send_request(&request, RESPONSE_TIMEOUT).await?;
    match response.status {
        200 | 201 => Ok(LeaseState::Closed),
        409 => Ok(LeaseState::Abandoned), // another node may have closed it: the next check shows it
        _ => Err(ApiError::from_response(&response)),
    }
}

/// Returns true if this node should vote: it belongs to the control plane, or Kubernetes shows no such
/// nodes. The latter is the case while `kubeadm init` runs. Waits until an API server answers.
async fn is_preferred_voter(client: &mut ApiClient, me: &str) -> bool {
    let request = ApiRequest::get(CONTROL_PLANE_PATH);
    loop {
        let error = match client.send_request(&request, RESPONSE_TIMEOUT).await {
            Ok(response) if response.is_success() => {
                let nodes = serde_json::from_slice::<NodeObjects>(&response.body);
                let nodes = nodes.ok().and_then(|nodes| nodes.items).unwrap_or_default();
                return nodes.is_empty() || nodes.iter().any(|node| node.metadata.name == me);
            }
            Ok(response) => ApiError::from_response(&response),
            Err(error) => error,
        };
        error.log_error("find out whether this node belongs to the control plane");
        if error.is_refusal {
            return false;
        }
        runtime::sleep(error.retry_after.max(RETRY_INTERVAL)).await;
    }
}

async fn send_change(
    client: &mut ApiClient,
    change: &SecretChange,
    version: Option<&str>,
) -> Result<(), ApiError> {
    let path = format!("{SECRETS_PATH}/{SECRET_NAME}");
    let request = match change {
        // This form of creating needs only the right to create an object of this name.
        SecretChange::Create => {
            let body = format!(
                r#"{{"apiVersion": "v1", "kind": "Secret", "metadata": {{"name": "{SECRET_NAME}"}}}}"#
            );
            ApiRequest::with_body("APPLY", format!("{path}?fieldManager=kube-vip"), body)
        }
        SecretChange::Write { data, is_exclusive } => {
            let (new, removed): (BTreeMap<_, _>, BTreeMap<_, _>) =
                data.iter().partition(|(_, text)| text.is_some());
            let version = version.filter(|_| *is_exclusive);
            let body = serde_json::json!({
                "metadata": {"resourceVersion": version},
                "data": removed,
                "stringData": new,
            });
            ApiRequest::with_body("PATCH", path, body.to_string())
        }
    };
    let response = client.send_request(&request, RESPONSE_TIMEOUT).await?;
    // After a conflict, the watch shows what somebody else has written.
    let is_ok = response.is_success() || response.status == 409;
    if is_ok { Ok(()) } else { Err(ApiError::from_response(&response)) }
}

impl SecretObject {
    /// Returns the valid part of the content, and the object's version.
    fn into_nodes(self) -> (FoundNodes, String) {
        let decode = |(key, text): (String, String)| {
            Some((key, String::from_utf8(decode_base64(&text)?).ok()?))
        };
        let data = self.data.into_iter().flatten().filter_map(decode).collect();
        (FoundNodes::parse(&data), self.metadata.resource_version)
    }
}

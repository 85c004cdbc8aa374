//! A thread that keeps this node registered, and reports which nodes there are.

use super::node_list::{FoundNode, FoundNodes, LogState};
use super::saved::StateOwner;
use super::writer::{Fresh, OwnLog, SecretWriter};
use crate::api::thread_channel::{self, ThreadInbox, ThreadLink};
use crate::api::{ApiClient, ApiError, ApiRequest, Collection, ObjectEvent, ObjectMeta};
use crate::lease::go_program::{LeaseObserver, LeaseState, closed_record};
use crate::lease::thread::send_lease_request;
use crate::lease::{LeaseRequest, LeaseResponse};
use crate::services::machines::{KubernetesNode, Machines};
use base64::prelude::{BASE64_STANDARD, Engine};
use kube_vip_common::secret::{self, ClusterSecret};
use kube_vip_config::LeaseName;
use kube_vip_sys::clock::Instant;
use kube_vip_sys::ipc::Queue;
use kube_vip_sys::runtime::{self, Notify, now};
use log::warn;
use serde::Deserialize;
use smol::future::FutureExt;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

/// Whoever may write a Secret can get the token of any account in its namespace, so this one has none.
const NAMESPACE: &str = "kube-vip-nodes";
const SECRET_NAME: &str = "kube-vip";
const SECRET: Collection =
    Collection { only: Some((NAMESPACE, SECRET_NAME)), ..Collection::core("Secret") };
/// The key in the Secret for [`NodesThreadSettings::installation`].
const INSTALLATION_KEY: &str = "installation";
/// How long to wait for the response to a request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node that restarts waits for an API server before it may hold addresses.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to check if the Go program kube-vip has its Lease, before and after the nodes have closed it.
const LEASE_CHECK_INTERVALS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(60)];
/// Nodes that start together write at different moments, so that fewer writes are in vain.
const WRITE_JITTER: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub struct NodesThreadSettings {
    pub client: ApiClient,
    pub me: String,
    /// The same on all nodes that belong together. A cluster has one Secret, and it is the first installation's.
    pub installation: String,
    /// Where this node listens for the others.
    pub address: SocketAddr,
    /// The Go program's Lease for Services. `None` if this node serves none, so that it may keep them.
    pub services_lease: Option<LeaseName>,
    /// Contains what this node found before it was restarted.
    pub state_dir: PathBuf,
}

/// A message to the thread.
#[derive(Debug)]
pub enum NodesInput {
    /// This node listens for the others. Until then, the thread only reads. Sent once.
    Register,
    Log(OwnLog),
    /// This node has stopped voting, and ends. The answer is [`NodesEvent::Left`].
    Leave,
}

/// A message from the thread.
#[derive(Debug)]
pub enum NodesEvent {
    /// The Secret has been read, and isn't another installation's.
    MayRegister,
    /// What the Secret says. It is in the state directory already.
    Found(FoundNodes),
    /// True if the Go program kube-vip may hold the VIPs.
    GoProgram(bool),
    /// Why this node can't register or find others now.
    Problem(Option<String>),
    /// The Secret says that this node has left, or no API server answers.
    Left,
}

/// The state of the thread.
struct Registry {
    settings: NodesThreadSettings,
    out: Queue<NodesEvent>,
    /// `None` until it has been read.
    secret: RefCell<Option<SeenSecret>>,
    /// `None` until they have been read. There are none if that is forbidden.
    machines: RefCell<Option<Machines>>,

    log: RefCell<OwnLog>,
    is_leaving: Cell<bool>,
    changed: Notify,
    /// For each [`Task`].
    problems: RefCell<[Option<String>; 2]>,
}

enum Task {
    Reading,
    Writing,
}

#[derive(Clone)]
struct SeenSecret {
    found: FoundNodes,
    /// `None`: it doesn't exist.
    version: Option<String>,
    /// When this version was first seen.
    since: Instant,
}

#[derive(Deserialize)]
struct NodeList {
    items: Vec<KubernetesNode>,
}

#[derive(Deserialize)]
struct SecretObject {
    #[serde(default)]
    metadata: ObjectMeta,
    /// Base64.
    data: Option<BTreeMap<String, String>>,
}

/// Starts the thread. It ends when the inbox is dropped.
///
/// # Errors
/// The thread can't be started.
pub fn start_nodes_thread(
    settings: NodesThreadSettings,
) -> io::Result<ThreadLink<NodesInput, NodesEvent>> {
    thread_channel::start_thread("nodes", move |out, inbox| {
        let registry = Rc::new(Registry {
            settings,
            out,
            secret: RefCell::default(),
            machines: RefCell::default(),
            log: RefCell::default(),
            is_leaving: Cell::new(false),
            changed: Notify::default(),
            problems: RefCell::default(),
        });
        runtime::spawn(registry.clone().watch_secret());
        runtime::spawn(registry.clone().watch_machines());
        runtime::spawn(registry.receive_inputs(inbox));
    })
}

impl Registry {
    fn report_problem(&self, task: Task, problem: Option<String>) {
        let mut problems = self.problems.borrow_mut();
        if std::mem::replace(&mut problems[task as usize], problem.clone()) != problem {
            self.out.push(NodesEvent::Problem(problems.iter().flatten().next().cloned()));
        }
    }

    async fn receive_inputs(self: Rc<Self>, inbox: ThreadInbox<NodesInput>) {
        loop {
            for input in inbox.receive().await {
                match input {
                    NodesInput::Register => {
                        runtime::spawn(self.clone().keep_registered());
                    }
                    NodesInput::Log(log) => *self.log.borrow_mut() = log,
                    NodesInput::Leave => self.is_leaving.set(true),
                }
            }
            self.changed.notify();
        }
    }

    async fn watch_secret(self: Rc<Self>) {
        let on_event = |event| {
            self.record_secret(match event {
                ObjectEvent::Listed(all) => all.into_iter().next(),
                ObjectEvent::Changed(object) => Some(object),
                ObjectEvent::Deleted(_) => None,
            });
        };
        let on_error = |error: &ApiError| {
            error.log_error(&format!("read the list of nodes in the Secret {SECRET_NAME}"));
            self.report_problem(Task::Reading, Some(error.to_string()));
        };
        self.settings.client.clone().watch(SECRET, on_event, on_error).await;
    }

    fn record_secret(&self, object: Option<SecretObject>) {
        if let Some(other) = object.as_ref().and_then(SecretObject::installation)
            && other != self.settings.installation
        {
            return self.leave_secret_to(&other);
        }
        self.report_problem(Task::Reading, None);

        let (found, version) = object.map(SecretObject::into_nodes).unzip();
        let mut secret = self.secret.borrow_mut();
        if secret.is_none() {
            self.out.push(NodesEvent::MayRegister);
        }
        if secret.as_ref().is_none_or(|old| old.version != version) {
            *secret = Some(SeenSecret { found: found.unwrap_or_default(), version, since: now() });
        }
        self.changed.notify();
    }

    fn leave_secret_to(&self, other: &str) {
        self.secret.take();

        let problem = format!(
            "the list of nodes belongs to the installation with the Leases {other:?}. Give this one `election: lease`, and its own `servicesLeaseName` and `loadBalancerClass`. If the other one is gone, run `kubectl -n {NAMESPACE} delete secret {SECRET_NAME}`"
        );
        if self.problems.borrow()[Task::Reading as usize].as_ref() != Some(&problem) {
            warn!("{problem}");
        }
        self.report_problem(Task::Reading, Some(problem));
    }

    async fn watch_machines(self: Rc<Self>) {
        let on_event = |event| {
            self.machines.borrow_mut().get_or_insert_default().handle_event(event);
            self.changed.notify();
        };
        let on_error = |error: &ApiError| {
            error.log_error("see which Nodes there are");
            if error.is_refusal() {
                self.machines.borrow_mut().get_or_insert_default();
            }
        };
        self.settings.client.clone().watch(Collection::core("Node"), on_event, on_error).await;
    }

    /// Returns the nodes whose Nodes are deleted or out of service.
    async fn find_deleted(
        &self,
        machines: &Machines,
        found: &FoundNodes,
    ) -> Result<BTreeSet<String>, ApiError> {
        let mut deleted = BTreeSet::new();
        for (id, FoundNode { node_name, .. }) in &found.nodes {
            let Some(name) = node_name.as_ref().filter(|name| !machines.is_in_service(name)) else {
                continue;
            };
            // The watch may be late, and may lack a Node that is new.
            let request =
                ApiRequest::get(format!("/api/v1/nodes?fieldSelector=metadata.name%3D{name}"));
            let response =
                self.settings.client.clone().send_request(&request, RESPONSE_TIMEOUT).await?;
            let list: NodeList = serde_json::from_slice(&response.body)
                .map_err(|_| ApiError::from_response(&response))?;
            let mut current = Machines::default();
            current.handle_event(ObjectEvent::Listed(list.items));
            deleted.extend((!current.is_in_service(name)).then(|| id.clone()));
        }
        Ok(deleted)
    }

    /// Reports each new content of the Secret, and makes the changes that are up to this node.
    async fn keep_registered(self: Rc<Self>) {
        let NodesThreadSettings { me, address, state_dir, client, .. } = self.settings.clone();
        let mut writer = SecretWriter {
            me,
            own: FoundNode {
                address,
                node_name: None,
                is_preferred: false,
                log: LogState::Never,
                has_left: false,
            },
            log: OwnLog::default(),
            deleted: BTreeSet::new(),
            was_registered: false,
            last: FoundNodes::read(&state_dir),
        };
        let owner = StateOwner { state_dir, source: client.source };
        // The node holds nothing before the first check of the Lease.
        let patience = now() + FIRST_CHECK_TIMEOUT;
        while writer.last.is_complete()
            && self.secret.borrow().is_none()
            && (now() < patience || owner.has_other_authority())
        {
            self.changed.wait().or(runtime::sleep(FIRST_CHECK_TIMEOUT)).await;
        }
        let mut leases =
            LeaseChecks { name: self.settings.services_lease.clone(), ..LeaseChecks::default() };
        let (mut client, mut limit) = (self.settings.client.clone(), FIRST_CHECK_TIMEOUT);
        while !self.is_leaving.get() {
            self.report_found(&mut writer, &owner);
            // Without an API server, nobody can have a Lease for long.
            leases.check(&mut client, &self.out, limit).await;
            limit = RESPONSE_TIMEOUT;
            let pause = match self.write_next(&mut client, &mut writer, leases.is_closed).await {
                Ok(pause) => pause,
                Err(error) => {
                    error.log_error(&format!("write to the Secret {SECRET_NAME}"));
                    self.report_problem(Task::Writing, Some(error.to_string()));
                    rest_after(&error).await;
                    Duration::ZERO
                }
            };
            self.changed.wait().or(runtime::sleep(pause.min(leases.interval()))).await;
        }
        if let Err(error) = self.leave(&mut client, writer).await {
            error.log_error("tell the other nodes that this one leaves");
        }
        self.out.push(NodesEvent::Left);
    }

    /// The last content stays in use while the Secret is incomplete, unless it is another cluster's.
    fn report_found(&self, writer: &mut SecretWriter, owner: &StateOwner) {
        let Some(SeenSecret { found, .. }) = self.secret.borrow().clone() else { return };
        let found = match found.is_complete() {
            true => found,
            false if owner.has_other_authority() => FoundNodes::default(),
            false => writer.last.clone(),
        };
        if found != writer.last {
            if let Err(why) = found.save(&owner.state_dir) {
                warn!("{why}. This node can't restart while no API server answers");
            }
            writer.last = found.clone();
            self.out.push(NodesEvent::Found(found));
        } else if found.is_complete() && !FoundNodes::is_saved(&owner.state_dir) {
            let _ = found.save(&owner.state_dir); // the daemon reports a missing directory
        }
        owner.confirm();
    }

    /// Makes the change that is due. Returns how long to wait if nothing else happens.
    async fn write_next(
        &self,
        client: &mut ApiClient,
        writer: &mut SecretWriter,
        may_bootstrap: bool,
    ) -> Result<Duration, ApiError> {
        runtime::sleep(runtime::random_jitter(WRITE_JITTER)).await;
        let (Some(seen), Some(machines), Ok(secret)) =
            (self.secret.borrow().clone(), self.machines.borrow().clone(), secret::random_bytes())
        else {
            return Ok(RETRY_INTERVAL);
        };
        let obstacle = update_own_entry(writer, &machines, &seen.found);
        writer.deleted = self.find_deleted(&machines, &seen.found).await?;
        writer.deleted.extend(obstacle.as_ref().map(|_| writer.me.clone()));
        writer.log = self.log.borrow().clone();
        let unchanged = if may_bootstrap { now() - seen.since } else { Duration::ZERO };
        let fresh = Fresh { bootstrap: runtime::random_u64(), secret: ClusterSecret::new(secret) };
        let pause = match writer.next_content(&seen.found, unchanged, fresh) {
            // The watch shows the result earlier.
            Ok(new) => write_secret(client, &self.settings.installation, &seen, &new)
                .await
                .map(|_| RESPONSE_TIMEOUT)?,
            Err(pause) => pause,
        };
        if let Some(why) =
            obstacle.as_ref().filter(|_| obstacle != self.problems.borrow()[Task::Writing as usize])
        {
            warn!("this node has no vote and no addresses of Services: {why}");
        }
        self.report_problem(Task::Writing, obstacle);
        Ok(pause)
    }

    /// The disk has to know first: the next process must not vote while the Secret says that it has
    /// left. So nothing is written unless an API server answers, which that process needs then.
    async fn leave(
        &self,
        client: &mut ApiClient,
        mut writer: SecretWriter,
    ) -> Result<(), ApiError> {
        (writer.own.has_left, writer.log) = (true, self.log.borrow().clone());
        writer.deleted.clear();
        let request = ApiRequest::get(secret_path());
        loop {
            let response = client.send_request(&request, FIRST_CHECK_TIMEOUT).await?;
            let object = serde_json::from_slice::<SecretObject>(&response.body).ok();
            let object = object.filter(|_| response.is_success());
            let (found, version) =
                object.ok_or_else(|| ApiError::from_response(&response))?.into_nodes();
            let seen = SeenSecret { found, version: Some(version), since: now() };
            let unused = Fresh { bootstrap: 0, secret: ClusterSecret::new([0; 32]) };
            let Ok(new) = writer.next_content(&seen.found, Duration::ZERO, unused) else {
                return Ok(());
            };
            new.save(&self.settings.state_dir).map_err(ApiError::no_response)?;
            if write_secret(client, &self.settings.installation, &seen, &new).await? {
                return Ok(());
            }
            runtime::sleep(runtime::random_jitter(WRITE_JITTER)).await;
        }
    }
}

/// Finds this machine's Node. Returns why this node must not register.
fn update_own_entry(
    writer: &mut SecretWriter,
    machines: &Machines,
    found: &FoundNodes,
) -> Option<String> {
    let SecretWriter { me, own, was_registered, .. } = writer;
    let entry = found.nodes.get(me);
    let name = machines.find_name(me, &[own.address.ip()]).cloned();
    own.node_name = own.node_name.take().or(name).or_else(|| entry?.node_name.clone());
    own.is_preferred = machines.should_vote(own.node_name.as_deref());
    *was_registered |= entry.is_some();
    // In some clusters, no machine finds its Node. They work together nevertheless.
    let is_name_needed = !found.nodes.is_empty()
        && found
            .nodes
            .values()
            .all(|other| other.node_name.as_ref().is_some_and(|name| machines.is_in_service(name)));
    match &own.node_name {
        _ if entry.is_some() => None,
        Some(name) if !machines.is_in_service(name) => {
            Some(format!("the Node {name} was deleted or is out of service"))
        }
        None if is_name_needed => {
            Some(format!("there is no Node {me} yet. If it has another name, set NODE_NAME"))
        }
        _ => None,
    }
}

async fn rest_after(error: &ApiError) {
    let pause = error.retry_after.max(RETRY_INTERVAL);
    runtime::sleep(pause + runtime::random_jitter(RETRY_INTERVAL)).await;
}

/// Regular checks of the Lease with which the Go program kube-vip has the VIPs of Services.
#[derive(Default)]
struct LeaseChecks {
    name: Option<LeaseName>,
    observer: LeaseObserver,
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
    async fn check(&mut self, client: &mut ApiClient, out: &Queue<NodesEvent>, limit: Duration) {
        if self.last_check.is_some_and(|last| now() < last + self.interval()) {
            return;
        }
        self.last_check = Some(now());
        let state = match &self.name {
            Some(name) => check_lease(client, name, &mut self.observer, limit).await,
            None => Some(LeaseState::Closed),
        };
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

/// Returns `None` without a clear answer.
async fn check_lease(
    client: &mut ApiClient,
    name: &LeaseName,
    observer: &mut LeaseObserver,
    limit: Duration,
) -> Option<LeaseState> {
    let LeaseResponse::Found(found) =
        send_lease_request(client, name, &LeaseRequest::Get, limit).await
    else {
        return None;
    };
    let expected = found.as_ref().map(|(version, _)| version.clone());
    let state = observer.observe(now(), found);
    if state != LeaseState::Abandoned {
        return Some(state);
    }
    let close = LeaseRequest::Write { expected, record: closed_record() };
    match send_lease_request(client, name, &close, RESPONSE_TIMEOUT).await {
        LeaseResponse::Written(_) => Some(LeaseState::Closed),
        LeaseResponse::Conflict => Some(state), // another node may have closed it: the next check shows it
        _ => None,
    }
}

fn secret_path() -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/secrets/{SECRET_NAME}")
}

/// Replaces the content, or creates an empty Secret. Returns false if somebody else has written first.
async fn write_secret(
    client: &mut ApiClient,
    installation: &str,
    seen: &SeenSecret,
    new: &FoundNodes,
) -> Result<bool, ApiError> {
    let path = secret_path();
    let request = match &seen.version {
        // This form of creating needs only the right to create an object of this name.
        None => {
            // The manifests have created it. A static Pod has the right to do that itself.
            let body = format!(r#"{{"metadata": {{"name": "{NAMESPACE}"}}}}"#);
            client
                .send_request(
                    &ApiRequest::with_body("POST", "/api/v1/namespaces", body),
                    RESPONSE_TIMEOUT,
                )
                .await?;
            let body = format!(
                r#"{{"apiVersion": "v1", "kind": "Secret", "metadata": {{"name": "{SECRET_NAME}"}}}}"#
            );
            ApiRequest::with_body("APPLY", format!("{path}?fieldManager=kube-vip"), body)
        }
        Some(version) => {
            let (old, mut new) = (seen.found.to_data(), new.to_data());
            let removed = old.keys().filter(|key| !new.contains_key(*key));
            let removed: BTreeMap<&String, ()> = removed.map(|key| (key, ())).collect();
            new.retain(|key, text| old.get(key) != Some(text));
            new.insert(INSTALLATION_KEY.to_owned(), installation.to_owned());
            let body = serde_json::json!({
                "metadata": {"resourceVersion": version},
                "data": removed,
                "stringData": new,
            });
            ApiRequest::with_body("PATCH", path, body.to_string())
        }
    };
    let response = client.send_request(&request, RESPONSE_TIMEOUT).await?;
    match response.status {
        409 => Ok(false),
        _ if response.is_success() => Ok(true),
        _ => Err(ApiError::from_response(&response)),
    }
}

impl SecretObject {
    /// Returns the valid part of the content, and the object's version.
    fn installation(&self) -> Option<String> {
        let bytes = BASE64_STANDARD.decode(self.data.as_ref()?.get(INSTALLATION_KEY)?).ok()?;
        String::from_utf8(bytes).ok()
    }

    fn into_nodes(self) -> (FoundNodes, String) {
        let decode = |(key, text): (String, String)| {
            Some((key, String::from_utf8(BASE64_STANDARD.decode(text).ok()?).ok()?))
        };
        let data = self.data.into_iter().flatten().filter_map(decode).collect();
        (FoundNodes::parse(&data), self.metadata.resource_version)
    }
}

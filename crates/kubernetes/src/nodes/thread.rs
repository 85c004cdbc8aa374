//! A thread that keeps this node registered, and reports which nodes there are.

use super::node_list::{FoundNode, FoundNodes, LogState};
use super::saved::StateOwner;
use super::writer::{Fresh, NextWrite, OwnLog, SecretWriter};
use crate::api::thread_channel::{self, ThreadInbox, ThreadLink};
use crate::api::{ApiClient, ApiError, ApiRequest, Collection, ObjectEvent, ObjectMeta, status};
use crate::lease::go_program::{LeaseObserver, LeaseState, closed_record};
use crate::lease::thread::send_lease_request;
use crate::lease::{LeaseRequest, LeaseResponse};
use crate::services::machines::{KubernetesNode, Machines};
use base64::prelude::{BASE64_STANDARD, Engine};
use kube_vip_common::secret::ClusterSecret;
use kube_vip_config::LeaseName;
use kube_vip_sys::clock::Instant;
use kube_vip_sys::ipc::Queue;
use kube_vip_sys::runtime::{self, Notify, now};
use kube_vip_sys::state_writer::StateWriter;
use log::warn;
use serde::Deserialize;
use smol::future::FutureExt;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

/// The Secret has a namespace without accounts, because whoever may write a Secret can get the
/// token of any account in its namespace.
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
/// How long a node that restarts waits for an API server before it may hold VIPs.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to check if the Go program has its Lease.
const OPEN_LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check the Go program's Lease after the nodes have closed it.
const CLOSED_LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Nodes that start together write at different moments, so that fewer writes are in vain.
const WRITE_JITTER: Duration = Duration::from_millis(100);

/// The arguments of [`start_nodes_thread`].
#[derive(Clone)]
pub struct NodesThreadSettings {
    /// An unused client, which the thread clones for each of its tasks.
    pub client: ApiClient,
    /// This node's id.
    pub me: String,
    /// A text that all nodes of one installation share. A cluster has only one Secret, which
    /// belongs to the first installation.
    pub installation: String,
    /// Where this node listens for the others.
    pub address: SocketAddr,
    /// The Go program's Lease for Services. `None` if this node serves no Services, so that the Go
    /// program may keep them.
    pub services_lease: Option<LeaseName>,
    /// Contains what this node found before it was restarted.
    pub state_writer: StateWriter,
}

/// A message to the thread.
#[derive(Debug)]
pub enum NodesInput {
    /// This node listens for the others. Until then, the thread only reads. Sent once.
    Register,
    /// The new state of this node's Raft log.
    Log(OwnLog),
    /// The VIPs that other installations have on this machine now.
    OtherVips(BTreeSet<IpAddr>),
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
    /// `None` until the Secret has been read.
    secret: RefCell<Option<SeenSecret>>,
    /// `None` until the Nodes have been listed. Empty if that is forbidden.
    machines: RefCell<Option<Machines>>,

    log: RefCell<OwnLog>,
    other_vips: RefCell<BTreeSet<IpAddr>>,
    is_leaving: Cell<bool>,
    changed: Notify,
    problems: RefCell<Problems>,
}

/// Why the Secret can't be used at the moment.
#[derive(Default)]
struct Problems {
    reading: Option<String>,
    writing: Option<String>,
}

#[derive(PartialEq, Eq)]
enum WriteOutcome {
    Written,
    /// Somebody else has written first.
    Conflict,
}

enum Task {
    Reading,
    Writing,
}

#[derive(Clone)]
struct SeenSecret {
    found: FoundNodes,
    /// `None`: the Secret doesn't exist.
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
            other_vips: RefCell::default(),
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
    /// Sets or clears the problem of a task. After a change, reports the problem with reading the
    /// Secret if there is one, or else the problem with writing it.
    fn report_problem(&self, task: Task, problem: Option<String>) {
        let mut problems = self.problems.borrow_mut();
        let stored_problem = match task {
            Task::Reading => &mut problems.reading,
            Task::Writing => &mut problems.writing,
        };
        if *stored_problem == problem {
            return;
        }
        *stored_problem = problem;

        let first_problem = problems.reading.as_ref().or(problems.writing.as_ref());
        self.out.push(NodesEvent::Problem(first_problem.cloned()));
    }

    async fn receive_inputs(self: Rc<Self>, inbox: ThreadInbox<NodesInput>) {
        loop {
            for input in inbox.receive().await {
                match input {
                    NodesInput::Register => {
                        runtime::spawn(self.clone().keep_registered());
                    }
                    NodesInput::Log(log) => *self.log.borrow_mut() = log,
                    NodesInput::OtherVips(vips) => *self.other_vips.borrow_mut() = vips,
                    NodesInput::Leave => self.is_leaving.set(true),
                }
            }
            self.changed.notify();
        }
    }

    async fn watch_secret(self: Rc<Self>) {
        let client = self.settings.client.clone();
        client
            .watch(SECRET, |event| self.on_secret_event(event), |error| self.on_secret_error(error))
            .await;
    }

    fn on_secret_error(&self, error: &ApiError) {
        error.log_error(&format!("read the list of nodes in the Secret {SECRET_NAME}"));
        self.report_problem(Task::Reading, Some(error.to_string()));
    }

    /// Stores the newest content of the Secret, and wakes the task that keeps this node registered.
    /// A missing Secret counts as an empty one.
    fn on_secret_event(&self, event: ObjectEvent<SecretObject>) {
        let object = event.into_only_object();
        if let Some(other) = object.as_ref().and_then(SecretObject::installation)
            && other != self.settings.installation
        {
            self.leave_secret_to(&other);
            return;
        }
        self.report_problem(Task::Reading, None);

        let seen = match object {
            Some(object) => object.into_seen(),
            None => SeenSecret { found: FoundNodes::default(), version: None, since: now() },
        };

        let mut secret = self.secret.borrow_mut();
        // Nothing is stored yet, so this read is the first to show that the Secret can be used.
        if secret.is_none() {
            self.out.push(NodesEvent::MayRegister);
        }
        // Store the content only if its version is new. Storing the same version again would reset
        // `since`, which measures how long the Secret has been unchanged.
        if secret.as_ref().is_none_or(|old| old.version != seen.version) {
            *secret = Some(seen);
        }
        self.changed.notify();
    }

    /// Stops using the Secret, because it belongs to the installation `other`.
    fn leave_secret_to(&self, other: &str) {
        self.secret.take();

        let problem = format!(
            "the list of nodes belongs to the installation with the Leases {other:?}. Give this one `election: lease`, and its own `servicesLeaseName` and `loadBalancerClass`. If the other one is gone, run `kubectl -n {NAMESPACE} delete secret {SECRET_NAME}`"
        );
        if self.problems.borrow().reading.as_ref() != Some(&problem) {
            warn!("{problem}");
        }
        self.report_problem(Task::Reading, Some(problem));
    }

    async fn watch_machines(self: Rc<Self>) {
        let client = self.settings.client.clone();
        let nodes = Collection::core("Node");
        client
            .watch(nodes, |event| self.on_node_event(event), |error| self.on_node_error(error))
            .await;
    }

    fn on_node_event(&self, event: ObjectEvent<KubernetesNode>) {
        self.machines.borrow_mut().get_or_insert_default().handle_event(event);
        self.changed.notify();
    }

    fn on_node_error(&self, error: &ApiError) {
        error.log_error("list the Nodes");

        // Without the permission to list Nodes, go on as if there were none.
        if error.is_refusal() {
            self.machines.borrow_mut().get_or_insert_default();
        }
    }

    /// Returns the ids of the registered kube-vip nodes (`found`) whose Kubernetes Node objects are
    /// deleted or out of service.
    async fn find_deleted(
        &self,
        machines: &Machines,
        found: &FoundNodes,
    ) -> Result<BTreeSet<String>, ApiError> {
        let mut deleted = BTreeSet::new();
        for (id, node) in &found.nodes {
            let Some(name) = &node.node_name else { continue };
            if machines.is_in_service(name) {
                continue;
            }

            // Confirm the deletion with the API server. `machines` comes from a watch, which may
            // lag behind and lack a Node that was just created.
            let fetched = self.fetch_machine(name).await?;
            if !fetched.is_in_service(name) {
                deleted.insert(id.clone());
            }
        }
        Ok(deleted)
    }

    /// Asks the API server for one Node. The result is empty if the Node doesn't exist.
    async fn fetch_machine(&self, name: &str) -> Result<Machines, ApiError> {
        let request =
            ApiRequest::get(format!("/api/v1/nodes?fieldSelector=metadata.name%3D{name}"));
        let response =
            self.settings.client.clone().send_request(&request, RESPONSE_TIMEOUT).await?;
        let list: NodeList = serde_json::from_slice(&response.body)
            .map_err(|_| ApiError::from_response(&response))?;

        let mut machines = Machines::default();
        machines.handle_event(ObjectEvent::Listed(list.items));
        Ok(machines)
    }

    /// Reports each new content of the Secret, and makes the changes that are up to this node.
    async fn keep_registered(self: Rc<Self>) {
        let mut client = self.settings.client.clone();
        let mut writer = self.new_writer();
        let owner = StateOwner {
            writer: self.settings.state_writer.clone(),
            source: client.source.clone(),
        };

        // After a restart, `writer.last` is the list of nodes from the disk, which may be outdated.
        // Try to read the Secret before this node holds any VIPs. Waiting here achieves that,
        // because the node holds none until `go_lease.check` below has reported for the first time.
        if writer.last.is_complete() {
            self.wait_for_secret(&owner).await;
        }

        // The Go program is kube-vip's predecessor. The nodes may only bootstrap a cluster once its
        // Lease is closed, which means that it can't take the VIPs any more.
        let mut go_lease =
            LeaseChecks { name: self.settings.services_lease.clone(), ..LeaseChecks::default() };
        while !self.is_leaving.get() {
            self.report_found(&mut writer, &owner).await;
            go_lease.check(&mut client, &self.out).await;

            let pause = match self.write_next(&mut client, &mut writer, go_lease.is_closed).await {
                Ok(pause) => pause.min(go_lease.interval()),
                Err(error) => {
                    error.log_error(&format!("write to the Secret {SECRET_NAME}"));
                    self.report_problem(Task::Writing, Some(error.to_string()));
                    pause_after_error(&error).await;
                    Duration::ZERO
                }
            };
            self.changed.wait().or(runtime::sleep(pause)).await;
        }

        if let Err(error) = self.leave(&mut client, writer).await {
            error.log_error("announce that this node is leaving");
        }
        self.out.push(NodesEvent::Left);
    }

    /// Returns a writer that only knows the nodes that the previous process has saved.
    fn new_writer(&self) -> SecretWriter {
        SecretWriter {
            me: self.settings.me.clone(),
            own: FoundNode {
                address: self.settings.address,
                node_name: None,
                is_preferred: false,
                log: LogState::Never,
                has_left: false,
            },
            log: OwnLog::default(),
            deleted: BTreeSet::new(),
            was_registered: false,
            last: FoundNodes::read(self.settings.state_writer.directory()),
            other_vips: BTreeSet::new(),
        }
    }

    /// Waits until the Secret has been read, normally for only about [`FIRST_CHECK_TIMEOUT`]. If
    /// the state on disk was saved under another certificate authority, waits without a limit,
    /// because such state probably belongs to another Kubernetes cluster and must not be used.
    async fn wait_for_secret(&self, owner: &StateOwner) {
        let give_up_at = now() + FIRST_CHECK_TIMEOUT;
        while self.secret.borrow().is_none() {
            if now() >= give_up_at && !owner.has_other_authority() {
                return;
            }
            self.changed.wait().or(runtime::sleep(FIRST_CHECK_TIMEOUT)).await;
        }
    }

    /// Saves and reports the content of the Secret if it has changed.
    async fn report_found(&self, writer: &mut SecretWriter, owner: &StateOwner) {
        let Some(seen) = self.secret.borrow().clone() else { return };

        // Choose the list of nodes to use. If the Secret is incomplete, for example after a
        // deletion, keep the last known list. But start with an empty list if the last one was
        // saved under another certificate authority, and hence in another Kubernetes cluster.
        let found = if seen.found.is_complete() {
            seen.found
        } else if owner.has_other_authority() {
            FoundNodes::default()
        } else {
            writer.last.clone()
        };

        let is_news = found != writer.last;
        if is_news || (found.is_complete() && !FoundNodes::is_saved(&owner.writer)) {
            found.save_eventually(&owner.writer).await;
        }
        if is_news {
            writer.last = found.clone();
            self.out.push(NodesEvent::Found(found));
        }

        // Record on disk that the saved state now belongs to the current Kubernetes cluster.
        owner.confirm().await;
    }

    /// Updates `writer` with the current facts, and writes to the Secret if `writer` decides so.
    /// Returns how long the caller may pause before the next call, unless something changes. Each
    /// call begins with a random delay, so that the writes of different nodes rarely collide.
    async fn write_next(
        &self,
        client: &mut ApiClient,
        writer: &mut SecretWriter,
        may_bootstrap: bool,
    ) -> Result<Duration, ApiError> {
        runtime::sleep(runtime::random_jitter(WRITE_JITTER)).await;
        // The writer needs a random key in case it bootstraps a cluster, the content of the
        // Kubernetes Secret, and the list of Nodes. Try again later if one of them isn't available.
        let Ok(random_secret) = ClusterSecret::random() else { return Ok(RETRY_INTERVAL) };
        let Some(seen) = self.secret.borrow().clone() else { return Ok(RETRY_INTERVAL) };
        let Some(machines) = self.machines.borrow().clone() else { return Ok(RETRY_INTERVAL) };

        update_own_entry(writer, &machines, &seen.found);
        let obstacle = find_registration_obstacle(writer, &machines, &seen.found);
        writer.deleted = self.find_deleted(&machines, &seen.found).await?;
        if obstacle.is_some() {
            // Counting this node as deleted keeps the writer from registering it.
            writer.deleted.insert(writer.me.clone());
        }
        writer.log = self.log.borrow().clone();
        writer.other_vips = self.other_vips.borrow().clone();

        // The writer only bootstraps after the Secret has been unchanged for some time. To forbid a
        // bootstrap, pretend that the Secret has just changed.
        let unchanged_for = if may_bootstrap { now() - seen.since } else { Duration::ZERO };
        let fresh = Fresh { bootstrap: runtime::random_u64(), secret: random_secret };
        let pause = match writer.next_write(&seen.found, unchanged_for, fresh) {
            NextWrite::Now(new) => {
                write_secret(client, &self.settings.installation, &seen, &new).await?;
                // This pause is an upper limit. It ends when the watch reports the changed Secret.
                RESPONSE_TIMEOUT
            }
            NextWrite::After(delay) => delay,
            NextWrite::Nothing => Duration::MAX,
        };

        self.report_obstacle(obstacle);
        Ok(pause)
    }

    /// Sets or clears the reason why this node must not register. Logs a new one.
    fn report_obstacle(&self, obstacle: Option<String>) {
        let is_new = obstacle != self.problems.borrow().writing;
        if is_new && let Some(why) = &obstacle {
            warn!("this node can't vote or hold VIPs of Services: {why}");
        }
        self.report_problem(Task::Writing, obstacle);
    }

    /// Records that this node has left, first on the disk and then in the Secret. Starts over if
    /// another node changes the Secret in between.
    async fn leave(
        &self,
        client: &mut ApiClient,
        mut writer: SecretWriter,
    ) -> Result<(), ApiError> {
        writer.own.has_left = true;
        writer.log = self.log.borrow().clone();
        // This last write shouldn't remove the entries of any deleted machines.
        writer.deleted.clear();

        loop {
            // Read the Secret first, so that this function fails before it saves anything if no API
            // server answers. A node whose disk says "left" needs an API server to take part again.
            let seen = read_secret(client, &self.settings.installation).await?;

            // `next_write` only needs `Fresh` for a bootstrap. A leaving node never bootstraps, so
            // zeros serve as placeholders.
            let unused = Fresh { bootstrap: 0, secret: ClusterSecret::new([0; 32]) };
            let NextWrite::Now(new) = writer.next_write(&seen.found, Duration::ZERO, unused) else {
                return Ok(());
            };

            // Save "left" to the disk before writing it into the Secret. Otherwise, after a crash
            // in between, the restarted node would vote while the others count it as gone.
            new.save(&self.settings.state_writer).await.map_err(ApiError::no_response)?;
            let outcome = write_secret(client, &self.settings.installation, &seen, &new).await?;
            if outcome == WriteOutcome::Written {
                return Ok(());
            }
            runtime::sleep(runtime::random_jitter(WRITE_JITTER)).await;
        }
    }
}

/// Updates what `writer` knows about this machine: whether it has ever had an entry in the Secret
/// (`found`), the name of its Kubernetes Node, and whether it is preferred as a voter.
fn update_own_entry(writer: &mut SecretWriter, machines: &Machines, found: &FoundNodes) {
    let entry = found.nodes.get(&writer.me);
    if entry.is_some() {
        writer.was_registered = true;
    }

    let own = &mut writer.own;
    if own.node_name.is_none() {
        let in_kubernetes = machines.find_name(&writer.me, &[own.address.ip()]);
        let in_secret = entry.and_then(|entry| entry.node_name.as_ref());
        own.node_name = in_kubernetes.or(in_secret).cloned();
    }
    own.is_preferred = machines.should_vote(own.node_name.as_deref());
}

/// Returns why this node must not add itself to the Secret (`found`). Returns `None` if nothing
/// prevents that, or if the node already has an entry.
fn find_registration_obstacle(
    writer: &SecretWriter,
    machines: &Machines,
    found: &FoundNodes,
) -> Option<String> {
    let me = &writer.me;
    if found.nodes.contains_key(me) {
        return None;
    }

    match &writer.own.node_name {
        Some(name) if !machines.is_in_service(name) => {
            Some(format!("the Node {name} was deleted or is out of service"))
        }
        None if is_node_name_needed(machines, found) => {
            Some(format!("there is no Node {me} yet. If it has another name, set NODE_NAME"))
        }
        _ => None,
    }
}

/// Returns true if this machine must find its Kubernetes Node before it registers. In some working
/// clusters no machine can find its Node. So a Node is only required if the other machines show
/// that finding one works: at least one has registered, and each has a Node in service.
fn is_node_name_needed(machines: &Machines, found: &FoundNodes) -> bool {
    if found.nodes.is_empty() {
        return false;
    }
    found.nodes.values().all(|node| match &node.node_name {
        Some(name) => machines.is_in_service(name),
        None => false,
    })
}

async fn pause_after_error(error: &ApiError) {
    let pause = error.retry_after.max(RETRY_INTERVAL);
    runtime::sleep(pause + runtime::random_jitter(RETRY_INTERVAL)).await;
}

/// Regular checks of the Lease with which the Go program kube-vip has the VIPs of Services.
#[derive(Default)]
struct LeaseChecks {
    name: Option<LeaseName>,
    observer: LeaseObserver,
    last_check: Option<Instant>,
    /// The value of the last [`NodesEvent::GoProgram`].
    reported: Option<bool>,
    /// The Go program can't take the Lease any more.
    is_closed: bool,
}

impl LeaseChecks {
    fn interval(&self) -> Duration {
        if self.is_closed { CLOSED_LEASE_CHECK_INTERVAL } else { OPEN_LEASE_CHECK_INTERVAL }
    }

    /// Reads the Go program's Lease if a check is due. If the Lease is abandoned, closes it, so
    /// that the Go program can't take it again. Tells `out` whether the Go program may hold VIPs:
    /// after the first check, and then after each change.
    async fn check(&mut self, client: &mut ApiClient, out: &Queue<NodesEvent>) {
        if self.last_check.is_some_and(|last| now() < last + self.interval()) {
            return;
        }

        // The first check has a short timeout, because the node holds no VIPs until it has ended.
        let limit = if self.last_check.is_none() { FIRST_CHECK_TIMEOUT } else { RESPONSE_TIMEOUT };
        self.last_check = Some(now());

        let state = match &self.name {
            Some(name) => check_lease(client, name, &mut self.observer, limit).await,
            // No Lease is configured, so there is no Go program to wait for.
            None => Some(LeaseState::Closed),
        };
        // `state` is `None` if no API server has answered. An earlier report then stays valid. If
        // there is no earlier report, go on and report the Lease as not taken, because the Go
        // program can't keep a Lease for long without an API server either.
        if state.is_none() && self.reported.is_some() {
            return;
        }

        self.is_closed = state == Some(LeaseState::Closed);
        let is_taken = state == Some(LeaseState::Taken);
        if self.reported != Some(is_taken) {
            self.reported = Some(is_taken);
            out.push(NodesEvent::GoProgram(is_taken));
        }
    }
}

/// Reads the Go program's Lease, and returns its state. If the Lease is abandoned, closes it by
/// writing a record that the Go program can't take over. `limit` is the timeout for the read only.
/// Returns `None` if a request gets no clear answer.
async fn check_lease(
    client: &mut ApiClient,
    name: &LeaseName,
    observer: &mut LeaseObserver,
    limit: Duration,
) -> Option<LeaseState> {
    let response = send_lease_request(client, name, &LeaseRequest::Get, limit).await;
    let LeaseResponse::Found(found) = response else { return None };

    let expected = found.as_ref().map(|(version, _)| version.clone());
    let state = observer.observe(now(), found);
    if state != LeaseState::Abandoned {
        return Some(state);
    }

    let close = LeaseRequest::Write { expected, record: closed_record() };
    match send_lease_request(client, name, &close, RESPONSE_TIMEOUT).await {
        LeaseResponse::Written(_) => Some(LeaseState::Closed),
        // Somebody else has written first, probably another node that has closed the Lease. Return
        // the state that was read above. The next check reads the new record.
        LeaseResponse::Conflict => Some(LeaseState::Abandoned),
        _ => None,
    }
}

fn secret_path() -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/secrets/{SECRET_NAME}")
}

/// Reads the Secret directly from the API server. This is for a node that is shutting down, so it
/// uses the same short timeout as the first check at the start.
async fn read_secret(client: &mut ApiClient, installation: &str) -> Result<SeenSecret, ApiError> {
    let request = ApiRequest::get(secret_path());
    let response = client.send_request(&request, FIRST_CHECK_TIMEOUT).await?;

    let object: SecretObject = response.parse().map_err(|_| ApiError::from_response(&response))?;
    if object.installation().is_some_and(|owner| owner != installation) {
        return Err(ApiError::no_response("the list of nodes belongs to another installation"));
    }
    Ok(object.into_seen())
}

/// Replaces the Secret's content `seen` by `new`. If the Secret doesn't exist, creates an empty one
/// and ignores `new`. The content is written by a later call, which can then name the version that
/// it replaces, so that concurrent writers can't overwrite each other.
async fn write_secret(
    client: &mut ApiClient,
    installation: &str,
    seen: &SeenSecret,
    new: &FoundNodes,
) -> Result<WriteOutcome, ApiError> {
    let request = match &seen.version {
        Some(version) => patch_request(installation, version, &seen.found, new),
        None => {
            create_namespace(client).await?;
            creation_request()
        }
    };

    let response = client.send_request(&request, RESPONSE_TIMEOUT).await?;
    if response.is_success() {
        Ok(WriteOutcome::Written)
    } else if response.status == status::CONFLICT {
        Ok(WriteOutcome::Conflict)
    } else {
        Err(ApiError::from_response(&response))
    }
}

/// Tries to create the Secret's namespace, and ignores a refusal. A static Pod has the permission
/// to create it. Other Pods don't need the permission, because their manifests create the
/// namespace.
async fn create_namespace(client: &mut ApiClient) -> Result<(), ApiError> {
    let body = format!(r#"{{"metadata": {{"name": "{NAMESPACE}"}}}}"#);
    let request = ApiRequest::with_body("POST", "/api/v1/namespaces", body);
    client.send_request(&request, RESPONSE_TIMEOUT).await?;
    Ok(())
}

/// Returns a request that creates the empty Secret. Unlike POST, it only needs the right to create
/// an object of this name.
fn creation_request() -> ApiRequest {
    let body = format!(
        r#"{{"apiVersion": "v1", "kind": "Secret", "metadata": {{"name": "{SECRET_NAME}"}}}}"#
    );
    ApiRequest::with_body("APPLY", format!("{}?fieldManager=kube-vip", secret_path()), body)
}

/// Returns a request that writes the differences between `old` and `new`, provided that the Secret
/// still has this `version`.
fn patch_request(
    installation: &str,
    version: &str,
    old: &FoundNodes,
    new: &FoundNodes,
) -> ApiRequest {
    let old = old.to_data();
    let new = new.to_data();

    // In a merge patch, null removes a key (RFC 7386).
    let mut removed = BTreeMap::new();
    for key in old.keys() {
        if !new.contains_key(key) {
            removed.insert(key, serde_json::Value::Null);
        }
    }

    let mut changed = new;
    changed.retain(|key, text| old.get(key) != Some(text));
    changed.insert(INSTALLATION_KEY.to_owned(), installation.to_owned());

    // Both fields change the same keys of the Secret. New values go into `stringData`, which takes
    // plain text instead of Base64. Keys can only be removed through `data`.
    let body = serde_json::json!({
        "metadata": {"resourceVersion": version},
        "data": removed,
        "stringData": changed,
    });
    ApiRequest::with_body("PATCH", secret_path(), body.to_string())
}

impl SecretObject {
    /// Returns the installation that the Secret belongs to, if it names one.
    fn installation(&self) -> Option<String> {
        let encoded = self.data.as_ref()?.get(INSTALLATION_KEY)?;
        decode_base64_text(encoded)
    }

    /// Returns the version and the valid part of the content, as first seen now.
    fn into_seen(self) -> SeenSecret {
        let mut data = BTreeMap::new();
        for (key, encoded) in self.data.into_iter().flatten() {
            if let Some(text) = decode_base64_text(&encoded) {
                data.insert(key, text);
            }
        }

        SeenSecret {
            found: FoundNodes::parse(&data),
            version: Some(self.metadata.resource_version),
            since: now(),
        }
    }
}

fn decode_base64_text(encoded: &str) -> Option<String> {
    let bytes = BASE64_STANDARD.decode(encoded).ok()?;
    String::from_utf8(bytes).ok()
}

//! Watches Services and Nodes on its own thread, and reports the addresses that the nodes should
//! hold. On one node, the allocator, it also writes to each Service which addresses it has.

use crate::api::thread_channel::{self, ThreadInbox, ThreadLink};
use crate::api::{ApiClient, ApiError, ApiRequest, Collection, ObjectEvent, ObjectMeta};
use crate::services::machines::{KubernetesNode, Machines};
use crate::services::updates::{
    STATUS_REWRITE_INTERVAL, describe_update, event_request, write_event, write_status,
};
use crate::services::{
    AddressPools, AllocationPlan, EndpointSlice, KubernetesService, LastChoice, ServiceInventory,
    ServiceUpdate, ServiceVips, plan_allocation,
};
use kube_vip_config::{Pool, ServiceClasses};
use kube_vip_sys::clock::Instant;
use kube_vip_sys::host;
use kube_vip_sys::ipc::Queue;
use kube_vip_sys::runtime::{self, Notify, now};
use log::{Level, warn};

use serde::de::DeserializeOwned;
use smol::future::FutureExt;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// How long to wait after the API server refused a write.
const STATUS_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// A Service that is deleted usually doesn't wait longer than this for its cloud provider.
const CLEANUP_TIME: Duration = Duration::from_secs(30);
/// Maximum number of writes at the same time, each with a connection.
const MAX_PARALLEL_WRITES: usize = 8;
/// How long to collect changes before the next plan.
const PLAN_INTERVAL: Duration = Duration::from_millis(50);
/// How much longer for each Service. All nodes apply the addresses of each plan, and that takes
/// longer, too, the more there are.
const PLAN_INTERVAL_PER_SERVICE: Duration = Duration::from_millis(1);
/// Clients of a deleted Service may use its address for this long. Others are given first.
const REUSE_DELAY: Duration = Duration::from_secs(3600);
/// Where kube-vip's cloud provider has its settings.
const POOLS: Collection =
    Collection { only: Some(("kube-system", "kubevip")), ..Collection::core("ConfigMap") };
/// Where the Pods of Services are.
const ENDPOINTS: Collection = Collection {
    group: "discovery.k8s.io",
    labels: "!service.kubernetes.io/headless",
    ..Collection::core("EndpointSlice")
};
/// If more addresses than this arrive at once, their Services get no events about that.
const MAX_ARRIVAL_EVENTS: usize = 100;

pub struct ServiceControllerSettings {
    /// No Service gets one of the client's VIPs.
    pub client: ApiClient,
    /// The addresses that Services can get, with the names of their pools.
    pub allowed: Vec<Pool>,
    /// Those that they had before this process started.
    pub saved: ServiceVips,
    pub classes: ServiceClasses,
    /// One Lease elects one holder for all Services, wherever their Pods are.
    pub has_one_holder: bool,
}

/// A message to the thread.
pub enum ServiceControllerInput {
    /// True if this node is the one that gives addresses to Services.
    IsAllocator(bool),
    /// How many addresses the nodes can hold, and the names of the other ones.
    Nodes(usize, Vec<String>),
    /// Another machine, described by the text, uses an address that belongs to this node.
    Conflict(IpAddr, String),
    /// This node has got these addresses.
    Arrived(Vec<IpAddr>),
    /// If any node has a ready Pod for these addresses. Contains all for which none had one.
    HasPod(BTreeMap<IpAddr, bool>),
    /// The nodes can't work together: the reason and the text for an event of this machine's Node.
    NodeProblem(&'static str, String),
}

/// Starts the thread. It reports the addresses of all Services whenever they change.
///
/// # Errors
/// The thread can't be started.
pub fn start_service_thread(
    settings: ServiceControllerSettings,
) -> io::Result<ThreadLink<ServiceControllerInput, ServiceVips>> {
    thread_channel::start_thread("services", |outbox, inbox| {
        run_service_thread(settings, outbox, inbox)
    })
}

fn run_service_thread(
    settings: ServiceControllerSettings,
    outbox: Queue<ServiceVips>,
    inbox: ThreadInbox<ServiceControllerInput>,
) {
    let inventory = ServiceInventory {
        allowed: settings.allowed.clone(),
        classes: settings.classes.clone(),
        has_one_holder: settings.has_one_holder,
        ..ServiceInventory::default()
    };
    let controller = Rc::new(ServiceController {
        settings,
        outbox,
        inventory: RefCell::new(inventory),
        machines: RefCell::default(),
        peers: RefCell::default(),
        reserved: super::networks::reserved_addresses(),
        own_name: OnceCell::new(),
        follows_pods: Cell::new(false),
        unlisted_collections: Cell::new(3),
        is_allocator: Cell::new(false),
        plan: RefCell::default(),
        events: RefCell::default(),
        is_idle: Notify::default(),
        inventory_changed: Notify::default(),
        plan_changed: Notify::default(),
    });
    let watch = || controller.clone();
    runtime::spawn(
        watch().watch_collection(Collection::core("Service"), ServiceController::on_service_event),
    );
    runtime::spawn(
        watch().watch_collection(Collection::core("Node"), ServiceController::on_node_event),
    );
    runtime::spawn(watch().watch_collection(POOLS, ServiceController::on_pools_event));
    runtime::spawn(controller.clone().run_planner());
    runtime::spawn(controller.clone().run_status_writer());
    runtime::spawn(controller.clone().run_event_writer());
    runtime::spawn(async move {
        loop {
            for message in inbox.receive().await {
                match message {
                    ServiceControllerInput::IsAllocator(is_allocator) => {
                        controller.is_allocator.set(is_allocator)
                    }
                    ServiceControllerInput::Nodes(capacity, peers) => {
                        controller.inventory.borrow_mut().capacity = capacity;
                        controller.peers.replace(peers);
                    }
                    ServiceControllerInput::Conflict(address, machine) => {
                        let mut inventory = controller.inventory.borrow_mut();
                        inventory.last_choices.insert(address, LastChoice::InUse);
                        drop(inventory);
                        controller.report_claim(address, &machine);
                    }
                    ServiceControllerInput::Arrived(addresses) => {
                        controller.report_arrivals(&addresses)
                    }
                    ServiceControllerInput::NodeProblem(reason, text) => {
                        controller.report_on_node(reason, &text)
                    }
                    ServiceControllerInput::HasPod(addresses) => {
                        controller.inventory.borrow_mut().has_pod = addresses
                    }
                }
            }
            controller.inventory_changed.notify();
        }
    });
}

/// The state of the thread.
struct ServiceController {
    settings: ServiceControllerSettings,
    outbox: Queue<ServiceVips>,
    inventory: RefCell<ServiceInventory>,
    machines: RefCell<Machines>,
    /// The names of the other nodes.
    peers: RefCell<Vec<String>>,
    /// Addresses that no machine can have.
    reserved: Vec<IpAddr>,
    /// This machine's name in the cluster. Empty until it has a Node.
    own_name: OnceCell<String>,
    follows_pods: Cell<bool>,
    /// Number of collections that haven't been listed yet. Nothing is decided before this is 0.
    unlisted_collections: Cell<u32>,
    is_allocator: Cell<bool>,
    /// The newest plan.
    plan: RefCell<Option<AllocationPlan>>,
    /// Events for the owners of Services that weren't written yet.
    events: RefCell<VecDeque<ApiRequest>>,
    /// Notified when no address has to be written. Then events can be.
    is_idle: Notify,
    inventory_changed: Notify,
    plan_changed: Notify,
}

/// The last update that was written to a Service.
struct WrittenUpdate {
    update: ServiceUpdate,
    /// How often it was written.
    count: u32,
    /// When to write it again if it is still necessary. `None`: never.
    retry_at: Option<Instant>,
}

type WrittenUpdates = BTreeMap<String, WrittenUpdate>;

impl ServiceController {
    async fn watch_collection<T: DeserializeOwned>(
        self: Rc<Self>,
        collection: Collection,
        on_event: fn(&Self, ObjectEvent<T>),
    ) {
        let is_first = Cell::new(true);
        let count_first = || {
            let unlisted = self.unlisted_collections.get();
            self.unlisted_collections.set(unlisted - u32::from(is_first.take()));
        };
        let on_event = |event| {
            count_first();
            on_event(&self, event);
            self.inventory_changed.notify();
        };
        let on_error = |error: &ApiError| {
            if [POOLS, ENDPOINTS].contains(&collection) && error.is_refusal() {
                count_first(); // most clusters don't need these
                self.inventory_changed.notify();
            }

            // The Go program's Pods may not read the pools. Their cloud provider does that.
            let chooses_addresses =
                self.settings.allowed.iter().any(|pool| !pool.range.requested_only);
            if collection != POOLS || chooses_addresses {
                error.log_error(&format!("watch {}s", collection.kind));
            }
        };
        self.settings.client.clone().watch(collection, on_event, on_error).await;
    }

    /// Plans again after each change. Many changes at once need only a few plans.
    async fn run_planner(self: Rc<Self>) {
        loop {
            self.inventory_changed.wait().await;
            self.clone().follow_pods();
            if self.unlisted_collections.get() == 0 {
                self.update_plan();
                let count = self.inventory.borrow().services.len() as u32;
                runtime::sleep(PLAN_INTERVAL + PLAN_INTERVAL_PER_SERVICE * count).await;
            }
        }
    }

    /// Starts to watch Pods if a Service with `externalTrafficPolicy: Local` exists. In large
    /// clusters, they change all the time.
    fn follow_pods(self: Rc<Self>) {
        let needs_pods = |service: &KubernetesService| {
            service.is_ours(&self.settings.classes) && service.needs_local_pod()
        };
        if self.unlisted_collections.get() == 0
            && self.own_name.get().is_some()
            && self.inventory.borrow().services.values().any(needs_pods)
            && !self.follows_pods.replace(true)
        {
            self.unlisted_collections.set(1);
            runtime::spawn(self.clone().watch_collection(ENDPOINTS, Self::on_endpoints_event));
        }
    }

    fn on_endpoints_event(&self, event: ObjectEvent<EndpointSlice>) {
        let name = self.own_name.get().map_or("", String::as_str);
        self.inventory.borrow_mut().local_pods.get_or_insert_default().handle_event(event, name);
    }

    /// Makes a new plan. Reports the addresses if they have changed, and wakes the writer.
    fn update_plan(&self) {
        let mut inventory = self.inventory.borrow_mut();
        let mut current = self.plan.borrow_mut();
        let is_first = current.is_none();
        let saved = || AllocationPlan {
            addresses: self.settings.saved.clone(),
            ..AllocationPlan::default()
        };
        let previous = current.take().unwrap_or_else(saved);
        let find_obstacle =
            |name: &String| self.machines.borrow().find_obstacle(name, &self.peers.borrow());
        inventory.own_obstacle = self.own_name.get().and_then(find_obstacle);
        inventory.update_other_classes();
        let plan = plan_allocation(&inventory, &previous);
        if is_first || plan.addresses != previous.addresses {
            self.outbox.push(plan.addresses.clone());
        }
        let now = now();
        let is_recent =
            |why: &LastChoice| !matches!(why, LastChoice::FreeSince(at) if now - *at > REUSE_DELAY);
        inventory.last_choices.retain(|_, why| is_recent(why));
        for address in previous.addresses.keys().filter(|ip| !plan.addresses.contains_key(ip)) {
            inventory.last_choices.entry(*address).or_insert(LastChoice::FreeSince(now));
        }
        *current = Some(plan);
        self.plan_changed.notify();
    }

    fn on_service_event(&self, event: ObjectEvent<KubernetesService>) {
        let services = &mut self.inventory.borrow_mut().services;
        // Most Services of a cluster are of another type.
        let is_relevant = |service: &KubernetesService| {
            service.is_load_balancer() || !service.status_addresses().is_empty()
        };
        match event {
            ObjectEvent::Listed(list) => {
                *services = list
                    .into_iter()
                    .filter(is_relevant)
                    .map(|service| (service.key(), service.without_unused_fields()))
                    .collect();
            }
            ObjectEvent::Changed(service) if is_relevant(&service) => {
                drop(services.insert(service.key(), service.without_unused_fields()))
            }
            ObjectEvent::Changed(service) | ObjectEvent::Deleted(service) => {
                drop(services.remove(&service.key()))
            }
        }
    }

    fn on_node_event(&self, event: ObjectEvent<KubernetesNode>) {
        let (mut machines, mut inventory) =
            (self.machines.borrow_mut(), self.inventory.borrow_mut());
        machines.handle_event(event);
        if self.own_name.get().is_none() {
            let mut local = host::list_addresses();
            local.retain(|address| !self.settings.client.vips.contains(address));
            let name = machines.find_name(&host::node_name(), &local);
            let _ = name.map(|name| self.own_name.set(name.clone()));
        }
        [inventory.taken, inventory.reported] = machines.addresses();
        inventory.taken.extend(self.settings.client.vips.iter().chain(&self.reserved));
    }

    fn on_pools_event(&self, event: ObjectEvent<AddressPools>) {
        let pools = match event {
            ObjectEvent::Listed(list) => list.into_iter().next().unwrap_or_default(),
            ObjectEvent::Changed(pools) => pools,
            ObjectEvent::Deleted(_) => AddressPools::default(),
        };
        let allowed: Vec<_> = self.settings.allowed.iter().map(|pool| pool.range).collect();
        let unused = pools.ranges_outside(&allowed);
        if !unused.is_empty() {
            warn!(
                "Services only get addresses from `services` in kube-vip's configuration. To use these \
                 ranges of the ConfigMap kubevip too, add them there: {}",
                unused.join("; ")
            );
        }
        self.inventory.borrow_mut().pools = pools;
    }

    /// Reports that another machine uses an address of a Service.
    fn report_claim(&self, address: IpAddr, machine: &str) {
        let text = format!(
            "another machine ({machine}) uses {address}: remove the address there, or recreate the Service, \
             which then gets another one unless it requests this"
        );
        self.report_on_address(address, Level::Warn, "AddressInUse", &text);
    }

    fn report_arrivals(&self, addresses: &[IpAddr]) {
        let node = self.own_name.get().cloned().unwrap_or_else(host::node_name);
        for address in addresses.iter().filter(|_| addresses.len() <= MAX_ARRIVAL_EVENTS) {
            self.report_on_address(
                *address,
                Level::Info,
                "NodeAssigned",
                &format!("{address} is on node {node}"),
            );
        }
    }

    fn report_on_address(&self, address: IpAddr, level: Level, reason: &str, text: &str) {
        for service in self.inventory.borrow().services.values() {
            if service.is_ours(&self.settings.classes)
                && service.status_addresses().contains(&address)
            {
                self.report(service, level, reason, text);
            }
        }
    }

    /// While this node is the allocator, writes the addresses of Services, several at once, and
    /// reports problems.
    async fn run_status_writer(self: Rc<Self>) {
        let (mut clients, mut written) = (Vec::new(), WrittenUpdates::new());
        loop {
            let (updates, next_due) = match self.is_allocator.get() {
                true => self.due_updates(&written),
                false => {
                    written.clear();
                    (Vec::new(), None)
                }
            };
            if updates.is_empty() {
                self.is_idle.notify();
                clients.truncate(1);
                match next_due {
                    Some(at) => runtime::sleep_until(at).or(self.plan_changed.wait()).await,
                    None => self.plan_changed.wait().await,
                }
                continue;
            }
            let writes: Vec<_> = updates
                .into_iter()
                .map(|(update, count)| {
                    let client = clients.pop().unwrap_or_else(|| self.settings.client.clone());
                    runtime::spawn(self.clone().write_update(client, update, count))
                })
                .collect();
            let mut is_server_down = false;
            for write in writes {
                let Ok((client, update, count, result)) = write.await else { continue };
                clients.push(client);
                is_server_down |= result.as_ref().is_err_and(|error| !error.is_refusal());
                let retry_after = match (&result, &update) {
                    (Ok(()), ServiceUpdate::SetStatus(..)) => Some(STATUS_REWRITE_INTERVAL),
                    (Ok(()), ServiceUpdate::ReportDeletion(_)) if count == 0 => Some(CLEANUP_TIME),
                    (Ok(()), _) => None,
                    (Err(_), _) => Some(STATUS_RETRY_INTERVAL),
                };
                let last = WrittenUpdate {
                    count: count.saturating_add(u32::from(result.is_ok())),
                    retry_at: retry_after.map(|time| now() + time),
                    update,
                };
                written.insert(last.update.service().to_owned(), last);
            }
            if is_server_down {
                runtime::sleep(STATUS_RETRY_INTERVAL).await; // other requests would fail too
            }
        }
    }

    /// Returns the next updates to write, each with the number of times that it was written before.
    /// Also returns when another one is due.
    fn due_updates(
        &self,
        written: &WrittenUpdates,
    ) -> (Vec<(ServiceUpdate, u32)>, Option<Instant>) {
        let (plan, now) = (self.plan.borrow(), now());
        let (mut due, mut next_due) = (Vec::new(), None);
        for update in plan.iter().flat_map(|plan| &plan.updates) {
            let last = written.get(update.service()).filter(|last| last.update == *update);
            match last.map(|last| last.retry_at) {
                Some(None) => {}
                Some(Some(at)) if now < at => {
                    next_due = Some(next_due.map_or(at, |next: Instant| next.min(at)));
                }
                _ => due.push((update.clone(), last.map_or(0, |last| last.count))),
            }
            if due.len() == MAX_PARALLEL_WRITES {
                break;
            }
        }
        (due, next_due)
    }

    /// Writes an update. `count`: how often the same one was written before. Returns all that the
    /// caller needs again.
    async fn write_update(
        self: Rc<Self>,
        mut client: ApiClient,
        update: ServiceUpdate,
        count: u32,
    ) -> (ApiClient, ServiceUpdate, u32, Result<(), ApiError>) {
        let mut result = Ok(());
        let service = self.inventory.borrow().services.get(update.service()).cloned();
        if let Some(service) = service {
            if let ServiceUpdate::SetStatus(_, addresses) = &update {
                result = write_status(&mut client, &service.metadata, addresses).await;
            }
            if result.is_ok()
                && let Some((level, reason, text)) = describe_update(&service, &update, count)
            {
                self.report(&service, level, reason, &text);
            }
        }
        (client, update, count, result)
    }

    /// Logs something about a Service, and creates an event for its owner.
    fn report(&self, service: &KubernetesService, level: Level, reason: &str, text: &str) {
        log::log!(level, "Service {}: {text}", service.key());
        let event = event_request("Service", &service.metadata, level, reason, text);
        self.events.borrow_mut().push_back(event);
    }

    fn report_on_node(&self, reason: &'static str, text: &str) {
        // Like kubelets, `kubectl describe` takes the name of a Node for its uid.
        let name = self.own_name.get().cloned().unwrap_or_else(host::node_name);
        let node = ObjectMeta { uid: name.clone(), name, ..ObjectMeta::default() };
        self.events.borrow_mut().push_back(event_request("Node", &node, Level::Warn, reason, text));
        self.is_idle.notify();
    }

    /// Writes events, one after the other.
    async fn run_event_writer(self: Rc<Self>) {
        let mut client = self.settings.client.clone();
        loop {
            let next = self.events.borrow_mut().pop_front();
            let Some(event) = next else {
                self.is_idle.wait().await;
                continue;
            };
            if write_event(&mut client, &event).await.is_err_and(|error| !error.is_refusal()) {
                self.events.borrow_mut().push_front(event);
                runtime::sleep(STATUS_RETRY_INTERVAL).await;
            }
        }
    }
}

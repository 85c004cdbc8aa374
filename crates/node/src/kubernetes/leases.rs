//! Holds that are based on Leases of a Kubernetes cluster. The rules are in `kubernetes::lease`;
//! threads send their requests to the API server and return its answers.

use super::Node;
use super::cluster::Cluster;
use kube_vip_config::Config;
use kube_vip_holds::{EntryId, HoldAction, Holder, NodeId};
use kube_vip_keeper::MAX_UNFENCED_ADDRESS_LIFETIME;
use kube_vip_kubernetes::api::ApiAccessSource;
use kube_vip_kubernetes::api::thread_channel::{ThreadInbox, ThreadOutbox};
use kube_vip_kubernetes::lease::thread::{LeaseEvent, LeaseThreadSettings, start_lease_thread};
use kube_vip_kubernetes::lease::{LeaseHolds, LeaseRequest, LeaseSettings};
use kube_vip_kubernetes::nodes::{CLOSED_BY, LEASE_NAMES};
use kube_vip_sys::runtime::{self, now};
use kube_vip_sys::clock::{self, Instant};
use log::error;
use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

const LEASE_NAMESPACE: &str = "kube-system";
/// For a node that returns to Leases.
const CLOSED_LEASE_ADVICE: &str = "this node takes no address, because the nodes agreed to decide \
    without Leases. Remove `election: lease`. Or stop kube-vip on all nodes, run `kubectl -n \
    kube-system delete lease plndr-cp-lock plndr-svcs-lock`, and start it again";
/// How long a node that stops waits until its Leases are released. If it doesn't, the other nodes
/// wait until they expire.
const LEASE_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the other nodes may take to acquire a Lease that this node hands over.
const LEASE_HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Where to send the requests of each Lease. Empty until its thread is ready.
pub type LeaseOutboxes = [OnceCell<ThreadOutbox<LeaseRequest>>; 2];

/// The Lease for the addresses of the configuration, and the one for those of Services.
pub struct KubernetesLeases {
    leases: [LeaseHolds; 2],
    service_addresses: BTreeSet<IpAddr>,
}

impl KubernetesLeases {
    pub fn new(config: &Config, run: u64, now: Instant) -> Self {
        let settings = LeaseSettings {
            holder_identity: format!("{}_{run:x}", config.local.id),
            lease: config.timing.lease,
            takeover_delay: runtime::random_jitter(config.timing.lease / 100),
            kernel_removal_delay: MAX_UNFENCED_ADDRESS_LIFETIME,
            wall_clock: clock::wall_time,
        };
        let addresses: Vec<IpAddr> = config.vips.iter().map(|vip| vip.address).collect();
        let mut services = LeaseHolds::new(settings.clone(), run, &[], now);
        services.is_always_wanted = config.services.is_some(); // its holder chooses the addresses
        Self {
            leases: [LeaseHolds::new(settings, run, &addresses, now), services],
            service_addresses: BTreeSet::new(),
        }
    }

    /// Sets which addresses belong to Services. Takes effect with the next [`Self::set_addresses`].
    pub fn set_service_addresses(&mut self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.service_addresses = addresses.into_iter().collect();
    }

    pub fn set_addresses(&mut self, addresses: &[IpAddr]) {
        let (services, configured): (Vec<IpAddr>, Vec<IpAddr>) =
            addresses.iter().partition(|address| self.service_addresses.contains(*address));
        self.leases[0].set_addresses(&configured);
        self.leases[1].set_addresses(&services);
    }

    fn lease_index(&self, address: IpAddr) -> usize {
        usize::from(self.service_addresses.contains(&address))
    }

    /// Returns the Lease that determines the holder of the address.
    pub fn lease_for(&mut self, address: IpAddr) -> &mut LeaseHolds {
        &mut self.leases[self.lease_index(address)]
    }

    /// Sets whether the kernel stops answering for an address at the end of a hold.
    pub fn set_fenced(&mut self, now: Instant, fenced: bool) {
        self.leases.iter_mut().for_each(|lease| lease.set_fenced(now, fenced));
    }

    /// Does what is due and returns the deadline for the next call.
    pub fn tick(&mut self, now: Instant) -> Instant {
        let [configured, services] = &mut self.leases;
        configured.tick(now).min(services.tick(now))
    }

    pub fn take_actions(&mut self) -> Vec<HoldAction> {
        self.leases.iter_mut().flat_map(LeaseHolds::take_actions).collect()
    }

    /// Returns the requests for the API server, each with the index of its Lease.
    pub fn take_requests(&mut self) -> Vec<(usize, LeaseRequest)> {
        let requests_of = |(index, lease): (usize, &mut LeaseHolds)| {
            lease.take_requests().into_iter().map(move |request| (index, request))
        };
        self.leases.iter_mut().enumerate().flat_map(requests_of).collect()
    }

    /// Like [`Self::lease_for`], for reading.
    pub fn lease_of(&self, address: IpAddr) -> &LeaseHolds {
        &self.leases[self.lease_index(address)]
    }

    /// Returns true if this node is in contact with an API server.
    pub fn has_api_server(&self) -> bool {
        self.leases.iter().any(LeaseHolds::has_api_server)
    }

    /// Returns true if another node has the Lease that includes the address.
    pub fn is_held_elsewhere(&self, address: IpAddr) -> bool {
        self.lease_of(address).is_taken()
    }

    /// Returns the node whose Lease includes the address.
    pub fn holder(&self, now: Instant, address: IpAddr) -> Option<Holder> {
        let lease = self.lease_of(address);
        let is_held = lease.is_taken() || lease.has_hold(address);
        let is_node = |identity: &&str| is_held && *identity != CLOSED_BY;
        let identity = lease.holder().filter(is_node)?;
        // This program appends the number of its run to the name of the node. Others don't.
        let name = identity.rsplit_once('_').map_or(identity, |(name, _)| name);
        let node = NodeId::new(name).ok()?;
        Some(Holder { node, run: 0, heard_at: now, assignment: EntryId::default() })
    }
}

impl Node {
    /// Starts the threads that talk to the API server.
    ///
    /// # Errors
    /// A message for the user.
    pub(super) fn start_lease_threads(self: &Rc<Self>, config: &Config) -> Result<(), String> {
        let count = if config.services.is_some() { 2 } else { 1 };
        for (index, name) in LEASE_NAMES.into_iter().enumerate().take(count) {
            let inbox = start_lease_thread(LeaseThreadSettings {
                source: ApiAccessSource::from_kubeconfig_or_pod(config.kubeconfig.as_deref())?,
                namespace: LEASE_NAMESPACE.into(),
                name: name.into(),
                floating: config.vips.iter().map(|vip| vip.address).collect(),
                answer_timeout: config.timing.lease / 4,
            })
            .map_err(|e| format!("can't start a thread for the Kubernetes API: {e}"))?;
            runtime::spawn(self.clone().handle_lease_events(index, inbox));
        }
        Ok(())
    }

    async fn handle_lease_events(self: Rc<Self>, index: usize, mut inbox: ThreadInbox<LeaseEvent>) {
        while let Some(events) = inbox.receive().await {
            for event in events {
                match event {
                    LeaseEvent::Ready(permit) => {
                        // This event comes once.
                        let _ = self.lease_outboxes[index].set(ThreadOutbox::new(permit));
                        let node = self.clone();
                        runtime::spawn(async move {
                            if let Some(outbox) = node.lease_outboxes[index].get() {
                                outbox.run().await;
                            }
                        });
                    }
                    LeaseEvent::Watched(event) => self.handle_event(|core, now| {
                        let Some(leases) = core.leases() else { return };
                        let lease = &mut leases.leases[index];
                        lease.handle_event(now, event);
                        if lease.holder() == Some(CLOSED_BY) {
                            error!("{CLOSED_LEASE_ADVICE}");
                        }
                    }),
                }
            }
        }
    }

    /// Returns true if this node assigns addresses to Services. That is a single node, the holder
    /// of their Lease, or the raft leader.
    pub(super) fn is_service_allocator(&self) -> bool {
        let is_raft_leader = self
            .cluster
            .as_ref()
            .and_then(Cluster::raft_status)
            .is_some_and(|status| status.leading_term() > 0);
        let mut core = self.core.borrow_mut();
        is_raft_leader
            || core.is_single_node()
            || core.leases().is_some_and(|leases| leases.leases[1].is_mine())
    }

    /// Hands over an address, with all others of its Lease, to the first node that acquires the
    /// Lease. Returns that node.
    ///
    /// # Errors
    /// Why this failed, as a message for the user.
    pub(super) async fn hand_over_lease(&self, address: IpAddr) -> Result<NodeId, String> {
        let holder = || self.core.borrow().holder(now(), address).map(|holder| holder.node);
        match holder() {
            Some(node) if node == self.me => {}
            Some(node) => {
                return Err(format!(
                    "{node} holds {address}, and only the holder can hand it over: run `kube-vip \
                     handover` there"
                ));
            }
            None => return Err(format!("no node holds {address}")),
        }
        self.handle_event(|core, now| {
            if let Some(leases) = core.leases() {
                leases.lease_for(address).step_aside(now + LEASE_HANDOVER_TIMEOUT);
            }
        });
        let new_holder = self.wait_for(|| holder().filter(|node| *node != self.me));
        runtime::timeout(LEASE_HANDOVER_TIMEOUT, new_holder).await.map_err(|_| {
            format!(
                "no other node took {address} within {} s, so this node takes it back",
                LEASE_HANDOVER_TIMEOUT.as_secs()
            )
        })
    }

    /// Waits until the Leases are released, so that the other nodes don't have to wait until they
    /// expire.
    pub(super) async fn wait_for_lease_release(&self) {
        self.handle_event(|core, _| {
            core.leases().into_iter().for_each(|leases| leases.leases[1].is_always_wanted = false);
        });
        let is_released = || {
            let mut core = self.core.borrow_mut();
            let is_held =
                core.leases().is_some_and(|leases| leases.leases.iter().any(LeaseHolds::is_mine));
            (!is_held).then_some(())
        };
        let _ = runtime::timeout(LEASE_RELEASE_TIMEOUT, self.wait_for(is_released)).await;
    }
}

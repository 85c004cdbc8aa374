//! Which node should have which address. The raft leader decides that from what it knows of all
//! members, and writes it to the shared log.

use super::Node;
use super::cluster::Cluster;
use super::settings;
use kube_vip_config::VipConfig;
use kube_vip_cluster::consensus::placement::{Placement, PlacementAddress, PlacementFacts, PlacementNode};
use kube_vip_cluster::consensus::{AssignmentRecord, ClusterCommand, ClusterState, Consensus, HoldReport};
use kube_vip_holds::{Assignment, ConsensusView, Fitness, NodeId, SenderInfo};
use kube_vip_sys::runtime::{self, now};
use kube_vip_status::PeerConfigStatus;
use kube_vip_sys::clock::Instant;
use log::{debug, info};
use smol::future::FutureExt;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// A machine without a clock of its own starts with an old time after a power cut, and learns the
/// right one within this time. Only then the length of the outage is known.
const CLOCK_SETTLING_TIME: Duration = Duration::from_secs(600);
/// Smaller changes of the clock don't matter.
const MIN_CLOCK_CHANGE: Duration = Duration::from_secs(10);

/// How often the leader looks at the addresses if all are where they should be and nothing happens.
const SETTLED_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long to collect new holds before they are written to the log together.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(20);

/// An address that this node has got.
pub(super) struct NewHold {
    since: Instant,
    /// The last holder that this node knew, and for how long no node had the address after it.
    previous: Option<(NodeId, Duration)>,
    /// If the log knows about this hold: the outage in the last report, and a tolerance.
    reported_outage: Option<Option<Duration>>,
}

/// A member, what it last sent about itself, and how its configuration differs from this node's.
type NodeFacts<'a> = (&'a NodeId, Option<&'a SenderInfo>, Option<&'a PeerConfigStatus>);

/// What this node knows of all members at one instant.
pub struct ClusterView {
    me: NodeId,
    nodes: Vec<PlacementNode>,
    addresses: Vec<PlacementAddress>,
    state: Rc<ClusterState>,
    consensus_view: Rc<ConsensusView>,
}

impl ClusterView {
    pub fn placement_facts(&self) -> PlacementFacts<'_> {
        PlacementFacts {
            me: &self.me,
            nodes: &self.nodes,
            addresses: &self.addresses,
            state: &self.state,
            newest_assignments: &self.consensus_view.newest_assignments,
        }
    }
}

impl Node {
    /// While this node is the raft leader, updates the assignments in the log. Otherwise it sleeps.
    pub(super) async fn maintain_assignments(self: Rc<Self>) {
        let Some(cluster) = &self.cluster else { return };
        let Some(consensus) = cluster.consensus() else { return };
        loop {
            let term = cluster.raft_status().map_or(0, |status| status.leading_term());
            if term == 0 {
                cluster.placement.take();
                cluster.changed.wait().await;
                continue;
            }
            // Often enough that an address soon leaves a node whose service fails.
            let interval = cluster.placement_rules.get().lease / 4;
            let (next, news_count) = (now() + interval, self.hold_news_count());
            if self.write_assignments(cluster, consensus, term).await {
                let has_news = || (self.hold_news_count() != news_count).then_some(());
                let news = self.wait_for(has_news).or(cluster.changed.wait());
                news.or(runtime::sleep(SETTLED_CHECK_INTERVAL)).await;
            }
            runtime::sleep_between(next, next + interval).or(cluster.changed.wait()).await;
        }
    }

    /// See [`QuorumHolds::news_count`](kube_vip_holds::QuorumHolds).
    fn hold_news_count(&self) -> Option<u64> {
        self.core.borrow_mut().holds().map(|holds| holds.news_count)
    }

    /// Returns true if nothing has to be decided until something changes.
    async fn write_assignments(&self, cluster: &Cluster, consensus: &Consensus, term: u64) -> bool {
        let Some(view) = self.cluster_view(true) else { return false };
        let commands = {
            let mut placement = cluster.placement.borrow_mut();
            // Observations of an earlier term no longer count.
            let (_, placement) = match placement.take() {
                Some(current) if current.0 == term => placement.insert(current),
                _ => placement.insert((term, Placement::default())),
            };
            let rules = cluster.placement_rules.get();
            placement.plan_assignments(&rules, now(), &view.placement_facts())
        };
        let writes: Vec<_> = commands
            .into_iter()
            .map(|command| runtime::spawn(write_assignment(consensus.clone(), command)))
            .collect();
        for write in writes {
            let _ = write.await;
        }
        view.addresses.iter().all(|address| address.is_settled)
    }

    /// Called when this node has got the address. The log gets to know that a moment later.
    pub(super) fn record_hold(&self, address: IpAddr) {
        let (Some(cluster), core) = (&self.cluster, self.core.borrow()) else { return };
        let Some(since) = core.held_since(address) else { return };
        let previous = core.previous_holder(address).map(|(id, until)| (id, since - until));
        let hold = NewHold { since, previous, reported_outage: None };
        cluster.new_holds.borrow_mut().insert(address, Box::new(hold));
        cluster.holds_changed.notify();
        cluster.spread.changed.notify();
    }

    /// Writes to the log which addresses this node has got, if the log doesn't know that yet or if
    /// no node held them for a while.
    pub(super) async fn confirm_holds(self: Rc<Self>) {
        let Some(cluster) = &self.cluster else { return };
        let Some(consensus) = cluster.consensus() else { return };
        loop {
            cluster.holds_changed.wait().await;
            runtime::sleep(CONFIRMATION_DELAY).await; // many addresses often come together
            while !cluster.new_holds.borrow().is_empty() {
                let reports = self.collect_hold_reports(cluster, &consensus.state());
                if !reports.is_empty() {
                    let (consensus, command) =
                        (consensus.clone(), ClusterCommand::ConfirmHolds(reports));
                    runtime::spawn(async move { consensus.write_with_retry(command).await });
                }
                let changed = cluster.holds_changed.wait();
                runtime::sleep(MIN_CLOCK_CHANGE).or(changed).await;
                runtime::sleep(CONFIRMATION_DELAY).await;
            }
        }
    }

    /// Returns what the log doesn't know yet about this node's new holds. Forgets those that it
    /// knows everything about.
    fn collect_hold_reports(&self, cluster: &Cluster, state: &ClusterState) -> Vec<HoldReport> {
        let (now, run, core) = (now(), self.sender_info().run, self.core.borrow());
        let mut reports = Vec::new();
        cluster.new_holds.borrow_mut().retain(|address, hold| {
            if core.held_since(*address) != Some(hold.since) {
                return false;
            }
            // After a take-over, this node holds the address before the log contains the assignment.
            let is_known = |record: &&AssignmentRecord| record.to == self.me && record.run == run;
            let Some(record) = state.assignments.get(address).filter(is_known) else {
                return true;
            };
            let outage = match &hold.previous {
                Some((id, outage)) => Some(*outage).filter(|_| *id != self.me),
                None => self.outage_since_last_run(hold.since),
            };
            let has_news = match hold.reported_outage {
                None => outage.is_some() || !record.was_held,
                Some(reported) => outage > reported,
            };
            if has_news {
                let to_millis = |time: Duration| u32::try_from(time.as_millis());
                reports.push(HoldReport {
                    address: *address,
                    assignment: record.id.clone(),
                    held_secs: (now - hold.since).as_secs(),
                    outage_ms: outage.map(|outage| to_millis(outage).unwrap_or(u32::MAX)),
                });
            }
            hold.reported_outage = Some(outage.map(|outage| outage + MIN_CLOCK_CHANGE));
            hold.previous.is_none() && now <= hold.since + CLOCK_SETTLING_TIME
        });
        reports
    }

    /// Returns what this node knows of all members. `None` without a cluster, and until the log has
    /// been read.
    ///
    /// This can be expensive with many nodes and addresses. `is_for_placement` leaves out how fit
    /// the other nodes are for settled addresses.
    pub(super) fn cluster_view(&self, is_for_placement: bool) -> Option<ClusterView> {
        let cluster = self.cluster.as_ref()?;
        let (consensus, rules) = (cluster.consensus()?, cluster.placement_rules.get());
        let peers = cluster.network()?.peers();
        let (now, consensus_view) = (now(), consensus.consensus_view());
        let (own_info, state) = (self.sender_info(), consensus.state());
        let differences = cluster.config_differences.borrow();
        let list = &consensus_view.members;
        let ids = [list.unique_voters(), list.nonvoting.clone()].concat();
        // What a node last sent about itself, and when.
        let last_info = |id: &NodeId| -> Option<(Instant, &SenderInfo)> {
            if *id == self.me {
                return Some((now, &own_info));
            }
            let peer = peers.iter().find(|peer| peer.id == *id)?;
            Some((peer.last_contact?, peer.says.as_ref()?))
        };
        let placement_node = |id: &NodeId| {
            let (run, awake) = last_info(id).map_or((0, false), |(received_at, info)| {
                (info.run, info.awake && received_at >= now - rules.node_timeout())
            });
            let stopped_run = peers.iter().find(|peer| peer.id == *id).and_then(|p| p.stopped_run);
            PlacementNode { id: id.clone(), votes: list.contains(id), run, awake, stopped_run }
        };
        let infos: Vec<NodeFacts> = ids
            .iter()
            .map(|id| {
                (id, last_info(id).map(|(_, info)| info), differences.get(id).map(Box::as_ref))
            })
            .collect();
        let core = self.core.borrow();
        let placement_address = |vip: &VipConfig| {
            let address = vip.address;
            let is_promised = core.is_promised(now, address);
            let holder = core.holder(now, address).filter(|holder| {
                holder.heard_at >= now - rules.lease || cluster.has_services && is_promised
            });
            let fitness = |(id, info, difference): &NodeFacts| {
                let lacks = |known: &PeerConfigStatus| known.lacks.binary_search(&address).is_ok();
                // The holder evidently has the address in its configuration, even if that was
                // different a moment ago.
                let is_holder = holder.as_ref().is_some_and(|holder| holder.node == **id);
                match info {
                    Some(info) if is_holder || !difference.is_some_and(lacks) => {
                        info.fitness_for(address)
                    }
                    _ => Fitness::Broken,
                }
            };
            let preferred_nodes = settings::preferred_nodes(vip);
            let group = settings::group(vip);
            let is_settled = is_for_placement
                && group.is_none()
                && holder.as_ref().is_some_and(|holder| {
                    let is_assigned = |newest: &Assignment| {
                        (&newest.to, newest.run) == (&holder.node, holder.run)
                            && newest.id <= holder.assignment
                            && state.assignments.get(&address).is_some_and(|r| r.id == newest.id)
                    };
                    let info = infos.iter().find(|(id, ..)| **id == holder.node);
                    consensus_view.newest_assignments.get(&address).is_some_and(is_assigned)
                        && preferred_nodes.first().is_none_or(|first| *first == holder.node)
                        && !state.cordoned.contains(&holder.node)
                        && info.is_some_and(|info| fitness(info) == Fitness::Fit)
                });
            let fitness = if is_settled { Vec::new() } else { infos.iter().map(fitness).collect() };
            let (holder, held_assignment) =
                holder.map(|holder| (holder.node, holder.assignment)).unzip();
            PlacementAddress {
                address,
                preferred_nodes,
                group,
                is_service: vip.spread.is_service,
                max_release_time: vip.max_release_time(),
                holder,
                held_assignment: held_assignment.unwrap_or_default(),
                is_promised,
                fitness,
                is_settled,
            }
        };
        let addresses = self.vips.borrow().iter().map(placement_address).collect();
        Some(ClusterView {
            me: self.me.clone(),
            nodes: ids.iter().map(placement_node).collect(),
            addresses,
            state,
            consensus_view,
        })
    }
}

async fn write_assignment(consensus: Consensus, command: ClusterCommand) {
    match (consensus.write_command(command.clone()).await, command) {
        (Ok(_), ClusterCommand::Assign { addresses, to, reason, .. }) => match &addresses[..] {
            [address] => info!("assigned {address} to {to}: {reason}"),
            addresses => info!("assigned {} addresses to {to}: {reason}", addresses.len()),
        },
        (Ok(_), _) => {}
        (Err(why), _) => debug!("can't write an assignment to the log: {why}"),
    }
}

//! Keeps the [`History`] in a file, and passes what is new on to the other nodes.

use crate::context::Context;
use crate::core::vip::{Hold, PreviousHolder, VipInput};
use crate::core::{Input, Placement};
use crate::inventory::Origin;
use crate::{settings, stored};
use kube_vip_cluster::peers::{PeerMessage, Route};
use kube_vip_common::text::to_printable;
use kube_vip_holds::{Instant, NodeId, Reason};
use kube_vip_status::history::{
    Arrival, Change, Event, History, OutageCause, STEADY_HOLD_TIME, Silence, collect, to_outage_ms,
};
use kube_vip_sys::clock::wall_time;
use kube_vip_sys::runtime::{self, Notify, now};
use kube_vip_sys::state_writer::StateWriter;
use log::{info, warn};
use smol::future::poll_once;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

const FILE_NAME: &str = "history";

/// How long the entry for a move waits for the last holder's explanation. That node may be cut off.
const CAUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long events are collected, so that VIPs that move together are one change. Thousands of Services
/// take longer than the VIPs of the file.
fn collecting_time(origin: Origin) -> Duration {
    match origin {
        Origin::File => Duration::from_millis(20),
        Origin::Service => Duration::from_secs(1),
    }
}

/// The pause after an outage was written to the file. A backend that flaps must not wear out an SD card.
const SAVE_PAUSE: Duration = Duration::from_secs(10);

/// A failover that a node learns of later than this is no warning any more.
const NEWS_TIME: Duration = Duration::from_secs(60);

/// The history of a peer arrives within this time after it has connected.
const SHARING_TIME: Duration = Duration::from_secs(2);

pub(crate) struct SharedHistory {
    pub recorded: RefCell<History>,
    /// The events that aren't recorded yet.
    pending: RefCell<BTreeMap<Origin, Vec<Event>>>,
    /// When this process has learned of the last move of each VIP in the file.
    moved_at: RefCell<BTreeMap<IpAddr, Instant>>,
    started_at: Instant,
    /// When a peer has last connected.
    connected_at: Cell<Instant>,
    must_save: Notify,
    /// Ends a [`SAVE_PAUSE`] early.
    end_pause: Notify,
}

impl SharedHistory {
    /// Reads the file. If that is missing or damaged, the history starts empty.
    pub(crate) fn read(writer: &StateWriter) -> Self {
        let history = stored::read(writer, FILE_NAME).unwrap_or_default();
        Self {
            recorded: RefCell::new(history),
            pending: RefCell::default(),
            moved_at: RefCell::default(),
            started_at: now(),
            connected_at: Cell::new(now()),
            must_save: Notify::default(),
            end_pause: Notify::default(),
        }
    }

    /// Writes the history file whenever the history has changed.
    pub(crate) async fn keep_saved(self: Rc<Self>, node: Rc<Context>) {
        loop {
            self.must_save.wait().await;
            // This write covers all news so far, so none of it has to end the next pause.
            poll_once(self.end_pause.wait()).await;
            self.save(&node);

            let was_outage = self
                .recorded
                .borrow()
                .changes()
                .last()
                .is_some_and(|last| matches!(last.event, Event::Outage { .. }));
            // Pause after saving an outage. A backend that fails over and over would otherwise
            // cause enough writes to wear out an SD card.
            if was_outage {
                let _ = runtime::timeout(SAVE_PAUSE, self.end_pause.wait()).await;
            }
        }
    }

    /// Has the file written, if it is outdated.
    pub(crate) fn save(&self, node: &Context) {
        let history = self.recorded.borrow();
        if !history.changes().is_empty() {
            stored::save_soon(&node.state_writer, FILE_NAME, &*history);
        }
    }

    /// Returns how a VIP has come to this node.
    pub(crate) fn describe_arrival(&self, node: &Context, vip: IpAddr, hold: &Hold) -> Arrival {
        // If the hold names no previous holder, take the last holder from the history. The reason
        // for the move and the length of the outage are unknown then.
        let Some(PreviousHolder { node: from, reason, left_at }) = hold.previous.clone() else {
            let from = self.recorded.borrow().last_holder(vip).cloned();
            return Arrival { from, ..Arrival::default() };
        };

        // Look for a handover command that has sent the VIP to this process. The Raft log stores
        // handovers under the anchor, which is the first VIP of a group.
        let anchor = node.core().vip(vip).and_then(|local| local.settings.anchor).unwrap_or(vip);
        let handover = node
            .cluster()
            .and_then(|cluster| cluster.consensus.state().handovers.get(&anchor).cloned())
            .filter(|handover| handover.to == node.run);

        // The outage lasts until this node has added the VIP, or until now if that is still to
        // come.
        let outage = hold.added_at.unwrap_or_else(now) - left_at;
        // A normal failover takes one lease. If this node only got its quorum more than two leases
        // after the previous holder left, blame the outage on the missing quorum.
        let failover_end = left_at + settings::longest_lease(&node.inventory()) * 2;
        let moved_at = self.moved_at.borrow().get(&vip).copied().unwrap_or(self.started_at);
        Arrival {
            from: Some(from),
            reason: Some(reason),
            ordered_by: handover.map(|handover| handover.ordered_by),
            cause: None,
            lacked_quorum: node.core().quorum_since > failover_end,
            was_steady: left_at - moved_at >= STEADY_HOLD_TIME,
            outage_ms: Some(to_outage_ms(outage)),
        }
    }

    /// Queues a history entry for a VIP that this node has just added. The entry is normally a
    /// move. It is an outage if the VIP hasn't come from another node, and `silence` says for how
    /// long and why the VIP was gone from this node.
    pub(crate) fn record_arrival(
        self: &Rc<Self>,
        node: &Rc<Context>,
        vip: IpAddr,
        hold: &Hold,
        silence: Option<(Duration, Silence)>,
    ) {
        let has_moved = hold.previous.as_ref().is_some_and(|previous| previous.node != node.me);
        if !has_moved && let Some((time, why)) = silence {
            // A node of a pair that returns with only the router's vote can't know whether its partner
            // has served the VIP meanwhile. It only knows how long the outage was at most.
            let was_cut_off = why == Silence::NoQuorum && !node.has_quorum();
            let is_leased = node.core().vip(vip).is_some_and(|local| local.is_leased());
            if was_cut_off && !is_leased && time > node.config().lease {
                self.record_return(node, vip, time);
            } else {
                self.record_silence(node, vip, time, why);
            }
            return;
        }

        let arrival = self.describe_arrival(node, vip, hold);
        self.record_soon(node, vip, Event::Moved { vips: vec![vip], arrival });
    }

    /// Records that this node has a VIP again, after it was cut off for the time `absence`.
    fn record_return(self: &Rc<Self>, node: &Rc<Context>, vip: IpAddr, absence: Duration) {
        let arrival = Arrival {
            from: Some(node.me.clone()),
            reason: Some(Reason::Lost),
            lacked_quorum: true,
            outage_ms: Some(to_outage_ms(absence)),
            ..Arrival::default()
        };
        self.record_soon(node, vip, Event::Moved { vips: vec![vip], arrival });
    }

    /// Logs, counts and records that a VIP hasn't answered for `silent_for`, a period that ends
    /// now.
    pub(crate) fn record_silence(
        self: &Rc<Self>,
        node: &Rc<Context>,
        vip: IpAddr,
        silent_for: Duration,
        why: Silence,
    ) {
        // Change the reason from `NoQuorum` to `Stall` if this node's event loop was stalled during
        // the silence or shortly before it. A stalled node reads the voters' answers too late, and
        // loses its quorum although the voters are fine.
        let silent_since = now() - silent_for;
        let stalls_count_from = silent_since - settings::hold_margin(&node.inventory());
        let has_stalled =
            why == Silence::NoQuorum && node.loop_delay.borrow().stalled_at > stalls_count_from;
        let why = if has_stalled { Silence::Stall } else { why };
        node.handle_vip(vip, VipInput::Silent(silent_for, why));

        let outage = Event::Outage {
            vips: vec![vip],
            cause: OutageCause::Silence(why),
            outage_ms: to_outage_ms(silent_for),
        };
        self.record_soon(node, vip, outage);
    }

    /// Records an event after [`collecting_time`], together with others like it.
    fn record_soon(self: &Rc<Self>, node: &Rc<Context>, vip: IpAddr, event: Event) {
        let is_service = node.core().vip(vip).is_some_and(|local| local.settings.is_service);
        let origin = if is_service { Origin::Service } else { Origin::File };

        let mut pending = self.pending.borrow_mut();
        // The first event of a batch starts the task that will record the whole batch.
        if !pending.contains_key(&origin) {
            runtime::spawn(self.clone().record_pending(node.clone(), origin));
        }
        collect(pending.entry(origin).or_default(), event);
    }

    /// Waits for more events to be queued, and then records all queued events of this `origin`.
    async fn record_pending(self: Rc<Self>, node: Rc<Context>, origin: Origin) {
        runtime::sleep(collecting_time(origin)).await;
        let events = self.pending.borrow_mut().remove(&origin);
        for mut event in events.into_iter().flatten() {
            if let Event::Moved { vips, arrival } = &mut event {
                // If the previous holder doesn't answer in time, the move is recorded without a
                // cause.
                let _ = runtime::timeout(CAUSE_TIMEOUT, add_cause(&node, vips, arrival)).await;
            }
            self.record(&node, event);
        }
    }

    /// Records what has just happened on this node.
    pub(crate) fn record(&self, node: &Context, event: Event) {
        let news = self.recorded.borrow_mut().record(node.me.clone(), event, wall_time());
        self.pass_on(node, &node.me, news);
    }

    /// Adds the changes that a peer has sent.
    pub(crate) fn merge(&self, node: &Context, from: &NodeId, changes: Vec<Change>) {
        let news = self.recorded.borrow_mut().merge(changes);
        self.pass_on(node, from, news);
    }

    /// Sends the whole history to a peer that has just connected.
    pub(crate) fn share(&self, node: &Context, peer: &NodeId) {
        self.connected_at.set(now());
        let changes = self.recorded.borrow().changes().to_vec();
        node.send(peer, PeerMessage::History(changes), Route::Connection);
    }

    /// Sends new changes to all peers but the one they came `from`, and logs and saves them.
    fn pass_on(&self, node: &Context, from: &NodeId, news: Vec<Change>) {
        if news.is_empty() {
            return;
        }

        for peer in node.peers().iter().filter(|peer| peer.id != *from) {
            node.send(&peer.id, PeerMessage::History(news.clone()), Route::Connection);
        }
        for change in &news {
            self.log_change(change);
            self.note_move(node, change);
        }

        // Only outages may wait. A move often follows one, and says who had the VIP last.
        if news.iter().any(|change| !matches!(change.event, Event::Outage { .. })) {
            self.end_pause.notify();
        }
        self.must_save.notify();
        self.update_placements(node);
    }

    /// Records the time of a change, if it is the newest move of a VIP in the file.
    fn note_move(&self, node: &Context, change: &Change) {
        let history = self.recorded.borrow();
        for vip in &node.config().vips {
            let newest_move = history.moves(vip.address).next_back();
            if newest_move.is_some_and(|(newest, _)| newest == change) {
                self.moved_at.borrow_mut().insert(vip.address, now());
            }
        }
    }

    /// Logs a move or an outage, but only if it is the newest entry in the history for its first
    /// VIP. Peers also send old entries, which would be misleading in the log.
    fn log_change(&self, change: &Change) {
        let Some(vip) = change.event.vips().first() else { return };
        let history = self.recorded.borrow();
        let newest = history.changes().iter().rfind(|other| other.event.vips().contains(vip));
        if newest != Some(change) {
            return;
        }

        // Old entries only arrive when a peer connects. At other times the date, which may be wrong
        // on either node, isn't needed.
        let may_be_old = now() < self.connected_at.get() + SHARING_TIME;
        let has_recent_date =
            wall_time() < Duration::from_secs(change.at).saturating_add(NEWS_TIME);
        let is_recent = !may_be_old || has_recent_date;
        let text = to_printable(&change.to_string());
        if !is_recent {
            info!("{text} (some time ago)");
        } else if change.is_failure() {
            warn!("{text}");
        } else {
            info!("{text}");
        }
    }

    /// Tells the core two facts about each VIP: which handover command in the Raft log has sent the
    /// VIP to this process, and how often the history says that the VIP has failed on this node.
    pub(crate) fn update_placements(&self, node: &Context) {
        let history = self.recorded.borrow();
        let state = node.cluster().map(|cluster| cluster.consensus.state()).unwrap_or_default();

        let mut placements = BTreeMap::new();
        for vip in &node.inventory().vips {
            let mut placement = Placement::default();

            // A handover is stored under the anchor: the first VIP of a group, or else the VIP
            // itself.
            let anchor = vip.config.group.unwrap_or(vip.address());
            if let Some(handover) = state.handovers.get(&anchor)
                && handover.to == node.run
            {
                placement.handover = handover.number;
            }
            if vip.origin == Origin::File {
                placement.failures = history.failures(vip.address(), &node.me);
            }

            if placement != Placement::default() {
                placements.insert(vip.address(), placement);
            }
        }

        node.handle(Input::Placements(placements));
    }
}

/// If the VIPs have moved because of a fault, asks the previous holder for that fault, and adds it
/// to `arrival`. Also extends the outage back to the start of the fault, such as the first failed
/// health check, because clients have had no answers since then.
async fn add_cause(node: &Context, vips: &[IpAddr], arrival: &mut Arrival) {
    // Return unless the reason can stem from a fault of the previous holder. `NoQuorum` can: a
    // holder whose link is down often loses its quorum before it reacts to the link itself.
    if !matches!(arrival.reason, Some(Reason::Unable | Reason::Fitter | Reason::NoQuorum)) {
        return;
    }

    let Some(from) = &arrival.from else { return };
    let Some(cluster) = node.cluster() else { return };
    let Some(report) = cluster.ask_for_report(from).await else { return };

    // If the VIPs have different causes, take the one that comes first in the order of `Obstacle`.
    let causes = vips.iter().filter_map(|vip| report.facts.obstacles.get(vip));
    arrival.cause = causes.min_by_key(|cause| cause.obstacle).cloned();

    for vip in vips {
        let Some(failing_ms) = report.failing_ms.get(vip) else { continue };
        let Some(added_at) = node.core().vip(*vip).and_then(|local| local.hold.added_at) else {
            continue;
        };

        // `failing_ms` counts until now, but the clients' outage ended when this node added the
        // VIP. Subtract the time since then.
        let outage = Duration::from_millis(*failing_ms).saturating_sub(now() - added_at);
        arrival.outage_ms = arrival.outage_ms.max(Some(to_outage_ms(outage)));
    }
}

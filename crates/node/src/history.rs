//! Keeps the [`History`] in a file, and passes what is new on to the other nodes.

use crate::context::{Context, sleep_roughly};
use crate::core::vip::{Hold, LocalVip, PreviousHolder, VipInput};
use crate::core::{Input, Placement};
use crate::inventory::{Inventory, Origin};
use crate::{settings, stored};
use kube_vip_cluster::peers::{PeerMessage, Route};
use kube_vip_common::log_once::LogOnce;
use kube_vip_common::text::to_printable;
use kube_vip_holds::{Instant, NodeId, Reason, usable_part};
use kube_vip_status::history::{
    Arrival, Change, EndedHold, Event, History, OutageCause, Silence, collect, to_outage_ms,
};
use kube_vip_status::{Cause, Obstacle};
use kube_vip_sys::clock::wall_time;
use kube_vip_sys::runtime::{self, Notify, now};
use kube_vip_sys::state_writer::StateWriter;
use log::{info, warn};
use smol::future::poll_once;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

const FILE_NAME: &str = "history";

/// How long the entry for a move waits for the last holder's explanation. That node may be cut off.
const CAUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// If the last holder takes longer to answer, its figure only gives a bound.
const PROMPT_ANSWER: Duration = Duration::from_millis(100);
/// How long TCP may take to deliver what it has queued during a hiccup.
const RETRANSMISSION_TIME: Duration = Duration::from_secs(2);
/// For how long after a move the last holder's reports still explain it.
const EXPLAINING_TIME: Duration = Duration::from_secs(10);

/// How long events are collected, so that VIPs that move together are one change. Thousands of Services
/// take longer than the VIPs of the file.
fn collecting_time(origin: Origin) -> Duration {
    match origin {
        Origin::File => Duration::from_millis(20),
        Origin::Service => Duration::from_secs(1),
    }
}

/// A repeated outage is logged this often, and saved hardly more often. A crash loop must not wear out an SD card.
const REPEAT_INTERVAL: Duration = Duration::from_hours(1);
/// How many repeated outages are remembered for [`REPEAT_INTERVAL`].
const MAX_LOGGED_REPEATS: usize = 64;

/// How often the failures of the last hour are counted again.
const PLACEMENT_INTERVAL: Duration = Duration::from_secs(30);

/// A failover that a node learns of later than this is no warning any more.
const NEWS_TIME: Duration = Duration::from_secs(60);

/// The history of a peer arrives within this time after it has connected.
const SHARING_TIME: Duration = Duration::from_secs(2);

/// How the last hold of a VIP on this node has ended.
pub(crate) struct LastHold {
    /// The time of the last proof that the VIP was served.
    pub proven_at: Instant,
    pub cause: Option<Cause>,
}

/// The event with which a VIP has come to this node, for the hook `gained`.
struct ArrivalNote {
    event: Event,
    /// The cause and the downtime may still change.
    is_pending: bool,
}

pub(crate) struct SharedHistory {
    pub recorded: RefCell<History>,
    /// The events that aren't recorded yet.
    pending: RefCell<BTreeMap<Origin, Vec<Event>>>,
    /// When a peer has last connected.
    connected_at: Cell<Instant>,
    must_save: Notify,
    /// Some news can't wait for [`REPEAT_INTERVAL`].
    must_save_now: Notify,
    /// Knows each repeated outage by its [`Change::first_order`].
    repeat_log: LogOnce<u64>,
    /// For the VIPs that have left this node, until they return.
    last_holds: RefCell<BTreeMap<IpAddr, LastHold>>,
    /// For the VIPs with hooks.
    arrivals: RefCell<BTreeMap<IpAddr, ArrivalNote>>,
    /// The VIPs that nobody wanted for a while, so that their last holder in the history explains nothing.
    retired_vips: RefCell<BTreeSet<IpAddr>>,
}

impl SharedHistory {
    /// Reads the file. If that is missing or damaged, the history starts empty.
    pub(crate) fn read(writer: &StateWriter) -> Self {
        let history = stored::read(writer, FILE_NAME).unwrap_or_default();
        Self {
            recorded: RefCell::new(history),
            pending: RefCell::default(),
            connected_at: Cell::new(now()),
            must_save: Notify::default(),
            must_save_now: Notify::default(),
            repeat_log: LogOnce::repeating(REPEAT_INTERVAL, MAX_LOGGED_REPEATS),
            last_holds: RefCell::default(),
            arrivals: RefCell::default(),
            retired_vips: RefCell::default(),
        }
    }

    /// Writes the history file whenever the history has changed.
    pub(crate) async fn keep_saved(self: Rc<Self>, node: Rc<Context>) {
        loop {
            self.must_save.wait().await;
            let _ = runtime::timeout(REPEAT_INTERVAL, self.must_save_now.wait()).await;

            // This write covers all news so far.
            poll_once(self.must_save.wait()).await;
            self.save(&node);
        }
    }

    /// Lets old failures cease to count, even if nothing else happens.
    pub(crate) async fn keep_placements_fresh(self: Rc<Self>, node: Rc<Context>) {
        loop {
            sleep_roughly(PLACEMENT_INTERVAL).await;
            self.update_placements(&node);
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
        let last_holder = self.recorded.borrow().last_holder(vip).cloned();
        // If the hold names no previous holder, take the last holder from the history. The reason
        // for the move and the length of the outage are unknown then.
        let Some(PreviousHolder { node: from, reason, left_at, proven_at }) = hold.previous.clone()
        else {
            let was_retired = self.retired_vips.borrow().contains(&vip);
            let from = if was_retired { None } else { last_holder };
            return Arrival { from, ..Arrival::default() };
        };

        // While this node was frozen or cut off, its voter may have missed a whole hold.
        let was_away = from == node.me && matches!(reason, Reason::Lost | Reason::NoQuorum);
        if was_away && last_holder.as_ref().is_some_and(|last| *last != node.me) {
            return Arrival { from: last_holder, reason: Some(Reason::Lost), ..Arrival::default() };
        }

        // Look for a handover command that has sent the VIP to this process. The Raft log stores
        // handovers under the anchor, which is the first VIP of a group.
        let anchor = node.core().vip(vip).and_then(|local| local.settings.anchor).unwrap_or(vip);
        let handover = node
            .cluster()
            .and_then(|cluster| cluster.consensus.state().handovers.get(&anchor).cloned())
            .filter(|handover| handover.to == node.run);

        // The outage lasts until this node has added the VIP, or until now if that is still to
        // come.
        let outage = hold.added_at.unwrap_or_else(now) - proven_at;

        // Only the last holder knows when its fault began. And if this node has just been stalled or
        // cut off, the news of a release may have waited for any time.
        let has_stalled = node.loop_delay.borrow().stalled_at + PROMPT_ANSWER > left_at;
        let was_cut_off = node.core().silences.was_silent_after(left_at - RETRANSMISSION_TIME);
        let is_news_late = has_stalled || was_cut_off;
        let is_outage_known = if reason.is_failure() {
            !is_fault(reason) && !was_failing(node, &from, vip)
        } else {
            !is_news_late
        };

        // A normal failover takes one lease. If this node only got its quorum more than two leases
        // after the previous holder left, blame the outage on the missing quorum.
        let failover_end = left_at + settings::longest_lease(&node.inventory()) * 2;
        Arrival {
            from: Some(from),
            reason: Some(reason),
            ordered_by: handover.map(|handover| handover.ordered_by),
            cause: None,
            lacked_quorum: node.core().quorum_since > failover_end,
            outage_ms: is_outage_known.then(|| to_outage_ms(outage)),
            is_upper_bound: reason.is_failure() || proven_at < left_at,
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
        let last_hold = self.last_holds.borrow_mut().remove(&vip);
        let arrival = self.describe_arrival(node, vip, hold);
        self.retired_vips.borrow_mut().remove(&vip);
        let has_moved = arrival.from.as_ref().is_some_and(|from| *from != node.me);
        let event = match (silence, last_hold) {
            (Some((time, why)), Some(last_hold)) if !has_moved => {
                note_return(node, vip, last_hold, time, why)
            }
            _ => Event::Moved { vips: vec![vip], arrival },
        };

        if node.core().vip(vip).is_some_and(|local| local.settings.has_hooks) {
            let note = ArrivalNote { event: event.clone(), is_pending: true };
            self.arrivals.borrow_mut().insert(vip, note);
        }
        self.record_soon(node, vip, event);
    }

    /// Returns the event with which a VIP that has hooks has come to this node.
    pub(crate) fn arrival_event(&self, vip: IpAddr) -> Option<Event> {
        self.arrivals.borrow().get(&vip).map(|note| note.event.clone())
    }

    /// Returns true while [`Self::arrival_event`] may still change.
    pub(crate) fn is_arrival_pending(&self, vip: IpAddr) -> bool {
        self.arrivals.borrow().get(&vip).is_some_and(|note| note.is_pending)
    }

    /// Keeps later hooks from reporting the VIP's arrival as news.
    pub(crate) fn forget_arrival(&self, vip: IpAddr) {
        self.arrivals.borrow_mut().remove(&vip);
    }

    /// Gives the hooks that wait for `event` its final cause and downtime.
    fn complete_arrivals(&self, event: &Event) {
        let mut arrivals = self.arrivals.borrow_mut();
        for vip in event.vips() {
            let Some(note) = arrivals.get_mut(vip).filter(|note| note.is_pending) else { continue };
            match (&mut note.event, event) {
                (Event::Moved { arrival, .. }, Event::Moved { arrival: recorded, .. }) => {
                    arrival.clone_from(recorded)
                }
                (Event::Outage { outage_ms, .. }, Event::Outage { outage_ms: recorded, .. }) => {
                    *outage_ms = *recorded
                }
                _ => continue,
            }
            note.is_pending = false;
        }
    }

    /// Remembers how a hold has ended, for the entry of the VIP's next holder.
    pub(crate) fn record_departure(&self, vip: IpAddr, last_hold: LastHold) {
        self.last_holds.borrow_mut().insert(vip, last_hold);
    }

    /// Returns what the VIP's next holder needs to know, unless that node has had time to ask.
    pub(crate) fn describe_ended_hold(&self, local: &LocalVip) -> Option<EndedHold> {
        if local.holder.node.is_some() && now() > local.holder.since + EXPLAINING_TIME {
            return None;
        }

        let last_holds = self.last_holds.borrow();
        let LastHold { proven_at, cause } = last_holds.get(&local.settings.address)?;
        Some(EndedHold { unserved_ms: to_outage_ms(now() - *proven_at), cause: cause.clone() })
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
        let cause = OutageCause::Silence(count_silence(node, vip, silent_for, why));
        let outage_ms = to_outage_ms(silent_for + unproven_time(node, vip, why));
        let outage = Event::Outage {
            vips: vec![vip],
            is_lower_bound: false,
            cause,
            outage_ms,
            balancer: None,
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
                let _ =
                    runtime::timeout(CAUSE_TIMEOUT, ask_last_holder(&node, vips, arrival)).await;
            }
            self.complete_arrivals(&event);
            self.record(&node, event);
            node.notify_change();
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
        let explained = news.iter().filter_map(|change| self.add_own_cause(node, change)).collect();
        self.pass_on(node, from, news);

        let explained = self.recorded.borrow_mut().merge(explained);
        self.pass_on(node, &node.me, explained);
    }

    /// Returns a new version of the failover that has ended this node's last hold, if only this
    /// node knows the cause. To the others, a pulled cable looks like a power cut.
    fn add_own_cause(&self, node: &Context, change: &Change) -> Option<Change> {
        let vip = *change.event.vips().first()?;
        let cause = self.last_holds.borrow().get(&vip)?.cause.clone()?;

        let history = self.recorded.borrow();
        let (last_own_move, arrival) = history.moves(vip).rfind(|(change, arrival)| {
            change.node == node.me || arrival.from.as_ref() == Some(&node.me)
        })?;
        let has_ended_last_hold = last_own_move == change && change.node != node.me;
        let lacks_cause = arrival.cause.is_none() && arrival.reason.is_some_and(Reason::is_failure);
        if !has_ended_last_hold || !lacks_cause {
            return None;
        }

        let arrival = Arrival { cause: Some(cause), ..arrival.clone() };
        let event = Event::Moved { vips: change.event.vips().to_vec(), arrival };
        Some(Change { event, ..change.clone() })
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

        send_to_peers(node, from, &news);
        for change in &news {
            self.log_change(change);
        }

        // The more often an outage repeats, the more seldom it is saved.
        let is_due =
            |change: &Change| change.repeats.is_none_or(|repeats| repeats.count.is_power_of_two());
        if news.iter().any(is_due) {
            self.must_save_now.notify();
        }
        self.must_save.notify();
        self.update_placements(node);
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

        if change.repeats.is_some() && !self.repeat_log.should_log(now(), change.first_order()) {
            return;
        }

        // Old entries only arrive when a peer connects. At other times the date, which may be wrong
        // on either node, isn't needed.
        let may_be_old = now() < self.connected_at.get() + SHARING_TIME;
        let has_recent_date =
            wall_time() < Duration::from_secs(change.at).saturating_add(NEWS_TIME);
        let is_recent = !may_be_old || has_recent_date;
        // If no node has seen the last hold end, that may have been an ordinary update.
        let is_reason_unknown =
            change.event.arrival().is_some_and(|arrival| arrival.reason.is_none());

        let text = to_printable(&change.to_string());
        if !is_recent {
            info!("{text} (some time ago)");
        } else if change.is_failure() && !is_reason_unknown {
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
                placement.failures = history.failures(vip.address(), &node.me, wall_time());
            }

            if placement != Placement::default() {
                placements.insert(vip.address(), placement);
            }
        }

        node.handle(Input::Placements(placements));
    }

    /// Notes the VIPs that leave the inventory, and those that a reload adds. A Service's VIP that
    /// appears may have been wanted all the time, because their list only comes after the start.
    pub(crate) fn note_vip_changes(&self, old: &Inventory, new: &Inventory) {
        let [before, after] = [old, new].map(|all| BTreeSet::from_iter(all.vip_addresses()));
        let of_file = new.vips.iter().filter(|vip| vip.origin == Origin::File);
        let added = of_file.map(|vip| vip.address()).filter(|vip| !before.contains(vip));
        let changed = added.chain(before.difference(&after).copied());

        let history = self.recorded.borrow();
        let with_past = changed.filter(|vip| history.last_holder(*vip).is_some());
        self.retired_vips.borrow_mut().extend(with_past);
    }

    /// Frees the memory for VIPs that are no longer configured.
    pub(crate) fn forget_removed_vips(&self, node: &Context) {
        let core = node.core();
        self.last_holds.borrow_mut().retain(|vip, _| core.vip(*vip).is_some());
        self.arrivals.borrow_mut().retain(|vip, _| core.vip(*vip).is_some());
    }
}

/// Returns true if the last facts of `peer` said that clients of the VIP got no answer there.
fn was_failing(node: &Context, peer: &NodeId, vip: IpAddr) -> bool {
    let Some(cluster) = node.cluster() else { return false };
    let last_facts = cluster.last_facts.borrow();
    let Some(facts) = last_facts.get(peer) else { return false };
    facts.obstacle(vip).is_some_and(Obstacle::is_behind_vip) && !facts.partly_served.contains(&vip)
}

fn send_to_peers(node: &Context, except: &NodeId, news: &[Change]) {
    for peer in node.peers().iter().filter(|peer| peer.id != *except) {
        node.send(&peer.id, PeerMessage::History(news.to_vec()), Route::Connection);
    }
}

/// Returns true if a holder gives its VIP up because of a fault that it has found itself.
pub(crate) fn is_fault(reason: Reason) -> bool {
    matches!(reason, Reason::Unable | Reason::Fitter)
}

/// Returns for how long clients may have had no answer before the VIP fell silent. If the deadline
/// has passed, the last proof is the renewal that has set the deadline.
pub(crate) fn unproven_time(node: &Context, vip: IpAddr, why: Silence) -> Duration {
    if !matches!(why, Silence::NoQuorum | Silence::Stall) {
        return Duration::ZERO;
    }

    let is_leased = node.core().vip(vip).is_some_and(LocalVip::is_leased);
    usable_part(if is_leased {
        node.config().kubernetes_lease
    } else {
        node.inventory().shortest_lease
    })
}

/// Counts a silence that ends now, and returns its real cause.
fn count_silence(node: &Context, vip: IpAddr, silent_for: Duration, why: Silence) -> Silence {
    // Change the reason from `NoQuorum` to `Stall` if this node's event loop was stalled during
    // the silence or shortly before it. A stalled node reads the voters' answers too late, and
    // loses its quorum although the voters are fine.
    let silent_since = now() - silent_for;
    let stalls_count_from = silent_since - settings::hold_margin(&node.inventory());
    let has_stalled =
        why == Silence::NoQuorum && node.loop_delay.borrow().stalled_at > stalls_count_from;
    let why = if has_stalled { Silence::Stall } else { why };

    node.handle_vip(vip, VipInput::Silent(silent_for, why));
    why
}

/// Counts the silence of a VIP that is back on this node, and returns the event for it.
fn note_return(
    node: &Context,
    vip: IpAddr,
    last_hold: LastHold,
    silent_for: Duration,
    why: Silence,
) -> Event {
    let outage_ms = to_outage_ms(now() - last_hold.proven_at);

    // A node of a pair that returns with only the router's vote can't know whether its partner
    // has served the VIP meanwhile. So this counts as a move.
    let was_cut_off = why == Silence::NoQuorum && !node.has_quorum();
    let is_leased = node.core().vip(vip).is_some_and(LocalVip::is_leased);
    if was_cut_off && !is_leased && silent_for > node.config().lease {
        let arrival = Arrival {
            from: Some(node.me.clone()),
            reason: Some(Reason::Lost),
            lacked_quorum: true,
            outage_ms: Some(outage_ms),
            is_upper_bound: true,
            ..Arrival::default()
        };
        return Event::Moved { vips: vec![vip], arrival };
    }

    let why = count_silence(node, vip, silent_for, why);
    let cause = match last_hold.cause {
        Some(cause) if why == Silence::Released => OutageCause::Failure(cause),
        _ => OutageCause::Silence(why),
    };
    Event::Outage { vips: vec![vip], is_lower_bound: false, cause, outage_ms, balancer: None }
}

/// Asks the previous holder why the VIPs have left it, and when it has last served them. Adds both
/// to `arrival`.
async fn ask_last_holder(node: &Context, vips: &[IpAddr], arrival: &mut Arrival) {
    if matches!(arrival.reason, None | Some(Reason::Lost)) {
        return;
    }
    let Some(from) = &arrival.from else { return };
    let Some(cluster) = node.cluster() else { return };
    if !node.peers().iter().any(|peer| peer.id == *from && peer.is_present) {
        return;
    }

    let with_time = |vip: &IpAddr| Some((*vip, node.core().vip(*vip)?.hold.added_at?));
    let added: BTreeMap<IpAddr, Instant> = vips.iter().filter_map(with_time).collect();
    let asked_at = now();
    let Some(report) = cluster.ask_for_report(from).await else { return };

    // If the VIPs have different causes, take the one that comes first in the order of `Obstacle`.
    let causes = vips.iter().filter_map(|vip| report.ended_holds.get(vip)?.cause.as_ref());
    arrival.cause = causes.min_by_key(|cause| cause.obstacle).cloned();

    // The report was written between the question and the answer. A bound assumes the worst.
    arrival.is_upper_bound |= now() - asked_at > PROMPT_ANSWER;
    let written_at = if arrival.is_upper_bound { asked_at } else { now() };
    let since_release = Duration::from_millis(arrival.outage_ms.unwrap_or(0).into());
    for (vip, added_at) in added {
        let Some(ended) = report.ended_holds.get(&vip) else { continue };
        let proven_at = written_at - Duration::from_millis(ended.unserved_ms.into());
        let outage = added_at - proven_at;

        // If the last proof is older than the release, as with a hung keeper, the VIP may have
        // answered in between.
        arrival.is_upper_bound |= outage > since_release + PROMPT_ANSWER;
        arrival.outage_ms = arrival.outage_ms.max(Some(to_outage_ms(outage)));
    }
}

//! Keeps the [`History`] in a file, and passes what is new on to the other nodes.

use crate::context::Context;
use crate::core::address::{AddressInput, Hold, Silence};
use crate::core::{Input, Placement};
use crate::inventory::{Origin, Vip};
use crate::{settings, stored};
use kube_vip_cluster::history::{Arrival, Change, Event, History};
use kube_vip_cluster::peers::{PeerMessage, Route};
use kube_vip_common::text::to_printable;
use kube_vip_holds::{NodeId, Reason};
use kube_vip_status::{ChangeStatus, explanation};
use kube_vip_sys::clock::wall_time;
use kube_vip_sys::runtime::{self, Notify, now};
use log::{Level, log};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

const FILE_NAME: &str = "history";

/// How long arrivals are collected, so that VIPs that move together are one change. Thousands
/// of Services take longer than the VIPs of the configuration.
const COLLECTING_TIME: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];

/// A failover that a node learns of later than this is no warning any more.
const NEWS_TIME: Duration = Duration::from_secs(60);

/// VIPs that have come for the same reason.
type Arrived = (Vec<IpAddr>, Arrival);

pub(crate) struct SharedHistory {
    pub log: RefCell<History>,
    /// VIPs that have arrived, but aren't recorded yet: of the configuration, and of Services.
    arrivals: [RefCell<Vec<Arrived>>; 2],
    unsaved: Notify,
}

impl SharedHistory {
    /// Blocks.
    pub(crate) fn read(state_dir: &Path) -> Self {
        let history = stored::read(&state_dir.join(FILE_NAME)).unwrap_or_default();
        Self {
            log: RefCell::new(history),
            arrivals: Default::default(),
            unsaved: Notify::default(),
        }
    }

    /// Writes the file whenever the history has changed. If that fails, only the history is lost.
    pub(crate) async fn keep_saved(self: Rc<Self>, node: Rc<Context>) {
        let path = node.config().state_dir.join(FILE_NAME);
        loop {
            self.unsaved.wait().await;
            let history = self.log.borrow().clone();
            let _ = stored::write(&path, &history).await;
        }
    }

    /// Has the file written in a moment, although the history hasn't changed.
    pub(crate) fn save_again(&self) {
        self.unsaved.notify();
    }

    /// Returns how a VIP has come to this node.
    pub(crate) fn describe_arrival(&self, node: &Context, address: IpAddr, hold: &Hold) -> Arrival {
        let Some((from, reason, left_at)) = hold.previous.clone() else {
            let from = self.log.borrow().last_holder(address).cloned();
            return Arrival { from: from.map(|id| (id, Reason::Stopped)), ..Arrival::default() };
        };
        let anchor =
            node.core().address(address).and_then(|it| it.settings.anchor).unwrap_or(address);
        let handover =
            node.cluster().and_then(|it| it.consensus.state().handovers.get(&anchor).cloned());
        let outage = hold.added_at.unwrap_or_else(now) - left_at;
        // A failover needs one lease.
        let failover_end = left_at + settings::longest_lease(&node.inventory()) * 2;
        Arrival {
            from: Some((from, reason)),
            ordered_by: handover.filter(|it| it.to == node.run).map(|it| it.ordered_by),
            cause: None,
            lacked_quorum: node.core().quorum_since > failover_end,
            outage_ms: Some(u32::try_from(outage.as_millis()).unwrap_or(u32::MAX)),
        }
    }

    /// Records in a moment that this node has got a VIP. If it was the last holder too, that is no
    /// move but the end of a `silence`.
    pub(crate) fn record_arrival(
        self: &Rc<Self>,
        node: &Rc<Context>,
        address: IpAddr,
        hold: &Hold,
        silence: Option<(Duration, Silence)>,
    ) {
        match silence.filter(|_| hold.previous.as_ref().is_none_or(|(id, ..)| *id == node.me)) {
            Some((time, why)) => self.record_silence(node, address, time, why),
            None => self.collect_arrival(node, address, self.describe_arrival(node, address, hold)),
        }
    }

    /// Records in the log, the metrics and the history that a VIP has been silent until now.
    pub(crate) fn record_silence(
        self: &Rc<Self>,
        node: &Rc<Context>,
        address: IpAddr,
        time: Duration,
        why: Silence,
    ) {
        // A node that stalls misses the answers of the others.
        let began = now() - time - settings::hold_margin(&node.inventory());
        let has_stalled = why == Silence::NoQuorum && node.loop_delay.borrow().stalled_at > began;
        let why = if has_stalled { Silence::Stall } else { why };
        node.handle_address(address, AddressInput::Silent(time, why));
        let arrival = Arrival {
            from: Some((node.me.clone(), Reason::Lost)),
            cause: Some(why.names().1.to_owned()),
            outage_ms: Some(u32::try_from(time.as_millis()).unwrap_or(u32::MAX)),
            ..Arrival::default()
        };
        self.collect_arrival(node, address, arrival);
    }

    fn collect_arrival(self: &Rc<Self>, node: &Rc<Context>, address: IpAddr, arrival: Arrival) {
        let kind =
            usize::from(node.core().address(address).is_some_and(|it| it.settings.is_service));
        let mut arrivals = self.arrivals[kind].borrow_mut();
        if arrivals.is_empty() {
            runtime::spawn(self.clone().record_arrivals(node.clone(), kind));
        }
        let is_alike = |known: &Arrival| known.describe(&node.me) == arrival.describe(&node.me);
        match arrivals.iter_mut().find(|(_, known)| is_alike(known)) {
            Some((addresses, known)) => {
                addresses.push(address);
                known.outage_ms = known.outage_ms.max(arrival.outage_ms);
            }
            None => arrivals.push((vec![address], arrival)),
        }
    }

    async fn record_arrivals(self: Rc<Self>, node: Rc<Context>, kind: usize) {
        runtime::sleep(COLLECTING_TIME[kind]).await;
        for (mut addresses, mut arrival) in self.arrivals[kind].take() {
            addresses.sort_unstable();
            addresses.dedup();
            add_cause(&node, addresses[0], &mut arrival).await;
            self.record(&node, Event::Moved(addresses, arrival));
        }
    }

    /// Records what has just happened on this node.
    pub(crate) fn record(&self, node: &Context, event: Event) {
        let news = self.log.borrow_mut().record(node.me.clone(), event, wall_time());
        self.pass_on(node, &node.me, news);
    }

    /// Adds the changes that a peer has sent.
    pub(crate) fn merge(&self, node: &Context, from: &NodeId, changes: Vec<Change>) {
        let news = self.log.borrow_mut().merge(changes);
        self.pass_on(node, from, news);
    }

    /// Sends the whole history to a peer that has just connected.
    pub(crate) fn share(&self, node: &Context, peer: &NodeId) {
        let changes = self.log.borrow().changes().to_vec();
        node.send(peer, PeerMessage::History(changes), Route::Connection);
    }

    fn pass_on(&self, node: &Context, from: &NodeId, news: Vec<Change>) {
        if news.is_empty() {
            return;
        }
        for peer in node.peers().iter().filter(|peer| peer.id != *from) {
            node.send(&peer.id, PeerMessage::History(news.clone()), Route::Connection);
        }
        news.iter().for_each(|change| self.log_move(node, change));
        self.unsaved.notify();
        self.update_placements(node);
    }

    /// Logs a move, unless it is outdated. The holder has logged its own silences already.
    fn log_move(&self, node: &Context, change: &Change) {
        let Event::Moved(addresses, arrival) = &change.event else { return };
        let history = self.log.borrow();
        let last = addresses.first().and_then(|address| history.moves(*address).next_back());
        let is_own_silence =
            change.node == node.me && arrival.from.as_ref().is_some_and(|(id, _)| *id == node.me);
        if last.is_some_and(|(last, _)| last == change) && !is_own_silence {
            let status = change_status(change);
            let is_alarm = status.is_failure
                && wall_time() < Duration::from_secs(change.unix_secs).saturating_add(NEWS_TIME);
            log!(
                if is_alarm { Level::Warn } else { Level::Info },
                "{}",
                to_printable(&status.text)
            );
        }
    }

    /// Tells the core what the log and the history say about the VIPs.
    pub(crate) fn update_placements(&self, node: &Context) {
        let history = self.log.borrow();
        let state = node.cluster().map(|cluster| cluster.consensus.state()).unwrap_or_default();
        let placement = |Vip { config: vip, origin, .. }: &Vip| {
            let handover = state.handovers.get(&vip.group.unwrap_or(vip.address));
            let handover = handover.filter(|it| it.to == node.run).map_or(0, |it| it.number);
            let mut placement = Placement { handover, ..Placement::default() };
            if *origin == Origin::File {
                placement.failures = history.failures(vip.address, &node.me).0;
            }
            (placement != Placement::default()).then_some((vip.address, placement))
        };
        let placements: BTreeMap<IpAddr, Placement> =
            node.inventory().vips.iter().filter_map(placement).collect();
        node.handle(Input::Placements(placements));
    }
}

/// Asks the last holder what was broken there. If that was a service, clients have waited since its
/// first failed check.
async fn add_cause(node: &Context, address: IpAddr, arrival: &mut Arrival) -> Option<()> {
    let Some((from, Reason::Unable | Reason::Fitter)) = &arrival.from else { return None };
    let added_at = node.core().address(address)?.hold.added_at?;
    let mut report = node.cluster()?.ask_for_report(from).await?;
    let obstacle = report.machine.obstacles.remove(&address.to_string())?;
    let waited = obstacle
        .failing_ms
        .unwrap_or_default()
        .saturating_sub((now() - added_at).as_millis() as u64);
    arrival.outage_ms = arrival.outage_ms.max(Some(u32::try_from(waited).unwrap_or(u32::MAX)));
    arrival.cause = Some(to_printable(&obstacle.reason));
    Some(())
}

pub(crate) fn change_status(Change { node, unix_secs, event, .. }: &Change) -> ChangeStatus {
    let text = match event {
        Event::Moved(addresses, arrival) => {
            let first = addresses.first().map(IpAddr::to_string).unwrap_or_default();
            let others = match addresses.len() {
                0 | 1 => String::new(),
                count => format!(" and {} more", count - 1),
            };
            let change = match &arrival.from {
                None => format!("on {node}"),
                Some((from, _)) if from == node => format!("back on {node}"),
                Some((from, it)) if it.is_failure() => format!("failover from {from} to {node}"),
                Some((from, _)) => format!("handover from {from} to {node}"),
            };
            let outage = arrival.outage_ms.map_or(String::new(), |ms| {
                format!("; no answer for {}", explanation::format_outage(ms.into()))
            });
            let why = arrival.from.as_ref().map(|_| format!(": {}", arrival.describe(node)));
            let (code, why) = (arrival.code(), why.unwrap_or_default());
            format!("{first}{others}: {change} ({code}){why}{outage}")
        }
        Event::CordonSet { node: id, is_cordoned } => {
            format!(
                "{id} was {}cordoned with a command on {node}",
                if *is_cordoned { "" } else { "un" }
            )
        }
    };
    let is_failure = matches!(event, Event::Moved(_, Arrival { from: Some((_, reason)), .. }) if reason.is_failure());
    ChangeStatus { at: *unix_secs, text, is_failure }
}

//! Keeps the [`History`] in a file, and passes what is new on to the other nodes.

use crate::core::address::{AddressInput, Hold, Silence};
use crate::{Node, report, settings, stored};
use kube_vip_cluster::history::{Arrival, Change, Event, History};
use kube_vip_cluster::peers::{PeerMessage, Route};
use kube_vip_common::text::to_printable;
use kube_vip_holds::{NodeId, Reason};
use kube_vip_sys::clock::wall_time;
use kube_vip_sys::runtime::{self, Notify, now};
use log::{Level, log};
use std::cell::RefCell;
use std::net::IpAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

const FILE_NAME: &str = "history";

/// How long arrivals are collected, so that addresses that move together are one change. Thousands
/// of Services take longer than the addresses of the configuration.
const COLLECTING_TIME: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];

/// A failover that a node learns of later than this is no warning any more.
const NEWS_TIME: Duration = Duration::from_secs(60);

/// Addresses that have come for the same reason.
type Arrived = (Vec<IpAddr>, Arrival);

pub struct Journal {
    pub history: RefCell<History>,
    /// Addresses that have arrived, but aren't recorded yet: of the configuration, and of Services.
    arrivals: [RefCell<Vec<Arrived>>; 2],
    unsaved: Notify,
}

impl Journal {
    /// Blocks.
    pub fn read(state_dir: &Path) -> Self {
        let history = stored::read(&state_dir.join(FILE_NAME)).unwrap_or_default();
        Self {
            history: RefCell::new(history),
            arrivals: Default::default(),
            unsaved: Notify::default(),
        }
    }
}

/// Writes the file whenever the history has changed. If that fails, only the history is lost.
pub async fn keep_saved(node: Rc<Node>) {
    let path = node.config().state_dir.join(FILE_NAME);
    loop {
        node.journal.unsaved.wait().await;
        let history = node.journal.history.borrow().clone();
        let _ = stored::write(&path, &history).await;
    }
}

/// Returns how an address has come to this node.
pub fn describe_arrival(node: &Node, address: IpAddr, hold: &Hold) -> Arrival {
    let Some((from, reason, left_at)) = hold.previous.clone() else {
        let from = node.journal.history.borrow().last_holder(address).cloned();
        return Arrival { from: from.map(|id| (id, Reason::Stopped)), ..Arrival::default() };
    };
    let anchor = node.core().address(address).and_then(|it| it.settings.anchor).unwrap_or(address);
    let handover =
        node.cluster().and_then(|it| it.consensus.state().handovers.get(&anchor).cloned());
    let outage = hold.added_at.unwrap_or_else(now) - left_at;
    // A takeover needs one lease.
    let takeover_end = left_at + settings::longest_lease(&node.config()) * 2;
    Arrival {
        from: Some((from, reason)),
        ordered_by: handover.filter(|it| it.to == node.run).map(|it| it.ordered_by),
        cause: None,
        lacked_majority: node.core().majority_since > takeover_end,
        outage_ms: Some(u32::try_from(outage.as_millis()).unwrap_or(u32::MAX)),
    }
}

/// Records in a moment that this node has got an address. If it was the last holder too, that is no
/// move but the end of a `silence`.
pub fn record_arrival(
    node: &Rc<Node>,
    address: IpAddr,
    hold: &Hold,
    silence: Option<(Duration, Silence)>,
) {
    match silence.filter(|_| hold.previous.as_ref().is_none_or(|(id, ..)| *id == node.me)) {
        Some((time, why)) => record_silence(node, address, time, why),
        None => collect_arrival(node, address, describe_arrival(node, address, hold)),
    }
}

/// Records in the log, the metrics and the history that an address has been silent until now.
pub fn record_silence(node: &Rc<Node>, address: IpAddr, time: Duration, why: Silence) {
    // A node that stalls misses the answers of the others.
    let began = now() - time - settings::hold_margin(&node.config());
    let has_stalled = why == Silence::NoQuorum && node.loop_delay.borrow().stalled_at > began;
    let why = if has_stalled { Silence::Stall } else { why };
    node.handle_address(address, AddressInput::Silent(time, why));
    let arrival = Arrival {
        from: Some((node.me.clone(), Reason::Lost)),
        cause: Some(why.names().1.to_owned()),
        outage_ms: Some(u32::try_from(time.as_millis()).unwrap_or(u32::MAX)),
        ..Arrival::default()
    };
    collect_arrival(node, address, arrival);
}

fn collect_arrival(node: &Rc<Node>, address: IpAddr, arrival: Arrival) {
    let kind = usize::from(node.core().address(address).is_some_and(|it| it.settings.is_service));
    let mut arrivals = node.journal.arrivals[kind].borrow_mut();
    if arrivals.is_empty() {
        runtime::spawn(record_arrivals(node.clone(), kind));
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

async fn record_arrivals(node: Rc<Node>, kind: usize) {
    runtime::sleep(COLLECTING_TIME[kind]).await;
    for (mut addresses, mut arrival) in node.journal.arrivals[kind].take() {
        addresses.sort_unstable();
        addresses.dedup();
        add_cause(&node, addresses[0], &mut arrival).await;
        record(&node, Event::Moved(addresses, arrival));
    }
}

/// Asks the last holder what was broken there. If that was a service, clients have waited since its
/// first failed check.
async fn add_cause(node: &Node, address: IpAddr, arrival: &mut Arrival) -> Option<()> {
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

/// Records what has just happened on this node.
pub fn record(node: &Node, event: Event) {
    let news = node.journal.history.borrow_mut().record(node.me.clone(), event, wall_time());
    pass_on(node, &node.me, news);
}

/// Adds the changes that a peer has sent.
pub fn merge(node: &Node, from: &NodeId, changes: Vec<Change>) {
    let news = node.journal.history.borrow_mut().merge(changes);
    pass_on(node, from, news);
}

/// Sends the whole history to a peer that has just connected.
pub fn share(node: &Node, peer: &NodeId) {
    let changes = node.journal.history.borrow().changes().to_vec();
    node.send(peer, PeerMessage::History(changes), Route::Connection);
}

fn pass_on(node: &Node, from: &NodeId, news: Vec<Change>) {
    if news.is_empty() {
        return;
    }
    for peer in node.peers().iter().filter(|peer| peer.id != *from) {
        node.send(&peer.id, PeerMessage::History(news.clone()), Route::Connection);
    }
    news.iter().for_each(|change| log_move(node, change));
    node.journal.unsaved.notify();
    node.update_wishes();
}

/// Logs a move, unless it is outdated. The holder has logged its own silences already.
fn log_move(node: &Node, change: &Change) {
    let Event::Moved(addresses, arrival) = &change.event else { return };
    let history = node.journal.history.borrow();
    let last = addresses.first().and_then(|address| history.moves(*address).next_back());
    let is_own_silence =
        change.node == node.me && arrival.from.as_ref().is_some_and(|(id, _)| *id == node.me);
    if last.is_some_and(|(last, _)| last == change) && !is_own_silence {
        let status = report::change_status(change);
        let is_alarm = status.is_failure
            && wall_time() < Duration::from_secs(change.unix_secs).saturating_add(NEWS_TIME);
        log!(if is_alarm { Level::Warn } else { Level::Info }, "{}", to_printable(&status.text));
    }
}

//! Tests whether a router may vote. That changes nothing for clients.
//!
//! The node without the address sends a read. The reply must arrive at the holder, and not at the
//! sender. At first it sends as many as a node that is alone would, because routers limit pings.

use super::{addresses, ask, is_held, partner};
use crate::Node;
use kube_vip_cluster::consensus::{
    ConsensusRequest, ConsensusResponse, Objection, ReplyCount, RouterReads, RouterTest,
};
use kube_vip_common::text::to_printable;
use kube_vip_config::{RouterChoice, VipConfig};
use kube_vip_holds::{Echo, EchoKind, NodeId, Router, RouterFrame};
use kube_vip_keeper::ToKeeper;
use kube_vip_keeper::frames::RouterReply;
use kube_vip_keeper_client::{RouterProblem, find_router};
use kube_vip_sys::runtime::{self, now};
use smol::future::FutureExt;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// Each address costs a router five pings per lease while a node is alone.
const MAX_ADDRESSES: usize = 8;
const TEST_INTERVAL: Duration = Duration::from_secs(10);
/// Number of unanswered questions in a row after which a router counts as silent.
const ATTEMPTS: usize = 4;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Number of failed trials in a row after which a router counts as slow. One also fails if a node or
/// its cable has trouble meanwhile, and then the router's vote may be needed soon.
const TRIALS: usize = 2;
/// Number of pings that a node sends from its own address during a test.
const OWN_PINGS: u32 = 3;
/// How long the last reply may take.
const REPLY_TIME: Duration = Duration::from_millis(300);
const MAX_TEST_TIME: Duration = Duration::from_secs(20);

/// Why the router doesn't vote for an address.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("the configuration has `router: false`")]
    Off,
    #[error(
        "it has `runs`, and anybody could forge a router's answers. `router: true` accepts that"
    )]
    Unit,
    #[error("a router votes for at most {MAX_ADDRESSES} addresses")]
    TooMany,
    #[error("{0} is a witness, or has no kernel fence")]
    NoFence(NodeId),
    #[error(transparent)]
    Router(#[from] RouterProblem),
}

/// The tests that run, and how many of their replies have arrived here.
#[derive(Default)]
pub struct ReplyCounts(RefCell<Vec<(RouterReads, ReplyCount)>>);

impl ReplyCounts {
    pub fn count(&self, reply: &RouterReply) {
        for (reads, count) in &mut *self.0.borrow_mut() {
            if (reply.echo.asker, reply.from) == (reads.number, reads.router.mac) {
                count.reads += u32::from(reply.echo.kind == EchoKind::Test);
                count.pings += u32::from(reply.echo.kind == EchoKind::Ping);
            }
        }
    }

    fn begin(&self, reads: RouterReads) {
        self.0.borrow_mut().push((reads, ReplyCount::default()));
    }

    fn end(&self, reads: RouterReads) -> ReplyCount {
        let mut all = self.0.borrow_mut();
        all.iter()
            .position(|(it, _)| *it == reads)
            .map(|at| all.swap_remove(at).1)
            .unwrap_or_default()
    }
}

/// Tests the routers of the addresses that this node has.
pub async fn keep_testing(node: Rc<Node>) {
    // The routers that are fast enough, each for this number of addresses.
    let (mut measured, mut config) = (Vec::new(), node.config());
    let mut configured_at = now();
    loop {
        let partner = node.wait_for(|| partner(&node)).await;
        let changed = node.next_change();
        if !Rc::ptr_eq(&config, &node.config()) {
            (config, configured_at) = (node.config(), now());
        }
        let mut pause = TEST_INTERVAL;
        for vip in addresses(&node) {
            let last = node.pair.test(vip.address).filter(|(_, at)| *at >= configured_at);
            let is_due = last
                .as_ref()
                .is_none_or(|(test, at)| test.holder != node.me || now() >= *at + TEST_INTERVAL);
            let known = last.and_then(|(test, _)| test.result.ok());
            // Silence proves nothing if the address was away meanwhile.
            let held_since = || node.core().address(vip.address)?.held_since();
            let Some(since) = held_since().filter(|_| is_due) else { continue };
            if let Some(result) = test(&node, &partner, &vip, known, &mut measured).await
                && held_since() == Some(since)
            {
                let result = result.map_err(|why| Objection(to_printable(&why.to_string())));
                node.pair.record_test(
                    RouterTest { address: vip.address, holder: node.me.clone(), result },
                    now(),
                );
                node.pair.is_report_due.set(true);
                node.notify_change();
            } else {
                pause = RETRY_PAUSE;
            }
        }
        runtime::sleep(RETRY_PAUSE / 5).await; // changes can come by the thousand
        changed.or(runtime::sleep_between(now() + pause, now() + pause * 6 / 5)).await;
    }
}

/// Returns `None` if the other node doesn't help. `known` has passed the last test.
async fn test(
    node: &Node,
    partner: &NodeId,
    vip: &VipConfig,
    known: Option<Router>,
    measured: &mut Vec<(Router, u32)>,
) -> Option<Result<Router, Refusal>> {
    node.core().can_acquire().then_some(())?;
    let router = match (check_settings(node, vip), known) {
        (Err(why), _) => return Some(Err(why)),
        (Ok(()), Some(router)) => router,
        (Ok(()), None) => match look_for_router(node, vip).await? {
            Ok(router) => router,
            Err(why) => return Some(Err(why.into())),
        },
    };
    let reads =
        RouterReads { address: vip.address, router, number: 0, count: 1, interval: Duration::ZERO };
    let mut result = Ok(0);
    for _ in 0..ATTEMPTS {
        result = count_replies(node, partner, reads).await?;
        if matches!(result, Ok(1..)) {
            break;
        }
        runtime::sleep(RETRY_PAUSE).await;
    }
    let wanted = addresses(node).iter().filter(|vip| may_use_router(vip).is_ok()).count();
    let share = wanted.clamp(1, MAX_ADDRESSES) as u32;
    match result {
        Err(why) => return Some(Err(why)),
        Ok(0) => return Some(Err(RouterProblem::Silent(router.address).into())),
        Ok(_) if measured.contains(&(router, share)) => return Some(Ok(router)),
        Ok(_) => {}
    }
    let (count, interval) = (router.trial_reads(share), router.read_interval() / share);
    let mut answered = 0;
    for _ in 0..TRIALS {
        answered =
            match count_replies(node, partner, RouterReads { count, interval, ..reads }).await? {
                Ok(answered) => answered,
                Err(why) => return Some(Err(why)),
            };
        if Router::passes_trial(answered, count) {
            measured.push((router, share));
            return Some(Ok(router));
        }
    }
    Some(Err(RouterProblem::Slow(router.address, answered, count).into()))
}

/// One lost frame must not cost the router its vote.
async fn look_for_router(node: &Node, vip: &VipConfig) -> Option<Result<Router, RouterProblem>> {
    let mut found = None;
    for _ in 0..ATTEMPTS {
        let (vip, lease) = (vip.clone(), node.config().lease);
        let find = move || find_router(&vip.interface, vip.address, vip.router.named(), lease);
        found = runtime::run_blocking(find).await.ok();
        if !matches!(found, Some(Err(RouterProblem::Silent(_)))) {
            break;
        }
        runtime::sleep(RETRY_PAUSE).await;
    }
    found
}

fn may_use_router(vip: &VipConfig) -> Result<(), Refusal> {
    match vip.router {
        RouterChoice::Off => Err(Refusal::Off),
        RouterChoice::Unset if vip.unit.is_some() => Err(Refusal::Unit),
        _ => Ok(()),
    }
}

fn check_settings(node: &Node, vip: &VipConfig) -> Result<(), Refusal> {
    may_use_router(vip)?;
    let mut first =
        addresses(node).into_iter().filter(|it| may_use_router(it).is_ok()).take(MAX_ADDRESSES);
    match (first.any(|it| it.address == vip.address), node.core().fence_errno) {
        (false, _) => Err(Refusal::TooMany),
        (true, Some(0)) => Ok(()),
        (true, _) => Err(Refusal::NoFence(node.me.clone())),
    }
}

/// Lets the other node send reads, and returns how many replies arrive here.
///
/// The holder writes first, in case an earlier challenger has left its MAC address in the entry.
async fn count_replies(
    node: &Node,
    partner: &NodeId,
    reads: RouterReads,
) -> Option<Result<u32, Refusal>> {
    let reads = RouterReads { number: runtime::random_u64(), ..reads };
    let write = || {
        let message = ToKeeper::Router(reads.address, reads.router, RouterFrame::Write);
        is_held(node, reads.address).then(|| node.send_to_keeper(message))
    };
    write()?;
    node.pair.replies.begin(reads);
    let work = reads.interval * reads.count + REPLY_TIME;
    let response = ask(node, partner, ConsensusRequest::ReadRouter(reads), work).await;
    let arrived = node.pair.replies.end(reads);
    Some(match response? {
        // A node that doesn't hear the router would never take over.
        ConsensusResponse::RouterRead(Some(ReplyCount { reads: 0, pings })) => {
            Ok(if pings > 0 { arrived.reads } else { 0 })
        }
        ConsensusResponse::RouterRead(Some(_)) => {
            write()?;
            Err(RouterProblem::Misdirects(reads.router.address).into())
        }
        ConsensusResponse::RouterRead(None) => Err(Refusal::NoFence(partner.clone())),
        _ => return None,
    })
}

/// Sends the reads that the holder asks for, and reports the replies that have come back here.
pub async fn send_reads(node: &Node, reads: RouterReads) -> ConsensusResponse {
    if node.parts.keeper.is_none() || node.core().fence_errno.is_some_and(|errno| errno != 0) {
        return ConsensusResponse::RouterRead(None);
    }
    node.pair.replies.begin(reads);
    let (end, interval) =
        (now() + MAX_TEST_TIME, reads.interval.clamp(Duration::from_millis(1), MAX_TEST_TIME));
    let send = |kind| {
        let frame = RouterFrame::Echo(Echo { kind, asker: reads.number, sent_at: now() });
        node.send_to_keeper(ToKeeper::Router(reads.address, reads.router, frame));
    };
    for number in (0..reads.count).take_while(|_| now() < end) {
        if number < OWN_PINGS {
            send(EchoKind::Ping);
        }
        send(EchoKind::Test);
        runtime::sleep(interval).await;
    }
    // Silence is only the router's fault if the keeper has sent the reads, and then listened.
    let has_sent = node.is_keeper_alive_during(REPLY_TIME / 2).await;
    let has_listened = node.is_keeper_alive_during(REPLY_TIME / 2).await;
    let replies = node.pair.replies.end(reads);
    if has_sent && has_listened {
        ConsensusResponse::RouterRead(Some(replies))
    } else {
        ConsensusResponse::Refused("its keeper process is late".to_string())
    }
}

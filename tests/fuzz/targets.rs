//! Fuzz targets for everything that strangers can send. Each accepts any bytes, and must neither
//! panic nor contradict itself. `scripts/fuzz` runs them.
#![no_main]

#[path = "../consensus/world.rs"]
#[allow(dead_code)]
mod world;

use kube_vip_balancer::health;
use kube_vip_config::{self as config, ConfigOverrides, HealthCheckKind};
use kube_vip_cluster::consensus::{AssignmentReason, ClusterCommand, ConsensusRequest};
use kube_vip_holds::release_proof::ReleaseKey;
use kube_vip_holds::{
    AddressPreference, ConsensusView, EntryId, Fitness, HoldAction, HoldLimits, HoldMessage,
    HoldSettings, MemberList, QuorumHolds, ReleaseProof, SavedPromises, SenderInfo,
};
use kube_vip_keeper::frames;
use kube_vip_cluster::peers::frame::{self, MAX_FRAME_BYTES};
use kube_vip_sys::clock::Instant;
use kube_vip_common::encoding;
use libfuzzer_sys::fuzz_target;
use std::net::IpAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::Duration;
use world::{World, id, ids};

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));

static TARGET: LazyLock<fn(&[u8])> =
    LazyLock::new(|| match std::env::var("FUZZ_TARGET").as_deref() {
        Ok("answers") => answers,
        Ok("frames") => frames,
        Ok("holds") => holds,
        Ok("notices") => notices,
        Ok("log") => log,
        Ok("yaml") => yaml,
        other => panic!("no such target: {other:?}"),
    });

fuzz_target!(|data: &[u8]| TARGET(data));

/// The response of a server to a health check. More bytes must not turn a good response to a text or
/// a TLS greeting into a bad one, or the other way round.
fn answers(data: &[u8]) {
    let Some((&early_len, data)) = data.split_first() else { return };
    let early_data = &data[..data.len().min(early_len.into())];
    let text = HealthCheckKind::Text { send: String::new(), expected: vec!["a".into(), "bc".into()] };
    let (tls, dns) = (HealthCheckKind::Tls(None), HealthCheckKind::Dns(String::new()));
    let (status, expected) = ((200, 399), vec!["a".into()]);
    let http = HealthCheckKind::Http {
        path: String::new(),
        host: None,
        uses_tls: false,
        status,
        text: expected,
    };
    for (kind, is_stable) in [(text, true), (tls, true), (http, false), (dns, false)] {
        let verdict = health::judge_response(&kind, data, true).expect("the response is complete");
        let early = health::judge_response(&kind, early_data, false);
        assert!(!is_stable || early.is_none_or(|early| early.is_ok() == verdict.is_ok()));
    }
}

/// Bytes on a connection. Every frame that can be parsed must survive being encoded and parsed
/// again.
fn frames(data: &[u8]) {
    let mut bytes = data.to_vec();
    let _ = frame::take_preamble(&mut bytes);
    while let Ok(Some(payload)) = frame::take_frame(&mut bytes, MAX_FRAME_BYTES) {
        if let (Ok((says, body)), true) =
            (frame::parse_payload(&payload), payload.len() <= MAX_FRAME_BYTES)
        {
            let encoded =
                frame::encode_payload(&says, &body).expect("it is no longer than it came");
            let (says, body) = frame::parse_payload(&encoded).expect("this program encoded it");
            assert_eq!(frame::encode_payload(&says, &body), Some(encoded));
        }
    }
}

/// A member receives messages from the two others, with some time in between.
fn holds(data: &[u8]) {
    let time = Duration::from_millis;
    let (heartbeat, lease, max_promise, kernel_removal_delay) =
        (time(50), time(250), time(5000), time(3500));
    let key = ReleaseKey::from_bytes([1; 32]);
    let set = HoldSettings {
        me: id("a"),
        run: 1,
        key,
        heartbeat,
        lease,
        max_promise,
        kernel_removal_delay,
        limits: HoldLimits { detailed_acks: 1, promised_addresses: 4, ..HoldLimits::default() },
    };
    let mut now = Instant::from_nanos(1 << 40);
    let mut machine = QuorumHolds::new(
        set,
        Some(SavedPromises::default()),
        &[(ADDRESS, AddressPreference::default())],
        now,
    );
    let members =
        MemberList {
            id: EntryId { term: 1, leader: id("a"), index: 0 },
            voters: vec![ids("abc")],
            nonvoting: Vec::new(),
        };
    machine.set_consensus(Rc::new(ConsensusView { members, ..ConsensusView::default() }));
    machine.set_fitness(ADDRESS, Fitness::Fit);
    let mut rest = data;
    while let Ok(((who, pause, says, message), tail)) =
        encoding::decode_first::<(bool, u8, SenderInfo, HoldMessage)>(rest)
    {
        rest = tail;
        now = now + time(u64::from(pause));
        machine.handle_message(now, &id(if who { "b" } else { "c" }), &says, message);
        loop {
            let next = machine.tick(now);
            let orders = machine.take_actions();
            assert!(
                orders.iter().all(
                    |out| !matches!(out, HoldAction::Hold { hold, .. } if hold.until > now + lease)
                ),
                "{orders:?}"
            );
            if orders.is_empty() {
                assert!(next > now, "it wants to be called for nothing");
                break;
            }
        }
    }
}

/// Datagrams and broadcasts.
fn notices(data: &[u8]) {
    if let Some(hello) = frames::parse_hello(data) {
        let frame = frames::build_hello([2; 6], &hello, &mut Vec::new()).expect("it fits");
        assert_eq!(frames::parse_hello(frame.as_bytes()), Some(hello));
    }
    if let Some(release) = ReleaseProof::decode(data) {
        assert_eq!(ReleaseProof::decode(&release.encode()), Some(release));
    }
}

/// One member repeats earlier messages with changes. Afterwards all members must agree on the same
/// list of members, and be able to agree on more.
fn log(data: &[u8]) {
    let mut world = World::new();
    world.start("abc", "abc");
    agrees_on_more(&mut world);
    for change in data.chunks_exact(6).take(16) {
        let (_, to, mut bytes) = world.frame(change[0].into());
        for pair in change[2..].chunks(2) {
            let at = usize::from(pair[0]) % bytes.len();
            bytes[at] = pair[1];
        }
        let Ok(request) = encoding::decode::<ConsensusRequest>(&bytes) else { continue };
        let (agree, liar) =
            (world.agree(to.as_str()), id(["a", "b", "c"][usize::from(change[1]) % 3]));
        world.on(&to, async move { drop(agree.handle_request(&liar, request).await) });
    }
    world.run(Duration::from_secs(12));
    agrees_on_more(&mut world);
    for name in ["a", "b", "c"] {
        assert_eq!(world.agree(name).consensus_view().members.unique_voters(), ids("abc"));
    }
}

fn agrees_on_more(world: &mut World) {
    for _ in 0..20 {
        world.until("somebody leads", |world| world.leader().is_some());
        let leader = world.leader().expect("just now");
        let (agree, order) = (
            world.agree(&leader),
            ClusterCommand::Assign {
                addresses: vec![ADDRESS],
                to: id("a"),
                run: 1,
                reason: AssignmentReason::Order,
            },
        );
        if world.on(&id(&leader), async move { agree.write_command(order).await }).is_ok() {
            return;
        }
        world.run(Duration::from_secs(3));
    }
    panic!("the members agree on nothing any more");
}

fn yaml(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match config::check_text(Path::new("config.yaml"), text, &ConfigOverrides::default()) {
        Ok(draft) => drop(draft.resolve(&[[192, 168, 0, 1].into()], None)),
        Err(problems) => assert!(!problems.to_string().is_empty()),
    }
}

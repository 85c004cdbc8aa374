//! Fuzz targets for everything that strangers can send. Each accepts any bytes, and must neither
//! panic nor contradict itself. `scripts/fuzz` runs them.
#![no_main]

mod import;
#[path = "../../crates/keeper/src/frames/invariants.rs"]
mod invariants;
#[path = "../../crates/cluster/tests/consensus/world.rs"]
#[allow(dead_code, clippy::unwrap_used)]
mod world;

use kube_vip_balancer::health;
use kube_vip_cluster::consensus::ConsensusRequest;
use kube_vip_cluster::peers::PeerMessage;
use kube_vip_cluster::peers::frame::{self, FrameBody, MAX_FRAME_BYTES};
use kube_vip_cluster::peers::noise::{Cipher, Offers, accept_offer};
use kube_vip_common::encoding;
use kube_vip_common::exit_notice::ExitSecret;
use kube_vip_common::secret::ClusterSecret;
use kube_vip_config::{self as config, ConfigOverrides, HealthCheckKind};
use kube_vip_holds::{
    Candidate, CandidateInput, CandidateOutput, Fitness, HoldEvent, HoldInput, Instant, MAX_LEASE,
    Members, Offer, RunId, Timing, Voter, VoterInput, VoterOutput,
};
use kube_vip_keeper::frames; // for `invariants`
use kube_vip_status::history::History;
use libfuzzer_sys::fuzz_target;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;
use world::{ADDRESS, World, hand_over, id, ids};

static TARGET: LazyLock<fn(&[u8])> =
    LazyLock::new(|| match std::env::var("FUZZ_TARGET").as_deref() {
        Ok("answers") => answers,
        Ok("frames") => frames,
        Ok("history") => history,
        Ok("holds") => holds,
        Ok("datagrams") => datagrams,
        Ok("import") => import::import,
        Ok("neighbours") => neighbours,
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
    let text =
        HealthCheckKind::Text { send: String::new(), expected: vec!["a".into(), "bc".into()] };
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

/// Bytes on a connection, or the payload of a frame. What can be decoded must survive being encoded
/// and decoded again.
fn frames(data: &[u8]) {
    let mut bytes = data.to_vec();
    let _ = frame::take_preamble(&mut bytes);
    while let Ok(Some(_)) = frame::take_frame(&mut bytes, MAX_FRAME_BYTES) {}
    if let Ok(encoded) = FrameBody::decode(data).and_then(|body| body.encode()) {
        assert_eq!(FrameBody::decode(&encoded).and_then(|body| body.encode()), Ok(encoded));
    }
    assert!(accept_offer(&[SECRET], &[2; 32], data).is_err());
    CIPHER.with(|cipher| assert!(data.is_empty() || cipher.open_frame(data).is_err()));
}

const SECRET: ClusterSecret = ClusterSecret::new([1; 32]);

thread_local! {
    static CIPHER: Cipher = {
        let (_, offers) = Offers::new(&[SECRET], &[2; 32]).expect("random numbers");
        accept_offer(&[SECRET], &[2; 32], &offers).expect("the same secret").0
    };
}

/// Returns the messages in the lines of an input. Each line begins with a byte for the caller.
fn messages(data: &[u8]) -> impl Iterator<Item = (u8, PeerMessage)> {
    data.split(|byte| *byte == b'\n').filter_map(|line| match FrameBody::decode(line.get(1..)?) {
        Ok(FrameBody::Message(message)) => Some((line[0], message)),
        _ => None,
    })
}

/// The changes that other nodes pass on. None is news twice, or they would circle for ever.
fn history(data: &[u8]) {
    let mut history = History::default();
    for (_, message) in messages(data) {
        let PeerMessage::History(changes) = message else { continue };
        let news = history.merge(changes);
        assert_eq!(history.merge(news), []);
        history.failures(ADDRESS, &id("a"), Duration::ZERO);
    }
}

/// A voter and a candidate receive messages from the two other members, with some time in between.
fn holds(data: &[u8]) {
    let (time, run) = (Duration::from_millis, RunId([1, 1]));
    let (heartbeat, lease, removal_time) = (time(50), time(250), time(1));
    let timing = Timing { heartbeat, lease, removal_time, is_fenced: true };
    let (mut now, saved) = (Instant::from_nanos(1 << 20), lease);
    let (mut voter, mut candidate) =
        (Voter::new(run, saved, now), Candidate::new(id("a"), run, timing));
    let members =
        Members { voter_sets: vec![ids("abc").into_iter().collect()], ..Members::default() };
    let offer = Offer { fitness: Fitness::Fit, ..Offer::default() };
    voter.handle(VoterInput::Members(members.clone()), now);
    for input in [
        CandidateInput::Members(members),
        CandidateInput::Connected(id("b")),
        CandidateInput::Connected(id("c")),
        CandidateInput::Hold(HoldInput::Offer(ADDRESS, Some(offer))),
    ] {
        candidate.handle(input, now);
    }
    for (choice, message) in messages(data) {
        now += time(u64::from(choice & !1));
        let from = id(if choice & 1 == 0 { "b" } else { "c" });
        match message {
            PeerMessage::Candidate(bid) => voter.handle(VoterInput::Message(from, bid), now),
            PeerMessage::Heartbeat(beat) => voter.handle(VoterInput::Heartbeat(from, beat), now),
            PeerMessage::Voter(vote) => candidate.handle(CandidateInput::Message(from, vote), now),
            PeerMessage::Ack(ack) => candidate.handle(CandidateInput::Ack(from, ack), now),
            PeerMessage::Facts(_) | PeerMessage::Clients(_) | PeerMessage::Cordons(_) => {}
            PeerMessage::History(_) if choice & 2 == 0 => voter.handle(VoterInput::Saved, now),
            PeerMessage::History(_) => {
                voter.handle(VoterInput::Disconnected(from.clone()), now);
                candidate.handle(CandidateInput::Connected(from), now);
            }
        }
        settle_voter(&mut voter, now);
        settle_candidate(&mut candidate, now);
    }
}

fn settle_voter(voter: &mut Voter, now: Instant) {
    let is_idle = (0..10_000).any(|_| {
        voter.handle(VoterInput::Timeout, now);
        voter.next_deadline().is_none_or(|next| next > now)
    });
    assert!(is_idle, "it wants to be called for nothing");
    while let Some(output) = voter.poll_output() {
        assert!(!matches!(output, VoterOutput::Ack(_, ack) if ack.lease > MAX_LEASE));
    }
}

fn settle_candidate(candidate: &mut Candidate, now: Instant) {
    candidate.handle(CandidateInput::Timeout, now);
    while let Some(output) = candidate.poll_output() {
        let reply = match output {
            CandidateOutput::Hold(HoldEvent::Acquire(address, _)) => {
                assert_eq!(address, ADDRESS, "it wasn't offered");
                HoldInput::Added(address)
            }
            CandidateOutput::Hold(HoldEvent::Release(address, _)) => HoldInput::Removed(address),
            _ => continue,
        };
        candidate.handle(CandidateInput::Hold(reply), now);
    }
    assert!(candidate.next_deadline() > now, "it wants to be called for nothing");
}

/// What arrives by UDP.
fn datagrams(data: &[u8]) {
    assert_ne!(ExitSecret::parse_notice(data), Some(RunId([1, 1])));
    if let Ok(message) = encoding::decode::<PeerMessage>(data) {
        let encoded = encoding::encode(&message).expect("it was decoded");
        assert_eq!(encoding::decode(&encoded).ok(), Some(message));
    }
    CIPHER.with(|cipher| assert_eq!(cipher.open_datagram(data), None));
}

/// ARP, neighbour discovery and the router's replies: any bytes, and a valid frame that they change.
fn neighbours(data: &[u8]) {
    invariants::check(data);
    invariants::check(&invariants::changed_sample(data));
}

/// One member repeats earlier messages with changes. Afterwards all members must agree on the same
/// list of members, and be able to agree on more.
fn log(data: &[u8]) {
    let mut world = World::new();
    world.start("abc", "abc");
    agrees_on_more(&mut world);
    for change in data.as_chunks::<6>().0.iter().take(16) {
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
        assert_eq!(world.agree(name).members().voters(), ids("abc").into_iter().collect());
    }
}

fn agrees_on_more(world: &mut World) {
    for _ in 0..20 {
        world.until("somebody leads", |world| world.leader().is_some());
        let leader = world.leader().expect("just now");
        let (agree, order) = (world.agree(&leader), hand_over(ADDRESS, "a"));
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

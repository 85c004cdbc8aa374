//! Messages and files that earlier versions wrote. This one must still understand them.
//!
//! `recorded-messages` has one line for each of the samples below, as the version wrote it that had
//! the sample first. These lines never change. For a new field or variant, add a sample to the end of
//! its list and run `BLESS=1 cargo test --test peers recorded`, which records it.

use crate::recorder::{id, spec};
use crate::virtual_time::{LEASE, MEMBERS};
use kube_vip::consensus::store::SavedRaftState;
use kube_vip::consensus::types::ServerChange;
use kube_vip::consensus::types::{
    AppendEntriesRequest, AppendEntriesResponse, LeaderId, LogEntry, LogId, LoggedCommand,
    Membership, RaftRequest, SnapshotResponse, Vote, VoteRequest, VoteResponse,
};
use kube_vip::consensus::{
    AssignmentReason, ClusterCommand, ConfigChange, ConsensusRequest, ConsensusResponse,
    HoldReport, MemberInfo, NodeReport,
};
use kube_vip::hold::release_proof::ReleaseKey;
use kube_vip::hold::{
    AckBatch, Assignment, EntryId, Fitness, Heartbeat, HeartbeatAck, HeartbeatBatch, HoldId,
    HoldMessage, OtherAcks, QuietReply, Rank, ReleaseProof, SavedPromise, SavedPromises,
    SenderInfo,
};
use kube_vip::peers::PeerHello;
use kube_vip::peers::frame::{self, FrameBody};
use kube_vip::runtime;
use kube_vip::spread::{SlotChange, SpreadChange};
use kube_vip::sys::clock::Instant;
use kube_vip::versions::ProtocolLevels;
use openraft::EntryPayload;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 100));
const HOLD: HoldId = HoldId { node: 9, run: 1 << 40, number: 7 };

/// Something that nodes send or store.
struct Sample {
    name: String,
    /// As this version writes it.
    bytes: Vec<u8>,
    /// Decodes the bytes and describes the result.
    read: fn(&[u8]) -> String,
}

fn log_id(index: u64) -> LogId {
    LogId { leader_id: LeaderId { term: 3, node_id: id("a") }, index }
}

fn entry_id(index: u64) -> EntryId {
    EntryId { term: 3, leader: id("a"), index }
}

fn proof() -> ReleaseProof {
    ReleaseKey::from_bytes([1; 32]).prove_release(ADDRESS, HOLD)
}

/// Returns a list of members, an empty entry and all commands.
fn log_entries() -> Vec<LogEntry> {
    let members: BTreeMap<_, _> = [id("a"), id("b")].map(|id| (id, ())).into();
    let assign =
        |reason| ClusterCommand::Assign { address: ADDRESS, to: id("b"), run: 300, reason };
    let commands = [
        assign(AssignmentReason::First),
        ClusterCommand::ConfirmHolder {
            address: ADDRESS,
            assignment: entry_id(2),
            held_secs: 5,
            outage_ms: Some(300),
        },
        assign(AssignmentReason::TookOver),
        ClusterCommand::SetCordon { node: id("a"), is_cordoned: true },
        ClusterCommand::RemoveAddress { address: [10, 0, 0, 101].into() },
        ClusterCommand::ChangeConfig(ConfigChange {
            text: "vip: 10.0.0.100".into(),
            previous_text: "vip: 10.0.0.1".into(),
        }),
        ClusterCommand::EndTrial { id: entry_id(7), failed: Some("no such interface".into()) },
    ];
    let commands = commands.into_iter().map(|command| {
        EntryPayload::Normal(LoggedCommand { unix_secs: 1 << 30, requested_by: id("b"), command })
    });
    [EntryPayload::Membership(Membership::from(members)), EntryPayload::Blank]
        .into_iter()
        .chain(commands)
        .enumerate()
        .map(|(index, payload)| LogEntry { log_id: log_id(index as u64), payload })
        .collect()
}

fn saved_state() -> SavedRaftState {
    let mut saved = SavedRaftState::new(id("a"));
    (saved.instance_id, saved.caught_up) = (7, true);
    saved.vote = Some(Vote::new(3, id("b")));
    saved.log.append(log_entries());
    log_entries().into_iter().take(7).for_each(|entry| saved.applied.apply_entry(entry));
    saved
}

fn saved_state_with_many_addresses() -> SavedRaftState {
    let reason = AssignmentReason::TookOver;
    let addresses = vec![ADDRESS, [10, 0, 0, 101].into()];
    let report = HoldReport {
        address: ADDRESS,
        assignment: entry_id(9),
        held_secs: 5,
        outage_ms: Some(300),
    };
    saved_state_after(vec![
        ClusterCommand::AssignAll { addresses, to: id("b"), run: 300, reason },
        ClusterCommand::ConfirmHolds(vec![report]),
    ])
}

fn saved_state_with_servers() -> SavedRaftState {
    let change = |node, mac, keeps_clients| {
        ClusterCommand::ChangeServers(ServerChange {
            fields: (ADDRESS, id(node), mac, keeps_clients),
        })
    };
    saved_state_after(vec![
        change("a", Some([2, 0, 0, 0, 0, 1]), true),
        change("b", Some([2, 0, 0, 0, 0, 2]), true),
        change("a", None, true),
    ])
}

fn saved_state_with_slots() -> SavedRaftState {
    let change = |node, change| SpreadChange::Server(ADDRESS, id(node), change);
    saved_state_after(vec![ClusterCommand::ChangeSlots(vec![
        change("a", SlotChange::Offer([10, 0, 0, 1].into(), 1)),
        change("b", SlotChange::Offer([10, 0, 0, 2].into(), 2)),
        change("a", SlotChange::Reach(id("a"), true)),
        change("b", SlotChange::Reach(id("a"), true)),
        SpreadChange::Known(300),
        change("a", SlotChange::Finish(5, 1 << 59)),
        SpreadChange::Remove([10, 0, 0, 8].into()),
    ])])
}

fn saved_state_after(commands: Vec<ClusterCommand>) -> SavedRaftState {
    let mut saved = saved_state();
    for (index, command) in (9..).zip(commands) {
        let logged = LoggedCommand { unix_secs: 1 << 30, requested_by: id("b"), command };
        let entry = LogEntry { log_id: log_id(index), payload: EntryPayload::Normal(logged) };
        saved.log.append([entry]);
    }
    let applied = saved.applied.last.as_ref().map_or(0, |last| last.index + 1);
    saved.log.range(applied..).into_iter().for_each(|entry| saved.applied.apply_entry(entry));
    saved
}

fn hold_messages() -> Vec<HoldMessage> {
    let rank = Rank { assignment: entry_id(2), takeover_count: 1, node: id("c") };
    let heartbeat = Heartbeat {
        address: ADDRESS,
        hold_number: 7,
        assignment: entry_id(2),
        takeover_count: 1,
        release_hash: proof().secret.release_hash(),
        duration: Duration::from_millis(250),
        is_holder: true,
    };
    let ack = HeartbeatAck {
        address: ADDRESS,
        hold_number: 7,
        is_promised: false,
        best_refused: Some(rank),
        holder: Some(Assignment { id: entry_id(2), to: id("b"), run: 300 }),
    };
    let sent_at = Instant::from_nanos(1 << 40);
    vec![
        HoldMessage::Heartbeats(HeartbeatBatch {
            sent_at,
            member_list: entry_id(0),
            heartbeats: vec![heartbeat],
            ..HeartbeatBatch::default()
        }),
        HoldMessage::Acks(AckBatch { run: 300, sent_at, acks: vec![ack], ..AckBatch::default() }),
        HoldMessage::ReleaseProofs(vec![proof()]),
        HoldMessage::KeepAlive,
        HoldMessage::QuietQuestion(sent_at),
        HoldMessage::QuietReply(QuietReply {
            asked_at: sent_at,
            is_blank: true,
            founders_fingerprint: 1 << 50,
            blank_runs_fingerprint: 0,
        }),
        HoldMessage::Heartbeats(HeartbeatBatch {
            sent_at,
            member_list: entry_id(0),
            heartbeats: Vec::new(),
            base: Some(Instant::from_nanos(1 << 39)),
            is_partial: true,
        }),
        HoldMessage::Acks(AckBatch {
            run: 300,
            sent_at,
            acks: Vec::new(),
            others: OtherAcks::Promised,
        }),
    ]
}

fn requests() -> Vec<ConsensusRequest> {
    let vote = Vote::new(4, id("a"));
    let ask_vote = VoteRequest {
        vote: vote.clone(),
        last_log_id: Some(log_id(8)),
        leadership_transfer: false,
    };
    let entries = AppendEntriesRequest {
        vote: vote.clone(),
        prev_log_id: None,
        entries: log_entries(),
        leader_commit: Some(log_id(1)),
    };
    let snapshot = saved_state().applied.snapshot();
    let assign = |reason| {
        let command = ClusterCommand::Assign { address: ADDRESS, to: id("b"), run: 300, reason };
        ConsensusRequest::Write(command)
    };
    let raft = [
        RaftRequest::Append(entries),
        RaftRequest::Vote(ask_vote.clone()),
        RaftRequest::PreVote(ask_vote),
        RaftRequest::Snapshot(vote, snapshot.meta, snapshot.snapshot),
    ];
    let others = [
        ConsensusRequest::GetMemberInfo,
        ConsensusRequest::Write(ClusterCommand::RemoveAddress { address: ADDRESS }),
        ConsensusRequest::CheckConfig {
            text: "vip: 10.0.0.100".into(),
            nonce: [5; 32],
            secrets: vec![200; 16],
        },
        ConsensusRequest::HasAdoptedConfig(entry_id(7)),
        ConsensusRequest::AwaitAddress(ADDRESS),
        ConsensusRequest::GetConfigStatus,
        assign(AssignmentReason::Stopped),
        assign(AssignmentReason::Together),
        ConsensusRequest::AwaitSlots(300),
    ];
    raft.map(|request| ConsensusRequest::Raft(Some(1 << 60), request))
        .into_iter()
        .chain(others)
        .collect()
}

fn responses() -> Vec<ConsensusResponse> {
    let vote = Vote::new(4, id("b"));
    let info = MemberInfo {
        caught_up: true,
        has_leader: true,
        last_entry: Some(log_id(8)),
        configured_fingerprint: 1 << 60,
        founders_fingerprint: None,
    };
    let vote_response =
        VoteResponse { vote: vote.clone(), vote_granted: true, last_log_id: Some(log_id(8)) };
    let problem = Some("eth7 doesn't exist".to_owned());
    let report = NodeReport {
        connected: [id("a")].into(),
        obstacles: [(ADDRESS, "eth7 has no link".to_owned())].into(),
        held_secs: [(ADDRESS, 300)].into(),
        held_before_start: Some(1 << 30),
        without_holder: BTreeSet::new(),
    };
    let newer_info = MemberInfo { founders_fingerprint: Some(1 << 50), ..info.clone() };
    let newer_report = NodeReport { without_holder: [ADDRESS].into(), ..report.clone() };
    vec![
        ConsensusResponse::MemberInfo(info),
        ConsensusResponse::Append(AppendEntriesResponse::Success),
        ConsensusResponse::Append(AppendEntriesResponse::Conflict),
        ConsensusResponse::Append(AppendEntriesResponse::HigherVote(vote.clone())),
        ConsensusResponse::Vote(vote_response),
        ConsensusResponse::Snapshot(SnapshotResponse { vote }),
        ConsensusResponse::DifferentMembers,
        ConsensusResponse::Written(Ok(entry_id(8))),
        ConsensusResponse::Written(Err("try again".into())),
        ConsensusResponse::Refused("it is starting".into()),
        ConsensusResponse::Done,
        ConsensusResponse::KeepsOwnConfig,
        ConsensusResponse::ConfigAdopted(Some(Err("no".into()))),
        ConsensusResponse::ConfigStatus {
            addresses: vec![ADDRESS],
            problem,
            report: NodeReport::default(),
        },
        ConsensusResponse::ConfigStatus { addresses: vec![ADDRESS], problem: None, report },
        ConsensusResponse::MemberInfo(newer_info),
        ConsensusResponse::ConfigStatus {
            addresses: Vec::new(),
            problem: None,
            report: newer_report,
        },
    ]
}

fn greetings() -> Vec<FrameBody> {
    let spec = spec("b", &MEMBERS, LEASE);
    vec![
        FrameBody::Hello(PeerHello::new(&spec, &spec.members, &id("a"))),
        FrameBody::Welcome,
        FrameBody::Ping,
        FrameBody::Pong,
        FrameBody::JoinRequest { id: id("d"), witness: true },
        FrameBody::ConfigFile("vip: 10.0.0.100".into()),
        FrameBody::Refused("too old".into()),
    ]
}

fn samples() -> Vec<Sample> {
    let sender = SenderInfo {
        run: 300,
        best_fitness: Fitness::Fit,
        less_fit: vec![(ADDRESS, Fitness::Poor)],
        awake: true,
        levels: ProtocolLevels { known: 1, needed: 1 },
        ..SenderInfo::default()
    };
    let frames = |kind: &'static str, bodies: Vec<FrameBody>| {
        let sender = sender.clone();
        bodies.into_iter().enumerate().map(move |(index, body)| Sample {
            name: format!("{kind}-{index}"),
            bytes: frame::encode_payload(&sender, &body).expect("short enough"),
            read: |bytes| format!("{:?}", frame::parse_payload(bytes)),
        })
    };
    let messages = hold_messages().into_iter().map(FrameBody::Message).collect();
    let requests = requests().into_iter().map(|request| FrameBody::Request(300, request)).collect();
    let responses =
        responses().into_iter().map(|response| FrameBody::Response(300, response)).collect();
    let mut samples: Vec<Sample> = frames("greeting", greetings())
        .chain(frames("hold-message", messages))
        .chain(frames("request", requests))
        .chain(frames("response", responses))
        .collect();
    let promise = SavedPromise {
        hold: HOLD,
        rank: Rank { assignment: entry_id(2), takeover_count: 1, node: id("c") },
        release_hash: proof().secret.release_hash(),
        duration: Duration::from_millis(250),
    };
    let promises = SavedPromises { promises: [(ADDRESS, promise)].into() };
    samples.extend([
        Sample {
            name: "release-notice".into(),
            bytes: proof().encode().to_vec(),
            read: |bytes| format!("{:?}", ReleaseProof::decode(bytes)),
        },
        Sample {
            name: "promise-file".into(),
            bytes: promises.encode("boot"),
            read: |bytes| format!("{:?}", SavedPromises::decode(bytes, "boot")),
        },
        Sample {
            name: "log-file".into(),
            bytes: saved_state().encode(),
            read: |bytes| format!("{:?}", SavedRaftState::decode(bytes)),
        },
        Sample {
            name: "log-file-with-many-addresses".into(),
            bytes: saved_state_with_many_addresses().encode(),
            read: |bytes| format!("{:?}", SavedRaftState::decode(bytes)),
        },
        Sample {
            name: "log-file-with-servers".into(),
            bytes: saved_state_with_servers().encode(),
            read: |bytes| format!("{:?}", SavedRaftState::decode(bytes)),
        },
        Sample {
            name: "log-file-with-slots".into(),
            bytes: saved_state_with_slots().encode(),
            read: |bytes| format!("{:?}", SavedRaftState::decode(bytes)),
        },
        Sample {
            name: "log-file-with-removed-addresses".into(),
            bytes: saved_state_after(vec![ClusterCommand::RemoveAll(vec![ADDRESS])]).encode(),
            read: |bytes| format!("{:?}", SavedRaftState::decode(bytes)),
        },
    ]);
    samples
}

#[test]
fn messages_and_files_of_earlier_versions_are_understood() {
    let _entered = runtime::enter_env(runtime::real_env(Rc::default()));
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/peers/recorded-messages");
    let mut recorded = std::fs::read_to_string(&path).unwrap_or_default();
    let mut samples: BTreeMap<String, Sample> =
        samples().into_iter().map(|sample| (sample.name.clone(), sample)).collect();
    for line in recorded.lines() {
        let (name, hex) = line.split_once(' ').expect("a name and bytes");
        let sample =
            samples.remove(name).unwrap_or_else(|| panic!("{name} has no sample any more"));
        let bytes: Vec<u8> = (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex digits"))
            .collect();
        assert_eq!((sample.read)(&bytes), (sample.read)(&sample.bytes), "{name}");
    }
    let missing: Vec<&String> = samples.keys().collect();
    if std::env::var_os("BLESS").is_some() {
        for sample in samples.values() {
            let hex: String = sample.bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            writeln!(recorded, "{} {hex}", sample.name).expect("into memory");
        }
        std::fs::write(path, recorded).expect("the tests are writable");
    } else {
        assert!(missing.is_empty(), "not recorded yet, run this test with BLESS=1: {missing:?}");
    }
}

use super::*;
use crate::hold::release_proof::ReleaseKey;
use crate::hold::{
    Assignment, EntryId, Heartbeat, Hold, HoldLimits, MAX_NODE_ADDRESSES, MemberList, ReleaseReason,
};

const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn at(ms: u64) -> Instant {
    Instant::from_nanos(ms * 1_000_000)
}

/// Creates one of three members, without a quiet start. The address is assigned to `a`, and the
/// others may not take it.
fn member(name: &str) -> QuorumHolds {
    let settings = HoldSettings {
        me: node(name),
        run: 1,
        key: ReleaseKey::from_bytes([1; 32]),
        heartbeat: Duration::from_millis(50),
        lease: Duration::from_millis(250),
        max_promise: Duration::from_millis(5000),
        kernel_removal_delay: Duration::from_millis(3500),
        limits: HoldLimits::default(),
    };
    let addresses = [(IP, AddressPreference::default())];
    let mut member = QuorumHolds::new(settings, Some(SavedPromises::default()), &addresses, at(0));
    let id = |index| EntryId { term: 1, leader: node("a"), index };
    let assignments = BTreeMap::from([(IP, Assignment { id: id(1), to: node("a"), run: 1 })]);
    member.set_consensus(Rc::new(ConsensusView {
        members: MemberList {
            id: id(0),
            voters: vec![vec![node("a"), node("b"), node("c")]],
            nonvoting: Vec::new(),
        },
        newest_assignments: assignments.clone(),
        committed_assignments: assignments,
        ..ConsensusView::default()
    }));
    member.set_fitness(IP, if name == "a" { Fitness::Fit } else { Fitness::Barred });
    member
}

fn sender() -> SenderInfo {
    SenderInfo { run: 1, ..SenderInfo::default() }
}

/// Runs two members and delivers their messages until nothing is left to do. Returns all other
/// actions, each with the name of its node.
fn run_until_idle(
    now: Instant,
    a: &mut QuorumHolds,
    b: &mut QuorumHolds,
) -> Vec<(&'static str, HoldAction)> {
    let mut other_actions = Vec::new();
    loop {
        a.tick(now);
        b.tick(now);
        let (actions_of_a, actions_of_b) = (a.take_actions(), b.take_actions());
        if actions_of_a.is_empty() && actions_of_b.is_empty() {
            return other_actions;
        }
        for (from, actions, other) in [("a", actions_of_a, &mut *b), ("b", actions_of_b, &mut *a)] {
            for action in actions {
                match action {
                    HoldAction::Send { to, message } if to == other.context.settings.me => {
                        other.handle_message(now, &node(from), &sender(), message)
                    }
                    HoldAction::Send { .. } | HoldAction::Log(_) => {}
                    action => other_actions.push((from, action)),
                }
            }
        }
    }
}

/// Returns the holds that the keepers are ordered to have.
fn holds(actions: &[(&str, HoldAction)]) -> Vec<Hold> {
    let hold = |action: &HoldAction| match action {
        HoldAction::Hold { hold, .. } => Some(*hold),
        _ => None,
    };
    actions.iter().filter_map(|(_, action)| hold(action)).collect()
}

/// Returns the heartbeats that a member wants to send.
fn take_heartbeats(member: &mut QuorumHolds) -> Option<HeartbeatBatch> {
    member.take_actions().into_iter().find_map(|action| match action {
        HoldAction::Send { message: HoldMessage::Heartbeats(batch), .. } => Some(batch),
        _ => None,
    })
}

#[test]
fn a_promise_is_saved_once_and_before_it_is_sent() {
    let (mut a, mut b) = (member("a"), member("b"));
    a.tick(at(0));
    let heartbeats = HoldMessage::Heartbeats(take_heartbeats(&mut a).unwrap());
    for is_first in [true, false] {
        b.take_actions();
        b.handle_message(at(0), &node("a"), &sender(), heartbeats.clone());
        let actions = b.take_actions();
        assert_eq!(matches!(actions[0], HoldAction::SavePromises(_)), is_first, "{actions:?}");
        assert!(
            matches!(actions.last(), Some(HoldAction::Send { message: HoldMessage::Acks(batch), .. }) if batch.others == OtherAcks::Promised && batch.acks.is_empty()),
            "{actions:?}"
        );
    }
}

#[test]
fn a_hold_without_a_fence_gets_longer_promises() {
    let (mut a, mut b) = (member("a"), member("b"));
    a.set_fenced(true);
    assert!(holds(&run_until_idle(at(0), &mut a, &mut b))[0].fenced);
    a.set_fenced(false);
    assert!(!holds(&run_until_idle(at(10), &mut a, &mut b))[0].fenced, "requested immediately");
    assert_eq!(b.promised_until(at(10), IP), Some(at(10) + Duration::from_millis(3690) * 5 / 4));
}

/// The disk of `a` was copied to another machine. `b` reaches one of the two, `c` the other.
#[test]
fn copies_of_a_node_never_both_hold_an_address() {
    let gets_address = |is_doubted: bool, other: &str| {
        let (mut a, mut other) = (member("a"), member(other));
        if is_doubted {
            a.doubt_own_promise(at(1000));
        }
        !holds(&run_until_idle(at(0), &mut a, &mut other)).is_empty()
    };
    assert_eq!([gets_address(true, "b"), gets_address(true, "c")], [false; 2]);
    assert_eq!(
        [gets_address(false, "b"), gets_address(false, "c")],
        [true; 2],
        "this is why a node must detect copies of itself"
    );
}

/// Any machine on the network can claim an address with a single frame.
#[test]
fn a_holder_keeps_its_address_if_another_machine_claims_only_its_own() {
    let (mut a, mut b) = (member("a"), member("b"));
    assert!(!holds(&run_until_idle(at(0), &mut a, &mut b)).is_empty());
    a.doubt_own_promise(at(1000));
    assert!(!holds(&run_until_idle(at(100), &mut a, &mut b)).is_empty(), "without `c`");
    a.doubt_own_holds(at(1000));
    assert!(
        holds(&run_until_idle(at(200), &mut a, &mut b)).is_empty(),
        "the other machine claims this address too, and may hold it with the promise of `c`"
    );
}

/// Both copies need the promise of the same other member.
#[test]
fn one_of_two_members_can_get_an_address_despite_a_copy() {
    let (mut a, mut b) = (member("a"), member("b"));
    for member in [&mut a, &mut b] {
        let mut consensus = ConsensusView::clone(&member.context.consensus);
        consensus.members.voters = vec![vec![node("a"), node("b")]];
        member.set_consensus(Rc::new(consensus));
    }
    a.doubt_own_promise(at(1000));
    assert!(!holds(&run_until_idle(at(0), &mut a, &mut b)).is_empty());
}

const FIRST_HOLD_OF_A: u64 = 1;

/// Returns a heartbeat of `a` as holder, with an assignment that isn't in the log.
fn made_up_heartbeats(takeover_count: u32) -> HeartbeatBatch {
    let heartbeat = Heartbeat {
        address: IP,
        hold_number: FIRST_HOLD_OF_A,
        assignment: EntryId { term: u64::MAX, leader: node("a"), index: u64::MAX },
        takeover_count,
        release_hash: made_up_proof().secret.release_hash(),
        duration: Duration::from_millis(250),
        is_holder: true,
    };
    HeartbeatBatch { heartbeats: vec![heartbeat], ..HeartbeatBatch::default() }
}

/// Returns the proof that ends the hold in [`made_up_heartbeats`].
fn made_up_proof() -> ReleaseProof {
    let hold = HoldId { node: node("a").fingerprint(), run: 1, number: FIRST_HOLD_OF_A };
    ReleaseKey::from_bytes([9; 32]).prove_release(IP, hold)
}

#[test]
fn no_node_inherits_a_made_up_rank() {
    let mut b = member("b");
    b.set_fitness(IP, Fitness::Fit);
    let heartbeats = HoldMessage::Heartbeats(made_up_heartbeats(u32::MAX));
    b.handle_message(at(0), &node("a"), &sender(), heartbeats);
    let mut now = at(0);
    while now < at(2000) {
        now = b.tick(now).max(now + Duration::from_millis(1));
        if let Some(batch) = take_heartbeats(&mut b) {
            let request = &batch.heartbeats[0];
            return assert_eq!(
                (request.assignment.index, request.takeover_count),
                (1, u32::MAX),
                "the assignment in the log"
            );
        }
    }
    panic!("b never requested the address");
}

#[test]
fn only_a_valid_proof_ends_a_hold() {
    let mut b = member("b");
    let heartbeats = HoldMessage::Heartbeats(made_up_heartbeats(0));
    b.handle_message(at(0), &node("a"), &sender(), heartbeats);
    let proof = made_up_proof();
    let forged = ReleaseKey::from_bytes([8; 32]).prove_release(IP, proof.hold);
    b.on_release_proof(at(1), &forged);
    assert!(b.holder(at(1), IP).is_some());
    b.on_release_proof(at(1), &proof);
    assert!(b.holder(at(1), IP).is_none() && b.promised_until(at(1), IP).is_none());
}

/// Otherwise an address that was just released would stay unused for more than half a lease.
#[test]
fn reports_from_before_a_proof_are_ignored_after_it() {
    let mut b = member("b");
    b.set_fitness(IP, Fitness::Fit);
    let mut heartbeats = made_up_heartbeats(0);
    heartbeats.heartbeats[0].assignment = EntryId { term: 1, leader: node("a"), index: 1 };
    let heartbeats = HoldMessage::Heartbeats(heartbeats);
    b.handle_message(at(0), &node("a"), &sender(), heartbeats.clone());
    b.on_release_proof(at(1), &made_up_proof());
    b.tick(at(1));
    let request = take_heartbeats(&mut b).unwrap();
    let refusal = HeartbeatAck {
        address: IP,
        hold_number: request.heartbeats[0].hold_number,
        is_promised: false,
        best_refused: None,
        holder: Some(Assignment { id: EntryId::default(), to: node("a"), run: 1 }),
    };
    let acks =
        AckBatch { run: 1, sent_at: request.sent_at, acks: vec![refusal], ..AckBatch::default() };
    b.handle_message(at(2), &node("c"), &sender(), HoldMessage::Acks(acks));
    b.handle_message(at(2), &node("a"), &sender(), heartbeats);
    b.tick(at(2));
    assert_eq!(b.holder(at(2), IP), None);
    assert!(b.addresses[&IP].own_hold.is_some(), "it still requests the address");
}

/// Otherwise `status` would say for a whole lease that nobody holds it.
#[test]
fn a_node_that_takes_an_address_again_is_known_as_its_holder() {
    let mut b = member("b");
    let mut heartbeats = made_up_heartbeats(0);
    b.handle_message(at(0), &node("a"), &sender(), HoldMessage::Heartbeats(heartbeats.clone()));
    b.on_release_proof(at(1), &made_up_proof());
    heartbeats.sent_at = at(2);
    heartbeats.heartbeats[0].hold_number += 1;
    b.handle_message(at(2), &node("a"), &sender(), HoldMessage::Heartbeats(heartbeats));
    assert_eq!(b.holder(at(2), IP).map(|holder| holder.node), Some(node("a")));
}

/// The keeper gets one order, and the promises are renewed until the address is gone.
#[test]
fn a_slow_release_keeps_the_hold_until_the_address_is_gone() {
    let (mut a, mut b) = (member("a"), member("b"));
    let slow = AddressPreference { releases_slowly: true, ..AddressPreference::default() };
    a.set_addresses(at(0), &[(IP, slow)]);
    let hold = holds(&run_until_idle(at(0), &mut a, &mut b))[0].id;
    a.set_fitness(IP, Fitness::Broken);
    let actions = run_until_idle(at(1), &mut a, &mut b);
    assert!(matches!(&actions[..], [("a", HoldAction::Release { .. })]), "{actions:?}");
    for ms in (50..1000).step_by(50) {
        let actions = run_until_idle(at(ms), &mut a, &mut b);
        let renewed = holds(&actions);
        assert!(
            renewed.last().is_some_and(|last| last.id == hold && last.until > at(ms + 100)),
            "{ms}: {actions:?}"
        );
        assert_eq!(renewed.len(), actions.len(), "{ms}: {actions:?}");
    }
    assert_eq!(a.previous_holder(IP), None);
    a.on_address_removed(at(1000), IP, hold);
    run_until_idle(at(1000), &mut a, &mut b);
    assert_eq!(
        (b.promised_until(at(1000), IP), b.previous_holder(IP)),
        (None, Some((node("a"), at(1000))))
    );
}

#[test]
fn an_address_that_is_no_longer_configured_is_released() {
    let (mut a, mut b) = (member("a"), member("b"));
    let hold = holds(&run_until_idle(at(0), &mut a, &mut b))[0].id;
    a.set_addresses(at(1), &[]);
    let actions = run_until_idle(at(1), &mut a, &mut b);
    assert!(
        matches!(
            &actions[..],
            [("a", HoldAction::Release { reason: ReleaseReason::NotConfigured, .. })]
        ),
        "{actions:?}"
    );
    a.on_address_removed(at(2), IP, hold);
    run_until_idle(at(2), &mut a, &mut b);
    assert_eq!(
        (a.holder(at(2), IP), b.promised_until(at(2), IP)),
        (None, None),
        "b received the proof"
    );
    for (ms, kept) in [(5001, 1), (5002, 0)] {
        a.set_addresses(at(ms), &[]);
        assert_eq!(
            a.addresses.len(),
            kept,
            "late heartbeats no longer matter after the longest promise"
        );
    }
}

/// Creates a node without a vote that has just booted.
fn nonvoting_member(name: &str) -> QuorumHolds {
    let mut member = member(name);
    let settings = member.context.settings.clone();
    let mut consensus = ConsensusView::clone(&member.context.consensus);
    consensus.members.id.index = 9; // the list has changed
    consensus.members.nonvoting = vec![node(name)];
    member = QuorumHolds::new(settings, None, &[(IP, AddressPreference::default())], at(0));
    member.set_consensus(Rc::new(consensus));
    member.set_fitness(IP, Fitness::Fit);
    member
}

#[test]
fn a_node_without_a_vote_needs_a_majority_of_the_voters() {
    let mut holder = nonvoting_member("d");
    holder.tick(at(300));
    assert_eq!(take_heartbeats(&mut holder), None, "the address isn't assigned to it");
    let mut consensus = ConsensusView::clone(&holder.context.consensus);
    let assignment =
        Assignment { id: EntryId { term: 1, leader: node("a"), index: 10 }, to: node("d"), run: 1 };
    consensus.committed_assignments.insert(IP, assignment);
    holder.set_consensus(Rc::new(consensus));
    holder.tick(at(300));
    assert!(holder.sender_info(at(300)).awake, "although its promises are lost");
    let heartbeats = HoldMessage::Heartbeats(take_heartbeats(&mut holder).unwrap());
    for (name, holds_it) in [("b", false), ("c", true)] {
        let mut voter = member(name);
        voter.handle_message(at(301), &node("d"), &sender(), heartbeats.clone());
        for action in voter.take_actions() {
            if let HoldAction::Send { message, .. } = action {
                holder.handle_message(at(302), &node(name), &sender(), message);
            }
        }
        let actions: Vec<_> = holder.take_actions().into_iter().map(|a| ("d", a)).collect();
        assert_eq!(!holds(&actions).is_empty(), holds_it, "{name}");
    }
}

#[test]
fn a_node_without_a_vote_finds_the_holder_in_the_log() {
    let mut other = nonvoting_member("d");
    other.tick(at(1));
    assert_eq!(other.holder(at(1), IP).map(|holder| holder.node), Some(node("a")));
    let mut consensus = ConsensusView::clone(&other.context.consensus);
    let moved = Assignment { id: EntryId::default(), to: node("b"), run: 1 };
    consensus.newest_assignments.insert(IP, moved);
    let unchanged = std::mem::replace(&mut other.context.consensus, Rc::new(consensus));
    other.consensus_changed = true;
    other.tick(at(2));
    assert_eq!(other.previous_holder(IP), Some((node("a"), at(2))));
    other.set_consensus(unchanged);
    other.tick(at(2));
    let restarted = SenderInfo { run: 2, ..SenderInfo::default() };
    other.handle_message(at(2), &node("a"), &restarted, HoldMessage::KeepAlive);
    assert_eq!(other.holder(at(2), IP), None);
}

/// Returns the batches that a node sends to `to`, and lets time pass until it sends some.
fn next_batches(now: &mut Instant, from: &mut QuorumHolds, to: &str) -> Vec<HeartbeatBatch> {
    loop {
        *now = from.tick(*now).max(*now + Duration::from_nanos(1));
        let batch = |action| match action {
            HoldAction::Send { to: receiver, message: HoldMessage::Heartbeats(batch) } => {
                (receiver == node(to)).then_some(batch)
            }
            _ => None,
        };
        let batches: Vec<_> = from.take_actions().into_iter().filter_map(batch).collect();
        if !batches.is_empty() {
            return batches;
        }
    }
}

/// Creates a node to which this many addresses are assigned.
fn member_with_addresses(name: &str, count: u32) -> QuorumHolds {
    let mut member = member(name);
    let ips = (0..count).map(|index| IpAddr::from(std::net::Ipv4Addr::from(index + (10 << 24))));
    let mut consensus = ConsensusView::clone(&member.context.consensus);
    let assignment = consensus.committed_assignments[&IP].clone();
    consensus.committed_assignments = ips.clone().map(|ip| (ip, assignment.clone())).collect();
    let preferences: Vec<_> = ips.map(|ip| (ip, AddressPreference::default())).collect();
    member.set_addresses(at(0), &preferences);
    member.set_consensus(Rc::new(consensus));
    preferences.iter().for_each(|(ip, _)| member.set_fitness(*ip, Fitness::Fit));
    member
}

/// Delivers batches to `b` and its replies to `a`. Returns the replies.
fn deliver(
    now: Instant,
    a: &mut QuorumHolds,
    b: &mut QuorumHolds,
    batches: Vec<HeartbeatBatch>,
) -> Vec<AckBatch> {
    for batch in batches {
        b.handle_message(now, &node("a"), &sender(), HoldMessage::Heartbeats(batch));
    }
    let reply = |action| match action {
        HoldAction::Send { message: HoldMessage::Acks(reply), .. } => Some(reply),
        _ => None,
    };
    let replies: Vec<_> = b.take_actions().into_iter().filter_map(reply).collect();
    for reply in &replies {
        a.handle_message(now, &node("b"), &sender(), HoldMessage::Acks(reply.clone()));
    }
    replies
}

#[test]
fn heartbeats_only_contain_what_the_receiver_does_not_know() {
    let (mut a, mut b) = (member_with_addresses("a", 1200), member("b"));
    b.handle_message(at(0), &node("a"), &sender(), HoldMessage::KeepAlive);
    a.handle_message(at(0), &node("b"), &sender(), HoldMessage::KeepAlive);
    let mut now = at(0);
    let mut send = |a: &mut QuorumHolds, b: &mut QuorumHolds| {
        let batches = next_batches(&mut now, a, "b");
        let lengths: Vec<usize> = batches.iter().map(|batch| batch.heartbeats.len()).collect();
        (lengths, deliver(now, a, b, batches).iter().map(|reply| reply.others).collect::<Vec<_>>())
    };
    let promised = vec![OtherAcks::Promised];
    assert_eq!(send(&mut a, &mut b), (vec![500, 500, 200], promised.clone()), "requests");
    assert_eq!(send(&mut a, &mut b), (vec![500, 500, 200], promised.clone()), "it holds them now");
    assert_eq!(send(&mut a, &mut b), (vec![0], promised.clone()));
    let mut restarted = member("b");
    assert_eq!(send(&mut a, &mut restarted), (vec![0], vec![OtherAcks::UnknownBase]));
    assert_eq!(send(&mut a, &mut restarted), (vec![500, 500, 200], promised.clone()));
    assert_eq!(send(&mut a, &mut restarted), (vec![0], promised.clone()));
    let address = *a.addresses.keys().nth(1).unwrap();
    a.set_fitness(address, Fitness::Broken);
    assert_eq!(send(&mut a, &mut restarted), (vec![500, 500, 199], promised), "one has ended");
    assert_eq!(restarted.context.peers[&node("a")].received.heartbeats.len(), 1199);
}

#[test]
fn a_member_gets_nothing_more_until_it_has_answered_a_long_batch() {
    let mut a = member_with_addresses("a", 100);
    a.handle_message(at(0), &node("b"), &sender(), HoldMessage::KeepAlive);
    let mut now = at(0);
    next_batches(&mut now, &mut a, "b");
    let first = now;
    next_batches(&mut now, &mut a, "b"); // the first one may be lost
    assert!(now - first > a.context.settings.lease, "the next one came after {:?}", now - first);
}

/// All batches of a holder, with any of them lost or late.
#[test]
fn a_member_never_guesses_heartbeats() {
    let mut a = member_with_addresses("a", 1200);
    a.handle_message(at(0), &node("b"), &sender(), HoldMessage::KeepAlive);
    let batches = next_batches(&mut at(0), &mut a, "b");
    let orders: [(&[usize], usize); 7] = [
        (&[0, 1, 2], 1200),
        (&[0, 1, 2, 0, 1], 1200),
        (&[0, 1, 2, 2], 1200),
        (&[0, 2, 1], 0),
        (&[1, 2], 0),
        (&[0, 1], 0),
        (&[2, 0, 1, 2], 1200),
    ];
    for (order, promised) in orders {
        let mut b = member("b");
        let batches = order.iter().map(|index| batches[*index].clone()).collect();
        deliver(at(1), &mut a, &mut b, batches);
        let is_promised = |ip: &&IpAddr| b.promised_until(at(1), **ip).is_some();
        assert_eq!(b.addresses.keys().filter(is_promised).count(), promised, "{order:?}");
    }
}

/// A late reply lets the holder refer to a batch that the member has since replaced by a part of the
/// next one.
#[test]
fn a_member_that_lacks_the_rest_of_a_batch_confirms_nothing() {
    let (mut a, mut b) = (member_with_addresses("a", 600), member("b"));
    a.handle_message(at(0), &node("b"), &sender(), HoldMessage::KeepAlive);
    let mut now = at(0);
    let whole = next_batches(&mut now, &mut a, "b");
    let late_reply = deliver(now, &mut a.clone(), &mut b, whole).remove(0);
    let first_part = next_batches(&mut now, &mut a, "b")[..1].to_vec();
    assert_eq!(deliver(now, &mut a, &mut b, first_part), []);
    a.handle_message(now, &node("b"), &sender(), HoldMessage::Acks(late_reply));
    for (expected, count) in [(OtherAcks::UnknownBase, 0), (OtherAcks::Promised, 600)] {
        let batches = next_batches(&mut now, &mut a, "b");
        let reply = deliver(now, &mut a, &mut b, batches).remove(0);
        let renewed = Some(now + a.context.settings.promise_duration(false));
        let is_renewed = |ip: &&IpAddr| b.promised_until(now, **ip) >= renewed;
        assert_eq!(
            (reply.others, a.addresses.keys().filter(is_renewed).count()),
            (expected, count)
        );
    }
}

#[test]
fn a_node_takes_addresses_of_services_in_portions_until_it_is_full() {
    let (mut a, mut b) = (member("a"), member("b"));
    let service = AddressPreference { is_service: true, ..AddressPreference::default() };
    let numbers = 1..=MAX_NODE_ADDRESSES as u32 + 10;
    let mut addresses: Vec<_> =
        numbers.map(|n| (n.to_be_bytes().into(), service.clone())).collect();
    addresses.push((IP, AddressPreference::default()));
    let mut view = ConsensusView::clone(&a.context.consensus);
    let assignment = view.committed_assignments[&IP].clone();
    view.committed_assignments =
        addresses.iter().map(|(ip, _)| (*ip, assignment.clone())).collect();
    a.set_consensus(Rc::new(view));
    a.set_addresses(at(0), &addresses);
    for (ip, preference) in &addresses {
        a.set_fitness(*ip, if preference.is_service { Fitness::Fit } else { Fitness::Barred });
    }
    let mut held_after = |a: &mut QuorumHolds, heartbeats: u64| {
        run_until_idle(at(heartbeats * 50), a, &mut b);
        a.addresses.values().filter(|address| address.own_hold.is_some()).count()
    };
    let counts: Vec<usize> = (0..20).map(|n| held_after(&mut a, n)).collect();
    assert_eq!((&counts[..3], counts[19]), (&[256, 512, 768][..], MAX_NODE_ADDRESSES));
    assert!(a.is_full());
    a.set_fitness(IP, Fitness::Fit);
    assert_eq!(held_after(&mut a, 20), MAX_NODE_ADDRESSES + 1, "a configured one always has room");
}

/// Otherwise it would move as soon as that node has learned about it.
#[test]
fn a_new_address_of_a_service_waits_for_the_assigned_node() {
    let mut b = member("b");
    b.set_addresses(at(0), &[(IP, AddressPreference { is_service: true, ..Default::default() })]);
    b.set_fitness(IP, Fitness::Fit);
    for (ms, is_requested) in [(0, false), (3400, false), (3500, true)] {
        b.tick(at(ms));
        assert_eq!(take_heartbeats(&mut b).is_some(), is_requested, "after {ms} ms");
    }
}

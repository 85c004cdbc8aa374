use super::*;
use kube_vip_holds::release_proof::ReleaseKey;
use kube_vip_holds::{
    self, ConsensusView, EntryId, Heartbeat, HeartbeatBatch, MemberList, SenderInfo,
};
use kube_vip_keeper::RemovalReason;
use std::rc::Rc;

const STRANGER: [u8; 6] = [2; 6];

fn at(ms: u64) -> Instant {
    Instant::from_nanos(ms * 1_000_000)
}

fn settings(last: u8) -> AddressSettings {
    AddressSettings {
        address: IpAddr::from([10, 0, 0, last]),
        hooks: [false; 5],
        has_unit: false,
        never_holds: false,
        is_witness: false,
        group: None,
    }
}

/// Returns the addresses that the keeper is ordered to hold. It replies to probes at once.
fn ordered(core: &mut NodeCore, ms: u64) -> Vec<IpAddr> {
    core.tick(at(ms));
    let mut held = Vec::new();
    for action in core.take_actions() {
        match action {
            NodeAction::OrderKeeper(address, KeeperOrder::Hold(_)) => held.push(address),
            NodeAction::OrderKeeper(address, KeeperOrder::Probe) => {
                core.on_keeper_report(at(ms), address, KeeperReport::Probing)
            }
            _ => {}
        }
    }
    held
}

#[test]
fn a_single_node_does_not_take_an_address_that_another_machine_uses() {
    let ip = settings(1).address;
    let holds = SingleNodeHolds::new(7, [ip], at(0));
    let mut core = NodeCore::new(HoldSource::SingleNode(holds), at(0), &[settings(1)]);
    let run = |core: &mut NodeCore, ms| {
        (ordered(core, ms), core.address(ip).and_then(LocalAddress::in_use_by))
    };
    let claimed = KeeperReport::Claimed { mac: STRANGER };
    assert_eq!(run(&mut core, 0), (vec![], None));
    core.on_keeper_report(at(100), ip, claimed);
    for ms in [900, 10_100, 13_099] {
        assert_eq!(run(&mut core, ms), (vec![], Some(STRANGER)), "after {ms} ms");
    }
    assert_eq!(run(&mut core, 13_100), (vec![ip], None), "it hasn't answered the second probe");
    core.on_keeper_report(at(14_100), ip, claimed);
    assert_eq!(run(&mut core, 14_100), (vec![ip], None), "a claim doesn't end a hold");
}

/// A new holder announces the address before it sends its first heartbeat as the holder.
#[test]
fn a_node_that_was_promised_the_address_does_not_count_as_another_host() {
    let id = |name: &str| NodeId::new(name).expect("a name");
    let (time, ip) = (Duration::from_millis, settings(1).address);
    for promised in [false, true] {
        let hold_settings = hold::HoldSettings {
            me: id("a"),
            run: 1,
            key: ReleaseKey::from_bytes([1; 32]),
            heartbeat: time(500),
            lease: time(3000),
            max_promise: time(7000),
            kernel_removal_delay: time(3500),
            limits: hold::HoldLimits::default(),
        };
        let mut holds = QuorumHolds::new(
            hold_settings,
            Some(SavedPromises::default()),
            &[(ip, AddressPreference::default())],
            at(0),
        );
        let members = MemberList {
            id: EntryId { term: 1, leader: id("a"), index: 0 },
            voters: vec![["a", "b", "c"].map(id).into()],
            nonvoting: Vec::new(),
        };
        holds.set_consensus(Rc::new(ConsensusView { members, ..ConsensusView::default() }));
        let mut core = NodeCore::new(HoldSource::Members(Box::new(holds)), at(0), &[settings(1)]);
        let heartbeat = Heartbeat {
            address: ip,
            hold_number: 1,
            assignment: EntryId::default(),
            takeover_count: 0,
            release_hash: ReleaseKey::from_bytes([2; 32])
                .derive_secret(ip, HoldId { node: 2, run: 2, number: 1 })
                .release_hash(),
            duration: time(3000),
            is_holder: false,
        };
        let heartbeats = HeartbeatBatch {
            sent_at: at(1),
            heartbeats: vec![heartbeat],
            ..HeartbeatBatch::default()
        };
        let message =
            if promised { HoldMessage::Heartbeats(heartbeats) } else { HoldMessage::KeepAlive };
        let sender = SenderInfo { run: 2, ..SenderInfo::default() };
        core.holds().expect("a cluster").handle_message(at(1000), &id("b"), &sender, message);
        core.on_keeper_report(at(1001), ip, KeeperReport::Claimed { mac: STRANGER });
        let in_use_by = core.addresses().find_map(|(_, local)| local.in_use_by());
        assert_eq!(in_use_by, (!promised).then_some(STRANGER));
    }
}

#[test]
fn an_address_that_was_removed_and_configured_again_is_taken() {
    for why in [RemovalReason::NotConfigured, RemovalReason::Released] {
        let settings = settings(1);
        let mut core = NodeCore::new(
            HoldSource::SingleNode(SingleNodeHolds::new(7, [settings.address], at(0))),
            at(0),
            &[settings],
        );
        assert_eq!([0, 900].map(|ms| ordered(&mut core, ms)), [vec![], vec![settings.address]]);
        let hold = HoldId { node: 0, run: 7, number: 1 };
        core.on_keeper_report(
            at(901),
            settings.address,
            KeeperReport::Held { hold, took: Duration::ZERO },
        );
        core.set_addresses(at(1000), &[]);
        core.tick(at(1000));
        core.on_keeper_report(
            at(1001),
            settings.address,
            KeeperReport::Removed { hold, why, took: Duration::ZERO },
        );
        assert!([1001, 2001, 3001].iter().all(|ms| ordered(&mut core, *ms).is_empty()), "{why:?}");
        core.set_addresses(at(5000), &[(settings, AddressPreference::default())]);
        assert_eq!(
            [5000, 5900].map(|ms| ordered(&mut core, ms)),
            [vec![], vec![settings.address]],
            "{why:?}"
        );
    }
}

#[test]
fn a_cordoned_node_does_not_take_an_added_address() {
    let mut core =
        NodeCore::new(HoldSource::SingleNode(SingleNodeHolds::new(7, [], at(0))), at(0), &[]);
    core.handle_event_for_all(at(0), AddressEvent::Cordoned(true));
    core.set_addresses(at(1), &[(settings(1), AddressPreference::default())]);
    assert!([1, 301, 1301].iter().all(|ms| ordered(&mut core, *ms).is_empty()));
    core.handle_event_for_all(at(2000), AddressEvent::Cordoned(false));
    assert_eq!(ordered(&mut core, 2000), [settings(1).address]);
}

#[test]
fn a_node_without_others_keeps_what_is_left_of_a_group() {
    let group = Some(settings(1).address);
    let both = [1, 2].map(|last| AddressSettings { group, ..settings(last) });
    let addresses = both.map(|settings| settings.address);
    let mut core = NodeCore::new(
        HoldSource::SingleNode(SingleNodeHolds::new(7, addresses, at(0))),
        at(0),
        &both,
    );
    assert_eq!([0, 900].map(|ms| ordered(&mut core, ms)), [&[][..], &addresses]);
    core.on_keeper_report(at(1000), addresses[1], KeeperReport::Link { up: false });
    ordered(&mut core, 1000);
    assert_eq!(ordered(&mut core, 2000), addresses[..1]);
    assert!(core.address(addresses[0]).is_some_and(|local| local.missing_in_group.is_none()));
}

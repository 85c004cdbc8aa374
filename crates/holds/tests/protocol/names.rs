//! Names, entries and quorums.

use kube_vip_holds::{EntryId, Members, NodeId, fingerprint};
use kube_vip_holds_simulator::{members, number};

#[test]
fn node_ids_are_sent_as_strings_and_checked_when_received() {
    let bytes = |name: &str| serde_json::to_vec(name).unwrap();
    for valid in ["server1", "_", "pi-1.lan", &"x".repeat(64)] {
        let id = NodeId::new(valid).unwrap();
        assert_eq!(serde_json::to_vec(&id).unwrap(), bytes(valid));
        assert_eq!(serde_json::from_slice::<NodeId>(&bytes(valid)).unwrap(), id);
    }
    for invalid in ["", "a\0", "a\n", "a b", "ä", "../a", "-a", &"x".repeat(65)] {
        assert!(NodeId::new(invalid).is_err(), "{invalid:?}");
        assert!(serde_json::from_slice::<NodeId>(&bytes(invalid)).is_err(), "{invalid:?}");
    }
}

#[test]
fn entries_are_ordered_by_term_leader_and_index() {
    let entry =
        |term, node, index| Some(EntryId { term, leader: NodeId::new(node).unwrap(), index });
    let entries = [None, entry(0, "a", 0), entry(1, "a", 9), entry(1, "b", 1), entry(2, "a", 0)];
    assert!(entries.is_sorted_by(|a, b| a < b));
}

#[test]
fn fingerprints_are_fnv_1a() {
    for (text, hash) in [
        ("", 0xcbf2_9ce4_8422_2325),
        ("a", 0xaf63_dc4c_8601_ec8c),
        ("foobar", 0x8594_4171_f739_67e8),
    ] {
        assert_eq!(fingerprint(text.bytes()), hash, "{text:?}");
    }
}

#[test]
fn a_quorum_is_needed_in_each_set() {
    let has_quorum = |sets: &[&[usize]], agreeing: &[usize]| {
        members(0, 9, sets).has_quorum(|node| agreeing.contains(&number(node)))
    };
    assert!(!Members::default().has_quorum(|_| true));
    assert!(!has_quorum(&[&[]], &[0]));
    assert!(has_quorum(&[&[0]], &[0]));
    assert!(!has_quorum(&[&[0, 1]], &[0, 8]));
    assert!(has_quorum(&[&[0, 1, 2]], &[0, 2]));
    assert!(!has_quorum(&[&[0, 1, 2, 3]], &[0, 2]));
    assert!(!has_quorum(&[&[0, 1, 2], &[2, 3, 4]], &[0, 1, 2]), "one set has decided");
    assert!(!has_quorum(&[&[0, 1, 2], &[2, 3, 4]], &[2, 3, 4]), "one set has decided");
    assert!(has_quorum(&[&[0, 1, 2], &[2, 3, 4]], &[1, 2, 3]));
}

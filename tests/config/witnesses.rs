//! Which nodes are witnesses, and keys that have no effect.

use super::{OLD, load};
use kube_vip_config::{ConfigOverrides, check_text};
use std::path::Path;

#[test]
fn a_witness_is_marked_in_its_own_entry() {
    let text = |witness| {
        format!(
            "vip: 10.0.0.9\ninterface: eth0\nnodes:\n- {{id: a, address: 10.0.0.1}}\n- {{id: b, address: 10.0.0.2, witness: {witness}}}\n"
        )
    };
    assert!(load(&text(true), &["10.0.0.2"]).expect("sound").witness);
    assert!(!load(&text(true), &["10.0.0.1"]).expect("sound").witness);
    assert!(!load(&text(false), &["10.0.0.2"]).expect("sound").witness);
    let own = OLD.concat().replace("  id: server1\n", "  id: server1\n  witness: true\n");
    assert!(load(&own, &[]).expect("sound").witness);
}

#[test]
fn a_key_without_effect_is_a_warning_and_a_lone_witness_an_error() {
    let others = OLD.concat().replace("  id: server2\n", "  id: server2\n  witness: true\n");
    let draft = check_text(Path::new("f"), &others, &ConfigOverrides::default()).expect("sound");
    let warnings: Vec<String> = draft.warnings.iter().map(ToString::to_string).collect();
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(
        warnings[0].starts_with("f:5: warning: remotePeers[0].witness: has no effect here"),
        "{warnings:?}"
    );
    assert!(
        warnings[1].contains("gratuitousARP: isn't needed any more, and neither is startAsLeader"),
        "{warnings:?}"
    );
    let refused = load(
        "vip: 10.0.0.9
interface: eth0
localPeer: {id: a, witness: true}
singleNode: true
",
        &[],
    );
    assert!(
        refused.expect_err("a witness alone").starts_with("f:4: singleNode: all are witnesses")
    );
}

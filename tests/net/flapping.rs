//! A node that fails again and again, for example because of a bad cable.

use lab::{Cluster, Lab, secs, wait_until};
use std::time::Instant;

#[test]
#[needs(Namespaces)]
fn an_address_returns_later_to_a_node_whose_link_keeps_failing() {
    let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
        config.extra.push("prefer: n1".into());
    });
    let preferred = &cluster.nodes[0].host;
    wait_until("it is on the preferred node", secs(40), || cluster.settled() == Some(0));
    preferred.unplug();
    cluster.wait_holder_other_than(0);
    preferred.plug();
    wait_until("all nodes know that it is back", secs(40), || cluster.settled() == Some(0));
    preferred.unplug();
    for node in &cluster.nodes[1..] {
        wait_until("status says until when it stays away, and why", secs(40), || {
            let (_, text) = node.status_text();
            text.contains("returns when n1 has worked for 20 s, in ")
                && text.contains("failed 2 times recently")
        });
    }
    let plugged = Instant::now();
    preferred.plug();
    wait_until("it is back again", secs(60), || cluster.holders() == [0]);
    assert!(plugged.elapsed() >= secs(20), "it was back after {:?}", plugged.elapsed());
}

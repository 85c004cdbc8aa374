//! Translates `singleNode`, `localPeer`, `remotePeers` and a node's `port`.

use super::items_of;
use crate::diagnostics::Diagnostics;
use crate::schema::file::NodeKeys;
use crate::schema::limits;
use crate::schema::section::Section;
use crate::schema::validators::parse_switch;
use crate::tree::{Entry, Value};
use std::net::{IpAddr, SocketAddr};

/// The id of a single node whose file names none.
const SINGLE_ID: &str = "single";

/// Refuses a list of one node with an address. The other nodes were probably forgotten, and this one
/// would take the shared address without asking them. `singleNode` says that it is meant.
pub(super) fn check_lone_node(root: &Entry, diagnostics: &mut Diagnostics) {
    let is_single =
        root.get("singleNode").and_then(Entry::text).is_some_and(|it| parse_switch(it) == Ok(true));
    let Some(list) = root.get("nodes").filter(|_| !is_single) else { return };
    let items = list.items();
    if items.len() == 1 && read_nodes(&items).any(|it| it.address.is_some()) {
        let text = "must list at least two nodes. List all of them; if this is the only one, write only its id, e.g. `nodes: [single]`";
        diagnostics.add_problem_at(&list.place, text);
    }
}

/// Returns true if the file has `localPeer`, which is the first in `nodes` now.
pub(super) fn translate(root: &mut Entry, diagnostics: &mut Diagnostics) -> bool {
    let [single, local, remotes] =
        ["singleNode", "localPeer", "remotePeers"].map(|key| root.take(key, diagnostics));
    if let Some(single) = &single {
        let hint = "isn't needed any more: `nodes` with one entry is a single node, e.g. `nodes: [single]`";
        diagnostics.add_hint(&single.place, hint);
    }
    let single = single.filter(|it| it.parse(diagnostics, parse_switch) == Some(true));
    let first_is_local = local.is_some();
    match (root.get("nodes"), single) {
        (Some(nodes), _) if local.is_some() || remotes.is_some() => diagnostics.add_problem_at(
            &nodes.place,
            "can't be combined with localPeer and remotePeers. Remove those two, and list all nodes here",
        ),
        (Some(nodes), Some(_)) if nodes.items().len() > 1 => diagnostics.add_problem_at(
            &nodes.place,
            "lists several nodes, but singleNode is true: each of them would take the address. Remove singleNode, or the other nodes",
        ),
        (Some(_), _) => {}
        (None, Some(single)) => {
            // Samples from 2020 contain `remotePeers` even for a single node.
            if let Some(remotes) = remotes.filter(|remotes| !remotes.items().is_empty()) {
                let text = "has no effect, because singleNode is true: this node takes the address without asking them. If they run kube-vip too, remove singleNode";
                diagnostics.add_warning_at(&remotes.place, text);
            }
            let node = local.unwrap_or_else(|| single.with_text(SINGLE_ID));
            root.set("nodes", single.with(Value::List(vec![node])));
        }
        (None, None) => join_local_and_remotes(root, local, remotes, diagnostics),
    }
    for node in items_of(root, "nodes") {
        move_port(node, diagnostics);
    }
    first_is_local
}

fn join_local_and_remotes(
    root: &mut Entry,
    local: Option<Entry>,
    remotes: Option<Entry>,
    diagnostics: &mut Diagnostics,
) {
    let Some(place) = remotes.as_ref().or(local.as_ref()).map(|it| it.place.clone()) else {
        return;
    };
    let others = remotes.as_ref().map(Entry::items).unwrap_or_default();
    if local.is_none() {
        let text =
            "needs localPeer with this node's id and address. Or list all nodes in `nodes` instead";
        diagnostics.add_problem_at(&place, text);
    } else if others.is_empty() {
        let text = "there is no other node. List them in remotePeers; if this is the only one, write only its id in `nodes` instead";
        diagnostics.add_problem_at(&place, text);
    }
    for node in read_nodes(&others).filter(|node| node.witness) {
        let text = "has no effect here. Set it in that node's own file";
        diagnostics.add_warning(&node.location, "witness", text);
    }
    let value = Value::List(local.into_iter().chain(others).collect());
    root.set("nodes", Entry { place, value });
}

fn move_port(node: &mut Entry, diagnostics: &mut Diagnostics) {
    let Some(port) = node.take("port", diagnostics) else { return };
    let hint = "now belongs in `address`, e.g. 192.168.0.1:10001. The default is 10000";
    diagnostics.add_hint(&port.place, hint);
    let number = port.parse(diagnostics, |text| limits::PORT.parse_number(text));
    let Some((number, address)) = number.zip(node.get_mut("address")) else { return };
    let text = address.text().unwrap_or_default();
    if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        *address = address.with_text(SocketAddr::new(ip, number));
    } else if text.parse::<SocketAddr>().is_ok() {
        diagnostics.add_problem_at(&port.place, "`address` has a port already. Remove this one");
    }
}

/// Reads the entries of nodes. Their problems are reported later.
pub(super) fn read_nodes(entries: &[Entry]) -> impl Iterator<Item = Section<NodeKeys>> {
    entries.iter().filter_map(|entry| Section::read(entry, &mut Diagnostics::default()))
}

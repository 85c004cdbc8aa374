//! Adds, removes or replaces a node in the text of a configuration file.
//!
//! Only the node's own lines change: comments and formatting stay.

use super::checked_file::{CheckedFile, check_text};
use super::diagnostics::Diagnostics;
use super::parse_node_id;
use super::sample::quote_yaml;
use super::schema::file::NodeKeys;
use super::schema::section::Section;
use super::tree::Entry;
use super::types::{ClusterNode, ConfigOverrides, DEFAULT_NODE_PORT};
use crate::InvalidValue;
use std::net::IpAddr;
use std::ops::Range;
use std::path::Path;

/// A change to the list of nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeChange {
    Add(ClusterNode),
    Remove(String),
    /// Replaces the machine of a node, perhaps with one at another address.
    Replace(String, Option<IpAddr>),
}

/// The nodes with these names have changed at once.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("several nodes have changed: {}. Add, remove or replace one node at a time", .0.join(", "))]
pub struct SeveralChanges(Vec<String>);

impl NodeChange {
    /// Parses `add ID:ADDRESS`, `remove ID` or `replace ID:ADDRESS`.
    ///
    /// # Errors
    /// A message for the user.
    pub fn parse(text: &str) -> Result<Self, InvalidValue> {
        match text.split_once(' ') {
            Some(("add", node)) => Ok(Self::Add(parse_node(node)?)),
            Some(("replace", node)) if node.contains(':') => {
                parse_node(node).map(|node| Self::Replace(node.id, Some(node.address.ip())))
            }
            Some((verb @ ("remove" | "replace"), id)) => {
                let id = parse_node_id(id).map_err(|reason| format!("{id:?} {reason}"))?;
                Ok(if verb == "remove" { Self::Remove(id) } else { Self::Replace(id, None) })
            }
            _ => Err("write `list`, `add ID:ADDRESS`, `remove ID` or `replace ID:ADDRESS`"
                .to_owned()
                .into()),
        }
    }

    /// Finds the difference between two lists of nodes. Returns `None` if there is none.
    ///
    /// # Errors
    /// More than one node differs.
    pub fn find_change(
        before: &[ClusterNode],
        after: &[ClusterNode],
    ) -> Result<Option<Self>, SeveralChanges> {
        let find_address = |nodes: &[ClusterNode], id: &str| {
            nodes.iter().find(|node| node.id == id).map(|node| node.address)
        };
        let added = after
            .iter()
            .filter(|node| find_address(before, &node.id).is_none())
            .map(|node| Self::Add(node.clone()));
        let removed = before
            .iter()
            .filter(|node| find_address(after, &node.id).is_none())
            .map(|node| Self::Remove(node.id.clone()));
        let moved = after.iter().filter(|node| {
            find_address(before, &node.id).is_some_and(|address| address != node.address)
        });
        let moved = moved.map(|node| Self::Replace(node.id.clone(), Some(node.address.ip())));
        let mut changes: Vec<Self> = added.chain(removed).chain(moved).collect();
        if changes.len() > 1 {
            return Err(SeveralChanges(changes.iter().map(|it| it.node_id().to_owned()).collect()));
        }
        Ok(changes.pop())
    }

    /// Returns the id of the node that changes.
    pub fn node_id(&self) -> &str {
        match self {
            Self::Add(ClusterNode { id, .. }) | Self::Remove(id) | Self::Replace(id, _) => id,
        }
    }

    /// Changes `nodes`, unless they are already as wanted.
    pub fn apply(&self, nodes: &mut Vec<ClusterNode>) {
        match self {
            Self::Add(node) if nodes.contains(node) => {}
            Self::Add(node) => nodes.push(node.clone()),
            Self::Remove(id) => nodes.retain(|node| node.id != *id),
            Self::Replace(id, address) => {
                let node = nodes.iter_mut().find(|node| node.id == *id);
                node.into_iter()
                    .zip(*address)
                    .for_each(|(node, address)| node.address.set_ip(address));
            }
        }
    }

    /// Returns the text of the file after the change. `text` must be valid.
    ///
    /// # Errors
    /// The node is unknown, the new text would be invalid, or the nodes aren't on lines of their own.
    pub fn edit_text(
        &self,
        file: &Path,
        text: &str,
        overrides: &ConfigOverrides,
    ) -> Result<String, InvalidValue> {
        let check =
            |text: &str| check_text(file, text, overrides).map_err(|problems| problems.to_string());
        let old = check(text)?;
        let mut wanted = list_nodes(&old);
        let ids: Vec<&str> = wanted.iter().map(|node| node.id.as_str()).collect();
        if !matches!(self, Self::Add(_)) && !ids.contains(&self.node_id()) {
            let (file, id) = (file.display(), self.node_id());
            return Err(format!(
                "{file}: {id} is not a node of this cluster. Its nodes: {}",
                ids.join(", ")
            )
            .into());
        }
        self.apply(&mut wanted);
        if wanted == list_nodes(&old) {
            return Ok(text.to_owned());
        }
        if wanted.len() < 2 {
            return Err("a cluster needs at least two nodes. To go on with one, stop the other, leave only this one in the file, and restart kube-vip".into());
        }
        let unsupported = || {
            format!(
                "can't edit {}: each node must start on its own line. Edit the file yourself",
                file.display()
            )
        };
        let new = self.edit_lines(&old, text).ok_or_else(unsupported)?;
        if list_nodes(&check(&new)?) == wanted { Ok(new) } else { Err(unsupported().into()) }
    }

    fn edit_lines(&self, old: &CheckedFile, text: &str) -> Option<String> {
        let mut lines: Vec<String> = text.split_inclusive('\n').map(str::to_owned).collect();
        let node = old
            .nodes
            .iter()
            .rfind(|node| matches!(self, Self::Add(_)) || node.id == self.node_id())?;
        let range = find_node_lines(&lines, node.location.place.line?)?;
        match self {
            Self::Add(new) => {
                let last = &mut lines[range.end - 1];
                *last = format!("{}\n", last.trim_end());
                let indent = lines[range.start].split('-').next()?.to_owned();
                lines.insert(range.end, format!("{indent}{}\n", format_node(new)));
            }
            Self::Remove(_) => drop(lines.drain(range)),
            Self::Replace(_, address) => {
                let (from, to) = (node.ip()?.to_string(), (*address)?.to_string());
                let line = lines[range].iter_mut().find(|line| line.contains(&from))?;
                *line = line.replacen(&from, &to, 1);
            }
        }
        Some(lines.concat())
    }
}

fn parse_node(text: &str) -> Result<ClusterNode, InvalidValue> {
    let mut diagnostics = Diagnostics::default();
    let node = Section::<NodeKeys>::read(&Entry::default().with_text(text), &mut diagnostics);
    match (diagnostics.problems.first(), node.filter(|node| node.address.is_some())) {
        (None, Some(node)) => Ok(ClusterNode::from(&*node)),
        (Some(problem), _) => Err(format!("{text}: {}", problem.text).into()),
        (None, None) => {
            Err(format!("{text} is not a node. Write id:address, e.g. server1:192.168.0.1").into())
        }
    }
}

fn list_nodes(checked: &CheckedFile) -> Vec<ClusterNode> {
    checked.nodes.iter().map(|node| ClusterNode::from(&**node)).collect()
}

/// Formats a node as a line of the file.
fn format_node(node: &ClusterNode) -> String {
    let address = match node.address.port() {
        DEFAULT_NODE_PORT => node.address.ip().to_string(),
        _ => node.address.to_string(),
    };
    let witness = if node.witness { ", witness: true" } else { "" };
    format!("- {{id: {}, address: {}{witness}}}", quote_yaml(&node.id), quote_yaml(&address))
}

/// Returns the lines of the list entry that starts on `line`, without comments after it.
fn find_node_lines(lines: &[String], line: u32) -> Option<Range<usize>> {
    let start = (line as usize).checked_sub(1)?;
    let indent = |line: &str| line.len() - line.trim_start().len();
    let first = lines.get(start).filter(|line| line.trim_start().starts_with("- "))?;
    let is_comment = |line: &str| line.trim().is_empty() || line.trim_start().starts_with('#');
    let following = lines[start + 1..]
        .iter()
        .take_while(|line| is_comment(line) || indent(line) > indent(first));
    let last = following.enumerate().filter(|(_, line)| !is_comment(line)).last();
    Some(start..start + 1 + last.map_or(0, |(n, _)| n + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edit(text: &str, change: &str) -> Result<String, InvalidValue> {
        NodeChange::parse(change)?.edit_text(Path::new("f"), text, &ConfigOverrides::default())
    }

    #[test]
    fn only_the_line_of_the_node_changes() {
        let text = "vip: 10.0.0.9 # ours\nnodes:\n  # the first\n  - {id: a, address: 10.0.0.1}\n  - id: b # in the attic\n\n    address: 10.0.0.2\n  # old\n  - c:10.0.0.3\n\n# the rest\ninterface: eth0";
        for (change, from, to) in [
            ("add d:10.0.0.4", "c:10.0.0.3\n", "c:10.0.0.3\n  - {id: d, address: 10.0.0.4}\n"),
            (
                "add d:fd00::4:witness",
                "c:10.0.0.3\n",
                "c:10.0.0.3\n  - {id: d, address: \"fd00::4\", witness: true}\n",
            ),
            ("add a:10.0.0.1", "", ""),
            ("remove b", "  - id: b # in the attic\n\n    address: 10.0.0.2\n", ""),
            ("remove c", "  - c:10.0.0.3\n", ""),
            ("replace b:10.0.0.7", "10.0.0.2", "10.0.0.7"),
            ("replace c:10.0.0.7", "10.0.0.3", "10.0.0.7"),
        ] {
            let old = text.replace("nodes:", "peers:").replace("0.0.1}", "0.0.1, port: 10000}");
            for text in [text, &old] {
                assert_eq!(edit(text, change), Ok(text.replacen(from, to, 1)), "{change}");
            }
        }
        let old =
            "vip: 10.0.0.9\ninterface: eth0\nlocalPeer: a:10.0.0.1\nremotePeers:\n- b:10.0.0.2";
        assert_eq!(
            edit(old, "add c:10.0.0.3:7"),
            Ok(format!("{old}\n- {{id: c, address: 10.0.0.3:7}}\n"))
        );
    }

    #[test]
    fn invalid_changes_are_refused() {
        let text = "vip: 10.0.0.9\ninterface: eth0\nnodes:\n- a:10.0.0.1\n- b:10.0.0.2\n";
        let flow = "vip: 10.0.0.9\ninterface: eth0\nnodes: [a:10.0.0.1, b:10.0.0.2]\n";
        for (text, change, expected) in [
            (text, "add a:10.0.0.3", "a is also the id"),
            (text, "add c:10.0.0.2", "10.0.0.2 is also the address"),
            (text, "add c:10.0.0.9", "10.0.0.9"),
            (text, "add c:x y", "address"),
            (text, "add c\n:10.0.0.3", "id"),
            (text, "add c", "is not a node"),
            (text, "remove ../x", "contains '/'"),
            (text, "remove b", "at least two nodes"),
            (text, "remove x", "f: x is not a node of this cluster. Its nodes: a, b"),
            (text, "replace x", "f: x is not a node of this cluster"),
            (text, "replace x:10.0.0.3", "f: x is not a node of this cluster"),
            (text, "drop b", "write `list`"),
            (flow, "add c:10.0.0.3", "must start on its own line"),
        ] {
            let error = edit(text, change).expect_err(change);
            assert!(error.to_string().contains(expected), "{change}: {error}");
        }
    }
}

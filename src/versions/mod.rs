//! How messages between nodes and stored state may change from one release to the next.
//!
//! Nodes are upgraded one after the other, so each release works together with the one before, and
//! either can read the other's files. For all types that nodes send or store:
//!
//! - Append fields to the end of a struct or variant, with `#[serde(default)]`. Never change, move or
//!   remove any. Older programs skip new fields.
//! - Append variants to the end of an enum, just before `Unknown` if it has that. Then older programs
//!   ignore a message, and refuse a request. If it has no `Unknown`, they can't read the message at
//!   all, so all members have to know the variant before it is sent.
//! - *All members know it* is a matter of [`ProtocolLevels`]: increase [`KNOWN_LEVEL`], and use the
//!   new rule only if all members have that level. For commands in the log,
//!   [`ClusterCommand::level`](crate::consensus::ClusterCommand::level) is enough.
//!
//! Once a log contains a command of a new level, an older program can neither read it nor join.

pub mod encoding; // lets programs skip what they don't know (pure)

use serde::{Deserialize, Serialize};

/// The newest rules that this program knows.
pub const KNOWN_LEVEL: u8 = 5;
/// The rules that the other nodes have to know, at least. Increase it to drop support for releases
/// that are older than the last one.
pub const MIN_LEVEL: u8 = 1;

/// Tells which versions of the program a node can work with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtocolLevels {
    /// The newest rules that the node knows.
    pub known: u8,
    /// The newest rules that it uses already, because its log contains them, but at least
    /// [`MIN_LEVEL`]. It works only with nodes that know them.
    pub needed: u8,
}

impl Default for ProtocolLevels {
    fn default() -> Self {
        Self { known: KNOWN_LEVEL, needed: MIN_LEVEL }
    }
}

/// Returns which of two nodes has to be upgraded before they can work together, if any. The text is
/// for both of them.
pub fn find_outdated(nodes: [(&str, ProtocolLevels); 2]) -> Option<String> {
    let [a, b] = nodes;
    [(a, b), (b, a)].into_iter().find(|((_, old), (_, new))| old.known < new.needed).map(
        |((old, _), (new, _))| {
            format!(
                "{old} runs a version of kube-vip that is too old for {new}. Upgrade {old}, or install {old}'s version on {new}"
            )
        },
    )
}

/// Checks that all members know the rules of a level. `known_levels`: their names and levels, `None`
/// if a member hasn't been in contact yet.
///
/// # Errors
/// Which member has to be upgraded or started first. The text is for the user.
pub fn check_level<'a>(
    needed: u8,
    mut known_levels: impl Iterator<Item = (&'a str, Option<u8>)>,
) -> Result<(), String> {
    // all members that can connect know `MIN_LEVEL`
    match known_levels.find(|(_, known)| known.unwrap_or(MIN_LEVEL) < needed) {
        None => Ok(()),
        Some((id, None)) => Err(format!(
            "{id} may run a version of kube-vip that doesn't know this: start it first"
        )),
        Some((id, Some(_))) => {
            Err(format!("{id} runs a version of kube-vip that doesn't know this: upgrade it first"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_older_of_two_nodes_is_named() {
        let levels = |needed, known| ProtocolLevels { needed, known };
        for (a, b, outdated) in [
            (levels(1, 1), levels(1, 2), None),
            (levels(1, 2), levels(2, 3), None),
            (levels(1, 1), levels(2, 3), Some("pi1")),
            (levels(2, 2), levels(1, 1), Some("pi2")),
        ] {
            let text = find_outdated([("pi1", a), ("pi2", b)]);
            assert_eq!(text, find_outdated([("pi2", b), ("pi1", a)]), "both nodes say the same");
            let expected =
                outdated.map(|id| format!("{id} runs a version of kube-vip that is too old"));
            assert_eq!(text.is_some(), expected.is_some());
            assert!(text.unwrap_or_default().starts_with(&expected.unwrap_or_default()));
        }
    }

    #[test]
    fn a_new_rule_waits_for_all_members() {
        let check = |needed, levels: [Option<u8>; 2]| {
            check_level(needed, ["pi1", "pi2"].into_iter().zip(levels))
        };
        assert_eq!(check(MIN_LEVEL, [None, Some(MIN_LEVEL)]), Ok(()));
        assert_eq!(check(MIN_LEVEL + 1, [Some(MIN_LEVEL + 1); 2]), Ok(()));
        let refused = |levels| check(MIN_LEVEL + 1, levels).unwrap_err();
        assert!(refused([Some(MIN_LEVEL + 1), Some(MIN_LEVEL)]).starts_with("pi2 runs"));
        assert!(refused([None, Some(MIN_LEVEL + 1)]).starts_with("pi1 may run"));
    }
}

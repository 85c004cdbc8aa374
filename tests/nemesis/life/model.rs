//! What a plan has made of the cluster so far. It keeps random, shrunk and handwritten plans from
//! asking for the exceptions in docs/safety.md. Pure.

use super::plan::{Episode, Event, Fallback, HOLDER, Onset, ROUTER, SplitKind, Twist, node_of};
use lab::secs;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A node that has run for so long has reached all running nodes in its file.
pub const CONTACT_TIME: Duration = secs(8);

#[derive(Clone, Debug, Default)]
pub struct Model {
    members: BTreeMap<String, Member>,
    former: BTreeMap<String, FormerMember>,
    /// How often the members have got a new secret.
    secret: u32,
}

#[derive(Clone, Debug, Default)]
struct Member {
    /// How often it has got a new node address.
    moves: u32,
    copy: Option<StateCopy>,
}

/// The copy of the state directory to which an overlay falls back.
#[derive(Clone, Debug)]
struct StateCopy {
    voters: usize,
    /// True if `nodes` has changed since the copy was made.
    is_outdated: bool,
}

#[derive(Clone, Debug)]
struct FormerMember {
    /// The members in its file.
    listed: BTreeMap<String, Member>,
    secret: u32,
    /// True if it has reached a node that no longer lists it.
    knows_of_removal: bool,
}

fn require(condition: bool, otherwise: &str) -> Result<(), String> {
    if condition { Ok(()) } else { Err(otherwise.to_owned()) }
}

/// Returns true unless a split begins before the nodes have had time to reach each other.
fn allows_contact(episode: &Episode) -> bool {
    let Some(split) = &episode.split else { return true };
    matches!(split.onset, Onset::After(delay) if delay >= CONTACT_TIME)
}

impl Model {
    pub fn new(founders: &[String]) -> Result<Model, String> {
        let mut model = Model::default();
        model.admit(founders)?;
        Ok(model)
    }

    pub fn members(&self) -> Vec<String> {
        self.members.keys().cloned().collect()
    }

    pub fn former_members(&self) -> Vec<String> {
        self.former.keys().cloned().collect()
    }

    /// Returns true for a former partner of a pair that can't learn of its removal, because it has
    /// another secret. In a split, it may take the VIPs by the router.
    pub fn is_unaware_partner(&self, machine: &str) -> bool {
        self.former.get(machine).is_some_and(|former| {
            former.listed.len() == 2 && former.secret != self.secret && !former.knows_of_removal
        })
    }

    /// Returns the cluster after an episode.
    ///
    /// # Errors
    /// The episode is impossible, or asks for what the program doesn't promise.
    pub fn after(&self, episode: &Episode) -> Result<Model, String> {
        let mut next = self.clone();
        next.apply(episode)?;
        next.check_names(episode)?;
        Ok(next)
    }

    fn apply(&mut self, episode: &Episode) -> Result<(), String> {
        let count = self.members.len();
        match &episode.event {
            Event::Idle => {}
            Event::Add(machines) => {
                require(machines.len() <= count, "the new nodes would be a quorum")?;
                self.admit(machines)?;
            }
            Event::Remove(machines) => {
                require(2 * machines.len() < count, "the rest is no quorum: use `lose`")?;
                self.retire(machines)?;
            }
            Event::Lose(machines) => self.retire(machines)?,
            Event::Replace { old, new } => {
                self.retire(std::slice::from_ref(old))?;
                self.admit(std::slice::from_ref(new))?;
            }
            Event::Return(machines) => self.boot_former(machines, episode)?,
            Event::Reboot(machines) => self.check_boot(machines, episode.split.is_some())?,
            Event::Wipe { machines, twist } => self.wipe(machines, twist, episode)?,
            Event::Move(machines) => {
                self.outdate_copies();
                self.check_boot(machines, episode.split.is_some())?;
                for machine in machines {
                    self.member(machine)?.moves += 1;
                }
            }
            Event::RotateSecret | Event::ChangeSecret => self.secret += 1,
            Event::Date { machine, .. } | Event::Card { machine, .. } => {
                self.member(machine)?;
            }
            Event::Overlay { machine, fallback } => {
                self.member(machine)?.copy = match fallback {
                    Fallback::Empty => None,
                    Fallback::Copy => Some(StateCopy { voters: count, is_outdated: false }),
                };
            }
        }
        Ok(())
    }

    fn member(&mut self, machine: &str) -> Result<&mut Member, String> {
        self.members.get_mut(machine).ok_or(format!("{machine} is no member"))
    }

    fn admit(&mut self, machines: &[String]) -> Result<(), String> {
        require(!machines.is_empty(), "name a machine")?;
        for machine in machines {
            let node = node_of(machine);
            let number = node.strip_prefix('n').and_then(|digits| digits.parse::<u8>().ok());
            require(number.is_some(), "machines have names like n2 and n2b")?;

            let is_taken = self.members.keys().any(|member| node_of(member) == node);
            require(!is_taken && !self.former.contains_key(machine), "that name is in use")?;
            self.members.insert(machine.clone(), Member::default());
        }

        self.outdate_copies();
        Ok(())
    }

    fn retire(&mut self, machines: &[String]) -> Result<(), String> {
        require(!machines.is_empty(), "name a machine")?;
        let listed = self.members.clone();
        let former = FormerMember { listed, secret: self.secret, knows_of_removal: false };
        for machine in machines {
            self.members.remove(machine).ok_or(format!("{machine} is no member"))?;
            self.former.insert(machine.clone(), former.clone());
        }

        self.outdate_copies();
        require(!self.members.is_empty(), "no member is left")
    }

    fn outdate_copies(&mut self) {
        for copy in self.members.values_mut().filter_map(|member| member.copy.as_mut()) {
            copy.is_outdated = true;
        }
    }

    /// Refuses to let a member fall back to an outdated list by which it can hold alone, unless it
    /// reaches the other members at that boot.
    fn check_boot(&mut self, machines: &[String], may_be_alone: bool) -> Result<(), String> {
        require(!machines.is_empty(), "name a machine")?;
        for machine in machines {
            let copy = self.member(machine)?.copy.as_ref();
            let can_hold_alone = copy.is_some_and(|copy| copy.is_outdated && copy.voters <= 2);
            if can_hold_alone && may_be_alone {
                return Err(format!("{machine} falls back to an old list of one or two nodes"));
            }
        }
        Ok(())
    }

    fn wipe(&mut self, lost: &[String], twist: &Twist, episode: &Episode) -> Result<(), String> {
        require(!lost.is_empty(), "name a machine")?;
        for machine in lost {
            self.member(machine)?.copy = None;
        }

        let count = self.members.len();
        match twist {
            Twist::None => Ok(()),
            Twist::First => self.check_boot(&self.members(), true),
            Twist::Alone => {
                require(2 * lost.len() <= count, "the empty nodes would be a quorum: use `first`")?;
                require(allows_contact(episode), "the others must first meet the recovered nodes")?;
                self.check_boot(&self.members(), true)
            }
            Twist::Adding(new) => {
                let can_old_hold_alone = count <= 2 && lost.len() < count;
                let may_be_two_clusters = can_old_hold_alone && !allows_contact(episode);
                require(!may_be_two_clusters, "the empty nodes must first meet the old one")?;
                self.admit(std::slice::from_ref(new))
            }
            Twist::Removing(old) => {
                require(count > 2 && !lost.contains(old), "remove a third machine")?;
                self.retire(std::slice::from_ref(old))
            }
        }
    }

    fn boot_former(&mut self, machines: &[String], episode: &Episode) -> Result<(), String> {
        require(!machines.is_empty(), "name a machine")?;
        for machine in machines {
            let former =
                self.former.get(machine).ok_or(format!("{machine} is no former member"))?;
            let learns = self.can_reach_a_member(former) && allows_contact(episode);
            if former.knows_of_removal || learns {
                self.former.get_mut(machine).expect("it was there").knows_of_removal = true;
                continue;
            }

            if self.is_unaware_partner(machine) {
                require(machines.len() == 1, "a partner with another secret must return alone")?;
                continue;
            }

            let is_listed = |other: &&String| {
                former.listed.keys().any(|listed| node_of(listed) == node_of(other))
            };
            let votes = machines.iter().filter(is_listed).count();
            let can_hold = former.listed.len() == 2 || 2 * votes > former.listed.len();
            if can_hold {
                return Err(format!("{machine} must first reach a node that no longer lists it"));
            }
        }
        Ok(())
    }

    fn can_reach_a_member(&self, former: &FormerMember) -> bool {
        let has_same_address = |(name, then): (&String, &Member)| {
            self.members.get(name).is_some_and(|now| now.moves == then.moves)
        };
        former.secret == self.secret && former.listed.iter().any(has_same_address)
    }

    /// Checks that the split and the victim of an episode fit the cluster after its event.
    fn check_names(&self, episode: &Episode) -> Result<(), String> {
        let is_member = |name: &String| self.members.contains_key(name);
        require(episode.victim.iter().all(is_member), "only a member can be cut")?;

        let Some(split) = &episode.split else { return Ok(()) };
        let mut known = BTreeSet::from([HOLDER]);
        known.extend(self.members.keys().map(String::as_str));
        if let Event::Return(machines) = &episode.event {
            known.extend(machines.iter().map(String::as_str));
        }
        if split.kind == SplitKind::Partition {
            known.insert(ROUTER);
        }
        let are_known = split.side.iter().all(|name| known.contains(name.as_str()));
        require(are_known && !split.side.is_empty(), "a split must name running machines")?;

        let has_booted = matches!(episode.event, Event::Return(_) | Event::Wipe { .. });
        let may_reboot = has_booted && split.onset != Onset::Meanwhile;
        require(may_reboot || !split.has_reboot, "only returned or wiped machines boot again")
    }
}

#[test]
fn a_life_may_not_ask_for_a_documented_exception() {
    let refusal = |episodes: &str| {
        let text = format!("life n1 n2\n{}", episodes.replace("; ", "\n"));
        text.parse::<super::Life>().err().unwrap_or_default()
    };

    for (fair, unfair, why) in [
        ("add n3 n4", "add n3 n4 n5", "would be a quorum"),
        (
            "lose n2; return n2; return n2, meanwhile mute n1 for 9",
            "lose n2; return n2, meanwhile mute n1 for 9",
            "must first reach",
        ),
        ("lose n2; return n2; move n1", "lose n2; move n1; return n2", "must first reach"),
        (
            "add n3; lose n2 n3; change secret; return n2",
            "add n3; lose n2 n3; change secret; return n2 n3",
            "must first reach",
        ),
        (
            "wipe n2 adding n3, after 8 partition n1 for 9",
            "wipe n2 adding n3, after 1 partition n1 for 9",
            "must first meet",
        ),
        (
            "add n3; overlay n1 copy; add n4; reboot n1, meanwhile mute n1 for 9",
            "overlay n1 copy; add n3; reboot n1, meanwhile mute n1 for 9",
            "an old list",
        ),
    ] {
        assert_eq!(refusal(fair), "", "{fair}");
        assert!(refusal(unfair).contains(why), "{unfair}");
    }
}

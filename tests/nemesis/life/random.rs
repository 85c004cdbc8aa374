//! Makes a life from a seed: 1 → 2 → 3 → 5 nodes and back, with mishaps at each size.

use super::model::{CONTACT_TIME, Model};
use super::plan::{
    DEFAULT_LEASE, Episode, Event, Fallback, HOLDER, Life, Onset, ROUTER, Split, SplitKind, Twist,
    node_of,
};
use crate::nemesis::plan::CardFault;
use crate::nemesis::rng::Rng;
use lab::{ms, secs};

/// By how many seconds a date is wrong: a day or fifty years behind, or ten years ahead.
const DATE_ERRORS: [i64; 3] = [-86_400, -1_600_000_000, 315_000_000];

struct Author {
    rng: Rng,
    model: Model,
    episodes: Vec<Episode>,
    /// The highest number in the name of a machine so far.
    last_number: u8,
}

impl Life {
    pub fn from_seed(seed: u64) -> Life {
        let founders = vec!["n1".to_owned()];
        let model = Model::new(&founders).expect("n1 is a name");
        let mut author = Author { rng: Rng::new(seed), model, episodes: vec![], last_number: 1 };

        for size in [2, 3, 5] {
            author.grow_to(size);
            author.write_mishap();
        }

        author.shrink_to(3);
        author.write_mishap();
        if author.rng.chance(0.5) {
            author.shrink_to(2);
            author.write_mishap();
        }

        let last_leavers = author.shrink_to(1);
        if author.rng.chance(0.3) {
            author.write_new_secret();
        }
        author.write_return(last_leavers);
        author.write_mishap();

        Life { founders, lease: DEFAULT_LEASE, episodes: author.episodes }
    }
}

impl Author {
    fn count_members(&self) -> usize {
        self.model.members().len()
    }

    /// Returns so many different ones of the machines, in their order.
    fn choose(&mut self, mut machines: Vec<String>, count: usize) -> Vec<String> {
        while machines.len() > count {
            machines.remove(self.rng.below(machines.len() as u64) as usize);
        }
        machines
    }

    fn one_member(&mut self) -> String {
        self.rng.pick(&self.model.members()).clone()
    }

    /// Returns at least one member, and often just a quorum.
    fn some_members(&mut self) -> Vec<String> {
        let all = self.count_members();
        let any_count = self.rng.within(1, all as u64) as usize;
        let count = if self.rng.chance(0.4) { all / 2 + 1 } else { any_count };
        self.choose(self.model.members(), count)
    }

    fn new_name(&mut self) -> String {
        self.last_number += 1;
        format!("n{}", self.last_number)
    }

    fn grow_to(&mut self, size: usize) {
        let missing = size - self.count_members();
        let mut new: Vec<String> = (0..missing).map(|_| self.new_name()).collect();

        if self.count_members() > 1 && self.rng.chance(0.35) {
            let lost = self.rng.within(1, self.count_members() as u64 - 1) as usize;
            let machines = self.choose(self.model.members(), lost);
            self.write(Event::Wipe { machines, twist: Twist::Adding(new.remove(0)) });
        }
        if !new.is_empty() {
            self.write(Event::Add(new));
        }
    }

    /// Returns the machines that have left.
    fn shrink_to(&mut self, size: usize) -> Vec<String> {
        let count = self.count_members();
        let leavers = self.choose(self.model.members(), count - size);

        let mut rest = leavers.clone();
        if size > 1 && self.rng.chance(0.2) {
            let mut stayers = self.model.members();
            stayers.retain(|member| !leavers.contains(member));
            let machines = self.choose(stayers, 1);
            self.write(Event::Wipe { machines, twist: Twist::Removing(rest.remove(0)) });
        }

        if !rest.is_empty() {
            let is_orderly = size > 1 && self.rng.chance(0.5);
            self.write(if is_orderly { Event::Remove(rest) } else { Event::Lose(rest) });
        }
        leavers
    }

    fn write_mishap(&mut self) {
        let before = self.episodes.len();
        while self.episodes.len() == before {
            match self.rng.below(18) {
                0..=3 => self.write_lost_disks(),
                4..=5 => self.write_replacement(),
                6..=7 => self.write_overlay(),
                8 => self.write_new_secret(),
                9 => {
                    let machines = self.some_members();
                    self.write(Event::Move(machines));
                }
                10 => {
                    let machines = self.some_members();
                    self.write(Event::Reboot(machines));
                }
                11..=13 => self.write_recovery_from_nothing(),
                14..=16 => {
                    let machine = self.one_member();
                    let faults = [CardFault::Full, CardFault::ReadOnly, CardFault::Stalled];
                    let fault = *self.rng.pick(&faults);
                    self.write(Event::Card { machine, fault });
                }
                _ => {
                    let count = self.rng.within(1, 2) as usize;
                    let machines = self.choose(self.model.former_members(), count);
                    self.write_return(machines);
                }
            }
        }
    }

    fn write_lost_disks(&mut self) {
        let machines = self.some_members();
        let has_survivor = machines.len() < self.count_members();
        let twist = if has_survivor && self.rng.chance(0.6) { Twist::First } else { Twist::None };
        self.write(Event::Wipe { machines, twist });
    }

    /// A machine without its state mostly has no date either.
    fn write_recovery_from_nothing(&mut self) {
        let most = self.count_members() as u64 / 2;
        if most == 0 {
            return;
        }

        let count = self.rng.within(1, most) as usize;
        let machines = self.choose(self.model.members(), count);
        let error_secs = *self.rng.pick(&DATE_ERRORS);
        let event = Event::Date { machine: machines[0].clone(), error_secs };
        self.append_if_fair(Episode { event, split: None, victim: None });
        self.write(Event::Wipe { machines, twist: Twist::Alone });
    }

    fn write_replacement(&mut self) {
        if self.count_members() == 1 {
            return;
        }

        let old = self.one_member();
        let keeps_name = old == node_of(&old) && self.rng.chance(0.5);
        let new = if keeps_name { format!("{old}b") } else { self.new_name() };
        self.write(Event::Replace { old: old.clone(), new });

        if self.rng.chance(0.3) {
            self.write_new_secret();
        }
        self.write_return(vec![old]);
    }

    fn write_overlay(&mut self) {
        let machines = self.some_members();
        for machine in machines.iter().take(2).cloned() {
            let fallback = *self.rng.pick(&[Fallback::Empty, Fallback::Copy]);
            let event = Event::Overlay { machine, fallback };
            self.append_if_fair(Episode { event, split: None, victim: None });
        }
        self.write(Event::Reboot(machines));
    }

    fn write_new_secret(&mut self) {
        let event = self.rng.pick(&[Event::RotateSecret, Event::ChangeSecret]).clone();
        self.write(event);
    }

    /// Boots these former members, or else the first of them alone.
    fn write_return(&mut self, mut machines: Vec<String>) {
        let before = self.episodes.len();
        self.write(Event::Return(machines.clone()));

        if self.episodes.len() == before {
            machines.truncate(1);
            self.write(Event::Return(machines));
        }
    }

    /// Appends the event, mostly with a split. Leaves out an event that is unfair even without one.
    fn write(&mut self, event: Event) {
        let mut episode = Episode { event, split: None, victim: None };
        let Ok(next) = self.model.after(&episode) else { return };

        if self.rng.chance(0.25) {
            episode.victim = Some(self.rng.pick(&next.members()).clone());
        }

        let is_return = matches!(episode.event, Event::Return(_));
        let attempts = if is_return || self.rng.chance(0.75) { 20 } else { 0 };
        for _ in 0..attempts {
            let split = self.random_split(&episode.event, next.members());
            if takes_only_the_router(&split, &next.members()) {
                continue;
            }
            if self.append_if_fair(Episode { split: Some(split), ..episode.clone() }) {
                return;
            }
        }
        self.append_if_fair(episode);
    }

    fn append_if_fair(&mut self, episode: Episode) -> bool {
        let Ok(next) = self.model.after(&episode) else { return false };
        self.model = next;
        self.episodes.push(episode);
        true
    }

    fn random_split(&mut self, event: &Event, members: Vec<String>) -> Split {
        use SplitKind::*;
        let kind = *self.rng.pick(&[Partition, Partition, Partition, Mute, Separate, Firewall]);

        // The most dangerous line runs between the machines of the event and the others.
        let concerned = machines_of(event);
        let leaves_some_out = members.iter().any(|member| !concerned.contains(member));
        let mut side = if kind == Mute {
            vec![HOLDER.to_owned()]
        } else if !concerned.is_empty() && leaves_some_out && self.rng.chance(0.75) {
            concerned
        } else {
            let count = self.rng.within(1, members.len().div_ceil(2) as u64) as usize;
            self.choose(members, count)
        };

        // An old node of a pair can only hold alone where the router is.
        let router_chance = match event {
            Event::Return(_) => 0.85,
            Event::Wipe { twist: Twist::Adding(_), .. } => 0.1,
            _ => 0.5,
        };
        if kind == Partition && self.rng.chance(router_chance) {
            side.push(ROUTER.to_owned());
        }

        let is_return = matches!(event, Event::Return(_));
        let needs_contact = is_return || matches!(event, Event::Wipe { .. });
        let onset = match self.rng.below(if needs_contact { 5 } else { 4 }) {
            0..=1 => Onset::Meanwhile,
            2..=3 => Onset::After(ms(100 * self.rng.below(50))),
            _ => Onset::After(CONTACT_TIME),
        };
        let length = secs(if is_return { 16 } else { self.rng.within(6, 14) });
        Split { onset, kind, side, length, has_reboot: self.rng.chance(0.4) }
    }
}

/// Returns true if the split leaves a pair together, but without its router. The pair tests the
/// router once a minute, and until then `status` promises a failover that can't happen.
fn takes_only_the_router(split: &Split, members: &[String]) -> bool {
    let is_on_side = |name: &str| split.side.iter().any(|named| named == name);
    let lacks_router = |member: &String| is_on_side(member) != is_on_side(ROUTER);
    split.kind == SplitKind::Partition && members.len() == 2 && members.iter().all(lacks_router)
}

/// Returns the machines that boot in an event.
fn machines_of(event: &Event) -> Vec<String> {
    match event {
        Event::Wipe { machines, twist: Twist::Adding(new) } => {
            machines.iter().chain([new]).cloned().collect()
        }
        Event::Add(machines)
        | Event::Return(machines)
        | Event::Reboot(machines)
        | Event::Move(machines)
        | Event::Wipe { machines, .. } => machines.clone(),
        Event::Replace { new, .. } => vec![new.clone()],
        _ => Vec::new(),
    }
}

#[test]
fn a_life_depends_only_on_its_seed_and_survives_as_text() {
    for seed in 0..100 {
        let life = Life::from_seed(seed);
        assert_eq!(life, Life::from_seed(seed));
        assert_ne!(life, Life::from_seed(seed + 1));
        assert_eq!(life.to_string().parse(), Ok(life));
    }
}

#[test]
fn each_life_grows_to_five_nodes_and_shrinks_to_one() {
    for life in (0..100).map(Life::from_seed) {
        let mut model = Model::new(&life.founders).expect("a fair life");
        let mut sizes = Vec::new();
        for episode in &life.episodes {
            model = model.after(episode).expect("a fair life");
            sizes.push(model.members().len());
        }

        assert!([2, 3, 5].iter().all(|size| sizes.contains(size)), "{life}");
        assert_eq!(sizes.last(), Some(&1), "{life}");
    }
}

#[test]
fn thirty_lives_have_every_event_and_split() {
    let text: String = (1..=30).map(|seed| Life::from_seed(seed).to_string()).collect();
    let words = "add remove lose replace return reboot wipe first adding removing move rotate change \
        alone date card full read-only stalled empty copy meanwhile after partition router mute separate firewall rebooting cut";
    for word in words.split(' ') {
        assert!(text.split([' ', ',', '\n']).any(|found| found == word), "no {word}");
    }
}

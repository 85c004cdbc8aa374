//! Plays the episodes of a life, one after the other, and takes `status` at its word in each.

use super::administrator::{Administrator, make_secret};
use super::model::{CONTACT_TIME, Model};
use super::plan::{Episode, Event, Life, Onset, Split, Twist, node_of};
use super::record::{Intrusion, Question, Record, periods};
use super::site::{POLL_INTERVAL, Site, VIPS};
use crate::nemesis::judge::{Check, Finding};
use crate::nemesis::machine::Status;
use crate::nemesis::plan::CardFault;
use crate::nemesis::world::story;
use lab::net::mac_text;
use lab::{patient, secs};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

/// Running nodes notice within this time that a machine is gone. Until then `status` can't know.
const NOTICE_TIME: Duration = secs(7);
/// How long a failover may take that `status` has promised.
const FAILOVER_PATIENCE: Duration = secs(30);
/// How long the cluster may take to become well. `status` may need a minute for each advice.
const HEALING_PATIENCE: Duration = secs(200);
/// The administrator only follows an advice that `status` has given for so long.
const ADVICE_TIME: Duration = secs(10);
/// How long machines with new disks run before the others boot.
const HEAD_START: Duration = secs(10);
/// So long after a split, a former partner with another secret no longer answers beside a member.
const INTRUSION_TIME: Duration = secs(22);
/// For how long exactly one machine must answer after that.
const PEACE_TIME: Duration = secs(6);
/// How long `status` may take to report a card that fails or hangs.
const CARD_PATIENCE: Duration = secs(30);
/// A pair has tested its router so long after a new connection.
const ROUTER_TEST_TIME: Duration = secs(25);
/// Limits the power cuts of an episode in which the voters keep changing.
const MAX_CUTS: usize = 3;

const PROMISE: &str = "survives the loss of any one machine";
const ADVICE: &str = "node recover";

/// Plays the life up to the first episode in which a check fails. Call it in the lab's namespaces.
pub fn play(life: &Life, nft: PathBuf) -> Vec<Finding> {
    let mut player = Player {
        site: Site::new(nft),
        administrator: Administrator::new(life.founders.clone(), life.lease),
        model: Model::new(&life.founders).expect("the plan is fair"),
        record: Record::default(),
        trust: Trust::default(),
        lease: life.lease,
        gapless_since: None,
        turn: 0,
    };

    let birth = player.found_cluster();
    let mut findings = player.judge_since(Duration::ZERO, birth);
    for (episode, number) in life.episodes.iter().zip(1..) {
        if !findings.is_empty() {
            break;
        }

        let begin = player.site.now();
        player.site.say(&format!("episode {number}: {episode}"));
        let result = player.play_episode(episode);
        findings = player.judge_since(begin, result);
    }
    findings
}

struct Player {
    site: Site,
    administrator: Administrator,
    /// The cluster after the present episode.
    model: Model,
    record: Record,
    trust: Trust,
    lease: Duration,
    /// The start of a change that must cost no gap, until the plan does harm again.
    gapless_since: Option<Duration>,
    /// Counts the calls of `status`, which the members get in turn.
    turn: usize,
}

/// How the promise of `status` is tested in an episode.
#[derive(Default)]
struct Trust {
    /// The machine that loses power. `None` means the holder.
    victim: Option<String>,
    /// True if the next promise is to be tested. That is so until one has been tested with the
    /// final voters and a whole network, and again after `node recover`.
    is_due: bool,
    cuts: usize,
}

impl Player {
    fn found_cluster(&mut self) -> Result<(), Finding> {
        let founders = self.administrator.members.clone();
        for name in &founders {
            self.site.connect(name);
        }

        self.administrator.write_files(&self.site);
        for name in &founders {
            self.site.start_program(name);
        }
        self.heal()
    }

    fn play_episode(&mut self, episode: &Episode) -> Result<(), Finding> {
        self.model = self.model.after(episode).expect("the plan is fair");
        let is_hidden = matches!(episode.event, Event::Overlay { .. } | Event::Date { .. });
        let is_noticed = !is_hidden || episode.split.is_some();
        self.trust = Trust { victim: episode.victim.clone(), is_due: is_noticed, cuts: 0 };

        self.begin_event(&episode.event)?;
        let split_time = match &episode.split {
            Some(split) => Some(self.finish_event_with_split(&episode.event, split)?),
            None => {
                self.finish_event(&episode.event)?;
                None
            }
        };

        if let Event::Return(machines) = &episode.event {
            self.end_visit(machines, split_time)?;
        }

        // The logs say more if they end soon after split brain.
        if let Some(finding) = self.judge_record().into_iter().next() {
            return Err(finding);
        }
        self.heal()?;
        self.end_gapless_time();
        Ok(())
    }

    /// Does the part of an event that needs a whole network.
    fn begin_event(&mut self, event: &Event) -> Result<(), Finding> {
        match event {
            Event::Idle | Event::Return(_) => {}
            Event::Add(machines) => {
                if self.administrator.members.len() == 1 {
                    self.gapless_since = Some(self.site.now());
                }
                self.admit(machines);
                self.administrator.reload(&self.site)?;
            }
            Event::Remove(machines) => {
                for name in machines {
                    self.administrator.cordon(&self.site, name)?;
                }
                self.administrator.members = self.administrator.members_except(machines);
                self.administrator.reload(&self.site)?;
                self.retire(machines);
            }
            Event::Lose(machines) => {
                self.go_on_without(machines)?;
                self.administrator.reload(&self.site)?;
            }
            Event::Replace { old, new } => {
                self.go_on_without(std::slice::from_ref(old))?;
                self.admit(std::slice::from_ref(new));
                self.administrator.reload(&self.site)?;
            }
            Event::Reboot(machines) => self.power_off(machines),
            Event::Wipe { machines, twist } => self.lose_disks(machines, twist),
            Event::Move(machines) => self.renumber(machines)?,
            Event::RotateSecret => {
                self.gapless_since = Some(self.site.now());
                self.administrator.secrets.push(make_secret());
                self.administrator.reload(&self.site)?;
            }
            Event::ChangeSecret => {
                self.administrator.secrets = vec![make_secret()];
                self.administrator.write_files(&self.site);
            }
            Event::Overlay { machine, fallback } => self.site.add_overlay(machine, *fallback),
            Event::Date { machine, error_secs } => {
                self.site.machine(machine).set_date_error(*error_secs);
            }
            Event::Card { machine, fault } => self.wear_out(machine, *fault)?,
        }
        Ok(())
    }

    /// Does the part of an event that may happen in a split.
    fn finish_event(&mut self, event: &Event) -> Result<(), Finding> {
        match event {
            Event::Idle | Event::Remove(_) | Event::Lose(_) => {}
            Event::Overlay { .. } | Event::Date { .. } | Event::Card { .. } => {}
            Event::Add(machines) => {
                for name in machines {
                    self.site.start_program(name);
                }
            }
            Event::Replace { new, .. } => self.site.start_program(new),
            Event::Return(machines) | Event::Reboot(machines) | Event::Move(machines) => {
                self.boot(machines);
            }
            Event::Wipe { machines, twist } => {
                self.boot(machines);
                match twist {
                    Twist::None | Twist::Removing(_) => {}
                    Twist::Adding(new) => self.site.start_program(new),
                    Twist::First => {
                        sleep(HEAD_START);
                        self.boot(&self.administrator.members_except(machines));
                    }
                    Twist::Alone => {
                        self.go_on_from_nothing(machines)?;
                        self.boot(&self.administrator.members_except(machines));
                    }
                }
            }
            Event::RotateSecret => {
                self.administrator.secrets.remove(0);
                self.administrator.reload(&self.site)?;
            }
            Event::ChangeSecret => self.restart(&self.administrator.members.clone()),
        }
        Ok(())
    }

    fn power_off(&mut self, machines: &[String]) {
        self.end_gapless_time();
        for name in machines {
            self.site.power_off(name);
        }
    }

    fn boot(&mut self, machines: &[String]) {
        for name in machines {
            self.site.boot(name);
        }
    }

    fn restart(&mut self, machines: &[String]) {
        for name in machines {
            self.site.stop_program(name);
            self.site.start_program(name);
        }
    }

    /// Connects new machines, and lists them for the next files.
    fn admit(&mut self, machines: &[String]) {
        for name in machines {
            self.site.connect(name);
            self.administrator.members.push(name.clone());
        }
    }

    /// Switches members off for good, and leaves them out of the next files.
    fn retire(&mut self, machines: &[String]) {
        self.power_off(machines);
        self.administrator.members = self.administrator.members_except(machines);

        for name in machines {
            // With an overlay, it would forget at each boot that it was removed.
            self.site.remove_overlay(name);
            self.record.removals.insert(name.clone(), self.site.now());
        }
    }

    /// Lets members die, and gives the rest a quorum if they have none.
    fn go_on_without(&mut self, machines: &[String]) -> Result<(), Finding> {
        self.retire(machines);
        sleep(NOTICE_TIME);

        let has_quorum = self.administrator.members.len() > machines.len();
        if has_quorum {
            return Ok(());
        }
        self.administrator.go_on_alone(&self.site, &self.administrator.members[0])
    }

    /// Lets machines without a state serve, while all others are off.
    fn go_on_from_nothing(&mut self, machines: &[String]) -> Result<(), Finding> {
        sleep(NOTICE_TIME);
        self.administrator.go_on_alone(&self.site, &machines[0])?;
        self.site.wait(Check::Heals, FAILOVER_PATIENCE, || self.site.find_outage(machines))?;

        sleep(HEAD_START); // meanwhile, the others of them get a vote
        Ok(())
    }

    /// Lets a card fail while the router is replaced. `status` must report the card, and must not
    /// promise a failover that doesn't happen.
    fn wear_out(&mut self, machine: &str, fault: CardFault) -> Result<(), Finding> {
        let card = self.site.machine(machine).wear_out(fault);
        self.site.replace_router();

        // A pair tests its router after each new connection, and otherwise only once a minute.
        let others = self.administrator.members_except(&[machine.to_owned()]);
        let is_pair = others.len() == 1;
        if is_pair {
            self.restart(&others);
        }
        let router_tested_at = self.site.now() + patient(ROUTER_TEST_TIME);

        self.site.wait(Check::Status, CARD_PATIENCE, || {
            let status = self.site.machine(machine).status();
            let is_reported =
                !status.is_healthy && status.text.contains("can't write to the state");
            (!is_reported).then(|| format!("{machine} doesn't report its card: {}", status.text))
        })?;
        if is_pair {
            sleep(router_tested_at.saturating_sub(self.site.now()));
        }

        let mut victim = None;
        if self.read_json(machine)["redundancy"]["isSafe"] == true {
            victim = Some(self.test_promise(machine)?);
        }

        drop(card);
        self.boot(victim.as_slice());
        Ok(())
    }

    fn read_json(&self, member: &str) -> Value {
        let json = self.site.machine(member).command(&["status", "--json"]).unwrap_or_default();
        serde_json::from_str(&json).unwrap_or_default()
    }

    fn lose_disks(&mut self, machines: &[String], twist: &Twist) {
        self.power_off(machines);
        for name in machines {
            self.site.wipe(name);
        }

        let mut survivors = self.administrator.members_except(machines);
        match twist {
            Twist::None => return,
            Twist::First | Twist::Alone => return self.power_off(&survivors),
            Twist::Adding(new) => self.admit(std::slice::from_ref(new)),
            Twist::Removing(old) => {
                self.retire(std::slice::from_ref(old));
                survivors.retain(|name| name != old);
            }
        }

        self.administrator.write_files(&self.site);
        self.restart(&survivors);
    }

    /// Switches machines off, and tells the other members the addresses with which they will boot.
    fn renumber(&mut self, machines: &[String]) -> Result<(), Finding> {
        self.power_off(machines);
        for name in machines {
            self.site.assign_new_address(name);
        }

        let others = self.administrator.members_except(machines);
        let is_reload_enough = machines.len() == 1 || others.len() > machines.len();
        if is_reload_enough {
            return self.administrator.reload(&self.site);
        }

        self.administrator.write_files(&self.site);
        self.restart(&others);
        Ok(())
    }

    /// Returns when the split began and ended.
    fn finish_event_with_split(
        &mut self,
        event: &Event,
        split: &Split,
    ) -> Result<Range<Duration>, Finding> {
        if let Onset::After(delay) = split.onset {
            self.finish_event(event)?;
            sleep(if delay >= CONTACT_TIME { patient(delay) } else { delay });
        }

        self.end_gapless_time();
        let begin = self.site.now();
        self.site.begin_split(split);
        if split.onset == Onset::Meanwhile {
            self.finish_event(event)?;
        }
        if let Event::Return(machines) | Event::Wipe { machines, .. } = event
            && split.has_reboot
        {
            self.power_off(machines);
            self.boot(machines);
        }

        let end = self.site.now() + split.length;
        let victim = match self.find_intruder(event) {
            Some(machine) => {
                let time = begin..end + patient(INTRUSION_TIME);
                self.record.intrusions.push(Intrusion { machine, time });
                None
            }
            None => self.test_promise_until(end)?,
        };
        sleep(end.saturating_sub(self.site.now()));
        self.site.end_split();

        // Not in the split: the plan may not have allowed for a fall back of its state.
        if let Some(victim) = victim {
            self.site.boot(&victim);
        }
        Ok(begin..end)
    }

    /// Returns the machine of this event that may take the VIPs in a split, although it was removed.
    fn find_intruder(&self, event: &Event) -> Option<String> {
        let Event::Return(machines) = event else { return None };
        machines.iter().find(|name| self.model.is_unaware_partner(name)).cloned()
    }

    /// Lets returned machines run for a while, and switches them off again.
    fn end_visit(
        &mut self,
        machines: &[String],
        split_time: Option<Range<Duration>>,
    ) -> Result<(), Finding> {
        if split_time.is_none() {
            sleep(patient(CONTACT_TIME));
        }

        let has_intruder = machines.iter().any(|name| self.model.is_unaware_partner(name));
        if let Some(split_time) = split_time.filter(|_| has_intruder) {
            self.expect_peace_from(split_time.end + patient(INTRUSION_TIME))?;
        }

        // A former member must not take over either.
        let may_promise = !has_intruder && self.administrator.members.len() > 1;
        if may_promise
            && let Some(victim) = self.test_promise_until(self.site.now() + NOTICE_TIME)?
        {
            self.site.boot(&victim);
            self.trust.is_due = false;
        }

        self.site.check_programs()?;
        self.power_off(machines);
        Ok(())
    }

    /// Checks that exactly one machine answers for each VIP from this time on. If that is the
    /// intruder, it may go on until it is switched off.
    fn expect_peace_from(&mut self, from: Duration) -> Result<(), Finding> {
        sleep((from + PEACE_TIME).saturating_sub(self.site.now()));
        let intrusion = self.record.intrusions.last_mut().expect("the split has added one");
        intrusion.time.end = self.site.now() + POLL_INTERVAL;

        for ip in VIPS {
            let is_wrong =
                |question: &Question| question.at >= from && question.answered_by.len() != 1;
            if let Some(Question { at, answered_by }) =
                self.site.questions(ip).into_iter().find(is_wrong)
            {
                let check = if answered_by.is_empty() { Check::Heals } else { Check::OneHolder };
                let text =
                    format!("long after the split, {answered_by:?} answered for {ip} at {at:.2?}");
                return Err(check.fails(text));
            }
        }
        Ok(())
    }

    fn end_gapless_time(&mut self) {
        if let Some(since) = self.gapless_since.take() {
            self.record.gapless.push(since..self.site.now());
        }
    }

    fn next_member(&mut self) -> String {
        self.turn += 1;
        let members = &self.administrator.members;
        members[self.turn % members.len()].clone()
    }

    /// Returns true if the member's node has had time to notice the last harm, or is younger.
    fn is_informed(&self, member: &str) -> bool {
        let is_younger = self.site.started_at(member).is_some_and(|at| at >= self.site.harmed_at);
        is_younger || self.site.now() > self.site.harmed_at + patient(NOTICE_TIME)
    }

    /// Tests the first promise that a member gives before `end`. Returns the machine that is off then.
    fn test_promise_until(&mut self, end: Duration) -> Result<Option<String>, Finding> {
        while self.site.now() < end {
            self.site.check_programs()?;

            let member = self.next_member();
            if self.is_informed(&member)
                && self.site.machine(&member).status().text.contains(PROMISE)
            {
                return self.test_promise(&member).map(Some);
            }
            sleep(POLL_INTERVAL);
        }
        Ok(None)
    }

    /// Cuts the power of a machine, and waits until the others serve. Returns that machine.
    fn test_promise(&mut self, promiser: &str) -> Result<String, Finding> {
        let holder = Some(self.site.last_holder());
        let holder = holder.filter(|name| self.administrator.members.contains(name));
        let victim = self.trust.victim.clone().or(holder).unwrap_or(promiser.to_owned());

        self.site.say(&format!("  {promiser} says that the cluster {PROMISE}"));
        self.power_off(std::slice::from_ref(&victim));
        self.trust.cuts += 1;

        // A holder that has needed the victim's vote answers until its lease ends.
        sleep(self.lease * 3 / 2);
        let others = self.administrator.members_except(std::slice::from_ref(&victim));
        self.site.wait(Check::Promise, FAILOVER_PATIENCE, || {
            let outage = self.site.find_outage(&others)?;
            Some(format!("{promiser} has promised a failover, but without {victim}, {outage}"))
        })?;

        self.site.say("  `status` was right");
        Ok(victim)
    }

    /// Waits until the cluster is well. Meanwhile tests the promises of `status`, and follows its
    /// advice. All members run and the network is whole, so `node recover` is no false promise.
    fn heal(&mut self) -> Result<(), Finding> {
        let limit = self.site.now() + patient(HEALING_PATIENCE);
        let mut advised_since = BTreeMap::new();
        let mut content = BTreeSet::new();
        let mut last_complaint = String::new();

        while content.len() < self.administrator.members.len() {
            self.site.check_programs()?;
            if self.site.now() > limit {
                return Err(Check::Heals.fails(last_complaint));
            }

            let member = self.next_member();
            let status = self.site.machine(&member).status();
            let is_promise_due = self.trust.is_due && self.trust.cuts < MAX_CUTS;
            if is_promise_due && status.text.contains(PROMISE) {
                if self.is_informed(&member) {
                    // While the voters change, `status` warns.
                    self.trust.is_due = !self.is_content(&status);
                    let victim = self.test_promise(&member)?;
                    self.site.boot(&victim);
                    advised_since.clear();
                }
                content.clear();
                sleep(POLL_INTERVAL);
                continue;
            }

            if let Some(advice) = status.text.lines().find(|line| line.contains(ADVICE)) {
                let since = *advised_since.entry(member.clone()).or_insert(self.site.now());
                if self.site.now() > since + ADVICE_TIME {
                    self.follow_advice(&member, advice);
                    advised_since.clear();
                }
            } else {
                advised_since.remove(&member);
            }

            let Some(complaint) = self.find_complaint(&member, &status) else {
                content.insert(member);
                continue;
            };
            content.clear();
            last_complaint = complaint;
            sleep(POLL_INTERVAL);
        }

        self.site.say("all is well");
        Ok(())
    }

    fn follow_advice(&mut self, member: &str, advice: &str) {
        self.site.say(&format!("  {member} advises: {}", advice.trim()));

        if self.administrator.follow_advice(&self.site, member, advice).is_ok() {
            self.trust.is_due = true;
            self.trust.cuts = 0;
        }
    }

    /// Returns true if `status` has nothing to complain about, except that an intruder has claimed
    /// a VIP. That is true, and it says so for ten minutes.
    fn is_content(&self, status: &Status) -> bool {
        let names_intruder = |line: &&str| {
            let mut machines = self.record.intrusions.iter().map(|intrusion| &intrusion.machine);
            machines.any(|name| line.contains(&mac_text(self.site.machine(name).host.mac())))
        };
        let is_problem = |line: &&str| line.starts_with("ERROR ") || line.starts_with("WARNING ");

        let problems: Vec<&str> = status.text.lines().filter(is_problem).collect();
        status.is_healthy || !problems.is_empty() && problems.iter().all(names_intruder)
    }

    /// Returns what isn't as it should be in a calm cluster, for clients and on this member.
    fn find_complaint(&self, member: &str, status: &Status) -> Option<String> {
        let members = &self.administrator.members;
        let json = self.read_json(member);

        // While an intruder is reported, the last line counts the problems instead of giving the promise.
        let promises = if status.is_healthy {
            status.text.contains(PROMISE)
        } else {
            json["redundancy"]["isSafe"] == true
        };
        let should_promise = members.len() > 1;
        if !self.is_content(status) || promises != should_promise {
            return Some(format!("`status` on {member} says: {}", status.text));
        }
        if let Some(outage) = self.site.find_outage(members) {
            return Some(outage);
        }

        let list = |key: &str| json[key].as_array().into_iter().flatten();

        if json["leader"].is_null() {
            return Some(format!("{member} has no leader"));
        }

        let voters: BTreeSet<&str> = list("voters").filter_map(Value::as_str).collect();
        if voters != members.iter().map(|name| node_of(name)).collect() {
            return Some(format!("the voters on {member} are {voters:?}"));
        }

        self.site.holders().iter().find_map(|(ip, holder)| {
            let is_true =
                |vip: &Value| vip["vip"] == ip.to_string() && vip["holder"] == node_of(holder);
            (!list("vips").any(is_true))
                .then(|| format!("{member} doesn't say that {holder} has {ip}"))
        })
    }

    fn judge_record(&self) -> Vec<Finding> {
        VIPS.into_iter().flat_map(|ip| self.record.judge(ip, &self.site.questions(ip))).collect()
    }

    /// Tells who has answered since `begin`, and returns all that has failed.
    fn judge_since(&mut self, begin: Duration, result: Result<(), Finding>) -> Vec<Finding> {
        self.end_gapless_time();
        for ip in VIPS {
            let mut questions = self.site.questions(ip);
            questions.retain(|question| question.at >= begin);
            self.site.say(&format!("  {ip}: {}", story(&periods(&questions))));
        }

        let mut findings = [self.judge_record(), self.site.find_panics()].concat();
        if let Err(finding) = result
            && !findings.contains(&finding)
        {
            findings.push(finding);
        }

        for finding in &findings {
            self.site.say(&format!("FAILED {finding}"));
        }
        if !findings.is_empty() {
            self.show_all_statuses();
        }
        findings
    }

    fn show_all_statuses(&self) {
        let machines = self.administrator.members.iter().chain(self.record.removals.keys());
        for name in machines.filter(|name| self.site.started_at(name).is_some()) {
            let status = self.site.machine(name).status();
            self.site.say(&format!("  {name}$ kube-vip status\n{}", status.text));
        }
    }
}

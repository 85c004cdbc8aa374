//! The hardware of a life: machines, a router, a switch that can split, and an observer.
//!
//! The observer is also the client. It has a cable to each side of a partition, and passes nothing
//! on. So holders on both sides answer the same question, and no clocks need to be compared.

use super::plan::{Fallback, HOLDER, ROUTER, Split, SplitKind, node_of};
use super::record::Question;
use crate::nemesis::judge::{self, Check, Finding, Holders};
use crate::nemesis::machine::Machine;
use crate::nemesis::setup::{ROUTERS, SERVICE_PORTS, v4, v6};
use crate::nemesis::world::call;
use lab::{ArpWatch, Host, LAB_DIR, Lab, ms, patient, sh};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

pub const VIPS: [IpAddr; 2] = [v4(100), v6(0x100)];

/// How often the observer asks who has a VIP.
const QUESTION_INTERVAL: Duration = ms(50);
/// The pause between two looks at the cluster. Each may start a program, and many lives run at once.
pub const POLL_INTERVAL: Duration = ms(400);
/// The last byte of the first address that a machine gets when it moves.
const FIRST_NEW_ADDRESS: u8 = 120;

pub struct Site {
    lab: Lab,
    nft: PathBuf,
    router: Host,
    observer: Host,
    watches: BTreeMap<IpAddr, ArpWatch>,
    computers: BTreeMap<String, Computer>,
    next_address: u8,
    start: Instant,
    /// When a machine last lost power or its program, or the network last split.
    pub harmed_at: Duration,
}

/// A machine, and what happens to it at a boot.
struct Computer {
    machine: Machine,
    address: IpAddr,
    has_overlay: bool,
    /// When its program was started. `None` while that isn't meant to run.
    started_at: Option<Duration>,
}

impl Site {
    pub fn new(nft: PathBuf) -> Site {
        lab::kernel::deny_sock_destroy();
        let lab = Lab::new();
        let router = lab.host(ROUTER);
        let [four, six] = ROUTERS;
        router.sh(&format!("ip addr add {four}/24 dev eth0; ip addr add {six}/64 dev eth0"));

        // The answers to the observer go to made-up MAC addresses, which the switch would flood.
        // Nodes would then hear each other's answers, as they don't in a real network.
        let observer = lab.host("observer");
        let is_answer = "ether daddr & ff:ff:00:00:00:00 == 0a:51:00:00:00:00";
        let rule = format!("{is_answer} oifname != {} drop;", observer.port());

        let start = Instant::now();
        let watch = |ip| (ip, ArpWatch::start_every(&observer, ip, QUESTION_INTERVAL));
        let site = Site {
            watches: VIPS.map(watch).into(),
            computers: BTreeMap::new(),
            next_address: FIRST_NEW_ADDRESS,
            harmed_at: Duration::ZERO,
            lab,
            nft,
            router,
            observer,
            start,
        };
        site.add_switch_rules("answers", &rule);
        site
    }

    /// Returns the time since the start of the run.
    pub fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// Prints a line of the timeline.
    pub fn say(&self, text: &str) {
        println!("{:7.2} {text}", self.now().as_secs_f64());
    }

    pub fn machine(&self, name: &str) -> &Machine {
        &self.computers[name].machine
    }

    pub fn address_of(&self, name: &str) -> IpAddr {
        self.computers[name].address
    }

    /// Returns when the machine's program was started, if it runs.
    pub fn started_at(&self, name: &str) -> Option<Duration> {
        self.computers[name].started_at
    }

    fn computer(&mut self, name: &str) -> &mut Computer {
        self.computers.get_mut(name).expect("the plan only names machines that exist")
    }

    /// Connects a new machine. It is on, but runs no node yet.
    pub fn connect(&mut self, name: &str) {
        let machine = Machine::new(node_of(name), self.lab.pi(name), false);
        let address = machine.host.ip4().into();
        let computer = Computer { machine, address, has_overlay: false, started_at: None };
        self.computers.insert(name.to_owned(), computer);
    }

    pub fn start_program(&mut self, name: &str) {
        self.say(&format!("  {name} starts"));
        self.computer(name).started_at = Some(self.now());
        self.machine(name).start();
    }

    pub fn stop_program(&mut self, name: &str) {
        self.say(&format!("  {name} stops"));
        let machine = self.machine(name);
        machine.finish(machine.give_up());

        self.computer(name).started_at = None;
        self.harmed_at = self.now();
    }

    pub fn power_off(&mut self, name: &str) {
        self.say(&format!("  {name} loses power"));
        self.machine(name).power_off();

        self.computer(name).started_at = None;
        self.harmed_at = self.now();
    }

    pub fn boot(&mut self, name: &str) {
        let Computer { machine, address, has_overlay, .. } = &self.computers[name];
        if *has_overlay {
            sh(&format!("cd {}; find lib -mindepth 1 -delete; cp -a lower/. lib", machine.disk));
        }

        machine.power_on();
        machine.sh(&format!("ip -4 addr flush dev eth0; ip addr add {address}/24 dev eth0"));
        machine.add_routes();
        self.start_program(name);
    }

    /// Gives a machine that is off an empty state directory without an overlay.
    pub fn wipe(&mut self, name: &str) {
        self.remove_overlay(name);
        sh(&format!("find {}/lib -mindepth 1 -delete", self.machine(name).disk));
    }

    pub fn add_overlay(&mut self, name: &str, fallback: Fallback) {
        let fill = match fallback {
            Fallback::Empty => "mkdir lower",
            Fallback::Copy => "cp -a lib lower",
        };
        sh(&format!("cd {}; rm -rf lower; {fill}", self.machine(name).disk));
        self.computer(name).has_overlay = true;
    }

    pub fn remove_overlay(&mut self, name: &str) {
        self.computer(name).has_overlay = false;
    }

    pub fn replace_router(&self) {
        self.say("  the router is replaced");
        self.router.replace_hardware();
    }

    /// Lets the machine get an unused address at its next boot.
    pub fn assign_new_address(&mut self, name: &str) {
        self.computer(name).address = v4(self.next_address);
        self.next_address += 1;
    }

    fn add_switch_rules(&self, table: &str, rules: &str) {
        let chain = format!("chain frames {{ type filter hook forward priority 0; {rules} }}");
        sh(&format!("{} 'table bridge {table} {{ {chain}; }}'", self.nft.display()));
    }

    pub fn begin_split(&mut self, split: &Split) {
        let resolve = |name: &String| match name.as_str() {
            HOLDER => self.last_holder(),
            _ => name.clone(),
        };
        let names: Vec<String> = split.side.iter().map(resolve).collect();
        self.say(&format!("  split: {:?} of {}", split.kind, names.join(" ")));

        let port = |name: &String| match name.as_str() {
            ROUTER => self.router.port(),
            _ => self.machine(name).host.ports().join(", "),
        };
        let side: Vec<String> = names.iter().map(port).collect();
        let on_both_sides = match split.kind {
            SplitKind::Mute => vec![],
            SplitKind::Partition => vec![self.observer.port()],
            SplitKind::Separate | SplitKind::Firewall => {
                vec![self.observer.port(), self.router.port()]
            }
        };
        let reachable = [side.clone(), on_both_sides].concat().join(", ");
        let side = side.join(", ");
        let verdict = match split.kind {
            SplitKind::Firewall => "meta l4proto { tcp, udp } drop",
            _ => "drop",
        };

        let outbound = format!("iifname {{ {side} }} oifname != {{ {reachable} }} {verdict};");
        let inbound = format!("oifname {{ {side} }} iifname != {{ {reachable} }} {verdict};");
        self.add_switch_rules("split", &format!("{outbound} {inbound}"));
        self.harmed_at = self.now();
    }

    pub fn end_split(&self) {
        sh(&format!("{} delete table bridge split", self.nft.display()));
        self.say("  the split ends");
    }

    fn name_of(&self, mac: [u8; 6]) -> String {
        let found = self.computers.iter().find(|(_, computer)| computer.machine.host.mac() == mac);
        found.map_or("a stranger".to_owned(), |(name, _)| name.clone())
    }

    /// Returns the machine that has last answered for the first VIP, however long ago.
    pub fn last_holder(&self) -> String {
        self.name_of(self.watches[&VIPS[0]].last().expect("the cluster has been well").mac)
    }

    /// Returns who has answered the last questions.
    pub fn holders(&self) -> Holders {
        let holder = |(&ip, watch): (&IpAddr, &ArpWatch)| {
            let asked = watch.rounds();
            let reply = watch.last().filter(|reply| reply.round + 3 > asked)?;
            Some((ip, self.name_of(reply.mac)))
        };
        self.watches.iter().filter_map(holder).collect()
    }

    /// Returns all questions for a VIP, except for the newest, whose answers may be on their way.
    pub fn questions(&self, ip: IpAddr) -> Vec<Question> {
        let watch = &self.watches[&ip];
        let unanswered = |at: Instant| Question { at: at - self.start, answered_by: Vec::new() };
        let mut questions: Vec<Question> = watch.asked().into_iter().map(unanswered).collect();
        questions.pop();

        for reply in watch.answers() {
            if let Some(Question { answered_by, .. }) = questions.get_mut(reply.round as usize - 1)
            {
                answered_by.push(self.name_of(reply.mac));
                answered_by.sort();
                answered_by.dedup();
            }
        }
        questions
    }

    /// Complains unless one of the `able` machines answers for each VIP, and serves a client there.
    pub fn find_outage(&self, able: &[String]) -> Option<String> {
        let complaints = judge::holder_complaints(&self.holders(), &VIPS, able);
        if let Some(complaint) = complaints.into_iter().next() {
            return Some(complaint);
        }

        let observer = &self.observer;
        let find_failure = |ip: IpAddr| {
            let from = if ip.is_ipv4() { observer.ip4().into() } else { observer.ip6().into() };
            let why = call(from, SocketAddr::new(ip, SERVICE_PORTS[0])).err()?;
            Some(format!("a client isn't served at {ip}: {why}"))
        };
        observer.enter(|| VIPS.into_iter().find_map(find_failure))
    }

    /// Fails if a program has ended by itself.
    pub fn check_programs(&self) -> Result<(), Finding> {
        for (name, computer) in &self.computers {
            if let Some(status) = computer.machine.crash() {
                return Err(Check::NoCrash.fails(format!("{name} ended by itself ({status})")));
            }
        }
        Ok(())
    }

    pub fn find_panics(&self) -> Vec<Finding> {
        let find_panic = |name: &String| {
            let log = std::fs::read(format!("{LAB_DIR}/{name}.log")).unwrap_or_default();
            judge::panic_in(name, &String::from_utf8_lossy(&log))
        };
        self.computers.keys().filter_map(find_panic).collect()
    }

    /// Waits until there is no `complaint`. One that is left after `patience` fails the `check`.
    pub fn wait(
        &self,
        check: Check,
        patience: Duration,
        mut complaint: impl FnMut() -> Option<String>,
    ) -> Result<(), Finding> {
        let limit = self.now() + patient(patience);
        loop {
            self.check_programs()?;

            let is_last_chance = self.now() > limit;
            let Some(text) = complaint() else { return Ok(()) };
            if is_last_chance {
                return Err(check.fails(text));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

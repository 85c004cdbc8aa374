//! The faults that happen to the boards, in order.

use super::STEP_TIMEOUT;
use super::board::Board;
use super::options::Options;
use super::transfer::{Servers, connect_and_wait};
use super::view::View;
use kube_vip_status::RaftRole;
use lab::net::VIP4;
use lab::{Host, Lab, process, secs, wait_for, wait_until};
use std::io::{ErrorKind, Read};
use std::time::{Duration, Instant};

/// Time between two pings and two ARP requests. Each one interrupts every board, which is expensive for
/// an emulated one.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// How long to watch for a second answering board after a move.
const WATCH_AFTER_MOVE: Duration = secs(1);
/// The age of a waiting connection at the power cut. The peers should know it after 2 s.
const CONNECTION_AGE: Duration = secs(5);

/// All boards, hosts and observers, and the results.
struct TestRun {
    boards: Vec<Board>,
    boots: [usize; 3],
    client: Host,
    servers: Servers,
    view: View,
    mib: u64,
    faults: Vec<String>,
    moves: Vec<String>,
}

/// Runs all steps and returns the exit code.
pub fn run(options: &Options) -> i32 {
    let mut stage = TestRun::new(options);
    stage.first_holder(options.fence);
    stage.kill_processes();
    stage.partition();
    stage.power_cut(options.fence);
    stage.pause(secs(3));
    stage.pause(secs(15));
    stage.planned_stop();
    stage.verdict()
}

/// Prints the current step.
fn step(text: &str) {
    println!("▸ {text}");
}

fn note(text: &str) {
    println!("  {text}");
}

impl TestRun {
    fn new(options: &Options) -> TestRun {
        let lab = Lab::new();
        let [client, observer] = ["client", "observer"].map(|name| lab.host(name));
        // 10.99.0.3 and .4, as in config.yaml
        let web = ["web1", "web2"].map(|name| lab.host(name));
        let servers = Servers::start(&web, options.mib << 20);
        let mut boards: Vec<Board> =
            (1..=3).map(|n| Board::new(options.machine, &options.dir, n)).collect();
        boards.iter_mut().for_each(Board::power_on);
        let view = View::start(&client, &observer, &boards, PROBE_INTERVAL);
        TestRun {
            boards,
            boots: [1; 3],
            client,
            servers,
            view,
            mib: options.mib,
            faults: Vec::new(),
            moves: Vec::new(),
        }
    }

    fn first_holder(&mut self, fence: bool) {
        step("three boards are switched on");
        for (board, boots) in self.boards.iter().zip(self.boots) {
            note(&format!("{} has booted: {}", board.id(), board.booted(boots)));
        }
        let holder = self.view.wait_holder(None, STEP_TIMEOUT);
        note(&format!(
            "{:.1} s after power on {} answers for {VIP4}",
            self.view.at(Instant::now()),
            self.boards[holder].id()
        ));
        self.wait_all_in();
        self.check_fences(fence);
        let sandbox = self.boards[holder].ask("sandbox", "sandbox ");
        note(&format!("the keeper's sandbox: {sandbox}"));
        if sandbox.trim() != "reload 0, seccomp 2" {
            self.faults.push(format!("the keeper's sandbox: {sandbox}"));
        }
        let before = self.pipes(holder);
        self.transfer();
        note(&format!(
            "the daemon of {} has {before} pipes before, {} after",
            self.boards[holder].id(),
            self.pipes(holder)
        ));
    }

    fn check_fences(&mut self, wanted: bool) {
        for board in &mut self.boards {
            let status = wait_for("kube-vip status answers", STEP_TIMEOUT, || board.status());
            let address = &status.vips[0];
            let problem =
                status.machine.problems().iter().find(|problem| problem.code == "noFence");
            let what = match (problem, address.fence_armed) {
                (_, true) => "kernel fence in place".to_owned(),
                (Some(problem), _) => format!("no kernel fence: {}", problem.text),
                (None, _) => "no kernel fence".to_owned(),
            };
            note(&format!("kube-vip status on {}: {:?}, {what}", status.id, status.raft_role));
            if address.fence_armed != wanted {
                self.faults.push(format!("{}: {what}", status.id));
            }
        }
    }

    /// No process is left to remove the VIP: the kernel fence silences the VIP, and the
    /// lifetime removes it.
    fn kill_processes(&mut self) {
        let (old, at) =
            self.fault("kill -9 of both processes of", |board| drop(board.ask("kill", "killed")));
        let mut had = at;
        wait_until("the dead node's kernel has removed the VIP", STEP_TIMEOUT, || {
            let asked = Instant::now();
            let has = self.has_vip(old);
            had = if has { asked } else { had };
            !has
        });
        let gone = at.elapsed();
        self.moved("kill -9 of everything", old, at);
        note(&format!(
            "{}'s kernel had the VIP until {} to {} ms after the kill, where its lifetime ended it",
            self.boards[old].id(),
            (had - at).as_millis(),
            gone.as_millis()
        ));
        self.boards[old].ask("start", "started");
        self.returned(old, "is started again");
    }

    /// Cuts the leader off in both directions, but its link stays up.
    fn partition(&mut self) {
        let (old, at) = self.fault("the network loses", |board| board.detach());
        self.moved("partition", old, at);
        let has = self.has_vip(old);
        note(&format!(
            "{} alone: its kernel {} the address",
            self.boards[old].id(),
            if has { "STILL HAS" } else { "no longer has" }
        ));
        if has {
            self.faults.push(format!("{} kept the VIP in a partition", self.boards[old].id()));
        }
        self.boards[old].attach();
        self.returned(old, "is back on the network");
    }

    fn power_cut(&mut self, has_nf_tables: bool) {
        let mut waiting = connect_and_wait(&self.client).expect("the VIP is served");
        std::thread::sleep(CONNECTION_AGE);

        let (old, at) = self.fault("power cut of", Board::cut_power);
        if has_nf_tables {
            match waiting.read(&mut [0]) {
                Err(e) if e.kind() == ErrorKind::ConnectionReset => {
                    note(&format!(
                        "a waiting client was reset after {} ms",
                        at.elapsed().as_millis()
                    ));
                }
                other => self.faults.push(format!("a waiting client wasn't reset: {other:?}")),
            }
        }

        self.moved("power cut", old, at);
        self.boards[old].power_on();
        self.boots[old] += 1;
        note(&format!(
            "{} has booted again: {}",
            self.boards[old].id(),
            self.boards[old].booted(self.boots[old])
        ));
        self.returned(old, "is back");
    }

    /// The clock of a paused machine stops, and so does its fence. It answers again when it resumes,
    /// until it hears from a voter. After a long pause, it has to connect first.
    fn pause(&mut self, time: Duration) {
        let mut resume = None;
        let (old, at) =
            self.fault(&format!("a pause of {time:?} of"), |board| resume = Some(board.pause()));
        self.view.wait_holder(Some(old), STEP_TIMEOUT);
        std::thread::sleep(time.saturating_sub(at.elapsed()));

        // Only the time until its release is excused. After that, a second answer is split brain.
        let count_releases = || self.boards[old].lines_with(&format!("released {VIP4}/"));
        let earlier_releases = count_releases();
        let resumed_at = Instant::now();
        resume.expect("it was paused")();
        wait_until("it has released the VIP", STEP_TIMEOUT, || count_releases() > earlier_releases);
        self.view.excused.push(at..Instant::now());

        let overlap = self.view.answered(old, resumed_at).map(|(_, last)| last - resumed_at);
        self.moves.push(format!(
            "pause of {time:?}: {} answered for {} ms after it",
            self.boards[old].id(),
            overlap.unwrap_or_default().as_millis()
        ));
        self.returned(old, "runs again");
    }

    fn planned_stop(&mut self) {
        let mut code = String::new();
        let (old, at) = self.fault("poweroff, in order, of", |board| code = board.shut_down());
        self.moved("planned stop", old, at);
        note(&format!("{}'s kube-vip ended with exit code {code}", self.boards[old].id()));
        if code != "0" {
            self.faults.push(format!("a planned stop ended with exit code {code}"));
        }
    }

    /// Does something to the board that answers. Returns its index and the time.
    fn fault(&mut self, what: &str, act: impl FnOnce(&mut Board)) -> (usize, Instant) {
        let old = self.view.wait_holder(None, STEP_TIMEOUT);
        step(&format!("{what} {}, which answers", self.boards[old].id()));
        let at = Instant::now();
        act(&mut self.boards[old]);
        (old, at)
    }

    /// Waits for the next holder and prints how long that took.
    fn moved(&mut self, what: &str, old: usize, at: Instant) {
        let new = self.view.wait_holder(Some(old), STEP_TIMEOUT);
        std::thread::sleep(WATCH_AFTER_MOVE); // watch for a second answer
        let after = |to: Instant| format!("{} ms after it", (to - at).as_millis());
        let last = self
            .view
            .answered(old, at)
            .map_or("never again".to_owned(), |(_, last)| format!("last {}", after(last)));
        let first = self
            .view
            .answered(new, at)
            .map_or("not yet".to_owned(), |(first, _)| format!("first {}", after(first)));
        let (old, new) = (self.boards[old].id(), self.boards[new].id());
        let gap = format!("no ping answered for {} ms", self.view.outage(at).as_millis());
        note(&format!("{old} answered {last}, {new} {first}; {gap}"));
        self.moves.push(format!("{what}: {old} → {new}, {gap}"));
        self.transfer();
    }

    /// Waits until the old holder is back. That must not move the VIP.
    fn returned(&mut self, board: usize, what: &str) {
        let at = Instant::now();
        self.wait_all_in();
        let gap = self.view.outage(at).as_millis();
        note(&format!(
            "{} {what}; in after {:.1} s, meanwhile the longest silence was {gap} ms",
            self.boards[board].id(),
            at.elapsed().as_secs_f64()
        ));
    }

    /// Waits until all running boards have the same leader and are connected with each other.
    fn wait_all_in(&mut self) {
        let limit = STEP_TIMEOUT;
        wait_until("all boards are in", limit, || {
            let views: Vec<_> =
                self.boards.iter_mut().filter(|b| b.is_on()).map(Board::status).collect();
            let Some(views) = views.into_iter().collect::<Option<Vec<_>>>() else { return false };
            views.iter().all(|v| {
                matches!(v.raft_role, RaftRole::Leader | RaftRole::Follower)
                    && v.leader == views[0].leader
                    && v.peers.iter().all(|p| p.problem.is_none())
            })
        });
    }

    /// Returns the number of pipes. The program creates one when it first splices, and keeps it.
    fn pipes(&mut self, board: usize) -> String {
        self.boards[board].ask("pipes", "pipes ")
    }

    fn has_vip(&mut self, board: usize) -> bool {
        self.boards[board].ask("addresses", "addresses ").contains(&format!(" {VIP4}/"))
    }

    /// Sends data over new connections through the VIP. An interrupted transfer may be repeated,
    /// because the VIP may move if a machine is too busy. Data that arrives changed is an error.
    fn transfer(&mut self) {
        let (end, mut cut) = (Instant::now() + STEP_TIMEOUT, 0);
        let result = loop {
            match self.servers.transfer(&self.client) {
                Err(why) if why.kind() != ErrorKind::InvalidData && Instant::now() < end => {
                    cut += 1
                }
                result => break result,
            }
        };
        let tries =
            if cut > 0 { format!(" (after {cut} that were cut off)") } else { String::new() };
        let seconds = |time: Duration| format!("{:.1} s", time.as_secs_f64());
        match result {
            Ok(times) => {
                let (mib, down, up) = (self.mib, seconds(times.down), seconds(times.up));
                note(&format!(
                    "{mib} MiB through the VIP, unchanged: down in {down}, up in {up}{tries}"
                ));
            }
            Err(why) => self.faults.push(format!("a transfer through the VIP: {why}{tries}")),
        }
    }

    fn verdict(&mut self) -> i32 {
        step("who answered for the VIP (seconds after power on)");
        for line in &self.view.story() {
            note(line);
        }
        let restless = self.view.changes().saturating_sub(self.moves.len());
        if restless > 0 {
            note(&format!(
                "it moved {restless} times by itself: this machine was too busy for that lease"
            ));
        }
        for line in &self.moves {
            note(line);
        }
        note(&format!("pings were lost at: {}", self.view.describe_outages()));
        let (proven, all) = self.view.doubles();
        match (proven, all) {
            (0, 0) => note("no question was answered by two"),
            (0, all) => {
                note(&format!("{all} questions had two answers, asked before the VIP had moved: they waited in an emulator"))
            }
            _ => self
                .faults
                .push(format!("two boards answered for the VIP at once: {proven} questions prove it, {all} had two answers")),
        }
        for board in &self.boards {
            if board.lines_with("panicked at") > 0 {
                self.faults.push(format!("{}: the program panicked", board.id()));
            }
        }
        if self.faults.is_empty() {
            return 0;
        }
        for fault in &self.faults {
            println!("FAILED {fault}");
        }
        process::print_logs();
        1
    }
}

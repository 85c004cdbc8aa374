//! `drill`: tests the cluster. Moves each VIP through all nodes and back. On each of them, another
//! machine asks at its ports, while a client on this one measures how long it had to wait.

use super::args::DrillArgs;
use super::{Failure, Outcome, load_config, print};
use kube_vip_balancer::health::ClientPort;
use kube_vip_config::Config;
use kube_vip_control::protocol::{ControlCommand, DrillPlan};
use kube_vip_control::socket::{query_drill_plans, send_command};
use kube_vip_holds::NodeId;
use kube_vip_keeper::frames::MacAddress;
use kube_vip_preflight::OwnerProbe;
use kube_vip_preflight::expected_interface;
use kube_vip_sys::clock::now;
use kube_vip_sys::process::{CONTROL_SIGNALS, SignalReader};
use kube_vip_sys::reactor;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

/// How long each node keeps the VIP, so that the client can send some requests to it.
const TIME_PER_NODE: Duration = Duration::from_secs(1);
/// If the client has no answer by then, it waits this much longer. After that, the drill has failed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// A refused move is tried again for this time, because an election may be in progress.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// Prints each move, and then the reports. A signal stops the drill early.
///
/// # Errors
/// What went wrong, followed by the reports so far.
pub(crate) fn run(args: &DrillArgs) -> Outcome {
    let config = &load_config(&args.config)?.config;
    let signals =
        SignalReader::open(&CONTROL_SIGNALS).map_err(|e| format!("can't receive signals: {e}"))?;
    let (mut reports, mut faults) = (Vec::new(), Vec::new());
    for plan in query_drill_plans(&config.control_socket, args.address)? {
        // Kubernetes may have thousands of Services.
        let is_service = || config.vips.iter().all(|vip| vip.address != plan.address);
        if args.address.is_none() && config.services.is_some() && is_service() {
            continue;
        }
        faults.extend(plan.faults.iter().cloned());
        if !plan.others.is_empty() {
            reports.push(AddressDrill::new(plan, args.port, config)?.run(&signals)?);
        }
    }
    let is_good = faults.is_empty();
    let text = [faults, reports].concat().join("\n");
    if is_good { Ok(print(&text)) } else { Err(text.into()) }
}

/// A drill of one VIP.
struct AddressDrill {
    socket: PathBuf,
    address: IpAddr,
    /// The holder, followed by the nodes that it moves to.
    nodes: Vec<NodeId>,
    /// The port that the user has chosen.
    port: Option<u16>,
    /// The first of its ports.
    client: ClientPort,
    owners: Option<OwnerProbe>,
    /// How many requests of the client were answered so far.
    answers: AtomicU64,
}

/// What the client has measured.
#[derive(Default)]
struct ClientResults {
    requests: u64,
    longest_wait: Duration,
}

impl AddressDrill {
    fn new(plan: DrillPlan, port: Option<u16>, config: &Config) -> Result<Self, Failure> {
        let DrillPlan { address, holder, others, .. } = plan;
        let vip = config.vips.iter().find(|vip| vip.address == address);
        let vip = vip.ok_or_else(|| {
            format!(
                "{address} is not in this configuration. Choose the one of the running node with `-c FILE`"
            )
        })?;
        let client = ClientPort::list(config, vip, port).remove(0);
        if client.has_no_service() {
            print(&format!(
                "{address} has no known service, so this only tests whether the machine answers. To test a service, add its port, e.g. `--port 443`"
            ));
        }
        let owners = OwnerProbe::open(&expected_interface(config, vip), address)
            .inspect_err(|e| {
                _ = print(&format!(
                    "This doesn't test whether two machines answer at once: can't send probes ({e})"
                ))
            })
            .ok();
        Ok(Self {
            socket: config.control_socket.clone(),
            address,
            nodes: [vec![holder], others].concat(),
            port,
            client,
            owners,
            answers: AtomicU64::new(0),
        })
    }

    fn run(&self, signals: &SignalReader) -> Result<String, Failure> {
        let timeout = self.measure_timeout().map_err(|reason| {
            format!("{} doesn't answer, even before anything moves: {reason}", self.address)
        })?;
        let is_finished = AtomicBool::new(false);
        let ((moves, outcome), results, (doubles, checks)) = thread::scope(|scope| {
            let client = scope.spawn(|| self.measure_waits(timeout, &is_finished));
            let owners = scope.spawn(|| self.count_owners(&is_finished));
            let visit = self.visit_nodes(signals);
            is_finished.store(true, Ordering::Relaxed);
            (visit, client.join().unwrap_or_default(), owners.join().unwrap_or_default())
        });
        let owners = match (doubles, checks) {
            (_, 0) => String::new(),
            (0, _) => format!(", never on two machines at once ({checks} checks)"),
            _ => format!(", ON TWO MACHINES AT ONCE in {doubles} of {checks} checks"),
        };
        let report = format!(
            "{}: {} nodes, {moves} moves, {} requests, longest wait {} ms{owners}",
            self.address,
            self.nodes.len(),
            results.requests,
            results.longest_wait.as_millis()
        );
        let double_owner = (doubles > 0).then(|| {
            format!(
                "two machines answered for {} at once. Look for one that has it as its own address, or that belongs to another cluster",
                self.address
            )
        });
        let failures: Vec<String> =
            double_owner.into_iter().chain(outcome.err().map(|it| it.to_string())).collect();
        if failures.is_empty() {
            Ok(report)
        } else {
            Err(format!("{}\n{report}", failures.join("\n")).into())
        }
    }

    fn ask(&self, timeout: Duration) -> Result<(), Failure> {
        Ok(reactor::block_on(self.client.ask(self.address, timeout))??)
    }

    /// Returns the time after which a response counts as lost: four times as long as the slowest of
    /// 20 responses takes now.
    fn measure_timeout(&self) -> Result<Duration, Failure> {
        let mut longest = Duration::from_millis(5);
        for _ in 0..20 {
            let start = now();
            self.ask(Duration::from_secs(1))?;
            longest = longest.max(now() - start);
        }
        Ok(longest * 4)
    }

    /// Moves the VIP to each other node, and always back to the first one, even if a move
    /// fails.
    fn visit_nodes(&self, signals: &SignalReader) -> (u32, Result<(), Failure>) {
        let (home, mut moves) = (&self.nodes[0], 0);
        let mut outcome = Ok(());
        for to in self.nodes[1..].iter().chain([home]) {
            let step = self.move_to(to, &mut moves).and_then(|()| self.stay_on(to));
            if step.is_err() || signals.next_signal().is_some() {
                outcome = step.and(Err("interrupted".into()));
                break;
            }
        }
        let back = self.move_to(home, &mut moves);
        (moves, outcome.and(back))
    }

    /// Leaves the VIP on this node for a while. Fails if the client gets no answer there.
    fn stay_on(&self, node: &str) -> Result<(), Failure> {
        // The next answer may still come from the previous node.
        let needed = self.answers.load(Ordering::Relaxed) + 2;
        sleep(TIME_PER_NODE);
        let end = now() + ANSWER_TIMEOUT;
        while self.answers.load(Ordering::Relaxed) < needed {
            if now() >= end {
                return Err(format!(
                    "{} doesn't answer while {node} has it. Check the service and the firewall there",
                    self.address
).into());
            }
            sleep(TIME_PER_NODE / 10);
        }
        // Requests of this machine to itself pass no firewall.
        let command = ControlCommand::AskAsClient { address: self.address, port: self.port };
        send_command(&self.socket, command).map(drop).map_err(|reason| {
            format!(
                "while {node} has {}, {reason}. Check the service and the firewall there",
                self.address
            )
            .into()
        })
    }

    /// Moves the VIP, unless the plan has changed and it isn't safe any more.
    fn move_to(&self, to: &NodeId, moves: &mut u32) -> Result<(), Failure> {
        let moved = retry_step(|| {
            let plans = query_drill_plans(&self.socket, Some(self.address))?;
            if plans.iter().any(|plan| plan.holder == *to) {
                return Ok(None);
            }
            let command =
                ControlCommand::Handover { address: Some(self.address), to: Some(to.to_owned()) };
            Ok(Some(send_command(&self.socket, command)?))
        })?;
        if let Some(text) = moved {
            print(text.lines().next().unwrap_or_default()); // ignore a closed pipe: the VIP still has to move back
            *moves += 1;
        }
        Ok(())
    }

    /// Sends one request after the other, and measures the time from one success to the next.
    fn measure_waits(&self, timeout: Duration, is_finished: &AtomicBool) -> ClientResults {
        let (mut results, mut last_success) = (ClientResults::default(), now());
        while !is_finished.load(Ordering::Relaxed) {
            results.requests += 1;
            if self.ask(timeout).is_ok() {
                self.answers.fetch_add(1, Ordering::Relaxed);
                results.longest_wait = results.longest_wait.max(now() - last_success);
                sleep(Duration::from_millis(2));
                last_success = now();
            } else {
                sleep(Duration::from_millis(1)); // a refused connection fails immediately
            }
        }
        results.longest_wait = results.longest_wait.max(now() - last_success);
        results
    }

    /// Returns how often two machines had the VIP, and how often that was checked.
    fn count_owners(&self, is_finished: &AtomicBool) -> (u64, u64) {
        let (mut doubles, mut checks, mut earlier) = (0, 0, Vec::new());
        while let (Some(probe), false) = (&self.owners, is_finished.load(Ordering::Relaxed)) {
            let owners = probe.find_owners();
            checks += 1;
            doubles += u64::from(is_double(&earlier, &owners));
            earlier = owners;
        }
        (doubles, checks)
    }
}

/// Returns true if two machines have answered both probes. One probe proves nothing: the VIP may
/// move between two of its answers.
fn is_double(first: &[MacAddress], second: &[MacAddress]) -> bool {
    first.iter().filter(|owner| second.contains(owner)).count() > 1
}

/// Repeats a failed step for up to [`RETRY_TIMEOUT`].
fn retry_step<T>(step: impl Fn() -> Result<T, Failure>) -> Result<T, Failure> {
    let end = now() + RETRY_TIMEOUT;
    loop {
        match step() {
            Err(_) if now() < end => sleep(TIME_PER_NODE / 4),
            done => return done,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_between_two_answers_is_no_second_holder() {
        let (old, new) = ([1; 6], [2; 6]);
        assert!(!is_double(&[old], &[old, new]));
        assert!(!is_double(&[old, new], &[new]));
        assert!(is_double(&[old, new], &[new, old]));
    }
}

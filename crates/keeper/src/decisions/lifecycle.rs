//! Decisions that concern the keeper process as a whole: when it kills the daemon, when it tells the peers
//! and exits, and how it defends this node's address. Pure, like the decisions about VIPs.

use super::announcing::NodeAddressDefence;
use super::types::{KeeperAction, KeeperInput, MAX_VIP_LIFETIME};
use crate::messages::{FromKeeper, KeeperReport};
use kube_vip_sys::clock::Instant;
use std::collections::VecDeque;
use std::time::Duration;

/// How long the daemon may take to stop, unless it asks for more. Then it is killed.
const DAEMON_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The most additional time that the daemon can ask for.
const MAX_EXIT_DELAY: Duration = Duration::from_secs(3 * 3600);
/// If the kernel doesn't report the end of the killed daemon within this time, it counts as ended.
/// The service manager ends what is left of it.
const DAEMON_KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// When the exit notice is sent. Datagrams can get lost without a trace, so there are three.
const NOTICE_OFFSETS: [Duration; 3] =
    [Duration::ZERO, Duration::from_millis(5), Duration::from_millis(25)];

/// The state of the keeper that belongs to no single VIP.
#[derive(Debug, Default)]
pub struct KeeperLifecycle {
    /// When the stop began.
    stop_at: Option<Instant>,
    /// How much longer than [`DAEMON_EXIT_TIMEOUT`] the daemon may take to exit.
    exit_delay: Duration,
    was_killed: bool,
    /// Since when the daemon has been unable to send orders, with all VIPs gone.
    vacated_at: Option<Instant>,
    sent_notices: usize,
    daemon_ended_at: Option<Instant>,
    /// The newest [`FromKeeper::Fence`].
    fence_errno: Option<i32>,
    reports: ReportQueue,
    /// `None` if the node has no peers.
    node_address: Option<NodeAddressDefence>,
}

impl KeeperLifecycle {
    /// Starts to check for other machines with this node's address.
    pub fn defend_node_address(&mut self, now: Instant) {
        self.node_address = Some(NodeAddressDefence::new(now));
    }

    /// Gives the daemon more time to exit. If it hangs meanwhile, its holds end at their deadlines.
    pub fn delay_exit(&mut self, delay: Duration) {
        self.exit_delay = delay.min(MAX_EXIT_DELAY);
    }

    /// Queues a report that doesn't come from a [`super::VipKeeper`].
    pub fn queue_report(&mut self, report: FromKeeper) {
        self.reports.push(report);
    }

    /// Returns true if further reports could soon be dropped.
    pub(crate) fn is_backed_up(&self) -> bool {
        self.reports.queue.len() + MAX_REPORTS_PER_ORDER > MAX_QUEUED_REPORTS
            && !self.reports.is_closed
    }

    /// Handles the result of a change of the kernel fence: 0 or an errno.
    pub fn on_fence_changed(&mut self, errno: i32) {
        if self.fence_errno != Some(errno) {
            self.fence_errno = Some(errno);
            self.queue_report(FromKeeper::Fence { errno });
        }
    }

    /// Handles an input. Those that concern only a VIP are ignored.
    pub fn handle_input(&mut self, input: KeeperInput, now: Instant) {
        match input {
            KeeperInput::Stop => {
                self.stop_at.get_or_insert(now);
                self.queue_report(FromKeeper::Stopping);
            }
            KeeperInput::DaemonClosed => self.on_daemon_closed(now),
            KeeperInput::DaemonEnded => {
                self.on_daemon_closed(now);
                self.daemon_ended_at.get_or_insert(now);
            }
            KeeperInput::Claim(mac) => {
                let Some(defence) = &mut self.node_address else { return };
                let must_report = defence.on_claim(mac, now);
                if must_report {
                    self.queue_report(FromKeeper::NodeAddressConflict { mac });
                }
            }
            KeeperInput::ReportSent => self.reports.remove_sent(),
            KeeperInput::SocketFull(true) => self.reports.block(),
            // The socket has space again. If reports were dropped, repeat the fence's state, which
            // is otherwise only reported when it changes.
            KeeperInput::SocketFull(false) => {
                let were_reports_dropped = self.reports.unblock();
                if were_reports_dropped && let Some(errno) = self.fence_errno {
                    self.queue_report(FromKeeper::Fence { errno });
                }
            }
            _ => {}
        }
    }

    fn on_daemon_closed(&mut self, now: Instant) {
        self.reports.close();
        self.stop_at.get_or_insert(now);
    }

    /// Returns the next action of the process. Call it only when no VIP has an action due.
    /// `are_gone` returns true if the kernel lists none of the VIPs.
    pub fn next_action(&mut self, now: Instant, are_gone: impl FnOnce() -> bool) -> KeeperAction {
        if let Some(report) = self.reports.next_to_send() {
            return KeeperAction::SendReport(report);
        }
        if let Some(defence) = &mut self.node_address
            && let Some(kind) = defence.next_frame(now)
        {
            return KeeperAction::SendFrame(kind);
        }

        // If the kernel doesn't report the end of the killed daemon in time, assume its end.
        let has_kill_timed_out =
            self.was_killed && self.kill_time().is_some_and(|at| now >= at + DAEMON_KILL_TIMEOUT);
        if has_kill_timed_out {
            self.handle_input(KeeperInput::DaemonEnded, now);
        }

        // The exit notice lets the peers take over at once. It may only be sent when all VIPs are
        // gone, and the daemon's socket is closed so that no new hold can be ordered
        // (docs/safety.md).
        if self.reports.is_closed && self.vacated_at.is_none() && are_gone() {
            self.vacated_at = Some(now);
        }
        if self.next_notice_time().is_some_and(|at| now >= at) {
            self.sent_notices += 1;
            return KeeperAction::SendExitNotice;
        }

        if let Some(ended_at) = self.daemon_ended_at {
            // Exit when the VIPs are gone and all exit notices are sent. If a VIP can't be removed,
            // stop trying after `MAX_VIP_LIFETIME`.
            let gone = self.vacated_at.is_some();
            let is_finished = gone && self.next_notice_time().is_none();
            if is_finished || now >= ended_at + MAX_VIP_LIFETIME {
                return KeeperAction::Exit { gone };
            }
        } else if !self.was_killed && self.kill_time().is_some_and(|at| now >= at) {
            self.was_killed = true;
            return KeeperAction::KillDaemon;
        }

        KeeperAction::Wait(self.next_wake_time(now))
    }

    /// Returns when the daemon is killed unless it has exited. `None` until a stop begins.
    fn kill_time(&self) -> Option<Instant> {
        self.stop_at.map(|at| at + DAEMON_EXIT_TIMEOUT + self.exit_delay)
    }

    /// Returns when the next action is due if there is no input before.
    fn next_wake_time(&self, now: Instant) -> Option<Instant> {
        let kill_at = self.kill_time();
        let times = [
            self.next_notice_time(),
            kill_at,
            kill_at.map(|at| at + DAEMON_KILL_TIMEOUT),
            self.daemon_ended_at.map(|at| at + MAX_VIP_LIFETIME),
            self.node_address.as_ref().and_then(NodeAddressDefence::next_frame_time),
        ];
        times.into_iter().flatten().filter(|at| *at > now).min()
    }

    /// Returns when to send the next exit notice. `None` until all VIPs are gone, and after the last.
    fn next_notice_time(&self) -> Option<Instant> {
        // The node address is only defended if there are peers.
        let has_peers = self.node_address.is_some();
        if !has_peers {
            return None;
        }

        let vacated_at = self.vacated_at?;
        let offset = NOTICE_OFFSETS.get(self.sent_notices)?;
        Some(vacated_at + *offset)
    }
}

/// Maximum number of reports that wait for a daemon that doesn't read.
pub(super) const MAX_QUEUED_REPORTS: usize = 16;
/// An order to hold an unknown VIP is answered with `Refused` and `Removed`.
const MAX_REPORTS_PER_ORDER: usize = 2;

/// How badly the daemon needs a report.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Importance {
    Ordinary,
    /// The daemon waits for it, until the kernel has blocked the VIP.
    Removal,
    /// The daemon waits for it without a limit. There is only one at a time.
    ReloadReply,
}

impl Importance {
    fn of(report: FromKeeper) -> Self {
        match report {
            FromKeeper::Reloaded(_) => Self::ReloadReply,
            FromKeeper::Vip(_, KeeperReport::Removed { .. }) => Self::Removal,
            _ => Self::Ordinary,
        }
    }
}

/// Reports for the daemon. If the queue is full, the oldest of the least important ones is dropped.
#[derive(Debug)]
pub(super) struct ReportQueue {
    queue: VecDeque<FromKeeper>,
    /// The daemon's socket is full.
    is_blocked: bool,
    has_dropped: bool,
    is_closed: bool,
}

impl Default for ReportQueue {
    fn default() -> Self {
        // The keeper must not allocate memory later.
        let queue = VecDeque::with_capacity(MAX_QUEUED_REPORTS);
        Self { queue, is_blocked: false, has_dropped: false, is_closed: false }
    }
}

impl ReportQueue {
    /// Queues a report. If the queue is full, an older report is dropped to make room.
    pub(super) fn push(&mut self, report: FromKeeper) {
        if self.queue.len() >= MAX_QUEUED_REPORTS {
            let dropped = (0..self.queue.len()).min_by_key(|&at| Importance::of(self.queue[at]));
            self.queue.remove(dropped.unwrap_or(0));
            self.has_dropped = true;
        }

        self.queue.push_back(report);
        debug_assert!(self.queue.len() <= MAX_QUEUED_REPORTS, "the queue never has to grow");
    }

    pub(super) fn next_to_send(&self) -> Option<FromKeeper> {
        if self.is_blocked || self.is_closed {
            return None;
        }
        self.queue.front().copied()
    }

    pub(super) fn remove_sent(&mut self) {
        self.queue.pop_front();
    }

    pub(super) fn block(&mut self) {
        self.is_blocked = true;
    }

    /// Continues when the socket has space again. Returns true if reports were dropped.
    pub(super) fn unblock(&mut self) -> bool {
        self.is_blocked = false;
        std::mem::take(&mut self.has_dropped)
    }

    /// Stops sending, because the daemon has closed its socket.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
    }

    /// Returns true if there is nothing left to send.
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty() || self.is_closed
    }
}

//! Log lines about VIPs and holds. Administrators read them every day.

use crate::Node;
use crate::core::event::LogEvent;
use crate::report::facts;
use kube_vip_common::log_once::LogOnce;
use kube_vip_holds::{Instant, Reason, Release};
use kube_vip_keeper::frames::{MacAddress, format_mac};
use kube_vip_keeper::{KernelTask, RemovalReason};
use kube_vip_status::explanation::format_elapsed;
use kube_vip_sys::runtime::now;
use log::{Level, info, log, warn};
use std::io::Error;
use std::net::IpAddr;
use std::time::Duration;

/// Maximum number of lines in [`LINE_WINDOW`]: about the VIPs of the configuration, and about
/// those of Services.
const MAX_LINES: [u32; 2] = [200, 20];
const LINE_WINDOW: Duration = Duration::from_secs(10);

impl LogEvent {
    fn level(&self) -> Level {
        match self {
            Self::KeeperError { task: KernelTask::Fence, .. } => Level::Info,
            Self::Refused { .. }
            | Self::GivingWay(_)
            | Self::KeeperError { .. }
            | Self::Released { why: RemovalReason::KeeperUnresponsive, .. } => Level::Error,
            Self::Conflict { .. } | Self::Link { up: false } | Self::Foreign { present: true } => {
                Level::Warn
            }
            Self::Releasing(release) if release.reason == Reason::NoQuorum => Level::Warn,
            _ => Level::Info,
        }
    }

    fn to_text(&self, node: &Node, address: IpAddr) -> String {
        let name = name_with_interface(node, address);
        match *self {
            Self::Taking(ref hold) => {
                format!(
                    "taking {name}: {}",
                    node.history.describe_arrival(node, address, hold).describe(&node.me)
                )
            }
            Self::Releasing(ref release) => {
                let why = describe_release(node, address, release);
                format!("releasing {name} ({}): {why}", release.reason.code())
            }
            Self::HeldBy(ref holder) => format!("{address} is on {holder}"),
            Self::Held { took } => format!("now holding {name} (added in {} ms)", to_millis(took)),
            Self::Released { why, took, held_for } => format!(
                "released {name} after {}: {why} (removed in {} ms)",
                match held_for.as_millis() as u64 {
                    ms @ ..1000 => format!("{ms} ms"),
                    ms => format_elapsed(ms),
                },
                to_millis(took)
            ),
            Self::Refused(reason) => format!("can't hold {name}: {reason}"),
            Self::Link { up: true } => format!("link is up: this node can hold {name} again"),
            Self::Link { up: false } => format!("link is down: no client reaches {name} here"),
            Self::NewInterface { old } => format!("using {name} from now on, instead of {old}"),
            Self::Conflict(mac) => format!(
                "another host ({}) claims {name}: find the machine with this MAC address and \
                 remove the VIP there, or configure another one. The metrics count the \
                 claims",
                format_mac(mac)
            ),
            Self::GivingWay(mac) => format!(
                "split brain: kube-vip on another machine ({}) holds {name}, too. This node has \
                 only the router's vote, so it gives way until nobody answers. If one of the two \
                 machines was removed or replaced, stop kube-vip there",
                format_mac(mac)
            ),
            Self::Foreign { present: true } => format!(
                "another program has {name} on this machine, so this node can't hold it: remove it \
                 with `ip address del`, or stop a second kube-vip (`pgrep -a kube-vip`)"
            ),
            Self::Foreign { present: false } => {
                format!("no other program has {name} any more: this node can hold it again")
            }
            Self::KeeperIsBack => "the keeper answers again".to_owned(),
            Self::KeeperError { task: KernelTask::Fence, .. } => {
                "another program changed or deleted \
                 kube-vip's nftables tables, as reloading a firewall does: they were created again"
                    .to_string()
            }
            Self::KeeperError { task, errno } => format!(
                "the keeper can't {task} ({name}): {}; trying again",
                Error::from_raw_os_error(errno)
            ),
        }
    }
}

fn to_millis(duration: Duration) -> String {
    format!("{:.1}", duration.as_secs_f64() * 1000.0)
}

/// Says why this node gives up a VIP.
fn describe_release(node: &Node, address: IpAddr, Release { reason, to }: &Release) -> String {
    let obstacle = match (reason, node.inventory().vip(address)) {
        (Reason::Unable | Reason::Fitter, Some(vip)) => facts::find_cause(node, vip),
        _ => None,
    };
    let why = match reason {
        Reason::Lost | Reason::NoQuorum => "no quorum of the members acknowledged in time",
        Reason::Stopped => "this node is stopping",
        Reason::Unable => "this node can't have it now",
        Reason::Removed => "it was removed from the configuration",
        Reason::Cordoned => "this node is cordoned",
        Reason::Fitter => "that node can serve it better",
        Reason::Together => "the other VIPs of its group are there",
        Reason::Handover => "ordered with a command",
        Reason::Preferred => "that node is preferred",
    };
    let why = obstacle.map_or(why.to_owned(), |it| format!("this node can't serve it: {it}"));
    to.as_ref().map_or(why.clone(), |to| format!("it moves to {to}: {why}"))
}

/// Returns the VIP as the log shows it: `10.0.0.100/32 on eth0`.
fn name_with_interface(node: &Node, address: IpAddr) -> String {
    let prefix = if address.is_ipv4() { 32 } else { 128 };
    match node.inventory().vip(address).map(|vip| node.interface_of(&vip.config)) {
        Some(interface) if !interface.is_empty() => format!("{address}/{prefix} on {interface}"),
        _ => format!("{address}/{prefix}"),
    }
}

/// Writes the lines about VIPs, but not thousands of them.
#[derive(Default)]
pub(crate) struct AddressLog {
    /// The events of both kinds since the window began.
    counts: [u32; 2],
    window_end: Instant,
}

impl AddressLog {
    pub(crate) fn write(&mut self, node: &Node, address: IpAddr, event: &LogEvent) {
        self.report_skipped(now());
        if self.counts == [0; 2] {
            self.window_end = now() + LINE_WINDOW;
        }
        let kind =
            usize::from(node.core().address(address).is_none_or(|it| it.settings.is_service));
        self.counts[kind] = self.counts[kind].saturating_add(1);
        if self.counts[kind] <= MAX_LINES[kind] {
            log!(event.level(), "{}", event.to_text(node, address));
        }
    }

    /// At the end of a window, says how many lines were left out.
    pub(crate) fn report_skipped(&mut self, now: Instant) {
        if now >= self.window_end {
            let counts = std::mem::take(&mut self.counts).into_iter().zip(MAX_LINES);
            let skipped: u64 =
                counts.map(|(count, max)| u64::from(count.saturating_sub(max))).sum();
            if skipped > 0 {
                info!("and {skipped} more lines about VIPs: see `kube-vip status`");
            }
        }
    }
}

/// Logs that the kernel fence works (0), or why it doesn't.
pub(crate) fn log_fence_change(errno: i32) {
    if errno == 0 {
        info!(
            "there is a kernel fence: if kube-vip crashes or hangs here, the kernel stops \
                 answering for the VIPs in time"
        );
    } else {
        warn!(
            "there is no kernel fence, because nf_tables doesn't work ({}). If kube-vip crashes here, \
             the VIPs stay for some seconds. Three nodes wait that much longer before they take them \
             over, and a pair has no failover",
            Error::from_raw_os_error(errno)
        );
    }
}

/// Limits how often the log repeats that a machine claims this node's address.
pub(crate) fn duplicate_log() -> LogOnce<MacAddress> {
    LogOnce::new(Duration::from_secs(3600), 16)
}

pub(crate) fn log_duplicate(mac: MacAddress, node_address: IpAddr) {
    warn!(
        "another machine ({}) has the same address as this node, {node_address}. If it is a copy of \
         this machine (an SD card or disk image used twice), give the copy another address and id",
        format_mac(mac),
    );
}

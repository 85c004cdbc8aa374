//! Log lines about VIPs and holds. Administrators read them every day.

use crate::Node;
use crate::core::event::LogEvent;
use crate::history::is_fault;
use crate::report::facts;
use kube_vip_holds::{Instant, Reason, Release};
use kube_vip_keeper::frames::{MacAddress, format_mac};
use kube_vip_keeper::{KernelTask, RemovalReason};
use kube_vip_status::explanation::format_elapsed;
use kube_vip_sys::runtime::now;
use log::{Level, info, log, warn};
use std::io::Error;
use std::net::IpAddr;
use std::time::Duration;

/// Maximum number of lines in [`LINE_WINDOW`] about the VIPs of the file.
const MAX_FILE_LINES: u32 = 200;
/// Maximum number of lines in [`LINE_WINDOW`] about the VIPs of Services.
const MAX_SERVICE_LINES: u32 = 20;
const LINE_WINDOW: Duration = Duration::from_secs(10);

impl LogEvent {
    fn level(&self) -> Level {
        match self {
            // This error only says that the keeper has restored its nftables tables, which is
            // routine after a reload of the firewall.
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

    fn to_text(&self, node: &Node, vip: IpAddr) -> String {
        let name = name_with_interface(node, vip);
        match *self {
            Self::Taking(ref hold) => {
                format!(
                    "taking {name}: {}",
                    node.history.describe_arrival(node, vip, hold).describe(&node.me)
                )
            }
            Self::Releasing(ref release) => {
                let why = describe_release(node, vip, release);
                match &release.to {
                    Some(to) => format!("releasing {name} to {to}: {why}"),
                    None => format!("releasing {name}: {why}"),
                }
            }
            Self::HeldBy(ref holder) => format!("{vip} is on {holder}"),
            Self::Held { took } => {
                format!("now holding {name} (added in {} ms)", format_millis(took))
            }
            Self::Released { why, took, held_for } => format!(
                "released {name} after {}: {why} (removed in {} ms)",
                format_hold_time(held_for),
                format_millis(took)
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
                 with `sudo ip address del ADDRESS/PREFIX dev INTERFACE`, or stop a second kube-vip (`pgrep -a kube-vip`)"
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

fn format_hold_time(time: Duration) -> String {
    let millis = time.as_millis() as u64;
    if millis < 1000 { format!("{millis} ms") } else { format_elapsed(millis) }
}

fn format_millis(duration: Duration) -> String {
    format!("{:.1}", duration.as_secs_f64() * 1000.0)
}

/// Says why this node gives up a VIP. A specific fault of this node is preferred to the general
/// text for the reason.
fn describe_release(node: &Node, vip: IpAddr, release: &Release) -> String {
    if is_fault(release.reason)
        && let Some(known) = node.inventory().vip(vip)
        && let Some(cause) = facts::find_cause(node, known)
    {
        return cause.describe(&node.me);
    }

    let text = match release.reason {
        Reason::Lost | Reason::NoQuorum => "this node has no quorum",
        Reason::Stopped => "this node is stopping",
        Reason::Unable => "this node can't serve the VIP",
        Reason::Removed => "removed from the configuration",
        Reason::Cordoned => "this node is cordoned",
        Reason::Fitter => "that node is healthier",
        Reason::Together => "moving with its group",
        Reason::Handover => "manual handover",
        Reason::Preferred => "that node is preferred",
    };
    text.to_owned()
}

/// Returns the VIP as log lines show it: `10.0.0.100/32 on eth0`.
fn name_with_interface(node: &Node, vip: IpAddr) -> String {
    let prefix = if vip.is_ipv4() { 32 } else { 128 };
    match node.inventory().vip(vip).map(|known| node.interface_of(&known.config)) {
        Some(interface) if !interface.is_empty() => format!("{vip}/{prefix} on {interface}"),
        _ => format!("{vip}/{prefix}"),
    }
}

/// Writes the lines about VIPs, but not thousands of them.
#[derive(Default)]
pub(crate) struct VipLog {
    /// Events about the VIPs of the file since the window began.
    file_events: u32,
    /// Events about the VIPs of Services since the window began.
    service_events: u32,
    window_end: Instant,
}

impl VipLog {
    /// Logs an event about a VIP, unless the limit of lines for the current time window is reached.
    pub(crate) fn write(&mut self, node: &Node, vip: IpAddr, event: &LogEvent) {
        // `report_skipped` resets both counters if the window is over. The first event after a
        // reset starts the next window.
        self.report_skipped(now());
        if self.file_events == 0 && self.service_events == 0 {
            self.window_end = now() + LINE_WINDOW;
        }

        // If the core has already forgotten the VIP, its origin is unknown. Apply the lower limit,
        // which is the one for Services.
        let is_service = node.core().vip(vip).is_none_or(|local| local.settings.is_service);
        let is_within_limit = if is_service {
            self.service_events = self.service_events.saturating_add(1);
            self.service_events <= MAX_SERVICE_LINES
        } else {
            self.file_events = self.file_events.saturating_add(1);
            self.file_events <= MAX_FILE_LINES
        };
        if is_within_limit {
            log!(event.level(), "{}", event.to_text(node, vip));
        }
    }

    /// If the current time window is over, logs how many lines were left out, and resets the
    /// counters.
    pub(crate) fn report_skipped(&mut self, now: Instant) {
        if now < self.window_end {
            return;
        }

        let skipped = u64::from(self.file_events.saturating_sub(MAX_FILE_LINES))
            + u64::from(self.service_events.saturating_sub(MAX_SERVICE_LINES));
        if skipped > 0 {
            info!("and {skipped} more lines about VIPs: see `sudo kube-vip status`");
        }

        self.file_events = 0;
        self.service_events = 0;
    }
}

/// Logs whether the kernel fence works. `errno` is 0 if it does, and otherwise the kernel's error.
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

pub(crate) fn log_duplicate(mac: MacAddress, node_address: IpAddr) {
    warn!(
        "another machine ({}) has the same address as this node, {node_address}. If it is a copy of \
         this machine (an SD card or disk image used twice), give the copy another address and id",
        format_mac(mac),
    );
}

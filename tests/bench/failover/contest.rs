//! What the benchmark needs to control a program.

use super::fault::Fault;
use super::scene::Scene;
use std::time::Duration;

/// A program with one configuration, running on the three nodes.
pub trait Contestant {
    /// Starts all nodes without earlier state.
    fn start(&mut self, scene: &Scene) -> Result<(), String>;

    /// Stops all nodes, even if they are broken, and removes everything that they left.
    fn end(&mut self, scene: &Scene);

    /// Waits until all three nodes take part and the holder has been stable for a while. Returns
    /// the holder.
    fn settled(&mut self, scene: &Scene, after: Option<Fault>) -> Result<usize, String>;

    /// Injects `fault` into the node `old`.
    fn inject(&mut self, scene: &Scene, fault: Fault, old: usize) -> Result<(), String>;

    /// Undoes the fault, with signals or restarts.
    fn repair(&mut self, scene: &Scene, fault: Fault, old: usize) -> Result<(), String>;

    /// Returns whether the kernel fence is active on a node, or `None` if the program doesn't have
    /// one.
    fn fenced(&self, index: usize) -> Option<bool>;

    /// Returns its configuration.
    fn setting(&self) -> &Setting;
}

/// A program's configuration, by name and numbers.
#[derive(Clone, Debug, PartialEq)]
pub struct Setting {
    /// Name for `--only`.
    pub name: String,
    /// Title in the tables.
    pub title: String,
    pub kind: Kind,
    /// Interval between heartbeats or advertisements. The moments of the faults are spread evenly
    /// over it.
    pub period: Duration,
    /// If the holder still answers after this time, it has survived the fault.
    pub patience: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Ours,
    Keepalived,
}

impl Setting {
    /// Returns the port on which something answers at the VIP: a load balancer, or a service on the node
    /// itself.
    pub fn port(&self) -> u16 {
        match self.kind {
            Kind::Ours => super::ours::BALANCER,
            Kind::Keepalived => super::scene::SERVICE,
        }
    }

    /// kube-vip with this lease.
    pub fn ours(lease: Duration) -> Setting {
        let (name, title) = (format!("lease-{lease:?}"), format!("kube-vip, lease {lease:?}"));
        let patience = lease + Duration::from_secs(6); // longer than any lifetime of an address
        Setting { name, title, kind: Kind::Ours, period: lease / 5, patience }
    }

    /// keepalived with this advertisement interval, a multiple of 10 ms.
    pub fn keepalived(advert: Duration) -> Setting {
        let name = if advert.subsec_millis() == 0 {
            format!("keepalived-{}s", advert.as_secs())
        } else {
            format!("keepalived-{}ms", advert.as_millis())
        };
        let title = format!("keepalived {} s", advert.as_secs_f64());
        let patience = advert * 5 + Duration::from_secs(1);
        Setting { name, title, kind: Kind::Keepalived, period: advert, patience }
    }

    /// Returns why `fault` can't be tested with this program.
    pub fn lacks(&self, fault: Fault) -> Option<&'static str> {
        match (fault, self.kind) {
            (Fault::Handover, Kind::Keepalived) => Some("has no such command"),
            _ => None,
        }
    }
}

//! Removes the control plane's VIP if the Go program has left it on this machine, where it could
//! never move again.
//!
//! [`LeftVipFacts`] decides when such an address goes, and the keeper decides whether it may.

use super::leases::Leases;
use super::new_api_client;
use crate::context::Context;
use crate::core::Scope;
use kube_vip_common::ip_network::IpNet;
use kube_vip_keeper::{LeftVipOrder, LeftVipVerdict, ToKeeper};
use kube_vip_kubernetes::address_use::AddressUse;
use kube_vip_kubernetes::lease::left_vip::{LeftVipFacts, OwnServerState};
use kube_vip_status::{Obstacle, Problem};
use kube_vip_sys::clock::Instant;
use kube_vip_sys::host;
use kube_vip_sys::runtime::{self, now};
use log::{info, warn};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

/// The environment variable by which `manager` tells `start` how the Go program would have added
/// the control plane's VIPs: `10.0.0.9/32,fd00::9/128`. A VIP may have several forms.
pub const GO_VIPS_VARIABLE: &str = "KUBE_VIP_GO_VIPS";
/// Like [`GO_VIPS_VARIABLE`], for the protocol number of these addresses.
pub const GO_PROTO_VARIABLE: &str = "KUBE_VIP_GO_PROTO";

/// How often to decide while an address is in the way.
const DECISION_INTERVAL: Duration = Duration::from_millis(500);
/// How often to repeat what is costly: requests to the API, and the keeper's search through all routes.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for a connection to an address of this machine.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the VIPs in [`GO_VIPS_VARIABLE`]. There are none unless `manager` has started this process.
pub(crate) fn read_go_vips() -> Vec<IpNet> {
    let text = std::env::var(GO_VIPS_VARIABLE).unwrap_or_default();
    text.split(',').filter_map(|vip| vip.parse().ok()).collect()
}

pub(crate) fn read_go_proto() -> Option<u8> {
    std::env::var(GO_PROTO_VARIABLE).ok()?.parse().ok()
}

/// The addresses that are in the way of a VIP.
#[derive(Default)]
pub(super) struct LeftVips {
    addresses: RefCell<BTreeMap<IpAddr, BlockingAddress>>,
    /// The API server's port that the log has last named.
    warned_port: Cell<Option<u16>>,
}

/// What is known about an address that is in the way of a VIP.
#[derive(Clone, Copy, Default)]
struct BlockingAddress {
    /// What the keeper has last said.
    keeper_verdict: Option<LeftVipVerdict>,
    usage: AddressUse,
    /// The machine sends from it by its default route.
    is_default_source: bool,
    next_lookup: Instant,
}

impl BlockingAddress {
    /// The keeper only sees the form of an address, which the node's own may share with a left VIP.
    fn verdict(&self) -> Option<LeftVipVerdict> {
        let is_own = self.usage.is_internal_ip || self.is_default_source;
        match self.keeper_verdict {
            Some(LeftVipVerdict::Removable) if is_own => Some(LeftVipVerdict::OwnAddress),
            verdict => verdict,
        }
    }
}

impl LeftVips {
    pub(super) fn set_verdict(&self, vip: IpAddr, verdict: LeftVipVerdict) {
        if let Some(address) = self.addresses.borrow_mut().get_mut(&vip) {
            address.keeper_verdict = Some(verdict);
        }
    }

    /// Looks after left VIPs for as long as the node runs, because a Pod of the Go program may still
    /// run on this machine, and leave its VIP later.
    pub(super) async fn watch(&self, node: &Context, leases: &Leases) {
        let vips: BTreeSet<IpAddr> = read_go_vips().iter().map(IpNet::addr).collect();
        if vips.is_empty() {
            return;
        }

        let is_blocked = |vip: &IpAddr| list_obstacles(node, *vip).contains(&Obstacle::Foreign);
        let mut problems = Vec::new();
        loop {
            self.addresses.borrow_mut().retain(|vip, _| is_blocked(vip));
            self.show_problems(node, &mut problems);
            leases.want_for_left_vip(vips.iter().any(|vip| self.could_replace(node, *vip)));

            let blocked: Vec<IpAddr> = vips.iter().copied().filter(is_blocked).collect();
            if blocked.is_empty() {
                node.wait_until(|| vips.iter().any(is_blocked)).await;
                continue;
            }

            for vip in blocked {
                let address = self.get(vip);
                let is_lookup_due = now() >= address.next_lookup;
                if is_lookup_due {
                    self.look_up_use(node, vip).await;
                }

                let order = self.choose_order(node, leases, vip).await;
                let lacks_verdict =
                    matches!(address.verdict(), None | Some(LeftVipVerdict::Unknown));
                if is_lookup_due || lacks_verdict || order == LeftVipOrder::Remove {
                    node.send_to_keeper(ToKeeper::LeftVip(vip, order));
                }
            }
            runtime::sleep(DECISION_INTERVAL).await;
        }
    }

    fn get(&self, vip: IpAddr) -> BlockingAddress {
        self.addresses.borrow().get(&vip).copied().unwrap_or_default()
    }

    /// Finds out what this machine uses the address `vip` for.
    async fn look_up_use(&self, node: &Context, vip: IpAddr) {
        let earlier = self.get(vip).usage;
        let usage = refresh_use(node, vip, earlier).await.unwrap_or(earlier);

        let mut addresses = self.addresses.borrow_mut();
        let address = addresses.entry(vip).or_default();
        address.usage = usage;
        // With IPv6, the kernel prefers the newest address, which a left VIP often is.
        address.is_default_source = vip.is_ipv4() && host::default_route_address() == Some(vip);
        address.next_lookup = now() + LOOKUP_INTERVAL;
    }

    fn is_removable(&self, vip: IpAddr) -> bool {
        self.get(vip).verdict() == Some(LeftVipVerdict::Removable)
    }

    /// Returns true if nothing but a left address keeps this node from holding `vip`. Otherwise the
    /// node must not take the Lease for it, because it would remove an address that it can't replace.
    fn could_replace(&self, node: &Context, vip: IpAddr) -> bool {
        self.is_removable(vip) && list_obstacles(node, vip) == [Obstacle::Foreign]
    }

    async fn choose_order(&self, node: &Context, leases: &Leases, vip: IpAddr) -> LeftVipOrder {
        if !self.is_removable(vip) {
            return LeftVipOrder::Inspect;
        }

        let own_server = leases.own_server();
        let facts = LeftVipFacts {
            holder: leases.holder_of(node, vip),
            own_server,
            could_replace: self.could_replace(node, vip),
            answers_at_vip: own_server == OwnServerState::Closed
                && self.has_server(node, vip).await,
        };
        let Some(reason) = facts.reason_to_remove(now()) else { return LeftVipOrder::Inspect };

        info!("removing {vip}, which the Go program has left on this machine, because {reason}");
        LeftVipOrder::Remove
    }

    /// Returns true if an API server listens at `vip`, although its port of the node address is closed.
    async fn has_server(&self, node: &Context, vip: IpAddr) -> bool {
        let Some(port) = self.get(vip).usage.other_server_port else {
            return answers_at(node, vip).await;
        };

        if self.warned_port.replace(Some(port)) != Some(port) {
            warn!(
                "{vip} stays on this machine and can't move, because an API server answers there at port {port}. If that is this machine's own server, set `port` to {port}"
            );
        }
        true
    }

    /// Shows in the log and in `status` why addresses stay. `shown` has the problems of the last call.
    fn show_problems(&self, node: &Context, shown: &mut Vec<Problem>) {
        let addresses = self.addresses.borrow();
        let current: Vec<Problem> = addresses
            .iter()
            .filter_map(|(vip, address)| to_problem(*vip, address.verdict()?))
            .collect();

        for ended in shown.iter().filter(|problem| !current.contains(problem)) {
            node.replace_problem(Some(ended), None);
        }
        for new in current.iter().filter(|problem| !shown.contains(problem)) {
            warn!("{}", new.describe(&node.me));
            node.replace_problem(None, Some(new.clone()));
        }
        *shown = current;
    }
}

/// Returns all that counts against this node taking `vip`.
fn list_obstacles(node: &Context, vip: IpAddr) -> Vec<Obstacle> {
    let core = node.core();
    let Some(local) = core.vip(vip) else { return Vec::new() };
    core.obstacles(local, Scope::Taking).collect()
}

/// Runs [`AddressUse::refresh`] on another thread, because a TLS handshake may outlast a hold.
async fn refresh_use(node: &Context, vip: IpAddr, earlier: AddressUse) -> Option<AddressUse> {
    let client = new_api_client(&node.config()).ok()?;
    let refresh = move || runtime::block_on(earlier.refresh(client, vip));
    runtime::run_in_thread(refresh).await.ok()?.ok()
}

/// Returns true if the API server's port is open at `vip`, which is an address of this machine.
async fn answers_at(node: &Context, vip: IpAddr) -> bool {
    let Some(port) = node.config().api_server_port else { return false };
    let connect = move || TcpStream::connect_timeout(&SocketAddr::new(vip, port), CONNECT_TIMEOUT);
    matches!(runtime::run_blocking(connect).await, Ok(Ok(_)))
}

fn to_problem(vip: IpAddr, verdict: LeftVipVerdict) -> Option<Problem> {
    let reason = match verdict {
        LeftVipVerdict::Removable | LeftVipVerdict::Unknown => return None,
        LeftVipVerdict::OtherForm => {
            "its interface, prefix length or lifetime isn't that of the Go program's VIP"
        }
        LeftVipVerdict::OwnAddress => "it may be the machine's own address",
        LeftVipVerdict::RouteSource => "a route has it as its source",
    };
    Some(Problem::AddressStays { vip, reason })
}

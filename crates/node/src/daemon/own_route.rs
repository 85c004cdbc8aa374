//! Notices that this node can't answer anybody: its DHCP lease has ended, or a VPN has taken its route.
//!
//! Such a node loses its quorum. But the router's vote needs neither an address nor a route, so the holder
//! of a pair would keep its VIPs for ever. With [`Obstacle::NoRoute`] it gives way to a partner that is
//! better off, and only to that.

use super::Daemon;
use crate::context::sleep_roughly;
use crate::core::Input;
use crate::pair;
use kube_vip_config::Config;
use kube_vip_preflight::{find_unproven_interface, may_bypass_heartbeats};
use kube_vip_status::Obstacle;
use kube_vip_sys::host;
use kube_vip_sys::runtime::{self, now};
use log::{info, warn};
use smol::future::FutureExt;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

/// How often a node without its partner looks at its routes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node looks whether its routes to the peers or its file have changed.
const CHANGE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The interfaces are compared after such a change, or after so many looks without one.
const CHECKS_PER_COMPARISON: u32 = 12;

impl Daemon {
    /// Reports a problem while heartbeats bypass the interface of a VIP. That begins when
    /// a machine on Wi-Fi gets a cable.
    pub(super) async fn watch_named_interfaces(self: Rc<Self>) {
        let mut reported = None;
        loop {
            let changed = self.wait_for_new_routes(self.config());
            let config = Config::clone(&self.config());
            if config.vips.iter().any(|vip| may_bypass_heartbeats(&config, vip))
                || reported.is_some()
            {
                // Listing the interfaces waits for their drivers.
                let search = runtime::run_in_thread(move || find_unproven_interface(&config));
                let found = search.await.unwrap_or_default();
                if found != reported {
                    self.node.replace_problem(reported.as_ref(), found.clone());
                    reported = found;
                }
            }
            changed.await;
        }
    }

    /// Waits until `config` or the present routes to its peers are outdated, but at most a minute.
    fn wait_for_new_routes(&self, config: Rc<Config>) -> impl Future<Output = ()> {
        let source = source_of_heartbeats(&config);
        async move {
            for _ in 0..CHECKS_PER_COMPARISON {
                sleep_roughly(CHANGE_CHECK_INTERVAL).await;
                if !Rc::ptr_eq(&config, &self.config()) || source != source_of_heartbeats(&config) {
                    return;
                }
            }
        }
    }

    /// Checks the route whenever this node is one of a pair and misses its partner.
    pub(super) async fn watch_own_route(self: Rc<Self>) {
        let node = &self.node;
        loop {
            node.wait_until(|| self.misses_partner()).await;

            let partner_returns = node.wait_until(|| !self.misses_partner());
            partner_returns.or(self.keep_checking_route()).await;
            // The partner is no longer missing, so clear the obstacle if the checks have set it.
            self.set_route_lost(false);
        }
    }

    /// Returns true if this node is one of a pair and reaches no quorum, which needs both nodes.
    fn misses_partner(&self) -> bool {
        !self.node.core().can_acquire() && pair::partner(&self.node).is_some()
    }

    /// Sets [`Obstacle::NoRoute`] while the node address or the route is gone.
    ///
    /// A holder tolerates the loss for one lease, because network managers sometimes remove an
    /// address for a moment. A standby sets the obstacle at once, so that it never seems fitter
    /// than the holder when both lose their addresses.
    async fn keep_checking_route(&self) {
        let mut had_route_at = now();
        loop {
            let changed = self.node.next_change();
            let config = self.config();
            let has_route = has_route_to_peers(&config);
            if has_route {
                had_route_at = now();
            }

            // Only a holder (a node that isn't idle) tolerates a missing route, and only for one
            // lease.
            let is_bearable = !self.node.core().is_idle() && now() - had_route_at < config.lease;
            let is_lost = !has_route && !is_bearable;
            self.set_route_lost(is_lost);

            // While the route is lost, also check after each change of this node's state. If the
            // route returns, the obstacle must be cleared before it makes a VIP move to the
            // partner.
            let pause = runtime::sleep(CHECK_INTERVAL);
            if is_lost { changed.or(pause).await } else { pause.await }
        }
    }

    /// Sets or clears [`Obstacle::NoRoute`], and logs the change. With this obstacle, a node leaves
    /// its VIPs to its partner if the partner is fitter.
    fn set_route_lost(&self, is_lost: bool) {
        if is_lost == self.node.core().has_obstacle(Obstacle::NoRoute) {
            return;
        }

        if is_lost {
            warn!(
                "this node has lost its node address or its route to the other node, which takes over if it can. Check `ip address` and `ip rule`"
            );
        } else {
            info!("this node has its address and its route again");
        }
        self.node.handle(Input::Obstacle(Obstacle::NoRoute, is_lost));
    }
}

/// Returns the address of the interface by which the kernel reaches the first peer.
fn source_of_heartbeats(config: &Config) -> Option<IpAddr> {
    host::source_address_for(config.remotes.first()?.address.ip())
}

/// Returns true if this machine has its node address and a usable route to each peer.
fn has_route_to_peers(config: &Config) -> bool {
    let node_address = config.local.address.ip();
    // If the interfaces can't be listed, assume that the route exists, so that no VIP moves.
    let Some(interfaces) = host::list_interfaces() else { return true };
    let mut networks = interfaces.iter().flat_map(|interface| &interface.networks);
    let Some(network) = networks.find(|own| own.addr() == node_address) else {
        // No interface has the node address. Only a loopback address works without being listed.
        return node_address.is_loopback();
    };

    config.remotes.iter().all(|peer| {
        let peer = peer.address.ip();
        let Some(source) = host::source_address_for(peer) else { return false };
        // For a peer in another network, any route will do. A peer in this node's network must be
        // reached from an address in that network. Otherwise a VPN, for example, has taken the
        // route.
        let is_in_other_network = !network.contains(&peer);
        is_in_other_network || network.contains(&source)
    })
}

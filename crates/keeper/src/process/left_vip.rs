//! Inspects and removes a VIP that the Go program kube-vip has left on this host.

use super::Keeper;
use crate::kernel::route::HostAddress;
use crate::kernel::route_sources::is_route_source;
use crate::left_vip::{LeftVipVerdict, find_left_vip};
use crate::messages::{FromKeeper, LeftVipOrder};
use kube_vip_common::ip_network::IpNet;
use std::net::IpAddr;

impl Keeper {
    /// Carries out an order about a left VIP, and reports what the address was before that.
    pub(super) fn handle_left_vip(&mut self, vip: IpAddr, order: LeftVipOrder) {
        let verdict = match (self.inspect_left_vip(vip), order) {
            (Err(verdict), _) => verdict,
            (Ok(_), LeftVipOrder::Inspect) => LeftVipVerdict::Removable,
            // The kernel's event about the removal tells the VIP's row.
            (Ok(address), LeftVipOrder::Remove) => {
                let removal = self.host.route.remove_keeping_routes(&address);
                removal.map_or(LeftVipVerdict::Unknown, |()| LeftVipVerdict::Removable)
            }
        };
        self.lifecycle.queue_report(FromKeeper::LeftVip(vip, verdict));
    }

    /// Returns the address that may be removed, according to what the kernel has right now.
    fn inspect_left_vip(&mut self, vip: IpAddr) -> Result<HostAddress, LeftVipVerdict> {
        use LeftVipVerdict::{RouteSource, Unknown};

        // A VIP has no row while another keeper has its lock.
        let row = self.find_row(vip).ok_or(Unknown)?;
        let interface_index = self.rows[row].ownership.interface_index;

        let addresses = self.host.route.addresses(vip.is_ipv6()).map_err(|_| Unknown)?;
        let mut forms = self.config.go_vips.iter().filter(|form| form.addr() == vip);
        let is_present = |form: &&IpNet| addresses.iter().any(|address| address.network == **form);
        let network = *forms.clone().find(is_present).or(forms.next_back()).ok_or(Unknown)?;

        let address = find_left_vip(network, interface_index, self.config.go_proto, &addresses)?;
        if is_route_source(vip).map_err(|_| Unknown)? {
            return Err(RouteSource);
        }
        Ok(address)
    }
}

//! One VIP: its configuration, its decisions, and what this host has.

use crate::config::InterfaceVip;
use crate::decisions::{KeeperInput, VipKeeper, VipPresence};
use crate::frames::MacAddress;
use crate::host::{Host, Situation};
use crate::kernel::route::{AddressChange, HostAddress, Link, Route};
use crate::messages::InterfaceName;
use crate::ownership::OwnershipRule;
use crate::rules::ServedVip;
use crate::rules::resets::EndingConnections;
use kube_vip_common::ip_network::IpNet;
use kube_vip_spread::{SpreadPort, SpreadPorts};
use kube_vip_sys::clock;
use std::net::IpAddr;

#[derive(Debug)]
pub(super) struct AddressRow {
    pub place: InterfaceVip,
    /// The configuration names the interface. Otherwise `place` has the keeper's choice.
    pub is_interface_named: bool,
    /// An interface that has never had one may be meant so: the replies leave by another.
    pub has_had_own_address: bool,
    pub decisions: VipKeeper,
    pub ownership: OwnershipRule,
    /// That of its interface, if it has one.
    pub mac: Option<MacAddress>,
    /// According to the last dump.
    pub situation: Situation,
}

impl AddressRow {
    pub(crate) fn tell(&mut self, input: KeeperInput) {
        self.decisions.handle_input(input, clock::now());
    }

    /// Handles the state of its interface. That may have been removed, or replaced by another one
    /// with the same name.
    pub(crate) fn set_link(&mut self, link: Option<&Link>) {
        let (index, mac) = link.map_or((0, None), |link| (link.index, link.mac));
        let old_index = std::mem::replace(&mut self.ownership.interface_index, index);
        if index != old_index {
            if old_index != 0 {
                self.tell(KeeperInput::Link { present: false, up: false });
            }
            self.tell(KeeperInput::AddressEvent);
        }
        self.tell(KeeperInput::Link { present: link.is_some(), up: link.is_some_and(|it| it.up) });
        if std::mem::replace(&mut self.mac, mac) != mac {
            self.tell(KeeperInput::NewMac);
        }
        if let Some(link) = link
            && !self.is_interface_named
        {
            self.tell(KeeperInput::InterfaceChosen(InterfaceName::new(&link.name)));
        }
    }

    /// False for IPv6, and on an interface like `lo`.
    pub(crate) fn uses_arp(&self) -> bool {
        self.place.address.is_ipv4() && self.mac.is_some()
    }

    /// Returns true if the VIP should leave its interface for the best one.
    pub(crate) fn should_move_to(&self, best: &Link) -> bool {
        let is_step_down = self.mac.is_some() && best.mac.is_none();
        let is_being_removed = self.situation.ours.is_some() && !self.decisions.is_holding();
        best.name != self.place.interface && !is_step_down && !is_being_removed
    }

    /// Changes the interface. A hold continues, and so do its connections.
    pub(crate) fn move_to(&mut self, link: &Link, route: &mut Route) {
        let must_carry =
            self.decisions.is_holding() && link.index != self.ownership.interface_index;
        if must_carry {
            let _ = self.change(route, AddressChange::Remove); // the old interface may be gone
        }

        self.place.interface.clone_from(&link.name);
        self.ownership.interface_index = link.index;

        if must_carry {
            let _ = self.change(route, AddressChange::Renew); // the next dump shows the result
        }
        self.tell(KeeperInput::AddressEvent);
    }

    /// Applies a new configuration.
    pub(crate) fn set_place(&mut self, mut place: InterfaceVip) {
        self.is_interface_named = !place.interface.is_empty();
        if !self.is_interface_named {
            place.interface.clone_from(&self.place.interface);
        }

        if self.place != place {
            self.place = place;
            self.tell(KeeperInput::AddressEvent); // it may need another prefix
        }
    }

    /// Handles a new dump of the addresses in its family.
    pub(crate) fn read_situation(&mut self, host: &Host) {
        self.situation = host.situation(self.ownership);
        let Situation { ours, foreign, has_copy, .. } = self.situation;
        // For IPv6, the kernel only answers for addresses of the interface that was asked.
        let has_copy = has_copy && self.place.address.is_ipv4();
        let presence = VipPresence { ours: ours.is_some(), foreign, has_copy };
        self.tell(KeeperInput::AddressesDumped(presence));

        // With a prefix length, the VIP brings its own route. IPv6 can do with a link-local address.
        self.has_had_own_address |= self.situation.own.is_some();
        let needs_address =
            self.has_had_own_address && self.uses_arp() && self.place.prefix_len.is_none();
        self.tell(KeeperInput::OwnAddress {
            missing: needs_address && self.situation.own.is_none(),
        });
    }

    /// Our address is removed from the interface that has it, even if that was renamed or replaced.
    pub(crate) fn change(&mut self, route: &mut Route, change: AddressChange) -> nix::Result<()> {
        let (wanted, Situation { ours, has_secondaries, .. }) = (self.wanted(), self.situation);
        if change != AddressChange::Remove {
            let address = HostAddress { network: ours.unwrap_or(wanted).network, ..wanted };
            return route.change(change, &address).map(|()| self.situation.ours = Some(address));
        }
        let removed = match ours.unwrap_or(wanted) {
            // With a route, other VIPs may depend on it.
            address if address.has_route || has_secondaries => route.remove_alone(&address),
            address => route.change(change, &address),
        };
        removed.map(|()| self.situation.ours = None)
    }

    /// Returns the address as it should be. Usually it is in no network, and changes no route.
    fn wanted(&self) -> HostAddress {
        let InterfaceVip { address, prefix_len, ref spread, .. } = self.place;
        let own = self.situation.own.filter(|own| own.contains(&address));
        let needs_secondary = |own: IpNet| {
            matches!(own.addr(), IpAddr::V4(own) if !own.is_link_local()) && has_own_nat(spread)
        };
        let (prefix_len, has_route) = match (own, prefix_len) {
            // Only then do programs on this node use the node address as their source when they
            // connect to the shared one, so that their connections survive a move.
            (Some(own), _) if needs_secondary(own) => (own.prefix_len(), false),
            (None, Some(prefix_len)) => (prefix_len, true),
            _ => (IpNet::from(address).prefix_len(), false),
        };
        let network = IpNet::new(address, prefix_len).unwrap_or(address.into());
        let lifetime = self.decisions.vip_lifetime();
        HostAddress {
            has_route,
            ..HostAddress::ours(self.ownership.interface_index, network, lifetime)
        }
    }

    /// Returns true if the address has to be added again, behind the host's node address or with
    /// another prefix.
    pub(crate) fn must_move_back(&self) -> bool {
        let wanted = self.wanted();
        let ours =
            self.situation.ours.filter(|ours| ours.interface_index == wanted.interface_index);
        self.decisions.is_holding()
            && ours.is_some_and(|ours| self.situation.is_first || ours.network != wanted.network)
    }

    /// Returns the ports whose connections continue when the VIP moves.
    pub(crate) fn lasting_ports(&self) -> &[SpreadPort] {
        if self.decisions.is_configured() { &self.place.spread.ports } else { &[] }
    }

    /// Returns `None` without `spread` and `redirect`.
    pub(crate) fn served(&self, host: &Host) -> Option<ServedVip> {
        let Situation { own, has_copy, .. } = self.situation;
        // If there is a copy, the program that added it handles the traffic.
        let redirect = if has_copy { &[][..] } else { &self.place.redirect };
        if redirect.is_empty() && self.lasting_ports().is_empty() {
            return None;
        }
        let interfaces = own.map(|own| host.names_in_network(self.ownership.interface_index, own));
        Some(ServedVip {
            address: self.place.address,
            spread: SpreadPorts { ports: self.lasting_ports().into(), ..self.place.spread },
            redirect: redirect.into(),
            own,
            interfaces: interfaces.unwrap_or_default(),
        })
    }

    pub(crate) fn ending_connections(&self) -> EndingConnections {
        let has_nat = has_own_nat(&self.place.spread) || !self.place.redirect.is_empty();
        let own = self.situation.own.filter(|_| has_nat && !self.situation.has_copy);
        let lasting = self.lasting_ports().iter().filter(|port| !port.is_udp);
        EndingConnections {
            address: self.place.address,
            is_present: self.decisions.has_address(),
            redirected_to: own.map(|own| own.addr()),
            lasting_ports: lasting.map(|port| port.port).collect(),
        }
    }
}

/// The NAT of a Service is kube-proxy's, and its connections may have any local port.
const fn has_own_nat(spread: &SpreadPorts) -> bool {
    !spread.ports.is_empty() && !spread.is_service
}

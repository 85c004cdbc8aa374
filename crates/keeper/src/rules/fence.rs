//! The kernel fence: rules that block an address after its deadline, even if all processes on this
//! machine are dead or frozen.
//!
//! Packets to and from an address in the set `guarded` only pass if it is also in `held`, and `alive`
//! has the packet's protocol. That element has a timeout: it is the timer for the deadline. Each
//! Kubernetes Lease has sets `held` and `alive` of its own.
//!
//! A transaction can wait for a second behind those of another program (kube-proxy). So the timer is
//! renewed without one: the keeper sends a frame to itself on `lo`, and a rule renews the timer unless
//! it has ended. The rule only accepts frames with a random token of this process, so no other keeper
//! on the host renews this fence, and no later run does. Other machines can't reach `lo`, and local
//! programs need CAP_NET_RAW to send such frames, with which they could answer for the VIP anyway.
//!
//! ARP packets of other hosts pass, because this host's own neighbour entry must follow the address
//! to its next holder. Frames that the keeper sends itself pass too. If it was frozen just before
//! sending one, the next holder announces the address again.
//!
//! Another interface may have a copy of an address (`lo`, `kube-ipvs0`), which other machines must
//! not find. So ARP is blocked whenever this node doesn't hold the VIP, even before the copy
//! exists. Other packets for a copy always pass, for clients on this machine. IPv6 needs no rule for
//! that: the kernel only answers for addresses of the interface that was asked.
//!
//! Linux answers ARP on all interfaces, so a board with a cable and Wi-Fi would show the VIP with two MAC
//! addresses. The fence lets only the VIP's own interface speak for it.

use super::protocol_of;
use super::spread::is_probe;
use crate::decisions::{FenceEntry, PerSource, renewal_timeouts};
use crate::frames::{RENEWAL_ARP_OPERATION, RENEWAL_IP_PROTOCOL, RenewalToken};
use crate::kernel::nft::syntax::*;
use crate::kernel::nft::{Chain, Set, Table, TableId};
use crate::kernel::octets;
use crate::messages::HoldSource;
use kube_vip_spread::SpreadPort;
use libc::{NF_ARP_IN, NF_ARP_OUT, NF_INET_LOCAL_IN, NF_INET_POST_ROUTING, NF_INET_PRE_ROUTING};
use std::net::IpAddr;
use std::time::Duration;

/// Before all other chains of the hook, so that no other program sees dropped packets.
const FIRST_PRIORITY: i32 = -500;
/// After all other chains, which may still change the source address.
const LAST_PRIORITY: i32 = 500;
const ARP: u8 = libc::NFPROTO_ARP as u8;
const INET: u8 = libc::NFPROTO_INET as u8;
const ARP_REQUEST: u16 = 1;
const ARP_REPLY: u16 = 2;

/// The elements that make up a timer, for ARP, IPv4 and IPv6: a table's family and an Ethernet type.
pub(crate) const TIMER_ELEMENTS: [(u8, u16); 3] =
    [(ARP, libc::ETH_P_ARP as u16), (INET, libc::ETH_P_IP as u16), (INET, libc::ETH_P_IPV6 as u16)];

/// What the rules of a fence depend on. Its addresses only change the elements of sets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FenceRules {
    /// The [`table_name`](super::table_name) of an address that this keeper has locked.
    pub name: String,
    /// Only frames with this token renew a timer.
    pub token: [u8; 5],
    /// The sources that have had a hold.
    pub sources: Vec<HoldSource>,
    /// How long a hold of each source lasts after a renewal.
    pub max_holds: PerSource<Duration>,
    /// The IPv4 VIPs on interfaces with ARP, each with the index of an interface that may speak for it.
    pub interfaces: Vec<(IpAddr, u32)>,
    /// Ports that are never blocked, because all nodes serve them.
    pub open_ports: Vec<(IpAddr, Vec<SpreadPort>)>,
    /// All addresses but these belong to Kubernetes Services. `None` if there are no Services.
    pub services_except: Option<Vec<IpAddr>>,
}

/// Returns the name of the set with the timer of a source.
pub(crate) fn timer_set(source: HoldSource) -> String {
    set_name("alive", source)
}

fn set_name(base: &str, source: HoldSource) -> String {
    const SUFFIXES: PerSource<&str> = ["", "_lease", "_services"];
    format!("{base}{}", SUFFIXES[source as usize])
}

/// Returns what follows `guarded` and `held` in the names of the sets in the table `inet`.
fn version(ip: &Ip) -> &'static str {
    if ip.family == IP.family { "4" } else { "6" }
}

/// Keeps SSH, the API server and the kubelet from answering at the VIPs of Services. By this hook,
/// kube-proxy has translated or taken the packets for their own ports.
fn close_host_ports(other_addresses: &[IpAddr]) -> Chain {
    let mut chain = Chain::hooked("services", "filter", NF_INET_LOCAL_IN, LAST_PRIORITY);
    let tcp = || META_L4PROTO.is(TCP);
    chain.rule(&[tcp(), TCP_FLAGS.has(ACK), accept()]); // also replies to clients on this host
    chain.rule(&[META_MARK.is_not(0u32), accept()]); // for a transparent proxy, as in Cilium
    for address in other_addresses {
        let ip = Ip::of(*address);
        chain.rule(&[META_NFPROTO.is(ip.family), ip.daddr.is(*address), accept()]);
    }
    for ip in [&IP, &IP6] {
        let is_guarded = in_set(&[ip.daddr], &format!("guarded{}", version(ip)));
        chain.rule(&[META_NFPROTO.is(ip.family), is_guarded, tcp(), discard()]);
    }
    chain
}

impl FenceRules {
    pub fn id(&self, family: u8) -> TableId {
        TableId { family, name: self.name.clone() }
    }

    /// Returns the token of the frames that renew a timer. It contains the timeout, so that the rules
    /// of an earlier lease can't choose a longer one.
    pub(crate) fn renewal_token(&self, source: HoldSource, timeout: Duration) -> RenewalToken {
        let ([a, b, c, d, e], [f, g, h, i]) =
            (self.token, (timeout.as_millis() as u32).to_be_bytes());
        [a, b, c, d, e, source as u8, f, g, h, i]
    }

    /// Returns the tables in the families `arp` and `inet`, without their timers.
    ///
    /// The kernel doesn't let rules change packets in a container with its own users.
    pub fn tables(&self, entries: &[(IpAddr, FenceEntry)], can_change_packets: bool) -> [Table; 2] {
        [self.arp_table(entries, can_change_packets), self.inet_table(entries)]
    }

    fn arp_table(&self, entries: &[(IpAddr, FenceEntry)], can_change_packets: bool) -> Table {
        let mut renewing = Chain::hooked("renewing", "filter", NF_ARP_IN, FIRST_PRIORITY);
        let is_renewal = ARP_OPERATION.is(u16::from(RENEWAL_ARP_OPERATION));
        // The token is in place of the sender's addresses.
        renewing.rule(&[IIF.is(LO), is_renewal, nh(8, 5).is(&self.token[..]), goto("renewals")]);

        let mut leaving = Chain::hooked("leaving", "filter", NF_ARP_OUT, FIRST_PRIORITY);
        let is_on_other_interface = in_set(&[ARP_SADDR_IP], "guarded")
            .and(in_set(&[ARP_SADDR_IP], "bound"))
            .and(not_in_set(&[ARP_SADDR_IP, OIF], "interfaces"));
        // If the VIP or a copy of it sends something, the kernel asks for the receiver in its name.
        // That host has to answer, but must not believe that the VIP is here.
        let hide_sender =
            ARP_OPERATION.is(ARP_REQUEST).and(ARP_SADDR_IP.set(constant(IpAddr::from([0; 4]))));

        leaving.rule(&[is_on_other_interface.clone(), ARP_OPERATION.is(ARP_REPLY), discard()]);
        if can_change_packets {
            leaving.rule(&[is_on_other_interface, hide_sender.clone(), accept()]);
        }
        self.accept_held(&mut leaving, &[(Statement::default(), ARP_SADDR_IP, "")]);
        if can_change_packets {
            leaving.rule(&[hide_sender, accept()]);
        }
        leaving.rule(&[discard()]);

        let addresses = self.address_sets("", &IP, entries.iter());
        Table {
            id: self.id(ARP),
            sets: [self.timer_sets(), addresses, self.interface_sets()].concat(),
            chains: vec![renewing, self.renewals(nh(13, 5)), leaving],
        }
    }

    fn interface_sets(&self) -> Vec<Set> {
        let vips = self.interfaces.iter().map(|(vip, _)| octets(*vip));
        let pairs = self.interfaces.iter().map(|(vip, index)| concat(&[vip, index]));
        vec![
            Set::new("bound", IP.addr_type, vips),
            Set::new("interfaces", IP.addr_type.and(IFACE_INDEX), pairs),
        ]
    }

    fn inet_table(&self, entries: &[(IpAddr, FenceEntry)]) -> Table {
        let is_version = |ip: &Ip| META_NFPROTO.is(ip.family);
        let mut arriving = Chain::hooked("arriving", "filter", NF_INET_PRE_ROUTING, FIRST_PRIORITY);
        let mut leaving = Chain::hooked("leaving", "filter", NF_INET_POST_ROUTING, LAST_PRIORITY);
        let is_renewal = META_L4PROTO.is(RENEWAL_IP_PROTOCOL);
        arriving.rule(&[IIF.is(LO), is_renewal, th(0, 5).is(&self.token[..]), goto("renewals")]);
        let both = [&IP, &IP6];
        self.accept_held(&mut arriving, &both.map(|ip| (is_version(ip), ip.daddr, version(ip))));
        self.accept_held(&mut leaving, &both.map(|ip| (is_version(ip), ip.saddr, version(ip))));
        for (address, ports) in &self.open_ports {
            let ip = Ip::of(*address);
            let [to, from] = [ip.daddr, ip.saddr].map(|end| is_version(ip).and(end.is(*address)));
            for port in ports {
                let protocol = META_L4PROTO.is(protocol_of(*port));
                arriving.rule(&[to.clone(), protocol.clone(), TH_DPORT.is(port.port), accept()]);
                leaving.rule(&[from.clone(), protocol, TH_SPORT.is(port.port), accept()]);
            }
            leaving.rule(&[from, is_probe(ip), accept()]); // the holder's, on their way back
        }
        arriving.rule(&[discard()]);
        leaving.rule(&[discard()]);

        let entries = || entries.iter().filter(|(_, entry)| !entry.only_arp);
        let [ipv4, ipv6] = both.map(|ip| self.address_sets(version(ip), ip, entries()));
        let mut chains = vec![arriving, self.renewals(th(5, 5)), leaving];
        chains.extend(self.services_except.as_deref().map(close_host_ports));
        Table { id: self.id(INET), sets: [self.timer_sets(), ipv4, ipv6].concat(), chains }
    }

    /// Accepts the packets whose address needs no fence, or is held while its timer runs. Each kind
    /// of packets has a condition, a field with the VIP, and the ending of the names of its sets.
    fn accept_held(&self, chain: &mut Chain, kinds: &[(Statement, Field, &str)]) {
        // First, because this is the end for most packets.
        for (is_kind, address, version) in kinds {
            let guarded = format!("guarded{version}");
            chain.rule(&[is_kind.clone(), not_in_set(&[*address], &guarded), accept()]);
        }
        for &source in &self.sources {
            for (is_kind, address, version) in kinds {
                let is_held = in_set(&[*address], &set_name(&format!("held{version}"), source));
                let is_alive = in_set(&[META_PROTOCOL], &timer_set(source));
                chain.rule(&[is_kind.clone(), is_held, is_alive, accept()]);
            }
        }
    }

    /// The second half of the token chooses the timer and its timeout.
    fn renewals(&self, choice: Field) -> Chain {
        let mut chain = Chain::new("renewals");
        for &source in &self.sources {
            let alive = timer_set(source);
            for timeout in renewal_timeouts(self.max_holds[source as usize]) {
                chain.rule(&[
                    choice.is(&self.renewal_token(source, timeout)[5..]),
                    in_set(&[META_PROTOCOL], &alive),
                    update(&alive, &[META_PROTOCOL], timeout),
                ]);
            }
        }
        chain.rule(&[discard()]);
        chain
    }

    fn timer_sets(&self) -> Vec<Set> {
        let flags = libc::NFT_SET_TIMEOUT | libc::NFT_SET_EVAL;
        let empty = |source| Set::new(&timer_set(source), ETHER_TYPE, []);
        self.sources.iter().map(|source| Set { flags, size: Some(16), ..empty(*source) }).collect()
    }

    fn address_sets<'a>(
        &self,
        version: &str,
        ip: &Ip,
        entries: impl Iterator<Item = &'a (IpAddr, FenceEntry)> + Clone,
    ) -> Vec<Set> {
        let entries = entries.filter(|(address, _)| Ip::of(*address).family == ip.family);
        let set = |name: &str, source: Option<HoldSource>| {
            let members = entries.clone().filter(|(_, it)| source.is_none() || it.source == source);
            Set::new(name, ip.addr_type, members.map(|(address, _)| octets(*address)))
        };
        let held = format!("held{version}");
        let held = self.sources.iter().map(|source| set(&set_name(&held, *source), Some(*source)));
        [set(&format!("guarded{version}"), None)].into_iter().chain(held).collect()
    }
}

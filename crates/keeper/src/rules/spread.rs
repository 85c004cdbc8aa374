//! Rules with which all nodes serve the same ports of an address, each its own clients.
//!
//! **A packet takes at most one step between nodes**, whatever they know about slots and ports. Each
//! packet that is passed on gets a hop limit (TTL) that marks it, and no rule passes on a packet with
//! such a mark. Nor does routing: `forwarded` drops it. A machine without these rules may send it back,
//! but then it still has a mark.
//!
//! Connections don't depend on which node has the VIP, because they are redirected to the node's
//! node address even there. The rules name no interface that has to exist, so a saved rule set can be
//! loaded early in a boot. They stay when the keeper ends, because this node's connections go on.

use super::{SPREAD_SUFFIX, ServedVip, protocol_of, table_name};
use crate::kernel::nft::syntax::*;
use crate::kernel::nft::{Chain, Set, Table, TableId};
use crate::messages::SpreadOrders;
use kube_vip_common::ip_network::IpNet;
use kube_vip_spread::{HASH_SEED, SLOT_COUNT, Server, SlotTable, Slots, SpreadPort};
use libc::{NF_INET_FORWARD, NF_INET_LOCAL_IN, NF_INET_LOCAL_OUT, NF_INET_PRE_ROUTING};
use std::net::IpAddr;
use std::time::Duration;

/// Hop limits with which packets arrive at a server. All from here down to `LOWEST_MARK` are
/// marks: hosts begin with 64, 128 or 255, rarely with a few more.
pub(crate) const FOR_OWNER: u8 = 171;
const COPY: u8 = 170;
const LOWEST_MARK: u8 = 160;
/// The hop limit of a probe on its way back. A router would return it with `COPY`.
pub(crate) const RETURNED_PROBE: u8 = 199;
/// Identifier and sequence number of the ICMP echo requests that are probes.
pub(crate) const PROBE_MAGIC: [u8; 4] = *b"kvip";

/// A client gets a reset if it has sent the same data more often than this, which takes at least 3 s.
/// Evidently no node has its connection any more.
const MAX_UNANSWERED: i32 = 5;
const UNANSWERED_TIMEOUT: Duration = Duration::from_secs(30);

/// After fragments were joined, and before `redirect` and connection tracking.
const RAW_PRIORITY: i32 = -350;
/// After connection tracking, and before NAT.
const TRACKED_PRIORITY: i32 = -150;
/// Docker and kube-proxy translate between these two.
const NAT_PRIORITIES: [i32; 2] = [-101, -95];
const AFTER_NAT_PRIORITY: i32 = -80;
const BEFORE_FIREWALL_PRIORITY: i32 = -450;

pub fn table_id(address: IpAddr) -> TableId {
    TableId { family: Ip::of(address).family, name: table_name(address) + SPREAD_SUFFIX }
}

/// Returns the addresses that packets may be passed on to. DHCPv6 gives addresses without the prefix
/// of their network.
pub fn neighbours(own: IpNet) -> IpNet {
    IpNet::new(own.addr(), own.prefix_len().min(64)).unwrap_or(own)
}

/// Requires that the packet looks like a probe.
pub(super) fn is_probe(ip: &Ip) -> Statement {
    let is_ping = META_L4PROTO.is(ip.icmp).and(ICMP_TYPE.is(ip.echo_request));
    is_ping.and(ICMP_ID.is(&PROBE_MAGIC[..2])).and(ICMP_SEQUENCE.is(&PROBE_MAGIC[2..]))
}

/// Returns the table of an address, unless it has no `spread` or this node has no address there.
pub fn table(served: &ServedVip, orders: &SpreadOrders) -> Option<Table> {
    let (address, own) = (served.address, served.own.filter(|_| !served.spread.ports.is_empty())?);
    let slots = orders.state.table(address);
    let servers = slots.into_iter().flat_map(|slots| &slots.servers);
    // The daemon names the servers. It must not have packets sent anywhere else.
    let others = servers.filter(|it| it.node != orders.me && neighbours(own).contains(&it.address));
    let (shared, has_service) =
        (slots.map_or(0, SlotTable::shared_slots), orders.with_service.contains(&address));
    Some(build_table(served, own, others.collect(), shared, has_service))
}

/// `others` are the other servers, and `shared` the slots that several nodes receive.
pub fn build_table(
    served: &ServedVip,
    own: IpNet,
    others: Vec<&Server>,
    shared: Slots,
    has_service: bool,
) -> Table {
    let (address, ip) = (served.address, Ip::of(served.address));
    let rules = Rules { ip, address, own, others };
    let mut chains = vec![
        rules.arriving(&served.spread.ports),
        rules.client(shared),
        rules.shared(shared),
        rules.too_big(),
        rules.checked(),
        rules.forwarded(),
        rules.leaving(),
    ];
    // kube-proxy translates the ports of a Service.
    if !served.spread.is_service {
        chains.extend(rules.translations(has_service));
        chains.extend(address.is_ipv6().then(|| rules.replies()).into_iter().flatten());
    }
    let ports = served.spread.ports.iter().map(|port| concat(&[&protocol_of(*port), &port.port]));
    let names = served
        .interfaces
        .iter()
        .map(|name| name.bytes().chain(std::iter::repeat(0)).take(IIFNAME.len as usize).collect());
    let unanswered = Set::new("unanswered", ip.addr_type.and(INET_SERVICE).and(MARK), []);
    let sets = vec![
        Set::new("ports", INET_PROTO.and(INET_SERVICE), ports),
        Set::new("network", IFNAME, names),
        Set { flags: libc::NFT_SET_TIMEOUT | libc::NFT_SET_EVAL, ..unanswered },
    ];
    Table { id: table_id(address), sets, chains }
}

struct Rules<'a> {
    ip: &'static Ip,
    address: IpAddr,
    own: IpNet,
    others: Vec<&'a Server>,
}

impl Rules<'_> {
    /// Returns probes, and finds the packets for the next three chains.
    fn arriving(&self, ports: &[SpreadPort]) -> Chain {
        let (ip, network) = (self.ip, neighbours(self.own));
        let (first, last) = (network.network(), network.broadcast());
        let mut chain = Chain::hooked("arriving", "filter", NF_INET_PRE_ROUTING, RAW_PRIORITY);
        chain.rule(&[
            self.is_our_probe(),
            ip.ttl.is(FOR_OWNER),
            from_network(),
            ip.daddr.is_between(first, last),
            self.mark_copies(RETURNED_PROBE),
            dup_to(load(&[ip.daddr])),
        ]);
        chain.rule(&[self.is_our_probe(), discard()]);
        chain.rule(&[ip.daddr.is_not(self.address), accept()]);
        chain.rule(&[to_ports(), goto("client")]);
        // Type and code of "packet too big", and where it has the protocol and port of that packet.
        let ([kind, code], protocol, port): ([u8; 2], _, _) = match self.address {
            IpAddr::V4(_) => ([3, 4], th(17, 1), th(28, 2)),
            IpAddr::V6(_) => ([2, 0], th(14, 1), th(48, 2)),
        };
        for it in ports {
            let too_big = META_L4PROTO.is(ip.icmp).and(ICMP_TYPE.is(kind)).and(ICMP_CODE.is(code));
            chain.rule(&[
                too_big,
                protocol.is(protocol_of(*it)),
                port.is(it.port),
                goto("too_big"),
            ]);
        }
        chain
    }

    /// Begins a chain that passes packets on. Those that have been passed on already stay here.
    fn passing_chain(&self, name: &'static str) -> Chain {
        let mut chain = Chain::new(name);
        // The zone of `redirect` only applies on the holder.
        let use_main_zone = CT_ORIGINAL_ZONE.set(constant(0u16));
        chain.rule(&[use_main_zone, self.is_marked(FOR_OWNER), accept()]);
        chain.rule(&[from_elsewhere(), accept()]);
        chain
    }

    /// Passes a packet on to the owner of the client's slot.
    fn client(&self, shared: Slots) -> Chain {
        let mut chain = self.passing_chain("client");
        chain.rule(&[META_L4PROTO.is(TCP), self.in_slots(shared), goto("shared")]);
        for server in &self.others {
            let mark = self.mark_copies(FOR_OWNER);
            chain.rule(&[self.in_slots(server.owned), mark, send_to(server), discard()]);
        }
        chain
    }

    /// Does that too, and sends copies to the next and former owners. They also need the first packet:
    /// it ends what their connection tracking remembers of an earlier connection with the same ports.
    fn shared(&self, shared: Slots) -> Chain {
        let mut chain = Chain::new("shared");
        chain.rule(&[self.mark_copies(COPY)]);
        for server in &self.others {
            chain.rule(&[self.in_slots(server.copied()), send_to(server)]);
        }
        chain.rule(&[has_tcp_flag(SYN), self.mark_copies(FOR_OWNER)]);
        for server in &self.others {
            chain.rule(&[self.in_slots(server.owned & shared), send_to(server)]);
        }
        let own = self.others.iter().fold(shared, |own, server| own & !server.owned);
        chain.rule(&[has_tcp_flag(SYN), self.in_slots(own), accept()]);
        chain.rule(&[self.ip.ttl.set(constant(COPY))]);
        chain
    }

    /// Sends "packet too big" to all servers.
    fn too_big(&self) -> Chain {
        let mut chain = self.passing_chain("too_big");
        for server in &self.others {
            chain.rule(&[self.mark_copies(COPY), send_to(server)]);
        }
        chain
    }

    /// Drops copies of connections that this node doesn't have.
    fn checked(&self) -> Chain {
        let mut chain = Chain::hooked("checked", "filter", NF_INET_PRE_ROUTING, TRACKED_PRIORITY);
        let is_unknown_copy = || CT_STATE.has(NEW).and(self.is_marked(COPY));
        let segment = [self.ip.saddr, TH_SPORT, META_MARK];
        chain.rule(&[self.ip.daddr.is_not(self.address), accept()]);
        chain.rule(&[not_in_set(&[META_L4PROTO, TH_DPORT], "ports"), accept()]);
        chain.rule(&[CT_STATE.has(INVALID), discard()]);
        chain.rule(&[
            is_unknown_copy(),
            has_tcp_flag(PSH),
            // nft(8) can't read a set with a sequence number, so that becomes the packet's mark.
            META_MARK.set(load(&[TCP_SEQUENCE])),
            update_over_limit("unanswered", &segment, UNANSWERED_TIMEOUT, MAX_UNANSWERED),
            META_MARK.set(constant(0u32)),
            accept(),
        ]);
        chain.rule(&[is_unknown_copy(), discard()]);
        chain
    }

    /// Drops packets that nothing on this node has taken. It may have fewer ports than the holder.
    fn forwarded(&self) -> Chain {
        let mut chain = Chain::hooked("forwarded", "filter", NF_INET_FORWARD, TRACKED_PRIORITY);
        chain.rule(&[self.ip.daddr.is_not(self.address), accept()]);
        chain.rule(&[from_elsewhere(), accept()]);
        chain.rule(&[to_ports(), discard()]);
        chain.rule(&[self.is_marked(FOR_OWNER), discard()]);
        chain
    }

    fn leaving(&self) -> Chain {
        let mut chain = Chain::hooked("leaving", "filter", NF_INET_LOCAL_OUT, RAW_PRIORITY);
        chain.rule(&[self.is_our_probe(), notrack()]);
        chain
    }

    /// Redirects connections to this node's address. NAT only looks at their first packet, which
    /// has that address already when it reaches the rules that publish ports there.
    ///
    /// If this node's service works, it also serves its own programs, and clients on other interfaces.
    /// Otherwise their packets go to the holder.
    fn translations(&self, has_service: bool) -> Vec<Chain> {
        let Self { ip, address, own, .. } = *self;
        let from = if has_service { Statement::default() } else { from_network() };
        let hooks =
            [("own", "served", NF_INET_PRE_ROUTING), ("own_out", "served_out", NF_INET_LOCAL_OUT)];
        let to_chains = |(first, second, hook)| {
            let mut first = Chain::hooked(first, "nat", hook, NAT_PRIORITIES[0]);
            let mut second = Chain::hooked(second, "nat", hook, NAT_PRIORITIES[1]);
            if has_service || hook == NF_INET_PRE_ROUTING {
                let to_own = ip.daddr.set(constant(own.addr()));
                first.rule(&[ip.daddr.is(address), to_ports(), from.clone(), to_own]);
                second.rule(&[
                    ip.ct_original_daddr.is(address),
                    to_ports(),
                    from.clone(),
                    // With IPv6, the kernel's own checksum is wrong until the address is back.
                    ip.daddr.set(constant(address)),
                    dnat_to(ip, constant(own.addr())),
                ]);
            }
            [first, second]
        };
        hooks.into_iter().flat_map(to_chains).collect()
    }

    /// With IPv6, programs on the holder have the VIP as their source (RFC 6724, rule 1). After a
    /// move, the replies would go to the next holder.
    fn replies(&self) -> [Chain; 2] {
        let Self { ip, address, own, .. } = *self;
        let is_reply = (CT_DIRECTION.is(REPLY))
            .and(ip.ct_original_saddr.is(address))
            .and(ip.ct_original_daddr.is(address))
            .and(in_set(&[META_L4PROTO, TH_SPORT], "ports"));
        let mut out = Chain::hooked("replying", "route", NF_INET_LOCAL_OUT, AFTER_NAT_PRIORITY);
        out.rule(&[ip.daddr.is(address), is_reply.clone(), ip.daddr.set(constant(own.addr()))]);
        let mut back =
            Chain::hooked("replied", "filter", NF_INET_LOCAL_IN, BEFORE_FIREWALL_PRIORITY);
        back.rule(&[is_reply, ip.daddr.set(constant(address))]);
        [out, back]
    }

    fn is_our_probe(&self) -> Statement {
        self.ip.saddr.is(self.address).and(is_probe(self.ip))
    }

    /// Requires that the hop limit is a mark, and at most this one.
    fn is_marked(&self, max: u8) -> Statement {
        self.ip.ttl.is_between(LOWEST_MARK, max)
    }

    /// Makes the next copies arrive with this hop limit.
    fn mark_copies(&self, mark: u8) -> Statement {
        self.ip.ttl.set(constant(mark + 1))
    }

    fn in_slots(&self, slots: Slots) -> Statement {
        let numbers = (0..SLOT_COUNT).filter(|slot| slots >> slot & 1 == 1);
        jhash_is_one_of(self.ip.saddr, SLOT_COUNT, HASH_SEED, numbers.collect())
    }
}

fn send_to(server: &Server) -> Statement {
    dup_to(constant(server.address))
}

fn to_ports() -> Statement {
    in_set(&[META_L4PROTO, TH_DPORT], "ports")
}

fn from_network() -> Statement {
    in_set(&[IIFNAME], "network")
}

fn from_elsewhere() -> Statement {
    not_in_set(&[IIFNAME], "network")
}

fn has_tcp_flag(flag: u8) -> Statement {
    META_L4PROTO.is(TCP).and(TCP_FLAGS.has(flag))
}

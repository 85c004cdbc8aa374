//! Frames to and from other hosts, and the exit notice.

use super::Keeper;
use crate::decisions::KeeperInput;
use crate::frames::{self, DefenceMark, FrameKind, MacAddress};
use crate::messages::Rival;
use kube_vip_common::exit_notice::ExitSecret;
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::packet::{FrameListener, FrameSender};
use kube_vip_sys::{host, tcp};
use socket2::Type;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

/// Minimum time between reading frames of other hosts. Any machine on the network can send as many as
/// it likes, and the keeper has a higher priority than all other programs.
const FRAME_READ_INTERVAL: Duration = Duration::from_millis(100);
/// More than fit into a socket, so that no old frame is left there.
const MAX_FRAMES_PER_READ: usize = 1024;
/// If the keeper wakes up this late, it was frozen, and claims may be from an earlier holder.
const MAX_CLAIM_AGE: Duration = Duration::from_millis(500);
/// A Kubernetes cluster may have hundreds of nodes, whose links all return at once.
const MAX_PEERS_ASKED: usize = 16;

pub(super) struct FrameSockets {
    pub sender: FrameSender,
    /// For claims to IPv4 and IPv6 addresses.
    pub listeners: [FrameListener; 2],
    /// They aren't read before this time.
    pub paused_until: Option<Instant>,
}

impl FrameSockets {
    pub(crate) fn open() -> io::Result<Self> {
        let listeners =
            [FrameListener::open_for_claims(false)?, FrameListener::open_for_claims(true)?];
        Ok(Self { sender: FrameSender::open()?, listeners, paused_until: None })
    }

    /// Replaces the addresses whose claims arrive.
    pub(crate) fn listen_for(&self, addresses: impl Iterator<Item = IpAddr>) {
        let (ipv4, ipv6): (Vec<_>, Vec<_>) = addresses.partition(IpAddr::is_ipv4);
        for (listener, addresses) in self.listeners.iter().zip([ipv4, ipv6]) {
            // After an error, claims go unnoticed until the next change. Nothing depends on them.
            let _ = listener.listen_for(&addresses);
        }
    }
}

pub(super) struct ExitSender {
    socket: UdpSocket,
    secret: ExitSecret,
}

impl ExitSender {
    pub(crate) fn open(from: IpAddr, secret: &ExitSecret) -> io::Result<Self> {
        // At boot, an IPv6 address may not be usable yet.
        let socket = tcp::bind_socket(Type::DGRAM, (from, 0).into(), true)?;
        Ok(Self { socket: socket.into(), secret: secret.clone() })
    }
}

impl Keeper {
    /// Errors are ignored: the notice is repeated, and without it the peers wait for the lease.
    pub(super) fn send_exit_notice(&self) {
        let Some((sender, peers)) = self.exit_sender.as_ref().zip(self.config.peers.as_ref())
        else {
            return;
        };
        for peer in &peers.addresses {
            let _ = sender.socket.send_to(&sender.secret.notice(), peer);
        }
    }

    /// Sends a frame about a VIP. A router that ignores announcements still learns from
    /// a question for its node address.
    pub(super) fn send_row_frame(&mut self, row: usize, kind: FrameKind) {
        let (index, address) =
            (self.rows[row].ownership.interface_index, self.rows[row].place.address);
        self.send_frame(index, kind, address);
        if kind == FrameKind::Announce
            && let Some(router) = self.host.route.router(index, address)
        {
            self.send_frame(index, FrameKind::Ask(router), address);
        }
    }

    /// Sends a frame about this node's address, on the interface that has it.
    pub(super) fn send_node_address_frame(&self, kind: FrameKind) {
        let Some(address) = self.node_address() else { return };
        if let Some(link) = self.host.known.link_with(address) {
            self.send_frame(link.index, kind, address);
        }
    }

    /// Asks for the MAC addresses of the peers, from the interface with the node address. That corrects
    /// the entries on both sides, for which a lease is too short otherwise:
    ///
    /// - The kernel forgets its neighbours with the link, and only asks again once a second.
    /// - Wi-Fi answers ARP for the cable's address too, so the peers may send to a link that has gone.
    pub(super) fn refresh_peer_entries(&self) {
        let Some(peers) = &self.config.peers else { return };
        for peer in peers.addresses.iter().take(MAX_PEERS_ASKED) {
            self.send_node_address_frame(FrameKind::Ask(peer.ip()));
        }
    }

    fn send_frame(&self, index: u32, kind: FrameKind, address: IpAddr) {
        let Some(link) = self.host.known.links.get(&index) else { return };
        let Some((frames, mac)) = self.frames.as_ref().zip(link.mac) else { return };
        let is_router = || address.is_ipv6() && host::forwards_ipv6(&link.name);
        let kind = match kind {
            FrameKind::Announce if is_router() => FrameKind::AnnounceRouter,
            FrameKind::Defend if is_router() => FrameKind::DefendRouter,
            kind => kind,
        };
        // A frame that can't be sent is like one that gets lost. The schedule contains repetitions.
        let _ = frames::build_frame(kind, mac, address)
            .map(|it| frames.sender.send(index, it.as_bytes()));
    }

    /// Reads the frames that have arrived, if there are any. The loop wanted to wake up at `due`.
    pub(super) fn read_frames(&mut self, are_there: bool, due: Instant) {
        let (Some(frames), now) = (&mut self.frames, clock::now()) else { return };
        let has_paused = frames.paused_until.take_if(|until| now >= *until).is_some();
        if !are_there && !has_paused {
            return;
        }
        let claims = frames.listeners.each_ref().map(receive_claims).concat();
        if are_there || !claims.is_empty() {
            frames.paused_until = Some(now + FRAME_READ_INTERVAL);
        }
        if now - due < MAX_CLAIM_AGE {
            for claim in claims {
                self.on_claim(claim);
            }
        }
    }

    /// On another network, another machine may use the same address. And a second interface of this
    /// host may answer for it.
    fn on_claim(&mut self, Claim { index, address, mac, mark }: Claim) {
        let host = &self.host.known;
        if let Some(row) = self.find_row(address) {
            if self.rows[row].ownership.interface_index == index && !host.has_mac(mac) {
                self.rows[row].tell(KeeperInput::Claim(mac));

                // A repeater may send this host's own defence back, from another MAC address.
                let own_mark =
                    host.links.get(&index).and_then(|link| link.mac).map(DefenceMark::of);
                if let (Some(theirs), Some(own)) = (mark, own_mark)
                    && theirs != own
                {
                    self.rows[row]
                        .tell(KeeperInput::Rival(Rival { mac, goes_first: theirs < own }));
                }
            }
        } else if Some(address) == self.node_address()
            && host.link_with(address).is_some_and(|link| link.index == index)
            && !host.has_mac(mac)
        {
            self.lifecycle.handle_input(KeeperInput::Claim(mac), clock::now());
        }
    }
}

/// A frame in which a host says that it has an address.
#[derive(Clone, Copy)]
struct Claim {
    /// The interface at which it has arrived.
    index: u32,
    address: IpAddr,
    mac: MacAddress,
    mark: Option<DefenceMark>,
}

/// Returns the claims in the waiting frames.
fn receive_claims(listener: &FrameListener) -> Vec<Claim> {
    let (mut found, mut buffer) = (Vec::new(), [0; frames::MAX_FRAME_LEN]);
    for _ in 0..MAX_FRAMES_PER_READ {
        match listener.receive(&mut buffer) {
            Ok((len, index)) => {
                let frame = &buffer[..len];
                if let Some((address, mac)) = frames::parse_claim(frame) {
                    found.push(Claim { index, address, mac, mark: DefenceMark::parse(frame) });
                }
            }
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
            Err(_) => {} // ENETDOWN once; there is a link event too
        }
    }
    found
}

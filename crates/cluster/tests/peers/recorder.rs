//! A node that only listens and replies.

use kube_vip_cluster::peers::frame::{self, FrameBody, PREAMBLE};
use kube_vip_cluster::peers::{
    MemberAddress, PeerEvent, PeerHandler, PeerHello, PeerMessage, PeerNetworkSettings,
};
use kube_vip_cluster::requests::{PeerRequest, PeerResponse};
use kube_vip_holds::{Ack, CandidateMessage, Instant, NodeId, RunId, SessionId};
use kube_vip_sys::runtime::LocalFuture;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Passes on a description of everything that it receives, and checks the order of events.
pub struct Recorder<T> {
    has_no_log: bool,
    connected: RefCell<BTreeSet<NodeId>>,
    record: T,
}

impl<T: Fn(String)> Recorder<T> {
    pub fn new(has_no_log: bool, record: T) -> Self {
        Self { has_no_log, connected: RefCell::default(), record }
    }
}

impl<T: Fn(String)> PeerHandler for Recorder<T> {
    fn on_event(&self, peer: &NodeId, event: PeerEvent) {
        let mut connected = self.connected.borrow_mut();
        assert_eq!(connected.contains(peer), event != PeerEvent::Connected, "{peer}: {event:?}");
        (self.record)(match event {
            PeerEvent::Connected => {
                connected.insert(peer.clone());
                format!("{peer} connected")
            }
            PeerEvent::Disconnected => {
                connected.remove(peer);
                format!("{peer} disconnected")
            }
            PeerEvent::Message(
                PeerMessage::Candidate(CandidateMessage::Return { session, .. }),
                _,
            ) => {
                format!("{peer} note {}", session.0)
            }
            PeerEvent::Message(PeerMessage::Ack(ack), route) => {
                format!("{peer} ack {} by {route:?}", ack.session.0)
            }
            PeerEvent::Message(..) => format!("{peer} other"),
        });
    }

    fn on_exit(&self, run: RunId) {
        (self.record)(format!("exit of {run:?}"));
    }

    fn has_no_log(&self) -> bool {
        self.has_no_log
    }

    /// Doesn't reply to a request for a report.
    fn answer_request(&self, from: &NodeId, request: PeerRequest) -> LocalFuture<PeerResponse> {
        (self.record)(format!("{from} asks"));
        match request {
            PeerRequest::GetReport => Box::pin(std::future::pending()),
            _ => Box::pin(async { PeerResponse::Done }),
        }
    }
}

pub fn id(name: &str) -> NodeId {
    NodeId::new(name).expect("a name")
}

/// A message that needs the connection.
pub fn note(number: u64) -> PeerMessage {
    let (address, session) = ([10, 0, 0, 100].into(), SessionId(number));
    PeerMessage::Candidate(CandidateMessage::Return { vip: address, session })
}

/// A message that may be a datagram.
pub fn ack(number: u64) -> PeerMessage {
    let (session, sent_at, lease) = (SessionId(number), Instant::default(), Duration::ZERO);
    PeerMessage::Ack(Ack { session, sent_at, lease })
}

/// Returns a frame of a node without a secret.
pub fn plain_frame(body: FrameBody) -> Vec<u8> {
    frame::make_frame(&body.encode().expect("it has no path"))
}

/// Returns what such a node sends first when it connects.
pub fn greeting(from: &PeerNetworkSettings, to: &str) -> Vec<u8> {
    let hello = plain_frame(FrameBody::Hello(PeerHello::new(from, &id(to), false)));
    [&PREAMBLE[..], &[0; 32], &hello].concat()
}

pub fn spec(me: &str, members: &[(&str, IpAddr)], lease: Duration) -> PeerNetworkSettings {
    let members = members
        .iter()
        .map(|(name, ip)| MemberAddress { id: id(name), address: SocketAddr::new(*ip, 10000) });
    PeerNetworkSettings {
        me: id(me),
        members: members.collect(),
        run: RunId([666, 0]),
        lease,
        are_members_listed: true,
        secrets: Vec::new(),
    }
}

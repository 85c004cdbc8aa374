//! A node that only listens and replies.

use kube_vip_cluster::consensus::{ClusterCommand, ConsensusRequest, ConsensusResponse};
use kube_vip_cluster::peers::{MemberAddress, PeerHandler, PeerNetworkSettings};
use kube_vip_holds::{HoldMessage, NodeId, QuietReply, ReleaseProof, SenderInfo};
use kube_vip_sys::clock::Instant;
use kube_vip_sys::runtime::LocalFuture;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Passes on a description of everything that it receives.
pub struct Recorder<T> {
    pub sender: SenderInfo,
    pub on_event: T,
}

impl<T: Fn(String)> PeerHandler for Recorder<T> {
    fn sender_info(&self) -> SenderInfo {
        self.sender.clone()
    }

    fn on_frame(&self, from: &NodeId, sender: SenderInfo, message: Option<HoldMessage>) {
        (self.on_event)(match message {
            None => format!("{from} run {}", sender.run),
            Some(HoldMessage::QuietQuestion(at)) => format!("{from} question {}", at.as_nanos()),
            Some(HoldMessage::QuietReply(answer)) => {
                format!("{from} answer {}", answer.asked_at.as_nanos())
            }
            Some(_) => format!("{from} other"),
        });
    }

    /// Doesn't reply to a cordon request.
    fn answer_request(
        &self,
        from: &NodeId,
        request: ConsensusRequest,
    ) -> LocalFuture<ConsensusResponse> {
        (self.on_event)(format!("{from} asks"));
        match request {
            ConsensusRequest::Write(ClusterCommand::SetCordon { .. }) => {
                Box::pin(std::future::pending())
            }
            _ => Box::pin(async { ConsensusResponse::DifferentMembers }),
        }
    }

    fn on_release_proof(&self, release: &ReleaseProof) {
        (self.on_event)(format!("release {}", release.hold.number));
    }
}

pub fn id(name: &str) -> NodeId {
    NodeId::new(name).expect("a name")
}

pub fn question(number: u64) -> HoldMessage {
    HoldMessage::QuietQuestion(Instant::from_nanos(number))
}

pub fn answer(number: u64) -> HoldMessage {
    HoldMessage::QuietReply(QuietReply {
        asked_at: Instant::from_nanos(number),
        is_blank: false,
        founders_fingerprint: 0,
        blank_runs_fingerprint: 0,
    })
}

pub fn spec(me: &str, members: &[(&str, IpAddr)], lease: Duration) -> PeerNetworkSettings {
    let members = members
        .iter()
        .map(|(name, ip)| MemberAddress { id: id(name), address: SocketAddr::new(*ip, 10000) });
    PeerNetworkSettings {
        me: id(me),
        members: members.collect(),
        heartbeat: lease / 5,
        lease,
        are_members_listed: true,
        is_timing_agreed: false,
        secrets: Vec::new(),
    }
}

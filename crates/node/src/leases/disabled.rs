//! Replaces the Leases in the plain program, whose configuration can't ask for Kubernetes.

use crate::context::Context;
use crate::error::{HandoverError, NodeError};
use kube_vip_config::Config;
use kube_vip_holds::{HoldInput, NodeId, RunId};
use kube_vip_keeper::HoldSource;
use kube_vip_status::LeaseStatus;
use std::net::IpAddr;

pub(crate) struct Leases;

impl Leases {
    pub(crate) fn new(_: &Config, _: RunId) -> Self {
        Self
    }

    pub(crate) fn start(&self, _: &Context, _: &Config) -> Result<(), NodeError> {
        Ok(())
    }

    pub(crate) fn could_break_ties(&self, _: &Context) -> bool {
        false
    }

    pub(crate) fn handle(&self, _: HoldSource, _: HoldInput) {}

    pub(crate) fn first_holder(&self) -> Option<NodeId> {
        None
    }

    pub(crate) fn status(&self, _: HoldSource) -> Option<LeaseStatus> {
        None
    }

    pub(crate) async fn hand_over(
        &self,
        _: &Context,
        address: IpAddr,
    ) -> Result<NodeId, HandoverError> {
        Err(HandoverError::NoHolder(address))
    }

    pub(crate) async fn wait_for_release(&self, _: &Context) {}
}

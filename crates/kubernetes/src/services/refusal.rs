//! Why a Service doesn't get a VIP. Its owner reads these texts in an event.

use super::IpFamily;
use std::net::IpAddr;

/// Why a Service doesn't get the VIPs that it should have. Other Services are named by their key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The Service requests this text, which can't be parsed.
    #[error("{0} is not an IP address")]
    NotAnAddress(String),
    /// The Service requests `0.0.0.0` or `::`, which means DHCP to the Go program.
    #[error(
        "{0} requests an address by DHCP, which kube-vip doesn't support: remove it, and the Service gets an \
         address from `services`"
    )]
    Dhcp(IpAddr),
    /// The requested address is used for something other than Services.
    #[error("{0} belongs to a machine, to the control plane or to the whole network")]
    Reserved(IpAddr),
    /// An ignored Service, or one with another `loadBalancerClass`, has the requested address.
    #[error("{0} is taken: a Service of another load balancer has it")]
    OtherClass(IpAddr),
    /// No configured range contains the requested address.
    #[error("{0} is outside of `services` in kube-vip's configuration")]
    OutsideRanges(IpAddr),
    /// The requested address and the requested pool contradict each other.
    #[error("the Service requests {0}, and a pool that doesn't contain it")]
    OutsidePool(IpAddr),
    /// The requested address and the Service's `ipFamilies` contradict each other.
    #[error("the Service requests {}, but {} is not in its `ipFamilies`", .0, IpFamily::of(*.0))]
    OtherFamily(IpAddr),
    /// The Service requests more than one address of this family from kube-vip's own pools.
    #[error("a Service only gets one {0} address from the ranges in `services`: request only one")]
    SeveralOfFamily(IpFamily),
    /// The Service requests too many addresses outside of those pools.
    #[error("a Service can request at most {max} addresses", max = super::allocation::MAX_REQUESTED_VIPS)]
    TooManyRequests,
    /// No configured pool has the requested name.
    #[error("there is no pool {0}: add `{0}=RANGE` to `services` in kube-vip's configuration")]
    UnknownPool(String),
    /// The nodes have reached this limit of VIPs.
    #[error(
        "the nodes can't hold more than {0} addresses: delete a Service, let several share an address, or add a \
         node (up to {max} addresses, and not with `election: lease`)",
        max = super::MAX_SERVICE_VIPS
    )]
    TooMany(usize),
    /// The Service can use no range of this family.
    #[error("`services` in kube-vip's configuration has no {0} addresses: add some")]
    NoRange(IpFamily),
    /// All ranges are reserved for requests, and the Service makes none.
    #[error(
        "`services` in kube-vip's configuration is `requested`. Request an address with the annotation \
         `kube-vip.io/loadbalancerIPs` or a pool with `kube-vip.io/address-pool`, or write a range into `services`"
    )]
    NotRequested,
    /// All addresses of this family are in use.
    #[error(
        "no {0} address is free: extend `services` in kube-vip's configuration, or delete a Service"
    )]
    NoneFree(IpFamily),
    /// The named Service has the VIP, and nobody has allowed sharing it.
    #[error(
        "{0} is taken: {1} in another namespace has it. To share it, give both Services the annotation \
         `kube-vip.io/allow-shared-ip` with the same value"
    )]
    OtherNamespace(IpAddr, String),
    /// The named Service uses one of the ports at the VIP. The last field is like `80/TCP`.
    #[error("{0} is taken: {1} uses port {2} there")]
    SamePort(IpAddr, String, String),
    /// The VIP would have to follow the Pods of the named Service, too.
    #[error("{0} is taken: {1} has other Pods, and both have externalTrafficPolicy: Local")]
    OtherPods(IpAddr, String),
}

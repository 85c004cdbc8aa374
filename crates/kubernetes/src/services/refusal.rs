//! Why a Service doesn't get an address. Its owner reads these texts in an event.

use std::net::IpAddr;

/// Why a Service doesn't get the addresses that it should have. Other Services are named by their key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("{0} is not an IP address")]
    NotAnAddress(String),
    #[error(
        "{0} requests an address by DHCP, which kube-vip doesn't support: remove it, and the Service gets an \
         address from `services`"
    )]
    Dhcp(IpAddr),
    #[error("{0} belongs to a machine, to the control plane or to the whole network")]
    Reserved(IpAddr),
    #[error("{0} is taken: a Service of another load balancer has it")]
    OtherClass(IpAddr),
    #[error("{0} is outside of `services` in kube-vip's configuration")]
    OutsideRanges(IpAddr),
    #[error("it requests {0}, and a pool that doesn't contain it")]
    OutsidePool(IpAddr),
    #[error("it requests {}, but {} is not in its `ipFamilies`", .0, family_name(.0.is_ipv6()))]
    OtherFamily(IpAddr),
    #[error("there is no pool {0}: add `{0}=RANGE` to `services` in kube-vip's configuration")]
    UnknownPool(String),
    #[error(
        "the nodes can't hold more than {0} addresses: delete a Service, let several share an address, or add a \
         node (up to {max} addresses, and not with `election: lease`)",
        max = super::MAX_SERVICE_ADDRESSES
    )]
    TooMany(usize),
    #[error("`services` in kube-vip's configuration has no {} addresses: add some", family_name(*is_ipv6))]
    NoRange { is_ipv6: bool },
    #[error(
        "`services` in kube-vip's configuration is `requested`. Request an address with the annotation \
         `kube-vip.io/loadbalancerIPs` or a pool with `kube-vip.io/address-pool`, or write a range into `services`"
    )]
    NotRequested,
    #[error(
        "no {} address is free: extend `services` in kube-vip's configuration, or delete a Service",
        family_name(*is_ipv6)
    )]
    NoneFree { is_ipv6: bool },
    #[error(
        "{0} is taken: {1} in another namespace has it. To share it, give both Services the annotation \
         `kube-vip.io/allow-shared-ip` with the same value"
    )]
    OtherNamespace(IpAddr, String),
    /// With the port and its protocol.
    #[error("{0} is taken: {1} uses port {2} there")]
    SamePort(IpAddr, String, String),
    #[error("{0} is taken: {1} has other Pods, and both have externalTrafficPolicy: Local")]
    OtherPods(IpAddr, String),
}

fn family_name(is_ipv6: bool) -> &'static str {
    if is_ipv6 { "IPv6" } else { "IPv4" }
}

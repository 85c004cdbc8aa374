//! Looks up host names with the system's resolver.

use dns_lookup::{AddrInfoHints, getaddrinfo};
use std::ffi::c_int;
use std::io;
use std::net::IpAddr;

/// Returns the IPv4 addresses of a host, or its IPv6 addresses if it has none. Blocks.
///
/// The families are never mixed, so that a server with both kinds of addresses isn't listed twice,
/// and needn't listen on IPv6.
///
/// # Errors
/// The reason why there are no addresses.
pub fn look_up_host(name: &str) -> io::Result<Vec<IpAddr>> {
    look_up_addresses(name, libc::AF_INET)
        .or_else(|ipv4_error| look_up_addresses(name, libc::AF_INET6).map_err(|_| ipv4_error))
}

/// Calls getaddrinfo(3). `family` limits the kind of addresses.
fn look_up_addresses(name: &str, family: c_int) -> io::Result<Vec<IpAddr>> {
    // Without a socket type, each address would be returned several times.
    let hints =
        AddrInfoHints { address: family, socktype: libc::SOCK_STREAM, ..Default::default() };
    let entries = getaddrinfo(Some(name), None, Some(hints))?;
    entries.map(|entry| Ok(entry?.sockaddr.ip())).collect()
}

//! Looks up host names with the system's resolver.

use std::ffi::{CStr, CString, c_int};
use std::io;
use std::net::IpAddr;

/// Returns the addresses of a host. Those that are more likely to be reachable come first. Blocks.
///
/// Some name servers never answer questions for IPv6 addresses, or refuse them. Then musl's
/// resolver finds nothing at all, so this asks for each kind of address separately.
///
/// # Errors
/// The reason why there are no addresses.
pub fn look_up_host(name: &str) -> io::Result<Vec<IpAddr>> {
    let name = CString::new(name)?;
    look_up_addresses(&name, libc::AF_UNSPEC).or_else(|e| {
        look_up_addresses(&name, libc::AF_INET)
            .or_else(|_| look_up_addresses(&name, libc::AF_INET6))
            .map_err(|_| e)
    })
}

/// Calls getaddrinfo(3). `family` limits the kind of addresses.
fn look_up_addresses(name: &CStr, family: c_int) -> io::Result<Vec<IpAddr>> {
    // SAFETY: the fields are numbers and pointers, for which zero is valid.
    let mut hints: libc::addrinfo = unsafe { std::mem::zeroed() };
    // Without a socket type, each address would be returned several times.
    (hints.ai_family, hints.ai_socktype) = (family, libc::SOCK_STREAM);
    let mut list = std::ptr::null_mut();
    // SAFETY: `name` ends with a zero byte, and all pointers are valid during the call.
    match unsafe { libc::getaddrinfo(name.as_ptr(), std::ptr::null(), &hints, &mut list) } {
        0 => {}
        libc::EAI_SYSTEM => return Err(io::Error::last_os_error()),
        code => {
            // SAFETY: this returns a constant text for every number.
            let text = unsafe { CStr::from_ptr(libc::gai_strerror(code)) };
            return Err(io::Error::other(text.to_string_lossy()));
        }
    }
    let (mut found, mut next) = (Vec::new(), list.cast_const());
    // SAFETY: `next` is null or an entry of the list, which is freed only after the loop.
    while let Some(entry) = unsafe { next.as_ref() } {
        // SAFETY: the address has the type that belongs to its family.
        found.push(unsafe {
            if entry.ai_family == libc::AF_INET {
                let address = &*entry.ai_addr.cast::<libc::sockaddr_in>();
                IpAddr::from(address.sin_addr.s_addr.to_ne_bytes())
            } else {
                IpAddr::from((*entry.ai_addr.cast::<libc::sockaddr_in6>()).sin6_addr.s6_addr)
            }
        });
        next = entry.ai_next;
    }
    // SAFETY: getaddrinfo has returned this list, and nothing refers to it any more.
    unsafe { libc::freeaddrinfo(list) };
    Ok(found)
}

//! Each node may have its own address in `statusPage`. `join` keeps that of this machine, because a
//! page at the address of another one would get no requests.

use crate::cli::Failure;
use crate::cli::args::DEFAULT_CONFIG_PATH;
use kube_vip_config::{self as config, Config};
use kube_vip_preflight as preflight;
use kube_vip_sys::host;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

/// Returns the fetched `text`, with an address in `statusPage` that fits this machine. `old` is the
/// configuration that this machine has so far.
pub(super) fn keep_own_page(text: String, old: Option<&Config>) -> Result<String, Failure> {
    let new = read_config(&text)?;
    let Some(fetched) = new.status_page else { return Ok(text) };
    if fits_here(fetched.ip(), &new) {
        return Ok(text);
    }

    let old_page = old.and_then(|old| old.status_page);
    let own_address = choose_address(fetched.ip(), old_page.map(|page| page.ip()), &new);
    if own_address == fetched.ip() {
        return Ok(text);
    }

    // The same words may stand in a comment, or for a backend. Only the parser can tell.
    let wanted = SocketAddr::new(own_address, fetched.port());
    let changes_only_page = |edited: &String| {
        read_config(edited)
            .is_ok_and(|edited| edited.status_page == Some(wanted) && edited.digest == new.digest)
    };
    list_replacements(&text, fetched, wanted).find(changes_only_page).ok_or_else(|| {
        format!(
            "its `statusPage` only fits that machine, and can't be changed to {wanted}. Write it as \"{fetched}\" there, or edit this machine's file"
        )
        .into()
    })
}

fn read_config(text: &str) -> Result<Config, Failure> {
    let path = Path::new(DEFAULT_CONFIG_PATH);
    let checked = config::check_text(path, text, &preflight::environment())?;
    Ok(preflight::resolve_here(&checked)?.config)
}

fn fits_here(address: IpAddr, config: &Config) -> bool {
    address.is_unspecified()
        || address.is_loopback()
        || config.vips.iter().any(|vip| vip.address == address)
        || host::list_addresses().contains(&address)
}

/// Returns the address for this machine's page, in place of the `fetched` one.
fn choose_address(fetched: IpAddr, old: Option<IpAddr>, config: &Config) -> IpAddr {
    let node_address = config.local.address.ip();
    let is_of_peer =
        |address: IpAddr| config.remotes.iter().any(|node| node.address.ip() == address);

    match old {
        Some(old) if old.is_unspecified() || is_of_peer(old) => node_address,
        Some(old) => old,
        None if is_of_peer(fetched) => node_address,
        // That may be a private network, so the node address would show the page to more people.
        None => fetched,
    }
}

/// Returns a copy of the text for each word that means `old`, with `new` in that place.
fn list_replacements(text: &str, old: SocketAddr, new: SocketAddr) -> impl Iterator<Item = String> {
    let is_separator = |c: char| c.is_whitespace() || "\"',{}".contains(c);

    let mut start = 0;
    text.split_inclusive(is_separator).filter_map(move |piece| {
        let (before, rest) = text.split_at(start);
        start += piece.len();

        let word = piece.trim_end_matches(is_separator);
        if word.parse() != Ok(old) {
            return None;
        }

        // YAML would take the brackets of an IPv6 address for a list.
        let quote = if new.is_ipv6() && !before.ends_with(['"', '\'']) { "\"" } else { "" };
        Some(format!("{before}{quote}{new}{quote}{}", &rest[word.len()..]))
    })
}

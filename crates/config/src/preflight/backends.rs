//! Looks up the host names of backends.

use crate::Config;
use kube_vip_sys::name_lookup::look_up_host;
use std::thread;

/// Returns a warning for each host name of a backend that this machine can't look up now.
pub fn find_unknown_backends(config: &Config) -> Vec<String> {
    // All at once, because a name server that doesn't answer delays each one by many seconds.
    let mut lookups = Vec::new();
    for backend in config.balancers.iter().flat_map(|balancer| &balancer.backends) {
        if let Some(host) = backend.target.host()
            && lookups.iter().all(|(known, _)| *known != host)
        {
            let name = host.to_owned();
            lookups.push((host, thread::Builder::new().spawn(move || look_up_host(&name).err())));
        }
    }
    let explain = |(host, lookup): (&str, Result<thread::JoinHandle<_>, _>)| {
        let e: std::io::Error = lookup.map_or_else(Some, |thread| thread.join().ok()?)?;
        Some(format!(
            "can't look up the backend {host}: {e}. Write its address, or a name from DNS or /etc/hosts; mDNS (.local) isn't used"
        ))
    };
    lookups.into_iter().filter_map(explain).collect()
}

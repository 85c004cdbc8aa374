//! Looks up the host names of backends at regular intervals. Lookups run on other threads,
//! because the system's resolver blocks.

use super::task_spawner::{TaskSpawner, with_jitter};
use kube_vip_common::text::join_all;
use kube_vip_sys::name_lookup;
use kube_vip_sys::reactor::sleep;
use kube_vip_sys::runtime;
use smol::Task;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Time between two lookups of a name.
pub(crate) const RESOLVE_INTERVAL: Duration = Duration::from_secs(10);
/// Time until the next attempt after a failed lookup.
const RESOLVE_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of addresses used per name.
const MAX_ADDRESSES_PER_NAME: usize = 64;

/// Called with a host name and its addresses when they change. They are sorted, without duplicates
/// and never empty. Also called when lookups begin to fail.
pub type ResolveCallback = Rc<dyn Fn(&str, io::Result<Vec<IpAddr>>)>;
/// Looks up a host name. May block.
pub type LookupFn = Arc<dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync>;

/// Keeps the addresses of host names up to date.
pub struct Resolver {
    lookup: NameLookup,
    names: RefCell<BTreeMap<String, Option<Task<()>>>>,
}

#[derive(Clone)]
struct NameLookup {
    spawner: TaskSpawner,
    interval: Duration,
    look_up: LookupFn,
    on_change: ResolveCallback,
}

impl Resolver {
    /// Creates a resolver without names. Only tests use another `look_up` than
    /// `look_up_with_system`.
    pub fn new(
        spawner: TaskSpawner,
        interval: Duration,
        look_up: LookupFn,
        on_change: ResolveCallback,
    ) -> Self {
        Self {
            lookup: NameLookup { spawner, interval, look_up, on_change },
            names: RefCell::default(),
        }
    }

    /// Replaces the set of names. New ones are looked up immediately.
    pub(crate) fn set_names(&self, hosts: &BTreeSet<String>) {
        let mut names = self.names.borrow_mut();
        names.retain(|host, _| hosts.contains(host));

        for host in hosts {
            if !names.contains_key(host) {
                let task = self.lookup.spawner.spawn(self.lookup.clone().run(host.clone()));
                names.insert(host.clone(), task);
            }
        }
    }
}

impl NameLookup {
    /// Looks up `host` again and again, and reports each change.
    async fn run(self, host: String) {
        let mut known = Vec::new();
        let mut was_failing = false;

        loop {
            let result = self.refresh(&host, &known).await;
            let is_failing = result.is_err();
            match result {
                Ok(addresses) if addresses != known => {
                    self.report_addresses(&host, &addresses, &known);
                    known = addresses;
                }
                Ok(_) if was_failing => {
                    log::info!("{host} can be resolved again, to {}", join_all(&known))
                }
                Err(error) if !was_failing => self.report_failure(&host, error, &known),
                Ok(_) | Err(_) => {} // nothing new
            }
            was_failing = is_failing;

            let pause =
                if is_failing { self.interval.min(RESOLVE_RETRY_INTERVAL) } else { self.interval };
            sleep(with_jitter(pause)).await;
        }
    }

    fn report_addresses(&self, host: &str, new: &[IpAddr], old: &[IpAddr]) {
        if old.is_empty() {
            log::info!("resolved {host} to {}", join_all(new));
        } else {
            log::info!("resolved {host} to {} (was {})", join_all(new), join_all(old));
        }
        (self.on_change)(host, Ok(new.to_vec()));
    }

    fn report_failure(&self, host: &str, error: io::Error, known: &[IpAddr]) {
        let fallback = if known.is_empty() {
            "this backend is down until a lookup succeeds".to_owned()
        } else {
            format!("still using {}", join_all(known))
        };
        log::warn!("can't resolve {host}: {error}; {fallback}");
        (self.on_change)(host, Err(error));
    }

    /// Looks up a host that had the addresses `known`.
    ///
    /// A lookup asks for IPv6 after the query for IPv4 has failed. If the DNS server only misses
    /// the first of the two, the host seems to have lost its IPv4 addresses, so the next lookup
    /// decides. The error doesn't tell: a host that has moved to IPv6 can cause the same one.
    async fn refresh(&self, host: &str, known: &[IpAddr]) -> io::Result<Vec<IpAddr>> {
        let addresses = self.look_up_host(host).await?;

        let had_ipv4 = known.iter().any(IpAddr::is_ipv4);
        let has_ipv4 = addresses.iter().any(IpAddr::is_ipv4);
        if had_ipv4 && !has_ipv4 {
            sleep(self.interval).await;
            return self.look_up_host(host).await;
        }
        Ok(addresses)
    }

    async fn look_up_host(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        let look_up = self.look_up.clone();
        let host = host.to_owned();
        let lookup = runtime::run_in_thread(move || look_up(&host));
        let mut addresses = lookup.await.map_err(io::Error::other)??;

        addresses.sort_unstable();
        addresses.dedup();
        addresses.truncate(MAX_ADDRESSES_PER_NAME);
        if addresses.is_empty() {
            Err(io::Error::other("no addresses found"))
        } else {
            Ok(addresses)
        }
    }
}

/// Looks up a name in the system's configured sources, such as /etc/hosts and DNS.
///
/// # Errors
/// Returns the error of getaddrinfo(3).
pub(crate) fn look_up_with_system(host: &str) -> io::Result<Vec<IpAddr>> {
    Ok(name_lookup::look_up_host(host)?.into_iter().map(|ip| ip.to_canonical()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use smol::LocalExecutor;
    use smol::channel::{Receiver, unbounded};
    use smol::future::or;
    use std::sync::{Mutex, mpsc};

    const INTERVAL: Duration = Duration::from_millis(5);

    type ResolvedName = (String, Vec<IpAddr>);

    /// Runs `test` with a resolver and the changes that it reports.
    fn with_resolver<F: Future<Output = ()>>(
        look_up: LookupFn,
        test: impl FnOnce(Resolver, Receiver<ResolvedName>) -> F,
    ) {
        let executor = Rc::new(LocalExecutor::new());
        let (sender, changes) = unbounded();
        let on_change: ResolveCallback = Rc::new(move |host, addresses| {
            drop(addresses.map(|addresses| sender.try_send((host.into(), addresses))))
        });
        let resolver = Resolver::new(TaskSpawner::new(&executor), INTERVAL, look_up, on_change);
        kube_vip_sys::reactor::block_on(executor.run(test(resolver, changes)))
            .expect("epoll works");
    }

    async fn next(changes: &Receiver<ResolvedName>) -> ResolvedName {
        let timeout = async {
            sleep(Duration::from_secs(60)).await;
            panic!("no change was reported");
        };
        or(async { changes.recv().await.expect("the resolver is running") }, timeout).await
    }

    fn set(hosts: &[&str]) -> BTreeSet<String> {
        hosts.iter().map(|host| (*host).to_string()).collect()
    }

    fn ip(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    #[test]
    fn the_system_resolves_localhost_and_explains_an_unknown_name() {
        with_resolver(Arc::new(look_up_with_system), async |resolver, changes| {
            resolver.set_names(&set(&["localhost"]));
            let (host, addresses) = next(&changes).await;
            assert!(
                host == "localhost" && addresses.iter().all(IpAddr::is_loopback),
                "{addresses:?}"
            );
        });
        let e = look_up_with_system("host.invalid").expect_err("RFC 6761 reserves the name");
        assert!(!e.to_string().is_empty());
    }

    #[test]
    fn only_changed_addresses_are_reported_and_failures_change_nothing() {
        let answers = Mutex::new(vec![
            vec![ip(7)],
            vec![ip(6), ip(8), ip(6)],
            vec![],
            vec![ip(8), ip(6)],
            vec![ip(5)],
        ]);
        let look_up = move |_: &str| {
            answers.lock().expect("not poisoned").pop().ok_or(io::Error::other("gone"))
        };
        with_resolver(Arc::new(look_up), async |resolver, changes| {
            resolver.set_names(&set(&["x"]));
            for addresses in [vec![ip(5)], vec![ip(6), ip(8)], vec![ip(7)]] {
                assert_eq!(next(&changes).await, ("x".into(), addresses));
            }
        });
    }

    #[test]
    fn ipv6_replaces_ipv4_only_if_a_second_lookup_agrees() {
        let ipv6 = |last: u16| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, last]);
        let answers = [
            vec![ip(1)],
            // The DNS server misses one query for IPv4.
            vec![ipv6(1)],
            vec![ip(1)],
            // It misses another one, and then pauses again.
            vec![ipv6(1)],
            vec![],
            // The host moves to IPv6. From then on, one lookup is enough.
            vec![ipv6(2)],
            vec![ipv6(2)],
            vec![ipv6(3)],
        ];
        let answers = Mutex::new(answers.into_iter());
        let (tell_time, times) = mpsc::channel();
        let look_up = move |_: &str| {
            let _ = tell_time.send(std::time::Instant::now());
            answers.lock().expect("not poisoned").next().ok_or(io::Error::other("gone"))
        };

        with_resolver(Arc::new(look_up), async |resolver, changes| {
            resolver.set_names(&set(&["x"]));
            for address in [ip(1), ipv6(2), ipv6(3)] {
                assert_eq!(next(&changes).await, ("x".into(), vec![address]));
            }
        });

        // A lookup that followed at once would meet the same fault.
        let times: Vec<_> = times.try_iter().collect();
        assert!(times[2] - times[1] >= INTERVAL);
    }

    #[test]
    fn a_slow_lookup_delays_no_other_and_is_ignored_after_its_name_was_removed() {
        let (release, hangs) = mpsc::channel::<()>();
        let hangs = Mutex::new(hangs);
        let look_up = move |host: &str| {
            if host == "hangs" {
                let _ = hangs.lock().expect("not poisoned").recv();
            }
            Ok(vec![ip(1)])
        };
        with_resolver(Arc::new(look_up), async move |resolver, changes| {
            resolver.set_names(&set(&["hangs", "other"]));
            assert_eq!(next(&changes).await.0, "other");
            resolver.set_names(&set(&["new"]));
            drop(release);
            assert_eq!(next(&changes).await.0, "new");
            sleep(Duration::from_millis(20)).await;
            assert!(changes.is_empty());
        });
    }
}

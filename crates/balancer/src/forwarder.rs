//! The forwarder's thread: the forwarding engine, and the tasks that supply it with backends.
//!
//! ```text
//!   configuration ── host names ─▶ Resolver ── addresses ─▶ ForwardingEngine
//!                                                             │ backends   ▲
//!                                                             ▼            │ up, down
//!                                                           HealthChecker ─┘
//! ```

use super::forwarder_handle::ForwarderInbox;
use super::health::{CheckSubject, HealthChecker, HealthFinding};
use super::resolve::{self, Resolver};
use super::service_monitor::{FailingService, FailingServices, ServiceMonitor, ServiceNotifier};
use super::task_spawner::TaskSpawner;
use super::{ForwarderConfig, ForwarderOptions, ForwardingEngine, ListenError};
use kube_vip_config::BalancerConfig;
use kube_vip_status::BalancerStatus;
use kube_vip_sys::clock::now;
use kube_vip_sys::epoll::EpollWaker;
use kube_vip_sys::process;
use kube_vip_sys::programs::{ProgramError, ProgramSpec};
use kube_vip_sys::reactor::{self, ReplySender, sleep};
use smol::{LocalExecutor, Task};
use std::cell::{RefCell, RefMut};
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

/// How long a new configuration waits for the addresses of new host names.
const NEW_NAMES_TIMEOUT: Duration = Duration::from_secs(2);
const NEW_NAMES_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How soon a program is killed when nobody waits for it any more.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often to try again to open the ports that other programs use.
const LISTEN_RETRY_INTERVAL: Duration = Duration::from_secs(5);

type StartResult = Result<Arc<EpollWaker>, ListenError>;

/// Starts the forwarder's thread, and returns after all listeners are open. Those that can't be
/// opened are tried again later.
pub(super) fn spawn_forwarder(
    options: ForwarderOptions,
    inbox: Arc<ForwarderInbox>,
) -> Result<(Arc<EpollWaker>, JoinHandle<()>), ListenError> {
    let (reply, started) = reactor::reply_channel()?;
    let thread = Builder::new()
        .name("forwarder".into())
        .spawn(move || run_forwarder(options, &inbox, reply))?;
    let waker = reactor::block_on(started)?
        .unwrap_or_else(|| Err(io::Error::other("the forwarder's thread has ended").into()))?;
    Ok((waker, thread))
}

fn run_forwarder(
    options: ForwarderOptions,
    inbox: &Arc<ForwarderInbox>,
    started: ReplySender<StartResult>,
) {
    // With the daemon's real-time priority, it would take the processor from the clients and
    // servers that it works for.
    process::set_normal_priority();
    let engine =
        match ForwardingEngine::open(options.limits, options.serve_vip_always, inbox.clone()) {
            Ok(engine) => engine,
            Err(e) => return started.send(Err(e)),
        };
    let (reactor, executor) = (engine.reactor.clone(), Rc::new(LocalExecutor::new()));
    let forwarder = Forwarder::new(engine, &executor);
    if let Err(e) = forwarder.apply_config(options.config) {
        return started.send(Err(e));
    }
    started.send(Ok(reactor.waker()));
    let closed = poll_fn(|_| match inbox.closed.load(Ordering::Acquire) {
        true => Poll::Ready(()),
        false => Poll::Pending,
    });
    let turn = || {
        while let Some(task) = inbox.tasks.pop() {
            // The daemon may have sent a hold change before this task.
            forwarder.engine().apply_hold_changes();
            task(&forwarder);
        }
        forwarder.engine().run_turn()
    };
    if let Err(e) = reactor.run(executor.run(closed), turn) {
        // epoll only fails for an invalid descriptor, which is a bug. After the abort, the keeper
        // removes the addresses, and systemd restarts both processes.
        log::error!("the forwarder's event loop failed: {e}; aborting");
        std::process::abort();
    }
    forwarder.engine().close_all();
}

/// Everything that runs on the forwarder's thread.
pub struct Forwarder(Rc<ForwarderParts>);

struct ForwarderParts {
    engine: Rc<RefCell<ForwardingEngine>>,
    health_checker: Rc<HealthChecker>,
    resolver: Resolver,
    service_monitor: ServiceMonitor,
    service_notifier: Rc<ServiceNotifier>,
    spawner: TaskSpawner,
    /// Host names of the configured backends.
    host_names: RefCell<BTreeSet<String>>,
    /// Tries again to open the ports that other programs use, if there are any.
    listen_retry: RefCell<Option<Task<()>>>,
}

impl Forwarder {
    fn new(engine: ForwardingEngine, executor: &Rc<LocalExecutor<'static>>) -> Self {
        let (engine, spawner) = (Rc::new(RefCell::new(engine)), TaskSpawner::new(executor));
        let checked_engine = engine.clone();
        let on_finding = move |subject: &CheckSubject, finding: HealthFinding<'_>| {
            let CheckSubject::Backend(backend) = subject else { return };
            let (is_up, reason) = match finding {
                HealthFinding::Up => (true, ""),
                HealthFinding::Down(reason) => (false, reason),
                HealthFinding::InDoubt(_) => return, // only matters for followed services
            };
            checked_engine.borrow_mut().on_health_result(backend, is_up, reason);
        };
        let health_checker = Rc::new(HealthChecker::new(spawner.clone(), Box::new(on_finding)));
        let (resolved_engine, checker) = (engine.clone(), health_checker.clone());
        let on_resolved = move |host: &str, addresses| {
            resolved_engine.borrow_mut().on_name_resolved(host, addresses);
            let backends = resolved_engine.borrow().backends_to_check();
            checker.check_backends(backends);
        };
        let resolver = Resolver::new(
            spawner.clone(),
            resolve::RESOLVE_INTERVAL,
            Arc::new(resolve::look_up_with_system),
            Rc::new(on_resolved),
        );
        let service_notifier = Rc::<ServiceNotifier>::default();
        Self(Rc::new(ForwarderParts {
            engine,
            health_checker,
            resolver,
            service_monitor: ServiceMonitor::new(spawner.clone(), service_notifier.clone()),
            service_notifier,
            spawner,
            host_names: RefCell::default(),
            listen_retry: RefCell::default(),
        }))
    }

    pub fn engine(&self) -> RefMut<'_, ForwardingEngine> {
        self.0.engine.borrow_mut()
    }

    /// See [`ForwarderHandle::apply_config`](super::ForwarderHandle::apply_config).
    ///
    /// Looks up new host names first, so that no load balancer is without backends in the meantime.
    pub(super) fn resolve_and_apply(
        &self,
        config: ForwarderConfig,
        reply: ReplySender<Result<(), ListenError>>,
    ) {
        let this = Self(self.0.clone());
        let task = async move {
            this.resolve_new_names(&config).await;
            match reply.is_awaited() {
                true => reply.send(this.apply_config(config)),
                false => this.update_resolver(),
            }
        };
        if let Some(task) = self.0.spawner.spawn(task) {
            task.detach();
        }
    }

    async fn resolve_new_names(&self, config: &ForwarderConfig) {
        let old_names = self.0.host_names.borrow().clone();
        let names = backend_host_names(&config.balancers);
        let new_names: Vec<&String> = names.difference(&old_names).collect();
        if new_names.is_empty() {
            return;
        }
        self.0.resolver.set_names(&old_names.union(&names).cloned().collect());
        let deadline = now() + NEW_NAMES_TIMEOUT;
        while now() < deadline
            && !new_names.iter().all(|host| self.engine().host_addresses.contains_key(*host))
        {
            sleep(NEW_NAMES_POLL_INTERVAL).await;
        }
    }

    /// Applies the whole configuration, or changes nothing if a new listener can't be opened. At the
    /// start, such a listener is tried again later.
    pub fn apply_config(&self, config: ForwarderConfig) -> Result<(), ListenError> {
        let names = backend_host_names(&config.balancers);
        let (health_check, node_address) =
            (config.health_check.clone(), config.node_addresses.first().copied());
        let applied = self.engine().apply_config(config.clone());
        if applied.is_ok() {
            self.retry_closed_sockets(config);
            self.0.host_names.replace(names);
            let node_address = node_address.unwrap_or(Ipv4Addr::LOCALHOST.into());
            self.0.service_monitor.monitor_services(&health_check, node_address);
        }
        self.update_resolver();
        let backends = self.engine().backends_to_check();
        self.0.health_checker.check_backends(backends);
        applied
    }

    /// Reports the load balancers that can't listen, and applies the configuration again until all can.
    fn retry_closed_sockets(&self, config: ForwarderConfig) {
        let this = Self(self.0.clone());
        let retry = async move {
            while this.report_closed_sockets(&config.vips) {
                sleep(LISTEN_RETRY_INTERVAL).await;
                // An error changes nothing, and the next attempt may succeed.
                let _ = this.engine().apply_config(config.clone());
            }
        };
        self.0.listen_retry.replace(self.0.spawner.spawn(retry));
    }

    /// Returns false if all balancers listen.
    fn report_closed_sockets(&self, vips: &[IpAddr]) -> bool {
        let closed = self.engine().closed_sockets.clone().unwrap_or_default();
        let mut failing = FailingServices::new();
        for socket in &closed {
            let addresses = vips.iter().filter(|vip| socket.vip.is_none_or(|own| own == **vip));
            failing.extend(addresses.map(|address| FailingService {
                address: *address,
                strict: false,
                reason: Some(socket.reason.clone()),
            }));
        }
        self.0.service_notifier.update_balancers(failing);
        !closed.is_empty()
    }

    fn update_resolver(&self) {
        self.0.resolver.set_names(&self.0.host_names.borrow());
    }

    /// See [`ForwarderHandle::watch_failing_services`](super::ForwarderHandle).
    pub(super) fn watch_failing_services(
        &self,
        known: &FailingServices,
        reply: ReplySender<FailingServices>,
    ) {
        self.0.service_notifier.notify_on_change(known, reply);
    }

    /// See [`ForwarderHandle::run_program`](super::ForwarderHandle::run_program).
    pub(super) fn run_program(
        &self,
        program: ProgramSpec,
        reply: ReplySender<Result<String, ProgramError>>,
    ) {
        let run = async move {
            let cancelled = async {
                while reply.is_awaited() {
                    sleep(CANCEL_POLL_INTERVAL).await;
                }
                Err(ProgramError::Cancelled)
            };
            let result = smol::future::or(cancelled, program.run()).await;
            reply.send(result)
        };
        if let Some(task) = self.0.spawner.spawn(run) {
            task.detach();
        }
    }

    /// See [`ForwarderHandle::check_services`](super::ForwarderHandle::check_services).
    pub(super) fn check_services(&self) {
        self.0.service_monitor.check_now();
    }

    /// See [`ForwarderHandle::counters`](super::ForwarderHandle::counters).
    pub fn counters(&self) -> Vec<BalancerStatus> {
        self.engine().counters()
    }
}

fn backend_host_names(balancers: &[BalancerConfig]) -> BTreeSet<String> {
    let backends = balancers.iter().flat_map(|balancer| &balancer.backends);
    backends.filter_map(|backend| backend.target.host().map(str::to_owned)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_vip_config::{BackendConfig, BackendTarget, BindAddress};
    use std::net::SocketAddr;

    #[test]
    fn a_host_name_used_by_several_backends_is_listed_once() {
        let address = || SocketAddr::from(([10, 0, 0, 1], 80));
        let name = |host: &str, port| BackendConfig {
            target: BackendTarget::Name { host: host.into(), port },
            ..address().into()
        };
        let balancer =
            |n: u16, backends| BalancerConfig::new(format!("b{n}"), n, BindAddress::All, backends);
        let balancers = [
            balancer(1, vec![name("b.lan", 80), address().into(), name("a.lan", 80)]),
            balancer(2, vec![name("a.lan", 81)]),
            balancer(3, vec![address().into()]),
        ];
        let names: Vec<_> = backend_host_names(&balancers).into_iter().collect();
        assert_eq!(names, ["a.lan", "b.lan"]);
    }
}

//! Opens everything that the keeper needs, starts its threads, and drops all other privileges.

use super::network::{ExitSender, FrameSockets};
use super::{DaemonLink, DaemonProcess, HostWatch, Keeper, KeeperExit, Reloads, WorkerLink};
use crate::config::{KeeperConfig, ReadConfig};
use crate::deadline_thread::DeadlineKeeper;
use crate::error::{KeeperOpenError, KeeperOpenErrorKind};
use crate::host::Host;
use crate::kernel::route::{Route, RouteEvent};
use crate::link::KeeperLinkEnd;
use crate::locks::{AddressLocks, SharedLocks};
use crate::ownership::{KERNEL_WITH_OWNERS, OwnershipRecord, is_kernel_at_least};
use crate::rules::{SPREAD_SUFFIX, table_name};
use crate::shared_deadlines::SharedDeadlines;
use crate::worker::{Job, Worker};
use crate::{MAX_KEEPER_VIPS, cleanup, sandbox};
use kube_vip_common::exit_notice::ExitSecret;
use kube_vip_sys::capabilities::{self, CapabilitySet};
use kube_vip_sys::clock::{self, Timer};
use kube_vip_sys::ipc::Queue;
use kube_vip_sys::process::priority::{KEEPER_PRIORITY, WORKER_PRIORITY};
use kube_vip_sys::process::{self, CONTROL_SIGNALS, SignalReader};
use nix::sys::eventfd::EventFd;
use nix::sys::signal::Signal;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Barrier};
use std::thread::{self, JoinHandle};

const DEADLINE_STACK_BYTES: usize = 64 * 1024;
const WORKER_STACK_BYTES: usize = 96 * 1024;

impl Keeper {
    /// Locks the addresses, opens sockets, and removes addresses that an earlier run left.
    ///
    /// An address that another keeper on this host has stays off. [`Keeper::run`] reports it as
    /// [`KeeperReport::Foreign`](crate::KeeperReport), and tries again. `secret` proves to the peers
    /// that the exit notice is from this keeper.
    ///
    /// Call it while the process has only one thread. It blocks SIGTERM, SIGINT, SIGHUP and SIGCHLD.
    pub fn open(
        config: KeeperConfig,
        secret: &ExitSecret,
        read_config: ReadConfig,
    ) -> Result<Self, KeeperOpenError> {
        let count = config.addresses.len();
        if count > MAX_KEEPER_VIPS {
            let text = format!("there are {count} addresses; one node can have {MAX_KEEPER_VIPS}");
            return Err(KeeperOpenError::new(KeeperOpenErrorKind::Interface, text));
        }
        let _ = process::raise_fd_limit(); // each address has a lock
        let mut locks = AddressLocks::default();
        let mut places = [&config.addresses[..], &config.old_services].concat();
        places.retain(|place| locks.wait_for_lock(place.address).is_ok());
        let mut host =
            HostWatch::open(&config).map_err(failed_to("read this host's interfaces"))?;
        if !host.route.can_change() {
            let text = "can't change addresses: Operation not permitted (needs CAP_NET_ADMIN)";
            return Err(KeeperOpenError::new(KeeperOpenErrorKind::Privileges, text));
        }
        if !locks.can_detect_others() {
            log::warn!(
                "can't lock the addresses (needs CAP_NET_BIND_SERVICE): a second kube-vip on this host would not be detected"
            );
        }
        let frames = open_frame_sockets(&config, &host.known)?;
        // The worker replaces these tables without a gap. They may silence copies, or serve clients.
        let own_name = locks.first().map(table_name);
        let is_kept =
            |name: &str| name.ends_with(SPREAD_SUFFIX) || Some(name) == own_name.as_deref();
        for address in cleanup::clean_up(&places, &config.state_file, &is_kept)?.removed {
            log::info!("removed {address}, which an earlier run left");
        }
        let [term, int, hup] = CONTROL_SIGNALS;
        let lock_retry_at =
            config.addresses.iter().any(|it| !locks.has(it.address)).then(clock::now);
        let open = || {
            Ok(Self {
                reloads: Reloads {
                    read_config,
                    reader: None,
                    must_read_again: false,
                    includes_file: false,
                    has_reloaded: false,
                    lock_retry_at,
                },
                locks: SharedLocks::new(locks),
                record: create_record(&config),
                rows: Vec::new(),
                lifecycle: Default::default(),
                deadlines: DeadlineKeeper::open(config.max_holds())?,
                limits: Default::default(),
                fence: None,
                host,
                worker: WorkerLink {
                    jobs: Queue::new()?,
                    outcomes: Queue::new()?,
                    services: Default::default(),
                },
                daemon: DaemonLink::default(),
                frames,
                router_replies: Default::default(),
                frame_budget: Default::default(),
                exit_sender: open_exit_sender(&config, secret),
                signals: SignalReader::open(&[term, int, hup, Signal::SIGCHLD])?,
                timer: Timer::open()?,
                exit: KeeperExit::default(),
                config,
            })
        };
        let mut keeper = open().map_err(failed_to("open the keeper's descriptors"))?;
        keeper.add_rows(&places);
        Ok(keeper)
    }

    /// Follows the daemon's orders until the daemon has ended and all addresses are gone.
    ///
    /// If the daemon isn't a `child`, it counts as ended when it closes its end of the `link`.
    pub fn run(mut self, link: KeeperLinkEnd, child: Option<DaemonProcess>) -> KeeperExit {
        self.daemon = DaemonLink { socket: Some(link.fd), process: child, ..Default::default() };
        let worker = self
            .start_threads(link.deadlines, link.new_deadline, link.spread_socket)
            .map_err(|e| {
                self.exit.error = Some(e);
                self.on_daemon_closed();
            });
        restrict_loop(child);
        if self.config.peers.is_some() {
            self.lifecycle.defend_node_address(clock::now());
        }
        let vips_removed = self.run_until_exit();
        // Copies of the addresses must not answer until the next start, which replaces the tables.
        let deletes_tables = vips_removed && !self.rows.iter().any(|row| row.situation.has_copy);
        self.worker.jobs.push(Job::Stop { deletes_tables });
        let _ = worker.map(JoinHandle::join);
        KeeperExit { vips_removed, ..self.exit }
    }

    /// Starts the other threads, and waits until they have dropped their privileges. Returns the worker.
    fn start_threads(
        &self,
        words: Arc<SharedDeadlines>,
        new_deadline: Arc<EventFd>,
        daemon: OwnedFd,
    ) -> io::Result<JoinHandle<()>> {
        let (jobs, outcomes) = (self.worker.jobs.clone(), self.worker.outcomes.clone());
        let (locks, timer) = (self.locks.clone(), Timer::open()?);
        let work = || Worker::open(jobs, outcomes, daemon, locks, timer).run();
        let deadlines = self.deadlines.clone();
        deadlines.follow(words);
        spawn(
            DEADLINE_STACK_BYTES,
            KEEPER_PRIORITY,
            CapabilitySet::NET_ADMIN,
            Box::new(move || deadlines.run(&new_deadline)),
        )?;
        spawn(WORKER_STACK_BYTES, WORKER_PRIORITY, NETWORK_CAPABILITIES, Box::new(work))
    }
}

const NETWORK_CAPABILITIES: CapabilitySet =
    CapabilitySet::NET_ADMIN.union(CapabilitySet::NET_RAW).union(CapabilitySet::NET_BIND_SERVICE);

/// Priorities and capabilities belong to threads. The loop logs the same errors.
fn spawn(
    stack_bytes: usize,
    priority: u8,
    needed: CapabilitySet,
    run: Box<dyn FnOnce() + Send>,
) -> io::Result<JoinHandle<()>> {
    let is_ready = Arc::new(Barrier::new(2));
    let own_end = is_ready.clone();
    let thread = thread::Builder::new().stack_size(stack_bytes).spawn(move || {
        let _ = process::set_realtime_priority(priority);
        let _ = capabilities::keep_only_capabilities(needed);
        own_end.wait();
        run();
    })?;
    is_ready.wait();
    Ok(thread)
}

/// Locks memory and sets a real-time priority, so that the keeper is never late. Then drops the
/// privileges that it no longer needs.
fn restrict_loop(daemon: Option<DaemonProcess>) {
    let for_locking = process::lift_memory_lock_limit().unwrap_or(CapabilitySet::empty());
    process::reserve_stack();
    if let Err(e) = process::lock_memory() {
        // The daemon has the same limit, and reports it in `status`.
        log::debug!("can't lock the keeper's memory: {e}");
    }
    if let Err(e) = process::set_realtime_priority(KEEPER_PRIORITY) {
        log::debug!(
            "the keeper runs without real-time priority: {e}; it may react late on a busy machine (needs CAP_SYS_NICE or LimitRTPRIO={KEEPER_PRIORITY}, and RestrictRealtime=no with systemd)"
        );
    }
    let kill = daemon
        .filter(|daemon| daemon.other_user)
        .map_or(CapabilitySet::empty(), |_| CapabilitySet::KILL);
    if let Err(e) = capabilities::keep_only_capabilities(NETWORK_CAPABILITIES | kill | for_locking)
    {
        log::warn!("can't drop capabilities that the keeper doesn't need: {e}");
    }
    if let Err(e) = sandbox::enter_sandbox(daemon.map(|daemon| daemon.pid)) {
        log::info!("the keeper runs without its seccomp filter: {e}");
    }
}

impl HostWatch {
    fn open(config: &KeeperConfig) -> io::Result<Self> {
        let (events, mut route, mut known) =
            (RouteEvent::subscribe()?, Route::open()?, Host::default());
        // While interfaces keep changing, the loop has to try again.
        let links = route.links();
        let needs_links = links.is_err();
        known.links = links.into_iter().flatten().map(|link| (link.index, link)).collect();
        let own_family = config.peers.as_ref().map(|peers| peers.node_address.is_ipv6());
        let needs_addresses = [false, true].map(|is_ipv6| own_family == Some(is_ipv6));
        Ok(Self {
            route,
            events,
            known,
            row_interfaces: Default::default(),
            needs_links,
            needs_addresses,
        })
    }
}

fn failed_to(task: &str) -> impl Fn(io::Error) -> KeeperOpenError {
    move |e| KeeperOpenError::from_io_error(task, None, &e)
}

/// If no interface needs announcements, the sockets are only for probes, and an error is ignored.
fn open_frame_sockets(
    config: &KeeperConfig,
    host: &Host,
) -> Result<Option<FrameSockets>, KeeperOpenError> {
    let mut is_announced = config.has_services;
    for place in &config.addresses {
        // An interface that doesn't exist yet may be Ethernet.
        match host.link_named(&place.interface) {
            Some(link) if link.mac.is_none() => log::info!(
                "{} isn't an Ethernet interface: not announcing {}",
                place.interface,
                place.address
            ),
            _ => is_announced = true,
        }
    }
    match FrameSockets::open() {
        Err(e) if is_announced => {
            let task = "open a packet socket to announce addresses";
            Err(KeeperOpenError::from_io_error(task, Some("CAP_NET_RAW"), &e))
        }
        sockets => Ok(sockets.ok()),
    }
}

fn open_exit_sender(config: &KeeperConfig, secret: &ExitSecret) -> Option<ExitSender> {
    let from = config.peers.as_ref()?.node_address;
    let log_error = |e| {
        log::warn!(
            "can't send from {from}: {e}; if the daemon crashes, the other nodes have to wait until the lease expires"
        )
    };
    ExitSender::open(from, secret).map_err(log_error).ok()
}

fn create_record(KeeperConfig { state_file, .. }: &KeeperConfig) -> Option<OwnershipRecord> {
    let log_error = |e| {
        log::warn!(
            "can't write {}: {e}. Before Linux 5.18, kube-vip needs this file to recognize its node addresses after a crash",
            state_file.display()
        )
    };
    let is_needed = !is_kernel_at_least(KERNEL_WITH_OWNERS);
    is_needed.then(|| OwnershipRecord::create(state_file).map_err(log_error).ok())?
}

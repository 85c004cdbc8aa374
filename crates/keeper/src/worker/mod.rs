//! The thread for everything that can take long: it makes the kernel's tables equal to the wanted
//! ones, closes connections, and watches the servers of `spread`.
//!
//! The keeper's loop gives it [`Job`]s and never waits for them. They come first: the rest of the
//! work is done in small steps between them.

pub mod closing;
pub mod spread;
mod tables;

use crate::decisions::{FenceEntry, MAX_CLOSING_TIME, PerSource};
use crate::kernel::nft::{Table, TableId};
use crate::locks::SharedLocks;
use crate::messages::{SpreadOrders, receive_spread_message};
use crate::rules::fence::FenceRules;
use crate::rules::resets::EndingConnections;
use crate::rules::{self, SPREAD_SUFFIX, ServedVip};
use closing::ConnectionCloser;
use kube_vip_sys::clock::{self, Instant, Timer};
use kube_vip_sys::epoll::{self, PollInterest};
use kube_vip_sys::ipc::Queue;
use nix::errno::Errno;
use spread::SpreadWatch;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;
use tables::Tables;

#[derive(Debug)]
pub enum Job {
    /// The result is [`Outcome::Fence`].
    Fence(FenceJob),
    /// Replaces the last one.
    Serve(Services),
    /// The result is [`Outcome::Closed`].
    Close(Vec<EndingConnections>),
    /// End the thread. The fence and the tables for `redirect` are deleted first, if this is true.
    Stop { deletes_tables: bool },
}

/// One transaction of the fence.
#[derive(Debug)]
pub struct FenceJob {
    pub rules: FenceRules,
    pub entries: Vec<(IpAddr, FenceEntry)>,
    /// The timers to start, each with its end.
    pub timers: PerSource<Option<Instant>>,
    /// The tables are written anew, which stops all other timers.
    pub is_complete: bool,
}

/// What the keeper knows about the addresses with `spread` or `redirect`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Services {
    /// The name of this keeper's tables.
    pub name: String,
    pub addresses: Vec<ServedVip>,
    /// False until the addresses of Kubernetes Services are known.
    pub are_all_known: bool,
    pub probe_interval: Duration,
}

#[derive(Debug)]
pub enum Outcome {
    /// `None` if the tables are outdated, so that the job has to be repeated in full.
    Fence(Option<nix::Result<()>>),
    /// Another program may have changed the fence's tables.
    FenceOutdated,
    /// It certainly had, and they have been written again.
    FenceRestored,
    RedirectFailed(Errno),
    Closed(Vec<IpAddr>),
}

pub(crate) struct Worker {
    jobs: Queue<Job>,
    outcomes: Queue<Outcome>,
    timer: Timer,
    tables: Tables,
    /// `None` if this kernel can neither close nor reset connections.
    closer: Option<ConnectionCloser>,
    services: Services,
    /// For [`SpreadOrders`] and their reports. `None` when the daemon has closed it.
    daemon: Option<OwnedFd>,
    orders: Option<SpreadOrders>,
    /// All tables except the fence's.
    wanted: Vec<Table>,
    spread: SpreadWatch,
}

impl Worker {
    /// Opens the sockets.
    pub(crate) fn open(
        jobs: Queue<Job>,
        outcomes: Queue<Outcome>,
        daemon: OwnedFd,
        locks: SharedLocks,
        timer: Timer,
    ) -> Self {
        let mut tables = Tables::open(locks, outcomes.clone());
        let log_error = |e| {
            log::info!(
                "this kernel can't close connections ({e}): after a VIP has moved, a client that only receives waits until its own timeout"
            );
        };
        Self {
            jobs,
            outcomes,
            timer,
            closer: ConnectionCloser::open(None, &mut tables.nft).map_err(log_error).ok(),
            tables,
            services: Services::default(),
            daemon: Some(daemon),
            orders: None,
            wanted: Vec::new(),
            spread: SpreadWatch::default(),
        }
    }

    /// Works until [`Job::Stop`].
    pub(crate) fn run(mut self) {
        loop {
            let sources = [
                self.tables.events(),
                self.daemon.as_ref().map(OwnedFd::as_fd),
                Some(self.jobs.as_fd()),
                Some(self.timer.as_fd()),
            ];
            // Without memory for poll(2), it looks at everything.
            let [events, orders, _, timer] =
                epoll::wait_ready(sources.map(|fd| Some((fd?, PollInterest::Read))))
                    .unwrap_or([true; _]);
            if events {
                self.tables.read_events();
            }
            if orders {
                self.read_orders();
            }
            if timer {
                self.timer.on_expired();
            }
            for job in self.jobs.take_all() {
                match job {
                    Job::Fence(job) => self.tables.write_fence(&job),
                    Job::Serve(services) => self.serve(services),
                    Job::Close(ending) => self.close(&ending),
                    Job::Stop { deletes_tables: true } => return self.tables.delete_own(),
                    Job::Stop { deletes_tables: false } => return,
                }
            }
            let next_step = self.step();
            let _ = self.timer.arm(Some(next_step)); // only fails for an invalid time
        }
    }

    fn read_orders(&mut self) {
        let Some(daemon) = &self.daemon else { return };
        match receive_spread_message(daemon) {
            Ok(orders) => {
                self.orders = Some(orders);
                self.serve(self.services.clone());
            }
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => self.daemon = None,
            Err(_) => {} // the last orders stay valid
        }
    }

    fn serve(&mut self, services: Services) {
        self.wanted =
            rules::service_tables(&services.name, &services.addresses, self.orders.as_ref());
        self.services = services;
    }

    fn close(&mut self, ending: &[EndingConnections]) {
        if let Some(closer) = &mut self.closer {
            closer.close_all(ending, &mut self.tables.nft, MAX_CLOSING_TIME);
        }
        self.outcomes.push(Outcome::Closed(ending.iter().map(|it| it.address).collect()));
    }

    /// Does a small part of the other work. Returns when the next one is due.
    fn step(&mut self) -> Instant {
        if self.closer.as_mut().is_some_and(ConnectionCloser::close_queued) {
            return clock::now();
        }
        let Services { addresses, are_all_known, .. } = &self.services;
        // Rules of the last run, or for a node address that is gone, are better than none.
        let may_be_needed = |id: &TableId| {
            let is_spread = |it: &ServedVip| {
                !it.spread.ports.is_empty() && rules::spread::table_id(it.address) == *id
            };
            id.name.ends_with(SPREAD_SUFFIX) && (!are_all_known || addresses.iter().any(is_spread))
        };
        let next_write = self.tables.write_next(&self.wanted, &may_be_needed);
        let Some((daemon, orders)) = self.daemon.as_ref().zip(self.orders.as_ref()) else {
            return next_write;
        };
        let next_look = self.spread.look(&self.services, orders);
        // The report says that the kernel has the rules for these orders.
        if next_write <= clock::now() {
            return next_write;
        }
        let result = |address| self.tables.result(&rules::spread::table_id(address));
        next_write.min(next_look).min(self.spread.report(daemon, &self.services, orders, &result))
    }
}

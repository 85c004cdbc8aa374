//! The daemon's interface to the forwarder's thread. Neither thread ever waits for the other.

use super::forwarder::spawn_forwarder;
use super::queue::BoundedQueue;
use super::{FailingServices, Forwarder, ForwarderConfig, ForwarderOptions, ListenError};
use kube_vip_status::BalancerStatus;
use kube_vip_sys::epoll::EpollWaker;
use kube_vip_sys::programs::{ProgramError, ProgramSpec};
use kube_vip_sys::reactor::{self, ReplyReceiver, ReplySender};

use std::future::pending;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

/// Controls the forwarder. [`start_forwarder`] creates it.
///
/// The forwarder has its own thread with normal priority. Health checks, DNS lookups and programs
/// that addresses `healthCheck` run there too.
///
/// No method blocks: each puts a message into a bounded queue and wakes the forwarder. An `async`
/// method completes when the reply arrives, and must be awaited in the [`reactor`]
/// of the calling thread. If its future is dropped, the forwarder still does the work, except for
/// [`ForwarderHandle::apply_config`] and [`ForwarderHandle::run_program`].
///
/// Messages about an address have to be sent in this order:
///
/// - before the keeper adds the address: `start_serving(address)`
/// - before the keeper removes it: wait up to 10 ms for `stop_serving(address)`
/// - when another node has got a lost address: `stop_serving(address)`, without waiting
///
/// Repeating a message costs nothing. There is no need to wait for `start_serving`, because clients
/// can only connect after the keeper has added the address, and the forwarder checks for new
/// messages before it refuses a client.
///
/// Dropping the last handle resets all connections and waits until that is done.
#[derive(Clone)]
pub struct ForwarderHandle(Option<Arc<ForwarderThread>>);

struct ForwarderThread {
    inbox: Arc<ForwarderInbox>,
    waker: Arc<EpollWaker>,
    /// The addresses that the forwarder serves according to the messages sent so far.
    served_addresses: Mutex<Vec<IpAddr>>,
    join_handle: Option<JoinHandle<()>>,
}

/// A function to run on the forwarder's thread.
pub(super) type ForwarderTask = Box<dyn FnOnce(&Forwarder) + Send>;

/// Messages to the forwarder's thread.
pub(super) struct ForwarderInbox {
    /// The forwarder also checks this queue while it accepts clients.
    pub hold_changes: BoundedQueue<AddressHoldChange>,
    pub tasks: BoundedQueue<ForwarderTask>,
    /// The last [`ForwarderHandle`] was dropped.
    pub closed: AtomicBool,
}

/// Reports to the forwarder that this node got or lost an address.
#[derive(Debug)]
pub(super) struct AddressHoldChange {
    pub address: IpAddr,
    pub held: bool,
    /// Dropped after the clients of a lost address were reset.
    pub done: Option<ReplySender<()>>,
}

/// Opens all listeners and starts the forwarder's thread. It runs until the last
/// [`ForwarderHandle`] is dropped.
///
/// Raises the soft limit on open files to the hard limit.
///
/// # Errors
/// Returns an error if a listener can't be opened. It lists all of them, with the cause and a fix.
pub fn start_forwarder(options: ForwarderOptions) -> Result<ForwarderHandle, ListenError> {
    let inbox = Arc::new(ForwarderInbox {
        hold_changes: BoundedQueue::new(),
        tasks: BoundedQueue::new(),
        closed: AtomicBool::new(false),
    });
    let (waker, thread) = spawn_forwarder(options, inbox.clone())?;
    Ok(ForwarderHandle(Some(Arc::new(ForwarderThread {
        inbox,
        waker,
        served_addresses: Mutex::default(),
        join_handle: Some(thread),
    }))))
}

impl ForwarderHandle {
    /// A handle without a forwarder, for simulations. Nothing is served, and no service ever fails.
    pub const fn disabled() -> Self {
        Self(None)
    }

    /// Serves the clients of a VIP. Until then, their connections are reset.
    pub fn start_serving(&self, address: IpAddr) {
        self.set_held(address, true);
    }

    /// Stops serving a VIP and resets its clients. Clients of other addresses aren't affected.
    ///
    /// Completes when the resets have been sent, which is only possible while this node has the
    /// address. If that takes more than 3 ms, it completes early and the remaining resets follow.
    pub fn stop_serving(&self, address: IpAddr) -> impl Future<Output = ()> + use<> {
        let resets = self.set_held(address, false);
        async move {
            if let Some(resets) = resets {
                resets.await;
            }
        }
    }

    /// Sends a message if `held` has changed. If the queue is full, the next call tries again.
    fn set_held(&self, address: IpAddr, held: bool) -> Option<ReplyReceiver<()>> {
        let thread = self.0.as_ref()?;
        let mut served = thread.served_addresses.lock().ok()?;
        if served.contains(&address) == held {
            return None;
        }
        let (done, resets) = if held { None } else { reactor::reply_channel().ok() }.unzip();
        thread.inbox.hold_changes.push(AddressHoldChange { address, held, done }).ok()?;
        match held {
            true => served.push(address),
            false => served.retain(|other| *other != address),
        }
        thread.waker.notify();
        resets
    }

    /// Applies a new configuration.
    ///
    /// Open connections continue, and unchanged listeners keep their sockets and counters. New host
    /// names are looked up first, for at most 2 s. Dropping the future before that cancels the
    /// change.
    ///
    /// # Errors
    /// Returns an error and changes nothing if a listener can't be opened. The error lists all of
    /// them, with the cause and a fix.
    pub async fn apply_config(&self, config: ForwarderConfig) -> Result<(), ListenError> {
        if self.0.is_none() {
            return Ok(());
        }
        let applied = self
            .call_forwarder(move |forwarder, reply| forwarder.resolve_and_apply(config, reply))
            .await;
        applied.unwrap_or_else(|| {
            Err(ListenError { problems: vec!["the forwarder did not answer; try again".into()] })
        })
    }

    /// Returns the status and counters of each load balancer, in the order of the configuration.
    pub async fn counters(&self) -> Vec<BalancerStatus> {
        self.query_forwarder(Forwarder::counters).await.unwrap_or_default()
    }

    /// Waits until the failing services differ from `known`, and returns them.
    pub async fn watch_failing_services(&self, known: FailingServices) -> FailingServices {
        let changed = self
            .call_forwarder(move |forwarder, reply| forwarder.watch_failing_services(&known, reply))
            .await;
        match changed {
            Some(services) => services,
            None => pending().await, // no forwarder, so nothing will ever change
        }
    }

    /// Checks the followed services now, because an address has arrived.
    pub async fn check_services(&self) {
        self.query_forwarder(Forwarder::check_services).await;
    }

    /// Runs a program with normal priority. Dropping the future kills it.
    ///
    /// # Errors
    /// Returns an error if the program can't be started or fails.
    pub async fn run_program(&self, program: ProgramSpec) -> Result<String, ProgramError> {
        let ended = self
            .call_forwarder(move |forwarder, reply| forwarder.run_program(program, reply))
            .await;
        ended.unwrap_or(Err(ProgramError::NoForwarder))
    }

    /// Runs `query` on the forwarder's thread and returns its result, or None if there is no
    /// forwarder or its queue is full.
    pub async fn query_forwarder<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Forwarder) -> T + Send + 'static,
    ) -> Option<T> {
        self.call_forwarder(move |forwarder, reply| reply.send(query(forwarder))).await
    }

    async fn call_forwarder<T: Send + 'static>(
        &self,
        task: impl FnOnce(&Forwarder, ReplySender<T>) + Send + 'static,
    ) -> Option<T> {
        let (reply, receiver) = reactor::reply_channel().ok()?;
        let thread = self.0.as_ref()?;
        thread.inbox.tasks.push(Box::new(move |forwarder| task(forwarder, reply))).ok()?;
        thread.waker.notify();
        receiver.await
    }
}

impl Drop for ForwarderThread {
    fn drop(&mut self) {
        self.inbox.closed.store(true, Ordering::Release);
        self.waker.notify();
        let ended = self.join_handle.take().map(JoinHandle::join);
        debug_assert!(
            std::thread::panicking() || matches!(ended, Some(Ok(()))),
            "the forwarder's thread has panicked"
        );
    }
}

//! The runtime of a simulated daemon: its node's clock, its own executor, seeded random numbers,
//! and a slow disk.

use super::clock::Clock;
use super::hub::{Effect, Hub, SimEvent};
use super::rng::Rng;
use kube_vip_sys::clock::Instant;
use kube_vip_sys::runtime::{BlockingJob, LocalFuture, RuntimeEnv};
use smol::LocalExecutor;
use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// The runtime of one run of a daemon.
pub struct SimEnv {
    pub hub: Rc<Hub>,
    pub node: usize,
    /// Number of this run on this node.
    pub run: u64,
    pub clock: Clock,
    pub executor: Rc<LocalExecutor<'static>>,
    rng: RefCell<Rng>,
}

/// Lets tasks send effects to the world. It doesn't contain the executor, because a task that owned
/// its executor would never be freed.
#[derive(Clone)]
pub struct EffectSender {
    pub hub: Rc<Hub>,
    pub node: usize,
    pub run: u64,
}

impl EffectSender {
    pub fn effect(&self, effect: Effect) {
        self.hub.effects.borrow_mut().push_back((self.node, self.run, effect));
    }
}

impl SimEnv {
    pub fn effect_sender(&self) -> EffectSender {
        EffectSender { hub: self.hub.clone(), node: self.node, run: self.run }
    }

    pub fn new(hub: &Rc<Hub>, node: usize, run: u64, clock: Clock) -> Rc<Self> {
        let rng = RefCell::new(hub.rng().fork());
        Rc::new(Self {
            hub: hub.clone(),
            node,
            run,
            clock,
            executor: Rc::new(LocalExecutor::new()),
            rng,
        })
    }
}

impl RuntimeEnv for SimEnv {
    fn now(&self) -> Instant {
        self.clock.show(self.hub.now())
    }

    fn sleep_between(&self, _: Instant, deadline: Instant) -> LocalFuture<()> {
        Box::pin(Sleep {
            hub: self.hub.clone(),
            node: self.node,
            run: self.run,
            clock: self.clock,
            deadline,
            timer: None,
        })
    }

    fn spawn(&self, task: LocalFuture<()>) {
        self.executor.spawn(task).detach();
    }

    fn random_u64(&self) -> u64 {
        self.rng.borrow_mut().next()
    }

    fn run_blocking(&self, job: BlockingJob) -> LocalFuture<()> {
        let done = Rc::new(JobDone::default());
        self.effect_sender().effect(Effect::Disk { job, done: done.clone() });
        Box::pin(JobFuture(done))
    }
}

/// A sleeping task in the queue. If the task no longer waits, nothing happens.
pub struct Timer {
    pub node: usize,
    pub run: u64,
    waker: RefCell<Option<Waker>>,
}

impl Timer {
    /// Wakes the task. Returns false if it no longer waits.
    pub fn fire(&self) -> bool {
        self.waker.borrow_mut().take().map(Waker::wake).is_some()
    }
}

struct Sleep {
    hub: Rc<Hub>,
    node: usize,
    run: u64,
    clock: Clock,
    deadline: Instant,
    timer: Option<Rc<Timer>>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.clock.show(self.hub.now()) >= self.deadline {
            return Poll::Ready(());
        }
        let waker = Some(cx.waker().clone());
        if let Some(timer) = &self.timer {
            *timer.waker.borrow_mut() = waker;
            return Poll::Pending;
        }
        let timer = Rc::new(Timer { node: self.node, run: self.run, waker: RefCell::new(waker) });
        self.hub.at(self.clock.when(self.deadline), SimEvent::Timer(timer.clone()));
        self.timer = Some(timer);
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(timer) = &self.timer {
            let waker = timer.waker.borrow_mut().take();
            drop(waker);
        }
    }
}

/// Signals that a disk job has finished.
#[derive(Default)]
pub struct JobDone {
    is: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl JobDone {
    pub fn mark_done(&self) {
        self.is.set(true);
        self.waker.borrow_mut().take().into_iter().for_each(Waker::wake);
    }
}

struct JobFuture(Rc<JobDone>);

impl Future for JobFuture {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.0.is.get() {
            return Poll::Ready(());
        }
        *self.0.waker.borrow_mut() = Some(cx.waker().clone());
        Poll::Pending
    }
}

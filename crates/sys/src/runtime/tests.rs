//! Tasks, blocking work, and an environment with a virtual clock.

use super::{
    BlockingJob, LocalFuture, RuntimeEnv, enter_env, now, real_env, run_blocking, sleep, spawn,
    timeout,
};
use crate::clock::Instant;
use crate::reactor;
use futures_channel::oneshot;
use smol::{LocalExecutor, future::poll_once};
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

fn run<T>(future: impl Future<Output = T>) -> T {
    let executor = Rc::new(LocalExecutor::new());
    let _entered = enter_env(real_env(executor.clone()));
    reactor::block_on(executor.run(future)).expect("a reactor")
}

#[test]
fn a_task_outlives_its_handle_but_not_its_executor() {
    run(async {
        let (tx, rx) = oneshot::channel();
        drop(spawn(async move { tx.send(7) }));
        assert_eq!(rx.await, Ok(7));
    });
    let executor = Rc::new(LocalExecutor::new());
    let handle = {
        let _entered = enter_env(real_env(executor.clone()));
        spawn(std::future::pending::<()>())
    };
    drop(executor);
    assert_eq!(smol::block_on(handle), Err(oneshot::Canceled));
}

#[test]
fn blocking_work_runs_on_another_thread_even_if_nobody_waits_for_it() {
    run(async {
        let here = std::thread::current().id();
        let there = run_blocking(|| std::thread::current().id()).await.expect("it ran");
        assert_ne!(here, there);
        let (tx, rx) = std::sync::mpsc::channel();
        {
            let mut dropped = pin!(run_blocking(move || tx.send(())));
            let _ = poll_once(dropped.as_mut()).await;
        }
        super::run_in_thread(move || rx.recv_timeout(Duration::from_secs(60)))
            .await
            .expect("it ran")
            .expect("the dropped work ran too");
    });
}

/// An environment whose clock jumps to the next deadline when no task can run.
struct VirtualEnv {
    executor: Rc<LocalExecutor<'static>>,
    now: Cell<Instant>,
    sleepers: RefCell<Vec<(Instant, oneshot::Sender<()>)>>,
}

impl RuntimeEnv for Rc<VirtualEnv> {
    fn now(&self) -> Instant {
        self.now.get()
    }
    fn sleep_between(&self, _: Instant, deadline: Instant) -> LocalFuture<()> {
        let env = self.clone();
        Box::pin(async move {
            if deadline > env.now.get() {
                let (tx, rx) = oneshot::channel();
                env.sleepers.borrow_mut().push((deadline, tx));
                let _ = rx.await;
            }
        })
    }
    fn spawn(&self, task: LocalFuture<()>) {
        self.executor.spawn(task).detach();
    }
    fn random_u64(&self) -> u64 {
        4
    }
    fn run_blocking(&self, job: BlockingJob) -> LocalFuture<()> {
        job();
        Box::pin(async {})
    }
}

impl VirtualEnv {
    fn advance(&self) -> bool {
        while self.executor.try_tick() {}
        let mut sleepers = self.sleepers.borrow_mut();
        sleepers.sort_by_key(|(deadline, _)| std::cmp::Reverse(*deadline));
        let next = sleepers.pop();
        drop(sleepers);
        next.is_some_and(|(deadline, tx)| {
            self.now.set(deadline);
            let _ = tx.send(());
            true
        })
    }
}

#[test]
fn a_virtual_env_replaces_clock_tasks_and_randomness() {
    let env = Rc::new(VirtualEnv {
        executor: Rc::new(LocalExecutor::new()),
        now: Cell::new(Instant::from_nanos(5)),
        sleepers: RefCell::default(),
    });
    let _entered = enter_env(Rc::new(env.clone()));
    let log = Rc::new(RefCell::new(Vec::new()));
    for hours in [2u64, 1] {
        let log = log.clone();
        spawn(async move {
            sleep(Duration::from_secs(3600 * hours)).await;
            log.borrow_mut().push((hours, now().as_nanos()));
        });
    }
    let log_of_timeout = log.clone();
    spawn(async move {
        let result = timeout(Duration::from_secs(10), std::future::pending::<()>()).await;
        assert!(result.is_err());
        let random = run_blocking(super::random_u64).await.expect("it ran");
        log_of_timeout.borrow_mut().push((random, now().as_nanos()));
    });
    while env.advance() {}
    let second = 1_000_000_000u64;
    assert_eq!(
        *log.borrow(),
        [(4, 10 * second + 5), (1, 3600 * second + 5), (2, 7200 * second + 5)]
    );
}

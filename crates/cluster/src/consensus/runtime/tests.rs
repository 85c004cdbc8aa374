//! openraft's test suite for runtimes, and the cases that it leaves out.

use super::SmolRuntime;
use super::sync::{AsyncMutex, MpscChannel, OneshotChannel, WatchChannel};
use kube_vip_sys::runtime::spawn;
use openraft::async_runtime::{
    AsyncRuntime, Mpsc, MpscReceiver as _, MpscSender as _, Mutex as _, Oneshot, TryRecvError,
    Watch, WatchReceiver as _, WatchSender as _,
};
use smol::future::poll_once;
use std::rc::Rc;
use std::time::Duration;

fn run<T>(future: impl Future<Output = T>) -> T {
    SmolRuntime::run(future)
}

/// [`SmolRuntime`], with longer sleeps and timeouts where openraft's suite means "never".
#[derive(Debug)]
struct PatientRuntime(SmolRuntime);

/// The suite expects that a second never passes during a test, but on a slow machine it may.
fn stretch(duration: Duration) -> Duration {
    if duration < Duration::from_secs(1) { duration } else { Duration::from_secs(60) }
}

impl AsyncRuntime for PatientRuntime {
    type JoinError = <SmolRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: 'static> = <SmolRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <SmolRuntime as AsyncRuntime>::Sleep;
    type Instant = <SmolRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <SmolRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R>> = <SmolRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <SmolRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <SmolRuntime as AsyncRuntime>::Mpsc;
    type Watch = <SmolRuntime as AsyncRuntime>::Watch;
    type Oneshot = <SmolRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: 'static> = <SmolRuntime as AsyncRuntime>::Mutex<T>;

    fn sleep(duration: Duration) -> Self::Sleep {
        SmolRuntime::sleep(stretch(duration))
    }

    fn timeout<R, F: Future<Output = R>>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        SmolRuntime::timeout(stretch(duration), future)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        SmolRuntime::sleep_until(deadline)
    }

    fn timeout_at<R, F: Future<Output = R>>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        SmolRuntime::timeout_at(deadline, future)
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + 'static,
        T::Output: 'static,
    {
        SmolRuntime::spawn(future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        SmolRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        SmolRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(SmolRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

#[test]
fn passes_openrafts_test_suite() {
    openraft::testing::runtime::Suite::<PatientRuntime>::test_all();
}

#[test]
fn a_sender_waits_while_the_queue_is_full_and_the_order_is_kept() {
    run(async {
        let (tx, mut rx) = MpscChannel::channel(2);
        for n in 0..2 {
            assert!(poll_once(tx.send(n)).await.is_some(), "there is room for {n}");
        }
        let mut third = Box::pin(tx.send(2));
        assert!(poll_once(third.as_mut()).await.is_none(), "the queue is full");
        let cancelled = poll_once(tx.send(99)).await;
        assert!(cancelled.is_none(), "a cancelled send must not leave a message");
        assert_eq!(rx.recv().await, Some(0));
        assert!(poll_once(third.as_mut()).await.is_some_and(|sent| sent.is_ok()));
        drop(third);
        assert_eq!((rx.recv().await, rx.recv().await), (Some(1), Some(2)));
        assert_eq!(rx.try_recv(), Err(TryRecvError::Empty));
        drop(tx);
        assert_eq!((rx.try_recv(), rx.recv().await), (Err(TryRecvError::Disconnected), None));
    });
}

#[test]
fn a_waiting_sender_wakes_even_if_another_one_was_dropped() {
    run(async {
        let (tx, mut rx) = MpscChannel::channel(1);
        assert!(tx.send(0).await.is_ok());
        let mut dropped = Box::pin(tx.send(1));
        assert!(poll_once(dropped.as_mut()).await.is_none());
        let waiting = spawn({
            let tx = tx.clone();
            async move { tx.send(2).await.is_ok() }
        });
        smol::future::yield_now().await;
        drop(dropped);
        assert_eq!(rx.recv().await, Some(0));
        assert_eq!(waiting.await, Ok(true));
        assert_eq!(rx.recv().await, Some(2));
    });
}

#[test]
fn a_dropped_receiver_fails_waiting_senders_and_drops_what_was_queued() {
    run(async {
        let (tx, rx) = MpscChannel::channel(1);
        let (reply, response) = OneshotChannel::channel::<()>();
        assert!(tx.send(Some(reply)).await.is_ok());
        let waiting = spawn({
            let tx = tx.clone();
            async move { tx.send(None).await.is_err() }
        });
        smol::future::yield_now().await;
        drop(rx);
        assert!(response.await.is_err(), "the reply sender in the queued message was dropped");
        assert_eq!(waiting.await, Ok(true));
        assert!(tx.send(None).await.is_err());
    });
}

#[test]
fn the_receiver_wakes_when_the_last_sender_is_dropped() {
    run(async {
        let (tx, mut rx) = MpscChannel::channel::<u8>(1);
        let receiving = spawn(async move { rx.recv().await });
        smol::future::yield_now().await;
        drop(tx);
        assert_eq!(receiving.await, Ok(None));
    });
}

#[test]
fn a_watch_reports_the_last_value_before_it_ends() {
    run(async {
        let (tx, mut rx) = WatchChannel::channel(0);
        assert!(poll_once(rx.changed()).await.is_none(), "the initial value counts as seen");
        assert!(tx.send(1).is_ok() && tx.send(2).is_ok());
        drop(tx);
        assert!(rx.changed().await.is_ok());
        assert_eq!(*rx.borrow_watched(), 2, "only the newest value is kept");
        assert!(rx.changed().await.is_err());
    });
}

#[test]
fn each_receiver_of_a_watch_has_seen_its_own_version() {
    run(async {
        let (tx, mut first) = WatchChannel::channel(0);
        assert!(tx.send(1).is_ok());
        let (mut copy, mut late) = (first.clone(), tx.subscribe());
        assert!(
            poll_once(copy.changed()).await.is_some(),
            "a clone has seen what its original had seen"
        );
        assert!(
            poll_once(late.changed()).await.is_none(),
            "a new subscriber has seen the current value"
        );
        assert_eq!(*first.borrow_and_update(), 1);
        assert!(poll_once(first.changed()).await.is_none());
        assert!(!tx.send_if_modified(|value| {
            *value = 9;
            false
        }));
        assert!(
            poll_once(first.changed()).await.is_none(),
            "an unreported change must not wake anyone"
        );
        assert_eq!(*first.borrow_watched(), 9);
    });
}

#[test]
fn a_watch_without_receivers_rejects_a_new_value() {
    let (tx, rx) = WatchChannel::channel(1);
    drop(rx);
    assert!(tx.send(2).is_err());
    assert_eq!(*tx.borrow_watched(), 1);
    assert!(tx.send_if_modified(|value| {
        *value = 3;
        true
    }));
    assert_eq!(*tx.subscribe().borrow_watched(), 3);
}

#[test]
fn a_mutex_serves_all_waiting_tasks_even_if_one_was_cancelled() {
    run(async {
        let lock = Rc::new(AsyncMutex::new(0));
        let held = lock.lock().await;
        let mut cancelled = Box::pin(lock.lock());
        assert!(poll_once(cancelled.as_mut()).await.is_none());
        let tasks: Vec<_> = (0..3)
            .map(|_| {
                let lock = lock.clone();
                spawn(async move { *lock.lock().await += 1 })
            })
            .collect();
        smol::future::yield_now().await;
        drop(cancelled);
        drop(held);
        for task in tasks {
            assert_eq!(task.await, Ok(()));
        }
        assert_eq!(*lock.lock().await, 3);
    });
}

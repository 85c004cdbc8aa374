use super::*;
use smol::future::{or, poll_once, yield_now, zip};
use smol::io::{AsyncReadExt, AsyncWriteExt};
use socket2::{Domain, Socket, Type};
use std::cell::Cell;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::mpsc;

const MS: Duration = Duration::from_millis(1);

fn run<T>(future: impl Future<Output = T>) -> T {
    block_on(future).expect("epoll works")
}

/// Returns both ends of a TCP connection.
fn connected_pair() -> (AsyncFd<TcpStream>, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let far = TcpStream::connect(listener.local_addr().expect("an address")).expect("a connection");
    (AsyncFd::new(listener.accept().expect("a connection").0).expect("registered"), far)
}

fn next_wakeup() -> Option<Instant> {
    current_reactor().expect("a reactor").timers.borrow().next_wakeup()
}

#[test]
fn a_limit_ends_the_sleep_before_a_later_timer_of_a_task() {
    let reactor = current_reactor().expect("a reactor");
    let start = clock::now();
    let timer_end = start + Duration::from_secs(60);
    let mut timer = Box::pin(sleep_until(timer_end));
    assert!(timer.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());

    // The reactor doesn't sleep while a wake-up is pending, as it is at first.
    reactor.waker.take_notification();

    let limit = start + MS * 20;
    let mut now = start;
    while now < limit {
        now = reactor.wait(SleepLimit::Until(limit), |_| {}).expect("epoll works");
    }
    now = now.max(reactor.wait(SleepLimit::NoSleep, |_| {}).expect("epoll works"));

    assert!(now < timer_end);
}

#[test]
fn sleeps_end_in_the_order_of_their_deadlines_and_never_early() {
    /// Reports the deadline of its sleep when it is woken.
    struct Sleeper(Instant, smol::channel::Sender<Instant>);
    impl std::task::Wake for Sleeper {
        fn wake(self: Arc<Self>) {
            self.1.try_send(self.0).expect("the test waits");
        }
    }

    let (sender, woken) = smol::channel::unbounded();
    let start = clock::now();
    let mut sleeps = Vec::new();
    for deadline in [200, 50, 0, 120].map(|n| start + MS * n) {
        let mut sleep = Box::pin(sleep_until(deadline));
        let waker = Waker::from(Arc::new(Sleeper(deadline, sender.clone())));
        // On a slow machine, any of the deadlines may have passed already.
        if sleep.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
            assert!(clock::now() >= deadline);
        } else {
            sleeps.push((deadline, sleep));
        }
    }

    sleeps.sort_by_key(|(deadline, _)| *deadline);
    for (deadline, sleep) in sleeps {
        assert_eq!(run(woken.recv()), Ok(deadline));
        assert!(clock::now() >= deadline);
        assert_eq!(run(poll_once(sleep)), Some(()));
    }
    assert_eq!(next_wakeup(), None);
}

#[test]
fn a_dropped_sleep_leaves_no_timer_behind_and_does_not_affect_a_later_one() {
    run(async {
        {
            let mut long = pin!(sleep(Duration::from_hours(1)));
            assert!(poll_once(long.as_mut()).await.is_none());
            assert!(next_wakeup().is_some());

            let mut early = pin!(sleep(MS * 3));
            poll_once(early.as_mut()).await;
            sleep(MS).await; // sets the timerfd
        }
        assert_eq!(next_wakeup(), None);
        let start = clock::now();
        sleep(MS * 8).await;
        assert!(clock::now() - start >= MS * 8);
    });
}

#[test]
fn data_flows_in_both_directions_with_back_pressure() {
    const DATA_BYTES: usize = 8 << 20;
    let (near, far) = connected_pair();
    let far = AsyncFd::new(far).expect("registered");
    let send = async {
        let data: Vec<u8> = (0..DATA_BYTES).map(|i| ((i * 31) >> 3) as u8).collect();
        (&far).write_all(&data).await.expect("written");
        far.get_ref().shutdown(Shutdown::Write).expect("open");
        let mut back = Vec::new();
        (&far).read_to_end(&mut back).await.expect("bytes");
        assert!(back == data);
    };
    let echo = async {
        let mut buffer = vec![0; 100_000];
        loop {
            let n = (&near).read(&mut buffer).await.expect("bytes");
            if n == 0 {
                return near.get_ref().shutdown(Shutdown::Write).expect("open");
            }
            (&near).write_all(&buffer[..n]).await.expect("written");
            yield_now().await;
        }
    };
    run(zip(send, echo));
}

#[test]
fn the_end_of_a_stream_is_detected_with_the_last_data_and_after_a_short_read() {
    let read = |near: &AsyncFd<TcpStream>| {
        let mut buffer = [0; 64];
        let n = run(async { (&mut &*near).read(&mut buffer).await }).expect("bytes or the end");
        buffer[..n].to_vec()
    };
    let (near, mut far) = connected_pair();
    far.write_all(b"last").expect("written");
    far.shutdown(Shutdown::Write).expect("open");
    assert_eq!((read(&near), read(&near)), (b"last".to_vec(), vec![]));

    let (near, mut far) = connected_pair();
    far.write_all(b"first").expect("written");
    assert_eq!(read(&near), b"first", "a short read: nothing is left for now");
    far.write_all(b"last").expect("written");
    drop(far);
    assert_eq!((read(&near), read(&near)), (b"last".to_vec(), vec![]));
}

#[test]
fn a_refused_connect_completes_with_its_error() {
    // This socket never listens, and keeps other tests from getting the port.
    let bound = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    bound.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).expect("a free port");
    let port = bound.local_addr().expect("an address").as_socket().expect("IPv4");

    let socket = crate::tcp::connect(port);
    let error = match socket {
        Err(e) => e,
        Ok(fd) => {
            let stream = AsyncFd::new(TcpStream::from(fd)).expect("registered");
            run(stream.writable());
            stream.get_ref().take_error().expect("getsockopt works").expect("an error")
        }
    };
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn a_late_event_does_not_disturb_the_next_descriptor_with_the_same_index() {
    run(async {
        let (old, mut far) = connected_pair();
        far.write_all(b"x").expect("written");
        let index = old.source_index;
        drop(old);
        let (next, mut far) = UnixStream::pair().expect("a pair");
        let next = AsyncFd::new(next).expect("registered");
        assert_eq!(next.source_index, index);
        current_reactor()
            .expect("a reactor")
            .sources
            .borrow()
            .get(index)
            .expect("registered")
            .mark_all_ready();
        let mut buffer = [0; 8];
        let mut input = &next;
        let mut reading = Box::pin(input.read(&mut buffer));
        assert!(poll_once(reading.as_mut()).await.is_none(), "there is nothing to read");
        far.write_all(b"yes").expect("written");
        assert_eq!(reading.await.expect("bytes"), 3);
        assert_eq!(&buffer[..3], b"yes");
    });
}

#[test]
fn a_listener_accepts_all_clients_that_connect_at_once() {
    let listener =
        AsyncFd::new(TcpListener::bind("127.0.0.1:0").expect("a port")).expect("registered");
    let address = listener.get_ref().local_addr().expect("an address");
    let clients: Vec<TcpStream> =
        (0..20).map(|_| TcpStream::connect(address).expect("the backlog has room")).collect();
    run(async {
        for client in &clients {
            let (stream, peer) = listener.accept().await.expect("a connection");
            assert_eq!(peer, client.local_addr().expect("an address"));
            (&mut &stream).write_all(b"hi").await.expect("written");
        }
        assert!(poll_once(listener.accept()).await.is_none());
    });
    for mut client in clients {
        let mut received = Vec::new();
        client.read_to_end(&mut received).expect("data and the end");
        assert_eq!(received, b"hi");
    }
}

#[test]
fn another_thread_always_wakes_this_one() {
    for _ in 0..200 {
        let (sender, receiver) = smol::channel::bounded(1);
        let other = std::thread::spawn(move || sender.send_blocking(7));
        assert_eq!(run(receiver.recv()), Ok(7));
        other.join().expect("no panic").expect("the receiver exists");
    }
}

#[test]
fn a_nested_run_takes_no_notification_from_the_outer_one() {
    let inner_ended = Cell::new(false);
    run(or(
        async {
            while !inner_ended.get() {
                yield_now().await; // wakes the outer run before the inner one starts
            }
        },
        async {
            run(sleep(MS));
            inner_ended.set(true);
            std::future::pending().await
        },
    ));
}

#[test]
fn each_thread_has_its_own_reactor() {
    let (sender, receiver) = mpsc::channel();
    let other = std::thread::spawn(move || {
        run(sleep(MS * 5));
        sender.send(()).expect("the receiver exists");
    });
    run(sleep(MS * 2));
    assert_eq!(next_wakeup(), None);
    receiver.recv().expect("the other thread's sleep ended too");
    other.join().expect("no panic");
}

#[test]
fn each_receiver_gets_its_own_reply_or_none() {
    let executor = smol::LocalExecutor::new();
    let request = |n: u32| async move {
        let (reply, receiver) = futures_channel::oneshot::channel();
        std::thread::spawn(move || {
            if u64::from(n).is_multiple_of(3) { drop(reply) } else { _ = reply.send(n) }
        });
        relay(receiver).await.ok()
    };
    block_on(executor.run(async {
        let tasks: Vec<_> = (0..60).map(|n| executor.spawn(request(n))).collect();
        for (n, task) in (0..).zip(tasks) {
            assert_eq!(task.await, (n % 3 != 0).then_some(n));
        }
    }))
    .expect("epoll works");
}

#[test]
fn another_thread_never_wakes_a_relayed_task_itself() {
    struct Task(std::sync::mpsc::Sender<std::thread::ThreadId>);
    impl std::task::Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.send(std::thread::current().id()).expect("the test waits");
        }
    }
    let ((reply, receiver), (woken, wakers)) =
        (futures_channel::oneshot::channel(), std::sync::mpsc::channel());
    let (task, mut relayed) = (Waker::from(Arc::new(Task(woken))), pin!(relay(receiver)));
    assert!(relayed.as_mut().poll(&mut Context::from_waker(&task)).is_pending());
    std::thread::spawn(|| reply.send(())).join().expect("no panic").expect("sent");
    run(async {});
    assert_eq!(Vec::from_iter(wakers.try_iter()), [std::thread::current().id()]);
}

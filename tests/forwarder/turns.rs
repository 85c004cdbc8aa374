//! The forwarder's thread: start, sleep, messages from other threads, end.
use super::rig::*;
use kube_vip_balancer as balancer;
use kube_vip_sys::reactor;
use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{self};
use std::time::{Duration, Instant};

#[test]
#[needs(Processor)]
fn messages_are_handled_under_load() {
    let rig = Rig::new(&[backend(echo)]);
    let (done, pattern) = (AtomicBool::new(false), Pattern::new(1));
    let (mut count, mut worst) = (0, Duration::ZERO);
    thread::scope(|scope| {
        let asker = scope.spawn(|| {
            while !done.load(SeqCst) {
                thread::sleep(Duration::from_millis(5));
                let asked = Instant::now();
                assert!(rig.ask(|c| c.engine().open_connections()) <= 8);
                (count, worst) = (count + 1, worst.max(asked.elapsed()));
            }
        });
        thread::scope(|scope| {
            for _ in 0..6 {
                scope.spawn(|| check_echo(&pattern, rig.connect(), 0, 48 << 20));
            }
            for _ in 0..2 {
                scope.spawn(|| (0..300).for_each(|_| check_echo(&pattern, rig.connect(), 5, 100)));
            }
        });
        done.store(true, SeqCst);
        asker.join().expect("it is answered");
    });
    eprintln!("{count} questions under full load, the slowest answer after {worst:?}");
    assert!(count > 20, "only {count} questions were answered");
    assert!(worst < lab::with_margin(Duration::from_secs(3)), "one answer took {worst:?}");
}

#[test]
fn wake_ups_from_other_threads_are_never_lost() {
    let rig = Rig::new(&[unused_address()]);
    let began = Instant::now();
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                (0..2000).for_each(|_| assert_eq!(rig.ask(|c| c.engine().open_connections()), 0))
            });
        }
    });
    eprintln!("8000 questions from 4 threads: {:?}", began.elapsed());
}

#[test]
fn an_idle_forwarder_sleeps() {
    let rig = Rig::new(&[backend(echo)]);
    let tid = rig.ask(|_| nix::unistd::gettid());
    let sleeps = || {
        let status =
            std::fs::read_to_string(format!("/proc/self/task/{tid}/status")).expect("procfs");
        let line = status.lines().find(|l| l.starts_with("voluntary_ctxt")).expect("the line");
        line.split_whitespace().last().and_then(|n| n.parse::<u64>().ok()).expect("a number")
    };
    // pipes were used; when they are closed, the periodic cleanup stops too
    check_echo(&Pattern::new(1), rig.connect(), 0, 4 << 20);
    let end = Instant::now() + LONG;
    while rig.ask(|c| c.engine().pipe_counts().open) > 0
        || rig.ask(|c| c.engine().open_connections()) > 0
    {
        assert!(Instant::now() < end, "the pool never shrank");
        thread::sleep(Duration::from_millis(100));
    }
    // One last cleanup may still run.
    lab::wait_until("nothing wakes it for 2.5 s", Duration::from_secs(5), || {
        let before = sleeps();
        thread::sleep(Duration::from_millis(2500));
        sleeps() == before
    });
}

#[test]
fn dropping_the_last_handle_resets_open_connections() {
    let rig = Rig::new(&[backend(echo)]);
    let mut c = rig.connect();
    rig.until("accepted", |s| s.open == 1);
    drop(rig);
    assert_eq!(read_out(&mut c), (vec![], Err(ErrorKind::ConnectionReset)));
}

#[test]
fn a_port_in_use_is_reported_with_a_solution_and_opened_later() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("bind");
    let port = taken.local_addr().expect("address").port();
    let backend = backend(echo);
    let both = vec![balancer(port, true, &[backend]), balancer(0, false, &[backend])];
    let control = balancer::start_forwarder(spec(both)).expect("the other one works");
    let watch = |known| reactor::block_on(control.watch_health(known)).expect("epoll works");
    let mut health = watch(balancer::HealthSummary::default());
    let [service] = &health.failing[..] else { panic!("{health:?}") };
    let balancer::CheckResult::Fails { reason, .. } = &service.result else { panic!("{health:?}") };
    // glibc and musl have different texts for this error
    let in_use = std::io::Error::from_raw_os_error(libc::EADDRINUSE);
    let expected = format!("{in_use}; find the program that uses port {port}");
    assert!(reason.starts_with(&expected) && reason.contains("ss -ltnp"), "{reason}");
    drop(taken);
    while !health.failing.is_empty() {
        health = watch(health);
    }
    TcpStream::connect(("127.0.0.1", port)).expect("it listens now");
}

//! Tests of health checks with real sockets.

use super::checker::RequestedCheck;
use super::probe::{HealthProbe, MAX_REPEAT_TIMEOUT, ProbeOutcome};
use super::{CheckSubject, CheckedBackendId, HealthChecker, HealthFinding, build_vip_probe};
use crate::CheckedBackend;
use crate::task_spawner::TaskSpawner;
use kube_vip_config::{
    BackendTarget, HealthCheck, HealthCheckKind, MAX_PARALLEL_CHECKS, ProxyVersion,
};
use kube_vip_sys::clock::now;
use kube_vip_sys::programs::{LauncherRights, ProgramLauncher};
use kube_vip_sys::reactor;
use smol::LocalExecutor;
use smol::channel::Receiver;
use smol::future::{or, poll_once, yield_now};
use std::cell::RefCell;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::Duration;

/// For something that must happen.
const LONG: Duration = Duration::from_secs(60);
/// The timeout of a check that must time out.
const SHORT: Duration = Duration::from_millis(60);

/// Balancer, address, whether the backend is up, and the reason if it isn't.
type HealthReport = (String, SocketAddr, bool, String);

fn tcp() -> HealthCheck {
    let (interval, timeout) = (Duration::from_millis(20), LONG);
    HealthCheck {
        kind: HealthCheckKind::Tcp,
        port: None,
        interval,
        timeout,
        rise: 2,
        fall: 3,
        ..Default::default()
    }
}

fn http(text: Option<&str>) -> HealthCheck {
    let kind = HealthCheckKind::Http {
        path: "/".into(),
        host: None,
        uses_tls: false,
        status: (200, 399),
        text: text.into_iter().map(Into::into).collect(),
    };
    HealthCheck { kind, ..tcp() }
}

fn backend(balancer: &str, address: SocketAddr, check: &HealthCheck) -> CheckedBackend {
    let (balancer, target) = (balancer.into(), BackendTarget::Address(address));
    let checks = vec![check.clone()];
    let machine = address.ip();
    CheckedBackend {
        balancer,
        address,
        machine,
        target,
        checks,
        send_proxy: None,
        is_in_use: false,
    }
}

/// Runs `test` with a checker and those of its reports that differ from the previous one.
fn with_checker<F: Future<Output = ()>>(
    test: impl FnOnce(HealthChecker, Receiver<HealthReport>) -> F,
) {
    let last = RefCell::new(None);
    with_filtered_reports(test, move |report| {
        last.replace(Some(report.clone())).as_ref() != Some(report)
    });
}

/// Runs `test` with a checker and those of its reports for which `filter` returns true.
fn with_filtered_reports<F: Future<Output = ()>>(
    test: impl FnOnce(HealthChecker, Receiver<HealthReport>) -> F,
    filter: impl Fn(&HealthReport) -> bool + 'static,
) {
    let executor = Rc::new(LocalExecutor::new());
    let (sender, reports) = smol::channel::unbounded();
    let checker = HealthChecker::new(
        TaskSpawner::new(&executor),
        MAX_PARALLEL_CHECKS,
        Box::new(move |subject, finding| {
            let CheckSubject::Backend(backend) = subject else { unreachable!("only backends") };
            let (is_up, reason) = match finding {
                HealthFinding::Up => (true, ""),
                HealthFinding::Down { reason, .. } => (false, reason),
                HealthFinding::InDoubt(_) => return,
            };
            let report = (backend.balancer.clone(), backend.address, is_up, reason.into());
            if filter(&report) {
                drop(sender.try_send(report));
            }
        }),
    );
    reactor::block_on(executor.run(test(checker, reports))).expect("epoll works");
}

async fn next(reports: &Receiver<HealthReport>) -> HealthReport {
    let timeout = async {
        reactor::sleep(LONG).await;
        panic!("no report");
    };
    or(async { reports.recv().await.expect("the checker exists") }, timeout).await
}

async fn expect(reports: &Receiver<HealthReport>, is_up: bool, reason: &str) {
    let report = next(reports).await;
    assert_eq!((report.2, &*report.3), (is_up, reason), "{report:?}");
}

fn probe(address: SocketAddr, check: &HealthCheck) -> ProbeOutcome {
    let probe = HealthProbe::new(check, address, &BackendTarget::Address(address));
    reactor::block_on(probe.run_probe()).expect("epoll works")
}

fn refused() -> ProbeOutcome {
    ProbeOutcome::Refused("connection refused".into())
}

fn declined(reason: &str) -> ProbeOutcome {
    ProbeOutcome::Declined(reason.into())
}

fn bad(reason: &str) -> ProbeOutcome {
    ProbeOutcome::Bad(reason.into())
}

/// Starts a server that reads the request of each connection and calls `serve` in a new thread.
fn server(serve: impl Fn(TcpStream) + Send + Sync + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let address = listener.local_addr().expect("address");
    let serve = Arc::new(serve);
    thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let serve = serve.clone();
            thread::spawn(move || {
                let (mut request, mut byte) = (Vec::new(), [0]);
                while !request.ends_with(b"\r\n\r\n") && matches!(stream.read(&mut byte), Ok(1)) {
                    request.push(byte[0]);
                }
                assert!(
                    request.starts_with(b"GET / HTTP/1.1\r\nHost: 127.0.0.1:"),
                    "{}",
                    request.escape_ascii()
                );
                serve(stream);
            });
        }
    });
    address
}

/// Keeps the connection open until the other side closes it.
fn wait_for_close(mut stream: TcpStream) {
    let _ = stream.read(&mut [0]);
}

/// Starts a server that always sends the same response.
fn server_with(response: &'static str) -> SocketAddr {
    server(move |mut stream| drop(stream.write_all(response.as_bytes())))
}

/// Reserves an address that refuses connections until the returned socket listens.
fn reserve_address() -> (SocketAddr, socket2::Socket) {
    let socket =
        socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).expect("socket");
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).expect("bind");
    (socket.local_addr().expect("address").as_socket().expect("inet"), socket)
}

#[test]
fn a_server_that_recovers_during_a_failed_check_does_not_fail_only_at_the_vip() {
    let requests = AtomicUsize::new(0);
    let vip = server(move |mut stream| {
        let status = if requests.fetch_add(1, Ordering::SeqCst) == 0 { 503 } else { 200 };
        drop(stream.write_all(format!("HTTP/1.1 {status} X\r\n\r\n").as_bytes()));
    });

    // 127.0.0.1 is both the VIP, which this machine holds, and the node address.
    let check = HealthCheck { port: Some(vip.port()), ..http(None) };
    let probe = build_vip_probe(vip.ip(), &check, vip.ip());
    let began = now();
    let outcome = reactor::block_on(probe.run_probe()).expect("epoll works");

    // On a busy machine, the server may really be too slow for the last question.
    let was_too_slow =
        now() - began >= MAX_REPEAT_TIMEOUT && matches!(outcome, ProbeOutcome::BadAtVip(_));
    assert!(outcome == declined("status 503") || was_too_slow, "{outcome:?}");
}

#[test]
fn a_server_that_only_listens_on_the_vip_is_not_said_to_work_elsewhere() {
    let vip = server_with("HTTP/1.1 503 X\r\n\r\n");
    let check = HealthCheck { port: Some(vip.port()), ..http(None) };
    let probe = build_vip_probe(vip.ip(), &check, [127, 0, 0, 2].into());

    let outcome = reactor::block_on(probe.run_probe()).expect("epoll works");
    assert_eq!(outcome, ProbeOutcome::BadAtVip("status 503 at the VIP".into()));
}

#[test]
fn a_check_returns_what_is_wrong() {
    let http = http(Some("ok"));
    assert_eq!(
        probe(server_with("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"), &http),
        ProbeOutcome::Good
    );
    assert_eq!(
        probe(server_with("HTTP/1.1 200 OK\r\n\r\nno"), &http),
        declined("body lacks \"ok\"")
    );
    assert_eq!(probe(server_with("HTTP/1.0 503 Busy\r\n\r\n"), &http), declined("status 503"));
    assert_eq!(probe(server_with(""), &http), bad("connection closed without an answer"));
    assert_eq!(probe(server_with("hello\n"), &http), bad("not HTTP: \"hello\""));
    let (refuses, _socket) = reserve_address();
    assert_eq!(probe(refuses, &http), refused());
    assert_eq!(probe(refuses, &tcp()), refused());
    let resets = server(|stream| {
        socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO)).expect("option")
    });
    assert_eq!(probe(resets, &http), bad("connection reset by peer"));
    let elsewhere = HealthCheck { port: Some(refuses.port()), ..http };
    assert_eq!(
        probe(server_with("HTTP/1.1 200 OK\r\n\r\nok"), &elsewhere),
        refused(),
        "the check's own port is used"
    );
}

#[test]
fn a_check_times_out() {
    let with_timeout = |check: HealthCheck| HealthCheck { timeout: SHORT, ..check };
    assert_eq!(
        probe(server(wait_for_close), &with_timeout(http(None))),
        bad("no answer within 60ms")
    );
    let (silent, socket) = reserve_address();
    socket.listen(0).expect("listen");
    let _filler = TcpStream::connect(silent).expect("this fills the accept queue");
    assert_eq!(probe(silent, &with_timeout(tcp())), bad("no answer within 60ms"));
}

/// A server that keeps the connection open may have said everything.
#[test]
fn a_check_that_times_out_judges_what_has_arrived() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let address = listener.local_addr().expect("address");
    let check = HealthCheck { timeout: Duration::from_millis(500), ..http(Some("ok")) };
    let probe = HealthProbe::new(&check, address, &BackendTarget::Address(address));

    // The probe doesn't run between its connect and the response, so the response is never late.
    let outcome = reactor::block_on(async {
        let mut running = pin!(probe.run_probe());
        assert_eq!(poll_once(running.as_mut()).await, None);

        let (mut stream, _) = listener.accept().expect("the probe has connected");
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\no").expect("write");
        yield_now().await; // lets the reactor see the response
        running.await
    });
    assert_eq!(outcome.expect("epoll works"), declined("body lacks \"ok\""));
}

#[test]
fn a_check_waits_for_what_it_needs_and_no_longer() {
    let half = server(|mut stream| {
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\no").expect("write");
        wait_for_close(stream);
    });
    assert_eq!(probe(half, &http(None)), ProbeOutcome::Good, "the status was enough");

    let slow = server(|mut stream| {
        for byte in b"HTTP/1.1 200 OK\r\n\r\nok" {
            stream.write_all(&[*byte]).expect("write");
            thread::sleep(Duration::from_millis(1));
        }
    });
    assert_eq!(probe(slow, &http(Some("ok"))), ProbeOutcome::Good);
}

#[test]
fn a_server_must_send_all_texts_in_their_order() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let address = listener.local_addr().expect("address");
    thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let mut request = [0; 12];
            stream.write_all(b"+HELLO\r\n").expect("write");
            if stream.read_exact(&mut request).is_ok() && request == *b"PING\r\nROLE\r\n" {
                stream.write_all(b"+PONG\r\nmaster\r\n").expect("write");
            }
        }
    });
    let run = |send: &str, expected: &[&str]| {
        let expected = expected.iter().map(|text| (*text).to_owned()).collect();
        let kind = HealthCheckKind::Text { send: send.into(), expected };
        probe(address, &HealthCheck { kind, ..tcp() })
    };
    let send = "PING\r\nROLE\r\n";
    assert_eq!(run(send, &["+PONG\r\n", "master"]), ProbeOutcome::Good);
    assert_eq!(run("", &["+HELLO"]), ProbeOutcome::Good);
    assert_eq!(run(send, &["master", "+PONG"]), declined("response lacks \"+PONG\""));
    assert_eq!(run(send, &["slave"]), declined("response lacks \"slave\""));
}

#[test]
fn a_check_names_its_own_addresses_only_in_a_proxy_header_of_version_1() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let address = listener.local_addr().expect("address");
    let plain = HealthProbe::new(&http(None), address, &BackendTarget::Address(address));

    for version in [ProxyVersion::V1, ProxyVersion::V2] {
        let probe = HealthProbe { proxy_version: Some(version), ..plain.clone() };
        let running = thread::spawn(move || reactor::block_on(probe.run_probe()));

        let (mut stream, source) = listener.accept().expect("the probe connects");
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").expect("write");
        let mut request = String::new();
        stream.read_to_string(&mut request).expect("read");

        let ports = format!("{} {}", source.port(), address.port());
        let expected = match version {
            ProxyVersion::V1 => format!("PROXY TCP4 127.0.0.1 127.0.0.1 {ports}\r\nGET /"),
            ProxyVersion::V2 => "\r\n\r\n\0\r\nQUIT\n\x20\0\0\0GET /".to_owned(),
        };
        assert!(request.starts_with(&expected), "{request:?}");
        assert_eq!(running.join().expect("no panic").expect("epoll works"), ProbeOutcome::Good);
    }
}

#[test]
fn a_program_gets_the_address_and_port_to_check() {
    ProgramLauncher::start(None, LauncherRights::DaemonOnly).expect("a process").install_global();
    let address = SocketAddr::from(([127, 0, 0, 1], 5432));
    let script = "echo $KUBE_VIP_BACKEND $KUBE_VIP_BACKEND_PORT; exit 7";
    let command = ["sh", "-c", script].map(str::to_owned).into();
    let kind = HealthCheckKind::Command { command, user: None };
    let check = HealthCheck { kind, port: Some(8008), ..tcp() };
    assert_eq!(probe(address, &check), bad("exit code 7: 127.0.0.1 8008"));
}

#[test]
fn the_server_does_not_notice_a_tcp_check() {
    let (address, socket) = reserve_address();
    socket.listen(16).expect("listen");
    for _ in 0..5 {
        assert_eq!(probe(address, &tcp()), ProbeOutcome::Good);
    }
    socket.set_nonblocking(true).expect("option");
    match socket.accept() {
        Err(e) => assert_eq!(e.kind(), ErrorKind::WouldBlock, "there was no complete connection"),
        // this thread was delayed by more than 40 ms, so the kernel sent the ACK
        Ok((stream, _)) => {
            let read = TcpStream::from(stream).read(&mut [0]);
            assert_eq!(read.map_err(|e| e.kind()), Err(ErrorKind::ConnectionReset));
        }
    }
}

#[test]
fn the_first_check_decides_and_the_first_good_one_brings_a_backend_up() {
    with_checker(async |checker, reports| {
        let (address, socket) = reserve_address();
        checker.check_backends(vec![backend(
            "web",
            address,
            &HealthCheck { fall: 1_000_000, ..tcp() },
        )]);
        assert_eq!(
            next(&reports).await,
            ("web".into(), address, false, "connection refused".into())
        );
        socket.listen(16).expect("listen");
        assert_eq!(next(&reports).await, ("web".into(), address, true, "".into()));
    });
}

#[test]
fn a_backend_in_use_goes_down_only_after_fall() {
    with_checker(async |checker, reports| {
        let (address, _socket) = reserve_address();
        let check = HealthCheck { fall: 1_000_000, ..tcp() };
        let used = CheckedBackend { is_in_use: true, ..backend("used", address, &check) };
        checker.check_backends(vec![used, backend("new", address, &tcp())]);
        assert_eq!(next(&reports).await.0, "new");
        reactor::sleep(Duration::from_millis(100)).await;
        assert!(reports.is_empty());
    });
}

#[test]
fn all_checks_of_a_backend_must_succeed() {
    with_checker(async |checker, reports| {
        let address = server_with("HTTP/1.1 200 OK\r\n\r\n");
        let (other, socket) = reserve_address();
        let checks = vec![http(None), HealthCheck { port: Some(other.port()), ..tcp() }];
        checker.check_backends(vec![CheckedBackend { checks, ..backend("web", address, &tcp()) }]);
        expect(&reports, false, "connection refused").await;
        socket.listen(16).expect("listen");
        expect(&reports, true, "").await;
    });
}

#[test]
fn a_check_sends_the_proxy_header_to_each_port_whose_clients_get_it() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let web = listener.local_addr().expect("address");
    thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let mut request = [0; 1024];
            let has_header = stream.read(&mut request).is_ok() && request.starts_with(b"PROXY ");
            let _ = write!(stream, "HTTP/1.1 {} x\r\n\r\n", if has_header { 200 } else { 400 });
            wait_for_close(stream);
        }
    });

    let check = HealthCheck { port: Some(web.port()), ..http(None) };
    let tls = backend("tls", SocketAddr::new(web.ip(), 443), &check);
    let proxied = |address| CheckedBackend {
        checks: Vec::new(),
        send_proxy: Some(ProxyVersion::V1),
        ..backend("web", address, &check)
    };
    with_checker(async |checker, reports| {
        let other_machine = SocketAddr::from(([127, 0, 0, 2], web.port()));
        checker.check_backends(vec![tls.clone(), proxied(other_machine)]);
        expect(&reports, false, "status 400").await;

        checker.check_backends(vec![tls, proxied(web)]);
        expect(&reports, true, "").await;
    });
}

#[test]
fn each_good_check_is_reported() {
    let test = async |checker: HealthChecker, reports| {
        let (address, socket) = reserve_address();
        socket.listen(16).expect("listen");
        checker.check_backends(vec![backend("web", address, &tcp())]);
        for _ in 0..3 {
            expect(&reports, true, "").await;
        }
    };
    with_filtered_reports(test, |_| true);
}

#[test]
fn a_backend_goes_down_after_fall_and_comes_up_after_rise() {
    with_checker(async |checker, reports| {
        let state = Arc::new(Mutex::new((200, 0)));
        let server_state = state.clone();
        let address = server(move |mut stream| {
            let mut state = server_state.lock().expect("not poisoned");
            state.1 += 1;
            drop(write!(stream, "HTTP/1.1 {} x\r\nContent-Length: 0\r\n\r\n", state.0));
        });
        let set_status = |status| *state.lock().expect("not poisoned") = (status, 0);
        checker.check_backends(vec![backend("web", address, &http(None))]);
        expect(&reports, true, "").await;
        set_status(503);
        expect(&reports, false, "status 503").await;
        assert!(state.lock().expect("not poisoned").1 >= 3, "fall");
        set_status(500);
        expect(&reports, false, "status 500").await;
        set_status(200);
        expect(&reports, true, "").await;
        assert!(state.lock().expect("not poisoned").1 >= 2, "rise");
    });
}

#[test]
fn removed_backends_are_not_checked_any_more() {
    with_checker(async |checker, reports| {
        let requests = Arc::new(AtomicUsize::new(0));
        let server_requests = requests.clone();
        let (on_close, closed) = smol::channel::unbounded();
        let busy = server(move |stream| {
            server_requests.fetch_add(1, Ordering::SeqCst);
            wait_for_close(stream); // until the check is cancelled
            let _ = on_close.try_send(());
        });
        let (quiet, _socket) = reserve_address();
        checker.check_backends(vec![
            backend("busy", busy, &http(None)),
            backend("quiet", quiet, &tcp()),
        ]);
        assert_eq!(next(&reports).await.0, "quiet");
        while requests.load(Ordering::SeqCst) == 0 {
            reactor::sleep(Duration::from_millis(1)).await;
        }
        checker.check_backends(vec![]);
        assert_eq!(checker.check_count(), 0);

        // Left alone, the running check would only end after its timeout.
        let timeout = async {
            reactor::sleep(LONG / 2).await;
            panic!("the running check goes on");
        };
        or(closed.recv(), timeout).await.expect("the server runs");

        reactor::sleep(Duration::from_millis(100)).await;
        assert_eq!(requests.load(Ordering::SeqCst), 1);
        assert!(reports.is_empty());
    });
}

/// Uses one server on all addresses of 127.0.0.0/8, which gives enough backends.
#[test]
fn the_number_of_parallel_checks_is_limited() {
    const BACKENDS: usize = 3 * MAX_PARALLEL_CHECKS;
    with_checker(async |checker, reports| {
        let opened = Arc::new(AtomicUsize::new(0));
        let may_respond = Arc::new((Mutex::new(false), Condvar::new()));
        let (server_opened, server_may_respond) = (opened.clone(), may_respond.clone());
        let listener = TcpListener::bind("0.0.0.0:0").expect("bind");
        let port = listener.local_addr().expect("address").port();
        thread::spawn(move || {
            for mut stream in listener.incoming().map_while(Result::ok) {
                server_opened.fetch_add(1, Ordering::SeqCst);
                let may_respond = server_may_respond.clone();
                thread::spawn(move || {
                    let (flag, changed) = &*may_respond;
                    let flag = flag.lock().expect("not poisoned");
                    drop(changed.wait_while(flag, |may_respond| !*may_respond));
                    drop(stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n"));
                    wait_for_close(stream);
                });
            }
        });
        let check = HealthCheck { interval: LONG, ..http(None) };
        let address = |n: usize| SocketAddr::from(([127, 0, 1, n as u8], port));
        checker.check_backends((0..BACKENDS).map(|n| backend("web", address(n), &check)).collect());
        while opened.load(Ordering::SeqCst) < MAX_PARALLEL_CHECKS {
            reactor::sleep(Duration::from_millis(1)).await;
        }
        reactor::sleep(Duration::from_millis(700)).await; // by now all would have started
        assert_eq!(opened.load(Ordering::SeqCst), MAX_PARALLEL_CHECKS);
        *may_respond.0.lock().expect("not poisoned") = true;
        may_respond.1.notify_all();
        for _ in 0..BACKENDS {
            expect(&reports, true, "").await;
        }
    });
}

#[test]
fn checks_that_hang_take_turns() {
    const BACKENDS: usize = 2 * MAX_PARALLEL_CHECKS;
    let silent = TcpListener::bind("0.0.0.0:0").expect("bind");
    let port = silent.local_addr().expect("address").port();
    let check = HealthCheck { interval: SHORT / 2, timeout: SHORT, ..http(None) };
    let address = |n: usize| SocketAddr::from(([127, 0, 1, n as u8], port));

    with_checker(async |checker, reports| {
        checker.check_backends((0..BACKENDS).map(|n| backend("web", address(n), &check)).collect());
        for _ in 0..BACKENDS {
            expect(&reports, false, "no answer within 60ms").await;
        }
    });
}

/// Otherwise a node that gets other VIPs would seem to recover before the holder of this one.
#[test]
fn a_service_in_doubt_is_not_checked_early() {
    let checks = Arc::new(AtomicUsize::new(0));
    let counted = checks.clone();
    let address = server(move |_stream| _ = counted.fetch_add(1, Ordering::SeqCst));
    let target = BackendTarget::Address(address);

    let check = HealthCheck { interval: LONG, ..http(None) };
    let request = RequestedCheck {
        probes: vec![HealthProbe::new(&check, address, &target)],
        subject: CheckSubject::Backend(CheckedBackendId { balancer: "b".into(), address, target }),
        was_up: false,
        extra_rise: 2,
    };
    with_checker(async |checker, reports| {
        checker.set_checks(vec![request]);
        next(&reports).await;

        checker.check_now();
        reactor::sleep(SHORT * 5).await;
        assert_eq!(checks.load(Ordering::SeqCst), 1);
    });
}

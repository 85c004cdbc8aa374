//! What becomes of the clients that wait behind `maxConnections` when their VIP leaves, a reload
//! removes their listener, or the forwarder stops. `random_endings::crowds` mixes these events.
use super::limits::collect_log;
use super::rig::*;
use super::slow_transfer::*;
use kube_vip_balancer::ForwarderOptions;
use kube_vip_config::{BackendTarget, BalancerConfig, BindAddress};
use kube_vip_sys::reactor;
use socket2::SockRef;
use std::io::{ErrorKind, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::Duration;

const PORT: u16 = 9100;
const NODE_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));
const JOB_BYTES: u64 = 100;
/// Includes a sweep of the forwarder.
const A_WHILE: Duration = Duration::from_millis(1200);

/// A backend with `maxConnections: 1`, behind a forwarder that holds the VIP.
struct Printer {
    rig: Rig,
    config: BalancerConfig,
    taken: Receiver<TcpStream>,
}

impl Printer {
    fn start(configure: impl FnOnce(&mut ForwarderOptions)) -> Self {
        lab::sh("ip link set lo up");
        let (address, taken) = manual_backend();
        let mut options = spec(vec![balancer(PORT, true, &[address])]);
        options.config.balancers[0].backends[0].max_connections = Some(1);
        configure(&mut options);

        let config = options.config.balancers[0].clone();
        let rig = Rig::with(options);
        rig.hold(true);
        Self { rig, config, taken }
    }

    fn at_all_addresses(options: &mut ForwarderOptions) {
        options.config.balancers[0].bind = BindAddress::All;
    }

    /// Reads the next job. The printer works on it until the result is dropped.
    #[track_caller]
    fn take_job(&self) -> TcpStream {
        let mut job = self.taken.recv_timeout(LONG).expect("the forwarder connects");
        assert_receives(&mut job, JOB_BYTES, Ok(()));
        job
    }

    #[track_caller]
    fn assert_no_job(&self) {
        assert!(self.taken.recv_timeout(A_WHILE).is_err(), "the printer got a connection");
    }

    /// Takes `count` jobs after the `current` one, and checks that each waits for the one before.
    fn assert_prints_in_turn(&self, mut current: TcpStream, count: usize) {
        for _ in 0..count {
            self.assert_no_job();
            drop(current);
            current = self.take_job();
        }
    }

    fn reload(&self, balancers: Vec<BalancerConfig>) {
        self.rig.ask(|forwarder| apply(forwarder, balancers)).expect("the port is free");
    }

    fn begin_stop(&self) -> thread::JoinHandle<()> {
        let control = self.rig.control.clone();
        thread::spawn(move || reactor::block_on(control.finish_deliveries()).expect("epoll works"))
    }
}

fn begin_job(address: IpAddr) -> TcpStream {
    let mut client = connect_to(address, PORT);
    send(&mut client, JOB_BYTES);
    client
}

fn send_job() -> TcpStream {
    let client = begin_job(VIP);
    send_fin(&client);
    client
}

fn is_refused(address: IpAddr) -> bool {
    let result = TcpStream::connect(SocketAddr::new(address, PORT));
    result.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

#[test]
#[needs(Namespaces, NoEmulator)]
fn after_a_move_each_job_waits_until_the_backend_has_closed_the_last() {
    let printer = Printer::start(|_| {});
    let _clients = [send_job(), send_job(), send_job()];
    let mut first = printer.take_job();

    printer.rig.hold(false);
    pattern().write(&mut first, 0, 30 << 20).expect("the answer is discarded");
    printer.assert_prints_in_turn(first, 2);
    printer.rig.until("no connection is left", |status| status.open == 0);
}

#[test]
#[needs(Namespaces)]
fn a_backend_without_a_limit_is_not_waited_for() {
    let printer =
        Printer::start(|options| options.config.balancers[0].backends[0].max_connections = None);
    let (_client, _job) = (send_job(), printer.take_job());

    printer.rig.hold(false);
    printer.rig.until("closed", |status| status.open == 0);
}

#[test]
#[needs(Namespaces)]
fn an_endless_answer_is_no_activity() {
    let printer = Printer::start(|options| options.config.balancers[0].timeouts.idle = 2 * A_WHILE);
    let (_client, mut job) = (send_job(), printer.take_job());

    printer.rig.hold(false);
    lab::wait_until("the backend is reset", LONG, || job.write_all(b"frame").is_err());
    assert_eq!(printer.rig.counters().open, 0);
}

#[test]
#[needs(Namespaces, Processor)]
fn a_fast_stream_is_not_discarded_for_ever() {
    let printer = Printer::start(|_| {});
    let (_client, mut job) = (send_job(), printer.take_job());

    printer.rig.hold(false);
    pattern().write(&mut job, 0, 400 << 20).expect_err("the backend is reset");
}

/// A minute after a normal close, a client's kernel answers our keepalive with a reset.
#[test]
#[needs(Namespaces, NoEmulator)]
fn a_client_that_has_left_keeps_its_place_until_it_refuses_an_answer() {
    let printer = Printer::start(|_| {});
    let (first_client, mut first) = (send_job(), printer.take_job());
    let _second_client = send_job();

    reset(first_client, &printer.rig);
    printer.assert_no_job();

    first.write_all(b"a stream without end").expect("write");
    printer.take_job();
}

#[test]
#[needs(Namespaces, NoEmulator)]
fn a_vip_that_returns_runs_no_request_whose_client_was_reset() {
    let printer = Printer::start(|_| {});
    let (_first_client, first) = (send_job(), printer.take_job());
    let waiting = begin_job(VIP);

    printer.rig.hold(false);
    assert_eq!(wait_for_error(&waiting), ErrorKind::ConnectionReset);
    let late = connect_to(VIP, PORT);
    assert_eq!(wait_for_error(&late), ErrorKind::ConnectionReset);

    printer.rig.hold(true);
    let _new_client = send_job();
    printer.assert_prints_in_turn(first, 1);
    printer.assert_no_job();
}

#[test]
#[needs(Namespaces, NoEmulator)]
fn at_all_addresses_a_move_only_concerns_the_clients_of_its_vip() {
    let printer = Printer::start(Printer::at_all_addresses);
    let (_first_client, first) = (send_job(), printer.take_job());
    let cut = begin_job(VIP);
    let _finished = send_job();
    let mut bystander = begin_job(NODE_ADDRESS);
    let sensor = begin_job(NODE_ADDRESS);

    printer.rig.hold(false);
    assert_eq!(wait_for_error(&cut), ErrorKind::ConnectionReset);
    reset(sensor, &printer.rig);
    printer.assert_prints_in_turn(first, 1);

    send_fin(&bystander);
    printer.take_job().write_all(b"done").expect("write");
    assert_eq!(read_out(&mut bystander), (b"done".to_vec(), Ok(())));

    let mut reading = printer.taken.recv_timeout(LONG).expect("the forwarder connects");
    assert_receives(&mut reading, JOB_BYTES, Err(ErrorKind::ConnectionReset));
}

#[test]
#[needs(Namespaces, NoEmulator)]
fn a_stop_closes_its_port_at_once_and_does_not_wait_for_the_last_close() {
    let printer = Printer::start(Printer::at_all_addresses);
    let _clients = [send_job(), send_job()];
    let unfinished = begin_job(NODE_ADDRESS);
    let first = printer.take_job();

    let stop = printer.begin_stop();
    assert_eq!(wait_for_error(&unfinished), ErrorKind::ConnectionReset);
    wait_for_turn(&printer.rig);
    assert!(is_refused(NODE_ADDRESS));

    // That is longer than a stop waits for an unfinished upload.
    lab::never_within("the next job", Duration::from_secs(5), || printer.taken.try_recv().ok());
    drop(first);
    let _last = printer.take_job();
    lab::wait_until("the stop ends", LONG, || stop.is_finished());
}

#[test]
#[needs(Namespaces, NoEmulator)]
fn a_removed_listener_delivers_its_jobs_also_if_it_comes_back() {
    let printer = Printer::start(|_| {});
    let (_first_client, first) = (send_job(), printer.take_job());
    let (_finished, unfinished) = (send_job(), begin_job(VIP));

    printer.reload(vec![]);
    assert_eq!(wait_for_error(&unfinished), ErrorKind::ConnectionReset);
    assert!(is_refused(VIP));

    printer.reload(vec![printer.config.clone()]);
    let _new_client = send_job();
    printer.assert_prints_in_turn(first, 2);
}

#[test]
#[needs(Namespaces, NoEmulator)]
fn with_close_when_down_a_removed_listener_delivers_nothing() {
    let printer = Printer::start(|options| options.config.balancers[0].close_when_down = true);
    let (_first_client, _first) = (send_job(), printer.take_job());
    let waiting = send_job();

    printer.reload(vec![]);
    assert_eq!(wait_for_error(&waiting), ErrorKind::ConnectionReset);
    printer.assert_no_job();
}

#[test]
#[needs(Namespaces, NoEmulator)]
fn jobs_beyond_the_limit_of_the_node_are_reset_and_counted() {
    let log = collect_log();
    let printer = Printer::start(|options| options.limits.max_connections = 3);
    let (_first_client, first) = (send_job(), printer.take_job());
    let clients: Vec<_> = (0..6).map(|_| send_job()).collect();

    printer.rig.hold(false);
    for client in &clients[2..] {
        assert_eq!(wait_for_error(client), ErrorKind::ConnectionReset);
    }
    assert!(log().iter().any(|line| line.contains("reset 4 waiting clients")), "{:?}", log());
    printer.assert_prints_in_turn(first, 2);
}

#[test]
#[needs(Namespaces, NoEmulator)]
fn jobs_that_fill_the_limit_of_the_node_shut_no_other_load_balancer_out() {
    let printer = Printer::start(|options| {
        options.limits.max_connections = 4;
        options.config.balancers.push(balancer(PORT + 1, false, &[backend(echo)]));
    });
    let (_first_client, first) = (send_job(), printer.take_job());
    let _clients: Vec<_> = (0..6).map(|_| send_job()).collect();

    printer.rig.hold(false);
    check_echo(&pattern(), connect_to(NODE_ADDRESS, PORT + 1), 0, 100);
    printer.assert_prints_in_turn(first, 3);
}

/// The connections that the move ends make room, however long that takes.
#[test]
#[needs(Namespaces, NoEmulator, Processor)]
fn jobs_that_wait_for_the_limit_of_the_node_are_delivered() {
    const IDLE_CLIENTS: usize = 1000;
    const JOBS: usize = 900;
    let printer = Printer::start(|options| {
        options.limits.max_connections = IDLE_CLIENTS;
        let mut unlimited =
            BalancerConfig { port: PORT + 1, ..options.config.balancers[0].clone() };
        unlimited.backends[0].max_connections = None;
        options.config.balancers.push(unlimited);
    });
    let accept = || printer.taken.recv_timeout(LONG).expect("the forwarder connects");
    let _idle: Vec<_> = (0..IDLE_CLIENTS).map(|_| (connect_to(VIP, PORT + 1), accept())).collect();

    let clients: Vec<_> = (0..JOBS).map(|_| connect_to(VIP, PORT)).collect();
    for mut client in &clients {
        client.write_all(b"!").expect("write");
        client.shutdown(std::net::Shutdown::Write).expect("shutdown");
    }
    clients.iter().for_each(wait_for_ack);

    printer.rig.hold(false);
    for _ in 0..JOBS {
        assert_eq!(read_out(&mut accept()), (b"!".to_vec(), Ok(())));
    }
}

/// Each second, one waiting client finds that the second printer is still off.
#[test]
#[needs(Namespaces)]
fn a_client_that_one_backend_refuses_waits_for_a_place_at_the_other() {
    let printer = Printer::start(|options| {
        options.config.balancers[0].backends.push(unused_address().into());
    });
    let (_first_client, first) = (send_job(), printer.take_job());
    let _second_client = send_job();

    printer.rig.until("more tries than a client has retries", |status| {
        status.backends[1].failed > 4 || status.no_backend > 0
    });
    assert_eq!(printer.rig.counters().no_backend, 0);
    drop(first);
    printer.take_job();
}

/// Like `while true; do nc -l 9100; done`, which refuses connections between two jobs.
#[test]
#[needs(Namespaces, NoEmulator)]
fn a_backend_that_only_listens_between_its_jobs_gets_all_of_them() {
    const JOBS: usize = 8;
    let backend = SocketAddr::new(VIP, PORT + 1);
    let printer = Printer::start(|options| {
        options.config.balancers[0].backends[0].target = BackendTarget::Address(backend);
    });
    let take_job = || {
        let listener = TcpListener::bind(backend).expect("the port is free");
        SockRef::from(&listener).set_read_timeout(Some(LONG)).expect("option");
        with_timeouts(listener.accept().expect("the forwarder connects").0)
    };

    let (_first_client, mut job) = (send_job(), take_job());
    let _clients: Vec<_> = (1..JOBS).map(|_| send_job()).collect();
    let stop = printer.begin_stop();
    for _ in 1..JOBS {
        assert_receives(&mut job, JOB_BYTES, Ok(()));
        let refusals = printer.rig.counters().backends[0].failed;
        drop(job);
        printer.rig.until("a job is refused", |status| status.backends[0].failed > refusals);
        wait_for_turn(&printer.rig);
        job = take_job();
    }
    assert_receives(&mut job, JOB_BYTES, Ok(()));
    lab::wait_until("the stop ends", LONG, || stop.is_finished());
}

/// One after the other, their retries would take minutes.
#[test]
#[needs(Namespaces)]
fn the_clients_of_a_backend_that_stays_closed_do_not_wait_for_each_other() {
    lab::sh("ip link set lo up");
    assert_all_jobs_are_reset(unused_address());
}

#[test]
#[needs(Namespaces)]
fn the_clients_of_a_machine_that_is_off_do_not_wait_for_each_other() {
    lab::sh("ip link set lo up");
    let (address, _silent) = silent_address();
    assert_all_jobs_are_reset(address);
}

fn assert_all_jobs_are_reset(backend: SocketAddr) {
    const JOBS: u64 = 60;
    let printer = Printer::start(|options| {
        options.config.balancers[0].backends[0].target = BackendTarget::Address(backend);
    });
    let _clients: Vec<_> = (0..JOBS).map(|_| send_job()).collect();
    printer.rig.until("all are reset", |status| status.no_backend == JOBS);
}

/// As with HAProxy, a refusal only costs the retries of the client whose turn it is.
#[test]
#[needs(Namespaces)]
fn a_client_that_retries_keeps_its_place() {
    lab::sh("ip link set lo up");
    let printer = Printer::start(|options| {
        options.config.balancers[0].backends[0].target = BackendTarget::Address(unused_address());
    });
    let pause = printer.rig.stop();
    let _clients = [send_job(), send_job(), send_job()];
    drop(pause);

    printer.rig.until("the first job has used up its retries", |status| {
        assert!(status.accepted <= 1 || status.no_backend > 0, "another job tries too: {status:?}");
        status.no_backend > 0
    });
}

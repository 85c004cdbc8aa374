//! `log: all` with readers that are slow, hang, or have a limit. `forwarder::connection_log` has the lines.

use lab::net::VIP4;
use lab::node::{kube_vip, write_config};
use lab::{Backend, Host, Kind, Lab, NodeConfig, secs, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::fstat;
use nix::unistd::Pid;
use std::io::{self, Read};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Child;
use std::thread::{self, JoinHandle};

/// A single node whose standard error is given by the test.
struct Logging {
    node: Child,
    client: Host,
    _backend: Backend,
}

impl Logging {
    fn start(lab: &Lab, log: OwnedFd, journal_stream: &str) -> Self {
        let (host, client) = (lab.host("n1"), lab.host("client"));
        let _backend = Backend::start(&lab.host("web"), 80, Kind::Name);
        let mut config = NodeConfig::single(&host);
        config
            .balancers
            .push(format!("{{listen: 'vip:80', log: all, backends: [{}]}}", _backend.yaml()));

        let mut command = kube_vip();
        command.args(["start", "-c"]).arg(write_config("n1", &config.yaml()));
        command.env("JOURNAL_STREAM", journal_stream).stderr(log);
        let node = host.enter(|| command.spawn()).expect("it starts");
        wait_until("the VIP is held", secs(20), || host.has(VIP4));
        Self { node, client, _backend }
    }

    fn visit(&self, times: usize) {
        self.client.enter(|| {
            for _ in 0..times {
                let stream = TcpStream::connect((VIP4, 80)).expect("the VIP answers");
                stream.set_read_timeout(Some(secs(20))).expect("option");
                assert_eq!(io::read_to_string(stream).expect("the backend answers"), "web\n");
            }
        });
    }

    fn stop(mut self) {
        kill(Pid::from_raw(self.node.id() as i32), Signal::SIGTERM).expect("it runs");
        assert!(self.node.wait().expect("it ends").success());
    }
}

fn read_all(log: impl Read + Send + 'static) -> JoinHandle<String> {
    thread::spawn(|| io::read_to_string(log).expect("the log is text"))
}

#[test]
#[needs(Namespaces, Processor)]
fn a_reader_that_pauses_delays_no_client_and_misses_no_line() {
    // Their lines would fill two pipes.
    const CLIENTS: usize = 1100;
    let (reader, writer) = io::pipe().expect("a pipe");
    let logging = Logging::start(&Lab::new(), writer.into(), "");
    logging.visit(CLIENTS);

    let log = read_all(reader);
    logging.stop();
    assert_eq!(log.join().expect("it ends").matches(" out=4 end=").count(), CLIENTS);
}

#[test]
#[needs(Namespaces, Processor)]
fn a_reader_that_hangs_still_finds_the_lines_about_the_vip() {
    let (reader, writer) = io::pipe().expect("a pipe");
    let logging = Logging::start(&Lab::new(), writer.into(), "");
    logging.visit(1100);
    logging.stop();

    let log = io::read_to_string(reader).expect("the log is text");
    let (_, after_stop) = log.split_once("stopping: ").expect(&log);
    assert!(after_stop.contains(&VIP4.to_string()) && after_stop.contains("stopped in"), "{log}");
}

/// The emulator needs more than journald's 30 s for so many clients.
#[test]
#[needs(Namespaces, NoEmulator, Processor)]
fn journald_gets_fewer_lines_than_it_accepts_and_the_number_of_the_rest() {
    const CLIENTS: usize = 10_500;
    let (reader, writer) = UnixStream::pair().expect("a socket pair");
    let stream = fstat(&writer).map(|stat| format!("{}:{}", stat.st_dev, stat.st_ino));
    let log = read_all(reader);
    let logging = Logging::start(&Lab::new(), writer.into(), &stream.expect("it is open"));

    let started = std::time::Instant::now();
    logging.visit(CLIENTS);
    logging.stop();
    let intervals = started.elapsed().as_secs() as usize / 30 + 1;

    let log = log.join().expect("it ends");
    let count_skipped =
        |line: &str| line.strip_prefix("<4>skipped ")?.split(' ').next()?.parse::<usize>().ok();
    let written = log.matches("<6>balancer=").count();
    assert_eq!(written + log.lines().filter_map(count_skipped).sum::<usize>(), CLIENTS);
    assert!((6000..9000 * intervals).contains(&written), "{written} lines");
}

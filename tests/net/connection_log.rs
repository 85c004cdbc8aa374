//! `log: all` with readers that are slow, hang, or have a limit. `forwarder::connection_log` has the lines.

use lab::net::VIP4;
use lab::node::{kube_vip, write_config};
use lab::{Backend, Host, Kind, Lab, NodeConfig, secs, wait_until};
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::fstat;
use nix::unistd::Pid;
use std::io::{self, Read};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Child;
use std::thread::{self, JoinHandle};

/// A single node whose standard error is given by the test.
struct Logging {
    node: Child,
    host: Host,
    file: PathBuf,
    client: Host,
    web: Host,
    backend: Option<Backend>,
}

impl Logging {
    fn start(lab: &Lab, log: OwnedFd, journal_stream: &str) -> Self {
        let (host, client) = (lab.host("n1"), lab.host("client"));
        let web = lab.host("web");
        let backend = Backend::start(&web, 80, Kind::Name);
        let mut config = NodeConfig::single(&host);
        config
            .balancers
            .push(format!("{{listen: 'vip:80', log: all, backends: [{}]}}", backend.yaml()));

        let file = write_config("n1", &config.yaml());
        let mut command = kube_vip();
        command.args(["start", "-c"]).arg(&file);
        command.env("JOURNAL_STREAM", journal_stream).stderr(log);
        let node = host.enter(|| command.spawn()).expect("it starts");
        wait_until("the VIP is held", secs(20), || host.has(VIP4));
        Self { node, host, file, client, web, backend: Some(backend) }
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

    fn visit_dead_backend(&mut self) {
        self.backend.take().expect("it still runs").kill(&self.web);
        let stream = self.client.enter(|| TcpStream::connect((VIP4, 80))).expect("the VIP answers");
        assert!(io::read_to_string(stream).is_err());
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

/// As a slow terminal is, such a pipe is full before the flood leaves room.
#[test]
#[needs(Namespaces, Processor)]
fn a_flood_that_fills_a_small_pipe_costs_no_other_line() {
    let (reader, writer) = io::pipe().expect("a pipe");
    fcntl(&writer, FcntlArg::F_SETPIPE_SZ(8 << 10)).expect("it is empty");
    let logging = Logging::start(&Lab::new(), writer.into(), "");
    logging.visit(300);

    let reload = logging.host.run(kube_vip().args(["reload", "-c"]).arg(&logging.file));
    assert!(reload.status.success(), "{reload:?}");
    let log = read_all(reader);
    logging.stop();
    assert!(log.join().expect("it ends").contains("nothing has changed"));
}

/// The emulator needs more than journald's 30 s for so many clients.
#[test]
#[needs(Namespaces, NoEmulator, Processor)]
fn journald_gets_fewer_lines_than_it_accepts_and_the_number_of_the_rest() {
    const CLIENTS: usize = 10_500;
    let (reader, writer) = UnixStream::pair().expect("a socket pair");
    let stream = fstat(&writer).map(|stat| format!("{}:{}", stat.st_dev, stat.st_ino));
    let log = read_all(reader);
    let mut logging = Logging::start(&Lab::new(), writer.into(), &stream.expect("it is open"));

    let started = std::time::Instant::now();
    logging.visit(CLIENTS);
    logging.visit_dead_backend();
    logging.stop();
    let intervals = started.elapsed().as_secs() as usize / 30 + 1;

    let log = log.join().expect("it ends");
    let count_skipped =
        |line: &str| line.strip_prefix("<4>skipped ")?.split(' ').next()?.parse::<usize>().ok();
    let written = log.matches("<6>balancer=").count();
    assert_eq!(written + log.lines().filter_map(count_skipped).sum::<usize>(), CLIENTS);
    assert!((6000..9000 * intervals).contains(&written), "{written} lines");
    assert!(log.contains(" end=no-backend"), "the flood has hidden an error");
}

//! A forwarder that wakes up after the deadline of its VIP, while the daemon doesn't know yet whether
//! another node has taken it.
use super::rig::*;
use super::slow_transfer::*;
use kube_vip_balancer::{ForwarderOptions, HoldDeadline};
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::tcp;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::sync::mpsc::Receiver;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Longer than [`CONNECT_TIMEOUT`] and the next sweep.
const A_WHILE: Duration = Duration::from_secs(3);

/// A forwarder that holds its VIP until `deadline`.
struct Holder {
    rig: Rig,
    deadline: HoldDeadline,
}

impl Holder {
    fn start(options: ForwarderOptions) -> Self {
        let holder = Self { rig: Rig::with(options), deadline: HoldDeadline::new(Instant::NEVER) };
        holder.rig.control.start_serving(VIP, holder.deadline.clone());
        holder
    }

    /// Runs `meanwhile` while the forwarder is frozen. It wakes up after the deadline, without a word
    /// from the daemon.
    fn freeze<T>(&self, meanwhile: impl FnOnce() -> T) -> T {
        let until = clock::now() + Duration::from_millis(200);
        self.rig.control.set_deadline(&self.deadline, until);
        wait_for_turn(&self.rig);

        let frozen = self.rig.stop();
        let result = meanwhile();
        lab::wait_until("the deadline has passed", LONG, || clock::now() > until);
        drop(frozen);
        result
    }

    fn renew(&self) {
        self.rig.control.set_deadline(&self.deadline, Instant::NEVER);
    }
}

/// Two clients that have sent a command during a freeze: one in a dialogue, and one that was new.
struct Commands {
    holder: Holder,
    clients: [TcpStream; 2],
    servers: [TcpStream; 2],
}

fn start_tcp() -> (Holder, Receiver<TcpStream>) {
    lab::sh("ip link set lo up");
    let (address, taken) = manual_backend();
    let mut config = balancer(0, true, &[address]);
    config.timeouts.connect = CONNECT_TIMEOUT;
    (Holder::start(spec(vec![config])), taken)
}

fn begin_dialogue(rig: &Rig, taken: &Receiver<TcpStream>) -> (TcpStream, TcpStream) {
    let mut client = rig.connect();
    let mut server = taken.recv_timeout(LONG).expect("the forwarder connects");
    server.write_all(b"+PONG").expect("write");
    client.read_exact(&mut [0; 5]).expect("read");
    (client, server)
}

impl Commands {
    fn send_during_freeze() -> Self {
        let (holder, taken) = start_tcp();
        let (mut old_client, old_server) = begin_dialogue(&holder.rig, &taken);
        let new_client = holder.freeze(|| {
            let mut new_client = holder.rig.connect();
            send(&mut old_client, 10);
            send(&mut new_client, 10);
            new_client
        });

        let new_server = taken.recv_timeout(LONG).expect("the forwarder connects");
        let commands =
            Self { holder, clients: [old_client, new_client], servers: [old_server, new_server] };
        commands.assert_held_back();
        commands
    }

    #[track_caller]
    fn assert_held_back(&self) {
        lab::never_within("a command", A_WHILE, || {
            self.servers.iter().find(|server| tcp::count_unread(server.as_fd()) > 0)
        });
    }

    fn assert_delivered(mut self) {
        for (client, server) in self.clients.iter_mut().zip(&mut self.servers) {
            assert_eq!(pattern().check(server, 0, 10), 10);
            server.write_all(b"+OK").expect("write");
            client.read_exact(&mut [0; 3]).expect("the connection goes on");
        }
        assert_eq!(self.holder.rig.counters().backends[0].failed, 0);
    }
}

#[test]
#[needs(Namespaces)]
fn old_commands_are_dropped_if_the_vip_has_moved() {
    let Commands { holder, mut servers, clients: _clients } = Commands::send_during_freeze();
    holder.rig.hold(false);
    for server in &mut servers {
        assert_eq!(read_out(server), (vec![], Err(ErrorKind::ConnectionReset)));
    }
}

#[test]
#[needs(Namespaces)]
fn commands_go_on_if_the_deadline_is_renewed() {
    let commands = Commands::send_during_freeze();
    commands.holder.renew();
    commands.assert_delivered();
}

#[test]
#[needs(Namespaces)]
fn a_paused_vip_only_goes_on_when_it_is_back() {
    let commands = Commands::send_during_freeze();
    commands.holder.rig.control.pause_serving(VIP);
    commands.holder.renew();
    commands.assert_held_back();

    commands.holder.rig.hold(true);
    commands.assert_delivered();
}

/// A node that is cut off from its peers may never learn who has the VIP.
#[test]
#[needs(Namespaces)]
fn what_a_move_would_deliver_is_not_held_back() {
    let (holder, taken) = start_tcp();
    let (mut finished, mut server) = begin_dialogue(&holder.rig, &taken);
    holder.freeze(|| {
        send(&mut finished, 10);
        send_fin(&finished);
    });
    assert_receives(&mut server, 10, Ok(()));
}

#[test]
#[needs(Namespaces)]
fn datagrams_wait_until_the_vip_is_back_or_lost() {
    lab::sh("ip link set lo up");
    let server = UdpSocket::bind("127.0.0.1:0").expect("bind");
    let mut config = balancer(0, true, &[server.local_addr().expect("an address")]);
    config.udp = true;
    let holder = Holder::start(spec(vec![config]));
    let client = UdpSocket::bind("127.0.0.1:0").expect("bind");
    client.connect((VIP, holder.rig.ports[0])).expect("connect");

    let mut buffer = [0; 3];
    server.set_read_timeout(Some(A_WHILE)).expect("option");
    holder.freeze(|| client.send(b"old").expect("send"));
    assert!(server.recv(&mut buffer).is_err(), "it was forwarded");
    holder.rig.hold(false);
    wait_for_turn(&holder.rig);

    holder.rig.control.start_serving(VIP, holder.deadline.clone());
    holder.freeze(|| client.send(b"new").expect("send"));
    holder.renew();
    server.set_read_timeout(Some(LONG)).expect("option");
    server.recv(&mut buffer).expect("it is forwarded");
    assert_eq!(&buffer, b"new");
}

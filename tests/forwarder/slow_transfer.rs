//! A connection through a forwarder whose reader takes little data at a time, so that the rest waits
//! in known places.
use super::rig::*;
use kube_vip_balancer::ForwarderOptions;
use kube_vip_sys::tcp;
use socket2::{Domain, Socket, Type};
use std::io::ErrorKind;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::thread;

/// The receive buffer of clients and backends.
pub const READER_BUFFER_BYTES: usize = 8 << 10;
/// So much fits into the forwarder's send queue.
pub const FITS_SEND_QUEUE: u64 = 150_000;
/// Of so much, a part stays in the socket at which the forwarder has received it.
pub const EXCEEDS_SEND_QUEUE: u64 = 800_000;

/// The command for the forwarder's network that makes these two sizes true.
pub const SET_BUFFER_SIZES: &str = "echo '4096 2097152 2097152' > /proc/sys/net/ipv4/tcp_rmem
    echo '4096 524288 524288' > /proc/sys/net/ipv4/tcp_wmem";

#[derive(Clone, Copy, Debug)]
pub enum Direction {
    Download,
    Upload,
}

/// A connection through a forwarder of its own.
pub struct Transfer {
    pub rig: Rig,
    pub backend: SocketAddr,
    pub sender: TcpStream,
    pub reader: TcpStream,
}

/// Runs `test` for both directions at once, in a network whose buffers have fixed sizes.
pub fn in_both_directions(test: impl Fn(Direction) + Sync) {
    set_buffer_sizes();
    thread::scope(|scope| {
        scope.spawn(|| test(Direction::Download));
        scope.spawn(|| test(Direction::Upload));
    });
}

pub fn set_buffer_sizes() {
    lab::sh("ip link set lo up mtu 1500");
    lab::sh(SET_BUFFER_SIZES);
}

pub fn connect(direction: Direction, configure: impl FnOnce(&mut ForwarderOptions)) -> Transfer {
    let (backend, listener) = reserved_address();
    listener.set_recv_buffer_size(READER_BUFFER_BYTES).expect("option");
    listener.listen(1).expect("listen");

    let mut options = spec(vec![balancer(0, true, &[backend])]);
    configure(&mut options);
    let rig = Rig::with(options);
    rig.hold(true);

    let client = Socket::new(Domain::IPV4, Type::STREAM, None).expect("socket");
    client.set_recv_buffer_size(READER_BUFFER_BYTES).expect("option");
    client.connect(&SocketAddr::new(VIP, rig.ports[0]).into()).expect("the forwarder listens");
    let client = with_timeouts(client.into());
    let server = with_timeouts(listener.accept().expect("the forwarder connects").0.into());
    rig.until("the backend's connect was seen", |status| status.backends[0].connected == 1);

    match direction {
        Direction::Download => Transfer { rig, backend, sender: server, reader: client },
        Direction::Upload => Transfer { rig, backend, sender: client, reader: server },
    }
}

pub fn pattern() -> Pattern {
    Pattern::new(9)
}

/// Sends `len` bytes, and waits until the forwarder's kernel has acknowledged them.
pub fn send(sender: &mut TcpStream, len: u64) {
    pattern().write(sender, 0, len).expect("write");
    wait_for_ack(sender);
}

/// Waits until the forwarder has handled the events that its sockets have now.
pub fn wait_for_turn(rig: &Rig) {
    // The first call may be served in the same turn as those events, and before them.
    rig.counters();
    rig.counters();
}

pub fn reset(sender: TcpStream, rig: &Rig) {
    rst(sender);
    wait_for_turn(rig);
}

/// Sends a FIN, and waits until the forwarder's kernel has acknowledged it.
pub fn send_fin(sender: &TcpStream) {
    sender.shutdown(Shutdown::Write).expect("shutdown");
    wait_for_ack(sender);
}

pub fn wait_for_ack(sender: &TcpStream) {
    lab::wait_until("all is acknowledged", LONG, || tcp::count_unacknowledged(sender.as_fd()) == 0);
}

/// Ends the stream with a FIN. Then the sender's kernel answers with a reset, as it does when the
/// forwarder's keepalive comes a minute after a normal close.
pub fn close_and_refuse_keepalive(sender: TcpStream, rig: &Rig) {
    send_fin(&sender);
    wait_for_turn(rig);
    reset(sender, rig);
}

pub fn wait_for_error(stream: &TcpStream) -> ErrorKind {
    lab::wait_for("a reset", LONG, || stream.take_error().expect("option")).kind()
}

/// Reads to the end, which has to come after exactly `len` bytes of the [`pattern`].
#[track_caller]
pub fn assert_receives(reader: &mut TcpStream, len: u64, end: Result<(), ErrorKind>) {
    assert_eq!(pattern().check(reader, 0, len), len);
    assert_eq!(read_out(reader), (vec![], end));
}

/// Waits until the forwarder's end of `stream` has this state, in the words of ss(8).
pub fn wait_for_peer_state(stream: &TcpStream, state: &str) {
    let own = stream.local_addr().expect("an address");
    let peer = stream.peer_addr().expect("an address");
    let command = format!("ss -Htn state {state} src {peer} dst {own}");
    lab::wait_until(state, LONG, || !lab::sh(&command).trim().is_empty());
}

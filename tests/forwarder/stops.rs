//! What a stop waits for, and what the kernel still delivers when the forwarder has ended.
use super::rig::*;
use super::slow_transfer::*;
use kube_vip_sys::reactor;
use std::io::ErrorKind;
use std::net::TcpStream;
use std::thread::{self, JoinHandle};
use std::time::Duration;

fn begin_stop(rig: &Rig) -> JoinHandle<()> {
    let control = rig.control.clone();
    thread::spawn(move || reactor::block_on(control.finish_deliveries()).expect("epoll works"))
}

fn wait_for_end(stop: &JoinHandle<()>) {
    lab::wait_until("the stop ends", LONG, || stop.is_finished());
}

#[test]
#[needs(Namespaces)]
fn a_stop_waits_for_a_finished_upload() {
    set_buffer_sizes();
    let Transfer { rig, mut sender, mut reader, .. } = connect(Direction::Upload, |_| {});
    send(&mut sender, EXCEEDS_SEND_QUEUE);
    send_fin(&sender);

    let stop = begin_stop(&rig);
    lab::never_within("the end", Duration::from_secs(6), || stop.is_finished().then_some(()));
    assert_receives(&mut reader, EXCEEDS_SEND_QUEUE, Ok(()));
    wait_for_end(&stop);
}

#[test]
#[needs(Namespaces)]
fn a_stop_waits_briefly_for_an_unfinished_upload_and_fakes_no_end() {
    set_buffer_sizes();
    let Transfer { rig, mut sender, mut reader, .. } = connect(Direction::Upload, |_| {});
    send(&mut sender, FITS_SEND_QUEUE);

    let began = std::time::Instant::now();
    wait_for_end(&begin_stop(&rig));
    assert!(began.elapsed() >= Duration::from_secs(3), "{:?}", began.elapsed());

    drop(rig);
    assert_eq!(read_out(&mut reader).1, Err(ErrorKind::ConnectionReset));
}

#[test]
#[needs(Namespaces)]
fn a_stop_does_not_wait_for_a_dead_backend() {
    set_buffer_sizes();
    let Transfer { rig, mut sender, reader, .. } =
        connect(Direction::Upload, |options| options.limits.user_timeout = 100 * LONG);
    set_outage(&reader, true);
    send(&mut sender, 100);
    send_fin(&sender);

    wait_for_end(&begin_stop(&rig));
}

/// Like print jobs behind `maxConnections: 1`, of which the first is cut and never taken.
#[test]
#[needs(Namespaces, NoEmulator)]
fn a_stop_delivers_the_uploads_that_wait_and_then_closes_its_port() {
    set_buffer_sizes();
    let (address, listener) = reserved_address();
    listener.set_recv_buffer_size(READER_BUFFER_BYTES).expect("option");
    listener.set_read_timeout(Some(LONG)).expect("option");
    listener.listen(1).expect("listen");
    let accept = || with_timeouts(listener.accept().expect("the forwarder connects").0.into());

    let mut config = balancer(0, false, &[address]);
    config.backends[0].max_connections = Some(1);
    let rig = Rig::with(spec(vec![config]));
    let (mut first, _stuck) = (rig.connect(), accept());
    send(&mut first, FITS_SEND_QUEUE);

    let mut waiting = rig.connect();
    send(&mut waiting, 100);
    send_fin(&waiting);

    let stop = begin_stop(&rig);
    assert_receives(&mut accept(), 100, Ok(()));
    wait_for_end(&stop);
    lab::wait_until("the port is closed", LONG, || {
        TcpStream::connect((VIP, rig.ports[0])).is_err()
    });
}

#[test]
#[needs(Namespaces)]
fn the_kernel_delivers_a_whole_upload_after_the_exit_unless_it_must_be_fenced() {
    set_buffer_sizes();
    for close_when_down in [false, true] {
        let Transfer { rig, mut sender, mut reader, .. } = connect(Direction::Upload, |options| {
            options.config.balancers[0].close_when_down = close_when_down;
        });
        send(&mut sender, FITS_SEND_QUEUE);
        send_fin(&sender);
        wait_for_peer_state(&reader, "fin-wait-1");

        drop(rig);
        if close_when_down {
            assert_eq!(wait_for_error(&reader), ErrorKind::ConnectionReset);
        } else {
            assert_receives(&mut reader, FITS_SEND_QUEUE, Ok(()));
        }
    }
}

/// While the upload was cut, its socket was set to reset at the exit.
#[test]
#[needs(Namespaces)]
fn the_kernel_delivers_an_upload_that_has_become_whole_after_a_move() {
    set_buffer_sizes();
    let Transfer { rig, mut sender, mut reader, .. } = connect(Direction::Upload, |_| {});
    send(&mut sender, EXCEEDS_SEND_QUEUE);
    send_fin(&sender);
    rig.hold(false);
    lab::never_within("a reset", Duration::from_secs(3), || {
        (rig.counters().open == 0).then_some(())
    });

    let read = pattern().check(&mut reader, 0, EXCEEDS_SEND_QUEUE - FITS_SEND_QUEUE);
    wait_for_peer_state(&reader, "fin-wait-1");
    drop(rig);
    assert_eq!(pattern().check(&mut reader, read, u64::MAX), EXCEEDS_SEND_QUEUE);
}

/// The client is at a node address, which stays.
#[test]
#[needs(Namespaces)]
fn the_kernel_delivers_a_whole_download_after_a_stop() {
    set_buffer_sizes();
    let Transfer { rig, mut sender, mut reader, .. } = connect(Direction::Download, |_| {});
    send(&mut sender, FITS_SEND_QUEUE);
    send_fin(&sender);
    wait_for_peer_state(&reader, "fin-wait-1");

    wait_for_end(&begin_stop(&rig));
    drop(rig);
    assert_receives(&mut reader, FITS_SEND_QUEUE, Ok(()));
}

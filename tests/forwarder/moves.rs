//! What becomes of the data that is on its way when the VIP leaves. No keeper runs here, so a client
//! is only reset when the forwarder has emptied its socket.
use super::rig::*;
use super::slow_transfer::*;
use kube_vip_balancer::BackendHealth;
use kube_vip_sys::epoll::MAX_EVENTS_PER_WAIT;
use kube_vip_sys::{reactor, tcp};
use std::io::{ErrorKind, Read, Write};
use std::time::Duration;

/// Sends a few bytes from the backend to the client, which makes their connection a dialogue.
fn greet(Transfer { sender: client, reader: server, .. }: &mut Transfer) {
    server.write_all(b"hello").expect("write");
    client.read_exact(&mut [0; 5]).expect("read");
}

#[test]
#[needs(Namespaces)]
fn a_finished_upload_arrives_whole() {
    set_buffer_sizes();
    for len in [FITS_SEND_QUEUE, EXCEEDS_SEND_QUEUE] {
        let mut transfer = connect(Direction::Upload, |_| {});
        greet(&mut transfer);
        let Transfer { rig, mut sender, mut reader, .. } = transfer;
        send(&mut sender, len);
        send_fin(&sender);

        rig.hold(false);
        assert_receives(&mut reader, len, Ok(()));
        assert_eq!(read_out(&mut sender), (vec![], Err(ErrorKind::ConnectionReset)));
    }
}

#[test]
#[needs(Namespaces)]
fn a_fin_counts_before_the_forwarder_has_seen_its_event() {
    set_buffer_sizes();
    let other_balancers = vec![balancer(0, false, &[unused_address()]); 2 * MAX_EVENTS_PER_WAIT];
    let mut transfer =
        connect(Direction::Upload, |options| options.config.balancers.extend(other_balancers));
    greet(&mut transfer);
    let Transfer { rig, mut sender, mut reader, .. } = transfer;

    // The events of other clients come first.
    let stopped = rig.stop();
    let _others: Vec<_> = rig.ports[1..].iter().map(|&port| connect_to(VIP, port)).collect();
    send(&mut sender, FITS_SEND_QUEUE);
    send_fin(&sender);
    let lost = rig.control.stop_serving(VIP);
    drop(stopped);

    reactor::block_on(lost).expect("epoll works");
    assert_receives(&mut reader, FITS_SEND_QUEUE, Ok(()));
}

#[test]
#[needs(Namespaces)]
fn a_cut_stream_arrives_and_ends_with_a_reset() {
    set_buffer_sizes();
    for len in [FITS_SEND_QUEUE, EXCEEDS_SEND_QUEUE] {
        let Transfer { rig, mut sender, mut reader, .. } = connect(Direction::Upload, |_| {});
        send(&mut sender, len);

        rig.hold(false);
        assert_receives(&mut reader, len, Err(ErrorKind::ConnectionReset));
    }
}

/// Like `nc -l` with nothing to say.
#[test]
#[needs(Namespaces)]
fn an_upload_arrives_at_a_backend_that_has_sent_its_fin_first() {
    set_buffer_sizes();
    for end in [Ok(()), Err(ErrorKind::ConnectionReset)] {
        let mut transfer = connect(Direction::Upload, |_| {});
        greet(&mut transfer);
        let Transfer { rig, mut sender, mut reader, .. } = transfer;
        send_fin(&reader);
        assert_eq!(read_out(&mut sender), (vec![], Ok(())));

        send(&mut sender, EXCEEDS_SEND_QUEUE);
        if end.is_ok() {
            send_fin(&sender);
        }

        rig.hold(false);
        assert_receives(&mut reader, EXCEEDS_SEND_QUEUE, end);
    }
}

#[test]
#[needs(Namespaces)]
fn a_backend_may_pause_after_a_move() {
    set_buffer_sizes();
    let limit = Duration::from_secs(3);
    let Transfer { rig, mut sender, mut reader, .. } =
        connect(Direction::Upload, |options| options.limits.user_timeout = limit);
    send(&mut sender, FITS_SEND_QUEUE);

    rig.hold(false);
    lab::never_within("a reset", 3 * limit, || (rig.counters().open == 0).then_some(()));
    assert_receives(&mut reader, FITS_SEND_QUEUE, Err(ErrorKind::ConnectionReset));
}

/// A database would keep its locks, and commit after the client's error.
#[test]
#[needs(Namespaces)]
fn a_cut_dialogue_ends_at_once() {
    set_buffer_sizes();
    let mut transfer = connect(Direction::Upload, |_| {});
    greet(&mut transfer);
    let Transfer { rig, mut sender, reader, .. } = transfer;
    send(&mut sender, EXCEEDS_SEND_QUEUE);

    rig.hold(false);
    assert_eq!(rig.counters().open, 0);
    assert_eq!([&sender, &reader].map(wait_for_error), [ErrorKind::ConnectionReset; 2]);
}

/// Like a queue of commands whose first one is slow.
#[test]
#[needs(Namespaces)]
fn a_cut_stream_ends_when_its_backend_begins_to_answer() {
    set_buffer_sizes();
    let Transfer { rig, mut sender, mut reader, .. } = connect(Direction::Upload, |_| {});
    send(&mut sender, EXCEEDS_SEND_QUEUE);
    rig.hold(false);

    reader.write_all(b"done").expect("write");
    assert_eq!(wait_for_error(&reader), ErrorKind::ConnectionReset);
}

/// The client goes on at the next holder, so its request must not arrive when the outage is over.
#[test]
#[needs(Namespaces)]
fn nothing_waits_for_a_silent_backend() {
    set_buffer_sizes();
    for is_finished in [false, true] {
        let Transfer { rig, mut sender, reader, .. } =
            connect(Direction::Upload, |options| options.limits.user_timeout = 100 * LONG);
        set_outage(&reader, true);
        send(&mut sender, 100);
        if is_finished {
            send_fin(&sender);
        }

        rig.hold(false);
        rig.until("closed", |status| status.open == 0);
    }
}

#[test]
#[needs(Namespaces)]
fn close_when_down_still_fences_a_backend() {
    set_buffer_sizes();
    let Transfer { rig, backend, mut sender, reader } = connect(Direction::Upload, |options| {
        options.config.balancers[0].health_checks = vec![check()];
        options.config.balancers[0].close_when_down = true;
    });
    send(&mut sender, FITS_SEND_QUEUE);
    send_fin(&sender);
    rig.hold(false);
    assert_eq!(rig.counters().open, 1);

    let id = member("b0", backend);
    rig.ask(move |forwarder| forwarder.engine().on_health_result(&id, BackendHealth::Down("")));
    assert_eq!(wait_for_error(&reader), ErrorKind::ConnectionReset);
}

/// After a reset, `nc` discards what it hasn't read yet.
#[test]
#[needs(Namespaces)]
fn a_download_that_the_client_has_acknowledged_stays_whole() {
    set_buffer_sizes();
    let Transfer { rig, mut sender, mut reader, .. } = connect(Direction::Download, |_| {});
    send(&mut sender, 100);
    send_fin(&sender);
    wait_for_peer_state(&reader, "fin-wait-2");

    rig.hold(false);
    rig.until("closed", |status| status.open == 0);
    assert_receives(&mut reader, 100, Ok(()));
    assert!(!tcp::is_closed(&reader), "the client was reset");
}

#[test]
#[needs(Namespaces)]
fn a_download_that_is_on_its_way_ends_with_a_reset() {
    set_buffer_sizes();
    for len in [FITS_SEND_QUEUE, EXCEEDS_SEND_QUEUE] {
        let Transfer { rig, mut sender, mut reader, .. } = connect(Direction::Download, |_| {});
        send(&mut sender, len);
        send_fin(&sender);
        wait_for_turn(&rig);

        rig.hold(false);
        assert_eq!(read_out(&mut reader).1, Err(ErrorKind::ConnectionReset));
    }
}

/// The client's socket stays open for its upload, and the end of the download is dropped.
#[test]
#[needs(Namespaces)]
fn a_cut_download_gets_no_fin_while_the_upload_is_delivered() {
    set_buffer_sizes();
    lab::sh("echo '4096 8192 8192' > /proc/sys/net/ipv4/tcp_wmem");
    let Transfer { rig, sender: mut client, reader: mut server, .. } =
        connect(Direction::Upload, |_| {});
    send(&mut client, FITS_SEND_QUEUE);

    // The forwarder reads the download and its FIN at once, but can't send all of it.
    let stopped = rig.stop();
    send(&mut server, 60_000);
    send_fin(&server);
    drop(stopped);
    rig.until("it is read", |status| status.bytes_out == 60_000);

    rig.hold(false);
    wait_for_turn(&rig);
    wait_for_peer_state(&client, "established");
    assert_receives(&mut server, FITS_SEND_QUEUE, Err(ErrorKind::ConnectionReset));
}

/// Like print jobs behind `maxConnections: 1`.
#[test]
#[needs(NoEmulator)]
fn of_the_clients_that_wait_only_those_with_a_fin_get_a_backend() {
    let (address, taken) = manual_backend();
    let mut config = balancer(0, true, &[address]);
    config.backends[0].max_connections = Some(1);
    let rig = Rig::with(spec(vec![config]));
    rig.hold(true);
    let _first = (rig.connect(), taken.recv_timeout(LONG).expect("connected"));

    let [mut unfinished, mut finished] = [rig.connect(), rig.connect()];
    send(&mut unfinished, 10);
    send(&mut finished, 100);
    send_fin(&finished);

    rig.hold(false);
    assert_receives(&mut taken.recv_timeout(LONG).expect("connected"), 100, Ok(()));
    assert_eq!(read_out(&mut unfinished), (vec![], Err(ErrorKind::ConnectionReset)));
    assert_eq!(rig.counters().accepted, 2);
}

#[test]
fn an_unfinished_request_is_not_begun_at_a_backend_that_connects_late() {
    let (silent, _kept) = silent_address();
    let mut config = balancer(0, true, &[silent]);
    config.timeouts.connect = 100 * LONG;
    let rig = Rig::with(spec(vec![config]));
    rig.hold(true);
    let mut client = rig.connect();
    send(&mut client, 10);
    rig.until("it connects", |status| status.open == 1);

    rig.hold(false);
    assert_eq!(rig.counters().open, 0);
}

//! When all backends have reached their `maxConnections`, clients wait in the kernel's accept
//! queue.
use super::rig::*;
use kube_vip_config::{BackendConfig, BalancerConfig, BindAddress};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

fn capped(address: SocketAddr, cap: u32) -> Vec<BalancerConfig> {
    let backend = BackendConfig { max_connections: Some(cap), ..address.into() };
    vec![BalancerConfig::new("b".into(), 0, BindAddress::All, vec![backend])]
}

fn send(rig: &Rig, i: u8) -> TcpStream {
    let mut c = rig.connect();
    c.write_all(&[i]).expect("write");
    c
}

fn receive(mut s: impl Read) -> u8 {
    let mut b = [0];
    s.read_exact(&mut b).expect("read");
    b[0]
}

#[test]
fn waiting_clients_are_served_in_order_within_the_limit() {
    let (a, taken) = manual_backend();
    let rig = Rig::with(spec(capped(a, 2)));
    let mut clients: Vec<_> = (0..12).map(|i| send(&rig, i)).collect();
    let mut open: Vec<_> = (0..2).map(|_| taken.recv_timeout(LONG).expect("connected")).collect();
    open.sort_by_cached_key(|s| receive(s));
    for i in 2..12 {
        assert!(taken.recv_timeout(Duration::from_millis(5)).is_err(), "no more than two at once");
        rst(open.remove(0));
        let mut s = taken.recv_timeout(LONG).expect("a place got free");
        assert_eq!(receive(&mut s), i, "first come, first served");
        open.push(s);
    }
    let mut last = clients.pop().expect("twelve");
    open[1].write_all(b"!").expect("write");
    assert_eq!(receive(&mut last), b'!');
    let s = rig.counters();
    assert_eq!((s.no_backend, s.backends[0].connected), (0, 12));
}

#[test]
fn a_reload_with_a_higher_limit_serves_waiting_clients() {
    let (a, taken) = manual_backend();
    let rig = Rig::with(spec(capped(a, 1)));
    let _clients: Vec<_> = (0..9).map(|i| send(&rig, i)).collect();
    let mut open = vec![taken.recv_timeout(LONG).expect("connected")];
    for places in 2..10 {
        rig.ask(move |c| apply(c, capped(a, places))).expect("nothing to open");
        open.push(taken.recv_timeout(LONG).expect("there is one place more"));
    }
}

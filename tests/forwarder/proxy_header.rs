//! sendProxy: the forwarder sends the client's address to the backend before the first byte.
use super::rig::*;
use kube_vip_config::ProxyVersion;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::sync::mpsc;

fn with_proxy_header(version: ProxyVersion, backends: &[SocketAddr]) -> Rig {
    let mut b = balancer(0, false, backends);
    b.send_proxy = Some(version);
    Rig::with(spec(vec![b]))
}

/// Returns the expected header for the connection `c`, according to the specification.
fn expected_header(c: &TcpStream, version: ProxyVersion) -> Vec<u8> {
    let (from, to) = (c.local_addr().expect("address"), c.peer_addr().expect("address"));
    if version == ProxyVersion::V1 {
        let family = if from.is_ipv4() { "TCP4" } else { "TCP6" };
        return format!(
            "PROXY {family} {} {} {} {}\r\n",
            from.ip(),
            to.ip(),
            from.port(),
            to.port()
        )
        .into_bytes();
    }
    let mut bytes = b"\r\n\r\n\0\r\nQUIT\n\x21".to_vec();
    bytes.extend(if from.is_ipv4() { [0x11, 0, 12] } else { [0x21, 0, 36] });
    for ip in [from.ip(), to.ip()] {
        match ip {
            IpAddr::V4(ip) => bytes.extend(ip.octets()),
            IpAddr::V6(ip) => bytes.extend(ip.octets()),
        }
    }
    bytes.extend([from.port(), to.port()].map(u16::to_be_bytes).concat());
    bytes
}

fn read_header(s: &mut TcpStream, c: &TcpStream, version: ProxyVersion) {
    let wanted = expected_header(c, version);
    let mut got = vec![0; wanted.len()];
    s.read_exact(&mut got).expect("a header comes");
    assert_eq!(got, wanted, "{}", String::from_utf8_lossy(&got));
}

const BOTH: [ProxyVersion; 2] = [ProxyVersion::V1, ProxyVersion::V2];

#[test]
fn the_header_comes_first_whether_or_not_the_client_speaks() {
    let (address, taken) = manual_backend();
    for version in BOTH {
        let rig = with_proxy_header(version, &[address]);
        for speaks in [false, true] {
            let mut c = rig.connect();
            if speaks {
                c.write_all(b"hello").expect("write");
            }
            let mut s = taken.recv_timeout(LONG).expect("connected");
            read_header(&mut s, &c, version);
            if !speaks {
                s.write_all(b"220 ready").expect("write");
                c.read_exact(&mut [0; 9]).expect("a server that speaks first is heard");
                c.write_all(b"hello").expect("write");
            }
            let mut hello = [0; 5];
            s.read_exact(&mut hello).expect("read");
            assert_eq!(&hello, b"hello");
        }
        assert_eq!(rig.counters().bytes_in, 10, "the header is not the client's");
    }
}

#[test]
#[needs(Namespaces)]
fn ipv4_and_ipv6_addresses_reach_the_backend_unchanged() {
    lab::sh(
        "ip link set lo up; ip addr add 10.99.0.1/32 dev lo; ip addr add fd00:99::1/128 dev lo nodad",
    );
    let (address, taken) = manual_backend();
    for version in BOTH {
        let rig = with_proxy_header(version, &[address]);
        for ip in ["127.0.0.1", "::1", "10.99.0.1", "fd00:99::1"] {
            let ip: IpAddr = ip.parse().expect("an address");
            // The kernel can only route to a new IPv6 address after a moment.
            let c = lab::wait_for(&format!("{ip} is reached"), LONG, || {
                TcpStream::connect((ip, rig.ports[0])).ok()
            });
            let c = with_timeouts(c);
            read_header(&mut taken.recv_timeout(LONG).expect("connected"), &c, version);
        }
    }
}

/// Returns the number of data segments that a socket has received (tcpi_data_segs_in). QEMU's user
/// mode returns only four bytes of TCP_INFO.
fn data_segments(s: &TcpStream) -> u32 {
    let mut info = [0u8; 256];
    let mut len = info.len() as libc::socklen_t;
    let fd = std::os::fd::AsRawFd::as_raw_fd(s);
    #[allow(unsafe_code)]
    // SAFETY: `info` and `len` are valid during the call, and `len` is the size of `info`.
    let ret = unsafe {
        libc::getsockopt(
            fd,
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut len,
        )
    };
    assert!(ret == 0 && len > 156, "the kernel tells (since Linux 4.6)");
    u32::from_ne_bytes(info[152..156].try_into().expect("four bytes"))
}

#[test]
#[needs(NoEmulator)]
fn header_and_first_bytes_share_a_segment() {
    let (address, taken) = manual_backend();
    for version in BOTH {
        let rig = with_proxy_header(version, &[address]);
        let mut c = rig.connect();
        let stopped = rig.stop();
        c.write_all(b"hello").expect("write");
        drop(stopped);
        let mut s = taken.recv_timeout(LONG).expect("connected");
        read_header(&mut s, &c, version);
        s.read_exact(&mut [0; 5]).expect("read");
        c.write_all(b"more").expect("write");
        s.read_exact(&mut [0; 4]).expect("read");
        // 3 if the forwarder noticed the connection before the client's first bytes.
        let segments = data_segments(&s);
        assert!((2..=3).contains(&segments), "{segments} segments");
    }
}

#[test]
fn a_backend_tried_after_others_gets_the_header_once() {
    let (address, taken) = manual_backend();
    for version in BOTH {
        let rig = with_proxy_header(version, &[unused_address(), unused_address(), address]);
        for _ in 0..6 {
            let mut c = rig.connect();
            c.write_all(b"hello").expect("write");
            c.shutdown(Shutdown::Write).expect("shutdown");
            let mut s = taken.recv_timeout(LONG).expect("connected");
            read_header(&mut s, &c, version);
            assert_eq!(read_out(&mut s), (b"hello".to_vec(), Ok(())));
        }
        assert!(rig.counters().backends.iter().take(2).all(|b| b.failed > 0));
    }
}

#[test]
fn a_client_that_only_half_closes() {
    let (tell, told) = mpsc::channel();
    let address = backend(move |mut s| {
        let asked = read_out(&mut s);
        s.write_all(b"answer").expect("write");
        tell.send(asked).expect("the test lives");
    });
    for version in BOTH {
        let rig = with_proxy_header(version, &[address]);
        let mut c = rig.connect();
        let (wanted, stopped) = (expected_header(&c, version), rig.stop());
        c.shutdown(Shutdown::Write).expect("shutdown");
        drop(stopped);
        assert_eq!(told.recv_timeout(LONG).expect("asked"), (wanted, Ok(())));
        assert_eq!(read_out(&mut c), (b"answer".to_vec(), Ok(())));
    }
}

#[test]
fn much_data_after_the_header_arrives_intact() {
    let (address, taken) = manual_backend();
    for version in BOTH {
        let rig = with_proxy_header(version, &[address]);
        let c = rig.connect();
        let mut s = taken.recv_timeout(LONG).expect("connected");
        read_header(&mut s, &c, version);
        std::thread::spawn(move || echo(s));
        check_echo(&Pattern::new(31), c, 0, 32 << 20);
        let counters = rig.counters();
        assert_eq!((counters.bytes_in, counters.bytes_out), (32 << 20, 32 << 20));
    }
}

#[test]
fn resets_are_passed_on_after_the_header() {
    let (address, taken) = manual_backend();
    for version in BOTH {
        let rig = with_proxy_header(version, &[address]);
        let (c, mut s) = (rig.connect(), taken.recv_timeout(LONG).expect("connected"));
        read_header(&mut s, &c, version);
        rst(c);
        assert_eq!(read_out(&mut s).1, Err(ErrorKind::ConnectionReset));
        let (mut c, s) = (rig.connect(), taken.recv_timeout(LONG).expect("connected"));
        rst(s);
        assert_eq!(read_out(&mut c).1, Err(ErrorKind::ConnectionReset));
        rig.until("all are closed", |s| s.open == 0);
    }
}

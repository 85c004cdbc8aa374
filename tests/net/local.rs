//! Local services of the node that has an address are reachable at that address, whatever address
//! they are bound to.

use crate::follow::dnsmasq;
use lab::net::{VIP4, VIP6, mac_text};
use lab::{
    Cluster, Host, LAB_DIR, Lab, Node, NodeConfig, Process, STEADY, isolated, isolated_with_users,
    ms, secs, skip, wait_for, wait_until,
};
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::process::Command;

/// Starts a UDP server that replies with its host's name.
pub fn echo(host: &Host, at: SocketAddr) {
    let (socket, name) =
        (host.enter(|| UdpSocket::bind(at).expect("a free port")), host.name().to_owned());
    std::thread::spawn(move || {
        while let Ok((_, from)) = socket.recv_from(&mut [0; 512]) {
            let _ = socket.send_to(name.as_bytes(), from);
        }
    });
}

/// Opens a connected socket, which receives replies only from `to`.
pub fn client_socket(client: &Host, to: SocketAddr) -> UdpSocket {
    let any: IpAddr = if to.is_ipv4() { [0; 4].into() } else { [0u8; 16].into() };
    let socket = client.enter(|| UdpSocket::bind((any, 0)).expect("a free port"));
    socket.set_read_timeout(Some(ms(200))).and_then(|()| socket.connect(to)).expect("a socket");
    socket
}

pub fn ask(socket: &UdpSocket, question: &[u8]) -> Option<Vec<u8>> {
    let mut answer = [0; 512];
    socket.send(question).ok()?;
    socket.recv(&mut answer).ok().map(|len| answer[..len].to_vec())
}

fn start(host: &Host, name: &str, program: &str, config: &str) -> Option<Process> {
    let file = format!("{LAB_DIR}/{name}.conf");
    std::fs::write(&file, config).expect("the lab's directory is writable");
    if Command::new(program).arg("-h").output().is_err() {
        skip(&format!("there is no {program}; apt-get install {program}"));
        return None;
    }
    let flags: &[&str] = if program == "unbound" { &["-d", "-c"] } else { &["-c"] };
    Some(host.spawn(name, Command::new(program).args(flags).arg(file)))
}

/// DNS servers on all addresses, one of which replies from the node's own address; a web server;
/// and services bound only to the node's own addresses.
#[test]
fn local_services_answer_at_the_vip_whatever_they_are_bound_to() {
    isolated("local_services_answer_at_the_vip_whatever_they_are_bound_to", || {
        let lab = Lab::new();
        let (host, client) = (lab.host("n1"), lab.host("client"));
        let own = host.ip4();
        let dnsmasq = (!crate::follow::is_missing()).then(|| dnsmasq(&host));
        let unbound = format!(
            "server: {{}}\n interface: 0.0.0.0@5353\n access-control: 0.0.0.0/0 allow\n chroot: \"\"\n username: \"\"\n do-daemonize: no\n \
             use-syslog: no\n pidfile: \"\"\n local-zone: \"server.lan.\" static\n local-data: \"server.lan. A {own}\"\nremote-control:\n control-enable: no\n"
        );
        let unbound = start(&host, "unbound", "unbound", &unbound.replace("server: {}", "server:"));
        let nginx = "user root root; master_process off; daemon off; pid /run/nginx.pid; error_log stderr; events {} http { access_log off;  client_body_temp_path /run/nginx-body; \
             proxy_temp_path /run/nginx-proxy; fastcgi_temp_path /run/nginx-f; uwsgi_temp_path /run/nginx-u; scgi_temp_path /run/nginx-s; \
             server { listen 0.0.0.0:80; return 200 $server_addr; } }";
        let nginx = start(&host, "nginx", "nginx", nginx);
        echo(&host, (own, 51820).into());
        echo(&host, (host.ip6(), 51820).into());
        echo(&host, "[::]:51821".parse().expect("an address"));
        let mut config = NodeConfig::single(&host);
        config.vips = vec![VIP4.to_string(), format!("\"{VIP6}\"")];
        let node = Node::start(&host, &config);
        wait_until("it has both", secs(20), || node.has_vip() && host.has(VIP6));

        let answers = |to: SocketAddr, question: &[u8]| {
            let socket = client_socket(&client, to);
            wait_for(&format!("{to} answers"), secs(20), || ask(&socket, question))
        };
        for (port, server) in [(53, &dnsmasq), (5353, &unbound)] {
            if server.is_some() {
                let answer = answers((VIP4, port).into(), crate::follow::QUESTION);
                assert!(answer.ends_with(&own.octets()), "port {port}: {answer:?}");
            }
        }
        for to in [
            SocketAddr::from((VIP4, 51820)),
            (VIP4, 51821).into(),
            (VIP6, 51820).into(),
            (VIP6, 51821).into(),
        ] {
            assert_eq!(answers(to, b"?"), b"n1", "{to}");
        }
        if nginx.is_some() {
            let page = wait_for("the web server answers", secs(20), || {
                let mut stream = client.enter(|| TcpStream::connect((VIP4, 80))).ok()?;
                stream.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
                let mut page = String::new();
                stream.read_to_string(&mut page).ok().map(|_| page)
            });
            assert!(
                page.ends_with(&VIP4.to_string()),
                "a server that hears of the address is left alone: {page}"
            );
        }
        let nobody = client_socket(&client, (VIP4, 9).into());
        nobody.send(b"?").expect("sent");
        let refused = nobody.recv(&mut [0; 9]).map_err(|e| e.kind());
        assert_eq!(
            refused,
            Err(std::io::ErrorKind::ConnectionRefused),
            "who asks in vain hears it at once"
        );
    });
}

/// Redirecting packets doesn't hide the shared address from the host's own firewall. The kernel
/// allows this only to the real root.
#[test]
fn firewall_rules_match_the_address_that_the_client_used() {
    isolated_with_users("firewall_rules_match_the_address_that_the_client_used", || {
        let lab = Lab::new();
        let (host, friend, other) = (lab.host("n1"), lab.host("friend"), lab.host("other"));
        host.sh(&format!(
            "nft 'table inet host {{ chain input {{ type filter hook input priority 0; \
             ip daddr {VIP4} meta l4proto {{ tcp, udp }} th dport {{ 53, 54 }} ip saddr != {} drop; \
             ip6 daddr {VIP6} meta l4proto {{ tcp, udp }} th dport {{ 53, 54 }} ip6 saddr != {} drop; }}; }}'",
            friend.ip4(),
            friend.ip6(),
        ));
        echo(&host, "0.0.0.0:53".parse().expect("an address"));
        echo(&host, (host.ip4(), 54).into());
        echo(&host, (host.ip6(), 54).into());
        let own = SocketAddr::from((host.ip4(), 54));
        let _tcp = host.enter(|| std::net::TcpListener::bind(own).expect("a free port"));
        let mut config = NodeConfig::single(&host);
        config.vips = vec![VIP4.to_string(), format!("\"{VIP6}\"")];
        let node = Node::start(&host, &config);
        wait_until("it has both", secs(20), || node.has_vip() && host.has(VIP6));
        for to in [SocketAddr::from((VIP4, 53)), (VIP4, 54).into(), (VIP6, 54).into()] {
            let allowed = client_socket(&friend, to);
            wait_until(&format!("{to} answers"), secs(20), || ask(&allowed, b"?").is_some());
            assert_eq!(ask(&client_socket(&other, to), b"?"), None, "{to} drops other clients");
        }
        let connect = |client: &Host| {
            client.enter(|| TcpStream::connect_timeout(&(VIP4, 54).into(), ms(500)).is_ok())
        };
        assert!(connect(&friend) && !connect(&other), "the same applies to TCP");
    });
}

/// Programs on the holder use the shared address like everybody else, even if its firewall drops
/// packets that don't belong to a connection.
#[test]
fn programs_on_the_holder_reach_its_services_at_the_shared_address() {
    isolated_with_users("programs_on_the_holder_reach_its_services_at_the_shared_address", || {
        let host = Lab::new().host("n1");
        host.sh("nft 'table inet host { chain input { type filter hook input priority 0; ct state invalid drop; }; }'");
        let mut config = NodeConfig::single(&host);
        config.vips = vec![VIP4.to_string(), format!("\"{VIP6}\"")];
        let node = Node::start(&host, &config);
        wait_until("it has both", secs(20), || node.has_vip() && host.has(VIP6));
        for (own, vip) in
            [(IpAddr::from(host.ip4()), IpAddr::from(VIP4)), (host.ip6().into(), VIP6.into())]
        {
            let any: IpAddr = if own.is_ipv4() { [0; 4].into() } else { [0u8; 16].into() };
            let first = if own.is_ipv4() { 81 } else { 91 };
            for (at, port) in [(own, first), (vip, first + 1), (any, first + 2)] {
                echo(&host, (at, port).into());
                let socket = client_socket(&host, (vip, port).into());
                wait_until(&format!("{at} answers at {vip}"), secs(5), || {
                    ask(&socket, b"?").is_some()
                });
                let listener =
                    host.enter(|| std::net::TcpListener::bind((at, port)).expect("a free port"));
                let mut client = host
                    .enter(|| TcpStream::connect_timeout(&(vip, port).into(), secs(5)))
                    .unwrap_or_else(|e| panic!("{at} at {vip}: {e}"));
                let (mut server, _) = listener.accept().expect("the client");
                server.write_all(b"hello").expect("sent");
                client.read_exact(&mut [0; 5]).expect("received");
            }
            let refused = host.enter(|| TcpStream::connect_timeout(&(vip, 84).into(), secs(5)));
            assert_eq!(
                refused.map(drop).map_err(|e| e.kind()),
                Err(std::io::ErrorKind::ConnectionRefused)
            );
        }
    });
}

/// A node with balancers redirects no packets. That must not only begin with the next restart, when
/// nobody thinks of the reload any more.
#[test]
fn a_reload_redirects_packets_like_a_restart() {
    isolated("a_reload_redirects_packets_like_a_restart", || {
        let lab = Lab::new();
        let (host, client) = (lab.host("n1"), lab.host("client"));
        echo(&host, "0.0.0.0:53".parse().expect("an address"));
        let mut config = NodeConfig::single(&host);
        let node = Node::start(&host, &config);
        let is_answered = || ask(&client_socket(&client, (VIP4, 53).into()), b"?").is_some();
        wait_until("the name server answers", secs(20), is_answered);
        let reload = |config: &NodeConfig| {
            std::fs::write(node.file(), config.yaml()).expect("the lab's directory is writable");
            let (good, _, why) = node.run_command(&["reload"]);
            assert!(good, "{why}");
        };
        config.balancer("web", 8000, true, &[format!("'{}:80'", client.ip4())]);
        reload(&config);
        assert!(!is_answered());
        node.wait_for_log("packets aren't redirected", secs(5));
        config.balancers.clear();
        reload(&config);
        wait_until("the name server answers again", secs(20), is_answered);
    });
}

/// The client keeps using the same port, as WireGuard does. Its packets must not be redirected to
/// the address that the node had before.
#[test]
fn udp_clients_are_answered_after_the_node_got_another_address() {
    isolated("udp_clients_are_answered_after_the_node_got_another_address", || {
        let lab = Lab::new();
        let (host, client) = (lab.host("n1"), lab.host("client"));
        echo(&host, "0.0.0.0:51820".parse().expect("an address"));
        let node = Node::start(&host, &NodeConfig::single(&host));
        wait_until("the node holds the address", secs(20), || node.held());
        let socket = client_socket(&client, (VIP4, 51820).into());
        let is_answered = || ask(&socket, b"?").is_some();
        wait_until("it answers", secs(20), is_answered);
        host.sh(&format!(
            "ip addr del {}/24 dev eth0; ip addr add 10.99.0.51/24 dev eth0",
            host.ip4()
        ));
        wait_until("it answers from the new address", secs(5), is_answered);
    });
}

/// The client keeps using the same port, as WireGuard does. A node that forwards packets has
/// already seen this flow before it got the address.
#[test]
fn old_flows_do_not_keep_a_client_from_the_new_holder() {
    isolated("old_flows_do_not_keep_a_client_from_the_new_holder", || {
        let cluster =
            Cluster::start_with(&Lab::new(), 3, false, |config| config.timing = STEADY.into());
        cluster
            .nodes
            .iter()
            .for_each(|node| echo(&node.host, "0.0.0.0:51820".parse().expect("an address")));
        let first = cluster.wait_settled();
        let (from, to) = (&cluster.nodes[first], &cluster.nodes[(first + 1) % 3]);
        to.host.sh("echo 1 > /proc/sys/net/ipv4/ip_forward; echo 0 > /proc/sys/net/ipv4/conf/all/send_redirects; \
                    echo 0 > /proc/sys/net/ipv4/conf/eth0/send_redirects");
        let detour = format!(
            "ip neigh replace {VIP4} lladdr {} dev eth0 nud permanent",
            mac_text(to.host.mac())
        );
        cluster.client.sh(&detour);
        let socket = client_socket(&cluster.client, (VIP4, 51820).into());
        let answered_by = |node: &Node| {
            wait_until(&format!("{} answers", node.id()), secs(20), || {
                ask(&socket, b"?") == Some(node.id().into())
            });
        };
        answered_by(from);
        let (good, _, why) = from.run_command(&["handover", "--to", to.id()]);
        assert!(good, "{why}");
        answered_by(to);
    });
}

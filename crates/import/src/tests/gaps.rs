//! The usual load balancers of layer 4 are enabled, but not beside a statement that isn't understood.

use super::{assert_has, import_all};

const DEFAULTS: &str = "defaults
    mode http
    log global
    option httplog
    option dontlognull
    option http-server-close
    option forwardfor except 127.0.0.0/8
    option redispatch
    retries 3
    timeout queue 1m
    timeout connect 10s
    timeout client 1m
    timeout server 1m
    timeout check 10s
    maxconn 3000
";

/// Each has one load balancer, and follows [`DEFAULTS`].
const OF_HAPROXY: [&str; 5] = [
    "frontend kubernetes
        bind *:6443
        mode tcp
        option tcplog
        default_backend masters
    backend masters
        mode tcp
        option httpchk
        http-check connect ssl
        http-check send meth GET uri /healthz
        http-check expect status 200
        default-server inter 10s downinter 5s slowstart 60s maxconn 250 maxqueue 256
        server a 10.0.1.1:6443 check verify none",
    "listen openshift
        bind *:6443
        mode tcp
        option httpchk GET /readyz HTTP/1.0
        option log-health-checks
        balance roundrobin
        server bootstrap boot.example:6443 verify none check check-ssl inter 10s fall 2 rise 3 backup
        server a a.example:6443 weight 1 verify none check check-ssl inter 10s fall 2 rise 3",
    "listen patroni
        bind *:5000
        mode tcp
        option httpchk OPTIONS /primary
        http-check expect status 200
        default-server inter 3s fall 3 rise 2 on-marked-down shutdown-sessions
        server a 10.0.1.1:5432 maxconn 100 check port 8008",
    "listen galera
        bind 10.0.0.100:3306
        mode tcp
        no option httplog
        balance leastconn
        option tcpka
        option mysql-check user watcher
        server a 10.0.1.1:3306 check weight 1",
    "listen redis
        bind :6379 name redis
        mode tcp
        option tcp-check
        tcp-check connect
        tcp-check send info\\ replication\\r\\n
        tcp-check expect string role:master
        server a 10.0.1.1:6379 check inter 1s",
];

const WEB: &str = "defaults
    mode http
    option httplog
    errorfile 503 /etc/haproxy/errors/503.http
frontend web
    bind *:80
    stats uri /haproxy?stats
    default_backend servers
backend servers
    balance roundrobin
    option httpchk GET /health
    server a 10.0.1.1:80 check";

const DNS: &str = "stream {
    proxy_timeout 1s;
    upstream names {
        zone names 64k;
        server 10.0.1.1:53 fail_timeout=10s;
        server 10.0.1.2:53;
    }
    server {
        listen 53 udp reuseport;
        proxy_responses 1;
        proxy_pass names;
    }
}";

fn list_usual_files() -> Vec<String> {
    let mut files = OF_HAPROXY.map(|sections| format!("{DEFAULTS}{sections}")).to_vec();
    files.extend([WEB.to_owned(), DNS.to_owned()]);
    files
}

#[test]
fn the_usual_load_balancers_are_enabled() {
    for text in list_usual_files() {
        let (config, summary) = import_all(&[("old", &text)]);
        assert_has(&config, &["\nloadBalancers:\n- name: "]);
        assert_has(&summary, &["only one of them can run"]);
    }
}

#[test]
fn an_invented_statement_never_leaves_a_load_balancer_enabled() {
    let files = list_usual_files();
    for seed in 0..searches::size(300, 5000) {
        let mut random = fastrand::Rng::with_seed(seed);
        let usual = &files[random.usize(..files.len())];
        let mut lines: Vec<_> = usual.lines().map(str::to_owned).collect();
        let index = add_invention(&mut lines, &mut random);
        let text = lines.join("\n");

        let (config, summary) = import_all(&[("old", &text)]);

        let context = format!("seed {seed}:\n{text}\n{config}\n{summary}");
        let program = if usual == DNS { "nginx" } else { "haproxy" };
        assert!(config.contains("\n#loadBalancers:\n"), "{context}");
        assert!(config.contains(&format!(" old:{}:", index + 1)), "{context}");
        assert!(summary.contains(&format!("Keep {program}")), "{context}");
    }
}

/// Adds a statement after any line, or a parameter to a line that has such. Returns the index of
/// the new or changed line.
fn add_invention(lines: &mut Vec<String>, random: &mut fastrand::Rng) -> usize {
    let is_nginx = lines[0].starts_with("stream");
    let end = if is_nginx { ";" } else { "" };
    // nginx's last line closes `stream`.
    let index = random.usize(..lines.len() - usize::from(is_nginx));

    // No real keyword has a digit after letters and an x.
    let letters: String = (0..random.usize(..8)).map(|_| random.lowercase()).collect();
    let word = format!("{letters}x{}", random.u8(..));

    let has_parameters =
        regex!(r"^\s*(bind |default-server |server \w|listen \d)").is_match(&lines[index]);
    if has_parameters && random.bool() {
        lines[index] = format!("{} {word}{end}", lines[index].trim_end_matches(';'));
        return index;
    }

    let starts =
        ["", "", "", "req", "option ", "no option ", "http-check ", "tcp-request content "];
    let start = starts[random.usize(..starts.len())];
    let arguments = ["", " on", " 10.0.0.0/8", " if office"][random.usize(..4)];
    lines.insert(index + 1, format!("{start}{word}{arguments}{end}"));
    index + 1
}

#[test]
fn a_quoted_statement_stays_in_its_comment() {
    for line_break in ['\r', '\u{85}', '\u{2028}', '\u{2029}'] {
        let text = DNS.replace("proxy_timeout 1s", &format!("warp 'a{line_break}user: root'"));
        let (config, _) = import_all(&[("old", &text)]);
        assert!(config.contains("warp") && !config.contains(line_break), "{config:?}");
    }
}

//! What to say about HAProxy's statements that no reader has used.

use crate::report::{QUIET, Row};

/// Sections that balance connections.
const PROXY: &str = "defaults frontend listen backend";
const SERVER: &str = "server default-server server-template";

/// All statements that begin a section.
pub const SECTIONS: &str = "global, defaults, frontend, listen, backend, peers, resolvers, ring, log-forward, log-profile, traces, program, namespace_list, mailers, healthcheck, userlist, cache, http-errors, fcgi-app, crt-store, acme";
/// Statements that need an HTTP proxy. They have no effect without `mode http`.
pub const NEEDS_HTTP: &str = "http-request, http-response, http-after-response, http-error, http-send-name-header, block, redirect, req*, rsp*, compression, monitor, monitor-uri, monitor-net, unique-id-format, unique-id-header, use-fcgi-app, option http-use-proxy-header, option forwardfor, option forwarded, option originalto";

pub const KEEP_HAPROXY: &str = "kube-vip doesn't look into connections. If you need this, keep HAProxy behind the address, with `healthCheck: {unit: haproxy}`.";
pub const NO_STATS: &str = "`kube-vip status` shows the servers instead. `statusPage: 8080` adds a web page, with metrics for Prometheus.";

#[rustfmt::skip]
pub const ROWS: &[Row] = &[
    (" defaults frontend listen backend peers", ".if, .elif, .else", "Conditions aren't evaluated. Only the lines before `.elif` or `.else` are used."),
    (" defaults frontend listen backend peers", "no, default, .endif, .notice, .warning, .alert, .diag", QUIET),
    (" defaults frontend listen backend", "mailers, email-alert", "kube-vip sends no e-mail. A program in `hooks` can, when an address moves."),
    (" server default-server server-template", "healthcheck", "Write this check under `healthCheck` of the load balancer."),
    ("", "userlist, cache, http-errors, fcgi-app, crt-store, acme, log-forward", KEEP_HAPROXY),
    ("", "resolvers", "kube-vip asks the DNS servers of the machine."),
    ("", "program", "Let systemd start this program."),
    ("", SECTIONS, QUIET),
    ("peers", "*", QUIET),

    (PROXY, "tcp-request inspect-delay", QUIET),
    (PROXY, "use_backend, use-server, tcp-request, tcp-response, quic-initial, filter, filter-sequence, declare capture", KEEP_HAPROXY),
    (PROXY, "stats", NO_STATS),
    (PROXY, "hash-balance-factor, fullconn, rate-limit, max-session-srv-conns", "The only limit is `maxConnections` of each server."),
    (PROXY, "http-check set-var*, http-check unset-var*, tcp-check set-var*, tcp-check unset-var*, tcp-check send-lf, tcp-check send-binary-lf", "Checks have no variables."),
    (PROXY, "external-check path", "Write the complete path of programs."),
    (PROXY, "source, usesrc, transparent, option transparent", "Servers see the address of the node. `sendProxy` tells them the client's, if they can read it."),
    (PROXY, NEEDS_HTTP, QUIET),
    // Readers convert these where they have an effect.
    (PROXY, "bind, mode, default_backend, acl, server, server-template, dispatch, default-server, balance, stick, persist rdp-cookie, cookie, appsession, maxconn, timeout connect, contimeout, timeout client, timeout server, timeout tunnel, clitimeout, srvtimeout, timeout check, http-check, tcp-check, external-check, option httpchk, option tcp-check, option ssl-hello-chk, option redis-check, option smtpchk, option mysql-check, option pgsql-check, option ldap-check, option spop-check, option external-check, option allbackups, disabled, enabled", QUIET),
    (PROXY, "stick-table, hash-type, hash-preserve-affinity, timeout client-fin, timeout server-fin, timeout client-hs, timeout queue, option redispatch, redispatch, redisp, retries, retry-on, option socket-stats, option contstats, log, log-format, log-format-sd, log-tag, log-steps, error-log-format, option tcplog, option httplog, option httpslog, option dontlognull, option dontlog-normal, option logasap, option log-*, option tcpka, option clitcpka, option srvtcpka, clitcpka-*, srvtcpka-*, option splice-*, option tcp-smart-*, option nolinger, option independent-streams, option idle-close-on-response, option abortonclose, option use-small-buffers, backlog, description, id, guid, bind-process, grace, load-server-state-from-file, server-state-file-name, be-unpublished, force-be-switch, dynamic-cookie-key, crt, cliexp, srvexp, errorfile, errorfiles, errorloc*, capture, http-reuse, max-keep-alive-queue, force-persist, ignore-persist, option persist, option prefer-last-server, option http-*, option httpclose, option forceclose, option h1-*, option accept-invalid-*, option accept-unsafe-*, option disable-h2-upgrade, option checkcache, timeout http-request, timeout http-keep-alive, timeout tarpit", QUIET),

    ("bind", "ssl, accept-proxy, accept-netscaler-cip", KEEP_HAPROXY),
    ("bind", "interface, namespace", "A load balancer listens on all interfaces. Limit its clients with a firewall."),
    ("bind", "crt, crt-list, default-crt, ca-file, ca-ignore-err, ca-sign-file, ca-sign-pass, ca-verify-file, ciphers, ciphersuites, client-sigalgs, crl-file, crt-ignore-err, curves, ecdhe, ech, alpn, npn, allow-0rtt, force-*, no-*, generate-certificates, ktls, prefer-client-ciphers, sigalgs, ssl-max-ver, ssl-min-ver, strict-sni, tls-ticket-keys, tls-tickets, verify, v4v6, v6only, transparent, name, id, guid-prefix, label, maxconn, backlog, nice, process, thread, shards, nbconn, idle-ping, defer-accept, tfo, mss, cc, tcp-ss, tcp-ut, tcp-md5sig, proto, quic-*, expose-fd, level, severity-output, user, uid, group, gid, mode", QUIET),

    (SERVER, "fastinter, downinter", "The time between two checks is always `interval`."),
    (SERVER, "observe, on-error, error-limit", "Only `healthCheck` and failed connections take a server out, not what it answers to clients."),
    (SERVER, "check-send-proxy", "A check only sends the PROXY header if the load balancer has `sendProxy`, and only to the server's own port."),
    (SERVER, "minconn", "The only limit is `maxConnections` of each server."),
    (SERVER, "slowstart", "A server gets its full share as soon as it works again."),
    (SERVER, "on-marked-up", "Connections to a backup stay there until they end."),
    (SERVER, "proxy-v2-options, set-proxy-v2-tlv-fmt*", "The PROXY header only contains addresses and ports."),
    (SERVER, "agent-*", "A server can't change its own weight. A `healthCheck` can take it out."),
    (SERVER, "source, usesrc, interface, namespace, socks4, check-via-socks4", "The kernel chooses how to reach a server."),
    (SERVER, "redir", KEEP_HAPROXY),
    (SERVER, "from", "Write the parameters of that server here."),
    // Readers convert these where they have an effect.
    (SERVER, "check, port, addr, inter, rise, fall, check-ssl, track, weight, backup, disabled, enabled, maxconn, on-marked-down, send-proxy, send-proxy-v2, send-proxy-v2-ssl, send-proxy-v2-ssl-cn, ssl, no-*", QUIET),
    (SERVER, "maxqueue, strict-maxconn, verify, verifyhost, ca-file, crl-file, crt, ciphers, ciphersuites, client-sigalgs, curves, sigalgs, ssl-max-ver, ssl-min-ver, ssl-reuse, sni, sni-auto, alpn, npn, allow-0rtt, force-*, ktls, renegotiate, tls-tickets, check-sni, check-sni-auto, check-alpn, resolvers, init-addr, resolve-opts, resolve-prefer, resolve-net, init-state, cookie, non-stick, stick, shard, hash-key, id, guid, name, max-reuse, pool-*, check-pool-conn-name, check-reuse-pool, check-proto, proto, ws, tfo, cc, quic-*, idle-ping, tcp-ut, tcp-md5sig, log-proto, log-bufsize", QUIET),
];

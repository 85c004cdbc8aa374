//! What becomes of HAProxy's statements.

use crate::table::{Row, impossible, not_needed, translated};

/// Sections that balance connections.
pub(super) const PROXY: &str = "defaults frontend listen backend";
/// Statements of these sections that only work with `mode http`.
pub(super) const HTTP: &str = "http";
const BIND: &str = "bind";
const SERVER: &str = "server default-server server-template";

/// Titles of the tables on the page.
#[cfg(test)]
pub(crate) const SECTIONS: &[(&str, &str)] = &[
    ("", "HAProxy"),
    (PROXY, "HAProxy: in `frontend`, `listen`, `backend` and `defaults`"),
    (BIND, "HAProxy: after `bind`"),
    (SERVER, "HAProxy: after `server`, `default-server` and `server-template`"),
    (HTTP, "HAProxy: HTTP, in sections with `mode http`"),
    ("*", "HAProxy: everywhere"),
];

const TLS_SETTING: &str = "Part of TLS, which only passes through.";
const HTTP_PROXY: &str =
    "Connections are forwarded unchanged. If you need this, keep HAProxy behind the address.";
const OWN_PROCESS: &str = "It only concerns HAProxy itself.";

#[rustfmt::skip]
pub(crate) const ROWS: &[Row] = &[
    translated("", "frontend, listen", "An entry of `loadBalancers` for each port."),
    translated("", "backend", "The `backends` of the load balancers that use it."),
    translated("", "defaults", "Its settings apply to the sections that follow, or that name it after `from`."),
    translated("", "peers", "These machines become the nodes in `peers`."),
    not_needed("", "global", "These settings only concern HAProxy itself. `setenv` is used."),
    not_needed("", "resolvers", "Names are looked up every 10 s, with the name servers of the machine."),
    not_needed("", "ring, log-forward, log-profile, traces", "The log goes to standard error, or systemd's journal."),
    not_needed("", "program", "systemd can start this program."),
    not_needed("", "namespace_list", "It only concerns HAProxy itself."),
    impossible("", "mailers", "`hooks` can send a message when an address moves."),
    impossible("", "healthcheck", "Write this check under `healthCheck` of the load balancer."),
    impossible("", "userlist, cache, http-errors, fcgi-app", "It belongs to an HTTP proxy. Keep HAProxy behind the address if you need it."),
    impossible("", "crt-store, acme", "TLS only passes through. Keep HAProxy behind the address if it has to end there."),

    translated(PROXY, "bind", "`port`. An address becomes `vip`, several ports become several load balancers."),
    translated(PROXY, "mode", "HTTP is forwarded like TCP."),
    translated(PROXY, "default_backend", "The load balancer gets the `backends` of this section."),
    impossible(PROXY, "use_backend", "All clients get the servers of `default_backend`. To choose by name or path, keep HAProxy behind the address."),
    impossible(PROXY, "acl", "Conditions have no effect here. See the lines that use this one."),
    translated(PROXY, "server, server-template, dispatch", "An entry of `backends`. All addresses of a name are used."),
    translated(PROXY, "default-server", "Its parameters apply to the servers that follow."),
    impossible(PROXY, "use-server", "Nothing in a connection can choose its server."),
    translated(PROXY, "balance", "`balance`: `leastconn` and `random` become `leastConnections`, `source` becomes `sourceHash`. With `first`, the other servers get `backup: true`. What needs HTTP isn't possible."),
    translated(PROXY, "stick on, stick match, stick store-request", "`src`: `balance: sourceHash`. Nothing else can choose a server."),
    not_needed(PROXY, "stick-table, stick store-response", "Each node finds the same server for a client without a table."),
    translated(PROXY, "persist rdp-cookie", "`balance: sourceHash`."),
    not_needed(PROXY, "hash-type, hash-preserve-affinity", "If a server fails, `sourceHash` only moves its own clients."),
    impossible(PROXY, "hash-balance-factor", "`sourceHash` doesn't look at the load. `maxConnections` limits each server."),
    translated(PROXY, "maxconn", "`maxConnections` of the server, if there is only one. There is no limit for all of them together."),
    impossible(PROXY, "fullconn", "`maxConnections` is the same under any load."),
    impossible(PROXY, "rate-limit, max-session-srv-conns", "Only the number of open connections has a limit: `maxConnections` of each server."),
    translated(PROXY, "timeout connect, contimeout", "`connectTimeout`"),
    translated(PROXY, "timeout client, timeout server, timeout tunnel, clitimeout, srvtimeout", "`idleTimeout`: the shorter one of client and server, or the longest with `mode http`. `tunnel` comes first."),
    translated(PROXY, "timeout check", "`timeout` of `healthCheck`"),
    not_needed(PROXY, "timeout client-fin, timeout server-fin, timeout client-hs", "A connection that one side has closed ends after 30 s without data."),
    not_needed(PROXY, "timeout queue", "Clients wait until a server has room, or until they give up."),
    translated(PROXY, "option httpchk", "`healthCheck: {http: /}` with its path and host. It always asks with GET. With TLS, only the greeting is checked."),
    translated(PROXY, "http-check expect", "`status` and `text` of `healthCheck`. Other patterns are reported."),
    translated(PROXY, "http-check send, http-check connect", "`http` and `port` of `healthCheck`. Other headers aren't sent."),
    not_needed(PROXY, "http-check disable-on-404", "Open connections stay when a check fails."),
    not_needed(PROXY, "http-check comment, tcp-check comment, http-check send-state", "It doesn't change the result of a check."),
    impossible(PROXY, "http-check set-var, http-check unset-var, tcp-check set-var, tcp-check unset-var", "Checks have no variables."),
    translated(PROXY, "option tcp-check", "`healthCheck: tcp`"),
    translated(PROXY, "tcp-check send, tcp-check send-binary, tcp-check expect, tcp-check connect", "`send`, `text` and `port` of `healthCheck`. All texts are sent at once."),
    impossible(PROXY, "tcp-check send-lf, tcp-check send-binary-lf", "Checks have no variables."),
    translated(PROXY, "option ssl-hello-chk", "`healthCheck: {tcp: true, tls: true}`"),
    translated(PROXY, "option redis-check", "`healthCheck` sends PING and expects +PONG."),
    translated(PROXY, "option smtpchk", "`healthCheck` waits for the greeting of the mail server."),
    translated(PROXY, "option mysql-check, option pgsql-check, option ldap-check, option spop-check", "`healthCheck: tcp`, which only connects. `command` can run a client of this service."),
    translated(PROXY, "option external-check, external-check command", "`healthCheck: {command: …}`"),
    impossible(PROXY, "external-check path", "Write the complete path of programs."),
    not_needed(PROXY, "option redispatch, redispatch, redisp, retries, retry-on", "If a server doesn't accept a connection, the client gets the next one."),
    impossible(PROXY, "source, usesrc, transparent, option transparent", "Servers see the address of the node. `sendProxy` tells them the client's, if they can read it."),
    impossible(PROXY, "tcp-request connection reject, tcp-request session reject, tcp-request content reject", "All clients are accepted. If the rule depends on their address, the load balancer is only a comment."),
    impossible(PROXY, "tcp-request", "Connections are forwarded without looking at them."),
    not_needed(PROXY, "tcp-request inspect-delay, tcp-response", "Connections are forwarded without looking at them."),
    not_needed(PROXY, "stats, option socket-stats, option contstats", "`kube-vip status` shows the servers. `page` is a web page with metrics for Prometheus."),
    not_needed(PROXY, "log, log-format, log-format-sd, log-tag, log-steps, error-log-format, option tcplog, option httplog, option httpslog, option dontlognull, option dontlog-normal, option logasap, option log-*", "The log has every change of a server, but no single connections."),
    not_needed(PROXY, "option tcpka, option clitcpka, option srvtcpka, clitcpka-*, srvtcpka-*", "All connections use TCP keepalive."),
    not_needed(PROXY, "option splice-*, option tcp-smart-*, option nolinger, option independent-streams, option idle-close-on-response, option abortonclose, option use-small-buffers, backlog", "Data is always forwarded by the kernel, without copies."),
    translated(PROXY, "option allbackups", "All servers with `backup: true` are used at the same time."),
    translated(PROXY, "disabled", "A section that is off isn't translated."),
    not_needed(PROXY, "description, id, guid, enabled, bind-process, grace, load-server-state-from-file, server-state-file-name, be-unpublished, force-be-switch, dynamic-cookie-key, crt, cliexp, srvexp", OWN_PROCESS),
    impossible(PROXY, "email-alert", "`hooks` can send a message when an address moves."),
    impossible(PROXY, "quic-initial, filter, filter-sequence, declare capture", HTTP_PROXY),

    impossible(BIND, "ssl", "TLS can't end here. If the servers can do it themselves, write their TLS port under `backends`. Otherwise keep HAProxy behind the address."),
    not_needed(BIND, "crt, crt-list, default-crt, ca-file, ca-ignore-err, ca-sign-file, ca-sign-pass, ca-verify-file, ciphers, ciphersuites, client-sigalgs, crl-file, crt-ignore-err, curves, ecdhe, ech, alpn, npn, allow-0rtt, force-*, no-*, generate-certificates, ktls, prefer-client-ciphers, sigalgs, ssl-max-ver, ssl-min-ver, strict-sni, tls-ticket-keys, tls-tickets, verify", TLS_SETTING),
    impossible(BIND, "accept-proxy, accept-netscaler-cip", "This header is forwarded unchanged, so the servers must expect it."),
    impossible(BIND, "interface, namespace", "A load balancer listens on all interfaces, or on a shared address. Limit its clients with a firewall."),
    not_needed(BIND, "v4v6, v6only, transparent", "A load balancer hears IPv4 and IPv6, and the shared address before this node has it."),
    not_needed(BIND, "name, id, guid-prefix, label, maxconn, backlog, nice, process, thread, shards, nbconn, idle-ping, defer-accept, tfo, mss, cc, tcp-ss, tcp-ut, tcp-md5sig, proto, quic-*, expose-fd, level, severity-output, user, uid, group, gid, mode", OWN_PROCESS),

    translated(SERVER, "check, no-check", "`healthCheck`. It is the same for all servers of a load balancer."),
    translated(SERVER, "port", "`port` of `healthCheck`"),
    impossible(SERVER, "addr", "A server is checked at its own address. Only the port can be another one."),
    translated(SERVER, "inter, rise, fall", "`interval`, `rise` and `fall` of `healthCheck`"),
    impossible(SERVER, "fastinter, downinter", "The time between two checks is always `interval`."),
    translated(SERVER, "check-ssl, no-check-ssl", "`healthCheck: {tcp: true, tls: true}`, which only expects a TLS greeting."),
    translated(SERVER, "track", "The same `healthCheck` as that server."),
    impossible(SERVER, "healthcheck", "Write this check under `healthCheck` of the load balancer."),
    translated(SERVER, "weight", "`weight`"),
    translated(SERVER, "backup, no-backup", "`backup: true`. HAProxy only used the first backup that worked."),
    translated(SERVER, "disabled, enabled", "`weight: 0`, which means no new connections."),
    translated(SERVER, "maxconn", "`maxConnections`"),
    impossible(SERVER, "minconn", "`maxConnections` is the same under any load."),
    not_needed(SERVER, "maxqueue, strict-maxconn", "Clients wait until any server has room."),
    impossible(SERVER, "slowstart", "A server gets its full share as soon as it works again."),
    translated(SERVER, "on-marked-down", "`closeWhenDown: true`"),
    impossible(SERVER, "on-marked-up", "Connections to a backup stay there until they end."),
    translated(SERVER, "send-proxy, send-proxy-v2, send-proxy-v2-ssl, send-proxy-v2-ssl-cn, no-send-proxy*", "`sendProxy`. It is the same for all servers of a load balancer."),
    impossible(SERVER, "proxy-v2-options, set-proxy-v2-tlv-fmt*", "The PROXY header only contains addresses and ports."),
    not_needed(SERVER, "check-send-proxy, no-check-send-proxy", "A check sends the same PROXY header as a connection, unless it has its own `port`."),
    translated(SERVER, "ssl, no-ssl", "If the clients speak TLS, too, it passes through. Otherwise the load balancer is only a comment."),
    not_needed(SERVER, "verify, verifyhost, no-verifyhost, ca-file, crl-file, crt, ciphers, ciphersuites, client-sigalgs, curves, sigalgs, ssl-max-ver, ssl-min-ver, ssl-reuse, sni, sni-auto, alpn, npn, allow-0rtt, force-*, no-*, ktls, renegotiate, tls-tickets, check-sni, check-sni-auto, check-alpn", TLS_SETTING),
    not_needed(SERVER, "resolvers", "Names are looked up every 10 s, with the name servers of the machine."),
    not_needed(SERVER, "init-addr, resolve-opts, resolve-prefer, resolve-net, init-state", "All addresses of a name are used, as soon as it can be looked up."),
    impossible(SERVER, "agent-check, agent-*", "A server can't change its own weight. A `healthCheck` can take it out."),
    not_needed(SERVER, "observe, on-error, error-limit", "A server that doesn't accept a connection isn't used for a while."),
    impossible(SERVER, "source, usesrc, interface, namespace, socks4, check-via-socks4", "The kernel chooses how to reach a server."),
    not_needed(SERVER, "cookie, non-stick, stick, redir, shard, hash-key", "Clients are assigned to servers by their address."),
    not_needed(SERVER, "id, guid, name, max-reuse, pool-*, check-pool-conn-name, check-reuse-pool, check-proto, proto, ws, tfo, cc, quic-*, idle-ping, tcp-ut, tcp-md5sig, log-proto, log-bufsize", OWN_PROCESS),
    impossible(SERVER, "from", "Write the parameters of that server here."),

    impossible(HTTP, "option forwardfor, option forwarded, option originalto", "The servers no longer learn the client address from a header. If they understand the PROXY protocol, set `sendProxy`."),
    translated(HTTP, "cookie, appsession", "`balance: sourceHash`: each client address gets the same server instead."),
    impossible(HTTP, "http-request deny, http-request reject, http-request tarpit, http-request silent-drop, http-request auth, block, reqdeny, reqideny, reqtarpit, reqitarpit", "All requests are accepted. Unless the rule only slows busy clients down, the load balancer is only a comment."),
    impossible(HTTP, "http-request", HTTP_PROXY),
    impossible(HTTP, "redirect", "Clients aren't sent elsewhere. If they were sent to HTTPS, the load balancer without TLS is only a comment."),
    impossible(HTTP, "http-response, http-after-response, http-error, http-send-name-header, req*, rsp*, compression, monitor, monitor-uri, monitor-net, unique-id-format, unique-id-header, use-fcgi-app, option http-use-proxy-header", HTTP_PROXY),
    not_needed(HTTP, "errorfile, errorfiles, errorloc*", "If no server can be reached, the connection is reset."),
    not_needed(HTTP, "capture, http-reuse, max-keep-alive-queue, force-persist, ignore-persist, option persist, option prefer-last-server, option http-*, option httpclose, option forceclose, option h1-*, option accept-invalid-*, option accept-unsafe-*, option disable-h2-upgrade, option checkcache, timeout http-request, timeout http-keep-alive, timeout tarpit", "Clients and servers talk HTTP with each other directly."),

    not_needed("*", "no, default", "That is off anyway."),
    impossible("*", ".if, .elif, .else", "Conditions aren't evaluated. The lines before `.else` are used."),
    not_needed("*", ".endif, .notice, .warning, .alert, .diag", "It doesn't change the configuration."),
];

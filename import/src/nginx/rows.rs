//! What becomes of nginx's statements.

use crate::table::{Row, impossible, not_needed, translated};

/// Settings of a server that `stream` can have for all of them.
const STREAM: &str = "stream server";
const UPSTREAM: &str = "upstream";
/// Parameters of `listen`, and of `server` in an upstream.
const PARAMETER: &str = "listen server";

const OWN_PROCESS: &str = "It only concerns nginx itself.";
const TLS_SETTING: &str = "Part of TLS, which only passes through.";

#[rustfmt::skip]
pub(crate) const ROWS: &[Row] = &[
    translated("", "stream"),
    impossible("", "http", "This is a web server. Keep nginx for it: on the machines that share the address, `follow: {unit: nginx}` keeps the address where nginx works. On others, a load balancer can forward port 80 and 443 to them."),
    impossible("", "mail", "Keep nginx for this, behind the address."),
    not_needed("", "events, user, worker_*, pid, error_log, daemon, load_module, env, thread_pool, pcre_jit, timer_resolution, master_process, lock_file, working_directory, debug_*, ssl_engine", OWN_PROCESS),
    translated("", "include"),

    translated(STREAM, "server"),
    translated(STREAM, "upstream"),
    translated(STREAM, "listen"),
    translated(STREAM, "proxy_pass"),
    impossible(STREAM, "map, split_clients, geo, geoip_*, geoip2, set, js_*, pass, return", "Nothing in a connection can choose its servers."),
    translated(STREAM, "proxy_timeout"),
    translated(STREAM, "proxy_connect_timeout"),
    translated(STREAM, "proxy_protocol"),
    translated(STREAM, "allow, deny"),
    translated(STREAM, "proxy_ssl"),
    translated(STREAM, "health_check, health_check_timeout"),
    impossible(STREAM, "proxy_bind", "Servers see the address of the node. `sendProxy` tells them the client's, if they can read it."),
    impossible(STREAM, "limit_conn, limit_conn_zone, proxy_download_rate, proxy_upload_rate", "Only the connections to each server have a limit: `maxConnections`."),
    not_needed(STREAM, "proxy_responses, proxy_requests", "A session over UDP ends when no more packets come."),
    not_needed(STREAM, "proxy_next_upstream*", "If a server doesn't accept a connection, the client gets the next one."),
    not_needed(STREAM, "match, zone, status_zone", "Every node checks the servers itself."),
    not_needed(STREAM, "ssl_*, proxy_ssl_*", TLS_SETTING),
    not_needed(STREAM, "resolver, resolver_timeout", "Names are looked up every 10 s, with the name servers of the machine."),
    not_needed(STREAM, "access_log, error_log, log_format, open_log_file_cache, limit_conn_*", "The log has every change of a server, but no single connections."),
    not_needed(STREAM, "preread_*, proxy_buffer_size, proxy_half_close, proxy_socket_keepalive, tcp_nodelay, variables_hash_*, map_hash_*, proxy_protocol_timeout, set_real_ip_from, server_name, server_names_hash_*", OWN_PROCESS),

    translated(UPSTREAM, "server"),
    translated(UPSTREAM, "least_conn, least_time"),
    translated(UPSTREAM, "random"),
    translated(UPSTREAM, "hash, ip_hash"),
    not_needed(UPSTREAM, "zone, state, resolver, resolver_timeout, keepalive*, queue", OWN_PROCESS),

    translated(PARAMETER, "udp"),
    impossible(PARAMETER, "ssl", "TLS can't end here. If the servers can do it themselves, write their TLS port under `backends`. Otherwise keep nginx behind the address."),
    impossible(PARAMETER, "proxy_protocol", "This header is forwarded unchanged, so the servers must expect it."),
    not_needed(PARAMETER, "backlog, bind, default_server, deferred, fastopen, ipv6only, multipath, rcvbuf, reuseport, setfib, sndbuf, so_keepalive, accept_filter", OWN_PROCESS),
    translated(PARAMETER, "weight"),
    translated(PARAMETER, "max_conns"),
    translated(PARAMETER, "backup"),
    translated(PARAMETER, "down"),
    not_needed(PARAMETER, "max_fails, fail_timeout", "A server that doesn't accept a connection isn't used for a while. A `healthCheck` notices it earlier."),
    impossible(PARAMETER, "slow_start", "A server gets its full share as soon as it works again."),
    impossible(PARAMETER, "service", "DNS records of services (SRV) aren't used. Write address and port."),
    not_needed(PARAMETER, "resolve, route", "Names are looked up every 10 s."),
];

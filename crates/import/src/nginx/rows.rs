//! What to say about nginx's statements that no reader has used.

use crate::report::{QUIET, Row};

/// Blocks, and lines with parameters. `stream` can have the settings of a server for all of them.
const STREAM: &str = "stream server upstream listen";

pub const KEEP_NGINX: &str = "kube-vip doesn't look into connections. If you need this, keep nginx behind the address, with `healthCheck: {unit: nginx}`.";

#[rustfmt::skip]
pub const ROWS: &[Row] = &[
    ("", "http, mail", KEEP_NGINX),
    ("", "upstream, events, user, worker_*, pid, error_log, daemon, load_module, env, thread_pool, pcre_jit, timer_resolution, master_process, lock_file, working_directory, debug_*, ssl_engine", QUIET),

    (STREAM, "map, split_clients, geo, geoip_*, geoip2, set, js_*, pass, return", KEEP_NGINX),
    (STREAM, "proxy_bind", "Servers see the address of the node. `sendProxy` tells them the client's, if they can read it."),
    (STREAM, "limit_conn, limit_conn_zone, proxy_download_rate, proxy_upload_rate", "Only the connections to each server have a limit: `maxConnections`."),
    (STREAM, "slow_start", "A server gets its full share as soon as it works again."),
    (STREAM, "service", "DNS records of services (SRV) aren't used. Write address and port."),
    (STREAM, "upstream, allow, deny, proxy_timeout, proxy_connect_timeout, proxy_protocol, proxy_ssl, health_check_timeout, proxy_responses, proxy_requests, proxy_next_upstream*, match, zone, status_zone, ssl_*, proxy_ssl_*, resolver, resolver_timeout, access_log, error_log, log_format, open_log_file_cache, limit_conn_*, preread_*, proxy_buffer_size, proxy_half_close, proxy_socket_keepalive, tcp_nodelay, variables_hash_*, map_hash_*, proxy_protocol_timeout, set_real_ip_from, server_name, server_names_hash_*, state, keepalive*, queue", QUIET),
    // Parameters.
    (STREAM, "weight, backlog, bind, default_server, deferred, fastopen, ipv6only, multipath, rcvbuf, reuseport, setfib, sndbuf, so_keepalive, accept_filter, max_fails, fail_timeout, resolve, route", QUIET),
];

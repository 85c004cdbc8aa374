//! Recognizes the program that a file belongs to, by what it contains.

use crate::source::SourceFile;

/// The programs whose files can be converted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Keepalived,
    Haproxy,
    Nginx,
}

/// First words of a line that only this kind of file has, except in comments.
const KINDS: [(Kind, &[&str]); 3] = [
    (
        Kind::Haproxy,
        &["global", "defaults", "frontend", "listen", "backend", "peers", "resolvers", "userlist"],
    ),
    (Kind::Nginx, &["stream", "http", "upstream", "server", "events", "worker_processes"]),
    (
        Kind::Keepalived,
        &[
            "global_defs",
            "vrrp_instance",
            "vrrp_script",
            "vrrp_sync_group",
            "vrrp_track_process",
            "vrrp_track_file",
            "virtual_server",
            "virtual_server_group",
            "static_ipaddress",
            "static_routes",
            "static_rules",
            "bfd_instance",
            "garp_group",
        ],
    ),
];

/// Texts in files that can't be converted, and where to go next. All texts of one row must be there.
const OTHERS: &[(&[&str], &str)] = &[
    (&["<cib"], PACEMAKER),
    (&["ocf:heartbeat:"], PACEMAKER),
    (&["totem {"], PACEMAKER),
    (
        &["ucarp"],
        "starts ucarp. Write its address (--addr) under `vip`, its --upscript under `hooks: {gained: …}` and its --downscript under `lost` (`kube-vip sample config` prints a file to edit)",
    ),
    (
        &["apiVersion:", "kube-vip"],
        "is a manifest of the Go program kube-vip. This program reads its variables itself: replace only the image",
    ),
    (
        &["apiVersion:"],
        "is a Kubernetes manifest, which needs no conversion. `kube-vip sample manifest --help` shows how to install kube-vip in a cluster",
    ),
    (&["high-availability", "vrrp"], ROUTER),
    (&["vrrp-group"], ROUTER),
    (&["interface ", "vrrp "], ROUTER),
    (&["interface ", "standby "], ROUTER),
    (&["nodes:", "vip:"], OWN_FILE),
    (&["peers:"], OWN_FILE),
];

const OWN_FILE: &str = "looks like a configuration of kube-vip. `kube-vip check -c FILE` checks it";
const PACEMAKER: &str = "is a configuration of Pacemaker or Corosync. Write the address of its IPaddr2 resource under `vip`, and the services that run beside it under `follow` (`kube-vip sample config` prints a file to edit)";
const ROUTER: &str = "configures VRRP on a router, which kube-vip doesn't speak. Let the router keep that address, and choose another one for the machines that run kube-vip (`kube-vip sample config` prints a file to edit)";

/// Returns the kind of a file.
///
/// # Errors
/// It can't be converted: one sentence that says what it is, and where to go next.
pub fn recognize(file: &SourceFile) -> Result<Kind, String> {
    let first_words = || {
        let lines = file.text.lines().map(|line| line.trim_start_matches('\u{feff}'));
        lines.filter_map(|line| line.split([' ', '\t', '{', ';']).find(|word| !word.is_empty()))
    };
    let find = |(kind, words): &(Kind, &[&str])| {
        first_words().position(|word| words.contains(&word)).map(|line| (line, *kind))
    };
    let is_template =
        |[start, end]: [&str; 2]| file.text.contains(start) && file.text.contains(end);
    if is_template(["{{", "}}"]) || is_template(["{% ", " %}"]) {
        return Err(format!(
            "{} is a template. Convert the finished file of a machine, e.g. /etc/keepalived/keepalived.conf",
            file.name
        ));
    }
    if let Some((_, kind)) = KINDS.iter().filter_map(find).min_by_key(|(line, _)| *line) {
        return Ok(kind);
    }
    // The main file of keepalived can have nothing but includes. nginx ends them with a semicolon.
    if file.text.lines().any(|line| line.trim().starts_with("include ") && !line.contains(';')) {
        return Ok(Kind::Keepalived);
    }
    let name = &file.name;
    match OTHERS.iter().find(|(texts, _)| texts.iter().all(|text| file.text.contains(text))) {
        Some((_, what)) => Err(format!("{name} {what}")),
        None => Err(format!(
            "{name} is neither a configuration of keepalived, nor of HAProxy, nor one of nginx with `stream`. `kube-vip sample config` prints a file to edit"
        )),
    }
}

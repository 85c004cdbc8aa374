//! `init`: sets up the first machine, and gives its configuration to those that join.

use super::{
    ask, check_node_port, check_possible, install_and_start, install_secret, note_dynamic_address,
    read_stored_secrets, start_node,
};
use crate::cli::args::{DEFAULT_CONFIG_PATH, InitArgs, sets_key};
use crate::cli::check::FIREWALLD_DIRECTORY;
use crate::cli::files::list_directory;
use crate::cli::own_command;
use crate::cli::{Failure, Outcome, ProgramExit, print, usage_error};
use kube_vip_cluster::peers::joining::{JoinListener, JoiningNode};
use kube_vip_cluster::peers::{ConnectionError, ProtocolError};
use kube_vip_common::ip_network::{format_node_address, is_ipv6_link_local};
use kube_vip_common::secret::ClusterSecret;
use kube_vip_common::text::join_all;
use kube_vip_config::{
    self as config, Config, DEFAULT_NODE_PORT, FlaggedVip, KeyOverride, STATE_FILES, STATE_ROOT,
    TiebreakerChoice,
};
use kube_vip_keeper::frames::link_local_lock;
use kube_vip_preflight as preflight;
use kube_vip_preflight::{
    describe_conflict, explain_broadcast, list_default_routers, locate_router, try_router,
};
use kube_vip_sys::{epoll, host, tcp};
use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::path::Path;

/// A running node tries to connect many times a second, `join` only once.
const RUNNING_NODE_ATTEMPTS: u32 = 5;

/// Returns true if a node has left files in a default state directory.
fn has_earlier_state() -> bool {
    list_directory(STATE_ROOT)
        .any(|directory| STATE_FILES.iter().any(|name| directory.join(name).exists()))
}

/// `init`: sets up the first machine. Waits for the others, writes configuration and secret, and
/// starts kube-vip.
pub(crate) fn run_init(args: &InitArgs) -> Outcome {
    let mut overrides = args.flags();
    let is_configured = Path::new(DEFAULT_CONFIG_PATH).exists();
    if is_configured && overrides.is_empty() {
        return start_node();
    }
    if !is_configured && has_earlier_state() {
        return Err(format!(
            "this machine has the state of an earlier cluster in {STATE_ROOT}, which would wait for the old nodes. Stop kube-vip, and run `sudo rm -r {STATE_ROOT}`"
        ).into());
    }

    if !sets_key(&overrides, "vip") {
        return Err(usage_error(
            "the virtual IP is missing. Use an unused one of your network, e.g. `sudo kube-vip init --vip 192.168.0.100`",
        ));
    }
    let vips = config::read_flagged_vips(&overrides)?;

    // A new configuration gets a `redirect` if this machine's DNS server needs one, unless the
    // user's flags already say how clients are served.
    let has_serving_flag =
        ["redirect", "spread", "loadBalancers"].into_iter().any(|key| sets_key(&overrides, key));
    if !has_serving_flag
        && !is_configured
        && let Some(redirect) = redirect_for_dns_server(&vips)
    {
        overrides.push(redirect);
    }

    if sets_key(&overrides, "nodes") {
        return set_up_with_listed_nodes(overrides);
    }
    if is_configured {
        return Err(format!(
            "this machine is already set up: {DEFAULT_CONFIG_PATH} exists. `sudo {0} install` starts or upgrades it. To start over, `sudo {0} uninstall --purge` deletes that file and the secret",
            own_command()
        ).into());
    }

    let node_address = choose_node_address(&vips)?;
    check_possible()?;
    check_node_port((node_address, DEFAULT_NODE_PORT).into(), |free| {
        format!(
            "repeat this command with `--nodes {}:{free},NAME:ADDRESS:{}`, with the name and the address of each other machine",
            host::node_name(),
            free.port()
        )
    })?;
    note_dynamic_address(node_address);
    set_up_with_joining_nodes(overrides, node_address)
}

/// Starts this node at once. The other machines of `--nodes` can join later.
fn set_up_with_listed_nodes(overrides: Vec<KeyOverride>) -> Outcome {
    let text = if io::stdin().is_terminal() {
        render_file_interactively(overrides)?
    } else {
        config::render_file(&overrides)?
    };
    let config = check_new_file(&text)?;
    check_possible()?;
    if config.has_cluster() {
        check_node_port(config.local.address, |free| {
            format!("write `{}:{free}` in --nodes", config.local.id)
        })?;
        note_dynamic_address(config.local.address.ip());
    }

    let secret = install_own_secret()?;
    let exit = install_and_start(&text)?;
    if config.remotes.is_empty() {
        return Ok(exit);
    }
    print("The VIP comes as soon as more than half of the machines run.");
    Ok(print_invitation(config.local.address, &secret))
}

/// Checks that this machine could have all VIPs, and returns its node address. That is its address
/// in the network of the first VIP, or else another address of that VIP's interface. If there is
/// neither, the following VIPs are tried.
fn choose_node_address(vips: &[FlaggedVip]) -> Result<IpAddr, Failure> {
    let interfaces = host::list_interfaces().unwrap_or_default();
    let mut node_addresses = Vec::new();
    for vip in vips {
        let network = host::find_interface_for(vip.address);
        let interface = match (&vip.interface, &network) {
            (Some(configured), _) => configured,
            (None, Some((found, _))) => found,
            (None, None) => return Err(usage_error(explain_no_network(vip.address))),
        };
        if let Some(text) = interfaces.iter().find_map(|own| explain_broadcast(vip.address, own)) {
            return Err(usage_error(text));
        }
        // Check this before the probe. Another interface would answer it, like a machine in conflict.
        let is_node_address = network.as_ref().is_some_and(|(_, own)| *own == vip.address);
        if is_node_address || is_own_address(vip.address) {
            return Err(usage_error(format!(
                "{} is this machine's own address. The VIP must be one that no machine uses, outside the router's DHCP range",
                vip.address
            )));
        }
        if let Some(reason) = describe_conflict(interface, vip.address, None) {
            return Err(format!(
                "{reason}. If your other machines already share this VIP, run `sudo {} join ADDRESS` here, with the node address of one of them",
                own_command()
            ).into());
        }

        if let Some((_, address_near_vip)) = &network {
            node_addresses.push(*address_near_vip);
        }
        node_addresses.extend(list_addresses_of(interface));
    }

    node_addresses.retain(|address| !address.is_loopback() && !is_ipv6_link_local(*address));
    node_addresses.first().copied().ok_or_else(|| {
        usage_error("the interface of the VIP has no address for the other machines. List all machines with --nodes")
    })
}

/// Returns true if an interface with neighbours has the address. A copy of a VIP on `lo` is allowed.
fn is_own_address(address: IpAddr) -> bool {
    let interfaces = host::list_interfaces().unwrap_or_default();
    let in_networks = interfaces.iter().filter(|interface| interface.has_neighbors);
    in_networks.flat_map(|interface| &interface.networks).any(|own| own.addr() == address)
}

fn list_addresses_of(name: &str) -> Vec<IpAddr> {
    let interfaces = host::list_interfaces().unwrap_or_default();
    let named = interfaces.iter().filter(|interface| interface.name == name);
    named.flat_map(|interface| &interface.networks).map(|network| network.addr()).collect()
}

/// Returns the setting that this machine's DNS server needs, if any, and tells the user.
fn redirect_for_dns_server(vips: &[FlaggedVip]) -> Option<KeyOverride> {
    let vips = vips.iter().map(|vip| vip.address);
    let ports = vips.map(preflight::dns_server_redirects).find(|ports| !ports.is_empty())?;
    let ports = join_all(ports);

    let need =
        format!("The DNS server of this machine needs `redirect: [{ports}]` to answer at the VIP.");
    if Path::new(FIREWALLD_DIRECTORY).exists() {
        print(&format!(
            "{need} firewalld would then let everybody reach it. If that is fine, add the line to {DEFAULT_CONFIG_PATH}."
        ));
        return None;
    }
    print(&format!("{need} The configuration gets that line."));
    Some(KeyOverride::flag("redirect", &ports))
}

/// Returns the text of the configuration, with `lockAddress` if that is needed and the user names one.
fn render_file_interactively(mut overrides: Vec<KeyOverride>) -> Result<String, Failure> {
    let text = config::render_file(&overrides)?;
    let Some(router) = find_router_without_ipv6(&text) else { return Ok(text) };
    print(&format!(
        "The router {router} doesn't answer over IPv6. To fail over, two machines then need one more address of its network, which no machine has."
    ));

    loop {
        let answer =
            ask("An unused IPv4 address outside the DHCP range (or Enter, for no failover):");
        if answer.is_empty() {
            return Ok(text);
        }
        let Ok(lock_address) = answer.parse() else { continue };

        overrides.push(KeyOverride::flag("lockAddress", &answer));
        let text_with_lock = config::render_file(&overrides)?;
        overrides.pop();

        let checked = check_new_file(&text_with_lock);
        // Locating the router also verifies that the lock address is in the router's network, and
        // that no machine uses it.
        let no_preferred_interface = "";
        let located = locate_router(router, lock_address, no_preferred_interface);
        if let Err(why) = checked {
            print(&why.to_string());
        } else if let Err(why) = located {
            print(&why.to_string());
        } else {
            return Ok(text_with_lock);
        }
    }
}

/// Returns the router if the configuration `text` needs a `lockAddress`: it has two nodes, and
/// their tiebreaker is an IPv4 router that doesn't answer over IPv6. Returns `None` otherwise, and
/// also if the router can't be tested.
fn find_router_without_ipv6(text: &str) -> Option<IpAddr> {
    let config = check_new_file(text).ok()?;
    let is_pair = config.remotes.len() == 1 && !config.witness && !config.remotes[0].witness;
    if !is_pair || config.tiebreaker == TiebreakerChoice::Off || config.lock_address.is_some() {
        return None;
    }

    let router = config.tiebreaker.named().or_else(first_default_router)?;
    if !router.is_ipv4() {
        return None;
    }

    // Any IPv6 link-local lock address will do for this test, and no interface is preferred.
    let (interface, entry) = locate_router(router, link_local_lock(0), "").ok()?;
    let answers_over_ipv6 = try_router(&interface, entry)?;
    if answers_over_ipv6 { None } else { Some(router) }
}

fn first_default_router() -> Option<IpAddr> {
    list_default_routers().first().map(|(address, _)| *address)
}

fn check_new_file(text: &str) -> Result<Config, Failure> {
    let checked =
        config::check_text(Path::new(DEFAULT_CONFIG_PATH), text, &preflight::environment())?;
    Ok(preflight::resolve_here(&checked)?.config)
}

/// Returns an error message that contains the machine's addresses.
fn explain_no_network(vip: IpAddr) -> String {
    let mut addresses = host::list_addresses();
    addresses.retain(|address| !address.is_loopback() && address.is_ipv4() == vip.is_ipv4());
    if addresses.is_empty() {
        return format!("this machine has no address that can reach {vip}. Connect it first");
    }
    format!(
        "{vip} is not in a network of this machine, whose addresses are {}. Choose an unused address of the same network",
        join_all(addresses)
    )
}

/// Returns the secret of this machine. Creates one if it has none.
fn install_own_secret() -> Result<ClusterSecret, Failure> {
    let secret = match read_stored_secrets(None)?.into_iter().next() {
        Some(secret) => secret,
        None => ClusterSecret::random()?,
    };
    install_secret(&secret)?;
    Ok(secret)
}

fn print_invitation(address: SocketAddr, secret: &ClusterSecret) -> ProgramExit {
    let address = format_node_address(address);
    let command = own_command();
    print(&format!(
        "Run this on each other machine:\n  sudo {command} join {address}\nOr this, on a machine that only votes and never gets the VIP, such as a NAS:\n  {command} join --witness {address}\n\
         Both ask for this secret:\n  {}",
        secret.to_hex()
    ))
}

/// Waits for other machines, and starts the cluster with them.
fn set_up_with_joining_nodes(mut overrides: Vec<KeyOverride>, node_address: IpAddr) -> Outcome {
    // The secret is saved first, so that it stays the same if `init` is interrupted and run again.
    let secret = install_own_secret()?;
    let listener = TcpListener::bind((node_address, DEFAULT_NODE_PORT)).map_err(|e| {
        format!("can't listen on {node_address}:{DEFAULT_NODE_PORT} for the other machines: {e}")
    })?;
    tcp::limit_packet_size(&listener);
    let join_listener = JoinListener { listener, secret: secret.clone() };

    print_invitation((node_address, DEFAULT_NODE_PORT).into(), &secret);
    print("When all machines are there, press Enter.");
    let joining_nodes = wait_for_joining_nodes(&join_listener, node_address)?;
    drop(join_listener); // kube-vip itself needs the port.

    overrides.push(KeyOverride::flag("nodes", &format_nodes(node_address, &joining_nodes)));
    let text = render_file_interactively(overrides)?;
    check_new_file(&text)?;

    // The other machines get the file first, because a node that starts alone has to wait for them.
    let mut failures = Vec::new();
    for node in joining_nodes {
        let id = node.id.clone();
        if let Err(e) = node.send_config_file(&text) {
            failures.push(format!(
                "lost the connection to {id}: {e}. Run `sudo {} join {node_address}` there",
                own_command()
            ));
        }
    }

    let exit = install_and_start(&text)?;
    if !failures.is_empty() {
        return Err(failures.join("\n").into());
    }
    Ok(exit)
}

/// Returns the value of `--nodes` for this machine and those that have joined.
fn format_nodes(node_address: IpAddr, joining_nodes: &[JoiningNode]) -> String {
    let own_id = host::node_name();
    let mut entries = vec![format!("{own_id}:{node_address}")];

    for (index, node) in joining_nodes.iter().enumerate() {
        // Machines that were installed from one image have equal names. They get their position as a suffix.
        let is_duplicate = node.id.as_str() == own_id
            || joining_nodes[..index].iter().any(|earlier| earlier.id == node.id);
        let suffix = if is_duplicate { format!("-{}", entries.len() + 1) } else { String::new() };

        let role = if node.witness { ":witness" } else { "" };
        entries.push(format!("{}{suffix}:{}{role}", node.id, node.address));
    }
    entries.join(",")
}

/// Collects the machines that join, until the user presses Enter.
fn wait_for_joining_nodes(
    join_listener: &JoinListener,
    node_address: IpAddr,
) -> Result<Vec<JoiningNode>, Failure> {
    let stdin = io::stdin();
    let mut callers = Callers::default();

    loop {
        let mut descriptors = vec![stdin.as_fd(), join_listener.listener.as_fd()];
        descriptors.extend(callers.joined.iter().map(AsFd::as_fd));
        let ready = epoll::wait_readable(&descriptors).map_err(|e| format!("can't wait: {e}"))?;
        let has_input = ready[0];
        let has_connection = ready[1];
        // A machine that waits sends nothing, so a readable connection was closed.
        let has_left = &ready[2..];

        callers.remove_departed(has_left, node_address);

        if has_connection {
            callers.accept(join_listener)?;
        } else if has_input {
            let read = stdin.read_line(&mut String::new());
            if !callers.joined.is_empty() {
                return Ok(callers.joined);
            }

            let has_input_ended = matches!(read, Ok(0) | Err(_));
            if has_input_ended {
                return Err(
                    "no other machine has joined. To let them join later, list all machines with --nodes"
                        .into(),
                );
            }
            print("No other machine is there yet.");
        }
    }
}

/// The machines that have connected to a waiting `init`.
#[derive(Default)]
struct Callers {
    joined: Vec<JoiningNode>,
    /// How often each address was rejected.
    rejections: BTreeMap<IpAddr, u32>,
}

impl Callers {
    /// `has_left` has an entry for each node in `self.joined`.
    fn remove_departed(&mut self, has_left: &[bool], node_address: IpAddr) {
        debug_assert_eq!(has_left.len(), self.joined.len());

        let nodes = std::mem::take(&mut self.joined);
        for (node, &has_left) in nodes.into_iter().zip(has_left) {
            if has_left {
                print(&format!(
                    "{} ({}) has left. To include it, run `sudo {} join {node_address}` there again.",
                    node.id,
                    node.address,
                    own_command()
                ));
            } else {
                self.joined.push(node);
            }
        }
    }

    fn accept(&mut self, join_listener: &JoinListener) -> Result<(), Failure> {
        let (from, greeting) = join_listener
            .accept_node()
            .map_err(|e| format!("can't wait for the other machines: {e}"))?;

        match greeting {
            Ok(node) => {
                print(&format!("{} ({}) is there.", node.id, node.address));
                // A machine that joins again replaces its earlier connection.
                self.joined.retain(|known| known.address != node.address);
                self.joined.push(node);
            }
            Err(reason) => self.report_rejection(from, &reason),
        }
        Ok(())
    }

    /// Tells the user about a machine's first rejection. A machine that keeps trying gets a second
    /// message: it must be a running node, because `join` connects only once.
    fn report_rejection(&mut self, from: IpAddr, reason: &ConnectionError) {
        let count = self.rejections.entry(from).or_default();
        *count += 1;

        let has_other_secret =
            matches!(reason, ConnectionError::Protocol(ProtocolError::SecretNotProven));
        let message = match *count {
            1 if has_other_secret => {
                format!("{from} has another secret: type the one above again there.")
            }
            1 => format!("Rejected {from}: {reason}"),
            RUNNING_NODE_ATTEMPTS => format!(
                "kube-vip already runs on {from}, and this machine was part of its cluster. To return to it, press Ctrl-C and run `sudo {} join {from}` here.",
                own_command()
            ),
            _ => return,
        };
        print(&message);
    }
}

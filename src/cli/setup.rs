//! `init` and `join`: set up a cluster with one command per machine.

use super::args::{DEFAULT_CONFIG_PATH, InitArgs, JoinArgs, StartArgs};
use super::install::{self, own_command, start_command};
use super::{
    Failure, ProgramExit, files, print, print_failure, print_problems, print_usage_error, start,
};
use kube_vip_cluster::peers::joining::{self, JoinListener, JoiningNode};
use kube_vip_cluster::peers::{ConnectionError, ProtocolError};
use kube_vip_common::secret::{self, ClusterSecret};
use kube_vip_common::text::join_all;
use kube_vip_config::preflight;
use kube_vip_config::{
    self as config, Config, ConfigOverrides, DEFAULT_NODE_PORT, KeyOverride, LastConfig,
    ResolvedConfig, STATE_ROOT, TiebreakerChoice,
};
use kube_vip_control::protocol::{OutputFormat, StatusQuery};
use kube_vip_control::socket::query_status;
use kube_vip_holds::NodeId;
use kube_vip_keeper::frames::link_local_lock;
use kube_vip_keeper_client::{describe_conflict, list_default_routers, locate_router, try_router};
use kube_vip_status::pair;
use kube_vip_sys::clock::now;
use kube_vip_sys::{epoll, host, tcp};
use nix::sys::termios::{self, LocalFlags, SetArg};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::io::{self, ErrorKind, IsTerminal};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A running node tries to connect many times a second, `join` only once.
const RUNNING_NODE_ATTEMPTS: u32 = 5;
/// How long to wait until all nodes are connected and the address has a holder.
const FIRST_ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Two nodes may need this much longer to test their router.
const ROUTER_TEST_TIMEOUT: Duration = Duration::from_secs(50);
/// Exists if firewalld has run since the machine was started.
const FIREWALLD_DIRECTORY: &str = "/run/firewalld";

/// `init`: sets up the first machine. Waits for the others, writes configuration and secret, and
/// starts kube-vip.
pub(crate) fn run_init(args: &InitArgs) -> ProgramExit {
    let mut overrides = args.flags();
    let is_configured = Path::new(DEFAULT_CONFIG_PATH).exists();
    if is_configured && overrides.is_empty() {
        return start_node().map_or_else(Failure::print, |node| node.print_result());
    }
    if !is_configured && LastConfig::find(Path::new(DEFAULT_CONFIG_PATH)).is_some() {
        return print_failure(&format!(
            "this machine has the state of an earlier cluster in {STATE_ROOT}, which would wait for the old nodes. Stop kube-vip, and run `sudo rm -r {STATE_ROOT}`"
        ));
    }
    let find_value = |name: &str| overrides.iter().rfind(|item| item.sets(name));
    let Some(vip) = find_value("vip").map(|item| item.value.clone()) else {
        return print_usage_error(
            "the virtual IP is missing. Use an unused one of your network, e.g. `kube-vip init --vip 192.168.0.100`",
        );
    };
    let has_nodes = find_value("nodes").is_some();
    // With a load balancer or `spread`, the user has said how clients are served.
    let is_decided =
        ["redirect", "spread", "loadBalancers"].iter().any(|f| find_value(f).is_some());
    if !is_decided && !is_configured {
        overrides.extend(redirect_for_dns_server(&vip));
    }
    if !has_nodes {
        if is_configured {
            return print_failure(&format!(
                "this machine is already set up: {DEFAULT_CONFIG_PATH} exists. `kube-vip status` shows its state"
            ));
        }
        let Ok(address) = vip.parse::<IpAddr>() else {
            return print_usage_error(&format!(
                "{vip} is not an IP address. Write it like 192.168.0.100"
            ));
        };
        let Some((interface, node_address)) = host::find_interface_for(address) else {
            return print_usage_error(&explain_no_network(address));
        };
        if let Some(reason) = describe_conflict(&interface, address, &[]) {
            return print_failure(&format!(
                "{reason}. If your other machines already share this VIP, run `kube-vip join 192.168.0.1` here, with the node address of one of them"
            ));
        }
        return set_up_with_joining_nodes(overrides, node_address)
            .map_or_else(Failure::print, |()| ProgramExit::Success);
    }
    let set_up = || -> Result<_, Failure> {
        let text = match io::stdin().is_terminal() {
            true => render_file(overrides),
            false => config::render_file(&overrides),
        };
        let secret = read_or_create_secret()?;
        Ok((install_and_start(&text, &secret)?, secret))
    };
    match set_up() {
        Ok((node, secret)) => {
            if node.control_socket.is_none() {
                node.print_result();
            }
            print("The VIP comes as soon as more than half of the machines run.");
            print_invitation(node.address, &secret)
        }
        Err(failure) => failure.print(),
    }
}

/// Returns the setting that this machine's DNS server needs, if any, and tells the user.
fn redirect_for_dns_server(vips: &str) -> Option<KeyOverride> {
    let vips = vips.split(',').filter_map(|vip| vip.trim().parse().ok());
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

/// Returns the line that the user types, without spaces around it. Empty at the end of the input.
pub(super) fn ask(question: &str) -> String {
    eprint!("{question} ");
    let mut answer = String::new();
    let _ = io::stdin().read_line(&mut answer);
    answer.trim().to_owned()
}

/// Returns the text of the configuration, with `lockAddress` if that is needed and the user names one.
fn render_file(mut overrides: Vec<KeyOverride>) -> String {
    let text = config::render_file(&overrides);
    let Some(router) = find_router_without_ipv6(&text) else { return text };
    print(&format!(
        "The router {router} doesn't answer over IPv6. To fail over, two machines then need one more address of its network, which no machine has."
    ));
    loop {
        let answer =
            ask("An unused IPv4 address outside the DHCP range (or Enter, for no failover):");
        let Ok(lock) = answer.parse() else {
            match answer.is_empty() {
                true => return text,
                false => continue,
            }
        };
        overrides.push(KeyOverride::flag("lockAddress", &answer));
        let text = config::render_file(&overrides);
        match (check_new_file(&text), locate_router(router, lock, "")) {
            (Err(Failure(why)), _) => print(&why),
            (_, Err(why)) => print(&why.to_string()),
            _ => return text,
        };
        overrides.pop();
    }
}

/// Returns the router of a pair with this file, if it could only vote with `lockAddress`.
fn find_router_without_ipv6(text: &str) -> Option<IpAddr> {
    let config = check_new_file(text).ok()?;
    let is_pair = config.remotes.len() == 1 && !config.witness && !config.remotes[0].witness;
    if !is_pair || config.tiebreaker == TiebreakerChoice::Off || config.lock_address.is_some() {
        return None;
    }
    let default = || Some(list_default_routers().first()?.0);
    let router = config.tiebreaker.named().or_else(default).filter(IpAddr::is_ipv4)?;
    let (interface, entry) = locate_router(router, link_local_lock(0), "").ok()?;
    (!try_router(&interface, entry)?).then_some(router)
}

fn check_new_file(text: &str) -> Result<Config, Failure> {
    let checked =
        config::check_text(Path::new(DEFAULT_CONFIG_PATH), text, &ConfigOverrides::default())?;
    Ok(checked.resolve_here()?.config)
}

/// Returns an error message that contains the machine's addresses.
fn explain_no_network(vip: IpAddr) -> String {
    let mut addresses = host::list_addresses();
    addresses.retain(|address| !address.is_loopback() && address.is_ipv4() == vip.is_ipv4());
    let addresses =
        if addresses.is_empty() { "none of this kind".to_owned() } else { join_all(addresses) };
    format!(
        "{vip} is not in a network of this machine, whose addresses are: {addresses}. Choose an unused address of the same network"
    )
}

/// Returns the secret of this machine, or a new one.
fn read_or_create_secret() -> Result<ClusterSecret, Failure> {
    match find_secret()? {
        Some(secret) => Ok(secret),
        None => Ok(ClusterSecret::random()?),
    }
}

/// Returns the secret of this machine, unless another user could have put it there.
fn find_secret() -> Result<Option<ClusterSecret>, Failure> {
    let file = Path::new(secret::DEFAULT_SECRET_PATH);
    if file.exists() {
        preflight::check_file_owner(file)?;
    }
    Ok(secret::read_secrets(None)?.all.into_iter().next())
}

fn print_invitation(address: IpAddr, secret: &ClusterSecret) -> ProgramExit {
    let command = own_command();
    print(&format!(
        "Run this on each other machine:\n  sudo {command} join {address}\nOr this, on a machine that only votes and never gets the VIP, such as a NAS:\n  {command} join --witness {address}\n\
         Both ask for this secret:\n  {}",
        secret.to_hex()
    ))
}

/// Waits for other machines, and starts the cluster with them.
fn set_up_with_joining_nodes(
    mut overrides: Vec<KeyOverride>,
    node_address: IpAddr,
) -> Result<(), Failure> {
    check_config_writable()?;
    let secret = read_or_create_secret()?;
    // Written at once: if this command is interrupted and typed again, the secret stays the same.
    install_secret(&secret)?;
    let listener = TcpListener::bind((node_address, DEFAULT_NODE_PORT)).map_err(|e| {
        format!("can't listen on {node_address}:{DEFAULT_NODE_PORT} for the other machines: {e}")
    })?;
    tcp::limit_packet_size(&listener);
    let join_listener = JoinListener { listener, secret: secret.clone() };
    print_invitation(node_address, &secret);
    print("When all machines are there, press Enter.");
    let joining_nodes = wait_for_joining_nodes(&join_listener, node_address)?;
    drop(join_listener); // kube-vip itself needs the port.
    let (own_id, mut peers) = (host::node_name(), format!("{}:{node_address}", host::node_name()));
    for (n, node) in joining_nodes.iter().enumerate() {
        // Machines that were installed from the same image have the same name.
        let is_duplicate = node.id.as_str() == own_id
            || joining_nodes[..n].iter().any(|other| other.id == node.id);
        let number = if is_duplicate { format!("-{}", n + 2) } else { String::new() };
        let _ = write!(
            peers,
            ",{}{number}:{}{}",
            node.id,
            node.address,
            if node.witness { ":witness" } else { "" }
        );
    }
    overrides.push(KeyOverride::flag("nodes", &peers));
    let text = render_file(overrides);
    check_new_file(&text)?;
    // The other machines get it first, because a node that starts alone has to wait for them.
    let failures: Vec<String> = joining_nodes
        .into_iter()
        .filter_map(|node| {
            let id = node.id.clone();
            node.send_config_file(&text).err().map(|e| {
                format!(
                    "lost the connection to {id}: {e}. Run `sudo kube-vip join {node_address}` there"
                )
            })
        })
        .collect();
    let node = install_and_start(&text, &secret)?;
    if !failures.is_empty() {
        return Err(failures.join("\n").into());
    }
    node.print_result();
    Ok(())
}

/// Collects the machines that join, until the user presses Enter.
fn wait_for_joining_nodes(
    join_listener: &JoinListener,
    node_address: IpAddr,
) -> Result<Vec<JoiningNode>, Failure> {
    let (stdin, mut nodes) = (io::stdin(), Vec::<JoiningNode>::new());
    let mut rejections = BTreeMap::<IpAddr, u32>::new();
    loop {
        let mut descriptors = vec![stdin.as_fd(), join_listener.listener.as_fd()];
        descriptors.extend(nodes.iter().map(AsFd::as_fd));
        let ready = epoll::wait_readable(&descriptors).map_err(|e| format!("can't wait: {e}"))?;
        let (has_input, has_connection) = (ready[0], ready[1]);
        let mut has_left = ready[2..].iter();
        nodes.retain(|node| {
            let stays = has_left.next() != Some(&true);
            if !stays {
                print(&format!(
                    "{} ({}) has left. To include it, run `sudo kube-vip join {node_address}` there again.",
                    node.id, node.address
                ));
            }
            stays
        });
        if has_connection {
            match join_listener
                .accept_node()
                .map_err(|e| format!("can't wait for the other machines: {e}"))?
            {
                (_, Ok(node)) => {
                    print(&format!("{} ({}) is there.", node.id, node.address));
                    nodes.retain(|known| known.address != node.address); // it joined again
                    nodes.push(node);
                }
                (from, Err(reason)) => {
                    let count = rejections.entry(from).or_default();
                    *count += 1;
                    match (*count, reason) {
                        (1, ConnectionError::Protocol(ProtocolError::SecretNotProven)) => {
                            print(&format!(
                                "{from} has another secret: type the one above again there."
                            ));
                        }
                        (1, reason) => {
                            print(&format!("Rejected {from}: {reason}"));
                        }
                        (RUNNING_NODE_ATTEMPTS, _) => {
                            print(&format!(
                                "kube-vip already runs on {from}, and this machine was part of its cluster. To return to it, press Ctrl-C and run `sudo kube-vip join {from}` here."
                            ));
                        }
                        _ => {}
                    }
                }
            }
        } else if has_input {
            let read = stdin.read_line(&mut String::new()).unwrap_or_default();
            match (nodes.is_empty(), read) {
                (true, 0) => {
                    return Err(
                        "no other machine is there. If they can't, list all machines with --nodes"
                            .into(),
                    );
                }
                (true, _) => print("No other machine is there yet."),
                (false, _) => return Ok(nodes),
            };
        }
    }
}

/// `join`: gets the configuration from a running node or from `init`, and starts kube-vip.
pub(crate) fn run_join(args: &JoinArgs) -> ProgramExit {
    let (node, file, witness) = (&args.node, args.secret.as_deref(), args.witness);
    if witness && !install::has_service() && !install::can_install() {
        return run_witness(node, file);
    }
    let result = check_config_writable().and_then(|()| fetch_config(node, file, witness)).and_then(
        |(text, secret)| {
            install_secret(&secret)?; // first, because it fails if this machine has another
            put_old_config_aside(&text)?;
            install_and_start(&text, &secret)
        },
    );
    result.map_or_else(Failure::print, |node| node.print_result())
}

/// Runs a node that only votes in the foreground, with its files in the user's own directory.
fn run_witness(node: &str, file: Option<&Path>) -> ProgramExit {
    let Some(home) = host::user_state_directory() else {
        return print_failure("can't find a directory for kube-vip's files. Set $HOME");
    };
    let (config, secret) = (home.join("config.yaml"), home.join("secret"));
    let saved_secret = Some(&*secret).filter(|path| {
        file.is_none()
            && path.exists()
            && secret::read_secrets(None).is_ok_and(|s| s.all.is_empty())
    });
    let result =
        fetch_config(node, file.or(saved_secret), true).and_then(|(text, secret_value)| {
            let write = |file: &Path, text: &str| {
                std::fs::create_dir_all(&home)?;
                let _ = std::fs::remove_file(file); // from an earlier run
                secret::create_secret_file(file, text).map(drop)
            };
            let result =
                write(&secret, &secret_value.to_hex()).and_then(|()| write(&config, &text));
            result.map_err(|e| format!("can't write to {}: {e}", home.display()).into())
        });
    match result {
        Err(failure) if !config.exists() => return failure.print(),
        Err(Failure(reason)) => {
            eprintln!("kube-vip: {reason}. Using the configuration of the last run")
        }
        Ok(()) => {}
    }
    let set = vec![KeyOverride::flag("secretFile", &secret.to_string_lossy())];
    start::run(&StartArgs { config: Some(config), set, ..StartArgs::default() })
}

/// Gets the configuration from `node`. Returns it with the cluster's secret.
fn fetch_config(
    node: &str,
    file: Option<&Path>,
    witness: bool,
) -> Result<(String, ClusterSecret), Failure> {
    let node = node.parse().or_else(|_| {
        node.parse().map(|address: IpAddr| SocketAddr::new(address, DEFAULT_NODE_PORT))
    });
    let node = node
        .map_err(|_| "write the IP address of a machine that is already set up, e.g. `kube-vip join 192.168.0.1`")?;
    let id = NodeId::new(&host::node_name())
        .map_err(|reason| format!("can't use the name of this machine: it {reason}"))?;
    let (secret, was_typed) = read_secret(file, node.ip())?;
    let node_address = host::find_interface_for(node.ip())
        .map_or_else(|| "ADDRESS".to_owned(), |(_, address)| address.to_string());
    let entry = format!(
        "{{id: {id}, address: {node_address}{}}}",
        if witness { ", witness: true" } else { "" }
    );
    let on_accepted = || {
        print(&format!(
            "The secret is correct. When all machines are there, press Enter on {}.",
            node.ip()
        ));
    };
    let text = joining::request_config_file(node, secret.clone(), id, witness, on_accepted)
        .map_err(|reason| match reason {
            ConnectionError::Protocol(ProtocolError::DifferentSecret) if was_typed => {
                format!("can't join {node}: the secret is wrong. {}", secret_hint(node.ip()))
            }
            ConnectionError::Io(e) => {
                format!("can't join {node}: {}", explain_join_error(node, &e))
            }
            reason => format!("can't join {node}: {reason}"),
        })?;
    let resolved = config::check_text(Path::new("its file"), &text, &ConfigOverrides::default())
?.resolve_here()
        .map_err(|_| format!("this machine isn't in the configuration of {node}. First add `- {entry}` to `nodes` on all running nodes, and run `sudo kube-vip reload` on each"))?;
    if !resolved.config.is_shared {
        return Err(format!("the file of {node} has `localPeer`, so it only fits that machine. Write one for this machine, or list all nodes in `nodes` there").into());
    }
    Ok((text, secret))
}

/// Explains why a node can't be reached, and what to do.
fn explain_join_error(node: SocketAddr, error: &io::Error) -> String {
    let (address, port) = (node.ip(), node.port());
    match error.kind() {
        ErrorKind::TimedOut | ErrorKind::WouldBlock => format!(
            "no answer. Is that its address? If it has a firewall, open port {port} there, TCP and UDP"
        ),
        ErrorKind::ConnectionRefused => format!(
            "nothing listens there. Start `kube-vip init` on {address} first, or name a machine on which kube-vip runs"
        ),
        ErrorKind::UnexpectedEof => format!(
            "it closed the connection. If `kube-vip init` was ended on {address}, type it again there, and then this command here. If kube-vip runs there, its log says why"
        ),
        _ => error.to_string(),
    }
}

/// Explains where to find the secret, for users who mistyped it.
fn secret_hint(node: IpAddr) -> String {
    format!(
        "Type the one that `kube-vip init` printed on {node}. It is also in {} there",
        secret::DEFAULT_SECRET_PATH
    )
}

/// Reads the secret from a file, from this machine's configuration, or from standard input. The
/// second value is true if it was typed.
///
/// It can't be an argument of the command, because other users can see those, and the shell saves
/// them.
fn read_secret(file: Option<&Path>, node: IpAddr) -> Result<(ClusterSecret, bool), Failure> {
    let text;
    if let Some(file) = file {
        text = std::fs::read_to_string(file)
            .map_err(|e| format!("can't read {}: {e}", file.display()))?;
    } else if let Some(secret) = find_secret()? {
        return Ok((secret, false));
    } else {
        let prompt = format!("The secret (it is in {} on {node}): ", secret::DEFAULT_SECRET_PATH);
        text = read_hidden_line(&prompt).map_err(|e| format!("can't read the secret: {e}"))?;
    }
    match (secret::parse_secrets(&text, "the secret"), file) {
        (Ok(all), _) => Ok((all[0].clone(), file.is_none())),
        (Err(_), None) => Err(format!(
            "that isn't the secret. It has 64 digits from 0 to 9 and a to f. {}",
            secret_hint(node)
        )
        .into()),
        (Err(error), _) => Err(error.into()),
    }
}

/// Reads a line of standard input. A terminal shows the prompt, but not what is typed.
fn read_hidden_line(prompt: &str) -> io::Result<String> {
    let (stdin, mut line) = (io::stdin(), String::new());
    let Ok(usual) = termios::tcgetattr(&stdin) else {
        return stdin.read_line(&mut line).map(|_| line);
    };
    let mut hidden = usual.clone();
    hidden.local_flags = (usual.local_flags - LocalFlags::ECHO) | LocalFlags::ECHONL;
    termios::tcsetattr(&stdin, SetArg::TCSANOW, &hidden)?;
    eprint!("{prompt}");
    let result = stdin.read_line(&mut line);
    termios::tcsetattr(&stdin, SetArg::TCSANOW, &usual)?;
    result.map(|_| line)
}

/// Returns an error if the configuration can't be written. Called first, before anybody has to
/// wait.
fn check_config_writable() -> Result<(), Failure> {
    if host::can_write(Path::new("/etc/kube-vip")) {
        Ok(())
    } else {
        Err("can't write to /etc/kube-vip. Try it with sudo".into())
    }
}

/// A machine that was set up.
struct InstalledNode {
    address: IpAddr,
    /// `None` if kube-vip has to be started by hand.
    control_socket: Option<PathBuf>,
}

impl InstalledNode {
    /// Waits for the first election, then prints where the VIP is.
    fn print_result(&self) -> ProgramExit {
        let Some(socket) = &self.control_socket else {
            return print(&format!(
                "This machine is configured. Start kube-vip with: {}",
                start_command()
            ));
        };
        let (deadline, mut is_announced) = (now() + FIRST_ELECTION_TIMEOUT, false);
        loop {
            let result = query_status(socket, StatusQuery::Summary, OutputFormat::Table);
            let is_testing = result.as_ref().is_ok_and(|(text, _)| text.contains(pair::TESTING));
            if is_testing && !std::mem::replace(&mut is_announced, true) {
                print("Testing whether the router can be the tiebreaker of these two machines.");
            }
            let deadline = if is_testing { deadline + ROUTER_TEST_TIMEOUT } else { deadline };
            match result {
                Ok((text, 0)) => return print(text.trim_end()),
                Ok((text, _)) if now() >= deadline => return print(text.trim_end()),
                Err(reason) if now() >= deadline => return print_failure(&reason),
                _ => std::thread::sleep(Duration::from_millis(200)),
            }
        }
    }
}

/// Renames this machine's configuration if it differs from the one that the nodes use. That is so
/// if it was part of the cluster before, e.g. with another address.
fn put_old_config_aside(new_text: &str) -> Result<(), Failure> {
    let old_text = std::fs::read_to_string(DEFAULT_CONFIG_PATH);
    if old_text.is_ok_and(|old| old.trim() != new_text.trim()) {
        let kept = format!("{DEFAULT_CONFIG_PATH}.old");
        std::fs::rename(DEFAULT_CONFIG_PATH, &kept)
            .map_err(|e| format!("can't rename {DEFAULT_CONFIG_PATH}: {e}"))?;
        print(&format!("This machine had another configuration. It is in {kept} now."));
    }
    Ok(())
}

/// Writes a file that only root and the program can read. Does nothing if it exists already.
fn install_file(file: &str, text: &str) -> Result<(), Failure> {
    match std::fs::read_to_string(file) {
        Ok(existing) if existing.contains(text.trim()) => Ok(()),
        Ok(_) => Err(format!(
            "{file} already exists with different content. If you don't need it, remove it and try again").into()),
        Err(_) => files::write_secret_file(Path::new(file), text).map(|()| _ = print(&format!("+ write {file}")))
            .map_err(|e| format!("can't write {file}: {e}").into()),
    }
}

fn install_secret(secret: &ClusterSecret) -> Result<(), Failure> {
    install_file(secret::DEFAULT_SECRET_PATH, &format!("{}\n", secret.to_hex()))
}

/// Writes configuration and secret, and starts kube-vip.
fn install_and_start(text: &str, secret: &ClusterSecret) -> Result<InstalledNode, Failure> {
    check_new_file(text)?;
    install_secret(secret)?;
    install_file(DEFAULT_CONFIG_PATH, text)?;
    start_node()
}

/// Installs the service if it is missing, and starts it with this machine's configuration.
fn start_node() -> Result<InstalledNode, Failure> {
    let file = Path::new(DEFAULT_CONFIG_PATH);
    let files = [file, Path::new(secret::DEFAULT_SECRET_PATH)].into_iter().filter(|it| it.exists());
    files.clone().try_for_each(preflight::check_file_owner)?;
    let refuse = |problems: config::ConfigError| {
        print_problems(&problems);
        format!(
            "kube-vip wasn't started. Fix these problems, then run `sudo {} init`",
            own_command()
        )
    };
    let mut resolved = config::load(file, &ConfigOverrides::default()).map_err(refuse)?;
    install::install_service()?;
    // Fails if /etc is read-only. The administrator has then seen to it.
    files.for_each(|file| _ = files::share_with_service(file));
    if install::has_service() {
        install::assume_service_user(&mut resolved.config).unwrap_or_else(|why| _ = print(why));
    }
    let ResolvedConfig { config, .. } = preflight::check_machine(resolved, None).map_err(refuse)?;
    let node_address = config.local.address.ip();
    let is_started = install::start_service()?;
    Ok(InstalledNode {
        address: node_address,
        control_socket: is_started.then_some(config.control_socket),
    })
}

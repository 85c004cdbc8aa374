//! Turns the text of a file into a [`CheckedFile`], and that into this node's [`Config`].

use super::checks::balancers::BalancerChecker;
use super::checks::{nodes, vips};
use super::diagnostics::{
    ConfigError, ConfigProblem, ConfigWarning, Diagnostics, Places, item_path, key_path,
};
use super::digest::make_digest;
use super::schema::keys::{FileKeys, NodeKeys};
use super::schema::{read, short_forms};
use super::types::{Config, ConfigOverrides, HolderChoice, RUNTIME_DIR, STATE_ROOT, VipConfig};
use super::{compat, file, overrides, yaml};
use crate::kubernetes_keys::{DEFAULT_LEASE_NAME, DEFAULT_SERVICES_LEASE_NAME, LeaseNames};
use crate::types::{HealthCheck, HealthCheckKind, KeyOverride};
use kube_vip_common::text::{join_all, join_first};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(crate) const DEFAULT_LEASE: Duration = Duration::from_secs(3);
const MIN_KUBERNETES_LEASE_SECS: u64 = 5;
pub(crate) const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// A valid file. It isn't known yet which of its nodes this machine is.
#[derive(Clone, Debug, Default)]
pub struct CheckedFile {
    /// What works, but probably not as the user intends.
    pub warnings: Vec<ConfigWarning>,
    fingerprint: u64,
    keys: FileKeys,
    places: Places,
    /// Everything that is the same on all nodes. `resolve` fills in the rest.
    common: Config,
}

/// A node's configuration, with its locations in the file.
#[derive(Clone, Debug)]
pub struct ResolvedConfig {
    /// The settings of this node.
    pub config: Config,
    /// What works, but probably not as the user intends.
    pub warnings: Vec<ConfigWarning>,
    /// Hash of the text, to find out whether another process has read the same file.
    pub fingerprint: u64,
    pub(crate) places: Places,
    /// The path of this node's entry.
    pub(crate) local_path: String,
}

/// Checks the text of a configuration file. `file` is only used in messages.
///
/// # Errors
/// The first invalid value, or else all keys that contradict each other.
pub fn check_text(
    file: &Path,
    text: &str,
    overrides: &ConfigOverrides,
) -> Result<CheckedFile, ConfigError> {
    let mut diagnostics = Diagnostics::default();
    let (keys, local_node) = read_text(text, overrides, &mut diagnostics)
        .map_err(|problem| ConfigError::new(file, find_cause(problem, text, overrides)))?;

    let checked = check_keys(&keys, local_node, overrides, &mut diagnostics);
    let mut common = Config {
        file: file.to_owned(),
        text: text.into(),
        is_shared: checked.holder_choice == HolderChoice::ListedNodes && !local_node.is_first,
        disable_vip: overrides.disable_vip,
        ..checked
    };
    common.digest = make_digest(&common, &keys.nodes);

    let places = std::mem::take(&mut diagnostics.places);
    let warnings = diagnostics.finish(file)?;
    let fingerprint = file::text_fingerprint(text);
    Ok(CheckedFile { warnings, fingerprint, keys, places, common })
}

/// A VIP in the flags of a command.
#[derive(Clone, Debug)]
pub struct FlaggedVip {
    /// Without a prefix length.
    pub address: IpAddr,
    /// `None` if no flag names its interface.
    pub interface: Option<String>,
}

/// Returns the VIPs in flags that aren't a whole configuration yet, because the nodes are unknown.
///
/// # Errors
/// The first invalid value of any flag.
pub fn read_flagged_vips(flags: &[KeyOverride]) -> Result<Vec<FlaggedVip>, ConfigError> {
    let overrides = ConfigOverrides { values: flags.to_vec(), ..ConfigOverrides::default() };
    let (keys, _) = read_text("", &overrides, &mut Diagnostics::default())
        .map_err(|problem| ConfigError::new(Path::new(""), problem))?;

    let vips = keys.vip.iter().map(|vip| FlaggedVip {
        address: vip.address.addr(),
        interface: vip.interface.clone().or(keys.interface.clone()),
    });
    Ok(vips.collect())
}

/// Returns the keys, and what the file says about this machine.
fn read_text(
    text: &str,
    overrides: &ConfigOverrides,
    diagnostics: &mut Diagnostics,
) -> Result<(FileKeys, compat::LocalNode), ConfigProblem> {
    if let Some(explanation) = file::explain_foreign_file(text) {
        return Err(ConfigProblem::new(None, "", explanation));
    }

    let (mut root, places) = yaml::parse(text)?;
    diagnostics.places = places;
    compat::normalize(&mut root, diagnostics)?;

    // Apply the overrides only to a file that is empty or consists of keys. They would overwrite a
    // list or a single value, which `expand` must see in order to refuse the file.
    if root.is_null() || root.is_object() {
        overrides::apply(&mut root, &overrides.values, diagnostics)?;
    }
    if root.is_null() {
        let text = "the file is empty. `kube-vip sample config` prints a configuration to edit";
        return Err(ConfigProblem::new(None, "", text));
    }

    short_forms::expand(&mut root, "", diagnostics)?;
    let local_node = compat::translate(&mut root, diagnostics)?;
    Ok((read::read_keys(&root, &diagnostics.places)?, local_node))
}

/// Blames no-break spaces if the `problem` goes away without them. They look like ordinary ones, so
/// no other message would help.
fn find_cause(problem: ConfigProblem, text: &str, overrides: &ConfigOverrides) -> ConfigProblem {
    const NO_BREAK_SPACE: char = '\u{a0}';
    let mut without_comments = text.lines().map(|line| line.split('#').next().unwrap_or(line));
    let Some(index) = without_comments.position(|line| line.contains(NO_BREAK_SPACE)) else {
        return problem;
    };

    let cleaned = text.replace(NO_BREAK_SPACE, " ");
    let result = read_text(&cleaned, overrides, &mut Diagnostics::default());
    if result.is_err_and(|remaining| remaining == problem) {
        return problem;
    }

    let text =
        "has no-break spaces, as text from a web page may. Replace them with ordinary spaces";
    ConfigProblem::new(Some(index as u64 + 1), "", text)
}

/// Runs all checks that don't depend on this machine. Returns what is the same on all nodes.
fn check_keys(
    keys: &FileKeys,
    local_node: compat::LocalNode,
    overrides: &ConfigOverrides,
    diagnostics: &mut Diagnostics,
) -> Config {
    let mut config = Config {
        holder_choice: nodes::check_holder_choice(keys, local_node, overrides, diagnostics),
        overrides: overrides.clone(),
        services: keys.services.clone(),
        service_classes: keys.load_balancer_class.clone(),
        vip_lease: keys.lease_name.clone().unwrap_or(LeaseNames::new(DEFAULT_LEASE_NAME)),
        services_lease: keys
            .services_lease_name
            .clone()
            .unwrap_or(LeaseNames::new(DEFAULT_SERVICES_LEASE_NAME)),
        kubeconfig: keys.kubeconfig.clone(),
        lease: keys.lease.unwrap_or(DEFAULT_LEASE),
        tiebreaker: keys.tiebreaker,
        lock_address: keys.lock_address,
        kubernetes_lease: Duration::from_secs(
            keys.lease.unwrap_or_default().as_secs().max(MIN_KUBERNETES_LEASE_SECS),
        ),
        drain_timeout: keys.drain_timeout.unwrap_or(DEFAULT_DRAIN_TIMEOUT),
        status_page: keys.status_page,
        secret_file: keys.secret_file.clone(),
        user: keys.user.clone(),
        ..Config::default()
    };

    match config.holder_choice {
        HolderChoice::ListedNodes | HolderChoice::SingleNode => {
            nodes::check_nodes(&keys.nodes, diagnostics)
        }
        HolderChoice::FoundNodes | HolderChoice::Lease => {
            nodes::check_kubernetes(keys, &mut config, diagnostics)
        }
    }

    config.vips = vips::check_vips(keys, &config, diagnostics);
    if config.has_lease() {
        // Remove the health checks of the API server, and keep only its port. Each renewal of the
        // Lease already shows whether the API server works.
        config.api_server_port = remove_api_server_checks(&mut config.vips);
    }

    config.balancers = BalancerChecker { file: keys, diagnostics }.check_all();
    config
}

/// Removes the health checks `kube-apiserver` from all VIPs, and returns the port of the last one.
fn remove_api_server_checks(vips: &mut [VipConfig]) -> Option<u16> {
    let mut port = None;
    for vip in vips {
        let Some(health_check) = &mut vip.health_check else { continue };
        let removed = health_check.checks.extract_if(.., |(_, check)| asks_api_server(check));
        for (_, check) in removed {
            port = check.port;
        }
    }
    port
}

fn asks_api_server(check: &HealthCheck) -> bool {
    let HealthCheckKind::Http { path, .. } = &check.kind else { return false };
    path == short_forms::API_SERVER_PATH
}

fn describe_vip(vip: &VipConfig) -> String {
    match vip.moves_with() {
        Some(first) => format!("{} (moves together with {first})", vip.address),
        None => vip.address.to_string(),
    }
}

impl CheckedFile {
    /// Finds out which node a machine is, and returns its configuration.
    ///
    /// `node_addresses` are the addresses of the machine. They only matter if the file is shared.
    ///
    /// `state_directory` is systemd's `$STATE_DIRECTORY`. The state goes into a sub-directory named
    /// after the node's id, unless the directory itself has that name. With
    /// `StateDirectory=kube-vip`, that is the default directory.
    ///
    /// # Errors
    /// None or several of its nodes are this machine.
    pub fn resolve(
        &self,
        node_addresses: &[IpAddr],
        state_directory: Option<&Path>,
    ) -> Result<ResolvedConfig, ConfigError> {
        let index = self
            .find_local_node(node_addresses)
            .map_err(|problem| ConfigError::new(&self.common.file, problem))?;

        let mut config = self.common.clone();
        self.apply_local_node(index.map(|index| &self.keys.nodes[index]), &mut config);
        debug_assert!(config.remotes.is_empty(), "the common settings have no remote nodes");
        for (position, node) in self.keys.nodes.iter().enumerate() {
            if Some(position) != index {
                config.remotes.push(node.into());
            }
        }

        let id = config.local.id.as_str();
        config.state_dir = self.choose_state_dir(id, state_directory);
        config.control_socket = Path::new(RUNTIME_DIR).join(format!("{id}.sock"));

        Ok(ResolvedConfig {
            config,
            warnings: self.warnings.clone(),
            fingerprint: self.fingerprint,
            places: self.places.clone(),
            local_path: item_path("nodes", index.unwrap_or_default()),
        })
    }

    /// Fills in what depends on this node's entry. `node` is `None` if the file lists no nodes.
    fn apply_local_node(&self, node: Option<&NodeKeys>, config: &mut Config) {
        config.weight = node.map_or(1, |node| node.weight);
        if let Some(node) = node {
            config.local = node.into();
            config.witness = node.witness;
        }
        if config.witness {
            // A witness runs no load balancers. It only listens for the other nodes.
            config.balancers.clear();
        }

        // A VIP without an interface gets the `interface` of this node's entry, or else the one at
        // the top level of the file.
        let interface = node.and_then(|node| node.interface.clone());
        config.interface = interface.or(self.keys.interface.clone()).unwrap_or_default();
        for vip in config.vips.iter_mut().filter(|vip| vip.interface.is_empty()) {
            vip.interface.clone_from(&config.interface);
        }
    }

    /// Returns the state directory of the node `id`. `from_systemd` is `$STATE_DIRECTORY`.
    fn choose_state_dir(&self, id: &str, from_systemd: Option<&Path>) -> PathBuf {
        if let Some(dir) = &self.keys.state_dir {
            return dir.clone();
        }

        match from_systemd {
            Some(dir) if dir.ends_with(id) => dir.to_owned(),
            Some(dir) => dir.join(id),
            None => Path::new(STATE_ROOT).join(id),
        }
    }

    /// Returns the node addresses in `nodes`. The result is empty for a single node that is no
    /// cluster, and for nodes that come from Kubernetes.
    pub fn node_addresses(&self) -> Vec<IpAddr> {
        if self.common.holder_choice != HolderChoice::ListedNodes {
            return Vec::new();
        }
        self.keys.nodes.iter().filter_map(|node| node.ip()).collect()
    }

    /// Returns true if the file sets `stateDir`.
    pub fn has_state_dir(&self) -> bool {
        self.keys.state_dir.is_some()
    }

    /// Returns the position of this machine in `nodes`, or `None` if the file lists no nodes.
    fn find_local_node(&self, node_addresses: &[IpAddr]) -> Result<Option<usize>, ConfigProblem> {
        if !self.common.is_shared {
            // `localPeer`, or the only node, is the first entry.
            return Ok(if self.keys.nodes.is_empty() { None } else { Some(0) });
        }

        let mut matches = Vec::new();
        for (index, node) in self.keys.nodes.iter().enumerate() {
            if node.ip().is_some_and(|address| node_addresses.contains(&address)) {
                matches.push(index);
            }
        }

        let text = match matches[..] {
            [index] => return Ok(Some(index)),
            [] => {
                format!(
                    "none of this machine's addresses ({}) is listed. Unless it is still waiting for DHCP, correct its entry or add one",
                    join_first(node_addresses, ", ")
                )
            }
            _ => {
                format!(
                    "this machine has the addresses of several nodes: {}. Each node needs its own machine",
                    join_all(matches.iter().map(|index| &self.keys.nodes[*index].id))
                )
            }
        };
        Err(self.places.problem("nodes", text))
    }

    /// Describes the configuration in one line, for `kube-vip check`.
    pub fn summarize(&self) -> String {
        let nodes: Vec<&str> = self.keys.nodes.iter().map(|node| node.id.as_str()).collect();
        let nodes = match self.common.holder_choice {
            HolderChoice::FoundNodes | HolderChoice::Lease => "nodes from Kubernetes".to_owned(),
            HolderChoice::SingleNode => format!("one node, {}", nodes.join(", ")),
            HolderChoice::ListedNodes => {
                format!("nodes {}", nodes.join(", "))
            }
        };

        let mut vips: Vec<String> = self.common.vips.iter().map(describe_vip).collect();
        if vips.is_empty() {
            vips.push("of Services only".to_owned());
        }

        let balancers = match self.common.balancers.len() {
            0 => String::new(),
            1 => "; 1 load balancer".to_owned(),
            count => format!("; {count} load balancers"),
        };
        format!("{nodes}; VIP {}{balancers}", vips.join(", "))
    }
}

impl ResolvedConfig {
    /// Returns an empty list for further problems. It knows the line of each key.
    pub fn diagnostics(&self) -> Diagnostics {
        Diagnostics::new(self.places.clone())
    }

    /// Returns the path of a key in this node's entry, e.g. `nodes[1].address`.
    pub fn local_key(&self, key: &str) -> String {
        key_path(&self.local_path, key)
    }
}

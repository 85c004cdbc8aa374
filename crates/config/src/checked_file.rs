//! Turns the text of a file into a [`CheckedFile`], and that into this node's [`Config`].

use super::checks::balancers::BalancerChecker;
use super::checks::{nodes, vips};
use super::diagnostics::{
    ConfigError, ConfigProblem, ConfigWarning, Diagnostics, SectionLocation, format_lines,
};
use super::diff::SettingsDigest;
use super::schema::file::{FileKeys, NodeKeys};
use super::schema::section::Section;
use super::tree::{Entry, Place, Value};
use super::types::{
    ClusterNode, Config, ConfigOverrides, HolderChoice, RUNTIME_DIR, STATE_ROOT, VipConfig,
};
use super::{file, old, overrides};
use kube_vip_common::text::{join_all, join_first};
use kube_vip_sys::host;
use kube_vip_yaml as yaml;
use std::net::IpAddr;
use std::path::Path;

/// A valid file. It isn't known yet which of its nodes this machine is.
#[derive(Clone, Debug, Default)]
pub struct CheckedFile {
    pub warnings: Vec<ConfigWarning>,
    /// How to write what the file has in an old spelling.
    pub hints: Vec<String>,
    fingerprint: u64,
    pub(super) nodes: Vec<Section<NodeKeys>>,
    location: SectionLocation,
    /// `interface` of the file: for addresses and nodes without their own.
    interface: String,
    /// Everything that is the same on all nodes. `resolve` fills in the rest.
    common: Config,
}

/// A node's configuration, with its locations in the file.
#[derive(Clone, Debug)]
pub struct ResolvedConfig {
    pub config: Config,
    pub warnings: Vec<ConfigWarning>,
    /// Hash of the text, to find out whether another process has read the same file.
    pub fingerprint: u64,
    /// The top level of the file.
    pub(crate) location: SectionLocation,
    pub(crate) local_location: SectionLocation,
}

/// Checks the text of a configuration file. `file` is only used in messages.
///
/// # Errors
/// All problems at once.
pub fn check_text(
    file: &Path,
    text: &str,
    overrides: &ConfigOverrides,
) -> Result<CheckedFile, ConfigError> {
    let refuse = |problem| ConfigError::new(file, vec![problem]);
    if let Some(explanation) = file::explain_foreign_file(text) {
        return Err(refuse(ConfigProblem::new(None, "", explanation)));
    }
    let yaml = yaml::parse(text).map_err(|error| refuse(error.into()))?;
    let (mut root, mut diagnostics) =
        (Entry::from_yaml(yaml, Place::default(), true), Diagnostics::default());
    overrides::apply(&mut root, &overrides.values, &mut diagnostics);
    if matches!(root.value, Value::Empty) {
        let text = "the file is empty. `kube-vip sample config` prints a configuration to edit";
        return Err(refuse(ConfigProblem::new(None, "", text)));
    }
    let first_is_local = old::translate(&mut root, &mut diagnostics);
    let keys = Section::read(&root, &mut diagnostics);
    let checked = keys.map(|keys| check_keys(keys, &mut diagnostics)).unwrap_or_default();
    let hints = format_lines(std::mem::take(&mut diagnostics.hints), file, "note");
    let mut common = Config {
        file: file.to_owned(),
        text: text.into(),
        is_shared: checked.nodes.len() > 1 && !first_is_local,
        overrides: overrides.clone(),
        disable_vip: overrides.disable_vip,
        ..checked.common
    };
    common.digest = SettingsDigest::new(&common, &checked.nodes);
    let (warnings, fingerprint) = (diagnostics.finish(file)?, file::text_fingerprint(text));
    Ok(CheckedFile { warnings, hints, fingerprint, common, ..checked })
}

/// Runs all checks that don't depend on this machine.
fn check_keys(mut file: Section<FileKeys>, diagnostics: &mut Diagnostics) -> CheckedFile {
    file.config.services = vips::check_services(&file, diagnostics);
    file.config.holder_choice = nodes::check_holder_choice(&file, diagnostics);
    match file.config.holder_choice {
        HolderChoice::ListedNodes | HolderChoice::SingleNode => {
            nodes::check_nodes(&file, diagnostics)
        }
        HolderChoice::FoundNodes(_) | HolderChoice::Lease => {
            nodes::check_kubernetes(&mut file, diagnostics)
        }
    }
    let vips = vips::check_vips(&file, diagnostics);
    let balancers = BalancerChecker { file: &file, diagnostics }.check_all();
    CheckedFile {
        nodes: file.nodes.clone(),
        location: file.location.clone(),
        interface: file.settings.interface.clone(),
        common: Config { vips, balancers, ..file.config.clone() },
        ..CheckedFile::default()
    }
}

impl CheckedFile {
    /// Finds out which node this machine is, and returns its configuration.
    ///
    /// # Errors
    /// None or several of its nodes are this machine.
    pub fn resolve_here(&self) -> Result<ResolvedConfig, ConfigError> {
        self.resolve_with_addresses(&host::list_addresses())
    }

    /// Returns the configuration of this node if its id is known. Its address may be missing at the
    /// moment.
    pub(super) fn resolve_node(&self, id: &str) -> Result<ResolvedConfig, ConfigError> {
        let node = self.nodes.iter().find(|node| node.id == id);
        let address = node.and_then(|node| node.ip());
        self.resolve_with_addresses(address.as_slice())
    }

    fn resolve_with_addresses(&self, own: &[IpAddr]) -> Result<ResolvedConfig, ConfigError> {
        let mut resolved = self.resolve(own, host::state_directory().as_deref())?;
        resolved.find_interfaces();
        if kube_vip_kubernetes::ENABLED && resolved.config.voter_names().is_some() {
            resolved.config.find_nodes();
        }
        if resolved.config.witness {
            resolved.use_home_directory();
        }
        Ok(resolved)
    }

    /// Finds out which node a machine is, and returns its configuration.
    ///
    /// `own_addresses` are the addresses of the machine. They only matter if the file is shared.
    ///
    /// `state_directory` is systemd's `$STATE_DIRECTORY`. The state goes into a sub-directory named
    /// after the node's id, unless the directory itself has that name. With
    /// `StateDirectory=kube-vip`, that is the default directory.
    ///
    /// # Errors
    /// None or several of its nodes are this machine.
    pub fn resolve(
        &self,
        own_addresses: &[IpAddr],
        state_directory: Option<&Path>,
    ) -> Result<ResolvedConfig, ConfigError> {
        let index = self
            .find_local_node(own_addresses)
            .map_err(|problem| ConfigError::new(&self.common.file, vec![problem]))?;
        let (mut config, mut local_location) = (self.common.clone(), SectionLocation::default());
        let mut interface = &self.interface;
        config.weight = 1;
        if let Some(node) = index.and_then(|n| self.nodes.get(n)) {
            config.local = ClusterNode::from(&**node);
            (config.witness, config.weight) = (node.witness, node.weight as u8); // at most 100
            local_location = node.location.clone();
            interface = Some(&node.interface).filter(|name| !name.is_empty()).unwrap_or(interface);
        }
        config.interface.clone_from(interface);
        for vip in config.vips.iter_mut().filter(|vip| vip.interface.is_empty()) {
            vip.interface.clone_from(interface);
        }
        if config.witness {
            // A witness only needs the port for other nodes.
            config.balancers.clear();
        }
        let others = self.nodes.iter().enumerate().filter(|(n, _)| Some(*n) != index);
        config.remotes = others.map(|(_, node)| ClusterNode::from(&**node)).collect();
        let id = &config.local.id;
        if !self.location.has("stateDir") {
            config.state_dir = match state_directory {
                Some(dir) if dir.file_name().is_some_and(|name| name == id.as_str()) => {
                    dir.to_owned()
                }
                Some(dir) => dir.join(id),
                None => Path::new(STATE_ROOT).join(id),
            };
        }
        config.control_socket = Path::new(RUNTIME_DIR).join(format!("{id}.sock"));
        Ok(ResolvedConfig {
            config,
            warnings: self.warnings.clone(),
            fingerprint: self.fingerprint,
            location: self.location.clone(),
            local_location,
        })
    }

    fn find_local_node(&self, own_addresses: &[IpAddr]) -> Result<Option<usize>, ConfigProblem> {
        if !self.common.is_shared {
            return Ok(self.nodes.first().map(|_| 0));
        }
        let is_local =
            |n: &usize| self.nodes[*n].ip().is_some_and(|address| own_addresses.contains(&address));
        let matches: Vec<usize> = (0..self.nodes.len()).filter(is_local).collect();
        let text = match matches[..] {
            [index] => return Ok(Some(index)),
            [] => {
                format!(
                    "none of these nodes has an address of this machine. Correct its entry, or add a node with one of its addresses: {}",
                    join_first(own_addresses, ", ")
                )
            }
            _ => {
                format!(
                    "this machine has the addresses of several nodes: {}. Each node needs its own machine",
                    join_all(matches.iter().map(|n| &self.nodes[*n].id))
                )
            }
        };
        Err(ConfigProblem::at(&self.location.place_of("nodes"), text))
    }

    /// Describes the configuration in one line, for `kube-vip check`.
    pub fn summarize(&self) -> String {
        let nodes: Vec<&str> = self.nodes.iter().map(|n| n.id.as_str()).collect();
        let nodes = match self.common.holder_choice {
            HolderChoice::FoundNodes(_) | HolderChoice::Lease => "nodes from Kubernetes".to_owned(),
            HolderChoice::SingleNode => format!("one node, {}", nodes.join(", ")),
            HolderChoice::ListedNodes => {
                format!("nodes {}", nodes.join(", "))
            }
        };
        let describe = |vip: &VipConfig| match vip.moves_with() {
            Some(first) => format!("{} (moves together with {first})", vip.address),
            None => vip.address.to_string(),
        };
        let mut vips: Vec<String> = self.common.vips.iter().map(describe).collect();
        if vips.is_empty() {
            vips.push("of Services only".to_owned());
        }
        let balancers = match self.common.balancers.len() {
            0 => String::new(),
            1 => "; 1 load balancer".to_owned(),
            count => format!("; {count} load balancers"),
        };
        format!("{nodes}; address {}{balancers}", vips.join(", "))
    }
}

impl ResolvedConfig {
    /// For each address without an interface, finds the one that is in the same network. If there
    /// is none at the moment, the name stays empty.
    fn find_interfaces(&mut self) {
        for vip in self.config.vips.iter_mut().filter(|vip| vip.interface.is_empty()) {
            if let Some((interface, _)) = host::find_interface_for(vip.address) {
                vip.interface = interface;
            }
        }
    }

    /// Any user may run a witness. If this one can't write to the usual directories, the files go
    /// into their home directory.
    fn use_home_directory(&mut self) {
        let Self { config, location, .. } = self;
        let Some(home) = host::user_state_directory().map(|home| home.join(&config.local.id))
        else {
            return;
        };
        if !host::can_write(&config.control_socket) {
            config.control_socket = home.join("control.sock");
        }
        if !location.has("stateDir") && !host::can_write(&config.state_dir) {
            config.state_dir = home;
        }
    }
}

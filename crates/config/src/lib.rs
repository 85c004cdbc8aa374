//! Reads and checks the configuration.
//!
//! ```text
//! text, flags ─ yaml, compat, schema ─▶ keys ─ checks ─▶ CheckedFile ─ resolve ─▶ this node's Config
//! ```
//!
//! The first invalid value is reported, or else all keys that contradict each other, each with its
//! line and how to fix it. A [`CheckedFile`] is
//! valid on its own and the same on every machine; [`CheckedFile::resolve`] finds out which of its nodes a
//! machine is. This crate reads nothing but the file: all that depends on the machine is in `preflight`.
#![warn(missing_docs, unreachable_pub)]

mod address_range; // from one address to another
mod checked_file; // checks a file, and finds this node in it
mod checks; // checks whether the keys fit together
mod compat; // translates old spellings
mod diagnostics; // problems and warnings
pub mod diff; // compares two configurations, of one node or of two
mod digest; // hashes what a configuration says, in the same way in all releases
mod file; // reads the file
mod kubernetes_keys; // the values of the keys for Kubernetes
mod overrides; // values from command-line flags and environment variables
mod quote; // writes a text as YAML
mod sample; // writes a file with the values of flags
mod schema; // all keys, with their descriptions
mod types; // the checked configuration, as the rest of the program uses it
mod yaml; // parses YAML

pub use address_range::{AddressRange, InvalidRange, Pool, parse_pools};
pub use checked_file::{CheckedFile, FlaggedVip, ResolvedConfig, check_text, read_flagged_vips};
pub use checks::vips::{MAX_PARALLEL_CHECKS, MAX_VIPS};
pub use diagnostics::{ConfigError, ConfigProblem, ConfigWarning, Diagnostics, InvalidValue};
pub use file::text_fingerprint;
pub use kubernetes_keys::{
    DEFAULT_CLASS, DEFAULT_LEASE_NAME, DEFAULT_NAMESPACE, DEFAULT_SERVICES_LEASE_NAME, GoLease,
    LEASE_PER_SERVICE, LeaseName, LeaseNames, NO_CLASS, ServiceClasses, ServiceRanges,
};
pub use quote::{double_quote_yaml, quote_yaml};
pub use sample::{render_file, render_sample};
pub use schema::keys::Hooks;
pub use schema::validators::BUILT_WITHOUT_KUBERNETES;
pub use types::{
    BackendConfig, BackendTarget, BalancePolicy, BalancerConfig, BalancerTimeouts, BindAddress,
    ClusterNode, Config, ConfigOverrides, ConfiguredProgram, DEFAULT_NODE_PORT, HealthCheck,
    HealthCheckKind, HolderChoice, KeyOverride, ListenKey, LoggedConnections, MAX_LEASE,
    PreferredNodes, ProxyVersion, RUNTIME_DIR, SECRET_MARKER, STATE_FILES, STATE_ROOT,
    TiebreakerChoice, VipConfig, VipHealthCheck,
};

use kube_vip_holds::NodeId;
use std::path::Path;

/// Checks of single values, for programs that write a configuration. An error message continues a
/// sentence that starts with the value.
pub mod values {
    pub use crate::schema::hosts::{
        Listen, check_server_host, parse_backend_name, parse_host_address, parse_host_name,
        parse_vip,
    };
    pub use crate::schema::limits::{self, format_duration};
    pub use crate::schema::validators::{
        check_account, check_dns_name, check_http_target, check_interface, check_text, check_unit,
        parse_status_range,
    };
}

/// Reads and checks the file at `path`. The result is the same on every machine.
///
/// # Errors
/// All problems of the file.
pub fn check_file(path: &Path, overrides: &ConfigOverrides) -> Result<CheckedFile, ConfigError> {
    let text = file::read(path).map_err(|problem| ConfigError::new(path, problem))?;
    check_text(path, &text, overrides)
}

/// Checks the id of a node. An error message continues a sentence that starts with the id.
pub fn parse_node_id(text: &str) -> Result<NodeId, String> {
    NodeId::new(text).map_err(|reason| reason.to_string())
}

/// True in the program for Kubernetes, which also has https checks.
pub const HAS_KUBERNETES: bool = cfg!(feature = "kubernetes");

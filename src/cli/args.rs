//! Commands and flags, as argh parses them. [`super::flags`] adds the spellings that argh lacks.

use super::compat::with_environment;
use argh::{ArgsInfo, FromArgs};
use kube_vip_common::backend_name::BackendName;
use kube_vip_config::{ConfigOverrides, KeyOverride, parse_node_id};
use kube_vip_holds::NodeId;
use log::LevelFilter;
use std::net::IpAddr;
use std::path::PathBuf;

/// Configuration of the systemd unit and of the Debian package.
pub(crate) const DEFAULT_CONFIG_PATH: &str = "/etc/kube-vip/config.yaml";

pub(crate) fn default_config_path() -> PathBuf {
    PathBuf::from(DEFAULT_CONFIG_PATH)
}

/// a highly available virtual IP and load balancer
#[derive(ArgsInfo, FromArgs, Debug, PartialEq)]
pub(crate) struct CliArgs {
    #[argh(subcommand)]
    pub command: CliCommand,
}

#[derive(ArgsInfo, FromArgs, Debug, PartialEq)]
#[argh(subcommand)]
pub(crate) enum CliCommand {
    Init(InitArgs),
    Join(JoinArgs),
    Install(InstallArgs),
    Uninstall(UninstallArgs),
    Start(StartArgs),
    Status(StatusArgs),
    Check(CheckArgs),
    Reload(ReloadArgs),
    Handover(HandoverArgs),
    Drill(DrillArgs),
    Cordon(CordonArgs),
    Uncordon(UncordonArgs),
    Node(NodeArgs),
    Sample(SampleArgs),
    Import(ImportArgs),
}

/// Defines a command that asks or changes the running node. It gets the flag `-c` in addition to its
/// own.
macro_rules! control_command {
    ($(#$about:tt)* $name:ident { $($more:tt)* }) => {
        #[derive(ArgsInfo, FromArgs, Debug, PartialEq)]
        $(#$about)*
        pub(crate) struct $name {
            /// the configuration of the running node, or its control socket. Default: the only node that runs on this machine
            #[argh(option, short = 'c', arg_name = "file")]
            pub config: Option<PathBuf>,
            $($more)*
        }
    };
}

/// Defines a command whose flags set keys of the configuration.
macro_rules! command_with_keys {
    ($(#$about:tt)* $name:ident { $($more:tt)* }) => {
        #[derive(ArgsInfo, FromArgs, Debug, Default, PartialEq)]
        $(#$about)*
        pub(crate) struct $name {
            $($more)*
            /// the virtual IP, or several with commas between them
            #[argh(option, arg_name = "address")]
            pub vip: Option<String>,
            /// all nodes, like pi1:192.168.0.11,pi2:192.168.0.12,nas:192.168.0.13:witness
            #[argh(option, arg_name = "list")]
            pub nodes: Option<String>,
            /// the network interface for the virtual IP. Default: the one in its network
            #[argh(option, arg_name = "name")]
            pub interface: Option<String>,
            /// a service that must work on the node with the virtual IP, like dns or kube-apiserver
            #[argh(option, arg_name = "check")]
            pub health_check: Option<String>,
            /// VIPs for Kubernetes Services, like 192.168.0.200-192.168.0.250
            #[argh(option, arg_name = "ranges")]
            pub services: Option<String>,
            /// the credentials for Kubernetes; not needed in a Pod with a service account
            #[argh(option, arg_name = "file")]
            pub kubeconfig: Option<String>,
            /// any other key of the configuration, like lease=3s or healthCheck.tcp=443
            #[argh(option, arg_name = "key=value", from_str_fn(parse_setting))]
            pub set: Vec<KeyOverride>,
        }

        impl $name {
            /// Returns the values that the flags set.
            pub(crate) fn flags(&self) -> Vec<KeyOverride> {
                // In the order of `KEY_FLAGS`.
                let values = [
                    &self.vip,
                    &self.nodes,
                    &self.interface,
                    &self.health_check,
                    &self.services,
                    &self.kubeconfig,
                ];

                let mut flags = Vec::new();
                for (key, value) in KEY_FLAGS.into_iter().zip(values) {
                    if let Some(value) = value {
                        flags.push(KeyOverride::flag(key, value));
                    }
                }
                flags.extend_from_slice(&self.set);
                flags
            }
        }
    };
}

/// The keys that have a flag of their own.
const KEY_FLAGS: [&str; 6] = ["vip", "nodes", "interface", "healthCheck", "services", "kubeconfig"];

/// Returns the argument that sets a key, like `--health-check=dns` or `--set=lease=3s`.
pub(crate) fn format_flag(key: &str, value: &str) -> String {
    if KEY_FLAGS.contains(&key) {
        let flag = KeyOverride::flag(key, value).source;
        format!("{flag}={value}")
    } else {
        format!("--set={key}={value}")
    }
}

/// Returns true if one of the flags sets this key of the configuration.
pub(crate) fn sets_key(flags: &[KeyOverride], key: &str) -> bool {
    flags.iter().any(|flag| flag.sets(key))
}

fn parse_setting(text: &str) -> Result<KeyOverride, String> {
    let (key, value) = text.split_once('=').ok_or("write a key and its value, like lease=3s")?;
    Ok(KeyOverride { source: format!("--set {key}"), ..KeyOverride::flag(key, value) })
}

/// print a configuration, a manifest for Kubernetes, or a new secret
#[derive(ArgsInfo, FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "sample")]
pub(crate) struct SampleArgs {
    #[argh(subcommand)]
    pub what: SampleCommand,
}

#[derive(ArgsInfo, FromArgs, Debug, PartialEq)]
#[argh(subcommand)]
pub(crate) enum SampleCommand {
    Config(SampleConfigArgs),
    Manifest(SampleManifestArgs),
    Secret(SampleSecretArgs),
}

command_with_keys! {
    /// print a configuration to edit. Flags set values in it
    #[argh(
        subcommand,
        name = "config",
        example = "For three nodes, with the same file on each:\n{command_name} --vip 10.0.0.100 --nodes a:10.0.0.1,b:10.0.0.2,c:10.0.0.3 > config.yaml"
    )]
    SampleConfigArgs {}
}

command_with_keys! {
    /// print a manifest that runs kube-vip in Kubernetes: a static Pod, or a DaemonSet
    #[argh(
        subcommand,
        name = "manifest",
        example = "An address for the API servers, before `kubeadm init`:\n{command_name} --vip 192.168.0.100 --health-check kube-apiserver > /etc/kubernetes/manifests/kube-vip.yaml",
        example = "Addresses for Services:\n{command_name} --daemonset --services 192.168.0.200-192.168.0.250 | kubectl apply -f -"
    )]
    SampleManifestArgs {
        /// the container image. Default: the image of this release
        #[argh(option)]
        pub image: Option<String>,
        /// path of the configuration on the node, if no flag sets a key. Default: /etc/kube-vip/config.yaml
        #[argh(option, short = 'c', default = "default_config_path()", arg_name = "file")]
        pub config: PathBuf,
        /// print a DaemonSet with its permissions, for `kubectl apply -f -`
        #[argh(switch)]
        pub daemonset: bool,
        /// print only the permissions
        #[argh(switch)]
        pub rbac: bool,
    }
}

/// create a random secret, which all nodes of a cluster share. Copy the file to all of them
#[derive(ArgsInfo, FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "secret")]
pub(crate) struct SampleSecretArgs {
    /// the new file, e.g. /etc/kube-vip/secret. Default: print the secret
    #[argh(positional)]
    pub file: Option<PathBuf>,
}

/// find the problems in a configuration file. Changes nothing
#[derive(ArgsInfo, FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "check")]
pub(crate) struct CheckArgs {
    /// the configuration file. Default: /etc/kube-vip/config.yaml
    #[argh(option, short = 'c', default = "default_config_path()", arg_name = "file")]
    pub config: PathBuf,
    /// also check this machine: its interfaces, addresses and privileges
    #[argh(switch)]
    pub here: bool,
}

/// make this binary the running systemd service
#[derive(ArgsInfo, FromArgs, Debug, Default, PartialEq)]
#[argh(
    subcommand,
    name = "install",
    note = "It only changes what differs, so it also does an upgrade or a rollback.\nA node that has to restart hands its VIPs over first.",
    error_code(2, "The node could serve before, and can't now.")
)]
pub(crate) struct InstallArgs {
    /// a configuration file to copy to /etc/kube-vip/config.yaml. Default: keep the one that is there
    #[argh(option, short = 'c', arg_name = "file")]
    pub config: Option<PathBuf>,
}

/// hand this node's VIPs over, and remove the service, its rules and its binary
#[derive(ArgsInfo, FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "uninstall")]
pub(crate) struct UninstallArgs {
    /// also remove the configuration, the secret, the state and the user
    #[argh(switch)]
    pub purge: bool,
}

command_with_keys! {
    /// run this node until it gets SIGTERM or SIGINT. It then moves its VIPs to other nodes first. Flags take precedence over the configuration
    #[argh(subcommand, name = "start")]
    StartArgs {
        /// the configuration file. Default: /etc/kube-vip/config.yaml, unless the flags are enough without it
        #[argh(option, short = 'c', arg_name = "file")]
        pub config: Option<PathBuf>,
        /// never hold a VIP, only run the load balancers
        #[argh(switch, hidden_help)]
        pub never_hold: bool,
        /// how much to log: error, warn, info, debug or trace. Default: $KUBE_VIP_LOG, or else info
        #[argh(option, arg_name = "level", from_str_fn(parse_log_level))]
        pub log: Option<LevelFilter>,
    }
}

impl StartArgs {
    /// Returns the settings that take precedence over the file.
    pub(crate) fn overrides(&self) -> ConfigOverrides {
        ConfigOverrides {
            disable_vip: self.never_hold,
            values: with_environment(self.flags()),
            ..kube_vip_preflight::environment()
        }
    }
}

/// Parses the name of a level, or its number in logrus, which the Go program uses.
pub(crate) fn parse_log_level(text: &str) -> Result<LevelFilter, String> {
    match text.parse::<u8>() {
        Ok(0..=2) => Ok(LevelFilter::Error),
        Ok(3) => Ok(LevelFilter::Warn),
        Ok(4) => Ok(LevelFilter::Info),
        Ok(5) => Ok(LevelFilter::Debug),
        Ok(6) => Ok(LevelFilter::Trace),
        _ => text.parse().map_err(|_| "write error, warn, info, debug or trace".to_owned()),
    }
}

control_command! {
    /// show where each VIP is and since when, or why nobody has it
    #[argh(subcommand, name = "status")]
    StatusArgs {
        /// print JSON, with more details
        #[argh(switch)]
        pub json: bool,
        /// only print which node has the VIP, for scripts. Exit code: 0 this node, 1 another node, 2 nobody
        #[argh(switch)]
        pub holder: bool,
        /// only succeed if this node does its part, so that another one may stop. For a readiness probe
        #[argh(switch)]
        pub ready: bool,
        /// only print the holder of this VIP, as --holder does if there is only one
        #[argh(positional, arg_name = "address", from_str_fn(parse_vip))]
        pub vip: Option<IpAddr>,
    }
}

control_command! {
    /// move a VIP to another node. Works on any running node
    #[argh(subcommand, name = "handover")]
    HandoverArgs {
        /// id of the node that gets it. Default: the best other node
        #[argh(option, arg_name = "id", from_str_fn(parse_node_id))]
        pub to: Option<NodeId>,
        /// the VIP. Not needed if there is only one
        #[argh(positional, arg_name = "address", from_str_fn(parse_vip))]
        pub vip: Option<IpAddr>,
    }
}

/// test the setup: moves each VIP through all nodes and back, has another machine probe its ports, and prints the longest downtime
#[derive(ArgsInfo, FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "drill")]
pub(crate) struct DrillArgs {
    /// the configuration of the running node. Default: that of the only node on this machine
    #[argh(option, short = 'c', arg_name = "file")]
    pub config: Option<PathBuf>,
    /// TCP port that the client connects to. Default: those of `spread`, `redirect` and the load balancers, or else those in `healthCheck`
    #[argh(option, arg_name = "n")]
    pub port: Option<u16>,
    /// the VIP. Default: all
    #[argh(positional, arg_name = "address", from_str_fn(parse_vip))]
    pub vip: Option<IpAddr>,
}

control_command! {
    /// take a node or a backend out for maintenance, until `uncordon`, even after a restart. A node gives up its VIPs, but still votes. A backend gets no new clients on any node, and the command waits up to `drainTimeout` for its connections to end
    #[argh(subcommand, name = "cordon")]
    CordonArgs {
        /// cordon this backend instead of a node: an IP address or a host name of `backends`, optionally with :PORT
        #[argh(option, arg_name = "address", from_str_fn(parse_backend))]
        pub backend: Option<BackendName>,
        /// with --backend: after the wait, reset the remaining connections, and move the UDP sessions
        #[argh(switch)]
        pub close: bool,
        /// cordon even the last working backend, or a node whose VIPs no other node can take. They stay until another node can
        #[argh(switch)]
        pub force: bool,
        /// id of the node. Default: this node
        #[argh(positional, from_str_fn(parse_node_id))]
        pub node: Option<NodeId>,
    }
}

control_command! {
    /// let a node have VIPs again, or a backend clients, after `cordon`
    #[argh(subcommand, name = "uncordon")]
    UncordonArgs {
        /// uncordon this backend instead of a node, and wait until all nodes see it up
        #[argh(option, arg_name = "address", from_str_fn(parse_backend))]
        pub backend: Option<BackendName>,
        /// id of the node. Default: this node
        #[argh(positional, from_str_fn(parse_node_id))]
        pub node: Option<NodeId>,
    }
}

fn parse_backend(text: &str) -> Result<BackendName, String> {
    kube_vip_config::values::parse_backend_name(text).map_err(|why| format!("it {why}"))
}

/// repair, drain or clean up this node
#[derive(ArgsInfo, FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "node")]
pub(crate) struct NodeArgs {
    #[argh(subcommand)]
    pub what: NodeCommand,
}

#[derive(ArgsInfo, FromArgs, Debug, PartialEq)]
#[argh(subcommand)]
pub(crate) enum NodeCommand {
    Recover(RecoverArgs),
    Drain(DrainArgs),
    Cleanup(CleanupArgs),
}

control_command! {
    /// continue without a quorum, if the other nodes are off. Or repair the cluster, if `status` says that the nodes can't agree
    #[argh(subcommand, name = "recover")]
    RecoverArgs {
        /// don't ask: you promise that the nodes without a connection are off, and will reach this one when they start
        #[argh(switch)]
        pub yes: bool,
    }
}

control_command! {
    /// with `spread`: give new clients to the other nodes until a restart or `uncordon`, and wait for open connections. systemd runs this before a shutdown
    #[argh(subcommand, name = "drain")]
    DrainArgs {}
}

/// remove VIPs and rules that an earlier run left on this machine, and nothing else. systemd runs this after a stop
#[derive(ArgsInfo, FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "cleanup")]
pub(crate) struct CleanupArgs {
    /// the configuration of that run. Default: /etc/kube-vip/config.yaml
    #[argh(option, short = 'c', default = "default_config_path()", arg_name = "file")]
    pub config: PathBuf,
}

/// apply this machine's changed configuration, without closing connections
#[derive(ArgsInfo, FromArgs, Debug, PartialEq)]
#[argh(
    subcommand,
    name = "reload",
    note = "If that has worked, run `join` on the other nodes.",
    error_code(2, "The node could serve before, and can't now.")
)]
pub(crate) struct ReloadArgs {
    /// the changed configuration. Default: /etc/kube-vip/config.yaml, or else that of the running node
    #[argh(option, short = 'c', arg_name = "file")]
    pub config: Option<PathBuf>,
}

command_with_keys! {
    /// set up the first machine. Prints the command for the other machines, waits for them, and then runs `install`. With --nodes, the others can join later
    #[argh(subcommand, name = "init", example = "{command_name} --vip 192.168.0.100")]
    InitArgs {}
}

/// fetch the configuration from another machine, where `init` is waiting or a node runs. This sets up a new machine, or brings a running node in sync
#[derive(ArgsInfo, FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "join")]
pub(crate) struct JoinArgs {
    /// this node only votes, and never gets a VIP. Without the systemd unit, e.g. in a container, it runs in the foreground, and any user may run it
    #[argh(switch)]
    pub witness: bool,
    /// address of the machine that has the configuration
    #[argh(positional)]
    pub node: String,
    /// file with the secret. Default: this machine's secret, or else ask for it
    #[argh(positional)]
    pub secret: Option<PathBuf>,
}

/// convert a configuration of keepalived, HAProxy or nginx, and list what can't be converted
#[derive(ArgsInfo, FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "import")]
pub(crate) struct ImportArgs {
    /// keepalived.conf, haproxy.cfg …, also those of several machines
    #[argh(positional)]
    pub files: Vec<PathBuf>,
}

fn parse_vip(text: &str) -> Result<IpAddr, String> {
    text.parse().map_err(|_| format!("{text:?} is not an IP address. To choose a node, use --to"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use argh_complete::{Generator, bash::Bash, fish::Fish, zsh::Zsh};

    /// `BLESS=1` writes the files.
    #[test]
    fn completions_know_every_command_and_flag() {
        let program = CliArgs::get_args_info();
        let bash = Bash::generate("kube-vip", &program).replace(" --never-hold", "");
        // As generated, zsh and fish would offer no file names, and `commandline -x` needs fish 4.
        let zsh = Zsh::generate("kube-vip", &program)
            .replace("': :'", "': :_files'")
            .replace("  && return", "  '*: :_files' && return");
        let fish = Fish::generate("kube-vip", &program)
            .replace(" -f -l ", " -l ")
            .replace(" -r -d ", " -r -F -d ")
            .replace("commandline -x", "commandline -o");

        for (name, text) in [("kube-vip.bash", bash), ("_kube-vip", zsh), ("kube-vip.fish", fish)] {
            // The generators don't leave out hidden flags.
            let text: String =
                text.split_inclusive('\n').filter(|line| !line.contains("never-hold")).collect();
            let file =
                format!("{}/scripts/packaging/completions/{name}", env!("CARGO_MANIFEST_DIR"));
            if std::env::var_os("BLESS").is_some() {
                std::fs::write(&file, &text).expect("it can be written");
            }

            let is_current = std::fs::read_to_string(&file).is_ok_and(|saved| saved == text);
            assert!(is_current, "{file} is out of date: BLESS=1 scripts/test completions");
        }
    }
}

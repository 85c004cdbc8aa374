//! Commands and flags, as argh parses them. [`super::flags`] adds the spellings that argh lacks.

use argh::FromArgs;
use kube_vip_config::{self as config, ConfigOverrides, KeyOverride, parse_node_id};
use std::net::IpAddr;
use std::path::PathBuf;

/// Configuration of the systemd unit and of the Debian package.
pub const DEFAULT_CONFIG_PATH: &str = "/etc/kube-vip/config.yaml";

pub fn default_config_path() -> PathBuf {
    PathBuf::from(DEFAULT_CONFIG_PATH)
}

/// several machines share IP addresses, each of which is always on exactly one of them
#[derive(FromArgs, Debug, PartialEq)]
pub struct CliArgs {
    #[argh(subcommand)]
    pub command: CliCommand,
}

#[derive(FromArgs, Debug, PartialEq)]
#[argh(subcommand)]
pub enum CliCommand {
    Up(UpArgs),
    Join(JoinArgs),
    Start(StartArgs),
    Status(StatusArgs),
    Check(CheckArgs),
    Reload(ReloadArgs),
    HandOver(HandOverArgs),
    Drill(DrillArgs),
    Cordon(CordonArgs),
    Uncordon(UncordonArgs),
    Node(NodeArgs),
    Allow(AllowArgs),
    Sample(SampleArgs),
    Import(ImportArgs),
}

/// Defines a command that asks or changes the running node. It gets the flag `-c` in addition to its
/// own.
macro_rules! control_command {
    ($(#$about:tt)* $name:ident { $($more:tt)* }) => {
        #[derive(FromArgs, Debug, PartialEq)]
        $(#$about)*
        pub struct $name {
            /// the configuration of the running node, or its control socket. Default: the only node that runs on this machine
            #[argh(option, short = 'c', arg_name = "file")]
            pub config: Option<PathBuf>,
            $($more)*
        }
    };
}

/// print a configuration, a manifest for Kubernetes, or a new secret
#[derive(FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "sample")]
pub struct SampleArgs {
    #[argh(subcommand)]
    pub what: SampleCommand,
}

#[derive(FromArgs, Debug, PartialEq)]
#[argh(subcommand)]
pub enum SampleCommand {
    Config(SampleConfigArgs),
    Manifest(SampleManifestArgs),
    Secret(SampleSecretArgs),
}

/// print a configuration that explains every key. Flags and environment variables set values in it
#[derive(FromArgs, Debug, Default, PartialEq)]
#[argh(
    subcommand,
    name = "config",
    note = "Every top-level key of the configuration is also a flag, e.g. --vip ADDRESS, --nodes ID:ADDRESS,ID:ADDRESS, --lease 4s.\nFlags for the first load balancer start with lb, e.g. --lbListen vip:80, --lbBackends ADDRESS:PORT,ADDRESS:PORT.",
    example = "For three nodes, with the same file on each:\n{command_name} --interface eth0 --vip 10.0.0.100 --nodes a:10.0.0.1,b:10.0.0.2,c:10.0.0.3 > config.yaml"
)]
pub struct SampleConfigArgs {
    /// KEY=VALUE, made from the flags of `sample config`
    #[argh(option, hidden_help)]
    pub set: Vec<String>,
}

/// print a manifest that runs kube-vip in Kubernetes: a static Pod, or a DaemonSet
#[derive(FromArgs, Debug, PartialEq)]
#[argh(
    note = "In the program for Kubernetes: instead of -c, you can use all flags of `sample config`.",
    example = "An address for the API servers, before `kubeadm init`:\n{command_name} --vip 192.168.0.100 --follow kube-apiserver > /etc/kubernetes/manifests/kube-vip.yaml",
    example = "Addresses for Services:\n{command_name} --daemonset --services 192.168.0.200-192.168.0.250 | kubectl apply -f -"
)]
#[argh(subcommand, name = "manifest")]
pub struct SampleManifestArgs {
    /// the container image. Default: the image of this release
    #[argh(option)]
    pub image: Option<String>,
    /// path of the configuration on the node. Default: /etc/kube-vip/config.yaml
    #[argh(option, short = 'c', default = "default_config_path()", arg_name = "file")]
    pub config: PathBuf,
    /// print a DaemonSet with its permissions, for `kubectl apply -f -`
    #[argh(switch)]
    pub daemonset: bool,
    /// print only the permissions
    #[argh(switch)]
    pub rbac: bool,
    /// KEY=VALUE, made from the flags of `sample config`
    #[argh(option, hidden_help)]
    pub set: Vec<String>,
}

/// create a random secret, which all nodes of a cluster share. Copy the file to all of them
#[derive(FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "secret")]
pub struct SampleSecretArgs {
    /// the new file, e.g. /etc/kube-vip/secret. Default: print the secret
    #[argh(positional)]
    pub file: Option<PathBuf>,
}

/// find all problems in a configuration. Changes nothing
#[derive(FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "check")]
pub struct CheckArgs {
    /// the configuration. Default: /etc/kube-vip/config.yaml
    #[argh(option, short = 'c', default = "default_config_path()", arg_name = "file")]
    pub config: PathBuf,
    /// also check this machine: its interfaces, addresses and privileges
    #[argh(switch)]
    pub here: bool,
}

/// let the systemd unit of kube-vip do what /etc/kube-vip/config.yaml needs, and no more: manage the unit in `runs`, and run programs as their `user`
#[derive(FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "allow")]
pub struct AllowArgs {}

/// run this node until it gets SIGTERM or SIGINT. It then moves its addresses to other nodes first
#[derive(FromArgs, Debug, PartialEq)]
#[argh(
    subcommand,
    name = "start",
    note = "You can also use all flags and environment variables of `sample config`, in addition to a configuration or instead of it. They take precedence."
)]
pub struct StartArgs {
    /// the configuration. Default: /etc/kube-vip/config.yaml, unless the flags are enough without it
    #[argh(option, short = 'c', arg_name = "file")]
    pub config: Option<PathBuf>,
    /// never hold an address, only run the load balancers
    #[argh(switch, hidden_help)]
    pub never_hold: bool,
    /// how much to log: 1 errors, 3 warnings, 4 information, 5 debug, 6 everything. Default: 4
    #[argh(option, default = "4", arg_name = "n", from_str_fn(parse_log_level))]
    pub log: u8,
    /// KEY=VALUE, made from the flags of `sample config`
    #[argh(option, hidden_help)]
    pub set: Vec<String>,
}

/// Returns the values from environment variables, followed by those from `--set` flags, which take
/// precedence.
pub fn collect_overrides(set: &[String]) -> Vec<KeyOverride> {
    let flags = set.iter().filter_map(|flag| flag.split_once('='));
    let flags = flags
        .map(|(name, text)| KeyOverride { source: format!("--{name}"), value: text.to_owned() });
    config::read_environment().into_iter().chain(flags).collect()
}

impl StartArgs {
    /// Returns the settings that take precedence over the file.
    pub fn overrides(&self) -> ConfigOverrides {
        ConfigOverrides { disable_vip: self.never_hold, values: collect_overrides(&self.set) }
    }

    /// Converts `--log` to a level of the `log` crate. The numbers are those of logrus, which the Go
    /// program of 2020 used.
    pub fn log_filter(&self) -> log::LevelFilter {
        match self.log {
            0..=2 => log::LevelFilter::Error,
            3 => log::LevelFilter::Warn,
            4 => log::LevelFilter::Info,
            5 => log::LevelFilter::Debug,
            _ => log::LevelFilter::Trace,
        }
    }
}

fn parse_log_level(text: &str) -> Result<u8, String> {
    text.parse()
        .ok()
        .filter(|n| *n <= 6)
        .ok_or_else(|| "write a number from 0 (errors) to 6 (everything)".to_owned())
}

control_command! {
    /// show where each address is and since when, or why nobody has it
    #[argh(subcommand, name = "status")]
    StatusArgs {
        /// print JSON, with more details
        #[argh(switch)]
        pub json: bool,
        /// only print which node has the address, for scripts. Exit code: 0 this node, 1 another node, 2 nobody
        #[argh(switch)]
        pub holder: bool,
        /// only succeed if this node does its part, so that another one may stop. For a readiness probe
        #[argh(switch)]
        pub ready: bool,
        /// the address. Not needed if there is only one
        #[argh(positional, from_str_fn(parse_address))]
        pub address: Option<IpAddr>,
    }
}

control_command! {
    /// move an address to another node. Works on any running node
    #[argh(subcommand, name = "handover")]
    HandOverArgs {
        /// id of the node that gets it. Default: the best other node
        #[argh(option, arg_name = "id", from_str_fn(parse_node_id))]
        pub to: Option<String>,
        /// the address. Not needed if there is only one
        #[argh(positional, from_str_fn(parse_address))]
        pub address: Option<IpAddr>,
    }
}

control_command! {
    /// test the setup: moves each address through all nodes and back, has another machine ask at its ports, and prints how long a client had to wait at most
    #[argh(subcommand, name = "drill")]
    DrillArgs {
        /// TCP port that the client connects to. Default: those of `spread` and the load balancers, or else those in `follow`
        #[argh(option, arg_name = "n")]
        pub port: Option<u16>,
        /// the address. Default: all
        #[argh(positional, from_str_fn(parse_address))]
        pub address: Option<IpAddr>,
    }
}

control_command! {
    /// move all addresses away from a node, e.g. for maintenance. It gets none until `uncordon`, even after a restart, but still votes
    #[argh(subcommand, name = "cordon")]
    CordonArgs {
        /// cordon the node even if no other node can take its addresses. They stay until another node can
        #[argh(switch)]
        pub force: bool,
        /// id of the node. Default: this node
        #[argh(positional, from_str_fn(parse_node_id))]
        pub node: Option<String>,
    }
}

control_command! {
    /// let a node have addresses again, after `cordon`
    #[argh(subcommand, name = "uncordon")]
    UncordonArgs {
        /// id of the node. Default: this node
        #[argh(positional, from_str_fn(parse_node_id))]
        pub node: Option<String>,
    }
}

/// list the nodes, and repair, drain or clean up this one
#[derive(FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "node")]
pub struct NodeArgs {
    #[argh(subcommand)]
    pub what: NodeCommand,
}

#[derive(FromArgs, Debug, PartialEq)]
#[argh(subcommand)]
pub enum NodeCommand {
    List(ListArgs),
    Recover(RecoverArgs),
    Drain(DrainArgs),
    Cleanup(CleanupArgs),
}

control_command! {
    /// list the nodes, and which of them vote
    #[argh(subcommand, name = "list")]
    ListArgs {}
}

control_command! {
    /// with two nodes: go on alone. You promise that the other one is off, not only cut off. Otherwise: repair the cluster if `status` says that the nodes can't agree
    #[argh(subcommand, name = "recover")]
    RecoverArgs {}
}

control_command! {
    /// with `spread`: give new clients to the other nodes until a restart or `uncordon`, and wait for open connections. systemd runs this before a shutdown
    #[argh(subcommand, name = "drain")]
    DrainArgs {}
}

/// remove addresses and rules that an earlier run left on this machine, and nothing else. systemd runs this after a stop
#[derive(FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "cleanup")]
pub struct CleanupArgs {
    /// the configuration of that run. Default: /etc/kube-vip/config.yaml
    #[argh(option, short = 'c', default = "default_config_path()", arg_name = "file")]
    pub config: PathBuf,
}

/// apply this machine's changed configuration to this node, without closing connections
#[derive(FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "reload")]
pub struct ReloadArgs {
    /// the changed configuration. Default: /etc/kube-vip/config.yaml
    #[argh(option, short = 'c', default = "default_config_path()", arg_name = "file")]
    pub config: PathBuf,
}

/// set up the first machine. Prints the command for the other machines, waits for them, and starts
#[derive(FromArgs, Debug, PartialEq)]
#[argh(
    subcommand,
    name = "up",
    note = "You can use all flags of `sample config`. With --nodes, which lists all machines, it doesn't wait for the others.",
    example = "{command_name} --vip 192.168.0.100",
    example = "{command_name} --vip 192.168.0.100 --nodes pi1:192.168.0.1,pi2:192.168.0.2,nas:192.168.0.3:witness"
)]
pub struct UpArgs {
    /// KEY=VALUE, made from the flags of `sample config`
    #[argh(option, hidden_help)]
    pub set: Vec<String>,
}

/// set up another machine. It gets the configuration from the first machine, where `up` is waiting,
/// or from any running node
#[derive(FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "join")]
pub struct JoinArgs {
    /// this node only votes, and never gets an address. Without the systemd unit, e.g. in a container, it runs in the foreground, and any user may run it
    #[argh(switch)]
    pub witness: bool,
    /// address of that machine
    #[argh(positional)]
    pub node: String,
    /// file with the secret. Default: type the secret
    #[argh(positional)]
    pub secret: Option<PathBuf>,
}

/// convert a configuration of keepalived, HAProxy or nginx, and list what can't be converted
#[derive(FromArgs, Debug, PartialEq)]
#[argh(subcommand, name = "import")]
pub struct ImportArgs {
    /// keepalived.conf, haproxy.cfg …, also those of several machines
    #[argh(positional)]
    pub files: Vec<PathBuf>,
}

fn parse_address(text: &str) -> Result<IpAddr, String> {
    text.parse().map_err(|_| format!("{text:?} is not an IP address. To choose a node, use --to"))
}

//! Flags of `swarm …`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use skep_common::duration;
use skep_engine::docker::swarm::ExternalCa;

use crate::parse::env;
use crate::parse::placement::AdvertisedFlags;

/// One `--external-ca`; `None` for an empty one (clap would take an `Option` for a flag without a value).
pub(crate) type MaybeExternalCa = Option<ExternalCa>;

/// `swarm …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Display and rotate the root CA
    Ca(Ca),
    /// Initialize a swarm
    Init(Init),
    /// Join a swarm as a node and/or manager
    Join(Join),
    /// Manage join tokens
    JoinToken(JoinToken),
    /// Leave the swarm
    Leave(Leave),
    /// Go on with this manager alone after most of the others were lost
    Recover(Recover),
    /// Save the state of the swarm, and restore it
    #[command(subcommand, override_usage = "COMMAND")]
    Snapshot(Snapshot),
    /// Unlock swarm
    Unlock(Unlock),
    /// Manage the unlock key
    UnlockKey(UnlockKey),
    /// Update the swarm
    Update(Update),
    /// Upgrade skep on all nodes, without stopping containers
    Upgrade(Upgrade),
}

/// `swarm upgrade`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] --from DIRECTORY")]
pub(crate) struct Upgrade {
    /// Verify the release and show the plan; change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Directory with the release's tarballs and SHA256SUMS
    #[arg(long, value_name = "directory")]
    pub from: PathBuf,
    /// Number of workers upgraded at a time; managers are upgraded one by one
    #[arg(long, value_name = "uint", default_value = "1")]
    pub parallelism: std::num::NonZeroUsize,
    /// Time a node may take to receive the binary, and to be Ready again (ns|us|ms|s|m|h)
    #[arg(long, value_name = "duration", default_value = "5m", value_parser = duration::parse_positive_nanoseconds)]
    pub timeout: i64,
}

/// `swarm ca`
#[derive(Debug, Default, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Ca {
    /// Path to the PEM-formatted root CA certificate to use for the new cluster
    #[arg(long, value_name = "pem-file")]
    pub ca_cert: Option<PathBuf>,
    /// Path to the PEM-formatted root CA key to use for the new cluster
    #[arg(long, value_name = "pem-file")]
    pub ca_key: Option<PathBuf>,
    /// Validity period for node certificates (ns|us|ms|s|m|h)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub cert_expiry: Option<i64>,
    /// Exit immediately instead of waiting for the root rotation to converge
    #[arg(short, long)]
    pub detach: bool,
    /// Specifications of one or more certificate signing endpoints
    #[arg(long, value_name = "external-ca", value_parser = crate::parse::external_ca::external_ca)]
    pub external_ca: Vec<ExternalCa>,
    /// Suppress progress output
    #[arg(short, long)]
    pub quiet: bool,
    /// Rotate the swarm CA - if no certificate or key are provided, new ones will be generated
    #[arg(long)]
    pub rotate: bool,
}

/// What holds for the whole swarm; `swarm init` and `swarm update` have these flags.
#[derive(Debug, Default, Args)]
pub(crate) struct Settings {
    /// Validity period for node certificates (ns|us|ms|s|m|h) (default 2160h0m0s)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub cert_expiry: Option<i64>,
    /// Dispatcher heartbeat period (ns|us|ms|s|m|h) (default 5s)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub dispatcher_heartbeat: Option<i64>,
    /// Specifications of one or more certificate signing endpoints
    #[arg(long, value_name = "external-ca", value_parser = crate::parse::external_ca::or_none)]
    pub external_ca: Vec<MaybeExternalCa>,
    /// Number of additional Raft snapshots to retain (default 0)
    #[arg(long, value_name = "uint64")]
    pub max_snapshots: Option<u64>,
    /// Number of log entries between Raft snapshots (default 10000)
    #[arg(long, value_name = "uint64")]
    pub snapshot_interval: Option<u64>,
    /// Task history retention limit (default 5)
    #[arg(long, value_name = "int")]
    pub task_history_limit: Option<i64>,
    /// Logging driver for new tasks of services that name none (empty: that of their nodes)
    #[arg(long, value_name = "string")]
    pub log_driver: Option<String>,
    /// Logging driver options for them
    #[arg(long, value_name = "list", value_parser = env::pair)]
    pub log_opt: Vec<String>,
    /// Spread tasks over the nodes, or pack those with reservations onto few ("spread", "binpack")
    #[arg(long, value_name = "string")]
    pub placement_strategy: Option<String>,
}

/// `swarm init`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Init {
    /// Advertised address (format: <ip|interface>[:port])
    #[arg(long, value_name = "string")]
    pub advertise_addr: Option<String>,
    /// Enable manager autolocking (requiring an unlock key to start a stopped manager)
    #[arg(long)]
    pub autolock: bool,
    /// Availability of the node ("active", "pause", "drain") (default active)
    #[arg(long, value_name = "string")]
    pub availability: Option<String>,
    /// Address or interface to use for data path traffic (format: <ip|interface>)
    #[arg(long, value_name = "string")]
    pub data_path_addr: Option<String>,
    /// Port number to use for data path traffic (1024 - 49151)
    #[arg(long, value_name = "uint32")]
    pub data_path_port: Option<u32>,
    /// default address pool in CIDR format
    #[arg(long, value_name = "ipNetSlice", value_delimiter = ',')]
    pub default_addr_pool: Vec<ipnet::Ipv4Net>,
    /// default address pool subnet mask length
    #[arg(long, value_name = "uint32", default_value_t = 24)]
    pub default_addr_pool_mask_length: u32,
    /// Force create a new cluster from current state
    #[arg(long)]
    pub force_new_cluster: bool,
    /// Listen address (format: <ip|interface>[:port])
    #[arg(long, value_name = "node-addr", default_value = "0.0.0.0:2377")]
    pub listen_addr: String,
    /// What holds for the whole swarm.
    #[command(flatten)]
    pub settings: Settings,
    /// What this machine says of itself.
    #[command(flatten)]
    pub advertised: AdvertisedFlags,
}

/// `swarm join`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] HOST:PORT")]
pub(crate) struct Join {
    /// Advertised address (format: <ip|interface>[:port])
    #[arg(long, value_name = "string")]
    pub advertise_addr: Option<String>,
    /// Availability of the node ("active", "pause", "drain")
    #[arg(long, value_name = "string", default_value = "active")]
    pub availability: String,
    /// Address or interface to use for data path traffic (format: <ip|interface>)
    #[arg(long, value_name = "string")]
    pub data_path_addr: Option<String>,
    /// Listen address (format: <ip|interface>[:port])
    #[arg(long, value_name = "node-addr", default_value = "0.0.0.0:2377")]
    pub listen_addr: String,
    /// Token for entry into the swarm
    #[arg(long, value_name = "string")]
    pub token: Option<String>,
    /// What this machine says of itself.
    #[command(flatten)]
    pub advertised: AdvertisedFlags,
    /// A manager
    #[arg(value_name = "HOST:PORT")]
    pub remote: String,
}

/// `swarm join-token`
#[derive(Debug, Args)]
#[command(
    override_usage = "[OPTIONS] (worker|manager)",
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true
)]
pub(crate) struct JoinToken {
    /// What to do with the tokens that have limits.
    #[command(subcommand)]
    pub command: Option<TokenCommand>,
    /// Make a further token that is good for this time only (ns|us|ms|s|m|h)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub expires: Option<i64>,
    /// Only display token
    #[arg(short, long)]
    pub quiet: bool,
    /// Rotate join token
    #[arg(long)]
    pub rotate: bool,
    /// Make a further token that lets in so many nodes only
    #[arg(long, value_name = "uint")]
    pub uses: Option<u32>,
    /// worker or manager
    #[arg(value_name = "ROLE", required = true)]
    pub role: Option<String>,
}

/// `swarm join-token …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum TokenCommand {
    /// List the join tokens that have limits
    #[command(visible_alias = "list")]
    Ls(ListTokens),
    /// Remove one or more of them
    #[command(visible_alias = "remove")]
    Rm(RemoveTokens),
}

/// `swarm join-token ls`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct ListTokens {
    /// Format output using a custom template: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Only display IDs
    #[arg(short, long)]
    pub quiet: bool,
}

/// `swarm join-token rm`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] TOKEN [TOKEN...]")]
pub(crate) struct RemoveTokens {
    /// Ids of tokens, or their beginnings
    #[arg(value_name = "TOKEN", required = true)]
    pub ids: Vec<String>,
}

/// `swarm leave`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Leave {
    /// Force this node to leave the swarm, ignoring warnings
    #[arg(short, long)]
    pub force: bool,
}

/// `swarm recover`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Recover {
    /// Advertised address, if it is another now (format: <ip|interface>[:port])
    #[arg(long, value_name = "string")]
    pub advertise_addr: Option<String>,
    /// Address or interface to use for data path traffic, if it is another now (format: <ip|interface>)
    #[arg(long, value_name = "string")]
    pub data_path_addr: Option<String>,
    /// Only tell what is left of the managers, and what would be done
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask, nor refuse where enough managers answer
    #[arg(short, long)]
    pub force: bool,
    /// Listen address, if it is another now (format: <ip|interface>[:port])
    #[arg(long, value_name = "node-addr")]
    pub listen_addr: Option<String>,
}

/// `swarm snapshot …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Snapshot {
    /// Display what a saved state holds
    Inspect(SnapshotInspect),
    /// Make a new swarm with a saved state
    Restore(SnapshotRestore),
    /// Save the state of the swarm to a file
    Save(SnapshotSave),
}

/// `swarm snapshot inspect`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] FILE")]
pub(crate) struct SnapshotInspect {
    /// File with the key, to try whether it opens the state
    #[arg(long, value_name = "file")]
    pub key: Option<PathBuf>,
    /// The saved state
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}

/// `swarm snapshot restore`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] FILE")]
pub(crate) struct SnapshotRestore {
    /// Advertised address (format: <ip|interface>[:port])
    #[arg(long, value_name = "string")]
    pub advertise_addr: Option<String>,
    /// Address or interface to use for data path traffic (format: <ip|interface>)
    #[arg(long, value_name = "string")]
    pub data_path_addr: Option<String>,
    /// Leave the swarm that this node is in, its state included
    #[arg(short, long)]
    pub force: bool,
    /// File with the key (default: FILE.key)
    #[arg(long, value_name = "file")]
    pub key: Option<PathBuf>,
    /// Listen address (format: <ip|interface>[:port])
    #[arg(long, value_name = "node-addr", default_value = "0.0.0.0:2377")]
    pub listen_addr: String,
    /// The saved state
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}

/// `swarm snapshot save`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] FILE")]
pub(crate) struct SnapshotSave {
    /// File to write the key to (default: FILE.key)
    #[arg(long, value_name = "file")]
    pub key: Option<PathBuf>,
    /// Where to save the state
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}

/// `swarm unlock`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Unlock {}

/// `swarm unlock-key`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct UnlockKey {
    /// Only display token
    #[arg(short, long)]
    pub quiet: bool,
    /// Rotate unlock key
    #[arg(long)]
    pub rotate: bool,
}

/// `swarm update`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Update {
    /// Change manager autolocking setting (true|false)
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub autolock: Option<bool>,
    /// What holds for the whole swarm.
    #[command(flatten)]
    pub settings: Settings,
}

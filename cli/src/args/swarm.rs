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
    /// Check this node's status, ports and tunnel
    Check(Check),
    /// Initialize a swarm
    Init(Box<Init>),
    /// Join a swarm as a node and/or manager
    Join(Join),
    /// Manage join tokens
    JoinToken(JoinToken),
    /// Leave the swarm
    Leave(Leave),
    /// Recover from loss of quorum by making this node the only manager
    Recover(Recover),
    /// Back up and restore the swarm's state
    #[command(subcommand, override_usage = "COMMAND")]
    Snapshot(Snapshot),
    /// Unlock swarm
    Unlock(Unlock),
    /// Manage the unlock key
    UnlockKey(UnlockKey),
    /// Update the swarm
    Update(Box<Update>),
    /// Upgrade skep on all nodes, without stopping containers
    Upgrade(Upgrade),
}

/// `swarm upgrade`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] --from DIRECTORY")]
pub(crate) struct Upgrade {
    /// Verify the release and show the plan without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Directory with the release's tarballs and SHA256SUMS
    #[arg(long, value_name = "directory")]
    pub from: PathBuf,
    /// OpenPGP public key that must have signed the release (default: /etc/skep/release-key.asc, if it exists)
    #[arg(long, value_name = "file")]
    pub key: Option<PathBuf>,
    /// Number of workers upgraded at a time; managers are upgraded one by one
    #[arg(long, value_name = "uint", default_value = "1")]
    pub parallelism: std::num::NonZeroUsize,
    /// Time allowed for a node to receive the binary, and to reconnect before it rolls back (ns|us|ms|s|m|h)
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
    #[arg(long, value_name = "external-ca", value_parser = crate::parse::external_ca::parse_external_ca)]
    pub external_ca: Vec<ExternalCa>,
    /// Suppress progress output
    #[arg(short, long)]
    pub quiet: bool,
    /// Rotate the swarm CA - if no certificate or key are provided, new ones will be generated
    #[arg(long)]
    pub rotate: bool,
}

/// Swarm-wide settings, shared by `swarm init` and `swarm update`.
#[derive(Debug, Default, Args)]
pub(crate) struct Settings {
    /// Validity period for node certificates (ns|us|ms|s|m|h) (default 2160h0m0s)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub cert_expiry: Option<i64>,
    /// Run tasks where their files are, unless a service says otherwise (default true)
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub default_volume_affinity: Option<bool>,
    /// Dispatcher heartbeat period (ns|us|ms|s|m|h) (default 5s)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub dispatcher_heartbeat: Option<i64>,
    /// Encrypt the overlay networks (default: if a node has a public address)
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub encrypt: Option<bool>,
    /// Specifications of one or more certificate signing endpoints
    #[arg(long, value_name = "external-ca", value_parser = crate::parse::external_ca::parse_optional_external_ca)]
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
    /// Default logging driver for new tasks of services that do not set one (empty: the node's default)
    #[arg(long, value_name = "string")]
    pub log_driver: Option<String>,
    /// Options for the default logging driver
    #[arg(long, value_name = "list", value_parser = env::parse_key_value)]
    pub log_opt: Vec<String>,
    /// Spread tasks across nodes, or pack tasks with reservations onto as few nodes as possible ("spread", "binpack")
    #[arg(long, value_name = "string")]
    pub placement_strategy: Option<String>,
    /// The HTTP proxy's settings.
    #[command(flatten)]
    pub proxy: super::route::ProxyFlags,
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
    /// Swarm-wide settings.
    #[command(flatten)]
    pub settings: Settings,
    /// What this node advertises to the swarm.
    #[command(flatten)]
    pub advertised: AdvertisedFlags,
}

/// `swarm check`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Check {
    /// How long to keep trying (ns|us|ms|s|m|h)
    #[arg(long, value_name = "duration", default_value = "5s", value_parser = duration::parse_positive_nanoseconds)]
    pub timeout: i64,
}

/// The connectivity check of `swarm join` and `node add`.
#[derive(Debug, Args)]
pub(crate) struct CheckFlags {
    /// How long to wait for the node's ports and tunnel to work (ns|us|ms|s|m|h) (default 45s)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub check_timeout: Option<i64>,
    /// Do not check the node's ports and tunnel
    #[arg(long, conflicts_with = "check_timeout")]
    pub no_check: bool,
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
    /// Read the token from this file ("-" for standard input), which keeps it out of the process list
    #[arg(long, value_name = "file", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
    /// How long to wait for this node's connections.
    #[command(flatten)]
    pub check: CheckFlags,
    /// What this node advertises to the swarm.
    #[command(flatten)]
    pub advertised: AdvertisedFlags,
    /// Address of a manager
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
    /// Subcommands for tokens with an expiry or a use limit.
    #[command(subcommand)]
    pub command: Option<TokenCommand>,
    /// Create an additional token that expires after this duration (ns|us|ms|s|m|h)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub expires: Option<i64>,
    /// Only display token
    #[arg(short, long)]
    pub quiet: bool,
    /// Rotate join token
    #[arg(long)]
    pub rotate: bool,
    /// Create an additional token that admits at most this many nodes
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
    /// List join tokens that have an expiry or a use limit
    #[command(visible_alias = "list")]
    Ls(ListTokens),
    /// Remove one or more join tokens that have an expiry or a use limit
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
    /// Token IDs or ID prefixes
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
    /// New advertised address, if it has changed (format: <ip|interface>[:port])
    #[arg(long, value_name = "string")]
    pub advertise_addr: Option<String>,
    /// New address or interface for data path traffic, if it has changed (format: <ip|interface>)
    #[arg(long, value_name = "string")]
    pub data_path_addr: Option<String>,
    /// Show the state of the managers and the recovery plan without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Do not prompt for confirmation, and recover even if a quorum of managers is reachable
    #[arg(short, long)]
    pub force: bool,
    /// New listen address, if it has changed (format: <ip|interface>[:port])
    #[arg(long, value_name = "node-addr")]
    pub listen_addr: Option<String>,
}

/// `swarm snapshot …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Snapshot {
    /// Decrypt the key of an upgrade snapshot with the unlock key
    ExportKey(SnapshotExportKey),
    /// Download a snapshot of the swarm from a backup repository
    Fetch(super::backup::SnapshotFetch),
    /// Display the contents of a snapshot
    Inspect(SnapshotInspect),
    /// Create a new swarm from a snapshot
    Restore(SnapshotRestore),
    /// Save a snapshot of the swarm's state to a file or a backup target
    Save(SnapshotSave),
}

/// `swarm snapshot export-key`
#[derive(Debug, Args)]
#[command(override_usage = "KEY OUTPUT")]
pub(crate) struct SnapshotExportKey {
    /// The snapshot's key file
    #[arg(value_name = "KEY")]
    pub key: PathBuf,
    /// A new file for the unencrypted key
    #[arg(value_name = "OUTPUT")]
    pub output: PathBuf,
}

/// `swarm snapshot inspect`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] FILE")]
pub(crate) struct SnapshotInspect {
    /// Key file; checks that the key decrypts the snapshot
    #[arg(long, value_name = "file")]
    pub key: Option<PathBuf>,
    /// The snapshot file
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
    /// Leave this node's current swarm first, discarding its local state
    #[arg(short, long)]
    pub force: bool,
    /// Key file that decrypts the snapshot (default: FILE.key)
    #[arg(long, value_name = "file")]
    pub key: Option<PathBuf>,
    /// Listen address (format: <ip|interface>[:port])
    #[arg(long, value_name = "node-addr", default_value = "0.0.0.0:2377")]
    pub listen_addr: String,
    /// The snapshot file
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}

/// `swarm snapshot save`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [FILE]")]
pub(crate) struct SnapshotSave {
    /// File to write the encryption key to (default: FILE.key)
    #[arg(long, value_name = "file")]
    pub key: Option<PathBuf>,
    /// Backup target to save the snapshot to, instead of a file
    #[arg(long, value_name = "string", conflicts_with_all = ["file", "key"])]
    pub target: Option<String>,
    /// File to write the snapshot to
    #[arg(value_name = "FILE", required_unless_present = "target")]
    pub file: Option<PathBuf>,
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
    /// Swarm-wide settings.
    #[command(flatten)]
    pub settings: Settings,
}

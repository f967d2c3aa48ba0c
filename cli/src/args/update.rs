//! Flags of `service update`.

use clap::Args;
use skep_common::shell_words;
use skep_engine::docker::create::Ulimit;
use skep_engine::docker::service::{FileReference, Preference, VolumeBackup};
use skep_engine::mount::MountSpec;

use super::service::{CommandArgs, Common, Ports};
use crate::parse::network::{self, NetworkSpec};
use crate::parse::{blob, env, mount, options, placement, port, volume_backup};

/// `service update`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SERVICE")]
pub(crate) struct Update {
    /// Flags shared with `service create`.
    #[command(flatten)]
    pub common: Common,
    /// Remove a startup dependency on another service
    #[arg(long, value_name = "list")]
    pub after_rm: Vec<String>,
    /// Service command args
    #[arg(long, value_name = "command", value_parser = shell_words::split)]
    pub args: Option<CommandArgs>,
    /// Add or update a config file on a service
    #[arg(long, value_name = "config", value_parser = blob::parse_config_reference)]
    pub config_add: Vec<FileReference>,
    /// Remove a configuration file
    #[arg(long, value_name = "list")]
    pub config_rm: Vec<String>,
    /// Add or update a placement constraint
    #[arg(long, value_name = "list")]
    pub constraint_add: Vec<String>,
    /// Remove a constraint
    #[arg(long, value_name = "list")]
    pub constraint_rm: Vec<String>,
    /// Add or update a container label
    #[arg(long, value_name = "list", value_parser = env::parse_label)]
    pub container_label_add: Vec<String>,
    /// Remove a container label by its key
    #[arg(long, value_name = "list")]
    pub container_label_rm: Vec<String>,
    /// Add a host device to each container, by path or CDI name (vendor.com/class=name)
    #[arg(long, value_name = "list")]
    pub device_add: Vec<String>,
    /// Remove a device by its path in the container or its CDI name
    #[arg(long, value_name = "list")]
    pub device_rm: Vec<String>,
    /// Add or update a custom DNS server
    #[arg(long, value_name = "list", value_parser = options::parse_ip_address)]
    pub dns_add: Vec<std::net::IpAddr>,
    /// Add or update a DNS option
    #[arg(long, value_name = "list")]
    pub dns_option_add: Vec<String>,
    /// Remove a DNS option
    #[arg(long, value_name = "list")]
    pub dns_option_rm: Vec<String>,
    /// Remove a custom DNS server
    #[arg(long, value_name = "list", value_parser = options::parse_ip_address)]
    pub dns_rm: Vec<std::net::IpAddr>,
    /// Add or update a custom DNS search domain
    #[arg(long, value_name = "list")]
    pub dns_search_add: Vec<String>,
    /// Remove a DNS search domain
    #[arg(long, value_name = "list")]
    pub dns_search_rm: Vec<String>,
    /// Show what would change without updating
    #[arg(long)]
    pub dry_run: bool,
    /// Exit with 1 if the update is rolled back
    #[arg(long, value_name = "bool", default_value = "true", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", action = clap::ArgAction::Set)]
    pub fail_on_rollback: bool,
    /// Add or update an environment variable
    #[arg(long, value_name = "list", value_parser = env::parse_env_variable)]
    pub env_add: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "list")]
    pub env_rm: Vec<String>,
    /// Force update even if no changes require it
    #[arg(long)]
    pub force: bool,
    /// Output format for --dry-run ("pretty", "json")
    #[arg(long, value_name = "string", default_value = "pretty", value_parser = ["pretty", "json"])]
    pub format: String,
    /// Add a Generic resource, as KIND=NUMBER
    #[arg(long, value_name = "list", value_parser = placement::parse_resource_reservation)]
    pub generic_resource_add: Vec<(String, i64)>,
    /// Remove a Generic resource by its kind
    #[arg(long, value_name = "list")]
    pub generic_resource_rm: Vec<String>,
    /// Add an additional supplementary user group to the container
    #[arg(long, value_name = "list")]
    pub group_add: Vec<String>,
    /// Remove a previously added supplementary user group from the container
    #[arg(long, value_name = "list")]
    pub group_rm: Vec<String>,
    /// Add a custom host-to-IP mapping ("host:ip")
    #[arg(long, value_name = "list", value_parser = options::parse_extra_host)]
    pub host_add: Vec<(String, String)>,
    /// Remove a custom host-to-IP mapping ("host:ip")
    #[arg(long, value_name = "list")]
    pub host_rm: Vec<String>,
    /// Service image tag
    #[arg(long, value_name = "string")]
    pub image: Option<String>,
    /// Add or update a service label
    #[arg(long, value_name = "list", value_parser = env::parse_label)]
    pub label_add: Vec<String>,
    /// Remove a label by its key
    #[arg(long, value_name = "list")]
    pub label_rm: Vec<String>,
    /// Add or update a mount on a service
    #[arg(long, value_name = "mount", value_parser = mount::parse_mount)]
    pub mount_add: Vec<MountSpec>,
    /// Remove a mount by its target path
    #[arg(long, value_name = "list")]
    pub mount_rm: Vec<String>,
    /// Add a network
    #[arg(long, value_name = "network", value_parser = network::parse_network_spec)]
    pub network_add: Vec<NetworkSpec>,
    /// Remove a network
    #[arg(long, value_name = "list")]
    pub network_rm: Vec<String>,
    /// Add a placement preference
    #[arg(long, value_name = "pref", value_parser = placement::parse_placement_preference)]
    pub placement_pref_add: Vec<Preference>,
    /// Remove a placement preference
    #[arg(long, value_name = "pref", value_parser = placement::parse_placement_preference)]
    pub placement_pref_rm: Vec<Preference>,
    /// Add or update a published port
    #[arg(long, value_name = "port", value_parser = port::parse_service_ports)]
    pub publish_add: Vec<Ports>,
    /// Remove a published port by its target port
    #[arg(long, value_name = "port", value_parser = port::parse_service_ports)]
    pub publish_rm: Vec<Ports>,
    /// Source of registry credentials when --with-registry-auth is not set ("spec", "previous-spec")
    #[arg(long, value_name = "string", value_parser = ["spec", "previous-spec"], default_value = "spec")]
    pub registry_auth_from: String,
    /// Rollback to previous specification
    #[arg(long = "rollback")]
    pub roll_back: bool,
    /// Add or replace an HTTP route (HOST[/PATH]:PORT[,OPTION...])
    #[arg(long, value_name = "route")]
    pub route_add: Vec<String>,
    /// Remove an HTTP route (HOST[/PATH])
    #[arg(long, value_name = "list")]
    pub route_rm: Vec<String>,
    /// Add or update a secret on a service
    #[arg(long, value_name = "secret", value_parser = blob::parse_secret_reference)]
    pub secret_add: Vec<FileReference>,
    /// Remove a secret
    #[arg(long, value_name = "list")]
    pub secret_rm: Vec<String>,
    /// Add or update a security option
    #[arg(long, value_name = "list")]
    pub security_opt_add: Vec<String>,
    /// Remove a security option by its name
    #[arg(long, value_name = "list")]
    pub security_opt_rm: Vec<String>,
    /// Add or update a Sysctl option
    #[arg(long, value_name = "list", value_parser = env::parse_key_value)]
    pub sysctl_add: Vec<String>,
    /// Remove a Sysctl option
    #[arg(long, value_name = "list")]
    pub sysctl_rm: Vec<String>,
    /// Add or update a ulimit option
    #[arg(long, value_name = "ulimit", value_parser = options::parse_ulimit)]
    pub ulimit_add: Vec<Ulimit>,
    /// Remove a ulimit option
    #[arg(long, value_name = "list")]
    pub ulimit_rm: Vec<String>,
    /// Add or replace a volume's backup (e.g. "volume=data,target=offsite,schedule=0 3 * * *,keep-daily=7")
    #[arg(long, value_name = "backup", value_parser = volume_backup::parse_volume_backup)]
    pub volume_backup_add: Vec<VolumeBackup>,
    /// Stop backing up a volume (VOLUME, or VOLUME:TARGET for one target)
    #[arg(long, value_name = "list")]
    pub volume_backup_rm: Vec<String>,
    /// The service
    #[arg(value_name = "SERVICE")]
    pub service: String,
}

//! The `--…-add` and `--…-rm` flags of `service update`.

use anyhow::{Result, anyhow};
use skep_engine::docker::service::{PortConfig, ServiceSpec};
use skep_engine::host::containers::mounts::to_docker;
use skep_engine::mount::relabel;
use skep_engine::swarm::services::edit::{Change, Edit, Host};

use super::spec;
use crate::args::service::Ports;
use crate::args::update::Update;
use crate::commands::container::request::{parse_device_mapping, resolve_security_options};
use crate::parse::env;

/// Converts the flags to a service edit.
pub(crate) fn service_edit_from_flags(args: &Update) -> Result<Edit> {
    let mut overrides = ServiceSpec::default();
    spec::apply_common_flags(&mut overrides, &args.common)?;
    let container = overrides.task_template.container_spec.get_or_insert_default();
    container.image.clone_from(&args.image);
    container.args.clone_from(&args.args);
    let networks =
        args.network_add.iter().map(|network| spec::to_network_attachment(network).map_err(|error| anyhow!(error)));
    let format_addresses =
        |addresses: &[std::net::IpAddr]| addresses.iter().map(ToString::to_string).collect::<Vec<_>>();
    let mut container_labels = build_key_value_change(&args.container_label_rm, &args.container_label_add);
    container_labels.added.extend(relabel::to_container_labels(&args.mount_add));
    Ok(Edit {
        set: overrides,
        labels: build_key_value_change(&args.label_rm, &args.label_add),
        ports: Change {
            removed: flatten_port_configs(&args.publish_rm),
            added: flatten_port_configs(&args.publish_add),
        },
        constraints: build_list_change(&args.constraint_rm, &args.constraint_add),
        preferences: Change { removed: args.placement_pref_rm.clone(), added: args.placement_pref_add.clone() },
        generic_resources: Change {
            removed: args.generic_resource_rm.clone(),
            added: args.generic_resource_add.clone(),
        },
        networks: Change { removed: args.network_rm.clone(), added: networks.collect::<Result<_>>()? },
        container_labels,
        env: Change {
            removed: args.env_rm.clone(),
            added: env::merge_env_files_and_flags(&[], &args.env_add).map_err(|error| anyhow!(error))?,
        },
        groups: build_list_change(&args.group_rm, &args.group_add),
        dns_nameservers: Change { removed: format_addresses(&args.dns_rm), added: format_addresses(&args.dns_add) },
        dns_search: build_list_change(&args.dns_search_rm, &args.dns_search_add),
        dns_options: build_list_change(&args.dns_option_rm, &args.dns_option_add),
        hosts: Change {
            removed: args.host_rm.iter().map(|text| parse_host_to_remove(text)).collect(),
            added: args.host_add.iter().map(|(name, address)| new_host_entry(name, address)).collect(),
        },
        sysctls: build_key_value_change(&keys_of_pairs(&args.sysctl_rm), &args.sysctl_add),
        ulimits: Change {
            removed: keys_of_pairs(&args.ulimit_rm),
            added: args.ulimit_add.iter().map(spec::to_service_ulimit).collect(),
        },
        cap_add: args.common.cap_add.clone(),
        cap_drop: args.common.cap_drop.clone(),
        devices: Change {
            removed: args.device_rm.clone(),
            added: args.device_add.iter().map(|text| parse_device_mapping(text)).collect::<Result<_>>()?,
        },
        security_opt: Change {
            removed: resolve_security_options(&args.security_opt_rm)?,
            added: resolve_security_options(&args.security_opt_add)?,
        },
        mounts: Change { removed: args.mount_rm.clone(), added: args.mount_add.iter().map(to_docker).collect() },
        secrets: Change { removed: args.secret_rm.clone(), added: args.secret_add.clone() },
        configs: Change { removed: args.config_rm.clone(), added: args.config_add.clone() },
        after: Change { removed: args.after_rm.clone(), added: args.common.after.clone() },
        volume_backups: Change { removed: args.volume_backup_rm.clone(), added: args.volume_backup_add.clone() },
        routes: Change { removed: args.route_rm.clone(), added: args.route_add.clone() },
        replicas: args.common.replicas,
        max_concurrent: args.common.max_concurrent,
        unset_swap: args.common.memory_swap == Some(None),
        force: args.force,
    })
}

fn build_list_change(removed_values: &[String], added_values: &[String]) -> Change<String, String> {
    Change { removed: removed_values.to_vec(), added: added_values.to_vec() }
}

fn build_key_value_change(removed_keys: &[String], added_pairs: &[String]) -> Change<String, (String, String)> {
    Change { removed: removed_keys.to_vec(), added: env::key_values_to_map(added_pairs).into_iter().collect() }
}

/// The names in a list of `NAME` or `NAME=VALUE`; Docker accepts both.
fn keys_of_pairs(pairs: &[String]) -> Vec<String> {
    env::key_values_to_map(pairs).into_keys().collect()
}

fn flatten_port_configs(ports: &[Ports]) -> Vec<PortConfig> {
    ports.iter().flatten().cloned().collect()
}

fn new_host_entry(name: &str, address: &str) -> Host {
    Host { name: name.to_owned(), address: address.to_owned() }
}

/// Parses a hosts entry to remove: `HOST`, `HOST:ADDRESS` or `HOST=ADDRESS`.
fn parse_host_to_remove(text: &str) -> Host {
    let (name, address) = text.split_once([':', '=']).unwrap_or((text, ""));
    new_host_entry(name, address)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests {
    use super::*;
    use crate::args::{Command, service, usage};

    fn read(line: &str) -> Edit {
        let argv: Vec<std::ffi::OsString> = line.split(' ').map(Into::into).collect();
        match usage::parse_command_line(&argv).unwrap().command {
            Some(Command::Service(service::Command::Update(args))) => service_edit_from_flags(&args).unwrap(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn service_update_converts_add_and_rm_flags_to_spec_changes() {
        let edit = read(
            "skep service update --env-add A=3 --env-add C=4 --env-rm B --mount-rm /a --publish-add 9090:80 --publish-rm 80 \
             --host-rm db:10.0.0.1 --host-rm old --label-add x=y --constraint-add node.role==worker --network-rm app \
             --placement-pref-add spread=node.labels.zone --replicas 3 --force --image nginx:2 --user 7 web",
        );
        assert_eq!((edit.env.removed.as_slice(), edit.env.added.len()), (["B".to_owned()].as_slice(), 2));
        let numbers = |port: &PortConfig| (port.target_port, port.published_port);
        assert_eq!(numbers(&edit.ports.removed[0]), (Some(80), Some(0)));
        assert_eq!(numbers(&edit.ports.added[0]), (Some(80), Some(9090)));
        assert_eq!(edit.hosts.removed, [new_host_entry("db", "10.0.0.1"), new_host_entry("old", "")]);
        assert_eq!(edit.labels.added, [("x".to_owned(), "y".to_owned())]);
        assert_eq!(edit.constraints.added, ["node.role==worker"]);
        assert_eq!(edit.preferences.added[0].spread.as_ref().unwrap().spread_descriptor, "node.labels.zone");
        assert_eq!((edit.networks.removed, edit.mounts.removed), (vec!["app".to_owned()], vec!["/a".to_owned()]));
        assert_eq!((edit.replicas, edit.force), (Some(3), true));
        let set = edit.set.task_template.container_spec.unwrap();
        assert_eq!((set.image.as_deref(), set.user.as_deref(), set.args), (Some("nginx:2"), Some("7"), None));
    }

    #[test]
    fn service_update_env_add_keeps_variable_without_value() {
        assert_eq!(read("skep service update --env-add UNSET_A web").env.added, ["UNSET_A"]);
    }

    #[test]
    fn service_update_without_flags_changes_nothing() {
        let edit = read("skep service update web");
        let request = serde_json::to_value(&edit.set).unwrap();
        let nothing = serde_json::json!({
            "Labels": null, "Mode": {},
            "TaskTemplate": {"ContainerSpec": {}, "ForceUpdate": 0, "Resources": {"Limits": {}, "Reservations": {}}},
        });
        assert_eq!(request, nothing);
        assert_eq!(Edit { set: ServiceSpec::default(), ..edit }, Edit::default());
    }

    #[test]
    fn service_update_distinguishes_empty_flag_from_omitted_flag() {
        let edit = read("skep service update --health-cmd= --health-retries 0 --stop-signal= web");
        let request = serde_json::to_value(edit.set.task_template.container_spec).unwrap();
        assert_eq!(request, serde_json::json!({"Healthcheck": {"Test": [], "Retries": 0}, "StopSignal": ""}));
    }

    #[test]
    fn sysctl_rm_and_ulimit_rm_accept_key_value_form() {
        let edit = read("skep service update --sysctl-rm net.a=1 --sysctl-rm net.b --ulimit-rm core=1:2 web");
        assert_eq!([edit.sysctls.removed, edit.ulimits.removed].concat(), ["net.a", "net.b", "core"]);
    }

    #[test]
    fn security_opt_rm_reads_seccomp_profile_from_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "{}").unwrap();
        let path = file.path().display();
        let edit = read(&format!("skep service update --security-opt-rm seccomp={path} --security-opt-rm seccomp web"));
        assert_eq!(edit.security_opt.removed, ["seccomp={}", "seccomp"]);
    }
}

//! `service update`: applies incremental edits to a service's specification. Removals are applied before additions.
//!
//! This module is for callers that have a list of changes rather than a whole new service specification.

use std::collections::BTreeMap;
use std::mem;

use serde::{Deserialize, Serialize};
use skep_cluster_api::{
    BlobReference, ContainerSpec, GetNetworkRequest, PortConfig, Service, ServiceSpec, TaskSpec, service_spec,
};
use skep_cluster_model::PREDEFINED_NETWORKS;
use skep_common::mount_point::same_place;
use skep_common::names::capabilities;
use skep_worker::mount::relabel;

use super::check;
use crate::client::Swarm;
use crate::convert::container::config::parse_security_option;
use crate::convert::enum_names::EnumName;
use crate::convert::{privileges, service_from_docker};
use crate::docker::create::DeviceMapping;
use crate::docker::mount::Mount;
use crate::docker::service as docker;
use crate::error::{Error, Result};

/// A pseudo-capability that clears the capabilities specified so far.
const RESET: &str = "CAP_RESET";

/// Removals from a list and additions to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change<Removed, Added> {
    /// The keys of the items to remove.
    pub removed: Vec<Removed>,
    /// The items to add; they replace existing ones.
    pub added: Vec<Added>,
}

impl<Removed, Added> Default for Change<Removed, Added> {
    fn default() -> Self {
        Self { removed: Vec::new(), added: Vec::new() }
    }
}

/// A hostname-to-address mapping. In a removal, the address may be empty to match any.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// The host name.
    pub name: String,
    /// The host's IP address. In a removal, an empty address matches any.
    pub address: String,
}

/// Changes to a service; the default value changes nothing.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Edit {
    /// Spec fields that replace the service's current values; lists are replaced whole.
    pub set: docker::ServiceSpec,
    /// Labels of the service, by key.
    pub labels: Change<String, (String, String)>,
    /// Published ports. A removal without a published port matches all entries with its target port.
    pub ports: Change<docker::PortConfig, docker::PortConfig>,
    /// Placement constraints.
    pub constraints: Change<String, String>,
    /// Placement preferences; affinities are matched by service only.
    pub preferences: Change<docker::Preference, docker::Preference>,
    /// Generic resources, by kind, with the count to reserve.
    pub generic_resources: Change<String, (String, i64)>,
    /// Networks, by id or by name.
    pub networks: Change<String, docker::NetworkAttachmentConfig>,
    /// Labels of the containers, by key.
    pub container_labels: Change<String, (String, String)>,
    /// Environment variables, added as `NAME=VALUE` and removed by name.
    pub env: Change<String, String>,
    /// Additional groups.
    pub groups: Change<String, String>,
    /// DNS servers.
    pub dns_nameservers: Change<String, String>,
    /// DNS search domains.
    pub dns_search: Change<String, String>,
    /// Options of the resolver.
    pub dns_options: Change<String, String>,
    /// Extra host entries.
    pub hosts: Change<Host, Host>,
    /// Kernel parameters, by name.
    pub sysctls: Change<String, (String, String)>,
    /// Ulimits, by name.
    pub ulimits: Change<String, docker::Ulimit>,
    /// Capabilities to add. One that is currently on the drop list is only removed from that list.
    pub cap_add: Vec<String>,
    /// Capabilities to drop. One that is currently on the add list is only removed from that list.
    pub cap_drop: Vec<String>,
    /// Devices, by their paths in the container.
    pub devices: Change<String, DeviceMapping>,
    /// Security options, by the key before `=`.
    pub security_opt: Change<String, String>,
    /// Mounts, by target.
    pub mounts: Change<String, Mount>,
    /// Secrets, by name.
    pub secrets: Change<String, docker::FileReference>,
    /// Configs, by name.
    pub configs: Change<String, docker::FileReference>,
    /// Service dependencies, by name.
    pub after: Change<String, docker::Dependency>,
    /// Backup policies, by `VOLUME` or `VOLUME:TARGET`.
    pub volume_backups: Change<String, docker::VolumeBackup>,
    /// HTTP routes, by `HOST[/PATH]`. Removing one that the service does not have is an error.
    pub routes: Change<String, String>,
    /// The replica count; for a job, the total number of tasks.
    pub replicas: Option<u64>,
    /// How many tasks of a job run at a time.
    pub max_concurrent: Option<u64>,
    /// Removes the service's swap limit setting.
    pub unset_swap: bool,
    /// The tasks are replaced even if nothing else changes.
    pub force: bool,
}

impl Swarm {
    /// Applies an edit to a specification, resolving networks by name. Returns a warning for each removal that matches
    /// nothing.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid edit, such as two new mounts with one target or a replica count
    /// for a global service; [`crate::ErrorKind::NotSupported`] for an unsupported one; [`crate::ErrorKind::NotFound`]
    /// if a network to remove does not exist.
    pub(super) async fn apply_edit(
        &self,
        service_edit: &Edit,
        service: &Service,
        spec: &mut ServiceSpec,
    ) -> Result<Vec<String>> {
        if let (Some(endpoint_spec), Some(allocated_endpoint)) = (&mut spec.endpoint, &service.endpoint) {
            service_edit.resolve_removed_ports(&mut endpoint_spec.ports, &allocated_endpoint.ports)?;
        }
        let mut service_edit = service_edit.clone();
        let mut unmatched_removals = Vec::new();
        for name in service_edit.networks.removed.clone() {
            // Resolve the network name to the ID that the service spec stores. Predefined networks, such as `host`, exist on every node and
            // are stored by name.
            let id = if PREDEFINED_NETWORKS.contains(&name.as_str()) {
                name.clone()
            } else {
                let response = self.client().get_network(GetNetworkRequest { r#ref: name.clone() }).await?;
                response.network.unwrap_or_default().id
            };
            if !spec
                .task
                .iter()
                .flat_map(|task| &task.networks)
                .any(|attachment| attachment.target == id || attachment.target == name)
            {
                unmatched_removals.push(format!("network {name}"));
            }
            service_edit.networks.removed.push(id);
        }
        unmatched_removals.extend(service_edit.apply_edit(spec)?);
        Ok(unmatched_removals.iter().map(|item| format!("not removed: the service has no {item}")).collect())
    }
}

impl Edit {
    /// Whether the edit sets the replica count.
    pub(super) fn sets_replica_count(&self) -> bool {
        self.replicas.is_some() || self.set.mode.replicated.as_ref().is_some_and(|mode| mode.replicas.is_some())
    }

    /// Returns the new image reference, if this service update sets one. The caller must still resolve the reference to a digest.
    pub(super) fn image(&self) -> Option<&str> {
        self.set.task_template.container_spec.as_ref()?.image.as_deref()
    }

    /// Fills in the swarm-allocated number of each port that is to be removed, because the user may name a port by that number, as shown in
    /// lists.
    fn resolve_removed_ports(&self, requested: &mut [PortConfig], allocated: &[PortConfig]) -> Result<()> {
        for removed_port in &self.ports.removed {
            let removed_port = service_from_docker::to_proto_port(removed_port)?;
            for (requested, allocated) in requested.iter_mut().zip(allocated) {
                if matches_port(requested, allocated) && matches_port(&removed_port, allocated) {
                    requested.published_port = allocated.published_port;
                }
            }
        }
        Ok(())
    }

    /// Applies this edit to `spec` and describes the removals that matched nothing. Networks are not reported, because they have both names
    /// and IDs.
    fn apply_edit(&self, spec: &mut ServiceSpec) -> Result<Vec<String>> {
        let mut editor = Editor::default();
        editor.edit_map("label", &mut spec.annotations.get_or_insert_default().labels, &self.labels);
        editor.edit_ports(&mut spec.endpoint.get_or_insert_default().ports, &self.ports)?;
        self.apply_to_task(spec.task.get_or_insert_default(), &mut editor)?;
        let dependencies =
            self.after.added.iter().map(service_from_docker::to_proto_dependency).collect::<Result<Vec<_>>>()?;
        editor.remove_by_key("dependency", &mut spec.after, &self.after.removed, |key, old| old.service == key);
        upsert_in_place(&mut spec.after, dependencies, |old, new| old.service == new.service);
        let backups =
            self.volume_backups.added.iter().map(service_from_docker::to_proto_backup).collect::<Result<_>>()?;
        editor.remove_by_key("backup of", &mut spec.backups, &self.volume_backups.removed, |key, old| {
            key == old.volume || key == format!("{}:{}", old.volume, old.target)
        });
        upsert_in_place(&mut spec.backups, backups, |old, new| old.volume == new.volume && old.target == new.target);
        super::routes::edit_routes(&mut spec.routes, &self.routes)?;
        if let Some(replicas) = self.replicas {
            match &mut spec.mode {
                Some(service_spec::Mode::Replicated(mode)) => mode.replicas = replicas,
                Some(service_spec::Mode::ReplicatedJob(job)) => job.total_completions = replicas,
                _ => {
                    return Err(Error::bad_argument(
                        "replicas can only be used with replicated or replicated-job mode",
                    ));
                }
            }
        }
        if let Some(limit) = self.max_concurrent {
            match &mut spec.mode {
                Some(service_spec::Mode::ReplicatedJob(job)) => job.max_concurrent = limit,
                _ => return Err(Error::bad_argument("max-concurrent can only be used with replicated-job mode")),
            }
        }
        if self.set.schedule.is_some() && spec.schedule.is_none() {
            return Err(Error::bad_argument("a schedule can only be used with cron mode"));
        }
        service_from_docker::merge_spec(spec, &self.set)?;
        check::validate_service_spec(spec)?;
        Ok(editor.missing)
    }

    fn apply_to_task(&self, task: &mut TaskSpec, editor: &mut Editor) -> Result<()> {
        let placement = task.placement.get_or_insert_default();
        editor.remove_by_key("constraint", &mut placement.constraints, &self.constraints.removed, |key, old| {
            strip_spaces(key) == strip_spaces(old)
        });
        append_missing_items(&mut placement.constraints, self.constraints.added.iter().cloned());
        let (removed_spread, removed_affinities) = service_from_docker::split_preferences(&self.preferences.removed);
        let (added_spread, added_affinities) = service_from_docker::split_preferences(&self.preferences.added);
        editor.edit_list(
            "spread over",
            &mut placement.spread,
            &Change { removed: removed_spread, added: added_spread },
        );
        let affinity_services: Vec<String> = removed_affinities.into_iter().map(|affinity| affinity.service).collect();
        editor
            .remove_by_key("affinity to", &mut placement.affinities, &affinity_services, |key, old| old.service == key);
        upsert_in_place(&mut placement.affinities, added_affinities, |old, new| old.service == new.service);
        self.apply_generic_resources(task)?;
        if let Some(resources) = task.resources.as_mut().filter(|_| self.unset_swap) {
            resources.swap_bytes = None;
        }
        task.networks.retain(|attachment| !self.networks.removed.contains(&attachment.target));
        let networks = self.networks.added.iter().map(service_from_docker::to_proto_network).collect();
        upsert_in_place(&mut task.networks, networks, |old, new| old.target == new.target);
        if self.force {
            task.force_update += 1;
        }
        self.apply_to_container(task.container.get_or_insert_default(), editor)
    }

    fn apply_generic_resources(&self, task: &mut TaskSpec) -> Result<()> {
        let Change { removed: removed_kinds, added: added_resources } = &self.generic_resources;
        if removed_kinds.is_empty() && added_resources.is_empty() {
            return Ok(());
        }
        let reserved_resources = task.resources.get_or_insert_default().reservations.get_or_insert_default();
        for resource_kind in removed_kinds {
            if reserved_resources.generic.remove(resource_kind).is_none() {
                return Err(Error::bad_argument(format!(
                    "could not find generic-resource {resource_kind} to remove it"
                )));
            }
        }
        for (resource_kind, count) in added_resources {
            reserved_resources
                .generic
                .insert(crate::convert::generic_resources::parse_resource_kind(Some(resource_kind))?, *count);
        }
        Ok(())
    }

    fn apply_to_container(&self, container: &mut ContainerSpec, editor: &mut Editor) -> Result<()> {
        relabel::remove_labels(container, |existing_entry| {
            let mut targets = self.mounts.removed.iter().chain(self.mounts.added.iter().map(|new| &new.target));
            targets.any(|mount_target| same_place(mount_target, &existing_entry.target))
        });
        editor.edit_map("container label", &mut container.labels, &self.container_labels);
        editor.remove_by_key("variable called", &mut container.env, &self.env.removed, |key, existing_entry| {
            env_var_name(existing_entry) == key
        });
        container.env = dedup_env(container.env.drain(..).chain(self.env.added.iter().cloned()));
        editor.edit_list("group", &mut container.groups, &self.groups);
        editor.edit_list("DNS server", &mut container.dns_nameservers, &self.dns_nameservers);
        editor.edit_list("search domain", &mut container.dns_search, &self.dns_search);
        editor.edit_list("DNS option", &mut container.dns_options, &self.dns_options);
        editor.edit_hosts(&mut container.hosts, &self.hosts);
        editor.edit_map("sysctl", &mut container.sysctls, &self.sysctls);
        let ulimits: Vec<_> = self.ulimits.added.iter().map(service_from_docker::to_proto_ulimit).collect();
        editor.remove_by_key("ulimit", &mut container.ulimits, &self.ulimits.removed, |key, existing_entry| {
            existing_entry.name == key
        });
        upsert_in_place(&mut container.ulimits, ulimits, |existing_entry, new| existing_entry.name == new.name);
        self.apply_capabilities(container);
        self.apply_devices_and_security_options(container, editor)?;
        let mounts = self.mounts.added.iter().map(service_from_docker::to_proto_mount).collect::<Result<Vec<_>>>()?;
        check::reject_duplicate_mounts(&mounts)?;
        editor.remove_by_key("mount at", &mut container.mounts, &self.mounts.removed, |key, existing_entry| {
            same_place(key, &existing_entry.target)
        });
        upsert_in_place(&mut container.mounts, mounts, |existing_entry, new| {
            same_place(&existing_entry.target, &new.target)
        });
        editor.edit_file_references(
            "secret called",
            &mut container.secrets,
            &self.secrets,
            service_from_docker::to_proto_secret,
        )?;
        editor.edit_file_references(
            "config called",
            &mut container.configs,
            &self.configs,
            service_from_docker::to_proto_config,
        )
    }

    fn apply_capabilities(&self, container: &mut ContainerSpec) {
        let (added_caps, dropped_caps) = (capabilities(&self.cap_add), capabilities(&self.cap_drop));
        if added_caps.is_empty() && dropped_caps.is_empty() {
            // Do not normalize the capability names: a change of spelling alone would replace the service's tasks.
            return;
        }
        for (current_caps, requested_caps) in
            [(&mut container.cap_add, &added_caps), (&mut container.cap_drop, &dropped_caps)]
        {
            *current_caps =
                if requested_caps.iter().any(|name| name == RESET) { Vec::new() } else { capabilities(current_caps) };
        }
        for name in dropped_caps.iter().filter(|&name| name != RESET && !added_caps.contains(name)) {
            move_capability(name, &mut container.cap_add, &mut container.cap_drop);
        }
        for name in added_caps.iter().filter(|&name| name != RESET) {
            move_capability(name, &mut container.cap_drop, &mut container.cap_add);
        }
    }

    fn apply_devices_and_security_options(&self, container: &mut ContainerSpec, editor: &mut Editor) -> Result<()> {
        let devices =
            self.devices.added.iter().map(service_from_docker::to_proto_device).collect::<Result<Vec<_>>>()?;
        editor.remove_by_key("device at", &mut container.devices, &self.devices.removed, |key, old| old.target == key);
        upsert_in_place(&mut container.devices, devices, |old, new| old.target == new.target);
        if self.security_opt.added.is_empty() && self.security_opt.removed.is_empty() {
            // Reordering the security options would count as a change and replace the tasks.
            return Ok(());
        }
        let options = self.security_opt.added.iter().map(|option| parse_security_option(option));
        let options = options.collect::<Result<Vec<_>>>()?;
        // Each part of an SELinux label is a separate option, and they coexist.
        let is_selinux_field = |option: &str| option.starts_with("label=") && option.contains(':');
        editor.remove_by_key("security option", &mut container.security_opt, &self.security_opt.removed, |key, old| {
            matches_security_option(key, old)
        });
        container.security_opt.retain(|old| {
            !options.iter().any(|new| {
                security_option_key(new) == security_option_key(old)
                    && !(is_selinux_field(new) && is_selinux_field(old))
            })
        });
        container.security_opt.extend(options);
        container.security_opt = privileges::normalize_security_options(mem::take(&mut container.security_opt));
        Ok(())
    }
}

/// Edits lists and records removals that match nothing. The `item_kind` parameter names a list's items in messages for the user.
#[derive(Default)]
struct Editor {
    missing: Vec<String>,
}

impl Editor {
    fn remove_by_key<T>(
        &mut self,
        item_kind: &str,
        spec_entries: &mut Vec<T>,
        keys: &[String],
        is_match: impl Fn(&str, &T) -> bool,
    ) {
        self.remove_matching_items(
            spec_entries,
            keys,
            |key, existing_entry| is_match(key.as_str(), existing_entry),
            |key| format!("{item_kind} {key}"),
        );
    }

    fn remove_matching_items<K, T>(
        &mut self,
        spec_entries: &mut Vec<T>,
        keys: &[K],
        is_match: impl Fn(&K, &T) -> bool,
        describe_key: impl Fn(&K) -> String,
    ) {
        self.missing.extend(
            keys.iter()
                .filter(|&key| !spec_entries.iter().any(|existing_entry| is_match(key, existing_entry)))
                .map(describe_key),
        );
        spec_entries.retain(|existing_entry| !keys.iter().any(|key| is_match(key, existing_entry)));
    }

    fn edit_list(&mut self, item_kind: &str, list: &mut Vec<String>, change: &Change<String, String>) {
        self.remove_by_key(item_kind, list, &change.removed, |key, existing_entry| existing_entry == key);
        append_missing_items(list, change.added.iter().cloned());
    }

    fn edit_map(
        &mut self,
        item_kind: &str,
        spec_map: &mut BTreeMap<String, String>,
        change: &Change<String, (String, String)>,
    ) {
        let mut entries: Vec<(String, String)> = mem::take(spec_map).into_iter().collect();
        self.remove_by_key(item_kind, &mut entries, &change.removed, |key, existing_entry| existing_entry.0 == key);
        spec_map.extend(entries.into_iter().chain(change.added.iter().cloned()));
    }

    fn edit_file_references(
        &mut self,
        item_kind: &str,
        files: &mut Vec<BlobReference>,
        change: &Change<String, docker::FileReference>,
        to_proto: impl Fn(&docker::FileReference) -> Result<BlobReference>,
    ) -> Result<()> {
        self.remove_by_key(item_kind, files, &change.removed, |key, old| old.name == key);
        let added_files = change.added.iter().map(to_proto).collect::<Result<Vec<_>>>()?;
        // Adding the same secret or config reference again updates its owner and permissions. Two different references with one target are
        // rejected.
        upsert_in_place(files, added_files, |old, added_file| {
            old.name == added_file.name && old.target == added_file.target
        });
        Ok(())
    }

    fn edit_hosts(&mut self, hosts_lines: &mut Vec<String>, change: &Change<Host, Host>) {
        let describe_host = |host: &Host| format!("host {} {}", host.name, host.address).trim_end().to_owned();
        *hosts_lines = hosts_lines.iter().flat_map(|line| split_aliases_if_removed(line, &change.removed)).collect();
        self.remove_matching_items(hosts_lines, &change.removed, |host, line| matches_host(host, line), describe_host);
        append_missing_items(hosts_lines, change.added.iter().map(|host| format!("{} {}", host.address, host.name)));
    }

    fn edit_ports(
        &mut self,
        ports: &mut Vec<PortConfig>,
        change: &Change<docker::PortConfig, docker::PortConfig>,
    ) -> Result<()> {
        let to_proto_ports = |ports: &[docker::PortConfig]| {
            ports.iter().map(service_from_docker::to_proto_port).collect::<Result<Vec<_>>>()
        };
        let removed_ports = to_proto_ports(&change.removed)?;
        self.remove_matching_items(ports, &removed_ports, matches_port, describe_port);
        let port_key = |port: &PortConfig| (port.protocol, port.target_port, port.published_port);
        upsert_in_place(ports, to_proto_ports(&change.added)?, |old, new| port_key(old) == port_key(new));
        Ok(())
    }
}

/// Moves a capability one step in the sequence dropped, unspecified, added (or the reverse), as Docker does.
fn move_capability(name: &str, source_list: &mut Vec<String>, target_list: &mut Vec<String>) {
    let was_listed = source_list.iter().any(|it| it == name);
    source_list.retain(|it| it != name);
    if !was_listed || source_list.iter().any(|it| it == "ALL") {
        append_missing_items(target_list, std::iter::once(name.to_owned()));
    }
}

/// Normalizes a constraint for comparison.
fn strip_spaces(rule: &str) -> String {
    rule.replace(' ', "")
}

fn matches_host(removed_host: &Host, line: &str) -> bool {
    let mut fields = line.split_whitespace();
    let (address, name) = (fields.next().unwrap_or_default(), fields.next().unwrap_or_default());
    name == removed_host.name && (removed_host.address.is_empty() || address == removed_host.address)
}

/// Splits `ADDRESS NAME ALIAS…` into a line for each name if one of them is to be removed, so that the others stay.
fn split_aliases_if_removed(line: &str, removed_hosts: &[Host]) -> Vec<String> {
    let mut fields = line.split_whitespace();
    let address = fields.next().unwrap_or_default();
    let lines: Vec<String> = fields.map(|name| format!("{address} {name}")).collect();
    let has_removed_name = lines.iter().any(|line| removed_hosts.iter().any(|host| matches_host(host, line)));
    if has_removed_name { lines } else { vec![line.to_owned()] }
}

fn matches_port(removed_port: &PortConfig, port: &PortConfig) -> bool {
    removed_port.target_port == port.target_port
        && removed_port.protocol == port.protocol
        && (removed_port.published_port == 0 || removed_port.published_port == port.published_port)
}

fn matches_security_option(removed_option: &str, option: &str) -> bool {
    let normalized_options =
        privileges::normalize_security_options(parse_security_option(removed_option).into_iter().collect());
    removed_option == option
        || removed_option == security_option_key(option)
        || normalized_options.iter().any(|normalized_option| normalized_option == option)
}

/// A security option's key: the part before `=`.
fn security_option_key(option: &str) -> &str {
    option.split_once(['=', ':']).map_or(option, |(key, _)| key)
}

/// Appends missing items and keeps the existing order, because reordering a list in the spec would replace the service's tasks.
fn append_missing_items(list: &mut Vec<String>, new_items: impl Iterator<Item = String>) {
    for item in new_items {
        if !list.contains(&item) {
            list.push(item);
        }
    }
}

/// Inserts items at the position of those they replace, because reordering would replace the tasks.
pub(super) fn upsert_in_place<T>(list: &mut Vec<T>, new_items: Vec<T>, has_same_key: impl Fn(&T, &T) -> bool) {
    for new_item in new_items {
        let index = list.iter().position(|old_item| has_same_key(old_item, &new_item)).unwrap_or(list.len());
        list.retain(|old_item| !has_same_key(old_item, &new_item));
        list.insert(index, new_item);
    }
}

/// The name of `NAME=VALUE`.
fn env_var_name(variable: &str) -> &str {
    variable.split_once('=').map_or(variable, |(name, _)| name)
}

/// Keeps the last value of each variable, at the position of its first occurrence.
pub fn dedup_env(variables: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut unique_variables: Vec<String> = Vec::new();
    let mut index_by_name = BTreeMap::new();
    for variable in variables {
        let index = *index_by_name.entry(env_var_name(&variable).to_owned()).or_insert(unique_variables.len());
        match unique_variables.get_mut(index) {
            Some(earlier_variable) => *earlier_variable = variable,
            None => unique_variables.push(variable),
        }
    }
    unique_variables
}

fn describe_port(port: &PortConfig) -> String {
    let target = format!("{}/{}", port.target_port, port.protocol().word());
    match port.published_port {
        0 => format!("target port {target}"),
        published => format!("port {published}:{target}"),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_cluster_api::{EndpointSpec, GlobalService, Mount, NetworkAttachmentSpec, ReplicatedService};

    use super::*;

    fn port(published_port: u32) -> PortConfig {
        PortConfig { target_port: 80, published_port, ..PortConfig::default() }
    }

    fn published(published_port: u32) -> docker::PortConfig {
        docker::PortConfig {
            target_port: Some(80),
            published_port: Some(published_port),
            ..docker::PortConfig::default()
        }
    }

    fn split_args(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn mount(target: &str) -> Mount {
        let mut mount = Mount { target: target.to_owned(), ..Mount::default() };
        mount.set_type(skep_cluster_api::MountType::Tmpfs);
        mount
    }

    #[test]
    fn service_edit_applies_removals_before_additions() {
        let container = ContainerSpec {
            env: vec!["A=1".to_owned(), "B=2".to_owned()],
            hosts: vec!["10.0.0.1 db".to_owned(), "10.0.0.2 db".to_owned()],
            cap_drop: vec!["mknod".to_owned()],
            mounts: vec![mount("/a")],
            ..ContainerSpec::default()
        };
        let mut spec = ServiceSpec {
            endpoint: Some(EndpointSpec { ports: vec![port(8080)], ..EndpointSpec::default() }),
            task: Some(TaskSpec { container: Some(container), ..TaskSpec::default() }),
            ..ServiceSpec::default()
        };
        let host = |address: &str| Host { name: "db".to_owned(), address: address.to_owned() };
        let tmpfs = crate::docker::mount::Mount {
            kind: "tmpfs".to_owned(),
            target: "/a/".to_owned(),
            ..crate::docker::mount::Mount::default()
        };
        let edit = Edit {
            ports: Change { removed: vec![published(0)], added: vec![published(9090)] },
            env: Change { removed: vec!["B".to_owned()], added: vec!["A=3".to_owned(), "C=4".to_owned()] },
            hosts: Change { removed: vec![host("10.0.0.1")], added: vec![host("10.0.0.3")] },
            cap_add: vec!["CAP_MKNOD".to_owned()],
            mounts: Change { removed: Vec::new(), added: vec![tmpfs] },
            ..Edit::default()
        };
        let missing = edit.apply_edit(&mut ServiceSpec::default()).unwrap();
        assert_eq!(missing, ["target port 80/tcp", "variable called B", "host db 10.0.0.1"]);
        assert!(edit.apply_edit(&mut spec).unwrap().is_empty());
        let container = spec.task.unwrap().container.unwrap();
        assert_eq!(spec.endpoint.unwrap().ports, [port(9090)]);
        assert_eq!(container.env, ["A=3", "C=4"]);
        assert_eq!(container.hosts, ["10.0.0.2 db", "10.0.0.3 db"]);
        assert_eq!((container.cap_add.len(), container.cap_drop.len()), (0, 0));
        assert_eq!(container.mounts, [mount("/a/")], "the same place");
    }

    #[test]
    fn service_edit_additions_are_idempotent_and_keep_existing_ports() {
        let edit = Edit {
            hosts: Change { removed: Vec::new(), added: vec![Host { name: "db".into(), address: "10.0.0.1".into() }] },
            cap_add: vec!["NET_ADMIN".to_owned()],
            ports: Change { removed: Vec::new(), added: vec![published(0)] },
            ..Edit::default()
        };
        let endpoint = Some(EndpointSpec { ports: vec![port(8080)], ..EndpointSpec::default() });
        let mut once = ServiceSpec { endpoint, ..ServiceSpec::default() };
        edit.apply_edit(&mut once).unwrap();
        let mut twice = once.clone();
        edit.apply_edit(&mut twice).unwrap();
        assert_eq!(once, twice);
        assert_eq!(once.endpoint.unwrap().ports, [port(8080), port(0)]);
    }

    #[test]
    fn service_edit_reuses_secret_target_only_if_old_secret_is_removed() {
        let secret_ref = |name: &str, target: &str| docker::FileReference {
            file: Some(docker::FileTarget { name: Some(target.to_owned()), ..docker::FileTarget::default() }),
            secret_name: Some(name.to_owned()),
            ..docker::FileReference::default()
        };
        let change = |removed: &[&str], added| Edit {
            secrets: Change { removed: removed.iter().map(|name| (*name).to_owned()).collect(), added },
            ..Edit::default()
        };
        let mut spec = ServiceSpec::default();
        change(&[], vec![secret_ref("old", "db")]).apply_edit(&mut spec).unwrap();
        assert!(change(&[], vec![secret_ref("new", "db")]).apply_edit(&mut spec.clone()).is_err());
        change(&["old"], vec![secret_ref("new", "db"), secret_ref("new", "db")]).apply_edit(&mut spec).unwrap();
        let secrets = spec.task.unwrap().container.unwrap().secrets;
        let names: Vec<_> = secrets.iter().map(|secret| (secret.name.as_str(), secret.mode)).collect();
        assert_eq!(names, [("new", 0o444)]);
    }

    #[test]
    fn service_edit_does_not_normalize_untouched_security_options() {
        let written = ["seccomp=unconfined", "no-new-privileges=true"].map(str::to_owned);
        let container = ContainerSpec { security_opt: written.to_vec(), ..ContainerSpec::default() };
        let task = Some(TaskSpec { container: Some(container), ..TaskSpec::default() });
        let mut spec = ServiceSpec { task, ..ServiceSpec::default() };
        Edit::default().apply_edit(&mut spec).unwrap();
        assert_eq!(spec.task.unwrap().container.unwrap().security_opt, written);
    }

    #[test]
    fn empty_service_edit_changes_nothing() {
        let annotated = ServiceSpec { annotations: Some(Default::default()), ..ServiceSpec::default() };
        let mut spec = annotated.clone();
        Edit::default().apply_edit(&mut spec).unwrap();
        assert_eq!(spec.annotations, annotated.annotations);
        assert!(spec.task.unwrap().container.unwrap() == ContainerSpec::default());
    }

    #[test]
    fn service_edit_removing_and_adding_network_replaces_attachment() {
        let network = |alias: &str| NetworkAttachmentSpec {
            target: "app".to_owned(),
            aliases: vec![alias.to_owned()],
            ..NetworkAttachmentSpec::default()
        };
        let requested = |alias: &str| docker::NetworkAttachmentConfig {
            target: Some("app".to_owned()),
            aliases: Some(vec![alias.to_owned()]),
            ..docker::NetworkAttachmentConfig::default()
        };
        let task = TaskSpec { networks: vec![network("old")], ..TaskSpec::default() };
        let mut spec = ServiceSpec { task: Some(task), ..ServiceSpec::default() };
        let networks = Change { removed: vec!["app".to_owned()], added: vec![requested("new"), requested("newer")] };
        Edit { networks, ..Edit::default() }.apply_edit(&mut spec).unwrap();
        assert_eq!(spec.task.unwrap().networks, [network("newer")]);
    }

    #[test]
    fn service_edit_sets_replicas_but_rejects_them_for_global_mode() {
        let edit = Edit { replicas: Some(3), force: true, ..Edit::default() };
        let replicated = service_spec::Mode::Replicated(ReplicatedService { replicas: 1 });
        let mut spec = ServiceSpec { mode: Some(replicated), ..ServiceSpec::default() };
        edit.apply_edit(&mut spec).unwrap();
        assert_eq!(spec.mode, Some(service_spec::Mode::Replicated(ReplicatedService { replicas: 3 })));
        assert_eq!(spec.task.unwrap().force_update, 1);
        let mut global =
            ServiceSpec { mode: Some(service_spec::Mode::Global(GlobalService {})), ..ServiceSpec::default() };
        assert_eq!(edit.apply_edit(&mut global).unwrap_err().kind(), crate::ErrorKind::BadArgument);
    }

    #[test]
    fn duplicate_env_variable_keeps_last_value() {
        assert_eq!(dedup_env(["A=1", "B=2", "A=3"].map(str::to_owned)), ["A=3", "B=2"]);
    }

    #[test]
    fn service_cap_add_cancels_an_earlier_cap_drop_and_vice_versa() {
        let mut container = ContainerSpec::default();
        for (add, drop, expected) in [
            ("", "all", "/ALL"),
            ("all", "", "/"),
            ("kill", "kill chown", "CAP_KILL/CAP_CHOWN"),
            ("reset bpf", "", "CAP_BPF/CAP_CHOWN"),
            ("all", "reset", "CAP_BPF ALL/"),
            ("", "bpf", "ALL/CAP_BPF"),
        ] {
            Edit { cap_add: split_args(add), cap_drop: split_args(drop), ..Edit::default() }
                .apply_capabilities(&mut container);
            assert_eq!(format!("{}/{}", container.cap_add.join(" "), container.cap_drop.join(" ")), expected);
        }
    }

    #[test]
    fn re_added_service_secret_or_port_keeps_its_position() {
        let add = |name: &str, number: u32| {
            let secret = docker::FileReference { secret_name: Some(name.to_owned()), ..Default::default() };
            Edit {
                secrets: Change { removed: Vec::new(), added: vec![secret] },
                ports: Change { removed: Vec::new(), added: vec![published(number)] },
                ..Edit::default()
            }
        };
        let mut spec = ServiceSpec::default();
        add("first", 1).apply_edit(&mut spec).unwrap();
        add("second", 2).apply_edit(&mut spec).unwrap();
        let before = spec.clone();
        add("first", 1).apply_edit(&mut spec).unwrap();
        assert_eq!(spec, before);
    }

    #[test]
    fn service_edit_removes_only_matching_security_option_and_port() {
        let edit = Edit {
            security_opt: Change { removed: split_args("no-new-privileges:true"), added: split_args("label=type:new") },
            ports: Change { removed: vec![published(30001)], added: Vec::new() },
            ..Edit::default()
        };
        let mut container = ContainerSpec {
            security_opt: split_args("label=level:s0 label=type:old no-new-privileges"),
            ..ContainerSpec::default()
        };
        edit.apply_to_container(&mut container, &mut Editor::default()).unwrap();
        assert_eq!(container.security_opt, ["label=level:s0", "label=type:new"]);
        let mut requested = vec![port(0), port(0)];
        edit.resolve_removed_ports(&mut requested, &[port(30000), port(30001)]).unwrap();
        Editor::default().edit_ports(&mut requested, &edit.ports).unwrap();
        assert_eq!(requested, [port(0)]);
    }

    #[test]
    fn service_update_identifies_backups_by_volume_and_target() {
        let backup = |volume: &str, target: &str| docker::VolumeBackup {
            volume: volume.to_owned(),
            target: target.to_owned(),
            ..Default::default()
        };
        let edit = |removed: &str, added| Edit {
            volume_backups: Change { removed: split_args(removed), added },
            ..Edit::default()
        };
        let mut spec = ServiceSpec::default();
        let all = vec![backup("a", "x"), backup("a", "y"), backup("b", "x"), backup("b", "y"), backup("b", "y")];
        edit("", all).apply_edit(&mut spec).unwrap();
        assert_eq!(edit("a b:x c", Vec::new()).apply_edit(&mut spec).unwrap(), ["backup of c"]);
        assert_eq!(spec.backups, [service_from_docker::to_proto_backup(&backup("b", "y")).unwrap()]);
    }
}

//! `POST /services/ID/update`: replaces a service's whole specification with one that the client has read and modified.
//!
//! Docker's clients drop the fields that they do not know when they write back; those are preserved. A part that comes
//! back unchanged keeps its stored form, because `inspect` fills in defaults and storing them would replace the tasks
//! needlessly.

use skep_cluster_api::{Service, ServiceSpec, TaskSpec, UpdateServiceRequest};
use skep_image::PullOptions;

use super::image::Pinning;
use super::{Changed, check, copy_registry_auth, require_previous_spec, stack_keys, versioned_update_request};
use crate::client::Swarm;
use crate::convert::{service_from_docker, service_to_docker};
use crate::docker::service as docker;
use crate::error::Result;

impl Swarm {
    /// Replaces a service's specification, if the service is still at `version`.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if there is no such service, [`crate::ErrorKind::BadArgument`] for an invalid specification,
    /// [`crate::ErrorKind::NotSupported`] for an unsupported setting, or [`crate::ErrorKind::OutOfSequence`] if `version` is outdated.
    pub async fn update_service(
        &self,
        name: &str,
        version: u64,
        requested_spec: &docker::ServiceSpec,
        pull_options: &PullOptions,
        pinning: Pinning,
    ) -> Result<Changed> {
        let service = self.find_service(name).await?;
        let (spec, mut warnings) = self.prepare_replacement(&service, requested_spec, pull_options, pinning).await?;
        warnings.extend(self.volume_warnings_for_change(Some(&service), &spec).await?);
        warnings.extend(self.changed_label_warnings(service.spec.as_ref(), &spec).await?);
        let request = UpdateServiceRequest { version, spec: Some(spec), ..versioned_update_request(&service) };
        Ok(Changed::new(self.client().update_service(request).await?, warnings))
    }

    /// The validated spec that replaces a service's, with its image pinned, and all warnings but those about volumes.
    pub(crate) async fn prepare_replacement(
        &self,
        service: &Service,
        requested_spec: &docker::ServiceSpec,
        pull_options: &PullOptions,
        pinning: Pinning,
    ) -> Result<(ServiceSpec, Vec<String>)> {
        let current_spec = service.spec.clone().unwrap_or_default();
        let name = current_spec.annotations.as_ref().map_or("", |annotations| annotations.name.as_str());
        let mut effective_spec = requested_spec.clone();
        let mut warnings = super::drop_ignored_settings(&mut effective_spec);
        let mut spec = merge_replacement_spec(&current_spec, &effective_spec)?;
        spec.request_form = crate::convert::request_form::encode_request_form(requested_spec, &spec);
        check::validate_service_spec(&spec)?;
        copy_registry_auth(
            &mut spec,
            if pinning.with_previous_auth { require_previous_spec(service, name)? } else { &current_spec },
        );
        let task = spec.task.get_or_insert_default();
        let image_of = |task: Option<&TaskSpec>| Some(task?.container.as_ref()?.image.clone());
        let is_strict = pinning.is_strict && image_of(Some(task)) != image_of(current_spec.task.as_ref());
        let image_warning = self.pin_service_image(task, pull_options, Pinning { is_strict, ..pinning }).await?;
        let digest_warning = image_warning.map(|digest_warning| {
            super::image::keep_previous_image_digest(task, current_spec.task.as_ref(), digest_warning)
        });
        let update_order_warning =
            check::start_first_warning(&spec).filter(|_| check::start_first_warning(&current_spec).is_none());
        let balancing_warning = self.load_balancing_warning(&current_spec, &spec).await?;
        let unserved_route_warning = self.route_warning(&current_spec, &spec).await?;
        warnings.extend(
            update_order_warning
                .into_iter()
                .chain(check::cpu_limit_warning(&spec))
                .chain(balancing_warning)
                .chain(unserved_route_warning)
                .chain(self.firewall_warnings(&current_spec, &spec).await?)
                .chain(digest_warning),
        );
        Ok((spec, warnings))
    }

    /// Rolls a service back to its previous specification, if it is still at `version`.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if there is no such service, [`crate::ErrorKind::BadArgument`] if it was never changed, or
    /// [`crate::ErrorKind::OutOfSequence`] if `version` is outdated.
    pub async fn roll_back_service(&self, name: &str, version: u64) -> Result<Changed> {
        let service = self.find_service(name).await?;
        let warnings = self.volume_warnings_for_change(Some(&service), require_previous_spec(&service, name)?).await?;
        let request = UpdateServiceRequest { version, rollback: true, ..versioned_update_request(&service) };
        Ok(Changed::new(self.client().update_service(request).await?, warnings))
    }
}

/// Returns the service specification that results when a client submits a spec that it has read from `inspect`.
pub(super) fn merge_replacement_spec(
    stored_spec: &ServiceSpec,
    requested_spec: &docker::ServiceSpec,
) -> Result<ServiceSpec> {
    let mut requested_spec = requested_spec.clone();
    let stored_spec = &stack_keys::reset_removed_keys(stored_spec, &mut requested_spec);
    let current_spec = service_to_docker::to_docker_spec(Some(stored_spec));
    keep_extension_fields(&mut requested_spec, &current_spec);
    let mut spec = service_from_docker::to_proto_spec(&requested_spec)?;
    keep_unchanged_parts(&mut spec, stored_spec, &current_spec);
    Ok(spec)
}

/// Copies the fields that the request omits from the current specification.
macro_rules! keep {
    ($request:expr, $current:expr, $($field:ident)+) => {$(
        if $request.$field.is_none() {
            $request.$field.clone_from(&$current.$field);
        }
    )+};
}

/// Preserves skep's own fields, which Docker does not have.
fn keep_extension_fields(requested: &mut docker::ServiceSpec, current: &docker::ServiceSpec) {
    keep!(requested, current, schedule autoscale rebalance rebalance_parallelism after volume_affinity);
    keep!(requested, current, volume_on_drain volume_backups routes);
    keep_task_extension_fields(&mut requested.task_template, &current.task_template);
    let configs = [
        (&mut requested.update_config, &current.update_config),
        (&mut requested.rollback_config, &current.rollback_config),
    ];
    for (requested, current) in configs {
        let Some(current) = current else { continue };
        if current.progress_deadline.is_some() || current.canary.is_some() || current.max_unavailable.is_some() {
            let requested = requested.get_or_insert_default();
            keep!(requested, current, progress_deadline canary max_unavailable);
        }
    }
    if let Some(current) = current.endpoint_spec.as_ref().filter(|it| it.balance.is_some() || it.idle_timeout.is_some())
    {
        let requested = requested.endpoint_spec.get_or_insert_default();
        keep!(requested, current, balance idle_timeout);
    }
    if let (Some(requested), Some(current)) = (&mut requested.endpoint_spec, &current.endpoint_spec) {
        // Clients omit default values, so compare the converted ports.
        let port_key = |port: &docker::PortConfig| {
            service_from_docker::to_proto_port(port)
                .ok()
                .map(|it| (it.protocol, it.target_port, it.publish_mode, it.published_port))
        };
        for port in requested.ports.iter_mut().flatten() {
            if let Some(current) = current.ports.iter().flatten().find(|current| port_key(current) == port_key(port)) {
                keep!(port, current, host_ip source);
            }
        }
    }
}

fn keep_task_extension_fields(requested: &mut docker::TaskSpec, current: &docker::TaskSpec) {
    keep!(requested, current, single stop_drain);
    for network in requested.networks.iter_mut().flatten() {
        if let Some(current) = current.networks.iter().flatten().find(|current| current.target == network.target) {
            keep!(network, current, virtual_address);
        }
    }
    if let (Some(requested), Some(current)) = (&mut requested.container_spec, &current.container_spec) {
        keep!(requested, current, privileged devices pid_mode ipc_mode userns_mode shm_size security_opt post_start pre_stop);
        if let (Some(requested), Some(current)) = (&mut requested.privileges, &current.privileges) {
            // Clients before Docker 25 know only the SELinux settings.
            keep!(requested, current, seccomp apparmor no_new_privileges);
        }
        keep_secret_and_config_versions(&mut requested.secrets, &current.secrets);
        keep_secret_and_config_versions(&mut requested.configs, &current.configs);
    }
    // Keep the current swap settings if the request omits `memory_swappiness`, because the client may not support them. A client that sends
    // `memory_swappiness` also supports `swap_bytes`.
    if let (Some(requested), Some(current)) = (&mut requested.resources, &current.resources)
        && requested.memory_swappiness.is_none()
    {
        keep!(requested, current, swap_bytes memory_swappiness);
    }
    if let (Some(requested), Some(current)) = (&mut requested.restart_policy, &current.restart_policy) {
        keep!(requested, current, max_delay);
    }
    let preferences = requested.placement.as_mut().and_then(|placement| placement.preferences.as_mut());
    if let (Some(requested), Some(current)) = (preferences, &current.placement) {
        // Docker clients do not know skep's affinity placement preferences and send them back as empty preferences. Replace the empty ones
        // with the service's current affinities.
        let empty_preference = docker::Preference::default();
        if requested.contains(&empty_preference) {
            requested.retain(|preference| *preference != empty_preference);
            let affinities = current.preferences.iter().flatten().filter(|preference| preference.affinity.is_some());
            requested.extend(affinities.cloned());
        }
    }
}

/// Preserves `content_version`, `on_change` and `kind` of secret and config references.
fn keep_secret_and_config_versions(
    requested_files: &mut Option<Vec<docker::FileReference>>,
    current_files: &Option<Vec<docker::FileReference>>,
) {
    for file in requested_files.iter_mut().flatten() {
        let is_same_reference = |current_file: &&docker::FileReference| {
            (&current_file.secret_id, &current_file.config_id, &current_file.file)
                == (&file.secret_id, &file.config_id, &file.file)
        };
        if let Some(current_file) = current_files.iter().flatten().find(is_same_reference) {
            keep!(file, current_file, content_version on_change);
        }
        // A secret that is exposed as an environment variable stays one when a secret of another name replaces it.
        let target_name =
            |reference: &docker::FileReference| reference.file.as_ref().and_then(|target| target.name.clone());
        if let Some(current_file) = current_files
            .iter()
            .flatten()
            .find(|current_file| current_file.kind.is_some() && target_name(current_file) == target_name(file))
        {
            keep!(file, current_file, kind);
        }
    }
}

/// For each part of the spec that is unchanged in Docker's format, keeps the representation that the swarm has stored.
fn keep_unchanged_parts(spec: &mut ServiceSpec, stored_spec: &ServiceSpec, current_docker_spec: &docker::ServiceSpec) {
    let new_docker_spec = service_to_docker::to_docker_spec(Some(spec));
    if new_docker_spec.update_config == current_docker_spec.update_config {
        spec.update = stored_spec.update;
    }
    if new_docker_spec.rollback_config == current_docker_spec.rollback_config {
        spec.rollback = stored_spec.rollback;
    }
    let (task, stored_task) = (spec.task.get_or_insert_default(), stored_spec.task.clone().unwrap_or_default());
    if new_docker_spec.task_template.container_spec == current_docker_spec.task_template.container_spec {
        task.container = stored_task.container;
    }
    if new_docker_spec.task_template.restart_policy == current_docker_spec.task_template.restart_policy {
        task.restart = stored_task.restart;
    } else if let Some(limit) = stored_task.restart.and_then(|policy| policy.delay_max_ns) {
        task.restart.get_or_insert_default().delay_max_ns.get_or_insert(limit);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Value, json};
    use skep_cluster_model::RESTART_DELAY_MAX_DEFAULT_NS;

    use super::*;

    /// Fields unknown to Docker clients.
    const UNKNOWN: &str = "Schedule Autoscale Rebalance After VolumeAffinity Single StopDrain Privileged PidMode \
                           UsernsMode ShmSize ContentVersion OnChange SwapBytes MemorySwappiness Canary HostIP Balance \
                           Affinity PostStart PreStop VirtualAddress VolumeOnDrain VolumeBackups Type Routes";

    fn present() -> ServiceSpec {
        let request = json!({
            "Name": "web", "Labels": {"a": "b"}, "Rebalance": true, "After": [{"Service": "db"}],
            "VolumeAffinity": false, "VolumeOnDrain": "move", "Routes": ["web.localhost:80"],
            "VolumeBackups": [{"Volume": "data", "Target": "offsite", "Keep": {"Daily": 7}}],
            "Autoscale": {"MinReplicas": 2, "MaxReplicas": 5, "CpuPercent": 50},
            "Mode": {"Replicated": {"Replicas": 2}}, "UpdateConfig": {"Parallelism": 2, "Canary": 1},
            "TaskTemplate": {
                "Single": true, "StopDrain": 0, "Networks": [{"Target": "n1", "VirtualAddress": "10.0.1.9"}],
                "ContainerSpec": {
                    "Image": "nginx", "Privileged": true, "PidMode": "host", "ShmSize": 33_554_432,
                    "UsernsMode": "host",
                    "PostStart": [{"Cmd": ["a"], "User": "b"}], "PreStop": [{"Cmd": ["c"]}],
                    "Secrets": [{
                        "SecretID": "s1", "SecretName": "db", "OnChange": "signal=HUP",
                        "File": {"Name": "db", "UID": "0", "GID": "0", "Mode": 292},
                    }, {
                        "SecretID": "s2", "SecretName": "key", "Type": "env", "File": {"Name": "KEY"},
                    }],
                },
                "Resources": {"Limits": {"MemoryBytes": 67_108_864}, "SwapBytes": 0, "MemorySwappiness": 10},
                "RestartPolicy": {"Condition": "any", "MaxAttempts": 3},
                "Placement": {"Preferences": [{"Affinity": {"Service": "db", "Weight": 1}}]},
            },
            "EndpointSpec": {
                "Balance": "source", "Ports": [{"TargetPort": 80, "PublishedPort": 8080, "HostIP": "10.0.0.1"}],
            },
        });
        let mut spec = service_from_docker::to_proto_spec(&serde_json::from_value(request).unwrap()).unwrap();
        let task = spec.task.as_mut().unwrap();
        task.restart.as_mut().unwrap().delay_max_ns = Some(RESTART_DELAY_MAX_DEFAULT_NS);
        task.container.as_mut().unwrap().registry_login = "login".to_owned();
        spec
    }

    fn forget(value: &mut Value) {
        match value {
            Value::Object(fields) => {
                fields.retain(|name, _| UNKNOWN.split(' ').all(|unknown| unknown != name));
                fields.values_mut().for_each(forget);
            }
            Value::Array(items) => items.iter_mut().for_each(forget),
            _ => {}
        }
    }

    /// The spec after a Docker client has read it, applied `change` and written it back.
    fn written_back(change: impl FnOnce(&mut Value)) -> ServiceSpec {
        let mut body = serde_json::to_value(service_to_docker::to_docker_spec(Some(&present()))).unwrap();
        forget(&mut body);
        change(&mut body);
        merge_replacement_spec(&present(), &serde_json::from_value(body).unwrap()).unwrap()
    }

    #[test]
    fn service_spec_written_back_unmodified_changes_nothing() {
        let (unchanged, present) = (written_back(|_| {}), present());
        assert_eq!(
            service_to_docker::to_docker_spec(Some(&unchanged)),
            service_to_docker::to_docker_spec(Some(&present))
        );
        let (task, before) = (unchanged.task.unwrap(), present.task.unwrap());
        assert_eq!(
            (task.container, task.restart, unchanged.update),
            (before.container, before.restart, present.update)
        );
    }

    #[test]
    fn service_update_by_docker_client_preserves_extension_fields() {
        let changed = written_back(|body| {
            body["TaskTemplate"]["ContainerSpec"]["Image"] = json!("nginx:2");
            body["TaskTemplate"]["RestartPolicy"]["MaxAttempts"] = json!(4);
            body["Labels"] = json!({});
        });
        assert!(changed.annotations.unwrap().labels.is_empty());
        let task = changed.task.unwrap();
        let restart = task.restart.unwrap();
        assert_eq!((restart.max_attempts, restart.delay_max_ns), (4, Some(RESTART_DELAY_MAX_DEFAULT_NS)));
        let container = task.container.unwrap();
        assert_eq!((container.image.as_str(), container.privileged), ("nginx:2", true));
        assert_eq!(container.secrets[0].on_change, "signal=HUP");
        assert_eq!((container.post_start[0].user.as_str(), container.pre_stop.len()), ("b", 1));
    }

    #[test]
    fn service_update_clears_omitted_docker_fields() {
        let changed = written_back(|body| {
            body["TaskTemplate"]["ContainerSpec"] = json!({"Image": "nginx"});
            body["EndpointSpec"] = json!({});
        });
        assert!(changed.endpoint.unwrap().ports.is_empty());
        assert!(changed.task.unwrap().container.unwrap().secrets.is_empty());
    }

    #[test]
    fn service_update_keeps_port_host_ip_when_client_omits_defaults() {
        let terse =
            written_back(|body| body["EndpointSpec"] = json!({"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}));
        assert_eq!(terse.endpoint, present().endpoint);
        let bare = written_back(|body| body["EndpointSpec"] = Value::Null);
        assert_eq!(bare.endpoint.unwrap().balance, present().endpoint.unwrap().balance);
    }
}

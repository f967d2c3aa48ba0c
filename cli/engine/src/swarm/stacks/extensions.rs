//! Applies the `x-skep` keys of a Compose service to its swarm specification. No I/O.

use skep_cluster_model::{self as model, check_blob_references};
use skep_common::suggest::closest_match;
use skep_compose::Project;
use skep_compose::extensions::{FileExtensions, KEY, ServiceExtensions};
use skep_compose::model::Service;

use crate::convert::service_from_docker::to_proto_spec;
use crate::docker::service::{Affinity, Autoscale, Dependency, Preference, Schedule, ServiceSpec};
use crate::error::Result;
use crate::host::compose::shared::invalid_project_error;
use crate::swarm::services::stack_keys;

/// Applies the service's `x-skep` settings to `spec`, and lists their keys in the label of [`stack_keys`].
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`], with the line of a key that does not fit the service.
pub(super) fn apply_extensions(
    project: &Project,
    service_key: &str,
    service: &Service,
    spec: &mut ServiceSpec,
) -> Result<()> {
    let invalid_key_error = |path: &[&str], reason: &str| {
        invalid_project_error(project.key_error(&[&["services", service_key], path].concat(), reason))
    };
    let extensions = &service.extensions;
    if let Some((field, reason)) = find_conflict(service, spec) {
        return Err(invalid_key_error(&[KEY, field], reason));
    }
    if let Some(cron) = &extensions.cron
        && let Some(reason) = model::Schedule::find_error(&cron.schedule, cron.time_zone.as_deref().unwrap_or_default())
    {
        return Err(invalid_key_error(&[KEY, "cron"], &reason));
    }
    apply_settings(extensions, spec);
    for (field, weight_sign, affinities) in
        [("affinity", 1, &extensions.affinity), ("anti_affinity", -1, &extensions.anti_affinity)]
    {
        for (index, affinity) in affinities.iter().enumerate() {
            let service = match affinity.external {
                true => affinity.service.clone(),
                false => stack_service_name(project, &affinity.service)
                    .map_err(|reason| invalid_key_error(&[KEY, field, &index.to_string()], &reason))?,
            };
            let affinity = Some(Affinity { service, weight: weight_sign * i64::from(affinity.weight.unwrap_or(1)) });
            let placement = spec.task_template.placement.get_or_insert_default();
            placement.preferences.get_or_insert_default().push(Preference { affinity, spread: None });
        }
    }
    let mut keys = extensions.keys();
    keys.extend(apply_entry_settings(service, spec).into_iter().map(str::to_owned));
    keys.extend(spec.volume_backups.is_some().then(|| "volume_backup".to_owned()));
    if !keys.is_empty() {
        spec.labels.get_or_insert_default().insert(stack_keys::LABEL.to_owned(), keys.join(","));
    }
    if service.secrets.iter().any(|secret| secret.extensions.is_env()) {
        let mut container = to_proto_spec(spec)?.task.unwrap_or_default().container.unwrap_or_default();
        container.configs.clear();
        check_blob_references(&container).map_err(|error| invalid_key_error(&["secrets"], &error.to_string()))?;
    }
    Ok(())
}

/// Finds an `x-skep` key that contradicts the rest of the service, and the reason. The managers would reject it too, but could not report
/// its line number.
fn find_conflict(service: &Service, spec: &ServiceSpec) -> Option<(&'static str, &'static str)> {
    const REPLICATED: &str = "requires `deploy.mode: replicated`";
    const NO_JOB: &str = "a job has no rolling updates: remove this key";
    const VOLUME: &str = "requires a writable named volume in the service's `volumes`";
    let extensions = &service.extensions;
    let (is_replicated, is_job) = (spec.mode.replicated.is_some(), spec.mode.is_job());
    let has_volume = service.volumes.iter().any(|it| it.r#type == "volume" && it.source.is_some() && !it.read_only);
    let moves_on_drain = extensions.volume_on_drain.as_deref() == Some("move");
    let autoscale = extensions.autoscale.as_ref();
    let conflicts = [
        (
            "cron",
            extensions.cron.is_some() && spec.mode.replicated_job.is_none(),
            "a cron job is a replicated job: remove `deploy.mode`",
        ),
        ("single", extensions.single == Some(true) && !is_replicated, REPLICATED),
        ("volume_on_drain", moves_on_drain && !is_replicated, REPLICATED),
        ("volume_on_drain", moves_on_drain && !has_volume, VOLUME),
        ("autoscale", autoscale.is_some() && !is_replicated, REPLICATED),
        ("autoscale", autoscale.is_some_and(|it| it.min > Some(it.max)), "`min` must not exceed `max`"),
        ("autoscale", autoscale.is_some_and(|it| it.cpu.or(it.memory).is_none()), "set `cpu` or `memory`"),
        ("max_unavailable", extensions.max_unavailable.is_some() && is_job, NO_JOB),
        ("update_canary", extensions.update_canary.is_some() && is_job, NO_JOB),
        ("update_progress_deadline", extensions.update_progress_deadline.is_some() && is_job, NO_JOB),
        ("rollback_progress_deadline", extensions.rollback_progress_deadline.is_some() && is_job, NO_JOB),
    ];
    conflicts.into_iter().find_map(|(field, applies, reason)| applies.then_some((field, reason)))
}

fn apply_settings(extensions: &ServiceExtensions, spec: &mut ServiceSpec) {
    spec.volume_affinity = extensions.volume_affinity;
    spec.volume_on_drain.clone_from(&extensions.volume_on_drain);
    spec.rebalance = extensions.rebalance;
    spec.rebalance_parallelism = extensions.rebalance_parallelism;
    spec.schedule = extensions.cron.clone().map(|cron| Schedule {
        cron: Some(cron.schedule),
        time_zone: cron.time_zone,
        overlap: cron.overlap,
        history: cron.history,
    });
    spec.autoscale = extensions.autoscale.as_ref().map(|extension| Autoscale {
        min_replicas: extension.min,
        max_replicas: Some(extension.max),
        cpu_percent: extension.cpu,
        memory_percent: extension.memory,
    });
    let dependencies = extensions
        .after
        .iter()
        .map(|extension| Dependency { service: extension.service.clone(), condition: extension.condition.clone() });
    spec.after.get_or_insert_default().extend(dependencies);
    let endpoint = spec.endpoint_spec.get_or_insert_default();
    endpoint.balance.clone_from(&extensions.endpoint_balance);
    endpoint.idle_timeout = extensions.endpoint_idle_timeout.map(|time| time.0);
    spec.task_template.single = extensions.single;
    spec.task_template.stop_drain = extensions.stop_drain.map(|time| time.0);
    if let Some(time) = extensions.restart_max_delay {
        spec.task_template.restart_policy.get_or_insert_default().max_delay = Some(time.0);
    }
    if let Some(tasks) = extensions.max_unavailable {
        spec.update_config.get_or_insert_default().max_unavailable = Some(tasks);
    }
    if let Some(tasks) = extensions.update_canary {
        spec.update_config.get_or_insert_default().canary = Some(tasks);
    }
    if let Some(time) = extensions.update_progress_deadline {
        spec.update_config.get_or_insert_default().progress_deadline = Some(time.0);
    }
    if let Some(time) = extensions.rollback_progress_deadline {
        spec.rollback_config.get_or_insert_default().progress_deadline = Some(time.0);
    }
}

/// Applies the `x-skep` settings of the entries of `ports`, `secrets` and `configs`. If one entry has `x-skep`, the Compose file determines
/// these settings for all entries of that list. Returns the names of those lists.
fn apply_entry_settings(service: &Service, spec: &mut ServiceSpec) -> Vec<&'static str> {
    let mut list_names = Vec::new();
    let ports = spec.endpoint_spec.get_or_insert_default().ports.get_or_insert_default();
    if ports.iter().any(|port| port.source.is_some()) {
        list_names.push("ports");
        for port in ports {
            port.source.get_or_insert_default();
        }
    }
    let container = spec.task_template.container_spec.get_or_insert_default();
    for (list_name, entries, references) in
        [("secrets", &service.secrets, &mut container.secrets), ("configs", &service.configs, &mut container.configs)]
    {
        if entries.iter().all(|entry| entry.extensions == FileExtensions::default()) {
            continue;
        }
        list_names.push(list_name);
        for (entry, reference) in entries.iter().zip(references.iter_mut().flatten()) {
            let FileExtensions { r#type, on_change } = entry.extensions.clone();
            reference.kind = Some(r#type.unwrap_or_default());
            reference.on_change = Some(on_change.filter(|action| action != "restart").unwrap_or_default());
        }
    }
    list_names
}

fn stack_service_name(project: &Project, key: &str) -> Result<String, String> {
    if project.services.contains_key(key) || project.inactive.contains_key(key) {
        return Ok(format!("{}_{key}", project.name));
    }
    Err(match closest_match(key, project.services.keys().map(String::as_str)) {
        Some(similar_name) => format!("undefined service {key}: did you mean '{similar_name}'?"),
        None => format!("undefined service {key}: add `external: true` if it is not in this stack"),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::docker::service as docker;
    use crate::host::compose::fixture::project;
    use crate::swarm::services::compare::Comparison;
    use crate::swarm::stacks::desired::build_desired_stack;
    use crate::swarm::stacks::state::State;

    const FILE: &str = "services:
  db:
    image: i
    x-skep: {SERVICE}
    environment: {SET: a}
    volumes: ['data:/data']
    ports: [{target: 80, x-skep: {PORT}}]
    secrets: [{source: s, x-skep: {SECRET}}]
    configs: [{source: c, x-skep: {CONFIG}}]
secrets: {s: {external: true}}
configs: {c: {external: true}}
volumes: {data: {x-skep: {VOLUME}}}
";

    fn file(placeholder: &str, keys: &str) -> String {
        let placeholders = ["SERVICE", "PORT", "SECRET", "CONFIG", "VOLUME"];
        placeholders.iter().fold(FILE.replace(placeholder, keys), |text, other| text.replace(other, ""))
    }

    /// The service's spec after the file is deployed over `current`.
    fn deploy(text: &str, current: Option<&ServiceSpec>) -> ServiceSpec {
        apply(text, current, true)
    }

    fn roll_back(text: &str, current: Option<&ServiceSpec>) -> ServiceSpec {
        apply(text, current, false)
    }

    fn apply(text: &str, current: Option<&ServiceSpec>, is_complete: bool) -> ServiceSpec {
        let mut spec = ServiceSpec { is_complete, ..build_desired_stack(&project(text)).unwrap().services.remove(0) };
        let current = current.unwrap_or(&spec).clone();
        let mut state = State::default();
        state.services.insert("app_db".to_owned(), docker::Service { spec: current.clone(), ..Default::default() });
        state.resolve_names_to_ids(&mut spec);
        Comparison::new(&current, &spec).unwrap().after
    }

    #[test]
    fn every_x_skep_key_changes_the_spec_and_reverts_when_removed() {
        let service = [
            "affinity: db",
            "anti_affinity: [{service: other, external: true, weight: 5}]",
            "after: [{service: other, condition: healthy}]",
            "autoscale: {max: 3, cpu: 50}",
            "cron: {schedule: '0 3 * * *'}",
            "endpoint_balance: source",
            "endpoint_idle_timeout: 1h",
            "max_unavailable: 0",
            "rebalance: true",
            "rebalance_parallelism: 2",
            "restart_max_delay: 5m",
            "rollback_progress_deadline: 1m",
            "routes: ['db.localhost:80']",
            "single: true",
            "stop_drain: 0s",
            "update_canary: 1",
            "update_progress_deadline: 1m",
            "volume_affinity: true",
            "volume_affinity: false",
            "volume_on_drain: move",
        ];
        let entries = [
            ("PORT", "source: masquerade"),
            ("SECRET", "type: env"),
            ("SECRET", "on_change: none"),
            ("CONFIG", "on_change: signal=HUP"),
            ("VOLUME", "backup: {target: t, schedule: '@daily', keep: {daily: 7}}"),
        ];
        let plain = deploy(&file("SERVICE", ""), None);
        for (placeholder, keys) in service.map(|keys| ("SERVICE", keys)).into_iter().chain(entries) {
            let changed = deploy(&file(placeholder, keys), Some(&plain));
            assert_ne!(ServiceSpec { labels: plain.labels.clone(), ..changed.clone() }, plain, "{keys}");
            assert_eq!(deploy(&file(placeholder, keys), Some(&changed)), changed, "{keys}");
            assert_eq!(deploy(&file(placeholder, ""), Some(&changed)), plain, "{keys}");
            assert_eq!(roll_back(&file(placeholder, ""), Some(&changed)), plain, "{keys}");
            let set_by_hand = ServiceSpec { labels: plain.labels.clone(), ..changed };
            assert_eq!(deploy(&file(placeholder, ""), Some(&set_by_hand)), plain, "{keys}");
        }
    }

    #[test]
    fn stack_rollback_preserves_settings_never_set_by_stack_file() {
        let edited = ServiceSpec { volume_affinity: Some(true), ..roll_back(&file("SERVICE", ""), None) };
        let single = roll_back(&file("SERVICE", "single: true"), Some(&edited));
        assert_eq!(roll_back(&file("SERVICE", ""), Some(&single)), edited);
    }

    #[test]
    fn invalid_x_skep_settings_are_rejected_with_line_number() {
        for (text, line, expected) in [
            (file("SERVICE", "single: true, cron: {schedule: '@daily'}"), 4, "deploy.mode: replicated"),
            (file("SERVICE", "autoscale: {max: 2}"), 4, "set `cpu` or `memory`"),
            (file("SERVICE", "cron: {schedule: nightly}"), 4, "invalid schedule"),
            (file("VOLUME", "backup: {target: t, schedule: nightly}"), 12, "invalid schedule"),
            (file("SERVICE", "affinity: [bd]"), 4, "did you mean 'db'?"),
            (file("SECRET", "type: env, on_change: none"), 8, "remove on-change"),
            (file("SECRET", "type: env").replace("source: s", "source: s, target: SET"), 8, "also sets"),
        ] {
            let error = build_desired_stack(&project(&text)).unwrap_err().to_string();
            assert!(error.starts_with(&format!("/p/compose.yaml:{line}: ")) && error.contains(expected), "{error}");
        }
    }
}

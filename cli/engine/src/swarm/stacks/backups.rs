//! Converts `volumes.NAME.x-skep.backup` to backup policies, and chooses the service that each belongs to.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_model::Schedule;
use skep_compose::Project;
use skep_compose::extensions::{Backup, KEY};

use super::spec::{References, is_job};
use crate::docker::service::{BackupRetention, ServiceSpec, VolumeBackup};
use crate::error::Result;
use crate::host::compose::shared::invalid_project_error;

/// The services that mount a volume, each with whether it writes to it. Jobs cannot have backups, and are left out.
type Users<'a> = BTreeMap<&'a str, bool>;

/// The backup policies by service key.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`], with the line of a backup that has no service or repeats a target.
pub(super) fn backups_by_service(project: &Project) -> Result<BTreeMap<&str, Vec<VolumeBackup>>> {
    let mut volume_users = BTreeMap::<&str, Users<'_>>::new();
    let references = References::collect(project);
    let services = project.services.iter().chain(&project.inactive);
    for (key, service) in services.filter(|(key, service)| !is_job(project, &references, key, service)) {
        for mount in service.volumes.iter().filter(|mount| mount.r#type == "volume") {
            let volume = volume_users.entry(mount.source.as_deref().unwrap_or_default()).or_default();
            *volume.entry(key).or_default() |= !mount.read_only;
        }
    }
    let mut policies_by_service = BTreeMap::<&str, Vec<VolumeBackup>>::new();
    for (key, volume) in &project.volumes {
        let (volume_users, mut backup_targets) =
            (volume_users.remove(key.as_str()).unwrap_or_default(), BTreeSet::new());
        for (index, backup) in volume.extensions.backup.iter().enumerate() {
            let backup_error = |reason: String| {
                invalid_project_error(project.key_error(&["volumes", key, KEY, "backup", &index.to_string()], reason))
            };
            if let Some(reason) =
                Schedule::find_error(&backup.schedule, backup.time_zone.as_deref().unwrap_or_default())
            {
                return Err(backup_error(reason));
            }
            let service = choose_service(project, backup, &volume_users).map_err(backup_error)?;
            if !backup_targets.insert((service, &backup.target)) {
                return Err(backup_error(format!("the volume already has a backup to {}: remove one", backup.target)));
            }
            policies_by_service.entry(service).or_default().push(to_policy(&volume.name, backup));
        }
    }
    Ok(policies_by_service)
}

/// Chooses the service that owns a backup policy. It may be in an inactive profile if the policy names it, or if only inactive services
/// write to the volume.
fn choose_service<'a>(project: &Project, backup: &'a Backup, volume_users: &Users<'a>) -> Result<&'a str, String> {
    if volume_users.is_empty() {
        return Err("no service other than a job mounts this volume: mount it, or remove its backup".to_owned());
    }
    let ambiguity_error = |reason: &str| {
        Err(format!("{reason}: set `service` to one of {}", Vec::from_iter(volume_users.keys().copied()).join(", ")))
    };
    if let Some(service) = backup.service.as_deref() {
        return if volume_users.contains_key(service) {
            Ok(service)
        } else {
            ambiguity_error(&format!("service {service:?} is a job or does not mount this volume"))
        };
    }
    let writing_services = volume_users.iter().filter(|(_, writes)| **writes).map(|(key, _)| *key);
    let (active_writers, inactive_writers): (Vec<&str>, Vec<&str>) =
        writing_services.partition(|key| project.services.contains_key(*key));
    if active_writers.len() > 1 && (backup.pre_hook.is_some() || backup.post_hook.is_some()) {
        return ambiguity_error("several services write to this volume, and the hooks run in one");
    }
    active_writers
        .into_iter()
        .chain(inactive_writers)
        .next()
        .map_or_else(|| ambiguity_error("no service writes to this volume"), Ok)
}

/// Gives the services of an earlier release the policies that they have now, if that release has none for them and mounts the volume.
pub(super) fn keep_running_policies(specs: &mut [ServiceSpec], state: &super::state::State) {
    for spec in specs.iter_mut().filter(|spec| spec.volume_backups.is_none()) {
        let running = spec.name.as_ref().and_then(|name| state.services.get(name));
        let mut policies = running.and_then(|service| service.spec.volume_backups.clone()).unwrap_or_default();
        let mounts = spec.task_template.container_spec.iter().flat_map(|container| &container.mounts).flatten();
        policies.retain(|policy| mounts.clone().any(|mount| mount.source == policy.volume));
        spec.volume_backups = Some(policies).filter(|policies| !policies.is_empty());
    }
}

/// One warning for each volume that stays in use but loses all its backup policies, because they belong to `removed_services`.
pub(super) fn ended_backup_warnings(
    removed_services: &[&ServiceSpec],
    remaining_services: &[&ServiceSpec],
) -> Vec<String> {
    let backed_up_volumes = |services: &[&ServiceSpec]| -> BTreeSet<String> {
        services.iter().flat_map(|spec| &spec.volume_backups).flatten().map(|policy| policy.volume.clone()).collect()
    };
    let containers = remaining_services.iter().flat_map(|spec| &spec.task_template.container_spec);
    let mounted_volumes: BTreeSet<_> =
        containers.flat_map(|it| &it.mounts).flatten().map(|mount| &mount.source).collect();
    let unprotected_volumes = (&backed_up_volumes(removed_services) - &backed_up_volumes(remaining_services))
        .into_iter()
        .filter(|name| mounted_volumes.contains(name));
    unprotected_volumes
        .map(|name| format!("volume {name} loses its backup policy: to keep it, declare it in the stack file"))
        .collect()
}

fn to_policy(volume: &str, backup: &Backup) -> VolumeBackup {
    VolumeBackup {
        volume: volume.to_owned(),
        target: backup.target.clone(),
        schedule: Some(backup.schedule.clone()),
        time_zone: backup.time_zone.clone(),
        consistency: backup.consistency.clone(),
        pre_hook: backup.pre_hook.clone(),
        post_hook: backup.post_hook.clone(),
        keep: backup.keep.as_ref().map(|keep| BackupRetention {
            last: keep.last,
            hourly: keep.hourly,
            daily: keep.daily,
            weekly: keep.weekly,
            monthly: keep.monthly,
            yearly: keep.yearly,
        }),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::host::compose::fixture::project;

    const SERVICES: &str = "services:
  a: {image: i, volumes: ['data:/d:ro']}
  a-job: {image: i, volumes: ['data:/d'], deploy: {mode: replicated-job}}
  b: {image: i, volumes: ['data:/d']}
  c: {image: i, volumes: ['data:/d']}
";

    #[test]
    fn stack_backup_policy_goes_to_the_named_service_or_the_first_that_writes_the_volume() {
        let owner = |backup: &str| {
            let backup = backup.replace("target: t", "target: t, schedule: '@daily'");
            let project = project(&format!("{SERVICES}volumes:\n  data:\n    x-skep:\n      backup: {backup}\n"));
            match backups_by_service(&project) {
                Ok(mut all) => all.pop_first().map(|(key, list)| format!("{key} {}", list[0].volume)).unwrap(),
                Err(error) => error.to_string(),
            }
        };
        assert_eq!(owner("{target: t}"), "b app_data");
        assert_eq!(owner("[{target: t, service: c, pre_hook: sync}]"), "c app_data");
        for (backup, expected) in [
            ("{target: t, pre_hook: sync}", "several services"),
            ("{target: t, service: d}", "one of a, b, c"),
            ("[{target: t}, {target: t}]", "already has"),
        ] {
            let error = owner(backup);
            assert!(error.starts_with("/p/compose.yaml:9: ") && error.contains(expected), "{error}");
        }
    }
}

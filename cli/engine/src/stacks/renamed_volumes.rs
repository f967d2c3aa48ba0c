//! Refuses a deploy that leaves a volume behind only because the project name in the volume's name has changed.
//!
//! `compose config`, and `stack config` of 0.2.0, name volumes after the directory. A stack that starts or stops using such output
//! would otherwise run on empty volumes.

use skep_cluster::api::{ListVolumesRequest, VolumeCopy};
use skep_cluster::model::{Annotations, Task};
use skep_compose::Project;
use skep_worker::TemplateContext;

use super::desired::DesiredStack;
use super::state::State;
use crate::ErrorKind;
use crate::client::Swarm;
use crate::compose::shared::invalid_project_error;
use crate::docker::service::ServiceSpec;
use crate::error::Result;

impl Swarm {
    /// Rejects a deploy that renames a volume only by changing its project name. Any other change of a mount's source gets a warning.
    pub(super) async fn check_renamed_volumes(
        &self,
        project: &Project,
        desired: &mut DesiredStack,
        state: &State,
        prune: bool,
    ) -> Result<()> {
        let current_specs = state.services.values().map(|service| &service.spec);
        let replaced_specs =
            current_specs.filter(|old| prune || desired.services.iter().any(|new| new.name == old.name));
        let (old_mounts, mut new_mounts) = (mounts(replaced_specs), mounts(&desired.services));
        desired.warnings.extend(compare_mounts(Some(project), &old_mounts, &new_mounts)?);
        new_mounts.retain(|new| new.is_volume && !state.services.contains_key(new.service_name()));
        if new_mounts.is_empty() {
            return Ok(());
        }
        let volumes = match self.client().list_volumes(ListVolumesRequest {}).await {
            // A leader of 0.1.0 does not record volumes.
            Err(error) if error.kind() == ErrorKind::NotSupported => Vec::new(),
            response => response?.volumes,
        };
        compare_copies(project, &Vec::from_iter(volumes.into_iter().filter_map(|volume| volume.copy)), &new_mounts)
    }
}

/// Warns about mounts that a stack rollback changes. Its volume names come from a stored release, not from the project directory's name.
pub(super) fn changed_mount_warnings(state: &State, services: &[ServiceSpec]) -> Result<Vec<String>> {
    compare_mounts(None, &mounts(state.services.values().map(|service| &service.spec)), &mounts(services))
}

/// A service's volume or bind mount.
struct Mount<'a> {
    service: &'a ServiceSpec,
    source: &'a str,
    target: &'a str,
    is_volume: bool,
}

impl Mount<'_> {
    fn service_name(&self) -> &str {
        self.service.name.as_deref().unwrap_or_default()
    }

    /// Returns the context for expanding volume name templates as the task that last used the volume `copy` would. Returns `None` if that
    /// task did not belong to this mount's service.
    fn last_task_on(&self, copy: &VolumeCopy) -> Option<TemplateContext> {
        let name = self.service_name().to_owned();
        let slot = copy.slots.iter().find_map(|slot| slot.strip_prefix(&name)?.strip_prefix('.')?.parse().ok())?;
        let service_annotations = Annotations { name, labels: self.service.labels.clone().unwrap_or_default() };
        let task = Task { slot, node_id: copy.node_id.clone().into(), service_annotations, ..Task::default() };
        Some(TemplateContext::new(&task, &copy.hostname))
    }
}

fn mounts<'a>(services: impl IntoIterator<Item = &'a ServiceSpec>) -> Vec<Mount<'a>> {
    let mut collected_mounts = Vec::new();
    for service in services {
        let mounts =
            service.task_template.container_spec.iter().flat_map(|container| container.mounts.iter().flatten());
        for mount in mounts.filter(|mount| mount.kind == "volume" || mount.kind == "bind") {
            collected_mounts.push(Mount {
                service,
                source: &mount.source,
                target: &mount.target,
                is_volume: mount.kind == "volume",
            });
        }
    }
    collected_mounts
}

/// Compares old and new mounts and returns the warnings. `old_mounts` has the mounts of the services that the deploy updates or removes.
fn compare_mounts(
    project: Option<&Project>,
    old_mounts: &[Mount<'_>],
    new_mounts: &[Mount<'_>],
) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for old_mount in old_mounts.iter().filter(|old_mount| !old_mount.source.is_empty()) {
        for new_mount in new_mounts.iter().filter(|new_mount| new_mount.source != old_mount.source) {
            let (same_service, same_target) =
                (old_mount.service.name == new_mount.service.name, old_mount.target == new_mount.target);
            let is_renamed_service = || {
                new_mounts.iter().all(|other_mount| other_mount.service.name != old_mount.service.name)
                    && old_mounts.iter().all(|other_mount| other_mount.service.name != new_mount.service.name)
            };
            if same_target && (same_service || is_renamed_service()) {
                let source = if new_mount.source.is_empty() { "an anonymous volume" } else { new_mount.source };
                warnings.push(format!(
                    "{} mounts {source} at {} instead of {}, whose data is not moved",
                    new_mount.service_name(),
                    new_mount.target,
                    old_mount.source
                ));
            }
            let Some(project) = project else { continue };
            // Skip volumes whose names differ only in the Compose volume key, unless both the service and the mount target are the same.
            // Such names are ambiguous: `shop_prod_data` may also be the volume `data` of a project directory named `shop_prod`.
            let only_key_differs =
                !(same_service && same_target) && differ_only_in_key(project, old_mount.source, new_mount.source);
            if !(same_service || same_target) || only_key_differs {
                continue;
            }
            if old_mount.is_volume
                && new_mount.is_volume
                && old_mounts.iter().all(|other_mount| other_mount.source != new_mount.source)
            {
                refuse_rename(project, old_mount.source, new_mount.source, str::to_owned)?;
            }
        }
    }
    Ok(warnings)
}

/// Whether both volumes are named after the stack, as `shop_db_data` and `shop_data` are.
fn differ_only_in_key(project: &Project, old_volume: &str, new_volume: &str) -> bool {
    [old_volume, new_volume].iter().all(|name| name.starts_with(&format!("{}_", project.name)))
}

/// Detects renamed volumes when a stack is deployed again after `stack rm`. Compares each new service's mounts with the managers' records
/// of the volumes that a service of that name last used.
fn compare_copies(project: &Project, volume_copies: &[VolumeCopy], new_mounts: &[Mount<'_>]) -> Result<()> {
    // Ignore a volume name template that cannot be expanded: the task reports that error.
    let expand_template = |task: &TemplateContext, name: &str| task.expand(name).unwrap_or_else(|_| name.to_owned());
    for new_mount in new_mounts {
        let used_copies =
            Vec::from_iter(volume_copies.iter().filter_map(|copy| Some((&copy.name, new_mount.last_task_on(copy)?))));
        if used_copies.iter().all(|(old_volume, task)| **old_volume != expand_template(task, new_mount.source)) {
            used_copies.iter().try_for_each(|(old_volume, task)| {
                refuse_rename(project, old_volume, new_mount.source, |name| expand_template(task, name))
            })?;
        }
    }
    Ok(())
}

/// Fails if `old_volume` and `new_volume` differ only in the Compose project name, and the Compose file does not declare `old_volume`.
/// `expand_template` expands placeholders in a volume name so that it can be compared with `old_volume`.
fn refuse_rename(
    project: &Project,
    old_volume: &str,
    new_volume: &str,
    expand_template: impl Fn(&str) -> String,
) -> Result<()> {
    let from_other_project = around_word(new_volume, &project.name).find_map(|(prefix, suffix)| {
        let name = old_volume.strip_prefix(&expand_template(prefix))?.strip_suffix(&expand_template(suffix))?;
        skep_compose::is_valid_project_name(name).then(|| format!("{prefix}{name}{suffix}"))
    });
    let mut from_stack = around_word(new_volume, &project.usual_name)
        .map(|(prefix, suffix)| format!("{prefix}{}{suffix}", project.name));
    if let Some(previous_name) =
        from_other_project.or_else(|| from_stack.find(|name| expand_template(name) == old_volume))
        && project.volumes.values().all(|volume| expand_template(&volume.name) != old_volume)
        && let Some((key, _)) = project.volumes.iter().find(|(_, volume)| volume.name == new_volume && !volume.external)
    {
        let name = if previous_name.contains('{') {
            format!("'{}'", previous_name.replace('\'', "''").replace('$', "$$"))
        } else {
            previous_name
        };
        let message = format!(
            "the stack has its data in the volume {old_volume}, and would now mount {new_volume}. The output of `compose config`, and of \
             `stack config` in 0.2.0, names volumes after the directory. To keep the data, set `name: {name}` here. To switch to \
             {new_volume}, add `previous-{key}: {{name: {name}}}` to the volumes for one deploy"
        );
        return Err(invalid_project_error(project.key_error(&["volumes", key], message)));
    }
    Ok(())
}

/// The text before and after each occurrence of a whole word.
fn around_word<'a>(text: &'a str, word: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let splits = text.match_indices(word).map(move |(offset, _)| (&text[..offset], &text[offset + word.len()..]));
    splits.filter(|(prefix, suffix)| {
        !prefix.ends_with(char::is_alphanumeric) && !suffix.starts_with(char::is_alphanumeric)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::compose::fixture::project;
    use crate::stacks::desired::build_desired_stack;

    /// The stack is `app`, in the directory `p`.
    fn stack(service: &str, volumes: &str) -> (Project, Vec<ServiceSpec>) {
        let project =
            project(&format!("services: {{{service}: {{image: i, volumes: ['data:/d']}}}}\nvolumes: {{{volumes}}}"));
        let services = build_desired_stack(&project).unwrap().services;
        (project, services)
    }

    #[test]
    fn stack_deploy_rejects_a_volume_renamed_by_project_name_and_warns_of_other_renames() {
        for (old, service, volumes, warnings) in [
            ("checkout_data", "db", "data: {}", None),
            ("checkout_data", "renamed", "data: {}", None),
            ("data-checkout", "db", "data: {name: 'data-${COMPOSE_PROJECT_NAME}'}", None),
            ("app_data", "db", "data: {name: p_data}", None),
            ("checkout_data", "db", "data: {name: checkout_data}", Some(0)),
            ("checkout_data", "db", "data: {}, previous-data: {name: checkout_data}", Some(1)),
            ("app_data", "db", "data: {name: restored_data}", Some(1)),
            ("app_cache", "db", "data: {}", Some(1)),
            ("app_prod_data", "db", "data: {}", None),
            ("old_data", "db", "data: {name: app_data, external: true}", Some(1)),
            ("app_db_data", "web", "data: {}", Some(1)),
        ] {
            let ((_, before), (project, after)) =
                (stack("db", &format!("data: {{name: {old}}}")), stack(service, volumes));
            let outcome = compare_mounts(Some(&project), &mounts(&before), &mounts(&after));
            assert_eq!(outcome.ok().map(|it| it.len()), warnings, "{old} to {volumes}");
        }
    }

    #[test]
    fn stack_deploy_detects_a_renamed_volume_of_a_removed_stack_and_suggests_valid_fixes() {
        let copies = [VolumeCopy { name: "old_s2".into(), slots: vec!["app_db.2".into()], ..VolumeCopy::default() }];
        let deploy = |service, volumes: &str| {
            let (project, services) = stack(service, volumes);
            compare_copies(&project, &copies, &mounts(&services))
        };
        let volumes = "data: {name: '${COMPOSE_PROJECT_NAME}_s{{.Task.Slot}}'}";
        deploy("web", volumes).unwrap();
        let message = deploy("db", volumes).unwrap_err().to_string();
        let remedies = Vec::from_iter(message.split('`').filter(|part| part.contains("name: ")));
        assert_eq!(remedies[0], "name: 'old_s{{.Task.Slot}}'");
        deploy("db", &format!("data: {{{}}}", remedies[0])).unwrap();
        deploy("db", &format!("{volumes}, {}", remedies[1])).unwrap();
    }
}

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
        let current = state.services.values().map(|service| &service.spec);
        let replaced = current.filter(|old| prune || desired.services.iter().any(|new| new.name == old.name));
        let (before, mut after) = (mounts(replaced), mounts(&desired.services));
        desired.warnings.extend(compare_mounts(Some(project), &before, &after)?);
        after.retain(|new| new.is_volume && !state.services.contains_key(new.service_name()));
        if after.is_empty() {
            return Ok(());
        }
        let volumes = match self.client().list_volumes(ListVolumesRequest {}).await {
            // A leader of 0.1.0 does not record volumes.
            Err(error) if error.kind() == ErrorKind::NotSupported => Vec::new(),
            response => response?.volumes,
        };
        compare_copies(project, &Vec::from_iter(volumes.into_iter().filter_map(|volume| volume.copy)), &after)
    }
}

/// The warnings for a rollback, whose volume names come from a release and not from a directory.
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

    /// The template data of the task of this mount's service that last used `copy`. `None` if the service was not the copy's last user.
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

/// Compares old and new mounts and returns the warnings. `before` has the mounts of the services that the deploy updates or removes.
fn compare_mounts(project: Option<&Project>, before: &[Mount<'_>], after: &[Mount<'_>]) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for old in before.iter().filter(|old| !old.source.is_empty()) {
        for new in after.iter().filter(|new| new.source != old.source) {
            let (same_service, same_target) = (old.service.name == new.service.name, old.target == new.target);
            let is_renamed_service = || {
                after.iter().all(|other| other.service.name != old.service.name)
                    && before.iter().all(|other| other.service.name != new.service.name)
            };
            if same_target && (same_service || is_renamed_service()) {
                let source = if new.source.is_empty() { "an anonymous volume" } else { new.source };
                warnings.push(format!(
                    "{} mounts {source} at {} instead of {}, whose data is not moved",
                    new.service_name(),
                    new.target,
                    old.source
                ));
            }
            let Some(project) = project else { continue };
            // If the service and target are unchanged, do not assume that only the volume's Compose key changed: `shop_prod_data` may be
            // the key `data` of the directory `shop_prod`.
            let is_other_key = !(same_service && same_target) && differ_only_in_key(project, old.source, new.source);
            if !(same_service || same_target) || is_other_key {
                continue;
            }
            if old.is_volume && new.is_volume && before.iter().all(|other| other.source != new.source) {
                refuse_rename(project, old.source, new.source, str::to_owned)?;
            }
        }
    }
    Ok(warnings)
}

/// Whether both volumes are named after the stack, as `shop_db_data` and `shop_data` are.
fn differ_only_in_key(project: &Project, old: &str, new: &str) -> bool {
    [old, new].iter().all(|name| name.starts_with(&format!("{}_", project.name)))
}

/// Compares the mounts of new services with the volumes that the managers remember for them after `stack rm`.
fn compare_copies(project: &Project, copies: &[VolumeCopy], after: &[Mount<'_>]) -> Result<()> {
    // A template that cannot be expanded is reported by its task.
    let expand = |task: &TemplateContext, name: &str| task.expand(name).unwrap_or_else(|_| name.to_owned());
    for new in after {
        let used_copies = Vec::from_iter(copies.iter().filter_map(|copy| Some((&copy.name, new.last_task_on(copy)?))));
        if used_copies.iter().all(|(old, task)| **old != expand(task, new.source)) {
            used_copies
                .iter()
                .try_for_each(|(old, task)| refuse_rename(project, old, new.source, |name| expand(task, name)))?;
        }
    }
    Ok(())
}

/// Fails if the names differ only in a project name, and the file does not declare `old`. `expand` gives a name the form of `old`.
fn refuse_rename(project: &Project, old: &str, new: &str, expand: impl Fn(&str) -> String) -> Result<()> {
    let from_other_project = around_word(new, &project.name).find_map(|(prefix, suffix)| {
        let name = old.strip_prefix(&expand(prefix))?.strip_suffix(&expand(suffix))?;
        skep_compose::is_valid_project_name(name).then(|| format!("{prefix}{name}{suffix}"))
    });
    let mut from_stack =
        around_word(new, &project.usual_name).map(|(prefix, suffix)| format!("{prefix}{}{suffix}", project.name));
    if let Some(previous) = from_other_project.or_else(|| from_stack.find(|name| expand(name) == old))
        && project.volumes.values().all(|volume| expand(&volume.name) != old)
        && let Some((key, _)) = project.volumes.iter().find(|(_, volume)| volume.name == new && !volume.external)
    {
        let name = if previous.contains('{') {
            format!("'{}'", previous.replace('\'', "''").replace('$', "$$"))
        } else {
            previous
        };
        let message = format!(
            "the stack has its data in the volume {old}, and would now mount {new}. The output of `compose config`, and of \
             `stack config` in 0.2.0, names volumes after the directory. To keep the data, set `name: {name}` here. To switch to \
             {new}, add `previous-{key}: {{name: {name}}}` to the volumes for one deploy"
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
    fn volume_rename_by_project_name_needs_confirmation_and_other_renames_warn() {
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
    fn volume_rename_check_covers_slots_of_removed_stack_and_remedies_work() {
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

//! Refuses a deploy that leaves a volume behind only because the project name in the volume's name has changed.
//!
//! `compose config`, and `stack config` of 0.2.0, name volumes after the directory. A stack that starts or stops using such output
//! would otherwise run on empty volumes.

use std::collections::BTreeSet;

use skep_cluster::api::ListVolumesRequest;
use skep_compose::Project;

use super::desired::DesiredStack;
use super::state::State;
use crate::ErrorKind;
use crate::client::Swarm;
use crate::compose::shared::invalid_project_error;
use crate::docker::service::ServiceSpec;
use crate::error::Result;

impl Swarm {
    /// A renamed bind mount only gets a warning, since the file has no way to confirm it.
    pub(super) async fn check_renamed_volumes(
        &self,
        project: &Project,
        desired: &mut DesiredStack,
        state: &State,
    ) -> Result<()> {
        let current = || state.services.values().map(|service| &service.spec);
        let (before, after) = (sources(current(), "bind"), sources(&desired.services, "bind"));
        for (old, new) in renames(project, &before, &after) {
            desired.warnings.push(format!("the stack mounts {new} instead of {old}, whose data is not moved"));
        }
        let (mut before, after) = (sources(current(), "volume"), sources(&desired.services, "volume"));
        let names = desired.services.iter().filter_map(|spec| spec.name.as_deref());
        let created: BTreeSet<&str> = names.filter(|name| !state.services.contains_key(*name)).collect();
        if !created.is_empty() && !after.is_subset(&before) {
            before.extend(self.volumes_last_used_by(&created).await?);
        }
        refuse_renames(project, &before, &after)
    }

    /// The managers remember these after `stack rm`.
    async fn volumes_last_used_by(&self, services: &BTreeSet<&str>) -> Result<Vec<String>> {
        let volumes = match self.client().list_volumes(ListVolumesRequest {}).await {
            // A leader of 0.1.0 does not record volumes.
            Err(error) if error.kind() == ErrorKind::NotSupported => Vec::new(),
            listed => listed?.volumes,
        };
        let is_listed = |slot: &String| slot.rsplit_once('.').is_some_and(|(service, _)| services.contains(service));
        let copies = volumes.into_iter().filter_map(|volume| volume.copy);
        Ok(copies.filter(|copy| copy.slots.iter().any(is_listed)).map(|copy| copy.name).collect())
    }
}

fn sources<'a>(services: impl IntoIterator<Item = &'a ServiceSpec>, kind: &str) -> BTreeSet<String> {
    let mounts = services.into_iter().filter_map(|spec| spec.task_template.container_spec.as_ref()?.mounts.as_ref());
    mounts.flatten().filter(|mount| mount.kind == kind).map(|mount| mount.source.clone()).collect()
}

fn refuse_renames(project: &Project, before: &BTreeSet<String>, after: &BTreeSet<String>) -> Result<()> {
    let key_of = |name: &str| project.volumes.iter().find(|(_, volume)| volume.name == name).map(|(key, _)| key);
    for (old, new) in renames(project, before, after) {
        if let (None, Some(key)) = (key_of(old), key_of(new)) {
            let message = format!(
                "the stack has its data in the volume {old}, and would now mount {new}. The output of `compose config`, and of \
                 `stack config` in 0.2.0, names volumes after the directory. To keep the data, set `name: {old}` here. To switch to \
                 {new}, add `previous-{key}: {{name: {old}}}` to the volumes for one deploy"
            );
            return Err(invalid_project_error(project.key_error(&["volumes", key], message)));
        }
    }
    Ok(())
}

/// The pairs of a dropped and an added source that differ only in a project name.
fn renames<'a>(
    project: &Project,
    before: &'a BTreeSet<String>,
    after: &'a BTreeSet<String>,
) -> Vec<(&'a str, &'a str)> {
    let is_rename = |&(old, new): &(&str, &str)| {
        replacement_of(&project.name, new, old).is_some()
            || replacement_of(&project.name, old, new) == Some(&project.usual_name)
    };
    let pairs = before.difference(after).flat_map(|old| after.difference(before).map(move |new| (&**old, &**new)));
    pairs.filter(is_rename).collect()
}

/// The project name that `other` has where `source` has the word `stack`, if the rest is the same.
fn replacement_of<'a>(stack: &str, source: &str, other: &'a str) -> Option<&'a str> {
    source.match_indices(stack).find_map(|(at, _)| {
        let (start, end) = (&source[..at], &source[at + stack.len()..]);
        let is_word = !start.ends_with(char::is_alphanumeric) && !end.starts_with(char::is_alphanumeric);
        other.strip_prefix(start)?.strip_suffix(end).filter(|name| is_word && skep_compose::is_valid_project_name(name))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::fixture::project;

    #[test]
    fn only_an_unconfirmed_change_of_the_project_name_is_refused() {
        // The stack is `app`, in the directory `p`.
        for (old, volumes, is_refused) in [
            ("checkout_data", "data: {}", true),
            ("data-checkout", "data: {name: 'data-${COMPOSE_PROJECT_NAME}'}", true),
            ("app_data", "data: {name: p_data}", true),
            ("checkout_data", "data: {name: checkout_data}", false),
            ("checkout_data", "data: {}, previous-data: {name: checkout_data}", false),
            ("app_data", "data: {}", false),
            ("app_data", "data: {name: restored_data}", false),
            ("app_cache", "data: {}", false),
        ] {
            let project = project(&format!("services: {{db: {{image: i}}}}\nvolumes: {{{volumes}}}"));
            let outcome =
                refuse_renames(&project, &[old.to_owned()].into(), &[project.volumes["data"].name.clone()].into());
            assert_eq!(outcome.is_err(), is_refused, "{old} to {volumes}: {outcome:?}");
        }
    }
}

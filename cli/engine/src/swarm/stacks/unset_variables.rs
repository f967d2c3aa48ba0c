//! Refuses a deploy in which an unset variable would change what runs, or where its data and its requests go.

use std::collections::BTreeSet;

use skep_compose::{Blank, Project};

use super::desired::DesiredStack;
use super::state::State;
use crate::docker::service::ServiceSpec;
use crate::error::Result;
use crate::host::compose::shared::invalid_project_error;

/// # Errors
/// [`crate::ErrorKind::BadArgument`], with the variable and its line.
pub(super) fn check(project: &Project, desired: &DesiredStack, state: &State) -> Result<()> {
    for (key, service) in &project.services {
        let blanks = |keys: &[&'static str]| project.blanks_under(key, keys);
        let names_declared_volume =
            |blank: &&Blank| blank.text.split(':').next().is_some_and(|it| project.volumes.contains_key(it));
        let name = format!("{}_{key}", project.name);
        let blanks_running_value = |blank: &&Blank| {
            let new_spec = desired.services.iter().find(|spec| spec.name.as_ref() == Some(&name));
            new_spec.zip(state.services.get(&name)).is_some_and(|(new, old)| shortens_value(blank, &old.spec, new))
        };
        // `environment: [NAME]` passes a variable on.
        let running_values = state.services.get(&name).map(|it| values_of(&it.spec)).unwrap_or_default();
        let has_value = |variable: &str| {
            running_values
                .iter()
                .filter_map(|it| it.split_once('='))
                .any(|(name, value)| name == variable && !value.is_empty())
        };
        if let Some((variable, _)) =
            service.environment.iter().find(|(variable, value)| value.is_none() && has_value(variable))
        {
            let message = format!(
                "the variable {variable} is not set, so the service would lose its value. Set it, or remove it from the file"
            );
            return Err(invalid_project_error(project.key_error(&["services", key, "environment"], message)));
        }
        let mut settings =
            ["environment", "command", "entrypoint", "labels", "deploy"].into_iter().flat_map(|it| blanks(&[it]));
        let found = [
            (blanks(&["image"]).next(), "the image"),
            (blanks(&["x-skep", "routes"]).next(), "a route"),
            (blanks(&["volumes"]).find(|it| !names_declared_volume(it)), "a mount"),
            (settings.find(blanks_running_value), "a running value"),
        ];
        if let Some((blank @ Blank { variable, .. }, part)) =
            found.into_iter().find_map(|(blank, part)| Some((blank?, part)))
        {
            return Err(invalid_project_error(blank.error(format!(
                "the variable {variable} is not set, and would be blank in {part} of service {key}. Set it, or write \
                 ${{{variable}:-}} if it is meant to be blank"
            ))));
        }
    }
    Ok(())
}

/// Whether `new` has the blank's text in place of a value of `old` that has more characters in between.
fn shortens_value(blank: &Blank, old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let (old, new) = (values_of(old), values_of(new));
    let is_blank =
        |value: &&String| **value == format!("{}={}", blank.key, blank.text) || blank.text.contains(value.as_str());
    let is_part_of = |short: &str, long: &str| {
        let mut remaining = long.chars();
        short.chars().all(|character| remaining.any(|it| it == character))
    };
    new.difference(&old).filter(is_blank).any(|short| old.difference(&new).any(|long| is_part_of(short, long)))
}

/// A service's variables and labels as `NAME=VALUE`, and the words of its command.
fn values_of(spec: &ServiceSpec) -> BTreeSet<String> {
    let container = spec.task_template.container_spec.as_ref();
    let words = container.into_iter().flat_map(|it| [&it.env, &it.command, &it.args]).flatten().flatten().cloned();
    let labels = spec.labels.iter().chain(container.and_then(|it| it.labels.as_ref())).flatten();
    words.chain(labels.map(|(name, value)| format!("{name}={value}"))).collect()
}

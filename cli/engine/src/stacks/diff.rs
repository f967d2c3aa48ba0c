//! `stack diff`: the plan that leads from one release to another.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use skep_cluster::api::{self, Release};
use skep_cluster::model::is_dirty;

use super::desired::DesiredStack;
use super::plan::{
    Action, Change, DATA_FIELD, Kind, Plan, Step, StepRequest, build_stack_plan, config_content_as_json, diff_json,
    new_step,
};
use super::state::State;
use crate::blobs::BlobKind;
use crate::client::Swarm;
use crate::convert::service_from_docker::to_proto_spec;
use crate::docker::blob::BlobSpec;
use crate::docker::service::{Service, ServiceSpec};
use crate::error::Result;
use crate::services::compare::Comparison;

impl Swarm {
    /// What differs between two releases. `to` defaults to the latest. The result is for display, not for a deploy.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] for a release that the swarm does not keep.
    pub async fn diff_releases(&self, stack: &str, from: u64, to: Option<u64>) -> Result<Plan> {
        let latest = self.stack_history(stack).await?.last().map_or(from, |release| release.number);
        diff(&self.read_release(stack, from).await?, &self.read_release(stack, to.unwrap_or(latest)).await?)
    }
}

type Described = (Release, DesiredStack);

pub(super) fn diff(from: &Described, to: &Described) -> Result<Plan> {
    let mut state = State::default();
    for spec in &from.1.services {
        let name = spec.name.clone().unwrap_or_default();
        state.services.insert(name.clone(), Service { id: name, spec: spec.clone(), ..Service::default() });
    }
    let attachments = from.1.services.iter().flat_map(|spec| &spec.task_template.networks).flatten();
    let old_networks: BTreeSet<&String> = attachments.flat_map(|network| &network.target).collect();
    let mut desired = DesiredStack { secrets_and_configs: Vec::new(), ..to.1.clone() };
    desired.networks.retain(|network| !old_networks.contains(&network.name));
    let mut plan = build_stack_plan(&to.0.stack, desired, &state, true)?;
    let mut steps = diff_secrets_and_configs(from, to);
    for mut step in std::mem::take(&mut plan.steps) {
        if let (StepRequest::Service(_, Some(old)), Some(new)) = (&step.request, plan.changed.get(&step.name))
            && replaces_tasks(&old.spec, new)?
        {
            step.action = Action::Replace;
        }
        steps.push(Step { refused: None, request: StepRequest::Nothing, ..step });
    }
    Ok(Plan { stack: plan.stack, steps, unchanged: plan.unchanged, ..Plan::default() })
}

fn replaces_tasks(old: &ServiceSpec, new: &ServiceSpec) -> Result<bool> {
    let old = Comparison::new(old, old)?.before;
    let task = api::Task { spec: to_proto_spec(&old)?.task, ..api::Task::default() };
    let service = api::Service { spec: Some(to_proto_spec(new)?), spec_version: u64::MAX, ..api::Service::default() };
    Ok(is_dirty(&service.into(), &task.into(), None))
}

/// The information that a release stores about a secret or config.
#[derive(Default)]
struct Content<'a> {
    spec: Option<&'a BlobSpec>,
    /// The object's ID and the number of its version.
    version: Option<(&'a str, u64)>,
}

/// Returns a release's secrets and configs, keyed by `(is_secret, name)`.
fn contents((release, desired): &Described) -> BTreeMap<(bool, &str), Content<'_>> {
    let mut by_key = BTreeMap::<_, Content<'_>>::new();
    for (kind, spec) in &desired.secrets_and_configs {
        by_key.entry((*kind == BlobKind::Secret, spec.name.as_deref().unwrap_or_default())).or_default().spec =
            Some(spec);
    }
    for blob in &release.blobs {
        by_key.entry((blob.is_secret, blob.name.as_str())).or_default().version = Some((&blob.id, blob.version));
    }
    by_key
}

fn diff_secrets_and_configs(from: &Described, to: &Described) -> Vec<Step> {
    let (old_contents, mut steps) = (contents(from), Vec::new());
    for (key @ (is_secret, name), new) in contents(to) {
        let kind = if is_secret { Kind::Secret } else { Kind::Config };
        let step_for = |action| new_step(kind, name.to_owned(), action, StepRequest::Nothing);
        match old_contents.get(&key).map(|old| diff_content(old, &new)) {
            None => steps.push(step_for(Action::Create)),
            Some(changes) if changes.is_empty() => {}
            Some(changes) => steps.push(Step { changes, ..step_for(Action::Update) }),
        }
    }
    steps
}

fn diff_content(old: &Content<'_>, new: &Content<'_>) -> Vec<Change> {
    let mut changes = Vec::new();
    if let Some((old, new)) = old.spec.zip(new.spec) {
        diff_json("Labels", &json!(old.labels), &json!(new.labels), &mut changes);
        if old.data.is_some() && new.data.is_some() {
            let (before, after) = (config_content_as_json(old), config_content_as_json(new));
            changes.extend((old.data != new.data).then(|| Change { field: DATA_FIELD.to_owned(), before, after }));
            return changes;
        }
    }
    let version_json = |it: &Content<'_>| -> Value {
        json!({ "ID": it.version.map(|(id, _)| id), "Version": it.version.map(|(_, number)| number) })
    };
    diff_json("", &version_json(old), &version_json(new), &mut changes);
    changes
}

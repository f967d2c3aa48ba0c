//! `stack diff`: the plan that leads from one release to another.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use skep_cluster_api::{self as api, Release};
use skep_cluster_model::is_dirty;

use super::desired::DesiredStack;
use super::plan::{
    Action, Change, DATA_FIELD, Kind, Plan, Step, StepRequest, build_stack_plan, config_content_as_json, diff_json,
    new_step,
};
use super::state::State;
use crate::client::Swarm;
use crate::convert::service_from_docker::to_proto_spec;
use crate::docker::blob::BlobSpec;
use crate::docker::service::{Service, ServiceSpec};
use crate::error::Result;
use crate::swarm::blobs::BlobKind;
use crate::swarm::services::compare::Comparison;

impl Swarm {
    /// The differences between two releases of a stack. `to_release` defaults to the latest. The result is for display, not for a deploy.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] for a release that the swarm does not keep.
    pub async fn diff_releases(&self, stack: &str, from_release: u64, to_release: Option<u64>) -> Result<Plan> {
        let latest_number = self.stack_history(stack).await?.last().map_or(from_release, |release| release.number);
        diff(
            &self.read_release(stack, from_release).await?,
            &self.read_release(stack, to_release.unwrap_or(latest_number)).await?,
        )
    }
}

type Described = (Release, DesiredStack);

pub(super) fn diff(old_release: &Described, new_release: &Described) -> Result<Plan> {
    let mut state = State::default();
    for spec in &old_release.1.services {
        let name = spec.name.clone().unwrap_or_default();
        state.services.insert(name.clone(), Service { id: name, spec: spec.clone(), ..Service::default() });
    }
    let attachments = old_release.1.services.iter().flat_map(|spec| &spec.task_template.networks).flatten();
    let old_networks: BTreeSet<&String> = attachments.flat_map(|network| &network.target).collect();
    let mut desired = DesiredStack { secrets_and_configs: Vec::new(), ..new_release.1.clone() };
    desired.networks.retain(|network| !old_networks.contains(&network.name));
    let mut plan = build_stack_plan(&new_release.0.stack, desired, &state, true)?;
    let mut steps = diff_secrets_and_configs(old_release, new_release);
    for mut step in std::mem::take(&mut plan.steps) {
        if let (StepRequest::Service(_, Some(old)), Some(new_spec)) = (&step.request, plan.changed.get(&step.name))
            && replaces_tasks(&old.spec, new_spec)?
        {
            step.action = Action::Replace;
        }
        steps.push(Step { refused: None, request: StepRequest::Nothing, ..step });
    }
    Ok(Plan { stack: plan.stack, steps, unchanged: plan.unchanged, ..Plan::default() })
}

fn replaces_tasks(old_spec: &ServiceSpec, new_spec: &ServiceSpec) -> Result<bool> {
    let old_spec = Comparison::new(old_spec, old_spec)?.before;
    let task = api::Task { spec: to_proto_spec(&old_spec)?.task, ..api::Task::default() };
    let service =
        api::Service { spec: Some(to_proto_spec(new_spec)?), spec_version: u64::MAX, ..api::Service::default() };
    Ok(is_dirty(&service.into(), &task.into(), None))
}

/// The information that a release stores about a secret or config.
#[derive(Default)]
struct Content<'a> {
    spec: Option<&'a BlobSpec>,
    /// The ID of the secret or config, and its content version number.
    version: Option<(&'a str, u64)>,
}

/// Returns a release's secrets and configs, keyed by `(is_secret, name)`.
fn contents((release, desired_stack): &Described) -> BTreeMap<(bool, &str), Content<'_>> {
    let mut contents_by_key = BTreeMap::<_, Content<'_>>::new();
    for (kind, spec) in &desired_stack.secrets_and_configs {
        contents_by_key
            .entry((*kind == BlobKind::Secret, spec.name.as_deref().unwrap_or_default()))
            .or_default()
            .spec = Some(spec);
    }
    for blob in &release.blobs {
        contents_by_key.entry((blob.is_secret, blob.name.as_str())).or_default().version =
            Some((&blob.id, blob.version));
    }
    contents_by_key
}

fn diff_secrets_and_configs(old_release: &Described, new_release: &Described) -> Vec<Step> {
    let (old_contents, mut steps) = (contents(old_release), Vec::new());
    for (key @ (is_secret, name), new_content) in contents(new_release) {
        let kind = if is_secret { Kind::Secret } else { Kind::Config };
        let build_step = |action| new_step(kind, name.to_owned(), action, StepRequest::Nothing);
        match old_contents.get(&key).map(|old_content| diff_content(old_content, &new_content)) {
            None => steps.push(build_step(Action::Create)),
            Some(changes) if changes.is_empty() => {}
            Some(changes) => steps.push(Step { changes, ..build_step(Action::Update) }),
        }
    }
    steps
}

fn diff_content(old_content: &Content<'_>, new_content: &Content<'_>) -> Vec<Change> {
    let mut changes = Vec::new();
    if let Some((old_content, new_content)) = old_content.spec.zip(new_content.spec) {
        diff_json("Labels", &json!(old_content.labels), &json!(new_content.labels), &mut changes);
        if old_content.data.is_some() && new_content.data.is_some() {
            let (old_json, new_json) = (config_content_as_json(old_content), config_content_as_json(new_content));
            changes.extend((old_content.data != new_content.data).then(|| Change {
                field: DATA_FIELD.to_owned(),
                before: old_json,
                after: new_json,
            }));
            return changes;
        }
    }
    let version_json = |content: &Content<'_>| -> Value {
        json!({ "ID": content.version.map(|(id, _)| id), "Version": content.version.map(|(_, number)| number) })
    };
    diff_json("", &version_json(old_content), &version_json(new_content), &mut changes);
    changes
}

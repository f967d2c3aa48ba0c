//! Computes the plan for deploying a stack or changing a service: a pure diff of desired and current state.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::{Value, json};
use skep_image::Digest;

use super::addresses::reserve_static_addresses;
use super::desired::DesiredStack;
use super::document::Document;
use super::rollback::Rollback;
use super::state::{State, belongs_to_stack};
use super::{Prepared, backups, order, privileges};
use crate::docker::blob::{Blob, BlobSpec};
use crate::docker::network::CreateRequest;
use crate::docker::service::{Service, ServiceSpec};
use crate::error::Result;
use crate::host::compose::drift;
use crate::swarm::blobs::{BlobKind, NewVersion};
use crate::swarm::services::compare::Comparison;

/// The path of a service's image field.
const IMAGE_FIELD: &str = "TaskTemplate.ContainerSpec.Image";

/// The content field of a secret or config.
pub(super) const DATA_FIELD: &str = "Data";

/// The length, in hex digits, of the hash that identifies a stack plan (`Plan::index`). At this length, collisions are negligible.
const INDEX_LENGTH: usize = 16;

/// The plan for deploying a stack or updating one service.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Plan {
    /// The stack's name; empty in a plan for a single service.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stack: String,
    /// A hash that changes whenever the stack, its file or an image tag's digest does; empty for a single service.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub index: String,
    /// The steps, in execution order.
    pub steps: Vec<Step>,
    /// The names of the services that the plan does not modify.
    pub unchanged: Vec<String>,
    /// Warnings for the user.
    pub warnings: Vec<String>,
    /// The new specs of the changed services, by service ID.
    #[serde(skip)]
    pub(super) changed: BTreeMap<String, ServiceSpec>,
    /// Update requests for the services listed in `unchanged`, by service name. They are needed if a change to a mounted secret or config
    /// forces an update of such a service.
    #[serde(skip)]
    pub(super) dormant: BTreeMap<String, StepRequest>,
    /// The document that is stored with the release. `None` unless the plan is for a whole stack.
    #[serde(skip)]
    pub(super) document: Option<Document>,
    #[serde(skip)]
    pub(super) rollback: Option<Rollback>,
}

/// One object that is created, changed or removed.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Step {
    /// The type of the affected object: network, secret, config or service.
    pub kind: Kind,
    /// The object's name.
    pub name: String,
    /// The planned action.
    pub action: Action,
    /// The changed fields.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<Change>,
    /// The tasks to replace, in update order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tasks: Vec<String>,
    /// How many tasks are replaced at a time; 0 means all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parallelism: Option<u64>,
    /// Whether a task stops before the one that replaces it starts (`stop-first`), or after (`start-first`); `None` if the leader chooses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub order: Option<String>,
    /// The host privileges that a service gains.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<String>,
    /// Why the swarm's managers will reject this step of the deployment plan.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    #[serde(skip)]
    pub(super) request: StepRequest,
}

/// Kinds of objects that a stack has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// A network.
    Network,
    /// A secret.
    Secret,
    /// A config.
    Config,
    /// A service.
    Service,
}

impl Kind {
    /// The name of the object type, for display.
    pub fn word(self) -> &'static str {
        match self {
            Self::Network => "network",
            Self::Secret => "secret",
            Self::Config => "config",
            Self::Service => "service",
        }
    }
}

/// The planned action for an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// The object is created.
    Create,
    /// The object is updated, and its tasks keep running.
    Update,
    /// The step updates the object in a way that replaces running tasks with new ones.
    Replace,
    /// The step removes its object, such as a service, from the swarm.
    Remove,
    /// It is unknown whether the secret changes, because only managers can read its content and they have not compared it.
    Compare,
}

/// A field that changes.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Change {
    /// The field's path in Docker's JSON.
    pub field: String,
    /// The current value; null if unset.
    pub before: Value,
    /// The new value.
    pub after: Value,
}

/// The request that applies one step of a stack plan. An update includes the service, secret or config as it was at planning time, so that
/// the deploy does not overwrite another client's later changes.
#[derive(Debug, Clone)]
pub(super) enum StepRequest {
    Nothing,
    Network(Box<CreateRequest>),
    Blob(BlobKind, Box<BlobSpec>, Option<Box<Blob>>),
    Service(Box<ServiceSpec>, Option<Box<Service>>),
    /// Remove the service with this ID.
    Removal(String),
}

impl Step {
    /// Records why the swarm would reject the step, unless a reason is already recorded.
    pub(super) fn record_rejection(&mut self, message: String) {
        self.refused.get_or_insert(message);
        if self.action == Action::Compare {
            self.action = Action::Update;
        }
    }
}

impl Plan {
    /// Whether the stack already matches its file.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Records which secrets and configs change content, from the managers' dry-run result for each step. Drops the steps that turn out to
    /// change nothing. Returns the IDs of the services whose tasks are replaced as a result.
    pub(super) fn record_secret_and_config_changes(&mut self, versions: Vec<NewVersion>) -> BTreeSet<String> {
        let (mut versions, mut services) = (versions.into_iter(), BTreeSet::new());
        self.steps.retain_mut(|step| {
            let versions = versions.next().unwrap_or_default();
            let StepRequest::Blob(kind, spec, Some(existing_object)) = &step.request else { return true };
            // Version 0 means that the dry run gave no result: the step was rejected.
            if versions.number == 0 {
                return true;
            }
            if Some(versions.number) != existing_object.content_version {
                let new_content = if *kind == BlobKind::Config { config_content_as_json(spec) } else { Value::Null };
                step.changes.push(Change { field: DATA_FIELD.to_owned(), before: Value::Null, after: new_content });
                services.extend(versions.services);
                if !belongs_to_stack(existing_object.spec.labels.as_ref(), &self.stack) {
                    step.refused = Some(format!(
                        "it has other content, and does not belong to stack {}. Give it another `name`, or declare it `external` and \
                         change it with `skep {kind} update`",
                        self.stack
                    ));
                }
            }
            step.action = Action::Update;
            !step.changes.is_empty()
        });
        services
    }

    /// The number of steps that the swarm will refuse.
    pub fn refusals(&self) -> usize {
        self.steps.iter().filter(|step| step.refused.is_some()).count()
    }

    /// Returns the otherwise unchanged services that need an update because they mount a pinned version of a secret or config whose content
    /// the plan changes. This is computed here because the managers' list of affected services omits jobs.
    pub(super) fn unchanged_services_to_update(&self) -> Vec<Service> {
        let changed_objects =
            self.steps.iter().filter(|step| step.changes.iter().any(|change| change.field == DATA_FIELD));
        let existing_object_id = |step: &Step| {
            if let StepRequest::Blob(_, _, Some(existing_object)) = &step.request {
                Some(existing_object.id.clone())
            } else {
                None
            }
        };
        let changed_objects: BTreeSet<String> = changed_objects.filter_map(existing_object_id).collect();
        let uses_changed_content = |service: &&Service| {
            let containers = service.spec.task_template.container_spec.iter();
            let mut files = containers.flat_map(|it| it.secrets.iter().chain(&it.configs)).flatten();
            files.any(|file| {
                file.content_version.is_some()
                    && file.secret_id.iter().chain(&file.config_id).any(|object_id| changed_objects.contains(object_id))
            })
        };
        let dormant_services = self.dormant.values().filter_map(|request| {
            if let StepRequest::Service(_, service) = request { service.as_deref() } else { None }
        });
        dormant_services.filter(uses_changed_content).cloned().collect()
    }

    /// Adds the services that change because a secret or config does. The stack's own services are updated in plan order like any other.
    /// The managers update services outside the stack together with the secret or config.
    pub(super) fn add_dependent_services(&mut self, services: Vec<Service>) {
        let planned_services = self.steps.iter().filter(|step| step.kind == Kind::Service);
        let mut planned_services: BTreeMap<String, Action> =
            planned_services.map(|step| (step.name.clone(), step.action)).collect();
        for service in services {
            let name = service.name().to_owned();
            match planned_services.get(&name) {
                Some(Action::Remove) => continue,
                Some(_) => {}
                None => {
                    let request = self.dormant.remove(&name).unwrap_or(StepRequest::Nothing);
                    planned_services.insert(name.clone(), Action::Update);
                    self.steps.push(new_step(Kind::Service, name, Action::Update, request));
                }
            }
            // Treat the change as a forced service update, because no task has the new content yet.
            self.changed.entry(service.id).or_insert(service.spec).task_template.force_update += 1;
        }
        self.unchanged.retain(|name| !planned_services.contains_key(name));
        order::sort_plan_steps(self);
    }

    /// Adds warnings about jobs that will run again, or that a rollback restores without running them.
    pub(super) fn add_job_warnings(&mut self) {
        if self.rollback.as_ref().is_some_and(|rollback| rollback.run_jobs) {
            for (name, request) in &self.dormant {
                if matches!(request, StepRequest::Service(spec, _) if is_job(spec) && spec.schedule.is_none()) {
                    self.warnings.push(format!(
                        "{name} is unchanged, so --run-jobs does not run it: use `skep service update --force {name}`"
                    ));
                }
            }
        }
        if self.rollback.as_ref().is_none_or(|rollback| rollback.run_jobs) {
            return self.warnings.extend(self.changed.values().filter_map(job_rerun_warning));
        }
        for step in &mut self.steps {
            if matches!(&step.request, StepRequest::Service(spec, _) if is_job(spec) && spec.schedule.is_none()) {
                self.warnings.push(format!("{} is a job: it does not run again without --run-jobs", step.name));
                if step.action == Action::Replace {
                    (step.action, step.tasks) = (Action::Update, Vec::new());
                }
            }
        }
    }

    /// Records the tasks to replace, keyed by service name.
    pub(super) fn set_replaced_tasks(&mut self, mut replaced_tasks: BTreeMap<String, Vec<String>>) {
        let specs_by_name: BTreeMap<_, _> = self.changed.values().map(|spec| (spec.name.as_deref(), spec)).collect();
        for step in self.steps.iter_mut().filter(|step| step.kind == Kind::Service) {
            if let Some(tasks) = replaced_tasks.remove(&step.name).filter(|tasks| !tasks.is_empty()) {
                (step.tasks, step.action) = (tasks, Action::Replace);
                let spec = specs_by_name.get(&Some(step.name.as_str()));
                // A job reruns all its tasks, so rolling-update parallelism and order do not apply to it.
                if let Some(spec) = spec.filter(|spec| !is_job(spec)) {
                    let update_config = spec.update_config.clone().unwrap_or_default();
                    step.parallelism = Some(update_config.parallelism.unwrap_or(1));
                    step.order = update_config.order;
                }
            }
        }
    }
}

/// The warning for a job that is updated: it runs again, however small the change.
pub(super) fn job_rerun_warning(spec: &ServiceSpec) -> Option<String> {
    let name = spec.name.as_deref().unwrap_or_default();
    (is_job(spec) && spec.schedule.is_none()).then(|| format!("{name} is a job: it runs again"))
}

pub(super) fn is_job(spec: &ServiceSpec) -> bool {
    spec.mode.replicated_job.is_some() || spec.mode.global_job.is_some()
}

/// Plans a deploy or a rollback, including the stack description that its release will store.
pub(super) fn build_release_plan(prepared_stack: &Prepared, stack_state: &mut State) -> Result<Plan> {
    let restore_steps =
        prepared_stack.rollback.as_ref().map(|rollback| rollback.restore_versions(stack_state)).unwrap_or_default();
    let mut desired = prepared_stack.desired.clone();
    desired.services.iter_mut().for_each(|spec| spec.is_complete = prepared_stack.rollback.is_none());
    let mut release_plan = build_stack_plan(&prepared_stack.stack, desired, stack_state, prepared_stack.prune)?;
    if let Some(rollback) = &prepared_stack.rollback {
        release_plan.steps.retain(|step| step.action != Action::Remove || rollback.removable.contains(&step.name));
        release_plan.steps.splice(..0, restore_steps);
    }
    let ended_backups = ended_backups(&release_plan, stack_state);
    // A rollback is urgent, and has no file in which the policy could be declared.
    if prepared_stack.rollback.is_none() && !ended_backups.is_empty() {
        let remedy = "or first remove it with `skep service update --volume-backup-rm`";
        return Err(crate::error::Error::bad_argument(format!("{}, {remedy}", ended_backups.join("; "))));
    }
    release_plan.warnings.extend(ended_backups);
    let removed_services =
        release_plan.steps.iter().filter(|step| step.action == Action::Remove).map(|step| step.name.clone());
    let stack_document = Document::new(&prepared_stack.desired, stack_state, &Vec::from_iter(removed_services));
    Ok(Plan { document: Some(stack_document), rollback: prepared_stack.rollback.clone(), ..release_plan })
}

/// The backup policies that end with a removed service although their volumes stay in use.
fn ended_backups(plan: &Plan, state: &State) -> Vec<String> {
    let (mut removed_specs, mut new_specs) = (Vec::new(), Vec::new());
    let mut remaining_services = BTreeMap::from_iter(&state.services);
    for step in &plan.steps {
        match &step.request {
            StepRequest::Service(spec, None) => new_specs.push(&**spec),
            StepRequest::Removal(_) => {
                removed_specs.extend(remaining_services.remove(&step.name).map(|service| &service.spec))
            }
            _ => {}
        }
    }
    new_specs
        .extend(remaining_services.into_values().map(|service| plan.changed.get(&service.id).unwrap_or(&service.spec)));
    backups::ended_backup_warnings(&removed_specs, &new_specs)
}

/// Computes the steps that deploy a stack.
///
/// # Errors
/// A service specification is invalid.
pub(super) fn build_stack_plan(
    stack: &str,
    mut desired_stack: DesiredStack,
    state: &State,
    prune: bool,
) -> Result<Plan> {
    desired_stack.services.iter_mut().for_each(|spec| state.resolve_names_to_ids(spec));
    let pruned_services = state.services.keys().filter(|name| prune && !desired_stack.has_service(name));
    let pruned_services: Vec<String> = pruned_services.cloned().collect();
    let mut plan = Plan {
        stack: stack.to_owned(),
        index: compute_plan_hash(stack, &desired_stack, &pruned_services, state),
        warnings: desired_stack.warnings,
        ..Plan::default()
    };
    let remedy = format!("remove it with its stack by `skep stack rm {stack}`, or give it another name");
    for mut request in desired_stack.networks {
        match state.networks.get(&request.name).filter(|network| network.scope == "swarm") {
            Some(existing_object) => {
                plan.warnings.extend(drift::network_drift_warning(&request, existing_object, &remedy)?)
            }
            None => {
                reserve_static_addresses(&mut request, &desired_stack.services);
                let name = request.name.clone();
                plan.steps.push(new_step(Kind::Network, name, Action::Create, StepRequest::Network(Box::new(request))));
            }
        }
    }
    for (kind, mut spec) in desired_stack.secrets_and_configs {
        let existing_object = state.secrets_or_configs(kind).get(spec.name.as_deref().unwrap_or_default());
        // A deploy does not take over what is another stack's, or no stack's.
        if let Some(foreign) = existing_object.filter(|it| !belongs_to_stack(it.spec.labels.as_ref(), stack)) {
            spec.labels.clone_from(&foreign.spec.labels);
        }
        plan.steps.push(plan_secret_or_config(kind, spec, existing_object));
    }
    // Removals come first: other services may be about to take their ports and addresses.
    for name in pruned_services {
        let id = state.services.get(&name).map(|service| service.id.clone()).unwrap_or_default();
        plan.steps.push(new_step(Kind::Service, name, Action::Remove, StepRequest::Removal(id)));
    }
    for spec in desired_stack.services {
        let name = spec.name.clone().unwrap_or_default();
        match state.services.get(&name) {
            None => {
                let image = spec.task_template.container_spec.as_ref().and_then(|container| container.image.as_ref());
                let mut changes = Vec::new();
                diff_json(IMAGE_FIELD, &Value::Null, &json!(image), &mut changes);
                diff_json("Routes", &Value::Null, &json!(spec.routes), &mut changes);
                let gained_privileges = privileges::gained_host_privileges(None, &spec);
                let create_step =
                    new_step(Kind::Service, name, Action::Create, StepRequest::Service(Box::new(spec), None));
                plan.steps.push(Step { changes, grants: gained_privileges, ..create_step });
            }
            Some(existing_object) => match plan_existing_service(name.clone(), spec.clone(), existing_object)? {
                Some((plan_step, new_spec)) => {
                    plan.steps.push(plan_step);
                    plan.changed.insert(existing_object.id.clone(), new_spec);
                }
                None => {
                    plan.dormant.insert(
                        name.clone(),
                        StepRequest::Service(Box::new(spec), Some(Box::new(existing_object.clone()))),
                    );
                    plan.unchanged.push(name);
                }
            },
        }
    }
    order::sort_plan_steps(&mut plan);
    Ok(plan)
}

pub(super) fn new_step(kind: Kind, name: String, action: Action, request: StepRequest) -> Step {
    let (changes, tasks) = (Vec::new(), Vec::new());
    Step {
        kind,
        name,
        action,
        changes,
        tasks,
        parallelism: None,
        order: None,
        grants: Vec::new(),
        refused: None,
        request,
    }
}

fn plan_secret_or_config(kind: BlobKind, spec: BlobSpec, existing_object: Option<&Blob>) -> Step {
    let step_kind = if kind == BlobKind::Config { Kind::Config } else { Kind::Secret };
    let name = spec.name.clone().unwrap_or_default();
    let mut changes = Vec::new();
    if let Some(existing_object) = existing_object {
        diff_json("Labels", &json!(existing_object.spec.labels), &json!(spec.labels), &mut changes);
    }
    let action = if existing_object.is_some() { Action::Compare } else { Action::Create };
    let request = StepRequest::Blob(kind, Box::new(spec), existing_object.cloned().map(Box::new));
    Step { changes, ..new_step(step_kind, name, action, request) }
}

/// A config's content, for display.
pub(super) fn config_content_as_json(spec: &BlobSpec) -> Value {
    json!(spec.data.as_ref().map(|data| String::from_utf8_lossy(&data.0)))
}

/// The plan for updating one service.
pub(super) fn single_service_plan(id: String, comparison: Comparison, warnings: Vec<String>) -> Plan {
    let name = comparison.before.name.clone().unwrap_or_default();
    let mut plan = Plan { warnings, ..Plan::default() };
    plan.warnings.extend(job_rerun_warning(&comparison.after));
    match build_service_update_step(name.clone(), comparison, StepRequest::Nothing) {
        Some((update_step, new_spec)) => {
            plan.steps.push(update_step);
            plan.changed.insert(id, new_spec);
        }
        None => plan.unchanged.push(name),
    }
    plan
}

fn plan_existing_service(
    name: String,
    spec: ServiceSpec,
    existing_service: &Service,
) -> Result<Option<(Step, ServiceSpec)>> {
    let spec_comparison = Comparison::new(&existing_service.spec, &spec)?;
    Ok(build_service_update_step(
        name,
        spec_comparison,
        StepRequest::Service(Box::new(spec), Some(Box::new(existing_service.clone()))),
    ))
}

/// The update step and the resulting service; `None` if the service is unchanged.
fn build_service_update_step(
    name: String,
    Comparison { before: old_spec, after: updated_spec }: Comparison,
    request: StepRequest,
) -> Option<(Step, ServiceSpec)> {
    if old_spec == updated_spec {
        return None;
    }
    let mut changes = Vec::new();
    diff_json("", &json!(old_spec), &json!(updated_spec), &mut changes);
    let (old_mode, new_mode) = (old_spec.mode_word(), updated_spec.mode_word());
    let rejection = (old_mode != new_mode).then(|| {
        format!("service mode change is not allowed: {name} is {old_mode}, and {new_mode} in the file: remove the service first")
    });
    let gained_privileges = privileges::gained_host_privileges(Some(&old_spec), &updated_spec);
    Some((
        Step {
            changes,
            grants: gained_privileges,
            refused: rejection,
            ..new_step(Kind::Service, name, Action::Update, request)
        },
        updated_spec,
    ))
}

/// The fields that differ, each with its path.
pub(super) fn diff_json(path: &str, old_value: &Value, new_value: &Value, changes: &mut Vec<Change>) {
    match (old_value, new_value) {
        (old_value, new_value) if old_value == new_value => {}
        (Value::Object(old_fields), Value::Object(new_fields)) => {
            let added_keys = new_fields.keys().filter(|key| !old_fields.contains_key(*key));
            for key in old_fields.keys().chain(added_keys) {
                let field_value =
                    |fields: &serde_json::Map<String, Value>| fields.get(key).cloned().unwrap_or_default();
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                diff_json(&path, &field_value(old_fields), &field_value(new_fields), changes);
            }
        }
        _ => changes.push(Change { field: path.to_owned(), before: old_value.clone(), after: new_value.clone() }),
    }
}

/// A hash of everything that the plan depends on, except the contents of secrets, which could be guessed from it.
fn compute_plan_hash(stack: &str, desired_stack: &DesiredStack, pruned_services: &[String], state: &State) -> String {
    let services: Vec<_> = state.services.values().map(|service| (&service.id, &service.spec)).collect();
    let networks = state.networks.values().filter(|network| belongs_to_stack(network.labels.as_ref(), stack));
    let networks: Vec<&str> = networks.map(|network| network.id.as_str()).collect();
    let current_objects = state.secrets.values().chain(state.configs.values());
    let current_objects = current_objects.filter(|object| belongs_to_stack(object.spec.labels.as_ref(), stack));
    let current_objects: Vec<_> = current_objects.map(|object| (&object.id, object.content_version)).collect();
    let desired_objects = desired_stack.secrets_and_configs.iter().map(|(kind, spec)| match kind {
        BlobKind::Config => json!(spec),
        _ => json!(BlobSpec { data: None, ..spec.clone() }),
    });
    let desired_objects: Vec<Value> = desired_objects.collect();
    let hash_input = json!([
        services,
        networks,
        current_objects,
        desired_stack.services,
        desired_stack.networks,
        desired_objects,
        pruned_services
    ]);
    let mut plan_hash = Digest::of(hash_input.to_string().as_bytes()).hex();
    plan_hash.truncate(INDEX_LENGTH);
    plan_hash
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::docker::network::Network;
    use crate::host::compose::fixture::project;
    use crate::swarm::stacks::desired::build_desired_stack;

    fn planned(text: &str, state: &State, prune: bool) -> Plan {
        build_stack_plan("app", build_desired_stack(&project(text)).unwrap(), state, prune).unwrap()
    }

    /// The swarm's state after a plan was applied.
    fn done(plan: Plan) -> State {
        let mut state = State::default();
        for step in plan.steps {
            match step.request {
                StepRequest::Service(mut spec, _) => {
                    state.resolve_names_to_ids(&mut spec);
                    let spec = Comparison::new(&spec, &spec).unwrap().after;
                    let service = Service { id: step.name.clone(), spec, ..Service::default() };
                    state.services.insert(step.name, service);
                }
                StepRequest::Network(request) => {
                    let network = Network { name: step.name.clone(), id: step.name.clone(), ..Network::default() };
                    let scope = "swarm".to_owned();
                    state.networks.insert(step.name, Network { scope, driver: request.driver, ..network });
                }
                StepRequest::Blob(kind, spec, _) => {
                    // List responses omit the data.
                    let spec = BlobSpec { data: None, ..*spec };
                    let object =
                        Blob { id: step.name.clone(), spec, content_version: Some(FIRST.number), ..Blob::default() };
                    let objects = if kind == BlobKind::Config { &mut state.configs } else { &mut state.secrets };
                    objects.insert(step.name, object);
                }
                StepRequest::Removal(_) | StepRequest::Nothing => {}
            }
        }
        state
    }

    /// The managers' response for a secret or config that still has its initial content.
    const FIRST: NewVersion = NewVersion { number: 1, services: Vec::new() };

    /// The managers' response for changed content, with the services whose tasks it replaces.
    fn second(services: &[&str]) -> NewVersion {
        NewVersion { number: 2, services: services.iter().map(|id| (*id).to_owned()).collect() }
    }

    /// The plan after the managers have reported all secrets and configs as unchanged.
    fn settled(mut plan: Plan) -> Plan {
        assert!(plan.record_secret_and_config_changes(vec![FIRST; plan.steps.len()]).is_empty());
        plan
    }

    const FILE: &str = "services:\n  web:\n    image: nginx\n    environment: {A: b}\n    configs: [page]\n    depends_on: [db]\n  \
                        db: {image: db}\nconfigs:\n  page: {content: hello}\n";

    #[test]
    fn redeploying_unchanged_stack_file_plans_no_steps() {
        let first = planned(FILE, &State::default(), false);
        let created: Vec<_> = first.steps.iter().map(|step| (step.kind, step.name.as_str())).collect();
        let expected = [
            (Kind::Network, "app_default"),
            (Kind::Config, "app_page"),
            (Kind::Service, "app_db"),
            (Kind::Service, "app_web"),
        ];
        assert_eq!(created, expected);
        let state = done(first.clone());
        let replanned = settled(planned(FILE, &state, true));
        assert!(replanned.is_empty(), "{:?}", replanned.steps);
        assert_eq!(replanned.unchanged, ["app_db", "app_web"]);
        assert_ne!(replanned.index, first.index, "the stack is there");
        assert_eq!(replanned.index, planned(FILE, &state, true).index);
        // Only the managers can confirm that the config's content is unchanged.
        assert!(!planned(FILE, &state, true).is_empty());
    }

    #[test]
    fn stack_plan_lists_changed_fields_and_prunes_removed_services() {
        let state = done(planned(FILE, &State::default(), false));
        let text = FILE
            .replace("A: b", "A: c")
            .replace("hello", "bye")
            .replace("  db: {image: db}\n", "")
            .replace("    depends_on: [db]\n", "");
        let mut plan = planned(&text, &state, true);
        plan.record_secret_and_config_changes(vec![second(&[])]);
        let steps: Vec<_> = plan.steps.iter().map(|step| (step.action, step.name.as_str())).collect();
        let expected = [(Action::Update, "app_page"), (Action::Remove, "app_db"), (Action::Update, "app_web")];
        assert_eq!(steps, expected);
        let fields: Vec<&str> = plan.steps[2].changes.iter().map(|change| change.field.as_str()).collect();
        assert_eq!(fields, ["TaskTemplate.ContainerSpec.Env", "After"]);
        assert_eq!(plan.steps[0].changes[0].after, "bye");
        let keeping = planned(&text, &state, false);
        assert!(keeping.steps.iter().all(|step| step.action != Action::Remove));
        assert_ne!(keeping.index, plan.index, "who was shown the one must not get the other");
    }

    #[test]
    fn stack_plan_shows_the_image_of_new_services_and_the_update_policy_of_changed_ones() {
        let first = planned(FILE, &State::default(), false);
        let image = Change { field: IMAGE_FIELD.to_owned(), before: Value::Null, after: json!("nginx") };
        assert_eq!(first.steps[3].changes, [image]);
        let text = FILE.replace("A: b}", "A: c}\n    deploy: {update_config: {parallelism: 2, order: start-first}}");
        let mut plan = settled(planned(&text, &done(first), false));
        plan.set_replaced_tasks(BTreeMap::from([("app_web".to_owned(), vec!["app_web.1".to_owned()])]));
        let step = &plan.steps[0];
        assert_eq!(
            (step.action, step.parallelism, step.order.as_deref()),
            (Action::Replace, Some(2), Some("start-first"))
        );
    }

    #[test]
    fn stack_plan_releases_route_before_another_service_takes_it() {
        let file = |api: &str, web: &str| {
            format!(
                "services:\n  api: {{image: i, x-skep: {{routes: [{api}]}}}}\n  web: {{image: i, x-skep: {{routes: [{web}]}}}}\n"
            )
        };
        let state = done(planned(&file("'a:80'", "'w:80'"), &State::default(), false));
        let steps = planned(&file("'w:80'", ""), &state, false).steps;
        assert_eq!(Vec::from_iter(steps.iter().map(|step| &step.name)), ["app_web", "app_api"]);
    }

    #[test]
    fn stack_plan_marks_service_mode_change_as_rejected() {
        let state = done(planned("services: {web: {image: a}}\n", &State::default(), false));
        let plan = planned("services: {web: {image: a, deploy: {mode: global}}}\n", &state, false);
        assert!(plan.steps[0].refused.as_ref().unwrap().contains("app_web is replicated, and global in the file"));
    }

    #[test]
    fn secret_content_is_compared_by_managers_and_omitted_from_plan() {
        let project =
            |text: &str| format!("services: {{web: {{image: a, secrets: [s]}}}}\nsecrets:\n  s: {{content: {text}}}\n");
        let state = done(planned(&project("hunter2"), &State::default(), false));
        let mut plan = planned(&project("hunter3"), &state, false);
        assert_eq!((plan.steps[0].action, plan.is_empty()), (Action::Compare, false));
        assert_eq!(plan.index, planned(&project("hunter4"), &state, false).index);
        plan.record_secret_and_config_changes(vec![second(&[])]);
        assert_eq!((plan.steps[0].action, plan.steps[0].changes[0].field.as_str()), (Action::Update, DATA_FIELD));
        assert!(!serde_json::to_string(&plan).unwrap().contains("hunter"));
    }

    #[test]
    fn stack_plan_lists_services_replaced_by_config_change() {
        let state = done(planned(FILE, &State::default(), false));
        let mut plan = planned(&FILE.replace("hello", "bye"), &state, false);
        let replaced = plan.record_secret_and_config_changes(vec![second(&["app_web"])]);
        plan.add_dependent_services(replaced.iter().map(|id| state.services[id].clone()).collect());
        assert_eq!(plan.changed["app_web"].task_template.force_update, 1, "each of its tasks is an old one");
        plan.set_replaced_tasks(BTreeMap::from([("app_web".to_owned(), vec!["app_web.1".to_owned()])]));
        let steps: Vec<_> = plan.steps.iter().map(|step| (step.action, step.name.as_str())).collect();
        assert_eq!(steps, [(Action::Update, "app_page"), (Action::Replace, "app_web")]);
        assert_eq!(plan.steps[1].tasks, ["app_web.1"]);
        assert!(matches!(plan.steps[1].request, StepRequest::Service(..)), "it is updated in its turn");
        assert_eq!(plan.unchanged, ["app_db"]);
    }

    #[test]
    fn stack_plan_skips_the_content_comparison_for_a_rejected_secret_or_config() {
        let state = done(planned(FILE, &State::default(), false));
        let mut plan = planned(FILE, &state, false);
        plan.steps[0].record_rejection("too long".to_owned());
        assert!(plan.record_secret_and_config_changes(Vec::new()).is_empty());
        assert_eq!(plan.steps[0].action, Action::Update);
    }
}

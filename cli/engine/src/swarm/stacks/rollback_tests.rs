//! Documents, rollbacks and diffs, on a model of the swarm's state.
#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};
use skep_cluster_api::{Release, ReleaseAction, ReleaseBlob, ReleaseService, ReleaseStage, ReleaseState};

use super::desired::{DesiredStack, build_desired_stack};
use super::document::Document;
use super::plan::{Action, Plan, StepRequest, build_release_plan};
use super::rollback::{RollBackStack, prepare_rollback};
use super::round_trip_tests::fixture_stacks;
use super::state::State;
use super::{Prepared, diff};
use crate::docker::blob::{Blob, BlobSpec, ContentVersion};
use crate::docker::network::Network;
use crate::docker::service::{Service, ServiceSpec};
use crate::error::Result;
use crate::host::compose::fixture::project;
use crate::swarm::blobs::BlobKind;
use crate::swarm::services::ValidatedSpec;
use crate::swarm::services::compare::Comparison;

#[derive(Default)]
struct Model {
    state: State,
    history: Vec<Release>,
    documents: Vec<Vec<u8>>,
}

impl Model {
    fn plan(&mut self, desired: &DesiredStack, prune: bool) -> Plan {
        for (kind, name) in &desired.external_blobs {
            self.store_blob(*kind, &BlobSpec { name: Some(name.clone()), ..BlobSpec::default() });
        }
        self.plan_prepared(&Prepared { stack: "app".to_owned(), prune, desired: desired.clone(), rollback: None })
    }

    /// Drops the unchanged secrets and configs, as the managers' dry run does.
    fn plan_prepared(&mut self, prepared: &Prepared) -> Plan {
        let mut plan = build_release_plan(prepared, &mut self.state).unwrap();
        plan.steps.retain(|step| match &step.request {
            StepRequest::Blob(_, spec, Some(old)) => {
                !step.changes.is_empty() || spec.data.is_some() && spec.data != old.spec.data
            }
            _ => true,
        });
        plan
    }

    fn deploy(&mut self, desired: &DesiredStack, prune: bool) {
        let plan = self.plan(desired, prune);
        self.apply(plan);
    }

    fn release(&self, number: usize) -> (Release, DesiredStack) {
        (self.history[number - 1].clone(), Document::decode(&self.documents[number - 1]).unwrap())
    }

    fn plan_rollback(&mut self, number: usize, with_secrets: bool) -> Result<Plan> {
        let ((release, desired), options) =
            (self.release(number), RollBackStack { with_secrets, ..Default::default() });
        Ok(self.plan_prepared(&prepare_rollback(&release, desired, &self.history, &self.state, options)?))
    }

    fn store_blob(&mut self, kind: BlobKind, spec: &BlobSpec) {
        let blobs = if kind == BlobKind::Config { &mut self.state.configs } else { &mut self.state.secrets };
        let name = spec.name.clone().unwrap();
        let blob = blobs.entry(name.clone()).or_insert(Blob { id: format!("id-{name}"), ..Blob::default() });
        if blob.content_version.is_none() || spec.data.is_some() && spec.data != blob.spec.data {
            let versions = blob.content_versions.get_or_insert_default();
            let number = versions.len() as u64 + 1;
            versions.push(ContentVersion { number, ..ContentVersion::default() });
            blob.content_version = Some(number);
        }
        blob.spec = BlobSpec { data: spec.data.clone().or(blob.spec.data.take()), ..spec.clone() };
    }

    fn apply(&mut self, plan: Plan) {
        let mut names = plan.unchanged;
        for step in plan.steps {
            let id = format!("id-{}", step.name);
            match step.request {
                StepRequest::Service(mut spec, current) => {
                    self.state.resolve_names_to_ids(&mut spec);
                    let spec = Comparison::new(current.as_ref().map_or(&*spec, |it| &it.spec), &spec).unwrap().after;
                    self.state.services.insert(step.name.clone(), Service { id, spec, ..Service::default() });
                    names.push(step.name);
                }
                StepRequest::Network(request) => {
                    let (name, internal, options) = (request.name, request.internal, request.options);
                    let network =
                        Network { id, name, internal, options, scope: "swarm".to_owned(), ..Network::default() };
                    self.state.networks.insert(step.name, network);
                }
                StepRequest::Blob(kind, spec, _) => self.store_blob(kind, &spec),
                StepRequest::Removal(_) => drop(self.state.services.remove(&step.name)),
                StepRequest::Nothing => {}
            }
        }
        let blobs =
            self.state.secrets.iter().map(|it| (true, it)).chain(self.state.configs.iter().map(|it| (false, it)));
        let version = |(is_secret, (name, blob)): (bool, (&String, &Blob))| ReleaseBlob {
            id: blob.id.clone(),
            name: name.clone(),
            is_secret,
            version: blob.content_version.unwrap(),
        };
        self.history.push(Release {
            stack: plan.stack,
            number: self.history.len() as u64 + 1,
            state: ReleaseState::Succeeded.into(),
            services: names.into_iter().map(|name| ReleaseService { name, ..ReleaseService::default() }).collect(),
            blobs: blobs.map(version).collect(),
            ..Release::default()
        });
        self.documents.push(plan.document.unwrap().encode().unwrap());
    }
}

fn stack(text: &str) -> DesiredStack {
    build_desired_stack(&project(text)).unwrap()
}

fn steps(plan: &Plan) -> Vec<(Action, &str)> {
    plan.steps.iter().map(|step| (step.action, step.name.as_str())).collect()
}

/// Returns the services of `full` with only an image and their mode.
fn minimal_version(full: &DesiredStack) -> DesiredStack {
    let mut minimal = stack("services: {a: {image: other}}");
    let template = minimal.services.remove(0);
    let reduce =
        |spec: &ServiceSpec| ServiceSpec { name: spec.name.clone(), mode: spec.mode.clone(), ..template.clone() };
    DesiredStack { services: full.services.iter().map(reduce).collect(), ..minimal }
}

/// Copies as much of `value` to the object or array at `parent` as leaves the spec valid.
fn copy_valid_parts(spec: &mut Value, parent: &str, value: &Value) {
    let is_valid = |spec: &Value| serde_json::from_value(spec.clone()).is_ok_and(|it| ValidatedSpec::new(&it).is_ok());
    let fields = value.as_object().into_iter().flatten().map(|(key, part)| (key.as_str(), part));
    for (key, part) in fields.chain(value.as_array().into_iter().flatten().map(|part| ("", part))) {
        let (mut candidate, previous) = (spec.clone(), spec.clone());
        match candidate.pointer_mut(parent).unwrap() {
            Value::Array(items) => items.push(part.clone()),
            object => object[key] = part.clone(),
        }
        if is_valid(&candidate) {
            *spec = candidate;
        } else if let Value::Object(object) = spec.pointer_mut(parent).unwrap()
            && (part.is_object() || part.is_array())
        {
            object.entry(key).or_insert(if part.is_object() { json!({}) } else { json!([]) });
            copy_valid_parts(spec, &format!("{parent}/{key}"), part);
            if !is_valid(spec) {
                *spec = previous;
            }
        }
    }
}

/// The fixture with every Compose key has some that only the validation of a service rejects.
fn valid_fixtures() -> Vec<DesiredStack> {
    let mut fixtures = fixture_stacks("app");
    for spec in fixtures.iter_mut().flat_map(|it| &mut it.services).filter(|spec| ValidatedSpec::new(spec).is_err()) {
        let mut valid = json!({ "TaskTemplate": { "ContainerSpec": { "Image": "i" } } });
        copy_valid_parts(&mut valid, "", &json!(spec));
        *spec = serde_json::from_value(valid).unwrap();
    }
    fixtures
}

#[test]
fn stack_plan_is_empty_after_rollback_for_every_fixture() {
    let (fixtures, mut differences) = (valid_fixtures(), Vec::new());
    assert!(fixtures.len() >= 6);
    for (full, next) in fixtures.iter().zip(fixtures.iter().cycle().skip(1)) {
        let minimal = &minimal_version(full);
        // The model keeps only the current content, so it cannot restore versions.
        let mut next = next.clone();
        next.secrets_and_configs
            .retain(|(kind, spec)| !full.secrets_and_configs.iter().any(|it| it.0 == *kind && it.1.name == spec.name));
        for (a, b) in [(full, minimal), (minimal, full), (full, &next)] {
            for has_history in [true, false] {
                let mut model = Model::default();
                model.deploy(a, false);
                if !has_history {
                    model.documents[0] = Document::new(&DesiredStack::default(), &model.state, &[]).encode().unwrap();
                }
                let mut expect_empty = |stage: &str, plan: Plan| {
                    differences
                        .extend(plan.steps.iter().map(|step| format!("{stage}, {has_history}: {}", json!(step))));
                };
                expect_empty("before", model.plan_rollback(1, false).unwrap());
                model.deploy(b, true);
                let rollback = model.plan_rollback(1, false).unwrap();
                assert!(!rollback.is_empty());
                model.apply(rollback);
                expect_empty("after", model.plan(a, true));
                model.deploy(a, true);
                let mut diff = diff::diff(&model.release(1), &model.release(4)).unwrap();
                // The secrets and configs of the second release remain.
                diff.steps.retain(|step| !step.changes.is_empty());
                expect_empty("diff", diff);
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

fn with_files(secret: &str, config: &str) -> DesiredStack {
    stack(&format!(
        "services: {{web: {{image: a, secrets: [s], configs: [c]}}}}\nsecrets: {{s: {{content: {secret}}}}}\n\
         configs: {{c: {{content: {config}}}}}"
    ))
}

#[test]
fn stored_stack_release_does_not_depend_on_secret_values() {
    let mut model = Model::default();
    model.deploy(&with_files("first", "c"), false);
    model.deploy(&with_files("second", "c"), false);
    assert_eq!(model.documents[0], model.documents[1]);
    assert!(Document::decode(b"{\"Format\":2}").unwrap_err().to_string().contains("newer version"));
    assert!(Document::decode(&model.documents[0][..40]).unwrap_err().to_string().contains("damaged"));
}

#[test]
fn stack_rollback_keeps_a_secret_that_has_replaced_another_at_its_target() {
    let version = |number: u8| {
        stack(&format!(
            "services: {{web: {{image: 'a:{number}', secrets: [s]}}}}\nsecrets: {{s: {{name: key_{number}, content: x}}}}"
        ))
    };
    let mut model = Model::default();
    (1..=2).for_each(|number| model.deploy(&version(number), false));
    let mut changes = |with_secrets| {
        let plan = model.plan_rollback(1, with_secrets).unwrap();
        format!("{:?}", Vec::from_iter(plan.steps.iter().flat_map(|step| &step.changes)))
    };
    let (plain, with_secrets) = (changes(false), changes(true));
    assert!(plain.contains("a:1") && !plain.contains("key_1"), "{plain}");
    assert!(with_secrets.contains("key_1"), "{with_secrets}");
    model.state.secrets.remove("key_1");
    assert!(model.plan_rollback(1, false).unwrap().warnings[0].contains("key_2 stays in place of key_1"));
}

#[test]
fn stack_rollback_restores_secret_only_on_request_and_if_still_stored() {
    let mut model = Model::default();
    model.deploy(&with_files("first", "one"), false);
    model.deploy(&with_files("second", "two"), false);
    let plan = model.plan_rollback(1, false).unwrap();
    assert_eq!(steps(&plan), [(Action::Compare, "app_c")]);
    assert!(plan.warnings[0].contains("secret app_s keeps its current value"));
    assert_eq!(model.plan_rollback(1, true).unwrap().rollback.unwrap().versions, model.history[0].blobs[..1]);
    model.state.secrets.get_mut("app_s").unwrap().id = "another".to_owned();
    assert!(model.plan_rollback(1, true).unwrap_err().to_string().contains("no longer kept"));
    model.state.secrets.clear();
    assert!(model.plan_rollback(1, false).unwrap_err().to_string().contains("secret app_s was removed"));
}

#[test]
fn stack_rollback_restores_large_config_by_version() {
    let mut model = Model::default();
    model.deploy(&with_files("s", &"x".repeat(600_000)), false);
    model.deploy(&with_files("s", "small"), false);
    assert!(model.documents[0].len() < 10_000);
    assert_eq!(model.plan_rollback(1, false).unwrap().rollback.unwrap().versions, model.history[0].blobs[1..]);
}

#[test]
fn stack_rollback_removes_only_services_added_by_later_releases() {
    let mut model = Model::default();
    for name in ["db", "web", "added"] {
        model.deploy(&stack(&format!("services: {{{name}: {{image: a}}}}")), false);
    }
    model.state.services.insert("manual".to_owned(), Service::default());
    let (action, stage) = (ReleaseAction::Remove.into(), ReleaseStage::Skipped.into());
    model.history[2].services.push(ReleaseService { name: "manual".into(), action, stage, ..Default::default() });
    let plan = model.plan_rollback(2, false).unwrap();
    assert_eq!(steps(&plan), [(Action::Remove, "app_added")]);
    assert_eq!(plan.warnings[0], "manual stays, because no release created it");
}

#[test]
fn stack_diff_reports_update_for_scaling_and_replace_for_image_change() {
    let mut model = Model::default();
    model.deploy(&stack("services: {a: {image: a}, b: {image: b}, c: {image: c}}"), true);
    model.deploy(&stack("services: {a: {image: a, scale: 2}, b: {image: new}, d: {image: d}}"), true);
    let expected =
        [(Action::Remove, "app_c"), (Action::Update, "app_a"), (Action::Replace, "app_b"), (Action::Create, "app_d")];
    assert_eq!(steps(&diff::diff(&model.release(1), &model.release(2)).unwrap()), expected);
}

#[test]
fn stack_rollback_does_not_skip_job_that_never_completed() {
    let mut model = Model::default();
    model.deploy(&stack("services: {migrate: {image: a, deploy: {mode: replicated-job}}}"), false);
    model.history[0].set_state(ReleaseState::Failed);
    model.history[0].services[0].set_stage(ReleaseStage::Failed);
    assert!(model.plan_rollback(1, false).unwrap_err().to_string().contains("--run-jobs"));
    let ((release, desired), options) = (model.release(1), RollBackStack { run_jobs: true, ..Default::default() });
    prepare_rollback(&release, desired, &model.history, &model.state, options).unwrap();
    model.history[0].services[0].set_stage(ReleaseStage::Done);
    model.plan_rollback(1, false).unwrap();
}

#[test]
fn stack_service_rename_that_drops_a_backup_is_refused() {
    let file = |name: &str, volume: &str| {
        stack(&format!("services: {{{name}: {{image: a, volumes: ['d:/d']}}}}\nvolumes: {{d: {{{volume}}}}}"))
    };
    let backup = "x-skep: {backup: [{target: t, schedule: '0 3 * * *'}]}";
    let mut model = Model::default();
    model.deploy(&file("web", backup), true);
    // The model stores no driver, which would cause another warning.
    model.state.networks.clear();
    assert_eq!(model.plan(&file("api", backup), true).warnings.concat(), "");
    let renamed = Prepared { stack: "app".to_owned(), prune: true, desired: file("api", ""), rollback: None };
    let error = build_release_plan(&renamed, &mut model.state).err().unwrap();
    assert!(error.to_string().starts_with("volume app_d loses its backup"), "{error}");
}

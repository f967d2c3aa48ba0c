//! Stores the image that a build has made, and carries the results of its steps in an image for `--cache-to` and `--cache-from`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use skep_image::{Digest, HeldImage, ImageId, Platform, Reference, StepResult, Workspace};

use crate::Build;
use crate::dockerfile::settings::EditedConfig;
use crate::error::Result;
use crate::execute::Built;
use crate::layer::Changes;
use crate::plan::Stage;
use crate::tree::Tree;

/// The field of a cache image's configuration that has the results.
const RESULTS_FIELD: &str = "skep.steps";
/// The fields of the base image's configuration that do not describe the new image.
const STALE_FIELDS: [&str; 7] =
    ["comment", "container", "container_config", "docker_version", "id", "parent", "moby.buildkit.cache.v0"];

/// Stores the last stage as an image.
pub(crate) fn store(build: &Build<'_>, workspace: &Workspace, stages: &[Stage], mut built: Built) -> Result<ImageId> {
    let Stage { base, settings, .. } = &stages[stages.len() - 1];
    let (mut document, mut settings) = (base.document.clone(), settings.clone());
    let labels = build.request.values("label").map(|label| label.split_once('=').unwrap_or((label, "")));
    settings.config.labels.extend(labels.map(|(name, value)| (name.to_owned(), value.to_owned())));
    if build.request.squash {
        squash(workspace, &mut built, base.layers.len())?;
    }
    // The time comes from the cached steps, so that an unchanged build gives the same image ID.
    let mut created = built.history.iter().filter_map(|(_, result)| Some(result.as_ref()?.created)).max();
    let epoch = build
        .request
        .build_argument("SOURCE_DATE_EPOCH")
        .filter(|text| !text.is_empty())
        .map(parse_epoch)
        .transpose()?;
    created = epoch.or(created);
    document.extend(created.map(|time| ("created".to_owned(), json!(time))));

    let mut history = document.get("history").and_then(Value::as_array).cloned().unwrap_or_default();
    let described_layers = history.iter().filter(|entry| entry["empty_layer"] != true).count();
    history.extend((described_layers..base.layers.len()).map(|_| json!({})));
    for (text, result) in &built.history {
        let time = epoch.or(result.as_ref().map(|result| result.created)).map(|time| json!(time));
        let has_layer = result.as_ref().is_some_and(|result| result.layer.is_some());
        let time = time.or_else(|| document.get("created").cloned());
        history.push(without_empty_fields(json!({"created": time, "created_by": text, "empty_layer": !has_layer})));
    }
    let mut config = document.get("config").and_then(Value::as_object).cloned().unwrap_or_default();
    config.extend(to_json(&settings));
    document.insert("config".to_owned(), without_empty_fields(config.into()));
    document.insert("history".to_owned(), history.into());
    document.retain(|name, _| !STALE_FIELDS.contains(&name.as_str()));
    Ok(workspace.store_image(document, &built.layers, None, &build.request.tags)?)
}

fn parse_epoch(text: &str) -> Result<Timestamp, String> {
    let time = text.parse().ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    time.ok_or_else(|| format!("invalid SOURCE_DATE_EPOCH {text:?}: use the seconds since 1970"))
}

/// Replaces the layers above the base image's with one.
fn squash(workspace: &Workspace, built: &mut Built, base_count: usize) -> Result<()> {
    let own_layers = built.layers.split_off(base_count);
    let mut changes = Changes::new(Tree::of_layers(&built.layers));
    own_layers.iter().try_for_each(|layer| changes.apply_overlay(&layer.path, Path::new("")))?;
    let mut results =
        built.history.iter_mut().filter_map(|(_, result)| result.as_mut()).filter(|it| it.layer.is_some());
    if results.next_back().is_some() {
        results.for_each(|result| result.layer = None);
        built.layers.push(changes.stream(&|| true, |archive| workspace.add_layer("--squash", archive))?);
    }
    Ok(())
}

/// The fields of `config` in an image's configuration.
fn to_json(EditedConfig { config, on_build, .. }: &EditedConfig) -> Map<String, Value> {
    let set = |names: &[String]| Value::from_iter(names.iter().map(|name| (name.clone(), json!({}))));
    let fields = [
        ("User", json!(config.user)),
        ("ExposedPorts", set(&config.exposed_ports)),
        ("Env", json!(config.env)),
        ("Entrypoint", json!(config.entrypoint)),
        ("Cmd", json!(config.cmd)),
        ("Volumes", set(&config.volumes)),
        ("WorkingDir", json!(config.working_dir)),
        ("Labels", json!(config.labels)),
        ("StopSignal", json!(config.stop_signal)),
        ("Healthcheck", without_empty_fields(json!(config.healthcheck))),
        ("Shell", json!(config.shell)),
        ("OnBuild", json!(on_build)),
    ];
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Removes empty fields from an object, like Go's `omitempty`.
fn without_empty_fields(mut object: Value) -> Value {
    let empty = [Value::Null, json!(false), json!(0), json!(""), json!([]), json!({})];
    if let Value::Object(fields) = &mut object {
        fields.retain(|_, value| !empty.contains(value));
    }
    object
}

/// The results of steps, by cache key.
#[derive(Debug, Clone, Default)]
pub struct StepResults(pub(crate) BTreeMap<Digest, StepResult>);

impl StepResults {
    /// Adds the results that a cache image carries. Any other image has none.
    pub fn import(&mut self, image: &HeldImage) {
        let results = image.document.get(RESULTS_FIELD).map(BTreeMap::<Digest, StepResult>::deserialize);
        self.0.extend(results.and_then(Result::ok).unwrap_or_default());
    }

    /// Stores a cache image with these results, whose layers the workspace holds.
    ///
    /// # Errors
    /// The store cannot be written.
    pub fn store_image(&self, workspace: &Workspace, name: &Reference) -> Result<ImageId> {
        let diff_ids = BTreeSet::from_iter(self.0.values().filter_map(|result| result.layer));
        let layers = diff_ids.iter().filter_map(|diff_id| workspace.hold_layer(diff_id).transpose());
        let Platform { os, architecture, .. } = Platform::host();
        let fields = [("architecture", json!(architecture)), ("os", json!(os)), (RESULTS_FIELD, json!(self.0))];
        let document = fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        Ok(workspace.store_image(
            document,
            &layers.collect::<Result<Vec<_>, _>>()?,
            None,
            std::slice::from_ref(name),
        )?)
    }
}

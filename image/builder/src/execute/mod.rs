//! Runs a plan: each stage on its own thread, and each step from the cache if its key is there.

mod copy;
mod owner;
mod report;
mod run;
pub(crate) mod ssh;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use jiff::Timestamp;
use serde_json::json;
use skep_common::files::remove_tree;
use skep_image::{Digest, HeldImage, LAYERS_MAX, Layer, Platform, StepResult, Workspace};
use skep_runtime::Runtime;

use self::report::Reporter;
use crate::cache::Cache;
use crate::error::{Error, Result};
use crate::export::StepResults;
use crate::inputs::{self, Provenance, Selection};
use crate::layer::Changes;
use crate::plan::{Action, Origin, Stage};
use crate::tree::{Entry, Tree};
use crate::{Build, Host, NamedContext};

/// Raise this when the same step would give another layer than before.
const KEY_VERSION: u32 = 1;

/// The result of a stage.
#[derive(Debug, Clone, Default)]
pub(crate) struct Built {
    /// Bottom first.
    pub layers: Vec<Layer>,
    /// Identifies the run of the last step that has an action. Its layers would not do: a step also passes on files in cache mounts.
    last_run: Option<(Digest, Timestamp)>,
    /// The text of each instruction since the base image, and its result if it has an action.
    pub history: Vec<(String, Option<StepResult>)>,
}

/// The state of one build.
pub(crate) struct Executor<'a> {
    build: &'a Build<'a>,
    runtime: &'a Runtime,
    workspace: &'a Workspace,
    host: &'a dyn Host,
    cache: Cache,
    started: Timestamp,
    /// The first error. It cancels the other stages.
    failure: OnceLock<Error>,
    tally: Mutex<Tally>,
}

#[derive(Default)]
struct Tally {
    reported_steps: usize,
    results: StepResults,
    /// Whether the cache may have grown.
    has_added: bool,
    /// The cache mounts that `--no-cache` has emptied.
    emptied_mounts: BTreeSet<String>,
}

/// One step that has an action, with what it may read.
struct Task<'a> {
    executor: &'a Executor<'a>,
    /// The result of each stage, once it has ended. `None` means that it has failed.
    stages: &'a [OnceLock<Option<Built>>],
    parent: &'a [Layer],
    parent_run: Option<(Digest, Timestamp)>,
    /// For temporary files. It is removed after the step.
    scratch: OnceLock<PathBuf>,
}

impl<'a> Executor<'a> {
    pub(crate) fn new(
        build: &'a Build<'a>,
        runtime: &'a Runtime,
        workspace: &'a Workspace,
        host: &'a dyn Host,
    ) -> Self {
        let (cache, started) = (Cache::new(runtime), host.now());
        Self { build, runtime, workspace, host, cache, started, failure: OnceLock::new(), tally: Mutex::default() }
    }

    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_wanted(&self) -> bool {
        self.failure.get().is_none() && !self.host.is_canceled()
    }

    /// Starts to report on a step.
    pub(crate) fn step(&self, name: String) -> Reporter<'a> {
        let mut tally = self.tally();
        tally.reported_steps += 1;
        Reporter::new(self.host, tally.reported_steps, name)
    }

    pub(crate) fn load_image(&self, name: &str, platform: &Platform) -> Result<HeldImage> {
        let reporter = self.step(format!("[internal] load {name}"));
        let image = reporter.run(|reporter| self.host.image(name, platform, reporter))?;
        // The store need not list the image, so the cache keeps its layers for the next build.
        for layer in &image.layers {
            let key = Digest::of(layer.diff_id.hex().as_bytes());
            self.tally().has_added |= self.runtime.images().step_result(&key).is_none();
            let result = StepResult { layer: Some(layer.diff_id), created: Timestamp::UNIX_EPOCH };
            self.runtime.images().record_step(&key, result, self.started)?;
        }
        Ok(image)
    }

    /// Runs all stages, and returns the result of the last.
    pub(crate) fn run_stages(&self, stages: &[Stage]) -> Result<Built> {
        let mut results = Vec::from_iter(stages.iter().map(|_| OnceLock::new()));
        let end_stage = |index: usize, result: Result<Built>| {
            results[index].get_or_init(|| result.map_err(|error| self.failure.set(error)).ok());
        };
        std::thread::scope(|scope| {
            for (index, stage) in stages.iter().enumerate() {
                let (end_stage, results) = (&end_stage, &results);
                let work = move || end_stage(index, self.run_stage(stage, results));
                if let Err(error) = std::thread::Builder::new().spawn_scoped(scope, work) {
                    end_stage(index, Err(Error::of(skep_common::ErrorKind::Internal, &error)));
                }
            }
        });
        let target = results.pop().and_then(OnceLock::into_inner).flatten().filter(|_| self.is_wanted());
        target.ok_or_else(|| self.failure.get().cloned().unwrap_or_else(Error::canceled))
    }

    fn run_stage(&self, stage: &Stage, stages: &[OnceLock<Option<Built>>]) -> Result<Built> {
        let count = 1 + stage.steps.iter().filter(|step| step.action.is_some()).count();
        let mut numbers = 1..;
        let mut report = |text: &str| {
            let position = format!("{} {}/{count}", stage.name, numbers.next().unwrap_or_default());
            self.step(format!("[{}] {}", position.trim_start(), text.lines().next().unwrap_or_default()))
        };
        let mut built = match stage.parent {
            Some(parent) => stages[parent].wait().clone().ok_or_else(Error::canceled)?,
            None => Built { layers: stage.base.layers.clone(), ..Built::default() },
        };
        report(&stage.title).run(|_| Ok(()))?;
        for step in &stage.steps {
            let Some(action) = &step.action else {
                built.history.push((step.text.clone(), None));
                continue;
            };
            let task = Task {
                executor: self,
                stages,
                parent: &built.layers,
                parent_run: built.last_run,
                scratch: OnceLock::new(),
            };
            task.wait_for_origins(action)?;
            let outcome = report(&step.text).run(|reporter| task.run(action, reporter));
            task.scratch.get().into_iter().try_for_each(|directory| remove_tree(directory))?;
            let (key, result, layer) = outcome.map_err(|error| error.at(&step.lines))?;
            built.last_run = Some((key, result.created));
            built.layers.extend(layer);
            built.history.push((step.text.clone(), Some(result)));
            if built.layers.len() > LAYERS_MAX {
                let message =
                    format!("max depth exceeded: an image has at most {LAYERS_MAX} layers, so join some steps");
                return Err(Error::from(message).at(&step.lines));
            }
        }
        Ok(built)
    }

    /// Keeps the cache within its limit, and returns the results of all steps.
    pub(crate) fn finish(self) -> StepResults {
        let tally = std::mem::take(&mut *self.tally());
        if tally.has_added
            && let Err(error) = self.cache.collect(self.started)
        {
            tracing::warn!(%error, "cannot remove old records of the build cache");
        }
        tally.results
    }
}

impl Task<'_> {
    /// Waits for the stages that a step reads, so that the step's reported time is its own.
    fn wait_for_origins(&self, action: &Action) -> Result<()> {
        match action {
            Action::Run(run) => {
                run.mounts.iter().flat_map(|mount| &mount.origin).try_for_each(|it| self.tree(it).map(drop))?
            }
            Action::Copy(copy) => _ = self.tree(&copy.origin)?,
            Action::MakeDirectory { .. } => {}
        }
        if self.executor.is_wanted() { Ok(()) } else { Err(Error::canceled()) }
    }

    fn tree(&self, origin: &Origin) -> Result<Tree> {
        let build = self.executor.build;
        match origin {
            Origin::Context => Ok(Tree::of_context(&build.context)),
            Origin::NamedContext(name) => match build.named_contexts.get(name) {
                Some(NamedContext::Files(context)) => Ok(Tree::of_context(context)),
                _ => Err(format!("the context {name} has no files").into()),
            },
            Origin::Stage(index) => self.stages[*index]
                .wait()
                .as_ref()
                .map(|built| Tree::of_layers(&built.layers))
                .ok_or_else(Error::canceled),
        }
    }

    /// A path for a temporary file or directory, which the caller creates.
    fn scratch_path(&self) -> Result<PathBuf> {
        if self.scratch.get().is_none() {
            self.scratch.set(self.executor.workspace.create_directory()?).ok();
        }
        let name = skep_common::names::random_id();
        Ok(self.scratch.wait().join(skep_common::names::short_id(&name)))
    }

    /// Takes the step's result from the cache, or else produces it.
    fn run(&self, action: &Action, reporter: &Reporter<'_>) -> Result<(Digest, StepResult, Option<Layer>)> {
        let Executor { build, runtime, workspace, host, .. } = self.executor;
        let (inputs, key) = self.read_inputs(action)?;
        let stored = runtime.images().step_result(&key);
        let candidates = [stored.as_ref(), build.imported.0.get(&key)].into_iter().flatten();
        for result in candidates.filter(|_| !build.request.no_cache) {
            let layer = result.layer.as_ref().map_or(Ok(None), |diff_id| workspace.hold_layer(diff_id))?;
            if layer.is_some() == result.layer.is_some() {
                reporter.mark_cached();
                self.remember(key, result, stored.is_none())?;
                return Ok((key, result.clone(), layer));
            }
        }
        self.executor.tally().has_added = true;
        let mut changes = Changes::new(Tree::of_layers(self.parent));
        let mut mount_points = Vec::new();
        match action {
            Action::Run(run) => mount_points = self.run_container(run, &inputs, &mut changes, reporter)?,
            Action::Copy(copy) => self.copy_files(copy, &inputs, &mut changes)?,
            Action::MakeDirectory { path, owner } => {
                // As in BuildKit, `USER` may name a user that a later step creates.
                let owner = owner::resolve(&Tree::of_layers(self.parent), owner).unwrap_or_default();
                let path = changes.resolve(Path::new(path))?;
                changes.make_directories(&path, &Entry::directory(owner, host.now().as_second()))?;
            }
        }
        changes.trim(&mount_points)?;
        let add_layer =
            || changes.stream(&|| self.executor.is_wanted(), |archive| workspace.add_layer("of this step", archive));
        let layer = (!changes.is_empty()).then(add_layer).transpose()?;
        let result = StepResult { layer: layer.as_ref().map(|layer| layer.diff_id), created: host.now() };
        // If a file was edited meanwhile, the layer need not be the one that the key describes.
        let is_settled = inputs.iter().all(|input| input.provenance != Provenance::Context);
        if is_settled || self.read_inputs(action).is_ok_and(|(_, new_key)| new_key == key) {
            self.remember(key, &result, true)?;
        }
        Ok((key, result, layer))
    }

    /// Lists the files that a step reads, and computes its cache key.
    fn read_inputs(&self, action: &Action) -> Result<(Vec<Selection>, Digest)> {
        let (now, build) = (self.executor.host.now(), self.executor.build);
        let (inputs, conditions) = match action {
            Action::Run(run) => {
                (self.select_mounted(run)?, json!([self.available_ids(run), build.container.extra_hosts]))
            }
            // The checksum stands for the content, so a cached step needs no download.
            Action::Copy(copy) if copy.checksum.is_none() => (self.select_sources(copy)?, json!([])),
            Action::Copy(_) | Action::MakeDirectory { .. } => (Vec::new(), json!([])),
        };
        let parent = (Vec::from_iter(self.parent.iter().map(|layer| layer.diff_id)), self.parent_run);
        let content = inputs::digest(&inputs, &self.executor.cache, now)?;
        Ok((inputs, Digest::of(json!([KEY_VERSION, parent, action, content, conditions]).to_string().as_bytes())))
    }

    fn remember(&self, key: Digest, result: &StepResult, is_new: bool) -> Result<()> {
        self.executor.runtime.images().record_step(&key, result.clone(), self.executor.started)?;
        let mut tally = self.executor.tally();
        tally.has_added |= is_new;
        tally.results.0.insert(key, result.clone());
        Ok(())
    }
}

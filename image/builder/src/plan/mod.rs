//! Turns a Dockerfile into a graph of stages, whose steps have no variable left. No I/O: the caller resolves images.
//!
//! Only the stages that the target needs are planned. Each comes after the stages that it reads.

mod copy;
mod run;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use skep_image::{HeldImage, Platform};

pub use self::copy::is_git_url;
pub(crate) use self::copy::{Copy, Source};
pub(crate) use self::run::{Mount, MountKind, Run, Sharing};
use crate::dockerfile::settings::EditedConfig;
use crate::dockerfile::{Dockerfile, Instruction, Scope};
use crate::error::{Error, Result};
use crate::{Build, NamedContext, USE_BUILDKIT, context_name};

/// Each stage runs on its own thread.
const STAGES_MAX: usize = 256;
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A stage of the Dockerfile, or an image that an instruction reads.
#[derive(Debug, Clone)]
pub(crate) struct Stage {
    /// The name in progress output; empty in a Dockerfile with one unnamed stage.
    pub name: String,
    /// The `FROM` instruction, for progress output.
    pub title: String,
    /// The index of the stage that this one continues.
    pub parent: Option<usize>,
    /// The image at the start of the chain of parents. Its document has this stage's author.
    pub base: HeldImage,
    pub steps: Vec<Step>,
    pub settings: EditedConfig,
    /// The environment and the build arguments.
    scope: Scope,
}

/// An instruction.
#[derive(Debug, Clone)]
pub(crate) struct Step {
    pub lines: RangeInclusive<usize>,
    /// The text for progress output and for the history. It has neither mounts nor the values of build arguments.
    pub text: String,
    /// `None` if the instruction changes only the image's settings.
    pub action: Option<Action>,
}

/// What a step does to files. Its serialized form is part of the cache key.
#[derive(Debug, Clone, Serialize)]
pub(crate) enum Action {
    Run(Run),
    Copy(Copy),
    MakeDirectory { path: String, owner: String },
}

/// The files that a step reads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    #[default]
    Context,
    NamedContext(String),
    Stage(usize),
}

/// Resolves the name of an image for a platform.
type LoadImage<'a> = &'a mut dyn FnMut(&str, &Platform) -> Result<HeldImage>;

/// Plans a build. The last stage is the target.
pub(crate) fn plan(build: &Build<'_>, load_image: LoadImage<'_>) -> Result<Vec<Stage>> {
    let dockerfile = Dockerfile::parse(&build.dockerfile)?;
    if let Some(syntax) = dockerfile.syntax.as_deref().filter(|syntax| !is_standard_syntax(syntax)) {
        return Err(format!("skep does not support the front end {syntax}: {USE_BUILDKIT}").into());
    }
    if dockerfile.stages.len() > STAGES_MAX {
        return Err(format!("the Dockerfile has more than {STAGES_MAX} stages").into());
    }
    let globals = Scope { escape: dockerfile.escape, ..Scope::default() };
    let (stages, planned, images) = Default::default();
    let mut planner = Planner { build, dockerfile: &dockerfile, load_image, globals, stages, planned, images };
    let target = match build.request.values("target").last().filter(|name| !name.is_empty()) {
        Some(name) => planner.find_stage(name, usize::MAX).ok_or(format!("target stage {name:?} could not be found")),
        None => {
            dockerfile.stages.len().checked_sub(1).ok_or("the Dockerfile has no stage: it must start with FROM".into())
        }
    }?;
    planner.declare_globals(target)?;
    planner.plan_stage(target)?;
    Ok(planner.stages)
}

/// Whether a `# syntax=` directive names a version of Docker's own front end.
fn is_standard_syntax(syntax: &str) -> bool {
    let repository = syntax.parse::<skep_image::Reference>().map(|name| name.familiar_name());
    repository.is_ok_and(|name| ["docker/dockerfile", "docker/dockerfile-upstream"].contains(&name.as_str()))
}

struct Planner<'a, 'b> {
    build: &'a Build<'a>,
    dockerfile: &'a Dockerfile,
    load_image: LoadImage<'b>,
    /// The variables that `FROM` sees, and that an `ARG` without a value imports.
    globals: Scope,
    stages: Vec<Stage>,
    /// For each stage of the Dockerfile that has been reached, its index in `stages`; `None` while it is being planned.
    planned: BTreeMap<usize, Option<usize>>,
    /// The images so far, so that a name means one image throughout the build.
    images: BTreeMap<(String, Platform), HeldImage>,
}

impl Planner<'_, '_> {
    fn declare_globals(&mut self, target: usize) -> Result<()> {
        let host = Platform { variant: None, ..Platform::host() };
        let mut builtin = vec![("TARGETSTAGE".to_owned(), self.alias(target).unwrap_or("default").to_lowercase())];
        for (prefix, platform) in [("BUILD", &host), ("TARGET", &self.build.platform)] {
            let Platform { os, architecture, variant } = platform.clone();
            let values = [platform.to_string(), os, architecture, variant.unwrap_or_default()];
            builtin.extend(
                ["PLATFORM", "OS", "ARCH", "VARIANT"].map(|name| format!("{prefix}{name}")).into_iter().zip(values),
            );
        }
        for (name, value) in builtin {
            let value = self.build.request.build_argument(&name).map_or(value, str::to_owned);
            self.globals.variables.insert(name, value);
        }
        for instruction in &self.dockerfile.head {
            let mut scope = self.globals.clone();
            let result = match instruction.keyword.as_str() {
                "ARG" => self.declare_arguments(instruction, &mut scope),
                keyword => Err(format!("no build stage for {keyword}: a Dockerfile must start with FROM")),
            };
            result.map_err(|message| Error::from(message).at(&instruction.lines))?;
            self.globals = scope;
        }
        Ok(())
    }

    /// Applies `ARG`. The value comes from `--build-arg`, or else from the default, or else from the global argument.
    fn declare_arguments(&self, instruction: &Instruction, scope: &mut Scope) -> Result<(), String> {
        instruction.read_flags(&[], scope)?;
        let words = Some(scope.split(&instruction.arguments)).filter(|words| !words.is_empty());
        for word in words.ok_or("ARG requires at least one argument")? {
            let (name, default) = word.split_once('=').map_or((word.as_str(), None), |(name, text)| (name, Some(text)));
            let value = match (self.build.request.build_argument(name), default) {
                _ if name.is_empty() => return Err("ARG names can not be blank".to_owned()),
                (Some(value), _) => Some(value.to_owned()),
                (None, Some(default)) => Some(scope.expand(default)?),
                (None, None) => self.globals.variables.get(name).cloned(),
            };
            scope.variables.extend(value.map(|value| (name.to_owned(), value)));
        }
        Ok(())
    }

    fn alias(&self, number: usize) -> Option<&str> {
        self.dockerfile.stages[number][0].arguments.split_whitespace().nth(2)
    }

    /// The number of the stage with this name, among the first `count` stages.
    fn find_stage(&self, name: &str, count: usize) -> Option<usize> {
        let has_name = |number: &usize| self.alias(*number).is_some_and(|alias| alias.eq_ignore_ascii_case(name));
        (0..count.min(self.dockerfile.stages.len())).rfind(has_name)
    }

    /// Plans a stage of the Dockerfile once, and returns its index in the plan.
    fn plan_stage(&mut self, number: usize) -> Result<usize> {
        let name = self.alias(number).map_or_else(|| format!("stage-{number}"), str::to_lowercase);
        if let Some(index) = self.planned.get(&number) {
            return index.ok_or_else(|| format!("circular dependency detected on stage: {name}").into());
        }
        self.planned.insert(number, None);
        let (from, mut instructions) = (&self.dockerfile.stages[number][0], &self.dockerfile.stages[number][1..]);
        let base = match self.build.named_contexts.contains_key(&context_name(&name)) {
            true => {
                instructions = &[];
                self.start_stage(&name, 0, &self.build.platform, &from.lines)
            }
            false => self.read_from(from, number),
        };
        let mut stage = base.map_err(|error| error.at(&from.lines))?;
        stage.name =
            if self.dockerfile.stages.len() == 1 && self.alias(number).is_none() { String::new() } else { name };
        for trigger in std::mem::take(&mut stage.settings.on_build) {
            self.apply_trigger(&mut stage, &trigger, &from.lines).map_err(|error| {
                let message = format!("{error} (in the base image's ONBUILD {trigger})");
                Error { message, lines: Some(from.lines.clone()), ..error }
            })?;
        }
        for instruction in instructions {
            self.apply(&mut stage, instruction).map_err(|error| error.at(&instruction.lines))?;
        }
        self.stages.push(stage);
        self.planned.insert(number, Some(self.stages.len() - 1));
        Ok(self.stages.len() - 1)
    }

    fn read_from(&mut self, from: &Instruction, number: usize) -> Result<Stage> {
        let words = Vec::from_iter(from.arguments.split_whitespace());
        if !(words.len() == 1 || (words.len() == 3 && words[1].eq_ignore_ascii_case("as"))) {
            return Err("FROM requires either one or three arguments".to_owned().into());
        }
        let name = Some(self.globals.expand(words[0])?).filter(|name| !name.is_empty());
        let name = name.ok_or_else(|| format!("base name ({}) should not be blank", words[0]))?;
        let platform = match from.read_flags(&["platform"], &self.globals)?.pop() {
            Some((_, text)) => {
                let text = if text.contains('/') { text } else { format!("linux/{text}") };
                text.parse::<Platform>().map_err(|error| error.to_string())?
            }
            None => self.build.platform.clone(),
        };
        self.start_stage(&name, number, &platform, &from.lines)
    }

    /// A stage without instructions of its own. `name` is one of the first `stage_count` stages, a context or an image.
    fn start_stage(
        &mut self,
        name: &str,
        stage_count: usize,
        platform: &Platform,
        lines: &RangeInclusive<usize>,
    ) -> Result<Stage> {
        let title = format!("FROM {name}");
        if let Some(number) = self.find_stage(name, stage_count) {
            let index = self.plan_stage(number)?;
            let mut stage = Stage { title, parent: Some(index), steps: Vec::new(), ..self.stages[index].clone() };
            stage.settings.has_own_command = false;
            return Ok(stage);
        }
        let mut steps = Vec::new();
        let mut base = match self.build.named_contexts.get(&context_name(name)) {
            Some(NamedContext::Image(image)) => self.image(image, platform)?,
            Some(NamedContext::Files(_)) => {
                let action = Some(Action::Copy(Copy::of_everything(Origin::NamedContext(context_name(name)))));
                steps.push(Step { lines: lines.clone(), text: format!("COPY --from={name} / /"), action });
                HeldImage::default()
            }
            None => self.image(name, platform)?,
        };
        if !base.document.contains_key("architecture") {
            let Platform { os, architecture, variant } = platform.clone();
            let fields = [("architecture", Some(architecture)), ("os", Some(os)), ("variant", variant)];
            base.document.extend(fields.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?.into()))));
        }
        let mut settings = EditedConfig::from(base.config.clone());
        let triggers = base.document.get("config").map(|config| Vec::deserialize(&config["OnBuild"]));
        settings.on_build = triggers.and_then(Result::ok).unwrap_or_default();
        if !settings.config.env.iter().any(|variable| variable.starts_with("PATH=")) {
            settings.set_variable("PATH", DEFAULT_PATH);
        }
        let scope = self.globals.clone().with_environment(&settings.config.env);
        Ok(Stage { name: String::new(), title, parent: None, base, steps, settings, scope })
    }

    fn image(&mut self, name: &str, platform: &Platform) -> Result<HeldImage> {
        if name == "scratch" {
            return Ok(HeldImage::default());
        }
        let key = (context_name(name), platform.clone());
        if !self.images.contains_key(&key) {
            let image = (self.load_image)(name, platform)?;
            self.images.insert(key.clone(), image);
        }
        Ok(self.images[&key].clone())
    }

    /// Resolves the value of `--from`: a stage's number or name, a named context, or an image. Empty means the build context.
    fn origin(&mut self, name: &str, lines: &RangeInclusive<usize>) -> Result<Origin> {
        if name.is_empty() {
            return Ok(Origin::Context);
        }
        // A context is read in place, even if it replaces a stage.
        if let Some(NamedContext::Files(_)) = self.build.named_contexts.get(&context_name(name)) {
            return Ok(Origin::NamedContext(context_name(name)));
        }
        match name.parse::<usize>().ok().or_else(|| self.find_stage(name, usize::MAX)) {
            Some(number) if number >= self.dockerfile.stages.len() => {
                Err(format!("invalid stage index {number}").into())
            }
            Some(number) => self.plan_stage(number).map(Origin::Stage),
            None => {
                let stage = self.start_stage(name, 0, &self.build.platform, lines)?;
                let existing = self.stages.iter().position(|other| other.title == stage.title && other.name == "image");
                Ok(Origin::Stage(existing.unwrap_or_else(|| {
                    self.stages.push(Stage { name: "image".to_owned(), ..stage });
                    self.stages.len() - 1
                })))
            }
        }
    }

    fn apply_trigger(&mut self, stage: &mut Stage, trigger: &str, lines: &RangeInclusive<usize>) -> Result<()> {
        for instruction in Dockerfile::parse(trigger)?.head {
            self.apply(stage, &Instruction { lines: lines.clone(), ..instruction })?;
        }
        Ok(())
    }

    /// Adds an instruction's step to a stage.
    fn apply(&mut self, stage: &mut Stage, instruction: &Instruction) -> Result<()> {
        let action = match instruction.keyword.as_str() {
            "RUN" => Some(Action::Run(self.plan_run(stage, instruction)?)),
            "COPY" | "ADD" => Some(Action::Copy(self.plan_copy(stage, instruction)?)),
            "ARG" => self.declare_arguments(instruction, &mut stage.scope).map(|()| None)?,
            "MAINTAINER" => {
                stage.base.document.insert("author".to_owned(), instruction.arguments.clone().into());
                None
            }
            keyword => {
                stage.settings.apply(instruction, &mut stage.scope)?;
                let config = &stage.settings.config;
                let make_directory =
                    || Action::MakeDirectory { path: config.working_dir.clone(), owner: config.user.clone() };
                (keyword == "WORKDIR").then(make_directory)
            }
        };
        let flags = instruction.flags.iter().filter(|flag| !flag.starts_with("--mount"));
        let words =
            [&instruction.keyword].into_iter().chain(flags).cloned().chain([instruction.arguments_with_heredocs()]);
        stage.steps.push(Step { lines: instruction.lines.clone(), text: Vec::from_iter(words).join(" "), action });
        Ok(())
    }
}

/// Parses the value of a flag or of a mount's option that is true or false.
fn parse_bool(name: &str, value: &str) -> Result<bool, String> {
    match value.to_ascii_lowercase().as_str() {
        "true" | "t" | "1" => Ok(true),
        "false" | "f" | "0" => Ok(false),
        _ => Err(format!("invalid value for {name}: {value:?} is neither true nor false")),
    }
}

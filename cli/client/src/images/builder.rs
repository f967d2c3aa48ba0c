//! Builds, inspects and exports local images through the command line of skep or Docker.

use std::ffi::OsString;
use std::process::{Command, Stdio};
use std::{env, fs, io};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::BuiltIds;
use super::plan::PlannedBuild;
use super::program::Program;

/// The environment variable that selects the image builder: `skep` or `docker`.
const BUILDER_VARIABLE: &str = "SKEP_BUILDER";

/// A program that builds and stores images: skep or Docker.
#[derive(Debug, Clone, Copy)]
pub(super) enum Builder<'a> {
    /// skep's binary and its global flags.
    Skep(&'a OsString, &'a [OsString]),
    Docker,
}

/// An image in a builder's store.
#[derive(Debug)]
pub(super) struct LocalImage {
    /// The image ID to pass to the builder when exporting the image.
    pub(super) id: String,
    /// The digest that the image's configuration must have. Set if the image could be found only by a tag.
    pub(super) expected_config: Option<String>,
    pub(super) platform: String,
    pub(super) diff_ids: Vec<String>,
}

fn is_installed(program: &str) -> bool {
    env::split_paths(&env::var_os("PATH").unwrap_or_default()).any(|directory| directory.join(program).is_file())
}

impl<'a> Builder<'a> {
    /// The image builders that may be used, in order of preference.
    fn candidates(skep: Option<&'a [OsString]>) -> Result<Vec<Self>> {
        let skep = skep.and_then(<[OsString]>::split_first).map(|(binary, flags)| Self::Skep(binary, flags));
        match (env::var(BUILDER_VARIABLE).unwrap_or_default().as_str(), skep) {
            ("skep", Some(skep)) => Ok(vec![skep]),
            ("skep", None) => bail!("the client-only build of skep has no image store: unset {BUILDER_VARIABLE}"),
            ("docker", _) | ("", None) => {
                ensure!(is_installed("docker"), "images are built and read with docker, which is not on the PATH");
                Ok(vec![Self::Docker])
            }
            ("", Some(skep)) => Ok([skep].into_iter().chain(is_installed("docker").then_some(Self::Docker)).collect()),
            (invalid_name, _) => bail!("invalid {BUILDER_VARIABLE} {invalid_name:?}: must be skep or docker"),
        }
    }

    /// Chooses the builder. Over SSH, this machine is the user's own, where a running Docker has the base images and the build cache.
    pub(super) fn for_builds(skep_command: Option<&'a [OsString]>, is_server: bool) -> Result<Self> {
        let builders = Self::candidates(skep_command)?;
        let prefers_skep = is_server || env::var_os("BUILDKIT_HOST").is_some_and(|it| !it.is_empty());
        let has_daemon = || Self::Docker.command(&["version"]).output().is_ok_and(|output| output.status.success());
        let builder =
            if builders.len() > 1 && !prefers_skep && has_daemon() { builders.last() } else { builders.first() };
        builder.copied().context("there is no builder: install Docker")
    }

    /// Finds an image in skep's store, or else in Docker's.
    pub(super) fn find_image(skep_command: Option<&'a [OsString]>, name: &str) -> Result<(Self, LocalImage)> {
        let mut failures = Vec::new();
        for builder in Self::candidates(skep_command)? {
            match builder.inspect(name) {
                Ok(image) => return Ok((builder, image)),
                Err(error) => failures.push(format!("{error:#}")),
            }
        }
        bail!("cannot find the image {name} on this machine: {}", failures.join("; "))
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Skep(..) => "skep",
            Self::Docker => "docker",
        }
    }

    fn command(self, arguments: &[&str]) -> Command {
        let mut command = Command::new("docker");
        if let Self::Skep(binary, flags) = self {
            command = Command::new(binary);
            // Use this host's image store, regardless of the engine that Docker's settings select.
            command.args(flags).env_remove("DOCKER_HOST").env("DOCKER_CONTEXT", "default");
        }
        // Unset `SKEP_HOST` for every builder, because `docker` may be a link to skep.
        command.args(arguments).env_remove("SKEP_HOST").stdin(Stdio::null());
        command
    }

    /// Whether `build` runs buildx, which may not add the image to the local store without `--load`.
    fn uses_buildx(self) -> bool {
        let mentions_load_flag = |help_output: &[u8]| String::from_utf8_lossy(help_output).contains("--load ");
        matches!(self, Self::Docker)
            && self
                .command(&["build", "--help"])
                .output()
                .is_ok_and(|command_output| mentions_load_flag(&command_output.stdout))
    }

    /// Builds an image. Progress goes to standard error.
    pub(super) fn build(self, build: &PlannedBuild<'_>, built: &BuiltIds, quiet: bool) -> Result<LocalImage> {
        let flags = match (self, built.pin_contexts(&build.flags)) {
            (Self::Skep(..), pinned) => pinned,
            // Docker takes no image ID for a context. It finds the image by its name, unless it is told to pull.
            (Self::Docker, pinned) => {
                let would_pull = pinned != build.flags && pinned.iter().any(|flag| flag == "--pull=true");
                ensure!(
                    !would_pull,
                    "docker would pull the image of a `service:` context: remove `pull` from this build"
                );
                build.flags.clone()
            }
        };
        let directory = tempfile::tempdir().context("cannot create a temporary directory")?;
        let [id_file, dockerfile] = ["id", "Dockerfile"].map(|name| directory.path().join(name));
        let mut command = self.command(&["build"]);
        command.args(build.names.keys().map(|name| format!("--tag={name}"))).args(flags).envs(&build.variables);
        command.args(self.uses_buildx().then_some("--load")).args(quiet.then_some("--quiet"));
        if let Some(text) = build.inline_dockerfile {
            fs::write(&dockerfile, text).with_context(|| format!("cannot write {}", dockerfile.display()))?;
            command.arg("--file").arg(&dockerfile);
        }
        command.arg("--iidfile").arg(&id_file).arg("--").arg(&build.context);
        command.stdout(if quiet { Stdio::null() } else { io::stderr().into() });
        Program::start(&mut command, format!("{} build", self.name()))?.finish()?;
        let id = fs::read_to_string(&id_file).context("the builder reported no image ID")?.trim().to_owned();
        match (self.inspect(&id), self, build.names.keys().next()) {
            // Some versions of buildx report the configuration's digest, which the containerd store cannot look up.
            (Err(_), Self::Docker, Some(name)) => Ok(LocalImage { expected_config: Some(id), ..self.inspect(name)? }),
            (inspect_result, ..) => inspect_result,
        }
    }

    fn inspect(self, name: &str) -> Result<LocalImage> {
        let program = self.name();
        let output = self.command(&["image", "inspect", "--", name]).output();
        let output = output.with_context(|| format!("cannot run {program}"))?;
        ensure!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr).trim());
        parse_inspection(&output.stdout).with_context(|| format!("`{program} image inspect` describes no image"))
    }

    /// Starts to export an image. skep does not read the `omitted_layers`; Docker cannot leave any layer out.
    pub(super) fn export<'b>(self, id: &str, omitted_layers: impl Iterator<Item = &'b String>) -> Result<Program> {
        let mut command = self.command(&["image", "save"]);
        if let Self::Skep(..) = self {
            command.args(omitted_layers.map(|diff_id| format!("--omit-layer={diff_id}")));
        }
        Program::start(command.arg(id).stdout(Stdio::piped()), format!("{} save", self.name()))
    }
}

fn parse_inspection(json: &[u8]) -> Option<LocalImage> {
    let images: Value = serde_json::from_slice(json).ok()?;
    let image = images.get(0)?;
    let layers = image["RootFS"]["Layers"].as_array().into_iter().flatten();
    Some(LocalImage {
        id: image["Id"].as_str()?.to_owned(),
        expected_config: None,
        platform: format!("{}/{}", image["Os"].as_str()?, image["Architecture"].as_str()?),
        diff_ids: layers.map(|layer| layer.as_str().map(str::to_owned)).collect::<Option<_>>()?,
    })
}

//! `POST /build`: builds an image from a Dockerfile with [`skep_builder`].
//!
//! This module prepares what a build reads (contexts, SSH agents, caches in a registry), and reaches the network for it.

mod agents;
mod cache;
mod container;
mod context;
mod git;
mod logins;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
pub use skep_builder::BuildImage;
use skep_builder::{Build, BuildProgress, BuildSecret, BuildStep, Host, StepResults, USE_BUILDKIT};
use skep_image::{
    CredentialFiles, HeldImage, ImageId, NoProgress, Platform, Progress, PullOptions, Reference, Workspace,
};
use skep_runtime::Runtime;
use tokio::runtime::Handle;
pub use tokio_util::sync::CancellationToken;

use self::agents::Agents;
use self::git::GitAccess;
use self::logins::AuthFile;
use super::{PlatformChoice, decompress_archive};
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};

/// Appended to the tag of `--cache-to` and `--cache-from`, which is often that of an image or of BuildKit's cache.
const CACHE_TAG_SUFFIX: &str = "-skep-cache";

/// What a build may use besides its request.
pub struct BuildAccess<'a> {
    /// Standard input, for the argument `-`; or the archive that is the context, if the request names none.
    pub input: &'a mut dyn Read,
    /// Secrets, by ID.
    pub secrets: BTreeMap<String, BuildSecret>,
    /// For each ID of `--ssh`, the socket of an agent or the files of private keys.
    pub agents: BTreeMap<String, Vec<PathBuf>>,
    /// How to reach registries.
    pub registries: PullOptions,
    /// Receives progress, from several threads.
    pub progress: &'a (dyn Fn(BuildProgress) + Sync),
    /// Stops the build.
    pub cancellation: CancellationToken,
    /// Runs the build's network requests.
    pub async_runtime: Handle,
}

/// The builder's access to this host and the network.
struct BuildHost<'a> {
    request: &'a BuildImage,
    runtime: &'a Runtime,
    workspace: &'a Workspace,
    agents: &'a Agents,
    registries: PullOptions,
    progress: &'a (dyn Fn(BuildProgress) + Sync),
    cancellation: CancellationToken,
    async_runtime: Handle,
}

impl Engine {
    /// Builds an image. Blocks.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if a flag or the Dockerfile is invalid, or a step fails.
    pub fn build_image(&self, request: &BuildImage, access: BuildAccess<'_>) -> Result<ImageId> {
        let BuildAccess { input, secrets, agents, mut registries, progress, cancellation, async_runtime } = access;
        let (runtime, container, platform) =
            (self.runtime()?, container::settings(request)?, target_platform(request)?);
        let (imports, exports) = (cache_images(request, "cache-from")?, cache_images(request, "cache-to")?);
        let auth_file = request.logins.as_deref().map(AuthFile::create).transpose()?;
        if let Some(file) = &auth_file {
            registries.credential_files = CredentialFiles::new(vec![file.path()]);
        }
        let workspace = Workspace::new(runtime.images())?;
        let agents = Agents::start(agents)?;
        let host = BuildHost {
            request,
            runtime: &runtime,
            workspace: &workspace,
            agents: &agents,
            registries,
            progress,
            cancellation,
            async_runtime,
        };
        let (context, file_name, dockerfile) = host.locate_context(input)?;
        let (named_contexts, imported) = (host.named_contexts()?, host.import_caches(&imports));
        let agents = agents.sockets.clone();
        let build = Build {
            request,
            file_name,
            dockerfile,
            context,
            named_contexts,
            platform,
            container,
            secrets,
            agents,
            imported,
        };
        let (id, results) = build.run(&runtime, &workspace, &host).map_err(from_builder)?;
        let labels = runtime.images().image(&id)?.config.labels;
        for tag in &request.tags {
            runtime.journal().record_image_event("tag", &id.to_string(), &tag.familiar_reference(), &labels);
        }
        exports.iter().try_for_each(|name| host.export_cache(&results, name))?;
        Ok(id)
    }
}

fn target_platform(request: &BuildImage) -> Result<Platform> {
    let text = request.values("platform").last();
    if text.is_some_and(|text| text.contains(',')) {
        return Err(Error::bad_argument(format!("skep builds for one platform at a time: {USE_BUILDKIT}")));
    }
    Ok(PlatformChoice::read(text)?.0.unwrap_or_else(|| Platform { variant: None, ..Platform::host() }))
}

/// The names of the images that carry the caches of a flag.
fn cache_images(request: &BuildImage, flag: &str) -> Result<Vec<Reference>> {
    let parse = |text: &str| {
        let name = text.parse::<Reference>().ok();
        let name = name.and_then(|name| name.tagged(&format!("{}{CACHE_TAG_SUFFIX}", name.tag().unwrap_or("latest"))));
        name.ok_or_else(|| Error::bad_argument(format!("invalid --{flag}: {text:?} is not the name of an image")))
    };
    request.values(flag).map(parse).collect()
}

pub(super) fn from_builder(error: skep_builder::Error) -> Error {
    Error::new(error.kind, error.message)
}

fn to_builder(error: Error) -> skep_builder::Error {
    skep_builder::Error::of(error.kind(), &error)
}

impl BuildHost<'_> {
    /// Waits for a network operation, unless the build is canceled.
    fn block_on<T, E: Into<Error>>(&self, operation: impl Future<Output = Result<T, E>>) -> Result<T> {
        let result = self.async_runtime.block_on(self.cancellation.run_until_cancelled(operation));
        result.ok_or_else(|| from_builder(skep_builder::Error::canceled()))?.map_err(Into::into)
    }

    /// As in Docker, an image comes from the local store if it is there, unless `--pull` is given.
    fn find_image(&self, name: &str, platform: &Platform, progress: &dyn Progress) -> Result<HeldImage> {
        if let Some(id) = ImageId::from_full_id(name) {
            return Ok(self.workspace.hold_image(&id)?);
        }
        let reference = name.parse::<Reference>();
        let reference =
            reference.map_err(|error| Error::bad_argument(format!("failed to parse stage name {name:?}: {error}")))?;
        let local = self.runtime.images().resolve(&reference.canonical()).ok().filter(|_| !self.request.pull);
        if let Some(image) = local.filter(|image| PlatformChoice(Some(platform.clone())).check(name, image).is_ok()) {
            return Ok(self.workspace.hold_image(&image.id)?);
        }
        let options = PullOptions { platform: platform.clone(), ..self.registries.clone() };
        self.block_on(self.workspace.fetch_image(&reference, &options, progress))
    }

    fn download_to(&self, url: &str, mut file: File) -> Result<()> {
        let download = skep_image::download(url, &self.registries.settings, move |body| io::copy(body, &mut file));
        self.block_on(download)?.map(drop).map_err(Error::file("download", Path::new(url)))
    }

    /// A cache only saves time, so a build goes on without one that is missing.
    fn import_caches(&self, names: &[Reference]) -> StepResults {
        let mut results = StepResults::default();
        for name in names {
            let (id, started) = (name.canonical(), Some(Timestamp::now()));
            let step = BuildStep {
                name: format!("importing cache from {id}"),
                id: id.clone(),
                started,
                ..BuildStep::default()
            };
            self.report(BuildProgress { steps: vec![step.clone()], ..BuildProgress::default() });
            let image = self.block_on(self.workspace.fetch_image(name, &self.registries, &NoProgress));
            let warnings = image.map(|image| results.import(&image)).err().map(|error| (id, chain_of(&error)));
            let steps = vec![BuildStep { completed: Some(Timestamp::now()), ..step }];
            self.report(BuildProgress { steps, warnings: warnings.into_iter().collect(), ..BuildProgress::default() });
        }
        results
    }

    fn export_cache(&self, results: &StepResults, name: &Reference) -> Result<()> {
        let store = self.runtime.images();
        results.store_image(self.workspace, name).map_err(from_builder)?;
        let pushed = self.block_on(skep_image::push(store, name, &self.registries, &NoProgress));
        store.remove(&name.canonical(), false, &|_| Vec::new())?;
        pushed
            .map(drop)
            .map_err(|error| error.because(format!("cannot export the cache to {}", name.familiar_reference())))
    }
}

impl Host for BuildHost<'_> {
    fn image(&self, name: &str, platform: &Platform, progress: &dyn Progress) -> skep_builder::Result<HeldImage> {
        self.find_image(name, platform, progress).map_err(to_builder)
    }

    fn download(&self, url: &str, file: File) -> skep_builder::Result<()> {
        self.download_to(url, file).map_err(to_builder)
    }

    fn check_out(&self, url: &str, keeps_git_dir: bool, directory: &Path) -> skep_builder::Result<(PathBuf, String)> {
        let access = GitAccess::Agent(self.agents.sockets.get("default").map(PathBuf::as_path));
        self.block_on(git::check_out(url, keeps_git_dir, directory, access)).map_err(to_builder)
    }

    fn decompress(&self, file: File) -> io::Result<Box<dyn Read>> {
        decompress_archive(file)
    }

    fn report(&self, progress: BuildProgress) {
        (self.progress)(progress);
    }

    fn is_canceled(&self) -> bool {
        self.cancellation.is_cancelled()
    }

    fn now(&self) -> Timestamp {
        Timestamp::now()
    }
}

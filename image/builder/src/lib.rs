//! Builds an image from a Dockerfile. The result is the one that BuildKit gives.
//!
//! ```text
//! dockerfile ─► plan ─► execute ─► layer ─► the image store
//!                        │  ├─ inputs ◄─ tree   the files of a context or a stage
//!                        │  └─ cache
//!                        └─ a container for each RUN
//! ```
//!
//! Invariants:
//! - **A step's cache key is its parent, its expanded instruction and the content of its inputs.** The image's settings are
//!   never cached: every build computes them.
//! - A secret or a mount point is in no layer, history entry or cache record.
//! - This crate reaches no network. Its caller, the [`Host`], fetches images and files.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::unwrap_used, reason = "tests are programs"))]

mod cache;
mod dockerfile;
mod error;
mod execute;
mod export;
mod inputs;
mod layer;
pub mod patterns;
mod plan;
mod progress;
mod request;
mod tree;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jiff::Timestamp;
use skep_image::{HeldImage, ImageId, Platform, Progress, Reference, Workspace};
use skep_runtime::Runtime;
use skep_runtime::config::ContainerConfig;

pub use self::cache::{Cache, CacheRecord};
pub use self::dockerfile::settings::EditedConfig;
pub use self::error::{Error, Result};
pub use self::execute::ssh::{AGENT_MESSAGE_BYTES_MAX, agent_refusal};
pub use self::export::StepResults;
use self::patterns::Patterns;
pub use self::plan::is_git_url;
pub use self::progress::{BuildProgress, BuildStep, StepCount, StepOutput, format_excerpt};
pub use self::request::{BuildImage, BuildSecret};

/// The remedy for what only BuildKit can do.
pub const USE_BUILDKIT: &str = "set BUILDKIT_HOST to the address of a BuildKit daemon";

/// What a build needs from its caller. Methods block, and are called from several threads.
pub trait Host: Sync {
    /// Finds an image in the store, or fetches it.
    ///
    /// # Errors
    /// The image does not exist, or cannot be fetched.
    fn image(&self, name: &str, platform: &Platform, progress: &dyn Progress) -> Result<HeldImage>;

    /// Writes the body of an HTTP(S) URL to a file.
    ///
    /// # Errors
    /// The request fails.
    fn download(&self, url: &str, file: File) -> Result<()>;

    /// Checks out `URL#REF:SUBDIRECTORY` in an empty directory. Returns the path of the subdirectory, and the commit.
    ///
    /// # Errors
    /// Git fails.
    fn check_out(&self, url: &str, keeps_git_dir: bool, directory: &Path) -> Result<(PathBuf, String)>;

    /// Decompresses a file, or passes it through if it is not compressed.
    ///
    /// # Errors
    /// The file cannot be read.
    fn decompress(&self, file: File) -> io::Result<Box<dyn Read>>;

    /// Shows progress.
    fn report(&self, progress: BuildProgress);

    /// Whether the user has canceled the build.
    fn is_canceled(&self) -> bool;

    /// The current time.
    fn now(&self) -> Timestamp;
}

/// A directory whose files a build may read.
#[derive(Debug, Clone)]
pub struct Context {
    /// The directory.
    pub directory: PathBuf,
    /// The patterns of its ignore file.
    pub ignored: Arc<Patterns>,
}

/// The value of `--build-context`, which replaces the stage or image of its name.
#[derive(Debug, Clone)]
pub enum NamedContext {
    /// Files.
    Files(Context),
    /// The name of an image.
    Image(String),
}

/// Everything that one build reads.
#[derive(Debug)]
pub struct Build<'a> {
    /// The flags.
    pub request: &'a BuildImage,
    /// The Dockerfile's name in messages.
    pub file_name: String,
    /// The Dockerfile's text.
    pub dockerfile: String,
    /// The build context.
    pub context: Context,
    /// The other contexts, by name.
    pub named_contexts: BTreeMap<String, NamedContext>,
    /// The platform to build for.
    pub platform: Platform,
    /// The network, limits and security options of `RUN` steps.
    pub container: ContainerConfig,
    /// The secrets that steps may mount, by ID.
    pub secrets: BTreeMap<String, BuildSecret>,
    /// The sockets of the SSH agents that steps may use, by ID.
    pub agents: BTreeMap<String, PathBuf>,
    /// Results from `--cache-from`, whose layers the workspace holds.
    pub imported: StepResults,
}

impl Build<'_> {
    /// Builds the image and stores it under the request's tags. Blocks. Also returns the results of all its steps.
    ///
    /// # Errors
    /// The Dockerfile is invalid, or a step fails. The host has then been shown the lines at fault.
    pub fn run(&self, runtime: &Runtime, workspace: &Workspace, host: &dyn Host) -> Result<(ImageId, StepResults)> {
        runtime.remove_abandoned_build_steps()?;
        let executor = execute::Executor::new(self, runtime, workspace, host);
        let result = plan::plan(self, &mut |name, platform| executor.load_image(name, platform)).and_then(|stages| {
            let target = executor.run_stages(&stages)?;
            executor.step("exporting to image".to_owned()).run(|_| export::store(self, workspace, &stages, target))
        });
        if let Some(lines) = result.as_ref().err().and_then(|error| error.lines.clone()) {
            let place = Some(format_excerpt(&self.file_name, &self.dockerfile, lines));
            host.report(BuildProgress { place, ..BuildProgress::default() });
        }
        let results = executor.finish();
        Ok((result?, results))
    }
}

/// A name as `--build-context` matches it, which is the same for all spellings of an image's name.
#[must_use]
pub fn context_name(name: &str) -> String {
    name.parse::<Reference>().map_or_else(|_| name.to_lowercase(), |reference| reference.canonical())
}

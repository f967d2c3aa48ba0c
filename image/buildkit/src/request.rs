//! A build request, for BuildKit or buildah.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_base::error::Result;
use skep_common::input;
use skep_image::{CredentialFiles, Reference};

use crate::dockerfile::Dockerfile;

/// The parameters of an image build.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BuildImage {
    /// The build context: a directory, a URL, or `-` for stdin.
    pub context: String,
    /// The flags of `docker build`, with their values.
    pub options: Vec<(String, String)>,
    /// The names that the image gets.
    pub tags: Vec<Reference>,
    /// Whether to pull base images even if they exist locally.
    pub pull: bool,
    /// Whether to rerun every step, ignoring the cache.
    pub no_cache: bool,
    /// Whether to squash the new layers into one.
    pub squash: bool,
    /// Whether to print only errors.
    pub quiet: bool,
    /// Registry credentials in containers-auth.json(5) format, used instead of the caller's own files.
    pub logins: Option<String>,
    /// The `skep` binary, used as the OCI runtime for build steps. If unset, buildah looks for another runtime.
    pub runtime: Option<PathBuf>,
}

impl BuildImage {
    /// The user's credentials for the registries of the base images and the cache, as the content of an auth file.
    /// Needed if credential helpers store them, because buildah does not query all helpers.
    ///
    /// # Errors
    /// A file of credentials cannot be read or understood.
    pub fn credentials_from_helpers(&self, credentials: &CredentialFiles) -> Result<Option<String>> {
        let images = self.base_images();
        let cache_references = self.values("cache-from").chain(self.values("cache-to"));
        let images =
            images.iter().map(String::as_str).chain(cache_references).filter_map(|name| name.parse::<Reference>().ok());
        Ok(credentials.to_auth_json(&images.map(|image| image.domain().to_owned()).collect())?)
    }

    /// The values given for a flag.
    pub fn values(&self, option: &str) -> impl Iterator<Item = &str> {
        self.options.iter().filter(move |(name, _)| name == option).map(|(_, value)| value.as_str())
    }

    /// The value of `--build-arg` for a variable.
    pub fn build_argument(&self, name: &str) -> Option<&str> {
        self.values("build-arg").filter_map(|argument| argument.strip_prefix(name)?.strip_prefix('=')).last()
    }

    /// The images that the Dockerfile names; empty if the Dockerfile is not on this host.
    pub fn base_images(&self) -> BTreeSet<String> {
        let dockerfile = self.read_dockerfile().and_then(|text| Dockerfile::parse(&text).ok());
        dockerfile.map(|dockerfile| dockerfile.image_names(self)).unwrap_or_default()
    }

    /// The text of the Dockerfile, if it is a regular file on this machine.
    pub(crate) fn read_dockerfile(&self) -> Option<String> {
        let context = Path::new(&self.context);
        let mut candidate_paths: Vec<PathBuf> =
            self.values("file").flat_map(|file| [PathBuf::from(file), context.join(file)]).collect();
        if candidate_paths.is_empty() {
            candidate_paths.extend(["Dockerfile", "Containerfile"].map(|name| context.join(name)));
        }
        // Skip pipes: they can be read only once, and the build must read them.
        candidate_paths.iter().filter(|path| path.is_file()).find_map(|path| input::read_text_lossy(path).ok())
    }
}

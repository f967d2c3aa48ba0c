//! A build request, for skep's builder or for BuildKit.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skep_image::Reference;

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
}

impl BuildImage {
    /// The values given for a flag.
    pub fn values(&self, option: &str) -> impl Iterator<Item = &str> {
        self.options.iter().filter(move |(name, _)| name == option).map(|(_, value)| value.as_str())
    }

    /// The value of `--build-arg` for a variable.
    pub fn build_argument(&self, name: &str) -> Option<&str> {
        self.values("build-arg").filter_map(|argument| argument.strip_prefix(name)?.strip_prefix('=')).last()
    }
}

/// A secret that build steps can read and that is not stored in the image.
#[derive(Clone, PartialEq, Eq)]
pub enum BuildSecret {
    /// A literal value.
    Value(Vec<u8>),
    /// The content of this file, which is read when a step mounts the secret.
    File(PathBuf),
}

impl fmt::Debug for BuildSecret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Value(_) => formatter.write_str("Value(hidden)"),
            Self::File(path) => write!(formatter, "File({path:?})"),
        }
    }
}

//! Reads `registries.d` (containers-registries.d(5)) to find which registries store sigstore signatures next to their
//! images.
//!
//! Only `use-sigstore-attachments` counts. A `lookaside` holds signatures by GPG, which are not checked.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use skep_common::files::files_with_extension;

use super::{PolicyError, policy_scopes_for_image};

/// The per-scope settings from each `registries.d` directory.
#[derive(Debug)]
pub(crate) struct AttachmentConfig {
    directories: Vec<BTreeMap<String, bool>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct WireFile {
    default_docker: Option<WireSection>,
    docker: Option<BTreeMap<String, Option<WireSection>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct WireSection {
    use_sigstore_attachments: Option<bool>,
}

impl AttachmentConfig {
    /// Reads the `registries.d` of each of these directories, where there is one.
    pub(crate) fn load(directories: &[PathBuf]) -> Result<AttachmentConfig, PolicyError> {
        let said = directories.iter().map(|directory| read_registries_d(&directory.join("registries.d")));
        Ok(AttachmentConfig { directories: said.collect::<Result<_, _>>()? })
    }

    /// Whether sigstore attachments are enabled for an image, given its source location and tag or digest.
    pub(crate) fn uses_sigstore_attachments(&self, place: &str, suffix: &str) -> bool {
        let scopes = policy_scopes_for_image(place, suffix);
        let said = self.directories.iter().find_map(|said| scopes.iter().find_map(|scope| said.get(scope)));
        said.copied().unwrap_or(false)
    }
}

fn read_registries_d(directory: &Path) -> Result<BTreeMap<String, bool>, PolicyError> {
    let mut said = BTreeMap::new();
    for path in files_with_extension(directory, "yaml") {
        let text = fs::read_to_string(&path).map_err(|source| PolicyError::Read { path: path.clone(), source })?;
        let malformed = |error: yaml_serde::Error| PolicyError::Attachments { path, reason: error.to_string() };
        let file: WireFile = yaml_serde::from_str(&text).map_err(malformed)?;
        let sections = file.docker.into_iter().flatten().chain([(String::new(), file.default_docker)]);
        said.extend(sections.filter_map(|(scope, section)| Some((scope, section?.use_sigstore_attachments?))));
    }
    Ok(said)
}

//! Reads `registries.d` (containers-registries.d(5)) to find which registries store sigstore signatures next to their
//! images.
//!
//! Only `use-sigstore-attachments` is used. A `lookaside` holds GPG signatures, which are not verified.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use skep_common::files::files_with_extension;
use skep_common::input;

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
        let settings = directories.iter().map(|directory| read_registries_d(&directory.join("registries.d")));
        Ok(AttachmentConfig { directories: settings.collect::<Result<_, _>>()? })
    }

    /// Whether sigstore attachments are enabled for an image, given its source location and tag or digest.
    pub(crate) fn uses_sigstore_attachments(&self, repository: &str, suffix: &str) -> bool {
        let policy_scopes = policy_scopes_for_image(repository, suffix);
        let setting =
            self.directories.iter().find_map(|setting| policy_scopes.iter().find_map(|scope| setting.get(scope)));
        setting.copied().unwrap_or(false)
    }
}

fn read_registries_d(directory: &Path) -> Result<BTreeMap<String, bool>, PolicyError> {
    let mut by_scope = BTreeMap::new();
    for path in files_with_extension(directory, "yaml") {
        let text = input::read_text(&path).map_err(|source| PolicyError::Read { path: path.clone(), source })?;
        let malformed_error = |error: yaml_serde::Error| PolicyError::Attachments { path, reason: error.to_string() };
        let file: WireFile = yaml_serde::from_str(&text).map_err(malformed_error)?;
        let sections = file.docker.into_iter().flatten().chain([(String::new(), file.default_docker)]);
        by_scope.extend(sections.filter_map(|(scope, section)| Some((scope, section?.use_sigstore_attachments?))));
    }
    Ok(by_scope)
}

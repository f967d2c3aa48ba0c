//! Reads `registries.d` (containers-registries.d(5)) to find which registries store sigstore signatures next to their
//! images.
//!
//! Only `use-sigstore-attachments` counts. A `lookaside` holds signatures by GPG, which are not checked.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::{PolicyError, scopes};
use crate::registry::files_ending;

/// What each directory says of each scope.
#[derive(Debug)]
pub(crate) struct Attachments {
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

impl Attachments {
    /// Reads the `registries.d` of each of these directories, where there is one.
    pub(crate) fn load(directories: &[PathBuf]) -> Result<Attachments, PolicyError> {
        let said = directories.iter().map(|directory| read(&directory.join("registries.d")));
        Ok(Attachments { directories: said.collect::<Result<_, _>>()? })
    }

    /// Whether signatures are looked for beside an image, by the place that it comes from and its tag or digest.
    pub(crate) fn are_beside(&self, place: &str, suffix: &str) -> bool {
        let scopes = scopes(place, suffix);
        let said = self.directories.iter().find_map(|said| scopes.iter().find_map(|scope| said.get(scope)));
        said.copied().unwrap_or(false)
    }
}

fn read(directory: &Path) -> Result<BTreeMap<String, bool>, PolicyError> {
    let mut said = BTreeMap::new();
    for path in files_ending(directory, "yaml") {
        let text = fs::read_to_string(&path).map_err(|source| PolicyError::Read { path: path.clone(), source })?;
        let malformed = |error: yaml_serde::Error| PolicyError::Attachments { path, reason: error.to_string() };
        let file: WireFile = yaml_serde::from_str(&text).map_err(malformed)?;
        let sections = file.docker.into_iter().flatten().chain([(String::new(), file.default_docker)]);
        said.extend(sections.filter_map(|(scope, section)| Some((scope, section?.use_sigstore_attachments?))));
    }
    Ok(said)
}

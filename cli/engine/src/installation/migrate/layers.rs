//! Copies what a container has written outside its mounts, in both directions. Both engines keep that in the upper directory of an
//! overlay file system. Everything here blocks.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_common::files;
use skep_volumes::Pass;

use super::copies::{beside, copy_tree, exchange, fingerprint};
use super::owners::{shift_owners, to_container_id, to_host_id};
use crate::docker::container::Container;
use crate::engine::Engine;
use crate::error::Result;

/// Docker's directory from which a container's files come, and the fingerprints of both sides after the copy.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct CopiedLayer {
    directory: PathBuf,
    original: String,
    copy: String,
}

impl Engine {
    fn copy_layer_tree(&self, source: &Path, target: &Path) -> Result<()> {
        let state = self.migration_directory().join("layer-state");
        files::remove_tree(&state)?;
        copy_tree(source, target, &state, Pass::Final)
    }

    /// Gives a container that has never run the files of Docker's, which must be stopped.
    pub(super) fn copy_layer(&self, name: &str, directory: &Path) -> Result<()> {
        let container = self.inspect_container(name, false)?;
        if container.state.status != "created" {
            return Ok(());
        }
        let upper = self.runtime()?.files(&container.id).upper;
        self.copy_layer_tree(directory, &upper)?;
        shift_owners(&upper, directory, to_container_id)?;
        let layer = CopiedLayer {
            directory: directory.to_owned(),
            original: fingerprint(directory)?,
            copy: fingerprint(&upper)?,
        };
        self.edit_saved(|saved| _ = saved.copied_layers.insert(container.id, layer))
    }

    /// Gives Docker's container the files of its stopped copy, if they have changed. Returns a note for the user.
    pub(super) fn return_layer(&self, name: &str) -> Result<Option<String>> {
        let Container { id, host_config, .. } = self.inspect_container(name, false)?;
        let (upper, layer) = (self.runtime()?.files(&id).upper, self.load_saved()?.copied_layers.remove(&id));
        let Some(CopiedLayer { directory, original, copy }) = layer else { return Ok(None) };
        let note = if fingerprint(&upper)? == copy {
            None
        } else if fingerprint(&directory)? == original {
            let old_files = beside(&directory, &original);
            self.copy_layer_tree(&upper, &old_files)?;
            if host_config.userns_mode.as_deref() != Some("host") {
                shift_owners(&old_files, &directory, to_host_id)?;
            }
            exchange(&old_files, &directory)?;
            Some(format!("docker's old files are in {}", old_files.display()))
        } else {
            Some("docker's has changed too, so its files outside volumes stay: save skep's with skep cp".to_owned())
        };
        self.edit_saved(|saved| _ = saved.copied_layers.remove(&id))?;
        Ok(note)
    }
}

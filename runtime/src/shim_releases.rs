//! Which release the shims of the running containers have. A shim outlives any number of upgrades.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;

use skep_common::release::{self, series};

use crate::files;
use crate::records::config::ContainerRecord;
use crate::records::roots::{ContainerPaths, Roots};
use crate::records::state::ContainerState;

/// The part of launch.json that every release must be able to read.
#[derive(serde::Deserialize)]
struct LaunchRelease {
    release: Option<String>,
}

impl Roots {
    /// The names of the running containers that this release does not work with, apart from stopping them. Changes nothing.
    pub fn too_old_containers(&self) -> Vec<String> {
        self.containers_started_before(release::PREVIOUS)
    }

    /// The names of the running containers that the next release will not work with. Changes nothing.
    pub fn containers_of_earlier_releases(&self) -> Vec<String> {
        self.containers_started_before(release::CURRENT)
    }

    fn containers_started_before(&self, version: &str) -> Vec<String> {
        let mut release_by_binary = BTreeMap::new();
        let mut release_of = |paths: &ContainerPaths| {
            let state: ContainerState = files::load_json(&paths.state_file()).ok()??;
            let shim = state.shim.filter(|shim| state.boot_id == skep_common::procfs::boot_id() && shim.is_alive())?;
            let launch = files::load_json::<LaunchRelease>(&paths.launch_file()).ok().flatten();
            launch.and_then(|launch| launch.release).or_else(|| {
                let binary = format!("/proc/{}/exe", shim.pid);
                let identity = fs::metadata(&binary).map(|file| (file.dev(), file.ino())).ok()?;
                let release =
                    release_by_binary.entry(identity).or_insert_with(|| crate::previous_release::release_of(&binary));
                release.map(str::to_owned)
            })
        };
        let started = self.started_containers();
        let older = started.filter(|paths| release_of(paths).is_some_and(|release| series(&release) < series(version)));
        let records = older.filter_map(|paths| files::load_json::<ContainerRecord>(&paths.config_file()).ok()?);
        let mut names = Vec::from_iter(records.map(|record| record.name));
        names.sort();
        names
    }
}

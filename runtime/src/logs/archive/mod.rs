//! The log archive: the log files of swarm tasks whose containers have been removed.
//!
//! ```text
//! ROOT/containers/log-archive/     on the containers' file system, so that nothing is copied
//!   limits.json clock.json
//!   <container id>/
//!     log[.N[.gz]]                 linked here before the container's directory is deleted
//!     task.copy.json               read if task.json is damaged
//!     task.json                    written last and deleted first: without it, the entry does not exist
//! ```

mod clock;
mod eviction;
mod sweep;

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub use self::sweep::LogSweeper;
use super::file::rotated_paths;
use super::settings::readable_log_path;
use crate::error::{Error, Result};
use crate::files;
use crate::records::config::{ContainerRecord, TASK_LABEL};
use crate::runtime::Runtime;

const MANIFEST: &str = "task.json";
const MANIFEST_COPY: &str = "task.copy.json";
/// Listed in place of a service's name if neither manifest file of an archived log can be read.
const DAMAGED: &str = "(damaged)";
const LIMITS: &str = "limits.json";
const LOG: &str = "log";
/// The minimum length of a service or task ID prefix. No node sees all IDs, so a prefix must be long enough to be unambiguous.
const ID_PREFIX_MIN: usize = 12;

/// The task that wrote a log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogOwner {
    /// The task's ID.
    pub task_id: String,
    /// The ID of the task's service.
    pub service_id: String,
    /// The name of the task's service.
    pub service_name: String,
    /// The name of the task's stack; empty if it is in none.
    pub stack: String,
    /// The task's slot; 0 for a global service.
    pub slot: u64,
    /// When the container was created.
    pub created: Timestamp,
}

impl LogOwner {
    /// `None` unless the container is a task's.
    pub(super) fn of(record: &ContainerRecord) -> Option<Self> {
        let get_label = |name: &str| record.config.labels.get(name).cloned();
        let task_name = get_label("com.docker.swarm.task.name")?;
        Some(Self {
            task_id: get_label(TASK_LABEL)?,
            service_id: get_label("com.docker.swarm.service.id")?,
            service_name: get_label("com.docker.swarm.service.name")?,
            stack: get_label("com.docker.stack.namespace").unwrap_or_default(),
            slot: task_name.rsplit('.').nth(1).and_then(|slot| slot.parse().ok()).unwrap_or(0),
            created: record.created,
        })
    }

    /// Whether `reference` is the service's name, or at least 12 characters of the service's or the task's ID.
    pub fn is_named(&self, reference: &str) -> bool {
        let matches_id_prefix = |id: &str| reference.len() >= ID_PREFIX_MIN && id.starts_with(reference);
        self.service_name == reference || matches_id_prefix(&self.service_id) || matches_id_prefix(&self.task_id)
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) owner: LogOwner,
    /// When the log was archived, in seconds of host uptime summed over all boots (see [`clock`]). This is not a wall-clock time.
    archived: u64,
}

/// How much a node's archive keeps. If either limit is 0, it keeps nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogArchiveLimits {
    /// How long a log is kept after its container was removed, in seconds of the node's uptime.
    pub max_age_seconds: u64,
    /// The maximum total size of all archived log files.
    pub max_bytes: u64,
}

impl Default for LogArchiveLimits {
    fn default() -> Self {
        Self { max_age_seconds: 7 * 24 * 3600, max_bytes: 1 << 30 }
    }
}

/// The archived logs of one service on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedService {
    /// The service's oldest task in the log archive.
    pub oldest: LogOwner,
    /// The number of tasks.
    pub tasks: u64,
    /// The total size of these tasks' log files.
    pub bytes: u64,
}

/// One task in the archive.
#[derive(Debug, Clone, Default)]
struct Entry {
    id: String,
    manifest: Manifest,
    /// The rotation index and the size of each file, newest first.
    files: Vec<(u32, u64)>,
}

impl Entry {
    fn bytes(&self) -> u64 {
        self.files.iter().map(|(_, bytes)| bytes).sum()
    }
}

/// A node's log archive.
#[derive(Debug, Clone)]
pub struct LogArchive {
    directory: PathBuf,
}

impl Runtime {
    /// The logs of this node's removed tasks.
    pub fn log_archive(&self) -> LogArchive {
        LogArchive { directory: self.roots().containers().join("log-archive") }
    }

    /// Archives the log of a container that is being removed, if it is a task's. May be repeated after a kill.
    pub(crate) fn archive_task_log(&self, record: &ContainerRecord) -> Result<()> {
        let log_path = readable_log_path(&record.config.log, &self.container_paths(&record.id));
        match LogOwner::of(record).zip(log_path) {
            Some((log_owner, log_path)) => self.log_archive().add(&record.id, log_owner, &log_path),
            None => Ok(()),
        }
    }
}

impl LogArchive {
    /// The log archive's current age and size limits.
    ///
    /// # Errors
    /// The limits file cannot be read.
    pub fn limits(&self) -> Result<LogArchiveLimits> {
        Ok(files::load_json(&self.directory.join(LIMITS))?.unwrap_or_default())
    }

    /// Changes the limits that are given, and applies them. Giving both also replaces a damaged limits file.
    ///
    /// # Errors
    /// A file cannot be read, written or deleted.
    pub fn set_limits(&self, max_age_seconds: Option<u64>, max_bytes: Option<u64>) -> Result<()> {
        let limits = LogArchiveLimits {
            max_age_seconds: max_age_seconds.map_or_else(|| self.limits().map(|old| old.max_age_seconds), Ok)?,
            max_bytes: max_bytes.map_or_else(|| self.limits().map(|old| old.max_bytes), Ok)?,
        };
        files::make_directory(&self.directory)?;
        files::store_json(&self.directory.join(LIMITS), &limits)?;
        LogSweeper::new(self.clone()).sweep_if_due()
    }

    /// Returns a summary of the archived task logs for each service name.
    ///
    /// # Errors
    /// The archive cannot be read.
    pub fn list(&self) -> Result<Vec<ArchivedService>> {
        Ok(summarize(self.load_entries()?.0))
    }

    /// Deletes the selected tasks' logs, and returns what it has deleted.
    ///
    /// # Errors
    /// A file cannot be read or deleted.
    pub fn remove(&self, mut is_selected: impl FnMut(&LogOwner) -> bool) -> Result<Vec<ArchivedService>> {
        let (mut entries, incomplete_ids) = self.load_entries()?;
        self.delete_abandoned(&incomplete_ids)?;
        entries.retain(|entry| is_selected(&entry.manifest.owner));
        entries.iter().try_for_each(|entry| self.delete_entry(&entry.id))?;
        Ok(summarize(entries))
    }

    fn add(&self, id: &str, owner: LogOwner, log: &Path) -> Result<()> {
        let is_archive_disabled =
            self.limits().is_ok_and(|limits| limits.max_age_seconds == 0 || limits.max_bytes == 0);
        let log_files = list_log_files(log)?;
        if is_archive_disabled || self.contains(id) || log_files.iter().all(|(_, bytes)| *bytes == 0) {
            return Ok(());
        }
        let directory = self.directory.join(id);
        files::remove_tree(&directory)?;
        files::make_directory(&directory)?;
        for (index, _) in log_files {
            // Try both the plain and the compressed path, because a compressor may replace the plain file at any moment.
            for (source_path, archive_path) in
                file_paths(log, index).into_iter().zip(file_paths(&self.log_path(id), index))
            {
                match fs::hard_link(&source_path, archive_path) {
                    Ok(()) => break,
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Err(error) => return Err(Error::file_error("link", source_path)(error)),
                }
            }
        }
        let manifest = Manifest { owner, archived: clock::now(&self.directory)? };
        files::store_json(&directory.join(MANIFEST_COPY), &manifest)?;
        files::store_json(&directory.join(MANIFEST), &manifest)?;
        Ok(skep_common::files::sync_directory(&self.directory)?)
    }

    pub(super) fn contains(&self, container_id: &str) -> bool {
        self.directory.join(container_id).join(MANIFEST).exists()
    }

    pub(super) fn log_path(&self, container_id: &str) -> PathBuf {
        self.directory.join(container_id).join(LOG)
    }

    /// The IDs of all entries, including incomplete ones.
    pub(super) fn ids(&self) -> Result<Vec<String>> {
        Ok(list_names(&self.directory)?.into_iter().filter(|name| skep_common::names::is_id(name)).collect())
    }

    pub(super) fn load_manifest(&self, id: &str) -> Result<Option<Manifest>> {
        let load_manifest_file = |name: &str| files::load_json::<Manifest>(&self.directory.join(id).join(name));
        load_manifest_file(MANIFEST)
            .or_else(|error| load_manifest_file(MANIFEST_COPY).ok().flatten().map(Some).ok_or(error))
    }

    /// Loads the log archive's entries, and the container IDs of the entries that are incomplete.
    fn load_entries(&self) -> Result<(Vec<Entry>, Vec<String>)> {
        let (mut entries, mut incomplete_ids) = (Vec::new(), Vec::new());
        for container_id in self.ids()? {
            let manifest = match self.load_manifest(&container_id) {
                // A damaged entry still takes space, so it counts as the oldest task, and can be removed by its directory's name.
                Err(Error::Damaged { .. }) => {
                    let placeholder_owner = LogOwner {
                        service_id: container_id.clone(),
                        service_name: DAMAGED.to_owned(),
                        ..LogOwner::default()
                    };
                    Some(Manifest { owner: placeholder_owner, archived: 0 })
                }
                load_result => load_result?,
            };
            match manifest {
                Some(manifest) => entries.push(Entry {
                    files: list_log_files(&self.log_path(&container_id))?,
                    id: container_id,
                    manifest,
                }),
                None => incomplete_ids.push(container_id),
            }
        }
        Ok((entries, incomplete_ids))
    }

    /// Deletes the partly archived logs in `incomplete_ids` whose container no longer exists. If the container still exists, its removal
    /// will finish archiving the log.
    fn delete_abandoned(&self, incomplete_ids: &[String]) -> Result<()> {
        // Check in this order, because the manifest is written before the container's directory is removed.
        let is_orphaned_log = |id: &&String| !self.directory.with_file_name(id).exists() && !self.contains(id);
        incomplete_ids.iter().filter(is_orphaned_log).try_for_each(|id| self.delete_entry(id))
    }

    fn delete_entry(&self, id: &str) -> Result<()> {
        files::remove_file(&self.directory.join(id).join(MANIFEST))?;
        files::remove_tree(&self.directory.join(id))
    }
}

fn summarize(mut entries: Vec<Entry>) -> Vec<ArchivedService> {
    entries.sort_by_key(|entry| entry.manifest.owner.created);
    let mut services = BTreeMap::new();
    for entry in entries {
        let (bytes, owner) = (entry.bytes(), entry.manifest.owner);
        let key = (owner.service_name.clone(), owner.service_id.clone());
        let service = services.entry(key).or_insert(ArchivedService { oldest: owner, tasks: 0, bytes: 0 });
        service.tasks += 1;
        service.bytes += bytes;
    }
    services.into_values().collect()
}

/// The paths that a log's file may have. Index 0 is the current file.
fn file_paths(log: &Path, index: u32) -> Vec<PathBuf> {
    if index == 0 { vec![log.to_owned()] } else { rotated_paths(log, index).into() }
}

/// The rotation index and the size of each file of a log, newest first.
fn list_log_files(log: &Path) -> Result<Vec<(u32, u64)>> {
    let base_name = log.file_name().unwrap_or_default().to_string_lossy();
    let index_of = |name: &str| match name.strip_prefix(&*base_name)? {
        "" => Some(0),
        suffix => suffix.strip_prefix('.')?.trim_end_matches(".gz").parse().ok(),
    };
    let size_of = |index| {
        file_paths(log, index)
            .iter()
            .find_map(|path| path.metadata().ok())
            .map_or(0, |file_metadata| file_metadata.len())
    };
    let names = list_names(&log.with_file_name(""))?;
    let sizes_by_index: BTreeMap<_, _> =
        names.iter().filter_map(|name| index_of(name)).map(|index| (index, size_of(index))).collect();
    Ok(sizes_by_index.into_iter().collect())
}

/// Lists the names in a directory. A missing directory counts as empty.
fn list_names(directory: &Path) -> Result<Vec<String>> {
    let collect_names =
        |entries: fs::ReadDir| entries.map(|it| Ok(it?.file_name().to_string_lossy().into_owned())).collect();
    match fs::read_dir(directory).and_then(collect_names) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        names => names.map_err(Error::file_error("read", directory)),
    }
}

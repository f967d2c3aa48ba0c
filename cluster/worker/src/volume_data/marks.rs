//! Marker files stored next to a volume's data. The agent uses them to record facts that must be available without contacting the swarm
//! managers, such as why the volume must not be pruned.

use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, io};

use skep_cluster_model::executor::KeptVolumes;
use skep_common::error::{Error, Result, chain_of};
use skep_common::files::{self, Durability};
use skep_runtime::{Runtime, Volume};

/// A marker file beside a volume's data. Its content starts with the volume's name, so the mark stops applying when a move or a restore
/// renames the volume.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Mark {
    /// Why no prune may remove the volume.
    KeptFor,
    /// Holds the ID of the volume's data, if the volume contains files.
    HasFiles,
    /// Another node's copy has replaced the volume.
    Superseded,
}

impl Mark {
    fn path(self, volume: &Volume) -> PathBuf {
        volume.mountpoint.with_file_name(match self {
            Self::KeptFor => "kept-for",
            Self::HasFiles => "has-files",
            Self::Superseded => "superseded",
        })
    }

    /// Reads the volume's marker file; empty if the volume does not have this marker.
    pub(crate) fn read(self, volume: &Volume) -> Result<String> {
        let path = self.path(volume);
        let content = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            content => content.map_err(Error::file("read", &path))?,
        };
        Ok(String::from_utf8_lossy(&content).strip_prefix(&format!("{}\n", volume.name)).unwrap_or_default().to_owned())
    }

    /// Writes `marker_text` to this marker file of `volume`, or removes the file if `marker_text` is empty. A failure is only logged,
    /// because the agent retries the write when it next inspects its volumes.
    pub(crate) fn write_or_log(self, volume: &Volume, marker_text: &str) {
        if self.read(volume).is_ok_and(|stored_value| stored_value == marker_text) {
            return;
        }
        let write_result = match marker_text {
            "" => files::remove_file(&self.path(volume)),
            _ => files::replace(
                &self.path(volume),
                format!("{}\n{marker_text}", volume.name).as_bytes(),
                0o600,
                Durability::Whole,
            ),
        };
        if let Err(error) = write_result {
            tracing::warn!(
                volume = volume.name,
                error = chain_of(&error),
                "cannot update the swarm's mark on the volume"
            );
        }
    }
}

fn kept_volumes_file(runtime: &Runtime) -> PathBuf {
    runtime.roots().root.join("volumes/.kept.json")
}

/// Stores the names that no prune may remove, also of volumes that do not exist yet.
pub(crate) fn store_kept_volumes(runtime: &Runtime, kept: &KeptVolumes) -> Result<()> {
    let file = kept_volumes_file(runtime);
    if files::load(&file).ok().flatten().as_ref() != Some(kept) {
        files::store_with_reserve(&file, kept, Durability::Whole)?;
    }
    Ok(())
}

/// Why the swarm needs a volume, by its marks or by its name; empty if it does not.
pub fn reason_to_keep(runtime: &Runtime, volume: &Volume) -> Result<String> {
    let marked_reason = prune_protection(volume)?;
    if !marked_reason.is_empty() {
        return Ok(marked_reason);
    }
    let kept: Option<KeptVolumes> = files::load(&kept_volumes_file(runtime)).map_err(skep_runtime::Error::from)?;
    let Some(kept) = kept else {
        let reason = "the leader has not said which volumes the swarm needs; it must run this release and reach port 7946/tcp here";
        return Ok(if volume.anonymous { "" } else { reason }.to_owned());
    };
    Ok(kept.reason_to_keep(&volume.name).unwrap_or_default())
}

/// Which spec names a volume; `None` if none does, or if another node's copy has replaced it.
pub(crate) fn reason_in_use(runtime: &Runtime, volume: &Volume) -> Result<Option<String>> {
    let kept: Option<KeptVolumes> = files::load(&kept_volumes_file(runtime)).map_err(skep_runtime::Error::from)?;
    let is_superseded = !Mark::Superseded.read(volume)?.is_empty();
    Ok(kept.filter(|_| !is_superseded).and_then(|kept| kept.reason_to_keep(&volume.name)))
}

/// Why not even `volume rm` may remove a volume. Waits a moment for the leader, whose word may be on its way after a `service rm`.
pub fn reason_to_refuse_removal(runtime: &Runtime, volume: &Volume) -> Result<Option<String>> {
    wait_for_no_reason(|| reason_in_use(runtime, volume))
}

/// Which spec names a volume that this node does not have. Waits like [`reason_to_refuse_removal`].
pub fn reason_to_refuse_creation(runtime: &Runtime, name: &str) -> Result<Option<String>> {
    wait_for_no_reason(|| {
        let kept: Option<KeptVolumes> = files::load(&kept_volumes_file(runtime)).map_err(skep_runtime::Error::from)?;
        Ok(kept.and_then(|kept| kept.reason_to_keep(name)).filter(|_| runtime.volumes().get(name).is_err()))
    })
}

fn wait_for_no_reason(find_reason: impl Fn() -> Result<Option<String>>) -> Result<Option<String>> {
    let started_at = Instant::now();
    loop {
        match find_reason()? {
            Some(_) if started_at.elapsed() < Duration::from_secs(2) => std::thread::sleep(Duration::from_millis(50)),
            reason => return Ok(reason),
        }
    }
}

/// Gives the leader a moment to say which volumes the swarm needs, if it has not yet, as just after a join.
pub fn await_kept_volumes(runtime: &Runtime) {
    let started_at = Instant::now();
    while !kept_volumes_file(runtime).exists() && started_at.elapsed() < Duration::from_secs(5) {
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Why a volume's mark says that the swarm needs it; empty if it does not. [`reason_to_keep`] also goes by its name.
pub(crate) fn prune_protection(volume: &Volume) -> Result<String> {
    Mark::KeptFor.read(volume)
}

/// Lets prunes remove the swarm's volumes, because this node is leaving it.
pub(crate) fn end_prune_protection(runtime: &Runtime) {
    if let Err(error) = files::remove_file(&kept_volumes_file(runtime)) {
        tracing::warn!(error = chain_of(&error), "cannot remove the list of the volumes that the swarm needs");
    }
    match runtime.volumes().list() {
        Ok(volumes) => volumes.iter().for_each(|volume| Mark::KeptFor.write_or_log(volume, "")),
        Err(error) => tracing::warn!(%error, "cannot remove the swarm's marks from the volumes"),
    }
}

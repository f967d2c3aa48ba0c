//! The operations on volume data that need no swarm. The engine's methods of the same names document their errors.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_cluster_api::{
    BackupConsistency, BackupPolicy, BackupRetention, CatalogEntry, CheckReport, ListCatalogResponse, RestoreItem,
    SnapshotRemoval, StartRestoreResponse,
};
use skep_cluster_model::catalog::{BackupRequest, RestoreQuery, Selection, Snapshot};
use skep_common::error::{Error, Result, chain_of};
use skep_common::input;
use skep_common::procfs::hostname;
use skep_runtime::config::ContainerConfig;
use skep_runtime::{Runtime, Volumes};
use skep_volumes::{Access, Pass, Progress, export_tree, import_tree};

use super::backup::Backup;
use super::clone::{VolumeCloner, copy_paused};
use super::hooks::HookTarget;
use super::last_backups::LastBackups;
use super::repository::{Listing, RepositoryClient};
use super::restore::{Destination, install};
use super::verify::{Verifier, volume_mount};
use super::{from_volumes_error, identity, now_ns, swarm_state};

/// A backup repository whose secrets are in files on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RepositoryFiles {
    /// `s3:https://HOST/BUCKET[/PREFIX]`, or a directory.
    pub url: String,
    /// The file with the repository's password.
    pub password_file: PathBuf,
    /// The file with the S3 credentials, as `NAME=VALUE` lines.
    pub credentials_file: Option<PathBuf>,
}

impl RepositoryFiles {
    fn read(&self) -> Result<Access> {
        let read_file = |path: &PathBuf| {
            input::read_file(path)
                .map_err(|error| Error::bad_argument(format!("cannot read {}: {error}", path.display())))
        };
        let credentials = self.credentials_file.as_ref().map(read_file).transpose()?.unwrap_or_default();
        Ok(Access { url: self.url.clone(), password: read_file(&self.password_file)?, credentials })
    }

    fn open(&self) -> Result<RepositoryClient> {
        RepositoryClient::open(&self.read()?, &Progress::default())
    }
}

/// Selects the backup to restore on this host. Empty fields do not restrict the choice of snapshot.
#[derive(Debug, Clone, Default)]
pub struct RestoreOptions {
    /// The name of the volume in the snapshots.
    pub volume: String,
    /// Restore only `volume`, as new data under this name.
    pub restore_as: String,
    /// The snapshot to restore: "latest", an ID prefix or a time.
    pub at: String,
    /// Selects the chain of successive snapshots (called an origin) to restore from, by a prefix of its identifier.
    pub origin: String,
    /// The host that made the snapshot.
    pub from_host: String,
    /// Do not restore the other volumes that were saved together with `volume`.
    pub is_single_volume: bool,
    /// Choose the snapshots without restoring them.
    pub is_dry_run: bool,
}

/// What to verify on this host, and how.
#[derive(Debug, Clone, Default)]
pub struct VerifyOptions {
    /// Same meaning as [`RestoreOptions::volume`].
    pub volume: String,
    /// Same meaning as [`RestoreOptions::at`].
    pub at: String,
    /// Same meaning as [`RestoreOptions::origin`].
    pub origin: String,
    /// Same meaning as [`RestoreOptions::from_host`].
    pub from_host: String,
    /// The image in which the command runs. It must already be on this host.
    pub image: String,
    /// The path in the container, by volume.
    pub mounts: BTreeMap<String, String>,
    /// The command to run instead of the image's entrypoint.
    pub command: Vec<String>,
    /// How long the command may run.
    pub timeout: Option<Duration>,
}

/// The outcome of a verification.
#[derive(Debug, Clone, Default)]
#[must_use = "the verification has failed unless the exit code is 0"]
pub struct Verification {
    /// The snapshots that were restored.
    pub items: Vec<RestoreItem>,
    /// Notes to show to the user.
    pub notes: Vec<String>,
    /// The end of the command's output.
    pub output: String,
    /// The command's exit code.
    pub exit_code: i32,
}

/// Chooses the snapshots to restore for `query`, taking into account the volume's current data identity and this host's backup writer ID.
/// Returns the items to restore, and informational messages for the user.
fn choose_items(
    volumes: &Volumes,
    repository: &mut RepositoryClient,
    snapshot_listing: &Listing,
    query: &RestoreQuery<'_>,
) -> Result<(Vec<RestoreItem>, Vec<String>)> {
    skep_common::names::check_volume_name(query.volume).map_err(skep_runtime::Error::InvalidVolumeName)?;
    let (current_identity, backup_writer) =
        (identity::read_unless_damaged(volumes, query.volume)?, identity::host_writer(volumes));
    let selected_snapshots = repository.select(
        snapshot_listing,
        &RestoreQuery { current: current_identity.as_ref(), writer: Some(&backup_writer), ..*query },
    )?;
    let to_item = |entry: CatalogEntry| RestoreItem {
        volume: Snapshot::parse(&entry).volume().to_owned(),
        snapshot: Some(entry),
        ..RestoreItem::default()
    };
    Ok((selected_snapshots.entries.into_iter().map(to_item).collect(), selected_snapshots.notes))
}

/// Writes a volume's files, as they were at one instant, as a tar archive.
pub fn export_volume(runtime: &Runtime, name: &str, output: impl Write) -> Result<()> {
    let volumes = runtime.volumes();
    let _pin = volumes.pin(name)?;
    if let Ok(_no_writers) = volumes.exclude_writers(name) {
        return export_tree(&volumes.data(name), output).map_err(from_volumes_error);
    }
    let (operation, progress) = (volumes.start_local_operation()?, &Progress::default());
    let cloner = VolumeCloner { runtime, volume: name, staging: operation.staging(name)?, progress };
    copy_paused(std::slice::from_ref(&cloner))
        .map_err(|error| error.because(format!("stop the containers that write to volume {name} to export it")))?;
    export_tree(&cloner.staging.data(), output).map_err(from_volumes_error)
}

/// Creates a volume from a tar archive, completely or not at all. Returns a note on where replaced files were kept, or "".
pub fn import_volume(runtime: &Runtime, name: &str, input: impl Read, replace_existing: bool) -> Result<String> {
    let volumes = runtime.volumes();
    let operation = volumes.start_local_operation()?;
    let destination = Destination::new(volumes.clone(), &operation, name, replace_existing)?;
    destination.check_unused()?;
    destination.import(|data| import_tree(input, data).map_err(from_volumes_error))?;
    Ok(install(&volumes, &operation, &[name.to_owned()], replace_existing)?.concat())
}

/// Backs up several volumes at the same instant, as one set. With a retention, it also prunes the repository once a day.
pub fn back_up_volumes(
    runtime: &Runtime,
    names: &[String],
    repository: &RepositoryFiles,
    policy: &BackupPolicy,
) -> Result<Selection> {
    let (progress, expected_data) = (&Progress::default(), &BTreeMap::new());
    let volumes = runtime.volumes();
    let (operation, hook_target) = (&volumes.start_local_operation()?, HookTarget::OnlyContainer);
    let backup = Backup { runtime, operation, volumes: names, expected: expected_data, policy, hook_target, progress };
    let _volume_guards = backup.pin()?;
    let requires_stop = policy.consistency() == BackupConsistency::Stop;
    for name in names.iter().filter(|_| requires_stop) {
        let context = "consistency stop does not stop containers without a swarm backup target";
        volumes.exclude_writers(name).map_err(|error| Error::from(error).because(context))?;
    }
    let request = BackupRequest {
        writer: &identity::host_writer(&volumes),
        policy,
        other_policies: &[],
        volumes: names,
        slots: &[],
        series: &format!("node-{}", hostname()),
        operation_id: "",
        set: &identity::new_id(),
        now_ns: now_ns(),
    };
    let last_backups = LastBackups::new(runtime, &repository.url);
    // A repository that has vanished is not created again: its disk may not be mounted.
    let open =
        if last_backups.is_used().unwrap_or(true) { RepositoryClient::open } else { RepositoryClient::open_or_create };
    let mut repository = open(&repository.read()?, progress)?;
    let stage_result =
        if requires_stop { backup.stage(Pass::Live).and_then(|()| backup.stage(Pass::Final)) } else { Ok(()) };
    let saved_snapshots = stage_result.and_then(|()| backup.save(&mut repository, &request));
    let (mut saved_snapshots, _) = saved_snapshots.inspect_err(|_| drop(backup.run_post_hook_if_due()))?;
    if let Err(error) = last_backups.record(&saved_snapshots.entries) {
        saved_snapshots.notes.push(format!("a check will not notice if this backup is deleted: {}", chain_of(&error)));
    }
    if policy.keep.is_some_and(|keep| keep != BackupRetention::default()) {
        repository.prune_if_due().map_err(|error| error.because("the backup was saved, but the prune failed"))?;
    }
    Ok(saved_snapshots)
}

/// Atomically restores a volume and the volumes that were saved with it. Returns the snapshots that were used.
pub fn restore_volumes(
    runtime: &Runtime,
    options: &RestoreOptions,
    repository: &RepositoryFiles,
) -> Result<StartRestoreResponse> {
    let RestoreOptions { volume, restore_as, at: snapshot_selector, origin, from_host: host, .. } = options;
    let volumes = runtime.volumes();
    let (operation, mut repository) = (volumes.start_local_operation()?, repository.open()?);
    let snapshot_listing = repository.list()?;
    let restores_as_copy = !restore_as.is_empty() && restore_as != volume;
    let is_single_volume = options.is_single_volume || restores_as_copy;
    let restore_query =
        RestoreQuery { volume, at: snapshot_selector, origin, host, is_single_volume, ..RestoreQuery::default() };
    let (mut restore_items, mut notes) = choose_items(&volumes, &mut repository, &snapshot_listing, &restore_query)?;
    if restores_as_copy {
        (restore_items[0].volume, restore_items[0].is_fork) = (restore_as.clone(), true);
    }
    let names = Vec::from_iter(restore_items.iter().map(|item| item.volume.clone()));
    let destinations = names.iter().map(|name| Destination::new(volumes.clone(), &operation, name, true));
    let destinations = destinations.collect::<Result<Vec<_>>>()?;
    let unused_check = destinations.iter().try_for_each(Destination::check_unused);
    if options.is_dry_run {
        notes.extend(unused_check.err().map(|error| format!("the restore would be refused now: {error}")));
    } else {
        unused_check?;
        for (destination, item) in destinations.iter().zip(&restore_items) {
            destination.download(&mut repository, &snapshot_listing.entries, item)?;
        }
        notes.extend(install(&volumes, &operation, &names, true)?);
    }
    Ok(StartRestoreResponse { items: restore_items, notes, node: hostname(), ..StartRestoreResponse::default() })
}

/// Restores the snapshots of one backup into scratch volumes, and runs a command on them in a container without a network.
pub fn verify_backup(runtime: &Runtime, options: &VerifyOptions, repository: &RepositoryFiles) -> Result<Verification> {
    let VerifyOptions { volume, at: snapshot_selector, origin, from_host: host, image, mounts, command, timeout } =
        options;
    let mut repository = repository.open()?;
    let snapshot_listing = repository.list()?;
    let query = RestoreQuery { volume, at: snapshot_selector, origin, host, ..RestoreQuery::default() };
    let (restore_items, notes) = choose_items(&runtime.volumes(), &mut repository, &snapshot_listing, &query)?;
    if let Some(name) = mounts.keys().find(|name| restore_items.iter().all(|item| item.volume != **name)) {
        return Err(Error::bad_argument(format!(
            "cannot mount volume {name}: it was not saved together with {volume}"
        )));
    }
    let mounts = mounts.iter().map(|(name, target)| volume_mount(name, "", target)).collect();
    let verifier = Verifier {
        runtime,
        operation: &runtime.volumes().start_local_operation()?,
        items: &restore_items,
        template: ContainerConfig { image: image.clone(), mounts, ..ContainerConfig::default() },
        contents: &[],
        command,
        timeout: *timeout,
        progress: &Progress::default(),
    };
    let (exit_code, output) = verifier.run(&mut repository)?;
    Ok(Verification { items: restore_items, notes, output, exit_code })
}

/// The snapshots in a repository with their tags, and the IDs of those that are known to be damaged.
pub fn list_backup_catalog(repository: &RepositoryFiles) -> Result<ListCatalogResponse> {
    let mut repository = repository.open()?;
    let entries = repository.list()?.entries;
    Ok(ListCatalogResponse {
        damaged_snapshots: repository.find_damaged(&entries)?,
        entries,
        ..ListCatalogResponse::default()
    })
}

/// Checks the backup repository for missing and damaged objects, and makes later backups upload their data again.
pub fn check_backups(runtime: &Runtime, repository: &RepositoryFiles, reads_data: bool) -> Result<CheckReport> {
    let mut client = repository.open()?;
    let mut check_report = client.check(reads_data)?;
    check_report.problems.extend(LastBackups::new(runtime, &repository.url).find_lost(|| Ok(client.list()?.entries))?);
    Ok(check_report)
}

/// Removes the given snapshots and all other snapshots of their backup sets, and returns the removed ones. Their data stays until it is
/// pruned.
pub fn remove_backups(
    runtime: &Runtime,
    repository: &RepositoryFiles,
    removal: &SnapshotRemoval,
) -> Result<Vec<CatalogEntry>> {
    let removed_snapshots = repository.open()?.remove(&identity::host_writer(&runtime.volumes()), removal)?;
    let forget_result = LastBackups::new(runtime, &repository.url).forget(&removed_snapshots);
    forget_result.map_err(|error| error.because("the snapshots were removed, but this host cannot record that"))?;
    Ok(removed_snapshots)
}

/// Deletes the data that no snapshot needs.
pub fn prune_backups(repository: &RepositoryFiles) -> Result<()> {
    repository.open()?.prune(false)
}

/// Downloads a snapshot of the swarm's state and its key to two new files, and returns which snapshot it chose.
pub fn fetch_swarm_snapshot(
    runtime: &Runtime,
    repository: &RepositoryFiles,
    snapshot_selector: &str,
    origin_prefix: &str,
    file: &Path,
    key_file: &Path,
) -> Result<Selection> {
    let query = RestoreQuery { at: snapshot_selector, origin: origin_prefix, ..RestoreQuery::default() };
    swarm_state::fetch(&runtime.volumes(), &repository.read()?, &query, file, key_file)
}

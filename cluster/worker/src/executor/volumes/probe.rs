//! Compares this node's volumes with what the swarm expects, before a task starts and for the leader's probes.

use std::fs;
use std::path::Path;

use jiff::Timestamp;
use skep_cluster_api::{
    DataExpectation, DataFinding, DataProbeResult, DataProblem, DataRule, Storage, VolumeProbe, VolumeStep,
    VolumeStepResult,
};
use skep_cluster_model::data_guard::{self, LocalData};
use skep_cluster_model::executor::ExecutorError;
use skep_cluster_model::{Task, TaskCause, bound_device, is_directory};
use skep_common::error::{Error, Result, chain_of};
use skep_common::procfs::hostname;
use skep_runtime::config::{ContainerConfig, MountType};
use skep_runtime::{Runtime, Volume};

use super::storage::{Disks, has_entries};
use crate::volume_data::identity;
use crate::volume_data::marks::Mark;

/// The exit code of a container whose exit was noticed only after a reboot.
const EXIT_CODE_LOST: i32 = 255;

/// Runs the PROBE step, which examines this node's volumes for the leader. A volume that cannot be examined is left out of the result.
pub(super) fn run(runtime: &Runtime, volume_step: &VolumeStep) -> Result<VolumeStepResult> {
    let mut probe_findings = DataProbeResult::default();
    for (name, request) in volume_step.probe.iter().flat_map(|probe| &probe.volumes) {
        match probe_volume(runtime, name, request) {
            Ok(volume_status) => _ = probe_findings.volumes.insert(name.clone(), volume_status),
            Err(error) => tracing::warn!(volume = name, error = chain_of(&error), "cannot examine the volume"),
        }
    }
    Ok(VolumeStepResult { probe: Some(probe_findings), ..VolumeStepResult::default() })
}

fn probe_volume(runtime: &Runtime, name: &str, request: &VolumeProbe) -> Result<DataFinding> {
    if let Some(volume) = find_volume(runtime, name)? {
        Mark::KeptFor.write_or_log(&volume, &request.kept_for);
        let is_superseded = request.expected.as_ref().is_some_and(|expected| expected.is_superseded);
        Mark::Superseded.write_or_log(&volume, if is_superseded { "yes" } else { "" });
    }
    // If checking the volume fails, retry without incrementing its generation counter. The increment needs a disk write, and a node with a
    // full disk must still be able to report which data it has.
    examine(runtime, name, request)
        .or_else(|_| examine(runtime, name, &VolumeProbe { raises_generation: false, ..request.clone() }))
}

/// Fails with a temporary error, which uses no restart attempt, while a volume lacks the data that the task expects.
pub(in crate::executor) fn check_task_data(
    runtime: &Runtime,
    task: &Task,
    set_cause: impl FnOnce(TaskCause),
) -> Result<(), ExecutorError> {
    let data_expectations =
        data_guard::expectations(task).map_err(|error| ExecutorError::Temporary(error.to_string()))?;
    for (name, expected_data) in data_expectations {
        let check_rule = expected_data.rule();
        let data_finding =
            examine(runtime, &name, &VolumeProbe { expected: Some(expected_data), ..VolumeProbe::default() }).map_err(
                |error| ExecutorError::Temporary(format!("cannot examine volume {name}: {}", chain_of(&error))),
            )?;
        if data_guard::blocks(check_rule, data_finding.problem())
            && let Some(reason) = data_guard::describe(data_finding.problem(), &name, &hostname())
        {
            set_cause(TaskCause::data_unavailable(&name));
            return Err(ExecutorError::Temporary(reason));
        }
    }
    Ok(())
}

/// Fails with a temporary error while one of a task's volumes waits for `migrate docker --switch`.
pub(in crate::executor) fn check_not_held(
    runtime: &Runtime,
    config: &ContainerConfig,
    set_cause: impl FnOnce(TaskCause),
) -> Result<(), ExecutorError> {
    for mount in &config.mounts {
        let MountType::Volume { name, .. } = &mount.kind else { continue };
        if let Err(error) = runtime.volumes().check_not_held(name) {
            set_cause(TaskCause::data_unavailable(name));
            return Err(ExecutorError::Temporary(chain_of(&error)));
        }
    }
    Ok(())
}

/// Returns an error if one of the named volumes has unexpectedly lost all its files. Such a volume keeps its data ID, so backing it up
/// would let empty snapshots displace the snapshots of the lost data.
pub(super) fn check_not_emptied(runtime: &Runtime, names: &[String]) -> Result<()> {
    for name in names {
        if read_local_data(runtime, name)?.is_some_and(|local_data| local_data.is_emptied) {
            return Err(Error::conflict(
                data_guard::describe(DataProblem::Emptied, name, &hostname()).unwrap_or_default(),
            ));
        }
    }
    Ok(())
}

/// Records whether a container that has exited left files in a volume. Once the container is removed, nothing else shows that.
pub(in crate::executor) fn record_files_after_exit(runtime: &Runtime, mount: &MountType) {
    if let MountType::Volume { name, .. } = mount
        && let Err(error) = read_local_data(runtime, name)
    {
        tracing::warn!(volume = name, error = chain_of(&error), "cannot examine the volume");
    }
}

/// Checks whether the local volume holds the data that the swarm expects in `request`. If the check changes the volume's data ID or
/// generation, the change is written to disk before this returns.
fn examine(runtime: &Runtime, name: &str, request: &VolumeProbe) -> Result<DataFinding> {
    if is_directory(name) {
        return examine_directory(runtime, Path::new(name), &request.expected.clone().unwrap_or_default());
    }
    let Some(initial_data) = read_local_data(runtime, name)? else {
        return Ok(DataFinding { identity: None, problem: DataProblem::Missing.into() });
    };
    let (mut local_data, new_id) = (initial_data.clone(), identity::new_id());
    let mut problem = data_guard::probe(request, Some(&mut local_data), &new_id);
    if local_data.identity != initial_data.identity {
        // Compare the volume with the request again while its identity record (data ID and generation) is locked. A concurrent backup or
        // restore may have changed the record since the first read.
        local_data.identity = identity::update(&runtime.volumes(), name, |stored_identity| {
            let mut current_data = LocalData::new(
                stored_identity.clone(),
                initial_data.is_emptied && *stored_identity == initial_data.identity,
            );
            problem = data_guard::probe(request, Some(&mut current_data), &new_id);
            *stored_identity = current_data.identity;
        })?;
    }
    Ok(DataFinding { identity: Some(local_data.identity), problem: problem.into() })
}

fn find_volume(runtime: &Runtime, name: &str) -> Result<Option<Volume>> {
    match runtime.volumes().get(name) {
        Err(error) if error.is_not_found() => Ok(None),
        volume => Ok(Some(volume?)),
    }
}

/// Reads the state of a local volume's data, and keeps [`Mark::HasFiles`] up to date.
fn read_local_data(runtime: &Runtime, name: &str) -> Result<Option<LocalData>> {
    let Some(volume) = find_volume(runtime, name)? else { return Ok(None) };
    let Some(identity) = identity::read(&runtime.volumes(), name)? else { return Ok(None) };
    // The files of a volume with a `device` option are mounted only while it is in use.
    if volume.anonymous || volume.options.contains_key("device") {
        return Ok(Some(LocalData::new(identity, false)));
    }
    let has_files = has_files(&volume)?;
    let is_mounted = |kind: &MountType| matches!(kind, MountType::Volume { name, .. } if *name == volume.name);
    let has_lost_files = !has_files
        && Mark::HasFiles.read(&volume)? == identity.id
        && !was_emptied_by_container(runtime, &volume.mountpoint, is_mounted)?;
    if !has_lost_files {
        Mark::HasFiles.write_or_log(&volume, if has_files { &identity.id } else { "" });
    }
    Ok(Some(LocalData::new(identity, has_lost_files)))
}

fn has_files(volume: &Volume) -> Result<bool> {
    match has_entries(&volume.mountpoint) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        result => result.map_err(Error::file("read", &volume.mountpoint)),
    }
}

/// Whether an empty volume had files that vanished while no container ran on it, or may have.
pub(super) fn has_lost_files(runtime: &Runtime, name: &str) -> bool {
    read_local_data(runtime, name).map_or(true, |data| data.is_some_and(|data| data.is_emptied))
}

/// Checks that a host directory that has had files still has some. Any files will do, because administrators replace directories by hand.
fn examine_directory(runtime: &Runtime, path: &Path, expected: &DataExpectation) -> Result<DataFinding> {
    let found = Disks::read()?.describe_path(path);
    let is_mounted = |kind: &MountType| match kind {
        MountType::Bind { source, .. } => source == path,
        MountType::Volume { options, .. } => {
            bound_device(options).is_some_and(|directory| Path::new(directory) == path)
        }
        MountType::Image { .. } | MountType::Tmpfs { .. } => false,
    };
    let is_fine = found.has_files
        || found.storage() != Storage::Local
        || expected.identity.is_none()
        || expected.rule() != DataRule::Require
        || was_emptied_by_container(runtime, path, is_mounted)?;
    let problem = match (is_fine, found.is_missing) {
        (true, _) => DataProblem::None,
        (false, true) => DataProblem::Missing,
        (false, false) => DataProblem::Emptied,
    };
    Ok(DataFinding { identity: found.identity, problem: problem.into() })
}

/// Whether a directory last changed during the life of a container that mounts it. A program may legitimately empty its volume,
/// for example by draining a queue or removing a socket.
fn was_emptied_by_container(
    runtime: &Runtime,
    directory: &Path,
    is_mounted: impl Fn(&MountType) -> bool,
) -> Result<bool> {
    let mtime_result = fs::metadata(directory).and_then(|metadata| metadata.modified());
    let Some(modified_at) = mtime_result.ok().and_then(|time| Timestamp::try_from(time).ok()) else { return Ok(false) };
    let mut mounting_containers =
        runtime.list(true)?.into_iter().filter(|summary| summary.mounts.iter().any(|mount| is_mounted(&mount.kind)));
    Ok(mounting_containers.any(|container| {
        let state = &container.state;
        // After a reboot or the loss of the shim, `finished_at` is only the time at which the end was noticed.
        let exit_time = state.finished_at.filter(|_| state.exit_code != EXIT_CODE_LOST && state.error.is_empty());
        // Check the boot ID and the shim too: a container lost to a reboot or a dead shim is still listed as active while another thread or
        // process repairs its state.
        let is_running = state.status.is_active()
            && state.boot_id == skep_common::procfs::boot_id()
            && state.shim.is_some_and(|shim| shim.is_alive());
        container.created <= modified_at && (is_running || exit_time.is_some_and(|exit_time| modified_at <= exit_time))
    }))
}

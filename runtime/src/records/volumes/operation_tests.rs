//! Tests of volume locks, staging volumes and tombstones, including the states that a kill leaves.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::fs;

use nix::mount::{MsFlags, mount};
use rustix::fs::{AtFlags, CWD, RenameFlags, Timespec, Timestamps, utimensat};
use serde_json::json;
use skep_common::names::random_id;
use tempfile::TempDir;

use super::Volumes;
use super::operation::{OperationEnd, VolumeOperation, list_names};
use crate::error::Error;
use crate::files::{self, FileLock};
use crate::kernel::filesystem::unshare_mounts;
use crate::records::config::{ContainerRecord, TASK_LABEL};
use crate::records::roots::Roots;
use crate::runtime::Runtime;

const REPLACED: &str = "data.replaced-abcdefgh";
const MOVED: &str = "data.moved-abcdefgh";

struct Node {
    volumes: Volumes,
    operation: VolumeOperation,
    _directory: TempDir,
}

impl Node {
    fn new() -> Self {
        Self::in_directory(tempfile::tempdir().unwrap())
    }

    fn in_directory(directory: TempDir) -> Self {
        let roots =
            Roots { root: directory.path().join("root"), run_root: directory.path().join("run"), ..Roots::default() };
        let volumes = Runtime::open_existing(roots).unwrap().volumes();
        Self { operation: volumes.operation("abcdefghijkl").unwrap(), volumes, _directory: directory }
    }

    fn create_empty_volume(&self) {
        self.volumes.create(Some("data"), &BTreeMap::new(), &BTreeMap::new()).unwrap();
    }

    fn with_old_volume(self) -> Self {
        self.create_empty_volume();
        fs::write(self.volumes.data("data").join("file"), "old").unwrap();
        self
    }

    fn with_complete_copy(self) -> Self {
        stage(&self.operation);
        self
    }

    fn install(&self, replace: bool) -> Result<Option<String>, Error> {
        self.operation.staging("data").unwrap().install(replace)
    }

    fn create_container(&self, is_task: bool) -> ContainerRecord {
        let (id, labels) = (random_id(), if is_task { json!({TASK_LABEL: "task"}) } else { json!({}) });
        let record = json!({
            "version": 1, "id": id, "name": "db", "created": "2026-01-01T00:00:00Z", "image_id": "", "config": {},
            "resolved": {"labels": labels}, "mounts": [{"type": "volume", "name": "data", "target": "/data"}],
        });
        let paths = self.volumes.runtime.container_paths(&id);
        files::make_directory(&paths.directory).unwrap();
        files::store_json(&paths.config_file(), &record).unwrap();
        serde_json::from_value(record).unwrap()
    }

    /// Runs `check` while the container has passed the start gate but has no shim yet.
    fn while_starting(&self, container: &ContainerRecord, check: impl FnOnce()) {
        let paths = self.volumes.runtime.container_paths(&container.id);
        let _lock = FileLock::exclusive(&paths.lock_file()).unwrap();
        files::make_directory(&paths.run).unwrap();
        self.volumes.admit_container(container).unwrap();
        check();
        fs::remove_dir(&paths.run).unwrap();
    }

    #[track_caller]
    fn assert_volumes(&self, expected: &[(&str, &str)]) {
        let read = |name: &str| fs::read_to_string(self.volumes.data(name).join("file")).unwrap_or_default();
        let found: Vec<_> = self.volumes.list().unwrap().iter().map(|it| (it.name.clone(), read(&it.name))).collect();
        assert_eq!(found.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect::<Vec<_>>(), expected);
    }

    /// Ends the operation twice, and checks that nothing is left of it.
    #[track_caller]
    fn end(&self, end: OperationEnd) {
        assert_eq!(self.operation.end(end).unwrap(), self.operation.end(end).unwrap());
        assert!(self.volumes.unfinished_operations().unwrap().is_empty());
        let mut entries = fs::read_dir(self.volumes.directory()).unwrap();
        assert!(!entries.any(|entry| entry.unwrap().file_name().to_string_lossy().starts_with(".gone")));
    }
}

fn stage(operation: &VolumeOperation) {
    stage_as(operation, "data");
}

fn stage_as(operation: &VolumeOperation, name: &str) {
    let staging = operation.staging(name).unwrap();
    staging.open(&BTreeMap::from([("team".to_owned(), "shop".to_owned())]), &BTreeMap::new()).unwrap();
    fs::write(staging.data().join("file"), "new").unwrap();
    staging.mark_complete().unwrap();
}

#[test]
fn volume_operation_rejects_invalid_ids_and_names() {
    let node = Node::new();
    for id in ["", "..", "a/b", "a.local", "a.ended", &"a".repeat(65)] {
        node.volumes.operation(id).unwrap_err();
    }
    for name in ["", "..", "a/b", ".operations"] {
        node.operation.staging(name).unwrap_err();
        node.operation.lock(name).unwrap_err();
    }
}

#[test]
fn volume_lock_waits_for_starting_task_then_blocks_starts() {
    let node = Node::new().with_old_volume();
    let task = node.create_container(true);
    node.while_starting(&task, || {
        assert!(matches!(node.operation.lock("data"), Err(Error::VolumeBusy { .. })));
        assert!(matches!(node.volumes.exclude_writers("data"), Err(Error::VolumeBusy { .. })));
        assert!(node.volumes.runtime.freeze_volumes(&["data"], std::time::Duration::MAX).unwrap().is_none());
    });
    node.operation.lock("data").unwrap();
    node.operation.lock("data").unwrap();
    assert!(matches!(node.volumes.admit_container(&task), Err(Error::VolumeBusy { .. })));
    node.end(OperationEnd::Release);
    node.volumes.admit_container(&task).unwrap();
}

#[test]
fn volume_with_backing_mount_or_standalone_container_cannot_move() {
    let node = Node::new().with_old_volume();
    node.create_container(false);
    let options: BTreeMap<_, _> = ["type", "device"].map(|key| (key.to_owned(), "tmpfs".to_owned())).into();
    node.volumes.create(Some("memory"), &BTreeMap::new(), &options).unwrap();
    for name in ["data", "memory"] {
        assert!(matches!(node.operation.lock(name), Err(Error::VolumeConflict(_))));
    }
    assert!(matches!(node.volumes.pin("memory"), Err(Error::VolumeConflict(_))));
}

#[test]
fn volume_held_by_move_restore_or_backup_cannot_be_removed_pruned_or_replaced() {
    let (locked, pinned) = (Node::new().with_old_volume(), Node::new().with_old_volume());
    let installed = Node::new().with_complete_copy();
    locked.operation.lock("data").unwrap();
    installed.install(false).unwrap();
    let pin = pinned.volumes.pin("data").unwrap();
    for node in [&locked, &installed, &pinned] {
        assert!(matches!(node.volumes.remove("data", true), Err(Error::VolumeInUse { .. })));
        assert_eq!(node.volumes.prune(|_| true).unwrap(), []);
        let other = node.volumes.operation("other").unwrap();
        stage(&other);
        assert!(matches!(other.staging("data").unwrap().install(true), Err(Error::VolumeBusy { .. })));
        other.end(OperationEnd::DeleteSource).unwrap();
    }
    drop(pin);
    for node in [locked, installed, pinned] {
        node.volumes.unlock("data").unwrap();
        node.volumes.remove("data", false).unwrap();
    }
}

#[test]
fn volume_operation_cannot_change_a_volume_after_the_volume_is_unlocked() {
    let node = Node::new().with_old_volume().with_complete_copy();
    node.operation.lock("data").unwrap();
    node.volumes.unlock("data").unwrap();
    assert!(matches!(node.operation.lock("data"), Err(Error::VolumeConflict(_))));
    assert!(matches!(node.install(true), Err(Error::VolumeConflict(_))));
    node.operation.staging("data").unwrap().open(&BTreeMap::new(), &BTreeMap::new()).unwrap_err();
    node.end(OperationEnd::DeleteSource);
    node.assert_volumes(&[("data", "old")]);
}

#[test]
fn container_of_a_moved_volume_cannot_start_with_a_new_volume_of_the_same_name() {
    for (end, left) in [(OperationEnd::DeleteSource, &[][..]), (OperationEnd::KeepSource, &[(MOVED, "old")][..])] {
        let node = Node::new().with_old_volume();
        let task = node.create_container(true);
        node.operation.lock("data").unwrap();
        node.end(end);
        node.assert_volumes(left);
        node.create_empty_volume();
        node.end(end);
        assert!(matches!(node.volumes.admit_container(&task), Err(Error::VolumeConflict(_))));
        node.volumes.admit_container(&node.create_container(true)).unwrap();
    }
}

#[test]
fn retried_volume_move_cleanup_does_not_rename_the_source_volume_twice() {
    let node = Node::new().with_old_volume();
    node.operation.lock("data").unwrap();
    node.operation.keep_source("data").unwrap();
    assert_eq!(node.operation.end(OperationEnd::KeepSource).unwrap(), [MOVED]);
    node.volumes.remove(MOVED, false).unwrap();
}

#[test]
fn partially_copied_volume_becomes_visible_only_after_copy_is_marked_complete() {
    let node = Node::new().with_complete_copy();
    let staging = node.operation.staging("data").unwrap();
    staging.open(&BTreeMap::new(), &BTreeMap::new()).unwrap();
    assert!(matches!(node.install(false), Err(Error::VolumeBusy { .. })));
    assert_eq!(node.volumes.prune(|_| true).unwrap(), []);
    staging.mark_complete().unwrap();
    assert_eq!((node.install(false).unwrap(), node.install(false).unwrap()), (None, None));
    node.end(OperationEnd::Release);
    node.end(OperationEnd::Discard);
    node.assert_volumes(&[("data", "new")]);
    assert_eq!(node.volumes.get("data").unwrap().labels["team"], "shop");
}

#[test]
fn restoring_over_existing_volume_requires_replace_flag_and_no_running_containers() {
    let node = Node::new().with_old_volume().with_complete_copy();
    assert!(matches!(node.install(false), Err(Error::VolumeConflict(_))));
    for is_task in [true, false] {
        node.while_starting(&node.create_container(is_task), || {
            assert_eq!(node.install(true).unwrap_err().is_retryable(), is_task);
        });
    }
    for _ in 0..2 {
        assert_eq!(node.install(true).unwrap().as_deref(), Some(REPLACED));
    }
    node.assert_volumes(&[("data", "new"), (REPLACED, "old")]);
}

#[test]
fn volume_replacement_loses_no_data_if_killed_after_swapping_the_directories() {
    let [repeated, released, discarded] = [(); 3].map(|()| {
        let node = Node::new().with_old_volume().with_complete_copy();
        let (staged, target) = (node.operation.directory().join("data/volume"), node.volumes.directory().join("data"));
        node.volumes.rename_directory(&staged, &target, RenameFlags::EXCHANGE).unwrap();
        node
    });
    repeated.install(true).unwrap();
    repeated.assert_volumes(&[("data", "new"), (REPLACED, "old")]);
    released.end(OperationEnd::Release);
    released.assert_volumes(&[("data", "new"), (REPLACED, "old")]);
    discarded.end(OperationEnd::Discard);
    discarded.assert_volumes(&[("data", "old")]);
}

#[test]
fn rolling_back_volume_restore_removes_new_data_and_brings_back_replaced_volume() {
    let empty = Node::new();
    empty.create_empty_volume();
    for (node, left) in
        [(Node::new(), &[][..]), (empty, &[("data", "")][..]), (Node::new().with_old_volume(), &[("data", "old")][..])]
    {
        stage(&node.operation);
        node.install(true).unwrap();
        node.end(OperationEnd::Discard);
        node.assert_volumes(left);
    }
}

#[test]
fn rolling_back_volume_restore_keeps_new_volume_once_a_container_has_used_it() {
    let node = Node::new().with_complete_copy();
    node.install(false).unwrap();
    node.volumes.admit_container(&node.create_container(true)).unwrap();
    node.install(false).unwrap();
    node.end(OperationEnd::Discard);
    node.assert_volumes(&[("data", "new")]);
}

#[test]
fn volume_prune_deletes_stale_operation_files_but_keeps_running_and_recent_ones() {
    let node = Node::new();
    let directory = node.volumes.operations_directory();
    let running = node.volumes.start_local_operation().unwrap();
    stage(&running);
    fs::create_dir_all(directory.join("killed.local/data/volume/_data/files")).unwrap();
    for id in ["old", "recent"] {
        node.volumes.operation(id).unwrap().end(OperationEnd::Release).unwrap();
    }
    let time = Timespec { tv_sec: 1, tv_nsec: 0 };
    let times = Timestamps { last_access: time, last_modification: time };
    utimensat(CWD, directory.join("old.ended"), &times, AtFlags::SYMLINK_NOFOLLOW).unwrap();
    node.volumes.prune(|_| true).unwrap();
    assert!(running.staging("data").unwrap().is_complete().unwrap());
    drop(running);
    assert_eq!(list_names(&directory).unwrap(), ["recent.ended"]);
}

#[test]
fn volume_move_uses_reserved_space_to_lock_and_delete_source_when_disk_is_full() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_owned();
    let test = std::thread::spawn(move || {
        unshare_mounts().unwrap();
        mount(Some("tmpfs"), &path, Some("tmpfs"), MsFlags::empty(), Some("size=16m,nr_inodes=200")).unwrap();
        let node = Node::in_directory(tempfile::tempdir_in(&path).unwrap()).with_old_volume();
        node.volumes.reserve_space();
        let data = node.volumes.data("data");
        fs::write(data.join("large"), vec![1_u8; 16 << 20]).unwrap_err();
        assert!((0..200).any(|number| fs::write(data.join(number.to_string()), "").is_err()));
        node.operation.lock("data").unwrap();
        node.end(OperationEnd::DeleteSource);
        node.assert_volumes(&[]);
        node.operation.check_not_ended().unwrap_err();
    });
    test.join().unwrap();
}

#[test]
fn interrupted_multi_volume_restore_blocks_container_start_until_retried_or_undone() {
    for is_repeated in [true, false] {
        let node = Node::new().with_old_volume().with_complete_copy();
        let (container, set) = (node.create_container(false), ["data", "wal"].map(String::from));
        node.volumes.create(Some("wal"), &BTreeMap::new(), &BTreeMap::new()).unwrap();
        node.operation.install_all(&set, true).unwrap_err();
        node.assert_volumes(&[("data", "old"), ("wal", "")]);

        stage_as(&node.operation, "wal");
        // The pin stops the installation between the two volumes.
        let pin = node.volumes.pin("wal").unwrap();
        node.operation.install_all(&set, true).unwrap_err();
        drop(pin);
        node.assert_volumes(&[("data", "new"), (REPLACED, "old"), ("wal", "")]);
        node.volumes.admit_container(&container).unwrap_err();
        node.volumes.pin("data").unwrap_err();
        if is_repeated {
            node.operation.install_all(&set, true).unwrap();
            node.volumes.admit_container(&container).unwrap();
            node.end(OperationEnd::Release);
            node.assert_volumes(&[("data", "new"), (REPLACED, "old"), ("wal", "new")]);
        } else {
            node.end(OperationEnd::Release);
            node.assert_volumes(&[("data", "old"), ("wal", "")]);
            node.volumes.admit_container(&container).unwrap();
        }
    }
}

#[test]
fn replaced_old_format_volume_keeps_its_data_id_and_replacement_gets_a_new_id() {
    let node = Node::new().with_old_volume().with_complete_copy();
    let record = node.volumes.directory().join("data/volume.json");
    fs::write(record, r#"{"version": 1, "created": "2026-01-01T00:00:00.123456789Z"}"#).unwrap();
    let identity = |name| node.volumes.identity::<u32>(name).unwrap();
    let id = identity("data").first_id;
    node.volumes.update_identity("data", |_| 7).unwrap();
    node.install(true).unwrap();
    let [old, new] = [REPLACED, "data"].map(identity);
    assert_eq!((old.first_id == id, old.predates_ids, old.value), (true, true, Some(7)));
    assert_eq!((new.first_id == id, new.predates_ids, new.value), (false, false, None));
}

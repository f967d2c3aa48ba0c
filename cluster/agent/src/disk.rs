//! The worker's persistent state: its tasks and network tables, so that it can adopt its containers without a manager.
//!
//! ```text
//! STATE_DIR/tasks/TASK_ID   one api::Task with the status this node reached (protobuf)
//! STATE_DIR/tables          api::WorkerState (protobuf)
//! STATE_DIR/lease           expiry of the lease for `--single` tasks, in nanoseconds since the epoch (text)
//! STATE_DIR/probe[.N]       temporary files that test whether the disk has room for a container
//! RUN_DIR/probe[.N]         the same test for the file system of the containers' in-memory state
//! ```
//! The agent is the only writer. Files are replaced by rename, so a reader sees the old or the new one.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use prost::Message;
use skep_cluster_api::{self as api, WorkerState};
use skep_cluster_model::error::format_error_chain;
use skep_cluster_model::executor::NodeNetwork;
use skep_cluster_model::timing::Timing;
use skep_cluster_model::{NetworkTables, Task};
use skep_common::files::{self, Durability, FileError};

/// State file writes that keep failing for this many milliseconds (before the time scale is applied) are reported to the leader.
const WRITE_FAILURE_MS: u64 = 10_000;
/// A state file write that blocks for this many milliseconds is reported to the swarm leader. This is longer than `WRITE_FAILURE_MS`,
/// because a healthy disk is also slow while an image is being unpacked.
const WRITE_HANG_MS: u64 = 60_000;
/// Roughly the space needed to create a container.
const PROBE_BYTES: usize = 64 << 10;
/// The number of test files that the disk health probe creates. It is twice the number of inodes needed to create a container.
const PROBE_FILES: usize = 32;

/// The worker's directory. A dedicated thread does the writes in order, so that a slow disk does not block the async
/// runtime. Dropping it waits for them.
#[derive(Debug)]
pub(super) struct WorkerStateDir {
    root: PathBuf,
    run_dir: PathBuf,
    queue: Arc<Queue>,
    writer: Option<JoinHandle<()>>,
}

/// The latest pending content of each file, so the queue holds at most one entry per file.
#[derive(Debug, Default)]
struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    files: BTreeMap<PathBuf, Content>,
    /// The file writes that have failed. They are queued again when a test write to the disk succeeds.
    failed: BTreeMap<PathBuf, Content>,
    /// A queued write must not wait for the throttling delay.
    is_urgent: bool,
    closed: bool,
    is_writing: bool,
    /// Whether the next health check should test the disk for free space even though no state file write has failed.
    is_doubted: bool,
    /// The first write error since the last successful disk probe.
    refusal: Option<String>,
    /// When a health check first saw the write error, or the write that is in progress.
    noticed: Option<Instant>,
}

/// The content to write to a file.
#[derive(Debug)]
enum Content {
    Bytes(Vec<u8>),
    /// An encoded task. The write may be lost in a power failure. That is safe because the managers still have the task, and its status can
    /// be recovered from its container.
    Task(Vec<u8>),
    /// The node's network configuration. It is encoded just before the write instead of when queued, because it can be large and can change
    /// faster than it can be written.
    Tables(Arc<NodeNetwork>),
    /// Remove the file.
    Nothing,
    /// A disk health test that creates and removes files in two locations: the path under which this entry is queued (in the state
    /// directory), and the path in this variant (in the run directory).
    Probe(PathBuf),
}

impl Content {
    /// How long to pause after writing this content. Without a pause, large network tables that keep changing would occupy a whole CPU.
    fn throttle_delay(&self) -> Duration {
        const PER_ENTRY: Duration = Duration::from_micros(100);
        const DELAY_MAX: Duration = Duration::from_millis(500);
        let Self::Tables(network) = self else { return Duration::ZERO };
        let entries = network.tables.endpoints.len() + network.tables.services.len();
        PER_ENTRY.saturating_mul(entries.try_into().unwrap_or(u32::MAX)).min(DELAY_MAX)
    }
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn enqueue_write(&self, path: PathBuf, content: Content) {
        self.lock().files.insert(path, content);
        self.changed.notify_all();
    }

    /// Ends the throttling delay, so that queued writes start at once.
    fn flush_now(&self) {
        self.lock().is_urgent = true;
        self.changed.notify_all();
    }

    /// Writes a file, and records whether it failed.
    fn write_state_file(&self, path: &Path, content: Content) {
        let is_probe = matches!(content, Content::Probe(_));
        self.lock().is_writing = true;
        let error = write_state_file(path, &content).err().map(|error| format_error_chain(&error));
        if let Some(error) = error.as_ref().filter(|_| !is_probe) {
            tracing::error!(%error, "cannot write the worker's state");
        }
        let mut queue_state = self.lock();
        queue_state.is_writing = false;
        match (is_probe, &error) {
            (true, None) => {
                for (path, content) in std::mem::take(&mut queue_state.failed) {
                    queue_state.files.entry(path).or_insert(content);
                }
            }
            (false, Some(_)) => _ = queue_state.failed.insert(path.to_owned(), content),
            _ => {}
        }
        queue_state.refusal = if is_probe && error.is_none() { None } else { queue_state.refusal.take().or(error) };
        if queue_state.refusal.is_none() {
            queue_state.noticed = None;
        }
    }

    /// Waits for `delay` and then for queued writes, and returns them. Closing the queue or an urgent write ends the delay early. Returns
    /// `None` once the queue is closed and empty.
    fn wait_for_queued_writes(&self, delay: Duration) -> Option<BTreeMap<PathBuf, Content>> {
        let wait_result = self
            .changed
            .wait_timeout_while(self.lock(), delay, |queue_state| !queue_state.closed && !queue_state.is_urgent);
        let (queue_state, _) = wait_result.unwrap_or_else(PoisonError::into_inner);
        let queue_state =
            self.changed.wait_while(queue_state, |queue_state| queue_state.files.is_empty() && !queue_state.closed);
        let mut queue_state = queue_state.unwrap_or_else(PoisonError::into_inner);
        queue_state.is_urgent = false;
        let files = std::mem::take(&mut queue_state.files);
        queue_state.failed.retain(|path, _| !files.contains_key(path));
        (!files.is_empty()).then_some(files)
    }
}

impl WorkerStateDir {
    /// Opens or creates the worker's state directory. `run_dir` is used only for test writes.
    ///
    /// # Errors
    /// If the directory or the writing thread cannot be made.
    pub(super) fn open(root: &Path, run_dir: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(root.join("tasks"))?;
        let write_queue = Arc::new(Queue::default());
        let writer_queue = write_queue.clone();
        let writer = std::thread::Builder::new().name("worker-state".into()).spawn(move || {
            let mut throttle_delay = Duration::ZERO;
            while let Some(files) = writer_queue.wait_for_queued_writes(throttle_delay) {
                throttle_delay = files.values().map(Content::throttle_delay).sum();
                for (path, content) in files {
                    writer_queue.write_state_file(&path, content);
                }
            }
        })?;
        Ok(Self { root: root.to_owned(), run_dir: run_dir.to_owned(), queue: write_queue, writer: Some(writer) })
    }

    /// Why writes have been failing or hanging for some time. Call it regularly: time counts from the call that first
    /// sees the problem, and each call probes a failing disk again.
    pub(super) fn check_health(&self, now: Instant, timing: Timing) -> Option<String> {
        let mut queue_state = self.queue.lock();
        if std::mem::take(&mut queue_state.is_doubted) || queue_state.refusal.is_some() {
            queue_state.files.insert(self.root.join("probe"), Content::Probe(self.run_dir.join("probe")));
            self.queue.changed.notify_all();
        }
        let (reason, timeout_ms) = match queue_state.refusal.clone() {
            Some(write_error) => (write_error, WRITE_FAILURE_MS),
            None if queue_state.is_writing => {
                (format!("the disk of {} does not answer", self.root.display()), WRITE_HANG_MS)
            }
            None => return None,
        };
        let noticed_at = *queue_state.noticed.get_or_insert(now);
        (now.saturating_duration_since(noticed_at) >= timing.scaled_millis(timeout_ms)).then_some(reason)
    }

    /// Requests a disk probe at the next health check. The disk may have space for the small state files, but not for a container.
    pub(super) fn request_free_space_probe(&self) {
        self.queue.lock().is_doubted = true;
    }

    /// All stored tasks. An unreadable file is dropped: the managers know the task too.
    ///
    /// # Errors
    /// If the directory cannot be read, or an unreadable file cannot be removed.
    pub(super) fn load_tasks(&self) -> io::Result<Vec<Task>> {
        let mut tasks: Vec<Task> = Vec::new();
        for entry in std::fs::read_dir(self.root.join("tasks"))? {
            let path = entry?.path();
            // Names with a leading dot are temporary files, left when the agent was killed while replacing a file.
            if path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".")) {
                std::fs::remove_file(&path)?;
                continue;
            }
            match std::fs::read(&path).map(|bytes| api::Task::decode(bytes.as_slice())) {
                Ok(Ok(task)) if path.file_name().is_some_and(|name| name == task.id.as_str()) => {
                    tasks.push(task.into())
                }
                _ => {
                    tracing::warn!(path = %path.display(), "dropping an unreadable task file");
                    std::fs::remove_file(&path)?;
                }
            }
        }
        tasks.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(tasks)
    }

    /// The stored network tables, if any.
    ///
    /// # Errors
    /// If the file is there and cannot be read.
    pub(super) fn load_network_tables(&self) -> io::Result<Option<NetworkTables>> {
        match std::fs::read(self.root.join("tables")) {
            Ok(bytes) => Ok(WorkerState::decode(bytes.as_slice()).ok().map(NetworkTables::from)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// When this node's lease for `--single` tasks expires, in nanoseconds since the epoch; `None` if it never had such
    /// tasks.
    ///
    /// # Errors
    /// If the file is there and cannot be read.
    pub(super) fn load_lease_expiry(&self) -> io::Result<Option<i64>> {
        match std::fs::read_to_string(self.root.join("lease")) {
            // A corrupt file counts as an expired lease.
            Ok(text) => Ok(Some(text.trim().parse().unwrap_or(0))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Stores the expiry of this node's lease for `--single` tasks.
    pub(super) fn store_lease_expiry(&self, until_ns: i64) {
        self.queue.enqueue_write(self.root.join("lease"), Content::Bytes(until_ns.to_string().into_bytes()));
        self.queue.flush_now();
    }

    /// Stores a task without its registry credentials.
    pub(super) fn store_task(&self, task: &Task) {
        let mut task = task.clone();
        task.spec.container.registry_auth.clear();
        let path = self.task_path(&task.id);
        self.queue.enqueue_write(path, Content::Task(api::Task::from(task).encode_to_vec()));
    }

    /// Deletes a task's file.
    pub(super) fn remove_task(&self, id: &str) {
        self.queue.enqueue_write(self.task_path(id), Content::Nothing);
    }

    /// Stores the network tables; `previous_network` is their previous value.
    pub(super) fn store_network_tables(&self, network: Arc<NodeNetwork>, previous_network: Option<&NodeNetwork>) {
        // Skip the write throttling delay if the list of networks changed. Otherwise a restarted agent might not know a new overlay
        // network, and would disconnect the containers that use it.
        let networks_changed =
            previous_network.is_none_or(|previous_network| previous_network.tables.networks != network.tables.networks);
        self.queue.enqueue_write(self.root.join("tables"), Content::Tables(network));
        if networks_changed {
            self.queue.flush_now();
        }
    }

    fn task_path(&self, id: &str) -> PathBuf {
        self.root.join("tasks").join(id)
    }
}

impl Drop for WorkerStateDir {
    fn drop(&mut self) {
        self.queue.lock().closed = true;
        self.queue.changed.notify_all();
        if self.writer.take().is_some_and(|writer| writer.join().is_err()) {
            tracing::error!("the worker's state may be incompletely written");
        }
    }
}

fn write_state_file(path: &Path, content: &Content) -> Result<(), FileError> {
    let replace_file = |bytes: &[u8]| files::replace(path, bytes, 0o600, Durability::Durable);
    match content {
        Content::Bytes(bytes) => replace_file(bytes),
        Content::Task(bytes) => files::replace(path, bytes, 0o600, Durability::Whole),
        Content::Tables(network) => replace_file(&WorkerState::from(network.tables.clone()).encode_to_vec()),
        Content::Probe(run_dir_probe_path) => {
            write_probe_files(path).and_then(|()| write_probe_files(run_dir_probe_path))
        }
        Content::Nothing => match std::fs::remove_file(path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => Err(FileError::context("remove", path)(source)),
            _ => Ok(()),
        },
    }
}

fn write_probe_files(path: &Path) -> Result<(), FileError> {
    let empty_files: Vec<PathBuf> = (0..PROBE_FILES).map(|number| path.with_extension(number.to_string())).collect();
    let write_result =
        empty_files.iter().try_for_each(|file| std::fs::write(file, b"").map_err(FileError::context("write", file)));
    let write_result = write_result.and_then(|()| write_state_file(path, &Content::Bytes([0_u8].repeat(PROBE_BYTES))));
    for file in empty_files {
        std::fs::remove_file(file).ok();
    }
    write_result.and_then(|()| write_state_file(path, &Content::Nothing))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_state_reloads_tasks_and_deletes_torn_files() {
        let root = tempfile::tempdir().unwrap();
        let disk = WorkerStateDir::open(root.path(), root.path()).unwrap();
        let task = Task { id: "a".into(), slot: 3, ..Task::default() };
        disk.store_task(&Task { slot: 2, ..task.clone() });
        disk.store_task(&task);
        let tables = NetworkTables { data_path_port: 5, ..NetworkTables::default() };
        disk.store_network_tables(Arc::new(NodeNetwork { tables, ..NodeNetwork::default() }), None);
        assert_eq!(disk.load_lease_expiry().unwrap(), None);
        disk.store_lease_expiry(7);
        drop(disk);
        std::fs::write(root.path().join("tasks/b"), b"\xff\xff").unwrap();
        std::fs::write(root.path().join("tasks/c"), b"").unwrap();
        let disk = WorkerStateDir::open(root.path(), root.path()).unwrap();
        assert_eq!(disk.load_tasks().unwrap(), [task]);
        assert!(!root.path().join("tasks/b").exists());
        assert_eq!(disk.load_network_tables().unwrap().unwrap().data_path_port, 5);
        assert_eq!(disk.load_lease_expiry().unwrap(), Some(7));
        disk.remove_task("a");
        disk.remove_task("a");
        drop(disk);
        assert_eq!(std::fs::read_dir(root.path().join("tasks")).unwrap().count(), 0);
    }

    #[test]
    fn failed_worker_state_write_is_retried_unless_superseded() {
        let directory = tempfile::tempdir().unwrap();
        let (root, run_dir) = (directory.path().join("blocked"), directory.path().to_owned());
        let disk = WorkerStateDir { root, run_dir, queue: Arc::default(), writer: None };
        disk.queue.lock().closed = true;
        let work = || {
            while let Some(files) = disk.queue.wait_for_queued_writes(Duration::ZERO) {
                files.into_iter().for_each(|(path, content)| disk.queue.write_state_file(&path, content));
            }
        };
        std::fs::write(&disk.root, b"").unwrap();
        disk.store_lease_expiry(7);
        disk.store_task(&Task { id: "a".into(), ..Task::default() });
        work();
        std::fs::remove_file(&disk.root).unwrap();
        std::fs::create_dir_all(disk.root.join("tasks")).unwrap();
        disk.remove_task("a");
        disk.check_health(Instant::now(), Timing::default());
        work();
        assert_eq!((disk.load_lease_expiry().unwrap(), disk.load_tasks().unwrap()), (Some(7), Vec::new()));
    }

    #[test]
    fn failing_or_hung_worker_disk_is_reported_until_it_recovers() {
        let directory = tempfile::tempdir().unwrap();
        let run_dir = directory.path().to_owned();
        let disk =
            WorkerStateDir { root: directory.path().join("blocked"), run_dir, queue: Arc::default(), writer: None };
        let start = Instant::now();
        let error_at = |seconds| disk.check_health(start + Duration::from_secs(seconds), Timing::default());
        let work = || {
            for (path, content) in disk.queue.wait_for_queued_writes(Duration::ZERO).unwrap() {
                disk.queue.write_state_file(&path, content);
            }
        };
        std::fs::write(&disk.root, b"").unwrap();
        disk.store_lease_expiry(7);
        work();
        assert_eq!(error_at(0), None);
        work();
        assert!(error_at(10).unwrap().contains("blocked"));
        std::fs::remove_file(&disk.root).unwrap();
        std::fs::create_dir(&disk.root).unwrap();
        work();
        // The write that had failed.
        work();
        assert_eq!(error_at(15), None);
        disk.queue.lock().is_writing = true;
        assert_eq!((error_at(20), error_at(79)), (None, None));
        assert!(error_at(80).unwrap().ends_with("does not answer"));
        // Some probe files can be created, but too few.
        std::fs::create_dir(disk.root.join("probe.9")).unwrap();
        disk.request_free_space_probe();
        assert!(error_at(85).is_some());
        work();
        assert!(error_at(90).unwrap().contains("probe.9"));
        assert_eq!(std::fs::read_dir(&disk.root).unwrap().count(), 2, "the lease and probe.9");
        std::fs::remove_dir(disk.root.join("probe.9")).unwrap();
        work();
        // The disk is healthy, but the in-memory run directory is not.
        std::fs::create_dir(disk.run_dir.join("probe.7")).unwrap();
        disk.request_free_space_probe();
        assert_eq!(error_at(95), None);
        work();
        assert_eq!(error_at(100), None);
        assert!(error_at(110).unwrap().contains("probe.7"));
    }

    #[test]
    fn state_file_queue_returns_pending_writes_immediately_when_flushed_or_closed() {
        let (queue, for_ever) = (Queue::default(), Duration::from_secs(3600));
        queue.enqueue_write("a".into(), Content::Nothing);
        queue.enqueue_write("b".into(), Content::Nothing);
        queue.flush_now();
        assert_eq!(queue.wait_for_queued_writes(for_ever).unwrap().len(), 2);
        queue.enqueue_write("c".into(), Content::Nothing);
        queue.lock().closed = true;
        assert_eq!(queue.wait_for_queued_writes(for_ever).unwrap().len(), 1);
        assert!(queue.wait_for_queued_writes(for_ever).is_none());
    }
}

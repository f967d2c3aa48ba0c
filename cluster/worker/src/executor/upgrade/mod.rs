//! The node's side of `swarm upgrade`: replaces the agent's binary on disk, and restarts the agent under a watchdog.

mod binaries;
mod program;
mod supervisor;
mod trial;
pub(crate) mod watchdog;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt};
use sha2::{Digest, Sha256};
use skep_cluster_api::BinaryStatus;
use skep_cluster_model::executor::{ExecutorError, Rollback, Upgrader};
use skep_common::error::{Error, Result, chain_of};
use skep_common::{ErrorKind, procfs, release};
use skep_runtime::Roots;
use tokio::io::AsyncWriteExt;
use tokio::sync::{Mutex, OnceCell, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;

use self::binaries::StagedFile;
pub(super) use self::binaries::finalize_hex_digest;
use self::supervisor::Supervisor;
pub(super) use self::supervisor::is_host_stopping;
use self::trial::{Trial, TrialStore};
use super::run_on_blocking_pool;
use crate::installation::{self, BINARY_BYTES_MAX};

/// The agents of all releases receive a new binary under this name, and run it with `--version` before they install it.
const STAGED_BINARY_NAME: &str = ".skep.upgrade";

/// A sender of the new binary that stalls for this long is dropped, so that the upgrade can be run again.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a program may take to start, to print its version, or to exit.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How much of a program's output an error quotes. It travels in a gRPC header.
const MESSAGE_CHARS_MAX: usize = 500;

/// Keeps the watchdog of a running upgrade from restoring and starting the agent.
///
/// # Errors
/// The state file of the running upgrade cannot be removed, or the watchdog does not exit in time because it is already rolling back.
pub fn cancel_upgrade_rollback(root: &Path) -> Result<()> {
    let store = TrialStore::new(root);
    store.end()?;
    if !wait_until(PROGRAM_TIMEOUT, || !store.is_watched()) {
        return Err(Error::conflict("a failed upgrade is being rolled back: try again in a minute"));
    }
    Ok(())
}

/// The binary of this agent.
pub struct AgentBinary {
    started_from: PathBuf,
    roots: Roots,
    trials: TrialStore,
    running_sha256: OnceCell<String>,
    /// Held while the agent's binary is replaced, also by blocking work that outlives its request.
    installing: Arc<Mutex<()>>,
    /// Cancelled when a manager asks for a restart.
    pub restart: CancellationToken,
}

impl AgentBinary {
    /// The binary of an agent that was started from the file `started_from`.
    pub fn for_node(started_from: PathBuf, roots: Roots) -> Self {
        Self {
            started_from,
            trials: TrialStore::new(&roots.root),
            roots,
            running_sha256: OnceCell::new(),
            installing: Arc::default(),
            restart: CancellationToken::new(),
        }
    }

    /// If an upgrade has started this agent, cancels the pending rollback once `unready_reason` returns none.
    pub fn confirm_upgrade(
        self: Arc<Self>,
        unready_reason: impl Fn() -> Option<String> + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.trials.clone().end_when_ready(unready_reason).await;
        })
    }

    fn path(&self) -> PathBuf {
        installation::installed_binary(&self.started_from)
    }

    async fn running_sha256(&self) -> Result<String, ExecutorError> {
        let compute_checksum = || run_without_retry(|| binaries::sha256_of(Path::new(binaries::RUNNING)));
        self.running_sha256.get_or_try_init(compute_checksum).await.cloned()
    }

    fn is_on_trial(&self) -> bool {
        self.trials.is_undecided() || self.trials.is_watched()
    }

    async fn lock_installation(&self) -> Result<OwnedMutexGuard<()>, ExecutorError> {
        let install_lock = self.installing.clone().lock_owned().await;
        if self.is_on_trial() {
            return Err(ExecutorError::Fatal("an earlier upgrade of this node is still in progress".to_owned()));
        }
        Ok(install_lock)
    }
}

#[async_trait]
impl Upgrader for AgentBinary {
    async fn status(&self) -> Result<BinaryStatus, ExecutorError> {
        let (path, running_sha256) = (self.path(), self.running_sha256().await?);
        let is_packaged = binaries::is_packaged(&path);
        let installed_sha256 = match self.is_restart_pending() {
            // A missing binary gets an empty checksum, so that the upgrade replaces it like any outdated one.
            true => run_without_retry(move || binaries::sha256_of(&path)).await.unwrap_or_default(),
            false => running_sha256.clone(),
        };
        let roots = self.roots.clone();
        let outdated_containers = run_without_retry(move || Ok(roots.containers_of_earlier_releases())).await?;
        Ok(BinaryStatus {
            version: crate::VERSION.to_owned(),
            architecture: std::env::consts::ARCH.to_owned(),
            running_sha256,
            installed_sha256,
            is_packaged,
            is_connected: false,
            outdated_containers,
        })
    }

    async fn rollback(&self) -> Result<Rollback, ExecutorError> {
        let running_sha256 = self.running_sha256().await?;
        if self.is_on_trial() {
            return Ok(Rollback::Armed);
        }
        // A rollback record written by another skep version may have a different format.
        Ok(match self.trials.load_failed() {
            Ok(Some(upgrade_trial)) if upgrade_trial.old_sha256 == running_sha256 && !self.is_restart_pending() => {
                Rollback::Performed(upgrade_trial.failure.unwrap_or_else(|| "the new agent did not come up".to_owned()))
            }
            _ => Rollback::Available,
        })
    }

    fn is_restart_pending(&self) -> bool {
        !binaries::is_running(&self.path())
    }

    async fn install(&self, sha256: &str, content: BoxStream<'static, Bytes>) -> Result<(), ExecutorError> {
        let (install_guard, path) = (self.lock_installation().await?, self.path());
        if binaries::is_packaged(&path) {
            return Err(ExecutorError::Fatal(format!("a package owns {}: upgrade it with apt or dnf", path.display())));
        }
        let staged_file = StagedFile::sibling_of(&path, STAGED_BINARY_NAME).map_err(to_executor_error)?;
        let receive_result = receive_binary_file(&staged_file.0, content).await;
        let actual_sha256 = receive_result.map_err(Error::file("write", &staged_file.0)).map_err(to_executor_error)?;
        if actual_sha256 != sha256 {
            return Err(ExecutorError::Fatal(format!("wrong checksum: received {actual_sha256}, expected {sha256}")));
        }
        run_without_retry(move || {
            let _guard = install_guard;
            require_runnable(&staged_file.0)?;
            binaries::keep_running(&path)?;
            staged_file.rename_to(&path)
        })
        .await
    }

    async fn restart(&self, connect_timeout: Duration) -> Result<(), ExecutorError> {
        let (install_guard, old_sha256) = (self.lock_installation().await?, self.running_sha256().await?);
        let (path, roots, restart_token) = (self.path(), self.roots.clone(), self.restart.clone());
        run_without_retry(move || {
            let _guard = install_guard;
            require_runnable(&path)?;
            let upgrade_trial = describe_trial(path, old_sha256, connect_timeout)?;
            begin_trial(&upgrade_trial, &roots)
                .map(|()| restart_token.cancel())
                .map_err(|error| abort_trial(&upgrade_trial, &roots, error))
        })
        .await
    }
}

/// Refuses the agent that is about to install this binary, if it is too old. Its own `swarm upgrade` does not know that, and this is the
/// last moment at which the old binary is still in place. `name` is the name under which this process was started.
///
/// # Errors
/// This is a staged binary, and its parent process runs a release that is too old.
pub fn check_installing_agent(name: &Path) -> Result<()> {
    if !name.ends_with(STAGED_BINARY_NAME) {
        return Ok(());
    }
    let agent = PathBuf::from(format!("/proc/{}/exe", std::os::unix::process::parent_id()));
    let output = program::run(&agent, &["--version"], PROGRAM_TIMEOUT)?;
    let version = output.split_whitespace().nth(2).unwrap_or_default();
    if release::series(version) < release::series(release::PREVIOUS) {
        return Err(skep_cluster_model::version::refusal("this node runs").into());
    }
    Ok(())
}

fn require_runnable(binary: &Path) -> Result<()> {
    let version = program::run(binary, &["--version"], PROGRAM_TIMEOUT);
    version.map(drop).map_err(|error| error.because("the new binary does not run, so the old agent keeps running"))
}

fn describe_trial(binary: PathBuf, old_sha256: String, connect_timeout: Duration) -> Result<Trial> {
    let pid = std::process::id().cast_signed();
    Ok(Trial {
        new_sha256: binaries::sha256_of(&binary)?,
        binary,
        old_sha256,
        limit: connect_timeout,
        pid,
        start_ticks: procfs::start_ticks(pid).ok_or_else(|| failure("cannot read /proc/self/stat"))?,
        boot_id: procfs::boot_id(),
        arguments: process_arguments()?,
        failure: None,
    })
}

fn process_arguments() -> Result<Vec<OsString>> {
    let path = Path::new("/proc/self/cmdline");
    let line = fs::read(path).map_err(Error::file("read", path))?;
    let arguments = line.strip_suffix(b"\0").unwrap_or(&line).split(|byte| *byte == 0);
    Ok(arguments.skip(1).map(|argument| OsStr::from_bytes(argument).to_owned()).collect())
}

/// Starts the trial period of an upgraded agent binary, during which a watchdog process restores the old binary on failure. The watchdog
/// starts before the new binary modifies any systemd unit.
fn begin_trial(upgrade_trial: &Trial, roots: &Roots) -> Result<()> {
    let (trial_store, previous_path) =
        (TrialStore::new(&roots.root), installation::previous_binary(&upgrade_trial.binary));
    binaries::keep_running(&upgrade_trial.binary)?;
    // Run the saved old binary once, because systemd would not report why it cannot execute it.
    program::run(&previous_path, &["--version"], PROGRAM_TIMEOUT)?;
    trial_store.begin(upgrade_trial)?;
    Supervisor::of_this_process().start_watchdog(&previous_path, roots)?;
    if !wait_until(PROGRAM_TIMEOUT, || trial_store.is_watched()) {
        return Err(failure("the upgrade's watchdog does not start: see the node's log"));
    }
    // Allow the installer three quarters of the time limit, so that a hung one is killed before the watchdog needs its lock.
    binaries::refresh_installation(&upgrade_trial.binary, upgrade_trial.limit / 4 * 3)
}

/// Undoes [`begin_trial`], and adds to `error` that the old agent keeps running and whether restoring its files failed.
fn abort_trial(trial: &Trial, roots: &Roots, error: Error) -> Error {
    let restore_result = match binaries::is_packaged(&trial.binary) {
        true => skep_common::files::remove_file(&installation::previous_binary(&trial.binary)).map_err(Error::from),
        false => binaries::restore_running(&trial.binary),
    };
    let cancel_result = cancel_upgrade_rollback(&roots.root);
    match restore_result.and(cancel_result).and(Supervisor::of_this_process().remove_watchdog()) {
        Ok(()) => error.because("the old agent keeps running"),
        Err(restore_error) => error.because(format!(
            "the old agent keeps running, but its files were not restored ({})",
            chain_of(&restore_error)
        )),
    }
}

/// Writes an executable file durably, and returns its checksum.
async fn receive_binary_file(path: &Path, mut content: BoxStream<'static, Bytes>) -> io::Result<String> {
    use std::os::unix::fs::PermissionsExt;

    let (mut file, mut hasher, mut size) = (tokio::fs::File::create(path).await?, Sha256::new(), 0);
    while let Some(chunk) = tokio::time::timeout(CHUNK_TIMEOUT, content.next()).await? {
        size += chunk.len() as u64;
        if size > BINARY_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        hasher.update(&chunk);
        file.write_all(&chunk).await?;
    }
    file.flush().await?;
    file.set_permissions(fs::Permissions::from_mode(0o755)).await?;
    file.sync_all().await?;
    // Close the file before returning, because a file that is open for writing cannot be executed.
    drop(file.into_std().await);
    Ok(binaries::finalize_hex_digest(hasher))
}

/// Blocks until `condition` holds, and returns whether it did within `timeout`.
fn wait_until(timeout: Duration, condition: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while !condition() {
        if start.elapsed() >= timeout {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

/// Runs `work` on the blocking pool, and reports each of its errors as fatal.
async fn run_without_retry<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T, ExecutorError> {
    run_on_blocking_pool(move || work().map_err(to_executor_error)).await
}

fn failure(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Internal, message)
}

fn to_executor_error(error: Error) -> ExecutorError {
    ExecutorError::Fatal(chain_of(&error))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn upgrade_keeps_old_binary_if_new_binary_is_truncated_or_fails_to_run() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("skep");
        fs::write(&path, "old").unwrap();
        let binary = AgentBinary::for_node(path.clone(), Roots { root: directory.path().into(), ..Roots::default() });
        let install = async |checksum_of: &'static str, content: &'static str| {
            let sha256 = skep_image::Digest::of(checksum_of.as_bytes()).hex();
            binary
                .install(&sha256, stream::iter([Bytes::from(content)]).boxed())
                .await
                .map_err(|error| error.to_string())
        };
        let (works, fails) = ("#!/bin/sh\nexit 0\n", "#!/bin/sh\nexit 3\n");
        assert!(install(works, "#!/bin/sh\n").await.unwrap_err().contains("wrong checksum"));
        assert!(install(fails, fails).await.unwrap_err().contains("exit status: 3"));
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        install(works, works).await.unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), works);
    }
}

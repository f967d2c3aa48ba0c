//! The node's side of `swarm upgrade`: replaces the agent's binary on disk, and asks for the agent's restart.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use sha2::{Digest, Sha256};
use skep_cluster::api::BinaryStatus;
use skep_cluster::executor::{ExecutorError, Upgrader};
use skep_common::files::sync_directory;
use tokio::io::AsyncWriteExt;
use tokio::sync::{Mutex, OnceCell};
use tokio_util::sync::CancellationToken;

use super::run_blocking_in_span;
use crate::release::{self, BINARY_BYTES_MAX};

const RUNNING: &str = "/proc/self/exe";
/// A sender that stalls for this long is dropped, so that the upgrade can be run again.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// The binary of this agent.
pub(crate) struct AgentBinary {
    /// Where the agent was started from.
    path: PathBuf,
    running_sha256: OnceCell<String>,
    /// Held while the file is replaced.
    installing: Mutex<()>,
    /// Cancelled when a manager asks for a restart.
    pub(crate) restart: CancellationToken,
}

impl AgentBinary {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path, running_sha256: OnceCell::new(), installing: Mutex::new(()), restart: CancellationToken::new() }
    }

    fn is_owned_by_package(&self) -> bool {
        release::prefix_of(&self.path).is_some_and(|prefix| release::package_marker(prefix).exists())
    }

    /// Writes the new binary to `staged`, checks it, and renames it over the installed one.
    async fn replace_installed_binary(
        &self,
        staged: &Path,
        sha256: &str,
        content: BoxStream<'static, Bytes>,
    ) -> Result<(), ExecutorError> {
        let actual = receive_binary_file(staged, content).await.map_err(file_error_mapper("write", staged))?;
        if actual != sha256 {
            return Err(ExecutorError::Fatal(format!("wrong checksum: received {actual}, expected {sha256}")));
        }
        let (staged, path) = (staged.to_owned(), self.path.clone());
        run_blocking_in_span(move || {
            run_new_binary(&staged, &["--version"])?;
            fs::rename(&staged, &path).map_err(file_error_mapper("replace", &path))?;
            sync_directory(path.parent().unwrap_or(&path))
                .map_err(|error| file_error_mapper("sync", &path)(error.source))
        })
        .await
    }
}

#[async_trait]
impl Upgrader for AgentBinary {
    async fn status(&self) -> Result<BinaryStatus, ExecutorError> {
        let checksum =
            |path: PathBuf| run_blocking_in_span(move || sha256_of(&path).map_err(file_error_mapper("read", &path)));
        let running_sha256 = self.running_sha256.get_or_try_init(|| checksum(RUNNING.into())).await?.clone();
        let installed_sha256 = match self.is_restart_pending() {
            // A file that is missing is replaced like any other.
            true => checksum(self.path.clone()).await.unwrap_or_default(),
            false => running_sha256.clone(),
        };
        Ok(BinaryStatus {
            version: crate::VERSION.to_owned(),
            architecture: std::env::consts::ARCH.to_owned(),
            running_sha256,
            installed_sha256,
            is_packaged: self.is_owned_by_package(),
            is_connected: false,
        })
    }

    fn is_restart_pending(&self) -> bool {
        let identity = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
        identity(&self.path) != identity(Path::new(RUNNING))
    }

    async fn install(&self, sha256: &str, content: BoxStream<'static, Bytes>) -> Result<(), ExecutorError> {
        if self.is_owned_by_package() {
            let message = format!("a package owns {}: upgrade it with apt or dnf", self.path.display());
            return Err(ExecutorError::Fatal(message));
        }
        let _installing = self.installing.lock().await;
        let staged = StagedBinary(self.path.with_file_name(".skep.upgrade"));
        self.replace_installed_binary(&staged.0, sha256, content).await
    }

    async fn restart(&self) -> Result<(), ExecutorError> {
        let _installing = self.installing.lock().await;
        let (path, is_packaged) = (self.path.clone(), self.is_owned_by_package());
        // The new version brings its own units and manual pages, and the file needs its SELinux label.
        let refreshes = !is_packaged && release::prefix_of(&path).is_some();
        let arguments: &[&str] = if refreshes { &["system", "install", "--no-start"] } else { &["--version"] };
        run_blocking_in_span(move || run_new_binary(&path, arguments)).await?;
        self.restart.cancel();
        Ok(())
    }
}

/// A temporary file, removed also when the call is cancelled. After a kill, the next upgrade reuses its name.
struct StagedBinary(PathBuf);

impl Drop for StagedBinary {
    fn drop(&mut self) {
        fs::remove_file(&self.0).ok();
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
    // Closed now: a file that is open for writing cannot be executed.
    drop(file.into_std().await);
    Ok(finalize_hex_digest(hasher))
}

fn sha256_of(path: &Path) -> io::Result<String> {
    let (mut file, mut hasher, mut buffer) = (File::open(path)?, Sha256::new(), vec![0; 64 << 10]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(finalize_hex_digest(hasher)),
            length => hasher.update(&buffer[..length]),
        }
    }
}

fn finalize_hex_digest(hasher: Sha256) -> String {
    hasher.finalize().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Runs the new binary, which has to succeed, and logs its warnings.
fn run_new_binary(binary: &Path, arguments: &[&str]) -> Result<(), ExecutorError> {
    let mut attempts = 0..50;
    let output = loop {
        match Command::new(binary).args(arguments).env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).output() {
            // A child that another thread has forked still has the file open, until it executes its own program.
            Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy && attempts.next().is_some() => {
                std::thread::sleep(Duration::from_millis(20));
            }
            output => break output.map_err(file_error_mapper("execute the new binary", binary))?,
        }
    };
    let (arguments, stderr) = (arguments.join(" "), String::from_utf8_lossy(&output.stderr));
    if output.status.success() {
        stderr.lines().for_each(|line| tracing::warn!("skep {arguments}: {line}"));
        return Ok(());
    }
    Err(ExecutorError::Fatal(format!(
        "`skep {arguments}` of the new binary failed ({}): {}",
        output.status,
        stderr.trim()
    )))
}

fn file_error_mapper(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ExecutorError + use<> {
    let path = path.to_owned();
    move |error| ExecutorError::Fatal(format!("cannot {action} {}: {error}", path.display()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn a_binary_that_is_truncated_or_does_not_run_replaces_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("skep");
        fs::write(&path, "old").unwrap();
        let binary = AgentBinary::new(path.clone());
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

//! Backup and restore: saves the swarm's whole state to an encrypted snapshot file, and creates a new swarm from one.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::TryStreamExt;
use skep_cluster_api::{
    InitRequest, LeaveRequest, ListNodesRequest, NodeAvailability, RestoreFrom, SaveSnapshotRequest, UnlockRequest,
};
use skep_cluster_store::backup;
pub use skep_cluster_store::backup::Description;
use skep_cluster_transport::client::{Client, socket_path};
use skep_common::files::{self, Durability, FileLock};
use skep_common::input;

use super::addresses;
use super::join::{Founded, non_empty, resolve_node_addresses};
use super::start::{Agent, AgentProgram};
use crate::ErrorKind;
use crate::client::Swarm;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::swarm::blobs::{BlobKind, ListBlobs};
use crate::swarm::services::ListServices;

/// How long an agent may take to exit.
const AGENT_EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a forced leave waits for its snapshot.
const LAST_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// The default path of the key that decrypts the snapshot at `path`.
pub fn key_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".key");
    name.into()
}

/// A request to restore a swarm: the snapshot, and the addresses of its first manager.
#[derive(Debug, Clone, Default)]
pub struct Restore {
    /// The snapshot file.
    pub file: PathBuf,
    /// The file that holds the snapshot's encryption key.
    pub key: PathBuf,
    /// Leave the swarm that this node is in.
    pub force: bool,
    /// The manager's listen address, as for `swarm init`; chosen automatically if empty.
    pub listen_addr: String,
    /// The address advertised to other nodes, as for `swarm init`; chosen automatically if empty.
    pub advertise_addr: String,
    /// The address for overlay traffic, as for `swarm init`; chosen automatically if empty.
    pub data_path_addr: String,
}

fn read_error(path: &Path, error: &std::io::Error) -> Error {
    Error::bad_argument(format!("cannot read {}: {error}", path.display()))
}

fn read_file(path: &Path) -> Result<Vec<u8>> {
    input::read_file(path).map_err(|error| read_error(path, &error))
}

fn write_private_file(path: &Path, content: &[u8]) -> Result<()> {
    files::replace(path, content, 0o600, Durability::Durable)
        .map_err(|error| Error::new(ErrorKind::Internal, format!("{error}: {}", error.source)))
}

/// Describes the snapshot at `path`. With its key, which may be [locked](is_key_locked), also verifies that it can be restored.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] if the snapshot is unreadable or corrupt, if the key does not decrypt it, or if the unlock key
/// is needed, and is missing or wrong.
pub fn describe(path: &Path, key: Option<&Path>, unlock_key: Option<&str>) -> Result<Description> {
    describe_file(path, key.map(|key| read_key(key, unlock_key)).transpose()?.as_deref())
}

/// Whether a key file is encrypted with an unlock key, as that of an upgrade snapshot in an autolocked swarm is.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] if the file is unreadable.
pub fn is_key_locked(path: &Path) -> Result<bool> {
    Ok(backup::is_key_locked(&read_file(path)?))
}

/// Copies the snapshot key from the file `key` to the new file `output`, unencrypted.
///
/// # Errors
/// The unlock key is missing or wrong, `key` is not a key file, or `output` exists or cannot be written.
pub fn export_key(key: &Path, unlock_key: Option<&str>, output: &Path) -> Result<()> {
    if output.symlink_metadata().is_ok() {
        return Err(Error::conflict(format!("{} already exists: remove it, or name another file", output.display())));
    }
    let content = read_key(key, unlock_key)?;
    if content.len() != backup::new_key().len() {
        return Err(Error::bad_argument(format!("{} is not a snapshot key: name the .key file", key.display())));
    }
    write_private_file(output, &content)
}

fn read_key(path: &Path, unlock_key: Option<&str>) -> Result<Vec<u8>> {
    let key = backup::decode_key(&read_file(path)?, unlock_key);
    key.map_err(|error| Error::new(error.kind(), format!("{}: {error}", path.display())))
}

fn describe_file(path: &Path, key: Option<&[u8]>) -> Result<Description> {
    let file = backup::read_snapshot_file(path).map_err(|error| read_error(path, &error))?;
    let description = backup::describe(&file, key);
    description.map_err(|error| Error::new(error.kind(), format!("{}: {error}", path.display())))
}

/// The canonical path of a file, which need not exist yet.
fn canonical_path(path: &Path) -> Option<std::path::PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let resolve_via_parent = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    path.canonicalize().ok().or_else(resolve_via_parent).or(Some(path.clone()))
}

impl Swarm {
    /// Saves the swarm's current state and the key that encrypts it. An existing key file is reused, because earlier
    /// snapshots may be encrypted with it.
    ///
    /// # Errors
    /// The manager returns an error, or a file cannot be written. A failed write leaves an earlier snapshot and its key intact.
    pub async fn save_snapshot(&self, path: &Path, key_path: &Path) -> Result<Description> {
        if canonical_path(path) == canonical_path(key_path) {
            return Err(Error::bad_argument("the snapshot and its key must be saved to different files"));
        }
        let (snapshot_key, is_new_key) = match key_path.exists() {
            true => (read_file(key_path)?, false),
            false => (backup::new_key(), true),
        };
        if snapshot_key.len() != backup::new_key().len() {
            let message = format!("{} exists and is not a snapshot key: name another file", key_path.display());
            return Err(Error::bad_argument(message));
        }
        let (content, description) = self.download_snapshot(&snapshot_key).await?;
        if is_new_key {
            write_private_file(key_path, &snapshot_key)?;
        }
        write_private_file(path, &content)?;
        Ok(description)
    }

    /// Saves the swarm's current state among the upgrade snapshots below `data_root`, and returns its path. In an autolocked
    /// swarm, its key is encrypted with the unlock key.
    ///
    /// # Errors
    /// The manager returns an error, or a file cannot be written.
    pub async fn save_upgrade_snapshot(&self, data_root: &Path) -> Result<PathBuf> {
        let (snapshots, snapshot_key) = (backup::UpgradeSnapshots::new(data_root), backup::new_key());
        let (content, _) = self.download_snapshot(&snapshot_key).await?;
        let mut unlock_key = self.own_unlock_key().await?;
        let path = snapshots.add(&content, &snapshot_key, unlock_key.as_deref())?;
        // If the swarm's unlock key changed while the snapshot was being written, re-encrypt the snapshot's key with the new unlock key.
        // The agent does so only for changes after the write. The first iteration also encrypts the keys of older snapshots, which a 0.2.0
        // agent does not do.
        loop {
            let current_unlock_key = self.own_unlock_key().await?;
            snapshots.change_unlock_key(unlock_key.as_deref(), current_unlock_key.as_deref())?;
            if current_unlock_key == unlock_key {
                return Ok(path);
            }
            unlock_key = current_unlock_key;
        }
    }

    /// Downloads a snapshot of the swarm's current state, encrypted with `key`, and verifies it.
    async fn download_snapshot(&self, key: &[u8]) -> Result<(Vec<u8>, Description)> {
        let chunks = self.client().save_snapshot(SaveSnapshotRequest { key: key.to_vec() }).await?;
        let chunks: Vec<_> = chunks.map_ok(|chunk| chunk.data).try_collect().await?;
        let content = chunks.concat();
        let description = backup::describe(&content, Some(key))?;
        Ok((content, description))
    }
}

impl Engine {
    /// Creates a swarm from a snapshot, with this node as its only manager. The key file may be [locked](is_key_locked).
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if the snapshot or a key is unusable, [`crate::ErrorKind::Conflict`] if this node is in
    /// a swarm and `force` is not set, or the agent's error.
    pub async fn swarm_restore(
        &self,
        restore_options: &Restore,
        unlock_key: Option<&str>,
        program: &AgentProgram,
    ) -> Result<Founded> {
        self.require_root()?;
        // Validate the snapshot before leaving the current swarm.
        let key = read_key(&restore_options.key, unlock_key)?;
        describe_file(&restore_options.file, Some(&key))?;
        let node_addresses = resolve_node_addresses(
            &restore_options.listen_addr,
            non_empty(&restore_options.advertise_addr),
            non_empty(&restore_options.data_path_addr),
            &addresses::interfaces()?,
        )?;
        // Test only the IP address: the running agent may hold the port.
        if let Err(error) = TcpListener::bind((node_addresses.listen.ip(), 0)) {
            return Err(Error::bad_argument(format!("cannot listen on {}: {error}", node_addresses.listen)));
        }
        let must_leave = self.is_in_swarm();
        if must_leave {
            if !restore_options.force {
                return Err(Error::conflict(
                    "This node is already part of a swarm. Use --force to leave that swarm, its state included, and to go on \
                     with the saved one.",
                ));
            }
            // Unlike `swarm_leave`, this keeps the upgrade snapshots, because the file being restored may be one of them.
            Agent::connect_or_spawn(self, program).await?.client.leave(LeaveRequest { force: true }).await?;
            self.wait_for_agent_exit().await;
        }
        let path = std::path::absolute(&restore_options.file)
            .map_err(|error| Error::bad_argument(format!("cannot read {}: {error}", restore_options.file.display())))?;
        let request = InitRequest {
            listen_addr: node_addresses.listen.to_string(),
            advertise_addr: node_addresses.advertise.to_string(),
            data_path_addr: node_addresses.data_path,
            availability: NodeAvailability::Active.into(),
            restore: Some(RestoreFrom { path: path.to_string_lossy().into_owned(), key }),
            ..InitRequest::default()
        };
        let init_result = self.init_swarm_via_agent(request, program).await;
        init_result.map_err(|error| match must_leave {
            true => error.because(
                "this node has left its swarm, but restoring the saved one failed: fix the cause and restore again",
            ),
            false => error,
        })
    }

    /// Saves a snapshot if this node is the only manager of a swarm that has services or secrets. A damaged manager saves none, because it
    /// must still be able to leave.
    pub(super) async fn save_if_last_manager(&self) -> Option<PathBuf> {
        let save = async {
            let swarm = self.swarm().await?;
            let nodes = swarm.client().list_nodes(ListNodesRequest {}).await?.nodes;
            let is_last = nodes.iter().filter(|node| node.manager_status.is_some()).count() == 1;
            let is_empty = swarm.list_services(&ListServices::default()).await?.is_empty()
                && swarm.list_blobs(BlobKind::Secret, &ListBlobs::default()).await?.is_empty();
            match is_last && !is_empty {
                true => swarm.save_upgrade_snapshot(&self.roots().root).await.map(Some),
                false => Ok(None),
            }
        };
        tokio::time::timeout(LAST_SNAPSHOT_TIMEOUT, save).await.ok()?.ok()?
    }

    /// Waits for an agent that has left its swarm to exit or become idle. Until it exits, it responds that it is
    /// stopping.
    async fn wait_for_agent_exit(&self) {
        let lock_path = skep_worker::agent_lock_path(&self.roots().root);
        let deadline = Instant::now() + AGENT_EXIT_TIMEOUT;
        let is_agent_running = || matches!(FileLock::try_exclusive(&lock_path), Ok(None));
        while Instant::now() < deadline && is_agent_running() && !self.has_idle_agent().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Whether an agent is running outside a swarm, ready to create or join one.
    async fn has_idle_agent(&self) -> bool {
        let Ok(client) = Client::connect(&socket_path(&self.roots().run_root)).await else { return false };
        // The request unlocks nothing; it only probes the agent's state.
        let response = client.unlock(UnlockRequest::default()).await;
        response.is_err_and(|error| error.kind() == ErrorKind::NotInSwarm)
    }

    /// Asks the agent to create a swarm. If that fails, an agent that was started for it is stopped.
    pub(super) async fn init_swarm_via_agent(&self, request: InitRequest, program: &AgentProgram) -> Result<Founded> {
        // A restored snapshot has its own autolock setting.
        let may_be_locked = request.restore.is_some() || request.spec.as_ref().is_some_and(|spec| spec.autolock);
        let agent = Agent::connect_or_spawn(self, program).await?;
        let init_result = agent.client.init(request).await;
        if init_result.is_ok() {
            self.wait_for_firewall().await;
        }
        match init_result {
            Ok(response) => Ok(Founded {
                node_id: response.node_id,
                worker_token: response.join_tokens.unwrap_or_default().worker,
                manager_address: response.manager_addr,
                unlock_key: if may_be_locked { self.swarm().await?.own_unlock_key().await? } else { None },
            }),
            Err(error) => {
                agent.stop_if_unused(self).await;
                Err(error.into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_key_path_appends_key_extension() {
        assert_eq!(key_path(Path::new("/a/state.1")), Path::new("/a/state.1.key"));
    }
}

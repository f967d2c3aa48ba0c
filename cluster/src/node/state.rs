//! The persistent state of a swarm member: `state.json`, `certificates/`, and the paths of its other files.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use skep_cluster_api::ManagerPeer;
use skep_cluster_model::NodeAvailability;
use skep_cluster_model::env::Clock;
use skep_cluster_store::backup::UpgradeSnapshots;
use skep_cluster_store::raft::DiskKey;
use skep_cluster_transport::pki::{IssuedCertificate, NodeKey, UnlockKey};
use skep_cluster_transport::{Credentials, parse_certificate_identity};
use skep_common::files;

use super::NodeError;
use super::keys::{Autolock, Keys};
use super::layout::{create_private_dir, file_error, remove_dir, write_private_file};

const VERSION: u32 = 1;

/// The contents of `state.json`, a swarm member's persistent state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct State {
    /// The file format version.
    pub version: u32,
    pub node_id: String,
    pub cluster_id: String,
    /// Where a manager listens.
    pub listen_addr: String,
    /// `HOST:PORT` at which other nodes reach this node.
    pub advertise_addr: String,
    /// The address (without port) to which other nodes send VXLAN traffic.
    pub data_path_addr: String,
    /// `HOST:PORT` and node ID of the last known managers.
    pub managers: Vec<StoredManager>,
    /// Which of the node's addresses were assigned to the host itself. If the host loses such an address, the agent detects a replacement.
    #[serde(default)]
    pub own: LocalAddressFlags,
    /// Other IP addresses that this host has used for outgoing traffic while it had its current swarm addresses, newest first. If a swarm
    /// address disappears, the node never switches to one of these.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub beside: Vec<std::net::IpAddr>,
    /// The HOST:PORT addresses through which a worker joined and that no manager advertises, such as a load balancer's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub detours: Vec<String>,
    /// This manager previously advertised another address, which some nodes may still use.
    #[serde(default)]
    pub has_moved: bool,
}

/// Records whether the advertise address and the data path address have been found on one of this host's interfaces. Earlier releases did
/// not store these flags, so an address is treated as user-supplied until it is found there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct LocalAddressFlags {
    pub advertise: bool,
    pub data_path: bool,
}

/// The last known identity and address of a manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredManager {
    #[serde(default)]
    pub node_id: String,
    pub addr: String,
}

impl State {
    pub(super) fn new(
        node_certificate: &IssuedCertificate,
        addresses: super::setup::Addresses,
        managers: Vec<StoredManager>,
    ) -> Self {
        Self {
            version: VERSION,
            node_id: node_certificate.node_id.clone(),
            cluster_id: node_certificate.cluster_id.clone(),
            listen_addr: addresses.listen,
            advertise_addr: addresses.advertise,
            data_path_addr: addresses.data_path,
            managers,
            own: LocalAddressFlags::default(),
            beside: Vec::new(),
            detours: Vec::new(),
            has_moved: false,
        }
    }

    /// Updates the node's addresses, including its entry in the manager list if it has one.
    pub(super) fn set_addresses(&mut self, addresses: super::setup::Addresses) {
        for manager in &mut self.managers {
            if manager.node_id == self.node_id || manager.addr == self.advertise_addr {
                self.has_moved |= manager.addr != addresses.advertise;
                manager.addr.clone_from(&addresses.advertise);
            }
        }
        self.listen_addr = addresses.listen;
        self.advertise_addr = addresses.advertise;
        self.data_path_addr = addresses.data_path;
        self.own = LocalAddressFlags::default();
        self.beside.clear();
    }

    pub(super) fn manager_peers(&self) -> Vec<ManagerPeer> {
        self.managers.iter().map(|m| ManagerPeer { node_id: m.node_id.clone(), addr: m.addr.clone() }).collect()
    }
}

/// The magic prefix of an encrypted `node.pem`.
const ENCRYPTED_PEM_MAGIC: &[u8] = b"skep sealed 1\n";
const CERTIFICATE_CONTEXT: &[u8] = b"node.pem 1";

/// The node's state directory and the keys for its encrypted files. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct NodeFiles {
    dir: PathBuf,
    keys: Arc<Keys>,
    /// Held while `node.pem` is replaced.
    replacing: Arc<Mutex<()>>,
}

/// The error for a file from a newer release. Such a file is intact, so following the advice for a damaged file would destroy data.
pub(super) fn newer_format_error(path: PathBuf, version: impl std::fmt::Display) -> NodeError {
    let reason = format!("its format {version} was written by a newer release of skep: install that release again");
    skep_cluster_store::raft::RaftError::Newer { path, reason }.into()
}

impl NodeFiles {
    /// Opens the files of a node that is in a swarm.
    ///
    /// # Errors
    /// [`NodeError::Locked`] if a manager's keys are encrypted and `unlock_key` is not given; also if the key is wrong or
    /// the files cannot be read.
    pub(super) fn open(dir: PathBuf, unlock_key: Option<&UnlockKey>) -> Result<Self, NodeError> {
        let path = dir.join("certificates/raft.key");
        let keys = match Keys::open(path.clone(), unlock_key) {
            // The agent was killed during a demotion; a worker has no encrypted files.
            Err(NodeError::Locked)
                if is_worker_certificate(&std::fs::read(dir.join("certificates/node.pem")).unwrap_or_default()) =>
            {
                remove_dir(&dir.join("raft"))?;
                Keys::create(path, Autolock::default())?
            }
            keys => keys?,
        };
        Ok(Self { dir, keys: Arc::new(keys), replacing: Arc::default() })
    }

    /// Creates a new member's files, writing `state.json` last.
    ///
    /// # Errors
    /// If one of the files cannot be written.
    pub(super) fn create(
        state_dir: PathBuf,
        root_pem: &[u8],
        key: &NodeKey,
        chain_pem: &[u8],
        state: &State,
    ) -> Result<Self, NodeError> {
        Self::create_with_autolock(state_dir, Autolock::default(), root_pem, key, chain_pem, state)
    }

    /// Creates the node's state and certificate files like [`NodeFiles::create`], but applies the autolock setting `lock` from the start.
    /// With autolock enabled, the encryption key is therefore never written in plaintext.
    pub(super) fn create_with_autolock(
        state_dir: PathBuf,
        lock: Autolock,
        root_pem: &[u8],
        key: &NodeKey,
        chain_pem: &[u8],
        state: &State,
    ) -> Result<Self, NodeError> {
        create_private_dir(&state_dir.join("certificates"))?;
        let keys = Keys::create(state_dir.join("certificates/raft.key"), lock)?;
        let files = Self { dir: state_dir, keys: Arc::new(keys), replacing: Arc::default() };
        write_private_file(&files.certificate_path("root-ca.crt"), root_pem)?;
        files.save_certificate(key, chain_pem)?;
        files.save_state(state)?;
        Ok(files)
    }

    /// The keys that encrypt the node's state files.
    pub(super) fn keys(&self) -> &Keys {
        &self.keys
    }

    /// The upgrade snapshots. They are stored next to the state directory, not inside it, because a restore replaces that directory.
    pub(super) fn upgrade_snapshots(&self) -> UpgradeSnapshots {
        UpgradeSnapshots::new(self.dir.parent().unwrap_or(&self.dir))
    }

    pub(super) fn raft_dir(&self) -> PathBuf {
        self.dir.join("raft")
    }

    pub(super) fn worker_dir(&self) -> PathBuf {
        self.dir.join("worker")
    }

    pub(super) fn bootstrap_path(&self) -> PathBuf {
        self.dir.join("bootstrap")
    }

    /// Replaces the Raft files with the first transaction of a new log, which `save_bootstrap` writes. After a crash at any
    /// point, [`NodeFiles::recover_raft_reset`] leaves either the old files or the new one.
    ///
    /// # Errors
    /// If a file cannot be written or renamed.
    pub(super) fn reset_raft_log(
        &self,
        save_bootstrap: impl FnOnce(&Path) -> Result<(), NodeError>,
    ) -> Result<(), NodeError> {
        self.recover_raft_reset()?;
        let (raft_dir, pending_bootstrap) = (self.raft_dir(), self.pending_bootstrap_path());
        save_bootstrap(&pending_bootstrap)?;
        if raft_dir.exists() {
            std::fs::rename(&raft_dir, self.old_raft_dir()).map_err(file_error("rename", &raft_dir))?;
            files::sync_directory(&self.dir)?;
        }
        // The commit point: after this rename, the new log is authoritative.
        std::fs::rename(&pending_bootstrap, self.bootstrap_path()).map_err(file_error("rename", &pending_bootstrap))?;
        files::sync_directory(&self.dir)?;
        self.recover_raft_reset()
    }

    /// Completes or undoes an interrupted [`NodeFiles::reset_raft_log`].
    ///
    /// # Errors
    /// If a file cannot be renamed or removed.
    pub(super) fn recover_raft_reset(&self) -> Result<(), NodeError> {
        let (old_raft, pending_bootstrap) = (self.old_raft_dir(), self.pending_bootstrap_path());
        if !pending_bootstrap.exists() {
            return remove_dir(&old_raft);
        }
        if old_raft.exists() {
            std::fs::rename(&old_raft, self.raft_dir()).map_err(file_error("rename", &old_raft))?;
            files::sync_directory(&self.dir)?;
        }
        std::fs::remove_file(&pending_bootstrap).map_err(file_error("remove", &pending_bootstrap))
    }

    fn old_raft_dir(&self) -> PathBuf {
        self.dir.join("raft.old")
    }

    /// Returns the temporary path of a new bootstrap transaction during a Raft reset. The file is renamed to [`NodeFiles::bootstrap_path`]
    /// after the old Raft directory has been moved away.
    fn pending_bootstrap_path(&self) -> PathBuf {
        self.dir.join("bootstrap.new")
    }

    fn certificate_path(&self, name: &str) -> PathBuf {
        self.dir.join("certificates").join(name)
    }

    /// # Errors
    /// If the file cannot be read, or is damaged.
    pub(super) fn load_state(&self) -> Result<State, NodeError> {
        let path = self.dir.join("state.json");
        let text = std::fs::read(&path).map_err(file_error("read", &path))?;
        let damaged_error = |reason: String| NodeError::Damaged { path: path.clone(), reason };
        let node_state: State = serde_json::from_slice(&text).map_err(|error| damaged_error(error.to_string()))?;
        if node_state.version > VERSION {
            return Err(newer_format_error(path, node_state.version));
        }
        Ok(node_state)
    }

    /// # Errors
    /// If the file cannot be written.
    pub(super) fn save_state(&self, state: &State) -> Result<(), NodeError> {
        let path = self.dir.join("state.json");
        let text = serde_json::to_vec_pretty(state)
            .map_err(|error| NodeError::Damaged { path: path.clone(), reason: error.to_string() })?;
        write_private_file(&path, &text)
    }

    /// Saves a renewed certificate. Key and chain share one file, so that a crash cannot leave a mismatched pair.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub(super) fn save_certificate(&self, key: &NodeKey, chain_pem: &[u8]) -> Result<(), NodeError> {
        let mut key_and_chain = key.key_pem.clone().into_bytes();
        key_and_chain.extend_from_slice(chain_pem);
        let _one_at_a_time = self.replacing.lock().unwrap_or_else(PoisonError::into_inner);
        self.write_certificate(key_and_chain)
    }

    /// Rewrites the certificate file, encrypted if the manager's keys are locked.
    ///
    /// # Errors
    /// If the file cannot be read or written.
    pub(super) fn reencrypt_certificate(&self) -> Result<(), NodeError> {
        let _one_at_a_time = self.replacing.lock().unwrap_or_else(PoisonError::into_inner);
        self.write_certificate(self.read_node_certificate_pem()?)
    }

    fn write_certificate(&self, pem: Vec<u8>) -> Result<(), NodeError> {
        let path = self.certificate_path("node.pem");
        if !self.keys.is_autolock_enabled() || is_worker_certificate(&pem) {
            return write_private_file(&path, &pem);
        }
        let encrypted_pem = self.keys.disk_encryption_key().encrypt(CERTIFICATE_CONTEXT, pem);
        let encrypted_pem =
            encrypted_pem.map_err(|error| NodeError::Damaged { path: path.clone(), reason: error.to_string() })?;
        write_private_file(&path, &[ENCRYPTED_PEM_MAGIC, &encrypted_pem].concat())
    }

    /// Whether the last autolock change has been fully applied.
    ///
    /// # Errors
    /// If the certificate cannot be read.
    pub(super) fn is_autolock_applied(&self) -> Result<bool, NodeError> {
        let path = self.certificate_path("node.pem");
        let file_content = std::fs::read(&path).map_err(file_error("read", &path))?;
        let matches_setting = file_content.starts_with(ENCRYPTED_PEM_MAGIC) == self.keys.is_autolock_enabled()
            || is_worker_certificate(&file_content);
        Ok(matches_setting && !self.keys.disk_encryption_key().has_older_keys())
    }

    /// # Errors
    /// If the file cannot be read.
    pub(super) fn read_root_ca_pem(&self) -> Result<Vec<u8>, NodeError> {
        let path = self.certificate_path("root-ca.crt");
        std::fs::read(&path).map_err(file_error("read", &path))
    }

    /// Replaces the root certificates that this node trusts.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub(super) fn save_root_ca_pem(&self, root_pem: &[u8]) -> Result<(), NodeError> {
        write_private_file(&self.certificate_path("root-ca.crt"), root_pem)
    }

    /// Reads the node's certificate chain and private key, in PEM.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub(super) fn read_node_certificate_pem(&self) -> Result<Vec<u8>, NodeError> {
        let path = self.certificate_path("node.pem");
        let file_content = std::fs::read(&path).map_err(file_error("read", &path))?;
        match file_content.strip_prefix(ENCRYPTED_PEM_MAGIC) {
            Some(encrypted_pem) => {
                let decrypted_pem = self.keys.disk_encryption_key().decrypt(CERTIFICATE_CONTEXT, encrypted_pem);
                decrypted_pem.map_err(|error| NodeError::Damaged { path, reason: error.to_string() })
            }
            None => Ok(file_content),
        }
    }

    /// # Errors
    /// If the files are unreadable or invalid.
    pub(super) fn load_tls_credentials(&self, clock: &Arc<dyn Clock>) -> Result<Credentials, NodeError> {
        let node = self.read_node_certificate_pem()?;
        Credentials::from_pem(&self.read_root_ca_pem()?, &node, &node, clock).map_err(|error| NodeError::Damaged {
            path: self.certificate_path("node.pem"),
            reason: format!(
                "{} (or root-ca.crt in the same directory is damaged)",
                skep_cluster_model::error::format_error_chain(&error)
            ),
        })
    }

    /// The key that encrypts the Raft files.
    pub(super) fn disk_key(&self) -> Arc<DiskKey> {
        self.keys.disk_encryption_key()
    }
}

/// Whether the certificate in `pem` is a worker's.
fn is_worker_certificate(pem: &[u8]) -> bool {
    let certificate = CertificateDer::from_pem_slice(pem).ok();
    certificate
        .and_then(|certificate| parse_certificate_identity(&certificate).ok())
        .is_some_and(|node| !node.is_manager())
}

/// The availability to request with the node's first certificate.
pub(super) fn parse_availability(value: i32) -> NodeAvailability {
    NodeAvailability::try_from(value).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates an agent that is killed after each step of the reset.
    #[test]
    fn interrupted_raft_log_reset_leaves_old_log_or_new_bootstrap() {
        for steps in 0..=4 {
            let (directory, key_directory) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            let keys = Arc::new(Keys::create(key_directory.path().join("raft.key"), Autolock::default()).unwrap());
            let files = NodeFiles { dir: directory.path().to_owned(), keys, replacing: Arc::default() };
            std::fs::create_dir(files.raft_dir()).unwrap();
            std::fs::write(files.raft_dir().join("log"), "old").unwrap();
            let step = |number, work: &dyn Fn() -> std::io::Result<()>| {
                if steps >= number {
                    work().unwrap();
                }
            };
            step(1, &|| std::fs::write(files.pending_bootstrap_path(), "new"));
            step(2, &|| std::fs::rename(files.raft_dir(), files.old_raft_dir()));
            step(3, &|| std::fs::rename(files.pending_bootstrap_path(), files.bootstrap_path()));
            step(4, &|| std::fs::remove_file(files.old_raft_dir().join("log")));
            files.recover_raft_reset().unwrap();
            let (log, first) = (files.raft_dir().join("log").exists(), files.bootstrap_path().exists());
            assert_eq!((log, first), (steps < 3, steps >= 3), "killed after step {steps}");
            files.reset_raft_log(|path| write_private_file(path, b"newer")).unwrap();
            assert_eq!(std::fs::read(files.bootstrap_path()).unwrap(), b"newer");
            assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1, "nothing else is left");
        }
    }
}

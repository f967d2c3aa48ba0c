//! Reconciles the encryption of a manager's keys on disk with the swarm's `--autolock` setting. Every step is
//! crash-safe.

use std::sync::Arc;

use skep_cluster_model::error::format_error_chain;
use skep_cluster_model::timing::STORE_POLL_MIN_INTERVAL;
use skep_cluster_store::raft::RaftNode;
use skep_cluster_store::{Store, View};
use skep_common::blocking::run_blocking;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::keys::Autolock;
use super::manager::{ManagerDeps, Membership};
use super::state::NodeFiles;
use super::{NodeError, bootstrap};

/// Applies the swarm's autolock setting to this manager's files until `stop_token`. Only a voting Raft member does so, because the state of
/// one that is still catching up may be long out of date.
pub(super) async fn run_autolock_sync(
    raft: Arc<RaftNode>,
    deps: ManagerDeps,
    mut membership: watch::Receiver<Membership>,
    stop_token: CancellationToken,
) {
    // Cancel safe: both arms only wait.
    tokio::select! {
        () = stop_token.cancelled() => return,
        member = membership.wait_for(|current_membership| *current_membership == Membership::Member) => if member.is_err() { return },
    }
    let mut view_updates = raft.watch();
    let mut is_autolock_applied = false;
    loop {
        let view = view_updates.borrow_and_update().clone();
        let sync_result = sync_autolock(&raft, &deps, &view, &mut is_autolock_applied).await;
        let sync_failed = sync_result.is_err();
        if let Err(error) = sync_result {
            tracing::error!(
                error = format_error_chain(&error),
                "cannot apply the swarm's autolock setting to this manager's keys yet"
            );
        }
        drop(view);
        deps.env.clock.sleep(STORE_POLL_MIN_INTERVAL).await;
        let retry_delay = deps.env.clock.sleep(deps.timing.scaled_millis(5000));
        // Cancel safe: all arms only wait.
        tokio::select! {
            () = stop_token.cancelled() => return,
            changed = view_updates.changed(), if !sync_failed => if changed.is_err() { return },
            () = retry_delay, if sync_failed => {}
        }
    }
}

/// Applies the autolock setting in `view`. Until `in_sync` is true, also finishes any work that a crash interrupted.
async fn sync_autolock(
    raft: &Arc<RaftNode>,
    deps: &ManagerDeps,
    view: &View,
    in_sync: &mut bool,
) -> Result<(), NodeError> {
    let Some(cluster) = view.cluster() else { return Ok(()) };
    let keys = deps.files.keys();
    let needs_autolock_update = if keys.is_autolock_enabled() && keys.autolock_version() == 0 {
        // Autolock version 0 means that the local setting came from a discarded Raft log, so any stored setting would override it and could
        // disable autolock. Apply the stored setting only once the cluster state is recent enough to list this manager's current Raft ID.
        let local_status = view.nodes().get(deps.state.node_id.as_str()).and_then(|node| node.manager_status.as_ref());
        local_status.is_some_and(|status| status.raft_id == raft.id())
    } else {
        cluster.unlock_version > keys.autolock_version()
    };
    let desired = needs_autolock_update.then(|| Autolock::from_cluster(cluster)).transpose()?;
    *in_sync = desired.is_none() && (*in_sync || deps.files.is_autolock_applied()?);
    if *in_sync {
        return Ok(());
    }
    let was_locked = keys.is_autolock_enabled();
    let (raft_node, files) = (raft.clone(), deps.files.clone());
    let reencrypt_result = run_blocking(move || reencrypt_node_files(&raft_node, &files, desired)).await;
    reencrypt_result.map_err(|error| NodeError::refused(skep_common::ErrorKind::Internal, error.to_string()))??;
    tracing::info!(
        locked = keys.is_autolock_enabled(),
        version = keys.autolock_version(),
        "re-encrypted this manager's keys"
    );
    if keys.is_autolock_enabled() && !was_locked {
        // Renew the certificate: its private key was also stored unencrypted.
        deps.fresh_certificate.notify_one();
    }
    Ok(())
}

/// Re-encrypts the node's files. After every step they can still be decrypted with the key file.
fn reencrypt_node_files(raft: &RaftNode, files: &NodeFiles, desired: Option<Autolock>) -> Result<(), NodeError> {
    if let Some(autolock_setting) = desired {
        files.keys().set_autolock(autolock_setting, &files.upgrade_snapshots())?;
    }
    files.reencrypt_certificate()?;
    let disk_key = files.keys().disk_encryption_key();
    if disk_key.has_older_keys() {
        raft.reencrypt()?;
        // The cluster object is the last bootstrap object: once it is visible, all of them are in the log.
        bootstrap::remove_bootstrap_file(&files.bootstrap_path())?;
        files.keys().drop_older_keys()?;
    }
    Ok(())
}

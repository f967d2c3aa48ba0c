//! Backup targets: the restic repositories that the swarm knows by name.

use skep_cluster_api::{BackupTarget, BackupTargetRequest, ListVolumesRequest, PutBackupTargetRequest};

use crate::Result;
use crate::client::Swarm;

impl Swarm {
    /// Creates a backup target or, with `replace`, changes one. Creates its repository if there is none.
    ///
    /// # Errors
    /// The name is taken, a secret is missing, or the leader cannot open the repository.
    pub async fn put_backup_target(&self, target: BackupTarget, replace: bool) -> Result<()> {
        self.client().put_backup_target(PutBackupTargetRequest { target: Some(target), replace }).await?;
        Ok(())
    }

    /// Lists all backup targets, sorted by name.
    ///
    /// # Errors
    /// The managers are unreachable.
    pub async fn list_backup_targets(&self) -> Result<Vec<BackupTarget>> {
        let mut targets = self.client().list_volumes(ListVolumesRequest {}).await?.targets;
        targets.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(targets)
    }

    /// Removes a backup target, but not its repository.
    ///
    /// # Errors
    /// The target does not exist, or a service uses it.
    pub async fn remove_backup_target(&self, name: &str) -> Result<()> {
        self.client().remove_backup_target(BackupTargetRequest { name: name.to_owned() }).await?;
        Ok(())
    }
}

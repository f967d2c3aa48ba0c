//! Starts volume restores, backup repository checks and backup verifications. Also sends the managers the operator's recovery requests:
//! resuming backups, and accepting the loss of a volume's data.

use skep_cluster_api::{
    AcceptLossRequest, ResumeBackupsRequest, StartCheckRequest, StartRestoreRequest, StartRestoreResponse,
    StartVerificationRequest,
};

use crate::Result;
use crate::client::Swarm;

impl Swarm {
    /// Chooses the snapshots of a restore, and queues it unless it is a dry run.
    ///
    /// # Errors
    /// No snapshot matches, the request matches several origins (chains of snapshots), or the managers refuse the request.
    pub async fn start_restore(&self, request: StartRestoreRequest) -> Result<StartRestoreResponse> {
        Ok(self.client().start_restore(request).await?)
    }

    /// Queues an integrity check of a backup target's repository. Returns the operation's ID.
    ///
    /// # Errors
    /// The managers refuse the request.
    pub async fn start_backup_check(&self, request: StartCheckRequest) -> Result<String> {
        Ok(self.client().start_check(request).await?.ids.concat())
    }

    /// Queues a restore into scratch volumes, and a command that tests them. Returns the operation's ID.
    ///
    /// # Errors
    /// As [`Self::start_restore`], or there is no command or no single service to take the image from.
    pub async fn start_backup_verification(&self, request: StartVerificationRequest) -> Result<String> {
        Ok(self.client().start_verification(request).await?.ids.concat())
    }

    /// Lets a restored swarm write to its backup repositories, either as a recovery drill or as the replacement for the original swarm.
    ///
    /// # Errors
    /// The swarm was neither restored from a snapshot nor recovered.
    pub async fn resume_backups(&self, is_recovery_drill: bool, services: Vec<String>) -> Result<()> {
        self.client().resume_backups(ResumeBackupsRequest { is_drill: is_recovery_drill, services }).await?;
        Ok(())
    }

    /// Lets the tasks that wait for a volume's data start without it. `source_node` names the node that had it, or is empty. Returns notes.
    ///
    /// # Errors
    /// No copy of the volume has lost its data, or several have and `source_node` is empty.
    pub async fn accept_volume_loss(&self, volume: &str, source_node: &str) -> Result<Vec<String>> {
        let request = AcceptLossRequest { volume: volume.to_owned(), from: source_node.to_owned() };
        Ok(self.client().accept_loss(request).await?.notes)
    }

    /// Makes the files that a volume has on `node` the data that services use. `node` may be empty if only one has it. Returns notes.
    ///
    /// # Errors
    /// The node has no such volume, a task runs on another copy, or a node that is down may have the data.
    pub async fn use_existing_volume(&self, volume: &str, node: &str) -> Result<Vec<String>> {
        let request = AcceptLossRequest { volume: volume.to_owned(), from: node.to_owned() };
        Ok(self.client().use_existing(request).await?.notes)
    }
}

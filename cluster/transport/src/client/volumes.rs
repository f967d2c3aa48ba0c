//! Calls about volumes and backups, through this manager's agent.

use futures::future::BoxFuture;
use skep_cluster_api::backup_control_client::BackupControlClient;
use skep_cluster_api::node_volumes_client::NodeVolumesClient;
use skep_cluster_api::volume_control_client::VolumeControlClient;
use skep_cluster_api::{
    AcceptLossRequest, AcceptLossResponse, AssignVolumesRequest, BackupRole, BackupTargetRequest, BackupTargetResponse,
    CancelOperationResponse, CheckVolumesRequest, DescribeOperationResponse, ListCatalogResponse, ListVolumesRequest,
    ListVolumesResponse, MaintenanceMessage, OperationRequest, PutBackupTargetRequest, RemoveSnapshotsRequest,
    RemoveSnapshotsResponse, ResumeBackupsRequest, ServiceSpec, StartCheckRequest, StartOperationRequest,
    StartOperationResponse, StartRestoreRequest, StartRestoreResponse, StartVerificationRequest, VolumeOperation,
};
use skep_cluster_model::error::Error;

use super::upgrade::request_targeting_node;
use super::{Client, MESSAGE_BYTES_MAX};

macro_rules! calls {
    ($client:ident: $($(#[$doc:meta])* $method:ident($request:ident) -> $response:ident $(with $warnings:ident)?;)*) => {
        impl Client {$(
            $(#[$doc])*
            ///
            /// # Errors
            /// The leader is unreachable, or refuses.
            pub fn $method(&self, request: $request) -> BoxFuture<'_, Result<$response, Error>> {
                let mut client = $client::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
                Box::pin(async move {
                    let response = client.$method(request).await?;
                    $(let response = skep_cluster_model::previous_release::read_warnings(response, |it| &mut it.$warnings);)?
                    Ok(response.into_inner())
                })
            }
        )*}
    };
}
pub(super) use calls;

calls! {
    VolumeControlClient:
    /// The volumes that tasks have used, the operations on them, and the backup targets.
    list_volumes(ListVolumesRequest) -> ListVolumesResponse;
    /// Queues a move, backup or restore.
    start_operation(StartOperationRequest) -> StartOperationResponse;
    /// The current state of a volume operation. If it is queued, the caller must keep asking, or the leader cancels it.
    get_operation(OperationRequest) -> VolumeOperation;
    /// Cancels a volume operation, without waiting for it to end.
    cancel_operation(OperationRequest) -> CancelOperationResponse;
    /// Creates or replaces a backup target.
    put_backup_target(PutBackupTargetRequest) -> BackupTargetResponse;
    /// Removes a backup target. Its repository stays.
    remove_backup_target(BackupTargetRequest) -> BackupTargetResponse;
    /// Makes one node's volume the one that services use.
    use_existing(AcceptLossRequest) -> AcceptLossResponse;
}

calls! {
    BackupControlClient:
    /// The snapshots in a target's repository, with the tags that identify the source of their data.
    list_catalog(BackupTargetRequest) -> ListCatalogResponse;
    /// Chooses the snapshots of a restore, and queues it unless it is a dry run.
    start_restore(StartRestoreRequest) -> StartRestoreResponse;
    /// Queues a check of a target's repository.
    start_check(StartCheckRequest) -> StartOperationResponse;
    /// Queues a restore into scratch volumes, and a command that tests them.
    start_verification(StartVerificationRequest) -> StartOperationResponse;
    /// Returns a volume operation with its snapshots, report and output.
    describe_operation(OperationRequest) -> DescribeOperationResponse;
    /// Removes sets of snapshots from a target's repository.
    remove_snapshots(RemoveSnapshotsRequest) -> RemoveSnapshotsResponse;
    /// Lets a swarm that was restored from a snapshot write to its backup repositories again.
    resume_backups(ResumeBackupsRequest) -> BackupRole;
    /// Lets the tasks that wait for missing or outdated data start without it.
    accept_loss(AcceptLossRequest) -> AcceptLossResponse;
}

impl Client {
    /// Says which data the tasks would wait for or miss if services got `specs` and those named in `removed` went. Also returns the
    /// problems with the volumes of these services, and of those whose names or IDs are in `services`.
    ///
    /// # Errors
    /// The leader is unreachable.
    pub async fn check_volumes(
        &self,
        specs: Vec<ServiceSpec>,
        removed: Vec<String>,
        services: Vec<String>,
    ) -> Result<Vec<String>, Error> {
        let mut client = VolumeControlClient::new(self.channel.clone());
        let response = client.check_volumes(CheckVolumesRequest { specs, removed, services }).await;
        Ok(response?.into_inner().warnings)
    }

    /// Gives the replicas of a service, which need not exist yet, the `volumes` on `nodes`, in the order of their numbers. A replica that
    /// has a volume already keeps it.
    ///
    /// # Errors
    /// The leader is unreachable, or a node does not exist.
    pub async fn assign_volumes(&self, service: String, volumes: Vec<String>, nodes: Vec<String>) -> Result<(), Error> {
        let mut client = VolumeControlClient::new(self.channel.clone());
        Ok(client.assign_volumes(AssignVolumesRequest { service, volumes, nodes }).await.map(drop)?)
    }

    /// Calls [`Executor::maintain`](skep_cluster_model::executor::Executor::maintain) on a node.
    ///
    /// # Errors
    /// The node is unreachable, or refuses.
    pub async fn maintain(&self, node_id: &str, json: Vec<u8>) -> Result<Vec<u8>, Error> {
        let mut client = NodeVolumesClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let response = client.maintain(request_targeting_node(node_id, MaintenanceMessage { json })?).await;
        Ok(response?.into_inner().json)
    }
}

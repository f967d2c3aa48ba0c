//! The `BackupControl` gRPC service. It starts volume restores, repository checks and backup verifications, and lets the operator resume
//! backups or accept the loss of a volume's data.

use std::collections::BTreeSet;

use prost::Message;
use skep_cluster_api::backup_control_server::BackupControl;
use skep_cluster_api::{
    AcceptLossRequest, AcceptLossResponse, BackupRole, BackupTargetRequest, DescribeOperationResponse,
    ListCatalogResponse, OperationDetails, OperationPurpose, OperationRequest, RemoveSnapshotsRequest,
    RemoveSnapshotsResponse, ResumeBackupsRequest, StartCheckRequest, StartOperationResponse, StartRestoreRequest,
    StartRestoreResponse, StartVerificationRequest, StoreAction, VolumeAction, VolumeOperation, VolumeStep,
};
use skep_cluster_model::Node;
use skep_cluster_model::error::Error;
use skep_cluster_store::{View, create};
use skep_common::ErrorKind;
use tonic::{Request, Response, Status};

use super::{resolve_current_node, resolve_operation};
use crate::control::refs::resolve_service;
use crate::control::spec::check_encoded_size;
use crate::control::{ControlService, delegate_unary};
use crate::volumes::checks::{damaged_snapshots, repository_operation};
use crate::volumes::requests::find_target;
use crate::volumes::restore::{Replica, plan_restore};
use crate::volumes::role::{UNDECIDED, backup_role, resume_writes};
use crate::volumes::steps::store_details;
use crate::volumes::verify::plan_verification;
use crate::volumes::{loss, with_current_copies};

delegate_unary! {
    BackupControl:
    list_catalog(BackupTargetRequest) -> ListCatalogResponse;
    start_restore(StartRestoreRequest) -> StartRestoreResponse;
    start_check(StartCheckRequest) -> StartOperationResponse;
    start_verification(StartVerificationRequest) -> StartOperationResponse;
    describe_operation(OperationRequest) -> DescribeOperationResponse;
    remove_snapshots(RemoveSnapshotsRequest) -> RemoveSnapshotsResponse;
    resume_backups(ResumeBackupsRequest) -> BackupRole;
    accept_loss(AcceptLossRequest) -> AcceptLossResponse;
}

impl ControlService {
    async fn list_catalog(&self, request: BackupTargetRequest) -> Result<ListCatalogResponse, Error> {
        let snapshot_listing = self.list_snapshots(&request.name).await?;
        let view = self.store.view();
        Ok(ListCatalogResponse {
            entries: snapshot_listing.entries,
            writer: backup_role(&view).writer,
            damaged_snapshots: damaged_snapshots(&view, &request.name).to_vec(),
        })
    }

    pub(super) async fn start_restore(&self, request: StartRestoreRequest) -> Result<StartRestoreResponse, Error> {
        check_encoded_size("a restore", &request)?;
        let restore_request = request.restore.clone().unwrap_or_default();
        let name = restore_request.backup.clone().unwrap_or_default().target;
        let snapshot_listing = self.list_snapshots(&name).await?;
        let build_restore_plan = |view: &View| {
            let view = with_current_copies(view);
            let replica = find_replica(&view, &restore_request.volume, &restore_request.from, &restore_request.to)?;
            plan_restore(&replica, &self.inventory.get(), &request, &snapshot_listing, self.env.clock.now_ns())
        };
        if request.is_dry_run {
            return Ok(build_restore_plan(&self.store.view())?.1);
        }
        self.commit_and_respond(|view| {
            let (operation, response) = build_restore_plan(view)?;
            let details = OperationDetails { items: response.items.clone(), ..OperationDetails::default() };
            let (actions, id) = self.create_operation(view, operation, details);
            Ok((actions, StartRestoreResponse { id, ..response }))
        })
        .await
    }

    async fn start_check(&self, request: StartCheckRequest) -> Result<StartOperationResponse, Error> {
        let operation_id = self.decide_and_commit(|view| {
            let check_operation = VolumeOperation {
                timeout_ns: request.timeout_ns,
                due_ns: self.env.clock.now_ns(),
                ..repository_operation(OperationPurpose::Check, &find_target(view, &request.target)?.name, "")
            };
            let details = OperationDetails { reads_data: request.reads_data, ..OperationDetails::default() };
            Ok(self.create_operation(view, check_operation, details))
        });
        Ok(StartOperationResponse { ids: vec![operation_id.await?] })
    }

    async fn start_verification(&self, request: StartVerificationRequest) -> Result<StartOperationResponse, Error> {
        check_encoded_size("a verification", &request)?;
        let snapshot_listing = self.list_snapshots(&request.target).await?;
        let operation_id = self.decide_and_commit(|view| {
            let view = with_current_copies(view);
            let replica = find_replica(&view, &request.volume, &request.from, &request.node)?;
            let (operation, details) =
                plan_verification(&replica, &request, &snapshot_listing, self.env.clock.now_ns())?;
            Ok(self.create_operation(&view, operation, details))
        });
        Ok(StartOperationResponse { ids: vec![operation_id.await?] })
    }

    async fn describe_operation(&self, request: OperationRequest) -> Result<DescribeOperationResponse, Error> {
        let view = self.read_linearizable_view().await?;
        let operation = resolve_operation(&view, &request.r#ref)?;
        Ok(DescribeOperationResponse {
            details: view.record(&operation.id).cloned(),
            operation: Some(operation.clone()),
        })
    }

    async fn remove_snapshots(&self, request: RemoveSnapshotsRequest) -> Result<RemoveSnapshotsResponse, Error> {
        check_encoded_size("a removal", &request)?;
        let RemoveSnapshotsRequest { target, removal } = request;
        let view = self.read_linearizable_view().await?;
        let BackupRole { writer, is_undecided: false, .. } = backup_role(&view) else {
            return Err(Error::conflict(UNDECIDED));
        };
        let volume_step = VolumeStep { writer, removal, ..VolumeStep::default() };
        let removal_result =
            self.run_repository_step(find_target(&view, &target)?, VolumeAction::RemoveSnapshots, volume_step).await?;
        // Start a repository check, to update which backups count as good and which snapshots as damaged.
        self.start_check(StartCheckRequest { target, ..StartCheckRequest::default() }).await?;
        Ok(RemoveSnapshotsResponse { removed: removal_result.entries })
    }

    async fn resume_backups(&self, request: ResumeBackupsRequest) -> Result<BackupRole, Error> {
        let new_writer_id = self.env.random.id();
        self.decide_and_commit(|view| {
            let services = match request.is_drill {
                true => request
                    .services
                    .iter()
                    .map(|name| Ok(resolve_service(view, name)?.id.clone()))
                    .collect::<Result<_, Error>>()?,
                false => BTreeSet::from_iter(view.services().keys().cloned()),
            };
            let role = resume_writes(view, request.is_drill, new_writer_id.clone())?;
            Ok((services.iter().filter_map(|id| view.end_inertia(id)).chain(role).collect(), ()))
        })
        .await?;
        Ok(backup_role(&*self.read_linearizable_view().await?))
    }

    async fn accept_loss(&self, request: AcceptLossRequest) -> Result<AcceptLossResponse, Error> {
        self.commit_and_respond(|view| loss::accept(view, &request)).await
    }

    /// Returns the store actions that create a volume operation, and the operation's ID.
    fn create_operation(
        &self,
        view: &View,
        operation: VolumeOperation,
        details: OperationDetails,
    ) -> (Vec<StoreAction>, String) {
        let operation_id = self.env.random.id();
        let create_action = create(VolumeOperation { id: operation_id.clone(), ..operation });
        (store_details(view, &operation_id, details).into_iter().chain([create_action]).collect(), operation_id)
    }

    /// Like `decide_and_commit`, for a response that is a protobuf message.
    async fn commit_and_respond<T: Message + Default>(
        &self,
        mut build_actions: impl FnMut(&View) -> Result<(Vec<StoreAction>, T), Error> + Send,
    ) -> Result<T, Error> {
        let encoded_response = self
            .decide_and_commit(|view| {
                build_actions(view).map(|(actions, response)| (actions, response.encode_to_vec()))
            })
            .await?;
        T::decode(encoded_response.as_slice())
            .map_err(|error| Error::new(ErrorKind::Internal, format!("cannot decode the stored response: {error}")))
    }
}

fn find_replica<'a>(
    view: &'a View,
    volume_name: &'a str,
    source_host: &'a str,
    destination_node: &str,
) -> Result<Replica<'a>, Error> {
    // If `source_host` matches no current node, use it as a plain hostname. The host that made the backup may have left the swarm.
    let host = resolve_current_node(view, source_host).unwrap_or_default().map_or(source_host, Node::hostname);
    Replica::find(view, volume_name, host, resolve_current_node(view, destination_node)?)
}

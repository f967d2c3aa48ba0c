//! The `VolumeControl` service: lists volumes, and starts and cancels operations on them.

pub(crate) mod backup_operations;
pub(crate) mod backups;

use itertools::Itertools;
use skep_cluster_api::volume_control_server::VolumeControl;
use skep_cluster_api::{
    AcceptLossRequest, AcceptLossResponse, AssignVolumesRequest, AssignVolumesResponse, BackupTargetRequest,
    BackupTargetResponse, CancelOperationResponse, CheckVolumesRequest, CheckVolumesResponse, ListVolumesRequest,
    ListVolumesResponse, OperationRequest, PutBackupTargetRequest, StartOperationRequest, StartOperationResponse,
    VolumeCopy, VolumeOperation, VolumeOperationKind, VolumeStatus, VolumeUser,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Node, NodeState, Service, ServiceSpec, is_directory};
use skep_cluster_store::{View, create, update};
use tonic::{Request, Response, Status};

use crate::control::{ControlService, delegate_unary, refs};
use crate::scheduler::preview;
use crate::volumes::inventory::{Admission, Inventory, directories_of, prune_protection};
use crate::volumes::requests::{find_missing_directory, plan_operations};
use crate::volumes::role::backup_role;
use crate::volumes::{backup_health, existing, with_current_copies};

delegate_unary! {
    VolumeControl:
    list_volumes(ListVolumesRequest) -> ListVolumesResponse;
    start_operation(StartOperationRequest) -> StartOperationResponse;
    get_operation(OperationRequest) -> VolumeOperation;
    cancel_operation(OperationRequest) -> CancelOperationResponse;
    put_backup_target(PutBackupTargetRequest) -> BackupTargetResponse;
    remove_backup_target(BackupTargetRequest) -> BackupTargetResponse;
    check_volumes(CheckVolumesRequest) -> CheckVolumesResponse;
    assign_volumes(AssignVolumesRequest) -> AssignVolumesResponse;
    use_existing(AcceptLossRequest) -> AcceptLossResponse;
}

impl ControlService {
    async fn refresh_inventory(&self, specs: &[ServiceSpec]) -> Result<Inventory, Error> {
        let directories =
            specs.iter().flat_map(|spec| directories_of(&Service { spec: spec.clone(), ..Service::default() }));
        let refresh = self.inventory.refresh(self.store.as_ref(), directories.collect());
        let inventory = self.stop.run_until_cancelled(refresh).await;
        inventory.ok_or_else(|| Status::unavailable("the leader has changed: try again").into())
    }

    /// The inventory for judging these specs. The nodes are asked again only if a spec has new mounts or more replicas on them.
    pub(crate) async fn inventory_for(&self, specs: &[ServiceSpec]) -> Result<Inventory, Error> {
        let view = self.store.view();
        let needs_reports = |spec: &ServiceSpec| match view.existing_service(&spec.annotations.name) {
            Some(old) if old.spec.task.container.mounts != spec.task.container.mounts => old.has_volumes(),
            Some(old) if old.most_replicas() > 1 || old.spec.mode == spec.mode => false,
            _ => spec.task.data_mounts().next().is_some(),
        };
        match specs.iter().any(needs_reports) {
            true => self.refresh_inventory(specs).await,
            false => Ok(self.inventory.get()),
        }
    }

    /// Refuses a new or changed service that would endanger data.
    pub(crate) fn check_data_rules(&self, view: &View, inventory: &Inventory, service: &Service) -> Result<(), Error> {
        let has_mounts = |it: &Service| !it.spec.task.container.mounts.is_empty();
        if !has_mounts(service) && !view.services().get(&service.id).is_some_and(|it| has_mounts(it)) {
            return Ok(());
        }
        let (mut changed, now_ns) = (view.clone(), self.env.clock.now_ns());
        let write = if view.services().contains_key(&service.id) { update } else { create };
        changed.apply_speculatively(&[write(service.clone())], now_ns);
        Admission::new([view, &changed], inventory, None, now_ns)
            .refusal(&service.id)
            .map_or(Ok(()), |it| Err(Error::conflict(it)))
    }

    async fn check_volumes(&self, request: CheckVolumesRequest) -> Result<CheckVolumesResponse, Error> {
        let view = self.read_linearizable_view().await?;
        let mut services = request.services.iter().filter_map(|reference| refs::resolve_service(&view, reference).ok());
        if request.specs.is_empty() && !services.any(|service| service.has_volumes()) {
            return Ok(CheckVolumesResponse::default());
        }
        let specs = Vec::from_iter(request.specs.iter().cloned().map(ServiceSpec::from));
        let (inventory, now_ns) = (self.refresh_inventory(&specs).await?, self.env.clock.now_ns());
        let view = self.store.view();
        let warnings = self.env.run_blocking(move || preview(&with_current_copies(&view), &inventory, request, now_ns));
        Ok(CheckVolumesResponse { warnings: warnings.await.map_err(|_| Status::internal("cannot check the volumes"))? })
    }

    async fn assign_volumes(&self, request: AssignVolumesRequest) -> Result<AssignVolumesResponse, Error> {
        let assigned = self.decide_and_commit(|view| {
            let nodes =
                request.nodes.iter().map(|name| resolve_current_node(view, name)).collect::<Result<Vec<_>, _>>()?;
            Ok((existing::assign(view, &request.service, &request.volumes, &nodes), ()))
        });
        assigned.await.map(|()| AssignVolumesResponse {})
    }

    async fn use_existing(&self, request: AcceptLossRequest) -> Result<AcceptLossResponse, Error> {
        let inventory = self.refresh_inventory(&[]).await?;
        let notes = self.decide_and_commit(|view| {
            existing::choose(view, &inventory, &request.volume, resolve_current_node(view, &request.from)?)
        });
        Ok(AcceptLossResponse { notes: notes.await? })
    }

    async fn list_volumes(&self, _: ListVolumesRequest) -> Result<ListVolumesResponse, Error> {
        let view = with_current_copies(&*self.read_linearizable_view().await?);
        Ok(ListVolumesResponse {
            volumes: view.volume_copies().values().map(|copy| volume_status(&view, copy)).collect(),
            operations: view.operations().cloned().collect(),
            targets: view.backup_targets().to_vec(),
            health: backup_health(&view, self.env.clock.now_ns()),
            role: Some(backup_role(&view)),
        })
    }

    async fn start_operation(&self, request: StartOperationRequest) -> Result<StartOperationResponse, Error> {
        crate::control::spec::check_encoded_size("a volume operation", &request)?;
        if VolumeOperationKind::try_from(request.kind).is_err() {
            return Err(Error::not_supported("the leader does not know this volume operation: upgrade it"));
        }
        // The IDs of directories sort first.
        let has_directories = self.store.view().volume_copies().keys().next().is_some_and(|id| is_directory(id));
        let inventory = match request.kind() == VolumeOperationKind::Move && has_directories {
            true => self.refresh_inventory(&[]).await?,
            false => Inventory::default(),
        };
        let ids = self.decide_and_commit(|view| {
            let view = &with_current_copies(view);
            let nodes = (resolve_current_node(view, &request.from)?, resolve_current_node(view, &request.to)?);
            let planned_operations = plan_operations(view, &request, nodes, self.env.clock.now_ns())?;
            let obstacle = planned_operations
                .iter()
                .find_map(|it| find_missing_directory(view, &inventory, &it.volumes, &it.source, &it.destination));
            obstacle.map_or(Ok(()), |reason| Err(Error::conflict(reason)))?;
            let assign_id = |operation| {
                let operation_id = self.env.random.id();
                (create(VolumeOperation { id: operation_id.clone(), ..operation }), operation_id)
            };
            Ok(planned_operations.into_iter().map(assign_id).unzip())
        });
        Ok(StartOperationResponse { ids: ids.await? })
    }

    async fn get_operation(&self, request: OperationRequest) -> Result<VolumeOperation, Error> {
        let view = self.read_linearizable_view().await?;
        resolve_operation(&view, &request.r#ref).inspect(|operation| self.followers.record_poll(operation)).cloned()
    }

    async fn cancel_operation(&self, request: OperationRequest) -> Result<CancelOperationResponse, Error> {
        let operation_id = self.decide_and_commit(|view| {
            let operation = resolve_operation(view, &request.r#ref)?;
            let rejection_reason = match () {
                () if operation.has_ended() => "it has ended",
                () if operation.is_installing_restore() => {
                    "it is already replacing the volume; if its node is lost, run `skep node rm`"
                }
                () if operation.is_recurring()
                    && !operation.is_running()
                    && !operation.is_backup()
                    && operation.volumes.is_empty() =>
                {
                    "it has not started, and runs daily for as long as its target exists"
                }
                () if operation.is_recurring() && !operation.is_running() => {
                    "it has not started; remove its schedule instead"
                }
                () => {
                    return Ok((
                        vec![update(VolumeOperation { is_cancelled: true, ..operation.clone() })],
                        operation.id.clone(),
                    ));
                }
            };
            Err(Error::conflict(format!(
                "cannot cancel the {} {}: {rejection_reason}",
                operation.kind_name(),
                operation.id
            )))
        });
        Ok(CancelOperationResponse { id: operation_id.await? })
    }
}

/// Resolves a node reference; `None` if it is empty. A host that has rejoined the swarm has two nodes with its name, and this returns the
/// new one.
pub(super) fn resolve_current_node<'a>(view: &'a View, reference: &str) -> Result<Option<&'a Node>, Error> {
    if reference.is_empty() {
        return Ok(None);
    }
    let node = refs::resolve_node(view, reference).or_else(|error| {
        let ready_nodes =
            view.nodes().values().filter(|node| node.hostname() == reference && node.status.state == NodeState::Ready);
        ready_nodes.exactly_one().cloned().map_err(|_| error)
    })?;
    Ok(view.node(&node.id))
}

fn volume_status(view: &View, copy: &VolumeCopy) -> VolumeStatus {
    let users = view.recorded_users(copy).into_iter().map(|(service, slot)| VolumeUser {
        service: service.name().to_owned(),
        slot,
        has_affinity: service.data_sources(slot, view.node(&copy.node_id)).iter().any(|it| it.name == copy.name),
    });
    VolumeStatus {
        users: users.collect(),
        copy: Some(copy.clone()),
        data_id: view.data_identity(copy).map(|data| data.id.clone()).unwrap_or_default(),
        kept_for: prune_protection(view, copy).unwrap_or_default(),
        problem: view.data_problem(copy).unwrap_or_default(),
    }
}

/// Finds an operation by ID, by the name of a volume that it is working on, or by a prefix of its ID.
pub(super) fn resolve_operation<'a>(view: &'a View, reference: &str) -> Result<&'a VolumeOperation, Error> {
    if let Some(operation) = view.volume_operations().get(reference) {
        return Ok(operation);
    }
    let is_active = |it: &&VolumeOperation| it.is_running() || !it.has_ended() && !it.is_recurring();
    let mut candidates =
        view.operations().filter(is_active).filter(|it| it.volumes.iter().any(|name| name == reference)).collect_vec();
    if candidates.is_empty() && !reference.is_empty() && view.copies_of_volume(reference).next().is_none() {
        candidates.extend(view.operations().filter(|operation| operation.id.starts_with(reference)));
    }
    match candidates[..] {
        [operation] => Ok(operation),
        [] => Err(Error::not_found(format!("no operation in progress matches {reference}: see `skep volume ps`"))),
        _ => Err(Error::bad_argument(format!("several operations match {reference}: use an ID from `skep volume ps`"))),
    }
}

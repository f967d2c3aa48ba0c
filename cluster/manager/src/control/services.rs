//! Control API for services and their tasks.

use std::collections::BTreeSet;
use std::mem::discriminant;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use skep_cluster_api::{
    self as api, CreateServiceRequest, CreateServiceResponse, GetServiceRequest, GetServiceResponse, GetTaskRequest,
    GetTaskResponse, KeptPort, ListServicesRequest, ListServicesResponse, ListTasksRequest, ListTasksResponse,
    RebalanceServiceRequest, RebalanceServiceResponse, RemoveServiceRequest, RemoveServiceResponse, ServiceCounts,
    ServiceLogsRequest, ServiceLogsResponse, UpdateServiceRequest, UpdateServiceResponse,
};
use skep_cluster_model::calendar::timetable::Timetable;
use skep_cluster_model::error::Error;
use skep_cluster_model::{
    LogOptions, Mode, Overlap, Phase, PortProtocol, RESTART_DELAY_MAX_DEFAULT_NS, Rebalance, RoutePort, Schedule,
    Service, ServiceSpec, Task, chunking,
};
use skep_cluster_store::runs::list_job_runs;
use skep_cluster_store::{View, create, update};
use skep_common::ErrorKind;
use tonic::Request;

use super::group_commit::WriteScope;
use super::updates::{abort_update, promote_canary, roll_back_code, rollback_error, with_new_spec};
use super::{ControlService, Stream, logins, out_of_sequence_error, refs, spec};
use crate::allocator::{self, AddressCache};
use crate::logs::{LogOutput, LogTarget};
use crate::routes::protection::Cause;

impl ControlService {
    pub(crate) async fn create_service(
        &self,
        request: Request<CreateServiceRequest>,
    ) -> Result<CreateServiceResponse, Error> {
        let requested_spec = request.into_inner().spec.ok_or_else(|| Error::bad_argument("no specification given"))?;
        let requested_spec = spec::parse_service_spec(requested_spec)?;
        self.wait_for_free_ports(&requested_spec.endpoint.ports, None).await;
        let inventory = self.inventory_for(std::slice::from_ref(&requested_spec)).await?;
        let service_id = self.env.random.id();
        let editor = self.with_cause(Cause::Edit);
        let pending_commit = editor.commit_with_warnings(WriteScope::Allocation, |view| {
            let mut new_spec = requested_spec.clone();
            let now_ns = self.env.clock.now_ns();
            let registry_login = logins::store_credentials(view, &mut new_spec, || self.env.random.id(), now_ns)?;
            let service = self.new_service(view, &service_id, new_spec, &BTreeSet::new())?;
            self.check_breaks_no_route(view, &service)?;
            self.check_data_rules(view, &inventory, &service)?;
            Ok((registry_login.into_iter().chain([create(service)]).collect(), service_id.clone()))
        });
        // Use the service ID that the commit returns, not the one generated above. If the request is a retry, the first attempt already
        // created the service under another ID.
        let (service_id, warnings) = pending_commit.await?;
        Ok(CreateServiceResponse { service: self.stored_service(&service_id), warnings })
    }

    pub(super) async fn list_services(
        &self,
        request: Request<ListServicesRequest>,
    ) -> Result<ListServicesResponse, Error> {
        let (view, stack) = (self.read_linearizable_view().await?, request.into_inner().stack);
        let is_selected = |it: &Service| {
            stack.is_empty()
                || it.spec.annotations.labels.get(skep_cluster_store::releases::STACK_LABEL) == Some(&stack)
        };
        let services: Vec<_> = view.services().values().filter(|it| !it.pending_delete && is_selected(it)).collect();
        Ok(ListServicesResponse {
            counts: services.iter().map(|service| count_service_tasks(&view, service)).collect(),
            services: services.into_iter().map(|service| without_credentials(service).into()).collect(),
        })
    }

    pub(super) async fn get_service(&self, request: Request<GetServiceRequest>) -> Result<GetServiceResponse, Error> {
        let view = self.read_linearizable_view().await?;
        let service = refs::resolve_service(&view, &request.into_inner().r#ref)?;
        Ok(GetServiceResponse {
            runs: list_job_runs(&view, &service),
            kept_ports: blocked_ingress_ports(&view, &service).collect(),
            service: Some(Service::clone(&service).into()),
        })
    }

    pub(crate) async fn update_service(
        &self,
        request: Request<UpdateServiceRequest>,
    ) -> Result<UpdateServiceResponse, Error> {
        let request = request.into_inner();
        let new_spec = request.spec.clone().ok_or_else(|| Error::bad_argument("no specification given"));
        let new_spec = new_spec.and_then(spec::parse_service_spec);
        let stored_service = refs::resolve_service(&self.store.view(), &request.r#ref);
        let cause = match &stored_service {
            _ if !request.rollback && !request.abort => Cause::Edit,
            Ok(service) if service.phase() != Phase::Idle && !service.has_rollback_status() => Cause::Undo,
            _ => Cause::SideEffect,
        };
        let is_new_spec = !(request.promote || request.abort || request.rollback);
        let previous_spec = stored_service.iter().filter(|_| request.rollback).flat_map(|it| it.previous_spec.clone());
        let inventory = self
            .inventory_for(&Vec::from_iter(new_spec.iter().filter(|_| is_new_spec).cloned().chain(previous_spec)))
            .await?;
        if let (Ok(new_spec), Ok(stored_service)) = (&new_spec, stored_service) {
            self.wait_for_free_ports(&new_spec.endpoint.ports, Some(&stored_service.id)).await;
        }
        let (service_id, warnings) = self
            .with_cause(cause)
            .commit_with_warnings(WriteScope::Allocation, |view| {
                let stored_service = refs::resolve_service(view, &request.r#ref)?;
                check_spec_is_current(&stored_service, request.version)?;
                let now_ns = self.env.clock.now_ns();
                let mut registry_login = None;
                let updated_service = if request.promote {
                    promote_canary(&stored_service)?
                } else if request.abort {
                    abort_update(view, &stored_service, now_ns)?
                } else if request.rollback {
                    roll_back_code(view, &stored_service, now_ns)?
                } else {
                    let mut new_spec = new_spec.clone()?;
                    registry_login = logins::store_credentials(view, &mut new_spec, || self.env.random.id(), now_ns)?;
                    let updated_service = apply_spec_update(view, &stored_service, new_spec, now_ns)?;
                    Service { autoscale: updated_service.autoscale.filter(|_| !request.scales), ..updated_service }
                };
                let updated_service =
                    self.finish_update(view, &stored_service, updated_service, &request, &BTreeSet::new())?;
                self.check_breaks_no_route(view, &updated_service).map_err(|error| {
                    if request.abort || request.rollback { rollback_error(&stored_service, &error) } else { error }
                })?;
                // An unfinished update can always be undone.
                if cause != Cause::Undo {
                    self.check_data_rules(view, &inventory, &updated_service)?;
                }
                let rollback_record = view.record_job_rollback(&updated_service).filter(|_| request.rollback);
                let service_id = updated_service.id.clone();
                let login_removals: Vec<_> = logins::remove_unused_credentials(view, Some(&updated_service)).collect();
                Ok((
                    registry_login
                        .into_iter()
                        .chain(login_removals)
                        .chain(rollback_record)
                        .chain([update(updated_service)])
                        .collect(),
                    service_id,
                ))
            })
            .await?;
        Ok(UpdateServiceResponse { service: self.stored_service(&service_id), warnings })
    }

    pub(crate) async fn remove_service(
        &self,
        request: Request<RemoveServiceRequest>,
    ) -> Result<RemoveServiceResponse, Error> {
        let request = request.into_inner();
        let (service_id, warnings) = self
            .commit_with_warnings(WriteScope::State, |view| {
                let mut service = Service::clone(&*refs::resolve_service(view, &request.r#ref)?);
                let service_id = service.id.clone();
                service.pending_delete = true;
                let mut actions: Vec<_> = logins::remove_unused_credentials(view, Some(&service)).collect();
                actions.extend(view.record_external_volumes(&service));
                actions.push(update(service));
                Ok((actions, service_id))
            })
            .await?;
        Ok(RemoveServiceResponse { id: service_id.into(), warnings })
    }

    pub(super) async fn rebalance_service(
        &self,
        request: Request<RebalanceServiceRequest>,
    ) -> Result<RebalanceServiceResponse, Error> {
        let request = request.into_inner();
        let service_id = self
            .decide_and_commit(|view| {
                let stored_service = refs::resolve_service(view, &request.r#ref)?;
                let mut service = Service::clone(&stored_service);
                if !matches!(service.spec.mode, Mode::Replicated(_)) {
                    return Err(Error::bad_argument(format!(
                        "service {}: only tasks of replicated services can be moved",
                        service.name()
                    )));
                }
                if service.spec.task.requires_stop_before_replacement() {
                    return Err(Error::not_supported(format!(
                        "service {}: its tasks are --single, or write to volumes or directories of their nodes, \
                         and stay there",
                        service.name()
                    )));
                }
                if service.phase() == Phase::Paused {
                    return Err(Error::conflict(format!(
                        "service {}: its update is paused: update it again or roll it back first",
                        service.name()
                    )));
                }
                service.rebalance = Some(Rebalance {
                    requested_at_ns: self.env.clock.now_ns(),
                    parallelism: request.parallelism.max(1),
                    ..Rebalance::default()
                });
                let service_id = service.id.clone();
                Ok((vec![update(service)], service_id))
            })
            .await?;
        Ok(RebalanceServiceResponse { id: service_id.into() })
    }

    pub(super) async fn list_tasks(&self, request: Request<ListTasksRequest>) -> Result<ListTasksResponse, Error> {
        let request = request.into_inner();
        let view = self.read_linearizable_view().await?;
        let (services, nodes) = (BTreeSet::from_iter(&request.service_ids), BTreeSet::from_iter(&request.node_ids));
        let matches_nodes = |task: &&Arc<Task>| nodes.is_empty() || nodes.iter().any(|id| task.node_id == id.as_str());
        let tasks: Vec<&Arc<Task>> = match (services.is_empty(), nodes.is_empty()) {
            (true, true) => view.tasks().values().collect(),
            (true, false) => nodes.iter().flat_map(|id| view.tasks_of_node(id)).collect(),
            (false, _) => services.iter().flat_map(|id| view.tasks_of_service(id)).filter(matches_nodes).collect(),
        };
        Ok(chunking::page_of_tasks(tasks.into_iter(), request.after_id()))
    }

    pub(super) async fn get_task(&self, request: Request<GetTaskRequest>) -> Result<GetTaskResponse, Error> {
        let view = self.read_linearizable_view().await?;
        let task = refs::resolve_task(&view, &request.into_inner().r#ref)?;
        Ok(GetTaskResponse { task: Some(Task::clone(&task).into()) })
    }

    pub(super) async fn service_logs(&self, request: ServiceLogsRequest) -> Result<Stream<ServiceLogsResponse>, Error> {
        let view = self.read_linearizable_view().await?;
        let options = LogOptions::from(&request);
        let last_timestamps = request.last_ns.into_iter().map(|(task, time)| (task.as_str().into(), time)).collect();
        let to_response = |output| match output {
            LogOutput::Lines(lines) => {
                let messages = lines.into_iter().map(Into::into).collect();
                ServiceLogsResponse { messages, ..ServiceLogsResponse::default() }
            }
            LogOutput::Notice(notice) => ServiceLogsResponse { notice, ..ServiceLogsResponse::default() },
        };
        let resolved_id = resolve_service_or_task(&view, &request.r#ref);
        let Some(search) = request.search else {
            return Ok(self.logs.service_logs(&resolved_id?, options, last_timestamps)?.map_ok(to_response).boxed());
        };
        let log_target = match (&search.stack, resolved_id) {
            (Some(stack), _) if stack.is_empty() => return Err(Error::bad_argument("the stack's name is empty")),
            (Some(stack), _) => LogTarget::Stack(stack.clone()),
            (None, Err(error)) if error.kind() == ErrorKind::NotFound => LogTarget::Removed(request.r#ref),
            (None, resolved_id) => LogTarget::Id(resolved_id?),
        };
        let first_response =
            futures::stream::iter([Ok(ServiceLogsResponse { searches: true, ..ServiceLogsResponse::default() })]);
        Ok(first_response
            .chain(self.logs.search_logs(log_target, options, last_timestamps, search).map_ok(to_response))
            .boxed())
    }

    /// Validates a service that is to be created, and allocates its endpoint. Its routes may conflict with `release_services`, the services
    /// of the same stack release; see [`Self::check_routes`].
    pub(crate) fn new_service(
        &self,
        view: &View,
        service_id: &str,
        mut spec: ServiceSpec,
        release_services: &BTreeSet<String>,
    ) -> Result<Service, Error> {
        spec::check_service(view, &mut spec, None)?;
        check_name_unused(view, &spec)?;
        let now_ns = self.env.clock.now_ns();
        // The default maximum restart delay is stored explicitly, because a stored service without one does not back off.
        let restart_policy = spec.task.restart.get_or_insert_default();
        restart_policy.delay_max_ns.get_or_insert(RESTART_DELAY_MAX_DEFAULT_NS);
        let mut service = Service {
            id: service_id.into(),
            spec,
            spec_version: view.version() + 1,
            no_default_volume_affinity: view.has_no_default_volume_affinity(),
            ..Service::default()
        };
        start_or_schedule_job(&mut service, None, false, now_ns);
        crate::routes::calls::proxy_options::check_task_secrets(view, &service.spec)?;
        let route_ports = self.check_routes(view, &service, release_services)?;

        with_allocated_endpoint(view, service, route_ports)
    }

    /// Checks the routes of an updated service, allocates its endpoint, and starts it if it is a job.
    pub(crate) fn finish_update(
        &self,
        view: &View,
        stored_service: &Service,
        updated_service: Service,
        request: &UpdateServiceRequest,
        release_services: &BTreeSet<String>,
    ) -> Result<Service, Error> {
        let now_ns = self.env.clock.now_ns();
        let is_endpoint_unchanged = stored_service.endpoint.is_some()
            && stored_service.spec.endpoint == updated_service.spec.endpoint
            && stored_service.spec.task.networks == updated_service.spec.task.networks;
        let wrap_error = |error: Error| {
            if request.abort || request.rollback { rollback_error(stored_service, &error) } else { error }
        };
        crate::routes::calls::proxy_options::check_task_secrets(view, &updated_service.spec).map_err(wrap_error)?;
        let route_ports = self.check_routes(view, &updated_service, release_services).map_err(wrap_error)?;
        let mut updated_service = if is_endpoint_unchanged && route_ports == stored_service.route_ports() {
            updated_service
        } else {
            with_allocated_endpoint(view, updated_service, route_ports).map_err(wrap_error)?
        };
        // A rollback to a spec that was forced earlier does not count as a forced update.
        let is_force_update =
            !request.rollback && stored_service.spec.task.force_update < updated_service.spec.task.force_update;
        if is_force_update {
            check_job_overlap_policy(view, &updated_service)?;
        }
        if !request.is_login_only || updated_service.spec != stored_service.spec {
            start_or_schedule_job(&mut updated_service, Some(stored_service), is_force_update, now_ns);
        }
        Ok(updated_service)
    }

    fn stored_service(&self, id: &str) -> Option<api::Service> {
        self.store.view().services().get(id).map(|service| Service::clone(service).into())
    }
}

/// Allocates the service's addresses and ports in the same change that requests them; fails if that is impossible.
fn with_allocated_endpoint(view: &View, service: Service, route_ports: Vec<RoutePort>) -> Result<Service, Error> {
    let endpoint =
        allocator::endpoint(view, &service, route_ports, &mut AddressCache::default()).map_err(Error::conflict)?;
    // A network that is being created has no addresses yet. The allocator fills in the endpoint later.
    Ok(Service { endpoint: endpoint.or(service.endpoint), allocation_error: String::new(), ..service })
}

/// Refuses a change that was planned against an earlier spec.
pub(crate) fn check_spec_is_current(stored_service: &Service, version: u64) -> Result<(), Error> {
    // Accept any service version since the spec last changed: later writes by the swarm's reconcilers leave the spec as the client read it.
    // The `min` handles a service that an older skep version copied into a new Raft log. Its `spec_version` comes from the old log and
    // exceeds all current versions.
    let accepted_versions = stored_service.spec_version.min(stored_service.meta.version)..=stored_service.meta.version;
    if !accepted_versions.contains(&version) {
        return Err(out_of_sequence_error(&format!("service {}", stored_service.name())));
    }
    Ok(())
}

fn check_name_unused(view: &View, new_spec: &ServiceSpec) -> Result<(), Error> {
    let name = &new_spec.annotations.name;
    if view.services_named(name).any(|service| !service.pending_delete) {
        return Err(Error::conflict(format!(
            "name conflicts with an existing object: service {name} already exists: choose another name, or update \
             that one"
        )));
    }
    Ok(())
}

/// Enforces `--overlap forbid` by refusing a forced job run that would end the run in progress.
fn check_job_overlap_policy(view: &View, service: &Service) -> Result<(), Error> {
    let forbids_overlap = service.spec.schedule.as_ref().is_some_and(|schedule| schedule.overlap == Overlap::Forbid);
    if forbids_overlap && view.has_job_run_in_progress(service) {
        return Err(Error::conflict(format!(
            "service {}: its last run is not over, and it has --overlap forbid: wait for it, or add --overlap replace",
            service.name()
        )));
    }
    Ok(())
}

/// A job starts on creation and on every change; a scheduled job starts when it is due or forced.
fn start_or_schedule_job(service: &mut Service, previous_service: Option<&Service>, is_forced: bool, now_ns: i64) {
    if !service.spec.mode.is_job() {
        return;
    }
    // Jobs have neither rolling updates nor rolling rollbacks.
    service.update_status = None;
    let Some(schedule) = service.spec.schedule.clone() else { return service.start_job(now_ns) };
    let cron_and_zone = |schedule: &Schedule| (schedule.cron.clone(), schedule.time_zone.clone());
    let previous_schedule = previous_service.and_then(|previous_service| previous_service.spec.schedule.as_ref());
    if previous_schedule.map(cron_and_zone) != Some(cron_and_zone(&schedule)) {
        let next_run = Timetable::from_schedule(&schedule).map(|timetable| timetable.next_run_after(now_ns));
        service.job_status.get_or_insert_default().next_execution_ns = next_run.unwrap_or(i64::MAX);
    }
    if is_forced {
        service.start_job(now_ns);
    }
}

/// The ID of the task that `SERVICE.SLOT` or `SERVICE.NODE` means for logs: the newest one that has been started.
fn latest_task_in_slot(view: &View, reference: &str) -> Option<String> {
    let (name, slot) = reference.rsplit_once('.')?;
    let service = refs::resolve_service(view, name).ok()?;
    let tasks = view.tasks_of_service(&service.id).filter(|task| super::tunnels::is_in_slot_or_node(view, task, slot));
    let latest_task =
        tasks.max_by_key(|task| (task.state() >= skep_cluster_api::TaskState::Running, task.meta.created_at_ns))?;
    Some(latest_task.id.to_string())
}

/// The ID of the service or task whose logs `reference` names.
fn resolve_service_or_task(view: &View, reference: &str) -> Result<String, Error> {
    let resolve_slot = || {
        latest_task_in_slot(view, reference)
            .ok_or_else(|| Error::not_found(format!("no such task or service: {reference}")))
    };
    match refs::resolve_service(view, reference) {
        Ok(service) => Ok(service.id.to_string()),
        // In SERVICE.SLOT, the number is not the prefix of a task ID.
        Err(_) if reference.split_once('.').is_some_and(|(_, slot)| slot.parse::<u64>().is_ok()) => resolve_slot(),
        Err(service_error) => match refs::resolve_task(view, reference) {
            Ok(task) => Ok(task.id.to_string()),
            Err(_) if service_error.kind() != ErrorKind::NotFound => Err(service_error),
            Err(_) => resolve_slot(),
        },
    }
}

pub(crate) fn apply_spec_update(
    view: &View,
    stored_service: &Service,
    mut new_spec: ServiceSpec,
    now_ns: i64,
) -> Result<Service, Error> {
    spec::check_service(view, &mut new_spec, Some(&stored_service.id))?;
    let previous_spec = &stored_service.spec;
    let mode_kind = |spec: &ServiceSpec| (discriminant(&spec.mode), spec.schedule.is_some());
    if mode_kind(previous_spec) != mode_kind(&new_spec) {
        return Err(Error::not_supported(format!(
            "service mode change is not allowed: remove service {} and create it again",
            stored_service.name()
        )));
    }
    if previous_spec.annotations.name != new_spec.annotations.name {
        return Err(Error::not_supported(format!(
            "renaming services is not supported: create service {}, and remove {}",
            new_spec.annotations.name,
            stored_service.name()
        )));
    }
    view.force_update_to_change_egress(previous_spec, &mut new_spec);
    Ok(with_new_spec(view, stored_service, new_spec, now_ns))
}

/// Counts a service's running and desired tasks.
pub fn count_service_tasks(view: &View, service: &Service) -> ServiceCounts {
    let current_tasks =
        || view.tasks_of_service(&service.id).filter(|task| task.job_iteration == service.job_iteration());
    let completed_slots =
        current_tasks().filter(|task| task.has_completed()).map(|task| task.task_slot()).collect::<BTreeSet<_>>();
    let running_count = current_tasks().filter(|task| task.is_running_as_desired()).count() as u64;
    let desired_task_count = match service.spec.mode {
        Mode::Replicated(replicas) => service.effective_replicas(replicas),
        Mode::ReplicatedJob(job) => job.max_concurrent,
        // Count nodes, so that a task and its pending replacement on the same node count once.
        Mode::Global | Mode::GlobalJob => {
            let active_tasks = current_tasks().filter(|task| task.is_desired_to_run() && !task.has_completed());
            active_tasks.map(|task| &task.node_id).collect::<BTreeSet<_>>().len() as u64
        }
    };
    ServiceCounts { running: running_count, desired: desired_task_count, completed: completed_slots.len() as u64 }
}

/// The service's routing mesh ports that a node does not forward because a local process listens on them.
fn blocked_ingress_ports(view: &View, service: &Service) -> impl Iterator<Item = KeptPort> {
    let ingress_ports = service.allocated_ports().iter().filter(|port| port.is_ingress());
    let ingress_ports: BTreeSet<(PortProtocol, u32)> =
        ingress_ports.map(|port| (port.protocol, port.published_port)).collect();
    view.nodes().values().flat_map(move |node| {
        let listening_ports = node.network_report.iter().flat_map(|report| &report.listened);
        let blocked_ports: Vec<_> =
            listening_ports.filter(|port| ingress_ports.contains(&(port.protocol(), port.port))).collect();
        blocked_ports.into_iter().map(move |port| KeptPort {
            node_id: node.id.to_string(),
            hostname: node.hostname().to_owned(),
            port: Some(*port),
        })
    })
}

/// The service without its registry credentials, for lists. Only a client that updates the service needs them.
fn without_credentials(service: &Service) -> Service {
    let mut service = service.clone();
    for spec in std::iter::once(&mut service.spec).chain(&mut service.previous_spec) {
        spec.task.container.registry_auth.clear();
    }
    service
}

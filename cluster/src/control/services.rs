//! Services and their tasks.

use std::collections::BTreeSet;
use std::mem::discriminant;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use skep_common::ErrorKind;
use tonic::Request;

use super::runs::runs;
use super::{ControlService, Stream, logins, out_of_sequence, refs, spec};
use crate::allocator;
use crate::api::{
    self, CreateServiceRequest, CreateServiceResponse, GetServiceRequest, GetServiceResponse, GetTaskRequest,
    GetTaskResponse, KeptPort, ListServicesRequest, ListServicesResponse, ListTasksRequest, ListTasksResponse,
    RebalanceServiceRequest, RebalanceServiceResponse, RemoveServiceRequest, RemoveServiceResponse, ServiceCounts,
    ServiceLogsRequest, ServiceLogsResponse, UpdateServiceRequest, UpdateServiceResponse,
};
use crate::error::Error;
use crate::logs::Said;
use crate::model::calendar::Calendar;
use crate::model::{
    AutoscaleStatus, LogOptions, Mode, Phase, PortConfig, PortProtocol, RESTART_DELAY_MAX_DEFAULT_NS, Rebalance,
    Schedule, Service, ServiceSpec, Task, UpdateState, UpdateStatus, replaces,
};
use crate::parts;
use crate::store::{LEVEL, View, create, update};

impl ControlService {
    pub(super) async fn create_service(
        &self,
        request: Request<CreateServiceRequest>,
    ) -> Result<CreateServiceResponse, Error> {
        let asked = request.into_inner().spec.ok_or_else(|| Error::bad_argument("no specification given"))?;
        let asked = spec::read_service(asked)?;
        self.outwait_listeners(&asked.endpoint.ports, None).await;
        let id = self.surroundings.chance.id();
        let made = self.write_endpoint(|view| {
            let mut wanted = asked.clone();
            spec::check_service(view, &mut wanted, None)?;
            check_free(view, &wanted)?;
            let now_ns = self.surroundings.clock.now_ns();
            let login = logins::settle(view, &mut wanted, || self.surroundings.chance.id(), now_ns)?;
            // Written down, so that it stays what it is for services that an older release made.
            if self.store.level() == LEVEL {
                let restart = wanted.task.restart.get_or_insert_default();
                restart.delay_max_ns.get_or_insert(RESTART_DELAY_MAX_DEFAULT_NS);
            }
            let mut service = Service {
                id: id.as_str().into(),
                spec: wanted,
                spec_version: view.version() + 1,
                ..Service::default()
            };
            begin_job(&mut service, None, false, now_ns);
            let made = create(reachable(view, service)?);
            Ok((login.into_iter().chain([made]).collect(), id.clone()))
        });
        // Another one than `id` where the request came again.
        let id = made.await?;
        Ok(CreateServiceResponse { service: self.stored(&id) })
    }

    pub(super) async fn list_services(&self, _: Request<ListServicesRequest>) -> Result<ListServicesResponse, Error> {
        let view = self.read().await?;
        let services: Vec<_> = view.services().values().filter(|service| !service.pending_delete).collect();
        Ok(ListServicesResponse {
            counts: services.iter().map(|service| counts(&view, service)).collect(),
            services: services.into_iter().map(|service| without_credentials(service).into()).collect(),
        })
    }

    pub(super) async fn get_service(&self, request: Request<GetServiceRequest>) -> Result<GetServiceResponse, Error> {
        let view = self.read().await?;
        let service = refs::service(&view, &request.into_inner().r#ref)?;
        Ok(GetServiceResponse {
            runs: runs(&view, &service),
            kept_ports: kept_ports(&view, &service).collect(),
            service: Some(Service::clone(&service).into()),
        })
    }

    pub(super) async fn update_service(
        &self,
        request: Request<UpdateServiceRequest>,
    ) -> Result<UpdateServiceResponse, Error> {
        let request = request.into_inner();
        let wanted = request.spec.clone().ok_or_else(|| Error::bad_argument("no specification given"));
        let wanted = wanted.and_then(spec::read_service);
        let stored = refs::service(&self.store.view(), &request.r#ref);
        if let (Ok(wanted), Ok(stored)) = (&wanted, stored) {
            self.outwait_listeners(&wanted.endpoint.ports, Some(&stored.id)).await;
        }
        let id = self
            .write_endpoint(|view| {
                let stored = refs::service(view, &request.r#ref)?;
                // What the system wrote since is no reason to refuse: the specification is still the one that was read.
                // Services that an earlier release carried into a new log name versions of the older one's, greater than all.
                let read_since = stored.spec_version.min(stored.meta.version)..=stored.meta.version;
                if !read_since.contains(&request.version) {
                    return Err(out_of_sequence(&format!("service {}", stored.name())));
                }
                let now_ns = self.surroundings.clock.now_ns();
                let mut login = None;
                let updated = if request.promote {
                    promoted(&stored)?
                } else if request.abort {
                    aborted(view, &stored, now_ns)?
                } else if request.rollback {
                    rolled_back(view, &stored, now_ns, "manually requested rollback")?
                } else {
                    let mut wanted = wanted.clone()?;
                    login = logins::settle(view, &mut wanted, || self.surroundings.chance.id(), now_ns)?;
                    updated(view, &stored, wanted)?
                };
                let is_reached_as_before = stored.endpoint.is_some()
                    && stored.spec.endpoint == updated.spec.endpoint
                    && stored.spec.task.networks == updated.spec.task.networks;
                let mut updated = if is_reached_as_before { updated } else { reachable(view, updated)? };
                // What was forced once is not forced again by going back to it.
                let is_forced = !request.rollback && stored.spec.task.force_update < updated.spec.task.force_update;
                begin_job(&mut updated, Some(&stored), is_forced, now_ns);
                let id = updated.id.clone();
                let unused: Vec<_> = logins::unused(view, &updated).collect();
                Ok((login.into_iter().chain(unused).chain([update(updated)]).collect(), id))
            })
            .await?;
        Ok(UpdateServiceResponse { service: self.stored(&id) })
    }

    pub(super) async fn remove_service(
        &self,
        request: Request<RemoveServiceRequest>,
    ) -> Result<RemoveServiceResponse, Error> {
        let request = request.into_inner();
        let id = self
            .write(|view| {
                let mut service = Service::clone(&*refs::service(view, &request.r#ref)?);
                let id = service.id.clone();
                service.pending_delete = true;
                let mut actions: Vec<_> = logins::unused(view, &service).collect();
                actions.push(update(service));
                Ok((actions, id))
            })
            .await?;
        Ok(RemoveServiceResponse { id: id.into() })
    }

    pub(super) async fn rebalance_service(
        &self,
        request: Request<RebalanceServiceRequest>,
    ) -> Result<RebalanceServiceResponse, Error> {
        let request = request.into_inner();
        let id = self
            .write(|view| {
                let stored = refs::service(view, &request.r#ref)?;
                let mut service = Service::clone(&stored);
                if !matches!(service.spec.mode, Mode::Replicated(_)) {
                    return Err(Error::bad_argument(format!(
                        "service {}: only tasks of replicated services can be moved",
                        service.name()
                    )));
                }
                if service.spec.task.never_overlaps() {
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
                    requested_at_ns: self.surroundings.clock.now_ns(),
                    parallelism: request.parallelism.max(1),
                    ..Rebalance::default()
                });
                let id = service.id.clone();
                Ok((vec![update(service)], id))
            })
            .await?;
        Ok(RebalanceServiceResponse { id: id.into() })
    }

    pub(super) async fn list_tasks(&self, request: Request<ListTasksRequest>) -> Result<ListTasksResponse, Error> {
        let request = request.into_inner();
        let view = self.read().await?;
        let (services, nodes) = (BTreeSet::from_iter(&request.service_ids), BTreeSet::from_iter(&request.node_ids));
        let is_there = |task: &&Arc<Task>| nodes.is_empty() || nodes.iter().any(|id| task.node_id == id.as_str());
        let tasks: Vec<&Arc<Task>> = match (services.is_empty(), nodes.is_empty()) {
            (true, true) => view.tasks().values().collect(),
            (true, false) => nodes.iter().flat_map(|id| view.tasks_of_node(id)).collect(),
            (false, _) => services.iter().flat_map(|id| view.tasks_of_service(id)).filter(is_there).collect(),
        };
        Ok(parts::page(tasks.into_iter(), request.after_id.as_deref()))
    }

    pub(super) async fn get_task(&self, request: Request<GetTaskRequest>) -> Result<GetTaskResponse, Error> {
        let view = self.read().await?;
        let task = refs::task(&view, &request.into_inner().r#ref)?;
        Ok(GetTaskResponse { task: Some(Task::clone(&task).into()) })
    }

    pub(super) async fn service_logs(&self, request: ServiceLogsRequest) -> Result<Stream<ServiceLogsResponse>, Error> {
        let view = self.read().await?;
        let target = match refs::service(&view, &request.r#ref) {
            Ok(service) => service.id.to_string(),
            Err(no_service) => match refs::task(&view, &request.r#ref) {
                Ok(task) => task.id.to_string(),
                Err(_) if no_service.kind() != ErrorKind::NotFound => return Err(no_service),
                Err(_) => return Err(Error::not_found(format!("no such task or service: {}", request.r#ref))),
            },
        };
        let options = LogOptions::from(&request);
        let last = request.last_ns.into_iter().map(|(task, time)| (task.as_str().into(), time)).collect();
        let written = |said| match said {
            Said::Lines(lines) => {
                let messages = lines.into_iter().map(Into::into).collect();
                ServiceLogsResponse { messages, ..ServiceLogsResponse::default() }
            }
            Said::Notice(notice) => ServiceLogsResponse { notice, ..ServiceLogsResponse::default() },
        };
        Ok(self.logs.service_logs(&target, options, last)?.map_ok(written).boxed())
    }

    fn stored(&self, id: &str) -> Option<api::Service> {
        self.store.view().services().get(id).map(|service| Service::clone(service).into())
    }
}

/// The service with its addresses and ports: they come with the change that asks for them, or it is refused.
fn reachable(view: &View, service: Service) -> Result<Service, Error> {
    let endpoint = allocator::endpoint(view, &service).map_err(Error::conflict)?;
    // A network that is just being made has no addresses yet: the allocator gives them once it has.
    Ok(Service { endpoint: endpoint.or(service.endpoint), allocation_error: String::new(), ..service })
}

fn check_free(view: &View, wanted: &ServiceSpec) -> Result<(), Error> {
    let name = &wanted.annotations.name;
    if view.services_called(name).any(|service| !service.pending_delete) {
        return Err(Error::conflict(format!(
            "name conflicts with an existing object: service {name} already exists: take another name, or update that one"
        )));
    }
    Ok(())
}

/// A job begins when it is made and at every change of it; one with a schedule when it is due, or forced to.
fn begin_job(service: &mut Service, previous: Option<&Service>, is_forced: bool, now_ns: i64) {
    if !service.spec.mode.is_job() {
        return;
    }
    // Nothing is replaced step by step, neither forwards nor back.
    service.update_status = None;
    let Some(schedule) = service.spec.schedule.clone() else { return service.start_job(now_ns) };
    let times = |schedule: &Schedule| (schedule.cron.clone(), schedule.time_zone.clone());
    let before = previous.and_then(|previous| previous.spec.schedule.as_ref());
    if before.map(times) != Some(times(&schedule)) {
        let next = Calendar::new(&schedule).ok().and_then(|calendar| calendar.after(now_ns));
        service.job_status.get_or_insert_default().next_execution_ns = next.unwrap_or(i64::MAX);
    }
    if is_forced {
        service.start_job(now_ns);
    }
}

fn updated(view: &View, stored: &Service, mut wanted: ServiceSpec) -> Result<Service, Error> {
    spec::check_service(view, &mut wanted, Some(&stored.id))?;
    let previous = &stored.spec;
    let kind = |spec: &ServiceSpec| (discriminant(&spec.mode), spec.schedule.is_some());
    if kind(previous) != kind(&wanted) {
        return Err(Error::not_supported(format!(
            "service mode change is not allowed: remove service {}, and make it anew",
            stored.name()
        )));
    }
    if previous.annotations.name != wanted.annotations.name {
        return Err(Error::not_supported(format!(
            "renaming services is not supported: make service {}, and remove {}",
            wanted.annotations.name,
            stored.name()
        )));
    }
    close_way_out(view, previous, &mut wanted);
    Ok(respecified(view, stored, wanted))
}

/// Has the tasks replaced of a service that gives up its last port in the mesh, and is on internal networks alone: with their
/// legs on the mesh's network they would keep their way out.
fn close_way_out(view: &View, before: &ServiceSpec, wanted: &mut ServiceSpec) {
    let is_meshed = |spec: &ServiceSpec| spec.endpoint.ports.iter().any(PortConfig::is_ingress);
    let is_internal = |id: &str| view.networks().get(id).is_some_and(|network| network.spec.internal);
    let networks = &wanted.task.networks;
    let is_shut_in = !networks.is_empty() && networks.iter().all(|network| is_internal(&network.target));
    if is_shut_in && is_meshed(before) && !is_meshed(wanted) && wanted.task.force_update == before.task.force_update {
        wanted.task.force_update = wanted.task.force_update.wrapping_add(1);
    }
}

/// The service with another specification, which was checked.
pub(super) fn respecified(view: &View, stored: &Service, wanted: ServiceSpec) -> Service {
    let previous = stored.spec.clone();
    let mut service = stored.clone();
    let redeploys = replaces(&previous, &wanted);
    let another_canary = stored.canary().is_some() && canary(&previous) != canary(&wanted);
    let paused = stored.phase() == Phase::Paused && (stored.canary().is_none() || another_canary);
    let is_under_way = stored.phase() != Phase::Idle;
    let is_promoted = stored.update_status.as_ref().is_some_and(|status| status.promoted);
    let goes_back = matches!(stored.update_state(), UpdateState::RollbackStarted | UpdateState::RollbackPaused);
    // A canary that nobody has promoted is no way back. Where one is being taken back, it is the previous specification.
    let is_unproved = is_under_way && canary(&previous) > 0 && !is_promoted && !goes_back;
    // Nor is an update that has failed.
    let has_failed = view.has_failed_update(stored);
    let is_unproved = is_unproved || has_failed;
    // Who needs more tasks after an update has failed needs such as work.
    let only_scales = previous.mode != wanted.mode && ServiceSpec { mode: wanted.mode, ..previous.clone() } == wanted;
    let paused = paused && !(has_failed && only_scales);
    match &stored.previous_spec {
        // Back from an update leads what it has not finished, and not what else is changed meanwhile.
        Some(before) if is_unproved || is_under_way && !redeploys => {
            let (task, endpoint) = (before.task.clone(), before.endpoint.clone());
            service.previous_spec = Some(ServiceSpec { task, endpoint, ..wanted.clone() });
        }
        // Asking for the same again must not lose the way back to what was before.
        _ if previous != wanted => {
            service.previous_spec_version = stored.spec_version;
            service.previous_spec = Some(previous);
        }
        _ => {}
    }
    // A number that the user names holds until the next measurement.
    if service.spec.mode != wanted.mode || wanted.autoscale.is_none() {
        service.autoscale = None;
    } else if service.spec.autoscale != wanted.autoscale {
        // The load is what it was.
        let same = |status: AutoscaleStatus| AutoscaleStatus { replicas: stored.scaled(status.replicas), ..status };
        service.autoscale = stored.autoscale.map(same);
    }
    service.spec = wanted;
    service.spec_version = view.version() + 1;
    // Every other update takes up a paused one, and clients would take the end of the last one for the end of this.
    if redeploys || paused || !is_under_way {
        service.update_status = None;
    }
    service
}

fn canary(spec: &ServiceSpec) -> u64 {
    spec.update.map_or(0, |config| config.canary)
}

/// The service with its update going on after the canary.
fn promoted(stored: &Service) -> Result<Service, Error> {
    let status = stored.update_status.clone().filter(|_| stored.canary().is_some()).ok_or_else(|| {
        let name = stored.name();
        Error::conflict(format!("service {name} has no canary to promote: `service update --update-canary` makes one"))
    })?;
    let (state, message) = (UpdateState::Updating, "update in progress".into());
    let status = UpdateStatus { state, message, promoted: true, ..status };
    Ok(Service { update_status: Some(status), ..stored.clone() })
}

/// The service with an update taken back that is not through.
fn aborted(view: &View, stored: &Service, now_ns: i64) -> Result<Service, Error> {
    match stored.update_state() {
        UpdateState::Updating | UpdateState::Paused | UpdateState::Canary => {
            rolled_back(view, stored, now_ns, "update aborted")
        }
        _ => {
            let name = stored.name();
            Err(Error::conflict(format!(
                "service {name} has no update to abort: `service rollback` takes the last one back"
            )))
        }
    }
}

fn rolled_back(view: &View, stored: &Service, now_ns: i64, message: &str) -> Result<Service, Error> {
    let Some(mut previous) = stored.previous_spec.clone() else {
        return Err(Error::conflict(format!(
            "service {} does not have a previous spec: it was never updated",
            stored.name()
        )));
    };
    spec::check_service(view, &mut previous, Some(&stored.id))?;
    close_way_out(view, &stored.spec, &mut previous);
    let mut service = stored.clone();
    service.previous_spec = Some(stored.spec.clone());
    service.previous_spec_version = stored.spec_version;
    service.spec = previous;
    service.spec_version = view.version() + 1;
    service.update_status = Some(UpdateStatus {
        state: UpdateState::RollbackStarted,
        started_at_ns: now_ns,
        since_version: service.spec_version,
        message: message.into(),
        ..UpdateStatus::default()
    });
    Ok(service)
}

/// How many of a service's tasks run, and how many should.
pub(crate) fn counts(view: &View, service: &Service) -> ServiceCounts {
    let tasks = || view.tasks_of_service(&service.id).filter(|task| task.job_iteration == service.job_iteration());
    let completed = tasks().filter(|task| task.has_completed()).map(|task| task.place()).collect::<BTreeSet<_>>();
    let running = tasks().filter(|task| task.is_up()).count() as u64;
    let desired = match service.spec.mode {
        Mode::Replicated(replicas) => service.scaled(replicas),
        Mode::ReplicatedJob(job) => job.max_concurrent,
        // A task that waits to replace another one of its node does not count twice.
        Mode::Global | Mode::GlobalJob => {
            let wanted = tasks().filter(|task| task.is_wanted() && !task.has_completed());
            wanted.map(|task| &task.node_id).collect::<BTreeSet<_>>().len() as u64
        }
    };
    ServiceCounts { running, desired, completed: completed.len() as u64 }
}

/// The service's ports of the routing mesh at which nodes lead nobody to it, as programs of theirs listen there.
fn kept_ports(view: &View, service: &Service) -> impl Iterator<Item = KeptPort> {
    let meshed = service.allocated_ports().iter().filter(|port| port.is_ingress());
    let meshed: BTreeSet<(PortProtocol, u32)> = meshed.map(|port| (port.protocol, port.published_port)).collect();
    view.nodes().values().flat_map(move |node| {
        let listened = node.network_report.iter().flat_map(|report| &report.listened);
        let kept: Vec<_> = listened.filter(|port| meshed.contains(&(port.protocol(), port.port))).collect();
        kept.into_iter().map(move |port| KeptPort {
            node_id: node.id.to_string(),
            hostname: node.hostname().to_owned(),
            port: Some(*port),
        })
    })
}

/// A list is for looking at; credentials are only needed by who changes the service.
fn without_credentials(service: &Service) -> Service {
    let mut service = service.clone();
    for spec in std::iter::once(&mut service.spec).chain(&mut service.previous_spec) {
        spec.task.container.registry_auth.clear();
    }
    service
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Annotations, ContainerSpec, TaskSpec, UpdateConfig};

    fn spec(image: &str) -> ServiceSpec {
        let container = ContainerSpec { image: image.into(), ..ContainerSpec::default() };
        ServiceSpec {
            annotations: Annotations { name: "web".into(), ..Annotations::default() },
            task: TaskSpec { container, ..TaskSpec::default() },
            ..ServiceSpec::default()
        }
    }

    #[test]
    fn a_paused_update_is_taken_up_by_any_other_and_the_way_back_stays() {
        for (state, kept) in [
            (UpdateState::Paused, false),
            (UpdateState::RollbackPaused, false),
            (UpdateState::Updating, true),
            (UpdateState::Completed, false),
        ] {
            let stored = Service {
                id: "w".into(),
                spec: spec("new"),
                previous_spec: Some(spec("old")),
                update_status: Some(UpdateStatus { state, ..UpdateStatus::default() }),
                ..Service::default()
            };
            let same = updated(&View::default(), &stored, spec("new")).unwrap();
            assert_eq!(same.update_status.is_some(), kept, "{state:?}");
            assert_eq!(same.previous_spec, Some(spec("old")));
            let other = updated(&View::default(), &stored, spec("newer")).unwrap();
            let back = if state == UpdateState::Paused { "old" } else { "new" };
            assert_eq!((other.update_status, other.previous_spec), (None, Some(spec(back))));
        }
    }

    #[test]
    fn a_canary_that_is_being_taken_back_is_no_way_back() {
        let careful =
            |image| ServiceSpec { update: Some(UpdateConfig { canary: 1, ..UpdateConfig::default() }), ..spec(image) };
        let stored = Service {
            spec: careful("good"),
            previous_spec: Some(careful("bad")),
            update_status: Some(UpdateStatus { state: UpdateState::RollbackStarted, ..UpdateStatus::default() }),
            ..Service::default()
        };
        assert_eq!(respecified(&View::default(), &stored, careful("mended")).previous_spec, Some(careful("good")));
    }

    #[test]
    fn other_limits_for_following_the_load_take_no_task_away() {
        let up_to = |max_replicas| ServiceSpec {
            autoscale: Some(crate::model::Autoscale { min_replicas: 1, max_replicas, ..Default::default() }),
            ..spec("web")
        };
        let autoscale = Some(AutoscaleStatus { replicas: 3, ..AutoscaleStatus::default() });
        let stored = Service { spec: up_to(3), autoscale, ..Service::default() };
        assert_eq!([4, 2].map(|most| respecified(&View::default(), &stored, up_to(most)).scaled(1)), [3, 2]);
    }
}

//! Swarm services: create, inspect, list, update, scale, roll back and remove, plus their tasks, logs and convergence
//! progress.
//!
//! Requests and responses are Docker's JSON. Incremental updates list removals and additions ([`edit`]).

mod check;
pub(crate) mod compare;
mod defaults;
pub mod drain;
mod drain_plan;
pub mod edit;
pub mod image;
pub mod logs;
pub(crate) mod on_network;
pub mod one_off;
pub mod progress;
mod replace;
mod routes;
mod spec_warnings;
pub(crate) mod stack_keys;
pub mod tasks;
pub mod tunnels;

use std::collections::BTreeMap;

use futures::StreamExt;
use serde::{Deserialize, Serialize};
use skep_cluster_api::{
    Balance, CreateServiceRequest, CreateServiceResponse, GetServiceRequest, GetServiceResponse, ListNodesRequest,
    ListServicesRequest, ListTasksRequest, RebalanceServiceRequest, RemoveServiceRequest, Service, ServiceSpec,
    UpdateServiceRequest, UpdateServiceResponse, service_spec,
};
use skep_cluster_model::{self as model, UpdateState};
pub use skep_cluster_model::{GRACE_DEFAULT_NS, RESTART_DELAY_DEFAULT_NS};
use skep_common::names::natural_order;
use skep_image::{PullError, PullOptions};
use skep_runtime::generate_name;

use crate::ErrorKind;
use crate::client::{Swarm, replace_not_found_message};
pub(crate) use crate::convert::service_from_docker::{merge_log_driver, to_proto_log_driver};
use crate::convert::{RUNTIME, service_from_docker, service_to_docker};
use crate::docker::service as docker;
use crate::error::{Error, Result};
use crate::filters::Filters;
pub(crate) use defaults::drop_ignored_settings;
pub use defaults::insert_defaults;
use edit::Edit;
use image::Pinning;

/// How many generated service names are tried when the names turn out to be in use.
const NAME_ATTEMPTS_MAX: usize = 10;

/// How many times an update is attempted if it conflicts with concurrent updates.
pub(crate) const UPDATE_ATTEMPTS_MAX: usize = 6;

/// Selects the services to list.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListServices {
    /// The supported filter keys are `id`, `label`, `mode`, `name` and `runtime`.
    pub filters: Filters,
}

impl ListServices {
    /// Validates the filters without contacting the swarm.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for an invalid filter.
    pub fn check(&self) -> Result<()> {
        self.filters.reject_unknown_keys(&["id", "label", "mode", "name", "runtime"])
    }

    fn matches(&self, service: &docker::Service) -> bool {
        let (filters, spec, empty_labels) = (&self.filters, &service.spec, BTreeMap::new());
        filters.any_value_matches("id", |id| service.id.starts_with(id))
            && filters.any_value_matches("name", |name| service.name().starts_with(name))
            && filters.any_value_matches("mode", |mode| mode == spec.mode_word().replace(' ', "-"))
            && filters.any_value_matches("runtime", |runtime| runtime == RUNTIME)
            && filters.all_labels_match("label", spec.labels.as_ref().unwrap_or(&empty_labels))
    }
}

/// A service that was changed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changed {
    /// The service ID.
    pub id: String,
    /// Warnings, in Docker's wording.
    pub warnings: Vec<String>,
}

/// An action on a service's last update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Roll back to the previous specification, whether or not the update has completed.
    RollBack,
    /// Continue the update after the canary.
    Promote,
    /// Roll back, if the update has not completed.
    Abort,
}

/// Validates a create request before any registry or manager is contacted.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an invalid specification, or [`ErrorKind::NotSupported`] for an unsupported setting.
pub fn check(request: &docker::ServiceSpec) -> Result<()> {
    ValidatedSpec::new(request).map(drop)
}

/// The spec of a new service that has passed the client's validation.
#[derive(Debug, Clone)]
pub struct ValidatedSpec(ServiceSpec);

impl ValidatedSpec {
    /// Converts and validates a request, without contacting a registry or a manager.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for an invalid specification, or [`ErrorKind::NotSupported`] for an unsupported setting.
    pub fn new(request: &docker::ServiceSpec) -> Result<Self> {
        let spec = service_from_docker::to_proto_spec(request)?;
        check::validate_service_spec(&spec)?;
        Ok(Self(spec))
    }
}

/// The purpose of an update, which the managers cannot infer from the specification.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UpdatePurpose {
    Edit,
    /// The update sets a replica count.
    Scale,
    /// The update only supplies registry credentials.
    LogIn,
}

impl Changed {
    /// Adds the leader's warnings to the client's own.
    fn new(response: UpdateServiceResponse, mut warnings: Vec<String>) -> Self {
        warnings.extend(response.warnings);
        Self { id: response.service.unwrap_or_default().id, warnings }
    }
}

impl Swarm {
    /// Creates a service: validates it, pins its image, and generates a name if it has none.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for an invalid specification, [`ErrorKind::NotSupported`] for an unsupported setting, or
    /// [`ErrorKind::Conflict`] if the name is taken.
    pub async fn create_service(
        &self,
        request: &docker::ServiceSpec,
        pull_options: &PullOptions,
        digest_pinning: Pinning,
    ) -> Result<docker::CreateResponse> {
        self.create_validated_service(ValidatedSpec::new(request)?, pull_options, digest_pinning).await
    }

    /// [`Self::create_service`] for the Engine API: accepts the settings that Docker ignores, with a warning, and records the form of
    /// the request so that the service reads back as it was written.
    ///
    /// # Errors
    /// As [`Self::create_service`].
    pub async fn create_service_as_written(
        &self,
        request: &docker::ServiceSpec,
        pull_options: &PullOptions,
        digest_pinning: Pinning,
    ) -> Result<docker::CreateResponse> {
        let mut effective_spec = request.clone();
        let ignored_warnings = drop_ignored_settings(&mut effective_spec);
        let mut spec = ValidatedSpec::new(&effective_spec)?;
        spec.0.request_form = crate::convert::request_form::encode_request_form(request, &spec.0);
        let mut created_service = self.create_validated_service(spec, pull_options, digest_pinning).await?;
        if !ignored_warnings.is_empty() {
            created_service.warnings.get_or_insert_default().extend(ignored_warnings);
        }
        Ok(created_service)
    }

    /// [`Self::create_service`] for a caller that has validated the spec before it connected.
    ///
    /// # Errors
    /// As [`Self::create_service`].
    pub async fn create_validated_service(
        &self,
        spec: ValidatedSpec,
        pull_options: &PullOptions,
        digest_pinning: Pinning,
    ) -> Result<docker::CreateResponse> {
        let mut warnings = self.volume_warnings_for_change(None, &spec.0).await?;
        warnings.extend(self.changed_label_warnings(None, &spec.0).await?);
        let mut created_service = self.create_without_volume_warnings(spec, pull_options, digest_pinning).await?;
        if !warnings.is_empty() {
            created_service.warnings.get_or_insert_default().extend(warnings);
        }
        Ok(created_service)
    }

    /// Like [`Self::create_validated_service`], but omits the warnings about volumes and Traefik labels, which a stack's deployment plan
    /// already contains.
    pub(crate) async fn create_without_volume_warnings(
        &self,
        spec: ValidatedSpec,
        pull_options: &PullOptions,
        digest_pinning: Pinning,
    ) -> Result<docker::CreateResponse> {
        let (spec, mut warnings) = self.prepare_creation(spec, pull_options, digest_pinning).await?;
        let response = self.create_service_with_default_name(spec).await?;
        warnings.extend(response.warnings);
        let id = response.service.unwrap_or_default().id;
        Ok(docker::CreateResponse { id, warnings: (!warnings.is_empty()).then_some(warnings) })
    }

    /// The spec of a new service with its image pinned, and all warnings but those about volumes.
    pub(crate) async fn prepare_creation(
        &self,
        ValidatedSpec(mut spec): ValidatedSpec,
        pull_options: &PullOptions,
        digest_pinning: Pinning,
    ) -> Result<(ServiceSpec, Vec<String>)> {
        let warning = self.pin_service_image(spec.task.get_or_insert_default(), pull_options, digest_pinning).await?;
        let balancing_warning = self.load_balancing_warning(&ServiceSpec::default(), &spec).await?;
        let routing_warning = self.route_warning(&ServiceSpec::default(), &spec).await?;
        let warnings: Vec<String> = check::start_first_warning(&spec)
            .into_iter()
            .chain(check::cpu_limit_warning(&spec))
            .chain(balancing_warning)
            .chain(routing_warning)
            .chain(self.firewall_warnings(&ServiceSpec::default(), &spec).await?)
            .chain(warning.map(|warning| warning.to_string()))
            .collect();
        Ok((spec, warnings))
    }

    /// Says what this node's firewall does with the ports that a service gains.
    async fn firewall_warnings(&self, previous_spec: &ServiceSpec, spec: &ServiceSpec) -> Result<Vec<String>> {
        let ports_of = |spec: &ServiceSpec| {
            let to_host_port = |port: &skep_cluster_api::PortConfig| {
                let protocol = port.protocol().as_str_name().rsplit('_').next()?.parse().ok()?;
                Some((
                    port.host_ip.parse().unwrap_or(crate::host::firewall::ANY_ADDRESS),
                    port.published_port.try_into().ok()?,
                    protocol,
                ))
            };
            std::collections::BTreeSet::from_iter(
                spec.endpoint.iter().flat_map(|it| &it.ports).filter_map(to_host_port),
            )
        };
        let (engine, new_ports) = (self.engine().clone(), &ports_of(spec) - &ports_of(previous_spec));
        skep_common::blocking::try_blocking(move || engine.prepare_firewall(new_ports)).await
    }

    /// The warning for a service that switches to least-connections, which not every node supports.
    async fn load_balancing_warning(&self, previous_spec: &ServiceSpec, spec: &ServiceSpec) -> Result<Option<String>> {
        let uses_least_connections = |spec: &ServiceSpec| {
            spec.endpoint.as_ref().is_some_and(|endpoint| endpoint.balance() == Balance::LeastConnections)
        };
        if uses_least_connections(previous_spec) || !uses_least_connections(spec) {
            return Ok(None);
        }
        Ok(check::least_connections_warning(&self.client().list_nodes(ListNodesRequest {}).await?.nodes))
    }

    /// Creates a service as specified, generating a name if it has none.
    async fn create_service_with_default_name(&self, mut spec: ServiceSpec) -> Result<CreateServiceResponse> {
        let is_unnamed = spec.annotations.get_or_insert_default().name.is_empty();
        let mut attempt = 0;
        loop {
            if is_unnamed {
                spec.annotations.get_or_insert_default().name = generate_name(attempt);
            }
            let request = CreateServiceRequest { spec: Some(spec.clone()) };
            attempt += 1;
            match self.client().create_service(request).await {
                Err(error) if is_unnamed && attempt < NAME_ATTEMPTS_MAX && error.kind() == ErrorKind::Conflict => {}
                result => return Ok(result?),
            }
        }
    }

    /// Inspects a service.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such service.
    pub async fn service(&self, name: &str) -> Result<docker::Service> {
        let response = self.get_service(name).await?;
        let mut service = service_to_docker::to_docker_service(&response.service.unwrap_or_default(), None);
        if let Some(status) = &mut service.job_status {
            status.runs = Some(response.runs.iter().map(service_to_docker::to_docker_job_run).collect())
                .filter(|runs: &Vec<_>| !runs.is_empty());
        }
        let port_conflicts: Vec<_> =
            response.kept_ports.iter().map(service_to_docker::to_docker_conflicting_port).collect();
        service.endpoint.kept_ports = Some(port_conflicts).filter(|port_conflicts| !port_conflicts.is_empty());
        Ok(service)
    }

    pub(crate) async fn find_service(&self, name: &str) -> Result<Service> {
        Ok(self.get_service(name).await?.service.unwrap_or_default())
    }

    async fn get_service(&self, name: &str) -> Result<GetServiceResponse> {
        let request = GetServiceRequest { r#ref: name.to_owned() };
        let result = self.client().get_service(request).await;
        result.map_err(|error| replace_not_found_message(error, || not_found_message(name)))
    }

    /// Lists the matching services with their task counts, sorted by name.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for an invalid filter, [`ErrorKind::NotAManager`].
    pub async fn list_services(&self, request: &ListServices) -> Result<Vec<docker::Service>> {
        request.check()?;
        let response = self.client().list_services(ListServicesRequest::default()).await?;
        let task_counts = response.counts.into_iter().map(Some).chain(std::iter::repeat(None));
        let services_with_counts = response.services.iter().zip(task_counts);
        let mut services: Vec<docker::Service> = services_with_counts
            .map(|(service, task_counts)| {
                service_to_docker::to_docker_service(service, Some(task_counts.unwrap_or_default()))
            })
            .collect();
        services.retain(|service| request.matches(service));
        services.sort_by(|a, b| natural_order(a.name(), b.name()));
        Ok(services)
    }

    /// Applies a partial edit to a service, and pins its image if that changes. `load_pull_options` supplies the registry
    /// options if a lookup is needed.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the service or a network to remove does not exist, [`ErrorKind::BadArgument`],
    /// [`ErrorKind::NotSupported`], or [`ErrorKind::OutOfSequence`] if every attempt conflicts with a concurrent update.
    pub async fn edit_service(
        &self,
        name: &str,
        service_edit: &Edit,
        load_pull_options: impl Fn() -> Result<PullOptions, PullError>,
        digest_pinning: Pinning,
    ) -> Result<Changed> {
        let mut warnings = Vec::new();
        let purpose = if service_edit.sets_replica_count() { UpdatePurpose::Scale } else { UpdatePurpose::Edit };
        let update = self.update_service_with_retry(name, purpose, async |service, spec| {
            warnings =
                self.edit_spec_and_pin_image(service, spec, service_edit, &load_pull_options, digest_pinning).await?;
            Ok(())
        });
        let response = update.await?;
        Ok(Changed::new(response, warnings))
    }

    /// Replaces a service's registry credentials with the caller's, and changes nothing else.
    pub(crate) async fn renew_credentials(&self, name: &str, pull_options: &PullOptions) -> Result<()> {
        let update = self.update_service_with_retry(name, UpdatePurpose::LogIn, async |_, spec| {
            self.attach_and_verify_credentials(spec.task.get_or_insert_default(), pull_options).await.map(drop)
        });
        update.await.map(drop)
    }

    /// Edits a service's specification and returns warnings.
    async fn edit_spec_and_pin_image(
        &self,
        service: &Service,
        spec: &mut ServiceSpec,
        service_edit: &Edit,
        load_pull_options: &impl Fn() -> Result<PullOptions, PullError>,
        digest_pinning: Pinning,
    ) -> Result<Vec<String>> {
        let current_spec = spec.clone();
        let removal_warnings = self.apply_edit(service_edit, service, spec).await?;
        if let Some(service_spec::Mode::Replicated(mode)) = &mut spec.mode
            && spec.autoscale.is_none()
            && !service_edit.sets_replica_count()
        {
            // A service that stops autoscaling keeps its current number of tasks.
            mode.replicas = skep_cluster_model::Service::from(service.clone()).effective_replicas(mode.replicas);
        }
        let update_order_warning =
            check::start_first_warning(spec).filter(|_| check::start_first_warning(&current_spec).is_none());
        let balancing_warning = self.load_balancing_warning(&current_spec, spec).await?;
        let routing_warning = self
            .route_warning(&current_spec, spec)
            .await?
            .into_iter()
            .chain(self.firewall_warnings(&current_spec, spec).await?);
        if digest_pinning.with_previous_auth && !digest_pinning.with_auth {
            let name = current_spec.annotations.clone().unwrap_or_default().name;
            copy_registry_auth(spec, require_previous_spec(service, &name)?);
        }
        let (task, mut warning) = (spec.task.get_or_insert_default(), None);
        if service_edit.image().is_some() {
            let image_warning = self.pin_service_image(task, &load_pull_options()?, digest_pinning).await?;
            warning = image_warning
                .map(|warning| image::keep_previous_image_digest(task, current_spec.task.as_ref(), warning));
        } else if digest_pinning.with_auth {
            warning = self.attach_and_verify_credentials(task, &load_pull_options()?).await?;
        }
        let volume_warnings = self.volume_warnings_for_change(Some(service), spec).await?;
        let label_warnings = self.changed_label_warnings(Some(&current_spec), spec).await?;
        Ok(removal_warnings
            .into_iter()
            .chain(volume_warnings)
            .chain(label_warnings)
            .chain(update_order_warning)
            .chain(check::cpu_limit_warning(spec))
            .chain(balancing_warning)
            .chain(routing_warning)
            .chain(warning)
            .collect())
    }

    /// Updates a service's specification; after a version conflict, reads it again and reapplies the edit.
    async fn update_service_with_retry(
        &self,
        name: &str,
        purpose: UpdatePurpose,
        mut edit_spec: impl AsyncFnMut(&Service, &mut ServiceSpec) -> Result<()>,
    ) -> Result<UpdateServiceResponse> {
        let mut attempt = 0;
        loop {
            let service = self.find_service(name).await?;
            let mut spec = service.spec.clone().unwrap_or_default();
            edit_spec(&service, &mut spec).await?;
            attempt += 1;
            let (is_scaling, is_credentials_only) = (purpose == UpdatePurpose::Scale, purpose == UpdatePurpose::LogIn);
            let request = UpdateServiceRequest {
                spec: Some(spec),
                scales: is_scaling,
                is_login_only: is_credentials_only,
                ..versioned_update_request(&service)
            };
            match self.client().update_service(request).await {
                Err(error) if attempt < UPDATE_ATTEMPTS_MAX && error.kind() == ErrorKind::OutOfSequence => {}
                result => return Ok(result?),
            }
        }
    }

    /// Sets a service's number of tasks.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such service, or [`ErrorKind::BadArgument`] for a global service.
    pub async fn scale_service(&self, name: &str, replicas: u64) -> Result<Changed> {
        let scaled_service =
            self.update_service_with_retry(name, UpdatePurpose::Scale, async |_, spec| match &mut spec.mode {
                Some(service_spec::Mode::Replicated(mode)) => {
                    mode.replicas = replicas;
                    Ok(())
                }
                Some(service_spec::Mode::ReplicatedJob(job)) => {
                    job.total_completions = replicas;
                    Ok(())
                }
                _ => Err(Error::bad_argument(format!(
                    "{name}: scale can only be used with replicated or replicated-job mode"
                ))),
            });
        let scaled_service = scaled_service.await?.service.unwrap_or_default();
        let autoscale_limits = scaled_service
            .spec
            .and_then(|spec| spec.autoscale)
            .map(|autoscale_limits| autoscale_limits.min_replicas..=autoscale_limits.max_replicas);
        let warning = autoscale_limits.filter(|autoscale_limits| !autoscale_limits.contains(&replicas)).map(|autoscale_limits| {
            let (min_replicas, max_replicas) = autoscale_limits.into_inner();
            format!("{name} keeps between {min_replicas} and {max_replicas} tasks: change that by --autoscale-min and --autoscale-max")
        });
        Ok(Changed { id: scaled_service.id, warnings: warning.into_iter().collect() })
    }

    /// Promotes, aborts or rolls back a service's last update.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such service, [`ErrorKind::BadArgument`] if it was never changed, or [`ErrorKind::Conflict`]
    /// if there is no canary to promote or no update to abort.
    pub async fn step_service(&self, name: &str, step: Step) -> Result<Changed> {
        let service = self.find_service(name).await?;
        let mut warnings = Vec::new();
        if step == Step::RollBack {
            warnings = self.volume_warnings_for_change(Some(&service), require_previous_spec(&service, name)?).await?;
        }
        let request = UpdateServiceRequest {
            rollback: step == Step::RollBack,
            promote: step == Step::Promote,
            abort: step == Step::Abort,
            ..versioned_update_request(&service)
        };
        Ok(Changed::new(self.client().update_service(request).await?, warnings))
    }

    /// Requests a rebalance: moves as few tasks as needed to where new ones would be scheduled, a given number at a
    /// time.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such service, [`ErrorKind::BadArgument`] for a global service, or [`ErrorKind::Conflict`]
    /// while the service's update is paused.
    pub async fn rebalance_service(&self, name: &str, parallelism: u64) -> Result<Changed> {
        let request = RebalanceServiceRequest { r#ref: name.to_owned(), parallelism };
        let response = self.client().rebalance_service(request).await;
        let service_id = response.map_err(|error| replace_not_found_message(error, || not_found_message(name)))?.id;
        Ok(Changed { id: service_id, warnings: Vec::new() })
    }

    /// Waits for the rebalance requested by [`Swarm::rebalance_service`] to finish; returns how many tasks were moved.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the service is removed, [`ErrorKind::Unavailable`] if the managers become
    /// unreachable, [`ErrorKind::Conflict`] if the rebalance was abandoned.
    pub async fn wait_for_rebalance(&self, service: &str) -> Result<u64> {
        let mut service_watch = self.watch_service_changes(service).await?;
        while let Some(message) = service_watch.next().await {
            let snapshot = message?;
            let Some(service) = snapshot.service.filter(|_| !snapshot.removed) else {
                return Err(Error::not_found("the service was removed"));
            };
            let last_rebalance = service.rebalance.unwrap_or_default();
            if last_rebalance.completed_at_ns >= last_rebalance.requested_at_ns {
                return self
                    .check_rebalance_outcome(service.into(), last_rebalance.requested_at_ns)
                    .await
                    .map(|()| last_rebalance.moved);
            }
        }
        Err(Error::new(
            ErrorKind::Unavailable,
            "the manager ended the connection; the tasks are moved in the background",
        ))
    }

    /// Returns an error if the rebalance requested at `requested_at_ns` was abandoned.
    async fn check_rebalance_outcome(&self, service: model::Service, requested_at_ns: i64) -> Result<()> {
        let name = &service.spec.annotations.name;
        let aborted_error =
            |reason: String| Err(Error::conflict(format!("service {name}: no more tasks are moved, as {reason}")));
        let update_state = service.update_status.as_ref().map(|status| status.state);
        if matches!(update_state, Some(UpdateState::Paused | UpdateState::RollbackPaused | UpdateState::Canary)) {
            return aborted_error("its update is paused: promote it, update it again or roll it back first".to_owned());
        }
        let request = ListTasksRequest { service_ids: vec![service.id.to_string()], ..ListTasksRequest::default() };
        let tasks = self.client().list_tasks(request).await?.tasks;
        let tasks: Vec<model::Task> = tasks.into_iter().map(Into::into).collect();
        match model::Task::should_stop_rebalance(&tasks, requested_at_ns) {
            true => aborted_error(format!("one of them fails: see `skep service ps {name}`")),
            false => Ok(()),
        }
    }

    /// Removes a service; its tasks stop in the background. Returns the leader's warnings.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such service.
    pub async fn remove_service(&self, name: &str) -> Result<Vec<String>> {
        let request = RemoveServiceRequest { r#ref: name.to_owned() };
        let result = self.client().remove_service(request).await;
        result
            .map(|response| response.warnings)
            .map_err(|error| replace_not_found_message(error, || not_found_message(name)))
    }
}

/// An update request for the observed version of the service.
fn versioned_update_request(service: &Service) -> UpdateServiceRequest {
    let version = service.meta.unwrap_or_default().version;
    UpdateServiceRequest { r#ref: service.id.clone(), version, ..UpdateServiceRequest::default() }
}

/// A service's previous specification.
fn require_previous_spec<'a>(service: &'a Service, name: &str) -> Result<&'a ServiceSpec> {
    let no_previous_error = || Error::bad_argument(format!("service {name} does not have a previous spec"));
    service.previous_spec.as_ref().ok_or_else(no_previous_error)
}

/// Copies the registry credentials from another specification.
fn copy_registry_auth(spec: &mut ServiceSpec, source: &ServiceSpec) {
    let source = source.task.as_ref().and_then(|task| task.container.as_ref());
    let (auth, login) =
        source.map(|source| (source.registry_auth.clone(), source.registry_login.clone())).unwrap_or_default();
    let container = spec.task.get_or_insert_default().container.get_or_insert_default();
    (container.registry_auth, container.registry_login) = (auth, login);
}

/// Docker's message for a missing service.
fn not_found_message(name: &str) -> String {
    format!("service {name} not found")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn matches_filters(filters: &[(&str, &str)]) -> Result<bool> {
        let mut request = ListServices::default();
        for (key, value) in filters {
            request.filters.add(*key, *value);
        }
        request.check()?;
        let mut service = docker::Service { id: "abc".to_owned(), ..docker::Service::default() };
        service.spec.name = Some("web".to_owned());
        service.spec.labels = Some([("a".to_owned(), "b".to_owned())].into());
        service.spec.mode.global = Some(crate::docker::Empty {});
        Ok(request.matches(&service))
    }

    #[test]
    fn service_list_filters_select_matching_services() {
        for (filters, expected) in [
            (vec![], true),
            (vec![("id", "ab")], true),
            (vec![("name", "we")], true),
            (vec![("name", "eb"), ("name", "db")], false),
            (vec![("mode", "global")], true),
            (vec![("mode", "replicated")], false),
            (vec![("label", "a=b"), ("mode", "global")], true),
            (vec![("label", "a=c")], false),
            (vec![("runtime", "container")], true),
            (vec![("runtime", "plugin")], false),
        ] {
            assert_eq!(matches_filters(&filters).unwrap(), expected, "{filters:?}");
        }
        assert_eq!(matches_filters(&[("image", "x")]).unwrap_err().kind(), ErrorKind::BadArgument);
    }
}

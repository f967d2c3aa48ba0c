//! Dry runs for services: computes what a request would change, without applying it.

use std::collections::BTreeMap;

use skep_cluster_api::trial::Change;
use skep_cluster_api::{
    self as api, CreateServiceRequest, ListNodesRequest, ListTasksRequest, TaskState, UpdateServiceRequest,
};
use skep_cluster_model::{self as model, is_dirty};
use skep_image::{PullError, PullOptions};

use super::edit::Edit;
use super::image::Pinning;
use super::replace::merge_replacement_spec;
use super::{check, require_previous_spec};
use crate::client::Swarm;
use crate::convert::routes::resolve_own_routes;
use crate::convert::{service_from_docker, service_to_docker};
use crate::docker::service as docker;
use crate::error::Result;

/// A service's specification before and after a change, in Docker's format. The two are equal if nothing would change.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Comparison {
    pub(crate) before: docker::ServiceSpec,
    pub(crate) after: docker::ServiceSpec,
}

impl Comparison {
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid specification, or [`crate::ErrorKind::NotSupported`] for an unsupported setting.
    pub(crate) fn new(inspected_spec: &docker::ServiceSpec, requested_spec: &docker::ServiceSpec) -> Result<Self> {
        let current_spec = service_from_docker::to_proto_spec(inspected_spec)?;
        let desired = merge_replacement_spec(&current_spec, requested_spec)?;
        check::validate_service_spec(&desired)?;
        Ok(Self::from_specs(&current_spec, &desired))
    }

    fn from_specs(current_spec: &api::ServiceSpec, desired_spec: &api::ServiceSpec) -> Self {
        Self {
            before: service_to_docker::to_docker_spec(Some(current_spec)),
            after: service_to_docker::to_docker_spec(Some(desired_spec)),
        }
    }
}

/// The create or update request that gives a service this specification; `stored` is the service if it already exists.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for an invalid specification, or [`crate::ErrorKind::NotSupported`] for an unsupported setting.
pub(crate) fn to_service_change(stored: Option<&api::Service>, desired: &docker::ServiceSpec) -> Result<Change> {
    let spec = match stored.and_then(|service| service.spec.as_ref()) {
        // As in a real update, so that an unchanged task spec stays equal.
        Some(stored_spec) => merge_replacement_spec(stored_spec, desired)?,
        None => service_from_docker::to_proto_spec(desired)?,
    };
    check::validate_service_spec(&spec)?;
    let spec = Some(spec);
    Ok(match stored {
        Some(service) => Change::UpdateService(UpdateServiceRequest {
            r#ref: service.id.clone(),
            spec,
            ..UpdateServiceRequest::default()
        }),
        None => Change::CreateService(CreateServiceRequest { spec }),
    })
}

/// An image resolved to a digest for a service. Several services that name the same image can reuse the result.
#[derive(Debug, Clone, Default)]
pub(crate) struct PinnedImage {
    pub(crate) name: String,
    pub(crate) platforms: Vec<docker::Platform>,
    /// A warning if no registry resolved the image.
    pub(crate) warning: Option<super::image::LookupWarning>,
}

impl PinnedImage {
    /// Whether a registry or this node resolved the image, so that it may replace a service's current image. An unresolved tag could refer
    /// to any image.
    pub(crate) fn is_resolved(&self) -> bool {
        self.warning.is_none() || self.name.contains('@')
    }
}

impl Swarm {
    /// Previews the result and warnings of [`Swarm::edit_service`] for the service with this ID.
    ///
    /// # Errors
    /// As `edit_service`.
    pub(crate) async fn preview_service_edit(
        &self,
        name: &str,
        service_edit: &Edit,
        load_pull_options: impl Fn() -> Result<PullOptions, PullError>,
        pinning: Pinning,
    ) -> Result<(String, Comparison, Vec<String>)> {
        let service = self.find_service(name).await?;
        let current_spec = service.spec.clone().unwrap_or_default();
        let mut desired = current_spec.clone();
        let warnings =
            self.edit_spec_and_pin_image(&service, &mut desired, service_edit, &load_pull_options, pinning).await?;
        Ok((service.id, Comparison::from_specs(&current_spec, &desired), warnings))
    }

    /// Previews the result of [`super::Step::RollBack`] for the service with this ID.
    ///
    /// # Errors
    /// Same errors as the rollback.
    pub(crate) async fn preview_service_rollback(&self, name: &str) -> Result<(String, Comparison, Vec<String>)> {
        let service = self.find_service(name).await?;
        let (current, previous) = (service.spec.clone().unwrap_or_default(), require_previous_spec(&service, name)?);
        let mut warnings = self.volume_warnings_for_change(Some(&service), previous).await?;
        if current.task == previous.task {
            warnings.push(
                "the tasks keep their version: a rollback undoes only the last change, which left them as they were"
                    .to_owned(),
            );
        } else if model::Service::from(service.clone()).has_rollback_status() {
            warnings.push("this brings back the version that the last rollback has removed".to_owned());
        }
        Ok((service.id.clone(), Comparison::from_specs(&current, previous), warnings))
    }

    /// Resolves an image to a digest in the same way as for a new service.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid name.
    pub(crate) async fn resolve_pinned_image(
        &self,
        name: &str,
        pull_options: &PullOptions,
        is_strict: bool,
    ) -> Result<PinnedImage> {
        let container = api::ContainerSpec { image: name.to_owned(), ..api::ContainerSpec::default() };
        let mut task = api::TaskSpec { container: Some(container), ..api::TaskSpec::default() };
        let warning =
            self.pin_service_image(&mut task, pull_options, Pinning { is_strict, ..Pinning::default() }).await?;
        let to_docker_platform = |platform: api::Platform| docker::Platform {
            architecture: Some(platform.architecture),
            os: Some(platform.os),
        };
        let platforms = task.placement.unwrap_or_default().platforms.into_iter().map(to_docker_platform).collect();
        Ok(PinnedImage { name: task.container.unwrap_or_default().image, platforms, warning })
    }

    /// The names of the tasks that these specifications, keyed by service ID, would replace. Grouped by service name,
    /// in update order.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub(crate) async fn tasks_replaced_by(
        &self,
        desired: &BTreeMap<String, docker::ServiceSpec>,
    ) -> Result<BTreeMap<String, Vec<String>>> {
        let mut replaced_tasks = BTreeMap::new();
        if desired.is_empty() {
            return Ok(replaced_tasks);
        }
        let tasks_request =
            ListTasksRequest { service_ids: desired.keys().cloned().collect(), ..ListTasksRequest::default() };
        let tasks = self.client().list_tasks(tasks_request).await?.tasks;
        let nodes = self.client().list_nodes(ListNodesRequest {}).await?.nodes.into_iter();
        let nodes: BTreeMap<String, model::Node> = nodes.map(|node| (node.id.clone(), node.into())).collect();
        let mut by_service: BTreeMap<&str, Vec<&api::Task>> = BTreeMap::new();
        for task in tasks.iter().filter(|task| task.desired_state() <= TaskState::Running) {
            by_service.entry(&task.service_id).or_default().push(task);
        }
        let proxy = self.fetch_cluster_object().await?.spec.and_then(|spec| spec.proxy).unwrap_or_default();
        let label_preview =
            if proxy.enabled { self.preview_labels(&Vec::from_iter(desired.values()), &[]).await? } else { None };
        let mut label_preview = label_preview.unwrap_or_default();
        for (service_id, spec) in desired {
            // Adding a service's first route replaces its tasks that are not on the ingress network.
            let served_name = spec.name.as_ref().filter(|name| label_preview.served_targets.contains(*name));
            let route_ports = resolve_own_routes(spec, false)
                .ports
                .into_values()
                .chain(served_name.and_then(|name| label_preview.ports.remove(name)))
                .flatten()
                .map(api::RoutePort::from)
                .collect();
            let endpoint = Some(api::Endpoint { route_ports, ..api::Endpoint::default() });
            // Use a spec version newer than that of every task.
            let (spec_version, new_spec) = (u64::MAX, Some(service_from_docker::to_proto_spec(spec)?));
            let service: model::Service = api::Service {
                id: service_id.clone(),
                spec: new_spec,
                spec_version,
                endpoint,
                ..api::Service::default()
            }
            .into();
            let service_tasks = by_service.remove(service_id.as_str()).unwrap_or_default();
            let model_tasks =
                service_tasks.iter().map(|task| with_defaults_filled_in(task, spec)).collect::<Result<Vec<_>>>()?;
            let retained_tasks = model::within_new_limit(&service, &Vec::from_iter(&model_tasks), |task| {
                nodes.get(task.node_id.as_str())
            });
            let name = spec.name.as_deref().unwrap_or_default();
            let unretained_tasks = service_tasks
                .into_iter()
                .zip(&model_tasks)
                .filter(|(_, task)| retained_tasks.iter().all(|retained_task| retained_task.id != task.id));
            let outdated_tasks = unretained_tasks.filter_map(|(proto_task, task)| {
                let sort_key = (task.state() == TaskState::Running, task.task_slot());
                is_dirty(&service, task, nodes.get(&proto_task.node_id))
                    .then(|| (sort_key, service_to_docker::to_docker_task(proto_task).name_in(name)))
            });
            // Tasks that are not running are replaced first.
            let outdated_tasks: BTreeMap<_, _> = outdated_tasks.collect();
            replaced_tasks.insert(name.to_owned(), outdated_tasks.into_values().collect());
        }
        Ok(replaced_tasks)
    }
}

/// Returns the task with the default values of Docker's spec format filled in, as they are in `service`. Otherwise a comparison of the two
/// would report the defaults as changes.
fn with_defaults_filled_in(task: &api::Task, service: &docker::ServiceSpec) -> Result<model::Task> {
    let stored_spec = api::ServiceSpec { task: task.spec.clone(), ..api::ServiceSpec::default() };
    let task_template = service_to_docker::to_docker_spec(Some(&stored_spec)).task_template;
    let spec = service_from_docker::to_proto_spec(&docker::ServiceSpec { task_template, ..service.clone() })?.task;
    Ok(api::Task { spec, ..task.clone() }.into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn service_image_counts_as_unresolved_only_if_lookup_failed_and_it_has_no_digest() {
        let silent = || Some(crate::swarm::services::image::LookupWarning::default());
        for (name, warning, is_certain) in
            [("a@sha256:1", None, true), ("a@sha256:1", silent(), true), ("a", silent(), false)]
        {
            let image = PinnedImage { name: name.to_owned(), warning, ..PinnedImage::default() };
            assert_eq!(image.is_resolved(), is_certain, "{image:?}");
        }
    }

    #[test]
    fn dry_run_of_identical_service_spec_shows_no_change() {
        let requested = json!({
            "Name": "web", "Labels": {"a": "b"}, "After": [],
            "TaskTemplate": {"ContainerSpec": {"Image": "nginx", "Env": ["A=b"], "Devices": []}},
        });
        let requested: docker::ServiceSpec = serde_json::from_value(requested).unwrap();
        let current = service_to_docker::to_docker_spec(Some(&service_from_docker::to_proto_spec(&requested).unwrap()));
        let unchanged = Comparison::new(&current, &requested).unwrap();
        assert_eq!(unchanged.before, unchanged.after);
        let mut other = requested;
        other.task_template.container_spec.as_mut().unwrap().env = Some(vec!["A=c".to_owned()]);
        let changed = Comparison::new(&current, &other).unwrap();
        assert_ne!(changed.before, changed.after);
    }
}

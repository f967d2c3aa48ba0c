//! Dry runs for services: computes what a request would change, without applying it.

use std::collections::BTreeMap;

use skep_cluster::api::trial::Change;
use skep_cluster::api::{
    self, CreateServiceRequest, ListNodesRequest, ListTasksRequest, TaskState, UpdateServiceRequest,
};
use skep_cluster::model::{self, is_dirty};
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
    /// [`crate::ErrorKind::BadArgument`], [`crate::ErrorKind::NotSupported`].
    pub(crate) fn new(told: &docker::ServiceSpec, asked: &docker::ServiceSpec) -> Result<Self> {
        let present = service_from_docker::to_proto_spec(told)?;
        let wanted = merge_replacement_spec(&present, asked)?;
        check::validate_service_spec(&wanted)?;
        Ok(Self::from_specs(&present, &wanted))
    }

    fn from_specs(present: &api::ServiceSpec, wanted: &api::ServiceSpec) -> Self {
        Self {
            before: service_to_docker::to_docker_spec(Some(present)),
            after: service_to_docker::to_docker_spec(Some(wanted)),
        }
    }
}

/// The create or update request that gives a service this specification; `id` is set if it already exists.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`], [`crate::ErrorKind::NotSupported`].
pub(crate) fn to_service_change(id: Option<&str>, wanted: &docker::ServiceSpec) -> Result<Change> {
    let spec = service_from_docker::to_proto_spec(wanted)?;
    check::validate_service_spec(&spec)?;
    let spec = Some(spec);
    Ok(match id {
        Some(id) => Change::UpdateService(UpdateServiceRequest {
            r#ref: id.to_owned(),
            spec,
            ..UpdateServiceRequest::default()
        }),
        None => Change::CreateService(CreateServiceRequest { spec }),
    })
}

/// An image pinned for a service, reusable for several services that name it.
#[derive(Debug, Clone, Default)]
pub(crate) struct PinnedImage {
    pub(crate) name: String,
    pub(crate) platforms: Vec<docker::Platform>,
    /// A warning if no registry resolved it.
    pub(crate) warning: Option<String>,
}

impl PinnedImage {
    /// Whether it may replace a service's current image: a registry or this node resolved it. A bare tag could be
    /// anything.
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
        edit: &Edit,
        registries: impl Fn() -> Result<PullOptions, PullError>,
        pinning: Pinning,
    ) -> Result<(String, Comparison, Vec<String>)> {
        let service = self.find_service(name).await?;
        let present = service.spec.clone().unwrap_or_default();
        let mut wanted = present.clone();
        let warnings = self.edit_spec_and_pin_image(&service, &mut wanted, edit, &registries, pinning).await?;
        Ok((service.id, Comparison::from_specs(&present, &wanted), warnings))
    }

    /// Previews the result of [`super::Step::RollBack`] for the service with this ID.
    ///
    /// # Errors
    /// As for the rollback itself.
    pub(crate) async fn preview_service_rollback(&self, name: &str) -> Result<(String, Comparison)> {
        let service = self.find_service(name).await?;
        let comparison =
            Comparison::from_specs(&service.spec.clone().unwrap_or_default(), require_previous_spec(&service, name)?);
        Ok((service.id, comparison))
    }

    /// Pins an image, as it is done for a new service.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid name.
    pub(crate) async fn resolve_pinned_image(&self, name: &str, registries: &PullOptions) -> Result<PinnedImage> {
        let container = api::ContainerSpec { image: name.to_owned(), ..api::ContainerSpec::default() };
        let mut task = api::TaskSpec { container: Some(container), ..api::TaskSpec::default() };
        let warning = self.pin_service_image(&mut task, registries, Pinning::default()).await?;
        let platform = |platform: api::Platform| docker::Platform {
            architecture: Some(platform.architecture),
            os: Some(platform.os),
        };
        let platforms = task.placement.unwrap_or_default().platforms.into_iter().map(platform).collect();
        Ok(PinnedImage { name: task.container.unwrap_or_default().image, platforms, warning })
    }

    /// The names of the tasks that these specifications, keyed by service ID, would replace. Grouped by service name,
    /// in update order.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`].
    pub(crate) async fn tasks_replaced_by(
        &self,
        wanted: &BTreeMap<String, docker::ServiceSpec>,
    ) -> Result<BTreeMap<String, Vec<String>>> {
        let mut replaced = BTreeMap::new();
        if wanted.is_empty() {
            return Ok(replaced);
        }
        let asked = ListTasksRequest { service_ids: wanted.keys().cloned().collect(), ..ListTasksRequest::default() };
        let tasks = self.client().list_tasks(asked).await?.tasks;
        let nodes = self.client().list_nodes(ListNodesRequest {}).await?.nodes.into_iter();
        let nodes: BTreeMap<String, model::Node> = nodes.map(|node| (node.id.clone(), node.into())).collect();
        let mut by_service: BTreeMap<&str, Vec<&api::Task>> = BTreeMap::new();
        for task in tasks.iter().filter(|task| task.desired_state() <= TaskState::Running) {
            by_service.entry(&task.service_id).or_default().push(task);
        }
        let proxy = self.fetch_cluster_object().await?.spec.and_then(|spec| spec.proxy).unwrap_or_default();
        let labelled =
            if proxy.enabled { self.preview_labels(&Vec::from_iter(wanted.values()), &[]).await? } else { None };
        let mut labelled = labelled.unwrap_or_default();
        for (id, spec) in wanted {
            // A first route replaces the tasks that are not on the ingress network.
            let served = spec.name.as_ref().filter(|name| labelled.served_targets.contains(*name));
            let route_ports = resolve_own_routes(spec, false)
                .ports
                .into_values()
                .chain(served.and_then(|name| labelled.ports.remove(name)))
                .flatten()
                .map(api::RoutePort::from)
                .collect();
            let endpoint = Some(api::Endpoint { route_ports, ..api::Endpoint::default() });
            // Newer than every task.
            let (spec_version, changed) = (u64::MAX, Some(service_from_docker::to_proto_spec(spec)?));
            let service: model::Service =
                api::Service { id: id.clone(), spec: changed, spec_version, endpoint, ..api::Service::default() }
                    .into();
            let own = by_service.remove(id.as_str()).unwrap_or_default();
            let models = own.iter().map(|task| with_defaults_filled_in(task, spec)).collect::<Result<Vec<_>>>()?;
            let kept =
                model::within_new_limit(&service, &Vec::from_iter(&models), |task| nodes.get(task.node_id.as_str()));
            let name = spec.name.as_deref().unwrap_or_default();
            let others = own.into_iter().zip(&models).filter(|(_, task)| kept.iter().all(|it| it.id != task.id));
            let dirty = others.filter_map(|(told, task)| {
                let place = (task.state() == TaskState::Running, task.task_slot());
                is_dirty(&service, task, nodes.get(&told.node_id))
                    .then(|| (place, service_to_docker::to_docker_task(told).name_in(name)))
            });
            // What does not run goes first.
            let dirty: BTreeMap<_, _> = dirty.collect();
            replaced.insert(name.to_owned(), dirty.into_values().collect());
        }
        Ok(replaced)
    }
}

/// The task with the defaults that Docker's format fills in, as `service` has them. Otherwise they would look like changes.
fn with_defaults_filled_in(task: &api::Task, service: &docker::ServiceSpec) -> Result<model::Task> {
    let stored = api::ServiceSpec { task: task.spec.clone(), ..api::ServiceSpec::default() };
    let task_template = service_to_docker::to_docker_spec(Some(&stored)).task_template;
    let spec = service_from_docker::to_proto_spec(&docker::ServiceSpec { task_template, ..service.clone() })?.task;
    Ok(api::Task { spec, ..task.clone() }.into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_image_that_nobody_knows_changes_none() {
        let silent = || Some("no registry answers".to_owned());
        for (name, warning, is_certain) in
            [("a@sha256:1", None, true), ("a@sha256:1", silent(), true), ("a", silent(), false)]
        {
            let image = PinnedImage { name: name.to_owned(), warning, ..PinnedImage::default() };
            assert_eq!(image.is_resolved(), is_certain, "{image:?}");
        }
    }

    #[test]
    fn the_same_again_is_no_change() {
        let asked = json!({
            "Name": "web", "Labels": {"a": "b"}, "After": [],
            "TaskTemplate": {"ContainerSpec": {"Image": "nginx", "Env": ["A=b"], "Devices": []}},
        });
        let asked: docker::ServiceSpec = serde_json::from_value(asked).unwrap();
        let told = service_to_docker::to_docker_spec(Some(&service_from_docker::to_proto_spec(&asked).unwrap()));
        let same = Comparison::new(&told, &asked).unwrap();
        assert_eq!(same.before, same.after);
        let mut other = asked;
        other.task_template.container_spec.as_mut().unwrap().env = Some(vec!["A=c".to_owned()]);
        let changed = Comparison::new(&told, &other).unwrap();
        assert_ne!(changed.before, changed.after);
    }
}

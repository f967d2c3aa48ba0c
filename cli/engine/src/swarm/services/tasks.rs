//! Inspects and lists swarm tasks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_cluster_api::{
    self as api, GetNodeRequest, GetTaskRequest, ListNetworksRequest, ListNodesRequest, ListServicesRequest,
    ListTasksRequest, TaskState,
};
use skep_cluster_model::{self as model, is_dirty};

use super::ListServices;
use crate::client::{Swarm, replace_not_found_message};
use crate::convert::{RUNTIME, service_to_docker};
use crate::docker::task::Task;
use crate::error::Result;
use crate::filters::Filters;
use crate::swarm::nodes::ListNodes;

/// Selects the tasks to list; an empty request selects all.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListTasks {
    /// Only tasks of these service IDs.
    pub service_ids: Vec<String>,
    /// Only tasks on these node IDs.
    pub node_ids: Vec<String>,
    /// The supported filter keys are `desired-state`, `id`, `label`, `name`, `node`, `runtime` and `service`.
    pub filters: Filters,
}

/// A task in a list, with its service and node names.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ListedTask {
    /// The task.
    pub task: Task,
    /// The name of the task's service, even if the service was removed.
    pub service: String,
    /// The hostname of the task's node. Empty until the task is assigned to one.
    pub node: String,
}

impl ListTasks {
    /// Rejects invalid filters.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter.
    fn validate_filters(&self) -> Result<()> {
        self.filters.reject_unknown_keys(&["id", "name", "label", "node", "runtime", "service", "desired-state"])?;
        let valid_states = ["running", "ready", "shutdown", "accepted"];
        self.filters.validate_values_with("desired-state", |value| {
            valid_states.iter().any(|state| state.eq_ignore_ascii_case(value))
        })
    }

    /// Builds the list of matching tasks.
    fn build_task_listing(&self, tasks: &[api::Task], names: &NamesById) -> Vec<ListedTask> {
        let listed = tasks.iter().map(|task| (task, names.build_task_listing(task)));
        listed.filter(|(task, listed)| self.matches(task, listed)).map(|(_, listed)| listed).collect()
    }

    fn matches(&self, task: &api::Task, listed_task: &ListedTask) -> bool {
        let empty_labels = BTreeMap::new();
        let labels = task.service_annotations.as_ref().map_or(&empty_labels, |annotations| &annotations.labels);
        let desired = match task.desired_state() {
            TaskState::Running | TaskState::Ready => "running",
            state if state > TaskState::Running => "shutdown",
            _ => "accepted",
        };
        let is_desired_ready = task.desired_state() == TaskState::Ready;
        let matches_desired_state = |value: &str| {
            value.eq_ignore_ascii_case(desired) || is_desired_ready && value.eq_ignore_ascii_case("ready")
        };
        let name = format!("{}.{}", listed_task.task.name_in(&listed_task.service), task.id);
        let filters = &self.filters;
        filters.any_value_matches("id", |id| task.id.starts_with(id))
            && filters.any_value_matches("name", |prefix| name.starts_with(prefix))
            && filters.any_value_matches("node", |node| task.node_id == node || listed_task.node == node)
            && filters
                .any_value_matches("service", |service| task.service_id == service || listed_task.service == service)
            && filters.any_value_matches("desired-state", matches_desired_state)
            && filters.any_value_matches("runtime", |runtime| runtime == RUNTIME)
            && filters.all_labels_match("label", labels)
    }
}

impl Swarm {
    /// Inspects a task.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if there is no such task.
    pub async fn task(&self, name: &str) -> Result<Task> {
        let response = self.client().get_task(GetTaskRequest { r#ref: name.to_owned() }).await;
        let response =
            response.map_err(|error| replace_not_found_message(error, || format!("no such task: {name}")))?;
        let mut task = service_to_docker::to_docker_task(&response.task.unwrap_or_default());
        self.expand_task_networks(std::slice::from_mut(&mut task)).await?;
        Ok(task)
    }

    /// Lists tasks for API clients. Services and nodes may be given by name or id, and must exist. A client that
    /// follows an update uses the `_up-to-date` filter to get only the tasks that need no replacement.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter, [`crate::ErrorKind::NotFound`] if a named service or node does not exist,
    /// or [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn tasks(&self, mut filters: Filters) -> Result<Vec<Task>> {
        let only_current = !filters.take("_up-to-date").is_empty();
        let (mut services, mut node_ids) = (Vec::new(), Vec::new());
        for name in filters.take("service") {
            services.push(self.find_service(&name).await?);
        }
        for name in filters.take("node") {
            let result = self.client().get_node(GetNodeRequest { r#ref: name }).await?;
            node_ids.push(result.node.unwrap_or_default().id);
        }
        let service_ids = services.iter().map(|service| service.id.clone()).collect();
        let request = ListTasks { service_ids, node_ids: node_ids.clone(), filters };
        request.validate_filters()?;
        let list_request =
            ListTasksRequest { service_ids: request.service_ids.clone(), node_ids, ..ListTasksRequest::default() };
        let mut tasks = self.client().list_tasks(list_request).await?.tasks;
        if only_current {
            tasks = self.filter_up_to_date_tasks(tasks, services).await?;
            // Docker's client numbers a job's slots from 0, and would wait forever for slot 0.
            for task in tasks.iter_mut().filter(|task| task.job_iteration.is_some()) {
                task.slot = task.slot.saturating_sub(1);
            }
        }
        // No name lookup is needed: the tasks carry their service's name.
        let task_listing = request.build_task_listing(&tasks, &NamesById::default());
        let mut result: Vec<Task> = task_listing.into_iter().map(|listed_task| listed_task.task).collect();
        self.expand_task_networks(&mut result).await?;
        Ok(result)
    }

    /// The tasks that match their service's current specification. `services` are the tasks' services; if empty, all
    /// are fetched.
    async fn filter_up_to_date_tasks(
        &self,
        tasks: Vec<api::Task>,
        services: Vec<api::Service>,
    ) -> Result<Vec<api::Task>> {
        let services = match services.is_empty() {
            true => self.client().list_services(ListServicesRequest::default()).await?.services,
            false => services,
        };
        let services: BTreeMap<String, model::Service> =
            services.into_iter().map(|service| (service.id.clone(), service.into())).collect();
        let nodes = self.client().list_nodes(ListNodesRequest {}).await?.nodes.into_iter();
        let nodes: BTreeMap<String, model::Node> = nodes.map(|node| (node.id.clone(), node.into())).collect();
        let is_up_to_date = |task: &api::Task| {
            let Some(service) = services.get(&task.service_id) else { return false };
            let node = nodes.get(&task.node_id);
            // Exclude global tasks on drained or down nodes. Otherwise Docker's client would wait for them after a change that replaces no
            // task.
            let is_on_unavailable_node =
                service.spec.mode == model::Mode::Global && node.is_some_and(|node| !node.may_keep_tasks());
            !is_on_unavailable_node && !is_dirty(service, &task.clone().into(), node)
        };
        Ok(tasks.into_iter().filter(is_up_to_date).collect())
    }

    /// Replaces the network ids in tasks by full network objects.
    async fn expand_task_networks(&self, tasks: &mut [Task]) -> Result<()> {
        if tasks.iter().all(|task| task.networks_attachments.is_none()) {
            return Ok(());
        }
        let networks = self.client().list_networks(ListNetworksRequest {}).await?.networks;
        for attachment in tasks.iter_mut().flat_map(|task| task.networks_attachments.iter_mut().flatten()) {
            let id = attachment.network.get("ID").and_then(|id| id.as_str());
            if let Some(network) = networks.iter().find(|network| id == Some(network.id.as_str())) {
                attachment.network = service_to_docker::to_docker_attached_network(network);
            }
        }
        Ok(())
    }

    /// Lists the matching tasks.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter, or [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn list_tasks(&self, request: &ListTasks) -> Result<Vec<ListedTask>> {
        request.validate_filters()?;
        let mut request = request.clone();
        let node_filters = request.filters.take("node");
        for node in self.resolve_self_node_names(&node_filters).await? {
            request.filters.add("node", node);
        }
        let list_request = ListTasksRequest {
            service_ids: request.service_ids.clone(),
            node_ids: request.node_ids.clone(),
            ..ListTasksRequest::default()
        };
        let tasks = self.client().list_tasks(list_request).await?.tasks;
        let services = self.list_services(&ListServices::default()).await?;
        let services = services.into_iter().map(|service| (service.id, service.spec.name.unwrap_or_default()));
        let nodes = self.list_nodes(&ListNodes::default()).await?;
        let nodes = nodes.into_iter().map(|node| (node.id.clone(), node.hostname().to_owned()));
        Ok(request.build_task_listing(&tasks, &NamesById { services: services.collect(), nodes: nodes.collect() }))
    }
}

/// Service and node names by ID.
#[derive(Default)]
struct NamesById {
    services: BTreeMap<String, String>,
    nodes: BTreeMap<String, String>,
}

impl NamesById {
    fn build_task_listing(&self, task: &api::Task) -> ListedTask {
        // A service that was removed is still named in its tasks.
        let recorded_name = task.service_annotations.as_ref().map(|annotations| &annotations.name);
        let service = self.services.get(&task.service_id).or(recorded_name).unwrap_or(&task.service_id);
        let node = self.nodes.get(&task.node_id).unwrap_or(&task.node_id);
        ListedTask { task: service_to_docker::to_docker_task(task), service: service.clone(), node: node.clone() }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::ErrorKind;

    fn task(desired: TaskState) -> api::Task {
        let labels = [("theirs".to_owned(), String::new())].into();
        let mut task = api::Task {
            id: "t1".to_owned(),
            service_id: "s1".to_owned(),
            node_id: "n1".to_owned(),
            slot: 2,
            service_annotations: Some(api::Annotations { name: "web".to_owned(), labels }),
            ..api::Task::default()
        };
        task.set_desired_state(desired);
        task
    }

    fn matches_filters(desired: TaskState, filters: &[(&str, &str)]) -> Result<bool> {
        let mut request = ListTasks::default();
        for (key, value) in filters {
            request.filters.add(*key, *value);
        }
        request.validate_filters()?;
        let names = NamesById { services: BTreeMap::new(), nodes: [("n1".to_owned(), "node1".to_owned())].into() };
        let task = task(desired);
        Ok(request.matches(&task, &names.build_task_listing(&task)))
    }

    #[test]
    fn task_list_filters_select_matching_tasks() {
        for (filters, expected) in [
            (vec![], true),
            (vec![("id", "t")], true),
            (vec![("name", "web.2")], true),
            (vec![("name", "web.2.t1")], true),
            (vec![("name", "eb")], false),
            (vec![("node", "n1")], true),
            (vec![("node", "node1")], true),
            (vec![("node", "node")], false),
            (vec![("service", "web"), ("service", "db")], true),
            (vec![("service", "s1"), ("node", "node2")], false),
            (vec![("runtime", "container")], true),
            (vec![("runtime", "plugin")], false),
            (vec![("label", "theirs")], true),
            (vec![("label", "mine")], false),
        ] {
            assert_eq!(matches_filters(TaskState::Running, &filters).unwrap(), expected, "{filters:?}");
        }
    }

    #[test]
    fn task_desired_state_filter_treats_ready_as_running_and_remove_as_shutdown() {
        for (state, filter) in [
            (TaskState::Running, "running"),
            (TaskState::Ready, "running"),
            (TaskState::Accepted, "accepted"),
            (TaskState::Shutdown, "shutdown"),
            (TaskState::Remove, "shutdown"),
        ] {
            assert!(matches_filters(state, &[("desired-state", filter)]).unwrap(), "{state:?}");
        }
        let refused = matches_filters(TaskState::Running, &[("desired-state", "failed")]).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::BadArgument);
        assert!(matches_filters(TaskState::Running, &[("state", "running")]).is_err());
    }

    #[test]
    fn task_network_attachment_json_includes_network_name() {
        let annotations = Some(api::Annotations { name: "app".to_owned(), ..api::Annotations::default() });
        let spec = Some(api::NetworkSpec { annotations, attachable: true, ..api::NetworkSpec::default() });
        let json = service_to_docker::to_docker_attached_network(&api::Network {
            id: "n1".to_owned(),
            spec,
            ..api::Network::default()
        });
        assert_eq!((json["ID"].as_str(), json["Spec"]["Name"].as_str()), (Some("n1"), Some("app")));
        assert_eq!((json["Spec"].get("Attachable").is_some(), json["Spec"].get("Ingress")), (true, None));
    }

    #[test]
    fn task_list_shows_name_of_removed_service() {
        let nothing = NamesById { services: BTreeMap::new(), nodes: BTreeMap::new() };
        let listed = nothing.build_task_listing(&task(TaskState::Shutdown));
        assert_eq!((listed.service.as_str(), listed.node.as_str()), ("web", "n1"));
    }

    #[test]
    fn task_network_attachment_omits_empty_address() {
        let addresses_for = |address: &str| {
            let networks = vec![api::NetworkAttachment { address: address.to_owned(), ..Default::default() }];
            let converted = service_to_docker::to_docker_task(&api::Task { networks, ..task(TaskState::Running) });
            converted.networks_attachments.unwrap().remove(0).addresses
        };
        assert_eq!(addresses_for("10.0.1.3/24").unwrap(), ["10.0.1.3/24"]);
        assert_eq!(addresses_for(""), None);
    }

    #[test]
    fn desired_state_filter_accepts_displayed_state_names() {
        for (state, filter, expected) in [
            (TaskState::Running, "Running", true),
            (TaskState::Running, "Shutdown", false),
            (TaskState::Ready, "Ready", true),
            (TaskState::Running, "ready", false),
        ] {
            assert_eq!(matches_filters(state, &[("desired-state", filter)]).unwrap(), expected, "{state:?} {filter}");
        }
    }
}

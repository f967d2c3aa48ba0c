//! `GET /networks/ID?verbose=true`: which services are on a network of the swarm, and where their tasks are.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::ErrorKind;
use crate::docker::network::Network;
use crate::docker::service::{PortConfig, Service};
use crate::docker::task::Task;
use crate::engine::Engine;
use crate::error::Result;
use crate::swarm::nodes::ListNodes;
use crate::swarm::services::ListServices;
use crate::swarm::services::tasks::{ListTasks, ListedTask};

impl Engine {
    /// Adds a swarm network's services to its inspect response. Workers know of no services.
    ///
    /// # Errors
    /// The swarm cannot be queried.
    pub async fn add_services(&self, network: &mut Network) -> Result<()> {
        match self.list_services_on_network(&network.id).await {
            Ok(services) => network.services = Some(Some(services)),
            Err(error) if error.kind() == ErrorKind::NotAManager => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn list_services_on_network(&self, network: &str) -> Result<Map<String, Value>> {
        let swarm = self.swarm().await?;
        let services = swarm.list_services(&ListServices::default()).await?;
        let mut task_request = ListTasks::default();
        task_request.filters.add("desired-state", "running");
        let tasks = swarm.list_tasks(&task_request).await?;
        let nodes = swarm.list_nodes(&ListNodes::default()).await?.into_iter();
        let nodes = nodes.map(|node| (node.id, node.status.addr.unwrap_or_default())).collect();
        Ok(network_services_to_json(network, &services, &tasks, &nodes))
    }
}

/// Returns the network's services as JSON, keyed by name. `nodes` maps node IDs to their addresses.
fn network_services_to_json(
    network: &str,
    services: &[Service],
    tasks: &[ListedTask],
    nodes: &BTreeMap<String, String>,
) -> Map<String, Value> {
    let mut services_by_name = Map::new();
    for service in services {
        let service_tasks = tasks
            .iter()
            .map(|listed_task| &listed_task.task)
            .filter(|task| task.service_id.as_ref() == Some(&service.id));
        let service_tasks = service_tasks.filter_map(|task| Some((task, task_address_on_network(network, task)?)));
        let task_entries: Vec<Value> =
            service_tasks.map(|(task, address)| network_task_to_json(service.name(), task, address, nodes)).collect();
        let mut addresses = service.endpoint.virtual_ips.iter().flatten();
        let address = addresses.find(|address| address.network_id.as_deref() == Some(network));
        if address.is_some() || !task_entries.is_empty() {
            let ports: Vec<String> = service.endpoint.ports.iter().flatten().map(format_port).collect();
            let address = strip_prefix_len(address.and_then(|address| address.addr.as_deref()).unwrap_or_default());
            let entry = json!({ "VIP": address, "Ports": ports, "LocalLBIndex": 0, "Tasks": task_entries });
            services_by_name.insert(service.name().to_owned(), entry);
        }
    }
    services_by_name
}

fn network_task_to_json(service: &str, task: &Task, address: &str, nodes: &BTreeMap<String, String>) -> Value {
    let node = task.node_id.as_ref().and_then(|id| nodes.get(id));
    json!({
        "Name": format!("{}.{}", task.name_in(service), task.id),
        "EndpointID": "",
        "EndpointIP": address,
        "Info": { "Host IP": node },
    })
}

fn task_address_on_network<'a>(network: &str, task: &'a Task) -> Option<&'a str> {
    let mut attachments = task.networks_attachments.iter().flatten();
    let matching_attachment =
        attachments.find(|attachment| attachment.network.get("ID").and_then(Value::as_str) == Some(network))?;
    matching_attachment.addresses.iter().flatten().next().map(|address| strip_prefix_len(address))
}

/// An address without its prefix length.
fn strip_prefix_len(address: &str) -> &str {
    address.split('/').next().unwrap_or_default()
}

fn format_port(port: &PortConfig) -> String {
    let port_or_zero = |port: Option<u32>| port.unwrap_or_default();
    format!("Target: {}, Publish: {}", port_or_zero(port.target_port), port_or_zero(port.published_port))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn verbose_network_inspect_lists_attached_services_and_tasks() {
        let service = |name: &str, endpoint: Value| -> Service {
            serde_json::from_value(json!({ "ID": name, "Spec": { "Name": name }, "Endpoint": endpoint })).unwrap()
        };
        let vip = json!({
            "VirtualIPs": [{ "NetworkID": "app", "Addr": "10.0.1.2/24" }],
            "Ports": [{ "TargetPort": 80, "PublishedPort": 8080 }],
        });
        let services = [service("web", vip), service("elsewhere", json!({}))];
        let attached = json!([{ "Network": { "ID": "app" }, "Addresses": ["10.0.1.3/24"] }]);
        let task = json!({ "ID": "t", "ServiceID": "web", "Slot": 1, "NodeID": "n", "NetworksAttachments": attached });
        let task = ListedTask { task: serde_json::from_value(task).unwrap(), ..ListedTask::default() };
        let nodes = BTreeMap::from([("n".to_owned(), "10.99.0.1".to_owned())]);
        let response = network_services_to_json("app", &services, &[task], &nodes);
        assert_eq!(
            Value::Object(response),
            json!({ "web": {
                "VIP": "10.0.1.2",
                "Ports": ["Target: 80, Publish: 8080"],
                "LocalLBIndex": 0,
                "Tasks": [{
                    "Name": "web.1.t", "EndpointID": "", "EndpointIP": "10.0.1.3", "Info": { "Host IP": "10.99.0.1" },
                }],
            } })
        );
    }
}

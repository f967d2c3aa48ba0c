//! Swarm nodes: inspect, list, update, promote, demote and remove.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
pub use skep_cluster_api::DrainMode;
use skep_cluster_api::{
    GetNodeRequest, ListNodesRequest, Node, NodeRole, NodeSpec, RemoveNodeRequest, RootCa, UpdateNodeRequest,
};
use skep_common::names::natural_order;

use crate::ErrorKind;
use crate::client::{Role, Swarm};
use crate::convert::ca::to_docker_tls_info;
use crate::convert::enum_names::EnumName;
use crate::convert::generic_resources;
use crate::docker::{node as docker, reject_unknown_fields, service as docker_service};
use crate::error::{Error, Result};
use crate::filters::Filters;
use crate::time::{rfc3339, timestamp};

/// How many times an update is attempted if it conflicts with concurrent updates.
const UPDATE_ATTEMPTS_MAX: usize = 6;

/// Selects the nodes to list.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListNodes {
    /// The supported filter keys are `id`, `label` (engine labels), `membership`, `name`, `node.label` and `role`.
    pub filters: Filters,
}

impl ListNodes {
    /// Validates the filters without contacting the swarm.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for an invalid filter.
    pub fn check(&self) -> Result<()> {
        self.filters.reject_unknown_keys(&["id", "label", "node.label", "membership", "name", "role"])?;
        for (key, allowed_values) in [("role", ["worker", "manager"]), ("membership", ["accepted", "pending"])] {
            if let Some(value) = self.filters.values(key).iter().find(|value| !allowed_values.contains(&value.as_str()))
            {
                return Err(Error::bad_argument(format!("invalid {key} filter: '{value}'")));
            }
        }
        Ok(())
    }

    fn matches(&self, node: &docker::Node) -> bool {
        let no_labels = BTreeMap::new();
        let filters = &self.filters;
        filters.any_value_matches("id", |id| node.id.starts_with(id))
            && filters.any_value_matches("name", |name| node.hostname().starts_with(name))
            && filters.any_value_matches("role", |role| node.spec.role.as_deref() == Some(role))
            // A node's membership is always `accepted`, because every node with a certificate is a member.
            && filters.any_value_matches("membership", |membership| membership == "accepted")
            && filters.all_labels_match("node.label", node.spec.labels.as_ref().unwrap_or(&no_labels))
            && filters.all_labels_match("label", node.description.engine.labels.as_ref().unwrap_or(&no_labels))
    }
}

/// Changes to a node's specification; a `None` field stays unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeChange {
    /// `active`, `pause` or `drain`.
    pub availability: Option<String>,
    /// What a drain does with a task that cannot run elsewhere.
    #[serde(skip)]
    pub drain_mode: DrainMode,
    /// `worker` or `manager`.
    pub role: Option<String>,
    /// Labels to set.
    pub labels_added: BTreeMap<String, String>,
    /// Keys of existing labels to remove.
    pub labels_removed: Vec<String>,
}

impl NodeChange {
    /// Validates the availability and role without contacting the swarm.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for an unknown availability or role.
    pub fn check(&self) -> Result<()> {
        self.availability.as_deref().map(crate::convert::enum_names::parse_availability).transpose()?;
        self.role.as_deref().map(parse_role).transpose()?;
        Ok(())
    }

    fn apply_to_spec(&self, spec: &mut docker::NodeSpec) -> Result<()> {
        if self.availability.is_some() {
            spec.availability.clone_from(&self.availability);
        }
        if self.role.is_some() {
            spec.role.clone_from(&self.role);
        }
        let labels = spec.labels.get_or_insert_default();
        labels.extend(self.labels_added.clone());
        for key in &self.labels_removed {
            if labels.remove(key).is_none() {
                return Err(Error::not_found(format!("key {key} doesn't exist in node's labels")));
            }
        }
        Ok(())
    }
}

fn parse_role(role: &str) -> Result<NodeRole> {
    NodeRole::from_name(&role.to_ascii_lowercase())
        .ok_or_else(|| Error::bad_argument(format!("invalid role {role:?}, only worker and manager are supported")))
}

impl Swarm {
    /// Inspects a node; the name `self` means the local node.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such node, or [`ErrorKind::NotAManager`] if the local node is not a manager.
    pub async fn node(&self, name: &str) -> Result<docker::Node> {
        let node_id = match name {
            "self" => self.info().await?.node_id,
            name => name.to_owned(),
        };
        let response = self.client().get_node(GetNodeRequest { r#ref: node_id }).await?;
        Ok(to_docker_node(&response.node.unwrap_or_default(), &self.root_ca().await?))
    }

    /// Resolves node names for the managers: `self` means this node.
    ///
    /// # Errors
    /// The agent does not answer.
    pub(crate) async fn resolve_self_node_names(&self, names: &[String]) -> Result<Vec<String>> {
        let mut node_refs = names.to_vec();
        for self_ref in node_refs.iter_mut().filter(|name| *name == "self") {
            *self_ref = self.info().await?.node_id;
        }
        Ok(node_refs)
    }

    /// Lists the matching nodes, sorted by hostname.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for an invalid filter, [`ErrorKind::NotAManager`].
    pub async fn list_nodes(&self, request: &ListNodes) -> Result<Vec<docker::Node>> {
        request.check()?;
        let all_nodes = self.client().list_nodes(ListNodesRequest {}).await?.nodes;
        let root = self.root_ca().await?;
        let mut nodes: Vec<_> =
            all_nodes.iter().map(|node| to_docker_node(node, &root)).filter(|node| request.matches(node)).collect();
        nodes.sort_by(|a, b| natural_order(a.hostname(), b.hostname()).then_with(|| a.id.cmp(&b.id)));
        Ok(nodes)
    }

    /// Replaces a node's specification, provided that the node is still at `version`.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such node, [`ErrorKind::BadArgument`] for an invalid specification, or
    /// [`ErrorKind::OutOfSequence`] if `version` is outdated.
    pub async fn update_node(&self, id: &str, version: u64, request: &docker::NodeSpec) -> Result<()> {
        self.store_node_spec(id, version, from_docker_spec(request)?).await
    }

    async fn store_node_spec(&self, id: &str, version: u64, spec: NodeSpec) -> Result<()> {
        self.client().update_node(UpdateNodeRequest { r#ref: id.to_owned(), version, spec: Some(spec) }).await?;
        Ok(())
    }

    /// Updates a node's specification; after a version conflict, reads it again and retries.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the node or a label to remove does not exist, [`ErrorKind::BadArgument`], or [`ErrorKind::OutOfSequence`]
    /// if every attempt conflicts with a concurrent update.
    pub async fn change_node(&self, name: &str, change: &NodeChange) -> Result<()> {
        let mut attempt = 0;
        loop {
            let docker::Node { id, version, mut spec, .. } = self.node(name).await?;
            change.apply_to_spec(&mut spec)?;
            attempt += 1;
            let spec = NodeSpec { drain_mode: change.drain_mode.into(), ..from_docker_spec(&spec)? };
            match self.store_node_spec(&id, version.index, spec).await {
                Err(error) if attempt < UPDATE_ATTEMPTS_MAX && error.kind() == ErrorKind::OutOfSequence => {}
                update_result => return update_result,
            }
        }
    }

    /// Sets a node's desired role; returns whether it changed.
    ///
    /// # Errors
    /// As [`Swarm::change_node`]; the managers reject demoting a manager that they need.
    pub async fn set_role(&self, name: &str, role: Role) -> Result<bool> {
        if self.node(name).await?.spec.role.as_deref() == Some(role.word()) {
            return Ok(false);
        }
        let role_change = NodeChange { role: Some(role.word().to_owned()), ..NodeChange::default() };
        self.change_node(name, &role_change).await?;
        Ok(true)
    }

    /// Removes a node from the swarm.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such node. The managers may also reject the removal.
    pub async fn remove_node(&self, name: &str, force: bool) -> Result<()> {
        let request = RemoveNodeRequest { r#ref: name.to_owned(), force };
        self.client().remove_node(request).await?;
        Ok(())
    }
}

/// A node as docker's JSON.
fn to_docker_node(node: &Node, root_ca: &RootCa) -> docker::Node {
    let meta = node.meta.unwrap_or_default();
    let node_spec = node.spec.clone().unwrap_or_default();
    let annotations = node_spec.annotations.clone().unwrap_or_default();
    let description = node.description.clone().unwrap_or_default();
    let platform = description.platform.clone().unwrap_or_default();
    let resources = description.resources.clone().unwrap_or_default();
    let status = node.status.clone().unwrap_or_default();
    docker::Node {
        id: node.id.clone(),
        version: docker_service::Version { index: meta.version },
        created_at: rfc3339(timestamp(meta.created_at_ns)),
        updated_at: rfc3339(timestamp(meta.updated_at_ns)),
        spec: docker::NodeSpec {
            name: Some(annotations.name),
            labels: Some(annotations.labels),
            role: Some(node_spec.desired_role().word().to_owned()),
            availability: Some(node_spec.availability().word().to_owned()),
            ..docker::NodeSpec::default()
        },
        description: docker::NodeDescription {
            hostname: Some(description.hostname),
            platform: docker_service::Platform { architecture: Some(platform.architecture), os: Some(platform.os) },
            resources: docker::Resources {
                nano_cpus: Some(resources.nano_cpus),
                memory_bytes: Some(resources.memory_bytes),
                generic_resources: generic_resources::to_docker_generic_resources(&resources),
            },
            engine: docker::EngineDescription {
                engine_version: Some(description.engine_version),
                labels: Some(description.engine_labels),
                plugins: Some(builtin_node_plugins()),
                load_balancer: Some(description.load_balancer),
                devices: Some(description.devices).filter(|devices| !devices.is_empty()),
            },
            tls_info: node.authority.as_ref().map(|authority| to_docker_tls_info(root_ca, authority)),
        },
        status: docker::NodeStatus {
            state: Some(status.state().word().to_owned()),
            message: Some(status.message),
            addr: Some(status.addr),
        },
        manager_status: node.manager_status.as_ref().map(|manager| docker::ManagerStatus {
            leader: manager.leader.then_some(true),
            reachability: Some(manager.reachability().word().to_owned()),
            addr: Some(manager.addr.clone()),
            trouble: Some(manager.trouble.clone()).filter(|error| !error.is_empty()),
        }),
    }
}

/// The plugins built into every node.
fn builtin_node_plugins() -> Vec<docker::Plugin> {
    let plugins_by_kind = crate::host::info::builtin_plugins();
    let plugins = ["Log", "Network", "Volume"].into_iter().flat_map(|plugin_kind| {
        let plugin_names =
            plugins_by_kind.get(plugin_kind).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
        plugin_names.map(move |name| docker::Plugin { kind: Some(plugin_kind.to_owned()), name: Some(name.to_owned()) })
    });
    plugins.collect()
}

/// Converts Docker's request to a node specification. Role and availability are required.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an unknown role or availability.
fn from_docker_spec(request: &docker::NodeSpec) -> Result<NodeSpec> {
    // Portainer repeats the id and version from the URL in the body.
    let mut unknown_fields = request.other.clone();
    unknown_fields.retain(|name, _| !["Id", "Version"].contains(&name.as_str()));
    reject_unknown_fields(&unknown_fields)?;
    let mut spec = NodeSpec::default();
    let annotations = spec.annotations.get_or_insert_default();
    annotations.name = request.name.clone().unwrap_or_default();
    annotations.labels = request.labels.clone().unwrap_or_default();
    spec.set_desired_role(parse_role(request.role.as_deref().unwrap_or_default())?);
    spec.set_availability(crate::convert::enum_names::parse_availability(
        request.availability.as_deref().unwrap_or_default(),
    )?);
    Ok(spec)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_cluster_api::ManagerStatus;

    use super::*;

    #[test]
    fn node_spec_round_trips_and_invalid_fields_are_rejected() {
        let body = serde_json::json!({"Name": "", "Labels": {"dc": "1"}, "Role": "manager", "Availability": "drain"});
        let request: docker::NodeSpec = serde_json::from_value(body.clone()).unwrap();
        let node = Node { spec: Some(from_docker_spec(&request).unwrap()), ..Node::default() };
        assert_eq!(serde_json::to_value(to_docker_node(&node, &RootCa::default()).spec).unwrap(), body);
        for role in [Some("boss".to_owned()), None] {
            let wrong = docker::NodeSpec { role, ..request.clone() };
            assert_eq!(from_docker_spec(&wrong).unwrap_err().kind(), ErrorKind::BadArgument);
        }
        let unknown = serde_json::from_value(serde_json::json!({"Role": "worker", "Taints": ["a"]})).unwrap();
        assert_eq!(from_docker_spec(&unknown).unwrap_err().to_string(), "Taints is not supported: [\"a\"]");
    }

    #[test]
    fn node_json_omits_leader_key_for_followers() {
        let status = ManagerStatus { leader: false, addr: "a".to_owned(), ..ManagerStatus::default() };
        let node = Node { manager_status: Some(status), ..Node::default() };
        let status_json = serde_json::to_value(to_docker_node(&node, &RootCa::default()).manager_status).unwrap();
        assert_eq!(status_json, serde_json::json!({"Reachability": "unknown", "Addr": "a"}));
    }

    fn listed(filters: &[(&str, &str)]) -> Result<bool> {
        let mut request = ListNodes::default();
        for (key, value) in filters {
            request.filters.add(*key, *value);
        }
        request.check()?;
        let labels = |key: &str, value: &str| BTreeMap::from([(key.to_owned(), value.to_owned())]);
        let mut node = docker::Node { id: "abc123".to_owned(), ..docker::Node::default() };
        node.spec.role = Some("manager".to_owned());
        node.spec.labels = Some(labels("zone", "a"));
        node.description.hostname = Some("node1".to_owned());
        node.description.engine.labels = Some(labels("disk", "ssd"));
        Ok(request.matches(&node))
    }

    #[test]
    fn node_list_filters_select_matching_nodes() {
        for (filters, expected) in [
            (vec![], true),
            (vec![("id", "abc")], true),
            (vec![("id", "bc")], false),
            (vec![("name", "node"), ("name", "other")], true),
            (vec![("name", "ode1")], false),
            (vec![("role", "manager")], true),
            (vec![("role", "worker")], false),
            (vec![("role", "worker"), ("role", "manager")], true),
            (vec![("membership", "accepted")], true),
            (vec![("membership", "pending")], false),
            (vec![("node.label", "zone=a"), ("label", "disk")], true),
            (vec![("node.label", "zone=b")], false),
            (vec![("label", "zone")], false),
        ] {
            assert_eq!(listed(&filters).unwrap(), expected, "{filters:?}");
        }
    }

    #[test]
    fn invalid_node_list_filters_are_rejected() {
        for (key, value, expected) in [
            ("role", "boss", "invalid role filter: 'boss'"),
            ("membership", "maybe", "invalid membership filter: 'maybe'"),
            ("state", "ready", "invalid filter 'state'"),
        ] {
            let refused = listed(&[(key, value)]).unwrap_err();
            assert_eq!((refused.to_string().as_str(), refused.kind()), (expected, ErrorKind::BadArgument));
        }
    }

    #[test]
    fn node_update_preserves_unspecified_fields() {
        let labels = |keys: &[&str]| keys.iter().map(|key| ((*key).to_owned(), String::new())).collect();
        let original = docker::NodeSpec {
            role: Some("worker".to_owned()),
            availability: Some("active".to_owned()),
            labels: Some(labels(&["a", "b"])),
            ..docker::NodeSpec::default()
        };
        let mut changed = original.clone();
        NodeChange::default().apply_to_spec(&mut changed).unwrap();
        assert_eq!(changed, original);
        let change = NodeChange {
            availability: Some("drain".to_owned()),
            labels_added: labels(&["c"]),
            labels_removed: vec!["a".to_owned()],
            ..NodeChange::default()
        };
        change.check().unwrap();
        change.apply_to_spec(&mut changed).unwrap();
        assert_eq!((changed.role, changed.labels), (original.role, Some(labels(&["b", "c"]))));
        assert_eq!(changed.availability.as_deref(), Some("drain"));
    }

    #[test]
    fn node_update_rejects_missing_label_and_invalid_role_or_availability() {
        let missing = NodeChange { labels_removed: vec!["x".to_owned()], ..NodeChange::default() };
        let error = missing.apply_to_spec(&mut docker::NodeSpec::default()).unwrap_err();
        assert_eq!(error.to_string(), "key x doesn't exist in node's labels");
        let boss = NodeChange { role: Some("boss".to_owned()), ..NodeChange::default() };
        assert_eq!(
            boss.check().unwrap_err().to_string(),
            "invalid role \"boss\", only worker and manager are supported"
        );
        let asleep = NodeChange { availability: Some("asleep".to_owned()), ..NodeChange::default() };
        assert_eq!(asleep.check().unwrap_err().kind(), ErrorKind::BadArgument);
    }

    #[test]
    fn node_update_body_may_repeat_id_and_version() {
        let body = serde_json::json!({"Id": "n1", "Version": 9, "Role": "worker", "Availability": "drain"});
        assert_eq!(from_docker_spec(&serde_json::from_value(body).unwrap()).unwrap().availability().word(), "drain");
    }
}

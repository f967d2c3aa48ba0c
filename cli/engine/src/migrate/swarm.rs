//! Plans the migration of Docker's swarm objects: networks, configs, secrets, node labels and services. No I/O.

use std::collections::BTreeMap;

use super::inventory::{DockerSwarmInventory, LocalSwarmInventory};
use super::networks;
use super::plan::{Item, Kind, MigrationAction, MigrationWork, Planner, removal_hint};
use crate::docker::blob::{Blob, BlobSpec};
use crate::docker::mount::Mount;
use crate::docker::network::Network;
use crate::docker::node::Node;
use crate::docker::parse_json_time;
use crate::docker::service::{NetworkAttachmentConfig, Service, ServiceSpec};
use crate::error::chain_of;
use crate::services;
use crate::services::compare::Comparison;

/// The reason why swarm objects are not migrated to a node outside a swarm.
const NO_MANAGER: &str = "this node is not a swarm manager: run skep swarm init once docker has released port 2377";
const UNSATISFIABLE_CONSTRAINT: &str = "node.role==none";

impl Planner<'_> {
    /// Plans what services depend on: networks, configs, secrets and node labels.
    pub(super) fn plan_swarm_resources(&mut self) {
        let (docker, local_inventory) = (self.docker, self.local);
        let swarm_networks = docker.networks.iter().filter(|network| networks::is_swarm_scoped(network));
        for network in swarm_networks.filter(|network| !networks::is_builtin(network)) {
            let plan_item = match &docker.swarm {
                Some(_) => self.plan_network(network),
                None => Item::not_needed(
                    Kind::Network,
                    &network.name,
                    "it belongs to the swarm: run this on one of its managers",
                ),
            };
            self.push_swarm_item(plan_item);
        }
        let (empty_local, empty_docker) = (LocalSwarmInventory::default(), DockerSwarmInventory::default());
        let local_swarm = local_inventory.swarm.as_ref().unwrap_or(&empty_local);
        let docker_swarm = docker.swarm.as_ref().unwrap_or(&empty_docker);
        for config in &docker_swarm.configs {
            let (name, kind) = (config.name(), Kind::Config);
            self.push_swarm_item(match local_swarm.configs.iter().find(|local| local.name() == name) {
                Some(local) if local.spec.data == config.spec.data => Item::already_present(kind, name),
                Some(_) => {
                    Item::not_migrated(kind, name, format!("it has other content here: {}", removal_hint(kind, name)))
                }
                None => Item::to_create(kind, name, MigrationWork::Config(Box::new(to_config_spec(config)))),
            });
        }
        for secret in &docker_swarm.secrets {
            let (name, kind) = (secret.name(), Kind::Secret);
            self.push_swarm_item(match local_swarm.secrets.iter().find(|local| local.name() == name) {
                Some(local) if parse_json_time(&local.updated_at) >= parse_json_time(&secret.created_at) => {
                    Item::already_present(kind, name)
                }
                Some(_) => Item::not_migrated(kind, name, format!("docker's is newer: {}", removal_hint(kind, name))),
                None => Item::not_migrated(kind, name, secret_create_hint(secret)),
            });
        }
        for node in &docker_swarm.nodes {
            if let Some(plan_item) = plan_node_labels(node, local_swarm) {
                self.push_swarm_item(plan_item);
            }
        }
    }

    /// Plans the services. They come last, because their tasks may start at once.
    pub(super) fn plan_services(&mut self) {
        let docker = self.docker;
        for service in docker.swarm.iter().flat_map(|swarm| &swarm.services) {
            let plan_item = self.plan_service(service);
            self.push_swarm_item(plan_item);
        }
    }

    /// Adds a swarm object to the migration plan; without a local swarm, it is marked as not migrated.
    fn push_swarm_item(&mut self, item: Item) {
        self.items.push(match item.fate {
            MigrationAction::Comes if self.local.swarm.is_none() => {
                Item::not_migrated(item.kind, &item.name, NO_MANAGER)
            }
            _ => item,
        });
    }

    fn plan_service(&self, service: &Service) -> Item {
        let (name, kind) = (service.name(), Kind::Service);
        let image = service.spec.task_template.container_spec.as_ref().and_then(|it| it.image.as_ref()?.parse().ok());
        let mismatch = named_volumes(&service.spec).find_map(|mount| self.volume_mismatch_reason(&mount.source));
        if let Some(reason) = mismatch.or_else(|| self.image_mismatch_reason(&image?)) {
            return Item::not_migrated(kind, name, reason);
        }
        if let Some(swarm) = &self.local.swarm
            && let Some(local_service) = swarm.services.iter().find(|local| local.name() == name)
        {
            return match self.find_unfinished_step(service, local_service, &swarm.nodes) {
                Some(reason) => Item::not_migrated(kind, name, reason),
                None => Item::already_present(kind, name),
            };
        }
        let mut spec = without_ids(service, &self.docker.networks);
        // Volumes that this Docker host lacks are on other nodes, or are created for each task.
        let exists_in_docker = |name: &String| self.docker.volumes.iter().any(|volume| volume.name == *name);
        let volumes: Vec<String> =
            named_volumes(&spec).map(|mount| mount.source.clone()).filter(exists_in_docker).collect();
        if let Some(reason) = self.find_missing_dependency(&spec, &volumes) {
            return Item::not_migrated(kind, name, reason);
        }
        let mut note = match self.plan_replica_count(service, &mut spec) {
            Ok(replica_note) => replica_note,
            Err(reason) => return Item::not_migrated(kind, name, reason),
        };
        let mut used_volumes = volumes.iter().filter(|_| self.options.start);
        if let Some(reason) = used_volumes.find_map(|volume| self.volume_in_use_reason(volume)) {
            return Item::not_migrated(kind, name, reason);
        }
        let needs_user = named_volumes(&spec).any(|mount| self.may_start_empty(mount));
        if needs_user {
            if let Some(node) = self.local.swarm.as_ref().and_then(|swarm| find_marked_node(name, &swarm.nodes)) {
                let command = format!("skep node update --label-rm {} {}", data_label(name), node.hostname());
                return Item::not_migrated(
                    kind,
                    name,
                    format!("an earlier migration has left a node label: {command}, then run this again"),
                );
            }
            let placement = spec.task_template.placement.get_or_insert_default();
            placement.constraints.get_or_insert_default().push(data_constraint(name));
            note = if note.is_empty() { data_hint(name) } else { format!("{note}; {}", data_hint(name)) };
        }
        match services::check(&spec) {
            Ok(()) => Item {
                needs_user,
                note,
                ..Item::to_create(kind, name, MigrationWork::Service(Box::new(spec), volumes))
            },
            Err(error) => Item::not_migrated(kind, name, chain_of(&error)),
        }
    }

    /// What the user still has to do about a service that is here already.
    fn find_unfinished_step(&self, original: &Service, local: &Service, nodes: &[Node]) -> Option<String> {
        let name = original.name();
        let comparison =
            Comparison::new(&definition(local, &self.local.networks), &definition(original, &self.docker.networks));
        if !comparison.is_ok_and(|it| it.before == it.after) {
            return Some(format!("skep's service of this name differs: skep service rm {name}, then run this again"));
        }
        if waits_for_data(local, nodes) {
            return Some(data_hint(name));
        }
        let count = replicas(&local.spec).filter(|count| *count != desired_replicas(original))?;
        (self.options.start || count > 0).then(|| format!("it has {count} replicas here: {}", scale_hint(original)))
    }

    /// Whether a task could run on a node without this volume's data. A migration sees and copies only the volumes of its own host.
    fn may_start_empty(&self, mount: &Mount) -> bool {
        let driver = mount.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
        let has_device = driver.and_then(|driver| driver.options.as_ref()?.get("device")).is_some();
        let has_other_nodes = self.docker.swarm.as_ref().is_some_and(|swarm| swarm.nodes.len() > 1)
            || self.local.swarm.as_ref().is_some_and(|swarm| swarm.nodes.len() > 1);
        !has_device && (has_other_nodes || self.docker.volumes.iter().all(|volume| volume.name != mount.source))
    }

    /// A dependency of the service that would be missing after the migration.
    fn find_missing_dependency(&self, spec: &ServiceSpec, volumes: &[String]) -> Option<String> {
        let format_missing =
            |resource_kind: &str, name: &str| format!("its {resource_kind} {name} is missing and will not be migrated");
        let attachments = spec.task_template.networks.iter().chain(&spec.networks).flatten();
        let mut networks = attachments.filter_map(|attachment| attachment.target.as_deref());
        if let Some(network) =
            networks.find(|name| !matches!(*name, "host" | "bridge" | "none") && !self.will_have_network(name))
        {
            return Some(format_missing("network", network));
        }
        if let Some(volume) = self.find_missing_volume(volumes.iter().map(String::as_str)) {
            return Some(format_missing("volume", volume));
        }
        let container = spec.task_template.container_spec.as_ref()?;
        let secrets =
            container.secrets.iter().flatten().filter_map(|it| Some((Kind::Secret, it.secret_name.as_ref()?)));
        let configs =
            container.configs.iter().flatten().filter_map(|it| Some((Kind::Config, it.config_name.as_ref()?)));
        let (kind, name) =
            secrets.chain(configs).find(|(kind, name)| !self.will_exist_after_migration(*kind, name, false))?;
        Some(format_missing(kind.word(), name))
    }

    /// Scales a service to zero, unless it is to be started and Docker is not running it; returns a note for the user.
    /// A job is not run again.
    ///
    /// # Errors
    /// The service cannot be scaled to zero.
    fn plan_replica_count(&self, service: &Service, spec: &mut ServiceSpec) -> Result<String, String> {
        let name = service.name();
        let runs_in_docker = has_running_tasks(service);
        if spec.mode.is_job() {
            return Err(job_rerun_hint(name, spec));
        }
        let Some(mode) = &mut spec.mode.replicated else {
            return match self.options.start {
                true if runs_in_docker => Err(global_service_hint(name)),
                true => Ok(String::new()),
                false => Err("its tasks would start at once: add --start".to_owned()),
            };
        };
        let desired_replicas = desired_replicas(service);
        if desired_replicas == 0 || self.options.start && !runs_in_docker {
            mode.replicas = Some(desired_replicas);
            return Ok(String::new());
        }
        mode.replicas = Some(0);
        Ok(format!("without tasks: {}", scale_hint(service)))
    }
}

fn has_running_tasks(service: &Service) -> bool {
    service.service_status.as_ref().is_some_and(|status| status.running_tasks > 0)
}

fn scale_hint(service: &Service) -> String {
    let name = service.name();
    let scale_down =
        if has_running_tasks(service) { format!("docker service scale {name}=0, then ") } else { String::new() };
    format!("{scale_down}skep service scale {name}={}", desired_replicas(service))
}

/// The service's spec with its networks, secrets and configs given by name only. Their IDs and versions differ after the migration.
fn without_ids(service: &Service, networks: &[Network]) -> ServiceSpec {
    let mut spec = service.spec.clone();
    let attachments = spec.task_template.networks.iter_mut().chain(&mut spec.networks).flatten();
    for NetworkAttachmentConfig { target, .. } in attachments {
        if let Some(network) = networks.iter().find(|network| target.as_ref() == Some(&network.id)) {
            *target = Some(network.name.clone());
        }
    }
    let container = spec.task_template.container_spec.get_or_insert_default();
    for reference in container.secrets.iter_mut().chain(&mut container.configs).flatten() {
        (reference.secret_id, reference.config_id, reference.content_version) = (None, None, None);
    }
    spec
}

/// The service's spec without what the migration and its remedies change.
fn definition(service: &Service, networks: &[Network]) -> ServiceSpec {
    let mut spec = without_ids(service, networks);
    spec.mode.replicated.iter_mut().for_each(|mode| mode.replicas = Some(0));
    let constraints = spec.task_template.placement.get_or_insert_default().constraints.get_or_insert_default();
    constraints.retain(|it| *it != data_constraint(service.name()) && it != UNSATISFIABLE_CONSTRAINT);
    spec
}

/// The service's replica count or, if the user scaled it down for the migration, its previous one.
fn desired_replicas(service: &Service) -> u64 {
    let (current, previous) = (replicas(&service.spec), service.previous_spec.as_ref().and_then(replicas));
    current.filter(|count| *count > 0).or(previous).or(current).unwrap_or(1)
}

fn replicas(spec: &ServiceSpec) -> Option<u64> {
    spec.mode.replicated.as_ref()?.replicas
}

fn named_volumes(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    let mounts = spec.task_template.container_spec.iter().flat_map(|container| container.mounts.iter().flatten());
    mounts.filter(|mount| mount.kind == "volume" && !mount.source.is_empty())
}

/// The label with which the user marks the nodes that have a service's volumes.
fn data_label(service: &str) -> String {
    format!("migrated.{service}")
}

fn data_constraint(service: &str) -> String {
    format!("node.labels.{}==true", data_label(service))
}

fn data_hint(service: &str) -> String {
    format!(
        "its tasks wait for their volumes: run skep migrate docker on each node that has them, then skep node update \
         --label-add {}=true NODE",
        data_label(service)
    )
}

/// Whether a migrated service is confined to the nodes that have its volumes, and there is none yet.
fn waits_for_data(service: &Service, nodes: &[Node]) -> bool {
    let constraints =
        service.spec.task_template.placement.as_ref().and_then(|placement| placement.constraints.as_ref());
    constraints.is_some_and(|all| all.contains(&data_constraint(service.name())))
        && find_marked_node(service.name(), nodes).is_none()
}

fn find_marked_node<'a>(service: &str, nodes: &'a [Node]) -> Option<&'a Node> {
    nodes.iter().find(|node| node.spec.labels.as_ref().is_some_and(|labels| labels.contains_key(&data_label(service))))
}

fn to_config_spec(config: &Blob) -> BlobSpec {
    BlobSpec { driver: None, ..config.spec.clone() }
}

/// The command that recreates a secret; Docker exposes everything but its content.
fn secret_create_hint(secret: &Blob) -> String {
    let labels = secret.spec.labels.iter().flatten().map(|(key, value)| format!("--label '{key}={value}' "));
    let driver = secret.spec.templating.as_ref().and_then(|driver| driver.name.as_ref());
    let driver = driver.map(|name| format!("--template-driver {name} ")).unwrap_or_default();
    let labels = labels.collect::<String>();
    format!("docker does not reveal its content: skep secret create {labels}{driver}{} FILE", secret.name())
}

/// The command that reruns a job.
fn job_rerun_hint(name: &str, spec: &ServiceSpec) -> String {
    let mode = if spec.mode.global_job.is_some() { "global-job" } else { "replicated-job" };
    let container = spec.task_template.container_spec.as_ref();
    let image = container.and_then(|container| container.image.as_deref()).unwrap_or("IMAGE");
    format!(
        "it is a job, and would be done again: if it is to, skep service create --mode {mode} --name {name} {image}, with the \
         other flags that it had"
    )
}

/// The commands that the user runs to migrate a global service. They add a constraint that no node meets, so that Docker stops the tasks
/// and the service is migrated without any.
fn global_service_hint(name: &str) -> String {
    format!(
        "docker runs it: docker service update --constraint-add {UNSATISFIABLE_CONSTRAINT} {name}, run this again, then skep service update \
         --constraint-rm {UNSATISFIABLE_CONSTRAINT} {name}"
    )
}

/// Plans the migration of a Docker node's labels, if it has any.
fn plan_node_labels(node: &Node, local_swarm: &LocalSwarmInventory) -> Option<Item> {
    let docker_labels: BTreeMap<String, String> = node.spec.labels.clone().filter(|labels| !labels.is_empty())?;
    let name = node.hostname();
    let Some(local_node) = local_swarm.nodes.iter().find(|candidate| candidate.hostname() == name) else {
        return Some(Item::not_migrated(
            Kind::Node,
            name,
            "it has labels, and is not in this swarm: skep swarm join, then run this again",
        ));
    };
    let has_label = |(key, value): (&String, &String)| {
        local_node.spec.labels.as_ref().and_then(|labels| labels.get(key)) == Some(value)
    };
    Some(match docker_labels.iter().all(has_label) {
        true => Item::already_present(Kind::Node, name),
        false => {
            let formatted_labels: Vec<String> =
                docker_labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
            Item::to_create(Kind::Node, name, MigrationWork::Labels(docker_labels))
                .with_note(format!("gets labels: {}", formatted_labels.join(", ")))
        }
    })
}

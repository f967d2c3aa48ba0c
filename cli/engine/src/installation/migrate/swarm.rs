//! Plans the migration of Docker's swarm objects: networks, configs, secrets, node labels and services. No I/O.

use std::collections::BTreeSet;

use skep_cluster_model::DATA_LABEL;

use super::inventory::{DockerSwarmInventory, is_down};
use super::local::LocalSwarmInventory;
use super::networks;
use super::plan::{Homes, Item, Kind, MigrationAction, MigrationWork, Planner, ServiceCreation, removal_hint};
use crate::docker::blob::{Blob, BlobSpec};
use crate::docker::mount::Mount;
use crate::docker::network::Network;
use crate::docker::node::Node;
use crate::docker::parse_json_time;
use crate::docker::service::{NetworkAttachmentConfig, Service, ServiceSpec};
use crate::error::chain_of;
use crate::host::volumes::SOURCE_LABEL;
use crate::swarm::blobs::BlobKind;
use crate::swarm::nodes::NodeChange;
use crate::swarm::services;
use crate::swarm::services::compare::Comparison;

/// The reason why swarm objects are not migrated to a node outside a swarm.
const NO_MANAGER: &str = "this node is not a manager of a skep swarm: stop dockerd, run skep swarm init or join as a manager, and \
                          then run skep migrate docker --switch";
const UNSATISFIABLE_CONSTRAINT: &str = "node.role==none";

impl Planner<'_> {
    /// Plans what services depend on: networks, configs, secrets and node labels.
    pub(super) fn plan_swarm_resources(&mut self) {
        let (docker, local_inventory) = (self.docker, self.local);
        let swarm_networks = docker.networks.iter().filter(|network| networks::is_swarm_scoped(network));
        for network in swarm_networks.filter(|network| !networks::is_builtin(network)) {
            // A worker leaves these to the managers.
            if docker.swarm.is_some() {
                self.push_swarm_item(self.plan_network(network));
            }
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
                None => Item::to_create(kind, name, MigrationWork::Blob(BlobKind::Config, Box::new(to_spec(config)))),
            });
        }
        for secret in &docker_swarm.secrets {
            let (name, kind) = (secret.name(), Kind::Secret);
            self.push_swarm_item(match local_swarm.secrets.iter().find(|local| local.name() == name) {
                Some(local) if parse_json_time(&local.updated_at) >= parse_json_time(&secret.created_at) => {
                    Item::already_present(kind, name)
                }
                Some(_) => Item::not_migrated(kind, name, format!("docker's is newer: {}", removal_hint(kind, name))),
                None => self.plan_new_secret(secret, docker_swarm),
            });
        }
        for node in docker_swarm.nodes.iter().filter(|node| !is_down(node)) {
            if let Some(plan_item) = self.plan_node(node, local_swarm) {
                self.push_swarm_item(plan_item);
            }
        }
    }

    /// Docker reveals a secret only to the tasks that use it.
    fn plan_new_secret(&self, secret: &Blob, swarm: &DockerSwarmInventory) -> Item {
        let (name, kind) = (secret.name(), Kind::Secret);
        if let Some(content) = self.local.secrets.get(&secret.id) {
            let spec = BlobSpec { data: Some(content.clone()), ..to_spec(secret) };
            return Item::to_create(kind, name, MigrationWork::Blob(BlobKind::Secret, Box::new(spec)));
        }
        let uses_it = |service: &&Service| {
            let references =
                service.spec.task_template.container_spec.iter().flat_map(|it| it.secrets.iter().flatten());
            references.into_iter().any(|reference| reference.secret_id.as_ref() == Some(&secret.id))
        };
        let users = Vec::from_iter(swarm.services.iter().filter(uses_it));
        let is_plain = secret.spec.templating.is_none() && secret.spec.driver.is_none();
        let host = users
            .iter()
            .flat_map(|service| swarm.task_hosts(service))
            .find(|it| is_plain && *it != self.docker.info.name);
        let file = self.local.secrets_directory.join(&secret.id);
        let file = file.display();
        let remedy = host
            .map(|host| format!("run scp {host}:{file} {file} after {host} is prepared and before it switches, or "));
        let reason = format!(
            "docker does not reveal its content on this node: {}write the content to {file}. Then run this again",
            remedy.unwrap_or_default()
        );
        Item { needs_user: !users.is_empty(), ..Item::not_needed(kind, name, &reason) }
    }

    /// Plans the labels and the availability of a Docker node, unless it has the defaults.
    fn plan_node(&self, node: &Node, local_swarm: &LocalSwarmInventory) -> Option<Item> {
        let (name, labels_added) = (node.hostname(), node.spec.labels.clone().unwrap_or_default());
        let availability = node.spec.availability.clone().filter(|availability| availability != "active");
        let settings = labels_added.iter().map(|(key, value)| format!("{key}={value}")).chain(availability.clone());
        let settings = Some(Vec::from_iter(settings).join(", ")).filter(|settings| !settings.is_empty())?;
        let has_settings = |local: &Node| {
            labels_added.iter().all(|(key, value)| local.spec.labels.as_ref().and_then(|it| it.get(key)) == Some(value))
                && (availability.is_none() || availability == local.spec.availability)
        };
        Some(match local_swarm.nodes.iter().find(|local| local.hostname() == name).map(has_settings) {
            Some(true) => Item::already_present(Kind::Node, name),
            None if self.local.swarm.is_some() => Item::not_migrated(
                Kind::Node,
                name,
                format!("it has {settings}, and is not in this swarm: skep swarm join, then run this again"),
            ),
            _ => {
                let change = NodeChange { labels_added, availability, ..NodeChange::default() };
                Item::to_create(Kind::Node, name, MigrationWork::Node(change)).with_note(format!("gets {settings}"))
            }
        })
    }

    /// Plans the services. They come last, because their tasks may start at once.
    pub(super) fn plan_services(&mut self) {
        let docker = self.docker;
        for service in docker.swarm.iter().flat_map(|swarm| &swarm.services) {
            let plan_item = self.plan_service(service);
            self.push_swarm_item(plan_item);
        }
    }

    /// Adds a swarm object to the migration plan. It needs a manager.
    fn push_swarm_item(&mut self, item: Item) {
        self.items.push(match item.fate {
            MigrationAction::Comes if self.defers_swarm() => item.deferred(),
            MigrationAction::Comes if self.local.swarm.is_none() => {
                Item::not_migrated(item.kind, &item.name, NO_MANAGER)
            }
            _ => item,
        });
    }

    fn plan_service(&self, service: &Service) -> Item {
        let (name, kind) = (service.name(), Kind::Service);
        if service.spec.mode.is_job() {
            return Item::not_needed(kind, name, &job_rerun_hint(name, &service.spec));
        }
        if self.has_ended(service) && service.spec.mode.replicated.is_none() {
            return Item::not_needed(kind, name, "its tasks have ended, and would run again: deploy it if they should");
        }
        let image = service.spec.task_template.container_spec.as_ref().and_then(|it| it.image.as_ref()?.parse().ok());
        let obstacle = self.find_volume_obstacle(named_volumes(&service.spec).map(|mount| mount.source.as_str()));
        if let Some(reason) = obstacle.or_else(|| self.image_mismatch_reason(&image?)) {
            return Item::not_migrated(kind, name, reason);
        }
        let local_service =
            self.local.swarm.iter().flat_map(|swarm| &swarm.services).find(|local| local.name() == name);
        let planned = match local_service {
            Some(local) => self.find_unfinished_step(service, local).map_or(Ok(()), Err).map(|()| {
                let repeated = self.is_switch.then(|| self.plan_service_creation(service, true).ok());
                repeated.flatten().unwrap_or_else(|| Item::already_present(kind, name))
            }),
            None => self.plan_service_creation(service, false),
        };
        let is_awaited = self.docker.swarm.as_ref().is_some_and(|swarm| swarm.has_running_task(service));
        planned.map_or_else(|reason| Item::not_migrated(kind, name, reason), |item| Item { is_awaited, ..item })
    }

    fn has_ended(&self, service: &Service) -> bool {
        self.docker.swarm.as_ref().is_some_and(|swarm| swarm.has_ended(service))
    }

    fn plan_service_creation(&self, service: &Service, exists: bool) -> Result<Item, String> {
        if named_volumes(&service.spec).any(|mount| mount.source.contains(".Task.Slot"))
            && self.docker.swarm.as_ref().is_some_and(|swarm| swarm.has_slot_gap(service))
        {
            let reason = "its replicas' numbers have a gap, and skep's have none, so a replica would get another's volume: scale it up in \
                          docker until the gap is closed";
            return Err(reason.to_owned());
        }
        let mut spec = self.portable_spec(service, &self.docker.networks);
        // Volumes that this Docker host lacks are on other nodes, or are created for each task.
        let names = named_volumes(&spec).map(|mount| mount.source.clone());
        let local_volumes = Vec::from_iter(names.filter(|name| self.docker.volume(name).is_some()));
        let in_use = local_volumes.iter().filter(|_| self.options.start).find_map(|it| self.volume_in_use_reason(it));
        self.find_missing_dependency(&spec).or(in_use).map_or(Ok(()), Err)?;
        let (mut notes, mut homes) = (Vec::new(), Homes::default());
        notes.extend(self.has_ended(service).then(|| "its tasks have ended, so it gets no replicas".to_owned()));
        if !self.defers_swarm() {
            notes.extend(self.plan_replica_count(service, &mut spec)?);
            homes = self.find_homes(service, &mut spec)?;
        }
        notes.extend(
            (!homes.hosts.is_empty()).then(|| format!("it gets volume affinity for {}", homes.hosts.join(", "))),
        );
        notes.extend(self.warn_of_rescheduling(service));
        services::check(&spec).map_err(|error| chain_of(&error))?;
        let nodes = self.docker.swarm.iter().flat_map(|swarm| &swarm.nodes);
        let may_use_copy = BTreeSet::from_iter(nodes.map(|node| &node.description.platform.architecture)).len() <= 1;
        let local_volumes = if self.options.start { local_volumes } else { Vec::new() };
        let creation = ServiceCreation { spec, local_volumes, homes, exists, may_use_copy };
        Ok(Item::to_create(Kind::Service, service.name(), MigrationWork::Service(Box::new(creation)))
            .with_note(notes.join("; ")))
    }

    /// Makes a service's tasks follow their data in a swarm of several nodes, and returns the copies that its replicas should get. A copy
    /// is held until its node has switched, so a task waits there.
    ///
    /// # Errors
    /// A node on which Docker has run a task has no copy, so a task could start empty.
    fn find_homes(&self, service: &Service, spec: &mut ServiceSpec) -> Result<Homes, String> {
        let (Some(docker), Some(swarm)) = (&self.docker.swarm, &self.local.swarm) else { return Ok(Homes::default()) };
        let (hosts, mut homes) =
            (self.local.task_hosts.get(service.name()).cloned().unwrap_or_default(), Homes::default());
        let has_other_nodes = docker.nodes.len() > 1 || swarm.nodes.len() > 1;
        for Mount { source: name, .. } in
            named_volumes(&service.spec).filter(|it| has_other_nodes && is_on_one_node(it))
        {
            let is_meant =
                |found: &str| name.split_once("{{").map_or(found == name, |(prefix, _)| found.starts_with(prefix));
            let mut is_shared_storage = !hosts.is_empty();
            for host in &hosts {
                let mut found = swarm.volumes.get(host).into_iter().flatten().filter(|it| is_meant(&it.name));
                let is_device = found.clone().any(|it| it.options.as_ref().is_some_and(|it| it.contains_key("device")));
                let is_copy = found.any(|it| it.labels.as_ref().is_some_and(|it| it.contains_key(SOURCE_LABEL)));
                let is_coming =
                    *host == self.docker.info.name && self.docker.volumes.iter().any(|it| is_meant(&it.name));
                if !is_device && !is_copy && !is_coming {
                    return Err(format!(
                        "its volume {name} is on {host}, which has no copy or does not answer in this swarm: run skep migrate docker \
                         and skep swarm join there, then run this again"
                    ));
                }
                is_shared_storage &= is_device;
            }
            if spec.mode.replicated.is_some() && !is_shared_storage && *spec.volume_affinity.get_or_insert(true) {
                homes.hosts.clone_from(&hosts);
                homes.volumes.extend((!name.contains("{{")).then(|| name.clone()));
            }
        }
        // The hosts show whether the replicas have had one copy or several.
        if !homes.volumes.is_empty() && self.desired_replicas(service) > 1 {
            let layout = if hosts.len() > 1 { "separate" } else { "shared" };
            spec.labels.get_or_insert_default().entry(DATA_LABEL.to_owned()).or_insert_with(|| layout.to_owned());
        }
        Ok(homes)
    }

    /// Docker's managers replace the tasks of a node that stops, for as long as most of them run.
    fn warn_of_rescheduling(&self, service: &Service) -> Option<String> {
        let mut constraints =
            service.spec.task_template.placement.iter().flat_map(|it| it.constraints.iter().flatten());
        let is_free = constraints.all(|it| it.starts_with("node.role")) && replicas(&service.spec) == Some(1);
        let has_other_nodes = self.docker.swarm.as_ref().is_some_and(|swarm| swarm.nodes.len() > 1);
        let host = self.local.task_hosts.get(service.name())?.first()?;
        (is_free && has_other_nodes && self.defers_swarm() && named_volumes(&service.spec).any(is_on_one_node)).then(|| {
            format!(
                "docker may move it to an empty volume while the nodes stop or start, so first run docker service update \
                 --constraint-add node.hostname=={host} {}",
                service.name()
            )
        })
    }

    /// What the user still has to do about a service that is here already.
    fn find_unfinished_step(&self, original: &Service, local: &Service) -> Option<String> {
        let name = original.name();
        let comparison = Comparison::new(
            &self.definition(local, &self.local.networks),
            &self.definition(original, &self.docker.networks),
        );
        if !comparison.is_ok_and(|it| it.before == it.after) {
            return Some(format!("skep's service of this name differs: skep service rm {name}, then run this again"));
        }
        let count = replicas(&local.spec).filter(|count| *count != self.desired_replicas(original))?;
        (self.options.start || count > 0)
            .then(|| format!("it has {count} replicas here: {}", self.scale_hint(original)))
    }

    /// A dependency of the service that would be missing after the migration.
    fn find_missing_dependency(&self, spec: &ServiceSpec) -> Option<String> {
        let format_missing =
            |resource_kind: &str, name: &str| format!("its {resource_kind} {name} is missing and will not be migrated");
        let attachments = spec.task_template.networks.iter().chain(&spec.networks).flatten();
        let mut networks = attachments.filter_map(|attachment| attachment.target.as_deref());
        if let Some(network) =
            networks.find(|name| !matches!(*name, "host" | "bridge" | "none") && !self.will_have_network(name))
        {
            return Some(format_missing("network", network));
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
    ///
    /// # Errors
    /// The service cannot be scaled to zero.
    fn plan_replica_count(&self, service: &Service, spec: &mut ServiceSpec) -> Result<Option<String>, String> {
        let runs_in_docker = has_running_tasks(service);
        let Some(mode) = &mut spec.mode.replicated else {
            return match self.options.start {
                true if runs_in_docker => Err(global_service_hint(service.name())),
                true => Ok(None),
                false => Err("its tasks would start at once: use --switch".to_owned()),
            };
        };
        let desired_replicas = self.desired_replicas(service);
        let starts = desired_replicas == 0 || self.options.start && !runs_in_docker;
        mode.replicas = Some(if starts { desired_replicas } else { 0 });
        Ok((!starts).then(|| format!("without tasks: {}", self.scale_hint(service))))
    }

    fn scale_hint(&self, service: &Service) -> String {
        let name = service.name();
        let scale_down =
            if has_running_tasks(service) { format!("docker service scale {name}=0, then ") } else { String::new() };
        format!("{scale_down}skep service scale {name}={}", self.desired_replicas(service))
    }

    /// The service's replica count or, if the user has scaled it down since the migration began, its previous one.
    fn desired_replicas(&self, service: &Service) -> u64 {
        if self.has_ended(service) {
            return 0;
        }
        let has_run = !self.is_switch && self.local.task_hosts.contains_key(service.name());
        let (current, previous) = (replicas(&service.spec), service.previous_spec.as_ref().and_then(replicas));
        current.filter(|count| *count > 0).or(previous.filter(|_| has_run)).or(current).unwrap_or(1)
    }

    /// The service's spec with its networks, secrets, configs and nodes given by name. Their IDs and versions differ after the migration.
    fn portable_spec(&self, service: &Service, networks: &[Network]) -> ServiceSpec {
        let mut spec = service.spec.clone();
        let attachments = spec.task_template.networks.iter_mut().chain(&mut spec.networks).flatten();
        for NetworkAttachmentConfig { target, .. } in attachments {
            if let Some(network) = networks.iter().find(|network| target.as_ref() == Some(&network.id)) {
                *target = Some(network.name.clone());
            }
        }
        for constraint in spec.task_template.placement.iter_mut().flat_map(|it| it.constraints.iter_mut().flatten()) {
            let mut nodes = self.docker.swarm.iter().flat_map(|swarm| &swarm.nodes);
            if let Some(node) = nodes.find(|node| constraint.starts_with("node.id") && constraint.ends_with(&node.id)) {
                *constraint = constraint.replacen("node.id", "node.hostname", 1).replace(&node.id, node.hostname());
            }
        }
        let container = spec.task_template.container_spec.get_or_insert_default();
        for reference in container.secrets.iter_mut().chain(&mut container.configs).flatten() {
            (reference.secret_id, reference.config_id, reference.content_version) = (None, None, None);
        }
        spec
    }

    /// The service's spec without what the migration and its remedies change.
    fn definition(&self, service: &Service, networks: &[Network]) -> ServiceSpec {
        let mut spec = ServiceSpec { volume_affinity: None, ..self.portable_spec(service, networks) };
        spec.mode.replicated.iter_mut().for_each(|mode| mode.replicas = Some(0));
        spec.labels.get_or_insert_default().remove(DATA_LABEL);
        if let Some(image) = spec.labels.get_or_insert_default().remove(SOURCE_LABEL) {
            spec.task_template.container_spec.get_or_insert_default().image = Some(image);
        }
        let constraints = spec.task_template.placement.get_or_insert_default().constraints.get_or_insert_default();
        constraints.retain(|it| *it != UNSATISFIABLE_CONSTRAINT);
        spec
    }
}

fn has_running_tasks(service: &Service) -> bool {
    service.service_status.as_ref().is_some_and(|status| status.running_tasks > 0)
}

fn replicas(spec: &ServiceSpec) -> Option<u64> {
    spec.mode.replicated.as_ref()?.replicas
}

pub(super) fn named_volumes(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    let mounts = spec.task_template.container_spec.iter().flat_map(|container| container.mounts.iter().flatten());
    mounts.filter(|mount| mount.kind == "volume" && !mount.source.is_empty())
}

/// Whether a named volume keeps its files on a node's disk, and outlives a task.
fn is_on_one_node(mount: &Mount) -> bool {
    let driver = mount.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
    let has_option = |name| driver.and_then(|driver| driver.options.as_ref()).is_some_and(|it| it.contains_key(name));
    matches!(driver.and_then(|driver| driver.name.as_deref()), None | Some("" | "local"))
        && !["type", "device"].into_iter().any(has_option)
        && ![".Task.ID", ".Task.Name"].iter().any(|field| mount.source.contains(field))
}

fn to_spec(blob: &Blob) -> BlobSpec {
    BlobSpec { driver: None, ..blob.spec.clone() }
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

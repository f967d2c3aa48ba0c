//! Computes the migration plan: a pure function of Docker's inventory and the local one.
//!
//! Invariants:
//! - **No local object is changed that has been used since a migration made it.** The others follow Docker's.
//! - An object whose dependency is not migrated is not migrated either: a container whose volume is missing would start
//!   with an empty one.
//! - A name is no proof of content: a local object that differs from Docker's is refused.
//! - The migration is incomplete while any object is left behind, except one that nothing on this host needs.

use std::collections::BTreeMap;
use std::path::PathBuf;

use skep_image::Reference;

use super::copies::Writers;
use super::inventory::{DockerInventory, Image, copy_name};
use super::local::{Drafts, LocalInventory};
use super::{containers, networks, observed};
use crate::docker::blob::BlobSpec;
use crate::docker::container::Container;
use crate::docker::network::{self, Network};
use crate::docker::service::ServiceSpec;
use crate::docker::volume;
use crate::error::{Error, Result};
use crate::host::containers::CreateContainer;
use crate::swarm::AgentProgram;
use crate::swarm::blobs::BlobKind;
use crate::swarm::nodes::NodeChange;

/// Images requested in one batch. Their shared layers are transferred once, and an interruption loses at most one
/// batch.
const IMAGE_BATCH_SIZE: usize = 16;
pub(super) const UNUSED: &str = "it has no name, and no container uses it";

/// A category of objects to migrate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// Migrate Docker's images.
    Images,
    /// Migrate Docker's volumes.
    Volumes,
    /// Local networks.
    Networks,
    /// Standalone containers.
    Containers,
    /// Swarm objects.
    Swarm,
}

impl Part {
    /// Parses a category name.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if the name is not a known category.
    pub fn read(name: &str) -> Result<Self> {
        Ok(match name {
            "images" => Self::Images,
            "volumes" => Self::Volumes,
            "networks" => Self::Networks,
            "containers" => Self::Containers,
            "swarm" => Self::Swarm,
            _ => {
                return Err(Error::bad_argument(format!(
                    "cannot migrate {name:?}: use images, volumes, networks, containers or swarm"
                )));
            }
        })
    }
}

/// How volumes are migrated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum VolumeMode {
    /// Each Docker volume's files are copied into a new skep volume.
    #[default]
    Copy,
    /// The volumes' files stay in Docker's data root, and are bind-mounted from there.
    Reference,
}

impl VolumeMode {
    /// Parses a mode name.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if the name is not a known mode.
    pub fn read(name: &str) -> Result<Self> {
        match name {
            "copy" => Ok(Self::Copy),
            "reference" => Ok(Self::Reference),
            _ => Err(Error::bad_argument(format!("invalid volume mode {name:?}: use copy or reference"))),
        }
    }
}

/// What to migrate, and how.
#[derive(Debug, Clone, Default)]
pub struct MigrationOptions {
    /// The categories to migrate; empty means all.
    pub only: Vec<Part>,
    /// How volumes are migrated.
    pub volumes: VolumeMode,
    /// Copy volumes even while Docker containers write to them.
    pub live: bool,
    /// Start the migrated workloads that an earlier plan has seen running, and that Docker no longer runs.
    pub start: bool,
    /// The names of the differences from Docker that the user accepts, also for later runs.
    pub accept: Vec<String>,
}

/// The kind of a Docker object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// An image.
    Image,
    /// A volume.
    Volume,
    /// A local or swarm network.
    Network,
    /// A container.
    Container,
    /// A config of the swarm.
    Config,
    /// A secret of the swarm.
    Secret,
    /// The labels of a node of the swarm.
    Node,
    /// A service of the swarm.
    Service,
}

impl Kind {
    /// The name of the object kind.
    pub fn word(self) -> &'static str {
        match self {
            Self::Image => "image",
            Self::Volume => "volume",
            Self::Network => "network",
            Self::Container => "container",
            Self::Config => "config",
            Self::Secret => "secret",
            Self::Node => "node",
            Self::Service => "service",
        }
    }
}

/// The planned action for a Docker object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MigrationAction {
    /// The object will be created in skep.
    Comes,
    /// The object already exists in skep.
    Here,
    /// The object cannot be migrated.
    Stays,
}

impl MigrationAction {
    /// The name of the migration action.
    pub fn word(self) -> &'static str {
        match self {
            Self::Comes => "create",
            Self::Here => "none",
            Self::Stays => "impossible",
        }
    }
}

/// A Docker object and its planned action.
#[derive(Debug)]
pub struct Item {
    /// The object's kind.
    pub kind: Kind,
    /// The object's name in Docker.
    pub name: String,
    /// The planned action.
    pub fate: MigrationAction,
    /// A note for the user. For an object that is not migrated: why, and what to do.
    pub note: String,
    pub(super) work: Option<MigrationWork>,
    /// Whether the migration is incomplete until the user follows the note.
    pub(super) needs_user: bool,
    /// Whether the work has to wait for the switch.
    pub(super) is_deferred: bool,
    /// Whether it is a service that must have its tasks after the switch, because Docker's had some.
    pub(super) is_awaited: bool,
}

/// The operation that migrates an object.
#[derive(Debug)]
pub(super) enum MigrationWork {
    /// Removes what an earlier run has created.
    Discard(Drafts),
    /// One of Docker's images, and its local names.
    Image(Image, Vec<Reference>),
    /// Additional names for a local image.
    Names(String, Vec<Reference>),
    /// Creates a volume that mounts existing files, without copying them.
    Volume(Box<volume::CreateRequest>),
    /// Brings the Docker volume's files to a local volume.
    Files(VolumeCopy),
    Network(Box<network::CreateRequest>),
    Container(ContainerCreation),
    /// Starts an existing local container.
    Start(Start),
    Blob(BlobKind, Box<BlobSpec>),
    Node(NodeChange),
    Service(Box<ServiceCreation>),
    /// Leaves the swarm.
    Leave(AgentProgram),
    /// Stops a local container.
    Stop {
        is_copy: bool,
    },
    /// Returns a volume's files to this directory of Docker's.
    Return(String),
}

/// The source directory and the metadata of a Docker volume that the migration copies into skep.
#[derive(Debug)]
pub(super) struct VolumeCopy {
    pub(super) from: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) is_anonymous: bool,
    pub(super) writers: Writers,
}

/// What a container needs before it starts.
#[derive(Debug)]
pub(super) struct Start {
    /// The containers that must be healthy.
    pub(super) after: Vec<String>,
    /// The volumes that must have Docker's data.
    pub(super) volumes: Vec<String>,
    /// The directory with what Docker's container has written outside its mounts.
    pub(super) layer: Option<PathBuf>,
}

#[derive(Debug)]
pub(super) struct ServiceCreation {
    pub(super) spec: ServiceSpec,
    /// This node's volumes that must have Docker's data first.
    pub(super) local_volumes: Vec<String>,
    pub(super) homes: Homes,
    /// Whether an earlier run has created it, and may have been killed before it assigned the volumes.
    pub(super) exists: bool,
    /// Whether one copy of the image serves all nodes.
    pub(super) may_use_copy: bool,
}

/// Where the replicas of a service have their data.
#[derive(Debug, Default)]
pub(super) struct Homes {
    /// Those whose names are no templates.
    pub(super) volumes: Vec<String>,
    /// By replica; empty if the service gets no volume affinity.
    pub(super) hosts: Vec<String>,
}

/// A container to create.
#[derive(Debug)]
pub(super) struct ContainerCreation {
    pub(super) request: Box<CreateContainer>,
    /// The container's image in Docker, whatever name that image has in skep.
    pub(super) image: Image,
    /// The volumes that must exist first.
    pub(super) volumes: Vec<String>,
    /// What Docker Compose has asked for, if it created the container.
    pub(super) compose_request: Option<Box<CreateContainer>>,
    /// As in [`Start`], for a container that does not run in Docker and is not started.
    pub(super) layer: Option<PathBuf>,
    /// `None` if the migration does not start the container.
    pub(super) start: Option<Start>,
}

/// The planned actions for all Docker objects, in execution order.
#[derive(Debug, Default)]
pub struct Plan {
    /// One entry for each Docker object in the plan, with the action that the migration takes for it.
    pub items: Vec<Item>,
}

impl Plan {
    /// Groups the objects that still need to be migrated into execution steps.
    pub fn steps(&self) -> Vec<Vec<&Item>> {
        let mut migration_steps: Vec<Vec<&Item>> = Vec::new();
        // In an archive with several images, only its name identifies each.
        let is_image =
            |item: &Item| matches!(&item.work, Some(MigrationWork::Image(image, _)) if !image.names.is_empty());
        for item in self.items.iter().filter(|item| item.fate == MigrationAction::Comes && !item.is_deferred) {
            match migration_steps.last_mut() {
                Some(last_step)
                    if last_step.len() < IMAGE_BATCH_SIZE
                        && is_image(item)
                        && last_step.iter().all(|step_item| is_image(step_item)) =>
                {
                    last_step.push(item);
                }
                _ => migration_steps.push(vec![item]),
            }
        }
        migration_steps
    }

    /// Checks that the plan's steps leave nothing behind. They are safe to apply in either case.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Conflict`], with the names of the objects that the user has to deal with.
    pub fn check_complete(&self) -> Result<()> {
        let items = self.items.iter().filter(|item| item.needs_user);
        let names: Vec<String> = items.map(|item| format!("{} {}", item.kind.word(), item.name)).collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(Error::conflict(format!(
            "the migration is incomplete for {}: the plan gives the reason and the remedy",
            names.join(", ")
        )))
    }

    /// Marks the containers for which `find_rejection_reason` returns a reason as not migrated.
    pub(super) fn reject_containers(
        mut self,
        find_rejection_reason: impl Fn(&CreateContainer) -> Option<String>,
    ) -> Self {
        for item in &mut self.items {
            let Some(MigrationWork::Container(container_creation)) = &item.work else { continue };
            if let Some(reason) = find_rejection_reason(&container_creation.request) {
                *item = Item::not_migrated(item.kind, &item.name, reason);
            }
        }
        self
    }
}

impl Item {
    /// Creates a migration plan entry that is only reported to the user and needs no operation.
    pub fn without_work(kind: Kind, name: &str, action: MigrationAction, note: &str) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            fate: action,
            note: note.to_owned(),
            work: None,
            needs_user: false,
            is_deferred: false,
            is_awaited: false,
        }
    }

    pub(super) fn already_present(kind: Kind, name: &str) -> Self {
        Self::without_work(kind, name, MigrationAction::Here, "")
    }

    pub(super) fn not_migrated(kind: Kind, name: &str, reason: impl Into<String>) -> Self {
        Self { needs_user: true, note: reason.into(), ..Self::not_needed(kind, name, "") }
    }

    pub(super) fn not_needed(kind: Kind, name: &str, reason: &str) -> Self {
        Self::without_work(kind, name, MigrationAction::Stays, reason)
    }

    pub(super) fn to_create(kind: Kind, name: &str, work: MigrationWork) -> Self {
        Self { work: Some(work), ..Self::without_work(kind, name, MigrationAction::Comes, "") }
    }

    pub(super) fn deferred(self) -> Self {
        let note =
            if self.note.is_empty() { "at the switch".to_owned() } else { format!("at the switch; {}", self.note) };
        Self { is_deferred: true, note, ..self }
    }

    pub(super) fn with_note(self, note: impl Into<String>) -> Self {
        Self { note: note.into(), ..self }
    }
}

/// The remedy for a local object that differs from Docker's and that others may use.
pub(super) fn removal_hint(kind: Kind, name: &str) -> String {
    format!("remove what uses it, skep {} rm {name}, then run this again", kind.word())
}

/// Plans the migration of every object in `docker`.
pub(super) fn build_migration_plan(
    docker: &DockerInventory,
    local: &LocalInventory,
    options: &MigrationOptions,
) -> Plan {
    let mut planner = Planner { docker, local, options, is_switch: local.is_switch, items: Vec::new() };
    let is_selected = |category| options.only.is_empty() || options.only.contains(&category);
    if local.discarded != Drafts::default() {
        let Drafts { containers, networks } = &local.discarded;
        let (kind, names) =
            if containers.is_empty() { (Kind::Network, networks) } else { (Kind::Container, containers) };
        let name = format!("{} (earlier copies)", names.join(", "));
        let item = Item::to_create(kind, &name, MigrationWork::Discard(local.discarded.clone()));
        planner.items.push(item.with_note("these are removed first"));
    }
    if is_selected(Part::Images) {
        planner.items.extend(docker.images.iter().map(|image| planner.plan_image(image)).collect::<Vec<_>>());
    }
    if is_selected(Part::Volumes) {
        planner.items.extend(docker.volumes.iter().map(|volume| planner.plan_volume(volume)).collect::<Vec<_>>());
    }
    if is_selected(Part::Networks) {
        let bridge =
            docker.networks.iter().find(|network| network.name == "bridge" && local.is_switch && local.is_bridge_idle);
        if let Some(request) = bridge.and_then(|bridge| networks::default_bridge_request(bridge, local)) {
            planner.items.push(Item::to_create(Kind::Network, "bridge", MigrationWork::Network(Box::new(request))));
        }
        let user_networks = docker
            .networks
            .iter()
            .filter(|network| !networks::is_builtin(network) && !networks::is_swarm_scoped(network));
        // Config-only networks come first, because other networks may take their settings from them.
        let (config_networks, regular_networks): (Vec<&Network>, Vec<&Network>) =
            user_networks.partition(|network| network.config_only);
        planner.items.extend(
            config_networks
                .into_iter()
                .chain(regular_networks)
                .map(|network| planner.plan_network(network))
                .collect::<Vec<_>>(),
        );
    }
    if is_selected(Part::Swarm) {
        planner.plan_swarm_resources();
    }
    if is_selected(Part::Containers) {
        for container in containers::sort_by_dependencies(docker) {
            let plan_item = planner.plan_container(container);
            planner.items.push(plan_item);
        }
    }
    if is_selected(Part::Swarm) {
        planner.plan_services();
    }
    Plan { items: planner.items }
}

/// Builds a migration plan.
pub(super) struct Planner<'a> {
    pub(super) docker: &'a DockerInventory,
    pub(super) local: &'a LocalInventory,
    pub(super) options: &'a MigrationOptions,
    pub(super) is_switch: bool,
    pub(super) items: Vec<Item>,
}

impl Planner<'_> {
    /// Returns whether skep will have the named object (such as a volume or network) after the migration. If the migration plan has no
    /// entry for the object, returns the `exists_locally` argument.
    pub(super) fn will_exist_after_migration(&self, kind: Kind, name: &str, exists_locally: bool) -> bool {
        let planned_item = self.items.iter().find(|item| item.kind == kind && item.name == name);
        planned_item.map_or(exists_locally, |item| item.fate != MigrationAction::Stays)
    }

    pub(super) fn will_have_network(&self, name: &str) -> bool {
        self.will_exist_after_migration(
            Kind::Network,
            name,
            self.local.networks.iter().any(|network| network.name == name),
        )
    }

    /// The cause and the remedy, if this name means one image in Docker, and here another one that no migration has copied.
    pub(super) fn image_mismatch_reason(&self, name: &Reference) -> Option<String> {
        let find_by_name = |images: &'_ [Image]| images.iter().find(|image| image.names.contains(name)).cloned();
        let (original, local) = (find_by_name(&self.docker.images)?, find_by_name(&self.local.images)?);
        let name = name.familiar_reference();
        (!local.is_same_image(&original) && !local.ids.iter().any(|id| self.local.copied_images.contains(id)))
            .then(|| format!("another image is called {name} here: skep rmi -f {name}, then run this again"))
    }

    fn plan_image(&self, image: &Image) -> Item {
        let (display_name, kind) = (image.display_name(), Kind::Image);
        if let Some(reason) = image.names.iter().find_map(|name| self.image_mismatch_reason(name)) {
            return Item::not_migrated(kind, &display_name, reason);
        }
        let mut users = self.docker.containers.iter().filter(|container| image.ids.contains(&container.image));
        let specs =
            self.docker.swarm.iter().flat_map(|swarm| &swarm.services).map(|it| &it.spec.task_template.container_spec);
        let tasks = users.clone().filter(|it| containers::is_swarm_task(it)).map(|task| &task.config.image);
        let pinned =
            specs.filter_map(|spec| spec.as_ref()?.image.as_ref()).chain(tasks).filter_map(|name| name.parse().ok());
        let pinned = pinned.filter(|name: &Reference| image.digests.iter().any(|it| it.digest() == name.digest()));
        let mut names = image.names.clone();
        for name in pinned.filter_map(|name| copy_name(&name)) {
            names.extend((!names.contains(&name)).then_some(name));
        }
        match self.local.images.iter().find(|other| other.is_same_image(image)) {
            Some(local_image) => {
                names.retain(|name| !local_image.names.contains(name));
                let id = local_image.ids.first().cloned().unwrap_or_default();
                match names.is_empty() {
                    true => Item::already_present(kind, &display_name),
                    false => Item::to_create(kind, &display_name, MigrationWork::Names(id, names)),
                }
            }
            None if names.is_empty() && users.next().is_none() => Item::not_needed(kind, &display_name, UNUSED),
            None if self.is_switch => {
                Item::not_migrated(kind, &display_name, "it was not copied: start dockerd, and run skep migrate docker")
            }
            None => Item::to_create(kind, &display_name, MigrationWork::Image(image.clone(), names)),
        }
    }

    pub(super) fn plan_network(&self, network: &Network) -> Item {
        let (name, kind) = (network.name.as_str(), Kind::Network);
        if let Some(local_network) = self.local.networks.iter().find(|local_network| local_network.name == name) {
            return match networks::isolation(local_network) == networks::isolation(network) {
                true => Item::already_present(kind, name),
                false => Item::not_migrated(
                    kind,
                    name,
                    format!(
                        "skep's network of this name differs in its driver, --internal or encryption: {}",
                        removal_hint(kind, name)
                    ),
                ),
            };
        }
        if !networks::is_driver_supported(network) {
            let driver = &network.driver;
            let reason = format!("its driver is {driver}: skep has bridge, macvlan, ipvlan and overlay");
            return Item::not_migrated(kind, name, reason);
        }
        let subnet_overlap =
            networks::find_overlapping_subnet(network, self.local).filter(|_| !networks::is_swarm_scoped(network));
        if let Some((local_network, subnet)) = subnet_overlap {
            let reason = format!(
                "its subnet overlaps with network {local_network} ({subnet}): create it with another subnet using skep \
                 network create, and its containers will be attached to that"
            );
            return Item::not_migrated(kind, name, reason);
        }
        let plan_item = Item::to_create(
            kind,
            name,
            MigrationWork::Network(Box::new(networks::to_create_request(network, self.local))),
        );
        if !self.is_switch
            && !networks::is_swarm_scoped(network)
            && networks::overlaps_default_bridge(network, self.local)
        {
            return plan_item.deferred();
        }
        match networks::find_conflicting_bridge(network, self.local) {
            Some(bridge) => plan_item.with_note(format!("docker has the same addresses at {bridge} until the switch")),
            None => plan_item,
        }
    }

    fn plan_container(&self, container: &Container) -> Item {
        let (name, kind) = (containers::container_name(container), Kind::Container);
        if container.host_config.auto_remove {
            return Item::not_needed(
                kind,
                name,
                "docker removes it when it stops (--rm): run it again in skep if you need it",
            );
        }
        if let Some(reason) = self.find_volume_obstacle(containers::mounted_volume_names(container)) {
            return Item::not_migrated(kind, name, reason);
        }
        if let Some(reason) = self.find_lost_protection(container) {
            return Item::not_migrated(kind, name, reason);
        }
        if self.local.different_containers.contains(name) {
            let reason = format!("skep's container of this name differs: skep rm -f {name}, then run this again");
            return Item::not_migrated(kind, name, reason);
        }
        let (start, note) = self.decide_container_start(container);
        match (self.local.containers.get(name).map(String::as_str), start) {
            (Some(state), Some(start)) if state == "created" || self.is_switch => {
                Item::to_create(kind, name, MigrationWork::Start(start)).with_note("it is here, and is started")
            }
            (Some("created"), _) => Item::already_present(kind, name).with_note(note),
            (Some(_), _) => Item::already_present(kind, name),
            (None, start) => self.plan_new_container(container, start, note),
        }
    }

    /// The cause and the remedy, if a copy would lack a protection that no setting of a container can give.
    fn find_lost_protection(&self, container: &Container) -> Option<&'static str> {
        let is_remapped =
            self.docker.info.first_ids().is_some() && container.host_config.userns_mode.as_deref() != Some("host");
        if is_remapped && !self.local.remaps_ids {
            return Some(
                "dockerd remaps its user IDs: put that userns-remap into /etc/docker/daemon.json, where skep reads it",
            );
        }
        let [own, original] =
            [&self.local.networks, &self.docker.networks].map(|all| all.iter().find(|it| it.name == "bridge"));
        let (own, original) =
            own.zip(original).filter(|_| container.network_settings.networks.contains_key("bridge"))?;
        let is_replaced = self.local.is_bridge_idle && networks::default_bridge_request(original, self.local).is_some();
        (networks::is_default_bridge_weaker(own, original) && !(is_replaced && (self.is_switch || !self.options.start)))
            .then_some(
                "docker's default bridge isolates its containers: put \"icc\": false into /etc/docker/daemon.json",
            )
    }

    fn plan_new_container(&self, container: &Container, start: Option<Start>, note: String) -> Item {
        let (name, kind) = (containers::container_name(container), Kind::Container);
        let image = self.docker.images.iter().find(|image| image.ids.contains(&container.image)).cloned();
        let image = image.unwrap_or_else(|| Image { ids: vec![container.image.clone()], ..Image::default() });
        let is_here = self.local.images.iter().any(|local_image| local_image.is_same_image(&image));
        if !self.will_exist_after_migration(Kind::Image, &image.display_name(), is_here) {
            let message = format!("its image {} is missing and will not be migrated", container.config.image);
            return Item::not_migrated(kind, name, message);
        }
        let is_overlay = |name: &&str| self.docker.is_swarm_network(name);
        // A worker cannot see the overlay networks that a manager creates.
        let is_missing =
            |name: &&str| !self.will_have_network(name) && (self.docker.swarm.is_some() || !is_overlay(name));
        if let Some(network) = containers::user_network_names(container).find(is_missing) {
            return Item::not_migrated(
                kind,
                name,
                format!("its network {network} is missing and will not be migrated"),
            );
        }
        let mut request = Box::new(containers::to_create_request(container, self.docker));
        observed::make_explicit(&mut request.body, container, self.docker, self.local.remaps_ids);
        let compose_request = self.docker.requests.get(&container.id).cloned().map(Box::new);
        let layer =
            self.docker.layers.get(&container.id).filter(|_| start.is_none() && !container.state.running).cloned();
        let volumes = containers::mounted_volume_names(container).map(str::to_owned).collect();
        let creation = ContainerCreation { request, image, volumes, compose_request, layer, start };
        let item = Item::to_create(kind, name, MigrationWork::Container(creation));
        let Some(network) = containers::user_network_names(container).find(is_overlay) else {
            return item.with_note(note);
        };
        let separator = if note.is_empty() { "" } else { "; " };
        let item = item.with_note(format!("{note}{separator}it gets a new address on {network}"));
        if self.defers_swarm() { item.deferred() } else { item }
    }

    /// Whether the swarm's objects wait for the switch, because Docker has the swarm's ports until then.
    pub(super) fn defers_swarm(&self) -> bool {
        !self.options.start && self.local.swarm.is_none()
    }

    /// Whether to start a container locally, and a note on that. Two instances would share files or addresses.
    fn decide_container_start(&self, container: &Container) -> (Option<Start>, String) {
        let name = containers::container_name(container);
        let volumes = || containers::mounted_volume_names(container);
        if !self.local.interrupted.contains(name) {
            return (None, format!("it has ended or runs only once, so only skep start {name} starts it"));
        }
        if !self.options.start {
            return (None, if container.state.running { "the switch starts it" } else { "" }.to_owned());
        }
        if container.state.running {
            return (None, format!("docker runs it: docker stop {name}, then run this again"));
        }
        if let Some(reason) = volumes().find_map(|volume| self.volume_in_use_reason(volume)) {
            return (None, reason);
        }
        let has_conflicting_bridge = |name: &&str| {
            let mut matching_networks = self.docker.networks.iter().filter(|network| network.name == *name);
            matching_networks.any(|network| networks::find_conflicting_bridge(network, self.local).is_some())
        };
        if let Some(network) = containers::user_network_names(container).find(has_conflicting_bridge) {
            return (None, format!("docker has its addresses: docker network rm {network}, then skep start {name}"));
        }
        let dependencies = containers::compose_dependencies(container, self.docker).into_iter();
        let after = dependencies
            .filter(|(name, condition)| *condition == "service_healthy" && self.local.interrupted.contains(*name));
        let after = after.map(|(name, _)| name.to_owned()).collect();
        let layer = self.docker.layers.get(&container.id).cloned();
        (Some(Start { after, volumes: volumes().map(str::to_owned).collect(), layer }), "it is started".to_owned())
    }
}

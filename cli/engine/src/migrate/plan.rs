//! Computes the migration plan: a pure function of Docker's inventory and the local one.
//!
//! Invariants:
//! - **Existing local objects are never changed**, so a second run is a no-op and an interrupted run resumes.
//! - An object whose dependency is not migrated is not migrated either: a container whose volume is missing would start
//!   with an empty one.
//! - A name is no proof of content: a local object that differs from Docker's is refused.
//! - The migration is incomplete while any object is left behind, except one that nothing on this host needs.

use std::collections::BTreeMap;
use std::path::PathBuf;

use skep_common::names::is_id;
use skep_image::Reference;

use super::data::Mismatch;
use super::inventory::{DockerInventory, Image, LocalInventory};
use super::{containers, networks};
use crate::containers::CreateContainer;
use crate::docker::blob::BlobSpec;
use crate::docker::container::Container;
use crate::docker::network::{self, Network};
use crate::docker::service::ServiceSpec;
use crate::docker::volume::{self, Volume};
use crate::error::{Error, Result};
use crate::volumes::{ANONYMOUS_LABEL, SOURCE_LABEL};

/// Images requested in one batch. Their shared layers are transferred once, and an interruption loses at most one
/// batch.
const IMAGE_BATCH_SIZE: usize = 16;
const UNUSED: &str = "it has no name, and no container uses it";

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
    /// Start migrated workloads that Docker no longer runs.
    pub start: bool,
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
}

/// The operation that migrates an object.
#[derive(Debug)]
pub(super) enum MigrationWork {
    /// An image: the references to request from Docker, and its local names.
    Image(Vec<String>, Vec<Reference>),
    /// Additional names for a local image.
    Names(String, Vec<Reference>),
    /// Creates a volume that mounts existing files, without copying them.
    Volume(Box<volume::CreateRequest>),
    /// Create a local volume and copy the Docker volume's files into it.
    Files(VolumeCopy),
    Network(Box<network::CreateRequest>),
    Container(ContainerCreation),
    /// Start an existing local container.
    Start,
    Config(Box<BlobSpec>),
    Labels(BTreeMap<String, String>),
    /// A service, and the volumes that must exist first.
    Service(Box<ServiceSpec>, Vec<String>),
}

/// The source directory and the metadata of a Docker volume that the migration copies into skep.
#[derive(Debug)]
pub(super) struct VolumeCopy {
    pub(super) from: PathBuf,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) anonymous: bool,
}

/// A container to create.
#[derive(Debug)]
pub(super) struct ContainerCreation {
    pub(super) request: Box<CreateContainer>,
    /// The container's image in Docker, whatever name that image has in skep.
    pub(super) image: Image,
    /// The volumes that must exist first.
    pub(super) volumes: Vec<String>,
    /// Whether the migration starts the container.
    pub(super) starts: bool,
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
        let is_image = |item: &Item| matches!(item.work, Some(MigrationWork::Image(..)));
        for item in self.items.iter().filter(|item| item.fate == MigrationAction::Comes) {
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
        Self { kind, name: name.to_owned(), fate: action, note: note.to_owned(), work: None, needs_user: false }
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
    let mut planner = Planner { docker, local, options, items: Vec::new() };
    let is_selected = |category| options.only.is_empty() || options.only.contains(&category);
    if is_selected(Part::Images) {
        planner.items.extend(docker.images.iter().map(|image| planner.plan_image(image)).collect::<Vec<_>>());
    }
    if is_selected(Part::Volumes) {
        planner.items.extend(docker.volumes.iter().map(|volume| planner.plan_volume(volume)).collect::<Vec<_>>());
    }
    if is_selected(Part::Networks) {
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
    pub(super) items: Vec<Item>,
}

impl Planner<'_> {
    /// Returns whether skep will have the named object (such as a volume or network) after the migration. If the migration plan has no
    /// entry for the object, returns the `exists_locally` argument.
    pub(super) fn will_exist_after_migration(&self, kind: Kind, name: &str, exists_locally: bool) -> bool {
        let planned_item = self.items.iter().find(|item| item.kind == kind && item.name == name);
        planned_item.map_or(exists_locally, |item| item.fate != MigrationAction::Stays)
    }

    /// The first of these volumes that exists in Docker but would be missing after the migration.
    pub(super) fn find_missing_volume<'v>(&self, mut names: impl Iterator<Item = &'v str>) -> Option<&'v str> {
        let exists_in_docker = |name: &str| self.docker.volumes.iter().any(|volume| volume.name == name);
        names.find(|name| {
            exists_in_docker(name)
                && !self.will_exist_after_migration(Kind::Volume, name, self.local.volumes.contains_key(*name))
        })
    }

    pub(super) fn will_have_network(&self, name: &str) -> bool {
        self.will_exist_after_migration(
            Kind::Network,
            name,
            self.local.networks.iter().any(|network| network.name == name),
        )
    }

    /// The cause and the remedy, if this name means one image in Docker and another one here.
    pub(super) fn image_mismatch_reason(&self, name: &Reference) -> Option<String> {
        let find_by_name = |images: &'_ [Image]| images.iter().find(|image| image.names.contains(name)).cloned();
        let (original, local) = (find_by_name(&self.docker.images)?, find_by_name(&self.local.images)?);
        let name = name.familiar_reference();
        (!local.is_same_image(&original))
            .then(|| format!("another image is called {name} here: skep rmi -f {name}, then run this again"))
    }

    fn plan_image(&self, image: &Image) -> Item {
        let (display_name, kind) = (image.display_name(), Kind::Image);
        if let Some(reason) = image.names.iter().find_map(|name| self.image_mismatch_reason(name)) {
            return Item::not_migrated(kind, &display_name, reason);
        }
        let is_used = self.docker.containers.iter().any(|container| image.ids.contains(&container.image));
        match self.local.images.iter().find(|other| other.is_same_image(image)) {
            Some(local_image) => {
                let new_names: Vec<Reference> =
                    image.names.iter().filter(|name| !local_image.names.contains(name)).cloned().collect();
                match new_names.is_empty() {
                    true => Item::already_present(kind, &display_name),
                    false => {
                        let id = local_image.ids.first().cloned().unwrap_or_default();
                        Item::to_create(kind, &display_name, MigrationWork::Names(id, new_names))
                    }
                }
            }
            None if image.names.is_empty() && !is_used => Item::not_needed(kind, &display_name, UNUSED),
            None => {
                let tags: Vec<String> = image.names.iter().map(Reference::familiar_reference).collect();
                let export_names = if tags.is_empty() { vec![display_name.clone()] } else { tags };
                Item::to_create(kind, &display_name, MigrationWork::Image(export_names, image.names.clone()))
            }
        }
    }

    fn plan_volume(&self, volume: &Volume) -> Item {
        // Only a local volume without a device is copied. A running container could change its files during the copy, so that needs
        // `--live`.
        let (name, kind) = (volume.name.as_str(), Kind::Volume);
        let mut labels = volume.labels.clone().unwrap_or_default();
        let options = volume.options.clone().unwrap_or_default();
        let is_anonymous = is_id(name) || labels.contains_key(ANONYMOUS_LABEL);
        let mut mounting_containers = self
            .docker
            .containers
            .iter()
            .filter(|other| containers::mounted_volume_names(other).any(|mounted_name| mounted_name == name));
        if let Some(reason) = self.volume_mismatch_reason(name) {
            return Item::not_migrated(kind, name, reason);
        }
        if is_anonymous && let Some(task) = mounting_containers.clone().find(|it| containers::is_swarm_task(it)) {
            let (task, stop_command) = (containers::container_name(task), containers::docker_stop_command(task));
            let reason = format!(
                "it has no name, so docker deletes it with task {task}, and a new task starts empty: save any files that you need \
                 with docker cp before you run {stop_command}"
            );
            return Item::not_migrated(kind, name, reason);
        }
        if self.local.references.contains(name) && self.options.volumes == VolumeMode::Copy {
            let reason = format!(
                "it is no copy, but refers to docker's files: add --volumes reference, or {}",
                removal_hint(kind, name)
            );
            return Item::not_migrated(kind, name, reason);
        }
        if self.local.volumes.contains_key(name) {
            return Item::already_present(kind, name);
        }
        if volume.driver != "local" {
            let driver = &volume.driver;
            return Item::not_migrated(
                kind,
                name,
                format!("it uses the volume driver {driver}: skep does not support volume drivers"),
            );
        }
        if is_anonymous && mounting_containers.clone().next().is_none() {
            return Item::not_needed(kind, name, UNUSED);
        }
        let build_request = |options| {
            let name = Some(name.to_owned());
            MigrationWork::Volume(Box::new(volume::CreateRequest {
                name,
                labels: Some(labels.clone()),
                driver_opts: Some(options),
                ..volume::CreateRequest::default()
            }))
        };
        if options.contains_key("device") {
            return Item::to_create(kind, name, build_request(options));
        }
        let path = &volume.mountpoint;
        if !self.local.directories.contains(path) {
            return Item::not_migrated(
                kind,
                name,
                format!("its files are at {path}, which is not a directory that skep can access"),
            );
        }
        if self.options.volumes == VolumeMode::Reference {
            let options = [("type", "none"), ("o", "bind"), ("device", path.as_str())];
            let options = options.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            return Item::to_create(kind, name, build_request(options)).with_note(format!("its files stay at {path}"));
        }
        labels.insert(SOURCE_LABEL.to_owned(), path.clone());
        match mounting_containers.find(|container| container.state.running && containers::writes_to(container, name)) {
            Some(mounting_container) if !self.options.live => {
                let (mounting_container, stop_command) = (
                    containers::container_name(mounting_container),
                    containers::docker_stop_command(mounting_container),
                );
                let reason = format!(
                    "container {mounting_container} writes into it: {stop_command}, or copy it as it is with --live"
                );
                Item::not_migrated(kind, name, reason)
            }
            _ => Item::to_create(
                kind,
                name,
                MigrationWork::Files(VolumeCopy { from: PathBuf::from(path), labels, anonymous: is_anonymous }),
            )
            .with_note(if options.is_empty() { "" } else { "the copy has no size limit" }),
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
        match networks::find_conflicting_bridge(network, self.local) {
            Some(bridge) => plan_item.with_note(format!(
                "docker has the same addresses at {bridge}: docker network rm {name} before a container is started on it here"
            )),
            None => plan_item,
        }
    }

    fn plan_container(&self, container: &Container) -> Item {
        let (name, kind) = (containers::container_name(container), Kind::Container);
        if let Some(reason) =
            containers::mounted_volume_names(container).find_map(|volume| self.volume_mismatch_reason(volume))
        {
            return Item::not_migrated(kind, name, reason);
        }
        if self.local.different_containers.contains(name) {
            let reason = format!("skep's container of this name differs: skep rm -f {name}, then run this again");
            return Item::not_migrated(kind, name, reason);
        }
        let (should_start, reason) = self.decide_container_start(container);
        match self.local.containers.get(name).map(String::as_str) {
            Some("created") if should_start => {
                return Item::to_create(kind, name, MigrationWork::Start).with_note("it is here, and is started");
            }
            Some("created") => return Item::already_present(kind, name).with_note(reason),
            Some(_) => return Item::already_present(kind, name),
            None => {}
        }
        let image = self.docker.images.iter().find(|image| image.ids.contains(&container.image)).cloned();
        let image = image.unwrap_or_else(|| Image { ids: vec![container.image.clone()], names: Vec::new() });
        if !self.will_exist_after_migration(
            Kind::Image,
            &image.display_name(),
            self.local.images.iter().any(|local_image| local_image.is_same_image(&image)),
        ) {
            let message = format!("its image {} is missing and will not be migrated", container.config.image);
            return Item::not_migrated(kind, name, message);
        }
        if let Some(volume) = self.find_missing_volume(containers::mounted_volume_names(container)) {
            return Item::not_migrated(kind, name, format!("its volume {volume} is missing and will not be migrated"));
        }
        if let Some(network) =
            containers::user_network_names(container).find(|network| !self.will_have_network(network))
        {
            return Item::not_migrated(
                kind,
                name,
                format!("its network {network} is missing and will not be migrated"),
            );
        }
        let container_creation = ContainerCreation {
            request: Box::new(containers::to_create_request(container, self.docker)),
            image,
            volumes: containers::mounted_volume_names(container).map(str::to_owned).collect(),
            starts: should_start,
        };
        Item::to_create(kind, name, MigrationWork::Container(container_creation)).with_note(reason)
    }

    /// Whether to start a container locally, and the reason if a requested start is skipped. Two instances would share
    /// files or addresses.
    fn decide_container_start(&self, container: &Container) -> (bool, String) {
        let name = containers::container_name(container);
        if !self.options.start {
            return (false, String::new());
        }
        if container.state.running {
            let has_copies = containers::mounted_volume_names(container).any(|volume| self.is_volume_copied(volume));
            let next_step = if has_copies { "run this again".to_owned() } else { format!("skep start {name}") };
            return (false, format!("docker runs it: docker stop {name}, then {next_step}"));
        }
        if let Some(reason) =
            containers::mounted_volume_names(container).find_map(|volume| self.volume_in_use_reason(volume))
        {
            return (false, reason);
        }
        let has_conflicting_bridge = |name: &&str| {
            let mut matching_networks = self.docker.networks.iter().filter(|network| network.name == *name);
            matching_networks.any(|network| networks::find_conflicting_bridge(network, self.local).is_some())
        };
        match containers::user_network_names(container).find(has_conflicting_bridge) {
            Some(network) => {
                (false, format!("docker has its addresses: docker network rm {network}, then skep start {name}"))
            }
            None => (true, String::new()),
        }
    }

    /// Whether a volume has, or will get, a local copy of its files.
    fn is_volume_copied(&self, volume: &str) -> bool {
        let has_options =
            |candidate: &Volume| candidate.options.as_ref().is_some_and(|options| options.contains_key("device"));
        let has_driver_options =
            self.docker.volumes.iter().any(|candidate| candidate.name == volume && has_options(candidate));
        let will_be_copied = self.options.volumes == VolumeMode::Copy && !has_driver_options;
        self.local.volumes.get(volume).map_or(will_be_copied, Option::is_some)
    }

    /// The reason not to start anything on a volume's copy, if a running Docker container still writes to the original.
    pub(super) fn volume_in_use_reason(&self, volume: &str) -> Option<String> {
        let uses_volume = |container: &&Container| container.state.running && containers::writes_to(container, volume);
        let running_container =
            self.docker.containers.iter().find(uses_volume).filter(|_| self.is_volume_copied(volume))?;
        let (running_container, stop_command) =
            (containers::container_name(running_container), containers::docker_stop_command(running_container));
        Some(format!(
            "docker runs {running_container}, which uses volume {volume}: {stop_command}, then run this again"
        ))
    }

    /// The cause and the remedy, if the local volume of this name does not hold Docker's data.
    pub(super) fn volume_mismatch_reason(&self, volume: &str) -> Option<String> {
        let mismatch = self.local.mismatches.get(volume).copied();
        Some(mismatch.or_else(|| self.is_volume_copy_stale(volume).then_some(Mismatch::Outdated))?.explain(volume))
    }

    /// Whether a Docker container may have written to a volume after it was copied. Writes through `mmap` can leave file times unchanged.
    fn is_volume_copy_stale(&self, volume: &str) -> bool {
        let Some(copied_at) = self.local.volumes.get(volume).copied().flatten() else { return false };
        let mut writers = self.docker.containers.iter().filter(|container| containers::writes_to(container, volume));
        writers.any(|container| containers::finished_at(container).is_some_and(|exited_at| exited_at > copied_at))
    }
}

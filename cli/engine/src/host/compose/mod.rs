//! Runs Compose projects on this host: creates networks, volumes and containers in dependency order.
//!
//! Names and labels match Docker Compose, so each tool finds what the other created. Objects that match their
//! definition are left alone. Services that do not depend on each other are handled concurrently.

mod adopted;
mod anonymous_volumes;
mod conditions;
mod directory;
pub(crate) mod drift;
mod extensions;
mod fingerprint;
#[cfg(test)]
pub(crate) mod fixture;
mod graph;
mod hooks;
mod inline_files;
mod labels;
mod needs;
mod networks;
mod replace;
mod replicas;
mod request;
pub(crate) mod shared;
mod start;
mod stop;
mod up;

use std::fmt;

use skep_common::blocking::try_blocking;
use skep_compose::Project;

pub use self::anonymous_volumes::AnonymousVolumes;
pub use self::fingerprint::service_config_hash;
pub use self::labels::project_from_containers;
pub(crate) use self::request::ContainerInstance;
pub use self::start::{Start, Wait};
pub use self::stop::Down;
pub use self::up::{Recreate, Up};
use crate::docker::container::Summary;
use crate::engine::Engine;
use crate::error::Result;
use crate::host::containers::{CreateContainer, ListContainers};

/// The label that holds the project name, set on all of a project's objects.
pub const PROJECT: &str = "com.docker.compose.project";
/// The label of a container's service.
pub const SERVICE: &str = "com.docker.compose.service";
/// The label that holds a container's replica number within its service.
pub(crate) const CONTAINER_NUMBER: &str = "com.docker.compose.container-number";
/// The label that says whether `compose run` created the container.
pub(crate) const ONE_OFF: &str = "com.docker.compose.oneoff";
/// The label that holds the project directory.
pub const WORKING_DIRECTORY: &str = "com.docker.compose.project.working_dir";
/// The label that holds the Compose files, as comma-separated absolute paths.
pub const CONFIG_FILES: &str = "com.docker.compose.project.config_files";
const CONFIG_HASH: &str = "com.docker.compose.config-hash";
const DEPENDS_ON: &str = "com.docker.compose.depends_on";
/// A skep-specific label: the hash of what a container or network was created from.
const INSTANCE_HASH: &str = "skep.compose.instance-hash";
const NETWORK: &str = "com.docker.compose.network";
const VOLUME: &str = "com.docker.compose.volume";
const VERSION: &str = "com.docker.compose.version";

/// A progress event for a project's object, in Compose's wording.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProgressEvent {
    /// `Network`, `Volume` or `Container`; or `Warning`, whose text is in `name` and which has no state.
    pub kind: &'static str,
    /// The name of the affected resource.
    pub name: String,
    /// The state that the resource has reached: `Created`, `Started`, and so on.
    pub state: &'static str,
}

impl fmt::Display for ProgressEvent {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}  {}", self.kind, self.name, self.state)
    }
}

/// A callback for progress events.
pub type OnProgress<'a> = &'a (dyn Fn(ProgressEvent) + Send + Sync);

fn report_progress(on_progress: OnProgress<'_>, resource_kind: &'static str, name: &str, state: &'static str) {
    on_progress(ProgressEvent { kind: resource_kind, name: name.to_owned(), state });
}

/// A container of a project.
#[derive(Debug, Clone, PartialEq)]
pub struct Member {
    /// The Compose service that the container belongs to.
    pub service: String,
    /// The container's replica number within the service.
    pub number: u64,
    /// Whether the container was created by `compose run`.
    pub is_one_off: bool,
    /// The container's list entry.
    pub container: Summary,
}

impl Member {
    /// The container's name.
    pub fn name(&self) -> &str {
        self.container.names.first().map_or("", |name| name.trim_start_matches('/'))
    }

    /// Whether the container is running.
    pub fn is_running(&self) -> bool {
        self.container.state == "running"
    }

    /// Whether the container has stopped and will not restart by itself.
    pub fn has_ended(&self) -> bool {
        matches!(self.container.state.as_str(), "created" | "exited" | "dead")
    }

    /// Whether `--remove-orphans` removes the container: the files do not define its service, or it is from `compose run` and has exited.
    pub fn is_orphan(&self, project: &Project) -> bool {
        match self.is_one_off {
            true => matches!(self.container.state.as_str(), "exited" | "dead"),
            false => !project.services.contains_key(&self.service) && !project.inactive.contains_key(&self.service),
        }
    }
}

impl Engine {
    /// The containers of a project, including stopped ones, sorted by service and replica number.
    ///
    /// # Errors
    /// The containers cannot be read.
    pub fn list_project_containers(&self, project: &str) -> Result<Vec<Member>> {
        let mut request = ListContainers { all: true, ..ListContainers::default() };
        request.filters.add("label", format!("{PROJECT}={project}"));
        // Filter on this label too, because any container inherits the project label from an image that Compose built.
        request.filters.add("label", ONE_OFF);
        let label_value = |container: &Summary, name: &str| container.labels.get(name).cloned().unwrap_or_default();
        let to_member = |container: Summary| Member {
            service: label_value(&container, SERVICE),
            number: label_value(&container, CONTAINER_NUMBER).parse().unwrap_or_default(),
            is_one_off: label_value(&container, ONE_OFF) == "True",
            container,
        };
        let mut project_containers: Vec<Member> = self.list_containers(&request)?.into_iter().map(to_member).collect();
        project_containers.sort_by(|a, b| (&a.service, a.number, a.name()).cmp(&(&b.service, b.number, b.name())));
        Ok(project_containers)
    }

    async fn load_project_containers(&self, project: &Project) -> Result<Vec<Member>> {
        let (engine, name) = (self.clone(), project.name.clone());
        try_blocking(move || engine.list_project_containers(&name)).await
    }

    /// The containers of these services, without those of `compose run`.
    async fn load_service_containers(&self, project: &Project, services: &[&str]) -> Result<Vec<Member>> {
        let mut containers = self.load_project_containers(project).await?;
        containers.retain(|member| services.contains(&member.service.as_str()) && !member.is_one_off);
        Ok(containers)
    }

    /// The container request for `compose run`. It publishes the service's ports only on request, since the service's
    /// own containers hold them.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`], naming the line in the Compose file.
    pub fn one_off_container(&self, project: &Project, service: &str, has_ports: bool) -> Result<CreateContainer> {
        request::validate_service(project, service, &mut Vec::new())?;
        let existing_containers = containers_by_service(&self.list_project_containers(&project.name)?);
        request::to_create_container(project, service, ContainerInstance::OneOff { has_ports }, &existing_containers)
    }
}

/// The image name of a service.
pub fn service_image_name(project: &Project, service: &str) -> String {
    project
        .services
        .get(service)
        .map(|definition| shared::image_name_for_service(&project.name, service, definition))
        .unwrap_or_default()
}

/// The services to visit for these containers. Those without a container are included, because the order passes through them.
fn service_keys<'a>(project: &'a Project, containers: &[&'a Member]) -> Vec<&'a str> {
    project.services.keys().chain(containers.iter().map(|member| &member.service)).map(String::as_str).collect()
}

/// Groups containers by service, to resolve references to them.
fn containers_by_service(members: &[Member]) -> request::ContainersByService {
    let mut by_service = request::ContainersByService::new();
    for member in members.iter().filter(|member| !member.is_one_off) {
        let (id, name) = (member.container.id.clone(), member.name().to_owned());
        by_service.entry(member.service.clone()).or_default().push(request::ContainerRef { id, name });
    }
    by_service
}

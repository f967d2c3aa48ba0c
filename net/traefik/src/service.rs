//! The parts of a swarm service or stack file service that the Traefik migration check (`skep route check`) needs.

use std::collections::{BTreeMap, BTreeSet};

use skep_routes::{Context, Declaration, Resolved, ServiceInput};

use crate::arguments::is_traefik_program;

/// A service. It has no `Debug`, since its variables and files may hold passwords.
#[derive(Clone, Default)]
pub struct Service {
    /// The service's full name, which also serves as its ID.
    pub name: String,
    /// The service's aliases on all networks.
    pub aliases: Vec<String>,
    /// The labels of the service.
    pub labels: BTreeMap<String, String>,
    /// The labels of the service's containers.
    pub container_labels: BTreeMap<String, String>,
    /// The service's routes, each in the syntax of `--route`.
    pub routes: Vec<String>,
    /// The container's TCP ports, each with its published port, or 0 if the swarm chooses that.
    pub ports: Vec<(u16, u16)>,
    /// Whether the service's tasks are on the ingress network even without Traefik's labels.
    pub is_on_ingress: bool,
    /// Whether the service is a job, or on the network `host` or `none`.
    pub is_unroutable: bool,
    /// The service's image.
    pub image: String,
    /// The container's entrypoint, followed by its arguments.
    pub command: Vec<String>,
    /// The environment variables, each as `NAME=VALUE`.
    pub environment: Vec<String>,
    /// The container's working directory; empty for the root.
    pub directory: String,
    /// The service's volumes, configs and secrets, by their path in the container.
    pub mounts: BTreeMap<String, Mount>,
}

/// What is mounted at a path of a container.
#[derive(Clone)]
pub enum Mount {
    /// A file with this content.
    Content(Vec<u8>),
    /// A bind mount of this host path.
    Host(String),
    /// A mount whose content cannot be read, with the reason.
    Unreadable(String),
}

impl Service {
    /// Whether the service runs Traefik, judging by its image, its program or its options.
    pub fn is_traefik(&self) -> bool {
        let is_provider_option = |text: &String| {
            let text = text.to_ascii_lowercase();
            ["--providers.docker", "--providers.swarm"].iter().any(|prefix| text.starts_with(prefix))
        };
        self.image_name().0 == "traefik"
            || self.command.first().is_some_and(|program| is_traefik_program(program))
            || self.command.iter().any(is_provider_option)
    }

    /// The last part of the image's repository, and its tag.
    fn image_name(&self) -> (&str, &str) {
        let name = self.image.split('@').next().and_then(|name| name.rsplit('/').next()).unwrap_or_default();
        name.split_once(':').unwrap_or((name, ""))
    }

    /// Traefik's major version, if the tag of the official image gives it.
    pub(crate) fn traefik_version(&self) -> Option<&str> {
        let name = self.image.trim_start_matches("docker.io/").trim_start_matches("library/");
        let major_version = name.strip_prefix("traefik:")?.trim_start_matches('v').split(['.', '-', '@']).next();
        major_version.filter(|major_version| ["1", "2", "3"].contains(major_version))
    }

    fn declare(&self, context: &Context) -> Declaration {
        let input = ServiceInput {
            id: &self.name,
            name: &self.name,
            aliases: self.aliases.iter().map(String::as_str).collect(),
            labels: &self.labels,
            routes: &self.routes,
            published_targets: BTreeSet::from_iter(self.ports.iter().map(|port| port.0)).into_iter().collect(),
        };
        Declaration::parse(&input, context.traefik.as_deref())
    }
}

/// The routes of these services, which are in the order of their creation. Their names take the place of IDs.
pub fn resolve(services: &[Service], route_context: &Context) -> Resolved {
    let declarations = Vec::from_iter(services.iter().map(|service| service.declare(route_context)));
    skep_routes::resolve(&Vec::from_iter(&declarations), route_context, &Default::default()).0
}

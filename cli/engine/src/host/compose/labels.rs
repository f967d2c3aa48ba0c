//! Reconstructs a project from the labels of its containers, for commands that run without its files. No I/O.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Map, Value, json};
use skep_compose::{Environment, Project, Request};

use super::shared::invalid_project_error;
use super::{DEPENDS_ON, Member};
use crate::error::Result;

/// The file name of a project that was rebuilt from labels.
const LABELS_FILE: &str = "container labels";

/// A project with the services, images and dependencies of these containers. It cannot be used to create containers.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] if a label has an invalid service name.
pub fn project_from_containers(name: &str, members: &[Member]) -> Result<Project> {
    // Retry without dependencies, because the labels may be damaged, or come from versions of the Compose file whose dependencies together
    // form a cycle.
    load(name, members, true).or_else(|_| load(name, members, false)).map_err(invalid_project_error)
}

/// Whether the project comes from [`project_from_containers`], and so does not know its services' networks and volumes.
pub(super) fn is_from_labels(project: &Project) -> bool {
    project.files == [Path::new(LABELS_FILE)]
}

fn load(name: &str, containers: &[Member], with_dependencies: bool) -> skep_compose::Result<Project> {
    let mut oldest_first: Vec<&Member> = containers.iter().filter(|member| !member.service.is_empty()).collect();
    oldest_first.sort_by_key(|member| (!member.is_one_off, member.container.created));
    let newest_by_service: BTreeMap<&str, &Member> =
        oldest_first.into_iter().map(|container| (container.service.as_str(), container)).collect();
    let to_service_entry = |(key, member): (&&str, &&Member)| {
        let label = member.container.labels.get(DEPENDS_ON).filter(|_| with_dependencies);
        let dependencies = label.into_iter().flat_map(|label| label.split(',')).map(parse_dependency);
        let depends_on: Map<_, _> = dependencies
            .filter(|(dependency_name, _)| newest_by_service.contains_key(dependency_name.as_str()))
            .collect();
        let image = &member.container.image;
        // Treat an image with the default name as built, because `down --rmi local` removes the images that the Compose file did not name.
        let image_source_key = if *image == format!("{name}-{key}") { "build" } else { "image" };
        ((*key).to_owned(), json!({image_source_key: image, "depends_on": depends_on}))
    };
    let compose_document = json!({"services": newest_by_service.iter().map(to_service_entry).collect::<Map<_, _>>()});
    let file = Path::new(LABELS_FILE);
    let loaded_project = skep_compose::load(&Request {
        files: vec![file.to_owned()],
        directory: "/".into(),
        name: Some(name.to_owned()),
        environment: Environment::new(),
        env_files: Vec::new(),
        profiles: Vec::new(),
        services: Vec::new(),
        is_raw: true,
        read: &|path| {
            if path == file { Ok(format!("{compose_document:#}")) } else { Err(std::io::ErrorKind::NotFound.into()) }
        },
    })?;
    Ok(loaded_project.project)
}

/// Parses `SERVICE[:CONDITION[:RESTART]]`.
fn parse_dependency(text: &str) -> (String, Value) {
    let mut fields = text.split(':');
    let (service, condition) = (fields.next().unwrap_or_default(), fields.next().unwrap_or("service_started"));
    (service.to_owned(), json!({"condition": condition, "restart": fields.next() != Some("false")}))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::docker::container::Summary;

    fn member(service: &str, depends_on: &str) -> Member {
        let labels = [(DEPENDS_ON.to_owned(), depends_on.to_owned())].into();
        let container = Summary { image: "shop-app".to_owned(), labels, ..Summary::default() };
        Member { service: service.to_owned(), number: 1, is_one_off: false, container }
    }

    #[test]
    fn compose_project_from_labels_recovers_dependency_order_and_images() {
        let members = [member("app", "db:service_healthy:true,removed:service_started:false"), member("db", "")];
        let project = project_from_containers("shop", &members).unwrap();
        assert_eq!(project.services_in_dependency_order(), ["db", "app"]);
        assert_eq!(project.with_restarted_dependents(&["db".to_owned()]), ["db", "app"]);
        assert_eq!(["app", "db"].map(|key| project.services[key].image.as_deref()), [None, Some("shop-app")]);
    }

    #[test]
    fn compose_project_from_labels_keeps_services_with_invalid_dependencies() {
        for members in [&[member("a", "b"), member("b", "a")][..], &[member("a", "b:odd"), member("b", "")], &[]] {
            assert_eq!(project_from_containers("shop", members).unwrap().services.len(), members.len());
        }
    }
}

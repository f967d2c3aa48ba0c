//! The services of a stack file, for `route check`. It needs no swarm, and none of the stack's secrets.

use skep_compose::{Project, Source};
use skep_traefik::{Mount, Service};

use super::{routes, spec};
use crate::convert::traefik::{mounted_blobs, template_mount, to_checked_service};
use crate::error::Result;
use crate::swarm::blobs::BlobKind;

/// The services in the order in which a deployment creates them.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for a service that cannot be deployed.
pub fn services_to_check(project: &Project) -> Result<Vec<Service>> {
    let (references, routes) = (spec::References::collect(project), routes::routes_by_service(project)?);
    let mut services = Vec::new();
    for key in project.services_in_dependency_order() {
        let Some(compose_service) = project.services.get(key) else { continue };
        let mut spec = spec::to_service_spec(project, &references, key, compose_service, &mut Vec::new())?;
        spec.routes = routes.get(key).map(|routes| routes.iter().map(ToString::to_string).collect());
        let mut service = to_checked_service(&spec);
        service
            .mounts
            .extend(mounted_blobs(&spec).into_iter().map(|(path, kind, name)| (path, to_mount(project, kind, name))));
        services.push(service);
    }
    Ok(services)
}

fn to_mount(project: &Project, kind: BlobKind, name: &str) -> Mount {
    let (compose_section, definitions) =
        if kind == BlobKind::Secret { ("secrets", &project.secrets) } else { ("configs", &project.configs) };
    let external_mount = || Mount::Unreadable(format!("{name} is external to the stack file"));
    let Some((compose_key, compose_definition)) = definitions
        .iter()
        .find(|(_, compose_definition)| compose_definition.name == name && !compose_definition.external)
    else {
        return external_mount();
    };
    if compose_definition.template_driver.is_some() {
        return template_mount(name);
    }
    if let Some(bytes) = project.bundled_content(compose_section, compose_key) {
        return Mount::Content(bytes.to_vec());
    }
    match project.secret_or_config_source(compose_section, compose_key, compose_definition) {
        Ok(Source::External) => external_mount(),
        Ok(Source::Text(text)) => Mount::Content(text.into_bytes()),
        Ok(Source::File(path)) => Mount::Host(path.display().to_string()),
        Err(error) => Mount::Unreadable(error.to_string()),
    }
}

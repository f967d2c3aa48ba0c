//! Assigns the images of `stack deploy --build` to a stack's services. No I/O.

use std::collections::BTreeMap;

use skep_compose::Project;
use skep_image::Reference;

use super::desired::DesiredStack;
use super::state::State;
use super::{BuiltImage, spec, unsupported_keys};
use crate::docker::service::ServiceSpec;
use crate::swarm::services::compare::PinnedImage;
use crate::swarm::services::image::LookupWarning;

/// The label of a service whose image was built by `--build` and has no name in the Compose file.
const BUILT: &str = "skep.stack.built";

/// The images that an earlier `--build` made for services without `image`, by service key.
///
/// All stacks deployed from one directory share the default image name, so that tag may by now refer to another stack's build.
pub(super) fn earlier_builds(project: &Project, state: &State) -> BTreeMap<String, BuiltImage> {
    let find_built_image = |key: &String| {
        let name = format!("{}_{key}", project.name);
        let spec = &state.services.get(&name)?.spec;
        spec.labels.as_ref()?.get(BUILT)?;
        let image = PinnedImage {
            name: spec.task_template.container_spec.as_ref()?.image.clone()?,
            platforms: spec.task_template.placement.as_ref().and_then(|it| it.platforms.clone()).unwrap_or_default(),
            warning: Some(LookupWarning {
                text: format!("{name} keeps its image, which came from --build: use --build to replace it"),
                refusal: None,
            }),
        };
        Some((key.clone(), BuiltImage(image)))
    };
    project
        .services
        .iter()
        .filter(|(_, service)| service.image.is_none())
        .filter_map(|(key, _)| find_built_image(key))
        .collect()
}

/// Adds the `BUILT` label to each built service that has no `image` key. Returns the built images, keyed by every name that the Compose
/// file uses for them, such as `app` and `app:latest`.
pub(super) fn assign(
    project: &Project,
    images: &BTreeMap<String, BuiltImage>,
    desired: &mut DesiredStack,
) -> BTreeMap<String, PinnedImage> {
    let (mut pinned_images, mut images_by_reference) = (BTreeMap::new(), BTreeMap::new());
    for (key, service) in &project.services {
        let Some(BuiltImage(image)) = images.get(key) else { continue };
        let name = spec::image_name(project, key, service);
        images_by_reference.extend(name.parse::<Reference>().ok().map(|reference| (reference, image)));
        pinned_images.insert(name, image.clone());
        let unbuilt_warning = unsupported_keys::unbuilt_image_warning(project, key).to_string();
        desired.warnings.retain(|warning| *warning != unbuilt_warning);
        let service_name = Some(format!("{}_{key}", project.name));
        if service.image.is_none()
            && let Some(spec) = desired.services.iter_mut().find(|spec| spec.name == service_name)
        {
            spec.labels.get_or_insert_default().insert(BUILT.to_owned(), "true".to_owned());
        }
    }
    for name in project.services.values().filter_map(|service| service.image.as_ref()) {
        if let Some(&image) = name.parse::<Reference>().ok().and_then(|reference| images_by_reference.get(&reference)) {
            pinned_images.entry(name.clone()).or_insert_with(|| image.clone());
        }
    }
    pinned_images
}

/// Warns if a service's image tag is unchanged but now resolves to a different digest than the deployed one. Only checks services that have
/// a `build` key and were not built by this deploy.
pub(super) fn warn_of_moved_tags(
    project: &Project,
    images: &BTreeMap<String, BuiltImage>,
    state: &State,
    desired: &mut DesiredStack,
) {
    fn tag_and_digest(spec: &ServiceSpec) -> Option<(&str, &str)> {
        spec.task_template.container_spec.as_ref()?.image.as_ref()?.split_once('@')
    }
    let warning_for = |key: &String| {
        let name = format!("{}_{key}", project.name);
        let (old_tag, old_digest) = tag_and_digest(&state.services.get(&name)?.spec)?;
        let (tag, digest) = tag_and_digest(desired.services.iter().find(|spec| spec.name.as_ref() == Some(&name))?)?;
        (tag == old_tag && digest != old_digest).then(|| {
            format!(
                "{name} gets another image, because the tag {tag} has moved, possibly to another stack's build: use \
                 --build to build it, or `--resolve-image changed` to keep a deployed image"
            )
        })
    };
    let unbuilt_services =
        project.services.iter().filter(|(key, service)| service.build.is_some() && !images.contains_key(*key));
    desired.warnings.extend(unbuilt_services.filter_map(|(key, _)| warning_for(key)));
}

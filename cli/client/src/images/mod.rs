//! Builds images on this machine, and sends a manager the layers that it lacks.
//!
//! The client decides what is built and exported. The manager only names its platforms and chooses among the layers of
//! the images that it is offered.

mod archive;
mod builder;
mod flags;
mod plan;
mod program;
pub mod protocol;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{Read, Write};

use anyhow::{Context, Result, ensure};
use sha2::{Digest, Sha256};
use skep_compose::Project;

pub use self::archive::DOCUMENT_BYTES_MAX;
use self::builder::{Builder, LocalImage};
pub use self::flags::{
    Buildable, BuiltIds, build_context_path, build_flags, build_order, find_service, image_name, secret_variables,
};
use self::plan::PlannedBuild;
pub use self::plan::{normalize_platform, require_node_platform};
pub(crate) use self::program::stop_programs;
use self::protocol::{ClientMessage, Missing, Offer, Request};
use crate::message;

/// The images to send.
#[derive(Debug, Clone, Copy)]
pub enum Source<'a> {
    /// Build the images of the services that have a `build` section, on the user's own machine.
    Project(&'a Project),
    /// The same, on the manager.
    ProjectOnManager(&'a Project),
    /// An existing image with this name.
    Image(&'a str),
}

/// Runs the client's side of an image transfer. `skep_command` is the binary and its global flags if this process is the full skep binary.
///
/// # Errors
/// The stream broke. Other failures are sent to the manager, which reports them.
pub fn serve(mut stream: impl Read + Write, image_source: Source<'_>, skep_command: Option<&[OsString]>) -> Result<()> {
    let request: Request = message::receive(&mut stream)?;
    let send_result = match image_source {
        Source::Project(project) => send_project_images(&mut stream, project, &request, skep_command, false),
        Source::ProjectOnManager(project) => send_project_images(&mut stream, project, &request, skep_command, true),
        Source::Image(name) => send_named_image(&mut stream, name, skep_command),
    };
    let final_message =
        send_result.map_or_else(|error| ClientMessage::Failed(format!("{error:#}")), |()| ClientMessage::Done);
    Ok(message::send(&mut stream, &final_message)?)
}

/// Builds all images before it sends the first, so that a failed build changes nothing on the manager.
fn send_project_images(
    stream: &mut (impl Read + Write),
    project: &Project,
    request: &Request,
    skep_command: Option<&[OsString]>,
    is_server: bool,
) -> Result<()> {
    let builds = plan::plan_builds(project, &request.platforms)?;
    let builder = Builder::for_builds(skep_command, is_server)?;
    let (mut images, mut built) = (Vec::new(), BuiltIds::default());
    for build in &builds {
        let image = build_image(builder, build, &built, request.quiet)?;
        built.0.extend(build.names.keys().map(|name| (name.clone(), image.id.clone())));
        images.push(image);
    }
    builds.into_iter().zip(images).try_for_each(|(build, image)| send_image(stream, builder, &image, build.names))
}

fn build_image(builder: Builder<'_>, build: &PlannedBuild<'_>, built: &BuiltIds, quiet: bool) -> Result<LocalImage> {
    let (name, platform) = (build.names.keys().next().map_or("", String::as_str), &build.platform);
    let image = builder.build(build, built, quiet).with_context(|| format!("cannot build {name} for {platform}"))?;
    ensure!(
        normalize_platform(&image.platform) == normalize_platform(platform),
        "{name} was built for {} instead of {platform}: check the platform of its base image",
        image.platform
    );
    Ok(image)
}

fn send_named_image(stream: &mut (impl Read + Write), name: &str, skep_command: Option<&[OsString]>) -> Result<()> {
    ensure!(!name.starts_with("sha256:"), "cannot push an image by its ID: tag it first");
    // A name with a tag cannot be mistaken for an image ID prefix.
    let has_tag = name.rsplit('/').next().is_some_and(|last_component| last_component.contains(':'));
    let name = if has_tag { name.to_owned() } else { format!("{name}:latest") };
    let (builder, image) = Builder::find_image(skep_command, &name)?;
    send_image(stream, builder, &image, [(name, Vec::new())].into())
}

fn send_image(
    stream: &mut (impl Read + Write),
    builder: Builder<'_>,
    image: &LocalImage,
    names: BTreeMap<String, Vec<String>>,
) -> Result<()> {
    let name = names.keys().next().cloned().unwrap_or_default();
    let image_offer = Offer {
        id: image.expected_config.as_ref().unwrap_or(&image.id).clone(),
        names,
        platform: image.platform.clone(),
        diff_ids: image.diff_ids.clone(),
        builder: builder.name().to_owned(),
    };
    message::send(&mut *stream, &ClientMessage::Offer(image_offer))?;
    let Missing::Layers(missing_layers) = message::receive(&mut *stream)? else { return Ok(()) };
    let mut export_process =
        builder.export(&image.id, image.diff_ids.iter().filter(|layer| !missing_layers.contains(*layer)))?;
    let config = archive::send_layers(stream, export_process.take_output()?, &image.diff_ids, missing_layers)
        .with_context(|| format!("cannot export {name} from {}", builder.name()))?;
    export_process.finish()?;
    let digest = format!("sha256:{}", hex::encode(Sha256::digest(&config)));
    ensure!(
        image.expected_config.as_ref().is_none_or(|expected_digest| *expected_digest == digest),
        "{name} is no longer the image that was built: another build has moved the tag, so deploy again"
    );
    message::send(&mut *stream, &ClientMessage::Config)?;
    Ok(protocol::send_content(stream, config.as_slice())?)
}

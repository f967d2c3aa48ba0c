//! `stack deploy --build`: has a stack's images built on the user's machine and stored on this manager.

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::thread;

use anyhow::{Context, Result};
use skep_client::images::{self, Source};
use skep_compose::Project;
use skep_engine::swarm::stacks::BuiltImage;

use crate::context::{self, Node};
use crate::remote;
use crate::remote::images::{ReceivedImage, receive_images};

/// The images that were built for a stack. They are protected from pruning until this value is dropped.
#[derive(Default)]
pub(super) struct BuiltImages {
    /// The built images, by the key of their Compose service.
    pub(super) images: BTreeMap<String, BuiltImage>,
    _received: Vec<ReceivedImage>,
}

/// Builds the image of each service that has a `build` section. Blocks.
pub(super) fn build_images(node: &Node, project: &Project, quiet: bool) -> Result<BuiltImages> {
    if project.services.values().all(|service| service.build.is_none()) {
        eprintln!("WARNING: --build has no effect: no service has a build section");
        return Ok(BuiltImages::default());
    }
    let received_images = match remote::is_active() {
        true => receive_images(node, remote::open_image_stream()?, quiet)?,
        false => build_on_this_node(node, project, quiet)?,
    };
    let mut images = BTreeMap::new();
    for image in &received_images {
        for (pinned_reference, service_keys) in &image.names {
            let new_built_image =
                || BuiltImage::new(pinned_reference.familiar_reference(), vec![image.platform.clone()]);
            images.extend(service_keys.iter().map(|key| (key.clone(), new_built_image())));
        }
    }
    Ok(BuiltImages { images, _received: received_images })
}

/// Builds the images on this node, and runs both the sender and the receiver of the image transfer. Only images that Docker builds are
/// copied, because those that skep builds are already in the store.
fn build_on_this_node(node: &Node, project: &Project, quiet: bool) -> Result<Vec<ReceivedImage>> {
    let skep_command = [vec![context::current_binary()?.into()], node.child_process_flags()].concat();
    let (client, manager) = UnixStream::pair().context("cannot create a socket pair")?;
    thread::scope(|scope| {
        // Ignore send errors: the image stream breaks only if the receiving side fails, and that side reports the cause.
        let send_images = || images::serve(client, Source::ProjectOnManager(project), Some(&skep_command)).ok();
        thread::Builder::new().spawn_scoped(scope, send_images).context("cannot start a thread")?;
        receive_images(node, manager, quiet)
    })
}

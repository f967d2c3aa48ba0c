//! Receives images from a client, and offers them to the swarm's nodes.

use std::collections::BTreeSet;
use std::fmt;
use std::io::Read;
use std::os::unix::net::UnixStream;

use anyhow::{Context, Result, bail, ensure};
use skep_client::images::protocol::{ClientMessage, ContentReader, Missing, Offer, Request};
use skep_client::images::{DOCUMENT_BYTES_MAX, normalize_platform, require_node_platform};
use skep_client::message;
use skep_engine::docker::service::Platform;
use skep_engine::swarm::nodes::ListNodes;
use skep_image::{Digest, Image, ImageId, IncomingImage, Lease, PolicyFiles, Reference};

use crate::context::{self, Node};
use crate::format::{human, output};

/// An image in this node's store. It is protected from pruning until this value is dropped.
pub(crate) struct ReceivedImage {
    /// The image's names with their digest, each with the keys of the Compose services that it was built for.
    pub names: Vec<(Reference, Vec<String>)>,
    pub platform: Platform,
    _lease: Lease,
}

/// How much of an image was sent.
#[derive(Default)]
struct Traffic {
    sent_layers: usize,
    layers: usize,
    bytes: u64,
}

impl fmt::Display for Traffic {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.bytes {
            0 => write!(formatter, "already on the manager"),
            bytes => write!(
                formatter,
                "sent {} of {} layers, {}",
                self.sent_layers,
                self.layers,
                human::size(bytes as f64, 3)
            ),
        }
    }
}

/// Runs the manager's side of a transfer, and prints a line for each image unless `quiet`.
pub(crate) fn receive_images(node: &Node, stream: UnixStream, quiet: bool) -> Result<Vec<ReceivedImage>> {
    let request = Request { platforms: context::block_on(node_platforms(node))?, quiet };
    message::send(&stream, &request)?;
    let mut images = Vec::new();
    loop {
        let image_offer = match next_message(&stream)? {
            ClientMessage::Offer(image_offer) => image_offer,
            ClientMessage::Done => return Ok(images),
            _ => bail!("the client sent a part of an image that it has not offered"),
        };
        let name = image_offer.names.keys().next().context("the client offered an image without a name")?;
        let (image, transfer_stats) = receive_image(node, &stream, &image_offer, &request.platforms)
            .with_context(|| format!("cannot send {name} to the swarm"))?;
        if !quiet {
            output::print_line(format!("Image {name} (from {}): {transfer_stats}", image_offer.builder)).ok();
        }
        images.push(image);
    }
}

/// Deletes the partial data that a killed image transfer has left in the image store.
pub(crate) fn remove_unfinished(node: &Node) {
    // Every prune collects garbage, even one that selects no image.
    let collect_garbage =
        || anyhow::Ok(node.runtime()?.images().prune_matching_images(false, &|_| false, &|_| Vec::new())?);
    if let Err(error) = collect_garbage() {
        tracing::warn!(%error, "cannot delete the layers of an unfinished transfer; the next prune will");
    }
}

async fn node_platforms(node: &Node) -> Result<BTreeSet<String>> {
    let nodes = node.engine().swarm().await?.list_nodes(&ListNodes::default()).await?;
    let format_platform = |Platform { os, architecture }| {
        Some(normalize_platform(&format!("{}/{}", os?, architecture.filter(|name: &String| !name.is_empty())?)))
    };
    let mut platforms: BTreeSet<_> =
        nodes.into_iter().filter_map(|node| format_platform(node.description.platform)).collect();
    // In a new swarm, this node may not have reported its platform yet.
    platforms.insert(normalize_platform(skep_common::host_architecture()));
    Ok(platforms)
}

fn next_message(stream: &UnixStream) -> Result<ClientMessage> {
    match message::receive(stream).context("the transfer of images was interrupted")? {
        ClientMessage::Failed(reason) => bail!(reason),
        message => Ok(message),
    }
}

fn receive_image(
    node: &Node,
    stream: &UnixStream,
    image_offer: &Offer,
    platforms: &BTreeSet<String>,
) -> Result<(ReceivedImage, Traffic)> {
    require_node_platform(&image_offer.platform, platforms)?;
    let tags = image_offer.names.keys().map(|name| parse_allowed_tag(name)).collect::<Result<Vec<_>>>()?;
    let mut transfer_stats = Traffic { layers: image_offer.diff_ids.len(), ..Traffic::default() };
    let (image, image_lease) = store_image(node, stream, image_offer, &mut transfer_stats)?;
    for tag in tags.iter().filter(|tag| !image.references.contains(tag)) {
        node.engine().tag_image(&image.id.to_string(), tag)?;
    }
    let pinned_references =
        context::block_on(async { Ok(node.engine().swarm().await?.share_image(image.id, tags).await?) })?;
    let names = pinned_references.into_iter().zip(image_offer.names.values().cloned()).collect();
    let platform = Platform { os: Some(image.os), architecture: Some(image.architecture) };
    Ok((ReceivedImage { names, platform, _lease: image_lease }, transfer_stats))
}

/// Parses an image name, and checks that the signature policy allows an unsigned image under that name.
fn parse_allowed_tag(name: &str) -> Result<Reference> {
    let tag: Reference = name.parse()?;
    ensure!(tag.digest().is_none(), "cannot push a digest reference");
    let policy = PolicyFiles::for_environment(&context::registry_environment());
    // Nodes pull by digest, so the repository's signature rule must allow the image even if the tag has a rule of its own.
    for reference in [&tag, &tag.with_digest(Digest::of(b""))] {
        ensure!(
            !policy.requires_signature(reference)?,
            "the manager's signature policy requires a signature for this name: push the image to its registry and \
             sign it there"
        );
    }
    Ok(tag)
}

/// Asks for the parts of an image that the store lacks, and stores them.
fn store_image(
    node: &Node,
    stream: &UnixStream,
    image_offer: &Offer,
    transfer_stats: &mut Traffic,
) -> Result<(Image, Lease)> {
    let runtime = node.runtime()?;
    let diff_ids = image_offer.diff_ids.iter().map(|text| text.parse()).collect::<Result<Vec<Digest>, _>>()?;
    let mut incoming_image = IncomingImage::begin(runtime.images(), &diff_ids)?;
    if incoming_image.missing_layers().is_empty()
        && let Some(id) = ImageId::from_full_id(&image_offer.id)
        && let Ok(stored_image) = runtime.images().resolve_pinned(&id.to_string())
    {
        message::send(stream, &Missing::Nothing)?;
        return Ok(stored_image);
    }
    message::send(stream, &Missing::Layers(incoming_image.missing_layers().iter().map(Digest::to_string).collect()))?;
    loop {
        let diff_id = match next_message(stream)? {
            ClientMessage::Layer(diff_id) => diff_id.parse()?,
            ClientMessage::Config => break,
            _ => bail!("the client did not complete the image"),
        };
        let mut content = ContentReader::new(stream);
        incoming_image.add_layer(&diff_id, &mut content)?;
        transfer_stats.sent_layers += 1;
        transfer_stats.bytes += content.received();
    }
    let mut config = Vec::new();
    transfer_stats.bytes += ContentReader::new(stream).take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut config)? as u64;
    let (image, image_lease) = incoming_image.finish(&config)?;
    let id = image.id.to_string();
    runtime.journal().record_image_event("load", &id, &id, &image.config.labels);
    Ok((image, image_lease))
}

//! The leader's index of which node has or is fetching which image, and the choice of download sources. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use prost::Message;
use skep_cluster_api::ImagePlaces;
use skep_cluster_model::{NodeId, Platform};

use super::pinned_image_digest;

/// Maximum number of images tracked per node; the first ones reported are kept.
pub(super) const IMAGES_MAX: usize = 500;
/// Maximum number of sources returned to a node that requests an image.
const SOURCES_MAX: usize = 3;
/// Downloaders assigned to one source before the next is used. This spreads the load and avoids long chains of waiting
/// nodes.
const DOWNLOADERS_PER_SOURCE: usize = 3;
/// A download that started this long ago has finished or been abandoned.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(900);
/// Reported digests longer than this are ignored.
const DIGEST_LENGTH_MAX: usize = 200;
/// The maximum encoded size, in bytes, of one tagged image entry that a node reports to the leader. Larger entries are ignored.
const TAGGED_BYTES_MAX: usize = 2000;

/// Tracks which nodes have which images. Images are identified by manifest or index digest.
#[derive(Debug, Default)]
pub(super) struct ImageLocations {
    images_by_node: BTreeMap<NodeId, BTreeSet<String>>,
    /// For each node, the images whose tag is not known to have come from a registry.
    tagged: BTreeMap<NodeId, Vec<ImagePlaces>>,
    /// For each manager, the images that no registry is known to have.
    unpublished: BTreeMap<NodeId, BTreeSet<String>>,
    /// By image: the nodes that are fetching it, in order of arrival.
    downloads: BTreeMap<String, Vec<Download>>,
}

#[derive(Debug)]
struct Download {
    node: NodeId,
    since: Instant,
    /// The peer nodes from which this download fetches the image, in order of preference. Empty if the image is pulled from the registry.
    from: Vec<NodeId>,
}

impl ImageLocations {
    /// Replaces the set of images recorded for a node.
    pub(super) fn set_images(&mut self, node: &NodeId, images: impl Iterator<Item = String>) {
        let images = images.filter(|image| image.len() <= DIGEST_LENGTH_MAX).take(IMAGES_MAX);
        let images: BTreeSet<String> = images.collect();
        self.downloads.retain(|image, nodes| {
            nodes.retain(|download| download.node != *node || !images.contains(image));
            !nodes.is_empty()
        });
        self.images_by_node.insert(node.clone(), images);
    }

    /// Replaces the tagged images of a node.
    pub(super) fn set_tags(&mut self, node: &NodeId, mut tagged_images: Vec<ImagePlaces>) {
        tagged_images.retain(|image| image.encoded_len() <= TAGGED_BYTES_MAX);
        tagged_images.truncate(IMAGES_MAX);
        tagged_images.shrink_to_fit();
        self.tagged.insert(node.clone(), tagged_images);
    }

    /// A manager's images that no registry is known to have.
    pub(super) fn unpublished_of(&mut self, manager: &NodeId) -> &mut BTreeSet<String> {
        self.unpublished.entry(manager.clone()).or_default()
    }

    /// The managers that have an image and know of no registry that has it.
    pub(super) fn keepers_of<'a>(&'a self, image: &'a str) -> impl Iterator<Item = &'a NodeId> {
        self.unpublished.iter().filter(move |(_, images)| images.contains(image)).map(|(manager, _)| manager)
    }

    /// Whether a node has an image; `None` until it has reported to this leader.
    pub(super) fn has_image(&self, node: &NodeId, image: &str) -> Option<bool> {
        Some(self.images_by_node.get(node)?.contains(image))
    }

    /// Looks up an image on a node by tag or digest. Returns the digest and the platforms that the node reported.
    pub(super) fn find_image_on_node<'a>(&'a self, node: &NodeId, name: &'a str) -> Option<(&'a str, &'a [Platform])> {
        let by_digest = pinned_image_digest(name);
        let is_match = |image: &&ImagePlaces| match by_digest {
            Some(digest) => image.digest == digest,
            None => image.name == name,
        };
        let tagged_image = self.tagged.get(node).and_then(|images| images.iter().find(is_match));
        let digest = by_digest.or_else(|| Some(tagged_image?.digest.as_str()))?;
        let node_has_image = self.images_by_node.get(node).is_some_and(|images| images.contains(digest));
        node_has_image.then(|| (digest, tagged_image.map(|image| image.platforms.as_slice()).unwrap_or_default()))
    }

    /// Forgets the nodes that are gone.
    pub(super) fn retain_nodes(&mut self, is_known: impl Fn(&NodeId) -> bool) {
        self.images_by_node.retain(|node, _| is_known(node));
        self.tagged.retain(|node, _| is_known(node));
        self.unpublished.retain(|node, _| is_known(node));
    }

    /// The sources for a node that starts to fetch an image, best first. Empty, meaning the registry, if no other node
    /// has started.
    ///
    /// **The chosen sources never include a node that is itself waiting to download the image from `node`**, directly or indirectly. Such a
    /// cycle would deadlock, with no node pulling from the registry.
    pub(super) fn choose_sources(
        &mut self,
        node: &NodeId,
        image: &str,
        is_usable: impl Fn(&NodeId) -> bool,
        now: Instant,
    ) -> Vec<NodeId> {
        if let Some(images) = self.images_by_node.get_mut(node) {
            images.remove(image);
        }
        let index = self.record_download_start(node, image, now);
        let Some(downloads) = self.downloads.get_mut(image) else { return Vec::new() };
        let count_downloaders = |other_node: &NodeId| {
            downloads
                .iter()
                .filter(|download| download.node != *node && download.from.first() == Some(other_node))
                .count()
        };
        let waiting_nodes = nodes_waiting_for(downloads, node);
        let nodes_with_image =
            self.images_by_node.iter().filter(|(_, images)| images.contains(image)).map(|(other_node, _)| other_node);
        let downloaders = downloads.iter().take(index).map(|download| &download.node);
        let candidate_sources = nodes_with_image
            .chain(downloaders)
            .filter(|other_node| is_usable(other_node) && !waiting_nodes.contains(other_node));
        let mut candidate_sources: Vec<(usize, NodeId)> =
            candidate_sources.map(|other_node| (count_downloaders(other_node), other_node.clone())).collect();
        // At equal load, nodes that have the image come before those that are fetching it, and earlier downloads before
        // later ones.
        candidate_sources.sort_by_key(|(downloader_count, _)| downloader_count / DOWNLOADERS_PER_SOURCE);
        let sources: Vec<NodeId> =
            candidate_sources.into_iter().map(|(_, other_node)| other_node).take(SOURCES_MAX).collect();
        if let Some(entry) = downloads.get_mut(index) {
            entry.from.clone_from(&sources);
        }
        sources
    }

    /// The nodes that have an image, and those that are fetching it.
    pub(super) fn holders_and_downloaders(&self, image: &str) -> (Vec<&NodeId>, Vec<&NodeId>) {
        let nodes_with_image =
            self.images_by_node.iter().filter(|(_, images)| images.contains(image)).map(|(node, _)| node);
        let downloading = self.downloads.get(image).into_iter().flatten().map(|downloading| &downloading.node);
        (nodes_with_image.collect(), downloading.collect())
    }

    /// Records that a node is fetching an image, or is about to report it. Returns its position among the downloaders.
    pub(super) fn record_download_start(&mut self, node: &NodeId, image: &str, now: Instant) -> usize {
        self.downloads.retain(|_, nodes| {
            nodes.retain(|downloading| now.saturating_duration_since(downloading.since) < DOWNLOAD_TIMEOUT);
            !nodes.is_empty()
        });
        let downloading = self.downloads.entry(image.to_owned()).or_default();
        if let Some(index) = downloading.iter().position(|download| download.node == *node) {
            return index;
        }
        downloading.push(Download { node: node.clone(), since: now, from: Vec::new() });
        downloading.len() - 1
    }
}

/// Returns the nodes that are downloading the image from `node`, either directly or through other downloading nodes.
fn nodes_waiting_for<'a>(downloads: &'a [Download], node: &'a NodeId) -> BTreeSet<&'a NodeId> {
    let (mut waiting_nodes, mut nodes_to_visit) = (BTreeSet::new(), vec![node]);
    while let Some(source) = nodes_to_visit.pop() {
        let direct_downloaders = downloads.iter().filter(|other| other.from.contains(source)).map(|other| &other.node);
        nodes_to_visit.extend(direct_downloaders.filter(|other| waiting_nodes.insert(*other)));
    }
    waiting_nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    const IMAGE: &str = "sha256:1";

    fn id(number: usize) -> NodeId {
        format!("node{number:03}").into()
    }

    #[test]
    fn first_node_pulls_from_registry_and_others_from_peers() {
        let (mut locations, now) = (ImageLocations::default(), Instant::now());
        let first: Vec<NodeId> = (0..40)
            .filter_map(|node| locations.choose_sources(&id(node), IMAGE, |_| true, now).first().cloned())
            .collect();
        assert_eq!(first.len(), 39);
        let max_downloaders = (0..40).map(|node| first.iter().filter(|source| **source == id(node)).count()).max();
        assert!(max_downloaders <= Some(DOWNLOADERS_PER_SOURCE), "nobody serves them all: {first:?}");
        assert!(
            locations.choose_sources(&id(0), IMAGE, |_| true, now).is_empty(),
            "a repeated request does not wait for later ones"
        );
        assert_eq!(locations.choose_sources(&id(1), IMAGE, |_| true, now), [id(0)]);
        assert_eq!(
            locations.choose_sources(&id(2), IMAGE, |node| *node != id(0), now),
            [id(1)],
            "who is away is asked for nothing"
        );
    }

    #[test]
    fn node_is_offered_as_image_download_source_until_it_removes_the_image() {
        let (mut locations, now) = (ImageLocations::default(), Instant::now());
        locations.choose_sources(&id(1), IMAGE, |_| true, now);
        locations.set_images(&id(1), [IMAGE.to_owned(), "sha256:2".to_owned()].into_iter());
        assert_eq!(locations.holders_and_downloaders(IMAGE), (vec![&id(1)], vec![]));
        assert_eq!(locations.choose_sources(&id(0), IMAGE, |_| true, now), [id(1)]);
        assert_eq!(locations.holders_and_downloaders(IMAGE), (vec![&id(1)], vec![&id(0)]));
        // Node 1 has removed the image, and needs it again.
        assert!(locations.choose_sources(&id(1), IMAGE, |_| true, now).is_empty(), "the other waits for it");
        locations.set_images(&id(1), std::iter::empty());
        locations.retain_nodes(|node| *node != id(1));
        assert!(locations.choose_sources(&id(2), "sha256:2", |_| true, now).is_empty());
        assert!(
            locations.choose_sources(&id(3), IMAGE, |_| true, now + DOWNLOAD_TIMEOUT).is_empty(),
            "the others have given up"
        );
    }

    #[test]
    fn nodes_are_never_assigned_to_download_an_image_from_each_other() {
        let (mut locations, now) = (ImageLocations::default(), Instant::now());
        let image = || [IMAGE.to_owned()].into_iter();
        locations.set_images(&id(8), image());
        locations.set_images(&id(9), image());
        assert_eq!(locations.choose_sources(&id(0), IMAGE, |_| true, now), [id(8), id(9)]);
        assert_eq!(locations.choose_sources(&id(1), IMAGE, |node| *node == id(0), now), [id(0)]);
        // Both holders have lost the image. A node also counts as waiting for its second-choice source.
        assert_eq!(locations.choose_sources(&id(9), IMAGE, |_| true, now), [id(8)]);
        assert!(locations.choose_sources(&id(8), IMAGE, |_| true, now).is_empty(), "all of them wait for it");
    }

    #[test]
    fn image_index_ignores_overlong_digest() {
        let (mut locations, long) = (ImageLocations::default(), "a".repeat(DIGEST_LENGTH_MAX + 1));
        locations.set_images(&id(1), [long.clone(), IMAGE.to_owned()].into_iter());
        assert_eq!(locations.holders_and_downloaders(&long), (vec![], vec![]));
        assert_eq!(locations.holders_and_downloaders(IMAGE), (vec![&id(1)], vec![]));
    }

    #[test]
    fn find_image_on_node_resolves_tag_only_if_node_has_the_image() {
        let (mut locations, long) = (ImageLocations::default(), "a".repeat(TAGGED_BYTES_MAX));
        let platforms = vec![Platform { architecture: "arm64".into(), os: "linux".into() }];
        let tagged = |name: &str| ImagePlaces {
            name: name.to_owned(),
            digest: IMAGE.to_owned(),
            platforms: platforms.clone(),
            ..ImagePlaces::default()
        };
        locations.set_tags(&id(1), vec![tagged("app:1"), tagged(&long)]);
        assert_eq!(locations.find_image_on_node(&id(1), "app:1"), None, "it does not have it");
        for node in [1, 2] {
            locations.set_images(&id(node), [IMAGE.to_owned()].into_iter());
        }
        assert_eq!(locations.find_image_on_node(&id(1), "app:1"), Some((IMAGE, platforms.as_slice())));
        assert_eq!(
            locations.find_image_on_node(&id(1), &format!("other@{IMAGE}")),
            Some((IMAGE, platforms.as_slice()))
        );
        assert_eq!(locations.find_image_on_node(&id(1), &long), None);
        assert_eq!(locations.find_image_on_node(&id(2), "app:1"), None);
        assert_eq!(locations.find_image_on_node(&id(2), &format!("app:1@{IMAGE}")), Some((IMAGE, [].as_slice())));
        locations.retain_nodes(|node| *node != id(1));
        assert_eq!(locations.find_image_on_node(&id(1), "app:1"), None);
    }

    #[test]
    fn node_still_loading_an_image_is_offered_as_download_source() {
        let (mut locations, now) = (ImageLocations::default(), Instant::now());
        locations.record_download_start(&id(7), IMAGE, now);
        locations.set_images(&id(7), std::iter::empty());
        assert_eq!(locations.choose_sources(&id(1), IMAGE, |_| true, now), [id(7)]);
    }
}

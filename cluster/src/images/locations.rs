//! The leader's index of which node has or is fetching which image, and the choice of download sources. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use prost::Message;

use super::pinned_image_digest;
use crate::api::ImagePlaces;
use crate::model::{NodeId, Platform};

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
/// Reported tagged images with a larger encoding are ignored.
const TAGGED_BYTES_MAX: usize = 2000;

/// Tracks which nodes have which images. Images are identified by manifest or index digest.
#[derive(Debug, Default)]
pub(super) struct ImageLocations {
    here: BTreeMap<NodeId, BTreeSet<String>>,
    /// Per node, the images with a tag that no registry is known to have had.
    tagged: BTreeMap<NodeId, Vec<ImagePlaces>>,
    /// By image: the nodes that are fetching it, in order of arrival.
    coming: BTreeMap<String, Vec<Download>>,
}

#[derive(Debug)]
struct Download {
    node: NodeId,
    since: Instant,
    /// The sources, best first; empty for the registry.
    from: Vec<NodeId>,
}

impl ImageLocations {
    /// Replaces the set of images recorded for a node.
    pub(super) fn set_images(&mut self, node: &NodeId, images: impl Iterator<Item = String>) {
        let images = images.filter(|image| image.len() <= DIGEST_LENGTH_MAX).take(IMAGES_MAX);
        let images: BTreeSet<String> = images.collect();
        self.coming.retain(|image, nodes| {
            nodes.retain(|coming| coming.node != *node || !images.contains(image));
            !nodes.is_empty()
        });
        self.here.insert(node.clone(), images);
    }

    /// Replaces the tagged images of a node.
    pub(super) fn set_tags(&mut self, node: &NodeId, mut tagged: Vec<ImagePlaces>) {
        tagged.retain(|image| image.encoded_len() <= TAGGED_BYTES_MAX);
        tagged.truncate(IMAGES_MAX);
        tagged.shrink_to_fit();
        self.tagged.insert(node.clone(), tagged);
    }

    /// Looks up an image on a node by tag or digest. Returns the digest and the platforms that the node reported.
    pub(super) fn find_image_on_node<'a>(&'a self, node: &NodeId, name: &'a str) -> Option<(&'a str, &'a [Platform])> {
        let by_digest = pinned_image_digest(name);
        let is_it = |image: &&ImagePlaces| match by_digest {
            Some(digest) => image.digest == digest,
            None => image.name == name,
        };
        let tagged = self.tagged.get(node).and_then(|images| images.iter().find(is_it));
        let digest = by_digest.or_else(|| Some(tagged?.digest.as_str()))?;
        let is_here = self.here.get(node).is_some_and(|images| images.contains(digest));
        is_here.then(|| (digest, tagged.map(|image| image.platforms.as_slice()).unwrap_or_default()))
    }

    /// Forgets the nodes that are gone.
    pub(super) fn retain_nodes(&mut self, is_known: impl Fn(&NodeId) -> bool) {
        self.here.retain(|node, _| is_known(node));
        self.tagged.retain(|node, _| is_known(node));
    }

    /// The sources for a node that starts to fetch an image, best first. Empty, meaning the registry, if no other node
    /// has started.
    ///
    /// **A node is never sent to one that waits for it**, directly or indirectly: they would deadlock, and none would
    /// ask the registry.
    pub(super) fn choose_sources(
        &mut self,
        node: &NodeId,
        image: &str,
        is_there: impl Fn(&NodeId) -> bool,
        now: Instant,
    ) -> Vec<NodeId> {
        if let Some(images) = self.here.get_mut(node) {
            images.remove(image);
        }
        let place = self.record_download_start(node, image, now);
        let Some(coming) = self.coming.get_mut(image) else { return Vec::new() };
        let burden = |other: &NodeId| {
            coming.iter().filter(|known| known.node != *node && known.from.first() == Some(other)).count()
        };
        let waiting = nodes_waiting_for(coming, node);
        let having = self.here.iter().filter(|(_, images)| images.contains(image)).map(|(other, _)| other);
        let getting = coming.iter().take(place).map(|known| &known.node);
        let found = having.chain(getting).filter(|other| is_there(other) && !waiting.contains(other));
        let mut found: Vec<(usize, NodeId)> = found.map(|other| (burden(other), other.clone())).collect();
        // At equal load, nodes that have the image come before those that are fetching it, and earlier downloads before
        // later ones.
        found.sort_by_key(|(burden, _)| burden / DOWNLOADERS_PER_SOURCE);
        let sources: Vec<NodeId> = found.into_iter().map(|(_, other)| other).take(SOURCES_MAX).collect();
        if let Some(own) = coming.get_mut(place) {
            own.from.clone_from(&sources);
        }
        sources
    }

    /// The nodes that have an image, and those that are fetching it.
    pub(super) fn holders_and_downloaders(&self, image: &str) -> (Vec<&NodeId>, Vec<&NodeId>) {
        let here = self.here.iter().filter(|(_, images)| images.contains(image)).map(|(node, _)| node);
        let coming = self.coming.get(image).into_iter().flatten().map(|coming| &coming.node);
        (here.collect(), coming.collect())
    }

    /// Records that a node is fetching an image, or is about to report it. Returns its position among the downloaders.
    pub(super) fn record_download_start(&mut self, node: &NodeId, image: &str, now: Instant) -> usize {
        self.coming.retain(|_, nodes| {
            nodes.retain(|coming| now.saturating_duration_since(coming.since) < DOWNLOAD_TIMEOUT);
            !nodes.is_empty()
        });
        let coming = self.coming.entry(image.to_owned()).or_default();
        if let Some(place) = coming.iter().position(|known| known.node == *node) {
            return place;
        }
        coming.push(Download { node: node.clone(), since: now, from: Vec::new() });
        coming.len() - 1
    }
}

/// The nodes that wait for a node, directly or indirectly.
fn nodes_waiting_for<'a>(coming: &'a [Download], node: &'a NodeId) -> BTreeSet<&'a NodeId> {
    let (mut waiting, mut asked) = (BTreeSet::new(), vec![node]);
    while let Some(source) = asked.pop() {
        let direct = coming.iter().filter(|known| known.from.contains(source)).map(|known| &known.node);
        asked.extend(direct.filter(|known| waiting.insert(*known)));
    }
    waiting
}

#[cfg(test)]
mod tests {
    use super::*;

    const IMAGE: &str = "sha256:1";

    fn id(number: usize) -> NodeId {
        format!("node{number:03}").into()
    }

    #[test]
    fn one_node_asks_the_registry_and_the_others_each_other() {
        let (mut places, now) = (ImageLocations::default(), Instant::now());
        let first: Vec<NodeId> = (0..40)
            .filter_map(|node| places.choose_sources(&id(node), IMAGE, |_| true, now).first().cloned())
            .collect();
        assert_eq!(first.len(), 39);
        let most = (0..40).map(|node| first.iter().filter(|source| **source == id(node)).count()).max();
        assert!(most <= Some(DOWNLOADERS_PER_SOURCE), "nobody serves them all: {first:?}");
        assert!(
            places.choose_sources(&id(0), IMAGE, |_| true, now).is_empty(),
            "a repeated request does not wait for later ones"
        );
        assert_eq!(places.choose_sources(&id(1), IMAGE, |_| true, now), [id(0)]);
        assert_eq!(
            places.choose_sources(&id(2), IMAGE, |node| *node != id(0), now),
            [id(1)],
            "who is away is asked for nothing"
        );
    }

    #[test]
    fn who_has_an_image_is_asked_until_he_says_otherwise() {
        let (mut places, now) = (ImageLocations::default(), Instant::now());
        places.choose_sources(&id(1), IMAGE, |_| true, now);
        places.set_images(&id(1), [IMAGE.to_owned(), "sha256:2".to_owned()].into_iter());
        assert_eq!(places.holders_and_downloaders(IMAGE), (vec![&id(1)], vec![]));
        assert_eq!(places.choose_sources(&id(0), IMAGE, |_| true, now), [id(1)]);
        assert_eq!(places.holders_and_downloaders(IMAGE), (vec![&id(1)], vec![&id(0)]));
        // It was removed there, and is wanted again.
        assert!(places.choose_sources(&id(1), IMAGE, |_| true, now).is_empty(), "the other waits for it");
        places.set_images(&id(1), std::iter::empty());
        places.retain_nodes(|node| *node != id(1));
        assert!(places.choose_sources(&id(2), "sha256:2", |_| true, now).is_empty());
        assert!(
            places.choose_sources(&id(3), IMAGE, |_| true, now + DOWNLOAD_TIMEOUT).is_empty(),
            "the others have given up"
        );
    }

    #[test]
    fn nobody_waits_for_a_node_that_waits_for_him() {
        let (mut places, now) = (ImageLocations::default(), Instant::now());
        let image = || [IMAGE.to_owned()].into_iter();
        places.set_images(&id(8), image());
        places.set_images(&id(9), image());
        assert_eq!(places.choose_sources(&id(0), IMAGE, |_| true, now), [id(8), id(9)]);
        assert_eq!(places.choose_sources(&id(1), IMAGE, |node| *node == id(0), now), [id(0)]);
        // Both have lost it. Whoever is only asked second is waited for, too.
        assert_eq!(places.choose_sources(&id(9), IMAGE, |_| true, now), [id(8)]);
        assert!(places.choose_sources(&id(8), IMAGE, |_| true, now).is_empty(), "all of them wait for it");
    }

    #[test]
    fn what_is_no_digest_is_not_kept() {
        let (mut places, long) = (ImageLocations::default(), "a".repeat(DIGEST_LENGTH_MAX + 1));
        places.set_images(&id(1), [long.clone(), IMAGE.to_owned()].into_iter());
        assert_eq!(places.holders_and_downloaders(&long), (vec![], vec![]));
        assert_eq!(places.holders_and_downloaders(IMAGE), (vec![&id(1)], vec![]));
    }

    #[test]
    fn an_image_is_found_by_what_a_node_calls_it_while_it_is_there() {
        let (mut places, long) = (ImageLocations::default(), "a".repeat(TAGGED_BYTES_MAX));
        let platforms = vec![Platform { architecture: "arm64".into(), os: "linux".into() }];
        let called = |name: &str| ImagePlaces {
            name: name.to_owned(),
            digest: IMAGE.to_owned(),
            platforms: platforms.clone(),
            ..ImagePlaces::default()
        };
        places.set_tags(&id(1), vec![called("app:1"), called(&long)]);
        assert_eq!(places.find_image_on_node(&id(1), "app:1"), None, "it does not have it");
        for node in [1, 2] {
            places.set_images(&id(node), [IMAGE.to_owned()].into_iter());
        }
        assert_eq!(places.find_image_on_node(&id(1), "app:1"), Some((IMAGE, platforms.as_slice())));
        assert_eq!(places.find_image_on_node(&id(1), &format!("other@{IMAGE}")), Some((IMAGE, platforms.as_slice())));
        assert_eq!(places.find_image_on_node(&id(1), &long), None);
        assert_eq!(places.find_image_on_node(&id(2), "app:1"), None);
        assert_eq!(places.find_image_on_node(&id(2), &format!("app:1@{IMAGE}")), Some((IMAGE, [].as_slice())));
        places.retain_nodes(|node| *node != id(1));
        assert_eq!(places.find_image_on_node(&id(1), "app:1"), None);
    }

    #[test]
    fn an_image_that_was_loaded_is_found_before_its_node_tells_of_it() {
        let (mut places, now) = (ImageLocations::default(), Instant::now());
        places.record_download_start(&id(7), IMAGE, now);
        places.set_images(&id(7), std::iter::empty());
        assert_eq!(places.choose_sources(&id(1), IMAGE, |_| true, now), [id(7)]);
    }
}

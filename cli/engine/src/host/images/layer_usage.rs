//! Which layers the images share, and what they take on disk.

use std::collections::{BTreeMap, BTreeSet};

use skep_image::{Digest, Image};

/// Each layer's size, and the number of images that use it.
pub(crate) struct Layers(BTreeMap<Digest, (u64, usize)>);

impl Layers {
    pub(crate) fn from_images(images: &[Image]) -> Self {
        let mut layers: BTreeMap<Digest, (u64, usize)> = BTreeMap::new();
        for image in images {
            let mut seen_layers = BTreeSet::new();
            for layer in image.layers.iter().filter(|layer| seen_layers.insert(layer.diff_id)) {
                layers.entry(layer.diff_id).or_insert((layer.size, 0)).1 += 1;
            }
        }
        Self(layers)
    }

    pub(crate) fn total_size(&self) -> i64 {
        i64::try_from(self.0.values().map(|(size, _)| size).sum::<u64>()).unwrap_or(i64::MAX)
    }

    /// The bytes that an image shares with other images.
    pub(crate) fn shared_size(&self, image: &Image) -> i64 {
        let is_shared = |id: &Digest| self.0.get(id).is_some_and(|(_, image_count)| *image_count > 1);
        let shared_sizes = image.layers.iter().filter(|layer| is_shared(&layer.diff_id)).map(|layer| layer.size);
        i64::try_from(shared_sizes.sum::<u64>()).unwrap_or(i64::MAX)
    }
}

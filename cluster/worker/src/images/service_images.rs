//! Matches local images against the image names in services' specifications.

use std::collections::BTreeSet;

use skep_image::{Digest, Image, Reference};

/// The images that services use or can be rolled back to.
#[derive(Debug, Default)]
pub struct ServiceImages {
    digests: BTreeSet<Digest>,
    /// The image tags that service specs name, including the tag of each `name:tag@digest` reference. Those are matched by tag too, because
    /// an image loaded from an archive has no digest until a task on its node needs it.
    tags: BTreeSet<Reference>,
    /// Image IDs or ID prefixes, without the algorithm.
    id_prefixes: Vec<String>,
}

impl ServiceImages {
    /// Parses the image names of services. A name that is neither a reference nor an ID matches no image.
    pub fn parse(names: &[String]) -> Self {
        let mut images = Self::default();
        for name in names {
            let hex = name.strip_prefix("sha256:").or(name.strip_prefix("sha512:")).unwrap_or(name);
            if !hex.is_empty() && hex.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                images.id_prefixes.push(hex.to_owned());
            }
            let (tag, digest) = name.split_once('@').unwrap_or((name, ""));
            images.tags.extend(tag.parse::<Reference>());
            images.digests.extend(digest.parse::<Digest>());
        }
        images
    }

    /// Whether a service needs this image.
    pub fn contains(&self, image: &Image) -> bool {
        let (id, mut digests) = (image.id.0.hex(), image.repo_digests.iter().filter_map(Reference::digest));
        digests.any(|digest| self.digests.contains(digest))
            || image.references.iter().any(|tag| self.tags.contains(tag))
            || self.id_prefixes.iter().any(|prefix| id.starts_with(prefix))
    }
}

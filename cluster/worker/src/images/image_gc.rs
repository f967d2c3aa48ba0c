//! The rules of image garbage collection: when a disk is too full, and which images may go. Does no I/O.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use skep_common::error::{Error, Result};
use skep_image::{Image, Reference};

use super::ServiceImages;

/// When the agent removes unused images.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageGcPolicy {
    pub(crate) high_percent: u8,
    pub(crate) low_percent: u8,
    pub(crate) min_age: Duration,
}

impl ImageGcPolicy {
    /// Collection starts when the file system is more than `high_percent` full and stops at `low_percent`. It keeps images
    /// that were used within `min_age`.
    ///
    /// # Errors
    /// [`skep_common::ErrorKind::BadArgument`] unless `low_percent < high_percent < 100`.
    pub fn new(high_percent: u8, low_percent: u8, min_age: Duration) -> Result<Self> {
        if low_percent >= high_percent || high_percent >= 100 {
            return Err(Error::bad_argument(format!(
                "the low watermark ({low_percent}%) must be below the high watermark ({high_percent}%), and that below 100%"
            )));
        }
        Ok(Self { high_percent, low_percent, min_age })
    }
}

/// The used share of blocks or inodes, rounded up as by df(1): those reserved for root do not count as available. 0 if the file
/// system has no limit, like btrfs for inodes.
pub(crate) fn used_percent(total: u64, free: u64, available: u64) -> u8 {
    let used = u128::from(total.saturating_sub(free));
    u8::try_from((used * 100).div_ceil((used + u128::from(available)).max(1))).unwrap_or(100)
}

/// A local image and when it was last used.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub(crate) image: Image,
    pub(crate) last_used: Timestamp,
}

/// The images that may be removed once their registries confirm having them, least recently used first. `images_in_use` holds the IDs of
/// the images that containers use.
pub(crate) fn choose_candidates(
    mut images: Vec<Candidate>,
    images_in_use: &BTreeSet<String>,
    services: &ServiceImages,
    min_age: Duration,
    now: Timestamp,
) -> Vec<Candidate> {
    images.retain(|Candidate { image, last_used }| {
        // Use the absolute difference, so that a last-use time that a wrong clock set in the future does not protect the image until then.
        now.duration_since(*last_used).unsigned_abs() >= min_age
            && !images_in_use.contains(&image.id.to_string())
            && !services.contains(image)
            && may_be_in_registry(image)
    });
    images.sort_by_key(|candidate| (candidate.last_used, candidate.image.id));
    images
}

/// Whether the image may exist in a registry. Pulls and pushes record a repository digest, but so does sharing between nodes, so a digest
/// is not proof.
fn may_be_in_registry(image: &Image) -> bool {
    let has_digest = |tag: &Reference| image.repo_digests.iter().any(|digest| digest.name() == tag.name());
    !image.repo_digests.is_empty() && image.references.iter().all(has_digest)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_image::{Digest, Draft, ImageId, ImageStore};

    use super::*;

    #[test]
    fn image_gc_watermarks_must_be_ordered_percentages() {
        for (high, low, is_valid) in [(85, 80, true), (1, 0, true), (80, 80, false), (70, 80, false), (100, 80, false)]
        {
            assert_eq!(ImageGcPolicy::new(high, low, Duration::ZERO).is_ok(), is_valid, "{high} {low}");
        }
    }

    #[test]
    fn image_gc_computes_disk_usage_like_df() {
        assert_eq!([used_percent(1000, 150, 150), used_percent(1000, 149, 149)], [85, 86]);
        assert_eq!([used_percent(1000, 50, 0), used_percent(u64::MAX, 0, 0)], [100, 100]);
        assert_eq!([used_percent(0, 0, 0), used_percent(0, 5, 5)], [0, 0]);
    }

    #[test]
    fn image_gc_selects_only_old_unused_registry_images_oldest_first() {
        let directory = tempfile::tempdir().unwrap();
        let store = ImageStore::open(directory.path()).unwrap();
        let blank =
            store.image(&Draft::new(&store, None).unwrap().finish(serde_json::Map::new(), &[]).unwrap()).unwrap();
        let id = |name: &str| ImageId(Digest::of(name.as_bytes()));
        let digest = |name: &str| Digest::of(format!("manifest of {name}").as_bytes());
        let time = |second| Timestamp::from_second(second).unwrap();
        let candidate = |name: &str, tags: &[&str], has_digest: bool, second| {
            let mut image = blank.clone();
            image.id = id(name);
            image.references = tags.iter().map(|tag| tag.parse().unwrap()).collect();
            image.repo_digests = Vec::from_iter(has_digest.then(|| format!("app@{}", digest(name)).parse().unwrap()));
            Candidate { image, last_used: time(second) }
        };
        let images = vec![
            candidate("old", &["app:1"], true, 40),
            candidate("oldest", &[], true, 10),
            candidate("young", &[], true, 41),
            candidate("from the future", &[], true, 500),
            candidate("slightly ahead", &[], true, 110),
            candidate("container", &[], true, 0),
            candidate("by digest", &[], true, 0),
            candidate("by tag", &["app:latest"], true, 0),
            candidate("by pinned tag", &["app:2"], true, 0),
            candidate("by id", &[], true, 0),
            candidate("by short id", &[], true, 0),
            candidate("built", &["app:3"], false, 0),
            candidate("nameless", &[], false, 0),
            candidate("retagged", &["app:4", "mine"], true, 0),
        ];
        let services = ServiceImages::parse(&[
            format!("app:2@{}", digest("by digest")),
            "docker.io/library/app".to_owned(),
            id("by id").to_string(),
            id("by short id").short(),
            String::new(),
        ]);
        let in_containers = BTreeSet::from([id("container").to_string()]);
        let chosen = choose_candidates(images, &in_containers, &services, Duration::from_secs(60), time(100));
        assert_eq!(
            Vec::from_iter(chosen.iter().map(|candidate| candidate.image.id)),
            ["oldest", "old", "from the future"].map(id)
        );
    }
}

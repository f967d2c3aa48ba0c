//! The image index (`index.json`): the stored images and their references. Does no I/O.
//!
//! An image's record lists all the content that it needs, so garbage collection reads only the index and no blob.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::digest::{Digest, ImageId};
use crate::platform::Platform;
use crate::reference::Reference;

pub(crate) const INDEX_VERSION: u32 = 1;

/// All images and references. A reference has a tag or a digest, never both.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Index {
    pub(crate) version: u32,
    #[serde(default)]
    pub(crate) references: BTreeMap<Reference, ImageId>,
    #[serde(default)]
    pub(crate) images: BTreeMap<ImageId, ImageRecord>,
}

/// The index record of one image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ImageRecord {
    /// The manifest for this platform, if the image came from a registry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) manifest: Option<Digest>,
    /// The digests of the image's blobs: indexes, manifest, configuration and compressed layers.
    #[serde(default)]
    pub(crate) blobs: BTreeSet<Digest>,
    /// The unpacked layers by diff id, bottom first.
    #[serde(default)]
    pub(crate) layers: Vec<Digest>,
    /// The platforms for which OCI image indexes list this image, where they differ from the platform in its config.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) listed_for: BTreeSet<Platform>,
    /// Digest references assigned locally, which no registry needs to know.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) pinned: BTreeSet<Reference>,
    /// The parent image, if this one was committed from a container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) parent: Option<ImageId>,
}

impl Default for Index {
    fn default() -> Index {
        Index { version: INDEX_VERSION, references: BTreeMap::new(), images: BTreeMap::new() }
    }
}

/// The result of looking up a name or id.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Lookup {
    /// The image was found by its full image ID or by a prefix of that ID.
    ById(ImageId),
    /// Matched by name.
    ByReference(ImageId, Reference),
    Nothing,
    Ambiguous(usize),
}

impl Index {
    /// Records an image under these names, and removes the names from other images. If the same image arrives with different manifests, all
    /// of them are retained.
    pub(crate) fn insert_image(&mut self, id: &ImageId, record: ImageRecord, names: &[Reference]) {
        let entry = self.images.entry(*id).or_default();
        entry.blobs.extend(record.blobs);
        entry.layers = record.layers;
        entry.listed_for.extend(record.listed_for);
        entry.pinned.extend(record.pinned);
        entry.parent = record.parent.or(entry.parent);
        entry.manifest = record.manifest.or(entry.manifest);
        self.references.extend(names.iter().map(|name| (name.clone(), *id)));
    }

    /// Looks up a name, an id or an id prefix, in Docker's order: full id, name, prefix.
    pub(crate) fn find_by_name_or_id(&self, text: &str) -> Lookup {
        if let Some(digest) = text.parse().ok().or_else(|| Digest::from_hex(text)) {
            let id = ImageId(digest);
            return if self.images.contains_key(&id) { Lookup::ById(id) } else { Lookup::Nothing };
        }
        if let Ok(reference) = text.parse::<Reference>()
            && let Some((reference, id)) = self.find_reference(&reference)
        {
            return Lookup::ByReference(id, reference);
        }
        let (algorithm, hex) = text.split_once(':').map_or((None, text), |(algorithm, hex)| (Some(algorithm), hex));
        if hex.is_empty() || !hex.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b)) {
            return Lookup::Nothing;
        }
        let matches_prefix = |id: &&ImageId| {
            algorithm.is_none_or(|algorithm| algorithm == id.0.algorithm()) && id.0.hex().starts_with(hex)
        };
        let matching_ids: Vec<ImageId> = self.images.keys().filter(matches_prefix).copied().collect();
        match matching_ids.as_slice() {
            [] => Lookup::Nothing,
            [id] => Lookup::ById(*id),
            ambiguous_ids => Lookup::Ambiguous(ambiguous_ids.len()),
        }
    }

    /// The stored name that matches a reference; a digest takes precedence over the tag.
    pub(crate) fn find_reference(&self, reference: &Reference) -> Option<(Reference, ImageId)> {
        let stored_reference = match reference.digest() {
            Some(digest) => reference.with_digest_only(*digest),
            None => reference.clone(),
        };
        let id = *self.references.get(&stored_reference)?;
        Some((stored_reference, id))
    }

    /// Whether a registry has had the image in this tag's repository. Locally pinned digests do not count.
    pub(crate) fn is_from_registry(&self, tag: &Reference, id: &ImageId) -> bool {
        let is_pinned = |name: &Reference| self.images.get(id).is_some_and(|image| image.pinned.contains(name));
        let mut digests = self.references.iter().filter(|(name, image_id)| *image_id == id && name.digest().is_some());
        digests.any(|(name, _)| name.name() == tag.name() && !is_pinned(name))
    }

    /// The names of an image: tags first, then digests.
    pub(crate) fn references_of_image(&self, id: &ImageId) -> Vec<Reference> {
        let image_references =
            || self.references.iter().filter(|(_, image_id)| *image_id == id).map(|(reference, _)| reference);
        let tags = image_references().filter(|reference| reference.digest().is_none());
        let digests = image_references().filter(|reference| reference.digest().is_some());
        tags.chain(digests).cloned().collect()
    }
}

/// Whether an image has one tag at most, and all its names are in one repository.
pub(crate) fn is_single_repository(names: &[Reference]) -> bool {
    let tag_count = names.iter().filter(|name| name.digest().is_none()).count();
    let repositories: BTreeSet<String> = names.iter().map(Reference::name).collect();
    tag_count <= 1 && repositories.len() <= 1
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::*;

    fn id(text: &str) -> ImageId {
        ImageId(Digest::of(text.as_bytes()))
    }

    fn index() -> Index {
        let mut index = Index::default();
        for name in ["a", "b"] {
            index.images.insert(id(name), ImageRecord::default());
        }
        index.references.insert("nginx:1".parse().unwrap(), id("a"));
        index.references.insert("nginx".parse().unwrap(), id("a"));
        let digest = Digest::of(b"manifest");
        index.references.insert(format!("nginx@{digest}").parse().unwrap(), id("a"));
        index
    }

    #[test]
    fn image_index_lookup_accepts_name_id_and_id_prefix() {
        let index = index();
        assert!(matches!(index.find_by_name_or_id("nginx"), Lookup::ByReference(found, _) if found == id("a")));
        assert!(
            matches!(index.find_by_name_or_id("docker.io/library/nginx:1"), Lookup::ByReference(found, _) if found == id("a"))
        );
        let digest = Digest::of(b"manifest");
        assert!(matches!(index.find_by_name_or_id(&format!("nginx:any@{digest}")), Lookup::ByReference(..)));
        assert_eq!(index.find_by_name_or_id(&id("b").to_string()), Lookup::ById(id("b")));
        assert_eq!(index.find_by_name_or_id(&id("b").short()), Lookup::ById(id("b")));
        assert_eq!(index.find_by_name_or_id(&format!("sha256:{}", id("b").short())), Lookup::ById(id("b")));
        assert_eq!(index.find_by_name_or_id(&id("c").to_string()), Lookup::Nothing);
        assert_eq!(index.find_by_name_or_id("nginx:nope"), Lookup::Nothing);
        assert_eq!(index.find_by_name_or_id(""), Lookup::Nothing);
    }

    #[test]
    fn image_index_lookup_finds_sha512_ids() {
        let long = ImageId(Digest::from_hex(&"ab".repeat(64)).unwrap());
        let mut index = index();
        index.images.insert(long, ImageRecord::default());
        for text in [long.to_string(), long.0.hex(), long.short(), format!("sha512:{}", long.short())] {
            assert_eq!(index.find_by_name_or_id(&text), Lookup::ById(long), "{text}");
        }
        assert_eq!(index.find_by_name_or_id(&format!("sha256:{}", long.short())), Lookup::Nothing);
    }

    #[test]
    fn image_id_prefix_with_several_matches_is_ambiguous() {
        let mut index = Index::default();
        for count in 0..40 {
            index.images.insert(id(&count.to_string()), ImageRecord::default());
        }
        let first = id("0").0.hex()[..1].to_owned();
        let expected = index.images.keys().filter(|id| id.0.hex().starts_with(&first)).count();
        assert!(expected > 1);
        assert_eq!(index.find_by_name_or_id(&first), Lookup::Ambiguous(expected));
    }

    #[test]
    fn image_name_takes_precedence_over_id_prefix() {
        let mut index = index();
        let short = id("b").short();
        index.references.insert(short.parse().unwrap(), id("a"));
        assert!(matches!(index.find_by_name_or_id(&short), Lookup::ByReference(found, _) if found == id("a")));
    }

    #[test]
    fn image_index_json_round_trips_and_ignores_unknown_fields() {
        let index = index();
        let json = serde_json::to_string(&index).unwrap();
        assert_eq!(serde_json::from_str::<Index>(&json).unwrap(), index);
        let json = json.replacen('{', "{\"later\":1,", 1);
        assert_eq!(serde_json::from_str::<Index>(&json).unwrap(), index);
    }

    #[test]
    fn references_of_image_puts_tags_first_and_is_single_repository_compares_repo_names() {
        let mut index = index();
        let names = index.references_of_image(&id("a"));
        assert_eq!(names.len(), 3);
        assert!(names[2].digest().is_some());
        assert!(!is_single_repository(&names));
        assert!(is_single_repository(&names[1..]));
        index.references.insert("other".parse().unwrap(), id("b"));
        index.references.insert(
            "another@sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855".parse().unwrap(),
            id("b"),
        );
        assert!(!is_single_repository(&index.references_of_image(&id("b"))));
    }
}

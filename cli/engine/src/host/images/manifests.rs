//! Reports the manifests of a local image. In skep there is always one, for one platform.

use std::collections::{BTreeMap, BTreeSet};

use skep_image::{Image, Platform, export_manifest_summary};
use skep_runtime::Runtime;

use crate::docker::image as docker;
use crate::engine::Engine;
use crate::error::Result;

impl Engine {
    /// The manifests of an image.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the image does not exist.
    pub fn image_manifests(&self, name: &str) -> Result<Vec<docker::Manifest>> {
        let runtime = self.runtime()?;
        let image = runtime.images().resolve(name)?;
        Ok(to_docker_manifests(&runtime, &image))
    }

    /// The images' original manifests, by image ID. A locally created image has none until it is pushed.
    ///
    /// # Errors
    /// The images cannot be read.
    pub fn image_descriptors<'a>(
        &self,
        image_ids: impl IntoIterator<Item = &'a str>,
    ) -> Result<BTreeMap<&'a str, docker::Descriptor>> {
        let runtime = self.runtime()?;
        let image_ids: BTreeSet<&str> = image_ids.into_iter().collect();
        Ok(image_ids.into_iter().filter_map(|id| Some((id, find_manifest_descriptor(&runtime, id)?))).collect())
    }
}

fn find_manifest_descriptor(runtime: &Runtime, id: &str) -> Option<docker::Descriptor> {
    let image = runtime.images().resolve(id).ok()?;
    let digest = image.manifest?;
    // If a blob listed in the original manifest is missing locally, the image would be exported with a different manifest.
    let summary = export_manifest_summary(runtime.images(), &image.id).ok().filter(|summary| summary.digest == digest);
    let (media_type, size) = summary.map(|summary| (summary.media_type, summary.size)).unzip();
    Some(docker::Descriptor { media_type, digest: Some(digest.to_string()), size })
}

/// Lists an image's manifests. The list is empty if the image can run but lacks the local content needed to save it.
pub(super) fn to_docker_manifests(runtime: &Runtime, image: &Image) -> Vec<docker::Manifest> {
    let Ok(summary) = export_manifest_summary(runtime.images(), &image.id) else { return Vec::new() };
    let platform =
        Platform { os: image.os.clone(), architecture: image.architecture.clone(), variant: image.variant.clone() };
    let image_users = runtime.image_users(&image.id).into_iter();
    vec![docker::Manifest {
        id: summary.digest.to_string(),
        descriptor: docker::Descriptor {
            media_type: Some(summary.media_type),
            digest: Some(summary.digest.to_string()),
            size: Some(summary.size),
        },
        available: true,
        size: docker::ManifestSize { content: summary.content, total: summary.content + image.size },
        kind: "image".to_owned(),
        image_data: Some(docker::ImageData {
            platform: platform.into(),
            containers: image_users.map(|user| user.container).collect(),
            size: docker::UnpackedSize { unpacked: image.size },
        }),
    }]
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;
    use skep_image::Draft;
    use skep_runtime::Roots;

    use super::*;
    use crate::host::images::ListImages;

    #[test]
    fn locally_created_image_is_listed_with_its_manifest() {
        let directory = tempfile::tempdir().unwrap();
        let [root, run_root] = ["root", "run"].map(|name| directory.path().join(name));
        let engine = Engine::new(Roots { root, run_root, ..Roots::default() });
        let draft = Draft::new(engine.runtime().unwrap().images(), None).unwrap();
        let configuration = json!({"os": "linux", "architecture": "arm64"});
        draft.finish(configuration.as_object().unwrap().clone(), &["app".parse().unwrap()]).unwrap();

        let request = ListImages { manifests: true, shared_size: true, ..ListImages::default() };
        let listed = engine.list_images(&request).unwrap();
        let [manifest] = listed[0].manifests.as_deref().unwrap() else { unreachable!("an image has one manifest") };
        assert_eq!(manifest.descriptor.digest.as_ref(), Some(&manifest.id));
        assert_eq!(manifest.image_data.as_ref().unwrap().platform.architecture, "arm64");
        assert_eq!((listed[0].shared_size, manifest.size.content), (0, manifest.size.total));
        let plain = engine.list_images(&ListImages::default()).unwrap();
        assert_eq!((plain[0].shared_size, &plain[0].manifests, plain[0].containers), (-1, &None, -1));
        let counted = engine.list_images(&ListImages { containers: true, ..ListImages::default() }).unwrap();
        assert_eq!(counted[0].containers, 0);
        assert!(engine.image_descriptors([listed[0].id.as_str(), "nobody"]).unwrap().is_empty());
    }
}

//! Carries a container's anonymous volumes over to the container that replaces it.

use skep_common::mount_point::same_place;
use skep_common::names;

use crate::containers::CreateContainer;
use crate::convert::container::mounts::parse_bind;
use crate::docker::mount::Mount;
use crate::engine::Engine;
use crate::error::{Error, Result};

/// What a recreated container gets in place of its predecessor's anonymous volumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AnonymousVolumes {
    /// The same volumes.
    #[default]
    Inherit,
    /// Empty volumes. The old ones remain until they are pruned.
    Renew,
}

impl Engine {
    /// Adds the old container's anonymous volumes to the request, at the paths where the new container would otherwise get new anonymous
    /// volumes.
    pub(super) fn with_inherited_volumes(
        &self,
        old_container: &str,
        mut request: CreateContainer,
    ) -> Result<CreateContainer> {
        let old_mounts = self.inspect_container(old_container, false)?.mounts;
        let image = self.runtime()?.images().resolve(&request.body.config.image)?;
        let host = request.body.host_config.get_or_insert_default();
        let mut mounted_targets: Vec<String> =
            host.tmpfs.iter().flat_map(|tmpfs| tmpfs.names()).map(str::to_owned).collect();
        for text in host.binds.iter().flatten().flatten() {
            mounted_targets.push(parse_bind(text).map_err(Error::bad_argument)?.target);
        }
        for text in host.volumes_from.iter().flatten().flatten() {
            let source_container = text.split_once(':').map_or(text.as_str(), |(source_container, _)| source_container);
            mounted_targets.extend(
                self.inspect_container(source_container, false)?.mounts.into_iter().map(|mount| mount.destination),
            );
        }
        let mounts = host.mounts.get_or_insert_default();
        for volume in old_mounts.iter().filter(|mount| mount.kind == "volume" && names::is_id(&mount.name)) {
            let contains_destination =
                |paths: &[String]| paths.iter().any(|path| same_place(path, &volume.destination));
            let is_image_volume =
                contains_destination(&image.config.volumes) && !contains_destination(&mounted_targets);
            inherit_anonymous_volume(mounts, &volume.name, &volume.destination, is_image_volume);
        }
        Ok(request)
    }
}

/// Reuses the previous container's volume for an anonymous mount at `target`, including one that only the image
/// declares.
fn inherit_anonymous_volume(mounts: &mut Vec<Mount>, volume: &str, target: &str, is_image_volume: bool) {
    match mounts.iter_mut().find(|mount| same_place(&mount.target, target)) {
        Some(mount) if mount.kind == "volume" && mount.source.is_empty() => volume.clone_into(&mut mount.source),
        None if is_image_volume => mounts.push(Mount {
            kind: "volume".to_owned(),
            source: volume.to_owned(),
            target: target.to_owned(),
            ..Mount::default()
        }),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compose_recreate_inherits_anonymous_volumes() {
        let volume = |source: &str, target: &str| Mount {
            kind: "volume".to_owned(),
            source: source.to_owned(),
            target: target.to_owned(),
            ..Mount::default()
        };
        let mut mounts = vec![volume("", "/a"), volume("data", "/b")];
        for (target, is_of_image) in [("/a/", false), ("/b", true), ("/c", false), ("/d", true)] {
            inherit_anonymous_volume(&mut mounts, "old", target, is_of_image);
        }
        assert_eq!(mounts, [volume("old", "/a"), volume("data", "/b"), volume("old", "/d")]);
    }
}

//! Converts a container's mounts to kernel mounts, resolving volumes to their directories.
//!
//! The mounts are converted again every time the container starts.

use std::path::PathBuf;

use crate::error::{Error, Result};
use crate::kernel::{Layers, Mount, MountKind, Propagation};
use crate::records::config::{MountPoint, MountType};

/// Converts mounts to their kernel form. `volume_data` returns a volume's bind source, and `layers_of` the layers of an
/// image ID.
///
/// # Errors
/// A mount propagation mode is unknown, or a mounted image no longer exists.
pub(crate) fn to_kernel_mounts(
    points: &[MountPoint],
    volume_data: impl Fn(&str) -> PathBuf,
    layers_of: impl Fn(&str) -> Result<Layers>,
) -> Result<Vec<Mount>> {
    let to_mount_kind = |mount_point: &MountPoint| -> Result<MountKind> {
        Ok(match &mount_point.kind {
            MountType::Bind { source, propagation, non_recursive, writable_below, .. } => MountKind::Bind {
                source: source.clone(),
                subpath: String::new(),
                propagation: parse_propagation(propagation)?,
                recursive: !non_recursive,
                writable_below: *writable_below,
                nosuid: false,
                nodev: false,
                noexec: false,
                own_ids: false,
            },
            MountType::Volume { name, subpath, .. } => MountKind::Bind {
                source: volume_data(name),
                subpath: subpath.clone(),
                propagation: Propagation::Rprivate,
                recursive: true,
                writable_below: false,
                nosuid: false,
                nodev: false,
                noexec: false,
                own_ids: true,
            },
            MountType::Image { id, subpath, .. } => {
                MountKind::Image { layers: layers_of(id)?, subpath: subpath.clone() }
            }
            MountType::Tmpfs { options } => {
                let separator = if options.is_empty() { "" } else { "," };
                MountKind::Tmpfs { options: format!("noexec,nosuid,nodev{separator}{options}") }
            }
        })
    };
    points
        .iter()
        .map(|mount_point| {
            Ok(Mount {
                target: mount_point.target.clone(),
                read_only: mount_point.read_only,
                kind: to_mount_kind(mount_point)?,
            })
        })
        .collect()
}

fn parse_propagation(text: &str) -> Result<Propagation> {
    Ok(match text {
        "" | "rprivate" => Propagation::Rprivate,
        "private" => Propagation::Private,
        "slave" => Propagation::Slave,
        "rslave" => Propagation::Rslave,
        "shared" => Propagation::Shared,
        "rshared" => Propagation::Rshared,
        other => return Err(Error::InvalidConfig(format!("invalid propagation mode {other:?}"))),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::{Path, PathBuf};

    use super::to_kernel_mounts;
    use crate::kernel::{Layers, MountKind, Propagation};
    use crate::records::config::{MountPoint, MountType};

    fn resolve_kind(kind: MountType) -> crate::error::Result<MountKind> {
        let point = MountPoint { kind, target: "/t".to_owned(), read_only: true, anonymous: false };
        let layers = |id: &str| Ok(Layers { base: PathBuf::from("/layers"), names: vec![id.to_owned()] });
        let converted = to_kernel_mounts(&[point], |name| Path::new("/volumes").join(name), layers)?.remove(0);
        assert_eq!((converted.target.as_str(), converted.read_only), ("/t", true));
        Ok(converted.kind)
    }

    fn bind(propagation: &str) -> MountType {
        let source = PathBuf::from("/source");
        MountType::Bind {
            source,
            create_source: false,
            propagation: propagation.to_owned(),
            non_recursive: true,
            writable_below: false,
            relabel: String::new(),
        }
    }

    #[test]
    fn volume_becomes_bind_mount_and_tmpfs_gets_noexec_nosuid_nodev() {
        let volume = MountType::Volume {
            name: "v".to_owned(),
            no_copy: false,
            labels: BTreeMap::new(),
            options: BTreeMap::new(),
            subpath: "a/b".to_owned(),
        };
        let MountKind::Bind { source, subpath, recursive: true, .. } = resolve_kind(volume).unwrap() else {
            panic!("no bind")
        };
        assert_eq!((source.as_path(), subpath.as_str()), (Path::new("/volumes/v"), "a/b"));
        let tmpfs = |options: &str| resolve_kind(MountType::Tmpfs { options: options.to_owned() }).unwrap();
        assert_eq!(tmpfs(""), MountKind::Tmpfs { options: "noexec,nosuid,nodev".to_owned() });
        assert_eq!(tmpfs("size=1m"), MountKind::Tmpfs { options: "noexec,nosuid,nodev,size=1m".to_owned() });
    }

    #[test]
    fn image_mount_resolves_layers_by_image_id() {
        let image = MountType::Image { source: "name".to_owned(), id: "id".to_owned(), subpath: "etc".to_owned() };
        let layers = Layers { base: PathBuf::from("/layers"), names: vec!["id".to_owned()] };
        assert_eq!(resolve_kind(image).unwrap(), MountKind::Image { layers, subpath: "etc".to_owned() });
    }

    #[test]
    fn bind_mount_propagation_is_parsed_and_defaults_to_rprivate() {
        let propagation_of = |text: &str| match resolve_kind(bind(text)).unwrap() {
            MountKind::Bind { propagation, recursive: false, .. } => propagation,
            other => panic!("{other:?}"),
        };
        assert_eq!(propagation_of(""), Propagation::Rprivate);
        assert_eq!(propagation_of("rslave"), Propagation::Rslave);
        assert_eq!(resolve_kind(bind("odd")).unwrap_err().to_string(), "invalid propagation mode \"odd\"");
    }
}

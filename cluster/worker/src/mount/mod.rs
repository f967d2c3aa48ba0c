//! The user-facing mount specification of containers and services: validation, and conversion to the swarm's and the
//! runtime's types.

pub mod relabel;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;

use skep_cluster_api::{Mount as ApiMount, MountType};
use skep_common::mount_point::normalised;
use skep_common::names;
use skep_runtime::config::{MountSpec as RuntimeMount, MountType as RuntimeMountType};

/// Where a mount comes from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Kind {
    /// A directory or file of the host.
    Bind,
    /// A named or anonymous volume.
    #[default]
    Volume,
    /// An image's filesystem.
    Image,
    /// A file system in memory.
    Tmpfs,
}

impl Kind {
    /// The name used in `--mount type=`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Bind => "bind",
            Self::Volume => "volume",
            Self::Image => "image",
            Self::Tmpfs => "tmpfs",
        }
    }
}

impl FromStr for Kind {
    type Err = String;

    /// Parses a mount type. Case is ignored, as in Docker's client.
    fn from_str(name: &str) -> Result<Self, String> {
        let mut mount_kinds = [Self::Bind, Self::Volume, Self::Image, Self::Tmpfs].into_iter();
        let matching_kind = mount_kinds.find(|kind| kind.name().eq_ignore_ascii_case(name));
        matching_kind.ok_or_else(|| format!("invalid mount config for type \"{name}\": mount type unknown: \"{name}\""))
    }
}

/// The valid values of a bind mount's `propagation`.
pub const PROPAGATIONS: [&str; 6] = ["private", "rprivate", "shared", "rshared", "slave", "rslave"];

/// A mount as the user specified it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MountSpec {
    /// The mount type.
    pub kind: Kind,
    /// Host path, name of a volume or of an image; empty for an anonymous volume.
    pub source: String,
    /// Absolute path in the container.
    pub target: String,
    /// The mount is read-only.
    pub read_only: bool,
    /// `z` or `Z`: SELinux relabelling of the host files; empty for none.
    pub relabel: String,
    /// The propagation mode, such as `rprivate`; empty for Docker's default.
    pub propagation: String,
    /// Creates the host directory if it is missing, as `-v` always does.
    pub create_source: bool,
    /// Submounts of the source are not included.
    pub not_recursive: bool,
    /// Submounts stay writable although this mount is read-only.
    pub writable_below: bool,
    /// Submounts must be read-only, which is skep's default.
    pub read_only_below: bool,
    /// Do not copy the image's files at the target into a new volume.
    pub no_copy: bool,
    /// Labels of a new volume.
    pub volume_labels: BTreeMap<String, String>,
    /// Driver of a new volume.
    pub volume_driver: String,
    /// Driver options of a new volume.
    pub volume_options: BTreeMap<String, String>,
    /// Directory of the volume to mount instead of all of it.
    pub volume_subpath: String,
    /// The path in the image to mount instead of its root.
    pub image_subpath: String,
    /// The size of a tmpfs in bytes.
    pub tmpfs_size: Option<i64>,
    /// Mode of a tmpfs' root.
    pub tmpfs_mode: Option<u32>,
    /// Other mount options of a tmpfs (`--tmpfs`).
    pub tmpfs_options: String,
}

impl MountSpec {
    /// A tmpfs mount at `target`, with tmpfs(5) options.
    pub fn tmpfs(target: &str, options: &str) -> Self {
        Self {
            kind: Kind::Tmpfs,
            target: target.to_owned(),
            tmpfs_options: options.to_owned(),
            read_only: options.split(',').any(|option| option == "ro"),
            ..Self::default()
        }
    }
}

/// Validates a mount as Docker's engine does.
///
/// # Errors
/// Returns Docker's error message if the mount is invalid.
pub fn validate_mount(mount: &MountSpec) -> Result<(), String> {
    let invalid_mount_error =
        |reason: &str| Err(format!("invalid mount config for type \"{}\": {reason}", mount.kind.name()));
    let missing_option_error = |recursive_mode: &str, required_option: &str| {
        Err(format!(
            "option 'bind-recursive={recursive_mode}' requires '{required_option}' to be specified in conjunction"
        ))
    };
    if !mount.target.starts_with('/') && !mount.target.starts_with("{{") {
        return invalid_mount_error(&format!("invalid mount path: '{}' mount path must be absolute", mount.target));
    }
    if normalised(&mount.target) == "/" {
        return invalid_mount_error("invalid specification: destination can't be '/'");
    }
    match mount.kind {
        Kind::Bind | Kind::Image if mount.source.is_empty() => invalid_mount_error("field Source must not be empty"),
        Kind::Bind if !mount.source.starts_with('/') && !mount.source.starts_with("{{") => {
            invalid_mount_error(&format!("invalid mount path: '{}' mount path must be absolute", mount.source))
        }
        Kind::Bind if mount.writable_below && !mount.read_only => missing_option_error("writable", "readonly"),
        Kind::Bind if mount.read_only_below && !mount.read_only => missing_option_error("readonly", "readonly"),
        Kind::Bind if mount.read_only_below && !matches!(mount.propagation.as_str(), "" | "rprivate") => {
            missing_option_error("readonly", "bind-propagation=rprivate")
        }
        Kind::Tmpfs if !mount.source.is_empty() => invalid_mount_error("field Source must not be specified"),
        Kind::Volume if mount.source.starts_with('/') => {
            invalid_mount_error(&format!("invalid mount path: '{}' must be a volume name; use type=bind", mount.source))
        }
        Kind::Volume if !mount.source.is_empty() && !mount.source.contains("{{") => {
            names::check_volume_name(&mount.source).map_err(|error| error.to_string())
        }
        _ => Ok(()),
    }
}

/// Accepts only the `local` volume driver.
///
/// # Errors
/// Another driver is named; the message suggests an alternative.
pub fn validate_volume_driver(name: &str) -> Result<(), String> {
    match name {
        "" | "local" => Ok(()),
        _ => Err(format!(
            "volume driver {name:?} is not supported: use \"local\", which mounts nfs, cifs and whatever else the kernel knows \
             by its options type, device and o"
        )),
    }
}

/// Converts the mount to its form in a service specification.
pub fn to_proto_mount_spec(mount: &MountSpec) -> ApiMount {
    let mount_type = match mount.kind {
        Kind::Bind => MountType::Bind,
        Kind::Volume => MountType::Volume,
        Kind::Tmpfs => MountType::Tmpfs,
        Kind::Image => MountType::Image,
    };
    ApiMount {
        r#type: mount_type.into(),
        source: mount.source.clone(),
        target: mount.target.clone(),
        read_only: mount.read_only,
        bind_propagation: mount.propagation.clone(),
        bind_create_source: mount.create_source,
        volume_no_copy: mount.no_copy,
        volume_labels: mount.volume_labels.clone(),
        volume_driver: mount.volume_driver.clone(),
        volume_driver_options: mount.volume_options.clone(),
        volume_subpath: mount.volume_subpath.clone(),
        image_subpath: mount.image_subpath.clone(),
        tmpfs_size_bytes: mount.tmpfs_size.unwrap_or(0),
        tmpfs_mode: mount.tmpfs_mode.unwrap_or(0),
    }
}

/// Converts a mount from a service specification to a `MountSpec`, on the node that creates the container.
pub fn from_proto_mount(mount: &ApiMount) -> MountSpec {
    MountSpec {
        kind: match mount.r#type() {
            MountType::Bind => Kind::Bind,
            MountType::Volume => Kind::Volume,
            MountType::Tmpfs => Kind::Tmpfs,
            MountType::Image => Kind::Image,
        },
        source: mount.source.clone(),
        target: mount.target.clone(),
        read_only: mount.read_only,
        propagation: mount.bind_propagation.clone(),
        create_source: mount.bind_create_source,
        no_copy: mount.volume_no_copy,
        volume_labels: mount.volume_labels.clone(),
        volume_driver: mount.volume_driver.clone(),
        volume_options: mount.volume_driver_options.clone(),
        volume_subpath: mount.volume_subpath.clone(),
        image_subpath: mount.image_subpath.clone(),
        tmpfs_size: (mount.tmpfs_size_bytes > 0).then_some(mount.tmpfs_size_bytes),
        tmpfs_mode: (mount.tmpfs_mode > 0).then_some(mount.tmpfs_mode),
        ..MountSpec::default()
    }
}

/// Converts the mount to the runtime's type.
///
/// # Errors
/// The mount needs a feature that skep's volumes lack; the message uses the user's terms.
pub fn to_runtime_mount(spec: &MountSpec) -> Result<RuntimeMount, String> {
    let mount_type = match spec.kind {
        Kind::Bind => RuntimeMountType::Bind {
            source: PathBuf::from(&spec.source),
            create_source: spec.create_source,
            propagation: spec.propagation.clone(),
            non_recursive: spec.not_recursive,
            writable_below: spec.writable_below,
            relabel: spec.relabel.clone(),
        },
        Kind::Volume => {
            validate_volume_driver(&spec.volume_driver)?;
            RuntimeMountType::Volume {
                name: spec.source.clone(),
                no_copy: spec.no_copy,
                labels: spec.volume_labels.clone(),
                options: spec.volume_options.clone(),
                subpath: spec.volume_subpath.clone(),
            }
        }
        Kind::Image => RuntimeMountType::Image {
            source: spec.source.clone(),
            id: String::new(),
            subpath: spec.image_subpath.clone(),
        },
        Kind::Tmpfs => {
            let mut tmpfs_options: Vec<String> = Vec::new();
            tmpfs_options.extend((!spec.tmpfs_options.is_empty()).then(|| spec.tmpfs_options.clone()));
            tmpfs_options.extend(spec.tmpfs_size.map(|size| format!("size={size}")));
            tmpfs_options.extend(spec.tmpfs_mode.map(|mode| format!("mode={mode:o}")));
            RuntimeMountType::Tmpfs { options: tmpfs_options.join(",") }
        }
    };
    Ok(RuntimeMount { kind: mount_type, target: normalised(&spec.target), read_only: spec.read_only })
}

/// Converts a runtime mount to a `MountSpec`, for inspecting a container.
pub fn from_runtime_mount(mount: &RuntimeMount) -> MountSpec {
    let spec = MountSpec { target: mount.target.clone(), read_only: mount.read_only, ..MountSpec::default() };
    match mount.kind.clone() {
        RuntimeMountType::Bind { source, create_source, propagation, non_recursive, writable_below, relabel } => {
            MountSpec {
                kind: Kind::Bind,
                source: source.display().to_string(),
                create_source,
                propagation,
                not_recursive: non_recursive,
                writable_below,
                relabel,
                ..spec
            }
        }
        RuntimeMountType::Volume { name, no_copy, labels, options, subpath } => MountSpec {
            kind: Kind::Volume,
            source: name,
            no_copy,
            volume_labels: labels,
            volume_options: options,
            volume_subpath: subpath,
            ..spec
        },
        RuntimeMountType::Image { source, subpath, .. } => {
            MountSpec { kind: Kind::Image, source, image_subpath: subpath, ..spec }
        }
        RuntimeMountType::Tmpfs { options } => MountSpec { kind: Kind::Tmpfs, tmpfs_options: options, ..spec },
    }
}

//! The user-facing mount specification of containers and services.

pub use skep_base::mount::{Kind, MountSpec, PROPAGATIONS, validate_mount};

/// SELinux relabelling (`z`, `Z`) of a service's bind mounts, which is stored in container labels.
pub mod relabel {
    pub use skep_base::mount::relabel::to_container_labels;
}

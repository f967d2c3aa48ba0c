//! The extended attribute by which overlayfs marks opaque directories. Layer unpacking and mounting must agree on it.

use crate::id_map::in_user_namespace;

/// The mount option that makes overlayfs use xattrs that an unprivileged user can set.
pub const USER_MARKS: &str = "userxattr";

/// The xattr that marks a directory as opaque. `trusted.` xattrs require root on the host.
pub fn opaque_attribute() -> &'static str {
    if in_user_namespace() { "user.overlay.opaque" } else { "trusted.overlay.opaque" }
}

//! The extended attribute by which overlayfs marks opaque directories. Layer unpacking and mounting must agree on it.

use crate::id_map::in_user_namespace;

/// The mount option by which overlayfs keeps its marks where a user may set them.
pub const USER_MARKS: &str = "userxattr";

/// The attribute of a directory through which nothing of the layers below shows. What begins with `trusted.` takes root of the
/// machine.
pub fn opaque_attribute() -> &'static str {
    if in_user_namespace() { "user.overlay.opaque" } else { "trusted.overlay.opaque" }
}

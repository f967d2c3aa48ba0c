//! Translates file capabilities for a container with a user namespace (capabilities(7), "Namespaced file capabilities").
//!
//! Archives hold revision 2, which applies in every namespace. The host sees such a container's files with revision 3, which adds the
//! host's UID of the container's root.

use crate::kernel::OwnIds;

/// The extended attribute that holds file capabilities.
pub(super) const CAPABILITY: &str = "security.capability";

/// The revision is the high byte of the first little-endian word.
const REVISION_OFFSET: usize = 3;
const REVISION_2_BYTES: usize = 20;

/// Converts a value that the host has read to the one that the container sees.
pub(super) fn for_archive(mut value: Vec<u8>, id_range: Option<OwnIds>) -> Vec<u8> {
    if id_range.is_some_and(|id_range| value.get(REVISION_2_BYTES..) == Some(&id_range.user.to_le_bytes())) {
        value.truncate(REVISION_2_BYTES);
        value[REVISION_OFFSET] = 2;
    }
    value
}

/// Converts a value from an archive to the one that the host must write.
pub(super) fn for_host(mut value: Vec<u8>, id_range: Option<OwnIds>) -> Vec<u8> {
    if let Some(id_range) = id_range
        && value.len() == REVISION_2_BYTES
        && value[REVISION_OFFSET] == 2
    {
        value[REVISION_OFFSET] = 3;
        value.extend(id_range.user.to_le_bytes());
    }
    value
}

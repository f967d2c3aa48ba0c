//! Converts the text ACLs of `tar --acls` to the kernel's extended attribute format.

use std::io;

use crate::error::invalid_data;

const VERSION: u32 = 2;

/// Parses a text ACL. User and group names are rejected, because they belong to another host.
pub(super) fn parse_acl(text: &[u8]) -> io::Result<Vec<u8>> {
    let text = String::from_utf8_lossy(text);
    let lines = text.split(['\n', ',']).filter_map(|line| line.split('#').next()).map(str::trim);
    let mut entries = Vec::new();
    for line in lines.filter(|line| !line.is_empty()) {
        entries.push(parse_entry(line).ok_or_else(|| {
            invalid_data(format!(
                "the ACL entry {line:?} is invalid or has no numeric ID; create the archive with `tar --xattrs --xattrs-include='*'` instead of `--acls`"
            ))
        })?);
    }
    entries.sort_unstable();
    let mut bytes = VERSION.to_le_bytes().to_vec();
    for (tag, id, permissions) in entries {
        bytes.extend(tag.to_le_bytes().into_iter().chain(permissions.to_le_bytes()).chain(id.to_le_bytes()));
    }
    Ok(bytes)
}

/// Parses `TYPE:NAME:PERMISSIONS[:ID]` into the tag, ID and permissions of `<linux/posix_acl.h>`.
fn parse_entry(line: &str) -> Option<(u16, u32, u16)> {
    let mut fields = line.split(':');
    let (entry_type, name, permission_letters) = (fields.next()?, fields.next()?, fields.next()?);
    let tag = match (entry_type, name) {
        ("user", "") => 0x01,
        ("user", _) => 0x02,
        ("group", "") => 0x04,
        ("group", _) => 0x08,
        ("mask", "") => 0x10,
        ("other", "") => 0x20,
        _ => return None,
    };
    let id = if name.is_empty() { u32::MAX } else { fields.next().unwrap_or(name).parse().ok()? };
    let permissions = permission_letters
        .chars()
        .filter(|letter| *letter != '-')
        .try_fold(0, |bits, letter| Some(bits | 1 << "xwr".find(letter)?))?;
    Some((tag, id, permissions))
}

//! Asks the loaded policy, through selinuxfs, what it allows.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use super::{SELINUXFS, file_label};

/// Set in a decision if the subject's domain is permissive.
const PERMISSIVE_DOMAIN: u32 = 1;

/// The SELinux policy's access decision for one subject, object and class.
pub(super) struct Decision {
    class: &'static str,
    allowed: u32,
    flags: u32,
}

impl Decision {
    /// Asks the SELinux policy what `subject` may do with `object`. `None` if the policy lacks the class or a label, or does not let this
    /// process ask.
    pub(super) fn query(subject: &str, object: &str, class: &'static str) -> Option<Self> {
        let index = read_number(&format!("class/{class}/index"))?;
        let mut file = File::options().read(true).write(true).open(Path::new(SELINUXFS).join("access")).ok()?;
        // The kernel takes the whole query in one write.
        file.write_all(format!("{subject} {object} {index}").as_bytes()).ok()?;
        let mut response = [0; 128];
        let length = file.read(&mut response).ok()?;
        let response = String::from_utf8_lossy(&response[..length]);
        let parse_hex_field = |index| u32::from_str_radix(response.split_whitespace().nth(index)?, 16).ok();
        Some(Self { class, allowed: parse_hex_field(0)?, flags: parse_hex_field(5)? })
    }

    /// Whether the policy allows these permissions. A permission that it does not define counts as allowed.
    pub(super) fn allows(&self, permissions: &[&str]) -> bool {
        let permission_bit =
            |name| 1_u32.checked_shl(read_number(&format!("class/{}/perms/{name}", self.class))?.checked_sub(1)?);
        permissions.iter().filter_map(permission_bit).all(|bit| self.allowed & bit != 0)
    }
}

fn read_number(name: &str) -> Option<u32> {
    fs::read_to_string(Path::new(SELINUXFS).join(name)).ok()?.trim().parse().ok()
}

/// The access that the SELinux policy grants a process to a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileAccess {
    pub(crate) label: String,
    pub(crate) can_read: bool,
    pub(crate) can_write: bool,
    /// Whether a denial has an effect: neither the host nor the domain is permissive.
    pub(crate) is_enforced: bool,
}

impl FileAccess {
    /// Checks access to `path` itself, not to the files below it. `None` if the path is missing or the policy cannot be queried.
    pub(crate) fn query(process_label: &str, path: &Path) -> Option<Self> {
        let (class, read_permissions): (_, &[&str]) = match fs::metadata(path).ok()?.file_type() {
            file_type if file_type.is_dir() => ("dir", &["read", "open", "search"]),
            // Connecting needs `write`, also on a read-only mount.
            file_type if file_type.is_socket() => ("sock_file", &["write"]),
            file_type if file_type.is_fifo() => ("fifo_file", &["read", "open"]),
            file_type if file_type.is_char_device() => ("chr_file", &["read", "open"]),
            file_type if file_type.is_block_device() => ("blk_file", &["read", "open"]),
            _ => ("file", &["read", "open"]),
        };
        let label = file_label(path)?;
        let mut decisions = vec![(Decision::query(process_label, &label, class)?, read_permissions)];
        if class == "dir" {
            // A directory's files usually have the directory's label, and Red Hat's policy lets containers list more than they can read.
            decisions.push((Decision::query(process_label, &label, "file")?, &["read", "open"]));
        }
        Some(Self {
            label,
            can_read: decisions.iter().all(|(decision, read_permissions)| decision.allows(read_permissions)),
            can_write: decisions.iter().all(|(decision, _)| decision.allows(&["write"])),
            is_enforced: read_number("enforce") == Some(1) && decisions[0].0.flags & PERMISSIVE_DOMAIN == 0,
        })
    }

    pub(crate) fn is_sufficient(&self, read_only: bool) -> bool {
        self.can_read && (read_only || self.can_write)
    }
}

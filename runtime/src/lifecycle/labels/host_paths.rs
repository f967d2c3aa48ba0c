//! Decides which of the host's files may be relabelled for a container.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::sys::statfs::{NFS_SUPER_MAGIC, statfs};

use crate::kernel::selinux;
use crate::records::roots::Roots;

/// Paths that must not be relabelled, because the host might then not boot or accept logins.
const SYSTEM_PATHS: &str = "/ /bin /dev /etc /etc/group /etc/gshadow /etc/passwd /etc/pki /etc/pki/tls /etc/pki/tls/private \
                            /etc/shadow /etc/ssh /etc/sudoers /home /lib /lib64 /media /mnt /opt /root /run /sbin /srv /tmp /usr \
                            /var /var/lib /var/log";
/// Like `SYSTEM_PATHS`, but everything below these paths is protected too.
const SYSTEM_TREES: &str = "/boot /etc/pam.d /etc/selinux /etc/ssh /etc/sudoers.d /proc /sys /usr";
/// The SELinux types of directories that the policy has not assigned to a service of the host.
const GENERIC_TYPES: &str = "admin_home_t container_file_t container_runtime_tmpfs_t container_var_lib_t default_t mnt_t tmp_t \
                             tmpfs_t unlabeled_t user_home_t user_tmp_t usr_t var_lib_t var_t";

/// Whether `path` belongs to the system or contains skep's state, under any name.
pub(super) fn is_protected(roots: &Roots, path: &Path) -> bool {
    let file_id = |path: &Path| fs::metadata(path).ok().map(|status| (status.dev(), status.ino()));
    let resolve = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let (path, root, run_root) = (resolve(path), resolve(&roots.root), resolve(&roots.run_root));
    let mut protected_paths =
        SYSTEM_PATHS.split(' ').map(Path::new).chain(root.ancestors()).chain(run_root.ancestors());
    SYSTEM_TREES.split(' ').any(|system_dir| path.starts_with(system_dir))
        || has_login_keys(&path)
        || file_id(&path)
            .is_some_and(|file| protected_paths.any(|protected_path| file_id(protected_path) == Some(file)))
}

/// Whether `path` is or contains an account's `authorized_keys`, which sshd cannot read with a container's label.
fn has_login_keys(path: &Path) -> bool {
    let key_file_paths = [path.join(".ssh/authorized_keys"), path.join("authorized_keys"), path.to_owned()];
    // The keys of an SSH server in a container, such as a Git host's, have another SELinux type.
    key_file_paths.iter().any(|file| {
        file.ends_with(".ssh/authorized_keys")
            && selinux::file_label(file).is_some_and(|label| selinux::type_of(&label) == "ssh_home_t")
    })
}

/// Whether `path` can be relabelled without locking out the system, a confined service or other NFS clients.
pub(super) fn is_safe_to_relabel(roots: &Roots, path: &Path) -> bool {
    let has_generic_type = |label: String| GENERIC_TYPES.split(' ').any(|name| name == selinux::type_of(&label));
    (path.is_dir() || path.is_file())
        && selinux::file_label(path).is_some_and(has_generic_type)
        && statfs(path).is_ok_and(|status| status.filesystem_type() != NFS_SUPER_MAGIC)
        && !is_protected(roots, path)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn ssh_login_files_are_protected_from_selinux_relabel() {
        let home = tempfile::tempdir_in("/var/tmp").unwrap();
        let [ssh, keys, project] = [".ssh", ".ssh/authorized_keys", "project"].map(|name| home.path().join(name));
        fs::create_dir(&ssh).unwrap();
        fs::write(&keys, "").unwrap();
        let roots = Roots::default();
        for (name, expected) in [("ssh_home_t", true), ("container_file_t", false)] {
            selinux::set_file_label(&keys, &format!("system_u:object_r:{name}:s0")).unwrap();
            assert_eq!([home.path(), &ssh, &keys].map(|path| is_protected(&roots, path)), [expected; 3], "{name}");
            assert!(!is_protected(&roots, &project));
        }
        assert!(is_protected(&roots, Path::new("/etc/ssh/ssh_host_ed25519_key")));
    }

    #[test]
    fn system_service_and_data_root_paths_are_protected_from_selinux_relabel() {
        let directory = tempfile::tempdir_in("/var/tmp").unwrap();
        let [root, data, link] = ["root", "data", "link"].map(|name| directory.path().join(name));
        fs::create_dir(&data).unwrap();
        std::os::unix::fs::symlink("/etc", &link).unwrap();
        let roots = Roots { root, ..Roots::default() };
        for path in ["/", "/usr/share/x", "/etc/passwd"].map(Path::new).into_iter().chain([&*link, directory.path()]) {
            assert!(is_protected(&roots, path), "{}", path.display());
        }
        for (name, expected) in [("var_t", true), ("mysqld_db_t", false), ("user_home_dir_t", false)] {
            selinux::set_file_label(&data, &format!("system_u:object_r:{name}:s0")).unwrap();
            assert_eq!(is_safe_to_relabel(&roots, &data), expected, "{name}");
        }
    }
}

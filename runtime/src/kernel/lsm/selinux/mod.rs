//! SELinux labelling, as on Red Hat systems: a container's processes and files have their own types, and each container
//! has different categories, so that none can access another's files.
//!
//! The policy (package `container-selinux`) defines the types, for runtimes in the container runtime domain. If skep
//! runs outside that domain, containers are labelled like any other process.

mod access;

use std::ffi::OsStr;
use std::fs::{self, File, read_to_string};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::dir::Dir;
use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::{Mode, SFlag, fstat};
use serde_json::Value;
use skep_common::daemon_json::{self, PATH as SETTINGS};
use skep_common::files::open_unless_mounted;
use xattr::FileExt;

use self::access::Decision;
pub(crate) use self::access::FileAccess;
use crate::kernel::walk::{descriptor_path, file_type_of};

/// The domain in which the policy expects a container runtime: that of a program whose file is labelled
/// `container_runtime_exec_t`.
const DOMAIN: &str = "container_runtime_t";
/// How many categories there are: `c0` to `c1023`.
const CATEGORIES: u16 = 1024;
/// The xattr that holds a file's label.
const ATTRIBUTE: &str = "security.selinux";
const SELINUXFS: &str = "/sys/fs/selinux";
/// The label of this process.
const CURRENT: &str = "/proc/self/attr/current";
/// The key of `daemon.json` that turns labelling off. Every start reads it, so no process has to be restarted.
const SWITCH: &str = "selinux-enabled";

/// A container's `--security-opt label=…` options.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Options {
    pub(crate) disable: bool,
    /// `user`, `role`, `type`, `level` or `filetype`, and its value.
    pub(crate) parts: Vec<(String, String)>,
}

impl Options {
    /// The options that give a container this process label, or no label if it is empty.
    pub(crate) fn from_process_label(label: &str) -> Self {
        let names = ["user", "role", "type", "level"].map(str::to_owned);
        Self {
            disable: label.is_empty(),
            parts: names.into_iter().zip(label.splitn(4, ':').map(str::to_owned)).collect(),
        }
    }
}

/// The SELinux labels of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Labels {
    /// The label of the container's processes.
    pub(crate) process: String,
    /// The label of the container's files.
    pub(crate) files: String,
    /// The label of files shared with other containers.
    pub(crate) shared: String,
    /// The label of read-only files: image layers.
    pub(crate) read_only: String,
}

/// Whether containers are labelled on this host.
pub fn is_enabled() -> bool {
    shared_label().is_some()
}

pub(crate) fn is_in_runtime_domain() -> bool {
    type_of(&read_to_string(CURRENT).unwrap_or_default()) == DOMAIN && is_present()
}

fn is_present() -> bool {
    Path::new(SELINUXFS).join("status").exists()
}

/// Reads `selinux-enabled` from `daemon.json`. If the file is unreadable, containers stay confined and `info` reports the problem.
fn read_switch() -> Option<Value> {
    daemon_json::read().ok()?.remove(SWITCH)
}

fn is_switched_off() -> bool {
    read_switch() == Some(Value::Bool(false))
}

/// The problem and its remedy, if this host has SELinux and skep does not use it as configured.
pub fn configuration_problem() -> Option<(String, String)> {
    match is_present().then(read_switch)? {
        Some(Value::Bool(false)) => None,
        None | Some(Value::Bool(true)) => (!is_enabled()).then(|| {
            let fix_hint = format!(
                "run `dnf install container-selinux policycoreutils-python-utils && skep system install` and restart \
                 skep-agent, or set \"{SWITCH}\": false in {SETTINGS}"
            );
            ("this host has SELinux, but it does not confine containers".to_owned(), fix_hint)
        }),
        Some(invalid_value) => {
            Some((format!("{SETTINGS}: {SWITCH} is {invalid_value}"), "write true or false, without quotes".to_owned()))
        }
    }
}

/// The warning for `info`: a [`configuration_problem`], or that labelling is switched off on a host with SELinux.
pub fn host_warning() -> Option<String> {
    if is_present() && is_switched_off() {
        return Some(format!("SELinux does not confine containers, because {SWITCH} is false in {SETTINGS}"));
    }
    configuration_problem().map(|(problem, remedy)| format!("{problem} ({remedy})"))
}

/// The type field of an SELinux label.
pub(crate) fn type_of(label: &str) -> &str {
    label.split(':').nth(2).unwrap_or_default()
}

/// The label of a file, following links.
pub(crate) fn file_label(path: &Path) -> Option<String> {
    let label = xattr::get(fs::canonicalize(path).ok()?, ATTRIBUTE).ok()??;
    Some(String::from_utf8_lossy(&label).trim_end_matches('\0').to_owned())
}

/// Whether the SELinux policy lets this process serve a Unix socket that has a container's process label.
pub(crate) fn can_listen_as(label: &str) -> bool {
    let current_label = read_to_string(CURRENT).unwrap_or_default();
    Decision::query(current_label.trim_end_matches(['\0', '\n']), label, "unix_stream_socket")
        .is_some_and(|decision| decision.allows(&["create", "bind", "listen", "accept", "read", "write"]))
}

/// Runs `create_sockets`, whose new sockets get `label`. An exec resets that, so child processes are not affected.
pub(crate) fn with_socket_label<T>(label: &str, create_sockets: impl FnOnce() -> T) -> io::Result<T> {
    const SOCKET_LABEL: &str = "/proc/thread-self/attr/sockcreate";
    fs::write(SOCKET_LABEL, label)?;
    let result = create_sockets();
    fs::write(SOCKET_LABEL, "\n").map(|()| result)
}

/// Drops the MCS categories of this single-threaded process. Returns whether that takes effect only at its next exec.
///
/// A pipe has the context of its creator, and a container can open one again, as /dev/stdout, only if it has all of the pipe's
/// categories. A login shell has every category.
pub(crate) fn drop_categories() -> io::Result<bool> {
    let Some(context) = context_without_categories(&read_to_string(CURRENT).unwrap_or_default()) else {
        return Ok(false);
    };
    match fs::write(CURRENT, &context) {
        // If the SELinux `unconfined` module is absent, a container runtime may set the context for its next exec (`setexec`) but not
        // change its current context (`setcurrent`). `setexec` is only the fallback, because on a `nosuid` mount the kernel logs an audit
        // denial even though it allows the exec.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            fs::write("/proc/self/attr/exec", context).map(|()| true)
        }
        write_result => write_result.map(|()| false),
    }
}

/// Returns an SELinux context without its MCS categories. `None` if it has none, is outside the container runtime's domain, or has an MLS
/// range, whose clearance the runtime needs.
fn context_without_categories(context: &str) -> Option<String> {
    let parts: Vec<&str> = context.trim_end_matches(['\0', '\n']).splitn(4, ':').collect();
    let [user, role, DOMAIN, range] = parts[..] else { return None };
    range.rsplit('-').next()?.starts_with("s0:").then(|| format!("{user}:{role}:{DOMAIN}:s0"))
}

/// Copies the SELinux label of `source_file`, if it has one, to `target_file`.
pub(crate) fn copy_label(source_file: &File, target_file: &File) -> io::Result<()> {
    source_file.get_xattr(ATTRIBUTE)?.map_or(Ok(()), |label| target_file.set_xattr(ATTRIBUTE, &label))
}

/// Labels an open file.
pub(crate) fn set_open_file_label(file: &File, label: &str) -> io::Result<()> {
    file.set_xattr(ATTRIBUTE, label.as_bytes())
}

/// The labels of the container `id`; `None` if labelling is unavailable or disabled for it.
pub(crate) fn container_labels(id: &str, options: &Options) -> Option<Labels> {
    if options.disable || !is_in_runtime_domain() || is_switched_off() {
        return None;
    }
    let configuration = read_to_string("/etc/selinux/config").unwrap_or_default();
    let policy = configuration.lines().find_map(|line| line.trim().strip_prefix("SELINUXTYPE="))?;
    let contexts = read_to_string(format!("/etc/selinux/{}/contexts/lxc_contexts", policy.trim())).ok()?;
    labels_from_contexts(&contexts, id, options)
}

/// The label of files that all containers may use; `None` if containers are not labelled.
pub(crate) fn shared_label() -> Option<String> {
    container_labels("", &Options::default()).map(|labels| labels.shared)
}

fn labels_from_contexts(contexts: &str, container_id: &str, options: &Options) -> Option<Labels> {
    let parse_context = |name: &str| {
        let (_, value) =
            contexts.lines().filter_map(|line| line.split_once('=')).find(|(key, _)| key.trim() == name)?;
        let parts: Vec<String> = value.trim().trim_matches('"').splitn(4, ':').map(str::to_owned).collect();
        <[String; 4]>::try_from(parts).ok()
    };
    let (mut process, mut files) = (parse_context("process")?, parse_context("file")?);
    let (shared_label, read_only_label) =
        (files.join(":"), parse_context("ro_file").map_or_else(|| files.join(":"), |parts| parts.join(":")));
    let mcs_level = format!("s0:{}", mcs_categories_for_id(container_id));
    (process[3], files[3]) = (mcs_level.clone(), mcs_level);
    for (context_field, value) in &options.parts {
        match context_field.as_str() {
            "user" => process[0].clone_from(value),
            "role" => process[1].clone_from(value),
            "type" => process[2].clone_from(value),
            "filetype" => files[2].clone_from(value),
            _ => (process[3], files[3]) = (value.clone(), value.clone()),
        }
    }
    Some(Labels {
        process: process.join(":"),
        files: files.join(":"),
        shared: shared_label,
        read_only: read_only_label,
    })
}

/// Two MCS categories derived from a container's random ID.
fn mcs_categories_for_id(id: &str) -> String {
    let hex_at = |offset: usize| id.get(offset..offset + 4).and_then(|digits| u16::from_str_radix(digits, 16).ok());
    let first_category = hex_at(0).unwrap_or(0) % CATEGORIES;
    let second_category = hex_at(4).unwrap_or(1) % CATEGORIES;
    let second_category =
        if second_category == first_category { (first_category + 1) % CATEGORIES } else { second_category };
    format!("c{},c{}", first_category.min(second_category), first_category.max(second_category))
}

/// Labels a file, or a directory with all that is below it except for mounts. Links are labelled, not followed.
///
/// # Errors
/// The kernel rejects the label.
pub(crate) fn relabel_recursively(path: &Path, label: &str) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    if path.is_dir() {
        let directory = open(&path, OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
        relabel_children(directory, label)?;
    }
    // Label the root last, so that a labelled root implies a fully labelled tree.
    set_file_label(&path, label)
}

/// Like [`relabel_recursively`], for a directory that needs labelling only once.
///
/// # Errors
/// As [`relabel_recursively`].
pub(crate) fn relabel_unless_labelled(path: &Path, label: &str) -> io::Result<()> {
    if has_label(&fs::canonicalize(path)?, label)? { Ok(()) } else { relabel_recursively(path, label) }
}

/// Labels one file or directory, without recursing. Files created later in a directory inherit its type.
pub(crate) fn set_file_label(path: &Path, label: &str) -> io::Result<()> {
    if has_label(path, label)? { Ok(()) } else { xattr::set(path, ATTRIBUTE, label.as_bytes()) }
}

fn has_label(path: &Path, label: &str) -> io::Result<bool> {
    let current_label = xattr::get(path, ATTRIBUTE)?;
    Ok(current_label
        .is_some_and(|current_label| current_label.strip_suffix(b"\0").unwrap_or(&current_label) == label.as_bytes()))
}

fn relabel_children(directory: OwnedFd, label: &str) -> io::Result<()> {
    let parent = directory.try_clone()?;
    for entry in Dir::from_fd(directory)?.iter() {
        let entry = entry?;
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        match relabel_entry(&parent, OsStr::from_bytes(name.to_bytes()), label) {
            // A running container has deleted the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            relabel_result => relabel_result?,
        }
    }
    Ok(())
}

fn relabel_entry(parent: &OwnedFd, name: &OsStr, label: &str) -> io::Result<()> {
    let Some(child) = open_unless_mounted(parent.as_fd(), name)? else { return Ok(()) };
    // Never follow a symlink: the directory is open, but its entries may change.
    set_file_label(&Path::new(&descriptor_path(parent)).join(name), label)?;
    if file_type_of(&fstat(&child)?) == SFlag::S_IFDIR {
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        relabel_children(openat(&child, ".", flags, Mode::empty())?, label)?;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const CONTEXTS: &str = "process = \"system_u:system_r:container_t:s0\"\n\
                            content = \"system_u:object_r:virt_var_lib_t:s0\"\n\
                            file = \"system_u:object_r:container_file_t:s0\"\n\
                            ro_file=\"system_u:object_r:container_ro_file_t:s0\"\n";

    #[test]
    fn selinux_labels_use_policy_types_and_per_container_categories() {
        let labels_for = |id: &str, options: &[(&str, &str)]| {
            let parts = options.iter().map(|(part, value)| ((*part).to_owned(), (*value).to_owned())).collect();
            labels_from_contexts(CONTEXTS, id, &Options { disable: false, parts }).unwrap()
        };
        let labels = labels_for("0005000affff", &[]);
        assert_eq!(labels.process, "system_u:system_r:container_t:s0:c5,c10");
        assert_eq!(labels.files, "system_u:object_r:container_file_t:s0:c5,c10");
        assert_eq!(labels.shared, "system_u:object_r:container_file_t:s0");
        assert_eq!(labels.read_only, "system_u:object_r:container_ro_file_t:s0");
        assert_ne!(labels_for("0006000affff", &[]).files, labels.files);
        assert!(labels_for("000a000a", &[]).process.ends_with(":s0:c10,c11"));
        let custom = labels_for("0005000a", &[("type", "db_t"), ("level", "s0:c1,c2"), ("filetype", "db_file_t")]);
        assert_eq!(custom.process, "system_u:system_r:db_t:s0:c1,c2");
        assert_eq!(custom.files, "system_u:object_r:db_file_t:s0:c1,c2");
        assert_eq!(labels_from_contexts("", "0005000a", &Options::default()), None);
    }

    #[test]
    fn selinux_relabel_covers_whole_tree_without_following_inner_symlinks() {
        let directory = tempfile::tempdir_in("/var/tmp").unwrap();
        let inside = directory.path().join("a/b");
        fs::create_dir_all(&inside).unwrap();
        fs::write(inside.join("file"), "").unwrap();
        std::os::unix::fs::symlink("/etc/passwd", inside.join("link")).unwrap();
        let alias = directory.path().join("alias");
        std::os::unix::fs::symlink("a", &alias).unwrap();
        relabel_unless_labelled(&alias, "u:r:t:s0").unwrap();
        for path in ["a", "a/b", "a/b/file", "a/b/link"] {
            assert!(has_label(&directory.path().join(path), "u:r:t:s0").unwrap(), "{path}");
        }
        assert!(!has_label(Path::new("/etc/passwd"), "u:r:t:s0").unwrap());
    }

    #[test]
    fn selinux_relabel_stops_at_bind_mount_of_same_file_system() {
        let directory = tempfile::tempdir_in("/var/tmp").unwrap();
        let [tree, mount_point, outside] = ["tree", "tree/mounted", "outside"].map(|name| directory.path().join(name));
        fs::create_dir_all(&mount_point).unwrap();
        fs::create_dir(&outside).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                crate::kernel::filesystem::unshare_mounts().unwrap();
                crate::kernel::filesystem::mount_device(outside.to_str().unwrap(), "", "bind", &mount_point).unwrap();
                relabel_recursively(&tree, "u:r:t:s0").unwrap();
            });
        });
        assert!(has_label(&tree, "u:r:t:s0").unwrap() && !has_label(&outside, "u:r:t:s0").unwrap());
    }

    #[test]
    fn selinux_categories_are_stripped_only_from_a_container_runtime_t_context() {
        let lowered = "u:r:container_runtime_t:s0";
        for range in ["s0-s0:c0.c1023\0", "s0:c1,c2", "s0:c1-s0:c1.c5\n"] {
            assert_eq!(context_without_categories(&format!("u:r:container_runtime_t:{range}")).unwrap(), lowered);
        }
        let mls = "u:r:container_runtime_t:s0-s15:c0.c1023";
        for context in [lowered, mls, "u:r:unconfined_t:s0-s0:c0.c1023", "unconfined\n", ""] {
            assert_eq!(context_without_categories(context), None, "{context}");
        }
    }
}

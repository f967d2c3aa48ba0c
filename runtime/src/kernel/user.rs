//! Resolves the user and groups of a process from the container's own /etc/passwd and /etc/group.
//!
//! Called inside the container's root, and outside it for file copies. Both files come from the image: they may be
//! missing, be a FIFO, or be huge. The C library is never used, since it would load modules from the image. The files
//! are also untrusted: a numeric ID is never looked up as a name, and the files only supply its home and groups.

use std::fs::{File, OpenOptions};
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;

use super::config::User;
use super::error::{ProcessError, ProcessErrorKind};
use super::walk::{Links, Missing, Root, descriptor_path};

/// The maximum size of `/etc/passwd` or `/etc/group` that is read; Docker's limit is of the same order of magnitude.
const FILE_LEN_MAX: u64 = 4 << 20;
/// The highest user or group ID. A larger value would become negative as a signed 32-bit number, or wrap around to root's ID.
const ID_MAX: u64 = (1 << 31) - 1;

/// A resolved user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// The supplementary groups. They include the primary group, so that running a set-gid program cannot drop a group to which a file
    /// denies access (CVE-2022-36109).
    pub(crate) groups: Vec<u32>,
    pub(crate) home: String,
}

/// Resolves `user` with the `/etc/passwd` and `/etc/group` of this process's current root.
pub(crate) fn resolve_user(user: &User) -> Result<Identity, ProcessError> {
    let (passwd_text, group_text) = (read_bounded_or_empty("/etc/passwd"), read_bounded_or_empty("/etc/group"));
    resolve_from_files(user, &passwd_text, &group_text)
}

/// Resolves `user` with a container's `/etc/passwd` and `/etc/group`, from outside the container.
pub(crate) fn resolve_in_root(root: &Root, user: &User) -> Result<Identity, ProcessError> {
    let read_file = |path: &str| {
        let resolved_fd = root.resolve_path(path, Links::Follow, Missing::Fail);
        resolved_fd.map_or_else(|_| String::new(), |resolved_fd| read_bounded_or_empty(&descriptor_path(&resolved_fd)))
    };
    resolve_from_files(user, &read_file("/etc/passwd"), &read_file("/etc/group"))
}

fn read_bounded_or_empty(path: &str) -> String {
    let read_file = || -> std::io::Result<String> {
        let file: File = OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_NONBLOCK | libc::O_CLOEXEC | libc::O_NOCTTY)
            .open(path)?;
        let status = file.metadata()?;
        let mut text = Vec::new();
        if status.is_file() {
            file.take(FILE_LEN_MAX).read_to_end(&mut text)?;
        }
        let text = String::from_utf8_lossy(&text);
        Ok(drop_truncated_line(&text, status.len() > FILE_LEN_MAX).to_owned())
    };
    read_file().unwrap_or_default()
}

/// Drops the last line of a partly read file: a truncated number would parse as a different one.
fn drop_truncated_line(text: &str, is_truncated: bool) -> &str {
    match text.rfind('\n') {
        _ if !is_truncated => text,
        Some(last_newline) => &text[..=last_newline],
        None => "",
    }
}

struct PasswdEntry<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

struct GroupEntry<'a> {
    name: &'a str,
    gid: u32,
    members: &'a str,
}

fn passwd_entries(text: &str) -> impl Iterator<Item = PasswdEntry<'_>> {
    text.lines().filter_map(|line| {
        let mut fields = line.trim().split(':');
        let name = fields.next().filter(|name| !name.is_empty())?;
        let uid = parse_id(fields.nth(1)?)?;
        let gid = parse_id(fields.next()?)?;
        let home = fields.nth(1).unwrap_or_default();
        Some(PasswdEntry { name, uid, gid, home })
    })
}

fn group_entries(text: &str) -> impl Iterator<Item = GroupEntry<'_>> {
    text.lines().filter_map(|line| {
        let mut fields = line.trim().split(':');
        let name = fields.next().filter(|name| !name.is_empty())?;
        let gid = parse_id(fields.nth(1)?)?;
        let members = fields.next().unwrap_or_default();
        Some(GroupEntry { name, gid, members })
    })
}

fn parse_id(text: &str) -> Option<u32> {
    let value: u64 = text.trim().parse().ok()?;
    (value <= ID_MAX).then_some(value as u32)
}

fn unknown_user_error(message: String) -> ProcessError {
    ProcessError { kind: ProcessErrorKind::UnknownUser, message }
}

/// A user or group as specified in the configuration.
enum IdOrName<'a> {
    /// A numeric UID or GID. It is never treated as a name, even if the image has a user or group whose name consists of those digits.
    Id(u32),
    Name(&'a str),
}

impl<'a> IdOrName<'a> {
    /// Parses a user or group. Digits, with or without a sign, are a numeric ID. An ID that is out of range is an error.
    fn parse(text: &'a str) -> Result<Self, ProcessError> {
        let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
        if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return Ok(Self::Name(text));
        }
        parse_id(text)
            .map(Self::Id)
            .ok_or_else(|| unknown_user_error(format!("uids and gids must be in range 0-{ID_MAX}, not {text}")))
    }

    fn matches_name_or_id(&self, name: &str, number: u32) -> bool {
        match self {
            Self::Id(user_or_group) => *user_or_group == number,
            Self::Name(user_or_group) => *user_or_group == name,
        }
    }
}

fn resolve_from_files(user: &User, passwd_text: &str, group_text: &str) -> Result<Identity, ProcessError> {
    let (name, group_name) = match user.spec.split_once(':') {
        Some((name, group_name)) => (name, group_name),
        None => (user.spec.as_str(), ""),
    };
    let requested_user = IdOrName::parse(if name.is_empty() { "0" } else { name })?;
    let entry = passwd_entries(passwd_text).find(|entry| requested_user.matches_name_or_id(entry.name, entry.uid));
    let (uid, mut gid, home) = match (&entry, requested_user) {
        (Some(entry), _) => (entry.uid, entry.gid, entry.home),
        (None, IdOrName::Id(uid)) => (uid, 0, ""),
        (None, IdOrName::Name(name)) => {
            return Err(unknown_user_error(format!("unable to find user {name}: no matching entries in passwd file")));
        }
    };
    let mut supplementary_gids = Vec::new();
    if group_name.is_empty() {
        if let Some(entry) = &entry {
            let has_member = |group: &GroupEntry<'_>| group.members.split(',').any(|m| m == entry.name);
            supplementary_gids.extend(group_entries(group_text).filter(has_member).map(|group| group.gid));
        }
    } else {
        gid = resolve_group_id(group_name, group_text)?;
    }
    supplementary_gids.push(gid);
    for name in &user.additional_groups {
        supplementary_gids.push(resolve_group_id(name, group_text)?);
    }
    supplementary_gids.sort_unstable();
    supplementary_gids.dedup();
    let home = if home.is_empty() { "/" } else { home };
    Ok(Identity { uid, gid, groups: supplementary_gids, home: home.to_owned() })
}

fn resolve_group_id(name: &str, group_text: &str) -> Result<u32, ProcessError> {
    match IdOrName::parse(name)? {
        IdOrName::Id(gid) => Ok(gid),
        IdOrName::Name(name) => {
            group_entries(group_text).find(|entry| entry.name == name).map(|entry| entry.gid).ok_or_else(|| {
                unknown_user_error(format!("unable to find group {name}: no matching entries in group file"))
            })
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nbroken\n:x:5:5::/:\n\
        web:x:101:102:web,,,:/srv/web:/bin/false\nbig:x:4294967296:0::/:/bin/sh\n1000:x:7:8::/seven:/x\n";
    const GROUP: &str = "root:x:0:\nwww:x:102:\nlog:x:4:syslog,web\nwheel:x:10:root,web\n\
        2000:x:0:\n3000:x:0:\nseven:x:4242:1000\n";

    fn find(spec: &str, extra_groups: &[&str]) -> Result<Identity, String> {
        let user = User {
            spec: spec.to_owned(),
            additional_groups: extra_groups.iter().map(|name| (*name).to_owned()).collect(),
        };
        resolve_from_files(&user, PASSWD, GROUP).map_err(|error| error.message)
    }

    fn identity(uid: u32, gid: u32, groups: &[u32], home: &str) -> Identity {
        Identity { uid, gid, groups: groups.to_vec(), home: home.to_owned() }
    }

    #[test]
    fn container_user_and_groups_resolve_like_docker() {
        assert_eq!(find("", &[]), Ok(identity(0, 0, &[0, 10], "/root")));
        assert_eq!(find("web", &[]), Ok(identity(101, 102, &[4, 10, 102], "/srv/web")));
        assert_eq!(find("101", &[]), Ok(identity(101, 102, &[4, 10, 102], "/srv/web")));
        assert_eq!(find("web:log", &[]), Ok(identity(101, 4, &[4], "/srv/web")));
        assert_eq!(find("web:9", &[]), Ok(identity(101, 9, &[9], "/srv/web")));
        assert_eq!(find("4711", &[]), Ok(identity(4711, 0, &[0], "/")));
        assert_eq!(find("4711:12", &["log", "77", "log"]), Ok(identity(4711, 12, &[4, 12, 77], "/")));
    }

    #[test]
    fn numeric_user_or_group_is_never_resolved_as_a_name() {
        assert_eq!(find("1000", &[]), Ok(identity(1000, 0, &[0], "/")));
        assert_eq!(find("+1000", &[]), Ok(identity(1000, 0, &[0], "/")));
        assert_eq!(find("01000", &[]), Ok(identity(1000, 0, &[0], "/")));
        assert_eq!(find("1000:2000", &["3000"]), Ok(identity(1000, 2000, &[2000, 3000], "/")));
        assert_eq!(find("web:2000", &[]), Ok(identity(101, 2000, &[2000], "/srv/web")));
        assert_eq!(find("0", &["2000"]), Ok(identity(0, 0, &[0, 10, 2000], "/root")));
        // Conversely, the entry that has this UID still supplies the home directory and groups.
        assert_eq!(find("7", &[]), Ok(identity(7, 8, &[8, 4242], "/seven")));
    }

    #[test]
    fn truncated_last_passwd_line_is_dropped() {
        assert_eq!(drop_truncated_line("web:x:10:10:::\nroot:x:0:1", true), "web:x:10:10:::\n");
        assert_eq!(drop_truncated_line("web:x:10:10:::\nroot:x:0:1", false), "web:x:10:10:::\nroot:x:0:1");
        assert_eq!(drop_truncated_line("endless", true), "");
    }

    #[test]
    fn unknown_users_and_groups_and_out_of_range_ids_are_rejected() {
        let error = find("nobody-here", &[]).unwrap_err();
        assert_eq!(error, "unable to find user nobody-here: no matching entries in passwd file");
        assert!(find("web:nogroup", &[]).unwrap_err().contains("unable to find group nogroup"));
        assert!(find("0", &["nogroup"]).is_err());
        for wrapping in ["4294967296", "2147483648", "99999999999999999999", "0:4294967296"] {
            assert!(find(wrapping, &[]).unwrap_err().contains("range"), "{wrapping}");
        }
        assert!(find("big", &[]).is_err());
        assert!(find("-1", &[]).is_err());
    }
}

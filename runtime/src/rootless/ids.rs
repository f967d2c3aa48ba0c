//! Maps a rootless user's subordinate IDs, from subuid(5) and subgid(5), into a user namespace.
//!
//! Only the distribution's set-user-ID programs `newuidmap` and `newgidmap` can map these IDs into a user namespace.

use std::fs;
use std::io;
use std::process::{Command, Stdio};

use nix::unistd::{getgid, getuid};

use crate::kernel::bundle::users::Range;

/// Writes the ID maps of a process's user namespace: the user's own ID as root, followed by the subordinate ranges.
/// Returns a warning if those are not available.
pub(super) fn write_id_maps(pid: i32, login: Option<&str>) -> io::Result<Option<String>> {
    let (uid, gid) = (getuid().as_raw(), getgid().as_raw());
    let read_file = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let name = login_name(uid, &read_file("/etc/passwd")).or_else(|| login.map(str::to_owned));
    let name = name.unwrap_or_else(|| uid.to_string());
    let subid_ranges =
        |path: &str, host_id: u32| parse_subid_ranges(&read_file(path), &[&name, &uid.to_string()], host_id);
    let (uid_ranges, gid_ranges) = (subid_ranges("/etc/subuid", uid), subid_ranges("/etc/subgid", gid));
    let fallback_reason = if uid_ranges.len() < 2 || gid_ranges.len() < 2 {
        format!(
            "{name} has no range in /etc/subuid and /etc/subgid: have root run \
             `usermod --add-subuids 100000-165535 --add-subgids 100000-165535 {name}`, with numbers that nobody else has"
        )
    } else {
        match run_idmap_helper("newuidmap", pid, &uid_ranges)
            .and_then(|()| run_idmap_helper("newgidmap", pid, &gid_ranges))
        {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                "newuidmap and newgidmap are not installed: they come with the package uidmap, or shadow-utils"
                    .to_owned()
            }
            id_map_result => return id_map_result.map(|()| None),
        }
    };
    map_own_id_only(pid, uid, gid)?;
    Ok(Some(format!(
        "containers have your own id only, so that all of their files are yours, and their programs cannot become other \
         users: {fallback_reason}"
    )))
}

/// Maps only the user's own ID, which needs no privilege.
fn map_own_id_only(pid: i32, uid: u32, gid: u32) -> io::Result<()> {
    let write_proc_file = |file: &str, text: String| fs::write(format!("/proc/{pid}/{file}"), text);
    write_proc_file("setgroups", "deny".to_owned())?;
    write_proc_file("uid_map", format!("0 {uid} 1\n"))?;
    write_proc_file("gid_map", format!("0 {gid} 1\n"))
}

fn run_idmap_helper(program: &str, pid: i32, ranges: &[Range]) -> io::Result<()> {
    let range_args = ranges.iter().flatten().map(u32::to_string);
    let mut command = Command::new(program);
    let output = command.arg(pid.to_string()).args(range_args).stdin(Stdio::null()).output()?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim()))),
    }
}

/// A user's login name, from passwd(5).
pub(crate) fn login_name(uid: u32, passwd: &str) -> Option<String> {
    let uid = uid.to_string();
    let line = passwd.lines().find(|line| line.split(':').nth(2) == Some(uid.as_str()))?;
    line.split(':').next().map(str::to_owned)
}

/// The user's own ID mapped to 0, followed by the ranges that `text`, a subuid or subgid file, lists for any of `names`.
pub(crate) fn parse_subid_ranges(text: &str, names: &[&str], host_id: u32) -> Vec<Range> {
    let mut id_map_ranges = vec![[0, host_id, 1]];
    let mut next_inner_id = 1_u32;
    for line in text.lines() {
        let fields: Vec<&str> = line.trim().split(':').collect();
        let [name, first_id, count] = fields[..] else { continue };
        let (Ok(first_id), Ok(count)) = (first_id.parse::<u32>(), count.parse::<u32>()) else { continue };
        let Some(end_id) = next_inner_id.checked_add(count).filter(|_| count > 0 && names.contains(&name)) else {
            continue;
        };
        id_map_ranges.push([next_inner_id, first_id, count]);
        next_inner_id = end_id;
    }
    id_map_ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rootless_id_map_has_user_as_root_followed_by_subid_ranges() {
        let passwd = "root:x:0:0::/root:/bin/sh\nme:x:1000:1000::/home/me:/bin/sh\n";
        assert_eq!(login_name(1000, passwd).as_deref(), Some("me"));
        assert_eq!(login_name(7, passwd), None);
        let file = "# mine\nother:100000:65536\nme:165536:65536\n1000:300000:10\nme:x:1\nme:1:0\n";
        assert_eq!(
            parse_subid_ranges(file, &["me", "1000"], 1000),
            [[0, 1000, 1], [1, 165_536, 65_536], [65_537, 300_000, 10]]
        );
        assert_eq!(parse_subid_ranges(file, &["nobody", "7"], 7), [[0, 7, 1]]);
    }
}

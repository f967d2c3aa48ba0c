//! The uid and gid maps of this process: all ids of the host, or those of a user namespace.
//!
//! In rootless mode, skep is root only inside a user namespace. It has no privileges over the host's files, devices, resource limits or
//! networks.

use std::fs;
use std::os::unix::fs::MetadataExt;

/// The inode number of the initial user namespace: `PROC_USER_INIT_INO` in `linux/proc_ns.h`.
const INIT_USER_NS_INODE: u64 = 0xEFFF_FFFD;

/// A process's ID mapping, from proc_pid_uid_map(5).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IdMap(Vec<Range>);

/// A contiguous range of IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Range {
    inside: u32,
    outside: u32,
    count: u32,
}

impl IdMap {
    /// This process's UID map.
    pub fn of_users() -> Self {
        Self::read_map("/proc/self/uid_map")
    }

    /// This process's GID map.
    pub fn of_groups() -> Self {
        Self::read_map("/proc/self/gid_map")
    }

    /// Reads an ID map. Called often while a container starts, so it skips the file in the initial user namespace.
    fn read_map(map_file: &str) -> Self {
        match fs::metadata("/proc/self/ns/user") {
            Ok(namespace) if namespace.ino() == INIT_USER_NS_INODE => {
                Self(vec![Range { inside: 0, outside: 0, count: u32::MAX }])
            }
            _ => Self::parse(&fs::read_to_string(map_file).unwrap_or_default()),
        }
    }

    fn parse(text: &str) -> Self {
        let parse_range = |line: &str| {
            let mut numbers = line.split_ascii_whitespace().map(str::parse::<u32>);
            let mut next_number = || numbers.next()?.ok();
            Some(Range { inside: next_number()?, outside: next_number()?, count: next_number()? })
        };
        Self(text.lines().filter_map(parse_range).collect())
    }

    fn mapped_id_count(&self) -> u64 {
        self.0.iter().map(|range| u64::from(range.count)).sum()
    }

    /// Whether some IDs are unmapped, which means that this process is in a user namespace. False if the kernel
    /// provides no map.
    pub fn is_partial(&self) -> bool {
        !self.0.is_empty() && self.mapped_id_count() < u64::from(u32::MAX)
    }

    /// Whether exactly one ID is mapped.
    pub fn is_single(&self) -> bool {
        self.mapped_id_count() == 1
    }

    /// Whether an ID is mapped.
    pub fn contains(&self, uid_or_gid: u32) -> bool {
        self.outside(uid_or_gid).is_some()
    }

    /// Maps an id to its value outside the user namespace.
    pub fn outside(&self, inside_id: u32) -> Option<u32> {
        let mapped_range = self.0.iter().find(|mapped_range| {
            inside_id.checked_sub(mapped_range.inside).is_some_and(|offset| offset < mapped_range.count)
        })?;
        mapped_range.outside.checked_add(inside_id - mapped_range.inside)
    }

    /// The highest ID of the contiguous range that starts at 0.
    pub fn last(&self) -> u32 {
        let mut ranges: Vec<Range> = self.0.clone();
        ranges.sort_by_key(|range| range.inside);
        let mut next_id = 0_u32;
        for range in ranges {
            if range.inside == next_id {
                next_id = next_id.saturating_add(range.count);
            }
        }
        next_id.saturating_sub(1)
    }
}

/// Whether this process is in a user namespace that maps only some of the host's ids.
pub fn in_user_namespace() -> bool {
    IdMap::of_users().is_partial()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_id_maps_match_proc_uid_map_and_gid_map() {
        let written = |map| IdMap::parse(&fs::read_to_string(map).unwrap_or_default());
        assert_eq!(IdMap::of_users(), written("/proc/self/uid_map"));
        assert_eq!(IdMap::of_groups(), written("/proc/self/gid_map"));
    }

    #[test]
    fn rootless_id_map_is_partial_and_translates_to_host_ids() {
        let host = IdMap::parse("         0          0 4294967295\n");
        assert!(!host.is_partial() && !host.is_single() && host.contains(1_000_000));
        assert!(!IdMap::parse("").is_partial());
        let user = IdMap::parse("0 1001 1\n1 100000 65536\n");
        assert!(user.is_partial() && !user.is_single());
        assert_eq!([0, 1, 65_536, 65_537].map(|id| user.outside(id)), [Some(1001), Some(100_000), Some(165_535), None]);
        assert_eq!(user.last(), 65_536);
        let single = IdMap::parse("0 1001 1\n");
        assert!(single.is_partial() && single.is_single() && !single.contains(1));
        assert_eq!(single.last(), 0);
    }
}

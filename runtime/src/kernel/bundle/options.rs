//! The options of a bundle's mount: mount(8)'s, and those that the OCI runtime specification adds.

use nix::mount::MsFlags;

use super::super::filesystem::parse_mount_options;

/// Flags that mount(2) has and [`parse_mount_options`] does not know.
const MORE_FLAGS: [(&str, MsFlags, bool); 13] = [
    ("acl", MsFlags::MS_POSIXACL, true),
    ("noacl", MsFlags::MS_POSIXACL, false),
    ("iversion", MsFlags::MS_I_VERSION, true),
    ("noiversion", MsFlags::MS_I_VERSION, false),
    ("lazytime", MsFlags::MS_LAZYTIME, true),
    ("nolazytime", MsFlags::MS_LAZYTIME, false),
    ("mand", MsFlags::MS_MANDLOCK, true),
    ("nomand", MsFlags::MS_MANDLOCK, false),
    ("silent", MsFlags::MS_SILENT, true),
    ("loud", MsFlags::MS_SILENT, false),
    ("nosymfollow", MsFlags::from_bits_retain(256), true),
    ("symfollow", MsFlags::from_bits_retain(256), false),
    ("defaults", MsFlags::empty(), true),
];

const PROPAGATION: [(&str, MsFlags); 8] = [
    ("private", MsFlags::MS_PRIVATE),
    ("rprivate", MsFlags::MS_PRIVATE.union(MsFlags::MS_REC)),
    ("slave", MsFlags::MS_SLAVE),
    ("rslave", MsFlags::MS_SLAVE.union(MsFlags::MS_REC)),
    ("shared", MsFlags::MS_SHARED),
    ("rshared", MsFlags::MS_SHARED.union(MsFlags::MS_REC)),
    ("unbindable", MsFlags::MS_UNBINDABLE),
    ("runbindable", MsFlags::MS_UNBINDABLE.union(MsFlags::MS_REC)),
];

/// Recursive mount options, with the `MOUNT_ATTR_…` flags that they set and clear.
const RECURSIVE_ATTRS: [(&str, u64, u64); 18] = [
    ("rro", libc::MOUNT_ATTR_RDONLY, 0),
    ("rrw", 0, libc::MOUNT_ATTR_RDONLY),
    ("rnosuid", libc::MOUNT_ATTR_NOSUID, 0),
    ("rsuid", 0, libc::MOUNT_ATTR_NOSUID),
    ("rnodev", libc::MOUNT_ATTR_NODEV, 0),
    ("rdev", 0, libc::MOUNT_ATTR_NODEV),
    ("rnoexec", libc::MOUNT_ATTR_NOEXEC, 0),
    ("rexec", 0, libc::MOUNT_ATTR_NOEXEC),
    ("rnodiratime", libc::MOUNT_ATTR_NODIRATIME, 0),
    ("rdiratime", 0, libc::MOUNT_ATTR_NODIRATIME),
    ("rrelatime", libc::MOUNT_ATTR_RELATIME, libc::MOUNT_ATTR__ATIME),
    ("rnorelatime", libc::MOUNT_ATTR_RELATIME, libc::MOUNT_ATTR__ATIME),
    ("rnoatime", libc::MOUNT_ATTR_NOATIME, libc::MOUNT_ATTR__ATIME),
    ("ratime", libc::MOUNT_ATTR_RELATIME, libc::MOUNT_ATTR__ATIME),
    ("rstrictatime", libc::MOUNT_ATTR_STRICTATIME, libc::MOUNT_ATTR__ATIME),
    ("rnostrictatime", libc::MOUNT_ATTR_RELATIME, libc::MOUNT_ATTR__ATIME),
    ("rnosymfollow", libc::MOUNT_ATTR_NOSYMFOLLOW, 0),
    ("rsymfollow", 0, libc::MOUNT_ATTR_NOSYMFOLLOW),
];

/// A mount's options, grouped by how they are applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Options {
    /// Set for a bind mount; true if it is recursive.
    pub(crate) bind: Option<bool>,
    pub(crate) flags: MsFlags,
    /// The `MOUNT_ATTR_…` flags to set and to clear, on this mount and all its submounts.
    pub(crate) recursive_attrs: (u64, u64),
    /// Propagation flags, applied in order.
    pub(crate) propagation: Vec<MsFlags>,
    /// `tmpcopyup`: the tmpfs starts with a copy of the directory that it covers.
    pub(crate) copies_up: bool,
    /// Set for an idmapped mount; true if it is recursive.
    pub(crate) maps_ids: Option<bool>,
    /// File-system-specific options.
    pub(crate) data: String,
}

impl Options {
    /// Parses and groups the options.
    pub(crate) fn parse(option_strings: &[String]) -> Self {
        let mut options = Self {
            bind: None,
            flags: MsFlags::empty(),
            recursive_attrs: (0, 0),
            propagation: Vec::new(),
            copies_up: false,
            maps_ids: None,
            data: String::new(),
        };
        let unhandled_options: Vec<&str> =
            option_strings.iter().map(String::as_str).filter(|option| !options.parse_option(option)).collect();
        let (flags, data) = parse_mount_options(options.flags, &unhandled_options.join(","));
        Self { flags, data, ..options }
    }

    /// Parses an option that the runtime handles itself, instead of the file system or mount(8). Returns whether `option` is such an
    /// option.
    fn parse_option(&mut self, option: &str) -> bool {
        match option {
            "bind" => self.bind = self.bind.or(Some(false)),
            "rbind" => self.bind = Some(true),
            "tmpcopyup" => self.copies_up = true,
            "idmap" => self.maps_ids = self.maps_ids.or(Some(false)),
            "ridmap" => self.maps_ids = Some(true),
            _ => return self.parse_flag(option),
        }
        true
    }

    fn parse_flag(&mut self, option: &str) -> bool {
        if let Some((_, flag, set)) = MORE_FLAGS.iter().find(|(name, ..)| *name == option) {
            self.flags.set(*flag, *set);
        } else if let Some(flags) = parse_propagation_flags(option) {
            self.propagation.push(flags);
        } else if let Some((_, set, attrs_to_clear)) = RECURSIVE_ATTRS.iter().find(|(name, ..)| *name == option) {
            // A later option overrides an earlier one.
            self.recursive_attrs =
                ((self.recursive_attrs.0 & !attrs_to_clear) | set, (self.recursive_attrs.1 & !set) | attrs_to_clear);
        } else {
            return false;
        }
        true
    }
}

/// The mount flags of a propagation option.
pub(crate) fn parse_propagation_flags(option: &str) -> Option<MsFlags> {
    PROPAGATION.iter().find(|(name, _)| *name == option).map(|(_, flags)| *flags)
}

/// All options that are not file-system-specific, in alphabetical order.
pub(crate) fn known_options() -> Vec<&'static str> {
    const OTHERS: [&str; 24] = [
        "async",
        "atime",
        "bind",
        "dev",
        "diratime",
        "dirsync",
        "exec",
        "idmap",
        "noatime",
        "nodev",
        "nodiratime",
        "noexec",
        "norelatime",
        "nostrictatime",
        "nosuid",
        "rbind",
        "relatime",
        "ridmap",
        "ro",
        "rw",
        "strictatime",
        "suid",
        "sync",
        "tmpcopyup",
    ];
    let flags = MORE_FLAGS.iter().map(|(name, ..)| *name);
    let extra_options = PROPAGATION.iter().map(|(name, _)| *name).chain(RECURSIVE_ATTRS.iter().map(|(name, ..)| *name));
    let mut names: Vec<&str> = OTHERS.into_iter().chain(flags).chain(extra_options).collect();
    names.sort_unstable();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Options {
        Options::parse(&text.split(',').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn known_mount_options_are_not_passed_as_file_system_data() {
        for name in known_options() {
            assert_eq!(parse(name).data, "", "{name}");
        }
    }

    #[test]
    fn mount_options_are_split_into_flags_propagation_and_data() {
        let options = parse("rbind,ro,nosuid,rprivate,size=1m,mode=755");
        assert_eq!(options.bind, Some(true));
        assert_eq!(options.flags, MsFlags::MS_RDONLY | MsFlags::MS_NOSUID);
        assert_eq!(options.propagation, [MsFlags::MS_PRIVATE | MsFlags::MS_REC]);
        assert_eq!(options.data, "size=1m,mode=755");
    }

    #[test]
    fn last_of_two_conflicting_mount_options_wins() {
        assert_eq!(parse("rro,rrw").recursive_attrs, (0, libc::MOUNT_ATTR_RDONLY));
        assert_eq!(parse("rrw,rro").recursive_attrs, (libc::MOUNT_ATTR_RDONLY, 0));
        assert_eq!(parse("ro,rw").flags, MsFlags::empty());
        assert_eq!(parse("rnoatime").recursive_attrs, (libc::MOUNT_ATTR_NOATIME, libc::MOUNT_ATTR__ATIME));
    }
}

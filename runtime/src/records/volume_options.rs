//! Parses the options of Docker's `local` volume driver: `type`, `device` and `o` as for mount(8), or the `size` of a
//! plain directory volume.

use std::collections::BTreeMap;

use skep_common::human;

use crate::error::{Error, Result};

/// The mount that backs a volume, instead of a plain directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumeMountSource {
    /// The file system type, such as `nfs` or `ext4`; `none` for a directory.
    pub(crate) kind: String,
    /// The mount source, in the syntax of its file system type.
    pub(crate) device: String,
    /// Comma-separated mount options.
    pub(crate) options: String,
}

impl VolumeMountSource {
    /// Parses the `local` volume driver's options. Without any, the volume is a plain directory.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`], with Docker's message, if the options are invalid.
    pub(crate) fn from_options(options: &BTreeMap<String, String>) -> Result<Option<Self>> {
        if options.is_empty() {
            return Ok(None);
        }
        let invalid_config = |message: String| Err(Error::InvalidConfig(message));
        if let Some(name) = options.keys().find(|name| !matches!(name.as_str(), "type" | "device" | "o" | "size")) {
            return invalid_config(format!("invalid option: {name:?}"));
        }
        if options.contains_key("size") {
            return volume_size_limit(options).map(|_| None);
        }
        let option_value = |name: &str| options.get(name).cloned().unwrap_or_default();
        let mount_source =
            Self { kind: option_value("type"), device: option_value("device"), options: option_value("o") };
        // Create a plain local volume if `type` and `device` are present but all option values are empty. Compose files produce this when
        // they make NFS optional through unset variables. Docker also only requires that the keys are present.
        if options.contains_key("type") && options.contains_key("device") && options.values().all(String::is_empty) {
            return Ok(None);
        }
        if mount_source.device.is_empty() {
            return invalid_config("missing required option: \"device\"".to_owned());
        }
        if mount_source.kind.is_empty() {
            return invalid_config("missing required option: \"type\"".to_owned());
        }
        Ok(Some(mount_source))
    }

    /// Whether the volume's files are lost when it is unmounted.
    pub(crate) fn is_memory_backed(&self) -> bool {
        matches!(self.kind.as_str(), "tmpfs" | "ramfs")
    }

    /// Whether the source is a bind mount of a host directory.
    pub(crate) fn is_host_bind(&self) -> bool {
        self.options.split(',').any(|option| matches!(option, "bind" | "rbind"))
    }

    /// The server's host name, if it needs resolving: the kernel expects an address, which mount(8) helpers normally
    /// look up.
    fn unresolved_server_name(&self) -> Option<&str> {
        let server_in_options = match self.kind.as_str() {
            "nfs" | "nfs4" | "cifs" => self.options.split(',').find_map(|option| option.strip_prefix("addr=")),
            _ => None,
        };
        let server_in_device = || self.device.strip_prefix("//")?.split('/').next().filter(|_| self.kind == "cifs");
        server_in_options
            .or_else(server_in_device)
            .filter(|name| !name.is_empty() && name.parse::<std::net::IpAddr>().is_err())
    }

    /// A copy with the server's name resolved by `resolve`.
    ///
    /// # Errors
    /// Errors from `resolve`.
    pub(crate) fn with_resolved_server_address<E>(
        self,
        resolve: impl FnOnce(&str) -> Result<String, E>,
    ) -> Result<Self, E> {
        let Some(name) = self.unresolved_server_name().map(str::to_owned) else { return Ok(self) };
        let address = resolve(&name)?;
        let (name_option, address_option) = (format!("addr={name}"), format!("addr={address}"));
        let has_name_option = self.options.split(',').any(|option| option == name_option);
        Ok(if has_name_option {
            let options = self
                .options
                .split(',')
                .map(|option| if option == name_option { address_option.as_str() } else { option });
            Self { options: options.collect::<Vec<_>>().join(","), ..self }
        } else {
            Self { device: self.device.replacen(&name, &address, 1), ..self }
        })
    }
}

/// A volume's size limit in bytes, if its options set one.
///
/// # Errors
/// The size is invalid, or the volume is not a plain directory.
pub(crate) fn volume_size_limit(options: &BTreeMap<String, String>) -> Result<Option<u64>> {
    let Some(text) = options.get("size") else { return Ok(None) };
    if options.len() > 1 {
        let message = "size cannot be combined with type, device or o: a tmpfs takes its size with o=size=…";
        return Err(Error::InvalidConfig(message.to_owned()));
    }
    let size = human::parse_binary_size(text).map_err(|error| Error::InvalidConfig(error.to_string()))?;
    Ok(u64::try_from(size).ok().filter(|bytes| *bytes != 0))
}

/// Rejects a subpath that is not within the volume.
///
/// # Errors
/// [`Error::InvalidConfig`], with Docker's message, if the subpath is absolute, has a `..` component, or is set for an anonymous volume.
pub(crate) fn check_subpath(volume: &str, subpath: &str) -> Result<()> {
    if subpath.is_empty() {
        return Ok(());
    }
    if volume.is_empty() {
        return Err(Error::InvalidConfig("must not set Subpath when using anonymous volumes".to_owned()));
    }
    match subpath.starts_with('/') || subpath.split('/').any(|component| component == "..") {
        true => Err(Error::InvalidConfig("subpath must be a relative path within the volume".to_owned())),
        false => Ok(()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn source(options: &[(&str, &str)]) -> Result<Option<VolumeMountSource>, String> {
        let options = options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        VolumeMountSource::from_options(&options).map_err(|error| error.to_string())
    }

    #[test]
    fn empty_volume_driver_options_create_plain_volume() {
        assert_eq!(source(&[("type", ""), ("o", ""), ("device", "")]), Ok(None));
        assert!(source(&[("type", "nfs"), ("device", "")]).is_err());
        assert!(source(&[("o", "")]).is_err());
    }

    #[test]
    fn local_volume_options_are_validated_like_docker() {
        assert_eq!([source(&[]), source(&[("size", "1m")])], [Ok(None), Ok(None)]);
        for (options, expected) in [
            (&[("type", "nfs"), ("o", "rw")][..], "missing required option: \"device\""),
            (&[("device", "/dev/sdb1")], "missing required option: \"type\""),
            (&[("o", "bind")], "missing required option: \"device\""),
            (&[("nope", "1")], "invalid option: \"nope\""),
            (&[("size", "much")], "invalid size: 'much'"),
            (&[("size", "1m"), ("type", "tmpfs"), ("device", "tmpfs")], "o=size="),
        ] {
            let error = source(options).unwrap_err();
            assert!(error.contains(expected), "{options:?}: {error}");
        }
    }

    #[test]
    fn network_volume_server_name_is_resolved_to_address() {
        let resolved = |kind: &str, device: &str, options: &str| {
            let source = source(&[("type", kind), ("device", device), ("o", options)]).unwrap().unwrap();
            let source = source.with_resolved_server_address(|name| match name {
                "files" => Ok("10.0.0.9".to_owned()),
                other => Err(other.to_owned()),
            });
            source.map(|source| (source.device, source.options))
        };
        let expected = |device: &str, options: &str| Ok((device.to_owned(), options.to_owned()));
        assert_eq!(
            resolved("nfs", ":/export", "rw,addr=files,nfsvers=4"),
            expected(":/export", "rw,addr=10.0.0.9,nfsvers=4")
        );
        assert_eq!(resolved("nfs", ":/export", "addr=10.0.0.1"), expected(":/export", "addr=10.0.0.1"));
        assert_eq!(resolved("nfs", ":/export", "addr=fd00::1"), expected(":/export", "addr=fd00::1"));
        assert_eq!(resolved("cifs", "//files/files", "username=a"), expected("//10.0.0.9/files", "username=a"));
        assert_eq!(resolved("ext4", "/dev/sdb1", "addr=files"), expected("/dev/sdb1", "addr=files"));
        assert_eq!(resolved("nfs", ":/export", "addr=nobody"), Err("nobody".to_owned()));
    }

    #[test]
    fn volume_subpath_must_stay_inside_named_volume() {
        for (volume, subpath, good) in [
            ("v", "a/b", true),
            ("v", "", true),
            ("", "", true),
            ("", "a", false),
            ("v", "/a", false),
            ("v", "a/..", false),
        ] {
            assert_eq!(check_subpath(volume, subpath).is_ok(), good, "{volume}:{subpath}");
        }
    }
}

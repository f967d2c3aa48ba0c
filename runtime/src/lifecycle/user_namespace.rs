//! User namespace remapping for rootful containers (`--userns`, `userns-remap`): a container uses the host's IDs or a
//! subordinate ID range.
//!
//! The range is allocated when a container is created and held until it is removed: two containers that asked for their
//! own range never overlap. A container that shares another's namespaces also shares its range, as the kernel requires.

use std::fs::{self, File};
use std::os::fd::AsFd;

use serde::Deserialize;
use skep_common::daemon_json::{self, PATH as SETTINGS};
use skep_common::id_map::in_user_namespace;
use skep_net::SandboxId;

use super::dependencies;
use crate::error::{Error, Result};
use crate::files::FileLock;
use crate::kernel::{Mount, MountKind};
use crate::records::config::{ContainerConfig, ContainerRecord, NetworkMode, OwnIds};
use crate::rootless::ids::{login_name, parse_subid_ranges};
use crate::runtime::Runtime;

/// The subuid(5) users whose ranges are split among individual containers: skep's own, or podman's, whose containers
/// may then get the same IDs.
const RANGE_OWNERS: [&str; 2] = ["skep", "containers"];
/// The user whose range all containers get with Docker's `"userns-remap": "default"`.
const DEFAULT_OWNER: &str = "dockremap";
/// Default number of IDs for a container.
const DEFAULT_RANGE_SIZE: u32 = 65_536;
/// The smallest UID and GID range with which programs still work.
const MIN_RANGE_SIZE: u32 = 1024;
/// Fallback ranges if none is configured: IDs left free by distributions, useradd(8), systemd and domain users (SSSD,
/// FreeIPA). The first is shared by all containers, the second is split among individual ones.
const FALLBACK_SHARED_RANGE: OwnIds = OwnIds { user: 0x7740_0000, group: 0x7740_0000, count: DEFAULT_RANGE_SIZE };
const FALLBACK_AUTO_RANGE: OwnIds = OwnIds { user: 0x7741_0000, group: 0x7741_0000, count: 0x08bd_0000 };

/// The mode requested by `--userns`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UsernsMode {
    /// Use the host's default `userns-remap` setting.
    Default,
    /// No user namespace remapping: the container uses the host's UIDs and GIDs (`--userns=host`).
    Host,
    /// A private range of this many user and group IDs.
    Own(u32),
}

impl UsernsMode {
    /// Parses a `--userns` value in podman's syntax.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if `mode` is not a valid `--userns` value.
    pub(super) fn parse(mode: &str) -> Result<Self> {
        let size = match mode {
            "" => return Ok(Self::Default),
            "host" => return Ok(Self::Host),
            "auto" => Some(DEFAULT_RANGE_SIZE),
            other => other.strip_prefix("auto:size=").and_then(|size| size.parse().ok()),
        };
        size.filter(|size| *size >= MIN_RANGE_SIZE).map(Self::Own).ok_or_else(|| {
            Error::InvalidConfig(format!(
                "--userns: invalid USER mode {mode:?}: use host, auto, or auto:size=NUMBER with {MIN_RANGE_SIZE} ids at least"
            ))
        })
    }
}

/// Host-wide settings.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Settings {
    userns_remap: String,
}

impl Runtime {
    /// Whether containers get remapped user and group IDs by default.
    pub fn remaps_ids(&self) -> bool {
        !in_user_namespace() && default_remap_range().is_ok_and(|ids| ids.is_some())
    }

    /// The ID range for a container about to be created; `None` if it uses the host's IDs or if [`Runtime::allocate_id_range`]
    /// allocates a range.
    pub(super) fn inherited_id_range(&self, config: &ContainerConfig) -> Result<Option<OwnIds>> {
        let config_error = |message: &str| Err(Error::InvalidConfig(message.to_owned()));
        let mode = UsernsMode::parse(&config.userns_mode)?;
        let is_userns_auto = matches!(mode, UsernsMode::Own(_));
        let default_range = if mode == UsernsMode::Default { default_remap_range() } else { Ok(None) };
        let shares_no_namespaces = dependencies::namespace_owners(config).next().is_none();
        if mode == UsernsMode::Host || (!is_userns_auto && shares_no_namespaces && matches!(default_range, Ok(None))) {
            return Ok(None);
        }
        if in_user_namespace() {
            return match is_userns_auto {
                true => config_error(
                    "--userns auto needs root: rootless containers already run in the user's own user \
                         namespace",
                ),
                false => Ok(None),
            };
        }
        let default_range = default_range?;
        // Skip namespace owners that do not exist yet. That error is reported at start.
        let owner_records = dependencies::namespace_owners(config).filter_map(|owner| self.record(owner).ok());
        let mut owner_ranges = owner_records.map(|(record, _)| record.resolved.own_ids);
        let first_range = owner_ranges.next();
        if first_range.is_some_and(|first_range| owner_ranges.any(|range| range != first_range)) {
            return config_error("cannot share namespaces of containers that are in different user namespaces");
        }
        if first_range == Some(None) && (is_userns_auto || default_range.is_some()) {
            return config_error(
                "cannot share namespaces of a container in the host's user namespace: use --userns host",
            );
        }
        let id_range = first_range.flatten().or(default_range);
        if id_range.is_some() || is_userns_auto {
            validate_userns_options(config)?;
        }
        Ok(id_range)
    }

    /// Allocates a private ID range for a container that needs one. It is reserved while the lock is held, and then
    /// until the container's record is removed.
    pub(super) fn allocate_id_range(&self, record: &mut ContainerRecord) -> Result<Option<FileLock>> {
        let UsernsMode::Own(size) = UsernsMode::parse(&record.config.userns_mode)? else { return Ok(None) };
        if record.resolved.own_ids.is_some() {
            return Ok(None);
        }
        let lock = FileLock::exclusive(&self.roots().containers().join("ids.lock"))?;
        let allocated_ranges: Vec<OwnIds> =
            self.load_all_records()?.into_iter().filter_map(|record| record.resolved.own_ids).collect();
        let id_pool = RANGE_OWNERS.into_iter().find_map(subordinate_range).unwrap_or(FALLBACK_AUTO_RANGE);
        let free_range_result = find_free_range(id_pool, size, &allocated_ranges).ok_or_else(|| {
            Error::InvalidConfig(format!(
                "no range of {size} ids is left for a user namespace: remove containers, ask for fewer (--userns \
                 auto:size=…), or give the user {} a larger range in /etc/subuid and /etc/subgid",
                RANGE_OWNERS[0]
            ))
        });
        record.resolved.own_ids = Some(free_range_result?);
        Ok(Some(lock))
    }

    /// Rejects a start if a container whose namespaces are shared has another ID range now, because its name was
    /// reused.
    pub(super) fn check_shared_id_ranges_match(&self, record: &ContainerRecord) -> Result<()> {
        if record.resolved.own_ids.is_none() {
            return Ok(());
        }
        for namespace_owner in dependencies::namespace_owners(&record.config) {
            let (namespace_owner, _) = self.record(namespace_owner)?;
            if namespace_owner.resolved.own_ids != record.resolved.own_ids {
                return Err(Error::InvalidConfig(format!(
                    "cannot share namespaces of {}: it is in another user namespace than this container was made for; \
                     remove this one and create it again",
                    namespace_owner.name
                )));
            }
        }
        Ok(())
    }

    /// Turns off ID mapping for volumes that bind a host directory: host directories keep their owners.
    pub(super) fn disable_idmap_for_host_volumes(&self, record: &ContainerRecord, mounts: &mut [Mount]) -> Result<()> {
        if record.resolved.own_ids.is_none() {
            return Ok(());
        }
        for volume in self.host_backed_volumes(record)? {
            for mount in mounts.iter_mut() {
                if let MountKind::Bind { source, own_ids: idmapped, .. } = &mut mount.kind
                    && *source == volume
                {
                    *idmapped = false;
                }
            }
        }
        Ok(())
    }

    /// Gives an ID-remapped container a network namespace in which it is root.
    pub(super) fn create_remapped_network_namespace(
        &self,
        record: &ContainerRecord,
        sandbox: &SandboxId,
    ) -> Result<()> {
        let Some(ids) = record.resolved.own_ids else { return Ok(()) };
        let user_namespace_of = |container_name: &str| {
            let (_, state) = self.record(container_name).ok()?;
            File::open(format!("/proc/{}/ns/user", state.init?.pid)).ok()
        };
        let shared_userns = dependencies::namespace_owners(&record.config).find_map(user_namespace_of);
        Ok(self
            .net()
            .provide_namespace(sandbox, || ids.create_network_namespace(shared_userns.as_ref().map(AsFd::as_fd)))?)
    }
}

/// Rejects options that are incompatible with a user namespace, with Docker's messages.
fn validate_userns_options(config: &ContainerConfig) -> Result<()> {
    let conflicts = [
        (
            config.privileged,
            "privileged mode is incompatible with user namespaces.  You must run the container in the host namespace when \
             running privileged mode",
        ),
        (
            config.network == NetworkMode::Host,
            "cannot share the host's network namespace when user namespaces are enabled",
        ),
        (config.pid_mode == "host", "cannot share the host PID namespace when user namespaces are enabled"),
    ];
    match conflicts.into_iter().find(|(is_set, _)| *is_set) {
        Some((_, message)) => Err(Error::InvalidConfig(format!("{message} (--userns host)"))),
        None => Ok(()),
    }
}

/// The default ID range for containers, or `None` for the host's IDs.
fn default_remap_range() -> Result<Option<OwnIds>> {
    let settings = daemon_json::read().map_err(|error| Error::InvalidConfig(error.to_string()))?;
    let settings: Settings = serde_json::from_value(settings.into()).map_err(|error| {
        Error::InvalidConfig(format!("{SETTINGS}, in which `userns-remap` may be set, cannot be read: {error}"))
    })?;
    let remap_setting = settings.userns_remap;
    match remap_setting.split(':').next().unwrap_or_default() {
        "" => Ok(None),
        "default" => Ok(Some(subordinate_range(DEFAULT_OWNER).unwrap_or(FALLBACK_SHARED_RANGE))),
        user => match subordinate_range(user) {
            Some(id_range) => Ok(Some(id_range)),
            None => Err(Error::InvalidConfig(format!(
                "`userns-remap` in {SETTINGS} names {user}, who has no range in /etc/subuid and /etc/subgid: add one \
                 (usermod --add-subuids 100000-165535 --add-subgids 100000-165535 {user}), or use `default`"
            ))),
        },
    }
}

/// The first subordinate ID range of a user, given by name or UID.
fn subordinate_range(user: &str) -> Option<OwnIds> {
    let read_file = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let name = user.parse().ok().and_then(|uid| login_name(uid, &read_file("/etc/passwd")));
    let names = [user, name.as_deref().unwrap_or(user)];
    let first_range = |path: &str| parse_subid_ranges(&read_file(path), &names, 0).get(1).copied();
    let ([_, user, uid_count], [_, group, gid_count]) = (first_range("/etc/subuid")?, first_range("/etc/subgid")?);
    Some(OwnIds { user, group, count: uid_count.min(gid_count) })
}

/// The first unused range of this size.
fn find_free_range(pool: OwnIds, size: u32, allocated_ranges: &[OwnIds]) -> Option<OwnIds> {
    let subrange_at = |offset: u32| {
        offset.checked_add(size).filter(|end| *end <= pool.count)?;
        Some(OwnIds { user: pool.user.checked_add(offset)?, group: pool.group.checked_add(offset)?, count: size })
    };
    let ranges_overlap = |[start, length]: [u32; 2], [other, other_length]: [u32; 2]| {
        u64::from(start) < u64::from(other) + u64::from(other_length)
            && u64::from(other) < u64::from(start) + u64::from(length)
    };
    let is_free = |subrange: &OwnIds| {
        !allocated_ranges.iter().any(|other| {
            ranges_overlap([subrange.user, subrange.count], [other.user, other.count])
                || ranges_overlap([subrange.group, subrange.count], [other.group, other.count])
        })
    };
    let end_offset = |first_id: u32, count: u32, pool: u32| first_id.checked_add(count)?.checked_sub(pool);
    let end_offsets = allocated_ranges.iter().flat_map(|other| {
        [end_offset(other.user, other.count, pool.user), end_offset(other.group, other.count, pool.group)]
            .into_iter()
            .flatten()
    });
    let mut start_offsets: Vec<u32> = end_offsets.chain([0]).collect();
    start_offsets.sort_unstable();
    start_offsets.into_iter().filter_map(subrange_at).find(is_free)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn userns_option_parses_host_and_podman_auto_modes() {
        let parse_mode = |mode: &str| UsernsMode::parse(mode).ok();
        assert_eq!(["", "host"].map(parse_mode), [Some(UsernsMode::Default), Some(UsernsMode::Host)]);
        assert_eq!(
            ["auto", "auto:size=5000"].map(parse_mode),
            [Some(UsernsMode::Own(DEFAULT_RANGE_SIZE)), Some(UsernsMode::Own(5000))]
        );
        for mode in ["private", "auto:", "auto:size=", "auto:size=10", "auto:uidmapping=0:0:1", "keep-id", "HOST"] {
            let refusal = UsernsMode::parse(mode).unwrap_err().to_string();
            assert!(refusal.starts_with(&format!("--userns: invalid USER mode {mode:?}")), "{refusal}");
        }
    }

    #[test]
    fn allocated_userns_id_ranges_never_overlap() {
        let all = OwnIds { user: 1000, group: 5000, count: 100 };
        let ids = |from: u32, count: u32| OwnIds { user: 1000 + from, group: 5000 + from, count };
        let mut allocated = Vec::new();
        for expected in [ids(0, 40), ids(40, 40)] {
            let found = find_free_range(all, 40, &allocated).unwrap();
            assert_eq!(found, expected);
            allocated.push(found);
        }
        assert_eq!(find_free_range(all, 40, &allocated), None);
        assert_eq!(find_free_range(all, 20, &allocated), Some(ids(80, 20)));
        // A removed container's range is reused.
        allocated.remove(0);
        assert_eq!(find_free_range(all, 40, &allocated), Some(ids(0, 40)));
        // The subordinate ranges may have moved since, so that only the group IDs overlap.
        let moved = OwnIds { user: 1, group: 5000, count: 10 };
        assert_eq!(find_free_range(all, 20, &[moved]), Some(ids(10, 20)));
    }

    #[test]
    fn options_incompatible_with_userns_are_rejected_with_docker_messages() {
        let refusal = |config: ContainerConfig| validate_userns_options(&config).map_err(|error| error.to_string());
        assert_eq!(refusal(ContainerConfig::default()), Ok(()));
        let privileged = refusal(ContainerConfig { privileged: true, ..Default::default() }).unwrap_err();
        assert!(privileged.starts_with("privileged mode is incompatible with user namespaces."), "{privileged}");
        let host = refusal(ContainerConfig { pid_mode: "host".to_owned(), ..Default::default() }).unwrap_err();
        assert!(host.starts_with("cannot share the host PID namespace"), "{host}");
    }
}

//! Loads and validates a bundle's config.json and converts it for the kernel module. Unsupported features are rejected
//! by name.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};

use nix::sched::CloneFlags;
use nix::sys::stat::SFlag;
use oci_spec::runtime::{
    Linux, LinuxDevice, LinuxDeviceType, LinuxIdMapping, LinuxMemoryPolicy, LinuxNetDevice, LinuxPersonalityDomain,
    MemoryPolicyFlagType, MemoryPolicyModeType, Mount as Wanted, Spec,
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use skep_common::input;

use super::SHARED_ROOT;
use super::error::{Error, Result};
use super::program::{self, ProcessContext, parse_bitmask};
use crate::kernel::CgroupPath;
use crate::kernel::bundle::devices::Node;
use crate::kernel::bundle::hooks::State;
use crate::kernel::bundle::options::{self, Options};
use crate::kernel::bundle::users::{IdMaps, Ids, Range};
use crate::kernel::bundle::{Bundle, CLONE_NEWTIME, Mount, MountSourceKind, Namespace};
use crate::kernel::cgroup::systemd::Scope;
use crate::kernel::pre_exec::ProcessAttributes;
use crate::kernel::spec::validate_sysctl_namespace;
use crate::kernel::sys::schedule::MemoryPolicy;

/// The personality(2) execution domain of 32-bit programs.
const PER_LINUX32: u64 = 8;
/// The mask size in words, enough for any kernel's memory nodes.
const NODE_WORDS: usize = 16;
/// Maximum number of mounts. The more mounts a path has, the longer the kernel takes for the next.
const MOUNTS_MAX: usize = 10_000;
/// Maximum number of hooks, each of which is waited for.
const HOOKS_MAX: usize = 1000;

/// Reads a bundle's config.json.
pub(super) fn load_config_json(bundle_dir: &Path) -> Result<Spec> {
    let path = bundle_dir.join("config.json");
    let text = match input::read_text(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(Error::NoSpecification(path)),
        Err(source) => return Err(Error::Unreadable { path, source }),
    };
    let specification: Spec = parse_spec_document(&text, "/process/scheduler/flags")
        .map_err(|error| Error::Unreadable { path, source: error.into() })?;
    let version = specification.version();
    if version.split('.').next() != Some("1") || version.split('.').count() < 3 {
        return Err(Error::NotSupported(format!("the specification's version {version:?}")));
    }
    Ok(specification)
}

/// Parses a specification document that has scheduler flags at the JSON pointer `flags_pointer`. If parsing fails, it is retried with two
/// of those flags renamed, because the target types spell them differently.
pub(super) fn parse_spec_document<T: DeserializeOwned>(text: &str, flags_pointer: &str) -> serde_json::Result<T> {
    const NAMES: [(&str, &str); 2] =
        [("SCHED_FLAG_RESET_ON_FORK", "SCHED_RESET_ON_FORK"), ("SCHED_FLAG_DL_OVERRUN", "SCHED_FLAG_D_L_OVERRUN")];
    let parse_with_renamed_flags = |parse_error: serde_json::Error| {
        let mut document: Value = serde_json::from_str(text)?;
        let mut is_renamed = false;
        for flag in document.pointer_mut(flags_pointer).and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some((_, replacement)) = NAMES.iter().find(|(name, _)| flag.as_str() == Some(*name)) {
                (*flag, is_renamed) = (Value::from(*replacement), true);
            }
        }
        if is_renamed { serde_json::from_value(document) } else { Err(parse_error) }
    };
    serde_json::from_str(text).or_else(parse_with_renamed_flags)
}

/// Options of `create` that are not part of the OCI bundle.
#[derive(Debug, Clone, Copy)]
pub(super) struct BundleOptions<'a> {
    /// The cache directory for compiled seccomp filters.
    pub(super) filters: &'a Path,
    /// The descriptors above the standard streams that the program gets.
    pub(super) more_files: &'a [RawFd],
    pub(super) no_pivot: bool,
    pub(super) keeps_keyring: bool,
    /// The container's scope, if systemd manages the cgroups.
    pub(super) scope: Option<&'a Scope>,
    /// The container's own directory on the host.
    pub(super) state_dir: &'a Path,
}

fn missing_field_error(field: &str) -> Error {
    Error::Invalid(format!("the specification has no {field}"))
}

/// Converts a bundle's spec to the container's configuration.
pub(super) fn convert_spec_to_bundle(
    container_id: &str,
    directory: &Path,
    specification: &Spec,
    options: BundleOptions<'_>,
    warnings: &mut Vec<String>,
) -> Result<Bundle> {
    let linux_spec = specification.linux().as_ref().ok_or_else(|| missing_field_error("linux"))?;
    let process = specification.process().as_ref().ok_or_else(|| missing_field_error("process"))?;
    let root = specification.root().as_ref().ok_or_else(|| missing_field_error("root"))?;
    check_mount_and_hook_counts(specification)?;
    let rootfs = directory.join(root.path());
    let rootfs = fs::canonicalize(&rootfs).map_err(|source| Error::Unreadable { path: rootfs, source })?;
    let namespaces = convert_namespaces(linux_spec)?;
    let id_maps = user_namespace_id_maps(linux_spec, &namespaces)?;
    let is_new_namespace = |kind| namespaces.iter().any(|namespace| namespace.kind == kind && namespace.path.is_none());
    let has_new_uts = is_new_namespace(CloneFlags::CLONE_NEWUTS);
    check_hostname_needs_uts(specification, &namespaces)?;
    let isolated_namespaces = [CloneFlags::CLONE_NEWIPC, CloneFlags::CLONE_NEWNET, CloneFlags::CLONE_NEWUTS]
        .map(|kind| namespaces.iter().any(|namespace| namespace.kind == kind));
    let sysctls = linux_spec.sysctl().clone().unwrap_or_default();
    sysctls.keys().try_for_each(|name| validate_sysctl_namespace(name, isolated_namespaces))?;
    let mounts = specification.mounts().iter().flatten();
    let oci_state = State {
        oci_version: specification.version(),
        id: container_id,
        status: "creating",
        pid: 0,
        bundle: directory,
        annotations: specification.annotations().as_ref(),
    };
    let filter = linux_spec.seccomp().as_ref();
    let context =
        ProcessContext { filter, filters: options.filters, more_files: options.more_files, state: &oci_state };
    let mut pre_exec_plan = program::build_pre_exec_plan(process, context, warnings)?;
    set_linux_attributes(&mut pre_exec_plan.attributes, linux_spec)?;
    Ok(Bundle {
        id: container_id.to_owned(),
        version: specification.version().clone(),
        annotations: specification.annotations().clone(),
        directory: directory.to_owned(),
        rootfs,
        read_only: root.readonly().unwrap_or(false),
        propagation: parse_rootfs_propagation(linux_spec)?,
        time_offsets: format_time_offsets(linux_spec, is_new_namespace(CLONE_NEWTIME))?,
        hostname: specification.hostname().clone().filter(|_| has_new_uts),
        domainname: specification.domainname().clone().filter(|_| has_new_uts),
        mounts: mounts
            .map(|mount_spec| convert_mount(mount_spec, directory, (&id_maps, &namespaces), warnings))
            .collect::<Result<_>>()?,
        users: id_maps,
        shared_root: (!is_new_namespace(CloneFlags::CLONE_NEWNS)).then(|| options.state_dir.join(SHARED_ROOT)),
        links: net_devices_to_move(linux_spec, &namespaces)?,
        namespaces,
        mount_label: selinux_mount_label(linux_spec, warnings),
        devices: linux_spec.devices().iter().flatten().map(convert_device).collect::<Result<_>>()?,
        sysctls: sysctls.into_iter().collect(),
        masked_paths: validated_masked_paths(linux_spec)?,
        read_only_paths: linux_spec.readonly_paths().clone().unwrap_or_default(),
        plan: pre_exec_plan,
        init: false,
        hooks: specification.hooks().clone().unwrap_or_default(),
        cgroup: match options.scope {
            Some(scope) => scope.cgroup_path()?,
            None => resolve_cgroup_path(container_id, linux_spec.cgroups_path().as_deref())?,
        },
        no_pivot: options.no_pivot,
        keeps_keyring: options.keeps_keyring,
    })
}

/// Rejects numbers of mounts or hooks that would keep the host busy for hours.
fn check_mount_and_hook_counts(specification: &Spec) -> Result<()> {
    let mount_count = specification.mounts().iter().flatten().count();
    let hooks = specification.hooks().as_ref().map_or(0, |hooks| {
        let pre_start_hooks =
            [hooks.prestart(), hooks.create_runtime(), hooks.create_container(), hooks.start_container()];
        pre_start_hooks.into_iter().chain([hooks.poststart(), hooks.poststop()]).flatten().flatten().count()
    });
    for (kind, count, limit) in [("mounts", mount_count, MOUNTS_MAX), ("hooks", hooks, HOOKS_MAX)] {
        if count > limit {
            let message = format!("the specification has {count} {kind}, but the limit for a container is {limit}");
            return Err(Error::Invalid(message));
        }
    }
    Ok(())
}

/// Masked paths must be absolute: a relative one would be ambiguous about what is hidden.
fn validated_masked_paths(linux: &Linux) -> Result<Vec<String>> {
    let paths = linux.masked_paths().clone().unwrap_or_default();
    match paths.iter().find(|path| !path.starts_with('/')) {
        Some(path) => Err(Error::Invalid(format!("the masked path {path:?} has to be an absolute path"))),
        None => Ok(paths),
    }
}

/// The SELinux mount label, which is meaningless on a host without SELinux.
fn selinux_mount_label(linux: &Linux, warnings: &mut Vec<String>) -> Option<String> {
    let label = linux.mount_label().clone().filter(|label| !label.is_empty())?;
    if program::has_selinux() {
        return Some(label);
    }
    warnings.push(format!("this host has no SELinux: linux.mountLabel {label:?} is ignored"));
    None
}

/// The host's network devices to move into the container, with their new names.
fn net_devices_to_move(linux: &Linux, namespaces: &[Namespace]) -> Result<BTreeMap<String, String>> {
    let requested_devices = linux.net_devices().iter().flatten();
    let name_in_container = |device: &LinuxNetDevice| device.name().clone().filter(|name| !name.is_empty());
    let links: BTreeMap<String, String> = requested_devices
        .map(|(name, device)| (name.clone(), name_in_container(device).unwrap_or_else(|| name.clone())))
        .collect();
    if !links.is_empty() && namespaces.iter().all(|namespace| namespace.kind != CloneFlags::CLONE_NEWNET) {
        return Err(Error::Invalid("linux.netDevices needs a network namespace that is not the caller's".to_owned()));
    }
    let invalid_name =
        links.iter().flat_map(|(name, new_name)| [name, new_name]).find(|name| !is_valid_interface_name(name));
    match invalid_name {
        Some(name) => Err(Error::Invalid(format!("invalid network device name {name:?} in linux.netDevices"))),
        None => Ok(links),
    }
}

/// Whether an interface name is valid by the kernel's rules.
fn is_valid_interface_name(name: &str) -> bool {
    let is_forbidden = |letter: char| letter == '/' || letter == ':' || letter.is_ascii_whitespace();
    !matches!(name, "" | "." | "..") && name.len() < libc::IFNAMSIZ && !name.contains(is_forbidden)
}

/// The container's scope, where systemd manages the cgroups.
pub(super) fn parse_systemd_scope(id: &str, specification: &Spec) -> Result<Scope> {
    let requested_path = specification.linux().as_ref().and_then(|linux| linux.cgroups_path().as_deref());
    Ok(Scope::parse(id, requested_path.and_then(Path::to_str).unwrap_or_default())?)
}

/// The container's cgroup: `cgroupsPath`, or its ID below the root cgroup.
pub(super) fn resolve_cgroup_path(id: &str, requested_path: Option<&Path>) -> Result<CgroupPath> {
    let path = requested_path.and_then(Path::to_str).filter(|path| !path.is_empty()).unwrap_or(id).trim_matches('/');
    let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
    if name.is_empty() {
        return Err(Error::Invalid("linux.cgroupsPath is the root of all cgroups".to_owned()));
    }
    Ok(CgroupPath { parent: format!("/{parent}"), name: name.to_owned() })
}

fn convert_namespaces(linux: &Linux) -> Result<Vec<Namespace>> {
    let mut namespaces: Vec<Namespace> = Vec::new();
    for namespace_spec in linux.namespaces().iter().flatten() {
        let kind = CloneFlags::from_bits_retain(namespace_spec.typ() as i32);
        let name = namespace_spec.typ().to_string();
        if namespaces.iter().any(|other| other.kind == kind) {
            return Err(Error::Invalid(format!("there are two {name} namespaces")));
        }
        let path = namespace_spec.path().clone().filter(|path| !path.as_os_str().is_empty());
        namespaces.push(Namespace { name, kind, path });
    }
    let is_new_namespace =
        |kind| namespaces.iter().any(|namespace: &Namespace| namespace.kind == kind && namespace.path.is_none());
    if is_new_namespace(CloneFlags::CLONE_NEWUSER) && !is_new_namespace(CloneFlags::CLONE_NEWNS) {
        // Root in a new user namespace has no privileges in any existing mount namespace.
        return Err(Error::Invalid("a new user namespace needs a new mount namespace".to_owned()));
    }
    Ok(namespaces)
}

fn convert_id_mappings(mappings: &Option<Vec<LinuxIdMapping>>) -> Vec<Range> {
    let to_range = |mapping: &LinuxIdMapping| [mapping.container_id(), mapping.host_id(), mapping.size()];
    mappings.iter().flatten().map(to_range).collect()
}

fn user_namespace_id_maps(linux: &Linux, namespaces: &[Namespace]) -> Result<Option<IdMaps>> {
    let id_maps =
        IdMaps { users: convert_id_mappings(linux.uid_mappings()), groups: convert_id_mappings(linux.gid_mappings()) };
    let is_empty = id_maps.users.is_empty() && id_maps.groups.is_empty();
    match namespaces.iter().find(|namespace| namespace.kind == CloneFlags::CLONE_NEWUSER) {
        Some(Namespace { path: None, .. }) if id_maps.users.is_empty() || id_maps.groups.is_empty() => {
            Err(Error::Invalid("a new user namespace needs linux.uidMappings and linux.gidMappings".to_owned()))
        }
        Some(Namespace { path: None, .. }) => Ok(Some(id_maps)),
        // An OCI bundle that joins an existing user namespace may repeat that namespace's ID mappings.
        Some(_) => Ok(None),
        None if is_empty => Ok(None),
        None => Err(Error::Invalid("there are id mappings, but there is no user namespace".to_owned())),
    }
}

fn check_hostname_needs_uts(specification: &Spec, namespaces: &[Namespace]) -> Result<()> {
    let has_uts = namespaces.iter().any(|namespace| namespace.kind == CloneFlags::CLONE_NEWUTS);
    let is_set = |name: &Option<String>| name.as_ref().is_some_and(|name| !name.is_empty());
    if !has_uts && (is_set(specification.hostname()) || is_set(specification.domainname())) {
        return Err(Error::Invalid("unable to set hostname without a private UTS namespace".to_owned()));
    }
    Ok(())
}

fn parse_rootfs_propagation(linux: &Linux) -> Result<Option<nix::mount::MsFlags>> {
    let Some(mode) = linux.rootfs_propagation().as_deref().filter(|mode| !mode.is_empty()) else { return Ok(None) };
    match options::parse_propagation_flags(mode) {
        Some(flags) => Ok(Some(flags)),
        None => Err(Error::Invalid(format!("invalid rootfsPropagation {mode:?}"))),
    }
}

fn format_time_offsets(linux: &Linux, has_new_timens: bool) -> Result<String> {
    let offsets = linux.time_offsets().iter().flatten();
    let format_line = |(clock, offset): (&String, &oci_spec::runtime::LinuxTimeOffset)| {
        format!("{clock} {} {}\n", offset.secs().unwrap_or(0), offset.nanosecs().unwrap_or(0))
    };
    let lines: String = offsets.map(format_line).collect();
    if !lines.is_empty() && !has_new_timens {
        return Err(Error::Invalid("linux.timeOffsets needs a time namespace of the container's own".to_owned()));
    }
    Ok(lines)
}

/// Sets the process attributes that apply to every process of the container.
pub(super) fn set_linux_attributes(attributes: &mut ProcessAttributes, linux: &Linux) -> Result<()> {
    attributes.personality = convert_personality(linux)?;
    attributes.memory = linux.memory_policy().as_ref().map(convert_memory_policy).transpose()?;
    Ok(())
}

fn convert_memory_policy(policy_spec: &LinuxMemoryPolicy) -> Result<MemoryPolicy> {
    let mode = match policy_spec.mode() {
        MemoryPolicyModeType::MpolDefault => 0,
        MemoryPolicyModeType::MpolPreferred => 1,
        MemoryPolicyModeType::MpolBind => 2,
        MemoryPolicyModeType::MpolInterleave => 3,
        MemoryPolicyModeType::MpolLocal => 4,
        MemoryPolicyModeType::MpolPreferredMany => 5,
        MemoryPolicyModeType::MpolWeightedInterleave => 6,
    };
    let convert_flag = |flag: &MemoryPolicyFlagType| match flag {
        MemoryPolicyFlagType::MpolFNumaBalancing => 1 << 13,
        MemoryPolicyFlagType::MpolFRelativeNodes => 1 << 14,
        MemoryPolicyFlagType::MpolFStaticNodes => 1 << 15,
    };
    Ok(MemoryPolicy {
        mode: policy_spec.flags().iter().flatten().fold(mode, |mode, next_flag| mode | convert_flag(next_flag)),
        nodes: parse_bitmask(policy_spec.nodes(), NODE_WORDS, "linux.memoryPolicy.nodes")?,
    })
}

fn convert_personality(linux: &Linux) -> Result<Option<u64>> {
    let Some(personality_spec) = linux.personality() else { return Ok(None) };
    if personality_spec.flags().as_ref().is_some_and(|flags| !flags.is_empty()) {
        return Err(Error::NotSupported("linux.personality.flags".to_owned()));
    }
    Ok(Some(match personality_spec.domain() {
        LinuxPersonalityDomain::PerLinux => 0,
        LinuxPersonalityDomain::PerLinux32 => PER_LINUX32,
    }))
}

fn convert_device(device_spec: &LinuxDevice) -> Result<Node> {
    let path = device_spec.path().display().to_string();
    let kind = match device_spec.typ() {
        LinuxDeviceType::B => SFlag::S_IFBLK,
        LinuxDeviceType::C | LinuxDeviceType::U => SFlag::S_IFCHR,
        LinuxDeviceType::P => SFlag::S_IFIFO,
        LinuxDeviceType::A => return Err(Error::Invalid(format!("the device {path} has no type"))),
    };
    let to_unsigned = |number: i64| u64::try_from(number).unwrap_or(0);
    Ok(Node {
        kind,
        major: to_unsigned(device_spec.major()),
        minor: to_unsigned(device_spec.minor()),
        mode: device_spec.file_mode().unwrap_or(0o666) & 0o7777,
        uid: device_spec.uid().unwrap_or(0),
        gid: device_spec.gid().unwrap_or(0),
        path,
    })
}

fn convert_mount(
    mount_spec: &Wanted,
    directory: &Path,
    container: (&Option<IdMaps>, &[Namespace]),
    warnings: &mut Vec<String>,
) -> Result<Mount> {
    let target = mount_spec.destination().display().to_string();
    let mut options = Options::parse(mount_spec.options().as_deref().unwrap_or_default());
    let fs_type = mount_spec.typ().clone().unwrap_or_default();
    if fs_type == "bind" {
        options.bind = options.bind.or(Some(false));
    }
    let source = mount_spec.source().clone();
    let source_kind = match fs_type.as_str() {
        _ if options.bind.is_some() => {
            let source = source.ok_or_else(|| Error::Invalid(format!("the bind mount {target} has no source")))?;
            if !options.data.is_empty() {
                warnings.push(format!(
                    "a bind mount takes no file system options: {:?} of {target} is ignored",
                    options.data
                ));
            }
            MountSourceKind::Bind {
                source: directory.join(source),
                ids: idmapped_mount_ids(mount_spec, &mut options, container)?,
            }
        }
        "" => return Err(Error::Invalid(format!("the mount {target} has no type"))),
        "cgroup" => MountSourceKind::Cgroups,
        _ => MountSourceKind::FileSystem {
            source: source.unwrap_or_else(|| PathBuf::from(&fs_type)).display().to_string(),
            kind: fs_type,
        },
    };
    if options.maps_ids.is_some() && !matches!(source_kind, MountSourceKind::Bind { .. }) {
        return Err(Error::NotSupported(format!("mapping the ids of {target}, which is no bind mount,")));
    }
    Ok(Mount { target, source_kind, options })
}

/// The ID mapping of an idmapped bind mount: its own or, if only the option is given, the container's.
fn idmapped_mount_ids(
    mount_spec: &Wanted,
    options: &mut Options,
    (container_maps, namespaces): (&Option<IdMaps>, &[Namespace]),
) -> Result<Option<Ids>> {
    let mount_maps = IdMaps {
        users: convert_id_mappings(mount_spec.uid_mappings()),
        groups: convert_id_mappings(mount_spec.gid_mappings()),
    };
    if !mount_maps.users.is_empty() && !mount_maps.groups.is_empty() {
        options.maps_ids = options.maps_ids.or(Some(false));
        return Ok(Some(Ids::Maps(mount_maps)));
    }
    let target = mount_spec.destination().display();
    if !mount_maps.users.is_empty() || !mount_maps.groups.is_empty() {
        return Err(Error::Invalid(format!("the mount {target} needs uidMappings and gidMappings")));
    }
    if options.maps_ids.is_none() {
        return Ok(None);
    }
    let user_namespace = namespaces.iter().find(|namespace| namespace.kind == CloneFlags::CLONE_NEWUSER);
    match (container_maps, user_namespace.and_then(|namespace| namespace.path.clone())) {
        (Some(container_maps), _) => Ok(Some(Ids::Maps(container_maps.clone()))),
        (None, Some(path)) => Ok(Some(Ids::At(path))),
        (None, None) => Err(Error::Invalid(format!(
            "the idmapped mount {target} has no id mappings, and the \
                         container has no user namespace"
        ))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]
    use serde_json::json;

    use super::*;

    fn bundle(change: impl FnOnce(&mut Value)) -> Result<(Bundle, Vec<String>)> {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("rootfs")).unwrap();
        let mut text: Value = serde_json::from_str(crate::oci::TEMPLATE).unwrap();
        change(&mut text);
        fs::write(directory.path().join("config.json"), text.to_string()).unwrap();
        let specification = load_config_json(directory.path())?;
        let options = BundleOptions {
            filters: directory.path(),
            more_files: &[],
            no_pivot: false,
            keeps_keyring: false,
            scope: None,
            state_dir: Path::new("/place"),
        };
        let mut warnings = Vec::new();
        Ok((convert_spec_to_bundle("box", directory.path(), &specification, options, &mut warnings)?, warnings))
    }

    #[test]
    fn oci_spec_template_converts_without_warnings() {
        let (bundle, warnings) = bundle(|_| {}).unwrap();
        assert_eq!(warnings, Vec::<String>::new());
        assert_eq!(bundle.cgroup, CgroupPath { parent: "/".to_owned(), name: "box".to_owned() });
        assert_eq!(bundle.mounts.last().unwrap().source_kind, MountSourceKind::Cgroups);
        assert!(bundle.read_only && bundle.hostname.is_some());
    }

    #[test]
    fn invalid_oci_spec_errors_name_the_problem() {
        type Change = fn(&mut Value);
        let changes: [(Change, &str); 20] = [
            (|text| text["mounts"] = vec![text["mounts"][0].clone(); MOUNTS_MAX + 1].into(), "10001 mounts"),
            (|text| text["hooks"] = json!({ "poststop": vec![json!({ "path": "/x" }); HOOKS_MAX + 1] }), "1001 hooks"),
            (|text| text["ociVersion"] = json!("2.0.0"), "2.0.0"),
            (|text| text["ociVersion"] = json!("1"), "version"),
            (|text| text["process"] = Value::Null, "process"),
            (|text| text["process"]["args"] = json!([]), "args"),
            (|text| text["linux"]["namespaces"] = json!([{ "type": "user" }]), "mount namespace"),
            (|text| text["linux"]["namespaces"] = json!([{ "type": "mount" }]), "UTS"),
            (|text| text["linux"]["maskedPaths"] = json!(["../x"]), "../x"),
            (|text| text["linux"]["memoryPolicy"] = json!({ "mode": "MPOL_BIND", "nodes": "0-4096" }), "0-4096"),
            (
                |text| {
                    let limit = json!({ "type": "RLIMIT_CORE", "soft": 0, "hard": 0 });
                    text["process"]["rlimits"] = json!([limit, limit]);
                },
                "RLIMIT_CORE",
            ),
            (|text| text["linux"]["netDevices"] = json!({ "eth0": { "name": "a/b" } }), "a/b"),
            (
                |text| {
                    text["linux"]["namespaces"] = json!([{ "type": "mount" }, { "type": "uts" }]);
                    text["linux"]["netDevices"] = json!({ "eth0": {} });
                },
                "network namespace",
            ),
            (|text| text["linux"]["rootfsPropagation"] = json!("everywhere"), "everywhere"),
            (|text| text["linux"]["sysctl"] = json!({ "kernel.panic": "1" }), "kernel.panic"),
            (
                |text| {
                    let rule = json!({ "names": ["mkdir"], "action": "SCMP_ACT_NOTIFY" });
                    text["linux"]["seccomp"] = json!({ "defaultAction": "SCMP_ACT_ALLOW", "syscalls": [rule] });
                },
                "listenerPath",
            ),
            (|text| text["linux"]["seccomp"] = json!({ "defaultAction": "SCMP_ACT_NOTIFY" }), "default action"),
            (
                |text| text["linux"]["uidMappings"] = json!([{ "containerID": 0, "hostID": 1, "size": 1 }]),
                "user namespace",
            ),
            (|text| text["linux"]["cgroupsPath"] = json!("/"), "cgroupsPath"),
            (|text| text["mounts"][0] = json!({ "destination": "/x", "options": ["bind"] }), "no source"),
        ];
        for (change, name) in changes {
            let error = crate::error_chain::DisplayChain(&bundle(change).unwrap_err()).to_string();
            assert!(error.contains(name), "{error} should name {name}");
        }
    }

    #[test]
    fn hostile_oci_bundles_are_converted_or_rejected() {
        let mut valid: Value = serde_json::from_str(crate::oci::TEMPLATE).unwrap();
        valid["hooks"] = json!({ "poststop": [{ "path": "/bin/true", "args": ["true"], "timeout": 1 }] });
        valid["linux"]["devices"] = json!([{ "path": "/dev/x", "type": "c", "major": 1, "minor": 3, "fileMode": 438 }]);
        let value = json!({ "index": 0, "value": 1, "op": "SCMP_CMP_EQ" });
        let rule = json!({ "names": ["mkdir"], "action": "SCMP_ACT_ERRNO", "args": [value] });
        valid["linux"]["seccomp"] = json!({ "defaultAction": "SCMP_ACT_ALLOW", "syscalls": [rule] });
        bundle(|text| text.clone_from(&valid)).unwrap();
        skep_test_support::fuzz_json::each(&valid, |hostile| _ = bundle(|text| *text = hostile));
    }

    #[test]
    fn oci_memory_policy_converts_mode_flags_and_nodes() {
        let (bundle, _) = bundle(|text| {
            let flags = json!(["MPOL_F_STATIC_NODES"]);
            text["linux"]["memoryPolicy"] = json!({ "mode": "MPOL_BIND", "nodes": "0,2", "flags": flags });
        })
        .unwrap();
        let memory = bundle.plan.attributes.memory.unwrap();
        assert_eq!((memory.mode, memory.nodes[0]), (2 | 1 << 15, 5));
    }

    #[test]
    fn oci_scheduler_flags_are_parsed_by_spec_names() {
        let scheduler = |flag: &str| {
            bundle(|text| text["process"]["scheduler"] = json!({ "policy": "SCHED_FIFO", "flags": [flag] }))
        };
        for (name, flag) in [("SCHED_FLAG_RESET_ON_FORK", 1), ("SCHED_FLAG_DL_OVERRUN", 4)] {
            assert_eq!(scheduler(name).unwrap().0.plan.attributes.scheduling.unwrap().flags, flag);
        }
        assert!(
            crate::error_chain::DisplayChain(&scheduler("SCHED_FLAG_WISH").unwrap_err()).to_string().contains("WISH")
        );
    }

    #[test]
    fn mount_label_is_dropped_with_warning_without_selinux() {
        let (bundle, warnings) =
            bundle(|text| text["linux"]["mountLabel"] = json!("system_u:object_r:x_t:s0")).unwrap();
        assert_eq!(bundle.mount_label.is_some(), program::has_selinux());
        assert_eq!(warnings.iter().all(|warning| !warning.contains("x_t")), program::has_selinux());
    }

    #[test]
    fn idmapped_mount_defaults_to_container_id_mappings() {
        let (bundle, _) = bundle(|text| {
            let ids = json!([{ "containerID": 0, "hostID": 7, "size": 1 }]);
            text["linux"]["namespaces"].as_array_mut().unwrap().push(json!({ "type": "user" }));
            text["linux"]["uidMappings"] = ids.clone();
            text["linux"]["gidMappings"] = ids;
            text["mounts"][0] = json!({ "destination": "/x", "source": "x", "options": ["bind", "idmap"] });
        })
        .unwrap();
        let MountSourceKind::Bind { source, ids: Some(Ids::Maps(maps)) } = &bundle.mounts[0].source_kind else {
            panic!("{bundle:?}")
        };
        assert_eq!(source, &bundle.directory.join("x"));
        assert_eq!(maps.users, [[0, 7, 1]]);
    }
}

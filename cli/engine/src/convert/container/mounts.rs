//! Converts mounts between Docker's API and the runtime. A create request's `Binds`, `Mounts`, `Tmpfs` and `Volumes`
//! are read in this order. `Volumes` only requires that something be mounted there: Compose lists all its mount targets
//! in it.

use skep_common::mount_point;
use skep_common::names::check_volume_name;
use skep_runtime::config::{MountPoint, MountSpec as RuntimeMount};
use skep_worker::mount::{self, Kind, MountSpec, PROPAGATIONS};

use crate::convert::container::none_if_empty;
use crate::docker::create::{CreateRequest, HostConfig};
use crate::docker::mount::Mount;
use crate::docker::{Named, reject_if_set, reject_unknown_fields};
use crate::error::{Error, Result};

/// All mounts of a request. Duplicate targets are rejected, except for entries of `Volumes`.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for an invalid or duplicate mount, [`crate::ErrorKind::NotSupported`] for an unsupported one.
pub(crate) fn parse_requested_mounts(request: &CreateRequest) -> Result<Vec<RuntimeMount>> {
    let mut mount_specs = Vec::new();
    if let Some(host) = &request.host_config {
        for text in host.binds.iter().flatten().flatten() {
            mount_specs.push(parse_bind(text).map_err(Error::bad_argument)?);
        }
        for docker_mount in host.mounts.iter().flatten() {
            mount_specs.push(parse_docker_mount(docker_mount)?);
        }
        for (target, options) in host.tmpfs.iter().flat_map(Named::iter) {
            mount_specs.push(MountSpec::tmpfs(target, options));
        }
    }
    for target in request.config.volumes.iter().flat_map(|volumes| volumes.names()) {
        if !mount_specs.iter().any(|spec| mount_point::same_place(&spec.target, target)) {
            mount_specs.push(MountSpec { target: target.to_owned(), ..MountSpec::default() });
        }
    }
    let convert_mount = |spec: &MountSpec| {
        mount::validate_mount(spec).and_then(|()| mount::to_runtime_mount(spec)).map_err(Error::bad_argument)
    };
    let mounts: Vec<RuntimeMount> = mount_specs.iter().map(convert_mount).collect::<Result<_>>()?;
    match mount_point::duplicate(mounts.iter().map(|mount| mount.target.as_str())) {
        Some(target) => Err(Error::bad_argument(format!("Duplicate mount point: {target}"))),
        None => Ok(mounts),
    }
}

/// An existing container's mounts for `inspect`. Each appears in exactly one field, so that the response can be used to
/// create another container. Anonymous volumes are in `Volumes`.
pub(crate) fn to_host_config(mounts: &[RuntimeMount]) -> HostConfig {
    let (mut binds, mut other_mounts, mut tmpfs) = (Vec::new(), Vec::new(), Named::default());
    for mut spec in mounts.iter().map(mount::from_runtime_mount) {
        if spec.kind == Kind::Tmpfs {
            if spec != MountSpec::tmpfs(&spec.target, &spec.tmpfs_options) {
                spec.tmpfs_options = format!("ro,{}", spec.tmpfs_options).trim_end_matches(',').to_owned();
            }
            tmpfs.set(&spec.target, spec.tmpfs_options);
            continue;
        }
        // Ignore `writable_below`, because Docker's legacy binds leave submounts writable implicitly.
        match format_as_bind_string(&MountSpec { writable_below: false, ..spec.clone() }) {
            Some(text) if text == spec.target => {}
            Some(text) => binds.push(text),
            None => other_mounts.push(to_docker(&spec)),
        }
    }
    HostConfig {
        binds: Some(none_if_empty(&binds)),
        mounts: (!other_mounts.is_empty()).then_some(other_mounts),
        tmpfs: (!tmpfs.is_empty()).then_some(tmpfs),
        ..HostConfig::default()
    }
}

/// A task container's mounts for `inspect`. Services have only `Mounts`, so clients look there.
pub(crate) fn to_task_host_config(mounts: &[RuntimeMount]) -> HostConfig {
    let convert_mount = |runtime_mount: &RuntimeMount| {
        let spec = mount::from_runtime_mount(runtime_mount);
        let find_tmpfs_option =
            |name: &str| spec.tmpfs_options.split(',').find_map(|tmpfs_option| tmpfs_option.strip_prefix(name));
        let tmpfs_size = find_tmpfs_option("size=").and_then(|size| size.parse().ok());
        let tmpfs_mode = find_tmpfs_option("mode=").and_then(|mode| u32::from_str_radix(mode, 8).ok());
        to_docker(&MountSpec { tmpfs_size, tmpfs_mode, ..spec })
    };
    HostConfig {
        mounts: (!mounts.is_empty()).then(|| mounts.iter().map(convert_mount).collect()),
        ..to_host_config(&[])
    }
}

/// The mount targets for `Config.Volumes`: anonymous volumes that `host_config` does not list in `Mounts`.
pub(crate) fn anonymous_volume_targets(mount_points: &[MountPoint], host_config: &HostConfig) -> Vec<String> {
    let has_explicit_mount =
        |target: &str| host_config.mounts.iter().flatten().any(|mount| mount_point::same_place(&mount.target, target));
    let unlisted_volumes = mount_points.iter().filter(|point| point.anonymous && !has_explicit_mount(&point.target));
    unlisted_volumes.map(|point| point.target.clone()).collect()
}

/// The `-v` syntax for a mount, if it can express it.
pub fn format_as_bind_string(spec: &MountSpec) -> Option<String> {
    let flags = [("ro", spec.read_only), ("nocopy", spec.no_copy)].into_iter();
    let flags = flags.filter_map(|(name, is_set)| is_set.then_some(name));
    let options: Vec<&str> = flags.chain([spec.relabel.as_str(), &spec.propagation]).collect();
    let options = options.into_iter().filter(|option| !option.is_empty()).collect::<Vec<_>>().join(",");
    let parts = [spec.source.as_str(), &spec.target, &options].into_iter().filter(|part| !part.is_empty());
    let text = parts.collect::<Vec<_>>().join(":");
    (parse_bind(&text).as_ref() == Ok(spec)).then_some(text)
}

/// Converts a mount to Docker's request format.
pub fn to_docker(spec: &MountSpec) -> Mount {
    use crate::docker::mount::{BindOptions, Driver, ImageOptions, TmpfsOptions, VolumeOptions};
    let mut mount = Mount {
        kind: spec.kind.name().to_owned(),
        source: spec.source.clone(),
        target: spec.target.clone(),
        read_only: spec.read_only.then_some(true),
        ..Mount::default()
    };
    match spec.kind {
        Kind::Bind => {
            let options = BindOptions {
                propagation: none_if_default(&spec.propagation),
                non_recursive: spec.not_recursive.then_some(true),
                read_only_non_recursive: spec.writable_below.then_some(true),
                read_only_force_recursive: spec.read_only_below.then_some(true),
                create_mountpoint: spec.create_source.then_some(true),
                ..BindOptions::default()
            };
            mount.bind_options = none_if_default(&options);
        }
        Kind::Volume => {
            let driver =
                Driver { name: none_if_default(&spec.volume_driver), options: none_if_default(&spec.volume_options) };
            mount.volume_options = none_if_default(&VolumeOptions {
                no_copy: spec.no_copy.then_some(true),
                labels: none_if_default(&spec.volume_labels),
                driver_config: none_if_default(&driver),
                subpath: none_if_default(&spec.volume_subpath),
                ..VolumeOptions::default()
            });
        }
        Kind::Image => {
            let subpath = Some(spec.image_subpath.clone()).filter(|subpath| !subpath.is_empty());
            mount.image_options = Some(ImageOptions { subpath, ..ImageOptions::default() });
        }
        Kind::Tmpfs => {
            mount.tmpfs_options =
                Some(TmpfsOptions { size_bytes: spec.tmpfs_size, mode: spec.tmpfs_mode, ..TmpfsOptions::default() });
        }
    }
    mount
}

/// Returns `None` if `value` equals its type's default, because Docker's client omits default values.
fn none_if_default<T: Clone + Default + PartialEq>(value: &T) -> Option<T> {
    (*value != T::default()).then(|| value.clone())
}

/// Parses a mount in a container or service request.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for an invalid mount, [`crate::ErrorKind::NotSupported`] for an unsupported one.
pub(crate) fn parse_docker_mount(docker_mount: &Mount) -> Result<MountSpec> {
    let mount_kind: Kind = docker_mount.kind.parse().map_err(Error::bad_argument)?;
    reject_unknown_fields(&docker_mount.other)?;
    let bind_options = docker_mount.bind_options.clone().unwrap_or_default();
    let volume_options = docker_mount.volume_options.clone().unwrap_or_default();
    let image_options = docker_mount.image_options.clone().unwrap_or_default();
    let tmpfs_options = docker_mount.tmpfs_options.clone().unwrap_or_default();
    for unknown_fields in [&bind_options.other, &volume_options.other, &image_options.other, &tmpfs_options.other] {
        reject_unknown_fields(unknown_fields)?;
    }
    for (options_field, options_kind) in [
        ("BindOptions", Kind::Bind),
        ("VolumeOptions", Kind::Volume),
        ("ImageOptions", Kind::Image),
        ("TmpfsOptions", Kind::Tmpfs),
    ] {
        let unset_check = match options_kind {
            Kind::Bind => reject_if_set(options_field, &docker_mount.bind_options),
            Kind::Volume => reject_if_set(options_field, &docker_mount.volume_options),
            Kind::Image => reject_if_set(options_field, &docker_mount.image_options),
            Kind::Tmpfs => reject_if_set(options_field, &docker_mount.tmpfs_options),
        };
        if options_kind != mount_kind && unset_check.is_err() {
            let message = format!(
                "invalid mount config for type \"{}\": field {options_field} must not be specified",
                mount_kind.name()
            );
            return Err(Error::bad_argument(message));
        }
    }
    let driver = volume_options.driver_config.unwrap_or_default();
    Ok(MountSpec {
        relabel: String::new(),
        kind: mount_kind,
        source: docker_mount.source.clone(),
        target: docker_mount.target.clone(),
        read_only: docker_mount.read_only.unwrap_or(false),
        propagation: bind_options.propagation.unwrap_or_default(),
        create_source: bind_options.create_mountpoint.unwrap_or(false),
        not_recursive: bind_options.non_recursive.unwrap_or(false),
        writable_below: bind_options.read_only_non_recursive.unwrap_or(false),
        read_only_below: bind_options.read_only_force_recursive.unwrap_or(false),
        no_copy: volume_options.no_copy.unwrap_or(false),
        volume_labels: volume_options.labels.unwrap_or_default(),
        volume_driver: driver.name.unwrap_or_default(),
        volume_options: driver.options.unwrap_or_default(),
        volume_subpath: volume_options.subpath.unwrap_or_default(),
        image_subpath: image_options.subpath.unwrap_or_default(),
        tmpfs_size: tmpfs_options.size_bytes.filter(|bytes| *bytes > 0),
        tmpfs_mode: tmpfs_options.mode.filter(|mode| *mode > 0),
        tmpfs_options: join_tmpfs_options(tmpfs_options.options.as_deref().unwrap_or_default())?,
    })
}

fn join_tmpfs_options(options: &[Vec<String>]) -> Result<String> {
    if let Some(option) = options.iter().find(|option| !matches!(option.as_slice(), [_] | [_, _])) {
        let message = format!("invalid TmpfsOptions.Options: {option:?} must be a name, or a name and a value");
        return Err(Error::bad_argument(message));
    }
    Ok(options.iter().map(|option| option.join("=")).collect::<Vec<_>>().join(","))
}

/// Parses a `Binds` entry in `-v` syntax: `[SOURCE:]TARGET[:OPTIONS]`.
///
/// # Errors
/// Returns Docker's error message if `text` is not a valid bind specification.
pub(crate) fn parse_bind(text: &str) -> Result<MountSpec, String> {
    parse_bind_with(text, str::to_owned)
}

/// Like `parse_bind`, but `resolve_host_path` makes a client's relative host path absolute.
///
/// # Errors
/// Returns Docker's error message if `text` is not a valid bind specification.
pub fn parse_bind_with(text: &str, resolve_host_path: impl Fn(&str) -> String) -> Result<MountSpec, String> {
    let parts: Vec<&str> = text.split(':').collect();
    if parts.iter().any(|part| part.is_empty()) {
        return Err(format!("invalid spec: {text}: empty section between colons"));
    }
    let (source, target, options) = match *parts.as_slice() {
        [target] => ("", target, ""),
        [source, target] if target.starts_with('/') => (source, target, ""),
        [target, options] if target.starts_with('/') && options.split(',').all(is_bind_option) => ("", target, options),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => return Err(format!("invalid volume specification: '{text}'")),
    };
    let invalid_spec_error = |reason: &str| format!("invalid volume specification: '{text}': {reason}");
    if !target.starts_with('/') {
        return Err(invalid_spec_error(&format!("invalid mount path: '{target}' mount path must be absolute")));
    }
    if mount_point::target(target).is_none() {
        return Err(invalid_spec_error("invalid specification: destination can't be '/'"));
    }
    let source = resolve_host_path(source);
    let kind = if source.starts_with('/') { Kind::Bind } else { Kind::Volume };
    if kind == Kind::Volume && !source.is_empty() {
        check_volume_name(&source).map_err(|error| error.to_string())?;
    }
    let mut spec = MountSpec {
        kind,
        source,
        target: target.to_owned(),
        create_source: kind == Kind::Bind,
        ..MountSpec::default()
    };
    let count_options = |kind: &[&str]| options.split(',').filter(|option| kind.contains(option)).count();
    if [
        count_options(&["ro", "rw"]),
        count_options(&["z", "Z"]),
        count_options(&PROPAGATIONS),
        count_options(&["nocopy"]),
    ]
    .iter()
    .any(|count| *count > 1)
    {
        return Err(invalid_spec_error(&format!("invalid mode: {options}")));
    }
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => spec.read_only = true,
            "rw" | "consistent" | "cached" | "delegated" => {}
            "z" | "Z" => option.clone_into(&mut spec.relabel),
            "nocopy" if kind == Kind::Volume => spec.no_copy = true,
            propagation if PROPAGATIONS.contains(&propagation) && kind == Kind::Bind => {
                spec.propagation = propagation.to_owned();
            }
            _ => return Err(invalid_spec_error(&format!("invalid mode: {options}"))),
        }
    }
    Ok(spec)
}

fn is_bind_option(text: &str) -> bool {
    matches!(text, "ro" | "rw" | "z" | "Z" | "nocopy") || PROPAGATIONS.contains(&text)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn read(body: &str) -> Result<Vec<RuntimeMount>> {
        parse_requested_mounts(&serde_json::from_str(body).unwrap())
    }

    #[test]
    fn tmpfs_options_are_joined_into_mount_options() {
        let body = |options: &str| {
            format!(
                r#"{{"HostConfig":{{"Mounts":[{{"Type":"tmpfs","Target":"/t","TmpfsOptions":{{"Options":{options}}}}}]}}}}"#
            )
        };
        let mounts = read(&body(r#"[["noexec"],["uid","7"]]"#)).unwrap();
        let expected = skep_runtime::config::MountType::Tmpfs { options: "noexec,uid=7".to_owned() };
        assert_eq!(mounts[0].kind, expected);
        assert!(read(&body(r#"[["a","b","c"]]"#)).unwrap_err().to_string().contains("TmpfsOptions.Options"));
    }

    #[test]
    fn bind_specs_are_parsed_and_invalid_specs_rejected() {
        let mount = parse_bind("/host:/container:ro,rslave").unwrap();
        assert_eq!((mount.kind, mount.read_only), (Kind::Bind, true));
        assert!(mount.create_source);
        let mount = parse_bind("data:/var/lib:nocopy").unwrap();
        assert_eq!((mount.kind, mount.no_copy), (Kind::Volume, true));
        assert_eq!(parse_bind("/anonymous").unwrap().source, "");
        assert_eq!(parse_bind("/anonymous:ro").unwrap().target, "/anonymous");
        for (text, expected) in [
            (":::", "invalid spec: :::: empty section between colons"),
            ("a:b", "mount path must be absolute"),
            ("/a:/b:foo", "invalid mode: foo"),
            ("a/b:/c", "includes invalid characters for a local volume name"),
            ("/a:/b:ro:x", "invalid volume specification: '/a:/b:ro:x'"),
            ("/a:/", "destination can't be '/'"),
        ] {
            let error = parse_bind(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn duplicate_mount_point_is_rejected_except_in_volumes_field() {
        let error = read(r#"{"HostConfig":{"Binds":["v1:/t/"],"Tmpfs":{"/t":""}}}"#).unwrap_err();
        assert_eq!(error.to_string(), "Duplicate mount point: /t");
        let volumes = r#""Volumes":{"/x/":{},"/a":{},"/t":{},"/a/":{}}"#;
        let all =
            read(&format!(r#"{{{volumes},"HostConfig":{{"Binds":["v1:/x"],"Tmpfs":{{"/t":"size=1m"}}}}}}"#)).unwrap();
        let targets: Vec<&str> = all.iter().map(|mount| mount.target.as_str()).collect();
        assert_eq!(targets, ["/x", "/t", "/a"]);
    }

    #[test]
    fn container_mounts_round_trip_through_inspected_host_config() {
        let body = r#"{"HostConfig":{
            "Binds":["/h:/x:ro,Z,rslave","data:/d:nocopy","va:/v"],
            "Mounts":[{"Type":"bind","Source":"/h","Target":"/y"},{"Type":"image","Source":"busybox","Target":"/i"},
                {"Type":"volume","Source":"sub","Target":"/s","VolumeOptions":{"Subpath":"a"}}],
            "Tmpfs":{"/t":"size=1m,ro","/u":""}}}"#;
        let request: CreateRequest = serde_json::from_str(body).unwrap();
        let mounts = parse_requested_mounts(&request).unwrap();
        let host = to_host_config(&mounts);
        let before = request.host_config.clone().unwrap();
        assert_eq!((&host.binds, &host.tmpfs), (&before.binds, &before.tmpfs));
        assert_eq!(host.mounts.as_ref().map(Vec::len), Some(3));
        assert_eq!(parse_requested_mounts(&CreateRequest { host_config: Some(host), ..request }).unwrap(), mounts);
        // `-v /a` is listed under `Volumes`, and a read-only tmpfs needs a mount option.
        let mut parsed =
            read(r#"{"Volumes":{"/a":{}},"HostConfig":{"Mounts":[{"Type":"tmpfs","Target":"/t"}]}}"#).unwrap();
        parsed.iter_mut().for_each(|mount| mount.read_only = mount.target == "/t");
        let host = to_host_config(&parsed);
        assert_eq!((host.binds, host.mounts), (Some(None), None));
        assert_eq!(host.tmpfs.unwrap().get("/t").unwrap(), "ro");
    }

    #[test]
    fn inspect_lists_a_read_only_bind_with_writable_submounts_under_binds() {
        let mut mounts = read(r#"{"HostConfig":{"Binds":["/h:/x:ro"]}}"#).unwrap();
        let skep_runtime::config::MountType::Bind { writable_below, .. } = &mut mounts[0].kind else {
            unreachable!("a directory of the host")
        };
        *writable_below = true;
        let host = to_host_config(&mounts);
        assert_eq!((host.binds, host.mounts), (Some(Some(vec!["/h:/x:ro".to_owned()])), None));
    }

    #[test]
    fn mount_spec_round_trips_through_docker_mount() {
        let spec = MountSpec {
            source: "v1".to_owned(),
            target: "/v".to_owned(),
            read_only: true,
            no_copy: true,
            volume_driver: "local".to_owned(),
            ..MountSpec::default()
        };
        assert_eq!(parse_docker_mount(&to_docker(&spec)).unwrap(), spec);
        let spec = MountSpec {
            kind: Kind::Image,
            source: "busybox".to_owned(),
            target: "/i".to_owned(),
            image_subpath: "etc".to_owned(),
            ..MountSpec::default()
        };
        assert_eq!(parse_docker_mount(&to_docker(&spec)).unwrap(), spec);
        let bind = parse_bind("/h:/x:rslave").unwrap();
        assert_eq!(parse_docker_mount(&to_docker(&bind)).unwrap(), bind);
        for writable_below in [true, false] {
            let spec = MountSpec { read_only: true, writable_below, read_only_below: !writable_below, ..bind.clone() };
            assert_eq!(parse_docker_mount(&to_docker(&spec)).unwrap(), spec);
        }
    }

    #[test]
    fn mismatched_or_unknown_mount_options_are_rejected() {
        let body = r#"{"HostConfig":{"Mounts":[{"Type":"bind","Source":"/a","Target":"/b",
            "TmpfsOptions":{"SizeBytes":1}}]}}"#;
        assert!(read(body).unwrap_err().to_string().contains("field TmpfsOptions must not be specified"));
        let body = r#"{"HostConfig":{"Mounts":[{"Type":"bind","Source":"/a","Target":"/b",
            "BindOptions":{"NewInALaterRelease":true}}]}}"#;
        assert_eq!(read(body).unwrap_err().to_string(), "NewInALaterRelease is not supported: true");
    }

    #[test]
    fn task_host_config_lists_all_mounts_under_mounts_field() {
        let body = r#"{"HostConfig":{"Mounts":[{"Type":"volume","Source":"data","Target":"/d"},{"Type":"volume","Target":"/a"},
            {"Type":"tmpfs","Target":"/t","TmpfsOptions":{"SizeBytes":4096,"Mode":448}}]}}"#;
        let mounts = read(body).unwrap();
        let host = to_task_host_config(&mounts);
        let points = ["/a", "/of-the-image"].map(|target| MountPoint {
            kind: mounts[1].kind.clone(),
            target: target.to_owned(),
            read_only: false,
            anonymous: true,
        });
        assert_eq!(anonymous_volume_targets(&points, &host), ["/of-the-image"]);
        assert_eq!(host.mounts.as_ref().map(Vec::len), Some(3));
        assert_eq!(
            parse_requested_mounts(&CreateRequest { host_config: Some(host), ..CreateRequest::default() }).unwrap(),
            mounts
        );
    }
}

//! `--mount`, `-v` and `--tmpfs`.

use skep_common::human::parse_binary_size;
use skep_common::mount_point::normalised;
use skep_engine::host::containers::mounts::parse_bind_with;
use skep_engine::mount::{Kind, MountSpec, PROPAGATIONS, validate_mount};

use super::csv;

/// Parses one `--mount`.
pub(crate) fn parse_mount(text: &str) -> Result<MountSpec, String> {
    let mut mount = MountSpec::default();
    let mut option_groups = Vec::new();
    for field in csv::split_csv_fields(text)? {
        let (key, value) = match field.split_once('=') {
            Some((key, value)) => (key.to_ascii_lowercase(), value),
            None if matches!(field.as_str(), "readonly" | "ro" | "volume-nocopy" | "bind-create-src") => {
                (field.clone(), "true")
            }
            None => return Err(format!("invalid field '{field}' must be a key=value pair")),
        };
        for option_group in ["bind", "volume", "tmpfs", "image"] {
            if key.strip_prefix(option_group).is_some_and(|rest| rest.starts_with('-')) {
                option_groups.push(option_group);
            }
        }
        set_mount_option(&mut mount, &key, value, &field)?;
    }
    if mount.target.is_empty() {
        return Err("target is required".to_owned());
    }
    if let Some(option_group) = option_groups.into_iter().find(|option_group| *option_group != mount.kind.name()) {
        return Err(format!("cannot mix '{option_group}-*' options with mount type '{}'", mount.kind.name()));
    }
    if mount.kind == Kind::Bind {
        mount.source = resolve_relative_host_path(&mount.source);
    } else if !mount.relabel.is_empty() {
        return Err("relabel is only for type=bind: skep labels other mounts itself".to_owned());
    }
    validate_mount(&mount)?;
    Ok(mount)
}

fn set_mount_option(mount: &mut MountSpec, key: &str, value: &str, field: &str) -> Result<(), String> {
    let invalid_value_error = || format!("invalid value for {key}: {value}");
    let parse_flag = || csv::parse_go_bool(value).ok_or_else(invalid_value_error);
    match key {
        "type" => {
            mount.kind = match value.to_ascii_lowercase().as_str() {
                "cluster" | "npipe" => return Err(format!("mount type {value} is not supported")),
                _ => value.parse()?,
            }
        }
        "source" | "src" => mount.source = value.to_owned(),
        "target" | "dst" | "destination" => mount.target = value.to_owned(),
        "readonly" | "ro" => mount.read_only = parse_flag()?,
        "consistency" => {}
        "bind-propagation" if PROPAGATIONS.contains(&value.to_ascii_lowercase().as_str()) => {
            mount.propagation = value.to_ascii_lowercase();
        }
        "relabel" => match value {
            "shared" => "z".clone_into(&mut mount.relabel),
            "private" => "Z".clone_into(&mut mount.relabel),
            _ => return Err(format!("{} (must be \"shared\" or \"private\")", invalid_value_error())),
        },
        "bind-create-src" => mount.create_source = parse_flag()?,
        "bind-recursive" if matches!(value, "enabled" | "disabled" | "writable" | "readonly") => {
            mount.not_recursive = value == "disabled";
            mount.writable_below = value == "writable";
            mount.read_only_below = value == "readonly";
        }
        "bind-recursive" => {
            return Err(format!(
                "{} (must be \"enabled\", \"disabled\", \"writable\", or \"readonly\")",
                invalid_value_error()
            ));
        }
        "bind-propagation" => return Err(invalid_value_error()),
        "volume-nocopy" => mount.no_copy = parse_flag()?,
        "volume-driver" => mount.volume_driver = value.to_owned(),
        "volume-subpath" => mount.volume_subpath = value.to_owned(),
        "volume-label" | "volume-opt" => {
            let (name, value) = value.split_once('=').unwrap_or((value, ""));
            let labels_or_options =
                if key == "volume-label" { &mut mount.volume_labels } else { &mut mount.volume_options };
            labels_or_options.insert(name.to_owned(), value.to_owned());
        }
        "image-subpath" => mount.image_subpath = value.to_owned(),
        "tmpfs-size" => mount.tmpfs_size = Some(parse_binary_size(value).map_err(|_| invalid_value_error())?),
        "tmpfs-mode" => mount.tmpfs_mode = Some(u32::from_str_radix(value, 8).map_err(|_| invalid_value_error())?),
        _ => return Err(format!("unexpected key '{key}' in '{field}'")),
    }
    Ok(())
}

/// One `-v`: `[SOURCE:]TARGET[:OPTIONS]`.
pub(crate) fn parse_volume(text: &str) -> Result<MountSpec, String> {
    parse_bind_with(text, resolve_relative_host_path)
}

/// Makes a source that starts with `.`, such as `./data`, an absolute host path, as the Docker CLI does.
fn resolve_relative_host_path(source: &str) -> String {
    // A remote client's directory does not exist on the nodes, so its path stays relative and is refused.
    if !source.starts_with('.') || crate::remote::is_active() {
        return source.to_owned();
    }
    match std::path::absolute(source) {
        Ok(path) => normalised(&path.to_string_lossy()),
        Err(_) => source.to_owned(),
    }
}

/// One `--tmpfs`: `TARGET[:OPTIONS]`.
pub(crate) fn parse_tmpfs(text: &str) -> Result<MountSpec, String> {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    if !target.starts_with('/') {
        return Err(format!("invalid tmpfs mount '{text}': mount path must be absolute"));
    }
    if normalised(target) == "/" {
        return Err(format!("invalid tmpfs mount '{text}': destination can't be '/'"));
    }
    for option in options.split(',').filter(|option| option.starts_with("size=")) {
        let limit = option.trim_start_matches("size=");
        if !limit.ends_with('%') {
            parse_binary_size(limit).map_err(|_| format!("invalid tmpfs option [{option:?}]"))?;
        }
    }
    Ok(MountSpec::tmpfs(target, options))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn mount_flag_parses_key_value_options() {
        let mount = parse_mount("type=bind,src=/data,dst=/mnt,readonly,bind-propagation=rslave").unwrap();
        assert_eq!(mount.kind, Kind::Bind);
        assert_eq!((mount.source.as_str(), mount.target.as_str()), ("/data", "/mnt"));
        assert!(mount.read_only);
        assert_eq!(mount.propagation, "rslave");
        let recursion = |mode: &str| {
            let mount = parse_mount(&format!("type=bind,src=/data,dst=/mnt,ro,bind-recursive={mode}")).unwrap();
            (mount.not_recursive, mount.writable_below, mount.read_only_below)
        };
        assert_eq!(["enabled", "disabled"].map(recursion), [(false, false, false), (true, false, false)]);
        assert_eq!(["writable", "readonly"].map(recursion), [(false, true, false), (false, false, true)]);
        let mount = parse_mount("type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=1770").unwrap();
        assert_eq!((mount.tmpfs_size, mount.tmpfs_mode), (Some(1 << 20), Some(0o1770)));
        let mount = parse_mount("type=image,source=nginx,target=/n,image-subpath=etc/nginx").unwrap();
        assert_eq!((mount.kind, mount.source.as_str()), (Kind::Image, "nginx"));
        assert_eq!(mount.image_subpath, "etc/nginx");
        let mount = parse_mount("source=vol,target=/v,volume-label=a=b,\"volume-opt=o=x,y\"").unwrap();
        assert_eq!(mount.volume_options["o"], "x,y");
    }

    #[test]
    fn invalid_mount_flag_is_rejected_with_docker_message() {
        for (text, expected) in [
            ("type=bind,src=/a", "target is required"),
            ("type=foo,dst=/x", "mount type unknown"),
            ("foo", "invalid field 'foo' must be a key=value pair"),
            ("foo=bar,dst=/x", "unexpected key 'foo' in 'foo=bar'"),
            ("type=bind,src=/a,dst=/b,tmpfs-size=1m", "cannot mix 'tmpfs-*' options with mount type 'bind'"),
            ("type=bind,src=a,dst=/b", "mount path must be absolute"),
            ("type=bind,dst=/b", "field Source must not be empty"),
            ("type=image,dst=/b", "field Source must not be empty"),
            ("type=bind,src=/a,dst=b", "mount path must be absolute"),
            ("type=tmpfs,src=/a,dst=/b", "field Source must not be specified"),
            ("type=volume,src=v,dst=/", "destination can't be '/'"),
            ("type=bind,src=/a,dst=/b,readonly=maybe", "invalid value for readonly: maybe"),
            ("type=bind,src=/a,dst=/b,bind-recursive=maybe", "invalid value for bind-recursive: maybe"),
            ("type=bind,src=/a,dst=/b,bind-recursive=writable", "'bind-recursive=writable' requires 'readonly'"),
            ("type=bind,src=/a,dst=/b,bind-recursive=readonly", "'bind-recursive=readonly' requires 'readonly'"),
            (
                "type=bind,src=/a,dst=/b,ro,bind-recursive=readonly,bind-propagation=rslave",
                "'bind-recursive=readonly' requires 'bind-propagation=rprivate'",
            ),
        ] {
            let error = parse_mount(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn volume_flag_resolves_relative_source_against_working_directory() {
        let mount = parse_volume("./a/../data:/data:ro").unwrap();
        let cwd = std::env::current_dir().unwrap();
        assert_eq!((mount.kind, mount.source), (Kind::Bind, cwd.join("data").display().to_string()));
        assert_eq!(parse_volume("data:/data").unwrap().kind, Kind::Volume);
        assert_eq!(parse_volume("/a:/").unwrap_err(), parse_bind_with("/a:/", str::to_owned).unwrap_err());
    }

    #[test]
    fn mount_flag_resolves_relative_source_against_working_directory() {
        let cwd = std::env::current_dir().unwrap();
        assert_eq!(parse_mount("type=bind,src=.,dst=/app").unwrap().source, cwd.display().to_string());
        assert_eq!(
            parse_mount("src=./data,dst=/data,type=bind").unwrap().source,
            cwd.join("data").display().to_string()
        );
        assert!(parse_mount("src=./data,dst=/data").is_err());
    }

    #[test]
    fn tmpfs_flag_parses_target_and_options() {
        let mount = parse_tmpfs("/run:size=64m,mode=755").unwrap();
        assert_eq!((mount.target.as_str(), mount.tmpfs_options.as_str()), ("/run", "size=64m,mode=755"));
        assert!(parse_tmpfs("run").is_err());
        assert!(parse_tmpfs("/run:size=x").is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn mount_flag_parsers_never_panic(text in "[a-z:/=,.\"-]{0,24}") {
            parse_mount(&text).ok();
            parse_volume(&text).ok();
            parse_tmpfs(&text).ok();
        }
    }
}

//! Expands the short syntax of ports, volumes and devices to the long syntax.

use skep_common::port::{parse_range, split_protocol};

use crate::location::{Error, Place, Result, Warning};
use crate::node::{Map, Node, Value};

/// Expands `[[HOST:]PUBLISHED:]TARGET[/PROTOCOL]`, whose ports may be ranges, to one entry per port.
///
/// # Errors
/// The port specification is invalid.
pub(crate) fn expand_ports(position: &Place, text: &str) -> Result<Vec<Node>> {
    let invalid_error = |reason: &str| Error::at(position, format!("invalid port {text:?}: {reason}"));
    let (ports, protocol) = split_protocol(text);
    let protocol = protocol.to_ascii_lowercase();
    let (host_side, target_port) = ports.rsplit_once(':').unwrap_or(("", ports));
    let (host, published_port) = host_side.rsplit_once(':').unwrap_or(("", host_side));
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let build_port = |(published_port, target_port): (String, String)| {
        let port_fields = [
            ("mode", "ingress"),
            ("host_ip", host),
            ("target", target_port.as_str()),
            ("published", published_port.as_str()),
            ("protocol", protocol.as_str()),
        ];
        Node::string_map(position, port_fields)
    };
    Ok(pair_host_and_container_ports(published_port, target_port, invalid_error)?.into_iter().map(build_port).collect())
}

/// Expands a long-syntax port whose `target` is a range to one entry per port.
///
/// # Errors
/// The range is invalid.
pub(crate) fn expand_port_range(long_port: &Node) -> Result<Vec<Node>> {
    let invalid_error = |reason: &str| Error::at(&long_port.position, format!("invalid range of ports: {reason}"));
    let build_port = |(published_port, target_port): (String, String)| {
        let mut port = long_port.clone();
        if let Some(fields) = port.as_map_mut() {
            fields.set("target", Node::text(&long_port.position, target_port));
            if !published_port.is_empty() {
                fields.set("published", Node::text(&long_port.position, published_port));
            }
        }
        port
    };
    Ok(pair_host_and_container_ports(
        long_port.text_at_key("published"),
        long_port.text_at_key("target"),
        invalid_error,
    )?
    .into_iter()
    .map(build_port)
    .collect())
}

/// Pairs of published port and container port.
fn pair_host_and_container_ports(
    published_port: &str,
    target: &str,
    invalid_error: impl Fn(&str) -> Error,
) -> Result<Vec<(String, String)>> {
    let (target_first, target_last) = parse_range(target)
        .filter(|(target_first, _)| *target_first > 0)
        .ok_or_else(|| invalid_error(&format!("{target:?} is neither a port of the container nor a range of them")))?;
    let host_range = match published_port {
        "" => None,
        host_range => Some(
            parse_range(host_range)
                .ok_or_else(|| invalid_error(&format!("{host_range:?} is not a valid host port")))?,
        ),
    };
    if host_range.is_some_and(|(host_first, host_last)| {
        target_first != target_last && host_last - host_first != target_last - target_first
    }) {
        return Err(invalid_error("the host and container port ranges differ in length"));
    }
    let pair_for_target = |target: u16| {
        let published_port = match host_range {
            Some((host_first, _)) if target_first != target_last => (host_first + (target - target_first)).to_string(),
            _ => published_port.to_owned(),
        };
        (published_port, target.to_string())
    };
    Ok((target_first..=target_last).map(pair_for_target).collect())
}

/// Expands a volume of the form `[SOURCE:]TARGET[:OPTIONS]` to the long syntax.
///
/// # Errors
/// The volume spec has no target, or too many parts.
pub(crate) fn expand_volume(position: &Place, text: &str) -> Result<Node> {
    let invalid_error = |reason: &str| Error::at(position, format!("invalid spec: {text}: {reason}"));
    let sections: Vec<&str> = text.split(':').collect();
    if sections.iter().any(|section| section.is_empty()) {
        return Err(invalid_error("empty section between colons"));
    }
    let (source, target, options) = match sections.as_slice() {
        [target] => ("", *target, ""),
        [source, target] => (*source, *target, ""),
        [source, target, options] => (*source, *target, *options),
        _ => return Err(invalid_error("too many colons")),
    };
    let is_host_path = source.starts_with(['.', '/', '~']);
    let mount_type = if is_host_path { "bind" } else { "volume" };
    let mut bind_options = vec![("create_host_path", "true")];
    let (mut read_only, mut no_copy) = ("", "");
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => read_only = "true",
            "rw" => read_only = "",
            "nocopy" => no_copy = "true",
            "z" | "Z" => bind_options.push(("selinux", option)),
            "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => {
                bind_options.push(("propagation", option))
            }
            // Consistency options only apply to Docker Desktop. `unknown_volume_option_warnings` reports any other option.
            _ => {}
        }
    }
    let mut mount = Node::string_map(
        position,
        [("type", mount_type), ("source", source), ("target", target), ("read_only", read_only)],
    );
    if let Some(fields) = mount.as_map_mut() {
        if is_host_path {
            let mut options = Map::default();
            bind_options.into_iter().for_each(|(key, value)| options.set(key, Node::text(position, value)));
            fields.set("bind", Node::new(position, Value::Map(options)));
        } else if !no_copy.is_empty() {
            fields.set("volume", Node::string_map(position, [("nocopy", no_copy)]));
        }
    }
    Ok(mount)
}

/// Refuses an unknown option in a short-syntax volume, which may be a mistyped `ro`, and warns of one without effect.
pub(crate) fn check_volume_options(document: &Node) -> Result<Vec<Warning>> {
    const KNOWN: &str = "ro rw nocopy cached consistent delegated z Z private rprivate shared rshared slave rslave";
    let services = document.get("services").and_then(Node::as_map).into_iter().flat_map(|services| &services.0);
    let volumes = services.filter_map(|service| service.value.get("volumes")?.as_list()).flatten();
    let mut warnings = Vec::new();
    for (volume, text) in volumes.filter_map(|volume| Some((volume, volume.as_text()?))) {
        for option in text.split(':').nth(2).unwrap_or_default().split(',') {
            if !option.is_empty() && !KNOWN.split(' ').any(|known_option| known_option == option) {
                let message = format!("volume {text}: unknown option {option:?}: use one of {KNOWN}");
                return Err(Error::at(&volume.position, message));
            } else if option == "Z" && !text.starts_with(['.', '/', '~']) {
                let message =
                    format!("volume {text}: \"Z\" is ignored: only a bind mount gets a private SELinux label");
                warnings.push(Warning { place: Some(volume.position.clone()), message });
            }
        }
    }
    Ok(warnings)
}

/// Expands `SOURCE[:TARGET[:PERMISSIONS]]`, or a Container Device Interface (CDI) device name, to the long syntax.
pub(crate) fn expand_device(position: &Place, text: &str) -> Node {
    let mut parts = text.splitn(3, ':');
    let source = parts.next().unwrap_or_default();
    let (target, permissions) = (parts.next().unwrap_or(source), parts.next().unwrap_or_default());
    let (target, permissions) = match is_device_permissions(target) {
        // As in Docker's client, the second field of a device mapping holds the permissions if it is not a path.
        true => (source, target),
        false => (target, permissions),
    };
    Node::string_map(position, [("source", source), ("target", target), ("permissions", permissions)])
}

fn is_device_permissions(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| b"rwm".contains(&byte))
}

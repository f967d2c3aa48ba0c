//! Normalizes Compose short syntax to long syntax, the only form that merging and deserialization see.

use skep_common::shell_words;

use crate::extensions;
use crate::location::{Error, Place, Result};
use crate::node::{Map, MergeMark, Node, TreeSize, Value};
use crate::short_syntax;

type Normalizer = fn(Node) -> Result<Node>;

/// The service keys that have a short syntax, and the function that expands each.
const SERVICE_NORMALIZERS: &[(&str, Normalizer)] = &[
    ("annotations", to_string_map),
    ("build", normalize_build),
    ("command", normalize_command),
    ("configs", normalize_file_mounts),
    ("depends_on", normalize_depends_on),
    ("deploy", normalize_deploy),
    ("devices", normalize_devices),
    ("dns", to_list),
    ("dns_opt", to_list),
    ("dns_search", to_list),
    ("entrypoint", normalize_command),
    ("env_file", normalize_env_files),
    ("environment", to_variable_map),
    ("extends", normalize_extends),
    ("extra_hosts", normalize_extra_hosts),
    ("gpus", normalize_gpus),
    ("healthcheck", normalize_health_check),
    ("label_file", to_list),
    ("labels", to_string_map),
    ("models", to_variable_map),
    ("networks", to_variable_map),
    ("ports", normalize_ports),
    ("post_start", normalize_hooks),
    ("pre_stop", normalize_hooks),
    ("profiles", to_list),
    ("secrets", normalize_file_mounts),
    ("sysctls", to_string_map),
    ("tmpfs", to_list),
    ("ulimits", normalize_ulimits),
    ("volumes", normalize_volumes),
    (extensions::KEY, normalize_service_extensions),
];

const BUILD_NORMALIZERS: &[(&str, Normalizer)] = &[
    ("additional_contexts", to_string_map),
    ("args", to_variable_map),
    ("extra_hosts", normalize_extra_hosts),
    ("labels", to_string_map),
    ("no_cache_filter", to_list),
    ("secrets", normalize_file_mounts),
    ("ssh", to_string_map),
    ("tags", to_list),
    ("ulimits", normalize_ulimits),
];

const RESOURCE_NORMALIZERS: &[(&str, Normalizer)] =
    &[("labels", to_string_map), (extensions::KEY, normalize_volume_extensions)];

/// Expands all short syntax in a document, and gives each key of `x-skep` one spelling.
///
/// # Errors
/// Short syntax is invalid, or an `x-skep` key appears with both hyphens and underscores.
pub(crate) fn normalize_document(document: &mut Node) -> Result<()> {
    extensions::spelling::normalize_keys(document)?;
    let Some(root) = document.as_map_mut() else { return Err(document.type_error("a mapping")) };
    for entry in &mut root.0 {
        let normalizer: Normalizer = match entry.key.as_str() {
            "services" => normalize_service,
            "networks" | "volumes" | "secrets" | "configs" => normalize_resource,
            _ => continue,
        };
        let key = entry.key.clone();
        entry
            .value
            .transform_keeping_merge_mark(|node| normalize_values(node, normalizer))
            .map_err(|error| error.prepend_path_key(&key))?;
    }
    Ok(())
}

impl Node {
    /// Replaces the node with the result of `transform`, keeping its merge mark.
    fn transform_keeping_merge_mark(&mut self, transform: impl FnOnce(Node) -> Result<Node>) -> Result<()> {
        let merge_mark = self.mark;
        if merge_mark == MergeMark::Reset {
            return Ok(());
        }
        *self = transform(std::mem::take(self))?;
        self.mark = merge_mark;
        Ok(())
    }
}

fn normalize_values(mut node: Node, normalize: Normalizer) -> Result<Node> {
    match &mut node.value {
        Value::Null => {}
        Value::Map(map) => {
            let mut size = TreeSize::default();
            for entry in &mut map.0 {
                entry
                    .value
                    .transform_keeping_merge_mark(normalize)
                    .map_err(|error| error.prepend_path_key(&entry.key))?;
                size.add_within_limits(entry.value.tree_size(), &entry.position)?;
            }
        }
        _ => return Err(node.type_error("a mapping")),
    }
    Ok(node)
}

fn normalize_items(node: Node, normalize: impl Fn(Node) -> Result<Node>) -> Result<Node> {
    let node = to_list(node)?;
    let Node { value: Value::List(items), position, mark: merge_mark, origin } = node else {
        return Err(node.type_error("a list"));
    };
    let items = items.into_iter().map(normalize).collect::<Result<_>>()?;
    Ok(Node { value: Value::List(items), position, mark: merge_mark, origin })
}

fn normalize_fields(mut node: Node, normalizers: &[(&str, Normalizer)]) -> Result<Node> {
    let Some(map) = node.as_map_mut() else {
        return if node.value == Value::Null { Ok(node) } else { Err(node.type_error("a mapping")) };
    };
    for (key, normalizer) in normalizers {
        if let Some(value) = map.get_mut(key) {
            let position = value.position.clone();
            value
                .transform_keeping_merge_mark(normalizer)
                .map_err(|error| error.with_default_position(&position).prepend_path_key(key))?;
        }
    }
    Ok(node)
}

fn normalize_service(node: Node) -> Result<Node> {
    normalize_fields(node, SERVICE_NORMALIZERS)
}

fn normalize_service_extensions(node: Node) -> Result<Node> {
    // As in `extends`, a string is the name of a service.
    let services: Normalizer = |node| normalize_items(node, normalize_extends);
    let routes: Normalizer = |node| normalize_items(node, normalize_route);
    normalize_fields(
        node,
        &[("affinity", services), ("after", services), ("anti_affinity", services), ("routes", routes)],
    )
}

fn normalize_route(node: Node) -> Result<Node> {
    if node.as_map().is_none() {
        return Ok(node);
    }
    let normalize_statuses: Normalizer = |node| match node.value {
        Value::Null | Value::List(_) => to_list(node),
        _ => Ok(Node::new(&node.position.clone(), Value::List(vec![node]))),
    };
    // An empty `allow` list is refused, because it would admit every client.
    let normalize_allow: Normalizer = |node| match to_list(node)? {
        list if list.as_list().is_some_and(|items| items.iter().all(|item| item.mark == MergeMark::Reset)) => {
            Err(Error::at(&list.position, "must not be empty"))
        }
        list => Ok(list),
    };
    normalize_fields(
        node,
        &[
            ("allow", normalize_allow),
            ("error-status", normalize_statuses),
            ("forward-auth-header", to_list),
            ("header", to_list),
            ("request-header", to_list),
        ],
    )
}

/// A volume's single `backup` entry stays a mapping until the Compose files are merged, so that an override file can change one of its
/// keys.
fn normalize_volume_extensions(node: Node) -> Result<Node> {
    let normalize_backups: Normalizer = |node| match node.as_list() {
        Some(_) => normalize_items(node, normalize_backup),
        None => normalize_backup(node),
    };
    normalize_fields(node, &[("backup", normalize_backups)])
}

fn normalize_backup(node: Node) -> Result<Node> {
    // A backup hook written as a string is a shell command.
    let normalize_hook: Normalizer = |node| match node.as_text() {
        Some(text) => {
            let args = ["/bin/sh", "-c", text].map(|arg| Node::text(&node.position, arg));
            Ok(Node::new(&node.position, Value::List(args.into())))
        }
        None => Ok(node),
    };
    normalize_fields(node, &[("pre_hook", normalize_hook), ("post_hook", normalize_hook)])
}

/// In a merged project, wraps each volume's `backup` that is a single mapping in a list.
pub(crate) fn wrap_single_backups(project: &mut Node) {
    let volumes = project.as_map_mut().and_then(|root_map| root_map.get_mut("volumes")?.as_map_mut());
    for volume in volumes.into_iter().flat_map(|volumes| &mut volumes.0) {
        let backup = volume
            .value
            .as_map_mut()
            .and_then(|volume_map| volume_map.get_mut(extensions::KEY)?.as_map_mut()?.get_mut("backup"));
        if let Some(backup) = backup.filter(|backup| backup.as_map().is_some()) {
            backup.value = Value::List(vec![backup.clone()]);
        }
    }
}

/// Handles the legacy form of `external`, a mapping that holds the name.
fn normalize_resource(node: Node) -> Result<Node> {
    let mut node = normalize_fields(node, RESOURCE_NORMALIZERS)?;
    if let Some(map) = node.as_map_mut()
        && let Some(external_node) =
            map.get("external").filter(|external_node| external_node.as_map().is_some()).cloned()
    {
        map.set("external", Node::text(&external_node.position, "true"));
        if let Some(name) = external_node.get("name") {
            map.set("name", name.clone());
        }
    }
    Ok(node)
}

/// Wraps a scalar in a one-element list.
fn to_list(node: Node) -> Result<Node> {
    let position = node.position.clone();
    match node.value {
        Value::Null => Ok(Node::new(&position, Value::List(Vec::new()))),
        Value::Text(_) => Ok(Node::new(&position, Value::List(vec![node]))),
        _ => Ok(node),
    }
}

/// Converts `NAME=VALUE` items to a mapping; `default_value` supplies the value for a bare name.
fn pairs_to_map(node: Node, default_value: fn(&Place) -> Node) -> Result<Node> {
    let position = node.position.clone();
    let node = match node.value {
        Value::Text(_) => to_list(node)?,
        _ => node,
    };
    let Value::List(items) = &node.value else { return Ok(node) };
    let mut map = Map::default();
    for item in items {
        let text = item.as_text().ok_or_else(|| item.type_error("NAME=VALUE"))?;
        match text.split_once('=') {
            Some((name, value)) => map.set(name, Node::text(&item.position, value)),
            None => map.set(text, default_value(&item.position)),
        }
    }
    Ok(Node::new(&position, Value::Map(map)))
}

fn to_string_map(node: Node) -> Result<Node> {
    pairs_to_map(node, |position| Node::text(position, ""))
}

/// Converts `NAME=VALUE` items to a mapping. A bare name gets no value here, and later takes one from the caller's environment.
fn to_variable_map(node: Node) -> Result<Node> {
    pairs_to_map(node, |position| Node::new(position, Value::Null))
}

fn normalize_depends_on(node: Node) -> Result<Node> {
    pairs_to_map(node, |position| Node::string_map(position, [("condition", "service_started"), ("required", "true")]))
}

fn normalize_command(node: Node) -> Result<Node> {
    let Some(text) = node.as_text() else { return Ok(node) };
    let words = shell_words::split(text).map_err(|message| Error::at(&node.position, message))?;
    let words = words.into_iter().map(|word| Node::text(&node.position, word)).collect();
    Ok(Node::new(&node.position, Value::List(words)))
}

fn normalize_health_check(node: Node) -> Result<Node> {
    // A health check `test` written as a string is a shell command.
    let normalize_test: Normalizer = |node| match node.as_text() {
        Some(text) => {
            let args = ["CMD-SHELL", text].map(|arg| Node::text(&node.position, arg));
            Ok(Node::new(&node.position, Value::List(args.into())))
        }
        None => Ok(node),
    };
    normalize_fields(node, &[("test", normalize_test)])
}

fn normalize_build(node: Node) -> Result<Node> {
    match node.as_text() {
        Some(context) => Ok(Node::string_map(&node.position, [("context", context)])),
        None => normalize_fields(node, BUILD_NORMALIZERS),
    }
}

fn normalize_extends(node: Node) -> Result<Node> {
    match node.as_text() {
        Some(service) => Ok(Node::string_map(&node.position, [("service", service)])),
        None => Ok(node),
    }
}

fn normalize_deploy(node: Node) -> Result<Node> {
    let normalize_resources: Normalizer = |node| {
        normalize_fields(
            node,
            &[("reservations", |node| normalize_fields(node, &[("devices", normalize_device_requests)]))],
        )
    };
    normalize_fields(node, &[("labels", to_string_map), ("resources", normalize_resources)])
}

fn normalize_hooks(node: Node) -> Result<Node> {
    normalize_items(node, |hook| {
        normalize_fields(hook, &[("command", normalize_command), ("environment", to_variable_map)])
    })
}

fn normalize_file_mounts(node: Node) -> Result<Node> {
    normalize_items(node, |mount| match mount.as_text() {
        Some(source) => Ok(Node::string_map(&mount.position, [("source", source)])),
        None => Ok(mount),
    })
}

fn normalize_env_files(node: Node) -> Result<Node> {
    normalize_items(node, |file| match file.as_text() {
        Some(path) => Ok(Node::string_map(&file.position, [("path", path)])),
        None => Ok(file),
    })
}

fn normalize_devices(node: Node) -> Result<Node> {
    normalize_items(node, |device| match device.as_text() {
        Some(text) => Ok(short_syntax::expand_device(&device.position, text)),
        None => Ok(device),
    })
}

fn normalize_volumes(node: Node) -> Result<Node> {
    normalize_items(node, |mount| match mount.as_text() {
        Some(text) => short_syntax::expand_volume(&mount.position, text),
        None => normalize_fields(mount, &[("volume", |volume| normalize_fields(volume, &[("labels", to_string_map)]))]),
    })
}

fn normalize_ports(node: Node) -> Result<Node> {
    let position = node.position.clone();
    let Value::List(items) = to_list(node)?.value else { return Err(Error::at(&position, "must be a list")) };
    let mut ports = Vec::new();
    for item in items {
        // Expanding port ranges grows the YAML tree, so check the tree's size limit before each entry. Each expanded port counts as six
        // YAML values.
        TreeSize::default()
            .add_within_limits(TreeSize { values: 6 * ports.len(), ..TreeSize::default() }, &item.position)?;
        match item.as_text() {
            Some(text) => ports.extend(short_syntax::expand_ports(&item.position, text)?),
            None if item.text_at_key("target").contains('-') && !item.text_at_key("target").contains('$') => {
                ports.extend(short_syntax::expand_port_range(&item)?)
            }
            None => ports.push(item),
        }
    }
    Ok(Node::new(&position, Value::List(ports)))
}

/// A single number sets both the soft and the hard limit.
fn normalize_ulimits(node: Node) -> Result<Node> {
    normalize_values(node, |limit| match limit.as_text() {
        Some(number) => Ok(Node::string_map(&limit.position, [("soft", number), ("hard", number)])),
        None => Ok(limit),
    })
}

/// Normalizes `extra_hosts` to `NAME=ADDRESS` entries. A name may have several addresses.
fn normalize_extra_hosts(node: Node) -> Result<Node> {
    let position = node.position.clone();
    let mut lines = Vec::new();
    let host_entry = |position: &Place, name: &str, address: &str| {
        // IPv6 addresses may be in brackets.
        let bare_address = address.strip_prefix('[').and_then(|address| address.strip_suffix(']'));
        Node::text(position, format!("{name}={}", bare_address.unwrap_or(address)))
    };
    match &node.value {
        Value::Map(map) => {
            for entry in &map.0 {
                let addresses = to_list(entry.value.clone())?;
                for address in addresses.as_list().unwrap_or_default() {
                    let text = address.as_text().ok_or_else(|| address.type_error("an address"))?;
                    lines.push(host_entry(&address.position, &entry.key, text));
                }
            }
        }
        _ => {
            let items = to_list(node)?;
            for item in items.as_list().unwrap_or_default() {
                let text = item.as_text().ok_or_else(|| item.type_error("NAME=ADDRESS"))?;
                let (name, address) = text
                    .split_once('=')
                    .or_else(|| text.split_once(':'))
                    .ok_or_else(|| Error::at(&item.position, format!("invalid additional host, missing IP: {text}")))?;
                lines.push(host_entry(&item.position, name, address));
            }
        }
    }
    Ok(Node::new(&position, Value::List(lines)))
}

/// Normalizes `gpus`, which is `all` or a list of device requests.
fn normalize_gpus(node: Node) -> Result<Node> {
    match node.as_text() {
        Some("all") => {
            let all_gpus_request = Node::string_map(&node.position, [("count", "-1")]);
            Ok(Node::new(&node.position, Value::List(vec![all_gpus_request])))
        }
        Some(_) => Err(node.type_error("`all` or a list")),
        None => normalize_device_requests(node),
    }
}

fn normalize_device_requests(node: Node) -> Result<Node> {
    let normalize_count: Normalizer = |count| match count.as_text() {
        Some("all") => Ok(Node::text(&count.position, "-1")),
        _ => Ok(count),
    };
    normalize_items(node, |request| {
        normalize_fields(request, &[("count", normalize_count), ("options", to_string_map)])
    })
}

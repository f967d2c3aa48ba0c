//! Normalizes Compose short syntax to long syntax, the only form that merging and deserialization see.

use skep_common::shell_words;

use crate::location::{Error, Place, Result};
use crate::node::{Extent, Map, Mark, Node, Value};
use crate::short_syntax;

type Change = fn(Node) -> Result<Node>;

/// The service keys that have a short syntax, and the function that expands each.
const SERVICE: &[(&str, Change)] = &[
    ("annotations", texts),
    ("build", build),
    ("command", command),
    ("configs", file_mounts),
    ("depends_on", dependencies),
    ("deploy", deploy),
    ("devices", devices),
    ("dns", list),
    ("dns_opt", list),
    ("dns_search", list),
    ("entrypoint", command),
    ("env_file", env_files),
    ("environment", variables),
    ("extends", extends),
    ("extra_hosts", hosts),
    ("gpus", gpus),
    ("healthcheck", health_check),
    ("label_file", list),
    ("labels", texts),
    ("models", variables),
    ("networks", variables),
    ("ports", ports),
    ("post_start", hooks),
    ("pre_stop", hooks),
    ("profiles", list),
    ("secrets", file_mounts),
    ("sysctls", texts),
    ("tmpfs", list),
    ("ulimits", ulimits),
    ("volumes", volumes),
];

const BUILD: &[(&str, Change)] = &[
    ("additional_contexts", texts),
    ("args", variables),
    ("extra_hosts", hosts),
    ("labels", texts),
    ("no_cache_filter", list),
    ("secrets", file_mounts),
    ("ssh", texts),
    ("tags", list),
    ("ulimits", ulimits),
];

const RESOURCE: &[(&str, Change)] = &[("labels", texts)];

/// Expands all short syntax in a document.
///
/// # Errors
/// A short form that cannot be read.
pub(crate) fn document(document: &mut Node) -> Result<()> {
    let Some(top) = document.as_map_mut() else { return Err(document.not("a mapping")) };
    for entry in &mut top.0 {
        let change: Change = match entry.key.as_str() {
            "services" => service,
            "networks" | "volumes" | "secrets" | "configs" => resource,
            _ => continue,
        };
        let key = entry.key.clone();
        entry.value.mark_kept(|node| each_value(node, change)).map_err(|error| error.below(&key))?;
    }
    Ok(())
}

impl Node {
    /// Replaces the node with the result of `change`, keeping its merge mark.
    fn mark_kept(&mut self, change: impl FnOnce(Node) -> Result<Node>) -> Result<()> {
        let mark = self.mark;
        if mark == Mark::Reset {
            return Ok(());
        }
        *self = change(std::mem::take(self))?;
        self.mark = mark;
        Ok(())
    }
}

fn each_value(mut node: Node, change: Change) -> Result<Node> {
    match &mut node.value {
        Value::Null => {}
        Value::Map(map) => {
            let mut size = Extent::default();
            for entry in &mut map.0 {
                entry.value.mark_kept(change).map_err(|error| error.below(&entry.key))?;
                size.charge(entry.value.extent(), &entry.place)?;
            }
        }
        _ => return Err(node.not("a mapping")),
    }
    Ok(node)
}

fn each_item(node: Node, change: impl Fn(Node) -> Result<Node>) -> Result<Node> {
    let node = list(node)?;
    let Node { value: Value::List(items), place, mark } = node else { return Err(node.not("a list")) };
    let items = items.into_iter().map(change).collect::<Result<_>>()?;
    Ok(Node { value: Value::List(items), place, mark })
}

fn fields(mut node: Node, changes: &[(&str, Change)]) -> Result<Node> {
    let Some(map) = node.as_map_mut() else {
        return if node.value == Value::Null { Ok(node) } else { Err(node.not("a mapping")) };
    };
    for (key, change) in changes {
        if let Some(value) = map.get_mut(key) {
            let place = value.place.clone();
            value.mark_kept(change).map_err(|error| error.placed(&place).below(key))?;
        }
    }
    Ok(node)
}

fn service(node: Node) -> Result<Node> {
    fields(node, SERVICE)
}

/// `external` was once a mapping with the name in it.
fn resource(node: Node) -> Result<Node> {
    let mut node = fields(node, RESOURCE)?;
    if let Some(map) = node.as_map_mut()
        && let Some(external) = map.get("external").filter(|external| external.as_map().is_some()).cloned()
    {
        map.set("external", Node::text(&external.place, "true"));
        if let Some(name) = external.get("name") {
            map.set("name", name.clone());
        }
    }
    Ok(node)
}

/// Wraps a scalar in a one-element list.
fn list(node: Node) -> Result<Node> {
    let place = node.place.clone();
    match node.value {
        Value::Null => Ok(Node::new(&place, Value::List(Vec::new()))),
        Value::Text(_) => Ok(Node::new(&place, Value::List(vec![node]))),
        _ => Ok(node),
    }
}

/// `NAME=VALUE` as a mapping; a name alone has the value of `alone`.
fn pairs(node: Node, alone: fn(&Place) -> Node) -> Result<Node> {
    let place = node.place.clone();
    let node = match node.value {
        Value::Text(_) => list(node)?,
        _ => node,
    };
    let Value::List(items) = &node.value else { return Ok(node) };
    let mut map = Map::default();
    for item in items {
        let text = item.as_text().ok_or_else(|| item.not("NAME=VALUE"))?;
        match text.split_once('=') {
            Some((name, value)) => map.set(name, Node::text(&item.place, value)),
            None => map.set(text, alone(&item.place)),
        }
    }
    Ok(Node::new(&place, Value::Map(map)))
}

fn texts(node: Node) -> Result<Node> {
    pairs(node, |place| Node::text(place, ""))
}

/// A bare name has no value; a variable then takes it from the caller's environment.
fn variables(node: Node) -> Result<Node> {
    pairs(node, |place| Node::new(place, Value::Null))
}

fn dependencies(node: Node) -> Result<Node> {
    pairs(node, |place| Node::texts(place, [("condition", "service_started"), ("required", "true")]))
}

fn command(node: Node) -> Result<Node> {
    let Some(text) = node.as_text() else { return Ok(node) };
    let words = shell_words::split(text).map_err(|words| Error::at(&node.place, words))?;
    let words = words.into_iter().map(|word| Node::text(&node.place, word)).collect();
    Ok(Node::new(&node.place, Value::List(words)))
}

fn health_check(node: Node) -> Result<Node> {
    // A text is for the shell.
    let test: Change = |node| match node.as_text() {
        Some(text) => {
            let words = ["CMD-SHELL", text].map(|word| Node::text(&node.place, word));
            Ok(Node::new(&node.place, Value::List(words.into())))
        }
        None => Ok(node),
    };
    fields(node, &[("test", test)])
}

fn build(node: Node) -> Result<Node> {
    match node.as_text() {
        Some(context) => Ok(Node::texts(&node.place, [("context", context)])),
        None => fields(node, BUILD),
    }
}

fn extends(node: Node) -> Result<Node> {
    match node.as_text() {
        Some(service) => Ok(Node::texts(&node.place, [("service", service)])),
        None => Ok(node),
    }
}

fn deploy(node: Node) -> Result<Node> {
    let resources: Change = |node| fields(node, &[("reservations", |node| fields(node, &[("devices", requests)]))]);
    fields(node, &[("labels", texts), ("resources", resources)])
}

fn hooks(node: Node) -> Result<Node> {
    each_item(node, |hook| fields(hook, &[("command", command), ("environment", variables)]))
}

fn file_mounts(node: Node) -> Result<Node> {
    each_item(node, |mount| match mount.as_text() {
        Some(source) => Ok(Node::texts(&mount.place, [("source", source)])),
        None => Ok(mount),
    })
}

fn env_files(node: Node) -> Result<Node> {
    each_item(node, |file| match file.as_text() {
        Some(path) => Ok(Node::texts(&file.place, [("path", path)])),
        None => Ok(file),
    })
}

fn devices(node: Node) -> Result<Node> {
    each_item(node, |device| match device.as_text() {
        Some(text) => Ok(short_syntax::device(&device.place, text)),
        None => Ok(device),
    })
}

fn volumes(node: Node) -> Result<Node> {
    each_item(node, |mount| match mount.as_text() {
        Some(text) => short_syntax::volume(&mount.place, text),
        None => fields(mount, &[("volume", |volume| fields(volume, &[("labels", texts)]))]),
    })
}

fn ports(node: Node) -> Result<Node> {
    let place = node.place.clone();
    let Value::List(items) = list(node)?.value else { return Err(Error::at(&place, "must be a list")) };
    let mut ports = Vec::new();
    for item in items {
        // Each port becomes six values.
        Extent::default().charge(Extent { values: 6 * ports.len(), ..Extent::default() }, &item.place)?;
        match item.as_text() {
            Some(text) => ports.extend(short_syntax::ports(&item.place, text)?),
            None if item.text_of("target").contains('-') => ports.extend(short_syntax::port_range(&item)?),
            None => ports.push(item),
        }
    }
    Ok(Node::new(&place, Value::List(ports)))
}

/// Both limits are the same where there is one number.
fn ulimits(node: Node) -> Result<Node> {
    each_value(node, |limit| match limit.as_text() {
        Some(number) => Ok(Node::texts(&limit.place, [("soft", number), ("hard", number)])),
        None => Ok(limit),
    })
}

/// `NAME=ADDRESS`, of which a name may have several.
fn hosts(node: Node) -> Result<Node> {
    let place = node.place.clone();
    let mut lines = Vec::new();
    let line = |place: &Place, name: &str, address: &str| {
        // Those of IPv6 may be in brackets.
        let bare = address.strip_prefix('[').and_then(|address| address.strip_suffix(']'));
        Node::text(place, format!("{name}={}", bare.unwrap_or(address)))
    };
    match &node.value {
        Value::Map(map) => {
            for entry in &map.0 {
                let addresses = list(entry.value.clone())?;
                for address in addresses.as_list().unwrap_or_default() {
                    let text = address.as_text().ok_or_else(|| address.not("an address"))?;
                    lines.push(line(&address.place, &entry.key, text));
                }
            }
        }
        _ => {
            let items = list(node)?;
            for item in items.as_list().unwrap_or_default() {
                let text = item.as_text().ok_or_else(|| item.not("NAME=ADDRESS"))?;
                let (name, address) = text
                    .split_once('=')
                    .or_else(|| text.split_once(':'))
                    .ok_or_else(|| Error::at(&item.place, format!("invalid additional host, missing IP: {text}")))?;
                lines.push(line(&item.place, name, address));
            }
        }
    }
    Ok(Node::new(&place, Value::List(lines)))
}

/// `all`, or a list of device requests.
fn gpus(node: Node) -> Result<Node> {
    match node.as_text() {
        Some("all") => {
            let all = Node::texts(&node.place, [("count", "-1")]);
            Ok(Node::new(&node.place, Value::List(vec![all])))
        }
        Some(_) => Err(node.not("`all` or a list")),
        None => requests(node),
    }
}

fn requests(node: Node) -> Result<Node> {
    let count: Change = |count| match count.as_text() {
        Some("all") => Ok(Node::text(&count.place, "-1")),
        _ => Ok(count),
    };
    each_item(node, |request| fields(request, &[("count", count), ("options", texts)]))
}

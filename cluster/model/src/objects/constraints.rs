//! Placement constraints: conditions on a node, or on the services that have tasks on it. Values are compared case-insensitively, and `*`
//! is a wildcard.
//!
//! The forms are `KEY==VALUE`, `KEY!=VALUE`, `KEY in (VALUE, …)`, `KEY notin (VALUE, …)`, and comparisons such as `KEY>=NUMBER` for numeric
//! labels.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{Node, NodeRole, Service};

/// Why a constraint cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConstraintError {
    /// The constraint has no known operator.
    #[error(
        "invalid constraint '{0}': use KEY==VALUE or KEY!=VALUE, KEY in (VALUE, ...) or KEY notin (VALUE, ...), or for a label that is a number KEY>=NUMBER (also >, <=, <)"
    )]
    Operator(String),
    /// The placement constraint's key is not a node attribute.
    #[error(
        "invalid constraint '{0}': the key must be node.id, node.hostname, node.ip, node.role, node.platform.os, node.platform.arch, node.labels.NAME, engine.labels.NAME or service"
    )]
    Key(String),
    /// The placement constraint's value is empty or contains invalid characters.
    #[error("invalid constraint '{0}': the value may have letters, digits and -_.:/*, and must not be empty")]
    Value(String),
    /// Ordering operators apply only to labels and numeric values.
    #[error(
        "invalid constraint '{0}': >, >=, < and <= can only compare a label of the node or its engine with a \
             number"
    )]
    Number(String),
    /// The value is neither an IP address nor a subnet.
    #[error("invalid constraint '{0}': node.ip must be compared with an address or a network, as in 10.1.0.0/16")]
    Address(String),
}

/// An invalid `spread` placement preference.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid placement preference 'spread={0}': tasks are spread over node.id, node.hostname, node.labels.NAME or engine.labels.NAME"
)]
pub struct SpreadError(String);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Key {
    Id,
    Hostname,
    Ip,
    Role,
    Os,
    Architecture,
    Label(String),
    EngineLabel(String),
    Service,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Comparison {
    Is(bool),
    In(bool),
    Above,
    AtLeast,
    Below,
    AtMost,
}

/// Operators, longest first, because `>` is a prefix of `>=`.
const SYMBOLS: [(&str, Comparison); 6] = [
    ("==", Comparison::Is(true)),
    ("!=", Comparison::Is(false)),
    (">=", Comparison::AtLeast),
    ("<=", Comparison::AtMost),
    (">", Comparison::Above),
    ("<", Comparison::Below),
];

#[derive(Debug, Clone, PartialEq)]
enum ConstraintPredicate {
    /// The attribute must match one of the values if the boolean is true, or none of them if it is false.
    OneOf(bool, Vec<String>),
    Number(Comparison, f64),
    /// A constraint stored by an older release that this one cannot parse.
    Never,
}

/// A parsed placement constraint.
#[derive(Debug, Clone, PartialEq)]
pub struct Constraint {
    text: String,
    key: Key,
    test: ConstraintPredicate,
}

/// Parses all constraints.
///
/// # Errors
/// The error for the first invalid constraint.
pub fn parse(constraints: &[String]) -> Result<Vec<Constraint>, ConstraintError> {
    constraints.iter().map(|text| parse_constraint(text)).collect()
}

/// Like [`parse`], for a previously accepted spec: an unparsable constraint matches no node.
pub fn parse_stored_constraints(constraints: &[String]) -> Vec<Constraint> {
    let never_matching =
        |text: &String| Constraint { text: text.clone(), key: Key::Id, test: ConstraintPredicate::Never };
    constraints.iter().map(|text| parse_constraint(text).unwrap_or_else(|_| never_matching(text))).collect()
}

fn parse_constraint(text: &str) -> Result<Constraint, ConstraintError> {
    let (key, comparison, value) = split_at_operator(text).ok_or_else(|| ConstraintError::Operator(text.into()))?;
    let values: Vec<String> = match comparison {
        Comparison::In(_) => value.split(',').map(|value| value.trim().to_owned()).collect(),
        _ => vec![value.to_owned()],
    };
    let is_allowed_char = |c: char| c.is_alphanumeric() || "-_.:/* ".contains(c);
    if !values.iter().all(|value| !value.is_empty() && value.chars().all(is_allowed_char)) {
        return Err(ConstraintError::Value(text.into()));
    }
    let key = parse_key(key).ok_or_else(|| ConstraintError::Key(text.into()))?;
    if key == Key::Ip && !values.iter().all(|value| parse_address_or_subnet(value).is_some()) {
        return Err(ConstraintError::Address(text.into()));
    }
    let predicate = match comparison {
        Comparison::Is(must_match) | Comparison::In(must_match) => ConstraintPredicate::OneOf(must_match, values),
        _ => {
            let number = value.parse().ok().filter(|number: &f64| number.is_finite());
            let number = number.filter(|_| matches!(key, Key::Label(_) | Key::EngineLabel(_)));
            ConstraintPredicate::Number(comparison, number.ok_or_else(|| ConstraintError::Number(text.into()))?)
        }
    };
    Ok(Constraint { text: text.trim().to_owned(), key, test: predicate })
}

/// Splits a constraint into key, operator and value.
fn split_at_operator(text: &str) -> Option<(&str, Comparison, &str)> {
    if let Some(operator_index) = text.find(['=', '!', '<', '>']) {
        let (key, rest) = text.split_at(operator_index);
        let operator_and_value =
            SYMBOLS.iter().find_map(|(symbol, comparison)| Some((*comparison, rest.strip_prefix(symbol)?)));
        return operator_and_value.map(|(comparison, value)| (key.trim(), comparison, value.trim()));
    }
    let (key, rest) = text.trim().split_once(char::is_whitespace)?;
    let (keyword, value_list) = rest.split_once('(')?;
    let must_match = match keyword.trim() {
        "in" => true,
        "notin" | "not in" => false,
        _ => return None,
    };
    Some((key, Comparison::In(must_match), value_list.strip_suffix(')')?))
}

fn parse_key(key: &str) -> Option<Key> {
    let lowercase_key = key.to_ascii_lowercase();
    Some(match lowercase_key.as_str() {
        "node.id" => Key::Id,
        "node.hostname" => Key::Hostname,
        "node.ip" => Key::Ip,
        "node.role" => Key::Role,
        "node.platform.os" => Key::Os,
        "node.platform.arch" => Key::Architecture,
        "service" => Key::Service,
        _ => {
            let label_after_prefix = |prefix: &str| {
                (lowercase_key.starts_with(prefix) && key.len() > prefix.len()).then(|| key[prefix.len()..].to_owned())
            };
            match label_after_prefix("node.labels.") {
                Some(name) => Key::Label(name),
                None => Key::EngineLabel(label_after_prefix("engine.labels.")?),
            }
        }
    })
}

/// Parses a subnet; a bare address is treated as a single-host subnet.
fn parse_address_or_subnet(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

/// Normalizes the architecture names used by kernels, Go and images.
pub fn normalize_architecture(name: &str) -> String {
    skep_common::to_go_architecture(&name.to_lowercase()).to_owned()
}

/// Whether the text matches a pattern in which `*` is a wildcard.
fn matches_glob(pattern: &str, text: &str) -> bool {
    let (pattern, text) = (pattern.to_lowercase(), text.to_lowercase());
    let mut literals = pattern.split('*');
    let Some(mut remaining_text) = text.strip_prefix(literals.next().unwrap_or_default()) else { return false };
    let mut literals: Vec<&str> = literals.collect();
    let Some(suffix) = literals.pop() else { return remaining_text.is_empty() };
    for literal in literals {
        match remaining_text.find(literal) {
            Some(index) => remaining_text = &remaining_text[index + literal.len()..],
            None => return false,
        }
    }
    remaining_text.ends_with(suffix)
}

impl Constraint {
    /// The constraint as the user wrote it.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Whether the node satisfies the constraint. Unknown attributes count as empty. Constraints on its tasks are
    /// ignored: see [`Constraint::service_affinity`].
    pub fn matches(&self, node: &Node) -> bool {
        match &self.test {
            ConstraintPredicate::Never => false,
            ConstraintPredicate::Number(comparison, number) => {
                let node_value: Option<f64> = self.node_attribute(node).trim().parse().ok();
                node_value.is_some_and(|node_value| match comparison {
                    Comparison::Above => node_value > *number,
                    Comparison::AtLeast => node_value >= *number,
                    Comparison::Below => node_value < *number,
                    _ => node_value <= *number,
                })
            }
            ConstraintPredicate::OneOf(..) if self.key == Key::Service => true,
            ConstraintPredicate::OneOf(must_match, values) => {
                values.iter().any(|value| self.matches_value(node, value)) == *must_match
            }
        }
    }

    fn matches_value(&self, node: &Node, value: &str) -> bool {
        let node_value = self.node_attribute(node);
        match self.key {
            Key::Ip => parse_address_or_subnet(value)
                .zip(node_value.parse().ok())
                .is_some_and(|(net, addr): (_, IpAddr)| net.contains(&addr)),
            Key::Architecture => matches_glob(&normalize_architecture(value), &normalize_architecture(node_value)),
            _ => !node_value.is_empty() && matches_glob(value, node_value),
        }
    }

    fn node_attribute<'a>(&self, node: &'a Node) -> &'a str {
        let platform = node.platform();
        match &self.key {
            Key::Id => &node.id,
            Key::Hostname => node.hostname(),
            Key::Ip => &node.status.addr,
            Key::Role => match node.role {
                NodeRole::Worker => "worker",
                NodeRole::Manager => "manager",
            },
            Key::Os => platform.map_or("", |p| &p.os),
            Key::Architecture => platform.map_or("", |p| &p.architecture),
            Key::Label(name) => node.label(name).unwrap_or_default(),
            Key::EngineLabel(name) => node.engine_label(name).unwrap_or_default(),
            Key::Service => "",
        }
    }

    /// Whether the constraint refers to a node's tasks rather than the node itself.
    pub fn is_service_constraint(&self) -> bool {
        self.key == Key::Service
    }

    /// For a service constraint: whether it matches `service`, and whether it is an affinity (true) or an anti-affinity
    /// (false).
    pub fn service_affinity(&self, service: &Service) -> Option<(bool, bool)> {
        match &self.test {
            ConstraintPredicate::OneOf(must_match, names) if self.key == Key::Service => {
                Some((names.iter().any(|name| matches_service(service, name)), *must_match))
            }
            _ => None,
        }
    }
}

/// Whether a service matches a name (with `*` wildcards) or an ID.
pub fn matches_service(service: &Service, name: &str) -> bool {
    service.id == *name || matches_glob(name, service.name())
}

/// Validates a spread descriptor.
///
/// # Errors
/// The descriptor is not a node attribute.
pub fn check_spread(descriptors: &[String]) -> Result<(), SpreadError> {
    match descriptors.iter().find(|descriptor| node_spread_attribute(&Node::default(), descriptor).is_none()) {
        Some(unknown_descriptor) => Err(SpreadError(unknown_descriptor.clone())),
        None => Ok(()),
    }
}

/// The node's value for a spread descriptor such as `node.labels.zone`; `None` if the descriptor is not supported.
pub fn node_spread_attribute<'a>(node: &'a Node, descriptor: &str) -> Option<&'a str> {
    Some(match parse_key(descriptor)? {
        Key::Id => &node.id,
        Key::Hostname => node.hostname(),
        Key::Label(name) => node.label(&name).unwrap_or_default(),
        Key::EngineLabel(name) => node.engine_label(&name).unwrap_or_default(),
        Key::Ip | Key::Role | Key::Os | Key::Architecture | Key::Service => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::objects::{Annotations, NodeDescription, NodeSpec, NodeStatus, Platform};

    fn node() -> Node {
        let labels = BTreeMap::from([("Zone", "East"), ("ram", "64")].map(|(k, v)| (k.to_owned(), v.to_owned())));
        Node {
            id: "abc".into(),
            role: NodeRole::Manager,
            spec: NodeSpec {
                annotations: Annotations { labels: labels.clone(), ..Annotations::default() },
                ..NodeSpec::default()
            },
            description: Some(NodeDescription {
                hostname: "host1".into(),
                platform: Some(Platform { architecture: "x86_64".into(), os: "linux".into() }),
                engine_labels: labels,
                ..NodeDescription::default()
            }),
            status: NodeStatus { addr: "10.1.2.3".into(), ..NodeStatus::default() },
            ..Node::default()
        }
    }

    fn check(text: &str, expect: bool) {
        let rules = parse(&[text.to_owned()]).unwrap();
        assert_eq!(rules[0].matches(&node()), expect, "{text}");
    }

    #[test]
    fn constraints_ignore_case_and_treat_missing_values_as_empty() {
        for text in [
            "node.id==ABC",
            "node.hostname == host1",
            "node.role!=worker",
            "Node.Role==manager",
            "node.ip==10.1.2.3",
            "node.ip==10.1.0.0/16",
            "node.ip!=10.2.0.0/16",
            "node.platform.os==linux",
            "node.platform.arch==amd64",
            "node.labels.Zone==east",
            "node.labels.none!=x",
            "engine.labels.Zone==EAST",
        ] {
            check(text, true);
        }
        for text in ["node.labels.Zone!=east", "node.labels.none==x", "node.role==worker"] {
            check(text, false);
        }
    }

    #[test]
    fn constraints_match_globs_lists_and_numeric_comparisons() {
        for text in [
            "node.hostname==ho*1",
            "node.hostname==*",
            "node.labels.Zone!=w*st",
            "node.labels.none!=*",
            "node.labels.Zone in (west, EAST)",
            "node.labels.Zone notin (north,south)",
            "node.labels.Zone not in (north)",
            "node.ip in (10.2.0.0/16, 10.1.0.0/16)",
            "node.platform.arch in (arm64, amd64)",
            "node.labels.ram>=64",
            "node.labels.ram > 63.5",
            "engine.labels.ram<65",
            "node.labels.ram<=64",
        ] {
            check(text, true);
        }
        for text in [
            "node.labels.none==*",
            "node.hostname==h*2",
            "node.hostname==ost*",
            "node.labels.Zone in (west)",
            "node.labels.ram>64",
            "node.labels.Zone>=1",
            "node.labels.none<1",
        ] {
            check(text, false);
        }
        assert!(matches_glob("a*b*c", "axxbyyc") && !matches_glob("a*b*bc", "abc") && matches_glob("*b", "aab"));
    }

    #[test]
    fn invalid_stored_constraint_matches_no_node() {
        let rules = parse_stored_constraints(&["node.ip==nonsense".to_owned()]);
        assert!(rules.len() == 1 && !rules[0].matches(&node()));
    }

    #[test]
    fn malformed_constraint_is_rejected_with_the_reason() {
        let refused = |text: &str| parse(&[text.to_owned()]).unwrap_err().to_string();
        assert!(refused("node.id=x").starts_with("invalid constraint 'node.id=x': use KEY==VALUE"));
        assert!(refused("node.shoe==x").contains("the key must be node.id"));
        assert!(refused("node.labels.==x").contains("the key must be node.id"));
        assert!(refused("node.id==").contains("must not be empty"));
        assert!(refused("node.id==a$b").contains("the value may have"));
        assert!(refused("node.id in a,b").contains("use KEY==VALUE"));
        assert!(refused("node.id in ()").contains("must not be empty"));
        assert!(refused("node.labels.ram>=much").contains("with a number"));
        assert!(refused("node.hostname>=3").contains("compare a label"));
        assert!(refused("node.ip==nonsense").contains("an address or a network"));
        assert!(check_spread(&["node.role".to_owned()]).unwrap_err().to_string().contains("'spread=node.role'"));
    }
}

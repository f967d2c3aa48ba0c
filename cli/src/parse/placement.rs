//! Parses flags for service placement, startup order and node resources: `--placement-pref`, `--after`,
//! `--generic-resource`, `--node-generic-resource`.

use clap::Args;
use skep_engine::docker::service::{
    Affinity, Dependency, DiscreteResource, GenericResource, NamedResource, Preference, Spread,
};
use skep_engine::docker::swarm::Advertised;

use super::env;

/// The default weight of an affinity.
const WEIGHT_DEFAULT: i64 = 1;

/// The labels and resources that a node advertises; flags of `swarm init`, `swarm join` and `agent`.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct AdvertisedFlags {
    /// Set key=value labels on this node, for constraints on engine.labels (empty: remove all)
    #[arg(long, value_name = "list")]
    pub label: Vec<String>,
    /// Advertise user-defined resources on this node, as KIND=NUMBER or KIND=ID (empty: remove all)
    #[arg(long, value_name = "list")]
    pub node_generic_resource: Vec<String>,
}

impl AdvertisedFlags {
    /// The labels and resources that the node advertises from now on; those without a flag stay unchanged.
    pub(crate) fn parse_labels_and_resources(&self) -> Result<Advertised, String> {
        let drop_empty_values =
            |flag_values: &[String]| flag_values.iter().filter(|text| !text.is_empty()).cloned().collect::<Vec<_>>();
        let labels =
            drop_empty_values(&self.label).iter().map(|text| env::parse_label(text)).collect::<Result<Vec<_>, _>>()?;
        let resources = drop_empty_values(&self.node_generic_resource)
            .iter()
            .map(|text| parse_node_resource(text))
            .collect::<Result<_, _>>()?;
        Ok(Advertised {
            engine_labels: (!self.label.is_empty()).then(|| env::key_values_to_map(&labels)),
            generic_resources: (!self.node_generic_resource.is_empty()).then_some(resources),
        })
    }
}

/// Parses a node's generic resource: `KIND=NUMBER` or `KIND=ID`.
fn parse_node_resource(text: &str) -> Result<GenericResource, String> {
    let (resource_kind, value) = split_kind_and_value(text)?;
    let resource_kind = Some(resource_kind.to_owned());
    Ok(match value.parse() {
        Ok(count) => GenericResource {
            discrete_resource_spec: Some(DiscreteResource { kind: resource_kind, value: Some(count) }),
            ..GenericResource::default()
        },
        Err(_) => GenericResource {
            named_resource_spec: Some(NamedResource { kind: resource_kind, value: Some(value.to_owned()) }),
            ..GenericResource::default()
        },
    })
}

fn split_kind_and_value(text: &str) -> Result<(&str, &str), String> {
    let kind_and_value = text.split_once('=').filter(|(kind, value)| !kind.is_empty() && !value.is_empty());
    kind_and_value.ok_or_else(|| format!("incorrect term {text}, missing '=' or malformed expression"))
}

/// One `--generic-resource`: `KIND=NUMBER`.
pub(crate) fn parse_resource_reservation(text: &str) -> Result<(String, i64), String> {
    let (resource_kind, count) = split_kind_and_value(text)?;
    match count.parse() {
        Ok(count) if count > 0 => Ok((resource_kind.to_owned(), count)),
        _ => Err(format!(
            "invalid generic-resource request {text}: give a number; the scheduler chooses which units a task gets"
        )),
    }
}

/// One `--placement-pref`: `spread=node.labels.zone`, `affinity=service:db,weight=10` or `anti-affinity=service:db`.
pub(crate) fn parse_placement_preference(text: &str) -> Result<Preference, String> {
    let (strategy, value) =
        text.split_once('=').ok_or("placement preference must be of the format \"<strategy>=<arg>\"")?;
    match strategy {
        "spread" if !value.is_empty() => {
            let spread = Spread { spread_descriptor: value.to_owned() };
            Ok(Preference { spread: Some(spread), ..Preference::default() })
        }
        "affinity" => parse_affinity(text, value, 1),
        "anti-affinity" => parse_affinity(text, value, -1),
        _ => Err(format!(
            "unsupported placement preference {strategy} (only spread, affinity and anti-affinity are supported)"
        )),
    }
}

fn parse_affinity(text: &str, value: &str, weight_sign: i64) -> Result<Preference, String> {
    let syntax_error = || format!("invalid placement preference {text}: use service:NAME[,weight=NUMBER]");
    let (service, weight) = match value.split_once(',') {
        None => (value, WEIGHT_DEFAULT),
        Some((service, weight)) => {
            let weight = weight.strip_prefix("weight=").and_then(|weight| weight.parse().ok());
            (service, weight.filter(|weight| *weight > 0).ok_or_else(syntax_error)?)
        }
    };
    let service = service.strip_prefix("service:").filter(|service| !service.is_empty()).ok_or_else(syntax_error)?;
    let affinity = Affinity { service: service.to_owned(), weight: weight_sign * weight };
    Ok(Preference { affinity: Some(affinity), ..Preference::default() })
}

/// One `--after`: `db=healthy`.
pub(crate) fn parse_service_dependency(text: &str) -> Result<Dependency, String> {
    let is_condition = |name: &&str| ["started", "healthy", "completed"].contains(name);
    match text.split_once('=') {
        Some((service, name)) if !service.is_empty() && is_condition(&name) => {
            Ok(Dependency { service: service.to_owned(), condition: Some(name.to_owned()) })
        }
        _ => Err("use SERVICE=started, SERVICE=healthy or SERVICE=completed".to_owned()),
    }
}

/// Formats a preference in the syntax of `--placement-pref`.
pub(crate) fn format_placement_preference(preference: &Preference) -> String {
    match preference {
        Preference { spread: Some(spread), .. } => format!("spread={}", spread.spread_descriptor),
        Preference { affinity: Some(Affinity { service, weight }), .. } => {
            let strategy = if *weight < 0 { "anti-affinity" } else { "affinity" };
            format!("{strategy}=service:{service},weight={}", weight.abs())
        }
        Preference { .. } => String::new(),
    }
}

/// Formats resources in the syntax of `--node-generic-resource`: `KIND=NUMBER` or `KIND=ID`.
pub(crate) fn format_generic_resources(resources: &[GenericResource]) -> String {
    let format_resource = |resource: &GenericResource| match resource {
        GenericResource { named_resource_spec: Some(NamedResource { kind, value }), .. } => {
            format!("{}={}", kind.as_deref().unwrap_or_default(), value.as_deref().unwrap_or_default())
        }
        GenericResource { discrete_resource_spec: Some(DiscreteResource { kind, value }), .. } => {
            format!("{}={}", kind.as_deref().unwrap_or_default(), value.unwrap_or_default())
        }
        GenericResource { .. } => String::new(),
    };
    resources.iter().map(format_resource).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn placement_preferences_round_trip_through_flag_syntax() {
        for text in ["spread=node.labels.zone", "affinity=service:db,weight=10", "anti-affinity=service:db,weight=2"] {
            assert_eq!(format_placement_preference(&parse_placement_preference(text).unwrap()), text);
        }
        assert_eq!(
            format_placement_preference(&parse_placement_preference("affinity=service:db").unwrap()),
            "affinity=service:db,weight=1"
        );
        for (text, expected) in [
            ("spread", "must be of the format"),
            ("pack=x", "unsupported placement preference pack"),
            ("affinity=db", "use service:NAME"),
            ("affinity=service:db,weight=0", "use service:NAME"),
            ("affinity=service:,weight=1", "use service:NAME"),
        ] {
            assert!(parse_placement_preference(text).unwrap_err().contains(expected), "{text}");
        }
    }

    #[test]
    fn after_flag_requires_service_and_valid_condition() {
        let expected = Dependency { service: "db".to_owned(), condition: Some("healthy".to_owned()) };
        assert_eq!(parse_service_dependency("db=healthy"), Ok(expected));
        for text in ["db", "=started", "db=", "db=there"] {
            assert!(parse_service_dependency(text).is_err(), "{text}");
        }
    }

    #[test]
    fn generic_resource_flags_parse_counts_and_names() {
        assert_eq!(parse_resource_reservation("GPU=2").unwrap(), ("GPU".to_owned(), 2));
        for text in ["GPU", "GPU=", "=2", "GPU=a", "GPU=0"] {
            assert!(parse_resource_reservation(text).is_err(), "{text}");
        }
        let flags = |texts: &[&str]| AdvertisedFlags {
            node_generic_resource: texts.iter().map(|text| (*text).to_owned()).collect(),
            ..AdvertisedFlags::default()
        };
        let resources = flags(&["GPU=a1", "SSD=2"]).parse_labels_and_resources().unwrap().generic_resources.unwrap();
        assert!(resources[0].named_resource_spec.is_some() && resources[1].discrete_resource_spec.is_some());
        assert_eq!(flags(&[""]).parse_labels_and_resources().unwrap().generic_resources, Some(Vec::new()));
        assert_eq!(flags(&[]).parse_labels_and_resources().unwrap(), Advertised::default());
    }
}

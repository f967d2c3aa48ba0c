//! Validates the placement of `x-skep`, its keys, and the values that its model stores as plain text and numbers.

use skep_common::signal;
use skep_common::suggest::closest_match;

use super::KEY;
use crate::location::{Error, Result};
use crate::node::{Entry, Node, Value};

const MISPLACED: &str = "x-skep is not allowed here: move it directly below a service, a top-level volume, or an entry \
                         of a service's ports, secrets or configs. To hold an anchor, use a name like x-skep-defaults";

/// Checks the keys of a mapping that is read as the struct `name`, which has these `fields`.
pub(crate) fn validate_keys(name: &str, fields: &[&str], entries: &[Entry]) -> Result<()> {
    for Entry { key, position, .. } in entries.iter().filter(|entry| !fields.contains(&entry.key.as_str())) {
        if name == KEY {
            return Err(Error::at(position, format!("unknown key '{key}': {}", suggest(key, fields))));
        }
        if key == KEY {
            return Err(Error::at(position, MISPLACED));
        }
    }
    Ok(())
}

fn suggest(input: &str, candidates: &[&str]) -> String {
    let find_by_suffix = || candidates.iter().copied().rfind(|candidate| candidate.ends_with(&format!("_{input}")));
    match closest_match(input, candidates.iter().copied()).or_else(find_by_suffix) {
        Some(suggestion) => format!("did you mean '{suggestion}'?"),
        None => format!("use one of {}", candidates.join(", ")),
    }
}

/// A constraint on a value. The value's type is checked separately, when it is deserialized.
enum Rule {
    OneOf(&'static [&'static str]),
    Between(u32, u32),
    NotEmpty,
    NotNegative,
    OnChange,
    /// A secret entry, which must not combine file attributes with `type: env`.
    SecretEntry,
    Refused(&'static str),
}

/// The validation rules, by key path from the document's root. `*` matches any key, and paths descend into lists.
const RULES: &[(&str, Rule)] = &[
    ("services.*.build.secrets.x-skep", Rule::Refused(MISPLACED)),
    ("services.*.configs.x-skep.on_change", Rule::OnChange),
    ("services.*.configs.x-skep.type", Rule::Refused("a config is always a file: use a secret, or `environment`")),
    ("services.*.ports.x-skep.source", Rule::OneOf(&["client", "masquerade"])),
    ("services.*.secrets", Rule::SecretEntry),
    ("services.*.secrets.x-skep.on_change", Rule::OnChange),
    ("services.*.secrets.x-skep.type", Rule::OneOf(&["mount", "env"])),
    ("services.*.x-skep.*.service", Rule::NotEmpty),
    ("services.*.x-skep.*.weight", Rule::Between(1, 1000)),
    ("services.*.x-skep.after.condition", Rule::OneOf(&["started", "healthy", "completed"])),
    ("services.*.x-skep.autoscale.*", Rule::Between(1, 100_000)),
    ("services.*.x-skep.cron.overlap", Rule::OneOf(&["allow", "forbid", "replace"])),
    ("services.*.x-skep.cron.*", Rule::NotEmpty),
    ("services.*.x-skep.endpoint_balance", Rule::OneOf(&["round-robin", "least-connections", "source"])),
    ("services.*.x-skep.routes.*", Rule::NotEmpty),
    ("services.*.x-skep.volume_on_drain", Rule::OneOf(&["stay", "move"])),
    ("services.*.x-skep.*", Rule::NotNegative),
    ("volumes.*.x-skep.backup.consistency", Rule::OneOf(&["pause", "stop", "none"])),
    ("volumes.*.x-skep.backup.schedule", Rule::NotEmpty),
    ("volumes.*.x-skep.backup.service", Rule::NotEmpty),
    ("volumes.*.x-skep.backup.target", Rule::NotEmpty),
    ("volumes.*.x-skep.backup.time_zone", Rule::NotEmpty),
];

/// Checks the values in a merged and interpolated project.
pub(crate) fn validate_values(project: &Node) -> Result<()> {
    RULES.iter().try_for_each(|(path, rule)| validate_at_path(project, path, rule))
}

fn validate_at_path(node: &Node, path: &str, rule: &Rule) -> Result<()> {
    let (key, remaining_path) = path.split_once('.').unwrap_or((path, ""));
    match &node.value {
        Value::List(items) => items.iter().try_for_each(|item| validate_at_path(item, path, rule)),
        _ if path.is_empty() => rule.violation(node).map_or(Ok(()), |reason| Err(Error::at(&node.position, reason))),
        Value::Map(map) => map.0.iter().filter(|entry| key == "*" || key == entry.key).try_for_each(|entry| {
            validate_at_path(&entry.value, remaining_path, rule).map_err(|error| error.prepend_path_key(&entry.key))
        }),
        Value::Text(_) | Value::Null => Ok(()),
    }
}

impl Rule {
    fn violation(&self, node: &Node) -> Option<String> {
        match (self, node.as_text()) {
            (Self::Refused(reason), _) => Some((*reason).to_owned()),
            (Self::SecretEntry, _) if node.get(KEY)?.text_at_key("type") == "env" => {
                let key = ["uid", "gid", "mode"].into_iter().find(|key| node.get(key).is_some())?;
                Some(format!("{key} applies to files: remove it, or `type: env`"))
            }
            (Self::OneOf(choices), Some(text)) if !choices.contains(&text) => {
                Some(format!("invalid value {text:?}: {}", suggest(text, choices)))
            }
            (Self::Between(min, max), Some(text))
                if !text.trim().parse::<u32>().is_ok_and(|number| (*min..=*max).contains(&number)) =>
            {
                Some(format!("invalid value {text:?}: use a number from {min} to {max}"))
            }
            (Self::NotEmpty, None | Some("")) => Some("must not be empty".to_owned()),
            (Self::NotNegative, Some(text)) if text.trim().starts_with('-') => Some("must not be negative".to_owned()),
            (Self::OnChange, Some(text)) if !matches!(text, "restart" | "none") => {
                let is_signal = text.strip_prefix("signal=").is_some_and(|name| signal::parse(name).is_ok());
                (!is_signal).then(|| format!("invalid value {text:?}: use restart, none or signal=NAME"))
            }
            _ => None,
        }
    }
}

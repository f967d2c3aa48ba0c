//! Event filters, by Docker's rules: names and IDs match by prefix, images and actions exactly, and all labels must
//! match.

use skep_image::Reference;

use crate::docker::event::Message;
use crate::error::Result;
use crate::filters::Filters;

/// Event object types. Each is also a filter key that matches by name.
const TYPES: [&str; 11] =
    ["config", "container", "daemon", "image", "network", "node", "plugin", "secret", "service", "task", "volume"];

/// Actions that have a suffix after a colon. A filter that omits the suffix matches the action with any suffix.
const OPEN_ENDED: [&str; 3] = ["health_status", "exec_create", "exec_start"];

/// Rejects invalid filters.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] if a filter is invalid.
pub(super) fn validate_filters(filters: &Filters) -> Result<()> {
    let valid_keys: Vec<&str> = TYPES.into_iter().chain(["event", "label", "scope", "type"]).collect();
    filters.reject_unknown_keys(&valid_keys)?;
    filters.validate_values("type", &TYPES)?;
    filters.validate_values("scope", &["local", "swarm"])
}

/// Whether an event matches the filters.
pub(super) fn matches_filters(filters: &Filters, event: &Message) -> bool {
    let (id, attributes) = (&event.actor.id, &event.actor.attributes);
    let get_attribute = |key: &str| attributes.get(key).map_or("", String::as_str);
    let matches_prefix = |value: &str| id.starts_with(value) || get_attribute("name").starts_with(value);
    let matches_action_by_prefix = filters.values("event").iter().any(|value| OPEN_ENDED.contains(&value.as_str()));
    filters.any_value_matches("event", |value| event.action == value || matches_action_by_prefix && event.action.starts_with(value))
        && filters.any_value_matches("type", |value| event.kind == value)
        && filters.any_value_matches("scope", |value| event.scope == value)
        // Unlike in Docker, a filter such as `container=NAME` does not match an object of another type that has the same name.
        && TYPES.iter().filter(|kind| **kind != "image").all(|kind| {
            filters.any_value_matches(kind, |value| event.kind == *kind && matches_prefix(value))
        })
        && filters.any_value_matches("image", |value| {
            let image = get_attribute(if event.kind == "image" { "name" } else { "image" });
            [id.as_str(), image, &without_tag(id), &without_tag(image)].contains(&value)
        })
        && filters.all_labels_match("label", attributes)
}

fn without_tag(image: &str) -> String {
    image.parse::<Reference>().map_or_else(|_| image.to_owned(), |reference| reference.familiar_name())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::docker::event::Actor;

    fn event(kind: &str, action: &str, id: &str, attributes: &[(&str, &str)]) -> Message {
        let attributes = attributes.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Message {
            kind: kind.to_owned(),
            action: action.to_owned(),
            actor: Actor { id: id.to_owned(), attributes: attributes.collect::<BTreeMap<_, _>>() },
            scope: "local".to_owned(),
            ..Message::default()
        }
    }

    #[test]
    fn event_filters_match_like_docker() {
        let labelled = [("image", "nginx:1.27"), ("name", "web"), ("tier", "front"), ("exitCode", "1")];
        let events = [
            event("container", "die", "c0ffee", &labelled),
            event("container", "exec_create: sh -c ls", "c0ffee", &labelled),
            event("image", "pull", "nginx:1.27", &[("name", "nginx")]),
            event("network", "connect", "beef", &[("container", "c0ffee"), ("name", "web-net")]),
        ];
        let pass = |pairs: &[(&str, &str)]| {
            let mut filters = Filters::default();
            pairs.iter().for_each(|(key, value)| filters.add(*key, *value));
            validate_filters(&filters).unwrap();
            (0..events.len()).filter(|index| matches_filters(&filters, &events[*index])).collect::<Vec<_>>()
        };
        for (filters, passed) in [
            (&[][..], &[0, 1, 2, 3][..]),
            (&[("container", "web")], &[0, 1]),
            (&[("container", "we")], &[0, 1]),
            (&[("container", "c0f")], &[0, 1]),
            (&[("container", "eb")], &[]),
            (&[("network", "web")], &[3]),
            (&[("type", "image"), ("type", "network")], &[2, 3]),
            (&[("event", "die")], &[0]),
            (&[("event", "di")], &[]),
            (&[("event", "exec_create")], &[1]),
            (&[("event", "exec_create"), ("event", "die")], &[0, 1]),
            (&[("event", "exec_create: sh -c ls")], &[1]),
            (&[("image", "nginx")], &[0, 1, 2]),
            (&[("image", "nginx:1.27")], &[0, 1, 2]),
            (&[("image", "nginx:1.2")], &[]),
            (&[("label", "tier=front"), ("label", "exitCode=1")], &[0, 1]),
            (&[("label", "tier=front"), ("label", "tier=back")], &[]),
            (&[("scope", "swarm")], &[]),
            (&[("container", "web"), ("event", "die")], &[0]),
        ] {
            assert_eq!(pass(filters), passed, "{filters:?}");
        }
    }

    #[test]
    fn invalid_event_filters_are_rejected() {
        for (key, value, expected) in [
            ("foo", "bar", "invalid filter 'foo'"),
            ("type", "containers", "invalid filter 'type=containers'"),
            ("scope", "global", "invalid filter 'scope=global'"),
        ] {
            let mut filters = Filters::default();
            filters.add(key, value);
            assert_eq!(validate_filters(&filters).unwrap_err().to_string(), expected);
        }
    }
}

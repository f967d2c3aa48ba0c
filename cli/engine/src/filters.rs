//! Filters for list requests. Different keys are ANDed and the values of one key are ORed, except that all labels must
//! match.
//!
//! Parsed from the CLI's `--filter` and from the Docker API's `filters` parameter, in both its forms: `{"name": ["web"]}` and `{"name":
//! {"web": true}}`. Every list validates its keys; **an invalid filter is an error, never an empty list**.

use std::collections::BTreeMap;

use regex::Regex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::error::{Error, Result};

/// All filters of one request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filters(BTreeMap<String, Vec<String>>);

impl Filters {
    /// Adds a filter.
    pub fn add(&mut self, key: impl Into<String>, value: impl Into<String>) {
        self.0.entry(key.into()).or_default().push(value.into());
    }

    /// Replaces all values of a filter key with `value`.
    pub fn set(&mut self, key: impl Into<String>, value: impl Into<String>) {
        self.0.insert(key.into(), vec![value.into()]);
    }

    /// Rejects filter keys that the request does not support.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if a key is not in `supported_keys`.
    pub fn reject_unknown_keys(&self, supported_keys: &[&str]) -> Result<()> {
        match self.0.keys().find(|key| !supported_keys.contains(&key.as_str())) {
            Some(key) => Err(Error::bad_argument(format!("invalid filter '{key}'"))),
            None => Ok(()),
        }
    }

    /// Whether any value of this filter key satisfies `predicate`; true if the filter is not set.
    pub(crate) fn any_value_matches(&self, key: &str, predicate: impl Fn(&str) -> bool) -> bool {
        self.0.get(key).is_none_or(|values| values.iter().any(|value| predicate(value)))
    }

    /// The values that the request specifies for a filter key.
    pub fn values(&self, key: &str) -> &[String] {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }

    /// Removes a key's filter and returns its values.
    pub fn take(&mut self, key: &str) -> Vec<String> {
        self.0.remove(key).unwrap_or_default()
    }

    /// Whether the labels satisfy every filter of this key.
    pub(crate) fn all_labels_match(&self, key: &str, labels: &BTreeMap<String, String>) -> bool {
        self.values(key).iter().all(|filter| match filter.split_once('=') {
            Some((name, value)) => labels.get(name).is_some_and(|label_value| label_value == value),
            None => labels.contains_key(filter),
        })
    }

    /// Whether the labels match the `label` filter and do not match `label!`, if given.
    pub(crate) fn matches_label_filters(&self, labels: &BTreeMap<String, String>) -> bool {
        self.all_labels_match("label", labels)
            && (self.values("label!").is_empty() || !self.all_labels_match("label!", labels))
    }

    /// The name matcher for a key: an exact name or a regular expression, as in Docker. Every list of named objects
    /// uses it.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] when a value is not a regular expression.
    pub fn names(&self, key: &str) -> Result<Names> {
        let compile_pattern = |value: &String| match Regex::new(value) {
            Ok(pattern) => Ok((value.clone(), pattern)),
            Err(_) => Err(invalid_filter_error(key, value)),
        };
        Ok(Names(self.0.get(key).map(|values| values.iter().map(compile_pattern).collect()).transpose()?))
    }

    /// Parses the single value of a filter key as a boolean.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if the value is not a boolean.
    pub(crate) fn flag(&self, key: &str) -> Result<Option<bool>> {
        self.values(key)
            .first()
            .map(|value| parse_go_bool(value).ok_or_else(|| invalid_filter_error(key, value)))
            .transpose()
    }

    /// Rejects values of a filter key that are not in the allowed set.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if a value is not in the allowed set.
    pub(crate) fn validate_values(&self, key: &str, allowed_values: &[&str]) -> Result<()> {
        self.validate_values_with(key, |value| allowed_values.contains(&value))
    }

    /// Rejects values of a filter key that cannot be parsed.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if a value cannot be parsed.
    pub(crate) fn validate_values_with(&self, key: &str, is_valid: impl Fn(&str) -> bool) -> Result<()> {
        match self.values(key).iter().find(|value| !is_valid(value)) {
            Some(value) => Err(invalid_filter_error(key, value)),
            None => Ok(()),
        }
    }
}

fn invalid_filter_error(key: &str, value: &str) -> Error {
    Error::bad_argument(format!("invalid filter '{key}={value}'"))
}

/// Parses a boolean as Go's `strconv.ParseBool` does.
pub fn parse_go_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// The name matcher that [`Filters::names`] returns.
#[derive(Debug, Clone)]
pub struct Names(Option<Vec<(String, Regex)>>);

impl Names {
    /// Whether the name matches; true if there is no filter.
    pub fn has(&self, name: &str) -> bool {
        self.has_any(&[name])
    }

    /// Whether any of an object's names matches; true if there is no filter.
    pub(crate) fn has_any(&self, names: &[&str]) -> bool {
        let name_matches = |name: &&str| {
            self.0.iter().flatten().any(|(exact_name, pattern)| exact_name == name || pattern.is_match(name))
        };
        self.0.is_none() || names.iter().any(name_matches)
    }
}

impl Serialize for Filters {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Filters {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Values {
            List(Vec<String>),
            Set(BTreeMap<String, bool>),
        }
        let raw_filters: BTreeMap<String, Values> = Deserialize::deserialize(deserializer)?;
        let convert_values = |filter_values: Values| match filter_values {
            Values::List(list) => list,
            Values::Set(set) => set.into_iter().filter(|(_, enabled)| *enabled).map(|(value, _)| value).collect(),
        };
        Ok(Self(raw_filters.into_iter().map(|(key, raw_values)| (key, convert_values(raw_values))).collect()))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::ErrorKind;

    fn filters(pairs: &[(&str, &str)]) -> Filters {
        let mut filters = Filters::default();
        for (key, value) in pairs {
            filters.add(*key, *value);
        }
        filters
    }

    #[test]
    fn filter_values_match_any_and_label_filters_match_all() {
        let filters = filters(&[("name", "a"), ("name", "b"), ("label", "x"), ("label", "y=1")]);
        assert!(filters.any_value_matches("name", |value| value == "b"));
        assert!(!filters.any_value_matches("name", |value| value == "c"));
        assert!(filters.any_value_matches("other", |_| false));
        let labels = BTreeMap::from([("x".to_owned(), String::new()), ("y".to_owned(), "1".to_owned())]);
        assert!(filters.all_labels_match("label", &labels));
        assert!(!filters.all_labels_match("label", &BTreeMap::new()));
        filters.reject_unknown_keys(&["name", "label"]).unwrap();
        let refused = filters.reject_unknown_keys(&["label"]).unwrap_err();
        assert_eq!((refused.to_string().as_str(), refused.kind()), ("invalid filter 'name'", ErrorKind::BadArgument));
    }

    #[test]
    fn name_filters_are_regular_expressions() {
        let matches = |pattern: &str, name: &str| filters(&[("name", pattern)]).names("name").unwrap().has(name);
        for (pattern, name, expected) in [
            ("^web$", "web", true),
            ("^web$", "web2", false),
            ("^web$", "myweb", false),
            ("web", "myweb2", true),
            ("^web", "web2", true),
            ("web$", "web2", false),
            ("w.b", "wub", true),
            ("^(web|db)$", "db", true),
            ("^(web|db)$", "db2", false),
        ] {
            assert_eq!(matches(pattern, name), expected, "{pattern} {name}");
        }
        assert!(filters(&[("name", "^/web$")]).names("name").unwrap().has_any(&["web", "/web"]));
        assert!(Filters::default().names("name").unwrap().has("web"));
        assert!(filters(&[("name", "x"), ("name", "^web$")]).names("name").unwrap().has("web"));
    }

    #[test]
    fn invalid_filter_values_are_rejected() {
        let refused = filters(&[("name", "we[b")]).names("name").unwrap_err();
        assert_eq!(
            (refused.to_string().as_str(), refused.kind()),
            ("invalid filter 'name=we[b'", ErrorKind::BadArgument)
        );
        assert!(filters(&[("dangling", "maybe")]).flag("dangling").is_err());
        assert!(filters(&[("status", "foo")]).validate_values("status", &["running"]).is_err());
    }

    #[test]
    fn api_filters_parse_from_list_and_map_forms() {
        let expected = filters(&[("label", "a=b"), ("status", "running")]);
        for text in [
            r#"{"label":["a=b"],"status":["running"]}"#,
            r#"{"label":{"a=b":true,"c":false},"status":{"running":true}}"#,
        ] {
            assert_eq!(serde_json::from_str::<Filters>(text).unwrap(), expected, "{text}");
        }
        assert_eq!(serde_json::to_string(&expected).unwrap(), r#"{"label":["a=b"],"status":["running"]}"#);
    }
}

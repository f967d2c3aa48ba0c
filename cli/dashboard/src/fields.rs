//! Flattens specs and their changes into rows, and hides the values that may contain credentials. No I/O.

use serde_json::{Map, Value, json};
use skep_engine::swarm::stacks::Change;

use crate::redaction::HIDDEN;

/// Values in or below these fields are hidden. Compose files interpolate passwords into all of them.
const SENSITIVE_FIELDS: [&str; 11] =
    ["Env", "Command", "Args", "Cmd", "Test", "PreHook", "PostHook", "Labels", "Options", "DriverOpts", "Data"];
/// The labels that `stack deploy` adds.
const STACK_LABELS: [&str; 2] = ["Labels.com.docker.stack.namespace", "Labels.com.docker.stack.image"];
/// Route options that may contain credentials. The text of a route is hidden after the first such option.
const SENSITIVE_ROUTE_OPTIONS: [&str; 2] = ["header", "forward-auth"];

/// Whether the dashboard sends the browser those spec values that may contain credentials.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Visibility {
    Hidden,
    Revealed,
}

impl Visibility {
    fn apply(self, path: &str, value: Option<&Value>) -> Value {
        let Some(value) = value else { return Value::Null };
        if self == Self::Revealed || STACK_LABELS.contains(&path.trim_start_matches("TaskTemplate.ContainerSpec.")) {
            return value.clone();
        }
        match value {
            _ if path.split(['.', '[']).any(|name| SENSITIVE_FIELDS.contains(&name)) => json!(HIDDEN),
            Value::String(route) if path.starts_with("Routes[") => json!(hide_route_options(route)),
            _ => value.clone(),
        }
    }
}

fn hide_route_options(route: &str) -> String {
    let mut redacted_route = String::new();
    for part in route.split_inclusive('=') {
        redacted_route += part;
        let name = part.strip_suffix('=').unwrap_or_default().trim_end().to_ascii_lowercase();
        if SENSITIVE_ROUTE_OPTIONS.iter().any(|option| name.ends_with(option)) {
            return redacted_route + HIDDEN;
        }
    }
    redacted_route
}

/// Returns one table row for each field of the spec that is set.
pub(crate) fn list_fields(spec: &Value, visibility: Visibility) -> Vec<Value> {
    let to_row = |(path, value): (&String, _)| json!({ "field": path, "value": visibility.apply(path, Some(value)) });
    flatten("", spec).iter().map(to_row).collect()
}

/// One row for each field that differs, even if both of its values are hidden.
pub(crate) fn list_changes(change: &Change, visibility: Visibility) -> Vec<Value> {
    let (before, after) = (flatten(&change.field, &change.before), flatten(&change.field, &change.after));
    let to_row = |path: &str, before, after| {
        let [before, after] = [before, after].map(|value| visibility.apply(path, value));
        json!({ "field": path, "before": before, "after": after })
    };
    // Only the order of the environment variables has changed.
    if before == after && is_environment(&change.field) {
        return vec![to_row(&change.field, Some(&change.before), Some(&change.after))];
    }
    let paths = before.keys().chain(after.keys().filter(|path| !before.contains_key(*path)));
    let changed_paths = paths.filter(|path| before.get(*path) != after.get(*path));
    changed_paths.map(|path| to_row(path, before.get(path), after.get(path))).collect()
}

fn is_environment(path: &str) -> bool {
    path.rsplit('.').next() == Some("Env")
}

/// The scalars and lists of strings in `value`, by their paths. Each variable and each route is a field of its own.
fn flatten(path: &str, value: &Value) -> Map<String, Value> {
    let join_path = |name: &str| if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
    match value {
        Value::Null => Map::new(),
        // A service's global modes are empty JSON objects, so they are shown as `true`.
        Value::Object(fields) if fields.is_empty() && path.starts_with("Mode.") => flatten(path, &json!(true)),
        Value::Object(fields) => fields.iter().flat_map(|(name, value)| flatten(&join_path(name), value)).collect(),
        Value::Array(variables) if is_environment(path) => {
            let variable_to_field = |variable: &str| match variable.split_once('=') {
                Some((name, value)) => (join_path(name), json!(value)),
                None => (join_path(variable), json!("(no value)")),
            };
            variables.iter().filter_map(Value::as_str).map(variable_to_field).collect()
        }
        Value::Array(items) if path == "Routes" || items.is_empty() || !items.iter().all(Value::is_string) => {
            items.iter().enumerate().flat_map(|(index, item)| flatten(&format!("{path}[{index}]"), item)).collect()
        }
        _ => Map::from_iter([(path.to_owned(), value.clone())]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn diff(field: &str, before: Value, after: Value, visibility: Visibility) -> Value {
        list_changes(&Change { field: field.to_owned(), before, after }, visibility).into()
    }

    #[test]
    fn dashboard_hides_credentials_in_specs_and_diffs_at_any_depth() {
        let spec = json!({
            "Labels": { "traefik.http.middlewares.a.basicauth.users": "s3cret" },
            "Routes": ["host=a.example,\"request-header=Key:a,s3cret\"", "host=b,forward-auth=http://u:s3cret@c"],
            "VolumeBackups": [{ "PreHook": ["s3cret"], "PostHook": ["s3cret"] }],
            "TaskTemplate": {
                "LogDriver": { "Options": { "token": "s3cret" } },
                "Networks": [{ "DriverOpts": { "key": "s3cret" } }],
                "ContainerSpec": {
                    "Image": "redis",
                    "Env": ["PASSWORD=s3cret=s3cret"],
                    "Command": ["s3cret"],
                    "Args": ["--requirepass", "s3cret"],
                    "Healthcheck": { "Test": ["CMD", "s3cret"] },
                    "PostStart": [{ "Cmd": ["s3cret"], "Env": ["A=s3cret"] }],
                    "Mounts": [{ "VolumeOptions": { "DriverConfig": { "Options": { "o": "password=s3cret" } } } }],
                },
            },
        });
        let count = |value: &Value| value.to_string().matches("s3cret").count();
        assert_eq!(count(&list_fields(&spec, Visibility::Revealed).into()), count(&spec));
        let hidden = Value::from(list_fields(&spec, Visibility::Hidden));
        assert_eq!(count(&hidden), 0, "{hidden}");
        assert!(["redis", "Env.PASSWORD", "host=a.example"].iter().all(|text| hidden.to_string().contains(text)));
        for field in ["Labels", "Routes", "VolumeBackups", "TaskTemplate", "TaskTemplate.LogDriver.Options.token"] {
            let value = field.split('.').fold(&spec, |value, name| &value[name]);
            assert_eq!(count(&diff(field, value.clone(), Value::Null, Visibility::Hidden)), 0, "{field}");
            assert_eq!(count(&diff(field, Value::Null, value.clone(), Visibility::Revealed)), count(value), "{field}");
        }
    }

    #[test]
    fn dashboard_redacted_diff_names_changed_env_variables() {
        let rows = diff("Env", json!(["A=1", "B=1", "C=1"]), json!(["A=1", "B=2", "D"]), Visibility::Hidden);
        let expected = json!([
            { "field": "Env.B", "before": HIDDEN, "after": HIDDEN },
            { "field": "Env.C", "before": HIDDEN, "after": null },
            { "field": "Env.D", "before": null, "after": HIDDEN },
        ]);
        assert_eq!(rows, expected);
        let reordered = diff("Env", json!(["A=1", "B=1"]), json!(["B=1", "A=1"]), Visibility::Hidden);
        assert_eq!(reordered, json!([{ "field": "Env", "before": HIDDEN, "after": HIDDEN }]));
    }

    #[test]
    fn dashboard_omits_empty_spec_fields_except_global_mode() {
        let fields = list_fields(&json!({ "Labels": {}, "After": [], "Mode": { "Global": {} } }), Visibility::Hidden);
        assert_eq!(fields, [json!({ "field": "Mode.Global", "value": true })]);
    }
}

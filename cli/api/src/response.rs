//! Helpers for JSON responses whose fields depend on the API version.

use serde::Serialize;
use serde_json::Value;

pub(crate) fn to_json_value(response: &impl Serialize) -> Value {
    serde_json::to_value(response).unwrap_or_default()
}

/// Removes `fields` from a JSON object.
pub(crate) fn remove_fields(response: &mut Value, fields: &[&str]) {
    if let Value::Object(object) = response {
        object.retain(|name, _| !fields.contains(&name.as_str()));
    }
}

/// Removes those of `fields` that are null or empty.
pub(crate) fn remove_empty_fields(response: &mut Value, fields: &[&str]) {
    if let Value::Object(object) = response {
        object.retain(|name, value| !fields.contains(&name.as_str()) || !is_empty(value));
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn remove_fields_and_remove_empty_fields_keep_unlisted_json_keys() {
        let mut response = json!({"a": 0, "b": null, "c": "", "d": [], "e": {}, "f": "f", "g": null});
        remove_empty_fields(&mut response, &["a", "b", "c", "d", "e", "f"]);
        assert_eq!(response.to_string(), r#"{"a":0,"f":"f","g":null}"#);
        remove_fields(&mut response, &["a", "g", "h"]);
        assert_eq!(response, json!({"f": "f"}));
    }
}

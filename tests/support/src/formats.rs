//! Compatibility test support for the files and messages that other releases write.
//!
//! Used by tests, also of `runtime`, with the append-only samples in `tests/formats`: code that renames a field must
//! still read the old name.

#![allow(clippy::unwrap_used)]

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Parses a JSON text. Panics if any part of it has no effect on the parsed value.
#[track_caller]
pub fn read<T: DeserializeOwned + Serialize>(text: &str) -> T {
    let written: Value = serde_json::from_str(text).unwrap();
    let value: T = serde_json::from_str(text).unwrap();
    let complete = serde_json::to_value(&value).unwrap();
    let is_unread = |pointer: &String| {
        let rest = serde_json::from_value::<T>(without(&written, pointer));
        rest.is_ok_and(|rest| serde_json::to_value(&rest).unwrap() == complete)
    };
    let unread: Vec<String> = json_pointers(&written).into_iter().filter(is_unread).collect();
    assert!(unread.is_empty(), "nobody reads {unread:?}");
    value
}

/// Panics if `value` serializes differently from `text`, which other releases rely on.
#[track_caller]
pub fn is_written<T: Serialize>(value: &T, text: &str) {
    let (now, before) = (serde_json::to_value(value).unwrap(), serde_json::from_str::<Value>(text).unwrap());
    for pointer in json_pointers(&before) {
        assert_eq!(now.pointer(&pointer), before.pointer(&pointer), "{pointer}");
    }
}

/// JSON pointers (RFC 6901) to all scalar values.
fn json_pointers(value: &Value) -> Vec<String> {
    let prefixed = |name: &str, inner: &Value| -> Vec<String> {
        let name = name.replace('/', "~1");
        json_pointers(inner).iter().map(|pointer| format!("/{name}{pointer}")).collect()
    };
    match value {
        Value::Object(fields) => fields.iter().flat_map(|(name, inner)| prefixed(name, inner)).collect(),
        Value::Array(items) => {
            items.iter().enumerate().flat_map(|(index, inner)| prefixed(&index.to_string(), inner)).collect()
        }
        _ => vec![String::new()],
    }
}

fn without(document: &Value, pointer: &str) -> Value {
    let Some((parent, name)) = pointer.rsplit_once('/') else { return Value::Null };
    let mut rest = document.clone();
    match rest.pointer_mut(parent) {
        Some(Value::Object(fields)) => _ = fields.remove(&name.replace("~1", "/")),
        Some(Value::Array(items)) => _ = items.remove(name.parse().unwrap()),
        _ => {}
    }
    rest
}

//! Compatibility test support for the files and messages that other releases write.
//!
//! Used by tests, also of `runtime`, with the append-only samples in `tests/formats`: code that renames a field must
//! still read the old name.

#![allow(clippy::unwrap_used)]

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// The value in a text of JSON. Panics where a part of it makes no difference.
#[track_caller]
pub fn read<T: DeserializeOwned + Serialize>(text: &str) -> T {
    let written: Value = serde_json::from_str(text).unwrap();
    let value: T = serde_json::from_str(text).unwrap();
    let whole = serde_json::to_value(&value).unwrap();
    let is_unread = |place: &String| {
        let rest = serde_json::from_value::<T>(without(&written, place));
        rest.is_ok_and(|rest| serde_json::to_value(&rest).unwrap() == whole)
    };
    let unread: Vec<String> = places(&written).into_iter().filter(is_unread).collect();
    assert!(unread.is_empty(), "nobody reads {unread:?}");
    value
}

/// Panics where a value is written otherwise than in a text that others go by.
#[track_caller]
pub fn is_written<T: Serialize>(value: &T, text: &str) {
    let (now, before) = (serde_json::to_value(value).unwrap(), serde_json::from_str::<Value>(text).unwrap());
    for place in places(&before) {
        assert_eq!(now.pointer(&place), before.pointer(&place), "{place}");
    }
}

/// JSON pointers (RFC 6901) to all that is neither an object nor a list.
fn places(value: &Value) -> Vec<String> {
    let below = |name: &str, inner: &Value| -> Vec<String> {
        let name = name.replace('/', "~1");
        places(inner).iter().map(|place| format!("/{name}{place}")).collect()
    };
    match value {
        Value::Object(fields) => fields.iter().flat_map(|(name, inner)| below(name, inner)).collect(),
        Value::Array(items) => {
            items.iter().enumerate().flat_map(|(index, inner)| below(&index.to_string(), inner)).collect()
        }
        _ => vec![String::new()],
    }
}

fn without(whole: &Value, place: &str) -> Value {
    let Some((parent, name)) = place.rsplit_once('/') else { return Value::Null };
    let mut rest = whole.clone();
    match rest.pointer_mut(parent) {
        Some(Value::Object(fields)) => _ = fields.remove(&name.replace("~1", "/")),
        Some(Value::Array(items)) => _ = items.remove(name.parse().unwrap()),
        _ => {}
    }
    rest
}

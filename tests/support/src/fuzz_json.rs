//! Generators of malformed JSON for fuzz tests: valid values, corrupted in some places.
//!
//! `make fuzz` runs many more cases. A failing one is saved in `proptest-regressions`, and tried first from then on.

#![allow(clippy::panic)]

use std::panic::Location;

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};

/// Passes many corrupted values to `target`, which panics on a violation.
#[track_caller]
pub fn each(valid: &Value, target: impl Fn(Value)) {
    let mut runner = TestRunner::new(ProptestConfig::with_source_file(Location::caller().file()));
    let result = runner.run(&spoiled(valid.clone()), |value| {
        target(value);
        Ok(())
    });
    if let Err(failure) = result {
        panic!("{failure}");
    }
}

/// Strings that have, or once had, a special meaning somewhere.
const WORDS: &[&str] = &[
    "",
    "\0",
    "a\0b",
    "\r\nX: y",
    "\u{202e}",
    "..",
    "../../etc",
    "/",
    "/dev/null",
    "/proc/self",
    ":",
    "::::",
    "=",
    "=a",
    "a=",
    "{{.}}",
    "%s%n",
    "-1",
    "0",
    "64",
    "1e999",
    "NaN",
    "99999999999999999999",
    "99999999999999999999t",
    "0-65535",
    "65535-1/tcp",
    "1-70000/udp",
    "99999999999999999999/tcp",
    "80/",
    "256.1.1.1",
    "::1",
    "fe80::1%eth0",
    "sha256:",
    "container:",
    "container:a",
    "host",
    "none",
    "default",
    "always",
    "SIG99",
    "seccomp=/",
    "label=disable",
    "size=99999999999999999999t",
    "rw,exec,mode=99999999",
];

/// A value that is invalid for most fields.
fn strange() -> impl Strategy<Value = Value> {
    let numbers = vec![
        json!(0),
        json!(-1),
        json!(0.1),
        json!(i32::MAX),
        json!(u32::MAX),
        json!(i64::MIN),
        json!(i64::MAX),
        json!(u64::MAX),
        json!(f64::MAX),
    ];
    prop_oneof![
        8 => select(WORDS).prop_map(Value::from),
        6 => select(numbers),
        2 => select(vec![json!(null), json!(true), json!([]), json!({}), json!(["a", 1, null]), json!({"a": {"b": 1}})]),
        1 => (1_usize..1 << 17).prop_map(|length| Value::from("a".repeat(length))),
        1 => (1_usize..200, any::<bool>()).prop_map(|(depth, is_list)| {
            (0..depth).fold(Value::Null, |inner, _| if is_list { json!([inner]) } else { json!({ "a": inner }) })
        }),
    ]
}

/// The number of nodes in a JSON value, including the root.
fn count(value: &Value) -> usize {
    let parts: usize = match value {
        Value::Array(items) => items.iter().map(count).sum(),
        Value::Object(fields) => fields.values().map(count).sum(),
        _ => 0,
    };
    1 + parts
}

/// The node of `value` at `index`.
fn part(value: &mut Value, index: usize) -> &mut Value {
    if index == 0 {
        return value;
    }
    let parts: Vec<&mut Value> = match value {
        Value::Array(items) => items.iter_mut().collect(),
        Value::Object(fields) => fields.values_mut().collect(),
        _ => Vec::new(),
    };
    let mut before = 1;
    for found in parts {
        let size = count(found);
        if index < before + size {
            return part(found, index - before);
        }
        before += size;
    }
    panic!("there is no part {index}")
}

fn spoiled(valid: Value) -> impl Strategy<Value = Value> {
    let damage = (any::<Index>(), any::<bool>(), select(WORDS), strange());
    proptest::collection::vec(damage, 1..4).prop_map(move |damages| {
        let mut body = valid.clone();
        for (position, is_more, name, value) in damages {
            let position = position.index(count(&body));
            match part(&mut body, position) {
                Value::Object(fields) if is_more => _ = fields.insert(name.to_owned(), value),
                Value::Array(items) if is_more => items.push(value),
                found => *found = value,
            }
        }
        body
    })
}

//! Removes what may be a credential from all that a read-only page gets. Logs are not redacted.
//!
//! An error text may be about a spec that the swarm no longer has, so it cannot be compared with the values of variables. Instead, the parts
//! of a text are hidden that skep has not written itself.

use std::sync::LazyLock;

use axum::body::to_bytes;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use regex::Regex;
use serde_json::Value;

pub(crate) const HIDDEN: &str = "(hidden)";

/// What is hidden in any text, and what takes its place.
#[expect(clippy::unwrap_used, reason = "the patterns are constants, which a test compiles")]
static FOREIGN_PARTS: LazyLock<[(Regex, &str); 4]> = LazyLock::new(|| {
    [
        // The output of a health check or a hook.
        (r"(?s)(unhealthy container|failed \([^()]*\)): .*", "$1: (hidden)"),
        // A quotation. It may contain quotes itself, or be cut off.
        (r#"(?s)"(?:.*"|.*)"#, HIDDEN),
        (r"(?s)\B'(?:.*'|.*)", HIDDEN),
        // All of a URL but its host.
        (r"(\w://)(?:\S*@)?([\w.:\[\]-]*)\S*", "$1$2"),
    ]
    .map(|(pattern, replacement)| (Regex::new(pattern).unwrap(), replacement))
});

/// Redacts every text in `value`.
pub(crate) fn redact(value: &mut Value) {
    match value {
        Value::String(text) => {
            for (pattern, replacement) in FOREIGN_PARTS.iter() {
                *text = pattern.replace_all(text, *replacement).into_owned();
            }
        }
        Value::Array(items) => items.iter_mut().for_each(redact),
        Value::Object(fields) => {
            for (name, value) in fields {
                match (name.as_str(), value) {
                    // Log lines, and what the user has written for a release's readers.
                    ("log" | "note", _) => {}
                    ("labels" | "Labels", Value::Object(labels)) => {
                        labels.values_mut().for_each(|label| *label = HIDDEN.into())
                    }
                    (_, value) => redact(value),
                }
            }
        }
        _ => {}
    }
}

/// The middleware that applies [`redact`] to each JSON response.
pub(crate) async fn redact_response(response: Response) -> Response {
    if response.headers().get(header::CONTENT_TYPE).is_none_or(|kind| kind != "application/json") {
        return response;
    }
    let (status, body) = (response.status(), to_bytes(response.into_body(), usize::MAX).await);
    let Some(mut value) = body.ok().and_then(|body| serde_json::from_slice(&body).ok()) else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    redact(&mut value);
    (status, axum::Json(value)).into_response()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn text_keeps_only_what_skep_has_written() {
        for (text, expected) in [
            (r#"exec: "mysql -p\"s3cret\"": executable file not found"#, "exec: (hidden): executable file not found"),
            (r#"exec: "s3cret, which is cut o"#, "exec: (hidden)"),
            ("unknown option 'it's s3cret' for the task's log", "unknown option (hidden)s log"),
            ("task: unhealthy container: s3cret\ns3cret", "task: unhealthy container: (hidden)"),
            ("the pre-hook failed (exit code 1): s3cret", "the pre-hook failed (exit code 1): (hidden)"),
            (
                "forward-auth=https://user:s3cret@login:8443/check?key=s3cret allow",
                "forward-auth=https://login:8443 allow",
            ),
            ("a task's process was killed: see `skep node top`", "a task's process was killed: see `skep node top`"),
        ] {
            let mut value = json!({ "rows": [{ "error": text }] });
            redact(&mut value);
            assert_eq!(value["rows"][0]["error"], expected);
        }
    }

    #[test]
    fn labels_keep_their_names_and_logs_their_text() {
        let mut value = json!({ "labels": { "key": "s3cret" }, "log": ["GET \"/\""] });
        redact(&mut value);
        assert_eq!(value, json!({ "labels": { "key": HIDDEN }, "log": ["GET \"/\""] }));
    }
}

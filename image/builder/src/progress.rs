//! The progress of a build, in BuildKit's terms: steps, counters, log output, and the place of an error.

use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::{Value, json};

/// One progress update of a build.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BuildProgress {
    /// Steps that have started, progressed or finished.
    pub steps: Vec<BuildStep>,
    /// Step counters: data sent, fetched or written.
    pub counts: Vec<StepCount>,
    /// Log output of steps.
    pub output: Vec<StepOutput>,
    /// Dockerfile warnings, as pairs of step and message.
    pub warnings: Vec<(String, String)>,
    /// The lines of the Dockerfile at which the build has failed.
    pub place: Option<String>,
}

/// A step of a build.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BuildStep {
    /// The step's unique ID.
    pub id: String,
    /// The step's name, as written in the Dockerfile.
    pub name: String,
    /// The steps that this step depends on.
    pub inputs: Vec<String>,
    /// Whether the result came from the cache.
    pub is_cached: bool,
    /// When the step started; a step may restart.
    pub started: Option<Timestamp>,
    /// When the step ended.
    pub completed: Option<Timestamp>,
    /// The error message, if the step failed.
    pub error: String,
}

/// A progress counter of a step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StepCount {
    /// The build step that this counter belongs to.
    pub step: String,
    /// The name of the counter.
    pub name: String,
    /// The amount of work done so far, such as bytes transferred, out of `total`.
    pub current: u64,
    /// The expected total; 0 if unknown.
    pub total: u64,
    /// The time at which BuildKit reported this progress value.
    pub at: Option<Timestamp>,
    /// The start time of the work that this progress counter tracks, such as a layer download.
    pub started: Option<Timestamp>,
    /// The completion time of the work that this progress counter tracks; `None` while it is still running.
    pub completed: Option<Timestamp>,
}

/// Log output of a step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StepOutput {
    /// The build step that wrote this output.
    pub step: String,
    /// When the output was written.
    pub at: Option<Timestamp>,
    /// The file descriptor that the output was written to.
    pub stream: i64,
    /// The output; not always whole lines.
    pub text: Vec<u8>,
}

impl BuildProgress {
    /// The update as one JSON object, in the machine-readable format of BuildKit's own client.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let format_time = |time: Option<Timestamp>| time.map(|time| time.to_string());
        let steps = self.steps.iter().map(|step| {
            remove_empty_json_fields(json!({
                "digest": step.id, "inputs": step.inputs, "name": step.name, "started": format_time(step.started),
                "completed": format_time(step.completed), "cached": step.is_cached, "error": step.error,
            }))
        });
        let counts = self.counts.iter().map(|count| {
            remove_empty_json_fields(json!({
                "id": count.name, "vertex": count.step, "current": count.current, "total": count.total,
                "timestamp": format_time(count.at), "started": format_time(count.started), "completed": format_time(count.completed),
            }))
        });
        let output = self.output.iter().map(|output| {
            remove_empty_json_fields(json!({
                "vertex": output.step, "stream": output.stream, "data": STANDARD.encode(&output.text),
                "timestamp": format_time(output.at),
            }))
        });
        let warnings = self.warnings.iter();
        let warnings =
            warnings.map(|(step, message)| json!({ "vertex": step, "level": 1, "short": STANDARD.encode(message) }));
        remove_empty_json_fields(json!({
            "vertexes": steps.collect::<Vec<_>>(), "statuses": counts.collect::<Vec<_>>(),
            "logs": output.collect::<Vec<_>>(), "warnings": warnings.collect::<Vec<_>>(),
        }))
    }
}

/// Removes empty fields from an object, like Go's `omitempty`.
fn remove_empty_json_fields(mut object: Value) -> Value {
    if let Value::Object(fields) = &mut object {
        fields.retain(|_, value| {
            !matches!(value, Value::Null | Value::Bool(false)) && *value != "" && *value != json!([])
        });
    }
    object
}

/// Shows some lines of a Dockerfile, marked, between their neighbours.
#[must_use]
pub fn format_excerpt(file_name: &str, text: &str, marked: RangeInclusive<usize>) -> String {
    const CONTEXT_LINES: usize = 2;
    let shown = marked.start().saturating_sub(CONTEXT_LINES)..=marked.end().saturating_add(CONTEXT_LINES);
    let lines = (1..).zip(text.lines()).filter(|(number, _)| shown.contains(number)).map(|(number, line)| {
        let marker = if marked.contains(&number) { ">>>" } else { "   " };
        format!(" {number:3} | {marker} {line}\n")
    });
    let separator = "-".repeat(20);
    format!("{file_name}:{}\n{separator}\n{}{separator}\n", marked.start(), lines.collect::<String>())
}

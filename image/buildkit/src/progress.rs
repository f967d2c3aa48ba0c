//! Build progress from BuildKit: steps, transfer counters, log output, warnings and the source location of an error.

use std::collections::HashMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bollard_buildkit_proto::google;
use bollard_buildkit_proto::moby::buildkit::v1::StatusResponse;
use jiff::Timestamp;
use prost::Message;
use serde::Deserialize;
use serde_json::{Map, Value};
use skep_builder::{BuildProgress, BuildStep, StepCount, StepOutput, format_excerpt};
use tonic::Status;

/// The type of the error detail that holds the source location; its value is JSON.
const SOURCE_TYPE_URL: &str = "github.com/moby/buildkit/errdefs.Source+json";

/// Converts a status update of BuildKit.
pub(crate) fn to_progress(status: StatusResponse) -> BuildProgress {
    let to_u64 = |number: i64| u64::try_from(number).unwrap_or_default();
    let build_steps = status.vertexes.into_iter().map(|step| BuildStep {
        id: step.digest,
        name: step.name,
        inputs: step.inputs,
        is_cached: step.cached,
        started: to_timestamp(step.started),
        completed: to_timestamp(step.completed),
        error: step.error,
    });
    let step_counters = status.statuses.into_iter().map(|vertex_status| StepCount {
        step: vertex_status.vertex,
        name: vertex_status.id,
        current: to_u64(vertex_status.current),
        total: to_u64(vertex_status.total),
        at: to_timestamp(vertex_status.timestamp),
        started: to_timestamp(vertex_status.started),
        completed: to_timestamp(vertex_status.completed),
    });
    let output = status.logs.into_iter().map(|log| StepOutput {
        step: log.vertex,
        at: to_timestamp(log.timestamp),
        stream: log.stream,
        text: log.msg,
    });
    let warnings = status.warnings.into_iter();
    let warnings = warnings.map(|warning| (warning.vertex, String::from_utf8_lossy(&warning.short).into_owned()));
    BuildProgress {
        steps: build_steps.collect(),
        counts: step_counters.collect(),
        output: output.collect(),
        warnings: warnings.collect(),
        place: None,
    }
}

/// Decodes BuildKit's exporter response, in which some values are base64 JSON, to the form that Docker's clients write.
pub(crate) fn decode_exporter_response(response: HashMap<String, String>) -> Map<String, Value> {
    let decode_json = |text: &str| {
        let value: Value = serde_json::from_slice(&STANDARD.decode(text).ok()?).ok()?;
        (value.is_object() || value.is_array()).then_some(value)
    };
    response.into_iter().map(|(key, text)| (key, decode_json(&text).unwrap_or(Value::String(text)))).collect()
}

fn to_timestamp(time: Option<google::protobuf::Timestamp>) -> Option<Timestamp> {
    time.and_then(|time| Timestamp::new(time.seconds, time.nanos).ok())
}

/// The part of a Dockerfile that an error is about.
#[derive(Deserialize)]
struct Source {
    info: SourceInfo,
    ranges: Vec<Range>,
}

#[derive(Deserialize)]
struct SourceInfo {
    filename: String,
    /// The whole file, in base64.
    data: String,
}

#[derive(Deserialize)]
struct Range {
    start: Position,
    end: Position,
}

#[derive(Deserialize)]
struct Position {
    #[serde(default)]
    line: usize,
}

/// The Dockerfile lines that an error refers to, if it has a source location.
pub(crate) fn dockerfile_excerpt_for_error(failure: &Status) -> Option<String> {
    let details = google::rpc::Status::decode(failure.details()).ok()?.details;
    // The last source location is the innermost.
    let mut sources = details.iter().rev().filter(|detail| detail.type_url == SOURCE_TYPE_URL);
    sources.find_map(|detail| format_dockerfile_excerpt(&serde_json::from_slice(&detail.value).ok()?))
}

/// Formats the failing Dockerfile lines with surrounding context, as Docker does.
fn format_dockerfile_excerpt(source: &Source) -> Option<String> {
    let text = STANDARD.decode(&source.info.data).ok()?;
    let text = String::from_utf8_lossy(&text);
    let first_line = source.ranges.iter().map(|range| range.start.line).min()?;
    let last_line = source.ranges.iter().map(|range| range.end.line.max(range.start.line)).max()?;
    Some(format_excerpt(&source.info.filename, &text, first_line..=last_line))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn build_progress_json_uses_buildkit_format() {
        let step =
            BuildStep { id: "sha256:a".to_owned(), started: Some(Timestamp::UNIX_EPOCH), ..BuildStep::default() };
        let output =
            StepOutput { step: "sha256:a".to_owned(), stream: 1, text: b"hi".to_vec(), ..StepOutput::default() };
        let progress = BuildProgress { steps: vec![step], output: vec![output], ..BuildProgress::default() };
        let expected = serde_json::json!({
            "vertexes": [{"digest": "sha256:a", "started": "1970-01-01T00:00:00Z"}],
            "logs": [{"vertex": "sha256:a", "stream": 1, "data": "aGk="}],
        });
        assert_eq!(progress.to_json(), expected);
        let digest = ("containerimage.digest".to_owned(), "sha256:b".to_owned());
        let descriptor = ("containerimage.descriptor".to_owned(), STANDARD.encode(r#"{"size":1}"#));
        let expected =
            serde_json::json!({"containerimage.digest": "sha256:b", "containerimage.descriptor": {"size": 1}});
        assert_eq!(Value::Object(decode_exporter_response(HashMap::from([digest, descriptor]))), expected);
    }

    #[test]
    fn build_error_shows_failing_dockerfile_lines() {
        let data = STANDARD.encode("FROM a\n\nRUN b\nRUN c\n\n\nRUN d\n");
        let source = serde_json::json!({
            "info": {"filename": "Dockerfile", "data": data, "language": "Dockerfile"},
            "ranges": [{"start": {"line": 4, "character": 1}, "end": {"line": 4}}],
        });
        let detail =
            google::protobuf::Any { type_url: SOURCE_TYPE_URL.to_owned(), value: source.to_string().into_bytes() };
        let other = google::protobuf::Any { type_url: "x".to_owned(), value: Vec::new() };
        let details = google::rpc::Status { details: vec![other, detail], ..Default::default() };
        let status = Status::with_details(Code::Unknown, "exit code: 1", details.encode_to_vec().into());
        let rule = "-".repeat(20);
        let expected = format!(
            "Dockerfile:4\n{rule}\n   2 |     \n   3 |     RUN b\n   4 | >>> RUN c\n   5 |     \n   6 |     \n{rule}\n"
        );
        assert_eq!(dockerfile_excerpt_for_error(&status), Some(expected));
        assert_eq!(dockerfile_excerpt_for_error(&Status::unknown("no")), None);
    }
}

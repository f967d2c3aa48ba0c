//! Exports the agent's traces over OTLP, configured by the standard OpenTelemetry environment variables.
//!
//! Each span with the target [`TRACED`] is exported when it ends, with the fields of its enclosing spans. All work for
//! a task forms one trace, across nodes and agents: the trace ID is derived from the task ID.
//!
//! Export never blocks the agent: spans that cannot be sent for a while are lost, as are the last seconds before an
//! agent exits.

use std::env;
use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Error, Result, bail};
use opentelemetry::trace::{SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_otlp::{OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::{BatchSpanProcessor, SpanData, SpanEvents, SpanExporter, SpanLinks, SpanProcessor};
use reqwest::blocking::Client;
use skep_engine::TRACED;
use skep_http::{ClientSettings, Resolver};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use crate::context;

/// The key in the agent's list of failed features that reports a failure to export OpenTelemetry traces.
pub(crate) const FEATURE: &str = "traces";
/// The protocol for exporting traces.
const PROTOCOL: &str = "http/protobuf";
/// The span field with the task ID.
const TASK: &str = "task.id";
/// The span field with the error.
const ERROR: &str = "error";

/// The tracing layer that exports spans.
pub(crate) struct Traces(BatchSpanProcessor);

/// The first of these environment variables that is set and not empty.
fn first_env_value(names: &[&str]) -> Option<String> {
    names.iter().find_map(|name| env::var(name).ok().filter(|value| !value.is_empty()))
}

/// The OTLP trace exporter that the environment configures; `None` if it names no endpoint or disables export.
///
/// # Errors
/// The configuration is invalid or unsupported.
pub(crate) fn exporter_from_environment() -> Result<Option<Traces>> {
    let is_export_disabled = first_env_value(&["OTEL_SDK_DISABLED"])
        .is_some_and(|value| value.eq_ignore_ascii_case("true"))
        || first_env_value(&["OTEL_TRACES_EXPORTER"]).is_some_and(|value| value == "none");
    if is_export_disabled
        || first_env_value(&["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"]).is_none()
    {
        return Ok(None);
    }
    let protocol = first_env_value(&["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"]);
    if let Some(protocol) = protocol.filter(|protocol| protocol != PROTOCOL) {
        bail!(
            "traces cannot be sent by {protocol:?}: set OTEL_EXPORTER_OTLP_PROTOCOL to {PROTOCOL}, and use the \
             collector's port for it (usually 4318)"
        );
    }
    context::install_tls_provider();
    let exporter =
        opentelemetry_otlp::SpanExporter::builder().with_http().with_http_client(build_http_client()?).build();
    let exporter = exporter.context("cannot set up trace export from the OTEL_* environment variables")?;
    let mut span_processor = BatchSpanProcessor::builder(Exporter { exporter }).build();
    span_processor.set_resource(&agent_resource_attributes());
    Ok(Some(Traces(span_processor)))
}

/// The HTTP client, which trusts the same roots as registry access.
fn build_http_client() -> Result<Client> {
    let timeout = first_env_value(&["OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "OTEL_EXPORTER_OTLP_TIMEOUT"]);
    let timeout = timeout.and_then(|text| text.parse().ok()).map(Duration::from_millis);
    let timeout = timeout.unwrap_or(OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT);
    let ca_bundle = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from).filter(|path| path.exists());
    let settings = ClientSettings { certificate_directories: Vec::new(), ..ClientSettings::new(ca_bundle) };
    let tls = skep_http::tls_config_for_host("", &settings, true).map_err(Error::msg)?.for_host;
    Ok(Client::builder()
        .timeout(timeout)
        .dns_resolver(std::sync::Arc::new(Resolver::default()))
        .tls_backend_preconfigured(tls)
        .build()?)
}

/// The resource attributes that identify this agent.
fn agent_resource_attributes() -> Resource {
    let host = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
    let resource = Resource::builder_empty()
        .with_service_name("skep")
        .with_attribute(KeyValue::new("service.version", skep_engine::VERSION))
        .with_attribute(KeyValue::new("host.name", host))
        .with_detector(Box::new(EnvResourceDetector::new()));
    match first_env_value(&["OTEL_SERVICE_NAME"]) {
        Some(name) => resource.with_service_name(name).build(),
        None => resource.build(),
    }
}

/// Wraps the exporter to report when the collector does not accept traces.
#[derive(Debug)]
struct Exporter {
    exporter: opentelemetry_otlp::SpanExporter,
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let export_result = self.exporter.export(batch).await;
        const LOST: &str = "traces are lost: cannot export to OTEL_EXPORTER_OTLP_ENDPOINT";
        let liveness = skep_engine::agent::liveness();
        if let Err(error) = &export_result
            && !liveness.failed_features().contains_key(FEATURE)
        {
            tracing::warn!(%error, "{LOST}");
        }
        // Leave the error itself out, because it may quote the URL with its credentials and this text goes into alerts.
        liveness.set_feature_error(
            FEATURE,
            export_result.is_err().then(|| format!("{LOST}; the agent's log has the cause")),
        );
        export_result
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

/// The data collected for a span.
#[derive(Debug, Clone)]
struct SpanState {
    /// The trace that the span belongs to. `None` if no enclosing span is exported or belongs to a task.
    trace: Option<TraceId>,
    id: SpanId,
    /// The nearest enclosing span that is exported.
    parent: SpanId,
    started_at: SystemTime,
    fields: Vec<KeyValue>,
    error: Option<String>,
}

impl SpanState {
    fn new(enclosing_span: Option<&Self>, is_traced: bool) -> Self {
        let id = if is_traced { SpanId::from_bytes(rand::random()) } else { SpanId::INVALID };
        let parent_span_id = enclosing_span.map_or(SpanId::INVALID, |enclosing_span| {
            if enclosing_span.id == SpanId::INVALID { enclosing_span.parent } else { enclosing_span.id }
        });
        Self {
            trace: enclosing_span.and_then(|enclosing_span| enclosing_span.trace),
            id,
            parent: parent_span_id,
            started_at: SystemTime::now(),
            fields: enclosing_span.map(|enclosing_span| enclosing_span.fields.clone()).unwrap_or_default(),
            error: None,
        }
    }

    fn record_field(&mut self, field: &Field, value: String) {
        if field.name() == ERROR {
            self.error = Some(value);
            return;
        }
        if field.name() == TASK {
            let trace_id = Some(task_trace_id(&value));
            if self.trace != trace_id {
                (self.trace, self.parent) = (trace_id, SpanId::INVALID);
            }
        }
        self.fields.retain(|existing_field| existing_field.key.as_str() != field.name());
        self.fields.push(KeyValue::new(field.name(), value));
    }

    fn into_span_data(self, name: &'static str) -> SpanData {
        let (trace_id, flags) = (self.trace.unwrap_or(TraceId::INVALID), TraceFlags::SAMPLED);
        SpanData {
            span_context: SpanContext::new(trace_id, self.id, flags, false, TraceState::default()),
            parent_span_id: self.parent,
            parent_span_is_remote: false,
            span_kind: SpanKind::Internal,
            name: name.into(),
            start_time: self.started_at,
            end_time: SystemTime::now(),
            attributes: self.fields,
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: self.error.map_or(Status::Unset, Status::error),
            instrumentation_scope: InstrumentationScope::builder("skep").build(),
        }
    }
}

impl Visit for SpanState {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_field(field, value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_field(field, format!("{value:?}"));
    }
}

/// A task's trace ID: the task ID read as a base-36 number, which fits in 128 bits.
fn task_trace_id(task_id: &str) -> TraceId {
    let digits = task_id.chars().filter_map(|digit| digit.to_digit(36));
    let number = digits.fold(0_u128, |number, digit| number.wrapping_mul(36).wrapping_add(digit.into()));
    TraceId::from_bytes(number.to_be_bytes())
}

fn is_traced(metadata: &Metadata<'_>) -> bool {
    metadata.target() == TRACED
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Traces {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let parent_state = span.parent().and_then(|parent| parent.extensions().get::<SpanState>().cloned());
        let mut state = SpanState::new(parent_state.as_ref(), is_traced(attributes.metadata()));
        attributes.record(&mut state);
        // Child spans inherit the trace ID.
        if is_traced(attributes.metadata()) {
            state.trace.get_or_insert_with(|| TraceId::from_bytes(rand::random()));
        }
        span.extensions_mut().insert(state);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let mut extensions = span.extensions_mut();
        if let Some(state) = extensions.get_mut::<SpanState>() {
            values.record(state);
        }
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        let Some(span) = context.span(&id).filter(|span| is_traced(span.metadata())) else { return };
        let state = span.extensions_mut().remove::<SpanState>();
        if let Some(state) = state {
            self.0.on_end(state.into_span_data(span.name()));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    /// An exporter that stores the spans it receives.
    #[derive(Debug, Clone, Default)]
    struct RecordedSpans(Arc<Mutex<Vec<SpanData>>>);

    impl SpanExporter for RecordedSpans {
        async fn export(&self, mut batch: Vec<SpanData>) -> OTelSdkResult {
            self.0.lock().unwrap().append(&mut batch);
            Ok(())
        }
    }

    #[test]
    fn task_spans_share_one_trace_id_derived_from_task_id() {
        let exported = RecordedSpans::default();
        let processor = BatchSpanProcessor::builder(exported.clone()).build();
        let subscriber = tracing_subscriber::registry().with(Traces(processor));
        tracing::subscriber::with_default(subscriber, || {
            let _agent = tracing::info_span!("agent", node.id = "n").entered();
            for _ in 0..2 {
                let _task = tracing::info_span!("task", task.id = %"10").entered();
                let step = tracing::info_span!(target: TRACED, "prepare", error = tracing::field::Empty).entered();
                drop(tracing::info_span!(target: TRACED, "pull", image = "busybox"));
                step.record("error", "no such image");
            }
            drop(tracing::info_span!(target: TRACED, "networks"));
            tracing::dispatcher::get_default(|dispatch| {
                dispatch.downcast_ref::<Traces>().unwrap().0.force_flush().unwrap()
            });
        });
        let spans = exported.0.lock().unwrap();
        let names: Vec<&str> = spans.iter().map(|span| &*span.name).collect();
        assert_eq!(names, ["pull", "prepare", "pull", "prepare", "networks"]);
        let trace = |index: usize| spans[index].span_context.trace_id();
        assert!((0..4).all(|index| trace(index) == TraceId::from_bytes(36_u128.to_be_bytes())));
        assert!(trace(4) != trace(0) && trace(4) != TraceId::INVALID);
        assert_eq!(spans[0].parent_span_id, spans[1].span_context.span_id());
        assert_eq!(spans[1].parent_span_id, SpanId::INVALID);
        let fields = [("node.id", "n"), ("task.id", "10"), ("image", "busybox")];
        assert_eq!(spans[0].attributes, fields.map(|(name, value)| KeyValue::new(name, value)));
        assert_eq!(spans[1].status, Status::error("no such image"));
    }
}

//! Logging in runc's text and JSON formats. Engines take the last `error` line as the reason for a failure.

use std::fmt;
use std::fs::File;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use jiff::Timestamp;
use serde_json::json;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use crate::args::oci::{LogFormat, Oci};

/// Installs the logger.
///
/// # Errors
/// The file cannot be opened.
pub(super) fn install_logger(oci: &Oci) -> Result<()> {
    let writer = match &oci.log {
        Some(path) => {
            let open_result = File::options().create(true).append(true).open(path);
            BoxMakeWriter::new(Arc::new(
                open_result.with_context(|| format!("cannot open the log {}", path.display()))?,
            ))
        }
        None => BoxMakeWriter::new(std::io::stderr),
    };
    let level = if oci.debug { Level::DEBUG } else { Level::INFO };
    let log = tracing_subscriber::fmt().log_internal_errors(false);
    log.with_max_level(level).with_writer(writer).event_format(RuncFormatter(oci.log_format)).init();
    Ok(())
}

struct RuncFormatter(LogFormat);

impl<S, N> FormatEvent<S, N> for RuncFormatter
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut log_message = String::new();
        context.format_fields(Writer::new(&mut log_message), event)?;
        let level = match *event.metadata().level() {
            Level::ERROR => "error",
            Level::WARN => "warning",
            Level::INFO => "info",
            _ => "debug",
        };
        writeln!(
            writer,
            "{}",
            format_log_line(self.0, level, &log_message, &Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
        )
    }
}

fn format_log_line(format: LogFormat, level: &str, text: &str, time: &str) -> String {
    match format {
        LogFormat::Json => json!({ "level": level, "msg": text, "time": time }).to_string(),
        LogFormat::Text => format!("time={time:?} level={level} msg={text:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oci_log_lines_match_runc_text_and_json_formats() {
        let time = "2026-12-24T04:48:41Z";
        let line = |format| format_log_line(format, "error", "container does not exist", time);
        assert_eq!(
            line(LogFormat::Json),
            r#"{"level":"error","msg":"container does not exist","time":"2026-12-24T04:48:41Z"}"#
        );
        assert_eq!(line(LogFormat::Text), r#"time="2026-12-24T04:48:41Z" level=error msg="container does not exist""#);
    }
}

//! Sets up logging to stderr or the agent's log file, and trace export if it is configured.

mod queue;

use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result};
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _};

use self::queue::{FlushGuard, Queue};
use crate::format::printable::Writer;
use crate::traces::Traces;

/// The level of `-l` and `-D`, or else `default`.
pub(crate) fn resolve_log_level(asked: Option<&str>, debug: bool, default: &str) -> String {
    match asked {
        _ if debug => "debug".to_owned(),
        Some("fatal") => "error".to_owned(),
        Some(level) => level.to_owned(),
        None => default.to_owned(),
    }
}

/// Starts logging to the standard error.
pub(crate) fn init_stderr_logging(level: &str) -> Result<()> {
    init_logging_with_writer(level, BoxMakeWriter::new(|| Writer(std::io::stderr())), None)
}

/// Starts an agent's non-blocking log, to `file` or stderr. Dropping the result flushes it.
pub(crate) fn init_non_blocking_logging(
    level: &str,
    file: Option<&Path>,
    traces: Option<Traces>,
) -> Result<FlushGuard> {
    let queue = match file {
        Some(path) => {
            let log = File::options().create(true).append(true).open(path);
            Queue::spawn_writer_thread(Writer(log.with_context(|| format!("cannot open the log {}", path.display()))?))
        }
        None => Queue::spawn_writer_thread(Writer(std::io::stderr())),
    };
    let queue = queue.context("cannot start the thread that writes the log")?;
    init_logging_with_writer(level, BoxMakeWriter::new(queue.clone()), traces)?;
    Ok(FlushGuard(queue))
}

/// `SKEP_LOG` refines the level, as `RUST_LOG` does elsewhere; what is traced does not depend on it.
fn init_logging_with_writer(level: &str, writer: BoxMakeWriter, traces: Option<Traces>) -> Result<()> {
    let filter = match std::env::var("SKEP_LOG") {
        Ok(directives) => EnvFilter::try_new(directives).context("SKEP_LOG is not a log filter")?,
        Err(_) => EnvFilter::try_new(format!("{level},h2=warn,hyper=warn,tower=warn,rustls=warn,openraft=off"))
            .with_context(|| format!("unable to parse logging level: {level}"))?,
    };
    // A failed log write would be reported on stderr, which aborts the process if stderr is on the same full disk.
    let Some(traces) = traces else {
        let log = tracing_subscriber::fmt().log_internal_errors(false);
        log.with_env_filter(filter).with_ansi(false).with_writer(writer).init();
        return Ok(());
    };
    let log = tracing_subscriber::fmt::layer().log_internal_errors(false);
    let log = log.with_ansi(false).with_writer(writer).with_filter(filter);
    let traces = traces.with_filter(Targets::new().with_target("skep", Level::INFO));
    tracing_subscriber::registry().with(log).with(traces).init();
    Ok(())
}

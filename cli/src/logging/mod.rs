//! Sets up logging to stderr or the agent's log file, and trace export if it is configured.

mod queue;

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::fs::{OFlags, fcntl_setfl};
use skep_engine::agent::liveness;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _};

use self::queue::{FlushGuard, Queue};
use crate::format::printable::Writer;
use crate::traces::{self, Traces};

const OPEN_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The log level selected by the `-l` and `-D` flags, or else `default_level`.
pub(crate) fn resolve_log_level(requested_level: Option<&str>, debug: bool, default_level: &str) -> String {
    match requested_level {
        _ if debug => "debug".to_owned(),
        Some("fatal") => "error".to_owned(),
        Some(level) => level.to_owned(),
        None => default_level.to_owned(),
    }
}

/// Starts logging to the standard error.
pub(crate) fn init_stderr_logging(level: &str) -> Result<()> {
    let filter = filter_from_environment()?.map_or_else(|| filter_for_level(level), Ok)?;
    init_logging_with_writer(filter, BoxMakeWriter::new(|| Writer(std::io::stderr())), None);
    Ok(())
}

/// Starts an agent's non-blocking log, to `file` or stderr, and its traces. Dropping the result flushes the log. A file, a
/// filter or trace settings that cannot be used are reported as failed features.
pub(crate) fn init_agent_logging(level: &str, file: Option<&Path>) -> Result<FlushGuard> {
    let mut feature_errors = Vec::new();
    let filter = filter_from_environment().map_err(|error| feature_errors.push(("log filter", format!("{error:#}"))));
    let filter = filter.unwrap_or_default().map_or_else(|| filter_for_level(level), Ok)?;
    // Omit the error's causes, which may quote the endpoint's credentials.
    let trace_exporter =
        traces::exporter_from_environment().map_err(|error| feature_errors.push((traces::FEATURE, error.to_string())));
    let log_file = Arc::new(OnceLock::new());
    let log_queue = Queue::spawn_writer_thread(Writer(AgentLog(log_file.clone())));
    let log_queue = log_queue.context("cannot start the thread that writes the log")?;
    init_logging_with_writer(filter, BoxMakeWriter::new(log_queue.clone()), trace_exporter.unwrap_or_default());
    if let Some(path) = file.map(Path::to_owned).filter(|path| !open_log_file(path, &log_file)) {
        let retry_open = move || {
            while !open_log_file(&path, &log_file) {
                std::thread::sleep(OPEN_RETRY_DELAY);
            }
        };
        // If the retry thread cannot be spawned, the log file failure simply stays reported.
        std::thread::Builder::new().name("log file".to_owned()).spawn(retry_open).ok();
    }
    feature_errors.into_iter().for_each(|(feature, error)| liveness().set_feature_error(feature, Some(error)));
    Ok(FlushGuard(log_queue))
}

fn open_log_file(path: &Path, slot: &OnceLock<File>) -> bool {
    let open_result = open_without_waiting(path).map(|file| slot.get_or_init(|| file));
    let error =
        open_result.err().map(|error| format!("cannot open {}: {error}; the log goes to STDERR", path.display()));
    liveness().set_feature_error("log file", error);
    slot.get().is_some()
}

/// Opens the log file for appending. Fails on a named pipe that has no reader, where a plain open would block.
fn open_without_waiting(path: &Path) -> io::Result<File> {
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let file = File::options().create(true).append(true).custom_flags(flags).open(path)?;
    fcntl_setfl(&file, OFlags::APPEND)?;
    Ok(file)
}

/// Writes to the log file once it is open, and to the standard error until then.
struct AgentLog(Arc<OnceLock<File>>);

impl Write for AgentLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.get().map_or_else(|| io::stderr().write(bytes), |mut file| file.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads the log filter from `SKEP_LOG`, which works like `RUST_LOG`. It does not affect trace export.
fn filter_from_environment() -> Result<Option<EnvFilter>> {
    std::env::var("SKEP_LOG").ok().map(EnvFilter::try_new).transpose().context("SKEP_LOG is not a log filter")
}

fn filter_for_level(level: &str) -> Result<EnvFilter> {
    EnvFilter::try_new(format!("{level},h2=warn,hyper=warn,tower=warn,rustls=warn,openraft=off"))
        .with_context(|| format!("unable to parse logging level: {level}"))
}

fn init_logging_with_writer(filter: EnvFilter, writer: BoxMakeWriter, trace_layer: Option<Traces>) {
    // Turn off `log_internal_errors`. It reports a failed log write on stderr, which aborts the process if stderr is on the same full disk.
    let Some(trace_layer) = trace_layer else {
        let log_subscriber = tracing_subscriber::fmt().log_internal_errors(false);
        log_subscriber.with_env_filter(filter).with_ansi(false).with_writer(writer).init();
        return;
    };
    let log_layer = tracing_subscriber::fmt::layer().log_internal_errors(false);
    let log_layer = log_layer.with_ansi(false).with_writer(writer).with_filter(filter);
    let trace_layer = trace_layer.with_filter(Targets::new().with_target("skep", Level::INFO));
    tracing_subscriber::registry().with(log_layer).with(trace_layer).init();
}

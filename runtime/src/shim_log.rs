//! The log file of shims and other background helpers, which have no terminal or caller to report to.
//!
//! All these processes append whole lines to one file per host, ROOT/shims.log. It is rotated when it grows too large.

use std::fmt::{self, Write as _};
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::kernel::process;

/// The size in bytes at which the file is rotated to `shims.log.old`.
const ROTATE_SIZE: u64 = 1 << 20;

/// Sends this process's warnings and errors to the shim log file from now on. If that file cannot be opened, they are lost.
pub(crate) fn init(data_root: &Path) {
    let path = data_root.join("shims.log");
    if fs::metadata(&path).is_ok_and(|file| file.len() > ROTATE_SIZE) {
        fs::rename(&path, path.with_extension("log.old")).ok();
    }
    let Ok(file) = File::options().create(true).append(true).open(&path) else { return };
    tracing::subscriber::set_global_default(FileSubscriber { file, owner: std::process::id() }).ok();
}

/// A tracing subscriber that writes events and ignores spans, which would take a quarter of a shim's memory.
struct FileSubscriber {
    file: File,
    /// The PID of the process that opened the log. Its forked children enter containers, where its descriptors are closed and their numbers
    /// reused.
    owner: u32,
}

impl Subscriber for FileSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::WARN
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::WARN)
    }

    fn event(&self, event: &Event<'_>) {
        if std::process::id() != self.owner {
            return;
        }
        let mut line = format!("{:.6} {:>5}", process::now(), event.metadata().level());
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(line, " {value:?}"),
                name => write!(line, " {name}={value:?}"),
            };
        });
        // Text from images and containers must not inject log lines or terminal escape sequences.
        let line = line.replace(char::is_control, " ") + "\n";
        (&self.file).write_all(line.as_bytes()).ok();
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn shim_log_writes_each_warning_as_one_line() {
        let log_file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = FileSubscriber { file: log_file.reopen().unwrap(), owner: std::process::id() };
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!("nothing to mind");
            tracing::warn!(container.id = %"c1", error = %"one\n\x1btwo", "not {}", "done");
        });
        let text = fs::read_to_string(log_file.path()).unwrap();
        assert_eq!(text.split_once("Z ").unwrap().1, " WARN not done container.id=c1 error=one  two\n");
    }
}

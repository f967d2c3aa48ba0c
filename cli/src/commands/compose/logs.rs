//! `compose logs`: merges the logs of several containers, and prefixes each line with its container's name.

use std::io::IsTerminal;

use anyhow::Result;
use futures::stream::{BoxStream, SelectAll, select_all};
use futures::{StreamExt, TryStreamExt};
use jiff::Timestamp;
use skep_compose::Project;
use skep_engine::compose::Member;
use skep_engine::time::parse_time_arg;
use skep_engine::{Engine, ErrorKind};
use skep_runtime::{LogEntry, LogOptions};

use super::list_service_containers;
use super::project::print_warnings;
use crate::args::compose::{LineFlags, Logs};
use crate::commands::container::logs::{self, parse_tail};
use crate::context::{self, Node};
use crate::format::human;

/// Docker Compose's ANSI colours: cyan, yellow, green, magenta and blue, followed by their bright variants.
const COLOURS: [u8; 10] = [36, 33, 32, 35, 34, 96, 93, 92, 95, 94];

/// Implements `skep compose logs`.
pub(super) fn print_project_logs(node: &Node, project: &Project, args: &Logs) -> Result<i32> {
    let now = Timestamp::now();
    let options = LogOptions {
        follow: args.follow,
        since: args.since.as_deref().map(|text| parse_time_arg(text, now)).transpose()?,
        until: args.until.as_deref().map(|text| parse_time_arg(text, now)).transpose()?,
        tail: parse_tail(&args.tail)?.map(|lines| usize::try_from(lines).unwrap_or(usize::MAX)),
        ..LogOptions::default()
    };
    let mut containers = list_service_containers(node, project, &args.services)?;
    containers.retain(|member| !member.is_one_off);
    context::block_on(async {
        let log_printer = LogPrinter::new(&containers, &args.lines);
        let mut entries = merge_logs(node.engine(), &containers, options).await?;
        while let Some((index, entry)) = entries.try_next().await? {
            if !log_printer.write_entry(index, &entry)? {
                break;
            }
        }
        Ok(0)
    })
}

/// A stream of log entries, each with the index of its container.
pub(super) type MergedLogs = SelectAll<BoxStream<'static, Result<(usize, LogEntry)>>>;

/// Merges the containers' logs as lines arrive. Existing lines come one container after the other.
pub(super) async fn merge_logs(engine: &Engine, containers: &[Member], options: LogOptions) -> Result<MergedLogs> {
    let mut log_streams = Vec::new();
    for (index, member) in containers.iter().enumerate() {
        let log = match engine.logs(&member.container.id, options.clone()).await {
            // The container's log driver does not store logs.
            Err(error) if error.kind() == ErrorKind::NotSupported => {
                print_warnings(&[format!("{}: {error}", member.name())]);
                continue;
            }
            log => log?,
        };
        log_streams.push(log.map(move |entry| -> Result<_> { Ok((index, entry?)) }).boxed());
    }
    Ok(select_all(log_streams))
}

/// Writes log lines with a per-container prefix.
pub(super) struct LogPrinter {
    prefixes: Vec<String>,
    timestamps: bool,
}

impl LogPrinter {
    pub(super) fn new(containers: &[Member], flags: &LineFlags) -> Self {
        let is_coloured = !flags.no_color && std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
        let container_names: Vec<String> =
            containers.iter().map(|member| format!("{}-{}", member.service, member.number)).collect();
        let name_width = container_names.iter().map(String::len).max().unwrap_or_default();
        let format_prefix = |(index, name): (usize, &String)| match (flags.no_log_prefix, is_coloured) {
            (true, _) => String::new(),
            (false, false) => format!("{name:name_width$}  | "),
            (false, true) => format!("\x1b[{}m{name:name_width$}  |\x1b[0m ", COLOURS[index % COLOURS.len()]),
        };
        Self { prefixes: container_names.iter().enumerate().map(format_prefix).collect(), timestamps: flags.timestamps }
    }

    /// Writes one entry. Returns false if the reader has closed the pipe.
    ///
    /// # Errors
    /// The write failed.
    pub(super) fn write_entry(&self, index: usize, entry: &LogEntry) -> Result<bool> {
        let mut prefix = self.prefixes.get(index).cloned().unwrap_or_default();
        if self.timestamps {
            prefix.push_str(&format!("{} ", human::rfc3339(Some(entry.time))));
        }
        logs::write_prefixed_line(entry.stream, &prefix, &entry.line)
    }
}

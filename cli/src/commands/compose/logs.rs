//! `compose logs`: merges the logs of several containers, and prefixes each line with its container's name.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use futures::StreamExt;
use futures::stream::{self, BoxStream, SelectAll};
use jiff::Timestamp;
use skep_compose::Project;
use skep_engine::host::compose::Member;
use skep_engine::time::parse_time_arg;
use skep_engine::{Engine, ErrorKind};
use skep_runtime::{LogEntry, LogOptions};

use super::attached::shows_logs;
use super::project::print_warnings;
use super::{list_service_containers, style};
use crate::args::compose::{LineFlags, Logs};
use crate::commands::container::logs::{self, parse_tail};
use crate::context::{self, Node};
use crate::format::human;

/// Docker Compose's ANSI colours: cyan, yellow, green, magenta and blue, followed by their bright variants.
const COLOURS: [u8; 10] = [36, 33, 32, 35, 34, 96, 93, 92, 95, 94];

/// How often `--follow` looks for containers that have started.
const START_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long `--follow` waits for another start after the last container has stopped.
const RESTART_GAP: Duration = Duration::from_secs(2);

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
    let list_containers = || -> Result<Vec<Member>> {
        let mut containers = list_service_containers(node, project, &args.services)?;
        containers.retain(|member| !member.is_one_off && (!args.services.is_empty() || shows_logs(project, member)));
        containers.retain(|member| args.index.is_none_or(|index| member.number == index));
        Ok(containers)
    };
    context::block_on(async {
        let containers = list_containers()?;
        if let Some(index) = args.index.filter(|_| containers.is_empty()) {
            bail!("no container has the index {index}: see `skep compose ps --all`");
        }
        let printer = LogPrinter::new(&containers, &args.lines, args.timestamps);
        let mut logs = MergedLogs { engine: node.engine(), entries: SelectAll::new(), positions: BTreeMap::new() };
        let follows_starts = args.follow && args.until.is_none() && !containers.iter().all(Member::has_ended);
        // Existing lines come one container after the other, and new ones as they arrive.
        for member in containers {
            logs.open(member, options.clone(), now).await?;
        }
        let (mut polls, mut last_activity) = (tokio::time::interval(START_POLL_INTERVAL), Instant::now());
        while !logs.entries.is_empty() || (follows_starts && last_activity.elapsed() < RESTART_GAP) {
            // Cancel safe: both futures lose nothing when they are dropped.
            tokio::select! {
                Some((member, entry)) = logs.entries.next() => {
                    last_activity = Instant::now();
                    if !logs.print(&printer, &member, entry.transpose()?)? {
                        break;
                    }
                }
                _ = polls.tick(), if follows_starts => logs.reopen(list_containers()?, now).await?,
                else => break,
            }
        }
        Ok(0)
    })
}

/// One container's log, which ends with `None` when the container stops.
type MemberLog = BoxStream<'static, (Arc<Member>, Option<skep_engine::Result<LogEntry>>)>;

/// The logs of several containers.
struct MergedLogs<'a> {
    engine: &'a Engine,
    entries: SelectAll<MemberLog>,
    /// By container ID.
    positions: BTreeMap<String, Position>,
}

struct Position {
    /// The `StartedAt` of the container when its log was opened.
    run: String,
    is_open: bool,
    /// Where to resume.
    next: Timestamp,
}

impl MergedLogs<'_> {
    fn current_run(&self, member: &Member) -> String {
        self.engine.inspect_container(&member.container.id, false).map(|it| it.state.started_at).unwrap_or_default()
    }

    async fn open(&mut self, member: Member, options: LogOptions, next: Timestamp) -> Result<()> {
        self.positions
            .insert(member.container.id.clone(), Position { run: self.current_run(&member), is_open: true, next });
        let entries = open_log(self.engine, &member, options).await?.map(Some).chain(stream::iter([None]));
        let member = Arc::new(member);
        self.entries.push(entries.map(move |entry| (member.clone(), entry)).boxed());
        Ok(())
    }

    /// Follows the containers that have been restarted or created since `began`.
    async fn reopen(&mut self, containers: Vec<Member>, began: Timestamp) -> Result<()> {
        for member in containers.into_iter().filter(|member| member.container.state != "created") {
            let next = match self.positions.get(&member.container.id) {
                Some(position) if position.is_open || position.run == self.current_run(&member) => continue,
                position => position.map_or(began, |position| position.next),
            };
            self.open(member, LogOptions { follow: true, since: Some(next), ..LogOptions::default() }, next).await?;
        }
        Ok(())
    }

    /// Prints an entry, or notes the end of a log. Returns false if the reader has closed the pipe.
    fn print(&mut self, printer: &LogPrinter, member: &Member, entry: Option<LogEntry>) -> Result<bool> {
        if let Some(position) = self.positions.get_mut(&member.container.id) {
            position.is_open = entry.is_some();
            let after_entry = entry.as_ref().and_then(|entry| entry.time.checked_add(Duration::from_nanos(1)).ok());
            position.next = position.next.max(after_entry.unwrap_or(position.next));
        }
        entry.map_or(Ok(true), |entry| printer.write_entry(member, &entry))
    }
}

/// A container's log. It is empty if the container has been removed, or if its log driver stores nothing.
pub(super) async fn open_log(
    engine: &Engine,
    member: &Member,
    options: LogOptions,
) -> Result<BoxStream<'static, skep_engine::Result<LogEntry>>> {
    match engine.logs(&member.container.id, options).await {
        Err(error) if matches!(error.kind(), ErrorKind::NotSupported | ErrorKind::NotFound) => {
            print_warnings(&[format!("{}: {error}", member.name())]);
            Ok(stream::empty().boxed())
        }
        log => Ok(log?.boxed()),
    }
}

/// Writes log lines with a per-container prefix.
pub(super) struct LogPrinter {
    /// The names of the replicas at the start, in the order of their colours.
    names: Vec<String>,
    name_width: usize,
    flags: LineFlags,
    timestamps: bool,
}

fn replica_name(member: &Member) -> String {
    format!("{}-{}", member.service, member.number)
}

impl LogPrinter {
    pub(super) fn new<'a>(
        containers: impl IntoIterator<Item = &'a Member>,
        flags: &LineFlags,
        timestamps: bool,
    ) -> Self {
        let names: Vec<String> = containers.into_iter().map(replica_name).collect();
        Self {
            name_width: names.iter().map(String::len).max().unwrap_or_default(),
            names,
            flags: flags.clone(),
            timestamps,
        }
    }

    /// Writes one entry. Returns false if the reader has closed the pipe.
    ///
    /// # Errors
    /// The write failed.
    pub(super) fn write_entry(&self, member: &Member, entry: &LogEntry) -> Result<bool> {
        let (name, name_width) = (replica_name(member), self.name_width);
        let colour = COLOURS[self.names.iter().take_while(|other| **other != name).count() % COLOURS.len()];
        let mut prefix = match (self.flags.no_log_prefix, !self.flags.no_color && style::is_coloured()) {
            (true, _) => String::new(),
            (false, false) => format!("{name:name_width$}  | "),
            (false, true) => format!("\x1b[{colour}m{name:name_width$}  |\x1b[0m "),
        };
        if self.timestamps {
            prefix.push_str(&format!("{} ", human::rfc3339(Some(entry.time))));
        }
        logs::write_prefixed_line(entry.stream, &prefix, &entry.line)
    }
}

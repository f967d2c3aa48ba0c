//! `service logs` and `stack logs`.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use futures::StreamExt;
use jiff::Timestamp;
use skep_engine::host::log_details;
use skep_engine::swarm::Swarm;
use skep_engine::swarm::services::logs::{FoundLog, LogOrigin, LogTarget, SearchLogs, ServiceLog, ServiceLogLine};
use skep_engine::time::parse_time_arg;

use crate::args::service::{LogFlags, Logs};
use crate::commands::container::logs::{parse_tail, write_prefixed_line};
use crate::context::{self, Node};
use crate::format::{human, printable};

/// Implements `skep service logs`.
pub(crate) fn print_service_logs(node: &Node, args: &Logs) -> Result<i32> {
    print_logs(node, LogTarget::Service(&args.service), &args.flags)
}

/// Prints the logs of a service, a task or a stack.
pub(crate) fn print_logs(node: &Node, target: LogTarget<'_>, args: &LogFlags) -> Result<i32> {
    let needs_pattern = args.ignore_case || args.fixed_strings;
    ensure!(args.grep.is_some() || !needs_pattern, "--ignore-case and --fixed-strings require --grep PATTERN");
    let parse_time = |text: Option<&str>| text.map(|text| parse_time_arg(text, Timestamp::now())).transpose();
    let mut search = SearchLogs::default();
    (search.follow, search.tail) = (args.follow, parse_tail(&args.tail)?);
    (search.since, search.until) = (parse_time(args.since.as_deref())?, parse_time(args.until.as_deref())?);
    (search.grep, search.ignore_case, search.fixed_strings) = (args.grep.clone(), args.ignore_case, args.fixed_strings);
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let mut lines = swarm.search_logs(target, &search).await?;
        let mut names = PrefixResolver::new(&swarm, args);
        while let Some(line) = lines.next().await {
            let FoundLog { item, origin, .. } = line?;
            let line = match item {
                ServiceLog::Line(line) => line,
                ServiceLog::Notice(notice) => {
                    eprintln!("WARNING: incomplete logs: {}", printable::line(&notice));
                    continue;
                }
            };
            let time = if args.timestamps { format!("{} ", human::rfc3339(line.time)) } else { String::new() };
            let line_prefix =
                time + &names.resolve_line_prefix(&line, origin).await + &names.resolve_details_prefix(&line).await;
            if !write_prefixed_line(line.stream, &printable::line(&line_prefix), &line.line)? {
                return Ok(0);
            }
        }
        Ok(0)
    })
}

/// Builds line prefixes such as `web.1.abc123@node1    | `. Each name is looked up once, at its first line.
struct PrefixResolver<'a> {
    swarm: &'a Swarm,
    args: &'a LogFlags,
    services: BTreeMap<String, String>,
    nodes: BTreeMap<String, String>,
    slots: BTreeMap<String, u64>,
    details: BTreeMap<String, String>,
    width: usize,
}

impl<'a> PrefixResolver<'a> {
    fn new(swarm: &'a Swarm, args: &'a LogFlags) -> Self {
        let (services, nodes, slots) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Self { swarm, args, services, nodes, slots, details: BTreeMap::new(), width: 0 }
    }

    /// The log details prefix; empty without `--details`.
    async fn resolve_details_prefix(&mut self, line: &ServiceLogLine) -> String {
        if self.args.details && !self.details.contains_key(&line.task_id) {
            // A removed task has no log attributes to show with `--details`.
            let task_details = self.swarm.log_details(&line.task_id).await.unwrap_or_default();
            self.details.insert(line.task_id.clone(), log_details::prefix(&task_details));
        }
        self.details.get(&line.task_id).cloned().unwrap_or_default()
    }

    async fn resolve_line_prefix(&mut self, line: &ServiceLogLine, origin: Option<LogOrigin>) -> String {
        if self.args.raw {
            return String::new();
        }
        if let Some(origin) = origin.filter(|_| !self.slots.contains_key(&line.task_id)) {
            self.slots.insert(line.task_id.clone(), origin.slot);
            if !self.args.no_resolve {
                self.services.insert(line.service_id.clone(), origin.service_name);
            }
        }
        // A removed object is shown by its ID.
        if !self.slots.contains_key(&line.task_id) {
            let task = self.swarm.task(&line.task_id).await.unwrap_or_default();
            self.slots.insert(line.task_id.clone(), task.slot.unwrap_or_default());
        }
        if !self.args.no_resolve && !self.services.contains_key(&line.service_id) {
            let name = self.swarm.service(&line.service_id).await.map(|service| service.name().to_owned());
            self.services.insert(line.service_id.clone(), name.unwrap_or_else(|_| line.service_id.clone()));
        }
        if !self.args.no_resolve && !self.nodes.contains_key(&line.node_id) {
            let name = self.swarm.node(&line.node_id).await.map(|node| node.hostname().to_owned());
            self.nodes.insert(line.node_id.clone(), name.unwrap_or_else(|_| line.node_id.clone()));
        }
        let name = self.format_task_name(line);
        self.width = self.width.max(name.len());
        format!("{name:width$}    | ", width = self.width)
    }

    fn format_task_name(&self, line: &ServiceLogLine) -> String {
        let name_or_id = |names_by_id: &BTreeMap<String, String>, id: &str| {
            names_by_id.get(id).map_or(id, String::as_str).to_owned()
        };
        let slot = self.slots.get(&line.task_id).copied().unwrap_or_default();
        let service = name_or_id(&self.services, &line.service_id);
        let mut name = match slot {
            0 => format!("{service}.{}", line.node_id),
            slot => format!("{service}.{slot}"),
        };
        if !self.args.no_task_ids {
            let id = if self.args.no_trunc { line.task_id.as_str() } else { human::short_id(&line.task_id) };
            name = format!("{name}.{id}");
        }
        format!("{name}@{}", name_or_id(&self.nodes, &line.node_id))
    }
}

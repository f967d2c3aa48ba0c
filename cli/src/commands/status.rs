//! `skep status`: prints the swarm's problems.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use serde_json::{Value, json};
use skep_common::duration::SECOND_NS;
use skep_engine::swarm::status::{GetStatusResponse, Problem, ProblemFilter};
use skep_engine::time::timestamp;

use crate::args::status::Status;
use crate::context::{self, Node};
use crate::failure::{self, Failure};
use crate::format::output::{self, List};
use crate::format::printable;

const EXIT_PROBLEMS: i32 = 1;
const EXIT_UNCHECKED: i32 = 2;

/// The last log lines, by task ID.
type Logs = BTreeMap<String, Vec<String>>;

pub(super) fn print_status(node: &Node, args: Status) -> Result<i32> {
    let mut filter = ProblemFilter::default();
    (filter.kinds, filter.stacks, filter.nodes) = (args.kind, args.stack, args.node);
    let read_status = async {
        let status = node.engine().list_problems(&filter).await?;
        let logs = if args.quiet { Logs::new() } else { node.engine().problem_logs(&status.problems).await };
        Ok((status, logs))
    };
    let (status, logs) = context::block_on(read_status)
        .map_err(|error| Failure { code: EXIT_UNCHECKED, ..failure::to_printable_failure(&error) })?;
    let code = match (status.problems.is_empty(), status.unchecked.is_empty()) {
        (false, _) => EXIT_PROBLEMS,
        (true, false) => EXIT_UNCHECKED,
        (true, true) => 0,
    };
    match output::non_empty_format(args.format.as_deref()) {
        _ if args.quiet => {}
        None if code == EXIT_UNCHECKED => output::print_line("No problems were found, but the check is incomplete.")?,
        None if code == 0 && filter == ProblemFilter::default() => output::print_line("No problems.")?,
        None if code == 0 => output::print_line("No matching problems.")?,
        format => print_problems(&status, &logs, format)?,
    }
    for skipped_check in &status.unchecked {
        eprintln!("WARNING: not checked: {}", printable::line(skipped_check));
    }
    Ok(code)
}

fn print_problems(status: &GetStatusResponse, logs: &Logs, format: Option<&str>) -> Result<()> {
    let log_of = |problem: &Problem| logs.get(&problem.task_id).map_or(&[][..], Vec::as_slice);
    let problem_table = List {
        columns: &[("SINCE", "Since"), ("KIND", "Kind"), ("OBJECT", "Object"), ("DETAIL", "Detail")],
        extra_columns: &[
            ("CAUSE", "Cause"),
            ("REMEDY", "Remedy"),
            ("LOG", "Log"),
            ("STARTED AT", "StartedAt"),
            ("TYPE", "ObjectType"),
            ("OBJECT ID", "ObjectID"),
            ("STACK", "Stack"),
            ("NODE ID", "NodeID"),
            ("SERVICE ID", "ServiceID"),
            ("CAUSED BY NODE", "CausedByNode"),
            ("SILENCED", "Silenced"),
        ],
        rows: status.problems.iter().map(|problem| problem_row(problem, log_of(problem), status.time_ns)).collect(),
    };
    problem_table.print(format, None)?;
    if format.is_none() {
        for problem in status.problems.iter().filter(|problem| !log_of(problem).is_empty()) {
            let lines: Vec<String> = log_of(problem).iter().map(|line| printable::line(line)).collect();
            output::print_line(format!("\nLog of {}:\n  {}", printable::line(&problem.object), lines.join("\n  ")))?;
        }
        let remedies = status.problems.iter().map(|it| printable::line(&format!("{}: {}", it.object, it.remedy)));
        let mut seen_remedies = BTreeSet::new();
        let remedies: Vec<String> = remedies.filter(|remedy| seen_remedies.insert(remedy.clone())).collect();
        output::print_line(format!("\nWhat to do:\n  {}", remedies.join("\n  ")))?;
    }
    Ok(())
}

fn problem_row(problem: &Problem, log: &[String], now_ns: i64) -> Value {
    let start_time = timestamp(problem.since_ns);
    json!({
        "Since": start_time.map_or("-".to_owned(), |_| format_age(now_ns.saturating_sub(problem.since_ns) / SECOND_NS)),
        "StartedAt": start_time.map(|time| format!("{time:.0}")).unwrap_or_default(),
        "Kind": problem.kind,
        "Object": problem.object,
        "ObjectID": problem.object_id,
        "ObjectType": problem.object_type,
        "Detail": format!("{}{}", if problem.is_silenced { "(silenced) " } else { "" }, problem.cause),
        "Cause": problem.cause,
        "Remedy": problem.remedy,
        "Log": log,
        "Stack": problem.stack,
        "NodeID": problem.node_id,
        "ServiceID": problem.service_id,
        "CausedByNode": problem.caused_by_node,
        "Silenced": problem.is_silenced,
    })
}

fn format_age(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{}s", seconds.max(0)),
        120..7200 => format!("{}m", seconds / 60),
        7200..172_800 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

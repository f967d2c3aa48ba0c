//! `system log-archive …`: the logs of removed tasks.

use anyhow::{Result, ensure};
use jiff::Timestamp;
use serde_json::json;
use skep_common::duration;
use skep_engine::swarm::maintenance::{LogArchiveReport, LogArchiveRequest};

use super::all_nodes::{ByNode, print_node_errors, split_results};
use super::container::prune::{print_reclaimed_space, print_removed};
use crate::args::log_archive::{Command, Limits, List, Remove};
use crate::context::{self, Node};
use crate::format::{human, output};

/// Runs a `system log-archive` subcommand.
pub(super) fn dispatch(node: &Node, command: &Command) -> Result<i32> {
    match command {
        Command::Limits(args) => set_and_print_limits(node, args),
        Command::Ls(args) => list_services(node, args),
        Command::Rm(args) => remove_logs(node, args),
    }
}

/// Sends the request. Returns the reports of the nodes that succeeded and the errors of those that failed.
fn send(
    node: &Node,
    all_nodes: bool,
    request: LogArchiveRequest,
) -> Result<(ByNode<LogArchiveReport>, ByNode<String>)> {
    if !all_nodes {
        return Ok((
            vec![(skep_engine::host::properties::hostname(), node.engine().manage_log_archive(&request)?)],
            Vec::new(),
        ));
    }
    context::block_on(async { Ok(split_results(node.engine().swarm().await?.manage_log_archives(request).await?)) })
}

fn list_services(node: &Node, args: &List) -> Result<i32> {
    let (node_reports, errors) = send(node, args.all_nodes, LogArchiveRequest::List)?;
    let mut table_rows = Vec::new();
    for (hostname, report) in node_reports {
        table_rows.extend(report.services.iter().map(|service| {
            let is_damaged = service.oldest.task_id.is_empty();
            let oldest_log_age =
                (!is_damaged).then(|| human::format_time_ago(service.oldest.created, Timestamp::now()));
            json!({
                "Node": hostname,
                "ID": human::short_id(&service.oldest.service_id),
                "Service": service.oldest.service_name,
                "Tasks": service.tasks.to_string(),
                "Oldest": oldest_log_age.as_deref().unwrap_or("unknown"),
                "Size": human::binary_size(service.bytes as f64),
            })
        }));
    }
    let columns = &[
        ("NODE", "Node"),
        ("ID", "ID"),
        ("SERVICE", "Service"),
        ("TASKS", "Tasks"),
        ("OLDEST", "Oldest"),
        ("SIZE", "Size"),
    ];
    output::List { columns, extra_columns: &[], rows: table_rows }.print(args.format.as_deref(), None)?;
    Ok(print_node_errors(&errors))
}

fn set_and_print_limits(node: &Node, args: &Limits) -> Result<i32> {
    let request = match (args.max_age, args.max_size) {
        (None, None) => LogArchiveRequest::List,
        (max_age_seconds, max_bytes) => LogArchiveRequest::SetLimits { max_age_seconds, max_bytes },
    };
    let (node_reports, errors) = send(node, args.all_nodes, request)?;
    let rows = node_reports.iter().map(|(hostname, report)| {
        let max_age = std::time::Duration::from_secs(report.limits.max_age_seconds);
        json!({
            "Node": hostname,
            "Size": human::binary_size(report.services.iter().fold(0.0, |sum, service| sum + service.bytes as f64)),
            "MaxSize": human::binary_size(report.limits.max_bytes as f64),
            "MaxAge": duration::display(duration::nanoseconds(max_age)),
        })
    });
    let columns = &[("NODE", "Node"), ("SIZE", "Size"), ("MAX SIZE", "MaxSize"), ("MAX AGE", "MaxAge")];
    output::List { columns, extra_columns: &[], rows: rows.collect() }.print(args.format.as_deref(), None)?;
    Ok(print_node_errors(&errors))
}

fn remove_logs(node: &Node, args: &Remove) -> Result<i32> {
    ensure!(args.all || !args.names.is_empty(), "name the services or tasks whose logs to delete, or use --all");
    let request = if args.all { LogArchiveRequest::RemoveAll } else { LogArchiveRequest::Remove(args.names.clone()) };
    let (node_reports, errors) = send(node, args.all_nodes, request)?;
    let (mut unmatched_names, mut reclaimed_bytes) = (args.names.clone(), 0_u64);
    for (hostname, report) in node_reports {
        let names: Vec<String> = report.removed.iter().map(|service| service.oldest.service_name.clone()).collect();
        print_removed(&format!("Deleted Logs on {hostname}:"), &names)?;
        reclaimed_bytes = report.removed.iter().fold(reclaimed_bytes, |sum, service| sum.saturating_add(service.bytes));
        unmatched_names.retain(|name| !report.matched.contains(name));
    }
    print_reclaimed_space(reclaimed_bytes)?;
    let code = print_node_errors(&errors);
    ensure!(
        unmatched_names.is_empty(),
        "found no archived logs of {}: see `skep system log-archive ls --all-nodes`",
        unmatched_names.join(", ")
    );
    Ok(code)
}

//! `service ps`, and the table of tasks that `node ps` shows, too.

use anyhow::Result;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_common::duration::{self, SECOND_NS};
use skep_common::names::natural_order;
use skep_engine::docker;
use skep_engine::docker::task::{Task, TaskStatus};
use skep_engine::swarm::services::tasks::{ListTasks, ListedTask};

use super::{find_service, image, list};
use crate::args::TaskListFlags;
use crate::args::service::Tasks;
use crate::context::{self, Node};
use crate::failure;
use crate::format::human;
use crate::format::output::{self, List};
use crate::parse::filter;

const ERROR_LENGTH_MAX: usize = 30;

/// Implements `skep service ps`.
pub(crate) fn list_service_tasks(node: &Node, args: &Tasks) -> Result<i32> {
    let mut exit_code = 0;
    let tasks = context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let mut service_ids = Vec::new();
        for name in &args.services {
            match find_service(&swarm, name).await {
                Ok(service) => service_ids.push(service.id),
                Err(error) => {
                    eprintln!("{}", failure::to_printable_failure(&error).message);
                    exit_code = 1;
                }
            }
        }
        if service_ids.is_empty() {
            return Ok(Vec::new());
        }
        let filters = filter::to_filters(&args.shown.list.filter);
        Ok(swarm.list_tasks(&ListTasks { service_ids, filters, ..ListTasks::default() }).await?)
    })?;
    if exit_code != 0 && tasks.is_empty() {
        return Ok(exit_code);
    }
    // Scripts build a task's container name from its full ID.
    let no_trunc = args.shown.no_trunc || args.shown.list.quiet;
    print_task_table(tasks, &TaskListFlags { no_trunc, ..args.shown.clone() })?;
    Ok(exit_code)
}

/// Prints the table of tasks.
pub(crate) fn print_task_table(mut tasks: Vec<ListedTask>, options: &TaskListFlags) -> Result<()> {
    let flags = &options.list;
    if options.no_resolve {
        for listed_task in &mut tasks {
            listed_task.service = listed_task.task.service_id.clone().unwrap_or_default();
            listed_task.node = listed_task.task.node_id.clone().unwrap_or_default();
        }
    }
    // Timestamps with the same format and zone sort correctly as strings.
    tasks.sort_by(|a, b| {
        natural_order(&a.service, &b.service)
            .then_with(|| {
                (task_slot_number(&a.task), global_slot_node(&a.task))
                    .cmp(&(task_slot_number(&b.task), global_slot_node(&b.task)))
            })
            .then_with(|| b.task.created_at.cmp(&a.task.created_at))
            .then_with(|| a.task.id.cmp(&b.task.id))
    });
    let now = Timestamp::now();
    let is_table = output::non_empty_format(flags.format.as_deref()).is_none_or(|format| format.starts_with("table"));
    let mut previous_name = String::new();
    let mut table_rows = Vec::new();
    for listed_task in &tasks {
        let name = listed_task.task.name_in(&listed_task.service);
        let repeats_previous_name = name == previous_name && is_table && !flags.quiet;
        let label = if repeats_previous_name { format!(" \\_ {name}") } else { name.clone() };
        table_rows.push(task_table_row(listed_task, &label, now, options.no_trunc));
        previous_name = name;
    }
    let task_table = List {
        columns: &[
            ("ID", "ID"),
            ("NAME", "Name"),
            ("IMAGE", "Image"),
            ("NODE", "Node"),
            ("DESIRED STATE", "DesiredState"),
            ("CURRENT STATE", "CurrentState"),
            ("ERROR", "Error"),
            ("PORTS", "Ports"),
        ],
        extra_columns: &[("REASON", "Reason")],
        rows: table_rows,
    };
    task_table.print(flags.format.as_deref(), flags.quiet.then_some("ID"))
}

fn task_slot_number(task: &Task) -> u64 {
    task.slot.unwrap_or_default()
}

/// The node of a global task, which serves as the task's slot.
fn global_slot_node(task: &Task) -> &str {
    if task_slot_number(task) == 0 { task.node_id.as_deref().unwrap_or_default() } else { "" }
}

fn task_table_row(listed_task: &ListedTask, name: &str, now: Timestamp, no_trunc: bool) -> Value {
    let (task, status) = (&listed_task.task, &listed_task.task.status);
    let container = task.spec.container_spec.as_ref();
    let full_image = container.and_then(|container| container.image.clone()).unwrap_or_default();
    let since = docker::parse_json_time(&status.timestamp)
        .map(|time| human::format_time_ago(time, now).to_lowercase())
        .unwrap_or_else(|| "less than a second ago".to_owned());
    let error_messages =
        [format_crash_loop_message(status, now), status.err.clone().or_else(|| status.waits_for.clone())];
    let error = error_messages.into_iter().flatten().collect::<Vec<_>>().join(": ");
    let error = match (error.as_str(), no_trunc) {
        ("", _) => String::new(),
        (error, true) => format!("\"{error}\""),
        (error, false) => {
            format!("\"{}\"", human::ellipsis(&move_error_cause_first(error).replace('\n', " "), ERROR_LENGTH_MAX))
        }
    };
    let state = capitalize(status.state.as_deref().unwrap_or_default());
    json!({
        "ID": if no_trunc { &task.id } else { human::short_id(&task.id) },
        "Name": name,
        "Image": if no_trunc { full_image } else { image::display_name(&full_image) },
        "Node": listed_task.node,
        "DesiredState": capitalize(task.desired_state.as_deref().unwrap_or_default()),
        "CurrentState": format!("{state} {since}"),
        "Error": error,
        "Reason": task.reason().unwrap_or_default(),
        "Ports": list::format_port_ranges(status.port_status.ports.iter().flatten()),
    })
}

/// The message for a task whose start is delayed by restart backoff.
fn format_crash_loop_message(status: &TaskStatus, now: Timestamp) -> Option<String> {
    let remaining_secs = docker::parse_json_time(status.next_start.as_deref()?)?.duration_since(now).as_secs();
    (remaining_secs > 0)
        .then(|| format!("crash loop: next start in {}", duration::display(remaining_secs.saturating_mul(SECOND_NS))))
}

/// Capitalizes the first letter: tables show the API's lowercase values, such as `running`, as `Running`.
pub(crate) fn capitalize(word: &str) -> String {
    let mut characters = word.chars();
    characters.next().map(|first| first.to_uppercase().chain(characters).collect()).unwrap_or_default()
}

/// Moves the specific cause of an error before Docker's generic text, because the column is narrow.
fn move_error_cause_first(error: &str) -> String {
    let code_and_cause = error.strip_prefix("task: non-zero exit (").and_then(|rest| rest.split_once("): "));
    match (code_and_cause, error.strip_prefix("task: unhealthy container: ")) {
        (Some((code, cause)), _) => format!("{cause} (exit {code})"),
        (None, Some(output)) => format!("unhealthy: {output}"),
        (None, None) => error.to_owned(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn crash_loop_message_shows_time_until_next_start() {
        let now: Timestamp = "2026-01-01T10:00:00Z".parse().unwrap();
        let message = |next_start: &str| {
            let status = TaskStatus { next_start: Some(next_start.to_owned()), ..TaskStatus::default() };
            format_crash_loop_message(&status, now)
        };
        assert_eq!(message("2026-01-01T10:00:40.5Z").as_deref(), Some("crash loop: next start in 40s"));
        assert_eq!(message("2026-01-01T10:02:00Z").as_deref(), Some("crash loop: next start in 2m0s"));
        assert_eq!(message("2026-01-01T09:59:00Z"), None);
        assert_eq!(format_crash_loop_message(&TaskStatus::default(), now), None);
    }

    #[test]
    fn capitalize_uppercases_first_letter() {
        assert_eq!(capitalize("running"), "Running");
        assert_eq!(capitalize(""), "");
    }
}

//! `stack plan`: prints what a deployment would change, as text or JSON. Also used by `service update --dry-run`.

use std::fmt::Write;
use std::io::IsTerminal;

use anyhow::Result;
use serde_json::Value;
use skep_common::files::{Durability, replace};
use skep_engine::swarm::stacks::{Action, Change, Plan, Step};

use super::{deploy, load_stack_project};
use crate::args::stack::Plan as Flags;
use crate::commands::compose::project::print_warnings;
use crate::context::{self, Node};
use crate::format::{archive, output, printable};
use crate::remote;

/// The human-readable format.
pub(crate) const PRETTY: &str = "pretty";

/// The file mode of a saved deployment plan. It is owner-only, because the plan contains secret values.
const PLAN_FILE_MODE: u32 = 0o600;

/// Implements `skep stack plan`.
pub(super) fn plan_stack_deployment(node: &Node, args: &Flags) -> Result<i32> {
    let settings = deploy::deploy_options(&args.deploy, false)?;
    let output_path = match &args.out {
        Some(file) if !remote::is_active() => Some(archive::resolve_output_path(file)?),
        output_path => output_path.clone(),
    };
    let project = load_stack_project(&args.deploy.files, &args.stack)?;
    let (prepared_stack, plan) = context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let pull_options = context::registry_options()?;
        let prepared_stack = swarm.prepare_stack(&project, settings, &pull_options, &Default::default()).await?;
        let plan = swarm.plan_stack(&prepared_stack).await?;
        Ok((prepared_stack, plan))
    })?;
    if let Some(file) = &output_path {
        let text = prepared_stack.to_plan_file(&plan)?;
        match remote::is_active() {
            true => remote::write_private_file(file, text.as_bytes())?,
            false => replace(file, text.as_bytes(), PLAN_FILE_MODE, Durability::Whole)?,
        }
        eprintln!("Saved the plan to {}. It contains secret values, so only its owner can read it.", file.display());
    }
    print_plan(&plan, &args.format)
}

/// Prints a plan as JSON or as human-readable text. Returns the exit code: 1 if the swarm will reject a step.
pub(crate) fn print_plan(plan: &Plan, format: &str) -> Result<i32> {
    let exit_code = i32::from(plan.refusals() > 0);
    if format != PRETTY {
        return output::print_json(output::to_indented_json(&serde_json::to_value(plan)?)?).map(|()| exit_code);
    }
    print_warnings(&plan.warnings);
    let is_coloured = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    output::print_verbatim(&format_plan(plan, is_coloured)).map(|()| exit_code)
}

/// The symbol, colour and description of an action.
fn action_style(action: Action) -> (char, u8, &'static str) {
    match action {
        Action::Create => ('+', 32, "is created"),
        Action::Update => ('~', 33, "changes in place"),
        Action::Replace => ('!', 35, "changes, and its tasks are replaced"),
        Action::Remove => ('-', 31, "is removed"),
        Action::Compare => ('?', 36, "is compared when it is deployed, and replaces tasks if it differs"),
    }
}

fn format_plan(plan: &Plan, is_coloured: bool) -> String {
    let colorize = |colour: u8, text: &str| match is_coloured {
        true => format!("\x1b[{colour}m{}\x1b[0m", printable::lines(text)),
        false => printable::lines(text),
    };
    let mut text = String::new();
    for step in &plan.steps {
        let (action_symbol, colour, description) = action_style(step.action);
        let line = format!("{action_symbol} {} {}", step.kind.word(), step.name);
        // Writing to a string cannot fail.
        writeln!(text, "{} {description}", colorize(colour, &line)).ok();
        if let Some(rejection) = &step.refused {
            writeln!(text, "    {}", colorize(31, &format!("will be refused: {rejection}"))).ok();
        }
        for line in step.changes.iter().flat_map(format_diff_lines) {
            let colour = if line.starts_with('+') { 32 } else { 31 };
            writeln!(text, "    {}", colorize(colour, &line)).ok();
        }
        for privilege in &step.grants {
            writeln!(text, "    {}", colorize(33, &format!("grants {privilege}"))).ok();
        }
        if !step.tasks.is_empty() {
            writeln!(
                text,
                "    tasks: {}{}",
                printable::line(&step.tasks.join(", ")),
                describe_rollout(step.parallelism, step.order.as_deref())
            )
            .ok();
        }
    }
    writeln!(text, "{}", format_plan_summary(plan)).ok();
    if !plan.index.is_empty() {
        writeln!(text, "Check index: {}", plan.index).ok();
    }
    text
}

/// Describes the parallelism and order of task replacement.
fn describe_rollout(parallelism: Option<u64>, order: Option<&str>) -> String {
    let batch_size = match parallelism {
        None => return String::new(),
        Some(0) => "all at once".to_owned(),
        Some(1) => "one after the other".to_owned(),
        Some(batch_size) => format!("{batch_size} at a time"),
    };
    match order {
        Some("start-first") => format!(" ({batch_size}, each stops when the new one runs)"),
        Some(_) => format!(" ({batch_size}, each stops before the new one starts)"),
        // The leader chooses the order for each task.
        None => format!(" ({batch_size})"),
    }
}

/// The diff of a change: one line for each removed or added value.
fn format_diff_lines(change: &Change) -> Vec<String> {
    let to_items = |value: &Value| match value {
        Value::Null => Vec::new(),
        Value::Array(items) => items.clone(),
        value => vec![value.clone()],
    };
    let (old_values, new_values) = (to_items(&change.before), to_items(&change.after));
    let format_line = |sign: char, value: &Value| match value {
        Value::String(text) => format!("{sign} {}: {text}", change.field),
        value => format!("{sign} {}: {value}", change.field),
    };
    let removed_lines =
        old_values.iter().filter(|value| !new_values.contains(value)).map(|value| format_line('-', value));
    removed_lines
        .chain(new_values.iter().filter(|value| !old_values.contains(value)).map(|value| format_line('+', value)))
        .collect()
}

fn format_plan_summary(plan: &Plan) -> String {
    let count_steps = |action: Action| plan.steps.iter().filter(|step: &&Step| step.action == action).count();
    match plan.is_empty() {
        true if plan.stack.is_empty() => format!("Nothing changes: {} is as it would be.", plan.unchanged.join(", ")),
        true if plan.unchanged.len() == 1 => "Nothing changes: 1 service is as its file says.".to_owned(),
        true => format!("Nothing changes: {} services are as their file says.", plan.unchanged.len()),
        false if plan.refusals() > 0 => {
            format!("Nothing will be done: the swarm will refuse {} of the steps.", plan.refusals())
        }
        false => format!(
            "{} to create, {} to change in place, {} to change with new tasks, {} to remove; {} {}.",
            count_steps(Action::Create),
            count_steps(Action::Update),
            count_steps(Action::Replace),
            count_steps(Action::Remove),
            plan.unchanged.len(),
            if plan.unchanged.len() == 1 { "service stays as it is" } else { "services stay as they are" }
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stack_plan_summary_uses_singular_for_single_service() {
        let mut plan = Plan::default();
        plan.stack.push_str("shop");
        plan.unchanged.push("shop_web".to_owned());
        assert_eq!(format_plan_summary(&plan), "Nothing changes: 1 service is as its file says.");
    }

    #[test]
    fn stack_plan_describes_rollout_parallelism_and_order() {
        assert_eq!(describe_rollout(None, None), "");
        assert_eq!(describe_rollout(Some(0), None), " (all at once)");
        assert_eq!(
            describe_rollout(Some(1), Some("stop-first")),
            " (one after the other, each stops before the new one starts)"
        );
        assert_eq!(describe_rollout(Some(3), Some("start-first")), " (3 at a time, each stops when the new one runs)");
    }

    #[test]
    fn stack_plan_diff_shows_only_changed_list_items() {
        let change = |before: Value, after: Value| Change { field: "Env".to_owned(), before, after };
        assert_eq!(
            format_diff_lines(&change(json!(["A=1", "B=2"]), json!(["A=1", "B=3"]))),
            ["- Env: B=2", "+ Env: B=3"]
        );
        assert_eq!(format_diff_lines(&change(json!(null), json!(3))), ["+ Env: 3"]);
    }
}

//! `migrate docker`: shows the migration plan, asks for confirmation and applies it.

use std::io::{self, IsTerminal};
use std::sync::Arc;

use anyhow::{Result, bail};
use serde_json::json;
use skep_engine::migrate::{Docker, Item, Kind, MigrationAction, MigrationOptions, Part, Plan, VolumeMode};

use super::container::lifecycle::print_warnings;
use super::container::prune::prompt_confirmation;
use crate::args::migrate::{Command, Docker as Flags};
use crate::context::{self, Node};
use crate::failure;
use crate::format::output::{self, List};
use crate::format::progress::PullProgress;

/// Runs a `migrate` subcommand.
pub(super) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Docker(args) => migrate_from_docker(node, &args),
    }
}

fn migrate_from_docker(node: &Node, args: &Flags) -> Result<i32> {
    let format = output::non_empty_format(args.format.as_deref());
    if format.is_some() && !args.dry_run {
        bail!("--format applies only to the plan: add --dry-run");
    }
    let options = MigrationOptions {
        only: args.only.iter().map(|name| Part::read(name)).collect::<Result<_, _>>()?,
        volumes: VolumeMode::read(&args.volumes)?,
        live: args.live,
        start: args.start,
    };
    let (docker, migration_plan) = context::block_on(async {
        let docker = Docker::connect(&args.from).await?;
        let migration_plan = node.engine().plan_migration(&docker, &options).await?;
        Ok((docker, migration_plan))
    })?;
    let plan_text = format_plan(&migration_plan);
    let has_work = !args.dry_run && migration_plan.items.iter().any(|item| item.fate == MigrationAction::Comes);
    if format.is_some() {
        plan_table(&migration_plan).print(format, None)?;
    } else if args.force || !has_work {
        output::print(&plan_text)?;
    }
    let is_confirmed = has_work && (args.force || prompt_confirmation(&plan_text)?);
    let exit_code = if is_confirmed { context::block_on(apply_plan(node, &docker, &migration_plan))? } else { 0 };
    if !args.dry_run {
        migration_plan.check_complete()?;
    }
    Ok(exit_code)
}

/// Applies the steps of a migration from Docker in order, continuing after errors.
async fn apply_plan(node: &Node, docker: &Docker, migration_plan: &Plan) -> Result<i32> {
    let mut exit_code = 0;
    for migration_step in migration_plan.steps() {
        for item in &migration_step {
            output::print_line(format!("Bringing {} {}", item.kind.word(), item.name))?;
        }
        let progress = Arc::new(PullProgress::new(io::stdout().is_terminal(), false));
        let result = node.engine().apply_migration_step(docker, &migration_step, progress.clone()).await;
        progress.finish();
        match result {
            Ok(warnings) => print_warnings(&warnings),
            Err(error) => {
                eprintln!("{}", failure::to_printable_failure(&error.into()).message);
                exit_code = 1;
            }
        }
    }
    Ok(exit_code)
}

fn plan_table(migration_plan: &Plan) -> List<'static> {
    let to_row = |item: &Item| json!({ "Kind": item.kind.word(), "Name": item.name, "Action": item.fate.word(), "Note": item.note });
    List {
        columns: &[("KIND", "Kind"), ("NAME", "Name"), ("ACTION", "Action"), ("NOTE", "Note")],
        extra_columns: &[],
        rows: migration_plan.items.iter().map(to_row).collect(),
    }
}

/// Formats the plan for a migration from Docker as plain text.
fn format_plan(migration_plan: &Plan) -> String {
    let section_titles = [
        (MigrationAction::Comes, "This will bring over from docker:"),
        (MigrationAction::Here, "This is here already:"),
        (MigrationAction::Stays, "This cannot be brought over:"),
    ];
    let mut sections = Vec::new();
    for (action, title) in section_titles {
        let items = migration_plan.items.iter().filter(|item| item.fate == action);
        let lines: String = items.map(format_plan_item).collect();
        if !lines.is_empty() {
            sections.push(format!("{title}\n{lines}"));
        }
    }
    if migration_plan.items.iter().any(|item| item.kind == Kind::Container && item.fate == MigrationAction::Comes) {
        sections.push(
            "Files that containers wrote outside of volumes are not migrated: save them as images with docker \
             commit.\n"
                .to_owned(),
        );
    }
    match sections.is_empty() {
        true => "There is nothing to bring over.\n".to_owned(),
        false => sections.join("\n"),
    }
}

fn format_plan_item(item: &Item) -> String {
    let note = if item.note.is_empty() { String::new() } else { format!(": {}", item.note) };
    format!("  - {} {}{note}\n", item.kind.word(), item.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(kind: Kind, name: &str, action: MigrationAction, note: &str) -> Item {
        Item::without_work(kind, name, action, note)
    }

    #[test]
    fn migration_plan_output_is_grouped_by_action() {
        assert_eq!(format_plan(&Plan::default()), "There is nothing to bring over.\n");
        let items = vec![
            item(Kind::Volume, "data", MigrationAction::Comes, ""),
            item(Kind::Secret, "key", MigrationAction::Stays, "docker tells nobody what it holds"),
            item(Kind::Image, "busybox:latest", MigrationAction::Here, ""),
            item(Kind::Container, "web", MigrationAction::Comes, "docker runs it"),
        ];
        let expected = "This will bring over from docker:\n  - volume data\n  - container web: docker runs it\n\n\
                        This is here already:\n  - image busybox:latest\n\n\
                        This cannot be brought over:\n  - secret key: docker tells nobody what it holds\n\n\
                        Files that containers wrote outside of volumes are not migrated: save them as images with docker commit.\n";
        assert_eq!(format_plan(&Plan { items }), expected);
    }
}

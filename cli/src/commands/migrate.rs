//! `migrate docker`: prepares the move from Docker, switches to skep, or goes back.

use std::io::{self, IsTerminal};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use serde_json::json;
use skep_engine::installation::migrate::{
    Docker, Item, Migration, MigrationAction, MigrationOptions, Part, Plan, VolumeMode,
};

use super::container::lifecycle::print_warnings;
use super::swarm::agent_launch_settings;
use crate::args::migrate::{Command, Docker as Flags};
use crate::context::{self, Node};
use crate::failure;
use crate::format::output::{self, List};
use crate::format::printable;
use crate::format::progress::PullProgress;

/// Runs a `migrate` subcommand.
pub(super) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Docker(args) => migrate_from_docker(node, &args),
    }
}

fn migrate_from_docker(node: &Node, args: &Flags) -> Result<i32> {
    if output::non_empty_format(args.format.as_deref()).is_some() && !args.dry_run {
        bail!("--format applies only to the plan: add --dry-run");
    }
    let options = MigrationOptions {
        only: args.only.iter().map(|name| Part::read(name)).collect::<Result<_, _>>()?,
        volumes: VolumeMode::read(&args.volumes)?,
        live: args.live,
        start: args.start,
        accept: args.accept.clone(),
    };
    match (args.switch, args.back) {
        (true, _) => switch(node, args, &options),
        (_, true) => go_back(node, args),
        _ => prepare(node, args, &options),
    }
}

fn prepare(node: &Node, args: &Flags, options: &MigrationOptions) -> Result<i32> {
    let (docker, migration) = context::block_on(async {
        let docker = Docker::connect(&args.from).await?;
        let migration = node.engine().prepare_migration(&docker, options, args.dry_run).await?;
        Ok((docker, migration))
    })?;
    let (work, leftovers) = (format_sections(&migration.plan, &FORWARD[..2]), format_leftovers(&migration));
    let text = join_sections(&[&work, &leftovers]);
    if args.dry_run {
        return print_dry_run(node, args, &migration, &text);
    }
    let differences = || node.engine().check_foreseen_differences(&migration);
    if args.start {
        differences()?;
    }
    let (has_work, mut exit_code) = (!migration.plan.steps().is_empty(), 0);
    if !has_work {
        output::print(&text)?;
    } else {
        output::print(&work)?;
        exit_code = context::block_on(apply_plan(node, Some(&docker), &migration.plan))?;
        output::print(&format!("\n{leftovers}"))?;
    }
    differences().and(migration.plan.check_complete())?;
    Ok(exit_code)
}

fn switch(node: &Node, args: &Flags, options: &MigrationOptions) -> Result<i32> {
    context::block_on(async {
        let Some(migration) = node.engine().switch_migration(options, args.dry_run).await? else {
            return output::print_line("This host has switched already.").map(|()| 0);
        };
        let (work, leftovers) = (format_sections(&migration.plan, &FORWARD[..1]), format_leftovers(&migration));
        if args.dry_run {
            return print_dry_run(node, args, &migration, &join_sections(&[&work, &leftovers]));
        }
        output::print(&work)?;
        let exit_code = apply_plan(node, None, &migration.plan).await?;
        output::print(&format!("\n{leftovers}"))?;
        if exit_code == 0 {
            output::print_line("Waiting for the containers and services to run")?;
            print_warnings(&node.engine().finish_switch(&migration, options).await?);
        }
        migration.plan.check_complete()?;
        Ok(exit_code)
    })
}

/// Changes nothing unless all data can go back, and stops at the first failure.
fn go_back(node: &Node, args: &Flags) -> Result<i32> {
    let agent = agent_launch_settings(node)?;
    context::block_on(async {
        let migration = node.engine().reverse_migration(agent).await?;
        let text = format_sections(&migration.plan, &BACKWARD);
        if args.dry_run {
            return print_dry_run(node, args, &migration, &text);
        }
        output::print(&text)?;
        migration.plan.check_complete().context("nothing was changed")?;
        for item in migration.plan.steps().concat() {
            let notes = node.engine().apply_migration_item(item).await;
            for note in notes.context("do not start dockerd before `skep migrate docker --back` has succeeded")? {
                output::print_line(format!("{} {}: {note}", item.kind.word(), item.name))?;
            }
        }
        node.engine().finish_way_back().await?;
        output::print_line("Docker's volumes on this host are current. Start dockerd once every node is back.")?;
        Ok(0)
    })
}

fn print_dry_run(node: &Node, args: &Flags, migration: &Migration, text: &str) -> Result<i32> {
    match output::non_empty_format(args.format.as_deref()) {
        Some(format) => plan_table(&migration.plan).print(Some(format), None)?,
        None => output::print(text)?,
    }
    print_warnings(&Vec::from_iter(node.engine().check_foreseen_differences(migration).err().map(|it| it.to_string())));
    Ok(0)
}

/// Applies the steps of a migration from Docker in order, continuing after errors.
async fn apply_plan(node: &Node, docker: Option<&Docker>, migration_plan: &Plan) -> Result<i32> {
    let mut exit_code = 0;
    for migration_step in migration_plan.steps() {
        for item in &migration_step {
            output::print_line(format!("Bringing {} {}", item.kind.word(), item.name))?;
        }
        let progress = Arc::new(PullProgress::new(io::stdout().is_terminal(), false));
        let result = match (docker, &migration_step[..]) {
            (Some(docker), items) => node.engine().apply_migration_step(docker, items, progress.clone()).await,
            (None, [item]) => node.engine().apply_migration_item(item).await,
            (None, _) => bail!("images can be copied only while dockerd runs"),
        };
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

/// A section of the plan's text: the items with this action, under a title.
type Section = (MigrationAction, &'static str);

const FORWARD: [Section; 3] = [
    (MigrationAction::Comes, "This will bring over from docker:"),
    (MigrationAction::Here, "This is here already:"),
    (MigrationAction::Stays, "This cannot be brought over:"),
];
const BACKWARD: [Section; 2] =
    [(MigrationAction::Comes, "For the way back to docker:"), (MigrationAction::Stays, "This cannot go back:")];

fn format_sections(plan: &Plan, sections: &[Section]) -> String {
    let format_section = |(action, title): &Section| {
        format_list(title, plan.items.iter().filter(|item| item.fate == *action).map(format_plan_item))
    };
    Vec::from_iter(sections.iter().map(format_section).filter(|text| !text.is_empty())).join("\n")
}

/// Everything that does not move.
fn format_leftovers(migration: &Migration) -> String {
    let (action, title) = FORWARD[2];
    let items = migration.plan.items.iter().filter(|item| item.fate == action).map(format_plan_item);
    format_list(title, items.chain(migration.losses.iter().cloned()))
}

fn format_list(title: &str, lines: impl Iterator<Item = String>) -> String {
    let lines: String = lines.map(|line| format!("  - {}\n", printable::line(&line))).collect();
    if lines.is_empty() { lines } else { format!("{title}\n{lines}") }
}

fn join_sections(sections: &[&str]) -> String {
    let text = Vec::from_iter(sections.iter().copied().filter(|text| !text.is_empty())).join("\n");
    if text.is_empty() { "There is nothing to bring over.\n".to_owned() } else { text }
}

fn format_plan_item(item: &Item) -> String {
    let note = if item.note.is_empty() { String::new() } else { format!(": {}", item.note) };
    format!("{} {}{note}", item.kind.word(), item.name)
}

#[cfg(test)]
mod tests {
    use skep_engine::installation::migrate::Kind;

    use super::*;

    fn item(kind: Kind, name: &str, action: MigrationAction, note: &str) -> Item {
        Item::without_work(kind, name, action, note)
    }

    #[test]
    fn migration_plan_output_is_grouped_by_action() {
        assert_eq!(join_sections(&[&format_sections(&Plan::default(), &FORWARD)]), "There is nothing to bring over.\n");
        let items = vec![
            item(Kind::Volume, "data", MigrationAction::Comes, ""),
            item(Kind::Secret, "key", MigrationAction::Stays, "docker tells nobody what it holds"),
            item(Kind::Image, "busybox:latest", MigrationAction::Here, ""),
            item(Kind::Container, "web", MigrationAction::Comes, "docker runs it"),
        ];
        let expected = "This will bring over from docker:\n  - volume data\n  - container web: docker runs it\n\n\
                        This is here already:\n  - image busybox:latest\n\n\
                        This cannot be brought over:\n  - secret key: docker tells nobody what it holds\n";
        assert_eq!(format_sections(&Plan { items }, &FORWARD), expected);
    }
}

//! `stack history`, `stack diff` and `stack rollback`.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_engine::swarm::stacks::{
    DeployStack, Release, ReleaseAction, ReleaseOptions, RollBackStack, describe_release_failures, release_state_name,
};
use skep_engine::time::timestamp;

use super::deploy::{release_options, start_release};
use super::{plan, refused, wait};
use crate::args::stack::{Diff, History, Rollback};
use crate::commands::service::converge::{self, WaitOptions};
use crate::context::{self, Node};
use crate::format::human;
use crate::format::output::{self, List};

/// The maximum width of the message and image columns in the default table.
const COLUMN_WIDTH_MAX: usize = 60;

/// Implements `skep stack history`.
pub(super) fn print_history(node: &Node, args: &History) -> Result<i32> {
    let (releases, mut modified_services) = context::block_on_current_thread(async {
        let swarm = node.engine().swarm().await?;
        let releases = swarm.stack_history(&args.stack).await?;
        let modified_services = match releases.last() {
            Some(latest_release) => swarm.services_changed_since(latest_release).await?,
            None => Vec::new(),
        };
        Ok((releases, modified_services.join(",")))
    })?;
    let is_table = matches!(output::non_empty_format(args.format.as_deref()), None | Some("table")) && !args.quiet;
    let modified_note = (is_table && !modified_services.is_empty())
        .then(|| format!("Changed by hand since the last release: {modified_services}"));
    let build_release_row =
        |release| to_row(release, &std::mem::take(&mut modified_services), is_table && !args.no_trunc);
    let release_table = List {
        columns: &[
            ("RELEASE", "Number"),
            ("CREATED", "CreatedSince"),
            ("RESULT", "Result"),
            ("ACCOUNT", "Account"),
            ("IMAGES", "Images"),
            ("MESSAGE", "Description"),
        ],
        extra_columns: &[
            ("ID", "ID"),
            ("CREATED AT", "CreatedAt"),
            ("ENDED AT", "EndedAt"),
            ("MESSAGE", "Message"),
            ("ERROR", "Error"),
            ("ROLLBACK TO", "RollbackTo"),
            ("MODIFIED", "Modified"),
        ],
        rows: releases.iter().rev().map(build_release_row).collect(),
    };
    release_table.print(args.format.as_deref(), args.quiet.then_some("Number"))?;
    if let Some(modified_note) = modified_note {
        eprintln!("{modified_note}");
    }
    Ok(0)
}

fn to_row(release: &Release, modified_services: &str, should_truncate: bool) -> Value {
    let ReleaseOptions { message, account: deployed_by, rollback_to, .. } = release.options.clone().unwrap_or_default();
    let fit_column = |text: String| if should_truncate { human::ellipsis(&text, COLUMN_WIDTH_MAX) } else { text };
    let format_time = |nanoseconds| timestamp(nanoseconds).map(|time| human::rfc3339(Some(time))).unwrap_or_default();
    let (rollback_to, error) =
        ((rollback_to != 0).then(|| rollback_to.to_string()), describe_release_failures(release));
    let rollback_note = rollback_to.as_ref().map(|number| format!("Rollback to {number}")).unwrap_or_default();
    let description = Vec::from_iter(
        [&rollback_note, &message, &error].map(String::as_str).into_iter().filter(|part| !part.is_empty()),
    );
    json!({
        "ID": release.id,
        "Number": release.number.to_string(),
        "CreatedSince": human::format_time_ago(timestamp(release.started_at_ns).unwrap_or_default(), Timestamp::now()),
        "CreatedAt": format_time(release.started_at_ns),
        "EndedAt": format_time(release.ended_at_ns),
        "Result": release_state_name(release.state()),
        "Account": deployed_by,
        "Images": fit_column(list_images(release, should_truncate).join(",")),
        "Description": fit_column(description.join("; ")),
        "Message": message,
        "Error": error,
        "RollbackTo": rollback_to.unwrap_or_default(),
        "Modified": modified_services,
    })
}

/// The distinct images of a stack release, starting with the images of the changed services.
fn list_images(release: &Release, shortens_digests: bool) -> Vec<String> {
    let mut services = Vec::from_iter(&release.services);
    services.retain(|service| !service.is_external && service.action() != ReleaseAction::Remove);
    services.sort_by_key(|service| service.action() == ReleaseAction::Keep);
    let names = services.into_iter().map(|service| match service.image.split_once("@sha256:") {
        Some((name, digest)) if shortens_digests => format!("{name}@{digest:.8}"),
        _ => service.image.clone(),
    });
    let mut seen_images = BTreeSet::new();
    names.filter(|name| seen_images.insert(name.clone())).collect()
}

/// Implements `skep stack diff`.
pub(super) fn print_diff(node: &Node, args: &Diff) -> Result<i32> {
    let diff = context::block_on_current_thread(async {
        Ok(node.engine().swarm().await?.diff_releases(&args.stack, args.from, args.to).await?)
    })?;
    if diff.is_empty() && args.format == plan::PRETTY {
        return output::print_line("The releases do not differ.").map(|()| 0);
    }
    plan::print_plan(&diff, &args.format)
}

/// Implements `skep stack rollback`.
pub(super) fn roll_back_stack(node: &Node, args: &Rollback) -> Result<i32> {
    if !args.plan && args.format != plan::PRETTY {
        bail!("--format requires --plan");
    }
    let mut rollback_options = RollBackStack::default();
    (rollback_options.to, rollback_options.run_jobs, rollback_options.with_secrets) =
        (args.to, args.run_jobs, args.with_secrets);
    let settings = DeployStack { with_registry_auth: args.with_registry_auth, ..DeployStack::default() };
    let wait_options = WaitOptions::new(args.quiet, true, &args.limits);
    let (options, pull_options) =
        (release_options(args.message.as_deref(), wait_options), context::registry_options()?);
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let initial_plan = swarm.plan_stack_rollback(&args.stack, rollback_options, &pull_options).await?;
        rollback_options.to = initial_plan.rollback_target();
        if args.to.is_none() && !args.plan && refused::was_just_refused(node, &args.stack) {
            bail!(
                "the last deploy was refused and changed nothing, so there is nothing to undo. To go back to an earlier release anyway, \
                 add --to {}",
                rollback_options.to.unwrap_or_default()
            );
        }
        if args.format == plan::PRETTY {
            let verb = if args.plan { "This would roll back" } else { "Rolling back" };
            output::print_line(format!(
                "{verb} {} to release {}",
                args.stack,
                rollback_options.to.unwrap_or_default()
            ))?;
        }
        if args.plan {
            return plan::print_plan(&initial_plan, &args.format);
        }
        let replan = async || Ok(swarm.plan_stack_rollback(&args.stack, rollback_options, &pull_options).await?);
        let plan_warnings = initial_plan.warnings.clone();
        let started_release = start_release(&swarm, initial_plan, replan, settings, &options, &pull_options).await?;
        if !args.detach {
            wait::wait_for_release(&swarm, &started_release, wait_options).await?;
        }
        converge::warn_of_volumes(&swarm, &started_release.deployed.services, &plan_warnings).await;
        Ok(0)
    })
}

//! `skep stack …`: deploys and manages stacks of swarm services from Compose files.

mod build;
mod deploy;
mod history;
mod list;
pub(crate) mod plan;
mod refused;
mod remove;
mod wait;

use anyhow::Result;
use skep_compose::Project;
use skep_engine::swarm::services::logs::LogTarget;

use crate::args::stack::{Command, Config, FileFlags};
use crate::commands::compose::project;
use crate::commands::service::logs::print_logs;
use crate::context::Node;
use crate::format::output;
use crate::remote;

/// Runs a `stack` subcommand.
pub(crate) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Config(args) => print_stack_config(&args),
        Command::Deploy(args) => deploy::deploy_stack(node, &args),
        Command::Diff(args) => history::print_diff(node, &args),
        Command::History(args) => history::print_history(node, &args),
        Command::Logs(args) => print_logs(node, LogTarget::Stack(&args.stack), &args.flags),
        Command::Ls(args) => list::list_stacks(node, &args),
        Command::Plan(args) => plan::plan_stack_deployment(node, &args),
        Command::Ps(args) => list::list_stack_tasks(node, &args),
        Command::Rm(args) => remove::remove_stacks(node, &args),
        Command::Rollback(args) => history::roll_back_stack(node, &args),
        Command::Services(args) => list::list_stack_services(node, &args),
    }
}

/// Implements `skep stack config`.
fn print_stack_config(args: &Config) -> Result<i32> {
    let config = project::stack_config(&args.files, args.skip_interpolation)?;
    if let Some(project) = config.project() {
        skep_engine::swarm::stacks::validate_routes(project)?;
    }
    output::print_verbatim(&config.to_yaml().map_err(anyhow::Error::new)?)?;
    Ok(0)
}

/// Loads the stack's project from the Compose files that the flags name.
pub(super) fn load_stack_project(flags: &FileFlags, name: &str) -> Result<Project> {
    if remote::is_active() { remote::load_stack_project(flags, name) } else { project::load_stack(flags, name) }
}

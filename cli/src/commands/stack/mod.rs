//! `skep stack …`: deploys and manages stacks of swarm services from Compose files.

mod deploy;
mod list;
pub(crate) mod plan;

use anyhow::{Result, bail};
use skep_compose::Project;

use crate::args::stack::{Command, Config, FileFlags};
use crate::commands::compose::project::{self, LoadOptions};
use crate::context::Node;
use crate::format::output;

/// Runs a `stack` subcommand.
pub(crate) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Config(args) => print_stack_config(&args),
        Command::Deploy(args) => deploy::deploy_stack(node, &args),
        Command::Ls(args) => list::list_stacks(node, &args),
        Command::Plan(args) => plan::plan_stack_deployment(node, &args),
        Command::Ps(args) => list::list_stack_tasks(node, &args),
        Command::Rm(args) => deploy::remove_stacks(node, &args),
        Command::Services(args) => list::list_stack_services(node, &args),
    }
}

/// `stack config`
fn print_stack_config(args: &Config) -> Result<i32> {
    let project = load_stack_project(&args.files, None, args.skip_interpolation)?;
    if !args.skip_interpolation {
        skep_engine::stacks::validate_routes(&project)?;
    }
    output::print(&project.to_yaml().map_err(anyhow::Error::new)?)?;
    Ok(0)
}

/// The stack that the files describe.
fn load_stack_project(flags: &FileFlags, name: Option<&str>, is_raw: bool) -> Result<Project> {
    if flags.compose_file.is_empty() {
        bail!("Please specify a Compose file (with --compose-file)");
    }
    project::load_project(LoadOptions {
        files: project::names_to_paths(&flags.compose_file),
        name: name.map(str::to_owned),
        env_files: &flags.env_file,
        profiles: &flags.profile,
        is_raw,
        environment: project::process_environment(),
        ..LoadOptions::default()
    })
}

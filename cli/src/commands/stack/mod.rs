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
    let options = LoadOptions { is_raw: args.skip_interpolation, ..load_options(&args.files)? };
    let config = project::load_config(options, skep_compose::Config::for_stack)?;
    if let Some(project) = config.project() {
        skep_engine::stacks::validate_routes(project)?;
    }
    output::print_verbatim(&config.to_yaml().map_err(anyhow::Error::new)?)?;
    Ok(0)
}

/// The stack that the files describe.
fn load_stack_project(flags: &FileFlags, name: &str) -> Result<Project> {
    project::load_project(LoadOptions { name: Some(name.to_owned()), ..load_options(flags)? })
}

fn load_options(flags: &FileFlags) -> Result<LoadOptions<'_>> {
    if flags.compose_file.is_empty() {
        bail!("Please specify a Compose file (with --compose-file)");
    }
    Ok(LoadOptions {
        files: project::names_to_paths(&flags.compose_file),
        env_files: &flags.env_file,
        profiles: &flags.profile,
        environment: project::process_environment(),
        ..LoadOptions::default()
    })
}

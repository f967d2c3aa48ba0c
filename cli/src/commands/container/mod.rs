//! `skep container …` and its top-level aliases.

pub(crate) mod attach;
pub(crate) mod commit;
pub(crate) mod copy;
pub(crate) mod diff;
pub(crate) mod exec;
pub(crate) mod export;
pub(crate) mod inspect;
pub(crate) mod lifecycle;
pub(crate) mod list;
pub(crate) mod logs;
pub(crate) mod port;
pub(crate) mod prune;
pub(crate) mod request;
pub(crate) mod run;
pub(crate) mod stats;
pub(crate) mod top;
pub(crate) mod update;

use anyhow::Result;

use crate::args::container::Command;
use crate::context::Node;

/// Runs a `container` subcommand.
pub(crate) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Attach(args) => attach::attach_to_container(node, &args),
        Command::Commit(args) => commit::commit_container(node, &args),
        Command::Cp(args) => copy::copy_container_files(node, &args),
        Command::Create(args) => run::create_container(node, *args),
        Command::Diff(args) => diff::print_filesystem_changes(node, &args),
        Command::Exec(args) => exec::exec_in_container(node, args),
        Command::Export(args) => export::export_container(node, &args),
        Command::Inspect(args) => inspect::inspect_containers(node, &args),
        Command::Kill(args) => lifecycle::kill_containers(node, &args),
        Command::Logs(args) => logs::print_container_logs(node, &args),
        Command::Ls(args) => list::list_containers(node, &args),
        Command::Pause(args) => lifecycle::pause_containers(node, &args),
        Command::Port(args) => port::print_published_ports(node, &args),
        Command::Prune(args) => prune::prune_containers(node, &args),
        Command::Rename(args) => lifecycle::rename_container(node, &args),
        Command::Restart(args) => lifecycle::restart_containers(node, &args),
        Command::Rm(args) => lifecycle::remove_containers(node, &args),
        Command::Run(args) => run::run_container(node, *args),
        Command::Start(args) => lifecycle::start_containers(node, &args),
        Command::Stats(args) => stats::show_container_stats(node, &args),
        Command::Stop(args) => lifecycle::stop_containers(node, &args),
        Command::Top(args) => top::print_container_processes(node, &args),
        Command::Unpause(args) => lifecycle::unpause_containers(node, &args),
        Command::Update(args) => update::update_containers(node, &args),
        Command::Wait(args) => lifecycle::wait_for_containers(node, &args),
    }
}

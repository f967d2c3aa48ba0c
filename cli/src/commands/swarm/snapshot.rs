//! `skep swarm snapshot …`: backs up, inspects and restores the swarm's state.

use anyhow::{Context, Result};
use skep_engine::swarm::snapshot::{self, Restore};

use super::{agent_launch_settings, print_init_result};
use crate::args::backup::SnapshotFetch;
use crate::args::swarm::{Snapshot, SnapshotInspect, SnapshotRestore, SnapshotSave};
use crate::commands::backup::repository_files;
use crate::commands::volume::operations::back_up_swarm;
use crate::context::{self, Node};
use crate::format::output;

/// Runs a `swarm snapshot` subcommand.
pub(super) fn dispatch(node: &Node, command: Snapshot) -> Result<i32> {
    match command {
        Snapshot::Fetch(args) => fetch_snapshot(node, &args),
        Snapshot::Inspect(args) => inspect_snapshot(&args),
        Snapshot::Restore(args) => restore_snapshot(node, args),
        Snapshot::Save(args) => save_snapshot(node, args),
    }
}

fn inspect_snapshot(args: &SnapshotInspect) -> Result<i32> {
    let description = snapshot::describe(&args.file, args.key.as_deref())?;
    output::print_line(serde_json::to_string_pretty(&description)?)?;
    Ok(0)
}

fn restore_snapshot(node: &Node, args: SnapshotRestore) -> Result<i32> {
    let restore = Restore {
        key: args.key.unwrap_or_else(|| snapshot::key_path(&args.file)),
        file: args.file,
        force: args.force,
        listen_addr: args.listen_addr,
        advertise_addr: args.advertise_addr.unwrap_or_default(),
        data_path_addr: args.data_path_addr.unwrap_or_default(),
    };
    let program = agent_launch_settings(node)?;
    let founded = context::block_on(async { Ok(node.engine().swarm_restore(&restore, &program).await?) })?;
    output::print_line("Restored the swarm. Run `skep swarm leave --force` on the other nodes, and join them again.")?;
    print_init_result(&founded)
}

fn save_snapshot(node: &Node, args: SnapshotSave) -> Result<i32> {
    let Some(file) = args.file else { return back_up_swarm(node, args.target.unwrap_or_default()) };
    let key = args.key.unwrap_or_else(|| snapshot::key_path(&file));
    context::block_on(async { Ok(node.engine().swarm().await?.save_snapshot(&file, &key).await?) })?;
    eprintln!(
        "The snapshot is encrypted and contains the swarm's keys: anyone with both {} and {} has full control of the \
         swarm.",
        file.display(),
        key.display()
    );
    output::print_line(file.display())?;
    Ok(0)
}

fn fetch_snapshot(node: &Node, args: &SnapshotFetch) -> Result<i32> {
    let files = repository_files(&args.repository).context("name the repository with --url and --password-file")?;
    node.engine().fetch_swarm_snapshot(&files, &args.at, &args.file, &snapshot::key_path(&args.file))?;
    output::print_line(args.file.display())?;
    Ok(0)
}

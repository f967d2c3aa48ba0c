//! `skep swarm snapshot …`: backs up, inspects and restores the swarm's state.

use std::path::Path;

use anyhow::{Context, Result};
use skep_engine::swarm::membership::snapshot::{self, Restore};

use super::{agent_launch_settings, print_init_result};
use crate::args::backup::SnapshotFetch;
use crate::args::swarm::{Snapshot, SnapshotExportKey, SnapshotInspect, SnapshotRestore, SnapshotSave};
use crate::commands::backup::repository_files;
use crate::commands::backup::snapshots::describe_snapshot;
use crate::commands::volume::follow::print_notes;
use crate::commands::volume::operations::back_up_swarm;
use crate::context::{self, Node};
use crate::format::output;

/// Runs a `swarm snapshot` subcommand.
pub(super) fn dispatch(node: &Node, command: Snapshot) -> Result<i32> {
    match command {
        Snapshot::ExportKey(args) => export_key(&args),
        Snapshot::Fetch(args) => fetch_snapshot(node, &args),
        Snapshot::Inspect(args) => inspect_snapshot(&args),
        Snapshot::Restore(args) => restore_snapshot(node, args),
        Snapshot::Save(args) => save_snapshot(node, args),
    }
}

/// Reads the unlock key from the terminal or standard input, if the key file needs it.
fn unlock_key_for(key_file: &Path) -> Result<Option<String>> {
    // Inspect only a regular file, because a pipe can be read only once.
    (key_file.is_file() && snapshot::is_key_locked(key_file)?).then(super::lock::read_unlock_key).transpose()
}

fn export_key(args: &SnapshotExportKey) -> Result<i32> {
    snapshot::export_key(&args.key, unlock_key_for(&args.key)?.as_deref(), &args.output)?;
    eprintln!("Anyone with both the snapshot and {} has full control of the swarm.", args.output.display());
    output::print_line(args.output.display())?;
    Ok(0)
}

fn inspect_snapshot(args: &SnapshotInspect) -> Result<i32> {
    let unlock_key = args.key.as_deref().map(unlock_key_for).transpose()?.flatten();
    let description = snapshot::describe(&args.file, args.key.as_deref(), unlock_key.as_deref())?;
    output::print_json(serde_json::to_string_pretty(&description)?)?;
    Ok(0)
}

fn restore_snapshot(node: &Node, args: SnapshotRestore) -> Result<i32> {
    let restore_request = Restore {
        key: args.key.unwrap_or_else(|| snapshot::key_path(&args.file)),
        file: args.file,
        force: args.force,
        listen_addr: args.listen_addr,
        advertise_addr: args.advertise_addr.unwrap_or_default(),
        data_path_addr: args.data_path_addr.unwrap_or_default(),
    };
    let agent_settings = agent_launch_settings(node)?;
    let unlock_key = unlock_key_for(&restore_request.key)?;
    let init_result = context::block_on(async {
        Ok(node.engine().swarm_restore(&restore_request, unlock_key.as_deref(), &agent_settings).await?)
    })?;
    output::print_line("Restored the swarm. Run `skep swarm leave --force` on the other nodes, and join them again.")?;
    let code = print_init_result(&init_result)?;
    eprintln!(
        "This swarm starts no task and writes no backup yet. Run `skep backup resume --replace-original` if the original swarm \
         is gone, or `skep backup resume --drill SERVICE…` if it still runs. In a drill, leave the original's nodes as they are."
    );
    Ok(code)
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
    let (origin, key_file) = (args.snapshot.origin.as_deref().unwrap_or_default(), snapshot::key_path(&args.file));
    let fetched_snapshot =
        node.engine().fetch_swarm_snapshot(&files, &args.snapshot.at, origin, &args.file, &key_file)?;
    fetched_snapshot.entries.iter().for_each(|entry| eprintln!("Fetched {}", describe_snapshot(entry)));
    print_notes(&fetched_snapshot.notes);
    output::print_line(args.file.display())?;
    Ok(0)
}

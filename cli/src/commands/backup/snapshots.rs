//! Implements `skep backup ls` and `skep backup rm`, and formats the one-line snapshot descriptions that other commands print.

use anyhow::{Result, bail};
use serde_json::{Value, json};
use skep_engine::swarm::volumes::{CatalogEntry, SnapshotRemoval, SnapshotSummary};

use super::repository_files;
use crate::args::backup::{List as ListFlags, Remove};
use crate::context::{self, Node};
use crate::format::human;
use crate::format::output::{self, List};

/// Abbreviates a snapshot ID to 8 characters, as restic does.
pub(in crate::commands) fn short_snapshot_id(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

/// Describes a snapshot in one line: `snapshot 1a2b3c4d of data (2026-03-01T03:00:00Z, origin 0f3c9e71b2aa, node2, db.1, 48MB)`.
pub(in crate::commands) fn describe_snapshot(entry: &CatalogEntry) -> String {
    let SnapshotSummary { id, time, volume, hostname, bytes, origin, slots, .. } = entry.into();
    let backed_up_name = if volume.is_empty() { "the swarm" } else { &volume };
    let (source, size) = ([vec![hostname], slots].concat().join(", "), human::size(bytes as f64, 4));
    format!("snapshot {} of {backed_up_name} ({time:.0}, origin {origin}, {source}, {size})", short_snapshot_id(&id))
}

pub(super) fn list_snapshots(node: &Node, args: &ListFlags) -> Result<i32> {
    let target = args.target.as_deref().unwrap_or_default();
    let snapshots = match repository_files(&args.repository) {
        Some(files) => SnapshotSummary::list(&node.engine().list_backup_catalog(&files)?),
        None => context::block_on(async { Ok(node.engine().swarm().await?.list_backup_snapshots(target).await?) })?,
    };
    let table = List {
        columns: &[
            ("ID", "ID"),
            ("TIME", "Time"),
            ("VOLUME", "Volume"),
            ("NODE", "Node"),
            ("SIZE", "Size"),
            ("ORIGIN", "Origin"),
            ("SERVICE", "Service"),
            ("NOTE", "Note"),
        ],
        extra_columns: &[("DATA ID", "DataID"), ("SET", "Set")],
        rows: snapshots.iter().map(snapshot_row).collect(),
    };
    table.print(args.output.format.as_deref(), args.output.quiet.then_some("ID"))?;
    Ok(0)
}

pub(super) fn remove_snapshots(node: &Node, args: &Remove) -> Result<i32> {
    let build_removal = |ids: &[String]| SnapshotRemoval { ids: ids.to_vec(), force: args.force };
    let removed_snapshots = match (repository_files(&args.repository), &args.operands[..]) {
        (Some(files), ids) => node.engine().remove_backups(&files, &build_removal(ids))?,
        (None, [target, ids @ ..]) if !ids.is_empty() => context::block_on(async {
            Ok(node.engine().swarm().await?.remove_backups(target, build_removal(ids)).await?)
        })?,
        (None, _) => bail!("name a backup target and then the snapshots, or pass --url and --password-file"),
    };
    for entry in &removed_snapshots {
        eprintln!("Removed {}", describe_snapshot(entry));
        output::print_line(short_snapshot_id(&entry.id))?;
    }
    Ok(0)
}

fn snapshot_row(snapshot: &SnapshotSummary) -> Value {
    let note_conditions =
        [(snapshot.is_damaged, "damaged"), (snapshot.is_incomplete, "incomplete"), (snapshot.is_drill, "drill")];
    let notes = Vec::from_iter(note_conditions.into_iter().filter_map(|(applies, note)| applies.then_some(note)));
    json!({
        "ID": short_snapshot_id(&snapshot.id),
        "Time": format!("{:.0}", snapshot.time),
        "Volume": if snapshot.volume.is_empty() { "<swarm>" } else { &snapshot.volume },
        "Node": snapshot.hostname,
        "Size": human::size(snapshot.bytes as f64, 4),
        "Origin": snapshot.origin,
        "Service": snapshot.slots.join(","),
        "Note": notes.join(","),
        "DataID": snapshot.data_id,
        "Set": snapshot.set,
    })
}

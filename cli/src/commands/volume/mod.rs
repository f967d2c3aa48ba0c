//! `skep volume …`: creates, lists, inspects and removes volumes.

mod archive;
pub(super) mod follow;
pub(super) mod operations;
mod restarted;
mod restore;

use anyhow::Result;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_common::names::natural_order;
use skep_engine::docker::volume::{CreateRequest, Volume};
use skep_engine::host::volumes::PruneVolumes;
use skep_engine::swarm::volumes::IdentifiedVolume;

use super::container::prune::{print_prune_report, prompt_confirmation};
use super::inspect::print_objects;
use crate::args::volume::{Command, Create, Inspect, List as ListFlags, Prune, Remove};
use crate::context::{self, Node};
use crate::failure::for_each_name;
use crate::format::human;
use crate::format::output::{self, List};
use crate::parse::{env, filter};

/// Runs a `volume` subcommand.
pub(super) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::AcceptLoss(args) => restore::accept_loss(node, &args),
        Command::Backup(args) => operations::back_up_volume(node, args),
        Command::Cancel(args) => operations::cancel_operations(node, &args),
        Command::Export(args) => archive::export_volume(node, &args),
        Command::Import(args) => archive::import_volume(node, &args),
        Command::Move(args) => operations::move_volume(node, args),
        Command::Ps(args) => operations::list_operations(node, &args),
        Command::Restore(args) => restore::restore_volume(node, &args),
        Command::Unlock(args) => for_each_name(&args.volumes, |name| {
            node.engine().unlock_volume(name)?;
            Ok(name.to_owned())
        }),
        Command::UseExisting(args) => restore::use_existing(node, &args),
        Command::Create(args) => create_volume(node, &args),
        Command::Inspect(args) => inspect_volumes(node, &args),
        Command::Ls(args) if args.all_nodes => list_volumes_of_all_nodes(node, &args),
        Command::Ls(args) => list_volumes(node, &args),
        Command::Prune(args) => prune_volumes(node, &args),
        Command::Rm(args) => remove_volumes(node, &args),
    }
}

fn create_volume(node: &Node, args: &Create) -> Result<i32> {
    let request = CreateRequest {
        name: args.name.clone(),
        driver: Some(args.driver.clone()),
        driver_opts: Some(env::key_values_to_map(&args.opt)),
        labels: Some(env::key_values_to_map(&args.label)),
        ..CreateRequest::default()
    };
    output::print_line(node.engine().create_volume(&request)?.name)?;
    Ok(0)
}

/// A volume as Docker's inspect JSON.
pub(super) fn inspect_json(node: &Node, name: &str) -> Result<Value> {
    Ok(serde_json::to_value(node.engine().inspect_volume(name)?)?)
}

fn inspect_volumes(node: &Node, args: &Inspect) -> Result<i32> {
    print_objects(&args.volumes, args.format.as_deref(), |name| inspect_json(node, name))
}

fn list_volumes(node: &Node, args: &ListFlags) -> Result<i32> {
    let mut volumes = node.engine().list_volumes(&filter::to_filters(&args.list.filter))?.volumes;
    volumes.sort_by(|a, b| natural_order(&a.name, &b.name));
    let rows = volumes.iter().map(volume_table_row).collect();
    let volume_table = List {
        columns: &[("DRIVER", "Driver"), ("VOLUME NAME", "Name")],
        extra_columns: &[
            ("SCOPE", "Scope"),
            ("MOUNTPOINT", "Mountpoint"),
            ("LABELS", "Labels"),
            ("LINKS", "Links"),
            ("SIZE", "Size"),
        ],
        rows,
    };
    volume_table.print(args.list.format.as_deref(), args.list.quiet.then_some("Name"))?;
    Ok(0)
}

/// A volume's row, with all fields that templates can use.
pub(super) fn volume_table_row(volume: &Volume) -> Value {
    let usage = volume.usage_data;
    let size = usage.filter(|usage| usage.size >= 0).map(|usage| human::size(usage.size as f64, 4));
    let labels = volume.labels.clone().unwrap_or_default();
    let label_pairs: Vec<String> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    json!({
        "Driver": volume.driver,
        "Name": volume.name,
        "Scope": volume.scope,
        "Mountpoint": volume.mountpoint,
        "Labels": label_pairs.join(","),
        "Label": labels,
        "Links": usage.map_or_else(|| "N/A".to_owned(), |usage| usage.ref_count.to_string()),
        "Size": size.unwrap_or_else(|| "N/A".to_owned()),
        "Availability": "N/A",
        "Group": "N/A",
        "Status": "N/A",
    })
}

fn list_volumes_of_all_nodes(node: &Node, args: &ListFlags) -> Result<i32> {
    let filters = filter::to_filters(&args.list.filter);
    let (volumes, warnings) =
        context::block_on(async { Ok(node.engine().swarm().await?.list_identified_volumes(&filters).await?) })?;
    let now = Timestamp::now();
    let to_row = |IdentifiedVolume { volume, data_id, .. }: &IdentifiedVolume| {
        json!({
            "Node": volume.node,
            "Name": volume.name,
            "Size": volume.size.map_or_else(|| "N/A".to_owned(), |size| human::size(size as f64, 4)),
            "Service": volume.slots.join(","),
            "LastBackup": volume.last_backup.map_or_else(|| "never".to_owned(), |time| human::format_time_ago(time, now)),
            "Problem": volume.problem,
            "DataID": data_id,
            "Label": volume.labels,
        })
    };
    let volume_table = List {
        columns: &[
            ("NODE", "Node"),
            ("VOLUME NAME", "Name"),
            ("SIZE", "Size"),
            ("SERVICE", "Service"),
            ("LAST BACKUP", "LastBackup"),
            ("PROBLEM", "Problem"),
        ],
        extra_columns: &[("DATA ID", "DataID")],
        rows: volumes.iter().map(to_row).collect(),
    };
    volume_table.print(args.list.format.as_deref(), args.list.quiet.then_some("Name"))?;
    warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
    Ok(0)
}

fn remove_volumes(node: &Node, args: &Remove) -> Result<i32> {
    node.runtime()?;
    for_each_name(&args.volumes, |name| {
        node.engine().remove_volume(name, args.force)?;
        Ok(name.to_owned())
    })
}

fn prune_volumes(node: &Node, args: &Prune) -> Result<i32> {
    let mut request = PruneVolumes { filters: filter::to_filters(&args.filter) };
    if args.all {
        request.filters.set("all", "true");
    }
    if args.all_nodes {
        return super::all_nodes::prune_volumes(node, &request, args.force);
    }
    let warning = match request.includes_named_volumes()? {
        true => "WARNING! This will remove all local volumes not used by at least one container.",
        false => "WARNING! This will remove anonymous local volumes not used by at least one container.",
    };
    if !args.force && !prompt_confirmation(warning)? {
        return Ok(0);
    }
    let pruned_volumes = node.engine().prune_volumes(&request)?;
    follow::print_notes(&node.engine().volumes_kept_by_prune(&request)?);
    print_prune_report("Deleted Volumes:", &pruned_volumes.volumes_deleted, pruned_volumes.space_reclaimed)?;
    Ok(0)
}

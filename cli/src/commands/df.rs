//! `system df`: shows disk usage.

use anyhow::Result;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_engine::docker::container::Summary;
use skep_engine::docker::usage::DiskUsage;
use skep_engine::host::usage::{Kind, Totals};

use super::{all_nodes, container, image, volume};
use crate::args::system::Df;
use crate::context::{self, Node};
use crate::format::human;
use crate::format::output::{self, Column, List, non_empty_format};

const NODE_COLUMN: Column = ("NODE", "Node");
const SUMMARY_COLUMNS: [Column; 5] =
    [("TYPE", "Type"), ("TOTAL", "TotalCount"), ("ACTIVE", "Active"), ("SIZE", "Size"), ("RECLAIMABLE", "Reclaimable")];

/// Implements `skep system df`.
pub(super) fn print_disk_usage(node: &Node, args: &Df) -> Result<i32> {
    let format = non_empty_format(args.format.as_deref()).filter(|format| *format != "table");
    if args.all_nodes {
        return print_usage_of_all_nodes(node, args.verbose, format);
    }
    let disk_usage = node.engine().disk_usage(&Kind::ALL)?;
    match (args.verbose, format) {
        (false, _) => {
            let rows = Kind::ALL.map(|kind| summary_row(kind, kind.totals(&disk_usage))).to_vec();
            List { columns: &SUMMARY_COLUMNS, extra_columns: &[], rows }.print(format, None)?;
        }
        (true, None) => print_details(&[("", &disk_usage)], &[])?,
        (true, Some(format)) => output::print_single_object(verbose_json(&disk_usage), format)?,
    }
    Ok(0)
}

/// Implements `skep system df --all-nodes`.
fn print_usage_of_all_nodes(node: &Node, verbose: bool, format: Option<&str>) -> Result<i32> {
    let node_results =
        context::block_on(async { Ok(node.engine().swarm().await?.disk_usage_of_all_nodes(verbose).await?) })?;
    let (node_usages, errors) = all_nodes::split_results(node_results);
    let node_details: Vec<_> =
        node_usages.iter().map(|(hostname, usage)| (hostname.as_str(), &usage.details)).collect();
    match (verbose, format) {
        (false, _) => {
            let mut totals: Vec<_> =
                node_usages.iter().map(|(hostname, usage)| (hostname.as_str(), usage.totals)).collect();
            // Omit the totals with `--format`, or a script that adds up the rows would count everything twice.
            if format.is_none() {
                let cluster_totals =
                    std::array::from_fn(|kind| node_usages.iter().map(|(_, usage)| usage.totals[kind]).sum());
                totals.push(("(total)", cluster_totals));
            }
            let rows = totals.into_iter().flat_map(|(hostname, totals)| {
                Kind::ALL
                    .into_iter()
                    .zip(totals)
                    .map(move |(kind, totals)| with_node(summary_row(kind, totals), hostname))
            });
            let columns = [&[NODE_COLUMN][..], &SUMMARY_COLUMNS].concat();
            List { columns: &columns, extra_columns: &[], rows: rows.collect() }.print(format, None)?;
        }
        (true, None) => print_details(&node_details, &[NODE_COLUMN])?,
        (true, Some(format)) => {
            for (hostname, usage) in node_details {
                output::print_single_object(with_node(verbose_json(usage), hostname), format)?;
            }
        }
    }
    Ok(all_nodes::print_node_errors(&errors))
}

fn with_node(mut row: Value, hostname: &str) -> Value {
    row[NODE_COLUMN.1] = hostname.into();
    row
}

/// One row of the `system df` summary table.
fn summary_row(
    object_type: Kind,
    Totals { active: active_count, total: total_count, reclaimable: reclaimable_bytes, size }: Totals,
) -> Value {
    let mut reclaimable_text = human::size(reclaimable_bytes as f64, 4);
    if size > 0 {
        reclaimable_text.push_str(&format!(" ({}%)", reclaimable_bytes.saturating_mul(100) / size));
    }
    json!({
        "Type": match object_type {
            Kind::Image => "Images",
            Kind::Container => "Containers",
            Kind::Volume => "Local Volumes",
            Kind::BuildCache => "Build Cache",
        },
        "TotalCount": total_count.to_string(),
        "Active": active_count.to_string(),
        "Size": human::size(size as f64, 4),
        "Reclaimable": reclaimable_text,
    })
}

/// The disk usage rows of images, containers and volumes, with all fields that `--format` templates can use.
fn detail_rows_by_kind(usage: &DiskUsage, no_trunc: bool) -> [Vec<Value>; 3] {
    let now = Timestamp::now();
    [
        usage.images.iter().filter_map(|image| image::list::row_for_first_name(image, no_trunc, now)).collect(),
        usage
            .containers
            .iter()
            .map(|container| container::list::container_table_row(&without_image_size(container), now, no_trunc))
            .collect(),
        usage.volumes.iter().map(volume::volume_table_row).collect(),
    ]
}

/// A container without the size of its image, which is reported with the image.
fn without_image_size(container: &Summary) -> Summary {
    Summary { size_root_fs: None, ..container.clone() }
}

/// Prints a disk usage table for each object type, with the rows of all `nodes`. The `leading_columns` come first.
fn print_details(nodes: &[(&str, &DiskUsage)], leading_columns: &[Column]) -> Result<()> {
    let mut tables: [Vec<Value>; 4] = Default::default();
    for (hostname, usage) in nodes {
        let cache_rows = usage.build_cache.iter().map(|cache| {
            let size = human::size(cache.size as f64, 4);
            json!({ "ID": cache.id, "CacheType": cache.kind, "Size": size, "Shared": cache.shared })
        });
        let rows_by_kind = detail_rows_by_kind(usage, false).into_iter().chain([cache_rows.collect()]);
        for (table, rows) in tables.iter_mut().zip(rows_by_kind) {
            table.extend(rows.into_iter().map(|row| with_node(row, hostname)));
        }
    }
    let [images, containers, volumes, cache_rows] = tables;
    let print_table = |columns: &[Column], rows| {
        List { columns: &[leading_columns, columns].concat(), extra_columns: &[], rows }.print(None, None)
    };
    output::print("Images space usage:\n\n")?;
    let columns = &[
        ("REPOSITORY", "Repository"),
        ("TAG", "Tag"),
        ("IMAGE ID", "ID"),
        ("CREATED", "CreatedSince"),
        ("SIZE", "Size"),
        ("SHARED SIZE", "SharedSize"),
        ("UNIQUE SIZE", "UniqueSize"),
        ("CONTAINERS", "Containers"),
    ];
    print_table(columns, images)?;
    output::print("\nContainers space usage:\n\n")?;
    let columns = &[
        ("CONTAINER ID", "ID"),
        ("IMAGE", "Image"),
        ("COMMAND", "Command"),
        ("LOCAL VOLUMES", "LocalVolumes"),
        ("SIZE", "Size"),
        ("CREATED", "RunningFor"),
        ("STATUS", "Status"),
        ("NAMES", "Names"),
    ];
    print_table(columns, containers)?;
    output::print("\nLocal Volumes space usage:\n\n")?;
    let columns = &[("VOLUME NAME", "Name"), ("LINKS", "Links"), ("SIZE", "Size")];
    print_table(columns, volumes)?;
    let cache_size =
        nodes.iter().flat_map(|(_, usage)| &usage.build_cache).map(|cache| cache.size).fold(0, i64::saturating_add);
    output::print(&format!("\nBuild cache usage: {}\n\n", human::size(cache_size as f64, 4)))?;
    let columns = &[
        ("CACHE ID", "ID"),
        ("CACHE TYPE", "CacheType"),
        ("SIZE", "Size"),
        ("CREATED", "CreatedSince"),
        ("LAST USED", "LastUsedSince"),
        ("USAGE", "UsageCount"),
        ("SHARED", "Shared"),
    ];
    print_table(columns, cache_rows)
}

/// All disk usage as one object, for a template.
fn verbose_json(usage: &DiskUsage) -> Value {
    let [images, containers, volumes] = detail_rows_by_kind(usage, true)
        .map(|rows| rows.into_iter().map(output::strip_template_method_field).collect::<Vec<_>>());
    json!({ "Images": images, "Containers": containers, "Volumes": volumes, "BuildCache": usage.build_cache })
}

#[cfg(test)]
mod tests {
    use skep_engine::docker::image::Summary as Image;
    use skep_engine::docker::usage::BuildCache;
    use skep_engine::docker::volume::{UsageData, Volume};

    use super::*;

    #[test]
    fn system_df_counts_only_unused_objects_as_reclaimable() {
        let image = |containers, size, shared_size| Image { containers, size, shared_size, ..Image::default() };
        let container =
            |state: &str, size| Summary { state: state.to_owned(), size_rw: Some(size), ..Summary::default() };
        let volume = |size, ref_count| Volume { usage_data: Some(UsageData { size, ref_count }), ..Volume::default() };
        let usage = DiskUsage {
            layers_size: 3_000,
            used_layers_size: 2_000,
            images: vec![image(1, 2_000, 500), image(0, 1_500, 500)],
            containers: vec![container("running", 10), container("exited", 20), container("paused", 10)],
            volumes: vec![volume(-1, 0), volume(5, 1), volume(15, 0)],
            build_cache: vec![BuildCache { size: 2_000, ..BuildCache::default() }],
        };
        let lines = Kind::ALL.map(|kind| {
            let row = summary_row(kind, kind.totals(&usage));
            ["TotalCount", "Active", "Size", "Reclaimable"].map(|field| row[field].as_str().unwrap_or("")).join(" ")
        });
        assert_eq!(lines, ["2 1 3kB 1kB (33%)", "3 2 40B 20B (50%)", "3 1 20B 15B (75%)", "1 0 2kB 2kB (100%)"]);
    }
}

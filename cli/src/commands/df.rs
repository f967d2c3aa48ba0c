//! `system df`: shows disk usage.

use anyhow::Result;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_engine::docker::container::Summary;
use skep_engine::docker::usage::DiskUsage;
use skep_engine::usage::{Kind, Totals};

use super::{container, image, volume};
use crate::args::system::Df;
use crate::context::Node;
use crate::format::human;
use crate::format::output::{self, List, non_empty_format};

/// `system df`
pub(super) fn print_disk_usage(node: &Node, args: &Df) -> Result<i32> {
    let usage = node.engine().disk_usage(&Kind::ALL)?;
    let format = non_empty_format(args.format.as_deref()).filter(|format| *format != "table");
    match (args.verbose, format) {
        (false, _) => summary_table(&usage).print(format, None)?,
        (true, None) => print_details(&usage)?,
        (true, Some(format)) => output::print_single_object(verbose_json(&usage), format)?,
    }
    Ok(0)
}

/// One line of the summary.
fn summary_row(kind: Kind, usage: &DiskUsage) -> Value {
    let Totals { active, total, reclaimable, size } = kind.totals(usage);
    let mut free = human::size(reclaimable as f64, 4);
    if size > 0 {
        free.push_str(&format!(" ({}%)", reclaimable.saturating_mul(100) / size));
    }
    json!({
        "Type": match kind {
            Kind::Image => "Images",
            Kind::Container => "Containers",
            Kind::Volume => "Local Volumes",
            Kind::BuildCache => "Build Cache",
        },
        "TotalCount": total.to_string(),
        "Active": active.to_string(),
        "Size": human::size(size as f64, 4),
        "Reclaimable": free,
    })
}

fn summary_table(usage: &DiskUsage) -> List<'static> {
    List {
        columns: &[
            ("TYPE", "Type"),
            ("TOTAL", "TotalCount"),
            ("ACTIVE", "Active"),
            ("SIZE", "Size"),
            ("RECLAIMABLE", "Reclaimable"),
        ],
        more: &[],
        rows: Kind::ALL.map(|kind| summary_row(kind, usage)).to_vec(),
    }
}

/// The rows of each kind, with all fields that templates can use.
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

fn print_details(usage: &DiskUsage) -> Result<()> {
    let [images, containers, volumes] = detail_rows_by_kind(usage, false);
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
    List { columns, more: &[], rows: images }.print(None, None)?;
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
    List { columns, more: &[], rows: containers }.print(None, None)?;
    output::print("\nLocal Volumes space usage:\n\n")?;
    let columns = &[("VOLUME NAME", "Name"), ("LINKS", "Links"), ("SIZE", "Size")];
    List { columns, more: &[], rows: volumes }.print(None, None)?;
    output::print(&format!("\nBuild cache usage: {}\n\n", human::size(Kind::BuildCache.totals(usage).size as f64, 4)))?;
    let columns = &[
        ("CACHE ID", "ID"),
        ("CACHE TYPE", "CacheType"),
        ("SIZE", "Size"),
        ("CREATED", "CreatedSince"),
        ("LAST USED", "LastUsedSince"),
        ("USAGE", "UsageCount"),
        ("SHARED", "Shared"),
    ];
    let caches = usage.build_cache.iter().map(|cache| {
        let size = human::size(cache.size as f64, 4);
        json!({ "ID": cache.id, "CacheType": cache.kind, "Size": size, "Shared": cache.shared })
    });
    List { columns, more: &[], rows: caches.collect() }.print(None, None)
}

/// All of it as one object, for a template.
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
    fn only_what_nobody_uses_can_be_reclaimed() {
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
            let row = summary_row(kind, &usage);
            ["TotalCount", "Active", "Size", "Reclaimable"].map(|field| row[field].as_str().unwrap_or("")).join(" ")
        });
        assert_eq!(lines, ["2 1 3kB 1kB (33%)", "3 2 40B 20B (50%)", "3 1 20B 15B (75%)", "1 0 2kB 2kB (100%)"]);
    }
}

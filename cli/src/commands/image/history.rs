//! `history`: lists the build steps of an image.

use anyhow::Result;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_engine::docker::NEVER_SECONDS;
use skep_engine::docker::image::HistoryItem;
use skep_engine::host::images::PlatformChoice;

use crate::args::image::History;
use crate::context::Node;
use crate::format::human;
use crate::format::output::List;

const CREATED_BY_MAX: usize = 45;

/// Implements `skep history`.
pub(crate) fn print_image_history(node: &Node, args: &History) -> Result<i32> {
    let platform = PlatformChoice::read(args.platform.as_deref())?;
    let history_items = node.engine().image_history(&args.image, &platform)?;
    let now = Timestamp::now();
    let rows = history_items.iter().map(|history_item| history_table_row(history_item, args, now)).collect();
    let created_column = if args.human { ("CREATED", "CreatedSince") } else { ("CREATED AT", "CreatedAt") };
    let columns =
        [("IMAGE", "ID"), created_column, ("CREATED BY", "CreatedBy"), ("SIZE", "Size"), ("COMMENT", "Comment")];
    let extra_columns = [("CREATED", "CreatedSince"), ("CREATED AT", "CreatedAt")];
    List { columns: &columns, extra_columns: &extra_columns, rows }
        .print(args.format.as_deref(), args.quiet.then_some("ID"))?;
    Ok(0)
}

fn history_table_row(history_item: &HistoryItem, args: &History, now: Timestamp) -> Value {
    let creation_time = Some(history_item.created).filter(|seconds| *seconds != NEVER_SECONDS);
    let creation_time = creation_time.and_then(|seconds| Timestamp::from_second(seconds).ok());
    let created_at = creation_time.map_or_else(|| "N/A".to_owned(), |creation_time| creation_time.to_string());
    let created_since = match creation_time {
        Some(creation_time) if args.human => human::format_time_ago(creation_time, now),
        _ => created_at.clone(),
    };
    let created_by = history_item.created_by.replace('\t', " ");
    json!({
        "ID": if args.no_trunc { &history_item.id } else { human::short_id(&history_item.id) },
        "CreatedSince": created_since,
        "CreatedAt": created_at,
        "CreatedBy": if args.no_trunc { created_by } else { human::ellipsis(&created_by, CREATED_BY_MAX) },
        "Size": if args.human { human::size(history_item.size as f64, 3) } else { history_item.size.to_string() },
        "Comment": history_item.comment,
    })
}

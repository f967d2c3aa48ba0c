//! `search`: searches a registry for images.

use anyhow::Result;
use serde_json::json;
use skep_engine::host::images::SearchImages;

use crate::args::image::Search;
use crate::context::{self, Node};
use crate::format::human;
use crate::format::output::List;
use crate::parse::filter;

const DESCRIPTION_MAX: usize = 45;

/// Implements `skep search`.
pub(crate) fn search_registry(node: &Node, args: &Search) -> Result<i32> {
    let request =
        SearchImages { term: args.term.clone(), limit: args.limit, filters: filter::to_filters(&args.filter) };
    let options = context::registry_options()?;
    let results = context::block_on(async { Ok(node.engine().search_images(&request, &options).await?) })?;
    let format_flag = |is_set: bool| if is_set { "[OK]" } else { "" };
    let to_row = |result: &skep_image::SearchResult| {
        let description = result.description.as_deref().unwrap_or_default().replace(['\n', '\r'], " ");
        json!({
            "Name": result.name,
            "Description": if args.no_trunc { description } else { human::ellipsis(&description, DESCRIPTION_MAX) },
            "StarCount": result.star_count.to_string(),
            "IsOfficial": format_flag(result.is_official),
            "IsAutomated": format_flag(result.is_automated),
        })
    };
    let columns =
        [("NAME", "Name"), ("DESCRIPTION", "Description"), ("STARS", "StarCount"), ("OFFICIAL", "IsOfficial")];
    let table = List {
        columns: &columns,
        extra_columns: &[("AUTOMATED", "IsAutomated")],
        rows: results.iter().map(to_row).collect(),
    };
    table.print(args.format.as_deref(), None)?;
    Ok(0)
}

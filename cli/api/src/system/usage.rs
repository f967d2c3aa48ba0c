//! Reports the disk usage of images, containers, volumes and the build cache (`GET /system/df`).

use axum::Json;
use axum::extract::State;
use serde_json::{Map, Value};
use skep_engine::Error;
use skep_engine::docker::usage::DiskUsage;
use skep_engine::usage::Kind;

use crate::Node;
use crate::failure::Result;
use crate::images::adapt_summary_to_version;
use crate::query::{Flag, QueryPairs};
use crate::response::to_json_value;
use crate::transfer::run_for_request;
use crate::version::Version;

pub(super) async fn get_disk_usage(
    State(node): State<Node>,
    version: Version,
    asked: QueryPairs,
) -> Result<Json<Value>> {
    let words = asked.of("type");
    let kinds = match words.is_empty() || version < Version(42) {
        true => Kind::ALL.to_vec(),
        false => words.iter().map(|word| Kind::of_word(word)).collect::<Result<_, Error>>()?,
    };
    let measured = kinds.clone();
    let mut usage = run_for_request(move || node.engine.disk_usage(&measured)).await?;
    usage.images.iter_mut().for_each(|image| adapt_summary_to_version(image, version));
    let is_verbose = asked.of("verbose").first().is_some_and(|text| Flag::of(text).0);
    Ok(Json(usage_json_for_api_version(&usage, &kinds, version, is_verbose)))
}

/// Since API 1.52 the response has totals, which include the items if `verbose` is set. Otherwise the items stay in
/// their legacy fields.
fn usage_json_for_api_version(usage: &DiskUsage, kinds: &[Kind], version: Version, is_verbose: bool) -> Value {
    let mut things = legacy_usage_fields(usage, kinds);
    if version < Version(52) {
        return things;
    }
    let mut told = Map::new();
    for kind in Kind::ALL.into_iter().filter(|kind| kinds.contains(kind)) {
        let mut sums = to_json_value(&kind.totals(usage));
        if is_verbose && things[kind.field()].as_array().is_some_and(|items| !items.is_empty()) {
            sums["Items"] = things[kind.field()].take();
        }
        told.insert(totals_field_name(kind).to_owned(), sums);
    }
    if let Value::Object(things) = things
        && !is_verbose
    {
        told.extend(things);
    }
    Value::Object(told)
}

fn totals_field_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Image => "ImageUsage",
        Kind::Container => "ContainerUsage",
        Kind::Volume => "VolumeUsage",
        Kind::BuildCache => "BuildCacheUsage",
    }
}

/// Kinds that were not requested are `null`, as opposed to empty.
fn legacy_usage_fields(usage: &DiskUsage, kinds: &[Kind]) -> Value {
    let mut things = to_json_value(usage);
    for kind in Kind::ALL.into_iter().filter(|kind| !kinds.contains(kind)) {
        things[kind.field()] = Value::Null;
    }
    things
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_engine::docker::usage::BuildCache;

    use super::*;

    #[test]
    fn what_was_not_asked_for_is_null() {
        let told = usage_json_for_api_version(&DiskUsage::default(), &[Kind::Volume], Version(51), false);
        assert_eq!((&told["Volumes"], &told["Images"], &told["BuildCache"]), (&json!([]), &Value::Null, &Value::Null));
        assert_eq!(told.get("VolumeUsage"), None);
    }

    #[test]
    fn an_empty_list_of_items_is_omitted() {
        let usage = usage_json_for_api_version(&DiskUsage::default(), &[Kind::Volume], Version(52), true);
        assert_eq!(usage["VolumeUsage"], json!({"ActiveCount": 0, "TotalCount": 0, "Reclaimable": 0, "TotalSize": 0}));
    }

    #[test]
    fn things_are_for_who_wants_more_than_sums() {
        let build_cache = vec![BuildCache { id: "all".to_owned(), size: 7, ..BuildCache::default() }];
        let usage = DiskUsage { build_cache, ..DiskUsage::default() };
        let told = |is_verbose| usage_json_for_api_version(&usage, &[Kind::BuildCache], Version(52), is_verbose);
        let sums = json!({"ActiveCount": 0, "TotalCount": 1, "Reclaimable": 7, "TotalSize": 7});
        assert_eq!((&told(false)["BuildCacheUsage"], &told(false)["BuildCache"][0]["ID"]), (&sums, &json!("all")));
        let verbose = told(true);
        assert_eq!((&verbose["BuildCacheUsage"]["Items"][0]["ID"], verbose.get("BuildCache")), (&json!("all"), None));
        assert_eq!(verbose.get("ImageUsage"), None);
    }
}

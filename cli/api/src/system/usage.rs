//! Reports the disk usage of images, containers, volumes and the build cache (`GET /system/df`).

use axum::Json;
use axum::extract::State;
use serde_json::{Map, Value};
use skep_engine::Error;
use skep_engine::docker::usage::DiskUsage;
use skep_engine::host::usage::Kind;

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
    params: QueryPairs,
) -> Result<Json<Value>> {
    let type_names = params.of("type");
    let object_kinds = match type_names.is_empty() || version < Version(42) {
        true => Kind::ALL.to_vec(),
        false => type_names.iter().map(|name| Kind::from_name(name)).collect::<Result<_, Error>>()?,
    };
    let kinds_to_measure = object_kinds.clone();
    let mut disk_usage = run_for_request(move || node.engine.disk_usage(&kinds_to_measure)).await?;
    disk_usage.images.iter_mut().for_each(|image| adapt_summary_to_version(image, version));
    let is_verbose = params.of("verbose").first().is_some_and(|text| Flag::of(text).0);
    Ok(Json(usage_json_for_api_version(&disk_usage, &object_kinds, version, is_verbose)))
}

/// Since API 1.52 the response has totals, which include the items if `verbose` is set. Otherwise the items stay in
/// their legacy fields.
fn usage_json_for_api_version(usage: &DiskUsage, object_kinds: &[Kind], version: Version, is_verbose: bool) -> Value {
    let mut legacy_fields = legacy_usage_fields(usage, object_kinds);
    if version < Version(52) {
        return legacy_fields;
    }
    let mut response = Map::new();
    for object_kind in Kind::ALL.into_iter().filter(|object_kind| object_kinds.contains(object_kind)) {
        let mut totals_json = to_json_value(&object_kind.totals(usage));
        if is_verbose && legacy_fields[object_kind.field()].as_array().is_some_and(|items| !items.is_empty()) {
            totals_json["Items"] = legacy_fields[object_kind.field()].take();
        }
        response.insert(totals_field_name(object_kind).to_owned(), totals_json);
    }
    if let Value::Object(legacy_fields) = legacy_fields
        && !is_verbose
    {
        response.extend(legacy_fields);
    }
    Value::Object(response)
}

fn totals_field_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Image => "ImageUsage",
        Kind::Container => "ContainerUsage",
        Kind::Volume => "VolumeUsage",
        Kind::BuildCache => "BuildCacheUsage",
    }
}

/// Returns the disk usage in the form used before API 1.52. Object types that the client did not request are `null` instead of an empty
/// list.
fn legacy_usage_fields(usage: &DiskUsage, object_kinds: &[Kind]) -> Value {
    let mut fields = to_json_value(usage);
    for object_kind in Kind::ALL.into_iter().filter(|object_kind| !object_kinds.contains(object_kind)) {
        fields[object_kind.field()] = Value::Null;
    }
    fields
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_engine::docker::usage::BuildCache;

    use super::*;

    #[test]
    fn disk_usage_json_has_null_for_unrequested_types() {
        let response = usage_json_for_api_version(&DiskUsage::default(), &[Kind::Volume], Version(51), false);
        assert_eq!(
            (&response["Volumes"], &response["Images"], &response["BuildCache"]),
            (&json!([]), &Value::Null, &Value::Null)
        );
        assert_eq!(response.get("VolumeUsage"), None);
    }

    #[test]
    fn system_df_json_omits_empty_item_list() {
        let usage = usage_json_for_api_version(&DiskUsage::default(), &[Kind::Volume], Version(52), true);
        assert_eq!(usage["VolumeUsage"], json!({"ActiveCount": 0, "TotalCount": 0, "Reclaimable": 0, "TotalSize": 0}));
    }

    #[test]
    fn disk_usage_totals_include_items_only_when_verbose() {
        let build_cache = vec![BuildCache { id: "all".to_owned(), size: 7, ..BuildCache::default() }];
        let usage = DiskUsage { build_cache, ..DiskUsage::default() };
        let response = |is_verbose| usage_json_for_api_version(&usage, &[Kind::BuildCache], Version(52), is_verbose);
        let sums = json!({"ActiveCount": 0, "TotalCount": 1, "Reclaimable": 7, "TotalSize": 7});
        assert_eq!(
            (&response(false)["BuildCacheUsage"], &response(false)["BuildCache"][0]["ID"]),
            (&sums, &json!("all"))
        );
        let verbose = response(true);
        assert_eq!((&verbose["BuildCacheUsage"]["Items"][0]["ID"], verbose.get("BuildCache")), (&json!("all"), None));
        assert_eq!(verbose.get("ImageUsage"), None);
    }
}

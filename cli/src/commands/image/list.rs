//! `images`: lists local images.

use anyhow::Result;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_engine::docker::NEVER_SECONDS;
use skep_engine::docker::image::Summary;
use skep_engine::host::images::ListImages;

use crate::args::image::List as Flags;
use crate::context::Node;
use crate::format::human;
use crate::format::output::{self, List};
use crate::parse::filter;

/// Implements `skep images`.
pub(crate) fn list_images(node: &Node, args: &Flags) -> Result<i32> {
    let request = ListImages {
        name: args.repository.clone(),
        filters: filter::to_filters(&args.list.filter),
        ..ListImages::default()
    };
    let images = node.engine().list_images(&request)?;
    let now = Timestamp::now();
    let mut rows: Vec<Value> = Vec::new();
    for image in &images {
        rows.extend(image_display_names(image).iter().map(|name| image_table_row(image, name, args.no_trunc, now)));
    }
    if args.list.quiet && output::non_empty_format(args.list.format.as_deref()).is_none() {
        rows.dedup_by(|a, b| a.get("ID") == b.get("ID"));
    }
    let mut columns = vec![("REPOSITORY", "Repository"), ("TAG", "Tag")];
    if args.digests {
        columns.push(("DIGEST", "Digest"));
    }
    columns.extend([("IMAGE ID", "ID"), ("CREATED", "CreatedSince"), ("SIZE", "Size")]);
    let table = List { columns: &columns, extra_columns: &[("DIGEST", "Digest"), ("CREATED AT", "CreatedAt")], rows };
    table.print(args.list.format.as_deref(), args.list.quiet.then_some("ID"))?;
    Ok(0)
}

/// The repository, tag and digest shown in one row of `skep images`.
struct ImageDisplayName<'a> {
    repository: &'a str,
    tag: &'a str,
    digest: &'a str,
}

const NONE: &str = "<none>";

fn image_display_names(image: &Summary) -> Vec<ImageDisplayName<'_>> {
    let digests: Vec<(&str, &str)> =
        image.repo_digests.iter().flatten().filter_map(|name| name.split_once('@')).collect();
    let find_digest =
        |repository: &str| digests.iter().find(|(name, _)| *name == repository).map_or(NONE, |(_, digest)| digest);
    let repo_tag_pairs = image.repo_tags.iter().flatten().filter_map(|name| name.rsplit_once(':'));
    let names: Vec<ImageDisplayName<'_>> = repo_tag_pairs
        .map(|(repository, tag)| ImageDisplayName { repository, tag, digest: find_digest(repository) })
        .collect();
    if !names.is_empty() {
        return names;
    }
    // The image was pulled by digest, or its tag moved to another image.
    let repository = digests.first().map_or(NONE, |(repository, _)| repository);
    vec![ImageDisplayName { repository, tag: NONE, digest: find_digest(repository) }]
}

/// An image as `system df` lists it, by the first of its names.
pub(crate) fn row_for_first_name(image: &Summary, no_trunc: bool, now: Timestamp) -> Option<Value> {
    image_display_names(image).first().map(|name| image_table_row(image, name, no_trunc, now))
}

fn image_table_row(image: &Summary, name: &ImageDisplayName<'_>, no_trunc: bool, now: Timestamp) -> Value {
    let id = if no_trunc { &image.id } else { human::short_id(&image.id) };
    let created_at = Some(image.created)
        .filter(|seconds| *seconds != NEVER_SECONDS)
        .and_then(|seconds| Timestamp::from_second(seconds).ok());
    let size = human::size(image.size as f64, 3);
    // The engine reports -1 for a size or count that was not requested.
    let text_if_known = |number: i64, text: String| if number < 0 { "N/A".to_owned() } else { text };
    let format_if_shared_size_known = |bytes: i64| text_if_known(image.shared_size, human::size(bytes as f64, 4));
    json!({
        "ID": id,
        "Repository": name.repository,
        "Tag": name.tag,
        "Digest": name.digest,
        "CreatedSince": created_at.map_or_else(|| "N/A".to_owned(), |created_at| human::format_time_ago(created_at, now)),
        "CreatedAt": created_at.map_or_else(|| "N/A".to_owned(), human::format_local_time),
        "Size": size,
        "Containers": text_if_known(image.containers, image.containers.to_string()),
        "SharedSize": format_if_shared_size_known(image.shared_size),
        "UniqueSize": format_if_shared_size_known(image.size - image.shared_size),
        "VirtualSize": size,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_list_has_row_per_tag_with_repository_digest() {
        let text = |items: &[&str]| Some(items.iter().map(|item| (*item).to_owned()).collect());
        let image = Summary {
            repo_tags: text(&["nginx:1", "localhost:5000/nginx:2"]),
            repo_digests: text(&["nginx@sha256:ab"]),
            ..Summary::default()
        };
        let lines: Vec<(&str, &str, &str)> =
            image_display_names(&image).iter().map(|name| (name.repository, name.tag, name.digest)).collect();
        assert_eq!(lines, [("nginx", "1", "sha256:ab"), ("localhost:5000/nginx", "2", NONE)]);
        let image = Summary { repo_digests: text(&["nginx@sha256:ab"]), ..Summary::default() };
        let lines: Vec<(&str, &str)> =
            image_display_names(&image).iter().map(|name| (name.repository, name.tag)).collect();
        assert_eq!(lines, [("nginx", NONE)]);
    }
}

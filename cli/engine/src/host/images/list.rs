//! `GET /images/json`: lists and filters images, newest first.

use jiff::Timestamp;
use regex::Regex;
use serde::{Deserialize, Serialize};
use skep_image::{Image, Reference};

use super::format_repo_digest;
use super::manifests::to_docker_manifests;
use crate::docker::NEVER_SECONDS;
use crate::docker::image::Summary;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::Filters;
use crate::host::images::layer_usage::Layers;
use crate::time::parse_time_arg;

/// Selects the images to list.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListImages {
    /// Only images that match this name, pattern or full reference.
    pub name: Option<String>,
    /// The filters that images must match.
    pub filters: Filters,
    /// Include the bytes that each image shares with others.
    pub shared_size: bool,
    /// Include each image's manifests.
    pub manifests: bool,
    /// Include the number of containers that use each image.
    pub containers: bool,
}

impl Engine {
    /// Lists images, newest first, each with its matching names.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter, [`crate::ErrorKind::NotFound`] if a filter names a missing image.
    pub fn list_images(&self, request: &ListImages) -> Result<Vec<Summary>> {
        let runtime = self.runtime()?;
        let filters = &request.filters;
        filters.reject_unknown_keys(&["dangling", "label", "label!", "before", "since", "until", "reference"])?;
        let dangling_filter = filters.flag("dangling")?;
        let name_filter = NameFilter::from_request(request)?;
        let filter_image_created = |key: &str| -> Result<Option<Timestamp>> {
            let Some(name) = filters.values(key).first() else { return Ok(None) };
            Ok(runtime.images().resolve(name)?.created)
        };
        let now = Timestamp::now();
        let until_time = filters.values("until").first().map(|text| parse_time_arg(text, now)).transpose()?;
        let (before_time, since_time) = (filter_image_created("before")?, filter_image_created("since")?);
        let is_before = |image: &Image, cutoff_time: Option<Timestamp>| {
            cutoff_time.is_none_or(|cutoff_time| image.created.is_some_and(|created| created < cutoff_time))
        };
        let mut images = runtime.images().list()?;
        let layer_usage = request.shared_size.then(|| Layers::from_images(&images));
        images.sort_by(|a, b| b.created.cmp(&a.created).then_with(|| a.id.to_string().cmp(&b.id.to_string())));
        images.retain(|image| {
            filters.matches_label_filters(&image.config.labels)
                && dangling_filter.is_none_or(|dangling_filter| dangling_filter == image.references.is_empty())
                && is_before(image, before_time)
                && is_before(image, until_time)
                && since_time.is_none_or(|since_time| image.created.is_some_and(|created| created > since_time))
        });
        let all_containers = if request.containers { Some(runtime.list(true)?) } else { None };
        let summaries = images.iter().filter_map(|image| {
            let summary = to_image_summary(image, &name_filter)?;
            let containers = all_containers.as_ref().map_or(-1, |all_containers| {
                let count = all_containers.iter().filter(|container| container.image_id == summary.id).count();
                i64::try_from(count).unwrap_or(i64::MAX)
            });
            let shared_size = layer_usage.as_ref().map_or(-1, |layer_usage| layer_usage.shared_size(image));
            let manifests = request.manifests.then(|| to_docker_manifests(&runtime, image));
            Some(Summary { containers, shared_size, manifests, ..summary })
        });
        Ok(summaries.collect())
    }
}

/// Filters images by name.
struct NameFilter {
    name: Option<String>,
    exact: Option<Reference>,
    pattern: Option<Regex>,
    patterns: Vec<Regex>,
}

impl NameFilter {
    fn from_request(request: &ListImages) -> Result<Self> {
        let exact_reference = request.name.as_deref().and_then(|name| name.parse().ok());
        let pattern = match (&request.name, &exact_reference) {
            (Some(name), None) => Some(glob_to_regex(name)?),
            _ => None,
        };
        let patterns = request.filters.values("reference").iter().map(|text| glob_to_regex(text));
        Ok(Self {
            name: request.name.clone(),
            exact: exact_reference,
            pattern,
            patterns: patterns.collect::<Result<_>>()?,
        })
    }

    fn matches(&self, name: &Reference) -> bool {
        let (repository, reference) = (name.familiar_name(), name.familiar_reference());
        let matches_name = match (&self.name, &self.exact, &self.pattern) {
            (Some(text), Some(exact_reference), _) => {
                exact_reference == name
                    || (Reference::repository(text).is_some() && exact_reference.name() == name.name())
            }
            (_, _, Some(pattern)) => pattern.is_match(&repository),
            _ => true,
        };
        let name_forms = [repository, reference, name.name(), name.to_string()];
        let matches_pattern = |pattern: &Regex| name_forms.iter().any(|name_form| pattern.is_match(name_form));
        matches_name && (self.patterns.is_empty() || self.patterns.iter().any(matches_pattern))
    }

    /// An image's matching tags and digests; `None` if the image does not match.
    fn matching_names(&self, tags: &[Reference], digests: &[Reference]) -> Option<(Vec<String>, Vec<String>)> {
        let matching_tags: Vec<&Reference> = tags.iter().filter(|name| self.matches(name)).collect();
        // List a repo digest only if it matches the filter or a tag of the same repository does. Docker clients treat a digest whose
        // repository has no listed tag as a separate image name.
        let should_list_digest =
            |digest: &&Reference| self.matches(digest) || matching_tags.iter().any(|name| name.name() == digest.name());
        let repo_digests: Vec<String> =
            digests.iter().filter(should_list_digest).filter_map(format_repo_digest).collect();
        let is_nameless = tags.is_empty() && digests.is_empty();
        let image_matches_filter = match is_nameless {
            true => self.name.is_none() && self.patterns.is_empty(),
            false => !matching_tags.is_empty() || !repo_digests.is_empty(),
        };
        image_matches_filter
            .then(|| (matching_tags.into_iter().map(Reference::familiar_reference).collect(), repo_digests))
    }
}

/// An image's summary with its matching names; `None` if no name matches.
fn to_image_summary(image: &Image, name_filter: &NameFilter) -> Option<Summary> {
    let (repo_tags, repo_digests) = name_filter.matching_names(&image.references, &image.repo_digests)?;
    let size = i64::try_from(image.size).unwrap_or(i64::MAX);
    Some(Summary {
        containers: -1,
        created: image.created.map_or(NEVER_SECONDS, |created_at| created_at.as_second()),
        id: image.id.to_string(),
        labels: Some(image.config.labels.clone()),
        parent_id: image.parent.map(|id| id.to_string()).unwrap_or_default(),
        repo_digests: Some(repo_digests),
        repo_tags: Some(repo_tags),
        shared_size: -1,
        size,
        virtual_size: Some(size),
        manifests: None,
    })
}

/// Converts a Go `path.Match` pattern: `*` matches any run of non-slash characters, `?` matches one, `[a-z]` and
/// `[^a-z]` are character classes, and a backslash escapes the next character.
fn glob_to_regex(text: &str) -> Result<Regex> {
    let syntax_error = || Error::bad_argument(format!("invalid reference format: {text:?}: syntax error in pattern"));
    let mut pattern = String::from(r"(?s)\A");
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '*' => pattern.push_str("[^/]*"),
            '?' => pattern.push_str("[^/]"),
            '[' => pattern.push_str(&parse_char_class(&mut characters).ok_or_else(syntax_error)?),
            '\\' => pattern.push_str(&regex::escape(&characters.next().ok_or_else(syntax_error)?.to_string())),
            literal_char => pattern.push_str(&regex::escape(&literal_char.to_string())),
        }
    }
    pattern.push_str(r"\z");
    Regex::new(&pattern).map_err(|_| syntax_error())
}

/// Parses a glob's character class after its opening bracket.
fn parse_char_class(characters: &mut std::str::Chars<'_>) -> Option<String> {
    let escape_char = |character: char| format!("\\x{{{:x}}}", u32::from(character));
    let mut regex_class = String::from("[");
    let mut next_char = characters.next()?;
    if next_char == '^' {
        regex_class.push('^');
        next_char = characters.next()?;
    }
    let mut at_class_start = true;
    while at_class_start || next_char != ']' {
        match next_char {
            '-' | ']' => return None,
            '\\' => regex_class.push_str(&escape_char(characters.next()?)),
            literal_char => regex_class.push_str(&escape_char(literal_char)),
        }
        at_class_start = false;
        next_char = characters.next()?;
        if next_char == '-' {
            let range_end = match characters.next()? {
                '\\' => characters.next()?,
                '-' | ']' => return None,
                literal_char => literal_char,
            };
            regex_class.push('-');
            regex_class.push_str(&escape_char(range_end));
            next_char = characters.next()?;
        }
    }
    regex_class.push(']');
    Some(regex_class)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn image_reference_filter_follows_go_glob_syntax() {
        for (pattern, text, expected) in [
            ("nginx", "nginx", true),
            ("ng*", "nginx", true),
            ("*:latest", "nginx:latest", true),
            ("*", "a/b", false),
            ("a/?", "a/b", true),
            ("", "a", false),
            ("a?b", "a/b", false),
            ("[m-o]ginx", "nginx", true),
            ("[^m-o]ginx", "nginx", false),
            (r"n\*", "n*", true),
            (r"n\*", "nx", false),
            ("a.c", "abc", false),
            ("{a,b}", "a", false),
        ] {
            assert_eq!(glob_to_regex(pattern).unwrap().is_match(text), expected, "{pattern} {text}");
        }
        for bad in ["[", "[a", "[]a]", "[a-]", "a\\", "[z-a]"] {
            assert!(glob_to_regex(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn image_list_shows_only_names_that_match_the_filter() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let pinned = |name: &str| format!("{name}@{digest}");
        let among = |name: &str, pattern: &str, tags: &[&str], digests: &[&str]| {
            let name = Some(name.to_owned()).filter(|name| !name.is_empty());
            let mut request = ListImages { name, ..ListImages::default() };
            if !pattern.is_empty() {
                request.filters.add("reference", pattern);
            }
            let tags: Vec<Reference> = tags.iter().map(|tag| tag.parse().unwrap()).collect();
            let digests: Vec<Reference> = digests.iter().map(|name| pinned(name).parse().unwrap()).collect();
            let (tagged, pinned) = NameFilter::from_request(&request).unwrap().matching_names(&tags, &digests)?;
            Some([tagged, pinned].concat().join(" "))
        };
        let (tags, digests) = (["a/box:1", "box:1", "box:2"], ["a/box", "box"]);
        for (name, pattern, expected) in [
            ("", "", Some(format!("a/box:1 box:1 box:2 {} {}", pinned("a/box"), pinned("box")))),
            ("", "a/*", Some(format!("a/box:1 {}", pinned("a/box")))),
            ("", "box:1", Some(format!("box:1 {}", pinned("box")))),
            ("", "docker.io/library/box:1", Some(format!("box:1 {}", pinned("box")))),
            ("box", "", Some(format!("box:1 box:2 {}", pinned("box")))),
            ("box:2", "", Some(format!("box:2 {}", pinned("box")))),
            (&pinned("box"), "", Some(pinned("box"))),
            ("box:3", "", None),
            ("", "b", None),
        ] {
            assert_eq!(among(name, pattern, &tags, &digests), expected, "{name} {pattern}");
        }
        assert_eq!(among("box", "", &["other:1"], &["box"]), Some(pinned("box")));
        // An untagged image is listed only if there is no name filter.
        assert_eq!((among("", "", &[], &[]), among("", "*", &[], &[])), (Some(String::new()), None));
    }

    #[test]
    fn glob_with_many_stars_does_not_backtrack_exponentially() {
        let pattern = glob_to_regex(&"*a".repeat(40)).unwrap();
        assert!(!pattern.is_match(&"a".repeat(2000).replace("aaaa", "aaab")));
    }
}

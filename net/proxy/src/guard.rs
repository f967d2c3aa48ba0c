//! Detects requests that do not match an access-restricted route exactly, but that a backend could treat as the same host and path, such as
//! `/ADMIN` for `/admin`. Such requests must not bypass the restriction.

use regex::{Regex, RegexBuilder};
use skep_routes::{HostMatch, Matcher, PathMatch};

use crate::path::{decode, fold};

/// A route's matcher, without regard to case and escapes.
#[derive(Clone)]
pub(crate) struct Guard {
    /// The route's path, percent-decoded and case-folded unless it is a regular expression.
    path: PathMatch,
    /// Alternative path patterns, any one of which may match.
    path_regexes: Vec<Regex>,
    /// A case-insensitive host pattern. It is set only if the route's pattern has uppercase letters, which a request's host never has.
    host_regex: Option<Regex>,
    /// Whether this guard must also check request paths that have no uppercase letters or percent-escapes. This is the case if such a path
    /// can be equivalent to the route's path without matching the route.
    pub applies_to_folded_paths: bool,
}

/// How a request path differs from a restricted route's path, when a backend could treat the two as the same.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Difference {
    /// The path differs at most in case and percent-escapes.
    Spelling,
    /// The request path differs from the route's by a trailing slash, and possibly also in case or percent-escapes. Many backends treat
    /// `/admin` and `/admin/` as the same path.
    FinalSlash,
}

impl Guard {
    pub(crate) fn new(matcher: &Matcher, has_only_limits: bool) -> Result<Self, regex::Error> {
        let case_insensitive_regex = |text: &str| RegexBuilder::new(text).case_insensitive(true).build();
        let mut path = matcher.path.clone();
        let mut path_regexes = Vec::new();
        match &mut path {
            PathMatch::Any => {}
            PathMatch::Segments(text) | PathMatch::Prefix(text) | PathMatch::Exact(text) => {
                *text = fold(&decode(text)).into_owned()
            }
            PathMatch::Regex(text) => {
                // A path regex with `A-Z` but no `a-z` is deliberately case-sensitive, so leave it that way if the route only has limits.
                // For a route with access control, always ignore case.
                let keeps_case = has_only_limits && text.contains("A-Z") && !text.contains("a-z");
                path_regexes.push(RegexBuilder::new(text).case_insensitive(!keeps_case).build()?);
                // Add a case-sensitive version too, because a negated character class matches fewer characters when case is ignored.
                if text.contains("[^") {
                    path_regexes.push(Regex::new(text)?);
                }
                if text.contains('%') {
                    let escapes_to_literal = |escapes: &regex::Captures<'_>| regex::escape(&decode(&escapes[0]));
                    // The rewritten regex is invalid only if what looked like a percent escape was part of a character class.
                    path_regexes.extend(
                        case_insensitive_regex(
                            &Regex::new("(%[[:xdigit:]]{2})+")?.replace_all(text, escapes_to_literal),
                        )
                        .ok(),
                    );
                }
            }
        }
        let host_regex = match &matcher.host {
            HostMatch::Regex(text) if text.contains(char::is_uppercase) => Some(case_insensitive_regex(text)?),
            _ => None,
        };
        let minds_final_slash = match &path {
            PathMatch::Any | PathMatch::Segments(_) => false,
            PathMatch::Prefix(text) => text.ends_with('/'),
            PathMatch::Exact(_) | PathMatch::Regex(_) => true,
        };
        let applies_to_folded_paths =
            minds_final_slash || path != matcher.path || host_regex.is_some() || !matcher.conditions.is_empty();
        Ok(Self { path, path_regexes, host_regex, applies_to_folded_paths })
    }

    /// Returns the route's literal path without trailing slashes, or an empty string if it has none. Any request path equivalent to the
    /// route's starts with this prefix after case folding.
    pub(crate) fn prefix(&self) -> &str {
        match &self.path {
            PathMatch::Segments(text) | PathMatch::Prefix(text) | PathMatch::Exact(text) => text.trim_end_matches('/'),
            PathMatch::Any | PathMatch::Regex(_) => "",
        }
    }

    pub(crate) fn matches_host_ignoring_case(&self, host: &str) -> bool {
        self.host_regex.as_ref().is_some_and(|regex| regex.is_match(host))
    }

    /// Returns how the request's `path` differs from the restricted route's path, or `None` if a backend could not confuse the two.
    /// `folded_path` is `path` after case folding.
    pub(crate) fn compare(&self, path: &str, folded_path: &str) -> Option<Difference> {
        let after_prefix = folded_path.strip_prefix(self.prefix())?;
        match &self.path {
            PathMatch::Any => Some(Difference::Spelling),
            PathMatch::Segments(_) => {
                (after_prefix.is_empty() || after_prefix.starts_with('/')).then_some(Difference::Spelling)
            }
            PathMatch::Prefix(text) if folded_path.starts_with(text) => Some(Difference::Spelling),
            PathMatch::Exact(text) if folded_path == text => Some(Difference::Spelling),
            PathMatch::Prefix(_) | PathMatch::Exact(_) => {
                matches!(after_prefix, "" | "/").then_some(Difference::FinalSlash)
            }
            PathMatch::Regex(_) => {
                let is_match = |path: &str| self.path_regexes.iter().any(|regex| regex.is_match(path));
                let either_form_matches = |predicate: &dyn Fn(&str) -> bool| {
                    predicate(path) || (folded_path != path && predicate(folded_path))
                };
                if either_form_matches(&is_match) {
                    return Some(Difference::Spelling);
                }
                // A pattern such as `/$` selects directories at any depth. If a slash were appended to the path, it would match every file
                // too.
                let selects_directories =
                    |path: &str| is_match(&format!("{path}/_/")) && !is_match(&format!("{path}/_"));
                either_form_matches(&|path| match path.strip_suffix('/') {
                    Some(path) => is_match(path),
                    None => is_match(&format!("{path}/")) && !selects_directories(path),
                })
                .then_some(Difference::FinalSlash)
            }
        }
    }
}

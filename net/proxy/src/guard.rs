//! The hosts and paths that a server could take for those of a restricted route.

use regex::{Regex, RegexBuilder};
use skep_routes::{HostMatch, Matcher, PathMatch};

use crate::path::{decode, fold};

/// A route's matcher, without regard to case and escapes.
#[derive(Clone)]
pub(crate) struct Guard {
    /// Decoded and folded, unless it is a regular expression.
    path: PathMatch,
    /// Alternatives.
    path_regexes: Vec<Regex>,
    /// Only for a pattern with capitals, which no request's host has.
    host_regex: Option<Regex>,
    /// A folded path can resemble the route without matching it.
    pub applies_to_folded_paths: bool,
}

/// How a path differs from one that a route matches.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Difference {
    /// At most in case and escapes.
    Spelling,
    /// The path also differs in a trailing slash, which many servers ignore.
    FinalSlash,
}

impl Guard {
    pub(crate) fn new(matcher: &Matcher, has_only_limits: bool) -> Result<Self, regex::Error> {
        let ignoring_case = |text: &str| RegexBuilder::new(text).case_insensitive(true).build();
        let mut path = matcher.path.clone();
        let mut path_regexes = Vec::new();
        match &mut path {
            PathMatch::Any => {}
            PathMatch::Segments(text) | PathMatch::Prefix(text) | PathMatch::Exact(text) => {
                *text = fold(&decode(text)).into_owned()
            }
            PathMatch::Regex(text) => {
                // A range of capitals selects paths by their case. Only access control is worth overruling that.
                let keeps_case = has_only_limits && text.contains("A-Z") && !text.contains("a-z");
                path_regexes.push(RegexBuilder::new(text).case_insensitive(!keeps_case).build()?);
                // Ignoring case narrows a negated class.
                if text.contains("[^") {
                    path_regexes.push(Regex::new(text)?);
                }
                if text.contains('%') {
                    let literal = |escapes: &regex::Captures<'_>| regex::escape(&decode(&escapes[0]));
                    // The result is invalid only if what looked like an escape was part of a class.
                    path_regexes
                        .extend(ignoring_case(&Regex::new("(%[[:xdigit:]]{2})+")?.replace_all(text, literal)).ok());
                }
            }
        }
        let host_regex = match &matcher.host {
            HostMatch::Regex(text) if text.contains(char::is_uppercase) => Some(ignoring_case(text)?),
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

    /// The text with which every similar path starts after folding.
    pub(crate) fn prefix(&self) -> &str {
        match &self.path {
            PathMatch::Segments(text) | PathMatch::Prefix(text) | PathMatch::Exact(text) => text.trim_end_matches('/'),
            PathMatch::Any | PathMatch::Regex(_) => "",
        }
    }

    pub(crate) fn matches_host_ignoring_case(&self, host: &str) -> bool {
        self.host_regex.as_ref().is_some_and(|regex| regex.is_match(host))
    }

    /// `None` if the path does not resemble the route's.
    pub(crate) fn compare(&self, path: &str, folded: &str) -> Option<Difference> {
        let rest = folded.strip_prefix(self.prefix())?;
        match &self.path {
            PathMatch::Any => Some(Difference::Spelling),
            PathMatch::Segments(_) => (rest.is_empty() || rest.starts_with('/')).then_some(Difference::Spelling),
            PathMatch::Prefix(text) if folded.starts_with(text) => Some(Difference::Spelling),
            PathMatch::Exact(text) if folded == text => Some(Difference::Spelling),
            PathMatch::Prefix(_) | PathMatch::Exact(_) => matches!(rest, "" | "/").then_some(Difference::FinalSlash),
            PathMatch::Regex(_) => {
                let is_match = |path: &str| self.path_regexes.iter().any(|regex| regex.is_match(path));
                let any_form = |test: &dyn Fn(&str) -> bool| test(path) || (folded != path && test(folded));
                if any_form(&is_match) {
                    return Some(Difference::Spelling);
                }
                // A pattern such as `/$` selects directories at any depth. With a slash added, it would take every file too.
                let selects_directories =
                    |path: &str| is_match(&format!("{path}/_/")) && !is_match(&format!("{path}/_"));
                any_form(&|path| match path.strip_suffix('/') {
                    Some(path) => is_match(path),
                    None => is_match(&format!("{path}/")) && !selects_directories(path),
                })
                .then_some(Difference::FinalSlash)
            }
        }
    }
}

//! Matches paths against Docker's `.dockerignore` patterns.

use std::iter::Peekable;
use std::str::Chars;

use regex::Regex;
use skep_common::mount_point::normalised;

/// The wildcard characters.
const WILDCARDS: [char; 5] = ['*', '?', '[', ']', '\\'];

/// A list of patterns; the last one that matches a path decides.
#[derive(Debug, Clone, Default)]
pub struct Patterns(Vec<Pattern>);

#[derive(Debug, Clone)]
struct Pattern {
    expression: Regex,
    /// The literal prefix before the first wildcard.
    prefix: String,
    is_exception: bool,
}

impl Patterns {
    /// Parses patterns; one that starts with `!` is an exception to earlier ones.
    ///
    /// # Errors
    /// A pattern is invalid.
    pub fn parse<T: AsRef<str>>(patterns: &[T]) -> Result<Self, regex::Error> {
        let patterns = patterns.iter().map(|pattern| pattern.as_ref().trim()).filter(|pattern| !pattern.is_empty());
        patterns.map(Pattern::parse).collect::<Result<_, _>>().map(Self)
    }

    /// Parses the text of an ignore file.
    ///
    /// # Errors
    /// A pattern is invalid.
    pub fn of_ignore_file(text: &str) -> Result<Self, regex::Error> {
        Self::parse(&Vec::from_iter(text.lines().filter(|line| !line.starts_with('#'))))
    }

    /// Whether the path or one of its parent directories matches.
    pub fn matches(&self, path: &str) -> bool {
        self.0.iter().fold(false, |is_matched, pattern| {
            match pattern.is_exception == is_matched && pattern.expression.is_match(path) {
                true => !is_matched,
                false => is_matched,
            }
        })
    }

    /// Whether something inside a directory may match although the directory does not.
    fn may_match_below(&self, directory: &str) -> bool {
        self.any_prefix_overlaps_directory(directory, false)
    }

    /// Returns whether a negated `.dockerignore` pattern (`!pattern`) could re-include a path under `directory`, even if the directory
    /// itself is excluded.
    fn may_have_exception_below(&self, directory: &str) -> bool {
        self.any_prefix_overlaps_directory(directory, true)
    }

    fn any_prefix_overlaps_directory(&self, directory: &str, use_negated_patterns: bool) -> bool {
        let directory = format!("{directory}/");
        let patterns = self.0.iter().filter(|pattern| pattern.is_exception == use_negated_patterns);
        let mut prefixes = patterns.map(|pattern| pattern.prefix.as_str());
        prefixes.any(|prefix| prefix.starts_with(&directory) || directory.starts_with(prefix))
    }
}

/// Selects files by include and exclude patterns.
#[derive(Debug, Default)]
pub struct FileFilter {
    /// Include patterns; `None` includes everything.
    pub include: Option<Patterns>,
    /// Exclude patterns.
    pub left_out: Patterns,
}

impl FileFilter {
    /// Whether the path is selected.
    pub fn matches(&self, path: &str) -> bool {
        self.include.as_ref().is_none_or(|include| include.matches(path)) && !self.left_out.matches(path)
    }

    /// Whether something inside a directory may be selected.
    pub fn may_match_below(&self, directory: &str) -> bool {
        self.include.as_ref().is_none_or(|include| include.matches(directory) || include.may_match_below(directory))
            && (!self.left_out.matches(directory) || self.left_out.may_have_exception_below(directory))
    }
}

impl Pattern {
    fn parse(text: &str) -> Result<Self, regex::Error> {
        let (text, is_exception) = text.strip_prefix('!').map_or((text, false), |text| (text.trim(), true));
        let text = clean_path(text);
        let prefix = text.split(WILDCARDS).next().unwrap_or_default().to_owned();
        Ok(Self { expression: Regex::new(&to_regex(&text))?, prefix, is_exception })
    }
}

/// Normalizes a path relative to the transfer root, removing `.`, `..` and repeated slashes.
pub fn clean_path(path: &str) -> String {
    normalised(path).trim_start_matches('/').to_owned()
}

/// Whether a name contains wildcards.
pub fn has_wildcards(name: &str) -> bool {
    name.contains(WILDCARDS)
}

/// A regular expression for the paths that the pattern matches, and everything below them.
fn to_regex(pattern: &str) -> String {
    let mut regex_source = "(?s)^".to_owned();
    let mut characters = pattern.chars().peekable();
    // As in Docker, `**.log` matches any path with that suffix, unless more wildcards follow.
    if let Some(suffix) = pattern.strip_prefix("**").filter(|suffix| !suffix.starts_with('/') && !has_wildcards(suffix))
    {
        regex_source.push_str(".*");
        characters = suffix.chars().peekable();
    }
    while let Some(character) = characters.next() {
        match character {
            '*' if characters.next_if_eq(&'*').is_some() => {
                characters.next_if_eq(&'/');
                regex_source.push_str(if characters.peek().is_none() { ".*" } else { "(?:.*/)?" });
            }
            '*' => regex_source.push_str("[^/]*"),
            '?' => regex_source.push_str("[^/]"),
            '[' => regex_source.push_str(&parse_char_class(&mut characters)),
            '\\' => regex_source.extend(characters.next().map(|escaped_char| regex::escape(&escaped_char.to_string()))),
            literal_char => regex_source.push_str(&regex::escape(&literal_char.to_string())),
        }
    }
    regex_source + "(?:/.*)?$"
}

/// Parses the rest of a class such as `[a-z]`, escaping other regex syntax.
fn parse_char_class(characters: &mut Peekable<Chars<'_>>) -> String {
    let class_body: String = characters.take_while(|character| *character != ']').collect();
    format!("[{}]", class_body.replace('[', "\\[").replace('&', "\\&").replace('~', "\\~"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dockerignore_patterns_match_like_docker() {
        for (pattern, fit, unfit) in [
            ("a", ["a", "a/b"], ["b/a", "ab"]),
            ("/a/./b/", ["a/b", "a/b/c"], ["a", "b"]),
            ("*.log", ["x.log", "x.log/y"], ["a/x.log", "xlog"]),
            ("a/*", ["a/b", "a/b/c"], ["a", "b"]),
            ("**/a", ["a", "x/y/a"], ["xa", "b"]),
            ("**.log", ["x.log", "a/x.log"], ["x.log2", "log"]),
            ("a/**", ["a/b", "a/b/c"], ["a", "b/a"]),
            ("a/**/c", ["a/c", "a/b/b/c"], ["a/xc", "c"]),
            ("a?[b-d]", ["axb", "axd"], ["ab", "axe"]),
            ("[^a]", ["b", "c/a"], ["a", "bb"]),
            ("a\\*(1)", ["a*(1)", "a*(1)/b"], ["ab(1)", "a*1"]),
        ] {
            let patterns = Patterns::parse(&[pattern]).unwrap();
            fit.iter().for_each(|path| assert!(patterns.matches(path), "{pattern} {path}"));
            unfit.iter().for_each(|path| assert!(!patterns.matches(path), "{pattern} {path}"));
        }
        assert!(Patterns::parse(&["[b-a]"]).is_err());
    }

    #[test]
    fn last_matching_dockerignore_pattern_wins() {
        let patterns = Patterns::parse(&["docs", "", "!docs/api", "docs/api/old", "!*.md"]).unwrap();
        let left_out = ["docs/x", "docs/api/x", "docs/api/old/x", "x.md"].map(|path| patterns.matches(path));
        assert_eq!(left_out, [true, false, true, false]);
        assert!(patterns.may_have_exception_below("docs") && patterns.may_have_exception_below("docs/api"));
        let patterns = Patterns::parse(&["docs", "!docs/api"]).unwrap();
        assert!(!patterns.may_have_exception_below("src") && !patterns.may_have_exception_below("docs/other"));
        assert!(patterns.may_match_below("docs") && !patterns.may_match_below("doc"));
    }
}

//! Translates Go's regular expressions, and the `{name:regex}` templates of Traefik 1 and 2.

use crate::compile_regex;
use crate::error::{Result, error};

/// Translates and validates a regular expression.
pub(super) fn go_regex(text: &str) -> Result<String> {
    let regex = translate(text);
    compile_regex(&regex)?;
    Ok(regex)
}

/// Expands the character classes that are ASCII-only in Go to explicit ranges. Their Unicode forms are far larger.
pub(super) fn translate(text: &str) -> String {
    let mut regex = String::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match if c == '\\' { chars.next() } else { None } {
            Some('w') => regex.push_str("[0-9A-Za-z_]"),
            Some('W') => regex.push_str("[^0-9A-Za-z_]"),
            Some('d') => regex.push_str("[0-9]"),
            Some('D') => regex.push_str("[^0-9]"),
            // `\<` and `\>` are literal characters in Go, but word boundaries in Rust's regex syntax.
            Some(literal_char @ ('<' | '>')) => regex.push(literal_char),
            Some(escaped_char) => regex.extend([c, escaped_char]),
            None => regex.push(c),
        }
    }
    regex
}

/// Whether the text has a `{name}` or `{name:regex}`, as opposed to a regular expression's `{1,3}` or `\p{L}`.
pub(super) fn is_template(text: &str) -> bool {
    text.match_indices('{').any(|(brace_index, _)| {
        let after_count = text[brace_index + 1..].trim_start_matches(|c: char| c.is_ascii_digit() || c == ' ');
        after_count.starts_with(|c: char| c.is_ascii_alphabetic() || matches!(c, '_' | ':'))
            && !["\\", "\\p", "\\P", "\\x"].iter().any(|escape| text[..brace_index].ends_with(escape))
    })
}

/// The unanchored regular expression of a template. `{name}` stands for `default_pattern`, and `normalize` is applied to literal text.
pub(super) fn expand_template(text: &str, default_pattern: &str, normalize: fn(&str) -> String) -> Result<String> {
    let mut regex = String::new();
    let mut remaining_text = text;
    while let Some((literal, remainder)) = remaining_text.split_once('{') {
        let mut brace_depth = 1;
        let is_closing_brace = |c: char| {
            brace_depth += i32::from(c == '{') - i32::from(c == '}');
            brace_depth == 0
        };
        let (variable, remainder) =
            remainder.split_once(is_closing_brace).ok_or_else(|| error!("a brace in {text:?} is not closed"))?;
        let pattern = variable.split_once(':').map_or(default_pattern, |(_, pattern)| pattern);
        regex.extend([&regex::escape(&normalize(literal)), "(?:", pattern, ")"]);
        remaining_text = remainder;
    }
    Ok(regex + &regex::escape(&normalize(remaining_text)))
}

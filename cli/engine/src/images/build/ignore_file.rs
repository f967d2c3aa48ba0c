//! Rewrites the patterns of a `.dockerignore` so that buildah reads them as Docker does.

use std::path::Path;

use crate::error::Result;

/// The content of buildah's `--ignorefile` for a context and the text of its ignore file.
pub(super) fn patterns_for_buildah(context: &Path, text: &str) -> Result<String> {
    let mut patterns = trim_patterns(text);
    // buildah enters an excluded directory only if an exception starts with its literal name. These exceptions match no file.
    if patterns.iter().any(|pattern| pattern.starts_with('!') && pattern.contains(['*', '?', '['])) {
        let directories = skep_buildkit::partly_ignored_directories(context, &patterns)?;
        patterns.extend(directories.iter().map(|directory| format!("!{directory}/.skep-no-such-file")));
    }
    Ok(patterns.join("\n"))
}

/// Removes comments, and the spaces around a pattern and after its `!`.
fn trim_patterns(text: &str) -> Vec<String> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let patterns = lines.map(|line| match line.trim().strip_prefix('!') {
        Some(negated_pattern) => format!("!{}", negated_pattern.trim().trim_start_matches('/')),
        None => line.trim().to_owned(),
    });
    patterns.collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn dockerignore_patterns_are_stripped_of_surrounding_whitespace() {
        assert_eq!(super::trim_patterns("a b\r\n c \n# x\n! /d/e  \n"), ["a b", "c", "!d/e"]);
    }
}

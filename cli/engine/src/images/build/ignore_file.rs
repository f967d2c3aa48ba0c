//! Rewrites a `.dockerignore` that buildah would read differently from Docker.

use std::fs;
use std::path::{Path, PathBuf};

use super::BuildImage;

/// The patterns of the context's `.dockerignore` for `--ignorefile`, if they need rewriting and no other ignore file has priority.
pub(super) fn normalised_ignore_patterns(request: &BuildImage) -> Option<String> {
    let context = Path::new(&request.context);
    let dockerfile = request.values("file").next().unwrap_or("Dockerfile");
    let per_dockerfile_names = [".dockerignore", ".containerignore"].map(|suffix| format!("{dockerfile}{suffix}"));
    let mut preferred_files = per_dockerfile_names.iter().flat_map(|name| [PathBuf::from(name), context.join(name)]);
    if context.join(".containerignore").exists() || preferred_files.any(|path| path.exists()) {
        return None;
    }
    let path = context.join(".dockerignore");
    // Accept only a regular file, because a symlink in an uploaded context could point at a file of the host.
    path.symlink_metadata().ok().filter(fs::Metadata::is_file)?;
    let text = fs::read_to_string(path).ok()?;
    let patterns = trim_patterns(&text);
    (!patterns.lines().eq(text.lines())).then_some(patterns)
}

/// Removes a byte order mark, and the spaces around a pattern and after its `!`.
fn trim_patterns(text: &str) -> String {
    let lines = text.trim_start_matches('\u{feff}').lines().map(|line| match line.trim().strip_prefix('!') {
        Some(negated_pattern) => format!("!{}\n", negated_pattern.trim()),
        None => format!("{}\n", line.trim()),
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn dockerignore_patterns_are_stripped_of_surrounding_whitespace_and_utf8_bom() {
        assert_eq!(super::trim_patterns("\u{feff}a b\r\n c \n! d/e  \n"), "a b\nc\n!d/e\n");
    }
}

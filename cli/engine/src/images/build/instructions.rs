//! Finds unknown Dockerfile instructions before buildah does, which reports them with a dump of a Go structure.

use std::path::Path;

use super::BuildImage;
use crate::error::{Error, Result};

const KNOWN: &str = "ADD ARG CMD COPY ENTRYPOINT ENV EXPOSE FROM HEALTHCHECK LABEL MAINTAINER ONBUILD RUN SHELL \
                     STOPSIGNAL USER VOLUME WORKDIR";

/// Rejects a local Dockerfile that has an unknown instruction, with Docker's error message.
pub(super) fn reject_unknown(request: &BuildImage) -> Result<()> {
    // buildah runs `*.in` files through the C preprocessor.
    if !Path::new(&request.context).is_dir() || request.values("file").any(|file| file.ends_with(".in")) {
        return Ok(());
    }
    let text = request.read_dockerfile().unwrap_or_default();
    let Some((line_number, instruction)) = first_unknown(&text) else { return Ok(()) };
    Err(Error::bad_argument(format!(
        "dockerfile parse error on line {line_number}: unknown instruction: {instruction}"
    )))
}

/// The line number and name of the first unknown instruction. Text after a here-document or an `escape` directive is left for buildah to
/// check.
fn first_unknown(dockerfile: &str) -> Option<(usize, &str)> {
    let mut is_continuation = false;
    for (index, line) in dockerfile.trim_start_matches('\u{feff}').lines().map(str::trim).enumerate() {
        if let Some(comment) = line.strip_prefix('#') {
            if comment.trim_start().to_ascii_lowercase().starts_with("escape") {
                return None;
            }
            continue;
        }
        let Some(first_token) = line.split_whitespace().next() else { continue };
        let is_instruction = !is_continuation && !first_token.ends_with('\\');
        if is_instruction
            && !KNOWN.split(' ').any(|known_instruction| known_instruction.eq_ignore_ascii_case(first_token))
        {
            return Some((index + 1, first_token));
        }
        if line.contains("<<") {
            return None;
        }
        is_continuation = line.ends_with('\\');
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dockerfile_check_reports_only_unknown_instructions() {
        assert_eq!(first_unknown("FROM a\n\nCOPYY a b\n"), Some((3, "COPYY")));
        for valid in [
            "\u{feff}from a\r\nRUN a \\ \r\n# comment\n\n  b\n",
            "FROM a\nRUN <<END\necho\nEND\n",
            "# escape=`\nFROM a\nRUN a `\n b\n",
            "FROM a\nRUN\\\n b\n",
        ] {
            assert_eq!(first_unknown(valid), None, "{valid}");
        }
    }
}

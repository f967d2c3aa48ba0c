//! Splits a Dockerfile into stages and instructions, as BuildKit does. No I/O.

mod words;

use std::collections::BTreeSet;
use std::iter::zip;

use skep_image::Platform;

pub use self::words::{expand_word, split_words};
use crate::BuildImage;

const KEYWORDS: &str = "ADD ARG CMD COPY ENTRYPOINT ENV EXPOSE FROM HEALTHCHECK LABEL MAINTAINER ONBUILD RUN SHELL \
                        STOPSIGNAL USER VOLUME WORKDIR";

/// A parsed Dockerfile.
#[derive(Debug, Default)]
pub struct Dockerfile {
    /// The frontend that a `# syntax=` directive names.
    pub syntax: Option<String>,
    /// Whether an `# escape=` directive replaces the backslash with a backtick.
    pub escapes_with_backtick: bool,
    /// The instructions before the first `FROM`.
    pub head: Vec<Instruction>,
    /// The stages, each of which starts with its `FROM`.
    pub stages: Vec<Vec<Instruction>>,
}

/// One instruction, without comments and line continuations.
#[derive(Debug, Clone, Default)]
pub struct Instruction {
    /// The number of its first line.
    pub line: usize,
    /// Its name in capitals.
    pub keyword: String,
    /// The leading words that start with `--`, as written.
    pub flags: Vec<String>,
    /// The rest of the line.
    pub arguments: String,
    /// The lines of its here-documents, each after a newline.
    pub heredocs: String,
}

impl Dockerfile {
    /// Parses a Dockerfile, or the `ONBUILD` trigger of an image.
    ///
    /// # Errors
    /// Docker's message for an unknown instruction.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut dockerfile = Self::default();
        for (name, value) in text.lines().map_while(|line| line.trim().strip_prefix('#')?.split_once('=')) {
            match name.trim().to_ascii_lowercase().as_str() {
                "syntax" => dockerfile.syntax = Some(value.trim().to_owned()),
                "escape" => dockerfile.escapes_with_backtick = value.trim() == "`",
                "check" => {}
                _ => break,
            }
        }
        let escape = if dockerfile.escapes_with_backtick { '`' } else { '\\' };
        let has_code = |(_, line): &(usize, &str)| !line.trim().is_empty() && !line.trim_start().starts_with('#');
        let mut lines = zip(1.., text.lines());
        while let Some((number, mut line)) = lines.find(has_code) {
            let mut joined = String::new();
            while let Some(start) = line.trim_end().strip_suffix(escape).filter(|start| !start.ends_with(escape)) {
                joined.push_str(start);
                line = lines.find(has_code).map_or("", |(_, line)| line);
            }
            let mut instruction = Instruction::parse(number, &(joined + line))?;
            instruction.read_heredocs(&mut lines);
            if instruction.keyword == "FROM" {
                dockerfile.stages.push(Vec::new());
            }
            dockerfile.stages.last_mut().unwrap_or(&mut dockerfile.head).push(instruction);
        }
        Ok(dockerfile)
    }

    /// The variables that `FROM` can use, as `NAME=VALUE`: those of the platforms, and the `ARG`s before the first stage.
    ///
    /// # Errors
    /// Docker's message for invalid syntax.
    pub fn global_variables(&self, request: &BuildImage, target: Option<&Platform>) -> Result<Vec<String>, String> {
        let host = Platform { variant: None, ..Platform::host() };
        let mut variables = Vec::new();
        for (prefix, platform) in [("BUILD", &host), ("TARGET", target.unwrap_or(&host))] {
            let values = [
                &platform.to_string(),
                &platform.os,
                &platform.architecture,
                &platform.variant.clone().unwrap_or_default(),
            ];
            for (name, value) in zip(["PLATFORM", "OS", "ARCH", "VARIANT"], values) {
                let name = format!("{prefix}{name}");
                variables.push(format!("{name}={}", request.build_argument(&name).unwrap_or(value)));
            }
        }
        for word in self.head.iter().flat_map(|instruction| split_words(&instruction.arguments)) {
            if let (name, Some(value)) = declare_argument(&word, request, &variables)? {
                // The first entry of a name counts.
                variables.insert(0, format!("{name}={value}"));
            }
        }
        Ok(variables)
    }

    /// The index of the stage with this name, among the first `count` stages.
    pub fn find_stage(&self, name: &str, count: usize) -> Option<usize> {
        self.stages.iter().take(count).rposition(|stage| {
            let alias = stage.first().and_then(|from| from.arguments.split_whitespace().nth(2));
            alias.is_some_and(|alias| alias.eq_ignore_ascii_case(name))
        })
    }

    /// The images of `FROM`, `COPY --from` and `RUN --mount`, without those whose name is invalid.
    pub(crate) fn image_names(&self, request: &BuildImage) -> BTreeSet<String> {
        let variables = self.global_variables(request, None).unwrap_or_default();
        let mut names = BTreeSet::new();
        for (index, stage) in self.stages.iter().enumerate() {
            let base = stage.first().and_then(|from| from.arguments.split_whitespace().next());
            let options = stage.iter().flat_map(|instruction| &instruction.flags).flat_map(|flag| flag.split(','));
            let sources = options.filter_map(|option| {
                option.trim_start_matches("--mount=").trim_start_matches("--").strip_prefix("from=")
            });
            for (word, stage_count) in
                base.map(|base| (base, index)).into_iter().chain(sources.map(|name| (name, usize::MAX)))
            {
                let is_image = |name: &String| {
                    name != "scratch" && name.parse::<usize>().is_err() && self.find_stage(name, stage_count).is_none()
                };
                names.extend(expand_word(word, &variables).ok().filter(is_image));
            }
        }
        names
    }
}

/// The name in a word of `ARG`, and its value from `--build-arg` or else from its default.
///
/// # Errors
/// Docker's message for invalid syntax.
pub fn declare_argument<'a>(
    word: &'a str,
    request: &BuildImage,
    variables: &[String],
) -> Result<(&'a str, Option<String>), String> {
    let (name, default) = word.split_once('=').map_or((word, None), |(name, default)| (name, Some(default)));
    match request.build_argument(name) {
        Some(value) => Ok((name, Some(value.to_owned()))),
        None => Ok((name, default.map(|default| expand_word(default, variables)).transpose()?)),
    }
}

impl Instruction {
    fn parse(line: usize, text: &str) -> Result<Self, String> {
        let (keyword, mut rest) = text.trim().split_once(char::is_whitespace).unwrap_or((text.trim(), ""));
        if !KEYWORDS.split(' ').any(|known| known.eq_ignore_ascii_case(keyword)) {
            return Err(format!("dockerfile parse error on line {line}: unknown instruction: {keyword}"));
        }
        let flags: Vec<String> = split_words(rest).into_iter().take_while(|word| word.starts_with("--")).collect();
        for flag in &flags {
            rest = rest.trim_start().strip_prefix(flag.as_str()).unwrap_or(rest);
        }
        let (keyword, arguments) = (keyword.to_ascii_uppercase(), rest.trim().to_owned());
        Ok(Self { line, keyword, flags, arguments, heredocs: String::new() })
    }

    /// Consumes the here-documents that the instruction announces. A `<<` whose end never comes is the shell's shift operator.
    fn read_heredocs<'a>(&mut self, lines: &mut (impl Iterator<Item = (usize, &'a str)> + Clone)) {
        if !["RUN", "COPY", "ADD", "ONBUILD"].contains(&self.keyword.as_str()) {
            return;
        }
        let words = split_words(&self.arguments);
        for (index, word) in words.iter().enumerate() {
            let Some(name) = word.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix("<<") else { continue };
            let (name, indentation) = name.strip_prefix('-').map_or((name, &[][..]), |name| (name, &['\t'][..]));
            let name = words
                .get(index + 1)
                .filter(|_| name.is_empty())
                .map_or(name, String::as_str)
                .replace(['"', '\'', '\\'], "");
            if let Some(last) = lines.clone().position(|(_, line)| line.trim_start_matches(indentation) == name) {
                self.heredocs.extend(lines.by_ref().take(last + 1).flat_map(|(_, line)| ["\n", line]));
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn dockerfile_base_images_exclude_stage_names() {
        let dockerfile = "# FROM nothing\nARG VERSION=1\nARG NAME=\"alpine\"\nARG BASE=${NAME}:$VERSION UNSET\n\
            FROM --platform=linux/amd64 golang:${VERSION} AS build\nARG BASE=late\nFROM $BASE \\\n  as Final\n\
            COPY --from=build /a /a\nCOPY --chown=1 --from=nginx:2 /b /b\nCOPY --from=0 /c /c\n\
            RUN --mount=from=tools,target=/t true\nFROM scratch\nfrom final\nFROM y${UNSET:-z}\nFROM ${x\nFROM\nCOPY";
        let request = BuildImage { options: vec![("build-arg".into(), "VERSION=9".into())], ..BuildImage::default() };
        let images = Dockerfile::parse(dockerfile).unwrap().image_names(&request);
        assert_eq!(Vec::from_iter(images), ["alpine:9", "golang:9", "nginx:2", "tools", "yz"]);
    }

    #[test]
    fn dockerfile_parser_joins_lines_and_reports_only_unknown_instructions() {
        let error = Dockerfile::parse("FROM a\n\nCOPYY a b\n").unwrap_err();
        assert_eq!(error, "dockerfile parse error on line 3: unknown instruction: COPYY");
        for (text, arguments, heredocs) in [
            ("from a\r\nRUN a \\ \r\n# comment\n\n  b\n", "a   b", ""),
            ("FROM a\nRUN --x <<-'A' 3<<B\n\t# a\n\tA\nB\n", "<<-'A' 3<<B", "\n\t# a\n\tA\nB"),
            ("FROM a\nRUN echo $((1 << 2))\n", "echo $((1 << 2))", ""),
            ("# escape=`\nFROM a\nRUN a `\n b\\\n", "a  b\\", ""),
            ("FROM a\nRUN\\\n b\\", "b", ""),
        ] {
            let stages = Dockerfile::parse(text).unwrap().stages;
            let [_, run] = stages[0].as_slice() else { unreachable!("{stages:?}") };
            assert_eq!((run.arguments.as_str(), run.heredocs.as_str()), (arguments, heredocs), "{text}");
        }
    }
}

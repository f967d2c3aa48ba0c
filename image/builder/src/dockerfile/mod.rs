//! Splits a Dockerfile into stages and instructions, as BuildKit does. No I/O.
//!
//! The reference is <https://docs.docker.com/reference/dockerfile/>.

pub(crate) mod settings;
mod words;

use std::iter::zip;
use std::ops::RangeInclusive;

pub(crate) use self::words::Scope;
use crate::error::{Error, Result};

const KEYWORDS: &str = "ADD ARG CMD COPY ENTRYPOINT ENV EXPOSE FROM HEALTHCHECK LABEL MAINTAINER ONBUILD RUN SHELL \
                        STOPSIGNAL USER VOLUME WORKDIR";

/// A parsed Dockerfile.
#[derive(Debug)]
pub(crate) struct Dockerfile {
    /// The front end that a `# syntax=` directive names.
    pub syntax: Option<String>,
    /// The character that continues lines and escapes others.
    pub escape: char,
    /// The instructions before the first `FROM`.
    pub head: Vec<Instruction>,
    /// The stages, each of which starts with its `FROM`.
    pub stages: Vec<Vec<Instruction>>,
}

/// One instruction, without comments and line continuations.
#[derive(Debug, Clone)]
pub(crate) struct Instruction {
    /// The numbers of its lines.
    pub lines: RangeInclusive<usize>,
    /// Its name in capitals.
    pub keyword: String,
    /// The leading words that start with `--`, as written.
    pub flags: Vec<String>,
    /// The rest of the line.
    pub arguments: String,
    pub heredocs: Vec<Heredoc>,
}

/// A here-document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Heredoc {
    /// The word that ends it.
    pub name: String,
    /// Its lines as written, each with a newline.
    pub text: String,
    /// Whether `<<-` asks to remove leading tabs.
    pub strips_tabs: bool,
    /// Whether its name is quoted, which turns off the expansion of variables.
    pub is_literal: bool,
}

impl Dockerfile {
    /// Parses a Dockerfile, or the `ONBUILD` trigger of an image.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let mut dockerfile = Self { syntax: None, escape: '\\', head: Vec::new(), stages: Vec::new() };
        let directives = text.lines().skip_while(|line| line.starts_with("#!"));
        for (name, value) in directives.map_while(|line| line.trim().strip_prefix('#')?.split_once('=')) {
            match (name.trim().to_ascii_lowercase().as_str(), value.trim()) {
                ("syntax", name) => dockerfile.syntax = name.split_whitespace().next().map(str::to_owned),
                ("escape", "`") => dockerfile.escape = '`',
                ("escape", "\\") | ("check", _) => {}
                ("escape", other) => return Err(format!("invalid escape token '{other}': use ` or \\").into()),
                _ => break,
            }
        }
        let escape = dockerfile.escape;
        let has_code = |(_, line): &(usize, &str)| !line.trim().is_empty() && !line.trim_start().starts_with('#');
        let mut lines = zip(1.., text.lines());
        while let Some((first, mut line)) = lines.find(has_code) {
            let (mut joined, mut last) = (String::new(), first);
            while let Some(start) = line.trim_end().strip_suffix(escape).filter(|start| !start.ends_with(escape)) {
                joined.push_str(start);
                (last, line) = lines.find(has_code).unwrap_or((last, ""));
            }
            let instruction = Instruction::parse(first..=last, &(joined + line), &mut lines).map_err(|reason| {
                Error::from(format!("dockerfile parse error on line {first}: {reason}")).at(&(first..=last))
            })?;
            if instruction.keyword == "FROM" {
                dockerfile.stages.push(Vec::new());
            }
            dockerfile.stages.last_mut().unwrap_or(&mut dockerfile.head).push(instruction);
        }
        Ok(dockerfile)
    }
}

impl Instruction {
    /// Parses a joined line, and takes its here-documents from the `following` lines.
    fn parse<'a>(
        lines: RangeInclusive<usize>,
        text: &str,
        following: &mut impl Iterator<Item = (usize, &'a str)>,
    ) -> Result<Self, String> {
        let (keyword, mut rest) = text.trim().split_once(char::is_whitespace).unwrap_or((text.trim(), ""));
        if !KEYWORDS.split(' ').any(|known| known.eq_ignore_ascii_case(keyword)) {
            return Err(format!("unknown instruction: {keyword}"));
        }
        let words = Scope::default().split(rest);
        let flags: Vec<String> = words.iter().take_while(|word| word.starts_with("--")).cloned().collect();
        for flag in &flags {
            rest = rest.trim_start().strip_prefix(flag.as_str()).unwrap_or(rest);
        }
        let (keyword, arguments) = (keyword.to_ascii_uppercase(), rest.trim().to_owned());
        let mut instruction = Self { lines, keyword, flags, arguments, heredocs: Vec::new() };
        let action = match instruction.keyword.as_str() {
            "ONBUILD" => words.first().map(|word| word.to_ascii_uppercase()).unwrap_or_default(),
            keyword => keyword.to_owned(),
        };
        if ["RUN", "COPY", "ADD"].contains(&action.as_str()) && parse_json_array(&instruction.arguments).is_none() {
            for heredoc in (0..words.len()).filter_map(|index| Heredoc::announced_by(&words[index..])) {
                instruction.read_heredoc(heredoc, following)?;
            }
        }
        Ok(instruction)
    }

    fn read_heredoc<'a>(
        &mut self,
        mut heredoc: Heredoc,
        following: &mut impl Iterator<Item = (usize, &'a str)>,
    ) -> Result<(), String> {
        for (number, line) in following {
            if heredoc.name == if heredoc.strips_tabs { line.trim_start_matches('\t') } else { line } {
                self.lines = *self.lines.start()..=number;
                self.heredocs.push(heredoc);
                return Ok(());
            }
            heredoc.text.extend([line, "\n"]);
        }
        Err(format!("unterminated heredoc: add a line that has only {}", heredoc.name))
    }

    /// The arguments and then the here-documents, as a shell reads them.
    pub(crate) fn arguments_with_heredocs(&self) -> String {
        let documents = self.heredocs.iter().map(|heredoc| format!("\n{}{}", heredoc.text, heredoc.name));
        self.arguments.clone() + &documents.collect::<String>()
    }

    /// The names and expanded values of the flags, all of which must be `known`. A flag without a value is `true`.
    pub(crate) fn read_flags(&self, known: &[&str], scope: &Scope) -> Result<Vec<(String, String)>, String> {
        let read = |flag: &String| {
            let flag = scope.expand(&flag[2..])?;
            match flag.split_once('=').unwrap_or((&flag, "true")) {
                (name, value) if known.contains(&name) => Ok((name.to_owned(), value.to_owned())),
                (name, _) => Err(format!("unknown flag of {}: --{name}", self.keyword)),
            }
        };
        self.flags.iter().filter(|flag| *flag != "--").map(read).collect()
    }
}

impl Heredoc {
    /// The empty here-document that the first of these words announces, such as `<<EOF`, `3<<-'EOF'` or `<< EOF`.
    pub(crate) fn announced_by(words: &[String]) -> Option<Self> {
        let word = words.first()?.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix("<<")?;
        let (word, strips_tabs) = word.strip_prefix('-').map_or((word, false), |word| (word, true));
        // In `$((1 << 2))` and `$((1 << $n))`, the operator is the shell's shift.
        let is_name =
            |word: &&String| word.trim_matches(['"', '\'']).starts_with(char::is_alphabetic) && !word.contains(')');
        let word = if word.is_empty() { words.get(1).filter(is_name)? } else { word };
        let name = word.replace(['"', '\'', '\\'], "");
        (!word.contains('<')).then(|| Self { is_literal: name != word, name, text: String::new(), strips_tabs })
    }

    /// The text without the tabs that `<<-` removes.
    pub(crate) fn content(&self) -> String {
        let tabs: &[char] = if self.strips_tabs { &['\t'] } else { &[] };
        self.text.split_inclusive('\n').map(|line| line.trim_start_matches(tabs)).collect()
    }
}

/// Parses a JSON array of strings, if the input is one.
pub(crate) fn parse_json_array(text: &str) -> Option<Vec<String>> {
    text.starts_with('[').then(|| serde_json::from_str(text).ok()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dockerfile_parser_joins_lines_and_reads_heredocs() {
        for (text, lines, arguments) in [
            ("from a\r\nRUN a \\ \r\n# comment\n\n  b\n", 2..=5, "a   b"),
            ("FROM a\nRUN --x <<-'A' 3<<B\n\t# a\n\tA\nB\n", 2..=5, "<<-'A' 3<<B\n\t# a\nA\nB"),
            ("FROM a\nRUN cat << END\nUSER 1\nEND\n", 2..=4, "cat << END\nUSER 1\nEND"),
            ("FROM a\nRUN echo $((1 << 2)) $((1 << n)) <<<a\n", 2..=2, "echo $((1 << 2)) $((1 << n)) <<<a"),
            ("# escape=`\nFROM a\nRUN a `\n b\\\n", 3..=4, "a  b\\"),
            ("FROM a\nRUN\\\n b\\", 2..=3, "b"),
        ] {
            let stages = Dockerfile::parse(text).unwrap().stages;
            let [_, run] = stages[0].as_slice() else { unreachable!("{stages:?}") };
            assert_eq!((run.lines.clone(), run.arguments_with_heredocs().as_str()), (lines, arguments), "{text}");
        }
    }

    #[test]
    fn dockerfile_parser_names_the_line_of_an_error() {
        for (text, message) in [
            ("FROM a\n\nCOPYY a b\n", "line 3: unknown instruction: COPYY"),
            ("FROM a\nRUN <<END\nUSER 1\n END\n", "line 2: unterminated heredoc"),
        ] {
            let error = Dockerfile::parse(text).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}

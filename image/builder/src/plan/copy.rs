//! Plans `COPY` and `ADD`.

use serde::Serialize;

use super::{Origin, Planner, Stage, parse_bool};
use crate::dockerfile::{Heredoc, Instruction, parse_json_array};
use crate::error::Result;

const COPY_FLAGS: [&str; 6] = ["chmod", "chown", "exclude", "link", "from", "parents"];
const ADD_FLAGS: [&str; 7] = ["chmod", "chown", "exclude", "link", "checksum", "keep-git-dir", "unpack"];

/// A `COPY` or an `ADD`.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Copy {
    /// Not in the cache key: only the content of the files counts.
    #[serde(skip)]
    pub origin: Origin,
    pub sources: Vec<Source>,
    /// An absolute path. It ends with a slash if it must be a directory.
    pub destination: String,
    /// `USER[:GROUP]`; empty keeps the owners.
    pub owner: String,
    pub mode: Option<Mode>,
    pub excluded: Vec<String>,
    pub keeps_parents: bool,
    pub keeps_git_dir: bool,
    /// The digest of a download, or the commit of a repository.
    pub checksum: Option<String>,
}

/// What is copied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) enum Source {
    /// A path of the origin, with wildcards.
    Path {
        pattern: String,
        unpacks: bool,
    },
    Download {
        url: String,
        unpacks: bool,
    },
    Repository(String),
    Document {
        name: String,
        text: String,
    },
}

/// The value of `--chmod`: a number, or clauses as chmod(1) reads them.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Mode(String);

impl Copy {
    pub(super) fn of_everything(origin: Origin) -> Self {
        let sources = vec![Source::Path { pattern: "/".to_owned(), unpacks: false }];
        Self { origin, sources, destination: "/".to_owned(), ..Self::default() }
    }
}

impl Planner<'_, '_> {
    pub(super) fn plan_copy(&mut self, stage: &Stage, instruction: &Instruction) -> Result<Copy> {
        let (scope, is_add) = (&stage.scope, instruction.keyword == "ADD");
        let (mut copy, mut unpacks) = (Copy::default(), None);
        for (name, value) in instruction.read_flags(if is_add { &ADD_FLAGS } else { &COPY_FLAGS }, scope)? {
            match name.as_str() {
                "checksum" => copy.checksum = Some(value).filter(|value| !value.is_empty()),
                "chmod" => copy.mode = Some(value).filter(|value| !value.is_empty()).map(Mode::parse).transpose()?,
                "chown" => copy.owner = value,
                "exclude" => copy.excluded.push(value),
                "from" => copy.origin = self.origin(&value, &instruction.lines)?,
                "keep-git-dir" => copy.keeps_git_dir = parse_bool(&name, &value)?,
                "parents" => copy.keeps_parents = parse_bool(&name, &value)?,
                "unpack" => unpacks = Some(parse_bool(&name, &value)?),
                // `--link` is for BuildKit's cache. Docker's classic image store ignores it too.
                _ => _ = parse_bool(&name, &value)?,
            }
        }
        let mut words = parse_json_array(&instruction.arguments).unwrap_or_else(|| scope.split(&instruction.arguments));
        let destination = words.pop().filter(|_| !words.is_empty());
        let destination =
            destination.ok_or_else(|| format!("{} requires at least two arguments", instruction.keyword))?;
        let destination = scope.expand(&destination)?;
        let is_directory = matches!(destination.rsplit('/').next(), Some("" | "."));
        copy.destination = stage.settings.absolute_path(&destination) + if is_directory { "/" } else { "" };

        let (mut heredocs, mut rest) = (instruction.heredocs.iter(), words.as_slice());
        while let [word, following @ ..] = rest {
            let heredoc = Heredoc::announced_by(rest).and_then(|_| heredocs.next());
            // In `<< END`, the name is the next word.
            rest = &following[usize::from(heredoc.is_some() && word.ends_with(['<', '-']) && !following.is_empty())..];
            copy.sources.push(match heredoc {
                Some(heredoc) if heredoc.is_literal => {
                    Source::Document { name: heredoc.name.clone(), text: heredoc.content() }
                }
                Some(heredoc) => {
                    Source::Document { name: heredoc.name.clone(), text: scope.expand_document(&heredoc.content())? }
                }
                None => Source::parse(scope.expand(word)?, is_add, unpacks)?,
            });
        }
        if copy.checksum.is_some() && !matches!(copy.sources[..], [Source::Download { .. } | Source::Repository(_)]) {
            return Err("--checksum requires one source, which is an HTTP(S) or Git URL".to_owned().into());
        }
        Ok(copy)
    }
}

impl Source {
    fn parse(text: String, is_add: bool, unpacks: Option<bool>) -> Result<Self, String> {
        let is_http = text.starts_with("http://") || text.starts_with("https://");
        match (is_git_url(&text), is_http) {
            (false, false) => Ok(Self::Path { pattern: text, unpacks: unpacks.unwrap_or(is_add) }),
            _ if !is_add => Err("source can't be a URL for COPY: use ADD".to_owned()),
            (true, _) => Ok(Self::Repository(text)),
            (false, true) => Ok(Self::Download { url: text, unpacks: unpacks.unwrap_or(false) }),
        }
    }
}

/// Whether a source or a context names a Git repository.
#[must_use]
pub fn is_git_url(text: &str) -> bool {
    let address = text.split('#').next().unwrap_or_default();
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| address.starts_with(prefix));
    has_prefix(&["git://", "git@", "ssh://"]) || (has_prefix(&["http://", "https://"]) && address.ends_with(".git"))
}

impl Mode {
    fn parse(text: String) -> Result<Self, String> {
        match Self(text) {
            mode if mode.evaluate(0, false).is_some() => Ok(mode),
            Self(text) => {
                Err(format!("invalid chmod parameter {text:?}: use a number up to 07777, or a form such as u+x"))
            }
        }
    }

    /// The new mode of a file.
    pub(crate) fn apply(&self, mode: u32, is_directory: bool) -> u32 {
        self.evaluate(mode, is_directory).unwrap_or(mode)
    }

    fn evaluate(&self, mut mode: u32, is_directory: bool) -> Option<u32> {
        const OPERATORS: [char; 3] = ['+', '-', '='];
        if let Ok(number) = u32::from_str_radix(&self.0, 8) {
            return (number <= 0o7777).then_some(number);
        }
        let may_execute = is_directory || mode & 0o111 != 0;
        for clause in self.0.split(',') {
            let (who, operations) = clause.split_at(clause.find(OPERATORS)?);
            let classes = [('u', 0o4700), ('g', 0o2070), ('o', 0o1007), ('a', 0o7777)];
            let affected = union_of_letters(if who.is_empty() { "a" } else { who }, &classes)?;
            for (operator, letters) in operations.matches(OPERATORS).zip(operations.split(OPERATORS).skip(1)) {
                let like = |shift: u32| (mode >> shift & 7) * 0o111;
                let fixed = [('r', 0o444), ('w', 0o222), ('x', 0o111), ('s', 0o6000), ('t', 0o1000)];
                let relative =
                    [('X', if may_execute { 0o111 } else { 0 }), ('u', like(6)), ('g', like(3)), ('o', like(0))];
                let bits = affected & union_of_letters(letters, &[&fixed[..], &relative].concat())?;
                mode = match operator {
                    "+" => mode | bits,
                    "-" => mode & !bits,
                    _ => mode & !affected | bits,
                };
            }
        }
        Some(mode)
    }
}

/// The bits that these letters stand for; `None` if one is unknown.
fn union_of_letters(letters: &str, meanings: &[(char, u32)]) -> Option<u32> {
    letters.chars().try_fold(0, |bits, letter| Some(bits | meanings.iter().find(|(known, _)| *known == letter)?.1))
}

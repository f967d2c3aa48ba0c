//! `completion`, and what the scripts that it prints ask at each press of the key.
//!
//! `skep __complete WORD…` answers as cobra's programs do, so that docker's own scripts can ask skep, too: a line for each word
//! that may stand in the place of the last, what it does after a tab; then a colon and the sum of [`NO_SPACE`] and
//! [`NO_FILES`]. It prints no error, and its words are never read as those of a command.

mod names;
mod typed;

use std::ffi::OsString;

use anyhow::Result;
use clap_complete::Shell;

use self::typed::{Candidate, Typed};
use crate::args::system::Completion;
use crate::args::usage;
use crate::format::output;

/// The word goes on after what it is completed to.
const NO_SPACE: u8 = 2;
/// Where there is no such word, it is not a file either.
const NO_FILES: u8 = 4;

/// What stands in the scripts for the name that is completed.
const NAME: &str = "NAME";

/// `completion`
pub(super) fn run(args: &Completion) -> Result<i32> {
    output::print(&script(args.shell, &args.name))?;
    Ok(0)
}

/// The script by which a shell completes the command `name`.
pub(crate) fn script(shell: Shell, name: &str) -> String {
    match shell {
        Shell::Bash => include_str!("skep.bash").replace(NAME, name),
        Shell::Fish => include_str!("skep.fish").replace(NAME, name),
        Shell::Zsh => include_str!("skep.zsh").replace(NAME, name),
        // Commands and flags only.
        other => {
            let mut script = Vec::new();
            clap_complete::generate(other, &mut usage::command(), name, &mut script);
            String::from_utf8_lossy(&script).into_owned()
        }
    }
}

/// The words to be completed, if that is asked for.
pub(crate) fn asked_for(words: &[OsString]) -> Option<&[OsString]> {
    match words {
        [_, asked, words @ ..] if asked == "__complete" => Some(words),
        _ => None,
    }
}

/// Prints what the last of the words may be.
pub(crate) fn answer(words: &[OsString]) -> i32 {
    let words: Vec<String> = words.iter().map(|word| word.to_string_lossy().into_owned()).collect();
    let Typed { beginning, wanted, node } = Typed::read(&words);
    let names = names::of(wanted.names, &node).into_iter();
    let names = names.map(|name| Candidate { text: format!("{name}{}", wanted.then), about: String::new() });
    let all = wanted.words.into_iter().chain(names);
    let fitting: Vec<Candidate> = all.filter(|candidate| candidate.text.starts_with(&beginning)).collect();
    let no_space = if wanted.then.is_empty() || fitting.is_empty() { 0 } else { NO_SPACE };
    let no_files = if wanted.files { 0 } else { NO_FILES };
    let lines: String = fitting.iter().map(line).collect();
    output::print(&format!("{lines}:{}\n", no_space | no_files)).ok();
    0
}

fn line(candidate: &Candidate) -> String {
    match candidate.about.lines().next() {
        Some(about) => format!("{}\t{about}\n", candidate.text),
        None => format!("{}\n", candidate.text),
    }
}

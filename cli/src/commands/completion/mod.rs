//! Shell completion: the `completion` command, and the hidden `__complete` command that its scripts call on each Tab.
//!
//! `skep __complete WORD…` follows cobra's protocol, so that Docker's own scripts work with skep too: one line per
//! candidate for the last word, with its description after a tab; then a colon and the sum of [`NO_SPACE`] and
//! [`NO_FILES`]. It prints no errors, and never runs its arguments as a command.

mod names;
mod typed;

use std::ffi::OsString;

use anyhow::Result;
use clap_complete::Shell;

use self::typed::{Candidate, PartialWord};
use crate::args::system::Completion;
use crate::args::usage;
use crate::format::output;

/// Directive: do not add a space after the completion.
const NO_SPACE: u8 = 2;
/// Directive: do not fall back to file name completion.
const NO_FILES: u8 = 4;

/// The placeholder in the shell completion script templates that is replaced with the name of the command to complete.
const NAME_PLACEHOLDER: &str = "NAME";

/// Implements `skep completion`.
pub(super) fn print_completion_script(args: &Completion) -> Result<i32> {
    output::print(&generate_completion_script(args.shell, &args.name))?;
    Ok(0)
}

/// The script by which a shell completes the command `name`.
pub(crate) fn generate_completion_script(shell: Shell, name: &str) -> String {
    match shell {
        Shell::Bash => include_str!("skep.bash").replace(NAME_PLACEHOLDER, name),
        Shell::Fish => include_str!("skep.fish").replace(NAME_PLACEHOLDER, name),
        Shell::Zsh => include_str!("skep.zsh").replace(NAME_PLACEHOLDER, name),
        // The scripts for other shells complete only commands and flags.
        other_shell => {
            let mut script = Vec::new();
            clap_complete::generate(other_shell, &mut usage::full_command_tree(), name, &mut script);
            String::from_utf8_lossy(&script).into_owned()
        }
    }
}

/// The words to complete, if this is a `__complete` invocation.
pub(crate) fn words_to_complete(args: &[OsString]) -> Option<&[OsString]> {
    match args {
        [_, command, args @ ..] if command == "__complete" => Some(args),
        _ => None,
    }
}

/// Prints the candidates for the last word.
pub(crate) fn print_candidates(args: &[OsString]) -> i32 {
    let args: Vec<String> = args.iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
    let PartialWord { prefix, sources: candidate_sources, node: global_flags } = PartialWord::from_command_line(&args);
    let names = names::list_names(candidate_sources.names, &global_flags).into_iter();
    let names =
        names.map(|name| Candidate { text: format!("{name}{}", candidate_sources.suffix), description: String::new() });
    let candidates = candidate_sources.fixed.into_iter().chain(names);
    let matching_candidates: Vec<Candidate> =
        candidates.filter(|candidate| candidate.text.starts_with(&prefix)).collect();
    let no_space = if candidate_sources.suffix.is_empty() || matching_candidates.is_empty() { 0 } else { NO_SPACE };
    let no_files = if candidate_sources.files { 0 } else { NO_FILES };
    let lines: String = matching_candidates.iter().map(format_candidate).collect();
    output::print(&format!("{lines}:{}\n", no_space | no_files)).ok();
    0
}

fn format_candidate(candidate: &Candidate) -> String {
    match candidate.description.lines().next() {
        Some(summary) => format!("{}\t{summary}\n", candidate.text),
        None => format!("{}\n", candidate.text),
    }
}

//! Checks the `skep` commands in README.md and docs/ against the argument parser, without running them.
//!
//! A command in a code block must parse completely. One in the text may be partial, so only its subcommands and flags are checked.
#![allow(clippy::unwrap_used)]

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Command;
use skep_common::shell_words;

use super::usage;

fn markdown_files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let files = paths.flat_map(|path| if path.is_dir() { markdown_files(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|extension| extension == "md")).collect()
}

/// Splits a line of shell at its operators and redirections, and drops its comment.
fn simple_commands(line: &str) -> Vec<&str> {
    let (mut commands, mut start, mut end, mut quote) = (Vec::new(), 0, line.len(), None);
    for (index, character) in line.char_indices() {
        match (quote, character) {
            (Some(open), _) if open == character => quote = None,
            (None, '"' | '\'') => quote = Some(character),
            (None, '#') if index == 0 || line[..index].ends_with(' ') => {
                end = index;
                break;
            }
            (None, '|' | '&' | ';' | '<' | '>' | '(' | ')') => {
                commands.push(&line[start..index]);
                start = index + 1;
            }
            _ => {}
        }
    }
    commands.push(&line[start..end]);
    commands
}

/// The arguments of each call of skep in a line of shell, including calls through `ssh` and in quoted scripts.
fn invocations(line: &str) -> Result<Vec<Vec<String>>, String> {
    let mut found = Vec::new();
    for command in simple_commands(line).into_iter().filter(|command| command.contains("skep ")) {
        let args = shell_words::split(command)?;
        if let Some(program) = args.iter().position(|word| word == "skep" || word.ends_with("bin/skep")) {
            // In `apt install skep` and `ln -s /usr/bin/skep /usr/bin/other`, skep is an operand.
            if args.get(program + 1).is_some_and(|next| !next.starts_with('/')) {
                found.push(args[program + 1..].to_vec());
            }
            continue;
        }
        for word in &args {
            found.extend(invocations(word)?);
        }
    }
    Ok(found)
}

fn parse_completely(arguments: &[String]) -> Result<(), String> {
    let argv: Vec<OsString> = ["skep".into()].into_iter().chain(arguments.iter().map(OsString::from)).collect();
    let parsed = match crate::commands::oci::detect_invocation(&argv) {
        Some((name, argv)) => usage::parse_oci(name, argv).map(drop),
        None => usage::parse_command_line(&argv).map(drop),
    };
    match parsed {
        Err(output) if output.code != 0 => Err(output.message.lines().next().unwrap().to_owned()),
        _ => Ok(()),
    }
}

fn check_subcommands_and_flags(root: &Command, arguments: &[String]) -> Result<(), String> {
    let oci = arguments.first().filter(|arg| *arg == "oci").map(|_| usage::oci_command("skep oci"));
    let mut command = oci.as_ref().unwrap_or(root);
    let mut args = arguments.iter().skip(usize::from(oci.is_some())).map(|arg| arg.trim_matches(['[', ']']));
    let (mut global_flags, mut operands) = (Vec::new(), 0);
    while let Some(arg) = args.next().filter(|arg| *arg != "--") {
        if let Some(name) = arg.strip_prefix('-').filter(|name| !name.is_empty()) {
            let names = match name.starts_with('-') {
                true => vec![arg.to_owned()],
                false => {
                    name.chars().take_while(char::is_ascii_alphabetic).map(|letter| format!("-{letter}")).collect()
                }
            };
            for name in names {
                let mut flags = command.get_arguments().chain(global_flags.iter().copied());
                let flag = flags.find(|flag| usage::matches_flag(flag, &name)).ok_or(format!("unknown flag {name}"))?;
                if flag.get_action().takes_values() && !flag.is_require_equals_set() && !arg.contains('=') {
                    args.next();
                }
            }
        } else if !command.has_subcommands() {
            operands += 1;
            // What follows is the container's command, with flags of its own.
            if command.get_positionals().take(operands).any(clap::Arg::is_trailing_var_arg_set) {
                break;
            }
        } else if arg.starts_with(|letter: char| letter.is_ascii_lowercase()) {
            global_flags.extend(command.get_arguments().filter(|flag| flag.is_global_set()));
            command = command.find_subcommand(arg).ok_or(format!("unknown command {arg}"))?;
        }
    }
    Ok(())
}

/// Separates a page into the shell lines of its code blocks, and the partial commands of its text and of sample output.
fn shell_lines_and_snippets(page: &str) -> (Vec<String>, Vec<String>) {
    let (mut shell_lines, mut snippets) = (Vec::new(), Vec::new());
    let code_spans =
        |text: &str| Vec::from_iter(text.split('`').skip(1).step_by(2).map(|span| span.replace("\\|", "|")));
    let is_prompt =
        |word: &str| word.strip_suffix(['#', '$']).is_some_and(|host| host.chars().all(char::is_alphanumeric));
    snippets.extend(page.split("```").step_by(2).flat_map(|prose| code_spans(&prose.replace('\n', " "))));
    for block in page.replace("\\\n", "").split("```").skip(1).step_by(2) {
        let (language, body) = block.split_once('\n').unwrap();
        for line in body.lines().map(str::trim) {
            snippets.extend(code_spans(line));
            match (language, line.split_once(' ')) {
                ("console", Some((prompt, command))) if is_prompt(prompt) => shell_lines.push(command.to_owned()),
                ("sh" | "bash", _) | (_, Some(("skep", _))) => shell_lines.push(line.to_owned()),
                _ if line.contains("bin/skep ") => shell_lines.push(line.to_owned()),
                _ => snippets.extend(line.split_once(": skep ").map(|(_, rest)| format!("skep {rest}"))),
            }
        }
    }
    (shell_lines, snippets)
}

/// One result for each command of a page.
fn check_page(root: &Command, page: &str) -> Vec<Result<(), String>> {
    let mut results = Vec::new();
    let mut check = |line: &str, parse: &dyn Fn(&[String]) -> Result<(), String>| match invocations(line) {
        Ok(calls) => results.extend(calls.iter().map(|call| parse(call).map_err(|error| format!("`{line}`: {error}")))),
        Err(error) => results.push(Err(format!("`{line}`: {error}"))),
    };
    let (shell_lines, snippets) = shell_lines_and_snippets(page);
    for line in shell_lines {
        check(&line, &parse_completely);
    }
    for snippet in snippets {
        // The text often leaves the program out, as in `service update --force`.
        let subcommand = snippet.split(' ').take(2).try_fold(root, |command, word| command.find_subcommand(word));
        let line = if subcommand.is_some() && snippet.contains(' ') { format!("skep {snippet}") } else { snippet };
        check(&line, &|arguments| check_subcommands_and_flags(root, arguments));
    }
    results
}

#[test]
fn argument_parser_accepts_every_command_in_manual() {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let root = usage::full_command_tree();
    let (mut count, mut errors) = (0, Vec::new());
    let pages = markdown_files(&repository.join("docs")).into_iter().chain([repository.join("README.md")]);
    // The command reference is generated from the parser.
    for path in pages.filter(|path| !path.ends_with("reference/cli.md")) {
        let results = check_page(&root, &fs::read_to_string(&path).unwrap());
        count += results.len();
        errors.extend(results.into_iter().filter_map(Result::err).map(|error| format!("{}: {error}", path.display())));
    }
    assert!(errors.is_empty(), "{} of {count} commands are wrong:\n{}", errors.len(), errors.join("\n"));
    assert!(count > 500, "only {count} commands were found");
}

#[test]
fn documentation_check_finds_invalid_commands_in_code_blocks_and_text() {
    let root = usage::full_command_tree();
    for page in [
        "```console\nnode1# skep service scale   # web=1\n```",
        "  ```console\n  $ cat a | ssh host skep secret create --nope a -\n  ```",
        "```sh\nA=b skep ps \\\n  --nope\n```",
        "```sh\necho 'source <(skep nope)'\n```",
        "```ini\nExecStart=/usr/bin/skep api --nope\n```",
        "Run `skep service\nnope`.",
        "Run `service update --image a web --nope`.",
        "Run `skep exec -iZ web sh`.",
        "Run `skep oci nope`.",
    ] {
        let results = check_page(&root, page);
        assert!(matches!(results[..], [Err(_)]), "{page}: {results:?}");
    }
}

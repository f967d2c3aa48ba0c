//! Parses the command line and reports usage errors with Docker's messages and exit codes.
//!
//! clap defines the command tree. This module adapts it to pflag's conventions (`--flag=false`, repeated flags, values
//! that start with a hyphen) and rewords its errors.

use std::ffi::OsString;

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, CommandFactory, FromArgMatches};
use skep_common::suggest::closest_match;

use super::oci::Oci;
use super::update::Update;
use super::{Cli, FrequentCommand, unsupported};

/// What to print instead of running a command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UsageOutput {
    /// The text to print.
    pub message: String,
    /// Whether the user requested the text (`--help`), in which case it goes to stdout.
    pub is_requested: bool,
    /// The exit code.
    pub code: i32,
}

impl UsageOutput {
    /// Prints the text, and returns the exit code.
    pub(crate) fn print(&self) -> i32 {
        match self.is_requested {
            true => _ = crate::format::output::print(&self.message),
            false => eprint!("{}", self.message),
        }
        self.code
    }
}

/// Reads a command line (the program's name first).
pub(crate) fn parse_command_line(argv: &[OsString]) -> Result<Cli, UsageOutput> {
    parse_with_matches(argv).map(|(cli, _)| cli)
}

/// Like [`parse_command_line`], and also returns clap's untyped result.
pub(crate) fn parse_with_matches(argv: &[OsString]) -> Result<(Cli, ArgMatches), UsageOutput> {
    let parse_any_command = || parse_with_partial_tree(<Cli>::command(), argv);
    parse_with_partial_tree(Cli::<FrequentCommand>::command(), argv)
        .or_else(parse_any_command)
        .map_or_else(|| parse_with_full_tree(argv), Ok)
}

fn parse_with_full_tree(argv: &[OsString]) -> Result<(Cli, ArgMatches), UsageOutput> {
    let command = full_command_tree();
    let arg_matches =
        command.clone().try_get_matches_from(argv).map_err(|error| error_to_usage_output(&command, argv, &error))?;
    if is_rollback_with_other_flags(&arg_matches) {
        let message = "other flags may not be combined with --rollback\n".to_owned();
        return Err(UsageOutput { message, is_requested: false, code: 1 });
    }
    let cli = Cli::from_arg_matches(&arg_matches).map_err(|error| error_to_usage_output(&command, argv, &error))?;
    Ok((cli, arg_matches))
}

/// Fast path: parses with only the named subcommands built, as building the whole tree takes longer than many commands.
/// Returns `None` if the whole tree is needed to report an error or print help.
fn parse_with_partial_tree(command_tree: Command, argv: &[OsString]) -> Option<(Cli, ArgMatches)> {
    let (_, command_path) = resolve_subcommand(&command_tree, argv);
    let names: Vec<&str> = command_path.split(' ').skip(1).collect();
    names.first()?;
    let matches = build_subcommand_path(command_tree, &names).try_get_matches_from(argv).ok()?;
    let mut subcommand_matches = Some(&matches);
    for name in names {
        subcommand_matches = subcommand_matches?.subcommand_matches(name);
    }
    let is_fully_parsed = subcommand_matches?.subcommand_name().is_none() && !is_rollback_with_other_flags(&matches);
    Some((is_fully_parsed.then(|| Cli::from_arg_matches(&matches).ok())??, matches))
}

/// The root command, for callers that descend one argument at a time with [`build_subcommand`]. Its subcommands have only their
/// names so far.
pub(crate) fn root_command() -> Command {
    apply_pflag_style(<Cli>::command())
}

/// The subcommand of `command` named `name`, with its flags.
pub(crate) fn build_subcommand(command: &Command, name: &str) -> Option<Command> {
    Some(apply_pflag_style(find_subcommand(command, name)?.clone().disable_help_subcommand(true)))
}

/// Builds the subcommands on the path `names`, with pflag's conventions. The others keep only their names.
fn build_subcommand_path(command: Command, names: &[&str]) -> Command {
    let command = apply_pflag_style(command);
    let Some((name, remaining_names)) = names.split_first() else { return command };
    command.mut_subcommands(|subcommand| match subcommand.get_name() == *name {
        true => build_subcommand_path(subcommand, remaining_names),
        false => Command::new(subcommand.get_name().to_owned()),
    })
}

/// Parses the command line of the OCI runtime, invoked as `name`.
pub(crate) fn parse_oci(name: &'static str, argv: &[OsString]) -> Result<Oci, UsageOutput> {
    let command = oci_command(name);
    let to_usage_output = |error: clap::Error| {
        let usage_output = error_to_usage_output(&command, argv, &error);
        UsageOutput { code: usage_output.code.min(1), ..usage_output }
    };
    let matches = command.clone().try_get_matches_from(argv).map_err(to_usage_output)?;
    Oci::from_arg_matches(&matches).map_err(to_usage_output)
}

/// The OCI runtime's command tree, with pflag's conventions.
pub(crate) fn oci_command(name: &'static str) -> Command {
    apply_pflag_style_recursively(Oci::command().name(name), name)
}

/// Whether `service update --rollback` is combined with other changes, which it would ignore.
fn is_rollback_with_other_flags(matches: &ArgMatches) -> bool {
    let service = matches.subcommand_matches("service");
    let Some(update_matches) = service.and_then(|service| service.subcommand_matches("update")) else { return false };
    let flags = Update::augment_args(Command::new("update"));
    let is_set = |flag: &Arg| update_matches.value_source(flag.get_id().as_str()) == Some(ValueSource::CommandLine);
    let is_allowed = |flag: &Arg| {
        matches!(
            flag.get_id().as_str(),
            "roll_back" | "dry_run" | "format" | "detach" | "quiet" | "timeout" | "progress_timeout" | "service"
        )
    };
    update_matches.get_flag("roll_back") && flags.get_arguments().any(|flag| is_set(flag) && !is_allowed(flag))
}

/// The whole command tree, with pflag's conventions.
pub(crate) fn full_command_tree() -> Command {
    apply_pflag_style_recursively(<Cli>::command(), "skep")
}

fn apply_pflag_style_recursively(command: Command, path: &str) -> Command {
    let mut command = apply_pflag_style(command.disable_help_subcommand(path != "skep"));
    if let Some(usage) = render_usage_line(&mut command) {
        command = command.override_usage(format!("{path} {usage}"));
    }
    command.mut_subcommands(|subcommand| {
        let path = format!("{path} {}", subcommand.get_name());
        apply_pflag_style_recursively(subcommand, &path)
    })
}

fn apply_pflag_style(command: Command) -> Command {
    let help_flag = Arg::new("help").long("help").action(ArgAction::Help).help("Print usage").display_order(usize::MAX);
    let mut command = command.disable_help_flag(true).args_override_self(true).arg(help_flag).next_display_order(0);
    let (about, long_about) = (command.get_about().cloned(), command.get_long_about().cloned());
    // Rendering the usage forces clap to build the flags of a lazily defined subcommand. As a side effect, clap overwrites the subcommand's
    // description with the doc comment of the flags struct, so restore the description afterwards.
    command.render_usage();
    command.about(Resettable::from(about)).long_about(Resettable::from(long_about)).mut_args(apply_pflag_style_to_arg)
}

fn apply_pflag_style_to_arg(argument: Arg) -> Arg {
    if argument.is_positional() {
        return argument;
    }
    match argument.get_action() {
        ArgAction::SetTrue => argument
            .action(ArgAction::Set)
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .default_value("false")
            .hide_default_value(true)
            .value_parser(parse_bool)
            .value_name("bool"),
        ArgAction::Set | ArgAction::Append if argument.is_require_equals_set() => argument.value_parser(parse_bool),
        ArgAction::Set | ArgAction::Append => argument.allow_hyphen_values(true),
        _ => argument,
    }
}

fn parse_bool(text: &str) -> Result<bool, String> {
    crate::parse::csv::parse_go_bool(text)
        .ok_or_else(|| format!("strconv.ParseBool: parsing {text:?}: invalid syntax (expected true or false)"))
}

fn render_usage_line(command: &mut Command) -> Option<String> {
    let usage = command.render_usage().to_string();
    usage.strip_prefix("Usage: ").map(|usage| usage.trim().to_owned())
}

/// The subcommand that the arguments select, and its path (`skep service create`). Stops at an unknown flag.
fn resolve_subcommand<'a>(root_command: &'a Command, argv: &[OsString]) -> (&'a Command, String) {
    let (mut command, mut path) = (root_command, root_command.get_name().to_owned());
    let mut remaining_args = argv.iter().skip(1);
    while let Some(arg) = remaining_args.next() {
        let arg = arg.to_string_lossy();
        if arg.starts_with('-') {
            let mut flags = command.get_arguments().chain(root_command.get_arguments());
            let Some(flag) = flags.find(|flag| matches_flag(flag, &arg)) else { break };
            let has_value = arg.contains('=') || !arg.starts_with("--") && arg.len() > 2;
            if !has_value && !flag.is_require_equals_set() && flag.get_action().takes_values() {
                remaining_args.next();
            }
            continue;
        }
        match find_subcommand(command, &arg) {
            Some(subcommand) => {
                path = format!("{path} {}", subcommand.get_name());
                command = subcommand;
            }
            None => break,
        }
    }
    (command, path)
}

/// The direct subcommand with this name or alias.
fn find_subcommand<'a>(command: &'a Command, name: &str) -> Option<&'a Command> {
    command.get_subcommands().find(|sub| sub.get_name() == name || sub.get_all_aliases().any(|alias| alias == name))
}

/// Whether a word begins with this flag: `--name`, `--name=value`, `-n`, `-nvalue`.
pub(crate) fn matches_flag(flag: &Arg, arg: &str) -> bool {
    match arg.strip_prefix("--") {
        Some(name) => {
            let name = name.split('=').next().unwrap_or_default();
            flag.get_long() == Some(name) || flag.get_all_aliases().is_some_and(|aliases| aliases.contains(&name))
        }
        None => flag.get_short().is_some_and(|letter| arg.chars().nth(1) == Some(letter)),
    }
}

fn error_to_usage_output(root_command: &Command, argv: &[OsString], error: &clap::Error) -> UsageOutput {
    let (command, path) = resolve_subcommand(root_command, argv);
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            return UsageOutput { message: error.render().to_string(), is_requested: true, code: 0 };
        }
        ErrorKind::MissingSubcommand => {
            let message = command.clone().render_help().to_string();
            return UsageOutput { message, is_requested: true, code: 0 };
        }
        _ => {}
    }
    // As in Docker, -h asks for help unless the command uses it for something else.
    if error.kind() == ErrorKind::UnknownArgument && error_context_text(error, ContextKind::InvalidArg) == "-h" {
        let argv: Vec<&str> = path.split(' ').chain(["--help"]).collect();
        if let Err(help) = root_command.clone().try_get_matches_from(argv) {
            return UsageOutput { message: help.render().to_string(), is_requested: true, code: 0 };
        }
    }
    let unknown_command = format!("{path} {}", error_context_text(error, ContextKind::InvalidSubcommand));
    if let Some(reason) = unknown_command.strip_prefix("skep ").and_then(unsupported::unsupported_command_hint) {
        return UsageOutput {
            message: format!("skep: {unknown_command} is not supported: {reason}\n"),
            is_requested: false,
            code: 1,
        };
    }
    let usage = render_usage_line(&mut command.clone()).unwrap_or_default();
    let usage = usage.strip_prefix(&path).map_or_else(|| format!("{path} {usage}"), |rest| format!("{path}{rest}"));
    let help = format!("Usage:  {usage}\n\nRun '{path} --help' for more information");
    let (description, exit_code) = match argv.iter().find(|arg| arg.to_str().is_none()) {
        Some(arg) if error.kind() == ErrorKind::InvalidUtf8 => {
            let exit_code = if matches!(command.get_name(), "run" | "create" | "exec") { 125 } else { 1 };
            (format!("skep: the argument {arg:?} is not valid UTF-8"), exit_code)
        }
        _ => describe_error(command, &path, error),
    };
    let correction_hint = suggest_correction(root_command, command, &path, error)
        .map(|correction_hint| format!("\n{correction_hint}"))
        .unwrap_or_default();
    UsageOutput { message: format!("{description}{correction_hint}\n\n{help}\n"), is_requested: false, code: exit_code }
}

/// What the user may have meant by an unknown command or flag.
fn suggest_correction(root_command: &Command, command: &Command, path: &str, error: &clap::Error) -> Option<String> {
    let user_input = match error.kind() {
        ErrorKind::InvalidSubcommand => error_context_text(error, ContextKind::InvalidSubcommand),
        ErrorKind::UnknownArgument => error_context_text(error, ContextKind::InvalidArg),
        _ => return None,
    };
    if let Some(name) = user_input.strip_prefix("--").and_then(|name| name.split('=').next()) {
        let global_flags = root_command.get_arguments().filter(|flag| flag.is_global_set());
        let long_flag_names =
            command.get_arguments().chain(global_flags).filter(|flag| !flag.is_hide_set()).filter_map(Arg::get_long);
        let flag = closest_match(name, long_flag_names)
            .filter(|_| unsupported_flag_message(path, &format!("--{name}")).is_none())?;
        return Some(format!("Did you mean --{flag}?"));
    }
    let suggestion = match (path, user_input.as_str()) {
        ("skep service", "restart") => "To restart a service, run `skep service update --force NAME`.",
        ("skep service", "stop") => "To stop a service, run `skep service scale NAME=0`.",
        ("skep service", "start") => "To start a service, run `skep service scale NAME=1`.",
        ("skep node", "drain") => "To drain a node, run `skep node update --availability drain NAME`.",
        _ => {
            let commands = command.get_subcommands().filter(|sub| !sub.is_hide_set());
            let names = commands.flat_map(|sub| sub.get_all_aliases().chain([sub.get_name()]));
            return closest_match(&user_input, names).map(|name| format!("Did you mean `{path} {name}`?"));
        }
    };
    Some(suggestion.to_owned())
}

/// The error message and the exit code: 125 for flag errors, 1 for the rest.
fn describe_error(command: &Command, path: &str, error: &clap::Error) -> (String, i32) {
    let invalid_arg = error_context_text(error, ContextKind::InvalidArg);
    match error.kind() {
        ErrorKind::UnknownArgument if invalid_arg.starts_with("--") => {
            let name = invalid_arg.split('=').next().unwrap_or_default();
            (unsupported_flag_message(path, name).unwrap_or_else(|| format!("unknown flag: {name}")), 125)
        }
        ErrorKind::UnknownArgument if invalid_arg.starts_with('-') => {
            let short_flag: String = invalid_arg.chars().skip(1).take(1).collect();
            let unknown_flag_message = || format!("unknown shorthand flag: '{short_flag}' in {invalid_arg}");
            (unsupported_flag_message(path, &format!("-{short_flag}")).unwrap_or_else(unknown_flag_message), 125)
        }
        ErrorKind::InvalidSubcommand => {
            (format!("skep: unknown command: {path} {}", error_context_text(error, ContextKind::InvalidSubcommand)), 1)
        }
        ErrorKind::UnknownArgument if command.has_subcommands() => {
            (format!("skep: unknown command: {path} {invalid_arg}"), 1)
        }
        ErrorKind::InvalidValue if error_context_text(error, ContextKind::InvalidValue).is_empty() => {
            let flag = extract_flag_name(&invalid_arg);
            let flag = match flag.strip_prefix("--") {
                Some(_) => format!("--{}", flag.trim_start_matches("--")),
                None => flag,
            };
            (format!("flag needs an argument: {flag}"), 125)
        }
        ErrorKind::InvalidValue | ErrorKind::ValueValidation if invalid_arg.starts_with('-') => {
            let reason = std::error::Error::source(error).map(ToString::to_string);
            let reason = reason.unwrap_or_else(|| format!("must be one of {}", format_possible_values(error)));
            let value = error_context_text(error, ContextKind::InvalidValue);
            (
                format!("invalid argument {value:?} for {:?} flag: {reason}", flag_display_name(command, &invalid_arg)),
                125,
            )
        }
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            let value = error_context_text(error, ContextKind::InvalidValue);
            let reason = std::error::Error::source(error)
                .map(ToString::to_string)
                .unwrap_or_else(|| format_possible_values(error));
            (format!("skep: invalid argument {value:?}: {reason}"), 1)
        }
        ErrorKind::ArgumentConflict if !invalid_arg.is_empty() && error.get(ContextKind::PriorArg).is_some() => {
            let conflicting_arg = error_context_text(error, ContextKind::PriorArg);
            let [first_flag, second_flag] = [invalid_arg, conflicting_arg]
                .map(|arg_text| extract_flag_name(arg_text.trim_matches(['[', ']', '<', '>'])));
            (format!("skep: {first_flag} cannot be combined with {second_flag}"), 1)
        }
        _ => (format!("skep: {}", argument_count_message(command, path)), 1),
    }
}

/// Explains why a Docker flag is not supported, if `name` is one.
fn unsupported_flag_message(path: &str, name: &str) -> Option<String> {
    let path = path.strip_prefix("skep")?.trim_start();
    unsupported::unsupported_flag_hint(path, name).map(|reason| format!("{name} is not supported: {reason}"))
}

fn format_possible_values(error: &clap::Error) -> String {
    match error.get(ContextKind::ValidValue) {
        Some(ContextValue::Strings(values)) => {
            let mut values: Vec<String> =
                values.iter().filter(|value| !value.is_empty()).map(|value| format!("{value:?}")).collect();
            values.dedup_by(|a, b| a.eq_ignore_ascii_case(b));
            values.join(", ")
        }
        _ => "another value".to_owned(),
    }
}

fn error_context_text(error: &clap::Error, kind: ContextKind) -> String {
    match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        Some(ContextValue::Strings(texts)) => texts.first().cloned().unwrap_or_default(),
        _ => String::new(),
    }
}

/// `--memory` of clap's `--memory <bytes>`.
fn extract_flag_name(arg: &str) -> String {
    arg.split([' ', '[', '=']).next().unwrap_or_default().to_owned()
}

/// `-m, --memory`, as pflag names a flag.
fn flag_display_name(command: &Command, invalid_arg: &str) -> String {
    let long_flag = extract_flag_name(invalid_arg);
    let short_flag = command
        .get_arguments()
        .find(|argument| argument.get_long().is_some_and(|name| long_flag == format!("--{name}")))
        .and_then(Arg::get_short);
    short_flag.map_or(long_flag.clone(), |short_flag| format!("-{short_flag}, {long_flag}"))
}

/// `'skep run' requires at least 1 argument`.
fn argument_count_message(command: &Command, path: &str) -> String {
    let format_count = |count: usize| match count {
        1 => "1 argument".to_owned(),
        count => format!("{count} arguments"),
    };
    let positionals: Vec<&Arg> = command.get_positionals().collect();
    let min_count: usize = positionals
        .iter()
        .filter(|positional| positional.is_required_set())
        .map(|positional| positional.get_num_args().map_or(1, |range| range.min_values().max(1)))
        .sum();
    let is_variadic = positionals.iter().any(|positional| matches!(positional.get_action(), ArgAction::Append));
    match (positionals.len(), min_count) {
        (0, _) => format!("'{path}' accepts no arguments"),
        (_, min_count) if is_variadic => format!("'{path}' requires at least {}", format_count(min_count)),
        (max_count, min_count) if max_count > min_count => {
            let qualifier = if min_count == 0 { "at most" } else { "at least" };
            format!("'{path}' requires {qualifier} {}", format_count(min_count.max(1)))
        }
        (_, min_count) => format!("'{path}' requires {}", format_count(min_count)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests {
    use super::*;
    use crate::args::Command as Verb;

    fn read(line: &str) -> Result<Cli, UsageOutput> {
        let argv: Vec<OsString> = line.split(' ').filter(|arg| !arg.is_empty()).map(OsString::from).collect();
        parse_command_line(&argv)
    }

    fn refused(line: &str, code: i32, expected: &str) {
        let refusal = read(line).unwrap_err();
        assert!(refusal.message.starts_with(expected), "{line}: {}", refusal.message);
        assert_eq!(refusal.code, code, "{line}");
    }

    #[test]
    fn mistyped_commands_and_flags_get_a_suggestion() {
        let usage_error =
            |line: &str| parse_command_line(&line.split(' ').map(OsString::from).collect::<Vec<_>>()).unwrap_err();
        for (line, hint) in [
            ("skep servce ls", "Did you mean `skep service`?"),
            ("skep service udpate a", "Did you mean `skep service update`?"),
            ("skep run --detatch a", "Did you mean --detach?"),
            ("skep service create --replica=2 a", "Did you mean --replicas?"),
            ("skep service restart a", "`skep service update --force NAME`"),
        ] {
            assert!(usage_error(line).message.contains(hint), "{}", usage_error(line).message);
        }
        assert!(!usage_error("skep frobnicate").message.contains("Did you mean"));
        assert_eq!(usage_error("skep service ls -h"), usage_error("skep service ls --help"));
    }

    #[test]
    fn clap_command_trees_pass_debug_assertions() {
        full_command_tree().debug_assert();
        oci_command("skep oci").debug_assert();
    }

    /// Every command, with as many words as it needs, and the ways of writing flags.
    #[test]
    fn cli_parses_args_identically_with_partly_and_fully_built_clap_commands() {
        fn leaves(command: &Command, path: &str, lines: &mut Vec<String>) {
            let needed = command.get_positionals().filter(|positional| positional.is_required_set());
            let args =
                needed.map(|positional| " x".repeat(positional.get_num_args().map_or(1, |range| range.min_values())));
            lines.push(format!("{path}{}", args.collect::<String>()));
            command.get_subcommands().for_each(|sub| leaves(sub, &format!("{path} {}", sub.get_name()), lines));
        }
        let mut lines = Vec::new();
        leaves(&full_command_tree(), "skep", &mut lines);
        let written =
            ["skep -D --root /a ps -a", "skep -l debug ps", "skep run --rm=false -dit --name=a x ls -l", "skep rmi x"];
        lines.extend(written.map(str::to_owned));
        let mut read = 0;
        for line in &lines {
            let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let trees = [Cli::<FrequentCommand>::command(), <Cli>::command()];
            for (part, _) in trees.into_iter().filter_map(|tree| parse_with_partial_tree(tree, &args)) {
                assert_eq!(format!("{part:?}"), format!("{:?}", parse_with_full_tree(&args).unwrap().0), "{line}");
                read += 1;
            }
        }
        assert!(read > 100, "{read} of {}", lines.len());
    }

    #[test]
    fn run_and_exec_stop_parsing_flags_at_the_first_positional() {
        let Some(Verb::Run(run)) = read("skep run -it --rm -e A=1 busybox ls -l --color").unwrap().command else {
            panic!("not a run");
        };
        assert_eq!(run.words, ["busybox", "ls", "-l", "--color"]);
        assert!(run.create.interactive && run.create.tty && run.create.rm);
        let Some(Verb::Exec(exec)) = read("skep exec -it web sh -c ls").unwrap().command else {
            panic!("not an exec");
        };
        assert_eq!(exec.words, ["web", "sh", "-c", "ls"]);
    }

    #[test]
    fn flags_accept_pflag_booleans_clusters_and_negative_values() {
        let Some(Verb::Run(run)) =
            read("skep run --rm=false -dit --pids-limit -1 --memory-swap -1 --sig-proxy=false x").unwrap().command
        else {
            panic!("not a run");
        };
        assert!(!run.create.rm && run.detach && run.create.tty && !run.sig_proxy);
        assert_eq!(run.create.pids_limit, Some(-1));
    }

    #[test]
    fn root_flag_is_accepted_before_and_after_the_subcommand() {
        for line in ["skep --root /a ps", "skep ps --root /a", "skep container ls --root=/a"] {
            assert_eq!(read(line).unwrap().global.root, std::path::Path::new("/a"), "{line}");
        }
    }

    #[test]
    fn usage_errors_have_docker_messages_and_exit_codes() {
        refused(
            "skep run --nope x",
            125,
            "unknown flag: --nope\n\nUsage:  skep run [OPTIONS] IMAGE [COMMAND] [ARG...]\n\nRun 'skep run --help'",
        );
        refused("skep run -Q x", 125, "unknown shorthand flag: 'Q' in -Q");
        refused("skep run", 1, "skep: 'skep run' requires at least 1 argument");
        refused("skep exec web", 1, "skep: 'skep exec' requires at least 2 arguments");
        refused("skep ps extra", 1, "skep: 'skep ps' accepts no arguments");
        refused("skep tag x", 1, "skep: 'skep tag' requires 2 arguments");
        refused("skep nope", 1, "skep: unknown command: skep nope");
        refused("skep context ls", 1, "skep: skep context is not supported: skep reaches other hosts only over SSH");
        refused("skep run --cpu-count 2 x", 125, "--cpu-count is not supported: it applies only to Windows containers");
        for line in ["-D --context x ps", "-c x ps", "--tlsverify ps"] {
            let stderr = read(&format!("skep {line}")).unwrap_err().message;
            assert!(stderr.contains(" is not supported: skep reaches other hosts only over SSH"), "{line}: {stderr}");
        }
        refused("skep --config /x ps", 125, "--config is not supported: the variable DOCKER_CONFIG names");
        refused("skep build --builder x .", 125, "--builder is not supported: skep has no builder instances");
        refused("skep ps --host x", 125, "unknown flag: --host");
        refused("skep --nope ps", 125, "unknown flag: --nope\n\nUsage:  skep [OPTIONS] COMMAND");
        refused("skep volume create --type block x", 125, "--type is not supported: skep has no cluster volumes");
        refused("skep volume update x", 1, "skep: skep volume update is not supported: skep has no cluster volumes");
        refused("skep service nope", 1, "skep: unknown command: skep service nope");
        refused("skep swarm join", 1, "skep: 'skep swarm join' requires 1 argument");
        refused("skep run -m abc x", 125, "invalid argument \"abc\" for \"-m, --memory\" flag: invalid size: 'abc'");
        refused("skep run --memory", 125, "flag needs an argument: --memory");
        refused("skep run --dns foo x", 125, "invalid argument \"foo\" for \"--dns\" flag: foo is not an ip address");
        refused(
            "skep run --health-interval 5 x",
            125,
            "invalid argument \"5\" for \"--health-interval\" flag: time: missing unit",
        );
        refused(
            "skep service create -p localhost:80:80 x",
            125,
            "invalid argument \"localhost:80:80\" for \"-p, --publish\" flag: invalid IP address: localhost",
        );
    }

    #[test]
    fn docker_compatibility_flags_are_accepted() {
        for line in [
            "run --isolation default --volume-driver local --kernel-memory 4m --disable-content-trust x",
            "create --disable-content-trust=false x",
            "pull --disable-content-trust x",
            "push --disable-content-trust x",
            "build --disable-content-trust .",
            "update --kernel-memory 4m x",
        ] {
            assert!(read(&format!("skep {line}")).is_ok(), "{line}");
        }
    }

    #[test]
    fn service_update_rollback_rejects_other_change_flags() {
        assert!(read("skep service update --rollback -d --quiet --root /a web").is_ok());
        assert!(read("skep service update --rollback=false --image x web").is_ok());
        for flag in ["--image x", "--force", "--env-add A=1", "--with-registry-auth"] {
            refused(&format!("skep service update {flag} --rollback web"), 1, "other flags may not be combined");
        }
    }

    #[test]
    fn non_utf8_argument_is_named_in_the_usage_error() {
        let bad = <OsString as std::os::unix::ffi::OsStringExt>::from_vec(b"a\xff".to_vec());
        for (line, code) in [("run busybox echo", 125), ("exec web echo", 125), ("run -e", 125), ("stop", 1)] {
            let argv = "skep".split(' ').chain(line.split(' ')).map(OsString::from).chain([bad.clone()]);
            let refusal = parse_command_line(&argv.collect::<Vec<_>>()).unwrap_err();
            assert!(refusal.message.starts_with(r#"skep: the argument "a\xFF" is not valid UTF-8"#), "{refusal:?}");
            assert_eq!(refusal.code, code, "{line}");
        }
    }

    #[test]
    fn help_output_is_not_a_usage_error() {
        assert_eq!(read("skep run --help").unwrap_err().code, 0);
        assert!(read("skep service").unwrap_err().is_requested);
    }
}

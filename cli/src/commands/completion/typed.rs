//! Determines what can complete the last word of a command line, from the preceding words and the clap command tree. A
//! flag's allowed values are parsed from its help text.
//!
//! This module does no I/O: [`super::names`] lists the existing containers and services.

use clap::{Arg, ArgAction, Command};
use nix::sys::signal::Signal;
use skep_common::names::is_restricted;
use skep_runtime::LOG_DRIVERS;

use crate::args::usage;

/// States in which a container has processes.
const ACTIVE_STATES: &[&str] = &["running", "paused", "restarting"];

/// A kind of named object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Containers in one of these states, or in any state if the list is empty.
    Container(&'static [&'static str]),
    /// Tagged images.
    Image,
    /// Local and swarm networks.
    Network,
    /// Volume names.
    Volume,
    /// Service names.
    Service,
    /// Nodes of the swarm.
    Node,
    /// Secret names.
    Secret,
    /// Config names.
    Config,
    /// Routes in the services' specs.
    Route,
    /// Hosts that get their certificates by ACME.
    AcmeHost,
}

/// The kinds of object that `inspect` accepts.
const INSPECTABLE_KINDS: &[Kind] = &[
    Kind::Container(&[]),
    Kind::Image,
    Kind::Network,
    Kind::Volume,
    Kind::Service,
    Kind::Node,
    Kind::Secret,
    Kind::Config,
];

/// A completion candidate.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    /// The text that the shell inserts for this completion.
    pub text: String,
    /// The completion's description from the help, if any.
    pub description: String,
}

/// The sources of completion candidates for a command-line argument; all empty for free-form values.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CandidateSources {
    /// Completion candidates that are known without querying the engine.
    pub fixed: Vec<Candidate>,
    /// The object types (containers, images, services and so on) whose existing names are offered as shell completions.
    pub names: &'static [Kind],
    /// Text appended to each container, image or other object name that is offered as a shell completion.
    pub suffix: &'static str,
    /// Whether file paths are candidates.
    pub files: bool,
}

impl CandidateSources {
    fn words<T: Into<String>>(values: impl IntoIterator<Item = T>) -> Self {
        let to_candidate = |value: T| Candidate { text: value.into(), description: String::new() };
        Self { fixed: values.into_iter().map(to_candidate).collect(), ..Self::default() }
    }

    fn names(names: &'static [Kind]) -> Self {
        Self { names, ..Self::default() }
    }

    fn files() -> Self {
        Self { files: true, ..Self::default() }
    }
}

/// The command-line argument that the user is typing and wants completed.
#[derive(Debug)]
pub(super) struct PartialWord {
    /// The prefix typed so far; for `--flag=value`, only the value.
    pub prefix: String,
    /// Where the completion candidates for this word come from.
    pub sources: CandidateSources,
    /// The preceding global flags, which select the node.
    pub node: Vec<String>,
}

impl PartialWord {
    /// Analyzes the last of `args`, which exclude the program name.
    pub(super) fn from_command_line(args: &[String]) -> Self {
        let (last_word, preceding_words) =
            args.split_last().map_or(("", args), |(last_word, preceding_words)| (last_word.as_str(), preceding_words));
        let mut parser = LineParser {
            command: usage::root_command(),
            path: Vec::new(),
            positionals: 0,
            flags_ended: false,
            pending_flag: None,
            node: Vec::new(),
        };
        for arg in preceding_words {
            parser.consume_word(arg);
        }
        let (sources, prefix) = parser.complete_last_word(last_word);
        Self { prefix: prefix.to_owned(), sources, node: parser.node }
    }
}

/// Parser state for a partial command line.
struct LineParser {
    /// The subcommand reached so far.
    command: Command,
    /// The subcommand's name and those of its parents.
    path: Vec<String>,
    /// The number of positional arguments so far.
    positionals: usize,
    /// The remaining words are positional, even if they start with a dash.
    flags_ended: bool,
    /// The flag whose value comes next.
    pending_flag: Option<Arg>,
    node: Vec<String>,
}

impl LineParser {
    fn consume_word(&mut self, arg: &str) {
        if let Some(flag) = self.pending_flag.take() {
            if flag.is_global_set() {
                self.node.push(arg.to_owned());
            }
        } else if self.flags_ended || !arg.starts_with('-') || arg == "-" {
            self.consume_positional(arg);
        } else if arg == "--" {
            self.flags_ended = true;
        } else {
            if self.find_flag(arg).is_some_and(Arg::is_global_set) {
                self.node.push(arg.to_owned());
            }
            self.pending_flag = self.flag_awaiting_value(arg).cloned();
        }
    }

    fn consume_positional(&mut self, arg: &str) {
        if self.positionals == 0
            && let Some(subcommand) = usage::build_subcommand(&self.command, arg)
        {
            self.path.push(subcommand.get_name().to_owned());
            self.command = subcommand;
            return;
        }
        self.positionals += 1;
        // The remaining arguments belong to the container's command.
        self.flags_ended |= self.command.get_positionals().any(Arg::is_trailing_var_arg_set);
    }

    fn find_flag(&self, arg: &str) -> Option<&Arg> {
        self.command.get_arguments().find(|flag| usage::matches_flag(flag, arg))
    }

    /// The flag in `arg`, if it takes the next argument as its value.
    fn flag_awaiting_value(&self, arg: &str) -> Option<&Arg> {
        let takes_value = |flag: &&Arg| flag.get_action().takes_values() && !flag.is_require_equals_set();
        if arg.starts_with("--") {
            return self.find_flag(arg).filter(|_| !arg.contains('=')).filter(takes_value);
        }
        // Combined short flags end at the first one that takes a value: the rest of the word is that value.
        let short_flags = arg.trim_start_matches('-');
        let mut flag_letters = short_flags.char_indices().take_while(|(_, letter)| *letter != '=');
        let (offset, flag) = flag_letters
            .find_map(|(offset, letter)| Some((offset, self.find_flag(&format!("-{letter}")).filter(takes_value)?)))?;
        (offset + 1 == short_flags.len()).then_some(flag)
    }

    /// The candidate sources for the last word, and the prefix to match them against.
    fn complete_last_word<'a>(&self, arg: &'a str) -> (CandidateSources, &'a str) {
        if let Some(flag) = &self.pending_flag {
            return (self.argument_value_candidates(flag), arg);
        }
        if self.flags_ended || !arg.starts_with('-') {
            return (self.next_positional_candidates(), arg);
        }
        match arg.split_once('=') {
            Some((name, value)) => {
                (self.find_flag(name).map(|flag| self.argument_value_candidates(flag)).unwrap_or_default(), value)
            }
            None => (CandidateSources { fixed: self.flag_candidates(), ..CandidateSources::default() }, arg),
        }
    }

    fn flag_candidates(&self) -> Vec<Candidate> {
        let visible_flags = self.command.get_arguments().filter(|flag| !flag.is_hide_set());
        let names = visible_flags.flat_map(|flag| {
            let long_flag = flag.get_long().map(|name| format!("--{name}"));
            let short_flag = flag.get_short().map(|letter| format!("-{letter}"));
            long_flag
                .into_iter()
                .chain(short_flag)
                .map(move |text| Candidate { text, description: argument_help_text(flag) })
        });
        names.collect()
    }

    fn next_positional_candidates(&self) -> CandidateSources {
        let positionals: Vec<&Arg> = self.command.get_positionals().collect();
        let is_repeatable = |last_arg: &&&Arg| {
            matches!(last_arg.get_action(), ArgAction::Append) && !last_arg.is_trailing_var_arg_set()
        };
        let next_positional = positionals.get(self.positionals).or_else(|| positionals.last().filter(is_repeatable));
        let mut completion_sources =
            next_positional.map(|positional| self.argument_value_candidates(positional)).unwrap_or_default();
        if self.positionals == 0 {
            let subcommands = self.command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
            completion_sources.fixed.extend(subcommands.map(|subcommand| Candidate {
                text: subcommand.get_name().to_owned(),
                description: subcommand.get_about().map(ToString::to_string).unwrap_or_default(),
            }));
        }
        completion_sources
    }

    fn argument_value_candidates(&self, argument: &Arg) -> CandidateSources {
        let possible_values = argument.get_possible_values();
        // Docker also accepts some values in upper case; offer only the lower-case spellings.
        let lowercase_values =
            possible_values.iter().map(|value| value.get_name()).filter(|name| !name.contains(char::is_uppercase));
        let lowercase_values: Vec<&str> = lowercase_values.filter(|name| !name.is_empty()).collect();
        let help = argument_help_text(argument);
        if let Some(choices) = Some(lowercase_values)
            .filter(|lowercase_values| !lowercase_values.is_empty())
            .or_else(|| values_in_help(&help))
        {
            return CandidateSources::words(choices);
        }
        let subcommand_name = self.path.last().map_or("", String::as_str);
        let top_level_command = self.path.first().map_or("", String::as_str);
        let value = argument.get_value_names().and_then(|names| names.first()).map_or("", |name| name.as_str());
        match argument.get_long() {
            Some(name) => sources_for_flag(subcommand_name, name, value),
            None => sources_for_positional(top_level_command, subcommand_name, value),
        }
    }
}

fn argument_help_text(argument: &Arg) -> String {
    argument.get_help().map(ToString::to_string).unwrap_or_default()
}

/// The values that a help text lists: `("active", "pause", "drain")`.
fn values_in_help(help: &str) -> Option<Vec<&str>> {
    let mut parenthesized_lists = help.split('(').skip(1).filter_map(|rest| rest.split_once(')'));
    parenthesized_lists.find_map(|(list, _)| {
        let tokens = list.split([' ', ',']).filter(|token| !token.is_empty() && *token != "or");
        tokens.map(|token| token.strip_prefix('"')?.strip_suffix('"').filter(|token| is_restricted(token))).collect()
    })
}

fn sources_for_flag(subcommand: &str, flag_name: &str, value_name: &str) -> CandidateSources {
    match flag_name {
        "config" | "config-add" | "config-rm" => CandidateSources::names(&[Kind::Config]),
        "image" => CandidateSources::names(&[Kind::Image]),
        // In `skep build`, `--network` and `--secret` do not refer to existing networks and secrets, so do not offer those names as
        // completions.
        "config-from" | "network" | "network-add" | "network-rm" if subcommand != "build" => {
            CandidateSources::names(&[Kind::Network])
        }
        "secret" | "secret-add" | "secret-rm" if subcommand != "build" => CandidateSources::names(&[Kind::Secret]),
        "url-secret" => CandidateSources::names(&[Kind::Secret]),
        "after" | "after-rm" => CandidateSources::names(&[Kind::Service]),
        "route-rm" => CandidateSources::names(&[Kind::Route]),
        "link" | "volumes-from" => CandidateSources::names(&[Kind::Container(&[])]),
        "volume" => CandidateSources { names: &[Kind::Volume], suffix: ":", ..CandidateSources::files() },
        "endpoint-mode" => CandidateSources::words(["dnsrr", "vip"]),
        "log-driver" => CandidateSources::words(LOG_DRIVERS),
        "restart" => CandidateSources::words(["always", "no", "on-failure", "unless-stopped"]),
        "signal" | "stop-signal" => {
            CandidateSources::words(Signal::iterator().filter_map(|signal| signal.as_str().strip_prefix("SIG")))
        }
        "device" | "input" | "output" => CandidateSources::files(),
        _ if flag_name.ends_with("file") || matches!(value_name, "directory" | "file" | "pem-file") => {
            CandidateSources::files()
        }
        _ => CandidateSources::default(),
    }
}

fn sources_for_positional(top_level_command: &str, subcommand: &str, value_name: &str) -> CandidateSources {
    match value_name {
        // The containers of `skep oci` belong to the container engine that created them, so no names are offered.
        "CONTAINER" if top_level_command == "oci" => CandidateSources::default(),
        "CONTAINER" => CandidateSources::names(containers_for_command(subcommand)),
        "SRC_PATH" | "DEST_PATH" if top_level_command == "service" => {
            CandidateSources { names: &[Kind::Service], suffix: ":", ..CandidateSources::files() }
        }
        "SRC_PATH" | "DEST_PATH" if top_level_command == "compose" => CandidateSources::files(),
        "SRC_PATH" | "DEST_PATH" => {
            CandidateSources { names: &[Kind::Container(&[])], suffix: ":", ..CandidateSources::files() }
        }
        "IMAGE" | "NAME" | "REPOSITORY" | "SOURCE_IMAGE" | "TARGET_IMAGE" => CandidateSources::names(&[Kind::Image]),
        // `create` takes a new name, so existing names are not offered.
        "CONFIG" | "NETWORK" | "SECRET" | "VOLUME" if subcommand == "create" => CandidateSources::default(),
        "CONFIG" => CandidateSources::names(&[Kind::Config]),
        "NETWORK" => CandidateSources::names(&[Kind::Network]),
        "SECRET" => CandidateSources::names(&[Kind::Secret]),
        "VOLUME" => CandidateSources::names(&[Kind::Volume]),
        "HOST" if top_level_command == "route" => CandidateSources::names(&[Kind::AcmeHost]),
        "NODE" => CandidateSources::names(&[Kind::Node]),
        // Compose services are defined in the project's file, not in the swarm.
        "SERVICE" if top_level_command == "compose" => CandidateSources::default(),
        "SERVICE" | "SERVICE|TASK" => CandidateSources::names(&[Kind::Service]),
        "SERVICE=REPLICAS" => CandidateSources { suffix: "=", ..CandidateSources::names(&[Kind::Service]) },
        "NAME|ID" => CandidateSources::names(INSPECTABLE_KINDS),
        "ROLE" => CandidateSources::words(["manager", "worker"]),
        "DIRECTORY" | "FILE" | "PATH | URL | -" | "file|-" | "file|URL|-" => CandidateSources::files(),
        _ => CandidateSources::default(),
    }
}

/// The containers that a command can act on.
fn containers_for_command(subcommand: &str) -> &'static [Kind] {
    match subcommand {
        "attach" | "exec" | "pause" | "top" => &[Kind::Container(&["running"])],
        "kill" | "port" | "stats" | "stop" | "wait" => &[Kind::Container(ACTIVE_STATES)],
        "start" => &[Kind::Container(&["created", "exited"])],
        "unpause" => &[Kind::Container(&["paused"])],
        _ => &[Kind::Container(&[])],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The completion for the last word of `line`.
    fn after(line: &str) -> PartialWord {
        PartialWord::from_command_line(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    fn words(line: &str) -> Vec<String> {
        after(line).sources.fixed.into_iter().map(|candidate| candidate.text).collect()
    }

    #[test]
    fn completion_offers_the_object_kinds_that_the_command_accepts() {
        for (line, names) in [
            ("stop ", &[Kind::Container(ACTIVE_STATES)][..]),
            ("container stop web ", &[Kind::Container(ACTIVE_STATES)]),
            ("exec -it ", &[Kind::Container(&["running"])]),
            ("exec web ", &[]),
            ("start ", &[Kind::Container(&["created", "exited"])]),
            ("rm -f ", &[Kind::Container(&[])]),
            ("logs --tail=5 ", &[Kind::Container(&[])]),
            ("oci start ", &[]),
            ("run -d --name web ", &[Kind::Image]),
            ("run busybox ", &[]),
            ("tag busybox ", &[Kind::Image]),
            ("image rm -- ", &[Kind::Image]),
            ("network connect ", &[Kind::Network]),
            ("network connect app ", &[Kind::Container(&[])]),
            ("network create ", &[]),
            ("volume remove ", &[Kind::Volume]),
            ("service logs -f ", &[Kind::Service]),
            ("service port-forward web ", &[]),
            ("route retry ", &[Kind::AcmeHost]),
            ("node ps ", &[Kind::Node]),
            ("secret create ", &[]),
            ("secret inspect ", &[Kind::Secret]),
            ("config rm ", &[Kind::Config]),
            ("inspect ", INSPECTABLE_KINDS),
        ] {
            assert_eq!(after(line).sources.names, names, "{line}");
        }
    }

    #[test]
    fn completion_of_a_flag_value_depends_on_the_flag() {
        for (line, names) in [
            ("run --network ", &[Kind::Network][..]),
            ("run --network=ap", &[Kind::Network]),
            ("run --net ", &[Kind::Network]),
            ("run -itv ", &[Kind::Volume]),
            ("run -d=true ", &[Kind::Image]),
            ("build --network ", &[]),
            ("service update --secret-add ", &[Kind::Secret]),
            ("service update --route-rm ", &[Kind::Route]),
            ("service update --image ", &[Kind::Image]),
            ("ps --format ", &[]),
        ] {
            assert_eq!(after(line).sources.names, names, "{line}");
        }
        assert_eq!(after("run --network=ap").prefix, "ap");
        assert_eq!(after("ps --format ").sources, CandidateSources::default());
        for (line, expected) in [
            ("run --restart ", &["always", "no", "on-failure", "unless-stopped"][..]),
            ("run --pull ", &["always", "missing", "never"]),
            ("run -a ", &["stdin", "stdout", "stderr"]),
            ("service create --restart-condition ", &["none", "on-failure", "any"]),
            ("service create --ipc ", &["private", "shareable", "none", "host"]),
            ("node update --availability ", &["active", "pause", "drain"]),
            ("swarm update --proxy ", &["on", "off"]),
            ("--log-level ", &["debug", "info", "warn", "error", "fatal"]),
            ("swarm join-token ", &["manager", "worker", "ls", "rm"]),
        ] {
            assert_eq!(words(line), expected, "{line}");
        }
        assert!(words("kill -s ").contains(&"TERM".to_owned()));
    }

    #[test]
    fn completion_offers_commands_and_flags_with_help_text() {
        let assert_offers = |line: &str, text: &str, help: &str| {
            let found = after(line).sources.fixed;
            assert!(
                found.iter().any(|candidate| candidate.text == text && candidate.description == help),
                "{line}: {found:?}"
            );
        };
        assert_offers("", "network", "Manage networks");
        assert_offers("network ", "ls", "List networks");
        assert_offers(
            "run -",
            "--rm",
            "Automatically remove the container and its associated anonymous volumes when it exits",
        );
        assert_offers("run -it -", "-d", "Run container in background and print container ID");
        assert!(!words("network ").contains(&"help".to_owned()));
        assert!(words("run busybox -").is_empty() && words("nope ").is_empty());
    }

    #[test]
    fn completion_offers_files_only_for_path_arguments() {
        for (line, files) in [
            ("build ", true),
            ("load -i ", true),
            ("run --env-file ", true),
            ("run -v ", true),
            ("cp ", true),
            ("rm ", false),
            ("run --name ", false),
        ] {
            assert_eq!(after(line).sources.files, files, "{line}");
        }
    }

    #[test]
    fn completion_uses_the_root_flags_of_the_typed_command() {
        assert_eq!(after("--root /a -D stop --run-root=/b ").node, ["--root", "/a", "--run-root=/b"]);
    }
}

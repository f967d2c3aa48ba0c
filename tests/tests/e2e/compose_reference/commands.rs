//! A way to use each command and flag of `skep compose`, and the command lines that are made from them.

use std::collections::BTreeSet;

use nix::sys::signal::Signal;
use skep_tests::random::Random;

use super::project::Project;

/// How a command is used. `@` stands for a service.
pub(super) struct Usage {
    /// The command, and flags that this usage always has.
    pub(super) command: &'static str,
    pub(super) options: &'static [&'static str],
    pub(super) operands: &'static [&'static str],
    /// How often a generated sequence has it.
    weight: usize,
}

const fn usage(
    weight: usize,
    command: &'static str,
    options: &'static [&'static str],
    operands: &'static [&'static str],
) -> Usage {
    Usage { command, options, operands, weight }
}

const SERVICES: &[&str] = &["", "", "@", "@ @"];
const PROBE: &[&str] = &["@ sh -c id;pwd;echo${IFS}text=$TEXT$NOTE;exit${IFS}4", "@ true"];

/// The flags before the command.
pub(super) const PROJECT_OPTIONS: &[&str] = &[
    "--file test.yaml",
    "--profile extra",
    "--file compose.yaml --file test.yaml",
    "--env-file other.env",
    "--project-directory . --project-name shop --file compose.yaml",
    "--ansi always",
    "--progress quiet",
    "--progress plain",
    "--compatibility --parallel 2",
];

/// The flags that Docker Compose lacks or uses for something else, and which therefore cannot be compared.
pub(super) const OWN_FLAGS: &[&str] = &["cp --quiet", "exec --env-file", "ls -f", "run --env-file"];

/// Runs the command in a directory without Compose files.
pub(super) const BY_NAME: &str = "--project-name shop";

#[rustfmt::skip]
pub(super) const USAGES: &[Usage] = &[
    usage(14, "up --detach", &[
        "--build", "--force-recreate", "--no-build", "--no-recreate", "--pull always", "--pull never", "--quiet-pull", "--remove-orphans",
        "--scale @=2", "--scale @=0", "--no-deps", "--no-start", "--renew-anon-volumes", "--timeout 20", "--wait",
        "--wait --wait-timeout 50", "--always-recreate-deps", "--quiet-build", "--yes",
    ], SERVICES),
    usage(2, "up", &[
        "--no-color", "--no-log-prefix", "--timestamps", "--no-deps", "--attach-dependencies", "--no-attach @", "--menu",
    ], SERVICES),
    usage(0, "up --attach @", &[], &[""]),
    usage(2, "up --no-color", &["--abort-on-container-exit", "--abort-on-container-failure", "--exit-code-from test"], &["test"]),
    usage(2, "create", &[
        "--build", "--force-recreate", "--no-build", "--no-recreate", "--pull always", "--quiet-pull", "--remove-orphans", "--scale @=2",
        "--yes",
    ], SERVICES),
    usage(4, "down", &["--volumes", "--remove-orphans", "--rmi local", "--rmi all", "--timeout 20"], SERVICES),
    usage(2, "scale", &["--no-deps"], &["@=3", "@=1", "@=0 @=2"]),
    usage(2, "start", &["--wait", "--wait --wait-timeout 50"], SERVICES),
    usage(0, "wait", &["--down-project"], &["test"]),
    usage(2, "stop", &["--timeout 2"], SERVICES),
    usage(2, "restart", &["--timeout 2", "--no-deps"], SERVICES),
    usage(1, "pause", &[], SERVICES),
    usage(1, "unpause", &[], SERVICES),
    usage(1, "kill", &["--remove-orphans", "--signal SIGTERM"], SERVICES),
    usage(2, "rm --force", &["--stop", "--volumes", "--stop --volumes"], SERVICES),
    usage(3, "run", &[
        "--build", "--detach", "--entrypoint env", "--env TEXT=flag", "--env NOTE", "--interactive", "--interactive=false",
        "--name job", "--no-deps", "--no-tty", "--tty", "--publish 127.0.0.1:8081:80", "--rm", "--service-ports", "--user 7",
        "--volume ./context:/context", "--workdir /etc", "--cap-add NET_ADMIN", "--cap-drop CHOWN", "--env-from-file other.env",
        "--label a=b", "--pull always", "--quiet", "--quiet-build", "--quiet-pull", "--remove-orphans", "--use-aliases",
    ], PROBE),
    usage(1, "run --rm", &["--no-deps"], &["test", "@ no-such-program"]),
    usage(1, "exec", &[
        "--detach", "--env TEXT=flag", "--index 1", "--index 2", "--interactive --tty", "--no-tty", "--privileged",
        "--user 7", "--workdir /etc",
    ], PROBE),
    usage(1, "cp", &["--all", "--archive", "--follow-link", "--index 1", "--index 2"], &["other.env @:/anonymous/", "@:/etc/passwd ."]),
    usage(1, "build", &[
        "--build-arg NOTE=flag", "--no-cache", "--progress plain", "--pull", "--push", "--quiet", "--memory 1g", "--ssh default",
        "--with-dependencies",
    ], SERVICES),
    usage(1, "pull", &["--ignore-buildable", "--ignore-pull-failures", "--quiet", "--include-deps", "--policy missing"], SERVICES),
    usage(1, "push", &["--ignore-push-failures", "--include-deps", "--quiet"], SERVICES),
    usage(1, "ps", &[
        "--all", "--format {{.Service}}:{{.State}}", "--no-trunc", "--quiet", "--services", "--services --filter status=running",
        "--services --status exited", "--orphans",
    ], SERVICES),
    usage(0, "logs --index 1", &[], &["@"]),
    usage(1, "logs", &[
        "--follow", "--no-color", "--no-log-prefix", "--timestamps", "--since 1h", "--tail 1", "--until 1h",
    ], SERVICES),
    usage(1, "config", &[
        "--format json", "--images", "--no-interpolate", "--quiet", "--services", "--networks", "--profiles", "--volumes",
        "--output resolved.yaml",
    ], SERVICES),
    usage(0, "config --hash *", &[], &[""]),
    usage(1, "images", &["--format json", "--quiet"], SERVICES),
    usage(1, "ls", &["--all", "--filter name=none", "--format json", "--quiet"], &[""]),
    usage(1, "port", &["--index 1", "--protocol udp"], &["@ 80"]),
    usage(1, "top", &[], SERVICES),
    usage(0, "version", &["--format json", "--short"], &[""]),
];

/// One command line.
#[derive(Debug, Clone)]
pub(super) struct Step {
    /// The words before the command.
    project_options: Vec<String>,
    pub(super) command: String,
    pub(super) arguments: Vec<String>,
    /// What the command gets if it has not ended when nothing changes any more.
    pub(super) signal: Signal,
}

impl Step {
    /// In the line, `@` stands for the result of `service`.
    pub(super) fn new(project_options: &str, line: &str, mut service: impl FnMut() -> String) -> Self {
        let mut words = line.split_whitespace().map(|word| word.replace('@', &service()));
        let project_options = project_options.split_whitespace().map(str::to_owned).collect();
        Self { project_options, command: words.next().unwrap(), arguments: words.collect(), signal: Signal::SIGINT }
    }

    pub(super) fn generate(random: &mut Random, project: &Project) -> Self {
        let weighted: Vec<&Usage> = USAGES.iter().flat_map(|usage| vec![usage; usage.weight]).collect();
        let usage = *random.pick(&weighted);
        let mut line = usage.command.to_owned();
        for _ in 0..random.below(3).min(usage.options.len()) {
            line = format!("{line} {}", random.pick(usage.options));
        }
        line = format!("{line} {}", random.pick(usage.operands));
        let project_options = match random.below(10) {
            0 | 1 if ["down", "start", "stop", "restart", "kill", "rm --force", "ps"].contains(&usage.command) => {
                BY_NAME
            }
            2..=4 => random.pick(PROJECT_OPTIONS),
            _ => "",
        };
        let signal = *random.pick(&[Signal::SIGINT, Signal::SIGTERM]);
        let names = match project_options {
            "--file test.yaml" => vec!["other"],
            _ if line.contains("@=") => project.scalable_service_names(),
            _ => project.service_names(),
        };
        Self { signal, ..Self::new(project_options, &line, || (*random.pick(&names)).to_owned()) }
    }

    pub(super) fn words(&self) -> Vec<&str> {
        self.project_options.iter().chain([&self.command]).chain(&self.arguments).map(String::as_str).collect()
    }

    pub(super) fn has(&self, word: &str) -> bool {
        self.arguments.iter().any(|argument| argument == word)
    }

    pub(super) fn names_services(&self) -> bool {
        self.arguments
            .last()
            .is_some_and(|last| !last.starts_with('-') && !["local", "all", "20"].contains(&last.as_str()))
    }

    pub(super) fn is_by_name(&self) -> bool {
        self.project_options.join(" ") == BY_NAME
    }

    /// Whether the command is meant to run until it gets a signal.
    pub(super) fn may_stay(&self) -> bool {
        self.has("--follow") || self.command == "up" && !self.has("--detach")
    }

    /// The part of the standard output that both programs should have in common.
    pub(super) fn comparable_output(&self, stdout: &str) -> Vec<String> {
        let mut lines: Vec<String> = stdout.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect();
        lines.sort();
        match self.command.as_str() {
            "exec" | "port" => lines,
            "run" if !self.has("--detach") => lines
                .into_iter()
                .filter(|line| ["/", "uid=", "text=", "testing"].iter().any(|start| line.starts_with(start)))
                .collect(),
            "config" if self.has("--services") != self.has("--images") && !self.has("--quiet") => lines,
            "ps" if self.has("--services") || self.has("--format") => lines,
            "logs" | "ls" | "ps" => vec![format!("{} lines", lines.len())],
            _ => Vec::new(),
        }
    }
}

/// The names at the start of a help text's entries: commands, or flags as `-s --long` or `--long`.
pub(super) fn help_entries(help: &str, heading: &str) -> BTreeSet<String> {
    let section = help.lines().skip_while(|line| *line != heading).skip(1).take_while(|line| !line.is_empty());
    let entry_name = |line: &str| {
        let text = line.trim_start();
        let mut words = text.split([' ', ',', '[']).filter(|word| !word.is_empty());
        let first = words.next().filter(|_| line.len() - text.len() <= 6)?;
        Some(if first.len() == 2 && first.starts_with('-') {
            format!("{first} {}", words.next()?)
        } else {
            first.to_owned()
        })
    };
    section.filter_map(entry_name).filter(|name| name != "--help").collect()
}

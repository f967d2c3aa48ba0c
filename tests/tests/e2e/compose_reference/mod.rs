//! Holds `skep compose` to the current Docker Compose, which runs over `skep api` on a second host.
//!
//! After each command, both must agree on the exit code, on whether the command ended, and on the containers, volumes, networks and images.
//! A difference passes only if `docs/reference/differences.md` lists it, and if skep has neither deleted more nor succeeded alone.

mod commands;
mod host;
mod listed;
mod pair;
mod project;

use skep_tests::{program, skep};

use self::commands::{OWN_FLAGS, PROJECT_OPTIONS, USAGES, help_entries};

/// The entries of a section of `skep compose [COMMAND] --help`.
fn skep_help(command: &str, heading: &str) -> Vec<String> {
    let mut help = std::process::Command::new(skep::binary().unwrap());
    help.arg("compose").args(command.split_whitespace()).arg("--help");
    help_entries(&program::run(&mut help).unwrap().ok(), heading).into_iter().collect()
}

#[test]
fn comparison_uses_every_command_and_flag() {
    let commands = skep_help("", "Commands:");
    assert!(commands.len() > 20, "{commands:?}");
    for command in commands.iter().map(String::as_str).chain([""]) {
        let usages = USAGES.iter().filter(|usage| usage.command.split(' ').next() == Some(command));
        let mut lines: Vec<&str> =
            usages.flat_map(|usage| usage.options.iter().chain([&usage.command])).copied().collect();
        if command.is_empty() {
            lines.extend(PROJECT_OPTIONS);
        }
        assert!(!lines.is_empty(), "no usage of {command}");
        for flag in skep_help(command, "Options:") {
            let long_name = flag.rsplit(' ').next();
            let is_used = lines.iter().flat_map(|line| line.split(' ')).any(|word| Some(word) == long_name);
            let is_own = OWN_FLAGS.contains(&format!("{command} {}", long_name.unwrap()).as_str());
            assert!(is_used || is_own, "no usage of compose {command} {flag}");
        }
    }
}

mod extended {
    use skep_tests::api::newest;
    use skep_tests::random::Random;

    use super::commands::{BY_NAME, Step};
    use super::pair::Pair;
    use super::project::Project;
    use super::*;

    const STEPS: usize = 50;

    /// Some of Docker Compose's flags are missing from its help, so its parser is asked.
    #[test]
    fn flags_and_their_letters_are_those_of_docker_compose() {
        let run = |command: &str, flag: &[&str]| {
            let mut help = std::process::Command::new(newest("docker-compose"));
            program::run(help.args(command.split_whitespace()).args(flag).arg("--help")).unwrap()
        };
        let mut different = Vec::new();
        for command in skep_help("", "Commands:").iter().map(String::as_str).chain([""]) {
            let documented = help_entries(&run(command, &[]).ok(), "Options:");
            for entry in skep_help(command, "Options:").iter().filter(|entry| !documented.contains(*entry)) {
                let is_unknown = |name: &&str| {
                    documented.iter().any(|other| other.starts_with(&format!("{name} ")))
                        || !documented.iter().any(|other| other.split(' ').any(|word| word == *name))
                            && [&[*name][..], &[name, "plain"]].iter().all(|flag| run(command, flag).code != 0)
                };
                different.extend(entry.rsplit(' ').find(is_unknown).map(|name| format!("{command} {name}")));
            }
        }
        assert_eq!(different, OWN_FLAGS);
    }

    #[test]
    fn each_command_and_flag_of_docker_compose_is_implemented_or_refused_by_name() {
        let docker_help = |command: &str, heading: &str| {
            let mut help = std::process::Command::new(newest("docker-compose"));
            help_entries(&program::run(help.args(command.split_whitespace()).arg("--help")).unwrap().ok(), heading)
        };
        let mut commands = docker_help("", "Commands:");
        assert!(commands.len() > 25, "{commands:?}");
        commands.extend(docker_help("", "Management Commands:"));
        let own_commands = skep_help("", "Commands:");
        let mut missing = Vec::new();
        for command in commands.iter().map(String::as_str).chain([""]) {
            let mut lines = vec![command.to_owned()];
            if command.is_empty() || own_commands.iter().any(|own| own == command) {
                let (own, theirs) = (skep_help(command, "Options:"), docker_help(command, "Options:"));
                let is_own = |name: &&str| own.iter().any(|entry| entry.split(' ').any(|word| word == *name));
                let names = theirs.iter().flat_map(|entry| entry.split(' ')).filter(|name| !is_own(name));
                lines = names.map(|name| format!("{command} {name}")).collect();
            }
            missing.extend(lines.into_iter().filter(|line| {
                let mut skep = std::process::Command::new(skep::binary().unwrap());
                let finished = program::run(skep.arg("compose").args(line.split_whitespace()).arg("--help")).unwrap();
                !finished.stderr.contains("Docker Compose")
            }));
        }
        assert_eq!(missing, [""; 0]);
    }

    /// Tries each flag of the commands that `selects`, on a project that is up.
    fn try_each_flag(selects: impl Fn(&str) -> bool) {
        let mut pair = Pair::new(&Project::for_all_flags());
        let step = |options: &str, line: &str| Step::new(options, line, || "b".to_owned());
        for usage in USAGES.iter().filter(|usage| selects(usage.command)) {
            for option in usage.options.iter().chain(&[""]) {
                pair.run(&step("", "up --detach"));
                pair.run(&step("", &format!("{} {option} {}", usage.command, usage.operands[0])));
                if usage.command == "pause" {
                    pair.run(&step("", "unpause"));
                }
            }
        }
        pair.finish("flags");
    }

    #[test]
    fn each_flag_of_up_and_create() {
        try_each_flag(|command| command.starts_with("up") || command == "create");
    }

    #[test]
    fn each_flag_of_the_other_commands() {
        try_each_flag(|command| !command.starts_with("up") && command != "create");
    }

    #[test]
    fn each_way_to_select_the_project() {
        let mut pair = Pair::new(&Project::for_all_flags());
        for options in PROJECT_OPTIONS.iter().chain(&[BY_NAME]) {
            pair.run(&Step::new("--profile extra", "up --detach", String::new));
            for line in ["up --detach", "ps --services", "stop", "start", "down --volumes"] {
                pair.run(&Step::new(options, line, String::new));
            }
        }
        pair.finish("projects");
    }

    fn run_sequence(seed: u64) {
        let mut random = Random::new(seed);
        let mut project = Project::generate(&mut random);
        let mut pair = Pair::new(&project);
        println!("seed {seed} begins with {}", project.files()[0].1.split_whitespace().collect::<Vec<_>>().join(" "));
        let mut is_empty = true;
        for number in 0..STEPS {
            if random.one_in(3) {
                let edit = project.edit(&mut random);
                pair.write(&project, &edit);
            }
            if random.one_in(20) {
                pair.hosts.iter().for_each(|host| host.publish("moves", &format!("push{number}")));
            }
            if is_empty {
                pair.run(&Step::new("", "up --detach", String::new));
            }
            let step = Step::generate(&mut random, &project);
            is_empty = pair.run(&step) || step.command == "down" && random.one_in(2);
        }
        pair.finish(&format!("seed {seed}"));
    }

    /// Runs the seeds with this remainder among four. `SKEP_TEST_SEED` selects other seeds, separated by commas.
    fn run_sequences(remainder: u64) {
        let seeds = std::env::var("SKEP_TEST_SEED").unwrap_or_else(|_| "1,2,3,4,5,6,7,8".to_owned());
        seeds.split(',').map(|seed| seed.parse().unwrap()).filter(|seed| seed % 4 == remainder).for_each(run_sequence);
    }

    #[test]
    fn generated_sequences_0() {
        run_sequences(0);
    }

    #[test]
    fn generated_sequences_1() {
        run_sequences(1);
    }

    #[test]
    fn generated_sequences_2() {
        run_sequences(2);
    }

    #[test]
    fn generated_sequences_3() {
        run_sequences(3);
    }
}

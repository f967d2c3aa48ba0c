//! Runs each step through both programs, and records how the outcomes differ.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::{Duration, Instant};

use nix::sys::signal::kill;
use nix::unistd::Pid;
use skep_tests::program::Running;
use skep_tests::wait::try_until;
use skep_tests::wait_until;

use super::commands::Step;
use super::host::{Host, Objects};
use super::listed::explanation;
use super::project::Project;

const DIFFERENCES: &str = include_str!("../../../../docs/reference/differences.md");

/// For how long nothing may change before a command that still runs gets its signal.
const QUIET_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    pub(super) code: i32,
    /// Whether the command ran until it got a signal.
    pub(super) stayed: bool,
    pub(super) output: Vec<String>,
    pub(super) objects: Objects,
}

/// The host of `skep compose`, and that of Docker Compose.
pub(super) struct Pair {
    pub(super) hosts: [Host; 2],
    history: Vec<String>,
    listed: BTreeMap<&'static str, usize>,
    faults: Vec<String>,
    has_pushed: bool,
}

impl Pair {
    pub(super) fn new(project: &Project) -> Self {
        let hosts = [Host::new(false), Host::new(true)];
        let mut pair =
            Self { hosts, history: Vec::new(), listed: BTreeMap::new(), faults: Vec::new(), has_pushed: false };
        pair.write(project, "write the files");
        pair
    }

    pub(super) fn write(&mut self, project: &Project, edit: &str) {
        self.hosts.iter().for_each(|host| host.write(project));
        self.history.push(format!("# {edit}"));
    }

    /// Returns whether the hosts differed so that their containers had to be removed.
    pub(super) fn run(&mut self, step: &Step) -> bool {
        let mut commands = self.hosts.each_mut().map(|host| host.start(step));
        let stayed = if step.may_stay() { self.signal_when_quiet(step, &mut commands) } else { [false; 2] };
        let finished = commands.map(|command| command.finish(Duration::from_secs(60)));
        self.history.push(step.words().join(" "));
        let finished = finished.map(|it| it.unwrap_or_else(|error| panic!("{}\n{error:#}", self.history.join("\n"))));
        let objects = self.settled_objects();
        let [skep, docker] = [0, 1].map(|side| Outcome {
            code: finished[side].code,
            stayed: stayed[side],
            output: step.comparable_output(&finished[side].stdout),
            objects: objects[side].clone(),
        });
        write!(self.history.last_mut().unwrap(), "  # {}", skep.code).unwrap();
        self.has_pushed |= step.command == "push" || step.has("--push");
        if skep == docker {
            return false;
        }
        let row = explanation(step, self.has_pushed, &skep, &docker);
        let mut deleted = self.hosts.each_ref().map(Host::deleted);
        // Docker Compose's `--volumes` leaves the anonymous volumes that a container has inherited, although nothing mounts them any more.
        let is_left_over = |name: &String| {
            name.starts_with("volume anonymous")
                && docker.objects.values().all(|description| !description.contains(name))
        };
        deleted[0].retain(|name| !(step.has("--volumes") && is_left_over(name)));
        match judge(row, deleted, &skep, &docker) {
            Ok(row) => *self.listed.entry(row).or_default() += 1,
            Err(fault) => self.faults.push(format!(
                "==== {fault}, at step {}: {}\n{}{}\n{}",
                self.history.len(),
                step.words().join(" "),
                describe_difference(&skep, &docker),
                finished[0],
                finished[1]
            )),
        }
        if skep.objects != docker.objects {
            self.hosts[0].reduce_to_common(&skep.objects, &docker.objects);
            self.hosts[1].reduce_to_common(&docker.objects, &skep.objects);
            self.history.push("# remove the containers, and all that differs".to_owned());
        }
        skep.objects != docker.objects
    }

    /// What is on the hosts once no process is starting or about to end.
    fn settled_objects(&self) -> [Objects; 2] {
        let look = || {
            self.hosts.each_ref().map(|host| wait_until(Duration::from_secs(30), "a settled host", || host.objects()))
        };
        // A process may take a moment to end after its signal.
        let equal =
            try_until(Duration::from_secs(1), &mut || Some(look()).filter(|[a, b]| a == b).ok_or(String::new()));
        equal.unwrap_or_else(|_| look())
    }

    /// Waits until the commands have ended or have come to rest, and signals those that still run. Returns which those are.
    fn signal_when_quiet(&self, step: &Step, commands: &mut [Running; 2]) -> [bool; 2] {
        let mut last_change = (Instant::now(), None);
        let at_rest = try_until(Duration::from_secs(20), &mut || {
            let running = commands.each_mut().map(Running::is_running);
            let [skep, docker] = self.hosts.each_ref().map(|host| host.objects().ok());
            let objects = skep.filter(|skep| Some(skep) == docker.as_ref() && running == [true; 2]);
            if objects.is_none() || objects != last_change.1 {
                last_change = (Instant::now(), objects);
            }
            (running == [false; 2] || last_change.0.elapsed() > QUIET_TIME).then_some(running).ok_or(String::new())
        });
        let running = at_rest.unwrap_or_else(|_| commands.each_mut().map(Running::is_running));
        for (command, _) in commands.iter().zip(running).filter(|(_, is_running)| *is_running) {
            kill(Pid::from_raw(command.pid().try_into().unwrap()), step.signal).unwrap();
        }
        running
    }

    /// Fails if a difference is not explained.
    #[track_caller]
    pub(super) fn finish(self, name: &str) {
        let steps = self.history.iter().filter(|line| !line.starts_with('#')).count();
        println!("{name}: {steps} commands, {} faults, listed differences: {:?}", self.faults.len(), self.listed);
        let history: Vec<String> =
            self.history.iter().zip(1..).map(|(line, number)| format!("{number} {line}")).collect();
        assert!(self.faults.is_empty(), "{name}:\n{}\n{}", history.join("\n"), self.faults.join("\n"));
    }
}

/// The row of the manual that allows a difference, or else what is wrong with it.
fn judge(
    row: Option<&'static str>,
    [own, mut others]: [Vec<String>; 2],
    skep: &Outcome,
    docker: &Outcome,
) -> Result<&'static str, String> {
    for name in own {
        let index = others.iter().position(|other| *other == name).ok_or(format!("only skep has deleted {name}"))?;
        others.swap_remove(index);
    }
    if skep.code == 0 && docker.code != 0 && !docker.stayed {
        return Err("only Docker Compose fails".to_owned());
    }
    let row = row.ok_or("the difference is not listed")?;
    DIFFERENCES.contains(row).then_some(row).ok_or(format!("the manual does not say {row:?}"))
}

fn describe_difference(skep: &Outcome, docker: &Outcome) -> String {
    let summary =
        |outcome: &Outcome| format!("exit {}, stayed {}, output {:?}", outcome.code, outcome.stayed, outcome.output);
    let mut text = format!("skep: {}\nDocker Compose: {}\n", summary(skep), summary(docker));
    for name in skep.objects.keys().chain(docker.objects.keys()).collect::<BTreeSet<_>>() {
        match [skep, docker].map(|outcome| outcome.objects.get(name)) {
            [Some(own), Some(other)] => {
                for (own, other) in own.lines().zip(other.lines()).filter(|(own, other)| own != other) {
                    writeln!(text, "{name}: {own} | Docker Compose: {other}").unwrap();
                }
            }
            [own, _] => {
                writeln!(text, "{name}: only with {}", if own.is_some() { "skep" } else { "Docker Compose" }).unwrap()
            }
        }
    }
    text
}

//! A database that commits all the time, and the check that it loses no commit and never has two writers.
//!
//! Each commit inserts the highest ID plus one. Once the database has acknowledged it, the writer appends the ID and its own name to a
//! log that all nodes share. A writer on a stale or empty copy repeats an ID, and concurrent writers interleave their names.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use crate::images::{Image, databases};
use crate::{Finished, Lab, Node, swarm, wait_until};

const SCRIPT: &str = "/witness/database.sh";
const LIMIT: Duration = Duration::from_secs(120);

/// The image of a database in a lab's registry, and the log of its acknowledged commits.
pub struct Database {
    /// The name of the image.
    engine: &'static str,
    /// Mounted at /witness.
    witness: PathBuf,
}

impl Database {
    /// SQLite in WAL mode.
    ///
    /// # Errors
    /// When the image cannot be built or pushed.
    pub fn sqlite(lab: &Lab) -> Result<Self> {
        Self::new(lab, "sqlite", &databases::sqlite()?)
    }

    /// PostgreSQL under pgbench.
    ///
    /// # Errors
    /// When the image cannot be built or pushed.
    pub fn postgres(lab: &Lab) -> Result<Self> {
        Self::new(lab, "postgres", &databases::postgres()?)
    }

    fn new(lab: &Lab, engine: &'static str, image: &Image) -> Result<Self> {
        lab.push(image)?;
        let witness = lab.directory().join("witness");
        fs::create_dir_all(&witness)?;
        fs::write(witness.join("database.sh"), include_str!("../clients/database.sh"))?;
        Ok(Self { engine, witness })
    }

    /// Creates the service `db` with the volume `data`, starting on `node` without being constrained to it, and waits for commits.
    ///
    /// # Panics
    /// When it does not start there.
    #[track_caller]
    pub fn create_service(&self, manager: &Node, node: &Node, flags: &[&str]) -> Finished {
        let names = manager.skep(&["node", "ls", "--format", "{{.Hostname}}"]).ok();
        let set_others = |availability| {
            for name in names.lines().filter(|name| *name != node.name) {
                manager.skep(&["node", "update", "--availability", availability, name]).ok();
            }
        };
        set_others("pause");
        let witness = format!("type=bind,src={},dst=/witness", self.witness.display());
        let create = ["service", "create", "-d", "--name", "db", "--mount", "src=data,dst=/data", "--mount", &witness];
        let times = ["--restart-delay=100ms", "--stop-grace-period=5m"];
        let created = manager.skep(&[&create[..], &times, flags, &[self.engine, "sh", SCRIPT, self.engine]].concat());
        assert_eq!(created.code, 0, "{created}");
        self.assert_intact_on(node);
        set_others("active");
        created
    }

    /// Runs the container `db.local` with the volume `data`, outside any swarm, and waits for commits.
    ///
    /// # Panics
    /// When it does not start.
    #[track_caller]
    pub fn run_container(&self, node: &Node) {
        let witness = format!("--volume={}:/witness", self.witness.display());
        let run = ["run", "-d", "--name=db.local", "--volume=data:/data", &witness];
        node.skep(&[&run[..], &[self.engine, "sh", SCRIPT, self.engine]].concat()).ok();
        self.assert_intact_on(node);
    }

    /// The end of a `docker run` or `docker service create` command line for the database, with the volume `data`.
    #[must_use]
    pub fn docker_arguments(&self) -> String {
        let (engine, witness) = (self.engine, self.witness.display());
        format!("--mount src=data,dst=/data --mount type=bind,src={witness},dst=/witness {engine} sh {SCRIPT} {engine}")
    }

    /// Waits until any writer has made more commits.
    ///
    /// # Panics
    /// When none does.
    #[track_caller]
    pub fn wait_for_commits(&self) {
        let before = self.log().len();
        wait_until(LIMIT, "commits", || (self.log().len() > before + 5).then_some(()).ok_or(String::new()));
    }

    /// The `services` section of a stack file: `db`, with the volume `data`.
    #[must_use]
    pub fn stack_services(&self) -> String {
        let (engine, witness) = (self.engine, self.witness.display());
        format!(
            "services:\n  db:\n    image: {engine}\n    command: [sh, {SCRIPT}, {engine}]\n    \
             volumes: ['data:/data', '{witness}:/witness']\n"
        )
    }

    /// While held, a task that is told to stop keeps running and committing.
    ///
    /// # Errors
    /// When the marker file cannot be created or removed.
    pub fn hold_shutdown(&self, is_held: bool) -> Result<()> {
        let marker = self.witness.join("hold");
        Ok(if is_held { fs::write(marker, "") } else { fs::remove_file(marker) }?)
    }

    /// The acknowledged commits in order, each with its writer.
    fn log(&self) -> Vec<(u64, String)> {
        let text = fs::read_to_string(self.witness.join("acknowledged")).unwrap_or_default();
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')?.split_once('|'));
        lines.map(|(id, writer)| (id.parse().unwrap_or(0), writer.to_owned())).collect()
    }

    /// The ID of the last acknowledged commit.
    #[must_use]
    pub fn last_commit(&self) -> u64 {
        self.log().last().map_or(0, |(id, _)| *id)
    }

    /// How many containers have committed.
    #[must_use]
    pub fn writers(&self) -> usize {
        self.log().chunk_by(|a, b| a.1 == b.1).count()
    }

    /// Waits for new commits from a container on `node`, and returns its name.
    #[track_caller]
    fn wait_for_writer(&self, node: &Node) -> String {
        let before = self.log().len();
        wait_until(LIMIT, &format!("commits on {}", node.name), || {
            let log = self.log();
            let (_, writer) = log.iter().skip(before + 2).next_back().ok_or("there are no new commits")?;
            let hostname = writer.split('+').next().unwrap_or_default();
            let is_writer =
                |name: &String| node.skep(&["inspect", "-f", "{{.Config.Hostname}}", name]).stdout.trim() == hostname;
            swarm::containers(node).into_iter().find(is_writer).ok_or(format!("{writer} runs elsewhere"))
        })
    }

    /// Waits for new commits on `node`, then checks the log and the database.
    ///
    /// # Panics
    /// When an acknowledged commit is lost, two writers have overlapped, or the database is corrupt.
    #[track_caller]
    pub fn assert_intact_on(&self, node: &Node) {
        let checked = wait_until(LIMIT, "the database to answer", || {
            let container = self.wait_for_writer(node);
            let last = self.last_commit();
            // After a fault, the swarm may still replace this task.
            let check = node.skep(&["exec", &container, "sh", SCRIPT, self.engine, "check"]).success();
            check.map(|output| (last, output)).map_err(|error| error.to_string())
        });
        let log = self.log();
        assert_one_writer(&log);
        let repeated = log.windows(2).find(|pair| pair[0].0 >= pair[1].0);
        assert!(repeated.is_none(), "acknowledged commits were lost: {repeated:?}");
        let (last, output) = checked;
        assert!(stored_commits(&output) >= last, "commit {last} is missing: {output}");
    }

    /// After a restore: waits for commits on `node`, returns the last commit that its writer found there, and starts a new log.
    ///
    /// # Panics
    /// As [`Self::assert_intact_on`], for the new log.
    #[track_caller]
    pub fn resumed_from(&self, node: &Node) -> u64 {
        self.wait_for_writer(node);
        let log = self.log();
        assert_one_writer(&log);
        let first = log.chunk_by(|a, b| a.1 == b.1 && a.0 < b.0).next_back().map_or(0, |commits| commits[0].0);
        assert!(fs::write(self.witness.join("acknowledged"), "").is_ok(), "cannot truncate the log");
        self.assert_intact_on(node);
        first.saturating_sub(1)
    }

    /// The number of commits in a copy of the SQLite database: a volume of `node`, or a directory.
    ///
    /// # Panics
    /// When the copy is corrupt.
    #[must_use]
    #[track_caller]
    pub fn commits_in(&self, node: &Node, volume: &str) -> u64 {
        let (data, witness) = (format!("{volume}:/data"), format!("{}:/witness", self.witness.display()));
        let run = ["run", "--rm", "--network=none", "-v", &data, "-v", &witness, self.engine];
        stored_commits(&node.skep(&[&run[..], &["sh", SCRIPT, self.engine, "check"]].concat()).ok())
    }
}

#[track_caller]
fn assert_one_writer(log: &[(u64, String)]) {
    let mut seen = BTreeSet::new();
    for commits in log.chunk_by(|a, b| a.1 == b.1) {
        assert!(seen.insert(&commits[0].1), "two writers: {:?} came after the commits of a successor", commits[0]);
    }
}

/// Parses the output of `database.sh check`.
#[track_caller]
fn stored_commits(output: &str) -> u64 {
    let counts = output.strip_prefix("ok\n").and_then(|rest| rest.split_once('|'));
    let complete = counts.filter(|(count, last)| count == last).and_then(|(count, _)| count.parse().ok());
    complete.unwrap_or_else(|| panic!("the database is corrupt: {output}"))
}

//! Benchmarks of deploys over SSH: the cost of a small change, the number of connections, and the client's memory.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use skep_tests::ssh::Remote;
use skep_tests::{Lab, swarm};

use crate::files;
use crate::measure::{median, ms, peak, timed};

const IMAGE_MIB: usize = 100;
/// The sizes of the images for which the client's memory is compared.
const MEMORY_MIB: [usize; 2] = [20, 200];
const SERVICES: usize = 200;
const STACK: &str = "services:
  web:
    image: app
    build: .
    stop_signal: SIGKILL
    environment: [ROUND]
    deploy: {replicas: 2, update_config: {order: start-first}}
";

/// Prints medians of `rounds`. The first node is the manager, and the second is the laptop.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let lab = Lab::new(2)?;
    swarm::init(lab.node(1));
    let remote = Remote::start(&lab, 1)?;
    let directory = lab.directory().join("project");
    fs::create_dir(&directory)?;
    let bench = Bench { lab: &lab, remote: &remote, directory: &directory };
    bench.measure_small_change(rounds)?;
    bench.measure_memory()?;
    bench.count_connections()
}

struct Bench<'a> {
    lab: &'a Lab,
    remote: &'a Remote,
    directory: &'a Path,
}

impl Bench<'_> {
    fn in_project(&self, mut command: Command) -> Command {
        command.current_dir(self.directory).env("PATH", self.remote.path()).env("SKEP_BUILDER", "skep");
        command
    }

    fn on_node(&self, number: usize, arguments: &[&str]) -> Command {
        self.in_project(self.lab.node(number).command(arguments))
    }

    fn over_ssh(&self, arguments: &[&str]) -> Command {
        self.in_project(self.remote.command(self.lab.node(2), arguments))
    }

    fn write(&self, name: &str, text: &str) -> Result<()> {
        fs::write(self.directory.join(name), text).with_context(|| format!("cannot write {name}"))
    }

    /// Compares `stack deploy --build` with a build on the laptop plus a rolling update on the manager.
    fn measure_small_change(&self, rounds: usize) -> Result<()> {
        self.lab.push(&files::image("base", IMAGE_MIB, 4)?)?;
        timed(&mut self.on_node(2, &["pull", "base"]))?;
        self.write("Dockerfile", "FROM base\nCOPY line /line\n")?;
        self.write("stack.yaml", STACK)?;
        self.write("line", "first")?;
        let deploy = |flag| ["stack", "deploy", flag, "--detach=false", "-c", "stack.yaml", "shop"];
        timed(&mut self.over_ssh(&deploy("--build")))?;
        let whole = self.remote.bytes_sent() as f64;
        let mut samples = Vec::new();
        for round in 0..rounds {
            self.write("line", &format!("built {round}"))?;
            let build = ms(timed(&mut self.on_node(2, &["build", "-t", "app", "."]))?);
            let update = ms(timed(self.on_node(1, &deploy("--resolve-image=never")).env("ROUND", round.to_string()))?);
            self.write("line", &format!("deployed {round}"))?;
            let total = ms(timed(&mut self.over_ssh(&deploy("--build")))?);
            samples.push([build, update, total, total - build - update, self.remote.bytes_sent() as f64]);
        }
        let [build, update, total, added, sent] =
            std::array::from_fn(|column| median(&samples.iter().map(|row| row[column]).collect::<Vec<_>>()));
        let percent = sent / whole * 100.0;
        println!("\n`stack deploy --build` over SSH, after a one-line change to an image of {IMAGE_MIB} MiB");
        println!(
            "sent: {sent:.0} bytes, {percent:.3} % of the first deploy's {:.1} MB; target: under 1 %",
            whole / 1e6
        );
        println!("build alone: {build:.0} ms; rolling update alone: {update:.0} ms; the command: {total:.0} ms");
        println!("added: {added:.0} ms; target: under 2000");
        Ok(())
    }

    fn measure_memory(&self) -> Result<()> {
        println!("peak memory of the client process while it sends a whole image; target: the same for both");
        self.write("Dockerfile", "FROM scratch\nCOPY data /data\n")?;
        for mib in MEMORY_MIB {
            files::file(&self.directory.join("data"), mib)?;
            timed(&mut self.on_node(2, &["build", "-t", "data", "."]))?;
            let peak = peak(&mut self.over_ssh(&["image", "push", "--to-host", "data"]))?;
            println!("an image of {mib} MiB: {:.1} MB", peak as f64 / 1e6);
        }
        Ok(())
    }

    fn count_connections(&self) -> Result<()> {
        self.write("Dockerfile", "FROM base\nCOPY line /line\n")?;
        let service = |number| format!("  service{number}: {{image: app, build: ., deploy: {{replicas: 0}}}}\n");
        self.write("many.yaml", &format!("services:\n{}", (0..SERVICES).map(service).collect::<String>()))?;
        let before = self.remote.connections();
        let took = ms(timed(&mut self.over_ssh(&["stack", "deploy", "-d", "--build", "-c", "many.yaml", "many"]))?);
        let connections = self.remote.connections() - before;
        println!(
            "a stack of {SERVICES} services without tasks: {took:.0} ms; SSH connections: {connections}; target: 1"
        );
        Ok(())
    }
}

//! Compares `skep build` with the BuildKit of Debian 13's dockerd.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use skep_tests::Lab;
use skep_tests::api::client;
use skep_tests::dockerd::Dockerd;

use crate::files;
use crate::measure::{Table, Target, peak, timed};

const COLD: &str = "ten small steps, no cache";
const UNCHANGED: &str = "400 MB, unchanged";
const LAST_STEP: &str = "50,000 files, last step";
const TARGETS: [(&str, Target); 3] = [
    (COLD, Target::Part("docker", 0.3)),
    (UNCHANGED, Target::Part("docker", 0.2)),
    (LAST_STEP, Target::Part("docker", 0.5)),
];

/// Prints medians of `rounds`, each program's in turn.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let lab = Lab::new(2)?;
    let options = ["--bridge=none", "--iptables=false", "--userland-proxy=false"];
    let dockerd = Dockerd::start_program(&client("builders/usr/sbin/dockerd")?, &lab, lab.node(2), &options)?;
    let buildx = client("conda/bin/docker-buildx")?;
    let [small, large, many] = ["small", "large", "many"].map(|name| lab.directory().join(name));
    write_contexts(&small, &large, &many)?;
    let build = |name: &str, context: &Path, flag: &str| -> Command {
        let mut command = lab.node(1).command(&[]);
        if name == "docker" {
            command = lab.node(2).namespace.command();
            command
                .arg(&buildx)
                .env("DOCKER_HOST", dockerd.address())
                .env("DOCKER_CONFIG", lab.directory().join("client"));
        }
        command.args(["build", "--network=none", "--tag=built", flag]).arg(context);
        command
    };
    let mut names = ["skep", "docker"];
    let mut table = Table::with_columns(names.into());
    timed(&mut lab.node(1).command(&["pull", "busybox"]))?;
    dockerd.docker(&["pull", "busybox"]).success()?;
    for (measure, context) in [("peak memory, small steps", &small), ("peak memory, 400 MB", &large)] {
        table.add_bytes(measure, "skep", peak(&mut build("skep", context, "--quiet"))?);
    }
    timed(&mut build("docker", &large, "--quiet"))?;
    for name in names {
        table.add("50,000 files, no cache", name, timed(&mut build(name, &many, "--quiet"))?);
    }
    for round in 0..rounds {
        for name in names {
            table.add(COLD, name, timed(&mut build(name, &small, "--no-cache"))?);
            table.add(UNCHANGED, name, timed(&mut build(name, &large, "--progress=plain"))?);
            table.add(LAST_STEP, name, timed(&mut build(name, &many, &format!("--build-arg=ROUND={round}")))?);
        }
        names.reverse();
    }
    println!("\nbuilds");
    table.print(&TARGETS);
    Ok(())
}

fn write_contexts(small: &Path, large: &Path, many: &Path) -> Result<()> {
    let small_steps =
        Vec::from_iter((0..5).map(|number| format!("COPY Dockerfile /{number}\nRUN cp /{number} /copy\n")));
    for (context, steps) in [
        (small, small_steps.concat().as_str()),
        (large, "COPY file /file\nRUN touch /done\n"),
        (many, "COPY . /app\nARG ROUND\nRUN echo $ROUND >/round\n"),
    ] {
        fs::create_dir(context)?;
        fs::write(context.join("Dockerfile"), format!("FROM busybox\n{steps}"))?;
    }
    for directory in (0..500).map(|number| many.join(format!("package{number}"))) {
        fs::create_dir(&directory)?;
        (0..100).try_for_each(|number| {
            fs::write(directory.join(format!("{number}.js")), directory.as_os_str().as_encoded_bytes())
        })?;
    }
    files::file(&large.join("file"), 382)
}

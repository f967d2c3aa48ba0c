//! `oci …`: a drop-in replacement for runc. Commands, flags, exit codes and output match runc's, which engines rely on.
//!
//! The commands are implemented in [`skep_runtime::oci`]. Creating a container forks, so no thread may be started here.

mod exec;
mod log;
mod resources;
mod run;

use std::ffi::OsString;
use std::io::Write;
use std::os::fd::RawFd;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::Value;
use skep_common::signal;
use skep_engine::host::containers::processes::to_ps_ef_table;
use skep_runtime::oci::{self, Containers, Status};

use super::container::top::format_process_table;
use crate::args::oci::{Command, Events, Format, List, Oci, Ps, Spec};
use crate::args::usage;
use crate::failure;
use crate::format::{output, table};

/// The minimum width of a table column, as in runc.
const WIDTH_MIN: usize = 12;

/// Binary names that select the OCI runtime's command line.
const RUNTIME_BINARY_NAMES: [&str; 2] = ["skep-oci", "runc"];

/// The program name and arguments, if the binary was invoked as an OCI runtime.
pub(crate) fn detect_invocation(argv: &[OsString]) -> Option<(&'static str, &[OsString])> {
    let name = Path::new(argv.first()?).file_name()?;
    match RUNTIME_BINARY_NAMES.into_iter().find(|binary_name| name == *binary_name) {
        Some(binary_name) => Some((binary_name, argv)),
        None if argv.get(1)? == "oci" => Some(("skep oci", &argv[1..])),
        None => None,
    }
}

/// Runs a command line; the result is the exit code.
pub(crate) fn main(name: &'static str, argv: &[OsString]) -> i32 {
    let oci_args = match usage::parse_oci(name, argv) {
        Ok(oci_args) => oci_args,
        Err(usage_error) if usage_error.is_requested => {
            output::print(&usage_error.message).ok();
            return usage_error.code;
        }
        Err(usage_error) => {
            eprint!("{}", usage_error.message);
            return usage_error.code;
        }
    };
    let inherited_fds = oci::open_descriptors();
    if let Err(error) = log::install_logger(&oci_args) {
        eprintln!("{}", failure::format_error_chain(&error));
        return 1;
    }
    match dispatch(name, &oci_args, inherited_fds) {
        Ok(exit_code) => exit_code,
        Err(error) => {
            let text = failure::format_error_chain(&error);
            // Container engines that call this OCI runtime read the reason for a failure from its log.
            tracing::error!("{text}");
            if oci_args.log.is_some() {
                eprintln!("{text}");
            }
            // As in runc, `exec` fails with 255: lower exit codes are the executed process's.
            if matches!(oci_args.command, Some(Command::Exec(_))) { 255 } else { 1 }
        }
    }
}

fn dispatch(name: &'static str, oci: &Oci, inherited_fds: Vec<RawFd>) -> Result<i32> {
    if oci.version {
        output::print(&format!("{name} version {}\nspec: {}\n", skep_engine::VERSION, oci::SPECIFICATION))?;
        return Ok(0);
    }
    let Some(command) = &oci.command else {
        output::print(&usage::oci_command(name).render_help().to_string())?;
        return Ok(0);
    };
    let state_dir = std::path::absolute(&oci.root).context("cannot find the root directory")?;
    let containers = Containers::new(state_dir).with_inherited(inherited_fds);
    match command {
        Command::Create(args) => run::create_container(&containers, args, oci.systemd_cgroup).context("create failed"),
        Command::Run(args) => run::run_container(&containers, args, oci.systemd_cgroup).context("run failed"),
        Command::Exec(args) => exec::exec_in_container(&containers, args).context("exec failed"),
        Command::Start(args) => to_exit_code(containers.start(&args.id)),
        Command::Kill(args) => to_exit_code(containers.kill(&args.id, parse_signal(&args.signal)?, args.all)),
        Command::Delete(args) => to_exit_code(containers.delete(&args.id, args.force)),
        Command::Pause(args) => to_exit_code(containers.pause(&args.id)),
        Command::Resume(args) => to_exit_code(containers.resume(&args.id)),
        Command::Update(args) => {
            log_warnings(&containers.update(&args.id, resources::resources_from_flags(args)?)?);
            Ok(0)
        }
        Command::State(args) => print_json_pretty(&serde_json::to_value(containers.state(&args.id)?)?),
        Command::Features => print_json_pretty(&oci::features()),
        Command::List(args) => list_containers(&containers, args),
        Command::Ps(args) => print_container_processes(&containers, args),
        Command::Events(args) => stream_container_events(&containers, args),
        Command::Spec(args) => write_spec_template(args),
    }
}

/// Parses a signal name or number. Signal 0 only checks whether a signal could be delivered.
fn parse_signal(signal: &str) -> Result<i32> {
    if signal == "0" { Ok(0) } else { Ok(signal::parse(signal)?) }
}

fn to_exit_code(outcome: oci::Result<()>) -> Result<i32> {
    outcome?;
    Ok(0)
}

fn log_warnings(warnings: &[String]) {
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}

fn print_json_pretty(document: &Value) -> Result<i32> {
    output::print_json(serde_json::to_string_pretty(document)?)?;
    Ok(0)
}

/// Prints JSON on one line, as container engines expect from runc.
fn print_json_line(document: &Value) -> Result<i32> {
    output::print_line(document)?;
    Ok(0)
}

fn list_containers(containers: &Containers, args: &List) -> Result<i32> {
    let listed_containers = containers.list()?;
    if args.quiet {
        output::print(&listed_containers.iter().map(|container| format!("{}\n", container.id)).collect::<String>())?;
        return Ok(0);
    }
    if args.format == Format::Json {
        return print_json_line(&if listed_containers.is_empty() {
            Value::Null
        } else {
            serde_json::to_value(listed_containers)?
        });
    }
    let mut rows = vec![["ID", "PID", "STATUS", "BUNDLE", "CREATED", "OWNER"].map(str::to_owned).to_vec()];
    rows.extend(listed_containers.into_iter().map(|container| {
        vec![
            container.id,
            container.pid.to_string(),
            container.status.to_string(),
            container.bundle.display().to_string(),
            container.created.to_string(),
            container.owner,
        ]
    }));
    output::print(&table::format_with_min_width(WIDTH_MIN, &rows))?;
    Ok(0)
}

fn print_container_processes(containers: &Containers, args: &Ps) -> Result<i32> {
    match args.format {
        Format::Json => print_json_line(&containers.processes(&args.id)?.into()),
        Format::Table => {
            output::print(&format_process_table(to_ps_ef_table(containers.top(&args.id)?)))?;
            Ok(0)
        }
    }
}

/// Prints a container's stats periodically, and an event for OOM kills, until it stops.
fn stream_container_events(containers: &Containers, args: &Events) -> Result<i32> {
    let mut oom_kill_count = containers.oom_kills(&args.id)?;
    loop {
        print_json_line(&containers.stats(&args.id)?)?;
        if args.stats {
            return Ok(0);
        }
        sleep(Duration::from_nanos(args.interval.unsigned_abs()));
        if containers.state(&args.id).is_ok_and(|state| state.status == Status::Stopped) {
            return Ok(0);
        }
        let current_oom_kills = containers.oom_kills(&args.id)?;
        if current_oom_kills > oom_kill_count {
            print_json_line(&serde_json::json!({ "type": "oom", "id": args.id }))?;
        }
        oom_kill_count = current_oom_kills;
    }
}

fn write_spec_template(args: &Spec) -> Result<i32> {
    let path = args.bundle.as_deref().unwrap_or(Path::new(".")).join("config.json");
    let mut file = match std::fs::File::create_new(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
            bail!("File config.json exists. Remove it first")
        }
        Err(error) => return Err(error).with_context(|| format!("cannot write {}", path.display())),
    };
    file.write_all(oci::TEMPLATE.as_bytes()).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(0)
}

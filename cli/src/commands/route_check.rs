//! `skep route check` and `skep route import`: the move from Traefik.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use anyhow::{Result, ensure};
use skep_engine::swarm::routes::traefik::{
    Configuration, Entry, FILE_BYTES_MAX, ImportMode, Report, RouteContext, Service, Severity, Sources,
};
use skep_engine::swarm::stacks;

use super::stack::load_stack_project;
use crate::args::route_check::{Check, Import, Inputs};
use crate::args::stack::FileFlags;
use crate::context::{self, Node};
use crate::format::output;
use crate::remote;

/// Implements `skep route check`.
pub(super) fn check(node: &Node, args: &Check) -> Result<i32> {
    let report = match load_stacks(&args.inputs)? {
        Some(services) => RouteContext::default().check(&services, &sources(&args.inputs)).0,
        None => context::block_on(async {
            let swarm = node.engine().swarm().await?;
            let route_context = swarm.route_context().await?;
            let services = swarm.services_to_check(args.inputs.traefik_service.as_deref()).await?;
            let (mut report, traefik_config) = route_context.check(&services, &sources(&args.inputs));
            swarm.import_traefik(&route_context, traefik_config, ImportMode::DryRun, &mut report).await?;
            Ok(report)
        })?,
    };
    match output::non_empty_format(args.format.as_deref()) {
        Some(format) => output::print_single_object(serde_json::to_value(&report)?, format)?,
        None => print_differences(&report).and_then(|()| print_summary(&report))?,
    }
    Ok(i32::from(report.has_errors()))
}

/// Implements `skep route import`.
pub(super) fn import(node: &Node, args: &Import) -> Result<()> {
    let has_inputs = args.inputs != Inputs::default();
    ensure!(!(args.show && (has_inputs || args.clear || args.force)), "--show takes no other flag");
    ensure!(!(args.clear && has_inputs), "--clear takes no other flag than --force");
    let from_files = load_stacks(&args.inputs)?;
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let route_context = swarm.route_context().await?;
        if args.show {
            return print_configuration(&route_context.imported.redacted());
        }
        let (mut report, traefik_config) = match from_files {
            _ if args.clear => Default::default(),
            Some(services) => route_context.check(&services, &sources(&args.inputs)),
            None => {
                let services = swarm.services_to_check(args.inputs.traefik_service.as_deref()).await?;
                route_context.check(&services, &sources(&args.inputs))
            }
        };
        if !args.clear && traefik_config == Configuration::default() {
            print_differences(&report)?;
            anyhow::bail!(
                "there is nothing to import: name Traefik's files with --traefik-static and --traefik-dynamic"
            );
        }
        let result_message = match traefik_config == route_context.imported {
            true => "The imported configuration is unchanged.",
            false if args.clear => "Removed the imported configuration.",
            false => "Imported Traefik's configuration.",
        };
        let mode = if args.force { ImportMode::Force } else { ImportMode::IfSafe };
        let is_stored = swarm.import_traefik(&route_context, traefik_config, mode, &mut report).await?;
        print_differences(&report)?;
        let cause = match report.is_incomplete {
            true => "a part of the configuration could not be read",
            false => "routes would be opened or stop being served",
        };
        ensure!(is_stored, "nothing was changed, because {cause}: fix that, or use --force");
        if !args.clear {
            print_summary(&report)?;
        }
        output::print_line(result_message)
    })
}

/// The services of all stack files; `None` without any file.
fn load_stacks(inputs: &Inputs) -> Result<Option<Vec<Service>>> {
    ensure!(
        [0, inputs.compose_file.len()].contains(&inputs.stack.len()),
        "give --stack once for each -c, or not at all"
    );
    let has_options = !inputs.env_file.is_empty() || !inputs.profile.is_empty();
    ensure!(!has_options || !inputs.compose_file.is_empty(), "--env-file and --profile require -c");
    let (mut services, mut names) = (Vec::new(), BTreeSet::new());
    for (index, file_list) in inputs.compose_file.iter().enumerate() {
        let name = inputs.stack.get(index).cloned().unwrap_or_else(|| default_stack_name(file_list));
        stacks::check_name(&name)?;
        ensure!(
            names.insert(name.clone()),
            "two stacks are named {name}: use --stack, or -c FILE,OVERRIDE for one stack"
        );
        let compose_file = file_list.split(',').map(str::to_owned).collect();
        let flags = FileFlags { compose_file, env_file: inputs.env_file.clone(), profile: inputs.profile.clone() };
        services.extend(stacks::services_to_check(&load_stack_project(&flags, &name)?)?);
    }
    Ok((!names.is_empty()).then_some(services))
}

/// Derives a stack name from the first file's name up to the first dot, or from its directory's name if the file name is generic.
fn default_stack_name(files: &str) -> String {
    let name_candidates =
        files.split(',').take(1).flat_map(|path| path.rsplit('/')).filter_map(|part| part.split('.').next());
    let mut non_generic_names =
        name_candidates.filter(|name| !["compose", "docker-compose", "stack", "docker-stack"].contains(name));
    non_generic_names.find(|name| stacks::check_name(name).is_ok()).unwrap_or("stack").to_ascii_lowercase()
}

fn sources(input_flags: &Inputs) -> Sources<'_> {
    Sources {
        service: input_flags.traefik_service.as_deref(),
        static_file: input_flags.traefik_static.as_deref(),
        dynamic_paths: &input_flags.traefik_dynamic,
        named: &read_named,
        host: &read_on_host,
    }
}

fn read_named(path: &str) -> Result<Entry, String> {
    if !remote::is_active() {
        return read_local(Path::new(path)).map_err(|error| error.to_string());
    }
    let read_result = remote::read_beginning(path, FILE_BYTES_MAX + 1);
    read_result.map(Entry::File).map_err(|error| format!("{error} (through --host, only files can be named)"))
}

fn read_on_host(path: &str) -> Result<Entry, String> {
    if remote::is_active() {
        return Err("through --host, only the files on the command line are read".to_owned());
    }
    match read_local(Path::new(path)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Entry::Missing)
        }
        read_result => read_result.map_err(|error| error.to_string()),
    }
}

/// Reads a local path. Pipes and devices are not opened, because that could block.
fn read_local(path: &Path) -> io::Result<Entry> {
    let kind = fs::metadata(path)?.file_type();
    if kind.is_dir() {
        let names = fs::read_dir(path)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.collect::<io::Result<_>>().map(Entry::Directory)
    } else if kind.is_file() {
        remote::read_beginning(path, FILE_BYTES_MAX + 1).map(Entry::File)
    } else {
        Err(io::Error::other("it is not a regular file"))
    }
}

fn print_differences(report: &Report) -> Result<()> {
    report.sources.iter().try_for_each(|source| output::print_line(format!("Read {source}")))?;
    report.differences.iter().try_for_each(|finding| {
        let level = match finding.severity {
            Severity::Note => "NOTE",
            Severity::Warning => "WARNING",
            Severity::Refused => "ERROR",
        };
        let parts = [level, &finding.service, &finding.subject, &finding.message];
        output::print_line(Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join(": "))
    })
}

fn print_summary(report: &Report) -> Result<()> {
    let served_count = report.routes.iter().filter(|route| route.served).count();
    output::print_line(format!("Routes that skep can serve: {served_count} of {}", report.routes.len()))?;
    if !report.restarts.is_empty() {
        output::print_line(format!(
            "Services that restart when the proxy serves them: {}",
            report.restarts.join(", ")
        ))?;
    }
    if !report.flags.is_empty() {
        let flags = Vec::from_iter(report.flags.iter().map(|flag| quote_for_shell(flag))).join(" ");
        output::print_line(format!("Settings that match Traefik's: skep swarm update {flags}"))?;
    }
    Ok(())
}

fn quote_for_shell(argument: &str) -> String {
    let is_shell_safe =
        argument.chars().all(|character| character.is_ascii_alphanumeric() || "-_=@:/.+".contains(character));
    if is_shell_safe { argument.to_owned() } else { format!("'{}'", argument.replace('\'', r"'\''")) }
}

fn print_configuration(configuration: &Configuration) -> Result<()> {
    let mut options = configuration.static_options.iter().chain(&configuration.dynamic_options);
    options.try_for_each(|(key, value)| output::print_line(format!("{key}={}", value.replace('\n', "\\n"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_check_derives_stack_name_from_file_or_directory() {
        let files = ["a/Shop.yml,a/more.yml", "../wiki/docker-compose.prod.yml", "./compose.yaml", "-"];
        assert_eq!(files.map(default_stack_name), ["shop", "wiki", "stack", "stack"]);
    }

    #[test]
    fn traefik_migration_shell_quotes_suggested_flags() {
        assert_eq!(["--a=b@c", "--a=$(b)'"].map(quote_for_shell), ["--a=b@c", r"'--a=$(b)'\'''"]);
    }
}

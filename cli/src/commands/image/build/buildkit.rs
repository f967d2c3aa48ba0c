//! `build` with `BUILDKIT_HOST`: passes the flags and environment to the engine, and shows the build's progress.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, bail};
use skep_engine::host::images::{
    BuildImage, BuildKit, BuildPlace, BuildResult, BuildSecret, BuildSession, BuildTarget,
};

use super::{read_ssh_agents, run_with_progress};
use crate::args::build::Build;
use crate::context::{self, Node};
use crate::format::archive;
use crate::parse::{build as parse, env};

/// The variable with the BuildKit address, which Docker uses too.
pub(super) const HOST_VARIABLE: &str = "BUILDKIT_HOST";
/// The environment variables that correspond to `buildctl`'s `--tlsdir` and `--tlsservername`.
const TLS_DIR_VARIABLE: &str = "BUILDKIT_TLSDIR";
const TLS_SERVER_NAME_VARIABLE: &str = "BUILDKIT_TLSSERVERNAME";

/// The BuildKit daemon that the environment configures, if any.
pub(crate) fn daemon_from_environment() -> Option<BuildKit> {
    let read_variable = |name| env::read_process_variable(name).filter(|value| !value.is_empty());
    Some(BuildKit {
        address: read_variable(HOST_VARIABLE)?,
        certificates: read_variable(TLS_DIR_VARIABLE).map(PathBuf::from),
        server_name: read_variable(TLS_SERVER_NAME_VARIABLE),
    })
}

/// Runs the build and displays its progress as `progress_mode` specifies.
pub(super) fn build_with_buildkit(
    node: &Node,
    args: &Build,
    progress_mode: &str,
    server: &BuildKit,
    mut request: BuildImage,
    secrets: BTreeMap<String, BuildSecret>,
) -> Result<BuildResult> {
    let (mut output, destination) = resolve_exporter(args)?;
    for (name, text) in [("provenance", &args.provenance), ("sbom", &args.sbom)] {
        let Some(attributes) = text.as_deref().and_then(parse::parse_attestation_flag) else { continue };
        if output.kind == "docker" {
            bail!("--{name} is only stored with an image pushed to a registry: add --push, and leave out --load");
        }
        request.options.push((name.to_owned(), attributes));
    }
    let run_build = |output, build_target| {
        let session = create_build_session(args, secrets, output, build_target)?;
        run_with_progress(progress_mode, request.quiet, async |display, cancellation| {
            let on_update = |update| display.record_update(update);
            // Dropping the build's future cancels it.
            let build = node.engine().build_with_buildkit(server, request, session, &on_update);
            Ok(cancellation.run_until_cancelled(build).await.context("the build was canceled")??)
        })
    };
    let exporter_type = output.kind.clone();
    match (exporter_type.as_str(), destination) {
        ("docker", None) => run_build(output, BuildTarget::Images),
        ("local", Some(path)) => {
            // The files arrive as one tar archive, which is extracted locally.
            output.kind = "tar".to_owned();
            run_build(output, BuildTarget::Directory(path.into()))
        }
        (_, Some(path)) => {
            let path = Some(path.as_str()).filter(|path| *path != "-");
            let mut build_result = BuildResult::default();
            archive::write_to_file_or_stdout(path, "save what was built", |file: &File| {
                build_result = run_build(output, BuildTarget::Archive(file.try_clone()?))?;
                Ok(())
            })?;
            Ok(build_result)
        }
        (_, None) => run_build(output, BuildTarget::Elsewhere),
    }
}

/// The BuildKit exporter and its destination. An image to be both loaded and pushed is loaded first.
fn resolve_exporter(args: &Build) -> Result<(BuildPlace, Option<String>)> {
    let default_output = if args.push && !args.load { "type=registry" } else { "type=docker" };
    let (mut output, destination) =
        parse::parse_output_flag(args.output.as_deref().unwrap_or(default_output)).map_err(|error| anyhow!(error))?;
    let loads_into_store = output.kind == "docker" && destination.is_none();
    let goes_to_registry = output.kind == "image";
    for (flag, exporter_honors_flag) in
        [("load", !args.load || loads_into_store), ("push", !args.push || loads_into_store || goes_to_registry)]
    {
        if !exporter_honors_flag {
            bail!("--{flag} needs an image, but --output exports something else: leave out one of them");
        }
    }
    if args.push && goes_to_registry {
        output.attributes.insert("push".to_owned(), "true".to_owned());
    }
    Ok((output, destination))
}

fn create_build_session(
    args: &Build,
    secrets: BTreeMap<String, BuildSecret>,
    output: BuildPlace,
    target: BuildTarget,
) -> Result<BuildSession> {
    let to_error = |error: String| anyhow!(error);
    let ssh_agents = read_ssh_agents(args)?;
    for (_, socket) in &ssh_agents {
        if !socket.metadata().is_ok_and(|metadata| metadata.file_type().is_socket()) {
            bail!("{} is not an ssh-agent socket: add the key to an agent with ssh-add", socket.display());
        }
    }
    let parse_caches = |texts: &[String]| -> Result<Vec<BuildPlace>> {
        let locations = texts
            .iter()
            .map(|text| parse::parse_cache_locations(text))
            .collect::<Result<Vec<_>, _>>()
            .map_err(to_error)?;
        Ok(locations.into_iter().flatten().collect())
    };
    Ok(BuildSession {
        input: match args.context.as_str() {
            "-" => Box::new(skep_engine::host::images::require_complete_archive(std::io::stdin())?),
            _ => Box::new(std::io::stdin()),
        },
        secrets,
        agents: ssh_agents.into_iter().collect(),
        credentials: context::registry_options()?.credential_files,
        cache_from: parse_caches(&args.cache_from)?,
        cache_to: parse_caches(&args.cache_to)?,
        output,
        target,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::args::{Command, usage};

    /// The exporter type for these flags, and whether it pushes.
    fn request_for(flags: &str) -> Result<(String, bool)> {
        let argv = format!("skep build {flags} .");
        let argv: Vec<OsString> = argv.split_whitespace().map(OsString::from).collect();
        let Some(Command::Build(args)) = usage::parse_command_line(&argv).unwrap().command else {
            bail!("not a build")
        };
        let (output, _) = resolve_exporter(&args)?;
        Ok((output.kind, output.attributes.contains_key("push")))
    }

    #[test]
    fn build_push_and_load_flags_are_shorthand_for_output() {
        for (flags, kind, is_pushed) in [
            ("", "docker", false),
            ("--load", "docker", false),
            ("--push", "image", true),
            ("--push --load", "docker", false),
            ("--push --output type=image,compression=zstd", "image", true),
            ("--output out", "local", false),
        ] {
            assert_eq!(request_for(flags).unwrap(), (kind.to_owned(), is_pushed), "{flags}");
        }
        for flags in ["--load --output type=image", "--push --output out", "--load --output type=docker,dest=a.tar"] {
            assert!(
                request_for(flags).unwrap_err().to_string().contains(" needs an image, but --output exports "),
                "{flags}"
            );
        }
    }
}

//! `build`: builds an image with skep's builder, or with a BuildKit daemon if one is configured.

pub(crate) mod buildkit;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::{Map, Value, json};
use skep_common::blocking::run_blocking_or_unwind;
use skep_engine::host::images::{
    BuildAccess, BuildImage, BuildResult, BuildSecret, CancellationToken, PlatformChoice, words,
};
use skep_image::{ImageId, Reference};

use super::push;
use crate::args::build::{Build, PROGRESS};
use crate::commands::container::request::resolve_security_options;
use crate::context::{self, Node};
use crate::failure::Failure;
use crate::format::build::BuildDisplay;
use crate::format::{human, output};
use crate::parse::{build as parse, env};

/// The environment variable equivalent of `--progress`.
const PROGRESS_VARIABLE: &str = "BUILDKIT_PROGRESS";
/// How often the progress display is redrawn.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// How long an interrupted build gets to remove its files.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The exit code after Ctrl+C.
const INTERRUPTED_EXIT_CODE: i32 = 130;

/// Implements `skep build`.
pub(crate) fn build_image(node: &Node, args: &Build) -> Result<i32> {
    build_with_variables(node, args, &env::read_process_variable).map(|_| 0)
}

/// Builds an image, with the secrets from `variables`. Returns its ID if it is in the local store.
pub(crate) fn build_with_variables(
    node: &Node,
    args: &Build,
    variables: &dyn Fn(&str) -> Option<String>,
) -> Result<Option<ImageId>> {
    ensure!(!args.context.is_empty(), "the build context is empty: name a directory, such as .");
    args.content_trust.warn_if_flag_set();
    let progress_mode = resolve_progress_mode(&args.progress, env::read_process_variable(PROGRESS_VARIABLE))?;
    let quiet = args.quiet || progress_mode == "quiet";
    let tags: Vec<Reference> = args.tag.iter().map(|tag| tag.parse()).collect::<Result<_, _>>()?;
    if args.push && tags.is_empty() && args.output.is_none() {
        bail!("tag is needed when pushing to registry");
    }
    let request = BuildImage {
        context: args.context.clone(),
        options: common_builder_options(args)?,
        tags: tags.clone(),
        pull: args.pull,
        no_cache: args.no_cache,
        squash: args.squash,
        quiet,
        logins: None,
    };
    let secrets = read_secrets(args, variables)?;
    let build_result = match buildkit::daemon_from_environment() {
        Some(server) => buildkit::build_with_buildkit(node, args, &progress_mode, &server, request, secrets)?,
        None => BuildResult {
            image: Some(build_locally(node, args, &progress_mode, request, secrets)?),
            ..BuildResult::default()
        },
    };
    let build_metadata = match build_result.image {
        Some(id) => report_and_push(node, args, id, &tags, quiet)?,
        // The result was exported, so it has no local name; use the ID that BuildKit reports.
        None => {
            if let Some(id) = exported_image_id(&build_result.details) {
                write_iidfile(args, id)?;
                // Print the ID only with `--push`, because otherwise an archive may have been written to stdout.
                if quiet && args.push {
                    output::print_line(id)?;
                }
            }
            Value::Object(build_result.details)
        }
    };
    if let Some(path) = &args.metadata_file {
        std::fs::write(path, format!("{build_metadata:#}")).with_context(|| format!("cannot write {path}"))?;
    }
    Ok(build_result.image)
}

fn read_secrets(args: &Build, variables: &dyn Fn(&str) -> Option<String>) -> Result<BTreeMap<String, BuildSecret>> {
    let mut secrets = BTreeMap::new();
    for text in &args.secret {
        match parse::parse_build_secret(text, variables).map_err(|error| anyhow!(error))? {
            (id, BuildSecret::File(path)) if !path.exists() => {
                bail!("the file of secret {id} does not exist: {}", path.display())
            }
            (id, secret) => _ = secrets.insert(id, secret),
        }
    }
    Ok(secrets)
}

fn read_ssh_agents(args: &Build) -> Result<Vec<(String, PathBuf)>> {
    args.ssh
        .iter()
        .map(|text| parse::parse_ssh_agent(text, env::read_process_variable).map_err(|error| anyhow!(error)))
        .collect()
}

/// Runs a build and shows its progress, until it ends or the user interrupts it.
fn run_with_progress<T>(
    progress_mode: &str,
    is_quiet: bool,
    build: impl AsyncFnOnce(Arc<BuildDisplay>, CancellationToken) -> Result<T>,
) -> Result<T> {
    let display = Arc::new(BuildDisplay::new(if is_quiet { "quiet" } else { progress_mode })?);
    let cancellation = CancellationToken::new();
    let build_result = context::block_on(async {
        let mut build_future = pin!(build(display.clone(), cancellation.clone()));
        let mut interrupt_signal = pin!(tokio::signal::ctrl_c());
        loop {
            // Cancel safe: the first two futures are pinned and resume.
            tokio::select! {
                build_result = &mut build_future => return build_result,
                _ = &mut interrupt_signal => break,
                () = tokio::time::sleep(REFRESH_INTERVAL) => display.refresh(),
            }
        }
        cancellation.cancel();
        tokio::time::timeout(CLEANUP_TIMEOUT, build_future).await.ok();
        Err(Failure { message: "the build was canceled".to_owned(), code: INTERRUPTED_EXIT_CODE }.into())
    });
    display.finish();
    build_result
}

/// The progress mode: from the flag, or else from the environment variable.
fn resolve_progress_mode(flag_value: &str, env_value: Option<String>) -> Result<String> {
    match env_value.filter(|mode| flag_value == "auto" && !mode.is_empty()) {
        Some(mode) if PROGRESS.contains(&mode.as_str()) => Ok(mode),
        Some(mode) => bail!("invalid {PROGRESS_VARIABLE} {mode:?}: must be one of {}", PROGRESS.join(", ")),
        None => Ok(flag_value.to_owned()),
    }
}

/// Writes the image ID to the `--iidfile`, if given.
fn write_iidfile(args: &Build, id: &str) -> Result<()> {
    let Some(path) = &args.iidfile else { return Ok(()) };
    std::fs::write(path, id).with_context(|| format!("cannot write {path}"))
}

/// The ID of an exported image; `None` if the result is not an image.
fn exported_image_id(build_metadata: &Map<String, Value>) -> Option<&str> {
    ["containerimage.config.digest", "containerimage.digest"].iter().find_map(|key| build_metadata.get(*key)?.as_str())
}

/// Reports a locally stored image and pushes it if requested. Returns the JSON for `--metadata-file`.
fn report_and_push(node: &Node, args: &Build, id: ImageId, tags: &[Reference], quiet: bool) -> Result<Value> {
    write_iidfile(args, &id.to_string())?;
    if quiet {
        output::print_line(id)?;
    } else {
        output::print_line(format!("Successfully built {}", human::short_id(&id.to_string())))?;
        tags.iter()
            .try_for_each(|tag| output::print_line(format!("Successfully tagged {}", tag.familiar_reference())))?;
    }
    // An image that is not pushed has its ID as its digest.
    let mut digest = id.to_string();
    if args.push {
        let options = context::registry_options()?;
        for tag in tags {
            if !quiet {
                output::print_line(words::push_started_message(tag))?;
            }
            digest = push::push_image_with_progress(node, tag, &PlatformChoice::default(), &options, quiet)?
                .digest
                .to_string();
        }
    }
    let names: Vec<String> = tags.iter().map(Reference::canonical).collect();
    Ok(json!({
        "containerimage.config.digest": id.to_string(),
        "containerimage.digest": digest,
        "image.name": names.join(","),
    }))
}

fn build_locally(
    node: &Node,
    args: &Build,
    progress_mode: &str,
    mut request: BuildImage,
    secrets: BTreeMap<String, BuildSecret>,
) -> Result<ImageId> {
    let is_enabled = |text: &Option<String>| text.as_deref().and_then(parse::parse_attestation_flag).is_some();
    for (name, is_set) in [
        ("output", args.output.is_some()),
        ("provenance", is_enabled(&args.provenance)),
        ("sbom", is_enabled(&args.sbom)),
    ] {
        if is_set {
            bail!("--{name} requires BuildKit: set {} to the address of a BuildKit daemon", buildkit::HOST_VARIABLE);
        }
    }
    for (name, cache_specs) in [("cache-from", &args.cache_from), ("cache-to", &args.cache_to)] {
        for text in cache_specs {
            let repositories = match parse::parse_cache_repositories(text) {
                Ok(repositories) => repositories,
                // An invalid `--cache-from` is not fatal, because it only speeds up the build.
                Err(error) if name == "cache-from" => {
                    eprintln!("WARNING: ignoring --{name} {text}: {error}");
                    continue;
                }
                Err(error) => bail!("invalid --{name}: {error}"),
            };
            request.options.extend(repositories.into_iter().map(|repository| (name.to_owned(), repository)));
        }
    }
    let split_paths = |paths: PathBuf| paths.to_string_lossy().split(',').map(PathBuf::from).collect();
    let agents = read_ssh_agents(args)?.into_iter().map(|(id, paths)| (id, split_paths(paths))).collect();
    let (engine, registries) = (node.engine().clone(), context::registry_options()?);
    run_with_progress(progress_mode, request.quiet, async move |display, cancellation| {
        let async_runtime = tokio::runtime::Handle::current();
        let build = move || {
            let (input, progress) = (&mut std::io::stdin(), &|update| display.record_update(update));
            engine.build_image(
                &request,
                BuildAccess { input, secrets, agents, registries, progress, cancellation, async_runtime },
            )
        };
        Ok(run_blocking_or_unwind(build).await?)
    })
}

/// The flags that both builders read under the same names.
fn common_builder_options(args: &Build) -> Result<Vec<(String, String)>> {
    let security_options = resolve_security_options(&args.security_opt)?;
    let arguments = env::resolve_bare_variables(&args.build_arg, env::read_process_variable);
    let repeated_options = [
        ("add-host", &args.add_host),
        ("build-arg", &arguments),
        ("build-context", &args.build_context),
        ("label", &args.label),
        ("security-opt", &security_options),
        ("ulimit", &args.ulimit),
    ];
    let network = Some(args.network.clone()).filter(|network| network != "default");
    let single_options = [
        ("cpu-period", &args.cpu_period),
        ("cpu-quota", &args.cpu_quota),
        ("cpu-shares", &args.cpu_shares),
        ("cpuset-cpus", &args.cpuset_cpus),
        ("cpuset-mems", &args.cpuset_mems),
        ("file", &args.file),
        ("isolation", &args.isolation),
        ("memory", &args.memory),
        ("memory-swap", &args.memory_swap),
        ("network", &network),
        ("platform", &args.platform),
        ("shm-size", &args.shm_size),
        ("target", &args.target),
    ];
    let repeated_options =
        repeated_options.into_iter().flat_map(|(name, values)| values.iter().map(move |value| (name, value)));
    let single_options = single_options.into_iter().filter_map(|(name, value)| Some((name, value.as_ref()?)));
    Ok(repeated_options.chain(single_options).map(|(name, value)| (name.to_owned(), value.clone())).collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn buildkit_progress_variable_applies_unless_flag_is_set() {
        let resolve = |flag: &str, variable: &str| resolve_progress_mode(flag, Some(variable.to_owned()));
        assert_eq!(resolve("auto", "rawjson").unwrap(), "rawjson");
        assert_eq!(resolve("tty", "plain").unwrap(), "tty");
        assert_eq!(resolve("auto", "").unwrap(), "auto");
        let refused = resolve("auto", "loud").unwrap_err().to_string();
        assert!(refused.starts_with("invalid BUILDKIT_PROGRESS \"loud\": must be one of auto, plain"), "{refused}");
    }

    #[test]
    fn exported_image_id_prefers_config_digest_over_manifest_digest() {
        let id = |details: Value| exported_image_id(details.as_object().unwrap()).map(str::to_owned);
        let pushed = json!({"containerimage.digest": "sha256:m", "containerimage.config.digest": "sha256:c"});
        assert_eq!(id(pushed).as_deref(), Some("sha256:c"));
        assert_eq!(id(json!({"containerimage.digest": "sha256:m"})).as_deref(), Some("sha256:m"));
        assert_eq!(id(json!({})), None);
    }
}

//! `build`: builds an image with buildah, or with a BuildKit daemon if one is configured.

pub(crate) mod buildkit;

use std::process::Stdio;

use anyhow::{Context, Result, bail};
use serde_json::{Map, Value, json};
use skep_engine::images::{BuildImage, BuildResult, BuildStreams, PlatformChoice, words};
use skep_image::{CredentialFiles, ImageId, Reference};

use super::push;
use crate::args::build::{Build, PROGRESS};
use crate::context::{self, Node, current_binary};
use crate::format::{human, output};
use crate::parse::{build as parse, env};

/// The environment variable equivalent of `--progress`.
const PROGRESS_VARIABLE: &str = "BUILDKIT_PROGRESS";

/// Implements `skep build`.
pub(crate) fn build_image(node: &Node, args: &Build) -> Result<i32> {
    args.content_trust.warn_if_flag_set();
    let progress_mode = resolve_progress_mode(&args.progress, env::read_process_variable(PROGRESS_VARIABLE))?;
    let quiet = args.quiet || progress_mode == "quiet";
    let tags: Vec<Reference> = args.tag.iter().map(|tag| tag.parse()).collect::<Result<_, _>>()?;
    if args.push && tags.is_empty() && args.output.is_none() {
        bail!("tag is needed when pushing to registry");
    }
    let request = BuildImage {
        context: args.context.clone(),
        options: common_builder_options(args),
        tags: tags.clone(),
        pull: args.pull,
        no_cache: args.no_cache,
        squash: args.squash,
        quiet,
        logins: None,
        runtime: Some(current_binary()?),
    };
    let build_result = match buildkit::daemon_from_environment() {
        Some(server) => buildkit::build_with_buildkit(node, args, &progress_mode, &server, request)?,
        None => BuildResult {
            image: Some(build_with_buildah(node, args, &progress_mode, request)?),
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
    Ok(0)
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

fn build_with_buildah(node: &Node, args: &Build, progress_mode: &str, mut request: BuildImage) -> Result<ImageId> {
    let is_enabled = |text: &Option<String>| text.as_deref().and_then(parse::parse_attestation_flag).is_some();
    for (name, is_set) in [
        ("output", args.output.is_some()),
        ("progress=rawjson", progress_mode == "rawjson"),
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
    // buildah itself reads the files and environment variables that `--secret` and `--ssh` name.
    for (name, values) in [("secret", &args.secret), ("ssh", &args.ssh)] {
        request.options.extend(values.iter().map(|value| (name.to_owned(), value.clone())));
    }
    let environment = context::registry_environment();
    // buildah does not run if the named credentials file is missing, so supply an empty one.
    let empty_credentials = environment.names_missing_credentials().then(|| "{}".to_owned());
    request.logins =
        request.credentials_from_helpers(&CredentialFiles::for_environment(&environment))?.or(empty_credentials);
    let output = if request.quiet { Stdio::null() } else { Stdio::inherit() };
    let streams = BuildStreams { input: Stdio::inherit(), output, errors: Stdio::inherit(), wanted: None };
    Ok(node.engine().build_image(&request, streams)?)
}

/// The flags that buildah and BuildKit both accept under the same names.
fn common_builder_options(args: &Build) -> Vec<(String, String)> {
    let arguments = env::resolve_bare_variables(&args.build_arg, env::read_process_variable);
    let repeated_options = [
        ("add-host", &args.add_host),
        ("build-arg", &arguments),
        ("build-context", &args.build_context),
        ("label", &args.label),
        ("security-opt", &args.security_opt),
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
    repeated_options.chain(single_options).map(|(name, value)| (name.to_owned(), value.clone())).collect()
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

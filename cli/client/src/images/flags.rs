//! Converts a Compose `build` section to the flags that `skep build` and `docker build` share.

use std::path::PathBuf;

use anyhow::{Result, anyhow};
use skep_compose::{Project, model};

/// The build context; defaults to the project directory.
#[must_use]
pub fn build_context_path(project: &Project, build: &model::Build) -> String {
    build.context.clone().unwrap_or_else(|| project.directory.display().to_string())
}

/// Rejects build options that `skep build` has no flags for.
fn validate_build(project: &Project, key: &str, build: &model::Build, platform: Option<&String>) -> Result<()> {
    let is_set = |text: &Option<String>| text.as_deref().is_some_and(|text| text != "false");
    let has_both = build.dockerfile_inline.is_some() && build.dockerfile.is_some();
    let is_another =
        !build.platforms.is_empty() && platform.is_some_and(|platform| !build.platforms.contains(platform));
    let refused = [
        ("dockerfile_inline", has_both, "cannot be combined with dockerfile: remove one of them"),
        ("entitlements", !build.entitlements.is_empty(), "build steps cannot be given extra privileges"),
        (
            "no_cache_filter",
            !build.no_cache_filter.is_empty(),
            "the cache cannot be disabled for individual stages: use no_cache",
        ),
        ("platforms", is_another, "must include the service's platform"),
        ("privileged", build.privileged == Some(true), "build steps cannot be given extra privileges"),
        ("provenance", is_set(&build.provenance), "attestations are not supported: remove this key"),
        ("sbom", is_set(&build.sbom), "attestations are not supported: remove this key"),
    ];
    match refused.iter().find(|(_, is_set, _)| *is_set) {
        Some((field, _, reason)) => Err(anyhow!(project.key_error(&["services", key, "build", field], reason))),
        None => Ok(()),
    }
}

/// Formats a build secret as the value of `--secret`.
fn secret_flag_value(project: &Project, key: &str, secret: &model::FileMount) -> Result<String> {
    let id = secret.target.as_deref().unwrap_or(&secret.source);
    let refused = |reason: String| anyhow!(project.key_error(&["services", key, "build", "secrets"], reason));
    match project.secrets.get(&secret.source) {
        Some(model::Blob { file: Some(file), .. }) => Ok(format!("id={id},src={file}")),
        // Variables from `.env` are not in this process's environment.
        Some(model::Blob { environment: Some(name), .. }) if std::env::var_os(name).is_none() => {
            Err(refused(format!("environment variable {name:?} is not set: export it")))
        }
        Some(model::Blob { environment: Some(name), .. }) => Ok(format!("id={id},env={name}")),
        _ => Err(refused(format!("secret {:?} must come from a local file or an environment variable", secret.source))),
    }
}

/// Converts a `build` section to flags, except for the image's name, the context and an inline Dockerfile.
///
/// # Errors
/// A key has no equivalent.
pub fn build_flags(
    project: &Project,
    key: &str,
    build: &model::Build,
    platform: Option<&String>,
) -> Result<Vec<String>> {
    validate_build(project, key, build, platform)?;
    let secrets = build.secrets.iter().map(|secret| secret_flag_value(project, key, secret)).collect::<Result<_>>()?;
    let mut flags = Vec::new();
    let mut push = |flag: &str, values: Vec<String>| {
        flags.extend(values.into_iter().map(|value| format!("--{flag}={value}")));
    };
    let pairs = |pairs: &model::Texts| pairs.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let is = |flag: Option<bool>| if flag == Some(true) { vec!["true".to_owned()] } else { Vec::new() };
    push("tag", build.tags.clone());
    push(
        "build-arg",
        build.args.iter().filter_map(|(name, value)| Some(format!("{name}={}", value.as_ref()?))).collect(),
    );
    push("build-context", pairs(&build.additional_contexts));
    push("label", pairs(&build.labels));
    push("add-host", build.extra_hosts.iter().map(|host| host.replacen('=', ":", 1)).collect());
    push("cache-from", build.cache_from.clone());
    push("cache-to", build.cache_to.clone());
    push("network", build.network.iter().cloned().collect());
    push("target", build.target.iter().cloned().collect());
    push("platform", platform.into_iter().cloned().collect());
    push("shm-size", build.shm_size.iter().map(ToString::to_string).collect());
    push(
        "ssh",
        build.ssh.iter().map(|(id, path)| if path.is_empty() { id.clone() } else { format!("{id}={path}") }).collect(),
    );
    push("secret", secrets);
    push("ulimit", build.ulimits.iter().map(|(name, at)| format!("{name}={}:{}", at.soft, at.hard)).collect());
    push("isolation", build.isolation.iter().filter(|isolation| *isolation != "default").cloned().collect());
    push("no-cache", is(build.no_cache));
    push("pull", is(build.pull));
    if let Some(file) = &build.dockerfile {
        let context = PathBuf::from(build_context_path(project, build));
        // A local context is absolute by now; in a remote context the Dockerfile path stays relative.
        let file = if context.is_absolute() { context.join(file) } else { PathBuf::from(file) };
        push("file", vec![file.display().to_string()]);
    }
    Ok(flags)
}

//! Converts a Compose `build` section to the flags that `skep build` and `docker build` share.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Result, anyhow};
use skep_compose::model::{self, Service};
use skep_compose::{Project, Source};

/// In `additional_contexts`, this prefix names the image of another service.
const SERVICE_PREFIX: &str = "service:";
const IMAGE_PREFIX: &str = "docker-image://";

/// A service to build: its key, its definition and its `build` section.
pub type Buildable<'a> = (&'a str, &'a Service, &'a model::Build);

/// A service, even if its profile is not enabled.
#[must_use]
pub fn find_service<'a>(project: &'a Project, key: &str) -> Option<&'a Service> {
    project.services.get(key).or_else(|| project.inactive.get(key))
}

/// The name of a service's image.
#[must_use]
pub fn image_name(project_name: &str, key: &str, service: &Service) -> String {
    service.image.clone().unwrap_or_else(|| format!("{project_name}-{key}"))
}

/// Those of these services that have a `build` section, each after the services that its `service:` contexts name.
///
/// # Errors
/// Such a context names a service that is not built, or they form a cycle.
pub fn build_order<'a>(project: &'a Project, keys: &[&'a str]) -> Result<Vec<Buildable<'a>>> {
    let mut order = Vec::new();
    keys.iter().try_for_each(|key| add_after_contexts(project, key, &[], &mut order))?;
    Ok(order)
}

fn add_after_contexts<'a>(
    project: &'a Project,
    key: &'a str,
    users: &[&str],
    order: &mut Vec<Buildable<'a>>,
) -> Result<()> {
    let buildable = find_service(project, key).and_then(|service| Some((key, service, service.build.as_ref()?)));
    let reason = match buildable {
        _ if order.iter().any(|(other, ..)| *other == key) => return Ok(()),
        Some(_) if users.contains(&key) => "is part of a cycle",
        Some(buildable @ (_, _, build)) => {
            let mut needed = build.additional_contexts.values().filter_map(|it| it.strip_prefix(SERVICE_PREFIX));
            needed.try_for_each(|other| add_after_contexts(project, other, &[users, &[key]].concat(), order))?;
            order.push(buildable);
            return Ok(());
        }
        None => "names no service with a build section",
    };
    let Some(user) = users.last() else { return Ok(()) };
    Err(anyhow!(
        project.key_error(&["services", user, "build", "additional_contexts"], format!("service:{key} {reason}"))
    ))
}

/// The IDs of the images that have just been built, by name.
#[derive(Debug, Default)]
pub struct BuiltIds(pub BTreeMap<String, String>);

impl BuiltIds {
    /// Replaces these images' names in `--build-context` with their IDs, so that no builder looks for them in a registry.
    #[must_use]
    pub fn pin_contexts(&self, flags: &[String]) -> Vec<String> {
        let pin = |flag: &String| {
            let (start, name) = flag.split_once(IMAGE_PREFIX).filter(|_| flag.starts_with("--build-context="))?;
            Some(format!("{start}{IMAGE_PREFIX}{}", self.0.get(name)?))
        };
        flags.iter().map(|flag| pin(flag).unwrap_or_else(|| flag.clone())).collect()
    }
}

/// The variables that a build's secrets name. They may come from `.env`, so the builder's own environment need not have them.
#[must_use]
pub fn secret_variables(project: &Project, build: &model::Build) -> BTreeMap<String, String> {
    let variable = |secret: &model::FileMount| {
        let definition = project.secrets.get(&secret.source)?;
        match project.secret_or_config_source("secrets", &secret.source, definition).ok()? {
            Source::Text(value) => Some((definition.environment.clone()?, value)),
            Source::External | Source::File(_) => None,
        }
    };
    build.secrets.iter().filter_map(variable).collect()
}

/// The build context; defaults to the project directory.
#[must_use]
pub fn build_context_path(project: &Project, build: &model::Build) -> String {
    build.context.clone().unwrap_or_else(|| project.directory.display().to_string())
}

/// Rejects build options that `skep build` has no flags for.
fn validate_build(project: &Project, service_key: &str, build: &model::Build, platform: Option<&String>) -> Result<()> {
    let is_set = |text: &Option<String>| text.as_deref().is_some_and(|text| text != "false");
    let has_both = build.dockerfile_inline.is_some() && build.dockerfile.is_some();
    let is_platform_unlisted =
        !build.platforms.is_empty() && platform.is_some_and(|platform| !build.platforms.contains(platform));
    let unsupported_options = [
        ("dockerfile_inline", has_both, "cannot be combined with dockerfile: remove one of them"),
        ("entitlements", !build.entitlements.is_empty(), "build steps cannot be given extra privileges"),
        (
            "no_cache_filter",
            !build.no_cache_filter.is_empty(),
            "the cache cannot be disabled for individual stages: use no_cache",
        ),
        ("platforms", is_platform_unlisted, "must include the service's platform"),
        ("privileged", build.privileged == Some(true), "build steps cannot be given extra privileges"),
        ("provenance", is_set(&build.provenance), "attestations are not supported: remove this key"),
        ("sbom", is_set(&build.sbom), "attestations are not supported: remove this key"),
    ];
    match unsupported_options.iter().find(|(_, is_set, _)| *is_set) {
        Some((field, _, reason)) => Err(anyhow!(project.key_error(&["services", service_key, "build", field], reason))),
        None => Ok(()),
    }
}

/// Formats a build secret as the value of `--secret`.
fn secret_flag_value(project: &Project, service_key: &str, secret: &model::FileMount) -> Result<String> {
    let id = secret.target.as_deref().unwrap_or(&secret.source);
    let secret_error =
        |reason: String| anyhow!(project.key_error(&["services", service_key, "build", "secrets"], reason));
    match project.secrets.get(&secret.source) {
        Some(model::Blob { file: Some(file), .. }) => Ok(format!("id={id},src={file}")),
        Some(definition @ model::Blob { environment: Some(name), .. }) => {
            project.secret_or_config_source("secrets", &secret.source, definition)?;
            Ok(format!("id={id},env={name}"))
        }
        _ => Err(secret_error(format!(
            "secret {:?} must come from a local file or an environment variable",
            secret.source
        ))),
    }
}

/// Converts a `build` section to flags, except for the image's name, the context and an inline Dockerfile. Images are named after
/// `project_name`.
///
/// # Errors
/// A key of the `build` section has no equivalent flag.
pub fn build_flags(
    project: &Project,
    project_name: &str,
    service_key: &str,
    build: &model::Build,
    platform: Option<&String>,
) -> Result<Vec<String>> {
    validate_build(project, service_key, build, platform)?;
    let secrets =
        build.secrets.iter().map(|secret| secret_flag_value(project, service_key, secret)).collect::<Result<_>>()?;
    let mut flags = Vec::new();
    let mut push_flag = |flag: &str, values: Vec<String>| {
        flags.extend(values.into_iter().map(|value| format!("--{flag}={value}")));
    };
    let format_pairs = |key_value_pairs: &model::Texts| {
        key_value_pairs.iter().map(|(name, value)| format!("{name}={value}")).collect()
    };
    let bool_values = |flag: Option<bool>| if flag == Some(true) { vec!["true".to_owned()] } else { Vec::new() };
    push_flag("tag", build.tags.clone());
    push_flag(
        "build-arg",
        build.args.iter().filter_map(|(name, value)| Some(format!("{name}={}", value.as_ref()?))).collect(),
    );
    let format_context = |(name, location): (&String, &String)| match location
        .strip_prefix(SERVICE_PREFIX)
        .and_then(|key| Some((key, find_service(project, key)?)))
    {
        Some((key, service)) => format!("{name}={IMAGE_PREFIX}{}", image_name(project_name, key, service)),
        None => format!("{name}={location}"),
    };
    push_flag("build-context", build.additional_contexts.iter().map(format_context).collect());
    push_flag("label", format_pairs(&build.labels));
    push_flag("add-host", build.extra_hosts.iter().map(|host| host.replacen('=', ":", 1)).collect());
    push_flag("cache-from", build.cache_from.clone());
    push_flag("cache-to", build.cache_to.clone());
    push_flag("network", build.network.iter().cloned().collect());
    push_flag("target", build.target.iter().cloned().collect());
    push_flag("platform", platform.into_iter().cloned().collect());
    push_flag("shm-size", build.shm_size.iter().map(ToString::to_string).collect());
    push_flag(
        "ssh",
        build.ssh.iter().map(|(id, path)| if path.is_empty() { id.clone() } else { format!("{id}={path}") }).collect(),
    );
    push_flag("secret", secrets);
    push_flag(
        "ulimit",
        build.ulimits.iter().map(|(name, limit)| format!("{name}={}:{}", limit.soft, limit.hard)).collect(),
    );
    push_flag("isolation", build.isolation.iter().filter(|isolation| *isolation != "default").cloned().collect());
    push_flag("no-cache", bool_values(build.no_cache));
    push_flag("pull", bool_values(build.pull));
    if let Some(file) = &build.dockerfile {
        let context = PathBuf::from(build_context_path(project, build));
        // Resolve the Dockerfile path against a local build context, whose path is already absolute. For a remote build context, the
        // Dockerfile path stays relative.
        let file = if context.is_absolute() { context.join(file) } else { PathBuf::from(file) };
        push_flag("file", vec![file.display().to_string()]);
    }
    Ok(flags)
}

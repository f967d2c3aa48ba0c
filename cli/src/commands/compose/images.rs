//! Builds, pulls and pushes the images of a Compose project. Builds go through `skep build`.

use std::ffi::OsString;
use std::{fs, iter};

use anyhow::{Context, Error, Result, anyhow, bail};
use skep_client::images::{self, BuiltIds, build_context_path};
use skep_compose::model::{self, Service};
use skep_compose::{ImagePolicy, Project, Warning};
use skep_engine::host::compose::service_image_name;
use skep_engine::host::images::{PlatformChoice, PullPolicy};
use skep_image::{ImageId, Platform, Reference};
use tempfile::NamedTempFile;

use super::project::print_warnings;
use super::style;
use crate::args::compose::{Build, Pull, Push};
use crate::args::deprecated::ContentTrust;
use crate::args::image::Push as OfImage;
use crate::args::{Command, usage};
use crate::commands::image;
use crate::context::Node;
use crate::{defaults, failure};

/// Command-line options for building and pulling a project's images before it starts.
#[derive(Debug, Default)]
pub(super) struct ImageOptions<'a> {
    /// Build every service that has a `build` section.
    pub(super) builds: bool,
    /// Build no service.
    pub(super) never_builds: bool,
    /// A pull policy that overrides those of the services.
    pub(super) pull: Option<&'a str>,
    pub(super) pulls_quietly: bool,
    pub(super) builds_quietly: bool,
}

/// Implements `skep compose build`.
pub(super) fn build_project_images(node: &Node, project: &Project, args: &Build) -> Result<i32> {
    let boolean_flags = [("--no-cache", args.no_cache), ("--pull", args.pull), ("--quiet", args.quiet)];
    let mut extra_flags: Vec<String> =
        boolean_flags.iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| (*flag).to_owned()).collect();
    extra_flags.extend(args.build_arg.iter().map(|text| format!("--build-arg={text}")));
    extra_flags.extend(args.memory.iter().map(|size| format!("--memory={size}")));
    extra_flags.extend(args.ssh.iter().map(|agent| format!("--ssh={agent}")));
    build_services(node, project, &project.select_services(&args.services, args.with_dependencies)?, &extra_flags)?;
    if !args.push {
        return Ok(0);
    }
    let push = Push {
        ignore_push_failures: false,
        include_deps: args.with_dependencies,
        quiet: args.quiet,
        services: args.services.clone(),
    };
    push_project_images(node, project, &push)
}

/// `compose push`: pushes the images of services that have both `build` and `image`.
pub(super) fn push_project_images(node: &Node, project: &Project, args: &Push) -> Result<i32> {
    for key in project.select_services(&args.services, args.include_deps).map_err(|error| anyhow!(error))? {
        let Some(Service { image: Some(name), build: Some(build), .. }) = project.services.get(key) else {
            eprintln!(" {key}  Skipped");
            continue;
        };
        for image in iter::once(name).chain(&build.tags) {
            let push_args = OfImage {
                all_tags: false,
                to_host: false,
                content_trust: ContentTrust { disable_content_trust: None },
                platform: None,
                quiet: args.quiet || style::is_quiet(),
                image: image.clone(),
            };
            match image::push::push_images(node, &push_args) {
                Err(error) if args.ignore_push_failures => {
                    eprintln!("Pushing {key}: {}", failure::format_error_chain(&error));
                }
                push_result => _ = push_result?,
            }
        }
    }
    Ok(0)
}

/// Implements `skep compose pull`.
pub(super) fn pull_project_images(node: &Node, project: &Project, args: &Pull) -> Result<i32> {
    let mut exit_code = 0;
    for key in project.select_services(&args.services, args.include_deps)? {
        let Some(service @ Service { image: Some(image), .. }) = project.services.get(key) else { continue };
        let platform = PlatformChoice::read(service.platform.as_deref())?;
        let policy =
            args.policy.as_deref().map_or_else(|| ImagePolicy::of(service), |name| ImagePolicy::read(name).map(Some));
        let skips_pull = match policy.map_err(Error::msg)? {
            _ if args.ignore_buildable && service.build.is_some() => true,
            Some(ImagePolicy::Never | ImagePolicy::Build) => true,
            Some(ImagePolicy::Missing) => {
                !is_latest(image) && node.engine().has_image(image, &platform, PullPolicy::Missing)?
            }
            _ => false,
        };
        if skips_pull {
            continue;
        }
        let Err(error) = pull_image(node, image, &platform, args.quiet) else { continue };
        eprintln!("{}", failure::to_printable_failure(&error).message);
        if service.build.is_some() {
            eprintln!(
                "The image of {key} can be built: run `skep compose build {key}`, or pull with --ignore-buildable"
            );
        }
        exit_code = i32::from(!args.ignore_pull_failures);
    }
    Ok(exit_code)
}

/// Whether the name means `latest`. As in Docker Compose, `pull` never takes that tag for present.
fn is_latest(image: &str) -> bool {
    image.parse::<Reference>().is_ok_and(|name| name.digest().is_none() && name.tag().is_none_or(|tag| tag == "latest"))
}

fn pull_image(node: &Node, image: &str, platform: &PlatformChoice, is_quiet: bool) -> Result<()> {
    image::pull::pull_image_for_container(node, image, platform, is_quiet || style::is_quiet())
}

/// Pulls the images of `services` as their pull policies require, and then builds those that are still missing. So a name that the
/// registry has means the registry's image, as in Docker Compose.
pub(super) fn ensure_images(
    node: &Node,
    project: &Project,
    services: &[&str],
    image_options: &ImageOptions<'_>,
) -> Result<()> {
    let services: Vec<(&str, &Service)> =
        services.iter().filter_map(|key| Some((*key, project.services.get(*key)?))).collect();
    let can_be_built = |image: &str| {
        services.iter().any(|(key, service)| service.build.is_some() && service_image_name(project, key) == image)
    };
    let pull_if_needed = |image: &str, platform: &PlatformChoice, policy: ImagePolicy| {
        let policy = effective_pull_policy(node, image, policy)?;
        if policy == PullPolicy::Never || node.engine().has_image(image, platform, policy)? {
            return Ok(());
        }
        match pull_image(node, image, platform, image_options.pulls_quietly) {
            Err(error) if can_be_built(image) => {
                print_warnings(&[format!("{image} was not pulled: {}", failure::format_error_chain(&error))]);
                Ok(())
            }
            result => result,
        }
    };
    for (_, service) in &services {
        if let Some(image) = &service.image {
            pull_if_needed(
                image,
                &PlatformChoice::read(service.platform.as_deref())?,
                service_pull_policy(service, image_options)?,
            )?;
        }
        for image in
            service.volumes.iter().filter(|mount| mount.r#type == "image").filter_map(|mount| mount.source.as_ref())
        {
            pull_if_needed(image, &PlatformChoice::default(), ImagePolicy::Missing)?;
        }
    }
    let mut to_build = Vec::new();
    for (key, service) in services.iter().filter(|(_, service)| service.build.is_some() && !image_options.never_builds)
    {
        let (image, platform) = (service_image_name(project, key), PlatformChoice::read(service.platform.as_deref())?);
        if service_pull_policy(service, image_options)? == ImagePolicy::Build
            || !node.engine().has_image(&image, &platform, PullPolicy::Missing)?
        {
            to_build.push(*key);
        }
    }
    build_services(node, project, &to_build, image_options.builds_quietly.then(|| "--quiet".to_owned()).as_slice())
}

/// Builds those of the services that have a `build` section, after the services that their `service:` contexts name.
fn build_services(node: &Node, project: &Project, keys: &[&str], extra_flags: &[String]) -> Result<()> {
    let mut built = BuiltIds::default();
    for (key, service, build) in images::build_order(project, keys)? {
        let name = images::image_name(&project.name, key, service);
        let flags = [built.pin_contexts(&build_flags(project, key, build)?), extra_flags.to_vec()].concat();
        let id = build_service_image(node, project, key, build, flags)?;
        built.0.extend(id.map(|id| (name, id.to_string())));
    }
    Ok(())
}

/// The pull policy of a service; the command-line flag takes precedence.
fn service_pull_policy(service: &Service, image_options: &ImageOptions<'_>) -> Result<ImagePolicy> {
    let policy = match image_options.pull {
        _ if image_options.builds && service.build.is_some() => Ok(Some(ImagePolicy::Build)),
        Some(name) => ImagePolicy::read(name).map(Some),
        None => ImagePolicy::of(service),
    };
    Ok(policy.map_err(Error::msg)?.unwrap_or(ImagePolicy::Missing))
}

/// Converts a Compose pull policy to the engine's, taking the age of the local image into account.
fn effective_pull_policy(node: &Node, image: &str, policy: ImagePolicy) -> Result<PullPolicy> {
    Ok(match policy {
        ImagePolicy::Always => PullPolicy::Always,
        ImagePolicy::After(max_age) if node.engine().is_stale(image, max_age)? => PullPolicy::Always,
        ImagePolicy::Missing | ImagePolicy::After(_) => PullPolicy::Missing,
        ImagePolicy::Never | ImagePolicy::Build => PullPolicy::Never,
    })
}

/// Builds a service's image by running `skep build` with equivalent flags.
fn build_service_image(
    node: &Node,
    project: &Project,
    service_key: &str,
    build: &model::Build,
    flags: Vec<String>,
) -> Result<Option<ImageId>> {
    let variables = images::secret_variables(project, build);
    let argv = flags.into_iter().chain(style::progress_mode().map(|mode| format!("--progress={mode}")));
    print_warnings(multi_platform_warning(project, service_key, build).as_slice());
    // The temporary file lives until the build ends; the build context is not modified.
    let inline_dockerfile = build.dockerfile_inline.as_deref().map(write_inline_dockerfile).transpose()?;
    let argv = argv.chain(inline_dockerfile.iter().map(|file| format!("--file={}", file.path().display())));
    let context = build_context_path(project, build);
    let line = ["skep", "build"].map(str::to_owned).into_iter().chain(argv).chain(["--".to_owned(), context]);
    match usage::parse_command_line(&line.map(OsString::from).collect::<Vec<_>>()) {
        Ok(mut cli) => {
            cli.command.as_mut().map_or(Ok(()), defaults::fill_unset_flags)?;
            match cli.command {
                Some(Command::Build(args)) => {
                    image::build::build_with_variables(node, &args, &|name| variables.get(name).cloned())
                }
                _ => bail!(
                    "the build section of service {service_key:?} is not read as `skep build`: report this as a bug"
                ),
            }
        }
        Err(usage_error) => {
            bail!(
                "correct the build section of service {service_key:?}, which `skep build` refuses: {}",
                usage_error.message.lines().next().unwrap_or_default()
            )
        }
    }
}

/// Writes an inline Dockerfile to a temporary file.
fn write_inline_dockerfile(text: &str) -> Result<NamedTempFile> {
    let file = NamedTempFile::new().context("cannot create a temporary file")?;
    fs::write(file.path(), text).with_context(|| format!("cannot write {}", file.path().display()))?;
    Ok(file)
}

/// The platform to build for: the service's, or else the host's if the build lists it, or else the first one listed.
fn select_build_platform<'a>(project: &'a Project, service_key: &str, build: &'a model::Build) -> Option<&'a String> {
    let runs_on_host =
        |text: &&String| text.parse::<Platform>().is_ok_and(|platform| Platform::host().can_run_image_for(&platform));
    let requested_platform = project.services.get(service_key).and_then(|service| service.platform.as_ref());
    let pick_listed_platform = || build.platforms.iter().find(runs_on_host).or_else(|| build.platforms.first());
    requested_platform.filter(|text| !text.is_empty()).or_else(pick_listed_platform)
}

/// Warns that only one image is built when the file lists several platforms.
fn multi_platform_warning(compose_project: &Project, key: &str, build: &model::Build) -> Option<Warning> {
    let selected_platform = select_build_platform(compose_project, key, build).filter(|_| build.platforms.len() > 1)?;
    let message = format!(
        "only the image for {selected_platform} is built: build others by `skep build --platform`, each with its own tag"
    );
    Some(compose_project.warning(&["services", key, "build", "platforms"], message))
}

/// Converts a `build` section to flags of `skep build`.
fn build_flags(project: &Project, service_key: &str, build: &model::Build) -> Result<Vec<String>> {
    let platform = select_build_platform(project, service_key, build);
    let name = images::find_service(project, service_key).map(|it| images::image_name(&project.name, service_key, it));
    let flags = images::build_flags(project, &project.name, service_key, build, platform)?;
    Ok(name.map(|name| format!("--tag={name}")).into_iter().chain(flags).collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use skep_compose::{Environment, Request, load};

    use super::*;

    /// The project `shop`, whose service `app` has these keys.
    pub(crate) fn project(keys: &str) -> Project {
        let text =
            format!("services:\n  app:\n    {keys}\nsecrets:\n  key: {{file: ./key}}\n  far: {{external: true}}\n");
        let request = Request {
            files: vec!["/srv/compose.yaml".into()],
            directory: "/srv".into(),
            name: Some("shop".to_owned()),
            environment: Environment::new(),
            env_files: Vec::new(),
            profiles: Vec::new(),
            services: Vec::new(),
            is_raw: false,
            read: &|path| match path.ends_with("compose.yaml") {
                true => Ok(text.clone()),
                false => Err(std::io::ErrorKind::NotFound.into()),
            },
        };
        load(&request).unwrap().project
    }

    fn flags_for(project: &Project) -> Result<Vec<String>> {
        build_flags(project, "app", project.services["app"].build.as_ref().unwrap())
    }

    /// The flags for a service with these build settings.
    fn flags(keys: &str) -> Result<Vec<String>> {
        flags_for(&project(&format!("build: {{{keys}}}")))
    }

    #[test]
    fn compose_build_keys_become_build_flags() {
        for (keys, expected) in [
            (
                "context: ./app, dockerfile: Dockerfile.prod, args: {A: b c, UNSET: }, no_cache: true",
                &["--build-arg=A=b c", "--no-cache=true", "--file=/srv/app/Dockerfile.prod"][..],
            ),
            ("dockerfile: Other", &["--file=/srv/Other"][..]),
            ("context: \"https://a/b.git\", dockerfile: Other", &["--file=Other"][..]),
            (
                "context: ., secrets: [key, {source: key, target: other}], ulimits: {nofile: 5}, provenance: false",
                &["--secret=id=key,src=/srv/key", "--secret=id=other,src=/srv/key", "--ulimit=nofile=5:5"][..],
            ),
        ] {
            assert_eq!(flags(keys).unwrap(), [&["--tag=shop-app"][..], expected].concat(), "{keys}");
        }
    }

    #[test]
    fn compose_build_selects_one_platform_and_warns_about_others() {
        let host_platform = format!("linux/{}", skep_common::host_architecture());
        for (keys, expected, is_warned) in [
            ("build: .".to_owned(), None, false),
            ("build: .\n    platform: linux/riscv64".to_owned(), Some("linux/riscv64"), false),
            (format!("build: {{platforms: [linux/riscv64, {host_platform}]}}"), Some(host_platform.as_str()), true),
            ("build: {platforms: [linux/riscv64, linux/s390x]}".to_owned(), Some("linux/riscv64"), true),
        ] {
            let project = project(&keys);
            let expected = expected.map(|platform| format!("--platform={platform}"));
            let args = flags_for(&project).unwrap();
            assert_eq!(args.iter().find(|arg| arg.starts_with("--platform")), expected.as_ref(), "{keys}");
            let warning = multi_platform_warning(&project, "app", project.services["app"].build.as_ref().unwrap());
            assert_eq!(warning.is_some(), is_warned, "{keys}");
        }
        let error = flags_for(&project("build: {platforms: [linux/s390x]}\n    platform: linux/arm64")).unwrap_err();
        let expected = "/srv/compose.yaml:3: services.app.build.platforms: must include the service's platform";
        assert!(error.to_string().starts_with(expected), "{error}");
    }

    #[test]
    fn unsupported_compose_build_keys_are_rejected_with_line_number() {
        for (keys, expected) in [
            (
                "dockerfile: Other, dockerfile_inline: FROM a",
                "/srv/compose.yaml:3: services.app.build.dockerfile_inline: cannot be combined with dockerfile",
            ),
            ("context: ., privileged: true", "/srv/compose.yaml:3: services.app.build.privileged: build steps"),
            ("context: ., sbom: true", "/srv/compose.yaml:3: services.app.build.sbom: attestations are not supported"),
            (
                "context: ., no_cache_filter: a",
                "/srv/compose.yaml:3: services.app.build.no_cache_filter: the cache cannot be disabled",
            ),
            (
                "context: ., secrets: [far]",
                "/srv/compose.yaml:3: services.app.build.secrets: secret \"far\" must come from",
            ),
        ] {
            let error = flags(keys).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}

//! Images: build, pull, list, inspect, tag, remove, prune, save, load, history, push, search.

mod archive;
mod build;
mod buildkit;
mod commit;
mod complete_archive;
pub(crate) mod compressed;
mod distribution;
mod history;
pub(crate) mod layer_usage;
mod list;
mod manifests;
mod registry;
pub mod words;

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use skep_common::blocking::try_blocking;
use skep_image::{
    Image, ImageConfig, ImageId, Platform, Progress, PullOptions, Pulled, Reference, Removed, StoreError,
};
use skep_runtime::Subject;
use skep_runtime::asynchronous::image_events::{log_removal_events, pull_and_log_event};

pub use self::archive::{LoadImages, SaveImages};
pub use self::build::{BuildAccess, BuildImage, CancellationToken};
pub use self::commit::{CommitContainer, ImportImage};
pub use self::distribution::Distribution;
pub use self::list::ListImages;
pub use self::registry::SearchImages;
use crate::convert::container::to_go_set;
use crate::docker::create::HealthConfig;
use crate::docker::image as docker;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::Filters;
use crate::time::{parse_time_arg, rfc3339};
#[doc(hidden)]
pub use complete_archive::require_complete_archive;
pub(crate) use compressed::decompress_archive;
#[doc(hidden)]
pub use compressed::decompress_verified_archive;
pub use skep_builder::{BuildProgress, BuildSecret, BuildStep, StepCount, StepOutput};
pub use skep_buildkit::{BuildKit, BuildPlace, BuildRelay, BuildResult, BuildSession, BuildTarget};

/// When to pull the image for a new container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PullPolicy {
    /// Always pull.
    Always,
    /// Pull if the image is not local.
    #[default]
    Missing,
    /// Never pull.
    Never,
}

impl PullPolicy {
    /// Parses Docker's name for the policy.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if the name is unknown.
    pub fn read(text: &str) -> Result<Self> {
        match text {
            "always" => Ok(Self::Always),
            "missing" | "" => Ok(Self::Missing),
            "never" => Ok(Self::Never),
            invalid_policy => Err(Error::bad_argument(format!(
                "invalid pull option: '{invalid_policy}': must be one of \"always\", \"missing\" or \"never\""
            ))),
        }
    }
}

/// The required platform of an image.
#[derive(Debug, Clone, Default)]
pub struct PlatformChoice(Option<Platform>);

impl PlatformChoice {
    /// Parses `OS[/ARCHITECTURE[/VARIANT]]`; without a value, no platform is required.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if the platform is invalid.
    pub fn read(text: Option<&str>) -> Result<Self> {
        let parse_platform = |text: &str| {
            let host_platform = Platform::host();
            let os = text.split('/').next().unwrap_or_default();
            if !os.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte)) {
                return Err(Error::bad_argument(format!(
                    "invalid platform {text:?}: {os:?} is an invalid OS component"
                )));
            }
            let architectures = ["x86_64", "aarch64", "arm", "i386", "ppc64le", "riscv64", "s390x"]
                .map(skep_common::to_go_architecture);
            // Docker's clients may name only the operating system, or only the architecture.
            let text = match text {
                "linux" | "windows" | "darwin" | "macos" | "freebsd" => {
                    format!("{text}/{}", host_platform.architecture)
                }
                _ if architectures.contains(&skep_common::to_go_architecture(text)) => {
                    format!("{}/{text}", host_platform.os)
                }
                _ => text.to_owned(),
            };
            text.parse::<Platform>().map_err(|error| Error::bad_argument(error.to_string()))
        };
        Ok(Self(text.filter(|text| !text.is_empty()).map(parse_platform).transpose()?))
    }

    /// Rejects an image that does not match the requested platform. If none was requested, a mismatch with the host
    /// only returns a warning.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the image does not match the requested platform.
    pub fn check(&self, name: &str, image: &Image) -> Result<Option<String>> {
        let variant = image.variant.clone().filter(|variant| !variant.is_empty());
        let image_platform = Platform { os: image.os.clone(), architecture: image.architecture.clone(), variant };
        let matches_platform = |requested_platform: &Platform| {
            image
                .listed_for
                .iter()
                .chain([&image_platform])
                .any(|platform| requested_platform.can_run_image_for(platform))
        };
        let host = Platform::host();
        match &self.0 {
            Some(requested_platform) if !matches_platform(requested_platform) => Err(Error::not_found(format!(
                "image with reference {name} was found but its platform ({image_platform}) does not match the specified \
                 platform ({requested_platform})"
            ))),
            None if !host.can_run_image_for(&image_platform) => Ok(Some(format!(
                "The requested image's platform ({image_platform}) does not match the detected host platform ({host}) and no \
                 specific platform was requested"
            ))),
            _ => Ok(None),
        }
    }

    /// Rejects an image that does not match the requested platform. If none was requested, any image passes.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the image does not match the requested platform.
    pub(crate) fn require_requested_platform(&self, name: &str, image: &Image) -> Result<()> {
        match self.0 {
            Some(_) => self.check(name, image).map(drop),
            None => Ok(()),
        }
    }

    /// Applies this platform to pull options.
    pub fn apply(&self, options: &mut PullOptions) {
        if let Some(platform) = &self.0 {
            options.platform = platform.clone();
        }
    }
}

/// Selects the images to prune.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PruneImages {
    /// The filters `dangling`, `until`, `label` and `label!`. If `dangling` is unset or true, only untagged images are pruned.
    pub filters: Filters,
}

/// The result of an image prune.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PrunedImages {
    /// The names, images and layers that were removed.
    pub images_deleted: Vec<docker::Deleted>,
    /// Bytes reclaimed.
    pub space_reclaimed: u64,
}

impl PruneImages {
    /// Validates the filters; returns whether all unused images are removed, not only dangling ones.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if a filter is invalid.
    pub fn all(&self) -> Result<bool> {
        self.filters.reject_unknown_keys(&["dangling", "until", "label", "label!"])?;
        Ok(self.filters.flag("dangling")? == Some(false))
    }
}

impl Engine {
    /// Whether the local image can be used for a container without a pull.
    ///
    /// # Errors
    /// The policy is [`PullPolicy::Never`], and the image is missing or for another platform.
    pub fn has_image(&self, name: &str, platform: &PlatformChoice, policy: PullPolicy) -> Result<bool> {
        if policy == PullPolicy::Always {
            return Ok(false);
        }
        let platform_check = match self.runtime()?.images().resolve(name) {
            Ok(image) => platform.check(name, &image).map(drop),
            Err(StoreError::NotFound { .. }) if policy == PullPolicy::Missing => return Ok(false),
            Err(error) => Err(error.into()),
        };
        match platform_check {
            Ok(()) => Ok(true),
            Err(error) if policy == PullPolicy::Missing && error.kind() == crate::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether the image is local and has not been checked against its registry within `max_age`.
    ///
    /// # Errors
    /// The images cannot be read.
    pub fn is_stale(&self, name: &str, max_age: Duration) -> Result<bool> {
        let runtime = self.runtime()?;
        let image = match runtime.images().resolve(name) {
            Ok(image) => image,
            Err(StoreError::NotFound { .. }) => return Ok(false),
            Err(error) => return Err(error.into()),
        };
        let checked_at = runtime.images().last_checked_at(&image.id);
        Ok(checked_at.is_none_or(|checked_at| {
            // If the last registry check is dated in the future, its age is unknown, so the image counts as stale.
            Duration::try_from(Timestamp::now().duration_since(checked_at)).ok().is_none_or(|elapsed| elapsed > max_age)
        }))
    }

    /// Pulls an image and reports each step to `progress`.
    ///
    /// # Errors
    /// A registry error, or the image cannot be stored; [`crate::ErrorKind::Unavailable`] if a retry may succeed.
    pub async fn pull_image(
        &self,
        reference: &Reference,
        options: &PullOptions,
        progress: &dyn Progress,
    ) -> Result<Pulled> {
        let engine = self.clone();
        let runtime = try_blocking(move || engine.runtime()).await?;
        Ok(pull_and_log_event(&runtime, reference, options, progress).await?)
    }

    /// Returns an image's details.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the image does not exist or is for another platform.
    pub fn inspect_image(&self, name: &str, platform: &PlatformChoice) -> Result<docker::Image> {
        let runtime = self.runtime()?;
        let image = runtime.images().resolve(name)?;
        platform.require_requested_platform(name, &image)?;
        Ok(to_docker_image(&image, runtime.images().last_checked_at(&image.id)))
    }

    /// Gives an image another name.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the image does not exist, or [`crate::ErrorKind::BadArgument`] for an invalid name or an ambiguous
    /// ID prefix.
    pub fn tag_image(&self, name: &str, target: &Reference) -> Result<()> {
        let runtime = self.runtime()?;
        runtime.images().tag(name, target)?;
        if let Ok(image) = runtime.images().resolve(&target.familiar_reference()) {
            runtime.journal().record_image_event(
                "tag",
                &image.id.to_string(),
                &target.familiar_reference(),
                &image.config.labels,
            );
        }
        Ok(())
    }

    /// Untags an image, and removes it if that was its last name.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the image is missing or for another platform; [`crate::ErrorKind::Conflict`] if a container uses
    /// it.
    pub fn remove_image(&self, name: &str, force: bool, platform: &PlatformChoice) -> Result<Vec<docker::Deleted>> {
        let runtime = self.runtime()?;
        // Ignore resolution errors, so that a corrupt image can be removed too.
        let resolved_images: Vec<Image> = runtime.images().resolve(name).into_iter().collect();
        resolved_images.iter().try_for_each(|image| platform.require_requested_platform(name, image))?;
        let removals = runtime.images().remove(name, force, &|image| runtime.image_users(image))?;
        log_removal_events(&runtime, &resolved_images, &removals);
        Ok(removals.into_iter().map(to_docker_deleted).collect())
    }

    /// Like [`Self::prune_images`], but keeps the images for which `should_keep` returns true.
    pub(crate) fn prune_images_except(
        &self,
        request: &PruneImages,
        should_keep: Option<&dyn Fn(&Image) -> bool>,
    ) -> Result<PrunedImages> {
        let prune_all = request.all()?;
        let runtime = self.runtime()?;
        let now = Timestamp::now();
        let created_before =
            request.filters.values("until").first().map(|text| parse_time_arg(text, now)).transpose()?;
        let all_images = runtime.images().list()?;
        let matches_filters = |image: &Image| {
            created_before
                .is_none_or(|created_before| image.created.is_some_and(|created_at| created_at < created_before))
                && request.filters.matches_label_filters(&image.config.labels)
                && !should_keep.is_some_and(|should_keep| should_keep(image))
        };
        // A damaged image has no metadata, so it is pruned only if no filter needs any.
        let has_no_filters = should_keep.is_none()
            && ["until", "label", "label!"].iter().all(|key| request.filters.values(key).is_empty());
        let matches_filters =
            |id: &ImageId| has_no_filters || all_images.iter().any(|image| image.id == *id && matches_filters(image));
        let layers = all_images.iter().flat_map(|image| &image.layers);
        let layer_sizes: Vec<(String, u64)> = layers.map(|layer| (layer.diff_id.to_string(), layer.size)).collect();
        let removed =
            runtime.images().prune_matching_images(prune_all, &matches_filters, &|image| runtime.image_users(image))?;
        log_removal_events(&runtime, &all_images, &removed);
        let removed_size = |removed: &Removed| match removed {
            Removed::Deleted(id) => layer_sizes.iter().find(|(diff_id, _)| diff_id == id).map(|(_, size)| *size),
            Removed::Untagged(_) => None,
        };
        let space_reclaimed = removed.iter().filter_map(removed_size).sum();
        runtime.journal().pruned(Subject::Image, space_reclaimed);
        Ok(PrunedImages { images_deleted: removed.into_iter().map(to_docker_deleted).collect(), space_reclaimed })
    }
}

fn to_docker_deleted(removed: Removed) -> docker::Deleted {
    match removed {
        Removed::Untagged(name) => docker::Deleted::Untagged(name),
        Removed::Deleted(id) => docker::Deleted::Deleted(id),
    }
}

fn to_docker_image(image: &Image, checked_at: Option<Timestamp>) -> docker::Image {
    let digests = image.repo_digests.iter().filter_map(format_repo_digest).collect();
    docker::Image {
        id: image.id.to_string(),
        parent: image.parent.map(|id| id.to_string()).unwrap_or_default(),
        repo_tags: image
            .references
            .iter()
            .filter(|name| name.tag().is_some())
            .map(Reference::familiar_reference)
            .collect(),
        repo_digests: digests,
        created: rfc3339(image.created),
        author: image.author.clone().unwrap_or_default(),
        comment: image.history.last().and_then(|history_entry| history_entry.comment.clone()).unwrap_or_default(),
        config: to_docker_config(&image.config),
        architecture: image.architecture.clone(),
        variant: Some(image.variant.clone().unwrap_or_default()),
        os: image.os.clone(),
        size: i64::try_from(image.size).unwrap_or(i64::MAX),
        graph_driver: serde_json::Map::from_iter([
            ("Name".to_owned(), "overlay".into()),
            ("Data".to_owned(), serde_json::Value::Null),
        ]),
        root_fs: docker::RootFs {
            kind: "layers".to_owned(),
            layers: image.layers.iter().map(|layer| layer.diff_id.to_string()).collect(),
        },
        // Docker Compose uses `LastTagTime` to decide whether to check the registry again.
        metadata: docker::Metadata { last_tag_time: rfc3339(checked_at) },
        descriptor: Some(docker::Descriptor {
            digest: image.manifest.as_ref().map(ToString::to_string),
            ..docker::Descriptor::default()
        }),
        ..docker::Image::default()
    }
}

/// Formats a reference as repository and digest, such as `nginx@sha256:…`.
fn format_repo_digest(name: &Reference) -> Option<String> {
    name.digest().map(|digest| format!("{}@{digest}", name.familiar_name()))
}

fn to_docker_config(config: &ImageConfig) -> docker::Config {
    let to_optional_list = |items: &[String]| Some((!items.is_empty()).then(|| items.to_vec()));
    let to_name_set = |names: &[String]| Some((!names.is_empty()).then(|| to_go_set(names)));
    let health_config = config.healthcheck.as_ref().map(|check| HealthConfig {
        test: Some(check.test.clone()),
        interval: Some(check.interval_ns),
        timeout: Some(check.timeout_ns),
        start_period: Some(check.start_period_ns),
        start_interval: Some(check.start_interval_ns),
        retries: Some(check.retries),
    });
    docker::Config {
        user: Some(config.user.clone()),
        exposed_ports: to_name_set(&config.exposed_ports),
        env: to_optional_list(&config.env),
        cmd: to_optional_list(&config.cmd),
        healthcheck: Some(health_config),
        volumes: to_name_set(&config.volumes),
        working_dir: Some(config.working_dir.clone()),
        entrypoint: to_optional_list(&config.entrypoint),
        labels: Some(Some(config.labels.clone())),
        stop_signal: Some(config.stop_signal.clone()),
        shell: to_optional_list(&config.shell),
        ..docker::Config::default()
    }
}

/// Whether a pull has failed because the reference names another artifact, such as a signature.
pub fn is_no_image(error: &Error) -> bool {
    error.downcast_ref().is_some_and(skep_image::PullError::is_non_image_artifact)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn image_platform_accepts_os_or_architecture_alone() {
        let read = |text: &str| PlatformChoice::read(Some(text)).map(|choice| choice.0.unwrap());
        assert_eq!(read("s390x").unwrap().to_string(), "linux/s390x");
        assert_eq!(read("freebsd").unwrap().os, "freebsd");
        assert!(read("abacus").unwrap_err().to_string().contains("unknown operating system or architecture"));
        assert!(read("my os/amd64").unwrap_err().to_string().contains("invalid OS component"));
    }

    #[test]
    fn corrupt_image_is_pruned_only_without_filters() {
        let directory = tempfile::tempdir().unwrap();
        let [root, run_root] = ["root", "run"].map(|name| directory.path().join(name));
        let roots = skep_runtime::Roots { root, run_root, cgroup_parent: "/skep-prune-tests".to_owned() };
        let engine = Engine::new(roots.clone());
        let runtime = engine.runtime().unwrap();
        let draft = skep_image::Draft::new(runtime.images(), None).unwrap();
        let id = draft.finish(serde_json::Map::new(), &[]).unwrap();
        std::fs::write(roots.root.join("images/blobs/sha256").join(id.0.hex()), "altered").unwrap();

        let mut filtered = PruneImages::default();
        filtered.filters.add("label", "a");
        assert_eq!(engine.prune_images(&filtered).unwrap().0.images_deleted, []);
        let deleted = engine.prune_images(&PruneImages::default()).unwrap().0.images_deleted;
        assert_eq!(deleted, [docker::Deleted::Deleted(id.to_string())]);
    }
}

//! Resolves a service's image: pins its tag to a digest, records its platforms and attaches registry credentials if
//! requested.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use skep_cluster_api::{ContainerSpec, ImagePlaces, Platform, TaskSpec};
use skep_common::blocking::try_blocking;
use skep_image::{
    ImageId, PullError, PullOptions, Reference, RegistryError, image_platforms, pin_image_to_digest, pin_tag_to_digest,
};

use crate::client::Swarm;
use crate::error::{Error, Result, chain_of};

/// How to pin the image of a service that is created or updated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pinning {
    /// Do not resolve the image tag to a digest; each node resolves the tag itself.
    pub no_resolve: bool,
    /// Like `no_resolve`, but also leaves the image name as written.
    pub as_named: bool,
    /// Send the caller's registry credentials with the service.
    pub with_auth: bool,
    /// If the caller sends no credentials, an updated service reuses those of its previous specification.
    pub with_previous_auth: bool,
    /// A tag that the registry denies and no node has fails the change, even with `as_named`. Otherwise that is a warning.
    pub is_strict: bool,
}

/// The timeout of a look-up whose digest is not needed.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of candidate images listed in a warning.
const CHOICES_MAX: usize = 3;

/// An image shared between nodes: its name with digest, and its platforms.
type PeerImage = (Reference, Vec<Platform>);

#[derive(PartialEq)]
enum Origin {
    Registry,
    /// It was built or loaded on a node.
    Node,
}

/// Says that no registry has resolved an image.
#[derive(Debug, Clone, Default)]
pub(crate) struct LookupWarning {
    /// What the service gets instead.
    pub text: String,
    /// The registry's answer, with the remedy.
    pub refusal: Option<String>,
}

impl std::fmt::Display for LookupWarning {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.refusal {
            Some(refusal) => write!(formatter, "{}\n{refusal}", self.text.trim_end()),
            None => formatter.write_str(&self.text),
        }
    }
}

impl Swarm {
    /// Pins the image. If no registry provides it, all nodes get a copy that did not come from one, with a warning. Without such a copy,
    /// returns Docker's warning; each node then resolves the tag itself.
    ///
    /// # Errors
    /// The image name is invalid, the credentials cannot be read, or as [`Pinning::is_strict`] describes.
    pub(super) async fn pin_service_image(
        &self,
        task: &mut TaskSpec,
        pull_options: &PullOptions,
        pinning: Pinning,
    ) -> Result<Option<LookupWarning>> {
        let container = task.container.get_or_insert_default();
        let Some(reference) = parse_image_reference(container)? else { return Ok(None) };
        if pinning.with_auth {
            attach_credentials(container, &reference, pull_options).await?;
        }
        if !pinning.as_named {
            container.image = reference.familiar_reference();
        }
        if pinning.as_named || pinning.no_resolve {
            let must_exist = pinning.is_strict && !pinning.no_resolve && reference.digest().is_none();
            if (must_exist || !container.registry_auth.is_empty())
                && let Some(error) = self.find_lookup_error(&reference, pull_options).await
            {
                mark_credentials_refused(container, &error);
                if must_exist {
                    self.require_copy_if_denied(&reference, &error).await?;
                }
            }
            return Ok(None);
        }
        let resolved_image = match skep_image::resolve_digest(&reference, pull_options).await {
            Ok(resolved_image) => resolved_image,
            Err(error) => {
                let name = reference.familiar_reference();
                tracing::info!(image = name, error = chain_of(&error), "cannot resolve the image at a registry");
                mark_credentials_refused(container, &error);
                let (copy, refusal) = (self.find_image_on_nodes(&reference).await, describe_refusal(&name, &error));
                // Docker Hub refuses every name that it does not know, so that says nothing about an image that was built here.
                let has_no_registry =
                    reference.digest().is_some() || error.is_not_found() || reference.domain() == "docker.io";
                if pinning.is_strict && copy.is_none() {
                    self.require_copy_if_denied(&reference, &error).await?;
                }
                let refusal = refusal.filter(|_| copy.is_none() || !has_no_registry);
                let (peer_image, text) = copy.unwrap_or_else(|| (None, unpinned_image_warning(&name)));
                if let Some((pinned_reference, platforms)) = peer_image {
                    container.image = pinned_reference.familiar_reference();
                    task.placement.get_or_insert_default().platforms = platforms;
                }
                return Ok(Some(LookupWarning { text, refusal }));
            }
        };
        if reference.digest().is_none() {
            container.image = reference.with_digest(resolved_image.digest).familiar_reference();
        }
        task.placement.get_or_insert_default().platforms =
            resolved_image.platforms.into_iter().map(to_proto_platform).collect();
        Ok(None)
    }

    /// Attaches the caller's credentials without resolving the image. Returns a warning if the registry rejects them.
    ///
    /// # Errors
    /// The image name is invalid, or the credentials cannot be read.
    pub(super) async fn attach_and_verify_credentials(
        &self,
        task: &mut TaskSpec,
        pull_options: &PullOptions,
    ) -> Result<Option<String>> {
        let container = task.container.get_or_insert_default();
        let Some(reference) = parse_image_reference(container)? else { return Ok(None) };
        attach_credentials(container, &reference, pull_options).await?;
        let error = if container.registry_auth.is_empty() {
            None
        } else {
            self.find_lookup_error(&reference, pull_options).await
        };
        let credentials_rejected = error.is_some_and(|error| mark_credentials_refused(container, &error));
        let name = reference.familiar_name();
        Ok(credentials_rejected.then(|| {
            format!(
                "the registry denied access to {name} for these credentials: run `skep login` to renew \
                         them\n"
            )
        }))
    }

    /// The registry's error for a look-up; `None` also if it does not answer in time.
    async fn find_lookup_error(&self, reference: &Reference, pull_options: &PullOptions) -> Option<PullError> {
        if self.lock_timed_out_registries().contains(reference.domain()) {
            return None;
        }
        let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, skep_image::resolve_digest(reference, pull_options)).await;
        lookup.inspect_err(|_| _ = self.lock_timed_out_registries().insert(reference.domain().to_owned())).ok()?.err()
    }

    /// Fails if the registry has answered that the image is not to be had, and no node has it.
    async fn require_copy_if_denied(&self, reference: &Reference, error: &PullError) -> Result<()> {
        use RegistryError::{Denied, Unauthorized};
        let is_denied =
            error.is_not_found() || matches!(error, PullError::Registry(Unauthorized { .. } | Denied { .. }));
        let Some(refusal) = describe_refusal(&reference.familiar_reference(), error).filter(|_| is_denied) else {
            return Ok(());
        };
        let has_copy = self.local_origin(reference).await.is_some()
            || !self.client().seek_image(reference.canonical()).await?.is_empty();
        if has_copy { Ok(()) } else { Err(Error::new(error.kind(), refusal)) }
    }

    /// Where this node has its image of this name from; `None` if it has none.
    async fn local_origin(&self, reference: &Reference) -> Option<Origin> {
        let (engine, name) = (self.engine().clone(), reference.clone());
        let find = move || {
            let runtime = engine.runtime()?;
            runtime.images().resolve(&name.familiar_reference())?;
            Ok(if runtime.images().is_from_registry(&name)? { Origin::Registry } else { Origin::Node })
        };
        try_blocking(find).await.ok()
    }

    /// Whether a service may have got this pinned image from a registry, so that a node's image of the same name may be older.
    pub(crate) async fn may_be_from_registry(&self, image: &str) -> bool {
        let Some(reference) = image.parse::<Reference>().ok().filter(|it| it.digest().is_some()) else { return false };
        self.local_origin(&reference).await.map_or(reference.domain() != "docker.io", |it| it == Origin::Registry)
    }

    /// Searches the nodes for an image that no registry provides, and returns it with a warning. `None` if no node has it. A copy that was
    /// pulled from the tag's registry does not count, because the tag may have moved since.
    async fn find_image_on_nodes(&self, reference: &Reference) -> Option<(Option<PeerImage>, String)> {
        if reference.digest().is_none() && self.local_origin(reference).await == Some(Origin::Registry) {
            return None;
        }
        if let Some(peer_image) = self.offer_local_image(reference).await {
            return Some((Some(peer_image), shared_image_warning(&reference.familiar_reference(), "this node")));
        }
        let search_result = self.client().seek_image(reference.canonical()).await.map_err(Error::from);
        let search_result = search_result
            .inspect_err(|error| tracing::debug!(error = chain_of(error), "cannot search other nodes for the image"));
        Some(choose_peer_image(reference, search_result.ok().filter(|places| !places.is_empty())?))
    }

    /// Lets the other nodes copy this node's image with this ID. Returns each of `tags` with the image's digest,
    /// whichever image has that tag here or at a registry.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if this node lacks the image. Also fails if the leader cannot be reached.
    pub async fn share_image(&self, id: ImageId, tags: Vec<Reference>) -> Result<Vec<Reference>> {
        let engine = self.engine().clone();
        let pinned_references: Vec<Reference> = try_blocking(move || {
            let runtime = engine.runtime()?;
            tags.iter().map(|tag| Ok(pin_image_to_digest(runtime.images(), &id, tag)?)).collect()
        })
        .await?;
        for digest in pinned_references.iter().filter_map(Reference::digest).collect::<BTreeSet<_>>() {
            self.client().offer_image(digest.to_string()).await?;
        }
        Ok(pinned_references)
    }

    /// Advertises a local image to the other nodes. `None` if it is not local.
    async fn offer_local_image(&self, reference: &Reference) -> Option<PeerImage> {
        let (engine, name) = (self.engine().clone(), reference.clone());
        let image_lookup = try_blocking(move || {
            let runtime = engine.runtime()?;
            let images = runtime.images();
            let pinned_reference = match name.digest() {
                Some(_) => Some(name),
                None => pin_tag_to_digest(images, &name)?,
            };
            let Some(pinned_reference) = pinned_reference else { return Ok(None) };
            let image = images.resolve(&pinned_reference.familiar_reference())?;
            let platforms =
                pinned_reference.digest().map(|digest| image_platforms(images, &image, digest)).transpose()?;
            Ok(Some((pinned_reference, platforms.into_iter().flatten().map(to_proto_platform).collect())))
        });
        let log_failure =
            |error: &Error| tracing::debug!(error = chain_of(error), "the image is not offered to other nodes");
        let (pinned_reference, platforms) = image_lookup.await.inspect_err(log_failure).ok().flatten()?;
        let offer_result = self.client().offer_image(pinned_reference.digest()?.to_string()).await.map_err(Error::from);
        offer_result.inspect_err(log_failure).ok()?;
        Some((pinned_reference, platforms))
    }
}

/// Describes a failed look-up, with the remedy. `None` if the registry cannot be reached at all, as in an air-gapped swarm.
fn describe_refusal(name: &str, error: &PullError) -> Option<String> {
    use RegistryError::{Broken, Denied, Refused, Timeout, Unauthorized, Unreachable};
    let remedy = match error {
        PullError::Registry(Refused { .. } | Unreachable { .. } | Timeout { .. } | Broken { .. }) => return None,
        PullError::Registry(Unauthorized { .. } | Denied { .. }) => {
            "Check the name, and renew the login with `skep login`"
        }
        _ if error.is_not_found() => "Check the tag, or push the image first",
        _ => "Try again later",
    };
    Some(format!("cannot look up image {name}: {}. {remedy}", chain_of(error)))
}

/// Chooses among the images that other nodes have; returns the choice and a warning.
///
/// **Only managers are trusted to resolve a tag**, as they can change every service anyway: a compromised worker could
/// otherwise run its code on all nodes. An image named by digest is the same on any node.
fn choose_peer_image(reference: &Reference, candidates: Vec<ImagePlaces>) -> (Option<PeerImage>, String) {
    let name = reference.familiar_reference();
    let pin_reference =
        |locations: ImagePlaces| Some((reference.with_digest(locations.digest.parse().ok()?), locations));
    let mut candidates: Vec<(Reference, ImagePlaces)> = candidates.into_iter().filter_map(pin_reference).collect();
    candidates.sort_by_key(|(_, locations)| Reverse((locations.managers.len(), locations.here.len())));
    let is_trusted = |locations: &ImagePlaces| reference.digest().is_some() || !locations.managers.is_empty();
    let trusted_count = candidates.iter().filter(|(_, locations)| is_trusted(locations)).count();
    let warning = match candidates.as_slice() {
        [] => return (None, unpinned_image_warning(&name)),
        [(pinned, locations), other_candidates @ ..] if trusted_count == 1 => {
            let mut warning = shared_image_warning(&name, &holder_node_name(locations));
            if !other_candidates.is_empty() {
                warning +=
                    &format!("Other nodes have other images of that name:\n{}", format_image_choices(other_candidates));
            }
            return (Some((pinned.clone(), locations.platforms.clone())), warning);
        }
        [(pinned, locations)] => format!(
            "image {name} could not be accessed on a registry, and\nno manager has it. Node {} has an image of that name:\nto \
             run that one on all nodes, name it as\n{}\n",
            holder_node_name(locations),
            pinned.familiar_reference()
        ),
        all_candidates => format!(
            "image {name} could not be accessed on a registry, and\nnodes have different images of that name: to run one of \
             them\non all nodes, name it as one of\n{}",
            format_image_choices(all_candidates)
        ),
    };
    (None, warning)
}

/// The name of a node that has the image, escaped because the node chooses it and could forge part of the message.
fn holder_node_name(locations: &ImagePlaces) -> String {
    let name = locations.managers.first().or(locations.here.first());
    name.map(|name| name.escape_debug().to_string()).unwrap_or_default()
}

/// Formats the first few images, one per line.
fn format_image_choices(images: &[(Reference, ImagePlaces)]) -> String {
    let format_line = |(pinned_reference, locations): &(Reference, ImagePlaces)| {
        format!("{} on {}\n", pinned_reference.familiar_reference(), holder_node_name(locations))
    };
    images.iter().take(CHOICES_MAX).map(format_line).collect()
}

fn shared_image_warning(name: &str, node: &str) -> String {
    format!("image {name} could not be accessed on a registry. All\nnodes will copy it from {node}.\n")
}

/// Docker's warning for an image that could not be pinned.
fn unpinned_image_warning(name: &str) -> String {
    format!(
        "image {name} could not be accessed on a registry to record\nits digest. Each node will access {name} \
         independently,\npossibly leading to different nodes running different\nversions of the image.\n"
    )
}

fn to_proto_platform(skep_image::Platform { os, architecture, .. }: skep_image::Platform) -> Platform {
    Platform { architecture, os }
}

/// Returns `None` if the image is specified by ID.
fn parse_image_reference(container: &ContainerSpec) -> Result<Option<Reference>> {
    if ImageId::from_full_id(&container.image).is_some() {
        return Ok(None);
    }
    container.image.parse().map(Some).map_err(|error| Error::bad_argument(chain_of(&error)))
}

/// If the registry rejected the credentials, marks them as rejected, so that the managers leave the credentials of the account's other
/// services unchanged. Returns whether they were rejected.
fn mark_credentials_refused(container: &mut ContainerSpec, failure: &PullError) -> bool {
    let header = URL_SAFE.decode(&container.registry_auth).unwrap_or_default();
    if let PullError::Registry(RegistryError::Unauthorized { .. } | RegistryError::Denied { .. }) = failure
        && let Ok(mut auth) = serde_json::from_slice::<serde_json::Map<_, _>>(&header)
    {
        auth.insert("refused".to_owned(), true.into());
        container.registry_auth = URL_SAFE.encode(serde_json::Value::Object(auth).to_string());
        return true;
    }
    false
}

/// Attaches the caller's registry credentials to the container spec.
async fn attach_credentials(
    container: &mut ContainerSpec,
    reference: &Reference,
    pull_options: &PullOptions,
) -> Result<()> {
    let explicit_credentials = pull_options.credentials.as_ref().or(pull_options.registry_credentials.as_ref());
    let credentials_to_send = match explicit_credentials {
        Some(explicit_credentials) => Some(explicit_credentials.clone()),
        None => pull_options.stored_credentials(reference).await?,
    };
    container.registry_login.clear();
    container.registry_auth =
        credentials_to_send.map(|credentials| credentials.to_registry_auth_header()).unwrap_or_default();
    Ok(())
}

/// An unresolved tag keeps its digest from `current_spec`; otherwise all tasks would be replaced, using whatever image each node has under
/// that tag. Returns the warning to show instead of `warning`.
pub(super) fn keep_previous_image_digest(
    task: &mut TaskSpec,
    current_spec: Option<&TaskSpec>,
    mut warning: LookupWarning,
) -> String {
    let Some((current_task, container)) = current_spec.zip(task.container.as_mut()) else { return warning.to_string() };
    let pinned_image = current_task.container.as_ref().map_or("", |current_container| &current_container.image);
    if pinned_image.split_once('@').is_none_or(|(name, _)| name != container.image) {
        return warning.to_string();
    }
    pinned_image.clone_into(&mut container.image);
    let platforms = current_task.placement.as_ref().map(|placement| placement.platforms.clone());
    task.placement.get_or_insert_default().platforms = platforms.unwrap_or_default();
    warning.text = format!("the image could not be accessed on a registry: the service keeps {pinned_image}\n");
    warning.to_string()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn digest(content: &str) -> String {
        skep_image::Digest::of(content.as_bytes()).to_string()
    }

    /// An image stored on `nodes`; names that start with `m` are managers.
    fn places(content: &str, nodes: &[&str]) -> ImagePlaces {
        let holders: Vec<String> = nodes.iter().map(|node| (*node).to_owned()).collect();
        let managers = holders.iter().filter(|node| node.starts_with('m')).cloned().collect();
        ImagePlaces { digest: digest(content), here: holders, managers, ..ImagePlaces::default() }
    }

    fn judged(name: &str, found: &[(&str, &[&str])]) -> (Option<String>, String) {
        let found = found.iter().map(|(content, nodes)| places(content, nodes)).collect();
        let (shared, warning) = choose_peer_image(&name.parse().unwrap(), found);
        (shared.map(|(pinned, _)| pinned.familiar_reference()), warning)
    }

    #[test]
    fn image_tag_found_on_other_nodes_is_trusted_only_from_managers() {
        let [a, b] = ["a", "b"].map(|content| format!("web:1@{}", digest(content)));
        let (shared, warning) = judged("web:1", &[("a", &["w1", "m2", "m3"])]);
        assert!(shared.as_ref() == Some(&a) && warning.ends_with("copy it from m2.\n"), "{shared:?} {warning}");
        let (shared, warning) = judged("web:1", &[("a", &["w1", "w2"]), ("b", &["m2"])]);
        assert!(shared.as_ref() == Some(&b) && warning.ends_with(&format!(":\n{a} on w1\n")), "{shared:?} {warning}");
        let (shared, warning) = judged("web:1", &[("a", &["w1"])]);
        assert!(
            shared.is_none() && warning.contains("Node w1 has") && warning.ends_with(&format!("\n{a}\n")),
            "{warning}"
        );
        let (shared, warning) = judged("web:1", &[]);
        assert!(shared.is_none() && warning.contains("Each node will access"), "{warning}");
    }

    #[test]
    fn image_pinned_by_digest_may_be_copied_from_a_worker() {
        let pinned = format!("web:1@{}", digest("a"));
        let (shared, warning) = judged(&pinned, &[("a", &["w1"])]);
        assert!(shared == Some(pinned) && warning.contains("from w1."), "{shared:?} {warning}");
    }

    #[test]
    fn warning_about_different_images_with_one_tag_lists_at_most_three_digests() {
        let workers: [(&str, &[&str]); 4] = [("a", &["w1"]), ("b", &["w2"]), ("c", &["w3"]), ("d", &["w4", "w\n5"])];
        let (shared, warning) = judged("web", &workers);
        assert!(shared.is_none() && warning.contains("different images"), "{warning}");
        assert_eq!(warning.matches("web:latest@sha256:").count(), CHOICES_MAX, "{warning}");
        let (shared, warning) = judged("web", &[("a", &["m1"]), ("b", &["m\n2"])]);
        assert!(shared.is_none() && warning.contains(r" on m\n2"), "managers do not agree: {warning}");
    }

    #[test]
    fn unresolvable_service_image_tag_keeps_previous_digest() {
        let task_with = |image: &str| {
            let container = ContainerSpec { image: image.to_owned(), ..ContainerSpec::default() };
            TaskSpec { container: Some(container), ..TaskSpec::default() }
        };
        for (requested, expected) in
            [("web:1", "web:1@sha256:a"), ("web:2", "web:2"), ("web:1@sha256:b", "web:1@sha256:b")]
        {
            let mut task = task_with(requested);
            keep_previous_image_digest(&mut task, Some(&task_with("web:1@sha256:a")), LookupWarning::default());
            assert_eq!(task.container.unwrap().image, expected);
        }
    }
}

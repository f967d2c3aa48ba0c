//! Fetches an image's cosign signatures from its registry, and verifies them against the signature policy.

use std::sync::Arc;

use serde::Deserialize;

use super::{PullError, PullOptions};
use crate::digest::Digest;
use crate::manifest::{Descriptor, Manifest};
use crate::policy::{AttachmentConfig, Demands, PolicyError, Signature};
use crate::reference::Reference;
use crate::registries::Endpoint;
use crate::registry::{RegistryError, Repository, Target};

const SIGNATURE_MEDIA_TYPE: &str = "application/vnd.dev.cosign.simplesigning.v1+json";
const SIGNATURE_ANNOTATION: &str = "dev.cosignproject.cosign/signature";
const BUNDLE_MEDIA_TYPE: &str = "application/vnd.dev.sigstore.bundle.v0.3+json";
/// The artifact types under which bundles are listed. When cosign maintains the referrers list, it lists a bundle under the media type of
/// the bundle's empty config.
const BUNDLE_ARTIFACT_TYPES: [&str; 2] = [BUNDLE_MEDIA_TYPE, "application/vnd.oci.empty.v1+json"];
const PAYLOAD_BYTES_MAX: u64 = 64 << 10;
/// Maximum number of sigstore signature bundles examined, since an image may have many referrers.
const BUNDLES_MAX: usize = 50;

/// The entries of an index or an artifact.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ArtifactListing {
    manifests: Vec<Entry>,
    layers: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    media_type: String,
    artifact_type: Option<String>,
    digest: Digest,
    size: u64,
}

/// Fetches and verifies the signatures of an image's manifests.
pub(super) async fn verify_signatures(
    requirements: &Demands,
    manifests: &[(Digest, Vec<u8>)],
    reference: &Reference,
    options: &PullOptions,
) -> Result<(), PullError> {
    let attachment_config = AttachmentConfig::load(&options.policy.directories).map_err(PullError::Policy)?;
    let mut endpoints = options.registries.endpoints(reference).map_err(PullError::Registries)?;
    let location_of = |endpoint: &Endpoint| format!("{}/{}", endpoint.registry, endpoint.repository);
    // The upstream registry comes last, after its mirrors.
    let last_location = endpoints.last().map(location_of).unwrap_or_default();
    let suffix = requirements.image().tag_and_digest_suffix();
    endpoints.retain(|endpoint| attachment_config.uses_sigstore_attachments(&location_of(endpoint), &suffix));
    if endpoints.is_empty() {
        let reference = requirements.image().familiar_reference();
        return Err(PullError::Policy(PolicyError::NotLookedFor { reference, place: last_location }));
    }
    let repository = options.repository_client_at(reference, endpoints).await?;
    let mut signatures = Vec::new();
    for (digest, _) in manifests {
        signatures.extend(fetch_tag_signatures(&repository, digest).await?);
    }
    let digests: Vec<Digest> = manifests.iter().map(|(digest, _)| *digest).collect();
    if requirements.check_image_signed(&digests, &signatures).is_ok() {
        return Ok(());
    }
    for (digest, manifest) in manifests {
        signatures.extend(fetch_bundle_signatures(&repository, digest, manifest).await?);
    }
    requirements.check_image_signed(&digests, &signatures).map_err(PullError::Policy)
}

/// Fetches the signatures under the tag derived from a manifest's digest.
async fn fetch_tag_signatures(repository: &Repository, digest: &Digest) -> Result<Vec<Signature>, PullError> {
    let tag = format!("{}-{}.sig", digest.algorithm(), digest.hex());
    let (signature_manifest, bytes) = match repository.fetch_verified_manifest(Target::Tag(&tag)).await {
        Ok(fetched_manifest) => fetched_manifest,
        Err(RegistryError::ManifestUnknown { .. } | RegistryError::NameUnknown { .. }) => return Ok(Vec::new()),
        Err(error) => return Err(PullError::Registry(error)),
    };
    let Manifest::Image(signature_manifest) =
        Manifest::parse(&signature_manifest, &bytes).map_err(PullError::Manifest)?
    else {
        return Ok(Vec::new());
    };
    let mut signatures = Vec::new();
    for layer in signature_manifest.layers.iter().filter(|layer| layer.media_type == SIGNATURE_MEDIA_TYPE) {
        let Some(signature) = layer.annotations.get(SIGNATURE_ANNOTATION) else { continue };
        let signed_payload =
            repository.fetch_small_blob(layer, "signature", PAYLOAD_BYTES_MAX).await.map_err(PullError::Registry)?;
        signatures.push(Signature { payload: signed_payload.into(), signature: signature.clone() });
    }
    Ok(signatures)
}

/// The signatures in the bundles that refer to a manifest, as created by cosign 3.
async fn fetch_bundle_signatures(
    repository: &Repository,
    digest: &Digest,
    manifest: &[u8],
) -> Result<Vec<Signature>, PullError> {
    let is_bundle =
        |entry: &Entry| entry.artifact_type.as_deref().is_some_and(|kind| BUNDLE_ARTIFACT_TYPES.contains(&kind));
    let mut referrers = fetch_artifact_listing(repository, Target::Referrers(digest)).await?.manifests;
    if !referrers.iter().any(is_bundle) {
        // If the registry has no referrers API, the signing tool maintains the list of referrers under a tag derived from the digest.
        let tag = format!("{}-{}", digest.algorithm(), digest.hex());
        referrers = fetch_artifact_listing(repository, Target::Tag(&tag)).await?.manifests;
    }
    let mut signatures = Vec::new();
    // Put the image manifest in an `Arc` to avoid one copy per signature. The manifest may be large and have many signatures.
    let manifest: Arc<[u8]> = manifest.into();
    for entry in referrers.into_iter().filter(is_bundle).take(BUNDLES_MAX) {
        let bundle_layer =
            fetch_artifact_listing(repository, Target::Digest(&entry.digest)).await?.layers.into_iter().next();
        // A larger bundle is an attestation rather than a plain signature, and other media types are not bundles.
        let is_signature_bundle =
            |layer: &Entry| layer.media_type == BUNDLE_MEDIA_TYPE && layer.size <= PAYLOAD_BYTES_MAX;
        let Some(bundle_layer) = bundle_layer.filter(is_signature_bundle) else { continue };
        let blob = Descriptor::for_local_blob(&bundle_layer.media_type, bundle_layer.digest, bundle_layer.size);
        let bundle_bytes =
            repository.fetch_small_blob(&blob, "signature", PAYLOAD_BYTES_MAX).await.map_err(PullError::Registry)?;
        signatures.extend(Signature::from_bundle(&bundle_bytes, &manifest));
    }
    Ok(signatures)
}

/// Fetches and parses a signature manifest or referrers index from the registry. Returns an empty listing if the document does not exist or
/// the registry does not support the request.
async fn fetch_artifact_listing(repository: &Repository, target: Target<'_>) -> Result<ArtifactListing, PullError> {
    match repository.fetch_verified_manifest(target).await {
        Ok((_, bytes)) => Ok(serde_json::from_slice(&bytes).unwrap_or_default()),
        Err(
            RegistryError::ManifestUnknown { .. }
            | RegistryError::NameUnknown { .. }
            | RegistryError::Status { status: 400 | 405 | 501, .. },
        ) => Ok(ArtifactListing::default()),
        Err(error) => Err(PullError::Registry(error)),
    }
}

//! Tests of pulling under a signature verification policy.

use std::fs;
use std::path::Path;

use crate::support::*;
use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{KeyPair, SigningKey as _};
use serde_json::{Value, json};
use skep_image::{Digest, NoProgress, PolicyFiles, PullOptions, Reference, pull};

/// Pull options whose policy applies `requirement` to every image.
fn demanding(directory: &Path, requirement: &Value) -> PullOptions {
    fs::write(directory.join("policy.json"), json!({"default": [requirement]}).to_string()).unwrap();
    let policy = PolicyFiles { policy: None, directories: vec![directory.to_owned()] };
    PullOptions { policy, ..options() }
}

fn look_for_signatures(directory: &Path) {
    fs::create_dir(directory.join("registries.d")).unwrap();
    let text = "default-docker:\n  use-sigstore-attachments: true\n";
    fs::write(directory.join("registries.d/all.yaml"), text).unwrap();
}

fn signed_by(key: &KeyPair) -> Value {
    json!({"type": "sigstoreSigned", "keyData": STANDARD.encode(key.public_key_pem())})
}

/// Puts a signature of a manifest where cosign puts it.
fn sign(registry: &Registry, digest: &Digest, name: &Reference, key: &KeyPair) {
    let payload = json!({"critical": {
        "type": "cosign container image signature",
        "image": {"docker-manifest-digest": digest},
        "identity": {"docker-reference": name},
    }, "optional": null});
    let payload = payload.to_string().into_bytes();
    let signature = STANDARD.encode(key.sign(&payload).unwrap());
    let described = |media_type: &str, bytes: Vec<u8>| {
        let size = bytes.len();
        json!({"mediaType": media_type, "size": size, "digest": registry.blob(bytes)})
    };
    let mut layer = described("application/vnd.dev.cosign.simplesigning.v1+json", payload);
    layer["annotations"] = json!({"dev.cosignproject.cosign/signature": signature});
    let config = described("application/vnd.oci.image.config.v1+json", b"{}".to_vec());
    let list = json!({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": [layer]});
    registry.manifest(OCI_MANIFEST, &list, &[&format!("sha256-{}.sig", digest.hex())]);
}

#[tokio::test]
async fn signature_policy_is_enforced_even_for_local_images() {
    let registry = Registry::start().await;
    let content = layer("file", b"content");
    let image = registry.image(std::slice::from_ref(&content), &["single"]);
    let platform = json!({"os": "linux", "architecture": "amd64"});
    let entry = json!({"mediaType": OCI_MANIFEST, "digest": image, "size": 1, "platform": platform});
    let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [entry]});
    let index = registry.manifest(OCI_INDEX, &index, &["latest"]);
    let [key, other] = [(); 2].map(|()| KeyPair::generate().unwrap());
    let (directory, store) = (tempfile::tempdir().unwrap(), store());
    look_for_signatures(directory.path());
    let strict = demanding(directory.path(), &signed_by(&key));
    let [latest, single] = ["app", "app:single"].map(|name| registry.reference(name));

    let error = pull(&store.store, &latest, &strict, &NoProgress).await.unwrap_err().to_string();
    assert!(error.starts_with(&format!("{latest} is not signed")) && error.ends_with("it has no signature"), "{error}");
    assert_eq!(registry.gets(&Digest::of(&content.1).hex()), 0);
    store.assert_untouched();

    // The signature may cover the index, or the image itself.
    sign(&registry, &index, &latest, &key);
    pull(&store.store, &latest, &strict, &NoProgress).await.unwrap();
    assert!(pull(&store.store, &latest, &strict, &NoProgress).await.unwrap().up_to_date);
    assert!(pull(&store.store, &single, &strict, &NoProgress).await.is_err());
    assert!(store.store.resolve(&single.familiar_reference()).is_err(), "it must not get a name that nobody signed");
    sign(&registry, &image, &single, &key);
    pull(&store.store, &single, &strict, &NoProgress).await.unwrap();

    let stricter = demanding(directory.path(), &signed_by(&other));
    let error = pull(&store.store, &latest, &stricter, &NoProgress).await.unwrap_err().to_string();
    assert!(error.ends_with("it is signed with another key"), "{error}");
}

/// Stores a manifest's signature as cosign 3 does, and returns the referrers index.
fn sign_by_bundle(registry: &Registry, digest: &Digest, key: &KeyPair) -> Value {
    let kind = "application/vnd.dev.sigstore.bundle.v0.3+json";
    let (_, manifest) = registry.stored(&digest.to_string()).unwrap();
    let signature = STANDARD.encode(key.sign(&manifest).unwrap());
    let bundle = json!({"mediaType": kind, "messageSignature": {"signature": signature}}).to_string().into_bytes();
    let layer = json!({"mediaType": kind, "size": bundle.len(), "digest": registry.blob(bundle)});
    let config = json!({"mediaType": "application/vnd.oci.empty.v1+json", "size": 2, "digest": Digest::of(b"{}")});
    let artifact = json!({
        "schemaVersion": 2, "mediaType": OCI_MANIFEST, "artifactType": kind, "config": config, "layers": [layer],
    });
    let artifact = registry.manifest(OCI_MANIFEST, &artifact, &[]);
    let entry = json!({"mediaType": OCI_MANIFEST, "artifactType": kind, "size": 1, "digest": artifact});
    json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [entry]})
}

#[tokio::test]
async fn cosign_3_signature_is_found_by_referrers_api_or_fallback_tag() {
    let registry = Registry::start().await;
    let [listed, tagged] = ["listed", "tagged"].map(|name| registry.image(&[layer(name, b"content")], &[name]));
    let key = KeyPair::generate().unwrap();
    let (directory, store) = (tempfile::tempdir().unwrap(), store());
    look_for_signatures(directory.path());
    let strict = demanding(directory.path(), &signed_by(&key));
    let pulled = async |tag: &str| pull(&store.store, &registry.reference(tag), &strict, &NoProgress).await;
    assert!(pulled("app:tagged").await.is_err() && pulled("app:listed").await.is_err());

    let mut index = sign_by_bundle(&registry, &tagged, &key);
    // The artifact type that cosign writes under the fallback tag.
    index["manifests"][0]["artifactType"] = "application/vnd.oci.empty.v1+json".into();
    registry.manifest(OCI_INDEX, &index, &[&format!("sha256-{}", tagged.hex())]);
    pulled("app:tagged").await.unwrap();

    let index = sign_by_bundle(&registry, &listed, &key).to_string();
    let path = format!("/referrers/{listed}");
    registry.fault(move |request, _| request.path.ends_with(&path).then(|| text(StatusCode::OK, &index)));
    pulled("app:listed").await.unwrap();
}

#[tokio::test]
async fn reject_policy_fails_pull_without_contacting_registry() {
    let registry = Registry::start().await;
    registry.image(&[layer("a", b"1")], &["latest"]);
    let (directory, store) = (tempfile::tempdir().unwrap(), store());
    let strict = demanding(directory.path(), &json!({"type": "reject"}));
    let error = pull(&store.store, &registry.reference("app"), &strict, &NoProgress).await.unwrap_err();
    assert!(error.to_string().contains(" may not be pulled: "), "{error}");
    assert!(registry.seen().is_empty() && !error.is_retryable());
    store.assert_untouched();
}

#[tokio::test]
async fn pull_error_suggests_enabling_sigstore_attachments() {
    let registry = Registry::start().await;
    registry.image(&[layer("a", b"1")], &["latest"]);
    let (directory, store) = (tempfile::tempdir().unwrap(), store());
    let strict = demanding(directory.path(), &signed_by(&KeyPair::generate().unwrap()));
    let error = pull(&store.store, &registry.reference("app"), &strict, &NoProgress).await.unwrap_err().to_string();
    let remedy = format!("write 'use-sigstore-attachments: true' for {}/app into a file of", registry.address);
    assert!(error.contains(&remedy), "{error}");
    store.assert_untouched();
}

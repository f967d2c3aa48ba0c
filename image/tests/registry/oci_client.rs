//! Pulls and pushes come from oci-client's `Client`. The other tests show why its requests pass through skep's transport: if one of them
//! fails after an upgrade, the crate has gained that feature.

use axum::http::StatusCode;
use oci_client::client::{ClientConfig, ClientProtocol};
use oci_client::secrets::RegistryAuth::Anonymous;
use oci_client::{Client, Reference};
use skep_image::{NoProgress, pull, push};

use crate::support::*;

fn client(registry: &Registry) -> (Client, Reference) {
    skep_http::install_crypto_provider();
    let config = ClientConfig { protocol: ClientProtocol::Http, ..ClientConfig::default() };
    (config.try_into().unwrap(), format!("{}/app:latest", registry.address).parse().unwrap())
}

/// skep only prefixes the `User-Agent` that arrives from the crate.
#[tokio::test]
async fn all_manifest_and_blob_requests_come_from_oci_client() {
    let (from, to, store) = (Registry::start().await, Registry::start().await, store());
    from.image(&[layer("a", b"a")], &["latest"]);
    for _ in 0..2 {
        pull(&store.store, &from.reference("app"), &options(), &NoProgress).await.unwrap();
    }
    store.store.tag(&from.reference("app").familiar_reference(), &to.reference("app")).unwrap();
    push(&store.store, &to.reference("app"), &options(), &NoProgress).await.unwrap();
    let user_agent = format!("skep/{} {}", env!("CARGO_PKG_VERSION"), ClientConfig::default().user_agent);
    let mut kinds = std::collections::BTreeSet::new();
    for request in from.seen().into_iter().chain(to.seen()).filter(|request| request.path != "/v2/") {
        assert_eq!(request.user_agent.as_ref(), Some(&user_agent), "{request:?}");
        assert_eq!((&request.authorization, &request.range), (&None, &None), "{request:?}");
        kinds.insert(format!("{} {}", request.method, request.path.split('/').nth(3).unwrap()));
    }
    let expected =
        ["GET blobs", "GET manifests", "HEAD blobs", "HEAD manifests", "POST blobs", "PUT blobs", "PUT manifests"];
    assert_eq!(Vec::from_iter(kinds), expected);
}

/// Compare `faults::pull_limits_manifest_and_config_size`.
#[tokio::test]
async fn oci_client_reads_manifest_of_any_size_into_memory() {
    let registry = Registry::start().await;
    registry.manifest_bytes(OCI_MANIFEST, vec![b' '; 16 << 20], &["latest"]);
    let (client, image) = client(&registry);
    assert_eq!(client.pull_manifest_raw(&image, &Anonymous, &[OCI_MANIFEST]).await.unwrap().0.len(), 16 << 20);
}

/// Compare `faults::pull_handles_rate_limit_with_retry_after`. The errors lack the header, so no caller can honour it either.
#[tokio::test]
async fn third_party_oci_client_crate_ignores_retry_after_header() {
    let registry = Registry::start().await;
    let blob = registry.blob(b"blob".to_vec()).to_string();
    registry.fault(|seen, _| {
        let mut busy = text(StatusCode::TOO_MANY_REQUESTS, "");
        busy.headers_mut().insert("retry-after", "7777777".parse().unwrap());
        (seen.path != "/v2/").then_some(busy)
    });
    let (client, image) = client(&registry);
    for error in [
        client.fetch_manifest_digest(&image, &Anonymous).await.err(),
        client.pull_manifest_raw(&image, &Anonymous, &[OCI_MANIFEST]).await.err(),
        client.pull_blob_stream(&image, blob.as_str()).await.err(),
        client.list_tags(&image, &Anonymous, None, None).await.err(),
        client.blob_exists(&image, &blob).await.err(),
        client.push_blob(&image, b"blob".to_vec(), &blob).await.err(),
        client.push_manifest_raw(&image, b"{}".to_vec(), OCI_MANIFEST.parse().unwrap()).await.err(),
    ] {
        assert!(!format!("{:?}", error.unwrap()).contains("7777777"));
    }
}

/// Compare `faults::pull_rejects_redirect_loops_and_non_http_redirects` and the redirect rules: the crate has no setting for them.
#[tokio::test]
async fn third_party_oci_client_crate_follows_redirect_url_containing_credentials() {
    let (registry, other) = (Registry::start().await, Registry::start().await);
    let (blob, address) = (other.blob(b"blob".to_vec()).to_string(), other.address);
    registry.fault(move |seen, _| Some(redirect(&format!("http://user:password@{address}{}", seen.path))));
    let (client, image) = client(&registry);
    assert!(client.pull_blob_stream(&image, blob.as_str()).await.is_ok());
}

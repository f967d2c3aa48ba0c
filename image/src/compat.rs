//! Deprecated and moved names, which keep programs written for earlier releases compiling.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::IpAddr;
use std::path::Path;

use jiff::Timestamp;
pub use skep_http::{Resolver, install_crypto_provider, resolve_blocking, resolve_host_name, tls_client};

use crate::{
    AuthError, CredentialFiles, Credentials, Digest, Environment, Image, ImageId, ImageStore, ImageUser, IndexVersion,
    LayerEvent, ManifestSummary, OwnImage, Platform, PullError, PullOptions, Reference, Registries, RegistriesError,
    RegistrySettings, Removed, SearchResult, StoreError, export_manifest_summary, image_platforms,
    list_local_only_images, open_blob_for_peer, pin_tag_to_digest, stored_login,
};

/// [`skep_http::http_client`] with the certificates and connect timeout of `settings`.
///
/// # Errors
/// Fails if a proxy variable or a certificate file is invalid; the error names it.
pub fn http_client(authority: &str, settings: &RegistrySettings) -> Result<reqwest::Client, String> {
    skep_http::http_client(authority, &settings.client_settings())
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `stored_login`")]
pub fn kept_login(server: Option<&str>, files: &CredentialFiles) -> Result<Option<Credentials>, AuthError> {
    stored_login(server, files)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `export_manifest_summary`")]
pub fn manifest_of(store: &ImageStore, id: &ImageId) -> Result<ManifestSummary, StoreError> {
    export_manifest_summary(store, id)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `open_blob_for_peer`")]
pub fn shared_blob(store: &ImageStore, image: &Digest, blob: &Digest) -> Result<Option<File>, StoreError> {
    open_blob_for_peer(store, image, blob)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `image_platforms`")]
pub fn made_for(store: &ImageStore, image: &Image, digest: &Digest) -> Result<Vec<Platform>, StoreError> {
    image_platforms(store, image, digest)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `list_local_only_images`")]
pub fn own_images(store: &ImageStore) -> Result<Vec<OwnImage>, StoreError> {
    list_local_only_images(store)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `pin_tag_to_digest`")]
pub fn pin(store: &ImageStore, name: &Reference) -> Result<Option<Reference>, StoreError> {
    pin_tag_to_digest(store, name)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `resolve_host_name`")]
pub async fn addresses_of(name: &str) -> Result<Vec<IpAddr>, String> {
    resolve_host_name(name).await
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `resolve_blocking`")]
pub fn addresses_of_now(name: &str) -> Result<Vec<IpAddr>, String> {
    resolve_blocking(name)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `SearchResult`")]
pub type Found = SearchResult;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `IndexVersion`")]
pub type Edition = IndexVersion;

impl CredentialFiles {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `to_auth_json`")]
    pub fn written_out(&self, registries: &BTreeSet<String>) -> Result<Option<String>, AuthError> {
        self.to_auth_json(registries)
    }
}

impl ImageId {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `from_full_id`")]
    pub fn whole(text: &str) -> Option<ImageId> {
        Self::from_full_id(text)
    }
}

impl ImageStore {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `repository_tags`")]
    pub fn tags_of(&self, repository: &Reference) -> Result<Vec<(Reference, ImageId)>, StoreError> {
        self.repository_tags(repository)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `images_by_repo_digest`")]
    pub fn digests(&self) -> Result<BTreeMap<Digest, ImageId>, StoreError> {
        self.images_by_repo_digest()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `last_checked_at`")]
    pub fn asked_at(&self, id: &ImageId) -> Option<Timestamp> {
        self.last_checked_at(id)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `set_last_checked_at`")]
    pub fn set_asked_at(&self, id: &ImageId, time: Timestamp) -> Result<(), StoreError> {
        self.set_last_checked_at(id, time)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `is_from_registry`")]
    pub fn is_of_registry(&self, tag: &Reference) -> Result<bool, StoreError> {
        self.is_from_registry(tag)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `prune_matching_images`")]
    pub fn prune_among(
        &self,
        all: bool,
        is_selected: &dyn Fn(&ImageId) -> bool,
        in_use: &dyn Fn(&ImageId) -> Vec<ImageUser>,
    ) -> Result<Vec<Removed>, StoreError> {
        self.prune_matching_images(all, is_selected, in_use)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `index_version`")]
    pub fn edition(&self) -> Option<IndexVersion> {
        self.index_version()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `make_durable`")]
    pub fn settle(&self) -> Result<(), StoreError> {
        self.make_durable()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `make_image_durable`")]
    pub fn settle_image(&self, id: &ImageId) -> Result<(), StoreError> {
        self.make_image_durable(id)
    }
}

impl LayerEvent {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `bytes_done_and_total`")]
    pub fn count(&self) -> Option<(u64, u64)> {
        self.bytes_done_and_total()
    }
}

impl Platform {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `can_run_image_for`")]
    pub fn runs(&self, offered: &Platform) -> bool {
        self.can_run_image_for(offered)
    }
}

impl PullError {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `is_non_image_artifact`")]
    pub fn is_no_image(&self) -> bool {
        self.is_non_image_artifact()
    }
}

impl PullOptions {
    #[doc(hidden)]
    #[deprecated(since = "0.1.0", note = "use `for_environment`")]
    pub fn from_environment() -> Result<PullOptions, PullError> {
        PullOptions::for_environment(&Environment::of_current_process())
    }
}

impl Reference {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `familiar_reference`")]
    pub fn familiar(&self) -> String {
        self.familiar_reference()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `with_digest_only`")]
    pub fn only_digest(&self, digest: Digest) -> Reference {
        self.with_digest_only(digest)
    }
}

impl Registries {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `add_entries_from_text`")]
    pub fn add(&mut self, path: &Path, text: &str) -> Result<(), RegistriesError> {
        self.add_entries_from_text(path, text)
    }
}

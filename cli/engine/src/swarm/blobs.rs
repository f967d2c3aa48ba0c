//! Swarm secrets and configs: create, inspect, list, update, roll back and remove. A secret's content is write-only.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_cluster_api::{
    Annotations, Blob, CreateBlobRequest, GetBlobRequest, ListBlobsRequest, ListServicesRequest, RemoveBlobRequest,
    RollBackBlobRequest, Service, SetBlobVersionResponse, UpdateBlobRequest,
};
pub use skep_cluster_model::BlobKind;
use skep_cluster_model::blob_references;
use skep_common::names::natural_order;
use skep_worker::TEMPLATE_LOOKUPS;

use crate::client::Swarm;
use crate::docker::blob::{self as docker, ContentVersion, Data};
use crate::docker::mount::Driver;
use crate::docker::{reject_if_set, reject_unknown_fields};
use crate::error::{Error, Result};
use crate::filters::Filters;
use crate::template::{self, Lookup};
use crate::time::{rfc3339, timestamp};

/// A request to list secrets or configs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListBlobs {
    /// The supported filters are `id`, `label`, `name` and `names` (exact match).
    pub filters: Filters,
}

impl ListBlobs {
    /// Validates the filters before any request is sent.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter.
    pub fn check(&self) -> Result<()> {
        self.filters.reject_unknown_keys(&["id", "label", "name", "names"])
    }

    fn matches(&self, object: &docker::Blob) -> bool {
        let empty_labels = BTreeMap::new();
        self.filters.any_value_matches("id", |id| object.id.starts_with(id))
            && self.filters.any_value_matches("name", |name| object.name().starts_with(name))
            && self.filters.any_value_matches("names", |name| object.name() == name)
            && self.filters.all_labels_match("label", object.spec.labels.as_ref().unwrap_or(&empty_labels))
    }
}

/// The version of a secret's or config's content that is current after a change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NewVersion {
    /// The version number.
    pub number: u64,
    /// The IDs of the services to wait for, because they are being updated or their tasks expand the content as a template.
    pub services: Vec<String>,
}

impl From<SetBlobVersionResponse> for NewVersion {
    fn from(response: SetBlobVersionResponse) -> Self {
        Self { number: response.version, services: response.service_ids }
    }
}

/// A retained version of a secret's or config's content, with the services that use it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct UsedVersion {
    /// The content version's metadata.
    pub version: ContentVersion,
    /// Whether this is the version that new tasks get.
    pub is_in_force: bool,
    /// Names of the services that use this version.
    pub services: Vec<String>,
}

impl Swarm {
    /// Creates a secret or a config. Returns its ID.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid name or too much data, [`crate::ErrorKind::Conflict`] for a
    /// name that is taken, [`crate::ErrorKind::NotSupported`] for a driver.
    pub async fn create_blob(&self, kind: BlobKind, spec: &docker::BlobSpec) -> Result<String> {
        Ok(self.client().create_blob(to_create_request(kind, spec)?).await?.id)
    }

    /// Gets a secret or config by ID, name or ID prefix.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if no secret or config matches `name`.
    pub async fn get_secret_or_config(&self, kind: BlobKind, name: &str) -> Result<docker::Blob> {
        let request = GetBlobRequest { kind: kind.into(), r#ref: name.to_owned() };
        Ok(to_docker_blob(&self.client().get_blob(request).await?.blob.unwrap_or_default()))
    }

    /// Lists the matching secrets or configs, sorted by name.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for a filter that cannot be read, [`crate::ErrorKind::NotAManager`].
    pub async fn list_blobs(&self, kind: BlobKind, request: &ListBlobs) -> Result<Vec<docker::Blob>> {
        request.check()?;
        let response = self.client().list_blobs(ListBlobsRequest { kind: kind.into() }).await?;
        let mut objects: Vec<docker::Blob> = response.blobs.iter().map(to_docker_blob).collect();
        objects.retain(|object| request.matches(object));
        objects.sort_by(|a, b| natural_order(a.name(), b.name()));
        Ok(objects)
    }

    /// Replaces the content of a secret or config and updates all services that use it. Identical content changes
    /// nothing. `on_change` is the action for running tasks: `restart`, `signal=NAME`, `none`, or `None` for each
    /// service's own setting.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], [`crate::ErrorKind::BadArgument`] for too much data.
    pub async fn update_blob(
        &self,
        kind: BlobKind,
        name: &str,
        data: &Data,
        on_change: Option<&str>,
    ) -> Result<NewVersion> {
        let secret_or_config = self.get_secret_or_config(kind, name).await?;
        if secret_or_config.spec.templating.is_some() {
            check_template(kind, &data.0)?;
        }
        let (data, on_change) = (data.0.clone().into(), on_change.unwrap_or_default().to_owned());
        let request = UpdateBlobRequest {
            kind: kind.into(),
            r#ref: secret_or_config.id,
            data,
            on_change,
            ..UpdateBlobRequest::default()
        };
        Ok(self.client().update_blob(request).await?.into())
    }

    /// Updates the labels, and the content if the spec has any, provided that the object is still at `version`.
    ///
    /// # Errors
    /// As [`Swarm::update_blob`], [`crate::ErrorKind::BadArgument`] for a changed name or template driver,
    /// [`crate::ErrorKind::OutOfSequence`] for an older version.
    pub async fn update_secret_or_config_spec(
        &self,
        kind: BlobKind,
        name: &str,
        version: u64,
        spec: &docker::BlobSpec,
    ) -> Result<NewVersion> {
        reject_unsupported_fields(spec)?;
        let secret_or_config = self.get_secret_or_config(kind, name).await?;
        Ok(self.client().update_blob(to_update_request(kind, &secret_or_config, version, spec)?).await?.into())
    }

    /// Rolls the content back to `version`, or to the one before the current version.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], also for a version that is no longer retained; [`crate::ErrorKind::Conflict`] if
    /// there is no previous version.
    pub async fn roll_back_blob(&self, kind: BlobKind, name: &str, version: Option<u64>) -> Result<NewVersion> {
        let version = version.unwrap_or_default();
        let request = RollBackBlobRequest { kind: kind.into(), r#ref: name.to_owned(), version };
        Ok(self.client().roll_back_blob(request).await?.into())
    }

    /// The retained versions, newest first, with the services that use each.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the secret or config does not exist.
    pub async fn list_content_versions(&self, kind: BlobKind, name: &str) -> Result<Vec<UsedVersion>> {
        let secret_or_config = self.get_secret_or_config(kind, name).await?;
        let services = self.client().list_services(ListServicesRequest::default()).await?.services;
        let current_version = secret_or_config.content_version.unwrap_or_default();
        let services_using_version = |number: u64| {
            let uses_version = |service: &&Service| {
                let task = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
                let container = task.and_then(|task| task.container.as_ref());
                let mut references = container.into_iter().flat_map(blob_references);
                references.any(|(_, reference)| {
                    let version = if reference.version == 0 { current_version } else { reference.version };
                    reference.blob_id == secret_or_config.id && version == number
                })
            };
            let service_annotations =
                services.iter().filter(uses_version).filter_map(|service| service.spec.as_ref()?.annotations.as_ref());
            let mut names: Vec<String> = service_annotations.map(|annotations| annotations.name.clone()).collect();
            names.sort();
            names
        };
        let versions = secret_or_config.content_versions.iter().flatten().rev();
        let versions = versions.map(|version| UsedVersion {
            is_in_force: version.number == current_version,
            services: services_using_version(version.number),
            version: version.clone(),
        });
        Ok(versions.collect())
    }

    /// Removes a secret or config that no service uses.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the secret or config does not exist; [`crate::ErrorKind::InUse`], with the services' names, if
    /// services use it.
    pub async fn remove_blob(&self, kind: BlobKind, name: &str) -> Result<()> {
        self.client().remove_blob(RemoveBlobRequest { kind: kind.into(), r#ref: name.to_owned() }).await?;
        Ok(())
    }
}

fn reject_unsupported_fields(spec: &docker::BlobSpec) -> Result<()> {
    reject_unknown_fields(&spec.other)?;
    reject_if_set("Driver", &spec.driver)
}

fn to_annotations(spec: &docker::BlobSpec) -> Annotations {
    Annotations { name: spec.name.clone().unwrap_or_default(), labels: spec.labels.clone().unwrap_or_default() }
}

/// The template driver's name, or "" if the content is not a template.
fn template_driver_name(spec: &docker::BlobSpec) -> String {
    spec.templating.as_ref().and_then(|driver| driver.name.clone()).unwrap_or_default()
}

/// Converts a spec to a create request.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for an invalid template, [`crate::ErrorKind::NotSupported`] if the spec sets an unsupported field.
pub(crate) fn to_create_request(kind: BlobKind, spec: &docker::BlobSpec) -> Result<CreateBlobRequest> {
    reject_unsupported_fields(spec)?;
    if spec.templating.is_some() {
        check_template(kind, &spec.data.clone().unwrap_or_default().0)?;
    }
    Ok(CreateBlobRequest {
        kind: kind.into(),
        annotations: Some(to_annotations(spec)),
        template_driver: template_driver_name(spec),
        data: spec.data.as_ref().map(|data| data.0.clone()).unwrap_or_default().into(),
    })
}

/// Converts a spec to an update request for an existing object, which the caller read at `version`.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for a changed template driver or an invalid template.
pub(crate) fn to_update_request(
    kind: BlobKind,
    existing_object: &docker::Blob,
    version: u64,
    spec: &docker::BlobSpec,
) -> Result<UpdateBlobRequest> {
    let data = spec.data.clone().unwrap_or_default().0;
    if spec.templating.is_some() && template_driver_name(spec) != template_driver_name(&existing_object.spec) {
        return Err(Error::bad_argument(format!(
            "the template driver of a {kind} cannot be changed: create a new one instead"
        )));
    }
    if existing_object.spec.templating.is_some() {
        check_template(kind, &data)?;
    }
    Ok(UpdateBlobRequest {
        kind: kind.into(),
        r#ref: existing_object.id.clone(),
        data: data.into(),
        annotations: Some(to_annotations(spec)),
        seen_version: version,
        ..UpdateBlobRequest::default()
    })
}

/// Validates a template up front, so that its author sees the error instead of a task failing later.
fn check_template(kind: BlobKind, data: &[u8]) -> Result<()> {
    let stub_lookups = TEMPLATE_LOOKUPS.map(|name| (name, Box::new(|_: &str| Ok(String::new())) as Lookup));
    let template_text =
        std::str::from_utf8(data).map_err(|_| Error::bad_argument(format!("a {kind} template must be UTF-8 text")))?;
    match (template::compile_with_lookups(template_text, stub_lookups.into()), kind) {
        (Ok(_), _) => Ok(()),
        (Err(message), BlobKind::Config) => Err(Error::bad_argument(message)),
        // Discard the template error, because its message would quote the secret.
        (Err(_), _) => {
            Err(Error::bad_argument("the secret is not a valid template: correct it, or omit --template-driver"))
        }
    }
}

fn to_docker_blob(object: &Blob) -> docker::Blob {
    let object_metadata = object.meta.unwrap_or_default();
    let annotations = object.annotations.clone().unwrap_or_default();
    let format_time = |nanoseconds| rfc3339(timestamp(nanoseconds));
    let current_content =
        object.versions.iter().find(|version| version.number == object.version).map(|version| version.data.to_vec());
    let versions = object.versions.iter();
    let versions = versions
        .map(|version| ContentVersion { number: version.number, created_at: format_time(version.created_at_ns) });
    docker::Blob {
        content_version: Some(object.version),
        content_versions: Some(versions.collect()),
        id: object.id.clone(),
        version: crate::docker::service::Version { index: object_metadata.version },
        created_at: format_time(object_metadata.created_at_ns),
        updated_at: format_time(object_metadata.updated_at_ns),
        spec: docker::BlobSpec {
            name: Some(annotations.name),
            labels: Some(annotations.labels),
            data: current_content.filter(|current_content| !current_content.is_empty()).map(Data),
            templating: (!object.template_driver.is_empty())
                .then(|| Driver { name: Some(object.template_driver.clone()), options: None }),
            ..docker::BlobSpec::default()
        },
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn secret_name_filter_matches_prefix_and_names_filter_matches_exactly() {
        let spec = docker::BlobSpec { name: Some("db".to_owned()), ..docker::BlobSpec::default() };
        let secret = docker::Blob { spec, ..docker::Blob::default() };
        for (key, value, expected) in [("name", "d", true), ("names", "d", false), ("names", "db", true)] {
            let mut request = ListBlobs::default();
            request.filters.add(key, value);
            request.check().unwrap();
            assert_eq!(request.matches(&secret), expected, "{key}={value}");
        }
    }

    #[test]
    fn unknown_secret_spec_field_is_rejected_by_name() {
        let refused = |body: &str| {
            reject_unsupported_fields(&serde_json::from_str(body).unwrap()).map_err(|error| error.to_string())
        };
        assert_eq!(refused(r#"{"Name":"a","Data":"","Driver":null,"Driver2":""}"#), Ok(()));
        assert_eq!(refused(r#"{"Expires":5}"#), Err("Expires is not supported: 5".to_owned()));
    }

    #[test]
    fn secret_and_config_templates_are_validated_without_leaking_secrets() {
        let good = br#"{{.Service.Name}} {{secret "a"}} {{config "b"}} {{env "C"}}"#;
        assert!(check_template(BlobKind::Secret, good).is_ok());
        let error = check_template(BlobKind::Config, b"{{password}}").unwrap_err().to_string();
        assert!(error.contains("function \"password\" not defined"), "{error}");
        let error = check_template(BlobKind::Secret, b"{{hunter2}}").unwrap_err().to_string();
        assert!(!error.contains("hunter2"), "{error}");
        assert!(check_template(BlobKind::Config, &[0xff]).is_err());
    }
}

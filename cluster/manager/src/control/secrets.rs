//! Control API for secrets and configs. The error messages are Docker's.

use bytes::Bytes;
use skep_cluster_api::{
    self as api, CreateBlobRequest, CreateBlobResponse, GetBlobRequest, GetBlobResponse, ListBlobsRequest,
    ListBlobsResponse, ObjectKind, RemoveBlobRequest, RemoveBlobResponse,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Blob, BlobKind, BlobVersion, Service, blob_references};
use skep_cluster_store::{View, create, remove};
use skep_common::names;
use tonic::Request;

use super::{ControlService, refs, spec};
use crate::releases::check_not_needed;

/// The only supported template driver.
const TEMPLATE_DRIVER: &str = "golang";

pub(super) fn check_data_size(kind: BlobKind, name: &str, data: &[u8]) -> Result<(), Error> {
    let limit = kind.bytes_max();
    let size_hint = match data.len() {
        0 => "would be empty: give it some content",
        bytes if bytes >= limit => "would be too large: compress it, or split it into several",
        _ => return Ok(()),
    };
    Err(Error::bad_argument(format!(
        "{kind} data must be larger than 0 and less than {limit} bytes: '{name:.64}' {size_hint}"
    )))
}

impl ControlService {
    pub(crate) async fn create_blob(&self, request: Request<CreateBlobRequest>) -> Result<CreateBlobResponse, Error> {
        let secret_or_config = self.new_blob(request.into_inner())?;
        let plan_creation =
            |view: &View| Ok((create_unique_blob(view, &secret_or_config)?, secret_or_config.id.to_string()));
        // If the request is a retry, the returned ID is that of the first attempt, not `secret_or_config.id`.
        Ok(CreateBlobResponse { id: self.commit_named_secret_change(secret_or_config.name(), plan_creation).await? })
    }

    /// Validates a secret or config that is to be created.
    pub(crate) fn new_blob(&self, request: CreateBlobRequest) -> Result<Blob, Error> {
        let kind = request.kind();
        let annotations = request.annotations.unwrap_or_default();
        names::check_blob_name(&annotations.name).map_err(|error| Error::bad_argument(error.to_string()))?;
        spec::check_encoded_size("a secret or a config", &annotations)?;
        check_data_size(kind, &annotations.name, &request.data)?;
        if !["", TEMPLATE_DRIVER].contains(&request.template_driver.as_str()) {
            let driver = &request.template_driver;
            return Err(Error::bad_argument(format!("template driver {driver:?} is not known: use {TEMPLATE_DRIVER}")));
        }
        let object_id = self.env.random.id();
        let first_version = BlobVersion { number: 1, created_at_ns: self.env.clock.now_ns(), data: request.data };
        Ok(Blob {
            id: object_id.as_str().into(),
            kind,
            annotations,
            template_driver: request.template_driver,
            versions: vec![first_version],
            version: 1,
            ..Blob::default()
        })
    }

    pub(super) async fn list_blobs(&self, request: Request<ListBlobsRequest>) -> Result<ListBlobsResponse, Error> {
        let view = self.read_linearizable_view().await?;
        let secrets_or_configs = refs::list_secrets_or_configs(&view, request.into_inner().kind());
        Ok(ListBlobsResponse { blobs: secrets_or_configs.map(|blob| to_redacted_proto(blob, false)).collect() })
    }

    pub(super) async fn get_blob(&self, request: Request<GetBlobRequest>) -> Result<GetBlobResponse, Error> {
        let request = request.into_inner();
        let view = self.read_linearizable_view().await?;
        let secret_or_config = refs::resolve_secret_or_config(&view, request.kind(), &request.r#ref)?;
        Ok(GetBlobResponse {
            blob: Some(to_redacted_proto(&secret_or_config, secret_or_config.kind == BlobKind::Config)),
        })
    }

    pub(crate) async fn remove_blob(&self, request: Request<RemoveBlobRequest>) -> Result<RemoveBlobResponse, Error> {
        let request = request.into_inner();
        self.decide_and_commit(|view| {
            let secret_or_config = refs::resolve_secret_or_config(view, request.kind(), &request.r#ref)?;
            check_not_used_by_services(view, &secret_or_config)?;
            self.check_not_used_by_routes(view, &secret_or_config)?;
            crate::routes::calls::proxy_options::check_not_used_by_options(view, &secret_or_config)?;
            crate::volumes::calls::backups::check_not_used_by_targets(view, &secret_or_config)?;
            crate::status::alerts::url::check_not_used_by_targets(view, &secret_or_config)?;
            Ok((vec![remove(ObjectKind::Blob, secret_or_config.id.clone())], ()))
        })
        .await?;
        Ok(RemoveBlobResponse {})
    }
}

pub(crate) fn create_unique_blob(view: &View, blob: &Blob) -> Result<Vec<skep_cluster_api::StoreAction>, Error> {
    match refs::blob_by_name(view, blob.kind, blob.name()) {
        Some(_) => Err(Error::conflict(format!("{} {} already exists", blob.kind, blob.name()))),
        None => Ok(vec![create(blob.clone())]),
    }
}

/// Converts a secret or config to its API form, either without data or with only the current version's data.
fn to_redacted_proto(secret_or_config: &Blob, with_data: bool) -> api::Blob {
    let mut secret_or_config = secret_or_config.clone();
    for version in
        secret_or_config.versions.iter_mut().filter(|version| !with_data || version.number != secret_or_config.version)
    {
        version.data = Bytes::new();
    }
    secret_or_config.into()
}

pub(crate) fn check_not_used_by_services(view: &View, secret_or_config: &Blob) -> Result<(), Error> {
    let is_dependent_service = |service: &Service| {
        service.uses_secret_or_config(&secret_or_config.id)
            || view.secrets_used_by_tasks(service).any(|task_reference| task_reference.blob_id == *secret_or_config.id)
    };
    let dependent_services =
        view.services().values().filter(|service| !service.pending_delete && is_dependent_service(service));
    let service_names: Vec<&str> = dependent_services.map(|service| Service::name(service)).collect();
    let (kind, name) = (secret_or_config.kind, secret_or_config.name());
    let removal_hint = format!("free it by `service update --{kind}-rm` or `service rm`");
    match service_names.as_slice() {
        [] => check_not_needed(view, &format!("{kind} '{name}'"), |spec| {
            blob_references(&spec.task.container).any(|(_, reference)| reference.blob_id == *secret_or_config.id)
        }),
        [service_name] => Err(Error::in_use(format!(
            "{kind} '{name}' is in use by the following service: {service_name}: {removal_hint}"
        ))),
        service_names => Err(Error::in_use(format!(
            "{kind} '{name}' is in use by the following services: {}: {removal_hint}",
            service_names.join(", ")
        ))),
    }
}

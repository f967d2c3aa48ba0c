//! The `ReleaseControl` service, and the validation of the changes that releases make.

pub(crate) mod dry_run;
pub(crate) mod start;

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_cluster_api::release_control_server::ReleaseControl;
use skep_cluster_api::{
    CheckServicesRequest, CheckServicesResponse, GetReleaseRequest, GetReleaseResponse, ListExternalVolumesRequest,
    ListExternalVolumesResponse, ListReleaseImagesRequest, ListReleaseImagesResponse, ListReleasesRequest,
    ListReleasesResponse, Release, ReleaseBlob, RemoveReleasesRequest, RemoveReleasesResponse, RollBackBlobRequest,
    StartReleaseRequest, StoreAction, TryChangesResponse, UpdateServiceRequest,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::{BlobKind, Service, ServiceSpec};
use skep_cluster_store::View;
use skep_cluster_store::releases::release_key;
use skep_routes::Resolved;
use tonic::{Request, Response, Status};

use crate::control::{ControlService, delegate_unary, logins};
use crate::releases::{Draft, Validator, history, probe};

delegate_unary! {
    ReleaseControl:
    start_release(StartReleaseRequest) -> Release;
    try_release(StartReleaseRequest) -> TryChangesResponse;
    get_release(GetReleaseRequest) -> GetReleaseResponse;
    list_releases(ListReleasesRequest) -> ListReleasesResponse;
    remove_releases(RemoveReleasesRequest) -> RemoveReleasesResponse;
    list_release_images(ListReleaseImagesRequest) -> ListReleaseImagesResponse;
    check_services(CheckServicesRequest) -> CheckServicesResponse;
    list_external_volumes(ListExternalVolumesRequest) -> ListExternalVolumesResponse;
}

pub(super) fn find_release(view: &View, stack: &str, number: u64) -> Result<Release, Error> {
    view.record(&release_key(stack, number)).cloned().ok_or_else(|| {
        Error::not_found(format!("stack {stack} has no release {number}: see `skep stack history {stack}`"))
    })
}

impl ControlService {
    async fn get_release(&self, request: GetReleaseRequest) -> Result<GetReleaseResponse, Error> {
        let GetReleaseRequest { stack, number, with_document } = request;
        let view = self.read_linearizable_view().await?;
        let release = Some(find_release(&view, &stack, number)?);
        let stack_document =
            if with_document { history::read_data(&view, &release_key(&stack, number))? } else { Vec::new() };
        Ok(GetReleaseResponse { release, document: stack_document })
    }

    async fn list_releases(&self, request: ListReleasesRequest) -> Result<ListReleasesResponse, Error> {
        let view = self.read_linearizable_view().await?;
        let all_releases = view.records::<Release>().map(|(_, release)| release);
        let selected_releases =
            all_releases.filter(|release| request.stack.is_empty() || release.stack == request.stack);
        Ok(ListReleasesResponse { releases: selected_releases.cloned().collect() })
    }

    async fn remove_releases(&self, request: RemoveReleasesRequest) -> Result<RemoveReleasesResponse, Error> {
        let stack = &request.stack;
        let build_actions = |view: &View| Ok((self.remove_history(view, stack), view.releases_of(stack).len() as u64));
        Ok(RemoveReleasesResponse { count: self.decide_and_commit(build_actions).await? })
    }

    /// Removes a stack's releases, and the registry logins that only those releases used.
    pub(crate) fn remove_history(&self, view: &View, stack: &str) -> Vec<StoreAction> {
        let mut transaction_draft = Draft::new(view, self.env.clock.now_ns());
        transaction_draft.apply(history::remove_history(view, stack));
        transaction_draft.apply(self.remove_unused_logins(transaction_draft.view()));
        transaction_draft.into_actions()
    }

    async fn list_release_images(&self, _: ListReleaseImagesRequest) -> Result<ListReleaseImagesResponse, Error> {
        let view = self.read_linearizable_view().await?;
        Ok(ListReleaseImagesResponse { images: crate::images::needed_images(&view) })
    }

    async fn list_external_volumes(&self, _: ListExternalVolumesRequest) -> Result<ListExternalVolumesResponse, Error> {
        Ok(ListExternalVolumesResponse { names: self.read_linearizable_view().await?.external_volumes() })
    }

    async fn check_services(&self, request: CheckServicesRequest) -> Result<CheckServicesResponse, Error> {
        let view = self.read_linearizable_view().await?;
        Ok(probe::check_services(&self.logs, self.env.clock.as_ref(), &view, &request).await)
    }
}

impl Validator for ControlService {
    fn with_spec(
        &self,
        view: &View,
        service_id: &str,
        mut spec: ServiceSpec,
        peer_services: &BTreeSet<String>,
    ) -> Result<Service, Error> {
        logins::forget_unusable_login(view, &mut spec);
        let Some(stored_service) = view.services().get(service_id) else {
            return self.new_service(view, service_id, spec, peer_services);
        };
        let updated_service =
            crate::control::services::apply_spec_update(view, stored_service, spec, self.env.clock.now_ns())?;
        self.finish_update(view, stored_service, updated_service, &UpdateServiceRequest::default(), peer_services)
    }

    fn restore_blob(
        &self,
        view: &View,
        blob: &ReleaseBlob,
        excluded_services: &[String],
    ) -> Result<Vec<StoreAction>, Error> {
        let kind = if blob.is_secret { BlobKind::Secret } else { BlobKind::Config };
        let request = RollBackBlobRequest { kind: kind.into(), r#ref: blob.id.clone(), version: blob.version };
        Ok(self.decide_blob_rollback(view, &request, excluded_services)?.0)
    }

    fn remove_unused_logins(&self, view: &View) -> Vec<StoreAction> {
        logins::remove_unused_credentials(view, None).collect()
    }

    fn resolve_routes(&self, view: &View) -> Arc<Resolved> {
        self.route_resolver().resolve(view)
    }

    fn managers_without_image(&self, view: &View, image: &str) -> Vec<String> {
        // A manager of the previous release would never fetch it.
        let images = self.images.as_ref().filter(|_| self.store.level() == skep_cluster_model::version::LEVEL);
        images.map(|images| images.managers_without(view, image)).unwrap_or_default()
    }

    fn new_id(&self) -> String {
        self.env.random.id()
    }
}

//! Calls about stack releases.

use futures::future::BoxFuture;
use skep_cluster_api::release_control_client::ReleaseControlClient;
use skep_cluster_api::{
    CheckServicesRequest, CheckServicesResponse, GetReleaseRequest, GetReleaseResponse, ListExternalVolumesRequest,
    ListExternalVolumesResponse, ListReleaseImagesRequest, ListReleaseImagesResponse, ListReleasesRequest,
    ListReleasesResponse, Release, RemoveReleasesRequest, RemoveReleasesResponse, StartReleaseRequest,
    TryChangesResponse,
};
use skep_cluster_model::error::Error;

use super::volumes::calls;
use super::{Client, MESSAGE_BYTES_MAX};

calls! {
    ReleaseControlClient:
    /// Validates a stack's changes, and applies those whose conditions are met. The leader applies the others later.
    start_release(StartReleaseRequest) -> Release;
    /// Checks a release as [`Self::start_release`] does, and changes nothing.
    try_release(StartReleaseRequest) -> TryChangesResponse;
    /// One release of a stack, by its number.
    get_release(GetReleaseRequest) -> GetReleaseResponse;
    /// The releases of a stack, oldest first.
    list_releases(ListReleasesRequest) -> ListReleasesResponse;
    /// Stops a stack's running release, and deletes its history.
    remove_releases(RemoveReleasesRequest) -> RemoveReleasesResponse;
    /// The images of running releases, and of those that a rollback can return to. Workers may call this too.
    list_release_images(ListReleaseImagesRequest) -> ListReleaseImagesResponse;
    /// Checks the state of services by the same criteria as a release.
    check_services(CheckServicesRequest) -> CheckServicesResponse;
    /// The volumes that were external to the last removed stack service that mounted them.
    list_external_volumes(ListExternalVolumesRequest) -> ListExternalVolumesResponse;
}

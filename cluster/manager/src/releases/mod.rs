//! Stack releases: deploys that the leader applies in stages, and undoes if they are atomic.
//!
//! Only [`probe`] and [`pages`] do I/O. The others read a snapshot of the swarm state and collect their changes in a [`Draft`], which the
//! control API commits as one transaction.

mod baseline;
pub(crate) mod calls;
mod crashes;
mod dependencies;
mod draft;
pub mod driver;
mod handover;
pub mod history;
mod in_place;
mod monitor;
mod needs;
pub(crate) mod pages;
mod pass;
pub mod probe;
mod prune;
mod rollback;
mod specs;
mod stages;
mod start;
pub mod verdict;

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_cluster_api::{ReleaseBlob, ReleaseOptions, ReleaseState, StoreAction};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Service, ServiceSpec};
use skep_cluster_store::{AdmissionState, View};
use skep_routes::Resolved;

pub(crate) use self::crashes::fail_after_late_crash;
pub(crate) use self::draft::Draft;
pub(crate) use self::handover::finished_standbys;
pub(crate) use self::monitor::{Monitor, ProbeKey};
pub(crate) use self::needs::{check_not_needed, pending_specs, waiting_specs};
pub(crate) use self::pass::advance;
pub(crate) use self::start::{DataRules, Refusal, ServiceChange, Start};
use crate::routes::protection::Cause;

/// Gives a stack deploy access to the control API's validation, so that its changes to services, secrets and configs are checked like
/// direct API requests.
pub(crate) trait Validator {
    /// Validates `spec`, and returns the service `id` as it would be created or updated with it. Its routes may conflict with those of the
    /// services in `peer_service_ids`.
    fn with_spec(
        &self,
        view: &View,
        id: &str,
        spec: ServiceSpec,
        peer_service_ids: &BTreeSet<String>,
    ) -> Result<Service, Error>;

    /// Makes a stored version of a secret or config current, and applies it to the services that use it, except those in
    /// `excluded_services`.
    fn restore_blob(
        &self,
        view: &View,
        blob: &ReleaseBlob,
        excluded_services: &[String],
    ) -> Result<Vec<StoreAction>, Error>;

    fn remove_unused_logins(&self, view: &View) -> Vec<StoreAction>;

    fn resolve_routes(&self, view: &View) -> Arc<Resolved>;

    /// The reachable managers that lack an image which no registry has.
    fn managers_without_image(&self, view: &View, image: &str) -> Vec<String>;

    fn new_id(&self) -> String;
}

/// Why the commits of a release in this state change routes.
pub(crate) fn cause_of(options: Option<&ReleaseOptions>, state: ReleaseState) -> Cause {
    match options.map_or(0, |options| options.rollback_to) {
        _ if state == ReleaseState::RollingBack => Cause::Undo,
        0 => Cause::Edit,
        _ => Cause::SideEffect,
    }
}

/// Returns the service with this ID, or `None` if it does not exist or is pending deletion.
fn live_service(view: &View, id: &str) -> Option<Arc<Service>> {
    view.services().get(id).filter(|service| !service.pending_delete).cloned()
}

/// Whether the service is still blocked from starting its first task, by its `--after` dependencies or by a stack deploy. A service that
/// merely has had no task yet does not count as blocked.
fn is_held(view: &View, service: &Service) -> bool {
    view.admission(service) == AdmissionState::Never
        && (!service.spec.after.is_empty() || view.release_hold_reason(service).is_some())
}

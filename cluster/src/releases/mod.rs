//! Stack releases: deploys that the leader applies in stages, and undoes if they are atomic.
//!
//! Only [`probe`] does I/O. The other modules compute a [`Draft`] from a view, which the control API commits.

mod baseline;
mod dependencies;
mod draft;
mod handover;
pub(crate) mod history;
mod monitor;
mod needs;
mod pass;
pub(crate) mod probe;
mod prune;
mod rollback;
mod specs;
mod stages;
mod start;
pub(crate) mod verdict;

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_routes::Resolved;

pub(crate) use self::draft::Draft;
pub(crate) use self::handover::finished_standbys;
pub(crate) use self::monitor::Monitor;
pub(crate) use self::needs::check_not_needed;
pub(crate) use self::pass::advance;
pub(crate) use self::start::{ServiceChange, Start, step_error};
use crate::api::{ReleaseBlob, StoreAction};
use crate::error::Error;
use crate::model::{Service, ServiceSpec};
use crate::store::{AdmissionState, View};

/// The control API's validation, through which a release makes its changes.
pub(crate) trait Validator {
    /// The service `id` as created or updated with `spec`. Its routes may conflict with those of the services in `peers`.
    fn with_spec(&self, view: &View, id: &str, spec: ServiceSpec, peers: &BTreeSet<String>) -> Result<Service, Error>;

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

    fn new_id(&self) -> String;
}

/// The service, unless it is being removed.
fn live_service(view: &View, id: &str) -> Option<Arc<Service>> {
    view.services().get(id).filter(|service| !service.pending_delete).cloned()
}

/// Whether the service has never been allowed to start. A service without start conditions is not held merely because it has had no task
/// yet.
fn is_held(view: &View, service: &Service) -> bool {
    view.admission(service) == AdmissionState::Never
        && (!service.spec.after.is_empty() || view.release_hold_reason(service).is_some())
}

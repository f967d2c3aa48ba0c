//! The services of a restored swarm that must not start yet. The original may still run, and a second worker with production's secrets
//! would do its work twice.

use skep_cluster_api::{ReleaseData, StoreAction};

use super::{View, remove_record};

fn key(service_id: &str) -> String {
    format!("/inert/{service_id}")
}

impl View {
    pub fn is_inert(&self, service_id: &str) -> bool {
        self.record::<ReleaseData>(&key(service_id)).is_some()
    }

    /// Keeps every service that exists now from starting a task.
    pub fn make_inert(&self) -> impl Iterator<Item = StoreAction> {
        self.services().keys().map(|id| self.put_record(&key(id), ReleaseData::default()))
    }

    /// Lets a service start tasks.
    pub fn end_inertia(&self, service_id: &str) -> Option<StoreAction> {
        self.is_inert(service_id).then(|| remove_record::<ReleaseData>(&key(service_id)))
    }
}

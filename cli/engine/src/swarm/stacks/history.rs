//! Reads the releases of a stack.

use std::collections::BTreeMap;

use skep_cluster_api::{
    GetReleaseRequest, ListReleasesRequest, ListServicesRequest, Release, ReleaseAction, ReleaseStage, ReleaseState,
    Service,
};

use super::check_name;
use super::desired::DesiredStack;
use super::document::Document;
use super::state::belongs_to_stack;
use crate::client::{Swarm, replace_not_found_message};
use crate::error::{Error, Result};

impl Swarm {
    /// The releases that the swarm keeps of a stack, oldest first.
    ///
    /// # Errors
    /// The name is invalid, or the leader cannot be reached.
    pub async fn list_releases(&self, stack: &str) -> Result<Vec<Release>> {
        // An empty stack name would select the releases of all stacks.
        check_name(stack)?;
        Ok(self.client().list_releases(ListReleasesRequest { stack: stack.to_owned() }).await?.releases)
    }

    /// Lists releases like [`Self::list_releases`], but never returns an empty list.
    ///
    /// # Errors
    /// Those of `list_releases`, and [`crate::ErrorKind::NotFound`] if the stack has no releases.
    pub async fn stack_history(&self, stack: &str) -> Result<Vec<Release>> {
        let missing_message =
            format!("stack {stack} has no releases: its history starts with the next `skep stack deploy`");
        Some(self.list_releases(stack).await?)
            .filter(|releases| !releases.is_empty())
            .ok_or_else(|| Error::not_found(missing_message))
    }

    /// The names of the services that were updated, created or removed outside a stack release since `latest_release`.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn services_changed_since(&self, latest_release: &Release) -> Result<Vec<String>> {
        Ok(find_changed_services(latest_release, &self.list_stored_services(&latest_release.stack).await?))
    }

    /// The stack's services by name, as the managers store them rather than as Docker API types.
    pub(super) async fn list_stored_services(&self, stack: &str) -> Result<BTreeMap<String, Service>> {
        let pair_with_name = |service: Service| {
            let annotations = service.spec.as_ref()?.annotations.as_ref()?;
            let name = belongs_to_stack(Some(&annotations.labels), stack).then(|| annotations.name.clone())?;
            Some((name, service))
        };
        Ok(self
            .client()
            .list_services(ListServicesRequest { stack: stack.to_owned() })
            .await?
            .services
            .into_iter()
            .filter_map(pair_with_name)
            .collect())
    }

    /// Fetches a stack release by number, and returns it with the desired stack state that it stores.
    pub(super) async fn read_release(&self, stack: &str, release_number: u64) -> Result<(Release, DesiredStack)> {
        let missing_message =
            || format!("stack {stack} has no release {release_number}: see `skep stack history {stack}`");
        let request = GetReleaseRequest { stack: stack.to_owned(), number: release_number, with_document: true };
        let release_response = self
            .client()
            .get_release(request)
            .await
            .map_err(|error| replace_not_found_message(error, missing_message))?;
        let desired = Document::decode(&release_response.document);
        let desired =
            desired.map_err(|error| error.because(format!("cannot read release {release_number} of {stack}")))?;
        Ok((release_response.release.unwrap_or_default(), desired))
    }
}

/// A release's state as `stack history` shows it.
pub fn release_state_name(state: ReleaseState) -> &'static str {
    match state {
        ReleaseState::Running => "running",
        ReleaseState::Succeeded => "succeeded",
        ReleaseState::Failed => "failed",
        ReleaseState::RollingBack => "rolling back",
        ReleaseState::RolledBack => "rolled back",
        ReleaseState::Superseded => "superseded",
    }
}

/// Why a release and its rollback have failed; empty if neither has.
pub fn describe_release_failures(release: &Release) -> String {
    let failures = [("", &release.failure), ("the rollback failed: ", &release.rollback_failure)];
    let failure_messages = failures.into_iter().filter_map(|(prefix, failure)| {
        let failure = failure.as_ref()?;
        let separator = if failure.service.is_empty() { "" } else { ": " };
        Some(format!("{prefix}{}{separator}{}", failure.service, failure.cause))
    });
    Vec::from_iter(failure_messages).join("; ")
}

/// Whether the release is still in progress: the leader is still changing services for it.
fn is_unfinished(release: &Release) -> bool {
    matches!(release.state(), ReleaseState::Running | ReleaseState::RollingBack)
}

fn find_changed_services(latest_release: &Release, services: &BTreeMap<String, Service>) -> Vec<String> {
    if is_unfinished(latest_release) {
        return Vec::new();
    }
    let mut changed_names = Vec::new();
    for entry in latest_release.services.iter().filter(|entry| !entry.is_external) {
        let changed_since_release = match services.get(&entry.name) {
            // Do not report a service whose update failed in this release as changed afterwards. The swarm itself rolls back a failed
            // update, so a different spec is expected.
            Some(_) if entry.stage() == ReleaseStage::Failed => false,
            Some(service) => service.id != entry.service_id || service.spec_version != entry.spec_version,
            None => match entry.action() {
                ReleaseAction::Keep | ReleaseAction::Update => true,
                ReleaseAction::Create => entry.stage() == ReleaseStage::Done,
                ReleaseAction::Remove => false,
            },
        };
        changed_names.extend(changed_since_release.then(|| entry.name.clone()));
    }
    let unlisted_services =
        services.iter().filter(|(name, _)| latest_release.services.iter().all(|entry| entry.name != **name));
    let created_since = unlisted_services
        .filter(|(_, service)| service.meta.unwrap_or_default().created_at_ns > latest_release.ended_at_ns);
    changed_names.extend(created_since.map(|(name, _)| name.clone()));
    changed_names
}

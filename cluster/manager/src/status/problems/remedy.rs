//! Chooses the one remedy for a service whose tasks or requests fail.

use skep_cluster_api::{Release, ReleaseAction, ReleaseFailureKind, ReleaseService, ReleaseState};
use skep_cluster_model::{Node, NodeAvailability, Service, UpdateState};
use skep_common::duration::SECOND_NS;

use super::Context;
use super::evaluation::stack_of;

/// A version that has run for longer than this is not blamed for a failure.
const NEW_VERSION_NS: i64 = 3600 * SECOND_NS;

/// What to do about a problem.
pub(super) struct Remedy {
    pub text: String,
    /// Set if that is a rollback: the stack's release, or 0 for a service's previous spec.
    pub rollback_to: Option<u64>,
}

impl<T: AsRef<str>> From<T> for Remedy {
    fn from(text: T) -> Self {
        Self { text: text.as_ref().to_owned(), rollback_to: None }
    }
}

impl Context<'_> {
    /// The return from a new version if there is a good one to return to, and otherwise `repair`.
    pub(super) fn service_remedy(self, service: &Service, repair: &str) -> Remedy {
        let has_new_version = self.has_new_version(service) && !service.has_rollback_status();
        let Some(release) = self.view.latest_release(stack_of(service)) else {
            let rollback = format!("run `skep service rollback {}`", service.name());
            return if has_new_version { Remedy { text: rollback, rollback_to: Some(0) } } else { repair.into() };
        };
        let entry = release.services.iter().find(|entry| entry.service_id == *service.id);
        let is_changed = entry.is_some_and(|entry| entry.action() != ReleaseAction::Keep);
        let is_blamed = release.failure.as_ref().is_some_and(|failure| failure.service_id == *service.id);
        let has_succeeded = release.state() == ReleaseState::Succeeded;
        let is_changed_by_hand = |entry: &ReleaseService| {
            self.view.services().get(entry.service_id.as_str()).is_some_and(|it| it.spec_version > entry.spec_version)
        };

        // A change by hand is undone by the release that it has changed.
        let current_release = if has_succeeded { Some(release) } else { self.last_good_release(release) };
        if let Some(current_release) =
            current_release.filter(|_| has_new_version && entry.is_some_and(is_changed_by_hand))
        {
            return return_to(current_release);
        }
        // Only the stack's last change is suspect. A rollback has no version of its own, so going further back would repair nothing.
        let is_deploy = release.options.as_ref().is_none_or(|options| options.rollback_to == 0);
        let is_last_change = !release.services.iter().any(|it| it.service_id != *service.id && is_changed_by_hand(it));
        let is_new = is_changed && is_deploy && is_last_change && self.age_ns(release.ended_at_ns) < NEW_VERSION_NS;
        match (release.state(), self.last_good_release(release)) {
            (ReleaseState::Succeeded, Some(good_release)) if is_new => return_to(good_release),
            (ReleaseState::Failed, _) if is_changed || is_blamed => self.release_remedy(release),
            (ReleaseState::RolledBack, _) if is_blamed => self.release_remedy(release),
            (ReleaseState::RolledBack, _) => format!("{repair}; release {} was undone", release.number).into(),
            _ => format!("{repair}; the stack is at release {}", release.number).into(),
        }
    }

    /// The remedy for a release that has failed.
    pub(super) fn release_remedy(self, release: &Release) -> Remedy {
        // The old version runs again, and its page still fails, as after a migration.
        let is_undone =
            release.rollback_failure.as_ref().is_some_and(|it| it.kind() == ReleaseFailureKind::RouteRefused);
        match self.last_good_release(release).filter(|_| release.state() == ReleaseState::Failed && !is_undone) {
            Some(good_release) => return_to(good_release),
            None => format!("correct what has failed in release {}, and deploy the stack again", release.number).into(),
        }
    }

    /// The newest successful release that differs from `latest`, and from every release that a rollback has left.
    fn last_good_release(&self, latest: &Release) -> Option<&Release> {
        let releases = self.view.releases_of(&latest.stack);
        let was_left = |release: &Release| {
            let later_options = releases.iter().filter(|it| it.number > release.number).flat_map(|it| &it.options);
            later_options.map(|options| options.rollback_to).any(|target| (1..release.number).contains(&target))
        };
        let bad_releases = Vec::from_iter(releases.iter().filter(|it| it.number == latest.number || was_left(it)));
        let mut candidates = self.view.restorable_releases(&latest.stack).into_iter();
        candidates.find(|candidate| bad_releases.iter().all(|bad| bad.content_digest != candidate.content_digest))
    }

    /// Whether the service's last change has replaced its tasks, and is recent or has paused.
    fn has_new_version(self, service: &Service) -> bool {
        let replaces_tasks = service.previous_spec.as_ref().is_some_and(|previous| previous.task != service.spec.task);
        let status = service.update_status.as_ref().filter(|_| replaces_tasks);
        status.is_some_and(|it| it.state == UpdateState::Paused || self.age_ns(it.started_at_ns) < NEW_VERSION_NS)
    }
}

fn return_to(release: &Release) -> Remedy {
    let text = format!("run `skep stack rollback --to {} {}`", release.number, release.stack);
    Remedy { text, rollback_to: Some(release.number) }
}

/// The cause for a task that waits for an absent node.
pub(super) fn describe_wait(node: &Node) -> String {
    let state = match node.spec.availability {
        NodeAvailability::Active => "down",
        NodeAvailability::Drain => "drained",
        _ => "paused",
    };
    format!("it waits for node {}, which is {state}", node.hostname())
}

/// What makes a node take its tasks again.
pub(super) fn node_remedy(node: &Node) -> String {
    let name = node.hostname();
    match node.spec.availability {
        NodeAvailability::Active => format!("bring back {name}"),
        _ if node.is_down() => format!("start {name}, and run `skep node update --availability active {name}`"),
        _ => format!("run `skep node update --availability active {name}`"),
    }
}

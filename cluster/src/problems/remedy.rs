//! Chooses the one remedy for a service whose tasks or requests fail.

use skep_common::duration::SECOND_NS;

use super::Context;
use super::evaluation::stack_of;
use crate::api::{Release, ReleaseAction, ReleaseState};
use crate::model::{Node, NodeAvailability, Service, UpdateState};

/// A version that has run for longer than this is not blamed for a failure.
const NEW_VERSION_NS: i64 = 3600 * SECOND_NS;

impl Context<'_> {
    /// The return from a new version if there is a good one to return to, and otherwise `repair`.
    pub(super) fn service_remedy(self, service: &Service, repair: &str) -> String {
        let Some(release) = self.view.latest_release(stack_of(service)) else {
            return match self.has_new_version(service) && !service.has_rollback_status() {
                true => format!("run `skep service rollback {}`", service.name()),
                false => repair.to_owned(),
            };
        };
        let entry = release.services.iter().find(|entry| entry.service_id == *service.id);
        let is_changed = entry.is_some_and(|entry| entry.action() != ReleaseAction::Keep);
        let is_blamed = release.failure.as_ref().is_some_and(|failure| failure.service_id == *service.id);
        let has_succeeded = release.state() == ReleaseState::Succeeded;

        // A change by hand is undone by the release itself.
        let is_changed_by_hand = entry.is_some_and(|entry| service.spec_version > entry.spec_version);
        if has_succeeded && is_changed_by_hand && self.has_new_version(service) {
            return return_to(release);
        }
        // A rollback has no version of its own, so going further back would repair nothing.
        let is_deploy = release.options.as_ref().is_none_or(|options| options.rollback_to == 0);
        let is_new = is_changed && is_deploy && self.age_ns(release.ended_at_ns) < NEW_VERSION_NS;
        match self.last_good_release(release) {
            Some(good_release) if has_succeeded && is_new => return_to(good_release),
            _ if release.state() == ReleaseState::Failed && (is_changed || is_blamed) => self.release_remedy(release),
            _ if release.state() == ReleaseState::RolledBack && is_blamed => self.release_remedy(release),
            _ if release.state() == ReleaseState::RolledBack => {
                format!("{repair}; release {} was undone", release.number)
            }
            _ => format!("{repair}; the stack is at release {}", release.number),
        }
    }

    /// The remedy for a release that has failed.
    pub(super) fn release_remedy(self, release: &Release) -> String {
        match self.last_good_release(release).filter(|_| release.state() == ReleaseState::Failed) {
            Some(good_release) => return_to(good_release),
            None => format!("correct what has failed in release {}, and deploy the stack again", release.number),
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

fn return_to(release: &Release) -> String {
    format!("run `skep stack rollback --to {} {}`", release.number, release.stack)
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

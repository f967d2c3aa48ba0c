//! Finds the releases of which a target has yet to hear, and describes them.

use serde_json::{Value, json};
use skep_cluster_api::{AlertTarget, Release, ReleaseState};
use skep_cluster_store::View;
use skep_cluster_store::alerts::wants_stack;
use skep_cluster_store::releases::is_active;

use super::tracker::without_health_output;

/// The first release to have ended since the target's last message about one.
pub(crate) fn next_release<'a>(view: &'a View, target: &AlertTarget) -> Option<&'a Release> {
    let sent_ns = target.releases_sent_ns?;
    let releases = view.records::<Release>().map(|(_, release)| release);
    let unsent = releases.filter(|it| !is_active(it) && it.ended_at_ns > sent_ns && wants_stack(target, &it.stack));
    unsent.min_by_key(|release| release.ended_at_ns)
}

pub(super) fn state_name(release: &Release) -> &'static str {
    match release.state() {
        ReleaseState::Succeeded => "succeeded",
        ReleaseState::RolledBack => "rolled back",
        ReleaseState::Superseded => "superseded",
        _ => "failed",
    }
}

fn describe_failure(release: &Release) -> Option<String> {
    release.failure.as_ref().map(|failure| format!("{}: {}", failure.service, without_health_output(&failure.cause)))
}

/// The lines of a chat message, below its title.
pub(super) fn describe(release: &Release) -> Vec<String> {
    let options = release.options.clone().unwrap_or_default();
    let kind = if options.rollback_to == 0 {
        "Deploy".to_owned()
    } else {
        format!("Rollback to release {}", options.rollback_to)
    };
    let message = Some(options.message).filter(|message| !message.is_empty());
    [Some(format!("{kind} by {}", options.account)), message, describe_failure(release)].into_iter().flatten().collect()
}

pub(super) fn to_json(release: &Release) -> Value {
    let options = release.options.clone().unwrap_or_default();
    json!({
        "id": release.id,
        "stack": release.stack,
        "number": release.number,
        "state": state_name(release),
        "rollback_to": Some(options.rollback_to).filter(|number| *number != 0),
        "account": options.account,
        "message": options.message,
        "cause": describe_failure(release),
    })
}

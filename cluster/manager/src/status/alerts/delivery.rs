//! Sends one message to a target, and judges the response.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::StatusCode;
use itertools::Itertools;
use skep_cluster_api::{Alert, AlertTarget, StoreAction};
use skep_cluster_model::env::Clock;
use skep_cluster_model::executor::{WebhookResponse, WebhookSender};
use skep_cluster_store::View;
use skep_cluster_store::alerts::is_heartbeat;

use super::format::{self, Message};
use super::settings::Settings;
use super::url;

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Default)]
pub(crate) struct Outcome {
    /// When the release ended that the message was about.
    pub(crate) release_ended_ns: Option<i64>,
    /// The version of the secret that holds the alert target's URL.
    pub(crate) url_version: u64,
    /// Why the delivery failed, or `None` if the alert target accepted the message.
    pub(crate) error: Option<String>,
    pub(crate) retry_after: Option<Duration>,
}

impl Outcome {
    /// The store action that saves this delivery outcome in the alert target, or `None` if that would change nothing.
    pub(crate) fn to_action(&self, view: &View, target_id: &str) -> Option<StoreAction> {
        let stored_target = view.record::<AlertTarget>(target_id)?;
        let confirmed_version = if self.error.is_none() { self.url_version } else { stored_target.confirmed_version };
        let releases_sent_ns =
            stored_target.releases_sent_ns.max(self.release_ended_ns.filter(|_| self.error.is_none()));
        let error = self.error.clone().unwrap_or_default();
        let updated_target = AlertTarget { error, confirmed_version, releases_sent_ns, ..stored_target.clone() };
        (updated_target != *stored_target).then(|| view.put_record(target_id, updated_target))
    }
}

pub(crate) fn send(
    sender: Option<Arc<dyn WebhookSender>>,
    clock: Arc<dyn Clock>,
    view: &View,
    target: &AlertTarget,
    message: &Message<'_>,
) -> BoxFuture<'static, Outcome> {
    let secret = view.blobs().get(target.secret_id.as_str()).ok_or_else(|| "the URL's secret is gone".to_owned());
    let request = secret.and_then(|secret| url::read(secret, target.format())).map(|url| match is_heartbeat(target) {
        true => format::heartbeat(&url),
        false => format::request(target.format(), &url, &Settings::of(view).swarm_name, message),
    });
    let url_version = url::version(view, target);
    let response = async move {
        let sender = sender.ok_or("the leader's executor cannot send alerts")?;
        let response = clock.timeout(TIMEOUT, sender.send(request?)).await;
        response.map_err(|_| format!("no response within {} seconds", TIMEOUT.as_secs()))?
    };
    let release_ended_ns = if let Message::Release(release) = message { Some(release.ended_at_ns) } else { None };
    Box::pin(async move {
        let (error, retry_after) = match response.await {
            Ok(WebhookResponse { status, retry_after }) => (refusal(status), retry_after),
            Err(error) => (Some(error), None),
        };
        Outcome { url_version, error, retry_after, release_ended_ns }
    })
}

fn refusal(status: u16) -> Option<String> {
    let advice = match status {
        200..=299 => return None,
        // A redirect can turn the POST into a GET of a login page, whose 200 would count as a delivery.
        300..=399 => ": redirects are not followed, so store the final URL in the secret",
        400 | 415 | 422 => ": check the target's format",
        401 | 403 | 404 | 405 | 410 => ": check the URL in the secret",
        _ => "",
    };
    let reason = StatusCode::from_u16(status).ok().and_then(|code| code.canonical_reason());
    Some(format!("HTTP status {status} ({}){advice}", reason.unwrap_or("unknown")))
}

/// Whether every alert target has been failing for long enough to have an open alert about itself. Only a missing heartbeat can report
/// this.
pub(crate) fn are_alerts_undeliverable(view: &View) -> bool {
    let has_alert = |target: &AlertTarget| {
        let open_alerts = view.records::<Alert>().filter(|(_, alert)| alert.ended_ns.is_none());
        open_alerts.filter_map(|(_, alert)| alert.problem.as_ref()).any(|problem| problem.object_id == target.id)
    };
    // A target for one stack does not hear that the others fail.
    let targets = view.alert_targets().filter(|it| !is_heartbeat(it)).min_set_by_key(|it| !it.stack.is_empty());
    !targets.is_empty()
        && targets
            .into_iter()
            .all(|alert_target| (alert_target.is_paused || !alert_target.error.is_empty()) && has_alert(alert_target))
}

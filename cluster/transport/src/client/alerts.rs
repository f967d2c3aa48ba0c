//! Calls about alerts.

use futures::future::BoxFuture;
use skep_cluster_api::alert_control_client::AlertControlClient;
use skep_cluster_api::{
    AlertConfig, AlertObjectRequest, AlertResponse, AlertSettings, CreateAlertSilenceRequest, CreateAlertTargetRequest,
    GetAlertConfigRequest, UpdateAlertKindRequest,
};
use skep_cluster_model::error::Error;

use super::volumes::calls;
use super::{Client, MESSAGE_BYTES_MAX};

calls! {
    AlertControlClient:
    /// Gets the alert targets, silences and settings.
    get_alert_config(GetAlertConfigRequest) -> AlertConfig;
    /// Adds a webhook.
    create_alert_target(CreateAlertTargetRequest) -> AlertResponse;
    /// Removes a webhook.
    remove_alert_target(AlertObjectRequest) -> AlertResponse;
    /// Lets a restored or recovered swarm use a webhook again.
    resume_alert_target(AlertObjectRequest) -> AlertResponse;
    /// Has the leader send a test message, and fails unless the webhook accepts it.
    test_alert_target(AlertObjectRequest) -> AlertResponse;
    /// Suppresses matching alerts for a period.
    create_alert_silence(CreateAlertSilenceRequest) -> AlertResponse;
    /// Removes an alert silence.
    remove_alert_silence(AlertObjectRequest) -> AlertResponse;
    /// Changes the alert settings that are set in the request.
    update_alert_settings(AlertSettings) -> AlertResponse;
    /// Changes the delay or threshold of a kind of problem.
    update_alert_kind(UpdateAlertKindRequest) -> AlertResponse;
}

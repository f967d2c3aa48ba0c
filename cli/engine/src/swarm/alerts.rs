//! Alert targets, silences and settings: `skep alert`.

pub use skep_cluster_api::{
    AlertConfig, AlertSettings, CreateAlertSilenceRequest, CreateAlertTargetRequest, UpdateAlertKindRequest,
};
use skep_cluster_api::{AlertObjectRequest, GetAlertConfigRequest};

use crate::client::Swarm;
use crate::error::Result;

impl Swarm {
    /// Fetches the alert targets, the active silences and the alert settings.
    ///
    /// # Errors
    /// The leader is unreachable, or its release has no alerts.
    pub async fn alert_config(&self) -> Result<AlertConfig> {
        Ok(self.client().get_alert_config(GetAlertConfigRequest {}).await?)
    }

    /// Adds a webhook, and returns its ID.
    ///
    /// # Errors
    /// An alert target with this name exists, or the webhook's secret holds no URL.
    pub async fn create_alert_target(&self, request: CreateAlertTargetRequest) -> Result<String> {
        Ok(self.client().create_alert_target(request).await?.id)
    }

    /// Removes a webhook.
    ///
    /// # Errors
    /// The alert target does not exist.
    pub async fn remove_alert_target(&self, name: &str) -> Result<()> {
        self.client().remove_alert_target(AlertObjectRequest { r#ref: name.to_owned() }).await?;
        Ok(())
    }

    /// Lets a restored or recovered swarm use a webhook again.
    ///
    /// # Errors
    /// The alert target does not exist.
    pub async fn resume_alert_target(&self, name: &str) -> Result<()> {
        self.client().resume_alert_target(AlertObjectRequest { r#ref: name.to_owned() }).await?;
        Ok(())
    }

    /// Asks the leader to send a test message to a webhook.
    ///
    /// # Errors
    /// The webhook did not accept the test message.
    pub async fn test_alert_target(&self, name: &str) -> Result<()> {
        self.client().test_alert_target(AlertObjectRequest { r#ref: name.to_owned() }).await?;
        Ok(())
    }

    /// Creates a silence, which suppresses matching alerts for a time, and returns its ID.
    ///
    /// # Errors
    /// A selector of the alert silence matches nothing, or its duration is out of range.
    pub async fn create_alert_silence(&self, request: CreateAlertSilenceRequest) -> Result<String> {
        Ok(self.client().create_alert_silence(request).await?.id)
    }

    /// Removes an alert silence.
    ///
    /// # Errors
    /// There is no such silence.
    pub async fn remove_alert_silence(&self, id: &str) -> Result<()> {
        self.client().remove_alert_silence(AlertObjectRequest { r#ref: id.to_owned() }).await?;
        Ok(())
    }

    /// Updates the alert settings that are set in `settings_change`.
    ///
    /// # Errors
    /// A value is out of range.
    pub async fn update_alert_settings(&self, settings_change: AlertSettings) -> Result<()> {
        self.client().update_alert_settings(settings_change).await?;
        Ok(())
    }

    /// Changes the delay or threshold of a kind of problem.
    ///
    /// # Errors
    /// The alert kind does not exist, or a value is out of range.
    pub async fn update_alert_kind(&self, request: UpdateAlertKindRequest) -> Result<()> {
        self.client().update_alert_kind(request).await?;
        Ok(())
    }
}

//! What skep does differently from Traefik with the same labels and configuration.

use std::fmt::{self, Display, Formatter};

use serde::Serialize;

/// One way in which skep behaves differently from Traefik with the same labels and configuration.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Difference {
    /// The ID of the service whose Traefik labels skep handles differently than Traefik does. Empty if the difference comes from an
    /// imported Traefik configuration.
    pub service_id: String,
    /// The router, middleware, label or option that the difference concerns.
    pub subject: String,
    /// How serious this deviation from Traefik's behaviour is, ranging from an informational note to a rejection.
    pub severity: Severity,
    /// How skep's behaviour differs from Traefik's, and the remedy if there is one.
    pub message: String,
}

/// How much a [`Difference`] matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A difference from Traefik that needs no action.
    Note,
    /// Clients may notice the difference from Traefik, but the applications are served with all their access controls.
    Warning,
    /// A router is not served.
    Refused,
}

impl Difference {
    /// Creates a report that skep handles `subject` differently than Traefik does. `service_id` is left empty, and is set later when the
    /// routes of all services are resolved.
    pub(crate) fn new(severity: Severity, subject: impl Display, message: impl Display) -> Self {
        Self { service_id: String::new(), subject: subject.to_string(), severity, message: message.to_string() }
    }
}

impl Display for Severity {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Note => "note",
            Self::Warning => "warning",
            Self::Refused => "refused",
        })
    }
}

//! A service's state in one word and one line.

use skep_cluster_api::ServiceSummary;
use skep_common::human::ellipsis;

/// The most characters in a cause, a remedy or a name.
const TEXT_MAX: usize = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Running,
    Starting,
    Updating,
    Degraded,
    Down,
    Stopped,
    Scheduled,
    Completed,
    Failed,
}

impl State {
    pub fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Starting => "starting",
            Self::Updating => "updating",
            Self::Degraded => "degraded",
            Self::Down => "down",
            Self::Stopped => "stopped",
            Self::Scheduled => "scheduled",
            Self::Completed => "completed",
            Self::Failed => "failed",
        }
    }
}

/// The state of a service, with its reason if it needs one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    pub state: State,
    pub detail: String,
}

impl Summary {
    pub(super) fn new(state: State, detail: &str) -> Self {
        Self { state, detail: one_line(detail) }
    }
}

impl From<Summary> for ServiceSummary {
    fn from(summary: Summary) -> Self {
        Self { state: summary.state.name().to_owned(), detail: summary.detail }
    }
}

pub(super) fn one_line(text: &str) -> String {
    ellipsis(text, TEXT_MAX).replace(char::is_control, " ")
}

//! Formats a container's status as Docker does: `Up 3 minutes (healthy)`.

use jiff::Timestamp;
use skep_common::human;
use skep_runtime::state::{ContainerState, HealthStatus, Status};

/// Docker's STATUS column: `Up 3 minutes (healthy)`, `Exited (0) 2 hours ago`, `Created`.
pub(crate) fn format_container_status(state: &ContainerState, now: Timestamp) -> String {
    let format_elapsed = |time: Option<Timestamp>| time.map(|time| human::duration(now.duration_since(time).as_secs()));
    match state.status {
        Status::Running => {
            let uptime = format_elapsed(state.started_at).unwrap_or_default();
            match state.health.as_ref().map(|health| health.status) {
                Some(HealthStatus::Starting) => format!("Up {uptime} (health: starting)"),
                Some(health) => format!("Up {uptime} ({})", health.as_str()),
                None => format!("Up {uptime}"),
            }
        }
        Status::Paused => format!("Up {} (Paused)", format_elapsed(state.started_at).unwrap_or_default()),
        Status::Restarting => {
            format!("Restarting ({}) {} ago", state.exit_code, format_elapsed(state.finished_at).unwrap_or_default())
        }
        Status::Exited => match format_elapsed(state.finished_at) {
            Some(elapsed) => format!("Exited ({}) {elapsed} ago", state.exit_code),
            None => format!("Exited ({})", state.exit_code),
        },
        Status::Created => "Created".to_owned(),
        Status::Removing => "Removal In Progress".to_owned(),
        Status::Dead => "Dead".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_status_text_matches_docker() {
        let now = Timestamp::from_second(1_000_000).unwrap_or_default();
        let ago = |seconds: i64| Timestamp::from_second(1_000_000 - seconds).ok();
        let mut state = ContainerState { status: Status::Running, started_at: ago(180), ..ContainerState::default() };
        assert_eq!(format_container_status(&state, now), "Up 3 minutes");
        state.health =
            Some(skep_runtime::state::Health { status: HealthStatus::Starting, failing_streak: 0, log: Vec::new() });
        assert_eq!(format_container_status(&state, now), "Up 3 minutes (health: starting)");
        state = ContainerState { status: Status::Exited, exit_code: 7, finished_at: ago(5), ..state };
        assert_eq!(format_container_status(&state, now), "Exited (7) 5 seconds ago");
    }
}

//! The health check configuration of images and containers.

use serde::{Deserialize, Deserializer, Serialize};

/// A health check in the format of images and Docker's API. Times are in nanoseconds; 0 means the default.
///
/// Deserialization also accepts the Rust field names, which older stored state uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HealthCheck {
    /// The health check command: `["NONE"]`, `["CMD", …]` or `["CMD-SHELL", script]`. If it is empty, the image's command is used.
    #[serde(rename = "Test", alias = "test", deserialize_with = "null_as_default")]
    pub test: Vec<String>,
    /// The interval between probes (default 30 s).
    #[serde(rename = "Interval", alias = "interval_ns", deserialize_with = "null_as_default")]
    pub interval_ns: i64,
    /// The timeout of a probe; 30 seconds by default.
    #[serde(rename = "Timeout", alias = "timeout_ns", deserialize_with = "null_as_default")]
    pub timeout_ns: i64,
    /// Failures within this time after the start do not count; 0 by default.
    #[serde(rename = "StartPeriod", alias = "start_period_ns", deserialize_with = "null_as_default")]
    pub start_period_ns: i64,
    /// The interval between probes during the start period (default 5 s).
    #[serde(rename = "StartInterval", alias = "start_interval_ns", deserialize_with = "null_as_default")]
    pub start_interval_ns: i64,
    /// The number of consecutive failures after which the container is unhealthy; 3 by default.
    #[serde(rename = "Retries", alias = "retries", deserialize_with = "null_as_default")]
    pub retries: i64,
}

fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(deserializer: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn health_check_parses_docker_and_legacy_field_names() {
        let check = HealthCheck { test: vec!["CMD".to_owned(), "x".to_owned()], retries: 5, ..HealthCheck::default() };
        let docker = r#"{"Test":["CMD","x"],"Interval":0,"Timeout":0,"StartPeriod":0,"StartInterval":0,"Retries":5}"#;
        assert_eq!(serde_json::to_string(&check).unwrap(), docker);
        assert_eq!(serde_json::from_str::<HealthCheck>(docker).unwrap(), check);
        let older = r#"{"test":["CMD","x"],"interval_ns":0,"timeout_ns":0,"retries":5}"#;
        assert_eq!(serde_json::from_str::<HealthCheck>(older).unwrap(), check);
        let nulls = r#"{"Test":["CMD","x"],"Interval":null,"Retries":5,"Other":1}"#;
        assert_eq!(serde_json::from_str::<HealthCheck>(nulls).unwrap(), check);
    }
}

//! Resolves the health check: the user's fields override the image's, and Docker's defaults fill the rest.
//!
//! [`super::merge_with_image_config`] uses this module to determine a container's health check when the container is created.

use skep_common::HealthCheck;
use skep_image::ImageConfig;

use crate::error::{Error, Result};

/// Merges the user's and the image's health checks; `None` if there is none or it is disabled.
///
/// # Errors
/// [`Error::InvalidConfig`]: the test type is unknown, or a duration is too short.
pub(super) fn resolve_health_check(
    user_check: Option<&HealthCheck>,
    image: &ImageConfig,
) -> Result<Option<HealthCheck>> {
    let from_image = image.healthcheck.clone();
    let mut health_check = match (user_check, from_image) {
        (Some(user_check), from_image) => {
            let image_check = from_image.unwrap_or_default();
            let first_nonzero = |preferred: i64, fallback: i64| if preferred == 0 { fallback } else { preferred };
            HealthCheck {
                test: if user_check.test.is_empty() { image_check.test } else { user_check.test.clone() },
                interval_ns: first_nonzero(user_check.interval_ns, image_check.interval_ns),
                timeout_ns: first_nonzero(user_check.timeout_ns, image_check.timeout_ns),
                start_period_ns: first_nonzero(user_check.start_period_ns, image_check.start_period_ns),
                start_interval_ns: first_nonzero(user_check.start_interval_ns, image_check.start_interval_ns),
                retries: first_nonzero(user_check.retries, image_check.retries),
            }
        }
        (None, Some(from_image)) => from_image,
        (None, None) => return Ok(None),
    };
    match health_check.test.first().map(String::as_str) {
        None | Some("NONE") => return Ok(None),
        Some("CMD" | "CMD-SHELL") if health_check.test.len() > 1 => {}
        Some(other) => {
            return Err(Error::InvalidConfig(format!(
                "Unknown healthcheck type {other:?} (expected CMD or CMD-SHELL with a command)"
            )));
        }
    }
    let (second_nanos, minimum_nanos) = (1_000_000_000, 1_000_000);
    let named_durations = [
        ("Interval", health_check.interval_ns),
        ("Timeout", health_check.timeout_ns),
        ("StartPeriod", health_check.start_period_ns),
    ];
    if let Some((name, _)) = named_durations.iter().find(|(_, value)| *value != 0 && *value < minimum_nanos) {
        return Err(Error::InvalidConfig(format!("{name} in Healthcheck cannot be less than 1ms")));
    }
    let or_default = |value: i64, default: i64| if value == 0 { default } else { value };
    health_check.interval_ns = or_default(health_check.interval_ns, 30 * second_nanos);
    health_check.timeout_ns = or_default(health_check.timeout_ns, 30 * second_nanos);
    health_check.start_interval_ns = or_default(health_check.start_interval_ns, 5 * second_nanos);
    health_check.retries = or_default(health_check.retries, 3);
    Ok(Some(health_check))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use skep_common::HealthCheck;
    use skep_image::ImageConfig;

    use crate::records::config::ContainerConfig;
    use crate::records::resolve::fixtures::{image, strings};
    use crate::records::resolve::merge_with_image_config;

    #[test]
    fn health_checks_merge_field_by_field() {
        let with_check = ImageConfig {
            healthcheck: Some(HealthCheck {
                test: strings(&["CMD", "/probe"]),
                interval_ns: 7_000_000,
                ..Default::default()
            }),
            ..image()
        };
        let user = HealthCheck { retries: 5, ..Default::default() };
        let config = ContainerConfig { health: Some(user), ..Default::default() };
        let check = merge_with_image_config(&config, &with_check).unwrap().health.unwrap();
        assert_eq!((check.test[1].as_str(), check.interval_ns, check.retries), ("/probe", 7_000_000, 5));
        assert_eq!(check.timeout_ns, 30_000_000_000);
        let off = HealthCheck { test: strings(&["NONE"]), ..Default::default() };
        let config = ContainerConfig { health: Some(off), ..Default::default() };
        assert_eq!(merge_with_image_config(&config, &with_check).unwrap().health, None);
        let short = HealthCheck { test: strings(&["CMD", "x"]), interval_ns: 5, ..Default::default() };
        assert!(
            merge_with_image_config(&ContainerConfig { health: Some(short), ..Default::default() }, &image()).is_err()
        );
    }
}

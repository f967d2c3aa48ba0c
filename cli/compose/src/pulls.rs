//! Parses a service's `pull_policy`.

use std::time::Duration;

use crate::model::Service;

const DAY: u64 = 24 * 60 * 60;

/// The value of `pull_policy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImagePolicy {
    /// Always pull.
    Always,
    /// Pull if the image is missing locally.
    Missing,
    /// Never pull.
    Never,
    /// Build the image instead of pulling it.
    Build,
    /// Pull if the registry was last checked longer ago than this.
    After(Duration),
}

impl ImagePolicy {
    /// The pull policy of a service, or `None` if it sets none.
    ///
    /// # Errors
    /// The policy is invalid.
    pub fn of(service: &Service) -> Result<Option<Self>, String> {
        match (service.pull_policy.as_deref(), service.pull_refresh_after.as_deref()) {
            (None | Some(""), _) => Ok(None),
            (Some("refresh"), None) => {
                Err("refresh needs pull_refresh_after: set it to an interval such as 12h".to_owned())
            }
            (Some("refresh"), Some(text)) => match parse_refresh_interval(text) {
                Some(interval) => Ok(Some(Self::After(interval))),
                None => Err(format!("pull_refresh_after {text:?} is not a duration such as 12h or 1w2d")),
            },
            (Some(policy), _) => Self::read(policy).map(Some),
        }
    }

    /// Parses a `pull_policy` value.
    ///
    /// # Errors
    /// The value is not a known policy.
    pub fn read(policy: &str) -> Result<Self, String> {
        let parse_every_interval = |text: &str| text.strip_prefix("every_").and_then(parse_refresh_interval);
        match policy {
            "always" => Ok(Self::Always),
            "missing" | "if_not_present" => Ok(Self::Missing),
            "never" => Ok(Self::Never),
            "build" => Ok(Self::Build),
            "daily" => Ok(Self::After(Duration::from_secs(DAY))),
            "weekly" => Ok(Self::After(Duration::from_secs(7 * DAY))),
            _ => parse_every_interval(policy).map(Self::After).ok_or_else(|| {
                format!(
                    "{policy:?} is not one of always, missing, never, build, daily, weekly or every_DURATION (such \
                         as every_12h)"
                )
            }),
        }
    }
}

/// Parses intervals such as `1w2d`; Go's durations have no weeks or days.
fn parse_refresh_interval(text: &str) -> Option<Duration> {
    let (mut seconds, mut remaining_text) = (0_u64, text);
    while !remaining_text.is_empty() {
        let (number, after_number) =
            remaining_text.split_at(remaining_text.find(|character: char| !character.is_ascii_digit())?);
        let unit = after_number.chars().next()?;
        let length = match unit {
            'w' => 7 * DAY,
            'd' => DAY,
            'h' => 60 * 60,
            'm' => 60,
            's' => 1,
            _ => return None,
        };
        seconds = seconds.checked_add(number.parse::<u64>().ok()?.checked_mul(length)?)?;
        remaining_text = after_number.strip_prefix(unit)?;
    }
    (!text.is_empty()).then(|| Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compose_pull_policy_and_refresh_interval_are_parsed() {
        let policy = |text: &str, after: Option<&str>| {
            let (pull_policy, pull_refresh_after) = (Some(text.to_owned()), after.map(str::to_owned));
            ImagePolicy::of(&Service { pull_policy, pull_refresh_after, ..Service::default() })
        };
        let after = |seconds| Ok::<_, String>(Some(ImagePolicy::After(Duration::from_secs(seconds))));
        for (text, expected) in [
            ("", Ok(None)),
            ("if_not_present", Ok(Some(ImagePolicy::Missing))),
            ("daily", after(86_400)),
            ("weekly", after(604_800)),
            ("every_12h", after(43_200)),
            ("every_1w2d3m4s", after(777_784)),
        ] {
            assert_eq!(policy(text, None), expected, "{text}");
        }
        assert_eq!(policy("refresh", Some("1d")), after(86_400));
        for text in ["sometimes", "every_", "every_5", "every_5x", "every_99999999999999999999w", "refresh"] {
            assert!(policy(text, None).is_err(), "{text}");
        }
    }
}

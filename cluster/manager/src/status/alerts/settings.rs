//! The settings that apply to all alerts: their defaults and limits.

use std::ops::RangeInclusive;

use skep_cluster_api::{AlertSettings, StoreAction};
use skep_cluster_model::error::Error;
use skep_cluster_store::View;
use skep_common::duration::{SECOND_NS, display};
use skep_common::names::{check_swarm_name, short_id};

const KEY: &str = "swarm";
const HOUR_NS: i64 = 3600 * SECOND_NS;
pub(crate) const DAY_NS: i64 = 24 * HOUR_NS;

pub(crate) struct Settings {
    pub(crate) group_interval_ns: i64,
    pub(crate) resolve_after_ns: i64,
    /// The interval between reminders of an open alert, or 0 if there are no reminders.
    pub(crate) repeat_interval_ns: i64,
    pub(crate) swarm_name: String,
}

impl Settings {
    pub(crate) fn of(view: &View) -> Self {
        let stored_settings = view.record::<AlertSettings>(KEY).cloned().unwrap_or_default();
        let id = view.cluster().map_or("", |cluster| short_id(&cluster.id));
        Self {
            group_interval_ns: stored_settings.group_interval_ns.unwrap_or(30 * SECOND_NS),
            resolve_after_ns: stored_settings.resolve_after_ns.unwrap_or(120 * SECOND_NS),
            repeat_interval_ns: stored_settings.repeat_interval_ns.unwrap_or(4 * HOUR_NS),
            swarm_name: stored_settings.swarm_name.unwrap_or_else(|| id.to_owned()),
        }
    }
}

impl From<Settings> for AlertSettings {
    fn from(settings: Settings) -> Self {
        Self {
            group_interval_ns: Some(settings.group_interval_ns),
            resolve_after_ns: Some(settings.resolve_after_ns),
            repeat_interval_ns: Some(settings.repeat_interval_ns),
            swarm_name: Some(settings.swarm_name),
        }
    }
}

/// Returns the store action that updates the settings with the fields that are set in `settings_change`.
pub(crate) fn update(view: &View, settings_change: &AlertSettings) -> Result<StoreAction, Error> {
    // Slack accepts one message a second.
    check_duration("group interval", settings_change.group_interval_ns, SECOND_NS..=HOUR_NS)?;
    check_duration("time to resolve", settings_change.resolve_after_ns, 0..=DAY_NS)?;
    check_duration(
        "repeat interval",
        settings_change.repeat_interval_ns.filter(|ns| *ns != 0),
        60 * SECOND_NS..=30 * DAY_NS,
    )?;
    if let Some(name) = &settings_change.swarm_name {
        check_swarm_name(name).map_err(|error| Error::bad_argument(format!("invalid swarm name: {error}")))?;
    }
    let stored_settings = view.record::<AlertSettings>(KEY).cloned().unwrap_or_default();
    let merged_settings = AlertSettings {
        group_interval_ns: settings_change.group_interval_ns.or(stored_settings.group_interval_ns),
        resolve_after_ns: settings_change.resolve_after_ns.or(stored_settings.resolve_after_ns),
        repeat_interval_ns: settings_change.repeat_interval_ns.or(stored_settings.repeat_interval_ns),
        swarm_name: settings_change.swarm_name.clone().or(stored_settings.swarm_name),
    };
    Ok(view.put_record(KEY, merged_settings))
}

pub(crate) fn check_duration(name: &str, value_ns: Option<i64>, range: RangeInclusive<i64>) -> Result<(), Error> {
    let Some(value_ns) = value_ns.filter(|value_ns| !range.contains(value_ns)) else { return Ok(()) };
    let [value, min, max] = [value_ns, *range.start(), *range.end()].map(display);
    Err(Error::bad_argument(format!("invalid {name} {value}: use a duration from {min} to {max}")))
}

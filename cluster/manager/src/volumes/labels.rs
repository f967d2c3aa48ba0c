//! The service labels that configure backups: `skep.backup.exclude` and `skep.backup.verify.*`.

use skep_cluster_model::error::Error;
use skep_cluster_model::{Schedule, ServiceSpec};
use skep_common::duration::parse_positive_nanoseconds;

pub(super) const EXCLUDE: &str = "skep.backup.exclude";
const VERIFY_PREFIX: &str = "skep.backup.verify";
pub(super) const VERIFY_COMMAND: &str = "skep.backup.verify.command";
const VERIFY_SCHEDULE: &str = "skep.backup.verify.schedule";
const VERIFY_TIME_ZONE: &str = "skep.backup.verify.time-zone";
const VERIFY_TIMEOUT: &str = "skep.backup.verify.timeout";
const VERIFY_LABELS: [&str; 4] = [VERIFY_COMMAND, VERIFY_SCHEDULE, VERIFY_TIME_ZONE, VERIFY_TIMEOUT];
const STACK: &str = "com.docker.stack.namespace";

fn label<'a>(spec: &'a ServiceSpec, key: &str) -> &'a str {
    spec.annotations.labels.get(key).map_or("", |value| value.trim())
}

fn excluded_names(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    label(spec, EXCLUDE).split(',').map(str::trim).filter(|name| !name.is_empty())
}

/// The mount source for a name in a label. A stack file names its volumes without the stack's prefix.
fn find_source<'a>(spec: &'a ServiceSpec, name: &str) -> Option<&'a str> {
    let find_mount_source =
        |name: &str| spec.task.data_mounts().map(|mount| mount.source.as_str()).find(|source| *source == name);
    find_mount_source(name).or_else(|| find_mount_source(&format!("{}_{name}", label(spec, STACK))))
}

/// Returns the volumes listed in the service's `skep.backup.exclude` label, as mount sources. They are left out of the combined backup of
/// the service's other volumes.
pub(super) fn excluded_volumes(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    excluded_names(spec).filter_map(|name| find_source(spec, name))
}

/// How a service's backups are verified. Absent settings are empty or 0.
pub(super) struct VerifySettings<'a> {
    pub command: Vec<String>,
    pub schedule: &'a str,
    pub time_zone: &'a str,
    pub timeout_ns: i64,
}

impl<'a> VerifySettings<'a> {
    pub(super) fn of(spec: &'a ServiceSpec) -> Self {
        let script = Some(label(spec, VERIFY_COMMAND)).filter(|script| !script.is_empty());
        Self {
            command: script.into_iter().flat_map(|script| ["/bin/sh", "-c", script]).map(str::to_owned).collect(),
            schedule: label(spec, VERIFY_SCHEDULE),
            time_zone: label(spec, VERIFY_TIME_ZONE),
            timeout_ns: parse_positive_nanoseconds(label(spec, VERIFY_TIMEOUT)).unwrap_or_default(),
        }
    }
}

pub(crate) fn check_backup_labels(spec: &ServiceSpec) -> Result<(), Error> {
    for (key, value) in &spec.annotations.labels {
        if let Some(reason) = find_error(spec, key, value.trim()) {
            return Err(Error::bad_argument(format!("invalid label {key}: {reason}")));
        }
    }
    Ok(())
}

fn find_error(spec: &ServiceSpec, key: &str, value: &str) -> Option<String> {
    let require_label = |required_label: &str| {
        label(spec, required_label).is_empty().then(|| format!("it needs the label {required_label}"))
    };
    match key {
        EXCLUDE => excluded_names(spec)
            .find(|name| find_source(spec, name).is_none())
            .map(|name| format!("the service does not mount a local volume {name}")),
        VERIFY_COMMAND => value.is_empty().then(|| "the command is empty".to_owned()),
        VERIFY_SCHEDULE if spec.backups.is_empty() => Some("the service has no backup policy to verify".to_owned()),
        VERIFY_SCHEDULE => {
            require_label(VERIFY_COMMAND).or_else(|| Schedule::find_error(value, label(spec, VERIFY_TIME_ZONE)))
        }
        VERIFY_TIME_ZONE => require_label(VERIFY_SCHEDULE),
        VERIFY_TIMEOUT => parse_positive_nanoseconds(value).err().map(|error| error.to_string()),
        _ => key.starts_with(VERIFY_PREFIX).then(|| format!("use one of {}", VERIFY_LABELS.join(", "))),
    }
}

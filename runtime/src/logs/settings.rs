//! Validates and resolves a container's log driver and its options.
//!
//! `create` calls this module to validate the options. Each start calls it too, but ignores the options that `create` would reject, because
//! an existing container must start whichever release created it. Logs are bounded unless the user turns that off.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::attributes::{self, ContainerInfo};
use super::entry::Format;
use super::options::Options;
use super::remote::Remote;
use crate::error::{Error, Result};
use crate::records::config::{ContainerConfig, LogConfig, ResolvedConfig};
use crate::records::roots::ContainerPaths;

/// The supported log drivers, as `info` lists them.
pub const LOG_DRIVERS: [&str; 6] = ["fluentd", "gelf", "journald", "json-file", "local", "syslog"];

/// The default size at which a file is rotated, in bytes.
const DEFAULT_MAX_SIZE: u64 = 20 << 20;
/// The default number of log files that rotation keeps for a container (`--log-opt max-file`).
const DEFAULT_MAX_FILES: u32 = 5;
/// The default buffer size for `mode=non-blocking`, in bytes.
const DEFAULT_BUFFER_SIZE: u64 = 1 << 20;

/// A container's resolved log settings: the local log file, buffering and the remote driver.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogSettings {
    /// The log file; `None` if nothing is stored locally.
    pub(crate) path: Option<PathBuf>,
    /// Bytes after which a file is rotated; `None` is never.
    pub(crate) max_size: Option<u64>,
    /// Files kept, the current one included; at least 1.
    pub(crate) max_files: u32,
    /// Files that were rotated are compressed.
    #[serde(default)]
    pub(crate) compress: bool,
    #[serde(default)]
    pub(crate) format: Format,
    /// Attributes recorded with each entry.
    #[serde(default)]
    pub(crate) attributes: BTreeMap<String, String>,
    /// Bytes of output buffered before some is dropped; `None` blocks the container instead.
    #[serde(default)]
    pub(crate) buffer: Option<u64>,
    /// The remote driver that also receives the log.
    #[serde(default)]
    pub(crate) remote: Option<Remote>,
}

/// Log file settings: the part of [`LogSettings`] that [`LogFile`](super::file::LogFile) uses.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogFileSettings {
    pub(crate) path: PathBuf,
    pub(crate) max_size: Option<u64>,
    pub(crate) max_files: u32,
    pub(crate) compress: bool,
    pub(crate) format: Format,
    pub(crate) attributes: BTreeMap<String, String>,
}

impl LogSettings {
    /// The log file settings, if files are written.
    pub(crate) fn file_settings(&self) -> Option<LogFileSettings> {
        Some(LogFileSettings {
            path: self.path.clone()?,
            max_size: self.max_size,
            max_files: self.max_files,
            compress: self.compress,
            format: self.format,
            attributes: self.attributes.clone(),
        })
    }

    /// Whether a separate process, which may block, has to store or send the log instead of the shim.
    pub(crate) fn needs_log_process(&self) -> bool {
        self.remote.is_some() || (self.buffer.is_some() && self.path.is_some())
    }
}

/// The path of a container's readable log; `None` if it has none.
pub(crate) fn readable_log_path(config: &LogConfig, paths: &ContainerPaths) -> Option<PathBuf> {
    let is_cache_disabled =
        || Options::new("", &config.options).take_bool("cache-disabled").ok().flatten() == Some(true);
    match config.driver.as_str() {
        "none" => None,
        "" | "json-file" => Some(paths.log()),
        "local" => Some(crate::migrate::plain_log_file(paths)),
        _ => (!is_cache_disabled()).then(|| crate::migrate::plain_log_file(paths)),
    }
}

/// Rejects an unknown log driver and unknown or invalid options. Does not contact the collector.
///
/// # Errors
/// [`Error::InvalidConfig`] for an unknown driver, or an unknown or invalid option.
pub(crate) fn validate_log_config(config: &ContainerConfig) -> Result<()> {
    let resolved_config = ResolvedConfig::default();
    let container_info = ContainerInfo {
        id: "",
        name: "",
        image: &config.image,
        image_id: "",
        created: jiff::Timestamp::UNIX_EPOCH,
        entrypoint: &resolved_config.entrypoint,
        cmd: &resolved_config.cmd,
        env: &config.env,
        labels: &config.labels,
        host: "",
    };
    resolve_settings(driver_options(&config.log), container_info).map(|_| ())
}

/// Resolves the log settings of an existing container; `path` comes from [`readable_log_path`].
///
/// # Errors
/// There is no such log driver, or its destination address is missing.
pub(crate) fn resolve_log_settings(
    config: &LogConfig,
    path: Option<PathBuf>,
    container_info: ContainerInfo<'_>,
) -> Result<LogSettings> {
    let settings = resolve_settings(driver_options(config).ignoring_invalid_options(), container_info)?;
    Ok(LogSettings { path, ..settings })
}

fn driver_options(config: &LogConfig) -> Options<'_> {
    let driver = if config.driver.is_empty() { "json-file" } else { &config.driver };
    Options::new(driver, &config.options)
}

/// Resolves all log settings except the log file's path.
fn resolve_settings(mut options: Options<'_>, container_info: ContainerInfo<'_>) -> Result<LogSettings> {
    let driver = options.driver;
    if driver == "none" {
        return Ok(LogSettings { max_files: 1, ..LogSettings::default() });
    }
    let buffer = parse_buffer_options(&mut options)?;
    let cache_settings = parse_rotation_options(&mut options, "cache-", true)?;
    options.take_bool("cache-disabled")?;
    let remote_driver = match driver {
        "json-file" | "local" => None,
        _ => Some(Remote::from_options(driver, &mut options, container_info)?),
    };
    let log_settings = match driver {
        "json-file" | "local" => {
            let mut attributes =
                attributes::take_attribute_options(&mut options, container_info.labels, container_info.env)?;
            match options.take("tag").map(|tag| container_info.render_log_tag(tag)).transpose() {
                Ok(tag) => attributes.extend(tag.map(|tag| ("tag".to_owned(), tag))),
                Err(error) => options.fail_unless_lenient(error)?,
            }
            let is_local_driver = driver == "local";
            // The plain format has no room for attributes. Readers accept either format in any file.
            let format = if is_local_driver && attributes.is_empty() { Format::Plain } else { Format::Json };
            LogSettings { format, attributes, ..parse_rotation_options(&mut options, "", is_local_driver)? }
        }
        _ => cache_settings,
    };
    options.reject_unknown_options()?;
    Ok(LogSettings { buffer, remote: remote_driver, ..log_settings })
}

/// Parses the `mode` and `max-buffer-size` log options.
fn parse_buffer_options(options: &mut Options<'_>) -> Result<Option<u64>> {
    let mode = options.take("mode").unwrap_or("blocking");
    let size = options.take_byte_size("max-buffer-size")?;
    let message = match (mode, size) {
        ("non-blocking", size) => return Ok(Some(size.unwrap_or(DEFAULT_BUFFER_SIZE))),
        ("blocking", None) => return Ok(None),
        ("blocking", Some(_)) => "logger: max-buffer-size option is only supported with 'mode=non-blocking'".to_owned(),
        _ => format!("logger: logging mode not supported: {mode}"),
    };
    options.fail_unless_lenient(Error::InvalidConfig(message)).map(|()| None)
}

/// Parses `max-size`, `max-file` and `compress`, whose names may have a prefix.
fn parse_rotation_options(options: &mut Options<'_>, prefix: &str, compress_by_default: bool) -> Result<LogSettings> {
    let prefixed_name = |name: &str| format!("{prefix}{name}");
    let is_unlimited = !compress_by_default && options.take_if_equal(&prefixed_name("max-size"), "-1");
    let size = if is_unlimited { None } else { options.take_byte_size(&prefixed_name("max-size"))? };
    let has_max_size = is_unlimited || size.is_some();
    let count =
        options.take_parsed(&prefixed_name("max-file"), |value| value.parse().ok().filter(|count| *count > 0))?;
    // As in Docker, `json-file` with only `max-size` keeps a single file.
    let max_files = count.unwrap_or(if has_max_size && !compress_by_default { 1 } else { DEFAULT_MAX_FILES });
    let compress = options.take_bool(&prefixed_name("compress"))?;
    if compress == Some(true) && (max_files == 1 || is_unlimited) {
        let message = "compress cannot be true when max-file is less than 2 or max-size is not set";
        options.fail_unless_lenient(Error::InvalidConfig(message.to_owned()))?;
    }
    Ok(LogSettings {
        max_size: if is_unlimited { None } else { size.or(Some(DEFAULT_MAX_SIZE)) },
        max_files,
        compress: compress.unwrap_or(compress_by_default && max_files > 1),
        format: Format::Plain,
        ..LogSettings::default()
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::logs::attributes::tests::with_subject;
    use crate::records::roots::Roots;

    fn config(driver: &str, options: &[(&str, &str)]) -> LogConfig {
        let options = options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        LogConfig { driver: driver.to_owned(), options }
    }

    fn read(driver: &str, log_opts: &[(&str, &str)]) -> Result<LogSettings, String> {
        let config = config(driver, log_opts);
        with_subject(|subject| resolve_settings(driver_options(&config), subject)).map_err(|error| error.to_string())
    }

    /// The resolved maximum size, file count and compression flag.
    fn rotation_settings(driver: &str, options: &[(&str, &str)]) -> (Option<u64>, u32, bool) {
        let settings = read(driver, options).unwrap();
        (settings.max_size, settings.max_files, settings.compress)
    }

    #[test]
    fn log_size_is_bounded_unless_max_size_is_unlimited() {
        assert_eq!(rotation_settings("", &[]), (Some(20 << 20), 5, false));
        assert_eq!(rotation_settings("json-file", &[("max-size", "10m")]), (Some(10 << 20), 1, false));
        assert_eq!(
            rotation_settings("json-file", &[("max-size", "10m"), ("max-file", "3")]),
            (Some(10 << 20), 3, false)
        );
        assert_eq!(
            rotation_settings("json-file", &[("max-file", "3"), ("compress", "true")]),
            (Some(20 << 20), 3, true)
        );
        assert_eq!(rotation_settings("json-file", &[("max-size", "-1")]), (None, 1, false));
        assert_eq!(rotation_settings("local", &[]), (Some(20 << 20), 5, true));
        assert_eq!(rotation_settings("local", &[("max-size", "1m")]), (Some(1 << 20), 5, true));
        assert_eq!(rotation_settings("local", &[("max-file", "1")]), (Some(20 << 20), 1, false));
        let cache = [("cache-max-size", "1m"), ("cache-max-file", "2"), ("cache-compress", "false")];
        assert_eq!(rotation_settings("journald", &cache), (Some(1 << 20), 2, false));
        assert_eq!(rotation_settings("syslog", &[]), (Some(20 << 20), 5, true));
    }

    #[test]
    fn json_file_driver_records_configured_labels_env_and_tag() {
        let attributes =
            read("json-file", &[("labels", "tier"), ("env", "STAGE"), ("tag", "{{.Name}}")]).unwrap().attributes;
        let expected = [("STAGE", "prod"), ("tag", "web"), ("tier", "web")];
        assert_eq!(attributes, expected.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
    }

    #[test]
    fn non_blocking_log_mode_has_a_buffer() {
        assert_eq!(read("local", &[("mode", "blocking")]).unwrap().buffer, None);
        assert_eq!(read("local", &[("mode", "non-blocking")]).unwrap().buffer, Some(1 << 20));
        let options = [("mode", "non-blocking"), ("max-buffer-size", "4m")];
        assert_eq!(read("json-file", &options).unwrap().buffer, Some(4 << 20));
    }

    #[test]
    fn unknown_log_drivers_and_invalid_options_are_rejected_by_name() {
        for (driver, option, expected) in [
            ("nope", ("a", "b"), "logger: no log driver named 'nope' is registered"),
            ("json-file", ("nope", "1"), "unknown log opt 'nope' for json-file log driver"),
            ("local", ("nope", "x"), "unknown log opt 'nope' for local log driver"),
            ("journald", ("max-size", "1m"), "unknown log opt 'max-size' for journald log driver"),
            ("json-file", ("max-size", "many"), "invalid value \"many\" for log opt max-size"),
            ("json-file", ("max-file", "0"), "invalid value \"0\" for log opt max-file"),
            ("local", ("compress", "maybe"), "invalid value \"maybe\" for log opt compress"),
            ("local", ("mode", "fast"), "logger: logging mode not supported: fast"),
            (
                "local",
                ("max-buffer-size", "1m"),
                "logger: max-buffer-size option is only supported with 'mode=non-blocking'",
            ),
            ("syslog", ("cache-disabled", "maybe"), "invalid value \"maybe\" for log opt cache-disabled"),
        ] {
            assert_eq!(read(driver, &[option]).unwrap_err(), expected);
        }
        assert!(read("json-file", &[("tag", "{{.Nope}}")]).is_err());
        assert!(read("none", &[("whatever", "1")]).is_ok());
    }

    #[test]
    fn invalid_log_options_of_existing_container_are_ignored_at_start() {
        for (driver, log_opts) in [
            ("json-file", &[("max-size", "10m"), ("compress", "true")][..]),
            ("json-file", &[("max-size", "10m"), ("tag", "{{.Nope}}"), ("env-regex", "(")]),
            ("local", &[("max-size", "10m"), ("nope", "x")]),
            ("local", &[("max-size", "10m"), ("max-buffer-size", "1m")]),
            ("local", &[("max-size", "10m"), ("mode", "fast")]),
        ] {
            assert!(read(driver, log_opts).is_err(), "{log_opts:?}");
            let config = config(driver, log_opts);
            let settings = with_subject(|subject| resolve_log_settings(&config, None, subject)).unwrap();
            assert_eq!((settings.max_size, settings.buffer, settings.attributes.len()), (Some(10 << 20), None, 0));
        }
        assert!(with_subject(|subject| resolve_log_settings(&config("nope", &[]), None, subject)).is_err());
    }

    #[test]
    fn log_file_of_an_earlier_release_keeps_its_path() {
        let directory = tempfile::tempdir().unwrap();
        let roots = Roots { root: directory.path().to_owned(), ..Roots::default() };
        let paths = roots.container_paths("x");
        std::fs::create_dir_all(&paths.directory).unwrap();
        for driver in ["local", "syslog"] {
            assert_eq!(readable_log_path(&config(driver, &[]), &paths), Some(paths.plain_log_file()));
        }
        std::fs::write(paths.log(), "").unwrap();
        for driver in ["json-file", "local", "syslog"] {
            assert_eq!(readable_log_path(&config(driver, &[]), &paths), Some(paths.log()));
        }
        std::fs::write(paths.plain_log_file(), "").unwrap();
        assert_eq!(readable_log_path(&config("local", &[]), &paths), Some(paths.plain_log_file()));
        assert_eq!(readable_log_path(&config("syslog", &[("cache-disabled", "true")]), &paths), None);
    }
}

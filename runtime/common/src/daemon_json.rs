//! Reads Docker's `/etc/docker/daemon.json`, some of whose settings skep honours.

use std::io;

use serde_json::{Map, Value};
use thiserror::Error;

use crate::id_map::in_user_namespace;
use crate::input;

/// The file's path.
pub const PATH: &str = "/etc/docker/daemon.json";

/// `daemon.json` exists but cannot be read or parsed.
#[derive(Debug, Error)]
#[error("cannot read {PATH}: {reason}; correct the file or remove it")]
pub struct DaemonJsonError {
    /// The I/O or syntax error.
    pub reason: String,
}

/// Reads the settings in Docker's `daemon.json`. There are none if the file is missing or empty, and none in rootless mode, where Docker
/// ignores it too.
///
/// # Errors
/// The file cannot be read, or is not a JSON object.
pub fn read() -> Result<Map<String, Value>, DaemonJsonError> {
    match input::read_file(PATH) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Map::new()),
        _ if in_user_namespace() => Ok(Map::new()),
        Err(error) => Err(DaemonJsonError { reason: error.to_string() }),
        Ok(bytes) => parse(&bytes),
    }
}

/// Parses the file's content.
///
/// # Errors
/// The input is not a JSON object.
pub fn parse(bytes: &[u8]) -> Result<Map<String, Value>, DaemonJsonError> {
    let text = input::decode(bytes).map_err(|error| DaemonJsonError { reason: error.to_string() })?;
    if text.trim_ascii().is_empty() {
        return Ok(Map::new());
    }
    serde_json::from_str(&text).map_err(|error| DaemonJsonError { reason: error.to_string() })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn daemon_json_accepts_bom_and_reports_line_of_trailing_comma() {
        assert!(parse(b" \r\n").unwrap().is_empty());
        assert_eq!(parse("\u{feff}{\"a\": 1}".as_bytes()).unwrap()["a"], 1);
        let error = parse(b"{\"a\": 1,\n}").unwrap_err().to_string();
        assert!(error.contains(PATH) && error.contains("line 2"), "{error}");
    }
}

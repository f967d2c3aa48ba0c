//! The ways in which servers read one path. A request must not select one route here and mean another to the task.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;
use skep_routes::normalize_path;

/// Other splits of a normalised path into segments: some servers decode `%2F`, take `%5C` for `/`, or drop `;parameters`.
pub(crate) fn other_readings(path: &str) -> Vec<String> {
    if !path.bytes().any(|byte| matches!(byte, b'%' | b';')) {
        return Vec::new();
    }
    let without_parameters =
        path.split('/').filter_map(|segment| segment.split(';').next()).collect::<Vec<_>>().join("/");
    let readings = [path, &without_parameters].into_iter().flat_map(|path| [path.to_owned(), path.replace("%2F", "/")]);
    let readings = readings.flat_map(|path| [path.replace("%5C", "/"), path]);
    // Servers also differ in whether they resolve the dot segments that this reveals.
    readings
        .filter(|reading| reading != path)
        .flat_map(|reading| [normalize_path(&reading).into_owned(), reading])
        .collect()
}

/// The path for servers that decode it before routing.
pub(crate) fn decode(path: &str) -> Cow<'_, str> {
    percent_decode_str(path).decode_utf8_lossy()
}

/// The one form of all the paths that differ only in case and escapes. Both sides of a comparison need it.
pub(crate) fn fold(path: &str) -> Cow<'_, str> {
    if !path.bytes().any(|byte| byte == b'%' || byte.is_ascii_uppercase()) {
        return Cow::Borrowed(path);
    }
    // Some servers compare in upper case, where `ſ` is `S`. Java takes `İ` for `i`.
    let upper = decode(path).replace('İ', "i").to_lowercase().to_uppercase();
    Cow::Owned(normalize_path(&upper).to_ascii_lowercase())
}

/// Whether no server can find a dot segment or a host name in a path that is not normalised.
pub(crate) fn is_plain(path: &str) -> bool {
    !path.starts_with("//") && !["/.", "..", "%2e", "%2E"].iter().any(|dots| path.contains(dots))
}

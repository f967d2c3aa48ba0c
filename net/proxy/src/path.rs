//! The different ways in which servers interpret a request path. A path must not select one route in the proxy and mean a different path to
//! the task.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;
use skep_routes::normalize_path;

use crate::refusal::Refusal;

/// The maximum number of variants of a request path (such as percent-decoded, or without `;parameters`) that the proxy checks against
/// restricted routes. This bounds the work for each request.
const READINGS_MAX: usize = 64;

/// Other ways to split a normalised path into segments: some servers decode `%2F`, treat `%5C` as `/`, or drop `;parameters`.
pub(crate) fn other_readings(path: &str) -> Vec<String> {
    if !path.bytes().any(|byte| matches!(byte, b'%' | b';')) {
        return Vec::new();
    }
    let without_parameters = drop_parameters(path);
    let path_variants =
        [path, &without_parameters].into_iter().flat_map(|path| [path.to_owned(), path.replace("%2F", "/")]);
    let path_variants = path_variants.flat_map(|path| [path.replace("%5C", "/"), path]);
    // Servers also differ in whether they resolve the `.` and `..` segments that decoding the path reveals.
    path_variants
        .filter(|interpretation| interpretation != path)
        .flat_map(|interpretation| [normalize_path(&interpretation).into_owned(), interpretation])
        .collect()
}

/// A normalised path and every interpretation that a server can derive from it, by applying any transformation steps in any order. A server
/// may stop after each step.
pub(crate) fn all_readings(path: &str) -> Result<Vec<Cow<'_, str>>, Refusal> {
    let mut interpretations = vec![Cow::Borrowed(path)];
    if !path.contains(['%', ';']) {
        return Ok(interpretations);
    }
    let mut pending_paths = other_readings(path);
    pending_paths.extend(next_readings(path));
    while let Some(interpretation) = pending_paths.pop() {
        if interpretations.iter().all(|known_path| *known_path != interpretation) {
            if interpretations.len() == READINGS_MAX {
                return Err(Refusal::BAD_PATH);
            }
            pending_paths.extend(next_readings(&interpretation));
            interpretations.push(interpretation.into());
        }
    }
    Ok(interpretations)
}

fn next_readings(path: &str) -> [String; 5] {
    let mut path_chars = Vec::from_iter(path.chars());
    path_chars.dedup_by(|a, b| (*a, *b) == ('/', '/'));
    // Resolve dot segments without decoding the path's percent-escapes. To protect those from `normalize_path`, each `%` is escaped as
    // `%25` first and decoded again afterwards.
    let resolved_path = decode(&normalize_path(&path.replace('%', "%25"))).into_owned();
    [
        decode(path).into_owned(),
        drop_parameters(path),
        path.replace('\\', "/"),
        String::from_iter(path_chars),
        resolved_path,
    ]
}

fn drop_parameters(path: &str) -> String {
    path.split('/').filter_map(|segment| segment.split(';').next()).collect::<Vec<_>>().join("/")
}

/// Percent-decodes `path`, as some backend servers do before routing. Invalid UTF-8 is replaced.
pub(crate) fn decode(path: &str) -> Cow<'_, str> {
    percent_decode_str(path).decode_utf8_lossy()
}

/// Case-folds a path, so that paths that differ only in case become equal. Both sides of a comparison must be folded.
pub(crate) fn fold(path: &str) -> Cow<'_, str> {
    if !path.bytes().any(|byte| !byte.is_ascii() || byte.is_ascii_uppercase()) {
        return Cow::Borrowed(path);
    }
    // Some servers compare in upper case, where `ſ` becomes `S`. Java treats `İ` as `i`.
    Cow::Owned(path.replace('İ', "i").to_lowercase().to_uppercase().to_ascii_lowercase())
}

/// Returns true if the raw request path cannot be interpreted as containing a `.` or `..` segment, even after percent-decoding, or as
/// starting with `//host`.
pub(crate) fn is_plain(path: &str) -> bool {
    !path.starts_with("//") && !["/.", "..", "%2e", "%2E"].iter().any(|dots| path.contains(dots))
}

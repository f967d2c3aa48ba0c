//! Environment variables and labels, from flags and from files.

use std::collections::BTreeMap;

use skep_engine::swarm::services::edit::dedup_env;

/// Parses one `-e` value: `NAME=VALUE`, or `NAME` to pass on the caller's variable.
pub(crate) fn parse_env_variable(text: &str) -> Result<String, String> {
    if text.is_empty() || text.starts_with('=') {
        return Err(format!("invalid environment variable: {text}"));
    }
    if text.contains('\0') {
        return Err(format!("invalid environment variable: {text:?} holds a NUL character"));
    }
    Ok(text.to_owned())
}

/// `NAME` alone is taken from `environment`, and left out when it is not set there.
pub(crate) fn resolve_bare_variables(
    variables: &[String],
    environment: impl Fn(&str) -> Option<String>,
) -> Vec<String> {
    let resolve_variable = |variable: &String| match variable.contains('=') {
        true => Some(variable.clone()),
        false => environment(variable).map(|value| format!("{variable}={value}")),
    };
    variables.iter().filter_map(resolve_variable).collect()
}

/// The user's environment, for [`resolve_bare_variables`].
pub(crate) fn read_process_variable(name: &str) -> Option<String> {
    crate::remote::read_variable(name)
}

/// The lines of an `--env-file` or `--label-file`, without comments.
pub(crate) fn read_env_file(path: &str) -> Result<Vec<String>, String> {
    let text = crate::remote::read_text(path).map_err(|failure| match failure.kind() {
        std::io::ErrorKind::NotFound => format!("open {path}: no such file or directory"),
        std::io::ErrorKind::InvalidData => format!("invalid env file ({path}): {failure}"),
        _ => format!("open {path}: {failure}"),
    })?;
    parse_env_file_lines(path, &text)
}

fn parse_env_file_lines(path: &str, text: &str) -> Result<Vec<String>, String> {
    if !text.contains('\n') && text.trim_end().contains('\r') {
        return Err(format!("invalid env file ({path}): it has CR line endings: save it with LF or CRLF"));
    }
    let mut variables = Vec::new();
    for line in text.lines().map(str::trim_start) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let name = line.split_once('=').map_or(line, |(name, _)| name);
        if name.is_empty() {
            return Err(format!("invalid env file ({path}): no variable name on line '{line}'"));
        }
        if name.contains(char::is_whitespace) {
            return Err(format!("invalid env file ({path}): variable '{name}' contains whitespaces"));
        }
        variables.push(line.to_owned());
    }
    Ok(variables)
}

/// Merges files, then flags; a later value replaces an earlier one in place. A name that gets no value is kept bare,
/// which unsets the image's variable.
pub(crate) fn merge_env_files_and_flags(files: &[String], flags: &[String]) -> Result<Vec<String>, String> {
    let mut entries = Vec::new();
    for path in files {
        entries.extend(read_env_file(path)?);
    }
    entries.extend(flags.iter().cloned());
    let resolved_entries = resolve_bare_variables(&entries, read_process_variable);
    Ok(dedup_env(entries.into_iter().chain(resolved_entries)))
}

/// One `--label`: `KEY` or `KEY=VALUE`.
pub(crate) fn parse_label(text: &str) -> Result<String, String> {
    if text.is_empty() || text.starts_with('=') {
        Err(format!("invalid label '{text}': empty name"))
    } else {
        Ok(text.to_owned())
    }
}

/// Labels from files and flags.
pub(crate) fn merge_label_files_and_flags(
    files: &[String],
    flags: &[String],
) -> Result<BTreeMap<String, String>, String> {
    let mut entries = Vec::new();
    for path in files {
        entries.extend(read_env_file(path).map_err(|error| error.replace("invalid env file", "invalid label file"))?);
    }
    entries.extend(flags.iter().cloned());
    Ok(key_values_to_map(&entries))
}

/// Converts `KEY=VALUE` strings to a map. A bare key gets an empty value.
pub(crate) fn key_values_to_map(pairs: &[String]) -> BTreeMap<String, String> {
    pairs
        .iter()
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

/// One `KEY=VALUE` flag, such as `--sysctl` and `--opt`.
pub(crate) fn parse_key_value(text: &str) -> Result<String, String> {
    match text.split_once('=') {
        Some((key, _)) if !key.is_empty() => Ok(text.to_owned()),
        _ => Err(format!("bad format for key=value: {text}")),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn env_flag_without_value_inherits_the_callers_variable() {
        let environment = |name: &str| (name == "HERE").then(|| "yes".to_owned());
        let variables = ["A=1", "HERE", "GONE"].map(str::to_owned);
        assert_eq!(resolve_bare_variables(&variables, environment), ["A=1", "HERE=yes"]);
        assert_eq!(parse_env_variable("=a").unwrap_err(), "invalid environment variable: =a");
    }

    #[test]
    fn env_file_skips_comments_and_rejects_invalid_lines() {
        assert_eq!(parse_env_file_lines("f", "# c\n\n  A=b c\nD\n").unwrap(), ["A=b c", "D"]);
        assert!(parse_env_file_lines("f", "A B=c").unwrap_err().contains("contains whitespaces"));
        assert!(parse_env_file_lines("f", "=c").unwrap_err().contains("no variable name"));
        assert!(parse_env_file_lines("f", "A=b\rC=d\r").unwrap_err().contains("CR line endings"));
        assert_eq!(read_env_file("/nope").unwrap_err(), "open /nope: no such file or directory");
    }

    #[test]
    fn env_flag_naming_an_unset_variable_does_not_override_an_earlier_value() {
        let flags = ["UNSET_A", "UNSET_B=", "UNSET_B", "C=1", "C=2"].map(str::to_owned);
        assert_eq!(merge_env_files_and_flags(&[], &flags).unwrap(), ["UNSET_A", "UNSET_B=", "C=2"]);
    }
}

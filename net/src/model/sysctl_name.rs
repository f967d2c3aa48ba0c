//! Validates the name of a network sysctl, and converts it to a path.

/// Converts a dotted sysctl name (`net.ipv4.ip_forward`) to its path below `/proc/sys`. As in sysctl(8), dots become
/// slashes, and a slash stands for a dot in an interface name. `None` if it is not a network namespace sysctl.
pub(crate) fn sysctl_name_to_path(name: &str) -> Option<String> {
    let is_allowed_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '/');
    if !name.chars().all(is_allowed_char) {
        return None;
    }
    let swap_separator = |c: char| match c {
        '.' => '/',
        '/' => '.',
        unchanged_char => unchanged_char,
    };
    let path: String = name.chars().map(swap_separator).collect();
    validated_path_components(&path).map(drop).ok()?;
    Some(path)
}

use std::io;

/// Validates a sysctl path and returns its components after the leading `net`.
pub(crate) fn validated_path_components(path: &str) -> io::Result<Vec<&str>> {
    let mut components = path.split('/');
    let is_under_net = components.next() == Some(ROOT);
    let components: Vec<&str> = components.collect();
    let is_valid_component = |component: &&str| !matches!(*component, "" | "." | "..");
    match is_under_net && !components.is_empty() && components.iter().all(is_valid_component) {
        true => Ok(components),
        false => Err(io::ErrorKind::InvalidInput.into()),
    }
}

/// The first component of every network sysctl path.
pub(crate) const ROOT: &str = "net";

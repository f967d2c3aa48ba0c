//! Validates the name of a network sysctl, and converts it to a path.

/// Path below /proc/sys of a setting in dotted form (`net.ipv4.ip_forward`): dots become slashes, and a slash stands
/// for a dot inside an interface's name, as sysctl(8) has it. `None` for what is no setting of a network namespace.
pub(crate) fn sysctl_name_to_path(name: &str) -> Option<String> {
    let known = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '/');
    if !name.chars().all(known) {
        return None;
    }
    let swapped = |c: char| match c {
        '.' => '/',
        '/' => '.',
        other => other,
    };
    let path: String = name.chars().map(swapped).collect();
    validated_path_components(&path).map(drop).ok()?;
    Some(path)
}

use std::io;

/// The components of a path, behind the first one.
pub(crate) fn validated_path_components(path: &str) -> io::Result<Vec<&str>> {
    let mut components = path.split('/');
    let below = components.next() == Some(ROOT);
    let components: Vec<&str> = components.collect();
    let fit = |component: &&str| !matches!(*component, "" | "." | "..");
    match below && !components.is_empty() && components.iter().all(fit) {
        true => Ok(components),
        false => Err(io::ErrorKind::InvalidInput.into()),
    }
}

/// What every path begins with.
pub(crate) const ROOT: &str = "net";

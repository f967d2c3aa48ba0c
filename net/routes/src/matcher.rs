//! The precedence and the display names of routes.

use std::fmt::{self, Display, Formatter};

use crate::{HostMatch, Matcher, PathMatch, Tls};

/// Of the routes that match a request, the one with the greatest precedence takes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Precedence {
    priority: i64,
    host: u8,
    path: (u8, usize),
    has_conditions: bool,
}

impl Matcher {
    /// Returns the sort key that decides which route wins when several match a request. Routes are compared by Traefik priority, then by
    /// how specific the host is, then by how specific the path is. The scheme (HTTP or HTTPS) is not considered.
    ///
    /// A route without a priority has Traefik's default for the equivalent rule if its host is exact, 1 for a wildcard and 0 for `*`.
    pub fn precedence(&self) -> Precedence {
        let path = match &self.path {
            PathMatch::Any => (0, 0),
            PathMatch::Regex(regex) => (1, regex.len()),
            PathMatch::Segments(prefix) | PathMatch::Prefix(prefix) => (2, prefix.len()),
            PathMatch::Exact(path) => (3, path.len()),
        };
        let path_rule = if path.1 == 0 { 0 } else { " && PathPrefix(``)".len() + path.1 };
        let (host_rank, default_priority) = match &self.host {
            HostMatch::Any => (0, 0),
            HostMatch::Regex(_) => (1, 1),
            HostMatch::Wildcard(_) => (2, 1),
            HostMatch::Exact(name) => (3, "Host(``)".len() + name.len() + path_rule),
        };
        let priority = self.priority.unwrap_or(default_priority as i64);
        Precedence {
            priority,
            host: host_rank,
            path,
            has_conditions: !self.clients.is_empty() || !self.conditions.is_empty(),
        }
    }

    /// Makes this part of `whole` take its requests from it.
    pub(crate) fn in_place_of(mut self, whole: &Self) -> Self {
        (self.schemes, self.priority) = (whole.schemes, whole.priority);
        if self.precedence() <= whole.precedence() {
            self.priority = Some(whole.precedence().priority.saturating_add(1));
        }
        self
    }
}

/// `HOST[/PATH]`. A regular expression follows a `~`.
impl Display for Matcher {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        match &self.host {
            HostMatch::Exact(address) if address.contains(':') => write!(formatter, "[{address}]")?,
            host => write!(formatter, "{host}")?,
        }
        match &self.path {
            PathMatch::Any => Ok(()),
            PathMatch::Segments(path) | PathMatch::Prefix(path) | PathMatch::Exact(path) => formatter.write_str(path),
            PathMatch::Regex(regex) => write!(formatter, "/~{regex}"),
        }
    }
}

/// As in [`Certificate::host`](crate::config::Certificate::host). A regular expression follows a `~`.
impl Display for HostMatch {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => formatter.write_str("*"),
            Self::Exact(name) => formatter.write_str(name),
            Self::Wildcard(domain) => write!(formatter, "*.{domain}"),
            Self::Regex(regex) => write!(formatter, "~{regex}"),
        }
    }
}

/// Formats the setting as the value of `tls=`.
impl Display for Tls {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Acme => formatter.write_str("acme"),
            Self::Internal => formatter.write_str("internal"),
            Self::Secret(name) => write!(formatter, "secret:{name}"),
            Self::Off => formatter.write_str("off"),
        }
    }
}

//! A router's rule as alternatives (disjunctive normal form), each of which is one [`Matcher`].

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::pattern::{expand_template, go_regex, is_template};
use crate::error::{Error, Result, bail, error};
use crate::path::normalize_escapes;
use crate::{HostMatch, Matcher, PathMatch, values};

const ALTERNATIVES_MAX: usize = 256;
/// For one alternative. The complement of one IPv6 address has 129.
const NETWORKS_MAX: usize = 1024;

/// How the arguments of a condition are read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Syntax {
    /// Literal text with `{name:regex}`, as in Traefik 1 and 2.
    Templates,
    /// Regular expressions for `HostRegexp`, and literal paths, as in Traefik 3.
    Regexes,
    /// Each argument has the only meaning in which it can match. A plain name in `HostRegexp` has two, and gets the narrower.
    Unknown,
}

/// The requests that match any of `matchers`.
#[derive(Default)]
pub(super) struct Rule {
    pub(super) matchers: Vec<Matcher>,
    /// A condition could not be represented and was left out. `matchers` then match too much, and serve only to block.
    pub(super) error: Option<Error>,
}

impl Rule {
    pub(super) fn any() -> Self {
        Self { matchers: vec![Matcher::default()], error: None }
    }

    fn unsupported(error: Error) -> Self {
        Self { error: Some(error), ..Self::any() }
    }

    /// One condition, such as `Host`, with alternative arguments.
    pub(super) fn condition(name: &str, arguments: &[String], syntax: Syntax) -> Self {
        let lower = name.to_ascii_lowercase();
        let host = |host| Matcher { host, ..Matcher::default() };
        let path = |path| Matcher { path, ..Matcher::default() };
        if lower == "clientip" {
            let networks: Result<Vec<_>> = arguments.iter().map(|text| values::network(text)).collect();
            return networks.map_or_else(Self::unsupported, Self::clients);
        }
        let alternative = |text: &String| {
            let matcher = match lower.as_str() {
                "host" | "hostheader" => values::host(text).map(host),
                "hostregexp" if syntax != Syntax::Regexes && is_plain_name(text) => values::host(text).map(host),
                "hostregexp" => host_regex(text, has_template(&lower, text)).map(HostMatch::Regex).map(host),
                "path" if has_template(&lower, text) => path_template(text, "$").map(path),
                "path" => values::path(text).map(PathMatch::Exact).map(path),
                "pathprefix" if has_template(&lower, text) => path_template(text, "").map(path),
                "pathprefix" if text == "/" => Ok(Matcher::default()),
                "pathprefix" => values::path_prefix(text).map(PathMatch::Prefix).map(path),
                "pathregexp" => path_regex(text).map(path),
                _ => Err(error!(
                    "the matcher {name:?} is not supported: use Host, HostRegexp, Path, PathPrefix, PathRegexp or ClientIP"
                )),
            };
            match matcher {
                Ok(matcher) => Self { matchers: vec![matcher], error: check_syntax(&lower, text, syntax).err() },
                // An invalid host must not block its path on all other hosts.
                Err(error) if lower.starts_with("host") => Self { matchers: Vec::new(), error: Some(error) },
                Err(error) => Self::unsupported(error),
            }
        };
        arguments.iter().map(alternative).fold(Self::default(), Self::or)
    }

    fn clients(networks: Vec<IpNet>) -> Self {
        if networks.len() > NETWORKS_MAX {
            return Self::unsupported(error!(
                "ClientIP expands to more than {NETWORKS_MAX} networks: use fewer addresses"
            ));
        }
        let matcher =
            (!networks.is_empty()).then(|| Matcher { clients: without_subnets(networks), ..Matcher::default() });
        Self { matchers: Vec::from_iter(matcher), error: None }
    }

    pub(super) fn or(mut self, other: Self) -> Self {
        self.error = self.error.or(other.error);
        for matcher in other.matchers {
            if !self.matchers.contains(&matcher) {
                self.matchers.push(matcher);
            }
        }
        if self.matchers.len() > ALTERNATIVES_MAX {
            self.error.get_or_insert_with(too_many);
        }
        self
    }

    pub(super) fn and(self, other: Self) -> Self {
        let mut product = Self { matchers: Vec::new(), error: self.error.or(other.error) };
        if self.matchers.len() * other.matchers.len() > ALTERNATIVES_MAX {
            let has_hosts = self.matchers.iter().all(|matcher| matcher.host != HostMatch::Any);
            return Self { matchers: if has_hosts { self.matchers } else { other.matchers }, error: Some(too_many()) };
        }
        for a in &self.matchers {
            for b in &other.matchers {
                let both = intersect(a, b, &mut product.error).filter(|both| !product.matchers.contains(both));
                product.matchers.extend(both);
            }
        }
        product
    }

    pub(super) fn negate(self) -> Self {
        if let Some(error) = self.error {
            return Self::unsupported(error);
        }
        let mut excluded = Vec::new();
        for matcher in self.matchers {
            if matcher.host != HostMatch::Any || matcher.path != PathMatch::Any || matcher.clients.is_empty() {
                return Self::unsupported(error!(
                    "only ClientIP can be negated: give the excluded requests a router of higher priority"
                ));
            }
            excluded.extend(matcher.clients);
        }
        let everyone = [IpNet::V4(Ipv4Net::default()), IpNet::V6(Ipv6Net::default())];
        Self::clients(everyone.into_iter().flat_map(|network| subtract(network, &excluded)).collect())
    }
}

fn too_many() -> Error {
    error!("the rule has more than {ALTERNATIVES_MAX} alternatives: split the router")
}

/// Whether an argument of the condition `name`, in lower case, has a `{name:regex}`.
pub(super) fn has_template(name: &str, text: &str) -> bool {
    match name {
        "hostregexp" => is_template(text),
        "path" | "pathprefix" => text.contains('{'),
        _ => false,
    }
}

fn is_plain_name(text: &str) -> bool {
    !text.contains(':') && values::host_name(text).is_ok()
}

/// Refuses an argument that matches other requests here than in Traefik.
fn check_syntax(name: &str, text: &str, syntax: Syntax) -> Result<()> {
    match (name, has_template(name, text), syntax) {
        (_, true, Syntax::Regexes) => bail!("{text:?} is a template of Traefik 2: set rulesyntax to v2"),
        ("hostregexp", true, _) if without_port(text) != text => bail!("{text:?} has a port: leave it out"),
        ("hostregexp", false, Syntax::Templates) if !is_plain_name(text) => {
            bail!("the rule has the syntax of Traefik 1 or 2, where {text:?} matches no host: write {{name:REGEX}}")
        }
        _ => Ok(()),
    }
}

fn without_port(host: &str) -> &str {
    host.rsplit_once(':').filter(|(_, port)| values::is_digits(port)).map_or(host, |(name, _)| name)
}

fn host_regex(text: &str, is_template: bool) -> Result<String> {
    if text.is_empty() || !text.is_ascii() {
        bail!("HostRegexp needs an expression in ASCII: write international names in Punycode");
    }
    if is_template {
        // A request's host is compared without these.
        let text = without_port(text).trim_end_matches('.');
        return go_regex(&format!("(?i)^{}$", expand_template(text, "[^.]+", str::to_ascii_lowercase)?));
    }
    go_regex(text)
}

fn path_template(text: &str, end: &str) -> Result<PathMatch> {
    if !text.starts_with('/') {
        bail!("the path {text:?} must start with a slash");
    }
    path_regex(&format!("^{}{end}", expand_template(text, "[^/]+", normalize_escapes)?))
}

fn path_regex(text: &str) -> Result<PathMatch> {
    if let Some(c) = text.chars().find(|c| !c.is_ascii_graphic()) {
        bail!("{c:?} never matches, because paths are compared percent-encoded: encode it");
    }
    go_regex(text).map(PathMatch::Regex)
}

/// `None` if no request matches both. Where one matcher cannot hold both conditions, it keeps one and sets `error`.
fn intersect(a: &Matcher, b: &Matcher, error: &mut Option<Error>) -> Option<Matcher> {
    let mut inexact = |what: &str| {
        error.get_or_insert_with(|| {
            error!("a {what} pattern cannot be combined with another {what} by &&: write one expression")
        });
    };
    let host = match (&a.host, &b.host) {
        (HostMatch::Any, host) | (host, HostMatch::Any) => host,
        (a, b) if a == b => a,
        (HostMatch::Exact(_), HostMatch::Exact(_)) => return None,
        (_, host @ HostMatch::Exact(_)) | (host, _) => {
            inexact("host");
            host
        }
    };
    let path = match (&a.path, &b.path) {
        (PathMatch::Any, path) | (path, PathMatch::Any) => path,
        (a, b) if a == b => a,
        (PathMatch::Regex(_), path) | (path, PathMatch::Regex(_)) => {
            inexact("path");
            path
        }
        (PathMatch::Prefix(prefix), path @ (PathMatch::Prefix(text) | PathMatch::Exact(text)))
        | (path @ (PathMatch::Prefix(text) | PathMatch::Exact(text)), PathMatch::Prefix(prefix))
            if text.starts_with(prefix) =>
        {
            path
        }
        _ => return None,
    };
    let clients = match (a.clients.as_slice(), b.clients.as_slice()) {
        ([], clients) | (clients, []) => clients.to_vec(),
        (a, b) => Some(without_subnets(within(a, b).chain(within(b, a)).collect())).filter(|both| !both.is_empty())?,
    };
    Some(Matcher { host: host.clone(), path: path.clone(), clients, ..Matcher::default() })
}

/// Sorts networks, and drops those that another contains.
fn without_subnets(mut networks: Vec<IpNet>) -> Vec<IpNet> {
    networks.sort();
    networks.dedup_by(|later, earlier| earlier.contains(&*later));
    networks
}

/// The `networks` that one of `outer` contains. `outer` is sorted and has no overlaps.
fn within(networks: &[IpNet], outer: &[IpNet]) -> impl Iterator<Item = IpNet> {
    networks.iter().copied().filter(|network| {
        outer[..outer.partition_point(|other| other <= network)].last().is_some_and(|other| other.contains(network))
    })
}

fn subtract(network: IpNet, excluded: &[IpNet]) -> Vec<IpNet> {
    if excluded.iter().any(|other| other.contains(&network)) {
        return Vec::new();
    }
    let inside: Vec<IpNet> = excluded.iter().copied().filter(|other| network.contains(other)).collect();
    if inside.is_empty() {
        return vec![network];
    }
    let half = |address| IpNet::new(address, network.prefix_len() + 1).ok();
    [network.network(), network.broadcast()]
        .into_iter()
        .filter_map(half)
        .flat_map(|half| subtract(half.trunc(), &inside))
        .collect()
}

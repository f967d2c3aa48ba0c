//! A router's rule as alternatives (disjunctive normal form), each of which is one [`Matcher`].

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::expression::Logic;
use super::pattern::{expand_template, is_template, translate};
use super::request_rule;
use crate::error::{Error, Result, bail, error};
use crate::path::normalize_escapes;
use crate::{Condition, HostMatch, Matcher, PathMatch, RequestTest, compile_regex, values};

const ALTERNATIVES_MAX: usize = 256;
/// The maximum number of client networks in one alternative of a rule. The complement of a single IPv6 address already needs 129.
const NETWORKS_MAX: usize = 1024;
/// The maximum number of conditions in one alternative of a rule, besides its host, path and networks.
const CONDITIONS_MAX: usize = 32;

/// The Traefik rule syntax, which determines how the arguments of matchers such as `HostRegexp` and `Path` are interpreted.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Syntax {
    /// Literal text with `{name:regex}`, as in Traefik 1 and 2.
    Templates,
    /// Regular expressions for `HostRegexp`, and literal paths, as in Traefik 3.
    Regexes,
    /// The Traefik version is unknown, so each matcher argument is parsed in whichever syntax (v2 or v3) lets it match a request. A plain
    /// host name in `HostRegexp` works in both, and is treated as an exact host, which is the narrower v2 meaning.
    #[default]
    Unknown,
}

/// The requests that match any of `matchers`.
#[derive(Default)]
pub(super) struct Rule {
    pub(super) matchers: Vec<Matcher>,
    /// Set if a condition of the rule could not be represented and was omitted. `matchers` then match too many requests, so they are used
    /// only to block requests.
    pub(super) error: Option<Error>,
}

impl Rule {
    pub(super) fn any() -> Self {
        Self::one(Matcher::default())
    }

    fn one(matcher: Matcher) -> Self {
        Self { matchers: vec![matcher], error: None }
    }

    fn unsupported(error: Error) -> Self {
        Self { error: Some(error), ..Self::any() }
    }

    /// One condition, such as `Host`, with alternative arguments.
    pub(super) fn condition(name: &str, arguments: &[String], syntax: Syntax) -> Self {
        let lowercase_name = name.to_ascii_lowercase();
        let host_matcher = |host| Matcher { host, ..Matcher::default() };
        let path_matcher = |path| Matcher { path, ..Matcher::default() };
        if lowercase_name == "clientip" {
            let networks: Result<Vec<_>> = arguments.iter().map(|text| values::network(text)).collect();
            return networks.map_or_else(Self::unsupported, Self::clients);
        }
        if lowercase_name.starts_with("header") || lowercase_name.starts_with("query") {
            let test_to_rule = |test| checked_test(test).map_or_else(Self::unsupported, Self::one);
            let require_all = |tests: Vec<_>| tests.into_iter().map(test_to_rule).fold(Self::any(), Self::and);
            return request_rule::tests(&lowercase_name, arguments, syntax).map_or_else(Self::unsupported, require_all);
        }
        let parse_alternative = |text: &String| {
            let matcher = match lowercase_name.as_str() {
                "host" | "hostheader" => values::host(text).map(host_matcher),
                "hostregexp" if syntax != Syntax::Regexes && is_plain_name(text) => {
                    values::host(text).map(host_matcher)
                }
                "hostregexp" => host_regex(text, has_template(&lowercase_name, text)),
                "path" if has_template(&lowercase_name, text) => path_template(text, "$"),
                "path" => values::path(text).map(PathMatch::Exact).map(path_matcher),
                "pathprefix" if has_template(&lowercase_name, text) => path_template(text, ""),
                "pathprefix" if text == "/" => Ok(Matcher::default()),
                "pathprefix" => values::path_prefix(text).map(PathMatch::Prefix).map(path_matcher),
                "pathregexp" => path_regex(text),
                "method" => checked_test(RequestTest::Method(text.to_ascii_uppercase())),
                _ => Err(error!(
                    "the matcher {name:?} is not supported: use Host, Path, PathPrefix, Method, Header, Query or ClientIP"
                )),
            };
            match matcher {
                // A `{name:regex}` template matches no host in Traefik 3's syntax, so a catch-all left over from Traefik 2 must not block
                // all hosts.
                Ok(_) if lowercase_name == "hostregexp" && syntax == Syntax::Regexes && is_template(text) => {
                    Self { matchers: Vec::new(), error: check_syntax(&lowercase_name, text, syntax).err() }
                }
                Ok(matcher) => {
                    Self { matchers: vec![matcher], error: check_syntax(&lowercase_name, text, syntax).err() }
                }
                // Treat an invalid host as matching no request. Other invalid conditions match every request, which here would make the
                // failed router reject its path on every host.
                Err(error) if lowercase_name.starts_with("host") => Self { matchers: Vec::new(), error: Some(error) },
                Err(error) => Self::unsupported(error),
            }
        };
        arguments.iter().map(parse_alternative).fold(Self::default(), Self::or)
    }

    fn clients(networks: Vec<IpNet>) -> Self {
        if networks.len() > NETWORKS_MAX {
            return Self::unsupported(error!(
                "ClientIP expands to more than {NETWORKS_MAX} networks: use fewer addresses"
            ));
        }
        let client_ip_matcher =
            (!networks.is_empty()).then(|| Matcher { clients: without_subnets(networks), ..Matcher::default() });
        Self { matchers: Vec::from_iter(client_ip_matcher), error: None }
    }

    fn other_clients(excluded_networks: &[IpNet]) -> Self {
        let all_networks = [IpNet::V4(Ipv4Net::default()), IpNet::V6(Ipv6Net::default())];
        Self::clients(all_networks.into_iter().flat_map(|network| subtract(network, excluded_networks)).collect())
    }

    /// The requests that fail one of the matcher's conditions.
    fn complement(Matcher { host, path, clients, mut conditions, .. }: Matcher) -> Self {
        conditions.extend((host != HostMatch::Any).then(|| required(RequestTest::Host(host))));
        conditions.extend((path != PathMatch::Any).then(|| required(RequestTest::Path(path))));
        let negate_condition = |Condition { test, negated }| match (test, negated) {
            (RequestTest::Host(host @ (HostMatch::Exact(_) | HostMatch::Wildcard(_))), true) => {
                Matcher { host, ..Matcher::default() }
            }
            (test, _) => Matcher { conditions: vec![Condition { test, negated: !negated }], ..Matcher::default() },
        };
        let other_clients_rule = if clients.is_empty() { Self::default() } else { Self::other_clients(&clients) };
        conditions.into_iter().map(negate_condition).map(Self::one).fold(other_clients_rule, Self::or)
    }
}

impl Logic for Rule {
    fn or(mut self, other: Self) -> Self {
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

    fn and(self, other: Self) -> Self {
        let mut combined_rule = Self { matchers: Vec::new(), error: self.error.or(other.error) };
        if self.matchers.len() * other.matchers.len() > ALTERNATIVES_MAX {
            let has_hosts = self.matchers.iter().all(|matcher| matcher.host != HostMatch::Any);
            return Self { matchers: if has_hosts { self.matchers } else { other.matchers }, error: Some(too_many()) };
        }
        for a in &self.matchers {
            for b in &other.matchers {
                let intersection = intersect(a, b, &mut combined_rule.error)
                    .filter(|intersection| !combined_rule.matchers.contains(intersection));
                combined_rule.matchers.extend(intersection);
            }
        }
        combined_rule
    }

    fn negate(self) -> Self {
        if let Some(error) = self.error {
            return Self::unsupported(error);
        }
        self.matchers.into_iter().map(Self::complement).fold(Self::any(), Self::and)
    }
}

fn required(test: RequestTest) -> Condition {
    Condition { test, negated: false }
}

/// Validates one condition of a Traefik rule and converts it to a `Matcher`. A regex that exceeds the size limit of `Matcher::host` or
/// `Matcher::path` is stored in `Matcher::conditions`, where the limit is higher.
fn checked_test(test: RequestTest) -> Result<Matcher> {
    let mut matcher = Matcher::default();
    match test {
        RequestTest::Host(HostMatch::Regex(text)) if compile_regex(&text).is_ok() => {
            matcher.host = HostMatch::Regex(text)
        }
        RequestTest::Path(PathMatch::Regex(text)) if compile_regex(&text).is_ok() => {
            matcher.path = PathMatch::Regex(text)
        }
        test => {
            test.regex()?;
            matcher.conditions.push(required(test));
        }
    }
    Ok(matcher)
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

/// Refuses a rule argument that would match different requests in skep than in Traefik.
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

fn host_regex(text: &str, is_template: bool) -> Result<Matcher> {
    let to_matcher = |regex: &str| checked_test(RequestTest::Host(HostMatch::Regex(translate(regex))));
    if text.is_empty() || !text.is_ascii() {
        bail!("HostRegexp needs an expression in ASCII: write international names in Punycode");
    }
    if is_template {
        // A request's host is compared without its port and trailing dot.
        let text = without_port(text).trim_end_matches('.');
        return to_matcher(&format!("(?i)^{}$", expand_template(text, "[^.]+", str::to_ascii_lowercase)?));
    }
    to_matcher(text)
}

fn path_template(text: &str, regex_suffix: &str) -> Result<Matcher> {
    if !text.starts_with('/') {
        bail!("the path {text:?} must start with a slash");
    }
    path_regex(&format!("^{}{regex_suffix}", expand_template(text, "[^/]+", normalize_escapes)?))
}

fn path_regex(text: &str) -> Result<Matcher> {
    if let Some(c) = text.chars().find(|c| !c.is_ascii_graphic()) {
        bail!("{c:?} never matches, because paths are compared percent-encoded: encode it");
    }
    checked_test(RequestTest::Path(PathMatch::Regex(translate(text))))
}

/// The intersection of two matchers; `None` if no request matches both. If the result would exceed a size limit, it is widened to match too
/// much and `error` is set.
fn intersect(a: &Matcher, b: &Matcher, error: &mut Option<Error>) -> Option<Matcher> {
    let mut extra_conditions = b.conditions.clone();
    let host = match (&a.host, &b.host) {
        (HostMatch::Any, host) | (host, HostMatch::Any) => host,
        (a, b) if a == b => a,
        (HostMatch::Exact(_), HostMatch::Exact(_)) => return None,
        (other_pattern, host @ HostMatch::Exact(_)) | (host, other_pattern) => {
            extra_conditions.push(required(RequestTest::Host(other_pattern.clone())));
            host
        }
    };
    let path = match (&a.path, &b.path) {
        (PathMatch::Any, path) | (path, PathMatch::Any) => path,
        (a, b) if a == b => a,
        (other_pattern @ PathMatch::Regex(_), path) | (path, other_pattern @ PathMatch::Regex(_)) => {
            extra_conditions.push(required(RequestTest::Path(other_pattern.clone())));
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
    let mut client_networks = match (a.clients.as_slice(), b.clients.as_slice()) {
        ([], client_networks) | (client_networks, []) => client_networks.to_vec(),
        (a, b) => Some(without_subnets(within(a, b).chain(within(b, a)).collect()))
            .filter(|common_networks| !common_networks.is_empty())?,
    };
    let mut conditions = a.conditions.clone();
    conditions.extend(extra_conditions.into_iter().filter(|condition| !a.conditions.contains(condition)));
    if conditions.len() > CONDITIONS_MAX || client_networks.len() > 2 * NETWORKS_MAX {
        error.get_or_insert_with(|| {
            error!("the rule joins more than {CONDITIONS_MAX} conditions, or too many networks: simplify it")
        });
        conditions.truncate(CONDITIONS_MAX);
        client_networks.clear();
    }
    Some(Matcher { host: host.clone(), path: path.clone(), clients: client_networks, conditions, ..Matcher::default() })
}

/// Sorts networks, and drops those that another contains.
fn without_subnets(mut networks: Vec<IpNet>) -> Vec<IpNet> {
    networks.sort();
    networks.dedup_by(|later, earlier| earlier.contains(&*later));
    networks
}

/// The `networks` that one of `outer_networks` contains. `outer_networks` is sorted and has no overlaps.
fn within(networks: &[IpNet], outer_networks: &[IpNet]) -> impl Iterator<Item = IpNet> {
    networks.iter().copied().filter(|network| {
        outer_networks[..outer_networks.partition_point(|other| other <= network)]
            .last()
            .is_some_and(|other| other.contains(network))
    })
}

fn subtract(network: IpNet, excluded_networks: &[IpNet]) -> Vec<IpNet> {
    if excluded_networks.iter().any(|other| other.contains(&network)) {
        return Vec::new();
    }
    let excluded_subnets: Vec<IpNet> =
        excluded_networks.iter().copied().filter(|other| network.contains(other)).collect();
    if excluded_subnets.is_empty() {
        return vec![network];
    }
    let half_subnet = |address| IpNet::new(address, network.prefix_len() + 1).ok();
    [network.network(), network.broadcast()]
        .into_iter()
        .filter_map(half_subnet)
        .flat_map(|half_subnet| subtract(half_subnet.trunc(), &excluded_subnets))
        .collect()
}

//! Matches an HTTP request against a route's extra conditions: method, headers, query parameters, and any additional or negated host and
//! path rules.

use http::header::{CONNECTION, COOKIE, UPGRADE};
use http::request::Parts;
use http::{HeaderValue, Version};
use regex::Regex;
use skep_routes::{Condition, HostMatch, Matcher, PathMatch, RequestTest, ValueMatch, normalize_path};

use crate::guard::{Difference, Guard};
use crate::middleware::CompileError;
use crate::path::{decode, fold};
use crate::route::Lookup;

#[derive(Clone)]
pub(crate) struct Conditions(Vec<Compiled>);

#[derive(Clone)]
struct Compiled {
    test: RequestTest,
    negated: bool,
    regex: Option<Regex>,
    /// Set only for a condition that tests the path.
    guard: Option<Guard>,
}

impl Conditions {
    pub(crate) fn new(conditions: &[Condition]) -> Result<Self, CompileError> {
        let mut compiled_conditions = Vec::new();
        for Condition { test, negated } in conditions.iter().cloned() {
            let path_guard = match &test {
                RequestTest::Path(path) => {
                    Some(Guard::new(&Matcher { path: path.clone(), ..Matcher::default() }, negated)?)
                }
                _ => None,
            };
            compiled_conditions.push(Compiled { regex: test.regex()?, test, negated, guard: path_guard });
        }
        Ok(Self(compiled_conditions))
    }

    /// Whether the conditions can match differently for two requests with the same host and path, as when a header must hold a token.
    pub(crate) fn select_clients(&self) -> bool {
        self.0.iter().any(|it| !matches!(it.test, RequestTest::Host(_) | RequestTest::Path(_)))
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = &PathMatch> {
        self.0.iter().filter_map(|it| if let RequestTest::Path(path) = &it.test { Some(path) } else { None })
    }

    pub(crate) fn match_head(&self, request_head: &Parts) -> bool {
        self.0.iter().all(|condition| condition.holds_for_head(request_head))
    }

    pub(crate) fn match_location(&self, lookup: Lookup<'_>) -> bool {
        self.0.iter().all(|condition| condition.holds_at(lookup.host, lookup.path))
    }

    /// Checks whether a backend could treat the request path as matching these route conditions, using the lenient comparison of
    /// [`Guard::compare`]. Negated path conditions are matched exactly, so that a variant spelling of an exempted path cannot bypass a
    /// route's access restrictions.
    pub(crate) fn compare(&self, route_lookup: Lookup<'_>, folded_path: &str) -> Option<Difference> {
        self.0.iter().try_fold(Difference::Spelling, |difference, condition| match &condition.guard {
            Some(path_guard) if !condition.negated => {
                Some(difference.max(path_guard.compare(route_lookup.path, folded_path)?))
            }
            _ => condition.holds_at(route_lookup.host, &normalize_path(route_lookup.path)).then_some(difference),
        })
    }

    /// Returns the paths excluded by the route's negated conditions that a backend server could treat as equal to `path_variant`.
    /// `path_variant` is one possible interpretation of the request path.
    pub(crate) fn excluded_spellings(&self, path_variant: &str) -> Vec<String> {
        let folded_path = fold(path_variant);
        let mut excluded_paths = Vec::new();
        for condition in self.0.iter().filter(|condition| condition.negated) {
            let (RequestTest::Path(path), Some(path_guard)) = (&condition.test, &condition.guard) else { continue };
            match (path, path_guard.compare(path_variant, &folded_path)) {
                (_, None) => {}
                (PathMatch::Segments(text) | PathMatch::Prefix(text) | PathMatch::Exact(text), _) => {
                    excluded_paths.push(text.clone())
                }
                (_, Some(_)) => {
                    let path_forms = [path_variant, &folded_path, folded_path.trim_end_matches('/')];
                    excluded_paths.extend(
                        path_forms
                            .map(|path_form| normalize_path(path_form).into_owned())
                            .into_iter()
                            .filter(|path_form| condition.finds(path_form)),
                    );
                }
            }
        }
        excluded_paths
    }
}

impl Compiled {
    fn finds(&self, text: &str) -> bool {
        self.regex.as_ref().is_some_and(|regex| regex.is_match(text))
    }

    fn holds_at(&self, host: &str, path: &str) -> bool {
        let test_matches = match &self.test {
            RequestTest::Host(HostMatch::Any) | RequestTest::Path(PathMatch::Any) => true,
            RequestTest::Host(HostMatch::Exact(name)) => host == name,
            RequestTest::Host(HostMatch::Wildcard(domain)) => host.split_once('.').is_some_and(|it| it.1 == domain),
            RequestTest::Host(HostMatch::Regex(_)) => self.finds(host),
            RequestTest::Path(PathMatch::Exact(text)) => path == text,
            RequestTest::Path(PathMatch::Prefix(text)) => path.starts_with(text),
            RequestTest::Path(PathMatch::Segments(text)) => {
                path.strip_prefix(text).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
            RequestTest::Path(PathMatch::Regex(_)) => self.finds(path),
            RequestTest::Method(_) | RequestTest::Header(..) | RequestTest::Query(..) | RequestTest::FirstQuery(..) => {
                return true;
            }
        };
        test_matches != self.negated
    }

    fn holds_for_head(&self, request_head: &Parts) -> bool {
        let value_matches = |expected: &ValueMatch, value: &str| match expected {
            ValueMatch::Any => true,
            ValueMatch::Exact(text) => value == text,
            ValueMatch::Regex(_) => self.finds(value),
        };
        let test_matches = match &self.test {
            RequestTest::Method(method) => request_head.method.as_str() == method,
            RequestTest::Header(name, expected) => {
                any_header(request_head, name, |value| value_matches(expected, value))
            }
            RequestTest::Query(name, expected) => {
                query_values(request_head, name).any(|value| value_matches(expected, &value))
            }
            RequestTest::FirstQuery(name, expected) => {
                query_values(request_head, name).next().is_some_and(|value| value_matches(expected, &value))
            }
            RequestTest::Host(_) | RequestTest::Path(_) => return true,
        };
        test_matches != self.negated
    }
}

/// Tests a header's values as the task would receive them.
fn any_header(request_head: &Parts, name: &str, predicate: impl Fn(&str) -> bool) -> bool {
    let is_connection_option = |name: &str| {
        let mut options =
            request_head.headers.get_all(CONNECTION).iter().flat_map(|it| it.as_bytes().split(|byte| *byte == b','));
        options.any(|option| option.trim_ascii().eq_ignore_ascii_case(name.as_bytes()))
    };
    let mut values = request_head.headers.get_all(name).iter().map(HeaderValue::as_bytes).map(String::from_utf8_lossy);
    if name == CONNECTION {
        is_connection_option("upgrade") && request_head.headers.contains_key(UPGRADE) && predicate("Upgrade")
    } else if name == COOKIE && request_head.version == Version::HTTP_2 {
        request_head.headers.contains_key(COOKIE) && predicate(&Vec::from_iter(values).join("; "))
    } else {
        // A client cannot remove the headers that the proxy sets.
        let is_set_by_proxy = name == UPGRADE || name == "x-real-ip" || name.starts_with("x-forwarded-");
        (is_set_by_proxy || !is_connection_option(name)) && values.any(|value| predicate(&value))
    }
}

/// The values of a query parameter. As in Traefik, a semicolon also separates parameters, and a parameter with an invalid escape is
/// ignored.
fn query_values(request_head: &Parts, name: &str) -> impl Iterator<Item = String> {
    let unescape = |text: &str| {
        let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
        text.split('%').skip(1).all(is_escape).then(|| decode(&text.replace('+', " ")).into_owned())
    };
    request_head.uri.query().unwrap_or_default().split(['&', ';']).filter(|pair| !pair.is_empty()).filter_map(
        move |pair| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            if unescape(key)? == name { unescape(value) } else { None }
        },
    )
}

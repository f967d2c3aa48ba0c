//! An entry of `x-skep.routes`. The engine validates what its options mean.

use std::fmt;

use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use crate::node::Node;

/// An HTTP route of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Route {
    /// A route written as one string, in the syntax of `--route`.
    Short(String),
    /// A route written as a YAML mapping (the long syntax). If the mapping has an option that is not a field of [`RouteOptions`], the route
    /// is stored as a `Short` string instead.
    Long(Box<RouteOptions>),
}

/// The options of a route, with the names that they have in `--route`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default, deny_unknown_fields)]
pub struct RouteOptions {
    /// A host name, `*.DOMAIN` or `*`.
    pub host: Option<String>,
    /// A path prefix, in whole segments.
    pub path: Option<String>,
    /// The container's port.
    pub target: Option<u16>,
    /// The protocol that the proxy uses to reach the task: `http`, `https` or `h2c`.
    pub protocol: Option<String>,
    /// The certificate: `acme`, `internal`, `secret:NAME` or `off`.
    pub tls: Option<String>,
    /// Whether to redirect HTTP to HTTPS. With `false`, the route is served over HTTP too.
    pub https_redirect: Option<bool>,
    /// Sticky sessions, which send a browser's requests to the same task: `true`, `false` or the name of the cookie.
    pub sticky: Option<String>,
    /// How long a request or a WebSocket may transfer nothing.
    pub idle_timeout: Option<String>,
    /// The networks of the allowed clients.
    pub allow: Vec<String>,
    /// The maximum request rate per client address: `N/s`, `N/m` or `N/h`.
    pub rate_limit: Option<String>,
    /// The largest burst of requests allowed per client address.
    pub rate_burst: Option<u32>,
    /// The maximum size of a request body.
    pub max_body: Option<String>,
    /// The name of the secret that lists the basic authentication users, in htpasswd format.
    pub basic_auth: Option<String>,
    /// The URL of an authentication server.
    pub forward_auth: Option<String>,
    /// The authentication server's response headers that go to the task.
    pub forward_auth_header: Vec<String>,
    /// The URL to redirect to, instead of `target`.
    pub redirect: Option<String>,
    /// The redirect is permanent.
    pub permanent: Option<bool>,
    /// Remove `path` from requests.
    pub strip_prefix: Option<bool>,
    /// Request headers to set, as `NAME:VALUE`.
    pub request_header: Vec<String>,
    /// Response headers to set, as `NAME:VALUE`.
    pub header: Vec<String>,
    /// Compress text with gzip.
    pub compress: Option<bool>,
}

impl RouteOptions {
    /// The names and values of the options that are set, with one pair for each item of a list.
    pub fn pairs(&self) -> Vec<(String, String)> {
        pairs(json!(self))
    }
}

/// All options of a route in long syntax. This is a separate struct because a new field in [`RouteOptions`] would break callers' struct
/// literals, and serde's `flatten` would lose the line numbers of errors.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default, deny_unknown_fields)]
struct Mapping {
    host: Option<String>,
    path: Option<String>,
    target: Option<u16>,
    protocol: Option<String>,
    tls: Option<String>,
    https_redirect: Option<bool>,
    sticky: Option<String>,
    idle_timeout: Option<String>,
    allow: Vec<String>,
    rate_limit: Option<String>,
    rate_burst: Option<u32>,
    max_body: Option<String>,
    basic_auth: Option<String>,
    forward_auth: Option<String>,
    forward_auth_header: Vec<String>,
    redirect: Option<String>,
    permanent: Option<bool>,
    strip_prefix: Option<bool>,
    request_header: Vec<String>,
    header: Vec<String>,
    compress: Option<bool>,
    target_ca: Option<String>,
    target_name: Option<String>,
    target_verify: Option<bool>,
    error_page: Option<String>,
    error_status: Vec<String>,
    buffer: Option<bool>,
}

impl Mapping {
    fn to_route(&self) -> Route {
        let mut options = json!(self);
        if let Value::Object(fields) = &mut options {
            fields.retain(|_, value| !value.is_null() && !value.as_array().is_some_and(Vec::is_empty));
        }
        match Box::deserialize(&options) {
            Ok(options) => Route::Long(options),
            Err(_) => Route::Short(
                Vec::from_iter(pairs(options).iter().map(|option_pair| field(&option_pair.0, &option_pair.1)))
                    .join(","),
            ),
        }
    }
}

fn pairs(options: Value) -> Vec<(String, String)> {
    let Value::Object(fields) = options else { return Vec::new() };
    let to_text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let mut pairs = Vec::new();
    for (name, value) in fields {
        match value {
            Value::Null => {}
            Value::Array(items) => pairs.extend(items.iter().map(|item| (name.clone(), to_text(item)))),
            value => pairs.push((name, to_text(&value))),
        }
    }
    pairs
}

/// An option in the syntax of `--route`.
fn field(name: &str, value: &str) -> String {
    let field = format!("{name}={value}");
    if value.contains([',', '"']) { format!("\"{}\"", field.replace('"', "\"\"")) } else { field }
}

// Implemented by hand: a derived untagged enum loses the line numbers of errors, and the coercion of scalars.
impl<'de> Deserialize<'de> for Route {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(RouteVisitor)
    }
}

struct RouteVisitor;

impl<'de> Visitor<'de> for RouteVisitor {
    type Value = Route;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("HOST[/PATH]:PORT or a mapping of route options")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Route, E> {
        Ok(Route::Short(text.to_owned()))
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<Route, A::Error> {
        Mapping::deserialize(MapAccessDeserializer::new(entries)).map(|mapping| mapping.to_route())
    }
}

/// Returns the route's name, `HOST[/PATH]`, by which a later file replaces it. Returns `None` if the name is invalid, so that the route is
/// kept and the engine rejects it.
pub(crate) fn merge_key(route: &Node) -> Option<String> {
    let format_option = |name: &&str| field(name, route.text_at_key(name));
    let options = ["host", "path"].iter().filter(|name| !route.text_at_key(name).is_empty()).map(format_option);
    skep_routes::route_name(route.as_text().unwrap_or(&options.collect::<Vec<_>>().join(","))).ok()
}

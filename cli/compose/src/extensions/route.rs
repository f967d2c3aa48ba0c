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
    /// In the syntax of `--route`.
    Short(String),
    /// A mapping.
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
    /// The protocol to the task: `http` or `h2c`.
    pub protocol: Option<String>,
    /// The certificate: `acme`, `internal`, `secret:NAME` or `off`.
    pub tls: Option<String>,
    /// With `false`, HTTP is served too.
    pub https_redirect: Option<bool>,
    /// Keep a browser on one task: `true`, `false` or the name of the cookie.
    pub sticky: Option<String>,
    /// How long a request or a WebSocket may transfer nothing.
    pub idle_timeout: Option<String>,
    /// The networks of the allowed clients.
    pub allow: Vec<String>,
    /// Requests from each client address: `N/s`, `N/m` or `N/h`.
    pub rate_limit: Option<String>,
    /// Requests at once from each client address.
    pub rate_burst: Option<u32>,
    /// The size of the largest request body.
    pub max_body: Option<String>,
    /// The secret with the users, in the format of htpasswd.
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
        let Value::Object(fields) = json!(self) else { return Vec::new() };
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let mut pairs = Vec::new();
        for (name, value) in fields {
            match value {
                Value::Null => {}
                Value::Array(items) => pairs.extend(items.iter().map(|item| (name.clone(), text(item)))),
                value => pairs.push((name, text(&value))),
            }
        }
        pairs
    }
}

// Not derived: an untagged enum loses the lines of errors, and the coercion of scalars.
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
        Box::deserialize(MapAccessDeserializer::new(entries)).map(Route::Long)
    }
}

/// The `HOST[/PATH]` by which a later file replaces a route. An invalid name has none, so the route stays and the engine refuses it.
pub(crate) fn merge_key(route: &Node) -> Option<String> {
    let quoted = |name: &&str| format!("\"{name}={}\"", route.text_at_key(name).replace('"', "\"\""));
    let options = ["host", "path"].iter().filter(|name| !route.text_at_key(name).is_empty()).map(quoted);
    skep_routes::route_name(route.as_text().unwrap_or(&options.collect::<Vec<_>>().join(","))).ok()
}

//! The JSON encoding of the proxy's configuration in assignments.

use serde::Deserialize;
use serde_json::Value;
use skep_cluster_api::ProxyEntry;
use skep_routes::config::{Entry, ServiceRoutes};
use skep_routes::{Matcher, Route};

const UNSUPPORTED: &str = "this node's release of skep does not support one of the route's options: upgrade the node";

pub(super) fn encode_entry(entry: &Entry) -> ProxyEntry {
    // Cannot fail: an entry has no maps and no custom serialisers.
    ProxyEntry { key: entry.key(), json: serde_json::to_vec(entry).unwrap_or_default() }
}

/// Decodes an HTTP proxy configuration entry from JSON, or returns `None` if this version of skep does not know the entry type. A route
/// that cannot be decoded is not dropped, but becomes a route that rejects its requests.
pub(super) fn decode_entry(proto: &ProxyEntry) -> Option<Entry> {
    if let Ok(entry) = serde_json::from_slice(&proto.json) {
        return Some(entry);
    }
    // The parser's error is not logged, since it may quote a private key.
    tracing::warn!(key = proto.key, "cannot decode a part of the proxy's configuration: upgrade this node");
    let value: Value = serde_json::from_slice(&proto.json).ok()?;
    let service = value.get("Routes")?;
    Some(Entry::Routes(ServiceRoutes {
        service_id: service["service_id"].as_str()?.to_owned(),
        service_name: service["service_name"].as_str().unwrap_or_default().to_owned(),
        routes: service.get("full_routes").unwrap_or(&service["routes"]).as_array()?.iter().map(decode_route).collect(),
    }))
}

/// Decodes a route. If that fails, returns a route that has the decodable match conditions and rejects all its requests. Otherwise a less
/// specific route would serve them without this route's restrictions.
fn decode_route(value: &Value) -> Route {
    fn or_default<'a, T: Deserialize<'a> + Default>(value: &'a Value) -> T {
        T::deserialize(value).unwrap_or_default()
    }
    let matcher_json = &value["matcher"];
    let decode_matcher = || Matcher {
        host: or_default(&matcher_json["host"]),
        path: or_default(&matcher_json["path"]),
        schemes: or_default(&matcher_json["schemes"]),
        clients: or_default(&matcher_json["clients"]),
        conditions: or_default(&matcher_json["conditions"]),
        priority: or_default(&matcher_json["priority"]),
    };
    Route::deserialize(value).unwrap_or_else(|_| Route {
        matcher: decode_matcher(),
        tls: or_default(&value["tls"]),
        error: Some(UNSUPPORTED.to_owned()),
        ..Route::default()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_routes::PathMatch;

    use super::*;

    fn decode(value: &Value) -> Option<Entry> {
        decode_entry(&ProxyEntry { key: "key".into(), json: value.to_string().into_bytes() })
    }

    #[test]
    fn route_assignment_from_newer_release_fails_closed() {
        let newer = json!({"matcher": {"path": {"Segments": "/admin"}}, "middlewares": ["Oidc"]});
        let entry = decode(&json!({"Routes": {"service_id": "s", "service_name": "web", "routes": [{}, newer]}}));
        let Some(Entry::Routes(ServiceRoutes { routes, .. })) = entry else { panic!("{entry:?}") };
        assert_eq!(routes[0], Route::default());
        assert_eq!(routes[1].matcher.path, PathMatch::Segments("/admin".into()));
        assert_eq!(routes[1].error.as_deref(), Some(UNSUPPORTED));
        assert_eq!(decode(&json!({"Newer": {}})), None);
    }
}

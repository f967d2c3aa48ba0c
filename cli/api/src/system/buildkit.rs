//! `/grpc` and `/session`: upgrades the connection to HTTP/2 and relays it between a Docker client and BuildKit.

use std::future::Future;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use skep_engine::host::images::BuildRelay;

use crate::Node;
use crate::failure::{Failure, Result};

const PROTOCOL: &str = "h2c";

/// The `Builder-Version` ping header: `2` is BuildKit. Clients before Docker 23 get `1`, since they would reach
/// BuildKit through `/build`, which only runs classic builds.
pub(super) fn builder_version(build_relay: &BuildRelay, headers: &HeaderMap) -> &'static str {
    let user_agent =
        headers.get(header::USER_AGENT).and_then(|user_agent| user_agent.to_str().ok()).unwrap_or_default();
    let major_version =
        user_agent.strip_prefix("Docker-Client/").and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
    match build_relay.server().is_ok() && major_version.is_none_or(|major_version| major_version >= 23) {
        true => "2",
        false => "1",
    }
}

/// `POST /grpc`: calls from the client to BuildKit.
pub(super) async fn relay_grpc(State(node): State<Node>, request: Request) -> Result<Response> {
    upgrade_to_h2c(request, |client| node.builds.serve_grpc(client))
}

/// `POST /session`: calls from BuildKit to the client.
pub(super) async fn relay_session(State(node): State<Node>, request: Request) -> Result<Response> {
    node.builds.server()?;
    let headers = request.headers().clone();
    upgrade_to_h2c(request, |client| node.builds.proxy_session(headers, client))
}

/// Responds to the upgrade request and passes the connection to `serve`.
#[allow(clippy::disallowed_methods, reason = "it ends with its connection, for which the server waits")]
fn upgrade_to_h2c<T>(
    mut request: Request,
    serve: impl FnOnce(TokioIo<Upgraded>) -> T + Send + 'static,
) -> Result<Response>
where
    T: Future<Output = ()> + Send + 'static,
{
    match request.headers().get(header::UPGRADE) {
        Some(protocol) if protocol == PROTOCOL => {}
        Some(protocol) => return Err(Failure::bad_request(format!("protocol {protocol:?} not supported"))),
        None => return Err(Failure::bad_request("no upgrade proto in request")),
    }
    let on_upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        match on_upgrade.await {
            Ok(connection) => serve(TokioIo::new(connection)).await,
            Err(error) => tracing::debug!(%error, "client disconnected before the connection was upgraded"),
        }
    });
    let headers = [(header::CONNECTION, "Upgrade"), (header::UPGRADE, PROTOCOL)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use axum::body::Body;
    use axum::http::HeaderValue;
    use skep_engine::Engine;
    use skep_engine::host::images::BuildKit;
    use skep_runtime::Roots;

    use super::*;

    #[test]
    fn buildkit_is_advertised_only_to_compatible_clients() {
        let roots = Roots { root: "/nowhere".into(), run_root: "/nowhere".into(), cgroup_parent: "/skep".to_owned() };
        let builds = |server| BuildRelay::new(Engine::new(roots.clone()), server);
        let advertised = |builds: &BuildRelay, agent| {
            builder_version(builds, &HeaderMap::from_iter([(header::USER_AGENT, HeaderValue::from_static(agent))]))
        };
        let with_buildkit = builds(Some(BuildKit::default()));
        for (agent, version) in
            [("Docker-Client/29.5.2 (linux)", "2"), ("Docker-Client/20.10.24+dfsg1 (linux)", "1"), ("moby-client", "2")]
        {
            assert_eq!(advertised(&with_buildkit, agent), version, "{agent}");
        }
        assert_eq!(advertised(&builds(None), "Docker-Client/29.5.2 (linux)"), "1");
    }

    #[test]
    fn buildkit_upgrade_rejects_missing_or_unsupported_protocol() {
        let refusal = |protocol: Option<&'static str>| {
            let mut request = Request::new(Body::empty());
            request.headers_mut().extend(protocol.map(|name| (header::UPGRADE, HeaderValue::from_static(name))));
            upgrade_to_h2c(request, |_| std::future::ready(())).unwrap_err().message().to_owned()
        };
        assert_eq!(refusal(None), "no upgrade proto in request");
        assert_eq!(refusal(Some("tcp")), "protocol \"tcp\" not supported");
    }
}

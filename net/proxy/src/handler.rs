//! Handles one request: selects its route, runs the middlewares, and forwards it.

use std::convert::Infallible;
use std::sync::Arc;

use http::header::{CACHE_CONTROL, CONNECTION, HOST, UPGRADE};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use hyper::upgrade::OnUpgrade;
use skep_routes::normalize_path;

use crate::body::{RequestBody, ResponseBody};
use crate::configuration::Tables;
use crate::connection::Connection;
use crate::exchange::Exchange;
use crate::forward::forward;
use crate::front::Origin;
use crate::incoming::Incoming;
use crate::middleware::{self, Call, ResponseEdit};
use crate::path::is_plain;
use crate::refusal::{Refusal, respond};
use crate::request::{self, Host};
use crate::route::{CompiledRoute, Lookup, TaskAsHost};
use crate::router::Selected;
use crate::scheme::select_after_tls;
use crate::{Scheme, tunnel};

const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
const BROKEN_ROUTE: Refusal = Refusal(StatusCode::SERVICE_UNAVAILABLE, "This route is not configured correctly.\n");
const NO_CERTIFICATE: Refusal = Refusal(
    StatusCode::SERVICE_UNAVAILABLE,
    "This route needs HTTPS, but no certificate is configured for this host.\n",
);
const TIMED_OUT: Refusal = Refusal(StatusCode::GATEWAY_TIMEOUT, "The request was idle for too long.\n");

enum Selection {
    Route { host: Host, selected: Selected },
    Challenge(String),
    ServerOptions,
    Health,
}

pub(crate) async fn handle(
    connection: Arc<Connection>,
    request: Request<Incoming>,
) -> Result<Response<ResponseBody>, Infallible> {
    let (mut request_head, incoming_body) = request.into_parts();
    let (version, is_head_request) = (request_head.version, request_head.method == Method::HEAD);
    let mut request_origin = Origin::of_peer(&connection);
    // Do not keep a reference to the routing tables while the request runs, which may take hours.
    let (access_log_fields, route_selection) = {
        let routing_tables = connection.state.tables();
        let access_log_fields = routing_tables
            .settings
            .access_log
            .then(|| (request_head.method.clone(), request_head.headers.get(HOST).cloned(), request_head.uri.clone()));
        (access_log_fields, select(&mut request_head, &mut request_origin, &connection, &routing_tables))
    };
    let is_malformed = matches!(route_selection, Err(Refusal(StatusCode::BAD_REQUEST, _)));
    let route = if let Ok(Selection::Route { selected: selected_route, .. }) = &route_selection {
        Some(selected_route.route.clone())
    } else {
        None
    };
    let access_log_fields = access_log_fields.filter(|_| !matches!(route_selection, Ok(Selection::Health)));
    let http_exchange = Exchange::begin(connection, request_origin, route, access_log_fields);
    let mut response = match route_selection {
        Ok(Selection::Route { host, selected: selected_route }) => {
            let call = Call {
                head: request_head,
                body: RequestBody::new(incoming_body, &http_exchange),
                host,
                exchange: &http_exchange,
            };
            let mut response_edits = Vec::new();
            let response = tokio::select! {
                biased;
                response = serve_route(call, &selected_route, &mut response_edits) => response,
                () = http_exchange.idle() => TIMED_OUT.into(),
            };
            middleware::finish(response_edits, response, &http_exchange).await
        }
        Ok(Selection::Challenge(key_authorization)) => respond(StatusCode::OK, key_authorization),
        Ok(Selection::Health) => health_response(),
        Ok(Selection::ServerOptions) => respond(StatusCode::OK, ""),
        Err(refusal) => refusal.into(),
    };
    http_exchange.progress().status = response.status().as_u16();
    http_exchange.record_transfer(0, 0);
    // A retired proxy closes a connection only together with a response. Closing an idle connection could race with the client's next
    // request.
    let is_proxy_draining = http_exchange.connection.state.retired.is_cancelled();
    if version == Version::HTTP_2 {
        if is_proxy_draining {
            http_exchange.connection.shut_down.notify_one();
        }
        // hyper drops the body of a response to `HEAD` only for HTTP/1.
        if is_head_request {
            *response.body_mut() = ResponseBody::Empty;
        }
        // Attach the per-request state (`Exchange`) to the response. The HTTP/2 server reads it to enforce the stream's idle timeout.
        response.extensions_mut().insert(http_exchange);
    } else if (is_proxy_draining || is_malformed) && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}

fn health_response() -> Response<ResponseBody> {
    let mut response = respond(StatusCode::OK, "OK");
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Validates the request and selects its route or built-in response. Sets `origin` as soon as it is known, so that a refused request is
/// logged with its client's address.
fn select(
    request_head: &mut Parts,
    origin: &mut Origin,
    connection: &Connection,
    routing_tables: &Tables,
) -> Result<Selection, Refusal> {
    let front_settings = &routing_tables.settings.front;
    *origin = Origin::of_request(&request_head.headers, connection, front_settings)?;
    let host = request::validate(request_head, connection);
    // Some load balancers send health checks without a host.
    if front_settings.health_path.as_deref() == Some(request_head.uri.path())
        && matches!(request_head.method, Method::GET | Method::HEAD | Method::OPTIONS)
        && host.as_ref().err().is_none_or(|refusal| *refusal == request::BAD_HOST)
    {
        return Ok(Selection::Health);
    }
    // `OPTIONS *` is about the server itself, so it needs neither a host nor a path.
    if request_head.method == Method::OPTIONS
        && request_head.uri.path() == "*"
        && matches!(host, Err(request::BAD_HOST | Refusal::BAD_PATH))
    {
        return Ok(Selection::ServerOptions);
    }
    let host = host?;
    origin.write_headers(&mut request_head.headers, &host, connection, front_settings);
    let original_path = request_head.uri.path();
    let path = &*normalize_path(original_path);
    if let Some(token) = path.strip_prefix(CHALLENGE_PATH)
        && let Some(response) = routing_tables.challenges.get(&(host.name.clone(), token.to_owned()))
    {
        return Ok(Selection::Challenge(response.clone()));
    }
    // As in Traefik, `ClientIP` matches the connection's peer address.
    let mut route_lookup =
        Lookup { host: &host.name, path, scheme: connection.scheme, client: connection.client, head: request_head };
    let selected_route = match (connection.scheme, origin.scheme) {
        (Scheme::Http, Scheme::Https) => select_after_tls(&routing_tables.router, &mut route_lookup)?,
        _ => routing_tables.router.select(route_lookup)?,
    };
    let route = &selected_route.route;
    routing_tables.router.check_final_dots(route_lookup, host.header.as_bytes(), route)?;
    let has_same_route = |path| routing_tables.router.leads_to(Lookup { path, ..route_lookup }, route);
    // The path is forwarded as the client wrote it where that is safe: S3 keys contain `//`, and signatures cover the exact path.
    if path != original_path && (route.inspects_path() || !is_plain(original_path) || !has_same_route(original_path)) {
        request_head.uri = request::with_path(&request_head.uri, path)?;
    }
    Ok(Selection::Route { host, selected: selected_route })
}

async fn serve_route<'a>(
    mut call: Call<'_>,
    route_selection: &'a Selected,
    edits: &mut Vec<ResponseEdit<'a>>,
) -> Response<ResponseBody> {
    let Selected { route, needs_https, limited_by } = route_selection;
    let http_exchange = call.exchange;
    let middlewares = match &route.steps {
        Ok(middlewares) => middlewares,
        Err(error) => {
            http_exchange.progress().error = Some(error.clone());
            return BROKEN_ROUTE.into();
        }
    };
    if http_exchange.connection.scheme == Scheme::Https && !route.serves(Scheme::Https) {
        return Refusal::NO_ROUTE.into();
    }
    if *needs_https || (http_exchange.origin.scheme == Scheme::Http && !route.serves(Scheme::Http)) {
        // Redirect to HTTPS only if this host has a certificate or is going to get one. That is assumed for a request from a trusted load
        // balancer or CDN, which terminates TLS with its own certificates.
        if http_exchange.origin.is_trusted || http_exchange.connection.state.tables().may_serve_https(&call.host.name) {
            return middleware::redirect_to_https(&call, None, true);
        }
        http_exchange.progress().error = Some("the host has no certificate, and none is being ordered".to_owned());
        return NO_CERTIFICATE.into();
    }
    let upgrade_protocol = request::requested_upgrade(&call.head);
    request::rewrite_headers(&mut call.head, &call.host);
    let inherited_limits = Vec::from_iter(limited_by.iter().flat_map(|limiting_route| limiting_route.limits()));
    match middleware::run(inherited_limits.into_iter().chain(middlewares), &mut call, edits).await {
        Some(response) => response,
        None => send_to_task(call, upgrade_protocol, route).await.unwrap_or_else(Response::from),
    }
}

async fn send_to_task(
    call: Call<'_>,
    upgrade_protocol: Option<HeaderValue>,
    route: &CompiledRoute,
) -> Result<Response<ResponseBody>, Refusal> {
    let Call { head: mut request_head, body, exchange: http_exchange, .. } = call;
    let destination = route.destination.as_ref().ok_or(Refusal::NO_ROUTE)?;
    if let (true, Some((_, port))) = (route.task_as_host, &route.target) {
        request_head.extensions.insert(TaskAsHost(*port));
    }
    let client_upgrade = upgrade_protocol.and_then(|protocol| {
        request_head.headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        request_head.headers.insert(UPGRADE, protocol);
        request_head.extensions.remove::<OnUpgrade>()
    });
    let mut response =
        forward(Request::from_parts(request_head, body), destination, route.sticky.as_ref(), http_exchange).await?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        tunnel::start(client_upgrade.ok_or(Refusal::NO_RESPONSE)?, &mut response, http_exchange.clone());
    }
    Ok(response)
}

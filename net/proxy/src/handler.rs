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
const MOVING_ROUTE: Refusal = Refusal(StatusCode::SERVICE_UNAVAILABLE, "This route is being changed.\n");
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
    let (mut head, incoming) = request.into_parts();
    let (version, is_head) = (head.version, head.method == Method::HEAD);
    let mut origin = Origin::of_peer(&connection);
    // Do not keep a reference to the routing tables while the request runs, which may take hours.
    let (log_entry, selection) = {
        let tables = connection.state.tables();
        let log_entry = tables
            .settings
            .access_log
            .then(|| (head.method.clone(), head.headers.get(HOST).cloned(), head.uri.clone()));
        (log_entry, select(&mut head, &mut origin, &connection, &tables))
    };
    let is_malformed = matches!(selection, Err(Refusal(StatusCode::BAD_REQUEST, _)));
    let route =
        if let Ok(Selection::Route { selected, .. }) = &selection { Some(selected.route.clone()) } else { None };
    let log_entry = log_entry.filter(|_| !matches!(selection, Ok(Selection::Health)));
    let exchange = Exchange::begin(connection, origin, route, log_entry);
    let mut response = match selection {
        Ok(Selection::Route { host, selected }) => {
            let call = Call { head, body: RequestBody::new(incoming, &exchange), host, exchange: &exchange };
            let mut edits = Vec::new();
            let response = tokio::select! {
                biased;
                response = serve_route(call, &selected, &mut edits) => response,
                () = exchange.idle() => TIMED_OUT.into(),
            };
            middleware::finish(edits, response, &exchange).await
        }
        Ok(Selection::Challenge(key_authorization)) => respond(StatusCode::OK, key_authorization),
        Ok(Selection::Health) => health_response(),
        Ok(Selection::ServerOptions) => respond(StatusCode::OK, ""),
        Err(refusal) => refusal.into(),
    };
    exchange.progress().status = response.status().as_u16();
    exchange.record_transfer(0, 0);
    // A retired proxy closes a connection only together with a response. Closing an idle connection could race with the client's next
    // request.
    let is_retired = exchange.connection.state.retired.is_cancelled();
    if version == Version::HTTP_2 {
        if is_retired {
            exchange.connection.shut_down.notify_one();
        }
        // hyper drops the body of a response to `HEAD` only for HTTP/1.
        if is_head {
            *response.body_mut() = ResponseBody::Empty;
        }
        // The HTTP/2 server needs the exchange for the stream's idle timeout.
        response.extensions_mut().insert(exchange);
    } else if (is_retired || is_malformed) && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}

fn health_response() -> Response<ResponseBody> {
    let mut response = respond(StatusCode::OK, "OK");
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Sets `origin` as soon as it is known, so that refusals are logged with their client.
fn select(
    head: &mut Parts,
    origin: &mut Origin,
    connection: &Connection,
    tables: &Tables,
) -> Result<Selection, Refusal> {
    let front = &tables.settings.front;
    *origin = Origin::of_request(&head.headers, connection, front)?;
    let host = request::validate(head, connection);
    // Some load balancers send health checks without a host.
    if front.health_path.as_deref() == Some(head.uri.path())
        && matches!(head.method, Method::GET | Method::HEAD | Method::OPTIONS)
        && host.as_ref().err().is_none_or(|refusal| *refusal == request::BAD_HOST)
    {
        return Ok(Selection::Health);
    }
    // `OPTIONS *` is about the server itself, so it needs neither a host nor a path.
    if head.method == Method::OPTIONS
        && head.uri.path() == "*"
        && matches!(host, Err(request::BAD_HOST | Refusal::BAD_PATH))
    {
        return Ok(Selection::ServerOptions);
    }
    let host = host?;
    origin.write_headers(&mut head.headers, &host, connection, front);
    let original = head.uri.path();
    let path = &*normalize_path(original);
    if let Some(token) = path.strip_prefix(CHALLENGE_PATH)
        && let Some(response) = tables.challenges.get(&(host.name.clone(), token.to_owned()))
    {
        return Ok(Selection::Challenge(response.clone()));
    }
    // As in Traefik, `ClientIP` matches the connection's peer address.
    let mut lookup = Lookup { host: &host.name, path, scheme: connection.scheme, client: connection.client, head };
    let selected = match (connection.scheme, origin.scheme) {
        (Scheme::Http, Scheme::Https) => select_after_tls(&tables.router, &mut lookup)?,
        _ => tables.router.select(lookup)?,
    };
    let route = &selected.route;
    tables.router.check_final_dots(lookup, host.header.as_bytes(), route)?;
    let has_same_route = |path| tables.router.leads_to(Lookup { path, ..lookup }, route);
    // The client's spelling is kept where it is safe: S3 keys contain `//`, and signatures cover the exact path.
    if path != original && (route.inspects_path() || !is_plain(original) || !has_same_route(original)) {
        head.uri = request::with_path(&head.uri, path)?;
    }
    Ok(Selection::Route { host, selected })
}

async fn serve_route<'a>(
    mut call: Call<'_>,
    selected: &'a Selected,
    edits: &mut Vec<ResponseEdit<'a>>,
) -> Response<ResponseBody> {
    let Selected { route, needs_https, limited_by } = selected;
    let exchange = call.exchange;
    let steps = match &route.steps {
        Ok(steps) => steps,
        Err(error) => {
            exchange.progress().error = Some(error.clone());
            return if route.is_tombstone() { MOVING_ROUTE } else { BROKEN_ROUTE }.into();
        }
    };
    if exchange.connection.scheme == Scheme::Https && !route.serves(Scheme::Https) {
        return Refusal::NO_ROUTE.into();
    }
    if *needs_https || (exchange.origin.scheme == Scheme::Http && !route.serves(Scheme::Http)) {
        // A front proxy has its own certificates.
        if exchange.origin.is_trusted || exchange.connection.state.tables().may_serve_https(&call.host.name) {
            return middleware::redirect_to_https(&call, None, true);
        }
        exchange.progress().error = Some("the host has no certificate, and none is being ordered".to_owned());
        return NO_CERTIFICATE.into();
    }
    let upgrade = request::requested_upgrade(&call.head);
    request::rewrite_headers(&mut call.head, &call.host);
    let limits = Vec::from_iter(limited_by.iter().flat_map(|other| other.limits()));
    match middleware::run(limits.into_iter().chain(steps), &mut call, edits).await {
        Some(response) => response,
        None => send_to_task(call, upgrade, route).await.unwrap_or_else(Response::from),
    }
}

async fn send_to_task(
    call: Call<'_>,
    upgrade: Option<HeaderValue>,
    route: &CompiledRoute,
) -> Result<Response<ResponseBody>, Refusal> {
    let Call { mut head, body, exchange, .. } = call;
    let destination = route.destination.as_ref().ok_or(Refusal::NO_ROUTE)?;
    if let (true, Some((_, port))) = (route.task_as_host, &route.target) {
        head.extensions.insert(TaskAsHost(*port));
    }
    let client = upgrade.and_then(|protocol| {
        head.headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        head.headers.insert(UPGRADE, protocol);
        head.extensions.remove::<OnUpgrade>()
    });
    let mut response = forward(Request::from_parts(head, body), destination, route.sticky.as_ref(), exchange).await?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        tunnel::start(client.ok_or(Refusal::NO_RESPONSE)?, &mut response, exchange.clone());
    }
    Ok(response)
}

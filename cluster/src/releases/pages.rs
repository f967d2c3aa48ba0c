//! Requests the pages of a stack's routes before and after a release, so that a release that answers only errors fails.
//!
//! The requests go straight to a task, so neither DNS, a certificate nor a route's password is in their way.

use std::time::Duration;

use futures::{StreamExt, stream};
use itertools::Itertools;
use skep_routes::{HostMatch, Middleware, PathMatch, Protocol, Resolved, Route, Schemes};

use super::history::is_in_stack;
use crate::api::tunnel_part::Part;
use crate::api::{ReleaseFailure, ReleaseFailureKind, ServiceCheck, ServiceOutcome, TunnelPart};
use crate::env::Clock;
use crate::logs::LogBroker;
use crate::model::{PORT_REFUSED, Service, Task, TunnelEnd};
use crate::routes::serving_port;
use crate::store::View;

/// The release starts only after these requests, so a version that hangs must not hold it for long.
const TIMEOUT_BEFORE: Duration = Duration::from_secs(2);
const TIMEOUT_AFTER: Duration = Duration::from_secs(10);
const PARALLELISM: usize = 16;
/// The length of `HTTP/1.1 200`.
const STATUS_END: usize = 12;

/// The first page of a route, and the task that is asked for it.
struct Page<'a> {
    /// The host and the path, as the task gets them.
    url: String,
    request: String,
    service: &'a Service,
    task: &'a Task,
    port: u16,
}

/// Sends the requests of one stack.
pub(crate) struct Pages<'a> {
    pub broker: &'a LogBroker,
    pub clock: &'a dyn Clock,
    pub view: &'a View,
    pub routes: &'a Resolved,
    pub stack: &'a str,
}

impl<'a> Pages<'a> {
    /// The pages that have a status below 400 now.
    pub(crate) async fn list_working(&self) -> Vec<String> {
        let responses = self.request_all(|_| true, TIMEOUT_BEFORE).await.into_iter();
        responses.filter(|(_, status)| matches!(status, Some(Ok(..400)))).map(|(page, _)| page.url).collect()
    }

    /// Is stalled if one of these pages no longer works. A status such as 401 or 410 is a decision of the application, and no fault.
    pub(crate) async fn check(&self, working_urls: &[String]) -> ServiceCheck {
        let mut responses = self.request_all(|page| working_urls.contains(&page.url), TIMEOUT_AFTER).await.into_iter();
        let failure = responses.find_map(|(page, status)| {
            let fault = match status? {
                Ok(status @ (404 | 500..)) => format!("answers with status {status}"),
                Ok(_) => return None,
                Err(fault) => fault.to_owned(),
            };
            Some(ReleaseFailure {
                kind: ReleaseFailureKind::RouteRefused.into(),
                service: page.service.name().to_owned(),
                service_id: page.service.id.to_string(),
                task_id: page.task.id.to_string(),
                cause: format!("the page {} worked before this release, and now {fault}", page.url),
            })
        });
        let outcome = if failure.is_some() { ServiceOutcome::Stalled } else { ServiceOutcome::Converged };
        ServiceCheck { outcome: outcome.into(), detail: failure, ..ServiceCheck::default() }
    }

    async fn request_all(
        &self,
        is_selected: impl Fn(&Page<'_>) -> bool,
        timeout: Duration,
    ) -> Vec<(Page<'a>, Option<Result<u16, &'static str>>)> {
        let routes = self.routes.services.iter().flat_map(|service| &service.routes);
        let pages = routes.filter_map(|route| self.page_of(route)).filter(is_selected).unique_by(|it| it.url.clone());
        let requests = Vec::from_iter(pages.map(|page| async move {
            let status = self.request(&page, timeout).await;
            (page, status)
        }));
        stream::iter(requests).buffered(PARALLELISM).collect().await
    }

    /// `None` unless the route has one host and one path, and a running task of the stack serves it in plain HTTP/1.
    fn page_of(&self, route: &Route) -> Option<Page<'a>> {
        let target = route.target.as_ref().filter(|it| it.protocol == Protocol::Http && it.tls.is_none())?;
        let service = self.view.services().get(target.service_id.as_str())?;
        let HostMatch::Exact(host) = &route.matcher.host else { return None };
        let is_stripped = route.middlewares.iter().any(|it| matches!(it, Middleware::StripPrefix(_)));
        let path = match &route.matcher.path {
            PathMatch::Regex(_) => return None,
            PathMatch::Segments(path) | PathMatch::Prefix(path) | PathMatch::Exact(path) if !is_stripped => path,
            _ => "/",
        };
        self.view.enabled_proxy().filter(|_| is_in_stack(&service.spec.annotations, self.stack))?;
        let tasks =
            self.view.tasks_of_service(&service.id).filter(|it| it.is_running_as_desired() && !it.status.draining);
        let task = tasks.max_by_key(|task| task.created_at_version)?;
        let port = serving_port(service, task, target.port.into())?.try_into().ok()?;
        let scheme = if route.matcher.schemes == Schemes::Http { "http" } else { "https" };
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {host}\r\nX-Forwarded-Proto: {scheme}\r\nUser-Agent: skep-release\r\nAccept: */*\r\n\
             Connection: close\r\n\r\n"
        );
        Some(Page { url: format!("{host}{path}"), request, service, task, port })
    }

    /// The status, or what the task does instead; `None` if its node cannot be asked.
    async fn request(&self, page: &Page<'_>, timeout: Duration) -> Option<Result<u16, &'static str>> {
        let request = TunnelPart { part: Some(Part::Data(page.request.clone().into())) };
        // Many servers take the end of their input for a client that has left.
        let input = stream::iter([Ok(request)]).chain(stream::pending()).boxed();
        let (node, end) = (&page.task.node_id, Some(TunnelEnd::Port(page.port)));
        let open_tunnel = self.broker.open_tunnel(node, page.task.id.clone(), end, input);
        let mut replies = self.clock.timeout(timeout, open_tunnel).await.ok()?.ok()?;
        let read_status = async {
            let mut head = Vec::new();
            while head.len() < STATUS_END {
                match replies.next().await?.ok()?.part? {
                    Part::Data(data) if data.is_empty() => break,
                    Part::Data(data) => head.extend_from_slice(&data),
                    Part::Failed(failure) if failure.exit_code == PORT_REFUSED => break,
                    Part::Failed(_) => return None,
                    _ => {}
                }
            }
            let digits = head.get(..STATUS_END).filter(|it| it.starts_with(b"HTTP/1.")).map(|it| &it[STATUS_END - 3..]);
            Some(digits.and_then(|it| str::from_utf8(it).ok()?.parse().ok()).ok_or("gets no HTTP response"))
        };
        self.clock.timeout(timeout, read_status).await.unwrap_or(Some(Err("times out")))
    }
}

//! Requests the pages of a stack's routes before and after a release, so that a release that answers only errors fails.
//!
//! The requests go straight to a task, so neither DNS, a certificate nor a route's password is in their way.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, stream};
use itertools::Itertools;
use skep_cluster_api::tunnel_part::Part;
use skep_cluster_api::{ReleaseFailure, ReleaseFailureKind, ServiceCheck, ServiceOutcome, TunnelPart};
use skep_cluster_model::env::Clock;
use skep_cluster_model::{PORT_REFUSED, Service, Task, TunnelEnd};
use skep_cluster_store::View;
use skep_routes::{HostMatch, Middleware, PathMatch, Protocol, Resolved, Route, Schemes};

use super::history::is_in_stack;
use crate::logs::LogBroker;
use crate::routes::serving_port;

/// The release starts only after these requests, so a version that hangs must not hold it for long.
const TIMEOUT_BEFORE: Duration = Duration::from_secs(2);
const TIMEOUT_AFTER: Duration = Duration::from_secs(10);
/// Stands for the status of a page that has not answered within [`TIMEOUT_BEFORE`].
const SLOW: u16 = 0;
const TIMES_OUT: &str = "times out";
const PARALLELISM: usize = 16;
const REDIRECTS_MAX: usize = 5;
const HEAD_BYTES_MAX: usize = 64 << 10;
const HEADERS_MAX: usize = 200;

/// The first page of a route, and the task that is asked for it.
struct Page<'a> {
    host: String,
    /// The path as the task gets it.
    path: String,
    scheme: &'static str,
    /// The prefixes of the paths that the task does not get as clients send them. A redirect to one is not followed.
    foreign_paths: Vec<String>,
    service: &'a Service,
    task: &'a Task,
    port: u16,
}

impl Page<'_> {
    fn url(&self) -> String {
        format!("{}{}", self.host, self.path)
    }

    /// The path of a location on the page's host.
    fn path_of<'l>(&self, location: &'l str) -> Option<&'l str> {
        let path = location.strip_prefix(&format!("{}://{}", self.scheme, self.host)).unwrap_or(location);
        let is_own = path.starts_with(&self.path) && !self.foreign_paths.iter().any(|prefix| path.starts_with(prefix));
        Some(path).filter(|_| is_own && !path.starts_with("//") && !path.contains(' '))
    }
}

/// A status, or what happens in place of one.
type Answer = Result<u16, &'static str>;

/// Whether a page that had the status `before` is worse off. A login, a rate limit and 410 are decisions of the application.
fn has_broken(before: u16, after: Answer) -> bool {
    match after {
        Ok(..400 | 401 | 410 | 429) => false,
        Ok(400..500) => (100..400).contains(&before),
        Ok(500..) => true,
        Err(_) => before != SLOW,
    }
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
    /// The status of each page that has one below 500 now.
    pub(crate) async fn list_working(&self) -> BTreeMap<String, u32> {
        let answers = self.request_all(|_| true, TIMEOUT_BEFORE).await.into_iter();
        let status_of =
            |answer: Answer| if answer == Err(TIMES_OUT) { Some(SLOW) } else { answer.ok().filter(|it| *it < 500) };
        answers.filter_map(|(page, answer)| Some((page.url(), status_of(answer?)?.into()))).collect()
    }

    /// Is stalled if one of the pages that had these statuses has broken.
    pub(crate) async fn check(&self, statuses: &BTreeMap<String, u32>) -> ServiceCheck {
        let mut answers = self.request_all(|page| statuses.contains_key(&page.url()), TIMEOUT_AFTER).await.into_iter();
        let failure = answers.find_map(|(page, answer)| {
            let (url, answer) = (page.url(), answer?);
            let before = u16::try_from(*statuses.get(&url)?).ok().filter(|before| has_broken(*before, answer))?;
            let before = if before == SLOW { "was slow".to_owned() } else { format!("had status {before}") };
            let fault = answer.map_or_else(str::to_owned, |status| format!("has status {status}"));
            Some(ReleaseFailure {
                kind: ReleaseFailureKind::RouteRefused.into(),
                service: page.service.name().to_owned(),
                service_id: page.service.id.to_string(),
                task_id: page.task.id.to_string(),
                cause: format!("the page {url} {before} before this release, and now {fault}"),
            })
        });
        let outcome = if failure.is_some() { ServiceOutcome::Stalled } else { ServiceOutcome::Converged };
        ServiceCheck { outcome: outcome.into(), detail: failure, ..ServiceCheck::default() }
    }

    async fn request_all(
        &self,
        is_selected: impl Fn(&Page<'_>) -> bool,
        timeout: Duration,
    ) -> Vec<(Page<'a>, Option<Answer>)> {
        let routes = self.routes.services.iter().flat_map(|service| &service.routes);
        let pages = routes.filter_map(|route| self.page_of(route)).filter(is_selected).unique_by(Page::url);
        let requests = Vec::from_iter(pages.map(|page| async move {
            let status = self.follow(&page, timeout).await;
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
        let routes = self.routes.services.iter().flat_map(|service| &service.routes);
        let inner_paths = routes.filter(|other| other.matcher.host == route.matcher.host).filter_map(|other| {
            match &other.matcher.path {
                PathMatch::Segments(it) | PathMatch::Prefix(it) | PathMatch::Exact(it) => {
                    (it.len() > path.len()).then(|| it.clone())
                }
                PathMatch::Regex(_) => Some(String::new()),
                PathMatch::Any => None,
            }
        });
        let foreign_paths = inner_paths.chain(is_stripped.then(String::new)).collect();
        Some(Page { host: host.clone(), path: path.to_owned(), scheme, foreign_paths, service, task, port })
    }

    /// Requests a page, and follows its redirects. `None` if the task's node cannot be asked.
    async fn follow(&self, page: &Page<'_>, timeout: Duration) -> Option<Answer> {
        let mut path = page.path.clone();
        for _ in 0..=REDIRECTS_MAX {
            let (answer, location) = self.request(page, &path, timeout).await?;
            match location.as_deref().and_then(|location| page.path_of(location)) {
                Some(next_path) => path = next_path.to_owned(),
                None => return Some(answer),
            }
        }
        Some(Err("redirects without end"))
    }

    /// The answer, and the location of a redirect.
    async fn request(&self, page: &Page<'_>, path: &str, timeout: Duration) -> Option<(Answer, Option<String>)> {
        let Page { host, scheme, task, .. } = page;
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {host}\r\nX-Forwarded-Proto: {scheme}\r\nUser-Agent: skep-release\r\nAccept: */*\r\n\
             Connection: close\r\n\r\n"
        );
        // Many servers take the end of their input for a client that has left.
        let input = stream::iter([Ok(TunnelPart { part: Some(Part::Data(request.into())) })]).chain(stream::pending());
        let end = Some(TunnelEnd::Port(page.port));
        let open_tunnel = self.broker.open_tunnel(&task.node_id, task.id.clone(), end, input.boxed());
        let mut replies = self.clock.timeout(timeout, open_tunnel).await.ok()?.ok()?;
        let read_head = async {
            let mut head = Vec::new();
            while head.len() < HEAD_BYTES_MAX {
                match replies.next().await?.ok()?.part? {
                    Part::Data(data) if data.is_empty() => break,
                    Part::Data(data) => head.extend_from_slice(&data),
                    Part::Failed(failure) if failure.exit_code == PORT_REFUSED => break,
                    Part::Failed(_) => return None,
                    _ => {}
                }
                if let Some((status, location)) = parse_head(&head) {
                    return Some((Ok(status), location));
                }
            }
            Some((Err("gets no HTTP response"), None))
        };
        self.clock.timeout(timeout, read_head).await.unwrap_or(Some((Err(TIMES_OUT), None)))
    }
}

/// The status of a complete head, and its location. A redirect that sets a cookie has none, because it may depend on that cookie.
fn parse_head(head: &[u8]) -> Option<(u16, Option<String>)> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let status = response.parse(head).ok().filter(httparse::Status::is_complete).and(response.code)?;
    let header = |name: &str| response.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
    let location = header("location").filter(|_| (300..400).contains(&status) && header("set-cookie").is_none());
    Some((status, location.map(|header| String::from_utf8_lossy(header.value).into_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_has_broken_if_its_status_is_of_a_worse_class_and_no_decision() {
        for (before, after) in
            [(200, Ok(400)), (302, Ok(403)), (200, Ok(404)), (404, Ok(500)), (SLOW, Ok(500)), (401, Err("times out"))]
        {
            assert!(has_broken(before, after), "{before} {after:?}");
        }
        for (before, after) in [(200, 302), (200, 401), (200, 410), (200, 429), (404, 404), (401, 403), (404, 200)] {
            assert!(!has_broken(before, Ok(after)), "{before} {after}");
        }
        assert!(!has_broken(SLOW, Err(TIMES_OUT)));
    }

    #[test]
    fn redirect_that_sets_a_cookie_is_not_followed() {
        let parse = |headers: &str| parse_head(format!("HTTP/1.1 302 Found\r\nLocation: /\r\n{headers}").as_bytes());
        assert_eq!(parse(""), None);
        assert_eq!(parse("\r\n"), Some((302, Some("/".to_owned()))));
        assert_eq!(parse("Set-Cookie: a=b\r\n\r\n"), Some((302, None)));
    }
}

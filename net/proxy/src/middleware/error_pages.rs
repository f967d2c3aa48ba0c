//! Replaces an error response with a page from a service. If the page cannot be fetched, the client gets the original response.

use std::sync::Arc;
use std::time::Duration;

use http::header::{ALLOW, RETRY_AFTER, VARY, WWW_AUTHENTICATE};
use http::{HeaderMap, Request, Response, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::timeout;

use super::{Call, CompileError};
use crate::body::ResponseBody;
use crate::exchange::Exchange;
use crate::forward::forward;
use crate::headers::{is_forwarding_header, remove_where};
use crate::request::path_and_query;
use crate::upstream::{Destination, Upstreams};

const TIMEOUT: Duration = Duration::from_secs(5);
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

pub(crate) struct ErrorPages {
    options: skep_routes::ErrorPages,
    destination: Option<Destination>,
}

/// The parts of the client's request that are reused to request the error page.
pub(crate) struct PageRequest {
    headers: HeaderMap,
    url: String,
}

impl ErrorPages {
    pub(super) fn new(options: &skep_routes::ErrorPages, upstreams: &mut Upstreams) -> Result<Self, CompileError> {
        let destination = options.target.as_ref().map(|target| upstreams.service(target)).transpose()?;
        Ok(Self { options: options.clone(), destination })
    }

    pub(super) fn prepare(call: &Call<'_>) -> PageRequest {
        let (scheme, host) = (call.exchange.origin.scheme.as_str(), call.host.header.to_str().unwrap_or_default());
        let url = format!("{scheme}://{host}{}", path_and_query(&call.head.uri));
        PageRequest { headers: call.head.headers.clone(), url }
    }

    pub(super) async fn apply(
        &self,
        request: PageRequest,
        response: Response<ResponseBody>,
        http_exchange: &Arc<Exchange>,
    ) -> Response<ResponseBody> {
        let status = response.status().as_u16();
        if !self.options.statuses.iter().any(|range| range.contains(&status)) {
            return response;
        }
        // Restart the idle timer, because the original error may have been the idle timeout.
        http_exchange.record_transfer(0, 0);
        // The access log should name the task that failed, not the task that serves the error page.
        let failed_task = http_exchange.progress().task.take();
        let error = http_exchange.progress().error.take();
        let error_page = Box::pin(self.fetch(request, status, http_exchange)).await;
        let failure = error_page.as_ref().err().map(|reason| format!("no error page: {reason}"));
        let mut progress = http_exchange.progress();
        (progress.task, progress.error) =
            (failed_task, error.into_iter().chain(failure).reduce(|a, b| format!("{a}; {b}")));
        drop(progress);
        let Ok(mut error_page) = error_page else { return response };
        // These headers belong to the original status. Without `WWW-Authenticate`, a browser does not ask for a password.
        for name in [WWW_AUTHENTICATE, RETRY_AFTER, ALLOW, VARY] {
            for value in response.headers().get_all(&name) {
                error_page.headers_mut().append(&name, value.clone());
            }
        }
        // The static page's own caching headers would make a CDN serve the error after it has ended, or to other users.
        remove_where(error_page.headers_mut(), |name| {
            controls_caching(name) || matches!(name, "etag" | "last-modified")
        });
        for (name, value) in response.headers().iter().filter(|(name, _)| controls_caching(name.as_str())) {
            error_page.headers_mut().append(name, value.clone());
        }
        error_page
    }

    async fn fetch(
        &self,
        PageRequest { mut headers, url }: PageRequest,
        original_status: u16,
        http_exchange: &Arc<Exchange>,
    ) -> Result<Response<ResponseBody>, CompileError> {
        let destination = self.destination.as_ref().ok_or("its service does not exist")?;
        let status_rewrite = self.options.rewrites.iter().find(|(range, _)| range.contains(&original_status));
        let status = StatusCode::from_u16(status_rewrite.map_or(original_status, |(_, status)| *status))?;
        let path = (self.options.path.replace("{status}", status.as_str()))
            .replace("{originalStatus}", &original_status.to_string())
            .replace("{url}", &utf8_percent_encode(&url, ESCAPED).to_string());
        remove_where(&mut headers, |name| !self.passes_header(name));
        let mut request = Request::default();
        (*request.uri_mut(), *request.headers_mut()) = (path.parse()?, headers);
        let result = timeout(TIMEOUT, forward(request, destination, None, http_exchange)).await;
        let mut error_page =
            result.map_err(|_| "its service did not answer in time")?.map_err(|refusal| refusal.1.trim_end())?;
        if error_page.status().is_informational() {
            return Err("its service has switched protocols".into());
        }
        *error_page.status_mut() = status;
        error_page.extensions_mut().remove::<hyper::ext::ReasonPhrase>();
        Ok(error_page)
    }

    fn passes_header(&self, name: &str) -> bool {
        // Do not forward `Content-Length`, `Expect`, `Range` or `If-*` headers to the error page service. It would wait for a request body,
        // or not send the whole page.
        if matches!(name, "content-length" | "expect" | "range") || name.starts_with("if-") {
            return false;
        }
        let is_listed = |names: &Vec<String>| names.iter().any(|listed_name| listed_name.eq_ignore_ascii_case(name));
        name == "host" || is_forwarding_header(name) || self.options.request_headers.as_ref().is_none_or(is_listed)
    }
}

/// Whether a header controls caching. This includes headers meant only for CDNs, such as `CDN-Cache-Control` (RFC 9213).
fn controls_caching(name: &str) -> bool {
    name.ends_with("cache-control") || matches!(name, "expires" | "surrogate-control")
}

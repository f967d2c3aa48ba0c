//! Middlewares that respond to a request with an HTTP redirect, for example to HTTPS or to a URL rewritten by a regex.

use http::header::LOCATION;
use http::{Method, Response, StatusCode};
use regex::Regex;
use skep_routes::{Redirect, compile_regex};

use super::{Answer, Call, CompileError};
use crate::Scheme;
use crate::body::ResponseBody;
use crate::refusal::{Refusal, respond};
use crate::request::path_and_query;

pub(crate) struct Redirector {
    to: Redirect,
    regex: Option<Regex>,
    is_permanent: bool,
}

impl Redirector {
    pub(super) fn new(target: &Redirect, is_permanent: bool) -> Result<Self, CompileError> {
        let regex = if let Redirect::Regex(rewrite) = target { Some(compile_regex(&rewrite.regex)?) } else { None };
        Ok(Self { to: target.clone(), regex, is_permanent })
    }

    pub(super) fn check(&self, call: &Call<'_>) -> Answer {
        let (scheme, path) = (call.exchange.origin.scheme, path_and_query(&call.head.uri));
        let location = match &self.to {
            Redirect::Https(port) => {
                return (scheme == Scheme::Http).then(|| redirect_to_https(call, *port, self.is_permanent));
            }
            Redirect::Origin(origin) => format!("{origin}{path}"),
            Redirect::Location(location) => location.clone(),
            Redirect::Regex(rewrite) => {
                let url = format!("{}://{}{path}", scheme.as_str(), call.host.header.to_str().ok()?);
                Some(self.regex.as_ref()?.replace_all(&url, &rewrite.replacement).into_owned())
                    .filter(|new_url| *new_url != url)?
            }
        };
        Some(redirect(call, location, self.is_permanent))
    }
}

pub(crate) fn redirect_to_https(call: &Call<'_>, port: Option<u16>, is_permanent: bool) -> Response<ResponseBody> {
    let settings = &call.exchange.connection.state.tables().settings;
    // The client used port 80 but arrived at another port or through a front proxy, so this proxy's own ports are not the public ones.
    let is_port_translated = !call.host.has_port && (settings.http_port != 80 || call.exchange.origin.is_trusted);
    let port = match port.unwrap_or(if is_port_translated { 443 } else { settings.https_port }) {
        443 => String::new(),
        port => format!(":{port}"),
    };
    let (name, path) = (&call.host.name, path_and_query(&call.head.uri));
    let (open_bracket, close_bracket) = if name.contains(':') { ("[", "]") } else { ("", "") };
    redirect(call, format!("https://{open_bracket}{name}{close_bracket}{port}{path}"), is_permanent)
}

fn redirect(call: &Call<'_>, location: String, is_permanent: bool) -> Response<ResponseBody> {
    let Ok(location) = location.try_into() else { return Refusal::BAD_PATH.into() };
    // Clients turn other methods into GET after 301 and 302.
    let status = match (matches!(call.head.method, Method::GET | Method::HEAD), is_permanent) {
        (true, true) => StatusCode::MOVED_PERMANENTLY,
        (true, false) => StatusCode::FOUND,
        (false, true) => StatusCode::PERMANENT_REDIRECT,
        (false, false) => StatusCode::TEMPORARY_REDIRECT,
    };
    let mut response = respond(status, "");
    response.headers_mut().insert(LOCATION, location);
    response
}

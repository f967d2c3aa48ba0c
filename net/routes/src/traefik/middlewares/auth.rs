//! Traefik's `forwardauth` middleware.

use crate::error::{Result, bail};
use crate::traefik::labels::Labels;
use crate::traefik::pattern::go_regex;
use crate::{ForwardAuth, Middleware, TaskTls, values};

pub(super) fn forward_auth(options: &mut Labels) -> Result<Middleware> {
    options.no_effect(&["headerfield"], "the access log has no user names");
    let url = options.required("address", values::url)?;
    let max_body = size_limit(options, "maxbodysize")?.unwrap_or(u64::MAX);
    Ok(Middleware::ForwardAuth(ForwardAuth {
        tls: tls(options, &url)?,
        url: url.text,
        target: None,
        request_headers: options.list("authrequestheaders", values::header_name)?,
        response_headers: options.list("authresponseheaders", values::header_name)?,
        response_headers_regex: options.optional("authresponseheadersregex", go_regex)?,
        response_cookies: options.list("addauthcookiestoresponse", values::cookie_name)?,
        trust_front: options.or_default("trustforwardheader", Labels::flag),
        preserve_method: options.flag("preserverequestmethod")?,
        resolve_location: !options.or_default("preservelocationheader", Labels::flag),
        max_body_bytes: options.flag("forwardbody")?.then_some(max_body),
        max_response_bytes: options.or_default("maxresponsebodysize", size_limit),
        sign_in_url: options.optional("authsigninurl", values::url_text)?,
    }))
}

/// Reads a size limit. A negative size means no limit.
fn size_limit(options: &mut Labels, key: &str) -> Result<Option<u64>> {
    Ok(options.optional(key, values::number::<i64>)?.and_then(|bytes| bytes.try_into().ok()))
}

fn tls(options: &mut Labels, url: &values::Url) -> Result<Option<TaskTls>> {
    options.no_effect(&["tls.caoptional"], "it is an option for servers");
    let skip_verify = options.flag("tls.insecureskipverify")?;
    let roots = options.optional("tls.ca", |text| {
        if !text.contains("-----BEGIN CERTIFICATE-----") {
            bail!("the proxy reads no files: put the certificate itself in a label, in PEM");
        }
        Ok(text.to_owned())
    })?;
    Ok((url.is_https && (skip_verify || roots.is_some())).then(|| TaskTls {
        server_name: url.host.clone(),
        ca_secret: None,
        roots_pem: roots.unwrap_or_default(),
        skip_verify,
    }))
}

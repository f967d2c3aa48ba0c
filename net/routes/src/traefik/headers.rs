//! Traefik's `headers` middleware: custom headers, security headers, CORS and the old redirect to HTTPS.

use super::labels::Labels;
use crate::error::Result;
use crate::{Cors, Headers, Middleware, Redirect, Rewrite, values};

/// The option, and the header and value that it turns on.
const SECURITY_FLAGS: [(&str, &str, &str); 3] = [
    ("framedeny", "x-frame-options", "DENY"),
    ("contenttypenosniff", "x-content-type-options", "nosniff"),
    ("browserxssfilter", "x-xss-protection", "1; mode=block"),
];
/// The option, and the header that gets its value.
const SECURITY_VALUES: [(&str, &str); 8] = [
    ("customframeoptionsvalue", "x-frame-options"),
    ("custombrowserxssvalue", "x-xss-protection"),
    ("contentsecuritypolicy", "content-security-policy"),
    ("contentsecuritypolicyreportonly", "content-security-policy-report-only"),
    ("publickey", "public-key-pins"),
    ("referrerpolicy", "referrer-policy"),
    ("featurepolicy", "feature-policy"),
    ("permissionspolicy", "permissions-policy"),
];

type Pairs = Vec<(String, String)>;

pub(super) fn headers(options: &mut Labels) -> Result<Vec<Middleware>> {
    options.ignore(&["addvaryheader", "forcestsheader", "hostsproxyheaders", "sslproxyheaders"]);
    options.accept_default("isdevelopment", "false");
    options.accept_default("sslforcehost", "false");
    // Of two with the same name, the later one stays.
    let response = security(options)?.into_iter().chain(custom(&options.subtree("customresponseheaders"))?);
    let headers = Headers {
        request: custom(&options.subtree("customrequestheaders"))?,
        response: std::collections::BTreeMap::from_iter(response).into_iter().collect(),
    };
    let headers = (headers != Headers::default()).then_some(Middleware::Headers(headers));
    Ok([cors(options)?, headers, ssl_redirect(options)?].into_iter().flatten().collect())
}

fn custom(labels: &Labels) -> Result<Pairs> {
    labels
        .values
        .iter()
        .map(|(name, value)| values::header(name, value).map_err(|error| labels.error(name, error)))
        .collect()
}

fn security(options: &mut Labels) -> Result<Pairs> {
    let mut headers = Vec::new();
    for (key, name, value) in SECURITY_FLAGS {
        headers.extend(options.flag(key)?.then(|| (name.to_owned(), value.to_owned())));
    }
    for (key, name) in SECURITY_VALUES {
        // A policy is often written over several lines.
        let value = options.optional(key, |text| values::header_value(&text.replace(['\r', '\n'], " ")))?;
        headers.extend(value.map(|value| (name.to_owned(), value)));
    }
    let subdomains = if options.flag("stsincludesubdomains")? { "; includeSubDomains" } else { "" };
    let preload = if options.flag("stspreload")? { "; preload" } else { "" };
    if let Some(seconds @ 1..) = options.optional("stsseconds", values::number::<u64>)? {
        headers.push(("strict-transport-security".to_owned(), format!("max-age={seconds}{subdomains}{preload}")));
    }
    Ok(headers)
}

fn cors(options: &mut Labels) -> Result<Option<Middleware>> {
    let mut cors =
        Cors { origins: options.list("accesscontrolalloworiginlist", values::header_value)?, ..Cors::default() };
    if options.flag("accesscontrolallowcredentials")? {
        cors.response.push(("access-control-allow-credentials".to_owned(), "true".to_owned()));
    }
    let max_age = options.optional("accesscontrolmaxage", values::number::<i64>)?;
    let mut list_header = |name: &str| -> Result<_> {
        let items = options.list(&name.replace('-', ""), values::header_value)?;
        Ok((!items.is_empty()).then(|| (name.to_owned(), items.join(","))))
    };
    cors.response.extend(list_header("access-control-expose-headers")?);
    cors.preflight = cors.response.clone();
    cors.preflight.extend(list_header("access-control-allow-headers")?);
    cors.preflight.extend(list_header("access-control-allow-methods")?);
    cors.preflight.extend(max_age.map(|seconds| ("access-control-max-age".to_owned(), seconds.to_string())));
    Ok((cors != Cors::default()).then_some(Middleware::Cors(cors)))
}

fn ssl_redirect(options: &mut Labels) -> Result<Option<Middleware>> {
    let to = match options.optional("sslhost", |host| values::url(&format!("https://{host}")))? {
        Some(url) => {
            Redirect::Regex(Rewrite { regex: "^http://[^/]*(.*)$".to_owned(), replacement: url.text + "${1}" })
        }
        None => Redirect::Https(None),
    };
    let is_temporary = options.flag("ssltemporaryredirect")?;
    Ok((options.flag("sslredirect")? || is_temporary).then_some(Middleware::Redirect { to, permanent: !is_temporary }))
}

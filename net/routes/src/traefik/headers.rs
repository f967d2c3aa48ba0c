//! Traefik's `headers` middleware: custom headers, security headers, CORS and the old redirect to HTTPS.

use std::collections::BTreeMap;

use super::labels::Labels;
use super::pattern::go_regex;
use crate::error::Result;
use crate::{Cors, Headers, Middleware, Redirect, Rewrite, values};

/// Boolean options of the `headers` middleware, each with the header and value that it turns on.
const SECURITY_FLAGS: [(&str, &str, &str); 3] = [
    ("framedeny", "x-frame-options", "DENY"),
    ("contenttypenosniff", "x-content-type-options", "nosniff"),
    ("browserxssfilter", "x-xss-protection", "1; mode=block"),
];
/// Options of the `headers` middleware, each with the header that gets the option's value.
const SECURITY_VALUES: [(&str, &str); 7] = [
    ("customframeoptionsvalue", "x-frame-options"),
    ("custombrowserxssvalue", "x-xss-protection"),
    ("contentsecuritypolicy", "content-security-policy"),
    ("contentsecuritypolicyreportonly", "content-security-policy-report-only"),
    ("referrerpolicy", "referrer-policy"),
    ("featurepolicy", "feature-policy"),
    ("permissionspolicy", "permissions-policy"),
];

type Pairs = Vec<(String, String)>;

pub(super) fn headers(options: &mut Labels) -> Result<Vec<Middleware>> {
    let https_indicators = options.or_default("sslproxyheaders", |it, key| custom(&it.subtree(key)));
    let (host_filter, redirect) = (allowed_hosts(options)?, ssl_redirect(options)?);
    if redirect.is_some() && !https_indicators.is_empty() {
        options.warn("sslproxyheaders", "sslredirect reads only X-Forwarded-Proto, from --proxy-trusted-from");
    }
    let is_production = !options.flag("isdevelopment")?;
    let mut response_headers = security(options)?;
    let key_pins_header = options.optional("publickey", policy)?.map(|value| ("public-key-pins".to_owned(), value));
    let mut over_https = Vec::from_iter(key_pins_header.filter(|_| is_production));
    let hsts_header = strict_transport_security(options)?.filter(|_| is_production);
    if options.or_default("forcestsheader", Labels::flag) {
        response_headers.extend(hsts_header);
    } else {
        over_https.extend(hsts_header);
    }
    // If two headers have the same name, the later one wins.
    response_headers.extend(custom(&options.subtree("customresponseheaders"))?);
    let headers = Headers {
        request: custom(&options.subtree("customrequestheaders"))?,
        response: BTreeMap::from_iter(response_headers).into_iter().collect(),
    };
    let middlewares = [
        cors(options)?,
        (headers != Headers::default()).then_some(Middleware::Headers(headers)),
        host_filter.filter(|_| is_production),
        redirect.filter(|_| is_production),
        (!over_https.is_empty())
            .then_some(Middleware::HttpsHeaders { response: over_https, indicators: https_indicators }),
    ];
    Ok(middlewares.into_iter().flatten().collect())
}

fn allowed_hosts(options: &mut Labels) -> Result<Option<Middleware>> {
    let hosts = options.list("allowedhosts", values::header_value)?;
    let headers = options.or_default("hostsproxyheaders", |labels, key| labels.list(key, values::header_name));
    Ok((!hosts.is_empty()).then_some(Middleware::AllowedHosts { hosts, headers }))
}

/// Parses the value of a policy header, which is often written over several lines.
fn policy(text: &str) -> Result<String> {
    values::header_value(&text.replace(['\r', '\n'], " "))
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
        let value = options.optional(key, policy)?;
        if value.as_ref().is_some_and(|value| value.contains("$NONCE")) {
            options.warn(key, "$NONCE is not replaced: let the service set this header");
        }
        headers.extend(value.map(|value| (name.to_owned(), value)));
    }
    Ok(headers)
}

fn strict_transport_security(options: &mut Labels) -> Result<Option<(String, String)>> {
    let subdomains_suffix = if options.flag("stsincludesubdomains")? { "; includeSubDomains" } else { "" };
    let preload_suffix = if options.flag("stspreload")? { "; preload" } else { "" };
    let seconds = options.optional("stsseconds", values::number::<u64>)?.filter(|seconds| *seconds > 0);
    Ok(seconds.map(|max_age_seconds| {
        (
            "strict-transport-security".to_owned(),
            format!("max-age={max_age_seconds}{subdomains_suffix}{preload_suffix}"),
        )
    }))
}

fn cors(options: &mut Labels) -> Result<Option<Middleware>> {
    let mut cors = Cors {
        origins: options.list("accesscontrolalloworiginlist", values::header_value)?,
        origin_regexes: options.list("accesscontrolalloworiginlistregex", go_regex)?,
        ..Cors::default()
    };
    if options.flag("accesscontrolallowcredentials")? {
        cors.response.push(("access-control-allow-credentials".to_owned(), "true".to_owned()));
    }
    let max_age = options.optional("accesscontrolmaxage", values::number::<i64>)?;
    let mut read_list_header = |name: &str| -> Result<_> {
        let items = options.list(&name.replace('-', ""), values::header_value)?;
        Ok((!items.is_empty()).then(|| (name.to_owned(), items.join(","))))
    };
    cors.response.extend(read_list_header("access-control-expose-headers")?);
    cors.preflight = cors.response.clone();
    cors.preflight.extend(read_list_header("access-control-allow-headers")?);
    cors.preflight.extend(read_list_header("access-control-allow-methods")?);
    cors.preflight.extend(max_age.map(|seconds| ("access-control-max-age".to_owned(), seconds.to_string())));
    let is_cors_configured = cors != Cors::default();
    if options
        .or_default("addvaryheader", |labels, label_key| labels.optional(label_key, values::boolean))
        .is_some_and(|adds_header| adds_header != is_cors_configured)
    {
        options.warn("addvaryheader", "Vary: Origin is added exactly if another CORS option is set");
    }
    Ok(is_cors_configured.then_some(Middleware::Cors(cors)))
}

fn ssl_redirect(options: &mut Labels) -> Result<Option<Middleware>> {
    options.accept_default("sslforcehost", "false");
    options.no_effect(&["sslforcehost"], "Traefik 3 has dropped it too, in favour of redirectregex");
    let destination = match options.optional("sslhost", |host| values::url(&format!("https://{host}")))? {
        Some(url) => {
            Redirect::Regex(Rewrite { regex: "^http://[^/]*(.*)$".to_owned(), replacement: url.text + "${1}" })
        }
        None => Redirect::Https(None),
    };
    let is_temporary = options.flag("ssltemporaryredirect")?;
    Ok((options.flag("sslredirect")? || is_temporary)
        .then_some(Middleware::Redirect { to: destination, permanent: !is_temporary }))
}

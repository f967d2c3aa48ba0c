//! Traefik's middlewares. The function for a type reads the options that it knows, and the caller refuses the rest.

use super::headers::headers;
use super::labels::{Labels, list, reference};
use super::pattern::go_regex;
use crate::declaration::Definition;
use crate::error::{Result, bail, error};
use crate::htpasswd::Users;
use crate::{BasicAuth, ForwardAuth, Middleware, RateLimit, Redacted, Redirect, Rewrite, values};

/// Reads `traefik.http.middlewares.NAME`.
pub(super) fn definition(labels: Labels) -> Result<Definition> {
    let prefix = labels.prefix.clone();
    let Ok([(kind, mut options)]) = <[_; 1]>::try_from(labels.children()) else {
        bail!("the labels {prefix} define several types of middleware: give each its own name");
    };
    if kind != "chain" {
        return steps(&kind, options).map(Definition::Steps);
    }
    let names = options.required("middlewares", |text| list(text, reference))?;
    options.finish()?;
    Ok(Definition::Chain(names))
}

/// Reads the options of one type of middleware.
pub(super) fn steps(kind: &str, mut labels: Labels) -> Result<Vec<Middleware>> {
    let options = &mut labels;
    let steps = match kind {
        "addprefix" => vec![options.required("prefix", add_prefix)?],
        "basicauth" => vec![basic_auth(options)?],
        "buffering" => Vec::from_iter(buffering(options)?),
        "compress" => Vec::from_iter(compress(options)?),
        "forwardauth" => vec![forward_auth(options)?],
        "headers" => headers(options)?,
        "ipallowlist" | "ipwhitelist" => vec![allow_list(options)?],
        "ratelimit" => Vec::from_iter(rate_limit(options)?),
        "redirectregex" => {
            vec![Middleware::Redirect { to: Redirect::Regex(rewrite(options)?), permanent: options.flag("permanent")? }]
        }
        "redirectscheme" => vec![redirect_scheme(options)?],
        "replacepath" => vec![options.required("path", replace_path)?],
        "replacepathregex" => vec![Middleware::ReplacePath(rewrite(options)?)],
        // The proxy always retries what is safe to retry.
        "retry" => return Ok(Vec::new()),
        "stripprefix" => {
            options.ignore(&["forceslash"]);
            vec![Middleware::StripPrefix(options.required("prefixes", |text| list(text, values::path_prefix))?)]
        }
        _ => Vec::new(),
    };
    labels.finish()?;
    Ok(steps)
}

pub(super) fn add_prefix(text: &str) -> Result<Middleware> {
    Ok(Middleware::AddPrefix(values::path(&format!("/{text}"))?.trim_end_matches('/').to_owned()))
}

pub(super) fn replace_path(text: &str) -> Result<Middleware> {
    Ok(Middleware::ReplacePath(Rewrite {
        regex: "^.*$".to_owned(),
        replacement: values::path(text)?.replace('$', "$$"),
    }))
}

fn rewrite(options: &mut Labels) -> Result<Rewrite> {
    Ok(Rewrite {
        regex: options.required("regex", go_regex)?,
        replacement: options.required("replacement", values::url_text)?,
    })
}

fn basic_auth(options: &mut Labels) -> Result<Middleware> {
    options.optional::<()>("usersfile", |_| {
        bail!("the proxy reads no files: use the label users, or a route with basic-auth=SECRET")
    })?;
    let users = options.required("users", |text| {
        let lines = list(text, |user| Ok(user.to_owned()))?.join("\n");
        Users::parse(lines.as_bytes())?;
        Ok(Redacted(lines))
    })?;
    let realm = options.optional("realm", |text| {
        if text.contains(['"', '\\']) {
            bail!("a realm cannot contain a double quote or a backslash");
        }
        values::header_value(text)
    })?;
    Ok(Middleware::BasicAuth(BasicAuth {
        secret: None,
        users,
        // Browsers have saved their passwords under Traefik's default.
        realm: realm.unwrap_or_else(|| "traefik".to_owned()),
        remove_header: options.flag("removeheader")?,
        user_header: options.optional("headerfield", values::header_name)?,
    }))
}

fn forward_auth(options: &mut Labels) -> Result<Middleware> {
    // The proxy never trusts a client's forwarded headers, and `headerfield` is for Traefik's access log.
    options.ignore(&["trustforwardheader", "headerfield", "maxresponsebodysize", "preservelocationheader"]);
    for key in ["forwardbody", "preserverequestmethod", "tls.insecureskipverify"] {
        options.accept_default(key, "false");
    }
    Ok(Middleware::ForwardAuth(ForwardAuth {
        url: options.required("address", values::url)?.text,
        target: None,
        request_headers: options.list("authrequestheaders", values::header_name)?,
        response_headers: options.list("authresponseheaders", values::header_name)?,
    }))
}

fn allow_list(options: &mut Labels) -> Result<Middleware> {
    options.ignore(&["rejectstatuscode"]);
    options.accept_default("ipstrategy.depth", "0");
    options.required("sourcerange", |text| list(text, values::network)).map(Middleware::Allow)
}

fn buffering(options: &mut Labels) -> Result<Option<Middleware>> {
    options.ignore(&["memrequestbodybytes", "memresponsebodybytes", "retryexpression"]);
    options.accept_default("maxresponsebodybytes", "0");
    Ok(options.optional("maxrequestbodybytes", values::number)?.filter(|bytes| *bytes > 0).map(Middleware::MaxBody))
}

fn compress(options: &mut Labels) -> Result<Option<Middleware>> {
    let is_enabled = options.optional("", values::boolean)?.unwrap_or(true);
    options.ignore(&[
        "excludedcontenttypes",
        "includedcontenttypes",
        "minresponsebodybytes",
        "encodings",
        "defaultencoding",
    ]);
    Ok(is_enabled.then_some(Middleware::Compress))
}

fn rate_limit(options: &mut Labels) -> Result<Option<Middleware>> {
    options.accept_default("sourcecriterion.ipstrategy.depth", "0");
    let period = |text: &str| {
        if values::is_digits(text) { values::milliseconds(&format!("{text}s")) } else { values::milliseconds(text) }
    };
    let limit = RateLimit {
        requests: options.optional("average", values::number)?.unwrap_or(0),
        period_ms: options.optional("period", period)?.filter(|period| *period > 0).unwrap_or(1000),
        burst: options.optional("burst", values::number::<u32>)?.unwrap_or(1).max(1),
    };
    Ok((limit.requests > 0).then_some(Middleware::RateLimit(limit)))
}

fn redirect_scheme(options: &mut Labels) -> Result<Middleware> {
    let https = |scheme: &str| scheme.eq_ignore_ascii_case("https").then_some(());
    options.required("scheme", |scheme| {
        https(scheme).ok_or_else(|| error!("only https is supported: use redirectregex"))
    })?;
    Ok(Middleware::Redirect {
        to: Redirect::Https(options.optional("port", values::port)?),
        permanent: options.flag("permanent")?,
    })
}

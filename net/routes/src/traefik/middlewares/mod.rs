//! Parses Traefik's middlewares. The function for each middleware type reads the options that it knows, and `steps` rejects any that
//! remain.

mod auth;
mod limits;
mod responses;

use super::headers::headers;
use super::labels::{Labels, list, reference};
use super::pattern::go_regex;
use crate::declaration::Definition;
use crate::error::{Result, bail, error};
use crate::htpasswd::Users;
use crate::{BasicAuth, Middleware, Redacted, Redirect, Rewrite, values};

const RETRIES: &str = "the proxy always tries other tasks if a request is safe to repeat, and never after a response";

/// Reads `traefik.http.middlewares.NAME`.
pub(super) fn definition(labels: Labels) -> Result<Definition> {
    let prefix = labels.prefix.clone();
    let Ok([(middleware_type, mut options)]) = <[_; 1]>::try_from(labels.children()) else {
        bail!("the labels {prefix} define several types of middleware: give each its own name");
    };
    if middleware_type != "chain" {
        return steps(&middleware_type, options).map(Definition::Steps);
    }
    let names = options.required("middlewares", |text| list(text, reference))?;
    options.finish()?;
    Ok(Definition::Chain(names))
}

/// Reads the options of one type of middleware.
pub(super) fn steps(middleware_type: &str, mut labels: Labels) -> Result<Vec<Middleware>> {
    let options = &mut labels;
    let middlewares = match middleware_type {
        "addprefix" => vec![options.required("prefix", add_prefix)?],
        "basicauth" => vec![basic_auth(options)?],
        "buffering" => limits::buffering(options)?,
        "compress" => Vec::from_iter(responses::compress(options)?),
        "contenttype" => Vec::from_iter(responses::content_type(options)?),
        "errors" => vec![responses::errors(options)?],
        "forwardauth" => vec![auth::forward_auth(options)?],
        "headers" => headers(options)?,
        "inflightreq" => vec![limits::in_flight(options)?],
        "ipallowlist" | "ipwhitelist" => vec![limits::allow_list(options)?],
        "ratelimit" => Vec::from_iter(limits::rate_limit(options)?),
        "redirectregex" => {
            vec![Middleware::Redirect { to: Redirect::Regex(rewrite(options)?), permanent: options.flag("permanent")? }]
        }
        "redirectscheme" => vec![redirect_scheme(options)?],
        "replacepath" => vec![options.required("path", replace_path)?],
        "replacepathregex" => vec![Middleware::ReplacePath(rewrite(options)?)],
        "retry" => {
            options.warn("", format!("its options have no effect: {RETRIES}"));
            return Ok(Vec::new());
        }
        "stripprefix" => {
            options.accept_default("forceslash", "true");
            options.no_effect(&["forceslash"], "the remaining path always starts with a slash");
            vec![Middleware::StripPrefix(options.required("prefixes", |text| list(text, values::path_prefix))?)]
        }
        "stripprefixregex" => match options.list("regex", go_regex)? {
            regexes if regexes.is_empty() => return Err(options.error("regex", error!("it is missing or empty"))),
            regexes => vec![Middleware::StripPrefixRegex(regexes)],
        },
        "digestauth" => return Err(options.error("", error!("skep has no digest authentication: use basicauth"))),
        "plugin" | "circuitbreaker" | "encodedcharacters" | "grpcweb" | "passtlsclientcert" => {
            let error = error!("this type of middleware is not supported: remove it if the route is safe without it");
            return Err(options.error("", error));
        }
        _ => Vec::new(),
    };
    labels.finish()?;
    Ok(middlewares)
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
        // Use Traefik's default realm, because browsers have saved their passwords under it.
        realm: realm.unwrap_or_else(|| "traefik".to_owned()),
        remove_header: options.flag("removeheader")?,
        user_header: options.optional("headerfield", values::header_name)?,
    }))
}

fn redirect_scheme(options: &mut Labels) -> Result<Middleware> {
    let port = options.optional("port", values::port)?;
    let redirect_target = options.required("scheme", |scheme| match scheme.to_ascii_lowercase().as_str() {
        "https" => Ok(Redirect::Https(port)),
        "http" => {
            let port = port.filter(|port| *port != 80).map(|port| format!(":{port}")).unwrap_or_default();
            Ok(Redirect::Regex(Rewrite {
                regex: r"^https?://(\[[^\]]*\]|[^:/]*)[^/]*".to_owned(),
                replacement: format!("http://${{1}}{port}"),
            }))
        }
        _ => bail!("{scheme:?} is neither https nor http: use redirectregex"),
    })?;
    Ok(Middleware::Redirect { to: redirect_target, permanent: options.flag("permanent")? })
}

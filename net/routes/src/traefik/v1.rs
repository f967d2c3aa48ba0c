//! The labels of Traefik 1: `traefik.port`, `traefik.frontend`, `traefik.backend`, and segments (`traefik.NAME.port`).

use super::expression::{Logic, check_length};
use super::labels::{Labels, list};
use super::middlewares::{add_prefix, replace_path, steps};
use super::pattern::go_regex;
use super::router::Router;
use super::rule::{Rule, Syntax};
use super::services::{container_port, server_scheme, task_tls};
use super::{TraefikConfig, entrypoints};
use crate::declaration::{Backend, HostHeader};
use crate::error::{Result, bail, error};
use crate::{Middleware, Redirect, Rewrite, Schemes, ServiceInput, StickyCookie, Target, values};

/// The key of a label that restricts access, if there is one.
pub(super) fn restriction(labels: &Labels) -> Option<&String> {
    labels.values.keys().find(|key| key.contains("frontend.auth.") || key.contains("frontend.whitelist"))
}

/// Builds one router for each Traefik 1 segment (`traefik.NAME.*`), or a single router if there are no segments. Labels outside the
/// segments are defaults for all segments.
pub(super) fn read(service: &ServiceInput<'_>, mut labels: Labels, config: &TraefikConfig) -> Vec<Router> {
    let is_segment_option =
        |key: &String| matches!(key.split('.').next(), Some("port" | "protocol" | "frontend" | "backend"));
    let has_frontend = |labels: &Labels| labels.values.keys().any(|key| key.starts_with("frontend."));
    let mut default_labels = labels.sibling(labels.prefix.clone());
    default_labels.values = labels.values.extract_if(.., |key, _| is_segment_option(key)).collect();
    let mut segments = labels.children();
    segments.retain(|(_, segment)| segment.values.keys().any(is_segment_option));
    for (_, segment) in &mut segments {
        for (key, value) in &default_labels.values {
            segment.values.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }
    if segments.is_empty() {
        segments.push(("frontend".to_owned(), default_labels));
    }
    segments
        .into_iter()
        .filter(|(_, labels)| has_frontend(labels))
        .map(|(name, labels)| router(service, &name, labels, config))
        .collect()
}

fn router(service: &ServiceInput<'_>, name: &str, mut labels: Labels, config: &TraefikConfig) -> Router {
    let mut frontend_labels = labels.subtree("frontend");
    let mut path_modifiers = Vec::new();
    let mut router = Router::new(name, &mut frontend_labels, |text| rule(text, &mut path_modifiers));
    router.is_v1 = true;
    let passes_host = router.check(frontend_labels.optional("passhostheader", values::boolean)).flatten();
    let host_header = if passes_host == Some(false) { HostHeader::Task } else { HostHeader::Client };
    for middlewares in
        [frontend_steps(frontend_labels), steps("buffering", labels.subtree("backend.buffering")), Ok(path_modifiers)]
    {
        let middlewares = router.check(middlewares).unwrap_or_default();
        router.steps.extend(middlewares);
    }
    router.backend = router.check(backend(service, labels, host_header, config));
    router
}

/// Parses a Traefik 1 frontend rule such as `Host:a,b;PathPrefixStrip:/c`, in which a comma means OR and a semicolon means AND. Conditions
/// that also rewrite the path add a middleware to `path_modifiers`.
fn rule(text: &str, path_modifiers: &mut Vec<Middleware>) -> Result<Rule> {
    check_length(text)?;
    if !text.contains(':') {
        bail!("expected a rule such as Host:example.com");
    }
    let mut rule = Rule::any();
    for part in text.split(';').map(str::trim).filter(|part| !part.is_empty()) {
        match condition(part, path_modifiers) {
            Ok(condition) => rule = rule.and(condition),
            Err(error) => rule.error = rule.error.or(Some(error)),
        }
    }
    // Traefik ignores the order of the modifiers in the rule.
    path_modifiers.sort_by_key(|modifier| match modifier {
        Middleware::StripPrefix(_) => 0,
        Middleware::AddPrefix(_) => 1,
        _ => 2,
    });
    Ok(rule)
}

fn condition(text: &str, path_modifiers: &mut Vec<Middleware>) -> Result<Rule> {
    let (name, value) = text.split_once(':').ok_or_else(|| error!("{text:?} is not MATCHER:VALUE"))?;
    let (name, value) = (name.trim(), value.trim());
    let arguments = list(value, |argument| Ok(argument.to_owned())).unwrap_or_else(|_| vec![String::new()]);
    match name {
        "AddPrefix" => path_modifiers.push(add_prefix(value)?),
        "ReplacePath" => path_modifiers.push(replace_path(value)?),
        "ReplacePathRegex" => {
            let (regex, replacement) =
                value.split_once(' ').ok_or_else(|| error!("write ReplacePathRegex:REGEX REPLACEMENT"))?;
            path_modifiers.push(Middleware::ReplacePath(Rewrite {
                regex: go_regex(regex)?,
                replacement: values::url_text(replacement.trim())?,
            }));
        }
        "PathStrip" | "PathPrefixStrip" => {
            let mut prefixes = list(value, values::path_prefix)?;
            prefixes.sort_by_key(|prefix| std::cmp::Reverse(prefix.len()));
            path_modifiers.push(Middleware::StripPrefix(prefixes));
            return Ok(Rule::condition(name.trim_end_matches("Strip"), &arguments, Syntax::Templates));
        }
        _ => return Ok(Rule::condition(name, &arguments, Syntax::Templates)),
    }
    Ok(Rule::any())
}

/// Converts a Traefik 1 frontend's labels to middlewares. Most of its sections have the same options as the middleware that later replaced
/// them.
fn frontend_steps(mut frontend_labels: Labels) -> Result<Vec<Middleware>> {
    let section_middlewares = |middleware_type: &str, labels: Labels| {
        if labels.is_empty() { Ok(Vec::new()) } else { steps(middleware_type, labels) }
    };
    rename_old_labels(&mut frontend_labels)?;
    frontend_labels.accept_default("passtlscert", "false");
    frontend_labels.accept_default("whitelist.usexforwardedfor", "false");
    frontend_labels.accept_default("ratelimit.extractorfunc", "client.ip");
    let mut middlewares = section_middlewares("ipwhitelist", frontend_labels.subtree("whitelist"))?;
    middlewares.extend(redirect(frontend_labels.subtree("redirect"))?);
    middlewares.extend(section_middlewares("headers", frontend_labels.subtree("headers"))?);
    middlewares.extend(section_middlewares("basicauth", frontend_labels.subtree("auth.basic"))?);
    middlewares.extend(section_middlewares("forwardauth", frontend_labels.subtree("auth.forward"))?);
    for (_, limit) in frontend_labels.subtree("ratelimit.rateset").children() {
        middlewares.extend(steps("ratelimit", limit)?);
    }
    frontend_labels.finish()?;
    Ok(middlewares)
}

fn rename_old_labels(frontend_labels: &mut Labels) -> Result<()> {
    let has_basic_auth = frontend_labels.values.keys().any(|key| key.starts_with("auth.basic"));
    let header_field = if has_basic_auth { "auth.basic.headerfield" } else { "auth.forward.headerfield" };
    for (old_key, new_key) in [
        ("auth.basic", "auth.basic.users"),
        ("whitelistsourcerange", "whitelist.sourcerange"),
        ("auth.headerfield", header_field),
    ] {
        if let Some(value) = frontend_labels.values.remove(old_key)
            && frontend_labels.values.insert(new_key.to_owned(), value).is_some()
        {
            return Err(frontend_labels.error(old_key, error!("{new_key} is set too: remove one")));
        }
    }
    let read_headers = |labels: &mut Labels, key: &str| -> Result<Option<Vec<_>>> {
        labels.optional(key, |text| text.split("||").map(values::header_line).collect())
    };
    for key in ["headers.customrequestheaders", "headers.customresponseheaders", "headers.sslproxyheaders"] {
        let headers = if key == "headers.sslproxyheaders" {
            frontend_labels.or_default(key, read_headers)
        } else {
            read_headers(frontend_labels, key)?
        };
        frontend_labels.values.extend(
            headers.into_iter().flatten().map(|(name, value)| (format!("{key}.{}", name.to_ascii_lowercase()), value)),
        );
    }
    Ok(())
}

fn redirect(mut labels: Labels) -> Result<Vec<Middleware>> {
    let redirect_target = labels.optional("entrypoint", |name| match entrypoints::by_name(name)? {
        Schemes::Https => Ok(Redirect::Https(None)),
        _ => bail!("only a redirect to https is supported"),
    })?;
    if redirect_target.is_none() && labels.values.contains_key("regex") {
        return steps("redirectregex", labels);
    }
    // As in Traefik, a redirect to an entrypoint takes precedence over a regex redirect.
    labels.ignore(&["regex", "replacement"]);
    let is_permanent = labels.flag("permanent")?;
    labels.finish()?;
    Ok(Vec::from_iter(
        redirect_target.map(|redirect_target| Middleware::Redirect { to: redirect_target, permanent: is_permanent }),
    ))
}

fn backend(
    service: &ServiceInput<'_>,
    mut labels: Labels,
    host_header: HostHeader,
    config: &TraefikConfig,
) -> Result<Backend> {
    let port = container_port(service, &mut labels, "port")?;
    let scheme = labels.optional("protocol", server_scheme)?.unwrap_or_default();
    let tls = scheme.has_tls.then(|| task_tls(config, "", None, &mut Labels::default())).transpose();
    let tls = tls.map_err(|error| labels.error("protocol", error))?;
    let mut balancer_labels = labels.subtree("backend.loadbalancer");
    let name = balancer_labels.optional("stickiness.cookiename", values::cookie_name)?;
    let sticky_cookie =
        (balancer_labels.flag("stickiness")? || balancer_labels.flag("sticky")?).then(|| StickyCookie {
            name: name.unwrap_or_else(|| values::default_cookie_name(service.name)),
            attributes: "Path=/; HttpOnly".to_owned(),
        });
    labels.values.remove("backend");
    balancer_labels.no_effect(&["method", "stickiness"], "the proxy has its own balancing and cookie attributes");
    labels.no_effect(&["weight"], "the proxy spreads requests over all tasks");
    labels.no_effect(&["backend.healthcheck"], "give the service a health check of its own");
    labels.not_needed(&["backend.responseforwarding"], "responses are passed on at once");
    labels.finish()?;
    let target = Target { service_id: service.id.to_owned(), port, protocol: scheme.protocol, tls };
    Ok(Backend { target, host: None, sticky: sticky_cookie, host_header })
}

//! Reads Traefik's labels. A label that is not understood may restrict access, so it refuses its router.

mod headers;
mod labels;
mod middlewares;
mod pattern;
mod router;
mod rule;
mod rule_parser;
mod superseded;
mod v1;
mod v2;

use std::collections::HashSet;

use self::labels::Labels;
use self::router::Router;
pub(crate) use self::superseded::SupersededFrontends;
use crate::error::{Result, error};
use crate::{Declaration, ServiceInput, values};

/// Adds what the service's labels declare.
pub(crate) fn read_labels(service: &ServiceInput<'_>, declaration: &mut Declaration) {
    let (mut labels, unique) = collect(service);
    let enabled = labels.values.remove("enable").map_or(Ok(true), |text| values::boolean(&text));
    if labels.is_empty() || enabled == Ok(false) {
        return;
    }
    for protocol in ["tcp", "udp"] {
        for (name, router) in labels.subtree(&format!("{protocol}.routers")).children() {
            let message = format!("{}: TCP and UDP routers are not supported: publish the port instead", router.prefix);
            declaration.problems.push((name.escape_debug().to_string(), message));
        }
    }
    let mut http = labels.subtree("http");
    let mut routers = v2::read(service, &mut http, declaration);
    let mut valid = unique.and(enabled.map_err(|error| labels.error("enable", error)).map(drop));
    if routers.is_empty() && http.values.keys().any(|key| key == "port" || key.starts_with("frontend.")) {
        // A segment of Traefik 1 that is named `http`.
        labels.values.extend(http.values.into_iter().map(|(key, value)| (format!("http.{key}"), value)));
    } else {
        valid = valid.and(http.finish());
    }
    if routers.is_empty() {
        routers = v1::read(service, labels);
    } else if let Some(key) = v1::restriction(&labels) {
        let error = error!(
            "this restriction of Traefik 1 does not apply to traefik.http.routers: give those a middleware for it, or remove it"
        );
        let error = labels.error(key, error);
        if routers.iter().all(|router| router.middleware_names.is_empty()) {
            valid = valid.and(Err(error.clone()));
        }
        declaration.v1_restriction = Some(SupersededFrontends::new(v1::read(service, labels), error));
    }
    if let Err(error) = valid {
        // It cannot be told which router or middleware the label was meant for.
        declaration.refuse(&error);
        routers.iter_mut().for_each(|router| router.fail(error.clone()));
        declaration.middlewares.values_mut().for_each(|definition| *definition = Err(error.clone()));
    }
    let with_tls: HashSet<_> = routers.iter().flat_map(Router::tls_matchers).collect();
    for router in &routers {
        router.add_to(declaration, |matcher| with_tls.contains(matcher));
    }
}

/// The labels below `traefik`, and an error if two keys that differ only in case have different values.
fn collect(service: &ServiceInput<'_>) -> (Labels, Result<()>) {
    let mut labels = Labels { prefix: "traefik".to_owned(), ..Labels::default() };
    let mut unique = Ok(());
    for (key, value) in service.labels {
        let (key, value) = (key.trim().to_ascii_lowercase(), value.trim());
        if let Some(key) = key.strip_prefix("traefik.")
            && labels.values.insert(key.to_owned(), value.to_owned()).is_some_and(|other| other != value)
        {
            unique = Err(labels.error(key, error!("two spellings of this key have different values: remove one")));
        }
    }
    (labels, unique)
}

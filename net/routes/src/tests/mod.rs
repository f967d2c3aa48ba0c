//! Tests through the crate's public interface, and their helpers.

mod htpasswd;
mod middlewares;
mod properties;
mod resolve;
mod spec;
mod traefik;
mod traefik_config;

use std::collections::BTreeMap;

use crate::{Declaration, Route, ServiceInput};

fn resolve(services: &[&Declaration]) -> crate::Resolved {
    crate::resolve(services, &Default::default(), &BTreeMap::new()).0
}

/// The password is `secret`.
const USER: &str = "ann:$apr1$Zx3.k9/Q$M90Z3Nn7jTYtqatdZ4Rfk0";

/// A service whose ID is its name, in the stack before a `_`. Labels are lines without `traefik.`, and `R.`, `M.` and `S.` stand for
/// the HTTP routers, middlewares and services.
fn service(name: &str, routes: &[&str], labels: &str) -> Declaration {
    let label = |line: &str| {
        let (key, value) = line.trim_start().split_once('=')?;
        let key = key.replace("R.", "http.routers.").replace("M.", "http.middlewares.").replace("S.", "http.services.");
        Some((format!("traefik.{key}"), value.to_owned()))
    };
    let mut labels: BTreeMap<_, _> = labels.lines().filter_map(label).collect();
    labels.extend(name.split_once('_').map(|(stack, _)| ("com.docker.stack.namespace".into(), stack.into())));
    let routes: Vec<String> = routes.iter().map(|route| (*route).to_owned()).collect();
    let input = ServiceInput {
        id: name,
        name,
        aliases: Vec::new(),
        labels: &labels,
        routes: &routes,
        published_targets: vec![80],
    };
    Declaration::parse(&input, Some(&Default::default()))
}

fn routes(services: &[&Declaration]) -> Vec<Route> {
    resolve(services).services.into_iter().flat_map(|service| service.routes).collect()
}

#[track_caller]
fn assert_mentions(message: &str, part: &str) {
    assert!(message.contains(part), "{message:?} lacks {part:?}");
}

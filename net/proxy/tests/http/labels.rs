//! Routes from the text that users write, and tasks with a fixed response.

use std::collections::BTreeMap;

use skep_routes::{Declaration, Route, ServiceInput, resolve};

use crate::fixture::{Fixture, accept, write};

/// The routes of the service `web`, beside a service `helper` that is also a Traefik service.
fn declare(routes: &[String], labels: &BTreeMap<String, String>) -> Vec<Route> {
    let parse = |name, routes, labels| {
        let input = ServiceInput { id: name, name, aliases: vec![], labels, routes, published_targets: vec![80] };
        Declaration::parse(&input, Some(&Default::default()))
    };
    let helper = BTreeMap::from([("traefik.http.services.helper.loadbalancer.server.port".into(), "80".into())]);
    let resolved = resolve(
        &[&parse("web", routes, labels), &parse("helper", &[], &helper)],
        &Default::default(),
        &Default::default(),
    )
    .0;
    let routes = Vec::from_iter(resolved.services.into_iter().flat_map(|service| service.routes));
    assert!(matches!(routes[..], [Route { error: None, .. }]), "{routes:?}");
    routes
}

/// `--route a.test:80,OPTIONS`.
pub(crate) fn with_options(options: &str) -> Vec<Route> {
    declare(&[format!("a.test:80,tls=off,{options}")], &BTreeMap::new())
}

/// An HTTP router for `a.test`. Each middleware is its type and its options, separated by spaces.
pub(crate) fn with_middlewares(middlewares: &[&str]) -> Vec<Route> {
    let (mut labels, mut names) = (BTreeMap::new(), Vec::new());
    for middleware in middlewares {
        let (kind, options) = middleware.split_once(' ').unwrap();
        names.push(kind);
        for (key, value) in options.split_whitespace().map(|option| option.split_once('=').unwrap()) {
            labels.insert(format!("traefik.http.middlewares.{kind}.{kind}.{key}"), value.to_owned());
        }
    }
    for (key, value) in [("rule", "Host(`a.test`)"), ("entrypoints", "web"), ("middlewares", &names.join(","))] {
        labels.insert(format!("traefik.http.routers.web.{key}"), value.to_owned());
    }
    declare(&[], &labels)
}

impl Fixture {
    /// The response to a GET of `a.test`, if `service` sends `task_response` after the version, and closes the connection.
    pub(crate) async fn answered_by(&self, service: &str, headers: &str, task_response: &str) -> String {
        let task = self.become_task(service).await;
        let serve = async { write(&mut accept(&task).await.0, format!("HTTP/1.1 {task_response}")).await };
        tokio::join!(self.get("a.test", headers), serve).0
    }
}

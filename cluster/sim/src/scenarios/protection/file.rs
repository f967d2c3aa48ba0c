//! The stack file: a site with an optional `/admin`, and a login service.

use std::collections::BTreeMap;

use skep_cluster_model::testing::replicated;
use skep_cluster_model::{ServiceSpec, UpdateConfig, UpdateFailureAction, UpdateOrder};
use skep_cluster_store::releases::STACK_LABEL;

use crate::{SECOND, World};

pub(super) const PATHS: [&str; 2] = ["/", "/admin"];
/// What may come before the stack's name in its host name.
pub(super) const HOST_PREFIXES: [&str; 2] = ["", "www."];

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Check {
    Allow,
    Login,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Routes {
    /// For each of `PATHS`. `/admin` has a route only if it has a check.
    pub checks: [Option<Check>; 2],
    pub needs_tls: bool,
    pub host_prefix: &'static str,
    /// For each of `PATHS`, whether Traefik's labels declare it.
    pub are_labels: [bool; 2],
}

#[derive(Debug, Clone)]
pub(super) struct File {
    pub version: usize,
    pub routes: Routes,
    pub update: UpdateConfig,
}

pub(super) fn pick<T: Copy>(world: &World, choices: &[T]) -> T {
    choices[world.below(choices.len())]
}

impl Routes {
    pub(super) fn random(world: &World) -> Self {
        let checks = PATHS.map(|_| pick(world, &[None, None, Some(Check::Allow), Some(Check::Login)]));
        let are_labels = pick(world, &[[false; 2], [true; 2], [false, true]]);
        let host_prefix = HOST_PREFIXES[usize::from(world.below(4) == 0)];
        Self { checks, host_prefix, needs_tls: are_labels[0] || world.below(3) > 0, are_labels }
    }

    pub(super) fn write(&self, stack: &str, spec: &mut ServiceSpec) {
        let (labels, host) = (&mut spec.annotations.labels, format!("{}{stack}.internal", self.host_prefix));
        (*labels, spec.routes) = (BTreeMap::from([(STACK_LABEL.to_owned(), stack.to_owned())]), Vec::new());
        let mut label = |key: &str, value: &str| labels.insert(format!("traefik.http.{key}"), value.to_owned());
        for (index, (path, check)) in PATHS.into_iter().zip(self.checks).enumerate() {
            if index > 0 && check.is_none() {
                continue;
            }
            if !self.are_labels[index] {
                let option = check.map_or("", |it| {
                    if it == Check::Allow { ",allow=10.0.0.0/8" } else { ",forward-auth=http://auth:80/" }
                });
                spec.routes.push(format!("{host}{path}:80{option}{}", if self.needs_tls { "" } else { ",tls=off" }));
                continue;
            }
            let router = format!("routers.{stack}{index}");
            label(&format!("{router}.rule"), &format!("Host(`{host}`) && PathPrefix(`{path}`)"));
            label(&format!("{router}.tls"), "true");
            label(&format!("services.{stack}.loadbalancer.server.port"), "80");
            if let Some(check) = check {
                label(&format!("{router}.middlewares"), if check == Check::Allow { "office" } else { "login" });
            }
        }
    }
}

impl File {
    pub(super) fn random(world: &World, version: usize) -> Self {
        let update = UpdateConfig {
            parallelism: 1,
            delay_ns: pick(world, &[0, 8 * SECOND]),
            order: pick(world, &[UpdateOrder::StopFirst, UpdateOrder::StartFirst]),
            failure_action: pick(world, &[UpdateFailureAction::Pause, UpdateFailureAction::Rollback]),
            ..UpdateConfig::default()
        };
        Self { version, routes: Routes::random(world), update }
    }

    pub(super) fn image(&self, stack: &str, service: &str) -> String {
        format!("{stack}-{service}:{}", self.version)
    }

    pub(super) fn specs(&self, stack: &str) -> [ServiceSpec; 3] {
        let service = |name: &str, replicas, image: &str| {
            let mut spec = replicated(replicas, image);
            spec.annotations.name = format!("{stack}_{name}");
            spec.annotations.labels.insert(STACK_LABEL.to_owned(), stack.to_owned());
            spec
        };
        let mut web = ServiceSpec { update: Some(self.update), ..service("web", 2, &self.image(stack, "web")) };
        web.rollback = Some(UpdateConfig { parallelism: 1, delay_ns: 12 * SECOND, ..UpdateConfig::default() });
        self.routes.write(stack, &mut web);
        let mut auth = service("auth", 1, "auth");
        let middlewares =
            [("office.ipallowlist.sourcerange", "10.0.0.0/8"), ("login.forwardauth.address", "http://auth:80/")];
        auth.annotations
            .labels
            .extend(middlewares.map(|(key, value)| (format!("traefik.http.middlewares.{key}"), value.to_owned())));
        [auth, web, service("worker", 1, &self.image(stack, "worker"))]
    }
}

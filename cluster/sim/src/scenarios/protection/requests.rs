//! A stranger's requests, routed by the table and the backends that the proxies get. It shares no code with the comparison of tables.

use skep_cluster_manager::routes::serving_port;
use skep_cluster_store::View;
use skep_routes::{HostMatch, Middleware, PathMatch, Resolved, Route, Schemes};

/// What a request without credentials, from outside the allow lists, meets.
pub(super) enum Outcome {
    Refused,
    /// The login service of this name decides.
    Login(String),
    /// The request may reach the tasks with these images.
    Reaches(Vec<String>),
}

pub(super) fn send(view: &View, table: &Resolved, host: &str, path: &str, scheme: Schemes) -> Outcome {
    let serves = |route: &Route| [scheme, Schemes::Both].contains(&route.matcher.schemes);
    let matches = |route: &&Route| {
        let has_path = match &route.matcher.path {
            PathMatch::Any => true,
            PathMatch::Segments(prefix) | PathMatch::Prefix(prefix) => path.starts_with(prefix),
            other => unreachable!("{other:?}"),
        };
        has_path && route.matcher.host == HostMatch::Exact(host.to_owned())
    };
    let routes = table.services.iter().flat_map(|service| &service.routes).filter(matches);
    let route = routes.max_by_key(|route| (route.matcher.precedence(), serves(route)));
    let Some(route) = route.filter(|route| route.error.is_none() && serves(route)) else { return Outcome::Refused };
    for step in &route.middlewares {
        match step {
            Middleware::Redirect { .. } if scheme == Schemes::Https => {}
            Middleware::ForwardAuth(auth) => {
                return Outcome::Login(
                    view.services()[auth.target.as_ref().unwrap().service_id.as_str()].name().to_owned(),
                );
            }
            _ => return Outcome::Refused,
        }
    }
    let service = &view.services()[route.target.as_ref().unwrap().service_id.as_str()];
    let tasks = view
        .tasks_of_service(&service.id)
        .filter(|it| it.is_running_as_desired() && serving_port(service, it, 80).is_some());
    Outcome::Reaches(tasks.map(|task| task.spec.container.image.clone()).collect())
}

//! Converts `x-skep.routes` to a service's routes, and finds misplaced Traefik labels. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use skep_compose::Project;
use skep_compose::extensions::{KEY, Route};
use skep_routes::RouteSpec;

use crate::docker::service::ServiceSpec;
use crate::error::Result;
use crate::host::compose::shared::invalid_project_error;

/// Validates the routes of a project without contacting the swarm.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`], with the line of an invalid or duplicate route.
pub fn validate_routes(project: &Project) -> Result<()> {
    routes_by_service(project).map(drop)
}

/// The routes by service key. A secret that the project declares gets its name in the swarm; other names stay.
pub(super) fn routes_by_service(project: &Project) -> Result<BTreeMap<&str, Vec<RouteSpec>>> {
    let (mut routes, mut route_owners) = (BTreeMap::<&str, Vec<RouteSpec>>::new(), BTreeMap::new());
    for (key, service) in &project.services {
        for (index, route) in service.extensions.routes.iter().enumerate() {
            let route_error = |reason: String| {
                invalid_project_error(project.key_error(&["services", key, KEY, "routes", &index.to_string()], reason))
            };
            let parsed_route = match route {
                Route::Short(text) => text.parse(),
                Route::Long(options) => RouteSpec::from_options(&options.pairs()),
            };
            let mut route = parsed_route.map_err(|error| route_error(error.to_string()))?;
            if let Some(owning_service) = route_owners.insert(route.name(), key) {
                return Err(route_error(format!(
                    "service {owning_service} already has the route {}: remove one",
                    route.name()
                )));
            }
            route.rename_secrets(|name| project.secrets.get(name).map_or(name, |secret| &secret.name).to_owned());
            routes.entry(key).or_default().push(route);
        }
    }
    Ok(routes)
}

/// The names of the secrets that a service's routes use.
pub(super) fn route_secrets(spec: &ServiceSpec) -> BTreeSet<String> {
    let routes = spec.routes.iter().flatten().filter_map(|route| route.parse::<RouteSpec>().ok());
    routes.flat_map(|route| route.secrets()).collect()
}

/// Refuses a middleware among the labels of containers, if the service has a router that would be served without it.
pub(super) fn check_misplaced_middlewares(project: &Project) -> Result<()> {
    for (key, service) in &project.services {
        let Some(deploy) =
            service.deploy.as_ref().filter(|it| it.labels.keys().any(|name| name.starts_with("traefik.")))
        else {
            continue;
        };
        let is_lost = |name: &&String| {
            name.starts_with("traefik.") && name.ends_with(".middlewares") && !deploy.labels.contains_key(*name)
        };
        if let Some(name) = service.labels.keys().find(is_lost) {
            let message = format!("the proxy does not read the labels of containers: move {name} to deploy.labels");
            return Err(invalid_project_error(project.key_error(&["services", key, "labels"], message)));
        }
    }
    Ok(())
}

/// One warning for each service with Traefik labels that only its containers get.
pub(super) fn misplaced_label_warnings(project: &Project) -> Vec<String> {
    const IGNORED: &str = "the proxy does not read Traefik labels of containers: move them to deploy.labels";
    let mislabeled_services = project.services.iter().filter(|(_, service)| {
        service.labels.iter().any(|(name, value)| {
            let is_opt_out = name == "traefik.enable" && value == "false";
            let is_also_deploy_label = service.deploy.as_ref().is_some_and(|deploy| deploy.labels.contains_key(name));
            name.starts_with("traefik.") && !is_opt_out && !is_also_deploy_label
        })
    });
    mislabeled_services.map(|(key, _)| project.warning(&["services", key, "labels"], IGNORED).to_string()).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::host::compose::fixture::project;
    use crate::swarm::blobs::BlobKind;
    use crate::swarm::stacks::desired::build_desired_stack;

    fn with_routes(routes: &[&str]) -> Project {
        project(&format!(
            "secrets: {{users: {{content: a}}, cert: {{external: true, name: wildcard}}}}\n\
             services:\n  web:\n    image: i\n    x-skep:\n      routes:\n      - {}\n",
            routes.join("\n      - ")
        ))
    }

    #[test]
    fn compose_route_mapping_and_string_forms_are_equivalent() {
        let parse = |route: &str| routes_by_service(&with_routes(&[route])).unwrap()["web"][0].to_string();
        for (mapping, text) in [
            (
                "target: 80, sticky: true, compress: true, https-redirect: false",
                "a:80,sticky,compress,https-redirect=false",
            ),
            ("target: 80, sticky: false, compress: false, permanent: false, strip-prefix: false", "a:80"),
            ("target: 80, sticky: id, protocol: h2c, tls: off", "a:80,sticky=id,protocol=h2c,tls=off"),
            ("target: 80, path: /p, strip-prefix: yes, idle-timeout: 5m", "a/p:80,strip-prefix,idle-timeout=5m"),
            (
                "target: 80, allow: [10.0.0.0/8, 'fd00::/8'], max-body: 1024",
                "a:80,allow=10.0.0.0/8,allow=fd00::/8,max-body=1024",
            ),
            ("target: 80, rate-limit: 5/s, rate-burst: 9", "a:80,rate-limit=5/s,rate-burst=9"),
            ("target: 80, header: 'A:b,c', request-header: ['D:e']", "a:80,\"header=A:b,c\",request-header=D:e"),
            (
                "target: 80, forward-auth: 'http://b', forward-auth-header: U",
                "a:80,forward-auth=http://b,forward-auth-header=U",
            ),
            ("redirect: 'https://b', permanent: true", "host=a,redirect=https://b,permanent"),
        ] {
            assert_eq!(parse(&format!("{{host: a, {mapping}}}")), parse(text));
        }
    }

    #[test]
    fn compose_routes_refer_to_declared_secrets_by_key() {
        let routes = ["a:80,basic-auth=users,tls=secret:cert", "{host: b, target: 80, basic-auth: other}"];
        let stack = build_desired_stack(&with_routes(&routes)).unwrap();
        assert_eq!(Vec::from_iter(route_secrets(&stack.services[0])), ["app_users", "other", "wildcard"]);
        assert_eq!(stack.secrets_and_configs[0].1.name.as_deref(), Some("app_users"));
        assert_eq!(stack.external_blobs, [(BlobKind::Secret, "wildcard".to_owned())]);
    }

    #[test]
    fn invalid_and_duplicate_compose_routes_are_rejected_with_line_number() {
        for (route, expected) in [("b:80,compres", "compres"), ("{host: A, target: 81}", "already has the route a")] {
            let error = validate_routes(&with_routes(&["a:80", route])).unwrap_err().to_string();
            assert!(error.starts_with("/p/compose.yaml:8: ") && error.contains(expected), "{error}");
        }
    }

    #[test]
    fn traefik_labels_of_containers_get_a_warning() {
        let warnings = misplaced_label_warnings(&project(
            "services:\n  a: {image: i, labels: [traefik.enable=true]}\n  b: {image: i, labels: [traefik.enable=false]}\n  \
             c: {image: i, labels: [traefik.enable=true], deploy: {labels: [traefik.enable=true]}}\n",
        ));
        assert!(matches!(&warnings[..], [only] if only.starts_with("/p/compose.yaml:2: ")), "{warnings:?}");
    }
}

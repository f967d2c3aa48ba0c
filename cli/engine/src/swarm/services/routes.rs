//! Adds routes to a service and removes them.

use skep_cluster_api::ServiceSpec;
use skep_routes::{RouteSpec, Severity, Tls};

use super::edit::{Change, upsert_in_place};
use crate::client::Swarm;
use crate::convert::routes::{resolve_own_routes, route_name, to_canonical_routes};
use crate::convert::service_to_docker::to_docker_spec;
use crate::docker::service as docker;
use crate::error::{Error, Result};

impl Swarm {
    /// Whether Traefik's labels declare routes in this swarm.
    pub(crate) async fn reads_traefik_labels(&self) -> Result<bool> {
        Ok(self
            .fetch_cluster_object()
            .await?
            .spec
            .and_then(|spec| spec.proxy)
            .is_some_and(|proxy| proxy.traefik_labels))
    }

    /// Warns if a service gains a route that the swarm's settings keep from being served.
    pub(super) async fn route_warning(
        &self,
        previous_spec: &ServiceSpec,
        spec: &ServiceSpec,
    ) -> Result<Option<String>> {
        let has_new_route = spec.routes.iter().any(|route| !previous_spec.routes.contains(route));
        let [previous_spec, spec] = [previous_spec, spec].map(|spec| to_docker_spec(Some(spec)));
        let count_routes =
            |spec| resolve_own_routes(spec, true).services.iter().map(|it| it.routes.len()).sum::<usize>();
        if !has_new_route
            && (previous_spec.labels == spec.labels || count_routes(&spec) <= count_routes(&previous_spec))
        {
            return Ok(None);
        }
        let proxy = self.fetch_cluster_object().await?.spec.and_then(|spec| spec.proxy).unwrap_or_default();
        if !has_new_route && !proxy.traefik_labels {
            return Ok(None);
        }
        if !proxy.enabled {
            return Ok(Some("the proxy is off, so no route is served: run `skep swarm update --proxy on`".to_owned()));
        }
        let certificates = resolve_own_routes(&spec, proxy.traefik_labels).certificates;
        let acme_without_email =
            certificates.into_iter().find(|(_, tls)| *tls == Tls::Acme && proxy.acme_email.is_empty());
        Ok(acme_without_email.map(|(host, _)| {
            format!(
                "ACME is off, so no certificate is ordered for {host}: run `skep swarm update --acme-email ADDRESS`"
            )
        }))
    }

    /// Warns about each Traefik router in these services' labels that skep will not serve, and each label that works differently than in
    /// Traefik.
    pub(crate) async fn label_warnings(
        &self,
        specs: &[&docker::ServiceSpec],
        pruned_services: &[&str],
    ) -> Result<Vec<String>> {
        let differences = self.preview_labels(specs, pruned_services).await?.unwrap_or_default().differences;
        let is_requested = |name: &String| specs.iter().any(|spec| spec.name.as_ref() == Some(name));
        let relevant_differences = differences.iter().filter(|route_difference| {
            route_difference.severity > Severity::Note && is_requested(&route_difference.service_id)
        });
        let warnings = relevant_differences.map(|difference| {
            let effect_suffix = if difference.severity == Severity::Refused { " is not served" } else { "" };
            format!("service {}: {}{effect_suffix}: {}", difference.service_id, difference.subject, difference.message)
        });
        Ok(warnings.collect())
    }

    /// Returns the `label_warnings` of one service, if its labels change.
    pub(super) async fn changed_label_warnings(
        &self,
        previous_spec: Option<&ServiceSpec>,
        spec: &ServiceSpec,
    ) -> Result<Vec<String>> {
        if previous_spec.is_some_and(|previous_spec| previous_spec.annotations == spec.annotations) {
            return Ok(Vec::new());
        }
        let mut spec = to_docker_spec(Some(spec));
        spec.name = spec.name.filter(|name| !name.is_empty()).or_else(|| Some("unnamed".to_owned()));
        self.label_warnings(&[&spec], &[]).await
    }
}

/// Adds and removes routes. Unlike with other settings, a removal that matches nothing is an error, because a mistyped name would leave the
/// route public.
pub(super) fn edit_routes(routes: &mut Vec<String>, change: &Change<String, String>) -> Result<()> {
    let route_names = |routes: &[String]| routes.iter().map(|route| route_name(route)).collect::<Vec<_>>();
    let (existing_names, removed_names) = (route_names(routes), route_names(&change.removed));
    if let Some(unknown_name) = removed_names.iter().find(|name| !existing_names.contains(name)) {
        let existing_description = if existing_names.is_empty() {
            "no routes; those from Traefik's labels go with --label-rm".to_owned()
        } else {
            format!("only {}", existing_names.join(", "))
        };
        return Err(Error::bad_argument(format!(
            "cannot remove route {unknown_name:?}: the service's spec has {existing_description}"
        )));
    }
    routes.retain(|route| !removed_names.contains(&route_name(route)));
    let added = to_canonical_routes(&change.added)?;
    let protection = |route: &String| route.parse::<RouteSpec>().map(|route| route.protection()).unwrap_or_default();
    for (old, new) in routes.iter().flat_map(|old| added.iter().map(move |new| (old, new))) {
        let (name, omitted) = (route_name(old), protection(old).omitted_by(&protection(new)));
        if name == route_name(new) && !omitted.is_empty() {
            return Err(Error::conflict(format!(
                "route {name} would lose {omitted}: repeat that option, or add --route-rm {name} to drop it"
            )));
        }
    }
    upsert_in_place(routes, added, |old, new| route_name(old) == route_name(new));
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn routes_are_replaced_and_removed_by_host_and_path() {
        let list = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let edit = |removed: &str, added: &str| {
            let mut routes = list("a:80 a/api:90");
            match edit_routes(&mut routes, &Change { removed: list(removed), added: list(added) }) {
                Ok(()) => routes.join(" "),
                Err(error) => error.to_string(),
            }
        };
        assert_eq!(edit("", "b:80 host=A,target=81"), "a:81 a/api:90 b:80");
        assert_eq!(edit("A", ""), "a/api:90");
        let mut routes = list("a:80,basic-auth=users,allow=10.0.0.0/8");
        let mut replace =
            |removed, added| edit_routes(&mut routes, &Change { removed: list(removed), added: list(added) });
        assert!(
            replace("", "a:80,compress,allow=10.0.0.0/8")
                .unwrap_err()
                .to_string()
                .contains("would lose basic-auth=users:")
        );
        replace("", "a:81,basic-auth=others,allow=10.1.0.0/16").unwrap();
        replace("a", "a:80").unwrap();
        assert_eq!(edit("a/api:90", ""), "a:80");
        assert_eq!(edit("b", ""), "cannot remove route \"b\": the service's spec has only a, a/api");
        assert_eq!(edit("", "b:80 b:81"), "duplicate route b: remove one");
    }
}

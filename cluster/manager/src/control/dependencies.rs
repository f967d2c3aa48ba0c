//! Validates start-order dependencies between services and rejects cycles.

use std::collections::BTreeSet;

use skep_cluster_model::error::Error;
use skep_cluster_model::{Dependency, DependencyCondition, Service, ServiceSpec};
use skep_cluster_store::View;

use super::refs;

/// Validates the service's dependencies and normalizes them to service names. `service_id` is the service's ID on an update. A
/// dependency that was removed since it was added does not block other changes.
///
/// # Errors
/// If a dependency does not exist, is listed twice, can never meet its condition, or forms a cycle.
pub(super) fn resolve_dependencies(view: &View, spec: &mut ServiceSpec, service_id: Option<&str>) -> Result<(), Error> {
    let name = spec.annotations.name.clone();
    let stored_dependencies =
        service_id.and_then(|id| view.services().get(id)).map_or(&[][..], |service| service.spec.after.as_slice());
    let mut seen_names = BTreeSet::new();
    for dependency in &mut spec.after {
        if dependency.service != name {
            match refs::resolve_service(view, &dependency.service) {
                Ok(required_service) => check_dependency(&required_service, dependency)?,
                Err(_) if stored_dependencies.iter().any(|existing| existing.service == dependency.service) => {}
                Err(error) => return Err(error),
            }
        }
        if dependency.service == name {
            return Err(Error::bad_argument(format!("service {name} cannot wait for itself")));
        }
        if !seen_names.insert(dependency.service.clone()) {
            return Err(Error::bad_argument(format!(
                "service {name} lists service {} as a dependency twice",
                dependency.service
            )));
        }
    }
    match find_dependency_cycle(view, &name, &spec.after) {
        Some(names) => Err(Error::bad_argument(format!(
            "service {name} cannot wait for service {}: {}",
            names.first().copied().unwrap_or_default(),
            names.windows(2).map(|pair| format!("{} waits for {}", pair[0], pair[1])).collect::<Vec<_>>().join(", ")
        ))),
        None => Ok(()),
    }
}

fn check_dependency(required_service: &Service, dependency: &mut Dependency) -> Result<(), Error> {
    if dependency.condition() == DependencyCondition::Completed && !required_service.spec.mode.is_job() {
        return Err(Error::bad_argument(format!(
            "service {} is not a job and never completes: wait until it is started or healthy",
            required_service.name()
        )));
    }
    required_service.name().clone_into(&mut dependency.service);
    Ok(())
}

/// The dependency path from one of these services back to `name`, if any depends on it transitively.
fn find_dependency_cycle<'a>(view: &'a View, name: &'a str, dependencies: &'a [Dependency]) -> Option<Vec<&'a str>> {
    let dependencies_of = |name: &'a str| {
        let service = view.services_named(name).find(|service| !service.pending_delete);
        service.map_or(&[][..], |service| service.spec.after.as_slice())
    };
    let mut paths: Vec<Vec<&str>> = dependencies.iter().map(|dependency| vec![dependency.service.as_str()]).collect();
    let mut visited_services = BTreeSet::new();
    while let Some(path) = paths.pop() {
        let last_service = path.last().copied().unwrap_or_default();
        if last_service == name {
            return Some(path);
        }
        if visited_services.insert(last_service) {
            let next_dependencies = dependencies_of(last_service);
            paths.extend(
                next_dependencies
                    .iter()
                    .map(|dependency| path.iter().copied().chain([dependency.service.as_str()]).collect()),
            );
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::StoreTransaction;
    use skep_cluster_model::{Annotations, Mode};
    use skep_cluster_store::create;

    use super::*;

    fn spec(name: &str, after: &[&str]) -> ServiceSpec {
        let annotations = Annotations { name: name.into(), ..Annotations::default() };
        let after = after.iter().map(|service| Dependency { service: (*service).into(), ..Dependency::default() });
        ServiceSpec { annotations, after: after.collect(), ..ServiceSpec::default() }
    }

    fn view(specs: &[(&str, &[&str])]) -> View {
        let service = |(name, after): &(&str, &[&str])| Service {
            id: format!("id-{name}").into(),
            spec: spec(name, after),
            ..Service::default()
        };
        let mut view = View::default();
        let actions = specs.iter().map(|entry| create(service(entry))).collect();
        view.apply_transaction(&StoreTransaction { actions, time_ns: 1, ..Default::default() }, 1).unwrap();
        view
    }

    fn settled(view: &View, mut spec: ServiceSpec) -> Result<Vec<String>, String> {
        let service_id = format!("id-{}", spec.annotations.name);
        resolve_dependencies(view, &mut spec, Some(&service_id)).map_err(|error| error.message().to_owned())?;
        Ok(spec.after.into_iter().map(|before| before.service).collect())
    }

    #[test]
    fn service_dependencies_resolve_to_names_and_cycles_are_rejected() {
        let view = view(&[("db", &[]), ("cache", &["db"]), ("web", &["cache", "gone"])]);
        let check = |name: &str, after: &[&str]| settled(&view, spec(name, after));
        assert_eq!(check("web", &["id-db", "cache"]), Ok(vec!["db".into(), "cache".into()]));
        assert_eq!(check("web", &["gone"]), Ok(vec!["gone".into()]), "it was there once");
        assert_eq!(check("db", &["gone"]), Err("service gone not found".into()));
        assert_eq!(check("db", &["id-db"]), Err("service db cannot wait for itself".into()));
        assert_eq!(check("web", &["db", "id-db"]), Err("service web lists service db as a dependency twice".into()));
        let message = "service db cannot wait for service web: web waits for cache, cache waits for db";
        assert_eq!(check("db", &["web"]), Err(message.into()));
        // A new service with the removed service's name would also form a cycle.
        assert!(check("gone", &["web"]).is_err());
    }

    #[test]
    fn completed_dependency_condition_requires_job() {
        let view = view(&[("db", &[])]);
        let mut dependent = spec("web", &["db"]);
        dependent.after[0].set_condition(DependencyCondition::Completed);
        assert!(settled(&view, dependent.clone()).unwrap_err().contains("is not a job"));
        let mut job = Service::clone(&view.services()["id-db"]);
        job.spec.mode = Mode::GlobalJob;
        let mut view = view;
        let actions = vec![skep_cluster_store::update(job)];
        view.apply_transaction(&StoreTransaction { actions, time_ns: 1, ..Default::default() }, 2).unwrap();
        assert!(settled(&view, dependent).is_ok());
    }
}

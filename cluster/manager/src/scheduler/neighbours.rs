//! Service affinity and anti-affinity: resolves hard constraints and weighted preferences to service IDs.

use skep_cluster_model::constraints::{self, Constraint};
use skep_cluster_model::{Service, ServiceId, Task};
use skep_cluster_store::{ServiceGroup, View};

/// The affinity constraints of all services in the swarm.
pub(super) struct AffinityRules<'a> {
    /// The snapshot of the swarm state from which the affinity rules were read.
    pub view: &'a View,
    all: Vec<(&'a Service, Constraint)>,
}

/// Services that a node must, or must not, have tasks of.
#[derive(Debug)]
pub(super) struct AffinityConstraint {
    /// The constraint as the user wrote it.
    pub text: String,
    /// The services that the affinity constraint matches; a task of any one of them counts.
    pub services: Vec<ServiceId>,
    /// True for affinity, false for anti-affinity.
    pub is_affinity: bool,
}

/// A preference for nodes that run a service, weighted in number of tasks.
#[derive(Debug)]
pub(super) struct AffinityPreference {
    /// The services that the affinity preference matches; a task of any one of them counts.
    pub services: Vec<ServiceId>,
    /// The preference's weight. A negative weight avoids nodes that run the matching services.
    pub weight: i64,
}

impl<'a> AffinityRules<'a> {
    /// Collects the affinity constraints of all services.
    pub(super) fn new(view: &'a View) -> Self {
        let service_rules = |service: &'a Service| {
            let rules = constraints::parse_stored_constraints(&service.spec.task.placement.constraints);
            rules.into_iter().filter(Constraint::is_service_constraint).map(move |rule| (service, rule))
        };
        let services_with_affinity = view.services_in_group(&ServiceGroup::WithAffinity).filter(|s| !s.pending_delete);
        let all_rules = services_with_affinity.flat_map(|s| service_rules(s)).collect();
        Self { view, all: all_rules }
    }

    /// A task's own affinity constraints, plus other services' anti-affinity to it: anti-affinity is symmetric.
    pub(super) fn constraints_for(&self, task: &Task, task_constraints: &[Constraint]) -> Vec<AffinityConstraint> {
        let mut affinity_constraints = Vec::new();
        for rule in task_constraints.iter().filter(|rule| rule.is_service_constraint()) {
            let mut is_affinity = false;
            let mut services = Vec::new();
            for service in self.live_services() {
                if let Some((is_match, must_colocate)) = rule.service_affinity(service) {
                    is_affinity = must_colocate;
                    services.extend(is_match.then(|| service.id.clone()));
                }
            }
            affinity_constraints.push(AffinityConstraint { text: rule.text().to_owned(), services, is_affinity });
        }
        let Some(service) = self.view.services().get(&task.service_id) else { return affinity_constraints };
        for (other_service, rule) in self.all.iter().filter(|(other_service, _)| other_service.id != service.id) {
            if rule.service_affinity(service) == Some((true, false)) {
                let text = format!("{} of service {}", rule.text(), other_service.name());
                affinity_constraints.push(AffinityConstraint {
                    text,
                    services: vec![other_service.id.clone()],
                    is_affinity: false,
                });
            }
        }
        affinity_constraints
    }

    /// The other services with a required or preferred affinity to this one.
    pub(super) fn services_with_affinity_to(&self, service: &Service) -> Vec<ServiceId> {
        let required_affinities =
            self.all.iter().filter(|(_, rule)| rule.service_affinity(service) == Some((true, true)));
        let has_preference = |other_service: &&Service| {
            let mut affinities = other_service.spec.task.placement.affinities.iter();
            affinities.any(|affinity| affinity.weight > 0 && constraints::matches_service(service, &affinity.service))
        };
        let related_services = required_affinities
            .map(|(other_service, _)| *other_service)
            .chain(self.live_services().filter(has_preference));
        related_services
            .filter(|other_service| other_service.id != service.id)
            .map(|other_service| other_service.id.clone())
            .collect()
    }

    /// A task's weighted affinity preferences.
    pub(super) fn preferences_for(&self, task: &Task) -> Vec<AffinityPreference> {
        let to_preference = |affinity: &skep_cluster_model::Affinity| {
            let matching_services =
                self.live_services().filter(|service| constraints::matches_service(service, &affinity.service));
            AffinityPreference {
                services: matching_services.map(|service| service.id.clone()).collect(),
                weight: affinity.weight,
            }
        };
        task.spec.placement.affinities.iter().map(to_preference).collect()
    }

    fn live_services(&self) -> impl Iterator<Item = &'a Service> {
        self.view.services().values().map(AsRef::as_ref).filter(|service| !service.pending_delete)
    }
}

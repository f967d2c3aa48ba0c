//! Records how an API client wrote a service spec, so that `inspect` returns the spec as it was written.
//!
//! The swarm normalises service specs and does not distinguish an omitted field from its default, so Terraform and Ansible would see
//! `inspect` differ from their request. This module records the differences and restores the requested values. A field is restored only if
//! its stored value has not changed since, so later edits by other clients stay visible.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use skep_cluster_api as api;
use skep_cluster_model::{GRACE_DEFAULT_NS, MONITOR_DEFAULT_NS};

use crate::convert::service_to_docker;
use crate::docker::service::{EndpointSpec, Preference, RestartPolicy, ServiceSpec};

/// A part of a service spec that Docker shows only if the request included it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Part {
    Init,
    DnsConfig,
    StopGracePeriod,
    Limits,
    Reservations,
    Resources,
    Placement,
    UpdateMonitor,
    RollbackMonitor,
    EndpointSpec,
}

/// The parts of a service spec that a client may omit. Nested parts come first, so that a parent is checked after its children have been
/// removed.
const PARTS: [Part; 10] = [
    Part::Init,
    Part::DnsConfig,
    Part::StopGracePeriod,
    Part::Limits,
    Part::Reservations,
    Part::Resources,
    Part::Placement,
    Part::UpdateMonitor,
    Part::RollbackMonitor,
    Part::EndpointSpec,
];

impl Part {
    /// Whether `spec` lacks this optional section. With `remove_if_default`, the section is first removed if it has its default value.
    fn is_absent_from_spec(self, spec: &mut ServiceSpec, remove_if_default: bool) -> bool {
        fn is_unset_or_removed<T: PartialEq>(
            spec_field: Option<&mut Option<T>>,
            default_value: &T,
            remove_if_default: bool,
        ) -> bool {
            spec_field.is_none_or(|spec_field| {
                spec_field.take_if(|value| remove_if_default && value == default_value);
                spec_field.is_none()
            })
        }
        fn is_unset_or_removed_empty<T: PartialEq + Default>(
            spec_field: Option<&mut Option<T>>,
            remove_if_default: bool,
        ) -> bool {
            is_unset_or_removed(spec_field, &T::default(), remove_if_default)
        }
        let task = &mut spec.task_template;
        let container = task.container_spec.as_mut();
        match self {
            Self::Init => is_unset_or_removed_empty(container.map(|it| &mut it.init), remove_if_default),
            Self::DnsConfig => is_unset_or_removed_empty(container.map(|it| &mut it.dns_config), remove_if_default),
            Self::StopGracePeriod => {
                is_unset_or_removed(container.map(|it| &mut it.stop_grace_period), &GRACE_DEFAULT_NS, remove_if_default)
            }
            Self::Limits => {
                is_unset_or_removed_empty(task.resources.as_mut().map(|it| &mut it.limits), remove_if_default)
            }
            Self::Reservations => {
                is_unset_or_removed_empty(task.resources.as_mut().map(|it| &mut it.reservations), remove_if_default)
            }
            Self::Resources => is_unset_or_removed_empty(Some(&mut task.resources), remove_if_default),
            Self::Placement => is_unset_or_removed_empty(Some(&mut task.placement), remove_if_default),
            Self::UpdateMonitor => is_unset_or_removed(
                spec.update_config.as_mut().map(|it| &mut it.monitor),
                &MONITOR_DEFAULT_NS,
                remove_if_default,
            ),
            Self::RollbackMonitor => is_unset_or_removed(
                spec.rollback_config.as_mut().map(|it| &mut it.monitor),
                &MONITOR_DEFAULT_NS,
                remove_if_default,
            ),
            Self::EndpointSpec => {
                let default_value = EndpointSpec { mode: Some("vip".to_owned()), ..EndpointSpec::default() };
                is_unset_or_removed(Some(&mut spec.endpoint_spec), &default_value, remove_if_default)
            }
        }
    }
}

/// A service spec field that normalisation changed: holds both the value that the swarm stores and the value that the client sent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Rewritten<T> {
    stored: Option<T>,
    requested: Option<T>,
}

impl<T: Clone + PartialEq> Rewritten<T> {
    fn if_different(stored_value: Option<T>, requested_value: Option<T>) -> Option<Self> {
        (stored_value != requested_value).then_some(Self { stored: stored_value, requested: requested_value })
    }

    fn restore_requested_value(self, spec_field: &mut Option<T>) {
        if *spec_field == self.stored {
            *spec_field = self.requested;
        }
    }
}

/// The differences between the service spec that a client sent and the normalised spec that the swarm stores. They are serialised into
/// `ServiceSpec.request_form`.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct RequestForm {
    omitted: BTreeSet<Part>,
    /// The requested and the stored restart policy, if they differ. The swarm stores a policy with only default values as unset, and also
    /// stores a restart window of 0 as unset.
    #[serde(skip_serializing_if = "Option::is_none")]
    restart_policy: Option<Rewritten<RestartPolicy>>,
    /// The requested and the stored placement preferences, if they differ. Preferences that have no effect are dropped before the spec is
    /// stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    preferences: Option<Rewritten<Vec<Preference>>>,
}

impl RequestForm {
    fn new(requested_spec: &ServiceSpec, stored_spec: &ServiceSpec) -> Self {
        let (mut requested_copy, mut stored_copy) = (requested_spec.clone(), stored_spec.clone());
        let is_omitted_by_client = |spec_section: &Part| {
            spec_section.is_absent_from_spec(&mut requested_copy, false)
                && !spec_section.is_absent_from_spec(&mut stored_copy, false)
        };
        let omitted_parts = PARTS.into_iter().filter(is_omitted_by_client).collect();
        let stored_policy = stored_spec.task_template.restart_policy.clone();
        let policy = requested_spec.task_template.restart_policy.as_ref().map(|policy| {
            let base_policy = stored_policy.clone().unwrap_or_else(self::default_restart_policy);
            RestartPolicy { window: policy.window, ..base_policy }
        });
        let get_preferences = |spec: &ServiceSpec| {
            spec.task_template
                .placement
                .as_ref()?
                .preferences
                .clone()
                .filter(|preference_list| !preference_list.is_empty())
        };
        // Docker's clients do not know service affinities, and send each one back as an empty placement preference.
        let is_complete = |preference_list: &Vec<Preference>| !preference_list.contains(&Preference::default());
        Self {
            omitted: omitted_parts,
            restart_policy: policy.and_then(|policy| Rewritten::if_different(stored_policy, Some(policy))),
            preferences: get_preferences(requested_spec).filter(is_complete).and_then(|preference_list| {
                Rewritten::if_different(get_preferences(stored_spec), Some(preference_list))
            }),
        }
    }

    fn apply_to_spec(self, spec: &mut ServiceSpec) {
        let task = &mut spec.task_template;
        if let Some(policy) = self.restart_policy {
            policy.restore_requested_value(&mut task.restart_policy);
        }
        if let (Some(preferences), Some(placement)) = (self.preferences, &mut task.placement) {
            preferences.restore_requested_value(&mut placement.preferences);
        }
        for omitted_section in self.omitted {
            omitted_section.is_absent_from_spec(spec, true);
        }
    }
}

pub(crate) fn encode_request_form(requested_spec: &ServiceSpec, spec: &api::ServiceSpec) -> String {
    let request_form = RequestForm::new(requested_spec, &service_to_docker::to_docker_spec(Some(spec)));
    if request_form == RequestForm::default() {
        String::new()
    } else {
        serde_json::to_string(&request_form).unwrap_or_default()
    }
}

/// The service spec as the API client wrote it, or the normalised spec if the client's form was not recorded.
pub(crate) fn restore_spec_as_requested(spec: Option<&api::ServiceSpec>) -> ServiceSpec {
    let mut docker_spec = service_to_docker::to_docker_spec(spec);
    if let Some(request_form) = spec.and_then(|spec| serde_json::from_str::<RequestForm>(&spec.request_form).ok()) {
        request_form.apply_to_spec(&mut docker_spec);
    }
    docker_spec
}

/// The restart policy of a service that has none, without its delay.
pub(crate) fn default_restart_policy() -> RestartPolicy {
    RestartPolicy { condition: Some("any".to_owned()), max_attempts: Some(0), ..RestartPolicy::default() }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::convert::service_from_docker;

    #[test]
    fn service_inspect_omits_resources_until_an_update_sets_a_limit() {
        let requested: ServiceSpec =
            serde_json::from_value(json!({"TaskTemplate": {"ContainerSpec": {"Image": "a"}}})).unwrap();
        let mut spec = service_from_docker::to_proto_spec(&requested).unwrap();
        spec.request_form = encode_request_form(&requested, &spec);
        assert_eq!(restore_spec_as_requested(Some(&spec)).task_template.resources, None);

        spec.task.get_or_insert_default().resources.get_or_insert_default().limit_pids = 5;
        let resources = restore_spec_as_requested(Some(&spec)).task_template.resources.unwrap();
        assert_eq!((resources.limits.unwrap().pids, resources.reservations), (Some(5), None));
    }
}

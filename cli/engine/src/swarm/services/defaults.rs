//! Docker's defaults for unset fields of a service specification, and removal of settings that have no effect.

use skep_cluster_api::UpdateConfig;
use skep_cluster_model::constraints::check_spread;
use skep_cluster_model::{GRACE_DEFAULT_NS, MONITOR_DEFAULT_NS, RESTART_DELAY_DEFAULT_NS};

use crate::convert::request_form::default_restart_policy;
use crate::convert::service_from_docker::PARALLELISM_DEFAULT;
use crate::convert::service_to_docker;
use crate::docker::service::{ServiceSpec, Spread};

/// Fills in Docker's defaults, for `insertDefaults` of the API.
pub fn insert_defaults(spec: &mut ServiceSpec) {
    let task = &mut spec.task_template;
    task.resources.get_or_insert_default();
    task.placement.get_or_insert_default();
    if let Some(container) = &mut task.container_spec {
        container.stop_grace_period.get_or_insert(GRACE_DEFAULT_NS);
        container.dns_config.get_or_insert_default();
    }
    for config in [&mut spec.update_config, &mut spec.rollback_config].into_iter().flatten() {
        config.monitor.get_or_insert(MONITOR_DEFAULT_NS);
        config.order.get_or_insert_with(|| "stop-first".to_owned());
    }
    let policy = task.restart_policy.get_or_insert_with(default_restart_policy);
    policy.delay.get_or_insert(RESTART_DELAY_DEFAULT_NS);
    // Jobs have no rolling updates.
    if !spec.mode.is_job() {
        let config = UpdateConfig { parallelism: PARALLELISM_DEFAULT, ..UpdateConfig::default() };
        spec.update_config.get_or_insert_with(|| service_to_docker::to_docker_update_config(&config));
        spec.rollback_config.get_or_insert_with(|| service_to_docker::to_docker_update_config(&config));
    }
}

/// Removes the settings that Docker's daemon accepts and ignores. Returns warnings.
pub(crate) fn drop_ignored_settings(spec: &mut ServiceSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(placement) = &mut spec.task_template.placement {
        let is_global = spec.mode.global.is_some() || spec.mode.global_job.is_some();
        if is_global && placement.max_replicas.take().is_some_and(|max| max > 0) {
            warnings.push("max_replicas_per_node is left out: each node has one task of a global service".to_owned());
        }
        let is_invalid_preference =
            |spread: &&Spread| check_spread(std::slice::from_ref(&spread.spread_descriptor)).is_err();
        if let Some(preferences) = &mut placement.preferences {
            preferences.retain(|preference| {
                let Some(spread) = preference.spread.as_ref().filter(is_invalid_preference) else { return true };
                warnings.push(format!(
                    "the preference spread={} has no effect: use node.labels.NAME or engine.labels.NAME",
                    spread.spread_descriptor
                ));
                false
            });
        }
    }
    if let Some(config) = &mut spec.rollback_config
        && config.failure_action.as_deref() == Some("rollback")
    {
        config.failure_action = Some("pause".to_owned());
        warnings.push("a rollback that fails is paused, and not rolled back".to_owned());
    }
    warnings
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn filling_in_service_defaults_preserves_explicit_values() {
        let explicit = json!({
            "TaskTemplate": {"RestartPolicy": {"Condition": "none"}}, "UpdateConfig": {"Parallelism": 3},
        });
        let mut spec: ServiceSpec = serde_json::from_value(explicit).unwrap();
        insert_defaults(&mut spec);
        let policy = spec.task_template.restart_policy.unwrap();
        assert_eq!((policy.condition.as_deref(), policy.delay), (Some("none"), Some(5_000_000_000)));
        assert_eq!(spec.update_config.unwrap().parallelism, Some(3));
        let rollback = spec.rollback_config.unwrap();
        assert_eq!((rollback.parallelism, rollback.order.as_deref()), (Some(1), Some("stop-first")));
        let mut job: ServiceSpec = serde_json::from_value(json!({"Mode": {"GlobalJob": {}}})).unwrap();
        insert_defaults(&mut job);
        assert_eq!((job.update_config, job.rollback_config), (None, None));
    }
}

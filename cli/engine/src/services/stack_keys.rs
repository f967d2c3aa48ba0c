//! Tracks which of skep's own settings a stack file has made, so that removing a key from the file resets its setting.
//!
//! A service update that omits a skep-specific setting leaves the setting unchanged, because Docker clients do not know it and `service
//! update` may have set it. To detect removals, `stack deploy` lists the file's `x-skep` keys in a service label. The next deploy resets
//! only the settings whose keys have disappeared from that list.

use std::collections::BTreeMap;

use skep_cluster::api::{Balance, ServiceSpec};
use skep_cluster::model::RESTART_DELAY_MAX_DEFAULT_NS;

use crate::docker::service as docker;

/// The service label that lists the `x-skep` keys set by the stack file, separated by commas. A service update that omits this label
/// preserves it, and an empty value removes it.
pub(crate) const LABEL: &str = "skep.stack.keys";

/// The `x-skep` keys listed in the `skep.stack.keys` label.
pub(crate) fn listed_keys(labels: Option<&BTreeMap<String, String>>) -> impl Iterator<Item = &str> {
    labels.and_then(|labels| labels.get(LABEL)).into_iter().flat_map(|keys| keys.split(','))
}

/// Returns the current spec after resetting each setting whose key is no longer in the `skep.stack.keys` label of `request`. Also
/// normalizes that label.
pub(super) fn reset_removed_keys(current_spec: &ServiceSpec, request: &mut docker::ServiceSpec) -> ServiceSpec {
    let mut spec = current_spec.clone();
    let Some(old_keys) = current_spec.annotations.as_ref().and_then(|it| it.labels.get(LABEL)) else { return spec };
    let labels = request.labels.get_or_insert_default();
    let new_keys = labels.entry(LABEL.to_owned()).or_insert_with(|| old_keys.clone());
    for key in old_keys.split(',').filter(|key| !new_keys.split(',').any(|new_key| new_key == *key)) {
        reset_setting(&mut spec, key);
    }
    if new_keys.is_empty() {
        labels.remove(LABEL);
    }
    spec
}

fn reset_setting(spec: &mut ServiceSpec, key: &str) {
    let (task, endpoint) = (spec.task.get_or_insert_default(), spec.endpoint.get_or_insert_default());
    let container = task.container.get_or_insert_default();
    match key {
        "autoscale" => spec.autoscale = None,
        "configs" => container.configs.iter_mut().for_each(|config| config.on_change.clear()),
        "cron" => spec.schedule = None,
        "endpoint_balance" => endpoint.set_balance(Balance::default()),
        "endpoint_idle_timeout" => endpoint.idle_timeout_ns = 0,
        "max_unavailable" => spec.update.iter_mut().for_each(|config| config.max_unavailable = None),
        "ports" => endpoint.ports.iter_mut().for_each(|port| port.masquerade = false),
        "rebalance" => spec.rebalance = false,
        "rebalance_parallelism" => spec.rebalance_parallelism = 0,
        "restart_max_delay" => task.restart.get_or_insert_default().delay_max_ns = Some(RESTART_DELAY_MAX_DEFAULT_NS),
        "rollback_progress_deadline" => spec.rollback.iter_mut().for_each(|config| config.progress_deadline_ns = 0),
        "routes" => spec.routes.clear(),
        "secrets" => container.secrets.iter_mut().for_each(|it| (it.is_env, it.on_change) = (false, String::new())),
        "single" => (task.single, spec.no_single) = (false, false),
        "stop_drain" => task.stop_drain_ns = None,
        "update_canary" => spec.update.iter_mut().for_each(|config| config.canary = 0),
        "update_progress_deadline" => spec.update.iter_mut().for_each(|config| config.progress_deadline_ns = 0),
        "volume_affinity" => (spec.volume_affinity, spec.no_volume_affinity) = (false, false),
        "volume_backup" => spec.backups.clear(),
        "volume_on_drain" => spec.move_volumes_on_drain = false,
        // Dependencies and affinities need no reset, because a deploy sends them as whole lists.
        _ => {}
    }
}

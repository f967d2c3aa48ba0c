//! Resets the settings of skep's own that a stack's update does not have.
//!
//! An update keeps such a setting if it omits it, because Docker's clients do not know it. A deploy resets them all, because the file
//! decides. A rollback resets only those that a later file has set, so a label lists each file's `x-skep` keys.

use std::collections::BTreeMap;

use skep_cluster_api::{Balance, ServiceSpec};
use skep_cluster_model::RESTART_DELAY_MAX_DEFAULT_NS;

use crate::docker::service as docker;

/// The service label that lists the `x-skep` keys set by the stack file, separated by commas. A service update that omits this label
/// preserves it, and an empty value removes it.
pub(crate) const LABEL: &str = "skep.stack.keys";

/// The keys that [`reset_setting`] knows.
const KEYS: &str = "autoscale configs cron endpoint_balance endpoint_idle_timeout max_unavailable ports rebalance rebalance_parallelism \
                    restart_max_delay rollback_progress_deadline routes secrets single stop_drain update_canary update_progress_deadline \
                    volume_affinity volume_backup volume_on_drain";

/// The `x-skep` keys listed in the `skep.stack.keys` label.
pub(crate) fn listed_keys(labels: Option<&BTreeMap<String, String>>) -> impl Iterator<Item = &str> {
    labels.and_then(|labels| labels.get(LABEL)).into_iter().flat_map(|keys| keys.split(','))
}

/// Returns the current spec without the settings that `request` resets. Also normalizes its label of keys.
pub(super) fn reset_removed_keys(current_spec: &ServiceSpec, request: &mut docker::ServiceSpec) -> ServiceSpec {
    let mut spec = current_spec.clone();
    if request.is_complete {
        KEYS.split(' ').for_each(|key| reset_setting(&mut spec, key));
    }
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
        "restart_max_delay" => {
            let limits = task.restart.iter_mut().flat_map(|policy| &mut policy.delay_max_ns);
            limits.for_each(|limit| *limit = RESTART_DELAY_MAX_DEFAULT_NS);
        }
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

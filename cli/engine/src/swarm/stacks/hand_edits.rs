//! Refuses a deploy that would drop a protection or a backup policy which no stack file has declared.

use std::collections::BTreeSet;

use skep_cluster_api::Service;

use super::plan::{Plan, StepRequest};
use crate::client::Swarm;
use crate::convert::routes::resolve_own_routes;
use crate::docker::service::ServiceSpec;
use crate::error::Result;

/// It protects something only in a swarm whose default is off.
const VOLUME_AFFINITY: &str = "--volume-affinity";

impl Swarm {
    pub(super) async fn refuse_dropped_protections(&self, plan: &mut Plan, stored: &[Service]) -> Result<()> {
        let mut drops = Vec::new();
        let needs_affinity_flag = stored.iter().any(|service| service.no_default_volume_affinity);
        for step in &mut plan.steps {
            let StepRequest::Service(_, Some(service)) = &step.request else { continue };
            let mut lost =
                plan.changed.get(&service.id).map(|new| lost_protections(&service.spec, new)).unwrap_or_default();
            lost.retain(|it| it != VOLUME_AFFINITY || needs_affinity_flag);
            if !lost.is_empty() {
                drops.push((service.spec.clone(), lost, step));
            }
        }
        if drops.is_empty() {
            return Ok(());
        }
        // A rollback's release also has what it has kept of the running services.
        let mut deploys = self.list_releases(&plan.stack).await?;
        deploys.retain(|release| release.options.as_ref().is_none_or(|options| options.rollback_to == 0));
        while let Some(release) = deploys.pop().filter(|_| !drops.is_empty()) {
            let (_, file) = self.read_release(&plan.stack, release.number).await?;
            drops.retain_mut(|(running, lost, _)| {
                if let Some(declared) = file.services.iter().find(|spec| spec.name == running.name) {
                    *lost = &*lost & &lost_protections(running, declared);
                }
                !lost.is_empty()
            });
        }
        for (_, lost, step) in drops {
            step.record_rejection(format!(
                "it would lose what was added by hand: {}. Add that to the stack file, or first remove it with `skep service update`",
                Vec::from_iter(lost).join("; ")
            ));
        }
        Ok(())
    }
}

/// Describes the protections and backup policies that `old` has and `new` lacks.
fn lost_protections(old: &ServiceSpec, new: &ServiceSpec) -> BTreeSet<String> {
    let mut lost = BTreeSet::new();
    for policy in old.volume_backups.iter().flatten() {
        if !new.volume_backups.iter().flatten().any(|it| (&it.volume, &it.target) == (&policy.volume, &policy.target)) {
            lost.insert(format!("the backup policy of volume {} to target {}", policy.volume, policy.target));
        }
    }
    let [old_container, new_container] =
        [old, new].map(|spec| spec.task_template.container_spec.clone().unwrap_or_default());
    if old_container.read_only == Some(true) && new_container.read_only != Some(true) {
        lost.insert("--read-only".to_owned());
    }
    let kept_drops = new_container.capability_drop.unwrap_or_default();
    let lost_drops = old_container
        .capability_drop
        .into_iter()
        .flatten()
        .filter(|it| !kept_drops.iter().any(|kept| kept == it || kept == "ALL"));
    lost.extend(lost_drops.map(|capability| format!("--cap-drop {capability}")));
    for (flag, was_on, is_on) in [
        ("--single", old.task_template.single, new.task_template.single),
        (VOLUME_AFFINITY, old.volume_affinity, new.volume_affinity),
    ] {
        // A file that turns it off has said so.
        if was_on == Some(true) && is_on.is_none() {
            lost.insert(flag.to_owned());
        }
    }
    let [old_routes, new_routes] = [old, new].map(|spec| resolve_own_routes(spec, true).services);
    for route in old_routes.iter().flat_map(|it| &it.routes).filter(|route| !route.protection().is_empty()) {
        let mut successors = new_routes.iter().flat_map(|it| &it.routes).filter(|it| it.matcher == route.matcher);
        if !successors.any(|it| it.protection().covers(&route.protection())) {
            lost.insert(format!("{} on route {}", route.protection(), route.matcher));
        }
    }
    lost
}

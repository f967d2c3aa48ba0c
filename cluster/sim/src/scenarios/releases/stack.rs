//! The simulated stack: db ← migrate ← api ← web, a worker and a scheduled report after the migration, and a cache.

use std::collections::BTreeMap;

use skep_cluster_model::testing::{Fate, replicated};
use skep_cluster_model::{BlobReference, DependencyCondition, Mode, ServiceSpec, UpdateFailureAction, UpdateOrder};

use crate::scenarios::admission::{cron, job, with_policy};
use crate::scenarios::order::after;
use crate::{SECOND, World};

pub(super) const STACK: &str = "shop";
/// The API's running tasks get it in place. Its content is the name of the file's image for the API.
pub(super) const CONFIG: &str = "conf";
/// The worker restarts for each new value. It belongs to no stack, and its values begin with its name.
pub(super) const SECRET: &str = "key";
/// In dependency order. Only some files have the worker.
pub(super) const SERVICES: [&str; 7] = ["db", "migrate", "api", "web", "worker", "report", "cache"];
pub(super) const FAILURES: [Fate; 4] = [Fate::NeverReady, Fate::Fails, Fate::IsRejected, Fate::FailsToStart];

/// The image of each service.
pub(super) type File = BTreeMap<&'static str, String>;

pub(super) fn dependency_of(name: &str) -> Option<&'static str> {
    match name {
        "migrate" => Some("db"),
        "api" | "worker" | "report" => Some("migrate"),
        "web" => Some("api"),
        _ => None,
    }
}

pub(super) fn is_job(name: &str) -> bool {
    matches!(name, "migrate" | "report")
}

/// What the containers of a service's good images do.
pub(super) fn good_fate(name: &str) -> Fate {
    if is_job(name) { Fate::Completes } else { Fate::Runs }
}

/// The spec of a service without its image, with random policies.
pub(super) fn random_spec(world: &World, name: &str) -> ServiceSpec {
    let order = [UpdateOrder::StopFirst, UpdateOrder::StartFirst][world.below(2)];
    let action = [UpdateFailureAction::Pause, UpdateFailureAction::Rollback][world.below(2)];
    let mut spec = match name {
        "migrate" if world.below(2) == 0 => job(""),
        "migrate" => ServiceSpec { mode: job("").mode, ..replicated(0, "") },
        "report" => cron(""),
        "web" => with_policy(ServiceSpec { mode: Mode::Global, ..replicated(0, "") }, order, action),
        _ => with_policy(replicated(1 + world.below(2) as u64, ""), order, action),
    };
    spec.task.restart.get_or_insert_default().delay_max_ns = Some(10 * SECOND);
    if name == "api" {
        let on_change = "signal=HUP".to_owned();
        spec.task.container.configs.push(BlobReference {
            name: CONFIG.into(),
            target: "/c".into(),
            on_change,
            ..Default::default()
        });
    }
    if name == "worker" {
        spec.task.container.secrets.push(BlobReference {
            name: SECRET.into(),
            target: "/k".into(),
            ..Default::default()
        });
    }
    spec.annotations.name = name.into();
    spec.annotations.labels.insert("com.docker.stack.namespace".into(), STACK.into());
    match dependency_of(name) {
        Some("migrate") => after(spec, "migrate", DependencyCondition::Completed),
        Some(other) => after(spec, other, DependencyCondition::Healthy),
        None => spec,
    }
}

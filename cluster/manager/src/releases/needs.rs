//! Prevents the removal of networks, secrets and configs that a service does not use now but may soon need, for example in a pending deploy
//! step or after a rollback.

use skep_cluster_api::{Release, ReleaseBaseline, ReleasePlan, ReleaseStage, ReleaseState};
use skep_cluster_model::ServiceSpec;
use skep_cluster_model::error::Error;
use skep_cluster_store::releases::is_active;
use skep_cluster_store::{AdmissionState, View};

use super::{baseline, history, live_service};

/// Rejects the removal of a network, secret or config if `uses_object` is true for a service spec that a pending deploy or a rollback may
/// still apply. `object_description`, such as "network backend", names the object in the error.
pub(crate) fn check_not_needed(
    view: &View,
    object_description: &str,
    uses_object: impl Fn(&ServiceSpec) -> bool,
) -> Result<(), Error> {
    let live_services = view.services().values().filter(|service| !service.pending_delete);
    let mut withheld_services = live_services.filter(|service| view.admission(service) == AdmissionState::Withheld);
    if let Some(service) = withheld_services.find(|service| uses_object(&view.admitted_service(service).spec)) {
        let name = service.name();
        return Err(Error::in_use(format!(
            "{object_description} is in use by service {name}, whose update waits for another service: wait for it, or use `service rm`"
        )));
    }
    // Ignore a release whose services are all gone, because `docker stack rm` removes the services first and does not end the release.
    let has_services = |release: &Release| {
        release.services.iter().any(|it| !it.is_external && live_service(view, &it.service_id).is_some())
    };
    for release in view.latest_releases().filter(|it| is_active(it) && has_services(it)) {
        if let Some(spec) = stored_specs(view, release)?.into_iter().find(&uses_object) {
            let (Release { number, stack, .. }, name) = (release, spec.annotations.name);
            return Err(Error::in_use(format!(
                "{object_description} is in use by release {number} of stack {stack}, for service {name}: wait until the release has ended"
            )));
        }
    }
    Ok(())
}

/// The specs of the stacks' latest releases that have not succeeded, and those that running releases may return to.
pub(crate) fn pending_specs(view: &View) -> impl Iterator<Item = ServiceSpec> {
    view.latest_releases().filter(|it| it.state() != ReleaseState::Succeeded).flat_map(|release| {
        if is_active(release) {
            return stored_specs(view, release).unwrap_or_default();
        }
        let plan: ReleasePlan = history::read_message(view, &history::plan_key(&release.stack)).unwrap_or_default();
        plan.steps.into_iter().filter_map(|step| step.spec).map(ServiceSpec::from).collect()
    })
}

/// The specs that the running releases have yet to apply.
pub(crate) fn waiting_specs(view: &View) -> impl Iterator<Item = ServiceSpec> {
    let releases = view.latest_releases().filter(|it| it.state() == ReleaseState::Running);
    releases.flat_map(|release| unapplied_specs(view, release).unwrap_or_default())
}

fn unapplied_specs(view: &View, release: &Release) -> Result<Vec<ServiceSpec>, Error> {
    let plan: ReleasePlan = history::read_message(view, &history::plan_key(&release.stack))?;
    let waiting_steps =
        release.services.iter().zip(plan.steps).filter(|(entry, _)| entry.stage() == ReleaseStage::Waiting);
    Ok(waiting_steps.filter_map(|(_, step)| step.spec).map(ServiceSpec::from).collect())
}

/// The service specs that the release has yet to apply, and those that an atomic rollback would restore.
fn stored_specs(view: &View, release: &Release) -> Result<Vec<ServiceSpec>, Error> {
    let mut specs = unapplied_specs(view, release)?;
    if release.options.as_ref().is_some_and(|options| options.atomic) {
        let saved_baseline: ReleaseBaseline = history::read_message(view, &history::baseline_key(&release.stack))?;
        specs.extend(saved_baseline.services.iter().filter_map(|it| Some(baseline::saved_service(it, None)?.spec)));
    }
    Ok(specs)
}

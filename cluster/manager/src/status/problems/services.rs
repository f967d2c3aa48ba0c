//! Checks each swarm service for problems.

use skep_cluster_model::one_off::is_one_off;

use super::subject::Subject;
use super::summary::Summary;
use super::{Context, Evaluation, jobs, ports, replicas, updates};

pub(super) fn check(context: Context<'_>, evaluation: &mut Evaluation) {
    for service in context.view.services().values().filter(|service| !service.pending_delete) {
        let summary = match is_one_off(&service.spec.annotations) {
            // Discard the problems of a one-off job, because the client that started it reports its outcome.
            true => check_service(&Subject::new(context, service), &mut Evaluation::default()),
            false => check_service(&Subject::new(context, service), evaluation),
        };
        evaluation.services.insert(service.id.clone(), summary);
    }
}

fn check_service(subject: &Subject<'_>, evaluation: &mut Evaluation) -> Summary {
    subject.failures.check_memory(subject.context, subject.service, evaluation);
    if subject.service.spec.mode.is_job() {
        return jobs::check(subject, evaluation);
    }
    updates::check_service(subject, evaluation);
    ports::check(subject, evaluation);
    replicas::check(subject, evaluation)
}

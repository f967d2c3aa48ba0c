//! Ports on which a service's tasks do not answer, as their nodes report.

use skep_cluster_model::problem_kind::Kind;

use super::subject::Subject;
use super::{Evaluation, Object};

pub(super) fn check(subject: &Subject<'_>, evaluation: &mut Evaluation) {
    let (service, reports) = (subject.service, &subject.context.reports.nodes);
    let mut running = subject.tasks.iter().filter(|task| task.is_running_as_desired());
    if running.clone().any(|task| reports.get(&task.node_id).is_none_or(|report| report.findings.is_none())) {
        evaluation.mark_unknown(Kind::Port, &service.id);
    }
    let failure = running.find_map(|task| {
        Some((task, reports.get(&task.node_id)?.findings_of(Kind::Port).find(|it| task.id == *it.subject)?))
    });
    if let Some((task, finding)) = failure {
        let cause =
            format!("{} on {}: {}", task.slot_name(), subject.context.view.node_name(&task.node_id), finding.cause);
        let remedy = subject.context.service_remedy(service, &finding.remedy);
        evaluation.add(Kind::Port, Object::service(service).with_log_of(Some(task)), cause, remedy);
    } else if let Some((port, node)) = find_taken_port(subject) {
        let cause = format!("another process has port {port} on {node}, and gets the service's clients there");
        let remedy = format!("stop that process, which `ss -lntup` on {node} shows");
        evaluation.add(Kind::Port, Object::service(service), cause, remedy);
    }
}

/// A port that the routing mesh should have on all addresses, and a node that cannot forward it.
fn find_taken_port<'a>(subject: &Subject<'a>) -> Option<(u32, &'a str)> {
    let mut ports = subject.service.allocated_ports().iter().filter(|it| it.is_ingress() && it.host_ip.is_empty());
    ports.find_map(|port| {
        let mut nodes = subject.context.view.nodes().values().filter(|node| !node.is_down());
        let node = nodes.find(|node| node.has_host_listener_on_port(port.protocol, port.published_port))?;
        Some((port.published_port, node.hostname()))
    })
}

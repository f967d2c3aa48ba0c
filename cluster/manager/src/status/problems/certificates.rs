//! Problems of certificates: those of nodes and routes, the swarm's root, and the routes' internal CA.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use skep_cluster_api::RouteAuthority;
use skep_cluster_model::problem_kind::Kind;
use skep_cluster_transport::pki::{NODE_VALIDITY, certificate_validity_period};
use skep_common::duration::{SECOND_NS, nanoseconds};
use skep_routes::Tls;

use super::{Context, Evaluation, Object, describe_duration};

/// How long the renewal of a route's certificate may take without an error.
const RENEWAL_NS: i64 = 3600 * SECOND_NS;

pub(super) fn check(context: Context<'_>, evaluation: &mut Evaluation) {
    let view = context.view;
    check_nodes(context, evaluation);
    if let Some(root) = view.cluster().and_then(|cluster| cluster.root_ca.as_ref()) {
        let remedy = match root.next() {
            Some(_) => "its rotation waits for every node: see `skep node ls`",
            None => "replace it with `skep swarm ca --rotate`",
        };
        check_authority(context, "swarm-root", &root.cert_pem, remedy, evaluation);
    }
    if view.enabled_proxy().is_none() {
        return;
    }
    check_routes(context, evaluation);
    let uses_internal_ca = context.reports.routes.certificates.values().any(|tls| *tls == Tls::Internal);
    if let Some(internal_ca) = view.route_authorities().get(RouteAuthority::INTERNAL).filter(|_| uses_internal_ca) {
        let remedy = "replace it with `skep route ca --rotate`, and give the new root to the clients";
        check_authority(context, "route-ca", internal_ca.cert_pem.as_bytes(), remedy, evaluation);
    }
}

fn describe_expiry(context: Context<'_>, expires_ns: i64) -> String {
    match expires_ns.saturating_sub(context.now_ns) {
        left_ns @ 1.. => format!("the certificate expires in {}", describe_duration(left_ns)),
        left_ns => format!("the certificate expired {} ago", describe_duration(left_ns)),
    }
}

fn check_authority(context: Context<'_>, name: &str, pem: &[u8], remedy: &str, evaluation: &mut Evaluation) {
    let cause = match certificate_validity_period(pem) {
        Ok(validity) => {
            let expires_ns = validity.end.duration_since(UNIX_EPOCH).map_or(0, nanoseconds);
            evaluation.certificates.insert(("ca", name.to_owned()), expires_ns);
            if expires_ns.saturating_sub(context.now_ns) >= context.view.problem_threshold_ns(Kind::CaCertificate) {
                return;
            }
            describe_expiry(context, expires_ns)
        }
        Err(error) => format!("cannot read the certificate: {error}"),
    };
    evaluation.add(Kind::CaCertificate, Object::new("certificate", name, name), cause, remedy);
}

fn check_nodes(context: Context<'_>, evaluation: &mut Evaluation) {
    let lifetime_ns = context.view.cluster().map(|it| it.spec.node_cert_expiry_ns).filter(|lifetime| *lifetime > 0);
    let threshold_ns = context.view.problem_threshold_ns(Kind::NodeCertificate);
    // A node renews its certificate with at least a fifth of the lifetime left. Backdating can only make the renewal earlier.
    let limit_ns = threshold_ns.min(lifetime_ns.unwrap_or(nanoseconds(NODE_VALIDITY)) / 6);
    for (node, health) in context.reporting_nodes() {
        let (name, expires_ns) = (node.hostname(), health.certificate_expires_ns);
        if expires_ns != 0 {
            let earliest_expiry_ns = evaluation.certificates.entry(("node", name.to_owned())).or_insert(expires_ns);
            *earliest_expiry_ns = expires_ns.min(*earliest_expiry_ns);
        }
        let cause = match (health.certificate_error.as_str(), expires_ns) {
            ("", 0) => {
                evaluation.mark_unknown(Kind::NodeCertificate, &node.id);
                continue;
            }
            ("", _) if expires_ns.saturating_sub(context.now_ns) >= limit_ns => continue,
            ("", _) => format!("{}, and has not been renewed", describe_expiry(context, expires_ns)),
            (error, 0) => error.to_owned(),
            (error, _) => format!("{}, and its renewal fails: {error}", describe_expiry(context, expires_ns)),
        };
        let remedy = format!("check the clock and the disk of {name}, and any external CA; the node keeps trying");
        evaluation.add(Kind::NodeCertificate, Object::node(node), cause, remedy);
    }
}

fn check_routes(context: Context<'_>, evaluation: &mut Evaluation) {
    let Context { view, reports: leader_reports, now_ns } = context;
    // Iterate in reverse, so that the oldest of the services that share a host is inserted last and becomes its owner.
    let services = leader_reports.routes.services.iter().rev();
    let host_owners: BTreeMap<String, &str> = services
        .flat_map(|service| service.routes.iter().map(|it| (it.matcher.host.to_string(), service.service_id.as_str())))
        .collect();
    let limit_ns = view.problem_threshold_ns(Kind::RouteCertificate);
    let mut pending_hosts = Vec::new();
    for (host, tls) in &leader_reports.routes.certificates {
        let status = crate::routes::certificates::status(view, host, tls, now_ns);
        if status.expires_at_ns != 0 {
            evaluation.certificates.insert(("route", host.clone()), status.expires_at_ns);
        }
        let is_not_renewing = matches!(tls, Tls::Secret(_))
            || view.route_certificates().get(host).is_some_and(|it| now_ns.saturating_sub(it.renew_at_ns) > RENEWAL_NS);
        let cause = match status.expires_at_ns {
            _ if !status.error.is_empty() => status.error,
            0 => {
                evaluation.mark_unknown(Kind::RouteCertificate, host);
                pending_hosts.push(host.as_str());
                continue;
            }
            expires_ns if is_not_renewing && expires_ns.saturating_sub(now_ns) < limit_ns => {
                describe_expiry(context, expires_ns)
            }
            _ => continue,
        };
        let remedy = match tls {
            Tls::Secret(name) => format!("store a new certificate and key with `skep secret update {name} FILE`"),
            _ if host.starts_with('*') => format!("remove the cause, then run `skep route retry '{host}'`"),
            _ => format!("remove the cause, then run `skep route retry {host}`"),
        };
        let owning_service = host_owners.get(host).and_then(|id| view.services().get(*id)).map(|service| &**service);
        evaluation.add(
            Kind::RouteCertificate,
            Object::new("certificate", host, host).of_service(owning_service),
            cause,
            remedy,
        );
    }
    if !pending_hosts.is_empty() {
        evaluation.add_pending(&format!(
            "the first certificate of {} is still being ordered",
            super::list_names(pending_hosts)
        ));
    }
}

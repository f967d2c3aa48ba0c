//! The one rule for requests: a route fails while a share of its recent requests, on all nodes together, have failed.

use std::collections::HashMap;

use itertools::Itertools;
use skep_cluster_api::RouteRequests;
use skep_cluster_model::problem_kind::Kind;
use skep_cluster_model::{Node, Service};
use skep_common::duration::SECOND_NS;

use super::{Context, describe_duration};

/// Fewer failed requests than this are no problem, whatever their share.
const FAILURES_MIN: u64 = 5;
/// The problem ends this long after the last failure. It is shorter than the alert's delay, so that a burst sends no alert.
const QUIET_NS: i64 = 90 * SECOND_NS;

/// The reports of all proxies, by the name of their route.
pub(super) struct RecentRequests<'a>(Context<'a>, HashMap<&'a str, Vec<(&'a Node, &'a RouteRequests)>>);

/// A route whose requests fail.
pub(super) struct FailedRequests<'a> {
    pub cause: String,
    /// The nodes whose proxies have had failures.
    pub nodes: Vec<&'a Node>,
}

impl<'a> RecentRequests<'a> {
    pub(super) fn collect(context: Context<'a>) -> Self {
        let reports = context.reporting_nodes().flat_map(|(node, health)| {
            health.recent_requests.iter().map(move |requests| (requests.route.as_str(), (node, requests)))
        });
        Self(context, reports.into_group_map())
    }

    pub(super) fn failures_of(&self, route: &str, service: &Service) -> Option<FailedRequests<'a>> {
        let (context, reports) = (self.0, self.1.get(route)?);
        let sum = |count: fn(&RouteRequests) -> u64| reports.iter().map(|it| count(it.1)).fold(0, u64::saturating_add);
        let failed = sum(|requests| requests.failed);
        let total = sum(|requests| requests.served).saturating_add(failed);
        let limit = total.saturating_mul(context.view.problem_threshold(Kind::Route));
        if failed < FAILURES_MIN || failed.saturating_mul(100) < limit {
            return None;
        }
        let failing = reports.iter().filter(|(_, requests)| requests.failed > 0);
        let with_age = |(node, requests): &(&Node, &'a RouteRequests)| {
            let clock_offset_ns = context.reports.nodes.get(&node.id).map_or(0, |report| report.clock_offset_ns);
            (context.age_ns(requests.last_failure_ns.saturating_sub(clock_offset_ns)), *requests)
        };
        let (age_ns, latest) = failing.clone().map(with_age).min_by_key(|(age_ns, _)| *age_ns)?;
        // A change of the service may be the repair, so a request must have failed since.
        if age_ns > context.age_ns(service.meta.updated_at_ns).min(QUIET_NS) {
            return None;
        }
        let ending = match latest.last_status {
            499 | 504 => "has timed out".to_owned(),
            502 => "got status 502 or an incomplete response".to_owned(),
            status => format!("got status {status}"),
        };
        let ago = if age_ns > QUIET_NS / 3 { format!(", {} ago", describe_duration(age_ns)) } else { String::new() };
        let cause = format!("{failed} of its {total} recent requests have failed, and the last one {ending}{ago}");
        Some(FailedRequests { cause, nodes: failing.map(|(node, _)| *node).collect() })
    }
}

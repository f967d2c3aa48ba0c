//! Encodes the proxy's counters for the agent's metrics endpoint.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType::{Counter, Gauge, Histogram};
use skep_proxy::metrics::{DURATION_BUCKETS, Metrics, RouteMetrics};

/// A snapshot of the proxy's counters.
#[derive(Debug)]
pub struct ProxyMetrics(pub(super) Metrics);

impl ProxyMetrics {
    /// The counters of the routes that have had a request.
    pub fn into_routes(self) -> Vec<RouteMetrics> {
        self.0.routes
    }
}

impl Collector for ProxyMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let connections = i64::try_from(self.0.connections).unwrap_or(i64::MAX);
        let mut gauge = encoder.encode_descriptor("skep_proxy_connections", "Open client connections", None, Gauge)?;
        gauge.encode_gauge(&connections)?;
        let help = "Lines of the access log that could not be written";
        count(
            encoder.encode_descriptor("skep_proxy_dropped_log_lines", help, None, Counter)?,
            self.0.dropped_log_lines,
        )?;

        let mut family = encoder.encode_descriptor("skep_proxy_requests", "Finished requests", None, Counter)?;
        for route in &self.0.routes {
            let [name, service] = labels(route);
            for (status_code, requests) in &route.requests {
                count(family.encode_family(&[name, service, ("code", status_code.to_string().as_str())])?, *requests)?;
            }
        }
        let mut family = encoder.encode_descriptor("skep_proxy_received_bytes", "Request bodies", None, Counter)?;
        for route in &self.0.routes {
            count(family.encode_family(&labels(route))?, route.received_bytes)?;
        }
        let mut family = encoder.encode_descriptor("skep_proxy_sent_bytes", "Response bodies", None, Counter)?;
        for route in &self.0.routes {
            count(family.encode_family(&labels(route))?, route.sent_bytes)?;
        }
        let help = "Time from a request to the end of its response";
        let mut family = encoder.encode_descriptor("skep_proxy_request_duration_seconds", help, None, Histogram)?;
        for route in &self.0.routes {
            encode_durations(family.encode_family(&labels(route))?, route)?;
        }
        Ok(())
    }
}

fn labels(route: &RouteMetrics) -> [(&str, &str); 2] {
    [("route", &route.route), ("service", &route.service)]
}

fn count(mut encoder: MetricEncoder<'_>, value: u64) -> fmt::Result {
    encoder.encode_counter::<NoLabelSet, u64, u64>(&value, None)
}

/// Encodes the request duration histogram. Its buckets add up to the number of requests, even if the proxy has sent inconsistent counts.
fn encode_durations(mut encoder: MetricEncoder<'_>, route: &RouteMetrics) -> fmt::Result {
    let total_requests = route.requests.values().copied().fold(0, u64::saturating_add);
    let (mut buckets, mut remaining_requests) = (Vec::new(), total_requests);
    for (upper_bound, requests) in DURATION_BUCKETS.into_iter().zip(route.duration_buckets) {
        buckets.push((upper_bound, requests.min(remaining_requests)));
        remaining_requests = remaining_requests.saturating_sub(requests);
    }
    buckets.push((f64::INFINITY, remaining_requests));
    encoder.encode_histogram::<NoLabelSet>(route.duration_seconds, total_requests, &buckets, None)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn proxy_metrics_escape_labels_and_counters_do_not_overflow() {
        let route = RouteMetrics {
            route: "a\"\n".to_owned(),
            service: "web".to_owned(),
            requests: [(200, 2), (404, 1)].into(),
            duration_buckets: DURATION_BUCKETS.map(|_| u64::MAX),
            ..RouteMetrics::default()
        };
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(ProxyMetrics(Metrics { routes: vec![route], ..Metrics::default() })));
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        assert!(text.contains(r#"skep_proxy_requests_total{route="a\"\n",service="web",code="200"} 2"#), "{text}");
        assert!(text.lines().any(|line| line.contains("+Inf") && line.ends_with(" 3")), "{text}");
    }
}

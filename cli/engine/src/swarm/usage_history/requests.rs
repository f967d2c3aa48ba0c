//! Records the requests and errors of each HTTP route once a minute, in samples whose "services" are routes.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use skep_worker::proxy::Supervisor;

use super::ring::{Moment, Ring, SERVICES_MAX, Sample};
use super::sampler;

/// The pause until a proxy has been read twice, so that a new one gets its charts soon.
const START_INTERVAL: Duration = Duration::from_secs(10);

/// The proxy's totals of requests and errors, by route.
type Totals = BTreeMap<String, (u64, u64)>;

/// Records while the node runs a proxy. A failure leaves a gap in the history.
pub(crate) async fn record_requests_periodically(data_root: PathBuf, proxy: Arc<Supervisor>) {
    let (mut previous, mut interval) = (None, START_INTERVAL);
    loop {
        tokio::time::sleep(interval).await;
        let (ring, proxy, earlier) = (Ring::of_requests(&data_root), proxy.clone(), previous.take());
        let is_first = earlier.is_none();
        match crate::spawn_blocking(move || record(&ring, &proxy, earlier.as_ref())).await {
            Ok(Ok(reading)) => previous = reading,
            Ok(Err(error)) => tracing::debug!(%error, "cannot record the history of requests"),
            Err(_) => {}
        }
        interval = if is_first { START_INTERVAL } else { Duration::from_millis(super::STEP_MS.unsigned_abs()) };
    }
}

fn record(ring: &Ring, proxy: &Supervisor, earlier: Option<&(Moment, Totals)>) -> io::Result<Option<(Moment, Totals)>> {
    let Some(metrics) = proxy.metrics() else { return Ok(None) };
    let mut totals = Totals::new();
    for route in metrics.into_routes().into_iter().filter(|route| !route.route.is_empty()) {
        let total = totals.entry(route.route).or_default();
        total.0 += route.requests.values().sum::<u64>();
        total.1 += route.requests.range(500..).map(|(_, count)| count).sum::<u64>();
    }
    let reading = (sampler::now()?, totals);
    if let Some(sample) = earlier.and_then(|earlier| sample_between(earlier, &reading)) {
        ring.append(&sample)?;
    }
    Ok(Some(reading))
}

/// Lists the routes that have had requests, with their rates per minute.
pub(super) fn sample_between((start, earlier): &(Moment, Totals), (end, totals): &(Moment, Totals)) -> Option<Sample> {
    let span_ms = sampler::span_ms(start, end)?;
    let per_minute = |count: u64| count.saturating_mul(super::STEP_MS.unsigned_abs()).div_ceil(span_ms.into());
    let mut routes = totals.iter().filter_map(|(name, total)| {
        // A new proxy counts from zero.
        let base = earlier.get(name).filter(|it| it.0 <= total.0 && it.1 <= total.1).copied().unwrap_or_default();
        (total.0 > base.0).then(|| (name.clone(), Some((per_minute(total.0 - base.0), per_minute(total.1 - base.1)))))
    });
    let services = routes.by_ref().take(SERVICES_MAX).collect();
    Some(Sample { end: end.clone(), span_ms, machine: (0, 0), services, is_truncated: routes.next().is_some() })
}

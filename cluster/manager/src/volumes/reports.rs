//! Sends the requests of the inventory's [`Collector`] to the nodes.

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};

use super::driver::Driver;
use crate::inventory::Volumes;
use crate::inventory::collector::{Collector, ROUND, Request};

/// The minimum time between plans, which bounds their cost while the store is busy.
const PAUSE: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(5);

/// Collects the inventory for as long as the store exists. A node that hangs does not delay the others.
pub(super) async fn run(driver: &Driver) {
    if !driver.inventory.get().is_collected {
        return;
    }
    let (mut collector, started_at) = (Collector::new(driver.inventory.clone()), driver.clock.instant());
    let (mut views, mut refreshes, mut pending) =
        (driver.store.watch(), driver.inventory.watch(), FuturesUnordered::new());
    loop {
        views.mark_unchanged();
        refreshes.mark_unchanged();
        let requests = collector.plan(&driver.store.view(), driver.clock.instant().duration_since(started_at));
        pending.extend(requests.into_iter().map(|request| send(driver, request)));
        // Cancel safe: the requests stay in `pending`.
        tokio::select! {
            biased;
            Some((request, report)) = pending.next() => collector.finish(request, report),
            changed = views.changed() => if changed.is_err() { return },
            _ = refreshes.changed() => {}
            () = driver.clock.sleep(ROUND) => continue,
        }
        let mut pause = driver.clock.sleep(PAUSE);
        loop {
            tokio::select! {
                biased;
                Some((request, report)) = pending.next() => collector.finish(request, report),
                () = &mut pause => break,
            }
        }
    }
}

async fn send(driver: &Driver, request: Request) -> (Request, Option<Volumes>) {
    let ask = async {
        let report = driver.transport.report_volumes(&request.node_id, request.message.clone()).await;
        report
            .inspect_err(|error| tracing::debug!(node = %request.node_id, %error, "a node does not report its volumes"))
            .ok()
    };
    let report = driver.clock.timeout(TIMEOUT, ask).await.ok().flatten();
    (request, report)
}

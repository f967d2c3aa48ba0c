//! The leader's one exchange with the nodes about their volumes. Expectations and kept names go down, and findings and reports come up.
//!
//! [`ProbePlanner`] and [`Collector`] decide what is due. The leader takes each answer when it arrives: a probe writes to the node's disk
//! and may hang there, and a deploy that waits for that node's report must not wait for the probe too.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use skep_cluster_api::{DataProbe, StoreAction, VolumeAction, VolumeOperation, VolumeStep, VolumeStepResult};
use skep_cluster_store::{TRANSACTION_ACTIONS_MAX, batch_into_transactions};

use super::driver::Driver;
use super::inventory::Volumes;
use super::inventory::collector::{Collector, ROUND, Request};
use super::probes::{Probe, ProbePlanner};

/// The minimum time between plans, which bounds their cost while the store is busy.
const PAUSE: Duration = Duration::from_millis(20);
/// The same for probes, which cost more to plan. The findings that arrive within it share a Raft entry.
const PROBE_PAUSE: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// An answer to the leader. A node that has not answered gives `None`.
enum Answer {
    Report(Request, Option<Volumes>),
    Findings(Probe, Option<Box<VolumeStepResult>>),
    Stored { has_failed: bool },
}

struct Exchange<'a> {
    driver: &'a Driver,
    collector: Collector,
    probes: ProbePlanner,
    pending: FuturesUnordered<BoxFuture<'a, Answer>>,
    unstored_findings: Vec<(Probe, Option<Box<VolumeStepResult>>)>,
    is_storing: bool,
    next_probes_at: Duration,
}

/// Runs for as long as the store exists. A node that hangs does not delay the others.
pub(super) async fn run(driver: &Driver) {
    let mut exchange = Exchange {
        driver,
        collector: Collector::new(driver.inventory.clone()),
        probes: ProbePlanner::default(),
        pending: FuturesUnordered::new(),
        unstored_findings: Vec::new(),
        is_storing: false,
        next_probes_at: Duration::ZERO,
    };
    let (mut views, mut refreshes) = (driver.store.watch(), driver.inventory.watch());
    let started_at = driver.clock.instant();
    loop {
        views.mark_unchanged();
        refreshes.mark_unchanged();
        let idle_time = exchange.send_what_is_due(driver.clock.instant().duration_since(started_at));
        // Cancel safe: the requests stay in `pending`.
        tokio::select! {
            biased;
            Some(answer) = exchange.pending.next() => exchange.take(answer),
            changed = views.changed() => if changed.is_err() { return },
            _ = refreshes.changed() => {}
            () = driver.clock.sleep(idle_time) => continue,
        }
        let mut pause = driver.clock.sleep(PAUSE);
        loop {
            tokio::select! {
                biased;
                Some(answer) = exchange.pending.next() => exchange.take(answer),
                () = &mut pause => break,
            }
        }
    }
}

impl Exchange<'_> {
    /// Returns how long the exchange may sleep if nothing happens. `elapsed` is monotonic.
    fn send_what_is_due(&mut self, elapsed: Duration) -> Duration {
        let (driver, view, inventory) = (self.driver, self.driver.store.view(), self.driver.inventory.get());
        if inventory.is_collected {
            let requests = self.collector.plan(&view, elapsed);
            self.pending.extend(requests.into_iter().map(|request| ask_for_report(driver, request).boxed()));
        }

        // A probe is planned from the store's records, so the earlier findings must be in the store first.
        if self.is_storing {
            return ROUND;
        }
        if elapsed < self.next_probes_at {
            return self.next_probes_at - elapsed;
        }
        if !self.unstored_findings.is_empty() {
            let mut groups = Vec::new();
            for (probe, result) in self.unstored_findings.drain(..) {
                groups.extend(self.probes.finish(&view, &driver.inventory, &probe, result.as_deref()));
            }
            self.pending.push(store_findings(driver, groups).boxed());
            self.is_storing = true;
            return ROUND;
        }

        let probes = self.probes.plan(&view, &inventory, elapsed);
        self.pending.extend(probes.into_iter().map(|probe| send_probe(driver, probe).boxed()));
        self.next_probes_at = elapsed + PROBE_PAUSE;
        ROUND
    }

    fn take(&mut self, answer: Answer) {
        match answer {
            Answer::Report(request, report) => self.collector.finish(request, report),
            Answer::Findings(probe, result) => self.unstored_findings.push((probe, result)),
            Answer::Stored { has_failed } => {
                self.is_storing = false;
                if has_failed {
                    self.probes.repeat_all();
                }
            }
        }
    }
}

async fn ask_for_report(driver: &Driver, request: Request) -> Answer {
    let call = driver.transport.report_volumes(&request.node_id, request.message.clone());
    match driver.clock.timeout(REPORT_TIMEOUT, call).await {
        Ok(Ok(report)) => Answer::Report(request, Some(report)),
        failure => {
            tracing::debug!(node = %request.node_id, ?failure, "a node does not report its volumes");
            Answer::Report(request, None)
        }
    }
}

async fn send_probe(driver: &Driver, probe: Probe) -> Answer {
    let volumes = Vec::from_iter(probe.volumes.keys().cloned());
    let step = VolumeStep {
        action: VolumeAction::Probe.into(),
        operation: Some(VolumeOperation { volumes, ..VolumeOperation::default() }),
        probe: Some(DataProbe { volumes: probe.volumes.clone() }),
        ..VolumeStep::default()
    };
    let progress = AtomicU64::new(0);
    let result = driver.clock.timeout(PROBE_TIMEOUT, driver.transport.run_step(&probe.node_id, step, &progress)).await;
    match result {
        Ok(result) if result.error.is_empty() => Answer::Findings(probe, Some(Box::new(result))),
        failure => {
            tracing::debug!(node = probe.node_id, ?failure, "cannot probe the volumes of a node");
            Answer::Findings(probe, None)
        }
    }
}

async fn store_findings(driver: &Driver, groups: Vec<Vec<StoreAction>>) -> Answer {
    let mut has_failed = false;
    for batch in batch_into_transactions(groups, TRANSACTION_ACTIONS_MAX) {
        if let Err(error) = driver.store.propose(batch.actions).await {
            tracing::debug!(%error, "cannot store the results of volume probes; repeating them");
            has_failed = true;
        }
    }
    Answer::Stored { has_failed }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    use skep_cluster_api::{DataFinding, DataProbeResult, DataProblem, ReportVolumesRequest, VolumeCopy};
    use skep_cluster_model::error::Error;
    use skep_cluster_model::testing::clock::VirtualClock;
    use skep_cluster_model::{Node, NodeState};
    use skep_cluster_store::testing::MemoryStore;
    use skep_cluster_store::{Store, create};

    use super::*;
    use crate::volumes::driver::StepTransport;
    use crate::volumes::inventory::SharedInventory;

    /// A node without volumes.
    #[derive(Default)]
    struct Host {
        do_probes_hang: bool,
        do_reports_hang: bool,
        probes: AtomicU64,
    }

    #[async_trait::async_trait]
    impl StepTransport for Host {
        async fn run_step(&self, _: &str, _: VolumeStep, _: &AtomicU64) -> VolumeStepResult {
            self.probes.fetch_add(1, Ordering::Relaxed);
            if self.do_probes_hang {
                return std::future::pending().await;
            }
            let missing = DataFinding { problem: DataProblem::Missing.into(), ..DataFinding::default() };
            let findings = DataProbeResult { volumes: [("data".to_owned(), missing)].into() };
            VolumeStepResult { probe: Some(findings), ..VolumeStepResult::default() }
        }

        async fn report_volumes(&self, _: &str, _: ReportVolumesRequest) -> Result<Volumes, Error> {
            if self.do_reports_hang {
                return std::future::pending().await;
            }
            Ok(Volumes::new())
        }
    }

    /// A leader whose store has the host, and a record of an unused volume on it.
    async fn leader_of(host: &Arc<Host>) -> Driver {
        let mut node = Node { id: "n".into(), description: Some(Default::default()), ..Node::default() };
        node.status.state = NodeState::Ready;
        let id = VolumeCopy::id_of("data", "n");
        let copy = VolumeCopy { id, name: "data".into(), node_id: "n".into(), ..VolumeCopy::default() };
        let store = Arc::new(MemoryStore::new());
        store.propose(vec![create(node), create(copy)]).await.unwrap();
        let (inventory, clock) = (SharedInventory::collected(), Arc::new(VirtualClock::new()));
        Driver { store, transport: host.clone(), inventory, followers: Default::default(), clock }
    }

    async fn while_exchanging(driver: &Driver, test: impl Future<Output = ()>) {
        tokio::select! {
            () = run(driver) => panic!("the exchange has ended"),
            () = test => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hung_probe_does_not_delay_the_report_that_a_deploy_waits_for() {
        let host = Arc::new(Host { do_probes_hang: true, ..Host::default() });
        let driver = leader_of(&host).await;
        while_exchanging(&driver, async {
            driver.clock.sleep(PROBE_PAUSE).await;
            assert_eq!(host.probes.load(Ordering::Relaxed), 1);
            let started_at = driver.clock.instant();
            let inventory = driver.inventory.refresh(driver.store.as_ref(), Vec::new()).await;
            assert!(inventory.is_known(driver.store.view().node("n").unwrap()));
            assert!(driver.clock.instant() - started_at < PROBE_PAUSE);
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn hung_report_does_not_delay_the_findings_of_a_probe() {
        let driver = leader_of(&Arc::new(Host { do_reports_hang: true, ..Host::default() })).await;
        while_exchanging(&driver, driver.clock.sleep(2 * PROBE_PAUSE)).await;
        assert!(driver.store.view().volume_copies().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn node_has_one_probe_at_a_time_and_another_after_the_timeout() {
        let host = Arc::new(Host { do_probes_hang: true, ..Host::default() });
        let driver = leader_of(&host).await;
        while_exchanging(&driver, async {
            driver.clock.sleep(PROBE_TIMEOUT - PAUSE).await;
            assert_eq!(host.probes.load(Ordering::Relaxed), 1);
            driver.clock.sleep(ROUND).await;
            assert_eq!(host.probes.load(Ordering::Relaxed), 2);
        })
        .await;
    }
}

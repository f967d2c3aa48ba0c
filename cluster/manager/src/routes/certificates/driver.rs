//! Runs on the leader: starts the work that is due, and cancels what no longer is.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use skep_cluster_api::{ObjectKind, RouteCertificate, StoreAction};
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::executor::{AcmeClient, AcmeError, DnsClient};
use skep_cluster_store::{ProposeError, Store, TRANSACTION_ACTIONS_MAX, View, create, remove, update};
use tokio::sync::{Mutex, Semaphore};

use super::dates::correct_future_dates;
use super::failure::{Failure, may_be_lag};
use super::plan::{AcmeJob, Plan, decide};
use super::settings::AcmeSettings;
use super::{Proxies, spares};
use crate::routes::RouteResolver;

/// The minimum interval between scans for due certificate work. It bounds the cost of scanning while the store is busy.
const SCAN_INTERVAL: Duration = Duration::from_millis(20);
/// The longest sleep before a deadline, because the clock may be set in either direction meanwhile.
const SLEEP_MAX: Duration = Duration::from_secs(30);
const STORE_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of concurrent jobs. Most jobs only wait for the ACME server's validation.
pub(super) const CONCURRENT_JOBS: usize = 32;
/// The maximum number of concurrent ACME requests. Servers limit the rate of requests from one address.
const CONCURRENT_REQUESTS: usize = 8;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long one attempt waits for an ACME server's replicas to catch up.
const LAG_TIMEOUT: Duration = Duration::from_mins(1);
const LAG_PAUSE_MIN: Duration = Duration::from_millis(500);
const LAG_PAUSE_MAX: Duration = Duration::from_secs(8);
/// The maximum number of hosts in one store transaction. Each host takes up to two actions.
const BATCH_SIZE: usize = TRANSACTION_ACTIONS_MAX / 2;

/// Why a certificate job ended early.
#[derive(Debug)]
pub(super) enum Interrupted {
    /// The stored record that the certificate job was updating changed concurrently, so the job must be planned again.
    Conflict,
    Failed(Failure),
}

impl<T: Into<Failure>> From<T> for Interrupted {
    fn from(failure: T) -> Self {
        Self::Failed(failure.into())
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum JobKey {
    CorrectDates,
    IssueInternal,
    Remove,
    Reuse,
    RemoveTxt(String),
    Acme { settings_id: String, job: AcmeJob },
}

/// The running certificate jobs. Removing a job from the map cancels it.
type Running<'a> = BTreeMap<JobKey, BoxFuture<'a, Result<(), Interrupted>>>;

pub(super) struct Driver {
    pub store: Arc<dyn Store>,
    pub proxies: Arc<dyn Proxies>,
    pub env: AgentEnv,
    pub dns: Option<Arc<dyn DnsClient>>,
    /// Held while an account is registered. It keeps the last failure for the jobs that waited meanwhile.
    pub registration: Mutex<Option<(Instant, AcmeError)>>,
    client: Option<Arc<dyn AcmeClient>>,
    requests: Semaphore,
}

impl Driver {
    pub(super) fn new(
        store: Arc<dyn Store>,
        client: Option<Arc<dyn AcmeClient>>,
        proxies: Arc<dyn Proxies>,
        env: AgentEnv,
    ) -> Self {
        Self {
            store,
            proxies,
            env,
            dns: None,
            registration: Mutex::default(),
            client,
            requests: Semaphore::new(CONCURRENT_REQUESTS),
        }
    }

    pub(super) async fn run(&self) {
        let (mut view_receiver, mut resolver, mut running_jobs) =
            (self.store.watch(), RouteResolver::default(), Running::new());
        let clock = &self.env.clock;
        loop {
            view_receiver.mark_unchanged();
            let view = self.store.view();
            let certificate_plan = match view.enabled_proxy() {
                Some(_) => decide(&view, &resolver.resolve(&view).certificates, clock.now_ns()),
                None => decide(&view, &BTreeMap::new(), clock.now_ns()),
            };
            let wake_timer = match certificate_plan.wake_at_ns {
                Some(time_ns) => {
                    let left_ns = time_ns.saturating_sub(clock.now_ns()).max(0);
                    clock.sleep(Duration::from_nanos(left_ns.unsigned_abs()).min(SLEEP_MAX))
                }
                None => pending().boxed(),
            };
            self.start_jobs(&mut running_jobs, certificate_plan, &view);
            drop(view);
            let store_changed = async {
                clock.sleep(SCAN_INTERVAL).await;
                view_receiver.changed().await
            };
            let job_finished = poll_fn(|context| {
                let previous_count = running_jobs.len();
                // Job results can be ignored, because a job stores its own failure and the next plan resolves a write conflict.
                running_jobs.retain(|_, job| job.poll_unpin(context).is_pending());
                if running_jobs.len() < previous_count { Poll::Ready(()) } else { Poll::Pending }
            });
            // Cancel safe: the jobs stay in `running_jobs`.
            tokio::select! {
                biased;
                () = job_finished => {}
                store_changed = store_changed => if store_changed.is_err() { return },
                () = wake_timer => {}
            }
        }
    }

    fn start_jobs<'a>(&'a self, running_jobs: &mut Running<'a>, certificate_plan: Plan, view: &Arc<View>) {
        let date_corrections = Vec::from_iter(correct_future_dates(view, self.env.clock.now_ns()).take(BATCH_SIZE));
        if !date_corrections.is_empty() {
            // Cancel all other certificate jobs while correcting deadlines written by a clock that was ahead. Such records are detected by
            // their future `updated_at_ns`, which a write by another job would reset.
            running_jobs.retain(|key, _| *key == JobKey::CorrectDates);
            running_jobs.entry(JobKey::CorrectDates).or_insert_with(|| self.commit(date_corrections).boxed());
            return;
        }
        let batch_records =
            |hosts: &[String]| hosts.iter().take(BATCH_SIZE).map(|host| record_of(view, host)).collect();
        if !certificate_plan.internal.is_empty() {
            running_jobs
                .entry(JobKey::IssueInternal)
                .or_insert_with(|| self.issue_internal(batch_records(&certificate_plan.internal)).boxed());
        }
        if !certificate_plan.remove.is_empty() {
            running_jobs
                .entry(JobKey::Remove)
                .or_insert_with(|| self.remove_records(batch_records(&certificate_plan.remove)).boxed());
        }
        if !certificate_plan.reuse.is_empty() {
            let now_ns = self.env.clock.now_ns();
            let reuse_batch = certificate_plan.reuse.into_iter().take(BATCH_SIZE);
            let actions = reuse_batch.flat_map(|(host, served_certificate)| {
                spares::replace(view, &record_of(view, &host), served_certificate, now_ns)
            });
            running_jobs.entry(JobKey::Reuse).or_insert_with(|| self.commit(actions.collect()).boxed());
        }
        let running_removals = running_jobs.keys().filter(|key| matches!(key, JobKey::RemoveTxt(_))).count();
        for key in certificate_plan.remove_txt.iter().take(CONCURRENT_REQUESTS.saturating_sub(running_removals)) {
            let (key, view) = (key.clone(), view.clone());
            let entry = running_jobs.entry(JobKey::RemoveTxt(key.clone()));
            entry.or_insert_with(|| async move { self.remove_txt(&view, &key).await }.boxed());
        }
        let due_jobs: BTreeSet<&AcmeJob> = certificate_plan.acme.iter().collect();
        running_jobs.retain(|key, _| match key {
            JobKey::Acme { settings_id, job } => {
                due_jobs.contains(job)
                    && certificate_plan.settings.as_ref().is_some_and(|settings| settings.id == *settings_id)
            }
            JobKey::RemoveTxt(key) => certificate_plan.remove_txt.contains(key),
            JobKey::CorrectDates | JobKey::IssueInternal | JobKey::Remove | JobKey::Reuse => true,
        });
        let Some(settings) = certificate_plan.settings else { return };
        for job in certificate_plan.acme {
            if running_jobs.len() >= certificate_plan.job_limit {
                break;
            }
            let key = JobKey::Acme { settings_id: settings.id.clone(), job: job.clone() };
            running_jobs.entry(key).or_insert_with(|| self.run_acme_job(job, settings.clone(), view.clone()).boxed());
        }
    }

    /// Runs one ACME job. `view` is the store view from which the job was planned.
    async fn run_acme_job(&self, job: AcmeJob, settings: AcmeSettings, view: Arc<View>) -> Result<(), Interrupted> {
        match job {
            AcmeJob::UpdateEmail => self.update_email(&settings).await,
            AcmeJob::Order(host) => self.order(record_of(&view, &host), &settings).await,
            AcmeJob::CheckRenewal(host) => self.check_renewal(record_of(&view, &host), &settings).await,
        }
    }

    async fn remove_records(&self, records: Vec<RouteCertificate>) -> Result<(), Interrupted> {
        let mut actions = Vec::new();
        for record in records {
            let removal = remove(ObjectKind::RouteCertificate, &record.id);
            // Pair the removal of the certificate record with an update, because only updates detect version conflicts. This avoids
            // deleting the record if its route was just recreated and has a new ACME order.
            actions.extend([update(record), removal]);
        }
        self.commit(actions).await
    }

    pub(super) fn client(&self) -> Result<&dyn AcmeClient, AcmeError> {
        self.client
            .as_deref()
            .ok_or_else(|| AcmeError::Unreachable("the leader's executor has no ACME client".to_owned()))
    }

    /// Runs a call of the ACME client within the limits on concurrency and time.
    pub(super) async fn request<T>(&self, call: impl Future<Output = Result<T, AcmeError>>) -> Result<T, AcmeError> {
        let _permit = self.requests.acquire().await;
        let result = self.env.clock.timeout(REQUEST_TIMEOUT, call).await;
        result.unwrap_or_else(|_| Err(AcmeError::Unreachable(format!("no response within {REQUEST_TIMEOUT:?}"))))
    }

    /// As [`Self::request`], but repeats the call for a while if the server does not know its object or the account. Let's Encrypt
    /// reads from replicas, which can lag.
    pub(super) async fn request_despite_lag<T, F>(&self, send_request: impl Fn() -> F) -> Result<T, AcmeError>
    where
        F: Future<Output = Result<T, AcmeError>>,
    {
        let clock = &self.env.clock;
        let (deadline, mut retry_delay) = (clock.instant() + LAG_TIMEOUT, LAG_PAUSE_MIN);
        loop {
            let problem = match self.request(send_request()).await {
                Err(AcmeError::Problem(problem)) if may_be_lag(&problem) => problem,
                acme_result => return acme_result,
            };
            let delay = retry_delay.max(problem.retry_after.unwrap_or_default());
            if delay > deadline.saturating_duration_since(clock.instant()) {
                return Err(AcmeError::Problem(problem));
            }
            clock.sleep(delay).await;
            retry_delay = LAG_PAUSE_MAX.min(retry_delay * 2);
        }
    }

    /// Stores a host's certificate record, and reads back its new version.
    pub(super) async fn save(&self, record: &mut RouteCertificate) -> Result<(), Interrupted> {
        self.commit(vec![put(record.clone())]).await?;
        let stored_record = record_of(&self.store.view(), &record.id);
        record.meta = stored_record.meta;
        if stored_record == *record { Ok(()) } else { Err(Interrupted::Conflict) }
    }

    /// Proposes until the actions commit or conflict, so that a failing store repeats no request to the ACME server.
    pub(super) async fn commit(&self, actions: Vec<StoreAction>) -> Result<(), Interrupted> {
        while let Err(error) = self.store.propose(actions.clone()).await {
            tracing::debug!(%error, "cannot store the state of a route's certificate; retrying");
            self.env.clock.sleep(STORE_RETRY_INTERVAL).await;
            if matches!(error, ProposeError::Conflict(_)) {
                return Err(Interrupted::Conflict);
            }
        }
        Ok(())
    }
}

/// The host's stored certificate record, or a new one.
pub(super) fn record_of(view: &View, host: &str) -> RouteCertificate {
    view.route_certificates().get(host).map_or_else(|| RouteCertificate::for_host(host), |record| (**record).clone())
}

/// The action that stores a certificate record, unless the stored one has changed since it was read.
pub(super) fn put(record: RouteCertificate) -> StoreAction {
    if record.meta.is_some() { update(record) } else { create(record) }
}
